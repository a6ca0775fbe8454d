//! The reference of the end-to-end checks: the CPU device with f32 activations.
//!
//! An engine on the GPU generates freely. The reference is then teacher-forced with the tokens that the engine
//! generated, so every position is compared, also after a near-tie went the other way. As a control, the same
//! outputs are compared with a reference that ignores part of the prompt's KV. That comparison must fail, or the
//! check could not have noticed a lost rBlock or partial.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_engine::engine::{EngineOutput, EngineRequest, EngineStream, FinishReason};
use distkv_engine::node::Instance;
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun};
use distkv_model::config::ModelConfig;
use distkv_model::hook::LocalOnly;
use distkv_model::load::ModelFiles;
use distkv_model::sampler::SamplingParams;
use distkv_model::transformer::Transformer;

use crate::kernels::relative_error;
use crate::text;

/// The largest error that any position may have: the RMS error of its logits or logprobs, relative to the RMS of the
/// reference's logits. Unrelated logits score 1.4. The limits are twice the errors measured on the
/// software GPU: 0.038 in bf16, an eighth of that for f16's three more bits, and 0.10 with FP8 KV. There, a small
/// difference in a key or value can round it to the next FP8 number, up to 12% away; the layer-by-layer check holds
/// FP8 KV to the limits of bf16.
pub fn limit(kv: KvDtype) -> f64 {
    match kv {
        KvDtype::F16 => 0.01,
        KvDtype::Bf16 | KvDtype::F32 => 0.08,
        KvDtype::Fp8 => 0.2,
    }
}

/// The reference's logit of a sampled token may be this many limits below that of its own best token.
const NEAR_TIE: f64 = 3.0;
const TOP_LOGPROBS: usize = 8;
/// Rows of one step of the reference.
const CHUNK: usize = 128;

/// The CPU device with exact math.
pub fn cpu_device(config: &ModelConfig, max_rows: usize) -> Result<CpuDevice, String> {
    let options = CpuOptions { pin: false, math: Math::Exact, max_rows, ..CpuOptions::default() };
    let threads = if config.hidden < 1024 { 1 } else { options.threads };
    CpuDevice::new(CpuOptions { threads, ..options }).map_err(text)
}

/// A greedy request with the logprobs that [`Reference::compare`] needs.
pub fn greedy(prompt: Vec<u32>, max_tokens: usize) -> EngineRequest {
    let sampling = SamplingParams { temperature: 0.0, logprobs: Some(TOP_LOGPROBS as u32), ..Default::default() };
    EngineRequest {
        label: Default::default(),
        adapter: None,
        inputs: Vec::new(),
        images: Vec::new(),
        prompt: prompt.into(),
        sampling,
        max_tokens,
        stop_tokens: Vec::new(),
        prompt_logprobs: false,
        resume: Vec::new(),
        salt: Default::default(),
        flow: Default::default(),
    }
}

/// A request that an engine is working on.
pub struct Pending {
    request: EngineRequest,
    stream: EngineStream,
}

pub struct Completion {
    request: EngineRequest,
    pub tokens: Vec<u32>,
    /// The most likely tokens at each output position, before penalties.
    logprobs: Vec<Vec<(u32, f32)>>,
    /// A stop token ended it.
    pub stopped: bool,
}

impl Pending {
    pub fn submit(node: &Instance, request: EngineRequest) -> Result<Self, String> {
        let stream = node.handle().ok_or("the node runs no model")?.submit(request.clone()).map_err(text)?;
        Ok(Self { request, stream })
    }

    pub fn wait_until_started(&mut self) -> Result<(), String> {
        match self.stream.blocking_next() {
            Some(EngineOutput::Started { .. }) => Ok(()),
            other => Err(format!("a request began with {other:?}")),
        }
    }

    pub fn finish(self) -> Result<Completion, String> {
        self.finish_with(|_| {})
    }

    /// Calls `on_token` with the number of tokens so far, as they arrive.
    pub fn finish_with(self, mut on_token: impl FnMut(usize)) -> Result<Completion, String> {
        self.finish_or_cancel(|tokens| {
            on_token(tokens);
            false
        })
    }

    /// Cancels the request as soon as `is_enough` accepts the number of tokens so far.
    pub fn finish_or_cancel(mut self, mut is_enough: impl FnMut(usize) -> bool) -> Result<Completion, String> {
        let mut tokens = Vec::new();
        let mut logprobs = Vec::new();
        loop {
            match self.stream.blocking_next().ok_or("a stream ended without a finish reason")? {
                EngineOutput::Token { id, logprobs: reported } => {
                    tokens.push(id);
                    let top = reported.map(|reported| reported.top).filter(|top| top.len() == TOP_LOGPROBS);
                    logprobs.push(top.ok_or("a token came without its top logprobs")?);
                    if is_enough(tokens.len()) {
                        return Ok(Completion { request: self.request, tokens, logprobs, stopped: false });
                    }
                }
                EngineOutput::Finished { reason } => {
                    let request = self.request;
                    let stopped = reason == FinishReason::Stop;
                    let missed_stop = tokens.iter().any(|token| request.stop_tokens.contains(token));
                    if missed_stop || stopped == (tokens.len() == request.max_tokens) {
                        return Err(format!("{tokens:?} ended with {reason:?}, which does not fit {request:?}"));
                    }
                    return Ok(Completion { request, tokens, logprobs, stopped });
                }
                EngineOutput::Failed(error) => return Err(error.to_string()),
                _ => {}
            }
        }
    }
}

impl Completion {
    /// The largest error of any output position. `logits` begin at the prompt's last position.
    fn error(&self, logits: &[Vec<f32>]) -> f64 {
        let EngineRequest { prompt, sampling, stop_tokens, .. } = &self.request;
        let mut seen: BTreeSet<u32> = prompt.iter().copied().collect();
        let mut worst = 0f64;
        for (index, logits) in logits.iter().enumerate().take(self.tokens.len() + usize::from(self.stopped)) {
            let rms = (logits.iter().map(|&x| f64::from(x * x)).sum::<f64>() / logits.len() as f64).sqrt();
            let mut penalized = logits.clone();
            let penalty = sampling.repetition_penalty;
            for &token in &seen {
                let logit = &mut penalized[token as usize];
                *logit = if *logit > 0.0 { *logit / penalty } else { *logit * penalty };
            }
            // The stop token that ends a completion is not reported, so it may be any of them.
            let sampled = self.tokens.get(index..=index).unwrap_or(stop_tokens);
            let best_sampled = sampled.iter().map(|&token| penalized[token as usize]).fold(f32::MIN, f32::max);
            let shortfall = penalized.iter().copied().fold(f32::MIN, f32::max) - best_sampled;
            worst = worst.max(f64::from(shortfall) / rms / NEAR_TIE);
            seen.extend(sampled);
            if let Some(top) = self.logprobs.get(index) {
                let log_sum = logits.iter().map(|&x| f64::from(x).exp()).sum::<f64>().ln();
                let error = |&(token, logprob): &(u32, f32)| f64::from(logprob - logits[token as usize]) + log_sum;
                let error = (top.iter().map(|entry| error(entry).powi(2)).sum::<f64>() / top.len() as f64).sqrt();
                worst = worst.max(if error.is_nan() { f64::INFINITY } else { error / rms });
            }
        }
        worst
    }
}

/// How one or more models compared with their references.
#[derive(Clone, Copy)]
pub struct Margins {
    positions: usize,
    error: f64,
    limit: f64,
    /// The error against the reference that ignores part of the KV; over several models, the smallest.
    control: f64,
}

impl Margins {
    pub fn merge(self, other: Self) -> Self {
        let error = self.error.max(other.error);
        let control = self.control.min(other.control);
        Self { positions: self.positions + other.positions, error, limit: self.limit, control }
    }
}

impl fmt::Display for Margins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { positions, error, limit, control } = self;
        write!(f, "{positions} positions within {error:.4} of the reference (limit {limit}, control {control:.3})")
    }
}

/// A model on the CPU, and the errors of the completions that were compared with it.
pub struct Reference {
    device: CpuDevice,
    model: Transformer<CpuDevice>,
    kv: KvDtype,
    margins: Margins,
}

impl Reference {
    /// For an engine whose KV cache is of type `kv`. The reference's cache is f32, except that it quantizes to FP8
    /// where the engine does: that loss belongs to the format, not to the kernels.
    pub fn new(files: &ModelFiles, kv: KvDtype) -> Result<Self, String> {
        let mut device = cpu_device(&files.config, CHUNK)?;
        let model = Transformer::load(&mut device, &files.config, &*files.weights, CHUNK, CHUNK, |_| {});
        let margins = Margins { positions: 0, error: 0.0, limit: limit(kv), control: 0.0 };
        let kv = if kv == KvDtype::Fp8 { kv } else { KvDtype::F32 };
        Ok(Self { device, model: model.map_err(text)?, kv, margins })
    }

    /// Compares the sampled token and the top logprobs at every output position.
    pub fn compare(&mut self, completion: &Completion) -> Result<(), String> {
        self.run(completion).map(drop)
    }

    /// As [`compare`](Self::compare), and also compares all logits at every position, those of the prompt included.
    pub fn compare_with_logits(&mut self, completion: &Completion, logits: &[(usize, Vec<f32>)]) -> Result<(), String> {
        let want = self.run(completion)?;
        let positions: BTreeSet<usize> = logits.iter().map(|(position, _)| *position).collect();
        if !positions.iter().copied().eq(0..want.len() - 1) {
            return Err(format!("the engine gave logits at {} of {} positions", positions.len(), want.len() - 1));
        }
        let errors = logits.iter().map(|(position, got)| relative_error(got, &want[*position]));
        self.margins.error = errors.fold(self.margins.error, f64::max);
        self.margins.positions += completion.request.prompt.len() - 1;
        Ok(())
    }

    /// Passes if every position so far was within the limit and the control was not.
    pub fn verdict(&self) -> Result<Margins, String> {
        match self.margins {
            margins if margins.error > margins.limit => Err(format!("the limit is exceeded: {margins}")),
            margins if margins.control <= margins.limit => Err(format!("lost KV would go unnoticed: {margins}")),
            margins => Ok(margins),
        }
    }

    /// Compares a completion and its control. Returns the reference's logits by position.
    fn run(&mut self, completion: &Completion) -> Result<Vec<Vec<f32>>, String> {
        let sequence = [[&completion.request.prompt[..], &completion.tokens].concat()];
        let last = completion.request.prompt.len() - 1;
        let end = sequence[0].len();
        let shape = self.model.config().kv_shape(BLOCK_TOKENS, self.kv);
        let pool = KvPool::new(shape, self.model.groups().local(&shape).pool_blocks(shape.blocks_for(end), 1) as u32)
            .map_err(text)?;
        let logits = self.forward(&pool, &sequence, 0..end, 0..0)?;
        // The last quarter of the prompt's full rBlocks, or one: sliding windows reach no others.
        // A conditioned indexer selects only the first keys.
        let selected = self.model.config().index_shape().map_or(last, |index| index.top_k * index.pooling);
        let blocks = last.min(selected) / BLOCK_TOKENS;
        let lost = blocks.saturating_sub((blocks / 4).max(1))..blocks;
        let control = self.forward(&pool, &sequence, last..end, lost)?;
        self.margins.error = self.margins.error.max(completion.error(&logits[last..]));
        self.margins.control = self.margins.control.max(completion.error(&control));
        self.margins.positions += completion.tokens.len();
        Ok(logits)
    }

    /// The logits at `positions`, computed without attending to the rBlocks in `lost`.
    fn forward(
        &mut self,
        pool: &KvPool,
        sequence: &[Vec<u32>; 1],
        positions: Range<usize>,
        lost: Range<usize>,
    ) -> Result<Vec<Vec<f32>>, String> {
        let vocab = self.model.config().vocab;
        let mut all = Vec::new();
        for start in positions.clone().step_by(CHUNK) {
            let step = Step::new(sequence, &[(0, start..positions.end.min(start + CHUNK))], true);
            let is_kept = |_: &_, run: &KvRun| !lost.contains(&(run.block as usize));
            let step = match self.model.config().index_shape() {
                // Index keys are never lent.
                Some(_) => step.with_local_groups(self.model.config(), pool).with_runs(is_kept),
                None => step.with_runs(is_kept).with_local_groups(self.model.config(), pool),
            };
            self.model.forward(&mut self.device, pool, &step.input(), &mut LocalOnly).map_err(text)?;
            let mut logits = vec![0.0; step.slots.len() * vocab];
            self.model.logits(&mut self.device, step.slots.len(), &mut logits).map_err(text)?;
            all.extend(logits.chunks_exact(vocab).map(<[f32]>::to_vec));
        }
        Ok(all)
    }
}
