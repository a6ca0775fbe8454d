//! Connection handling of the tcp, verbs and ofi transports, whose connections all have a TCP socket: listening,
//! connecting, the limit on pending handshakes, deadlines and closing.
//!
//! A transport keeps its connections in [`Connections`] and implements [`Driver`] for what is specific to it. Posts and
//! completions do not pass through here: they only look a connection up and [mark it active](State::mark_active).

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use crate::peers::Peers;
use crate::poller::{CHECK_INTERVAL, LISTENER, Poller};
use crate::stats::Incidents;
use crate::{Address, Error, Event, MAX_SEND, PeerId, Result};

/// The epoll flags of a connection's socket. Edge-triggered, so idle connections add no cost to `epoll_wait`.
const READ_EVENTS: EventFlags = EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::ET);

/// Maximum connections accepted per poll. A replayed handshake costs 0.1 ms of CPU time, and a flood of them must not
/// starve the polling thread.
const ACCEPTS_PER_POLL: usize = 4;

/// The fraction of the handshake timeout during which a pending handshake cannot be evicted.
pub const GRACE: f64 = 0.02;

/// Time limit for the last messages and writes of a connection that either side has closed.
const LINGER: Duration = Duration::from_secs(2);
/// The same limit for all connections together, when the transport is dropped.
const DROP_LINGER: Duration = Duration::from_millis(500);

pub type Sink<'a> = dyn FnMut(Event<'_>) + 'a;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is in progress and times out at `until`.
    Handshake {
        until: Instant,
    },
    Open,
    /// The peer has disconnected after `posts` posts, which must arrive before `until`. Not used by tcp.
    Draining {
        posts: u64,
        until: Instant,
    },
}

/// The part of a connection that is the same for all transports.
pub struct State {
    pub phase: Phase,
    /// The address of an outgoing connection; `None` for an incoming one.
    pub target: Option<Address>,
    /// The socket may be readable: epoll reported it, or the last receive did not drain it.
    pub ready: bool,
    /// epoll reported a hang-up, so there is an end of stream to read.
    pub hung_up: bool,
    /// A failure that was found where no event could be emitted. It becomes the close reason.
    pub broken: Option<Error>,
    /// The connection is on the list of connections with pending work.
    active: bool,
    /// The socket is registered with epoll for writability.
    watches_writable: bool,
}

impl State {
    fn new(target: Option<Address>, until: Instant) -> Self {
        let phase = Phase::Handshake { until };
        Self { phase, target, ready: true, hung_up: false, broken: None, active: true, watches_writable: false }
    }

    #[inline]
    pub fn is_handshaking(&self) -> bool {
        matches!(self.phase, Phase::Handshake { .. })
    }

    /// Adds the connection to the `active` list unless it is already there.
    #[inline]
    pub fn mark_active(&mut self, peer: PeerId, active: &mut Vec<PeerId>) {
        if !std::mem::replace(&mut self.active, true) {
            active.push(peer);
        }
    }

    /// Handles the peer's `Bye`, which carries the number of its posts so that the last ones are still delivered.
    pub fn begin_draining(&mut self, posts: u64) {
        self.phase = Phase::Draining { posts, until: Instant::now() + LINGER };
    }

    /// Handles the outcome of [`Link::receive`](crate::link::Link::receive), after its messages.
    pub fn finish_read(&mut self, outcome: Result<bool>) -> Result<()> {
        match outcome {
            // After `Bye`, the control channel may close while the last posts are still in flight.
            Err(_) if matches!(self.phase, Phase::Draining { .. }) => Ok(()),
            outcome => outcome.map(|more| self.ready = more),
        }
    }

    /// Converts a failure to the close reason for the caller: a network failure during an outgoing handshake becomes
    /// `Unreachable`. `closed_early` describes the peer closing the socket at that stage.
    pub fn close_reason(&self, reason: Error, closed_early: &str) -> Error {
        let Some(address) = self.target.as_ref().filter(|_| self.is_handshaking()) else { return reason };
        match reason {
            Error::Protocol(_) | Error::Refused(_) | Error::Os { .. } | Error::Unreachable(..) => reason,
            Error::NoCommonRail { .. } => reason,
            Error::PeerGone => Error::Unreachable(address.clone(), closed_early.into()),
            Error::Lost(because) => Error::Unreachable(address.clone(), because),
            _ => Error::Unreachable(address.clone(), reason.to_string()),
        }
    }
}

pub(crate) trait Connection {
    /// The name of the transport, which is also the scheme of its addresses.
    const TRANSPORT: &str;
    /// The error text for a malformed address.
    const EXPECTED_ADDRESS: &str;

    /// The common state, and the socket.
    fn parts(&mut self) -> (&mut State, BorrowedFd<'_>);

    /// Returns true if bytes are waiting to be written to the socket.
    fn has_output(&self) -> bool;

    /// Returns true if the connection must be serviced even if nothing arrives.
    fn needs_attention(&self) -> bool;

    fn state(&mut self) -> &mut State {
        self.parts().0
    }
}

/// A transport's listening socket and connections.
pub struct Connections<C> {
    listener: TcpListener,
    /// The address advertised to peers.
    pub address: Address,
    pub poller: Poller,
    pub peers: Peers<Box<C>>,
    /// Connections with pending work.
    pub active: Vec<PeerId>,
    /// Scratch copy of `active`, kept to reuse its allocation.
    work: Vec<PeerId>,
    /// Locally closed connections whose last posts are still in flight, with their deadlines.
    pub lingering: Vec<(PeerId, Box<C>, Instant)>,
    pub incidents: Incidents,
    /// Accepted connections with a pending handshake, oldest first.
    half_open: Vec<PeerId>,
    max_half_open: usize,
    handshake_timeout: Duration,
    /// The backlog may hold a connection to accept.
    may_accept: bool,
    /// The limit of pending handshakes is reached and more connections wait; epoll ignores the listening socket.
    full: bool,
}

impl<C: Connection> Connections<C> {
    /// Listens at `address`; port 0 picks a free port. `advertise` replaces the bound `host:port` in the advertised
    /// address, for hosts that peers reach under another name.
    pub fn listen(
        address: SocketAddr,
        advertise: Option<&str>,
        max_half_open: usize,
        handshake_timeout: Duration,
    ) -> Result<Self> {
        let os = |e| Error::os("listening for fabric peers", e);
        let listener = TcpListener::bind(address).map_err(os)?;
        listener.set_nonblocking(true).map_err(os)?;
        let bound = listener.local_addr().map_err(os)?.to_string();
        Ok(Self {
            poller: Poller::new(&listener)?,
            listener,
            address: Address(format!("{}://{}", C::TRANSPORT, advertise.unwrap_or(&bound))),
            peers: Peers::default(),
            active: Vec::new(),
            work: Vec::new(),
            lingering: Vec::new(),
            incidents: Incidents::default(),
            half_open: Vec::new(),
            max_half_open: max_half_open.max(1),
            handshake_timeout,
            may_accept: true,
            full: false,
        })
    }

    /// Checks the arguments of [`Transport::connect`](crate::Transport::connect), and resolves the address.
    pub fn resolve(&self, address: &Address, hello: &[u8]) -> Result<SocketAddr> {
        if hello.len() > MAX_SEND {
            return Err(Error::TooLong(hello.len()));
        }
        let malformed = || Error::BadAddress(address.clone(), C::EXPECTED_ADDRESS);
        let name = address.0.strip_prefix(C::TRANSPORT).and_then(|rest| rest.strip_prefix("://"));
        let found = name.ok_or_else(malformed)?.to_socket_addrs().map_err(|e| match e.kind() {
            std::io::ErrorKind::InvalidInput => malformed(),
            _ => Error::Unreachable(address.clone(), e.to_string()),
        });
        found?.next().ok_or_else(|| Error::Unreachable(address.clone(), "the host name resolves to no address".into()))
    }

    /// Starts a non-blocking connect to `to`, the resolved `address`. The caller then [adds](Self::add) the connection.
    pub fn dial(&self, address: &Address, to: SocketAddr) -> Result<(OwnedFd, State)> {
        let os = |e| Error::os("creating a socket", e);
        let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None).map_err(os)?;
        sockopt::set_tcp_nodelay(&socket, true).map_err(os)?;
        match rustix::net::connect(&socket, &to) {
            Ok(()) | Err(Errno::INPROGRESS) => {
                Ok((socket, State::new(Some(address.clone()), Instant::now() + self.handshake_timeout)))
            }
            Err(e) => Err(Error::Unreachable(address.clone(), e.to_string())),
        }
    }

    pub fn add(&mut self, connection: C) -> Result<PeerId> {
        let peer = self.peers.insert(Box::new(connection))?;
        let watched = self.poller.watch(self.peers.get_mut(peer)?.parts().1, peer.0, READ_EVENTS);
        watched.inspect_err(|_| drop(self.peers.remove(peer)))?;
        self.active.push(peer);
        Ok(peer)
    }

    /// Waits up to `timeout` for epoll events and marks the ready connections active. `other` gets the tokens that do
    /// not belong to a connection.
    pub fn poll_ready(&mut self, timeout: Duration, mut other: impl FnMut(u64)) -> Result<()> {
        self.poller.wait(timeout, |token, flags| match self.peers.get_mut(PeerId(token)) {
            Ok(connection) => {
                let state = connection.state();
                state.ready = true;
                state.hung_up |= flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR);
                state.mark_active(PeerId(token), &mut self.active);
            }
            Err(_) if token == LISTENER => self.may_accept = true,
            Err(_) => other(token),
        })
    }

    /// Has epoll report the sockets with pending output when they are writable. Returns `timeout`, shortened so that the
    /// transport wakes up to check its deadlines.
    pub fn prepare_to_sleep(&mut self, timeout: Duration) -> Result<Duration> {
        let mut has_deadline = false;
        for (peer, connection) in self.peers.iter_mut() {
            let writable = connection.has_output();
            let (state, socket) = connection.parts();
            has_deadline |= state.phase != Phase::Open;
            if writable != state.watches_writable {
                let flags = if writable { READ_EVENTS | EventFlags::OUT } else { READ_EVENTS };
                self.poller.modify_watch(socket, peer.0, flags)?;
                state.watches_writable = writable;
            }
        }
        let for_deadlines = has_deadline.then(|| self.handshake_timeout.mul_f64(if self.full { GRACE } else { 1.0 }));
        let for_lingering = (!self.lingering.is_empty()).then_some(CHECK_INTERVAL);
        self.poller.must_check |= has_deadline || for_lingering.is_some();
        Ok(for_deadlines.into_iter().chain(for_lingering).fold(timeout, Duration::min))
    }

    /// Removes `peer` from the pending handshakes. Returns true if it was pending.
    pub fn finish_handshake(&mut self, peer: PeerId) -> bool {
        let at = self.half_open.iter().position(|p| *p == peer);
        at.map(|at| self.half_open.remove(at)).is_some()
    }

    fn has_backlog(&self) -> Result<bool> {
        let mut listener = [PollFd::new(&self.listener, PollFlags::IN)];
        match poll(&mut listener, Some(&Timespec::default())) {
            Ok(ready) => Ok(ready > 0),
            Err(Errno::INTR) => Ok(true),
            Err(e) => Err(Error::os("polling the listening socket", e)),
        }
    }

    /// Suspends or resumes epoll events for the listening socket.
    fn set_full(&mut self, full: bool) -> Result<()> {
        if self.full != full {
            self.full = full;
            let flags = if full { EventFlags::empty() } else { EventFlags::IN };
            self.poller.modify_watch(&self.listener, LISTENER, flags)?;
        }
        Ok(())
    }
}

/// A transport with [`Connections`]. The provided methods accept, service and close them.
pub(crate) trait Driver {
    type Connection: Connection;

    fn connections(&mut self) -> &mut Connections<Self::Connection>;

    /// If false, incoming connections are closed at once and are not counted.
    fn is_accepting(&self) -> bool {
        true
    }

    /// Creates the connection for an accepted, non-blocking socket.
    fn accepted(&mut self, socket: OwnedFd, state: State) -> Result<Self::Connection>;

    /// Does the pending work of a connection. An error is the reason to close it.
    fn advance(&mut self, peer: PeerId, connection: &mut Self::Connection, sink: &mut Sink<'_>) -> Result<()>;

    /// Frees the transport's resources that a closed connection holds. `reason` is `None` if the caller closed it.
    fn release(&mut self, _connection: &mut Self::Connection, _reason: Option<&Error>) {}

    /// Closes a connection, and emits [`Event::Closed`] if the caller knows its id.
    fn close(&mut self, peer: PeerId, reason: Error, sink: &mut Sink<'_>) {
        let connections = self.connections();
        let Some(mut connection) = connections.peers.remove(peer) else { return };
        let was_half_open = connections.finish_handshake(peer);
        connections.incidents.ended(Self::Connection::TRANSPORT, &reason, was_half_open);
        self.release(&mut connection, Some(&reason));
        if connection.state().target.is_some() || !connection.state().is_handshaking() {
            sink(Event::Closed { peer, reason });
        }
    }

    /// Accepts connections if epoll has reported any.
    #[inline(always)]
    fn accept(&mut self, sink: &mut Sink<'_>) -> Result<()> {
        if std::mem::take(&mut self.connections().may_accept) { self.accept_backlog(sink) } else { Ok(()) }
    }

    /// Accepts a few connections; epoll reports the rest again. At the limit of pending handshakes, new connections
    /// wait in the kernel's backlog until the oldest handshake is past its [`GRACE`] period and is evicted, so slow
    /// peers cannot lock others out.
    #[cold]
    fn accept_backlog(&mut self, sink: &mut Sink<'_>) -> Result<()> {
        for _ in 0..ACCEPTS_PER_POLL {
            let accepting = self.is_accepting();
            let connections = self.connections();
            let timeout = connections.handshake_timeout;
            if connections.half_open.len() >= connections.max_half_open {
                if !connections.has_backlog()? {
                    return connections.set_full(false);
                }
                let oldest = connections.half_open[0];
                if let Ok(Phase::Handshake { until }) = connections.peers.get_mut(oldest).map(|c| c.state().phase)
                    && until > Instant::now() + timeout.mul_f64(1.0 - GRACE)
                {
                    connections.may_accept = true;
                    return connections.set_full(true);
                }
                self.close(oldest, Error::Protocol("too many pending handshakes".into()), sink);
                continue;
            }
            connections.set_full(false)?;
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let Ok(socket) = rustix::net::accept_with(&connections.listener, flags) else { break };
            // If the socket is already dead, the first read reports it.
            let _ = sockopt::set_tcp_nodelay(&socket, true);
            if accepting {
                connections.incidents.stats.accepted += 1;
                let connection = self.accepted(socket, State::new(None, Instant::now() + timeout))?;
                let peer = self.connections().add(connection)?;
                self.connections().half_open.push(peer);
            }
        }
        Ok(())
    }

    /// Closes the connections whose handshake or drain has timed out.
    #[cold]
    fn expire(&mut self, sink: &mut Sink<'_>) {
        let now = self.connections().poller.begin_check();
        for slot in 0..self.connections().peers.slots() {
            let connections = self.connections();
            let Some((peer, connection)) = connections.peers.at(slot) else { continue };
            let reason = match connection.state().phase {
                Phase::Handshake { until } if until <= now => {
                    connections.incidents.stats.timeouts += 1;
                    Error::handshake_timeout(connection.state().target.as_ref())
                }
                Phase::Draining { until, .. } if until <= now => Error::PeerGone,
                _ => continue,
            };
            self.close(peer, reason, sink);
        }
    }

    /// Advances each connection that has pending work, and closes those that fail.
    fn service_active(&mut self, sink: &mut Sink<'_>) {
        let connections = self.connections();
        let mut work = std::mem::replace(&mut connections.active, std::mem::take(&mut connections.work));
        for peer in work.drain(..) {
            let Some(mut connection) = self.connections().peers.take(peer) else { continue };
            let outcome = self.advance(peer, &mut connection, sink);
            let connections = self.connections();
            if !connection.state().is_handshaking() {
                connections.finish_handshake(peer);
            }
            connection.state().active = false;
            if outcome.is_ok() && (connection.state().ready || connection.needs_attention()) {
                connection.state().mark_active(peer, &mut connections.active);
            }
            connections.peers.put(peer, connection);
            if let Err(reason) = outcome {
                self.close(peer, reason, sink);
            }
        }
        self.connections().work = work;
    }
}

/// A transport whose data does not travel on the socket, so that a closed connection must stay until it is delivered.
pub(crate) trait Lingering: Driver {
    /// Drops what is queued, and tells the peer how many posts are in flight.
    fn send_bye(connection: &mut Self::Connection);

    /// Advances a connection after [`send_bye`](Self::send_bye). Returns true while output is in flight to a live peer.
    fn is_delivering(&mut self, peer: PeerId, connection: &mut Self::Connection) -> bool;

    /// Implements [`Transport::disconnect`](crate::Transport::disconnect).
    fn begin_linger(&mut self, peer: PeerId) {
        let Some(mut connection) = self.connections().peers.remove(peer) else { return };
        self.connections().finish_handshake(peer);
        if connection.state().phase == Phase::Open && connection.state().broken.is_none() {
            Self::send_bye(&mut connection);
            self.connections().lingering.push((peer, connection, Instant::now() + LINGER));
        } else {
            self.release(&mut connection, None);
        }
    }

    /// Releases the lingering connections that have delivered their output or timed out.
    fn reap_lingering(&mut self) {
        let mut lingering = std::mem::take(&mut self.connections().lingering);
        lingering.retain_mut(|(peer, connection, until)| {
            let stays = *until > Instant::now() && self.is_delivering(*peer, connection);
            if !stays {
                self.release(connection, None);
            }
            stays
        });
        self.connections().lingering = lingering;
    }

    /// For `Drop`: disconnects all peers and waits briefly for delivery, as long as `progress` returns true.
    fn close_all(&mut self, mut progress: impl FnMut(&mut Self) -> bool) {
        let peers: Vec<_> = self.connections().peers.iter_mut().map(|(peer, _)| peer).collect();
        peers.into_iter().for_each(|peer| self.begin_linger(peer));
        let until = Instant::now() + DROP_LINGER;
        self.connections().lingering.iter_mut().for_each(|(.., deadline)| *deadline = until.min(*deadline));
        while !self.connections().lingering.is_empty() && progress(self) {
            self.reap_lingering();
            std::thread::yield_now();
        }
    }
}
