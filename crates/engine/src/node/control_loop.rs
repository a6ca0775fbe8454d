//! The control plane's I/O loop: feeds network events, engine commands and the time to the sans-IO controller, and
//! executes its outputs.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use distkv_cluster::control::controller::{
    Config, ConfigError, ControlAction, Controller, Input, Loan, LocalStats, Note, Report,
};
use distkv_cluster::control::members::Relay;
use distkv_cluster::control::rmanager::RManager;
use distkv_cluster::lane::iteration::with_control_input;
use distkv_fabric::{Address, PeerId, Transport, Waker};
use distkv_kv::leases::Leases;
use distkv_kv::rblock::InstanceId;
use distkv_schedule::block_table::HeldLoan;
use distkv_schedule::interface::{Action, Event};

use super::ClusterView;
use super::datagrams::Datagrams;
use super::polling::Polling;
use crate::engine::{Command, ControlPlane, Failure, GrantedLoan, LatestSlack};
use crate::event::OwnedEvent;

/// Commands to the control loop from the node's other threads.
pub(super) enum NodeCommand {
    Engine(Action),
    /// Passed to the controller as it is.
    Input(Input<'static>),
    /// Clears the cluster's cache. `reply` gets the time that identifies the request: `now_ms`, or later if another
    /// node's clock is ahead.
    ClearCache {
        now_ms: u64,
        reply: Sender<u64>,
    },
    DiskCleared {
        at_ms: u64,
    },
    /// Ends the node's instance, and starts another one or none.
    Replace {
        occupant: Box<Occupant>,
        reply: Sender<Result<(), ConfigError>>,
    },
    Leave,
    /// Stop without notifying peers.
    Vanish,
}

/// Handle for sending commands to the control loop.
#[derive(Clone)]
pub(super) struct NodeLink {
    pub(super) commands: Sender<NodeCommand>,
    pub(super) waker: Waker,
    /// Expiry times of borrowed memory. Shared because the engine checks them mid-step, when it reads no commands.
    pub(super) leases: Leases,
}

impl NodeLink {
    pub(super) fn new(waker: Waker) -> (Self, Receiver<NodeCommand>) {
        let (commands, inbox) = mpsc::channel();
        (Self { commands, waker, leases: Leases::default() }, inbox)
    }

    pub(super) fn send(&self, command: NodeCommand) {
        // Sending fails if the control loop has already stopped.
        if self.commands.send(command).is_ok() {
            self.waker.wake();
        }
    }
}

/// The control loops that get the [`ControlAction::Relay`]s of one.
#[derive(Clone, Default)]
pub(super) struct Relays(Arc<Mutex<Vec<NodeLink>>>);

impl Relays {
    pub(super) fn add(&self, link: NodeLink) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(link);
    }

    fn send(&self, relay: &Relay) {
        for link in &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            link.send(NodeCommand::Input(Input::Relay(relay.clone())));
        }
    }
}

impl ControlPlane for NodeLink {
    fn execute(&mut self, action: Action) {
        self.send(NodeCommand::Engine(action));
    }

    fn report(&mut self, report: Report) {
        self.send(NodeCommand::Input(Input::Report(report)));
    }

    fn creditor_failed(&mut self, failure: Failure) {
        if let Some(input) = failure.input() {
            self.send(NodeCommand::Input(input));
        }
    }

    fn stepped(&mut self) {
        self.send(NodeCommand::Input(Input::Advertise));
    }
}

/// What the control plane gets from an instance, or from a node that has none.
pub(super) struct Occupant {
    pub config: Config,
    pub rmanager: RManager,
    /// With the addresses at which debtors open lanes to it.
    pub host_tier: Option<(RManager, Vec<String>)>,
    pub hooks: Hooks,
}

/// How the control loop and an instance reach each other.
pub(super) struct Hooks {
    pub inbox: Receiver<NodeCommand>,
    pub leases: Leases,
    /// The engine's command queue, if there is an engine.
    pub engine: Option<SyncSender<Command>>,
    /// Queue of the thread that clears the disk tier, if there is one.
    pub clear_disk: Option<Sender<u64>>,
    /// Collects the load statistics that the node publishes to the cluster.
    pub local_stats: Box<dyn FnMut() -> LocalStats + Send>,
}

impl Occupant {
    /// For the first one of a node.
    pub fn into_controller(self) -> Result<(Controller, Hooks), ConfigError> {
        let controller = Controller::new(self.config, self.rmanager, rand::random())?;
        match self.host_tier {
            Some((rmanager, addresses)) => Ok((controller.with_host_tier(rmanager, addresses)?, self.hooks)),
            None => Ok((controller, self.hooks)),
        }
    }
}

struct Creditor {
    host: u64,
    endpoints: Vec<Address>,
}

/// The state of the control plane's I/O loop.
pub(super) struct ControlLoop {
    pub(super) transport: Box<dyn Transport>,
    pub(super) datagrams: Datagrams,
    pub(super) controller: Controller,
    /// The commands of the node.
    pub(super) inbox: Receiver<NodeCommand>,
    pub(super) relays: Relays,
    pub(super) hooks: Hooks,
    pub(super) host: u64,
    pub(super) view: ClusterView,
    /// See [`NodeConfig::is_transient`](super::NodeConfig::is_transient).
    pub(super) is_transient: bool,
}

impl ControlLoop {
    /// Starts the loop's thread. The view contains this node's own row when this returns.
    pub(super) fn start(mut self) -> io::Result<JoinHandle<()>> {
        let mut state = State::new(Instant::now());
        self.feed(Duration::ZERO, &mut state, Input::Tick);
        self.view.publish(Duration::ZERO, &self.controller);
        thread::Builder::new().name("fabric".into()).spawn(move || self.run(state))
    }

    /// Runs until a `Leave` or `Vanish` command.
    fn run(mut self, mut state: State) {
        let start = state.start;
        let mut published = Duration::ZERO;
        let mut reached = (0, 0, false);
        while !state.left {
            self.take_commands(&mut state);
            self.take_events(&mut state);
            for (from, bytes) in self.datagrams.receive() {
                self.feed(start.elapsed(), &mut state, Input::Datagram { from, bytes: &bytes });
            }
            let now = start.elapsed();
            if self.controller.deadline().is_some_and(|d| d <= now) {
                let local_stats = (self.hooks.local_stats)();
                self.feed(now, &mut state, Input::LocalRow(local_stats));
                self.feed(now, &mut state, Input::Tick);
            }
            if state.polling.is_due(now) {
                self.feed(now, &mut state, Input::Advertise);
            }
            // A start and an unload wait for these changes.
            let milestones =
                (self.controller.ledger().len(), self.controller.instances_met(), self.controller.is_drained());
            let publishes = std::mem::replace(&mut reached, milestones) != milestones || now >= published;
            if publishes || !state.polling.rests(now) {
                self.report_memory(now, &mut state);
            }
            if publishes {
                self.view.publish(now, &self.controller);
                published = now + Duration::from_millis(50);
            }
            let until = self.controller.deadline().unwrap_or(now).max(now) - now;
            let pause = until.min(state.polling.pause(now, self.controller.members()));
            let rest = state.polling.long_pause(now).filter(|_| self.controller.can_rest());
            if let Err(error) = self.transport.wait(rest.unwrap_or(pause)) {
                tracing::error!(%error, "the control transport failed; this node is disconnected from the cluster");
                break;
            }
        }
        self.view.publish(start.elapsed(), &self.controller);
    }

    fn take_commands(&mut self, state: &mut State) {
        // An instance's last commands, such as its repayments, precede the node's command that ends it.
        while let Some(command) = self.next_command(state) {
            let now = state.start.elapsed();
            match command {
                NodeCommand::Input(Input::Relay(_) | Input::Residency(_)) => state.polling.note_news(now),
                _ => state.polling.note_activity(now),
            }
            match command {
                NodeCommand::Engine(action) => with_control_input(action, |input| self.feed(now, state, input)),
                NodeCommand::Input(input) => self.feed(now, state, input),
                NodeCommand::ClearCache { now_ms, reply } => {
                    let at_ms = now_ms.max(self.controller.latest_clear().saturating_add(1));
                    self.feed(now, state, Input::ClearCache { at_ms });
                    // Sending fails if the caller has stopped waiting.
                    let _ = reply.send(at_ms);
                }
                NodeCommand::DiskCleared { at_ms } => {
                    // Blocks may have been loaded from the disk while it was being cleared.
                    self.clear_pools();
                    self.feed(now, state, Input::CacheCleared { at_ms });
                }
                NodeCommand::Replace { occupant, reply } => _ = reply.send(self.replace(now, state, *occupant)),
                NodeCommand::Leave => {
                    self.feed(now, state, Input::Leave);
                    state.left = true;
                }
                NodeCommand::Vanish => state.left = true,
            }
        }
    }

    fn next_command(&self, state: &mut State) -> Option<NodeCommand> {
        state.next_of_node = state.next_of_node.take().or_else(|| self.inbox.try_recv().ok());
        self.hooks.inbox.try_recv().ok().or_else(|| state.next_of_node.take())
    }

    fn replace(&mut self, now: Duration, state: &mut State, occupant: Occupant) -> Result<(), ConfigError> {
        let Occupant { config, rmanager, host_tier, hooks } = occupant;
        self.controller.replace_instance(now, config, rmanager, host_tier)?;
        self.hooks = hooks;
        (state.creditors, state.slack, state.lent) = Default::default();
        self.feed(now, state, Input::Tick);
        self.view.publish(now, &self.controller);
        Ok(())
    }

    fn take_events(&mut self, state: &mut State) {
        let mut events = std::mem::take(&mut state.events);
        let polled = self.transport.poll(&mut |event| events.push(event.into()));
        if let Err(error) = polled {
            tracing::error!(%error, "the control transport failed");
        }
        for event in events.drain(..) {
            let now = state.start.elapsed();
            state.polling.note_activity(now);
            match event {
                OwnedEvent::Connected(peer) => {
                    if let Some(address) = state.dialing.remove(&peer.0) {
                        self.feed(now, state, Input::PeerConnected { conn: peer.0, address: &address });
                    }
                }
                OwnedEvent::Accepted(peer, _) => self.feed(now, state, Input::PeerAccepted { conn: peer.0 }),
                OwnedEvent::Message(peer, bytes) => {
                    self.feed(now, state, Input::PeerMessage { conn: peer.0, bytes: &bytes });
                }
                // The control transport exports no memory, so a write notification is a protocol violation.
                OwnedEvent::Notified(peer, _) => {
                    self.transport.disconnect(peer);
                    self.feed(now, state, Input::PeerClosed { conn: peer.0 });
                }
                OwnedEvent::Closed(peer, reason) => match state.dialing.remove(&peer.0) {
                    Some(address) => {
                        tracing::debug!(address, reason, "cannot connect to a member");
                        self.feed(now, state, Input::ConnectFailed { address: &address });
                    }
                    None => self.feed(now, state, Input::PeerClosed { conn: peer.0 }),
                },
            }
        }
        state.events = events;
    }

    fn feed(&mut self, now: Duration, state: &mut State, input: Input<'_>) {
        self.controller.handle(now, input);
        while let Some(output) = self.controller.poll_action() {
            self.execute(now, state, output);
        }
    }

    fn execute(&mut self, now: Duration, state: &mut State, output: ControlAction) {
        match output {
            ControlAction::Datagram { to, bytes } => self.datagrams.send(to, &bytes),
            ControlAction::Relay(relay) => {
                state.polling.note_news(now);
                self.relays.send(&relay);
            }
            ControlAction::Connect { address } => match self.transport.connect(&Address(address.clone()), b"") {
                Ok(peer) => {
                    state.dialing.insert(peer.0, address);
                }
                Err(error) => {
                    tracing::debug!(address, %error, "cannot connect to a member");
                    self.controller.handle(now, Input::ConnectFailed { address: &address });
                }
            },
            ControlAction::Send { conn, bytes } => {
                if let Err(error) = self.transport.send(PeerId(conn), &bytes) {
                    tracing::debug!(conn, %error, "cannot send a control message");
                    self.transport.disconnect(PeerId(conn));
                    self.controller.handle(now, Input::PeerClosed { conn });
                }
            }
            ControlAction::Disconnect { conn } => self.transport.disconnect(PeerId(conn)),
            ControlAction::Granted { request, loans } => {
                let loans = loans.into_iter().map(|loan| self.locate(state, loan)).collect();
                self.send_to_engine(Command::Granted { seq: request, loans });
            }
            ControlAction::Refused { request, reason } => {
                self.send_to_engine(Command::Refused { seq: request, reason: reason.to_string() });
            }
            ControlAction::LeaseUntil { creditor, until } => {
                self.hooks.leases.renew(creditor, state.start + until);
                self.send_to_engine(Command::LeaseUntil { creditor, until: state.start + until });
            }
            ControlAction::CreditorLeaves { creditor } => {
                self.send_to_engine(Command::Scheduler(Event::CreditorLeaves(creditor)))
            }
            ControlAction::Moves(moves) => {
                for planned in &moves {
                    tracing::debug!(?planned, "planned a migration");
                }
                self.send_to_engine(Command::Scheduler(Event::Plan(moves.iter().map(Into::into).collect())));
            }
            ControlAction::LoansLost { loans } => {
                let loans = loans.iter().map(|l| (l.creditor, l.loan)).collect();
                self.send_to_engine(Command::LoansLost { loans });
            }
            ControlAction::CreditorUp { instance, host, endpoints } => {
                let endpoints = endpoints.into_iter().map(Address).collect();
                state.creditors.insert(instance, Creditor { host, endpoints });
            }
            ControlAction::CreditorDown { instance } => {
                state.creditors.remove(&instance);
                self.hooks.leases.forget(instance);
                let reason = "the creditor left the cluster or stopped responding".to_string();
                self.send_to_engine(Command::CreditorLost { creditor: instance, reason });
            }
            ControlAction::ClearCache { at_ms } => {
                tracing::info!("clearing the prefix cache");
                self.clear_pools();
                match &self.hooks.clear_disk {
                    None => self.controller.handle(now, Input::CacheCleared { at_ms }),
                    Some(disk) if disk.send(at_ms).is_ok() => {}
                    Some(_) => tracing::error!("cannot clear the disk tier: the thread for that has panicked"),
                }
            }
            ControlAction::Note(Note::Down(..)) if self.is_transient => {}
            ControlAction::Note(note) => {
                log(&note, |instance| self.view.read(|_, ledger| ledger.name_of(instance.node())))
            }
        }
    }

    fn clear_pools(&self) {
        self.controller.pools().for_each(|pool| pool.cache().clear());
    }

    fn locate(&self, state: &State, loan: Loan) -> GrantedLoan {
        let creditor = state.creditors.get(&loan.creditor);
        let same_host = creditor.is_some_and(|c| c.host == self.host);
        // Shared memory addresses are valid only on the same host.
        let usable = |a: &&Address| same_host || !a.0.starts_with("shm://");
        let addresses = creditor.map_or(&[][..], |c| &c.endpoints).iter().filter(usable).cloned().collect();
        let Loan { creditor, loan, epoch, blocks, pinned_at, .. } = loan;
        let loan = HeldLoan::new(creditor, loan, epoch, blocks, pinned_at);
        GrantedLoan { loan, addresses, same_host }
    }

    /// Notifies the engine of changes in borrowable capacity, and when lent memory is returned.
    fn report_memory(&mut self, now: Duration, state: &mut State) {
        if self.hooks.engine.is_none() {
            return;
        }
        let lent = self.controller.rmanager().withheld();
        if let Some(command) = self.controller.poll_slack(now).and_then(|slack| state.slack.update(slack)) {
            self.send_to_engine(command);
        }
        if lent < state.lent {
            self.send_to_engine(Command::Wake);
        }
        state.lent = lent;
    }

    fn send_to_engine(&self, command: Command) {
        if let Some(engine) = &self.hooks.engine {
            // Sending fails if the engine has already stopped.
            let _ = engine.send(command);
        }
    }
}

struct State {
    /// Origin of the controller's clock.
    start: Instant,
    creditors: BTreeMap<InstanceId, Creditor>,
    dialing: BTreeMap<u64, String>,
    events: Vec<OwnedEvent>,
    /// A node command that waits for the instance's commands.
    next_of_node: Option<NodeCommand>,
    polling: Polling,
    slack: LatestSlack,
    lent: u32,
    left: bool,
}

impl State {
    fn new(start: Instant) -> Self {
        Self {
            start,
            creditors: BTreeMap::new(),
            dialing: BTreeMap::new(),
            events: Vec::new(),
            next_of_node: None,
            polling: Polling::default(),
            slack: LatestSlack::default(),
            lent: 0,
            left: false,
        }
    }
}

fn log(note: &Note, name: impl Fn(&InstanceId) -> String) {
    match note {
        Note::Up(node, address) => tracing::info!(instance = %node, %address, "a member joined"),
        Note::Down(node, host) => tracing::warn!(instance = %node, host, "a member is down"),
        Note::OtherShape(instance) => tracing::warn!(
            member = name(instance),
            "this member and this instance share no cached KV, and one with several ranks lends nothing to the other, \
             because its rBlocks have another shape; compare --tensor-parallel-size, \
             --decode-context-parallel-size and --block-tokens"
        ),
        Note::OtherStages(instance) => tracing::warn!(
            member = name(instance),
            "this member and this instance cannot both lend to each other, because a debtor's stage must not \
             span several of the creditor's; compare --pipeline-parallel-size"
        ),
        Note::Left(node, host) => tracing::info!(instance = %node, host, "a member has left"),
        Note::Rejoined(incarnation) => tracing::warn!(incarnation, "this node was declared dead and has rejoined"),
        Note::DatagramsRejected { from, reason } => {
            tracing::warn!(%from, reason, "ignoring datagrams from another node")
        }
        Note::Dropped { conn, reason } => tracing::warn!(conn, reason, "closed a control connection"),
        Note::ClearRefused(instance) => tracing::warn!(
            member = name(instance),
            "this node keeps its cache although that member has cleared its own, and the two share no cached KV until \
             their caches are cleared together; give both the same --api-key or --no-auth"
        ),
        Note::CreditorRefused(instance, reason) => tracing::debug!(%instance, ?reason, "a creditor refused a loan"),
        Note::CreditorAvoided { creditor, time, reason } => {
            tracing::warn!(
                creditor = name(creditor),
                reason,
                seconds = time.as_secs(),
                "avoiding a creditor that does not work"
            );
        }
        Note::Lapsed { debtor, loan, blocks } => {
            tracing::warn!(debtor = name(debtor), loan = loan.0, blocks, "a loan expired without being repaid");
        }
    }
}
