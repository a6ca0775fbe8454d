//! Summary of the cluster's memory for the local scheduler: how much other instances can lend, and how much local
//! memory to keep free for a claim of another instance.

use std::time::Duration;

use distkv_kv::rblock::{InstanceId, KvShape};

use super::creditors::CreditorsView;
use super::debts::Debts;
use super::gossip::ROUND;
use super::message::{Role, Service};
use super::own_row::{OwnRow, first_claim, precedence};
use super::peers::Peers;
use super::row::{PoolRow, Row};
use distkv_schedule::lendable::{Avoided, Contention, Lendable, Rival};
use distkv_schedule::planted::{Bug, planted};
use distkv_schedule::tuning::creditors::LOADED_REQUESTS;

/// The memory of a node that has left in order counts as away for this long, because the node may be restarting. That is
/// longer than a request waits for it.
const RESTART: Duration = Duration::from_secs(150);

/// The summary that was last reported to the engine.
#[derive(Default)]
pub(super) struct Reported {
    slack: Lendable,
    repeat_at: Option<Duration>,
    expected: Option<Expected>,
}

/// What the other instances could lend before a node left. The successor of a node has another id and perhaps another
/// address, so only these totals tell that it is back.
#[derive(Clone, Copy)]
struct Expected {
    /// Partly an estimate, which the instances that return may never reach.
    blocks: usize,
    lenders: usize,
    until: Duration,
}

impl Reported {
    /// Call it before the row of a node that has drained is dropped.
    pub(super) fn expect_return(&mut self, now: Duration, before: &Lendable, lenders: usize) {
        let lenders = self.expected.map_or(lenders, |earlier| earlier.lenders.max(lenders));
        self.expected = Some(Expected { blocks: before.cap + before.away, lenders, until: now + RESTART });
    }

    /// Counts the memory of nodes that may be restarting as away.
    pub(super) fn with_departed(&self, slack: Lendable, view: CreditorsView<'_>) -> Lendable {
        let expected = self.expected.filter(|expected| lenders(view) < expected.lenders);
        let missing = expected.map_or(0, |expected| expected.blocks.saturating_sub(slack.cap));
        Lendable { away: slack.away.max(missing), ..slack }
    }

    /// Repeats the summary after one gossip round. A retry before newer rows have arrived would be refused again.
    pub(super) fn repeat(&mut self, now: Duration) {
        self.repeat_at.get_or_insert(now + ROUND);
    }

    /// Returns `slack` if it has changed or is due to be repeated.
    pub(super) fn update(&mut self, now: Duration, slack: Lendable) -> Option<Lendable> {
        self.expected.take_if(|expected| expected.until <= now);
        let is_due = self.repeat_at.take_if(|at| *at <= now).is_some() || slack != self.slack;
        is_due.then(|| {
            self.slack.clone_from(&slack);
            slack
        })
    }
}

/// Remote memory according to the ledger, in rBlocks of this instance's KV shape.
pub(super) fn slack(view: CreditorsView<'_>, own_row: &OwnRow, debts: &Debts) -> Lendable {
    let Some(shape) = view.peers.config.shape else { return Lendable::default() };
    let mut slack = Lendable {
        market: view.market(),
        avoided: avoided(view, &shape),
        away: view.peers.peer_rows().map(|row| away(view, row, &shape)).sum(),
        ..Lendable::default()
    };
    let mut contention = Contention { lent: view.lending.main.lent() as usize, ..Contention::default() };
    let mut requests = own_row.local.running + own_row.local.waiting;
    let mut engines = 1;
    for pool in view.reachable_creditors() {
        let last_resort = pool.as_last_resort().filter(|_| debts.owes(pool.id));
        let pool = last_resort.unwrap_or(pool);
        let row = pool.owner;
        let free = pool.lendable(&shape) as usize;
        let cap = pool.capacity(&shape) as usize;
        slack.cap += cap;
        if last_resort.is_some() {
            slack.away = slack.away.saturating_sub(cap);
        }
        let seat = row.seat.filter(|_| row.instance != view.peers.config.instance);
        slack.retiring += if last_resort.is_some() || seat.is_some_and(|it| it.is_retiring) { cap } else { 0 };
        if pool.id.is_host_tier() {
            slack.host_free += free;
            slack.host_cap += cap;
            continue;
        }
        slack.free += free;
        let own_requests = row.running.saturating_add(row.waiting);
        if own_requests > 0 && debts.owes(row.instance) {
            slack.busy_creditors.push(row.instance);
        }
        let lent = pool.usage_for(&shape).map_or(0, |usage| usage.lent);
        slack.lent_to_others += lent.saturating_sub(row.owed_by(view.peers.config.instance)) as usize;
        contention.lent += lent as usize;
        if row.profile.role == Role::Engine {
            requests = requests.saturating_add(own_requests);
            engines += 1;
            let is_alike = row.tier() == view.peers.config.tier;
            contention.neighbors += usize::from(is_alike && row.profile.host == view.peers.config.profile.host);
            slack.idle_engines += usize::from(is_alike && own_requests == 0 && free > 0);
        }
    }
    // Memory is kept free for one claim at a time, so that two do not each gather half of it.
    let own = own_row.claim.map(|claim| precedence(view.peers.config.instance, claim));
    if let Some((row, claim)) = first_claim(view.peers.competitors()) {
        contention.is_claimed = own.is_none_or(|own| precedence(row.instance, claim) < own);
        let wins_ties = row.instance < view.peers.config.instance;
        slack.rival =
            claim.is_urgent.then_some(Rival { instance: row.instance, seniority: claim.seniority, wins_ties });
        let can_lend = row.shape == Some(shape) && view.peers.config.profile.layout.can_lend_to(&row.profile.layout);
        if view.lending.hosting.is_in_the_way && claim.is_urgent {
            // Any block of a later request might be in a slab that the claim needs.
            slack.hold = view.lending.main.pool().map_or(0, |pool| pool.blocks() as usize);
        } else if can_lend && view.peers.shares_memory_with(row) && (claim.is_urgent || contention.is_claimed) {
            let limit = u64::from(view.lending.main.lend_cap());
            slack.hold = (limit * u64::from(claim.blocks)).div_ceil(claim.of.max(1).into()).min(limit) as usize;
        }
    }
    slack.will_be_released = own_row.claim.is_some() && will_memory_be_released(view.peers);
    slack.contention = (engines > 1 && requests >= LOADED_REQUESTS * engines).then_some(contention);
    slack
}

fn avoided(view: CreditorsView<'_>, shape: &KvShape) -> Vec<Avoided> {
    let avoided = |&creditor: &InstanceId| {
        let standing = view.creditors.standings.get(creditor).filter(|standing| standing.avoided_until.is_some())?;
        let (_, reason) = standing.last_failure.clone()?;
        Some(Avoided { creditor, blocks: view.pool_row(creditor)?.capacity(shape) as usize, reason })
    };
    view.creditors.announced.keys().filter_map(avoided).collect()
}

/// The rBlocks of `row` if its pools are being drained, or if its node is between two instances.
fn away(view: CreditorsView<'_>, row: &Row, shape: &KvShape) -> usize {
    let config = &view.peers.config;
    let ledger = view.peers.gossip.ledger();
    let Some(own) = ledger.get(config.instance).filter(|_| !planted(Bug::AwayIsLacking)) else { return 0 };
    // An instance that has only its weights does not stand for its node's memory.
    let has_memory = row.pools().any(|pool| pool.usage.lend_cap > 0);
    match row.service {
        Service::Draining if has_memory => {
            let pools = row.pools().filter(|pool| view.creditors.announced.contains_key(&pool.id));
            pools.filter_map(|pool| pool.usage_for(shape)).map(|usage| usage.lend_cap as usize).sum()
        }
        Service::Serving if has_memory && !row.will_answer(own) => 0,
        _ => row.seat.map_or(0, |it| it.lendable.bytes_for(own) / shape.block_bytes()),
    }
}

/// The number of other instances that can lend to this one, or whose memory is away.
pub(super) fn lenders(view: CreditorsView<'_>) -> usize {
    let Some(shape) = view.peers.config.shape else { return 0 };
    let can_lend = |pool: PoolRow<'_>| view.creditors.announced.contains_key(&pool.id) && pool.capacity(&shape) > 0;
    view.peers.peer_rows().filter(|row| row.pools().any(can_lend) || away(view, row, &shape) > 0).count()
}

fn will_memory_be_released(peers: &Peers) -> bool {
    let ledger = peers.gossip.ledger();
    let mut debts = ledger.rows().flat_map(Row::pools).flat_map(|pool| pool.debts);
    peers.competitors().any(|row| row.running > 0) || debts.any(|debt| ledger.get(debt.debtor).is_none())
}
