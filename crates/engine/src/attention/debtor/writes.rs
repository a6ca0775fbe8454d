//! Writes a debtor's KV to its creditors, one layer of an rBlock at a time. This is not a
//! [transfer](crate::transfer), because a step's new KV has to leave while the step is still computing.
//!
//! Each write takes the first path that its lane has: a copy by this GPU into the creditor's mapped staging ring, a
//! GPUDirect write from the pool, or a write from host memory.

use std::time::Instant;

use distkv_cluster::lane::debtor::BlockMove;
use distkv_cluster::lane::error::LaneError;
use distkv_cluster::lane::exchange::Lane;
use distkv_cluster::lane::iteration::Lanes;
use distkv_compute::device::LayerAttention;
use distkv_fabric::{RegionId, Write};
use distkv_kv::rblock::{InstanceId, KvShape};

use super::source::{WriteSource, copy_out};
use super::sparse::SparseConfig;
use super::{Debtor, DebtorEnd, sender};

pub(super) struct Writes {
    pub source: WriteSource,
    /// For each transport: the region of `source`, and the region of the pool if it is registered for GPUDirect.
    pub regions: Vec<(RegionId, Option<RegionId>)>,
    /// The blocks that the current step sends to creditors as it computes them.
    streaming: Vec<BlockMove>,
    /// The pool layers of those blocks that have been written.
    streamed: Vec<usize>,
    /// The pool layer that is complete when the GPU reaches the layer copier's mark, until it is written.
    marked: Option<usize>,
    /// Copies into mapped staging rings that have not been started: the offset in the pool, and the destination.
    copies: Vec<(usize, u64)>,
}

impl Writes {
    pub fn new(source: WriteSource) -> Self {
        Self {
            source,
            regions: Default::default(),
            streaming: Default::default(),
            streamed: Default::default(),
            marked: Default::default(),
            copies: Default::default(),
        }
    }

    pub fn begin_step(&mut self, streaming: &[BlockMove]) {
        streaming.clone_into(&mut self.streaming);
        self.streamed.clear();
        self.marked = None;
    }
}

impl Debtor {
    // ---- streaming during a step ------------------------------------------------------

    /// The pool layer of the streaming blocks that is complete once `layer` has appended its KV, if any. In a split
    /// step, the second half completes it.
    fn completed_layer(&self, layer: usize) -> Option<usize> {
        let is_streaming = !self.writes.streaming.is_empty() && self.lanes.half() != Some(0);
        let layers = &self.config.layers;
        let shape = self.pool.shape();
        match self.config.sparse {
            _ if !is_streaming => None,
            Some(SparseConfig { has_entries: true, .. }) => {
                Some(layers[layer].kv).filter(|kv| layers[layer + 1..].iter().all(|later| later.kv != *kv))
            }
            _ => completed_pool_layer(layers, shape, layer),
        }
    }

    fn stream_layer(&mut self, layer: usize) {
        let streaming = std::mem::take(&mut self.writes.streaming);
        self.write_layer(&streaming, layer);
        self.writes.streaming = streaming;
        self.writes.streamed.push(layer);
    }

    /// On a CPU: sends the KV that `layer` has just completed.
    pub(super) fn write_completed_layer(&mut self, layer: usize) {
        if let Some(layer) = self.completed_layer(layer) {
            self.stream_layer(layer);
        }
    }

    /// On a GPU: records an event after the attention of `layer`, if that completes KV to send.
    pub(super) fn mark_layer(&mut self, layer: usize) {
        if let (Some(completed), Some(copier)) = (self.completed_layer(layer), &mut self.config.layer_copier) {
            // After an error the layer is written behind the step, which reports a lost device.
            self.writes.marked = copier.mark().is_ok().then_some(completed);
        }
    }

    /// On a GPU: sends the marked layer. The GPU is busy meanwhile, with the GEMMs that were enqueued after the mark.
    pub(super) fn write_marked_layer(&mut self) {
        if let (Some(layer), Some(copier)) = (self.writes.marked, &mut self.config.layer_copier)
            && copier.wait_for_mark().is_ok()
        {
            self.stream_layer(layer);
        }
        self.writes.marked = None;
    }

    /// On a GPU: sends the layers that did not leave during the step. Their copies run behind it.
    pub(super) fn write_remaining_layers(&mut self) {
        self.writes.marked = None;
        for layer in 0..self.pool.shape().layers as usize {
            if !self.writes.streaming.is_empty() && !self.writes.streamed.contains(&layer) {
                self.stream_layer(layer);
            }
        }
    }

    // ---- one layer --------------------------------------------------------------------

    /// Writes one layer of `moves`. A marked layer is complete already; for any other, the copies wait for all the work
    /// that the GPU has been given.
    pub(super) fn write_layer(&mut self, moves: &[BlockMove], layer: usize) {
        // A NIC does not wait for the GPU's kernels, as the GPU's own copies do.
        if self.writes.marked.is_none()
            && self.lanes.lanes().any(|(_, lane)| self.gpudirect_region(lane).is_some())
            && let Err(error) = self.pool.settle()
        {
            return self.lose_creditors_of(moves, &LaneError::io(error));
        }
        let mut through_host = Vec::new();
        for moved in moves {
            let Some(lane) = self.lanes.lane(moved.creditor) else { continue };
            let offset = self.pool.offset(layer, moved.local);
            match (lane.link.mapped_ring, self.gpudirect_region(lane)) {
                (Some(ring), _) => self.copy_block(moved, layer, offset, ring),
                (None, Some(pool)) => self.write_block(moved, layer, pool, offset as u64),
                (None, None) => through_host.push(*moved),
            }
        }
        self.write_through_host(&through_host, layer);
        self.announce();
    }

    /// The pool's region, if the lane's transport can write from it to the creditor. A transport that writes from a GPU
    /// only to a GPU needs a creditor that has exported GPU memory.
    fn gpudirect_region(&self, lane: &Lane<DebtorEnd>) -> Option<RegionId> {
        let transport = lane.link.transport;
        let is_reachable = lane.exports.device.is_some() || self.transports[transport].writes_between_gpu_and_host();
        self.writes.regions[transport].1.filter(|_| is_reachable)
    }

    /// Queues the copy of one layer of a block, at `offset` of the pool, into the mapped staging `ring`.
    fn copy_block(&mut self, moved: &BlockMove, layer: usize, offset: usize, ring: u64) {
        self.await_ring_slot(moved.creditor);
        if let Some(target) = self.lanes.target(self.now(), moved, layer) {
            self.writes.copies.push((offset, ring + target.offset));
        }
    }

    fn write_through_host(&mut self, moves: &[BlockMove], layer: usize) {
        let mut rest = moves;
        while !rest.is_empty() {
            let copier = self.writes.marked.and(self.config.layer_copier.as_deref_mut());
            let offsets = match self.writes.source.stage(layer, rest.iter().map(|moved| moved.local), copier) {
                Ok(offsets) => offsets,
                Err(error) => return self.lose_creditors_of(rest, &LaneError::io(error)),
            };
            if offsets.is_empty() {
                // The buffer is full of earlier layers, which any lane may still be sending.
                self.await_writes(self.lanes.creditors(|_| true));
            }
            for (moved, &offset) in rest.iter().zip(&offsets) {
                if let Some(Lane { link, .. }) = self.lanes.lane(moved.creditor) {
                    self.write_block(moved, layer, self.writes.regions[link.transport].0, offset);
                }
            }
            rest = &rest[offsets.len()..];
        }
    }

    /// Posts the write of one layer of a block, which is at `local_offset` of the region `local`.
    fn write_block(&mut self, moved: &BlockMove, layer: usize, local: RegionId, local_offset: u64) {
        self.await_ring_slot(moved.creditor);
        let Some(target) = self.lanes.target(self.now(), moved, layer) else { return };
        assert!(target.link.mapped_ring.is_none(), "a creditor whose GPU is mapped reads only the ring there");
        let len = self.pool.shape().layer_bytes() as u64;
        let write = Write { local, local_offset, len, remote: target.key, remote_offset: target.offset, notify: None };
        if let Err(error) = self.transports[target.link.transport].write(target.link.writer.peer, write) {
            self.lanes.lose(moved.creditor, LaneError::io(error));
        }
    }

    /// Waits until the creditor's staging ring has a free slot, or the creditor is lost.
    fn await_ring_slot(&mut self, creditor: InstanceId) {
        let started = Instant::now();
        while self.lanes.is_ring_full(creditor) {
            self.announce();
            self.wait_for(creditor, started, "the creditor to store KV");
        }
        // A step may take longer than a lease.
        if let Some(until) = self.config.leases.until(creditor) {
            self.set_lease(creditor, until);
        }
    }

    /// Executes the queued copies, and tells the creditors which slots of their staging rings are filled.
    fn announce(&mut self) {
        // The copies come first, because closing a lane unmaps its ring.
        let copies = &self.writes.copies;
        let layer_bytes = self.pool.shape().layer_bytes();
        let copied = match self.writes.marked.and(self.config.layer_copier.as_deref_mut()) {
            Some(copier) if !copies.is_empty() => copy_out(&self.pool, copier, copies.iter().copied()),
            _ => self.pool.copy_out(copies, layer_bytes),
        };
        self.writes.copies.clear();
        if let Err(error) = copied {
            self.lanes.lose_all(|lane| lane.link.mapped_ring.is_some(), &LaneError::io(error));
        }
        self.lanes.announce(sender(&mut self.transports));
        self.execute_actions();
    }

    /// Waits until the transports have read the sources of `moves`, so that their blocks can be reused.
    pub(super) fn flush(&mut self, moves: &[BlockMove]) {
        let is_involved = |lane: &Lane<DebtorEnd>| moves.iter().any(|moved| moved.creditor == lane.link.creditor);
        self.await_writes(self.lanes.creditors(is_involved));
    }

    fn await_writes(&mut self, creditors: Vec<InstanceId>) {
        // Polling may close a lane, which must not have copies queued.
        if !self.writes.copies.is_empty() {
            self.announce();
        }
        let started = Instant::now();
        for creditor in creditors {
            while let Some(Lane { link, .. }) = self.lanes.lane(creditor)
                && self.transports[link.transport].pending(link.writer.peer) > 0
            {
                self.wait_for(creditor, started, "KV to be written");
            }
        }
        self.writes.source.release();
    }

    /// One round of a wait that began at `started`. Loses the creditor when the deadline has passed.
    fn wait_for(&mut self, creditor: InstanceId, started: Instant, what: &'static str) {
        match self.lanes.lane(creditor) {
            Some(_) if started.elapsed() > self.config.deadline => self.lose(creditor, LaneError::TimedOut(what)),
            Some(lane) => self.wait_and_poll(lane.link.transport, started),
            None => {}
        }
    }

    fn lose_creditors_of(&mut self, moves: &[BlockMove], error: &LaneError) {
        moves.iter().for_each(|moved| self.lanes.lose(moved.creditor, error.clone()));
    }
}

/// The pool layer that is complete once `layer` has appended its KV, unless an earlier layer completed it.
fn completed_pool_layer(layers: &[LayerAttention], shape: &KvShape, layer: usize) -> Option<usize> {
    let locate = |layer: &LayerAttention| shape.locate(&layer.heads, layer.kv);
    let (pool_layer, offset) = locate(&layers[layer])?;
    let shares_kv = layers[..layer].iter().any(|earlier| locate(earlier) == Some((pool_layer, offset)));
    let is_last = layers.iter().filter_map(locate).all(|other| other.0 != pool_layer || other.1 <= offset);
    (is_last && !shares_kv).then_some(pool_layer)
}
