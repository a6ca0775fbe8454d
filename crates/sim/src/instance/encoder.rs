//! A simulated encoder. The real [`EncoderQueue`] fills its steps, and each request is one input.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_cluster::control::row::Backlog;
use distkv_cluster::dispatch::message::RunnerOutput;
use distkv_cluster::policy::routing::Load;
use distkv_schedule::encoding::{EncoderLimits, EncoderQueue, EncoderStep};
use distkv_schedule::failure::FinishReason;
use distkv_schedule::fairness::Flow;
use distkv_schedule::sequence::SeqId;

use super::worker::Worker;
use super::{SimAction, Wake};

pub(super) struct Encoder {
    queue: EncoderQueue,
    /// The request of each job.
    requests: BTreeMap<SeqId, usize>,
    /// With the times of its beginning and its end.
    step: Option<(EncoderStep, Duration, Duration)>,
}

impl Encoder {
    pub fn new(rows: usize) -> Self {
        let queue = EncoderQueue::new(EncoderLimits { rows, ..EncoderLimits::GPU });
        Self { queue, requests: BTreeMap::new(), step: None }
    }

    pub fn add(&mut self, now: Duration, (seq, request): (SeqId, usize), flow: Flow, tokens: u32) {
        self.queue.add(now, seq, flow, vec![tokens]);
        self.requests.insert(seq, request);
    }

    pub fn cancel(&mut self, seq: SeqId) {
        self.queue.remove(seq);
        self.requests.remove(&seq);
    }

    pub fn is_working(&self) -> bool {
        self.step.is_some()
    }

    pub fn load(&self) -> Load {
        let (prefill_rows, prefill_pairs) = self.queue.backlog();
        Load {
            running: self.step.as_ref().map_or(0, |(step, ..)| step.items.len() as u32),
            waiting: self.queue.waiting_tenants().count() as u32,
            backlog: Backlog { prefill_rows, prefill_pairs, ..Backlog::default() },
            ..Load::default()
        }
    }

    /// Ends the step that is due, and begins the next.
    pub fn work(&mut self, now: Duration, worker: &mut Worker) {
        if let Some((step, begun, _)) = self.step.take_if(|(.., end)| *end <= now) {
            self.queue.observe(&step, now - begun);
            for seq in step.items.iter().map(|item| item.job) {
                let output = RunnerOutput::Finished(FinishReason::Length);
                worker.actions.extend(self.requests.remove(&seq).map(|request| SimAction::Output {
                    seq,
                    request,
                    output,
                }));
            }
        }
        self.queue.check();
        let Some(step) = self.step.is_none().then(|| self.queue.next_step(now)).flatten() else { return };
        for seq in step.items.iter().map(|item| item.job) {
            let output = RunnerOutput::Started { cached_tokens: 0 };
            worker.actions.push(SimAction::Output { seq, request: self.requests[&seq], output });
        }
        let cost = &worker.setup.cost;
        let time = Duration::from_nanos((cost.rows_ns(step.rows) + cost.pair_ns * step.pairs as f64) as u64);
        let end = now.max(worker.device.free_at.get()) + time;
        worker.device.begin_step(end, None);
        worker.actions.push(SimAction::Wake { at: end, what: Wake::Encoded });
        worker.steps += 1;
        self.step = Some((step, now, end));
    }
}
