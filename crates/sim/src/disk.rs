//! A simulated disk tier. It outlives its node's process, and evicts in the order of writing. It also serves as the
//! [shared store](super::baseline::Baseline::SharedStore) of a baseline, which evicts in LRU order.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use distkv_kv::name::{BlockName, Segment, SegmentCounts};
use distkv_kv::tiers::DiskIndex;

use super::toy::Block;

/// Number of most recently written blocks that a crash leaves torn.
const TORN_BLOCKS: usize = 2;

pub struct Disk {
    capacity: usize,
    bytes_s: f64,
    is_store: bool,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    /// Each block with its key in `order`. `None` for a torn block, which is in the index but fails its checksum.
    blocks: BTreeMap<BlockName, (u64, Option<Block>)>,
    /// The first is evicted first.
    order: BTreeMap<u64, BlockName>,
    segments: SegmentCounts,
    cleared_at: u64,
}

impl Disk {
    pub fn new(blocks: u32, bytes_s: f64) -> Self {
        Self { capacity: blocks as usize, bytes_s, is_store: false, contents: Mutex::default() }
    }

    pub fn store(blocks: u32, bytes_s: f64) -> Self {
        Self { is_store: true, ..Self::new(blocks, bytes_s) }
    }

    pub fn has(&self, name: &BlockName) -> bool {
        self.lock().blocks.contains_key(name)
    }

    /// A torn block is a miss, and leaves the index.
    pub fn read(&self, name: &BlockName) -> Option<Block> {
        let mut contents = self.lock();
        let block = contents.blocks.get(name)?.1.clone();
        if block.is_none() {
            contents.remove(name);
        }
        block
    }

    pub fn write(&self, name: BlockName, block: Block) {
        let mut contents = self.lock();
        if let Some((_, stored)) = contents.blocks.get_mut(&name) {
            *stored = Some(block);
            return;
        }
        let key = contents.append(name);
        contents.blocks.insert(name, (key, Some(block)));
        contents.segments.add(name.segment);
        contents.shrink_to(self.capacity);
    }

    pub fn clear(&self, at_ms: u64) {
        let mut contents = self.lock();
        contents.shrink_to(0);
        contents.cleared_at = at_ms;
    }

    pub fn cleared_at(&self) -> u64 {
        self.lock().cleared_at
    }

    /// Tears the latest writes, and reports all segments as changed for the next process.
    pub fn crash(&self) {
        let Contents { blocks, order, segments, .. } = &mut *self.lock();
        blocks.extend(order.iter().rev().take(TORN_BLOCKS).map(|(key, name)| (*name, (*key, None))));
        *segments = SegmentCounts::default();
        order.values().for_each(|name| segments.add(name.segment));
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Contents {
    fn append(&mut self, name: BlockName) -> u64 {
        let key = self.order.last_key_value().map_or(0, |(key, _)| key + 1);
        self.order.insert(key, name);
        key
    }

    /// Makes a block the last to be evicted.
    fn touch(&mut self, name: BlockName) {
        if let Some((key, block)) = self.blocks.remove(&name) {
            self.order.remove(&key);
            let key = self.append(name);
            self.blocks.insert(name, (key, block));
        }
    }

    fn remove(&mut self, name: &BlockName) {
        if let Some((key, _)) = self.blocks.remove(name) {
            self.order.remove(&key);
            self.segments.remove(name.segment);
        }
    }

    fn shrink_to(&mut self, blocks: usize) {
        while self.order.len() > blocks
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.remove(&oldest);
        }
    }
}

impl DiskIndex for Disk {
    fn contains(&self, names: &[BlockName]) -> Vec<bool> {
        if self.is_store {
            // The end of a context is the first to be evicted.
            names.iter().rev().for_each(|name| self.lock().touch(*name));
        }
        names.iter().map(|name| self.has(name)).collect()
    }

    fn take_changed_segments(&self) -> Vec<(Segment, u32)> {
        self.lock().segments.take_changed()
    }

    fn read_bytes_s(&self) -> f64 {
        self.bytes_s
    }
}
