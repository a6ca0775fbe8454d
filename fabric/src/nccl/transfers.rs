//! GPU-to-GPU copies through NCCL. Each connection has one communicator per direction, because NCCL starts no copy on a
//! communicator before the previous one has finished.
//!
//! NCCL's copy kernels occupy an SM until the peer's kernel runs. They could deadlock in a cycle through a third GPU,
//! or against a model step that needs all SMs. So a transport has at most one outgoing and one incoming group of copies
//! in flight, and it starts a receive only after the sender has announced the matching send. Every group then completes
//! on its own.
//!
//! On a connection's first copies NCCL allocates memory and loads kernels, for which the driver may wait on model steps
//! that in turn wait for copies. So each connection begins with a small warm-up copy in each direction, and the
//! connecting side holds back the peer's messages until both are done.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use super::library::{Communicator, Id, Lib};
use crate::fields::Fields;
use crate::key::Token;
use crate::regions::Regions;
use crate::tcp::TcpTransport;
use crate::{
    Error, Event, GpuQueue, GpuRange, Notify, PeerId, QUEUE_LIMIT, RegionId, RemoteKey, Result, Transport, Write,
};

/// Maximum number of copies, and of bytes, in one group.
const TOGETHER: (usize, u64) = (256, 64 << 20);
/// The region id that marks a warm-up copy, which uses the stream's scratch buffer.
const SPARE: u32 = u32::MAX;
/// Sent by the accepting side before its first message if it has no GPU.
const NO_GPU: &[u8] = &[0];
/// Size of one copy's announcement: region, token, offset, length, notification flag, notification.
const TOLD: usize = 4 + 16 + 8 + 8 + 1 + 4;

/// A GPU copy that has not started.
pub struct Copy {
    pub from: Arc<dyn GpuRange>,
    pub from_offset: u64,
    pub len: u64,
    pub region: u32,
    pub token: Token,
    pub offset: u64,
    pub notify: Option<Notify>,
}

/// A post in the outbox: a GPU copy, or a post that must wait behind one.
pub enum Post {
    Copy(Copy),
    Message(Vec<u8>),
    Write {
        local: RegionId,
        local_offset: u64,
        len: u64,
        remote: RemoteKey,
        remote_offset: u64,
        notify: Option<Notify>,
    },
}

/// An inbox entry: announced copies, or an event that must wait for the copies before it.
enum Came {
    Copies(Vec<(Arc<dyn GpuRange>, u64, u64)>),
    Message(Vec<u8>),
    Notified(Notify),
}

/// The indices of a connection's outgoing and incoming communicators.
const LEAVES: usize = 0;
const COMES: usize = 1;

/// The state of one connection.
#[derive(Default)]
struct Peer {
    /// The prefix that distinguishes control messages from the caller's messages. `None` on an incoming connection
    /// until its greeting arrives.
    token: Option<Token>,
    /// The ids of the communicators that the peer has started opening, in local order (outgoing, incoming).
    invited: Option<[Id; 2]>,
    communicators: Option<[Communicator; 2]>,
    /// This is an outgoing connection.
    dialled: bool,
    first: First,
    outbox: VecDeque<Post>,
    inbox: VecDeque<Came>,
    /// Bytes queued in the outbox and in the inbox.
    held: [usize; 2],
}

/// The progress of a connection's warm-up copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum First {
    /// Not started; the connecting side sends first.
    #[default]
    Due,
    /// The local copy has been sent.
    Left,
    /// The peer's copy is in flight.
    Comes,
    /// The peer's copy has arrived, and the local one is next.
    Answer,
    /// Both copies are done, or one side has no GPU.
    Done,
}

/// A group of copies in flight. Keeps their memory alive.
struct Flight {
    peer: PeerId,
    count: usize,
    /// NCCL has enqueued all of the copies on the stream.
    given: bool,
    _memory: Vec<Arc<dyn GpuRange>>,
}

impl Flight {
    /// Clears `flight` if its copies have finished, and returns its peer.
    fn end(
        flight: &mut Option<Self>,
        way: usize,
        queue: &dyn GpuQueue,
        peers: &BTreeMap<PeerId, Peer>,
        failed: &mut Vec<(PeerId, Error)>,
    ) -> Result<Option<PeerId>> {
        let Some(under_way) = flight else { return Ok(None) };
        let peer = under_way.peer;
        if !under_way.given {
            // The communicators of a closed connection were aborted, so they count as ready.
            let communicators = peers.get(&peer).and_then(|its| its.communicators.as_ref());
            match communicators.map_or(Ok(true), |ways| ways[way].is_ready()) {
                Ok(given) => under_way.given = given,
                Err(error) => {
                    under_way.given = true;
                    failed.push((peer, Error::Lost(error)));
                }
            }
        }
        if !under_way.given || !queue.is_done().map_err(Error::Device)? {
            return Ok(None);
        }
        *flight = None;
        Ok(Some(peer))
    }
}

/// The GPU copies of all connections.
pub struct Transfers {
    lib: &'static Lib,
    pub regions: Regions,
    /// The send stream and the receive stream, on the GPU whose memory was registered first.
    queues: Option<[Box<dyn GpuQueue>; 2]>,
    peers: BTreeMap<PeerId, Peer>,
    leaving: Option<Flight>,
    coming: Option<Flight>,
    /// The peer of the last outgoing group, for round-robin scheduling.
    last: PeerId,
    /// Connections to close because of an error detected here.
    failed: Vec<(PeerId, Error)>,
}

impl Transfers {
    pub fn new(lib: &'static Lib) -> Self {
        Self {
            lib,
            regions: Regions::default(),
            queues: None,
            peers: BTreeMap::new(),
            leaving: None,
            coming: None,
            last: PeerId(0),
            failed: Vec::new(),
        }
    }

    /// Creates the streams on the GPU of `memory`, unless they already exist.
    pub fn use_gpu(&mut self, memory: &dyn GpuRange) -> Result<()> {
        if self.queues.is_none() {
            let queue = || memory.queue().map_err(Error::Device);
            self.queues = Some([queue()?, queue()?]);
        }
        Ok(())
    }

    /// Builds the first message of an outgoing connection: the token and, if there is a GPU, the communicator ids.
    pub fn greet(&mut self, peer: PeerId) -> Result<Vec<u8>> {
        let token = Token::random()?;
        let mut greeting = token.0.to_vec();
        let mut its = Peer { token: Some(token), dialled: true, first: First::Done, ..Peer::default() };
        if let Some([queue, _]) = &self.queues {
            let open = || {
                queue.bind()?;
                let ids = [self.lib.id()?, self.lib.id()?];
                Ok((ids, self.open(ids, false)?))
            };
            let (ids, communicators) = open().map_err(Error::Lost)?;
            greeting.extend(ids.iter().flat_map(|id| id.0));
            (its.communicators, its.first) = (Some(communicators), First::Due);
        }
        self.peers.insert(peer, its);
        Ok(greeting)
    }

    /// Opens the local ranks of a connection's two communicators.
    fn open(&self, ids: [Id; 2], second: bool) -> std::result::Result<[Communicator; 2], String> {
        let [leaves, comes] = ids.map(|id| Communicator::open(self.lib, id, second));
        Ok([leaves?, comes?])
    }

    /// Returns the [`NO_GPU`] notice if it must precede the first message on this incoming connection.
    pub fn first_word(&mut self, peer: PeerId) -> Option<Vec<u8>> {
        let its = self.peers.get_mut(&peer).filter(|its| !its.dialled && its.first == First::Due)?;
        if self.queues.is_some() {
            return None;
        }
        (its.first, its.invited) = (First::Done, None);
        its.token.as_ref().map(|token| [&token.0, NO_GPU].concat())
    }

    pub fn forget(&mut self, peer: PeerId) {
        self.peers.remove(&peer);
    }

    /// Returns true if a new post must queue behind earlier ones in the outbox.
    pub fn is_behind(&self, peer: PeerId) -> bool {
        self.peers.get(&peer).is_some_and(|its| !its.outbox.is_empty())
    }

    /// Appends a post to the connection's outbox.
    pub fn post(&mut self, peer: PeerId, post: Post) -> Result<()> {
        let its = self.peers.get_mut(&peer).ok_or(Error::UnknownPeer(peer))?;
        if matches!(post, Post::Copy(_)) && its.communicators.is_none() && its.invited.is_none() {
            let because = "one of the two sides has no GPU".into();
            return Err(Error::Unavailable { transport: "nccl", because });
        }
        let bytes = post.bytes();
        if its.held[0] + bytes > QUEUE_LIMIT && !its.outbox.is_empty() {
            return Err(Error::Full { peer, queued: its.held[0] });
        }
        its.held[0] += bytes;
        its.outbox.push_back(post);
        Ok(())
    }

    /// The number of writes whose source bytes are still in use here.
    pub fn pending(&self, peer: PeerId) -> usize {
        let leaving = self.leaving.as_ref().filter(|flight| flight.peer == peer).map_or(0, |flight| flight.count);
        let posts = self.peers.get(&peer).map(|its| its.outbox.iter());
        leaving + posts.map_or(0, |posts| posts.filter(|post| !matches!(post, Post::Message(_))).count())
    }

    /// Returns true if there is work in progress whose completion raises no socket event.
    pub fn is_busy(&self) -> bool {
        let waits = |its: &Peer| !its.outbox.is_empty() || (its.communicators.is_some() && its.first != First::Done);
        self.leaving.is_some() || self.coming.is_some() || self.peers.values().any(waits)
    }

    /// Advances the copies, and the posts and events that wait behind them.
    pub fn move_on(&mut self, tcp: &mut TcpTransport, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        self.end_flights(sink)?;
        self.accept_invitations();
        self.begin_to_leave(tcp);
        self.begin_to_come();
        for (peer, reason) in self.failed.drain(..) {
            tcp.disconnect(peer);
            if self.peers.remove(&peer).is_some() {
                sink(Event::Closed { peer, reason });
            }
        }
        Ok(())
    }

    fn end_flights(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let Some([leaves, comes]) = &self.queues else { return Ok(()) };
        let Self { peers, failed, leaving, coming, .. } = self;
        Flight::end(leaving, LEAVES, &**leaves, peers, failed)?;
        if let Some(its) = Flight::end(coming, COMES, &**comes, peers, failed)?.and_then(|peer| peers.get_mut(&peer))
            && its.first == First::Comes
        {
            its.first = if its.dialled { First::Done } else { First::Answer };
        }
        if self.coming.is_none() {
            self.deliver(sink);
        }
        Ok(())
    }

    /// Emits the events that were waiting for copies that have now arrived.
    fn deliver(&mut self, sink: &mut dyn FnMut(Event<'_>)) {
        for (&peer, its) in self.peers.iter_mut().filter(|(_, its)| !its.is_held()) {
            while its.inbox.front().is_some_and(|came| !matches!(came, Came::Copies(_))) {
                match its.inbox.pop_front().expect("the loop condition saw an entry") {
                    Came::Message(payload) => {
                        its.held[1] -= payload.len();
                        sink(Event::Message { peer, payload: &payload });
                    }
                    Came::Notified(notify) => sink(Event::Notified { peer, notify }),
                    Came::Copies(_) => unreachable!("the loop stops at copies"),
                }
            }
        }
    }

    /// Joins the communicators that peers have offered, once a local GPU is registered.
    fn accept_invitations(&mut self) {
        let Some([queue, _]) = &self.queues else { return };
        let invited: Vec<_> =
            self.peers.iter_mut().filter_map(|(peer, its)| Some((*peer, its.invited.take()?))).collect();
        for (peer, ids) in invited {
            match queue.bind().and_then(|()| self.open(ids, true)) {
                Ok(opened) => self.peers.entry(peer).or_default().communicators = Some(opened),
                Err(error) => self.failed.push((peer, Error::Lost(error))),
            }
        }
    }

    /// If no outgoing group is in flight, starts one for the next connection with copies, round-robin. Also sends the
    /// posts that no longer wait behind a copy.
    pub fn begin_to_leave(&mut self, tcp: &mut TcpTransport) {
        let Some([queue, _]) = &self.queues else { return };
        let mut peer = self.last;
        for _ in 0..self.peers.len() {
            let after = self.peers.range((Bound::Excluded(peer), Bound::Unbounded)).next();
            let Some((&next, _)) = after.or_else(|| self.peers.first_key_value()) else { return };
            peer = next;
            let Some(its) = self.peers.get_mut(&peer) else { return };
            let left = its.post_first(peer, tcp).and_then(|copies| {
                let is_first = its.first == if its.dialled { First::Due } else { First::Answer };
                let ready = || {
                    its.communicators.as_ref().map_or(Ok(false), |ways| ways[LEAVES].is_ready()).map_err(Error::Lost)
                };
                if self.leaving.is_some() || !(copies || is_first) || !ready()? {
                    return Ok(None);
                }
                let flight = its.leave(peer, tcp, &**queue, is_first)?;
                if is_first && flight.is_some() {
                    its.first = if its.dialled { First::Left } else { First::Done };
                }
                its.post_first(peer, tcp)?;
                Ok(flight)
            });
            match left {
                Ok(None) => {}
                Ok(Some(flight)) => (self.leaving, self.last) = (Some(flight), peer),
                Err(reason) => self.failed.push((peer, reason)),
            }
        }
    }

    /// If no incoming group is in flight, starts receiving one that a peer has announced.
    fn begin_to_come(&mut self) {
        let Some([_, queue]) = &self.queues else { return };
        if self.coming.is_some() {
            return;
        }
        for (&peer, its) in &mut self.peers {
            let is_first = its.first == First::Comes;
            let Some([_, communicator]) = &its.communicators else { continue };
            if !is_first && !matches!(its.inbox.front(), Some(Came::Copies(_))) {
                continue;
            }
            match communicator.is_ready() {
                Ok(true) => {}
                Ok(false) => continue,
                Err(error) => {
                    self.failed.push((peer, Error::Lost(error)));
                    continue;
                }
            }
            let copies = match if is_first { None } else { its.inbox.pop_front() } {
                Some(Came::Copies(copies)) => copies,
                _ => vec![(queue.spare(), 0, FIRST)],
            };
            let parts = copies.iter().map(|(memory, offset, len)| (memory.device_address() + offset, *len));
            #[allow(unsafe_code)]
            // SAFETY: the flight keeps the memory alive, and its owner has exported it for peers to write.
            let begun = queue.bind().and_then(|()| unsafe { communicator.copy(&**queue, parts, false) });
            if let Err(error) = begun {
                self.failed.push((peer, Error::Lost(error)));
            }
            let (count, memory) = (copies.len(), copies.into_iter().map(|(memory, ..)| memory).collect());
            self.coming = Some(Flight { peer, count, given: false, _memory: memory });
            return;
        }
    }

    /// Handles an event of the tcp transport: consumes control messages, and forwards or queues the rest.
    pub fn take(&mut self, event: Event<'_>, sink: &mut dyn FnMut(Event<'_>)) {
        let (peer, came) = match event {
            Event::Accepted { peer, .. } => {
                self.peers.insert(peer, Peer::default());
                return sink(event);
            }
            Event::Closed { peer, .. } => {
                self.forget(peer);
                return sink(event);
            }
            Event::Connected { .. } => return sink(event),
            Event::Message { peer, payload } => (peer, payload),
            Event::Notified { peer, .. } => (peer, &[][..]),
        };
        let Some(its) = self.peers.get_mut(&peer) else { return };
        if let Event::Message { .. } = event {
            let Some(token) = &its.token else {
                return its.greeted(came).unwrap_or_else(|reason| self.failed.push((peer, reason)));
            };
            if let Some(told) = came.strip_prefix(&token.0) {
                return its.told(&self.regions, told).unwrap_or_else(|reason| self.failed.push((peer, reason)));
            }
        }
        if its.inbox.is_empty() && !its.is_held() && self.coming.as_ref().is_none_or(|flight| flight.peer != peer) {
            return sink(event);
        }
        its.held[1] += came.len();
        if its.held[1] > 2 * QUEUE_LIMIT {
            self.failed.push((peer, Error::Protocol("too much data queued behind GPU copies".into())));
        }
        its.inbox.push_back(match event {
            Event::Notified { notify, .. } => Came::Notified(notify),
            _ => Came::Message(came.to_vec()),
        });
    }
}

/// Size of a warm-up copy in bytes.
const FIRST: u64 = 16;

impl Peer {
    /// Returns true while an outgoing connection's events are held back for the warm-up.
    fn is_held(&self) -> bool {
        self.dialled && self.first != First::Done
    }

    /// Handles the greeting of an incoming connection.
    fn greeted(&mut self, greeting: &[u8]) -> Result<()> {
        let mut fields = Fields(greeting);
        let mut take = || -> std::result::Result<_, &'static str> {
            let token = Token(fields.take()?);
            // The first id is the peer's outgoing communicator, which is the local incoming one.
            let ids = if fields.0.is_empty() { None } else { Some([Id(fields.take()?), Id(fields.take()?)]) };
            let ids = ids.map(|[theirs, ours]| [ours, theirs]);
            if fields.0.is_empty() { Ok((token, ids)) } else { Err("trailing bytes in the NCCL greeting") }
        };
        let (token, ids) = take().map_err(|what| Error::Protocol(what.into()))?;
        (self.token, self.invited) = (Some(token), ids);
        Ok(())
    }

    /// Handles a control message: an announcement of copies, or [`NO_GPU`].
    fn told(&mut self, regions: &Regions, told: &[u8]) -> Result<()> {
        let protocol = |what: &str| Error::Protocol(what.into());
        if self.dialled && told == NO_GPU {
            // The peer has no GPU, so drop the queued copies.
            self.outbox.retain(|post| !matches!(post, Post::Copy(_)));
            self.held[0] = self.outbox.iter().map(Post::bytes).sum();
            (self.first, self.communicators) = (First::Done, None);
            return Ok(());
        }
        if (self.communicators.is_none() && self.invited.is_none())
            || told.is_empty()
            || !told.len().is_multiple_of(TOLD)
        {
            return Err(protocol("malformed or unexpected announcement of GPU copies"));
        }
        let (mut copies, mut notified) = (Vec::new(), Vec::new());
        for told in told.chunks_exact(TOLD) {
            let mut fields = Fields(told);
            let mut take = || -> std::result::Result<_, &'static str> {
                let (region, token) = (fields.u32()?, Token(fields.take()?));
                Ok((region, token, fields.u64()?, fields.u64()?, fields.u8()? != 0, fields.u32()?))
            };
            let (region, token, offset, len, notifies, notify) = take().map_err(protocol)?;
            if region == SPARE {
                let due = if self.dialled { First::Left } else { First::Due };
                let is_first = self.first == due && len == FIRST;
                self.first = First::Comes;
                return if is_first { Ok(()) } else { Err(protocol("unexpected warm-up copy")) };
            }
            let memory = regions.gpu_target(region, &token, offset, len)?;
            copies.push((memory.clone(), offset, len));
            notified.extend(notifies.then_some(Came::Notified(Notify(notify))));
        }
        self.inbox.push_back(Came::Copies(copies));
        self.inbox.extend(notified);
        Ok(())
    }

    /// Sends the posts ahead of the first copy in the outbox over tcp. Returns true if a copy is now at the front.
    fn post_first(&mut self, peer: PeerId, tcp: &mut TcpTransport) -> Result<bool> {
        while let Some(post) = self.outbox.front() {
            let posted = match post {
                Post::Copy(_) => return Ok(true),
                Post::Message(message) => tcp.send(peer, message),
                Post::Write { local, local_offset, len, remote, remote_offset, notify } => {
                    let (local, local_offset, len) = (*local, *local_offset, *len);
                    let (remote_offset, notify) = (*remote_offset, *notify);
                    tcp.write(peer, Write { local, local_offset, len, remote, remote_offset, notify })
                }
            };
            match posted {
                Ok(()) => self.held[0] -= post.bytes(),
                // Retry on a later poll.
                Err(Error::Full { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
            self.outbox.pop_front();
        }
        Ok(false)
    }

    /// Announces a group of copies to the peer and enqueues the sends: the copies at the front of the outbox, or the
    /// warm-up copy if `warmup`.
    fn leave(
        &mut self,
        peer: PeerId,
        tcp: &mut TcpTransport,
        queue: &dyn GpuQueue,
        first: bool,
    ) -> Result<Option<Flight>> {
        let (Some(token), Some([communicator, _])) = (&self.token, &self.communicators) else { return Ok(None) };
        let spare = || Copy {
            from: queue.spare(),
            from_offset: 0,
            len: FIRST,
            region: SPARE,
            token: Token([0; 16]),
            offset: 0,
            notify: None,
        };
        let spare = first.then(spare);
        let posted = self.outbox.iter().map_while(|post| if let Post::Copy(copy) = post { Some(copy) } else { None });
        let (mut told, mut parts, mut memory, mut bytes) = (token.0.to_vec(), Vec::new(), Vec::new(), 0);
        for copy in spare.iter().chain(posted.take(if first { 0 } else { TOGETHER.0 })) {
            bytes += copy.len;
            if !parts.is_empty() && bytes > TOGETHER.1 {
                break;
            }
            told.extend(copy.region.to_le_bytes());
            told.extend(copy.token.0);
            told.extend(copy.offset.to_le_bytes());
            told.extend(copy.len.to_le_bytes());
            told.push(copy.notify.is_some().into());
            told.extend(copy.notify.map_or(0, |notify| notify.0).to_le_bytes());
            parts.push((copy.from.device_address() + copy.from_offset, copy.len));
            memory.push(copy.from.clone());
        }
        match tcp.send(peer, &told) {
            Ok(()) => {}
            Err(Error::Full { .. }) => return Ok(None),
            Err(error) => return Err(error),
        }
        let count = if first { 0 } else { parts.len() };
        #[allow(unsafe_code)]
        // SAFETY: the flight keeps the memory alive, and its owner does not modify it while the write is pending.
        let begun = queue.bind().and_then(|()| unsafe { communicator.copy(queue, parts.into_iter(), true) });
        begun.map_err(Error::Lost)?;
        self.held[0] -= self.outbox.drain(..count).map(|post| post.bytes()).sum::<usize>();
        Ok(Some(Flight { peer, count, given: false, _memory: memory }))
    }
}

impl Post {
    /// The bytes that the post counts toward the queue limit.
    fn bytes(&self) -> usize {
        TOLD + if let Self::Message(message) = self { message.len() } else { 0 }
    }
}

#[cfg(test)]
mod tests;
