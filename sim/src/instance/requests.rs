//! A simulated instance's requests: routing, intake and output.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_cluster::policy::routing::{self, Demand, Load, Ticket};
use distkv_cluster::step_loop::Verdict;
use distkv_kv::rblock::InstanceId;
use distkv_schedule::batch::BatchItem;
use distkv_schedule::cooperative::wire::Score;
use distkv_schedule::failure::RequestError;
use distkv_schedule::fairness::Flow;
use distkv_schedule::sequence::{NewSequence, SeqId, Sequence};
use distkv_workload::Job;

use super::{Instance, SimAction};

struct Running {
    request: u64,
    tenant: u64,
    output: Vec<u32>,
    want: usize,
    /// Cached prompt tokens as of the first output token.
    cached: usize,
    /// High-water mark of the number of tokens with computed KV.
    furthest: usize,
    /// For each position of the prompt, the token whose logprob has yet to arrive.
    unscored: BTreeMap<usize, u32>,
}

impl Instance {
    /// Chooses the runner of a request that arrives at this node: this instance, or an `eligible` other.
    pub fn route(
        &mut self,
        now: Duration,
        demand: &Demand<'_>,
        eligible: impl Fn(InstanceId) -> bool,
    ) -> (InstanceId, Ticket) {
        let mut others = routing::candidates(self.id, self.worker.control.controller().ledger());
        others.retain(|other| eligible(other.instance));
        let (usage, stats) = (
            self.worker.control.controller().rmanager().usage(self.worker.setup.cost.tier),
            self.steps.iteration.scheduler.stats(),
        );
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
        tokens < self.worker.setup.capacity(self.lendable).tokens()
    }

    /// `output` has the tokens that earlier runners have generated.
    pub fn submit(&mut self, now: Duration, request: u64, (prompt, output): (Vec<u32>, Vec<u32>), job: &Job) {
        let (seq, want) = (self.next_seq, job.output as usize);
        self.next_seq += 1;
        let features = self.worker.setup.features;
        let (salt, variant) = features.salt_and_variant(job);
        // These requests end with a stop token, which a device that runs ahead does not expect.
        let limit = prompt.len() + want + usize::from(features.runs_ahead && request % 2 == 1);
        let is_scored = features.scores_prompts && request.is_multiple_of(2) && output.is_empty();
        let unscored = prompt[1..].iter().copied().enumerate().take_while(|_| is_scored).collect();
        let recorded_from = (features.scores_prompts && request % 4 == 1).then_some(prompt.len() / 2);
        self.steps.iteration.scheduler.add(NewSequence {
            images: features.images(&prompt),
            variant,
            id: seq,
            prompt,
            limit,
            generated: output.clone(),
            prompt_logprobs: is_scored.then_some(0),
            recorded_from,
            salt,
            flow: Flow { request, arrived_us: job.at.as_micros() as u64, ..Flow::default() },
        });
        let running = Running { request, tenant: job.tenant, output, want, cached: 0, furthest: 0, unscored };
        self.worker.clients.0.insert(seq, running);
        if self.steps.iteration.scheduler.stats().is_helping && self.worker.driver.transfers.is_pulling() {
            self.worker.driver.transfers.execute(now, distkv_schedule::cooperative::RingAction::Close);
        }
        self.work(now);
    }
}

/// The logprobs that `item` yields within its prompt, and their first position. A toy logprob is its token.
pub(super) fn scores(item: &BatchItem, sequence: &Sequence) -> (u32, Vec<Score>) {
    let first = item.position as usize + item.rows.len() - item.logits.len();
    let next = sequence.tokens[..sequence.params.prompt_len].iter().skip(first + 1).take(item.logits.len());
    (first as u32, next.map(|&logprob| Score { logprob, rank: 1, alternatives: Vec::new() }).collect())
}

/// The requests that run on this instance.
#[derive(Default)]
pub(super) struct Clients(BTreeMap<SeqId, Running>);

impl Clients {
    pub fn tenant(&self, seq: SeqId) -> Option<u64> {
        self.0.get(&seq).map(|running| running.tenant)
    }

    pub fn add_scores(&mut self, seq: SeqId, first: u32, scores: &[Score]) {
        let Some(running) = self.0.get_mut(&seq) else { return };
        for (position, score) in (first as usize..).zip(scores) {
            let token = running.unscored.remove(&position);
            assert!(token.is_none_or(|token| token == score.logprob), "position {position} has another's logprob");
        }
    }

    /// `next` has the tokens sampled for `item`. Those that the sequence continues with are appended to `tokens`.
    pub fn deliver(
        &mut self,
        item: &BatchItem,
        sequence: &Sequence,
        next: &[u32],
        tokens: &mut Vec<u32>,
        actions: &mut Vec<SimAction>,
    ) -> Verdict {
        let Some(running) = self.0.get_mut(&item.seq) else { return Verdict::Continues };
        // Later chunks may still be in flight.
        let known = if item.fills_gap { sequence.tokens.len() - sequence.remaining() } else { item.end() };
        let request = running.request;
        if known > running.furthest {
            running.furthest = known;
            actions.push(SimAction::Progress { request, tokens: known });
        }
        if !item.ends {
            return Verdict::Continues;
        }
        if running.output.is_empty() {
            assert!(running.unscored.is_empty(), "request {request} lacks logprobs: {:?}", running.unscored);
            running.cached = sequence.lookup.cached_tokens();
            actions.push(SimAction::Started { request });
        }
        for (index, &token) in next.iter().enumerate() {
            running.output.push(token);
            if running.output.len() == running.want {
                break;
            }
            tokens.push(token);
            if item.proposal.get(index) != Some(&token) {
                return Verdict::Continues;
            }
        }
        let finished = self.0.remove(&item.seq);
        actions.extend(finished.map(|Running { output, cached, .. }| SimAction::Finished { request, output, cached }));
        Verdict::Over
    }

    pub fn give_up(&mut self, seq: SeqId, error: RequestError) -> Option<SimAction> {
        let Running { request, output, cached, .. } = self.0.remove(&seq)?;
        Some(match error {
            RequestError::MemoryUnavailable(reason) => SimAction::Unavailable { request, reason },
            error => SimAction::Exhausted { request, output, cached, reason: error.to_string() },
        })
    }
}
