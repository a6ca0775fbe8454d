//! Adds instances of other models to the clusters that a seed draws.

use std::time::Duration;

use distkv_cluster::control::row::Tier;
use distkv_kv::groups::LocalGroups;
use distkv_workload::{Job, Synthetic};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::config::{Config, MemoryNode, Neighbor, Setup, TENANTS_PER_NAME};
use super::cost::CostModel;
use super::fault::{self, Fault};
use super::workload;

impl Config {
    /// Adds an instance of the other `model`, which is numbered from 1.
    pub fn add_neighbor(&mut self, model: usize, setup: Setup) {
        self.neighbors.push(Neighbor { model, setup });
        self.instances += 1;
    }

    /// Adds the requests of another model. Its tenants are its own, so that its KV differs from that of all others.
    pub fn add_jobs(&mut self, model: usize, jobs: Vec<Job>) {
        self.merge_jobs(jobs.into_iter().map(|job| Job { model, tenant: job.tenant + 16 * model as u64, ..job }));
    }

    /// Adds requests for another [name](crate::config::Paths::names).
    pub fn add_named_jobs(&mut self, name: usize, jobs: Vec<Job>) {
        self.merge_jobs(jobs.into_iter().map(|job| Job { tenant: job.tenant + TENANTS_PER_NAME * name as u64, ..job }));
    }

    /// Adds a batch job, all of whose requests arrive at the start.
    pub fn add_background(&mut self, jobs: Vec<Job>) {
        self.merge_jobs(jobs.into_iter().map(|job| Job { at: Duration::ZERO, is_background: true, ..job }));
    }

    fn merge_jobs(&mut self, jobs: impl Iterator<Item = Job>) {
        let warm_up_ends = self.jobs.get(self.warm_up).map(|job| job.at).filter(|_| self.warm_up > 0);
        self.jobs.extend(jobs);
        self.jobs.sort_by_key(|job| job.at);
        self.warm_up = warm_up_ends.map_or(0, |end| self.jobs.partition_point(|job| job.at < end));
    }

    /// Adds one or two other models to a [small](Self::small) cluster, and perhaps a memory-only node. The models differ in
    /// their layers, their size and their rBlocks, and have requests that outgrow them too.
    pub fn with_small_neighbors(mut self) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(self.seed ^ 0x07e4);
        let models = rng.random_range(1..=2);
        let end = self.jobs.last().map_or(Duration::ZERO, |job| job.at);
        for model in 1..=models {
            let layers = rng.random_range(1..=9);
            let cost = CostModel {
                stages: 1,
                layers,
                token_bytes: u64::from(layers) * [64, 160, 256, 256, 512][rng.random_range(0..5)],
                block_tokens: [2, 4, 4, 8][rng.random_range(0..4)],
                blocks: rng.random_range(24..80),
                ..self.setup.cost.clone()
            };
            let setup = Setup { cost, local_groups: LocalGroups::default(), ..self.setup.clone() };
            (0..rng.random_range(1..=3u32).div_ceil(2)).for_each(|_| self.add_neighbor(model, setup.clone()));
        }
        if self.setup.cost.stages == 1 && rng.random_bool(0.3) {
            self.memory_nodes.push(MemoryNode { blocks: rng.random_range(30..120), tier: Tier::Host });
            self.instances += 1;
        }
        for model in 1..=models {
            let slot = self.slots_of(model).next().expect("the model has an instance");
            let pool = self.setup_for(model).capacity(0).tokens() as u32;
            let cluster = self.capacity(slot).tokens() as u32;
            let jobs = match self.truncates {
                true => workload::bursts(rng, 8, pool, cluster),
                false => workload::conversations(rng, 10, 10.0 / end.as_secs_f64().max(1.0), pool * 3 / 2, 1),
            };
            self.add_jobs(model, jobs);
        }
        if !self.faults.is_empty() {
            self.faults.extend(fault::random_faults(rng, self.instances, 1, end.max(Duration::from_secs(1))));
            self.faults.sort_by_key(|timed| timed.at_ms);
        }
        self
    }

    /// Adds one to three instances of other models to a [drawn](Self::drawn) cluster. Each is idle, quiet or busy.
    pub fn with_drawn_neighbors(mut self) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(self.seed ^ 0x07e4);
        let count = rng.random_range(1..=3);
        let span = self.jobs.last().map_or(0.0, |job| job.at.as_secs_f64());
        for timed in &mut self.faults {
            // The slow node is a memory-only node, and those come last.
            if let Fault::Slow { node, .. } = &mut timed.fault {
                *node += count;
            }
        }
        for model in 1..=count {
            let preset = CostModel::preset(["h100-8b", "h100-8b", "a100-13b", "h100-32b"][rng.random_range(0..4)]);
            let other = preset.expect("it is a preset").with_block_tokens(128);
            let own = &self.setup.cost;
            let cost = CostModel {
                blocks: other.blocks.min(1600),
                host_instances: own.host_instances,
                layer_rtt_ns: own.layer_rtt_ns,
                link_bytes_s: own.link_bytes_s,
                ..other
            };
            let prompt = (256, 8192);
            let output = (64, 512);
            let rate = [0.0, 0.2, 2.0][rng.random_range(0..3)] * 5e6 / cost.fixed_ns;
            let seconds = span.max(30.0);
            let requests = ((rate * seconds) as usize).min(300);
            let jobs = Synthetic { requests, rate, prompt, output, long_share: 0.0, long: prompt }.jobs(rng.random());
            let setup = Setup { cost, host_blocks: 0, disk_blocks: 0, ..self.setup.clone() };
            self.add_neighbor(model, Setup { local_groups: LocalGroups::default(), ..setup });
            self.add_jobs(model, jobs);
        }
        self
    }
}
