//! A pool's prefix cache: finds blocks by name, and evicts unreferenced ones in LRU order.
//!
//! The index is flat. A context's blocks may be spread over tiers and nodes, so a block is useful without its
//! predecessor. Releasing a context from its end makes the end the first to be evicted.
//!
//! Unreferenced blocks are on one of two lists. A block starts *dirty*; write-back copies the least recently used ones
//! to the next tier and marks them *clean*. Eviction takes clean blocks first, and never waits: without clean blocks it
//! drops dirty ones. Blocks that have long been unused may also be declared clean without a copy, which makes their memory
//! available for more recent blocks of other nodes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use distkv_error::Problem;
use distkv_fabric::Waker;

use super::name::{BlockHash, BlockName, Segment, SegmentCounts};
use super::rblock::{BlockIndex, LoanId};
use super::table::{BlockRef, RBlockTable, Released, State};

const NIL: BlockIndex = BlockIndex::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Queue {
    Clean,
    Dirty,
}

#[derive(Clone, Copy)]
struct Slot {
    name: Option<BlockName>,
    generation: u32,
    /// Set exactly while the block is [`State::Cached`].
    queue: Option<Queue>,
    /// The cache's epoch when the block joined its list.
    epoch: u32,
    older: BlockIndex,
    newer: BlockIndex,
    /// The block that was last [pinned after](PrefixCache::pin_after) this one. It may have any name by now.
    successor: BlockIndex,
}

#[derive(Clone, Copy)]
struct List {
    oldest: BlockIndex,
    newest: BlockIndex,
    len: usize,
}

pub struct PrefixCache {
    table: Arc<RBlockTable>,
    by_hash: HashMap<BlockHash, BlockIndex>,
    slots: Vec<Slot>,
    lists: [List; 2],
    segments: SegmentCounts,
    /// Recently inserted names, if tracked.
    inserted: Option<VecDeque<BlockName>>,
    epoch: u32,
    demand: usize,
    writes_back: bool,
    listener: Option<Waker>,
    signaled: bool,
    evicted: u64,
}

impl PrefixCache {
    pub(super) fn new(table: Arc<RBlockTable>) -> Self {
        let slot = Slot { name: None, generation: 0, queue: None, epoch: 0, older: NIL, newer: NIL, successor: NIL };
        Self {
            by_hash: HashMap::new(),
            slots: vec![slot; table.len() as usize],
            lists: [List { oldest: NIL, newest: NIL, len: 0 }; 2],
            segments: SegmentCounts::default(),
            inserted: None,
            epoch: 0,
            demand: 0,
            writes_back: false,
            listener: None,
            signaled: false,
            evicted: 0,
            table,
        }
    }

    /// Named blocks, referenced or not.
    pub fn len(&self) -> usize {
        self.by_hash.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_hash.is_empty()
    }

    /// Blocks evicted since startup.
    pub fn evicted(&self) -> u64 {
        self.evicted
    }

    // ---- lookups ----------------------------------------------------------------

    /// Finds a block without taking a reference. After reading it, check [`RBlockTable::is_unchanged`].
    pub fn get(&self, hash: &BlockHash) -> Option<BlockRef> {
        self.by_hash.get(hash).map(|&index| self.block(index))
    }

    /// Finds a block and takes a reference to it.
    pub fn pin(&mut self, hash: &BlockHash) -> Option<BlockRef> {
        let block = self.get(hash)?;
        self.retain(block).then_some(block)
    }

    /// Like [`pin`](Self::pin), for the block that follows `previous` in a context. If it did so last time too, it is found
    /// without the index.
    pub fn pin_after(&mut self, previous: Option<BlockRef>, hash: &BlockHash) -> Option<BlockRef> {
        let Some(previous) = previous.map(|block| block.index as usize) else { return self.pin(hash) };
        let last = self.slots[previous].successor;
        if self.slots.get(last as usize).is_none_or(|slot| slot.name.is_none_or(|name| name.hash != *hash)) {
            self.slots[previous].successor = *self.by_hash.get(hash)?;
        }
        let block = self.block(self.slots[previous].successor);
        self.retain(block).then_some(block)
    }

    /// Makes a block the most recently used. Returns false if it is not cached.
    pub fn touch(&mut self, hash: &BlockHash) -> bool {
        let Some(&index) = self.by_hash.get(hash) else { return false };
        if self.unlink(index) {
            self.push_newest(Queue::Dirty, index);
        }
        true
    }

    /// The name of a block, if it has one.
    pub fn name_of(&self, block: BlockRef) -> Option<BlockName> {
        self.slots.get(block.index as usize).filter(|slot| slot.generation == block.generation)?.name
    }

    // ---- references -------------------------------------------------------------

    /// Allocates a block with one reference, evicting if none is free.
    pub fn allocate(&mut self) -> Option<BlockRef> {
        self.signal();
        self.table.alloc().or_else(|| self.evict_one().then(|| self.table.alloc()).flatten())
    }

    /// Reserves `n` blocks for a loan, evicting as necessary. If there are too few, nothing is evicted.
    pub fn reserve(&mut self, n: u32, loan: LoanId) -> Option<Vec<BlockRef>> {
        let counts = self.table.counts();
        if n > counts.free + counts.cached {
            return None;
        }
        for _ in counts.free..n {
            self.evict_one();
        }
        self.signal();
        self.table.reserve(n, loan)
    }

    /// True if the block is free, or can be evicted.
    pub fn is_obtainable(&self, block: BlockIndex) -> bool {
        self.table.entry(block).is_some_and(|entry| matches!(entry.state, State::Free | State::Cached))
    }

    /// Reserves these blocks for a loan, and evicts any cached KV in them.
    ///
    /// # Panics
    ///
    /// If one is not [obtainable](Self::is_obtainable).
    pub fn reserve_exactly(&mut self, blocks: impl Iterator<Item = BlockIndex>, loan: LoanId) {
        let mut blocks: Vec<_> = blocks.collect();
        blocks.sort_unstable();
        for &block in &blocks {
            assert!(self.is_obtainable(block), "block {block} is in use");
            self.evicted += u64::from(self.slots[block as usize].name.is_some());
            self.forget(block);
        }
        let found = self.table.reserve_where(blocks.len() as u32, |block| blocks.binary_search(&block).is_ok(), loan);
        assert_eq!(found as usize, blocks.len(), "blocks are allocated only under the cache's lock");
    }

    /// Takes another reference. Returns false if the block has been freed.
    pub fn retain(&mut self, block: BlockRef) -> bool {
        let retained = self.table.retain(block);
        if retained == Ok(true) {
            self.unlink(block.index);
        }
        retained.is_ok()
    }

    /// Drops a reference. A named block then stays as the most recently used.
    pub fn release(&mut self, block: BlockRef) {
        if self.release_reference(block) {
            self.push_newest(Queue::Dirty, block.index);
            self.signal();
        }
    }

    /// Drops a reference to a block that is not worth writing back, for example because another tier has it too. It
    /// becomes the next to be evicted.
    pub fn release_duplicate(&mut self, block: BlockRef) {
        if self.release_reference(block) {
            self.push_oldest(Queue::Clean, block.index);
        }
    }

    /// Makes blocks that a peer or a faster tier has loaded the next to be evicted, unless they are in use. Otherwise a
    /// conversation would displace other cached blocks everywhere that it has been.
    pub fn mark_duplicates(&mut self, hashes: impl IntoIterator<Item = BlockHash>) {
        for hash in hashes {
            if let Some(block) = self.pin(&hash) {
                self.release_duplicate(block);
            }
        }
    }

    /// Names a block whose KV is complete in all layers and will not change. Returns false, and leaves the block
    /// unnamed, if it has been freed or if another block with this name is in use.
    pub fn insert(&mut self, name: BlockName, block: BlockRef) -> bool {
        let is_new = self.name_of(block).is_none();
        let inserted = self.insert_transient(name, block);
        if inserted && is_new {
            self.persist(block);
        }
        inserted
    }

    /// Like [`insert`](Self::insert), but the block is not written to disk unless it is [persisted](Self::persist).
    pub fn insert_transient(&mut self, name: BlockName, block: BlockRef) -> bool {
        let is_held = |state| matches!(state, State::Held { named: false, .. });
        let entry = self.table.entry(block.index).filter(|entry| entry.generation == block.generation);
        if !entry.is_some_and(|entry| is_held(entry.state)) {
            return self.get(&name.hash) == Some(block);
        }
        if let Some(&other) = self.by_hash.get(&name.hash) {
            if self.slots[other as usize].queue.is_none() {
                return false;
            }
            self.forget(other);
        }
        if self.table.name(block).is_err() {
            return false;
        }
        self.by_hash.insert(name.hash, block.index);
        let slot = &mut self.slots[block.index as usize];
        slot.name = Some(name);
        slot.generation = block.generation;
        self.segments.add(name.segment);
        true
    }

    /// Adds a named block to those that [`take_inserted`](Self::take_inserted) returns.
    pub fn persist(&mut self, block: BlockRef) {
        if let (Some(name), Some(inserted)) = (self.name_of(block), &mut self.inserted) {
            if inserted.len() == self.slots.len() {
                inserted.pop_front();
            }
            inserted.push_back(name);
        }
    }

    /// Removes all names. Referenced blocks are freed with their last reference.
    pub fn clear(&mut self) {
        for index in 0..self.slots.len() as BlockIndex {
            self.forget(index);
        }
        self.inserted.iter_mut().for_each(VecDeque::clear);
    }

    // ---- write-back -------------------------------------------------------------

    /// Blocks that can be allocated without losing cached KV: free or clean.
    pub fn spare(&self) -> usize {
        self.table.counts().free as usize + self.lists[Queue::Clean as usize].len
    }

    /// Unreferenced blocks that have not been written back, least recently used first.
    pub fn dirty(&self) -> impl Iterator<Item = (BlockName, BlockRef)> + '_ {
        let valid = |index: BlockIndex| (index != NIL).then_some(index);
        let oldest = valid(self.lists[Queue::Dirty as usize].oldest);
        let indices = std::iter::successors(oldest, move |&index| valid(self.slots[index as usize].newer));
        indices.filter_map(|index| Some((self.slots[index as usize].name?, self.block(index))))
    }

    /// Records that the next tier has a copy of an unreferenced block. Ignored if the block is in use or was evicted.
    pub fn mark_clean(&mut self, block: BlockRef) {
        if self.name_of(block).is_some() && self.unlink(block.index) {
            self.push_newest(Queue::Clean, block.index);
        }
    }

    /// Starts a new epoch, and marks the blocks clean that have been unused for `epochs` whole epochs.
    pub fn age(&mut self, epochs: u32) {
        self.epoch += 1;
        loop {
            let index = self.lists[Queue::Dirty as usize].oldest;
            if self.slots.get(index as usize).is_none_or(|slot| self.epoch - slot.epoch <= epochs) {
                return;
            }
            self.mark_clean(self.block(index));
        }
    }

    /// Blocks that the scheduler is about to allocate, for which write-back should make room.
    pub fn demand(&self) -> usize {
        self.demand
    }

    pub fn set_demand(&mut self, blocks: usize) {
        if blocks > std::mem::replace(&mut self.demand, blocks) {
            self.signal();
        }
    }

    /// True while write-back has a destination, so that [`spare`](Self::spare) will grow to meet the demand.
    pub fn writes_back(&self) -> bool {
        self.writes_back
    }

    pub fn set_writes_back(&mut self, active: bool) {
        self.writes_back = active;
    }

    /// Calls `listener` once, under this cache's lock, when write-back may have new work. Call again to rearm it.
    pub fn notify_on_change(&mut self, listener: &Waker) {
        self.listener = Some(listener.clone());
        self.signaled = false;
    }

    // ---- observers --------------------------------------------------------------

    /// See [`SegmentCounts::take_changed`].
    pub fn take_changed_segments(&mut self) -> Vec<(Segment, u32)> {
        self.segments.take_changed()
    }

    /// Makes a new observer learn of all segments.
    pub fn mark_segments_changed(&mut self) {
        self.segments.mark_all_changed();
    }

    /// Starts recording names for [`take_inserted`](Self::take_inserted).
    pub fn track_inserted(&mut self) {
        self.inserted.get_or_insert_default();
    }

    /// Up to `limit` of the names inserted since tracking began, oldest first. At most one pool's worth is remembered.
    pub fn take_inserted(&mut self, limit: usize) -> Vec<BlockName> {
        self.inserted.as_mut().map_or_else(Vec::new, |names| names.drain(..limit.min(names.len())).collect())
    }

    /// Checks the index and the LRU lists against the table.
    pub fn check_invariants(&self) -> Result<(), Problem> {
        let mut named = 0;
        let mut queued = [0; 2];
        for (slot, index) in self.slots.iter().zip(0..) {
            let entry = self.table.entry(index).ok_or("the cache is larger than its table")?;
            let is_named = matches!(entry.state, State::Cached | State::Held { named: true, .. });
            if is_named != slot.name.is_some() || is_named && slot.generation != entry.generation {
                return Err(Problem(format!("block {index} is {:?}, but its name is {:?}", entry.state, slot.name)));
            }
            if (entry.state == State::Cached) != slot.queue.is_some() {
                return Err(Problem(format!(
                    "block {index} is {:?}, but its LRU list is {:?}",
                    entry.state, slot.queue
                )));
            }
            named += usize::from(is_named);
            if let Some(queue) = slot.queue {
                queued[queue as usize] += 1;
            }
        }
        // Together with the count below, this shows that the index has every named block. Looking each one up would
        // take much of a simulation's time.
        for (hash, &index) in &self.by_hash {
            let name = self.slots.get(index as usize).and_then(|slot| slot.name);
            if name.is_none_or(|name| name.hash != *hash) {
                return Err(Problem(format!("the index has block {index} under {hash:?}, but its name is {name:?}")));
            }
        }
        let lens = self.lists.map(|list| list.len);
        if named != self.len() || queued != lens || self.dirty().count() != lens[Queue::Dirty as usize] {
            return Err(Problem(format!(
                "{named} named and {queued:?} queued blocks, but {} and {lens:?} listed",
                self.len()
            )));
        }
        Ok(())
    }

    fn block(&self, index: BlockIndex) -> BlockRef {
        BlockRef { index, generation: self.slots[index as usize].generation }
    }

    /// Returns true if the block became [`State::Cached`].
    fn release_reference(&mut self, block: BlockRef) -> bool {
        let released = self.table.release(block);
        debug_assert!(released.is_ok(), "released a block without a reference: {released:?}");
        released == Ok(Released::Cached)
    }

    fn evict_one(&mut self) -> bool {
        let Some(index) = self.lists.iter().map(|list| list.oldest).find(|&index| index != NIL) else { return false };
        let evicted = self.table.evict(self.block(index));
        assert_eq!(evicted, Ok(()), "only unreferenced blocks are on the LRU lists");
        self.remove_name(index);
        self.evicted += 1;
        true
    }

    /// Removes a block's name, if any, and frees the block unless it is referenced.
    fn forget(&mut self, index: BlockIndex) {
        if self.remove_name(index) {
            let unnamed = self.table.unname(self.block(index));
            debug_assert_eq!(unnamed, Ok(()));
        }
    }

    fn remove_name(&mut self, index: BlockIndex) -> bool {
        let Some(name) = self.slots[index as usize].name.take() else { return false };
        self.unlink(index);
        self.by_hash.remove(&name.hash);
        self.segments.remove(name.segment);
        true
    }

    fn signal(&mut self) {
        if !std::mem::replace(&mut self.signaled, true) {
            self.listener.iter().for_each(Waker::wake);
        }
    }

    /// Returns false if the block was on no list.
    fn unlink(&mut self, index: BlockIndex) -> bool {
        let Slot { older, newer, .. } = self.slots[index as usize];
        let Some(queue) = self.slots[index as usize].queue.take() else { return false };
        let list = &mut self.lists[queue as usize];
        *self.slots.get_mut(older as usize).map_or(&mut list.oldest, |slot| &mut slot.newer) = newer;
        *self.slots.get_mut(newer as usize).map_or(&mut list.newest, |slot| &mut slot.older) = older;
        list.len -= 1;
        true
    }

    fn push_newest(&mut self, queue: Queue, index: BlockIndex) {
        self.link(queue, index, self.lists[queue as usize].newest, NIL);
    }

    fn push_oldest(&mut self, queue: Queue, index: BlockIndex) {
        self.link(queue, index, NIL, self.lists[queue as usize].oldest);
    }

    fn link(&mut self, queue: Queue, index: BlockIndex, older: BlockIndex, newer: BlockIndex) {
        let slot = &mut self.slots[index as usize];
        debug_assert!(slot.queue.is_none() && slot.name.is_some());
        slot.queue = Some(queue);
        slot.epoch = self.epoch;
        slot.older = older;
        slot.newer = newer;
        let list = &mut self.lists[queue as usize];
        *self.slots.get_mut(older as usize).map_or(&mut list.oldest, |slot| &mut slot.newer) = index;
        *self.slots.get_mut(newer as usize).map_or(&mut list.newest, |slot| &mut slot.older) = index;
        list.len += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_is_pinned_only_while_it_has_the_name() {
        let mut cache = PrefixCache::new(Arc::new(RBlockTable::new(3)));
        let name = |byte| BlockName { hash: BlockHash([byte; 16]), segment: Segment(0) };
        let [first, second, third] = [0, 1, 2].map(|byte| {
            let block = cache.allocate().unwrap();
            assert!(cache.insert(name(byte), block));
            block
        });
        for (byte, block) in [(1, second), (1, second), (2, third), (1, second)] {
            assert_eq!(cache.pin_after(Some(first), &name(byte).hash), Some(block));
            cache.release(block);
        }
        cache.release(second);
        let reused = cache.allocate().unwrap();
        assert_eq!((reused.index, cache.pin_after(Some(first), &name(1).hash)), (second.index, None));
        assert!(cache.insert(name(3), reused));
        assert_eq!([1, 3].map(|byte| cache.pin_after(Some(first), &name(byte).hash)), [None, Some(reused)]);
    }

    #[test]
    fn the_check_finds_every_kind_of_damage_to_the_index() {
        let hash = |byte| BlockHash([byte; 16]);
        // Of three blocks, the first two have names. `entries` replace the index.
        let check = |entries: &[(u8, usize)]| {
            let mut cache = PrefixCache::new(Arc::new(RBlockTable::new(3)));
            let blocks = [(); 3].map(|()| cache.allocate().unwrap());
            for (byte, block) in (0..2).zip(blocks) {
                assert!(cache.insert(BlockName { hash: hash(byte), segment: Segment(0) }, block));
            }
            let index = |block: usize| blocks.get(block).map_or(NIL, |block| block.index);
            cache.by_hash = entries.iter().map(|&(byte, block)| (hash(byte), index(block))).collect();
            cache.check_invariants()
        };
        assert!(check(&[(0, 0), (1, 1)]).is_ok());
        assert!(check(&[(0, 0)]).is_err(), "a name is missing");
        assert!(check(&[(0, 1), (1, 0)]).is_err(), "the blocks are swapped");
        assert!(check(&[(0, 0), (1, 0)]).is_err(), "a block is listed twice");
        assert!(check(&[(0, 0), (2, 1)]).is_err(), "a block is listed under another hash");
        assert!(check(&[(0, 0), (1, 2)]).is_err(), "a block without a name is listed");
        assert!(check(&[(0, 0), (1, 3)]).is_err(), "a block is outside the pool");
    }
}
