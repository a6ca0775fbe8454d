//! The state of each simulated request, the check of its output, and latency statistics.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_cluster::dispatch::RequestId;
use distkv_error::Problem;
use distkv_kv::name::Chain;
use distkv_workload::Job;
use hdrhistogram::Histogram;

use super::capacity::Objectives;
use super::ceiling::Ceiling;
use super::config::Config;
use super::network::Slot;
use super::path::Weights;
use super::report::{Latencies, Report, SteadyState, Times};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Unassigned,
    /// The client is connected to an ingress, which knows the request by `id`.
    Sent {
        ingress: Slot,
        id: RequestId,
    },
    /// The client of a baseline is connected to this instance.
    At(Slot),
    Done,
    TooLong,
}

pub struct ClientRequest {
    pub state: State,
    model: usize,
    /// `Duration::MAX` until the turn that it follows has ended.
    pub arrived: Duration,
    pub next_turn: Option<usize>,
    /// What a baseline's router has booked: the prompt tokens that no other request in flight had, and that no cache had.
    pub unshared: u32,
    pub uncached: u32,
    pub first_token: Option<Duration>,
    /// The tokens that had been computed at the end of the warm-up, and at the last arrival.
    computed: [u32; 2],
    /// The number of output tokens so far, and the weights that have computed them.
    pub tokens: usize,
    weights: Option<Weights>,
    /// The prompt tokens that came from a cache.
    pub cached: usize,
    /// The correct output and the prompt's block names, while the request is assigned.
    pub expected: Option<(Vec<u32>, Chain)>,
}

impl ClientRequest {
    /// The client has discarded its output, and will try again.
    pub fn reset(&mut self) {
        (self.state, self.tokens, self.weights) = (State::Unassigned, 0, None);
    }
}

pub struct Clients {
    pub requests: Vec<ClientRequest>,
    /// Requests that are neither done nor too long.
    pub open: usize,
    /// The part of `open` that has yet to arrive.
    pub upcoming: usize,
    pub start: Duration,
    warm_up: usize,
    /// The end of the warm-up, and the last arrival.
    steady: [Duration; 2],
    ttft: Histogram<u64>,
    per_token: Histogram<u64>,
    latency: Histogram<u64>,
    inter_token: Histogram<u64>,
    /// The histograms above are of the first model. These are the TTFT and the inter-token latency of each other one.
    other_models: BTreeMap<usize, [Histogram<u64>; 2]>,
    generated: u64,
    last_completion: Duration,
}

fn histogram() -> Histogram<u64> {
    // Microseconds, up to 30 days.
    Histogram::new_with_bounds(1, 2_600_000_000_000, 3).unwrap_or_else(|e| unreachable!("bad histogram bounds: {e}"))
}

impl Clients {
    /// The workload begins at `start`. The jobs of the warm-up are left out of the latencies.
    pub fn new(config: &Config, start: Duration) -> Self {
        let (jobs, warm_up) = (&config.jobs, config.warm_up);
        let request = |(index, job): (usize, &Job)| ClientRequest {
            state: State::Unassigned,
            model: config.class_of(index),
            arrived: if job.pause.is_some() { Duration::MAX } else { start + job.at },
            next_turn: None,
            unshared: 0,
            uncached: 0,
            first_token: None,
            computed: [0; 2],
            tokens: 0,
            weights: None,
            cached: 0,
            expected: None,
        };
        let (mut requests, mut latest): (Vec<_>, _) = (jobs.iter().enumerate().map(request).collect(), BTreeMap::new());
        for (index, job) in jobs.iter().enumerate() {
            let previous = job.session.and_then(|session| latest.insert(session, index));
            if job.pause.is_some() {
                requests[previous.expect("a turn with a pause follows another")].next_turn = Some(index);
            }
        }
        Self {
            requests,
            upcoming: jobs.len(),
            start,
            open: jobs.len(),
            warm_up,
            steady: [jobs.get(warm_up), jobs.last()].map(|job| start + job.map_or(Duration::ZERO, |job| job.at)),
            ttft: histogram(),
            per_token: histogram(),
            latency: histogram(),
            inter_token: histogram(),
            other_models: BTreeMap::new(),
            generated: 0,
            last_completion: Duration::ZERO,
        }
    }

    /// Records that a request's first `tokens` tokens have been computed.
    pub fn progress(&mut self, now: Duration, index: usize, tokens: u32) {
        for (computed, until) in self.requests[index].computed.iter_mut().zip(self.steady) {
            if now <= until {
                *computed = tokens.max(*computed);
            }
        }
    }

    /// Fails unless `token` is the request's next one, and comes from the same `weights` as the others. Returns the number
    /// of its tokens so far.
    pub fn token(
        &mut self,
        now: Duration,
        index: usize,
        token: u32,
        weights: Option<Weights>,
    ) -> Result<usize, Problem> {
        let request = &mut self.requests[index];
        let (expected, at) = (request.expected.as_ref().map_or(&[][..], |(output, _)| output), request.tokens);
        if expected.get(at) != Some(&token) {
            let count = expected.len();
            return Err(Problem(format!(
                "request {index}: output token {at} of {count} differs from the single-instance reference"
            )));
        }
        if std::mem::replace(&mut request.weights, weights) != weights && at > 0 {
            return Err(Problem(format!("request {index}: output token {at} comes from other weights")));
        }
        request.first_token.get_or_insert(now);
        request.tokens += 1;
        Ok(request.tokens)
    }

    pub fn complete(&mut self, now: Duration, index: usize) -> Result<(), Problem> {
        let request = &mut self.requests[index];
        if request.expected.take().is_none_or(|(output, _)| request.tokens == 0 && !output.is_empty()) {
            return Err(Problem(format!("request {index} has completed twice, or without a token")));
        }
        request.state = State::Done;
        let us = |from: Duration, to: Duration| to.saturating_sub(from).as_micros() as u64;
        let (first, count) = (request.first_token.unwrap_or(now), request.tokens as u64);
        if index >= self.warm_up && request.model > 0 {
            let [ttft, inter_token] =
                self.other_models.entry(request.model).or_insert_with(|| [histogram(), histogram()]);
            ttft.saturating_record(us(request.arrived, first).max(1));
            (count > 1).then(|| inter_token.saturating_record((us(first, now) / (count - 1)).max(1)));
        } else if index >= self.warm_up {
            self.ttft.saturating_record(us(request.arrived, first).max(1));
            self.latency.saturating_record(us(request.arrived, now).max(1));
            self.per_token.saturating_record((us(request.arrived, now) / count.max(1)).max(1));
            if count > 1 {
                self.inter_token.saturating_record((us(first, now) / (count - 1)).max(1));
            }
        }
        self.open -= 1;
        self.generated += count;
        self.last_completion = now;
        Ok(())
    }

    /// True between the requests of a sparse workload: all that have arrived have ended.
    pub fn is_idle(&self) -> bool {
        self.open <= self.upcoming
    }

    /// True once more than a tenth of the first model's requests are certain to miss one of the objectives.
    pub fn have_missed(&self, now: Duration, objectives: Objectives) -> bool {
        let is_late = |request: &&ClientRequest| request.first_token.unwrap_or(now) - request.arrived > objectives.ttft;
        let is_first = |request: &&ClientRequest| request.model == 0;
        let arrived = self.requests.iter().skip(self.warm_up).filter(is_first).filter(|request| request.arrived <= now);
        let late = arrived.filter(|request| request.state != State::TooLong).filter(is_late).count();
        let limit = u64::try_from(objectives.inter_token.as_micros()).unwrap_or(u64::MAX);
        let slow = self.inter_token.len() - self.inter_token.count_between(0, limit);
        late.max(slow as usize) > self.requests.iter().filter(is_first).count() / 10
    }

    /// Fills in the throughput and latencies; `report.prompt_tokens` must be final.
    pub fn summarize(&self, report: &mut Report) {
        let begun = self.requests.iter().map(|request| request.arrived).min().unwrap_or_default();
        let seconds = self.last_completion.saturating_sub(begun).as_secs_f64();
        let rate = |count: u64| if seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        report.unfinished = self.open;
        report.seconds = seconds;
        report.tokens_s = rate(report.prompt_tokens + self.generated);
        report.generated_s = rate(self.generated);
        report.first_token_ms = Times::of(&self.ttft);
        report.whole_ms = Times::of(&self.latency);
        report.per_token_ms = Times::of(&self.per_token);
        report.between_ms = Times::of(&self.inter_token);
        let latencies = |[ttft, inter_token]: &[_; 2]| Latencies {
            first_token_ms: Times::of(ttft),
            between_ms: Times::of(inter_token),
        };
        report.other_models = self.other_models.values().map(latencies).collect();
    }

    pub fn steady_state(&self, config: &Config) -> SteadyState {
        let ceiling = Ceiling::of(config);
        let done_ns = |(index, request): (usize, &ClientRequest)| {
            let [before, after] = request.computed.map(|tokens| ceiling.work_ns(index, tokens));
            after - before
        };
        let requests = self.requests.iter().enumerate().map(done_ns).sum::<f64>() / ceiling.mean_work_ns();
        let rate = requests / self.steady[1].saturating_sub(self.steady[0]).as_secs_f64();
        SteadyState { requests_s: if rate.is_finite() { rate } else { 0.0 }, ceiling_s: ceiling.requests_s() }
    }
}
