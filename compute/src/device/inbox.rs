//! Device-resident inboxes. When the GPUs of one host can map each other's memory, a lane's queries, partials and gates
//! are written there directly and bypass host memory.
//!
//! Setup: each side allocates its inbox, offers the file descriptor to the peer, and publishes the key for it in its
//! [`LaneWords`], which the peer has mapped anyway. A peer that imports the inbox acknowledges this in the same words.
//! Each direction falls back to host memory independently if a step of the setup fails, or if the peer is an older
//! release.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use distkv_fabric::GpuRange;
use distkv_fabric::Memory;

use super::Result;
use super::mailbox::{Geometry, LaneWords};
use crate::kv::exchange::SLOTS;

/// Device memory that holds a lane's per-layer gates, then its slots, then (on a creditor) the ring for incoming KV.
pub trait DeviceInbox: Send + Sync {
    /// Base address on this process's device.
    fn address(&self) -> u64;

    /// The file descriptor by which another process imports the inbox; `None` if this inbox is itself imported.
    fn file(&self) -> Option<BorrowedFd<'_>>;

    /// Opens all gates, even while the device is waiting at one.
    fn open_gates(&self);
}

/// Allocates device memory that other devices or NICs can access.
pub trait InboxAllocator: Send + Sync {
    /// Allocates a local inbox for a peer to write to, with all gates closed.
    fn allocate(&self, size: InboxSize) -> Result<Arc<dyn DeviceInbox>>;

    /// Maps a peer's inbox from its file descriptor.
    fn import(&self, file: OwnedFd, size: InboxSize) -> Result<Arc<dyn DeviceInbox>>;

    /// Allocates the memory of a [`GpuDirectBuffer`](super::gpudirect::GpuDirectBuffer), for registration with a NIC.
    fn allocate_gpudirect(&self, bytes: usize) -> Result<Arc<dyn GpuRange>>;

    /// Makes completed NIC writes to such memory visible to the device.
    fn flush_nic_writes(&self) -> Result<()>;
}

/// The layout of a device-resident inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboxSize {
    /// Number of gates, one per layer.
    pub layers: usize,
    pub geometry: Geometry,
    /// Size of the KV ring in bytes.
    pub ring: usize,
}

impl InboxSize {
    /// Offset of the slots, page-aligned.
    pub const fn slots_at(&self) -> usize {
        (self.layers * size_of::<u32>()).next_multiple_of(4096)
    }

    /// Offset of the KV ring, page-aligned.
    pub const fn ring_at(&self) -> usize {
        self.slots_at() + SLOTS * self.geometry.stride()
    }

    pub const fn bytes(&self) -> usize {
        self.ring_at() + self.ring
    }
}

/// The inbox and gates at the other end of a lane.
#[derive(Clone)]
pub enum PeerInbox {
    Host {
        slots: Arc<Memory>,
        /// The peer's [`LaneWords`]; only the gates are used.
        words: Arc<Memory>,
    },
    Device(Arc<dyn DeviceInbox>),
}

impl PeerInbox {
    /// True if the inbox is large enough for the slots and gates of `size`.
    pub fn fits(&self, size: InboxSize) -> bool {
        match self {
            Self::Host { slots, words } => {
                slots.len() >= SLOTS * size.geometry.stride() && LaneWords::has_gates_for(words, size.layers)
            }
            // Importing a smaller inbox would have failed.
            Self::Device(_) => true,
        }
    }
}
