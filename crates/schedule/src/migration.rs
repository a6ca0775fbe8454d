//! Executes the gManager's plan for running sequences: moves rBlocks to a creditor, back home, or between two
//! creditors. The last is a [relay]. If that fails, the blocks go by way of home.
//!
//! A few blocks move per step, at the [`Pace`], and no sequence stops for it. Outgoing blocks are written during a
//! step and attended to locally until it ends. Incoming blocks are requested between two steps and used from a later
//! one. A loan is emptied from its end, so that it can shrink to its remaining prefix.

use std::collections::BTreeSet;

use distkv_kv::migration::Migration;
use distkv_kv::rblock::{BlockIndex, InstanceId, LoanId};
use distkv_kv::table::BlockRef;

use super::batch::Batch;
use super::block_table::{HeldLoan, LoanKey, Role};
use super::borrowing::movable;
use super::cooperative::decode;
use super::interface::Action;
use super::memory::Memory;
use super::pace::Pace;
use super::relay::{self, Relay};
use super::replication::Replication;
use super::sequence::{Pending, SeqId, Sequence};
use super::tuning::migration::INSTALLMENT_STEPS;

/// By way of home, how many blocks may leave before others have arrived. They free blocks for the arrivals.
const MAX_LEAD: usize = 4;

/// An rBlock on its way home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    pub ticket: u64,
    pub seq: SeqId,
    pub creditor: InstanceId,
    pub loan: LoanId,
    pub epoch: u32,
    /// Block in the creditor's pool.
    pub block: BlockIndex,
    /// The destination, which the fetch references.
    pub local: BlockRef,
}

struct Progress {
    migration: Migration,
    requested: usize,
    arrived: usize,
    sent: usize,
}

impl Progress {
    fn creditors(&self) -> Option<(InstanceId, InstanceId)> {
        self.migration.from.zip(self.migration.to)
    }
}

#[derive(Default)]
pub(super) struct Migrations {
    plan: Vec<Progress>,
    pub fetches: Vec<Fetch>,
    pub relays: Vec<Relay>,
    pub replication: Replication,
    /// The pairs of creditors in the plan between which a relay has failed.
    detours: BTreeSet<(InstanceId, InstanceId)>,
    next_ticket: u64,
    pub pace: Pace,
    /// Blocks moved to creditors since startup.
    pub sent: u64,
    /// Blocks moved home since startup.
    pub fetched: u64,
}

/// Returns a draining creditor's blocks that hold no KV or only a helper's copies. A prefill still needs its loan.
pub(super) fn return_unused(s: &mut Sequence, creditor: InstanceId, memory: &mut Memory) {
    decode::drop_helpers(s, |loan| loan.creditor == creditor, memory);
    let loans = s.blocks.full.with_role(Role::Primary).filter(|loan| loan.creditor == creditor && s.is_steady());
    for (key, keep) in loans.map(|loan| (loan.key(), loan.indices.len())).collect::<Vec<_>>() {
        memory.truncate_loan(s, key, keep);
    }
}

impl Migrations {
    pub fn new(max_blocks: usize, block_tokens: usize) -> Self {
        Self { pace: Pace::new(max_blocks, block_tokens), ..Self::default() }
    }

    /// Most blocks that a move borrows ahead.
    fn installment(&self) -> usize {
        INSTALLMENT_STEPS * self.pace.planning_rate()
    }

    /// Replaces the plan. Blocks in flight count toward the new one.
    pub fn set_plan(&mut self, plan: impl IntoIterator<Item = Migration>) {
        let progress = |migration: Migration| {
            let belongs = |seq, creditor| seq == migration.request && Some(creditor) == migration.from;
            let fetching = self.fetches.iter().filter(|fetch| belongs(fetch.seq, fetch.creditor)).count();
            let relays = self.relays.iter().filter(|relay| !relay.is_copy && belongs(relay.seq, relay.from.0));
            let requested = fetching + relays.map(|relay| relay.blocks.len()).sum::<usize>();
            Progress { migration, requested, arrived: 0, sent: 0 }
        };
        self.plan = plan.into_iter().filter(|migration| migration.from != migration.to).map(progress).collect();
        self.detours.retain(|&pair| self.plan.iter().any(|entry| entry.creditors() == Some(pair)));
    }

    /// The blocks that are planned to come home and have no local block yet. Admission leaves room for them.
    pub fn returning(&self, admitted: &[Sequence]) -> usize {
        let returns = |entry: &&Progress| {
            let Migration { request, from, to, .. } = entry.migration;
            let owes = |s: &Sequence| s.blocks.full.loans().iter().any(|loan| Some(loan.creditor) == from);
            to.is_none() && admitted.iter().any(|s| s.id == request && s.is_runnable() && owes(s))
        };
        self.plan.iter().filter(returns).map(|it| (it.migration.blocks as usize).saturating_sub(it.requested)).sum()
    }

    pub fn is_destination(&self, creditor: InstanceId) -> bool {
        self.plan.iter().any(|entry| entry.migration.to == Some(creditor))
    }

    /// The two creditors of an entry whose blocks go directly from one to the other.
    fn relayed(&self, entry: &Progress) -> Option<(InstanceId, InstanceId)> {
        entry.creditors().filter(|pair| !self.detours.contains(pair))
    }

    /// True if a relay of `s` is copying blocks or waits for its pin.
    fn is_relaying(&self, s: &Sequence) -> bool {
        matches!(s.pending(), Some(Pending::Relay { .. })) || self.relays.iter().any(|relay| relay.seq == s.id)
    }

    /// The loan for a sequence's migration was refused. The next plan will account for that.
    pub fn abandon(&mut self, seq: SeqId) {
        self.plan.retain(|entry| entry.migration.request != seq || entry.migration.to.is_none());
    }

    /// Adds outgoing blocks to `batch`, and requests the loans that they need.
    pub fn send(&mut self, batch: &mut Batch, admitted: &mut [Sequence], memory: &mut Memory) {
        if self.plan.is_empty() {
            return;
        }
        self.pace.begin_step();
        let mut installment = self.installment();
        for index in 0..self.plan.len() {
            let None = self.relayed(&self.plan[index]) else { continue };
            let entry = &mut self.plan[index];
            let Migration { request: seq, blocks, from, to: Some(to) } = entry.migration else { continue };
            let Some(s) = admitted.iter_mut().find(|s| s.id == seq) else { continue };
            let rest = (blocks as usize).saturating_sub(entry.sent);
            let due =
                if from.is_some() { rest.min((entry.arrived + MAX_LEAD).saturating_sub(entry.sent)) } else { rest };
            let loans = s.blocks.full.with_role(Role::Primary).filter(|loan| loan.creditor == to);
            let unfilled: usize = loans.map(HeldLoan::unassigned).sum();
            // A long plan may end early, so it borrows in installments.
            let wanted = rest.min(installment);
            installment -= if from.is_none() { wanted } else { 0 };
            if unfilled < wanted.div_ceil(2) && s.is_steady() && s.pending().is_none() {
                s.ask(Pending::Migration);
                let blocks = wanted - unfilled;
                let host_tiers = to.is_host_tier();
                memory.actions.push(Action::Borrow { seq, blocks, avoid: Vec::new(), only: Some(to), host_tiers });
            }
            if !batch.items.iter().any(|item| item.seq == seq && item.is_single() && !item.fills_gap) {
                continue;
            }
            let is_leaving = |index: &usize| batch.writes.iter().any(|write| write.seq == seq && write.index == *index);
            let indices: Vec<_> =
                movable(s).filter(|i| !is_leaving(i)).take(due.min(unfilled).min(self.pace.left())).collect();
            for &index in &indices {
                s.write_out(index, Some(to), &mut batch.writes);
            }
            entry.sent += indices.len();
            self.sent += indices.len() as u64;
            self.pace.spend(indices.len());
        }
    }

    /// Selects blocks to request now. `slots` gives the number of further fetches that a creditor's lane can take.
    pub fn next_fetches(
        &mut self,
        admitted: &mut [Sequence],
        memory: &mut Memory,
        mut slots: impl FnMut(InstanceId) -> usize,
    ) -> Vec<Fetch> {
        let first = self.fetches.len();
        if self.plan.iter().all(|entry| entry.migration.from.is_none()) {
            return Vec::new();
        }
        // A decoding sequence no longer needs the rest of its prompt's quota.
        let promised: usize = admitted.iter().filter(|s| !s.is_steady()).map(|s| s.blocks.promised()).sum();
        let available = memory.pool.obtainable().saturating_sub(promised);
        // Blocks are kept for the next step, but a move between creditors may always refill the blocks that it has freed.
        let incoming = self.plan.iter().filter(|entry| entry.migration.from.is_some());
        let freed: usize = incoming.map(|entry| entry.sent.saturating_sub(entry.requested)).sum();
        let needed: usize = admitted.iter().filter(|s| s.is_steady()).map(Sequence::missing_next).sum();
        let capacity = available.saturating_sub(needed).max(freed.min(available));
        let limit = first + self.pace.left().max(usize::from(first == 0)).min(capacity);
        for index in 0..self.plan.len() {
            let Migration { request, blocks, from: Some(creditor), .. } = self.plan[index].migration else { continue };
            let Some(s) = admitted.iter_mut().find(|s| s.id == request && s.is_steady()) else { continue };
            if self.relayed(&self.plan[index]).is_some() || self.is_relaying(s) {
                continue;
            }
            let taken = self.fetches[first..].iter().filter(|fetch| fetch.creditor == creditor).count();
            for _ in taken..slots(creditor) {
                if self.plan[index].requested >= blocks as usize || self.fetches.len() >= limit {
                    break;
                }
                let Some(fetch) = self.begin_fetch(s, creditor, memory) else { break };
                self.fetches.push(fetch);
                self.plan[index].requested += 1;
                self.pace.spend(1);
            }
        }
        self.fetches[first..].to_vec()
    }

    /// Starts fetching the last block at `creditor` that is not in flight yet.
    fn begin_fetch(&mut self, s: &mut Sequence, creditor: InstanceId, memory: &mut Memory) -> Option<Fetch> {
        let in_flight = |loan: &HeldLoan| self.fetches.iter().filter(|f| (f.creditor, f.loan) == loan.key()).count();
        let candidates = s.blocks.full.with_role(Role::Primary).filter(|loan| loan.creditor == creditor);
        let held = candidates.filter(|loan| loan.placed > in_flight(loan)).last()?;
        let loan = held.loan;
        let epoch = held.epoch;
        let placed = held.placed;
        let block = held.blocks[held.placed - 1 - in_flight(held)];
        // Nothing more is written to a loan that is being emptied.
        memory.truncate_loan(s, (creditor, loan), placed);
        let local = memory.pool.cache().allocate()?;
        self.next_ticket += 1;
        Some(Fetch { ticket: self.next_ticket, seq: s.id, creditor, loan, epoch, block, local })
    }

    /// The fetch of a ticket and its block's index in the sequence, if that block is still the last of its loan.
    pub fn wanted(&self, ticket: u64, admitted: &[Sequence]) -> Option<(Fetch, usize)> {
        let fetch = *self.fetches.iter().find(|fetch| fetch.ticket == ticket)?;
        let loans = admitted.iter().find(|s| s.id == fetch.seq)?.blocks.full.loans();
        let loan = loans.iter().find(|loan| loan.key() == (fetch.creditor, fetch.loan))?;
        let is_last = loan.placed == loan.blocks.len() && loan.blocks.last() == Some(&fetch.block);
        is_last.then(|| (fetch, loan.indices[loan.placed - 1] as usize))
    }

    /// Ends a fetch. If the block has `arrived` in its destination, it is attended to locally from now on.
    pub fn finish_fetch(&mut self, ticket: u64, arrived: bool, admitted: &mut [Sequence], memory: &mut Memory) {
        let wanted = self.wanted(ticket, admitted).filter(|_| arrived);
        let Some(fetch) = self.fetches.extract_if(.., |fetch| fetch.ticket == ticket).next() else { return };
        let belongs = |m: &Migration| m.request == fetch.seq && m.from == Some(fetch.creditor);
        let entry = self.plan.iter_mut().find(|entry| belongs(&entry.migration));
        let Some(((_, index), s)) = wanted.zip(admitted.iter_mut().find(|s| s.id == fetch.seq)) else {
            memory.pool.cache().release(fetch.local);
            // Not requested again before the next plan.
            if let Some(entry) = entry {
                entry.requested = entry.migration.blocks as usize;
            }
            return;
        };
        s.blocks.full.add_local(index, fetch.local);
        s.blocks.raise_quota(0);
        memory.pool.cache().insert(s.name(index), fetch.local);
        let key = (fetch.creditor, fetch.loan);
        let size = s.blocks.full.loans().iter().find(|loan| loan.key() == key).map_or(1, |loan| loan.blocks.len());
        memory.truncate_loan(s, key, size - 1);
        if let Some(entry) = entry {
            entry.arrived += 1;
        }
        self.fetched += 1;
    }

    /// Requests the pins of the relays that have been stored, and returns the relays to start. A sequence has at most one.
    pub fn next_relays(&mut self, admitted: &mut [Sequence], memory: &mut Memory) -> Vec<Relay> {
        self.relays.retain(|relay| admitted.iter_mut().any(|s| s.id == relay.seq && !relay.pin(s, memory)));
        let first = self.relays.len();
        // Copies go first, so that a migration leaves only one installment without a replica.
        if memory.config.replicas > 1 {
            self.begin_copies(admitted, memory);
        }
        for index in 0..self.plan.len() {
            let entry = &self.plan[index];
            let ticket = self.next_ticket + 1;
            let Some((from, to)) = self.relayed(entry) else { continue };
            let Some(s) = admitted.iter_mut().find(|s| s.id == entry.migration.request) else { continue };
            let rest = (entry.migration.blocks as usize).saturating_sub(entry.requested);
            let count = rest.min(self.installment()).min(relay::MAX_BLOCKS);
            let is_moving = self.is_relaying(s) || self.fetches.iter().any(|fetch| fetch.seq == s.id);
            if count > 0
                && s.is_steady()
                && !is_moving
                && let Some(relay) = Relay::begin(ticket, s, from, to, count, memory)
            {
                self.next_ticket = ticket;
                self.plan[index].requested += relay.blocks.len();
                self.relays.push(relay);
            }
        }
        self.relays[first..].to_vec()
    }

    fn begin_copies(&mut self, admitted: &mut [Sequence], memory: &Memory) {
        self.replication.prune(admitted);
        for s in admitted.iter_mut().filter(|s| s.is_steady()) {
            let seq = s.id;
            let keeps = |creditor| {
                !self.plan.iter().any(|it| (it.migration.request, it.migration.from) == (seq, Some(creditor)))
            };
            if !self.is_relaying(s)
                && let Some(copy) = self.replication.next(self.next_ticket + 1, s, keeps, memory)
            {
                self.next_ticket += 1;
                self.relays.push(copy);
            }
        }
    }

    /// The transfer of a relay has ended. `stored` says for each block whether the new creditor has it.
    pub fn finish_relay(&mut self, ticket: u64, stored: &[bool]) {
        let Some(index) = self.relays.iter().position(|relay| relay.ticket == ticket) else { return };
        if !self.relays[index].handle_stored(stored) {
            match self.relays.remove(index) {
                Relay { seq, to, is_copy: true, .. } => self.replication.fail(seq, to),
                Relay { seq, from, to, .. } => self.record_relay(seq, from.0, to, 0),
            }
        }
    }

    /// The creditor `to` has replied to the pin of a relay.
    pub fn switch_creditor(
        &mut self,
        s: &mut Sequence,
        from: LoanKey,
        to: InstanceId,
        pinned: Vec<HeldLoan>,
        memory: &mut Memory,
    ) {
        let moved = relay::switch_creditor(s, from, pinned, memory);
        self.record_relay(s.id, from.0, to, moved);
    }

    fn record_relay(&mut self, seq: SeqId, from: InstanceId, to: InstanceId, moved: usize) {
        let pair = (from, to);
        if moved == 0 && self.detours.insert(pair) {
            tracing::debug!(%from, %to, "a direct migration failed; moving blocks by way of home");
        }
        self.sent += moved as u64;
        for entry in self.plan.iter_mut().filter(|it| it.migration.request == seq && it.creditors() == Some(pair)) {
            entry.arrived += moved;
            entry.sent += moved;
            entry.requested = entry.arrived;
        }
    }

    pub fn cancel_fetches(&mut self, memory: &Memory, matches: impl Fn(&Fetch) -> bool) {
        self.fetches.extract_if(.., |fetch| matches(fetch)).for_each(|fetch| memory.pool.cache().release(fetch.local));
    }
}
