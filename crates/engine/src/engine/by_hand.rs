//! Steps built without the scheduler, for benchmarks and warmup.

use std::time::{Duration, Instant};

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{
    AttnSeq, Device, HeadRows, Result, RowSlot, SampleRequest, SampledToken, StepImages, StepInput, StepKind,
};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;
use distkv_kv::step::HeadKind;
use distkv_model::hook::LocalOnly;
use distkv_model::sampler::{Sampler, SamplingParams};
use distkv_model::transformer::Transformer;

/// Runs steps of sequences whose rBlocks are consecutive in an otherwise unused pool of
/// [this size](distkv_kv::groups::LocalGroups::pool_blocks).
pub struct ByHand<'a, D: Device> {
    pub device: &'a mut D,
    pub model: &'a mut Transformer<D>,
    /// The adapter slot of all decode rows.
    pub adapter: Option<u32>,
    pool: &'a KvPool,
    blocks_per_sequence: usize,
    logits: Vec<f32>,
    sampled: Vec<SampledToken>,
    finite: bool,
}

impl<'a, D: Device> ByHand<'a, D> {
    /// For up to `batch` sequences with the given number of rBlocks each.
    pub fn new(
        device: &'a mut D,
        model: &'a mut Transformer<D>,
        pool: &'a KvPool,
        batch: usize,
        blocks_per_sequence: usize,
    ) -> Self {
        let logits = vec![0.0; batch * model.config().vocab];
        Self { device, model, adapter: None, pool, blocks_per_sequence, logits, sampled: Vec::new(), finite: true }
    }

    /// True if the last step's logits were finite.
    pub fn is_finite(&self) -> bool {
        self.finite
    }

    fn slot(&self, sequence: usize, position: usize) -> RowSlot {
        let size = self.pool.shape().block_tokens as usize;
        // A lone prompt may be longer than the sequences of a batch.
        let block = (sequence * self.blocks_per_sequence + position / size) as u32;
        RowSlot { position: position as u32, block, offset: (position % size) as u32 }
    }

    fn runs(&self, sequence: usize, tokens: usize, runs: &mut Vec<KvRun>) -> (u32, u32) {
        let size = self.pool.shape().block_tokens as usize;
        let first = runs.len() as u32;
        for start in (0..tokens).step_by(size) {
            let RowSlot { block, position, .. } = self.slot(sequence, start);
            runs.push(KvRun { block, position, tokens: (tokens - start).min(size) as u32 });
        }
        (first, runs.len() as u32 - first)
    }

    /// Prefills a prompt of the given length and returns the time taken.
    pub fn prompt(&mut self, tokens: usize) -> Result<Duration> {
        let vocab = self.model.config().vocab;
        let ids: Vec<u32> = (0..tokens).map(|i| (i * 7919 % vocab) as u32).collect();
        let slots: Vec<_> = (0..tokens).map(|p| self.slot(0, p)).collect();
        let mut runs = Vec::new();
        let (run, count) = self.runs(0, tokens, &mut runs);
        let seqs = [AttnSeq { row: 0, rows: tokens as u32, position: 0, run, runs: count }];
        let last = tokens as u32 - 1;
        self.step(&StepInput {
            tokens: &ids,
            slots: &slots,
            seqs: &seqs,
            runs: &runs,
            decoding: 0,
            eager: false,
            logit_rows: &[last],
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &[],
            head: HeadRows::NONE,
        })
    }

    /// Decodes one token at context length `depth` for each sequence and returns the time taken.
    pub fn decode(&mut self, batch: usize, depth: usize) -> Result<Duration> {
        self.verify(batch, 1, depth)
    }

    /// Like [`decode`](Self::decode), for `rows` rows in sequences of `seq_rows`, as when proposed tokens are verified.
    /// The last sequence may have fewer.
    pub fn verify(&mut self, rows: usize, seq_rows: usize, depth: usize) -> Result<Duration> {
        let vocab = self.model.config().vocab;
        let ids: Vec<u32> = (0..rows).map(|i| ((i * 7919 + depth * 31) % vocab) as u32).collect();
        let slots: Vec<_> = (0..rows).map(|row| self.slot(row / seq_rows, depth + row % seq_rows)).collect();
        let mut runs = Vec::new();
        let seq = |row: usize| {
            let own = seq_rows.min(rows - row);
            let (run, count) = self.runs(row / seq_rows, depth + own, &mut runs);
            AttnSeq { row: row as u32, rows: own as u32, position: depth as u32, run, runs: count }
        };
        let seqs: Vec<_> = (0..rows).step_by(seq_rows).map(seq).collect();
        let wanted: Vec<u32> = (0..rows as u32).collect();
        let decoding = if seq_rows == 1 { rows as u32 } else { 0 };
        self.step(&StepInput {
            tokens: &ids,
            slots: &slots,
            seqs: &seqs,
            runs: &runs,
            decoding,
            eager: false,
            logit_rows: &wanted,
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &self.adapter.map_or_else(Vec::new, |slot| vec![slot; rows]),
            head: HeadRows::NONE,
        })
    }

    /// Runs a step of the prediction head for `rows` sequences, at their first position.
    pub fn head(&mut self, rows: usize, kind: StepKind) -> Result<()> {
        let slots = Vec::from_iter((0..rows).map(|row| self.slot(row, 0)));
        let mut runs = Vec::new();
        let seq = |row: usize| {
            let (run, runs) = self.runs(row, usize::from(kind == StepKind::Draft), &mut runs);
            AttnSeq { row: row as u32, rows: 1, position: 0, run, runs }
        };
        let seqs: Vec<_> = (0..rows).map(seq).collect();
        let input = StepInput {
            tokens: &vec![0; rows],
            slots: &slots,
            seqs: &seqs,
            runs: &runs,
            decoding: rows as u32,
            eager: false,
            logit_rows: &Vec::from_iter((0..rows as u32).filter(|_| kind == StepKind::Draft)),
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &[],
            head: &HeadRows { kind, next_tokens: Vec::new(), saved: vec![0; rows] },
        };
        // The local groups follow the runs of group 0.
        let first_runs: Vec<_> = slots.iter().map(|slot| KvRun { block: slot.block, position: 0, tokens: 1 }).collect();
        let whole: Vec<_> = seqs.iter().map(|seq| AttnSeq { run: seq.row, runs: 1, ..*seq }).collect();
        let whole = StepInput { seqs: &whole, runs: &first_runs, ..input };
        let local_groups = &self.model.local_groups(self.pool.shape()).unscheduled(&whole, self.pool.blocks(), 0..);
        self.model.forward(self.device, self.pool, &StepInput { local_groups, ..input }, &mut LocalOnly)
    }

    /// Runs a step with greedy sampling, or up to the logits if the device leaves sampling to the host.
    fn step(&mut self, input: &StepInput<'_>) -> Result<Duration> {
        let rows = input.logit_rows.len();
        let vocab = self.model.config().vocab;
        let sampler = Sampler::new(&SamplingParams { temperature: 0.0, ..SamplingParams::default() }, &[], 0);
        let greedy = sampler.device_params(0, vocab);
        let requests: Vec<SampleRequest<'_>> = (0..rows as u32).map(|row| SampleRequest { row, ..greedy }).collect();
        let logits = &mut self.logits[..rows * vocab];
        let sampled = &mut self.sampled;
        let local_groups = &self.model.local_groups(self.pool.shape()).unscheduled(input, self.pool.blocks(), 0..);
        let feeds_head =
            self.model.config().head_kind() == Some(HeadKind::OwnKv) && input.seqs.len() < input.tokens.len();
        let next_tokens = if feeds_head { input.tokens.to_vec() } else { Vec::new() };
        let input = &StepInput { local_groups, head: &HeadRows { next_tokens, ..HeadRows::default() }, ..*input };
        let started = Instant::now();
        let _step = range(c"step");
        let pass = range(if input.decoding > 0 { c"decode" } else { c"prefill" });
        self.model.forward(self.device, self.pool, input, &mut LocalOnly)?;
        drop(pass);
        let _sample = range(c"choose");
        let on_device = self.model.sample(self.device, &requests)?;
        sampled.clear();
        if on_device {
            self.device.read_sampled(sampled)?;
        } else {
            self.model.logits(self.device, rows, logits)?;
        }
        let took = started.elapsed();
        self.finite = match on_device {
            true => sampled.len() == rows && sampled.iter().all(|c| c.token.is_some()),
            false => logits.iter().all(|l| l.is_finite()),
        };
        Ok(took)
    }
}
