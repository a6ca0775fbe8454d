//! Requests for the simulator and the load generator: synthetic ones, those of a recorded [`trace`], and those of
//! closed-loop [`sessions`].

pub mod sessions;
pub mod trace;

use std::time::Duration;

use distkv_kv::name::Salt;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The vocabulary size of generated prompts.
pub const VOCAB: u32 = 50_000;

/// Hashes two 64-bit values with two rounds of the SplitMix64 finalizer.
pub fn mix(a: u64, b: u64) -> u64 {
    let step = |mut x: u64| {
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    step(step(a.wrapping_add(0x9e37_79b9_7f4a_7c15)) ^ b.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// One inference request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// If not empty, the prompt's tokens, and `shared` is unused.
    pub text: Vec<u32>,
    /// Requests of different tenants have different cache salts; 0 has none.
    pub tenant: u64,
    /// Nobody waits for it.
    pub is_background: bool,
    /// The simulator's number of the request's model.
    pub model: usize,
    pub session: Option<u64>,
    /// If set, the job arrives this long after the previous job of its session has ended, and `at` is that job's.
    pub pause: Option<Duration>,
    /// Further sessions whose previous jobs must have ended before the pause begins.
    pub awaits: Vec<u64>,
}

impl Job {
    /// Generates the prompt's tokens. `request_id` seeds the part that is not shared.
    pub fn tokens(&self, request_id: u64) -> Vec<u32> {
        if !self.text.is_empty() {
            return self.text.clone();
        }
        let mut tokens = Vec::with_capacity(self.prompt as usize + self.output as usize);
        for &id in &self.shared {
            let left = self.prompt - tokens.len() as u32;
            tokens.extend(chunk(id, self.shared_tokens.min(left)));
        }
        let own = (tokens.len() as u64..u64::from(self.prompt)).map(|at| mix(request_id | 1 << 63, at));
        tokens.extend(own.map(|word| (word % u64::from(VOCAB)) as u32));
        tokens
    }

    /// The ids of the chunks that lie completely within the prompt.
    pub fn whole_chunks(&self) -> &[u64] {
        let count = self.prompt.checked_div(self.shared_tokens).filter(|_| self.text.is_empty()).unwrap_or(0);
        &self.shared[..self.shared.len().min(count as usize)]
    }

    /// The sessions whose previous jobs this one follows.
    pub fn follows(&self) -> impl Iterator<Item = u64> {
        self.session.iter().chain(&self.awaits).copied().filter(|_| self.pause.is_some())
    }

    pub fn salt(&self) -> Salt {
        if self.tenant == 0 { Salt::NONE } else { Salt::NONE.with(&self.tenant.to_le_bytes()) }
    }
}

/// The first `len` tokens of a shared chunk. A trace has billions of them, so the loop is one that vectorizes.
fn chunk(id: u64, len: u32) -> impl Iterator<Item = u32> {
    let seed = mix(id, 0);
    let first = seed as u32;
    let step = (seed >> 32) as u32 | 1 << 31;
    (0..len).map(move |at| first.wrapping_add(at.wrapping_mul(step)) >> 17)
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
            let prompt = length(&mut rng, range);
            let output = length(&mut rng, self.output);
            Job { at: Duration::from_secs_f64(at), prompt, output, ..Job::default() }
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

/// Gives each job an output length from `range` with probability `share`.
pub fn lengthen_outputs(jobs: &mut [Job], share: f64, range: (u32, u32), seed: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(mix(seed, 1));
    for job in jobs {
        if rng.random_bool(share) {
            job.output = length(&mut rng, range);
        }
    }
}

/// Draws a length between `min` and `max`, log-uniformly.
pub fn length(rng: &mut ChaCha8Rng, (min, max): (u32, u32)) -> u32 {
    let low = f64::from(min.max(1)).ln();
    let high = f64::from(max.max(min).max(1)).ln();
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
