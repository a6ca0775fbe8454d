//! The state of each simulated request, the check of its output, and latency statistics.

use std::collections::BTreeMap;
use std::ops::Range;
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
    is_background: bool,
    /// `Duration::MAX` until the turns that it follows have ended.
    pub arrived: Duration,
    /// How many of those have yet to end, and the turns that follow this one.
    awaited: usize,
    followers: Vec<usize>,
    prompt: u32,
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
        self.state = State::Unassigned;
        self.tokens = 0;
        self.weights = None;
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
    /// See [`Config::window`]. The prompt and the output tokens within it.
    window: Option<(Range<Duration>, [u64; 2])>,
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
        let jobs = &config.jobs;
        let warm_up = config.warm_up;
        let request = |(index, job): (usize, &Job)| ClientRequest {
            state: State::Unassigned,
            model: config.class_of(index),
            is_background: job.is_background,
            arrived: if job.pause.is_some() { Duration::MAX } else { start + job.at },
            awaited: 0,
            followers: Vec::new(),
            prompt: job.prompt,
            unshared: 0,
            uncached: 0,
            first_token: None,
            computed: [0; 2],
            tokens: 0,
            weights: None,
            cached: 0,
            expected: None,
        };
        let mut requests: Vec<ClientRequest> = jobs.iter().enumerate().map(request).collect();
        let mut latest: BTreeMap<u64, usize> = BTreeMap::new();
        for (index, job) in jobs.iter().enumerate() {
            for &previous in job.follows().filter_map(|session| latest.get(&session)) {
                requests[index].awaited += 1;
                requests[previous].followers.push(index);
            }
            assert!(job.pause.is_none() || requests[index].awaited > 0, "a turn with a pause follows another");
            latest.extend(job.session.map(|session| (session, index)));
        }
        let window = config.window.clone().map(|window| start + window.start..start + window.end);
        let arrivals = [jobs.get(warm_up), jobs.last()].map(|job| start + job.map_or(Duration::ZERO, |job| job.at));
        Self {
            requests,
            upcoming: jobs.len(),
            start,
            open: jobs.len(),
            warm_up,
            steady: window.as_ref().map_or(arrivals, |window| [window.start, window.end]),
            window: window.map(|window| (window, [0; 2])),
            ttft: histogram(),
            per_token: histogram(),
            latency: histogram(),
            inter_token: histogram(),
            other_models: BTreeMap::new(),
            generated: 0,
            last_completion: Duration::ZERO,
        }
    }

    /// Request `index` has ended. Returns the turns that now have their time of arrival.
    pub fn release_followers(&mut self, now: Duration, index: usize, jobs: &mut [Job]) -> Vec<usize> {
        let mut ready = Vec::new();
        let mut followers = std::mem::take(&mut self.requests[index].followers);
        while let Some(next) = followers.pop() {
            let request = &mut self.requests[next];
            let arrival = now + jobs[next].pause.unwrap_or_default();
            if request.state == State::Done {
                continue;
            }
            if request.awaited == usize::MAX || self.window.as_ref().is_some_and(|(window, _)| arrival >= window.end) {
                // It is never sent, nor are those that follow it.
                request.state = State::Done;
                self.open -= 1;
                self.upcoming -= 1;
                for later in std::mem::take(&mut request.followers) {
                    self.requests[later].awaited = usize::MAX;
                    followers.push(later);
                }
                continue;
            }
            request.awaited -= 1;
            if request.awaited == 0 {
                request.arrived = arrival;
                jobs[next].at = arrival - self.start;
                ready.push(next);
            }
        }
        ready
    }

    /// False for a request of the warm-up or in the background.
    fn counts(&self, index: usize) -> bool {
        index >= self.warm_up
            && !self.requests[index].is_background
            && self.window.as_ref().is_none_or(|(it, _)| self.requests[index].arrived >= it.start)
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
        let expected = request.expected.as_ref().map_or(&[][..], |(output, _)| output);
        let at = request.tokens;
        if expected.get(at) != Some(&token) {
            let count = expected.len();
            return Err(Problem(format!(
                "request {index}: output token {at} of {count} differs from the single-instance reference"
            )));
        }
        if std::mem::replace(&mut request.weights, weights) != weights && at > 0 {
            return Err(Problem(format!("request {index}: output token {at} comes from other weights")));
        }
        if let Some((_, [prompts, outputs])) = self.window.as_mut().filter(|(window, _)| window.contains(&now)) {
            *prompts += if request.first_token.is_none() { request.prompt.into() } else { 0 };
            *outputs += 1;
        }
        request.first_token.get_or_insert(now);
        request.tokens += 1;
        Ok(request.tokens)
    }

    pub fn complete(&mut self, now: Duration, index: usize) -> Result<(), Problem> {
        let counts = self.counts(index);
        let request = &mut self.requests[index];
        if request.expected.take().is_none_or(|(output, _)| request.tokens == 0 && !output.is_empty()) {
            return Err(Problem(format!("request {index} has completed twice, or without a token")));
        }
        request.state = State::Done;
        let us = |from: Duration, to: Duration| to.saturating_sub(from).as_micros() as u64;
        let first = request.first_token.unwrap_or(now);
        let count = request.tokens as u64;
        if counts && request.model > 0 {
            let [ttft, inter_token] =
                self.other_models.entry(request.model).or_insert_with(|| [histogram(), histogram()]);
            ttft.saturating_record(us(request.arrived, first).max(1));
            (count > 1).then(|| inter_token.saturating_record((us(first, now) / (count - 1)).max(1)));
        } else if counts {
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

    /// True once so many of the first model's requests have missed an objective that its percentile will miss it too.
    pub fn have_missed(&self, now: Duration, objectives: Objectives) -> bool {
        let counted = || self.requests.iter().enumerate().filter(|(index, it)| it.model == 0 && self.counts(*index));
        let arrived = || counted().map(|(_, it)| it).filter(|it| it.arrived <= now && it.state != State::TooLong);
        let late = |limit| arrived().filter(|it| it.first_token.unwrap_or(now) - it.arrived > limit).count();
        let limit = u64::try_from(objectives.inter_token.as_micros()).unwrap_or(u64::MAX);
        let slow = self.inter_token.len() - self.inter_token.count_between(0, limit);
        let all = counted().count();
        late(objectives.ttft).max(slow as usize) > all / 10 || late(objectives.ttft_p99) > all / 100
    }

    /// Fills in the throughput and latencies; `report.prompt_tokens` must be final.
    pub fn summarize(&self, report: &mut Report) {
        let begun = self.requests.iter().map(|request| request.arrived).min().unwrap_or_default();
        let seconds = self.last_completion.saturating_sub(begun).as_secs_f64();
        let rate = |count: u64| if seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        report.unfinished = self.open;
        report.measured = self.ttft.len();
        report.seconds = seconds;
        report.tokens_s = rate(report.prompt_tokens + self.generated);
        report.generated_s = rate(self.generated);
        if let Some((window, [prompts, outputs])) = &self.window {
            let rate = |tokens: u64| tokens as f64 / (window.end - window.start).as_secs_f64();
            report.tokens_s = rate(prompts + outputs);
            report.generated_s = rate(*outputs);
        }
        let done = self
            .requests
            .iter()
            .filter(|it| it.is_background)
            .map(|it| f64::from(it.computed[1].saturating_sub(it.computed[0])));
        report.background_tokens_s =
            done.sum::<f64>() / self.steady[1].saturating_sub(self.steady[0]).as_secs_f64().max(1e-9);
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
