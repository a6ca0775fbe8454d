//! All of a sequence's rBlocks: their locations in each layer group, and its quota of local blocks.

use std::ops::Range;

use distkv_kv::cache::PrefixCache;
use distkv_kv::groups::LocalGroups;
use distkv_kv::name::BlockName;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BlockRef;

use super::block_table::{BlockTable, Cleared, HeldLoan};
use super::local::LocalTable;

/// Lengths and indices count blocks of group 0.
#[derive(Debug)]
pub struct BlockMap {
    /// Layer group 0, whose blocks may be in any pool.
    pub full: BlockTable,
    /// The other groups, whose blocks are never lent.
    pub local: LocalTable,
    /// Leading blocks that the device has finished and that have been offered to the prefix cache.
    pub(super) committed: usize,
    /// Blocks to move to creditors before the next step, to free local blocks for a chunk or a load.
    pub(super) pending_spills: usize,
    /// The blocks that each helper of a ring has kept, and that are not pinned yet.
    pub(super) helper_shares: Vec<(InstanceId, Range<usize>)>,
    /// The sequence has needed the memory of a replica, so its pinned blocks get no further ones.
    pub(super) gave_up_replica: bool,
    /// Local blocks of group 0 that the sequence may hold by the end of its prefill; they are not given to others.
    quota: usize,
}

impl BlockMap {
    pub(super) fn new(groups: LocalGroups, block_tokens: usize, prompt_tokens: usize) -> Self {
        let full = BlockTable::new(block_tokens);
        let local = LocalTable::new(groups, block_tokens, prompt_tokens);
        Self {
            full,
            local,
            committed: 0,
            pending_spills: 0,
            helper_shares: Vec::new(),
            gave_up_replica: false,
            quota: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.full.held() == 0 && self.full.loans().is_empty() && self.local.end() == 0
    }

    /// The blocks of the local pool that the map refers to, beginning with its stem's blocks.
    pub(super) fn references(&self) -> impl Iterator<Item = BlockRef> + '_ {
        self.full.local_blocks().chain(self.local.blocks())
    }

    pub(super) fn quota(&self) -> usize {
        self.quota
    }

    /// The unused part of the quota.
    pub(super) fn promised(&self) -> usize {
        self.quota.saturating_sub(self.full.local())
    }

    pub(super) fn raise_quota(&mut self, blocks: usize) {
        self.quota = self.quota.max(self.full.local()) + blocks;
    }

    pub(super) fn give_up_quota(&mut self) {
        self.quota = self.full.local();
    }

    /// Allocates the absent blocks of `tokens` in order. Returns the position up to which that succeeded in all groups.
    pub(super) fn allocate(&mut self, tokens: Range<usize>, cache: &mut PrefixCache) -> usize {
        let end = self.full.allocate(tokens.clone(), cache);
        self.local.allocate(tokens.start..end, cache)
    }

    /// Releases all local blocks, and returns the loans. The blocks that have one of `names` stay as cache.
    pub(super) fn release(&mut self, names: &[BlockName], cache: &mut PrefixCache) -> Vec<HeldLoan> {
        let Cleared { first, blocks, loans } = self.full.clear();
        let start = if self.local.groups() == 0 { first } else { 0 };
        // The end of a context is the first to be evicted.
        for index in (start..(first + blocks.len()).max(self.local.end())).rev() {
            if let Some(&Some(block)) = index.checked_sub(first).and_then(|at| blocks.get(at)) {
                cache.release(block);
            }
            self.local.release(index, names.get(index), cache);
        }
        self.committed = 0;
        self.pending_spills = 0;
        self.quota = 0;
        self.gave_up_replica = false;
        self.helper_shares.clear();
        assert!(self.is_empty(), "a layer group has kept blocks");
        loans
    }
}
