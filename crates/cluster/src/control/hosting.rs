//! Decides how much of this instance's pool other KV shapes hold, apart from their loans.
//!
//! An engine comes first. It takes idle slabs back before it evicts its own cache, and *recalls* the loans of other models
//! when its requests lack memory. A memory-only node has no owner to prefer, so each shape gets an equal share of its cache.

use std::time::Duration;

use distkv_kv::rblock::KvShape;
use distkv_schedule::lendable::Claim;
use distkv_schedule::market::Demand;

use super::event::LocalStats;
use super::message::Role;
use super::own_row::{first_claim, precedence};
use super::peers::Peers;
use super::rmanager::RManager;
use super::row::{MAX_GUESTS, Row};

/// A recall lasts this long after the shortage has ended, so that blocks do not move back and forth within a burst.
const RECALL: Duration = Duration::from_secs(5);
/// An engine that has requests takes idle slabs back until its pool divided by this is unallocated.
const HEADROOM: u32 = 16;
/// A full cache grows by its share divided by this.
const GROWTH: u32 = 8;

/// What this instance's own requests need.
pub(super) struct Needs<'a> {
    pub local: &'a LocalStats,
    /// As of the engine's last report, which it sends only while requests run.
    pub demand: &'a Demand,
    pub claim: Option<Claim>,
    pub borrowed: u32,
    pub is_draining: bool,
}

#[derive(Default)]
pub(super) struct Hosting {
    recall_until: Option<Duration>,
    /// A starved request of another shape needs slabs that this instance's requests use.
    pub is_in_the_way: bool,
}

/// True if this instance may cut its pool for the shape of `row`. The pools of several ranks hold only their own.
pub(super) fn may_be_hosted(row: &Row, peers: &Peers) -> bool {
    row.profile.role == Role::Engine && peers.shares_memory_with(row) && !peers.config.profile.layout.has_ranks()
}

impl Hosting {
    pub fn is_recalling(&self) -> bool {
        self.recall_until.is_some()
    }

    /// Call this regularly.
    pub fn maintain(&mut self, now: Duration, rmanager: &mut RManager, needs: &Needs<'_>, peers: &Peers) {
        let shapes =
            Vec::from_iter(peers.peer_rows().filter(|row| may_be_hosted(row, peers)).filter_map(|row| row.shape));
        // A pool loses its cache in one round and ends in a later one, so that its hints are withdrawn in between.
        rmanager.forget_shapes(|shape| !shapes.contains(shape));
        shapes.iter().for_each(|shape| _ = rmanager.host(shape, peers.config.tier));
        if shapes.iter().any(|shape| !rmanager.knows(shape))
            && rmanager.guest_rows(peers.config.tier).len() == MAX_GUESTS
        {
            let known = rmanager.guests().iter().map(|guest| *guest.pool.shape());
            if let Some(unused) = Vec::from_iter(known).iter().find(|shape| !shapes.contains(shape)) {
                rmanager.release_idle(Some(unused), u32::MAX);
            }
        }
        match peers.config.profile.role {
            Role::Engine => {
                self.serve_claim(rmanager, needs, peers);
                self.serve_owner(now, rmanager, needs, peers);
            }
            Role::Lender if rmanager.may_share_cache(now) && !needs.is_draining => share_cache(rmanager, &shapes),
            Role::Lender => {}
        }
        rmanager.refresh_survey();
    }

    /// Sets this instance's part of the earliest urgent claim aside, if that is for another shape. A number of free blocks
    /// would not do, because they might not form whole slabs.
    fn serve_claim(&mut self, rmanager: &mut RManager, needs: &Needs<'_>, peers: &Peers) {
        let own = needs.claim.map(|claim| precedence(peers.config.instance, claim));
        let is_served = |&(row, claim): &(&Row, Claim)| {
            let is_first = own.is_none_or(|own| precedence(row.instance, claim) < own);
            claim.is_urgent && claim.blocks > 0 && is_first && peers.shares_memory_with(row) && !needs.is_draining
        };
        let first = first_claim(peers.competitors()).filter(is_served);
        let part =
            first.and_then(|(row, claim)| Some((row.shape?, f64::from(claim.blocks) / f64::from(claim.of.max(1)))));
        self.is_in_the_way = !rmanager.set_aside(part);
    }

    fn serve_owner(&mut self, now: Duration, rmanager: &mut RManager, needs: &Needs<'_>, peers: &Peers) {
        let Needs { local, demand, .. } = needs;
        let Some(counts) = rmanager.pool().map(|pool| pool.table().counts()) else { return };
        let wanted = demand.queue.iter().map(|blocks| *blocks as usize).sum::<usize>() + demand.growth;
        let is_short = local.running > 0 && wanted > demand.free
            || needs.claim.is_some_and(|claim| claim.is_urgent)
            || needs.borrowed > rmanager.free();
        let released = match local.running.saturating_add(local.waiting) {
            _ if is_short || local.running == 0 && local.waiting > 0 => rmanager.release_idle(None, u32::MAX),
            0 => 0,
            _ => rmanager.release_idle(None, counts.total.div_ceil(HEADROOM).saturating_sub(counts.free)),
        };
        let is_other_model = |debtor| peers.gossip.ledger().get(debtor).is_some_and(|row| !peers.has_model_of(row));
        if is_short && released == 0 && rmanager.loans().any(|loan| is_other_model(loan.debtor)) {
            self.recall_until = Some(now + RECALL);
        }
        self.recall_until.take_if(|until| *until <= now);
    }
}

/// Moves a memory-only node towards equal shares for the `shapes` that have an engine, and those that have cached blocks.
/// A shape takes the cached blocks of others only when its own part is nearly full.
fn share_cache(rmanager: &mut RManager, shapes: &[KvShape]) {
    let Some(own) = rmanager.pool().filter(|_| rmanager.guests().iter().next().is_some()) else { return };
    let sharing = rmanager.pools().filter(|pool| shapes.contains(pool.shape()) || !pool.cache().is_empty());
    let share = rmanager.lend_cap() / sharing.count().max(1) as u32;
    let mut below = Vec::new();
    let mut above = Vec::new();
    for guest in rmanager.guests().iter() {
        let shape = *guest.pool.shape();
        let size = guest.slabs().size();
        let is_full = guest.pool.table().counts().free <= guest.slabs().blocks_within(share) / GROWTH / 2;
        if guest.taken() + size <= share && shapes.contains(&shape) {
            below.push((shape, share - guest.taken(), if is_full { share.div_ceil(GROWTH) } else { 0 }));
        } else if guest.taken() > share {
            above.push((shape, guest.taken() - share));
        }
    }
    let is_own_full = shapes.contains(own.shape()) && own.table().counts().free <= share / GROWTH / 2;
    if is_own_full || below.iter().any(|(.., evicting)| *evicting > 0) {
        above
            .iter()
            .for_each(|(shape, excess)| _ = rmanager.release_idle(Some(shape), share.div_ceil(GROWTH).min(*excess)));
    }
    below.iter().for_each(|(shape, missing, evicting)| rmanager.grow_cache(shape, *missing, *evicting));
}
