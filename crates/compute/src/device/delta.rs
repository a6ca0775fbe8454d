//! The kernel of the recurrent mixers: the gated delta net and Mamba-2.

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use serde::{Deserialize, Serialize};

use super::{Result, Storage};

/// How a recurrent layer updates its state; see [`DeltaNet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum UpdateRule {
    /// The gated delta rule (arXiv 2412.06464).
    Delta,
    /// Mamba-2 (arXiv 2405.21060), whose C, B and x are the queries, keys and values, and whose groups are the key heads.
    Mamba2,
    /// The delta rule with a decay for each element of a key (Kimi Delta Attention, arXiv 2510.26692).
    DeltaByChannel,
}

/// The sizes of a gated delta net or of a Mamba-2 layer.
///
/// A sequence's state is an array of f32. Each layer has [`state_len`](Self::state_len) of them: a matrix
/// `[key_dim, value_dim]` per value head, then the convolution's last inputs, `[taps − 1, padded channels]`, oldest first.
/// The array fills the pool layers of the state's first block, then its second block, and so on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeltaShape {
    pub rule: UpdateRule,
    /// Query and key heads; divides `value_heads`.
    pub key_heads: usize,
    pub value_heads: usize,
    pub key_dim: usize,
    pub value_dim: usize,
    /// Length of the causal convolution.
    pub taps: usize,
    /// Consecutive value heads use different key heads, as in GGUF, instead of the same.
    pub tiled_heads: bool,
}

impl DeltaShape {
    /// Limits on `key_dim` and `value_dim`, and on `taps`.
    pub const MAX_DIM: usize = 256;
    pub const MAX_TAPS: usize = 8;

    /// Elements of all query (or key) heads.
    pub const fn key_width(&self) -> usize {
        self.key_heads * self.key_dim
    }

    pub const fn value_width(&self) -> usize {
        self.value_heads * self.value_dim
    }

    /// Elements that are convolved: queries, keys and values.
    pub const fn channels(&self) -> usize {
        2 * self.key_width() + self.value_width()
    }

    /// Elements of [`DeltaBuffers::gates`].
    pub const fn gates(&self) -> usize {
        match self.rule {
            UpdateRule::Delta => 2 * self.value_heads,
            UpdateRule::Mamba2 | UpdateRule::DeltaByChannel => self.value_heads,
        }
    }

    /// Elements of [`DeltaBuffers::qkvz`].
    pub const fn inputs(&self) -> usize {
        self.channels() + if matches!(self.rule, UpdateRule::DeltaByChannel) { 0 } else { self.value_width() }
    }

    /// The number of factors by which a token decays the state, and the elements of [`DeltaNet::time_bias`].
    pub const fn decays(&self) -> usize {
        self.value_heads * if matches!(self.rule, UpdateRule::DeltaByChannel) { self.key_dim } else { 1 }
    }

    /// Elements of [`DeltaNet::norm`].
    pub const fn norm_len(&self) -> usize {
        match self.rule {
            UpdateRule::Delta | UpdateRule::DeltaByChannel => self.value_dim,
            UpdateRule::Mamba2 => self.value_width(),
        }
    }

    /// The stride of the convolution's inputs in the state.
    pub const fn padded_channels(&self) -> usize {
        self.channels().next_multiple_of(self.value_dim)
    }

    pub const fn state_len(&self) -> usize {
        self.key_dim * self.value_width() + (self.taps - 1) * self.padded_channels()
    }

    /// The [rows](Self::row_bytes) of a layer's state.
    pub const fn state_rows(&self) -> usize {
        self.state_len() / self.value_dim
    }

    pub const fn key_head(&self, value_head: usize) -> usize {
        if self.tiled_heads { value_head % self.key_heads } else { value_head / (self.value_heads / self.key_heads) }
    }

    /// Kernels address the state in rows of `value_dim` elements, which never cross the end of a block's layer.
    pub const fn row_bytes(&self) -> usize {
        self.value_dim * size_of::<f32>()
    }

    pub const fn fits(&self, pool: &KvShape) -> bool {
        pool.layer_bytes() >= self.row_bytes()
    }

    /// The blocks that hold the state of this many layers.
    pub fn state_blocks(&self, pool: &KvShape, layers: usize) -> usize {
        distkv_kv::groups::state_blocks(pool, layers * self.state_len() * size_of::<f32>(), self.row_bytes())
    }
}

/// The weights of a gated delta net between its projections.
///
/// After the convolution and SiLU, `q` and `k` are scaled to unit length, and `q` by `key_dim^-½`. Each token then
/// updates a head's matrix: `S ← α S`, `S ← S + β k (v − Sᵀ k)ᵀ`, with `α = exp(rate · softplus(a + time_bias))` and
/// `β = sigmoid(b)`. The output is `rms_norm(Sᵀ q) · silu(z)`, or has another [gate](Self::sigmoid_gate).
///
/// With a decay by channel, each row of `S` has its own `a`, and `α = exp(least_log_decay · sigmoid(−rate · (a +
/// time_bias)))`.
///
/// Mamba-2 is the same without the scaling and without the correction `Sᵀ k`, and with `β = softplus(a + time_bias)`. Its
/// output is `rms_norm((Sᵀ q + skip · v) · silu(z))`, where the norm spans the value heads of a key head.
pub struct DeltaNet<V> {
    pub shape: DeltaShape,
    /// `[taps, channels]`; the last tap applies to the current token.
    pub conv: V,
    /// `[channels]`.
    pub conv_bias: Option<V>,
    /// `[value_heads]`; Mamba-2 has it, and the delta rule does not.
    pub skip: Option<V>,
    /// `[value_heads]`, negative.
    pub rate: V,
    pub time_bias: V,
    /// Negative; only a decay by channel uses it.
    pub least_log_decay: f32,
    pub norm: V,
    pub eps: f32,
    /// The delta rule's output has `sigmoid(z)` in place of `silu(z)`.
    pub sigmoid_gate: bool,
}

impl<V> DeltaNet<V> {
    /// Added to the squared length of a query or key.
    pub const LENGTH_EPS: f32 = 1e-6;
}

/// Where a recurrent layer's state is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateLayer {
    /// The layer's first row in the state.
    pub first_row: usize,
    /// Blocks of a sequence's state in all layers.
    pub blocks: usize,
}

impl StateLayer {
    /// The layer group of the state.
    pub const GROUP: usize = 1;

    /// True if the blocks of a pool of this shape have `rows` rows of `row_len` elements for the layer.
    pub fn fits(&self, pool: &KvShape, rows: usize, row_len: usize) -> bool {
        self.first_row + rows <= pool.layer_bytes() / (row_len * size_of::<f32>()) * pool.layers as usize * self.blocks
    }
}

/// The activations of [`DeltaKernels::gated_delta`].
pub struct DeltaBuffers<'a, B> {
    /// All heads of `q`, then of `k`, `v` and `z`.
    pub qkvz: &'a mut B,
    /// f32: `b` of all value heads, unless the rule has none, and then `a`.
    pub gates: &'a mut B,
    /// With a decay by channel, `a` (in f32) and `z` are here instead.
    pub by_channel: Option<[&'a B; 2]>,
    /// Scratch space, `[channels]`.
    pub convolved: &'a mut B,
    /// The output, `[value_width]`.
    pub out: &'a mut B,
}

pub trait DeltaKernels: Storage {
    /// Allocates the scratch space that a gated delta net needs for up to `rows` rows.
    fn reserve_delta(&mut self, rows: usize, shape: &DeltaShape) -> Result<()> {
        let _ = (rows, shape);
        Ok(())
    }

    /// A [`DeltaNet`] between its projections: the causal convolution, the recurrence over each sequence's rows, and
    /// the gated norm. Advances the sequences' states in `pool`; see [`GroupInput`](distkv_kv::step::GroupInput).
    fn gated_delta(
        &mut self,
        net: &DeltaNet<Self::Vector>,
        layer: StateLayer,
        pool: &KvPool,
        buffers: DeltaBuffers<'_, Self::Buffer>,
    );
}
