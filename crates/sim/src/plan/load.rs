//! The requests of one model, which repeat for as long as a run needs them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use distkv_workload::{Job, mix};

use crate::cost::CostModel;

/// A load's variation is that between this many equal parts of its time.
const PARTS: usize = 6;
pub(super) const MAX_HEADROOM: f64 = 1.5;

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    /// In seconds.
    pub at: f64,
    pub prompt: u32,
    /// The prompt's tokens that an earlier prompt had.
    pub cached: u32,
    pub output: u32,
}

impl Request {
    pub fn ms(&self) -> u64 {
        (1e3 * self.at) as u64
    }

    /// The KV memory that it holds on average.
    pub fn bytes(&self, cost: &CostModel) -> u64 {
        (u64::from(self.prompt) + u64::from(self.output / 2)) * cost.token_bytes + cost.state_bytes
    }
}

pub struct Load {
    jobs: Vec<Job>,
    requests: Vec<Request>,
    /// The seconds after which it repeats. All loads of a plan have the same.
    pub(super) span: f64,
    /// The tokens to compute in each of its [`PARTS`].
    parts: [f64; PARTS],
    /// The most tokens of one request.
    pub longest: u32,
}

impl Load {
    /// There is at least one job. They are sorted, and arrive before `span`.
    pub fn new(jobs: Vec<Job>, span: Duration) -> Self {
        let span = span.as_secs_f64();
        let mut seen = BTreeSet::new();
        let mut parts = [0.0; PARTS];
        let request = |job: &Job| {
            let known = job.shared.iter().take_while(|id| seen.contains(*id)).count() as u32;
            seen.extend(job.shared.iter().copied());
            let at = job.at.as_secs_f64();
            let cached = known.saturating_mul(job.shared_tokens).min(job.prompt - 1);
            parts[((at / span * PARTS as f64) as usize).min(PARTS - 1)] +=
                f64::from(job.prompt - cached) + f64::from(job.output);
            Request { at, prompt: job.prompt, cached, output: job.output }
        };
        let requests = jobs.iter().map(request).collect();
        let longest = jobs.iter().map(|job| job.prompt.saturating_add(job.output)).max().expect("there is a job");
        Self { jobs, requests, span, parts, longest }
    }

    pub fn requests_s(&self) -> f64 {
        self.requests.len() as f64 / self.span
    }

    pub(super) fn requests(&self) -> &[Request] {
        &self.requests
    }

    /// The numbers of the requests that arrive in these seconds. They go on counting in later repetitions.
    pub(super) fn numbers(&self, seconds: &Range<f64>) -> Range<usize> {
        let first_from = |at: f64| {
            (at / self.span) as usize * self.requests.len() + self.requests.partition_point(|it| it.at < at % self.span)
        };
        first_from(seconds.start)..first_from(seconds.end)
    }

    pub(super) fn request(&self, number: usize) -> Request {
        let request = self.requests[number % self.requests.len()];
        Request { at: request.at + (number / self.requests.len()) as f64 * self.span, ..request }
    }

    /// The requests of these seconds, at `speed` times their rate. No repetition finds the prompts of another in the cache.
    pub(super) fn jobs(&self, seconds: &Range<f64>, speed: f64) -> Vec<Job> {
        let job = |number: usize| {
            let job = &self.jobs[number % self.jobs.len()];
            let repetition = (number / self.jobs.len()) as u64;
            let at = Duration::from_secs_f64((self.request(number).at - seconds.start).max(0.0) / speed);
            Job { at, shared: job.shared.iter().map(|id| mix(*id, repetition)).collect(), ..job.clone() }
        };
        self.numbers(seconds).map(job).collect()
    }
}

fn parts_of<'a>(loads: impl Iterator<Item = &'a Load>) -> [f64; PARTS] {
    loads.fold([0.0; PARTS], |sum, load| std::array::from_fn(|part| sum[part] + load.parts[part]))
}

/// The factor by which the sum of `loads` may turn out higher than it was seen to be: 1 plus its coefficient of variation.
pub(super) fn headroom<'a>(loads: impl Iterator<Item = &'a Load>) -> f64 {
    let parts = parts_of(loads);
    let mean = parts.iter().sum::<f64>() / PARTS as f64;
    let variance = parts.iter().map(|part| (part - mean).powi(2)).sum::<f64>() / PARTS as f64;
    (1.0 + variance.sqrt() / mean).min(MAX_HEADROOM)
}

/// The time of the request from which `loads` have the most tokens to compute within these `seconds`.
pub(super) fn peak<'a>(loads: impl Iterator<Item = &'a Load>, seconds: f64) -> f64 {
    let mut requests = Vec::from_iter(loads.flat_map(Load::requests));
    requests.sort_by(|a, b| a.at.total_cmp(&b.at));
    let tokens = |request: &Request| u64::from(request.prompt - request.cached) + u64::from(request.output);
    let mut end = 0;
    let mut sum = 0;
    let mut most_tokens = 0;
    let mut start = 0.0;
    for first in &requests {
        while let Some(next) = requests.get(end).filter(|next| next.at <= first.at + seconds) {
            sum += tokens(next);
            end += 1;
        }
        if sum > most_tokens {
            most_tokens = sum;
            start = first.at;
        }
        sum -= tokens(first);
    }
    start
}
