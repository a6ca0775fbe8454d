//! The kernels that mix tokens: attention over the pool's KV, latent attention, and the gated delta net.

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_kv::step::TokenPart;
use serde::{Deserialize, Serialize};

use super::{AttentionShape, KvLayer, Norm, Storage, Window};

/// RMSNorm weights for each head of Q and K (QK-norm) and optionally V, `[head_dim]` each.
#[derive(Debug)]
pub struct HeadNorms<'a, V> {
    pub q: &'a V,
    pub k: &'a V,
    pub v: Option<&'a V>,
    pub eps: f32,
}

// Deriving `Clone` and `Copy` would require them of `V` too.
impl<V> Clone for HeadNorms<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for HeadNorms<'_, V> {}

/// The sizes of multi-head latent attention (MLA; DeepSeek-V2, arXiv 2405.04434).
///
/// A token stores a latent of `rank` elements and one rotated key of `rope_dim`. Each head's unrotated key and its value
/// are linear functions of the latent.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LatentShape {
    pub heads: usize,
    pub rank: usize,
    /// Elements of a query or key head without RoPE.
    pub nope_dim: usize,
    pub rope_dim: usize,
    /// Zeros that a token stores in place of the rotated key of the model's other layers, if this one has none. Such a
    /// layer always uses the absorbed form.
    pub padding: usize,
    pub value_dim: usize,
    /// Factor on the scores.
    pub scale: f32,
}

impl LatentShape {
    /// Elements of a query or key head.
    pub const fn qk_dim(&self) -> usize {
        self.nope_dim + self.rope_dim
    }

    /// The absorbed form, in which all heads attend to the stored latents directly.
    pub const fn absorbed(&self) -> AttentionShape {
        let Self { heads, rank, rope_dim, padding, scale, .. } = *self;
        AttentionShape { heads, kv_heads: 1, head_dim: rank + rope_dim + padding, scale, latent: Some(rank) }
    }

    /// The expanded form, with values padded to the size of the keys.
    pub const fn expanded(&self) -> AttentionShape {
        AttentionShape {
            heads: self.heads,
            kv_heads: self.heads,
            head_dim: self.qk_dim(),
            scale: self.scale,
            latent: None,
        }
    }

    /// True if a prefill chunk of `rows` rows after `position` tokens takes fewer operations in the expanded form. That
    /// form is cheaper per query-key pair, but projects every key instead of every query.
    pub fn prefers_expanded(&self, position: u32, rows: u32) -> bool {
        let pairs = f64::from(rows) * (f64::from(position) + (f64::from(rows) + 1.0) / 2.0);
        let saved_per_pair = (2 * self.rank + self.rope_dim) as f64 - (2 * self.qk_dim()) as f64;
        let projection = (self.rank * (self.nope_dim + self.value_dim)) as f64;
        rows > 1 && self.value_dim <= self.qk_dim() && pairs * saved_per_pair > f64::from(position) * projection
    }
}

/// The weights that turn latents into keys and values.
pub struct Latent<M, V, H> {
    pub shape: LatentShape,
    /// RMSNorm of the latent, `[rank]`.
    pub norm: V,
    pub eps: f32,
    /// `[heads · (nope_dim + value_dim), rank]`: for each head, its key rows and then its value rows.
    pub expand: M,
    /// The key rows of `expand`, transposed and padded: `[rank + padding, nope_dim]` per head.
    pub absorb: H,
    /// The value rows of `expand`: `[value_dim, rank]` per head.
    pub project: H,
}

pub type LatentOf<D> = Latent<<D as Storage>::Matrix, <D as Storage>::Vector, <D as Storage>::HeadMatrices>;

/// The output of [`MixerKernels::latent_attention`], and scratch space with the widths of the absorbed form.
pub struct LatentBuffers<'a, B> {
    pub absorbed: &'a mut B,
    pub o: &'a mut B,
    pub lse: &'a mut B,
    pub values: &'a mut B,
}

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

/// The activations of [`MixerKernels::gated_delta`].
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

pub trait MixerKernels: Storage {
    /// Sets `out`, f32 `[2]`, to `factor` times the mean squares of a fused QKV row's queries and of its keys.
    fn qk_mean_squares(
        &mut self,
        shape: &AttentionShape,
        qkv: &Self::Buffer,
        rows: usize,
        factor: f32,
        out: &mut Self::Buffer,
    );

    /// Normalizes all query heads of a fused QKV row as one vector, and likewise all key heads. If other ranks have some
    /// of the heads, `mean_squares` has the [mean squares](Self::qk_mean_squares) of all.
    fn qk_norm(
        &mut self,
        shape: &AttentionShape,
        rows: usize,
        norms: [Norm<'_, Self::Vector>; 2],
        mean_squares: Option<&Self::Buffer>,
        qkv: &mut Self::Buffer,
    );

    /// On the step's fused QKV rows: applies `norms`, applies the step's RoPE with index `rope` to Q and K and its query
    /// scaling to Q, in place, and appends each row's K and V to `layer` of `pool`, unless the row is
    /// [not stored](distkv_kv::step::NOT_STORED). If `shape` has no KV heads, only the queries are processed.
    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, Self::Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Self::Buffer,
    );

    /// Causal MicroAttention of the step's rows over their local KV in `layer`, limited to a `window` if
    /// given. Each row gets `[heads · head_dim]` in `o` and `[heads]` natural-log values in `lse`; a row without
    /// keys gets (0, −∞).
    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<Window>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );

    /// Attention sinks: rescales `o` as if each head had one more key, with the score in `sinks` and a zero value.
    /// `lse` must cover all keys, so remote partials are merged first.
    fn apply_sinks(&mut self, rows: usize, sinks: &Self::Vector, lse: &Self::Buffer, o: &mut Self::Buffer);

    /// Scales each head of `o`, the partial over the tokens of `part`, so that the partials of all parts add up to the
    /// attention over all tokens. `lse` is `[parts, heads]`. A head without keys becomes zero, whatever it held.
    /// `sinks` take the place of [`apply_sinks`](Self::apply_sinks).
    fn weigh_partial(
        &mut self,
        lse: &Self::Buffer,
        rows: usize,
        part: TokenPart,
        sinks: Option<&Self::Vector>,
        o: &mut Self::Buffer,
    );

    /// The counterpart of [`rope_append`](Self::rope_append) for latent attention. Rotates and scales the queries `q`,
    /// `[heads, nope_dim + rope_dim]`, in place. Normalizes the latent and rotates the key of `kv`, `[rank + rope_dim]`,
    /// and appends both to `layer` of `pool` unless the row is [not stored](distkv_kv::step::NOT_STORED); `kv` is
    /// undefined afterwards.
    fn latent_append(
        &mut self,
        latent: &LatentOf<Self>,
        rope: usize,
        layer: KvLayer,
        pool: &KvPool,
        q: &mut Self::Buffer,
        kv: &mut Self::Buffer,
    );

    /// Multiplies each head of the step's queries by `slope[head] · ln(position + 1) + bias[head]` (scalable softmax, arXiv
    /// 2501.19399).
    fn scale_heads(&mut self, slope: &Self::Vector, bias: &Self::Vector, q: &mut Self::Buffer);

    /// Turns queries into the input of [`attention`](Self::attention) with the [absorbed](LatentShape::absorbed) shape: each
    /// head's unrotated part is multiplied by [`Latent::absorb`], and its rotated part is copied.
    fn absorb_queries(&mut self, latent: &LatentOf<Self>, q: &Self::Buffer, rows: usize, absorbed: &mut Self::Buffer);

    /// Turns the output of absorbed attention into values, `[heads, value_dim]`, with [`Latent::project`].
    fn project_values(&mut self, latent: &LatentOf<Self>, o: &Self::Buffer, rows: usize, values: &mut Self::Buffer);

    /// Latent attention of a step whose keys are all local, from queries to values. The device may
    /// [expand](LatentShape::prefers_expanded) a sequence's latents to keys and values instead of absorbing its queries.
    /// Also sets `lse`; where that is −∞, the values are undefined.
    fn latent_attention(
        &mut self,
        latent: &LatentOf<Self>,
        layer: KvLayer,
        pool: &KvPool,
        q: &Self::Buffer,
        rows: usize,
        buffers: LatentBuffers<'_, Self::Buffer>,
    ) {
        self.attend_absorbed(latent, layer, pool, q, rows, buffers);
    }

    /// [`latent_attention`](Self::latent_attention) with every sequence in the absorbed form.
    fn attend_absorbed(
        &mut self,
        latent: &LatentOf<Self>,
        layer: KvLayer,
        pool: &KvPool,
        q: &Self::Buffer,
        rows: usize,
        LatentBuffers { absorbed, o, lse, values }: LatentBuffers<'_, Self::Buffer>,
    ) {
        self.absorb_queries(latent, q, rows, absorbed);
        self.attention(&latent.shape.absorbed(), None, layer, pool, absorbed, o, lse);
        self.project_values(latent, o, rows, values);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_chunks_and_prompt_starts_are_expanded() {
        let v3 =
            LatentShape { heads: 128, rank: 512, nope_dim: 128, rope_dim: 64, padding: 0, value_dim: 128, scale: 1.0 };
        let chunks = [(0, 1), (0, 2), (100_000, 1), (100_000, 180), (100_000, 190)];
        assert_eq!(
            chunks.map(|(position, rows)| v3.prefers_expanded(position, rows)),
            [false, true, false, false, true]
        );
    }
}
