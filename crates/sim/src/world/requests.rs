//! The simulated clients: where they send their requests, what they check of the output, and when they try again.

use std::rc::Rc;
use std::time::Duration;

use distkv_cluster::dispatch::message::{OfferRefusal, RunnerOutput};
use distkv_cluster::dispatch::{self, DispatchAction, DispatchFailure, DispatchJob, DispatchNote, MoveCause};
use distkv_error::Problem;
use distkv_kv::name::BlockName;
use distkv_kv::rblock::InstanceId;
use distkv_schedule::failure::{FinishReason, Rejected, RequestError};
use distkv_schedule::sequence::SeqId;
use distkv_workload::mix;

use super::{Event, World};
use crate::clients::State;
use crate::config::{Ingress, Routing};
use crate::instance::slot_of_instance;
use crate::network::Slot;
use crate::path::{self, Weights};

/// Delay before a client retries a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn route(&mut self, index: usize) -> Result<(), Problem> {
        let job = &self.config.jobs[index];
        let tokens = u64::from(job.prompt) + if self.config.truncates { 1 } else { u64::from(job.output) };
        let model = job.model;
        let setup = self.config.setup_of_job(index);
        if tokens > self.config.max_model_len.min(self.longest_anywhere(index) as u64) {
            self.too_long(index);
            self.note(format_args!("request {index} is too long: {tokens} tokens"));
            return Ok(());
        }
        let block_tokens = setup.cost.block_tokens;
        let prompt = job.tokens(index as u64);
        let output = self.oracle.output(job, &prompt);
        let chain = setup.features.names(job, &prompt, block_tokens);
        let chain = chain.unwrap_or_else(|| self.oracle.names(job, &prompt, block_tokens));
        // The last prompt token is always computed.
        let names = &chain.names()[..((job.prompt - 1) / block_tokens) as usize];
        let slot = match self.config.routing {
            Routing::Pooled => self.ingress(model),
            Routing::RoundRobin => self.next_round_robin(model),
            Routing::LeastLoaded => self.least_loaded(),
            Routing::Router(policy) => self.through_router(policy, index, names),
            Routing::Central => {
                self.clients.requests[index].expected = Some((output, chain));
                self.central.push_back(index);
                return Ok(());
            }
            Routing::Gateway => {
                self.clients.requests[index].expected = Some((output, chain));
                return self.through_gateway(index);
            }
        };
        let Some(slot) = slot else {
            self.push(self.now + RETRY_DELAY, Event::Retry(index));
            return Ok(());
        };
        let names = (self.config.routing == Routing::Pooled).then(|| names.into());
        self.clients.requests[index].expected = Some((output, chain));
        match names {
            Some(names) => self.send_to_ingress(index, slot, names),
            None => self.send_to_engine(index, slot),
        }
    }

    fn ingress(&mut self, model: usize) -> Option<Slot> {
        match self.config.paths.ingress {
            Ingress::OfModel => self.next_round_robin(model),
            Ingress::First => self.responsive().next(),
            Ingress::Any => {
                let slots = Vec::from_iter(self.responsive());
                slots.get(self.sent.len().checked_rem(slots.len())?).copied()
            }
        }
    }

    /// The most tokens that a request can have on the node `slot`.
    fn longest(&self, slot: Slot, index: usize) -> usize {
        let mut capacity = *self.nodes[slot].capacity.get_or_init(|| self.config.capacity(slot));
        let setup = self.config.setup_for(self.config.model_of(slot));
        if setup.features.images.is_some() {
            capacity.local -= setup.features.image_blocks(&self.config.jobs[index].tokens(index as u64), setup);
        }
        capacity.tokens()
    }

    /// The most tokens that a request can have on every node of its model.
    fn longest_anywhere(&self, index: usize) -> usize {
        let slots = self.config.slots_of(self.config.jobs[index].model);
        slots.map(|slot| self.longest(slot, index)).min().unwrap_or(usize::MAX)
    }

    fn send_to_ingress(&mut self, index: usize, slot: Slot, names: Rc<[BlockName]>) -> Result<(), Problem> {
        let id = self.sent.len() as u64;
        let job = &self.config.jobs[index];
        let ingress = self.nodes[slot].instance.as_ref().expect("the node is responsive").id.node();
        let job = DispatchJob {
            is_further_choice: false,
            request: path::LinkRequest { index, ingress, names },
            tenant: job.tenant | crate::workload::tier(job),
            max_tokens: job.output as usize,
            bytes: 4 * job.prompt as usize,
            pin: None,
            pins_early: false,
        };
        self.sent.push(index);
        self.clients.requests[index].state = State::Sent { ingress: slot, id };
        self.note(format_args!("request {index} arrives at {slot} as {id}"));
        self.drive_path(slot, |path, cx| path.dispatch(cx, dispatch::DispatchEvent::Submit(id, job)))
    }

    /// For a baseline.
    pub(super) fn send_to_engine(&mut self, index: usize, slot: Slot) -> Result<(), Problem> {
        self.clients.requests[index].state = State::At(slot);
        let job = self.config.jobs[index].clone();
        self.drive(slot, |it, now| _ = it.submit(now, index, Vec::new(), &job))
    }

    /// Takes what the engine of `slot` has yielded for the sequence `seq` of the request `index`.
    pub(super) fn engine_output(
        &mut self,
        slot: Slot,
        (seq, index): (SeqId, usize),
        output: RunnerOutput<Weights>,
    ) -> Result<(), Problem> {
        if matches!(output, RunnerOutput::Finished(_) | RunnerOutput::Failed(_)) {
            self.nodes[slot].requests.remove(&seq);
        }
        let is_first = self.clients.requests[index].first_token.is_none();
        let (node, seat) = self.config.place_of(slot);
        match (&mut self.nodes[node].path, output) {
            (Some(path), output) => path.engine_output(self.now, (seat, seq), output, is_first),
            (None, RunnerOutput::Failed(error)) => self.failed(index, &DispatchFailure::Failed(error))?,
            (None, output) => self.deliver(index, output)?,
        }
        Ok(())
    }

    /// The memory that `runner` can reach cannot hold more than these `tokens` of a request.
    pub(super) fn exhausted(&self, index: usize, runner: InstanceId, tokens: usize) -> Result<(), Problem> {
        let (slot, _) = self.config.place_of(slot_of_instance(runner));
        let longest = self.longest(slot, index);
        // Nobody knows what a node will lend before its first load.
        let is_known = self.nodes.iter().filter_map(|node| node.path.as_ref()).all(|path| path.lifecycle.has_started);
        if self.config.truncates && tokens < longest && is_known && self.liveness.is_intact(self.now) {
            let broken = format!("request {index} ended after {tokens} tokens, but {slot} can hold {longest}");
            return Err(Problem(broken));
        }
        Ok(())
    }

    /// Carries out an action of the dispatcher of `slot`.
    pub(super) fn tell_client(&mut self, slot: Slot, action: DispatchAction<path::LinkRequest>) -> Result<(), Problem> {
        let is_current = |world: &Self, id| {
            let index = world.sent[id as usize];
            let is_current = world.clients.requests[index].state == State::Sent { ingress: slot, id };
            if is_current { Ok(index) } else { Err(Problem(format!("request {index} has output after its end"))) }
        };
        match action {
            DispatchAction::Deliver(id, output) => return self.deliver(is_current(self, id)?, output),
            DispatchAction::Fail(id, failure) => return self.failed(is_current(self, id)?, &failure),
            DispatchAction::Note(_, note) => {
                match &note {
                    DispatchNote::Forwarded(_) => self.report.forwarded += 1,
                    DispatchNote::Withdrawn(_, MoveCause::SlowClient) => self.report.held += 1,
                    DispatchNote::Withdrawn(..) => self.report.moved += 1,
                    DispatchNote::Interrupted(_, failure, _) => {
                        self.report.resumed += 1;
                        self.report.handed_back +=
                            u64::from(matches!(failure, distkv_cluster::dispatch::DispatchFailure::Leaving(_)));
                    }
                    DispatchNote::Declined(..) | DispatchNote::Abandoned => {}
                }
                self.note(format_args!("{slot}: {note:?}"));
            }
            DispatchAction::Accepted(..) | DispatchAction::Send(..) | DispatchAction::Disconnect(_) => {}
        }
        Ok(())
    }

    fn deliver(&mut self, index: usize, output: RunnerOutput<Weights>) -> Result<(), Problem> {
        match output {
            RunnerOutput::Token { id, detail } => {
                let count = self.clients.token(self.now, index, id, detail)?;
                self.read_slowly(index, count);
            }
            RunnerOutput::Finished(FinishReason::Length) => return self.complete(index),
            RunnerOutput::Started { .. } => self.note(format_args!("request {index} has started")),
            other => return Err(Problem(format!("request {index} has got {other:?}"))),
        }
        Ok(())
    }

    /// Every fifth client stops reading for a while, after some of its tokens.
    fn read_slowly(&mut self, index: usize, tokens: usize) {
        let draw = mix(self.config.seed, index as u64);
        let output = u64::from(self.config.jobs[index].output);
        if let State::Sent { ingress, id } = self.clients.requests[index].state
            && self.config.paths.has_slow_clients
            && draw.is_multiple_of(5)
            && tokens as u64 == 1 + (draw >> 8) % output
        {
            let pause = Duration::from_micros(1 << ((draw >> 40) % 23));
            self.push(self.now, Event::Client { ingress, id, is_full: true });
            self.push(self.now + pause, Event::Client { ingress, id, is_full: false });
        }
    }

    fn failed(&mut self, index: usize, failure: &DispatchFailure) -> Result<(), Problem> {
        self.note(format_args!("request {index} has failed: {failure:?}"));
        match failure {
            DispatchFailure::Failed(
                RequestError::MemoryUnavailable(_) | RequestError::MemoryAway(_) | RequestError::MemoryLost(_),
            ) => self.report.unavailable += 1,
            // The engine's own report has been checked.
            DispatchFailure::Failed(RequestError::TooLong(_)) => return self.ended_early(index),
            DispatchFailure::Refused(
                OfferRefusal::LoadQueueFull | OfferRefusal::Needed | OfferRefusal::Engine(Rejected::Overloaded { .. }),
            ) => {}
            // A failed load is not repeated for a while after its fault.
            DispatchFailure::Refused(OfferRefusal::LoadFailed(_)) => self.liveness.excuse(self.now + RETRY_DELAY),
            _ if self.liveness.is_calm(self.now) => {
                return Err(Problem(format!("request {index} has failed without a fault: {failure:?}")));
            }
            _ => {}
        }
        self.requeue(index);
        Ok(())
    }

    fn ended_early(&mut self, index: usize) -> Result<(), Problem> {
        if self.config.give_up {
            self.too_long(index)
        } else {
            self.requeue(index)
        }
        Ok(())
    }

    fn too_long(&mut self, index: usize) {
        self.clients.requests[index].state = State::TooLong;
        self.clients.open -= 1;
        self.report.too_long += 1;
        self.continue_session(index);
    }

    /// Schedules the turns that wait for the end of request `index`.
    fn continue_session(&mut self, index: usize) {
        for next in self.clients.release_followers(self.now, index, &mut self.config.jobs) {
            self.push(self.clients.requests[next].arrived, Event::Job(next));
        }
    }

    /// Schedules the client's retry.
    pub(super) fn requeue(&mut self, index: usize) {
        self.clients.requests[index].reset();
        self.report.retries += 1;
        self.push(self.now + RETRY_DELAY, Event::Retry(index));
    }

    fn complete(&mut self, index: usize) -> Result<(), Problem> {
        let prompt = self.config.jobs[index].prompt as usize;
        let wanted = self.config.jobs[index].output as usize;
        let request = &self.clients.requests[index];
        let output = request.tokens;
        let cached = request.cached;
        if output < wanted && !(self.config.truncates && prompt + output >= self.longest_anywhere(index)) {
            return self.ended_early(index);
        }
        self.clients.complete(self.now, index)?;
        self.continue_session(index);
        self.report.truncated += usize::from(output < wanted);
        if cached >= prompt {
            return Err(Problem(format!("request {index}: {cached} of {prompt} prompt tokens count as cached")));
        }
        self.liveness.progressed();
        self.report.finished += 1;
        self.report.longest = self.report.longest.max(prompt + output);
        self.report.prompt_tokens += prompt as u64;
        self.report.cached_tokens += cached as u64;
        self.note(format_args!("request {index} completed, with {cached} of {prompt} prompt tokens cached"));
        Ok(())
    }
}
