//! The control plane's summary of the cluster's memory for the local scheduler.

use crate::kv::rblock::InstanceId;

/// What other instances can lend, in rBlocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lendable {
    /// Lendable now, excluding host tiers.
    pub free: usize,
    /// The part of `free` on instances that are not `busy` and have no waiting requests.
    pub spare: usize,
    /// The part of `free` on GPUs that run steps of their own, or soon will.
    pub busy: usize,
    /// Lendable now in host tiers.
    pub host_free: usize,
    /// The most that could ever be lent, including host tiers.
    pub cap: usize,
    /// The part of `cap` in host tiers.
    pub host_cap: usize,
    /// Local blocks to keep free for a prompt that is too long for its own instance.
    pub hold: usize,
    /// This instance's creditors that have requests of their own.
    pub busy_creditors: Vec<InstanceId>,
    /// Set if the instances have enough requests to use their memory.
    pub contention: Option<Contention>,
}

/// The demand for the main pools of a loaded cluster, in rBlocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contention {
    /// What all instances have lent.
    pub lent: usize,
    /// Another instance is gathering memory for an oversized prompt, and goes first.
    pub is_claimed: bool,
    /// Other engines of this host, on the same kind of device.
    pub neighbors: usize,
}
