//! The door of a transport over sockets: its listener, how many strangers may
//! stand in it, what tells of sockets that are ready, and the waker.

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

/// Tokens of the readiness source that its users do not have.
const WAKER: u64 = u64::MAX;
const LISTENER: u64 = u64::MAX - 1;

/// Strangers taken in at one look: whoever plays a recorded handshake again
/// costs 0.1 ms, and shall not have all of the owner's time.
const ADMITTED: usize = 4;

/// The part of a handshake's time that is sure even when others wait.
const GRACE: f64 = 0.02;

/// How often a spinning owner looks at the clock, in polls, and at the door and
/// at deadlines once this time has passed.
pub(crate) const CLOCK: u32 = 16;
pub(crate) const LOOK: Duration = Duration::from_millis(1);

/// A listener and what goes with it.
pub(crate) struct Door {
    listener: TcpListener,
    /// Where others reach it.
    pub address: Address,
    epoll: OwnedFd,
    wake: Arc<OwnedFd>,
    /// What [`see_ready`](Self::see_ready) has found.
    pub ready: Vec<(u64, epoll::EventFlags)>,
    /// Somebody may be at the door.
    pub look: bool,
    /// Accepted connections in their handshake, oldest first.
    half_open: Vec<PeerId>,
    /// The maximum number of pending handshakes, and the timeout of each.
    limits: (usize, Duration),
    /// As many are in their handshake as may be: the listener is not watched.
    full: bool,
}

/// The time at which a connection that is not open is closed.
pub(crate) enum Deadline<'a> {
    /// The handshake must be complete. The address is the target of an outgoing connection.
    Handshake(Instant, Option<&'a Address>),
    /// The peer has disconnected, and its last posts must have arrived.
    Drain(Instant),
}

/// A transport with a [`Door`]. The provided methods accept connections and enforce their deadlines.
pub(crate) trait Acceptor {
    type Connection;

    fn parts(&mut self) -> (&mut Door, &mut Peers<Box<Self::Connection>>, &mut Stats);

    fn deadline(connection: &Self::Connection) -> Option<Deadline<'_>>;

    /// If false, incoming connections are closed at once and are not counted.
    fn is_accepting(&self) -> bool {
        true
    }

    /// Adds a connection for an accepted, non-blocking socket whose handshake times out at `until`.
    fn admit(&mut self, socket: OwnedFd, until: Instant) -> Result<PeerId>;

    /// Cleans up a connection that has left the peer table, and emits [`Event::Closed`] if the caller knows its id.
    fn end(&mut self, peer: PeerId, connection: &mut Self::Connection, reason: Error, sink: &mut dyn FnMut(Event<'_>));

    fn close(&mut self, peer: PeerId, reason: Error, sink: &mut dyn FnMut(Event<'_>)) {
        if let Some(mut connection) = self.parts().1.remove(peer) {
            self.end(peer, &mut connection, reason, sink);
        }
    }

    /// Accepts a few connections; epoll reports the rest again. At the limit of pending handshakes, new connections
    /// wait in the kernel's backlog until the oldest has had its [`GRACE`] and is evicted, so slow peers cannot lock
    /// others out.
    fn accept(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        for _ in 0..ADMITTED {
            let accepting = self.is_accepting();
            let (door, peers, stats) = self.parts();
            let (max_half_open, timeout) = door.limits;
            if door.half_open.len() >= max_half_open.max(1) {
                if !door.somebody_waits()? {
                    return door.set_full(false);
                }
                let oldest = door.half_open[0];
                if let Some(Deadline::Handshake(until, _)) = peers.get(oldest).and_then(|c| Self::deadline(c))
                    && until > Instant::now() + timeout.mul_f64(1.0 - GRACE)
                {
                    door.look = true;
                    return door.set_full(true);
                }
                self.close(oldest, Error::Protocol("too many handshakes at once".into()), sink);
                continue;
            }
            door.set_full(false)?;
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let Ok(socket) = rustix::net::accept_with(&door.listener, flags) else { break };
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
                    Error::unanswered(target)
                }
                Some(Deadline::Drain(until)) if until <= now => Error::PeerGone,
                _ => continue,
            };
            self.close(peer, reason, sink);
        }
    }
}

impl Door {
    /// Listens at `address`; port 0 takes any free one. `advertise` is told to
    /// others, behind the scheme, where the bound address is not how they reach
    /// it.
    pub fn open(scheme: &str, address: SocketAddr, advertise: Option<&str>, limits: (usize, Duration)) -> Result<Self> {
        let os = |e| Error::os("listening for fabric peers", e);
        let listener = TcpListener::bind(address).map_err(os)?;
        listener.set_nonblocking(true).map_err(os)?;
        let told = match advertise {
            Some(name) => name.to_owned(),
            None => listener.local_addr().map_err(os)?.to_string(),
        };
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|e| Error::os("making an epoll", e))?;
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let wake = Arc::new(eventfd(0, flags).map_err(|e| Error::os("making an eventfd", e))?);
        let (address, ready, half_open) = (Address(format!("{scheme}{told}")), Vec::new(), Vec::new());
        let door = Self { listener, address, epoll, wake, ready, look: true, half_open, limits, full: false };
        door.watch(&door.wake, WAKER, epoll::EventFlags::IN)?;
        door.watch(&door.listener, LISTENER, epoll::EventFlags::IN)?;
        Ok(door)
    }

    /// Has a file told of by `token`.
    pub fn watch(&self, file: impl AsFd, token: u64, flags: epoll::EventFlags) -> Result<()> {
        epoll::add(&self.epoll, file, epoll::EventData::new_u64(token), flags)
            .map_err(|e| Error::os("watching a file", e))
    }

    /// Changes what a file is told of for.
    pub fn watch_for(&self, file: impl AsFd, token: u64, flags: epoll::EventFlags) -> Result<()> {
        epoll::modify(&self.epoll, file, epoll::EventData::new_u64(token), flags)
            .map_err(|e| Error::os("watching a file", e))
    }

    /// Finds which files are [`ready`](Self::ready); sleeps for at most `timeout`.
    pub fn see_ready(&mut self, timeout: Duration) -> Result<()> {
        self.ready.clear();
        let timeout = Timespec::try_from(timeout).map_err(|e| Error::os("waiting", e))?;
        let mut events = [MaybeUninit::<epoll::Event>::uninit(); 128];
        let events = match epoll::wait(&self.epoll, &mut events, Some(&timeout)) {
            Ok((events, _)) => events,
            Err(Errno::INTR) => return Ok(()),
            Err(e) => return Err(Error::os("waiting for sockets", e)),
        };
        for event in &*events {
            match event.data.u64() {
                LISTENER => self.look = true,
                WAKER => {
                    let mut count = [0; 8];
                    let _ = rustix::io::read(&*self.wake, &mut count);
                }
                // A copy: the event is packed.
                token => self.ready.push((token, { event.flags })),
            }
        }
        Ok(())
    }

    /// Is there a connection to accept?
    fn somebody_waits(&self) -> Result<bool> {
        let mut listener = [PollFd::new(&self.listener, PollFlags::IN)];
        match poll(&mut listener, Some(&Timespec::default())) {
            Ok(ready) => Ok(ready > 0),
            Err(Errno::INTR) => Ok(true),
            Err(e) => Err(Error::os("looking at the listener", e)),
        }
    }

    /// The handshake is over; was `peer` in one?
    pub fn passed(&mut self, peer: PeerId) -> bool {
        let at = self.half_open.iter().position(|p| *p == peer);
        at.map(|at| self.half_open.remove(at)).is_some()
    }

    /// The longest sleep while a connection has a [`Deadline`].
    pub fn max_sleep(&self) -> Duration {
        self.limits.1.mul_f64(if self.full { GRACE } else { 1.0 })
    }

    /// Lets new connections end a wait, or not.
    fn set_full(&mut self, full: bool) -> Result<()> {
        if self.full != full {
            self.full = full;
            let flags = if full { epoll::EventFlags::empty() } else { epoll::EventFlags::IN };
            self.watch_for(&self.listener, LISTENER, flags)?;
        }
        Ok(())
    }

    /// Ends a [`see_ready`](Self::see_ready) from any thread.
    pub fn waker(&self) -> Waker {
        let wake = Arc::clone(&self.wake);
        // A full counter has woken already.
        Waker::new(move || {
            let _ = rustix::io::write(&*wake, &1u64.to_ne_bytes());
        })
    }
}

/// The socket address behind `scheme` in an address; `form` says how it should
/// look.
pub(crate) fn resolve(address: &Address, scheme: &str, form: &'static str) -> Result<SocketAddr> {
    let name = address.0.strip_prefix(scheme).ok_or_else(|| Error::BadAddress(address.clone(), form))?;
    let found = name.to_socket_addrs().map_err(|e| match e.kind() {
        std::io::ErrorKind::InvalidInput => Error::BadAddress(address.clone(), form),
        _ => Error::Unreachable(address.clone(), e.to_string()),
    });
    found?.next().ok_or_else(|| Error::Unreachable(address.clone(), "the name has no address".into()))
}

/// A socket that is connecting to `to`, which is `address`.
pub(crate) fn dial(address: &Address, to: SocketAddr) -> Result<OwnedFd> {
    let os = |e| Error::os("making a socket", e);
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None).map_err(os)?;
    sockopt::set_tcp_nodelay(&socket, true).map_err(os)?;
    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(e) => Err(Error::Unreachable(address.clone(), e.to_string())),
    }
}
