//! What enters the scheduler: requests, and invitations to help with another instance's prompt.
//!
//! An engine that takes [updates](crate::updates) *holds* a request outside the scheduler while it is paused, while its
//! weights are being replaced, and while the request's adapter has no slot. A held request has no KV, so it delays no other
//! instance. A running request is suspended by holding it again; its blocks stay in the prefix cache, and are hits
//! afterwards unless the weights have changed.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Instant;

use distkv_cluster::step_loop::{Ended, StepLoop};
use distkv_cluster::updates::Serving;
use distkv_cluster::updates::state::INITIAL_VERSION;
use distkv_error::model::ModelError;
use distkv_kv::name::Variant;
use distkv_model::adapter::Adapter;
use distkv_schedule::cooperative::wire::{Body, Message};
use distkv_schedule::interface::Event;
use distkv_schedule::sequence::{NewSequence, SeqId};
use distkv_schedule::waits::{Wait, Waiter};

use super::Engine;
use crate::engine::backend::Backend;
use crate::engine::requests::Clients;
use crate::engine::scores;
use crate::engine::slots::Grant;
use crate::engine::{EngineRequest, FinishReason, RequestError, Submission, Update};
use crate::parallel::reload::{Outcome, Reloader, Task};
use crate::updates::{self, AdapterStore, PauseMode};

/// The state of an engine that takes updates.
pub struct Intake {
    /// Oldest first, each with the time at which it was held.
    held: VecDeque<(SeqId, Instant)>,
    /// The number of adapters that the device holds.
    pub(super) slots: usize,
    store: AdapterStore,
    /// `None` if the weights cannot be replaced.
    reloader: Option<Reloader>,
    serving: Serving,
    /// During a pause, the requests from this one on are held.
    paused_from: Option<SeqId>,
    awaiting_pause: Vec<Box<dyn FnOnce() + Send>>,
}

impl Intake {
    pub fn new(slots: usize, store: AdapterStore, reloader: Option<Reloader>) -> Self {
        let serving = Serving::Version(INITIAL_VERSION.into());
        Self { held: VecDeque::new(), slots, store, reloader, serving, paused_from: None, awaiting_pause: Vec::new() }
    }

    /// See [`Variant::weights`].
    pub(super) fn weights(&self) -> Option<[u8; 32]> {
        self.reloader.as_ref()?.variant()
    }

    /// The held requests, and what each waits for.
    pub(super) fn waiters<'a>(
        &'a self,
        clients: &'a Clients,
    ) -> impl Iterator<Item = (&'a EngineRequest, Waiter)> + Clone {
        self.held.iter().filter_map(|&(seq, since)| {
            let request = clients.retained(seq)?;
            let wait = if seq < self.barrier() { Wait::AdapterSlot } else { Wait::Pause };
            let tokens = request.prompt.len() + request.resume.len();
            Some((request, Waiter { seq, tokens, wait, borrowing: None, waited: since.elapsed(), is_stuck: false }))
        })
    }

    /// The version that responses name, if the weights can be replaced.
    fn version(&self) -> Option<&str> {
        if let (Serving::Version(version), Some(_)) = (&self.serving, &self.reloader) { Some(version) } else { None }
    }

    /// The first request that may not run now.
    fn barrier(&self) -> SeqId {
        if matches!(self.serving, Serving::Version(_)) { self.paused_from.unwrap_or(SeqId::MAX) } else { 0 }
    }
}

impl<B: Backend> Engine<B> {
    pub(super) fn receive(&mut self, Submission { request, outputs, cancelled }: Submission) {
        let seq = self.new_id();
        self.received += 1;
        self.worker.clients.add(seq, &request, outputs, cancelled);
        match &mut self.intake {
            Some(intake) => {
                self.worker.clients.retain_request(seq, request);
                intake.held.push_back((seq, Instant::now()));
            }
            None if request.adapter.is_some() => {
                self.worker.clients.fail(seq, RequestError::Internal("this instance takes no adapters".into()))
            }
            None => self.schedule(seq, request, None),
        }
    }

    fn new_id(&mut self) -> SeqId {
        self.next_seq += 1;
        self.next_seq - 1
    }

    fn schedule(&mut self, seq: SeqId, request: EngineRequest, weights: Option<[u8; 32]>) {
        match self.sequence(seq, request.variant(weights), request) {
            Ok(sequence) => self.steps.iteration.scheduler.add(sequence),
            Err(error) => self.worker.clients.fail(seq, error),
        }
    }

    /// Validates a request.
    fn sequence(&mut self, id: SeqId, variant: Variant, request: EngineRequest) -> Result<NewSequence, RequestError> {
        let prompt_logprobs = request.prompt_logprobs.then(|| request.sampling.logprobs.unwrap_or(0));
        let recorded_from = self.worker.clients.begin_routing(id, &request, variant.weights)?;
        if !request.inputs.is_empty() {
            return Err(RequestError::Internal("only an encoder takes several inputs in one request".into()));
        }
        let EngineRequest { prompt, resume: generated, max_tokens, salt, flow, label, .. } = request;
        let vocab = self.worker.backend.own().model.config().input_vocab();
        if let Some(bad) = generated.iter().chain([&prompt.largest()]).find(|&&token| token as usize >= vocab) {
            return Err(RequestError::Internal(format!("token {bad} is outside the vocabulary of {vocab}")));
        }
        if prompt.is_empty() {
            return Err(RequestError::Internal("the prompt has no token".into()));
        }
        if max_tokens > 0 && generated.len() >= max_tokens {
            return Err(RequestError::Internal(format!("all {} tokens have been generated already", generated.len())));
        }
        let limit = prompt.len().saturating_add(max_tokens.max(1)).min(self.config.max_model_len);
        let spans = request.images.iter().map(|image| image.span.clone()).collect();
        let images = match &mut self.worker.images {
            _ if request.images.is_empty() => Default::default(),
            None => return Err(RequestError::Internal("this instance has no vision tower".into())),
            Some(images) if prompt_logprobs.is_some() && images.vision.is_bidirectional() => {
                let problem = ModelError::Image("this model has no prompt logprobs for a prompt with images".into());
                return Err(RequestError::Image(problem.to_string()));
            }
            Some(images) => {
                images.add(id, request.images, salt);
                distkv_schedule::images::Images::new(spans, images.vision.is_bidirectional())
            }
        };
        Ok(NewSequence {
            id,
            prompt,
            images,
            generated,
            limit,
            prompt_logprobs,
            recorded_from,
            salt,
            variant,
            flow,
            label,
        })
    }

    /// Gives the scheduler the held requests that can run now.
    pub(super) fn release_held(&mut self) {
        let Some(mut intake) = self.intake.take_if(|it| !it.held.is_empty() || !it.awaiting_pause.is_empty()) else {
            return;
        };
        let barrier = intake.barrier();
        self.worker.slots.begin(self.steps.iteration.scheduler.variants().filter_map(|variant| variant.adapter));
        for (seq, since) in std::mem::take(&mut intake.held) {
            let Some(adapter) = self.worker.clients.retained(seq).map(|request| request.adapter.clone()) else {
                continue;
            };
            if let Serving::Refuse(cause) = &intake.serving {
                self.worker.clients.fail(seq, RequestError::Behind(cause.clone()));
                continue;
            }
            let has_slot = || adapter.map_or(Ok(true), |adapter| self.acquire(&adapter));
            match (seq < barrier).then(has_slot).unwrap_or(Ok(false)) {
                Ok(true) => {
                    let request = self.worker.clients.release(seq, intake.version());
                    self.schedule(seq, request, intake.weights());
                }
                Ok(false) => intake.held.push_back((seq, since)),
                Err(error) => self.worker.clients.fail(seq, error),
            }
        }
        let is_running = |from| {
            self.steps.iteration.scheduler.sequences().next().is_some()
                || intake.held.iter().any(|(seq, _)| *seq < from)
        };
        if !intake.paused_from.is_some_and(is_running) {
            intake.awaiting_pause.drain(..).for_each(|report| report());
        }
        self.intake = Some(intake);
    }

    /// Returns true if `adapter` has a slot, after loading it into one if necessary.
    fn acquire(&mut self, adapter: &Adapter) -> Result<bool, RequestError> {
        let slot = match self.worker.slots.acquire(adapter.id()) {
            Grant::Load(slot) => slot,
            grant => return Ok(grant == Grant::Resident),
        };
        self.worker.backend.load_adapter(slot, adapter).map(|()| true).map_err(|error| {
            self.worker.slots.clear(slot);
            RequestError::Internal(format!("cannot load the adapter onto the device: {error}"))
        })
    }

    pub(super) fn on_ring_message(&mut self, mut message: Message) {
        // The scheduler declines an invitation whose prompt is incomplete.
        let model = self.worker.backend.own().model.config();
        let vocab = model.vocab;
        let input_vocab = model.input_vocab();
        let is_unknown = |token: &u32| *token as usize >= input_vocab;
        let is_draining = self.worker.shared.draining.load(Ordering::Acquire);
        match &mut message.body {
            Body::Tokens(tokens) if is_draining || tokens.iter().any(is_unknown) => tokens.clear(),
            Body::Scores { scores, .. } if !scores.iter().all(|score| scores::is_valid(score, vocab)) => return,
            Body::Invite(invitation)
                if invitation.tokens as usize > self.config.max_model_len
                    || !self.prepare_to_help(invitation.variant) =>
            {
                invitation.tokens = 0;
                invitation.variant = Variant::default();
            }
            _ => {}
        }
        self.steps.iteration.scheduler.handle(Event::Ring(message));
    }

    /// Returns true if the next steps can compute `variant`.
    fn prepare_to_help(&mut self, variant: Variant) -> bool {
        let Some(intake) = self.intake.take() else { return variant == Variant::default() };
        let is_free = intake.barrier() == SeqId::MAX && intake.held.is_empty() && intake.weights() == variant.weights;
        self.worker.slots.begin(self.steps.iteration.scheduler.variants().filter_map(|variant| variant.adapter));
        let has_slot = |id| intake.store.get(id).is_some_and(|it| self.acquire(&it) == Ok(true));
        let can_help = is_free && variant.adapter.is_none_or(has_slot);
        self.intake = Some(intake);
        can_help
    }

    pub(super) fn update(&mut self, update: Update) {
        let Some(mut intake) = self.intake.take() else { return };
        match update {
            Update::Pause(mode, report) => {
                self.pause(&mut intake, mode);
                intake.awaiting_pause.push(report);
            }
            Update::Resume => intake.paused_from = None,
            Update::Serve(serving) => {
                intake.serving = serving;
                // A request that hears of the new version reads the hash from here.
                self.worker.shared.lock_stats().weights = intake.weights();
                self.worker
                    .clients
                    .announce_version(self.steps.iteration.scheduler.sequences().map(|s| s.id), intake.version());
            }
            // Without an outcome the engine has ended.
            Update::Reload(task, report) => self.reload(&mut intake, task).map_or((), report),
        }
        self.intake = Some(intake);
    }

    fn pause(&mut self, intake: &mut Intake, mode: PauseMode) {
        if mode == PauseMode::Wait {
            intake.paused_from.get_or_insert(self.next_seq);
            return;
        }
        intake.paused_from = Some(0);
        self.suspend(intake);
        if mode == PauseMode::Abort {
            intake.held.drain(..).for_each(|(seq, _)| self.worker.clients.end_early(seq, FinishReason::Abort));
        }
    }

    /// Holds every request, and leaves the scheduler empty.
    fn suspend(&mut self, intake: &mut Intake) {
        self.drive(StepLoop::drain);
        self.steps.iteration.scheduler.stop_helping();
        let mut scheduled: Vec<_> = self.steps.iteration.scheduler.sequences().map(|s| s.id).collect();
        scheduled.sort_unstable();
        // A pause that waits must still let these finish.
        let passing =
            intake.held.iter().take_while(|(seq, _)| intake.paused_from.is_some_and(|from| *seq < from)).count();
        let is_waiting = intake.paused_from.is_some_and(|from| from > 0);
        let passing = scheduled.len() + passing;
        scheduled.iter().for_each(|seq| self.steps.detach(*seq));
        self.steps.release_detached();
        // Replies to the old ids may still arrive.
        let scheduled = scheduled.into_iter().map(|seq| (seq, Instant::now()));
        for (index, (old, since)) in scheduled.chain(std::mem::take(&mut intake.held)).enumerate() {
            let new = self.new_id();
            self.worker.clients.rename(old, new);
            intake.held.push_back((new, since));
            if is_waiting && index < passing {
                intake.paused_from = Some(new + 1);
            }
        }
    }

    fn reload(&mut self, intake: &mut Intake, task: Task) -> Option<updates::Result<Outcome>> {
        if matches!(task, Task::Load(_)) {
            self.suspend(intake);
        }
        self.drive(StepLoop::drain);
        if self.stopped {
            return None;
        }
        let reloader = intake.reloader.as_mut().expect("the engine takes weights");
        self.worker.backend.reload(reloader, task).map_err(|Ended(reason)| self.lose_device(&reason)).ok()
    }
}
