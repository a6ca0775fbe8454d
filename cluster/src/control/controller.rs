//! The controller: one instance's control plane as a sans-IO state machine.
//!
//! To drive it, call [`handle`] with the current time and one input, then call [`poll_output`] until it returns `None`.
//! Call `handle` with [`Input::Tick`] no later than [`deadline`]. Time must be monotonic. The same seed and inputs give
//! the same outputs.
//!
//! [`handle`]: Controller::handle
//! [`poll_output`]: Controller::poll_output
//! [`deadline`]: Controller::deadline

use core::net::{IpAddr, SocketAddr};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::rblock::InstanceId;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::config::check_addresses;
use super::debts::Debts;
use super::directory::{Directory, Prefills};
use super::gossip::{Gossip, publish_interval};
use super::hints::Advertiser;
use super::ledger::Ledger;
use super::lending::HostPool;
use super::links::Links;
use super::message::{DecodeError, Message, Packet, Role, Service};
use super::pinning::Pins;
use super::planning::Planning;
use super::rmanager::RManager;
use super::row::{HostTier, MAX_DEBTORS, MAX_HOST_DEBTORS, MAX_LINKS, PoolRow, Row, Stamp, Tier};
use super::seal::{NONCE_BYTES, Seal};
use super::slack::Reported;
use super::standing::Standings;
use super::swim::{Member, Swim};
use distkv_schedule::lendable::Claim;

pub use super::config::{Config, ConfigError};
pub use super::debts::{BorrowError, Loan};
pub use super::event::{ControlStats, Input, LocalStats, Note, Output, Report};

/// Minimum interval between publications of this instance's ledger row after memory is lent or repaid.
const MIN_PUBLISH_INTERVAL: Duration = Duration::from_millis(20);

/// Rejected datagrams are logged at most once per host in this interval.
const REJECT_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of hosts whose rejected datagrams are logged per [`REJECT_LOG_INTERVAL`].
const MAX_REJECT_LOG_HOSTS: usize = 16;

pub struct Controller {
    pub(super) config: Config,
    pub(super) seal: Seal,
    pub(super) rmanager: RManager,
    pub(super) host: Option<HostPool>,
    pub(super) debts: Debts,
    pub(super) pins: Pins,
    /// Messages between this instance as a debtor and its own host tier. Empty between calls to `handle`.
    pub(super) loopback: VecDeque<Message>,
    pub(super) advertiser: Advertiser,
    /// The [version](super::rmanager::LentPool::version) of the main pool that the hints describe.
    pub(super) advertised_pool: u64,
    /// The prefills in progress that the hints describe.
    pub(super) advertised_prefills: Prefills,
    /// The latest known request to clear the cache, and the latest that has been carried out.
    pub(super) clear_requested: u64,
    pub(super) cleared_at: u64,
    pub(super) swim: Swim,
    pub(super) gossip: Gossip,
    pub(super) links: Links,
    pub(super) planning: Planning,
    /// Lease duration of each creditor.
    pub(super) leases: BTreeMap<InstanceId, Duration>,
    pub(super) rng: ChaCha8Rng,
    pub(super) outputs: VecDeque<Output>,
    pub(super) stats: ControlStats,
    pub(super) local: LocalStats,
    pub(super) claim: Option<Claim>,
    pub(super) reported: Reported,
    pub(super) stamp: Stamp,
    /// Time of the last update of each instance's ledger row.
    pub(super) row_updated: BTreeMap<InstanceId, Duration>,
    /// Hosts whose datagrams were rejected, with the time at which that was logged.
    reject_logged: BTreeMap<IpAddr, Duration>,
    /// Creditors reported to the engine (alive, with a known ledger row), mapped to their incarnation.
    pub(super) announced: BTreeMap<InstanceId, u32>,
    pub(super) standings: Standings,
    /// Time of the last call to `handle`.
    pub(super) last: Duration,
    pub(super) next_heartbeat: Duration,
    pub(super) row_last: Duration,
    pub(super) row_next: Duration,
    pub(super) announce_next: Duration,
    pub(super) draining: bool,
    pub(super) drained: bool,
    pub(super) left: bool,
}

impl Controller {
    /// Creates a controller with no known peers. The first input should be an [`Input::Tick`].
    pub fn new(config: Config, rmanager: RManager, seed: u64) -> Result<Self, ConfigError> {
        config.check()?;
        let suspicion = config.suspicion;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let me = Member { address: config.gossip, instance: config.instance, incarnation: 0 };
        Ok(Self {
            seal: Seal::new(&config.key, config.cluster),
            clear_requested: config.cleared_at,
            cleared_at: config.cleared_at,
            config,
            advertised_pool: rmanager.lent_pool().version(),
            advertised_prefills: Prefills::new(),
            rmanager,
            host: None,
            debts: Debts::default(),
            pins: Pins::default(),
            loopback: VecDeque::new(),
            advertiser: Advertiser::default(),
            swim: Swim::new(me, suspicion, rng.random()),
            gossip: Gossip::default(),
            links: Links::default(),
            planning: Planning::default(),
            leases: BTreeMap::new(),
            rng,
            outputs: VecDeque::new(),
            stats: ControlStats::default(),
            local: LocalStats::default(),
            claim: None,
            reported: Reported::default(),
            stamp: Stamp::default(),
            row_updated: BTreeMap::new(),
            reject_logged: BTreeMap::new(),
            announced: BTreeMap::new(),
            standings: Standings::default(),
            last: Duration::ZERO,
            next_heartbeat: Duration::ZERO,
            row_last: Duration::ZERO,
            row_next: Duration::ZERO,
            announce_next: Duration::ZERO,
            draining: false,
            drained: false,
            left: false,
        })
    }

    /// Adds the host memory behind the GPU as a second pool, to which debtors open lanes at `addresses`. Call before the
    /// first input.
    pub fn with_host_tier(mut self, rmanager: RManager, addresses: Vec<String>) -> Result<Self, ConfigError> {
        check_addresses(&addresses)?;
        self.host = Some(HostPool { rmanager, addresses });
        self.publish();
        self.announce_creditor(self.config.instance.host_tier(), 0);
        Ok(self)
    }

    /// For simulated clusters, all of whose members must do the same.
    pub fn skip_encryption(&mut self) {
        self.seal = Seal::simulated();
    }

    /// Processes one input. `now` is monotonic time since an arbitrary origin.
    pub fn handle(&mut self, now: Duration, input: Input<'_>) {
        debug_assert!(now >= self.last, "time went backwards from {:?} to {now:?}", self.last);
        self.compensate_for_pause(now);
        if self.standings.advance(now) {
            self.update_surcharges();
        }
        self.gossip
            .ledger_mut()
            .expire_corrections(now)
            .into_iter()
            .for_each(|instance| self.copy_row_to_directory(instance));
        match input {
            Input::Datagram { from, bytes } => self.handle_datagram(now, from, bytes),
            Input::PeerConnected { conn, address } => {
                self.links.connected(now, conn, address);
                self.send_hello(conn);
            }
            Input::ConnectFailed { address } => self.links.failed(now, address),
            Input::PeerAccepted { conn } => self.links.accepted(now, conn),
            Input::PeerMessage { conn, bytes } => self.handle_message(now, conn, bytes),
            Input::PeerClosed { conn } => self.links.closed(conn),
            Input::LaneMeasured(row) if self.gossip.ledger().pool(row.peer).is_none() => {}
            Input::LaneMeasured(row) => self.links.lane_measured(row),
            Input::Borrow { request, blocks, avoid, only, host_tiers } => {
                self.borrow(now, request, blocks, avoid, only, host_tiers)
            }
            Input::Pin { request, wanted, creditors } => self.pin(now, request, wanted, creditors),
            Input::Claim(claim) => self.set_claim(claim),
            Input::RepeatSlack => self.reported.repeat(now),
            Input::Report(report) => {
                self.exchanged(now, &report.exchanges);
                self.plan(now, report.demand);
            }
            Input::ShrinkLoan { creditor, loan, keep } => self.shrink(now, creditor, loan, keep),
            Input::RepayLoan { creditor, loan } => {
                if let Some(loan) = self.debts.repay_loan(creditor, loan) {
                    self.repay(now, loan);
                }
            }
            Input::CreditorFailed { creditor, reason, is_final } => {
                self.creditor_failed(now, creditor, &reason, is_final)
            }
            Input::Join(address) => {
                if !self.config.join.contains(&address) {
                    self.config.join.push(address);
                    self.announce_next = now;
                }
            }
            Input::LocalRow(stats) => self.local = stats,
            Input::Advertise => self.advertise_early(now),
            Input::ClearCache { at_ms } => self.request_clear(at_ms),
            Input::CacheCleared { at_ms } => self.cache_cleared(now, at_ms),
            Input::Tick => {}
            Input::Drain => {
                self.draining = true;
                self.publish_soon();
            }
            Input::Leave => self.leave(now),
        }
        self.deliver_loopback(now);
        self.maintain(now);
        self.deliver_loopback(now);
        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
    }

    /// Invariants that hold between inputs, regardless of what peers send.
    fn assert_invariants(&self) {
        assert!(self.loopback.is_empty(), "a message to the own host tier is undelivered");
        assert!(self.debts.creditors().all(|creditor| self.leases.contains_key(&creditor)), "a loan has no lease");
        assert!(self.cleared_at <= self.clear_requested, "the cache was cleared without a request");
        assert!(self.draining || !(self.drained || self.left), "the instance stopped without draining");
        self.debts.assert_invariants();
        self.pins.assert_invariants();
    }

    /// Returns the next action for the driver, or `None` if there is none pending.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Latest time at which [`Input::Tick`] must be delivered; `None` after leaving the cluster.
    pub fn deadline(&self) -> Option<Duration> {
        if self.left {
            return None;
        }
        let fixed = [self.row_next, self.announce_next, self.gossip.deadline()];
        let heartbeat = self.debts.creditors().next().map(|_| self.next_heartbeat);
        let links = self.links.expiries(&self.config, &self.debts).map(|(_, expiry)| expiry).min();
        let expiry = self.rmanagers().filter_map(|(_, rmanager)| rmanager.next_expiry()).min();
        let rest = [heartbeat, links, self.swim.deadline(), expiry, self.debts.next_overdue(), self.pins.deadline()];
        fixed.into_iter().chain(rest.into_iter().flatten()).min()
    }

    pub fn stats(&self) -> ControlStats {
        ControlStats { garbage: self.stats.garbage + self.swim.refused(), ..self.stats }
    }

    pub fn directory(&self) -> &Directory {
        &self.config.directory
    }

    pub fn rmanager(&self) -> &RManager {
        &self.rmanager
    }

    pub fn debts(&self) -> &Debts {
        &self.debts
    }

    pub fn own(&self) -> InstanceId {
        self.config.instance
    }

    /// Number of live members, excluding this instance.
    pub fn members(&self) -> usize {
        self.swim.up().len()
    }

    /// The newest known state of every instance, including this one.
    pub fn ledger(&self) -> &Ledger {
        self.gossip.ledger()
    }

    /// The last known state of a creditor's pool. For this instance's host tier, that is its current state.
    pub(super) fn pool_row(&self, creditor: InstanceId) -> Option<PoolRow<'_>> {
        let pool = self.gossip.ledger().pool(creditor)?;
        Some(match self.host_rmanager().filter(|_| creditor == self.config.instance.host_tier()) {
            Some(host) => PoolRow { usage: host.usage(Tier::Host), draining: false, ..pool },
            None => pool,
        })
    }

    /// The pools that are compatible with this instance's KV shape and not avoided.
    pub(super) fn reachable_creditors(&self) -> impl Iterator<Item = PoolRow<'_>> {
        let reachable = self.announced.keys().filter(|creditor| !self.standings.is_avoided(**creditor));
        reachable.filter_map(|creditor| self.pool_row(*creditor))
    }

    // ---- datagrams --------------------------------------------------------------

    fn handle_datagram(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        let Some(plain) = self.seal.open(bytes) else {
            self.stats.unsealed += 1;
            if self.log_rejected(now, from, "decryption failed: the sender uses a different cluster name or key".into())
            {
                // The sender cannot decrypt this empty reply either, so the key mismatch is logged on both nodes.
                self.send_datagram(from, &Packet::Rows(Vec::new()));
            }
            return;
        };
        let packet = Packet::decode(&plain);
        if packet.is_ok() {
            self.swim.mark_received(now);
        }
        match packet {
            Ok(Packet::Swim(bytes)) => self.handle_swim(now, &bytes),
            Ok(Packet::Join { job, swim }) => {
                if self.config.job == Some(job) {
                    self.handle_swim(now, &swim);
                }
            }
            Ok(Packet::Digest(digest)) => {
                self.gossip.compare(&digest).iter().for_each(|packet| self.send_datagram(from, packet));
            }
            Ok(Packet::Rows(rows)) => rows.into_iter().for_each(|row| self.learn(now, row)),
            Ok(Packet::Hints(delta)) => self.receive_hints(from, &delta),
            Ok(Packet::HintsMissing { instance, version }) => self.advertiser.rewind(instance, version),
            Err(error) => {
                self.stats.garbage += 1;
                if self.log_rejected(now, from, error.to_string()) && matches!(error, DecodeError::Version { .. }) {
                    // The reply carries this node's version, so the mismatch is logged on both nodes.
                    self.send_datagram(from, &Packet::Rows(Vec::new()));
                }
            }
        }
    }

    /// Logs a rejected datagram, rate-limited per host. Returns true if it was logged.
    pub(super) fn log_rejected(&mut self, now: Duration, from: SocketAddr, reason: String) -> bool {
        self.reject_logged.retain(|_, at| now.saturating_sub(*at) < REJECT_LOG_INTERVAL);
        let new = self.reject_logged.len() < MAX_REJECT_LOG_HOSTS && !self.reject_logged.contains_key(&from.ip());
        if new {
            self.reject_logged.insert(from.ip(), now);
            self.outputs.push_back(Output::Note(Note::DatagramsRejected { from, reason }));
        }
        new
    }

    fn learn(&mut self, now: Duration, row: Row) {
        let (instance, cleared_at) = (row.instance, row.cleared_at);
        let engine_shape = row.shape.filter(|_| row.profile.role == Role::Engine);
        let is_same_model = row.profile.model.is_some() && row.profile.model == self.config.profile.model;
        let mismatch = match engine_shape == self.config.shape {
            false => Some(Note::OtherShape(instance)),
            true => (row.profile.layout.cuts != self.config.profile.layout.cuts).then_some(Note::OtherStages(instance)),
        };
        let mismatch = mismatch.filter(|_| is_same_model && self.gossip.ledger().get(instance).is_none());
        // Ledger rows of dead members keep circulating by gossip for a short time; ignore those rows.
        let Some(incarnation) = self.swim.up().get(&instance).map(|member| member.incarnation) else { return };
        if instance.is_host_tier() || !self.gossip.learn(row) {
            return;
        }
        self.outputs.extend(mismatch.map(Output::Note));
        self.row_updated.insert(instance, now);
        self.copy_row_to_directory(instance);
        self.announce_creditor(instance, incarnation);
        self.announce_creditor(instance.host_tier(), incarnation);
        self.request_clear(cleared_at);
        // A node without a model needs a pool before peers can offer it cached blocks.
        if let Some(shape) = engine_shape.filter(|_| self.config.shape.is_none()) {
            self.rmanager.adopt_shape(&shape);
        }
    }

    /// Copies a ledger row to the directory.
    pub(super) fn copy_row_to_directory(&self, instance: InstanceId) {
        self.config.directory.write().ledger.copy_row(self.gossip.ledger(), instance);
    }

    /// Reports a creditor with compatible memory to the engine, once for each incarnation of its instance.
    fn announce_creditor(&mut self, instance: InstanceId, incarnation: u32) {
        if self.announced.get(&instance) != Some(&incarnation)
            && let Some((host, endpoints)) = self.creditor(instance)
        {
            self.announced.insert(instance, incarnation);
            self.standings.forget(instance);
            self.update_surcharges();
            self.outputs.push_back(Output::CreditorUp { instance, host, endpoints });
        }
    }

    pub(super) fn send_datagram(&mut self, to: SocketAddr, packet: &Packet) {
        let mut plain = Vec::with_capacity(1300);
        packet.encode(&mut plain);
        let nonce: [u8; NONCE_BYTES] = self.rng.random();
        let bytes = self.seal.seal(nonce, &plain);
        self.stats.datagrams += 1;
        self.stats.datagram_bytes += bytes.len() as u64;
        self.outputs.push_back(Output::Datagram { to, bytes });
    }

    /// Returns the host id and lane endpoints of `instance` if its memory is compatible with this instance.
    fn creditor(&self, instance: InstanceId) -> Option<(u64, Vec<String>)> {
        let mine = self.config.shape?;
        let pool = self.gossip.ledger().pool(instance)?;
        pool.can_lend_to(&self.config.profile, &mine).then(|| (pool.owner.profile.host, pool.addresses.to_vec()))
    }

    // ---- time -----------------------------------------------------------------

    /// Extends timeouts after this process was stopped, starved or suspended. Nothing could be received during the
    /// pause, so the silence is no evidence that peers have failed.
    fn compensate_for_pause(&mut self, now: Duration) {
        let gap = now.saturating_sub(self.last);
        if gap > self.config.heartbeat * 2 && self.last > Duration::ZERO {
            self.links.prolong(gap);
            self.rmanagers_mut().for_each(|rmanager| rmanager.prolong(gap));
            self.swim.prolong(gap);
        }
        self.last = now;
    }

    fn maintain(&mut self, now: Duration) {
        if self.left {
            return;
        }
        let mut changes = Vec::new();
        self.swim.tick(now, &mut changes);
        self.apply_membership_changes(now, changes);
        let stale: Vec<_> = self.links.expiries(&self.config, &self.debts).filter(|(_, at)| *at <= now).collect();
        for (conn, _) in stale {
            self.outputs.push_back(Output::Disconnect { conn });
            self.links.closed(conn);
        }
        self.expire_loans(now);
        self.expire_pins(now);
        for pending in self.debts.overdue(now) {
            self.creditor_failed(now, pending.creditor, "it does not reply to requests for loans", false);
            self.refused(now, pending.creditor, pending.ticket);
        }
        if self.next_heartbeat <= now {
            self.next_heartbeat = now + self.config.heartbeat;
            let creditors: Vec<_> = self.debts.creditors().collect();
            creditors.into_iter().for_each(|creditor| self.send_heartbeat(now, creditor));
        }
        if self.row_next <= now {
            self.row_last = now;
            self.row_next = now + publish_interval(self.swim.up().len());
            self.publish();
        }
        if self.announce_next <= now {
            self.announce(now);
        }
        self.flush_swim();
        if self.gossip.deadline() <= now {
            self.advertise(now);
            let row = self.row();
            self.config.directory.write().ledger.replace(row);
        }
        for (to, packet) in self.gossip.round(now, self.swim.up(), &mut self.rng) {
            self.send_datagram(to, &packet);
        }
        let lends = self.rmanagers().any(|(_, rmanager)| rmanager.lent() > 0);
        let settled = self.draining && !lends && self.debts.is_empty() && self.pins.is_empty();
        if settled && !self.drained {
            self.drained = true;
            self.outputs.push_back(Output::Drained);
        }
    }

    pub(super) fn flush_swim(&mut self) {
        while let Some((to, bytes)) = self.swim.next_datagram() {
            self.send_datagram(to, &Packet::Swim(bytes));
        }
    }

    /// Publishes this instance's ledger row if it has changed.
    pub(super) fn publish(&mut self) {
        let mut row = self.row();
        let known = self.gossip.ledger().get(row.instance);
        if known.is_some_and(|known| Row { stamp: row.stamp, ..known.clone() } == row) {
            return;
        }
        self.stamp.version = self.stamp.version.saturating_add(1);
        row.stamp = self.stamp;
        self.gossip.learn(row);
        self.copy_row_to_directory(self.config.instance);
        self.inform_claimant();
    }

    /// Schedules the next publication of this instance's ledger row as early as the rate limit allows.
    pub(super) fn publish_soon(&mut self) {
        self.row_next =
            self.row_next.min(self.row_last + MIN_PUBLISH_INTERVAL.max(publish_interval(self.swim.up().len()) / 4));
    }

    pub(super) fn row(&self) -> Row {
        let largest_debts = |rmanager: &RManager, limit| {
            let mut debts = rmanager.debts();
            debts.sort_by_key(|debt| (std::cmp::Reverse(debt.blocks), debt.debtor));
            debts.truncate(limit);
            debts
        };
        let mut links: Vec<_> = self.links.rows().collect();
        links.truncate(MAX_LINKS);
        Row {
            instance: self.config.instance,
            stamp: self.stamp,
            profile: self.config.profile.clone(),
            service: if self.draining { Service::Draining } else { Service::Serving },
            shape: self.rmanager.shape(),
            shapeable_bytes: self.rmanager.shapeable_bytes(),
            tiers: vec![self.rmanager.usage(self.config.tier)],
            debts: largest_debts(&self.rmanager, MAX_DEBTORS),
            borrowed: self.debts.borrowed(),
            running: self.local.running,
            waiting: self.local.waiting,
            claim: self.claim,
            tokens_s: self.local.tokens_s,
            perf: self.local.perf,
            links,
            host_tier: self.host.as_ref().map(|host| HostTier {
                usage: host.rmanager.usage(Tier::Host),
                creditor: host.addresses.clone(),
                debts: largest_debts(&host.rmanager, MAX_HOST_DEBTORS),
                key_ns: self.local.host_key_ns,
                spare: host.rmanager.pool().map_or(0, |pool| pool.cache().spare() as u32),
            }),
            backlog: self.local.backlog,
            cleared_at: self.cleared_at,
            updates: self.local.updates,
        }
    }
}
