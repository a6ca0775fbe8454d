//! Divides the memory of a GPU and of its host before any of it is allocated.
//!
//! The KV pool takes what is left once the model is loaded, so the plan only predicts its size. What the plan decides is
//! how much the pool must leave for allocations that come later: the buffers of lanes, and the page tables of pinned
//! host memory.

use std::fmt;

use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::gpudirect::GpuDirectLayout;
use distkv_compute::device::inbox::InboxSize;
use distkv_compute::device::mailbox::Geometry;
use distkv_cuda::{
    MAX_GRAPHS, RESPONDER_BYTES, adapter_bytes, allocation_bytes, buffer_bytes, delta_bytes, driver, expansion_bytes,
    experts_bytes, matrix_bytes, memory_reserve, metadata_bytes, selection_bytes, tower_head_dim,
};
use distkv_kv::exchange::QueryDtype;
use distkv_kv::rblock::KvShape;
use distkv_model::adapter::planned_sites;
use distkv_model::config::{Mixer, ModelConfig};
use distkv_model::order::possible_params;
use distkv_model::share::Share;
use distkv_model::transformer::StepLimits;
use distkv_model::vision::TowerSize;
use distkv_model::weights::{LayerParam, Param, WeightSource};
use distkv_schedule::head::SAVED_PER_SEQUENCE;
use distkv_schedule::interface::{SchedulerConfig, SplitSteps};
use distkv_support::Bytes;
use distkv_support::log::status_line;
use serde::Serialize;

use super::device::DeviceName;
use super::host::HostMemory;
use super::rank::Rank;
use super::{ModelParts, NodeConfig, StartError, tower};
use crate::attention::creditor::ring_slots;

pub use super::draft::DraftSizes;

/// A CUDA context with its kernels and libraries takes about this much.
const CONTEXT_BYTES: usize = 512 << 20;
/// The driver maps pinned memory with 8 bytes per page of 4 KiB, and keeps those page tables on the GPU.
const PAGE_TABLE_DIVISOR: usize = 512;
/// Scratch space that does not depend on the model: cuBLASLt's, attention's, and the pages of a step.
const SCRATCH_BYTES: usize = 192 << 20;
/// The same for a draft model or a vision tower, each of which has its own.
const FURTHER_SCRATCH_BYTES: usize = 64 << 20;
/// What a launch adds to a CUDA graph.
const GRAPH_NODE_BYTES: usize = 8 << 10;
/// A default pool has at most this many blocks. A step's metadata has an entry for each, which must fit into the reserve.
/// Only a model with about 2 KiB of KV per token, or less, has so many on an H200.
pub(super) const MAX_DEFAULT_BLOCKS: usize = 1 << 22;
/// Lanes get at most the memory that is left for KV divided by this. Those that do not fit use host memory.
const MAX_LANES_DIVISOR: usize = 10;
/// Lanes to other hosts are planned for at most this many peers, because creditors on the same host are preferred.
const MAX_REMOTE_PEERS: usize = 2;
/// By default, KV in host memory takes the free memory divided by this.
const FREE_MEMORY_DIVISOR: usize = 4;
/// A default host tier smaller than this is not worth its threads.
const MIN_DEFAULT_TIER_BYTES: usize = 256 << 20;
/// A default host tier is at most this many times as large as the GPU's pool, so that a small node does not pin much of
/// a large host.
pub(super) const MAX_DEFAULT_TIER_POOLS: usize = 16;

/// The other instances that this one may lend to and borrow from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    pub local: usize,
    pub remote: usize,
}

impl Peers {
    /// For a model that shares its GPU. Lanes for every peer would take a tenth of each model's small pool, which costs
    /// more capacity than their speed gains.
    pub const IN_GROUP: Self = Self { local: 1, remote: 0 };

    /// The peers in a job whose instances have `ranks` ranks each. Without a launcher, one node may join on another of the
    /// host's `gpus`.
    pub fn expected(rank: Option<&Rank>, ranks: usize, gpus: usize) -> Self {
        let Some(rank) = rank else { return Self { local: usize::from(gpus > 1), remote: 0 } };
        let [all, local] = [rank.size, rank.local_size].map(|size| (size as usize / ranks).saturating_sub(1));
        Self { local, remote: all.saturating_sub(local) }
    }

    /// The same in a job of `instances` whose sizes differ. As many as possible are taken to be on this host.
    pub fn of_layout(rank: &Rank, ranks: usize, instances: usize) -> Self {
        let local = (rank.local_size as usize).saturating_sub(ranks).min(instances - 1);
        Self { local, remote: instances - 1 - local }
    }
}

impl HostMemory {
    /// What this process and its control group can still allocate.
    pub fn usable(self) -> usize {
        self.available.min(self.cgroup.unwrap_or(usize::MAX))
    }

    /// The default share of one of `ranks` processes on this host, for KV in host memory.
    pub fn share(self, ranks: usize) -> usize {
        self.usable() / FREE_MEMORY_DIVISOR / ranks.max(1)
    }

    /// The limit of a host tier that nobody has asked for; 0 for none. Other servers may be starting on the host's other
    /// `gpus` and see the same free memory, so each GPU has only its part of it. The host has `ranks` processes, of which
    /// the instance has `own`.
    pub fn default_tier(self, (own, ranks): (usize, usize), gpus: usize) -> usize {
        let part = self.share(ranks).min(self.available / FREE_MEMORY_DIVISOR / gpus.max(1));
        let bytes = part * own.clamp(1, ranks.max(1));
        if bytes >= MIN_DEFAULT_TIER_BYTES { bytes } else { 0 }
    }
}

/// The bytes of what a node may have besides its model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Additions {
    /// See [`slot_bytes`].
    pub adapters: usize,
    /// See [`draft_bytes`].
    pub draft_model: usize,
    /// See [`tower_bytes`].
    pub vision_tower: usize,
}

impl Additions {
    pub fn total(self) -> usize {
        self.adapters + self.draft_model + self.vision_tower
    }
}

/// What one rank has to fit on its GPU.
pub struct Needs<'a> {
    pub share: &'a Share,
    pub source: &'a dyn WeightSource,
    /// See [`weight_bytes`].
    pub weights: usize,
    pub additions: Additions,
    pub shape: KvShape,
    pub schedule: &'a SchedulerConfig,
    /// `None` takes what is left.
    pub kv_bytes: Option<usize>,
    /// GPU memory that is for other programs.
    pub spare_bytes: usize,
    /// The size of the host tier, or its limit if it is the default one.
    pub host_tier: usize,
    pub is_default_tier: bool,
    /// The ranks whose KV the host tier holds.
    pub ranks: usize,
    pub peers: Peers,
}

/// Sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct MemoryPlan {
    pub gpu: usize,
    pub context: usize,
    pub weights: usize,
    /// Activations, logits and CUDA graphs.
    pub working: usize,
    #[serde(flatten)]
    pub additions: Additions,
    pub lanes: usize,
    pub page_tables: usize,
    /// For later allocations by the driver, or for other programs.
    pub reserve: usize,
    pub pool: usize,
    pub pool_tokens: usize,
    /// In host memory.
    pub host_tier: usize,
}

impl MemoryPlan {
    /// The plan for a GPU with `gpu` bytes.
    pub fn new(gpu: usize, needs: &Needs<'_>) -> Self {
        Self::within(gpu, gpu, needs)
    }

    /// The same if other models leave only `usable` bytes of it.
    fn within(gpu: usize, usable: usize, needs: &Needs<'_>) -> Self {
        let weights = needs.weights;
        let working = working_bytes(needs);
        let reserve = memory_reserve(gpu);
        let reserve = reserve.max(needs.spare_bytes);
        let left = usable.saturating_sub(CONTEXT_BYTES + weights + working + needs.additions.total() + reserve);
        let lanes = lane_bytes(needs).min(left / MAX_LANES_DIVISOR);
        let most_pools = MAX_DEFAULT_TIER_POOLS * needs.ranks * needs.kv_bytes.unwrap_or(left - lanes);
        let host_tier = if needs.is_default_tier { needs.host_tier.min(most_pools) } else { needs.host_tier };
        // Each end of a lane also pins its two mailboxes, and those of its peer.
        let page_tables = (host_tier + 4 * lanes).div_ceil(PAGE_TABLE_DIVISOR);
        let largest = MAX_DEFAULT_BLOCKS * needs.shape.block_bytes();
        let pool = needs.kv_bytes.unwrap_or((left - lanes).saturating_sub(page_tables).min(largest));
        let block_tokens = (needs.shape.block_tokens * needs.share.token_part().count) as usize;
        let pool_tokens = pool / needs.shape.block_bytes() * block_tokens;
        Self {
            gpu,
            context: CONTEXT_BYTES,
            weights,
            working,
            additions: needs.additions,
            lanes,
            page_tables,
            reserve,
            pool,
            pool_tokens,
            host_tier,
        }
    }

    /// For a model that shares its device, and has a `pool` of at least this size: all that it needs besides its weights and
    /// its pool, and the part of that which it may allocate long after its load.
    pub fn working_memory(needs: &Needs<'_>, pool: usize) -> (usize, usize) {
        let lanes = lane_bytes(needs).min(pool / MAX_LANES_DIVISOR);
        (working_bytes(needs) + needs.additions.total() + lanes, graph_bytes(needs.share) + lanes)
    }

    /// The GPU memory that must be free once the pool is allocated.
    fn left_free(&self) -> usize {
        self.reserve + self.lanes + self.page_tables
    }
}

impl fmt::Display for MemoryPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            ("CUDA context", self.context),
            ("weights", self.weights),
            ("working memory", self.working),
            ("adapter slots", self.additions.adapters),
            ("draft model", self.additions.draft_model),
            ("vision tower", self.additions.vision_tower),
            ("lanes", self.lanes),
            ("page tables", self.page_tables),
            ("reserve", self.reserve),
        ];
        for (name, bytes) in parts.into_iter().filter(|(_, bytes)| *bytes > 0) {
            write!(f, "{name} {}, ", Bytes(bytes))?;
        }
        write!(f, "KV pool {} ({} tokens) of {}", Bytes(self.pool), self.pool_tokens, Bytes(self.gpu))?;
        if self.host_tier > 0 { write!(f, "; in host memory, a tier of {}", Bytes(self.host_tier)) } else { Ok(()) }
    }
}

/// What the models on a GPU with `gpu` bytes can divide, if `spare` bytes are for other programs.
pub fn bytes_for_models(gpu: usize, spare: usize) -> usize {
    gpu.saturating_sub(CONTEXT_BYTES + memory_reserve(gpu).max(spare))
}

fn graph_bytes(share: &Share) -> usize {
    MAX_GRAPHS * share.config.layers * launches_per_layer(share) * GRAPH_NODE_BYTES
}

fn working_bytes(Needs { share, source, schedule, ranks, .. }: &Needs<'_>) -> usize {
    let limits = StepLimits {
        rows: schedule.max_rows,
        logits: schedule.max_logits,
        saved_rows: schedule.max_sequences * SAVED_PER_SEQUENCE,
        has_halves: schedule.split_steps != SplitSteps::Never && *ranks == 1,
    };
    SCRATCH_BYTES + step_bytes(share, *source, limits) + graph_bytes(share)
}

/// The activations, and the scratch space of the kernels.
fn step_bytes(share: &Share, source: &dyn WeightSource, limits: StepLimits) -> usize {
    let config = &share.config;
    let rows = limits.rows;
    let experts = config.mixture.as_ref().map_or(0, |it| {
        let gate_up = if config.extras.ungated.is_some() { it.ffn } else { 2 * it.ffn };
        experts_bytes(rows, it.experts, it.routing.chosen, (gate_up, it.ffn, it.latent.unwrap_or(config.hidden)))
    });
    let attention = |mixer: &Mixer| match (config.index_shape(), mixer) {
        (Some(index), _) => selection_bytes(rows, &index),
        (None, Mixer::Latent(kind)) => expansion_bytes(rows, kind.shape),
        (None, _) => 0,
    };
    let mixers = config.mixers.iter().map(attention).max().unwrap_or(0)
        + config.delta_shape().map_or(0, |shape| delta_bytes(rows, &shape));
    // Each RoPE has a table of the step's cosines and sines, and a projection with a bias may need a buffer for its output.
    let ropes =
        config.position_encoding().0.ropes.into_iter().map(|it| buffer_bytes(rows, 2 * it.inv_freq.len(), true));
    let has = |param| source.get(Param::Layer(share.layers.start, param)).is_some();
    let biased =
        (has(LayerParam::OBias) || has(LayerParam::DownBias)).then(|| buffer_bytes(rows, config.hidden, false));
    let of_kernels = [experts, mixers, allocation_bytes(metadata_bytes(rows))].into_iter().chain(ropes).chain(biased);
    limits.activation_bytes(share, source, buffer_bytes) + of_kernels.sum::<usize>()
}

/// What `share` takes for adapters, in steps of up to `rows` rows.
pub fn slot_bytes(share: &Share, source: &dyn WeightSource, limits: AdapterLimits, rows: usize) -> usize {
    let top_k = share.config.mixture.as_ref().map_or(0, |it| it.routing.chosen);
    adapter_bytes(&planned_sites(share, source), limits, rows, top_k)
}

/// All that a draft model takes: its weights, its working memory and its pool.
pub fn draft_bytes(config: &ModelConfig, source: &dyn WeightSource, sizes: DraftSizes) -> usize {
    let share = Share::whole(config);
    let limits = StepLimits { rows: sizes.rows, logits: sizes.logits, saved_rows: 0, has_halves: false };
    FURTHER_SCRATCH_BYTES + weight_bytes(&share, source, 0) + step_bytes(&share, source, limits) + sizes.pool
}

/// All that a vision tower takes.
pub fn tower_bytes(tower: &TowerSize) -> usize {
    FURTHER_SCRATCH_BYTES
        + tower.bytes(tower_head_dim(tower.config.heads.head_dim), tower::GPU_ROWS, buffer_bytes, allocation_bytes)
}

/// Roughly, in a decode step.
pub fn launches_per_layer(share: &Share) -> usize {
    let further = [
        (share.config.mixture.is_some(), 3),
        (share.config.attention.latent.is_some(), 7),
        (share.config.index_shape().is_some(), 8),
        (true, share.config.mixers[0].compressed().map_or(0, |layer| 8 + 3 * layer.output_groups)),
        (share.config.extras.streams.is_some(), 16),
        (share.vocab.len() < share.config.vocab, 4),
        (share.token_part().count > 1, 4),
    ];
    6 + further.into_iter().filter(|(applies, _)| *applies).map(|(_, launches)| launches).sum::<usize>()
}

/// An instance may be both debtor and creditor of each peer. A host tier that lends is one more of both.
fn lane_bytes(needs: &Needs<'_>) -> usize {
    let layers = Vec::from_iter(needs.share.config.layer_groups().pooled());
    let geometry = Geometry::of(&layers, needs.schedule.max_rows, QueryDtype::Bf16);
    let layer_bytes = needs.shape.layer_bytes();
    let rings = [0, ring_slots(layer_bytes) * layer_bytes];
    let inboxes: usize = rings.map(|ring| InboxSize { layers: layers.len(), geometry, ring }.bytes()).iter().sum();
    let gpudirect: usize = rings.map(|incoming_kv| GpuDirectLayout { geometry, incoming_kv }.bytes()).iter().sum();
    let local = needs.peers.local + 2 * usize::from(needs.host_tier > 0 && !needs.is_default_tier);
    local * (inboxes + RESPONDER_BYTES) + needs.peers.remote.min(MAX_REMOTE_PEERS) * (gpudirect + RESPONDER_BYTES)
}

/// An estimate of what `share` of `weights` takes on a GPU, if the experts of the first `host_experts` layers stay in host
/// memory.
pub fn weight_bytes(share: &Share, weights: &dyn WeightSource, host_experts: usize) -> usize {
    let bytes = |param| {
        let tensor = share.part_of(weights, param)?;
        let of_layer = if let Param::Layer(at, it) = param { Some((at, it)) } else { None };
        Some(match of_layer {
            _ if param.is_in_host_memory() => {
                tensor.rows * tensor.cols * tensor.dtype.block_bytes() / PAGE_TABLE_DIVISOR
            }
            Some((layer, it)) if it.expert().is_some() => {
                matrix_bytes(tensor, true) * usize::from(layer >= host_experts)
            }
            // Latent attention keeps a second copy, in 16 bits and divided by heads.
            Some((_, LayerParam::KvUp)) => matrix_bytes(tensor, false) + 2 * tensor.rows * tensor.cols,
            Some((_, LayerParam::KeyUp | LayerParam::ValueUp)) => 4 * tensor.rows * tensor.cols,
            _ => allocation_bytes(matrix_bytes(tensor, false)),
        })
    };
    possible_params(share.model()).filter_map(bytes).sum()
}

impl ModelParts {
    /// Plans the memory of the rank that runs `share`, and makes the pool leave room for what comes after it. `leads` is
    /// the number of ranks in its instance, or 0 for a follower, which has no host tier and prints nothing.
    pub(super) fn plan_memory(&mut self, config: &NodeConfig, share: &Share, leads: usize) -> Result<(), StartError> {
        let DeviceName::Cuda(ordinal) = self.device else { return Ok(()) };
        let additions = Additions {
            adapters: self
                .adapter_limits()
                .map_or(0, |limits| slot_bytes(share, &*self.weights, limits, self.schedule.max_rows)),
            draft_model: self.draft.as_ref().map_or(0, |it| draft_bytes(&it.config, &*it.weights, DraftSizes::of(it))),
            vision_tower: self.vision.as_ref().filter(|_| leads > 0).map_or(0, |it| tower_bytes(&it.size())),
        };
        let needs = Needs {
            share,
            source: &*self.weights,
            weights: weight_bytes(share, &*self.weights, self.memory.host_experts),
            additions,
            shape: share.config.kv_shape(self.block_tokens, self.kv_dtype),
            schedule: &self.schedule,
            kv_bytes: self.memory.kv_bytes,
            spare_bytes: self.memory.spare_bytes,
            host_tier: if leads > 0 { self.memory.host_kv_bytes } else { 0 },
            is_default_tier: config.host_tier.is_optional,
            ranks: leads,
            peers: self.memory.peers,
        };
        let gpu = driver::describe(ordinal)?.memory;
        let plan = MemoryPlan::within(gpu, gpu.saturating_sub(self.memory.neighbors_part), &needs);
        // The miniatures of checks capture no graphs in advance, and the nodes of one process are alike.
        if leads > 0 && self.gpu.captures_graphs && !self.shares_device {
            static PRINTED: std::sync::Once = std::sync::Once::new();
            PRINTED.call_once(|| status_line(format_args!("memory plan for {}: {plan}", self.device)));
        }
        if self.memory.kv_bytes.is_none() {
            self.memory.spare_bytes = plan.left_free() + self.memory.neighbor_bytes;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_start_together_take_a_quarter_of_the_host_between_them() {
        let host = HostMemory { available: 2048 << 30, cgroup: None };
        assert_eq!(
            [(1, 8), (8, 8), (1, 1)].map(|(ranks, gpus)| host.default_tier((1, ranks), gpus) >> 30),
            [64, 64, 512]
        );
        // An instance has the parts of its GPUs on this host.
        assert_eq!([(4, 8), (4, 4), (16, 8)].map(|ranks| host.default_tier(ranks, 8) >> 30), [256, 256, 512]);
        // A job's own limit is shared only by its ranks.
        let job = HostMemory { cgroup: Some(200 << 30), ..host };
        assert_eq!([1, 2].map(|ranks| job.default_tier((1, ranks), 8) >> 30), [50, 25]);
        assert_eq!(HostMemory { available: 4 << 30, cgroup: None }.default_tier((1, 1), 8), 0);
    }

    #[test]
    fn peers_are_counted_in_instances() {
        let rank = |size, local_size| Rank { rank: 0, size, local_rank: 0, local_size, master: None, job: None };
        let cases = [((8, 8), 1, (7, 0)), ((16, 8), 2, (3, 4)), ((8, 8), 8, (0, 0)), ((32, 8), 16, (0, 1))];
        for ((size, local_size), ranks, (local, remote)) in cases {
            assert_eq!(Peers::expected(Some(&rank(size, local_size)), ranks, 8), Peers { local, remote });
        }
        assert_eq!(Peers::of_layout(&rank(12, 8), 4, 9), Peers { local: 4, remote: 4 });
        assert_eq!([1, 8].map(|gpus| Peers::expected(None, 1, gpus).local), [0, 1]);
    }
}
