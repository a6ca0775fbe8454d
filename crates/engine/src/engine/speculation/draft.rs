//! Proposals from a draft model, which has a device context and a small KV pool of its own.

use std::ops::Range;

use distkv_compute::device::{AttnSeq, Device, HeadRows, Result, RowSlot, SampleRequest, StepImages, StepInput};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;
use distkv_model::hook::LocalOnly;
use distkv_model::sampler::{Sampler, SamplingParams, greedy};
use distkv_model::transformer::Transformer;
use distkv_schedule::sequence::SeqId;
use distkv_schedule::tokens::SequenceTokens;

/// Sequences that are drafted for at a time. With more, a step has few idle rows to spend on proposals.
pub const DRAFT_SEQUENCES: usize = 4;
/// The draft model sees at most this many of a sequence's last tokens, and at least half as many.
pub const DRAFT_CONTEXT: usize = 4096;

/// A source of proposals that is a model of its own.
pub trait Drafter: Send {
    /// Computes one more chunk of what it lacks of the `sequences`. Returns for each whether it can be drafted for now.
    /// There are at most [`DRAFT_SEQUENCES`].
    fn catch_up(&mut self, sequences: &[(SeqId, &SequenceTokens)]) -> Result<Vec<bool>>;

    /// Returns `count` tokens for each of the `sequences`, which must be ready.
    fn draft(&mut self, sequences: &[(SeqId, &SequenceTokens)], count: usize) -> Result<Vec<Vec<u32>>>;
}

/// A fixed part of the pool.
#[derive(Default)]
struct Slot {
    seq: Option<SeqId>,
    /// The position in the sequence of the first of `tokens`.
    start: usize,
    tokens: Vec<u32>,
    /// Leading `tokens` whose KV exists.
    computed: usize,
}

pub struct DraftModel<D: Device> {
    model: Transformer<D>,
    pool: KvPool,
    device: D,
    /// Tokens per slot.
    context: usize,
    slots: [Slot; DRAFT_SEQUENCES],
}

impl<D: Device> DraftModel<D> {
    /// `pool` has `context` tokens for each of [`DRAFT_SEQUENCES`]. The model must have no local groups.
    pub fn new(device: D, model: Transformer<D>, pool: KvPool, context: usize) -> Self {
        Self { model, pool, device, context, slots: Default::default() }
    }

    /// Gives each sequence a slot with its current tokens, and returns the slots.
    fn assign(&mut self, sequences: &[(SeqId, &SequenceTokens)]) -> Vec<usize> {
        let vocab = self.model.config().vocab as u32;
        let context = self.context;
        let assign = |&(seq, tokens): &(SeqId, &SequenceTokens)| {
            let is_free = |slot: &Slot| sequences.iter().all(|(other, _)| slot.seq != Some(*other));
            let own = self.slots.iter().position(|slot| slot.seq == Some(seq));
            let index = own.or_else(|| self.slots.iter().position(is_free)).expect("each sequence has a slot");
            let slot = &mut self.slots[index];
            // The last eighth of a slot is left for drafted tokens.
            if own.is_none() || tokens.len() - slot.start > context - context / 8 {
                *slot = Slot { seq: Some(seq), start: tokens.len().saturating_sub(context / 2), ..Slot::default() };
            }
            let window = tokens.range(slot.start..tokens.len());
            // Models with one tokenizer may pad their vocabularies differently.
            let known = window.iter().map(|token| *token.min(&(vocab - 1)));
            let same = slot.tokens.iter().zip(known.clone()).take_while(|(a, b)| *a == b).count();
            slot.tokens.truncate(same);
            slot.tokens.extend(known.skip(same));
            slot.computed = slot.computed.min(same).min(slot.tokens.len() - 1);
            index
        };
        sequences.iter().map(assign).collect()
    }

    /// Computes these tokens of these slots. With `samples`, appends the likeliest next token to each.
    fn step(&mut self, parts: &[(usize, Range<usize>)], samples: bool) -> Result<()> {
        let size = self.pool.shape().block_tokens as usize;
        let mut tokens = vec![];
        let mut slots = vec![];
        let mut seqs = vec![];
        let mut runs = vec![];
        let mut last_rows = vec![];
        for (index, rows) in parts {
            let block = |position: usize| (index * self.context.div_ceil(size) + position / size) as u32;
            let row = tokens.len() as u32;
            let run = runs.len() as u32;
            let position = rows.start as u32;
            tokens.extend_from_slice(&self.slots[*index].tokens[rows.clone()]);
            slots.extend(rows.clone().map(|at| RowSlot {
                position: at as u32,
                block: block(at),
                offset: (at % size) as u32,
            }));
            let whole =
                |at: usize| KvRun { block: block(at), position: at as u32, tokens: (rows.end - at).min(size) as u32 };
            runs.extend((0..rows.end).step_by(size).map(whole));
            seqs.push(AttnSeq { row, rows: rows.len() as u32, position, run, runs: runs.len() as u32 - run });
            last_rows.extend(samples.then_some(tokens.len() as u32 - 1));
            self.slots[*index].computed = rows.end;
        }
        let decoding = if samples { tokens.len() as u32 } else { 0 };
        let logit_rows = &last_rows;
        let tokens = &tokens;
        let slots = &slots;
        let seqs = &seqs;
        let runs = &runs;
        let step = StepInput {
            tokens,
            slots,
            seqs,
            runs,
            decoding,
            eager: false,
            logit_rows,
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &[],
            head: HeadRows::NONE,
        };
        self.model.forward(&mut self.device, &self.pool, &step, &mut LocalOnly)?;
        for ((index, _), token) in parts.iter().zip(self.sample_greedily(last_rows.len())?) {
            self.slots[*index].tokens.push(token);
        }
        Ok(())
    }

    /// Waits for the step. Logits that are not finite give token 0, which verification then rejects.
    fn sample_greedily(&mut self, rows: usize) -> Result<Vec<u32>> {
        let Self { model, device, .. } = self;
        let params = SamplingParams { temperature: 0.0, ..Default::default() };
        let sampler = Sampler::new(&params, &[], 0);
        let vocab = model.config().vocab;
        let requests: Vec<SampleRequest<'_>> = (0..rows as u32).map(|row| sampler.device_params(row, vocab)).collect();
        if rows > 0 && model.sample(device, &requests)? {
            let mut sampled = Vec::new();
            device.read_sampled(&mut sampled)?;
            return Ok(sampled.iter().map(|sampled| sampled.token.unwrap_or(0)).collect());
        }
        let mut logits = vec![0.0; rows * vocab];
        model.logits(device, rows, &mut logits)?;
        Ok(logits.chunks(vocab).map(|row| greedy(row).unwrap_or(0)).collect())
    }
}

impl<D: Device> Drafter for DraftModel<D> {
    fn catch_up(&mut self, sequences: &[(SeqId, &SequenceTokens)]) -> Result<Vec<bool>> {
        let slots = self.assign(sequences);
        let mut budget = self.model.max_rows();
        // The first step of a draft computes a few tokens anyway.
        let few = (budget / DRAFT_SEQUENCES).min(2);
        let is_ready = |slot: &Slot| slot.tokens.len() - slot.computed <= few;
        let mut parts = Vec::new();
        for (&index, slot) in slots.iter().map(|index| (index, &self.slots[*index])).filter(|(_, slot)| !is_ready(slot))
        {
            let rows = slot.computed..(slot.tokens.len() - 1).min(slot.computed + budget);
            budget -= rows.len();
            parts.extend((!rows.is_empty()).then_some((index, rows)));
        }
        if !parts.is_empty() {
            self.step(&parts, false)?;
        }
        Ok(slots.iter().map(|index| is_ready(&self.slots[*index])).collect())
    }

    fn draft(&mut self, sequences: &[(SeqId, &SequenceTokens)], count: usize) -> Result<Vec<Vec<u32>>> {
        let slots = self.assign(sequences);
        let count = count.min(self.context / 8);
        for _ in 0..count {
            let rest = |&index: &usize| (index, self.slots[index].computed..self.slots[index].tokens.len());
            self.step(&slots.iter().map(rest).collect::<Vec<_>>(), true)?;
        }
        let drafted = |&index: &usize| self.slots[index].tokens[self.slots[index].tokens.len() - count..].to_vec();
        Ok(slots.iter().map(drafted).collect())
    }
}
