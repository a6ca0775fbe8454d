//! The kernels of a model with several residual streams, which are known as hyper-connections (arXiv 2409.19606).
//!
//! The streams of a row lie side by side in one f32 buffer. A block reads a mix of them, and its output is added to each
//! with a weight of its own.

use super::{Norm, Storage};

/// How a block's output reaches the streams.
pub enum StreamWrite<'a, B> {
    /// It replaces every stream.
    Fill,
    /// It is added to the stream with this index.
    AddTo(usize),
    /// It is added to stream `s` with the weight `2 · sigmoid(gates[s] / streams)`. The gates are f32.
    Gated(&'a B),
}

pub trait StreamKernels: Storage {
    /// Applies an RMSNorm to each of `count` streams. The norm has other weights for each.
    fn norm_streams(
        &mut self,
        streams: &Self::Buffer,
        rows: usize,
        count: usize,
        norm: Norm<'_, Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// `x[r] = silu(factor · x[r])`.
    fn scaled_silu(&mut self, x: &mut Self::Buffer, rows: usize, factor: f32);

    /// `out[r]` becomes the mean over the streams of `sigmoid(gates[r]) · normed[r]`.
    fn mix_streams(&mut self, gates: &Self::Buffer, normed: &Self::Buffer, rows: usize, out: &mut Self::Buffer);

    /// `x` is f32, and as wide as one stream.
    fn write_streams(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        how: StreamWrite<'_, Self::Buffer>,
        streams: &mut Self::Buffer,
    );
}
