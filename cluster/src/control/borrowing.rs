//! The debtor side of the controller: requests loans, handles the replies, repays loans and notifies the engine.

use std::time::Duration;

use distkv_kv::rblock::{InstanceId, LoanId};

use super::controller::Controller;
use super::debts::{BorrowError, Lender, Lenders, Loan, LoanRequest, Progress};
use super::event::{Note, Output};
use super::gossip::{ROUND, publish_interval};
use super::message::{MAX_RENEWALS, Message};
use super::row::{PoolRow, TierRow};
use distkv_schedule::lendable::MIN_SHARE_TOKENS;

impl Controller {
    /// Handles a message from a creditor.
    pub(super) fn creditor_replied(&mut self, now: Duration, from: InstanceId, message: Message) {
        match message {
            Message::HeartbeatAck { sent_us } => {
                let sent = Duration::from_micros(sent_us);
                if let Some(rtt) = now.checked_sub(sent) {
                    if from.owner() != self.config.instance {
                        self.links.measured(from.owner(), rtt);
                    }
                    // The creditor renewed the leases after the heartbeat was sent, so the send time is a safe lease
                    // start.
                    self.lease_until(from, sent);
                }
            }
            Message::Granted { ticket, loan, epoch, blocks, lease_ms } => {
                if let Some(pending) = self.debts.pending_request(from, ticket) {
                    self.begin_lease(from, lease_ms, pending.until);
                }
                let held = self.debts.holds(from, loan);
                let progress = self.debts.granted(from, ticket, loan, epoch, &blocks);
                match self.debts.get(from, loan) {
                    _ if held => {}
                    Some(loan) => self.correct_after_loan(from, loan.blocks.len() as u32),
                    None => self.send_to_creditor(now, from, Message::Repay { loan, epoch }),
                }
                self.progress(now, progress);
            }
            Message::Refused { ticket, reason, free } => {
                self.correct_row(from, |tier, _| tier.free = tier.free.min(free));
                self.planning.refused(now, from);
                self.outputs.push_back(Output::Note(Note::CreditorRefused(from, reason)));
                self.refused(now, from, ticket);
            }
            Message::Pinned { ticket, lease_ms, grant } => self.pin_replied(now, from, ticket, lease_ms, grant),
            Message::Repaid { .. } => {}
            Message::Lapsed { loan, epoch } => {
                let lost: Vec<_> = self.debts.lapsed(from, loan, epoch).into_iter().collect();
                self.lost(now, lost);
            }
            _ => debug_assert!(false, "{message:?} is not for a debtor"),
        }
    }

    /// Call before recording a loan whose request had the reply deadline `due`. The lease began no earlier than that
    /// request. Older loans from this creditor expire first, so if there are any, the lease deadline is left unchanged.
    pub(super) fn begin_lease(&mut self, creditor: InstanceId, lease_ms: u32, due: Duration) {
        if !self.debts.owes(creditor) {
            self.leases.insert(creditor, Duration::from_millis(u64::from(lease_ms)));
            self.lease_until(creditor, due.saturating_sub(self.config.ask_timeout));
        }
    }

    /// Tells the engine that the loans from `creditor` are valid for one lease duration from `since`.
    fn lease_until(&mut self, creditor: InstanceId, since: Duration) {
        if let Some(lease) = self.leases.get(&creditor) {
            self.outputs.push_back(Output::LeaseUntil { creditor, until: since + *lease });
        }
    }

    pub(super) fn send_heartbeat(&mut self, now: Duration, to: InstanceId) {
        let renewals = self.debts.renewals(to);
        let sent_us = now.as_micros() as u64;
        for part in renewals.chunks(MAX_RENEWALS) {
            self.send_to_creditor(now, to, Message::Heartbeat { sent_us, loans: part.to_vec() });
        }
    }

    pub(super) fn send_to_creditor(&mut self, now: Duration, creditor: InstanceId, message: Message) {
        self.send_to(now, creditor.owner(), message.for_pool(creditor.is_host_tier()));
    }

    /// Adjusts the local copy of a creditor's ledger row after a loan is granted, refused or repaid, for as long
    /// as its next row takes to arrive. `change` gets the pool's usage and this instance's debt to it.
    fn correct_row(&mut self, creditor: InstanceId, change: impl FnOnce(&mut TierRow, &mut u32)) {
        let owner = creditor.owner();
        if owner == self.config.instance {
            return;
        }
        let until = self.last + publish_interval(self.swim.up().len()) + ROUND;
        let Some(row) = self.gossip.ledger_mut().correct(owner, until) else { return };
        let pool = match creditor.is_host_tier() {
            true => row.host_tier.as_mut().map(|host| (&mut host.usage, &mut host.debts)),
            false => row.tiers.first_mut().map(|usage| (usage, &mut row.debts)),
        };
        if let Some((usage, debts)) = pool {
            let debt = debts.iter_mut().find(|debt| debt.debtor == self.config.instance);
            change(usage, debt.map_or(&mut 0, |debt| &mut debt.blocks));
            self.copy_row_to_directory(owner);
        }
    }

    /// Call after recording a loan of `blocks` blocks.
    pub(super) fn correct_after_loan(&mut self, creditor: InstanceId, blocks: u32) {
        let held = self.debts.renewals(creditor).iter().map(|loan| loan.blocks).sum::<u32>();
        self.correct_row(creditor, |tier, debt| {
            // A row that counts the loan already may have overtaken the grant.
            let blocks = blocks.min(held.saturating_sub(*debt));
            tier.free = tier.free.saturating_sub(blocks);
            tier.lent = tier.lent.saturating_add(blocks);
        });
    }

    /// Estimates each reachable creditor's lendable blocks and speed from the ledger.
    fn lendable(&self) -> Lenders {
        let Some(shape) = self.config.shape else { return Lenders::new() };
        let market = self.market();
        let lender = |pool: PoolRow<'_>| {
            let rates = market.offer(pool.id)?.rates;
            let lender = Lender {
                blocks: pool.lendable(&shape).saturating_sub(self.debts.outstanding(pool.id)),
                same_host: pool.owner.profile.host == self.config.profile.host,
                step_ns: rates.step_ns,
                block_ns: f64::from(shape.block_tokens) * rates.key_ns,
                min_share: (MIN_SHARE_TOKENS as u32).div_ceil(shape.block_tokens),
            };
            Some((pool.id, lender))
        };
        self.reachable_creditors().filter_map(lender).collect()
    }

    /// Like [`lendable`](Self::lendable), for a loan of `blocks`, of whose keys sparse attention reads only a part.
    fn lendable_for(&self, blocks: u32) -> Lenders {
        let mut lenders = self.lendable();
        if let Some((top_k, shape)) = self.config.top_k.zip(self.config.shape) {
            let share = (top_k as f64 / (f64::from(blocks) * f64::from(shape.block_tokens))).min(1.0);
            lenders.values_mut().for_each(|lender| lender.block_ns *= share);
        }
        lenders
    }

    pub(super) fn borrow(
        &mut self,
        now: Duration,
        request: u64,
        blocks: u32,
        avoid: &[InstanceId],
        only: Option<InstanceId>,
        host_tiers: bool,
    ) {
        if blocks == 0 {
            return self.outputs.push_back(Output::Granted { request, loans: Vec::new() });
        }
        let loan_requests = match self.config.shape {
            None => Err(BorrowError::NoShape),
            Some(_) => {
                let others = self.announced.keys().filter(|creditor| only.is_some_and(|only| only != **creditor));
                let avoid: Vec<_> = avoid.iter().chain(others).copied().collect();
                let host_tiers = host_tiers || only.is_some_and(InstanceId::is_host_tier);
                self.debts.borrow(
                    now + self.config.ask_timeout,
                    request,
                    blocks,
                    &self.lendable_for(blocks),
                    &avoid,
                    host_tiers,
                )
            }
        };
        match loan_requests {
            Ok(loan_requests) => self.send_loan_requests(now, &loan_requests),
            Err(reason) => self.outputs.push_back(Output::Refused { request, reason }),
        }
    }

    fn send_loan_requests(&mut self, now: Duration, loan_requests: &[LoanRequest]) {
        let Some(shape) = self.config.shape else { return };
        for pending in loan_requests {
            let (ticket, request, blocks) = (pending.ticket, pending.request, pending.blocks);
            self.send_to_creditor(now, pending.creditor, Message::TryMoveKvCache { ticket, request, blocks, shape });
        }
    }

    pub(super) fn refused(&mut self, now: Duration, creditor: InstanceId, ticket: u64) {
        let lendable = self.lendable();
        let (progress, loan_requests) = self.debts.refused(now + self.config.ask_timeout, creditor, ticket, &lendable);
        self.send_loan_requests(now, &loan_requests);
        self.progress(now, progress);
    }

    pub(super) fn progress(&mut self, now: Duration, progress: Progress) {
        match progress {
            Progress::Waiting => {}
            Progress::Done { request, loans } => self.outputs.push_back(Output::Granted { request, loans }),
            Progress::Failed { request, error, repay } => {
                repay.into_iter().for_each(|loan| self.repay(now, loan));
                self.outputs.push_back(Output::Refused { request, reason: error });
            }
        }
    }

    /// Notifies the creditor that a loan is no longer held. If the message is lost, the lease expires instead.
    pub(super) fn repay(&mut self, now: Duration, loan: Loan) {
        let blocks = loan.blocks.len() as u32;
        self.correct_row(loan.creditor, |tier, debt| {
            *debt = debt.saturating_sub(blocks);
            tier.free = tier.free.saturating_add(blocks).min(tier.total);
            tier.lent = tier.lent.saturating_sub(blocks);
        });
        self.send_to_creditor(now, loan.creditor, Message::Repay { loan: loan.loan, epoch: loan.epoch });
    }

    /// Tells the creditor how many blocks of a loan are still needed. Every later heartbeat repeats the count.
    pub(super) fn shrink(&mut self, now: Duration, creditor: InstanceId, loan: LoanId, keep: u32) {
        if self.debts.shrink(creditor, loan, keep) {
            // The heartbeat lists all loans from this creditor, because its acknowledgment counts as renewing all of
            // them.
            self.send_heartbeat(now, creditor);
        }
    }

    /// Reports lost loans to the engine. If a loan belongs to a borrow that is still in progress, the engine has not
    /// seen the loan yet, so that borrow fails instead; a pin in progress continues without the loan.
    pub(super) fn lost(&mut self, now: Duration, mut loans: Vec<Loan>) {
        self.stats.lost += loans.len() as u64;
        loans.retain(|loan| !self.pins.forget_loan(loan));
        let (unfinished, reported): (Vec<_>, Vec<_>) =
            loans.into_iter().partition(|l| self.debts.is_in_pending_borrow(l));
        for loan in unfinished {
            let request = loan.request;
            let wanted = self.debts.wanted(request).unwrap_or(0);
            if let Some(rest) = self.debts.cancel(request) {
                rest.into_iter().for_each(|loan| self.repay(now, loan));
                let reason = BorrowError::Short { wanted, lendable: 0 };
                self.outputs.push_back(Output::Refused { request, reason });
            }
        }
        if !reported.is_empty() {
            self.outputs.push_back(Output::LoansLost { loans: reported });
        }
    }
}
