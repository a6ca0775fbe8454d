//! The controller's part in conflicts over memory: publishes this instance's [`Claim`], and finds the claim of another
//! instance that has precedence. [`schedule::claims`](distkv_schedule::claims) explains the protocol.

use distkv_kv::rblock::InstanceId;

use super::controller::Controller;
use super::message::{Packet, Role};
use super::row::Row;
use distkv_schedule::lendable::Claim;

/// Maximum number of engines that are sent an urgent claim directly. The others learn of it by gossip.
const CLAIM_FANOUT: usize = 64;

/// Urgent claims go first, then earlier ones.
pub(super) fn precedence(instance: InstanceId, claim: Claim) -> impl Ord + Copy {
    (!claim.is_urgent, claim.seniority, instance)
}

impl Controller {
    /// A request is blocked until its urgent claim is met, and other requests until the claim is withdrawn, so neither
    /// change waits for the next gossip round.
    pub(super) fn set_claim(&mut self, claim: Option<Claim>) {
        let before = std::mem::replace(&mut self.claim, claim);
        if [before, claim].into_iter().flatten().any(|claim| claim.is_urgent) {
            self.publish();
            let engines = self.peer_rows().filter(|row| row.profile.role == Role::Engine);
            self.send_own_row(engines.map(|row| row.instance).take(CLAIM_FANOUT).collect());
        }
    }

    /// Sends this instance's new row to the first urgent claimant, which may be waiting for the memory that it shows.
    pub(super) fn inform_claimant(&mut self) {
        let first = first_claim(self.peer_rows()).filter(|(_, claim)| claim.is_urgent);
        self.send_own_row(first.map(|(row, _)| row.instance).into_iter().collect());
    }

    /// The other engines that may hold memory which this instance can borrow, or borrow memory which it holds.
    pub(super) fn competitors(&self) -> impl Iterator<Item = &Row> {
        let has_lender = self.peer_rows().any(|row| row.profile.role == Role::Lender);
        let engines = self.peer_rows().filter(|row| row.profile.role == Role::Engine);
        engines.filter(move |row| has_lender || row.shape == self.config.shape)
    }

    fn peer_rows(&self) -> impl Iterator<Item = &Row> {
        self.gossip.ledger().rows().filter(|row| row.instance != self.config.instance)
    }

    fn send_own_row(&mut self, recipients: Vec<InstanceId>) {
        for recipient in recipients {
            let own = self.gossip.ledger().get(self.config.instance).cloned();
            if let Some((member, own)) = self.swim.up().get(&recipient).zip(own) {
                self.send_datagram(member.address, &Packet::Rows(vec![own]));
            }
        }
    }
}

/// The claim among `rows` that has precedence.
pub(super) fn first_claim<'a>(rows: impl Iterator<Item = &'a Row>) -> Option<(&'a Row, Claim)> {
    rows.filter_map(|row| Some((row, row.claim?))).min_by_key(|(row, claim)| precedence(row.instance, *claim))
}
