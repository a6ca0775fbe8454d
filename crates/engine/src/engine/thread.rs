//! The engine's thread: handles commands, runs the [step loop](distkv_cluster::step_loop), and publishes statistics.

mod intake;
mod tower;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::row::Backlog;
use distkv_cluster::step_loop::{Ended, Executor, StepLoop};
use distkv_compute::device::{DeviceError, Steps};
use distkv_kv::tiers::Tiers;
use distkv_model::load::ScoreHead;
use distkv_model::routing::RoutingShape;
use distkv_schedule::cooperative::RingAction;
use distkv_schedule::failure::RequestError;
use distkv_schedule::interface::{Action, Event, Mode, SchedulerConfig};
use distkv_schedule::locate::Locator;
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::SeqId;
use distkv_schedule::waits::Watchdog;

use super::backend::{Backend, Own, Properties};
use super::command::{Command, ControlPlane, STEP_NOTICE_INTERVAL, serve_lost_inbox};
use super::handle::EngineHandle;
use super::host_loads::HostLoads;
use super::images::{ImageParts, Images};
use super::lost::Lost;
use super::masks::Masks;
use super::preparer::Preparer;
use super::queue_limit::QueueLimit;
use super::requests::{Clients, LogitTap};
use super::routing::RoutingCache;
use super::shared::Shared;
use super::slots::AdapterSlots;
use super::speculation::{Drafter, Source, Speculation, SpeculationConfig};
use super::timing::Timing;
use super::worker::{Ticket, Worker};
use crate::attention::stats::ExchangeStats;
use crate::transfer::TransferService;
use crate::unused;

pub use self::intake::Intake;

/// Capacity of the command queue.
pub(super) const INBOX: usize = 4096;
/// How long an engine without a step waits for a command: if the scheduler polls, if it may have timers, and once it has had
/// neither requests nor commands for [`LONG_WAIT`].
const POLL_WAIT: Duration = Duration::from_micros(200);
const TIMER_WAIT: Duration = Duration::from_millis(50);
const LONG_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    pub schedule: SchedulerConfig,
    /// Maximum context length, prompt and output together.
    pub max_model_len: usize,
    /// Maximum number of queued requests.
    pub max_waiting: usize,
    /// Output must not depend on other requests, which holds only while all of a request's KV is local.
    pub batch_invariant: bool,
    pub shares_device: bool,
    pub speculation: SpeculationConfig,
    /// Identifies the model in block names.
    pub fingerprint: [u8; 32],
}

pub struct Engine<B> {
    steps: StepLoop<Ticket>,
    worker: Worker<B>,
    config: EngineConfig,
    inbox: Receiver<Command>,
    watchdog: Watchdog,
    /// `None` unless the engine takes updates.
    intake: Option<Intake>,
    next_seq: SeqId,
    /// Requests received since the statistics were last published.
    received: usize,
    /// When it last had a command or a request.
    active_at: Duration,
    stopped: bool,
    /// False if the engine has stopped by itself, because its device is lost.
    was_told_to_stop: bool,
}

/// A running engine.
pub struct Running {
    pub handle: EngineHandle,
    pub commands: SyncSender<Command>,
    /// Set this to reject new requests.
    pub draining: Arc<AtomicBool>,
    /// Signals loss of the device, which ends the engine.
    pub lost: Lost,
    /// Ends after [`Command::Stop`].
    pub thread: JoinHandle<()>,
}

pub struct Parts {
    pub tiers: Tiers,
    /// The cost model that decides where cached blocks come from.
    pub locator: Box<dyn Locator>,
    pub transfers: TransferService,
    pub exchange: Arc<ExchangeStats>,
    pub control: Box<dyn ControlPlane>,
    pub tap: Option<LogitTap>,
    pub draft_tap: Option<super::DraftTap>,
    pub drafter: Option<Box<dyn Drafter>>,
    pub images: Option<ImageParts>,
    pub intake: Option<Intake>,
    /// Set for a classifier, whose embeddings it turns into logits.
    pub score_head: Option<Arc<ScoreHead>>,
}

impl<B: Backend> Engine<B> {
    /// Starts the engine's thread.
    pub fn start(config: EngineConfig, backend: B, parts: Parts) -> Result<Running, DeviceError> {
        let (commands, inbox) = sync_channel(INBOX);
        let draining = Arc::new(AtomicBool::new(false));
        let lost = Lost::default();
        let Own { device, model, pool, .. } = backend.own();
        let properties = backend.properties();
        let Properties { local_groups, stages, is_pooled, .. } = properties;
        let host_loads = parts.tiers.host.as_ref().map(|_| HostLoads::new(&parts.tiers.main, parts.transfers.clone()));
        if let Some(reason) = properties.why_no_overlapped_loads.filter(|_| host_loads.is_some()) {
            unused::report("loading cached KV during a step", reason);
        }
        let head = model.share().model().head_kind();
        let no_thread = |error| DeviceError::System(format!("cannot start a thread of the engine: {error}"));
        let main = parts.tiers.main.clone();
        let batch_invariant = config.batch_invariant;
        let growing = model.config().attention_layers().filter(|layer| layer.window.is_none());
        let attention_rows = growing.map(|layer| device.attention_rows(&layer.heads, pool.shape())).max().unwrap_or(1);
        let scheduler = Scheduler::new(config.schedule, parts.tiers, &config.fingerprint, parts.locator);
        let scheduler = scheduler.with_mode(Mode {
            local_groups,
            batch_invariant,
            stages,
            local_only: !is_pooled,
            head,
            attention_rows,
        });
        let preparer =
            Preparer::start(commands.clone(), INBOX, scheduler.naming().clone(), config.speculation.tokens > 0);
        let shared = Arc::new(Shared {
            inbox: commands.clone(),
            preparer: preparer.map_err(no_thread)?,
            stats: Mutex::default(),
            draining: draining.clone(),
            max_model_len: config.max_model_len,
            // Attention over borrowed KV adds in another order.
            borrows: is_pooled && !config.batch_invariant,
            lendable: Mutex::default(),
            peak_lendable: Default::default(),
            queue: Mutex::new(QueueLimit::new(config.max_waiting)),
            pool: main,
            local_groups,
            exchange: parts.exchange,
            lost: lost.clone(),
        });
        // A message that finds the queue full is lost, which cooperative prefill tolerates.
        let queue = commands.clone();
        parts.transfers.listen(Box::new(move |message| drop(queue.try_send(Command::Ring(message)))));
        let vocab = model.config().vocab;
        let routing = RoutingShape::of(model.config()).filter(|_| model.records_routing());
        let routing = routing.map(|shape| RoutingCache::new(shape.width(), pool.shape().block_tokens as usize));
        let source = if head.is_some() { Some(Source::Head) } else { parts.drafter.map(Source::Model) };
        let worker = Worker {
            images: parts.images.map(|parts| Images::start(parts, commands.clone())).transpose().map_err(no_thread)?,
            speculation: Speculation::new(config.speculation, source, vocab, config.schedule.max_logits),
            backend,
            properties,
            start: Instant::now(),
            control: parts.control,
            transfers: parts.transfers,
            host_loads: host_loads.transpose()?,
            shared: shared.clone(),
            clients: Clients::new(routing, Masks::new(commands.clone())),
            timing: Timing::default(),
            slots: AdapterSlots::new(parts.intake.as_ref().map_or(0, |intake| intake.slots)),
            outputs: Default::default(),
            score_head: parts.score_head,
            tap: parts.tap,
            draft_tap: parts.draft_tap,
            shares_device: config.shares_device,
            error: None,
            has_late_mask: false,
        };
        let engine = Self {
            steps: StepLoop::new(scheduler),
            worker,
            config,
            inbox,
            watchdog: Watchdog::default(),
            intake: parts.intake,
            next_seq: 1,
            received: 0,
            active_at: Duration::ZERO,
            stopped: false,
            was_told_to_stop: false,
        };
        let thread = std::thread::Builder::new().name("engine".into()).spawn(move || engine.run());
        Ok(Running { handle: EngineHandle::new(shared), commands, draining, lost, thread: thread.map_err(no_thread)? })
    }

    fn run(self) {
        let lost = self.worker.shared.lost.clone();
        if let Some((inbox, control)) = self.step_until_stopped() {
            serve_lost_inbox(inbox, control, lost.reason().as_deref().unwrap_or("the node was stopped"));
        }
    }

    /// Frees the device. Returns the inbox and the control plane if [`Command::Stop`] is still to come.
    fn step_until_stopped(mut self) -> Option<(Receiver<Command>, Box<dyn ControlPlane>)> {
        let _guard = self.worker.shared.lost.on_panic();
        let _watched = crate::watchdog::watching("a step");
        let mut next_notice = Duration::ZERO;
        while !self.stopped {
            distkv_compute::progress::note();
            while let Ok(command) = self.inbox.try_recv() {
                self.handle(command);
            }
            self.release_held();
            if let Some(report) = self.steps.iteration.report(self.worker.now()) {
                self.worker.control.report(report);
            }
            self.worker.clients.take_cancelled().into_iter().for_each(|seq| self.steps.detach(seq));
            let advanced = self.drive(StepLoop::advance);
            self.worker.timing.is_continuous &= advanced;
            if advanced && self.worker.now() >= next_notice {
                self.worker.control.stepped();
                next_notice = self.worker.now() + STEP_NOTICE_INTERVAL;
            }
            self.publish();
            if self.advance_images(advanced) {
                // The next step may answer the request, whose client then expects to see its images counted.
                self.publish();
            } else if !advanced && !self.stopped {
                self.idle();
            }
        }
        let Worker { clients, transfers, .. } = &mut self.worker;
        clients.all().into_iter().for_each(|seq| clients.fail(seq, RequestError::node_ends("the node was stopped")));
        transfers.execute(RingAction::Close);
        self.steps.abandon();
        (!self.was_told_to_stop).then_some((self.inbox, self.worker.control))
    }

    /// Calls the step loop, within the time limit of a step. An error ends the engine.
    fn drive<T: Default>(&mut self, call: impl FnOnce(&mut StepLoop<Ticket>, &mut Worker<B>) -> Result<T, Ended>) -> T {
        let Self { steps, worker, stopped: false, .. } = self else { return T::default() };
        let result = B::within_limit(worker, |worker| &worker.backend, |worker| call(steps, worker));
        result.map_err(|Ended(reason)| self.lose_device(&reason)).unwrap_or_default()
    }

    fn idle(&mut self) {
        let loads = self.worker.host_loads.as_ref().is_some_and(HostLoads::is_busy);
        let polls = loads || self.steps.iteration.needs_polling();
        if self.has_requests() {
            self.active_at = self.worker.now();
        }
        let wait = if self.worker.now() < self.active_at + LONG_WAIT { TIMER_WAIT } else { LONG_WAIT };
        match self.inbox.recv_timeout(if polls { POLL_WAIT } else { wait }) {
            Ok(command) => self.handle(command),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.stopped = true,
        }
    }

    /// Its own, or a share of another instance's prompt.
    fn has_requests(&self) -> bool {
        let stats = self.worker.shared.lock_stats();
        stats.running + stats.waiting > 0 || self.steps.iteration.scheduler.stats().is_helping
    }

    fn handle(&mut self, command: Command) {
        self.active_at = self.worker.now();
        let iteration = &mut self.steps.iteration;
        let worker = &mut self.worker;
        match command {
            Command::Submit(submission) => self.receive(submission),
            Command::Update(update) => self.update(update),
            Command::Granted { seq, loans } => {
                loans.iter().for_each(|it| worker.backend.open(it, iteration.borrows_from(it.loan.creditor)));
                iteration.granted(seq, loans.into_iter().map(|granted| granted.loan).collect());
            }
            Command::Refused { seq, reason } => iteration.refused(seq, &reason),
            Command::Loaded(loaded) => iteration.scheduler.handle(Event::Loaded(worker.now(), loaded)),
            Command::Migrated { id, found } => iteration.migrated(id, found),
            Command::CreditorLost { creditor, reason } => {
                tracing::debug!(%creditor, reason, "a creditor is gone");
                iteration.creditor_lost(&mut worker.backend, creditor);
            }
            Command::LoansLost { loans } => iteration.loans_lost(loans),
            Command::Slack(_) if !worker.shared.borrows => {}
            Command::Slack(latest) => {
                let Some(slack) = latest.take() else { return };
                worker.shared.set_lendable(&slack);
                iteration.scheduler.handle(Event::Lendable(slack));
            }
            Command::LeaseUntil { creditor, until } => worker.backend.own_mut().debtor.set_lease(creditor, until),
            Command::Scheduler(event) => iteration.scheduler.handle(event),
            Command::Ring(message) => self.on_ring_message(message),
            Command::Wake => {}
            Command::Stop => (self.stopped, self.was_told_to_stop) = (true, true),
        }
    }

    /// Fails all requests, repays all loans and ends the engine.
    fn lose_device(&mut self, reason: &str) {
        let Self { steps, worker: Worker { clients, shared, control, .. }, .. } = self;
        tracing::error!(reason, requests = clients.len(), "the engine ends");
        shared.draining.store(true, Ordering::Release);
        shared.lost.set(reason);
        for seq in clients.all() {
            steps.detach(seq);
            clients.fail(seq, RequestError::node_ends(reason));
        }
        steps.abandon();
        let repayments = steps.iteration.last_actions().into_iter().filter(|it| matches!(it, Action::Repay { .. }));
        repayments.for_each(|action| control.execute(action));
        self.stopped = true;
    }

    fn publish(&mut self) {
        let scheduler = &self.steps.iteration.scheduler;
        scheduler.exclusions().for_each(|(feature, reason)| unused::report(feature, reason));
        let mut stats = self.worker.shared.lock_stats();
        let held = self.intake.iter().flat_map(|intake| intake.waiters(&self.worker.clients));
        let waiting = scheduler.waiting_by_tenant().chain(held.clone().map(|(request, _)| (request.flow.tenant, 1)));
        // Under the lock, so that every request is counted in one of the two.
        self.worker.shared.lock_queue().publish(std::mem::take(&mut self.received), waiting);
        let state = scheduler.stats();
        stats.counters = state.counters;
        stats.running = state.running;
        stats.waiting = state.waiting + held.clone().count();
        stats.weights = self.intake.as_ref().and_then(Intake::weights);
        stats.deferred = state.deferred;
        stats.blocks.promised = state.promised;
        stats.steps = state.steps;
        if let Some(waiters) = self.watchdog.poll(self.worker.now(), scheduler) {
            let was_stuck = stats.stuck().is_some();
            stats.waiters = waiters.into_iter().chain(held.map(|(_, waiter)| waiter)).collect();
            match (was_stuck, stats.stuck()) {
                (false, Some(reason)) => tracing::error!(reason, "this node is stuck, and /health fails; restart it"),
                (true, None) => tracing::warn!("this node is no longer stuck"),
                _ => {}
            }
        }
        stats.blocks.borrowed = state.borrowed;
        stats.images_encoded = self.worker.images.as_ref().map_or(0, |images| images.encoded);
        stats.speculation = self.worker.speculation.stats;
        (stats.blocks.sent, stats.blocks.fetched) = state.planned_moves;
        stats.blocks.unreplicated = state.unreplicated;
        stats.perf = self.worker.timing.decode_model();
        stats.backlog = Backlog {
            prefill: self.worker.timing.prefill_model().map(PerfModel::rounded),
            ..self.steps.iteration.backlog()
        };
        stats.device_ns = self.worker.timing.device_ns;
    }
}
