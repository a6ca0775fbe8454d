//! Fair sharing of an instance: equally between tenants, then by priority within a tenant, then equally between its
//! requests. Priority does not apply across tenants, because a client chooses its own.
//!
//! Shares are counted in running sequences. If every request has one sequence and all have the same tenant and
//! priority, the order is first come, first served.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::lendable::Seniority;

/// The bit of a [tenant](Flow::tenant) that stands for a key's background requests, which come after all others.
pub const BACKGROUND: u64 = 1 << 63;

pub const fn is_background(tenant: u64) -> bool {
    tenant & BACKGROUND != 0
}

/// The tenant and request towards whose shares a sequence counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// Identifies the API key, the same on every node, and whether the request is in the [`BACKGROUND`].
    pub tenant: u64,
    /// Lower is earlier.
    pub priority: i64,
    /// Common to the prompts and choices of one API request.
    pub request: u64,
    /// Arrival at the ingress, in µs since the Unix epoch. It stays the same if the request moves to another instance.
    pub arrived_us: u64,
}

impl Flow {
    pub fn seniority(&self) -> Seniority {
        Seniority { arrived_us: self.arrived_us | self.tenant & BACKGROUND, request: self.request }
    }

    pub fn is_background(&self) -> bool {
        is_background(self.tenant)
    }
}

/// True if a queue with this `limit` takes a request of `tenant`. `waiting` has its tenants, each with a number of requests.
///
/// A full queue still takes requests of a tenant that has less than an equal share of the limit. With k tenants, the queue
/// can thus reach `limit * (1 + 1/2 + … + 1/k)`. Background requests have the same limit, and count only for each other.
pub fn has_share(limit: usize, waiting: impl Iterator<Item = (u64, usize)> + Clone, tenant: u64) -> bool {
    let waiting = waiting.filter(|(other, _)| is_background(*other) == is_background(tenant));
    if waiting.clone().map(|(_, count)| count).sum::<usize>() < limit {
        return true;
    }
    let mut counts = BTreeMap::from([(tenant, 0)]);
    waiting.for_each(|(tenant, count)| *counts.entry(tenant).or_default() += count);
    counts[&tenant] < limit / counts.len()
}

/// The number of sequences per tenant and per request.
pub(super) struct Shares(Vec<Flow>);

impl Shares {
    pub fn of(flows: impl Iterator<Item = Flow>) -> Self {
        let mut flows = Vec::from_iter(flows);
        flows.sort_unstable();
        Self(flows)
    }

    pub fn tenant(&self, tenant: u64) -> usize {
        self.0.partition_point(|flow| flow.tenant <= tenant) - self.0.partition_point(|flow| flow.tenant < tenant)
    }

    pub fn request(&self, flow: Flow) -> usize {
        self.0.partition_point(|other| *other <= flow) - self.0.partition_point(|other| *other < flow)
    }

    /// True if a sequence of `running` must give its place to one of `waiting`. Shares must differ by two, or the
    /// exchange would be undone at once.
    pub fn outranks(&self, waiting: Flow, running: Flow) -> bool {
        if waiting.is_background() != running.is_background() {
            running.is_background()
        } else if waiting.tenant != running.tenant {
            self.tenant(waiting.tenant) + 1 < self.tenant(running.tenant)
        } else if waiting.priority != running.priority {
            waiting.priority < running.priority
        } else {
            self.request(waiting) + 1 < self.request(running)
        }
    }
}
