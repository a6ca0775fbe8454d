//! A node's [`Executor`]: computes the steps on the backend, and gives their results to the clients.

use std::sync::Arc;
use std::sync::mpsc::TrySendError;
use std::time::{Duration, Instant};

use distkv_cluster::lane::iteration::{Failure, Iteration};
use distkv_cluster::step_loop::{Ended, Executor, Launched, StepError, Verdict};
use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Sampling, Steps};
use distkv_kv::error::MemoryError;
use distkv_kv::tiers::{Load, Loaded, Source};
use distkv_model::load::ScoreHead;
use distkv_schedule::batch::{Batch, BatchItem};
use distkv_schedule::cooperative::helper::HELPED;
use distkv_schedule::cooperative::wire::Score;
use distkv_schedule::failure::RequestError;
use distkv_schedule::interface::{Action, Event};
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::{SeqId, Sequence};

use super::backend::{Backend, Properties};
use super::command::{Command, ControlPlane};
use super::head_steps::DraftTap;
use super::host_loads::HostLoads;
use super::images::Images;
use super::requests::{Clients, LogitTap};
use super::results::{ResultPlan, SampledBy, only_embeds};
use super::scores;
use super::shared::Shared;
use super::slots::AdapterSlots;
use super::speculation::Speculation;
use super::timing::{Timing, Work};
use crate::outputs::{OutputCounts, StepOutputs, Wanted};
use crate::transfer::{Done, TransferService};

pub(super) struct Worker<B> {
    pub backend: B,
    /// Of `backend`.
    pub properties: Properties,
    /// Origin of the step loop's clock.
    pub start: Instant,
    pub control: Box<dyn ControlPlane>,
    pub transfers: TransferService,
    pub host_loads: Option<HostLoads>,
    pub shared: Arc<Shared>,
    pub clients: Clients,
    pub timing: Timing,
    pub speculation: Speculation,
    /// `None` without a vision tower.
    pub images: Option<Images>,
    pub slots: AdapterSlots,
    /// Of the step whose results are delivered next.
    pub outputs: StepOutputs,
    pub score_head: Option<Arc<ScoreHead>>,
    pub tap: Option<LogitTap>,
    pub draft_tap: Option<DraftTap>,
    /// See [`ModelParts::shares_device`](crate::node::ModelParts::shares_device).
    pub shares_device: bool,
    /// The error of the submitted step.
    pub error: Option<StepError>,
    /// A sequence has been taken out of the submitted step.
    pub has_late_mask: bool,
}

pub(super) struct Ticket {
    plan: ResultPlan,
    counts: OutputCounts,
    work: Work,
    /// Tokens that have been delivered.
    prompt_tokens: usize,
    generated_tokens: usize,
    /// As a helper: the position of the turn, and its logprobs.
    scores: Option<(u32, Vec<Score>)>,
    /// If a request wants its experts: the number of rows in each half of the step, and the experts of all of them.
    routed_rows: Vec<usize>,
    routing: Vec<u16>,
}

impl<B: Backend> Executor for Worker<B> {
    type Lanes = B;
    type Ticket = Ticket;

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn lanes(&mut self) -> &mut B {
        &mut self.backend
    }

    fn depth(&self) -> usize {
        self.properties.stages
    }

    fn may_run_ahead(&self, scheduler: &Scheduler, batch: Option<&Batch>) -> bool {
        // The next step would overwrite the selected experts.
        if self.backend.own().model.records_routing() {
            return false;
        }
        let Some(batch) = batch else {
            return !self.backend.own().device.needs_drain() && !self.speculation.needs_tokens(scheduler);
        };
        // Other steps are enqueued layer by layer, which would delay the previous tokens.
        let is_one_graph = scheduler.is_local() || batch.is_decode() && self.properties.captures_remote_steps;
        // Choosing drafts would overwrite the tokens that the device is sampling.
        is_one_graph && batch.turn.is_none() && batch.halves.is_none() && batch.draft_steps().is_empty()
    }

    fn before_step(&mut self, iteration: &mut Iteration) -> Result<(), Ended> {
        self.backend.poll()?;
        if self.shares_device {
            iteration.scheduler.handle(Event::BusyNeighbor(self.backend.own().device.has_busy_neighbor()));
        }
        if iteration.needs_polling() || !iteration.scheduler.is_local() {
            // Blocks may be written to a creditor before the next step, so they must have arrived.
            self.with_host_loads(HostLoads::wait)?;
        }
        while let Some(loaded) = self.with_host_loads(HostLoads::poll)? {
            iteration.scheduler.handle(Event::Loaded(self.now(), loaded));
        }
        let proposed = self.speculation.propose(&mut iteration.scheduler, self.timing.decode_model());
        self.clients.poll_masks(&mut iteration.scheduler);
        self.timing.begin_iteration();
        proposed.map_err(|error| Ended(format!("the draft model failed: {error}")))
    }

    fn execute(&mut self, iteration: &mut Iteration, actions: Vec<Action>) -> Result<bool, Ended> {
        for failure in iteration.take_failed() {
            let Failure { creditor, reason, .. } = &failure;
            match failure.was_in_use || failure.out_of_reach {
                true => tracing::warn!(%creditor, %reason, "lost a creditor"),
                false => tracing::info!(%creditor, %reason, "an idle lane has closed"),
            }
            self.control.creditor_failed(failure);
        }
        let mut has_loaded = Ok(false);
        for action in actions {
            tracing::trace!(?action, "scheduler action");
            match action {
                Action::Load(load) if load.source == Source::Host => {
                    let started = self.start_host_load(load, &mut iteration.scheduler);
                    has_loaded = has_loaded.and_then(|earlier| Ok(earlier | started?));
                }
                Action::Load(load) => {
                    let ticket = load.ticket;
                    let done = self.report(move |found| Command::Loaded(Loaded { ticket, found }));
                    let copy = self.transfers.load(load, done);
                    assert!(copy.is_none(), "the engine copies only from the host tier");
                }
                Action::Ring(order) => self.transfers.execute(order),
                Action::Scores { seq, first, scores } => self.clients.add_scores(seq, first, scores),
                Action::Fail { seq, error } => self.clients.out_of_memory(seq, error, self.shared.has_lost_memory()),
                action => self.control.execute(action),
            }
        }
        for (id, migration) in iteration.take_migrations() {
            self.transfers.migrate(migration, self.report(move |found| Command::Migrated { id, found }));
        }
        has_loaded
    }

    fn run_head(&mut self, iteration: &mut Iteration) {
        self.error = self.run_head_steps(iteration).err();
    }

    fn submit(&mut self, iteration: &mut Iteration) {
        for seq in iteration.batch.main_sequences(self.shared.pool.shape().block_tokens as usize) {
            self.clients.start(seq, || iteration.scheduler.get(seq));
        }
        self.error = self.error.take().or_else(|| self.forward(iteration).err());
    }

    fn poll_layers(&mut self, iteration: &mut Iteration) -> Option<Result<(), StepError>> {
        let own = self.backend.own_mut();
        own.debtor.finish(&mut own.device);
        self.has_late_mask =
            self.error.is_none() && self.clients.await_masks(&iteration.batch.items, &mut iteration.scheduler);
        Some(self.error.take().map_or(Ok(()), Err))
    }

    fn request_results(&mut self, iteration: &Iteration) -> Result<Launched<Ticket>, StepError> {
        let _sample = range(c"choose");
        let Self { backend, properties, clients, tap, has_late_mask, outputs, .. } = &mut *self;
        let batch = &iteration.batch;
        let items = &batch.items;
        let later_rows = &batch.logit_rows[batch.logit_rows.len() - batch.later_rows..];
        // Such a step has left all its logit rows for later.
        let skips_head = !later_rows.is_empty() && later_rows.len() == batch.logit_rows.len();
        let sampler = match tap {
            Some(_) => SampledBy::Tapped,
            None if B::Device::SAMPLES_ON_DEVICE && !skips_head => SampledBy::Device,
            None => SampledBy::Host,
        };
        let vocab = backend.own().model.config().vocab;
        let (plan, requests) = ResultPlan::new((batch, &iteration.scheduler), clients, sampler, vocab);
        let samples = (sampler == SampledBy::Device).then_some(&requests[..]);
        let wanted = Wanted { later_rows, skips_head, logits: &plan.logits, hidden: &plan.hidden, samples };
        backend.request_outputs(&wanted, outputs)?;
        let counts = wanted.counts();
        // The next step waits for one whose rows the host reads, or whose tokens a later pass has overwritten. The
        // scheduler may also free the blocks of a sequence whose mask is late, and must know which positions are scored.
        let is_one_pass = samples.is_some() && counts.logits + counts.hidden + later_rows.len() == 0;
        let is_sampling = is_one_pass && properties.stages == 1 && !*has_late_mask && !plan.has_scores;
        // The cost of a migration cannot be told from the times of steps that overlap.
        let work = self.timing.work(&iteration.batch, iteration.has_migrated() && self.properties.times_steps);
        let wants_routing = items.iter().any(|item| self.clients.wants_routing(item));
        let routed_rows = iteration.batch.half_rows().map(|rows| rows.len()).filter(|_| wants_routing).collect();
        let scores = None;
        let routing = Vec::new();
        let ticket = Ticket { plan, counts, work, prompt_tokens: 0, generated_tokens: 0, scores, routed_rows, routing };
        Ok(Launched { ticket, is_sampling })
    }

    fn continues(&self, item: &BatchItem, sequence: &Sequence) -> bool {
        self.clients.continues(item.seq, item.end(), sequence.params.limit)
    }

    fn poll_results(&mut self, ticket: &mut Ticket) -> Option<Result<(), StepError>> {
        let read = self.read_outputs(ticket);
        Some(
            read.and_then(|()| self.backend.own_mut().read_routing(&ticket.routed_rows))
                .map(|routing| ticket.routing = routing),
        )
    }

    fn deliver(
        &mut self,
        ticket: &mut Ticket,
        item: &BatchItem,
        sequence: &Sequence,
        tokens: &mut Vec<u32>,
    ) -> Verdict {
        let vocab = self.backend.own().model.config().vocab;
        let width = self.backend.own().model.config().hidden;
        let mut computed = ticket.plan.computed(item, &mut self.outputs, vocab);
        if let Some(tap) = self.tap.as_mut().filter(|_| item.seq != HELPED) {
            // A later step repeats the positions of rejected tokens.
            let first = item.position as usize + item.rows.len() - item.logits.len();
            computed.logits.chunks_exact(vocab).zip(first..).for_each(|(row, position)| tap(item.seq, position, row));
        }
        if item.seq == HELPED {
            // After an error, the runner computes these rows itself, and tells its client.
            let scored = scores::of_step(item, sequence, &mut computed, vocab).ok();
            ticket.scores = scored.map(|(first, rows)| (first as u32, rows.into_iter().map(scores::encode).collect()));
            return Verdict::Continues;
        }
        if !item.repeats {
            let start = (item.position - item.received) as usize;
            ticket.prompt_tokens += item.end().min(sequence.params.prompt_len).saturating_sub(start);
        }
        let verdict = if item.ends && self.clients.embeds(item.seq) {
            let row = ticket.plan.hidden(item, &self.outputs, width);
            self.clients
                .embedded(item.seq, self.score_head.as_ref().map_or_else(|| row.into(), |head| head.logits(row)))
        } else {
            let width = ticket.routing.len() / ticket.routed_rows.iter().sum::<usize>().max(1);
            let routing = &ticket.routing[item.rows.start as usize * width..item.rows.end as usize * width];
            self.clients.advance(item, sequence, computed, vocab, routing, tokens)
        };
        if !item.proposal.is_empty() {
            let accepted = item.proposal.iter().zip(&*tokens).take_while(|(a, b)| a == b).count();
            self.speculation.observe(item.seq, item.proposal.len(), accepted);
        }
        ticket.generated_tokens += tokens.len() + usize::from(verdict == Verdict::Over);
        verdict
    }

    fn delivered(&mut self, ticket: Ticket, scheduler: &mut Scheduler) {
        self.timing.observe(&ticket.work, scheduler);
        if let Some((first, scores)) = &ticket.scores {
            scheduler.handle(Event::Scored(*first, scores));
        }
        let mut stats = self.shared.lock_stats();
        stats.prompt_tokens += ticket.prompt_tokens as u64;
        stats.generated_tokens += ticket.generated_tokens as u64;
    }

    fn fail(&mut self, seq: SeqId, error: RequestError) {
        self.clients.fail(seq, error);
    }
}

impl<B: Backend> Worker<B> {
    fn forward(&mut self, Iteration { batch, scheduler, .. }: &mut Iteration) -> Result<(), StepError> {
        self.with_host_loads(HostLoads::order_step)?;
        self.timing.begin_step();
        let _step = range(c"step");
        if let Some(images) = &self.images {
            images.fill(batch);
        }
        self.slots.fill(batch, scheduler);
        let skips_head = self.tap.is_none() && only_embeds(batch, &self.clients);
        let in_step = if skips_head { 0 } else { self.backend.own().model.max_logits() };
        batch.later_rows = batch.logit_rows.len().saturating_sub(in_step);
        let Some(turn) = &batch.turn else { return self.backend.forward(batch) };
        let is_cancelled = || turn.seq == HELPED && self.shared.lock_queue().submitted() > 0;
        let (computed, waited) = self.backend.take_turn(batch, &self.transfers, &is_cancelled);
        match waited {
            Ok(waited) => self.timing.exclude(waited),
            Err(reason) => {
                tracing::info!(runner = %turn.ring.runner, %reason, "a turn in a long prompt's ring failed");
                scheduler.handle(Event::TurnFailed(turn.seq));
            }
        }
        computed
    }

    fn read_outputs(&mut self, Ticket { counts, work, .. }: &Ticket) -> Result<(), StepError> {
        self.backend.read_outputs(*counts, &mut self.outputs)?;
        match (self.properties.times_steps && counts.samples.is_some())
            .then(|| self.backend.own_mut().device.step_time())
        {
            Some(Ok(Some(time))) => self.timing.observe_device(work, time.computed, time.idle),
            Some(Err(error)) => tracing::debug!(%error, "cannot read the time of a step"),
            _ => {}
        }
        Ok(())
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

    /// Returns true if the load has been reported as done.
    fn start_host_load(&mut self, load: Load, scheduler: &mut Scheduler) -> Result<bool, Ended> {
        let overlap = scheduler.may_overlap(load.ticket) && self.properties.why_no_overlapped_loads.is_none();
        let Some(loaded) = self.with_host_loads(|loads| loads.start(load, overlap))? else { return Ok(false) };
        scheduler.handle(Event::Loaded(self.now(), loaded));
        Ok(true)
    }

    /// A failed copy ends the engine, because a step may already depend on its blocks.
    fn with_host_loads<T: Default>(
        &mut self,
        call: impl FnOnce(&mut HostLoads) -> Result<T, MemoryError>,
    ) -> Result<T, Ended> {
        self.host_loads.as_mut().map_or(Ok(T::default()), call).map_err(|error| {
            self.host_loads = None;
            Ended(format!("the device is lost: cannot copy KV from host memory: {error}"))
        })
    }
}
