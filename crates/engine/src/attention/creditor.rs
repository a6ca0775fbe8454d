//! The creditor's half of a query's path, in the order in which it runs.
//!
//! A creditor is one thread with one transport, so a node that listens on shm and tcp runs two. It sleeps until a
//! [debtor](super::debtor) writes a query into a lane's inbox. It validates the query, attends to the rBlocks that it
//! has lent, and writes the partial into the debtor's inbox. On a GPU, the kernels may have been enqueued [`ahead`].
//!
//! It shares only the lock-free rBlock table and the list of loans with the node's engine, so a query never waits for
//! the engine's thread.

mod ahead;
mod check;
mod connect;
mod gate_timer;
mod stores;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Acquire, Ordering::Relaxed};
use std::time::{Duration, Instant};

use distkv_cluster::control::rmanager::LentPool;
use distkv_cluster::lane::creditor::{self, Query, Verdict};
use distkv_cluster::lane::error::Refusal;
use distkv_cluster::lane::wire::{LaneMessage, SlotHeader, SlotNotify};
use distkv_compute::device::mailbox::{HEADER, Mailbox};
use distkv_compute::device::{self, DeviceError, HeldStep, HolderKernel, SlotBody};
use distkv_fabric::{Notify, PeerId, RegionId, RemoteKey, Transport};
use distkv_kv::exchange::SLOTS;

use self::ahead::Ahead;
pub(crate) use self::connect::ring_slots;
use self::connect::{DirectPath, Ring};
use self::stores::Stores;
use super::probe::Echo;
use super::slots::SlotWriter;
use super::stats::monotonic_ns;
use crate::event::OwnedEvent;

const IDLE_WAIT: Duration = Duration::from_millis(500);
const PROOF_WAIT: Duration = Duration::from_millis(1);

/// The lending side of a pool: the lanes from debtors over one transport.
pub struct Creditor {
    transport: Box<dyn Transport>,
    kernel: Box<dyn HolderKernel>,
    lanes: creditor::Creditor<PeerId, CreditorEnd>,
    /// Opens the pool to the debtors that write directly into it.
    exported: Option<RemoteKey>,
    /// The attention of other shapes that has passed its check on this GPU.
    checked: Vec<check::Subject>,
    /// The number of valid plans so far, on all lanes.
    plans: u64,
    /// Debtors that have yet to prove their mapping of this GPU's inbox.
    offered: Vec<PeerId>,
    /// Debtors whose inbox is being mapped for direct exchanges.
    mapping: Vec<PeerId>,
    /// Serves the connections that only measure a path.
    echo: Echo,
    stores: Stores,
    ahead: Ahead,
    stats: Arc<CreditorStats>,
    /// Reused by each poll.
    events: Vec<OwnedEvent>,
}

/// Why a lane's kernels are launched only after each query has arrived.
const NO_QUEUE: &str = "each takes one of the GPU's hardware queues, and none is left for it";

/// The connection and the buffers of one lane.
struct CreditorEnd {
    inbox: Mailbox,
    outbox: Mailbox,
    writer: SlotWriter,
    /// Opens the debtor's inbox.
    partial_key: RemoteKey,
    /// Identifies the current plan or selection to the kernel, which uploads its block list once for all its layers.
    plan_id: u64,
    /// Receives the debtor's KV if the pool is on a GPU or is a guest pool.
    ring: Option<Ring>,
    /// Set if both GPUs are on this host and may exchange queries and partials directly.
    direct: Option<DirectPath>,
    /// Everything to deregister from the transport when the lane closes.
    regions: Vec<RegionId>,
}

impl Creditor {
    /// A layer that is enqueued ahead waits for its query for at most `gate_timeout`.
    pub fn new(
        transport: Box<dyn Transport>,
        loans: Arc<LentPool>,
        kernel: Box<dyn HolderKernel>,
        stats: Arc<CreditorStats>,
        gate_timeout: Duration,
    ) -> Self {
        let lanes = creditor::Creditor::new(loans);
        Self {
            transport,
            kernel,
            lanes,
            exported: None,
            checked: Vec::new(),
            plans: 0,
            offered: Default::default(),
            mapping: Default::default(),
            echo: Default::default(),
            stores: Default::default(),
            ahead: Ahead::new(gate_timeout),
            stats,
            events: Default::default(),
        }
    }

    /// Serves until `stop` is set and the transport's waker is called. After each event the thread spins for `spin`
    /// before it sleeps, because the next layer's query is usually close behind.
    pub fn run(mut self, stop: &AtomicBool, spin: Duration) {
        let mut last_event = Instant::now();
        let mut serve = || -> distkv_fabric::Result<()> {
            while !stop.load(Acquire) {
                if self.poll()? {
                    last_event = Instant::now();
                } else if last_event.elapsed() < spin || self.stores.needs_polling() {
                    std::thread::yield_now();
                } else if last_event.elapsed() < IDLE_WAIT && self.offered.len() + self.mapping.len() > 0 {
                    // A debtor proves a mapping through shared memory, which does not wake this thread.
                    self.transport.wait(PROOF_WAIT)?;
                } else {
                    self.transport.wait(IDLE_WAIT)?;
                }
            }
            Ok(())
        };
        if let Err(error) = serve() {
            tracing::error!(%error, "the creditor's transport failed; debtors cannot reach the memory that it lent");
        }
    }

    /// Handles the events that have arrived, in order, or else enqueues a layer ahead. Returns false if there was nothing
    /// to do.
    pub fn poll(&mut self) -> distkv_fabric::Result<bool> {
        self.acknowledge_stores();
        let mut events = std::mem::take(&mut self.events);
        let mut is_busy = false;
        events.append(&mut self.stores.deferred);
        self.transport.poll(&mut |event| events.push(event.into()))?;
        for event in events.drain(..) {
            if self.stores.must_defer(&event) {
                self.stores.deferred.push(event);
                continue;
            }
            is_busy = true;
            match event {
                OwnedEvent::Accepted(peer, hello) => self.handle_hello(peer, &hello),
                OwnedEvent::Message(peer, bytes) => self.handle_message(peer, &bytes),
                OwnedEvent::Notified(peer, notify) => self.handle_notify(peer, notify),
                OwnedEvent::Closed(peer, _) => self.remove(peer),
                OwnedEvent::Connected(_) => unreachable!("a creditor opens no connections"),
            }
        }
        self.events = events;
        self.check_claims();
        std::mem::take(&mut self.mapping).into_iter().for_each(|peer| self.map_debtor_inbox(peer));
        Ok(is_busy || self.enqueue_due_layer())
    }

    /// A step begins with a plan. The other messages concern the debtor's KV and the set-up of the lane.
    fn handle_message(&mut self, peer: PeerId, bytes: &[u8]) {
        let Some(lane) = self.lanes.lane(peer) else {
            return self.close(peer, &Refusal::Violation("a message without a lane"));
        };
        match lane.handle_message(bytes) {
            Verdict::Planned => {
                self.plans += 1;
                lane.link.plan_id = self.plans;
                if lane.plan().direct {
                    self.enqueue_direct_step(peer);
                } else {
                    self.expect_first_layer(peer);
                }
            }
            Verdict::Refused { step, refusal } => self.refuse_step(peer, step, &refusal),
            Verdict::Store(store) => self.store(peer, &store),
            Verdict::Placed(count) => {
                self.stats.placed.fetch_add(count, Relaxed);
                self.reply(peer, &LaneMessage::Placed);
            }
            Verdict::Mapped => self.handle_mapped(peer),
            Verdict::Close(refusal) => self.close(peer, &refusal),
        }
    }

    /// In each layer, the debtor writes its queries into a slot of the inbox, with a notification.
    fn handle_notify(&mut self, peer: PeerId, notify: Notify) {
        if let Some(echoed) = self.echo.handle_notify(&mut *self.transport, peer, notify) {
            return self.check_sent(peer, echoed);
        }
        let received_ns = monotonic_ns();
        let lane = self.lanes.lane(peer);
        let (slot, header) = match (SlotNotify::decode(notify), lane) {
            (Some(SlotNotify::Query(slot)), Some(lane)) if usize::from(slot) < SLOTS => {
                (slot, SlotHeader::decode(&lane.link.inbox.header(slot)))
            }
            _ => return self.close(peer, &Refusal::Violation("an unexpected notification")),
        };
        match header {
            Ok(header) => match self.serve_query(peer, slot, SlotHeader { received_ns, ..header }) {
                Ok(sent) => self.check_sent(peer, sent),
                Err(refusal) => self.refuse_step(peer, header.step, &refusal),
            },
            Err(error) => self.close(peer, &error.into()),
        }
    }

    /// Computes the partial of the query in `slot`, and returns the result of sending it.
    fn serve_query(
        &mut self,
        peer: PeerId,
        slot: u8,
        header: SlotHeader,
    ) -> Result<distkv_fabric::Result<()>, Refusal> {
        let is_computed = self.serve_ahead(peer, slot, &header);
        let lane = self.lanes.lane(peer).expect("the query arrived on a lane");
        let query = lane.admit(&header)?;
        let len = if is_computed {
            self.stats.launched_ahead.fetch_add(1, Relaxed);
            query.link.inbox.geometry().row_layout(query.layer.heads.head_dim).partial_bytes(query.plan.rows)
        } else {
            attend(&mut *self.kernel, query, slot, &header).map_err(Refusal::io)?
        };
        // The blocks were read without a lock, so their loans may have ended meanwhile.
        lane.confirm(&header)?;

        let header = SlotHeader { replied_ns: monotonic_ns(), ..header };
        let CreditorEnd { writer, outbox, partial_key, .. } = &lane.link;
        let sent = writer.write(&mut *self.transport, outbox, partial_key, SlotNotify::Partial(slot), &header, len);
        self.stats.record_query(&header, lane.plan(), lane.layers().len(), lane.kv_ratio());
        Ok(sent)
    }

    /// In a direct step no query reaches this thread. The GPU is given all layers at once, and runs each when the
    /// debtor's GPU has written its queries.
    fn enqueue_direct_step(&mut self, peer: PeerId) {
        if self.ahead.is_relayed(peer) {
            return self.close(peer, &Refusal::Violation("a direct step on a lane that is not mapped"));
        }
        let Some(lane) = self.lanes.lane(peer) else { return };
        let plan = lane.plan();
        let layers = lane.layers().len() as u64;
        let step = HeldStep { id: lane.link.plan_id, seqs: &plan.seqs, runs: &plan.runs };
        if let Err(error) = self.kernel.enqueue_step(peer.0, lane.pool_view(), &step) {
            // Closing the lane ends the wait of the debtor's GPU.
            return self.close(peer, &Refusal::io(error));
        }
        self.stats.answered.fetch_add(layers, Relaxed);
        self.stats.rows.fetch_add(plan.rows as u64 * layers, Relaxed);
    }

    fn refuse_step(&mut self, peer: PeerId, step: u64, refusal: &Refusal) {
        self.run_enqueued_layer(peer);
        self.stats.refused.fetch_add(1, Relaxed);
        tracing::warn!(step, reason = %refusal, "refused a step");
        self.reply(peer, &LaneMessage::StepRefused { step, reason: LaneMessage::reason(refusal) });
    }

    fn reply(&mut self, peer: PeerId, message: &LaneMessage) {
        let sent = self.transport.send(peer, &message.encode());
        self.check_sent(peer, sent);
    }

    /// Ends a lane to which nothing can be sent. That deserves no warning: if the debtor has died, the control plane
    /// reports it.
    fn check_sent(&mut self, peer: PeerId, sent: distkv_fabric::Result<()>) {
        if let Err(error) = sent {
            tracing::info!(?peer, reason = %error, "a lane has ended");
            self.transport.disconnect(peer);
            self.remove(peer);
        }
    }

    /// Ends the lane of a debtor that cannot be served.
    fn close(&mut self, peer: PeerId, refusal: &Refusal) {
        self.stats.refused.fetch_add(1, Relaxed);
        tracing::warn!(?peer, reason = %refusal, "closed a lane");
        self.transport.disconnect(peer);
        self.remove(peer);
    }
}

/// MicroAttention: attends to the plan's rBlocks with the queries in `slot`, and leaves the partial in the same slot of
/// the outbox; or copies the selected keys there, if the debtor asks for that. Returns the size of the reply in bytes.
fn attend(
    kernel: &mut dyn HolderKernel,
    query: Query<'_, CreditorEnd>,
    slot: u8,
    header: &SlotHeader,
) -> device::Result<usize> {
    let Query { link: CreditorEnd { inbox, outbox, writer, plan_id, .. }, pool, plan, layer } = query;
    let (seqs, runs) = plan.attended();
    if header.gathers {
        let len = HEADER + runs.len() * pool.shape().layer_bytes();
        if len > outbox.geometry().stride() || writer.row_buffer().is_some() || header.peer_mapped {
            return Err(DeviceError::Unsupported("the selected keys do not fit the lane's mailbox".into()));
        }
        let tokens = runs.iter().map(|run| run.block);
        let at = outbox.geometry().offset(slot) + HEADER;
        pool.gather(layer.kv, tokens, outbox.memory(), at).map_err(|error| DeviceError::System(error.to_string()))?;
        return Ok(len);
    }
    let step = HeldStep { id: *plan_id, seqs, runs };
    let layout = inbox.geometry().row_layout(layer.heads.head_dim);
    let len = layout.partial_bytes(plan.rows);
    if let Some(buffer) = writer.row_buffer() {
        // The NIC has written the queries into GPU memory, and will read the partial from there.
        buffer.flush_nic_writes()?;
        let addresses = (buffer.address(buffer.size().inbox_at(slot)), buffer.address(buffer.size().outbox_at(slot)));
        kernel.attend_in_place(&layer, pool, &step, addresses)?;
    } else if header.peer_mapped {
        // The debtor's GPU has written the queries into this GPU's inbox, and this GPU writes the partial into its.
        kernel.attend_joined(writer.peer.0, (slot.into(), &layer), pool, &step)?;
    } else {
        let queries = inbox.body(slot, layout.bytes(plan.rows));
        let partials = outbox.body_mut(slot, len - HEADER);
        kernel.micro_attention(&layer, pool, &step, SlotBody { dtype: layout.dtype, queries, partials })?;
    }
    Ok(len)
}

/// The fewest keys to attend to before the measured time per key is trusted.
const MIN_TIMED_KEYS: u64 = 1 << 20;

/// The counters of a pool's creditor threads.
#[derive(Debug, Default)]
pub struct CreditorStats {
    /// Queries served, one per lane and layer.
    pub answered: AtomicU64,
    /// The rows of those queries.
    pub rows: AtomicU64,
    /// The queries whose kernels were waiting at a gate that this node's thread then opened.
    pub launched_ahead: AtomicU64,
    /// Layers that were enqueued ahead, and whose query did not arrive in time.
    pub gate_timeouts: AtomicU64,
    /// Nanoseconds spent in MicroAttention.
    pub attention_ns: AtomicU64,
    /// Hellos, plans and queries that were refused.
    pub refused: AtomicU64,
    /// rBlocks that debtors have placed here.
    pub placed: AtomicU64,
    /// The keys that decode queries have attended to, and the time that took, multiplied by the number of layers. Keys of
    /// another shape count by their size.
    keys: AtomicU64,
    keys_ns: AtomicU64,
}

impl CreditorStats {
    fn record_query(&self, header: &SlotHeader, plan: &creditor::ReadyPlan, layers: usize, kv_ratio: f64) {
        let ns = header.replied_ns - header.received_ns;
        self.answered.fetch_add(1, Relaxed);
        self.rows.fetch_add(plan.rows as u64, Relaxed);
        self.attention_ns.fetch_add(ns, Relaxed);
        // Prefill is bound by arithmetic, so only queries with one row per sequence measure the time to read a key.
        let (_, runs) = plan.attended();
        if plan.rows == plan.seqs.len() && !runs.is_empty() && !header.gathers {
            let keys: u64 = runs.iter().map(|run| u64::from(run.tokens)).sum();
            self.keys.fetch_add((keys as f64 * kv_ratio) as u64, Relaxed);
            self.keys_ns.fetch_add(ns * layers as u64, Relaxed);
        }
    }

    /// The nanoseconds that a decode step spends on one key, summed over all layers, once that has been measured.
    pub fn key_ns(&self) -> Option<f32> {
        let keys = self.keys.load(Relaxed);
        (keys >= MIN_TIMED_KEYS).then(|| self.keys_ns.load(Relaxed) as f32 / keys as f32)
    }
}
