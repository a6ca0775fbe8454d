//! The simulator's event loop: one seeded queue of events, ordered by virtual time and sequence number. It routes
//! requests to instances, executes their actions, injects faults and checks invariants.

mod dispatch;
mod faults;
mod gateway;
mod nodes;
mod record;
mod requests;
mod trainer;

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::hash::Hash;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::row::Stamp;
use distkv_cluster::dispatch::{self as dispatcher, RequestId};
use distkv_error::Problem;
use distkv_kv::rblock::NodeId;
use distkv_schedule::capacity::Capacity;
use distkv_schedule::sequence::SeqId;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use self::faults::Impairment;
use self::gateway::Gateway;
use self::trainer::Trainer;
use super::checker;
use super::clients::{Clients, State};
use super::config::{Routing, Setup};
use super::disk::Disk;
use super::fault::{Fault, Timed};
use super::groups::Device;
use super::instance::{Instance, SimPayload, Wake};
use super::liveness::Liveness;
use super::network::{Arrival, Network, NetworkConfig, Slot};
use super::oracle::Oracle;
use super::path::Path;
use super::report::{Report, Violation};
use super::toy::Digest;

pub(crate) use self::trainer::RECOVERY;
pub use super::config::Config;

/// Time allowed for all ledgers to converge after a member was wrongly declared dead.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for the nodes to agree on the updates. A failed load of weights is repeated within a minute.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(240);
/// Number of events between progress callbacks, and the least between periodic invariant checks.
const CHECK_INTERVAL: u64 = 2000;

pub struct Outcome {
    pub report: Report,
    /// Empty unless `keep_log` was set.
    pub log: String,
}

#[derive(Hash)]
enum Event {
    Job(usize),
    Retry(usize),
    Fault(usize),
    Restart(Slot),
    Resume(Slot),
    Heal(Slot, Slot),
    Tick(Slot),
    Trainer,
    Gateway,
    /// For the request path.
    Timer(Slot),
    /// A client's buffer fills or drains.
    Client {
        ingress: Slot,
        id: RequestId,
        is_full: bool,
    },
    Net(Slot, Arrival<SimPayload>),
    Wake(Slot, u64, Wake),
    /// An instance detects the loss of a pipeline stage. Ignored if the node has restarted since.
    StageLost {
        slot: Slot,
        life: u64,
        back_ms: u64,
    },
}

impl Event {
    fn kind(&self) -> &'static str {
        match self {
            Self::Job(_) | Self::Retry(_) | Self::Client { .. } => "a request",
            Self::Fault(_) | Self::Restart(_) | Self::Resume(_) | Self::Heal(..) | Self::StageLost { .. } => "a fault",
            Self::Tick(_) | Self::Timer(_) | Self::Wake(..) | Self::Trainer | Self::Gateway => "a timer",
            Self::Net(..) => "a message",
        }
    }
}

struct Node {
    /// See [`Start::life`](crate::instance::Start::life).
    life: u64,
    instance: Option<Instance>,
    /// The rows of its instance that the checks of liveness have counted.
    rows: u64,
    device: Rc<Device>,
    /// Neither the instances of a baseline nor further seats have one.
    path: Option<Path>,
    /// The process is paused until this time.
    paused: Option<Duration>,
    impairment: Impairment,
    /// The times of the next queued tick, and of the next timer of the path.
    tick: Option<Duration>,
    timer: Option<Duration>,
    /// The last result of [`Instance::is_working`].
    is_working: bool,
    /// The requests that this node's engine has.
    requests: BTreeMap<SeqId, usize>,
    disk: Option<Arc<Disk>>,
    /// See [`Config::capacity`].
    capacity: OnceCell<Capacity>,
    /// The version stamps of this node's ledger rows at the last invariant check.
    seen: BTreeMap<NodeId, Stamp>,
}

pub struct World {
    config: Config,
    now: Duration,
    rng: ChaCha8Rng,
    nodes: Vec<Node>,
    network: Network<SimPayload>,
    events: BTreeMap<(Duration, u64), Event>,
    queued: u64,
    done: u64,
    /// Number of events between periodic invariant checks, whose cost grows with the memory.
    audit_interval: u64,
    clients: Clients,
    /// The request behind each id that an ingress has been given.
    sent: Vec<usize>,
    /// The queue of [`Routing::Central`].
    central: VecDeque<usize>,
    gateway: Gateway,
    trainer: Trainer,
    oracle: Oracle,
    /// For each model.
    next_ingress: BTreeMap<usize, Slot>,
    faults_end: Duration,
    liveness: Liveness,
    digest: Digest,
    log: String,
    report: Report,
}

impl World {
    pub fn new(config: Config) -> Self {
        let cost = &config.setup.cost;
        let ns = |ns: f64| Duration::from_nanos(ns as u64);
        let network = NetworkConfig {
            delay: ns(cost.control_ns),
            jitter: ns(cost.control_ns * 4.0),
            // One-way latency of one layer; the creditor adds the round trips of all layers to its reply time.
            lane_delay: [ns(cost.layer_rtt_ns / 2.0), ns(cost.host_layer_rtt_ns / 2.0)],
            host_slots: cost.host_instances as usize,
            bytes_s: [cost.link_bytes_s, cost.host_link_bytes_s],
            loss: 0.01,
            duplicated: 0.01,
        };
        let Setup { host_blocks, .. } = config.setup;
        let store = (config.store_blocks > 0).then(|| Arc::new(Disk::store(config.store_blocks, cost.disk_bytes_s)));
        let node = |slot| Node {
            life: 0,
            instance: None,
            rows: 0,
            device: Rc::default(),
            path: None,
            paused: None,
            impairment: Impairment::default(),
            tick: None,
            timer: None,
            is_working: false,
            requests: BTreeMap::new(),
            disk: Some(config.setup_of(slot).disk_blocks)
                .filter(|blocks| *blocks > 0)
                .map(|blocks| Arc::new(Disk::new(blocks, cost.disk_bytes_s)))
                .or(store.clone()),
            capacity: OnceCell::new(),
            seen: BTreeMap::new(),
        };
        let start = Duration::from_millis(10) * config.instances as u32 + Duration::from_secs(1);
        // The workload begins once the first models are loaded, and have joined their update group.
        let loads =
            config.paths.groups.as_ref().map_or(config.paths.load, |it| it.models.iter().map(|it| it.load).sum());
        let has_lifecycles = config.paths.swapping > 0 || config.paths.training.is_some();
        let start = if has_lifecycles { start + loads + Duration::from_secs(2) } else { start };
        let mut world = Self {
            now: Duration::ZERO,
            rng: ChaCha8Rng::seed_from_u64(config.seed ^ config.schedule << 48),
            nodes: (0..config.slots()).map(node).collect(),
            network: Network::new(network),
            events: BTreeMap::new(),
            queued: 0,
            done: 0,
            audit_interval: CHECK_INTERVAL
                .max(4 * config.instances as u64 * (u64::from(cost.blocks) + u64::from(host_blocks))),
            clients: Clients::new(&config, start),
            sent: Vec::new(),
            central: VecDeque::new(),
            gateway: Gateway::new(&config),
            trainer: Trainer::default(),
            oracle: Oracle::default(),
            next_ingress: BTreeMap::new(),
            faults_end: start + config.faults.iter().map(Timed::end).max().unwrap_or_default(),
            liveness: Liveness::new(config.setup.lease, &config.paths),
            digest: Digest::default(),
            log: String::new(),
            report: Report {
                seed: config.seed,
                instances: config.instances,
                mode: config.mode.clone(),
                router: config.router(),
                ..Report::default()
            },
            config,
        };
        // Instances start one after another, before the first request arrives.
        for slot in 0..world.config.instances {
            world.push(Duration::from_millis(10) * slot as u32, Event::Restart(slot));
        }
        for index in 0..world.config.jobs.len() {
            if world.config.jobs[index].pause.is_none() {
                world.push(world.clients.requests[index].arrived, Event::Job(index));
            }
        }
        for index in 0..world.config.faults.len() {
            world.push(start + Duration::from_millis(world.config.faults[index].at_ms), Event::Fault(index));
        }
        if world.config.paths.training.is_some() {
            world.push(start, Event::Trainer);
        }
        world
    }

    /// Runs until all requests have completed and the cluster has settled, or until an invariant is violated.
    pub fn run(self) -> Outcome {
        self.run_with(|_| {})
    }

    /// Like [`run`](Self::run), but periodically calls `progress` with the number of unfinished requests.
    pub fn run_with(mut self, mut progress: impl FnMut(usize)) -> Outcome {
        self.report.violation = self.run_to_end(&mut progress).err();
        self.finish()
    }

    fn run_to_end(&mut self, progress: &mut impl FnMut(usize)) -> Result<(), Violation> {
        while self.clients.open > 0 || self.now < self.faults_end {
            if self.done.is_multiple_of(CHECK_INTERVAL) {
                progress(self.clients.open);
                if self.config.objectives.is_some_and(|objectives| self.clients.have_missed(self.now, objectives)) {
                    return Ok(());
                }
            }
            self.step()?;
            self.check_liveness().map_err(|broken| self.describe_stall(broken.to_string()))?;
        }
        let deadline = self.now + AGREEMENT_TIMEOUT;
        while let Err(broken) = self.check_agreement() {
            if self.now > deadline {
                return Err(self.violation("updates", broken.to_string()));
            }
            let next = self.now + trainer::INTERVAL;
            while self.now < next {
                self.step()?;
            }
        }
        // Let leases expire and repayments arrive.
        for slot in 0..self.nodes.len() {
            if self.nodes[slot].tick.is_none() {
                self.nodes[slot].tick = Some(self.now);
                self.push(self.now, Event::Tick(slot));
            }
        }
        let quiet = self.now + self.config.setup.lease + Duration::from_secs(5);
        while self.now < quiet {
            self.step()?;
        }
        let alive = |world: &Self, check: fn(&[&Instance]) -> Result<(), Problem>| {
            check(&world.nodes.iter().filter_map(|node| node.instance.as_ref()).collect::<Vec<_>>())
        };
        alive(self, checker::settled).map_err(|broken| self.violation("settled", broken.to_string()))?;
        // A row changes with every tick until its models' stays have ended, which a slow swap prolongs.
        let paths = self.nodes.iter().filter_map(|node| node.path.as_ref());
        let stay = paths.map(|path| path.lifecycle.stay_left(self.now)).max().unwrap_or_default();
        // Datagram loss can get a member wrongly declared dead at any time, so allow time for it to rejoin.
        let deadline = self.now + stay + CONVERGENCE_TIMEOUT;
        let pooled = self.config.routing == Routing::Pooled;
        while let Err(broken) =
            alive(self, checker::idle).and_then(|()| if pooled { alive(self, checker::ledgers) } else { Ok(()) })
        {
            if self.now > deadline {
                return Err(self.violation("ledgers", broken.to_string()));
            }
            self.step()?;
        }
        if let Some(slot) =
            self.nodes.iter().position(|node| node.path.as_ref().is_some_and(|path| !path.has_no_requests()))
        {
            return Err(self.violation("the end", format!("the request path of {slot} still has a request")));
        }
        let mut instances = self.nodes.iter().filter_map(|node| node.instance.as_ref());
        instances.try_for_each(checker::no_leaks).map_err(|broken| self.violation("the end", broken.to_string()))
    }

    fn check_liveness(&mut self) -> Result<(), Problem> {
        let is_stalled = !self.nodes.iter().any(|node| node.is_working) && !self.clients.is_idle();
        let paths = || self.nodes.iter().filter_map(|node| node.path.as_ref());
        let load_wait = paths().filter_map(|path| path.lifecycle.longest_wait(self.now)).max();
        self.liveness.check_load_wait(self.now, load_wait)?;
        let is_stalled =
            is_stalled && load_wait.is_none() && !paths().any(Path::holds_back) && !self.gateway.is_swapping();
        self.liveness.check_idle(self.now, is_stalled)?;
        if !self.done.is_multiple_of(CHECK_INTERVAL) {
            return Ok(());
        }
        let running = self.nodes.iter().flat_map(|node| node.requests.values()).map(|index| &self.config.jobs[*index]);
        self.liveness.check_repetition(running.map(|job| u64::from(job.prompt) + u64::from(job.output)).sum())
    }

    /// Also logs the state of every scheduler.
    fn describe_stall(&mut self, broken: String) -> Violation {
        for slot in 0..self.nodes.len() {
            let state = |it: &Instance| {
                format!("{:?} {:?}", it.worker.tiers.main.table().counts(), it.steps.iteration.scheduler)
            };
            let state = self.nodes[slot].instance.as_ref().map(state).unwrap_or_default();
            self.note(format_args!("{slot}: {state}"));
        }
        let requests = self.clients.requests.iter().enumerate();
        let waiting =
            requests.filter(|(_, it)| it.arrived <= self.now && !matches!(it.state, State::Done | State::TooLong));
        let waiting: Vec<_> = waiting.map(|(index, _)| index).take(8).collect();
        self.violation("waiting", format!("{broken}, while requests such as {waiting:?} wait"))
    }

    fn violation(&self, what: &str, broken: String) -> Violation {
        let at_ns = self.now.as_nanos() as u64;
        Violation { seed: self.config.seed, event: self.done, at_ns, what: what.to_string(), broken }
    }

    fn push(&mut self, at: Duration, event: Event) {
        self.queued += 1;
        self.events.insert((at.max(self.now), self.queued), event);
    }

    /// Adds a line to the log, if that is kept. Only events enter the log's hash; they determine everything else.
    fn note(&mut self, line: std::fmt::Arguments<'_>) {
        if self.config.keep_log {
            // Writing to a `String` cannot fail.
            let _ = writeln!(self.log, "{:?} {line}", self.now);
        }
    }

    /// Processes one event.
    fn step(&mut self) -> Result<(), Violation> {
        let Some(((at, _), event)) = self.events.pop_first() else {
            return Err(self.violation("nothing", "the event queue is empty before the end of the run".into()));
        };
        self.now = at;
        let slot = match &event {
            Event::Tick(slot) | Event::Timer(slot) | Event::Net(slot, _) | Event::Wake(slot, ..) => Some(*slot),
            Event::Client { ingress, .. } => Some(*ingress),
            _ => None,
        };
        // Defer the events of a paused process, preserving their order.
        if let Some(until) = slot.and_then(|slot| self.nodes[self.config.place_of(slot).0].paused) {
            self.push(until, event);
            return Ok(());
        }
        if let Event::Net(slot, arrival) = &event
            && let Some(until) = self.held_until(*slot, arrival)
        {
            if !matches!(arrival, Arrival::Datagram { .. }) {
                self.push(until, event);
            }
            return Ok(());
        }
        self.done += 1;
        (at, &event).hash(&mut self.digest);
        // Describing an event takes longer than processing it, so large runs name only its kind.
        let description = (self.config.keep_log || self.config.every_event).then(|| self.describe(&event));
        let what = description.as_deref().unwrap_or(event.kind());
        self.note(format_args!("{what}"));
        let applied = self.apply(event).and_then(|()| self.feed_from_central_queue());
        let checks_places = self.config.every_event || self.done.is_multiple_of(self.audit_interval);
        let checked = applied.and_then(|()| if checks_places { self.check_places() } else { Ok(()) });
        checked.map_err(|broken| self.violation(what, broken.to_string()))?;
        let audited = match slot {
            Some(slot) if self.config.every_event => slot..slot + 1,
            _ if self.done.is_multiple_of(self.audit_interval) => 0..self.nodes.len(),
            _ => 0..0,
        };
        for slot in audited {
            self.audit(slot).map_err(|broken| self.violation(what, format!("instance {slot}: {broken}")))?;
        }
        Ok(())
    }

    fn audit(&mut self, slot: Slot) -> Result<(), Problem> {
        let mut seen = std::mem::take(&mut self.nodes[slot].seen);
        if let Some(it) = &self.nodes[slot].instance {
            checker::instance(it)?;
            let name = |seat: Slot| self.nodes[seat].instance.as_ref().and_then(|it| it.name);
            let names = Vec::from_iter(self.config.seats_of(slot).map(name));
            self.nodes[slot].path.iter().try_for_each(|path| path.check(&names))?;
            // Between periodic invariant checks a ledger row can be removed and learned again, so its version may
            // regress.
            if self.config.every_event {
                let all: Vec<_> = self.nodes.iter().filter_map(|node| node.instance.as_ref()).collect();
                checker::ledger(it, &all, &mut seen)?;
            }
        }
        self.nodes[slot].seen = seen;
        Ok(())
    }

    fn apply(&mut self, event: Event) -> Result<(), Problem> {
        match event {
            Event::Job(index) => {
                self.clients.upcoming -= 1;
                self.route(index)
            }
            Event::Retry(index) => self.route(index),
            Event::Fault(index) => {
                self.report.faults += 1;
                self.begin_fault(self.config.faults[index].clone())
            }
            Event::Trainer => self.look_at_cluster(),
            Event::Gateway => self.tick_gateway(),
            Event::StageLost { slot, life, back_ms } if self.nodes[slot].life == life => {
                self.fault(Fault::Crash { node: slot, back_ms })
            }
            Event::StageLost { .. } => Ok(()),
            Event::Restart(slot) => self.restart(slot),
            Event::Resume(slot) => {
                if self.nodes[slot].paused.is_some_and(|until| until <= self.now) {
                    self.nodes[slot].paused = None;
                }
                Ok(())
            }
            Event::Heal(a, b) => {
                self.network.heal(a, b);
                Ok(())
            }
            // An earlier tick has replaced this one.
            Event::Tick(slot) if self.nodes[slot].tick.is_none_or(|at| at > self.now) => Ok(()),
            Event::Tick(slot) => {
                self.nodes[slot].tick = None;
                self.drive(slot, |it, now| match it.worker.control.deadline() {
                    Some(deadline) if deadline <= now => it.tick(now),
                    _ => {}
                })
            }
            Event::Timer(slot) if self.nodes[slot].timer.is_none_or(|at| at > self.now) => Ok(()),
            Event::Timer(slot) => {
                self.nodes[slot].timer = None;
                self.drive_path(slot, Path::on_timer)
            }
            Event::Client { ingress, id, is_full } => {
                let event =
                    if is_full { dispatcher::DispatchEvent::Full(id) } else { dispatcher::DispatchEvent::Drained(id) };
                self.drive_path(ingress, |path, cx| path.dispatch(cx, event))
            }
            Event::Net(slot, arrival) => match self.network.admits(&arrival) {
                true if self.nodes[slot].path.as_ref().is_some_and(|path| path.takes(&arrival)) => {
                    self.drive_path(slot, |path, cx| path.arrived(cx, arrival))
                }
                true => self.drive(slot, |it, now| it.arrived(now, arrival)),
                false => Ok(()),
            },
            Event::Wake(slot, life, what) if self.nodes[slot].life == life => {
                self.drive(slot, |it, now| it.on_timer(now, what))
            }
            Event::Wake(..) => Ok(()),
        }
    }
}
