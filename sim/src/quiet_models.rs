//! A host of eight H100s, with one busy 32B model and some quiet 8B models: lending between the models, and three other
//! ways to divide the GPUs.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_schedule::interface::{SchedulerConfig, SharePrompts};
use distkv_workload::{Job, Synthetic, length, mix};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::capacity::{self, Objectives};
use super::config::{Config, Setup};
use super::cost::CostModel;
use super::report::{Report, Violation};
use super::swaps;
use super::world::World;

pub const GPUS: usize = 8;
/// The tensor sizes that divide the busy model's KV heads and leave a GPU for others.
const TENSOR_SIZES: [usize; 3] = [4, 2, 1];
/// Larger than in a real node, which makes a run faster.
const BLOCK_TOKENS: u32 = 256;
/// Requests arrive for this many seconds, and those of the first quarter are left out of the latencies.
const SECONDS: f64 = 480.0;
/// `--move-tokens`. The default is too slow for a batch of hundreds of requests, half of whose KV is borrowed.
const MOVE_TOKENS: u32 = 2048;
const PROMPT: (u32, u32) = (500, 3000);
/// A quiet model gets bursts of up to this many requests within two seconds, on average this many seconds apart.
const BURSTS: (u32, f64) = (16, 30.0);
const QUIET_PROMPT: (u32, u32) = (256, 8192);
const QUIET_OUTPUT: (u32, u32) = (64, 1024);
/// The scenario with rare long contexts: its rate, the share of the long prompts, and their length.
const RARE: (f64, f64, (u32, u32)) = (0.15, 0.04, (60_000, 120_000));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Each quiet model has a GPU, of which it lends up to half.
    Lending,
    /// Each quiet model has a GPU, and lends nothing.
    Fixed,
    /// The quiet models take turns on as few GPUs as their latency limits allow. A load takes this long.
    Swapping(Duration),
    /// The quiet models are resident together on as few GPUs as their memory and their latency limits allow.
    Packed,
}

/// The result of a policy.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The busy model's instances, as their number and tensor size.
    pub layout: Vec<(usize, usize)>,
    /// Its highest rate of requests at which all models meet the interactive objectives.
    pub requests_s: f64,
    /// The run of its first instances at that rate.
    pub report: Report,
}

pub struct Host {
    seed: u64,
    /// The range of the busy model's output lengths.
    output: (u32, u32),
    /// The capacity of each number of instances, tensor size and number of lenders that has been simulated.
    known: BTreeMap<(usize, usize, usize), (f64, Report)>,
    /// The same for earlier seeds. A search that starts there needs fewer runs.
    earlier: BTreeMap<(usize, usize, usize), f64>,
}

fn cost(name: &str) -> CostModel {
    CostModel::preset(name).expect("the name is that of a preset").with_block_tokens(BLOCK_TOKENS)
}

/// The defaults of a node with this many ranks, except for [`MOVE_TOKENS`], and that no prompt is shared.
fn setup(cost: CostModel, ranks: usize, lend: f64) -> Setup {
    let move_blocks = (MOVE_TOKENS / BLOCK_TOKENS) as usize;
    let defaults = SchedulerConfig { move_blocks, share_prompts: SharePrompts::Off, ..SchedulerConfig::GPU };
    Setup {
        cost,
        lend,
        lease: Duration::from_secs(10),
        schedule: defaults.sized(defaults.chunk_rows, defaults.max_sequences * ranks),
        host_blocks: 0,
        disk_blocks: 0,
        local_groups: Default::default(),
        features: Default::default(),
    }
}

fn run(config: Config) -> Report {
    World::new(config).run().report
}

impl Host {
    pub fn new(seed: u64, output: (u32, u32)) -> Self {
        Self { seed, output, known: BTreeMap::new(), earlier: BTreeMap::new() }
    }

    pub fn set_seed(&mut self, seed: u64) {
        self.seed = seed;
        self.earlier.extend(std::mem::take(&mut self.known).into_iter().map(|(group, known)| (group, known.0)));
    }

    /// The busy model's capacity with its best layout.
    pub fn capacity(&mut self, quiet: usize, policy: Policy) -> Result<Outcome, Violation> {
        let (gpus, lenders) =
            (GPUS - self.quiet_gpus(quiet, policy), if policy == Policy::Lending { quiet } else { 0 });
        let mut best = Outcome::default();
        for tensor in TENSOR_SIZES.into_iter().filter(|tensor| *tensor <= gpus) {
            // The GPUs that are left over form smaller instances.
            let smaller = TENSOR_SIZES.into_iter().filter(|size| (gpus % tensor) & size != 0).map(|size| (1, size));
            let layout = Vec::from_iter(std::iter::once((gpus / tensor, tensor)).chain(smaller));
            let mut outcome = Outcome::default();
            for (index, &(instances, tensor)) in layout.iter().enumerate().rev() {
                let lenders = (lenders + index) / layout.len();
                let to_beat = if index == 0 { best.requests_s - outcome.requests_s } else { 0.0 };
                let (requests_s, report) = self.search((instances, tensor, lenders), to_beat)?;
                (outcome.requests_s, outcome.report) = (outcome.requests_s + requests_s, report);
            }
            if outcome.requests_s > best.requests_s {
                best = Outcome { layout, ..outcome };
            }
        }
        Ok(best)
    }

    /// A light load with a few prompts that are longer than the pool of one GPU. All other GPUs have a quiet model.
    pub fn rare_contexts(&self, policy: Policy) -> (usize, Report) {
        let (quiet, (rate, long_share, long)) = (GPUS - 1, RARE);
        let gpus = GPUS - self.quiet_gpus(quiet, policy);
        let tensor = TENSOR_SIZES.into_iter().find(|tensor| *tensor <= gpus).unwrap_or(1);
        let synthetic = Synthetic { requests: 150, rate, prompt: PROMPT, output: self.output, long_share, long };
        let lenders = if policy == Policy::Lending { quiet } else { 0 };
        (gpus, run(self.config((gpus / tensor, tensor, lenders), synthetic.jobs(self.seed), 0)))
    }

    /// The capacity of some instances, or 0 if it is not above `to_beat`.
    fn search(&mut self, group: (usize, usize, usize), to_beat: f64) -> Result<(f64, Report), Violation> {
        if let Some(known) = self.known.get(&group) {
            return Ok(known.clone());
        }
        let objectives = Objectives::INTERACTIVE;
        let probe = |rate: f64| {
            let (requests, output) = ((rate * SECONDS).ceil() as usize, self.output);
            let jobs =
                Synthetic { requests, rate, prompt: PROMPT, output, long_share: 0.0, long: PROMPT }.jobs(self.seed);
            run(Config { objectives: Some(objectives), ..self.config(group, jobs, requests / 4) })
        };
        if to_beat > 0.0 {
            let report = probe(to_beat);
            if !objectives.are_met(&report) {
                return report.violation.clone().map_or(Ok((0.0, report)), Err);
            }
        }
        // A guess: the requests' own work takes most of the devices' time, and lenders raise that part.
        let (instances, tensor, lenders) = group;
        let (gpus, work_ns) =
            ((instances * tensor) as f64, cost("h100-32b").work_ns(PROMPT.1 / 2, (PROMPT.1 + self.output.1) / 2));
        let alone = self.known.get(&(instances, tensor, 0)).map_or(0.7e9 * gpus / work_ns, |known| known.0);
        let guess =
            self.earlier.get(&group).copied().unwrap_or(alone * (1.0 + 0.5 * lenders as f64 / (gpus * gpus).max(5.0)));
        let first = to_beat.max(guess);
        let found = capacity::best(&[self.config(group, Vec::new(), 0)], first, objectives, |rate, _| probe(rate));
        found.report.violation.clone().map_or(Ok(()), Err)?;
        Ok(self.known.entry(group).or_insert((found.speed, found.report)).clone())
    }

    fn config(&self, (instances, tensor, lenders): (usize, usize, usize), jobs: Vec<Job>, warm_up: usize) -> Config {
        let (device, lend) = (cost("h100-32b"), if lenders > 0 { 0.5 } else { 0.0 });
        let seconds = jobs.last().map_or(0.0, |job| job.at.as_secs_f64());
        let busy = setup(device.tensor_parallel(tensor as u32), tensor, lend);
        let devices = Some((device, instances * tensor));
        let mut config =
            Config { warm_up, devices, tensor: tensor as u32, ..Config::new(self.seed, instances, busy, jobs) };
        for model in 1..=lenders {
            config.add_neighbor(model, setup(cost("h100-8b"), 1, lend));
            config.add_jobs(model, self.quiet_jobs(model, seconds));
        }
        config
    }

    fn quiet_jobs(&self, model: usize, seconds: f64) -> Vec<Job> {
        let (rng, mut jobs, mut start) =
            (&mut ChaCha8Rng::seed_from_u64(mix(self.seed, model as u64)), Vec::new(), 0.0);
        loop {
            start -= (1.0 - rng.random::<f64>()).ln() * BURSTS.1;
            if start > seconds {
                jobs.sort_by_key(|job: &Job| job.at);
                return jobs;
            }
            for _ in 0..rng.random_range(1..=BURSTS.0) {
                let at = Duration::from_secs_f64(start + 2.0 * rng.random::<f64>());
                let (prompt, output) = (length(rng, QUIET_PROMPT), length(rng, QUIET_OUTPUT));
                jobs.push(Job { at, prompt, output, ..Job::default() });
            }
        }
    }

    /// The fewest GPUs on which `quiet` models meet their objectives.
    pub fn quiet_gpus(&self, quiet: usize, policy: Policy) -> usize {
        let is_enough = |gpus: &usize| match policy {
            Policy::Lending | Policy::Fixed => false,
            Policy::Swapping(load) => self.can_swap(quiet, *gpus, load),
            Policy::Packed => self.can_share_a_gpu(quiet.div_ceil(*gpus)),
        };
        (1..quiet).find(is_enough).unwrap_or(quiet)
    }

    fn can_swap(&self, models: usize, nodes: usize, load: Duration) -> bool {
        let of_model = |model| {
            let request =
                move |Job { at, prompt, output, .. }| swaps::Request { at: at.as_secs_f64(), model, prompt, output };
            self.quiet_jobs(model + 1, swaps::HOUR - 2.0).into_iter().map(request)
        };
        let mut requests = Vec::from_iter((0..models).flat_map(of_model));
        requests.sort_by(|a, b| a.at.total_cmp(&b.at));
        [swaps::Policy::Priced, swaps::Policy::Gateway].into_iter().any(|policy| {
            let setup = swaps::Setup { models, nodes, skew: 0.0, load, cost: cost("h100-8b"), seed: self.seed, policy };
            swaps::replay(&setup, requests.clone()).meets(Objectives::INTERACTIVE)
        })
    }

    /// The models share one pool. Each step reads the weights of all of them, which is the worst case.
    fn can_share_a_gpu(&self, models: usize) -> bool {
        let one = cost("h100-8b");
        let weights = (models as u64 - 1) * one.weight_bytes / one.block_bytes();
        let Some(blocks @ 128..) = one.blocks.checked_sub(weights as u32) else { return false };
        let mut jobs = Vec::from_iter((1..=models).flat_map(|model| self.quiet_jobs(model, SECONDS)));
        jobs.sort_by_key(|job| job.at);
        let shared = CostModel { blocks, fixed_ns: one.fixed_ns * models as f64, ..one };
        Objectives::INTERACTIVE.are_met(&run(Config::new(self.seed, 1, setup(shared, 1, 0.0), jobs)))
    }
}
