//! A simulated disk tier. It outlives its node's process, and evicts in the order of writing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::toy::Block;
use crate::kv::name::{BlockName, Segment, SegmentCounts};
use crate::kv::tiers::DiskIndex;

/// Number of most recently written blocks that a crash leaves torn.
const TORN_BLOCKS: usize = 2;

pub struct Disk {
    capacity: usize,
    bytes_s: f64,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    /// `None` for a torn block, which is in the index but fails its checksum.
    blocks: BTreeMap<BlockName, Option<Block>>,
    /// Oldest first.
    written: VecDeque<BlockName>,
    segments: SegmentCounts,
    cleared_at: u64,
}

impl Disk {
    pub fn new(blocks: u32, bytes_s: f64) -> Self {
        Self { capacity: blocks as usize, bytes_s, contents: Mutex::default() }
    }

    pub fn has(&self, name: &BlockName) -> bool {
        self.lock().blocks.contains_key(name)
    }

    /// A torn block is a miss, and leaves the index.
    pub fn read(&self, name: &BlockName) -> Option<Block> {
        let mut contents = self.lock();
        let block = contents.blocks.get(name)?.clone();
        if block.is_none() {
            contents.written.retain(|other| other != name);
            contents.remove(name);
        }
        block
    }

    pub fn write(&self, name: BlockName, block: Block) {
        let mut contents = self.lock();
        if contents.blocks.insert(name, Some(block)).is_none() {
            contents.written.push_back(name);
            contents.segments.add(name.segment);
            contents.shrink_to(self.capacity);
        }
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
        let Contents { blocks, written, segments, .. } = &mut *self.lock();
        blocks.extend(written.iter().rev().take(TORN_BLOCKS).map(|name| (*name, None)));
        *segments = SegmentCounts::default();
        written.iter().for_each(|name| segments.add(name.segment));
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Contents {
    fn remove(&mut self, name: &BlockName) {
        self.blocks.remove(name);
        self.segments.remove(name.segment);
    }

    fn shrink_to(&mut self, blocks: usize) {
        while self.written.len() > blocks
            && let Some(oldest) = self.written.pop_front()
        {
            self.remove(&oldest);
        }
    }
}

impl DiskIndex for Disk {
    fn contains(&self, names: &[BlockName]) -> Vec<bool> {
        names.iter().map(|name| self.has(name)).collect()
    }

    fn take_changed_segments(&self) -> Vec<(Segment, u32)> {
        self.lock().segments.take_changed()
    }

    fn read_bytes_s(&self) -> f64 {
        self.bytes_s
    }
}
