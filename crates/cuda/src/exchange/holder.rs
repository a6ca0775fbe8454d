//! A GPU as creditor: MicroAttention of debtors' queries over the rBlocks in its pool, concurrent with the steps of the
//! engine on the same GPU.
//!
//! Queries are read from the pinned receive buffer, and partials are written to pinned memory too. A joined lane, whose
//! debtor's GPU can access our inbox, bypasses the host: all layers of a step are enqueued at once. Each layer waits at
//! a gate (ready flag) that the debtor opens when it has written the layer's queries, and opens the debtor's gate after
//! writing the partials. A relayed lane, whose debtor is on another host, is joined to the creditor's own thread instead,
//! which opens the gates and waits for the partials. Its layers are enqueued one at a time.
//!
//! Streams wait at the gates, not kernels, so no SM is ever held while waiting for a peer. A kernel that needs all SMs
//! at once therefore always gets them eventually.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use distkv_compute::device::gpudirect::GpuDirectBuffer;
use distkv_compute::device::inbox::{InboxAllocator, InboxSize};
use distkv_compute::device::mailbox::LaneWords;
use distkv_compute::device::{
    AttentionShape, DeviceError, DirectEndpoints, HeldStep, HolderKernel, LayerAttention, Result, SlotBody,
};
use distkv_fabric::Memory;
use distkv_kv::exchange::{Joins, QueryDtype};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvShape};

use super::batched_copy::BatchedCopy;
use super::inbox::{CudaInboxAllocator, JoinedInboxes};
use super::responder::{RESPONDER_BYTES, Responder};
use super::sm_reserve::SmReserve;
use super::transfers::TransferQueue;
use crate::attention::options::AttentionOptions;
use crate::attention::paged::AttentionIo;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{KvMemory, Pinned, copy_in};
use crate::driver::queues::SharedStream;
use crate::driver::registered::Registered;
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::{CudaDevice, Feature, api};

/// Polls of the GPU's completion counter between checks for a stream error.
const POLLS: u32 = 1 << 14;
/// Maximum model layers for a direct GPU-to-GPU lane. All launches of a step must fit in the driver's launch queue,
/// because a thread that blocks on a full queue serves no other debtor.
const MAX_LAYERS: usize = 160;

/// The creditor backend for a KV pool in GPU memory.
pub struct CudaHolder {
    // These four come first: fields drop in order, and they wait for their streams before memory is freed.
    responder: Responder,
    /// One for each guest pool, on the stream of `responder`, because changing pools would select the kernels anew.
    guests: Vec<(Weak<KvPool>, Responder)>,
    joined: BTreeMap<u64, Joined>,
    /// Present if imports run in the background.
    imports: Option<TransferQueue>,
    /// The registered host memory of all live lanes.
    registered: Vec<Registered>,
    /// Staging buffer for queries and partials whose dtype differs from the compute dtype.
    converted: Option<Pinned>,
    inboxes: Arc<CudaInboxAllocator>,
    /// The GPU writes `count` here when the partials are ready.
    completed: Pinned,
    count: u32,
    open_gate: Kernel,
    copies: BatchedCopy,
    sm_reserve: Option<Arc<SmReserve>>,
    attention: AttentionOptions,
    /// See [`Feature::DirectExchanges`].
    is_direct: bool,
    /// See [`Feature::LaunchAhead`].
    launches_ahead: bool,
    kernels: Arc<Kernels>,
    context: Arc<Context>,
}

/// A lane whose two devices access each other's inboxes directly.
struct Joined {
    responder: Responder,
    layers: Arc<[LayerAttention]>,
    inboxes: JoinedInboxes,
}

impl Joined {
    /// Enqueues a prepared layer of the uploaded step: a wait at its gate, its attention, and the opening of the peer's
    /// gate. With `closes_first`, this side's gate is closed again before the peer's is opened.
    fn enqueue(&mut self, open_gate: Kernel, layer: usize, pool: &KvPool, closes_first: bool) -> Result<()> {
        let Self { responder, layers, inboxes } = self;
        let attention = &layers[layer];
        let (q, o) = inboxes.addresses(layer);
        let gate = inboxes.inbox.gate(layer);
        let exchange = inboxes.geometry.row_layout(attention.heads.head_dim);
        let lse = o + exchange.bytes(responder.rows()) as u64;
        let arguments = api::OpenGate {
            gate: inboxes.peer.at.gate(layer),
            passed: gate,
            closes_first: closes_first.into(),
            reserved: 0,
        };
        // SAFETY: the lane keeps both sides' gates and mailboxes alive, and they hold these rows. The gate is opened by
        // the debtor or on its behalf, or when the lane closes.
        unsafe {
            responder.stream.wait_for_word(gate, 1)?;
            responder.attend(attention, pool, AttentionIo { q, q_stride: exchange.width, o, lse })?;
            open_gate.launch_pdl(&responder.stream, Grid::new(1, 1), &arguments)
        }
    }
}

impl CudaHolder {
    /// Shares the context and kernels of an existing device.
    pub(crate) fn new(device: &CudaDevice) -> Result<Self> {
        let context = &device.context;
        let kernels = &device.kernels;
        let element = device.options.element;
        let attention = AttentionOptions::of(&device.options).of_creditor(element);
        let stream = Arc::new(Stream::shared(context, SharedStream::Attention)?);
        Ok(Self {
            guests: Vec::new(),
            inboxes: device.new_inbox_allocator(),
            responder: Responder::on(stream, kernels, attention, 0)?.with_reserve(device.sm_reserve.clone()),
            attention,
            is_direct: device.options.features.has(Feature::DirectExchanges),
            launches_ahead: device.options.features.has(Feature::LaunchAhead),
            registered: Vec::new(),
            joined: BTreeMap::new(),
            converted: None,
            completed: Pinned::new(context, size_of::<u32>())?,
            count: 0,
            open_gate: kernels.plain("open_gate", 0)?,
            copies: BatchedCopy::new(kernels)?,
            imports: device.transfer_queue(SharedStream::Imports)?,
            sm_reserve: device.sm_reserve.clone(),
            kernels: kernels.clone(),
            context: context.clone(),
        })
    }

    fn responder_for(&mut self, pool: &Arc<KvPool>) -> Result<&mut Responder> {
        if !pool.is_guest() {
            return Ok(&mut self.responder);
        }
        self.guests.retain(|(pool, _)| pool.strong_count() > 0);
        let known = self.guests.iter().position(|(known, _)| known.as_ptr() == Arc::as_ptr(pool));
        if known.is_none() {
            let element = Element::for_kv(pool.shape().dtype)?;
            let options = self.attention.of_creditor(element);
            let responder = Responder::on(self.responder.stream.clone(), &self.kernels, options, 0)?;
            let responder = responder.with_reserve(self.sm_reserve.clone());
            self.guests.push((Arc::downgrade(pool), responder));
        }
        let index = known.unwrap_or(self.guests.len() - 1);
        Ok(&mut self.guests[index].1)
    }

    /// Waits for the last launch on the common stream.
    fn wait_for_completion(&self) -> Result<()> {
        // SAFETY: the completion counter is pinned and aligned, and the GPU also writes it atomically.
        let word = unsafe { AtomicU32::from_ptr(self.completed.address() as *mut u32) };
        await_signal(&self.responder.stream, || word.load(Ordering::Acquire) == self.count)
    }

    /// Converts the queries to the compute dtype. Returns the staging addresses of the queries and the partials.
    fn convert(
        &mut self,
        element: Element,
        rows: usize,
        shape: &AttentionShape,
        body: &SlotBody<'_>,
    ) -> Result<(u64, u64)> {
        let bytes = rows * shape.q_width() * element.size();
        let all = 2 * bytes + rows * shape.heads * 4;
        if self.converted.as_ref().is_none_or(|memory| memory.bytes().len() < all) {
            self.converted = Some(Pinned::new(&self.context, all.next_power_of_two())?);
        }
        let memory = self.converted.as_mut().expect("allocated above");
        let to = bytemuck::cast_slice_mut::<u8, u16>(&mut memory.bytes_mut()[..bytes]);
        body.dtype.each(body.queries, |i, value| to[i] = element.downcast(value));
        Ok((memory.address(), memory.address() + bytes as u64))
    }

    /// Converts the partials to the debtor's dtype.
    fn convert_back(&self, element: Element, rows: usize, shape: &AttentionShape, body: &mut SlotBody<'_>) {
        let Some(memory) = &self.converted else { return };
        let bytes = rows * shape.q_width() * element.size();
        let (o, lse) = memory.bytes()[bytes..][..bytes + rows * shape.heads * 4].split_at(bytes);
        let values = bytemuck::cast_slice::<u8, u16>(o).iter().map(|&bits| element.upcast(bits));
        let (to, to_lse) = body.partials.split_at_mut(rows * shape.q_width() * body.dtype.size());
        body.dtype.put(to, values);
        to_lse.copy_from_slice(lse);
    }
}

impl Drop for CudaHolder {
    fn drop(&mut self) {
        // Unblock streams that wait for a debtor, because dropping a responder waits for its stream.
        self.joined.values().for_each(|joined| joined.inboxes.words.open_all_gates());
    }
}

impl HolderKernel for CudaHolder {
    fn supports_pool(&self, pool: &KvPool) -> bool {
        pool.device_address().is_some()
    }

    fn scratch_pool(&mut self, shape: KvShape, blocks: u32) -> Result<KvPool> {
        self.context.bind()?;
        let len = shape.block_bytes() * blocks as usize;
        Ok(KvPool::on_device(
            shape,
            Arc::new(KvMemory::new(&self.responder.stream, &self.kernels, len, Arc::default())?),
        ))
    }

    fn register_memory(&mut self, memory: &Arc<Memory>) -> Result<()> {
        self.registered.push(Registered::new(&self.context, memory)?);
        Ok(())
    }

    fn unregister_memory(&mut self, memory: &Arc<Memory>) {
        // Only imports use this memory between calls, and the caller has waited for them.
        self.registered.retain(|registered| !Arc::ptr_eq(registered.memory(), memory));
    }

    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        mut body: SlotBody<'_>,
    ) -> Result<()> {
        let shape = &layer.heads;
        let rows = step.seqs.iter().map(|seq| seq.rows as usize).sum::<usize>();
        let width = shape.q_width();
        assert!(body.queries.len() == rows * width * body.dtype.size(), "query bytes must match the step's rows");
        let element = Element::for_kv(pool.shape().dtype)?;
        let same_dtype = body.dtype == element.query_dtype();
        let (q, o) = match same_dtype {
            true => (body.queries.as_ptr() as u64, body.partials.as_mut_ptr() as u64),
            false => self.convert(element, rows, shape, &body)?,
        };
        self.attend_in_place(layer, pool, step, (q, o))?;
        if !same_dtype {
            self.convert_back(element, rows, shape, &mut body);
        }
        Ok(())
    }

    fn supports_in_place(&self, dtype: QueryDtype) -> bool {
        Element::of_queries(dtype).is_some()
    }

    fn attend_in_place(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        (q, o): (u64, u64),
    ) -> Result<()> {
        self.context.bind()?;
        let element = Element::for_kv(pool.shape().dtype)?;
        let responder = self.responder_for(pool)?;
        responder.upload_step(pool, step)?;
        let rows = responder.rows();
        let width = layer.heads.q_width();
        if !q.is_multiple_of(16) || !o.is_multiple_of(16) {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: mailbox for {rows} rows of {width} elements is not 16-byte aligned"
            )));
        }
        let lse = o + (rows * width * element.size()) as u64;
        responder.attend(layer, pool, AttentionIo { q, q_stride: width, o, lse })?;
        self.count = self.count.wrapping_add(1);
        // SAFETY: the counter is pinned and lives as long as `self`, which waits for the stream before it is dropped.
        unsafe { self.responder.stream.write_word(self.completed.address(), self.count)? };
        self.wait_for_completion()
    }

    fn attend_joined(
        &mut self,
        lane: u64,
        (slot, layer): (usize, &LayerAttention),
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
    ) -> Result<()> {
        let addresses = self.joined.get(&lane).ok_or_else(|| lane_not_joined(lane))?.inboxes.addresses(slot);
        self.attend_in_place(layer, pool, step, addresses)
    }

    fn joins(&self, _: InstanceId) -> Option<Joins> {
        self.is_direct.then_some(Joins::Always)
    }

    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        self.is_direct.then(|| self.inboxes.clone() as _)
    }

    fn join(&mut self, lane: u64, endpoints: DirectEndpoints) -> Result<()> {
        self.context.bind()?;
        let layers = endpoints.layers.clone();
        let geometry = endpoints.geometry;
        let size = InboxSize { layers: endpoints.words.layers(), geometry, ring: 0 };
        let fits = size.layers <= MAX_LAYERS && size.layers == layers.len();
        let Some(element) = Element::of_queries(geometry.dtype).filter(|_| fits) else {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: cannot connect the GPUs directly: unsupported layers or dtype in {size:?}"
            )));
        };
        let options = self.attention.of_creditor(element);
        let responder = Responder::new(&self.context, &self.kernels, options, geometry.max_rows)?;
        let responder = responder.with_reserve(self.sm_reserve.clone());
        self.joined.insert(lane, Joined { responder, layers, inboxes: JoinedInboxes::new(&self.context, endpoints)? });
        Ok(())
    }

    fn enqueue_step(&mut self, lane: u64, pool: &Arc<KvPool>, step: &HeldStep<'_>) -> Result<()> {
        self.context.bind()?;
        let joined = self.joined.get_mut(&lane).ok_or_else(|| lane_not_joined(lane))?;
        joined.responder.upload_step(pool, step)?;
        // Preparing synchronizes the stream, so do it before the stream starts waiting for the debtor.
        joined.layers.iter().try_for_each(|layer| joined.responder.prepare(layer, pool))?;
        let layers = joined.layers.len();
        // After the last layer, the debtor's next step may set our ready flag (gate) again immediately.
        (0..layers).try_for_each(|layer| joined.enqueue(self.open_gate, layer, pool, layer + 1 == layers))
    }

    fn launches_ahead(&self, pool: &KvPool, dtype: QueryDtype) -> bool {
        // The host would have to convert other queries after their arrival.
        self.launches_ahead && Element::for_kv(pool.shape().dtype).is_ok_and(|it| it.query_dtype() == dtype)
    }

    fn join_relayed(
        &mut self,
        lane: u64,
        endpoints: DirectEndpoints,
        gpudirect: Option<Arc<GpuDirectBuffer>>,
    ) -> Result<()> {
        self.inboxes.check_free_memory(RESPONDER_BYTES, "the attention of a lane")?;
        self.join(lane, endpoints)?;
        self.joined.get_mut(&lane).expect("the lane has just been joined").inboxes.gpudirect = gpudirect;
        Ok(())
    }

    fn enqueue_layer(&mut self, lane: u64, layer: usize, pool: &Arc<KvPool>, step: &HeldStep<'_>) -> Result<()> {
        self.context.bind()?;
        let joined = self.joined.get_mut(&lane).ok_or_else(|| lane_not_joined(lane))?;
        joined.responder.upload_step(pool, step)?;
        joined.responder.prepare(&joined.layers[layer], pool)?;
        // Any layer may be the last, because the caller can abandon the step.
        joined.enqueue(self.open_gate, layer, pool, true)
    }

    fn await_layer(&mut self, lane: u64, layer: usize, done: &LaneWords) -> Result<()> {
        let joined = self.joined.get(&lane).ok_or_else(|| lane_not_joined(lane))?;
        await_signal(&joined.responder.stream, || done.pass(layer))
    }

    fn leave(&mut self, lane: u64) {
        let Some(joined) = self.joined.remove(&lane) else { return };
        // This does not block on the debtor, because the caller has set all ready flags (gates).
        if let Err(error) = self.context.bind().and_then(|()| joined.responder.stream.synchronize()) {
            tracing::warn!(%error, "the CUDA stream of a closed lane failed");
        }
    }

    fn import_layer(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: &Memory,
        at: usize,
    ) -> Result<()> {
        self.context.bind()?;
        let bytes = pool.shape().layer_bytes();
        if self.imports.is_some() {
            assert!(at + blocks.len() * bytes <= from.len(), "copy exceeds the source");
            // The GPU accesses registered memory at its host address.
            return self.import_layer_from_device(pool, layer, blocks, from.as_ptr() as u64 + at as u64);
        }
        for (i, &block) in blocks.iter().enumerate() {
            copy_in(&self.responder.stream, block_address(pool, layer, block)?, from, at + i * bytes, bytes)?;
        }
        self.responder.stream.synchronize()
    }

    fn import_layer_from_device(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: u64,
    ) -> Result<()> {
        self.context.bind()?;
        let bytes = pool.shape().layer_bytes();
        let addresses = blocks.iter().map(|&block| block_address(pool, layer, block)).collect::<Result<Vec<_>>>()?;
        let parts = addresses.into_iter().zip((from..).step_by(bytes));
        if let Some(imports) = &mut self.imports {
            return imports.start(parts, bytes);
        }
        self.copies.run(&self.responder.stream, parts, bytes)?;
        self.responder.stream.synchronize()
    }

    fn unfinished_imports(&mut self) -> Result<usize> {
        self.imports.as_mut().map_or(Ok(0), TransferQueue::unfinished)
    }

    fn wait_for_imports(&mut self) -> Result<()> {
        self.imports.as_mut().map_or(Ok(()), TransferQueue::wait)
    }
}

/// Polls a flag that the last launch on `stream` sets. A thread that sleeps on the GPU wakes tens of microseconds late.
fn await_signal(stream: &Stream, is_set: impl Fn() -> bool) -> Result<()> {
    loop {
        for _ in 0..POLLS {
            if is_set() {
                return Ok(());
            }
            std::hint::spin_loop();
        }
        stream.context().bind()?;
        if stream.is_done()? {
            let missing = "CUDA: the creditor's stream finished without signaling its partials";
            return if is_set() { Ok(()) } else { Err(DeviceError::System(missing.into())) };
        }
        std::thread::yield_now();
    }
}

pub(crate) fn lane_not_joined(lane: u64) -> DeviceError {
    DeviceError::System(format!("CUDA: lane {lane} has no direct device connection"))
}

/// The device address of one layer of an rBlock.
fn block_address(pool: &KvPool, layer: usize, block: BlockIndex) -> Result<u64> {
    assert!(layer < pool.shape().layers as usize && block < pool.blocks(), "layer or rBlock is outside the pool");
    let base =
        pool.device_address().ok_or_else(|| DeviceError::Unsupported("CUDA: the KV pool is not on the GPU".into()))?;
    Ok(base + pool.offset(layer, block) as u64)
}
