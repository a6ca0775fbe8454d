//! The types in which the scheduler and the gManager's planner describe a request's rBlocks to each other.

use std::collections::BTreeMap;

use super::rblock::InstanceId;

/// One running request's memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    pub request: u64,
    /// Tokens whose KV exists.
    pub tokens: u32,
    /// Complete local rBlocks that could be migrated.
    pub local: u32,
    /// rBlocks per creditor; no count is 0.
    pub remote: BTreeMap<InstanceId, u32>,
}

/// A planned migration of one request's rBlocks. `None` is the instance that runs the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Migration {
    pub request: u64,
    pub blocks: u32,
    pub from: Option<InstanceId>,
    pub to: Option<InstanceId>,
}
