//! Summary of the cluster's memory for the local scheduler: how much other instances can lend, and how much local
//! memory to keep free for a long prompt on another instance.

use super::controller::Controller;
use super::message::Role;
use super::row::{PoolRow, Tier};
use crate::lendable::{Contention, Lendable};

/// A cluster is loaded if it has this many requests per engine.
const LOADED_REQUESTS: u32 = 4;
/// If one in this many GPUs is busy, all count as busy, because routing will soon give the others work too.
const BUSY_GPUS: usize = 3;

impl Controller {
    /// Remote memory according to the ledger, in rBlocks of this instance's KV shape.
    pub fn slack(&self) -> Lendable {
        let Some(shape) = self.config.shape else { return Lendable::default() };
        let mut slack = Lendable::default();
        let mut contention = Contention { lent: self.rmanager.lent() as usize, ..Contention::default() };
        let (mut requests, mut engines) = (self.local.running + self.local.waiting, 1);
        let is_gpu = |pool: &PoolRow<'_>| pool.usage.tier == Tier::Device && pool.owner.profile.role == Role::Engine;
        let gpus = || self.reachable_creditors().filter(is_gpu);
        let all_are_busy = BUSY_GPUS * gpus().filter(PoolRow::is_busy).count() >= gpus().count();
        for pool in self.reachable_creditors() {
            let (row, free, cap) = (pool.owner, pool.lendable(&shape) as usize, pool.capacity(&shape) as usize);
            slack.cap += cap;
            if pool.id.is_host_tier() {
                slack.host_free += free;
                slack.host_cap += cap;
                continue;
            }
            let is_busy = pool.is_busy() || all_are_busy && is_gpu(&pool);
            slack.free += free;
            slack.spare += if row.waiting == 0 && !is_busy { free } else { 0 };
            slack.busy += if is_busy { free } else { 0 };
            let own_requests = row.running.saturating_add(row.waiting);
            if own_requests > 0 && self.debts.owes(row.instance) {
                slack.busy_creditors.push(row.instance);
            }
            contention.lent += pool.usage.lent as usize;
            if row.profile.role == Role::Engine {
                (requests, engines) = (requests.saturating_add(own_requests), engines + 1);
                let is_neighbor = row.profile.host == self.config.profile.host && row.tier() == self.config.tier;
                contention.neighbors += usize::from(is_neighbor);
            }
        }
        // Reserve memory for one oversized prompt at a time, so that two such prompts do not each gather half of the
        // cluster's memory. The instance with the lowest id goes first.
        let own = (self.local.wanted > 0).then_some((self.config.instance, 0));
        let rows = self.announced.keys().filter_map(|creditor| self.gossip.ledger().get(*creditor));
        let others = rows.filter(|row| row.wanted > 0).map(|row| (row.instance, row.wanted));
        if let Some((first, wanted)) = others.chain(own).min() {
            contention.is_claimed = first != self.config.instance;
            // Reserve a share of the wanted blocks in proportion to the local lending limit. `slack.cap` includes the
            // requester's lending limit instead of the local one; the two limits are assumed to be equal.
            let (local_cap, lent) = (u64::from(self.rmanager.lend_cap()), self.rmanager.lent());
            let share = (u64::from(wanted) * local_cap).div_ceil((slack.cap as u64).max(1));
            slack.hold = (share.min(local_cap) as usize).saturating_sub(lent as usize);
        }
        slack.contention = (engines > 1 && requests >= LOADED_REQUESTS * engines).then_some(contention);
        slack
    }
}
