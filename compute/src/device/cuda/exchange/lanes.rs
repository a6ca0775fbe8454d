//! The debtor's exchanges with creditors, as kernels of the step: one packs the queries into a mailbox, the stream
//! waits at the layer's gate, and another merges the partials. A step with remote KV can thus be enqueued whole and
//! captured as a CUDA graph like any other; meanwhile the host only relays messages.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::inbox::{Gated, Held};
use crate::device::cuda::api;
use crate::device::cuda::buffer::Buffer;
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::{GpuMemory, Pinned, Reached};
use crate::device::cuda::driver::{Context, Event, Stream};
use crate::device::cuda::element::Element;
use crate::device::inbox::{InboxSize, PeerInbox};
use crate::device::mailbox::{HEADER, LanePort, LaneWords};
use crate::device::room::RoomSize;
use crate::device::{AttentionShape, DeviceError, LaneRows, Result};
use crate::kv::rblock::InstanceId;

/// Threads per thread block of the send and merge kernels.
const THREADS: u32 = 256;
/// Elements that a thread packs at a time.
const WIDE: usize = 8;

/// The GPU's state for one lane.
struct Lane {
    port: LanePort,
    outbox: Gated,
    /// Our inbox, in host or GPU memory.
    inbox: Gated,
    words: Reached,
    _mailboxes: [Reached; 2],
    /// u32 `[1 + rows]`: the number of rows with KV on this creditor, then their indices.
    rows: GpuMemory,
    staging: Pinned,
    uploaded: Event,
    /// The host's copy of `rows`.
    known: Vec<u32>,
    /// Counters of the `send_queries` kernel.
    counts: GpuMemory,
    /// Set once the lane is joined: the creditor's inbox, and the inbox that receives partials in peer-mapped steps.
    joined: Option<(Held, Gated)>,
    /// The current step uses `joined`.
    is_near: bool,
}

impl Lane {
    fn near(&self) -> Option<&(Held, Gated)> {
        self.joined.as_ref().filter(|_| self.is_near)
    }

    /// The inbox that receives partials in the current step.
    fn partials(&self) -> Gated {
        self.near().map_or(self.inbox, |(_, near)| *near)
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
    moved: bool,
    /// Cached result of [`supports_capture`](Self::supports_capture).
    recorded: Option<bool>,
}

impl Lanes {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, element: Element) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            send: kernels.typed("send_queries", 0)?,
            merge: kernels.typed("merge", 0)?,
            wait: kernels.plain("await_gate", 0)?.beside_others()?,
            open: BTreeMap::new(),
            closed: Vec::new(),
            moved: false,
            recorded: None,
        })
    }

    /// True if steps with remote KV can be captured as CUDA graphs. Not all drivers can capture a stream's wait on a
    /// word, so this is probed once on a separate stream.
    pub fn can_be_recorded(&mut self) -> Result<bool> {
        if let Some(known) = self.recorded {
            return Ok(known);
        }
        let (stream, word) = (Stream::new(&self.context, false)?, Pinned::new(&self.context, size_of::<u32>())?);
        stream.begin_capture()?;
        // SAFETY: the captured graph is never launched, so nothing waits or writes.
        let waits =
            unsafe { stream.wait_for_word(word.address(), 1).and_then(|()| stream.write_word(word.address(), 1)) };
        let graph = stream.end_capture();
        let tried = waits.and(graph.map(drop));
        if let Err(error) = &tried {
            tracing::info!(%error, "steps with remote KV run without CUDA graphs");
        }
        self.recorded = Some(tried.is_ok());
        Ok(tried.is_ok())
    }

    /// Registers a lane's memory with the GPU.
    pub fn open(&mut self, stream: &Stream, creditor: InstanceId, port: LanePort) -> Result<()> {
        let geometry = *port.outbox.geometry();
        if !geometry.width().is_multiple_of(WIDE) || !geometry.head_dim.is_multiple_of(4) {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: remote KV with {} heads of dimension {}; the dimension must be a multiple of 4, the total of 8",
                geometry.heads, geometry.head_dim
            )));
        }
        assert!(
            geometry.dtype == self.element.query_dtype() && port.inbox.geometry() == &geometry,
            "a lane's mailboxes must have equal geometry and the compute dtype"
        );
        let list = (1 + geometry.max_rows) * size_of::<u32>();
        let reach = |memory| Reached::new(&self.context, memory);
        let words = reach(port.words.memory())?;
        let [outbox, inbox] = [reach(port.outbox.memory())?, reach(port.inbox.memory())?];
        let in_room = |at: fn(&RoomSize, u8) -> usize| {
            let room = port.room.as_ref()?;
            Some(Gated::at(room.address(at(room.size(), 0)) - HEADER as u64, &words))
        };
        let lane = Lane {
            outbox: in_room(RoomSize::outbox_at).unwrap_or_else(|| Gated::on_host(&outbox, &words)),
            inbox: in_room(RoomSize::inbox_at).unwrap_or_else(|| Gated::on_host(&inbox, &words)),
            words,
            _mailboxes: [outbox, inbox],
            rows: GpuMemory::new(&self.context, list, "a lane")?,
            staging: Pinned::new(&self.context, list)?,
            uploaded: Event::new(&self.context, false)?,
            known: Vec::new(),
            counts: GpuMemory::new(&self.context, 2 * size_of::<u32>(), "a lane")?,
            joined: None,
            is_near: false,
            port,
        };
        lane.counts.fill(stream, 0)?;
        self.open.insert(creditor, lane);
        Ok(())
    }

    /// From now on, peer-mapped steps write queries directly to the creditor's inbox and signal its device.
    pub fn join(&mut self, creditor: InstanceId, theirs: PeerInbox) -> Result<()> {
        let Some(lane) = self.open.get_mut(&creditor) else { return Err(unknown(creditor)) };
        let (layers, geometry) = (lane.port.words.layers(), *lane.port.outbox.geometry());
        let size = InboxSize { layers, geometry, ring: 0 };
        let near = lane.port.words.device_inbox().map(|inbox| Gated::on_device(&**inbox, size));
        lane.joined = Some((Held::new(&self.context, theirs, size)?, near.unwrap_or(lane.inbox)));
        self.moved = true;
        Ok(())
    }

    /// Opens the gates of every lane, which unblocks all waits for creditors.
    pub fn lose_all(&self) {
        self.open.values().chain(&self.closed).for_each(|lane| lane.port.words.lose());
    }

    /// Closes a lane that is lost or idle; its gates stay open. [`retire`](Self::retire) frees it.
    pub fn close(&mut self, creditor: InstanceId) {
        self.closed.extend(self.open.remove(&creditor));
    }

    /// Frees closed lanes after waiting for the GPU. Returns true if a lane was closed or joined since the last call,
    /// which invalidates all CUDA graphs.
    pub fn retire(&mut self, stream: &Stream) -> Result<bool> {
        if !self.closed.is_empty() {
            stream.synchronize()?;
            self.closed.clear();
            self.moved = true;
        }
        Ok(std::mem::take(&mut self.moved))
    }

    /// Uploads each lane's row list, if it has changed.
    pub fn begin(&mut self, stream: &Stream, lanes: &[LaneRows<'_>]) -> Result<()> {
        for LaneRows { creditor, rows, near } in lanes {
            let Some(lane) = self.open.get_mut(creditor) else { return Err(unknown(*creditor)) };
            lane.is_near = *near;
            let count = rows.iter().map(ExactSizeIterator::len).sum::<usize>();
            let all = || std::iter::once(count as u32).chain(rows.iter().cloned().flat_map(Range::into_iter));
            if lane.known.iter().copied().eq(all()) {
                continue;
            }
            assert!(count <= lane.port.outbox.geometry().max_rows, "more rows than the lane's mailbox holds");
            lane.known.clear();
            lane.known.extend(all());
            lane.uploaded.synchronize()?;
            let bytes: &[u8] = bytemuck::cast_slice(&lane.known);
            lane.staging.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
            lane.rows.upload(stream, 0, &lane.staging, 0..bytes.len())?;
            lane.uploaded.record(stream)?;
        }
        Ok(())
    }

    /// Packs a layer's queries for one creditor. `rows` is an upper bound for every replay of the launch. In a
    /// peer-mapped step that is being captured, the kernel also opens the creditor's gate.
    pub fn send(
        &self,
        stream: &Stream,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        rows: usize,
        qkv: &Buffer,
        recorded: bool,
    ) -> Result<()> {
        let lane = self.lane(creditor)?;
        let (geometry, width) = (lane.port.outbox.geometry(), shape.q_width());
        assert!(width <= geometry.width(), "queries wider than a mailbox");
        assert!(
            !qkv.is_single() && qkv.cols() >= width && qkv.cols().is_multiple_of(WIDE),
            "send_queries: shape or dtype mismatch"
        );
        let theirs = lane.near().map(|(theirs, _)| theirs.at);
        let arguments = api::SendQueries {
            qkv: qkv.address(),
            rows: lane.rows.address(),
            out: theirs.unwrap_or(lane.outbox).slot(geometry, layer),
            sent: lane.words.address(LaneWords::sent_at()),
            counts: lane.counts.address(),
            gate: theirs.filter(|_| recorded).map_or(0, |theirs| theirs.gate(layer)),
            left: lane.words.address(lane.port.words.left_at(layer)),
            q_stride: qkv.cols() as u32,
            width: width as u32,
        };
        let (most, runs) = (2 * self.context.properties().multiprocessors as usize, rows * width / WIDE);
        let grid = match runs {
            // A single thread block needs no synchronization with others.
            ..=1024 => Grid::new(1, runs.max(1).next_multiple_of(32) as u32),
            _ => Grid::new(runs.div_ceil(THREADS as usize).min(most), THREADS),
        };
        // SAFETY: the listed rows belong to the step, which the buffer holds; `begin` checked that they fit the
        // mailbox. The lane keeps the creditor's gates alive, one per layer.
        unsafe { self.send.overlap(stream, grid, &arguments) }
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
        // SAFETY: the gate is opened when the partials arrive or the lane is lost; the word lives until `retire`.
        unsafe {
            if lane.near().is_some() {
                // Holding one warp is safe: the step lock keeps kernels that need all SMs from running meanwhile.
                let awaited = api::AwaitGate { gate };
                stream.may_wait(|| self.wait.overlap(stream, Grid::new(1, 1), &awaited))?;
            } else {
                stream.wait_for_word(gate, 1)?;
            }
        }
        self.merge(stream, shape, creditor, layer, rows, o, lse)?;
        if lane.near().is_some() && layer + 1 == lane.port.words.layers() {
            // SAFETY: the address is within the lane's registered words.
            return unsafe { stream.write_word(lane.words.address(LaneWords::passed_at()), 1) };
        }
        Ok(())
    }

    /// Merges the partials in the inbox without waiting at the gate.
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
        let is_whole = shape.heads == geometry.heads && shape.head_dim <= geometry.head_dim;
        assert!(!o.is_single() && o.cols() == shape.q_width() && is_whole, "merge: `o` does not match the lane");
        assert!(lse.is_single() && lse.cols() == geometry.heads, "merge: `lse` does not match the lane");
        let arguments = api::Merge {
            remote_o: inbox.slot(geometry, layer),
            rows: lane.rows.address(),
            gate: inbox.gate(layer),
            begun: lane.words.address(lane.port.words.merged_at(layer)),
            o: o.address(),
            lse: lse.address(),
            heads: geometry.heads as u32,
            head_dim: shape.head_dim as u32,
        };
        // No more thread blocks than can be resident at once.
        let most = 2048 / THREADS as usize * self.context.properties().multiprocessors as usize;
        let blocks = (rows * geometry.heads).div_ceil(THREADS as usize / 32).min(most);
        // SAFETY: the listed rows belong to the step, which the buffers hold, and their partials fit the mailbox.
        unsafe { self.merge.overlap(stream, Grid::new(blocks, THREADS), &arguments) }
    }

    fn lane(&self, creditor: InstanceId) -> Result<&Lane> {
        self.open.get(&creditor).ok_or_else(|| unknown(creditor))
    }
}

fn unknown(creditor: InstanceId) -> DeviceError {
    DeviceError::System(format!("CUDA: no open lane to creditor {creditor}"))
}
