//! The step loop: one thread that owns the device, the batch and the lanes to creditors. Each iteration handles
//! commands, computes one step, and delivers tokens.

mod intake;
mod ranks;
mod tokens;
mod tower;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::row::Backlog;
use distkv_cluster::failure::RequestError;
use distkv_cluster::lane::iteration::{Failure, Iteration};
use distkv_cluster::schedule::batch::BatchItem;
use distkv_cluster::schedule::cooperative::Order;
use distkv_cluster::schedule::cooperative::helper::HELPED;
use distkv_cluster::schedule::interface::{Action, Event, Mode, SchedulerConfig};
use distkv_cluster::schedule::locate::Locator;
use distkv_cluster::schedule::scheduler::Scheduler;
use distkv_cluster::schedule::sequence::{SeqId, Sequence};
use distkv_cluster::schedule::waits::Watchdog;
use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Device, DeviceError, LayerAttention};
use distkv_kv::error::MemoryError;
use distkv_kv::pool::KvPool;
use distkv_kv::tiers::{Load, Loaded, Source, Tiers};
use distkv_model::transformer::Transformer;

use self::ranks::Ranks;
use super::command::{Command, ControlPlane, repay_late_grants};
use super::handle::EngineHandle;
use super::host_loads::HostLoads;
use super::images::{ImageParts, Images};
use super::lost::Lost;
use super::queue_limit::QueueLimit;
use super::requests::{Clients, LogitTap};
use super::shared::Shared;
use super::speculation::{Drafter, Speculation, SpeculationConfig};
use super::timing::{Timing, Work};
use super::turn::{LayerMap, TurnHook};
use crate::attention::debtor::Debtor;
use crate::attention::stats::ExchangeStats;
use crate::parallel::Leader;
use crate::transfer::{Done, TransferService};
use crate::unused;

pub use self::intake::Intake;

/// Capacity of the command queue.
const INBOX: usize = 4096;

#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    pub schedule: SchedulerConfig,
    /// Maximum context length, prompt and output together.
    pub max_model_len: usize,
    /// Maximum number of queued requests.
    pub max_waiting: usize,
    /// Output must not depend on other requests, which holds only while all of a request's KV is local.
    pub batch_invariant: bool,
    pub speculation: SpeculationConfig,
    /// Identifies the model in block names.
    pub fingerprint: [u8; 32],
}

pub struct Engine<D: Device> {
    device: D,
    model: Transformer<D>,
    pool: Arc<KvPool>,
    iteration: Iteration,
    /// Origin of the iteration's clock.
    start: Instant,
    debtor: Debtor,
    control: Box<dyn ControlPlane>,
    transfers: TransferService,
    host_loads: Option<HostLoads>,
    layer_map: LayerMap,
    inbox: Receiver<Command>,
    shared: Arc<Shared>,
    clients: Clients,
    timing: Timing,
    watchdog: Watchdog,
    speculation: Speculation,
    /// `None` without a vision tower.
    images: Option<Images>,
    /// `None` unless the engine takes updates.
    intake: Option<Intake>,
    next_seq: SeqId,
    /// Requests received since the statistics were last published.
    received: usize,
    config: EngineConfig,
    logits: Vec<f32>,
    /// Final hidden states, for embeddings.
    hidden: Vec<f32>,
    /// The previous step, while the device samples its tokens.
    sampling: Option<Sampling>,
    /// The previous iteration had a step.
    continues: bool,
    /// See [`EngineStats::device_ns`](super::EngineStats::device_ns).
    device_ns: (u64, u64),
    /// Finished sequences whose rBlocks a step in flight may still write to.
    detached: Vec<Sequence>,
    tap: Option<LogitTap>,
    /// The instance's other ranks, if it has any.
    ranks: Option<Ranks<D>>,
    /// Holds also while an iteration has taken `ranks`.
    has_ranks: bool,
    stopped: bool,
    /// False if the engine has stopped by itself, because its device is lost.
    was_told_to_stop: bool,
}

struct Sampling {
    items: Vec<BatchItem>,
    /// For each sampled token, the sequence.
    sampled: Vec<SeqId>,
    work: Work,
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

pub struct Parts<D: Device> {
    pub device: D,
    pub model: Transformer<D>,
    /// The pool that `model` computes on. With several ranks, the main tier also has the layers of the others.
    pub pool: Arc<KvPool>,
    pub tiers: Tiers,
    /// The cost model that decides where cached blocks come from.
    pub locator: Box<dyn Locator>,
    pub transfers: TransferService,
    pub debtor: Debtor,
    pub exchange: Arc<ExchangeStats>,
    pub control: Box<dyn ControlPlane>,
    pub tap: Option<LogitTap>,
    pub drafter: Option<Box<dyn Drafter>>,
    pub images: Option<ImageParts>,
    pub intake: Option<Intake>,
    /// Set if `model` is the first share of an instance with several ranks.
    pub leader: Option<Leader<D>>,
}

impl<D: Device + 'static> Engine<D>
where
    D::Matrix: 'static,
    D::Vector: 'static,
    D::Buffer: 'static,
{
    /// Starts the engine's thread.
    pub fn start(config: EngineConfig, parts: Parts<D>) -> Result<Running, DeviceError> {
        let (commands, inbox) = sync_channel(INBOX);
        let (pool, draining, lost) = (parts.pool, Arc::new(AtomicBool::new(false)), Lost::default());
        let local_groups = parts.leader.as_ref().map_or(parts.model.groups().local(pool.shape()), |it| it.local_groups);
        let shared = Arc::new(Shared {
            inbox: commands.clone(),
            stats: Mutex::default(),
            draining: draining.clone(),
            max_model_len: config.max_model_len,
            lendable: Mutex::default(),
            queue: Mutex::new(QueueLimit::new(config.max_waiting)),
            pool: parts.tiers.main.clone(),
            local_groups,
            exchange: parts.exchange,
            lost: lost.clone(),
        });
        let host_loads = parts.tiers.host.as_ref().map(|_| HostLoads::new(&parts.tiers.main, parts.transfers.clone()));
        if host_loads.is_some() && (local_groups.count() > 0 || parts.leader.is_some()) {
            unused::report("loading cached KV during a step", "there are several ranks, sliding windows or a state");
        }
        if config.schedule.replicas > 1 && config.schedule.move_blocks > 0 {
            unused::report("direct migration between creditors", "the blocks would arrive without a replica");
        }
        // A message that finds the queue full is lost, which cooperative prefill tolerates.
        let queue = commands.clone();
        parts.transfers.listen(Box::new(move |message| drop(queue.try_send(Command::Ring(message)))));
        let (stages, local_only) =
            parts.leader.as_ref().map_or((1, false), |leader| (leader.stages(), !leader.is_pooled));
        let scheduler = Scheduler::new(config.schedule, parts.tiers, &config.fingerprint, parts.locator);
        let decode_rows = |layer: LayerAttention| parts.device.max_decode_rows(&layer.heads);
        let most = parts.model.config().attention_layers().map(decode_rows).min().unwrap_or(1) - 1;
        let speculation = SpeculationConfig { tokens: most.min(config.speculation.tokens), ..config.speculation };
        let no_thread = |error| DeviceError::System(format!("cannot start a thread of the engine: {error}"));
        let engine = Self {
            images: parts.images.map(|parts| Images::start(parts, commands.clone())).transpose().map_err(no_thread)?,
            speculation: Speculation::new(
                speculation,
                parts.drafter,
                parts.model.config().vocab,
                config.schedule.max_logits,
            ),
            logits: vec![0.0; config.schedule.max_logits * parts.model.config().vocab],
            layer_map: LayerMap::new(parts.model.groups().pooled(), pool.shape()),
            device: parts.device,
            model: parts.model,
            pool,
            iteration: Iteration::new(scheduler.with_mode(Mode {
                local_groups,
                batch_invariant: config.batch_invariant,
                stages,
                local_only,
            })),
            start: Instant::now(),
            debtor: parts.debtor,
            control: parts.control,
            transfers: parts.transfers,
            host_loads: host_loads.transpose()?,
            inbox,
            shared: shared.clone(),
            clients: Clients::default(),
            timing: Timing::default(),
            watchdog: Watchdog::default(),
            intake: parts.intake,
            next_seq: 1,
            received: 0,
            config,
            hidden: Vec::new(),
            sampling: None,
            continues: false,
            device_ns: (0, 0),
            detached: Vec::new(),
            tap: parts.tap,
            has_ranks: parts.leader.is_some(),
            ranks: parts.leader.map(Ranks::new),
            stopped: false,
            was_told_to_stop: false,
        };
        let thread =
            std::thread::Builder::new().name("engine".into()).spawn(move || engine.run().map_or((), repay_late_grants));
        Ok(Running { handle: EngineHandle::new(shared), commands, draining, lost, thread: thread.map_err(no_thread)? })
    }

    /// Returns the inbox and the control plane if [`Command::Stop`] is still to come.
    fn run(mut self) -> Option<(Receiver<Command>, Box<dyn ControlPlane>)> {
        let _guard = self.shared.lost.on_panic();
        let _watched = crate::watchdog::watching("a step");
        while !self.stopped {
            distkv_compute::progress::note();
            while let Ok(command) = self.inbox.try_recv() {
                self.handle(command);
            }
            self.release_held();
            if let Some(report) = self.iteration.report(self.start.elapsed()) {
                self.control.report(report);
            }
            let advanced = if self.ranks.is_some() { self.advance_ranks() } else { self.advance() };
            self.publish();
            if !self.advance_images(advanced) && !advanced && !self.stopped {
                self.idle();
            }
        }
        self.clients
            .all()
            .into_iter()
            .for_each(|seq| self.clients.fail(seq, RequestError::node_ends("the node was stopped")));
        self.transfers.execute(Order::Close);
        self.release_detached();
        (!self.was_told_to_stop).then_some((self.inbox, self.control))
    }

    fn idle(&mut self) {
        let polls = self.iteration.needs_polling() || self.host_loads.as_ref().is_some_and(HostLoads::is_busy);
        match self.inbox.recv_timeout(if polls { Duration::from_micros(200) } else { Duration::from_millis(50) }) {
            Ok(command) => self.handle(command),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.stopped = true,
        }
    }

    fn handle(&mut self, command: Command) {
        match command {
            Command::Submit(submission) => self.receive(submission),
            Command::Update(update) => self.update(update),
            Command::Granted { seq, loans } => {
                if self.config.batch_invariant && !loans.is_empty() && self.clients.note_loan(seq) {
                    tracing::warn!(seq, "a request borrows KV memory, so its output is not batch-invariant");
                }
                for granted in &loans {
                    let creditor = granted.loan.creditor;
                    let borrowed = self.iteration.borrows_from(creditor);
                    let (addresses, same_host) = (&granted.addresses, granted.same_host);
                    self.debtor.set_epoch(creditor, granted.loan.epoch);
                    match &mut self.ranks {
                        Some(ranks) => {
                            ranks.leader.lanes(&mut self.debtor).open(creditor, addresses, same_host, borrowed)
                        }
                        None => self.debtor.open(creditor, addresses, same_host, borrowed),
                    }
                }
                self.iteration.granted(seq, loans.into_iter().map(|granted| granted.loan).collect());
            }
            Command::Refused { seq, reason } => self.iteration.refused(seq, &reason),
            Command::Loaded(loaded) => self.iteration.scheduler.handle(Event::Loaded(self.start.elapsed(), loaded)),
            Command::Migrated { id, found } => self.iteration.migrated(id, found),
            Command::CreditorLost { creditor, reason } => {
                tracing::debug!(%creditor, reason, "a creditor is gone");
                self.iteration.creditor_lost(&mut self.debtor, creditor);
            }
            Command::LoansLost { loans } => self.iteration.loans_lost(loans),
            Command::Slack(_) if self.ranks.as_ref().is_some_and(|ranks| !ranks.leader.is_pooled) => {}
            Command::Slack(latest) => {
                let Some(slack) = latest.take() else { return };
                *self.shared.lock_lendable() = (slack.cap, slack.avoided.clone());
                self.iteration.scheduler.handle(Event::Lendable(slack));
            }
            Command::LeaseUntil { creditor, until } => self.debtor.set_lease(creditor, until),
            Command::Scheduler(event) => self.iteration.scheduler.handle(event),
            Command::Ring(message) => self.on_ring_message(message),
            Command::Wake => {}
            Command::Stop => (self.stopped, self.was_told_to_stop) = (true, true),
        }
    }

    /// Computes a step if there is one. Returns false if the engine should wait.
    fn advance(&mut self) -> bool {
        for seq in self.clients.take_cancelled() {
            self.detach(seq);
        }
        self.debtor.poll();
        self.poll_host_loads();
        // Nothing can follow a proposal before it is known how much of it was accepted.
        let verifies = |sampling: &Sampling| sampling.items.iter().any(|item| !item.proposal.is_empty());
        let needs_tokens =
            self.sampling.as_ref().is_some_and(verifies) || self.speculation.needs_tokens(&self.iteration.scheduler);
        if self.device.needs_drain() || needs_tokens {
            self.deliver_sampled();
        }
        if self.sampling.is_none() {
            self.release_detached();
        }
        if self.stopped {
            return false;
        }
        self.propose();
        let begun = Instant::now();
        let mut arrived = self.iteration.prepare(self.start.elapsed(), &mut self.debtor);
        if self.iteration.batch.is_empty() && self.sampling.is_some() {
            // The remaining sequences wait for the previous step: for its tokens, its cached blocks or its memory.
            self.deliver_sampled();
            if self.stopped {
                return false;
            }
            self.release_detached();
            self.propose();
            arrived += self.iteration.prepare(self.start.elapsed(), &mut self.debtor);
        }
        let loaded = self.execute_actions();
        if self.iteration.batch.is_empty() || self.stopped {
            self.continues = false;
            return loaded;
        }
        self.step(begun, arrived > 0);
        self.execute_actions();
        true
    }

    /// Computes the batch of the iteration that started at `begun`.
    ///
    /// A device that samples is given this step before the host has seen the previous step's tokens, so that it never
    /// waits for the host. A sequence that stopped in the previous step still has a row in this one; its output is
    /// discarded.
    fn step(&mut self, begun: Instant, fetched: bool) {
        let is_turn = self.iteration.batch.turn.is_some();
        let Iteration { batch, scheduler, .. } = &self.iteration;
        if is_turn || batch.halves.is_some() || !scheduler.is_local() && !batch.is_decode() {
            // Such a step is enqueued layer by layer, which would delay the previous tokens.
            self.deliver_sampled();
        }
        self.with_host_loads(HostLoads::order_step);
        if self.stopped {
            return;
        }
        let computing = Instant::now();
        let _step = range(c"step");
        self.images.iter().for_each(|images| images.fill(&mut self.iteration.batch));
        self.fill_adapters();
        self.iteration.begin_step(&mut self.debtor);
        let (computed, waited) = self.forward();
        self.deliver_sampled();
        self.debtor.finish(&mut self.device);
        self.iteration.end_layers(&mut self.debtor);
        if self.stopped {
            return;
        }
        if let Err(error) = computed {
            let items = std::mem::take(&mut self.iteration.batch.items);
            return self.fail_step(&items, &error);
        }
        self.iteration.complete(&mut self.debtor);
        let batch = &mut self.iteration.batch;
        let migrated = !batch.writes.is_empty() || fetched;
        let follows = std::mem::replace(&mut self.continues, true);
        let work = Work::of(batch, follows, if migrated { begun } else { computing } + waited, migrated);
        let items = std::mem::take(&mut batch.items);
        match self.sample(&items) {
            Ok(Some(sampled)) => self.sampling = Some(Sampling { items, sampled, work }),
            Ok(None) => {
                self.deliver(&items, None);
                self.timing.observe(&work, &mut self.iteration.scheduler);
            }
            Err(error) => self.fail_step(&items, &error),
        }
        if is_turn {
            // The device has finished, and a helper cannot continue before its turn is committed.
            self.deliver_sampled();
        }
    }

    /// Gives the batch to the device. Also returns how long the step has waited for its predecessor in a ring.
    fn forward(&mut self) -> (Result<(), DeviceError>, Duration) {
        let Self { model, device, pool, debtor, iteration: Iteration { batch, scheduler, .. }, shared, .. } = self;
        let _pass = range(if batch.is_decode() { c"decode" } else { c"prefill" });
        if let Some(halves) = &batch.halves {
            let halves = halves.each_ref().map(|half| half.input(batch));
            return (model.forward_in_halves(device, pool, &batch.input(), &halves, debtor), Duration::ZERO);
        }
        let Some(turn) = &batch.turn else {
            return (model.forward(device, pool, &batch.input(), debtor), Duration::ZERO);
        };
        let is_cancelled = || turn.seq == HELPED && shared.lock_queue().submitted() > 0;
        let mut hook = TurnHook::start(batch, turn, (debtor, &self.transfers), (pool, &self.layer_map), &is_cancelled);
        let computed = model.forward(device, pool, &batch.input(), &mut hook);
        let waited = hook.finish(device, computed.is_err()).inspect_err(|reason| {
            tracing::info!(runner = %turn.ring.runner, %reason, "a turn in a long prompt's ring failed");
            scheduler.handle(Event::TurnFailed(turn.seq));
        });
        (computed, waited.unwrap_or_default())
    }

    fn fail_step(&mut self, items: &[BatchItem], error: &DeviceError) {
        if let DeviceError::Lost(_) = error {
            return self.lose_device(&error.to_string());
        }
        tracing::error!(%error, requests = items.len(), "a step failed");
        for item in items {
            self.iteration.scheduler.handle(Event::TurnFailed(item.seq));
            self.detach(item.seq);
            self.clients.fail(item.seq, RequestError::Internal(format!("the step failed: {error}")));
        }
    }

    /// Fails all requests, repays all loans and ends the engine.
    fn lose_device(&mut self, reason: &str) {
        tracing::error!(reason, requests = self.clients.len(), "the engine ends");
        self.shared.draining.store(true, Ordering::Release);
        self.shared.lost.set(reason);
        for seq in self.clients.all() {
            self.detach(seq);
            self.clients.fail(seq, RequestError::node_ends(reason));
        }
        self.release_detached();
        let repayments =
            self.iteration.last_actions().into_iter().filter(|action| matches!(action, Action::Repay { .. }));
        repayments.for_each(|action| self.control.execute(action));
        self.stopped = true;
    }

    /// Ends a sequence. Its memory is released once no step in flight writes to it.
    fn detach(&mut self, seq: SeqId) {
        self.detached.extend(self.iteration.scheduler.detach(seq));
    }

    fn release_detached(&mut self) {
        self.detached.drain(..).for_each(|mut sequence| self.iteration.scheduler.release(&mut sequence));
    }

    /// Returns true if a load has been reported as done, so that the scheduler may have a step now.
    fn execute_actions(&mut self) -> bool {
        let actions = self.iteration.actions(self.start.elapsed(), &mut self.debtor);
        self.execute(actions)
    }

    fn execute(&mut self, actions: Vec<Action>) -> bool {
        for failure in self.iteration.take_failed() {
            let Failure { creditor, reason, .. } = &failure;
            tracing::warn!(%creditor, %reason, "lost a creditor");
            self.control.creditor_failed(failure);
        }
        let mut loaded = false;
        for action in actions {
            tracing::trace!(?action, "scheduler action");
            match action {
                Action::Load(load) if load.source == Source::Host => loaded |= self.start_host_load(load),
                Action::Load(load) => {
                    let ticket = load.ticket;
                    let done = self.report(move |found| Command::Loaded(Loaded { ticket, found }));
                    let copy = self.transfers.load(load, done);
                    assert!(copy.is_none(), "the engine copies only from the host tier");
                }
                Action::Ring(order) => self.transfers.execute(order),
                Action::Fail { seq, error } => self.clients.out_of_memory(seq, error),
                action => self.control.execute(action),
            }
        }
        for (id, migration) in self.iteration.take_migrations() {
            self.transfers.migrate(migration, self.report(move |found| Command::Migrated { id, found }));
        }
        loaded
    }

    /// The callback that puts a transfer's result into this engine's queue, as a `command`.
    fn report(&self, command: impl FnOnce(Vec<bool>) -> Command + Send + 'static) -> Done {
        let queue = self.shared.inbox.clone();
        Box::new(move |found| {
            // The callback may run on the engine's own thread, and must not block if the queue is full.
            if let Err(TrySendError::Full(command)) = queue.try_send(command(found)) {
                std::thread::spawn(move || drop(queue.send(command)));
            }
        })
    }

    fn start_host_load(&mut self, load: Load) -> bool {
        // Rows of other sequences would have to wait for the load too. With local groups, the blocks may be given
        // up again before the first step.
        let scheduler = &self.iteration.scheduler;
        let is_plain = self.shared.local_groups.count() == 0 && !self.has_ranks;
        let overlap = scheduler.admitted().len() == 1 && scheduler.is_local() && is_plain;
        let Some(loaded) = self.with_host_loads(|loads| loads.start(load, overlap)) else { return false };
        self.iteration.scheduler.handle(Event::Loaded(self.start.elapsed(), loaded));
        true
    }

    fn poll_host_loads(&mut self) {
        if self.iteration.needs_polling() || !self.iteration.scheduler.is_local() {
            // Blocks may be written to a creditor before the next step, so they must have arrived.
            self.with_host_loads(HostLoads::wait);
        }
        while let Some(loaded) = self.with_host_loads(HostLoads::poll) {
            self.iteration.scheduler.handle(Event::Loaded(self.start.elapsed(), loaded));
        }
    }

    /// A failed copy ends the engine, because a step may already depend on its blocks.
    fn with_host_loads<T: Default>(&mut self, call: impl FnOnce(&mut HostLoads) -> Result<T, MemoryError>) -> T {
        self.host_loads.as_mut().map_or(Ok(T::default()), call).unwrap_or_else(|error| {
            self.host_loads = None;
            self.lose_device(&format!("the device is lost: cannot copy KV from host memory: {error}"));
            T::default()
        })
    }

    fn publish(&mut self) {
        let scheduler = &self.iteration.scheduler;
        scheduler.exclusions().for_each(|(feature, reason)| unused::report(feature, reason));
        let mut stats = self.shared.lock_stats();
        let held = self.intake.iter().flat_map(|intake| intake.waiters(&self.clients));
        let waiting = scheduler.waiting_by_tenant().chain(held.clone().map(|(request, _)| (request.flow.tenant, 1)));
        // Under the lock, so that every request is counted in one of the two.
        self.shared.lock_queue().publish(std::mem::take(&mut self.received), waiting);
        let state = scheduler.stats();
        let counters = state.counters;
        stats.running = state.running;
        stats.waiting = state.waiting + held.clone().count();
        stats.weights = self.intake.as_ref().and_then(Intake::weights);
        stats.deferred = state.deferred;
        stats.blocks_promised = state.promised;
        stats.steps = state.steps;
        if let Some(waiters) = self.watchdog.poll(self.start.elapsed(), scheduler) {
            let was_stuck = stats.stuck().is_some();
            stats.waiters = waiters.into_iter().chain(held.map(|(_, waiter)| waiter)).collect();
            match (was_stuck, stats.stuck()) {
                (false, Some(reason)) => tracing::error!(reason, "this node is stuck, and /health fails; restart it"),
                (true, None) => tracing::warn!("this node is no longer stuck"),
                _ => {}
            }
        }
        stats.blocks_borrowed = state.borrowed;
        stats.preemptions = counters.preemptions;
        stats.cached_tokens = counters.cached_tokens;
        stats.cache = counters.cache;
        stats.helped_tokens = counters.helped_tokens;
        stats.images_encoded = self.images.as_ref().map_or(0, |images| images.encoded);
        stats.split_steps = counters.split_steps;
        stats.speculation = self.speculation.stats;
        stats.recoveries = counters.recoveries;
        stats.recomputed_tokens = counters.recomputed_tokens;
        (stats.blocks_sent, stats.blocks_fetched) = state.planned_moves;
        stats.unreplicated_blocks = state.unreplicated;
        stats.perf = self.timing.decode_model();
        stats.backlog =
            Backlog { prefill: self.timing.prefill_model().map(PerfModel::rounded), ..self.iteration.backlog() };
        stats.device_ns = self.device_ns;
    }
}
