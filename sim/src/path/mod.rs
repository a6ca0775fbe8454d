//! A simulated node's request path: the real [`Dispatcher`], and a real [`Runner`] for each link. Links between nodes
//! carry encoded messages over the simulated network.

mod loads;
mod view;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distkv_cluster::control::controller::Input;
use distkv_cluster::dispatch::message::{Frame, Message, Offer, OfferId, Output, Refusal, Source};
use distkv_cluster::dispatch::{
    Action, Circumstances, Dispatcher, Event, Loss, Payload, Progress, Runner, RunnerAction,
};
use distkv_kv::name::BlockName;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BrokenInvariant;
use distkv_schedule::failure::Rejected;
use distkv_schedule::sequence::SeqId;
use serde::{Deserialize, Serialize};

use self::loads::{Decision, Loads};
use self::view::View;
use crate::config::Config;
use crate::instance::{self, Instance, SimAction, slot_of_instance};
use crate::network::{Arrival, Port, Slot};

pub use self::loads::LoadFault;

/// Marks the connection attempts of links.
const LINK_ASK: u64 = 1 << 61;
/// Stands for the link from a node to itself.
const LOCAL: u64 = 0;

/// Names the weights that have computed a token. All weights of the toy model compute the same.
pub type Weights = u8;

/// A request on a link. The runner finds its prompt by the `index` of its job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    pub index: usize,
    pub ingress: InstanceId,
    #[serde(skip)]
    pub names: Rc<[BlockName]>,
}

impl Payload for Request {
    type Detail = Weights;

    fn allows(&self, output: &Output<Weights>) -> bool {
        matches!(output, Output::Token { detail: Some(_), .. })
    }

    fn stops_at(&self, _: u32) -> bool {
        false
    }
}

/// The node around a path.
pub struct Context<'a> {
    pub now: Duration,
    pub config: &'a Config,
    pub instance: &'a mut Instance,
}

/// A link that this node has opened.
enum Outgoing {
    Dialing { ask: u64, messages: Vec<Message<Request>> },
    Open(u64),
}

/// A link to this node.
struct Incoming {
    runner: Runner<Request, Weights>,
    ingress: Option<InstanceId>,
    has_first_token: bool,
}

/// An offer that this node has taken up.
struct Run {
    weights: Weights,
    /// Set while it waits for its model.
    offer: Option<Box<Offer<Request>>>,
    seq: Option<SeqId>,
    ticket: u64,
}

pub struct Path {
    slot: Slot,
    pub dispatcher: Dispatcher<Request>,
    outgoing: BTreeMap<InstanceId, Outgoing>,
    /// By their connections.
    incoming: BTreeMap<u64, Incoming>,
    runs: BTreeMap<(u64, OfferId), Run>,
    by_seq: BTreeMap<SeqId, (u64, OfferId)>,
    by_ticket: BTreeMap<u64, (u64, OfferId)>,
    loads: Option<Loads>,
    last_number: u64,
    pub actions: Vec<SimAction>,
    /// The dispatcher's actions for this node's clients, and its notes.
    pub for_clients: Vec<Action<Request>>,
}

impl Path {
    pub fn new(Context { now, config, instance }: Context<'_>) -> Self {
        let slot = slot_of_instance(instance.id);
        let local = Incoming { runner: Runner::new(now, true), ingress: Some(instance.id), has_first_token: false };
        Self {
            slot,
            dispatcher: Dispatcher::new(instance.worker.control.controller().directory().clone()),
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::from([(LOCAL, local)]),
            runs: BTreeMap::new(),
            by_seq: BTreeMap::new(),
            by_ticket: BTreeMap::new(),
            loads: config.paths.swaps(slot).then(|| Loads::new(now, config, slot)),
            last_number: 0,
            actions: Vec::new(),
            for_clients: Vec::new(),
        }
    }

    pub fn dispatch(&mut self, cx: &mut Context<'_>, event: Event<Request>) {
        let view =
            View { config: cx.config, instance: cx.instance, residency: self.loads.as_ref().map(|it| it.row(cx.now)) };
        self.dispatcher.handle(cx.now, event, &view);
    }

    /// True if `arrival` concerns a link.
    pub fn takes(&self, arrival: &Arrival<instance::Payload>) -> bool {
        match arrival {
            Arrival::Connected { ask, .. } | Arrival::ConnectFailed { ask } => ask & LINK_ASK != 0,
            Arrival::Accepted { port, .. } => *port == Port::Requests,
            Arrival::Message { message, .. } => matches!(message, instance::Payload::Link { .. }),
            Arrival::Closed { conn } => self.incoming.contains_key(conn) || self.runner_of(*conn).is_some(),
            Arrival::Datagram { .. } => false,
        }
    }

    fn runner_of(&self, conn: u64) -> Option<InstanceId> {
        self.outgoing.iter().find(|(_, link)| matches!(link, Outgoing::Open(it) if *it == conn)).map(|(node, _)| *node)
    }

    fn take_dialing(&mut self, wanted: u64) -> Option<(InstanceId, Vec<Message<Request>>)> {
        let is_wanted = |link: &Outgoing| matches!(link, Outgoing::Dialing { ask, .. } if *ask == wanted);
        let node = *self.outgoing.iter().find(|(_, link)| is_wanted(link))?.0;
        let Outgoing::Dialing { messages, .. } = self.outgoing.remove(&node)? else { return None };
        Some((node, messages))
    }

    pub fn arrived(&mut self, cx: &mut Context<'_>, arrival: Arrival<instance::Payload>) {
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
                    self.dispatch(cx, Event::Closed(node, Loss::Unreachable("the connection was refused".into())));
                }
            }
            Arrival::Accepted { conn, .. } => {
                let runner = Runner::new(cx.now, false);
                self.incoming.insert(conn, Incoming { runner, ingress: None, has_first_token: false });
            }
            Arrival::Message { conn, message: instance::Payload::Link { bytes, .. } } => {
                if let Some(link) = self.incoming.get_mut(&conn) {
                    let (to, message): (InstanceId, Message<Request>) = distkv_codec::decode(&bytes).expect(VALID);
                    message.check().expect(VALID);
                    if to != cx.instance.id {
                        // The link is for an earlier process at this address.
                        return self.close(cx, conn);
                    }
                    if let Message::Offer(offer) = &message {
                        link.ingress = Some(offer.request.ingress);
                    }
                    link.runner.handle_message(cx.now, message);
                } else if let Some(node) = self.runner_of(conn) {
                    let frame: Frame<Weights> = distkv_codec::decode(&bytes).expect(VALID);
                    frame.check().expect(VALID);
                    self.dispatch(cx, Event::Frame(node, frame));
                }
            }
            Arrival::Closed { conn } => match self.runner_of(conn) {
                Some(node) => {
                    self.outgoing.remove(&node);
                    self.dispatch(cx, Event::Closed(node, Loss::Closed("the connection was closed".into())));
                }
                None => self.close(cx, conn),
            },
            Arrival::Message { .. } | Arrival::Datagram { .. } => unreachable!("a path takes only its own arrivals"),
        }
    }

    /// Passes on what the engine has yielded. A token `is_first` if it is the first of its request.
    pub fn engine_output(&mut self, now: Duration, seq: SeqId, mut output: Output<Weights>, is_first: bool) {
        let Some(&(conn, id)) = self.by_seq.get(&seq) else { return };
        let link = self.incoming.get_mut(&conn).expect("a run has a link");
        if let Output::Token { detail, .. } = &mut output {
            link.has_first_token |= is_first;
            *detail = Some(self.runs[&(conn, id)].weights);
        }
        let is_last = matches!(output, Output::Finished(_) | Output::Failed(_));
        link.runner.handle_progress(now, id, Progress::Output(output));
        if is_last {
            self.end_run(now, (conn, id));
        }
    }

    pub fn fail_loads(&mut self, until: Duration, fault: LoadFault) {
        self.loads.iter_mut().for_each(|loads| loads.fault = Some((until, fault)));
    }

    /// When [`on_timer`](Self::on_timer) is due.
    pub fn deadline(&self) -> Option<Duration> {
        let runners = self.incoming.values().filter_map(|link| link.runner.poll_timeout());
        runners.chain(self.dispatcher.poll_timeout()).chain(self.loads.as_ref().map(|loads| loads.next_tick)).min()
    }

    pub fn on_timer(&mut self, cx: &mut Context<'_>) {
        for link in self.incoming.values_mut() {
            let ledger = cx.instance.worker.control.controller().ledger();
            let is_ingress_up = link.ingress.is_some_and(|ingress| ledger.get(ingress).is_some());
            link.runner.handle_timeout(cx.now, Circumstances { is_ingress_up, is_leaving: false });
        }
        if self.dispatcher.poll_timeout().is_some_and(|at| at <= cx.now) {
            self.dispatch(cx, Event::Timeout);
        }
        if let Some(loads) = self.loads.as_mut().filter(|loads| loads.next_tick <= cx.now) {
            loads.tick(cx.now, cx.instance.load(), !self.by_seq.is_empty());
            cx.instance.worker.control.feed(cx.now, Input::Residency(loads.row(cx.now).into()));
        }
    }

    /// Carries out all that the state machines have asked for.
    pub fn settle(&mut self, cx: &mut Context<'_>) {
        while self.run_dispatcher(cx) | self.run_runners(cx) | self.run_loads(cx) {}
    }

    /// For how long the oldest request has waited for a load here.
    pub fn load_wait(&self, now: Duration) -> Option<Duration> {
        self.loads.as_ref()?.longest_wait(now)
    }

    /// The offers that run here, each with its ingress and with the ingress's end of its link.
    pub fn offers(&self) -> impl Iterator<Item = (InstanceId, u64, OfferId)> {
        let ingress = |conn: &u64| self.incoming[conn].ingress.expect("an offer has named its ingress");
        self.runs.keys().map(move |(conn, id)| (ingress(conn), conn.saturating_sub(1), *id))
    }

    /// True if this node reads what arrives on its end `conn` of a link.
    pub fn listens_to(&self, conn: u64) -> bool {
        conn == LOCAL || self.runner_of(conn).is_some()
    }

    pub fn has_no_requests(&self) -> bool {
        self.runs.is_empty() && self.dispatcher.requests() == 0
    }

    pub fn check(&self) -> Result<(), BrokenInvariant> {
        let offers = self.incoming.iter().flat_map(|(conn, link)| link.runner.offers().map(|id| (*conn, id)));
        if !offers.eq(self.runs.keys().copied()) {
            return Err(BrokenInvariant(
                "a request is in an engine or a queue, but its runner does not know it".into(),
            ));
        }
        self.dispatcher.check()
    }

    fn run_dispatcher(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_acted = false;
        while let Some(action) = self.dispatcher.poll_action() {
            has_acted = true;
            match action {
                Action::Send(node, message) => self.send(cx, node, message),
                Action::Disconnect(node) => {
                    if let Some(Outgoing::Open(conn)) = self.outgoing.remove(&node) {
                        self.actions.push(SimAction::Close { conn });
                    }
                }
                action => self.for_clients.push(action),
            }
        }
        has_acted
    }

    fn send(&mut self, cx: &Context<'_>, node: InstanceId, message: Message<Request>) {
        if node == cx.instance.id {
            return self.incoming.get_mut(&LOCAL).expect("it is never closed").runner.handle_message(cx.now, message);
        }
        let link = self.outgoing.entry(node).or_insert_with(|| {
            self.last_number += 1;
            // The reply to an attempt may reach the next process at this address.
            let ask = LINK_ASK | (cx.instance.id.0 & 0xffff) << 32 | self.last_number;
            self.actions.push(SimAction::Dial { to: Some(slot_of_instance(node)), port: Port::Requests, ask });
            Outgoing::Dialing { ask, messages: Vec::new() }
        });
        match link {
            Outgoing::Dialing { messages, .. } => messages.push(message),
            Outgoing::Open(conn) => {
                let is_large = matches!(message, Message::Offer(_));
                let payload = instance::Payload::Link { bytes: distkv_codec::to_vec(&(node, message)), is_large };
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
            let status = |loads: &Option<Loads>, cx: &Context<'_>| {
                view::status(cx.instance, loads.as_ref().map(|it| it.row(cx.now)))
            };
            while let Some(link) = self.incoming.get_mut(&conn)
                && let Some(frame) = link.runner.poll_frame(|| status(&self.loads, cx))
            {
                (link.has_first_token, has_acted) = (false, true);
                if conn == LOCAL {
                    self.dispatch(cx, Event::Frame(cx.instance.id, frame));
                } else {
                    let payload = instance::Payload::Link { bytes: distkv_codec::to_vec(&frame), is_large: false };
                    self.actions.push(SimAction::Send { conn, bytes: 0, since: None, payload });
                }
            }
        }
        has_acted
    }

    fn run_loads(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_acted = false;
        while let Some((ticket, decision)) = self.loads.as_mut().and_then(|loads| loads.poll(cx.now)) {
            has_acted = true;
            match (self.by_ticket.get(&ticket).copied(), decision) {
                (Some(run), Decision::Admit) => self.submit(cx, run),
                (Some(run), Decision::Refuse(refusal)) => self.refuse(cx.now, run, refusal),
                (None, _) => {}
            }
        }
        has_acted
    }

    fn start(&mut self, cx: &mut Context<'_>, conn: u64, offer: Box<Offer<Request>>) {
        self.last_number += 1;
        let (key, ticket, job) = ((conn, offer.id), self.last_number, &cx.config.jobs[offer.request.index]);
        let (name, has_place) = (view::name_of(offer.model), offer.has_place);
        let weights = cx.config.paths.weights(self.slot, name);
        self.runs.insert(key, Run { weights, offer: Some(offer), seq: None, ticket });
        self.by_ticket.insert(ticket, key);
        let Some(loads) = &mut self.loads else { return self.submit(cx, key) };
        if !loads.request(
            cx.now,
            ticket,
            distkv_cluster::residency::Request { model: name, tenant: job.tenant, has_place },
        ) {
            self.report(cx.now, key, Progress::Waiting);
            self.runs.entry(key).and_modify(|run| run.offer.iter_mut().for_each(|offer| offer.has_place = true));
        }
    }

    fn submit(&mut self, cx: &mut Context<'_>, key: (u64, OfferId)) {
        let run = self.runs.get_mut(&key).expect("the run has been started");
        let offer = run.offer.take().expect("a run is submitted once");
        let (source, index) = (Source { weights: [run.weights; 32], ..Source::default() }, offer.request.index);
        let (job, waiting) = (&cx.config.jobs[index], cx.instance.steps.iteration.scheduler.stats().waiting);
        let tokens = job.prompt as usize + offer.resume.len();
        let refusal = if let Some(Err(refusal)) = offer.pin.map(|pin| source.continues(&pin)) {
            refusal
        } else if !offer.resume.is_empty() && !cx.instance.can_hold(tokens) {
            Refusal::Engine(Rejected::TooLong { tokens: tokens + 1, limit: tokens })
        } else if !offer.has_place && waiting >= cx.config.paths.max_waiting {
            Refusal::Engine(Rejected::Overloaded { waiting })
        } else {
            let seq = cx.instance.submit(cx.now, index, offer.resume, job);
            run.seq = Some(seq);
            self.by_seq.insert(seq, key);
            self.loads.iter_mut().for_each(|loads| loads.release(cx.now, run.ticket));
            return self.report(cx.now, key, Progress::Accepted(source));
        };
        self.refuse(cx.now, key, refusal);
    }

    fn report(&mut self, now: Duration, (conn, id): (u64, OfferId), progress: Progress<Weights>) {
        self.incoming.get_mut(&conn).expect("a run has a link").runner.handle_progress(now, id, progress);
    }

    fn refuse(&mut self, now: Duration, key: (u64, OfferId), refusal: Refusal) {
        self.report(now, key, Progress::Refused(refusal));
        self.end_run(now, key);
    }

    fn stop(&mut self, cx: &mut Context<'_>, key: (u64, OfferId)) {
        self.end_run(cx.now, key).into_iter().for_each(|seq| cx.instance.cancel(cx.now, seq));
    }

    /// Returns the run's sequence.
    fn end_run(&mut self, now: Duration, key: (u64, OfferId)) -> Option<SeqId> {
        let Run { seq, ticket, .. } = self.runs.remove(&key)?;
        self.by_ticket.remove(&ticket);
        self.loads.iter_mut().for_each(|loads| loads.release(now, ticket));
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
