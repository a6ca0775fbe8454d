//! Chooses the peers to which blocks are offered.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;

use super::{NextTier, Offer};
use crate::control::directory::Directory;
use crate::control::message::{Role, Service};
use crate::control::row::{GuestRow, Row, Tier, TierRow};

/// Maximum age of the list of destinations, which takes a pass over the ledger to build.
const REFRESH: Duration = Duration::from_millis(100);
/// How long a drain waits for a new lender, whose row has no shape until it has heard of an engine.
const NEW_LENDER_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Upper bound in tokens on the context length that is assumed when estimating the cost of recomputing a block.
const TYPICAL_CONTEXT: usize = 32 << 10;

/// Exponential backoff after consecutive failures.
#[derive(Clone, Copy, Default)]
pub(super) struct Backoff {
    delay: Duration,
    pub until: Duration,
}

impl Backoff {
    pub fn fail(&mut self, now: Duration) {
        self.delay = (2 * self.delay).clamp(FIRST_BACKOFF, MAX_BACKOFF);
        self.until = now + self.delay;
    }

    pub fn has_passed(&self, now: Duration) -> bool {
        now >= self.until
    }
}

#[derive(Clone, Copy, Default)]
struct History {
    backoff: Backoff,
    /// Blocks that the peer has stored during the drain.
    stored: usize,
}

#[derive(Default)]
pub(super) struct Peers {
    draining: bool,
    destinations: BTreeMap<InstanceId, NextTier>,
    refresh_at: Duration,
    /// When a lender that has not yet divided its memory into rBlocks was first seen; `None` if there is none.
    new_lender_since: Option<Duration>,
    history: BTreeMap<InstanceId, History>,
    /// The receiver of the previous offer.
    current: Option<InstanceId>,
}

impl Peers {
    pub fn for_drain() -> Self {
        Self { draining: true, ..Self::default() }
    }

    /// Updates the destinations for blocks of `pool` from the ledger.
    pub fn refresh(&mut self, now: Duration, directory: &Directory, pool: &KvPool) {
        if now < self.refresh_at {
            return;
        }
        self.refresh_at = now + REFRESH;
        self.destinations.clear();
        let new_lender_since = self.new_lender_since.take().unwrap_or(now);
        let contents = directory.read();
        self.history.retain(|&peer, _| contents.ledger.get(peer).is_some());
        let Some(own) = contents.ledger.get(contents.own) else { return };
        // A lender is the last tier.
        if own.profile.cache.is_empty() || own.profile.role == Role::Lender && !self.draining {
            return;
        }
        for row in contents.ledger.rows() {
            let guest = row.guest(pool.shape()).filter(|_| row.profile.role == Role::Lender);
            let has_shape = guest.is_some() || row.shape.as_ref() == Some(pool.shape());
            let is_compatible = has_shape && row.cleared_at == own.cleared_at && row.shares_memory_with(own);
            let is_open = row.service == Service::Serving && !row.profile.cache.is_empty();
            let is_undivided = row.shape.is_none() && row.others.shapeable_bytes > 0;
            if is_open && (is_undivided || row.profile.role == Role::Lender && row.will_answer(own)) {
                self.new_lender_since = Some(new_lender_since);
            }
            if row.instance != own.instance && is_compatible && is_open && !recomputing_is_faster(own, row, pool) {
                let tier = as_next_tier(row, pool, self.draining);
                self.destinations.extend((tier.capacity > 0).then_some((row.instance, tier)));
            }
        }
    }

    /// When to look again for a new lender that is about to become a destination, if there is one.
    pub fn next_check_for_new_lender(&self, now: Duration) -> Option<Duration> {
        self.new_lender_since.filter(|since| now < *since + NEW_LENDER_TIMEOUT).map(|_| self.refresh_at)
    }

    pub fn has_lender(&self) -> bool {
        self.destinations.values().any(|tier| tier.evicts)
    }

    /// The available destination with the most capacity. Sizing the reserve by all peers together would make every
    /// node of a large cluster copy all its blocks.
    pub fn largest(&self, now: Duration) -> NextTier {
        self.available(now).map(|(_, tier)| tier).max_by_key(|tier| tier.capacity).unwrap_or_default()
    }

    /// Addresses a prefix of `names` to one peer. To keep a context together, prefers the peer that has most of their
    /// segments, and then the previous receiver.
    pub fn choose(&mut self, now: Duration, directory: &Directory, mut names: Vec<BlockName>) -> Option<Offer> {
        if names.is_empty() || self.available(now).next().is_none() {
            return None;
        }
        let mut held: BTreeMap<InstanceId, usize> = BTreeMap::new();
        let contents = directory.read();
        for run in names.chunk_by(|a, b| a.segment == b.segment) {
            for hint in contents.holders(run[0].segment) {
                *held.entry(hint.instance.owner()).or_default() += run.len();
            }
        }
        // At an engine, offered blocks evict earlier offered blocks, so they last longest where capacity is largest.
        let least = if self.draining { 0 } else { self.largest(now).capacity / 2 };
        let (peer, tier) = self
            .available(now)
            .filter(|(_, tier)| tier.evicts || tier.capacity >= least)
            .max_by_key(|&(peer, tier)| (held.get(&peer), self.current == Some(peer), tier.capacity))?;
        self.current = Some(peer);
        names.truncate(tier.capacity);
        Some(Offer { peer, names, draining: self.draining })
    }

    /// Records that `peer` has stored `stored` blocks of an offer, and whether it took all that it could have.
    pub fn report(&mut self, now: Duration, peer: InstanceId, stored: usize, succeeded: bool) {
        let history = self.history.entry(peer).or_default();
        if self.draining {
            history.stored += stored;
        }
        match succeeded {
            true => history.backoff = Backoff::default(),
            // A drain must end, so it does not return to a peer.
            false if self.draining => history.backoff.until = Duration::MAX,
            false => history.backoff.fail(now),
        }
    }

    fn available(&self, now: Duration) -> impl Iterator<Item = (InstanceId, NextTier)> {
        self.destinations.iter().filter_map(move |(&peer, &tier)| {
            let history = self.history.get(&peer).copied().unwrap_or_default();
            // A drain sends its most valuable blocks first, and later ones must not evict them.
            let capacity = tier.capacity.saturating_sub(if tier.evicts { history.stored } else { 0 });
            (capacity > 0 && history.backoff.has_passed(now)).then_some((peer, NextTier { capacity, ..tier }))
        })
    }
}

/// Estimates what [`Intake`](super::Intake) would accept at the peer.
fn as_next_tier(peer: &Row, pool: &KvPool, draining: bool) -> NextTier {
    let lendable = |tier: &TierRow| tier.lend_cap.saturating_sub(tier.lent);
    let unallocated = |tier: &TierRow| tier.free.saturating_sub(tier.cached);
    let tiers = peer.tiers.iter().chain(peer.host_tier.as_ref().map(|host| &host.usage));
    if peer.profile.role == Role::Lender {
        // Each shape caches only in its own part of the memory.
        let guest = peer.guest(pool.shape()).map(|guest| guest.spare);
        let bytes = |guest: &GuestRow| u64::from(guest.spare).saturating_mul(guest.shape.block_bytes() as u64);
        let others =
            peer.others.guests.iter().map(bytes).fold(0, u64::saturating_add) / pool.shape().block_bytes() as u64;
        let own = tiers.map(|tier| tier.free.min(lendable(tier))).max();
        let capacity = guest.or(own.map(|own| u64::from(own).saturating_sub(others) as u32));
        return NextTier { capacity: capacity.unwrap_or(0) as usize, evicts: true };
    }
    // Blocks move only to a pool with more unallocated memory, so two engines never trade them.
    let own = pool.table().counts().free;
    let usable = tiers.filter(|tier| draining || tier.tier == Tier::Host && unallocated(tier) > own);
    // A host tier also gives up clean blocks. Taking blocks leaves their number unchanged, so none are offered back.
    let host = peer.host_tier.as_ref().filter(|host| host.spare as usize > pool.cache().spare());
    let clean = host.map(|host| host.spare.min(lendable(&host.usage)));
    let capacity = usable.map(|tier| unallocated(tier).min(lendable(tier))).chain(clean).max();
    NextTier { capacity: capacity.unwrap_or(0) as usize, evicts: false }
}

/// False until both the link and the prefill have been measured.
fn recomputing_is_faster(own: &Row, peer: &Row, pool: &KvPool) -> bool {
    let link = own.links.iter().find(|link| link.peer == peer.instance && link.mb_s > 0);
    let (Some(link), Some(prefill)) = (link, own.backlog.prefill) else { return false };
    let context = (pool.blocks() as usize * pool.shape().block_tokens as usize / 2).min(TYPICAL_CONTEXT);
    let compute_ns = f64::from(prefill.row_ns) + f64::from(prefill.key_ns) * context as f64;
    let fetch_ns = pool.shape().token_bytes() as f64 * 1e3 / f64::from(link.mb_s);
    compute_ns < fetch_ns
}
