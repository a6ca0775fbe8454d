//! The debtor side of the controller: requests loans, handles the replies, repays loans and notifies the engine.

use std::collections::BTreeMap;
use std::time::Duration;

use super::controller::Controller;
use super::debts::{BorrowError, Lender, Lenders, Loan, LoanRequest, Progress};
use super::event::Output;
use super::message::Message;
use super::perf::PerfModel;
use super::row::{Row, TierRow};
use crate::kv::rblock::{InstanceId, LoanId};

/// Assumed round-trip times in µs to an unmeasured creditor on this host and on another host.
const SAME_HOST_RTT_US: u32 = 5;
const REMOTE_RTT_US: u32 = 50;

impl Controller {
    /// Adjusts the local copy of a creditor's ledger row after a loan is granted, refused or repaid. The creditor's
    /// next published row overwrites the adjustment.
    pub(super) fn correct(&mut self, creditor: InstanceId, change: impl FnOnce(&mut TierRow)) {
        let row = self.gossip.ledger_mut().get_mut(creditor);
        if let Some(tier) = row.and_then(|row| row.tiers.first_mut()) {
            change(tier);
        }
    }

    /// Estimates each reachable creditor's lendable blocks and speed from the ledger.
    fn lendable(&self) -> Lenders {
        let Some(shape) = self.config.shape else { return Lenders::new() };
        let links: BTreeMap<_, _> = self.links.rows().map(|link| (link.peer, link)).collect();
        let lender = |row: &Row| {
            let same_host = row.profile.host == self.config.profile.host;
            // Within a host, attention traffic uses a different transport than the control plane. A link with no
            // measured bandwidth was timed only by control heartbeats, so its round-trip time does not apply within a
            // host.
            let measured = links.get(&row.instance).filter(|link| link.mb_s > 0 || !same_host);
            let rtt_us = measured.map_or(if same_host { SAME_HOST_RTT_US } else { REMOTE_RTT_US }, |link| link.rtt_us);
            let perf = PerfModel::of(row, self.local.perf, self.config.tier);
            let asked = self.debts.outstanding(row.instance);
            Lender {
                blocks: row.lendable(&shape).saturating_sub(asked),
                same_host,
                step_ns: f64::from(shape.layers) * f64::from(rtt_us) * 1e3,
                block_ns: f64::from(shape.block_tokens) * f64::from(perf.key_ns),
            }
        };
        self.reachable_creditors().map(|row| (row.instance, lender(row))).collect()
    }

    pub(super) fn borrow(
        &mut self,
        now: Duration,
        request: u64,
        blocks: u32,
        avoid: &[InstanceId],
        only: Option<InstanceId>,
    ) {
        if blocks == 0 {
            return self.outputs.push_back(Output::Granted { request, loans: Vec::new() });
        }
        let asks = match self.config.shape {
            None => Err(BorrowError::NoShape),
            Some(_) => {
                let others = self.announced.keys().filter(|creditor| only.is_some_and(|only| only != **creditor));
                let avoid: Vec<_> = avoid.iter().chain(others).copied().collect();
                self.debts.borrow(now + self.config.ask_timeout, request, blocks, &self.lendable(), &avoid)
            }
        };
        match asks {
            Ok(asks) => self.send_loan_requests(now, &asks),
            Err(reason) => self.outputs.push_back(Output::Refused { request, reason }),
        }
    }

    /// Like [`borrow`](Self::borrow), but only from idle instances, which then share a long prompt's attention work.
    pub(super) fn borrow_from_helpers(&mut self, now: Duration, request: u64, blocks: u32) {
        let busy: Vec<_> =
            self.reachable_creditors().filter(|row| !self.can_help(row)).map(|row| row.instance).collect();
        self.borrow(now, request, blocks, &busy, None);
    }

    fn send_loan_requests(&mut self, now: Duration, asks: &[LoanRequest]) {
        let Some(shape) = self.config.shape else { return };
        for ask in asks {
            let (ticket, request, blocks) = (ask.ticket, ask.request, ask.blocks);
            self.send_to(now, ask.creditor, &Message::TryMoveKvCache { ticket, request, blocks, shape });
        }
    }

    pub(super) fn refused(&mut self, now: Duration, creditor: InstanceId, ticket: u64) {
        let lendable = self.lendable();
        let (progress, asks) = self.debts.refused(now + self.config.ask_timeout, creditor, ticket, &lendable);
        self.send_loan_requests(now, &asks);
        self.progress(now, progress);
    }

    pub(super) fn progress(&mut self, now: Duration, progress: Progress) {
        match progress {
            Progress::Waiting | Progress::Unknown => {}
            Progress::Done { request, loans } => self.outputs.push_back(Output::Granted { request, loans }),
            Progress::Failed { request, error, repay } => {
                repay.into_iter().for_each(|loan| self.repay(now, loan));
                self.outputs.push_back(Output::Refused { request, reason: error });
            }
        }
    }

    pub(super) fn repay_request(&mut self, now: Duration, request: u64) {
        if let Some(loans) = self.debts.cancel(request) {
            loans.into_iter().for_each(|loan| self.repay(now, loan));
            self.outputs.push_back(Output::Refused { request, reason: BorrowError::Cancelled });
        }
        let loans = self.debts.repay_request(request);
        loans.into_iter().for_each(|loan| self.repay(now, loan));
    }

    /// Notifies the creditor that a loan is no longer held. If the message is lost, the lease expires instead.
    pub(super) fn repay(&mut self, now: Duration, loan: Loan) {
        let blocks = loan.blocks.len() as u32;
        self.correct(loan.creditor, |tier| {
            tier.free = tier.free.saturating_add(blocks).min(tier.total);
            tier.lent = tier.lent.saturating_sub(blocks);
        });
        self.send_to(now, loan.creditor, &Message::Repay { loan: loan.loan, epoch: loan.epoch });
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
    /// seen the loan yet, so that borrow fails instead.
    pub(super) fn lost(&mut self, now: Duration, loans: Vec<Loan>) {
        self.stats.lost += loans.len() as u64;
        let (unfinished, reported): (Vec<_>, Vec<_>) = loans.into_iter().partition(|l| self.debts.was_for_borrowing(l));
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
