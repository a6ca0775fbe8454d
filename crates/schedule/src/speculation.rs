//! Speculative decoding: a decode step also computes the rows of tokens that were proposed to follow.
//!
//! Proposed tokens are not part of their sequence, and `scheduled` does not count them. The KV of rejected ones lies
//! beyond the sequence's end, where later steps overwrite it. A recurrent state cannot be taken back that way, so the step
//! writes to a new one. Unless all tokens are accepted, the next step *replays* the accepted ones from the old state.
//! Those are decode rows too: as prefill they would be rounded differently than without the proposal. That step verifies
//! a proposal as well, so the replay grows until one is accepted whole, or until it is [too long](MAX_REPLAYED).

use std::ops::Range;

use super::head::SAVED_PER_SEQUENCE;
use super::interface::MAX_REPLAYED;
use super::memory::Memory;
use super::sequence::Sequence;

/// What a step has left for proposed tokens.
#[derive(Clone, Copy, Default)]
pub(super) struct Budget {
    pub rows: usize,
    /// Local blocks that no sequence needs for its next token.
    pub blocks: usize,
}

/// Takes as much of the proposal of `s` as fits into `budget`, and allocates its blocks. The step has the `known` tokens
/// up to the newest, which have their blocks.
pub(super) fn take(s: &mut Sequence, known: Range<usize>, budget: &mut Budget, memory: &Memory) -> Vec<u32> {
    let mut proposal = std::mem::take(&mut s.progress.proposal);
    let first = known.end;
    let size = s.block_tokens();
    let replayed = known.len() - 1;
    let most =
        if replayed > MAX_REPLAYED { 0 } else { budget.rows.min(SAVED_PER_SEQUENCE - 1).saturating_sub(replayed) };
    // The last token of a sequence gets no row.
    let mut end = (first + proposal.len().min(most)).min(s.params.limit.saturating_sub(1)).max(first);
    if let Some(state) = s.blocks.local.state() {
        // A checkpoint is taken only by a step whose rows all count.
        end = end.min(first.next_multiple_of(state.grid() * size) - 1).max(first);
        if end > first && !state.keep_before_step(&mut budget.blocks, &mut memory.pool.cache()) {
            end = first;
        }
    }
    for index in first.div_ceil(size)..end.div_ceil(size) {
        let Some(left) = budget.blocks.checked_sub(s.missing(index)) else {
            end = index * size;
            break;
        };
        budget.blocks = left;
    }
    proposal.truncate(memory.allocate(s, first..end) - first);
    budget.rows -= if proposal.is_empty() { 0 } else { replayed + proposal.len() };
    proposal
}

/// Appends the `sampled` tokens of the step that computed the positions `rows`. All but the last were proposed.
/// If the sequence `is_over`, `sampled` lacks that last one.
pub(super) fn accept(s: &mut Sequence, rows: Range<usize>, sampled: &[u32], is_over: bool) {
    let newest = s.tokens.len() - 1;
    assert!(newest >= rows.start && newest + sampled.len() <= rows.end, "the tokens are not from this step");
    s.tokens.generated.extend_from_slice(sampled);
    let (scheduled, replay_end) = match s.blocks.local.state() {
        // The prefix cache gets the same blocks as after plain steps. The state is not used again.
        _ if is_over => (s.tokens.len(), None),
        None => (rows.start + sampled.len().max(1), None),
        Some(state) if newest + sampled.len() == rows.end => {
            state.complete(rows.end);
            (rows.end, None)
        }
        Some(_) => (rows.start, Some(s.tokens.len())),
    };
    s.progress.verified(scheduled, replay_end, sampled.len().checked_sub(1));
}
