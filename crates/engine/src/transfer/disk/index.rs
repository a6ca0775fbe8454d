//! The in-memory index from block names to their places in packs.

use std::collections::{HashMap, HashSet};

use distkv_kv::name::{BlockHash, BlockName, Segment, SegmentCounts};
use distkv_kv::rblock::KvShape;

use super::format::Header;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub pack: u64,
    pub offset: u64,
    pub checksum: u32,
    /// The name as stored, which the checksum covers.
    pub name: BlockName,
}

#[derive(Default)]
pub struct Index {
    /// Never empty. A block has several locations if ranks wrote it at the same time, or if it was rewritten after
    /// corruption.
    blocks: HashMap<BlockHash, Vec<Location>>,
    packs: HashMap<u64, (KvShape, Vec<BlockHash>)>,
    /// Counts the segment of each block's first location.
    segments: SegmentCounts,
    /// Packs that were used since the last [`take_used`](Self::take_used).
    used: HashSet<u64>,
}

impl Index {
    pub fn len(&self) -> usize {
        self.blocks.len()
    }

    pub fn contains(&self, hash: &BlockHash) -> bool {
        self.blocks.contains_key(hash)
    }

    /// Finds a block of this shape, and marks its pack as used.
    pub fn find(&mut self, hash: &BlockHash, shape: &KvShape) -> Option<Location> {
        let location = *self.blocks.get(hash)?.iter().find(|location| self.packs[&location.pack].0 == *shape)?;
        self.used.insert(location.pack);
        Some(location)
    }

    /// Adds the blocks that end within the file's `bytes`, and returns how many do not.
    pub fn add_pack(&mut self, pack: u64, header: &Header, bytes: u64) -> usize {
        self.remove_pack(pack);
        let mut hashes = Vec::new();
        for (position, entry) in header.entries.iter().enumerate().take_while(|(i, _)| header.offset(i + 1) <= bytes) {
            let locations = self.blocks.entry(entry.name.hash).or_insert_with(|| {
                self.segments.add(entry.name.segment);
                Vec::with_capacity(1)
            });
            locations.push(Location {
                pack,
                offset: header.offset(position),
                checksum: entry.checksum,
                name: entry.name,
            });
            hashes.push(entry.name.hash);
        }
        let missing = header.entries.len() - hashes.len();
        self.packs.insert(pack, (header.shape, hashes));
        missing
    }

    pub fn remove_pack(&mut self, pack: u64) {
        for hash in self.packs.remove(&pack).map_or_else(Vec::new, |(_, hashes)| hashes) {
            self.remove_block(&hash, pack);
        }
    }

    /// Forgets the copy of a block in `pack`.
    pub fn remove_block(&mut self, hash: &BlockHash, pack: u64) {
        let Some(locations) = self.blocks.get_mut(hash) else { return };
        self.segments.remove(locations[0].name.segment);
        locations.retain(|location| location.pack != pack);
        match locations.first() {
            Some(first) => self.segments.add(first.name.segment),
            None => drop(self.blocks.remove(hash)),
        }
    }

    pub fn clear(&mut self) {
        for (_, locations) in self.blocks.drain() {
            self.segments.remove(locations[0].name.segment);
        }
        self.packs.clear();
    }

    pub fn take_used(&mut self) -> HashSet<u64> {
        std::mem::take(&mut self.used)
    }

    pub fn take_changed_segments(&mut self) -> Vec<(Segment, u32)> {
        self.segments.take_changed()
    }
}
