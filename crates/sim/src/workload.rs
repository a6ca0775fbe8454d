//! Seeded workloads that make requests share prefixes and compete for memory.

use std::time::Duration;

use distkv_workload::{Job, VOCAB, length};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::toy;

/// The bit that the scheduler's tenant has for `job`.
pub(crate) fn tier(job: &Job) -> u64 {
    if job.is_background { distkv_schedule::fairness::BACKGROUND } else { 0 }
}

/// Generates `requests` turns of interleaved conversations of up to `longest` tokens, at `rate` per second. A turn
/// repeats the prompt and output of an earlier one, which may still be running, and appends to them. Conversations start
/// with a common system prompt; some prompts are repeated, at once or later, and some of those by another tenant.
pub fn conversations(rng: &mut ChaCha8Rng, requests: usize, rate: f64, longest: u32, tenants: u64) -> Vec<Job> {
    let text = |rng: &mut ChaCha8Rng, range| -> Vec<u32> {
        (0..length(rng, range)).map(|_| rng.random_range(0..VOCAB)).collect()
    };
    let system = text(rng, (4, longest / 6));
    let mut jobs = Vec::<Job>::new();
    let mut at = Duration::ZERO;
    while jobs.len() < requests {
        let output = length(rng, (4, longest / 4));
        let earlier = jobs.iter().rev().nth(rng.random_range(0..5));
        let mut tenant = earlier.map_or(0, |job| job.tenant);
        let mut gap = -(1.0 - rng.random::<f64>()).ln() / rate;
        let prompt = match (rng.random_range(0..10), earlier) {
            (0, Some(_)) => {
                let last = &jobs[jobs.len() - 1];
                gap = 0.0;
                tenant = last.tenant;
                last.text.clone()
            }
            (1 | 2, Some(job)) => {
                tenant = rng.random_range(0..tenants);
                job.text.clone()
            }
            (3..8, Some(job)) if job.prompt + job.output + longest / 8 <= longest => {
                let output = toy::reference(tenant, &job.text, job.output);
                [&job.text[..], &output, &text(rng, (1, longest / 8))].concat()
            }
            _ => {
                tenant = rng.random_range(0..tenants);
                let range = if rng.random_bool(0.4) { (longest / 2, longest * 5 / 6) } else { (4, longest / 3) };
                [&system[..], &text(rng, range)].concat()
            }
        };
        at += Duration::from_secs_f64(gap);
        jobs.push(Job { at, prompt: prompt.len() as u32, output, text: prompt, tenant, ..Job::default() });
    }
    jobs
}

/// Generates `requests` in bursts, with pauses in which a small cluster falls quiet. Their lengths are near the limits of
/// one `pool` and of the `cluster`, in tokens, and some outputs exceed both. Half of the prompts begin one of two texts.
pub fn bursts(rng: &mut ChaCha8Rng, requests: usize, pool: u32, cluster: u32) -> Vec<Job> {
    let mut at = Duration::ZERO;
    let job = |_| {
        if rng.random_bool(0.25) {
            at += Duration::from_millis(rng.random_range(0..3000));
        }
        let (prompt, output) = match rng.random_range(0..8) {
            0 | 1 => ((1, pool / 4), (1, 8)),
            2..5 => ((pool * 3 / 4, pool), (pool / 8, pool / 2)),
            5 => ((pool.min(cluster / 2), cluster), (1, 8)),
            6 => ((cluster / 2, cluster), (cluster / 4, cluster / 2)),
            _ => ((pool / 4, pool * 3 / 4), (cluster / 2, cluster * 5 / 4)),
        };
        let job = Job { at, prompt: length(rng, prompt), output: length(rng, output), ..Job::default() };
        let text = rng.random_range(0..4);
        if text < 2 { Job { shared: vec![text], shared_tokens: cluster, ..job } } else { job }
    };
    (0..requests).map(job).collect()
}
