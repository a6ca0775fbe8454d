//! Socket plumbing shared by the tcp, verbs and ofi transports: the TCP listener, the limit on pending handshakes, the
//! epoll instance and the waker.

use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use crate::peers::Peers;
use crate::{Address, Error, Event, PeerId, Result, Stats, Waker};

/// Reserved epoll tokens; transports must not use them.
const WAKER: u64 = u64::MAX;
const LISTENER: u64 = u64::MAX - 1;

/// Maximum connections accepted per poll. A replayed handshake costs 0.1 ms of CPU time, and a flood of them must not
/// starve the polling thread.
const ACCEPTS_PER_POLL: usize = 4;

/// The fraction of the handshake timeout during which a pending handshake cannot be evicted.
const GRACE: f64 = 0.02;

/// A busy-polling thread reads the clock every `POLLS_PER_CLOCK_READ` polls, and checks the listener and the deadlines
/// if `CHECK_INTERVAL` has passed.
pub(crate) const POLLS_PER_CLOCK_READ: u32 = 16;
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// A listening TCP socket with its epoll instance and pending handshakes.
pub(crate) struct Listener {
    socket: TcpListener,
    /// The address advertised to peers.
    pub address: Address,
    epoll: OwnedFd,
    wake: Arc<OwnedFd>,
    /// Tokens and flags from the last [`poll_ready`](Self::poll_ready).
    pub ready: Vec<(u64, epoll::EventFlags)>,
    /// The backlog may hold a connection to accept.
    pub may_accept: bool,
    /// Accepted connections with a pending handshake, oldest first.
    half_open: Vec<PeerId>,
    /// The maximum number of pending handshakes, and the timeout of each.
    limits: (usize, Duration),
    /// The limit of pending handshakes is reached and more connections wait; epoll ignores the listening socket.
    full: bool,
}

/// The deadline of a connection that is handshaking or draining. The connection is closed when it passes.
pub(crate) enum Deadline<'a> {
    /// The deadline of the handshake, and the target address if the connection is outgoing.
    Handshake(Instant, Option<&'a Address>),
    /// The deadline for the last messages and writes of a peer that has disconnected.
    Drain(Instant),
}

/// A transport with a [`Listener`]. The provided methods accept connections and enforce their deadlines.
pub(crate) trait Acceptor {
    type Connection;

    fn parts(&mut self) -> (&mut Listener, &mut Peers<Box<Self::Connection>>, &mut Stats);

    fn deadline(connection: &Self::Connection) -> Option<Deadline<'_>>;

    /// If false, incoming connections are closed at once and are not counted.
    fn is_accepting(&self) -> bool {
        true
    }

    /// Adds a connection for an accepted, non-blocking socket whose handshake times out at `until`.
    fn admit(&mut self, socket: OwnedFd, until: Instant) -> Result<PeerId>;

    /// Cleans up a connection removed from the peer table, and emits [`Event::Closed`] if the application knows its id.
    fn end(&mut self, peer: PeerId, connection: &mut Self::Connection, reason: Error, sink: &mut dyn FnMut(Event<'_>));

    fn close(&mut self, peer: PeerId, reason: Error, sink: &mut dyn FnMut(Event<'_>)) {
        if let Some(mut connection) = self.parts().1.remove(peer) {
            self.end(peer, &mut connection, reason, sink);
        }
    }

    /// Accepts a few connections; epoll reports the rest again. At the limit of pending handshakes, new connections
    /// wait in the kernel's backlog until the oldest handshake is past its [`GRACE`] period and is evicted, so slow
    /// peers cannot lock others out.
    fn accept(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        for _ in 0..ACCEPTS_PER_POLL {
            let accepting = self.is_accepting();
            let (listener, peers, stats) = self.parts();
            let (max_half_open, timeout) = listener.limits;
            if listener.half_open.len() >= max_half_open.max(1) {
                if !listener.has_backlog()? {
                    return listener.set_full(false);
                }
                let oldest = listener.half_open[0];
                if let Some(Deadline::Handshake(until, _)) = peers.get(oldest).and_then(|c| Self::deadline(c))
                    && until > Instant::now() + timeout.mul_f64(1.0 - GRACE)
                {
                    listener.may_accept = true;
                    return listener.set_full(true);
                }
                self.close(oldest, Error::Protocol("too many pending handshakes".into()), sink);
                continue;
            }
            listener.set_full(false)?;
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let Ok(socket) = rustix::net::accept_with(&listener.socket, flags) else { break };
            // If the socket is already dead, the first read reports it.
            let _ = sockopt::set_tcp_nodelay(&socket, true);
            if accepting {
                stats.accepted += 1;
                let peer = self.admit(socket, Instant::now() + timeout)?;
                self.parts().0.half_open.push(peer);
            }
        }
        Ok(())
    }

    /// Closes the connections whose [`Deadline`] has passed.
    fn expire(&mut self, now: Instant, sink: &mut dyn FnMut(Event<'_>)) {
        for slot in 0..self.parts().1.slots() {
            let (_, peers, stats) = self.parts();
            let Some((peer, connection)) = peers.at(slot) else { continue };
            let reason = match Self::deadline(connection) {
                Some(Deadline::Handshake(until, target)) if until <= now => {
                    stats.timeouts += 1;
                    Error::handshake_timeout(target)
                }
                Some(Deadline::Drain(until)) if until <= now => Error::PeerGone,
                _ => continue,
            };
            self.close(peer, reason, sink);
        }
    }
}

impl Listener {
    /// Listens at `address`; port 0 picks a free port. `advertise` replaces the bound `host:port` in the advertised
    /// address, for hosts that peers reach under another name.
    pub fn open(scheme: &str, address: SocketAddr, advertise: Option<&str>, limits: (usize, Duration)) -> Result<Self> {
        let os = |e| Error::os("listening for fabric peers", e);
        let socket = TcpListener::bind(address).map_err(os)?;
        socket.set_nonblocking(true).map_err(os)?;
        let advertised = match advertise {
            Some(name) => name.to_owned(),
            None => socket.local_addr().map_err(os)?.to_string(),
        };
        let epoll =
            epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|e| Error::os("creating an epoll instance", e))?;
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let wake = Arc::new(eventfd(0, flags).map_err(|e| Error::os("creating an eventfd", e))?);
        let (address, ready, half_open) = (Address(format!("{scheme}{advertised}")), Vec::new(), Vec::new());
        let listener = Self { socket, address, epoll, wake, ready, may_accept: true, half_open, limits, full: false };
        listener.watch(&listener.wake, WAKER, epoll::EventFlags::IN)?;
        listener.watch(&listener.socket, LISTENER, epoll::EventFlags::IN)?;
        Ok(listener)
    }

    /// Registers a file descriptor with epoll under `token`.
    pub fn watch(&self, file: impl AsFd, token: u64, flags: epoll::EventFlags) -> Result<()> {
        epoll::add(&self.epoll, file, epoll::EventData::new_u64(token), flags)
            .map_err(|e| Error::os("adding a file descriptor to epoll", e))
    }

    /// Changes the epoll flags of a registered file descriptor.
    pub fn modify_watch(&self, file: impl AsFd, token: u64, flags: epoll::EventFlags) -> Result<()> {
        epoll::modify(&self.epoll, file, epoll::EventData::new_u64(token), flags)
            .map_err(|e| Error::os("changing the epoll flags of a file descriptor", e))
    }

    /// Calls `epoll_wait` with `timeout` and stores the events in `ready`.
    pub fn poll_ready(&mut self, timeout: Duration) -> Result<()> {
        self.ready.clear();
        let timeout = crate::wait::epoll_timeout(&self.epoll, timeout)?;
        let mut events = [MaybeUninit::<epoll::Event>::uninit(); 128];
        let events = match epoll::wait(&self.epoll, &mut events, Some(&timeout)) {
            Ok((events, _)) => events,
            Err(Errno::INTR) => return Ok(()),
            Err(e) => return Err(Error::os("waiting for sockets", e)),
        };
        for event in &*events {
            match event.data.u64() {
                LISTENER => self.may_accept = true,
                WAKER => {
                    let mut count = [0; 8];
                    let _ = rustix::io::read(&*self.wake, &mut count);
                }
                // The braces copy the field out of the packed struct.
                token => self.ready.push((token, { event.flags })),
            }
        }
        Ok(())
    }

    fn has_backlog(&self) -> Result<bool> {
        let mut listener = [PollFd::new(&self.socket, PollFlags::IN)];
        match poll(&mut listener, Some(&Timespec::default())) {
            Ok(ready) => Ok(ready > 0),
            Err(Errno::INTR) => Ok(true),
            Err(e) => Err(Error::os("polling the listening socket", e)),
        }
    }

    /// Removes `peer` from the pending handshakes. Returns true if it was pending.
    pub fn finish_handshake(&mut self, peer: PeerId) -> bool {
        let at = self.half_open.iter().position(|p| *p == peer);
        at.map(|at| self.half_open.remove(at)).is_some()
    }

    /// The longest that the transport may sleep while a connection has a [`Deadline`] to check.
    pub fn max_sleep(&self) -> Duration {
        self.limits.1.mul_f64(if self.full { GRACE } else { 1.0 })
    }

    /// Suspends or resumes epoll events for the listening socket.
    fn set_full(&mut self, full: bool) -> Result<()> {
        if self.full != full {
            self.full = full;
            let flags = if full { epoll::EventFlags::empty() } else { epoll::EventFlags::IN };
            self.modify_watch(&self.socket, LISTENER, flags)?;
        }
        Ok(())
    }

    /// Returns a waker that interrupts `epoll_wait` from any thread.
    pub fn waker(&self) -> Waker {
        let wake = Arc::clone(&self.wake);
        // The write fails only if the counter is full, and then a wake-up is already pending.
        Waker::new(move || {
            let _ = rustix::io::write(&*wake, &1u64.to_ne_bytes());
        })
    }
}

/// Resolves `<scheme>host:port` to a socket address. `expected` is the error text for a malformed address.
pub(crate) fn resolve(address: &Address, scheme: &str, expected: &'static str) -> Result<SocketAddr> {
    let name = address.0.strip_prefix(scheme).ok_or_else(|| Error::BadAddress(address.clone(), expected))?;
    let found = name.to_socket_addrs().map_err(|e| match e.kind() {
        std::io::ErrorKind::InvalidInput => Error::BadAddress(address.clone(), expected),
        _ => Error::Unreachable(address.clone(), e.to_string()),
    });
    found?.next().ok_or_else(|| Error::Unreachable(address.clone(), "the host name resolves to no address".into()))
}

/// Starts a non-blocking connect to `to`. `address` is used in errors.
pub(crate) fn dial(address: &Address, to: SocketAddr) -> Result<OwnedFd> {
    let os = |e| Error::os("creating a socket", e);
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None).map_err(os)?;
    sockopt::set_tcp_nodelay(&socket, true).map_err(os)?;
    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(e) => Err(Error::Unreachable(address.clone(), e.to_string())),
    }
}
