//! Inboxes (receive buffers) in GPU memory. When the GPUs of one host can map each other's memory, queries, partials
//! and gates (per-layer ready flags) are written there directly and bypass host memory.
//!
//! Setup: each side allocates its inbox, offers the file descriptor to the peer, and publishes the key for it in its
//! [`LaneWords`], which the peer has mapped anyway. The peer imports the inbox and *proves* the mapping: it writes a random
//! token through it, and the owner reads the token back. That is necessary because a host with an IOMMU may drop writes
//! between GPUs without any error. The token, the owner's verdict and the peer's acceptance travel in the same words.
//! Each direction falls back to host memory independently if a step of the setup fails.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use distkv_fabric::GpuRange;
use distkv_fabric::Memory;
use distkv_kv::exchange::SLOTS;

use super::Result;
use super::mailbox::{Geometry, LaneWords};

/// GPU memory with a lane's per-layer gates (ready flags), message slots and, on a creditor, a ring buffer for KV.
pub trait DeviceInbox: Send + Sync {
    /// Base address on this process's device.
    fn address(&self) -> u64;

    /// The file descriptor by which another process imports the inbox; `None` if this inbox is itself imported.
    fn file(&self) -> Option<BorrowedFd<'_>>;

    /// Opens all gates (sets every layer's ready flag), even while the device is waiting for one.
    fn open_gates(&self);

    /// Writes `token` to the first gate of an imported inbox that is not in use yet, and waits for the write.
    fn write_token(&self, token: u32) -> Result<()>;

    /// Reads the first gate of a local inbox that is not in use yet, and closes it.
    fn take_token(&self) -> Result<u32>;
}

/// Allocates device memory that other devices or NICs can access.
pub trait InboxAllocator: Send + Sync {
    /// Allocates a local inbox for a peer to write to, with all gates (ready flags) closed.
    fn allocate(&self, size: InboxSize) -> Result<Arc<dyn DeviceInbox>>;

    /// Maps a peer's inbox from its file descriptor.
    fn import(&self, file: OwnedFd, size: InboxSize) -> Result<Arc<dyn DeviceInbox>>;

    /// Allocates the memory of a [`GpuDirectBuffer`](super::gpudirect::GpuDirectBuffer), for registration with a NIC.
    fn allocate_gpudirect(&self, bytes: usize) -> Result<Arc<dyn GpuRange>>;

    /// Makes completed NIC writes to GPUDirect buffers visible to the device.
    fn flush_nic_writes(&self) -> Result<()>;
}

/// The layout of a device-resident inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboxSize {
    /// Number of model layers; each has one gate (ready flag).
    pub layers: usize,
    pub geometry: Geometry,
    /// Size of the KV ring in bytes.
    pub ring: usize,
}

impl InboxSize {
    /// Offset of the message slots in the inbox, page-aligned.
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

/// The peer's receive buffer and its gates (per-layer ready flags).
#[derive(Clone)]
pub enum PeerInbox {
    Host {
        slots: Arc<Memory>,
        /// The peer's synchronization flags, of which only the per-layer gates are used.
        words: Arc<Memory>,
    },
    Device(Arc<dyn DeviceInbox>),
}

impl PeerInbox {
    /// True if the peer's inbox is at least as large as the layout `size` requires.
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
