//! Conflicts over memory between instances. One fixed order, [`Seniority`], decides which request prevails.
//!
//! A sequence is *starved* if nothing local can help it: it has its instance to itself and finds no memory, or it is
//! [`oversized`] and others have borrowed what it needs. The instance then publishes an urgent [`Claim`] in its ledger
//! row. Every instance treats the sequences that are later than the earliest such claim as follows:
//!
//! - One that is starved too *yields*: it returns to the queue, and its blocks stay cached. So nothing that waits holds
//!   memory which the claim needs.
//! - One that is queued is admitted only as a *backfill*: it does not borrow, it leaves this instance's share of the
//!   claim free, and it is preempted if it grows into that share. So new requests cannot keep the claim waiting. The
//!   shares are 0 until enough loans have ended, which can take minutes, so that no memory is kept free in vain.
//! - One that was running before continues, and releases its memory when it ends or starves.
//!
//! The earliest claim is therefore met, provided that the cluster [can hold](super::capacity) its sequence.
//!
//! Short requests pay for this guarantee. If prompts that need several instances' memory are frequent, the mean latency
//! is higher than it would be if they had to wait for a quiet moment.
//!
//! [`Seniority`]: crate::lendable::Seniority

use std::time::Duration;

use super::borrowing::{drop_replica, movable};
use super::interface::Claim;
use super::memory::Memory;
use super::oversized::{self, excess, waits_for_loans};
use super::queue::Queue;
use super::sequence::{Sequence, State};
use crate::failure::RequestError;
use crate::planted::{Bug, planted};

/// What becomes of a lone sequence that has no memory for its next token.
pub(super) enum Verdict {
    /// The next iteration borrows or spills.
    Retry,
    /// Others hold memory that it can use.
    Wait,
    /// It returns to the queue, for an earlier request or because only a new start can use its memory better.
    Yield,
    /// The cluster cannot hold another token. Has the message for the client.
    Exhausted(RequestError),
}

pub(super) fn resolve(now: Duration, s: &mut Sequence, memory: &mut Memory) -> Verdict {
    let missing = s.missing_next();
    let movable = movable(s).take(missing).count();
    if movable > 0 {
        let can_spill = s.blocks.full.unassigned() > 0 || memory.can_borrow(s, true);
        if can_spill || !planted(Bug::OwnReplicas) && drop_replica(s, memory) {
            return Verdict::Retry;
        }
    }
    let local_groups = if planted(Bug::OwnCheckpoint) { s.local_need() } else { s.blocks.local.held() };
    let held_by_others = memory.blocks().saturating_sub(s.blocks.full.local() + local_groups);
    let borrowed: usize = match planted(Bug::OwnReplicas) {
        false => s.blocks.full.loans().iter().map(|loan| loan.blocks.len()).sum(),
        true => s.blocks.full.remote(),
    };
    let lendable = if memory.may_use_host_tiers(s, true) { memory.reach() } else { memory.main_reach() };
    let unborrowed = lendable.saturating_sub(memory.blocks() + borrowed);
    if held_by_others + movable.min(unborrowed) < missing {
        return memory.check_fits(s).map_or_else(Verdict::Exhausted, |()| Verdict::Yield);
    }
    s.precedence.is_starved = true;
    let must_yield = match planted(Bug::TimedYield) {
        false => memory.rival_of(s).is_some(),
        true => now.as_secs().is_multiple_of(10),
    };
    if must_yield { Verdict::Yield } else { Verdict::Wait }
}

/// The local blocks that the admission of `s` must leave free.
pub(super) fn hold_against(s: &Sequence, alone: bool, memory: &Memory) -> usize {
    let is_bound = match memory.cluster.rival {
        Some(_) => memory.rival_of(s).is_some(),
        // A claim that is not urgent leaves no instance idle.
        None => !alone,
    };
    usize::from(is_bound) * memory.hold() + usize::from(!alone) * memory.claimed
}

/// True if the starved head of the queue still lacks memory. A lookup would only pin blocks that others could use.
pub(super) fn is_unmet(s: &Sequence, admitted: &[Sequence], memory: &Memory) -> bool {
    if !s.precedence.is_starved || !admitted.is_empty() || memory.check_fits(s).is_err() {
        return false;
    }
    let available = memory.available(admitted);
    match memory.rival_of(s) {
        Some(_) => s.footprint() + memory.hold() > available,
        None => s.footprint() > available + memory.cluster.free + memory.cluster.host_free,
    }
}

/// Preempts one backfill while the pool is short of its share of the claim.
pub(super) fn preempt_backfill(queue: &Queue, admitted: &mut [Sequence], memory: &Memory) -> bool {
    if memory.cluster.rival.is_none() || admitted.iter().any(|s| s.must_requeue()) {
        return false;
    }
    // Admission does not count what a step takes for a moment, so it would readmit a sequence preempted for that.
    let transient: usize = admitted.iter().map(|s| s.blocks.local.held().saturating_sub(s.local_need())).sum();
    if memory.available(admitted) + transient >= memory.hold() {
        return false;
    }
    let yields = |s: &Sequence| memory.is_backfill(s) && s.precedence.claim_had_share && s.is_runnable();
    queue.victim(admitted, yields).inspect(|&index| admitted[index].preempt()).is_some()
}

/// The claim that this instance should publish. It is always for a sequence that can take the memory once that is free.
/// Otherwise the sequence that stands in its way could yield to a third, which yields to the claim.
pub(super) fn current(queue: &Queue, admitted: &[Sequence], memory: &Memory) -> Option<Claim> {
    if memory.mode.local_only {
        return None;
    }
    // One that is loading has its memory.
    let is_unserved = |s: &&Sequence| s.precedence.is_starved && s.state() != State::Loading;
    let starved =
        admitted.iter().chain(queue.head(admitted)).filter(is_unserved).min_by_key(|s| s.params.flow.seniority());
    let deferred = || oversized::next_deferred(queue, admitted, memory).filter(|_| memory.cluster.contention.is_none());
    let urgent = starved.or_else(deferred).map(|s| (s, if waits_for_loans(s, memory) { 0 } else { excess(s, memory) }));
    let (s, blocks) = urgent.or_else(|| oversized::wanted(queue, admitted, memory))?;
    let count = |blocks: usize| u32::try_from(blocks).unwrap_or(u32::MAX);
    let blocks = count(blocks);
    let of = count(memory.main_reach() - memory.blocks());
    Some(Claim { seniority: s.params.flow.seniority(), blocks, of, is_urgent: urgent.is_some() })
}
