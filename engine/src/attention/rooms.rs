//! What goes from one device's memory to another's over the network: rows of queries and results,
//! and KV. Each side has a [`Room`], which the adapters reach; who is written to is told through
//! the host's memory, as on any lane, and only after the write.

use std::sync::Arc;

use distkv_fabric::{Access, PeerId, RegionId, RemoteKey, Transport, Write};

use super::fallback::{Cause, Fallback};
use crate::device::gpudirect::{GpuDirectBuffer, GpuDirectLayout};
use crate::device::inbox::InboxAllocator;

/// Our side's, made known to the adapters.
#[derive(Clone)]
pub struct OurRoom {
    /// The room.
    pub room: Arc<GpuDirectBuffer>,
    /// As the transport has it.
    pub region: RegionId,
}

impl OurRoom {
    /// Allocates and registers a GPUDirect buffer. Without one, the lane uses host memory.
    pub fn new(
        transport: &mut dyn Transport,
        maker: Option<&Arc<dyn InboxAllocator>>,
        size: GpuDirectLayout,
        report: impl FnOnce(Fallback),
    ) -> Option<Self> {
        let maker = maker.filter(|_| transport.supports_gpu_memory())?;
        let mut make = || -> Result<_, String> {
            let room = GpuDirectBuffer::new(maker, size).map_err(|e| e.to_string())?;
            let region = transport.register_gpu(room.memory(), Access::RemoteWrite).map_err(|e| e.to_string())?;
            Ok(Self { room: Arc::new(room), region })
        };
        make().map_err(|error| report(Fallback::new(Cause::NoGpuDirect(transport.name()), error))).ok()
    }
}

/// Those of both sides.
pub struct Rooms {
    /// Ours.
    pub ours: OurRoom,
    /// The key of the other.
    pub theirs: RemoteKey,
    /// Its parts.
    pub their_size: GpuDirectLayout,
}

impl Rooms {
    /// Writes the rows of a slot, `len` bytes, to the other side's slot of the same number.
    pub fn write_rows(
        &self,
        transport: &mut dyn Transport,
        peer: PeerId,
        slot: u8,
        len: usize,
    ) -> distkv_fabric::Result<()> {
        self.write(transport, peer, self.ours.room.size().outbox_at(slot), self.their_size.inbox_at(slot), len)
    }

    /// Where in our device an rBlock of `len` bytes is put that goes home to a landing slot.
    pub fn leaving(&self, slot: u8, len: usize) -> u64 {
        self.ours.room.address(self.leaving_at(slot, len))
    }

    /// Writes it there.
    pub fn write_home(
        &self,
        transport: &mut dyn Transport,
        peer: PeerId,
        slot: u8,
        len: usize,
    ) -> distkv_fabric::Result<()> {
        self.write(transport, peer, self.leaving_at(slot, len), slot as usize * len, len)
    }

    fn leaving_at(&self, slot: u8, len: usize) -> usize {
        self.ours.room.size().outgoing_kv_at() + slot as usize * len
    }

    fn write(
        &self,
        transport: &mut dyn Transport,
        peer: PeerId,
        from: usize,
        to: usize,
        len: usize,
    ) -> distkv_fabric::Result<()> {
        let write = Write {
            local: self.ours.region,
            local_offset: from as u64,
            len: len as u64,
            remote: &self.theirs,
            remote_offset: to as u64,
            notify: None,
        };
        transport.write(peer, write)
    }
}
