//! The thread that feeds calls, the ledger and the engine's results to the [`Replica`], and executes its outputs. Whatever
//! can take long is a [task](super::tasks).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel};
use std::time::{Duration, Instant};

use distkv_cluster::control::row::{UpdateGroup, UpdateRow};
use distkv_cluster::updates::state::{Hash, Key, State, Value, short_hash};
use distkv_cluster::updates::{Change, Input, Replica, Serving, UpdateAction};
use distkv_error::Problem;
use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::{Address, Error, PeerId, Transport, Waker};
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use distkv_model::adapter::Adapter;
use tokio::sync::{oneshot, watch};

use super::handle::{Snapshot, Updates};
use super::tasks::Tasks;
use super::wire::{CallId, Codec, Envelope, MAX_CALL_BYTES, UpdateQuery};
use crate::engine::{self, Update};
use crate::node::{ClusterView, Instance, NodeConfig};
use crate::parallel::reload::{Outcome, Task};
use crate::updates::{AdapterStore, Fit, InitialAdapter, KeptAdapters, Result, UpdateConfig};
use crate::watchdog;

/// A call fails if it makes no progress for this long.
const CALL_PATIENCE: Duration = Duration::from_secs(5);
/// The interval at which the ledger and the watchdog are read.
const TICK: Duration = Duration::from_millis(100);

type Reply = distkv_fabric::Result<Vec<u8>>;

pub(super) enum Command {
    Input(Input),
    /// The node has found its cluster.
    Join,
    /// The adapter is the one that the change names.
    Propose(Box<Change>, Option<Arc<Adapter>>, Sender<Result<String>>),
    /// The sender is dropped when the snapshot has the state.
    Restore(State, Vec<Arc<Adapter>>, oneshot::Sender<()>),
    /// Asks one member for an adapter.
    Ask(InstanceId, CallId, AdapterId, Sender<Reply>),
    Fetched(AdapterId, Result<Arc<Adapter>>),
    Reply(PeerId, Vec<u8>),
}

#[derive(Clone)]
pub(super) struct Inbox(Sender<Command>, Waker);

impl Inbox {
    /// If the worker has ended, dropping the command ends the wait for its result.
    pub fn send(&self, command: Command) {
        _ = self.0.send(command);
        self.1.wake();
    }
}

/// Who waits for the reply to a call.
enum Caller {
    /// With the call's id and serial.
    Replica(InstanceId, CallId, u64),
    Thread(Sender<Reply>),
}

/// A worker whose node does not run yet.
pub(in crate::node) struct Start {
    pub group: UpdateGroup,
    pub snapshots: watch::Sender<Snapshot>,
    config: UpdateConfig,
    transport: Box<dyn Transport>,
    codec: Codec,
    /// Set if the node takes weights.
    fit: Option<Arc<Fit>>,
    /// The hash of the weights that the node has started with.
    hash: Hash,
    store: AdapterStore,
    kept: Option<KeptAdapters>,
}

impl Start {
    pub(super) fn new(
        config: UpdateConfig,
        group: UpdateGroup,
        transport: Box<dyn Transport>,
        codec: Codec,
        fit: Option<Arc<Fit>>,
        hash: Hash,
        store: AdapterStore,
        node: &NodeConfig,
    ) -> Self {
        let snapshots = watch::Sender::default();
        let kept = node.kept_adapters.clone();
        Self { group, snapshots, config, transport, codec, fit, hash, store, kept }
    }

    /// Starts the thread.
    pub fn finish(self, node: &mut Instance, engine: SyncSender<engine::Command>) -> std::io::Result<Updates> {
        let Self { group, snapshots, mut config, transport, codec, fit, hash, store, kept } = self;
        let messenger = Messenger::new(transport, MAX_CALL_BYTES);
        let (sender, commands) = channel();
        let inbox = Inbox(sender, messenger.waker());
        let initial = std::mem::take(&mut config.initial_adapters);
        let path = config.checkpoint.as_ref().map(|it| it.path.display().to_string()).unwrap_or_default();
        let targets = config.adapters.as_ref().map(|reader| reader.targets().clone());
        let updates = Updates {
            config: Arc::new(config),
            store: store.clone(),
            snapshots: snapshots.subscribe(),
            inbox: inbox.clone(),
            group: group.id,
            initial: initial.iter().map(|it| (it.name.clone(), it.path.clone(), it.adapter.id())).collect(),
        };
        node.threads.wakers.push(messenger.waker());
        let mut worker = Worker {
            replica: Replica::new(node.id, path, hash),
            start: Instant::now(),
            own: node.id,
            group: group.id,
            view: node.view().clone(),
            messenger,
            tasks: Tasks {
                inbox,
                engine,
                requests: node.handle().cloned(),
                codec,
                fit,
                targets,
                group: group.id,
                kept,
            },
            store,
            initial,
            adapters: BTreeMap::new(),
            addresses: BTreeMap::new(),
            calls: BTreeMap::new(),
            proposals: BTreeMap::new(),
            snapshots,
            has_warned: false,
        };
        worker.execute();
        let stop = node.threads.stop.clone();
        node.threads
            .handles
            .push(std::thread::Builder::new().name("updates".into()).spawn(move || worker.run(&commands, &stop))?);
        Ok(updates)
    }
}

struct Worker {
    replica: Replica,
    /// Origin of the replica's clock.
    start: Instant,
    own: InstanceId,
    group: u64,
    view: ClusterView,
    messenger: Messenger,
    tasks: Tasks,
    store: AdapterStore,
    initial: Vec<InitialAdapter>,
    adapters: BTreeMap<AdapterId, Arc<Adapter>>,
    addresses: BTreeMap<InstanceId, Address>,
    calls: BTreeMap<PeerId, Caller>,
    proposals: BTreeMap<u64, Sender<Result<String>>>,
    snapshots: watch::Sender<Snapshot>,
    has_warned: bool,
}

impl Worker {
    fn run(mut self, commands: &Receiver<Command>, stop: &AtomicBool) {
        let mut stalled = None;
        while !stop.load(Ordering::Acquire) {
            let timeout = self.replica.deadline().map_or(TICK, |at| at.saturating_sub(self.start.elapsed()).min(TICK));
            let events = match self.messenger.poll(timeout) {
                Ok(events) => events,
                Err(error) => return tracing::error!(%error, "cannot exchange updates any more"),
            };
            if std::mem::replace(&mut stalled, watchdog::stalled()) != stalled {
                self.feed(Input::Stalled(stalled.clone()));
            }
            self.read_ledger();
            events.into_iter().for_each(|(peer, event)| self.on_event(peer, event));
            commands.try_iter().for_each(|command| self.on_command(command));
            self.execute();
        }
    }

    fn feed(&mut self, input: Input) {
        self.replica.handle(self.start.elapsed(), input);
    }

    fn read_ledger(&mut self) {
        let members: Vec<_> = self.view.read(|own, ledger| {
            let others = ledger.rows().filter(|row| row.instance != own);
            let members =
                others.filter_map(|row| Some((row, row.profile.updates.as_ref().filter(|it| it.id == self.group)?)));
            members.map(|(row, group)| (row.instance, group.address.clone(), row.updates.unwrap_or_default())).collect()
        });
        let own = self.snapshots.borrow().row;
        let differs =
            |row: &UpdateRow| row.known == own.known && row.weights.zip(own.weights).is_some_and(|(a, b)| a != b);
        let is_initial = self.replica.state().get(&Key::Weights).target().value == Value::None;
        if is_initial && members.iter().any(|(.., row)| differs(row)) && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(
                "another instance of this model has started with other weights, and the next update will replace both; \
                 give different models different names with --served-model-name"
            );
        }
        self.feed(Input::Members(members.iter().map(|(member, _, row)| (*member, row.known)).collect()));
        self.addresses = members.into_iter().map(|(member, address, _)| (member, Address(address))).collect();
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Input(input) => self.feed(input),
            Command::Join => {
                let named =
                    |it: &InitialAdapter| (it.name.clone(), super::handle::entry_of(&it.adapter, it.path.clone()));
                self.feed(Input::Joined(self.initial.iter().map(named).collect()));
            }
            Command::Propose(change, adapter, result) => {
                let id = rand::random();
                self.proposals.insert(id, result);
                if let Some(adapter) = adapter {
                    self.hold(adapter);
                }
                self.feed(Input::Propose(id, change));
            }
            Command::Restore(state, adapters, _done) => {
                self.replica.restore(self.start.elapsed(), state, adapters.iter().map(|adapter| adapter.id()));
                adapters.into_iter().for_each(|adapter| self.hold(adapter));
                self.execute();
            }
            Command::Ask(to, id, adapter, reply) => {
                self.call(to, id, UpdateQuery::Adapter(adapter), Caller::Thread(reply))
            }
            Command::Fetched(id, result) => {
                let result = result.map(|adapter| self.hold(adapter));
                self.feed(Input::Fetched(id, result));
            }
            Command::Reply(peer, reply) => self.messenger.send(peer, reply),
        }
    }

    fn hold(&mut self, adapter: Arc<Adapter>) {
        self.adapters.insert(adapter.id(), self.store.insert(adapter));
    }

    fn call(&mut self, to: InstanceId, id: CallId, request: UpdateQuery, caller: Caller) {
        let limit = MAX_CALL_BYTES + self.tasks.targets.as_ref().map_or(0, |targets| targets.max_bytes());
        let call = self.tasks.codec.seal_call(&Envelope { id, from: self.own, to, request });
        let address = self.addresses.get(&to).ok_or(Error::PeerGone);
        match address.and_then(|address| self.messenger.call(address, call, limit, CALL_PATIENCE)) {
            Ok(peer) => drop(self.calls.insert(peer, caller)),
            Err(error) => self.end_call(caller, Err(error)),
        }
    }

    fn end_call(&mut self, caller: Caller, reply: Reply) {
        match caller {
            Caller::Thread(sender) => _ = sender.send(reply),
            Caller::Replica(from, id, serial) => {
                let plain = reply
                    .map_err(|error| Problem(error.to_string()))
                    .and_then(|it| self.tasks.codec.open_reply(id, &it));
                let report =
                    plain.and_then(|plain| distkv_codec::decode(&plain).map_err(|error| Problem(error.to_string())));
                self.feed(Input::Reply(from, serial, report));
            }
        }
    }

    fn on_event(&mut self, peer: PeerId, event: Incoming) {
        match (event, self.calls.remove(&peer)) {
            (Incoming::Accepted(_), _) => self.messenger.set_patience(peer, CALL_PATIENCE),
            (Incoming::Message(call), None) => self.answer(peer, &call),
            (Incoming::Message(reply), Some(caller)) => {
                self.messenger.close(peer);
                self.end_call(caller, Ok(reply));
            }
            (Incoming::Closed(error), caller) => {
                if let Some(it) = caller {
                    self.end_call(it, Err(error.clone()));
                }
            }
        }
    }

    fn answer(&mut self, peer: PeerId, sealed: &[u8]) {
        let Tasks { codec, .. } = self.tasks;
        let envelope = codec.open_call(sealed).inspect_err(|problem| tracing::warn!(%problem, "refused an update"));
        match envelope.ok().filter(|envelope| envelope.to == self.own) {
            // It leaves with the next poll, after the outputs have been executed.
            Some(Envelope { id, from, request: UpdateQuery::Report(call), .. }) => {
                let report = self.replica.answer(self.start.elapsed(), from, call);
                self.messenger.send(peer, codec.seal_reply(id, &distkv_codec::to_vec(&report)));
            }
            Some(Envelope { id, request: UpdateQuery::Adapter(adapter), .. }) => {
                let adapter = self.store.get(adapter);
                let reply =
                    move |_: &Tasks| Ok(codec.seal_reply(id, &adapter.map(|it| it.encode()).unwrap_or_default()));
                self.tasks.spawn(reply, move |reply| Some(Command::Reply(peer, reply.unwrap_or_default())));
            }
            None => self.messenger.close(peer),
        }
    }

    /// The engine learns of a change before the server can see it, and the server before the call for it returns.
    fn execute(&mut self) {
        let mut results = Vec::new();
        while let Some(output) = self.replica.poll_action() {
            let tasks = &self.tasks;
            let inbox = self.tasks.inbox.clone();
            match output {
                UpdateAction::Call(to, call) => {
                    let id = rand::random();
                    let caller = Caller::Replica(to, id, call.serial);
                    self.call(to, id, UpdateQuery::Report(call), caller);
                }
                UpdateAction::Done(id, result) => {
                    results.extend(self.proposals.remove(&id).map(|caller| (caller, result)))
                }
                UpdateAction::Check(path) => {
                    let checked = path.clone();
                    tasks.spawn(
                        |it| it.check(path),
                        move |result| Some(Command::Input(Input::Checked(checked.clone(), result.transpose()?))),
                    );
                }
                UpdateAction::Fetch(id, holders) => {
                    tasks.spawn(move |it| it.fetch(id, holders), move |it| Some(Command::Fetched(id, it)))
                }
                UpdateAction::Load(load) => {
                    let report = move |outcome: Result<Outcome>| {
                        inbox.send(Command::Input(Input::Loaded(outcome.map(|it| it.hash))))
                    };
                    tasks.tell(Update::Reload(Task::Load(load), Box::new(report)));
                }
                UpdateAction::Keep => tasks.tell(Update::Reload(Task::Keep, Box::new(drop))),
                UpdateAction::Serve(serving) => {
                    if let Serving::Refuse(cause) = &serving {
                        tracing::error!(cause, "this node takes no requests until it has the cluster's weights");
                    }
                    tasks.tell(Update::Serve(serving));
                }
                UpdateAction::Pause(None) => tasks.tell(Update::Resume),
                UpdateAction::Pause(Some(mode)) => {
                    tasks.tell(Update::Pause(mode, Box::new(move || inbox.send(Command::Input(Input::Quiet)))))
                }
            }
        }
        self.publish();
        results.into_iter().for_each(|(caller, result)| _ = caller.send(result));
    }

    fn publish(&mut self) {
        if self.replica.has_joined() {
            std::mem::take(&mut self.initial).into_iter().for_each(|initial| self.hold(initial.adapter));
        }
        let Self { replica, adapters, snapshots, .. } = self;
        adapters.retain(|id, _| replica.adapters().contains(id));
        snapshots.send_modify(|snapshot| {
            if snapshot.row.known != replica.digest() {
                snapshot.state = Arc::new(replica.state().clone());
            }
            if !snapshot.adapters.keys().eq(adapters.keys()) {
                snapshot.adapters = adapters.clone();
            }
            if let Serving::Version(version) = replica.serving() {
                snapshot.version.clone_from(version);
            }
            snapshot.serving = Some(replica.serving().clone());
            snapshot.pending = replica.pending();
            snapshot.has_joined = replica.has_joined();
            let known = replica.digest();
            let weights = replica.weights().as_ref().map(short_hash);
            snapshot.row = UpdateRow { known, is_applied: snapshot.pending.is_empty(), weights };
        });
    }
}
