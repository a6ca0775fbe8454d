//! One linear layer call, as passed to the GEMV and GEMM kernels.

use crate::device::Norm;
use crate::device::cuda::buffer::{Buffer, Matrix, Vector};

/// What a kernel does with the GEMM result. The discriminants are passed to the kernels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Store it in the compute dtype.
    Plain = 0,
    /// Apply SwiGLU: the first half of the features is the gate, the second the up projection.
    Swiglu = 1,
    /// Add it to the f32 residual stream.
    Add = 2,
    /// Store it as f32.
    Logits = 3,
}

impl End {
    /// The plain store for the dtype of `out`.
    pub fn stored_in(out: &Buffer) -> Self {
        if out.is_single() { Self::Logits } else { Self::Plain }
    }
}

/// `x · Wᵀ (+ bias)`, with its output buffer and epilogue.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    /// Device address of the number of rows in use.
    pub counts: u64,
    pub x: &'a Buffer,
    /// Rows to launch for: at least the number in use.
    pub rows: usize,
    pub weight: &'a Matrix,
    pub bias: Option<&'a Vector>,
    pub out: &'a Buffer,
    pub end: End,
}

/// The RMSNorm that follows a residual add, and its output buffer.
pub type Next<'a> = Option<(Norm<'a, Vector>, &'a Buffer)>;

impl Job<'_> {
    /// Elements per output row.
    pub fn results(&self) -> usize {
        if self.end == End::Swiglu { self.weight.outs() / 2 } else { self.weight.outs() }
    }

    /// Asserts the shapes and dtypes that all kernels rely on.
    pub fn check(&self) {
        let (Self { x, rows, weight, bias, out, end, .. }, results) = (*self, self.results());
        assert!(x.cols() == weight.ins(), "input has {} features, the layer expects {}", x.cols(), weight.ins());
        assert!(
            rows <= x.rows() && rows <= out.rows() && results <= out.cols(),
            "buffers are too small for {rows} rows of {results} features"
        );
        assert!(bias.is_none_or(|bias| bias.len() == weight.outs()), "bias length must equal the output features");
        assert!(!x.is_single(), "input must be in the compute dtype");
        assert!(out.is_single() == matches!(end, End::Add | End::Logits), "output dtype does not match the epilogue");
        assert!(end != End::Add || out.cols() == results, "residual width must equal the output features");
    }
}
