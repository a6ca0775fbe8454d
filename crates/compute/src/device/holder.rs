//! The creditor's side of DistAttention on a device.

use std::sync::Arc;

use distkv_fabric::Memory;
use distkv_kv::exchange::{Joins, QueryDtype};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvRun, KvShape};

use super::gpudirect::GpuDirectBuffer;
use super::inbox::{InboxAllocator, PeerInbox};
use super::mailbox::{Geometry, LaneWords};
use super::{AttnSeq, DeviceError, LayerAttention, Result};

/// A debtor's step as its creditor sees it: the metadata common to all layers.
#[derive(Clone, Copy, Debug)]
pub struct HeldStep<'a> {
    /// Unique among the steps given to one [`HolderKernel`], which may use it as a cache key.
    pub id: u64,
    /// The debtor's sequences, in row order.
    pub seqs: &'a [AttnSeq],
    /// The sequences' KV in the creditor's pool.
    pub runs: &'a [KvRun],
}

/// The payloads of a query message and of its reply (the partial attention results), without their headers.
pub struct SlotBody<'a> {
    pub dtype: QueryDtype,
    /// `[rows, heads · head_dim]`.
    pub queries: &'a [u8],
    /// Receives the attention output, shaped like `queries`, followed by the log-sum-exp, f32 `[rows, heads]`.
    pub partials: &'a mut [u8],
}

/// The memory through which a creditor's device exchanges queries and partials directly with a debtor's.
pub struct DirectEndpoints {
    /// The layers of the debtor's model.
    pub layers: Arc<[LayerAttention]>,
    pub geometry: Geometry,
    /// Receives queries, unless the debtor has accepted the [device inbox](LaneWords::device_inbox). Already
    /// [registered](HolderKernel::register_memory).
    pub inbox: Arc<Memory>,
    /// The per-layer gates (ready flags) that the debtor sets, unless it has accepted the inbox in GPU memory.
    pub words: Arc<LaneWords>,
    /// The debtor's inbox, which receives partials.
    pub peer_inbox: PeerInbox,
}

/// The attention backend of a creditor, which holds lent rBlocks. Computes the same MicroAttention as
/// [`attention`](super::MixerKernels::attention), for queries received from a debtor.
pub trait HolderKernel: Send {
    /// True if this backend can read KV from `pool`.
    fn supports_pool(&self, pool: &KvPool) -> bool {
        pool.on_host().is_some()
    }

    /// A small pool that this backend can read, for checks.
    fn scratch_pool(&mut self, shape: KvShape, blocks: u32) -> Result<KvPool> {
        KvPool::new(shape, blocks).map_err(|error| DeviceError::System(error.to_string()))
    }

    /// Makes a lane's host memory accessible to the device, until it is [unregistered](Self::unregister_memory).
    fn register_memory(&mut self, memory: &Arc<Memory>) -> Result<()> {
        let _ = memory;
        Ok(())
    }

    fn unregister_memory(&mut self, memory: &Arc<Memory>) {
        let _ = memory;
    }

    /// Computes one layer's partials and waits for them. The caller has checked that the step's sequences are within
    /// the query rows and its KV ranges within the pool.
    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        body: SlotBody<'_>,
    ) -> Result<()>;

    /// True if [`attend_in_place`](Self::attend_in_place) supports queries of `dtype`.
    fn supports_in_place(&self, dtype: QueryDtype) -> bool {
        let _ = dtype;
        false
    }

    /// Like [`micro_attention`](Self::micro_attention), with queries and partials at device addresses.
    fn attend_in_place(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        (queries, partials): (u64, u64),
    ) -> Result<()> {
        let _ = (layer, pool, step);
        Err(DeviceError::System(format!("this backend cannot access device addresses {queries:#x}, {partials:#x}")))
    }

    /// The kinds of steps in which `debtor`'s device may [exchange directly](Self::join) with this one, if any.
    fn joins(&self, debtor: InstanceId) -> Option<Joins> {
        let _ = debtor;
        None
    }

    /// See [`Exchange::inbox_allocator`](super::Exchange::inbox_allocator).
    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        None
    }

    /// Joins a lane, i.e. connects its two devices so that they access each other's mailboxes. `lane` is its id.
    fn join(&mut self, lane: u64, endpoints: DirectEndpoints) -> Result<()> {
        let _ = endpoints;
        Err(DeviceError::Unsupported(format!("lane {lane}: this backend cannot reply directly to a device")))
    }

    /// Like [`micro_attention`](Self::micro_attention), for a joined lane: reads the queries where the debtor's device
    /// wrote them, and writes the partials to the same `slot` of that device's inbox.
    fn attend_joined(
        &mut self,
        lane: u64,
        (slot, layer): (usize, &LayerAttention),
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
    ) -> Result<()> {
        let _ = (layer, pool, step);
        Err(DeviceError::System(format!("lane {lane} has no direct device connection (slot {slot})")))
    }

    /// Enqueues all layers of a step on a direct GPU-to-GPU lane and returns. Each layer runs when its queries arrive.
    fn enqueue_step(&mut self, lane: u64, pool: &Arc<KvPool>, step: &HeldStep<'_>) -> Result<()> {
        let _ = (pool, step);
        Err(DeviceError::System(format!("lane {lane} has no direct device connection")))
    }

    /// True if a lane to `pool` with queries of `dtype` may be [relayed](Self::join_relayed).
    fn launches_ahead(&self, pool: &KvPool, dtype: QueryDtype) -> bool {
        let _ = (pool, dtype);
        false
    }

    /// Like [`join`](Self::join), for a lane whose exchanges the hosts relay. The caller takes the place of the debtor's
    /// device: it opens the gates, and `peer_inbox` is its outbox. If there is a `gpudirect` buffer, the rows are there.
    fn join_relayed(
        &mut self,
        lane: u64,
        endpoints: DirectEndpoints,
        gpudirect: Option<Arc<GpuDirectBuffer>>,
    ) -> Result<()> {
        let _ = (endpoints, gpudirect);
        Err(DeviceError::Unsupported(format!("lane {lane}: this backend cannot wait at a gate")))
    }

    /// Like [`enqueue_step`](Self::enqueue_step), for one layer of a relayed lane. Its previous layer must have finished.
    fn enqueue_layer(&mut self, lane: u64, layer: usize, pool: &Arc<KvPool>, step: &HeldStep<'_>) -> Result<()> {
        let _ = (pool, step);
        Err(DeviceError::System(format!("lane {lane} is not relayed (layer {layer})")))
    }

    /// Waits for an [enqueued layer](Self::enqueue_layer) whose gate has been opened. `done` holds the gates of the
    /// lane's `peer_inbox`.
    fn await_layer(&mut self, lane: u64, layer: usize, done: &LaneWords) -> Result<()> {
        let _ = done;
        Err(DeviceError::System(format!("lane {lane} is not relayed (layer {layer})")))
    }

    /// Undoes [`join`](Self::join). The caller has set all of the lane's ready flags, so that enqueued work can finish.
    fn leave(&mut self, lane: u64) {
        let _ = lane;
    }

    /// Copies one layer of `blocks` into the pool. The debtor wrote them contiguously at offset `at` of `from`, which
    /// is [registered](Self::register_memory). The import may be [unfinished](Self::unfinished_imports) on return.
    fn import_layer(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: &Memory,
        at: usize,
    ) -> Result<()> {
        let bytes = pool.shape().layer_bytes();
        let copy = |(i, &block)| pool.copy_layer_from(layer, block, from, at + i * bytes);
        blocks.iter().enumerate().try_for_each(copy).map_err(|e| DeviceError::System(e.to_string()))
    }

    /// Like [`import_layer`](Self::import_layer), from a device address.
    fn import_layer_from_device(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: u64,
    ) -> Result<()> {
        let _ = (pool, layer, from);
        Err(DeviceError::System(format!("this backend cannot copy {} rBlocks from device memory", blocks.len())))
    }

    /// The number of imports that are still running. They finish in order. Until then, their source must stay unchanged
    /// and registered, and nothing may read their rBlocks.
    fn unfinished_imports(&mut self) -> Result<usize> {
        Ok(0)
    }

    fn wait_for_imports(&mut self) -> Result<()> {
        Ok(())
    }
}
