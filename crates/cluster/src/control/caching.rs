//! The controller's part in the prefix cache: advertises this instance's hints, receives its peers' hints, and spreads
//! requests to clear the cache.

use core::net::SocketAddr;
use std::time::Duration;

use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::CacheTier;

use super::authority::Proof;
use super::directory::Prefills;
use super::event::{ControlAction, Note};
use super::hints::Advertiser;
use super::lending::Lending;
use super::message::{HintDelta, Packet};
use super::peers::Peers;
use super::rmanager::RManager;

pub(super) struct Caching {
    pub advertiser: Advertiser,
    /// The prefills in progress that the hints describe.
    advertised_prefills: Prefills,
    /// The latest known request to clear the cache, and the latest that has been carried out.
    pub clear_requested: u64,
    pub cleared_at: u64,
    /// The proof of the latest request that this instance has accepted from a peer, with its time.
    received: Option<(u64, Proof)>,
    /// The latest request that it has refused.
    refused: u64,
}

impl Caching {
    pub fn new(cleared_at: u64, is_of_seat: bool) -> Self {
        Self {
            advertiser: Advertiser::new(is_of_seat),
            advertised_prefills: Prefills::new(),
            clear_requested: cleared_at,
            cleared_at,
            received: None,
            refused: 0,
        }
    }

    /// For the node's next instance, whose tiers were last cleared at `cleared_at`.
    pub fn restart(&mut self, cleared_at: u64, peers: &mut Peers) {
        let requested = self.clear_requested;
        *self = Self {
            received: self.received,
            refused: self.refused,
            ..Self::new(cleared_at, peers.config.seat_of.is_some())
        };
        self.request_clear(requested, peers);
    }

    /// Updates this instance's hints, and sends peers as many changes as the traffic budget allows.
    pub fn advertise(&mut self, now: Duration, lending: &Lending, peers: &mut Peers) {
        self.collect_hints(lending, peers);
        self.send_hints(now, peers);
    }

    /// Like [`advertise`](Self::advertise), between gossip rounds. Under load, sending waits for the next round, which
    /// packs more changes into a datagram.
    pub fn advertise_early(&mut self, now: Duration, lending: &Lending, peers: &mut Peers) {
        if self.collect_hints(lending, peers) && !peers.has_left && self.advertiser.is_idle(now) {
            self.send_hints(now, peers);
        }
    }

    /// Sends hints at once. A starting node is ready when it has a peer's row, so the hints should arrive first.
    pub fn advertise_to_new_members(&mut self, now: Duration, lending: &Lending, peers: &mut Peers) {
        if !peers.has_left && self.advertiser.is_idle(now) {
            // A joiner accepts hints only after the reply to its announcement.
            peers.flush_swim();
            self.advertise(now, lending, peers);
        }
    }

    /// Returns true if a hint has changed.
    fn collect_hints(&mut self, lending: &Lending, peers: &Peers) -> bool {
        let mut slots = Vec::new();
        let changed = |rmanager: &RManager| {
            Some(Vec::from_iter(rmanager.pools().flat_map(|pool| pool.cache().take_changed_segments())))
        };
        let tiers = [
            (CacheTier::Main, changed(&lending.main)),
            (CacheTier::Host, lending.host_rmanager().and_then(changed)),
            (CacheTier::Disk, peers.config.disk.as_ref().map(|disk| disk.take_changed_segments())),
        ];
        // Removals go first, so that a new hint does not displace another while a slot is about to become free.
        for removals in [true, false] {
            for (tier, changes) in &tiers {
                let changes = changes.iter().flatten().filter(|(_, blocks)| (*blocks == 0) == removals);
                slots.extend(changes.filter_map(|(segment, blocks)| self.advertiser.record(*tier, *segment, *blocks)));
            }
        }
        let mut contents = peers.config.directory.write();
        if let Some(prefills) = contents.new_prefills.take() {
            let ended = self.advertised_prefills.keys().filter(|segment| !prefills.contains_key(segment));
            let changes = ended.map(|segment| (segment, &0)).chain(&prefills);
            slots.extend(changes.filter_map(|(segment, blocks)| self.advertiser.record_prefill(*segment, *blocks)));
            self.advertised_prefills = prefills;
        }
        if !slots.is_empty() {
            contents.set_slots(peers.config.instance, &slots);
        }
        !slots.is_empty()
    }

    fn send_hints(&mut self, now: Duration, peers: &mut Peers) {
        for (to, delta) in self.advertiser.poll(now, peers.config.instance, peers.members.up()) {
            peers.send_datagram(to, &Packet::Hints(delta));
        }
    }

    pub fn receive_hints(from: SocketAddr, delta: &HintDelta, peers: &mut Peers) {
        let gap = match peers.may_be_up(delta.instance) {
            true => peers.config.directory.write().apply(delta),
            // The sender learned of this instance first. It retries every round until it is known here.
            false => Some(0),
        };
        if let Some(version) = gap {
            peers.send_datagram(from, &Packet::HintsMissing { node: peers.config.instance.node(), version });
        }
    }

    /// The row of the peer `from` says that it has cleared its cache.
    pub fn learn_of_clear(&mut self, from: InstanceId, at_ms: u64, proof: Option<Proof>, peers: &mut Peers) {
        if at_ms == 0 || at_ms < self.clear_requested {
            return;
        }
        if peers.config.authority.accepts_clear(at_ms, proof) {
            self.received = proof.map(|proof| (at_ms, proof)).or(self.received);
            self.request_clear(at_ms, peers);
        } else if at_ms > self.clear_requested.max(self.refused) {
            self.refused = at_ms;
            peers.outputs.push_back(ControlAction::Note(Note::ClearRefused(from)));
        }
    }

    /// For this instance's row. A memory-only node without an API key passes on the proof of its debtors, so that one of
    /// them can restart.
    pub fn proof(&self, peers: &Peers) -> Option<Proof> {
        let received = self.received.filter(|(at_ms, _)| *at_ms == self.cleared_at).map(|(_, proof)| proof);
        received.or_else(|| (self.cleared_at > 0).then(|| peers.config.authority.prove_clear(self.cleared_at))?)
    }

    pub fn request_clear(&mut self, at_ms: u64, peers: &mut Peers) {
        if at_ms > self.clear_requested {
            self.clear_requested = at_ms;
            peers.outputs.push_back(ControlAction::ClearCache { at_ms });
        }
    }

    /// Records that the cache has been cleared. Returns false if that is old news.
    pub fn cleared(&mut self, at_ms: u64) -> bool {
        self.clear_requested = self.clear_requested.max(at_ms);
        let is_new = at_ms > self.cleared_at;
        self.cleared_at = self.cleared_at.max(at_ms);
        is_new
    }
}
