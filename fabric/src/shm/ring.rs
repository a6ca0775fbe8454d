//! The layout of a link (the shared memory of one shm connection), and all access to it.
//!
//! The peer can write any value at any time, so every access is atomic and callers must validate what they read.
#![allow(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::{Memory, Result};

/// Entries in each direction's ring.
pub(super) const ENTRIES: u32 = 256;
/// Size of a ring entry in bytes: one cache line.
pub(super) const ENTRY: usize = 64;
/// Size in bytes of each direction's byte ring, which holds payloads too long for a ring entry.
pub(super) const BYTES: usize = 256 << 10;

/// Each atomic that one side writes and the other polls gets its own pair of cache lines, because the CPU fetches cache
/// lines in pairs.
const LINE: usize = 128;
const DOORBELLS: usize = 0;
const HEADS: usize = 2 * LINE;
const RINGS: usize = 4096;
const RING: usize = ENTRIES as usize * ENTRY;
const BYTE_RINGS: usize = RINGS + 2 * RING;

/// Size of one connection's shared memory in bytes.
pub(super) const LINK: usize = BYTE_RINGS + 2 * BYTES;

/// A connection's shared memory. Channel 0 runs from the connecting to the accepting side, channel 1 the other way.
#[derive(Clone)]
pub(super) struct LinkMemory(Arc<Memory>);

impl LinkMemory {
    /// Returns `None` if `memory` is smaller than [`LINK`] bytes.
    pub fn new(memory: Arc<Memory>) -> Option<Self> {
        (memory.len() >= LINK).then_some(Self(memory))
    }

    /// The sleep flag of `side`, which is nonzero while that side sleeps; see [`doorbell`](super::doorbell).
    pub fn doorbell(&self, side: usize) -> &AtomicU64 {
        self.word(DOORBELLS + (side & 1) * LINE)
    }

    /// The number of ring entries that the channel's receiver has consumed.
    pub fn head(&self, channel: usize) -> &AtomicU64 {
        self.word(HEADS + (channel & 1) * LINE)
    }

    /// The u64 at position `word` (0 to 7) of a ring entry; `index` wraps around the ring.
    pub fn entry(&self, channel: usize, index: u32, word: usize) -> &AtomicU64 {
        let entry = (index % ENTRIES) as usize * ENTRY + (word & 7) * 8;
        self.word(RINGS + (channel & 1) * RING + entry)
    }

    /// Copies bytes into a channel's byte ring. They must fit between `at` and the end of the ring.
    pub fn write_bytes(&self, channel: usize, at: usize, from: &[u8]) -> Result<()> {
        self.0.write(BYTE_RINGS + (channel & 1) * BYTES + at, from)
    }

    /// Copies bytes out of a channel's byte ring.
    pub fn read_bytes(&self, channel: usize, at: usize, into: &mut [u8]) -> Result<()> {
        self.0.read(BYTE_RINGS + (channel & 1) * BYTES + at, into)
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        debug_assert!(at.is_multiple_of(8) && at + 8 <= LINK);
        // SAFETY: every caller's `at` is a constant plus a masked index, so it is a multiple of 8 and less than LINK,
        // and `new` checked that the memory covers LINK bytes. The mapping is page-aligned and lives as long as `self`.
        // Both processes access the word only atomically.
        unsafe { AtomicU64::from_ptr(self.0.as_ptr().add(at).cast()) }
    }
}
