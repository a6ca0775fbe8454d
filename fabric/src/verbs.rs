//! The verbs transport: RDMA over InfiniBand and RoCE.
//!
//! A connection is one reliable (RC) queue pair, which keeps posts in order, plus a TCP control channel
//! ([`link`](crate::link)), encrypted with the cluster key, that carries queue pair parameters, keys and the
//! disconnect. A write with a notification is one RDMA WRITE WITH IMMEDIATE; a message is a SEND. While the queues have
//! capacity, posting and polling make no system call, take no lock and allocate nothing, apart from what libibverbs and
//! the driver do.
//!
//! **Receives** are posted to one shared receive queue per *rail*, a device port ([`receives`]). A sender spends a
//! credit per receive and gets it back once the receiver has consumed it ([`credit`]), so a sender that stays within
//! its credits never finds the queue empty.
//!
//! **Remote access.** A peer that presents the key of an [`Access::RemoteWrite`] region gets a memory window bound to
//! its queue pair alone. On devices without memory windows it gets the region's own rkey, which works for any connected
//! peer that guesses it. A region with a [guard](crate::WriteGuard) is never exposed: writes to it arrive in a per-peer
//! staging buffer ([`staging`]), are validated and are then copied. The device never accesses such a region, so it is
//! not registered.
//!
//! Deregistering the source of a pending write fails the write, and with it the connection.
//!
//! **Failure.** A failed work request, port or device, or the end of the control channel, closes the connection. When
//! the caller reconnects, the [`handshake`] tries other [`ports`] first.

mod config;
mod connection;
mod credit;
pub mod device;
mod early;
mod handshake;
mod job;
mod objects;
mod pairing;
mod ports;
mod queue;
mod rail;
mod receiver;
mod receives;
mod registrations;
mod request;
mod sender;
mod staging;
mod standby;
pub mod sys;
#[doc(hidden)]
pub mod wire;

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use arrayvec::ArrayVec;

use crate::connections::{Connection as _, Connections, Driver, Lingering, Sink, State};
use crate::key::Issuer;
use crate::link::Link;
use crate::regions::{Bytes, Regions};
use crate::secure::Secret;
use crate::stats::Stats;
use crate::{Access, Address, Error, Event, GpuRange, MAX_SEND, Memory, PeerId, RegionId, RemoteKey, Result};
use crate::{Transport, Waker, Write};
pub use config::Config;
use connection::Connection;
use handshake::{Handshake, Shared};
use objects::AsyncEvent;
use pairing::History;
use ports::{ASYNC_EVENTS, COMPLETIONS, Ports, RAIL_BITS, STANDBY_PORTS};
use rail::Rail;
use receives::BUFFER;
use sender::Outgoing;
use sys::{Lib, ibv_wc};

/// Completions read per `ibv_poll_cq` call.
const POLL_BATCH: usize = 16;
/// Maximum receive completions processed per rail (RDMA port) in one `poll` call.
const BUDGET: usize = 256;

/// A transport over RDMA devices.
pub struct VerbsTransport {
    connections: Connections<Connection>,
    secret: Secret,
    ports: Ports,
    regions: Regions,
    history: History,
    /// Scratch vector of `poll_ready`, kept to reuse its allocation.
    tokens: Vec<u64>,
    buffer: Box<[u8; BUFFER]>,
}

impl VerbsTransport {
    /// Opens the devices named in `config` (by default all) and listens for control channels at `address`; port 0 picks
    /// a free port.
    pub fn bind(address: SocketAddr, secret: Secret, config: Config) -> Result<Self> {
        let lib = Lib::get().map_err(|because| config::unavailable(because.0))?;
        Self::with_library(lib, address, secret, config)
    }

    /// Like [`bind`](Self::bind), with a libibverbs that the caller has loaded.
    #[doc(hidden)]
    pub fn with_library(lib: &'static Lib, address: SocketAddr, secret: Secret, config: Config) -> Result<Self> {
        let mut ports = Ports::open(lib, config)?;
        let regions = Regions::default();
        let Config { advertise, max_half_open, handshake_timeout, .. } = &ports.config;
        let connections = Connections::listen(address, advertise.as_deref(), *max_half_open, *handshake_timeout)?;
        ports.watch(&connections.poller)?;
        // A port that came up after device discovery, but before the epoll registration, produced no event.
        ports.check_standby_ports(&connections.poller, &regions);
        let history = History::default();
        let tokens = Vec::with_capacity(16);
        let buffer = Box::new([0; BUFFER]);
        Ok(Self { connections, secret, ports, regions, history, tokens, buffer })
    }

    /// Counters since the transport was created.
    pub fn stats(&self) -> Stats {
        self.connections.incidents.stats
    }

    /// The device ports that are open, as `device:port`.
    pub fn rails(&self) -> impl Iterator<Item = &str> {
        self.ports.rails.iter().filter(|rail| rail.is_complete()).map(|rail| rail.name.as_str())
    }

    /// For tests: moves a connection's queue pair to the error state, as a device does on a fatal error.
    #[doc(hidden)]
    pub fn break_queue_pair(&mut self, peer: PeerId) -> Result<()> {
        let connection = self.connections.peers.get_mut(peer)?;
        connection.sender(peer)?.queue.fail()
    }

    /// For tests: the number of a connection's queue pair.
    #[doc(hidden)]
    pub fn queue_pair(&mut self, peer: PeerId) -> Result<u32> {
        Ok(self.connections.peers.get_mut(peer)?.sender(peer)?.queue.number())
    }

    fn mark_active(&mut self, peer: PeerId) {
        if let Ok(connection) = self.connections.peers.get_mut(peer) {
            connection.state.mark_active(peer, &mut self.connections.active);
        }
    }

    /// Waits up to `timeout` for epoll events and dispatches them.
    fn poll_ready(&mut self, timeout: Duration) -> Result<()> {
        let mut tokens = std::mem::take(&mut self.tokens);
        self.connections.poll_ready(timeout, |token| tokens.push(token))?;
        for token in tokens.drain(..) {
            let at = (token & RAIL_BITS) as usize;
            match token & !RAIL_BITS {
                STANDBY_PORTS => self.ports.check_standby_port(at, &self.connections.poller, &self.regions),
                ASYNC_EVENTS => self.handle_async_events(at),
                COMPLETIONS => self.ports.rails.get(at).iter().for_each(|rail| rail.channel.drain()),
                // The token of a connection that is closed or lingering.
                _ => {}
            }
        }
        self.tokens = tokens;
        Ok(())
    }

    /// Handles the async events of a rail's device: queue pair errors, port changes and device failure.
    fn handle_async_events(&mut self, at: usize) {
        let Some(rail) = self.ports.rails.get_mut(at) else { return };
        let mut broken = Vec::new();
        let port = rail.port.port;
        let name = rail.name.clone();
        // Even a brief port outage closes the port's connections.
        let mut ended = None;
        objects::drain_async_events(&rail.context, |incident| match incident {
            AsyncEvent::QueuePair { number, by_peer } => {
                broken.extend(rail.peers.get(&number).map(|peer| match by_peer {
                    true => (*peer, Error::Protocol("peer attempted a write that its key does not allow".into())),
                    false => (*peer, Error::Lost(format!("{name}: the device reported a fatal queue pair error"))),
                }))
            }
            AsyncEvent::PortDown(number) if number == port => {
                (rail.down, ended) = (true, ended.or(Some("the port is down")))
            }
            AsyncEvent::Device => {
                ended = Some("the device has failed");
                rail.dead = ended.map(str::to_string);
            }
            // The port's attributes may have changed while it was down.
            AsyncEvent::PortUp(number) if number == port => (rail.down, rail.stale) = (false, true),
            AsyncEvent::PortChanged(number) if number == port => rail.stale = true,
            AsyncEvent::PortDown(_) | AsyncEvent::PortUp(_) | AsyncEvent::PortChanged(_) => {}
        });
        if let Some(ended) = ended {
            // A process has several transports on one port, most of them idle.
            match rail.peers.len() {
                0 => tracing::info!(rail = name, "{ended}"),
                connections => tracing::warn!(rail = name, connections, "{ended}; closing its connections"),
            }
            broken.extend(rail.peers.values().map(|peer| (*peer, Error::Lost(format!("{name}: {ended}")))));
        }
        for (peer, reason) in broken {
            if let Ok(connection) = self.connections.peers.get_mut(peer) {
                // A failed work request gives a more specific close reason than the device's async event.
                let failed = connection.service_send_queue(&self.ports.rails[at]).err();
                connection.state.broken.get_or_insert(match reason {
                    Error::Lost(_) => failed.unwrap_or(reason),
                    reason => reason,
                });
                self.mark_active(peer);
            }
        }
    }

    /// Registers a memory region with every working RDMA port. If one registration fails, undoes all of them.
    fn register_with_rails(&mut self, region: RegionId, bytes: &Bytes, access: &Access) -> Result<RegionId> {
        let mut alive = self.ports.rails.iter_mut().filter(|rail| rail.dead.is_none());
        let registered = alive.try_for_each(|rail| rail.register(region, bytes.clone(), access));
        registered.map(|()| region).inspect_err(|_| drop(self.deregister(region)))
    }

    /// The best port that works. Its distance from the GPU decides whether GPU memory is registered.
    fn best_rail(&self) -> Option<&Rail> {
        self.ports.rails.iter().find(|rail| rail.dead.is_none())
    }

    /// Handles a receive completion on the RDMA port `rails[at]`.
    fn receive(&mut self, at: usize, completion: &ibv_wc, sink: &mut dyn FnMut(Event<'_>)) {
        let rail = &mut self.ports.rails[at];
        let peer = rail.peer_of(completion.qp_num);
        let handled = match peer
            .and_then(|peer| self.connections.peers.get_mut(peer).ok().map(|connection| (peer, connection)))
        {
            Some((peer, connection)) => {
                // Ignore everything that a broken connection still delivers.
                if connection.state.broken.is_none()
                    && let Err(reason) =
                        connection.receive(peer, completion, rail, &self.regions, &mut self.buffer, sink)
                {
                    connection.state.broken = Some(reason);
                }
                connection.needs_attention().then_some(peer)
            }
            // The connection is already closed.
            None => None,
        };
        rail.receives.recycle(completion.wr_id);
        if let Some(peer) = handled {
            self.mark_active(peer);
        }
    }

    /// Marks connections with outstanding work requests active, so that failures are noticed even if the caller is not
    /// waiting for them.
    fn mark_busy_active(&mut self) {
        for (peer, connection) in self.connections.peers.iter_mut() {
            if connection.sender.as_ref().is_some_and(|sender| sender.queue.busy()) {
                connection.state.mark_active(peer, &mut self.connections.active);
            }
        }
    }

    /// Processes the receive completions of all RDMA ports.
    fn receive_all(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        for at in 0..self.ports.rails.len() {
            let mut completions = ArrayVec::<ibv_wc, POLL_BATCH>::new();
            let mut taken = 0;
            loop {
                self.ports.rails[at].poll(&mut completions)?;
                let got = completions.len();
                for completion in &completions {
                    self.receive(at, completion, sink);
                }
                taken += got;
                self.ports.rails[at].receives.replenish(got > 0)?;
                if got < POLL_BATCH || taken >= BUDGET {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Driver for VerbsTransport {
    type Connection = Connection;

    fn connections(&mut self) -> &mut Connections<Connection> {
        &mut self.connections
    }

    fn is_accepting(&self) -> bool {
        !self.ports.rails.is_empty()
    }

    fn accepted(&mut self, socket: OwnedFd, state: State) -> Result<Connection> {
        Ok(Connection::new(Link::accept(socket, &self.secret), state, Handshake::accept()))
    }

    fn advance(&mut self, peer: PeerId, connection: &mut Connection, sink: &mut Sink<'_>) -> Result<()> {
        let Self { ports, regions, history, connections: Connections { poller, .. }, .. } = self;
        connection.advance(peer, &mut Shared { ports, regions, poller, history }, sink).map_err(|reason| {
            let closed_early = format!("{} (it also needs an active RDMA port)", connection.link.early_close_reason());
            connection.state.close_reason(reason, &closed_early)
        })
    }

    fn release(&mut self, connection: &mut Connection, reason: Option<&Error>) {
        connection.release(&mut self.ports.rails, &mut self.history, reason);
    }
}

impl Lingering for VerbsTransport {
    fn send_bye(connection: &mut Connection) {
        connection.send_bye();
    }

    fn is_delivering(&mut self, _: PeerId, connection: &mut Connection) -> bool {
        connection.is_delivering()
    }
}

impl Drop for VerbsTransport {
    fn drop(&mut self) {
        // Connections that time out are released too, because their memory windows would block the destruction of
        // their queue pairs.
        self.close_all(|_| true);
    }
}

impl Transport for VerbsTransport {
    fn name(&self) -> &'static str {
        "verbs"
    }

    fn address(&self) -> Address {
        self.connections.address.clone()
    }

    fn register(&mut self, memory: &Arc<Memory>, access: Access) -> Result<RegionId> {
        let region = self.regions.register(memory, access.clone())?;
        self.register_with_rails(region, &Bytes::Host(Arc::clone(memory)), &access)
    }

    fn is_up(&self) -> bool {
        self.ports.rails.iter().any(|rail| rail.dead.is_none())
    }

    fn supports_gpu_memory(&self) -> bool {
        !self.ports.rails.is_empty()
            && self.ports.config.check_gpu_distance(self.best_rail()).is_ok()
            && self.ports.rails.iter().all(|rail| rail.dead.is_some() || device::supports_gpu_direct(&rail.pd))
    }

    fn check_gpu_path(&self, peer: PeerId) -> Result<()> {
        let rail = self.connections.peers.get(peer).and_then(|connection| self.ports.rails.get(connection.rail));
        self.ports.config.check_gpu_distance(rail)
    }

    fn register_gpu(&mut self, memory: &Arc<dyn GpuRange>, access: Access) -> Result<RegionId> {
        if matches!(access, Access::Guarded(_)) {
            return Err(config::unavailable("write guards are not supported for GPU memory".into()));
        }
        self.ports.config.check_gpu_distance(self.best_rail())?;
        let region = self.regions.register_gpu(memory, access.clone())?;
        self.register_with_rails(region, &Bytes::Gpu(Arc::clone(memory)), &access)
    }

    fn deregister(&mut self, region: RegionId) -> Result<()> {
        self.regions.deregister(region)?;
        for (_, connection) in self.connections.peers.iter_mut() {
            connection.receiver.revoke(region.0);
        }
        for (_, connection, _) in &mut self.connections.lingering {
            connection.receiver.revoke(region.0);
        }
        for rail in &mut self.ports.rails {
            rail.deregister(region);
        }
        Ok(())
    }

    fn remote_key(&self, region: RegionId) -> Result<RemoteKey> {
        self.regions.key(region, Issuer::Verbs)
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        let to = self.connections.resolve(address, hello)?;
        // Process pending port events first, so that the handshake sends the port's current attributes.
        for at in 0..self.ports.rails.len() {
            self.handle_async_events(at);
        }
        // A port may have come up since the last poll.
        self.ports.check_standby_ports(&self.connections.poller, &self.regions);
        self.ports.check_any().map_err(|why| Error::os("connecting to a peer", why))?;
        let (socket, state) = self.connections.dial(address, to)?;
        let mut link = Link::connect(socket, address.clone(), &self.secret)?;
        let handshake = Handshake::connect(&mut link, address.clone(), hello)?;
        self.connections.add(Connection::new(link, state, handshake))
    }

    fn disconnect(&mut self, peer: PeerId) {
        self.begin_linger(peer);
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        let Connections { peers, active, .. } = &mut self.connections;
        let connection = peers.get_mut(peer)?;
        let Some(sender) = &mut connection.sender else { return connection.early_posts(peer)?.send(peer, payload) };
        let posted = sender.send(peer, payload);
        connection.after_post(peer, posted, active)
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        let Self { connections: Connections { peers, active, .. }, ports: Ports { rails, .. }, regions, .. } = self;
        let connection = peers.get_mut(peer)?;
        let Some(sender) = &mut connection.sender else {
            regions.check_source(write.local, write.local_offset, write.len)?;
            return connection.early_posts(peer)?.write(peer, write.local, Outgoing::of(&write)?);
        };
        let source = rails[connection.rail].source(write.local, write.local_offset, write.len)?;
        match sender.try_write_fast(source, &write) {
            Ok(true) => return connection.after_post(peer, Ok(()), active),
            Ok(false) => {}
            Err(error) => return connection.after_post(peer, Err(error), active),
        }
        let posted = sender.write(peer, source, Outgoing::of(&write)?);
        connection.after_post(peer, posted, active)
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.connections.peers.get(peer).map_or(0, |connection| connection.pending())
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<usize> {
        let mut events = 0;
        let mut sink = |event: Event<'_>| {
            events += 1;
            sink(event);
        };
        // Control sockets are only marked readable here, and read after `receive_all`, so they do not overtake data.
        if self.connections.poller.tick() || self.connections.poller.must_check {
            self.poll_ready(Duration::ZERO)?;
            self.expire(&mut sink);
            self.mark_busy_active();
            self.reap_lingering();
        }
        self.receive_all(&mut sink)?;
        self.accept(&mut sink)?;
        if !self.connections.active.is_empty() {
            self.service_active(&mut sink);
        }
        Ok(events)
    }

    fn wait(&mut self, timeout: Duration) -> Result<()> {
        if self.ports.rails.iter().any(Rail::has_backlog) {
            return Ok(());
        }
        for rail in &self.ports.rails {
            rail.arm()?;
        }
        // Completions that arrived before the completion queue was armed raise no event.
        for rail in &mut self.ports.rails {
            if rail.drain_completions()? {
                return Ok(());
            }
        }
        for (_, connection) in self.connections.peers.iter_mut() {
            if connection.has_work() || connection.arm_completions(&self.ports.rails)? {
                return Ok(());
            }
        }
        let timeout = self.connections.prepare_to_sleep(timeout)?;
        self.poll_ready(timeout)
    }

    fn waker(&self) -> Waker {
        self.connections.poller.waker()
    }
}
