//! Makes a finished request's cached prefix available from one tier only.
#![allow(dead_code, reason = "each test binary uses a subset")]

use std::path::Path;
use std::time::{Duration, Instant};

use distkv_engine::transfer::disk::DiskConfig;
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::CacheStats;

use super::cluster::{Cluster, Setup, until};

/// The capacity in tokens of a tier that must keep everything.
const AMPLE: usize = 16384;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    Local,
    Host,
    Disk,
    /// The prefix outgrows the local pool, and the creditor keeps its part.
    Creditor,
    Peer,
}

impl Tier {
    pub const ALL: [Self; 5] = [Self::Local, Self::Host, Self::Disk, Self::Creditor, Self::Peer];

    /// Adds this tier to a setup with one node. The disk cache goes into `dir`.
    pub fn add_to(self, mut setup: Setup, dir: &Path) -> Setup {
        match self {
            Self::Local => {}
            Self::Host => setup.host_tier = AMPLE,
            Self::Disk => setup.disk = Some(DiskConfig { dir: dir.join("kv"), limit_bytes: Some(1 << 30) }),
            Self::Creditor | Self::Peer => setup.tokens.push(AMPLE),
        }
        setup
    }

    /// Waits until the cached blocks have reached this tier, and makes the next request use them there.
    pub fn demote(self, cluster: &Cluster) {
        if self == Self::Local {
            return;
        }
        let pool = cluster.node.pool().unwrap();
        match &cluster.node.cache().disk {
            Some(disk) => disk.flush(Instant::now() + Duration::from_secs(60)),
            None => until("write-back", || pool.cache().spare() == pool.blocks() as usize),
        }
        // A creditor's copies are pinned even without this, because the request outgrows the main pool.
        if self != Self::Creditor {
            pool.cache().clear();
        }
        // Blocks count as written back once they are sent, which is before the lender has stored them.
        for lender in &cluster.lenders {
            let pool = lender.lent_pool().unwrap();
            until("the lender to store the blocks", || pool.table().counts().used == 0);
            let block = |index| Some(BlockRef { index, generation: pool.table().entry(index)?.generation });
            for name in (0..pool.blocks()).filter_map(|index| pool.cache().name_of(block(index)?)) {
                let hints = || cluster.node.directory().read().holders(name.segment);
                until("hints", || hints().iter().any(|hint| hint.instance == lender.id()));
            }
        }
    }

    /// The tokens that this tier has provided.
    pub fn hits(self, stats: &CacheStats) -> u64 {
        match self {
            Self::Local => stats.local.tokens,
            Self::Host => stats.host.tokens,
            Self::Disk => stats.disk.tokens,
            Self::Creditor => stats.pinned.tokens,
            Self::Peer => stats.peer.tokens,
        }
    }
}
