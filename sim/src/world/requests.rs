//! A request's path through the simulated cluster: routing, retries and completion.

use std::time::Duration;

use distkv_cluster::policy::resumption::{Rejection, Resumption};
use distkv_cluster::policy::routing::Demand;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BrokenInvariant;

use super::{Event, World};
use crate::clients::State;
use crate::config::Routing;
use crate::instance::slot_of_instance;
use crate::network::Slot;

/// Delay before a client retries a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn route(&mut self, index: usize) -> Result<(), BrokenInvariant> {
        if self.clients.requests[index].resumed.is_some() {
            return self.resume(index);
        }
        let job = &self.config.jobs[index];
        let tokens = u64::from(job.prompt) + if self.config.truncates { 1 } else { u64::from(job.output) };
        let (model, setup) = (job.model, self.config.setup_for(job.model));
        let limits = self.config.slots_of(model).map(|slot| self.longest(slot, index) as u64);
        if tokens > limits.fold(self.config.max_model_len, u64::min) {
            self.too_long(index);
            self.note(format_args!("request {index} is too long: {tokens} tokens"));
            return Ok(());
        }
        let block_tokens = setup.cost.block_tokens;
        let prompt = job.tokens(index as u64);
        let (output, chain) = (self.oracle.output(job, &prompt), setup.features.names(job, &prompt, block_tokens));
        let chain = chain.unwrap_or_else(|| self.oracle.names(job, &prompt, block_tokens));
        // The last prompt token is always computed.
        let names = &chain.names()[..((job.prompt - 1) / block_tokens) as usize];
        let runner = match self.config.routing {
            Routing::Pooled => {
                let (prompt_tokens, max_output_tokens) = (job.prompt as usize, job.output as usize);
                let demand = Demand { names, prompt_tokens, max_output_tokens };
                self.next_round_robin(model).and_then(|ingress| self.through_ingress(index, ingress, &demand))
            }
            Routing::RoundRobin => self.next_round_robin(model),
            Routing::LeastLoaded => self.least_loaded(),
            Routing::Router(policy) => self.through_router(policy, index, names),
        };
        let Some(slot) = runner else {
            self.push(self.now + RETRY_DELAY, Event::Retry(index));
            return Ok(());
        };
        self.clients.requests[index].expected = Some((output, chain));
        self.submit(index, slot, prompt, Vec::new())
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

    fn submit(&mut self, index: usize, slot: Slot, prompt: Vec<u32>, output: Vec<u32>) -> Result<(), BrokenInvariant> {
        self.clients.requests[index].state = State::At(slot);
        self.nodes[slot].requests.insert(index);
        self.note(format_args!("request {index} to {slot}: {} + {} tokens", prompt.len(), output.len()));
        let job = self.config.jobs[index].clone();
        self.drive(slot, |it, now| it.submit(now, index as u64, (prompt, output), &job))
    }

    /// The memory that `runner` can reach cannot hold another token. The ingress of a forwarded request tries to
    /// resume it elsewhere.
    pub(super) fn exhausted(
        &mut self,
        index: usize,
        runner: InstanceId,
        output: Vec<u32>,
        cached: usize,
    ) -> Result<(), BrokenInvariant> {
        let slot = slot_of_instance(runner);
        let tokens = self.config.jobs[index].prompt as usize + output.len();
        let (longest, request) = (self.longest(slot, index), &mut self.clients.requests[index]);
        if !self.config.truncates || tokens < longest {
            if self.config.truncates && self.liveness.is_calm(self.now) {
                return Err(BrokenInvariant(format!(
                    "request {index} ended after {tokens} tokens, but {slot} can hold {longest}"
                )));
            }
            if self.config.give_up {
                self.too_long(index)
            } else {
                self.requeue(index)
            }
            return Ok(());
        }
        let Some((ingress, _)) = request.ticket.filter(|(ingress, _)| *ingress != runner) else {
            return self.complete(index, &output, cached);
        };
        let mut resumption = request.resumed.take().map_or_else(Resumption::default, |(_, resumption, _)| resumption);
        resumption.runner_ended(runner, true);
        request.resumed = Some((ingress, resumption, output));
        self.detach(index);
        self.push(self.now, Event::Retry(index));
        Ok(())
    }

    fn resume(&mut self, index: usize) -> Result<(), BrokenInvariant> {
        let Some((ingress, resumption, output)) = self.clients.requests[index].resumed.clone() else { return Ok(()) };
        let (job, slot) = (&self.config.jobs[index], slot_of_instance(ingress));
        if !self.reaches(slot, ingress) || self.nodes[slot].paused.is_some() {
            self.requeue(index);
            return Ok(());
        }
        let (prompt, tokens) = (job.tokens(index as u64), job.prompt as usize + output.len());
        let demand =
            Demand { names: &[], prompt_tokens: tokens, max_output_tokens: job.output as usize - output.len() };
        let can_hold =
            |world: &Self, slot: Slot| world.nodes[slot].instance.as_ref().is_some_and(|it| it.can_hold(tokens));
        if let Some(runner) = self.through_ingress(index, slot, &demand).filter(|runner| can_hold(self, *runner)) {
            return self.submit(index, runner, prompt, output);
        }
        self.detach(index);
        if resumption.waits_after(Rejection::TooLong) {
            self.push(self.now + RETRY_DELAY, Event::Retry(index));
            return Ok(());
        }
        self.complete(index, &output, 0)
    }

    fn through_ingress(&mut self, index: usize, ingress: Slot, demand: &Demand<'_>) -> Option<Slot> {
        let mut failed = Vec::new();
        loop {
            let resumed = &self.clients.requests[index].resumed;
            let eligible = |other| {
                let is_allowed = resumed.as_ref().is_none_or(|(_, resumption, _)| resumption.may_forward_to(other));
                self.config.forwards && is_allowed && !failed.contains(&other)
            };
            let it = self.nodes[ingress].instance.as_mut()?;
            let (own, (target, ticket)) = (it.id, it.route(self.now, demand, eligible));
            let runner = slot_of_instance(target);
            if self.reaches(ingress, target) && self.nodes[runner].paused.is_none() {
                self.clients.requests[index].ticket = Some((own, ticket));
                self.report.forwarded += u64::from(runner != ingress);
                return Some(runner);
            }
            self.nodes[ingress].instance.as_mut()?.router.refused(ticket);
            failed.push(target);
        }
    }

    pub(super) fn too_long(&mut self, index: usize) {
        self.detach(index);
        self.clients.requests[index].state = State::TooLong;
        self.clients.open -= 1;
        self.report.too_long += 1;
        self.continue_session(index);
    }

    /// Schedules the turn that waits for the end of request `index`.
    fn continue_session(&mut self, index: usize) {
        let Some(next) = self.clients.requests[index].next_turn else { return };
        let job = &mut self.config.jobs[next];
        let arrival = self.now + job.pause.unwrap_or_default();
        (self.clients.requests[next].arrived, job.at) = (arrival, arrival - self.clients.start);
        self.push(arrival, Event::Job(next));
    }

    /// Schedules the client's retry.
    pub(super) fn requeue(&mut self, index: usize) {
        self.detach(index);
        self.clients.requests[index].resumed = None;
        self.report.retries += 1;
        self.push(self.now + RETRY_DELAY, Event::Retry(index));
    }

    /// Takes a request off its runner and its ingress.
    fn detach(&mut self, index: usize) {
        let request = &mut self.clients.requests[index];
        if let State::At(slot) = std::mem::replace(&mut request.state, State::Unassigned) {
            self.nodes[slot].requests.remove(&index);
        }
        if let Some((ingress, ticket)) = request.ticket.take()
            && let Some(it) = self.nodes[slot_of_instance(ingress)].instance.as_mut().filter(|it| it.id == ingress)
        {
            it.router.finished(ticket);
        }
    }

    /// `cached` of the request's prompt tokens came from a cache.
    pub(super) fn complete(&mut self, index: usize, output: &[u32], cached: usize) -> Result<(), BrokenInvariant> {
        self.detach(index);
        let (prompt, wanted) = (self.config.jobs[index].prompt as usize, self.config.jobs[index].output as usize);
        self.clients.complete(self.now, index, output)?;
        self.continue_session(index);
        self.report.truncated += usize::from(output.len() < wanted);
        if cached >= prompt {
            return Err(BrokenInvariant(format!(
                "request {index}: {cached} of {prompt} prompt tokens count as cached"
            )));
        }
        self.liveness.progressed();
        self.report.finished += 1;
        self.report.longest = self.report.longest.max(prompt + output.len());
        self.report.prompt_tokens += prompt as u64;
        self.report.cached_tokens += cached as u64;
        self.note(format_args!("request {index} completed, with {cached} of {prompt} prompt tokens cached"));
        Ok(())
    }
}
