//! Builds and runs the clusters of GPU nodes that the benchmarks of several models and the planner compare.

use std::time::Duration;

use distkv_cluster::control::residency_row::{Kind, Room};
use distkv_schedule::interface::{DEFAULT_LEND, DEFAULT_MOVE_TOKENS, SchedulerConfig, SharePrompts};

use super::capacity::Objectives;
use super::config::{Config, Ingress, Paths, Setup};
use super::cost::CostModel;
use super::groups::{Groups, Resident};
use super::report::Report;
use super::world::World;

/// The KV memory that a resident model keeps to itself, as on a real node.
pub const FLOOR_TOKENS: u32 = 8192;

/// The `--max-sequences` that gives an instance of `tensor` ranks the batch that its memory can hold.
pub fn max_sequences(tensor: usize) -> usize {
    SchedulerConfig::GPU.max_sequences * tensor
}

impl Setup {
    /// A GPU node with the default options.
    pub fn of_node(cost: CostModel) -> Self {
        let defaults =
            if cost.experts.is_some() { SchedulerConfig::GPU.with_experts(true) } else { SchedulerConfig::GPU };
        let move_blocks = DEFAULT_MOVE_TOKENS.div_ceil(cost.block_tokens) as usize;
        Self {
            lend: DEFAULT_LEND,
            lease: Duration::from_secs(10),
            schedule: SchedulerConfig { move_blocks, ..defaults },
            host_blocks: 0,
            disk_blocks: 0,
            local_groups: cost.local_groups(),
            features: Default::default(),
            cost,
        }
    }

    /// The same with the [`max_sequences`] of its ranks, and without cooperative prefill.
    pub fn of_ranks(cost: CostModel, tensor: usize) -> Self {
        let node = Self::of_node(cost);
        let schedule = SchedulerConfig { share_prompts: SharePrompts::Off, ..node.schedule };
        Self { schedule: schedule.sized(schedule.chunk_rows, max_sequences(tensor)), ..node }
    }
}

/// Puts all slots on one host. Each resident model takes a slot, so there are more slots than GPUs.
fn on_one_host(cost: CostModel) -> CostModel {
    CostModel { host_instances: u8::MAX.into(), ..cost }
}

impl Resident {
    /// A model that takes `bytes` of a GPU beside its pool.
    pub fn elastic(cost: &CostModel, bytes: u64, load: Duration) -> Self {
        let blocks = (FLOOR_TOKENS / cost.block_tokens).min(cost.blocks);
        let cost = CostModel { blocks, weight_bytes: bytes, ..on_one_host(cost.clone()) };
        Self { setup: Setup::of_ranks(cost, 1), kind: Kind::Elastic, load }
    }

    /// The same with `--kv-memory`. It still lends all but its floor.
    pub fn with_pool(mut self, bytes: u64) -> Self {
        let Setup { cost, lend, .. } = &mut self.setup;
        let floor = cost.blocks;
        cost.blocks = (bytes / cost.block_bytes()) as u32;
        *lend = lend.max(1.0 - f64::from(floor) / f64::from(cost.blocks));
        Self { kind: Kind::Sized, ..self }
    }
}

impl Config {
    /// Adds `nodes` that keep several of `models` resident. The first of those is the model of the instances that there
    /// are already, if any, and the nodes then do not list it.
    pub fn add_resident_nodes(&mut self, nodes: usize, room: Room, models: Vec<Resident>) {
        let names = models.len();
        let load = models.last().map_or(Duration::ZERO, |model| model.load);
        let groups = Some(Groups { room, models, first_listed: self.instances.min(1) });
        self.paths = Paths { ingress: Ingress::Any, names, swapping: nodes, load, groups, ..Paths::default() };
        self.instances += nodes;
        self.setup.cost = on_one_host(self.setup.cost.clone());
    }

    /// No instance or resident model lends memory, so clients do not retry a request that is too long for its pool.
    pub fn without_loans(mut self) -> Self {
        let residents = self.paths.groups.iter_mut().flat_map(|groups| &mut groups.models);
        residents.map(|model| &mut model.setup).chain([&mut self.setup]).for_each(|setup| setup.lend = 0.0);
        Self { give_up: true, ..self }
    }

    /// With `objectives`, the run stops once it can no longer meet them.
    pub fn run_within(self, objectives: Option<Objectives>) -> Report {
        World::new(Self { objectives, ..self }).run().report
    }
}
