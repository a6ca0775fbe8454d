//! The debtor's half of a query's path, in the order in which it runs.
//!
//! In each layer, the forward pass calls [`queries_ready`](LayerHook::queries_ready), which sends the queries to every
//! creditor that holds keys of the batch. While the [creditors](super::creditor) compute, the device attends to the local
//! keys. Then [`local_done`](LayerHook::local_done) waits for the creditors' partials and merges them.
//!
//! The engine thread writes and polls the transports itself, because a network thread would add two wake-ups per layer.
//!
//! When a step is launched as one CUDA graph, the GPU does not return to the host between layers. It counts in host
//! memory the layers whose queries it has put into the outbox, and waits at a *gate*, a flag that is opened when the
//! layer's partial has arrived. [`Debtor::finish`] follows the GPU through the layers: it relays the queries and
//! opens the gates. On a direct lane the creditor's GPU opens them, and the host only watches for a stall.

mod connect;
mod full_queue;
mod source;
mod sparse;
mod writes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_cluster::lane::debtor::{self, BlockMove, RemotePart};
use distkv_cluster::lane::error::LaneError;
use distkv_cluster::lane::exchange::{Lane, Post};
use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::lane::wire::{SlotHeader, SlotNotify};
use distkv_compute::device::mailbox::{HEADER, LanePort};
use distkv_compute::device::{self, Device, LaneRows};
use distkv_fabric::{Notify, RegionId, Transport};
use distkv_kv::exchange::SLOTS;
use distkv_kv::gathering::GatherChoice;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_model::hook::{LayerHook, SplitHook};

use self::connect::PeerMapping;
use self::full_queue::post_with_patience;
use self::sparse::Sparse;
use self::writes::Writes;
use super::fallback::Fallback;
use super::paths::FastestExchange;
use super::slots::SlotWriter;
use super::stats::{ExchangeStats, Stage, monotonic_ns};
use crate::event::OwnedEvent;

pub use self::connect::DebtorConfig;
pub use self::sparse::SparseConfig;

/// After waiting this long for a partial, the debtor checks whether the control plane has declared the creditor dead.
const LIVENESS_CHECK_AFTER: Duration = Duration::from_millis(100);

/// The borrowing side of an engine: its lanes to creditors, and the transports that carry them.
pub struct Debtor {
    config: DebtorConfig,
    pool: Arc<KvPool>,
    transports: Vec<Box<dyn Transport>>,
    lanes: debtor::Debtor<DebtorEnd>,
    /// The origin of the clock that `lanes` uses.
    start: Instant,
    writes: Writes,
    sparse: Sparse,
    /// Set from the launch of a step on a GPU until [`finish`](Self::finish).
    launch: Option<Launch>,
    /// The creditors from which this instance held leases when the step began.
    leased: Vec<InstanceId>,
    /// Creditors whose lanes have closed, but are still registered with the device.
    closed: Vec<InstanceId>,
    /// Why the pool is not registered for GPUDirect, for each transport that might support it.
    no_gpudirect: Vec<Fallback>,
    stats: Arc<ExchangeStats>,
    /// Reused by each poll.
    events: Vec<OwnedEvent>,
    /// The events that arrived while a send queue was full, each with its transport.
    deferred: Vec<(usize, OwnedEvent)>,
    /// When this thread last polled its transports, or woke from a sleep on one.
    watched_ns: u64,
}

/// The number of reads of a GPU's flag between two checks of the device's health.
const SPINS_PER_CHECK: u32 = 1 << 12;

/// How the current step was launched.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Launch {
    /// As one graph, whose exchanges are still to be relayed.
    Graph,
    /// Layer by layer, and the hook has relayed each exchange.
    Eager,
}

/// The connection and the buffers of one lane.
pub struct DebtorEnd {
    creditor: InstanceId,
    /// An index into the debtor's transports.
    transport: usize,
    writer: SlotWriter,
    /// The mailboxes and flags that the device shares with the host.
    port: LanePort,
    is_registered_with_device: bool,
    /// The number of layers whose queries the host has sent. It trails the GPU's count in `port`.
    relayed: u32,
    /// How long the last reply took.
    round_trip_ns: u64,
    fastest: FastestExchange,
    gather_choice: GatherChoice,
    mapping: PeerMapping,
    /// The address of the creditor's staging ring, if this GPU has mapped it.
    mapped_ring: Option<u64>,
    /// Everything to deregister from the transport when the lane closes.
    regions: Vec<RegionId>,
}

impl AsMut<Debtor> for Debtor {
    fn as_mut(&mut self) -> &mut Self {
        self
    }
}

impl<D: Device> LayerHook<D> for Debtor {
    fn begin(&mut self, device: &mut D) -> device::Result<Vec<LaneRows<'_>>> {
        // A direct plan makes the creditor's GPU wait for queries, so a GPU sends its plans only once its own step has
        // been enqueued, or else with the first query.
        if !D::IS_ASYNC || self.lanes.is_local() {
            self.send_plans(false);
        }
        self.register_lanes(device)?;
        Ok(self.remote_rows())
    }

    fn keys_selected(&mut self, device: &mut D, selection: &D::Buffer, rows: usize) {
        if self.sparse.distribute_selection(&mut self.lanes, &self.config, device, selection, rows).is_err() {
            // The device's next call reports the cause.
            self.abort_step();
        }
    }

    fn queries_ready(&mut self, layer: usize, device: &mut D, qkv: &D::Buffer) {
        // Copy the rows that each creditor needs into the outbox of its lane.
        for (creditor, _) in self.lanes.queried() {
            device.send_queries(&self.config.layers[layer].heads, creditor, layer, qkv);
        }
        if device.is_capturing() {
            // A CUDA graph is being captured, so nothing runs yet. See the module `graph`.
            return;
        }
        self.send_plans(false);
        Sparse::choose_gathers(&mut self.lanes, &self.config, self.pool.shape());
        if D::IS_ASYNC {
            self.write_marked_layer();
            self.post_queries_when_ready(layer, device);
        } else {
            self.post_queries(layer);
            self.write_completed_layer(layer);
        }
    }

    fn local_done(&mut self, layer: usize, device: &mut D, o: &mut D::Buffer, lse: &mut D::Buffer) {
        let started = Instant::now();
        let is_running = !device.is_capturing();
        let mut has_waited = false;
        if is_running {
            self.mark_layer(layer);
            has_waited = self.await_partials();
            self.sparse.attend_gathered(&mut self.lanes, &mut self.config, layer, self.pool.shape(), &self.stats);
            self.execute_actions();
        }
        let arrived = Instant::now();
        let mut has_merged = false;
        // A lost creditor is no longer among these. The scheduler discards the rows that needed its keys.
        for (creditor, _) in self.lanes.queried() {
            device.merge_partials(&self.config.layers[layer].heads, creditor, layer, o, lse);
            has_merged = true;
        }
        if has_merged && is_running {
            self.stats.record(Stage::Wait, if has_waited { (arrived - started).as_nanos() as u64 } else { 0 });
            self.stats.record(Stage::Merge, arrived.elapsed().as_nanos() as u64);
        }
    }

    fn stored(&mut self, layer: usize) {
        // A GPU's layers that have not left are written when the step is finished.
        if !D::IS_ASYNC {
            self.write_completed_layer(layer);
        }
    }

    fn launched(&mut self, whole: bool) {
        if D::IS_ASYNC {
            self.handle_launched(whole);
        }
    }
}

impl<D: Device> SplitHook<D> for Debtor {
    fn select_half(&mut self, half: u8) -> Vec<LaneRows<'_>> {
        self.lanes.select_half(half);
        self.remote_rows()
    }
}

impl Debtor {
    /// For each lane, the rows of the batch that have keys at its creditor.
    fn remote_rows(&self) -> Vec<LaneRows<'_>> {
        let queried = self.lanes.lanes().filter(|(_, lane)| !lane.rows().is_empty());
        let rows = queried.map(|(creditor, lane)| LaneRows {
            creditor,
            rows: lane.rows(),
            peer_mapped: lane.is_peer_mapped(),
            // Only the creditor's GPU opens the gates of a mapped inbox, so a graph can wait there only in a direct step.
            // With sparse attention, the host decides in each layer whom to ask.
            is_eager: lane.is_peer_mapped() && !lane.is_direct() || lane.is_sparse(),
        });
        rows.collect()
    }

    /// Tells each creditor which of its blocks the step attends to, unless it knows. True on the step's first call.
    fn send_plans(&mut self, is_graph: bool) -> bool {
        let is_first = self.lanes.send_plans(is_graph, |link, bytes| {
            let transport = link.transport;
            let defer = |event| self.deferred.push((link.transport, event));
            let send = |transport: &mut dyn Transport| transport.send(link.writer.peer, bytes);
            post_with_patience(&mut *self.transports[transport], self.config.deadline, defer, send)
                .map_err(LaneError::io)
        });
        self.execute_actions();
        is_first
    }

    /// Writes a layer's queries from the outboxes to the creditors' inboxes.
    fn post_queries(&mut self, layer: usize) {
        let head_dim = self.config.layers[layer].heads.head_dim;
        let mut failed = Vec::new();
        for (creditor, lane) in self.lanes.queried().filter(|(_, lane)| !lane.is_direct()) {
            let posted_ns = monotonic_ns();
            let Post { link, key, slot, header } = lane.post(layer as u32, posted_ns);
            link.relayed = link.relayed.wrapping_add(1);
            let transport = &mut *self.transports[link.transport];
            let outbox = &*link.port.outbox;
            let query_bytes = outbox.geometry().row_layout(head_dim).query_bytes(header.rows as usize);
            let len = if header.gathers { HEADER } else { query_bytes };
            let defer = |event| self.deferred.push((link.transport, event));
            let written = post_with_patience(transport, self.config.deadline, defer, |transport| {
                link.writer.write(transport, outbox, key, SlotNotify::Query(slot), &header, len)
            });
            failed.extend(written.err().map(|error| (creditor, LaneError::io(error))));
            self.stats.record(Stage::Post, monotonic_ns() - posted_ns);
        }
        for (creditor, error) in failed {
            self.lose(creditor, error);
        }
    }

    /// Polls until every queried creditor has replied or is lost. Returns false if all had replied already.
    fn await_partials(&mut self) -> bool {
        let started = Instant::now();
        let mut has_waited = false;
        while let Some((creditor, lane)) = self.lanes.awaited() {
            let transport = lane.link.transport;
            let elapsed = started.elapsed();
            let has_departed = || self.leased.contains(&creditor) && self.config.leases.until(creditor).is_none();
            if elapsed > self.config.deadline {
                self.lanes.time_out_partials();
                self.execute_actions();
            } else if elapsed > LIVENESS_CHECK_AFTER && has_departed() {
                self.lose(creditor, LaneError::Departed);
            } else {
                has_waited = true;
                self.wait_and_poll(transport, started);
                self.map_creditor_inboxes();
            }
        }
        has_waited
    }

    /// Yields the core, or sleeps once the wait that began at `started` has lasted longer than the spin time. Polls
    /// last, so that the caller sees what has arrived before it waits again.
    fn wait_and_poll(&mut self, transport: usize, started: Instant) {
        // Every such wait has a deadline of its own.
        distkv_compute::progress::note();
        // Only one transport can be slept on, so the sleep is short if others may have events too.
        let sleep = if self.transports.len() == 1 { Duration::from_millis(20) } else { Duration::from_micros(200) };
        if started.elapsed() < self.config.spin {
            std::thread::yield_now();
        } else if let Err(error) = self.transports[transport].wait(sleep) {
            tracing::warn!(%error, "waiting on a transport failed");
        } else {
            self.watched_ns = monotonic_ns();
        }
        self.poll_transports();
    }

    fn poll_transports(&mut self) {
        std::mem::take(&mut self.deferred).into_iter().for_each(|(index, event)| self.handle_event(index, event));
        let mut events = std::mem::take(&mut self.events);
        for index in 0..self.transports.len() {
            let polled = self.transports[index].poll(&mut |event| events.push(event.into()));
            events.drain(..).for_each(|event| self.handle_event(index, event));
            if let Err(error) = polled {
                for creditor in self.lanes.creditors(|lane| lane.link.transport == index) {
                    self.lanes.handle_failed(self.now(), creditor, LaneError::io(&error));
                }
            }
        }
        self.events = events;
        self.watched_ns = monotonic_ns();
        self.lanes.tick(self.now());
        self.execute_actions();
    }

    fn handle_event(&mut self, transport: usize, event: OwnedEvent) {
        let now = self.now();
        let peer = event.peer();
        let lane = self.lanes.find(|link| link.writer.peer == peer && link.transport == transport);
        match (event, lane.map(|(creditor, _)| creditor)) {
            (OwnedEvent::Notified(_, notify), Some(creditor)) => self.handle_partial(creditor, notify),
            (OwnedEvent::Message(_, bytes), Some(creditor)) => self.lanes.handle_message(now, creditor, &bytes),
            (OwnedEvent::Closed(_, reason), Some(creditor)) => {
                self.lanes.handle_failed(now, creditor, LaneError::Io(reason))
            }
            // A debtor opens all its connections itself.
            (OwnedEvent::Accepted(..), _) => self.transports[transport].disconnect(peer),
            (OwnedEvent::Connected(_), _) | (_, None) => {}
        }
    }

    /// A creditor has written to the inbox. If that is the awaited partial, the device may merge it.
    fn handle_partial(&mut self, creditor: InstanceId, notify: Notify) {
        let Some((_, lane)) = self.lanes.find(|link| link.creditor == creditor) else { return };
        let arrived_ns = monotonic_ns();
        let port = &lane.link.port;
        let slot = match SlotNotify::decode(notify) {
            Some(SlotNotify::Partial(slot)) if usize::from(slot) < SLOTS => slot,
            _ => return self.lanes.lose(creditor, LaneError::Violation("an unexpected notification")),
        };
        if let Some(Err(error)) = port.gpudirect.as_ref().map(|buffer| buffer.flush_nic_writes()) {
            return self.lanes.lose(creditor, LaneError::io(error));
        }
        let header = SlotHeader::decode(&port.inbox.header(slot)).ok();
        let Some((header, posted_ns)) = header.and_then(|it| Some((it, lane.accept_partial(slot, &it)?))) else {
            return self.lanes.reject_partial(creditor);
        };
        // A GPU waits at this layer's gate before it merges. With a mapped inbox it waits at another gate, and nothing
        // would close this one again.
        if !lane.is_peer_mapped() {
            lane.link.port.words.open(header.layer as usize);
        }
        lane.link.round_trip_ns = arrived_ns.saturating_sub(posted_ns);
        lane.record_reply(lane.link.round_trip_ns);
        let travel_ns = lane.link.round_trip_ns.saturating_sub(header.replied_ns.saturating_sub(header.received_ns));
        // A partial that has waited while this thread computed says nothing about the lane.
        let was_awaited = arrived_ns.saturating_sub(self.watched_ns) <= travel_ns / 2;
        if was_awaited
            && !header.gathers
            && let Some(time) = lane.link.fastest.record(header.rows, Duration::from_nanos(travel_ns))
        {
            self.stats.paths.set_round_trip(creditor, self.transports[lane.link.transport].name(), time);
        }
        self.stats.record_round_trip(posted_ns, &header, arrived_ns, lane.same_host());
    }

    /// Handles the lanes' events. The engine calls this before each step and while it is idle.
    pub fn poll(&mut self) {
        self.poll_transports();
        self.map_creditor_inboxes();
    }

    fn lose(&mut self, creditor: InstanceId, error: LaneError) {
        self.lanes.lose(creditor, error);
        self.execute_actions();
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }
}

/// The function through which the lanes' state machine sends its messages.
fn sender(transports: &mut [Box<dyn Transport>]) -> impl FnMut(&mut DebtorEnd, &[u8]) -> Result<(), LaneError> {
    |link, bytes| transports[link.transport].send(link.writer.peer, bytes).map_err(LaneError::io)
}

impl Lanes for Debtor {
    type End = DebtorEnd;

    fn debtor(&mut self) -> &mut debtor::Debtor<DebtorEnd> {
        &mut self.lanes
    }

    fn execute_actions(&mut self) {
        while let Some(order) = self.lanes.poll_action() {
            self.execute(order);
        }
        self.stats.set_rejected(self.lanes.rejected());
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]) {
        self.writes.begin_step(streaming);
        self.refresh_leases();
        self.lanes.begin_step(self.now(), parts, streaming);
        self.execute_actions();
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        self.flush(streaming);
    }

    fn write(&mut self, moves: &[BlockMove]) {
        (0..self.pool.shape().layers as usize).for_each(|layer| self.write_layer(moves, layer));
        self.flush(moves);
    }

    fn place(&mut self, moves: &[BlockMove]) {
        self.lanes.place(moves, sender(&mut self.transports));
        self.execute_actions();
    }
}

// ---- steps that a GPU runs asynchronously ---------------------------------------------

impl Debtor {
    /// See [`LayerHook::launched`](distkv_model::hook::LayerHook::launched).
    fn handle_launched(&mut self, whole: bool) {
        if !whole {
            return self.abort_step();
        }
        // An eager step has sent its plans with its first query.
        self.launch = Some(if self.send_plans(true) { Launch::Graph } else { Launch::Eager });
    }

    /// Completes the exchanges of the step that was launched, and posts the rest of the KV that it sends to creditors.
    /// The GPU may still be computing what follows the last exchange.
    pub fn finish<D: Device>(&mut self, device: &mut D) {
        let Some(launch) = self.launch.take() else { return };
        if launch == Launch::Graph {
            for layer in 0..self.config.layers.len() {
                if self.lanes.queried().all(|(_, lane)| lane.is_direct()) {
                    break;
                }
                self.post_queries_when_ready(layer, device);
                self.await_partials();
            }
            self.await_direct_lanes(device);
            for (_, lane) in self.lanes.queried() {
                let times = (0..self.config.layers.len()).filter_map(|layer| lane.link.port.words.exchange_ns(layer));
                times.for_each(|ns| self.stats.record(Stage::Device, ns));
            }
        }
        self.write_remaining_layers();
    }

    /// Waits until the GPU has put the queries of `layer` into the outboxes, and posts them.
    fn post_queries_when_ready<D: Device>(&mut self, layer: usize, device: &mut D) {
        let is_ready = |lane: &Lane<DebtorEnd>| lane.is_direct() || lane.link.port.words.sent() != lane.link.relayed;
        let mut spins = 0;
        while !self.lanes.queried().all(|(_, lane)| is_ready(lane)) {
            if spin(&mut spins) {
                if !device.is_healthy() {
                    // The device's next call reports the cause.
                    return self.abort_step();
                }
                self.poll();
            }
        }
        self.post_queries(layer);
    }

    /// Waits until the GPU has passed the last gate of each direct lane, or that lane's creditor is lost.
    fn await_direct_lanes<D: Device>(&mut self, device: &mut D) {
        let is_direct = |lane: &Lane<DebtorEnd>| lane.is_used() && lane.is_direct();
        let is_pending = |lane: &Lane<DebtorEnd>| is_direct(lane) && !lane.link.port.words.is_passed();
        let mut spins = 0;
        let mut progress = (0, Instant::now());
        while self.lanes.lanes().any(|(_, lane)| is_pending(lane)) {
            if !spin(&mut spins) {
                continue;
            }
            if !device.is_healthy() {
                return self.abort_step();
            }
            let pending = self.lanes.lanes().filter(|(_, lane)| is_pending(lane));
            let sent: u64 = pending.map(|(_, lane)| u64::from(lane.link.port.words.sent())).sum();
            if sent != progress.0 {
                progress = (sent, Instant::now());
            } else if progress.1.elapsed() > self.config.deadline {
                self.lanes.lose_all(is_pending, &LaneError::TimedOut("a partial"));
            }
            self.poll();
        }
        self.refresh_leases();
        self.lanes.check_leases(self.now(), is_direct);
        self.execute_actions();
    }

    /// Closes the lanes of a step that cannot complete. That opens their gates, so that no GPU keeps waiting.
    fn abort_step(&mut self) {
        self.lanes.lose_all(Lane::is_used, &LaneError::Aborted);
        self.execute_actions();
    }
}

/// Pauses between two reads of a flag. After a while it yields the core, which the creditor's thread may need. Returns
/// true when the periodic checks are due.
fn spin(spins: &mut u32) -> bool {
    *spins = spins.wrapping_add(1);
    if *spins < SPINS_PER_CHECK {
        std::hint::spin_loop()
    } else {
        std::thread::yield_now()
    }
    spins.is_multiple_of(SPINS_PER_CHECK)
}
