//! A simulated instance's requests: routing, intake and output.

use std::time::Duration;

use distkv_cluster::failure::RequestError;
use distkv_cluster::prefix::routing::{self, Demand, Load, Ticket};
use distkv_cluster::schedule::batch::BatchItem;
use distkv_cluster::schedule::fairness::Flow;
use distkv_cluster::schedule::interface::Event;
use distkv_cluster::schedule::sequence::{NewSequence, SeqId};
use distkv_kv::rblock::InstanceId;
use distkv_workload::Job;

use super::{Effect, Instance};

/// A request that runs on this instance.
pub(super) struct Running {
    request: u64,
    pub tenant: u64,
    output: Vec<u32>,
    want: usize,
    /// Cached prompt tokens as of the first output token.
    cached: usize,
    /// High-water mark of the number of tokens with computed KV.
    furthest: usize,
}

impl Instance {
    /// Chooses the runner of a request that arrives at this node: this instance, or an `eligible` other.
    pub fn route(
        &mut self,
        now: Duration,
        demand: &Demand<'_>,
        eligible: impl Fn(InstanceId) -> bool,
    ) -> (InstanceId, Ticket) {
        let mut others = routing::candidates(self.id, self.control.controller().ledger());
        others.retain(|other| eligible(other.instance));
        let (usage, stats) =
            (self.control.controller().rmanager().usage(self.setup.cost.tier), self.iteration.scheduler.stats());
        let here = Load {
            total: usage.total,
            free: usage.free,
            cached: usage.cached,
            lent: usage.lent,
            running: stats.running as u32,
            waiting: (stats.waiting - stats.deferred) as u32,
            queued: 0,
            backlog: self.backlog(),
        };
        let route = self.router.route(now, demand, &here, &others);
        (route.target.map_or(self.id, |target| target.instance), route.ticket)
    }

    /// An engine's admission check for a request that has `tokens` so far. Avoided creditors count, because a request
    /// that needs them fails instead of ending.
    pub fn can_hold(&self, tokens: usize) -> bool {
        tokens < self.setup.capacity(self.lendable).tokens()
    }

    /// `output` has the tokens that earlier runners have generated.
    pub fn submit(&mut self, now: Duration, request: u64, (prompt, output): (Vec<u32>, Vec<u32>), job: &Job) {
        let (seq, want) = (self.next_seq, job.output as usize);
        self.next_seq += 1;
        let limit = prompt.len() + want;
        self.iteration.scheduler.add(NewSequence {
            images: Default::default(),
            variant: Default::default(),
            id: seq,
            prompt,
            limit,
            generated: output.clone(),
            prompt_logits: false,
            salt: job.salt(),
            flow: Flow { request, arrived_us: job.at.as_micros() as u64, ..Flow::default() },
        });
        let running = Running { request, tenant: job.tenant, output, want, cached: 0, furthest: 0 };
        self.running.insert(seq, running);
        if self.iteration.scheduler.stats().is_helping && self.driver.transfers.is_pulling() {
            self.driver.transfers.execute(now, distkv_cluster::schedule::cooperative::Order::Close);
        }
        self.work(now);
    }

    pub(super) fn deliver(&mut self, item: &BatchItem, token: u32) {
        let Some(sequence) = self.iteration.scheduler.get(item.seq) else { return };
        let end = item.position as usize + item.rows.len();
        let Some(running) = self.running.get_mut(&item.seq) else { return };
        // Later chunks may still be in flight.
        let known = if item.fills_gap { sequence.tokens.len() - sequence.remaining() } else { end };
        if known > running.furthest {
            running.furthest = known;
            self.effects.push(Effect::Progress { request: running.request, tokens: known });
        }
        if item.logits.is_empty() || end < sequence.tokens.len() {
            return;
        }
        let request = running.request;
        if running.output.is_empty() {
            running.cached = sequence.cached_tokens;
            self.effects.push(Effect::Started { request });
        }
        running.output.push(token);
        if running.output.len() < running.want {
            return self.iteration.scheduler.handle(Event::Token(item.seq, token));
        }
        self.iteration.scheduler.remove(item.seq);
        if let Some(running) = self.running.remove(&item.seq) {
            self.effects.push(Effect::Finished { request, output: running.output, cached: running.cached });
        }
    }

    pub(super) fn give_up(&mut self, seq: SeqId, error: RequestError) {
        if let Some(Running { request, output, cached, .. }) = self.running.remove(&seq) {
            self.effects.push(match error {
                RequestError::MemoryUnavailable(reason) => Effect::Unavailable { request, reason },
                error => Effect::Exhausted { request, output, cached, reason: error.to_string() },
            });
        }
    }
}
