//! Parallel attention during decode, after a [cooperative prefill](super) has computed the prompt.
//!
//! Each helper still has its share of the KV, which the sequence pins there. The local copies stay, so a helper can be
//! dropped between any two steps, and losing one costs only the step in progress.

use crate::block_table::{HeldLoan, Role};
use crate::interface::Action;
use crate::memory::Memory;
use crate::sequence::{Pending, Sequence};

/// Pins the next helper's share for each decoding sequence that has any left.
pub fn pin_shares(admitted: &mut [Sequence], memory: &mut Memory) {
    if memory.hold() > 0 {
        // Another instance needs everyone's memory.
        return end_all(admitted, memory);
    }
    for s in admitted.iter_mut().filter(|s| s.pending().is_none() && s.is_steady()) {
        let Some((helper, share)) = s.blocks.helper_shares.pop() else { continue };
        let wanted = share.map(|index| (index as u32, s.name(index).hash)).collect();
        s.ask(Pending::Helper);
        memory.actions.push(Action::Pin { seq: s.id, wanted, creditors: vec![helper] });
    }
}

/// Adds the loans of a helper, unless some of their blocks have moved to another creditor meanwhile.
pub fn add_helper(s: &mut Sequence, loans: Vec<HeldLoan>, memory: &mut Memory) {
    for loan in loans {
        let is_local = loan.indices.iter().all(|&index| s.blocks.full.attended_locally(index as usize).is_some());
        if is_local && !s.progress.is_in_step() {
            s.blocks.full.add_loan(HeldLoan { role: Role::Helper, ..loan });
        } else {
            memory.repay(&loan);
        }
    }
}

/// Repays the matching helper loans, unless a step is in progress.
pub fn drop_helpers(s: &mut Sequence, matches: impl Fn(&HeldLoan) -> bool, memory: &mut Memory) {
    if !s.progress.is_in_step() && s.blocks.full.has(Role::Helper) {
        let dropped = s.blocks.full.drop_loans(|loan| loan.role == Role::Helper && matches(loan));
        assert!(dropped.missing.is_empty(), "helpers hold only copies");
        dropped.loans.iter().for_each(|loan| memory.repay(loan));
    }
}

/// Drops the helpers that have received requests of their own.
pub fn drop_busy(admitted: &mut [Sequence], memory: &mut Memory) {
    let busy = memory.cluster.busy_creditors.clone();
    for s in admitted.iter_mut().filter(|_| !busy.is_empty()) {
        drop_helpers(s, |loan| busy.contains(&loan.creditor), memory);
    }
}

pub fn end_all(admitted: &mut [Sequence], memory: &mut Memory) {
    for s in admitted {
        s.blocks.helper_shares.clear();
        drop_helpers(s, |_| true, memory);
    }
}
