//! Ordered messages of any size between the ranks of an instance, and the detection of a rank's failure.
//!
//! A thread owns the transport, so that transfers and heartbeats go on while the rank computes. The first failure ends
//! all links: the rank tells its peers why, and the leader, which has a link to every rank, tells the rest.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_fabric::{Error, Event, PeerId, Transport, Waker};

use super::formation::{Greeting, Peer};

/// Payload bytes per frame.
const FRAME_BYTES: usize = 128 << 10;
/// Limit on the size of a received message.
const MAX_MESSAGE_BYTES: usize = 4 << 30;
const MAX_REASON_BYTES: usize = 2048;
const HEARTBEAT: Duration = Duration::from_millis(200);
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// How long a rank may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the last frame may take to leave.
const LAST_FRAME_TIMEOUT: Duration = Duration::from_millis(300);

/// The first byte of a frame.
mod kind {
    pub const HEARTBEAT: u8 = 0;
    /// A part of a message other than the last.
    pub const PART: u8 = 1;
    pub const FAILED: u8 = 2;
    pub const STOPPED: u8 = 3;
    pub const DRAIN: u8 = 4;
    /// The last part of a message has this kind plus its [`Queue`](super::Queue).
    pub const QUEUE: u8 = 5;
    /// The same plus the [`Topic`](super::Topic).
    pub const REPLY: u8 = QUEUE + super::QUEUES as u8;
    pub const CALL: u8 = REPLY + super::TOPICS as u8;
    pub const END: u8 = CALL + super::TOPICS as u8;
}

/// A queue of messages. A rank reads each in order, but independently of the others.
#[derive(Clone, Copy)]
pub(super) enum Queue {
    Data,
    Reports,
    Acknowledgments,
    /// The terms of all-reduces between hosts.
    Sums,
}
const QUEUES: usize = 4;

/// The subject of [calls](Caller). Each has its own thread, so that a copy of blocks does not delay a loan.
#[derive(Clone, Copy, Debug)]
pub(super) enum Topic {
    Loans,
    Blocks,
    /// Has no service: ranks [post](Caller::post) to each other.
    Votes,
}
const TOPICS: usize = 3;

/// The recipient's index in the instance, the kind of the last frame, and the bytes.
type Outgoing = (usize, u8, Vec<u8>);
/// The caller's index and its request.
type Call = (usize, Vec<u8>);
/// By the peer's index.
type Replies = BTreeMap<usize, Receiver<Vec<u8>>>;

/// Why an instance's links have ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ending {
    #[error("the instance was stopped")]
    Stopped,
    #[error("{0}")]
    Failed(String),
}

#[derive(Default)]
struct State {
    ending: OnceLock<Ending>,
    drain: AtomicBool,
    /// When the work in progress began, how long it may take, and its name.
    work: Mutex<Option<(Instant, Duration, &'static str)>>,
}

/// The state of a rank's links, for any thread.
#[derive(Clone)]
pub struct Watch {
    state: Arc<State>,
    waker: Waker,
    /// This rank, as messages name it.
    name: Arc<str>,
}

impl Watch {
    pub fn ending(&self) -> Option<&Ending> {
        self.state.ending.get()
    }

    pub fn check(&self) -> Result<(), Ending> {
        self.ending().cloned().map_or(Ok(()), Err)
    }

    /// Ends the instance because this rank cannot continue. Returns the first reason.
    pub fn fail(&self, reason: impl std::fmt::Display) -> Ending {
        self.end(Ending::Failed(format!("{} failed: {reason}", self.name)))
    }

    pub(super) fn end(&self, ending: Ending) -> Ending {
        let first = self.state.ending.get_or_init(|| ending).clone();
        self.waker.wake();
        first
    }

    /// Calls `work`, and ends the instance if that takes longer than `limit`. The message calls it `name`.
    pub fn within<T>(&self, limit: Option<Duration>, name: &'static str, work: impl FnOnce() -> T) -> T {
        *lock(&self.state.work) = limit.map(|limit| (Instant::now(), limit, name));
        let result = work();
        *lock(&self.state.work) = None;
        result
    }

    /// Gives the work in progress its whole time limit again.
    pub(super) fn note_progress(&self) {
        lock(&self.state.work).iter_mut().for_each(|(begun, ..)| *begun = Instant::now());
    }

    /// Asks the leader to finish its requests and stop the instance.
    pub fn request_drain(&self) {
        self.state.drain.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub async fn ended(&self) -> Ending {
        loop {
            match self.check() {
                Ok(()) => tokio::time::sleep(WATCH_INTERVAL).await,
                Err(ending) => return ending,
            }
        }
    }

    pub async fn drain_requested(&self) {
        while !self.is_drain_requested() {
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    fn is_drain_requested(&self) -> bool {
        self.state.drain.load(Ordering::Acquire)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Makes requests that other ranks answer even while they compute.
#[derive(Clone)]
pub(super) struct Caller {
    pub watch: Watch,
    outgoing: Sender<Outgoing>,
    replies: Arc<[Mutex<Replies>; TOPICS]>,
}

impl Caller {
    /// Sends each request to its rank, and returns the replies. A rank replies once it [serves](Links::serve) `topic`.
    pub fn call(&self, topic: Topic, requests: impl IntoIterator<Item = Call>) -> Result<Vec<Vec<u8>>, Ending> {
        let replies = lock(&self.replies[topic as usize]);
        let mut ranks = Vec::new();
        for (to, request) in requests {
            self.send((to, kind::CALL + topic as u8, request));
            ranks.push(to);
        }
        ranks.iter().map(|from| replies[from].recv().map_err(|_| self.disconnected())).collect()
    }

    /// Sends a message that rank `to` reads with [`collect`](Self::collect).
    pub fn post(&self, topic: Topic, to: usize, message: Vec<u8>) {
        self.send((to, kind::REPLY + topic as u8, message));
    }

    pub fn collect(&self, topic: Topic, from: usize) -> Result<Vec<u8>, Ending> {
        lock(&self.replies[topic as usize])[&from].recv().map_err(|_| self.disconnected())
    }

    fn send(&self, message: Outgoing) {
        // If the thread has ended, the next wait for a message reports why.
        let _ = self.outgoing.send(message);
        self.watch.waker.wake();
    }

    fn disconnected(&self) -> Ending {
        self.watch.fail("the thread of its links has ended")
    }
}

pub(super) struct Links {
    pub caller: Caller,
    /// By the peer's index in the instance, and by [`Queue`].
    incoming: BTreeMap<usize, Vec<Receiver<Vec<u8>>>>,
    /// By topic, until it is served.
    calls: Mutex<Vec<Option<Receiver<Call>>>>,
    thread: Option<JoinHandle<()>>,
}

impl Links {
    /// `name` is this rank's. A peer that sends nothing for `silence` has failed.
    pub fn start(
        mut transport: Box<dyn Transport>,
        (name, greeting): (&str, Greeting),
        peers: Vec<Peer>,
        silence: Duration,
    ) -> Result<Self, String> {
        let watch = Watch { state: Arc::default(), waker: transport.waker(), name: name.into() };
        let (mut links, mut incoming, mut replies) =
            (Vec::new(), BTreeMap::new(), [(); TOPICS].map(|()| BTreeMap::new()));
        let (services, calls): (Vec<_>, Vec<_>) = (0..TOPICS).map(|_| channel()).unzip();
        for peer in peers {
            let (queues, mut receivers): (Vec<_>, Vec<_>) = (0..QUEUES + TOPICS).map(|_| channel()).unzip();
            for (replies, receiver) in replies.iter_mut().zip(receivers.split_off(QUEUES)) {
                replies.insert(peer.index, receiver);
            }
            incoming.insert(peer.index, receivers);
            let (id, services) = (greeting.connect(&mut *transport, &peer)?, services.clone());
            links.push(Link { peer, id, queues, services, partial: Vec::new(), frames: VecDeque::new(), heard: None });
        }
        let (outgoing, queue) = channel();
        let worker = Worker { transport, greeting, links, queue, watch: watch.clone(), silence };
        let thread = std::thread::Builder::new().name("ranks".into()).spawn(move || worker.run());
        let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        let caller = Caller { watch, outgoing, replies: Arc::new(replies.map(Mutex::new)) };
        Ok(Self { caller, incoming, calls: Mutex::new(calls.into_iter().map(Some).collect()), thread: Some(thread) })
    }

    pub fn watch(&self) -> &Watch {
        &self.caller.watch
    }

    /// Answers the calls of `topic` on a new thread. An error of `service` ends the instance.
    pub fn serve(
        &self,
        topic: Topic,
        mut service: impl FnMut(&[u8]) -> anyhow::Result<Vec<u8>> + Send + 'static,
    ) -> std::io::Result<()> {
        let (calls, caller) =
            (lock(&self.calls)[topic as usize].take().expect("a topic has one service"), self.caller.clone());
        let answer = move || {
            for (from, request) in calls {
                match service(&request) {
                    Ok(reply) => caller.send((from, kind::REPLY + topic as u8, reply)),
                    Err(error) => return drop(caller.watch.fail(format_args!("cannot answer a call: {error}"))),
                }
            }
        };
        std::thread::Builder::new().name(format!("rank-{topic:?}").to_lowercase()).spawn(answer).map(drop)
    }

    /// Does not wait. The number of steps in flight bounds the queue.
    pub fn send(&self, to: usize, queue: Queue, message: Vec<u8>) {
        self.caller.send((to, kind::QUEUE + queue as u8, message));
    }

    pub fn receive(&self, from: usize, queue: Queue) -> Result<Vec<u8>, Ending> {
        self.watch().check()?;
        self.incoming[&from][queue as usize].recv().map_err(|_| self.caller.disconnected())
    }

    pub fn try_receive(&self, from: usize, queue: Queue) -> Option<Vec<u8>> {
        self.incoming[&from][queue as usize].try_recv().ok()
    }

    pub fn receive_within(&self, from: usize, timeout: Duration) -> Result<Option<Vec<u8>>, Ending> {
        self.watch().check()?;
        match self.incoming[&from][Queue::Data as usize].recv_timeout(timeout) {
            Err(RecvTimeoutError::Disconnected) => Err(self.caller.disconnected()),
            message => Ok(message.ok()),
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        match std::thread::panicking() {
            true => self.watch().fail("it panicked"),
            false => self.watch().end(Ending::Stopped),
        };
        // A panic of the thread has been printed already.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct Link {
    peer: Peer,
    /// `None` until the peer has connected, and after the connection has closed.
    id: Option<PeerId>,
    /// For each queue, then for each topic's replies; empty once the instance has ended.
    queues: Vec<Sender<Vec<u8>>>,
    /// For each topic's calls.
    services: Vec<Sender<Call>>,
    partial: Vec<u8>,
    frames: VecDeque<Vec<u8>>,
    heard: Option<Instant>,
}

impl Link {
    fn failed(&self, problem: impl std::fmt::Display) -> Ending {
        Ending::Failed(format!("{} {problem}", self.peer.name))
    }

    fn on_frame(&mut self, frame: &[u8], state: &State) -> Result<(), Ending> {
        self.heard = Some(Instant::now());
        match frame.split_first() {
            Some((&kind::HEARTBEAT, _)) => {}
            Some((&kind::DRAIN, _)) => state.drain.store(true, Ordering::Release),
            Some((&kind::PART, part)) if self.partial.len() < MAX_MESSAGE_BYTES => self.partial.extend_from_slice(part),
            Some((&kind @ kind::QUEUE..kind::END, part)) => {
                self.partial.extend_from_slice(part);
                let message = std::mem::take(&mut self.partial);
                // A receiver is gone only if this rank is ending.
                if let Some(topic) = kind.checked_sub(kind::CALL) {
                    let _ = self.services[usize::from(topic)].send((self.peer.index, message));
                } else if let Some(queue) = self.queues.get(usize::from(kind - kind::QUEUE)) {
                    let _ = queue.send(message);
                }
            }
            Some((&kind::STOPPED, _)) => return Err(Ending::Stopped),
            Some((&kind::FAILED, reason)) => {
                let reason = String::from_utf8_lossy(&reason[..reason.len().min(MAX_REASON_BYTES)]);
                return Err(Ending::Failed(reason.replace(char::is_control, " ")));
            }
            _ => return Err(self.failed("sent a malformed frame")),
        }
        Ok(())
    }

    fn enqueue(&mut self, kind: u8, message: &[u8]) {
        let (parts, last) = message.split_at(message.len().saturating_sub(1) / FRAME_BYTES * FRAME_BYTES);
        self.frames.extend(parts.chunks(FRAME_BYTES).map(|part| [&[kind::PART], part].concat()));
        self.frames.push_back([&[kind], last].concat());
    }

    fn flush(&mut self, transport: &mut dyn Transport) -> Result<(), Ending> {
        while let Some((id, frame)) = self.id.zip(self.frames.front()) {
            match transport.send(id, frame) {
                Ok(()) => self.frames.pop_front(),
                Err(Error::Full { .. }) => break,
                Err(error) => return Err(self.failed(format_args!("is lost: {error}"))),
            };
        }
        Ok(())
    }
}

struct Worker {
    transport: Box<dyn Transport>,
    greeting: Greeting,
    links: Vec<Link>,
    queue: Receiver<Outgoing>,
    watch: Watch,
    silence: Duration,
}

impl Worker {
    fn run(mut self) {
        let Err(ending) = self.serve();
        let last_frame = match self.watch.end(ending) {
            Ending::Stopped => vec![kind::STOPPED],
            Ending::Failed(reason) => [&[kind::FAILED], reason.as_bytes()].concat(),
        };
        for link in &mut self.links {
            // Dropping the senders wakes the threads that wait for messages.
            (link.queues, link.frames) = (Vec::new(), [last_frame.clone()].into());
        }
        // The instance has ended already, so further errors change nothing.
        let deadline = Instant::now() + LAST_FRAME_TIMEOUT;
        while Instant::now() < deadline && self.links.iter().any(|link| link.id.is_some()) {
            self.links.iter_mut().for_each(|link| drop(link.flush(&mut *self.transport)));
            let _ = (self.poll(), self.transport.wait(Duration::from_millis(10)));
        }
    }

    fn serve(&mut self) -> Result<std::convert::Infallible, Ending> {
        let (started, mut last_beat) = (Instant::now(), Instant::now());
        loop {
            self.watch.check()?;
            let events = self.poll()?;
            for (to, kind, message) in self.queue.try_iter() {
                let link = self.links.iter_mut().find(|link| link.peer.index == to).expect("the ranks have a link");
                link.enqueue(kind, &message);
            }
            if last_beat.elapsed() >= HEARTBEAT {
                self.beat(started, std::mem::replace(&mut last_beat, Instant::now()))?;
            }
            self.links.iter_mut().try_for_each(|link| link.flush(&mut *self.transport))?;
            if events == 0 {
                let is_blocked = self.links.iter().any(|link| !link.frames.is_empty());
                let timeout = if is_blocked { Duration::from_micros(200) } else { HEARTBEAT };
                self.transport.wait(timeout).map_err(|error| self.watch.fail(error))?;
            }
        }
    }

    /// Sends heartbeats, and checks those of the peers.
    fn beat(&mut self, started: Instant, last_beat: Instant) -> Result<(), Ending> {
        // If this process was suspended, the whole job probably was.
        let was_suspended = last_beat.elapsed() > self.silence / 2 + HEARTBEAT;
        match &mut *lock(&self.watch.state.work) {
            Some((begun, ..)) if was_suspended => *begun = Instant::now(),
            Some((begun, limit, name)) if begun.elapsed() > *limit => {
                return Err(Ending::Failed(format!(
                    "{name} has taken more than {limit:.1?} (--step-timeout-ms), so a rank hangs"
                )));
            }
            _ => {}
        }
        let beat = if self.watch.is_drain_requested() { kind::DRAIN } else { kind::HEARTBEAT };
        for link in &mut self.links {
            match link.heard {
                Some(_) if was_suspended => link.heard = Some(Instant::now()),
                Some(heard) if heard.elapsed() > self.silence => {
                    return Err(link.failed(format_args!("has been silent for {:.1?}", self.silence)));
                }
                None if started.elapsed() > CONNECT_TIMEOUT => return Err(link.failed("has not connected")),
                _ => {}
            }
            if link.frames.is_empty() {
                link.frames.push_back(vec![beat]);
            }
        }
        Ok(())
    }

    fn poll(&mut self) -> Result<usize, Ending> {
        let (Self { transport, links, greeting, watch, .. }, mut ending, mut unknown_peers) = (self, None, Vec::new());
        let events = transport.poll(&mut |event| match event {
            Event::Accepted { peer, hello } => {
                let index = greeting.accept(hello);
                match links.iter_mut().find(|link| link.id.is_none() && Some(link.peer.index) == index) {
                    Some(link) => link.id = Some(peer),
                    None => unknown_peers.push(peer),
                }
            }
            Event::Message { peer, payload } => {
                let link = links.iter_mut().find(|link| link.id == Some(peer));
                ending = ending.take().or(link.and_then(|link| link.on_frame(payload, &watch.state).err()));
            }
            Event::Closed { peer, reason } => {
                if let Some(link) = links.iter_mut().find(|link| link.id == Some(peer)) {
                    link.id = None;
                    ending.get_or_insert_with(|| link.failed(format_args!("is lost: {reason}")));
                }
            }
            Event::Connected { .. } | Event::Notified { .. } => {}
        });
        unknown_peers.into_iter().for_each(|peer| transport.disconnect(peer));
        ending.map_or_else(|| events.map_err(|error| watch.fail(error)), Err)
    }
}
