//! The shm transport: connects processes on one host through shared memory.
//!
//! Two processes share a *link*: in each direction, a ring of fixed-size entries (see [`entry`]) and a byte ring for
//! message payloads. A write copies directly into the peer's region, which is mapped on first use of its key, and adds
//! a ring entry if it carries a notification. Posting and polling make no system call, take no lock and allocate
//! nothing, unless the peer is asleep or the rings are full.
//!
//! Memory is shared only with processes of the same user: the listening socket is in a directory with mode 0700, both
//! sides check the peer's uid, and a region's file descriptor is passed only to a peer that presents its key. Ring
//! contents are untrusted: entries are copied out, then validated. The receiver cannot inspect a write before it
//! happens, so an [`Access::Guarded`] region is writable by every holder of its key.
//!
//! Unlike tcp, this transport does not use the cluster key. The kernel authenticates the peer, no other user can open
//! the socket, and a process of the same user could read the key from this process's memory anyway. Encryption would
//! protect nothing, since the data is in memory that both sides map.

mod channel;
mod connection;
pub(crate) mod doorbell;
#[doc(hidden)]
pub mod entry;
mod ring;
#[doc(hidden)]
pub mod socket;
mod socket_path;

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;

use crate::connections::GRACE;
use crate::key::{Issuer, Key};
use crate::peers::Peers;
use crate::poller::{LISTENER, Poller};
use crate::regions::Regions;
use crate::stats::{Incidents, Stats};
use crate::{Access, Address, Error, Event, MAX_SEND, Memory, PeerId, RegionId, RemoteKey, Result, Transport};
use crate::{Waker, Write};
use connection::{Connection, Phase};
use ring::{LINK, LinkMemory};
use socket::{Packet, Received};

const SCHEME: &str = "shm://";

/// Set in the epoll tokens of pending handshakes.
const HANDSHAKE: u64 = 1 << 63;

/// Limits on the handshakes of an shm transport.
#[derive(Clone, Debug)]
pub struct ShmConfig {
    pub handshake_timeout: Duration,
    /// Maximum number of pending incoming handshakes. Further connections wait in the backlog, and evict the oldest
    /// handshake once it has used 2% of its timeout.
    pub max_half_open: usize,
}

impl Default for ShmConfig {
    fn default() -> Self {
        Self { handshake_timeout: Duration::from_secs(5), max_half_open: 64 }
    }
}

/// A transport to processes of the same user on the same host.
pub struct ShmTransport {
    listener: OwnedFd,
    path: PathBuf,
    config: ShmConfig,
    regions: Regions,
    peers: Peers<Connection>,
    /// Accepted sockets whose peer has not sent the connection's shared memory yet, oldest first.
    handshakes: Vec<PendingHandshake>,
    handshake_serial: u64,
    poller: Poller,
    /// The epoll tokens of ready sockets that no poll has handled yet.
    ready: Vec<u64>,
    incidents: Incidents,
}

struct PendingHandshake {
    socket: OwnedFd,
    token: u64,
    until: Instant,
}

impl ShmTransport {
    /// Listens on a new Unix socket with a random name.
    pub fn bind(config: ShmConfig) -> Result<Self> {
        let path = socket_path::generate()?;
        let listener = socket::listen(&path)?;
        Ok(Self {
            poller: Poller::new(&listener)?,
            listener,
            path,
            config,
            regions: Regions::default(),
            peers: Peers::default(),
            handshakes: Vec::new(),
            handshake_serial: 0,
            ready: Vec::with_capacity(64),
            incidents: Incidents::default(),
        })
    }

    /// Counters since the transport was created.
    pub fn stats(&self) -> Stats {
        self.incidents.stats
    }

    /// Waits up to `timeout` for epoll events and records their tokens.
    fn poll_ready(&mut self, timeout: Duration) -> Result<()> {
        self.poller.wait(timeout, |token, _| {
            if !self.ready.contains(&token) {
                self.ready.push(token);
            }
        })
    }

    /// Services the ready sockets and drops handshakes that have timed out.
    fn service_ready(&mut self, sink: &mut dyn FnMut(Event<'_>)) {
        while let Some(token) = self.ready.pop() {
            if token == LISTENER {
                self.accept();
            } else if token & HANDSHAKE != 0 {
                self.receive_link(token);
            } else {
                let peer = PeerId(token);
                if let Ok(connection) = self.peers.get_mut(peer)
                    && let Err(reason) = connection.service_socket(&self.regions)
                {
                    self.close(peer, reason, sink);
                }
            }
        }
        let now = self.poller.begin_check();
        let before = self.handshakes.len();
        self.handshakes.retain(|s| s.until > now);
        self.incidents.stats.half_open_dropped += (before - self.handshakes.len()) as u64;
        for slot in 0..self.peers.slots() {
            if let Some((peer, connection)) = self.peers.at(slot)
                && let Phase::Handshake { until } = connection.phase
                && until <= now
            {
                let reason = Error::handshake_timeout(connection.target.as_ref());
                self.close(peer, reason, sink);
            }
        }
    }

    fn accept(&mut self) {
        let now = Instant::now();
        loop {
            // Connections beyond the limit wait in the kernel's backlog, but only briefly: slow peers must not lock out
            // the others.
            if self.handshakes.len() >= self.config.max_half_open.max(1) {
                if self.handshakes[0].until > now + self.config.handshake_timeout.mul_f64(1.0 - GRACE) {
                    return;
                }
                self.handshakes.remove(0);
                self.incidents.stats.half_open_dropped += 1;
                self.incidents.protocol("shm", "too many pending handshakes");
            }
            let Ok(socket) = socket::accept(&self.listener) else { return };
            self.incidents.stats.accepted += 1;
            let Some(socket) = socket else {
                self.incidents.protocol("shm", "peer process belongs to another user");
                continue;
            };
            self.handshake_serial += 1;
            let token = HANDSHAKE | self.handshake_serial;
            if self.poller.watch(&socket, token, EventFlags::IN).is_ok() {
                let until = now + self.config.handshake_timeout;
                self.handshakes.push(PendingHandshake { socket, token, until });
                // The peer's first packet has usually arrived already.
                self.ready.push(token);
            }
        }
    }

    /// Receives the shared memory (rings) of a pending handshake, and turns the handshake into a connection.
    fn receive_link(&mut self, token: u64) {
        let Some(at) = self.handshakes.iter().position(|s| s.token == token) else { return };
        let received = match socket::receive(&self.handshakes[at].socket) {
            Ok(Received::Nothing) => return,
            Ok(Received::End) => Err(Error::PeerGone),
            Ok(Received::Packet(Packet::Link { size }, Some(file))) => usize::try_from(size)
                .map_err(|_| Error::Protocol("shm link size exceeds the address space".into()))
                .and_then(|size| Memory::from_peer(file, size))
                .and_then(|memory| LinkMemory::new(memory).ok_or(Error::Protocol("shm link is too small".into()))),
            Ok(Received::Packet(..)) => Err(Error::Protocol("first shm packet has no ring memory".into())),
            Err(e) => Err(e),
        };
        let PendingHandshake { socket, until, .. } = self.handshakes.remove(at);
        let added = received.and_then(|link| self.add(Connection::new(socket, link, None, until), true));
        if let Err(reason) = added {
            self.incidents.stats.half_open_dropped += 1;
            if let Error::Protocol(cause) = reason {
                self.incidents.protocol("shm", &cause);
            }
        }
    }

    fn add(&mut self, connection: Connection, watched: bool) -> Result<PeerId> {
        let peer = self.peers.insert(connection)?;
        let socket = &self.peers.get_mut(peer)?.socket;
        let watch = if watched { Poller::modify_watch } else { Poller::watch };
        watch(&self.poller, socket, peer.0, EventFlags::IN).inspect_err(|_| drop(self.peers.remove(peer)))?;
        Ok(peer)
    }

    /// Drops a connection and emits `Closed` if the application knows the connection's id.
    fn close(&mut self, peer: PeerId, reason: Error, sink: &mut dyn FnMut(Event<'_>)) {
        let Some(connection) = self.peers.remove(peer) else { return };
        if let Error::Protocol(cause) = &reason {
            self.incidents.protocol("shm", cause);
        }
        if connection.is_known() {
            sink(Event::Closed { peer, reason });
        } else {
            self.incidents.stats.half_open_dropped += 1;
        }
    }
}

impl Transport for ShmTransport {
    fn name(&self) -> &'static str {
        "shm"
    }

    fn address(&self) -> Address {
        Address(format!("{SCHEME}{}", self.path.display()))
    }

    fn register(&mut self, memory: &Arc<Memory>, access: Access) -> Result<RegionId> {
        self.regions.register(memory, access)
    }

    fn deregister(&mut self, region: RegionId) -> Result<()> {
        self.regions.deregister(region)?;
        for (_, connection) in self.peers.iter_mut() {
            connection.revoke(region);
        }
        Ok(())
    }

    fn remote_key(&self, region: RegionId) -> Result<RemoteKey> {
        self.regions.key(region, Issuer::Shm)
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        if hello.len() > MAX_SEND {
            return Err(Error::TooLong(hello.len()));
        }
        let path = match address.0.strip_prefix(SCHEME) {
            Some(path) if path.starts_with('/') => Path::new(path),
            _ => return Err(Error::BadAddress(address.clone(), "expected shm:///path/of/socket")),
        };
        let memory = Memory::new(LINK)?;
        let packet = Packet::Link { size: memory.len() as u64 };
        let connected = socket::connect(path)
            .and_then(|socket| socket::send(&socket, &packet, Some(memory.file())).map(|()| socket));
        let (socket, failed) = match connected {
            Ok(socket) => (socket, None),
            Err(e) => {
                let socket = socket::unconnected().map_err(|e| Error::os("creating a socket", e))?;
                (socket, Some(Error::Unreachable(address.clone(), e.to_string())))
            }
        };
        let link = LinkMemory::new(memory)
            .ok_or_else(|| Error::os("creating an shm link", "the shared memory is too small"))?;
        let until = Instant::now() + self.config.handshake_timeout;
        let mut connection = Connection::new(socket, link, Some(address.clone()), until);
        match failed {
            Some(reason) => connection.close_reason = Some(reason),
            None => connection.send_hello(hello),
        }
        self.add(connection, false)
    }

    fn disconnect(&mut self, peer: PeerId) {
        self.peers.remove(peer);
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        self.peers.get_mut(peer)?.send(peer, payload)
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        let connection = self.peers.get_mut(peer)?;
        let source = self.regions.source(write.local, write.local_offset, write.len)?;
        let key = Key::decode(&write.remote.0, Issuer::Shm)?;
        key.check(write.remote_offset, write.len)?;
        let copy = connection::Copy {
            key,
            source: Arc::clone(source),
            at: write.local_offset as usize,
            to: write.remote_offset as usize,
            len: write.len as usize,
            notify: write.notify,
        };
        connection.write(peer, copy)
    }

    fn shares_memory(&self) -> bool {
        true
    }

    fn map(&mut self, peer: PeerId, key: &RemoteKey) -> Result<Option<Arc<Memory>>> {
        let key = Key::decode(&key.0, Issuer::Shm)?;
        self.peers.get_mut(peer)?.map(key)
    }

    fn offer(&mut self, file: OwnedFd) -> Result<RegionId> {
        self.regions.offer(file)
    }

    fn take(&mut self, peer: PeerId, key: &RemoteKey) -> Result<Option<OwnedFd>> {
        let key = Key::decode(&key.0, Issuer::Shm)?;
        self.peers.get_mut(peer)?.take_file(key)
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.peers.get(peer).map_or(0, Connection::pending)
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<usize> {
        let mut events = 0;
        let mut sink = |event: Event<'_>| {
            events += 1;
            sink(event);
        };
        let due = self.poller.tick();
        if due {
            self.poll_ready(Duration::ZERO)?;
        }
        if due || self.poller.must_check || !self.ready.is_empty() {
            self.service_ready(&mut sink);
        }
        for slot in 0..self.peers.slots() {
            let Some((peer, connection)) = self.peers.at(slot) else { continue };
            let result = if connection.expects_packets() { connection.service_socket(&self.regions) } else { Ok(()) };
            connection.flush();
            let result = result.and_then(|()| connection.receive(peer, &self.regions, &mut sink));
            if let Err(reason) = result {
                self.close(peer, reason, &mut sink);
            }
        }
        Ok(events)
    }

    fn wait(&mut self, mut timeout: Duration) -> Result<()> {
        let mut in_handshake = !self.handshakes.is_empty();
        doorbell::prepare_to_sleep(self.peers.iter_mut().map(|(_, connection)| &*connection).map(Connection::doorbell));
        let mut ready = !self.ready.is_empty();
        for (_, connection) in self.peers.iter_mut() {
            ready |= connection.is_ready();
            in_handshake |= connection.is_handshaking();
        }
        let result = if ready {
            Ok(())
        } else {
            if in_handshake {
                timeout = timeout.min(self.config.handshake_timeout);
                self.poller.must_check = true;
            }
            self.poll_ready(timeout)
        };
        for (_, connection) in self.peers.iter_mut() {
            doorbell::mark_awake(&connection.doorbell().0);
        }
        result
    }

    fn waker(&self) -> Waker {
        self.poller.waker()
    }
}

impl Drop for ShmTransport {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests;
