//! A model's prediction head, whose KV is usually one more layer of each rBlock.
//!
//! The head's KV of a position depends on the token that follows. A step of the model stores it for the rows whose next
//! token it knows. That leaves the sequence's last position *open*: the device saves its hidden state, and a step of the
//! head alone stores its KV just before the sequence's next step. The block of an open position is not complete, so it
//! gets no name and stays local.
//!
//! The same step of the head can also draft a token, and each further step drafts one more. They run after the batch has
//! been filled with [`DRAFTED`] placeholders, so they write only to slots that the verification has, and overwrites.
//!
//! A head that [shares the model's KV](HeadKind::SharedKv) needs only the saved hidden state. Its steps store nothing, so
//! they run only to draft, and an open position does not keep its block from being complete.

use std::ops::Range;

use distkv_kv::step::{AttnSeq, CHOSEN, GroupInput, HeadKind, NOT_SAVED, RowSlot, StepKind};

use super::batch::{Batch, BatchItem};
use super::sequence::Sequence;

/// Stands for a token that the head will propose.
pub(super) const DRAFTED: u32 = u32::MAX;
/// The saved rows of each admitted sequence: for its newest token, and for the longest proposal.
pub const SAVED_PER_SEQUENCE: usize = 16;

/// Call this before a batch is filled.
pub(super) fn prepare(admitted: &mut [Sequence]) {
    // Drafts would overwrite the tokens that the device is sampling. A proposal stays until its sequence is scheduled, so
    // it may be older than those.
    if admitted.iter().any(Sequence::awaits_token) {
        admitted.iter_mut().for_each(|s| s.progress.proposal.retain(|token| *token != DRAFTED));
    }
    assign_saved_rows(admitted);
}

/// Gives each sequence that lacks them its own saved rows.
fn assign_saved_rows(admitted: &mut [Sequence]) {
    if admitted.iter().all(|s| s.progress.first_saved.is_some()) {
        return;
    }
    let mut taken: Vec<_> = admitted.iter().filter_map(|s| s.progress.first_saved).collect();
    taken.sort_unstable();
    let mut free = (0..).step_by(SAVED_PER_SEQUENCE).filter(|first| taken.binary_search(first).is_err());
    for s in admitted.iter_mut().filter(|s| s.progress.first_saved.is_none()) {
        s.progress.first_saved = free.next();
    }
}

/// Adds the head's part of the last item of `batch`, which belongs to `s`.
pub(super) fn add_item(batch: &mut Batch, s: &mut Sequence, kind: HeadKind) {
    let item = batch.items.last().expect("there is an item");
    let first_saved = s.progress.first_saved;
    let start = item.position as usize;
    let first_saved = first_saved.expect("an admitted sequence has saved rows");
    if kind == HeadKind::OwnKv {
        let next = s.tokens.range(start + 1..s.tokens.len().min(start + 1 + item.rows.len()));
        let known = next.iter().chain(&item.proposal).copied();
        batch.head.next_tokens.extend(known.chain([0]).take(item.rows.len()));
    }
    // The newest token or any proposed one may end up at the open position, so all their rows are saved.
    let saved = if item.ends { 1 + item.proposal.len() } else { 0 };
    assert!(saved <= SAVED_PER_SEQUENCE, "the proposal is too long");
    batch.head.saved.resize(item.rows.end as usize - saved, NOT_SAVED);
    batch.head.saved.extend(first_saved..first_saved + saved as u32);

    let drafts = item.proposal.iter().filter(|token| **token == DRAFTED).count();
    // A replay stores the head's KV itself, so only its drafts need a step of the head.
    let replayed = s.progress.replay_saved.take().filter(|_| drafts > 0);
    let Some(offset) = s.progress.open.take_if(|_| !item.fills_gap).or(replayed) else { return };
    let start = if replayed.is_some() { item.end() - 1 } else { start };
    let steps = &mut batch.head_steps;
    let saved = first_saved + offset;
    let mut token = s.tokens[start];
    // The first step is for the sequences without drafts.
    let indices = if drafts == 0 && kind == HeadKind::OwnKv { 0..1 } else { 1..1 + drafts };
    steps.resize_with(steps.len().max(indices.end), Batch::default);
    for (index, depth) in indices.zip(0..) {
        steps[index].head.kind = if index == 0 { StepKind::HeadKv } else { StepKind::Draft };
        let (position, keys) = match kind {
            HeadKind::OwnKv => (start - 1 + depth, start + depth),
            HeadKind::SharedKv => (start, start),
        };
        token = CHOSEN | add_row(&mut steps[index], s, position, keys, token, saved);
    }
}

/// Call this once `batch` has all its items.
pub(super) fn finish(batch: &mut Batch) {
    batch.head_steps.retain(|step| !step.is_empty());
    let is_sampled = |token: &u32| *token != DRAFTED && token & CHOSEN != 0;
    assert!(batch.draft_steps().is_empty() || !batch.tokens.iter().any(is_sampled), "drafts would replace a token");
    if batch.items.iter().all(|item| item.ends && item.rows.len() == 1) {
        batch.head.next_tokens.clear();
    }
}

/// Adds the row of `position`, which attends to the first `keys` tokens, to a step of the head. Returns its index.
fn add_row(step: &mut Batch, s: &Sequence, position: usize, keys: usize, next_token: u32, saved: u32) -> u32 {
    let row = step.tokens.len() as u32;
    let run = step.runs.len() as u32;
    let size = s.block_tokens();
    let block = s.blocks.full.attended_locally(position / size).expect("an incomplete block is local").index;
    step.tokens.push(next_token);
    step.head.saved.push(saved);
    step.slots.push(RowSlot { position: position as u32, block, offset: (position % size) as u32 });
    let first_logit = step.logit_rows.len() as u32;
    if step.head.kind == StepKind::Draft {
        s.blocks.full.add_local_runs(keys, &mut step.runs);
        step.logit_rows.push(row);
    }
    let seq = AttnSeq { row, rows: 1, position: position as u32, run, runs: step.runs.len() as u32 - run };
    step.seqs.push(seq);
    s.blocks.local.add_rows(seq, false, false, &mut step.local_groups);
    if keys == position {
        step.local_groups.iter_mut().for_each(drop_last_key);
    }
    step.decoding += 1;
    step.items.push(BatchItem {
        seq: s.id,
        rows: row..row + 1,
        position: seq.position,
        logits: first_logit..step.logit_rows.len() as u32,
        ends: false,
        fills_gap: false,
        repeats: false,
        received: 0,
        proposal: Vec::new(),
    });
    row
}

/// Removes the last key from the last sequence of a window group.
fn drop_last_key(GroupInput { seqs, runs, .. }: &mut GroupInput) {
    let (seq, run) = seqs.last_mut().zip(runs.last_mut()).expect("a window includes the row's own position");
    run.tokens -= 1;
    if run.tokens == 0 {
        runs.pop();
        seq.runs -= 1;
    }
}

impl Batch {
    /// The indices of the [`head_steps`](Self::head_steps) that draft.
    pub fn draft_steps(&self) -> Range<usize> {
        self.head_steps.partition_point(|step| step.head.kind != StepKind::Draft)..self.head_steps.len()
    }

    /// Puts the `tokens` that the rows of the head's step `index` have drafted in place of their placeholders: in the
    /// proposals, and in the head's next step.
    pub fn set_drafts(&mut self, index: usize, tokens: &[u32]) {
        let depth = index - self.draft_steps().start;
        let mut items = self.items.iter_mut();
        assert_eq!(tokens.len(), self.head_steps[index].items.len(), "each row drafts one token");
        for (drafted, &token) in self.head_steps[index].items.iter().zip(tokens) {
            let item = items.find(|item| item.seq == drafted.seq).expect("both steps have the same order");
            let row = item.rows.end as usize - 1 - item.proposal.len() + depth;
            item.proposal[depth] = token;
            self.tokens[row + 1] = token;
            if !self.head.next_tokens.is_empty() {
                self.head.next_tokens[row] = token;
            }
        }
        let next = self.head_steps.get_mut(index + 1).into_iter().flat_map(|step| &mut step.tokens);
        next.for_each(|token| *token = tokens[(*token & !CHOSEN) as usize]);
    }
}
