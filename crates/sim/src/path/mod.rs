//! A simulated node's request path: the real [`Dispatcher`], and a real [`Runner`] for each link. Links between nodes
//! carry encoded messages over the simulated network.

mod lifecycle;
mod view;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distkv_cluster::dispatch::message::{
    IngressMessage, OfferId, OfferRefusal, RequestOffer, RunnerFrame, RunnerOutput, WeightsSource,
};
use distkv_cluster::dispatch::{
    Circumstances, Cluster, DispatchAction, DispatchEvent, Dispatcher, Loss, Payload, RunProgress, Runner, RunnerAction,
};
use distkv_cluster::residency::{self, Input};
use distkv_cluster::updates::message::UpdateError;
use distkv_cluster::updates::state::{Key, Value};
use distkv_error::Problem;
use distkv_kv::name::BlockName;
use distkv_kv::rblock::NodeId;
use distkv_schedule::failure::Rejected;
use distkv_schedule::sequence::SeqId;
use serde::{Deserialize, Serialize};

use self::lifecycle::{Decision, NodeActivity};
use self::view::View;
use crate::config::Config;
use crate::instance::{self, Instance, SimAction, slot_of_node};
use crate::network::{Arrival, Port, Slot};
use crate::updates::Updates;

pub use self::lifecycle::{Change, Lifecycle, LoadFault};

/// Marks the connection attempts of links.
const LINK_ASK: u64 = 1 << 61;
/// Stands for the link from a node to itself.
const LOCAL: u64 = 0;

/// Names the weights that have computed a token. All weights of the toy model compute the same.
pub type Weights = u8;

/// A request on a link. The runner finds its prompt by the `index` of its job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkRequest {
    pub index: usize,
    pub ingress: NodeId,
    #[serde(skip)]
    pub names: Rc<[BlockName]>,
}

impl Payload for LinkRequest {
    type Detail = Weights;

    fn allows(&self, output: &RunnerOutput<Weights>) -> bool {
        matches!(output, RunnerOutput::Token { detail: Some(_), .. })
    }

    fn stops_at(&self, _: u32) -> bool {
        false
    }
}

/// The node around a path.
pub struct Context<'a> {
    pub now: Duration,
    pub config: &'a Config,
    /// In the first seat, and in the further ones that have been needed so far.
    pub instance: &'a mut Instance,
    pub further: Vec<&'a mut Instance>,
    /// The trainer has deleted the checkpoints before this one.
    pub oldest_checkpoint: u8,
}

impl Context<'_> {
    pub fn seats(&self) -> impl Iterator<Item = &Instance> {
        [&*self.instance].into_iter().chain(self.further.iter().map(|it| &**it))
    }

    pub fn seats_mut(&mut self) -> impl Iterator<Item = &mut Instance> {
        [&mut *self.instance].into_iter().chain(self.further.iter_mut().map(|it| &mut **it))
    }

    fn seat(&mut self, number: usize) -> &mut Instance {
        self.seats_mut().nth(number).expect("the seat has been added")
    }
}

/// A sequence, with the number of its instance's seat.
type Sequence = (usize, SeqId);

/// A link that this node has opened.
enum Outgoing {
    Dialing { ask: u64, messages: Vec<IngressMessage<LinkRequest>> },
    Open(u64),
}

/// A link to this node.
struct Incoming {
    runner: Runner<LinkRequest, Weights>,
    ingress: Option<NodeId>,
    has_first_token: bool,
}

/// An offer that this node has taken up.
struct Run {
    weights: Weights,
    /// Set while it waits for its model.
    offer: Option<Box<RequestOffer<LinkRequest>>>,
    seq: Option<Sequence>,
    ticket: u64,
}

pub struct Path {
    slot: Slot,
    pub dispatcher: Dispatcher<LinkRequest>,
    outgoing: BTreeMap<NodeId, Outgoing>,
    /// By their connections.
    incoming: BTreeMap<u64, Incoming>,
    runs: BTreeMap<(u64, OfferId), Run>,
    by_seq: BTreeMap<Sequence, (u64, OfferId)>,
    by_ticket: BTreeMap<u64, (u64, OfferId)>,
    /// The runs that wait for new weights or for the end of a pause.
    held: Vec<(u64, OfferId)>,
    pub lifecycle: Lifecycle,
    pub(crate) updates: Option<Updates>,
    /// A trainer's calls by their tickets. Each has its change until the model is loaded, and keeps it loaded to its end.
    calls: BTreeMap<u64, (u64, Option<(Key, Value)>)>,
    /// The results of those calls.
    pub for_trainer: Vec<(u64, Result<String, UpdateError>)>,
    last_number: u64,
    pub actions: Vec<SimAction>,
    /// The dispatcher's actions for this node's clients, and its notes.
    pub for_clients: Vec<DispatchAction<LinkRequest>>,
}

impl Path {
    pub fn new(now: Duration, config: &Config, instance: &Instance) -> Self {
        let slot = slot_of_node(instance.id.node());
        let local =
            Incoming { runner: Runner::new(now, true), ingress: Some(instance.id.node()), has_first_token: false };
        Self {
            slot,
            dispatcher: Dispatcher::new(instance.worker.control.controller().directory().clone()),
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::from([(LOCAL, local)]),
            runs: BTreeMap::new(),
            by_seq: BTreeMap::new(),
            by_ticket: BTreeMap::new(),
            held: Vec::new(),
            lifecycle: Lifecycle::new(now, config, slot),
            updates: config.takes_updates(slot).then(|| Updates::new(now, instance.id)),
            calls: BTreeMap::new(),
            for_trainer: Vec::new(),
            last_number: 0,
            actions: Vec::new(),
            for_clients: Vec::new(),
        }
    }

    pub fn dispatch(&mut self, cx: &mut Context<'_>, event: DispatchEvent<LinkRequest>) {
        self.dispatcher.handle(cx.now, event, &View::new(cx, self.lifecycle.row(cx.now)));
    }

    /// A trainer's call with this `id`. Its result goes to [`for_trainer`](Self::for_trainer).
    pub fn update(&mut self, cx: &mut Context<'_>, id: u64, change: (Key, Value)) {
        self.last_number += 1;
        self.calls.insert(self.last_number, (id, Some(change)));
        self.lifecycle.enter(cx.now, self.last_number, Input::Update(self.last_number, 0));
    }

    /// True if `arrival` concerns a link or a call.
    pub fn takes(&self, arrival: &Arrival<instance::SimPayload>) -> bool {
        match arrival {
            _ if Updates::takes(self.updates.as_ref(), arrival) => true,
            Arrival::Connected { ask, .. } | Arrival::ConnectFailed { ask } => ask & LINK_ASK != 0,
            Arrival::Accepted { port, .. } => *port == Port::Requests,
            Arrival::Message { message, .. } => matches!(message, instance::SimPayload::Link { .. }),
            Arrival::Closed { conn } => self.incoming.contains_key(conn) || self.runner_of(*conn).is_some(),
            Arrival::Datagram { .. } => false,
        }
    }

    fn runner_of(&self, conn: u64) -> Option<NodeId> {
        self.outgoing.iter().find(|(_, link)| matches!(link, Outgoing::Open(it) if *it == conn)).map(|(node, _)| *node)
    }

    fn take_dialing(&mut self, wanted: u64) -> Option<(NodeId, Vec<IngressMessage<LinkRequest>>)> {
        let is_wanted = |link: &Outgoing| matches!(link, Outgoing::Dialing { ask, .. } if *ask == wanted);
        let node = *self.outgoing.iter().find(|(_, link)| is_wanted(link))?.0;
        let Outgoing::Dialing { messages, .. } = self.outgoing.remove(&node)? else { return None };
        Some((node, messages))
    }

    pub fn arrived(&mut self, cx: &mut Context<'_>, arrival: Arrival<instance::SimPayload>) {
        if Updates::takes(self.updates.as_ref(), &arrival) {
            return self.updates.as_mut().expect("only nodes that take updates are called").arrived(cx, arrival);
        }
        match arrival {
            Arrival::Connected { conn, ask } => match self.take_dialing(ask) {
                Some((node, messages)) => {
                    self.outgoing.insert(node, Outgoing::Open(conn));
                    messages.into_iter().for_each(|message| self.send(cx, node, message));
                }
                None => self.actions.push(SimAction::Close { conn }),
            },
            Arrival::ConnectFailed { ask } => {
                if let Some((node, _)) = self.take_dialing(ask) {
                    self.dispatch(
                        cx,
                        DispatchEvent::Closed(node, Loss::Unreachable("the connection was refused".into())),
                    );
                }
            }
            Arrival::Accepted { conn, .. } => {
                let runner = Runner::new(cx.now, false);
                self.incoming.insert(conn, Incoming { runner, ingress: None, has_first_token: false });
            }
            Arrival::Message { conn, message: instance::SimPayload::Link { bytes, .. } } => {
                if let Some(link) = self.incoming.get_mut(&conn) {
                    let (to, message): (NodeId, IngressMessage<LinkRequest>) =
                        distkv_codec::decode(&bytes).expect(VALID);
                    message.check().expect(VALID);
                    if to != cx.instance.id.node() {
                        // The link is for an earlier process at this address.
                        return self.close(cx, conn);
                    }
                    if let IngressMessage::Offer(offer) = &message {
                        link.ingress = Some(offer.request.ingress);
                    }
                    link.runner.handle_message(cx.now, message);
                } else if let Some(node) = self.runner_of(conn) {
                    let frame: RunnerFrame<Weights> = distkv_codec::decode(&bytes).expect(VALID);
                    frame.check().expect(VALID);
                    self.dispatch(cx, DispatchEvent::Frame(node, frame));
                }
            }
            Arrival::Closed { conn } => match self.runner_of(conn) {
                Some(node) => {
                    self.outgoing.remove(&node);
                    self.dispatch(cx, DispatchEvent::Closed(node, Loss::Closed("the connection was closed".into())));
                }
                None => self.close(cx, conn),
            },
            Arrival::Message { .. } | Arrival::Datagram { .. } => unreachable!("a path takes only its own arrivals"),
        }
    }

    /// Passes on what the engine has yielded. A token `is_first` if it is the first of its request.
    pub fn engine_output(&mut self, now: Duration, seq: Sequence, mut output: RunnerOutput<Weights>, is_first: bool) {
        let Some(&(conn, id)) = self.by_seq.get(&seq) else { return };
        let link = self.incoming.get_mut(&conn).expect("a run has a link");
        if let RunnerOutput::Token { detail, .. } = &mut output {
            link.has_first_token |= is_first;
            *detail = Some(self.runs[&(conn, id)].weights);
        }
        let is_last = matches!(output, RunnerOutput::Finished(_) | RunnerOutput::Failed(_));
        link.runner.handle_progress(now, id, RunProgress::Output(output));
        if is_last {
            self.end_run(now, (conn, id));
        }
    }

    /// When [`on_timer`](Self::on_timer) is due.
    pub fn deadline(&self) -> Option<Duration> {
        let runners = self.incoming.values().filter_map(|link| link.runner.poll_timeout());
        runners
            .chain(self.dispatcher.poll_timeout())
            .chain(self.lifecycle.next_tick)
            .chain(self.updates.as_ref().map(Updates::deadline))
            .min()
    }

    pub fn on_timer(&mut self, cx: &mut Context<'_>) {
        for link in self.incoming.values_mut() {
            let ledger = cx.instance.worker.control.controller().ledger();
            let is_ingress_up = link.ingress.is_some_and(|ingress| ledger.node(ingress).is_some());
            link.runner
                .handle_timeout(cx.now, Circumstances { is_ingress_up, is_leaving: self.lifecycle.is_draining() });
        }
        if self.dispatcher.poll_timeout().is_some_and(|at| at <= cx.now) {
            self.dispatch(cx, DispatchEvent::Timeout);
        }
        let has_engine_requests = !self.by_seq.is_empty();
        let fault = self.lifecycle.load_fault(cx.now);
        self.updates.iter_mut().for_each(|updates| updates.on_timer(cx, has_engine_requests, fault));
        if self.lifecycle.next_tick.is_some_and(|at| at <= cx.now) {
            let has_caught_up = self.updates.as_ref().is_none_or(Updates::has_caught_up);
            let busy_seats = self.by_seq.keys().map(|(seat, _)| *seat).collect();
            let activity = NodeActivity { busy_seats, has_clients: self.dispatcher.requests() > 0, has_caught_up };
            self.lifecycle.tick(cx, &activity);
        }
    }

    /// Carries out all that the state machines have asked for.
    pub fn settle(&mut self, cx: &mut Context<'_>) {
        while self.run_dispatcher(cx) | self.run_runners(cx) | self.run_lifecycle(cx) | self.run_updates(cx) {}
    }

    /// True if requests may have to wait for this node although no device works.
    pub fn holds_back(&self) -> bool {
        !self.lifecycle.is_steady() || !self.held.is_empty() || self.dispatcher.held() > 0
    }

    /// The offers that run here, each with its ingress and with the ingress's end of its link.
    pub fn offers(&self) -> impl Iterator<Item = (NodeId, u64, OfferId)> {
        let ingress = |conn: &u64| self.incoming[conn].ingress.expect("an offer has named its ingress");
        self.runs.keys().map(move |(conn, id)| (ingress(conn), conn.saturating_sub(1), *id))
    }

    /// True if this node reads what arrives on its end `conn` of a link.
    pub fn listens_to(&self, conn: u64) -> bool {
        conn == LOCAL || self.runner_of(conn).is_some()
    }

    pub fn has_no_requests(&self) -> bool {
        self.runs.is_empty() && self.calls.is_empty() && self.dispatcher.requests() == 0
    }

    /// `names` are those of the instances in the node's seats.
    pub fn check(&self, names: &[Option<usize>]) -> Result<(), Problem> {
        let offers = self.incoming.iter().flat_map(|(conn, link)| link.runner.offers().map(|id| (*conn, id)));
        if !offers.eq(self.runs.keys().copied()) {
            return Err(Problem("a request is in an engine or a queue, but its runner does not know it".into()));
        }
        self.lifecycle.check(names)?;
        self.dispatcher.check()
    }

    fn run_dispatcher(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_acted = false;
        while let Some(action) = self.dispatcher.poll_action() {
            has_acted = true;
            match action {
                DispatchAction::Send(node, message) => self.send(cx, node, message),
                DispatchAction::Disconnect(node) => {
                    if let Some(Outgoing::Open(conn)) = self.outgoing.remove(&node) {
                        self.actions.push(SimAction::Close { conn });
                    }
                }
                action => self.for_clients.push(action),
            }
        }
        has_acted
    }

    fn send(&mut self, cx: &Context<'_>, node: NodeId, message: IngressMessage<LinkRequest>) {
        if node == cx.instance.id.node() {
            return self.incoming.get_mut(&LOCAL).expect("it is never closed").runner.handle_message(cx.now, message);
        }
        let link = self.outgoing.entry(node).or_insert_with(|| {
            self.last_number += 1;
            // The reply to an attempt may reach the next process at this address.
            let ask = LINK_ASK | (cx.instance.id.0 & 0xffff) << 32 | self.last_number;
            self.actions.push(SimAction::Dial { to: Some(slot_of_node(node)), port: Port::Requests, ask });
            Outgoing::Dialing { ask, messages: Vec::new() }
        });
        match link {
            Outgoing::Dialing { messages, .. } => messages.push(message),
            Outgoing::Open(conn) => {
                let is_large = matches!(message, IngressMessage::Offer(_));
                let payload = instance::SimPayload::Link { bytes: distkv_codec::to_vec(&(node, message)), is_large };
                self.actions.push(SimAction::Send { conn: *conn, bytes: 0, since: None, payload });
            }
        }
    }

    fn run_runners(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_acted = false;
        let next = |(conn, link): (&u64, &mut Incoming)| Some((*conn, link.runner.poll_action()?));
        while let Some((conn, action)) = self.incoming.iter_mut().find_map(next) {
            has_acted = true;
            match action {
                RunnerAction::Start(offer) => self.start(cx, conn, offer),
                RunnerAction::Stop(id, _) => self.stop(cx, (conn, id)),
                RunnerAction::Close(_) => self.close(cx, conn),
            }
        }
        // A large run sends the tokens after the first only with the next heartbeat, or it would take much longer.
        let is_due = |link: &Incoming| cx.config.every_event || link.runner.has_news() || link.has_first_token;
        for conn in Vec::from_iter(self.incoming.iter().filter(|(_, link)| is_due(link)).map(|(conn, _)| *conn)) {
            while let Some(link) = self.incoming.get_mut(&conn)
                && let Some(frame) = link.runner.poll_frame(|| View::new(cx, self.lifecycle.row(cx.now)).status())
            {
                link.has_first_token = false;
                has_acted = true;
                if conn == LOCAL {
                    self.dispatch(cx, DispatchEvent::Frame(cx.instance.id.node(), frame));
                } else {
                    let payload = instance::SimPayload::Link { bytes: distkv_codec::to_vec(&frame), is_large: false };
                    self.actions.push(SimAction::Send { conn, bytes: 0, since: None, payload });
                }
            }
        }
        has_acted
    }

    fn run_lifecycle(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_acted = false;
        while let Some(decision) = self.lifecycle.poll(cx) {
            has_acted = true;
            match decision {
                Decision::Admit(ticket) => {
                    match (self.by_ticket.get(&ticket), self.calls.get_mut(&ticket), &mut self.updates) {
                        (Some(&run), ..) => self.submit(cx, run),
                        (_, Some((_, change)), Some(updates)) => {
                            updates.propose(cx.now, ticket, change.take().expect("it is admitted once"))
                        }
                        _ => {}
                    }
                }
                Decision::Refuse(ticket, refusal) => match self.by_ticket.get(&ticket) {
                    Some(&run) => self.refuse(cx.now, run, refusal),
                    None => self.end_call(cx.now, ticket, Err(UpdateError::Unavailable(format!("{refusal:?}")))),
                },
                // The requests of this node's own clients end with the process.
                Decision::CutOff => {
                    for run in Vec::from_iter(self.by_seq.values().copied().filter(|(conn, _)| *conn != LOCAL)) {
                        self.report(cx.now, run, RunProgress::Evicted(OfferRefusal::Engine(Rejected::Draining)));
                        self.stop(cx, run);
                    }
                }
                Decision::Unload => {
                    std::mem::take(&mut self.held)
                        .into_iter()
                        .for_each(|run| self.refuse(cx.now, run, OfferRefusal::Asleep));
                }
            }
        }
        has_acted
    }

    fn run_updates(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(updates) = &mut self.updates else { return false };
        let done = updates.settle(cx, &mut self.actions, self.lifecycle.load_fault(cx.now));
        let released = if updates.holds_requests() { Vec::new() } else { std::mem::take(&mut self.held) };
        let has_acted = !done.is_empty() || !released.is_empty();
        done.into_iter().for_each(|(ticket, result)| self.end_call(cx.now, ticket, result));
        released.into_iter().for_each(|run| self.submit(cx, run));
        has_acted
    }

    fn end_call(&mut self, now: Duration, ticket: u64, result: Result<String, UpdateError>) {
        self.for_trainer.extend(self.calls.remove(&ticket).map(|(id, _)| (id, result)));
        self.lifecycle.release(now, ticket);
    }

    fn start(&mut self, cx: &mut Context<'_>, conn: u64, offer: Box<RequestOffer<LinkRequest>>) {
        self.last_number += 1;
        let key = (conn, offer.id);
        let ticket = self.last_number;
        let job = &cx.config.jobs[offer.request.index];
        let name = view::name_of(offer.model);
        let has_place = offer.has_place;
        let weights = cx.config.paths.weights(self.slot, name);
        self.runs.insert(key, Run { weights, offer: Some(offer), seq: None, ticket });
        self.by_ticket.insert(ticket, key);
        let request =
            residency::ModelRequest { model: name, tenant: job.tenant | crate::workload::tier(job), has_place };
        if self.lifecycle.is_draining() && conn != LOCAL {
            self.refuse(cx.now, key, OfferRefusal::Engine(Rejected::Draining));
        } else if !self.lifecycle.enter(cx.now, ticket, Input::Request(ticket, request)) {
            self.wait(cx.now, key);
        }
    }

    fn wait(&mut self, now: Duration, key: (u64, OfferId)) {
        let offer = self.runs.get_mut(&key).and_then(|run| run.offer.as_mut()).expect("the run has not been submitted");
        offer.has_place = true;
        self.report(now, key, RunProgress::Waiting);
    }

    fn submit(&mut self, cx: &mut Context<'_>, key: (u64, OfferId)) {
        if let Some(cause) = self.updates.as_ref().and_then(Updates::unready) {
            return self.refuse(cx.now, key, OfferRefusal::NotReady(cause));
        }
        let run = self.runs.get_mut(&key).expect("the run has been started");
        if self.updates.as_ref().is_some_and(Updates::holds_requests) {
            self.lifecycle.release(cx.now, run.ticket);
            self.held.push(key);
            return self.wait(cx.now, key);
        }
        let offer = run.offer.take().expect("a run is submitted once");
        let source = WeightsSource { weights: [run.weights; 32], ..WeightsSource::default() };
        let index = offer.request.index;
        let now = cx.now;
        let config = cx.config;
        let seat = self.lifecycle.seat_of(view::name_of(offer.model));
        let job = &config.jobs[index];
        let instance = cx.seat(seat);
        let waiting = instance.waiting();
        let tokens = job.prompt as usize + offer.resume.len();
        let refusal = if let Some(Err(refusal)) = offer.pin.map(|pin| source.continues(&pin)) {
            refusal
        } else if let Some(rejected) = instance.admit(tokens).err().filter(|_| !offer.resume.is_empty()) {
            OfferRefusal::Engine(rejected)
        } else if !offer.has_place && waiting >= config.paths.max_waiting {
            OfferRefusal::Engine(Rejected::Overloaded { waiting })
        } else {
            let seq = (seat, instance.submit(now, index, offer.resume, job));
            run.seq = Some(seq);
            self.by_seq.insert(seq, key);
            self.lifecycle.release(cx.now, run.ticket);
            return self.report(cx.now, key, RunProgress::Accepted(source));
        };
        self.refuse(cx.now, key, refusal);
    }

    fn report(&mut self, now: Duration, (conn, id): (u64, OfferId), progress: RunProgress<Weights>) {
        self.incoming.get_mut(&conn).expect("a run has a link").runner.handle_progress(now, id, progress);
    }

    fn refuse(&mut self, now: Duration, key: (u64, OfferId), refusal: OfferRefusal) {
        self.report(now, key, RunProgress::Refused(refusal));
        self.end_run(now, key);
    }

    fn stop(&mut self, cx: &mut Context<'_>, key: (u64, OfferId)) {
        let now = cx.now;
        self.end_run(now, key).into_iter().for_each(|(seat, seq)| cx.seat(seat).cancel(now, seq));
    }

    /// Returns the run's sequence.
    fn end_run(&mut self, now: Duration, key: (u64, OfferId)) -> Option<Sequence> {
        let Run { seq, ticket, .. } = self.runs.remove(&key)?;
        self.by_ticket.remove(&ticket);
        self.held.retain(|held| *held != key);
        self.lifecycle.release(now, ticket);
        seq.inspect(|seq| _ = self.by_seq.remove(seq))
    }

    fn close(&mut self, cx: &mut Context<'_>, conn: u64) {
        Vec::from_iter(self.runs.keys().copied().filter(|key| key.0 == conn))
            .into_iter()
            .for_each(|key| self.stop(cx, key));
        self.incoming.remove(&conn);
        self.actions.push(SimAction::Close { conn });
    }
}

const VALID: &str = "a node sends only valid messages";
