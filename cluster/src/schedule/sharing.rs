//! Sharing a long prompt's attention with idle instances (`--share-prompts`).
//!
//! Each helper gets copies of some stripes of the KV and attends to them, during prefill and decode. The local copies
//! stay, so a helper can be dropped between any two steps, and losing one costs only the step in progress.

use std::ops::Range;

use super::batch::BlockWrite;
use super::block_table::{HeldLoan, Role};
use super::interface::Action;
use super::memory::Memory;
use super::sequence::{Pending, Sequence};

/// The most instances that share the shortest eligible prompt. Each part must be worth sending the queries.
const PARTS: usize = 4;
/// Blocks from before the helpers joined that a step copies, for each block that it completes.
const CATCH_UP: usize = 8;

/// How far a sequence's blocks have been divided between this instance and its helpers.
#[derive(Debug, Default)]
pub(super) struct Striping {
    /// Number of helpers requested.
    requested: usize,
    /// Complete blocks when the first copy was made.
    initial: Option<usize>,
    dealt: Dealt,
    /// `dealt` before the step in progress.
    before_step: Dealt,
}

#[derive(Clone, Copy, Debug, Default)]
struct Dealt {
    all: usize,
    of_initial: usize,
}

impl Striping {
    pub fn begin_step(&mut self) {
        self.before_step = self.dealt;
    }

    pub fn undo_step(&mut self) {
        self.dealt = self.before_step;
    }
}

/// Requests helpers for one prompt of at least `min_tokens`, if there are any.
pub(super) fn request_helpers(admitted: &mut [Sequence], min_tokens: usize, memory: &mut Memory) {
    if memory.cluster.hold > 0 {
        // Another instance needs everyone's memory.
        return end_all(admitted, memory);
    }
    let (instances, blocks) = (memory.cluster.helpers.instances, memory.cluster.helpers.blocks);
    if min_tokens == 0 || instances == 0 || blocks == 0 || memory.batch_invariant {
        return;
    }
    let helpers = |s: &Sequence| (s.tokens.len() * PARTS / min_tokens).saturating_sub(1).min(instances);
    let eligible = |s: &&mut Sequence| {
        let local = s.is_runnable() && s.pending.is_none() && s.gaps.is_empty() && !s.table.has(Role::Primary);
        let long = s.tokens.len() >= min_tokens && s.remaining() >= min_tokens / PARTS;
        // Changing helpers means copying everything again, so their number must at least double.
        local && long && helpers(s) > 2 * s.striping.requested
    };
    let Some(s) = admitted.iter_mut().find(eligible) else { return };
    let count = helpers(s);
    let each = s.tokens.len() / (count + 1) / s.table.block_tokens();
    (s.striping.requested, s.pending) = (count, Some(Pending::Helpers));
    memory.actions.push(Action::BorrowFromHelpers { seq: s.id, blocks: count * each.min(blocks).max(1) });
    // None is assumed to be idle until the next report.
    memory.cluster.helpers.instances = 0;
}

/// Replaces a sequence's helpers with `loans`, which is empty after a refusal.
pub(super) fn set_helpers(s: &mut Sequence, loans: Vec<HeldLoan>, memory: &mut Memory) {
    if loans.is_empty() || !s.step.is_empty() && s.table.has(Role::Helper) {
        s.striping.requested = s.table.with_role(Role::Helper).count();
        return loans.iter().for_each(|loan| memory.repay(loan));
    }
    tracing::info!(seq = s.id, helpers = loans.len(), "sharing a long prompt's attention with idle instances");
    let requested = s.striping.requested;
    drop_helpers(s, |_| true, memory);
    s.striping = Striping { requested, ..Striping::default() };
    loans.into_iter().for_each(|loan| s.table.add_loan(HeldLoan { role: Role::Helper, ..loan }));
}

/// Divides the blocks that a step completes, and some earlier ones, between this instance and the helpers.
pub(super) fn deal(s: &mut Sequence, completed: Range<usize>, writes: &mut Vec<BlockWrite>) {
    // The blocks of a sequence that is short of memory go to its primary loans instead.
    if !s.table.has(Role::Helper) || s.table.unassigned() > 0 {
        return;
    }
    let initial = *s.striping.initial.get_or_insert(completed.start);
    let earlier = s.striping.dealt.of_initial..initial.min(s.striping.dealt.of_initial + CATCH_UP * completed.len());
    s.striping.dealt.of_initial = earlier.end;
    let total = s.tokens.len().div_ceil(s.table.block_tokens());
    for index in completed.chain(earlier) {
        if s.table.attended_locally(index).is_some() {
            if !s.table.keeps_next(Role::Helper, s.striping.dealt.all, total) {
                s.write_out(index, Role::Helper, None, writes);
            }
            s.striping.dealt.all += 1;
        }
    }
}

/// Repays the matching helper loans, unless a step is in progress.
pub(super) fn drop_helpers(s: &mut Sequence, matches: impl Fn(&HeldLoan) -> bool, memory: &mut Memory) {
    if s.step.is_empty() && s.table.has(Role::Helper) {
        let dropped = s.table.drop_loans(|loan| loan.role == Role::Helper && matches(loan));
        assert!(dropped.missing.is_empty(), "helpers hold only copies");
        dropped.loans.iter().for_each(|loan| memory.repay(loan));
        helpers_lost(s, dropped.loans.len());
    }
}

/// Allows new helpers to be requested after `count` loans were dropped.
pub(super) fn helpers_lost(s: &mut Sequence, count: usize) {
    if count > 0 {
        s.striping.requested = s.striping.requested.min(s.table.with_role(Role::Helper).count());
    }
}

/// Drops the helpers that have received requests of their own.
pub(super) fn drop_busy(admitted: &mut [Sequence], memory: &mut Memory) {
    let busy = memory.cluster.helpers.busy.clone();
    for s in admitted.iter_mut().filter(|_| !busy.is_empty()) {
        drop_helpers(s, |loan| busy.contains(&loan.creditor), memory);
    }
}

pub(super) fn end_all(admitted: &mut [Sequence], memory: &mut Memory) {
    admitted.iter_mut().for_each(|s| drop_helpers(s, |_| true, memory));
}
