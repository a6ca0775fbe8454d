//! Exchanges with creditors as kernels of the step: queries are packed into a
//! mailbox of the host's, the stream waits at the layer's gate, and what came is
//! merged. So a step with keys elsewhere is given to the GPU whole, and recorded as
//! any other; the host only carries messages meanwhile.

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

/// Threads of a block of either kernel.
const THREADS: u32 = 256;
/// Elements that a thread packs at a time.
const WIDE: usize = 8;

/// A lane as the GPU has it.
struct Lane {
    port: LanePort,
    outbox: Gated,
    /// Ours, in the host's memory or the GPU's.
    inbox: Gated,
    words: Reached,
    _mailboxes: [Reached; 2],
    /// u32 `[1 + rows]`: how many rows of the step have keys there, and which.
    rows: GpuMemory,
    staging: Pinned,
    uploaded: Event,
    /// What `rows` holds.
    known: Vec<u32>,
    /// What `send_queries` counts with.
    counts: GpuMemory,
    /// The creditor's inbox, once its device and ours reach each other's, and where partials come
    /// from then on.
    joined: Option<(Held, Gated)>,
    /// The step uses these.
    is_near: bool,
}

impl Lane {
    fn near(&self) -> Option<&(Held, Gated)> {
        self.joined.as_ref().filter(|_| self.is_near)
    }

    /// Where the creditor puts partials.
    fn partials(&self) -> Gated {
        self.near().map_or(self.inbox, |(_, near)| *near)
    }
}

/// All lanes, and their kernels.
pub struct Lanes {
    context: Arc<Context>,
    element: Element,
    send: Kernel,
    merge: Kernel,
    wait: Kernel,
    open: BTreeMap<InstanceId, Lane>,
    /// Closed ones that the GPU may still be at.
    closed: Vec<Lane>,
    /// Others have moved.
    moved: bool,
    /// Whether the driver records waits, once that was tried.
    recorded: Option<bool>,
}

impl Lanes {
    /// None yet.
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

    /// Whether steps with keys elsewhere can be recorded: drivers differ in whether they
    /// record that a stream waits for a word. It is tried, on a stream of its own.
    pub fn can_be_recorded(&mut self) -> Result<bool> {
        if let Some(known) = self.recorded {
            return Ok(known);
        }
        let (stream, word) = (Stream::new(&self.context, false)?, Pinned::new(&self.context, size_of::<u32>())?);
        stream.begin_capture()?;
        // SAFETY: nothing waits: what is recorded here is never launched.
        let waits =
            unsafe { stream.wait_for_word(word.address(), 1).and_then(|()| stream.write_word(word.address(), 1)) };
        let graph = stream.end_capture();
        let tried = waits.and(graph.map(drop));
        if let Err(error) = &tried {
            tracing::info!(%error, "steps with keys elsewhere are launched kernel by kernel");
        }
        self.recorded = Some(tried.is_ok());
        Ok(tried.is_ok())
    }

    /// Takes a lane in.
    pub fn open(&mut self, stream: &Stream, creditor: InstanceId, port: LanePort) -> Result<()> {
        let geometry = *port.outbox.geometry();
        if !geometry.width().is_multiple_of(WIDE) || !geometry.head_dim.is_multiple_of(4) {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: queries of {} heads of {} elements to a creditor; in all a multiple of 8, and heads of 4",
                geometry.heads, geometry.head_dim
            )));
        }
        assert!(
            geometry.dtype == self.element.query_dtype() && port.inbox.geometry() == &geometry,
            "a lane's mailboxes"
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

    /// Queries go to the creditor's own inbox from now on, in steps that are near, and its device is told.
    pub fn join(&mut self, creditor: InstanceId, theirs: PeerInbox) -> Result<()> {
        let Some(lane) = self.open.get_mut(&creditor) else { return Err(unknown(creditor)) };
        let (layers, geometry) = (lane.port.words.layers(), *lane.port.outbox.geometry());
        let size = InboxSize { layers, geometry, ring: 0 };
        let near = lane.port.words.device_inbox().map(|inbox| Gated::on_device(&**inbox, size));
        lane.joined = Some((Held::new(&self.context, theirs, size)?, near.unwrap_or(lane.inbox)));
        self.moved = true;
        Ok(())
    }

    /// Lets the GPU by wherever it waits for a creditor.
    pub fn lose_all(&self) {
        self.open.values().chain(&self.closed).for_each(|lane| lane.port.words.lose());
    }

    /// Lets a lane go: its gates are open for good, since it is lost or idle.
    pub fn close(&mut self, creditor: InstanceId) {
        self.closed.extend(self.open.remove(&creditor));
    }

    /// Frees what was closed, once the GPU has come by; true where there was any:
    /// launches that were recorded with it are of no use any more.
    pub fn retire(&mut self, stream: &Stream) -> Result<bool> {
        if !self.closed.is_empty() {
            stream.synchronize()?;
            self.closed.clear();
            self.moved = true;
        }
        Ok(std::mem::take(&mut self.moved))
    }

    /// Tells the GPU which rows of the step have keys where.
    pub fn begin(&mut self, stream: &Stream, lanes: &[LaneRows<'_>]) -> Result<()> {
        for LaneRows { creditor, rows, near } in lanes {
            let Some(lane) = self.open.get_mut(creditor) else { return Err(unknown(*creditor)) };
            lane.is_near = *near;
            let count = rows.iter().map(ExactSizeIterator::len).sum::<usize>();
            let all = || std::iter::once(count as u32).chain(rows.iter().cloned().flat_map(Range::into_iter));
            if lane.known.iter().copied().eq(all()) {
                continue;
            }
            assert!(count <= lane.port.outbox.geometry().max_rows, "rows of a lane");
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

    /// Packs the queries of a layer for one creditor; `rows` is the most that the
    /// launch is for, if it is repeated. Of a step that is `recorded` a creditor's device that has
    /// joined is told by ours.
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
        assert!(!qkv.is_single() && qkv.cols() >= width && qkv.cols().is_multiple_of(WIDE), "queries");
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
            // One block has nobody to wait for.
            ..=1024 => Grid::new(1, runs.max(1).next_multiple_of(32) as u32),
            _ => Grid::new(runs.div_ceil(THREADS as usize).min(most), THREADS),
        };
        // SAFETY: the rows are the step's, which the buffer holds; the mailbox has room
        // for as many as `begin` lets by. The creditor's gates are held by the lane, one a layer.
        unsafe { self.send.overlap(stream, grid, &arguments) }
    }

    /// Has the stream wait until a layer's partials are there, then merges them.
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
        // SAFETY: whoever carries the lane's messages opens the gate, also where the
        // lane is lost; `retire` frees the word.
        unsafe {
            if lane.near().is_some() {
                // Nobody needs all multiprocessors meanwhile: engines of one GPU take turns.
                let awaited = api::AwaitGate { gate };
                stream.may_wait(|| self.wait.overlap(stream, Grid::new(1, 1), &awaited))?;
            } else {
                stream.wait_for_word(gate, 1)?;
            }
        }
        self.merge(stream, shape, creditor, layer, rows, o, lse)?;
        if lane.near().is_some() && layer + 1 == lane.port.words.layers() {
            // SAFETY: the lane's own words.
            return unsafe { stream.write_word(lane.words.address(LaneWords::passed_at()), 1) };
        }
        Ok(())
    }

    /// Merges what lies in the inbox, without waiting for it.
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
        assert!(!o.is_single() && o.cols() == shape.q_width() && is_whole, "o");
        assert!(lse.is_single() && lse.cols() == geometry.heads, "lse");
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
        // As many as there may be at once.
        let most = 2048 / THREADS as usize * self.context.properties().multiprocessors as usize;
        let blocks = (rows * geometry.heads).div_ceil(THREADS as usize / 32).min(most);
        // SAFETY: the rows are the step's, which the buffers hold; partials lie in the
        // mailbox, which has room for them.
        unsafe { self.merge.overlap(stream, Grid::new(blocks, THREADS), &arguments) }
    }

    fn lane(&self, creditor: InstanceId) -> Result<&Lane> {
        self.open.get(&creditor).ok_or_else(|| unknown(creditor))
    }
}

fn unknown(creditor: InstanceId) -> DeviceError {
    DeviceError::System(format!("CUDA: a step with keys at {creditor}, to which there is no lane"))
}
