//! The simulator's event loop: one seeded queue of events, ordered by virtual time and sequence number. It routes
//! requests to instances, executes their effects, injects faults and checks invariants.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use hdrhistogram::Histogram;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::checker;
use super::cost::CostModel;
use super::fault::{self, Fault, Timed};
use super::instance::{Effect, Instance, Payload, Setup, Wake};
use super::network::{Arrival, Network, NetworkConfig, Slot};
use super::report::{Report, Times, Violation};
use super::toy;
use super::workload::{Job, Synthetic};
use crate::control::row::Stamp;
use crate::kv::rblock::InstanceId;
use crate::schedule::scheduler::SchedulerConfig;

/// Delay before a client retries a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time allowed for all ledgers to converge after a member was wrongly declared dead.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of events between progress callbacks, and between periodic invariant checks.
const AUDIT_INTERVAL: u64 = 2000;

#[derive(Clone, Debug)]
pub struct Config {
    /// Label for the report: `pooled`, `isolated` or `static`.
    pub mode: String,
    pub seed: u64,
    pub instances: usize,
    /// Configuration shared by all instances.
    pub setup: Setup,
    /// Requests, sorted by arrival time.
    pub jobs: Vec<Job>,
    /// Faults, sorted by time.
    pub faults: Vec<Timed>,
    /// If true, check the affected instance's invariants after every event; otherwise check periodically.
    pub every_event: bool,
    /// If true, keep the log text in addition to its hash.
    pub keep_log: bool,
    /// The run fails if no request arrives or completes for this long (virtual time) after all faults have ended.
    pub stall_timeout: Duration,
    /// If true, a failed request is counted as too long instead of being retried.
    pub give_up: bool,
}

impl Config {
    /// A small stress scenario derived from `seed`: 2 to 5 instances with a few dozen rBlocks each, requests that
    /// outgrow them, and random faults.
    pub fn small(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed);
        let instances = rng.random_range(2..=5);
        let blocks = rng.random_range(16..48);
        let cost = CostModel { fixed_ns: 2e7, ..CostModel::small(blocks) };
        let tokens = blocks * cost.block_tokens;
        let synthetic = Synthetic {
            requests: 24,
            rate: 1.5,
            prompt: (4, tokens / 3),
            output: (4, tokens / 2),
            long_share: 0.25,
            long: (tokens / 2, tokens * 5 / 4),
        };
        let setup = Setup {
            cost,
            lend: 0.6,
            // Shorter than some faults, so that leases of live debtors expire too.
            lease: Duration::from_secs(3),
            schedule: SchedulerConfig {
                max_rows: 48,
                chunk_rows: 24,
                longest_step: None,
                free_rows: 0,
                light_rows: None,
                max_logits: 16,
                max_sequences: 8,
                replicas: 1,
                move_blocks: 4,
                share_prompts: 32,
            },
        };
        let faults = fault::random_faults(&mut rng, instances, Duration::from_secs(25));
        Self {
            mode: "pooled".into(),
            seed,
            instances,
            setup,
            jobs: synthetic.jobs(seed),
            faults,
            every_event: true,
            keep_log: false,
            stall_timeout: Duration::from_secs(600),
            give_up: false,
        }
    }
}

pub struct Outcome {
    pub report: Report,
    /// Empty unless `keep_log` was set.
    pub log: String,
}

enum Event {
    Job(usize),
    Retry(usize),
    Fault(usize),
    Restart(Slot),
    Resume(Slot),
    Heal(Slot, Slot),
    Tick(Slot),
    Net(Slot, Arrival<Payload>),
    Wake(Slot, u64, Wake),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unassigned,
    At(Slot),
    Done,
    TooLong,
}

struct Request {
    state: State,
    arrived: Duration,
    first: Option<Duration>,
}

struct Node {
    life: u64,
    instance: Option<Instance>,
    /// The process is paused until this time.
    paused: Option<Duration>,
    /// Time of the next queued tick.
    tick: Option<Duration>,
    /// Total tokens of the requests assigned to this node.
    load: u64,
    /// The version stamps of this node's ledger rows at the last invariant check.
    seen: BTreeMap<InstanceId, Stamp>,
}

pub struct World {
    config: Config,
    now: Duration,
    rng: ChaCha8Rng,
    nodes: Vec<Node>,
    network: Network<Payload>,
    events: BTreeMap<(Duration, u64), Event>,
    queued: u64,
    done: u64,
    requests: Vec<Request>,
    open: usize,
    faults_end: Duration,
    /// Time of the last request arrival or completion.
    progress: Duration,
    hasher: blake3::Hasher,
    log: String,
    report: Report,
    ttft: Histogram<u64>,
    latency: Histogram<u64>,
    inter_token: Histogram<u64>,
    tokens: u64,
    generated: u64,
    last_completion: Duration,
}

fn histogram() -> Histogram<u64> {
    // Microseconds, up to 30 days.
    Histogram::new_with_bounds(1, 2_600_000_000_000, 3).unwrap_or_else(|e| unreachable!("bad histogram bounds: {e}"))
}

impl World {
    pub fn new(config: Config) -> Self {
        let cost = &config.setup.cost;
        let ns = |ns: f64| Duration::from_nanos(ns as u64);
        let weather = NetworkConfig {
            delay: ns(cost.control_ns),
            jitter: ns(cost.control_ns * 4.0),
            // One-way latency of one layer; the creditor adds the round trips of all layers to its reply time.
            lane_delay: [ns(cost.layer_rtt_ns / 2.0), ns(cost.host_layer_rtt_ns / 2.0)],
            host_slots: cost.host_instances as usize,
            bytes_s: [cost.link_bytes_s, cost.host_link_bytes_s],
            loss: 0.01,
            duplicated: 0.01,
        };
        let node = |_| Node { life: 0, instance: None, paused: None, tick: None, load: 0, seen: BTreeMap::new() };
        let mut world = Self {
            now: Duration::ZERO,
            rng: ChaCha8Rng::seed_from_u64(config.seed),
            nodes: (0..config.instances).map(node).collect(),
            network: Network::new(weather),
            events: BTreeMap::new(),
            queued: 0,
            done: 0,
            requests: Vec::new(),
            open: 0,
            faults_end: config.faults.iter().map(Timed::end).max().unwrap_or_default(),
            progress: Duration::ZERO,
            hasher: blake3::Hasher::new(),
            log: String::new(),
            report: Report {
                seed: config.seed,
                instances: config.instances,
                mode: config.mode.clone(),
                ..Report::default()
            },
            ttft: histogram(),
            latency: histogram(),
            inter_token: histogram(),
            tokens: 0,
            generated: 0,
            last_completion: Duration::ZERO,
            config,
        };
        // Instances start one after another, before the first request arrives.
        for slot in 0..world.nodes.len() {
            world.push(Duration::from_millis(10) * slot as u32, Event::Restart(slot));
        }
        let start = Duration::from_millis(10) * world.nodes.len() as u32 + Duration::from_secs(1);
        for index in 0..world.config.jobs.len() {
            let arrived = start + world.config.jobs[index].at;
            world.requests.push(Request { state: State::Unassigned, arrived, first: None });
            world.push(arrived, Event::Job(index));
        }
        for index in 0..world.config.faults.len() {
            world.push(start + Duration::from_millis(world.config.faults[index].at_ms), Event::Fault(index));
        }
        world.faults_end += start;
        world.open = world.requests.len();
        world
    }

    /// Runs until all requests have completed and the cluster has settled, or until an invariant is violated.
    pub fn run(self) -> Outcome {
        self.run_with(|_| {})
    }

    /// Like [`run`](Self::run), but periodically calls `progress` with the number of unfinished requests.
    pub fn run_with(mut self, mut progress: impl FnMut(usize)) -> Outcome {
        let broken = self.run_to_end(&mut progress);
        self.report.violation = broken;
        self.finish()
    }

    fn run_to_end(&mut self, progress: &mut impl FnMut(usize)) -> Option<Violation> {
        while self.open > 0 || self.now < self.faults_end {
            if self.done.is_multiple_of(AUDIT_INTERVAL) {
                progress(self.open);
            }
            if let Err(violation) = self.step() {
                return Some(violation);
            }
            let since = self.progress.max(self.faults_end);
            if self.now > since + self.config.stall_timeout {
                let open: Vec<_> = (0..self.requests.len())
                    .filter(|i| !matches!(self.requests[*i].state, State::Done | State::TooLong))
                    .take(8)
                    .collect();
                return Some(
                    self.violation("waiting", format!("{} requests are stalled, including {open:?}", self.open)),
                );
            }
        }
        // Let leases expire and repayments arrive.
        let quiet = self.now + self.config.setup.lease + Duration::from_secs(5);
        while self.now < quiet {
            if let Err(violation) = self.step() {
                return Some(violation);
            }
        }
        let alive = |world: &Self, check: fn(&[&Instance]) -> Result<(), String>| {
            check(&world.nodes.iter().filter_map(|node| node.instance.as_ref()).collect::<Vec<_>>())
        };
        if let Err(broken) = alive(self, checker::settled) {
            return Some(self.violation("settled", broken));
        }
        // Datagram loss can get a member wrongly declared dead at any time, so allow time for it to rejoin.
        let deadline = self.now + CONVERGENCE_TIMEOUT;
        while let Err(broken) = alive(self, checker::ledgers) {
            if self.now > deadline {
                return Some(self.violation("ledgers", broken));
            }
            if let Err(violation) = self.step() {
                return Some(violation);
            }
        }
        let over =
            self.nodes.iter_mut().filter_map(|node| node.instance.as_mut()).find_map(|it| checker::no_leaks(it).err());
        over.map(|broken| self.violation("the end", broken))
    }

    fn violation(&self, what: &str, broken: String) -> Violation {
        let at_ns = self.now.as_nanos() as u64;
        Violation { seed: self.config.seed, event: self.done, at_ns, what: what.to_string(), broken }
    }

    fn push(&mut self, at: Duration, event: Event) {
        self.queued += 1;
        self.events.insert((at.max(self.now), self.queued), event);
    }

    fn note(&mut self, line: std::fmt::Arguments<'_>) {
        let start = self.log.len();
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.log, "{:?} {line}", self.now);
        self.hasher.update(&self.log.as_bytes()[start..]);
        if !self.config.keep_log {
            self.log.clear();
        }
    }

    /// Processes one event.
    fn step(&mut self) -> Result<(), Violation> {
        let Some(((at, _), event)) = self.events.pop_first() else {
            return Err(self.violation("nothing", "the event queue is empty before the end of the run".into()));
        };
        self.now = at;
        let slot = match &event {
            Event::Tick(slot) | Event::Net(slot, _) | Event::Wake(slot, ..) => Some(*slot),
            _ => None,
        };
        // Defer the events of a paused process, preserving their order.
        if let Some(until) = slot.and_then(|slot| self.nodes[slot].paused) {
            self.push(until, event);
            return Ok(());
        }
        self.done += 1;
        let name = match &event {
            Event::Job(index) => format!("request {index}"),
            Event::Retry(index) => format!("request {index} again"),
            Event::Fault(index) => format!("{:?}", self.config.faults[*index].fault),
            Event::Restart(slot) => format!("start {slot}"),
            Event::Resume(slot) => format!("resume {slot}"),
            Event::Heal(a, b) => format!("heal {a} {b}"),
            Event::Tick(slot) => format!("tick {slot}"),
            Event::Net(slot, arrival) => describe(*slot, arrival),
            Event::Wake(slot, _, what) => format!("wake {slot} {what:?}"),
        };
        self.note(format_args!("{name}"));
        self.apply(event).map_err(|broken| self.violation(&name, broken))?;
        let audited: Vec<Slot> = match slot {
            Some(slot) if self.config.every_event => vec![slot],
            _ if self.done.is_multiple_of(AUDIT_INTERVAL) => (0..self.nodes.len()).collect(),
            _ => Vec::new(),
        };
        for slot in audited {
            self.audit(slot).map_err(|broken| self.violation(&name, format!("instance {slot}: {broken}")))?;
        }
        Ok(())
    }

    fn audit(&mut self, slot: Slot) -> Result<(), String> {
        let mut seen = std::mem::take(&mut self.nodes[slot].seen);
        if let Some(it) = &self.nodes[slot].instance {
            checker::instance(it)?;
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

    fn apply(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Job(index) => {
                self.progress = self.now;
                self.route(index)
            }
            Event::Retry(index) => self.route(index),
            Event::Fault(index) => {
                let fault = self.config.faults[index].fault.clone();
                self.report.faults += 1;
                self.fault(fault);
                Ok(())
            }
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
            Event::Tick(slot) => {
                self.nodes[slot].tick = None;
                self.drive(slot, |it, now| match it.control.deadline() {
                    Some(deadline) if deadline <= now => it.tick(now),
                    _ => {}
                })
            }
            Event::Net(slot, arrival) => match self.network.admits(&arrival) {
                true => self.drive(slot, |it, now| it.arrived(now, arrival)),
                false => Ok(()),
            },
            Event::Wake(slot, life, what) if self.nodes[slot].life == life => {
                self.drive(slot, |it, now| it.on_timer(now, what))
            }
            Event::Wake(..) => Ok(()),
        }
    }

    /// Runs `act` on an instance, executes the resulting effects and schedules the instance's next tick.
    fn drive(&mut self, slot: Slot, act: impl FnOnce(&mut Instance, Duration)) -> Result<(), String> {
        let Some(it) = self.nodes[slot].instance.as_mut() else { return Ok(()) };
        act(it, self.now);
        let effects = it.take_effects();
        let deadline = it.control.deadline();
        for effect in effects {
            self.apply_effect(slot, effect)?;
        }
        for (at, to, arrival) in self.network.take() {
            self.push(at, Event::Net(to, arrival));
        }
        if let Some(at) = deadline.filter(|at| self.nodes[slot].tick.is_none_or(|tick| *at < tick)) {
            self.nodes[slot].tick = Some(at);
            self.push(at, Event::Tick(slot));
        }
        Ok(())
    }

    fn apply_effect(&mut self, slot: Slot, effect: Effect) -> Result<(), String> {
        let (now, rng) = (self.now, &mut self.rng);
        match effect {
            Effect::Dial { to, port, ask } => {
                let there = to.filter(|to| self.nodes.get(*to).is_some_and(|node| node.instance.is_some()));
                self.network.dial(now, rng, slot, there, port, ask);
            }
            Effect::Send { conn, bytes, since, payload } => {
                self.network.send(now, since.unwrap_or(now), rng, conn, bytes, payload);
            }
            Effect::Datagram { to, bytes } => self.network.datagram(now, rng, slot, to, bytes),
            Effect::Close { conn } => self.network.close(now, rng, conn),
            Effect::Wake { at, what } => {
                let life = self.nodes[slot].life;
                self.push(at, Event::Wake(slot, life, what));
            }
            Effect::Started { request } => {
                let request = &mut self.requests[request as usize];
                request.first.get_or_insert(now);
            }
            Effect::Finished { request, output: answer } => return self.complete(slot, request as usize, &answer),
            Effect::Failed { request, reason } => {
                self.note(format_args!("request {request} failed at {slot}: {reason}"));
                let index = request as usize;
                if self.config.give_up {
                    self.unload(slot, index);
                    self.too_long(index);
                } else {
                    self.requeue(index);
                }
            }
            Effect::Log(line) => self.note(format_args!("{slot}: {line}")),
        }
        Ok(())
    }

    // ---- requests -----------------------------------------------------------------

    fn route(&mut self, index: usize) -> Result<(), String> {
        if self.requests[index].state != State::Unassigned {
            return Ok(());
        }
        let job = &self.config.jobs[index];
        let (tokens, want) = (u64::from(job.prompt) + u64::from(job.output), job.output as usize);
        if !self.fits(tokens) {
            self.too_long(index);
            self.note(format_args!("request {index} is too long: {tokens} tokens"));
            return Ok(());
        }
        let up = self.nodes.iter().enumerate().filter(|(_, node)| node.instance.is_some());
        let Some((slot, _)) = up.min_by_key(|(slot, node)| (node.load, *slot)) else {
            self.push(self.now + RETRY_DELAY, Event::Retry(index));
            return Ok(());
        };
        let prompt = job.tokens(index as u64);
        self.requests[index].state = State::At(slot);
        self.nodes[slot].load += tokens;
        self.note(format_args!("request {index} to {slot}: {tokens} tokens"));
        if let Some(until) = self.nodes[slot].paused {
            // A paused process cannot accept the request; retry when it resumes.
            self.push(until, Event::Retry(index));
            self.requests[index].state = State::Unassigned;
            self.nodes[slot].load -= tokens;
            return Ok(());
        }
        self.drive(slot, |it, now| it.submit(now, index as u64, prompt, want))
    }

    /// Returns true if `tokens` fit in one pool plus everything that the other instances may lend.
    fn fits(&self, tokens: u64) -> bool {
        let setup = &self.config.setup;
        let lent = (f64::from(setup.cost.blocks) * setup.lend) as u64;
        let reach = u64::from(setup.cost.blocks) + lent * (self.config.instances as u64 - 1);
        tokens.div_ceil(u64::from(setup.cost.block_tokens)) <= reach
    }

    fn too_long(&mut self, index: usize) {
        self.requests[index].state = State::TooLong;
        self.report.too_long += 1;
        self.open -= 1;
    }

    /// Detaches a request from its instance and schedules the client's retry.
    fn requeue(&mut self, index: usize) {
        if let State::At(slot) = self.requests[index].state {
            self.unload(slot, index);
            self.requests[index].state = State::Unassigned;
            self.report.retries += 1;
            self.push(self.now + RETRY_DELAY, Event::Retry(index));
        }
    }

    fn unload(&mut self, slot: Slot, index: usize) {
        let job = &self.config.jobs[index];
        let node = &mut self.nodes[slot];
        node.load = node.load.saturating_sub(u64::from(job.prompt) + u64::from(job.output));
    }

    fn complete(&mut self, slot: Slot, index: usize, output: &[u32]) -> Result<(), String> {
        self.unload(slot, index);
        let job = &self.config.jobs[index];
        let expected = toy::reference(&job.tokens(index as u64), job.output as usize);
        if let Some(at) = output.iter().zip(&expected).position(|(a, b)| a != b) {
            return Err(format!(
                "request {index}: output token {at} of {} differs from the single-instance reference",
                expected.len()
            ));
        }
        if output.len() != expected.len() {
            return Err(format!("request {index}: got {} output tokens, expected {}", output.len(), expected.len()));
        }
        let (tokens, count) = (job.prompt as usize + job.output as usize, output.len() as u64);
        let request = &mut self.requests[index];
        request.state = State::Done;
        let us = |from: Duration, to: Duration| to.saturating_sub(from).as_micros() as u64;
        let first = request.first.unwrap_or(self.now);
        self.ttft.saturating_record(us(request.arrived, first).max(1));
        self.latency.saturating_record(us(request.arrived, self.now).max(1));
        if count > 1 {
            self.inter_token.saturating_record((us(first, self.now) / (count - 1)).max(1));
        }
        self.open -= 1;
        self.progress = self.now;
        self.last_completion = self.now;
        self.report.finished += 1;
        self.report.longest = self.report.longest.max(tokens);
        self.tokens += tokens as u64;
        self.generated += count;
        self.note(format_args!("request {index} answered by {slot}"));
        Ok(())
    }

    // ---- faults -------------------------------------------------------------------

    fn fault(&mut self, fault: Fault) {
        let ms = Duration::from_millis;
        match fault {
            Fault::Crash { node, back_ms } => {
                let Some(it) = self.nodes[node].instance.take() else { return };
                self.count(&it);
                self.nodes[node].paused = None;
                self.network.crash(self.now, &mut self.rng, node);
                for index in 0..self.requests.len() {
                    if self.requests[index].state == State::At(node) {
                        self.requeue(index);
                    }
                }
                self.push(self.now + ms(back_ms), Event::Restart(node));
            }
            Fault::Pause { node, ms: length } => {
                let until = self.now + ms(length);
                let target = &mut self.nodes[node];
                if target.instance.is_some() {
                    target.paused = Some(target.paused.map_or(until, |other| other.max(until)));
                    self.push(until, Event::Resume(node));
                }
            }
            Fault::Cut { a, b, ms: length } => self.cut(a, b, ms(length)),
            Fault::Isolate { node, ms: length } => {
                (0..self.nodes.len())
                    .filter(|other| *other != node)
                    .for_each(|other| self.cut(node, other, ms(length)));
            }
        }
        for (at, to, arrival) in self.network.take() {
            self.push(at, Event::Net(to, arrival));
        }
    }

    fn cut(&mut self, a: Slot, b: Slot, length: Duration) {
        if a != b {
            self.network.cut(self.now, &mut self.rng, a, b);
            self.push(self.now + length, Event::Heal(a, b));
        }
    }

    fn restart(&mut self, slot: Slot) -> Result<(), String> {
        if self.nodes[slot].instance.is_some() {
            return Ok(());
        }
        let seed = self.rng.random();
        let node = &mut self.nodes[slot];
        node.life += 1;
        node.tick = None;
        node.load = 0;
        node.seen.clear();
        let setup = self.config.setup.clone();
        node.instance = Some(Instance::new(setup, slot, node.life, self.config.instances, seed));
        self.drive(slot, |it, now| it.tick(now))
    }

    // ---- statistics ---------------------------------------------------------------

    fn count(&mut self, it: &Instance) {
        let control = it.control.controller().stats();
        let (complete, refused, rejected) = it.exchanges();
        let report = &mut self.report;
        report.steps += it.steps;
        report.loans += control.granted;
        report.refused += control.refused;
        report.lapsed += control.lapsed;
        report.lost += control.lost;
        report.moves += it.moves();
        report.exchanges += complete;
        report.failed_closed += refused + rejected;
        report.preemptions += it.iteration.scheduler.counters().preemptions;
        report.recoveries += it.iteration.scheduler.counters().recoveries;
        report.recomputed += it.iteration.scheduler.counters().recomputed_tokens;
        report.cached_tokens += it.iteration.scheduler.counters().cached_tokens;
    }

    fn finish(mut self) -> Outcome {
        for slot in 0..self.nodes.len() {
            if let Some(it) = self.nodes[slot].instance.take() {
                self.count(&it);
            }
        }
        let begun = self.requests.iter().map(|request| request.arrived).min().unwrap_or_default();
        let seconds = self.last_completion.saturating_sub(begun).as_secs_f64();
        let rate = |count: u64| if seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        let report = &mut self.report;
        report.seconds = seconds;
        report.tokens_s = rate(self.tokens);
        report.generated_s = rate(self.generated);
        report.first_token_ms = Times::of(&self.ttft);
        report.whole_ms = Times::of(&self.latency);
        report.between_ms = Times::of(&self.inter_token);
        report.lane_bytes = self.network.traffic.lane_bytes;
        report.control_messages = self.network.traffic.control_messages;
        report.control_bytes = self.network.traffic.control_bytes;
        report.events = self.done;
        report.log_hash = self.hasher.finalize().to_hex()[..16].to_string();
        Outcome { report: self.report, log: self.log }
    }
}

fn describe(slot: Slot, arrival: &Arrival<Payload>) -> String {
    match arrival {
        Arrival::Message { conn, message: Payload::Control(bytes) } => {
            format!("{slot} < {conn}: {} bytes {:?}", bytes.len(), blake3::hash(bytes).to_hex().get(..8))
        }
        Arrival::Message { conn, message: Payload::Lane(packet) } => format!("{slot} < {conn}: {packet}"),
        other => format!("{slot} < {other:?}"),
    }
}
