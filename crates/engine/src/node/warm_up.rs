//! Sizes a GPU's KV pool, and runs the steps after which no request waits for autotuning, kernel loading or a capture.
//!
//! The ranks of an instance run this together. They must run the same steps, so every decision that depends on time or
//! memory goes through [`Transformer::min_over_ranks`].

use std::time::{Duration, Instant};

use distkv_compute::device::Steps as _;
use distkv_compute::device::{Result, StepKind};
use distkv_cuda::{CudaDevice, Feature, MAX_GRAPHS, graph_batch_sizes, padded_seq_rows};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_model::config::Head;
use distkv_model::transformer::Transformer;

use super::device::{MIN_BLOCKS, blocks};
use super::memory_plan::MAX_DEFAULT_BLOCKS;
use super::{ModelParts, StartError};
use crate::engine::by_hand::ByHand;

/// Lengths of the prompts before the longest. FP8 GEMMs use different kernels by size; on Hopper, cuBLASLt takes over at
/// 192 rows.
const SHORT_PROMPTS: [usize; 5] = [64, 128, 192, 256, 512];
/// Warmup stops at a step that takes longer than this, because autotuning or a capture is negligible next to it.
pub(super) const SLOW: Duration = Duration::from_millis(100);
/// Context lengths that between them have every split of the kernel for short contexts, and the paged kernels.
const DEPTHS: [usize; 9] = [0, 33, 65, 129, 257, 513, 1025, 2049, 4000];
/// The graphs whose memory is measured have up to this many rows.
const SAMPLED_ROWS: usize = 8;
/// The rest of the cache is for steps with creditors, shared prefixes or reserved SMs, which cannot be foreseen.
const MAX_KEPT_GRAPHS: usize = MAX_GRAPHS * 3 / 4;

pub(super) struct WarmUp<'a> {
    pub device: &'a mut CudaDevice,
    pub transformer: &'a mut Transformer<CudaDevice>,
    pub model: &'a ModelParts,
    pub shape: KvShape,
}

type Steps<'a> = ByHand<'a, CudaDevice>;

impl WarmUp<'_> {
    /// Returns a pool of `bytes`, or else of all memory that steps and their graphs leave free.
    pub fn pool(mut self, bytes: Option<usize>) -> std::result::Result<KvPool, StartError> {
        let bytes = match bytes {
            Some(bytes) => bytes,
            None => {
                let graphs = self.measure_graphs()?;
                // The device already keeps its reserve free, which counts toward the spare bytes.
                self.available(graphs)?
                    .saturating_sub(self.model.memory.spare_bytes.saturating_sub(self.device.memory_reserve()))
                    .min(MAX_DEFAULT_BLOCKS * self.shape.block_bytes())
            }
        };
        let blocks = self.transformer.min_over_ranks(blocks(&self.shape, bytes)? as usize)?;
        let pool = self.device.pool(self.shape, blocks)?;
        let started = Instant::now();
        let tokens = self.first_steps(&pool)?;
        if self.model.gpu.captures_graphs && self.has_graphs() {
            self.capture(&pool, tokens)?;
        }
        tracing::info!(tokens, graphs = self.device.graph_count(), took = ?started.elapsed(), "warmed up");
        Ok(pool)
    }

    fn has_graphs(&self) -> bool {
        self.model.gpu.qualified.on.has(Feature::Graphs)
    }

    fn longest_prompt(&self) -> usize {
        self.model.schedule.chunk_rows.min(self.model.schedule.max_rows).min(self.model.max_model_len)
    }

    /// The bytes that a pool may have if `graphs` bytes stay free.
    fn available(&self, graphs: usize) -> Result<usize> {
        let left = self.device.available_kv_bytes(self.shape.dtype)?.saturating_sub(graphs);
        let minimum = MIN_BLOCKS * self.shape.block_bytes();
        if left < minimum { Err(self.device.pool_too_small(left, minimum)) } else { Ok(left) }
    }

    /// The batch sizes with graphs whose sequences fit `pool`.
    fn batch_sizes(&self, pool: &KvPool) -> Vec<usize> {
        let groups = self.transformer.local_groups(&self.shape);
        let fits = |rows: &usize| groups.full_blocks(pool.blocks() as usize, *rows) > 0;
        graph_batch_sizes(self.transformer.max_logits().min(self.transformer.max_rows())).take_while(fits).collect()
    }

    /// Runs the first steps on a minimal pool, so that everything that they allocate exists before the real pool is sized.
    /// Returns the memory of a full cache of graphs.
    fn measure_graphs(&mut self) -> Result<usize> {
        let groups = self.transformer.local_groups(&self.shape);
        let wanted = groups.pool_blocks(self.shape.blocks_for(self.longest_prompt()).max(MIN_BLOCKS), SAMPLED_ROWS);
        let blocks = self.transformer.min_over_ranks(wanted.min(self.available(0)? / self.shape.block_bytes()))?;
        let pool = self.device.pool(self.shape, blocks)?;
        self.first_steps(&pool)?;
        let sizes: Vec<_> =
            self.batch_sizes(&pool).into_iter().filter(|rows| self.has_graphs() && *rows <= SAMPLED_ROWS).collect();
        // The first step of each size is eager, and the second one is captured.
        self.device.forget_graphs()?;
        let mut steps = Steps::new(self.device, self.transformer, &pool, SAMPLED_ROWS, 0);
        let mut free = [0; 2];
        // A step with adapters fuses fewer kernels, so its graph is larger. The slots are still empty.
        steps.adapter = self.model.adapter_limits().map(|_| 0);
        for free in &mut free {
            sizes.iter().try_for_each(|&rows| steps.decode(rows, 0).map(drop))?;
            *free = steps.device.stream().context().free_memory()?;
        }
        let each = free[0].saturating_sub(free[1]).div_ceil(self.device.graph_count().max(1));
        tracing::info!(bytes = each, "measured the memory of a CUDA graph");
        self.device.forget_pool()?;
        Ok(each * MAX_GRAPHS)
    }

    /// Runs decode steps, then prompts of up to a full chunk, each twice. Returns the number of tokens that they have
    /// written to the first rBlocks of `pool`.
    fn first_steps(&mut self, pool: &KvPool) -> Result<usize> {
        let blocks = self.transformer.local_groups(&self.shape).full_blocks(pool.blocks() as usize, 1);
        let longest =
            self.transformer.min_over_ranks(self.longest_prompt().min(blocks * self.shape.block_tokens as usize))?;
        let mut steps = Steps::new(self.device, self.transformer, pool, 1, 0);
        steps.decode(1, 0)?;
        steps.decode(1, 1)?;
        run_head(&mut steps, 1)?;
        // The step before may have been a capture.
        let mut tokens = 1;
        let mut took = steps.decode(1, 2)?;
        for next in SHORT_PROMPTS.map(|short| short.min(longest)).into_iter().chain([longest]) {
            if on_any_rank(&mut steps, took > SLOW)? || tokens == next {
                break;
            }
            steps.prompt(next)?;
            tokens = next;
            took = steps.prompt(next)?;
        }
        self.device.autotune()?;
        Ok(tokens)
    }

    /// Captures the graphs of local steps: of decode for every batch size, then of verification. All sequences read the
    /// same `tokens` tokens.
    fn capture(&mut self, pool: &KvPool, tokens: usize) -> Result<()> {
        let sizes = self.batch_sizes(pool);
        let most_rows = self.transformer.min_over_ranks(self.most_verified_rows())?;
        let groups = self.transformer.local_groups(&self.shape);
        let block_tokens = self.shape.block_tokens as usize;
        let mut steps = Steps::new(self.device, self.transformer, pool, sizes.last().copied().unwrap_or(1), 0);
        'all: for seq_rows in (1..=padded_seq_rows(most_rows)).filter(|&rows| padded_seq_rows(rows) == rows) {
            for &rows in sizes.iter().filter(|rows| **rows >= seq_rows) {
                if seq_rows == 1 {
                    run_head(&mut steps, rows)?;
                }
                let longest = tokens.min(groups.full_blocks(pool.blocks() as usize, rows) * block_tokens);
                for depth in DEPTHS.into_iter().filter(|depth| *depth == 0 || *depth < longest) {
                    let took = steps.verify(rows, seq_rows, depth)?.min(steps.verify(rows, seq_rows, depth)?);
                    let is_full = steps.device.graph_count() >= MAX_KEPT_GRAPHS;
                    let is_short = steps.device.is_short();
                    if on_any_rank(&mut steps, took > SLOW || is_full)? {
                        break 'all;
                    }
                    if !on_any_rank(&mut steps, is_short)? {
                        break;
                    }
                }
            }
        }
        self.device.keep_graphs();
        Ok(())
    }

    /// The most rows that a sequence has in a step with a graph.
    fn most_verified_rows(&self) -> usize {
        let proposes = self.model.gpu.qualified.on.has(Feature::Speculation) && !self.model.batch_invariant;
        1 + if proposes { self.model.speculation.tokens } else { 0 }
    }
}

fn on_any_rank(steps: &mut Steps<'_>, own: bool) -> Result<bool> {
    Ok(steps.model.min_over_ranks(usize::from(!own))? == 0)
}

/// If the model has a prediction head, runs each kind of its steps until that is captured.
fn run_head(steps: &mut Steps<'_>, rows: usize) -> Result<()> {
    let kinds: &[_] = match steps.model.share().model().extras.head {
        None => &[],
        Some(Head::Layer) => &[StepKind::HeadKv, StepKind::HeadKv, StepKind::Draft, StepKind::Draft],
        Some(Head::Assistant(_)) => &[StepKind::Draft, StepKind::Draft],
    };
    kinds.iter().try_for_each(|kind| steps.head(rows, *kind))
}
