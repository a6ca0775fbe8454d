//! Migration from one creditor directly to another, in installments taken from the end of a loan.
//!
//! The new creditor pulls an installment into its cache. The sequence then pins the blocks there, and returns them to
//! the old creditor. Neither the debtor's memory nor its links carry any of the KV. A relay that is a
//! [copy](super::replication) returns nothing.

use std::ops::Range;

use distkv_kv::name::BlockName;
use distkv_kv::rblock::{BlockIndex, InstanceId};

use super::block_table::{HeldLoan, LoanKey, Role};
use super::interface::Action;
use super::memory::Memory;
use super::sequence::{Pending, SeqId, Sequence};

/// The most blocks in one installment.
pub const MAX_BLOCKS: usize = 1024;

/// An installment on its way to the creditor `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relay {
    pub ticket: u64,
    pub seq: SeqId,
    pub from: LoanKey,
    pub epoch: u32,
    pub to: InstanceId,
    /// Blocks of the loan, in the old creditor's pool.
    pub blocks: Vec<BlockIndex>,
    pub names: Vec<BlockName>,
    /// The index of each block in the sequence.
    indices: Vec<u32>,
    /// The new creditor has the blocks, and they are yet to be pinned.
    is_stored: bool,
    /// The old creditor keeps the blocks.
    pub(super) is_copy: bool,
}

impl Relay {
    /// Selects at most `count` of the last blocks that `s` has at the creditor `from`.
    pub(super) fn begin(
        ticket: u64,
        s: &mut Sequence,
        from: InstanceId,
        to: InstanceId,
        count: usize,
        memory: &mut Memory,
    ) -> Option<Self> {
        let loan =
            s.blocks.full.with_role(Role::Primary).filter(|loan| loan.creditor == from && loan.placed > 0).last()?;
        let from = loan.key();
        let epoch = loan.epoch;
        let last = loan.placed.saturating_sub(count)..loan.placed;
        let blocks = loan.blocks[last.clone()].to_vec();
        let indices = loan.indices[last.clone()].to_vec();
        // Nothing more is written to a loan that is being emptied.
        memory.truncate_loan(s, from, last.end);
        let names = indices.iter().map(|&index| s.name(index as usize)).collect();
        Some(Self { ticket, seq: s.id, from, epoch, to, blocks, names, indices, is_stored: false, is_copy: false })
    }

    /// Selects the blocks at these `offsets` of a loan of `s`.
    pub(super) fn copy(ticket: u64, s: &mut Sequence, loan: &HeldLoan, offsets: Range<usize>, to: InstanceId) -> Self {
        let blocks = loan.blocks[offsets.clone()].to_vec();
        let indices = loan.indices[offsets].to_vec();
        let names = indices.iter().map(|&index| s.name(index as usize)).collect();
        let seq = s.id;
        let from = loan.key();
        let epoch = loan.epoch;
        Self { ticket, seq, from, epoch, to, blocks, names, indices, is_stored: false, is_copy: true }
    }

    /// Keeps the blocks at the end that the new creditor has `stored`; a copy needs all. Returns false if there are none.
    pub(super) fn handle_stored(&mut self, stored: &[bool]) -> bool {
        let missed = self.blocks.len() - stored.iter().rev().take_while(|&&stored| stored).count();
        if self.is_copy && missed > 0 {
            return false;
        }
        self.blocks.drain(..missed);
        self.names.drain(..missed);
        self.indices.drain(..missed);
        self.is_stored = true;
        !self.blocks.is_empty()
    }

    /// Requests the pin once the blocks are stored and `s` has no other request. Returns true if it has done so.
    pub(super) fn pin(&self, s: &mut Sequence, memory: &mut Memory) -> bool {
        if !self.is_stored || s.pending().is_some() || !s.is_steady() {
            return false;
        }
        let mut wanted: Vec<_> = self.indices.iter().zip(&self.names).map(|(&at, name)| (at, name.hash)).collect();
        wanted.sort_unstable_by_key(|&(index, _)| index);
        s.ask(Pending::Relay { from: self.from, to: self.to, is_copy: self.is_copy });
        memory.actions.push(Action::Pin { seq: s.id, wanted, creditors: vec![self.to] });
        true
    }
}

/// Replaces the last blocks of the loan `from` by the `pinned` loans, and returns their number. If the pinned blocks
/// are not exactly the end of that loan, they are repaid instead.
pub(super) fn switch_creditor(s: &mut Sequence, from: LoanKey, pinned: Vec<HeldLoan>, memory: &mut Memory) -> usize {
    let mut indices: Vec<u32> = pinned.iter().flat_map(|loan| &loan.indices).copied().collect();
    indices.sort_unstable();
    let loan =
        s.blocks.full.with_role(Role::Primary).find(|loan| loan.key() == from && loan.placed == loan.blocks.len());
    let keep = loan.filter(|_| !s.progress.is_in_step()).and_then(|loan| {
        let keep = loan.placed.checked_sub(indices.len())?;
        loan.indices[keep..].iter().all(|index| indices.binary_search(index).is_ok()).then_some(keep)
    });
    let Some(keep) = keep else {
        pinned.iter().for_each(|loan| memory.repay(loan));
        return 0;
    };
    let changed = s.blocks.full.replace_end(from, keep, pinned);
    memory.return_blocks(s, changed);
    indices.len()
}
