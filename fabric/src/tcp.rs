//! The tcp transport: works between any two hosts, with no special hardware.
//!
//! All sockets are non-blocking. If the connection's outbox is empty, a post goes to the socket in one system call,
//! with a write's payload sent directly from its region; any remainder waits in the outbox. A poll makes one receive
//! call per connection, and the bulk of a write is received directly into its region. Every header is validated (kind,
//! lengths, region, range, token, guard) before any payload reaches memory. A protocol violation closes only that
//! connection and is counted in [`Stats`].
//!
//! Connections are encrypted by default: they start with the handshake of [`secure`](crate::secure), and frames travel
//! in encrypted records. A record must be authenticated before its bytes reach a region, so each side copies the
//! payload through a cache-resident buffer. An [insecure](crate::secure::Security::Insecure) transport skips both the
//! encryption and the copies.
//!
//! With few connections, a poll calls `recv` on each, which gives a busy-polling thread the lowest latency. With more,
//! it calls epoll once and services only the ready ones. When very many are ready, one io_uring submission receives for
//! all of them. Measured with `examples/crowd.rs` (µs for a hub to receive one 64-byte message from each peer; two
//! cores, dev profile):
//!
//! | peers | 8 | 16 | 64 | 256 |
//! |---|---|---|---|---|
//! | one `recv` per peer | 3.0 | 5.9 | 23.6 | 105 |
//! | io_uring | 3.2 | 5.9 | 22.5 | 99 |
//!
//! An idle poll takes 0.14 µs regardless of the number of peers. Sleeping uses epoll, which costs a busy-polling thread
//! nothing per message, whereas an armed io_uring poll interrupts the thread on every arrival.

mod batch;
mod config;
mod connection;
#[doc(hidden)]
pub mod handshake;
mod handshaker;
mod io;
mod outbox;
mod sealing;

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use crate::connections::{Connection as _, Connections, Driver, Sink, State};
use crate::frame::WriteFrame;
use crate::key::{Issuer, Token};
use crate::regions::Regions;
use crate::stats::Stats;
use crate::{Access, Address, Error, Event, MAX_SEND, Memory, PeerId, RegionId, RemoteKey, Result, Transport};
use crate::{Waker, Write};
use batch::Batch;
pub use config::TcpConfig;
use connection::Connection;
use handshaker::Handshaker;

/// Up to this many connections, a poll calls `recv` on each; with more, it asks epoll which are ready.
const DIRECT_POLL_LIMIT: usize = 4;

/// Returns true if the kernel allows batching receives with io_uring. Otherwise each receive is one system call.
pub fn supports_io_uring() -> bool {
    Batch::new().is_some()
}

/// A transport over TCP sockets.
pub struct TcpTransport {
    connections: Connections<Connection>,
    config: TcpConfig,
    /// A random id that distinguishes this transport from earlier ones at the same address.
    incarnation: u64,
    regions: Regions,
    /// `None` if io_uring is disabled or unavailable.
    batch: Option<Batch>,
    /// Scratch vectors, kept to reuse their allocations.
    work: Vec<(PeerId, Box<Connection>)>,
    received: Vec<std::io::Result<usize>>,
}

impl TcpTransport {
    /// Listens at `address`; port 0 picks a free port.
    pub fn bind(address: SocketAddr, config: TcpConfig) -> Result<Self> {
        let advertise = config.advertise.as_deref();
        let connections = Connections::listen(address, advertise, config.max_half_open, config.handshake_timeout)?;
        let batch = if config.io_uring { Batch::new() } else { None };
        Ok(Self {
            incarnation: Token::random()?.low(),
            connections,
            config,
            regions: Regions::default(),
            batch,
            received: Vec::new(),
            work: Vec::new(),
        })
    }

    /// Counters since the transport was created.
    pub fn stats(&self) -> Stats {
        self.connections.incidents.stats
    }

    /// If enough of the active connections are readable, receives for all of them in one io_uring system call.
    fn receive_in_batch(&mut self) {
        let Connections { peers, active, .. } = &mut self.connections;
        let Some(batch) = self.batch.as_mut().filter(|_| active.len() >= batch::MIN_BATCH) else { return };
        for &peer in &*active {
            if peers.get(peer).is_some_and(|connection| connection.state.ready && connection.can_batch()) {
                self.work.extend(peers.take(peer).map(|connection| (peer, connection)));
            }
        }
        if self.work.len() >= batch::MIN_BATCH
            && let Err(e) = batch.receive(self.work.iter_mut().map(|(_, c)| c.window()), &mut self.received)
        {
            tracing::warn!(error = %e, "io_uring failed; falling back to one system call per receive");
            self.batch = None;
        }
        let mut results = self.received.drain(..);
        for (peer, mut connection) in self.work.drain(..) {
            connection.received = results.next();
            peers.put(peer, connection);
        }
    }
}

impl Driver for TcpTransport {
    type Connection = Connection;

    fn connections(&mut self) -> &mut Connections<Connection> {
        &mut self.connections
    }

    fn accepted(&mut self, socket: OwnedFd, state: State) -> Result<Connection> {
        Ok(Connection::new(socket, state, Handshaker::accept(&self.config.security, self.incarnation), Vec::new()))
    }

    fn advance(&mut self, peer: PeerId, connection: &mut Connection, sink: &mut Sink<'_>) -> Result<()> {
        connection.advance(peer, &self.regions, sink)
    }
}

impl Transport for TcpTransport {
    fn name(&self) -> &'static str {
        "tcp"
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
        self.regions.key(region, Issuer::Tcp)
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        let to = self.connections.resolve(address, hello)?;
        let mut greeting = Vec::new();
        let handshaker = Handshaker::connect(&self.config.security, self.incarnation, hello, &mut greeting);
        let handshaker = handshaker.map_err(Error::Refused)?;
        let (socket, state) = self.connections.dial(address, to)?;
        self.connections.add(Connection::new(socket, state, handshaker, greeting))
    }

    fn disconnect(&mut self, peer: PeerId) {
        self.connections.peers.remove(peer);
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        let connection = self.connections.peers.get_mut(peer)?;
        connection.send(peer, payload)?;
        if connection.needs_attention() {
            connection.state.mark_active(peer, &mut self.connections.active);
        }
        Ok(())
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        let connection = self.connections.peers.get_mut(peer)?;
        connection.write(peer, &self.regions, &write, &WriteFrame::new(&write, Issuer::Tcp)?)?;
        if connection.needs_attention() {
            connection.state.mark_active(peer, &mut self.connections.active);
        }
        Ok(())
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.connections.peers.get(peer).map_or(0, |c| c.outbox.writes())
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<usize> {
        let mut events = 0;
        let mut sink = |event: Event<'_>| {
            events += 1;
            sink(event);
        };
        let due = self.connections.poller.tick();
        let few = self.connections.peers.len() <= DIRECT_POLL_LIMIT;
        if due || !few {
            self.connections.poll_ready(Duration::ZERO, drop)?;
        }
        if due || self.connections.poller.must_check {
            // With few connections nothing else takes the closed ones off the list.
            self.connections.active.retain(|peer| self.connections.peers.get(*peer).is_some());
            self.expire(&mut sink);
        }
        self.accept(&mut sink)?;
        if !few {
            self.receive_in_batch();
            self.service_active(&mut sink);
            return Ok(events);
        }
        for slot in 0..self.connections.peers.slots() {
            let Some((peer, connection)) = self.connections.peers.at(slot) else { continue };
            let was_handshaking = connection.state.is_handshaking();
            let outcome = connection.advance(peer, &self.regions, &mut sink);
            if was_handshaking && !connection.state.is_handshaking() {
                self.connections.finish_handshake(peer);
            }
            if let Err(reason) = outcome {
                self.close(peer, reason, &mut sink);
            }
        }
        Ok(events)
    }

    fn wait(&mut self, timeout: Duration) -> Result<()> {
        if self.connections.peers.iter_mut().any(|(_, connection)| connection.state.ready || connection.is_unfinished())
        {
            return Ok(());
        }
        let timeout = self.connections.prepare_to_sleep(timeout)?;
        self.connections.poll_ready(timeout, drop)
    }

    fn waker(&self) -> Waker {
        self.connections.poller.waker()
    }
}
