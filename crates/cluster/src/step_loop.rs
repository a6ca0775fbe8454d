//! The step loop. One device, the ranks of an instance and the simulator all run it, each as an [`Executor`].
//!
//! A step is *submitted*, then *completed* once the executor has launched all its layers, and then *in flight* until
//! its results are *delivered*. An instance with several pipeline stages keeps one step in flight for each stage. A
//! device that samples its own tokens *runs ahead*: it is given the next step before the host has seen those tokens,
//! so that it never waits for the host. A sequence that stops therefore has a row in one more step, whose output is
//! discarded.
//!
//! The loop itself never waits. A real executor blocks in its `poll_*` methods, and a simulated one returns `None`.

use std::collections::VecDeque;
use std::time::Duration;

use crate::lane::iteration::{Iteration, Lanes};
use distkv_schedule::batch::{Batch, BatchItem};
use distkv_schedule::failure::RequestError;
use distkv_schedule::interface::{Action, Event};
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::{SeqId, Sequence};

/// The executor can compute no further step, for this reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Ended(pub String);

#[derive(Clone, Debug, thiserror::Error)]
pub enum StepError {
    /// Only the requests in the step fail.
    #[error("the step failed: {0}")]
    Failed(String),
    #[error(transparent)]
    Ended(#[from] Ended),
}

/// What an executor returns for a step whose layers it has launched.
pub struct Launched<T> {
    pub ticket: T,
    /// The device samples the tokens, and the next step can take them from there.
    pub is_sampling: bool,
}

/// The state of a sequence after its part of a step has been delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Continues,
    /// It has finished or failed, and its client knows.
    Over,
}

/// The devices of an instance, and the clients that receive their results. The methods are in the order of a step.
pub trait Executor {
    type Lanes: Lanes;
    /// The executor's own record of a step in flight.
    type Ticket;

    fn now(&self) -> Duration;
    fn lanes(&mut self) -> &mut Self::Lanes;
    /// The number of pipeline stages.
    fn depth(&self) -> usize;
    /// False if the next step needs the tokens that the device is sampling. `batch` is that step, once it is known.
    fn may_run_ahead(&self, scheduler: &Scheduler, batch: Option<&Batch>) -> bool;

    /// Tells the scheduler what has happened since the last step, and proposes tokens for the next.
    fn before_step(&mut self, iteration: &mut Iteration) -> Result<(), Ended>;
    /// Executes `actions`, and the other outputs of `iteration`. Returns true if one has already told the scheduler its result.
    fn execute(&mut self, iteration: &mut Iteration, actions: Vec<Action>) -> Result<bool, Ended>;
    /// Runs the [steps of the prediction head](Batch::head_steps) that precede the batch of `iteration`, and gives the batch
    /// their drafts. Errors are reported by [`poll_layers`](Self::poll_layers).
    fn run_head(&mut self, iteration: &mut Iteration);
    /// Starts the batch of `iteration`. Errors are reported by [`poll_layers`](Self::poll_layers).
    fn submit(&mut self, iteration: &mut Iteration);
    /// Ready once the submitted step needs nothing more from creditors or from other instances.
    fn poll_layers(&mut self, iteration: &mut Iteration) -> Option<Result<(), StepError>>;
    /// Asks for the results of the valid items of the submitted step: tokens, logits or hidden states.
    fn request_results(&mut self, iteration: &Iteration) -> Result<Launched<Self::Ticket>, StepError>;
    /// True if `sequence` continues after the token that is being sampled for `item`, unless that is a stop token.
    fn continues(&self, item: &BatchItem, sequence: &Sequence) -> bool;

    /// Ready once the oldest step in flight has finished.
    fn poll_results(&mut self, ticket: &mut Self::Ticket) -> Option<Result<(), StepError>>;
    /// Gives a client its part of a finished step, and appends the tokens that `sequence` continues with.
    fn deliver(
        &mut self,
        ticket: &mut Self::Ticket,
        item: &BatchItem,
        sequence: &Sequence,
        tokens: &mut Vec<u32>,
    ) -> Verdict;
    /// All items of the step have been delivered.
    fn delivered(&mut self, ticket: Self::Ticket, scheduler: &mut Scheduler);
    fn fail(&mut self, seq: SeqId, error: RequestError);
}

struct InFlight<T> {
    items: Vec<BatchItem>,
    launched: Launched<T>,
    /// Ended sequences whose rBlocks no later step uses.
    detached: Vec<Sequence>,
}

/// `T` is the executor's [`Ticket`](Executor::Ticket).
pub struct StepLoop<T> {
    pub iteration: Iteration,
    /// The batch of `iteration` is submitted, and not completed yet.
    is_submitted: bool,
    /// Oldest first.
    in_flight: VecDeque<InFlight<T>>,
    /// Ended sequences whose rBlocks any step so far may use.
    detached: Vec<Sequence>,
}

impl<T> StepLoop<T> {
    pub fn new(scheduler: Scheduler) -> Self {
        let iteration = Iteration::new(scheduler);
        Self { iteration, is_submitted: false, in_flight: VecDeque::new(), detached: Vec::new() }
    }

    /// Runs one iteration. Returns false if nothing can be done until an event arrives.
    pub fn advance(&mut self, executor: &mut impl Executor<Ticket = T>) -> Result<bool, Ended> {
        if self.is_submitted {
            return self.complete(executor);
        }
        if !self.can_submit(executor) && !self.deliver_oldest(executor)? {
            return Ok(false);
        }
        self.release_detached();
        executor.before_step(&mut self.iteration)?;
        self.iteration.prepare(executor.now(), executor.lanes());
        let has_news = self.execute_actions(executor)?;
        if self.iteration.batch.is_empty() {
            // The sequences may wait for a step in flight: for its tokens, its cached blocks or its memory.
            return Ok(self.deliver_oldest(executor)? || has_news);
        }
        self.is_submitted = true;
        let runs_ahead = self.in_flight.len() == executor.depth();
        if runs_ahead && !executor.may_run_ahead(&self.iteration.scheduler, Some(&self.iteration.batch)) {
            self.deliver_oldest(executor)?;
        }
        if !self.iteration.batch.head_steps.is_empty() {
            executor.run_head(&mut self.iteration);
        }
        self.iteration.begin_step(executor.lanes());
        executor.submit(&mut self.iteration);
        let previous = if runs_ahead { self.deliver_oldest(executor) } else { Ok(false) };
        // The device may wait for its creditors until the step is completed, so that happens after an error too.
        previous.and(self.complete(executor))
    }

    /// Delivers the steps in flight. With an executor that blocks, none is left afterwards.
    pub fn drain(&mut self, executor: &mut impl Executor<Ticket = T>) -> Result<(), Ended> {
        while self.deliver_oldest(executor)? {}
        Ok(())
    }

    /// Ends a sequence. Its memory is released once no step in flight uses it.
    pub fn detach(&mut self, seq: SeqId) {
        self.detached.extend(self.iteration.scheduler.detach(seq));
    }

    /// Releases the detached sequences now, or after the newest step in flight.
    pub fn release_detached(&mut self) {
        match self.in_flight.back_mut() {
            Some(newest) => newest.detached.append(&mut self.detached),
            None => self.detached.drain(..).for_each(|mut sequence| self.iteration.scheduler.release(&mut sequence)),
        }
    }

    /// For an instance that ends: gives up the steps in flight, and releases the detached sequences.
    pub fn abandon(&mut self) {
        self.detached.extend(self.in_flight.drain(..).flat_map(|step| step.detached));
        self.release_detached();
    }

    /// The steps in flight, oldest first.
    pub fn in_flight(&self) -> impl ExactSizeIterator<Item = &T> {
        self.in_flight.iter().map(|step| &step.launched.ticket)
    }

    /// The ended sequences that still hold memory.
    pub fn detached(&self) -> impl Iterator<Item = &Sequence> {
        self.in_flight.iter().flat_map(|step| &step.detached).chain(&self.detached)
    }

    fn can_submit(&self, executor: &impl Executor) -> bool {
        // Nothing can follow a proposal before it is known how much of it was accepted.
        let can_follow = |step: &InFlight<T>| {
            step.launched.is_sampling
                && step.items.iter().all(|item| item.proposal.is_empty())
                && executor.may_run_ahead(&self.iteration.scheduler, None)
        };
        self.in_flight.len() < executor.depth() || self.in_flight.back().is_some_and(can_follow)
    }

    /// Puts the submitted step in flight. Returns false if its layers are still being computed.
    fn complete(&mut self, executor: &mut impl Executor<Ticket = T>) -> Result<bool, Ended> {
        let Some(computed) = executor.poll_layers(&mut self.iteration) else { return Ok(false) };
        self.is_submitted = false;
        self.iteration.end_layers(executor.lanes());
        let launched = computed.and_then(|()| {
            self.iteration.complete(executor.lanes());
            executor.request_results(&self.iteration)
        });
        let items = std::mem::take(&mut self.iteration.batch.items);
        let launched = match launched {
            Ok(launched) => launched,
            Err(error) => return self.fail(executor, &items, error),
        };
        assert!(!launched.is_sampling || executor.depth() == 1, "stages overlap their steps without placeholders");
        let scheduler = &mut self.iteration.scheduler;
        for item in items.iter().filter(|item| launched.is_sampling && item.ends && item.proposal.is_empty()) {
            if scheduler.get(item.seq).is_some_and(|sequence| executor.continues(item, sequence)) {
                scheduler.handle(Event::Sampling(item.seq, item.logits.end - 1));
            }
        }
        // A helper cannot continue before its turn is committed.
        let may_be_followed = launched.is_sampling && self.iteration.batch.turn.is_none();
        self.in_flight.push_back(InFlight { items, launched, detached: Vec::new() });
        assert!(self.in_flight.len() <= executor.depth(), "more steps are in flight than there are stages");
        if executor.depth() == 1 && !may_be_followed {
            self.deliver_oldest(executor)?;
        }
        Ok(true)
    }

    /// Commits the oldest step in flight, and delivers its results. Returns false if no step has finished.
    fn deliver_oldest(&mut self, executor: &mut impl Executor<Ticket = T>) -> Result<bool, Ended> {
        let oldest = self.in_flight.front_mut();
        let Some(result) = oldest.and_then(|step| executor.poll_results(&mut step.launched.ticket)) else {
            return Ok(false);
        };
        let InFlight { mut items, launched: Launched { mut ticket, .. }, detached } =
            self.in_flight.pop_front().expect("the step was just polled");
        detached.into_iter().for_each(|mut sequence| self.iteration.scheduler.release(&mut sequence));
        if let Err(error) = result {
            return self.fail(executor, &items, error);
        }
        if executor.depth() > 1 {
            // A later stage may have lost a creditor in this step.
            self.iteration.apply_losses(executor.lanes());
            self.iteration.scheduler.discard_invalid(&mut items);
        }
        self.iteration.scheduler.commit(&items);
        let mut tokens = Vec::new();
        for item in &items {
            let scheduler = &mut self.iteration.scheduler;
            let Some(sequence) = scheduler.get(item.seq) else { continue };
            tokens.clear();
            let is_over = executor.deliver(&mut ticket, item, sequence, &mut tokens) == Verdict::Over;
            match item.proposal.is_empty() {
                true => tokens.iter().for_each(|&token| scheduler.handle(Event::Token(item.seq, token))),
                false => scheduler.accept(item, &tokens, is_over),
            }
            match scheduler.get(item.seq).filter(|_| is_over).map(|s| s.progress.is_on_device()) {
                Some(true) => self.detach(item.seq),
                Some(false) => drop(scheduler.remove(item.seq)),
                None => {}
            }
        }
        executor.delivered(ticket, &mut self.iteration.scheduler);
        if !self.is_submitted {
            self.execute_actions(executor)?;
        }
        Ok(true)
    }

    pub fn execute_actions(&mut self, executor: &mut impl Executor) -> Result<bool, Ended> {
        let actions = self.iteration.actions(executor.now(), executor.lanes());
        executor.execute(&mut self.iteration, actions)
    }

    /// Fails the requests of a step.
    fn fail(&mut self, executor: &mut impl Executor, items: &[BatchItem], error: StepError) -> Result<bool, Ended> {
        if let StepError::Ended(ended) = error {
            return Err(ended);
        }
        tracing::error!(%error, requests = items.len(), "a step failed");
        for item in items {
            self.iteration.scheduler.handle(Event::TurnFailed(item.seq));
            self.detach(item.seq);
            executor.fail(item.seq, RequestError::Internal(error.to_string()));
        }
        Ok(true)
    }
}
