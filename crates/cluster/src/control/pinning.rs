//! The debtor side of pins: loans of blocks that a creditor has cached.
//!
//! The creditors are asked one after another, one message at a time, each for the blocks that are still missing. Unlike
//! a borrow, a pin cannot fail: it ends with whatever was found.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use distkv_kv::name::BlockHash;
use distkv_kv::rblock::{InstanceId, LoanId};

use super::debts::Loan;
use super::message::MAX_PINS;
use super::rmanager::Pinned;

/// An [`Input::Pin`](super::event::Input::Pin) in progress.
pub(super) struct Pinning {
    pub request: u64,
    /// `(index in the sequence, hash)`, ascending.
    wanted: Vec<(u32, BlockHash)>,
    /// For each block of `wanted`, true if a creditor has pinned it.
    pinned: Vec<bool>,
    /// The creditor that is being asked, then those still to ask.
    pub creditors: VecDeque<InstanceId>,
    /// The part of `wanted` that the last message to the first creditor covered.
    asked: Range<usize>,
    /// Reply deadline of that message; a timeout is a miss.
    pub until: Duration,
    pub granted: Vec<(InstanceId, LoanId)>,
}

impl Pinning {
    pub fn new(request: u64, wanted: Vec<(u32, BlockHash)>, creditors: Vec<InstanceId>) -> Self {
        debug_assert!(wanted.is_sorted_by(|a, b| a.0 < b.0), "the blocks to pin must be ascending");
        let mut seen = BTreeSet::new();
        let creditors = creditors.into_iter().filter(|creditor| seen.insert(*creditor)).collect();
        let pinned = vec![false; wanted.len()];
        Self { request, wanted, pinned, creditors, asked: 0..0, until: Duration::ZERO, granted: Vec::new() }
    }

    fn position(&self, index: u32) -> Option<usize> {
        self.wanted.binary_search_by_key(&index, |(index, _)| *index).ok()
    }

    pub fn skip_creditor(&mut self) {
        self.creditors.pop_front();
        self.asked = 0..0;
    }

    /// The next missing blocks that the first creditor has not been asked for.
    pub fn next_batch(&mut self) -> Vec<(u32, BlockHash)> {
        let start = self.asked.end;
        let mut end = self.asked.end;
        let missing = (start..self.wanted.len()).filter(|at| !self.pinned[*at]).take(MAX_PINS);
        let part = missing.inspect(|at| end = at + 1).map(|at| self.wanted[at]).collect();
        self.asked = start..end;
        part
    }

    /// True if `grant` has only blocks that were asked for, in that order, each in a block of its own.
    pub fn accepts(&self, grant: &Pinned) -> bool {
        let was_asked = |index| self.position(index).is_some_and(|at| self.asked.contains(&at) && !self.pinned[at]);
        let distinct: BTreeSet<_> = grant.blocks.iter().map(|(_, block)| *block).collect();
        !grant.blocks.is_empty()
            && distinct.len() == grant.blocks.len()
            && grant.blocks.is_sorted_by(|a, b| a.0 < b.0)
            && grant.blocks.iter().all(|(index, _)| was_asked(*index))
    }

    pub fn mark(&mut self, loan: &Loan, pinned: bool) {
        for index in &loan.pinned_at {
            if let Some(at) = self.position(*index) {
                self.pinned[at] = pinned;
            }
        }
    }
}

/// The pins in progress, by the ticket of the message that awaits a reply.
#[derive(Default)]
pub(super) struct Pins {
    pending: BTreeMap<u64, Pinning>,
    last_ticket: u64,
}

impl Pins {
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn deadline(&self) -> Option<Duration> {
        self.pending.values().map(|pinning| pinning.until).min()
    }

    pub fn assert_invariants(&self) {
        let awaits_reply = |pinning: &Pinning| !pinning.creditors.is_empty() && !pinning.asked.is_empty();
        assert!(self.pending.values().all(awaits_reply), "a pin in progress waits for nothing");
    }

    /// If a lost loan belongs to a pin in progress, counts its blocks as missing again and returns true.
    pub fn forget_loan(&mut self, loan: &Loan) -> bool {
        let key = (loan.creditor, loan.loan);
        let Some(pinning) = self.pending.values_mut().find(|pinning| pinning.granted.contains(&key)) else {
            return false;
        };
        pinning.granted.retain(|granted| *granted != key);
        pinning.mark(loan, false);
        true
    }

    /// Waits `until` then for the reply to the next message of `pinning`. Returns the ticket for that message.
    pub fn insert(&mut self, pinning: Pinning, until: Duration) -> u64 {
        self.last_ticket += 1;
        self.pending.insert(self.last_ticket, Pinning { until, ..pinning });
        self.last_ticket
    }

    pub fn take(&mut self, creditor: InstanceId, ticket: u64) -> Option<Pinning> {
        self.pending.get(&ticket).filter(|pinning| pinning.creditors.front() == Some(&creditor))?;
        self.pending.remove(&ticket)
    }

    pub fn take_where(&mut self, predicate: impl Fn(&Pinning) -> bool) -> Vec<Pinning> {
        let tickets: Vec<_> = self.pending.iter().filter(|(_, p)| predicate(p)).map(|(ticket, _)| *ticket).collect();
        tickets.iter().filter_map(|ticket| self.pending.remove(ticket)).collect()
    }
}
