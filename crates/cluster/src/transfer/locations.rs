//! Finds requested blocks in this node's pools and on its disk.

use std::sync::Arc;

use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_kv::table::State;

use super::Config;
use super::actions::Place;
use super::receiver::Origin;
use super::ring::Ring;
use super::wire::{Get, Lent, Selection};
use crate::control::row::Row;

/// The largest block that a peer may request from this node's disk while this node has no pool. The request then
/// determines the size of a staging buffer.
const MAX_DISK_BLOCK_BYTES: usize = 64 << 20;

/// Blocks that were found in one tier, with their positions in the request.
pub(super) type Part = (Place, Vec<u32>);

pub(super) struct Locations {
    pub config: Config,
    /// The cooperative prefill in which this node is a member.
    pub ring: Option<Ring>,
}

impl Locations {
    pub fn new(config: Config) -> Self {
        Self { config, ring: None }
    }

    pub fn pools(&self) -> Vec<Arc<KvPool>> {
        (self.config.pools)()
    }

    /// Like [`pools`](Self::pools), for blocks of `shape`. Another shape has at most a guest pool within the main pool.
    pub fn pools_of(&self, shape: &KvShape) -> Vec<Arc<KvPool>> {
        let guest = || self.config.loans.first().and_then(|loans| loans.guest(shape)).into_iter().collect();
        Some(self.pools()).filter(|pools| pools.first().is_some_and(|main| main.shape() == shape)).unwrap_or_else(guest)
    }

    pub fn main(&self) -> Option<Arc<KvPool>> {
        self.pools().into_iter().next()
    }

    pub fn own_row(&self) -> Option<Row> {
        self.config.directory.read().ledger.get(self.config.instance).cloned()
    }

    /// When this node's cache was last cleared.
    pub fn cleared_at(&self) -> u64 {
        self.config.directory.read().ledger.get(self.config.instance).map_or(0, |row| row.cleared_at)
    }

    /// True if `selection` names cached blocks from another time than since this node's last clear.
    pub fn was_cleared(&self, selection: &Selection) -> bool {
        matches!(selection, Selection::Cached { cleared_at, .. } if *cleared_at != self.cleared_at())
    }

    // ---- sources of this node's transfers ---------------------------------------------

    pub fn cached(&self, names: Vec<BlockName>) -> Selection {
        Selection::Cached { cleared_at: self.cleared_at(), names }
    }

    pub fn in_host_tier(&self, names: &[BlockName]) -> Origin {
        let mut missing = (0..names.len() as u32).collect();
        Origin::referenced(self.pools().get(1).map(|host| take_cached(host, names, &mut missing)))
    }

    /// The creditor may be this node's own host tier.
    pub fn lent(&self, lent: Lent) -> Origin {
        match lent.creditor.owner() == self.config.instance {
            true => Origin::referenced(self.find_lent(&lent, self.pools())),
            false => Origin::Peer(lent.creditor, Selection::Lent(lent)),
        }
    }

    // ---- peers' requests --------------------------------------------------------------

    /// The requested blocks that this node has, or `None` if the request has to wait for a step. No references are
    /// taken, so that peers cannot keep memory from this node's requests; check the blocks after reading them.
    pub fn find(&self, get: &Get) -> Option<Vec<Part>> {
        let pools = self.pools_of(&get.shape);
        let fits_disk = get.shape.block_bytes() <= MAX_DISK_BLOCK_BYTES && self.main().is_none();
        if pools.is_empty() && !fits_disk || self.was_cleared(&get.selection) {
            return Some(Vec::new());
        }
        let mut parts = match get.selection {
            Selection::Cached { ref names, .. } => self.find_cached(&pools, names),
            Selection::Lent(ref lent) => self.find_lent(lent, pools).into_iter().collect(),
            Selection::Prompt { ring, end, slice, first, count } => {
                let main = pools.first().filter(|main| !main.is_guest());
                let Some((ring, main)) = self.ring.as_ref().filter(|it| it.id == ring).zip(main) else {
                    return Some(Vec::new());
                };
                let blocks = ring.find(end as usize, slice as usize, get.layer, first as usize, count as usize)?;
                vec![(Place::Pool(main.clone(), blocks.to_vec()), (0..blocks.len() as u32).collect())]
            }
        };
        parts.retain(|(_, positions)| !positions.is_empty());
        Some(parts)
    }

    fn find_cached(&self, pools: &[Arc<KvPool>], names: &[BlockName]) -> Vec<Part> {
        let mut missing = (0..names.len() as u32).collect();
        // The host tier comes first, which spares the GPU's bus.
        let mut parts: Vec<_> = pools.iter().rev().map(|pool| take_cached(pool, names, &mut missing)).collect();
        if let Some(disk) = &self.config.disk {
            missing.retain(|&at| disk.contains(&[names[at as usize]])[0]);
            parts.push((Place::Disk(missing.iter().map(|&at| names[at as usize]).collect()), missing));
        }
        parts
    }

    /// Finds only blocks that the loan still has, and that the debtor has placed.
    fn find_lent(&self, lent: &Lent, pools: Vec<Arc<KvPool>>) -> Option<Part> {
        let index = usize::from(lent.creditor.is_host_tier());
        let pool = pools.into_iter().nth(index)?;
        let record = self.config.loans.get(index)?.loan(lent.loan)?;
        let is_current =
            lent.creditor.owner() == self.config.instance && std::ptr::eq(record.pool.table(), pool.table());
        if !is_current || (record.debtor, record.epoch) != (lent.debtor, lent.epoch) {
            return None;
        }
        let find = |(&index, at)| {
            // Migrations empty a loan from its end.
            let block = record.blocks.iter().rfind(|block| block.index == index)?;
            matches!(pool.table().entry(index)?.state, State::Held { .. }).then_some((*block, at))
        };
        let (blocks, positions) = lent.blocks.iter().zip(0..).filter_map(find).unzip();
        Some((Place::Pool(pool, blocks), positions))
    }
}

/// Finds the `missing` positions of `names` in a pool, and removes those that it has from `missing`.
fn take_cached(pool: &Arc<KvPool>, names: &[BlockName], missing: &mut Vec<u32>) -> Part {
    let cache = pool.cache();
    let mut blocks = Vec::new();
    let is_cached = |at: &mut u32| cache.get(&names[*at as usize].hash).map(|block| blocks.push(block)).is_some();
    let positions = missing.extract_if(.., is_cached).collect();
    (Place::Pool(pool.clone(), blocks), positions)
}
