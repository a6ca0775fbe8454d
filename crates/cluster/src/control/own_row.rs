//! This instance's ledger row: what it says, and when it is published. It includes the instance's [`Claim`] on the
//! cluster's memory; [`distkv_schedule::claims`] explains that protocol.

use std::time::Duration;

use distkv_kv::rblock::InstanceId;
use distkv_schedule::lendable::Claim;

use super::caching::Caching;
use super::event::LocalStats;
use super::lending::Lending;
use super::message::{Role, Service};
use super::peers::Peers;
use super::residency_row::{ResidencyRow, SeatOf, SeatRow};
use super::rmanager::RManager;
use super::row::{HostTier, ListingRow, MAX_DEBTORS, MAX_HOST_DEBTORS, MAX_LINKS, OtherModels, Row, Stamp, Tier};

/// Minimum interval between publications of this instance's ledger row after memory is lent or repaid.
const MIN_PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of engines that are sent an urgent row directly. The others learn of it by gossip.
pub(super) const FANOUT: usize = 64;

/// Urgent claims go first, then earlier ones.
pub(super) fn precedence(instance: InstanceId, claim: Claim) -> impl Ord + Copy {
    (!claim.is_urgent, claim.seniority, instance)
}

#[derive(Default)]
pub(super) struct OwnRow {
    pub local: LocalStats,
    pub claim: Option<Claim>,
    pub residency: Option<Box<ResidencyRow>>,
    pub seat: Option<SeatRow>,
    pub listing: Option<ListingRow>,
    /// The instance is draining.
    pub draining: bool,
    /// So is the node.
    pub is_leaving: bool,
    pub stamp: Stamp,
    /// When the row is published next.
    pub next: Duration,
    last: Duration,
}

impl OwnRow {
    /// Keeps only what describes the node.
    pub fn forget_instance(&mut self) {
        self.local = LocalStats::default();
        self.claim = None;
        self.draining = self.is_leaving;
    }

    pub fn set_residency(&mut self, row: Box<ResidencyRow>, peers: &Peers) {
        if self.residency.as_ref().is_none_or(|earlier| row.has_news_since(earlier)) {
            self.publish_soon(peers);
        }
        self.residency = Some(row);
    }

    pub fn set_seat(&mut self, row: SeatRow, peers: &Peers) {
        if self.seat.replace(row) != Some(row) {
            self.publish_soon(peers);
        }
    }

    /// Returns true if the row is due to be published, and schedules the publication after that.
    pub fn is_due(&mut self, now: Duration, peers: &Peers) -> bool {
        let is_due = self.next <= now;
        if is_due {
            self.last = now;
            self.next = now + peers.publish_interval();
        }
        is_due
    }

    /// Schedules the next publication as early as the rate limit allows.
    pub fn publish_soon(&mut self, peers: &Peers) {
        self.next = self.next.min(self.last + MIN_PUBLISH_INTERVAL.max(peers.publish_interval() / 4));
    }

    /// Publishes `row` if it has changed.
    pub fn publish(&mut self, mut row: Row, peers: &mut Peers) {
        let known = peers.gossip.ledger().get(row.instance);
        if known.is_some_and(|known| Row { stamp: row.stamp, ..known.clone() } == row) {
            return;
        }
        self.stamp.version = self.stamp.version.saturating_add(1);
        row.stamp = self.stamp;
        peers.merge(row);
        // The first urgent claimant may be waiting for the memory that the row shows.
        let first = first_claim(peers.peer_rows()).filter(|(_, claim)| claim.is_urgent);
        peers.send_own_row(first.map(|(row, _)| row.node()).into_iter().collect());
    }

    pub fn row(&self, peers: &Peers, lending: &Lending, borrowed: u32, caching: &Caching) -> Row {
        let largest_debts = |rmanager: &RManager, limit| {
            let mut debts = rmanager.debts();
            debts.sort_by_key(|debt| (std::cmp::Reverse(debt.blocks), debt.debtor));
            debts.truncate(limit);
            debts
        };
        let mut links: Vec<_> = peers.links.rows().collect();
        links.truncate(MAX_LINKS);
        Row {
            instance: peers.config.instance,
            stamp: self.stamp,
            profile: peers.config.profile.clone(),
            service: if self.draining { Service::Draining } else { Service::Serving },
            is_unloading: self.draining && !self.is_leaving,
            shape: lending.main.shape(),
            index_span: peers.config.index_span,
            others: OtherModels {
                shapeable_bytes: lending.main.shapeable_bytes(),
                guests: lending.main.guest_rows(peers.config.tier),
                is_isolated: peers.config.is_isolated,
                is_recalling: lending.hosting.is_recalling(),
            },
            tiers: vec![lending.main.usage(peers.config.tier)],
            debts: largest_debts(&lending.main, MAX_DEBTORS),
            borrowed,
            running: self.local.running,
            waiting: self.local.waiting,
            claim: self.claim,
            tokens_s: self.local.tokens_s,
            perf: self.local.perf,
            links,
            host_tier: lending.host.as_ref().map(|host| HostTier {
                usage: host.rmanager.usage(Tier::Host),
                creditor: host.addresses.clone(),
                debts: largest_debts(&host.rmanager, MAX_HOST_DEBTORS),
                key_ns: self.local.host_key_ns,
                spare: host.rmanager.pool().map_or(0, |pool| pool.cache().spare() as u32),
            }),
            backlog: self.local.backlog,
            cleared_at: caching.cleared_at,
            clear_proof: caching.proof(peers),
            updates: self.local.updates,
            residency: self.residency.clone(),
            seat: self.seat,
            seat_of: peers.config.seat_of.map(|node| SeatOf { node, port: peers.config.gossip.port() }),
            listing: self.listing,
        }
    }
}

/// Sends the published row to the other engines.
pub(super) fn spread_row(peers: &mut Peers) {
    let engines = peers.peer_rows().filter(|row| row.profile.role == Role::Engine);
    peers.send_own_row(engines.map(Row::node).take(FANOUT).collect());
}

/// The claim among `rows` that has precedence.
pub(super) fn first_claim<'a>(rows: impl Iterator<Item = &'a Row>) -> Option<(&'a Row, Claim)> {
    rows.filter_map(|row| Some((row, row.claim?))).min_by_key(|(row, claim)| precedence(row.instance, *claim))
}
