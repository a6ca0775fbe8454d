//! Enqueues a layer's attention on the GPU before its query arrives from another host (the feature `launch-ahead`).
//!
//! As in a direct step, the layer waits at a gate on the lane's own stream, and opens another gate when its partial is
//! complete. Here the creditor's thread takes the place of the debtor's GPU: it opens the first gate when the query has
//! arrived, and waits at the second. It enqueues one layer at a time, whenever it has no event to handle, so that the
//! launches overlap with the debtor's own work.
//!
//! Enqueued work cannot be canceled. If the expected query does not come, the layer runs on whatever its inbox slot
//! holds, and nothing is sent. That overwrites only the layer's outbox slot, whose last partial the debtor has received.
//!
//! This applies only to decode steps that the debtor replays as CUDA graphs, between GPUs that compute in the same
//! type. Each lane needs about 64 MiB of the creditor's GPU memory. The feature's check uses TCP on the loopback
//! interface, so it does not cover queries that arrive by GPUDirect RDMA.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use distkv_cluster::lane::wire::SlotHeader;
use distkv_compute::device::inbox::PeerInbox;
use distkv_compute::device::mailbox::LaneWords;
use distkv_compute::device::{DeviceError, DirectEndpoints, HeldStep};
use distkv_fabric::PeerId;
use distkv_kv::exchange::SLOTS;

use super::gate_timer::GateTimer;
use super::{Creditor, CreditorEnd, NO_QUEUE};
use crate::unused;

/// Maximum number of relayed lanes per creditor, which leaves hardware queues to the direct lanes.
const MAX_LANES: usize = 8;
/// What is reported as unused for a lane that gets no queue.
const FEATURE: &str = "launch-ahead for further lanes";
/// After a gate has timed out, its lane enqueues nothing ahead for this many timeouts. A debtor that keeps stalling then
/// leaves a stream waiting for only 1% of the time.
const PAUSE_IN_TIMEOUTS: u32 = 100;

/// The lanes whose layers may be enqueued ahead.
pub(super) struct Ahead {
    lanes: BTreeMap<PeerId, Relayed>,
    gate_timeout: Duration,
}

struct Relayed {
    timer: GateTimer,
    /// The gates that the GPU opens when a layer's partial is complete.
    done: LaneWords,
    next: Next,
    /// The end of the pause after the last timeout.
    resumes: Instant,
}

/// The layer whose query a lane expects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Unknown,
    /// It is still to be enqueued.
    Due(usize),
    Enqueued(usize),
}

impl Ahead {
    pub fn new(gate_timeout: Duration) -> Self {
        Self { lanes: BTreeMap::new(), gate_timeout }
    }

    pub fn is_relayed(&self, peer: PeerId) -> bool {
        self.lanes.contains_key(&peer)
    }
}

impl Relayed {
    fn expect(&mut self, layer: usize) {
        if layer < self.done.layers() && Instant::now() >= self.resumes {
            self.next = Next::Due(layer);
        }
    }
}

impl Creditor {
    /// Gives a new lane a stream and gates, if its layers can be enqueued ahead.
    pub(super) fn start_relaying(&mut self, peer: PeerId) {
        let Some(lane) = self.lanes.lane(peer) else { return };
        let CreditorEnd { inbox, outbox, writer, direct, .. } = &lane.link;
        let layers = lane.layers().clone();
        let geometry = *inbox.geometry();
        // With sparse attention, the keys of a layer are not known before its query.
        if direct.is_some() || lane.is_sparse() || !self.kernel.launches_ahead(lane.pool_view(), geometry.dtype) {
            return;
        }
        if self.ahead.lanes.len() == MAX_LANES {
            return unused::report(FEATURE, NO_QUEUE);
        }
        let join = || -> anyhow::Result<Relayed> {
            let words = Arc::new(LaneWords::new(layers.len())?);
            let done = LaneWords::new(layers.len())?;
            let timer = GateTimer::new(words.clone())?;
            let peer_inbox = PeerInbox::Host { slots: outbox.memory().clone(), words: done.memory().clone() };
            let endpoints = DirectEndpoints { layers, geometry, inbox: inbox.memory().clone(), words, peer_inbox };
            self.kernel.join_relayed(peer.0, endpoints, writer.row_buffer().cloned())?;
            Ok(Relayed { timer, done, next: Next::Unknown, resumes: Instant::now() })
        };
        match join() {
            Ok(relayed) => drop(self.ahead.lanes.insert(peer, relayed)),
            Err(error) if matches!(error.downcast_ref(), Some(DeviceError::NoQueue(_))) => {
                unused::report(FEATURE, NO_QUEUE)
            }
            Err(error) => self.give_up_relaying(peer, error),
        }
    }

    /// Lets an enqueued layer finish, and frees the lane's stream.
    pub(super) fn stop_relaying(&mut self, peer: PeerId) {
        if let Some(relayed) = self.ahead.lanes.remove(&peer) {
            relayed.timer.open();
            self.kernel.leave(peer.0);
        }
    }

    fn give_up_relaying(&mut self, peer: PeerId, error: impl std::fmt::Display) {
        tracing::warn!(?peer, %error, "a lane cannot launch ahead, and launches its kernels after each query");
        self.stop_relaying(peer);
    }

    /// Call when a lane has a new plan.
    pub(super) fn expect_first_layer(&mut self, peer: PeerId) {
        self.run_enqueued_layer(peer);
        let is_graph = self.lanes.lane(peer).is_some_and(|lane| lane.plan().relayed_graph && lane.plan().rows > 0);
        if let Some(relayed) = self.ahead.lanes.get_mut(&peer).filter(|_| is_graph) {
            relayed.expect(0);
        }
    }

    /// Enqueues the expected layer of one lane. Returns false if none is due.
    pub(super) fn enqueue_due_layer(&mut self) -> bool {
        let due = self.ahead.lanes.iter_mut().find_map(|(&peer, relayed)| match relayed.next {
            Next::Due(layer) => Some((peer, relayed, layer)),
            Next::Unknown | Next::Enqueued(_) => None,
        });
        let Some((peer, relayed, layer)) = due else { return false };
        let lane = self.lanes.lane(peer).expect("a relayed lane is open");
        let step = HeldStep { id: lane.link.plan_id, seqs: &lane.plan().seqs, runs: &lane.plan().runs };
        relayed.next = Next::Enqueued(layer);
        relayed.timer.start(layer, Instant::now() + self.ahead.gate_timeout);
        if let Err(error) = self.kernel.enqueue_layer(peer.0, layer, lane.pool_view(), &step) {
            self.give_up_relaying(peer, error);
        }
        true
    }

    /// Call when a query has arrived in `slot`. Returns true if an enqueued layer has computed its partial.
    pub(super) fn serve_ahead(&mut self, peer: PeerId, slot: u8, header: &SlotHeader) -> bool {
        let (Some(relayed), Some(lane)) = (self.ahead.lanes.get(&peer), self.lanes.lane(peer)) else { return false };
        let layer = header.layer as usize;
        let is_expected = [Next::Due(layer), Next::Enqueued(layer)].contains(&relayed.next)
            && usize::from(slot) == layer % SLOTS
            && !header.peer_mapped;
        let rows_on_gpu = lane.link.writer.row_buffer().filter(|_| relayed.next == Next::Enqueued(layer));
        if let Some(Err(error)) = rows_on_gpu.map(|buffer| buffer.flush_nic_writes()) {
            self.give_up_relaying(peer, error);
            return false;
        }
        let has_run = self.run_enqueued_layer(peer);
        if let Some(relayed) = self.ahead.lanes.get_mut(&peer).filter(|_| is_expected) {
            relayed.expect(layer + 1);
        }
        has_run && is_expected
    }

    /// Opens the gate of the lane's enqueued layer and waits for that layer, after which the lane expects no query.
    /// Returns false if there was none, or if it has started before this call.
    pub(super) fn run_enqueued_layer(&mut self, peer: PeerId) -> bool {
        let Some(relayed) = self.ahead.lanes.get_mut(&peer) else { return false };
        let Next::Enqueued(layer) = std::mem::replace(&mut relayed.next, Next::Unknown) else { return false };
        let is_in_time = relayed.timer.open();
        if !is_in_time {
            let pause = self.ahead.gate_timeout * PAUSE_IN_TIMEOUTS;
            relayed.resumes = Instant::now() + pause;
            self.stats.gate_timeouts.fetch_add(1, Relaxed);
            tracing::info!(?peer, layer, ?pause, "a query was late, so its lane does not launch ahead for a while");
        }
        if let Err(error) = self.kernel.await_layer(peer.0, layer, &relayed.done) {
            self.give_up_relaying(peer, error);
            return false;
        }
        is_in_time
    }
}
