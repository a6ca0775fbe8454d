//! Borrowing because local memory is short: the creditors' replies, replicas, and spills between steps.

use distkv_kv::table::State;

use super::block_table::{HeldLoan, LoanKey, Role};
use super::cooperative::decode;
use super::interface::Action;
use super::memory::Memory;
use super::pricing;
use super::queue::Queue;
use super::sequence::{BlockWrite, Pending, Sequence};
use crate::market::Quote;

/// Smallest loan requested when a running sequence outgrows the pool.
const GROWTH_BLOCKS: usize = 8;
/// Most rBlocks spilled between two steps for running sequences.
const MAX_SPILLS: usize = 8;

/// Adds granted loans. With `replicate`, each is used only once its replica has been granted or refused.
pub(super) fn add_loans(s: &mut Sequence, loans: Vec<HeldLoan>, replicate: bool, memory: &mut Memory) {
    let role = if replicate { Role::AwaitingReplica } else { Role::Primary };
    loans.into_iter().for_each(|loan| s.blocks.full.add_loan(HeldLoan { role, ..loan }));
    request_next_replica(s, memory);
}

/// Adds the replicas of the loan `of`; there are none if the request was refused.
pub(super) fn add_replicas(s: &mut Sequence, of: LoanKey, replicas: Vec<HeldLoan>, memory: &mut Memory) {
    s.blocks.full.add_replicas(of, replicas).iter().for_each(|unused| memory.repay(unused));
    request_next_replica(s, memory);
}

fn request_next_replica(s: &mut Sequence, memory: &mut Memory) {
    let Some(loan) = s.blocks.full.with_role(Role::AwaitingReplica).next() else {
        s.resume();
        return;
    };
    // Both pools of a node fail together. A replica is not attended to, so a host tier is good enough.
    let avoid = vec![loan.creditor.owner(), loan.creditor.host_tier()];
    memory.actions.push(Action::Borrow { seq: s.id, blocks: loan.blocks.len(), avoid, only: None, host_tiers: true });
    s.ask(Pending::Replica(loan.key()));
}

/// Repays the newest replica of `s`, whose memory is needed. Returns false if there is none.
pub(super) fn drop_replica(s: &mut Sequence, memory: &mut Memory) -> bool {
    let newest = s.blocks.full.loans().iter().rfind(|loan| matches!(loan.role, Role::Replica { .. }));
    let Some(key) = newest.map(HeldLoan::key) else { return false };
    tracing::info!(request_id = &*s.label, "gave up a replica for lack of KV memory");
    s.blocks.gave_up_replica = true;
    s.blocks.full.drop_loans(|loan| loan.key() == key).loans.iter().for_each(|loan| memory.repay(loan));
    true
}

/// Handles a refusal of `asked` blocks by asking for less, if less would do. `available` local blocks are unpromised.
/// Returns false if the sequence cannot continue.
pub(super) fn ask_for_less(s: &mut Sequence, asked: usize, available: usize, alone: bool, memory: &mut Memory) -> bool {
    if s.has_memory() {
        match asked {
            2.. if memory.must_borrow(s, alone) => memory.borrow(s, 1, false, alone),
            _ => memory.distrust_report(),
        }
        return true;
    }
    // The first request left part of the pool to other sequences.
    let least = s.shortfall().saturating_sub(available);
    if least == 0 {
        s.blocks.raise_quota(s.shortfall());
        s.resume();
    } else if !memory.must_borrow(s, alone) {
        return false;
    } else if least < asked {
        s.blocks.raise_quota(available);
        memory.borrow(s, least, true, alone);
    }
    least < asked
}

/// Selects the blocks to write to creditors before the next step, and requests a loan if there is none to take them.
pub(super) fn plan_spills(queue: &Queue, admitted: &mut [Sequence], memory: &mut Memory, writes: &mut Vec<BlockWrite>) {
    for s in admitted.iter_mut().filter(|s| s.blocks.pending_spills > 0 && s.has_memory()) {
        let indices: Vec<usize> = spillable(s, memory).take(s.blocks.pending_spills).collect();
        s.blocks.pending_spills = 0;
        for index in indices.into_iter().rev() {
            s.write_out(index, None, writes);
        }
    }
    if !writes.is_empty() {
        return;
    }
    let needed: usize = admitted.iter().filter(|s| s.is_runnable()).map(Sequence::missing_next).sum();
    let obtainable = memory.pool.obtainable() + admitted.iter().flat_map(|s| s.progress.flight.kept_blocks()).count();
    if admitted.is_empty() || obtainable >= needed + admitted.len().max(2) {
        return;
    }
    // Background sequences give up their memory before any is borrowed.
    if admitted.len() > 1 && admitted.iter().any(Sequence::is_background) {
        return;
    }
    decode::end_all(admitted, memory);
    let mut wanted = needed.saturating_sub(obtainable).min(MAX_SPILLS);
    let mut largest_first: Vec<_> = (0..admitted.len()).filter(|&at| admitted[at].is_runnable()).collect();
    largest_first.sort_by_key(|&at| std::cmp::Reverse(admitted[at].blocks.full.local()));
    let mut borrowers = Vec::new();
    for at in largest_first {
        let s = &mut admitted[at];
        let count = wanted.min(s.blocks.full.unassigned());
        let indices: Vec<usize> = movable(s).take(count + 1).collect();
        for &index in indices.iter().take(count) {
            wanted -= usize::from(s.write_out(index, None, writes));
        }
        borrowers
            .extend((s.blocks.full.unassigned() == 0 && indices.len() > count && s.pending().is_none()).then_some(at));
    }
    borrow_for_spills(&borrowers, wanted, queue, admitted, memory);
}

/// Requests a loan for the first of `borrowers` that must borrow, or else for the first that may, if that pays.
fn borrow_for_spills(
    borrowers: &[usize],
    wanted: usize,
    queue: &Queue,
    admitted: &mut [Sequence],
    memory: &mut Memory,
) {
    let alone = admitted.len() == 1;
    let size = |s: &Sequence| {
        let most = s.params.limit.div_ceil(s.block_tokens()).saturating_sub(s.blocks.full.held()).max(1);
        GROWTH_BLOCKS.max(s.blocks.full.held() / 8).min(most).max(wanted)
    };
    let first = |suits: &dyn Fn(&Sequence) -> bool| borrowers.iter().copied().find(|&at| suits(&admitted[at]));
    if let Some(at) = first(&|s| memory.can_borrow(s, alone)) {
        let blocks = size(&admitted[at]);
        memory.borrow(&mut admitted[at], blocks, false, alone);
    } else if let Some(at) = first(&|s| memory.may_choose_to_borrow(s)).filter(|_| !alone && !memory.prefers_pausing) {
        match pricing::spill_loan(queue, admitted, memory) {
            Some(Quote { to: Some(creditor), blocks, .. }) => {
                let blocks = blocks.min(size(&admitted[at]));
                memory.borrow_from(&mut admitted[at], blocks, false, creditor);
            }
            _ => memory.prefers_pausing = true,
        }
    }
}

/// The [`movable`] blocks that no other sequence references, so that moving them frees memory.
pub(super) fn spillable<'a>(s: &'a Sequence, memory: &'a Memory) -> impl Iterator<Item = usize> + 'a {
    let table = memory.pool.table();
    let is_sole = |block: u32| matches!(table.entry(block).map(|e| e.state), Some(State::Held { refs: 1, .. }));
    let own = movable(s).take_while(|&index| index >= s.blocks.full.shared());
    own.filter(move |&index| s.blocks.full.local_block(index).is_some_and(|block| is_sole(block.index)))
}

/// The complete blocks that only the local pool has, last first, because other sequences share the first ones.
pub(super) fn movable(s: &Sequence) -> impl Iterator<Item = usize> + '_ {
    let complete = s.progress.scheduled() / s.block_tokens();
    let is_final = |index: usize| s.is_complete(index) && !s.progress.flight.writes(s.tokens_of(index));
    (0..complete).rev().filter(move |&index| s.blocks.full.attended_locally(index).is_some() && is_final(index))
}
