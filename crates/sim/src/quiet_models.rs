//! A host of eight H100s, with one busy 32B model and some quiet 8B models: lending between the models, keeping them
//! resident together, and three other ways to divide the GPUs.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_cluster::control::residency_row::Room;
use distkv_schedule::interface::DEFAULT_LEND;
use distkv_workload::{Job, Synthetic, length, mix};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::capacity::{self, Objectives};
use super::config::{Config, Setup};
use super::cost::CostModel;
use super::groups::Resident;
use super::many_models::{self, HOUR, Scenario};
use super::report::{Report, Violation};

pub const GPUS: usize = 8;
/// The tensor sizes that divide the busy model's KV heads and leave a GPU for others.
const TENSOR_SIZES: [usize; 3] = [4, 2, 1];
/// Larger than in a real node, which makes a run faster.
const BLOCK_TOKENS: u32 = 256;
/// Requests arrive for this many seconds, and those of the first quarter are left out of the latencies.
const SECONDS: f64 = 480.0;
/// What each quiet model needs for activations, logits and CUDA graphs if it shares a GPU.
const WORKING_BYTES: u64 = 1 << 30;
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
    /// The quiet models are resident together on as few GPUs as their memory and their latency limits allow. This is a simple
    /// model of an ideal engine, which does not lend.
    Packed,
    /// The GPUs are divided as for `Packed`, but those of the quiet models are nodes with `--max-resident 6` that lend.
    Resident,
    /// Every GPU is a node with `--max-resident 6` that knows all models. The load of a quiet one takes this long.
    Arranged(Duration),
}

/// Some of the host's GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    /// The instances that keep the busy model, and their tensor size.
    instances: usize,
    tensor: usize,
    /// The other nodes.
    lenders: usize,
    /// Set if those keep several models resident: the number of quiet ones, and the time of a load. Otherwise each has one.
    resident: Option<(usize, Duration)>,
}

/// `--max-resident`.
const MAX_RESIDENT: u8 = 6;
/// For nodes that load their models only at the start.
const FIRST_LOAD: Duration = Duration::from_secs(1);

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
    /// The capacity of each part that has been simulated.
    known: BTreeMap<Part, (f64, Report)>,
    /// The same for earlier seeds. A search that starts there needs fewer runs.
    earlier: BTreeMap<Part, f64>,
}

fn cost(name: &str) -> CostModel {
    CostModel::preset(name).expect("the name is that of a preset").with_block_tokens(BLOCK_TOKENS)
}

fn setup(cost: CostModel, ranks: usize, lend: f64) -> Setup {
    Setup { lend, ..Setup::of_ranks(cost, ranks) }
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
        match policy {
            Policy::Resident => return self.capacity_of_resident(quiet),
            Policy::Arranged(load) => {
                let part = Part { instances: 0, tensor: 1, lenders: GPUS, resident: Some((quiet, load)) };
                return self.search(part, 0.0).map(|(requests_s, report)| Outcome {
                    layout: Vec::new(),
                    requests_s,
                    report,
                });
            }
            _ => {}
        }
        let gpus = GPUS - self.quiet_gpus(quiet, policy);
        let lenders = if policy == Policy::Lending { quiet } else { 0 };
        let mut best = Outcome::default();
        for tensor in TENSOR_SIZES.into_iter().filter(|tensor| *tensor <= gpus) {
            // The GPUs that are left over form smaller instances.
            let smaller = TENSOR_SIZES.into_iter().filter(|size| (gpus % tensor) & size != 0).map(|size| (1, size));
            let layout = Vec::from_iter(std::iter::once((gpus / tensor, tensor)).chain(smaller));
            let mut outcome = Outcome::default();
            for (index, &(instances, tensor)) in layout.iter().enumerate().rev() {
                let lenders = (lenders + index) / layout.len();
                let to_beat = if index == 0 { best.requests_s - outcome.requests_s } else { 0.0 };
                let (requests_s, report) = self.search(Part { instances, tensor, lenders, resident: None }, to_beat)?;
                outcome.requests_s += requests_s;
                outcome.report = report;
            }
            if outcome.requests_s > best.requests_s {
                best = Outcome { layout, ..outcome };
            }
        }
        Ok(best)
    }

    /// The nodes of the quiet models lend to the first instances of the packed layout.
    fn capacity_of_resident(&mut self, quiet: usize) -> Result<Outcome, Violation> {
        let mut outcome = Outcome { layout: self.capacity(quiet, Policy::Packed)?.layout, ..Outcome::default() };
        for (index, &(instances, tensor)) in outcome.layout.clone().iter().enumerate().rev() {
            let part = Part { instances, tensor, ..Part::default() };
            let part = if index == 0 { self.with_resident(part, quiet) } else { part };
            let (requests_s, report) = self.search(part, 0.0)?;
            outcome.requests_s += requests_s;
            outcome.report = report;
        }
        Ok(outcome)
    }

    fn with_resident(&self, part: Part, quiet: usize) -> Part {
        Part { lenders: self.quiet_gpus(quiet, Policy::Packed), resident: Some((quiet, FIRST_LOAD)), ..part }
    }

    /// A light load with a few prompts that are longer than the pool of one GPU. All other GPUs have a quiet model.
    pub fn rare_contexts(&self, policy: Policy) -> (usize, Report) {
        let quiet = GPUS - 1;
        let (rate, long_share, long) = RARE;
        let gpus = GPUS - self.quiet_gpus(quiet, policy);
        let tensor = TENSOR_SIZES.into_iter().find(|tensor| *tensor <= gpus).unwrap_or(1);
        let synthetic = Synthetic { requests: 150, rate, prompt: PROMPT, output: self.output, long_share, long };
        let lenders = if policy == Policy::Lending { quiet } else { 0 };
        let part = Part { instances: gpus / tensor, tensor, lenders, resident: None };
        let part = if policy == Policy::Resident { self.with_resident(part, quiet) } else { part };
        (gpus, self.config(part, synthetic.jobs(self.seed), 0).run_within(None))
    }

    /// The capacity of some instances, or 0 if it is not above `to_beat`.
    fn search(&mut self, group: Part, to_beat: f64) -> Result<(f64, Report), Violation> {
        if let Some(known) = self.known.get(&group) {
            return Ok(known.clone());
        }
        let objectives = Objectives::INTERACTIVE;
        let probe = |rate: f64| {
            let requests = (rate * SECONDS).ceil() as usize;
            let output = self.output;
            let jobs =
                Synthetic { requests, rate, prompt: PROMPT, output, long_share: 0.0, long: PROMPT }.jobs(self.seed);
            self.config(group, jobs, requests / 4).run_within(Some(objectives))
        };
        if to_beat > 0.0 {
            let report = probe(to_beat);
            if !objectives.are_met(&report) {
                return report.violation.clone().map_or(Ok((0.0, report)), Err);
            }
        }
        // A guess: the requests' own work takes most of the devices' time, and lenders raise that part.
        let Part { instances, tensor, lenders, resident } = group;
        let (instances, lenders) = match resident {
            Some((quiet, _)) if instances == 0 => ((GPUS - quiet.div_ceil(3)).div_ceil(2), 0),
            Some(_) => (instances, 0),
            None => (instances, lenders),
        };
        let gpus = (instances * tensor) as f64;
        let work_ns = cost("h100-32b").work_ns(PROMPT.1 / 2, (PROMPT.1 + self.output.1) / 2);
        let alone = self
            .known
            .get(&Part { instances, tensor, ..Part::default() })
            .map_or(0.7e9 * gpus / work_ns, |known| known.0);
        let guess =
            self.earlier.get(&group).copied().unwrap_or(alone * (1.0 + 0.5 * lenders as f64 / (gpus * gpus).max(5.0)));
        let first = to_beat.max(guess);
        let found = capacity::best(&[self.config(group, Vec::new(), 0)], &[], first, objectives, |rate, _| probe(rate));
        found.report.violation.clone().map_or(Ok(()), Err)?;
        Ok(self.known.entry(group).or_insert((found.speed, found.report)).clone())
    }

    fn config(&self, part: Part, jobs: Vec<Job>, warm_up: usize) -> Config {
        let Part { instances, tensor, lenders, resident } = part;
        let device = cost("h100-32b");
        let lend = if lenders > 0 { DEFAULT_LEND } else { 0.0 };
        let seconds = jobs.last().map_or(0.0, |job| job.at.as_secs_f64());
        let busy = setup(device.tensor_parallel(tensor as u32), tensor, lend);
        let devices = Some((device, instances * tensor));
        let mut config =
            Config { warm_up, devices, tensor: tensor as u32, ..Config::new(self.seed, instances, busy, jobs) };
        if let Some((quiet, load)) = resident {
            return self.add_resident(config, (lenders, quiet), load);
        }
        for model in 1..=lenders {
            config.add_neighbor(model, setup(cost("h100-8b"), 1, lend));
            config.add_jobs(model, self.quiet_jobs(model, seconds));
        }
        config
    }

    /// Adds `nodes` that know the `quiet` models, and the busy one too if `config` has no instance of it.
    fn add_resident(&self, mut config: Config, (nodes, quiet): (usize, usize), load: Duration) -> Config {
        let busy = cost("h100-32b");
        let other = cost("h100-8b");
        let bytes = other.weight_bytes + u64::from(other.blocks) * other.block_bytes();
        let resident = |cost: &CostModel| {
            let weight_bytes = bytes - u64::from(cost.blocks) * cost.block_bytes();
            let weight_bytes = weight_bytes + if cost == &other { WORKING_BYTES } else { 0 };
            let load = load.mul_f64(cost.weight_bytes as f64 / other.weight_bytes as f64);
            Resident::elastic(cost, weight_bytes, load)
        };
        let models = [resident(&busy)].into_iter().chain((0..quiet).map(|_| resident(&other))).collect();
        config.add_resident_nodes(nodes, Room { max_resident: MAX_RESIDENT, bytes }, models);
        config.devices = config.devices.map(|(device, count)| (device, if count > 0 { count } else { nodes }));
        let seconds = config.jobs.last().map_or(0.0, |job| job.at.as_secs_f64());
        (1..=quiet).for_each(|name| config.add_named_jobs(name, self.quiet_jobs(name, seconds)));
        config
    }

    fn quiet_jobs(&self, model: usize, seconds: f64) -> Vec<Job> {
        let rng = &mut ChaCha8Rng::seed_from_u64(mix(self.seed, model as u64));
        let mut jobs = Vec::new();
        let mut start = 0.0;
        loop {
            start -= (1.0 - rng.random::<f64>()).ln() * BURSTS.1;
            if start > seconds {
                jobs.sort_by_key(|job: &Job| job.at);
                return jobs;
            }
            for _ in 0..rng.random_range(1..=BURSTS.0) {
                let at = Duration::from_secs_f64(start + 2.0 * rng.random::<f64>());
                let prompt = length(rng, QUIET_PROMPT);
                let output = length(rng, QUIET_OUTPUT);
                jobs.push(Job { at, prompt, output, ..Job::default() });
            }
        }
    }

    /// The fewest GPUs on which `quiet` models meet their objectives.
    pub fn quiet_gpus(&self, quiet: usize, policy: Policy) -> usize {
        let is_enough = |gpus: &usize| match policy {
            Policy::Lending | Policy::Fixed | Policy::Arranged(_) => false,
            Policy::Swapping(load) => self.can_swap(quiet, *gpus, load),
            Policy::Packed | Policy::Resident => self.can_share_a_gpu(quiet.div_ceil(*gpus)),
        };
        (1..quiet).find(is_enough).unwrap_or(quiet)
    }

    fn can_swap(&self, models: usize, nodes: usize, load: Duration) -> bool {
        let of_model = |model| self.quiet_jobs(model + 1, HOUR - 2.0).into_iter().map(move |job| (model, job));
        [many_models::Policy::Priced, many_models::Policy::Gateway].into_iter().any(|policy| {
            let cost = cost("h100-8b");
            let seed = self.seed;
            let objectives = Objectives::INTERACTIVE;
            let scenario = Scenario { models, nodes, skew: 0.0, load, cost, seed, policy, seconds: HOUR };
            let config = scenario.with_requests((0..models).flat_map(of_model).collect());
            objectives.are_met(&config.run_within(Some(objectives)))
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
        Objectives::INTERACTIVE.are_met(&Config::new(self.seed, 1, setup(shared, 1, 0.0), jobs).run_within(None))
    }
}
