//! The kernels that only images need: in the language model, and in a vision tower.

use std::ops::Range;

use distkv_kv::pool::KvPool;
use distkv_kv::step::StepImages;

use super::{AttentionShape, KvLayer, Norm, Result, Storage};

/// The Gaussian error linear unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gelu {
    Exact,
    /// The approximation with tanh.
    Tanh,
}

pub trait ImageKernels: Storage {
    /// Writes level 0 of the embeddings to the image rows of `residual`, or adds a later `level` to them. `images` are
    /// the current step's images.
    fn place_images(&mut self, images: &StepImages, level: usize, residual: &mut Self::Buffer);

    /// Makes attention among the rows of `span` bidirectional: merges each row's attention to the later rows into the
    /// result of [`attention`](super::MixerKernels::attention). Rows that other ranks store are left to those.
    fn attend_ahead(
        &mut self,
        shape: &AttentionShape,
        span: Range<u32>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );

    /// `out[r] = (x[r] − mean(x[r])) / std(x[r]) · weight + bias`. `x` is f32.
    fn layer_norm(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        norm: Norm<'_, Self::Vector>,
        bias: &Self::Vector,
        out: &mut Self::Buffer,
    );

    fn gelu(&mut self, x: &mut Self::Buffer, rows: usize, kind: Gelu);

    /// Writes `x`, limited to `[min, max]`, to the columns of `out` from `first` on. Both have the compute dtype.
    fn clamp(&mut self, x: &Self::Buffer, rows: usize, limits: [f32; 2], first: usize, out: &mut Self::Buffer);

    /// The size to which a tower pads its attention heads with zeros, so that they get the fastest kernels.
    fn tower_head_dim(&self, head_dim: usize) -> usize {
        head_dim
    }

    /// Allocates a pool for one layer of a tower's keys and values.
    fn tower_pool(&mut self, heads: &AttentionShape, patches: usize) -> Result<KvPool>;
}
