//! The ofi transport: libfabric, for networks without verbs, such as Slingshot, EFA and Omni-Path.
//!
//! All connections of a transport share one reliable endpoint. Each connection also has a TCP control channel,
//! encrypted with the cluster key, over which the two sides exchange endpoint addresses and tokens and detect a
//! disconnect. Frames have the same format as on tcp and travel in messages of up to 64 KiB.
//!
//! **Remote access.** No region is exposed to the network. Each message arrives in a receive buffer, is validated like
//! a tcp frame (token, region, range, guard) and is then copied. This costs one copy on each side, but needs only send
//! and receive from the provider. As with verbs, messages are not encrypted.

mod connection;
mod discovery;
mod endpoint;
mod slots;
pub mod sys;
mod wire;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;

use crate::frame::{self, MESSAGE_HEADER, WRITE_HEADER, WriteFrame};
use crate::key::{Issuer, Key};
use crate::link::Link;
use crate::listener::{self, Acceptor, CHECK_INTERVAL, Deadline, Listener, POLLS_PER_CLOCK_READ};
use crate::peers::Peers;
use crate::queue::Outgoing;
use crate::regions::Regions;
use crate::secure::Secret;
use crate::stats::{Incidents, Stats};
use crate::verbs::device::{Near, SYSFS};
use crate::{Access, Address, Error, Event, MAX_SEND, Memory, PeerId, QUEUE_LIMIT, RegionId, RemoteKey, Result};
use crate::{Transport, Waker, Write};
use connection::{Connection, Phase};
pub use discovery::Interface;
use endpoint::Endpoint;
use slots::{Completion, Slots};
use sys::Lib;
use wire::{Control, Header};

const SCHEME: &str = "ofi://";

/// The epoll flags of a connection's control socket.
const READ_EVENTS: EventFlags = EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::ET);
/// The epoll token of the endpoint's completion queue.
const COMPLETIONS: u64 = 4 << 61;
/// Maximum reads of the completion queue per poll.
const CQ_READS_PER_POLL: usize = 16;

/// The time that a disconnected connection gets to finish sending its last messages.
const LINGER: Duration = Duration::from_secs(2);
/// The time that all connections together get to finish sending when the transport is dropped.
const DROP_LINGER: Duration = Duration::from_millis(500);

/// If the provider has no wait object, as with EFA, nothing can wake a sleeping thread. So `wait` only yields for `SPIN`
/// after a completion, which spans the gap between two layers' queries. It then sleeps for `MIN_SLEEP` and, while idle,
/// backs off to `2^MAX_BACKOFF_SHIFT` times as long.
const SPIN: Duration = Duration::from_millis(1);
const MIN_SLEEP: Duration = Duration::from_micros(50);
const MAX_BACKOFF_SHIFT: u32 = 5;

/// Selects the libfabric provider and domains.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The provider, such as `cxi` or `efa`. The default is the first that is not based on sockets, shm or verbs.
    pub provider: Option<String>,
    /// The candidate domains (network interfaces), such as `cxi0`. Empty means all.
    pub domains: Vec<String>,
}

/// Configuration of an ofi transport.
#[derive(Clone, Debug)]
pub struct Config {
    pub selection: Selection,
    /// Prefer network interfaces that are close to this device in the PCI and NUMA topology.
    pub near: Near,
    /// The rank of this process on its host; spreads processes over interfaces of equal distance and speed.
    pub local_rank: u32,
    pub handshake_timeout: Duration,
    /// Maximum pending handshakes of incoming connections. Further connections wait, and evict the oldest once it has
    /// used 2% of its timeout.
    pub max_half_open: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            selection: Selection::default(),
            near: Near::Anywhere,
            local_rank: 0,
            handshake_timeout: Duration::from_secs(5),
            max_half_open: 64,
        }
    }
}

fn unavailable(reason: String) -> Error {
    Error::Unavailable { transport: "ofi", reason }
}

/// What the network adapters of a host say about libfabric. This is cheap, whereas querying the library takes half a
/// second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adapters {
    None,
    /// RDMA adapters, for which libfabric may have a provider.
    Rdma,
    /// Slingshot or EFA, which only libfabric can use. Such hosts often have verbs ports too, for storage or management.
    OnlyLibfabric,
}

impl Adapters {
    pub fn of_host() -> Self {
        Self::in_sysfs(Path::new(SYSFS))
    }

    fn in_sysfs(sysfs: &Path) -> Self {
        let devices = |class| std::fs::read_dir(sysfs.join("class").join(class)).into_iter().flatten().flatten();
        let is_efa = |device: std::fs::DirEntry| {
            std::fs::read_link(device.path().join("device/driver")).is_ok_and(|driver| driver.ends_with("efa"))
        };
        if devices("cxi").next().is_some() || devices("infiniband").any(is_efa) {
            Self::OnlyLibfabric
        } else if devices("infiniband").next().is_some() {
            Self::Rdma
        } else {
            Self::None
        }
    }
}

/// Lists the usable interfaces, best first. Fails if there is none.
pub fn interfaces(config: &Config, host: IpAddr) -> Result<Vec<Interface>> {
    let lib = Lib::get().map_err(|reason| unavailable(reason.into()))?;
    discovery::discover(lib, config, host)
}

/// A transport over libfabric.
pub struct OfiTransport {
    listener: Listener,
    config: Config,
    secret: Secret,
    slots: Slots,
    regions: Regions,
    peers: Peers<Box<Connection>>,
    /// Locally disconnected connections whose last messages are still in flight, with their deadlines.
    draining: Vec<(PeerId, Connection, Instant)>,
    polls: u32,
    last_check: Instant,
    /// Forces the next poll to check the handshake and drain deadlines.
    check_deadlines: bool,
    /// The number of `wait` calls since the last libfabric completion; drives the sleep backoff.
    idle_waits: u32,
    /// The time of the first of those calls.
    idle_since: Instant,
    /// Connections with pending work.
    active: Vec<PeerId>,
    /// Scratch vectors, kept to reuse their allocations.
    work: Vec<PeerId>,
    completions: Vec<Completion>,
    incidents: Incidents,
}

impl OfiTransport {
    /// Opens an endpoint and listens for control channels at `address`; port 0 picks a free port.
    pub fn bind(address: SocketAddr, secret: Secret, config: Config) -> Result<Self> {
        let lib = Lib::get().map_err(|reason| unavailable(reason.into()))?;
        let offer = discovery::discover(lib, &config, address.ip())?.swap_remove(0);
        let endpoint = Endpoint::open(lib, offer).map_err(|error| unavailable(error.to_string()))?;
        let limits = (config.max_half_open, config.handshake_timeout);
        let listener = Listener::open(SCHEME, address, None, limits)?;
        if let Some(signal) = endpoint.wait_fd() {
            listener.watch(signal, COMPLETIONS, EventFlags::IN)?;
        }
        let (regions, peers, draining, active, work, completions, incidents) = Default::default();
        Ok(Self {
            listener,
            config,
            secret,
            slots: Slots::new(endpoint),
            regions,
            peers,
            draining,
            polls: 0,
            last_check: Instant::now(),
            check_deadlines: false,
            idle_waits: 0,
            idle_since: Instant::now(),
            active,
            work,
            completions,
            incidents,
        })
    }

    /// Counters since the transport was created.
    pub fn stats(&self) -> Stats {
        self.incidents.stats
    }

    fn add(&mut self, connection: Connection) -> Result<PeerId> {
        let peer = self.peers.insert(Box::new(connection))?;
        let socket = self.peers.get_mut(peer)?.link.socket();
        if let Err(e) = self.listener.watch(socket, peer.0, READ_EVENTS) {
            self.peers.remove(peer);
            return Err(e);
        }
        self.active.push(peer);
        Ok(peer)
    }

    /// Waits up to `timeout` for epoll events and marks the ready connections active.
    fn poll_ready(&mut self, timeout: Duration) -> Result<()> {
        self.listener.poll_ready(timeout)?;
        for (token, _) in &self.listener.ready {
            if let Ok(connection) = self.peers.get_mut(PeerId(*token)) {
                connection.ready = true;
                mark_active(&mut self.active, PeerId(*token), connection);
            }
        }
        Ok(())
    }

    /// Processes receive and send completions.
    fn process_completions(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let mut completions = std::mem::take(&mut self.completions);
        for _ in 0..CQ_READS_PER_POLL {
            let more = self.slots.poll(&mut completions)?;
            self.idle_waits = if completions.is_empty() { self.idle_waits } else { 0 };
            for message in completions.drain(..) {
                match message {
                    Completion::Received { slot, len } => self.receive(slot, len, sink),
                    Completion::Sent(peer, outcome) => self.on_send_completion(peer, outcome),
                }
            }
            if !more {
                break;
            }
        }
        self.completions = completions;
        Ok(())
    }

    fn receive(&mut self, slot: u32, len: usize, sink: &mut dyn FnMut(Event<'_>)) {
        let header = Header::decode(self.slots.endpoint.bytes(slot, len)).map(|(header, _)| header);
        let connection = header.and_then(|header| {
            let connection =
                self.peers.get_mut(PeerId(header.name)).map_err(|_| "message names an unknown connection")?;
            let genuine = connection.token.matches(&header.token) && connection.broken.is_none();
            if genuine { Ok((header, connection)) } else { Err("message has a wrong token") }
        });
        // Drop messages for closed connections and messages from unauthenticated senders.
        let Ok((header, connection)) = connection else { return self.slots.repost(slot) };
        let peer = PeerId(header.name);
        let taken = connection.receive(peer, &header, (slot, len), (&mut self.slots, &self.regions), sink);
        if let Err(reason) = taken {
            connection.broken = Some(reason);
        }
        if connection.needs_attention() || matches!(connection.phase, Phase::Draining { .. }) {
            mark_active(&mut self.active, peer, connection);
        }
    }

    fn on_send_completion(&mut self, peer: PeerId, outcome: std::result::Result<(), String>) {
        if let Ok(connection) = self.peers.get_mut(peer) {
            connection.in_flight -= 1;
            if let Err(reason) = outcome {
                connection.broken.get_or_insert(Error::Lost(reason));
                mark_active(&mut self.active, peer, connection);
            }
        } else if let Some((_, connection, _)) = self.draining.iter_mut().find(|(of, ..)| *of == peer) {
            connection.in_flight -= 1;
        }
    }

    /// Services the active connections.
    fn service_active(&mut self, sink: &mut dyn FnMut(Event<'_>)) {
        let mut work = std::mem::take(&mut self.work);
        std::mem::swap(&mut work, &mut self.active);
        for peer in work.drain(..) {
            let Some(mut connection) = self.peers.take(peer) else { continue };
            match connection.advance(peer, &mut self.slots, sink) {
                Ok(()) => {
                    if !matches!(connection.phase, Phase::Handshake { .. }) {
                        self.listener.finish_handshake(peer);
                    }
                    connection.active = connection.needs_attention();
                    if connection.active {
                        self.active.push(peer);
                    }
                    self.peers.put(peer, connection);
                }
                Err(reason) => {
                    self.peers.release(peer);
                    let reason = connection.close_reason(reason);
                    self.end(peer, &mut connection, reason, sink);
                }
            }
        }
        self.work = work;
    }

    /// Drops disconnected connections that have sent their last messages or timed out.
    fn reap_draining(&mut self, now: Instant) {
        let slots = &mut self.slots;
        self.draining.retain_mut(|(peer, connection, until)| {
            let stays = *until > now && connection.is_draining(*peer, slots);
            if !stays {
                connection.release(slots);
            }
            stays
        });
    }

    /// Sends a newly queued message or write at once if flow-control credits and the endpoint's send queue allow.
    fn send_queued(&mut self, peer: PeerId) -> Result<()> {
        let connection = self.peers.get_mut(peer)?;
        if connection.phase == Phase::Open
            && connection.broken.is_none()
            && let Err(reason) = connection.post(peer, &mut self.slots)
        {
            connection.broken = Some(reason);
        }
        if connection.needs_attention() {
            mark_active(&mut self.active, peer, connection);
        }
        Ok(())
    }

    /// Fails with [`Error::Full`] if `cost` more bytes would exceed the queue limit.
    fn reserve(&mut self, peer: PeerId, cost: usize) -> Result<()> {
        match self.peers.get_mut(peer)?.queue.bytes() {
            queued if queued > 0 && queued + cost > QUEUE_LIMIT => Err(Error::Full { peer, queued }),
            _ => Ok(()),
        }
    }
}

impl Acceptor for OfiTransport {
    type Connection = Connection;

    fn parts(&mut self) -> (&mut Listener, &mut Peers<Box<Connection>>, &mut Stats) {
        (&mut self.listener, &mut self.peers, &mut self.incidents.stats)
    }

    fn deadline(connection: &Connection) -> Option<Deadline<'_>> {
        match connection.phase {
            Phase::Handshake { until } => Some(Deadline::Handshake(until, connection.target.as_ref())),
            Phase::Open => None,
            Phase::Draining { until, .. } => Some(Deadline::Drain(until)),
        }
    }

    fn admit(&mut self, socket: OwnedFd, until: Instant) -> Result<PeerId> {
        self.add(Connection::new(Link::accept(socket, &self.secret), None, until)?)
    }

    fn end(&mut self, peer: PeerId, connection: &mut Connection, reason: Error, sink: &mut dyn FnMut(Event<'_>)) {
        self.incidents.ended("ofi", &reason, self.listener.finish_handshake(peer));
        connection.release(&mut self.slots);
        if connection.is_known() {
            sink(Event::Closed { peer, reason });
        }
    }
}

/// Adds a connection to the active list unless it is already there.
fn mark_active(active: &mut Vec<PeerId>, peer: PeerId, connection: &mut Connection) {
    if !std::mem::replace(&mut connection.active, true) {
        active.push(peer);
    }
}

impl Drop for OfiTransport {
    fn drop(&mut self) {
        for slot in 0..self.peers.slots() {
            if let Some((peer, _)) = self.peers.at(slot) {
                self.disconnect(peer);
            }
        }
        let until = Instant::now() + DROP_LINGER;
        self.draining.iter_mut().for_each(|(.., deadline)| *deadline = until.min(*deadline));
        while !self.draining.is_empty() && self.process_completions(&mut |_| {}).is_ok() {
            self.reap_draining(Instant::now());
            std::thread::yield_now();
        }
    }
}

impl Transport for OfiTransport {
    fn name(&self) -> &'static str {
        "ofi"
    }

    fn address(&self) -> Address {
        self.listener.address.clone()
    }

    fn register(&mut self, memory: &Arc<Memory>, access: Access) -> Result<RegionId> {
        self.regions.register(memory, access)
    }

    fn deregister(&mut self, region: RegionId) -> Result<()> {
        self.regions.deregister(region)
    }

    fn remote_key(&self, region: RegionId) -> Result<RemoteKey> {
        self.regions.key(region, Issuer::Ofi)
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        if hello.len() > MAX_SEND {
            return Err(Error::TooLong(hello.len()));
        }
        let to = listener::resolve(address, SCHEME, "expected ofi://host:port")?;
        let link = Link::<Control>::connect(listener::dial(address, to)?, address.clone(), &self.secret)?;
        let until = Instant::now() + self.config.handshake_timeout;
        let peer = self.add(Connection::new(link, Some(address.clone()), until)?)?;
        let offered = self.peers.get_mut(peer)?.offer(peer, &self.slots, hello);
        // The caller never learns this id, so no `Closed` event is needed.
        offered.inspect_err(|_| drop(self.peers.remove(peer)))?;
        Ok(peer)
    }

    fn disconnect(&mut self, peer: PeerId) {
        let Some(mut connection) = self.peers.remove(peer) else { return };
        self.listener.finish_handshake(peer);
        if connection.phase == Phase::Open && connection.broken.is_none() {
            connection.send_bye();
            self.draining.push((peer, *connection, Instant::now() + LINGER));
        } else {
            connection.release(&mut self.slots);
        }
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        self.reserve(peer, MESSAGE_HEADER + payload.len())?;
        self.peers.get_mut(peer)?.queue.push_message(payload, 0);
        self.send_queued(peer)
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        self.peers.get_mut(peer)?;
        let key = Key::decode(&write.remote.0, Issuer::Ofi)?;
        key.check(write.remote_offset, write.len)?;
        let memory = self.regions.source(write.local, write.local_offset, write.len)?.clone();
        self.reserve(peer, WRITE_HEADER)?;
        let header = frame::write_header(&WriteFrame {
            region: key.region,
            token: key.token,
            offset: write.remote_offset,
            len: write.len,
            notify: write.notify,
        });
        let (offset, len) = (write.local_offset as usize, write.len as usize);
        self.peers.get_mut(peer)?.queue.push_write(Outgoing { header, memory, offset, len }, 0);
        self.send_queued(peer)
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.peers.get(peer).map_or(0, |connection| connection.queue.writes())
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<usize> {
        let mut events = 0;
        let mut sink = |event: Event<'_>| {
            events += 1;
            sink(event);
        };
        self.polls = self.polls.wrapping_add(1);
        let due = self.polls.is_multiple_of(POLLS_PER_CLOCK_READ) && self.last_check.elapsed() >= CHECK_INTERVAL;
        if due || self.check_deadlines {
            self.check_deadlines = false;
            self.last_check = Instant::now();
            self.poll_ready(Duration::ZERO)?;
            self.expire(self.last_check, &mut sink);
            if !self.draining.is_empty() {
                self.reap_draining(self.last_check);
            }
        }
        self.process_completions(&mut sink)?;
        if std::mem::take(&mut self.listener.may_accept) {
            self.accept(&mut sink)?;
        }
        if !self.active.is_empty() {
            self.service_active(&mut sink);
        }
        Ok(events)
    }

    fn wait(&mut self, mut timeout: Duration) -> Result<()> {
        for slot in 0..self.peers.slots() {
            let Some((peer, connection)) = self.peers.at(slot) else { continue };
            if connection.has_work() {
                return Ok(());
            }
            if connection.phase != Phase::Open {
                timeout = timeout.min(self.listener.max_sleep());
                self.check_deadlines = true;
            }
            let writable = connection.link.has_output();
            if writable != connection.watches_writable {
                let flags = if writable { READ_EVENTS | EventFlags::OUT } else { READ_EVENTS };
                self.listener.modify_watch(connection.link.socket(), peer.0, flags)?;
                connection.watches_writable = writable;
            }
        }
        if !self.draining.is_empty() {
            timeout = timeout.min(CHECK_INTERVAL);
            self.check_deadlines = true;
        }
        if self.slots.endpoint.wait_fd().is_none() {
            if self.idle_waits == 0 {
                (self.idle_waits, self.idle_since) = (1, Instant::now());
            }
            if self.idle_since.elapsed() < SPIN {
                std::thread::yield_now();
                timeout = Duration::ZERO;
            } else {
                timeout = timeout.min(MIN_SLEEP * 2u32.pow((self.idle_waits / 16).min(MAX_BACKOFF_SHIFT)));
                self.idle_waits = self.idle_waits.saturating_add(1);
            }
        } else if self.slots.has_work() || !self.slots.endpoint.may_sleep() {
            return Ok(());
        }
        self.poll_ready(timeout)
    }

    fn waker(&self) -> Waker {
        self.listener.waker()
    }
}

#[cfg(test)]
mod tests;
