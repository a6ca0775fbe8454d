//! Messages of any size over a transport, and calls with a deadline that only progress extends.
//!
//! A message travels in frames, each of which begins with the number of the message's bytes that follow that frame. An
//! empty frame is a heartbeat.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::{Address, Error, Event, PeerId, Result, Transport, Waker};

/// Payload bytes per frame.
const FRAME_BYTES: usize = 256 << 10;
/// Incoming connections beyond this many are closed.
const MAX_CONNECTIONS: usize = 1 << 14;
/// A transport does not signal that its queue has space again, so a full one is tried at this interval.
const FULL_INTERVAL: Duration = Duration::from_micros(200);

#[derive(Debug, PartialEq, Eq)]
pub enum Incoming {
    /// A peer has connected, with this hello.
    Accepted(Vec<u8>),
    Message(Vec<u8>),
    /// The last event of a connection.
    Closed(Error),
}

struct Connection {
    /// The longest message that it accepts.
    limit: usize,
    arriving: Vec<u8>,
    /// The bytes that `arriving` lacks.
    missing: usize,
    outgoing: VecDeque<Arc<Vec<u8>>>,
    /// The bytes of the first outgoing message that have been posted.
    posted: usize,
    is_full: bool,
    /// For how long it may make no progress.
    patience: Option<Duration>,
    progressed: Instant,
}

/// Owns a transport. One thread uses it, and calls [`poll`](Self::poll) regularly.
pub struct Messenger {
    transport: Box<dyn Transport>,
    connections: BTreeMap<PeerId, Connection>,
    limit: usize,
    events: Vec<(PeerId, Incoming)>,
    /// The interval of heartbeats, and the time of the last.
    heartbeat: Option<(Duration, Instant)>,
    polled: Instant,
}

impl Messenger {
    /// A connection that delivers a message of more than `limit` bytes is closed.
    pub fn new(transport: Box<dyn Transport>, limit: usize) -> Self {
        Self {
            transport,
            connections: Default::default(),
            limit,
            events: Default::default(),
            heartbeat: None,
            polled: Instant::now(),
        }
    }

    /// Shows the peers at this interval that this side is polling, so that their deadlines detect only its silence.
    pub fn with_heartbeat(self, interval: Duration) -> Self {
        Self { heartbeat: Some((interval, Instant::now())), ..self }
    }

    pub fn address(&self) -> Address {
        self.transport.address()
    }

    pub fn waker(&self) -> Waker {
        self.transport.waker()
    }

    pub fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        let peer = self.transport.connect(address, hello)?;
        self.connections.insert(peer, Connection::new(self.limit));
        Ok(peer)
    }

    /// Sends a request on a new connection, whose next event is a reply of at most `limit` bytes, or its end.
    pub fn call(&mut self, address: &Address, request: Vec<u8>, limit: usize, patience: Duration) -> Result<PeerId> {
        let peer = self.transport.connect(address, &[])?;
        self.connections.insert(peer, Connection { patience: Some(patience), ..Connection::new(limit) });
        self.send(peer, request);
        Ok(peer)
    }

    /// Connects, and waits for the peer's first message. Other peers' events are dropped.
    pub fn ask(mut self, address: &Address, hello: &[u8], patience: Duration) -> Result<Vec<u8>> {
        let asked = self.connect(address, hello)?;
        self.set_patience(asked, patience);
        loop {
            match self.poll(patience / 16)?.into_iter().find(|(peer, _)| *peer == asked) {
                Some((_, Incoming::Message(reply))) => return Ok(reply),
                Some((_, Incoming::Closed(error))) => return Err(error),
                _ => {}
            }
        }
    }

    /// From now on, the connection ends with [`Error::Silent`] if for this long no frame arrives and no queued one leaves.
    pub fn set_patience(&mut self, peer: PeerId, patience: Duration) {
        self.connections.entry(peer).and_modify(|it| (it.patience, it.progressed) = (Some(patience), Instant::now()));
    }

    /// Queues a message. A failure ends the connection, and a message for one that has ended is dropped.
    pub fn send(&mut self, peer: PeerId, message: impl Into<Arc<Vec<u8>>>) {
        self.connections.entry(peer).and_modify(|connection| connection.outgoing.push_back(message.into()));
    }

    /// The number of messages that are queued for `peer`.
    pub fn queued(&self, peer: PeerId) -> usize {
        self.connections.get(&peer).map_or(0, |connection| connection.outgoing.len())
    }

    /// Ends a connection without an event, and drops its queued messages.
    pub fn close(&mut self, peer: PeerId) {
        self.connections.remove(&peer);
        self.transport.disconnect(peer);
    }

    /// Sends and receives. If nothing has arrived, it waits up to `timeout` for the transport or the [`Waker`].
    pub fn poll(&mut self, timeout: Duration) -> Result<Vec<(PeerId, Incoming)>> {
        // If this process was suspended, the whole job probably was.
        let absence = self.polled.elapsed();
        let is_excused = |it: &&mut Connection| it.patience.is_some_and(|patience| absence > patience / 2);
        self.connections.values_mut().filter(is_excused).for_each(|it| it.progressed = Instant::now());
        self.post();
        if self.receive()? == 0 && self.events.is_empty() && !timeout.is_zero() {
            let is_full = self.connections.values().any(|connection| connection.is_full);
            let interval = if is_full { Some(FULL_INTERVAL) } else { self.heartbeat.map(|(interval, _)| interval) };
            let timeout = interval.map_or(timeout, |interval| interval.min(timeout));
            let started = Instant::now();
            self.transport.wait(timeout)?;
            self.receive()?;
            // The next call notices a suspension during the wait.
            self.polled = Instant::now().min(started + timeout);
        } else {
            self.polled = Instant::now();
        }
        let is_silent = |(peer, it): (&PeerId, &Connection)| {
            Some((*peer, it.patience.filter(|patience| self.polled > it.progressed + *patience)?))
        };
        let silent: Vec<_> = self.connections.iter().filter_map(is_silent).collect();
        silent.into_iter().for_each(|(peer, patience)| self.fail(peer, Error::Silent(patience)));
        Ok(std::mem::take(&mut self.events))
    }

    fn fail(&mut self, peer: PeerId, error: Error) {
        self.close(peer);
        self.events.push((peer, Incoming::Closed(error)));
    }

    fn post(&mut self) {
        let beats = self.heartbeat.as_mut().filter(|(interval, last)| last.elapsed() >= *interval);
        let beats = beats.map(|(_, last)| *last = Instant::now()).is_some();
        let post =
            |(peer, it): (&PeerId, &mut Connection)| Some((*peer, it.post(&mut *self.transport, *peer, beats).err()?));
        let failed: Vec<_> = self.connections.iter_mut().filter_map(post).collect();
        failed.into_iter().for_each(|(peer, error)| self.fail(peer, error));
    }

    /// Returns the number of the transport's events.
    fn receive(&mut self) -> Result<usize> {
        let Self { transport, connections, limit, events, .. } = self;
        let mut unwanted = Vec::new();
        let count = transport.poll(&mut |event| match event {
            Event::Accepted { peer, .. } if connections.len() >= MAX_CONNECTIONS => unwanted.push(peer),
            Event::Accepted { peer, hello } => {
                connections.insert(peer, Connection::new(*limit));
                events.push((peer, Incoming::Accepted(hello.to_vec())));
            }
            Event::Message { peer, payload } => match connections.get_mut(&peer).map(|it| it.receive(payload)) {
                Some(Ok(Some(message))) => events.push((peer, Incoming::Message(message))),
                Some(Err(error)) => {
                    connections.remove(&peer);
                    unwanted.push(peer);
                    events.push((peer, Incoming::Closed(error)));
                }
                Some(Ok(None)) | None => {}
            },
            Event::Closed { peer, reason } => {
                events.extend(connections.remove(&peer).map(|_| (peer, Incoming::Closed(reason))))
            }
            Event::Connected { .. } | Event::Notified { .. } => {}
        })?;
        unwanted.into_iter().for_each(|peer| transport.disconnect(peer));
        Ok(count)
    }
}

impl Connection {
    fn new(limit: usize) -> Self {
        let arriving = Vec::new();
        let outgoing = VecDeque::new();
        let progressed = Instant::now();
        Self { limit, arriving, missing: 0, outgoing, posted: 0, is_full: false, patience: None, progressed }
    }

    /// Returns the message once it is complete.
    fn receive(&mut self, frame: &[u8]) -> Result<Option<Vec<u8>>> {
        self.progressed = Instant::now();
        if frame.is_empty() {
            return Ok(None);
        }
        let malformed = || Error::Protocol("a frame is malformed; run the same release on all nodes".into());
        let (missing, part) = frame.split_first_chunk().ok_or_else(malformed)?;
        let missing = u32::try_from(u64::from_le_bytes(*missing)).map_err(|_| malformed())? as usize;
        if self.missing == 0 && missing + part.len() > self.limit {
            return Err(Error::Oversized { bytes: missing + part.len(), limit: self.limit });
        }
        if self.missing > 0 && missing + part.len() != self.missing {
            return Err(malformed());
        }
        self.arriving.extend_from_slice(part);
        self.missing = missing;
        Ok((missing == 0).then(|| std::mem::take(&mut self.arriving)))
    }

    /// Posts as much as the transport's queue takes.
    fn post(&mut self, transport: &mut dyn Transport, peer: PeerId, beats: bool) -> Result<()> {
        let mut sent = if beats && self.outgoing.is_empty() { transport.send(peer, &[]) } else { Ok(()) };
        while let (Some(message), Ok(())) = (self.outgoing.front(), &sent) {
            let end = message.len().min(self.posted + FRAME_BYTES);
            let missing = (message.len() - end) as u64;
            sent = transport.send(peer, &[&missing.to_le_bytes(), &message[self.posted..end]].concat());
            // Only a queue that had been full shows that the peer reads.
            if std::mem::replace(&mut self.is_full, sent.is_err()) && sent.is_ok() {
                self.progressed = Instant::now();
            }
            match sent {
                Ok(()) if missing == 0 => (self.posted, _) = (0, self.outgoing.pop_front()),
                Ok(()) => self.posted = end,
                Err(_) => {}
            }
        }
        if matches!(sent, Err(Error::Full { .. })) { Ok(()) } else { sent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secure::Security;
    use crate::tcp::{TcpConfig, TcpTransport};

    const LONG: Duration = Duration::from_secs(600);

    fn tcp() -> Box<dyn Transport> {
        Box::new(TcpTransport::bind(([127, 0, 0, 1], 0).into(), TcpConfig::new(Security::Insecure)).unwrap())
    }

    /// Polls until `caller` has an event. Meanwhile `callee` repeats each request `first byte` times.
    fn outcome(caller: &mut Messenger, callee: &mut Messenger) -> Incoming {
        loop {
            for (peer, event) in callee.poll(Duration::ZERO).unwrap() {
                if let Incoming::Message(request) = event {
                    callee.send(peer, request.repeat(request[0].into()));
                }
            }
            if let Some((_, event)) = caller.poll(Duration::from_millis(1)).unwrap().pop() {
                return event;
            }
        }
    }

    #[test]
    fn messages_arrive_whole_within_their_limits() {
        let mut caller = Messenger::new(tcp(), 0);
        let mut callee = Messenger::new(tcp(), 1 << 20);
        let message =
            |first: u8, len: usize| (0..len).map(|at| first.wrapping_add((at % 251) as u8)).collect::<Vec<_>>();
        let mut call = |request| {
            caller.call(&callee.address(), request, 30 << 20, LONG).unwrap();
            outcome(&mut caller, &mut callee)
        };
        // The reply exceeds the transport's queue.
        assert!(call(message(30, 1 << 20)) == Incoming::Message(message(30, 1 << 20).repeat(30)));
        assert_eq!(call(message(0, 1)), Incoming::Message(Vec::new()));
        assert_eq!(call(message(31, 1 << 20)), Incoming::Closed(Error::Oversized { bytes: 31 << 20, limit: 30 << 20 }));
        assert!(matches!(call(message(1, (1 << 20) + 1)), Incoming::Closed(_)));
    }

    #[test]
    fn a_call_to_a_peer_that_does_not_reply_ends() {
        let mut caller = Messenger::new(tcp(), 0);
        let silent = tcp();
        let patience = Duration::from_millis(100);
        caller.call(&silent.address(), vec![1], 1, patience).unwrap();
        assert_eq!(outcome(&mut caller, &mut Messenger::new(tcp(), 0)), Incoming::Closed(Error::Silent(patience)));
    }

    #[test]
    fn frames_must_add_up_and_each_counts_as_progress() {
        let frame = |missing: u64, part: &[u8]| [&missing.to_le_bytes(), part].concat();
        let mut connection = Connection::new(4);
        let before = Instant::now();
        assert_eq!(connection.receive(&frame(3, b"a")), Ok(None));
        assert!(connection.progressed >= before);
        assert_eq!(connection.receive(&[]), Ok(None));
        assert!(connection.receive(&frame(3, b"b")).is_err() && connection.receive(b"short").is_err());
        assert_eq!(connection.receive(&frame(0, b"bcd")), Ok(Some(b"abcd".to_vec())));
        assert!(connection.receive(&frame(u64::MAX, b"")).is_err() && connection.receive(&frame(5, b"")).is_err());
    }
}
