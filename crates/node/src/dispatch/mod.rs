//! Drives the [state machines](distkv_cluster::dispatch) of the request path, and does their I/O.
//!
//! A handler submits each choice of a valid request as a `task`, and reads its output from a `choice`. This file feeds
//! the node's dispatcher and carries out its actions. `link` has both ends of a link: the one to a node's own runner
//! stays in the process, and the others are [channels](crate::peer). `run` takes an offer into the engine, and `work`
//! defines what the messages contain.

mod choice;
pub mod held;
mod link;
mod run;
mod stats;
mod task;
pub mod work;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

pub use choice::{Choice, MIN_BUFFER_BYTES};
use choice::{ChoiceClient, Delivery};
use distkv_cluster::dispatch::message::{IngressMessage, RunnerOutput};
use distkv_cluster::dispatch::{DispatchAction, DispatchEvent, DispatchJob, Dispatcher, RequestId};
use distkv_kv::rblock::NodeId;
pub use link::serve_link;
pub use stats::RequestStats;
pub(crate) use stats::register;
use task::DispatchedWork;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use work::TokenizedRequest;

use crate::node::Node;
use crate::peer::Membership;

/// The node's dispatcher, with its clients and its links.
pub struct DispatchDriver {
    inner: Mutex<Inner>,
    /// Origin of the state machines' clock.
    start: Instant,
    /// Wakes the timer if a timeout is due sooner than it expects.
    sooner: Notify,
    runtime: OnceLock<Handle>,
}

struct Inner {
    dispatcher: Dispatcher<DispatchedWork>,
    clients: HashMap<RequestId, ChoiceClient>,
    links: BTreeMap<NodeId, Link>,
    /// The latest ID of a request or a link.
    last_id: u64,
    /// The timeout that the timer waits for.
    timeout: Option<Duration>,
}

struct Link {
    id: u64,
    messages: mpsc::UnboundedSender<IngressMessage<Arc<TokenizedRequest>>>,
    task: AbortHandle,
}

impl DispatchDriver {
    pub fn new(member: &Membership) -> Self {
        let dispatcher = Dispatcher::new(member.directory.clone());
        let inner = Mutex::new(Inner {
            dispatcher,
            clients: Default::default(),
            links: Default::default(),
            last_id: 0,
            timeout: None,
        });
        Self { inner, start: Instant::now(), sooner: Notify::new(), runtime: OnceLock::new() }
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn held(&self) -> usize {
        self.lock().dispatcher.held()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts the dispatcher's timer on the current runtime, where its links will run too.
pub fn start(state: &Arc<Node>) {
    let state = state.clone();
    state.ingress.runtime.get_or_init(Handle::current);
    tokio::spawn(async move {
        let ingress = &state.ingress;
        loop {
            let timeout = {
                let mut inner = ingress.lock();
                if inner.dispatcher.poll_timeout().is_some_and(|timeout| timeout <= ingress.now()) {
                    inner.handle(&state, None, DispatchEvent::Timeout);
                }
                inner.timeout = inner.dispatcher.poll_timeout();
                inner.timeout
            };
            match timeout {
                Some(at) => _ = tokio::time::timeout_at((ingress.start + at).into(), ingress.sooner.notified()).await,
                None => ingress.sooner.notified().await,
            }
        }
    });
}

fn submit(state: &Arc<Node>, job: DispatchJob<DispatchedWork>, client: ChoiceClient) -> RequestId {
    state.residence.complete_wake();
    let mut inner = state.ingress.lock();
    inner.last_id += 1;
    let id = inner.last_id;
    inner.clients.insert(id, client);
    inner.handle(state, None, DispatchEvent::Submit(id, job));
    id
}

/// For an event of a client.
fn feed(state: &Arc<Node>, event: DispatchEvent<DispatchedWork>) {
    state.ingress.lock().handle(state, None, event);
}

/// For an event of the link `id` to `node`. It is dropped if the dispatcher has closed that link meanwhile.
fn feed_from(state: &Arc<Node>, node: NodeId, id: u64, event: DispatchEvent<DispatchedWork>) {
    let mut inner = state.ingress.lock();
    if inner.links.get(&node).is_some_and(|link| link.id == id) {
        inner.handle(state, Some(node), event);
    }
}

impl Inner {
    fn handle(&mut self, state: &Arc<Node>, sender: Option<NodeId>, event: DispatchEvent<DispatchedWork>) {
        match &event {
            DispatchEvent::Cancel(id, _) => drop(self.clients.remove(id)),
            DispatchEvent::Closed(node, _) => drop(self.links.remove(node)),
            _ => {}
        }
        // The clock is read under the lock, so that it never runs backward.
        let now = state.ingress.now();
        self.dispatcher.handle(now, event, &**state);
        while let Some(action) = self.dispatcher.poll_action() {
            let (id, delivery) = match action {
                DispatchAction::Accepted(id, source) => (id, Delivery::Accepted(source.into())),
                DispatchAction::Deliver(id, output) => (id, Delivery::Output(output)),
                DispatchAction::Fail(id, failure) => (id, Delivery::Failed(failure)),
                DispatchAction::Send(node, message) => {
                    self.send(state, node, message.map(|task| task.work));
                    continue;
                }
                DispatchAction::Disconnect(node) => {
                    if let Some(link) = self.links.remove(&node) {
                        link.task.abort();
                    }
                    continue;
                }
                DispatchAction::Note(id, note) => {
                    let client = self.clients.get_mut(&id);
                    state.requests.note(client.as_ref().map_or("", |it| &it.record.id), note, &state.member);
                    client.into_iter().for_each(|client| client.knows_runner = false);
                    continue;
                }
            };
            self.record(state, sender, id, &delivery);
            let is_last = delivery.is_last();
            if self.clients.get(&id).is_some_and(|client| client.fills_with(delivery)) {
                self.dispatcher.handle(now, DispatchEvent::Full(id), &**state);
            }
            if is_last {
                self.clients.remove(&id);
            }
        }
        if self.dispatcher.poll_timeout().is_some_and(|due| self.timeout.is_none_or(|expected| due < expected)) {
            self.timeout = self.dispatcher.poll_timeout();
            state.ingress.sooner.notify_one();
        }
    }

    fn record(&mut self, state: &Node, sender: Option<NodeId>, id: RequestId, delivery: &Delivery) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        if let Delivery::Output(RunnerOutput::Started { .. }) = delivery {
            client.record.started();
            // It may have moved since it was accepted.
            client.knows_runner = false;
        }
        // If one frame has had all of its outputs, the dispatcher has forgotten the request already.
        if !client.knows_runner
            && let Some(node) = self.dispatcher.offer_of(id).map(|(node, _)| node).or(sender)
        {
            client.record.set_runner(state.member.name_of(node));
            client.knows_runner = true;
        }
    }

    fn send(&mut self, state: &Arc<Node>, node: NodeId, message: IngressMessage<Arc<TokenizedRequest>>) {
        let link = self.links.entry(node).or_insert_with(|| {
            self.last_id += 1;
            let (messages, outbox) = mpsc::unbounded_channel();
            let id = self.last_id;
            let runtime = state.ingress.runtime.get().expect("the server has started");
            Link { id, messages, task: runtime.spawn(link::open(state.clone(), node, id, outbox)).abort_handle() }
        });
        // A link that has ended is about to report that.
        _ = link.messages.send(message);
    }
}
