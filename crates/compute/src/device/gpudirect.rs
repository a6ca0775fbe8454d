//! The GPUDirect RDMA buffer of a lane (debtor-creditor connection). Between hosts, queries, partials and KV move from
//! GPU memory to GPU memory. Host threads post the writes and poll the completions; no payload enters host memory.
//!
//! Each side allocates a buffer and sends its remote key to the other. Both use the same layout, so each knows the
//! other's offsets. Slot headers stay in the host [mailboxes](super::mailbox), because the host reads them.

use std::sync::Arc;

use distkv_fabric::GpuRange;
use distkv_kv::exchange::SLOTS;

use super::Result;
use super::inbox::InboxAllocator;
use super::mailbox::{Geometry, HEADER};

/// The layout of a [`GpuDirectBuffer`]: incoming KV (at offset 0), inbox slots and outbox slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuDirectLayout {
    pub geometry: Geometry,
    /// Size of the area for incoming KV, in bytes.
    pub incoming_kv: usize,
}

impl GpuDirectLayout {
    /// Offset of the payload of an inbox slot.
    pub const fn inbox_at(&self, slot: u8) -> usize {
        self.incoming_kv.next_multiple_of(4096) + self.geometry.offset(slot) + HEADER
    }

    /// Offset of the payload of an outbox slot.
    pub const fn outbox_at(&self, slot: u8) -> usize {
        self.inbox_at(slot) + SLOTS * self.geometry.stride()
    }

    pub const fn bytes(&self) -> usize {
        self.outbox_at(0) - HEADER + SLOTS * self.geometry.stride()
    }
}

/// A lane's buffer in the local device's memory.
pub struct GpuDirectBuffer {
    memory: Arc<dyn GpuRange>,
    allocator: Arc<dyn InboxAllocator>,
    size: GpuDirectLayout,
}

impl GpuDirectBuffer {
    pub fn new(allocator: &Arc<dyn InboxAllocator>, size: GpuDirectLayout) -> Result<Self> {
        Ok(Self { memory: allocator.allocate_gpudirect(size.bytes())?, allocator: allocator.clone(), size })
    }

    /// The memory, for registration with a NIC.
    pub fn memory(&self) -> &Arc<dyn GpuRange> {
        &self.memory
    }

    pub fn size(&self) -> &GpuDirectLayout {
        &self.size
    }

    /// The device address of offset `at`.
    pub fn address(&self, at: usize) -> u64 {
        assert!(at < self.size.bytes(), "offset is outside the GPUDirect buffer");
        self.memory.device_address() + at as u64
    }

    /// Makes completed NIC writes to this buffer visible to the device.
    pub fn flush_nic_writes(&self) -> Result<()> {
        self.allocator.flush_nic_writes()
    }
}

#[cfg(test)]
mod tests {
    use distkv_kv::exchange::QueryDtype;

    use super::*;

    #[test]
    fn regions_are_disjoint_and_aligned() {
        let geometry = Geometry { heads: 4, head_dim: 8, max_rows: 3, dtype: QueryDtype::Bf16 };
        let size = GpuDirectLayout { geometry, incoming_kv: 100 };
        let rows = geometry.partial_bytes(geometry.max_rows) - HEADER;
        let parts = [(0, size.incoming_kv)].into_iter();
        let parts = parts.chain((0..SLOTS as u8).map(|slot| (size.inbox_at(slot), rows)));
        let parts = parts.chain((0..SLOTS as u8).map(|slot| (size.outbox_at(slot), rows)));
        let parts: Vec<_> = parts.chain([(size.bytes(), 0)]).collect();
        assert!(parts.windows(2).all(|two| two[0].0 + two[0].1 <= two[1].0), "{parts:?}");
        assert!(parts.iter().all(|(at, _)| at.is_multiple_of(16)), "{parts:?}");
    }
}
