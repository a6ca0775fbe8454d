//! Decode attention for short contexts, fused with RoPE and KV append into one launch per layer: see
//! `cuda/attention/decode_short.cu`.

#![allow(unsafe_code)]

use crate::device::cuda::api;
use crate::device::cuda::buffer::{Buffer, Vector};
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::{Properties, Stream};
use crate::device::cuda::element::Element;
use crate::device::cuda::rows::Turned;
use crate::device::cuda::step::{Addresses, Taken};
use crate::device::{AttentionShape, HeadNorms, Result};
use crate::kv::rblock::KvShape;

/// Supported head dimensions.
const HEAD_DIMS: [usize; 2] = [64, 128];
/// Largest supported GQA group.
const MAX_GROUP: usize = 8;
/// Maximum key elements (tokens times head dimension) per thread block, for batches of one, two, and more rows. Beyond
/// these the paged kernels are faster.
const REACH: [usize; 3] = [24 << 10, 16 << 10, 12 << 10];
/// Maximum dynamic shared memory per thread block (256 tokens with a GQA group of 4). With 10 KiB, a thread block of
/// the GEMV chain no longer fits on the same SM, and a step takes 5 to 8% longer.
const SHARED: usize = 5 << 10;
/// Tokens times GQA group size that one thread block handles before the KV is split, which costs synchronization.
const ALONE: usize = 256;
/// Upper limit on that threshold, in tokens.
const ALONE_MOST: usize = 64;
/// Maximum thread blocks per row and KV head.
const SHARERS: usize = 8;
/// Maximum grid size per SM. With more thread blocks the paged kernels are faster.
const BLOCKS: usize = 2;
/// Threads per thread block.
const THREADS: u32 = 256;

/// The fused kernel for one head shape.
pub struct Short {
    kernel: Kernel,
    kv_heads: usize,
    head_dim: usize,
    /// GQA group size, rounded up to a power of two.
    group: usize,
    /// Maximum grid size.
    blocks: usize,
    /// Tokens that one thread block handles before the KV is split.
    alone: usize,
    /// Maximum thread blocks per row and KV head.
    sharers: usize,
}

/// Device addresses of a layer's QK-norm weights.
#[derive(Clone, Copy, Debug, Default)]
pub struct NormsAt {
    /// 0 if absent.
    pub q: u64,
    /// 0 if absent.
    pub k: u64,
    pub eps: f32,
}

impl NormsAt {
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
pub struct Shares {
    pub blocks: usize,
    /// Capacity of each thread block, in tokens.
    pub tokens: usize,
}

/// The state of a step that uses the fused kernel.
#[derive(Clone, Copy, Debug)]
pub struct ShortStep {
    /// The result of [`ShortDecode::plan`].
    pub shares: Shares,
    /// The current layer's norms.
    pub norms: NormsAt,
}

impl Short {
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
            blocks: BLOCKS * properties.multiprocessors as usize,
            alone: (ALONE / group).min(ALONE_MOST),
            // GPUs before Hopper have no thread block clusters.
            sharers: if properties.capability.0 >= 9 { SHARERS } else { 1 },
        }))
    }

    /// The KV split for a step padded to `rows` rows; `None` unless it is a pure decode step with short enough
    /// contexts.
    pub fn takes(&self, rows: usize, taken: &Taken) -> Option<Shares> {
        let most = self.blocks / (rows.max(1) * self.kv_heads);
        let reach = (REACH[rows.clamp(1, REACH.len()) - 1] / self.head_dim).min(room(self.group));
        shares(taken.deepest, self.alone, reach, most.min(self.sharers)).filter(|_| taken.plain_decode)
    }

    /// Applies RoPE, appends KV and attends, for `rows` single-row sequences.
    pub fn run(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        shape: &AttentionShape,
        window: Option<u32>,
        ShortStep { shares, norms }: ShortStep,
        turned: Turned,
        (kv, pool): (u64, &KvShape),
        qkv: &Buffer,
        o: &Buffer,
        lse: &Buffer,
    ) -> Result<()> {
        assert!(rows <= qkv.rows() && rows <= o.rows() && rows <= lse.rows(), "attention: too many rows");
        assert!(
            qkv.cols() == shape.qkv_width() && o.cols() == shape.q_width() && lse.cols() == shape.heads,
            "attention buffer widths"
        );
        let arguments = api::DecodeShort {
            qkv: qkv.address(),
            pool: kv,
            table: turned.table,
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
            pairs: turned.pairs,
            interleaved: turned.interleaved.into(),
            window: window.unwrap_or(0),
            eps: norms.eps,
            scale: shape.scale,
            tokens: shares.tokens as u32,
            reserved: 0,
        };
        assert!((1..=self.sharers).contains(&shares.blocks), "KV split exceeds the cluster size");
        let blocks = ((self.kv_heads * shares.blocks) as u32, rows.max(1) as u32, 1);
        let grid = Grid { blocks, threads: THREADS, cluster: shares.blocks as u32 };
        let kernel = self.kernel.with_shared(shared(shares.tokens, self.group));
        // SAFETY: the buffers hold `rows` rows of the right widths, as checked above. Blocks and pages were validated
        // when the step was uploaded, and `plan` ensured that no context exceeds the thread blocks' capacity. The
        // kernel waits for its predecessor before it touches what the step's kernels write.
        unsafe { kernel.overlap(stream, grid, &arguments) }
    }
}

/// Dynamic shared memory for a capacity of `tokens` tokens; mirrors `cuda/attention/decode_short.cu`.
fn shared(tokens: usize, group: usize) -> u32 {
    (((tokens + 1) * group + tokens) * 4) as u32
}

/// The most tokens that fit in [`SHARED`] bytes.
fn room(group: usize) -> usize {
    (SHARED / 4 - group) / (group + 1)
}

/// Splits `context` cached tokens across a power of two of thread blocks, at most `max_blocks`. Each holds
/// `split_threshold` tokens if that suffices, otherwise `max_tokens`.
fn shares(deepest: usize, alone: usize, reach: usize, most: usize) -> Option<Shares> {
    let most = 1 << most.checked_ilog2()?;
    let blocks = deepest.div_ceil(alone).next_power_of_two().min(most);
    let tokens = if deepest <= blocks * alone { alone } else { reach };
    (deepest <= blocks * tokens).then_some(Shares { blocks, tokens })
}

#[cfg(test)]
mod tests {
    use super::{MAX_GROUP, SHARED, Shares, room, shared, shares};

    #[test]
    fn as_few_blocks_share_a_row_as_it_is_long() {
        let found = |alone, reach, most, all: &[usize]| -> Vec<Option<(usize, usize)>> {
            let one = |&deepest| shares(deepest, alone, reach, most).map(|Shares { blocks, tokens }| (blocks, tokens));
            all.iter().map(one).collect()
        };
        let of_one = [Some((1, 64)), Some((1, 64)), Some((2, 64)), Some((8, 64)), Some((8, 128)), None];
        assert_eq!(found(64, 128, 8, &[0, 64, 65, 512, 1024, 1025]), of_one);
        let of_several = [Some((1, 32)), Some((1, 32)), Some((2, 32)), Some((2, 64)), None];
        assert_eq!(found(32, 64, 3, &[0, 32, 33, 128, 129]), of_several);
        assert_eq!(found(64, 64, 0, &[0]), [None], "more rows than thread blocks");
    }

    #[test]
    fn as_many_positions_as_there_is_room_for() {
        for group in 1..=MAX_GROUP {
            let sizes = [0, 1].map(|more| shared(room(group) + more, group) as usize);
            assert!(sizes[0] <= SHARED && SHARED < sizes[1], "{group}: {sizes:?}");
        }
    }
}
