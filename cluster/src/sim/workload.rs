//! Simulated requests and a seeded workload generator. [`trace`](super::trace) reads recorded workloads.

use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::toy::{VOCAB, mix};

/// One inference request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Arrival time.
    pub at: Duration,
    /// Prompt length in tokens, at least 1.
    pub prompt: u32,
    /// Output length in tokens, at least 1.
    pub output: u32,
    /// Prefix hashes: one id per chunk of [`shared_tokens`](Self::shared_tokens) prompt tokens. Equal ids produce equal
    /// tokens. Empty if the prompt shares no prefix.
    pub shared: Vec<u64>,
    /// Number of tokens per id in `shared`.
    pub shared_tokens: u32,
}

impl Job {
    /// Generates the prompt's tokens. `request_id` seeds the part that is not shared.
    pub fn tokens(&self, request_id: u64) -> Vec<u32> {
        let token = |i: u32| {
            let run = self.shared.get((i / self.shared_tokens.max(1)) as usize);
            let word = match run {
                Some(name) => mix(*name, u64::from(i % self.shared_tokens.max(1))),
                None => mix(request_id | 1 << 63, u64::from(i)),
            };
            (word % u64::from(VOCAB)) as u32
        };
        (0..self.prompt).map(token).collect()
    }
}

/// A synthetic workload with Poisson arrivals. Lengths are log-uniform, since contexts span orders of magnitude.
#[derive(Clone, Debug, PartialEq)]
pub struct Synthetic {
    pub requests: usize,
    /// Mean arrivals per second.
    pub rate: f64,
    /// Minimum and maximum prompt length in tokens.
    pub prompt: (u32, u32),
    /// Minimum and maximum output length in tokens.
    pub output: (u32, u32),
    /// Fraction of requests whose prompt length is drawn from `long` instead.
    pub long_share: f64,
    /// Minimum and maximum length of a long prompt in tokens.
    pub long: (u32, u32),
}

impl Synthetic {
    pub fn jobs(&self, seed: u64) -> Vec<Job> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut at = 0.0;
        let job = |_| {
            at += -(1.0 - rng.random::<f64>()).ln() / self.rate;
            let range = if rng.random_bool(self.long_share) { self.long } else { self.prompt };
            let (prompt, output) = (length(&mut rng, range), length(&mut rng, self.output));
            Job { at: Duration::from_secs_f64(at), prompt, output, shared: Vec::new(), shared_tokens: 0 }
        };
        (0..self.requests).map(job).collect()
    }

    /// Replaces each prompt of a trace with a long one with probability `long_share`. Arrival times and output lengths
    /// are unchanged.
    pub fn lengthen(&self, jobs: &mut [Job], seed: u64) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        for job in jobs {
            if rng.random_bool(self.long_share) {
                job.prompt = length(&mut rng, self.long);
                job.shared.clear();
            }
        }
    }
}

fn length(rng: &mut ChaCha8Rng, (min, max): (u32, u32)) -> u32 {
    let (low, high) = (f64::from(min.max(1)).ln(), f64::from(max.max(min).max(1)).ln());
    let drawn = (low + (high - low) * rng.random::<f64>()).exp();
    (drawn.round() as u32).clamp(min.max(1), max.max(min).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synthetic_requests_stay_within_their_ranges() {
        let synthetic = Synthetic {
            requests: 2000,
            rate: 10.0,
            prompt: (10, 1000),
            output: (1, 50),
            long_share: 0.1,
            long: (100_000, 2_000_000),
        };
        let jobs = synthetic.jobs(7);
        assert_eq!(jobs, synthetic.jobs(7));
        let long = jobs.iter().filter(|job| job.prompt >= 100_000).count();
        assert!((120..300).contains(&long), "{long}");
        assert!(jobs.iter().all(|job| job.prompt <= 2_000_000 && (1..=50).contains(&job.output)));
        assert!((150.0..260.0).contains(&jobs.last().unwrap().at.as_secs_f64()));
        assert_eq!(jobs[0].tokens(1), jobs[0].tokens(1));
        assert_ne!(jobs[0].tokens(1), jobs[0].tokens(2));
    }
}
