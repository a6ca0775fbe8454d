//! What a dispatcher knows of one node from its link, beyond the ledger.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::RequestId;
use crate::control::residency_row::ModelId;
use crate::dispatch::message::{HEARTBEAT_TIMEOUT, OfferRefusal, Status};

/// When a background request is due to start.
pub(super) const NEVER_DUE: Duration = Duration::MAX;

/// The least speed of a link in bytes per second, from which a large message gets its deadline.
const MIN_BANDWIDTH: f64 = 4e6;
/// The half-life of what a node was overdue when a request left it.
const LATENESS_HALF_LIFE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct RunnerPeer {
    pub link: Option<RunnerLink>,
    /// The requests that are offered to it or run there.
    pub requests: BTreeSet<RequestId>,
    /// Those that have not started, each with the time at which it was expected to.
    pub unstarted: BTreeMap<RequestId, Duration>,
    /// Where the next review of `unstarted` goes on.
    pub cursor: RequestId,
    /// The latest one, with its time.
    pub status: Option<(Duration, Status)>,
    /// A [probe](crate::dispatch::message::IngressMessage::Probe) is on its way.
    pub is_probed: bool,
    /// Until then, it gets a request only if no other node would take it.
    pub shunned_until: Duration,
    /// The queues that were full for a model and a tenant, each with the time until which that is believed.
    pub full: BTreeMap<(ModelId, u64), (Duration, OfferRefusal)>,
    /// When it last started a request of this ingress.
    progressed: Duration,
    /// How overdue it was when a request left it, and when that was.
    lateness: (Duration, Duration),
}

pub(super) struct RunnerLink {
    sent: u64,
    /// The number and the deadline of each message that awaits its acknowledgement.
    unacknowledged: VecDeque<(u64, Duration)>,
    /// The number of the message that has ended the link's latest idle time.
    first_offer: u64,
    /// When the latest frame came.
    pub heard: Duration,
}

impl RunnerLink {
    pub fn new(now: Duration) -> Self {
        Self { sent: 0, unacknowledged: VecDeque::new(), first_offer: 0, heard: now }
    }

    /// Counts a message. Heartbeats may pass where large packets do not, so each message has a deadline of its own.
    pub fn sent(&mut self, now: Duration, bytes: usize, was_idle: bool) {
        let transfer = Duration::from_secs_f64(bytes as f64 / MIN_BANDWIDTH);
        let start = self.unacknowledged.back().map_or(now + HEARTBEAT_TIMEOUT, |it| it.1.max(now + HEARTBEAT_TIMEOUT));
        self.sent += 1;
        self.unacknowledged.push_back((self.sent, start + transfer));
        self.first_offer = if was_idle { self.sent } else { self.first_offer };
    }

    pub fn heard(&mut self, now: Duration, received: u64) {
        self.heard = now;
        self.unacknowledged.drain(..self.unacknowledged.partition_point(|(number, _)| *number <= received));
    }

    /// For a link that has requests or a probe. Until the first of them has arrived, the runner sends no heartbeats.
    pub fn is_silent(&self, now: Duration) -> bool {
        let heartbeat = self.heard + HEARTBEAT_TIMEOUT;
        match self.unacknowledged.front() {
            Some((number, deadline)) if *number <= self.first_offer => now > *deadline,
            Some((_, deadline)) => now > heartbeat.min(*deadline),
            None => now > heartbeat,
        }
    }

    /// This node itself has been paused for this long, and has yet to read what came meanwhile.
    pub fn excuse(&mut self, pause: Duration) {
        self.heard += pause;
        self.unacknowledged.iter_mut().for_each(|(_, deadline)| *deadline += pause);
    }
}

impl RunnerPeer {
    pub fn started(&mut self, now: Duration) {
        self.progressed = now;
        self.lateness = Default::default();
        self.full.clear();
    }

    /// How long its oldest request has waited beyond the estimate, while no other has started. A request that has waited
    /// for long is likely to wait as long again, and so is a new one.
    pub fn overdue(&self, now: Duration) -> Duration {
        let waiting = self
            .unstarted
            .values()
            .find(|due| **due != NEVER_DUE)
            .map(|due| now.saturating_sub(self.progressed.max(*due)));
        let (lateness, at) = self.lateness;
        lateness.mul_f64(0.5f64.powf((now - at).div_duration_f64(LATENESS_HALF_LIFE))).max(waiting.unwrap_or_default())
    }

    /// Call it before a request leaves, or a node that does nothing would seem punctual once it has none.
    pub fn remember_lateness(&mut self, now: Duration) {
        self.lateness = (self.overdue(now), now);
    }

    /// Call it when a running request leaves, or one is refused as too long. Earlier waits then predict nothing.
    pub fn forget_lateness(&mut self) {
        self.lateness = Default::default();
    }

    /// True if nothing is lost by forgetting the node.
    pub fn is_blank(&self, now: Duration) -> bool {
        self.link.is_none()
            && self.requests.is_empty()
            && now >= self.shunned_until
            && self.overdue(now).as_millis() < 10
    }
}
