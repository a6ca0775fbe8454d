//! Ordered messages of any size between the ranks of an instance, and the detection of a rank's failure.
//!
//! A thread owns the transport, so that transfers and heartbeats go on while the rank computes. The first failure ends
//! all links: the rank tells its peers why, and the leader, which has a link to every rank, tells the rest.
//!
//! If the ranks use RDMA, these links run over the management network and only watch the ranks, while a
//! [carrier](super::carrier) takes the messages.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_error::Problem;
use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::{Error, PeerId, Transport, Waker};

use super::carrier::Carrier;
use super::formation::{Greeting, Peer};
use super::group::LEADER;
use super::watch::{Ending, State, Watch};
use crate::updates::lock;
use crate::watchdog;

/// Limit on the size of a received message.
pub(super) const MAX_MESSAGE_BYTES: usize = 4 << 30;
const MAX_REASON_BYTES: usize = 2048;
pub(super) const HEARTBEAT: Duration = Duration::from_millis(200);
/// How long a rank may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the last message may take to leave.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a rank waits for the others.
#[derive(Clone, Copy)]
pub struct Patience {
    /// A rank that sends nothing for this long has failed.
    pub silence: Duration,
    /// The longest interruption of an RDMA connection between two ranks that are alive.
    pub pause: Duration,
}

impl Patience {
    /// The pause is about as long as NCCL retries by default: 7 times after 4.3 s.
    pub fn new(silence: Duration) -> Self {
        Self { silence, pause: Duration::from_secs(30) }
    }
}

/// The last byte of a message.
mod kind {
    /// One of the sender's RDMA connections is interrupted.
    pub const INTERRUPTED: u8 = 0;
    /// A follower's work advances, so a leader that waits for it does not hang.
    pub const PROGRESS: u8 = 1;
    pub const FAILED: u8 = 2;
    pub const STOPPED: u8 = 3;
    pub const DRAIN: u8 = 4;
    /// A message for a queue has this kind plus its [`Queue`](super::Queue).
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
    /// Which transport the ranks use. These messages never take the carrier, so later ones may overtake them.
    Choice,
    /// What a prediction head has drafted. It is read before the results of earlier steps that are still in flight.
    Drafts,
}
const QUEUES: usize = 6;

/// The subject of [calls](RankCaller). Each has its own thread, so that a copy of blocks does not delay a loan.
#[derive(Clone, Copy, Debug)]
pub(super) enum Topic {
    Loans,
    Blocks,
    /// Has no service: ranks [post](RankCaller::post) to each other.
    Votes,
}
const TOPICS: usize = 3;

/// The recipient's index in the instance, the kind, and the bytes.
pub(super) type Outgoing = (usize, u8, Vec<u8>);
/// The caller's index and its request.
type Call = (usize, Vec<u8>);
/// By the peer's index.
type Replies = BTreeMap<usize, Receiver<Vec<u8>>>;

/// Makes requests that other ranks answer even while they compute.
#[derive(Clone)]
pub(super) struct RankCaller {
    pub watch: Watch,
    /// The queue of the thread that carries the messages, and its waker.
    outgoing: (Sender<Outgoing>, Waker),
    replies: Arc<[Mutex<Replies>; TOPICS]>,
}

impl RankCaller {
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
        let _ = self.outgoing.0.send(message);
        self.outgoing.1.wake();
    }

    fn disconnected(&self) -> Ending {
        self.watch.fail("the thread of its links has ended")
    }
}

pub(super) struct Links {
    pub caller: RankCaller,
    /// By the peer's index in the instance, and by [`Queue`].
    incoming: BTreeMap<usize, Vec<Receiver<Vec<u8>>>>,
    /// By topic, until it is served.
    calls: Mutex<Vec<Option<Receiver<Call>>>>,
    thread: Option<JoinHandle<()>>,
    carrier: Option<Carrier>,
}

impl Links {
    /// `name` is this rank's. Also returns each peer's inbox, for a [`Carrier`]. The end of the instance does not wake
    /// the threads that wait for replies until those are dropped.
    pub fn start(
        transport: Box<dyn Transport>,
        name: &str,
        greeting: Greeting,
        peers: Vec<Peer>,
        Patience { silence, pause }: Patience,
    ) -> Result<(Self, Vec<Inbox>), Problem> {
        let mut messenger = Messenger::new(transport, MAX_MESSAGE_BYTES).with_heartbeat(HEARTBEAT);
        let watch = Watch::new(name, messenger.waker(), pause);
        let mut links = Vec::new();
        let mut incoming = BTreeMap::new();
        let mut replies = [(); TOPICS].map(|()| BTreeMap::new());
        let (services, calls): (Vec<_>, Vec<_>) = (0..TOPICS).map(|_| channel()).unzip();
        for peer in peers {
            let (queues, mut receivers): (Vec<_>, Vec<_>) = (0..QUEUES + TOPICS).map(|_| channel()).unzip();
            for (replies, receiver) in replies.iter_mut().zip(receivers.split_off(QUEUES)) {
                replies.insert(peer.index, receiver);
            }
            incoming.insert(peer.index, receivers);
            let id = greeting.connect(&peer, |address, hello| messenger.connect(address, hello))?;
            links.push(RankLink { peer, id, inbox: Inbox { queues, services: services.clone() }, is_heard: false });
        }
        let (outgoing, queue) = channel();
        let inboxes = links.iter().map(|link| link.inbox.clone()).collect();
        let outgoing = (outgoing, messenger.waker());
        let worker = Worker { messenger, greeting, links, queue, watch: watch.clone(), silence };
        let thread = std::thread::Builder::new().name("ranks".into()).spawn(move || worker.run());
        let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        let caller = RankCaller { watch, outgoing, replies: Arc::new(replies.map(Mutex::new)) };
        let calls = Mutex::new(calls.into_iter().map(Some).collect());
        Ok((Self { caller, incoming, calls, thread: Some(thread), carrier: None }, inboxes))
    }

    /// Sends all further messages with `carrier`. No [`RankCaller`] may have been cloned yet.
    pub fn switch_to(&mut self, carrier: Carrier) {
        self.caller.outgoing = (carrier.outgoing.clone(), carrier.waker.clone());
        self.carrier = Some(carrier);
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
        let calls = lock(&self.calls)[topic as usize].take().expect("a topic has one service");
        let caller = self.caller.clone();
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
        loop {
            match self.incoming[&from][queue as usize].recv_timeout(HEARTBEAT) {
                Err(RecvTimeoutError::Timeout) if self.watch().state.has_progressed.swap(false, Ordering::Relaxed) => {
                    distkv_compute::progress::note();
                }
                Err(RecvTimeoutError::Timeout) => self.watch().check()?,
                message => return message.map_err(|_| self.caller.disconnected()),
            }
        }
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

struct RankLink {
    peer: Peer,
    /// `None` until the peer has connected, and after the connection has closed.
    id: Option<PeerId>,
    inbox: Inbox,
    /// Its first message has arrived, and from then on it must not be silent.
    is_heard: bool,
}

/// Where the messages of one peer go.
#[derive(Clone)]
pub(super) struct Inbox {
    /// For each queue, then for each topic's replies; empty once the instance has ended.
    queues: Vec<Sender<Vec<u8>>>,
    /// For each topic's calls.
    services: Vec<Sender<Call>>,
}

impl Inbox {
    pub fn deliver(&self, from: &Peer, mut message: Vec<u8>, state: &State) -> Result<(), Ending> {
        match message.pop() {
            Some(kind::INTERRUPTED) => *lock(&state.interrupted) = Some(Instant::now()),
            Some(kind::PROGRESS) => state.has_progressed.store(true, Ordering::Relaxed),
            Some(kind::DRAIN) => state.drain.store(true, Ordering::Release),
            // A receiver is gone only if this rank is ending.
            Some(kind @ kind::CALL..kind::END) => {
                _ = self.services[usize::from(kind - kind::CALL)].send((from.index, message))
            }
            Some(kind @ kind::QUEUE..kind::CALL) => {
                _ = self.queues.get(usize::from(kind - kind::QUEUE)).map(|it| it.send(message))
            }
            Some(kind::STOPPED) => return Err(Ending::Stopped),
            Some(kind::FAILED) => {
                let reason = String::from_utf8_lossy(&message[..message.len().min(MAX_REASON_BYTES)]);
                return Err(Ending::Failed(reason.replace(char::is_control, " ")));
            }
            _ => return Err(from.failed("sent a malformed message")),
        }
        Ok(())
    }
}

struct Worker {
    messenger: Messenger,
    greeting: Greeting,
    links: Vec<RankLink>,
    queue: Receiver<Outgoing>,
    watch: Watch,
    silence: Duration,
}

impl Worker {
    fn run(mut self) {
        let Err(ending) = self.serve();
        self.broadcast(&match self.watch.end(ending) {
            Ending::Stopped => vec![kind::STOPPED],
            Ending::Failed(reason) => [reason.as_bytes(), &[kind::FAILED]].concat(),
        });
        // Dropping the senders wakes the threads that wait for messages.
        self.links.iter_mut().for_each(|link| link.inbox.queues.clear());
        // The instance has ended already, so further errors change nothing.
        let deadline = Instant::now() + LAST_MESSAGE_TIMEOUT;
        while Instant::now() < deadline && self.links.iter().any(|link| link.id.is_some()) {
            _ = self.poll(Duration::from_millis(10));
        }
    }

    fn broadcast(&mut self, message: &[u8]) {
        self.links.iter().filter_map(|link| link.id).for_each(|id| self.messenger.send(id, message.to_vec()));
    }

    fn serve(&mut self) -> Result<std::convert::Infallible, Ending> {
        let started = Instant::now();
        let mut last_beat = Instant::now();
        let mut progress = 0;
        // Each side's first message starts the other's deadline.
        self.broadcast(&[kind::PROGRESS]);
        loop {
            self.watch.check()?;
            // Messages wait in the queue until the ranks that connect to this one have.
            for (to, kind, mut message) in
                self.queue.try_iter().take(if self.links.iter().all(|it| it.id.is_some()) { usize::MAX } else { 0 })
            {
                let link = self.links.iter().find(|link| link.peer.index == to).expect("the ranks have a link");
                message.push(kind);
                self.messenger.send(link.id.expect("all ranks have connected"), message);
            }
            if last_beat.elapsed() >= HEARTBEAT {
                self.check_deadlines(started, std::mem::replace(&mut last_beat, Instant::now()))?;
                let total = watchdog::total_progress();
                if std::mem::replace(&mut progress, total) != total && self.greeting.index != LEADER {
                    let leader = self.links.iter().find(|link| link.peer.index == LEADER).and_then(|link| link.id);
                    if let Some(id) = leader {
                        self.messenger.send(id, vec![kind::PROGRESS]);
                    }
                }
                if self.watch.state.has_interruption.swap(false, Ordering::Relaxed) {
                    self.broadcast(&[kind::INTERRUPTED]);
                }
                if self.watch.is_drain_requested() {
                    self.broadcast(&[kind::DRAIN]);
                }
            }
            self.poll(HEARTBEAT)?;
        }
    }

    fn check_deadlines(&self, started: Instant, last_beat: Instant) -> Result<(), Ending> {
        // If this process was suspended, the whole job probably was.
        if last_beat.elapsed() > self.silence / 2 + 2 * HEARTBEAT {
            self.watch.note_progress();
        }
        self.watch.check_work()?;
        let absent = self.links.iter().find(|link| !link.is_heard && started.elapsed() > CONNECT_TIMEOUT);
        absent.map_or(Ok(()), |link| Err(link.peer.failed("has not connected")))
    }

    /// Returns the first failure.
    fn poll(&mut self, timeout: Duration) -> Result<(), Ending> {
        let events = self.messenger.poll(timeout).map_err(|error| self.watch.fail(error))?;
        let mut result = Ok(());
        events.into_iter().for_each(|(peer, event)| result = result.clone().and(self.on_event(peer, event)));
        result
    }

    fn on_event(&mut self, peer: PeerId, event: Incoming) -> Result<(), Ending> {
        let index = if let Incoming::Accepted(hello) = &event { self.greeting.accept(hello) } else { None };
        let link = self.links.iter_mut().find(|link| link.id.map_or(Some(link.peer.index) == index, |id| id == peer));
        match (event, link) {
            (Incoming::Accepted(_), Some(link)) => self.messenger.send(*link.id.insert(peer), vec![kind::PROGRESS]),
            (Incoming::Message(message), Some(link)) => {
                if !std::mem::replace(&mut link.is_heard, true) {
                    self.messenger.set_patience(peer, self.silence);
                }
                link.inbox.deliver(&link.peer, message, &self.watch.state)?;
            }
            (Incoming::Closed(reason), Some(link)) => {
                link.id = None;
                return Err(match reason {
                    Error::Silent(time) => link.peer.failed(format_args!("has been silent for {time:.1?}")),
                    reason => link.peer.failed(format_args!("is lost: {reason}")),
                });
            }
            (_, None) => self.messenger.close(peer),
        }
        Ok(())
    }
}
