//! One shm connection: its outgoing and incoming channels, and the peer's regions that are mapped here.

use std::collections::{HashSet, VecDeque};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use super::channel::{Receiver, Sender};
use super::doorbell;
use super::entry::{Entry, INLINE, MAX_PART, Part};
use super::ring::LinkMemory;
use super::socket::{self, Packet, Received};
use crate::key::{Issuer, Key, Token};
use crate::regions::Regions;
use crate::{Address, Error, Event, MAX_SEND, Memory, Notify, PeerId, QUEUE_LIMIT, RegionId, Result};

/// Maximum ring entries consumed per connection and poll, so that one connection cannot starve the others.
const BATCH: usize = 512;

/// Maximum outstanding requests of a peer for region file descriptors.
const MAX_GRANTS: usize = 1024;

/// Bytes that a queued ring entry or write counts toward [`QUEUE_LIMIT`].
const ENTRY_COST: usize = super::ring::ENTRY;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The connecting side waits for the `Welcome` ring entry and the accepting side for `Hello`, until the deadline.
    Handshake {
        until: Instant,
    },
    Open,
}

/// A message, ring entry or write that is queued because the rings are full or its target region is not mapped yet.
enum Post {
    Payload { hello: bool, bytes: Vec<u8>, done: usize },
    Entry(Entry),
    Copy(Copy),
}

/// A write with a validated source range: `len` bytes from offset `at` of `source` to offset `to` of the region that
/// `key` identifies.
pub(super) struct Copy {
    pub key: Key,
    pub source: Arc<Memory>,
    pub at: usize,
    pub to: usize,
    pub len: usize,
    pub notify: Option<Notify>,
}

impl Copy {
    fn run(&self, target: &Memory) -> Result<()> {
        self.source.copy_to(self.at, target, self.to, self.len)
    }
}

/// A mapped region of the peer.
struct Mapped {
    region: u32,
    token: Token,
    memory: Arc<Memory>,
}

/// A region whose file descriptor has been requested from the peer.
struct RegionRequest {
    region: u32,
    token: Token,
    /// The descriptor is returned to the caller instead of being mapped.
    is_file: bool,
}

pub(super) struct Connection {
    pub socket: OwnedFd,
    pub phase: Phase,
    /// The address of an outgoing connection; `None` for an incoming one.
    pub target: Option<Address>,
    link: LinkMemory,
    side: usize,
    sender: Sender,
    receiver: Receiver,
    hello: Vec<u8>,
    /// The bytes received so far of a payload that spans several ring entries.
    partial: Vec<u8>,
    scratch: Box<[u8]>,
    queue: VecDeque<Post>,
    /// The queue's size in bytes, and the number of writes in it.
    queued: usize,
    writes: usize,
    mapped: Vec<Mapped>,
    /// Index in `mapped` of the most recently used region, which is likely to be used next.
    recent: usize,
    requests: Vec<RegionRequest>,
    /// Received file descriptors that the caller has not taken yet.
    files: Vec<(u32, Token, OwnedFd)>,
    /// Local regions that the peer may map. `unsent_grants` lists the ones whose file descriptors are not sent yet.
    granted: HashSet<u32>,
    unsent_grants: VecDeque<u32>,
    /// The reason for closing the connection, reported once the remaining ring entries are consumed.
    pub close_reason: Option<Error>,
}

impl Connection {
    /// `target` is set for an outgoing connection; `until` is the handshake deadline.
    pub fn new(socket: OwnedFd, link: LinkMemory, target: Option<Address>, until: Instant) -> Self {
        let side = usize::from(target.is_none());
        Self {
            socket,
            phase: Phase::Handshake { until },
            target,
            side,
            sender: Sender::new(link.clone(), side),
            receiver: Receiver::new(link.clone(), 1 - side),
            link,
            hello: Vec::new(),
            partial: Vec::new(),
            scratch: vec![0; MAX_PART].into(),
            queue: VecDeque::new(),
            queued: 0,
            writes: 0,
            mapped: Vec::new(),
            recent: 0,
            requests: Vec::new(),
            files: Vec::new(),
            granted: HashSet::new(),
            unsent_grants: VecDeque::new(),
            close_reason: None,
        }
    }

    /// Returns true if the transport's caller knows this connection: it is outgoing, or its handshake is complete.
    pub fn is_known(&self) -> bool {
        self.target.is_some() || self.phase == Phase::Open
    }

    /// The number of writes whose source bytes are still in use.
    pub fn pending(&self) -> usize {
        self.writes
    }

    // ---- sending ----

    /// Fails with [`Error::Full`] if the queue cannot take `cost` more bytes.
    fn reserve(&mut self, peer: PeerId, cost: usize) -> Result<()> {
        if self.queued > 0 && self.queued + cost > QUEUE_LIMIT {
            return Err(Error::Full { peer, queued: self.queued });
        }
        Ok(())
    }

    fn enqueue(&mut self, post: Post) {
        self.queued += post.cost();
        self.writes += usize::from(matches!(post, Post::Copy(_)));
        self.queue.push_back(post);
    }

    /// Drops the queue and schedules a `Closed` event. Errors on the outgoing ring are caused by the peer, so they are
    /// not returned to the caller.
    fn fail(&mut self, error: Error) {
        self.queue.clear();
        self.queued = 0;
        self.writes = 0;
        self.close_reason.get_or_insert(error);
    }

    pub fn send_hello(&mut self, hello: &[u8]) {
        self.enqueue(Post::Payload { hello: true, bytes: hello.to_vec(), done: 0 });
        self.flush();
    }

    pub fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if !self.queue.is_empty() {
            self.flush();
        }
        if self.close_reason.is_some() {
            return Ok(());
        }
        let mut done = 0;
        if self.queue.is_empty() {
            match self.sender.push_payload(false, payload, 0) {
                Ok(None) => {
                    self.ring(doorbell::FOR_ENTRIES);
                    return Ok(());
                }
                Ok(Some(published)) => done = published,
                Err(e) => {
                    self.fail(e);
                    return Ok(());
                }
            }
        } else {
            self.reserve(peer, payload.len() + ENTRY_COST)?;
        }
        self.enqueue(Post::Payload { hello: false, bytes: payload[done..].to_vec(), done: 0 });
        if done > 0 {
            self.ring(doorbell::FOR_ENTRIES);
        }
        Ok(())
    }

    /// Posts a write.
    pub fn write(&mut self, peer: PeerId, copy: Copy) -> Result<()> {
        if !self.queue.is_empty() {
            self.flush();
        }
        if self.close_reason.is_some() {
            return Ok(());
        }
        if !self.queue.is_empty() {
            self.reserve(peer, ENTRY_COST)?;
        }
        // A write must not overtake an earlier write whose target region is not mapped yet.
        let mapped = if self.writes == 0 { self.find(&copy.key) } else { None };
        let Some(mapped) = mapped else {
            self.enqueue(Post::Copy(copy));
            self.flush();
            return Ok(());
        };
        copy.run(&self.mapped[mapped].memory)?;
        let Some(notify) = copy.notify else { return Ok(()) };
        if self.queue.is_empty() {
            match self.sender.push(&Entry::Notify(notify)) {
                Ok(true) => {
                    self.ring(doorbell::FOR_ENTRIES);
                    return Ok(());
                }
                Ok(false) => {}
                Err(e) => {
                    self.fail(e);
                    return Ok(());
                }
            }
        }
        self.enqueue(Post::Entry(Entry::Notify(notify)));
        Ok(())
    }

    /// Returns the mapping of the peer's region, or requests it and returns `None`.
    pub fn map(&mut self, key: Key) -> Result<Option<Arc<Memory>>> {
        if let Some(at) = self.find(&key) {
            return Ok(Some(self.mapped[at].memory.clone()));
        }
        self.request_and_ring(key, false)
    }

    /// Returns the peer's file descriptor for `key`, or requests it and returns `None`. Once it has been returned, the
    /// next call requests it again.
    pub fn take_file(&mut self, key: Key) -> Result<Option<OwnedFd>> {
        match self.files.iter().position(|(region, token, _)| (*region, *token) == (key.region, key.token)) {
            Some(at) => Ok(Some(self.files.swap_remove(at).2)),
            None => self.request_and_ring(key, true),
        }
    }

    fn request_and_ring<T>(&mut self, key: Key, is_file: bool) -> Result<Option<T>> {
        if self.phase == Phase::Open && self.request_region(key, is_file)? {
            self.ring(doorbell::FOR_ENTRIES);
        }
        Ok(None)
    }

    /// Notifies the peer that a region was deregistered, if the peer had been allowed to map the region.
    pub fn revoke(&mut self, region: RegionId) {
        if self.granted.remove(&region.0) {
            self.enqueue(Post::Entry(Entry::Revoke(region.0)));
            self.flush();
        }
    }

    fn find(&mut self, key: &Key) -> Option<usize> {
        let is = |m: &Mapped| m.region == key.region && m.token == key.token;
        if !self.mapped.get(self.recent).is_some_and(is) {
            self.recent = self.mapped.iter().position(is)?;
        }
        Some(self.recent)
    }

    /// Moves as many queued messages and writes as fit into the shared-memory rings.
    pub fn flush(&mut self) {
        match self.try_flush() {
            Ok(true) => self.ring(doorbell::FOR_ENTRIES),
            Ok(false) => {}
            Err(e) => self.fail(e),
        }
    }

    /// Returns true if any queued item was moved to shared memory.
    fn try_flush(&mut self) -> Result<bool> {
        let mut published = false;
        while let Some(mut front) = self.queue.pop_front() {
            let cost = front.cost();
            let rest = match &mut front {
                Post::Payload { hello, bytes, done } => match self.sender.push_payload(*hello, bytes, *done)? {
                    None => None,
                    Some(now) => {
                        published |= now > *done;
                        *done = now;
                        Some(front)
                    }
                },
                Post::Entry(entry) => (!self.sender.push(entry)?).then_some(front),
                Post::Copy(copy) => match self.find(&copy.key) {
                    Some(mapped) => {
                        copy.run(&self.mapped[mapped].memory)?;
                        self.writes -= 1;
                        match copy.notify {
                            Some(notify) if !self.sender.push(&Entry::Notify(notify))? => {
                                Some(Post::Entry(Entry::Notify(notify)))
                            }
                            _ => None,
                        }
                    }
                    None => {
                        published |= self.request_region(copy.key, false)?;
                        Some(front)
                    }
                },
            };
            if let Some(rest) = rest {
                self.queue.push_front(rest);
                break;
            }
            self.queued -= cost;
            published = true;
        }
        Ok(published)
    }

    /// Requests a region's file descriptor unless a request is outstanding. Returns true if the request was sent.
    fn request_region(&mut self, key: Key, is_file: bool) -> Result<bool> {
        if self.requests.iter().any(|asked| asked.region == key.region && asked.token == key.token) {
            return Ok(false);
        }
        let mut bytes = [0; crate::key::LEN];
        bytes.copy_from_slice(&key.encode(Issuer::Shm).0);
        if !self.sender.push(&Entry::RequestRegion(bytes))? {
            return Ok(false);
        }
        self.requests.push(RegionRequest { region: key.region, token: key.token, is_file });
        Ok(true)
    }

    /// Wakes the peer if it sleeps with a wake-up condition (see [`doorbell`]) of at least `threshold`.
    fn ring(&self, threshold: u64) {
        if doorbell::must_ring(&self.link.doorbell(1 - self.side), threshold) {
            // Errors can be ignored: a full socket already holds wake-up packets for the peer, and a broken socket is
            // detected on receive.
            let _ = socket::send(&self.socket, &Packet::Doorbell, None);
        }
    }

    // ---- sleeping ----

    /// This side's doorbell (its sleep flag in shared memory), and the wake-up condition to store there.
    pub fn doorbell(&self) -> (&std::sync::atomic::AtomicU64, u64) {
        let stuck = !self.queue.is_empty();
        (self.link.doorbell(self.side), if stuck { doorbell::FOR_ENTRIES_OR_SPACE } else { doorbell::FOR_ENTRIES })
    }

    /// Returns true if there is work that does not depend on a packet from the socket.
    pub fn is_ready(&self) -> bool {
        // A queued send waits for ring space, or for a region's file descriptor, which arrives on the socket.
        self.close_reason.is_some()
            || self.receiver.is_ready()
            || (!self.queue.is_empty() && self.sender.has_freed_space())
    }

    pub fn is_handshaking(&self) -> bool {
        self.phase != Phase::Open
    }

    // ---- receiving ----

    /// Returns true if the socket must be serviced in every poll.
    pub fn expects_packets(&self) -> bool {
        !self.requests.is_empty() || !self.unsent_grants.is_empty()
    }

    /// Sends the region file descriptors that the peer has requested, and processes packets from the Unix socket.
    pub fn service_socket(&mut self, regions: &Regions) -> Result<()> {
        while let Some(&region) = self.unsent_grants.front() {
            // A region that was deregistered in the meantime is skipped; the peer gets a `Revoke` entry.
            if let Ok((file, size)) = regions.file(region) {
                // A full socket is retried by the next poll, and a broken one is detected below.
                if socket::send(&self.socket, &Packet::Region { region, size }, Some(file)).is_err() {
                    break;
                }
            }
            self.unsent_grants.pop_front();
        }
        for _ in 0..MAX_GRANTS {
            match socket::receive(&self.socket)? {
                Received::Nothing => break,
                Received::End => {
                    let end = self.eof_reason();
                    self.close_reason.get_or_insert(end);
                    break;
                }
                Received::Packet(Packet::Doorbell, None) => {}
                Received::Packet(Packet::Region { region, size }, Some(file)) => {
                    // A descriptor without an outstanding request is dropped.
                    if let Some(at) = self.requests.iter().position(|asked| asked.region == region) {
                        let RegionRequest { token, is_file, .. } = self.requests.swap_remove(at);
                        if is_file {
                            self.files.push((region, token, file));
                            continue;
                        }
                        let size = usize::try_from(size)
                            .map_err(|_| Error::Protocol("region size exceeds the address space".into()))?;
                        let memory = Memory::from_peer(file, size)?;
                        self.mapped.push(Mapped { region, token, memory });
                    }
                }
                Received::Packet(..) => return Err(Error::Protocol("unexpected shm packet arrived".into())),
            }
        }
        Ok(())
    }

    fn eof_reason(&self) -> Error {
        match (&self.target, self.phase) {
            (Some(address), Phase::Handshake { .. }) => {
                Error::Unreachable(address.clone(), "the connection was closed during the handshake".into())
            }
            _ => Error::PeerGone,
        }
    }

    /// Consumes ring entries and passes their events to `sink`. An error is the reason to close the connection.
    pub fn receive(&mut self, peer: PeerId, regions: &Regions, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        // Check for a close before reading the ring, so that everything that the peer sent earlier is delivered.
        let ended = self.close_reason.is_some();
        for _ in 0..BATCH {
            let Some((entry, words)) = self.receiver.next()? else {
                self.publish_head(true);
                return match &self.close_reason {
                    Some(reason) if ended => Err(reason.clone()),
                    _ => Ok(()),
                };
            };
            self.handle_entry(peer, entry, &words, regions, sink)?;
            self.publish_head(false);
        }
        self.publish_head(true);
        Ok(())
    }

    /// Publishes the ring's read position, and wakes the peer if it waits for ring space.
    fn publish_head(&mut self, now: bool) {
        if self.receiver.publish_head(now) {
            self.ring(doorbell::FOR_ENTRIES_OR_SPACE);
        }
    }

    fn handle_entry(
        &mut self,
        peer: PeerId,
        entry: Entry,
        words: &[u8; INLINE],
        regions: &Regions,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        let in_handshake = self.phase != Phase::Open;
        match entry {
            Entry::Hello(part) if in_handshake && self.target.is_none() => {
                if self.collect(part, words)? {
                    self.hello = std::mem::take(&mut self.partial);
                    self.phase = Phase::Open;
                    sink(Event::Accepted { peer, hello: &self.hello });
                    self.enqueue(Post::Entry(Entry::Welcome));
                    self.flush();
                }
            }
            Entry::Welcome if in_handshake && self.target.is_some() => {
                self.phase = Phase::Open;
                sink(Event::Connected { peer });
            }
            Entry::Message(part) if !in_handshake => match part {
                // Fast path: a message in a single ring entry needs no reassembly.
                Part { last: true, len, at } if self.partial.is_empty() => {
                    let payload = match at {
                        None => &words[..len],
                        Some(at) => {
                            self.receiver.read_bytes(at, &mut self.scratch[..len])?;
                            &self.scratch[..len]
                        }
                    };
                    sink(Event::Message { peer, payload });
                }
                part => {
                    if self.collect(part, words)? {
                        sink(Event::Message { peer, payload: &self.partial });
                        self.partial.clear();
                    }
                }
            },
            Entry::Notify(notify) if !in_handshake => sink(Event::Notified { peer, notify }),
            Entry::RequestRegion(bytes) if !in_handshake => {
                let refused = |_| Error::Protocol("malformed region key".into());
                let key = Key::decode(&bytes, Issuer::Shm).map_err(refused)?;
                regions.check_access(key.region, &key.token)?;
                if self.unsent_grants.len() >= MAX_GRANTS {
                    return Err(Error::Protocol("too many outstanding region requests".into()));
                }
                self.granted.insert(key.region);
                self.unsent_grants.push_back(key.region);
                self.service_socket(regions)?;
            }
            Entry::Revoke(region) if !in_handshake => {
                // If the region's file descriptor is still in flight, it will be dropped on arrival. The next write
                // requests the region again and is rejected.
                self.requests.retain(|asked| asked.region != region);
                self.files.retain(|(offered, ..)| *offered != region);
                self.mapped.retain(|m| m.region != region);
                self.recent = 0;
            }
            _ => return Err(Error::Protocol("ring entry is invalid in this connection state".into())),
        }
        Ok(())
    }

    /// Appends one ring entry's fragment to the payload being reassembled. Returns true if the payload is complete.
    fn collect(&mut self, part: Part, words: &[u8; INLINE]) -> Result<bool> {
        if self.partial.len() + part.len > MAX_SEND {
            return Err(Error::Protocol("message exceeds the size limit".into()));
        }
        match part.at {
            None => self.partial.extend(&words[..part.len]),
            Some(at) => {
                self.receiver.read_bytes(at, &mut self.scratch[..part.len])?;
                self.partial.extend(&self.scratch[..part.len]);
            }
        }
        Ok(part.last)
    }
}

impl Post {
    fn cost(&self) -> usize {
        match self {
            Post::Payload { bytes, .. } => bytes.len() + ENTRY_COST,
            Post::Entry(_) | Post::Copy(_) => ENTRY_COST,
        }
    }
}
