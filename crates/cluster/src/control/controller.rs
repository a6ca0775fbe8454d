//! The controller: a node's control plane as a sans-IO state machine. The membership and the ledger belong to the node;
//! loans, plans and hints belong to its instance, which can be [replaced](Controller::replace_instance).
//!
//! To drive it, call [`handle`] with the current time and one input, then call [`poll_action`] until it returns `None`.
//! Call `handle` with [`Input::Tick`] no later than [`deadline`]. Time must be monotonic. The same seed and inputs give
//! the same outputs.
//!
//! [`handle`]: Controller::handle
//! [`poll_action`]: Controller::poll_action
//! [`deadline`]: Controller::deadline

use core::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvShape, NodeId};
use distkv_schedule::lendable::{Claim, Lendable};

use super::borrowing::{Borrower, Loans};
use super::caching::Caching;
use super::config::check_addresses;
use super::creditors::{Creditors, CreditorsView};
use super::debts::Debts;
use super::directory::Directory;
use super::hosting::{Hosting, Needs, may_be_hosted};
use super::ledger::Ledger;
use super::lending::{HostPool, Lending};
use super::members::Relay;
use super::message::{Message, Packet, Role, Service};
use super::own_row::{FANOUT, OwnRow, spread_row};
use super::peers::Peers;
use super::pinning::Pinning;
use super::planning::Planning;
use super::rmanager::RManager;
use super::row::{ListingRow, Row, Stamp};
use super::seal::Seal;
use super::slack::{Reported, lenders, slack};
use super::swim::Change;
use super::view::{self, LedgerView};

pub use super::config::{Config, ConfigError};
pub use super::debts::{BorrowError, Loan};
pub use super::event::{ControlAction, ControlStats, Input, LocalStats, Note, Report};

/// Maximum number of members to which a leaving instance sends its final ledger row.
const LEAVE_FANOUT: usize = 32;

/// Passes each input to the part that owns the state concerned.
pub struct Controller {
    peers: Peers,
    lending: Lending,
    creditors: Creditors,
    loans: Loans,
    planning: Planning,
    caching: Caching,
    own_row: OwnRow,
    reported: Reported,
    /// Time of the last call to `handle`.
    last: Duration,
    /// See [`instances_met`](Self::instances_met).
    instances_met: u64,
}

impl Controller {
    /// Creates a controller with no known peers. The first input should be an [`Input::Tick`].
    pub fn new(config: Config, rmanager: RManager, seed: u64) -> Result<Self, ConfigError> {
        config.check()?;
        Ok(Self {
            caching: Caching::new(config.cleared_at, config.seat_of.is_some()),
            peers: Peers::new(config, seed),
            lending: Lending { main: rmanager, host: None, hosting: Hosting::default() },
            creditors: Creditors::default(),
            loans: Loans::default(),
            planning: Planning::default(),
            own_row: OwnRow::default(),
            reported: Reported::default(),
            last: Duration::ZERO,
            instances_met: 0,
        })
    }

    /// Adds the host memory behind the GPU as a second pool, to which debtors open lanes at `addresses`. Call before the
    /// first input.
    pub fn with_host_tier(mut self, rmanager: RManager, addresses: Vec<String>) -> Result<Self, ConfigError> {
        check_addresses(&addresses)?;
        self.lending.host = Some(HostPool { rmanager, addresses });
        self.publish();
        self.creditors.announce(self.peers.config.instance.host_tier(), 0, &mut self.peers);
        Ok(self)
    }

    /// Ends the instance, whatever it has lent or borrowed, and starts the one that `config` describes. That must have
    /// another id of the same node. `host_tier` is as for [`with_host_tier`](Self::with_host_tier).
    pub fn replace_instance(
        &mut self,
        now: Duration,
        config: Config,
        main: RManager,
        host_tier: Option<(RManager, Vec<String>)>,
    ) -> Result<(), ConfigError> {
        let own = config.instance;
        assert!(own.node() == self.own().node() && own != self.own(), "{own:?} cannot follow {:?}", self.own());
        config.check()?;
        host_tier.iter().try_for_each(|(_, addresses)| check_addresses(addresses))?;
        self.peers.disconnect_all();
        let join = std::mem::take(&mut self.peers.config.join);
        let directory = self.peers.config.directory.clone();
        self.peers.config = Config { join, directory, ..config };
        {
            let mut directory = self.peers.config.directory.write();
            directory.own = own;
            directory.new_prefills = None;
            directory.forget_predecessors(own);
        }
        let host = host_tier.map(|(rmanager, addresses)| HostPool { rmanager, addresses });
        self.lending = Lending { main, host, hosting: Hosting::default() };
        (self.creditors, self.loans, self.planning, self.reported) = Default::default();
        self.creditors.update_surcharges(&mut self.peers);
        self.caching.restart(self.peers.config.cleared_at, &mut self.peers);
        self.own_row.forget_instance();
        self.publish();
        self.creditors.announce(own.host_tier(), 0, &mut self.peers);
        Vec::from_iter(self.peers.peer_rows().map(|row| row.instance)).into_iter().for_each(|it| self.meet(it, true));
        // Peers would otherwise go on counting on the earlier instance, and this one waits for their answers.
        self.peers.send_own_row(self.peers.members.up().keys().copied().take(FANOUT).collect());
        self.handle(now, Input::Tick);
        Ok(())
    }

    /// For simulated clusters, all of whose members must do the same.
    pub fn skip_encryption(&mut self) {
        self.peers.seal = Seal::simulated();
    }

    /// Processes one input. `now` is monotonic time since an arbitrary origin.
    pub fn handle(&mut self, now: Duration, input: Input<'_>) {
        debug_assert!(now >= self.last, "time went backwards from {:?} to {now:?}", self.last);
        self.compensate_for_pause(now);
        if self.creditors.standings.advance(now) {
            self.creditors.update_surcharges(&mut self.peers);
        }
        self.peers
            .gossip
            .ledger_mut()
            .expire_corrections(now)
            .into_iter()
            .for_each(|node| self.peers.copy_row_to_directory(node));
        match input {
            Input::Datagram { from, bytes } => self.handle_datagram(now, from, bytes),
            Input::PeerConnected { conn, address } => {
                self.peers.links.connected(now, conn, address);
                self.peers.send_hello(conn);
            }
            Input::ConnectFailed { address } => self.peers.links.failed(now, address),
            Input::PeerAccepted { conn } => self.peers.links.accepted(now, conn),
            Input::PeerMessage { conn, bytes } => {
                if let Some((from, message)) = self.peers.receive(now, conn, bytes) {
                    self.dispatch(now, from, message).iter().for_each(|reply| self.peers.send(conn, reply));
                }
            }
            Input::PeerClosed { conn } => self.peers.links.closed(conn),
            Input::LaneMeasured(row) if self.peers.gossip.ledger().pool(row.peer).is_none() => {}
            Input::LaneMeasured(row) => self.peers.links.lane_measured(row),
            Input::Borrow { request, blocks, avoid, only, host_tiers } => {
                self.borrower().borrow(request, blocks, avoid, only, host_tiers)
            }
            Input::Pin { request, wanted, creditors } => {
                self.borrower().continue_pin(Pinning::new(request, wanted, creditors))
            }
            Input::Claim(claim) => self.set_claim(claim),
            Input::RepeatSlack => self.reported.repeat(now),
            Input::Report(report) => {
                self.creditors.exchanged(now, &report.exchanges, &self.lending, &mut self.peers);
                self.planning.plan(
                    now,
                    report.demand,
                    &self.loans.debts,
                    &self.creditors,
                    &self.lending,
                    &mut self.peers,
                );
            }
            Input::ShrinkLoan { creditor, loan, keep } => self.borrower().shrink(creditor, loan, keep),
            Input::RepayLoan { creditor, loan } => {
                if let Some(loan) = self.loans.debts.repay_loan(creditor, loan) {
                    self.borrower().repay(loan);
                }
            }
            Input::CreditorFailed { creditor, reason, is_final } => {
                self.creditors.failed(now, creditor, &reason, is_final, &mut self.peers)
            }
            Input::Relay(Relay::Change(change)) => self.apply_membership_changes(now, vec![change]),
            Input::Relay(Relay::Row(row)) => self.learn(now, *row),
            Input::Join(address) => {
                if !self.peers.config.join.contains(&address) {
                    self.peers.config.join.push(address);
                    self.peers.announce_next = now;
                }
            }
            Input::AskForMembers => self.peers.ask_for_members(now),
            Input::LocalRow(stats) => self.own_row.local = stats,
            Input::Residency(row) => self.own_row.set_residency(row, &self.peers),
            Input::Seat(row) => self.own_row.set_seat(row, &self.peers),
            Input::Listing(listing) => self.set_listing(listing),
            Input::Advertise => self.caching.advertise_early(now, &self.lending, &mut self.peers),
            Input::ClearCache { at_ms } => self.caching.request_clear(at_ms, &mut self.peers),
            Input::CacheCleared { at_ms } => {
                if self.caching.cleared(at_ms) {
                    // A client is waiting, and clearing is too rare to need the rate limit.
                    self.own_row.next = now;
                    self.caching.advertise(now, &self.lending, &mut self.peers);
                }
            }
            Input::Tick => {}
            Input::Retire | Input::Drain => {
                self.own_row.draining = true;
                self.own_row.is_leaving |= matches!(input, Input::Drain);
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
        assert!(self.peers.loopback.is_empty(), "a message to the own host tier is undelivered");
        assert!(self.caching.cleared_at <= self.caching.clear_requested, "the cache was cleared without a request");
        assert!(self.own_row.draining || !self.peers.has_left, "the instance stopped without draining");
        self.loans.assert_invariants();
    }

    /// Returns the next action for the driver, or `None` if there is none pending.
    pub fn poll_action(&mut self) -> Option<ControlAction> {
        self.peers.outputs.pop_front()
    }

    /// Latest time at which [`Input::Tick`] must be delivered; `None` after leaving the cluster.
    pub fn deadline(&self) -> Option<Duration> {
        if self.peers.has_left {
            return None;
        }
        let fixed = [self.own_row.next, self.peers.announce_next, self.peers.gossip.deadline()];
        let links = self.peers.links.expiries(&self.peers.config, &self.loans.debts).map(|(_, expiry)| expiry).min();
        let expiry = self.rmanagers().filter_map(|(_, rmanager)| rmanager.next_expiry()).min();
        let rest = [links, self.peers.swim.deadline(), expiry, self.loans.deadline()];
        fixed.into_iter().chain(rest.into_iter().flatten()).min()
    }

    pub fn stats(&self) -> ControlStats {
        ControlStats { garbage: self.peers.stats.garbage + self.peers.swim.refused(), ..self.peers.stats }
    }

    pub fn directory(&self) -> &Directory {
        &self.peers.config.directory
    }

    pub fn rmanager(&self) -> &RManager {
        &self.lending.main
    }

    pub fn debts(&self) -> &Debts {
        &self.loans.debts
    }

    pub fn own(&self) -> InstanceId {
        self.peers.config.instance
    }

    /// Number of live members, excluding this instance.
    pub fn members(&self) -> usize {
        self.peers.members.up().len()
    }

    /// Rises whenever the ledger gets the first row of an instance.
    pub fn instances_met(&self) -> u64 {
        self.instances_met
    }

    /// True once a member has listed the others, and the ledger has the rows of all that are up.
    pub fn knows_all_members(&self) -> bool {
        self.peers.knows_all_members()
    }

    /// True if a tick may come later than its [deadline](Self::deadline), because nobody waits for this member. The ticks
    /// then only notice changes of the instance that no input has announced.
    pub fn can_rest(&self) -> bool {
        let Peers { config, links, .. } = &self.peers;
        let is_bound = self.lending.lent() != [0; 2] || !self.loans.is_empty() || config.profile.updates.is_some();
        config.seat_of.is_some() && !is_bound && links.expiries(config, &self.loans.debts).next().is_none()
    }

    /// True while the instance is draining and has no loans. One of its running requests may still take another.
    pub fn is_drained(&self) -> bool {
        self.own_row.draining && self.lending.lent() == [0; 2] && self.loans.is_empty()
    }

    /// The newest known state of every instance, including this one.
    pub fn ledger(&self) -> &Ledger {
        self.peers.gossip.ledger()
    }

    /// The main pool, its guest pools and the host tier, where they exist.
    pub fn pools(&self) -> impl Iterator<Item = Arc<KvPool>> {
        self.lending.main.pools().chain(self.host_rmanager().and_then(RManager::pool))
    }

    /// Time of the latest known request to clear the cache, whether or not this instance has carried it out.
    pub fn latest_clear(&self) -> u64 {
        self.caching.clear_requested
    }

    pub fn host_rmanager(&self) -> Option<&RManager> {
        self.lending.host_rmanager()
    }

    /// This instance's rManagers, each with its id as a creditor.
    pub fn rmanagers(&self) -> impl Iterator<Item = (InstanceId, &RManager)> {
        self.lending.rmanagers(self.own())
    }

    /// Remote memory according to the ledger, in rBlocks of this instance's KV shape.
    pub fn slack(&self) -> Lendable {
        self.reported.with_departed(slack(self.creditors(), &self.own_row, &self.loans.debts), self.creditors())
    }

    /// The [`slack`](Self::slack), if it has changed or is due to be repeated. Call this at least after every tick.
    pub fn poll_slack(&mut self, now: Duration) -> Option<Lendable> {
        self.reported.update(now, self.slack())
    }

    pub fn view(&self, now: Duration) -> LedgerView {
        LedgerView {
            control: self.stats(),
            ..view::of(now, &self.row(), self.creditors(), &self.loans.debts, &self.planning)
        }
    }

    fn creditors(&self) -> CreditorsView<'_> {
        self.creditors.view(&self.peers, &self.lending)
    }

    fn borrower(&mut self) -> Borrower<'_> {
        let Self { loans, creditors, peers, lending, last, .. } = self;
        Borrower { loans, creditors, peers, lending, now: *last }
    }

    // ---- this instance's row ----------------------------------------------------

    fn row(&self) -> Row {
        self.own_row.row(&self.peers, &self.lending, self.loans.debts.borrowed(), &self.caching)
    }

    fn publish(&mut self) {
        self.own_row.publish(self.row(), &mut self.peers);
    }

    fn publish_soon(&mut self) {
        self.own_row.publish_soon(&self.peers);
    }

    /// The other nodes send no requests before they have the first listing, so it does not wait for a gossip round.
    fn set_listing(&mut self, listing: ListingRow) {
        if self.own_row.listing.replace(listing).is_some() {
            return self.publish_soon();
        }
        self.publish();
        spread_row(&mut self.peers);
    }

    /// A request is blocked until its urgent claim is met, and other requests until the claim is withdrawn, so neither
    /// change waits for the next gossip round.
    fn set_claim(&mut self, claim: Option<Claim>) {
        let before = std::mem::replace(&mut self.own_row.claim, claim);
        if [before, claim].into_iter().flatten().any(|claim| claim.is_urgent) {
            self.publish();
            spread_row(&mut self.peers);
        }
    }

    // ---- messages about loans ---------------------------------------------------

    /// Handles a message about loans from the instance `from`, which may be this one. Returns the replies.
    fn dispatch(&mut self, now: Duration, from: InstanceId, message: Message) -> Vec<Message> {
        let (host_tier, message) = match message {
            Message::HostTier(message) => (true, *message),
            message => (false, message),
        };
        match message {
            Message::Heartbeat { .. }
            | Message::TryMoveKvCache { .. }
            | Message::Pin { .. }
            | Message::Repay { .. } => {
                let lent = self.lending.lent();
                let replies = self.lending.serve(now, from, host_tier, message, &self.own_row, &mut self.peers);
                if self.lending.lent() != lent {
                    self.publish_soon();
                }
                replies.into_iter().map(|reply| reply.for_pool(host_tier)).collect()
            }
            _ => {
                let creditor = if host_tier { from.host_tier() } else { from };
                if let Message::Refused { .. } = message {
                    self.planning.refused(now, creditor);
                }
                self.borrower().creditor_replied(creditor, message);
                Vec::new()
            }
        }
    }

    fn deliver_loopback(&mut self, now: Duration) {
        while let Some(message) = self.peers.loopback.pop_front() {
            let replies = self.dispatch(now, self.peers.config.instance, message);
            self.peers.loopback.extend(replies);
        }
    }

    // ---- membership -------------------------------------------------------------

    fn handle_swim(&mut self, now: Duration, bytes: &[u8]) {
        let mut changes = Vec::new();
        self.peers.swim.receive(now, bytes, &mut changes);
        self.apply_membership_changes(now, changes);
    }

    fn apply_membership_changes(&mut self, now: Duration, changes: Vec<Change>) {
        let mut has_new_members = false;
        for change in changes {
            self.peers.relay(&change);
            let note = match change {
                Change::Up(member) if !self.peers.members.add_node(&member) => None,
                Change::Up(member) => {
                    has_new_members = true;
                    self.caching.advertiser.reset(member.node);
                    // The new member does not have this instance's ledger row yet.
                    self.publish_soon();
                    Some(Note::Up(member.node, member.address))
                }
                Change::Down(member) => {
                    let row = self.peers.gossip.ledger().node(member.node);
                    let note = if row.is_some_and(Row::is_leaving) { Note::Left } else { Note::Down };
                    let host = row.map_or(member.address.to_string(), |row| row.profile.location.host_name.clone());
                    self.peers.members.remove(member.node).into_iter().for_each(|member| self.down(now, member));
                    Some(note(member.node, host))
                }
                Change::Replaced(member) => {
                    let seats = Vec::from_iter(self.peers.members.seats_of(member.node));
                    seats.into_iter().chain([member.node]).for_each(|member| self.replaced(now, member));
                    None
                }
                Change::Rejoined { me, was_declared_dead } => {
                    self.own_row.stamp = Stamp { incarnation: me.incarnation, version: 0 };
                    self.own_row.next = now;
                    // The others have dropped its hints, and a seat's rare probes would show that only much later.
                    let peers = self.peers.members.up().keys().filter(|_| self.peers.config.seat_of.is_some());
                    peers.for_each(|peer| self.caching.advertiser.reset(*peer));
                    was_declared_dead.then_some(Note::Rejoined(me.incarnation))
                }
            };
            self.peers.outputs.extend(note.filter(|_| self.peers.config.seat_of.is_none()).map(ControlAction::Note));
        }
        if has_new_members {
            self.caching.advertise_to_new_members(now, &self.lending, &mut self.peers);
        }
    }

    /// Handles a member going down. Loans from that member are lost. Loans to that member stay reserved until their
    /// leases expire, because the member may only be partitioned and may still be writing to the blocks.
    fn down(&mut self, now: Duration, node: NodeId) {
        if self.ledger().node(node).is_some_and(|row| row.service == Service::Draining) {
            let before = self.slack();
            let lenders = lenders(self.creditors());
            self.reported.expect_return(now, &before, lenders);
        }
        let instance = self.ledger().node(node).map(|row| row.instance);
        self.peers.disconnect(|instance| instance.node() == node);
        self.peers.gossip.forget(node);
        self.peers.row_updated.remove(&node);
        self.peers.config.directory.write().forget(node);
        self.caching.advertiser.reset(node);
        if let Some(instance) = instance {
            self.borrower().member_down(instance);
        }
    }

    /// Handles a new process taking over the address of `node`. The old process is certainly dead and can no longer
    /// write to borrowed blocks, so its loans end immediately.
    fn replaced(&mut self, now: Duration, node: NodeId) {
        self.down(now, node);
        self.lending.debtor_gone(node, &mut self.peers);
        self.publish_soon();
    }

    fn leave(&mut self, now: Duration) {
        // Publish the draining state first, so that peers report a planned departure rather than a failure.
        self.own_row.draining = true;
        self.own_row.is_leaving = true;
        self.publish();
        let last =
            Packet::Rows(self.peers.gossip.ledger().get(self.peers.config.instance).cloned().into_iter().collect());
        let recipients: Vec<_> =
            self.peers.members.up().values().take(LEAVE_FANOUT).map(|member| member.address).collect();
        recipients.into_iter().for_each(|to| self.peers.send_datagram(to, &last));
        self.peers.swim.leave(now);
        self.peers.flush_swim();
        self.peers.disconnect_all();
        self.peers.has_left = true;
    }

    // ---- datagrams --------------------------------------------------------------

    fn handle_datagram(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        match self.peers.open_datagram(now, from, bytes) {
            Some(Packet::Swim(bytes)) if self.peers.admits(None, &bytes) => self.handle_swim(now, &bytes),
            Some(Packet::Join { job, swim }) if self.peers.admits(Some(job), &swim) => self.handle_swim(now, &swim),
            Some(Packet::Digest(digest)) => {
                self.peers.gossip.compare(&digest).iter().for_each(|packet| self.peers.send_datagram(from, packet));
            }
            Some(Packet::Rows(mut rows)) => {
                rows.retain(|row| !self.peers.is_of_own_seat(row));
                rows.into_iter().for_each(|row| self.learn(now, row));
            }
            Some(Packet::Hints(delta)) => Caching::receive_hints(from, &delta, &mut self.peers),
            Some(Packet::HintsMissing { node, version }) => self.caching.advertiser.rewind(node, version),
            Some(Packet::Swim(_) | Packet::Join { .. }) | None => {}
        }
    }

    fn learn(&mut self, now: Duration, row: Row) {
        let instance = row.instance;
        let node = row.node();
        let earlier = self.ledger().node(node).map(|row| row.instance);
        let is_new_seat = !instance.is_host_tier() && self.peers.members.add_seat(&row, self.peers.swim.me());
        if is_new_seat && row.process() == self.own().node() {
            self.peers.introduce_seat();
        }
        // Ledger rows of dead members keep circulating by gossip for a short time; ignore those rows.
        if !self.peers.members.up().contains_key(&node) || instance.is_host_tier() || !self.peers.merge(row) {
            return;
        }
        self.peers.row_updated.insert(node, now);
        if is_new_seat {
            self.caching.advertiser.reset(node);
            self.caching.advertise_to_new_members(now, &self.lending, &mut self.peers);
        }
        if earlier != Some(instance) {
            self.instances_met += 1;
            self.peers.config.directory.write().forget_predecessors(instance);
        }
        // As for a member that is down, the loans to an instance that has ended stay until their leases expire.
        if let Some(ended) = earlier.filter(|earlier| *earlier != instance) {
            self.peers.disconnect(|instance| instance == ended);
            self.borrower().member_down(ended);
        }
        self.meet(instance, earlier != Some(instance));
    }

    /// Acts on the row of a member's `instance`, which `is_new` to the own one or has changed.
    fn meet(&mut self, instance: InstanceId, is_new: bool) {
        let Some((row, member)) = self.ledger().get(instance).zip(self.peers.members.up().get(&instance.node())) else {
            return;
        };
        let own = &self.peers.config;
        let incarnation = member.incarnation;
        let cleared_at = row.cleared_at;
        let clear_proof = row.clear_proof;
        let engine_shape = row.shape.filter(|_| row.profile.role == Role::Engine);
        let is_same_model = row.profile.model.is_some() && row.profile.model == own.profile.model;
        let may_be_hosted = may_be_hosted(row, &self.peers);
        let mismatch = match engine_shape == own.shape {
            false if !row.profile.layout.has_ranks() && !own.profile.layout.has_ranks() => None,
            false => Some(Note::OtherShape(instance)),
            true => (row.profile.layout.cuts != own.profile.layout.cuts).then_some(Note::OtherStages(instance)),
        };
        self.peers.outputs.extend(mismatch.filter(|_| is_same_model && is_new).map(ControlAction::Note));
        self.creditors.announce(instance, incarnation, &mut self.peers);
        self.creditors.announce(instance.host_tier(), incarnation, &mut self.peers);
        self.caching.learn_of_clear(instance, cleared_at, clear_proof, &mut self.peers);
        if let Some(shape) = engine_shape.filter(|_| may_be_hosted) {
            self.host_shape(instance.node(), &shape);
        }
    }

    /// Answers the row of an `engine` at once, because it cannot borrow here before it has a row that lists its shape.
    fn host_shape(&mut self, engine: NodeId, shape: &KvShape) {
        // A drain takes the share of a lender's cache in that row as final. Equal shares need the shapes of all members,
        // so a lender that lacks some rows leaves further shapes to the next gossip round.
        let divides_cache = self.peers.config.profile.role == Role::Lender && self.lending.main.shape().is_some();
        if self.lending.main.knows(shape) || divides_cache && !self.knows_all_members() {
            return;
        }
        if self.lending.main.host(shape, self.peers.config.tier) {
            if divides_cache {
                self.maintain_hosting(self.last);
            }
            self.publish();
            self.peers.send_own_row(vec![engine]);
        }
    }

    // ---- time -----------------------------------------------------------------

    /// Extends timeouts after this process was stopped, starved or suspended. Nothing could be received during the
    /// pause, so the silence is no evidence that peers have failed.
    fn compensate_for_pause(&mut self, now: Duration) {
        let gap = now.saturating_sub(self.last);
        if gap > self.peers.config.heartbeat * 2 && self.last > Duration::ZERO {
            self.peers.links.prolong(gap);
            self.lending.rmanagers_mut().for_each(|rmanager| rmanager.prolong(gap));
            self.peers.swim.prolong(gap);
        }
        self.last = now;
    }

    fn maintain_hosting(&mut self, now: Duration) {
        let Self { lending: Lending { main, hosting, .. }, own_row, .. } = self;
        let demand = &self.planning.demand;
        let borrowed = self.loans.debts.borrowed();
        let needs =
            Needs { local: &own_row.local, demand, claim: own_row.claim, borrowed, is_draining: own_row.draining };
        let before = (main.lent(), hosting.is_recalling());
        hosting.maintain(now, main, &needs, &self.peers);
        if (main.lent(), hosting.is_recalling()) != before {
            self.publish_soon();
        }
    }

    fn maintain(&mut self, now: Duration) {
        if self.peers.has_left {
            return;
        }
        let mut changes = Vec::new();
        self.peers.swim.tick(now, &mut changes);
        self.apply_membership_changes(now, changes);
        let stale: Vec<_> =
            self.peers.links.expiries(&self.peers.config, &self.loans.debts).filter(|(_, at)| *at <= now).collect();
        for (conn, _) in stale {
            self.peers.outputs.push_back(ControlAction::Disconnect { conn });
            self.peers.links.closed(conn);
        }
        if self.lending.expire(now, &mut self.peers) {
            self.publish_soon();
        }
        self.borrower().maintain();
        if self.own_row.is_due(now, &self.peers) {
            self.publish();
        }
        if self.peers.announce_next <= now {
            self.peers.announce(now);
        }
        self.peers.flush_swim();
        if self.peers.gossip.deadline() <= now {
            self.maintain_hosting(now);
            self.caching.advertise(now, &self.lending, &mut self.peers);
            let row = self.row();
            self.peers.config.directory.write().ledger.replace(row);
        }
        self.peers.gossip_round(now);
    }
}
