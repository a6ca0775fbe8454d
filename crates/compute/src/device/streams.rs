//! The kernels of a model with several residual streams, which are known as hyper-connections (arXiv 2409.19606).
//!
//! The streams of a row lie side by side in one f32 buffer. A block reads a mix of them, and its output is added to each
//! with a weight of its own.
//!
//! With [`Balancing`], a row has *weights*, f32 `[(2 + streams) · streams]`, in three parts. The first weights each stream
//! in the block's input, and the second weights the block's output in each stream. The third is a matrix `[from, to]` by
//! which the streams mix with each other.

use super::{Norm, Storage};

/// How a block's output reaches the streams.
pub enum StreamWrite<'a, B> {
    /// It replaces every stream.
    Fill,
    /// It is added to the stream with this index.
    AddTo(usize),
    /// It is added to stream `s` with the weight `2 · sigmoid(gates[s] / streams)`. The gates are f32.
    Gated(&'a B),
    /// The streams mix with each other, and it is added to each, as these weights say.
    Weighted(&'a B),
}

/// How scores become weights in manifold-constrained hyper-connections (arXiv 2512.24880).
///
/// With `x = factors · score + bias`, the input's weights are `sigmoid(x) + eps`, and the output's are `2 · sigmoid(x)`.
/// The matrix begins as the softmax of each of its rows, plus `eps`. The Sinkhorn-Knopp algorithm then normalizes its
/// columns `iterations` times, and its rows in between. `eps` is added to each divisor.
pub struct Balancing<V> {
    /// The number of streams.
    pub count: usize,
    pub factors: V,
    pub bias: V,
    pub iterations: usize,
    pub eps: f32,
}

/// The most streams that [`Balancing`] supports.
pub const MAX_BALANCED_STREAMS: usize = 8;

/// The number of weights of a row with `count` streams.
pub const fn stream_weights(count: usize) -> usize {
    (2 + count) * count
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

    /// Turns each row's scores into weights.
    fn balance_streams(&mut self, balancing: &Balancing<Self::Vector>, rows: usize, scores: &mut Self::Buffer);

    /// `out`, which is f32, becomes a block's input as the `weights` say, or without them the mean of the streams.
    fn sum_streams(
        &mut self,
        streams: &Self::Buffer,
        rows: usize,
        weights: Option<&Self::Buffer>,
        out: &mut Self::Buffer,
    );

    /// `x` is f32, and as wide as one stream.
    fn write_streams(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        how: StreamWrite<'_, Self::Buffer>,
        streams: &mut Self::Buffer,
    );
}
