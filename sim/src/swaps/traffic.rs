//! An hour of requests for models whose popularity is skewed and shifts.

use distkv_workload::length;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub const HOUR: f64 = 3600.0;
/// At this interval, one of the [`LEADERS`] most popular models changes places with any other, within [`FADE`] seconds.
const SHIFT: f64 = 600.0;
const LEADERS: usize = 3;
const FADE: f64 = 120.0;
/// A session has this many requests on average, and they are this many seconds apart.
const TURNS: f64 = 8.0;
const THINKING: f64 = 10.0;
/// Lengths are log-uniform within these.
const PROMPT: (u32, u32) = (256, 8192);
const OUTPUT: (u32, u32) = (64, 1024);

#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub at: f64,
    pub model: usize,
    pub prompt: u32,
    pub output: u32,
}

/// The models are numbered by their popularity at the start. The shifts depend on the `seed`, but not on the `rate`.
pub fn requests(models: usize, skew: f64, rate: f64, seed: u64) -> Vec<Request> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut rankings = vec![Vec::from_iter(0..models)];
    for epoch in 1..(HOUR / SHIFT) as usize {
        let (mut ranking, leader) = (rankings[epoch - 1].clone(), rng.random_range(0..LEADERS.min(models)));
        let mut others = Vec::from_iter((0..models).filter(|rank| *rank != leader));
        others.shuffle(&mut rng);
        ranking.swap(leader, others.first().copied().unwrap_or(leader));
        rankings.push(ranking);
    }
    let weights = Vec::from_iter((1..=models).map(|rank| (rank as f64).powf(-skew)));
    let pause = |rng: &mut ChaCha8Rng, mean: f64| -(1.0 - rng.random::<f64>()).ln() * mean;
    let (mut requests, mut start) = (Vec::new(), pause(&mut rng, TURNS / rate));
    while start < HOUR {
        let epoch = ((start - rng.random::<f64>() * FADE).max(0.0) / SHIFT) as usize;
        let mut left = rng.random::<f64>() * weights.iter().sum::<f64>();
        let is_drawn = |weight: &f64| {
            left -= weight;
            left < 0.0
        };
        let (model, mut at) = (rankings[epoch][weights.iter().position(is_drawn).unwrap_or(0)], start);
        while at < HOUR {
            requests.push(Request { at, model, prompt: length(&mut rng, PROMPT), output: length(&mut rng, OUTPUT) });
            at += if rng.random_bool(1.0 / TURNS) { HOUR } else { pause(&mut rng, THINKING) };
        }
        start += pause(&mut rng, TURNS / rate);
    }
    requests.sort_by(|a, b| a.at.total_cmp(&b.at));
    requests
}
