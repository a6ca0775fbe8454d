//! A node's cache tiers, and the requests to load blocks from them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::name::{BlockName, Segment};
use super::pool::KvPool;
use super::rblock::InstanceId;
use super::table::BlockRef;

/// One of a node's tiers, fastest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CacheTier {
    /// The pool that the node computes on: GPU memory, or host memory on a node without a GPU.
    Main,
    /// Host memory behind a GPU.
    Host,
    Disk,
}

/// The in-memory index of a disk tier. No method does I/O.
pub trait DiskIndex: Send + Sync {
    /// For each name, whether the disk is believed to have the block. Loading it may still fail.
    fn contains(&self, names: &[BlockName]) -> Vec<bool>;
    /// See [`SegmentCounts::take_changed`](super::name::SegmentCounts::take_changed).
    fn take_changed_segments(&self) -> Vec<(Segment, u32)>;
    /// Measured or assumed read bandwidth.
    fn read_bytes_s(&self) -> f64;
}

/// The tiers of a node that runs a model.
#[derive(Clone)]
pub struct Tiers {
    pub main: Arc<KvPool>,
    pub host: Option<Arc<KvPool>>,
    pub disk: Option<Arc<dyn DiskIndex>>,
}

impl Tiers {
    pub fn single(main: Arc<KvPool>) -> Self {
        Self { main, host: None, disk: None }
    }
}

/// Where cached blocks are loaded from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// This node's host tier.
    Host,
    /// This node's disk tier.
    Disk,
    /// Any tier of another node.
    Peer(InstanceId),
}

/// A request to copy cached blocks into the main pool. Every load gets exactly one [`Loaded`], in bounded time. The
/// requester keeps the destination blocks referenced until then, and names them itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Load {
    pub ticket: u64,
    pub source: Source,
    /// Each name with its destination, in token order.
    pub blocks: Vec<(BlockName, BlockRef)>,
}

/// The result of a [`Load`]. Nothing writes to its destination blocks afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    pub ticket: u64,
    /// For each block of the load, whether it was found, verified and copied.
    pub found: Vec<bool>,
}

/// Counters of the prompt tokens that were served from one kind of location.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hits {
    pub tokens: u64,
    /// KV bytes of those tokens.
    pub bytes: u64,
    /// Loads or pin requests that have completed, including misses.
    pub operations: u64,
    /// Total latency of those operations.
    pub nanoseconds: u64,
}

/// An engine's prefix cache hits since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheStats {
    /// Found in the main pool.
    pub local: Hits,
    /// Loaded from the host tier.
    pub host: Hits,
    pub disk: Hits,
    /// Fetched from another node.
    pub peer: Hits,
    /// Pinned at a creditor and attended to in place.
    pub pinned: Hits,
}
