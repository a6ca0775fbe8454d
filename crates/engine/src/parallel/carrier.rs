//! The thread that carries a rank's messages over RDMA, and reconnects when a port flaps.
//!
//! It does not judge whether a rank is alive: the [links](super::links) do that over the management network. A lost
//! connection therefore only pauses its [`Stream`], until the transport connects again on the same or another port.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::{Error, PeerId, Transport, Waker};

use super::formation::{Greeting, Peer};
use super::links::{HEARTBEAT, Inbox, MAX_MESSAGE_BYTES, Outgoing};
use super::resume::{Arrival, Malformed, Stream};
use super::watch::{Ending, Watch};
use crate::updates::lock;

/// How long a new connection may take to carry its first message.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The connections that may fail before a link has worked. Each tries a few pairs of ports, and the next one others.
const FIRST_ATTEMPTS: u32 = 3;

/// Dropping it ends the thread.
pub(super) struct Carrier {
    pub outgoing: Sender<Outgoing>,
    pub waker: Waker,
    proof: Receiver<Result<(), String>>,
    stop: Option<Sender<()>>,
    /// The thread returns its connections, which stay open until the links have told the peers why this rank ends.
    thread: Option<JoinHandle<Messenger>>,
}

impl Carrier {
    /// Connects to `peers`. A connection that is silent for `silence` is replaced.
    pub fn start(
        transport: Box<dyn Transport>,
        greeting: Greeting,
        watch: &Watch,
        peers: Vec<(Peer, Inbox)>,
        silence: Duration,
    ) -> Result<Self, Ending> {
        let name = transport.name();
        let now = Instant::now();
        let messenger = Messenger::new(transport, MAX_MESSAGE_BYTES).with_heartbeat(HEARTBEAT);
        let link = |(peer, inbox): (Peer, Inbox)| {
            let retry_at = (peer.index < greeting.index).then_some(now);
            Link {
                peer,
                inbox,
                stream: Stream::default(),
                id: None,
                retry_at,
                has_worked: false,
                failed_attempts: 0,
                outage: None,
            }
        };
        let (outgoing, queue) = channel();
        let (proven, proof) = channel();
        let (stop, stopped) = channel();
        let waker = messenger.waker();
        let links = peers.into_iter().map(link).collect();
        *lock(&watch.state.carrier) = Some(waker.clone());
        let watch = watch.clone();
        let proven = Some(proven);
        let worker = Worker { name, messenger, greeting, links, queue, stopped, watch: watch.clone(), silence, proven };
        let thread = std::thread::Builder::new().name("ranks-rdma".into()).spawn(move || worker.run());
        let thread = thread.map_err(|error| watch.fail(format_args!("cannot start a thread: {error}")))?;
        Ok(Self { outgoing, waker, proof, stop: Some(stop), thread: Some(thread) })
    }

    /// Waits until each connection that this rank opens has carried a message in both directions, or one has failed.
    pub fn await_proof(&self) -> Result<(), String> {
        self.proof.recv().unwrap_or_else(|_| Err("the instance has ended".into()))
    }
}

impl Drop for Carrier {
    fn drop(&mut self) {
        self.stop = None;
        self.waker.wake();
        // A panic of the thread has been printed already.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct Link {
    peer: Peer,
    inbox: Inbox,
    stream: Stream,
    id: Option<PeerId>,
    /// When to connect next; only on the side that connects.
    retry_at: Option<Instant>,
    has_worked: bool,
    /// Before it has worked.
    failed_attempts: u32,
    /// Since when it has been interrupted, and the latest reason.
    outage: Option<(Instant, String)>,
}

struct Worker {
    /// The transport's.
    name: &'static str,
    messenger: Messenger,
    greeting: Greeting,
    links: Vec<Link>,
    queue: Receiver<Outgoing>,
    /// Disconnects when the [`Carrier`] is dropped.
    stopped: Receiver<()>,
    watch: Watch,
    silence: Duration,
    /// `None` once the result has been sent.
    proven: Option<Sender<Result<(), String>>>,
}

impl Worker {
    fn run(mut self) -> Messenger {
        let mut last_beat = Instant::now();
        while self.watch.ending().is_none() && self.stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            let is_heartbeat = last_beat.elapsed() >= HEARTBEAT;
            last_beat = if is_heartbeat { Instant::now() } else { last_beat };
            if let Err(ending) = self.turn(is_heartbeat) {
                self.watch.end(ending);
            }
        }
        self.messenger
    }

    fn turn(&mut self, is_heartbeat: bool) -> Result<(), Ending> {
        for (to, kind, mut message) in self.queue.try_iter() {
            let link = self.links.iter_mut().find(|link| link.peer.index == to).expect("the ranks have a link");
            message.push(kind);
            link.stream.push(message);
        }
        (0..self.links.len()).try_for_each(|at| self.service(at, is_heartbeat))?;
        let own = self.greeting.index;
        if self.proven.is_some() && self.links.iter().all(|link| link.has_worked || link.peer.index > own) {
            self.report(Ok(()));
        }
        let events = self.messenger.poll(HEARTBEAT).map_err(|error| self.watch.fail(error))?;
        events.into_iter().try_for_each(|(peer, event)| self.on_event(peer, event))
    }

    fn report(&mut self, proof: Result<(), String>) {
        if let Some(proven) = self.proven.take() {
            _ = proven.send(proof.clone());
        }
    }

    /// Reconnects if that is due, and posts the link's frames.
    fn service(&mut self, at: usize, is_heartbeat: bool) -> Result<(), Ending> {
        let link = &mut self.links[at];
        if let Some((since, reason)) = &link.outage {
            self.watch.note_interruption();
            if since.elapsed() > self.watch.max_pause {
                let own = &self.watch.name;
                let other = &link.peer.name;
                let limit = self.watch.max_pause;
                return Err(Ending::Failed(format!(
                    "{} has not connected {own} and {other} for {limit:.1?}, although both are alive: {reason}",
                    self.name
                )));
            }
        }
        if link.retry_at.take_if(|time| *time <= Instant::now()).is_some() {
            match self.messenger.connect(&link.peer.address, &self.greeting.hello()) {
                Ok(id) => self.attach(at, id, true),
                Err(error) => self.on_loss(at, &error),
            }
        }
        let Link { id: Some(id), stream, .. } = &mut self.links[at] else { return Ok(()) };
        std::iter::from_fn(|| stream.next_frame(is_heartbeat)).for_each(|frame| self.messenger.send(*id, frame));
        Ok(())
    }

    fn attach(&mut self, at: usize, id: PeerId, is_outgoing: bool) {
        let link = &mut self.links[at];
        // The peer has noticed the loss first.
        if let Some(earlier) = link.id.replace(id) {
            self.messenger.close(earlier);
        }
        link.stream.reconnect(is_outgoing);
        self.messenger.set_patience(id, CONNECT_TIMEOUT);
    }

    fn on_loss(&mut self, at: usize, reason: &Error) {
        let link = &mut self.links[at];
        let now = Instant::now();
        let is_outgoing = link.peer.index < self.greeting.index;
        link.id = None;
        if !link.has_worked {
            link.failed_attempts += 1;
            if link.failed_attempts < FIRST_ATTEMPTS && matches!(reason, Error::Lost(_) | Error::Unreachable(..)) {
                return link.retry_at = is_outgoing.then_some(now);
            }
            if is_outgoing {
                let failure = format!("from {} to {}: {reason}", self.watch.name, link.peer.name);
                self.report(Err(failure));
            }
            return;
        }
        // A peer that closes the connection has either ended or logged the cause.
        if link.outage.is_none() && *reason != Error::PeerGone {
            tracing::warn!(%reason, "the {} connection to {} is interrupted; reconnecting", self.name, link.peer.name);
        }
        link.retry_at = is_outgoing.then_some(if link.outage.is_some() { now + HEARTBEAT } else { now });
        link.outage = Some((link.outage.take().map_or(now, |(since, _)| since), reason.to_string()));
        self.watch.note_interruption();
    }

    fn on_event(&mut self, peer: PeerId, event: Incoming) -> Result<(), Ending> {
        let index = if let Incoming::Accepted(hello) = &event { self.greeting.accept(hello) } else { None };
        match (event, self.links.iter().position(|link| link.id == Some(peer) || Some(link.peer.index) == index)) {
            (Incoming::Accepted(_), Some(at)) => self.attach(at, peer, false),
            (Incoming::Closed(reason), Some(at)) => self.on_loss(at, &reason),
            (Incoming::Message(frame), Some(at)) => {
                let link = &mut self.links[at];
                match link.stream.receive(frame).map_err(|Malformed| link.peer.failed("sent a malformed message"))? {
                    Arrival::Message(message) => link.inbox.deliver(&link.peer, message, &self.watch.state)?,
                    Arrival::Resumed => {
                        if let Some((since, _)) = link.outage.take() {
                            let pause = since.elapsed();
                            let other = &link.peer.name;
                            tracing::warn!("the {} connection to {other} is back after {pause:.1?}", self.name);
                        }
                        link.has_worked = true;
                        self.messenger.set_patience(peer, self.silence);
                    }
                    Arrival::Acknowledgment => {}
                }
            }
            (_, None) => self.messenger.close(peer),
        }
        Ok(())
    }
}
