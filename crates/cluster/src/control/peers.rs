//! What this instance knows of the others, and how it reaches them. The other parts of the controller send through it.

use core::net::{IpAddr, SocketAddr};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, NodeId};
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::config::Config;
use super::event::{ControlAction, ControlStats, Note};
use super::gossip::{Gossip, publish_interval};
use super::links::{Links, Route};
use super::members::{Members, Relay, concerns_seats};
use super::message::{DecodeError, Message, Packet, Role};
use super::row::Row;
use super::seal::{NONCE_BYTES, Seal};
use super::swim::{self, Change, Member, Swim};

/// Rejected datagrams are logged at most once per host in this interval.
const REJECT_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of hosts whose rejected datagrams are logged per [`REJECT_LOG_INTERVAL`].
const MAX_REJECT_LOG_HOSTS: usize = 16;

pub(super) struct Peers {
    pub config: Config,
    /// A further seat's has no members, and therefore does nothing.
    pub swim: Swim,
    pub members: Members,
    pub gossip: Gossip,
    /// Time of the last update of each node's ledger row.
    pub row_updated: BTreeMap<NodeId, Duration>,
    pub announce_next: Duration,
    pub has_left: bool,
    pub seal: Seal,
    pub links: Links,
    /// Messages between this instance as a debtor and its own host tier. Empty between the controller's inputs.
    pub loopback: VecDeque<Message>,
    pub outputs: VecDeque<ControlAction>,
    pub stats: ControlStats,
    rng: ChaCha8Rng,
    /// Hosts whose datagrams were rejected, with the time at which that was logged.
    reject_logged: BTreeMap<IpAddr, Duration>,
}

impl Peers {
    pub fn new(config: Config, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        config.directory.write().own = config.instance;
        let me = Member { address: config.gossip, node: config.instance.node(), incarnation: 0 };
        Self {
            swim: Swim::new(me, config.suspicion, rng.random()),
            members: Members::default(),
            gossip: Gossip::default(),
            row_updated: BTreeMap::new(),
            announce_next: Duration::ZERO,
            has_left: false,
            seal: Seal::new(&config.key, config.cluster),
            links: Links::default(),
            loopback: VecDeque::new(),
            outputs: VecDeque::new(),
            stats: ControlStats::default(),
            reject_logged: BTreeMap::new(),
            rng,
            config,
        }
    }

    // ---- the ledger -------------------------------------------------------------------

    /// The interval at which each member publishes its row.
    pub fn publish_interval(&self) -> Duration {
        publish_interval(self.members.up().len())
    }

    /// Stores a row unless a newer one is known, and passes it on. Returns whether it did.
    pub fn merge(&mut self, row: Row) -> bool {
        let node = row.node();
        let is_relayed = self.has_seats() || self.config.seat_of.is_some() && node == self.swim.me().node;
        let ledger = self.gossip.ledger();
        let is_news = || ledger.node(node).is_none_or(|known| concerns_seats(&row, ledger.as_published(known)));
        let relay = (is_relayed && is_news()).then(|| ControlAction::Relay(Relay::Row(row.clone().into())));
        let is_new = self.gossip.learn(row);
        if is_new {
            self.copy_row_to_directory(node);
            self.outputs.extend(relay);
        }
        is_new
    }

    /// True for the row of a seat of this member. Those come by relay: one from the network would stay for ever.
    pub fn is_of_own_seat(&self, row: &Row) -> bool {
        row.seat_of.is_some_and(|seat| seat.node == self.swim.me().node)
    }

    fn has_seats(&self) -> bool {
        self.members.seats_of(self.swim.me().node).next().is_some()
    }

    /// Tells this node's further seats of a change that its SWIM has found.
    pub fn relay(&mut self, change: &Change) {
        self.outputs.extend(self.has_seats().then(|| ControlAction::Relay(Relay::Change(change.clone()))));
    }

    /// Tells this node's further seats all that it knows, because one of them is new.
    pub fn introduce_seat(&mut self) {
        let nodes = self.swim.up().values().chain([self.swim.me()]);
        let ledger = self.gossip.ledger();
        let nodes = nodes.map(|node| Relay::Change(Change::Up(node.clone())));
        let rows = ledger.rows().map(|row| Relay::Row(ledger.as_published(row).clone().into()));
        self.outputs.extend(nodes.chain(rows).map(ControlAction::Relay));
    }

    /// True once a member has listed the others, and the ledger has the rows of all that are up and of their models' seats.
    pub fn knows_all_members(&self) -> bool {
        let ledger = self.gossip.ledger();
        let has_row = |node: NodeId| node == swim::ANY_NODE || ledger.node(node).is_some();
        let residents = ledger.rows().flat_map(|row| &row.residency).flat_map(|row| &row.residents);
        let is_introduced = self.config.seat_of.map_or(self.swim.is_introduced(), has_row);
        is_introduced && self.members.up().keys().copied().chain(residents.filter_map(|it| it.seat)).all(has_row)
    }

    /// Copies a ledger row to the directory.
    pub fn copy_row_to_directory(&self, node: NodeId) {
        self.config.directory.write().ledger.copy_row(self.gossip.ledger(), node);
    }

    /// False if the instance is known to have ended, or its node is not a member.
    pub fn may_be_up(&self, instance: InstanceId) -> bool {
        let row = self.gossip.ledger().node(instance.node());
        self.members.up().contains_key(&instance.node()) && row.is_none_or(|row| row.instance == instance)
    }

    /// Closes the connections to the instances that have `ended`.
    pub fn disconnect(&mut self, ended: impl Fn(InstanceId) -> bool) {
        self.outputs.extend(self.links.remove(ended).into_iter().map(|conn| ControlAction::Disconnect { conn }));
    }

    /// Closes all connections.
    pub fn disconnect_all(&mut self) {
        self.outputs.extend(self.links.open().keys().map(|conn| ControlAction::Disconnect { conn: *conn }));
        self.links = Links::default();
    }

    pub fn peer_rows(&self) -> impl Iterator<Item = &Row> {
        self.gossip.ledger().rows().filter(|row| row.instance != self.config.instance)
    }

    /// The other engines that may hold memory which this instance can borrow, or borrow memory which it holds.
    pub fn competitors(&self) -> impl Iterator<Item = &Row> {
        let mixes =
            |row: &Row| row.profile.role == Role::Lender || row.others.guests.iter().any(|it| it.usage.total > 0);
        let has_common_pool = self.gossip.ledger().rows().any(mixes);
        let engines = self.peer_rows().filter(|row| row.profile.role == Role::Engine);
        engines.filter(move |row| has_common_pool || row.shape == self.config.shape)
    }

    pub fn has_model_of(&self, row: &Row) -> bool {
        self.config.profile.has_model_of(&row.profile)
    }

    /// See [`Profile::shares_memory_with`](super::row::Profile::shares_memory_with).
    pub fn shares_memory_with(&self, row: &Row) -> bool {
        self.config.profile.shares_memory_with(&row.profile, self.config.is_isolated || row.others.is_isolated)
    }

    pub fn send_own_row(&mut self, recipients: Vec<NodeId>) {
        for recipient in recipients {
            let own = self.gossip.ledger().get(self.config.instance).cloned();
            if let Some((member, own)) = self.members.up().get(&recipient).zip(own) {
                self.send_datagram(member.address, &Packet::Rows(vec![own]));
            }
        }
    }

    /// Sends the datagrams of a gossip round, if one is due.
    pub fn gossip_round(&mut self, now: Duration) {
        for (to, packet) in self.gossip.round(now, self.swim.up(), &mut self.rng) {
            self.send_datagram(to, &packet);
        }
    }

    // ---- datagrams --------------------------------------------------------------------

    /// Decrypts and decodes a datagram. One that is rejected is counted and logged.
    pub fn open_datagram(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) -> Option<Packet> {
        let (reason, is_mismatch) = match self.seal.open(bytes).map(|plain| Packet::decode(&plain)) {
            Some(Ok(packet)) => {
                self.swim.mark_received(now);
                return Some(packet);
            }
            Some(Err(error)) => {
                self.stats.garbage += 1;
                (error.to_string(), matches!(error, DecodeError::Version { .. }))
            }
            None => {
                self.stats.unsealed += 1;
                ("decryption failed: the sender uses a different cluster name or key".into(), true)
            }
        };
        if self.log_rejected(now, from, reason) && is_mismatch {
            // The sender rejects this empty reply for the same reason, so the mismatch is logged on both nodes.
            self.send_datagram(from, &Packet::Rows(Vec::new()));
        }
        None
    }

    /// Logs a rejected datagram, rate-limited per host. Returns true if it was logged.
    fn log_rejected(&mut self, now: Duration, from: SocketAddr, reason: String) -> bool {
        self.reject_logged.retain(|_, at| now.saturating_sub(*at) < REJECT_LOG_INTERVAL);
        let new = self.reject_logged.len() < MAX_REJECT_LOG_HOSTS && !self.reject_logged.contains_key(&from.ip());
        if new {
            self.reject_logged.insert(from.ip(), now);
            self.outputs.push_back(ControlAction::Note(Note::DatagramsRejected { from, reason }));
        }
        new
    }

    pub fn send_datagram(&mut self, to: SocketAddr, packet: &Packet) {
        let mut plain = Vec::with_capacity(1300);
        packet.encode(&mut plain);
        let nonce: [u8; NONCE_BYTES] = self.rng.random();
        let bytes = self.seal.seal(nonce, &plain);
        self.stats.datagrams += 1;
        self.stats.datagram_bytes += bytes.len() as u64;
        self.outputs.push_back(ControlAction::Datagram { to, bytes });
    }

    pub fn flush_swim(&mut self) {
        while let Some((to, bytes)) = self.swim.next_datagram() {
            let packet = match self.config.job.filter(|_| swim::join_addressee(&bytes).is_some()) {
                Some(job) => Packet::Join { job, swim: bytes },
                None => Packet::Swim(bytes),
            };
            self.send_datagram(to, &packet);
        }
    }

    /// Whether to process a SWIM `message` from a node of this `job`. The ranks of a job try several ports, and all nodes
    /// keep calling the addresses of lost members, which another job may have taken since.
    pub fn admits(&self, job: Option<u64>, message: &[u8]) -> bool {
        match swim::join_addressee(message) {
            _ if self.config.seat_of.is_some() => false,
            // The sender was told to join this address.
            Some(swim::ANY_NODE) if job.is_none() => true,
            Some(node) => node == self.swim.me().node || job == self.config.job,
            None => true,
        }
    }

    /// Sends join requests to the seed addresses: frequently while this instance has no peers, and rarely afterwards,
    /// to heal network partitions.
    pub fn announce(&mut self, now: Duration) {
        let alone = self.swim.up().is_empty();
        self.announce_next = now + if alone { self.config.announce.0 } else { self.config.announce.1 };
        let (known, unknown): (Vec<_>, Vec<_>) =
            self.config.join.iter().partition(|address| self.swim.up().values().any(|m| m.address == **address));
        if self.config.job.is_some() && !known.is_empty() {
            // Keep only the known seed addresses; the other scanned ports are unused or belong to another launcher job.
            self.config.join = known;
            return;
        }
        unknown.into_iter().for_each(|address| self.swim.announce(now, address));
        self.flush_swim();
        if alone {
            self.swim.announce_to_lost(now);
        }
    }

    /// Asks a random member for its list of members, unless this node has got such a list.
    pub fn ask_for_members(&mut self, now: Duration) {
        let members = self.swim.up().values().filter(|_| !self.swim.is_introduced());
        if let Some(member) = members.choose(&mut self.rng).cloned() {
            self.swim.announce_to(now, member);
            self.flush_swim();
        }
    }

    // ---- control connections ----------------------------------------------------------

    pub fn send_hello(&mut self, conn: u64) {
        let cluster = self.config.cluster;
        let instance = self.config.instance;
        self.send(conn, &Message::Hello { cluster, instance });
    }

    pub fn send(&mut self, conn: u64, message: &Message) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.outputs.push_back(ControlAction::Send { conn, bytes });
    }

    /// Sends a message to `instance`, connecting first if necessary. Undeliverable messages are dropped, which is safe:
    /// loan requests time out, leases expire and heartbeats repeat.
    pub fn send_to(&mut self, now: Duration, instance: InstanceId, message: Message) {
        if instance == self.config.instance {
            return self.loopback.push_back(message);
        }
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let row = self.gossip.ledger().get(instance);
        let address = row.and_then(|row| row.profile.control.first()).cloned();
        match self.links.route(now, instance, address.as_deref(), &bytes) {
            Route::Send(conn) => self.outputs.push_back(ControlAction::Send { conn, bytes }),
            Route::Connect => self.outputs.extend(address.map(|address| ControlAction::Connect { address })),
            Route::Nothing => {}
        }
    }

    pub fn send_to_creditor(&mut self, now: Duration, creditor: InstanceId, message: Message) {
        self.send_to(now, creditor.owner(), message.for_pool(creditor.is_host_tier()));
    }

    /// Handles the handshake. Returns any later message, with its sender.
    pub fn receive(&mut self, now: Duration, conn: u64, bytes: &[u8]) -> Option<(InstanceId, Message)> {
        match (self.links.get(conn)?.instance, Message::decode(bytes)) {
            (_, Err(error)) => self.reject_malformed(conn, error.to_string()),
            (None, Ok(Message::Hello { cluster, instance })) => self.handle_hello(now, conn, cluster, instance),
            (None, _) => self.reject_malformed(conn, "received a message before the Hello handshake".into()),
            (Some(_), Ok(Message::Hello { .. })) => {
                self.reject_malformed(conn, "received a second Hello on the same connection".into())
            }
            (Some(from), Ok(message)) => {
                self.links.mark_received(now, conn);
                return Some((from, message));
            }
        }
        None
    }

    fn handle_hello(&mut self, now: Duration, conn: u64, cluster: [u8; 16], instance: InstanceId) {
        let accepted = self.links.get(conn).is_some_and(|link| link.dialed.is_none());
        if cluster != self.config.cluster {
            self.stats.foreign += 1;
            return self.drop_link(conn, "the peer belongs to a different cluster".into());
        }
        if instance.node() == self.config.instance.node() {
            return self.drop_link(conn, "the peer is this instance itself".into());
        }
        if instance.is_host_tier() {
            return self.reject_malformed(conn, "the peer's id is that of a host tier".into());
        }
        if accepted {
            self.send_hello(conn);
        }
        match self.links.hello(now, conn, instance) {
            Ok(waiting) => {
                waiting.into_iter().for_each(|bytes| self.outputs.push_back(ControlAction::Send { conn, bytes }));
            }
            Err(reason) => self.drop_link(conn, reason.into()),
        }
    }

    fn reject_malformed(&mut self, conn: u64, reason: String) {
        self.stats.garbage += 1;
        self.drop_link(conn, reason);
    }

    fn drop_link(&mut self, conn: u64, reason: String) {
        self.outputs.push_back(ControlAction::Note(Note::Dropped { conn, reason }));
        self.outputs.push_back(ControlAction::Disconnect { conn });
        self.links.closed(conn);
    }
}
