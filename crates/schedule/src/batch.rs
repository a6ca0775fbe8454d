//! One step's work, in the form that the device takes.

use std::ops::Range;

use distkv_kv::rblock::KvRun;
use distkv_kv::step::{AttnSeq, GroupInput, HeadRows, RowSlot, StepImages, StepInput};

use super::cooperative::Turn;
use super::prompt_cost::PromptWork;
use super::sequence::SeqId;

pub use super::sequence::BlockWrite;

/// One sequence's part of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchItem {
    pub seq: SeqId,
    pub rows: Range<u32>,
    /// Position in the sequence of the first row.
    pub position: u32,
    /// Indices into the step's logits, which belong to the last of `rows`. Empty if no logits are needed.
    pub logits: Range<u32>,
    /// The rows reach the sequence's newest token, so the next token is sampled from its logits.
    pub ends: bool,
    /// The rows are in a gap: later tokens have their KV already.
    pub fills_gap: bool,
    /// The rows had been computed before their KV was lost.
    pub repeats: bool,
    /// Tokens before the rows whose KV arrives from a ring's predecessor during the step.
    pub received: u32,
    /// The tokens of the last rows, which follow the sequence's newest if they are accepted. All rows have logits, even
    /// those of a replay, so that the step can be a CUDA graph.
    pub proposal: Vec<u32>,
}

impl BatchItem {
    /// The position after the rows, without the proposal.
    pub fn end(&self) -> usize {
        self.position as usize + self.rows.len() - self.proposal.len()
    }

    /// It has one row besides its proposal.
    pub fn is_single(&self) -> bool {
        self.rows.len() == 1 + self.proposal.len()
    }
}

/// Reused from step to step to avoid allocations. See [`StepInput`] for the fields that the device reads.
#[derive(Debug, Default)]
pub struct Batch {
    pub tokens: Vec<u32>,
    pub slots: Vec<RowSlot>,
    pub seqs: Vec<AttnSeq>,
    pub runs: Vec<KvRun>,
    pub decoding: u32,
    pub logit_rows: Vec<u32>,
    /// How many of them the [device scores](crate::interface::SchedulerConfig::scores_on_device).
    pub(super) device_scores: usize,
    /// The driver may leave this many of the last ones out of the [`input`](Self::input), to compute them afterwards.
    pub later_rows: usize,
    pub local_groups: Vec<GroupInput>,
    /// The driver [sets](Self::set_images) these.
    pub(super) images: StepImages,
    /// The driver fills this.
    pub adapters: Vec<u32>,
    pub head: HeadRows,
    /// The steps of the [prediction head](super::head), which the driver runs in order before this one.
    pub head_steps: Vec<Batch>,
    /// Parallel to `seqs`.
    pub items: Vec<BatchItem>,
    /// Blocks to write to creditors during this step.
    pub writes: Vec<BlockWrite>,
    /// Set if one of the items is a turn in a ring.
    pub turn: Option<Turn>,
    /// Set if the step is split.
    pub halves: Option<[Half; 2]>,
    /// See [`Mode::attention_rows`](crate::interface::Mode::attention_rows).
    pub(super) attention_rows: usize,
}

impl Batch {
    /// The sequences that the step works on in earnest. A chunk ends at a block boundary, and the few rows that it leaves
    /// go to later prompts, so sooner or later each waiting prompt gets some. That must not bind it to this instance.
    pub fn main_sequences(&self, block_tokens: usize) -> impl Iterator<Item = SeqId> {
        let least = self.items.iter().map(|item| item.rows.len()).max().unwrap_or(0).min(block_tokens);
        self.items.iter().filter(move |item| item.rows.len() >= least || !item.logits.is_empty()).map(|item| item.seq)
    }

    pub(super) fn clear(&mut self) {
        self.tokens.clear();
        self.slots.clear();
        self.seqs.clear();
        self.runs.clear();
        self.decoding = 0;
        self.logit_rows.clear();
        self.device_scores = 0;
        self.later_rows = 0;
        self.local_groups.iter_mut().for_each(GroupInput::clear);
        self.images = StepImages::default();
        self.adapters.clear();
        self.head.next_tokens.clear();
        self.head.saved.clear();
        self.head_steps.clear();
        self.items.clear();
        self.writes.clear();
        self.turn = None;
        self.halves = None;
    }

    pub fn prompt_work(&self) -> PromptWork {
        let mut work = PromptWork::default();
        let prompts = self.seqs.iter().filter(|seq| seq.row >= self.decoding);
        for seq in prompts {
            work.add(seq.position as usize..(seq.position + seq.rows) as usize, self.attention_rows.max(1));
        }
        work
    }

    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Each sequence has one row besides its proposal.
    pub fn is_decode(&self) -> bool {
        self.items.iter().all(BatchItem::is_single)
    }

    /// The rows of each half, or all rows if the step is not split.
    pub fn half_rows(&self) -> impl Iterator<Item = Range<u32>> + use<> {
        let rows = self.tokens.len() as u32;
        let cut = self.halves.as_ref().map_or(rows, |[first, _]| first.rows.end);
        [0..cut, cut..rows].into_iter().filter(|rows| !rows.is_empty())
    }

    pub fn set_images(&mut self, images: StepImages) {
        self.halves.iter_mut().flatten().for_each(|half| half.images = images.part(half.rows.clone()));
        self.images = images;
    }

    pub fn input(&self) -> StepInput<'_> {
        StepInput {
            tokens: &self.tokens,
            slots: &self.slots,
            seqs: &self.seqs,
            runs: &self.runs,
            decoding: self.decoding,
            eager: false,
            logit_rows: &self.logit_rows[..self.logit_rows.len() - self.later_rows],
            local_groups: &self.local_groups,
            images: &self.images,
            adapters: &self.adapters,
            head: &self.head,
        }
    }
}

/// The metadata of one half of a [split](super::halves) step. Its rows are numbered from 0.
#[derive(Debug, Default)]
pub struct Half {
    /// The half's rows in the batch.
    pub rows: Range<u32>,
    /// Layer group 0, then the local groups.
    pub(super) groups: Vec<GroupInput>,
    pub(super) images: StepImages,
}

impl Half {
    /// A half has no logit rows; logits are computed for the whole batch.
    pub fn input<'a>(&'a self, batch: &'a Batch) -> StepInput<'a> {
        let GroupInput { slots, seqs, runs } = &self.groups[0];
        StepInput {
            tokens: &batch.tokens[self.rows.start as usize..self.rows.end as usize],
            slots,
            seqs,
            runs,
            decoding: batch.decoding.clamp(self.rows.start, self.rows.end) - self.rows.start,
            eager: false,
            logit_rows: &[],
            local_groups: &self.groups[1..],
            images: &self.images,
            adapters: batch.adapters.get(self.rows.start as usize..self.rows.end as usize).unwrap_or_default(),
            head: HeadRows::NONE,
        }
    }
}
