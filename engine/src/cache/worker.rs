//! The thread that owns one of the service's transports: connects to peers and dispatches their messages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use distkv_fabric::{Address, PeerId, Transport, Waker};

use super::connections::Connections;
use super::cooperative::pull::{Pull, Puller};
use super::cooperative::serve::LayerServer;
use super::fetch::{Fetcher, Part};
use super::serve::Server;
use super::wire::{Hello, Message, Offer};
use super::write_back::PendingOffer;
use super::{Shared, add, lock};
use crate::attention::event::OwnedEvent;
use crate::kv::rblock::InstanceId;
use crate::schedule::cooperative;

/// Longest sleep while writes are in flight, while a deadline is running, and otherwise.
const WRITE_POLL: Duration = Duration::from_micros(200);
const DEADLINE_POLL: Duration = Duration::from_millis(50);
const IDLE_POLL: Duration = Duration::from_secs(5);
/// An outgoing connection is closed after this long without use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// An offer may wait behind those of other nodes, so it gets this multiple of the deadline.
const OFFER_DEADLINES: u32 = 4;

/// Dropping a transfer reports its result.
pub(super) enum Work {
    Fetch(Part),
    Offer(PendingOffer),
    Pull(Pull),
    /// A message for the peer's engine.
    Tell(cooperative::wire::Message),
}

pub(super) struct Task {
    pub peer: InstanceId,
    /// The workers and addresses to try if the current one cannot connect.
    pub routes: VecDeque<(usize, Address)>,
    pub work: Work,
}

pub(super) enum Command {
    Start(Address, Task),
    Send(PeerId, Message),
    /// A copy thread has emptied a slot of a fetch's ring.
    Unloaded {
        fetch: u64,
        slot: usize,
    },
    /// The staging buffer of a peer's request holds the blocks that were `found`.
    Gathered {
        request: u64,
        found: Vec<bool>,
    },
    Stop,
}

#[derive(Clone)]
pub(super) struct Mailbox {
    pub transport: &'static str,
    pub commands: Sender<Command>,
    pub waker: Waker,
}

impl Mailbox {
    /// Drops the command if the worker has ended.
    pub fn post(&self, command: Command) {
        if self.commands.send(command).is_ok() {
            self.waker.wake();
        }
    }
}

/// A connection that this node has opened.
struct Outgoing {
    instance: InstanceId,
    /// The tasks that wait for the connection; `None` once it is established.
    waiting: Option<Vec<Task>>,
    /// The offer that awaits its reply, with its id.
    offer: Option<(u64, PendingOffer)>,
    last_activity: Instant,
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    index: usize,
    connections: Connections,
    outgoing: BTreeMap<PeerId, Outgoing>,
    fetcher: Fetcher,
    server: Server,
    puller: Puller,
    layer_server: LayerServer,
    last_offer: u64,
}

impl Worker {
    pub fn new(shared: Arc<Shared>, index: usize, transport: Box<dyn Transport>) -> Self {
        let mailbox = shared.workers[index].clone();
        Self {
            fetcher: Fetcher::new(shared.clone(), mailbox.clone()),
            server: Server::new(shared.clone(), mailbox),
            puller: Puller::new(shared.clone()),
            layer_server: LayerServer::new(shared.clone()),
            shared,
            index,
            connections: Connections::new(transport),
            outgoing: BTreeMap::new(),
            last_offer: 0,
        }
    }

    pub fn run(mut self, commands: &Receiver<Command>) {
        if let Err(error) = self.run_until_stopped(commands) {
            let transport = self.connections.transport.name();
            tracing::error!(%error, transport, "a transport failed; no cached blocks are shared over it");
        }
    }

    fn run_until_stopped(&mut self, commands: &Receiver<Command>) -> distkv_fabric::Result<()> {
        let mut events = Vec::new();
        loop {
            self.connections.transport.poll(&mut |event| events.push(OwnedEvent::from(event)))?;
            let mut busy = !events.is_empty();
            events.drain(..).for_each(|event| self.handle_event(event));
            // A poll may consume a wake-up, so the commands are read after it.
            for command in commands.try_iter() {
                match command {
                    Command::Start(address, task) => self.start(&address, task),
                    Command::Send(peer, message) => self.connections.send(peer, &message),
                    Command::Unloaded { fetch, slot } => self.fetcher.handle_unloaded(fetch, slot),
                    Command::Gathered { request, found } => self.server.handle_gathered(request, found),
                    Command::Stop => return Ok(()),
                }
            }
            self.fetcher.advance(&mut self.connections);
            busy |= self.server.advance(&mut self.connections);
            self.puller.advance(&mut self.connections);
            busy |= self.layer_server.advance(&mut self.connections);
            self.expire();
            while let Some((peer, reason)) = self.connections.failed.pop() {
                self.handle_closed(peer, &reason, true);
                busy = true;
            }
            if !busy {
                let timeout = self.longest_sleep();
                self.connections.transport.wait(timeout)?;
            }
        }
    }

    fn longest_sleep(&self) -> Duration {
        let awaits_peer = |outgoing: &Outgoing| outgoing.waiting.is_some() || outgoing.offer.is_some();
        if self.server.is_writing() || self.layer_server.is_writing() {
            WRITE_POLL
        } else if !self.fetcher.is_idle() || !self.puller.is_idle() || self.outgoing.values().any(awaits_peer) {
            DEADLINE_POLL
        } else {
            IDLE_POLL
        }
    }

    fn start(&mut self, address: &Address, task: Task) {
        let known = self.outgoing.iter_mut().find(|(_, outgoing)| outgoing.instance == task.peer);
        match known.map(|(&peer, outgoing)| (peer, outgoing.waiting.as_mut())) {
            Some((_, Some(waiting))) => waiting.push(task),
            Some((peer, None)) => self.begin(peer, task.work),
            None => {
                match self.connections.transport.connect(address, &Hello { instance: self.shared.instance }.encode()) {
                    Ok(peer) => {
                        let (instance, waiting, last_activity) = (task.peer, Some(vec![task]), Instant::now());
                        self.connections.add(peer);
                        self.outgoing.insert(peer, Outgoing { instance, waiting, offer: None, last_activity });
                    }
                    Err(error) => {
                        self.note_failure(Some(task.peer), &error.to_string());
                        self.shared.forward(task);
                    }
                }
            }
        }
    }

    /// Starts work on an established connection.
    fn begin(&mut self, peer: PeerId, work: Work) {
        let Some(outgoing) = self.outgoing.get_mut(&peer) else { return };
        outgoing.last_activity = Instant::now();
        match work {
            Work::Fetch(part) => self.fetcher.handle_load(peer, part),
            Work::Pull(pull) => self.puller.start(&mut self.connections, peer, pull),
            Work::Tell(message) => self.connections.send(peer, &Message::Ring(message)),
            Work::Offer(pending) => {
                self.last_offer += 1;
                let (names, draining) = (pending.offer.names.clone(), pending.offer.draining);
                let offer = Offer { id: self.last_offer, scope: pending.scope, draining, names };
                self.connections.send(peer, &Message::Offer(offer));
                outgoing.offer = Some((self.last_offer, pending));
            }
        }
    }

    fn handle_event(&mut self, event: OwnedEvent) {
        let peer = event.peer();
        let handled = match event {
            OwnedEvent::Accepted(_, hello) => {
                self.connections.add(peer);
                Hello::decode(&hello).map(|hello| tracing::debug!(peer = %hello.instance, "a cache connection is open"))
            }
            .map_err(|error| error.to_string()),
            _ if !self.connections.is_open(peer) => Ok(()),
            OwnedEvent::Connected(_) => {
                let waiting = self.outgoing.get_mut(&peer).and_then(|outgoing| outgoing.waiting.take());
                waiting.into_iter().flatten().for_each(|task| self.begin(peer, task.work));
                Ok(())
            }
            OwnedEvent::Message(_, bytes) => match Message::decode(&bytes) {
                Ok(message) => self.handle_message(peer, message).map_err(String::from),
                Err(error) => Err(error.to_string()),
            },
            OwnedEvent::Notified(..) => Err("an unexpected notification".into()),
            OwnedEvent::Closed(_, reason) => {
                self.connections.close(peer);
                let is_connecting = self.outgoing.get(&peer).is_some_and(|outgoing| outgoing.waiting.is_some());
                self.handle_closed(peer, &reason, is_connecting || self.fetcher.uses(peer) || self.puller.uses(peer));
                Ok(())
            }
        };
        if let Err(reason) = handled {
            self.connections.fail(peer, reason);
        }
    }

    /// An error is a protocol violation.
    fn handle_message(&mut self, peer: PeerId, message: Message) -> Result<(), &'static str> {
        if let Some(outgoing) = self.outgoing.get_mut(&peer) {
            outgoing.last_activity = Instant::now();
        }
        match message {
            Message::Get(get) => self.server.handle_get(peer, get)?,
            Message::Found { id, scope, found } => self.fetcher.handle_found(peer, id, scope, found)?,
            Message::Offer(offer) => self.fetcher.handle_offer(peer, offer),
            Message::GetLayer(get) => self.layer_server.handle_get(peer, get)?,
            Message::FoundLayer { id, found } => self.puller.handle_reply(peer, id, found)?,
            // A node without an engine is never invited.
            Message::Ring(message) => lock(&self.shared.member.listener).as_ref().map_or((), |tell| tell(message)),
            Message::Stored { id, stored } => {
                let outgoing = self.outgoing.get_mut(&peer).ok_or("a reply without an offer")?;
                // Any other id belongs to an offer that has timed out.
                if let Some((_, pending)) = outgoing.offer.take_if(|(expected, _)| *expected == id) {
                    pending.finish(stored);
                }
            }
        }
        Ok(())
    }

    fn handle_closed(&mut self, peer: PeerId, reason: &str, is_failure: bool) {
        let outgoing = self.outgoing.remove(&peer);
        if is_failure {
            self.note_failure(outgoing.as_ref().map(|outgoing| outgoing.instance), reason);
        }
        self.fetcher.handle_closed(&mut self.connections, peer);
        self.puller.handle_closed(&mut self.connections, peer);
        outgoing.and_then(|outgoing| outgoing.waiting).into_iter().flatten().for_each(|task| self.shared.forward(task));
    }

    fn note_failure(&self, peer: Option<InstanceId>, reason: &str) {
        tracing::info!(?peer, transport = self.connections.transport.name(), reason, "a cache connection failed");
        add(&self.shared.counters.failed_connections, 1);
        lock(&self.shared.failures).extend(peer.map(|peer| ((peer, self.index), Instant::now())));
    }

    /// Ends connection attempts and offers that have timed out, and closes connections that are idle or whose peer has
    /// been declared dead.
    fn expire(&mut self) {
        let (now, deadline) = (Instant::now(), self.shared.deadline);
        self.outgoing.retain(|&peer, outgoing| {
            let silence = now.saturating_duration_since(outgoing.last_activity);
            let is_awaited = outgoing.waiting.is_some() || outgoing.offer.is_some() || self.fetcher.uses(peer);
            let is_dead = || self.shared.directory.read().ledger.get(outgoing.instance).is_none();
            if (is_awaited || self.puller.uses(peer)) && is_dead() {
                self.connections.fail(peer, "the peer was declared dead");
            } else if outgoing.waiting.is_some() && silence > deadline {
                self.connections.fail(peer, "connecting timed out");
            }
            outgoing.offer.take_if(|_| silence > deadline.saturating_mul(OFFER_DEADLINES));
            silence < IDLE_TIMEOUT || is_awaited || !self.connections.close(peer)
        });
    }
}
