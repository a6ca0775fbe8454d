//! What the scheduler and the control plane tell each other about the cluster's memory: a summary of what can be
//! borrowed, and the claims of requests that wait for it.

use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

use crate::market::Market;

/// What other instances can lend, in rBlocks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Lendable {
    /// Lendable now, excluding host tiers.
    pub free: usize,
    /// What each creditor costs.
    pub market: Market,
    /// The engines that lend, and have no requests and the same kind of device as this one.
    pub idle_engines: usize,
    /// Lendable now in host tiers.
    pub host_free: usize,
    /// The most that could ever be lent, including host tiers.
    pub cap: usize,
    /// What the main pools in `cap` have lent to other debtors.
    pub lent_to_others: usize,
    /// The part of `cap` in host tiers.
    pub host_cap: usize,
    /// Local blocks that another instance's [`Claim`] needs, including those that are lent already.
    pub hold: usize,
    /// The earliest urgent claim of another instance. If there is one, `hold` is for it.
    pub rival: Option<Rival>,
    /// Memory that this instance could use is held by requests that run, or by a dead debtor whose leases will expire.
    pub will_be_released: bool,
    /// This instance's creditors that have requests of their own.
    pub busy_creditors: Vec<InstanceId>,
    /// Set if the instances have enough requests to use their memory.
    pub contention: Option<Contention>,
    /// The creditors whose memory is left out of all the above.
    pub avoided: Vec<Avoided>,
    /// The most that nodes which are swapping, asleep or shutting down could lend. That is left out too.
    pub away: usize,
    /// The part of `cap` at nodes that wait for their loans to end. No new request may count on it.
    pub retiring: usize,
}

/// A creditor that is a member of the cluster, but has failed too often.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Avoided {
    pub creditor: InstanceId,
    /// The most that it could lend.
    pub blocks: usize,
    /// Its last failure.
    pub reason: String,
}

/// The demand for the main pools of a loaded cluster, in rBlocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contention {
    /// Total rBlocks lent by all instances.
    pub lent: usize,
    /// Another instance is gathering memory for an oversized prompt, and goes first.
    pub is_claimed: bool,
    /// Other engines of this host, on the same kind of device.
    pub neighbors: usize,
}

/// A request's place in the one order that decides all conflicts over memory between instances. Smaller is earlier.
///
/// Clocks that disagree make the order less fair, but every instance still sees the same one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seniority {
    /// Arrival at the ingress, in µs since the Unix epoch. A background request also has that bit of its tenant.
    pub arrived_us: u64,
    pub request: u64,
}

impl Seniority {
    pub(super) fn is_background(&self) -> bool {
        crate::fairness::is_background(self.arrived_us)
    }
}

/// Published in an instance's ledger row while one of its requests waits for the memory of other instances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub seniority: Seniority,
    /// rBlocks that other instances should keep free for the request, including those that it has borrowed. 0 while it
    /// waits for other debtors to repay theirs.
    pub blocks: u32,
    /// The most that their main pools can lend to it. Each keeps the fraction `blocks / of` of its limit free.
    pub of: u32,
    /// The request is starved, so later ones must yield. Other claims only keep new prompts from filling the memory.
    pub is_urgent: bool,
}

/// An urgent [`Claim`] of another instance, for memory that this instance uses too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rival {
    pub instance: InstanceId,
    pub seniority: Seniority,
    /// Decides between sequences of one request: the instance with the lower id goes first.
    pub wins_ties: bool,
}

impl Rival {
    pub fn precedes(&self, other: Seniority) -> bool {
        self.seniority < other || self.seniority == other && self.wins_ties
    }
}
