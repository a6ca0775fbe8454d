//! The debtor's exchanges with creditors, as kernels of the step: one packs the queries into a mailbox, the stream
//! waits at the layer's gate (ready flag), and another merges the partials. A step with remote KV can thus be enqueued
//! whole and captured as a CUDA graph like any other; meanwhile the host only relays messages.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::gpudirect::GpuDirectLayout;
use distkv_compute::device::inbox::{InboxSize, PeerInbox};
use distkv_compute::device::mailbox::{HEADER, LanePort, LaneWords};
use distkv_compute::device::{AttentionShape, DeviceError, LaneRows, Result};
use distkv_kv::rblock::InstanceId;

use super::inbox::{InboxAddresses, MappedInbox};
use crate::api;
use crate::buffer::Buffer;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{GpuMemory, Pinned};
use crate::driver::registered::Registered;
use crate::driver::{Context, Event, Stream};
use crate::element::Element;

/// Threads per thread block of the send and merge kernels.
const THREADS: u32 = 256;
/// Elements that a thread packs at a time.
const VECTOR: usize = 8;

/// The GPU's state for one lane.
struct Lane {
    port: LanePort,
    outbox: InboxAddresses,
    /// Our inbox, in host or GPU memory.
    inbox: InboxAddresses,
    words: Registered,
    _mailboxes: [Registered; 2],
    /// u32 `[1 + rows]`: the number of rows with KV on this creditor, then their indices.
    rows: GpuMemory,
    staging: Pinned,
    uploaded: Event,
    /// The host's copy of `rows`.
    uploaded_rows: Vec<u32>,
    /// Counters of the `send_queries` kernel.
    counts: GpuMemory,
    /// Set once the GPUs are connected directly: the creditor's inbox, and the local inbox that it writes partials to.
    joined: Option<(MappedInbox, InboxAddresses)>,
    /// The current step exchanges directly with the creditor's GPU, through `joined`.
    is_peer_mapped: bool,
}

impl Lane {
    fn peer_mapped(&self) -> Option<&(MappedInbox, InboxAddresses)> {
        self.joined.as_ref().filter(|_| self.is_peer_mapped)
    }

    /// The inbox that receives partials in the current step.
    fn partials(&self) -> InboxAddresses {
        self.peer_mapped().map_or(self.inbox, |(_, inbox)| *inbox)
    }
}

/// All lanes of a debtor, and their kernels.
pub struct Lanes {
    context: Arc<Context>,
    element: Element,
    send: Kernel,
    merge: Kernel,
    wait: Kernel,
    open: BTreeMap<InstanceId, Lane>,
    /// Closed lanes that the GPU may still be using.
    closed: Vec<Lane>,
    /// Lane addresses have changed since the last [`retire`](Self::retire).
    changed: bool,
    /// Cached result of [`supports_capture`](Self::supports_capture).
    can_capture: Option<bool>,
    /// The current half of a split step, which is also its mailbox slot.
    half: Option<u8>,
}

impl Lanes {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, element: Element) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            send: kernels.typed("send_queries", 0)?,
            merge: kernels.typed("merge", 0)?,
            wait: kernels.plain("await_gate", 0)?.with_max_carveout()?,
            open: BTreeMap::new(),
            closed: Vec::new(),
            changed: false,
            can_capture: None,
            half: None,
        })
    }

    /// True if steps with remote KV can be captured as CUDA graphs. Not all drivers can capture `cuStreamWaitValue32`,
    /// so this is probed once on a separate stream.
    pub fn supports_capture(&mut self) -> Result<bool> {
        if let Some(known) = self.can_capture {
            return Ok(known);
        }
        let stream = Stream::for_capture(&self.context)?;
        let word = Pinned::new(&self.context, size_of::<u32>())?;
        stream.begin_capture()?;
        // SAFETY: the captured graph is never launched, so nothing waits or writes.
        let waits =
            unsafe { stream.wait_for_word(word.address(), 1).and_then(|()| stream.write_word(word.address(), 1)) };
        let graph = stream.end_capture();
        let probe = waits.and(graph.map(drop));
        if let Err(error) = &probe {
            tracing::warn!(
                %error,
                "this driver cannot capture stream waits, so steps with remote KV run without CUDA graphs; update it"
            );
        }
        self.can_capture = Some(probe.is_ok());
        Ok(probe.is_ok())
    }

    /// Registers a lane's memory with the GPU.
    pub fn open(&mut self, stream: &Stream, creditor: InstanceId, port: LanePort) -> Result<()> {
        let geometry = *port.outbox.geometry();
        if !geometry.width().is_multiple_of(VECTOR) || !geometry.head_dim.is_multiple_of(4) {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: cannot borrow KV for {} heads of dimension {}: needs multiples of 4 per head and 8 in total",
                geometry.heads, geometry.head_dim
            )));
        }
        assert!(
            geometry.dtype == self.element.query_dtype() && port.inbox.geometry() == &geometry,
            "a lane's mailboxes must have equal geometry and the compute dtype"
        );
        let list = (1 + geometry.max_rows) * size_of::<u32>();
        let register = |memory| Registered::new(&self.context, memory);
        let words = register(port.words.memory())?;
        let [outbox, inbox] = [register(port.outbox.memory())?, register(port.inbox.memory())?];
        let in_gpudirect = |at: fn(&GpuDirectLayout, u8) -> usize| {
            let buffer = port.gpudirect.as_ref()?;
            Some(InboxAddresses::at(buffer.address(at(buffer.size(), 0)) - HEADER as u64, &words))
        };
        let lane = Lane {
            outbox: in_gpudirect(GpuDirectLayout::outbox_at)
                .unwrap_or_else(|| InboxAddresses::on_host(&outbox, &words)),
            inbox: in_gpudirect(GpuDirectLayout::inbox_at).unwrap_or_else(|| InboxAddresses::on_host(&inbox, &words)),
            words,
            _mailboxes: [outbox, inbox],
            rows: GpuMemory::new(&self.context, list, "a lane")?,
            staging: Pinned::new(&self.context, list)?,
            uploaded: Event::new(&self.context, false)?,
            uploaded_rows: Vec::new(),
            counts: GpuMemory::new(&self.context, 2 * size_of::<u32>(), "a lane")?,
            joined: None,
            is_peer_mapped: false,
            port,
        };
        lane.counts.fill(stream, 0)?;
        self.open.insert(creditor, lane);
        Ok(())
    }

    /// From now on, peer-mapped steps write queries directly to the creditor's inbox and signal its device.
    pub fn join(&mut self, creditor: InstanceId, peer: PeerInbox) -> Result<()> {
        let Some(lane) = self.open.get_mut(&creditor) else { return Err(no_lane(creditor)) };
        let layers = lane.port.words.layers();
        let geometry = *lane.port.outbox.geometry();
        let size = InboxSize { layers, geometry, ring: 0 };
        let device_inbox = lane.port.words.device_inbox().map(|inbox| InboxAddresses::on_device(&**inbox, size));
        lane.joined = Some((MappedInbox::new(&self.context, peer, size)?, device_inbox.unwrap_or(lane.inbox)));
        self.changed = true;
        Ok(())
    }

    /// Sets the ready flags (gates) of every lane, which unblocks all waits for creditors.
    pub fn open_all_gates(&self) {
        self.open.values().chain(&self.closed).for_each(|lane| lane.port.words.open_all_gates());
    }

    /// Closes a lane that is lost or idle; its ready flags stay set. [`retire`](Self::retire) frees it.
    pub fn close(&mut self, creditor: InstanceId) {
        self.closed.extend(self.open.remove(&creditor));
    }

    /// Frees closed lanes after waiting for the GPU. Returns true if a lane was closed or joined since the last call,
    /// which invalidates all CUDA graphs.
    pub fn retire(&mut self, stream: &Stream) -> Result<bool> {
        if !self.closed.is_empty() {
            stream.synchronize()?;
            self.closed.clear();
            self.changed = true;
        }
        Ok(std::mem::take(&mut self.changed))
    }

    /// Uploads, for each creditor, the list of rows that have KV there, if the list has changed.
    pub fn begin(&mut self, stream: &Stream, half: Option<u8>, lanes: &[LaneRows<'_>]) -> Result<()> {
        self.half = half;
        for LaneRows { creditor, rows, peer_mapped: near, .. } in lanes {
            let Some(lane) = self.open.get_mut(creditor) else { return Err(no_lane(*creditor)) };
            lane.is_peer_mapped = *near;
            let count = rows.iter().map(ExactSizeIterator::len).sum::<usize>();
            let all = || std::iter::once(count as u32).chain(rows.iter().cloned().flat_map(Range::into_iter));
            if lane.uploaded_rows.iter().copied().eq(all()) {
                continue;
            }
            assert!(
                count <= lane.port.outbox.geometry().max_rows,
                "the step has more rows than the lane's mailbox holds"
            );
            lane.uploaded_rows.clear();
            lane.uploaded_rows.extend(all());
            lane.uploaded.synchronize()?;
            let bytes: &[u8] = bytemuck::cast_slice(&lane.uploaded_rows);
            lane.staging.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
            lane.rows.upload(stream, 0, &lane.staging, 0..bytes.len())?;
            lane.uploaded.record(stream)?;
        }
        Ok(())
    }

    /// Packs a layer's queries for one creditor. `rows` is an upper bound for every CUDA graph replay. In a peer-mapped
    /// step that is being captured, the kernel also opens the creditor's gate (ready flag).
    pub fn send(
        &self,
        stream: &Stream,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        rows: usize,
        qkv: &Buffer,
        capturing: bool,
    ) -> Result<()> {
        let lane = self.lane(creditor)?;
        let geometry = lane.port.outbox.geometry();
        let width = shape.q_width();
        assert!(width <= geometry.width(), "query rows are wider than the mailbox's rows");
        assert!(
            !qkv.is_f32() && qkv.cols() >= width && qkv.cols().is_multiple_of(VECTOR),
            "send_queries: shape or dtype mismatch"
        );
        let peer = lane.peer_mapped().map(|(peer, _)| peer.at);
        let arguments = api::SendQueries {
            qkv: qkv.address(),
            rows: lane.rows.address(),
            out: peer.unwrap_or(lane.outbox).slot(geometry, self.half.map_or(layer, usize::from)),
            sent: lane.words.address(LaneWords::sent_at()),
            counts: lane.counts.address(),
            gate: peer.filter(|_| capturing).map_or(0, |peer| peer.gate(layer)),
            left: lane.words.address(lane.port.words.send_time_at(layer)),
            q_stride: qkv.cols() as u32,
            width: width as u32,
        };
        let max_blocks = 2 * self.context.properties().multiprocessors as usize;
        let runs = rows * width / VECTOR;
        let grid = match runs {
            // A single thread block needs no synchronization with others.
            ..=1024 => Grid::new(1, runs.max(1).next_multiple_of(32) as u32),
            _ => Grid::new(runs.div_ceil(THREADS as usize).min(max_blocks), THREADS),
        };
        // SAFETY: the listed rows belong to the step, which the buffer holds; `begin` checked that they fit the
        // mailbox. The lane keeps the creditor's gates alive, one per layer.
        unsafe { self.send.launch_pdl(stream, grid, &arguments) }
    }

    /// Makes the stream wait until a layer's partials have arrived, then merges them.
    pub fn receive(
        &self,
        stream: &Stream,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        rows: usize,
        o: &Buffer,
        lse: &Buffer,
    ) -> Result<()> {
        let lane = self.lane(creditor)?;
        let gate = lane.partials().gate(layer);
        // SAFETY: the ready flag is set when the partials arrive or the lane is lost, and lives until `retire`.
        unsafe {
            if lane.peer_mapped().is_some() {
                // A spinning warp is safe: `StepLock` keeps kernels that need all SMs from running meanwhile.
                let awaited = api::AwaitGate { gate };
                stream.enqueue_blocking(|| self.wait.launch_pdl(stream, Grid::new(1, 1), &awaited))?;
            } else {
                stream.wait_for_word(gate, 1)?;
            }
        }
        self.merge(stream, shape, creditor, layer, rows, o, lse)?;
        if lane.peer_mapped().is_some() && layer + 1 == lane.port.words.layers() {
            // SAFETY: the address is within the lane's synchronization flags, which are registered with CUDA.
            return unsafe { stream.write_word(lane.words.address(LaneWords::passed_at()), 1) };
        }
        Ok(())
    }

    /// Merges the partials in the inbox without waiting for the layer's ready flag.
    pub fn merge(
        &self,
        stream: &Stream,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        rows: usize,
        o: &Buffer,
        lse: &Buffer,
    ) -> Result<()> {
        let lane = self.lane(creditor)?;
        let inbox = lane.partials();
        let geometry = lane.port.inbox.geometry();
        let fits = shape.heads == geometry.heads && shape.head_dim <= geometry.head_dim;
        assert!(!o.is_f32() && o.cols() == shape.q_width() && fits, "merge: `o` does not match the lane");
        assert!(lse.is_f32() && lse.cols() == geometry.heads, "merge: `lse` does not match the lane");
        let arguments = api::Merge {
            remote_o: inbox.slot(geometry, self.half.map_or(layer, usize::from)),
            rows: lane.rows.address(),
            gate: inbox.gate(layer),
            start_time: lane.words.address(lane.port.words.merge_time_at(layer)),
            o: o.address(),
            lse: lse.address(),
            heads: geometry.heads as u32,
            head_dim: shape.head_dim as u32,
        };
        // No more thread blocks than can be resident at once.
        let max_blocks = 2048 / THREADS as usize * self.context.properties().multiprocessors as usize;
        let blocks = (rows * geometry.heads).div_ceil(THREADS as usize / 32).min(max_blocks);
        // SAFETY: the listed rows belong to the step, which the buffers hold, and their partials fit the mailbox.
        unsafe { self.merge.launch_pdl(stream, Grid::new(blocks, THREADS), &arguments) }
    }

    fn lane(&self, creditor: InstanceId) -> Result<&Lane> {
        self.open.get(&creditor).ok_or_else(|| no_lane(creditor))
    }
}

fn no_lane(creditor: InstanceId) -> DeviceError {
    DeviceError::System(format!("CUDA: no open lane to creditor {creditor}"))
}
