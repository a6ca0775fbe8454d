//! The ofi transport: libfabric, for networks that have no verbs, such as Slingshot, EFA and
//! Omni-Path.
//!
//! A transport has one reliable endpoint. Connections share it; each has a control channel over
//! tcp, sealed under the cluster's secret, on which the two sides learn each other's address and
//! token, and by which either sees the other's end. Frames are those of tcp, in messages of up
//! to 64 KiB.
//!
//! **What a peer can write.** Nothing is opened to the network: each message lands in memory
//! that was made for messages, is checked like a frame that came over tcp (token, region, range,
//! guard), and is copied. That costs a copy at each side, and asks no more of a provider than
//! that it carries messages. Messages are not encrypted, as with verbs.

mod connection;
mod endpoint;
mod slots;
mod survey;
pub mod sys;
mod wire;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;

use crate::door::{self, Acceptor, CLOCK, Deadline, Door, LOOK};
use crate::frame::{self, MESSAGE_HEADER, WRITE_HEADER, WriteFrame};
use crate::key::{Key, Maker};
use crate::link::Link;
use crate::peers::Peers;
use crate::queue::Outgoing;
use crate::regions::Regions;
use crate::secure::Secret;
use crate::stats::{Incidents, Stats};
use crate::verbs::device::{Near, SYSFS};
use crate::{Access, Address, Error, Event, MAX_SEND, Memory, PeerId, QUEUE_LIMIT, RegionId, RemoteKey, Result};
use crate::{Transport, Waker, Write};
use connection::{Connection, Phase};
use endpoint::Endpoint;
use slots::{Moved, Slots};
pub use survey::Offer;
use sys::Lib;
use wire::{Header, Word};

const SCHEME: &str = "ofi://";

/// What is told of a connection's socket.
const ARRIVALS: EventFlags = EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::ET);
/// Token of the endpoint's completions.
const COMPLETIONS: u64 = 4 << 61;
/// How often the endpoint is asked for completions in one poll.
const LOOKS: usize = 16;

/// How long the last messages of a connection that was ended may take.
const LINGER: Duration = Duration::from_secs(2);
/// As that, for all connections together, when the transport is dropped.
const LAST_LINGER: Duration = Duration::from_millis(500);

/// Where a provider has nothing that ends a wait: the first sleeps are so long, later ones up to
/// 2^[`LONGER`] times.
const NAP: Duration = Duration::from_micros(50);
const LONGER: u32 = 5;

/// What of libfabric's is used.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    /// The provider, `cxi` or `efa`; by default the first that is for a network of its own.
    pub provider: Option<String>,
    /// The domains (network interfaces) to choose from, `cxi0`; all by default.
    pub domains: Vec<String>,
}

/// How an ofi transport is set up.
#[derive(Clone, Debug)]
pub struct Config {
    /// What is used.
    pub choice: Choice,
    /// What the interface should be close to.
    pub near: Near,
    /// Which of interfaces that are as close and as fast is used, counted round.
    pub local_rank: u32,
    /// How long a connection may take to be made.
    pub handshake_timeout: Duration,
    /// How many accepted connections may be in their handshake; others wait,
    /// and push the oldest out when it has had a fiftieth of its time.
    pub max_half_open: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            choice: Choice::default(),
            near: Near::Anywhere,
            local_rank: 0,
            handshake_timeout: Duration::from_secs(5),
            max_half_open: 64,
        }
    }
}

/// The transport cannot be used, because …
fn unavailable(because: String) -> Error {
    Error::Unavailable { transport: "ofi", because }
}

/// Where the kernel lists interfaces that libfabric may have a provider for.
const CLASSES: [&str; 2] = ["class/cxi", "class/infiniband"];

/// May this machine have a network for which libfabric is needed? To ask the library itself
/// takes half a second.
pub fn may_be_here() -> bool {
    let listed = |class| std::fs::read_dir(Path::new(SYSFS).join(class)).is_ok_and(|mut all| all.next().is_some());
    CLASSES.into_iter().any(listed)
}

/// The interfaces that could be used, best first; an error where there is none.
pub fn offers(config: &Config, host: IpAddr) -> Result<Vec<Offer>> {
    let lib = Lib::get().map_err(|because| unavailable(because.into()))?;
    survey::survey(lib, config, host)
}

/// A transport over libfabric. See the module's page.
pub struct OfiTransport {
    door: Door,
    config: Config,
    secret: Secret,
    slots: Slots,
    regions: Regions,
    peers: Peers<Box<Connection>>,
    /// Connections that the owner ended and whose last messages are under way.
    leaving: Vec<(PeerId, Connection, Instant)>,
    polls: u32,
    looked: Instant,
    /// The next poll looks at deadlines.
    late: bool,
    /// Waits since something came.
    naps: u32,
    /// Connections that have something to do.
    active: Vec<PeerId>,
    /// Kept for their memory.
    work: Vec<PeerId>,
    moved: Vec<Moved>,
    incidents: Incidents,
}

impl OfiTransport {
    /// Opens an endpoint, and listens for control channels at `address`; port 0 takes any free
    /// one.
    pub fn bind(address: SocketAddr, secret: Secret, config: Config) -> Result<Self> {
        let lib = Lib::get().map_err(|because| unavailable(because.into()))?;
        let offer = survey::survey(lib, &config, address.ip())?.swap_remove(0);
        let endpoint = Endpoint::open(lib, offer).map_err(|error| unavailable(error.to_string()))?;
        let limits = (config.max_half_open, config.handshake_timeout);
        let door = Door::open(SCHEME, address, None, limits)?;
        if let Some(signal) = endpoint.signal() {
            door.watch(signal, COMPLETIONS, EventFlags::IN)?;
        }
        let (regions, peers, leaving, active, work, moved, incidents) = Default::default();
        Ok(Self {
            door,
            config,
            secret,
            slots: Slots::new(endpoint),
            regions,
            peers,
            leaving,
            polls: 0,
            looked: Instant::now(),
            late: false,
            naps: 0,
            active,
            work,
            moved,
            incidents,
        })
    }

    /// Counts since the transport was made.
    pub fn stats(&self) -> Stats {
        self.incidents.stats
    }

    fn add(&mut self, connection: Connection) -> Result<PeerId> {
        let peer = self.peers.insert(Box::new(connection))?;
        let socket = self.peers.get_mut(peer)?.link.socket();
        if let Err(e) = self.door.watch(socket, peer.0, ARRIVALS) {
            self.peers.remove(peer);
            return Err(e);
        }
        self.active.push(peer);
        Ok(peer)
    }

    /// Asks epoll what is ready; sleeps for at most `timeout`.
    fn see_ready(&mut self, timeout: Duration) -> Result<()> {
        self.door.see_ready(timeout)?;
        for (token, _) in &self.door.ready {
            if let Ok(connection) = self.peers.get_mut(PeerId(*token)) {
                connection.ready = true;
                list(&mut self.active, PeerId(*token), connection);
            }
        }
        Ok(())
    }

    /// Takes messages that have come, and notes those that have left.
    fn take_moved(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let mut moved = std::mem::take(&mut self.moved);
        for _ in 0..LOOKS {
            let more = self.slots.look(&mut moved)?;
            self.naps = if moved.is_empty() { self.naps } else { 0 };
            for message in moved.drain(..) {
                match message {
                    Moved::Came { slot, len } => self.receive(slot, len, sink),
                    Moved::Left(peer, outcome) => self.has_left(peer, outcome),
                }
            }
            if !more {
                break;
            }
        }
        self.moved = moved;
        Ok(())
    }

    fn receive(&mut self, slot: u32, len: usize, sink: &mut dyn FnMut(Event<'_>)) {
        let header = Header::decode(self.slots.endpoint.bytes(slot, len)).map(|(header, _)| header);
        let connection = header.and_then(|header| {
            let connection = self.peers.get_mut(PeerId(header.name)).map_err(|_| "a message of no connection")?;
            let genuine = connection.token.matches(&header.token) && connection.broken.is_none();
            if genuine { Ok((header, connection)) } else { Err("a message without the token") }
        });
        // Of a connection that is over, or of a stranger on the network.
        let Ok((header, connection)) = connection else { return self.slots.give_back(slot) };
        let peer = PeerId(header.name);
        let taken = connection.receive(peer, &header, (slot, len), (&mut self.slots, &self.regions), sink);
        if let Err(reason) = taken {
            connection.broken = Some(reason);
        }
        if connection.needs_attention() || matches!(connection.phase, Phase::Ending { .. }) {
            list(&mut self.active, peer, connection);
        }
    }

    fn has_left(&mut self, peer: PeerId, outcome: std::result::Result<(), String>) {
        if let Ok(connection) = self.peers.get_mut(peer) {
            connection.under_way -= 1;
            if let Err(reason) = outcome {
                connection.broken.get_or_insert(Error::Lost(reason));
                list(&mut self.active, peer, connection);
            }
        } else if let Some((_, connection, _)) = self.leaving.iter_mut().find(|(of, ..)| *of == peer) {
            connection.under_way -= 1;
        }
    }

    /// Attends to the connections that have something to do.
    fn attend(&mut self, sink: &mut dyn FnMut(Event<'_>)) {
        let mut work = std::mem::take(&mut self.work);
        std::mem::swap(&mut work, &mut self.active);
        for peer in work.drain(..) {
            let Some(mut connection) = self.peers.take(peer) else { continue };
            match connection.advance(peer, &mut self.slots, sink) {
                Ok(()) => {
                    if !matches!(connection.phase, Phase::Greeting { .. }) {
                        self.door.passed(peer);
                    }
                    connection.listed = connection.needs_attention();
                    if connection.listed {
                        self.active.push(peer);
                    }
                    self.peers.put(peer, connection);
                }
                Err(reason) => {
                    self.peers.release(peer);
                    let reason = connection.gone(reason);
                    self.end(peer, &mut connection, reason, sink);
                }
            }
        }
        self.work = work;
    }

    /// Drops ended connections whose last messages are done.
    fn see_off(&mut self, now: Instant) {
        let slots = &mut self.slots;
        self.leaving.retain_mut(|(peer, connection, until)| {
            let stays = *until > now && connection.is_leaving(*peer, slots);
            if !stays {
                connection.leave(slots);
            }
            stays
        });
    }

    /// Has a post sent at once, if there is room.
    fn posted(&mut self, peer: PeerId) -> Result<()> {
        let connection = self.peers.get_mut(peer)?;
        if connection.phase == Phase::Open
            && connection.broken.is_none()
            && let Err(reason) = connection.post(peer, &mut self.slots)
        {
            connection.broken = Some(reason);
        }
        if connection.needs_attention() {
            list(&mut self.active, peer, connection);
        }
        Ok(())
    }

    /// Is there room for a post that costs so much?
    fn reserve(&mut self, peer: PeerId, cost: usize) -> Result<()> {
        match self.peers.get_mut(peer)?.queue.bytes() {
            queued if queued > 0 && queued + cost > QUEUE_LIMIT => Err(Error::Full { peer, queued }),
            _ => Ok(()),
        }
    }
}

impl Acceptor for OfiTransport {
    type Connection = Connection;

    fn parts(&mut self) -> (&mut Door, &mut Peers<Box<Connection>>, &mut Stats) {
        (&mut self.door, &mut self.peers, &mut self.incidents.stats)
    }

    fn deadline(connection: &Connection) -> Option<Deadline<'_>> {
        match connection.phase {
            Phase::Greeting { until } => Some(Deadline::Handshake(until, connection.target.as_ref())),
            Phase::Open => None,
            Phase::Ending { until, .. } => Some(Deadline::Drain(until)),
        }
    }

    fn admit(&mut self, socket: OwnedFd, until: Instant) -> Result<PeerId> {
        self.add(Connection::new(Link::accept(socket, &self.secret), None, until)?)
    }

    fn end(&mut self, peer: PeerId, connection: &mut Connection, reason: Error, sink: &mut dyn FnMut(Event<'_>)) {
        self.incidents.ended("ofi", &reason, self.door.passed(peer));
        connection.leave(&mut self.slots);
        if connection.is_known() {
            sink(Event::Closed { peer, reason });
        }
    }
}

/// Puts a connection on the list of those with something to do.
fn list(active: &mut Vec<PeerId>, peer: PeerId, connection: &mut Connection) {
    if !std::mem::replace(&mut connection.listed, true) {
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
        let until = Instant::now() + LAST_LINGER;
        self.leaving.iter_mut().for_each(|(.., deadline)| *deadline = until.min(*deadline));
        while !self.leaving.is_empty() && self.take_moved(&mut |_| {}).is_ok() {
            self.see_off(Instant::now());
            std::thread::yield_now();
        }
    }
}

impl Transport for OfiTransport {
    fn name(&self) -> &'static str {
        "ofi"
    }

    fn address(&self) -> Address {
        self.door.address.clone()
    }

    fn register(&mut self, memory: &Arc<Memory>, access: Access) -> Result<RegionId> {
        self.regions.register(memory, access)
    }

    fn deregister(&mut self, region: RegionId) -> Result<()> {
        self.regions.deregister(region)
    }

    fn remote_key(&self, region: RegionId) -> Result<RemoteKey> {
        self.regions.key(region, Maker::Ofi)
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        if hello.len() > MAX_SEND {
            return Err(Error::TooLong(hello.len()));
        }
        let to = door::resolve(address, SCHEME, "not ofi://host:port")?;
        let link = Link::<Word>::connect(door::dial(address, to)?, address.clone(), &self.secret)?;
        let until = Instant::now() + self.config.handshake_timeout;
        let peer = self.add(Connection::new(link, Some(address.clone()), until)?)?;
        let offered = self.peers.get_mut(peer)?.offer(peer, &self.slots, hello);
        // Nobody is told of a connection that was never begun.
        offered.inspect_err(|_| drop(self.peers.remove(peer)))?;
        Ok(peer)
    }

    fn disconnect(&mut self, peer: PeerId) {
        let Some(mut connection) = self.peers.remove(peer) else { return };
        self.door.passed(peer);
        if connection.phase == Phase::Open && connection.broken.is_none() {
            connection.say_bye();
            self.leaving.push((peer, *connection, Instant::now() + LINGER));
        } else {
            connection.leave(&mut self.slots);
        }
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        self.reserve(peer, MESSAGE_HEADER + payload.len())?;
        self.peers.get_mut(peer)?.queue.push_message(payload, 0);
        self.posted(peer)
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        self.peers.get_mut(peer)?;
        let key = Key::decode(&write.remote.0, Maker::Ofi)?;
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
        self.posted(peer)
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
        let due = self.polls.is_multiple_of(CLOCK) && self.looked.elapsed() >= LOOK;
        if due || self.late {
            self.late = false;
            self.looked = Instant::now();
            self.see_ready(Duration::ZERO)?;
            self.expire(self.looked, &mut sink);
            if !self.leaving.is_empty() {
                self.see_off(self.looked);
            }
        }
        self.take_moved(&mut sink)?;
        if std::mem::take(&mut self.door.look) {
            self.accept(&mut sink)?;
        }
        if !self.active.is_empty() {
            self.attend(&mut sink);
        }
        Ok(events)
    }

    fn wait(&mut self, mut timeout: Duration) -> Result<()> {
        for slot in 0..self.peers.slots() {
            let Some((peer, connection)) = self.peers.at(slot) else { continue };
            if connection.has_moves() {
                return Ok(());
            }
            if connection.phase != Phase::Open {
                timeout = timeout.min(self.door.max_sleep());
                self.late = true;
            }
            let writable = connection.link.has_output();
            if writable != connection.told_writable {
                let flags = if writable { ARRIVALS | EventFlags::OUT } else { ARRIVALS };
                self.door.watch_for(connection.link.socket(), peer.0, flags)?;
                connection.told_writable = writable;
            }
        }
        if !self.leaving.is_empty() {
            timeout = timeout.min(LOOK);
            self.late = true;
        }
        if self.slots.endpoint.signal().is_none() {
            timeout = timeout.min(NAP * 2u32.pow((self.naps / 16).min(LONGER)));
            self.naps += 1;
        } else if self.slots.has_moves() || !self.slots.endpoint.may_sleep() {
            return Ok(());
        }
        self.see_ready(timeout)
    }

    fn waker(&self) -> Waker {
        self.door.waker()
    }
}

#[cfg(test)]
mod tests;
