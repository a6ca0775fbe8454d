//! Clusters and loads that a seed draws, for the property that a cluster is never slower than a simpler one.
//!
//! Every request fits one instance, so the simpler cluster can serve them all.

use std::time::Duration;

use distkv_cluster::control::row::Tier;
use distkv_schedule::interface::{DEFAULT_LEND, DEFAULT_MOVE_TOKENS, SchedulerConfig};
use distkv_workload::{Job, Synthetic, length, mix};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::baseline::Baseline;
use super::config::{Config, Ingress, MemoryNode, Paths, Setup};
use super::cost::CostModel;
use super::fault::{Fault, Timed};

/// The least throughput of a drawn cluster, as a part of its baseline's.
pub const NEVER_WORSE: f64 = 0.97;
/// That is the mean over this many [variants](DrawnLoad::variants).
const VARIANTS: u64 = 4;
/// The multiples of this seed also draw [rollouts](DrawnLoad::Rollouts).
const ROLLOUT_SEEDS: u64 = 5;
/// Rollouts for each instance.
const ROLLOUTS: usize = 64;

/// The largest pool, in tokens. Larger ones take longer to simulate and add no new case.
const MAX_POOL_TOKENS: u32 = 220_000;
/// Each instance gets this many times the requests that its pool holds at once.
const BATCHES: u32 = 10;

/// The seeds up to this one have one model.
const SINGLE_MODEL_SEEDS: u64 = 200;

/// A kind of load, which has its own baseline.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DrawnLoad {
    /// [`Config::drawn`], against the same cluster with lending off.
    Requests,
    /// One burst of short prompts with long outputs, as in reinforcement learning, against round robin.
    Rollouts,
}

impl DrawnLoad {
    pub fn of_seed(seed: u64) -> &'static [Self] {
        if seed.is_multiple_of(ROLLOUT_SEEDS) { &[Self::Requests, Self::Rollouts] } else { &[Self::Requests] }
    }

    /// The cluster and its baseline, in the variants whose mean counts.
    ///
    /// A single run varies by several percent. For requests, the order of two messages can decide where a long one runs, so
    /// the variants are [schedules](Config::schedule). Rollouts end with the instance that happens to get the longest
    /// outputs, so their variants have other lengths.
    pub fn variants(self, seed: u64) -> impl Iterator<Item = [Config; 2]> {
        let baseline = if self == Self::Requests { Baseline::NoLending } else { Baseline::RoundRobin };
        (0..VARIANTS).map(move |schedule| {
            let config = if self == Self::Requests { Config::drawn(seed) } else { rollouts(seed, schedule) };
            let config = Config { schedule, ..config };
            let baseline = config.baseline(baseline);
            [config, baseline]
        })
    }
}

fn pick<T: Copy>(rng: &mut ChaCha8Rng, options: &[T]) -> T {
    *options.choose(rng).expect("there is an option")
}

fn preset(name: &str) -> CostModel {
    CostModel::preset(name).expect("the name is that of a preset")
}

/// A device with its model and its links.
fn cost(rng: &mut ChaCha8Rng) -> CostModel {
    let cost = preset(pick(rng, &["h200", "a100", "a100-13b", "a100-70b", "h100-32b", "h100-32b"]));
    let tokens = (cost.blocks * cost.block_tokens).min(MAX_POOL_TOKENS / cost.stages) / pick(rng, &[1, 1, 2]);
    let block_tokens = if tokens > 60_000 { 128 } else { 64 };
    CostModel {
        blocks: tokens / block_tokens,
        block_tokens,
        host_instances: pick(rng, &[1, 2, 8]),
        layer_rtt_ns: f64::from(length(rng, (20, 300))) * 1e3,
        link_bytes_s: pick(rng, &[1.25e9, 12.5e9, 25e9, 50e9]),
        cpu_slowdown: length(rng, (4, 300)).into(),
        ..cost
    }
}

/// Requests of which a pool holds about `batch`, and the rate per second at which one instance can serve them.
fn requests(rng: &mut ChaCha8Rng, cost: &CostModel, batch: u32, count: u32) -> (Vec<Job>, f64) {
    let context = cost.blocks * cost.block_tokens / batch;
    let output = pick(rng, &[100, 300, 600]).min(context / 2);
    let prompt = (context / 4, context * 2);
    let output = (output / 2, output * 2);
    let synthetic = Synthetic { requests: count as usize, rate: 1.0, prompt, output, long_share: 0.0, long: prompt };
    let mut jobs = synthetic.jobs(rng.random());
    if rng.random_bool(0.3) {
        let documents = u64::from(batch) * pick(rng, &[1, 4]);
        let shared_tokens = context / 2;
        jobs.iter_mut()
            .for_each(|job| (job.shared, job.shared_tokens) = (vec![rng.random_range(0..documents)], shared_tokens));
    }
    let device_ns = |job: &Job| {
        cost.work_ns(job.prompt, job.prompt + job.output) + f64::from(job.output) * cost.fixed_ns / f64::from(batch)
    };
    let rate = f64::from(cost.stages) * 1e9 * f64::from(count) / jobs.iter().map(device_ns).sum::<f64>();
    (jobs, rate)
}

/// A node with the defaults of `distkv serve`, and no cache tiers.
fn setup(cost: CostModel) -> Setup {
    let move_blocks = DEFAULT_MOVE_TOKENS.div_ceil(cost.block_tokens) as usize;
    Setup {
        lend: DEFAULT_LEND,
        lease: Duration::from_secs(10),
        schedule: SchedulerConfig { move_blocks, ..SchedulerConfig::GPU },
        host_blocks: 0,
        disk_blocks: 0,
        local_groups: cost.local_groups(),
        features: Default::default(),
        cost,
    }
}

/// Two to four instances, with or without room for all rollouts. Up to 16 rollouts have the same prompt.
fn rollouts(seed: u64, variant: u64) -> Config {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0x7011);
    let cost = if rng.random() { cost(rng) } else { preset("h200").with_block_tokens(128) };
    let instances = rng.random_range(2..=4);
    let group = pick(rng, &[1, 8, 16]);
    let prompt = (500, 2000);
    let output = pick(rng, &[(2000, 4000), (3000, 6000)]);
    let burst = Synthetic { requests: instances * ROLLOUTS, rate: 1e6, prompt, output, long_share: 0.0, long: prompt };
    let mut jobs = burst.jobs(mix(seed, variant));
    for (siblings, id) in jobs.chunks_mut(group).zip(0..) {
        let prompt = siblings[0].prompt;
        siblings.iter_mut().for_each(|job| (job.prompt, job.shared, job.shared_tokens) = (prompt, vec![id], prompt));
    }
    let paths = Paths { ingress: pick(rng, &[Ingress::First, Ingress::OfModel]), ..Paths::default() };
    Config { paths, ..Config::new(seed, instances, setup(cost), jobs) }
}

impl Config {
    /// One to four instances with up to two memory-only nodes, on CPUs or GPUs, one of which may reply late. The seed also
    /// draws the device, the links, the cache tiers, the routing and the load, from nearly idle to a single burst.
    /// Half of the later seeds have [other models](Self::with_drawn_neighbors) too.
    pub fn drawn(seed: u64) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0xd7a3);
        let cost = cost(rng);
        let engines = rng.random_range(1..=4);
        let batch = length(rng, (5, 32));
        let load: f64 = pick(rng, &[0.1, 0.6, 0.9, 1.2, 2.0, 1000.0]);
        // A lighter load has fewer requests, and lasts equally long.
        let count = f64::from(engines * (BATCHES * batch).max(100)) * load.min(1.0);
        let (mut jobs, capacity) = requests(rng, &cost, batch, count as u32);
        let rate = capacity * f64::from(engines) * load;
        jobs.iter_mut().for_each(|job| job.at = job.at.div_f64(rate));
        let node = |rng: &mut ChaCha8Rng| MemoryNode {
            blocks: cost.blocks * pick(rng, &[1, 4, 16]) / 2,
            tier: pick(rng, &[Tier::Host, Tier::Device]),
        };
        let memory_nodes: Vec<_> = (0..rng.random_range(u32::from(engines == 1)..=2)).map(|_| node(rng)).collect();
        let mut faults = Vec::new();
        if !memory_nodes.is_empty() && rng.random_bool(0.2) {
            let span = Duration::from_secs_f64(jobs.len() as f64 / rate.min(capacity * f64::from(engines)));
            let ms = 2 * span.as_millis() as u64;
            let reply_ms = length(rng, (10, 700)).into();
            faults.push(Timed { at_ms: 0, fault: Fault::Slow { node: engines as usize, ms, reply_ms } });
        }
        let setup = Setup {
            lend: pick(rng, &[0.5, 0.5, 0.9]),
            host_blocks: cost.blocks * pick(rng, &[0, 0, 2]),
            disk_blocks: cost.blocks * pick(rng, &[0, 0, 0, 4]),
            ..setup(cost)
        };
        let config = Self::new(seed, engines as usize + memory_nodes.len(), setup, jobs);
        let config = Self { memory_nodes, faults, forwards: rng.random_bool(0.8), ..config };
        if seed > SINGLE_MODEL_SEEDS && seed % 2 == 1 { config.with_drawn_neighbors() } else { config }
    }
}
