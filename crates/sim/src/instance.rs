//! One simulated instance: a controller, a KV pool and the real [step loop](distkv_cluster::step_loop). Its [`Worker`]
//! is a toy device whose step times come from the cost model. With several [`stages`], this is the first; its transfers
//! stand for those of the others, which have their own links.

mod actions;
mod compute;
mod cooperative;
mod encoder;
pub mod head;
mod inputs;
mod requests;
mod scores;
pub mod stages;
mod worker;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::controller::{ControlAction, Input, Loan, LocalStats};
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::residency_row::Kind;
use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::control::row::{Backlog, LinkRow, RankLayout, Tier, UpdateRow};
use distkv_cluster::policy::locator::ClusterLocator;
use distkv_cluster::residency::Grant;
use distkv_cluster::step_loop::{Executor, StepLoop};
use distkv_cluster::transfer;
use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_kv::tiers::{DiskIndex, Loaded, Tiers};
use distkv_schedule::block_table::HeldLoan;
use distkv_schedule::interface::{Event, Mode};
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::SeqId;

use self::encoder::Encoder;
use self::stages::InFlight;
use self::worker::{MIN_REPLY_TIMEOUT, POLL_INTERVAL, Worker};
use super::config::{Config, Routing, Setup};
use super::control::{Control, EngineEvent, Identity};
use super::cost::CostModel;
use super::debtor::{Debtor, LANE_ASK};
use super::disk::Disk;
use super::groups::Device;
use super::lender::{Lender, Work};
use super::network::{Arrival, Port, Slot};
use super::oracle::FINGERPRINT;
use super::packet::Packet;
use super::toy;
use super::transfers::{self, Driver, TRANSFER_ASK, Token};

pub use self::actions::{SimAction, SimPayload, Wake};

const NEVER_ENDS: &str = "a simulated device is never lost";

/// Mask of the bits of an instance id that hold the simulated node's index.
const SLOT_BITS: u64 = 0xff;

pub fn slot_of_instance(instance: InstanceId) -> Slot {
    (instance.0 & SLOT_BITS) as Slot
}

pub fn slot_of_node(node: NodeId) -> Slot {
    slot_of_instance(node.first_instance())
}

/// Startup parameters of a simulated instance.
pub struct Start {
    pub slot: Slot,
    /// Counts the node's processes and instances, including this one.
    pub life: u64,
    pub seed: u64,
    pub disk: Option<Arc<Disk>>,
    /// The [name](crate::config::Paths::names) of its model; `None` for a node whose device is empty.
    pub name: Option<usize>,
    pub grant: Grant,
    pub device: Rc<Device>,
    /// Set in a further seat: its node.
    pub seat_of: Option<NodeId>,
    /// The instance that it replaces in the same process, and the time of that.
    pub earlier: Option<(Instance, Duration)>,
}

/// The toy model divides evenly into any number of stages, up to 16.
fn layout(tensor: u32, stages: u32) -> RankLayout {
    const LAYERS: u32 = 720_720;
    RankLayout { tensor, pipeline: stages, cuts: (1..stages).map(|stage| stage * (LAYERS / stages)).collect() }
}

/// A restart or a load creates a new one. Between two loads, it is vacant, and only its node's control plane runs.
pub struct Instance {
    pub id: InstanceId,
    pub steps: StepLoop<InFlight>,
    pub worker: Worker,
    /// See [`Start::name`].
    pub name: Option<usize>,
    /// For its ledger row.
    pub updates: Option<UpdateRow>,
    role: Role,
    /// It takes the place of the step loop.
    encoder: Option<Encoder>,
    /// Until the first of these, each reply to a debtor is late by the second.
    slowness: (Duration, Duration),
    lender: Lender,
    host_lender: Option<Lender>,
    next_seq: SeqId,
    inbox: Vec<EngineEvent>,
    /// The sequences that have come and gone during the current step.
    unseen: Vec<SeqId>,
    cancelled: Vec<SeqId>,
    /// The backlog without `unseen`.
    seen_backlog: Backlog,
    /// The device is busy with debtors' queries until this time.
    serving: Duration,
    /// The same for the thread that serves the host tier.
    host_serving: Duration,
    /// Upper limit on the rBlocks that other instances can lend, as last reported.
    lendable: usize,
    /// The further ones that are away.
    away: usize,
}

/// The nodes that the member in `slot` joins.
fn seeds(cluster: &Config, slot: Slot) -> Vec<Slot> {
    match (&cluster.routing, cluster.place_of(slot)) {
        // Up to three, as an operator would give.
        (Routing::Pooled, (_, 0)) => (0..cluster.instances).filter(|other| *other != slot).take(3).collect(),
        _ => Vec::new(),
    }
}

impl Instance {
    /// Creates an instance; the first [`tick`](Self::tick) starts it.
    pub fn new(
        cluster: &Config,
        Start { slot, life, seed, disk, name, grant, device: shared, seat_of, earlier }: Start,
    ) -> Self {
        let (node, _) = cluster.place_of(slot);
        let model = cluster.model_of(slot);
        let resident = name.and_then(|name| cluster.resident(slot, name));
        let setup = resident.map_or_else(|| cluster.setup_of(slot), |(model, room)| model.setup_with(grant, room));
        let encoder =
            resident.filter(|(it, _)| it.kind == Kind::Encoder).map(|_| Encoder::new(setup.schedule.max_rows));
        let has_kv = name.is_some() && encoder.is_none();
        let role = if cluster.memory_node(slot).is_some() || name.is_none() { Role::Lender } else { Role::Engine };
        // As on real nodes, the shape is the same with any number of stages.
        let shape = setup.cost.of_stage().shape();
        let first = if cluster.neighbors.is_empty() && resident.is_none() { &setup.cost } else { &cluster.setup.cost };
        let chunk_bytes = transfers::chunk_bytes(&first.of_stage().shape(), first.blocks);
        let setup = Setup { cost: CostModel { stages: cluster.stages_of(slot), ..setup.cost }.of_stage(), ..setup };
        let cost = &setup.cost;
        let main = toy::pool(shape, cost.blocks);
        let host = (setup.host_blocks > 0 && has_kv).then(|| toy::pool(shape, setup.host_blocks));
        let manage = |pool: &Arc<_>, lend| RManager::new(PoolSource::Pool(Arc::clone(pool)), lend, setup.lease);
        let rmanager = manage(&main, setup.lend);
        let host_rmanager = host.as_ref().map(|pool| manage(pool, setup.host_lend()));
        let rmanager = if has_kv { rmanager } else { RManager::new(PoolSource::Nothing, 0.0, setup.lease) };
        let mut lender = Lender::new(slot, rmanager.lent_pool().clone(), cost);
        lender.is_on_cpus = role == Role::Lender && cost.tier == Tier::Host;
        lender.meet_others(cluster, resident.is_some());
        let host_lender = host_rmanager.as_ref().map(|host| Lender::of_host_tier(slot, host.lent_pool().clone(), cost));
        // The id's low bits hold the node's index, which keeps logs readable.
        let bits = distkv_workload::mix(seed, 1) << 16 | life << 8 & 0xff00 | slot as u64 & SLOT_BITS;
        let id = earlier.as_ref().map_or(InstanceId::from_bits(bits), |(earlier, _)| earlier.id.next());
        let identity = Identity {
            instance: id,
            role,
            top_k: cost.sparse.map(|indexer| indexer.top_k),
            query_bytes: cost.query_bytes,
            slot,
            host: cost.host(node) as u64,
            model,
            name: name.unwrap_or(0),
            takes_updates: name == Some(0) && cluster.takes_updates(slot),
            seeds: seeds(cluster, slot),
            seat_of,
            shares_cache: cluster.shares_cache && has_kv,
            tier: cost.tier,
            shape: has_kv.then_some(shape),
            layout: name
                .map(|_| layout(if model == 0 && resident.is_none() { cluster.tensor } else { 1 }, cost.stages))
                .unwrap_or_default(),
            disk: disk.clone(),
        };
        let loans = std::iter::once(&rmanager).chain(&host_rmanager).map(|it| it.lent_pool().clone()).collect();
        let control = match earlier {
            Some((earlier, now)) => earlier.worker.control.replace_instance(now, &identity, rmanager, host_rmanager),
            None => Control::new(&identity, rmanager, host_rmanager, seed),
        };
        let directory = control.controller().directory().clone();
        let pools: Vec<_> = std::iter::once(&main).chain(&host).cloned().collect();
        let tiers = Tiers { main, host, disk: disk.clone().map(|disk| disk as Arc<dyn DiskIndex>) };
        let locator = ClusterLocator::new(id, directory.clone(), cost.sizes(), tiers.disk.clone());
        let scheduler = Scheduler::new(setup.schedule, tiers.clone(), FINGERPRINT, Box::new(locator)).with_mode(Mode {
            local_groups: setup.local_groups,
            stages: cost.stages as usize,
            head: setup.features.head,
            attention_rows: cost.attention_rows.unwrap_or(1) as usize,
            ..Mode::default()
        });
        let config = transfer::Config {
            instance: id,
            adapters: vec![transfers::ADAPTER],
            pools: Arc::new(move || pools.clone()),
            loans,
            disk: tiers.disk.clone(),
            directory,
            lend: setup.lend,
            timeout: transfers::TIMEOUT,
            chunk_bytes,
        };
        let driver = Driver::new(config, disk, life, cost);
        let debtor = Debtor::new(id, life, shape, cost);
        Self {
            id,
            steps: StepLoop::new(scheduler),
            worker: Worker::new(setup, tiers, control, driver, debtor, shared),
            name,
            updates: None,
            role,
            encoder,
            slowness: Default::default(),
            lender,
            host_lender,
            next_seq: 1,
            inbox: Vec::new(),
            unseen: Vec::new(),
            cancelled: Vec::new(),
            seen_backlog: Backlog::default(),
            serving: Duration::ZERO,
            host_serving: Duration::ZERO,
            lendable: 0,
            away: 0,
        }
    }

    pub fn is_vacant(&self) -> bool {
        self.name.is_none()
    }

    pub fn has_kv(&self) -> bool {
        !self.is_vacant() && self.encoder.is_none()
    }

    pub fn ledger(&self) -> &Ledger {
        self.worker.control.controller().ledger()
    }

    /// Passes an input of the node to its controller.
    pub fn feed(&mut self, now: Duration, input: Input<'_>) {
        self.worker.control.feed(now, input);
        self.work(now);
    }

    /// Offers the cached blocks to peers. Returns true once they take no more.
    pub fn hand_over(&mut self, now: Duration) -> bool {
        self.worker.driver.transfers.drain(now);
        self.work(now);
        self.worker.driver.transfers.is_drained()
    }

    /// Drains the pending actions.
    pub fn take_actions(&mut self) -> Vec<SimAction> {
        std::mem::take(&mut self.worker.actions)
    }

    /// Returns the numbers of queries served as a creditor, refusals as a creditor, and partials rejected as a debtor.
    pub fn exchanges(&self) -> (u64, u64, u64) {
        let lenders = || std::iter::once(&self.lender).chain(&self.host_lender);
        (lenders().map(|it| it.served).sum(), lenders().map(|it| it.refused).sum(), self.worker.debtor.lanes.rejected())
    }

    /// True while the device computes, or KV is copied that a request waits for.
    pub fn is_working(&self) -> bool {
        let scheduler = &self.steps.iteration.scheduler;
        let copies =
            scheduler.stats().loads > 0 || self.worker.driver.transfers.is_writing_back() && scheduler.needs_polling();
        self.worker.step.is_some()
            || self.steps.in_flight().len() > 0
            || copies
            || self.encoder.as_ref().is_some_and(Encoder::is_working)
    }

    /// Number of rBlocks moved to creditors.
    pub fn moves(&self) -> u64 {
        self.worker.debtor.moves
    }

    /// Runs the controller's timers and, when due, the migration planner.
    pub fn tick(&mut self, now: Duration) {
        let stats = self.steps.iteration.scheduler.stats();
        let running = stats.running as u32;
        let waiting = (stats.waiting - stats.deferred) as u32;
        let (running, waiting) =
            self.encoder.as_ref().map(Encoder::load).map_or((running, waiting), |it| (it.running, it.waiting));
        let cost = &self.worker.setup.cost;
        // With sparse attention, the GPU gathers the keys of its own host tier if that is faster.
        let gathers = cost.sparse.is_some() && self.role == Role::Engine;
        let gather_ns = if gathers { cost.token_bytes as f64 / cost.bus_bytes_s * 1e9 } else { f64::INFINITY };
        let host_key_ns = (cost.key_ns * cost.cpu_slowdown).min(gather_ns) as f32;
        let perf = Some(match self.role {
            Role::Engine => self.worker.own_perf(),
            Role::Lender => PerfModel::of_memory(if self.lender.is_on_cpus { host_key_ns } else { cost.key_ns as f32 }),
        });
        let host_key_ns = Some(host_key_ns);
        let stats = LocalStats {
            running,
            waiting,
            perf,
            backlog: self.backlog(),
            host_key_ns,
            updates: self.updates,
            ..LocalStats::default()
        };
        self.worker.control.tick(now, stats);
        self.measure_lanes(now);
        if let Some(report) = self.steps.iteration.report(now) {
            self.worker.control.feed(now, Input::Report(report));
        }
        self.work(now);
    }

    /// Like a real node, measures the path to each new creditor.
    fn measure_lanes(&mut self, now: Duration) {
        for peer in std::mem::take(&mut self.worker.control.unmeasured) {
            let cost = &self.worker.setup.cost;
            let same_host = cost.host(slot_of_instance(peer.owner())) == cost.host(slot_of_instance(self.id));
            let bytes_s = if same_host && !peer.is_host_tier() { cost.host_link_bytes_s } else { cost.link_bytes_s };
            let rtt_us = (cost.exchanges_ns(same_host) / f64::from(cost.layers) / 1e3) as u32;
            self.worker.control.feed(now, Input::LaneMeasured(LinkRow { peer, rtt_us, mb_s: (bytes_s / 1e6) as u32 }));
        }
    }

    fn backlog(&self) -> Backlog {
        let cost = &self.worker.setup.cost;
        let prefill = self.worker.perf(cost.sparse.map_or(cost.pair_ns, |indexer| indexer.pair_ns));
        // A node without a model has no prefill to measure.
        let backlog = self.encoder.as_ref().map_or_else(|| self.steps.iteration.backlog(), |it| it.load().backlog);
        Backlog { prefill: (self.role == Role::Engine).then_some(prefill), ..backlog }
    }

    /// Delays each reply to a debtor, up to the time `until`.
    pub fn slow_down(&mut self, until: Duration, by: Duration) {
        self.slowness = (until, by);
    }

    /// Asks the cluster to clear its cache.
    pub fn request_clear(&mut self, now: Duration) {
        let at_ms = (now.as_millis() as u64).max(self.worker.control.controller().latest_clear() + 1);
        self.worker.control.feed(now, Input::ClearCache { at_ms });
        self.work(now);
    }

    /// Handles a network event.
    pub fn arrived(&mut self, now: Duration, arrival: Arrival<SimPayload>) {
        self.worker.debtor.now = now;
        match arrival {
            Arrival::Connected { conn, ask } if ask & LANE_ASK != 0 => self.worker.debtor.connected(ask, conn),
            Arrival::ConnectFailed { ask } if ask & LANE_ASK != 0 => self.worker.debtor.failed(ask),
            Arrival::Connected { conn, ask } if ask & TRANSFER_ASK != 0 => {
                self.worker.driver.dialed(now, ask, Some(conn))
            }
            Arrival::ConnectFailed { ask } if ask & TRANSFER_ASK != 0 => self.worker.driver.dialed(now, ask, None),
            Arrival::Accepted { conn, port: Port::Transfer } => self.worker.driver.accepted(conn),
            Arrival::Message { conn, message: SimPayload::Transfer(packet) } => {
                self.worker.driver.arrived(now, conn, packet)
            }
            Arrival::Closed { conn } if self.worker.driver.has(conn) => self.worker.driver.closed(now, conn),
            Arrival::Accepted { conn, port: Port::Lane } => self.lender.accepted(conn),
            Arrival::Accepted { conn, port: Port::HostLane } => {
                self.host_lender.iter_mut().for_each(|it| it.accepted(conn))
            }
            Arrival::Message { conn, message: SimPayload::Lane(message) } => self.lane(now, conn, message),
            Arrival::Closed { conn } if self.lender.has(conn) => self.lender.closed(conn),
            Arrival::Closed { conn } if self.is_host_lane(conn) => {
                self.host_lender.iter_mut().for_each(|it| it.closed(conn))
            }
            Arrival::Closed { conn } if self.worker.debtor.has(conn) => self.worker.debtor.closed(conn),
            Arrival::Datagram { .. } => {
                self.worker.control.arrived(now, arrival);
                self.collect();
                // Most events are gossip, which does not wake a real engine either. Ticks keep polling it.
                if self.inbox.is_empty() {
                    return;
                }
            }
            _ => self.worker.control.arrived(now, arrival),
        }
        self.work(now);
    }

    /// Handles a timer set by [`SimAction::Wake`].
    pub fn on_timer(&mut self, now: Duration, what: Wake) {
        self.worker.debtor.now = now;
        let current = self.worker.step.as_ref().map(|step| step.number);
        match what {
            Wake::StepEnd(step) if current == Some(step) => {
                self.worker.step.iter_mut().for_each(|step| step.is_over = true);
                self.steps.advance(&mut self.worker).expect(NEVER_ENDS);
                self.deliver_returned();
            }
            Wake::StepDeadline(step) if current == Some(step) => {
                match self.worker.debtor.busy_until + MIN_REPLY_TIMEOUT {
                    at if at > now => self.worker.actions.push(SimAction::Wake { at, what }),
                    _ => self.worker.debtor.give_up(),
                }
            }
            // A debtor needs the partials of all stages.
            Wake::Answer(_) if self.worker.stages.has_stopped() => {}
            Wake::Answer(conn) => {
                let guest = self.lender.guest_pool(conn).map(|pool| &*self.worker.driver.guest_memory(&pool));
                self.lender.finish_query(guest.unwrap_or(&self.worker.debtor.memory), conn);
                self.host_lender.iter_mut().for_each(|it| it.finish_query(&self.worker.driver.host_memory, conn));
                while let Some(packet) =
                    std::iter::once(&mut self.lender).chain(&mut self.host_lender).find_map(|it| it.next_deferred(conn))
                {
                    self.lane(now, conn, packet);
                }
            }
            Wake::Transfer(timer) => self.worker.driver.on_timer(now, timer, &mut self.worker.debtor.memory),
            Wake::Lanes => self.worker.lanes_wake = self.worker.lanes_wake.filter(|at| *at > now),
            Wake::StepEnd(_) | Wake::StepDeadline(_) | Wake::Returned | Wake::Layer | Wake::Encoded => {}
        }
        self.work(now);
    }

    fn is_host_lane(&self, conn: u64) -> bool {
        self.host_lender.as_ref().is_some_and(|lender| lender.has(conn))
    }

    fn lane(&mut self, now: Duration, conn: u64, packet: Packet) {
        let (lender, memory, serving) = match self.host_lender.as_mut().filter(|lender| lender.has(conn)) {
            Some(lender) => (lender, &mut self.worker.driver.host_memory, &mut self.host_serving),
            None if self.lender.has(conn) => {
                let guest = self.lender.guest_pool(conn).map(|pool| self.worker.driver.guest_memory(&pool));
                (&mut self.lender, guest.unwrap_or(&mut self.worker.debtor.memory), &mut self.serving)
            }
            None => return self.worker.debtor.arrived(conn, packet),
        };
        let Some(Work { query, cpu, streamed }) = lender.arrived(memory, conn, packet) else { return };
        // Debtors are served one at a time. Time taken from a running step is charged to the next step; an idle
        // device is not charged.
        *serving = self.worker.driver.stream(now.max(*serving), streamed) + query.attention + cpu;
        let mut at = *serving + query.exchanges + if now < self.slowness.0 { self.slowness.1 } else { Duration::ZERO };
        let device = &self.worker.device;
        if let Some(step) = self.worker.step.as_ref().filter(|_| !query.attention.is_zero()) {
            self.worker.lent_time += query.attention;
            at += step.launches.delay(&self.worker.setup.cost, now, &query);
        } else if let Some(launches) =
            device.launches.get().filter(|_| device.free_at.get() > now && !query.attention.is_zero())
        {
            // A neighbor's step is running.
            device.free_at.set(device.free_at.get() + query.attention);
            at += launches.delay(&self.worker.setup.cost, now, &query);
        }
        if at > now + MIN_REPLY_TIMEOUT / 2 {
            lender.report_busy(conn, at);
        }
        self.worker.actions.push(SimAction::Wake { at, what: Wake::Answer(conn) });
    }

    // ---- the step loop ----------------------------------------------------------

    /// Makes all progress that is possible at `now`.
    fn work(&mut self, now: Duration) {
        self.worker.debtor.now = now;
        if let Some(at_ms) = self.worker.control.clear.take() {
            self.worker.driver.clear(at_ms);
            self.worker.control.feed(now, Input::CacheCleared { at_ms });
        }
        self.encoder.iter_mut().for_each(|encoder| encoder.work(now, &mut self.worker));
        self.worker.driver.tick(now);
        self.collect();
        if self.worker.step.is_some() {
            self.worker.advance_turn(&mut self.steps.iteration);
            self.worker.schedule_step_end();
        } else {
            self.iterate(now);
            self.worker.driver.tick(now);
        }
        self.collect();
        // This instance's host tier replies at once, and a transfer may fail at once.
        let has_pending_events = !self.inbox.is_empty() || self.worker.driver.transfers.has_finished();
        if self.worker.step.is_none()
            && has_pending_events
            && self.worker.lanes_wake.is_none_or(|at| at > now + POLL_INTERVAL)
        {
            self.worker.lanes_wake = Some(now + POLL_INTERVAL);
            self.worker.actions.push(SimAction::Wake { at: now + POLL_INTERVAL, what: Wake::Lanes });
        }
    }

    /// Gathers the pending outputs of the controller, the lanes and the transfers.
    fn collect(&mut self) {
        self.worker.actions.append(&mut self.worker.control.actions);
        self.worker.actions.append(&mut self.worker.debtor.actions);
        for lender in std::iter::once(&mut self.lender).chain(&mut self.host_lender) {
            self.worker.actions.append(&mut lender.actions);
        }
        self.worker.driver.execute_actions(self.worker.debtor.now, &self.worker.debtor.memory);
        self.worker.actions.append(&mut self.worker.driver.actions);
        self.worker
            .driver
            .delivered
            .drain(..)
            .for_each(|message| self.steps.iteration.scheduler.handle(Event::Ring(message)));
        // A real debtor reads the latest renewals within a step too, because a step may take longer than a lease.
        for event in &self.worker.control.events {
            if let &EngineEvent::Action(ControlAction::LeaseUntil { creditor, until }) = event {
                self.worker.debtor.lanes.set_lease(creditor, until);
            }
        }
        self.inbox.append(&mut self.worker.control.events);
    }

    /// Delivers the steps that have passed all stages. A real leader would have been waiting for them.
    fn deliver_returned(&mut self) {
        if self.worker.depth() > 1 {
            self.steps.drain(&mut self.worker).expect(NEVER_ENDS);
        }
    }

    fn iterate(&mut self, now: Duration) {
        self.deliver_returned();
        self.unseen.clear();
        for seq in self.cancelled.drain(..).filter(|seq| self.worker.clients.remove(*seq)) {
            self.steps.detach(seq);
        }
        loop {
            self.collect();
            if self.inbox.is_empty() {
                break;
            }
            for event in std::mem::take(&mut self.inbox) {
                self.handle_event(event);
            }
            self.steps.execute_actions(&mut self.worker).expect(NEVER_ENDS);
        }
        while let Some((token, found)) = self.worker.driver.transfers.poll_finished() {
            match token {
                Token::Load(ticket) => {
                    self.steps.iteration.scheduler.handle(Event::Loaded(now, Loaded { ticket, found }))
                }
                Token::Migration(id) => self.steps.iteration.migrated(id, found),
            }
        }
        self.worker.debtor.tick();
        while self.steps.advance(&mut self.worker).expect(NEVER_ENDS) {}
        if self.worker.step.is_none() && self.steps.in_flight().len() < self.worker.depth() {
            self.worker.set_lane_timer(self.steps.iteration.scheduler.needs_polling());
        }
    }

    fn handle_event(&mut self, event: EngineEvent) {
        match event {
            EngineEvent::Action(output) => self.handle_output(output),
            EngineEvent::Slack(slack) => {
                self.away = slack.away;
                self.lendable = slack.cap + slack.avoided.iter().map(|avoided| avoided.blocks).sum::<usize>();
                self.steps.iteration.scheduler.handle(Event::Lendable(*slack));
            }
            // The next iteration finds the memory.
            EngineEvent::MemoryReturned => {}
        }
    }

    fn handle_output(&mut self, output: ControlAction) {
        let iteration = &mut self.steps.iteration;
        match output {
            ControlAction::Granted { request, loans } => {
                for loan in &loans {
                    self.worker.debtor.lanes.set_epoch(loan.creditor, loan.epoch);
                    self.worker.debtor.open(loan.creditor, self.worker.control.creditor(loan.creditor));
                }
                let held = |l: Loan| HeldLoan::new(l.creditor, l.loan, l.epoch, l.blocks, l.pinned_at);
                iteration.granted(request, loans.into_iter().map(held).collect());
            }
            ControlAction::Refused { request, reason } => iteration.refused(request, &reason.to_string()),
            ControlAction::LoansLost { loans } => iteration.loans_lost(loans.iter().map(|l| (l.creditor, l.loan))),
            ControlAction::CreditorDown { instance } => iteration.creditor_lost(&mut self.worker.debtor, instance),
            ControlAction::LeaseUntil { creditor, until } => self.worker.debtor.lanes.set_lease(creditor, until),
            ControlAction::CreditorLeaves { creditor } => iteration.scheduler.handle(Event::CreditorLeaves(creditor)),
            ControlAction::Moves(moves) => {
                iteration.scheduler.handle(Event::Plan(moves.iter().map(Into::into).collect()))
            }
            _ => unreachable!("{output:?} is not for the engine"),
        }
    }
}
