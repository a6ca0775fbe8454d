//! The step loop: one thread that owns the device, the batch and the lanes to
//! creditors. A turn takes commands in, computes one step, hands tokens out.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::command::{Command, Treasury};
use super::handle::{EngineHandle, EngineStats, Output, Rejected, Request, Submit};
use super::lost::Lost;
use super::requests::{Clients, Computed, LogitTap, Verdict};
use crate::attention::debtor::Debtor;
use crate::attention::exchange::ExchangeStats;
use crate::control::perf::Fit;
use crate::control::slack::Slack;
use crate::device::nvtx::range;
use crate::device::{Device, DeviceError, SampledToken};
use crate::kv::pool::KvPool;
use crate::lane::turn::{Failure, Turn};
use crate::model::transformer::Transformer;
use crate::schedule::batch::BatchItem;
use crate::schedule::scheduler::{Ask, Scheduler, SchedulerConfig};
use crate::schedule::sequence::{SeqId, Sequence};

/// Commands that may wait for the engine to take them.
const INBOX: usize = 4096;

/// An engine's limits.
#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    /// Limits of a step.
    pub schedule: SchedulerConfig,
    /// Longest context, prompt and answer together.
    pub max_model_len: usize,
    /// Most requests in the queue.
    pub max_waiting: usize,
    /// Answers are to be the same whatever else runs, which only those with all their keys here are.
    pub batch_invariant: bool,
}

/// What the engine shares with its handles.
struct Shared {
    inbox: SyncSender<Command>,
    stats: Mutex<EngineStats>,
    draining: Arc<AtomicBool>,
    max_model_len: usize,
    max_waiting: usize,
    block_tokens: usize,
    /// rBlocks here and, at most, with creditors.
    reach: AtomicUsize,
    /// Requests submitted that the published figures do not count yet.
    queued: AtomicUsize,
    pool: Arc<KvPool>,
    exchange: Arc<ExchangeStats>,
    lost: Lost,
}

impl Submit for Shared {
    fn submit(
        &self,
        request: Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) -> Result<(), Rejected> {
        if self.draining.load(Ordering::Acquire) {
            return Err(Rejected::Draining);
        }
        let limit = self.max_model_len.min(self.reach.load(Ordering::Relaxed) * self.block_tokens);
        let tokens = request.prompt.len() + request.resume.len() + 1;
        if tokens > limit {
            return Err(Rejected::TooLong { tokens, limit });
        }
        let waiting = self.stats().waiting + self.queued.load(Ordering::Relaxed);
        if waiting >= self.max_waiting {
            return Err(Rejected::Overloaded { waiting });
        }
        self.queued.fetch_add(1, Ordering::Relaxed);
        self.inbox.try_send(Command::Submit { request, outputs, cancelled }).map_err(|_| {
            self.queued.fetch_sub(1, Ordering::Relaxed);
            Rejected::Overloaded { waiting }
        })
    }

    fn stats(&self) -> EngineStats {
        let counts = self.pool.table().counts();
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner).clone();
        stats.queued = self.queued.load(Ordering::Relaxed);
        stats.blocks_total = counts.total as usize;
        stats.blocks_free = counts.free as usize;
        stats.blocks_cached = counts.cached as usize;
        stats.blocks_lent = self.pool.lent() as usize;
        stats.lost = self.lost.reason();
        stats.partials_rejected = self.exchange.rejected();
        stats.reach_tokens = self.reach.load(Ordering::Relaxed) * self.block_tokens;
        stats
    }
}

/// The engine. See the module's page.
pub struct Engine<D: Device> {
    device: D,
    model: Transformer<D>,
    pool: Arc<KvPool>,
    /// All of a turn that is not the device's.
    turn: Turn,
    /// The time of `turn` began then.
    start: Instant,
    debtor: Debtor,
    treasury: Box<dyn Treasury>,
    inbox: Receiver<Command>,
    shared: Arc<Shared>,
    clients: Clients,
    /// Of decode steps.
    fit: Fit,
    next_seq: SeqId,
    /// Requests taken since the figures were published.
    taken: usize,
    config: EngineConfig,
    logits: Vec<f32>,
    /// What they were computed from, where a prompt is to be embedded.
    hidden: Vec<f32>,
    /// The last step, while the device chooses its tokens.
    choosing: Option<Choosing>,
    /// When the tokens of a step were handed out last.
    last_over: Option<Instant>,
    /// There was a step in the last turn.
    continues: bool,
    /// See [`EngineStats::device_ns`].
    device_ns: (u64, u64),
    /// Sequences that are over, and whose rBlocks a step under way may still write to.
    left: Vec<Sequence>,
    tap: Option<LogitTap>,
    stopped: bool,
}

/// A step that is computed but for its tokens, which the device is choosing.
struct Choosing {
    items: Vec<BatchItem>,
    /// Of which items, in the order of the choices.
    picked: Vec<usize>,
    work: Work,
}

/// What a step had to do, to learn from how long it took.
struct Work {
    /// The engine had another step just before.
    follows: bool,
    /// It began then, or its turn where rBlocks were moved in that.
    begun: Instant,
    /// rBlocks were moved.
    moves: bool,
    /// Rows of prompts.
    prompts: usize,
    /// Rows of running answers, and the keys that they attend to.
    rows: u32,
    keys: u64,
}

/// A running engine.
pub struct Running {
    /// For requests.
    pub handle: EngineHandle,
    /// For the node.
    pub commands: SyncSender<Command>,
    /// Set to refuse new requests.
    pub draining: Arc<AtomicBool>,
    /// Says when the device was lost, with which the engine ends.
    pub lost: Lost,
    /// Ends after [`Command::Stop`].
    pub thread: JoinHandle<()>,
}

/// What an engine is made of.
pub struct Parts<D: Device> {
    /// The device.
    pub device: D,
    /// The model, loaded on it.
    pub model: Transformer<D>,
    /// Local KV.
    pub pool: Arc<KvPool>,
    /// The lanes to creditors.
    pub debtor: Debtor,
    /// The debtor's figures.
    pub exchange: Arc<ExchangeStats>,
    /// The control plane.
    pub treasury: Box<dyn Treasury>,
    /// Sees all logits, where given.
    pub tap: Option<LogitTap>,
}

impl<D: Device + 'static> Engine<D>
where
    D::Matrix: 'static,
    D::Vector: 'static,
    D::Buffer: 'static,
{
    /// Starts the engine's thread. `treasury` is made with the sender of its
    /// own answers.
    pub fn start(
        config: EngineConfig,
        parts: Parts<D>,
        inbox: (SyncSender<Command>, Receiver<Command>),
    ) -> std::io::Result<Running> {
        let (commands, inbox) = inbox;
        let draining = Arc::new(AtomicBool::new(false));
        let shared = Arc::new(Shared {
            inbox: commands.clone(),
            stats: Mutex::default(),
            draining: draining.clone(),
            max_model_len: config.max_model_len,
            max_waiting: config.max_waiting,
            block_tokens: parts.pool.shape().block_tokens as usize,
            reach: AtomicUsize::new(parts.pool.blocks() as usize),
            queued: AtomicUsize::new(0),
            pool: parts.pool.clone(),
            exchange: parts.exchange,
            lost: Lost::default(),
        });
        let lost = shared.lost.clone();
        let vocab = parts.model.config().vocab;
        let scheduler = Scheduler::new(config.schedule, parts.pool.clone());
        let engine = Self {
            device: parts.device,
            model: parts.model,
            turn: Turn::new(scheduler, config.schedule.move_blocks > 0),
            start: Instant::now(),
            pool: parts.pool,
            debtor: parts.debtor,
            treasury: parts.treasury,
            inbox,
            shared: shared.clone(),
            clients: Clients::default(),
            fit: Fit::default(),
            next_seq: 1,
            taken: 0,
            config,
            logits: vec![0.0; config.schedule.max_logits * vocab],
            hidden: Vec::new(),
            choosing: None,
            last_over: None,
            continues: false,
            device_ns: (0, 0),
            left: Vec::new(),
            tap: parts.tap,
            stopped: false,
        };
        let thread = std::thread::Builder::new().name("engine".into()).spawn(move || engine.run())?;
        Ok(Running { handle: EngineHandle::new(shared), commands, draining, lost, thread })
    }

    /// A channel for commands, to give to the treasury and then to `start`.
    pub fn inbox() -> (SyncSender<Command>, Receiver<Command>) {
        sync_channel(INBOX)
    }

    fn run(mut self) {
        while !self.stopped {
            self.take_commands();
            if let Some((requests, queue)) = self.turn.report(self.start.elapsed()) {
                self.treasury.report(requests, queue);
            }
            let advanced = self.advance();
            self.publish();
            if !advanced && !self.stopped {
                self.idle();
            }
        }
        self.clients.fail_all("the node was stopped");
        self.free_left();
    }

    fn take_commands(&mut self) {
        while let Ok(command) = self.inbox.try_recv() {
            self.command(command);
        }
    }

    /// Nothing can be computed: waits for a command, shortly where a lane is
    /// opening, which only polling notices.
    fn idle(&mut self) {
        let wait = if self.turn.is_opening() { Duration::from_micros(200) } else { Duration::from_millis(50) };
        match self.inbox.recv_timeout(wait) {
            Ok(command) => self.command(command),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.stopped = true,
        }
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Submit { request, outputs, cancelled } => {
                self.taken += 1;
                let seq = self.next_seq;
                self.next_seq += 1;
                self.clients.add(seq, &request, outputs, cancelled);
                let vocab = self.model.config().vocab;
                if let Some(&bad) = request.prompt.iter().chain(&request.resume).find(|&&t| t as usize >= vocab) {
                    return self.clients.fail(seq, format!("token {bad} is outside the vocabulary of {vocab}"));
                }
                if request.prompt.is_empty() {
                    return self.clients.fail(seq, "the prompt has no token".into());
                }
                if request.max_tokens > 0 && request.resume.len() >= request.max_tokens {
                    let generated = request.resume.len();
                    return self.clients.fail(seq, format!("all {generated} tokens have been generated already"));
                }
                let asked = request.prompt.len().saturating_add(request.max_tokens.max(1));
                let limit = asked.min(self.config.max_model_len);
                let scheduler = &mut self.turn.scheduler;
                let mut sequence = scheduler.sequence(seq, request.prompt, limit, request.prompt_logprobs);
                sequence.tokens.extend_from_slice(&request.resume);
                scheduler.add(sequence);
            }
            Command::Granted { seq, loans } => {
                if self.config.batch_invariant && self.clients.note_loan(seq) {
                    tracing::warn!(seq, "a request borrows KV memory, so its answer is not batch-invariant");
                }
                for granted in &loans {
                    let creditor = granted.loan.creditor;
                    let borrowed = self.turn.borrows_from(creditor);
                    self.debtor.open(creditor, &granted.addresses, granted.same_host, borrowed);
                }
                self.turn.granted(seq, loans.into_iter().map(|granted| granted.loan).collect());
            }
            Command::Refused { seq, reason } => self.turn.refused(seq, &reason),
            Command::CreditorLost { creditor, reason } => {
                tracing::debug!(%creditor, reason, "a creditor is gone");
                self.turn.creditor_lost(&mut self.debtor, creditor);
            }
            Command::LoansLost { loans } => self.turn.loans_lost(loans),
            Command::Slack(Slack { free, spare, host_free, cap, hold, help }) => {
                let (free, spare) = (free + host_free, spare + host_free);
                self.turn.scheduler.set_helpers(help);
                self.shared.reach.store(self.pool.blocks() as usize + cap, Ordering::Relaxed);
                self.turn.scheduler.set_lendable(free, cap);
                self.turn.scheduler.set_slack(spare, hold);
            }
            Command::LeaseUntil { creditor, until } => self.debtor.lease_until(creditor, until),
            Command::CreditorLeaves(creditor) => self.turn.scheduler.creditor_leaves(creditor),
            Command::Moves(errands) => self.turn.scheduler.direct(errands),
            Command::MemoryReturned => self.turn.scheduler.memory_changed(),
            Command::Stop => self.stopped = true,
        }
    }

    /// One step, if there is one to compute.
    fn advance(&mut self) -> bool {
        for seq in self.clients.take_cancelled() {
            self.take_out(seq);
        }
        self.debtor.poll();
        if self.device.needs_drain() {
            self.deliver_chosen();
            if self.stopped {
                return false;
            }
        }
        if self.choosing.is_none() {
            self.free_left();
        }
        let begun = Instant::now();
        let mut landed = self.turn.prepare(self.start.elapsed(), &mut self.debtor);
        if self.turn.batch.is_empty() && self.choosing.is_some() {
            // Whoever is left ends with the token being chosen, needs what those have, or has
            // lost KV.
            self.deliver_chosen();
            if self.stopped {
                return false;
            }
            self.free_left();
            landed += self.turn.prepare(self.start.elapsed(), &mut self.debtor);
        }
        self.handle_asks();
        if self.turn.batch.is_empty() {
            self.continues = false;
            return false;
        }
        self.step(begun, landed);
        self.handle_asks();
        true
    }

    /// Computes the batch. The turn began at `begun`; `landed` rBlocks came home
    /// in it.
    ///
    /// A device that chooses tokens is given this step before anybody has seen those of
    /// the last one, so that it never waits for the host. Whose answer had ended has a
    /// row too many then.
    fn step(&mut self, begun: Instant, landed: usize) {
        if !self.turn.scheduler.is_local() && !self.turn.batch.is_decode() {
            // The device is given prompts layer by layer where creditors have keys: that would
            // hold the tokens up.
            self.deliver_chosen();
            if self.stopped {
                return;
            }
        }
        let computing = Instant::now();
        let _step = range(c"step");
        self.turn.begin_step(&mut self.debtor);
        let batch = &self.turn.batch;
        let pass = range(if batch.is_decode() { c"decode" } else { c"prefill" });
        let computed = self.model.forward(&mut self.device, &self.pool, &batch.input(), &mut self.debtor);
        drop(pass);
        self.deliver_chosen();
        self.debtor.finish(&mut self.device);
        self.turn.end_layers(self.start.elapsed(), &mut self.debtor);
        if self.stopped {
            return;
        }
        if let Err(error) = computed {
            let items = std::mem::take(&mut self.turn.batch.items);
            return self.fail_step(&items, &error);
        }
        self.turn.complete(&mut self.debtor);
        let batch = &mut self.turn.batch;
        let running = || batch.items.iter().filter(|item| item.rows.start < batch.decoding);
        let moves = !batch.spills.is_empty() || landed > 0;
        let work = Work {
            follows: std::mem::replace(&mut self.continues, true),
            begun: if moves { begun } else { computing },
            moves,
            prompts: batch.tokens.len() - batch.decoding as usize,
            rows: running().count() as u32,
            keys: running().map(|item| u64::from(item.position) + 1).sum(),
        };
        let items = std::mem::take(&mut batch.items);
        match self.choose(&items) {
            Ok(Some(picked)) => self.choosing = Some(Choosing { items, picked, work }),
            Ok(None) => {
                self.deliver(&items, None);
                self.learn(&work);
            }
            Err(error) => self.fail_step(&items, &error),
        }
    }

    /// Takes in what a step took.
    fn learn(&mut self, work: &Work) {
        let began = self.last_over.replace(Instant::now()).map_or(work.begun, |last| last.max(work.begun));
        let took = began.elapsed().as_nanos() as u64;
        let expected = self.fit.model().map(|model| model.step_ns(f64::from(work.rows), work.keys as f64));
        match (work.prompts, work.moves, expected) {
            // Steps of one kind, so that a key costs the same in all of them.
            (0, false, _) if work.rows > 0 => self.fit.step(work.rows, work.keys, took),
            (0, true, Some(expected)) => self.turn.scheduler.moves_took(took as f64, expected),
            (0, ..) => {}
            (rows, _, expected) => {
                let without = if work.rows > 0 { expected.unwrap_or_default() } else { 0.0 };
                self.turn.scheduler.prompts_took(rows, took as f64, without);
            }
        }
    }

    fn fail_step(&mut self, items: &[BatchItem], error: &DeviceError) {
        if let DeviceError::Lost(_) = error {
            return self.lose_device(&error.to_string());
        }
        tracing::error!(%error, requests = items.len(), "a step failed");
        for item in items {
            self.take_out(item.seq);
            self.clients.fail(item.seq, format!("the step failed: {error}"));
        }
    }

    /// No step will ever be computed again: all requests fail, what was borrowed is
    /// given back, and the engine ends.
    fn lose_device(&mut self, reason: &str) {
        tracing::error!(reason, requests = self.clients.len(), "the engine ends");
        self.shared.draining.store(true, Ordering::Release);
        self.shared.lost.set(reason);
        for seq in self.clients.all() {
            self.take_out(seq);
            self.clients.fail(seq, format!("{reason}; this node ends: send the request again"));
        }
        self.free_left();
        self.turn.give_up_grants();
        self.handle_asks();
        self.stopped = true;
    }

    /// A sequence is over. What it has is freed once no step is under way that writes
    /// there.
    fn take_out(&mut self, seq: SeqId) {
        self.left.extend(self.turn.scheduler.take_out(seq));
    }

    fn free_left(&mut self) {
        self.left.drain(..).for_each(|sequence| self.turn.scheduler.free(sequence));
    }

    /// Has the device choose the step's tokens: for which of its `items` comes back, and
    /// [`deliver_chosen`](Self::deliver_chosen) waits for them. Or brings the logits here,
    /// where it does not choose or somebody wants to see them.
    fn choose(&mut self, items: &[BatchItem]) -> Result<Option<Vec<usize>>, DeviceError> {
        let _choose = range(c"choose");
        let Self { model, device, turn, clients, logits, tap, hidden, .. } = self;
        let (vocab, rows) = (model.config().vocab, turn.batch.logit_rows.len());
        if items.iter().any(|item| clients.embeds(item.seq)) {
            hidden.resize(rows * model.config().hidden, 0.0);
            model.hidden(device, rows, hidden)?;
        }
        if D::SAMPLES_ON_DEVICE && tap.is_none() && !items.iter().any(|item| clients.wants_logits(item)) {
            let (picked, choices) = clients.choices(items, vocab);
            if model.sample(device, &choices)? {
                for item in picked.iter().map(|i| &items[*i]) {
                    let tokens = item.position as usize + item.rows.len();
                    let limit = turn.scheduler.get(item.seq).map_or(0, |sequence| sequence.limit);
                    if clients.goes_on(item.seq, tokens, limit) {
                        turn.scheduler.expect_token(item.seq, item.logits.end - 1);
                    }
                }
                return Ok(Some(picked));
            }
        }
        model.logits(device, rows, &mut logits[..rows * vocab])?;
        Ok(None)
    }

    /// Waits for the tokens that the device is choosing, and hands them out.
    fn deliver_chosen(&mut self) {
        let Some(Choosing { items, picked, work }) = self.choosing.take() else { return };
        let mut tokens = Vec::with_capacity(picked.len());
        if let Err(error) = self.device.read_sampled(&mut tokens) {
            return self.fail_step(&items, &error);
        }
        match self.device.step_time() {
            Ok(Some(time)) => {
                self.device_ns.0 += time.computed.as_nanos() as u64;
                self.device_ns.1 += if work.follows { time.idle.as_nanos() as u64 } else { 0 };
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "no time of a step"),
        }
        // Nobody who left before now has a row in a step that was begun since.
        self.free_left();
        let mut chosen = vec![None; items.len()];
        picked.into_iter().zip(tokens).for_each(|(item, token)| chosen[item] = Some(token));
        self.deliver(&items, Some(chosen));
        self.learn(&work);
    }

    /// Hands out what a step computed: the tokens `chosen`, by item; without, the logits
    /// are here.
    fn deliver(&mut self, items: &[BatchItem], chosen: Option<Vec<Option<SampledToken>>>) {
        let vocab = self.model.config().vocab;
        let (mut prompt, mut generated) = (0, 0);
        let mut chosen = chosen.map(Vec::into_iter);
        for item in items {
            let chosen = chosen.as_mut().map(|chosen| chosen.next().flatten());
            let Some(sequence) = self.turn.scheduler.get(item.seq) else { continue };
            let end = item.position as usize + item.rows.len();
            if !item.again {
                prompt += end.min(sequence.prompt_len).saturating_sub(item.position as usize);
            }
            let computed = match chosen {
                Some(chosen) => Computed::Chosen(chosen),
                None => {
                    let rows = item.logits.start as usize * vocab..item.logits.end as usize * vocab;
                    let logits = &mut self.logits[rows];
                    if let Some(tap) = &mut self.tap {
                        let first = end - item.logits.len();
                        logits
                            .chunks_exact(vocab)
                            .zip(first..)
                            .for_each(|(row, position)| tap(item.seq, position, row));
                    }
                    Computed::Logits(logits)
                }
            };
            let verdict = if item.ends && self.clients.embeds(item.seq) {
                let (width, last) = (self.model.config().hidden, item.logits.end as usize - 1);
                self.clients.embedded(item.seq, &self.hidden[last * width..(last + 1) * width])
            } else {
                self.clients.advance(item, sequence, computed, vocab)
            };
            match verdict {
                Verdict::Continues(None) => {}
                Verdict::Continues(Some(token)) => {
                    generated += 1;
                    self.turn.scheduler.push_token(item.seq, token);
                }
                Verdict::Over => {
                    generated += 1;
                    self.take_out(item.seq);
                }
            }
        }
        let mut stats = self.shared.stats.lock().unwrap_or_else(PoisonError::into_inner);
        stats.prompt_tokens += prompt as u64;
        stats.generated_tokens += generated;
    }

    fn handle_asks(&mut self) {
        for ask in self.turn.asks(self.start.elapsed()) {
            match ask {
                Ask::Borrow { seq, blocks, apart_from, only } => {
                    self.treasury.borrow_blocks(seq, blocks, &apart_from, only);
                }
                Ask::Help { seq, blocks } => self.treasury.ask_for_help(seq, blocks),
                Ask::Shrink { creditor, loan, keep } => self.treasury.shrink(creditor, loan, keep),
                Ask::Repay(loan) => self.treasury.repay(&loan),
                Ask::Fail { seq, message } => self.clients.out_of_memory(seq, message),
            }
        }
        for failure in self.turn.take_failed() {
            let Failure { creditor, reason, .. } = &failure;
            tracing::warn!(%creditor, reason, "lost a creditor");
            self.treasury.creditor_failed(failure);
        }
    }

    fn publish(&mut self) {
        let mut stats = self.shared.stats.lock().unwrap_or_else(PoisonError::into_inner);
        // Not before: in between they would be in no figure.
        self.shared.queued.fetch_sub(std::mem::take(&mut self.taken), Ordering::Relaxed);
        let scheduler = &self.turn.scheduler;
        stats.running = scheduler.running();
        stats.waiting = scheduler.waiting();
        stats.wanted = scheduler.wanted();
        stats.blocks_borrowed = scheduler.borrowed();
        stats.preemptions = scheduler.preemptions();
        stats.cached_tokens = scheduler.cached_tokens();
        stats.recoveries = scheduler.recoveries();
        stats.recomputed_tokens = scheduler.recomputed_tokens();
        (stats.blocks_sent, stats.blocks_fetched) = scheduler.planned_moves();
        stats.unreplicated_blocks = scheduler.unreplicated();
        stats.perf = self.fit.model();
        stats.device_ns = self.device_ns;
    }
}
