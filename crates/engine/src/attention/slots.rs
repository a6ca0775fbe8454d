//! Sends the contents of a mailbox slot to the other end of a lane. Queries and partials travel in the same way.

use std::sync::Arc;

use distkv_cluster::lane::wire::{SlotHeader, SlotNotify};
use distkv_compute::device::gpudirect::{GpuDirectBuffer, GpuDirectLayout};
use distkv_compute::device::inbox::InboxAllocator;
use distkv_compute::device::mailbox::{HEADER, Mailbox};
use distkv_fabric::{Access, PeerId, RegionId, RemoteKey, Transport, Write};

use super::fallback::{Cause, Fallback};

/// A lane's buffer in GPU memory that the NICs can read and write.
pub(super) struct GpuDirect {
    pub buffer: Arc<GpuDirectBuffer>,
    pub region: RegionId,
    /// The key and the layout of the peer's buffer. Rows bypass host memory only if both ends have one.
    pub peer: Option<(RemoteKey, GpuDirectLayout)>,
}

impl GpuDirect {
    /// Allocates and registers a buffer. Without one, the lane uses host memory.
    pub fn new(
        transport: &mut dyn Transport,
        allocator: Option<&Arc<dyn InboxAllocator>>,
        layout: GpuDirectLayout,
        report: impl FnOnce(Fallback),
    ) -> Option<Self> {
        let allocator = allocator.filter(|_| transport.supports_gpu_memory())?;
        let mut create = || -> anyhow::Result<_> {
            let buffer = Arc::new(GpuDirectBuffer::new(allocator, layout)?);
            Ok(Self { region: transport.register_gpu(buffer.memory(), Access::RemoteWrite)?, buffer, peer: None })
        };
        create().map_err(|error| report(Fallback::new(Cause::NoGpuDirect(transport.name()), error))).ok()
    }

    /// Records the key of the peer's buffer, which has `incoming_kv` bytes for KV before its slots.
    pub fn connect(&mut self, key: RemoteKey, incoming_kv: usize) {
        self.peer = Some((key, GpuDirectLayout { incoming_kv, ..*self.buffer.size() }));
    }
}

/// The sending half of one end of a lane.
pub(super) struct SlotWriter {
    pub peer: PeerId,
    pub outbox_region: RegionId,
    pub gpudirect: Option<GpuDirect>,
}

impl SlotWriter {
    /// The buffer that holds this lane's rows, if they travel from GPU to GPU through the NICs.
    pub fn row_buffer(&self) -> Option<&Arc<GpuDirectBuffer>> {
        self.gpudirect.as_ref().filter(|it| it.peer.is_some()).map(|it| &it.buffer)
    }

    /// Writes a slot of `outbox`, `len` bytes including `header`, to the same slot of the peer's inbox, and notifies
    /// the peer. The header always goes through host memory, because the peer's host reads it.
    pub fn write(
        &self,
        transport: &mut dyn Transport,
        outbox: &Mailbox,
        inbox_key: &RemoteKey,
        notify: SlotNotify,
        header: &SlotHeader,
        mut len: usize,
    ) -> distkv_fabric::Result<()> {
        let (SlotNotify::Query(slot) | SlotNotify::Partial(slot)) = notify;
        let mut write = |(local, from): (RegionId, usize), (remote, to): (&RemoteKey, usize), len: usize, notify| {
            let local_offset = from as u64;
            let remote_offset = to as u64;
            let len = len as u64;
            transport.write(self.peer, Write { local, local_offset, len, remote, remote_offset, notify })
        };
        if let Some(GpuDirect { buffer, region, peer: Some((key, layout)) }) = &self.gpudirect {
            // Writes arrive in order, so the rows are in the peer's GPU before it is notified.
            write((*region, buffer.size().outbox_at(slot)), (key, layout.inbox_at(slot)), len - HEADER, None)?;
            len = HEADER;
        } else if header.peer_mapped {
            // The local GPU has written the rows to the peer's inbox itself.
            len = HEADER;
        }
        outbox.set_header(slot, &header.encode());
        let offset = outbox.geometry().offset(slot);
        write((self.outbox_region, offset), (inbox_key, offset), len, Some(notify.encode()))
    }
}
