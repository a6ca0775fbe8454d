//! The ofi transport: libfabric, for networks without verbs, such as Slingshot, EFA and Omni-Path.
//!
//! All connections of a transport share one reliable endpoint, except after a failure on EFA (see `endpoints`). Each
//! connection also has a TCP control channel, encrypted with the cluster key, over which the two sides exchange
//! endpoint addresses and tokens and detect a disconnect. Frames have the same format as on tcp and travel in messages
//! of up to 64 KiB.
//!
//! **Remote access.** No region is exposed to the network. Each message arrives in a receive buffer, is validated like
//! a tcp frame (token, region, range, guard) and is then copied. This costs one copy on each side, but needs only send
//! and receive from the provider. As with verbs, messages are not encrypted.
//!
//! What the transport does for the providers `efa` and `cxi` is taken from libfabric's source code and reproduced by a
//! mock (`tests/fake_ofi.c`). It has not been seen on hardware.

mod connection;
mod discovery;
mod endpoint;
mod endpoints;
mod slingshot;
mod slots;
pub mod sys;
mod wire;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;

use crate::connections::{Connection as _, Connections, Driver, Lingering, Phase, Sink, State};
use crate::frame::{self, MESSAGE_HEADER, WRITE_HEADER, WriteFrame};
use crate::key::Issuer;
use crate::link::Link;
use crate::queue::Outgoing;
use crate::regions::Regions;
use crate::secure::Secret;
use crate::stats::Stats;
use crate::verbs::device::{Near, SYSFS};
use crate::{
    Access, Address, Error, Event, MAX_SEND, Memory, PeerId, QUEUE_LIMIT, RegionId, RemoteKey, Result, Violation,
};
use crate::{Transport, Waker, Write};
use connection::Connection;
pub use discovery::Interface;
use endpoints::{EndpointId, Endpoints};
pub use slingshot::Slingshot;
use slots::Completion;
use sys::Lib;
use wire::Header;

/// The epoll token of the endpoints' completion queues.
const COMPLETIONS: u64 = 4 << 61;
/// Maximum reads of the completion queue per poll.
const CQ_READS_PER_POLL: usize = 16;

/// If the provider has no usable wait object, as with older efa and cxi, nothing can wake a sleeping thread.
/// So `wait` only yields for `SPIN` after a completion, which spans the gap between two layers' queries. It then sleeps
/// for `MIN_SLEEP` and, while idle, backs off to `2^MAX_BACKOFF_SHIFT` times as long.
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
    /// The default is read from the environment, as the cxi provider does.
    pub slingshot: Slingshot,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            selection: Selection::default(),
            near: Near::Anywhere,
            local_rank: 0,
            handshake_timeout: Duration::from_secs(5),
            max_half_open: 64,
            slingshot: Slingshot::from_variables(|name| std::env::var(name).ok()),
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
    let lib = Lib::get().map_err(|reason| unavailable(reason.0))?;
    discovery::discover(lib, config, host)
}

/// A transport over libfabric.
pub struct OfiTransport {
    connections: Connections<Connection>,
    secret: Secret,
    endpoints: Endpoints,
    /// The first endpoint whose wait descriptor has not been added to epoll.
    unwatched: EndpointId,
    regions: Regions,
    /// The number of `wait` calls since the last libfabric completion; drives the sleep backoff.
    idle_waits: u32,
    /// The time of the first of those calls.
    idle_since: Instant,
    /// Scratch vector, kept to reuse its allocation.
    completions: Vec<Completion>,
}

impl OfiTransport {
    /// Opens an endpoint and listens for control channels at `address`; port 0 picks a free port.
    pub fn bind(address: SocketAddr, secret: Secret, config: Config) -> Result<Self> {
        Self::with_library(Lib::get().map_err(|reason| unavailable(reason.0))?, address, secret, config)
    }

    /// Like [`bind`](Self::bind), with a library that the caller has loaded.
    pub fn with_library(lib: &'static Lib, address: SocketAddr, secret: Secret, config: Config) -> Result<Self> {
        let offer = discovery::discover(lib, &config, address.ip())?.swap_remove(0);
        let endpoints = Endpoints::new(lib, offer).map_err(|error| unavailable(error.to_string()))?;
        Ok(Self {
            connections: Connections::listen(address, None, config.max_half_open, config.handshake_timeout)?,
            secret,
            endpoints,
            unwatched: 0,
            regions: Regions::default(),
            idle_waits: 0,
            idle_since: Instant::now(),
            completions: Vec::new(),
        })
    }

    /// Counters since the transport was created.
    pub fn stats(&self) -> Stats {
        self.connections.incidents.stats
    }

    /// Processes the completions and errors of all endpoints.
    fn process_completions(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        self.endpoints.close_unused();
        let mut completions = std::mem::take(&mut self.completions);
        for index in 0..self.endpoints.open.len() {
            let endpoint = self.endpoints.open[index].id;
            for _ in 0..CQ_READS_PER_POLL {
                let more = self.endpoints.open[index].poll(&mut completions)?;
                self.idle_waits = if completions.is_empty() { self.idle_waits } else { 0 };
                for message in completions.drain(..) {
                    match message {
                        Completion::Received { slot, len } => self.receive(endpoint, slot, len, sink),
                        Completion::Sent(peer, outcome) => self.on_send_completion(peer, outcome),
                        Completion::Stalled(entry, reason) => self.on_stall(endpoint, entry, &reason),
                    }
                }
                if !more {
                    break;
                }
            }
        }
        self.completions = completions;
        Ok(())
    }

    fn receive(&mut self, endpoint: EndpointId, slot: u32, len: usize, sink: &mut dyn FnMut(Event<'_>)) {
        let slots = self.endpoints.get(endpoint);
        let header = Header::decode(slots.endpoint.bytes(slot, len)).map(|(header, _)| header);
        let connection = header.and_then(|header| {
            let connection = self
                .connections
                .peers
                .get_mut(PeerId(header.name))
                .map_err(|_| Violation("message names an unknown connection"))?;
            let genuine = connection.token.matches(&header.token)
                && connection.uses(endpoint, None)
                && connection.state.broken.is_none();
            if genuine { Ok((header, connection)) } else { Err(Violation("message has a wrong token")) }
        });
        // Drop messages for closed connections and messages from unauthenticated senders.
        let Ok((header, connection)) = connection else { return slots.repost(slot) };
        let peer = PeerId(header.name);
        let taken = connection.receive(peer, &header, (slot, len), (slots, &self.regions), sink);
        if let Err(reason) = taken {
            connection.state.broken = Some(reason);
        }
        if connection.needs_attention() || matches!(connection.state.phase, Phase::Draining { .. }) {
            connection.state.mark_active(peer, &mut self.connections.active);
        }
    }

    fn on_send_completion(&mut self, peer: PeerId, outcome: Result<()>) {
        if let Ok(connection) = self.connections.peers.get_mut(peer) {
            connection.in_flight -= 1;
            if let Err(reason) = outcome {
                connection.state.broken.get_or_insert(reason);
                connection.state.mark_active(peer, &mut self.connections.active);
            }
        } else if let Some((_, connection, _)) = self.connections.lingering.iter_mut().find(|(of, ..)| *of == peer) {
            connection.in_flight -= 1;
        }
    }

    /// Closes the connections that [use](Connection::uses) a stalled pair of endpoints.
    fn on_stall(&mut self, endpoint: EndpointId, entry: Option<u64>, reason: &Error) {
        for (peer, connection) in self.connections.peers.iter_mut().filter(|(_, of)| of.uses(endpoint, entry)) {
            connection.state.broken.get_or_insert_with(|| reason.clone());
            connection.state.mark_active(peer, &mut self.connections.active);
        }
    }

    /// Adds the wait descriptors of new endpoints to epoll. Returns false if an endpoint has none.
    fn watch_endpoints(&mut self) -> Result<bool> {
        for slots in &self.endpoints.open {
            let Some(signal) = slots.endpoint.wait_fd() else { return Ok(false) };
            if slots.id >= self.unwatched {
                self.connections.poller.watch(signal, COMPLETIONS, EventFlags::IN)?;
                self.unwatched = slots.id + 1;
            }
        }
        Ok(true)
    }

    /// Sends a newly queued message or write at once if flow-control credits and the endpoint's send queue allow.
    fn send_queued(&mut self, peer: PeerId) -> Result<()> {
        let connection = self.connections.peers.get_mut(peer)?;
        if connection.state.phase == Phase::Open
            && connection.state.broken.is_none()
            && let Err(reason) = connection.post(peer, &mut self.endpoints)
        {
            connection.state.broken = Some(reason);
        }
        if connection.needs_attention() {
            connection.state.mark_active(peer, &mut self.connections.active);
        }
        Ok(())
    }

    /// Fails with [`Error::Full`] if `cost` more bytes would exceed the queue limit.
    fn reserve(&mut self, peer: PeerId, cost: usize) -> Result<()> {
        match self.connections.peers.get_mut(peer)?.queue.bytes() {
            queued if queued > 0 && queued + cost > QUEUE_LIMIT => Err(Error::Full { peer, queued }),
            _ => Ok(()),
        }
    }
}

impl Driver for OfiTransport {
    type Connection = Connection;

    fn connections(&mut self) -> &mut Connections<Connection> {
        &mut self.connections
    }

    fn accepted(&mut self, socket: OwnedFd, state: State) -> Result<Connection> {
        Connection::new(Link::accept(socket, &self.secret), state)
    }

    fn advance(&mut self, peer: PeerId, connection: &mut Connection, sink: &mut Sink<'_>) -> Result<()> {
        let outcome = connection.advance(peer, &mut self.endpoints, sink);
        outcome.map_err(|reason| connection.state.close_reason(reason, connection.link.early_close_reason()))
    }

    fn release(&mut self, connection: &mut Connection, _: Option<&Error>) {
        connection.release(&mut self.endpoints);
    }
}

impl Lingering for OfiTransport {
    fn send_bye(connection: &mut Connection) {
        connection.send_bye();
    }

    fn is_delivering(&mut self, peer: PeerId, connection: &mut Connection) -> bool {
        connection.is_delivering(peer, &mut self.endpoints)
    }
}

impl Drop for OfiTransport {
    fn drop(&mut self) {
        self.close_all(|transport| transport.process_completions(&mut |_| {}).is_ok());
    }
}

impl Transport for OfiTransport {
    fn name(&self) -> &'static str {
        "ofi"
    }

    fn address(&self) -> Address {
        self.connections.address.clone()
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
        let (socket, state) = self.connections.dial(address, self.connections.resolve(address, hello)?)?;
        let peer =
            self.connections.add(Connection::new(Link::connect(socket, address.clone(), &self.secret)?, state)?)?;
        let offered = self.connections.peers.get_mut(peer)?.offer(peer, self.endpoints.newest(), hello);
        // The caller never learns this id, so no `Closed` event is needed.
        offered.inspect_err(|_| drop(self.connections.peers.remove(peer)))?;
        Ok(peer)
    }

    fn disconnect(&mut self, peer: PeerId) {
        self.begin_linger(peer);
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        self.reserve(peer, MESSAGE_HEADER + payload.len())?;
        self.connections.peers.get_mut(peer)?.queue.push_message(payload, 0);
        self.send_queued(peer)
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        self.connections.peers.get_mut(peer)?;
        let header = frame::write_header(&WriteFrame::new(&write, Issuer::Ofi)?);
        let memory = self.regions.source(write.local, write.local_offset, write.len)?.clone();
        self.reserve(peer, WRITE_HEADER)?;
        let offset = write.local_offset as usize;
        let len = write.len as usize;
        self.connections.peers.get_mut(peer)?.queue.push_write(Outgoing { header, memory, offset, len }, 0);
        self.send_queued(peer)
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.connections.peers.get(peer).map_or(0, |connection| connection.queue.writes())
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<usize> {
        let mut events = 0;
        let mut sink = |event: Event<'_>| {
            events += 1;
            sink(event);
        };
        if self.connections.poller.tick() || self.connections.poller.must_check {
            self.connections.poll_ready(Duration::ZERO, drop)?;
            self.expire(&mut sink);
            self.reap_lingering();
        }
        self.process_completions(&mut sink)?;
        self.accept(&mut sink)?;
        if !self.connections.active.is_empty() {
            self.service_active(&mut sink);
        }
        Ok(events)
    }

    fn wait(&mut self, timeout: Duration) -> Result<()> {
        if self.connections.peers.iter_mut().any(|(_, connection)| connection.has_work()) {
            return Ok(());
        }
        let mut timeout = self.connections.prepare_to_sleep(timeout)?;
        if !self.watch_endpoints()? {
            if self.idle_waits == 0 {
                self.idle_waits = 1;
                self.idle_since = Instant::now();
            }
            if self.idle_since.elapsed() < SPIN {
                std::thread::yield_now();
                timeout = Duration::ZERO;
            } else {
                timeout = timeout.min(MIN_SLEEP * 2u32.pow((self.idle_waits / 16).min(MAX_BACKOFF_SHIFT)));
                self.idle_waits = self.idle_waits.saturating_add(1);
            }
        } else if self.endpoints.open.iter().any(|slots| slots.has_work() || !slots.endpoint.may_sleep()) {
            return Ok(());
        }
        self.connections.poll_ready(timeout, drop)
    }

    fn waker(&self) -> Waker {
        self.connections.poller.waker()
    }
}

#[cfg(test)]
mod tests;
