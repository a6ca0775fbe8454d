//! Replicas of pinned blocks.
//!
//! A debtor writes new KV to both of its creditors. Pinned blocks never pass through the debtor, whether they come from a
//! creditor's cache or from a direct migration. While their sequence decodes, a second creditor therefore pulls them in
//! [relays](super::relay), and the sequence pins them there too.

use std::collections::BTreeSet;

use distkv_kv::rblock::InstanceId;

use super::block_table::{HeldLoan, LoanKey, Role};
use super::market::Offer;
use super::memory::Memory;
use super::relay::{MAX_BLOCKS, Relay};
use super::sequence::{SeqId, Sequence};

#[derive(Default)]
pub(super) struct Replication {
    /// The creditors that have failed to take a copy for a sequence. They are not asked again.
    failed: BTreeSet<(SeqId, InstanceId)>,
}

impl Replication {
    /// Forgets the sequences that have ended.
    pub fn prune(&mut self, admitted: &[Sequence]) {
        self.failed.retain(|(seq, _)| admitted.iter().any(|s| s.id == *seq));
    }

    /// The next copy for `s`, of a loan whose creditor it `keeps`. Replicas never take memory that a request waits for.
    pub fn next(
        &self,
        ticket: u64,
        s: &mut Sequence,
        keeps: impl Fn(InstanceId) -> bool,
        memory: &Memory,
    ) -> Option<Relay> {
        if s.blocks.gave_up_replica || memory.hold() > 0 || memory.cluster.rival.is_some() {
            return None;
        }
        let copy = |loan: &HeldLoan| {
            let first = s.blocks.full.replicated(loan.key());
            let offsets = Some(first..loan.placed.min(first + MAX_BLOCKS)).filter(|offsets| !offsets.is_empty())?;
            // Both pools of a node fail together.
            let suits = |offer: &&Offer| {
                let has_room = offer.blocks >= offsets.len() && !offer.is_short && !offer.is_leaving;
                has_room && offer.pool.owner() != loan.creditor.owner() && !self.failed.contains(&(s.id, offer.pool))
            };
            let to = memory.cluster.market.offers.iter().filter(suits).max_by_key(|offer| offer.blocks)?.pool;
            Some((loan.clone(), offsets, to))
        };
        let pins = s.blocks.full.with_role(Role::Primary).filter(|loan| loan.pinned && keeps(loan.creditor));
        let (loan, offsets, to) = pins.into_iter().find_map(copy)?;
        Some(Relay::copy(ticket, s, &loan, offsets, to))
    }

    pub fn fail(&mut self, seq: SeqId, creditor: InstanceId) {
        self.failed.insert((seq, creditor));
    }

    /// The creditor `to` has replied to the pin of a copy of the loan `of`.
    pub fn finish(
        &mut self,
        s: &mut Sequence,
        of: LoanKey,
        to: InstanceId,
        pinned: Vec<HeldLoan>,
        memory: &mut Memory,
    ) {
        let before = s.blocks.full.replicated(of);
        for loan in pinned {
            if let Some(unused) = s.blocks.full.add_pinned_replica(of, loan) {
                memory.repay(&unused);
            }
        }
        if s.blocks.full.replicated(of) == before {
            self.fail(s.id, to);
        }
    }
}
