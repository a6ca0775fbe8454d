//! Steps for a `Transformer` that is driven without a scheduler.

use std::ops::Range;

use distkv_compute::device::{AttnSeq, HeadRows, RowSlot, StepImages, StepInput};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;
use distkv_kv::step::GroupInput;
use distkv_model::config::ModelConfig;

pub const BLOCK_TOKENS: usize = 16;

/// `count` different sequences of `len` tokens of a model.
pub fn sequences(config: &ModelConfig, count: usize, len: usize) -> Vec<Vec<u32>> {
    let vocab = config.extras.token_inputs.map_or(config.vocab, |inputs| inputs.vocab.min(config.vocab));
    let sequence =
        |index: usize| (0..len).map(|i| ((i * 7919 + index * 104_729 + i * i % 61) % vocab) as u32).collect();
    (0..count).map(sequence).collect()
}

/// An owned [`StepInput`].
#[derive(Clone, Default)]
pub struct Step {
    images: StepImages,
    adapters: Vec<u32>,
    pub head: HeadRows,
    pub tokens: Vec<u32>,
    pub slots: Vec<RowSlot>,
    pub seqs: Vec<AttnSeq>,
    pub runs: Vec<KvRun>,
    pub logit_rows: Vec<u32>,
    /// The number of each of `seqs`.
    sequences: Vec<u32>,
    local_groups: Vec<GroupInput>,
}

impl Step {
    /// A step over the given positions of some of `sequences`, whose rBlocks are interleaved in the pool. It has
    /// logits for every row, or for the last row of each chunk.
    pub fn new(sequences: &[Vec<u32>], chunks: &[(usize, Range<usize>)], all_logits: bool) -> Self {
        let mut step = Self::default();
        for (sequence, Range { start, end }) in chunks.iter().cloned() {
            let block = |position: usize| (position / BLOCK_TOKENS * sequences.len() + sequence) as u32;
            let row = step.tokens.len() as u32;
            let rows = (end - start) as u32;
            let run = step.runs.len() as u32;
            step.sequences.push(sequence as u32);
            step.tokens.extend(&sequences[sequence][start..end]);
            step.slots.extend((start..end).map(|position| RowSlot {
                position: position as u32,
                block: block(position),
                offset: (position % BLOCK_TOKENS) as u32,
            }));
            step.runs.extend((0..end).step_by(BLOCK_TOKENS).map(|position| KvRun {
                block: block(position),
                position: position as u32,
                tokens: (end - position).min(BLOCK_TOKENS) as u32,
            }));
            step.seqs.push(AttnSeq { row, rows, position: start as u32, run, runs: step.runs.len() as u32 - run });
            step.logit_rows.extend(if all_logits { row } else { row + rows - 1 }..row + rows);
        }
        step
    }

    /// Moves each rBlock to the one that `block` gives for its sequence and first position.
    pub fn with_blocks(mut self, block: impl Fn(usize, usize) -> usize) -> Self {
        for (seq, &number) in self.seqs.iter().zip(&self.sequences) {
            let block = |position: u32| block(number as usize, position as usize / BLOCK_TOKENS * BLOCK_TOKENS) as u32;
            let slots = &mut self.slots[seq.row as usize..][..seq.rows as usize];
            slots.iter_mut().for_each(|slot| slot.block = block(slot.position));
            self.runs[seq.run as usize..][..seq.runs as usize]
                .iter_mut()
                .for_each(|run| run.block = block(run.position));
        }
        self
    }

    /// Adds the model's local groups, in a pool of [this size](distkv_kv::groups::LocalGroups::pool_blocks).
    pub fn with_local_groups(self, config: &ModelConfig, pool: &KvPool) -> Self {
        self.with_groups(config.layer_groups().local(pool.shape()), pool)
    }

    /// The same with other local `groups` than the pool's shape gives.
    pub fn with_groups(self, groups: LocalGroups, pool: &KvPool) -> Self {
        Self { local_groups: groups.unscheduled(&self.input(), pool.blocks(), self.sequences.iter().copied()), ..self }
    }

    /// The same step, attending only to the rBlocks that `keep` accepts. Local groups that were added stay whole.
    pub fn with_runs(&self, keep: impl Fn(&AttnSeq, &KvRun) -> bool) -> Self {
        let mut step = Self { runs: Vec::new(), ..self.clone() };
        for (seq, original) in step.seqs.iter_mut().zip(&self.seqs) {
            let runs = &self.runs[original.run as usize..][..original.runs as usize];
            seq.run = step.runs.len() as u32;
            step.runs.extend(runs.iter().filter(|run| keep(original, run)));
            seq.runs = step.runs.len() as u32 - seq.run;
        }
        step
    }

    pub fn with_images(self, images: StepImages) -> Self {
        Self { images, ..self }
    }

    /// `slot_of` gives the adapter slot of each sequence.
    pub fn with_adapters(self, slot_of: impl Fn(usize) -> u32) -> Self {
        let rows = |(seq, &number): (&AttnSeq, &u32)| std::iter::repeat_n(slot_of(number as usize), seq.rows as usize);
        Self { adapters: self.seqs.iter().zip(&self.sequences).flat_map(rows).collect(), ..self }
    }

    pub fn input(&self) -> StepInput<'_> {
        let Self { tokens, slots, seqs, runs, logit_rows, local_groups, images, adapters, head, .. } = self;
        let decoding = seqs.iter().take_while(|seq| seq.rows == 1).count() as u32;
        StepInput {
            tokens,
            slots,
            seqs,
            runs,
            decoding,
            eager: false,
            logit_rows,
            local_groups,
            images,
            adapters,
            head,
        }
    }
}
