//! The kernels of attention over the pool's KV.

use distkv_kv::pool::KvPool;
use distkv_kv::step::TokenPart;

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
}
