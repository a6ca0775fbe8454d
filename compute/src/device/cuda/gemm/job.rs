//! A linear layer as its kernels are given it.

use crate::device::Norm;
use crate::device::cuda::buffer::{Buffer, Matrix, Vector};

/// What becomes of a product; the numbers are the kernels'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Stored in the working precision.
    Plain = 0,
    /// The first half of the features are gates, the second what they leave of: SwiGLU.
    Swiglu = 1,
    /// Added to what is there, in f32.
    Add = 2,
    /// Stored in f32.
    Logits = 3,
}

impl End {
    /// Stored in the precision of `out`.
    pub fn stored_in(out: &Buffer) -> Self {
        if out.is_single() { Self::Logits } else { Self::Plain }
    }
}

/// `x · Wᵀ (+ bias)`, and where that goes.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    /// Address of the number of rows in use.
    pub counts: u64,
    pub x: &'a Buffer,
    /// At least those in use.
    pub rows: usize,
    pub weight: &'a Matrix,
    pub bias: Option<&'a Vector>,
    pub out: &'a Buffer,
    pub end: End,
}

/// The norm that follows a sum, and where its result goes.
pub type Next<'a> = Option<(Norm<'a, Vector>, &'a Buffer)>;

impl Job<'_> {
    /// Elements of a row that come out.
    pub fn results(&self) -> usize {
        if self.end == End::Swiglu { self.weight.outs() / 2 } else { self.weight.outs() }
    }

    /// What all kernels rely on.
    pub fn check(&self) {
        let (Self { x, rows, weight, bias, out, end, .. }, results) = (*self, self.results());
        assert!(x.cols() == weight.ins(), "{} features into a layer of {}", x.cols(), weight.ins());
        assert!(rows <= x.rows() && rows <= out.rows() && results <= out.cols(), "{rows} rows of {results} features");
        assert!(bias.is_none_or(|bias| bias.len() == weight.outs()), "a bias of its size");
        assert!(!x.is_single(), "a layer takes activations of the working precision");
        assert!(out.is_single() == matches!(end, End::Add | End::Logits), "sums are f32");
        assert!(end != End::Add || out.cols() == results, "a residual stream");
    }
}
