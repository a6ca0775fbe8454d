//! Summary of the cluster's memory for the local scheduler: how much other instances can lend, and how much local
//! memory to keep free for a long prompt on another instance.

use super::controller::Controller;
use super::message::Service;
use super::row::Row;
use crate::kv::migration::Helpers;

/// Remote memory according to the ledger, in rBlocks of this instance's KV shape.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slack {
    /// Blocks that other instances can lend now from their main pools.
    pub free: usize,
    /// The part of `free` on instances with no waiting requests.
    pub spare: usize,
    /// Blocks that host tiers, including this instance's, can lend now.
    pub host_free: usize,
    /// Total number of blocks that the other instances and all host tiers may lend at most.
    pub cap: usize,
    /// Local blocks to keep free for a remote prompt that is too long for its own instance.
    pub hold: usize,
    /// Idle instances that could share the attention work of a long prompt.
    pub help: Helpers,
}

impl Controller {
    /// Returns true if the instance of `row` can share a long prompt's attention work. A debtor cannot, because debtors
    /// must not lend.
    pub(super) fn can_help(&self, row: &Row) -> bool {
        let idle = row.running == 0 && row.waiting == 0 && row.borrowed == 0 && row.service == Service::Serving;
        let same_host_and_tier = row.profile.host == self.config.profile.host && row.tier() == self.config.tier;
        // Taking on part of a long prompt would use up the remaining memory of a nearly full instance.
        let has_capacity = || self.config.shape.is_some_and(|shape| row.lendable(&shape) > row.total() / 4);
        idle && same_host_and_tier && has_capacity()
    }

    pub fn slack(&self) -> Slack {
        let Some(shape) = self.config.shape else { return Slack::default() };
        let mut slack = Slack::default();
        for pool in self.reachable_creditors() {
            let (row, free) = (pool.owner, pool.lendable(&shape));
            slack.cap += pool.capacity(&shape) as usize;
            if pool.id.is_host_tier() {
                slack.host_free += free as usize;
                continue;
            }
            slack.free += free as usize;
            slack.spare += if row.waiting == 0 { free as usize } else { 0 };
            if self.can_help(row) {
                let least = if slack.help.instances == 0 { usize::MAX } else { slack.help.blocks };
                slack.help.blocks = least.min(free as usize);
                slack.help.instances += 1;
            }
            if row.running + row.waiting > 0 && self.debts.owes(row.instance) {
                slack.help.busy.push(row.instance);
            }
        }
        // Reserve memory for one oversized prompt at a time, so that two such prompts do not each gather half of the
        // cluster's memory. The instance with the lowest id goes first.
        let own = (self.local.wanted > 0).then_some((self.config.instance, 0));
        let rows = self.announced.keys().filter_map(|creditor| self.gossip.ledger().get(*creditor));
        let others = rows.filter(|row| row.wanted > 0).map(|row| (row.instance, row.wanted));
        if let Some((_, wanted)) = others.chain(own).min() {
            // Reserve a share of the wanted blocks in proportion to the local lending limit. `slack.cap` includes the
            // requester's lending limit instead of the local one; the two limits are assumed to be equal.
            let (local_cap, lent) = (u64::from(self.rmanager.lend_cap()), self.rmanager.lent());
            let share = (u64::from(wanted) * local_cap).div_ceil((slack.cap as u64).max(1));
            slack.hold = (share.min(local_cap) as usize).saturating_sub(lent as usize);
        }
        slack
    }
}
