//! A simulated instance's requests: intake and output.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_cluster::dispatch::message::RunnerOutput;
use distkv_cluster::policy::routing::Load;
use distkv_cluster::step_loop::Verdict;
use distkv_schedule::batch::BatchItem;
use distkv_schedule::cooperative::wire::Score;
use distkv_schedule::failure::{FinishReason, Rejected, RequestError};
use distkv_schedule::fairness::Flow;
use distkv_schedule::sequence::{NewSequence, SeqId, Sequence};
use distkv_workload::Job;

use super::scores::PromptScores;
use super::{Instance, SimAction};
use crate::path::Weights;

struct Running {
    request: usize,
    tenant: u64,
    prompt: usize,
    /// Includes the tokens of earlier runners.
    generated: usize,
    want: usize,
    has_started: bool,
    /// High-water mark of the number of tokens with computed KV.
    furthest: usize,
    /// Set until the first token, if the request wants the logprobs of its prompt.
    scores: Option<PromptScores>,
}

impl Instance {
    pub fn load(&self) -> Load {
        if let Some(encoder) = &self.encoder {
            return Load { backlog: self.backlog(), ..encoder.load() };
        }
        let usage = self.worker.control.controller().rmanager().usage(self.worker.setup.cost.tier);
        let stats = self.steps.iteration.scheduler.stats();
        Load {
            total: usage.total,
            free: usage.free,
            cached: usage.cached,
            lent: usage.lent,
            running: stats.running as u32,
            waiting: (stats.waiting - stats.deferred).saturating_sub(self.unseen.len() + self.cancelled.len()) as u32,
            queued: self.unseen.len() as u32,
            backlog: if self.unseen.is_empty() { self.backlog() } else { self.seen_backlog },
        }
    }

    /// The requests that have not started.
    pub fn waiting(&self) -> usize {
        self.encoder.as_ref().map_or(self.steps.iteration.scheduler.stats().waiting, |it| it.load().waiting as usize)
    }

    /// An engine's admission check for a request that has `tokens` so far. Avoided creditors count, because a request
    /// that needs them fails instead of ending.
    pub fn admit(&self, tokens: usize) -> Result<(), Rejected> {
        let fits = |lendable| tokens < self.worker.setup.capacity(lendable).tokens();
        match (fits(self.lendable), fits(self.lendable + self.away)) {
            (true, _) => Ok(()),
            (_, true) => Err(Rejected::MemoryAway("a lender is away".into())),
            _ => Err(Rejected::TooLong { tokens: tokens + 1, limit: tokens }),
        }
    }

    /// `output` has the tokens that earlier runners have generated.
    pub fn submit(&mut self, now: Duration, index: usize, output: Vec<u32>, job: &Job) -> SeqId {
        let seq = self.next_seq;
        let want = job.output as usize;
        let request = index as u64;
        let prompt = job.tokens(request);
        let generated = output.len();
        let flow = Flow {
            tenant: crate::workload::tier(job),
            request,
            arrived_us: job.at.as_micros() as u64,
            ..Flow::default()
        };
        self.next_seq += 1;
        self.worker.actions.push(SimAction::Received { seq, request: index });
        if let Some(encoder) = &mut self.encoder {
            encoder.add(now, (seq, index), flow, job.prompt);
            self.work(now);
            return seq;
        }
        self.seen_backlog = self.load().backlog;
        let features = self.worker.setup.features;
        let (salt, variant) = features.salt_and_variant(job);
        // These requests end with a stop token, which a device that runs ahead does not expect.
        let limit = prompt.len() + want + usize::from(features.runs_ahead && request % 2 == 1);
        let is_scored = features.scores_prompts && request.is_multiple_of(2) && output.is_empty();
        let scores = is_scored.then(|| PromptScores::new(job.tenant, &prompt));
        let recorded_from = (features.scores_prompts && request % 4 == 1).then_some(prompt.len() / 2);
        self.steps.iteration.scheduler.add(NewSequence {
            label: Default::default(),
            images: features.images(&prompt),
            variant,
            id: seq,
            prompt: prompt.into(),
            limit,
            generated: output,
            prompt_logprobs: is_scored.then_some(0),
            recorded_from,
            salt,
            flow,
        });
        let tenant = job.tenant;
        let prompt = job.prompt as usize;
        let running =
            Running { request: index, tenant, prompt, generated, want, has_started: false, furthest: 0, scores };
        self.worker.clients.0.insert(seq, running);
        self.unseen.push(seq);
        if self.steps.iteration.scheduler.stats().is_helping && self.worker.driver.transfers.is_pulling() {
            self.worker.driver.transfers.execute(now, distkv_schedule::cooperative::RingAction::Close);
        }
        self.work(now);
        seq
    }

    /// As in a real engine, this takes effect between two steps.
    pub fn cancel(&mut self, now: Duration, seq: SeqId) {
        self.encoder.iter_mut().for_each(|encoder| encoder.cancel(seq));
        self.unseen.retain(|unseen| *unseen != seq);
        self.cancelled.push(seq);
        self.worker.actions.push(SimAction::Cancelled(seq));
        self.work(now);
    }
}

/// The requests that run on this instance.
#[derive(Default)]
pub(super) struct Clients(BTreeMap<SeqId, Running>);

impl Clients {
    pub fn tenant(&self, seq: SeqId) -> Option<u64> {
        self.0.get(&seq).map(|running| running.tenant)
    }

    pub fn add_scores(&mut self, seq: SeqId, first: u32, scores: &[Score]) {
        if let Some(collected) = self.0.get_mut(&seq).and_then(|running| running.scores.as_mut()) {
            collected.add(first, scores);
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
        if running.generated == 0 {
            actions.extend(running.scores.take().map(|scores| SimAction::Scored { request, counts: scores.finish() }));
            actions.push(SimAction::Prefilled { request, cached: sequence.lookup.cached_tokens() });
        }
        for (index, &token) in next.iter().enumerate() {
            running.generated += 1;
            actions.push(running.output(item.seq, RunnerOutput::Token { id: token, detail: None }));
            if running.generated == running.want {
                break;
            }
            tokens.push(token);
            if item.proposal.get(index) != Some(&token) {
                return Verdict::Continues;
            }
        }
        actions.extend(
            self.0.remove(&item.seq).map(|it| it.output(item.seq, RunnerOutput::Finished(FinishReason::Length))),
        );
        Verdict::Over
    }

    /// Reports the sequences of a step that is their first.
    pub fn start(&mut self, sequences: impl Iterator<Item = SeqId>, actions: &mut Vec<SimAction>) {
        for seq in sequences {
            if let Some(running) = self.0.get_mut(&seq).filter(|running| !running.has_started) {
                running.has_started = true;
                actions.push(running.output(seq, RunnerOutput::Started { cached_tokens: 0 }));
            }
        }
    }

    /// As in a real engine that has lost no creditor, a lack of memory is an error only for a request without output.
    pub fn give_up(&mut self, seq: SeqId, error: RequestError, actions: &mut Vec<SimAction>) {
        let Some(running) = self.0.remove(&seq) else { return };
        let Running { request, prompt, generated, .. } = running;
        let is_exhausted = !error.is_temporary_lack_of_memory();
        actions.extend(is_exhausted.then_some(SimAction::Exhausted { request, tokens: prompt + generated }));
        let end = if is_exhausted && generated > 0 {
            RunnerOutput::Finished(FinishReason::Length)
        } else {
            RunnerOutput::Failed(error)
        };
        actions.push(running.output(seq, end));
    }

    /// Returns false if the sequence has ended already.
    pub fn remove(&mut self, seq: SeqId) -> bool {
        self.0.remove(&seq).is_some()
    }
}

impl Running {
    fn output(&self, seq: SeqId, output: RunnerOutput<Weights>) -> SimAction {
        SimAction::Output { seq, request: self.request, output }
    }
}
