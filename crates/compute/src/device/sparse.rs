//! The kernels of indexed sparse attention (DeepSeek-V3.2, arXiv 2512.02556).
//!
//! An indexer scores each of a row's keys with `Σ weight · max(q · k, 0)` over its heads. The row attends to the `top_k`
//! keys with the highest scores, and among equal scores to the earliest.
//!
//! A *selection* is an f32 buffer `[2 · top_k]` per row: the scores, and then the positions plus 1 in ascending order.
//! Unused entries are 0 in both parts. Positions are floats so that one buffer holds a whole
//! selection. While a row has no more keys than it may select, their scores are not computed, and are 0.
//!
//! With [`Pooling`], a key stands for a group of tokens. A row selects among the complete groups, and also attends to the
//! tokens after the last of them. In [compressed attention](super::CompressedKernels), it attends only to one entry for
//! each selected group.

use distkv_kv::index::{IndexKeys, IndexLayer, Pooler};
use distkv_kv::pool::KvPool;
use serde::{Deserialize, Serialize};

use super::{AttentionShape, HeadNorms, KvLayer, Norm, Result, Storage};

/// The sizes of an indexer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexShape {
    /// Query heads. They share one key.
    pub heads: usize,
    /// Elements per head, a multiple of 16. RoPE rotates the first ones.
    pub dim: usize,
    /// The keys that a row selects.
    pub top_k: usize,
    /// Tokens per key.
    pub pooling: usize,
    pub pooler: Pooler,
    /// See [`Rope::interleaved`](super::Rope::interleaved); it may differ from the layer's attention.
    pub interleaved: bool,
}

impl IndexShape {
    pub const MAX_HEADS: usize = 256;
    pub const MAX_DIM: usize = 256;
    pub const MAX_TOP_K: usize = distkv_kv::exchange::MAX_SELECTED;
    /// A selection holds positions up to this exactly.
    pub const MAX_POSITIONS: usize = 1 << f32::MANTISSA_DIGITS;

    /// The most tokens that a row attends to.
    pub const fn selected_tokens(&self) -> usize {
        if matches!(self.pooler, Pooler::Compressor) { self.top_k } else { (self.top_k + 1) * self.pooling - 1 }
    }

    pub fn has_gates(&self) -> bool {
        self.pooler == Pooler::Gated
    }

    /// True if the tiles of `layer` have the planes that these keys need.
    pub fn fits(&self, layer: &IndexLayer) -> bool {
        layer.tile_bytes == IndexKeys::planes(self.pooling, self.pooler) * layer.plane_bytes
    }

    /// Elements per row of a selection of tokens.
    pub const fn selection_width(&self) -> usize {
        2 * self.selected_tokens()
    }
}

/// How the keys of a group of tokens become one; see [`distkv_kv::index`].
pub enum Pooling<'a, V, B> {
    /// Their normalized mean, with the step's RoPE with index `rope` at the position of the first.
    Mean { rope: usize, norm: Norm<'a, V> },
    /// Each element is a weighted mean, by the softmax over the group of `gates + bias`. The gates have the shape of the
    /// keys, and the bias is `[pooling, dim]`.
    Gated { gates: &'a B, bias: &'a V },
    /// A [`Compressor`](super::Compressor) has left the group's key in the row of its last token.
    Compressed,
}

/// The positions in one row of a selection.
pub fn selected_positions(row: &[f32]) -> impl Iterator<Item = u32> + '_ {
    row[row.len() / 2..].iter().map_while(|&entry| (entry as u32).checked_sub(1))
}

pub trait SparseKernels: Storage {
    /// Allocates the scratch space for up to `rows` rows. Call it before [`reserve_latent`](super::LatentKernels::reserve_latent).
    fn reserve_index(&mut self, rows: usize, shape: &IndexShape) -> Result<()>;

    /// Applies the step's RoPE with index `rope` to the queries `q`, `[heads, dim]`, in place, and to the key `k`, `[dim]`.
    /// Stores the key, unless its slot is [not stored](distkv_kv::step::NOT_STORED) or another rank has its token.
    fn index_append(
        &mut self,
        shape: &IndexShape,
        rope: usize,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &mut Self::Buffer,
        k: &Self::Buffer,
    );

    /// The counterpart of [`index_append`](Self::index_append) with pooling, for the keys alone. Stores the key of each
    /// group that the step completes, unless another rank has its tokens.
    fn append_pooled(
        &mut self,
        shape: &IndexShape,
        pooling: Pooling<'_, Self::Vector, Self::Buffer>,
        layer: &IndexLayer,
        pool: &KvPool,
        k: &Self::Buffer,
    );

    /// Selects among this rank's keys up to each row's position. `weights` is f32 `[heads]`; without it, all are 1.
    fn select_keys(
        &mut self,
        shape: &IndexShape,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &Self::Buffer,
        weights: Option<&Self::Buffer>,
        selection: &mut Self::Buffer,
    );

    /// Selects among `all`, the selections of all ranks one after another, and keeps the tokens that this rank has.
    fn merge_selections(&mut self, layer: &IndexLayer, all: &Self::Buffer, rows: usize, selection: &mut Self::Buffer);

    /// Turns a selection of this rank's `groups` into a selection of its tokens.
    fn expand_selection(
        &mut self,
        shape: &IndexShape,
        layer: &IndexLayer,
        groups: &Self::Buffer,
        selection: &mut Self::Buffer,
    );

    /// Like [`rope_append`](super::MixerKernels::rope_append), into the layout of a [pool by tokens](KvPool::by_token).
    fn append_by_token(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, Self::Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Self::Buffer,
    );

    /// Like [`attention`](super::MixerKernels::attention), over the local keys in `selection`. They are latents, or were
    /// [appended by token](Self::append_by_token).
    fn attend_selected(
        &mut self,
        shape: &AttentionShape,
        layer: KvLayer,
        pool: &KvPool,
        q: &Self::Buffer,
        selection: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );
}
