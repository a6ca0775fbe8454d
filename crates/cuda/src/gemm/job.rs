//! One linear layer call, as passed to the GEMV and GEMM kernels.

use distkv_compute::device::Norm;

use crate::buffer::{Buffer, Matrix, Vector};

/// What a kernel does with the GEMM result. The discriminants are passed to the kernels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Epilogue {
    /// Store the result in the compute dtype.
    Plain = 0,
    /// Apply SwiGLU: the first half of the features is the gate, the second the up projection.
    Swiglu = 1,
    /// Add the result to the f32 residual stream.
    Add = 2,
    /// Store the result as f32.
    Logits = 3,
}

impl Epilogue {
    /// The epilogue that only stores the result, in the dtype of `out`.
    pub fn store_for(out: &Buffer) -> Self {
        if out.is_f32() { Self::Logits } else { Self::Plain }
    }
}

/// `x · Wᵀ (+ bias)`, with its output buffer and epilogue.
#[derive(Clone, Copy)]
pub struct LinearOp<'a> {
    /// Device address of the number of rows in use.
    pub counts: u64,
    pub x: &'a Buffer,
    /// Rows to launch for: at least the number in use.
    pub rows: usize,
    pub weight: &'a Matrix,
    pub bias: Option<&'a Vector>,
    pub out: &'a Buffer,
    pub epilogue: Epilogue,
}

/// The RMSNorm that follows a residual add, and its output buffer.
pub type NextNorm<'a> = Option<(Norm<'a, Vector>, &'a Buffer)>;

impl LinearOp<'_> {
    /// Elements per output row.
    pub fn output_width(&self) -> usize {
        if self.epilogue == Epilogue::Swiglu { self.weight.outs() / 2 } else { self.weight.outs() }
    }

    /// Asserts the shapes and dtypes that all kernels rely on.
    pub fn check(&self) {
        let Self { x, rows, weight, bias, out, epilogue, .. } = *self;
        let output_width = self.output_width();
        assert!(x.cols() == weight.ins(), "input has {} features, the layer expects {}", x.cols(), weight.ins());
        assert!(
            rows <= x.rows() && rows <= out.rows() && output_width <= out.cols(),
            "buffers are too small for {rows} rows of {output_width} features"
        );
        assert!(bias.is_none_or(|bias| bias.len() == weight.outs()), "bias length must equal the output features");
        assert!(!x.is_f32(), "input must be in the compute dtype");
        assert!(
            out.is_f32() == matches!(epilogue, Epilogue::Add | Epilogue::Logits),
            "output dtype does not match the epilogue"
        );
        assert!(
            epilogue != Epilogue::Add || out.cols() == output_width,
            "residual width must equal the output features"
        );
    }
}
