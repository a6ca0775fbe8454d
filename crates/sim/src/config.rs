//! The configuration of a simulation: a cluster, its requests and its faults.

use std::ops::Range;
use std::time::Duration;

use distkv_cluster::control::row::Tier;
use distkv_kv::groups::{LocalGroups, Windows};
use distkv_kv::slabs::Slabs;
use distkv_schedule::capacity::Capacity;
use distkv_schedule::interface::{SchedulerConfig, SharePrompts, SplitSteps, StepTime};
use distkv_workload::{Job, Synthetic};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::capacity::Objectives;
use super::cost::CostModel;
use super::fault::{self, Fault, Timed};
use super::features::Features;
use super::groups::Groups;
use super::path::Weights;
use super::router::Policy;
use super::{toy, workload};

/// Number of requests of [`Config::small`].
const SMALL_REQUESTS: usize = 24;
/// Each [name](Paths::names) has tenants of its own, so that its KV differs from that of the others.
pub(crate) const TENANTS_PER_NAME: u64 = 64;
/// A run's time is about proportional to the rBlocks that its decode steps attend to; see [`block_tokens_for`].
const BLOCK_VISITS: u64 = 1 << 28;

/// Configuration of a simulated instance.
#[derive(Clone, Debug)]
pub struct Setup {
    pub cost: CostModel,
    /// Fraction of the main pool that may be lent.
    pub lend: f64,
    /// Time after which a loan expires unless it is renewed.
    pub lease: Duration,
    pub schedule: SchedulerConfig,
    /// Size of the host tier in rBlocks; 0 for none.
    pub host_blocks: u32,
    /// Size of the disk tier in rBlocks; 0 for none.
    pub disk_blocks: u32,
    /// The model's sliding-window or recurrent layers, which take memory but no time.
    pub local_groups: LocalGroups,
    pub features: Features,
}

impl Setup {
    /// The memory available to one request if other pools lend `lendable` rBlocks.
    pub fn capacity(&self, lendable: usize) -> Capacity {
        let local = self.cost.blocks as usize;
        let block_tokens = self.cost.block_tokens as usize;
        Capacity { local, lendable: Some(lendable), groups: self.local_groups, block_tokens }
    }

    /// Fraction of a host tier or a memory-only node that may be lent. As on a real node, it is all or nothing.
    pub fn host_lend(&self) -> f64 {
        if self.lend > 0.0 { 1.0 } else { 0.0 }
    }
}

/// A node that runs no model. Its device attends for its debtors: CPUs, or a GPU like those of the instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryNode {
    pub blocks: u32,
    pub tier: Tier,
}

/// An instance of another model than the first.
#[derive(Clone, Debug)]
pub struct Neighbor {
    /// See [`Job::model`]. The instances of one model have the same setup.
    pub model: usize,
    pub setup: Setup,
}

/// How requests reach instances. Only with `Pooled` do the instances form a cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Routing {
    /// To an [ingress](Ingress), which has the product's dispatcher.
    Pooled,
    RoundRobin,
    /// To the instance with the fewest assigned tokens. The dispatcher knows all loads and output lengths exactly.
    LeastLoaded,
    Router(Policy),
    /// One queue holds the requests until an instance can start them. It knows all loads and output lengths exactly.
    Central,
    /// To the instance with the fewest requests among those that have the request's [name](Paths::names). If none has it,
    /// it is loaded in place of the least recently used one.
    Gateway,
}

/// The nodes to which the clients of a pooled cluster send their requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ingress {
    /// Those of the request's model, in turn.
    #[default]
    OfModel,
    /// The first one that responds.
    First,
    /// All in turn, even those without a model.
    Any,
}

/// What the [request paths](crate::path) of a pooled cluster meet.
#[derive(Clone, Debug)]
pub struct Paths {
    pub ingress: Ingress,
    /// The limit of each queue.
    pub max_waiting: usize,
    /// Some clients stop reading for a while.
    pub has_slow_clients: bool,
    /// The number of models with the first one's setup. Only the nodes that swap have more than the first of these names.
    pub names: usize,
    /// The number of leading nodes that swap, and the time of a load.
    pub swapping: usize,
    pub load: Duration,
    /// The time that an instance takes to free the device.
    pub unload: Duration,
    /// The name that each node starts with. If this is empty, they take the names in turn.
    pub first_names: Vec<usize>,
    /// Set if the nodes that swap can keep several models resident.
    pub groups: Option<Groups>,
    /// Set if the instances of the first name take updates.
    pub training: Option<Training>,
    /// This node has other weights under the same names.
    pub odd_node: Option<usize>,
}

/// How a trainer and the faults behave.
#[derive(Clone, Copy, Debug, Default)]
pub struct Training {
    /// One node at a time has a fault, and the trainer calls only healthy nodes. Otherwise both sides of a partition take
    /// updates, and one side's are lost.
    pub is_orderly: bool,
    /// The trainer deletes a checkpoint once a later one has been loaded.
    pub deletes: bool,
}

impl Default for Paths {
    fn default() -> Self {
        Self {
            ingress: Ingress::default(),
            max_waiting: usize::MAX,
            has_slow_clients: false,
            names: 1,
            swapping: 0,
            load: Duration::ZERO,
            unload: Duration::ZERO,
            first_names: Vec::new(),
            groups: None,
            training: None,
            odd_node: None,
        }
    }
}

impl Paths {
    pub fn swaps(&self, slot: usize) -> bool {
        slot < self.swapping
    }

    pub fn first_name(&self, slot: usize) -> usize {
        self.first_names.get(slot).copied().unwrap_or(if self.swaps(slot) { slot % self.names } else { 0 })
    }

    pub fn load_of(&self, name: usize) -> Duration {
        self.groups.as_ref().map_or(self.load, |groups| groups.models[name].load)
    }

    pub fn weights(&self, slot: usize, name: usize) -> Weights {
        (2 * name + usize::from(self.odd_node == Some(slot))) as Weights
    }
}

#[derive(Clone, Debug)]
pub struct Config {
    /// Label for the report.
    pub mode: String,
    pub seed: u64,
    /// Another value gives the same cluster and requests other delays and losses on the network.
    pub schedule: u64,
    pub instances: usize,
    /// The last of the `instances`.
    pub memory_nodes: Vec<MemoryNode>,
    /// The `instances` before the memory-only nodes.
    pub neighbors: Vec<Neighbor>,
    /// Configuration shared by all instances of the first model.
    pub setup: Setup,
    /// For a tensor-parallel instance, the cost model of one of its devices and their number.
    pub devices: Option<(CostModel, usize)>,
    /// The tensor size that the instances of the first model publish.
    pub tensor: u32,
    /// The number of stages of the first nodes, where it differs from the cost model's.
    pub stages: Vec<u32>,
    pub routing: Routing,
    /// If false, a request runs on its ingress, as with `--place local`.
    pub forwards: bool,
    pub paths: Paths,
    /// If false, instances do not transfer blocks to each other.
    pub shares_cache: bool,
    /// Size in rBlocks of a store that all instances share instead of having disks; 0 for none.
    pub store_blocks: u32,
    /// Requests, sorted by arrival time.
    pub jobs: Vec<Job>,
    /// Requests with more prompt and output tokens are rejected.
    pub max_model_len: u64,
    /// Number of leading jobs that latencies and the steady state do not include.
    pub warm_up: usize,
    /// For a closed loop: only the requests that arrive in this time count, with the tokens within it. None arrives later.
    pub window: Option<Range<Duration>>,
    /// Faults, sorted by time.
    pub faults: Vec<Timed>,
    /// If true, check the affected instance's invariants after every event; otherwise check periodically.
    pub every_event: bool,
    /// If true, keep the log text in addition to its hash.
    pub keep_log: bool,
    /// If true, a request whose output cannot fit runs until the memory is exhausted. Otherwise it counts as too long.
    pub truncates: bool,
    /// If true, a failed request is counted as too long instead of being retried.
    pub give_up: bool,
    /// If set, the run stops once it can no longer meet these.
    pub objectives: Option<Objectives>,
}

impl Config {
    /// A pooled cluster without faults.
    pub fn new(seed: u64, instances: usize, setup: Setup, jobs: Vec<Job>) -> Self {
        Self {
            mode: "pooled".into(),
            seed,
            schedule: 0,
            instances,
            memory_nodes: Vec::new(),
            every_event: setup.cost.blocks <= 512 && setup.cost.block_tokens <= 16,
            setup,
            neighbors: Vec::new(),
            devices: None,
            tensor: 1,
            stages: Vec::new(),
            routing: Routing::Pooled,
            forwards: true,
            paths: Paths::default(),
            shares_cache: true,
            store_blocks: 0,
            jobs,
            max_model_len: u64::MAX,
            warm_up: 0,
            window: None,
            faults: Vec::new(),
            keep_log: false,
            truncates: false,
            give_up: false,
            objectives: None,
        }
    }

    /// The GPUs of the instances.
    pub fn gpus(&self) -> usize {
        (self.instances - self.memory_nodes.len()) * (self.setup.cost.ranks * self.setup.cost.stages) as usize
    }

    /// A small stress scenario derived from `seed`: 2 to 5 instances with a few dozen rBlocks each, requests that
    /// outgrow them, and random faults. Seeds differ in whether they have conversations, tenants, host tiers, disks,
    /// replicas, sliding windows, recurrent state, split steps, pipeline stages, clearing, background requests and [`Features`].
    /// Some are [crowded](Self::crowd), some have [other models](Self::with_small_neighbors), and some
    /// [try the request path](Self::with_small_paths).
    pub fn small(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed);
        let instances = rng.random_range(2..=5);
        let blocks = rng.random_range(16..48);
        let stages = if seed % 7 == 5 { 2 + (seed / 7 % 3) as u32 } else { 1 };
        let cost = CostModel { stages, fixed_ns: 2e7, row_ns: 5e5, ..CostModel::small(blocks) };
        let tokens = blocks * cost.block_tokens;
        let span = Duration::from_secs(25);
        let mut faults = fault::random_faults(&mut rng, instances, stages as usize, span);
        if rng.random_bool(0.25) {
            let at_ms = rng.random_range(0..span.as_millis() as u64);
            let node = rng.random_range(0..instances);
            faults.push(Timed { at_ms, fault: Fault::Clear { node } });
            faults.sort_by_key(|timed| timed.at_ms);
        }
        let jobs = if rng.random_bool(0.7) {
            let tenants = rng.random_range(1..=3);
            workload::conversations(&mut rng, SMALL_REQUESTS, 1.5, tokens * 3 / 2, tenants)
        } else {
            let prompt = (4, tokens / 3);
            let output = (4, tokens / 2);
            let long = (tokens / 2, tokens * 5 / 4);
            Synthetic { requests: SMALL_REQUESTS, rate: 1.5, prompt, output, long_share: 0.25, long }.jobs(seed)
        };
        let local_groups = match seed % 5 {
            2 if seed % 10 == 2 => LocalGroups::Index { span: [4, 1, 3][seed as usize / 10 % 3] },
            2 if seed % 20 == 7 => LocalGroups::StateAndIndex { blocks: 2, span: [3, 1][seed as usize / 20 % 2] },
            3 => LocalGroups::State([2, 16, 1, 5][seed as usize / 5 % 4]),
            4 => Windows { groups: 1 + seed as usize / 5 % 3, tokens: 2 + seed as usize % 11 }.into(),
            _ => LocalGroups::default(),
        };
        let length = if local_groups.index().is_some() { 2 * blocks as usize } else { usize::MAX };
        let unlendable = local_groups.min_blocks(length, cost.block_tokens as usize);
        let setup = Setup {
            cost: CostModel { blocks: blocks + unlendable as u32, ..cost },
            local_groups,
            // Its own generator keeps the rest of the scenario independent of these.
            features: Features::draw(&mut ChaCha8Rng::seed_from_u64(seed ^ 0xfea7)),
            lend: 0.6,
            // Shorter than some faults, so that leases of live debtors expire too.
            lease: Duration::from_secs(3),
            schedule: SchedulerConfig {
                max_rows: 48,
                chunk_rows: 24,
                step_time: StepTime::Unlimited,
                free_rows: 0,
                light_rows: None,
                max_logits: 16,
                scores_on_device: seed % 4 == 1,
                max_sequences: 8,
                replicas: if rng.random_bool(0.2) { 2 } else { 1 },
                move_blocks: 4,
                share_prompts: SharePrompts::From(32),
                split_steps: if seed % 3 == 2 { SplitSteps::Always } else { SplitSteps::Never },
            },
            host_blocks: if rng.random_bool(0.4) { rng.random_range(blocks / 2..blocks * 3) } else { 0 },
            disk_blocks: if rng.random_bool(0.3) { rng.random_range(blocks..blocks * 6) } else { 0 },
        };
        if seed % 4 == 1 {
            // Its own generator keeps the rest of the scenario independent of these faults.
            faults.extend(fault::random_impairments(&mut ChaCha8Rng::seed_from_u64(seed ^ 0x510), instances, span));
            faults.sort_by_key(|timed| timed.at_ms);
        }
        let config = Self { faults, ..Self::new(seed, instances, setup, jobs) };
        let config = if seed % 11 >= 6 { config.crowd(&mut rng) } else { config };
        let config = if seed % 13 >= 9 { config.with_small_neighbors() } else { config };
        let mut config = if config.forwards && seed % 17 >= 9 { config.with_small_paths() } else { config };
        if seed % 19 >= 14 {
            config.jobs.iter_mut().step_by(3).for_each(|job| job.is_background = true);
        }
        config
    }

    /// The [name](Paths::names) that a request asks for.
    pub fn name_of(&self, index: usize) -> usize {
        if self.jobs[index].model == 0 {
            (self.jobs[index].tenant / TENANTS_PER_NAME) as usize % self.paths.names
        } else {
            0
        }
    }

    /// Makes each of the first model's requests ask for the name that `name_of` gives its index.
    pub fn name_jobs(&mut self, name_of: impl Fn(usize) -> usize) {
        let jobs = self.jobs.iter_mut().enumerate().filter(|(_, job)| job.model == 0);
        jobs.for_each(|(index, job)| job.tenant += TENANTS_PER_NAME * name_of(index) as u64);
    }

    /// The setup of the model that a request asks for.
    pub fn setup_of_job(&self, index: usize) -> &Setup {
        match (&self.paths.groups, self.jobs[index].model) {
            (Some(groups), 0) => &groups.models[self.name_of(index)].setup,
            (_, model) => self.setup_for(model),
        }
    }

    /// The number under which a request's latencies are reported. With groups, each name is a model of its own.
    pub fn class_of(&self, index: usize) -> usize {
        match (&self.paths.groups, self.jobs[index].model) {
            (None, model) => model,
            (Some(_), 0) => self.name_of(index),
            (Some(_), model) => self.paths.names + model,
        }
    }

    pub fn takes_updates(&self, slot: usize) -> bool {
        self.paths.training.is_some() && slot < self.engines()
    }

    /// Makes requests compete for memory, mostly without faults. They come in bursts, their outputs fill the pool or
    /// the cluster, and the instances may differ in their stages. Steps may be so short that a loan ends before any
    /// ledger row has shown it.
    fn crowd(mut self, rng: &mut ChaCha8Rng) -> Self {
        if rng.random_bool(0.8) {
            self.faults.clear();
        }
        self.instances = if self.faults.is_empty() { rng.random_range(1..=self.instances) } else { self.instances };
        if self.faults.is_empty() && rng.random_bool(0.35) {
            self.stages = (0..self.instances).map(|_| rng.random_range(1..=3)).collect();
        }
        let setup = &mut self.setup;
        setup.lend = [0.3, 0.5, 0.9][rng.random_range(0..3)];
        setup.schedule.replicas = rng.random_range(1..=2);
        setup.host_blocks *= u32::from(rng.random_bool(0.4));
        let slowness = [0.005, 0.05, 0.5][rng.random_range(0..3)];
        setup.cost.fixed_ns *= slowness;
        setup.cost.row_ns *= slowness;
        let pool = setup.capacity(0).tokens() as u32;
        let cluster = self.capacity(0).tokens() as u32;
        self.jobs = workload::bursts(rng, SMALL_REQUESTS, pool, cluster);
        Self { forwards: rng.random_bool(0.6), truncates: true, ..self }
    }

    pub fn stages_of(&self, slot: usize) -> u32 {
        self.stages.get(slot).copied().unwrap_or(self.setup_for(self.model_of(slot)).cost.stages)
    }

    /// The number of instances that run the first model.
    pub fn engines(&self) -> usize {
        self.instances - self.neighbors.len() - self.memory_nodes.len()
    }

    /// The model of a node. A memory-only node has the KV shape of the first.
    pub fn model_of(&self, slot: usize) -> usize {
        slot.checked_sub(self.engines()).and_then(|index| self.neighbors.get(index)).map_or(0, |it| it.model)
    }

    pub fn memory_node(&self, slot: usize) -> Option<MemoryNode> {
        self.memory_nodes.get(slot.checked_sub(self.instances - self.memory_nodes.len())?).copied()
    }

    /// The nodes that run `model`.
    pub fn slots_of(&self, model: usize) -> impl Iterator<Item = usize> {
        (0..self.instances - self.memory_nodes.len()).filter(move |slot| self.model_of(*slot) == model)
    }

    pub fn setup_for(&self, model: usize) -> &Setup {
        self.neighbors.iter().find(|neighbor| neighbor.model == model).map_or(&self.setup, |neighbor| &neighbor.setup)
    }

    pub fn setup_of(&self, slot: usize) -> Setup {
        let Some(MemoryNode { blocks, tier }) = self.memory_node(slot) else {
            return self.setup_for(self.model_of(slot)).clone();
        };
        let cost = CostModel { tier, blocks, ..self.setup.cost.clone() };
        Setup { cost, lend: self.setup.host_lend(), host_blocks: 0, ..self.setup.clone() }
    }

    /// The memory available to a request on the node `slot` while all nodes are up.
    pub fn capacity(&self, slot: usize) -> Capacity {
        let setup = self.setup_for(self.model_of(slot));
        let shape = setup.cost.of_stage().shape();
        let lends = |peer: usize| {
            let other = self.setup_of(peer);
            let own_shape = other.cost.of_stage().shape();
            let limit = (f64::from(other.cost.blocks) * other.lend) as u32;
            let suits = self.memory_node(peer).is_some() || self.stages_of(slot).is_multiple_of(self.stages_of(peer));
            let host = (f64::from(other.host_blocks) * other.host_lend()) as u32;
            if own_shape == shape {
                return host + if peer != slot && suits { limit } else { 0 };
            }
            let is_whole = self.stages_of(peer) == 1 && (self.model_of(peer) > 0 || self.tensor == 1);
            let slabs = Slabs::plan(&toy::pool(own_shape, other.cost.blocks), shape, limit).filter(|_| is_whole);
            slabs.map_or(0, |slabs| slabs.blocks_within(limit))
        };
        let is_reached =
            |peer: &usize| *peer == slot || self.routing == Routing::Pooled || self.memory_node(*peer).is_some();
        setup.capacity((0..self.instances).filter(is_reached).map(|peer| lends(peer) as usize).sum())
    }

    /// The baseline's router, if it has one.
    pub fn router(&self) -> Option<String> {
        if let Routing::Router(policy) = self.routing { Some(policy.to_string()) } else { None }
    }

    /// The cost model of one device, and the number of devices.
    pub fn hardware(&self) -> (&CostModel, usize) {
        let (cost, count) =
            self.devices.as_ref().map_or((&self.setup.cost, self.engines()), |(cost, count)| (cost, *count));
        (cost, count * cost.stages as usize)
    }
}

/// The rBlock size for a trace: that of `cost`, doubled while the run would be slow. It stays a divisor of the trace's
/// unit of sharing, so no cache hit is lost.
pub fn block_tokens_for(cost: &CostModel, jobs: &[Job]) -> u32 {
    let keys = jobs.iter().map(|job| u64::from(job.prompt) * u64::from(job.output)).fold(0, u64::saturating_add);
    let unit = jobs.iter().map(|job| job.shared_tokens).find(|tokens| *tokens > 0).unwrap_or(512);
    let mut tokens = cost.block_tokens;
    while keys / u64::from(tokens) > BLOCK_VISITS
        && unit.is_multiple_of(2 * tokens)
        && cost.with_block_tokens(2 * tokens).blocks >= 1024
    {
        tokens *= 2;
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_traces_get_coarser_blocks() {
        let job = Job { prompt: 150_000, output: 400, shared_tokens: 512, ..Job::default() };
        let size = |cost, requests| block_tokens_for(&CostModel::preset(cost).unwrap(), &vec![job.clone(); requests]);
        assert_eq!(
            [size("h200", 50), size("h200", 400), size("h200", 50_000), size("a100", 50_000)],
            [16, 128, 512, 64]
        );
    }
}
