//! The debtor in a step: each layer's queries go out, its partials come in and are merged.

use std::time::{Duration, Instant};

use distkv_fabric::Write;

use super::{Debtor, Link, Reach};
use crate::attention::exchange::{Stage, monotonic_ns};
use crate::attention::paths::LaneEntry;
use crate::attention::rooms::Rooms;
use crate::device::gpudirect::GpuDirectLayout;
use crate::device::inbox::PeerInbox;
use crate::device::mailbox::HEADER;
use crate::device::{self, Device, LaneRows, LayerAttention};
use crate::kv::rblock::{InstanceId, KvShape};
use crate::lane::exchange::{Lane, Post};
use crate::lane::iteration::Lanes;
use crate::lane::wire::SlotNotify;
use crate::model::hook::{LayerHook, SplitHook};

/// After so long without an answer it is asked whether the creditor is still there.
const PATIENCE: Duration = Duration::from_millis(100);
/// Looks for a layer's queries before the device is asked whether it is well.
const LOOKS: u32 = 1 << 12;

impl Debtor {
    /// Posts a layer's queries, which lie in the outboxes.
    fn post(&mut self, layer: usize) {
        let head_dim = self.config.layers[layer].heads.head_dim;
        let mut failed = Vec::new();
        for (creditor, lane) in self.lanes.asked_by(false) {
            let posted_ns = monotonic_ns();
            let Post { link, key, slot, header, .. } = lane.post(layer as u32, posted_ns);
            let outbox = &link.port.outbox;
            let geometry = *outbox.geometry();
            outbox.set_header(slot, &header.encode());
            link.sent = link.sent.wrapping_add(1);
            let transport = &mut self.transports[link.transport].0;
            let (exchange, rows) = (geometry.row_layout(head_dim), header.rows as usize);
            // From GPU to GPU the rows go before their header.
            let (posted, len) = match &link.rooms {
                Some(rooms) => (rooms.write_rows(&mut **transport, link.peer, slot, exchange.bytes(rows)), HEADER),
                None if header.near => (Ok(()), HEADER),
                None => (Ok(()), exchange.query_bytes(rows)),
            };
            let write = Write {
                local: link.regions[1],
                local_offset: geometry.offset(slot) as u64,
                len: len as u64,
                remote: key,
                remote_offset: geometry.offset(slot) as u64,
                notify: Some(SlotNotify::Query(slot).encode()),
            };
            if let Err(error) = posted.and_then(|()| transport.write(link.peer, write)) {
                failed.push((creditor, error.to_string()));
            }
            self.stats.record(Stage::Post, monotonic_ns() - posted_ns);
        }
        if !failed.is_empty() {
            failed.into_iter().for_each(|(creditor, reason)| self.lanes.lose(creditor, &reason));
            self.execute_orders();
        }
    }

    /// Waits until every creditor has answered the queries posted last, or is lost; true
    /// where there was anything to wait for.
    fn await_partials(&mut self) -> bool {
        let started = Instant::now();
        let mut spin = started + self.config.spin;
        let mut waited = false;
        while let Some(lane) = self.lanes.awaited() {
            let (transport, creditor) = (lane.link.transport, lane.link.creditor);
            let passed = started.elapsed();
            if passed > self.config.deadline {
                self.lanes.give_up();
                self.execute_orders();
                break;
            }
            if passed > PATIENCE && self.is_gone(creditor) {
                self.lanes.lose(creditor, "the cluster does not reach it");
                self.execute_orders();
                continue;
            }
            waited = true;
            self.relax(transport, &mut spin);
            self.reach_devices();
        }
        waited
    }

    /// Whether the control plane has given up a creditor since the step began: it may know
    /// of a death before an answer is late.
    fn is_gone(&self, creditor: InstanceId) -> bool {
        self.leased.contains(&creditor) && self.config.leases.until(creditor).is_none()
    }

    /// Tells the creditors what the step attends to, unless they know; true where they did not.
    fn tell_plans(&mut self, may_be_direct: bool) -> bool {
        let transports = &mut self.transports;
        let told = self.lanes.send_plans(may_be_direct, |link, plan| {
            transports[link.transport].0.send(link.peer, plan).map_err(|error| error.to_string())
        });
        self.execute_orders();
        told
    }

    /// Carries the exchanges of a step that the device was given whole.
    fn carry<D: Device>(&mut self, device: &mut D) {
        for layer in 0..self.config.layers.len() {
            if self.lanes.asked_by(false).next().is_none() {
                break;
            }
            if !self.await_queries(device) {
                // Of a device that is not well nothing more comes; its next call says why.
                return self.break_off();
            }
            self.post(layer);
            self.await_partials();
        }
    }

    /// Waits until the device has sent the next layer's queries. False: it will not.
    fn await_queries<D: Device>(&mut self, device: &mut D) -> bool {
        let mut looks = 0u32;
        let sent = |lane: &Lane<Link>| lane.link.port.words.sent() != lane.link.sent;
        while !self.lanes.asked_by(false).all(|(_, lane)| sent(lane)) {
            looks += 1;
            if looks.is_multiple_of(LOOKS) {
                if !device.is_healthy() {
                    return false;
                }
                self.poll();
            }
            look_again(looks);
        }
        true
    }

    /// Waits until the device has passed the last gates that creditors' devices open, or
    /// those are lost.
    fn await_devices<D: Device>(&mut self, device: &mut D) {
        let (mut looks, mut progress) = (0u32, (0u32, Instant::now()));
        loop {
            let left = self.lanes.asked_by(true).filter(|(_, lane)| !lane.link.port.words.is_passed());
            let sent = left
                .map(|(_, lane)| lane.link.port.words.sent())
                .fold(None, |sum: Option<u32>, sent| Some(sum.unwrap_or(0).wrapping_add(sent)));
            let Some(sent) = sent else { break };
            looks += 1;
            if looks.is_multiple_of(LOOKS) {
                if !device.is_healthy() {
                    return self.break_off();
                }
                if sent != progress.0 {
                    progress = (sent, Instant::now());
                } else if progress.1.elapsed() > self.config.deadline {
                    let late = self.lanes.asked_by(true).filter(|(_, lane)| !lane.link.port.words.is_passed());
                    let late: Vec<_> = late.map(|(creditor, _)| creditor).collect();
                    late.into_iter().for_each(|creditor| self.lanes.lose(creditor, "it did not answer in time"));
                }
                self.poll();
            }
            look_again(looks);
        }
        // Nobody else has looked whether the loans were in force all the time.
        self.hear_renewals();
        self.lanes.end_direct(self.start.elapsed());
        self.execute_orders();
    }

    /// Sees to what is left of a step that was given to the device: its exchanges are over
    /// then, and what streams with it is on its way. The device may still be computing what
    /// comes behind the last exchange.
    pub fn finish<D: Device>(&mut self, device: &mut D) {
        let Some(given) = self.given.take() else { return };
        if given == Given::Whole {
            self.carry(device);
            self.await_devices(device);
            for (_, lane) in self.lanes.asked() {
                let times = (0..self.config.layers.len()).filter_map(|layer| lane.link.port.words.exchange_ns(layer));
                times.for_each(|ns| self.stats.record(Stage::Device, ns));
            }
        }
        // The remaining layers are copied behind the step.
        self.marked = None;
        let streaming = std::mem::take(&mut self.streaming);
        for layer in 0..self.pool.shape().layers as usize {
            if !streaming.is_empty() && !self.streamed.contains(&layer) {
                self.write_layer(&streaming, layer);
            }
        }
        self.streaming = streaming;
    }

    fn lane_rows(&self) -> Vec<LaneRows<'_>> {
        let asked = self.lanes.lanes().filter(|(_, lane)| lane.row_count() > 0);
        // Without a direct lane, nobody opens the gates of a mapped inbox, at which a graph would wait.
        let is_eager = |lane: &Lane<Link>| lane.is_near() && !lane.is_direct();
        asked
            .map(|(creditor, lane)| LaneRows {
                creditor,
                rows: lane.rows(),
                peer_mapped: lane.is_near(),
                is_eager: is_eager(lane),
            })
            .collect()
    }

    /// True if KV leaves during this step, and the current rows are the last to append to their layer.
    fn streams_now(&self) -> bool {
        !self.streaming.is_empty() && self.lanes.half() != Some(0)
    }

    /// Marks the end of a layer's attention on the device, if that completes a pool layer of KV that is to leave.
    fn mark_layer(&mut self, layer: usize) {
        let streams = self.streams_now();
        if let Some(copier) = self.config.layer_copier.as_mut().filter(|_| streams) {
            // After an error the layer is written behind the step, which reports a lost device.
            self.marked =
                completed_pool_layer(&self.config.layers, self.pool.shape(), layer).filter(|_| copier.mark().is_ok());
        }
    }

    /// Writes the marked pool layer. The device is busy meanwhile, with the GEMMs that were enqueued after the mark.
    fn write_marked_layer(&mut self) {
        let Some(layer) = self.marked else { return };
        if self.config.layer_copier.as_mut().is_some_and(|copier| copier.wait_for_mark().is_ok()) {
            let streaming = std::mem::take(&mut self.streaming);
            self.write_layer(&streaming, layer);
            self.streaming = streaming;
            self.streamed.push(layer);
        }
        self.marked = None;
    }

    /// The step was broken off: whoever was asked is not waited for any more, nor by the
    /// device.
    fn break_off(&mut self) {
        let asked: Vec<_> = self.lanes.used().map(|(creditor, _)| creditor).collect();
        asked.into_iter().for_each(|creditor| self.lanes.lose(creditor, "the step was broken off"));
        self.execute_orders();
    }
}

impl<D: Device> LayerHook<D> for Debtor {
    fn begin(&mut self, device: &mut D) -> device::Result<Vec<LaneRows<'_>>> {
        // A device that is given steps ahead may have to wait for others until it has this one.
        if !D::IS_ASYNC || self.lanes.is_idle() {
            self.tell_plans(false);
        }
        self.gone.drain(..).for_each(|creditor| device.close_lane(creditor));
        let layer_bytes = self.pool.shape().layer_bytes();
        for (creditor, lane) in self.lanes.used() {
            if !lane.link.known {
                if let (Some(ours), Some(theirs)) = (lane.link.room.clone(), lane.room().cloned()) {
                    let their_size =
                        GpuDirectLayout { incoming_kv: lane.ring_slots() * layer_bytes, ..*ours.room.size() };
                    lane.link.port.gpudirect = Some(ours.room.clone());
                    lane.link.rooms = Some(Rooms { ours, theirs, their_size });
                    let transport = self.transports[lane.link.transport].0.name();
                    self.stats
                        .paths
                        .set_lane(creditor, Some(LaneEntry { transport, direct: false, device_memory: true }));
                }
                device.open_lane(creditor, lane.link.port.clone())?;
                lane.link.known = true;
            }
            // Of direct steps nobody has counted.
            lane.link.sent = lane.link.port.words.sent();
            if lane.is_direct() {
                lane.link.port.words.begin_direct();
            }
            if lane.is_near()
                && let Reach::Reached(theirs) = &lane.link.reach
            {
                let to_device = matches!(theirs, PeerInbox::Device(_));
                let device_memory = to_device && lane.link.port.words.device_inbox().is_some();
                device.join_lane(creditor, theirs.clone())?;
                lane.link.reach = Reach::Joined;
                let transport = self.transports[lane.link.transport].0.name();
                self.stats
                    .paths
                    .set_lane(creditor, Some(LaneEntry { transport, direct: lane.is_direct(), device_memory }));
            }
        }
        Ok(self.lane_rows())
    }

    fn queries_ready(&mut self, layer: usize, device: &mut D, qkv: &D::Buffer) {
        for (creditor, _) in self.lanes.asked() {
            device.send_queries(&self.config.layers[layer].heads, creditor, layer, qkv);
        }
        if device.is_capturing() {
            return;
        }
        self.tell_plans(false);
        if D::IS_ASYNC {
            self.write_marked_layer();
            return match self.await_queries(device) {
                true => self.post(layer),
                false => self.break_off(),
            };
        }
        self.post(layer);
        if self.streams_now()
            && let Some(kv) = completed_pool_layer(&self.config.layers, self.pool.shape(), layer)
        {
            let streaming = std::mem::take(&mut self.streaming);
            self.write_layer(&streaming, kv);
            self.streaming = streaming;
        }
    }

    fn local_done(&mut self, layer: usize, device: &mut D, o: &mut D::Buffer, lse: &mut D::Buffer) {
        let started = Instant::now();
        let recording = device.is_capturing();
        if !recording {
            self.mark_layer(layer);
        }
        let waited = !recording && self.await_partials();
        let merging = Instant::now();
        let mut merged = false;
        for (creditor, _) in self.lanes.asked() {
            device.merge_partials(&self.config.layers[layer].heads, creditor, layer, o, lse);
            merged = true;
        }
        if merged && !recording {
            self.stats.record(Stage::Wait, if waited { (merging - started).as_nanos() as u64 } else { 0 });
            self.stats.record(Stage::Merge, merging.elapsed().as_nanos() as u64);
        }
    }

    fn launched(&mut self, whole: bool) {
        if !D::IS_ASYNC {
            return;
        }
        if !whole {
            return self.break_off();
        }
        // If they know of the step, it was given layer by layer.
        self.given = Some(if self.tell_plans(true) { Given::Whole } else { Given::ByLayers });
    }
}

impl<D: Device> SplitHook<D> for Debtor {
    fn select_half(&mut self, half: u8) -> Vec<LaneRows<'_>> {
        self.lanes.select_half(half);
        self.lane_rows()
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

/// How a device that is given steps ahead has got the one under way.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Given {
    /// At once: its exchanges are still to be seen to.
    Whole,
    /// Layer by layer, with its exchanges.
    ByLayers,
}

/// Between two looks at a word that the device writes, `looks` of which were made: who is
/// waited for may need this core.
fn look_again(looks: u32) {
    if looks < LOOKS { std::hint::spin_loop() } else { std::thread::yield_now() }
}
