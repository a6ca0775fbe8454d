//! The simulator's [`Executor`]. A step's layers end at a timer, which the cost model and the creditors' replies set.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distkv_cluster::control::controller::Input;
use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::lane::iteration::{Iteration, with_control_input};
use distkv_cluster::step_loop::{Ended, Executor, Launched, StepError, Verdict};
use distkv_kv::step::AttnSeq;
use distkv_kv::tiers::Tiers;
use distkv_schedule::batch::{Batch, BatchItem};
use distkv_schedule::cooperative::helper::HELPED;
use distkv_schedule::failure::RequestError;
use distkv_schedule::interface::{Action, Event};
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::{SeqId, Sequence};
use distkv_schedule::tuning::split_steps::SWITCH_NS;
use distkv_schedule::waits::Watchdog;

use super::actions::{SimAction, Wake};
use super::compute::Computed;
use super::cooperative::Progress;
use super::inputs::Inputs;
use super::requests::Clients;
use super::scores;
use super::stages::{InFlight, Stages};
use crate::config::Setup;
use crate::control::Control;
use crate::cost::CostModel;
use crate::debtor::Debtor;
use crate::groups::Device;
use crate::launches::Launches;
use crate::report::LargestBatch;
use crate::transfers::{Driver, Token};

/// Minimum time to wait for a creditor's partial attention result before the creditor counts as lost.
pub(super) const MIN_REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which an otherwise idle engine checks whether write-back has freed blocks for a load.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The step that the first stage is computing.
pub(super) struct Step {
    pub number: u64,
    begun: Duration,
    /// How long the step would take without its prefill rows.
    decode_ns: f64,
    /// Time at which the local computation finishes.
    pub local: Duration,
    /// Duration of each half's non-attention work.
    gemms: [Duration; 2],
    pub launches: Launches,
    /// The timer for its end has been set, and has fired.
    is_ending: bool,
    pub is_over: bool,
    /// The results of each sequence that has been computed.
    pub computed: BTreeMap<SeqId, Computed>,
}

pub struct Worker {
    pub control: Control,
    pub tiers: Tiers,
    pub driver: Driver,
    /// Number of steps started, and their rows.
    pub steps: u64,
    /// The time of those steps on this device.
    pub busy: Duration,
    pub rows: u64,
    pub largest_batch: LargestBatch,
    pub stages: Stages,
    /// Its cost model describes a single pipeline stage.
    pub(super) setup: Setup,
    pub(super) debtor: Debtor,
    pub(super) clients: Clients,
    pub(super) step: Option<Step>,
    pub(super) turn: Option<Progress>,
    /// Device time spent on debtors' queries during the last step, and on drafts since.
    pub(super) lent_time: Duration,
    pub(super) lanes_wake: Option<Duration>,
    pub(super) actions: Vec<SimAction>,
    /// The token that the last step has sampled from each row of its logits.
    pub(super) sampled: Vec<u32>,
    /// What the prediction head has saved, by row.
    pub(super) saved: BTreeMap<u32, u64>,
    pub(super) device: Rc<Device>,
    /// [`Device::steps`] after its latest step.
    device_steps: u64,
    inputs: Inputs,
    watchdog: Watchdog,
}

impl Executor for Worker {
    type Lanes = Debtor;
    type Ticket = InFlight;

    fn now(&self) -> Duration {
        self.debtor.now
    }

    fn lanes(&mut self) -> &mut Debtor {
        &mut self.debtor
    }

    fn depth(&self) -> usize {
        self.setup.cost.stages as usize
    }

    fn may_run_ahead(&self, _: &Scheduler, batch: Option<&Batch>) -> bool {
        batch.is_none_or(|batch| batch.turn.is_none() && batch.halves.is_none() && batch.draft_steps().is_empty())
    }

    fn before_step(&mut self, iteration: &mut Iteration) -> Result<(), Ended> {
        iteration.scheduler.handle(Event::BusyNeighbor(self.device.steps.get() != self.device_steps));
        let waiters = self.watchdog.poll(self.now(), &iteration.scheduler);
        self.actions.extend(waiters.into_iter().flatten().find(|waiter| waiter.is_stuck).map(SimAction::Stuck));
        let now = self.debtor.now;
        let Self { inputs, setup, clients, actions, .. } = self;
        let events = inputs.prepare(now, &iteration.scheduler, (setup, clients), actions);
        events.into_iter().for_each(|event| iteration.scheduler.handle(event));
        Ok(())
    }

    fn execute(&mut self, iteration: &mut Iteration, actions: Vec<Action>) -> Result<bool, Ended> {
        let now = self.now();
        for failure in iteration.take_failed() {
            self.actions.push(SimAction::LaneFailed(failure.creditor, failure.reason.to_string()));
            failure.input().into_iter().for_each(|input| self.control.feed(now, input));
        }
        for action in actions {
            match action {
                Action::Load(load) => self.driver.load(now, load),
                Action::Ring(order) => self.driver.transfers.execute(now, order),
                Action::Scores { seq, first, scores } => self.clients.add_scores(seq, first, &scores),
                Action::Fail { seq, error } => self.fail(seq, error),
                action => with_control_input(action, |input| self.control.feed(now, input)),
            }
        }
        for (id, migration) in iteration.take_migrations() {
            self.driver.transfers.migrate(now, migration, Token::Migration(id));
        }
        Ok(false)
    }

    fn run_head(&mut self, iteration: &mut Iteration) {
        self.run_head_steps(iteration);
    }

    fn submit(&mut self, iteration: &mut Iteration) {
        self.set_lane_timer(false);
        let now = self.now();
        let batch = &iteration.batch;
        self.clients.start(batch.main_sequences(self.setup.cost.block_tokens as usize), &mut self.actions);
        self.debtor.send_queries(batch.halves.is_some());
        let cost = &self.setup.cost;
        let keys = |seq: &AttnSeq| {
            let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
            cost.selected(runs.iter().map(|run| u64::from(run.tokens)).sum(), seq.position + seq.rows)
        };
        let attention = |seq: &AttnSeq| {
            let rows = seq.rows as usize;
            cost.indexer_ns(rows, seq.position + seq.rows) + cost.attention_ns(rows, keys(seq))
        };
        let chunks = batch.seqs.iter().filter(|seq| seq.rows > 1);
        let split_ns = chunks.map(|seq| cost.split_ns(seq.rows as usize, keys(seq))).fold(0.0, f64::max);
        let local = split_ns + batch.seqs.iter().map(attention).sum::<f64>();
        let decodes = batch.seqs.iter().take_while(|seq| seq.row < batch.decoding);
        let rows = batch.decoding as usize;
        let decode_ns = cost.rows_ns(rows) + cost.logits_ns(rows) + decodes.map(attention).sum::<f64>();
        let ns = |ns: f64| Duration::from_nanos(ns as u64);
        let mut gemms = [Duration::ZERO; 2];
        let switches_ns = if batch.halves.is_some() { f64::from(cost.layers) * SWITCH_NS } else { 0.0 };
        batch.half_rows().zip(&mut gemms).for_each(|(rows, time)| *time = ns(cost.rows_ns(rows.len()) + switches_ns));
        let overhead = (gemms[0] + gemms[1]).saturating_sub(ns(cost.rows_ns(batch.tokens.len())));
        let lends = self.control.controller().rmanager().lent() > 0;
        let start = if self.device.steps.get() == self.device_steps { now } else { now.max(self.device.free_at.get()) };
        let launches = Launches::new(cost, start, batch.tokens.len(), local, lends);
        // Charge the device time spent on debtors during the previous step.
        let logits = ns(cost.logits_ns(batch.logit_rows.len()));
        let local = start + launches.duration(cost) + logits + overhead + std::mem::take(&mut self.lent_time);
        self.device_steps = self.device.begin_step(local, Some(launches));
        self.steps += 1;
        self.busy += local - start;
        self.rows += batch.tokens.len() as u64;
        let number = self.steps;
        if self.debtor.awaits() {
            let at = start + MIN_REPLY_TIMEOUT + self.debtor.remote_time() * 8;
            self.actions.push(SimAction::Wake { at, what: Wake::StepDeadline(number) });
        }
        self.step = Some(Step {
            number,
            begun: now,
            decode_ns,
            local,
            gemms,
            launches,
            is_ending: false,
            is_over: false,
            computed: BTreeMap::new(),
        });
        self.begin_turn(iteration);
        self.schedule_step_end();
    }

    fn poll_layers(&mut self, iteration: &mut Iteration) -> Option<Result<(), StepError>> {
        let &Step { begun, decode_ns, .. } = self.step.as_ref().filter(|step| step.is_over)?;
        self.report_time(self.now() - begun, decode_ns, iteration);
        // Also compute the batch rows invalidated by a lost loan, to verify that their garbage output is harmless.
        let mut computed = std::mem::take(&mut self.step.as_mut()?.computed);
        let batch = &iteration.batch;
        for (index, item) in batch.items.iter().enumerate() {
            computed.entry(item.seq).or_insert_with(|| self.compute(iteration, index).1);
        }
        let ending = batch.items.iter().filter(|item| item.ends);
        self.sampled = ending.flat_map(|item| &computed[&item.seq].tokens).copied().collect();
        self.step.as_mut()?.computed = computed;
        Some(Ok(()))
    }

    fn request_results(&mut self, iteration: &Iteration) -> Result<Launched<InFlight>, StepError> {
        let Step { begun, computed, .. } = self.step.take().expect("a step was submitted");
        let cost = &self.setup.cost;
        let table = self.tiers.main.table();
        let ticket = self.stages.enter(begun..self.now(), &iteration.batch, computed, cost, table);
        self.actions.extend((cost.stages > 1).then_some(SimAction::Wake { at: ticket.returns, what: Wake::Returned }));
        // The host reads the logits of a prompt, and samples from them too.
        let is_scored = |item: &BatchItem| item.proposal.is_empty() && item.logits.len() > usize::from(item.ends);
        let may_sample = cost.stages == 1 && !iteration.batch.items.iter().any(is_scored);
        Ok(Launched { ticket, is_sampling: self.setup.features.runs_ahead && may_sample })
    }

    fn continues(&self, item: &BatchItem, sequence: &Sequence) -> bool {
        item.end() + 1 < sequence.params.limit
    }

    fn poll_results(&mut self, ticket: &mut InFlight) -> Option<Result<(), StepError>> {
        self.stages.has_returned(ticket, self.now()).then_some(Ok(()))
    }

    fn deliver(
        &mut self,
        ticket: &mut InFlight,
        item: &BatchItem,
        sequence: &Sequence,
        tokens: &mut Vec<u32>,
    ) -> Verdict {
        ticket.undelivered -= 1;
        let computed = &ticket.computed[&item.seq];
        let (first, scores) = scores::of_step(item, sequence, &computed.logits);
        self.clients.add_scores(item.seq, first, &scores);
        if item.seq == HELPED {
            ticket.scores = Some((first, scores));
        }
        let verdict = self.clients.deliver(item, sequence, &computed.tokens, tokens, &mut self.actions);
        ticket.ends_request |= verdict == Verdict::Over;
        verdict
    }

    fn delivered(&mut self, ticket: InFlight, scheduler: &mut Scheduler) {
        ticket.scores.iter().for_each(|(first, scores)| scheduler.handle(Event::Scored(*first, scores)));
        self.stages.discarded += if self.depth() > 1 { ticket.undelivered as u64 } else { 0 };
        if ticket.ends_request {
            self.control.feed(self.now(), Input::Advertise);
        }
    }

    fn fail(&mut self, seq: SeqId, error: RequestError) {
        self.clients.give_up(seq, error, &mut self.actions);
    }
}

impl Worker {
    pub(super) fn new(
        setup: Setup,
        tiers: Tiers,
        control: Control,
        driver: Driver,
        debtor: Debtor,
        device: Rc<Device>,
    ) -> Self {
        Self {
            control,
            tiers,
            driver,
            steps: 0,
            busy: Duration::ZERO,
            rows: 0,
            largest_batch: LargestBatch::default(),
            stages: Stages::default(),
            setup,
            debtor,
            clients: Clients::default(),
            step: None,
            turn: None,
            lent_time: Duration::ZERO,
            lanes_wake: None,
            actions: Vec::new(),
            sampled: Vec::new(),
            saved: BTreeMap::new(),
            device_steps: device.steps.get(),
            device,
            inputs: Inputs::default(),
            watchdog: Watchdog::default(),
        }
    }

    /// A step-time model as a real engine would fit it.
    pub(super) fn perf(&self, key_ns: f64) -> PerfModel {
        let CostModel { fixed_ns, row_ns, .. } = self.setup.cost;
        PerfModel { fixed_ns: fixed_ns as f32, row_ns: row_ns as f32, key_ns: key_ns as f32 }
    }

    pub(super) fn own_perf(&self) -> PerfModel {
        self.perf(self.setup.cost.sparse.map_or(self.setup.cost.key_ns, |indexer| indexer.key_ns))
    }

    /// Sets the timer for the lanes' next deadline, or sooner if the scheduler `polls`.
    pub(super) fn set_lane_timer(&mut self, polls: bool) {
        let deadline =
            self.debtor.lanes.deadline().into_iter().chain(polls.then_some(self.now() + POLL_INTERVAL)).min();
        if let Some(at) = deadline.filter(|at| self.lanes_wake.is_none_or(|set| *at < set)) {
            self.lanes_wake = Some(at);
            self.actions.push(SimAction::Wake { at, what: Wake::Lanes });
        }
    }

    /// Sets the timer for the end of the step, once the step no longer waits for a peer.
    pub(super) fn schedule_step_end(&mut self) {
        let mut is_ready = || !self.debtor.awaits() && self.turn.is_none();
        if let Some(step) = self.step.as_mut().filter(|step| !step.is_ending && is_ready()) {
            step.is_ending = true;
            let at = step.local.max(self.debtor.end_of_exchanges(self.debtor.now, step.gemms));
            self.device.free_at.set(self.device.free_at.get().max(at));
            self.actions.push(SimAction::Wake { at, what: Wake::StepEnd(step.number) });
        }
    }

    /// Tells the scheduler how long its step `took`. Without prefill rows, it would have taken `decode_ns`.
    fn report_time(&mut self, took: Duration, decode_ns: f64, iteration: &mut Iteration) {
        let batch = &iteration.batch;
        let prompts = batch.prompt_work();
        let took_ns = took.as_nanos() as f64;
        iteration.scheduler.handle(Event::StepTimed { prompts, took_ns, decode_ns });
        if prompts.rows > 0.0 {
            return;
        }
        let step_ms = took.as_secs_f64() * 1e3;
        self.largest_batch.observe(LargestBatch { requests: batch.items.len(), step_ms });
        if iteration.has_migrated() {
            let keys = batch.items.iter().map(|item| f64::from(item.position)).sum();
            let own_ns = self.own_perf().step_ns(batch.items.len() as f64, keys);
            let without_ns = own_ns + iteration.scheduler.remote_wait_ns();
            iteration.scheduler.handle(Event::MigrationTimed { took_ns: step_ms * 1e6, without_ns });
        }
    }
}
