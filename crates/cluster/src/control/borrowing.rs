//! The debtor side of the controller: requests loans, handles the replies, repays loans and notifies the engine.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, LoanId};
use distkv_schedule::tuning::creditors::MIN_SHARE_TOKENS;

use super::creditors::{Creditors, CreditorsView};
use super::debts::{BorrowError, Debts, Lender, Lenders, Loan, LoanRequest, Progress};
use super::event::{ControlAction, Note};
use super::gossip::ROUND;
use super::lending::Lending;
use super::message::{MAX_RENEWALS, Message};
use super::peers::Peers;
use super::pinning::{Pinning, Pins};
use super::rmanager::Pinned;
use super::row::{PoolRow, TierRow};

/// What this instance has borrowed, or has asked for.
#[derive(Default)]
pub(super) struct Loans {
    pub debts: Debts,
    pins: Pins,
    /// Lease duration of each creditor.
    leases: BTreeMap<InstanceId, Duration>,
    next_heartbeat: Duration,
}

impl Loans {
    pub fn is_empty(&self) -> bool {
        self.debts.is_empty() && self.pins.is_empty()
    }

    pub fn deadline(&self) -> Option<Duration> {
        let heartbeat = self.debts.creditors().next().map(|_| self.next_heartbeat);
        [heartbeat, self.debts.next_overdue(), self.pins.deadline()].into_iter().flatten().min()
    }

    pub fn assert_invariants(&self) {
        assert!(self.debts.creditors().all(|creditor| self.leases.contains_key(&creditor)), "a loan has no lease");
        self.debts.assert_invariants();
        self.pins.assert_invariants();
    }
}

/// The loans, together with the parts of the controller that their protocol uses.
pub(super) struct Borrower<'a> {
    pub loans: &'a mut Loans,
    pub creditors: &'a mut Creditors,
    pub peers: &'a mut Peers,
    pub lending: &'a Lending,
    pub now: Duration,
}

impl Borrower<'_> {
    fn view(&self) -> CreditorsView<'_> {
        self.creditors.view(self.peers, self.lending)
    }

    /// Ends the requests that have no reply in time, and renews the leases.
    pub fn maintain(&mut self) {
        self.expire_pins();
        for pending in self.loans.debts.overdue(self.now) {
            self.creditors.failed(
                self.now,
                pending.creditor,
                "it does not reply to requests for loans",
                false,
                self.peers,
            );
            self.refused(pending.creditor, pending.ticket);
        }
        if self.loans.next_heartbeat <= self.now {
            self.loans.next_heartbeat = self.now + self.peers.config.heartbeat;
            let creditors: Vec<_> = self.loans.debts.creditors().collect();
            creditors.into_iter().for_each(|creditor| self.send_heartbeat(creditor));
        }
    }

    /// The loans from both pools of `instance` are lost.
    pub fn member_down(&mut self, instance: InstanceId) {
        let pools = [instance, instance.host_tier()];
        for creditor in pools {
            self.loans.leases.remove(&creditor);
            self.creditors.forget(creditor, self.peers);
        }
        for creditor in pools {
            let (lost, tickets) = self.loans.debts.creditor_lost(creditor);
            self.lost(lost);
            tickets.into_iter().for_each(|ticket| self.refused(creditor, ticket));
        }
    }

    /// Handles a message from a creditor.
    pub fn creditor_replied(&mut self, from: InstanceId, message: Message) {
        match message {
            Message::HeartbeatAck { sent_us } => {
                let sent = Duration::from_micros(sent_us);
                if let Some(rtt) = self.now.checked_sub(sent) {
                    if from.owner() != self.peers.config.instance {
                        self.peers.links.measured(from.owner(), rtt);
                    }
                    // The creditor renewed the leases after the heartbeat was sent, so the send time is a safe lease
                    // start.
                    self.lease_until(from, sent);
                }
            }
            Message::Granted { ticket, loan, epoch, blocks, lease_ms } => {
                if let Some(pending) = self.loans.debts.pending_request(from, ticket) {
                    self.begin_lease(from, lease_ms, pending.until);
                }
                let held = self.loans.debts.holds(from, loan);
                let progress = self.loans.debts.granted(from, ticket, loan, epoch, &blocks);
                match self.loans.debts.get(from, loan) {
                    _ if held => {}
                    Some(loan) => self.correct_after_loan(from, loan.blocks.len() as u32),
                    None => self.peers.send_to_creditor(self.now, from, Message::Repay { loan, epoch }),
                }
                self.progress(progress);
            }
            Message::Refused { ticket, reason, free } => {
                self.correct_row(from, |tier, _| tier.free = tier.free.min(free));
                self.peers.outputs.push_back(ControlAction::Note(Note::CreditorRefused(from, reason)));
                self.refused(from, ticket);
            }
            Message::Pinned { ticket, lease_ms, grant } => self.pin_replied(from, ticket, lease_ms, grant),
            Message::Repaid { .. } => {}
            Message::Lapsed { loan, epoch } => {
                let lost: Vec<_> = self.loans.debts.lapsed(from, loan, epoch).into_iter().collect();
                self.lost(lost);
            }
            _ => debug_assert!(false, "{message:?} is not for a debtor"),
        }
    }

    /// Call before recording a loan whose request had the reply deadline `due`. The lease began no earlier than that
    /// request. Older loans from this creditor expire first, so if there are any, the lease deadline is left unchanged.
    fn begin_lease(&mut self, creditor: InstanceId, lease_ms: u32, due: Duration) {
        if !self.loans.debts.owes(creditor) {
            self.loans.leases.insert(creditor, Duration::from_millis(u64::from(lease_ms)));
            self.lease_until(creditor, due.saturating_sub(self.peers.config.ask_timeout));
        }
    }

    /// Tells the engine that the loans from `creditor` are valid for one lease duration from `since`.
    fn lease_until(&mut self, creditor: InstanceId, since: Duration) {
        if let Some(lease) = self.loans.leases.get(&creditor) {
            self.peers.outputs.push_back(ControlAction::LeaseUntil { creditor, until: since + *lease });
        }
    }

    fn send_heartbeat(&mut self, to: InstanceId) {
        let renewals = self.loans.debts.renewals(to);
        let sent_us = self.now.as_micros() as u64;
        for part in renewals.chunks(MAX_RENEWALS) {
            self.peers.send_to_creditor(self.now, to, Message::Heartbeat { sent_us, loans: part.to_vec() });
        }
    }

    /// Adjusts the local copy of a creditor's ledger row after a loan is granted, refused or repaid, for as long
    /// as its next row takes to arrive. `change` gets the pool's usage and this instance's debt to it.
    fn correct_row(&mut self, creditor: InstanceId, change: impl FnOnce(&mut TierRow, &mut u32)) {
        let owner = creditor.owner();
        if owner == self.peers.config.instance {
            return;
        }
        let until = self.now + self.peers.publish_interval() + ROUND;
        let Some(row) = self.peers.gossip.ledger_mut().correct(owner, until) else { return };
        let pool = match creditor.is_host_tier() {
            true => row.host_tier.as_mut().map(|host| (&mut host.usage, &mut host.debts)),
            false => {
                let guest = row.others.guests.iter_mut().find(|guest| Some(guest.shape) == self.peers.config.shape);
                guest.map(|guest| &mut guest.usage).or(row.tiers.first_mut()).map(|usage| (usage, &mut row.debts))
            }
        };
        if let Some((usage, debts)) = pool {
            let debt = debts.iter_mut().find(|debt| debt.debtor == self.peers.config.instance);
            change(usage, debt.map_or(&mut 0, |debt| &mut debt.blocks));
            self.peers.copy_row_to_directory(owner.node());
        }
    }

    /// Call after recording a loan of `blocks` blocks.
    fn correct_after_loan(&mut self, creditor: InstanceId, blocks: u32) {
        let held = self.loans.debts.renewals(creditor).iter().map(|loan| loan.blocks).sum::<u32>();
        self.correct_row(creditor, |tier, debt| {
            // A row that counts the loan already may have overtaken the grant.
            let blocks = blocks.min(held.saturating_sub(*debt));
            tier.free = tier.free.saturating_sub(blocks);
            tier.lent = tier.lent.saturating_add(blocks);
        });
    }

    /// Estimates each reachable creditor's lendable blocks and speed from the ledger. A creditor that is shutting down
    /// lends only if the others have fewer than the `wanted` blocks.
    fn lendable(&self, wanted: u32) -> Lenders {
        let Some(shape) = self.peers.config.shape else { return Lenders::new() };
        let market = self.view().market();
        let lender = |pool: PoolRow<'_>| {
            let rates = market.offer(pool.id)?.rates;
            let lender = Lender {
                blocks: pool.lendable(&shape).saturating_sub(self.loans.debts.outstanding(pool.id)),
                same_host: pool.owner.profile.host == self.peers.config.profile.host,
                step_ns: rates.step_ns,
                block_ns: f64::from(shape.block_tokens) * rates.key_ns,
                min_share: (MIN_SHARE_TOKENS as u32).div_ceil(shape.block_tokens),
            };
            Some((pool.id, lender))
        };
        let mut lenders: Lenders = self.view().reachable_creditors().filter_map(lender).collect();
        if lenders.values().map(|lender| u64::from(lender.blocks)).sum::<u64>() < wanted.into() {
            let owed = self.view().reachable_creditors().filter(|pool| self.loans.debts.owes(pool.id));
            lenders.extend(owed.filter_map(PoolRow::as_last_resort).filter_map(lender));
        }
        lenders
    }

    /// Like [`lendable`](Self::lendable), for a loan of `blocks`, of whose keys sparse attention reads only a part.
    fn lendable_for(&self, blocks: u32) -> Lenders {
        let mut lenders = self.lendable(blocks);
        if let Some((top_k, shape)) = self.peers.config.top_k.zip(self.peers.config.shape) {
            let share = (top_k as f64 / (f64::from(blocks) * f64::from(shape.block_tokens))).min(1.0);
            lenders.values_mut().for_each(|lender| lender.block_ns *= share);
        }
        lenders
    }

    pub fn borrow(
        &mut self,
        request: u64,
        blocks: u32,
        avoid: &[InstanceId],
        only: Option<InstanceId>,
        host_tiers: bool,
    ) {
        if blocks == 0 {
            return self.peers.outputs.push_back(ControlAction::Granted { request, loans: Vec::new() });
        }
        let loan_requests = match self.peers.config.shape {
            None => Err(BorrowError::NoShape),
            Some(_) => {
                let others =
                    self.creditors.announced.keys().filter(|creditor| only.is_some_and(|only| only != **creditor));
                let avoid: Vec<_> = avoid.iter().chain(others).copied().collect();
                let host_tiers = host_tiers || only.is_some_and(InstanceId::is_host_tier);
                self.loans.debts.borrow(
                    self.now + self.peers.config.ask_timeout,
                    request,
                    blocks,
                    &self.lendable_for(blocks),
                    &avoid,
                    host_tiers,
                )
            }
        };
        match loan_requests {
            Ok(loan_requests) => self.send_loan_requests(&loan_requests),
            Err(reason) => self.peers.outputs.push_back(ControlAction::Refused { request, reason }),
        }
    }

    fn send_loan_requests(&mut self, loan_requests: &[LoanRequest]) {
        let Some(shape) = self.peers.config.shape else { return };
        for pending in loan_requests {
            let ticket = pending.ticket;
            let request = pending.request;
            let blocks = pending.blocks;
            self.peers.send_to_creditor(
                self.now,
                pending.creditor,
                Message::TryMoveKvCache { ticket, request, blocks, shape },
            );
        }
    }

    fn refused(&mut self, creditor: InstanceId, ticket: u64) {
        let wanted = self.loans.debts.pending_request(creditor, ticket).map_or(0, |pending| pending.blocks);
        let lendable = self.lendable(wanted);
        let (progress, loan_requests) =
            self.loans.debts.refused(self.now + self.peers.config.ask_timeout, creditor, ticket, &lendable);
        self.send_loan_requests(&loan_requests);
        self.progress(progress);
    }

    fn progress(&mut self, progress: Progress) {
        match progress {
            Progress::Waiting => {}
            Progress::Done { request, loans } => {
                self.peers.outputs.push_back(ControlAction::Granted { request, loans })
            }
            Progress::Failed { request, error, repay } => {
                repay.into_iter().for_each(|loan| self.repay(loan));
                self.peers.outputs.push_back(ControlAction::Refused { request, reason: error });
            }
        }
    }

    /// Notifies the creditor that a loan is no longer held. If the message is lost, the lease expires instead.
    pub fn repay(&mut self, loan: Loan) {
        let blocks = loan.blocks.len() as u32;
        self.correct_row(loan.creditor, |tier, debt| {
            *debt = debt.saturating_sub(blocks);
            tier.free = tier.free.saturating_add(blocks).min(tier.total);
            tier.lent = tier.lent.saturating_sub(blocks);
        });
        self.peers.send_to_creditor(self.now, loan.creditor, Message::Repay { loan: loan.loan, epoch: loan.epoch });
    }

    /// Tells the creditor how many blocks of a loan are still needed. Every later heartbeat repeats the count.
    pub fn shrink(&mut self, creditor: InstanceId, loan: LoanId, keep: u32) {
        if self.loans.debts.shrink(creditor, loan, keep) {
            // The heartbeat lists all loans from this creditor, because its acknowledgment counts as renewing all of
            // them.
            self.send_heartbeat(creditor);
        }
    }

    /// Reports lost loans to the engine. If a loan belongs to a borrow that is still in progress, the engine has not
    /// seen the loan yet, so that borrow fails instead; a pin in progress continues without the loan.
    fn lost(&mut self, mut loans: Vec<Loan>) {
        self.peers.stats.lost += loans.len() as u64;
        loans.retain(|loan| !self.loans.pins.forget_loan(loan));
        let (unfinished, reported): (Vec<_>, Vec<_>) =
            loans.into_iter().partition(|l| self.loans.debts.is_in_pending_borrow(l));
        for loan in unfinished {
            let request = loan.request;
            let wanted = self.loans.debts.wanted(request).unwrap_or(0);
            if let Some(rest) = self.loans.debts.cancel(request) {
                rest.into_iter().for_each(|loan| self.repay(loan));
                let reason = BorrowError::Short { wanted, lendable: 0 };
                self.peers.outputs.push_back(ControlAction::Refused { request, reason });
            }
        }
        if !reported.is_empty() {
            self.peers.outputs.push_back(ControlAction::LoansLost { loans: reported });
        }
    }

    // ---- pins -------------------------------------------------------------------------

    /// Sends the next message, or reports the result if there is nothing left to ask.
    pub fn continue_pin(&mut self, mut pinning: Pinning) {
        let request = pinning.request;
        while let (Some(&creditor), Some(shape)) = (pinning.creditors.front(), self.peers.config.shape) {
            let usable = self.creditors.announced.contains_key(&creditor)
                && !self.creditors.standings.is_avoided(creditor)
                && self.view().pool_row(creditor).is_some_and(|pool| !pool.draining);
            let wanted = if usable { pinning.next_batch() } else { Vec::new() };
            if wanted.is_empty() {
                pinning.skip_creditor();
                continue;
            }
            let ticket = self.loans.pins.insert(pinning, self.now + self.peers.config.ask_timeout);
            return self.peers.send_to_creditor(self.now, creditor, Message::Pin { ticket, request, shape, wanted });
        }
        let held = |(creditor, loan): &(InstanceId, LoanId)| self.loans.debts.get(*creditor, *loan).cloned();
        let loans = pinning.granted.iter().filter_map(held).collect();
        self.peers.outputs.push_back(ControlAction::Granted { request, loans });
    }

    /// Handles a reply to [`Message::Pin`]. A late, unsolicited or invalid grant is repaid.
    fn pin_replied(&mut self, creditor: InstanceId, ticket: u64, lease_ms: u32, grant: Option<Pinned>) {
        let mut pinning = self.loans.pins.take(creditor, ticket);
        match (grant, &mut pinning) {
            (None, _) => {}
            (Some(grant), Some(pinning))
                if pinning.accepts(&grant) && !self.loans.debts.holds(creditor, grant.loan) =>
            {
                self.begin_lease(creditor, lease_ms, pinning.until);
                let (pinned_at, blocks) = grant.blocks.into_iter().unzip();
                let epoch = grant.epoch;
                let request = pinning.request;
                let loan = Loan { creditor, loan: grant.loan, epoch, request, blocks, pinned_at };
                pinning.mark(&loan, true);
                pinning.granted.push((creditor, loan.loan));
                let count = loan.blocks.len() as u32;
                self.loans.debts.insert(loan);
                self.correct_after_loan(creditor, count);
            }
            (Some(Pinned { loan, epoch, .. }), pinning) => {
                if !self.loans.debts.holds(creditor, loan) {
                    self.peers.send_to_creditor(self.now, creditor, Message::Repay { loan, epoch });
                }
                if let Some(pinning) = pinning {
                    pinning.skip_creditor();
                }
            }
        }
        if let Some(pinning) = pinning {
            self.continue_pin(pinning);
        }
    }

    /// Moves on to the next creditor wherever a reply is overdue or the creditor is gone.
    fn expire_pins(&mut self) {
        let announced = &self.creditors.announced;
        let is_gone = |pinning: &Pinning| pinning.creditors.front().is_none_or(|id| !announced.contains_key(id));
        for mut pinning in self.loans.pins.take_where(|pinning| pinning.until <= self.now || is_gone(pinning)) {
            if let Some(&creditor) = pinning.creditors.front() {
                self.creditors.failed(self.now, creditor, "it does not reply to requests for pins", false, self.peers);
            }
            pinning.skip_creditor();
            self.continue_pin(pinning);
        }
    }
}
