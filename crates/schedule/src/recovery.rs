//! Recovery of sequences that lose KV with a creditor.
//!
//! Blocks without another location become gaps, which are recomputed first, against the KV that is left. Memory for
//! them is found as for a prompt. Without a loan, the sequence waits for memory that others release; if that cannot
//! suffice, it restarts from the queue with the tokens generated so far. The client sees only a pause.
//!
//! A model with sliding windows or a recurrent state cannot fill gaps. It restarts, and continues from a
//! [checkpoint](super::local).

use distkv_kv::rblock::{InstanceId, LoanId};

use super::block_table::Role;
use super::interface::Action;
use super::memory::Memory;
use super::pricing;
use super::sequence::Sequence;
use crate::market::Demand;

/// Drops the loans from `creditor`, or only `loan`, and repays them in case the creditor is alive. Returns true if KV
/// was lost or a step was invalidated.
pub(super) fn lose(s: &mut Sequence, creditor: InstanceId, loan: Option<LoanId>, memory: &mut Memory) -> bool {
    let dropped = s.blocks.full.drop_loans(|held| held.is(creditor, loan));
    let gave_up = s.progress.flight.lose(|from, id| from == creditor && loan.is_none_or(|loan| loan == id));
    let undone_in_flight = s.progress.flight.staged && (dropped.attended || gave_up) && s.undo_flight();
    if dropped.loans.is_empty() && !undone_in_flight {
        return false;
    }
    memory.actions.extend(dropped.loans.iter().map(|lost| Action::Repay { creditor, loan: lost.loan }));
    for &index in &dropped.missing {
        s.progress.gaps.add(s.tokens_of(index));
        s.blocks.committed = s.blocks.committed.min(index);
    }
    let tokens = s.tokens_of(dropped.missing.len()).start;
    if tokens > 0 && !s.blocks.local.allows_gaps() && s.lookup.plan.is_none() {
        s.preempt();
    }
    match s.lookup.is_final() {
        true => s.progress.count_lost(tokens),
        false => s.lookup.discount(tokens),
    }
    // Layers after the loss were computed without these keys.
    let undone = !s.progress.flight.staged && dropped.attended && s.progress.is_in_step();
    if undone {
        s.undo_step();
    }
    if dropped.loans.iter().any(|lost| lost.role != Role::Helper) {
        s.lose_memory(tokens > 0 && dropped.loans.iter().any(|lost| lost.pinned));
        tracing::info!(request_id = &*s.label, %creditor, lost = s.progress.gaps.tokens(), "loans were lost");
    }
    undone || undone_in_flight || tokens > 0
}

/// A gap cannot end within a bidirectional image, because its rows attend to later tokens only in their own step. The
/// sequence continues from the start of that gap instead.
pub(super) fn avoid_gap_in_image(s: &mut Sequence) {
    if let Some(gap) = s.progress.gaps.first().filter(|gap| s.is_runnable() && s.images.cut_by(gap.end).is_some()) {
        s.look_up_again(gap.start / s.block_tokens());
    }
}

/// Finds memory for what a sequence lost. Returns false if it must restart.
pub(super) fn replace_memory(s: &mut Sequence, demand: &Demand, memory: &mut Memory) -> bool {
    let shortfall = s.shortfall();
    let available = demand.free;
    let alone = demand.running.len() == 1;
    let share = memory.local_share(available);
    if shortfall <= available {
        s.replace_locally();
    } else if memory.can_borrow(s, alone) {
        s.blocks.raise_quota(share);
        memory.borrow(s, shortfall - share, true, alone);
    } else if !memory.must_borrow(s, alone)
        && let demand = (Demand { growth: demand.growth + shortfall, ..demand.clone() })
        && let Some(creditor) = pricing::prompt_creditor(s, shortfall - share, &demand, memory)
    {
        s.blocks.raise_quota(share);
        memory.borrow_from(s, shortfall - share, true, creditor);
    } else {
        return wait_for_local_memory(s, alone, memory);
    }
    true
}

/// Promises the sequence the next blocks that other sequences release. Returns false if those cannot be enough.
pub(super) fn wait_for_local_memory(s: &mut Sequence, alone: bool, memory: &Memory) -> bool {
    s.replace_locally();
    !alone && s.blocks.quota() + s.local_need() <= memory.blocks()
}
