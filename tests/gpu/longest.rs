//! The paper's longest context: two million tokens over four engines and host memory, against one pool on the same GPU.
//! The CPU reference would take days at this length.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Instant;

use distkv_compute::device::tensor::DType;
use distkv_cuda::{CudaDevice, CudaOptions, Element};
use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_model::hook::LocalOnly;
use distkv_model::load::ModelFiles;
use distkv_model::transformer::Transformer;
use serde_json::json;

use crate::cluster::{Setup, model_of, prompt};
use crate::kernels::{ordinal, relative_error};
use crate::models::condition;
use crate::reference::{Pending, greedy, limit};
use crate::{Settings, text};

const ENGINES: usize = 4;
/// The engines' pools and one host tier.
const POOLS: usize = ENGINES + 1;
const OUTPUT_TOKENS: usize = 4;

struct Sizes {
    prompt_tokens: usize,
    /// The prompt needs all pools.
    pool_tokens: usize,
    chunk: usize,
    heads: usize,
    head_dim: usize,
}

/// Attention over the prompt takes 8 PFLOP, in each of the two runs.
const FULL: Sizes = Sizes { prompt_tokens: 2_000_000, pool_tokens: 416_000, chunk: 4096, heads: 4, head_dim: 128 };
const SHORT: Sizes = Sizes { prompt_tokens: 400, pool_tokens: 96, chunk: 48, heads: 2, head_dim: 64 };

/// Attention over millions of random tokens averages out, so that lost KV would go unnoticed. Each tenth of this prompt
/// therefore consists mostly of a token of its own.
pub fn uneven_prompt(len: usize) -> Vec<u32> {
    let token = |(position, random)| if position % 4 == 3 { random } else { (10 + position * 10 / len) as u32 };
    prompt(1, len).into_iter().enumerate().map(token).collect()
}

/// The model with all of a sequence's KV in one pool.
struct OnePool {
    device: CudaDevice,
    model: Transformer<CudaDevice>,
    pool: KvPool,
    sequence: [Vec<u32>; 1],
}

impl OnePool {
    fn new(settings: &Settings, files: &ModelFiles, chunk: usize, sequence: Vec<u32>) -> Result<Self, String> {
        let mut device =
            CudaDevice::new(CudaOptions::new(ordinal(settings)?, Element::Bf16, chunk, 1)).map_err(text)?;
        let model = Transformer::load(&mut device, &files.config, &*files.weights, chunk, 1, |_| {}).map_err(text)?;
        device.finish_loading().map_err(text)?;
        let shape = files.config.kv_shape(BLOCK_TOKENS, KvDtype::Bf16);
        let pool = device.pool(shape, shape.blocks_for(sequence.len())).map_err(text)?;
        Ok(Self { device, model, pool, sequence: [sequence] })
    }

    /// Computes `positions` without attending to the rBlocks in `lost`. Returns the logits of the last.
    fn step(&mut self, positions: Range<usize>, lost: Range<usize>) -> Result<Vec<f32>, String> {
        let step = Step::new(&self.sequence, &[(0, positions)], false);
        let step = step.with_runs(|_, run| !lost.contains(&(run.block as usize)));
        self.model.forward(&mut self.device, &self.pool, &step.input(), &mut LocalOnly).map_err(text)?;
        let mut logits = vec![0.0; self.model.config().vocab];
        self.model.logits(&mut self.device, 1, &mut logits).map_err(text)?;
        Ok(logits)
    }
}

/// Runs the prompt over all pools. Returns the output tokens and the logits from which they were sampled.
fn run_pooled(settings: &Settings, files: &ModelFiles, sizes: &Sizes) -> Result<(Vec<u32>, Vec<Vec<f32>>), String> {
    let cluster = Setup {
        device: settings.device,
        device_lends: true,
        chunk: sizes.chunk,
        sequences: 8,
        host_tier: sizes.pool_tokens,
        ..Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[sizes.pool_tokens; ENGINES])
    }
    .start(files);
    let completion =
        Pending::submit(&cluster.node, greedy(uneven_prompt(sizes.prompt_tokens), OUTPUT_TOKENS))?.finish()?;
    let logits = std::mem::take(&mut *cluster.logits.lock().expect("no thread panicked"));
    cluster.assert_all_returned();
    let creditors = cluster.lenders.iter().map(Instance::creditor_stats).chain([cluster.node.host_creditor_stats()]);
    let rows: Vec<u64> = creditors.map(|stats| stats.rows.load(Ordering::Relaxed)).collect();
    let recoveries = cluster.node.stats().counters.recoveries;
    cluster.stop();
    if rows.contains(&0) || recoveries > 0 {
        return Err(format!("the creditors and the host tier attended to {rows:?} rows, with {recoveries} recoveries"));
    }
    let (positions, logits): (Vec<usize>, _) = logits.into_iter().unzip();
    if !positions.iter().copied().eq((sizes.prompt_tokens - 1..).take(OUTPUT_TOKENS)) {
        return Err(format!("the engine gave logits at the positions {positions:?}"));
    }
    Ok((completion.tokens, logits))
}

/// The logits of every output token match those of one pool. As a control, they must not match once that pool ignores
/// any fifth of the prompt.
pub fn longest(settings: &Settings) -> Result<String, String> {
    let sizes = if settings.is_short() { SHORT } else { FULL };
    let Sizes { prompt_tokens, chunk, heads, head_dim, .. } = sizes;
    let folder = tempfile::tempdir().map_err(text)?;
    let config = json!({
        "hidden_size": heads * head_dim, "intermediate_size": heads * head_dim, "num_hidden_layers": 2,
        "num_attention_heads": heads, "num_key_value_heads": 1, "head_dim": head_dim, "max_position_embeddings": 1 << 21
    });
    let mut files = model_of(folder.path(), config, DType::Bf16);
    condition(&mut files);
    let started = Instant::now();
    let (tokens, logits) = run_pooled(settings, &files, &sizes)?;
    let pooled_time = started.elapsed();

    let mut one = OnePool::new(settings, &files, chunk, [uneven_prompt(prompt_tokens), tokens].concat())?;
    let last = prompt_tokens - 1;
    for start in (0..last).step_by(chunk) {
        one.step(start..last.min(start + chunk), 0..0)?;
    }
    let mut worst_error = |lost: Range<usize>| {
        (last..).zip(&logits).try_fold(0f64, |worst, (position, got)| {
            Ok::<_, String>(worst.max(relative_error(got, &one.step(position..position + 1, lost.clone())?)))
        })
    };
    let error = worst_error(0..0)?;
    let blocks = last / BLOCK_TOKENS;
    let mut control = f64::INFINITY;
    for part in 0..POOLS {
        control = control.min(worst_error(part * blocks / POOLS..(part + 1) * blocks / POOLS)?);
    }
    let limit = limit(KvDtype::Bf16);
    let summary = format!(
        "{prompt_tokens} tokens over {ENGINES} engines and host memory in {pooled_time:.1?}; logits within {error:.4} \
         of one pool (limit {limit}, control {control:.3})"
    );
    if error <= limit && control > limit { Ok(summary) } else { Err(summary) }
}
