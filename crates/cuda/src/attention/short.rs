//! Decode attention for short contexts, fused with RoPE and KV append into one launch per layer: see
//! `cuda/attention/decode_short.cu`.

#![allow(unsafe_code)]

use distkv_compute::device::{AttentionShape, HeadNorms, Result, Window};
use distkv_kv::rblock::KvShape;

use crate::api;
use crate::buffer::{Buffer, Vector};
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::{Properties, Stream};
use crate::element::Element;
use crate::rope::RopeTable;
use crate::step::{Addresses, StepInfo};

/// Supported head dimensions.
const HEAD_DIMS: [usize; 2] = [64, 128];
/// Largest supported GQA group.
const MAX_GROUP: usize = 8;
/// Maximum key elements (tokens times head dimension) per thread block, for batches of one, two, and more rows. Beyond
/// these the paged kernels are faster.
const MAX_KEY_ELEMENTS: [usize; 3] = [24 << 10, 16 << 10, 12 << 10];
/// Maximum dynamic shared memory per thread block (256 tokens with a GQA group of 4). With 10 KiB, a thread block of
/// the GEMV chain no longer fits on the same SM, and a step takes 5 to 8% longer.
const SHARED: usize = 5 << 10;
/// Tokens times GQA group size that one thread block handles before the KV is split, which costs synchronization.
const SPLIT_THRESHOLD: usize = 256;
/// Maximum tokens that one thread block handles before the KV is split, whatever the GQA group size.
const MAX_UNSPLIT_TOKENS: usize = 64;
/// Maximum thread blocks per row and KV head.
const MAX_SPLITS: usize = 8;
/// Maximum grid size per SM. With more thread blocks the paged kernels are faster.
const MAX_BLOCKS_PER_SM: usize = 2;
/// Threads per thread block.
const THREADS: u32 = 256;

/// The short-context decode kernel (fused RoPE, KV append and attention) for one head shape.
pub struct ShortDecode {
    kernel: Kernel,
    kv_heads: usize,
    head_dim: usize,
    /// GQA group size, rounded up to a power of two.
    group: usize,
    /// Maximum grid size.
    blocks: usize,
    /// Tokens that one thread block handles before the KV is split.
    split_threshold: usize,
    /// Maximum thread blocks per row and KV head.
    max_splits: usize,
}

/// Device addresses of a layer's QK-norm weights.
#[derive(Clone, Copy, Debug, Default)]
pub struct NormAddresses {
    /// 0 if absent.
    pub q: u64,
    /// 0 if absent.
    pub k: u64,
    pub eps: f32,
}

impl NormAddresses {
    pub fn new(shape: &AttentionShape, norms: Option<HeadNorms<'_, Vector>>) -> Self {
        let Some(HeadNorms { q, k, v: None, eps }) = norms else {
            assert!(norms.is_none(), "the short-context kernel does not support a V norm");
            return Self::default();
        };
        assert!(
            q.len() == shape.head_dim && k.len() == shape.head_dim,
            "per-head norm weights must have head_dim elements"
        );
        Self { q: q.address(), k: k.address(), eps }
    }
}

/// How the tokens of one row and KV head are split across thread blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KvSplit {
    pub blocks: usize,
    /// Capacity of each thread block, in tokens.
    pub tokens: usize,
}

/// The state of a step that uses the fused short-context decode kernel.
#[derive(Clone, Copy, Debug)]
pub struct ShortStep {
    /// The result of [`ShortDecode::plan`].
    pub split: KvSplit,
    /// The current layer's RoPE and QK-norm weights.
    pub rope: usize,
    pub norms: NormAddresses,
}

impl ShortDecode {
    /// Returns `None` if the kernel does not support this head shape or KV dtype.
    pub fn new(
        properties: &Properties,
        kernels: &Kernels,
        element: Element,
        shape: &AttentionShape,
        kv: &KvShape,
    ) -> Result<Option<Self>> {
        let group = (shape.heads / shape.kv_heads).next_power_of_two();
        if !HEAD_DIMS.contains(&shape.head_dim) || group > MAX_GROUP || kv.dtype.size() != element.size() {
            return Ok(None);
        }
        Ok(Some(Self {
            kernel: kernels.typed(&format!("decode_short_d{}_g{group}", shape.head_dim), SHARED as u32)?,
            kv_heads: shape.kv_heads,
            head_dim: shape.head_dim,
            group,
            blocks: MAX_BLOCKS_PER_SM * properties.multiprocessors as usize,
            split_threshold: (SPLIT_THRESHOLD / group).min(MAX_UNSPLIT_TOKENS),
            max_splits: if kernels.code().has_clusters() { MAX_SPLITS } else { 1 },
        }))
    }

    /// The KV split for a step padded to `rows` rows; `None` unless it is a pure decode step with short enough
    /// contexts.
    pub fn plan(&self, rows: usize, info: &StepInfo) -> Option<KvSplit> {
        let max_blocks = self.blocks / (rows.max(1) * self.kv_heads);
        let max_tokens = (MAX_KEY_ELEMENTS[rows.clamp(1, MAX_KEY_ELEMENTS.len()) - 1] / self.head_dim)
            .min(token_capacity(self.group));
        kv_split(info.max_position, self.split_threshold, max_tokens, max_blocks.min(self.max_splits))
            .filter(|_| info.plain_decode)
    }

    /// Applies RoPE, appends KV and attends, for `rows` single-row sequences.
    pub fn run(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        shape: &AttentionShape,
        window: Option<Window>,
        ShortStep { split: shares, norms, .. }: ShortStep,
        rope: RopeTable,
        (kv, pool): (u64, &KvShape),
        qkv: &Buffer,
        o: &Buffer,
        lse: &Buffer,
    ) -> Result<()> {
        assert!(rows <= qkv.rows() && rows <= o.rows() && rows <= lse.rows(), "attention: too many rows");
        assert!(
            qkv.cols() == shape.qkv_width() && o.cols() == shape.q_width() && lse.cols() == shape.heads,
            "attention buffer widths must match the head shape"
        );
        let arguments = api::DecodeShort {
            qkv: qkv.address(),
            pool: kv,
            table: rope.table,
            q_norm: norms.q,
            k_norm: norms.k,
            slots: at.slots,
            seqs: at.seqs,
            pages: at.pages,
            step: at.step,
            o: o.address(),
            lse: lse.address(),
            heads: shape.heads as u32,
            kv_heads: shape.kv_heads as u32,
            block_tokens: pool.block_tokens,
            pairs: rope.pairs,
            interleaved: rope.interleaved.into(),
            window: super::window_argument(window),
            eps: norms.eps,
            scale: shape.scale,
            tokens: shares.tokens as u32,
            reserved: 0,
        };
        assert!((1..=self.max_splits).contains(&shares.blocks), "KV split exceeds the cluster size");
        let blocks = ((self.kv_heads * shares.blocks) as u32, rows.max(1) as u32, 1);
        let grid = Grid { blocks, threads: THREADS, cluster: shares.blocks as u32 };
        let kernel = self.kernel.with_shared(shared(shares.tokens, self.group));
        // SAFETY: the buffers hold `rows` rows of the right widths, as checked above. Blocks and pages were validated
        // when the step was uploaded, and `plan` ensured that no context exceeds the thread blocks' capacity. The
        // kernel waits for its predecessor before it touches what the step's kernels write.
        unsafe { kernel.launch_pdl(stream, grid, &arguments) }
    }
}

/// Dynamic shared memory for a capacity of `tokens` tokens; mirrors `cuda/attention/decode_short.cu`.
fn shared(tokens: usize, group: usize) -> u32 {
    (((tokens + 1) * group + tokens) * 4) as u32
}

/// The most tokens that fit in [`SHARED`] bytes.
fn token_capacity(group: usize) -> usize {
    (SHARED / 4 - group) / (group + 1)
}

/// Splits `context` cached tokens across a power of two of thread blocks, at most `max_blocks`. Each holds
/// `split_threshold` tokens if that suffices, otherwise `max_tokens`.
fn kv_split(context: usize, split_threshold: usize, max_tokens: usize, max_blocks: usize) -> Option<KvSplit> {
    let max_blocks = 1 << max_blocks.checked_ilog2()?;
    let blocks = context.div_ceil(split_threshold).next_power_of_two().min(max_blocks);
    let tokens = if context <= blocks * split_threshold { split_threshold } else { max_tokens };
    (context <= blocks * tokens).then_some(KvSplit { blocks, tokens })
}

#[cfg(test)]
mod tests {
    use super::{KvSplit, MAX_GROUP, SHARED, kv_split, shared, token_capacity};

    #[test]
    fn kv_is_split_across_as_few_blocks_as_possible() {
        let found = |split_threshold, max_tokens, max_blocks, all: &[usize]| -> Vec<Option<(usize, usize)>> {
            let one = |&context| {
                kv_split(context, split_threshold, max_tokens, max_blocks)
                    .map(|KvSplit { blocks, tokens }| (blocks, tokens))
            };
            all.iter().map(one).collect()
        };
        let of_one = [Some((1, 64)), Some((1, 64)), Some((2, 64)), Some((8, 64)), Some((8, 128)), None];
        assert_eq!(found(64, 128, 8, &[0, 64, 65, 512, 1024, 1025]), of_one);
        let of_several = [Some((1, 32)), Some((1, 32)), Some((2, 32)), Some((2, 64)), None];
        assert_eq!(found(32, 64, 3, &[0, 32, 33, 128, 129]), of_several);
        assert_eq!(found(64, 64, 0, &[0]), [None], "more rows than thread blocks");
    }

    #[test]
    fn token_capacity_fills_shared_memory() {
        for group in 1..=MAX_GROUP {
            let sizes = [0, 1].map(|more| shared(token_capacity(group) + more, group) as usize);
            assert!(sizes[0] <= SHARED && SHARED < sizes[1], "{group}: {sizes:?}");
        }
    }
}
