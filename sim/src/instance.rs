//! One simulated instance: a controller, a KV pool and the engine's real iteration logic ([`Iteration`]), on a toy device
//! whose step times come from the cost model. With several [`stages`], this is the first; its transfers stand for
//! those of the others, which have their own links.

mod compute;
mod cooperative;
mod effects;
pub mod requests;
pub mod stages;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::controller::{Input, Loan, LocalStats, Output};
use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::control::row::{Backlog, LinkRow, RankLayout, Tier};
use distkv_cluster::lane::iteration::{Iteration, with_control_input};
use distkv_cluster::prefix::locator::ClusterLocator;
use distkv_cluster::prefix::routing::Router;
use distkv_cluster::prefix::split::SWITCH_NS;
use distkv_cluster::schedule::block_table::HeldLoan;
use distkv_cluster::schedule::interface::{Action, Event, Mode};
use distkv_cluster::schedule::scheduler::Scheduler;
use distkv_cluster::schedule::sequence::SeqId;
use distkv_cluster::schedule::waits::Watchdog;
use distkv_cluster::transfer;
use distkv_kv::rblock::InstanceId;
use distkv_kv::step::AttnSeq;
use distkv_kv::tiers::{DiskIndex, Loaded, Tiers};

use self::requests::Running;
use super::config::Setup;
use super::control::{Control, EngineEvent, Identity};
use super::cost::CostModel;
use super::debtor::{Debtor, LANE_ASK};
use super::disk::Disk;
use super::launches::Launches;
use super::lender::{Lender, Work};
use super::network::{Arrival, Port, Slot};
use super::oracle::FINGERPRINT;
use super::packet::Packet;
use super::report::LargestBatch;
use super::toy;
use super::transfers::{self, Driver, TRANSFER_ASK, Token};

pub use self::effects::{Effect, Payload, Wake};

/// Minimum time to wait for a creditor's partial attention result before the creditor counts as lost.
const MIN_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which an otherwise idle engine checks whether write-back has freed blocks for a load.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Mask of the bits of an instance id that hold the simulated node's index.
const SLOT_BITS: u64 = 0xff;

pub fn slot_of_instance(instance: InstanceId) -> Slot {
    (instance.0 & SLOT_BITS) as Slot
}

/// Startup parameters of a simulated process.
pub struct Start {
    pub slot: Slot,
    /// Number of times that the node has started, including this one.
    pub life: u64,
    /// The size of the cluster to join; 0 for an isolated instance.
    pub peers: usize,
    pub shares_cache: bool,
    pub seed: u64,
    pub disk: Option<Arc<Disk>>,
    /// The number of stages of each node.
    pub stages: Vec<u32>,
    pub role: Role,
}

/// The toy model divides evenly into any number of stages, up to 16.
fn layout(stages: u32) -> RankLayout {
    const LAYERS: u32 = 720_720;
    RankLayout { tensor: 1, pipeline: stages, cuts: (1..stages).map(|stage| stage * (LAYERS / stages)).collect() }
}

struct Step {
    number: u64,
    begun: Duration,
    /// How long the step would take without its prefill rows.
    decode_ns: f64,
    /// Time at which the local computation finishes.
    local: Duration,
    /// Duration of each half's non-attention work.
    gemms: [Duration; 2],
    launches: Launches,
    ending: bool,
}

/// One simulated process; a restart creates a new one.
pub struct Instance {
    pub id: InstanceId,
    pub control: Control,
    pub tiers: Tiers,
    pub driver: Driver,
    /// The routing state of this node's ingress.
    pub router: Router,
    /// The engine's iteration logic, which owns the scheduler.
    pub iteration: Iteration,
    /// Number of steps started, and their rows.
    pub steps: u64,
    pub rows: u64,
    pub largest_batch: LargestBatch,
    pub stages: stages::Stages,
    /// Its cost model describes a single pipeline stage.
    setup: Setup,
    role: Role,
    /// Until the first of these, each reply to a debtor is late by the second.
    slowness: (Duration, Duration),
    debtor: Debtor,
    lender: Lender,
    host_lender: Option<Lender>,
    turn: Option<cooperative::Progress>,
    running: BTreeMap<SeqId, Running>,
    next_seq: SeqId,
    inbox: Vec<EngineEvent>,
    step: Option<Step>,
    /// rBlocks have migrated home just before `step`.
    has_fetched: bool,
    /// Device time spent on debtors' queries during the last step.
    lent_time: Duration,
    /// The device is busy with debtors' queries until this time.
    serving: Duration,
    /// The same for the thread that serves the host tier.
    host_serving: Duration,
    lanes_wake: Option<Duration>,
    watchdog: Watchdog,
    /// Upper limit on the rBlocks that other instances can lend, as last reported.
    lendable: usize,
    effects: Vec<Effect>,
}

impl Instance {
    /// Creates an instance; the first [`tick`](Self::tick) starts it.
    pub fn new(setup: Setup, Start { slot, life, peers, shares_cache, seed, disk, stages, role }: Start) -> Self {
        // As on real nodes, the shape is the same with any number of stages.
        let shape = setup.cost.of_stage().shape();
        let chunk_bytes = transfers::chunk_bytes(&shape, setup.cost.blocks);
        let setup = Setup { cost: CostModel { stages: stages[slot], ..setup.cost }.of_stage(), ..setup };
        let cost = &setup.cost;
        let main = toy::pool(shape, cost.blocks);
        let host = (setup.host_blocks > 0).then(|| toy::pool(shape, setup.host_blocks));
        let manage = |pool: &Arc<_>, lend| RManager::new(PoolSource::Pool(Arc::clone(pool)), lend, setup.lease);
        let (rmanager, host_rmanager) =
            (manage(&main, setup.lend), host.as_ref().map(|pool| manage(pool, setup.host_lend())));
        let mut lender = Lender::new(slot, rmanager.lent_pool().clone(), cost);
        lender.is_on_cpus = role == Role::Lender && cost.tier == Tier::Host;
        lender.mismatched = (0..stages.len()).filter(|&other| !stages[other].is_multiple_of(cost.stages)).collect();
        let host_lender = host_rmanager.as_ref().map(|host| Lender::of_host_tier(slot, host.lent_pool().clone(), cost));
        // The id's low bits hold the node's index, which keeps logs readable.
        let id =
            InstanceId::from_bits(distkv_workload::mix(seed, 1) << 16 | life << 8 & 0xff00 | slot as u64 & SLOT_BITS);
        let top_k = cost.sparse.map(|indexer| indexer.top_k);
        let identity = Identity {
            instance: id,
            role,
            top_k,
            query_bytes: cost.query_bytes,
            slot,
            host: cost.host(slot) as u64,
            instances: peers,
            shares_cache,
            tier: cost.tier,
            shape,
            layout: layout(cost.stages),
            disk: disk.clone(),
        };
        let loans = std::iter::once(&rmanager).chain(&host_rmanager).map(|it| it.lent_pool().clone()).collect();
        let control = Control::new(&identity, rmanager, host_rmanager, seed);
        let directory = control.controller().directory().clone();
        let pools: Vec<_> = std::iter::once(&main).chain(&host).cloned().collect();
        let tiers = Tiers { main, host, disk: disk.clone().map(|disk| disk as Arc<dyn DiskIndex>) };
        let CostModel { block_tokens, layers, token_bytes, query_bytes, .. } = *cost;
        let sizes = Sizes { block_tokens, layers, token_bytes, query_bytes, top_k };
        let locator = ClusterLocator::new(directory.clone(), sizes, tiers.disk.clone());
        let scheduler = Scheduler::new(setup.schedule, tiers.clone(), FINGERPRINT, Box::new(locator)).with_mode(Mode {
            local_groups: setup.local_groups,
            stages: cost.stages as usize,
            ..Mode::default()
        });
        let config = transfer::Config {
            instance: id,
            adapters: vec![transfers::ADAPTER],
            pools: Arc::new(move || pools.clone()),
            loans,
            disk: tiers.disk.clone(),
            directory: directory.clone(),
            lend: setup.lend,
            timeout: transfers::TIMEOUT,
            chunk_bytes,
        };
        Self {
            id,
            control,
            tiers,
            driver: Driver::new(config, disk, life, cost),
            router: Router::new(directory, sizes),
            iteration: Iteration::new(scheduler),
            steps: 0,
            rows: 0,
            largest_batch: LargestBatch::default(),
            stages: stages::Stages::default(),
            debtor: Debtor::new(id, life, shape, cost),
            lender,
            host_lender,
            turn: None,
            setup,
            role,
            slowness: Default::default(),
            running: BTreeMap::new(),
            next_seq: 1,
            inbox: Vec::new(),
            step: None,
            has_fetched: false,
            lent_time: Duration::ZERO,
            serving: Duration::ZERO,
            host_serving: Duration::ZERO,
            lanes_wake: None,
            watchdog: Watchdog::default(),
            lendable: 0,
            effects: Vec::new(),
        }
    }

    /// Drains the pending effects.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns the numbers of queries served as a creditor, refusals as a creditor, and partials rejected as a debtor.
    pub fn exchanges(&self) -> (u64, u64, u64) {
        let lenders = || std::iter::once(&self.lender).chain(&self.host_lender);
        (lenders().map(|it| it.served).sum(), lenders().map(|it| it.refused).sum(), self.debtor.lanes.rejected())
    }

    /// True while the device computes, or KV is copied that a request waits for.
    pub fn is_working(&self) -> bool {
        let scheduler = &self.iteration.scheduler;
        let copies =
            scheduler.stats().loads > 0 || self.driver.transfers.is_writing_back() && scheduler.needs_polling();
        self.step.is_some() || self.stages.in_flight() > 0 || copies
    }

    /// Number of rBlocks moved to creditors.
    pub fn moves(&self) -> u64 {
        self.debtor.moves
    }

    /// Runs the controller's timers and, when due, the migration planner.
    pub fn tick(&mut self, now: Duration) {
        let stats = self.iteration.scheduler.stats();
        let (running, waiting) = (stats.running as u32, (stats.waiting - stats.deferred) as u32);
        let cost = &self.setup.cost;
        // With sparse attention, the GPU gathers the keys of its own host tier if that is faster.
        let gathers = cost.sparse.is_some() && self.role == Role::Engine;
        let gather_ns = if gathers { cost.token_bytes as f64 / cost.bus_bytes_s * 1e9 } else { f64::INFINITY };
        let host_key_ns = (cost.key_ns * cost.cpu_slowdown).min(gather_ns) as f32;
        let perf = Some(match self.role {
            Role::Engine => self.own_perf(),
            Role::Lender => PerfModel::of_memory(if self.lender.is_on_cpus { host_key_ns } else { cost.key_ns as f32 }),
        });
        let host_key_ns = Some(host_key_ns);
        let stats =
            LocalStats { running, waiting, perf, backlog: self.backlog(), host_key_ns, ..LocalStats::default() };
        self.control.tick(now, stats);
        self.measure_lanes(now);
        if let Some(report) = self.iteration.report(now) {
            self.control.feed(now, Input::Report(report));
        }
        self.work(now);
    }

    /// Like a real node, measures the path to each new creditor.
    fn measure_lanes(&mut self, now: Duration) {
        for peer in std::mem::take(&mut self.control.unmeasured) {
            let cost = &self.setup.cost;
            let same_host = cost.host(slot_of_instance(peer.owner())) == cost.host(slot_of_instance(self.id));
            let bytes_s = if same_host && !peer.is_host_tier() { cost.host_link_bytes_s } else { cost.link_bytes_s };
            let rtt_us = (cost.exchanges_ns(same_host) / f64::from(cost.layers) / 1e3) as u32;
            self.control.feed(now, Input::LaneMeasured(LinkRow { peer, rtt_us, mb_s: (bytes_s / 1e6) as u32 }));
        }
    }

    /// A step-time model as a real engine would fit it.
    fn perf(&self, key_ns: f64) -> PerfModel {
        let CostModel { fixed_ns, row_ns, .. } = self.setup.cost;
        PerfModel { fixed_ns: fixed_ns as f32, row_ns: row_ns as f32, key_ns: key_ns as f32 }
    }

    fn own_perf(&self) -> PerfModel {
        self.perf(self.setup.cost.sparse.map_or(self.setup.cost.key_ns, |indexer| indexer.key_ns))
    }

    fn backlog(&self) -> Backlog {
        let cost = &self.setup.cost;
        let prefill = self.perf(cost.sparse.map_or(cost.pair_ns, |indexer| indexer.pair_ns));
        // A node without a model has no prefill to measure.
        Backlog { prefill: (self.role == Role::Engine).then_some(prefill), ..self.iteration.backlog() }
    }

    /// Delays each reply to a debtor, up to the time `until`.
    pub fn slow_down(&mut self, until: Duration, by: Duration) {
        self.slowness = (until, by);
    }

    /// Asks the cluster to clear its cache.
    pub fn request_clear(&mut self, now: Duration) {
        let at_ms = (now.as_millis() as u64).max(self.control.controller().latest_clear() + 1);
        self.control.feed(now, Input::ClearCache { at_ms });
        self.work(now);
    }

    /// Handles a network event.
    pub fn arrived(&mut self, now: Duration, arrival: Arrival<Payload>) {
        self.debtor.now = now;
        match arrival {
            Arrival::Connected { conn, ask } if ask & LANE_ASK != 0 => self.debtor.connected(ask, conn),
            Arrival::ConnectFailed { ask } if ask & LANE_ASK != 0 => self.debtor.failed(ask),
            Arrival::Connected { conn, ask } if ask & TRANSFER_ASK != 0 => self.driver.dialed(now, ask, Some(conn)),
            Arrival::ConnectFailed { ask } if ask & TRANSFER_ASK != 0 => self.driver.dialed(now, ask, None),
            Arrival::Accepted { conn, port: Port::Transfer } => self.driver.accepted(conn),
            Arrival::Message { conn, message: Payload::Transfer(packet) } => self.driver.arrived(now, conn, packet),
            Arrival::Closed { conn } if self.driver.has(conn) => self.driver.closed(now, conn),
            Arrival::Accepted { conn, port: Port::Lane } => self.lender.accepted(conn),
            Arrival::Accepted { conn, port: Port::HostLane } => {
                self.host_lender.iter_mut().for_each(|it| it.accepted(conn))
            }
            Arrival::Message { conn, message: Payload::Lane(message) } => self.lane(now, conn, message),
            Arrival::Closed { conn } if self.lender.has(conn) => self.lender.closed(conn),
            Arrival::Closed { conn } if self.is_host_lane(conn) => {
                self.host_lender.iter_mut().for_each(|it| it.closed(conn))
            }
            Arrival::Closed { conn } if self.debtor.has(conn) => self.debtor.closed(conn),
            Arrival::Datagram { .. } => {
                self.control.arrived(now, arrival);
                self.collect();
                // Most events are gossip, which does not wake a real engine either. Ticks keep polling it.
                if self.inbox.is_empty() {
                    return;
                }
            }
            _ => self.control.arrived(now, arrival),
        }
        self.work(now);
    }

    /// Handles a timer set by [`Effect::Wake`].
    pub fn on_timer(&mut self, now: Duration, what: Wake) {
        self.debtor.now = now;
        let (current, begun) = self.step.as_ref().map_or((None, now), |step| (Some(step.number), step.begun));
        match what {
            Wake::StepEnd(step) if current == Some(step) => self.finish_step(begun, now),
            Wake::StepDeadline(step) if current == Some(step) => match self.debtor.busy_until + MIN_REPLY_TIMEOUT {
                at if at > now => self.effects.push(Effect::Wake { at, what }),
                _ => self.debtor.give_up(),
            },
            // A debtor needs the partials of all stages.
            Wake::Answer(_) if self.stages.has_stopped() => {}
            Wake::Answer(conn) => {
                self.lender.finish_query(&self.debtor.memory, conn);
                self.host_lender.iter_mut().for_each(|it| it.finish_query(&self.driver.host_memory, conn));
                while let Some(packet) =
                    std::iter::once(&mut self.lender).chain(&mut self.host_lender).find_map(|it| it.next_deferred(conn))
                {
                    self.lane(now, conn, packet);
                }
            }
            Wake::Transfer(timer) => self.driver.on_timer(now, timer, &mut self.debtor.memory),
            Wake::Lanes => self.lanes_wake = self.lanes_wake.filter(|at| *at > now),
            Wake::StepEnd(_) | Wake::StepDeadline(_) | Wake::Returned | Wake::Layer => {}
        }
        self.work(now);
    }

    fn is_host_lane(&self, conn: u64) -> bool {
        self.host_lender.as_ref().is_some_and(|lender| lender.has(conn))
    }

    fn lane(&mut self, now: Duration, conn: u64, packet: Packet) {
        let (lender, memory, serving) = match self.host_lender.as_mut().filter(|lender| lender.has(conn)) {
            Some(lender) => (lender, &mut self.driver.host_memory, &mut self.host_serving),
            None if self.lender.has(conn) => (&mut self.lender, &mut self.debtor.memory, &mut self.serving),
            None => return self.debtor.arrived(conn, packet),
        };
        let Some(Work { query, cpu, streamed }) = lender.arrived(memory, conn, packet) else { return };
        // Debtors are served one at a time. Time taken from a running step is charged to the next step; an idle
        // device is not charged.
        *serving = self.driver.stream(now.max(*serving), streamed) + query.attention + cpu;
        let mut at = *serving + query.exchanges + if now < self.slowness.0 { self.slowness.1 } else { Duration::ZERO };
        if let Some(step) = self.step.as_ref().filter(|_| !query.attention.is_zero()) {
            self.lent_time += query.attention;
            at += step.launches.delay(&self.setup.cost, now, &query);
        }
        if at > now + MIN_REPLY_TIMEOUT / 2 {
            lender.report_busy(conn, at);
        }
        self.effects.push(Effect::Wake { at, what: Wake::Answer(conn) });
    }

    // ---- the step loop ----------------------------------------------------------

    /// Makes all progress that is possible at `now`.
    fn work(&mut self, now: Duration) {
        self.debtor.now = now;
        if let Some(at_ms) = self.control.clear.take() {
            self.driver.clear(at_ms);
            self.control.feed(now, Input::CacheCleared { at_ms });
        }
        self.driver.tick(now);
        self.collect();
        if self.step.is_some() {
            self.advance_turn(now);
            self.schedule_step_end(now);
        } else {
            self.iterate(now);
            self.driver.tick(now);
        }
        self.collect();
        // This instance's host tier replies at once, and a transfer may fail at once.
        let has_pending_events = !self.inbox.is_empty() || self.driver.transfers.has_finished();
        if self.step.is_none() && has_pending_events && self.lanes_wake.is_none_or(|at| at > now + POLL_INTERVAL) {
            self.lanes_wake = Some(now + POLL_INTERVAL);
            self.effects.push(Effect::Wake { at: now + POLL_INTERVAL, what: Wake::Lanes });
        }
    }

    /// Gathers the pending outputs of the controller, the lanes and the transfers.
    fn collect(&mut self) {
        self.effects.append(&mut self.control.effects);
        self.effects.append(&mut self.debtor.effects);
        for lender in std::iter::once(&mut self.lender).chain(&mut self.host_lender) {
            self.effects.append(&mut lender.effects);
        }
        self.driver.execute_orders(self.debtor.now, &self.debtor.memory);
        self.effects.append(&mut self.driver.effects);
        self.driver.delivered.drain(..).for_each(|message| self.iteration.scheduler.handle(Event::Ring(message)));
        self.inbox.append(&mut self.control.events);
    }

    fn iterate(&mut self, now: Duration) {
        self.deliver_returned(now);
        loop {
            self.collect();
            if self.inbox.is_empty() {
                break;
            }
            for event in std::mem::take(&mut self.inbox) {
                self.handle_event(event);
            }
            self.execute_actions(now);
        }
        while let Some((token, found)) = self.driver.transfers.poll_finished() {
            match token {
                Token::Load(ticket) => self.iteration.scheduler.handle(Event::Loaded(now, Loaded { ticket, found })),
                Token::Migration(id) => self.iteration.migrated(id, found),
            }
        }
        self.debtor.tick();
        if self.stages.in_flight() == self.setup.cost.stages as usize {
            return;
        }
        let waiters = self.watchdog.poll(now, &self.iteration.scheduler);
        self.effects.extend(waiters.into_iter().flatten().find(|waiter| waiter.is_stuck).map(Effect::Stuck));
        self.has_fetched = self.iteration.prepare(now, &mut self.debtor) > 0;
        self.execute_actions(now);
        let polls = self.iteration.batch.is_empty() && self.iteration.scheduler.needs_polling();
        let deadline = self.debtor.lanes.deadline().into_iter().chain(polls.then_some(now + POLL_INTERVAL)).min();
        if let Some(at) = deadline.filter(|at| self.lanes_wake.is_none_or(|set| *at < set)) {
            self.lanes_wake = Some(at);
            self.effects.push(Effect::Wake { at, what: Wake::Lanes });
        }
        if !self.iteration.batch.is_empty() {
            self.begin_step(now);
        }
    }

    fn handle_event(&mut self, event: EngineEvent) {
        match event {
            EngineEvent::Output(output) => self.handle_output(output),
            EngineEvent::Slack(slack) => {
                self.lendable = slack.cap + slack.avoided.iter().map(|avoided| avoided.blocks).sum::<usize>();
                self.iteration.scheduler.handle(Event::Lendable(slack));
            }
            EngineEvent::MemoryReturned => self.iteration.scheduler.handle(Event::MemoryReturned),
        }
    }

    fn handle_output(&mut self, output: Output) {
        let iteration = &mut self.iteration;
        match output {
            Output::Granted { request, loans } => {
                for loan in &loans {
                    self.debtor.open(loan.creditor, self.control.creditor(loan.creditor));
                }
                let held = |l: Loan| HeldLoan::new(l.creditor, l.loan, l.epoch, l.blocks, l.pinned_at);
                iteration.granted(request, loans.into_iter().map(held).collect());
            }
            Output::Refused { request, reason } => iteration.refused(request, &reason.to_string()),
            Output::LoansLost { loans } => iteration.loans_lost(loans.iter().map(|l| (l.creditor, l.loan))),
            Output::CreditorDown { instance } => iteration.creditor_lost(&mut self.debtor, instance),
            Output::LeaseUntil { creditor, until } => self.debtor.lanes.set_lease(creditor, until),
            Output::CreditorLeaves { creditor } => iteration.scheduler.handle(Event::CreditorLeaves(creditor)),
            Output::Moves(moves) => iteration.scheduler.handle(Event::Plan(moves.iter().map(Into::into).collect())),
            _ => unreachable!("{output:?} is not for the engine"),
        }
    }

    fn execute_actions(&mut self, now: Duration) {
        for failure in self.iteration.take_failed() {
            self.effects.push(Effect::LaneFailed(format!("lost {}: {}", failure.creditor, failure.reason)));
            failure.input().into_iter().for_each(|input| self.control.feed(now, input));
        }
        for action in self.iteration.actions(now, &mut self.debtor) {
            match action {
                Action::Load(load) => self.driver.load(now, load),
                Action::Ring(order) => self.driver.transfers.execute(now, order),
                Action::Fail { seq, error } => self.give_up(seq, error),
                action => with_control_input(action, |input| self.control.feed(now, input)),
            }
        }
        for (id, migration) in self.iteration.take_migrations() {
            self.driver.transfers.migrate(now, migration, Token::Migration(id));
        }
    }

    fn begin_step(&mut self, now: Duration) {
        self.iteration.begin_step(&mut self.debtor);
        self.debtor.send_queries(self.iteration.batch.halves.is_some());
        let (cost, batch) = (&self.setup.cost, &self.iteration.batch);
        let attention = |seq: &AttnSeq| {
            let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
            let (rows, context) = (seq.rows as usize, seq.position + seq.rows);
            let keys = cost.selected(runs.iter().map(|run| u64::from(run.tokens)).sum(), context);
            cost.indexer_ns(rows, context) + cost.attention_ns(rows, keys)
        };
        let local: f64 = batch.seqs.iter().map(attention).sum();
        let decode_ns = match batch.decoding as usize {
            0 => 0.0,
            rows => cost.rows_ns(rows) + cost.logits_ns(rows) + batch.seqs[..rows].iter().map(attention).sum::<f64>(),
        };
        let ns = |ns: f64| Duration::from_nanos(ns as u64);
        let mut gemms = [Duration::ZERO; 2];
        let switches_ns = if batch.halves.is_some() { f64::from(cost.layers) * SWITCH_NS } else { 0.0 };
        batch.half_rows().zip(&mut gemms).for_each(|(rows, time)| *time = ns(cost.rows_ns(rows.len()) + switches_ns));
        let overhead = (gemms[0] + gemms[1]).saturating_sub(ns(cost.rows_ns(batch.tokens.len())));
        let lends = self.control.controller().rmanager().lent() > 0;
        let launches = Launches::new(cost, now, batch.tokens.len(), local, lends);
        // Charge the device time spent on debtors during the previous step.
        let logits = ns(cost.logits_ns(batch.logit_rows.len()));
        let local = now + launches.duration(cost) + logits + overhead + std::mem::take(&mut self.lent_time);
        self.steps += 1;
        self.rows += batch.tokens.len() as u64;
        let number = self.steps;
        if self.debtor.awaits() {
            let at = now + MIN_REPLY_TIMEOUT + self.debtor.remote_time() * 8;
            self.effects.push(Effect::Wake { at, what: Wake::StepDeadline(number) });
        }
        self.step = Some(Step { number, begun: now, decode_ns, local, gemms, launches, ending: false });
        self.begin_turn(now);
        self.schedule_step_end(now);
    }

    /// Sets the timer for the end of the step, once the step no longer waits for a peer.
    fn schedule_step_end(&mut self, now: Duration) {
        let mut is_ready = || !self.debtor.awaits() && self.turn.is_none();
        if let Some(step) = self.step.as_mut().filter(|step| !step.ending && is_ready()) {
            step.ending = true;
            let at = step.local.max(self.debtor.end_of_exchanges(now, step.gemms));
            self.effects.push(Effect::Wake { at, what: Wake::StepEnd(step.number) });
        }
    }

    fn finish_step(&mut self, begun: Duration, now: Duration) {
        let (without_ns, batch) = (self.step.take().map_or(0.0, |step| step.decode_ns), &self.iteration.batch);
        if let rows @ 1.. = batch.tokens.len() - batch.decoding as usize {
            let took_ns = (now - begun).as_nanos() as f64;
            self.iteration.scheduler.handle(Event::PrefillTimed { rows, took_ns, without_ns });
        } else {
            let step_ms = (now - begun).as_secs_f64() * 1e3;
            self.largest_batch.observe(LargestBatch { requests: batch.items.len(), step_ms });
            if !batch.writes.is_empty() || self.has_fetched {
                let keys = batch.items.iter().map(|item| f64::from(item.position)).sum();
                let own_ns = self.own_perf().step_ns(batch.items.len() as f64, keys);
                let without_ns = own_ns + self.iteration.scheduler.remote_wait_ns();
                self.iteration.scheduler.handle(Event::MigrationTimed { took_ns: step_ms * 1e6, without_ns });
            }
        }
        // Also compute the batch rows invalidated by a lost loan, to verify that their garbage output is harmless.
        let tokens: BTreeMap<SeqId, u32> =
            (0..self.iteration.batch.items.len()).map(|index| self.compute(index)).collect();
        self.iteration.end_layers(&mut self.debtor);
        self.iteration.complete(&mut self.debtor);
        self.enter_stages(begun, now, tokens);
        self.deliver_returned(now);
    }
}
