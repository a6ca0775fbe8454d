//! The kernels of multi-head latent attention.

use distkv_kv::pool::KvPool;
use serde::{Deserialize, Serialize};

use super::tensor::RawTensor;
use super::{AttentionShape, KvLayer, MixerKernels, Result, Storage};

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

/// The output of [`LatentKernels::latent_attention`], and scratch space with the widths of the absorbed form.
pub struct LatentBuffers<'a, B> {
    pub absorbed: &'a mut B,
    pub o: &'a mut B,
    pub lse: &'a mut B,
    pub values: &'a mut B,
}

pub trait LatentKernels: MixerKernels {
    /// Loads an f32, f16 or bf16 tensor `[heads · out, in]`.
    fn load_heads(&mut self, heads: usize, tensor: RawTensor<'_>) -> Result<Self::HeadMatrices>;

    /// Allocates the scratch space that the latent attention kernels need for up to `rows` rows of `layer`.
    fn reserve_latent(&mut self, rows: usize, layer: &LatentOf<Self>) -> Result<()>;

    /// The counterpart of [`rope_append`](MixerKernels::rope_append) for latent attention. Rotates and scales the queries `q`,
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

    /// Turns queries into the input of [`attention`](MixerKernels::attention) with the [absorbed](LatentShape::absorbed) shape: each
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
