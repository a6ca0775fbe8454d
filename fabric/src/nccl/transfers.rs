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
//!
//! A connection whose communicators get no hardware queues behaves as if this end had no GPU.
//!
//! These rules add one tcp message and one kernel launch to a copy's latency. Decode kernels also leave some SMs free
//! for NCCL.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::aborts::{Aborts, wait_until};
use super::library::{COMMUNICATOR_STREAMS, Communicator, Id, Lib};
use crate::fields::WireFields;
use crate::gpu::StreamReservation;
use crate::key::Token;
use crate::regions::Regions;
use crate::tcp::TcpTransport;
use crate::{
    Error, Event, GpuError, GpuQueue, GpuRange, Notify, PeerId, QUEUE_LIMIT, RegionId, RemoteKey, Result, Transport,
    Violation, Write,
};

/// Maximum number of GPU copies, and of bytes, in one NCCL group (`ncclGroupStart` to `ncclGroupEnd`).
const MAX_GROUP: (usize, u64) = (256, 64 << 20);
/// How long closing a connection waits for NCCL to enqueue an incoming copy, and then to end it.
const CLOSE_TIMEOUTS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];
/// The region id that marks a warm-up copy, which uses the stream's scratch buffer.
const WARMUP_REGION: u32 = u32::MAX;
/// The control message that the accepting side sends before its first message if it has no GPU.
const NO_GPU: &[u8] = &[0];
/// Wire size of the announcement of one GPU copy: region, token, offset, length, notification flag, notification.
const ANNOUNCEMENT_BYTES: usize = 4 + 16 + 8 + 8 + 1 + 4;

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

/// An outbox entry: a GPU copy, or a message or host write that must wait behind a GPU copy.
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

/// An inbox entry: GPU copies that the peer has announced, or an event that must wait for earlier GPU copies.
enum Incoming {
    Copies(Vec<(Arc<dyn GpuRange>, u64, u64)>),
    Message(Vec<u8>),
    Notified(Notify),
}

/// The streams that NCCL creates for a connection.
const CONNECTION_STREAMS: usize = 2 * COMMUNICATOR_STREAMS;
/// The indices of a connection's outgoing and incoming communicators.
const SEND: usize = 0;
const RECV: usize = 1;

/// The state of one connection.
#[derive(Default)]
struct Peer {
    /// The random prefix that distinguishes control messages from the application's messages. `None` on an incoming
    /// connection until the peer's greeting (its first message) arrives.
    token: Option<Token>,
    /// The ids of the NCCL communicators that the peer has started opening, in local order (outgoing, incoming).
    offered_ids: Option<[Id; 2]>,
    communicators: Option<[Communicator; 2]>,
    /// On an incoming connection: the queues for communicators that are yet to be joined, or why there are none.
    streams: Option<std::result::Result<StreamReservation, GpuError>>,
    /// This is an outgoing connection.
    outgoing: bool,
    warmup: Warmup,
    /// [`NO_GPU`] is to be sent as soon as the token is known.
    owes_notice: bool,
    outbox: VecDeque<Post>,
    inbox: VecDeque<Incoming>,
    /// Bytes queued in the outbox and in the inbox.
    held: [usize; 2],
}

/// The progress of a connection's warm-up: one small copy per direction, which makes NCCL load its kernels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Warmup {
    /// Not started; the connecting side sends first.
    #[default]
    NotStarted,
    /// The local warm-up copy has been sent.
    Sent,
    /// The peer's warm-up copy is in flight.
    Receiving,
    /// The peer's warm-up copy has arrived, and the local one must be sent next.
    ReplyDue,
    /// Both warm-up copies are done, or one side has no GPU.
    Done,
}

/// An NCCL group of GPU copies in flight. Keeps the memory of the copies alive.
struct Flight {
    peer: PeerId,
    count: usize,
    /// NCCL has enqueued all of the copies on the stream.
    enqueued: bool,
    memory: Vec<Arc<dyn GpuRange>>,
}

impl Flight {
    /// Clears `flight` if its copies have finished, and returns its peer.
    fn end(
        flight: &mut Option<Self>,
        direction: usize,
        queue: &dyn GpuQueue,
        peers: &BTreeMap<PeerId, Peer>,
        failed: &mut Vec<(PeerId, Error)>,
    ) -> Result<Option<PeerId>> {
        let Some(in_flight) = flight else { return Ok(None) };
        let peer = in_flight.peer;
        if !in_flight.enqueued {
            // The communicators of a closed connection were aborted, so they count as ready.
            let communicators = peers.get(&peer).and_then(|state| state.communicators.as_ref());
            match communicators.map_or(Ok(true), |directions| directions[direction].is_ready()) {
                Ok(enqueued) => in_flight.enqueued = enqueued,
                Err(error) => {
                    in_flight.enqueued = true;
                    failed.push((peer, Error::Lost(error.to_string())));
                }
            }
        }
        if !in_flight.enqueued || !queue.is_done()? {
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
    /// The queues for the communicators of the next outgoing connection.
    next_streams: Option<StreamReservation>,
    peers: BTreeMap<PeerId, Peer>,
    sending: Option<Flight>,
    receiving: Option<Flight>,
    /// The destination of the last group of GPU copies sent, for round-robin scheduling.
    last: PeerId,
    /// Connections that the next `advance` closes, with their errors.
    failed: Vec<(PeerId, Error)>,
    aborts: Aborts,
}

impl Transfers {
    pub fn new(lib: &'static Lib) -> Self {
        Self {
            lib,
            regions: Regions::default(),
            queues: None,
            next_streams: None,
            peers: BTreeMap::new(),
            sending: None,
            receiving: None,
            last: PeerId(0),
            failed: Vec::new(),
            aborts: Aborts::default(),
        }
    }

    /// Creates the streams on the GPU of `memory`, unless they already exist.
    pub fn use_gpu(&mut self, memory: &dyn GpuRange) -> Result<()> {
        if self.queues.is_none() {
            let queue = || memory.queue();
            let [send, _] = self.queues.insert([queue()?, queue()?]);
            for state in self.peers.values_mut().filter(|state| state.may_be_invited()) {
                state.streams = Some(send.reserve_streams(CONNECTION_STREAMS));
            }
        }
        Ok(())
    }

    /// Reserves the queues for one connection. `None` without a GPU.
    fn reserve_streams(&self) -> Option<std::result::Result<StreamReservation, GpuError>> {
        self.queues.as_ref().map(|[queue, _]| queue.reserve_streams(CONNECTION_STREAMS))
    }

    pub fn reserve_for_next_connection(&mut self) -> Result<()> {
        if self.next_streams.is_none() {
            self.next_streams = self.reserve_streams().transpose()?;
        }
        Ok(())
    }

    /// Fails if an incoming connection has got no queues.
    pub fn check_streams(&self, peer: PeerId) -> Result<()> {
        self.peers.get(&peer).and_then(|state| state.streams.clone()).transpose()?;
        Ok(())
    }

    /// Builds the first message of an outgoing connection: the token and, if there is a GPU, the communicator ids.
    pub fn greet(&mut self, peer: PeerId) -> Result<Vec<u8>> {
        let token = Token::random()?;
        let mut greeting = token.0.to_vec();
        let mut state = Peer { token: Some(token), outgoing: true, warmup: Warmup::Done, ..Peer::default() };
        let streams = self.next_streams.take().or_else(|| self.reserve_streams()?.ok());
        if let Some(([queue, _], streams)) = self.queues.as_ref().zip(streams) {
            let open = || {
                queue.bind()?;
                let ids = [self.lib.id()?, self.lib.id()?];
                Ok((ids, self.open(ids, false, &streams)?))
            };
            let (ids, communicators) = open().map_err(|GpuError(reason)| Error::Lost(reason))?;
            greeting.extend(ids.iter().flat_map(|id| id.0));
            state.communicators = Some(communicators);
            state.warmup = Warmup::NotStarted;
        }
        self.peers.insert(peer, state);
        Ok(greeting)
    }

    /// Opens the local ranks of a connection's two communicators.
    fn open(
        &self,
        ids: [Id; 2],
        second: bool,
        streams: &StreamReservation,
    ) -> std::result::Result<[Communicator; 2], GpuError> {
        let [send, recv] = ids.map(|id| Communicator::open(self.lib, id, second, streams.clone()));
        Ok([send?, recv?])
    }

    /// Returns the [`NO_GPU`] notice if it must precede the first message on this incoming connection.
    pub fn no_gpu_notice(&mut self, peer: PeerId) -> Option<Vec<u8>> {
        let state = self.peers.get_mut(&peer).filter(|state| !state.outgoing && state.warmup == Warmup::NotStarted)?;
        if self.queues.is_some() && !state.lacks_streams() {
            return None;
        }
        state.warmup = Warmup::Done;
        state.owes_notice = true;
        state.take_notice()
    }

    /// Ends a connection's copies; none writes to local memory afterwards. Returns false if the connection is unknown.
    pub fn forget(&mut self, peer: PeerId) -> bool {
        let Some(state) = self.peers.remove(&peer) else { return false };
        let Some(communicators) = state.communicators else { return true };
        let flights =
            [&self.sending, &self.receiving].map(|flight| flight.as_ref().filter(|flight| flight.peer == peer));
        let receiving = flights[RECV].zip(self.queues.as_ref());
        if receiving.is_some_and(|(flight, _)| !flight.enqueued) {
            wait_until(CLOSE_TIMEOUTS[0], || communicators[RECV].is_ready() != Ok(false));
        }
        for (communicator, flight) in communicators.into_iter().zip(flights) {
            self.aborts.start(communicator, flight.map(|flight| flight.memory.clone()).unwrap_or_default());
        }
        // An abort first makes its kernels return, whatever it then waits for.
        if receiving.is_some_and(|(_, queues)| !wait_until(CLOSE_TIMEOUTS[1], || queues[RECV].is_done() != Ok(false))) {
            tracing::error!("an aborted NCCL copy is still running");
        }
        true
    }

    /// Returns true if a new message or write must queue behind earlier ones in the connection's outbox.
    pub fn has_backlog(&self, peer: PeerId) -> bool {
        self.peers.get(&peer).is_some_and(|state| !state.outbox.is_empty())
    }

    /// Appends a GPU copy, message or write to the connection's outbox.
    pub fn post(&mut self, peer: PeerId, post: Post) -> Result<()> {
        let state = self.peers.get_mut(&peer).ok_or(Error::UnknownPeer(peer))?;
        if matches!(post, Post::Copy(_)) && state.communicators.is_none() && state.offered_ids.is_none() {
            let because = "a GPU copy needs a GPU at both ends of the connection".into();
            return Err(Error::Unavailable { transport: "nccl", reason: because });
        }
        let bytes = post.bytes();
        if state.held[0] + bytes > QUEUE_LIMIT && !state.outbox.is_empty() {
            return Err(Error::Full { peer, queued: state.held[0] });
        }
        state.held[0] += bytes;
        state.outbox.push_back(post);
        Ok(())
    }

    /// The number of queued or in-flight writes to `peer`, whose source bytes must not change yet.
    pub fn pending(&self, peer: PeerId) -> usize {
        let sending = self.sending.as_ref().filter(|flight| flight.peer == peer).map_or(0, |flight| flight.count);
        let posts = self.peers.get(&peer).map(|state| state.outbox.iter());
        sending + posts.map_or(0, |posts| posts.filter(|post| !matches!(post, Post::Message(_))).count())
    }

    /// Returns true if there is work in progress whose completion raises no socket event.
    pub fn is_busy(&self) -> bool {
        let waits =
            |state: &Peer| !state.outbox.is_empty() || (state.communicators.is_some() && state.warmup != Warmup::Done);
        self.sending.is_some() || self.receiving.is_some() || self.peers.values().any(waits)
    }

    /// Advances the GPU copies, and the messages, writes and events that wait behind them.
    pub fn advance(&mut self, tcp: &mut TcpTransport, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        self.end_flights(sink)?;
        for (&peer, state) in &mut self.peers {
            let sent = state.take_notice().map_or(Ok(()), |notice| tcp.send(peer, &notice));
            self.failed.extend(sent.err().map(|reason| (peer, reason)));
        }
        self.join_communicators();
        self.start_sends(tcp);
        self.start_receives();
        for (peer, reason) in std::mem::take(&mut self.failed) {
            tcp.disconnect(peer);
            if self.forget(peer) {
                sink(Event::Closed { peer, reason });
            }
        }
        Ok(())
    }

    fn end_flights(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let Some([send, recv]) = &self.queues else { return Ok(()) };
        let Self { peers, failed, sending, receiving, .. } = self;
        Flight::end(sending, SEND, &**send, peers, failed)?;
        if let Some(state) = Flight::end(receiving, RECV, &**recv, peers, failed)?.and_then(|peer| peers.get_mut(&peer))
            && state.warmup == Warmup::Receiving
        {
            state.warmup = if state.outgoing { Warmup::Done } else { Warmup::ReplyDue };
        }
        if self.receiving.is_none() {
            self.deliver(sink);
        }
        Ok(())
    }

    /// Emits the events that were waiting for copies that have now arrived.
    fn deliver(&mut self, sink: &mut dyn FnMut(Event<'_>)) {
        for (&peer, state) in self.peers.iter_mut().filter(|(_, state)| !state.is_held()) {
            while state.inbox.front().is_some_and(|incoming| !matches!(incoming, Incoming::Copies(_))) {
                match state.inbox.pop_front().expect("the loop condition saw an entry") {
                    Incoming::Message(payload) => {
                        state.held[1] -= payload.len();
                        sink(Event::Message { peer, payload: &payload });
                    }
                    Incoming::Notified(notify) => sink(Event::Notified { peer, notify }),
                    Incoming::Copies(_) => unreachable!("the loop stops at copies"),
                }
            }
        }
    }

    /// Joins the communicators that peers have offered, once a local GPU is registered.
    fn join_communicators(&mut self) {
        let Some([queue, _]) = &self.queues else { return };
        let joining = self.peers.iter_mut().filter(|(_, state)| !state.lacks_streams());
        let invited: Vec<_> = joining.filter_map(|(peer, state)| Some((*peer, state.offered_ids.take()?))).collect();
        for (peer, ids) in invited {
            let streams = self.peers.get_mut(&peer).and_then(|state| state.streams.take());
            let streams = streams.unwrap_or_else(|| Err("NCCL: the connection has declined GPU copies".into()));
            match queue.bind().and(streams).and_then(|streams| self.open(ids, true, &streams)) {
                Ok(opened) => self.peers.entry(peer).or_default().communicators = Some(opened),
                Err(error) => self.failed.push((peer, Error::Lost(error.to_string()))),
            }
        }
    }

    /// If no GPU copies are being sent, starts a group for the next connection with queued copies, round-robin. Also
    /// sends the messages and host writes that no longer wait behind a GPU copy.
    pub fn start_sends(&mut self, tcp: &mut TcpTransport) {
        let Some([queue, _]) = &self.queues else { return };
        let mut peer = self.last;
        for _ in 0..self.peers.len() {
            let after = self.peers.range((Bound::Excluded(peer), Bound::Unbounded)).next();
            let Some((&next, _)) = after.or_else(|| self.peers.first_key_value()) else { return };
            peer = next;
            let Some(state) = self.peers.get_mut(&peer) else { return };
            let left = state.flush_until_copy(peer, tcp).and_then(|copies| {
                let is_warmup = state.is_warmup_due();
                let copies = copies && state.has_sent_warmup();
                let ready = || {
                    state
                        .communicators
                        .as_ref()
                        .map_or(Ok(false), |directions| directions[SEND].is_ready())
                        .map_err(|error| Error::Lost(error.0))
                };
                if self.sending.is_some() || !(copies || is_warmup) || !ready()? {
                    return Ok(None);
                }
                let flight = state.start_group(peer, tcp, &**queue, is_warmup)?;
                if is_warmup && flight.is_some() {
                    state.warmup = if state.outgoing { Warmup::Sent } else { Warmup::Done };
                }
                state.flush_until_copy(peer, tcp)?;
                Ok(flight)
            });
            match left {
                Ok(None) => {}
                Ok(Some(flight)) => (self.sending, self.last) = (Some(flight), peer),
                Err(reason) => self.failed.push((peer, reason)),
            }
        }
    }

    /// If no GPU copies are being received, starts receiving a group of copies that a peer has announced.
    fn start_receives(&mut self) {
        let Some([_, queue]) = &self.queues else { return };
        if self.receiving.is_some() {
            return;
        }
        for (&peer, state) in &mut self.peers {
            let is_warmup = state.warmup == Warmup::Receiving;
            let Some([_, communicator]) = &state.communicators else { continue };
            if !is_warmup && !matches!(state.inbox.front(), Some(Incoming::Copies(_))) {
                continue;
            }
            match communicator.is_ready() {
                Ok(true) => {}
                Ok(false) => continue,
                Err(error) => {
                    self.failed.push((peer, Error::Lost(error.to_string())));
                    continue;
                }
            }
            let copies = match if is_warmup { None } else { state.inbox.pop_front() } {
                Some(Incoming::Copies(copies)) => copies,
                _ => vec![(queue.spare(), 0, WARMUP_BYTES)],
            };
            let parts = copies.iter().map(|(memory, offset, len)| (memory.device_address() + offset, *len));
            #[allow(unsafe_code)]
            // SAFETY: the `Flight` keeps the memory alive, and the memory is registered for remote writes.
            let begun = queue.bind().and_then(|()| unsafe { communicator.copy(&**queue, parts, false) });
            if let Err(error) = begun {
                self.failed.push((peer, Error::Lost(error.to_string())));
            }
            let count = copies.len();
            let memory = copies.into_iter().map(|(memory, ..)| memory).collect();
            self.receiving = Some(Flight { peer, count, enqueued: false, memory });
            return;
        }
    }

    /// Handles an event of the tcp transport: consumes control messages, and forwards or queues the rest.
    pub fn handle_event(&mut self, event: Event<'_>, sink: &mut dyn FnMut(Event<'_>)) {
        let (peer, incoming) = match event {
            Event::Accepted { peer, .. } => {
                self.peers.insert(peer, Peer { streams: self.reserve_streams(), ..Peer::default() });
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
        let Some(state) = self.peers.get_mut(&peer) else { return };
        if let Event::Message { .. } = event {
            let Some(token) = &state.token else {
                return state.handle_greeting(incoming).unwrap_or_else(|reason| self.failed.push((peer, reason)));
            };
            if let Some(announcement) = incoming.strip_prefix(&token.0) {
                if state.outgoing && announcement == NO_GPU {
                    let unused = state.drop_copies().into_iter().flatten();
                    return unused.for_each(|communicator| self.aborts.start(communicator, Vec::new()));
                }
                return state
                    .handle_announcement(&self.regions, announcement)
                    .unwrap_or_else(|reason| self.failed.push((peer, reason)));
            }
        }
        if state.inbox.is_empty()
            && !state.is_held()
            && self.receiving.as_ref().is_none_or(|flight| flight.peer != peer)
        {
            return sink(event);
        }
        state.held[1] += incoming.len();
        if state.held[1] > 2 * QUEUE_LIMIT {
            self.failed.push((peer, Error::Protocol("too much data is queued behind GPU copies".into())));
        }
        state.inbox.push_back(match event {
            Event::Notified { notify, .. } => Incoming::Notified(notify),
            _ => Incoming::Message(incoming.to_vec()),
        });
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        while let Some(&peer) = self.peers.keys().next() {
            self.forget(peer);
        }
    }
}

/// Size of a warm-up copy in bytes.
const WARMUP_BYTES: u64 = 16;

impl Peer {
    /// Returns true while an outgoing connection's events are held back until the NCCL warm-up copies finish.
    fn is_held(&self) -> bool {
        self.outgoing && self.warmup != Warmup::Done
    }

    /// True for an incoming connection whose peer has offered communicators, or may yet do so.
    fn may_be_invited(&self) -> bool {
        !self.outgoing && self.warmup == Warmup::NotStarted && (self.token.is_none() || self.offered_ids.is_some())
    }

    fn lacks_streams(&self) -> bool {
        matches!(self.streams, Some(Err(_)))
    }

    fn is_warmup_due(&self) -> bool {
        self.warmup == if self.outgoing { Warmup::NotStarted } else { Warmup::ReplyDue }
    }

    /// No other copy may be sent before, because the peer takes the first copy that arrives for the warm-up copy.
    fn has_sent_warmup(&self) -> bool {
        self.warmup == Warmup::Done || (self.outgoing && self.warmup != Warmup::NotStarted)
    }

    /// The [`NO_GPU`] notice, if it is owed. The application may reply before the greeting with the token has arrived.
    fn take_notice(&mut self) -> Option<Vec<u8>> {
        let token = self.token.as_ref().filter(|_| self.owes_notice)?;
        self.owes_notice = false;
        self.offered_ids = None;
        Some([&token.0, NO_GPU].concat())
    }

    /// Parses the first message of an incoming connection: the control message token and the communicator ids.
    fn handle_greeting(&mut self, greeting: &[u8]) -> Result<()> {
        let mut fields = WireFields(greeting);
        let mut take = || -> std::result::Result<_, Violation> {
            let token = Token(fields.take()?);
            // The first id is the peer's outgoing communicator, which is the local incoming one.
            let ids = if fields.0.is_empty() { None } else { Some([Id(fields.take()?), Id(fields.take()?)]) };
            let ids = ids.map(|[peer_send, peer_recv]| [peer_recv, peer_send]);
            if fields.0.is_empty() { Ok((token, ids)) } else { Err(Violation("trailing bytes in the NCCL greeting")) }
        };
        let (token, ids) = take()?;
        self.token = Some(token);
        self.offered_ids = ids;
        self.streams.take_if(|_| ids.is_none());
        Ok(())
    }

    /// Handles [`NO_GPU`], and returns the communicators that are of no use now.
    fn drop_copies(&mut self) -> Option<[Communicator; 2]> {
        self.outbox.retain(|post| !matches!(post, Post::Copy(_)));
        self.held[0] = self.outbox.iter().map(Post::bytes).sum();
        self.warmup = Warmup::Done;
        self.communicators.take()
    }

    /// Handles the control message that announces copies.
    fn handle_announcement(&mut self, regions: &Regions, bytes: &[u8]) -> Result<()> {
        let protocol = |what: &str| Error::Protocol(what.into());
        if (self.communicators.is_none() && self.offered_ids.is_none())
            || bytes.is_empty()
            || !bytes.len().is_multiple_of(ANNOUNCEMENT_BYTES)
        {
            return Err(protocol("malformed or unexpected announcement of GPU copies"));
        }
        let mut copies = Vec::new();
        let mut notified = Vec::new();
        for announcement in bytes.as_chunks::<ANNOUNCEMENT_BYTES>().0 {
            let mut fields = WireFields(announcement);
            let mut take = || -> std::result::Result<_, Violation> {
                let region = fields.u32()?;
                let token = Token(fields.take()?);
                Ok((region, token, fields.u64()?, fields.u64()?, fields.u8()? != 0, fields.u32()?))
            };
            let (region, token, offset, len, notifies, notify) = take()?;
            if region == WARMUP_REGION {
                let due = if self.outgoing { Warmup::Sent } else { Warmup::NotStarted };
                let is_warmup = self.warmup == due && len == WARMUP_BYTES;
                self.warmup = Warmup::Receiving;
                return if is_warmup { Ok(()) } else { Err(protocol("warm-up copy is out of order or mis-sized")) };
            }
            let memory = regions.gpu_target(region, &token, offset, len)?;
            copies.push((memory.clone(), offset, len));
            notified.extend(notifies.then_some(Incoming::Notified(Notify(notify))));
        }
        self.inbox.push_back(Incoming::Copies(copies));
        self.inbox.extend(notified);
        Ok(())
    }

    /// Sends the outbox entries before the first GPU copy over tcp. Returns true if a GPU copy is now at the front.
    fn flush_until_copy(&mut self, peer: PeerId, tcp: &mut TcpTransport) -> Result<bool> {
        while let Some(post) = self.outbox.front() {
            let posted = match post {
                Post::Copy(_) => return Ok(true),
                Post::Message(message) => tcp.send(peer, message),
                Post::Write { local, local_offset, len, remote, remote_offset, notify } => {
                    let local = *local;
                    let local_offset = *local_offset;
                    let len = *len;
                    let remote_offset = *remote_offset;
                    let notify = *notify;
                    tcp.write(peer, Write { local, local_offset, len, remote, remote_offset, notify })
                }
            };
            match posted {
                Ok(()) => self.held[0] -= post.bytes(),
                // The tcp send queue is full: retry on a later poll.
                Err(Error::Full { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
            self.outbox.pop_front();
        }
        Ok(false)
    }

    /// Announces a group of copies to the peer and enqueues the sends: the copies at the front of the outbox, or the
    /// warm-up copy if `warmup`.
    fn start_group(
        &mut self,
        peer: PeerId,
        tcp: &mut TcpTransport,
        queue: &dyn GpuQueue,
        warmup: bool,
    ) -> Result<Option<Flight>> {
        let (Some(token), Some([communicator, _])) = (&self.token, &self.communicators) else { return Ok(None) };
        let spare = || Copy {
            from: queue.spare(),
            from_offset: 0,
            len: WARMUP_BYTES,
            region: WARMUP_REGION,
            token: Token([0; 16]),
            offset: 0,
            notify: None,
        };
        let spare = warmup.then(spare);
        let posted = self.outbox.iter().map_while(|post| if let Post::Copy(copy) = post { Some(copy) } else { None });
        let mut announcement = token.0.to_vec();
        let mut parts = Vec::new();
        let mut memory = Vec::new();
        let mut bytes = 0;
        for copy in spare.iter().chain(posted.take(if warmup { 0 } else { MAX_GROUP.0 })) {
            bytes += copy.len;
            if !parts.is_empty() && bytes > MAX_GROUP.1 {
                break;
            }
            announcement.extend(copy.region.to_le_bytes());
            announcement.extend(copy.token.0);
            announcement.extend(copy.offset.to_le_bytes());
            announcement.extend(copy.len.to_le_bytes());
            announcement.push(copy.notify.is_some().into());
            announcement.extend(copy.notify.map_or(0, |notify| notify.0).to_le_bytes());
            parts.push((copy.from.device_address() + copy.from_offset, copy.len));
            memory.push(copy.from.clone());
        }
        match tcp.send(peer, &announcement) {
            Ok(()) => {}
            Err(Error::Full { .. }) => return Ok(None),
            Err(error) => return Err(error),
        }
        let count = if warmup { 0 } else { parts.len() };
        #[allow(unsafe_code)]
        // SAFETY: the `Flight` keeps the source memory alive, and callers do not modify it while a write is pending.
        let begun = queue.bind().and_then(|()| unsafe { communicator.copy(queue, parts.into_iter(), true) });
        begun.map_err(|error| Error::Lost(error.0))?;
        self.held[0] -= self.outbox.drain(..count).map(|post| post.bytes()).sum::<usize>();
        Ok(Some(Flight { peer, count, enqueued: false, memory }))
    }
}

impl Post {
    /// The bytes that this outbox entry counts toward [`QUEUE_LIMIT`].
    fn bytes(&self) -> usize {
        ANNOUNCEMENT_BYTES + if let Self::Message(message) = self { message.len() } else { 0 }
    }
}

#[cfg(test)]
mod tests;
