//! Opens and closes a creditor's lanes: their buffers, and the fastest path that both GPUs support.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use distkv_cluster::lane::creditor::{LoanGuard, NoLane, ValidHello};
use distkv_cluster::lane::error::Refusal;
use distkv_cluster::lane::wire::{Accept, LaneMessage, MAX_RING_SLOTS};
use distkv_compute::device::gpudirect::GpuDirectLayout;
use distkv_compute::device::inbox::InboxSize;
use distkv_compute::device::mailbox::{Geometry, LaneWords, Mailbox};
use distkv_compute::device::{DeviceError, DirectEndpoints};
use distkv_fabric::{Access, Memory, PeerId, RegionId, RemoteKey, WriteGuard};
use distkv_kv::exchange::Joins;
use distkv_kv::pool::KvPool;

use super::{Creditor, CreditorEnd, NO_QUEUE};
use crate::attention::fallback::{Cause, Fallback};
use crate::attention::peer_mapping::{self, Imported, Mapping};
use crate::attention::slots::{GpuDirect, SlotWriter};
use crate::unused;

/// The size of a staging ring, unless that would be fewer than [`MIN_RING_SLOTS`] or more than [`MAX_RING_SLOTS`].
const RING_BYTES: usize = 32 << 20;
const MIN_RING_SLOTS: usize = 16;

/// The slots of a staging ring, each for one layer of one rBlock.
pub fn ring_slots(layer_bytes: usize) -> usize {
    (RING_BYTES / layer_bytes).clamp(MIN_RING_SLOTS, MAX_RING_SLOTS)
}

/// The staging ring through which a debtor's KV reaches a guest pool, or a pool on a GPU.
pub(super) struct Ring {
    pub bytes: usize,
    /// The ring in host memory, unless the lane has a GPUDirect buffer.
    pub host: Option<Arc<Memory>>,
    /// The address of the ring in GPU memory, if the debtor writes there: in the GPUDirect buffer or the mapped inbox.
    pub device: Option<u64>,
}

/// What a lane needs for direct exchanges between two GPUs on one host.
pub(super) struct DirectPath {
    /// The flags through which the debtor's GPU signals this one.
    words: Arc<LaneWords>,
    /// Opens the debtor's flags.
    debtor_key: RemoteKey,
    /// The layout of this GPU's inbox.
    size: InboxSize,
    /// The kinds of steps that may use the path.
    joins: Joins,
    /// The debtor's inbox.
    imported: Imported,
}

/// Lets a transport check each of a debtor's writes before it reaches the pool.
struct Guard(LoanGuard);

impl WriteGuard for Guard {
    fn may_write(&self, hello: &[u8], offset: u64, len: u64) -> bool {
        self.0.admits(hello, offset, len)
    }
}

impl Creditor {
    pub(super) fn handle_hello(&mut self, peer: PeerId, hello: &[u8]) {
        if let Some(accepted) = self.echo.handle_hello(&mut *self.transport, peer, hello) {
            return self.check_sent(peer, accepted);
        }
        let opened = self.lanes.check_hello(hello).and_then(|valid| self.open(peer, valid).map_err(NoLane::Refused));
        if let Err(NoLane::Refused(refusal)) = &opened {
            self.stats.refused.fetch_add(1, Relaxed);
            tracing::warn!(reason = %refusal, "refused a lane");
        }
        self.reply(peer, &opened.map_or_else(LaneMessage::from, LaneMessage::Accept));
    }

    pub(super) fn open(&mut self, peer: PeerId, valid: ValidHello) -> Result<Accept, Refusal> {
        if !self.kernel.supports_pool(&valid.pool) {
            return Err(Refusal::PoolOnGpu);
        }
        if valid.pool.is_guest() && valid.pool.on_host().is_none() {
            self.check_shape(&valid.hello)?;
        }
        let (link, accept) = self.allocate(peer, &valid).map_err(Refusal::io)?;
        for (earlier, link) in self.lanes.open(peer, valid, link) {
            self.transport.disconnect(earlier);
            self.release(earlier, &link);
        }
        if let Some(lane) = self.lanes.lane(peer).filter(|lane| lane.link.ring.is_some()) {
            lane.require_stores();
        }
        self.start_relaying(peer);
        Ok(accept)
    }

    /// Allocates a lane's buffers, and returns them with the reply that describes them to the debtor.
    fn allocate(
        &mut self,
        peer: PeerId,
        ValidHello { hello, pool, first_layer }: &ValidHello,
    ) -> anyhow::Result<(CreditorEnd, Accept)> {
        let layers = hello.attention();
        let allocator = self.kernel.inbox_allocator();
        let mut regions = Vec::new();
        let geometry = Geometry::of(&layers, hello.max_rows as usize, hello.queries);
        let inbox = Mailbox::new(geometry)?;
        let outbox = Mailbox::new(geometry)?;
        let inbox_region = self.register(inbox.memory(), Access::RemoteWrite, &mut regions)?;
        let outbox_region = self.register(outbox.memory(), Access::LocalOnly, &mut regions)?;

        // The debtor writes KV directly into a pool in host memory, and otherwise into a staging ring. A guest pool has a
        // ring too, because its memory holds other models' KV. If the transport writes to a GPU only from a GPU, the ring
        // is in the same kind of memory as the rows.
        let layer_bytes = pool.shape().layer_bytes();
        let slots = if pool.on_host().is_some() && !pool.is_guest() { 0 } else { ring_slots(layer_bytes) };
        let bytes = slots * layer_bytes;
        let log = |fallback: Fallback| fallback.log();
        let layout = GpuDirectLayout { geometry, incoming_kv: bytes };
        let has_gpu_rows = hello.device_key.is_some() && self.kernel.supports_in_place(geometry.dtype);
        let is_ring_on_gpu = slots > 0 && (has_gpu_rows || self.transport.writes_between_gpu_and_host());
        let inboxes = allocator.as_ref().filter(|_| is_ring_on_gpu && self.has_gpu_path(peer));
        let mut gpudirect = GpuDirect::new(&mut *self.transport, inboxes, layout, log);
        // A transport knows its GPU only from the first registration on.
        if let Some(unusable) = gpudirect.take_if(|_| !self.has_gpu_path(peer)) {
            self.transport.deregister(unusable.region)?;
        }
        let (ring, pool_key) = if let Some(GpuDirect { buffer, region, .. }) = &gpudirect {
            regions.push(*region);
            (Some(Ring { bytes, host: None, device: Some(buffer.address(0)) }), self.transport.remote_key(*region)?)
        } else if slots > 0 {
            let memory = Memory::new(bytes)?;
            let region = self.register(&memory, Access::RemoteWrite, &mut regions)?;
            (Some(Ring { bytes, host: Some(memory), device: None }), self.transport.remote_key(region)?)
        } else {
            (None, self.export_pool(pool)?)
        };

        // Rows bypass host memory only if the debtor has offered that too.
        let mut direct = None;
        let mut device_region = None;
        // With sparse attention the hosts take part in every exchange.
        let joins = self.kernel.joins(hello.debtor).filter(|_| self.transport.shares_memory() && hello.top_k.is_none());
        match (hello.device_key.clone().map(RemoteKey::from), joins, &mut gpudirect) {
            (Some(debtor_key), Some(joins), _) => {
                let words = Arc::new(LaneWords::new(layers.len())?);
                let size = InboxSize { layers: layers.len(), geometry, ring: bytes };
                regions.extend(
                    allocator.and_then(|it| peer_mapping::offer(&mut *self.transport, &*it, &words, size, log)),
                );
                device_region = Some(self.transport.register(words.memory(), Access::RemoteWrite)?);
                regions.extend(device_region);
                direct = Some(DirectPath { words, debtor_key, size, joins, imported: None });
                self.offered.push(peer);
            }
            (Some(debtor_key), None, Some(gpudirect)) if has_gpu_rows => {
                gpudirect.connect(debtor_key, 0);
                device_region = Some(gpudirect.region);
            }
            _ => {}
        }

        let accept = Accept {
            query_key: self.transport.remote_key(inbox_region)?.into(),
            pool_key: pool_key.into(),
            blocks: pool.blocks(),
            ring_slots: slots as u32,
            device_key: device_region.map(|region| self.transport.remote_key(region)).transpose()?.map(Into::into),
            first_layer: *first_layer,
        };
        let writer = SlotWriter { peer, outbox_region, gpudirect };
        let partial_key = hello.partial_key.clone().into();
        Ok((CreditorEnd { inbox, outbox, writer, partial_key, plan_id: 0, ring, direct, regions }, accept))
    }

    /// False, for example, if the debtor is on another rail, and has reached a port that is too far from this GPU.
    fn has_gpu_path(&self, peer: PeerId) -> bool {
        let log = |error| Fallback::new(Cause::NoGpuDirect(self.transport.name()), error).log();
        self.transport.check_gpu_path(peer).map_err(log).is_ok()
    }

    /// Makes host memory accessible to both the device and the transport.
    fn register(
        &mut self,
        memory: &Arc<Memory>,
        access: Access,
        regions: &mut Vec<RegionId>,
    ) -> anyhow::Result<RegionId> {
        self.kernel.register_memory(memory)?;
        Ok(self.transport.register(memory, access).inspect(|region| regions.push(*region))?)
    }

    /// The key with which debtors write into their reserved blocks of `pool`.
    fn export_pool(&mut self, pool: &Arc<KvPool>) -> distkv_fabric::Result<RemoteKey> {
        if let Some(key) = &self.exported {
            return Ok(key.clone());
        }
        let region =
            self.transport.register(pool.memory(), Access::Guarded(Arc::new(Guard(self.lanes.guard(pool)))))?;
        let key = self.transport.remote_key(region)?;
        self.exported = Some(key.clone());
        Ok(key)
    }

    /// Checks the tokens that debtors have written to this GPU's inboxes.
    pub(super) fn check_claims(&mut self) {
        self.offered.retain(|peer| {
            let direct = self.lanes.lane(*peer).and_then(|lane| lane.link.direct.as_ref());
            direct.is_some_and(|direct| direct.words.check_claim().is_none())
        });
    }

    /// The debtor's GPU has mapped this one's inbox, and from now on copies KV into the staging ring there.
    pub(super) fn handle_mapped(&mut self, peer: PeerId) {
        let Some(CreditorEnd { direct: Some(direct), ring, .. }) = self.lanes.lane(peer).map(|lane| &mut lane.link)
        else {
            return self.close(peer, &Refusal::Violation("a mapping that was not offered"));
        };
        self.offered.retain(|offered| *offered != peer);
        if let Some(ring) = ring {
            ring.device = direct.words.device_inbox().map(|inbox| inbox.address() + direct.size.ring_at() as u64);
        }
        self.map_debtor_inbox(peer);
    }

    /// Maps the inbox of a debtor that has mapped this creditor's. The two GPUs can then exchange rows directly.
    pub(super) fn map_debtor_inbox(&mut self, peer: PeerId) {
        let Some(lane) = self.lanes.lane(peer) else { return };
        let layers = lane.layers().clone();
        let CreditorEnd { inbox, partial_key, direct: Some(direct), .. } = &mut lane.link else { return };
        let keys = [&*partial_key, &direct.debtor_key];
        let size = InboxSize { ring: 0, ..direct.size };
        let allocator = self.kernel.inbox_allocator();
        let peer_inbox = match peer_mapping::map(
            &mut *self.transport,
            peer,
            keys,
            allocator.as_ref(),
            &mut direct.imported,
            size,
            |f| f.log(),
        ) {
            Mapping::Mapped(peer_inbox) => peer_inbox,
            Mapping::Pending => return self.mapping.push(peer),
            Mapping::Failed => return,
        };
        let inbox = inbox.memory().clone();
        let words = direct.words.clone();
        let reply = if direct.joins == Joins::Prompts { LaneMessage::MappedForPrefill } else { LaneMessage::Mapped };
        match self.kernel.join(peer.0, DirectEndpoints { layers, geometry: size.geometry, inbox, words, peer_inbox }) {
            Ok(()) => self.reply(peer, &reply),
            Err(DeviceError::NoQueue(_)) => unused::report("direct-exchanges for further lanes", NO_QUEUE),
            Err(error) => Fallback::new(Cause::NoDirectExchange, error).log(),
        }
    }

    /// Frees everything that belongs to a connection that has ended.
    pub(super) fn remove(&mut self, peer: PeerId) {
        self.echo.remove(peer);
        if let Some(link) = self.lanes.close(peer) {
            self.release(peer, &link);
        }
    }

    fn release(&mut self, peer: PeerId, link: &CreditorEnd) {
        self.stop_relaying(peer);
        self.abandon_stores(peer);
        if let Some(direct) = &link.direct {
            // Layers that are enqueued on the GPU must be able to finish without their queries.
            direct.words.open_all_gates();
            self.kernel.leave(peer.0);
        }
        link.regions.iter().for_each(|region| drop(self.transport.deregister(*region)));
        let ring = link.ring.as_ref().and_then(|ring| ring.host.as_ref());
        [link.inbox.memory(), link.outbox.memory()]
            .into_iter()
            .chain(ring)
            .for_each(|it| self.kernel.unregister_memory(it));
    }
}
