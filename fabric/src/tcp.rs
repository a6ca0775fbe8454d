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
use std::time::{Duration, Instant};

use rustix::event::epoll;

use crate::frame::WriteFrame;
use crate::key::{Issuer, Key, Token};
use crate::listener::{self, Acceptor, CHECK_INTERVAL, Deadline, Listener, POLLS_PER_CLOCK_READ};
use crate::peers::Peers;
use crate::regions::Regions;
use crate::stats::{Incidents, Stats};
use crate::{Access, Address, Error, Event, MAX_SEND, Memory, PeerId, RegionId, RemoteKey, Result, Transport};
use crate::{Waker, Write};
use batch::Batch;
pub use config::TcpConfig;
use connection::{Connection, Phase};
use handshaker::Handshaker;

const SCHEME: &str = "tcp://";

/// The epoll flags of a connection. Edge-triggered, so idle connections add no cost to `epoll_wait`.
const READ_EVENTS: epoll::EventFlags =
    epoll::EventFlags::IN.union(epoll::EventFlags::RDHUP).union(epoll::EventFlags::ET);
/// The epoll flags that signal the end of a connection.
const CLOSE_EVENTS: epoll::EventFlags =
    epoll::EventFlags::RDHUP.union(epoll::EventFlags::HUP).union(epoll::EventFlags::ERR);

/// Up to this many connections, a poll calls `recv` on each; with more, it asks epoll which are ready.
const DIRECT_POLL_LIMIT: usize = 4;

/// Returns true if the kernel allows batching receives with io_uring. Otherwise each receive is one system call.
pub fn supports_io_uring() -> bool {
    Batch::new().is_some()
}

/// A transport over TCP sockets.
pub struct TcpTransport {
    listener: Listener,
    config: TcpConfig,
    /// A random id that distinguishes this transport from earlier ones at the same address.
    incarnation: u64,
    regions: Regions,
    peers: Peers<Box<Connection>>,
    polls: u32,
    last_check: Instant,
    /// Forces the next poll to check the handshake deadlines.
    check_deadlines: bool,
    incidents: Incidents,
    /// `None` if io_uring is disabled or unavailable.
    batch: Option<Batch>,
    /// Connections with pending work; serviced when there are more than `DIRECT_POLL_LIMIT` connections.
    active: Vec<PeerId>,
    /// Scratch vectors, kept to reuse their allocations.
    work: Vec<(PeerId, Box<Connection>)>,
    received: Vec<std::io::Result<usize>>,
}

impl TcpTransport {
    /// Listens at `address`; port 0 picks a free port.
    pub fn bind(address: SocketAddr, config: TcpConfig) -> Result<Self> {
        let limits = (config.max_half_open, config.handshake_timeout);
        let listener = Listener::open(SCHEME, address, config.advertise.as_deref(), limits)?;
        let batch = if config.io_uring { Batch::new() } else { None };
        Ok(Self {
            incarnation: Token::random()?.low(),
            listener,
            config,
            regions: Regions::default(),
            peers: Peers::default(),
            polls: 0,
            last_check: Instant::now(),
            check_deadlines: false,
            incidents: Incidents::default(),
            batch,
            received: Vec::new(),
            active: Vec::new(),
            work: Vec::new(),
        })
    }

    /// Counters since the transport was created.
    pub fn stats(&self) -> Stats {
        self.incidents.stats
    }

    fn add(&mut self, connection: Connection) -> Result<PeerId> {
        let peer = self.peers.insert(Box::new(connection))?;
        let socket = &self.peers.get_mut(peer)?.socket;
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
        for (peer, flags) in &self.listener.ready {
            if let Ok(connection) = self.peers.get_mut(PeerId(*peer)) {
                connection.ready = true;
                connection.ending |= flags.intersects(CLOSE_EVENTS);
                if connection.mark_active() {
                    self.active.push(PeerId(*peer));
                }
            }
        }
        Ok(())
    }

    /// Services the active connections. If enough of them are readable, io_uring receives for all in one system call.
    fn service_active(&mut self, sink: &mut dyn FnMut(Event<'_>)) {
        for peer in self.active.drain(..) {
            self.work.extend(self.peers.take(peer).map(|connection| (peer, connection)));
        }
        fn ready(work: &mut [(PeerId, Box<Connection>)]) -> impl Iterator<Item = &mut Box<Connection>> {
            work.iter_mut().map(|(_, connection)| connection).filter(|c| c.ready && c.can_batch())
        }
        if let Some(batch) = &mut self.batch
            && ready(&mut self.work).nth(batch::MIN_BATCH - 1).is_some()
        {
            let outcome = batch.receive(ready(&mut self.work).map(|c| c.window()), &mut self.received);
            for (connection, result) in ready(&mut self.work).zip(self.received.drain(..)) {
                connection.received = Some(result);
            }
            if let Err(e) = outcome {
                tracing::warn!(error = %e, "io_uring failed; falling back to one system call per receive");
                self.batch = None;
            }
        }
        let mut work = std::mem::take(&mut self.work);
        for (peer, mut connection) in work.drain(..) {
            match advance(peer, &mut connection, &self.regions, &mut self.listener, sink) {
                Ok(()) => {
                    if connection.stays_active() {
                        self.active.push(peer);
                    }
                    self.peers.put(peer, connection);
                }
                Err(reason) => {
                    self.peers.release(peer);
                    self.end(peer, &mut connection, reason, sink);
                }
            }
        }
        self.work = work;
    }
}

impl Acceptor for TcpTransport {
    type Connection = Connection;

    fn parts(&mut self) -> (&mut Listener, &mut Peers<Box<Connection>>, &mut Stats) {
        (&mut self.listener, &mut self.peers, &mut self.incidents.stats)
    }

    fn deadline(connection: &Connection) -> Option<Deadline<'_>> {
        let Phase::Handshake { until } = connection.phase else { return None };
        Some(Deadline::Handshake(until, connection.target.as_ref()))
    }

    fn admit(&mut self, socket: OwnedFd, until: Instant) -> Result<PeerId> {
        let handshaker = Handshaker::accept(&self.config.security, self.incarnation);
        self.add(Connection::new(socket, None, handshaker, Vec::new(), until))
    }

    fn end(&mut self, peer: PeerId, connection: &mut Connection, reason: Error, sink: &mut dyn FnMut(Event<'_>)) {
        self.incidents.ended("tcp", &reason, self.listener.finish_handshake(peer));
        if connection.is_known() {
            sink(Event::Closed { peer, reason });
        }
    }
}

/// Flushes and receives on one connection. An error is the reason to close it.
fn advance(
    peer: PeerId,
    connection: &mut Connection,
    regions: &Regions,
    listener: &mut Listener,
    sink: &mut dyn FnMut(Event<'_>),
) -> Result<()> {
    if connection.has_output() {
        connection.flush();
    }
    let was = connection.phase;
    let received = connection.receive(peer, regions, sink);
    if was != connection.phase {
        listener.finish_handshake(peer);
    }
    received
}

impl Transport for TcpTransport {
    fn name(&self) -> &'static str {
        "tcp"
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
        self.regions.key(region, Issuer::Tcp)
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        if hello.len() > MAX_SEND {
            return Err(Error::TooLong(hello.len()));
        }
        let to = listener::resolve(address, SCHEME, "expected tcp://host:port")?;
        let mut greeting = Vec::new();
        let handshaker = Handshaker::connect(&self.config.security, self.incarnation, hello, &mut greeting);
        let handshaker = handshaker.map_err(Error::Refused)?;
        let socket = listener::dial(address, to)?;
        let until = Instant::now() + self.config.handshake_timeout;
        self.add(Connection::new(socket, Some(address.clone()), handshaker, greeting, until))
    }

    fn disconnect(&mut self, peer: PeerId) {
        self.peers.remove(peer);
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        let connection = self.peers.get_mut(peer)?;
        connection.send(peer, payload)?;
        if connection.needs_attention() && connection.mark_active() {
            self.active.push(peer);
        }
        Ok(())
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        let connection = self.peers.get_mut(peer)?;
        let key = Key::decode(&write.remote.0, Issuer::Tcp)?;
        key.check(write.remote_offset, write.len)?;
        let frame = WriteFrame {
            region: key.region,
            token: key.token,
            offset: write.remote_offset,
            len: write.len,
            notify: write.notify,
        };
        connection.write(peer, &self.regions, &write, &frame)?;
        if connection.needs_attention() && connection.mark_active() {
            self.active.push(peer);
        }
        Ok(())
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.peers.get(peer).map_or(0, |c| c.outbox.writes())
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<usize> {
        let mut events = 0;
        let mut sink = |event: Event<'_>| {
            events += 1;
            sink(event);
        };
        self.polls = self.polls.wrapping_add(1);
        let due = self.polls.is_multiple_of(POLLS_PER_CLOCK_READ) && self.last_check.elapsed() >= CHECK_INTERVAL;
        let few = self.peers.len() <= DIRECT_POLL_LIMIT;
        if due || !few {
            self.poll_ready(Duration::ZERO)?;
        }
        if due || self.check_deadlines {
            self.check_deadlines = false;
            self.last_check = Instant::now();
            self.active.retain(|peer| self.peers.get(*peer).is_some());
            self.expire(self.last_check, &mut sink);
        }
        if std::mem::take(&mut self.listener.may_accept) {
            self.accept(&mut sink)?;
        }
        if !few {
            self.service_active(&mut sink);
            return Ok(events);
        }
        for slot in 0..self.peers.slots() {
            let Some((peer, connection)) = self.peers.at(slot) else { continue };
            if let Err(reason) = advance(peer, connection, &self.regions, &mut self.listener, &mut sink) {
                self.close(peer, reason, &mut sink);
            }
        }
        Ok(events)
    }

    fn wait(&mut self, mut timeout: Duration) -> Result<()> {
        let mut greeting = false;
        for (peer, connection) in self.peers.iter_mut() {
            if connection.ready || connection.is_unfinished() {
                return Ok(());
            }
            greeting |= connection.phase != Phase::Open;
            let writable = connection.has_output();
            if writable != connection.watches_writable {
                let flags = if writable { READ_EVENTS | epoll::EventFlags::OUT } else { READ_EVENTS };
                self.listener.modify_watch(&connection.socket, peer.0, flags)?;
                connection.watches_writable = writable;
            }
        }
        if greeting {
            timeout = timeout.min(self.listener.max_sleep());
            self.check_deadlines = true;
        }
        self.poll_ready(timeout)
    }

    fn waker(&self) -> Waker {
        self.listener.waker()
    }
}
