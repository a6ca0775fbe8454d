//! More models than nodes, whose popularity is skewed and shifts: the cluster's swaps, and two other ways to serve them.

use std::time::Duration;

use distkv_workload::{Job, length};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::baseline::Baseline;
use super::bracket::Bracket;
use super::capacity::Objectives;
use super::ceiling::Ceiling;
use super::config::{Config, Ingress, Paths, Routing, Setup};
use super::cost::CostModel;
use super::report::{Report, Violation};

pub const HOUR: f64 = 3600.0;
const UNLOAD: Duration = Duration::from_secs(1);
/// Larger than in a real node, which makes a run faster.
const BLOCK_TOKENS: u32 = 512;
/// Of [`Scenario::capacity`], as a ratio.
const PRECISION: f64 = 1.04;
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The cluster's own.
    Priced,
    /// See [`Routing::Gateway`].
    Gateway,
    /// Each model has a node for good, and further nodes go to the models with the most requests per node.
    Fixed,
}

#[derive(Clone, Debug)]
pub struct Scenario {
    pub models: usize,
    pub nodes: usize,
    /// The exponent of the models' popularity.
    pub skew: f64,
    pub load: Duration,
    pub cost: CostModel,
    pub seed: u64,
    pub policy: Policy,
    /// The time in which requests arrive.
    pub seconds: f64,
}

impl Scenario {
    /// The highest rate of requests per second that meets the interactive objectives, or 0. A low rate may miss them too,
    /// because more of its requests wait for loads.
    pub fn capacity(&self) -> Result<(f64, Report), Violation> {
        let ceiling = Ceiling::of(&self.at_rate(1.0)).requests_s();
        let objectives = Objectives::INTERACTIVE;
        let mut bracket = Bracket::below(ceiling, PRECISION);
        let mut best = Report::default();
        while let Some(rate) = bracket.next_speed() {
            let report = self.at_rate(rate).run_within(Some(objectives));
            report.violation.clone().map_or(Ok(()), Err)?;
            bracket.record(objectives.are_met(&report));
            best = if bracket.passed == rate { report } else { best };
        }
        Ok((bracket.passed, best))
    }

    /// With this mean `rate` of requests per second.
    pub fn at_rate(&self, rate: f64) -> Config {
        self.with_requests(requests(self, rate))
    }

    /// Each request has the number of its model.
    pub fn with_requests(&self, mut requests: Vec<(usize, Job)>) -> Config {
        requests.sort_by_key(|(_, job)| job.at);
        let (names, jobs): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
        let mut setup = Setup::of_node(self.cost.with_block_tokens(BLOCK_TOKENS));
        setup.schedule.move_blocks = 1;
        let paths = Paths {
            ingress: Ingress::Any,
            names: self.models,
            swapping: self.nodes,
            load: self.load,
            unload: UNLOAD,
            first_names: self.assignment(&names),
            ..Paths::default()
        };
        let mut config = Config { paths, ..Config::new(self.seed, self.nodes, setup, jobs) };
        config.name_jobs(|index| names[index]);
        match self.policy {
            Policy::Priced => config,
            Policy::Gateway | Policy::Fixed => {
                Config { routing: Routing::Gateway, ..config.baseline(Baseline::Isolated) }
            }
        }
    }

    /// The model that each node starts with, given those of the `requests`.
    fn assignment(&self, requests: &[usize]) -> Vec<usize> {
        let mut models = Vec::from_iter((0..self.nodes).map(|node| node % self.models));
        if self.policy == Policy::Fixed {
            assert!(self.models <= self.nodes, "a fixed assignment needs a node for each model");
            models.truncate(self.models);
            while models.len() < self.nodes {
                let count = |all: &[usize], model: &usize| all.iter().filter(|other| *other == model).count();
                models.extend((0..self.models).max_by_key(|model| count(requests, model) / count(&models, model)));
            }
        }
        models
    }
}

/// The models are numbered by their popularity at the start. The shifts depend on the seed, but not on the `rate`.
fn requests(&Scenario { models, skew, seed, seconds, .. }: &Scenario, rate: f64) -> Vec<(usize, Job)> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut rankings = vec![Vec::from_iter(0..models)];
    for epoch in 1..(seconds / SHIFT).ceil() as usize {
        let mut ranking = rankings[epoch - 1].clone();
        let leader = rng.random_range(0..LEADERS.min(models));
        let mut others = Vec::from_iter((0..models).filter(|rank| *rank != leader));
        others.shuffle(&mut rng);
        ranking.swap(leader, others.first().copied().unwrap_or(leader));
        rankings.push(ranking);
    }
    let weights = Vec::from_iter((1..=models).map(|rank| (rank as f64).powf(-skew)));
    let pause = |rng: &mut ChaCha8Rng, mean: f64| -(1.0 - rng.random::<f64>()).ln() * mean;
    let mut requests = Vec::new();
    let mut start = pause(&mut rng, TURNS / rate);
    while start < seconds {
        let epoch = ((start - rng.random::<f64>() * FADE).max(0.0) / SHIFT) as usize;
        let mut left = rng.random::<f64>() * weights.iter().sum::<f64>();
        let is_drawn = |weight: &f64| {
            left -= weight;
            left < 0.0
        };
        let model = rankings[epoch][weights.iter().position(is_drawn).unwrap_or(0)];
        let mut at = start;
        while at < seconds {
            let prompt = length(&mut rng, PROMPT);
            let output = length(&mut rng, OUTPUT);
            requests.push((model, Job { at: Duration::from_secs_f64(at), prompt, output, ..Job::default() }));
            at += if rng.random_bool(1.0 / TURNS) { seconds } else { pause(&mut rng, THINKING) };
        }
        start += pause(&mut rng, TURNS / rate);
    }
    requests
}
