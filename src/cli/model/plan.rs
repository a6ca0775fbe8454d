//! The memory plan that `distkv model inspect --gpu` prints, for a GPU that need not be present, and the smallest
//! layouts that hold a context.

use std::fmt;

use anyhow::Context;
use distkv_engine::node::host::HostMemory;
use distkv_engine::node::memory_plan::{self, Additions, MemoryPlan, Needs, Peers};
use distkv_kv::rblock::{DEFAULT_BLOCK_TOKENS, KvDtype};
use distkv_model::config::ModelConfig;
use distkv_model::load::ModelFiles;
use distkv_model::share::{Division, Layout, LayoutError, Partition, Share, max_stages, tensor_sizes};
use distkv_model::vision;
use distkv_model::weights::WeightSource;
use distkv_schedule::interface::SchedulerConfig;
use distkv_sim::nodes::max_sequences;
use distkv_support::Bytes;
use serde::Serialize;

use super::gpus::{self, HOST_GPUS};

#[derive(Debug, clap::Args)]
pub struct PlanOptions {
    /// Also show how `distkv serve` would divide this GPU's memory: a name such as h100, or a size.
    #[arg(long, value_parser = gpu_memory)]
    gpu: Option<usize>,
    /// The host has this many such GPUs, and runs a rank on each.
    #[arg(long, requires = "gpu", value_parser = clap::value_parser!(u8).range(1..), value_name = "N")]
    gpus: Option<u8>,
    /// As in `distkv serve`.
    #[arg(long, requires = "gpu", value_parser = clap::value_parser!(u8).range(1..), value_name = "N")]
    tensor_parallel_size: Option<u8>,
    /// As in `distkv serve`.
    #[arg(long, requires = "gpu", value_parser = clap::value_parser!(u8).range(1..), value_name = "N")]
    pipeline_parallel_size: Option<u8>,
    /// As in `distkv serve`.
    #[arg(long, requires = "gpu", value_parser = clap::value_parser!(u8).range(1..), value_name = "N")]
    decode_context_parallel_size: Option<u8>,
    /// Recommend the smallest layouts that hold a context of this many tokens [default: the model's longest].
    #[arg(long, requires = "gpu", value_parser = crate::cli::vllm::number, value_name = "TOKENS")]
    max_model_len: Option<u64>,
    /// The free memory of that host, e.g. 2TiB [default: that of this host].
    #[arg(long, requires = "gpu", value_name = "SIZE")]
    host_memory: Option<Bytes>,
}

fn gpu_memory(text: &str) -> Result<usize, String> {
    let size = || text.parse::<Bytes>().ok().map(|size| size.0).filter(|size| *size >= 1 << 30);
    let named = gpus::named(text).map(|gpu| gpu.memory);
    named.or_else(|unknown| size().ok_or(format!("{unknown}, or give the GPU's memory, such as 96GiB")))
}

/// The sizes of an instance.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sizes {
    pub tensor_parallel_size: usize,
    pub pipeline_parallel_size: usize,
    pub decode_context_parallel_size: usize,
}

impl fmt::Display for Sizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "-tp {}", self.tensor_parallel_size)?;
        let others = [("-pp", self.pipeline_parallel_size), ("-dcp", self.decode_context_parallel_size)];
        others.iter().filter(|(_, size)| *size > 1).try_for_each(|(option, size)| write!(f, " {option} {size}"))
    }
}

#[derive(Serialize)]
pub struct Recommended {
    #[serde(flatten)]
    pub sizes: Sizes,
    gpus: usize,
    pool_tokens: usize,
    longest_context: usize,
}

/// What `inspect` adds to its report.
#[derive(Serialize)]
pub struct Plan {
    /// Of the rank that holds the fewest tokens, with the default options.
    memory_plan: MemoryPlan,
    /// The tokens of the pool that remain beside index keys and a recurrent state.
    longest_context: usize,
    /// The n-gram table, of all ranks together.
    host_weights: usize,
    #[serde(skip)]
    host_memory: usize,
    /// The context that `layouts` hold.
    layouts_context: usize,
    /// Those with the fewest GPUs.
    layouts: Vec<Recommended>,
}

impl Plan {
    pub fn print(&self, line: impl Fn(&str, String)) {
        line("memory", self.memory_plan.to_string());
        if self.memory_plan.pool_tokens == 0 || self.longest_context == 0 {
            line("", "the model does not fit with these sizes".into());
        } else if self.longest_context < self.memory_plan.pool_tokens {
            line("", format!("beside its index keys or state, a context can have {} tokens", self.longest_context));
        }
        if self.host_weights > 0 {
            let excess = if self.host_weights > self.host_memory { ", which is more than one host has" } else { "" };
            line("", format!("the n-gram table takes {} of host memory{excess}", Bytes(self.host_weights)));
        }
        let context = self.layouts_context;
        let Some(Recommended { gpus, .. }) = self.layouts.first() else {
            return line("layouts", format!("none holds {context} tokens; borrow KV memory, or use --kv-dtype fp8"));
        };
        line("layouts", format!("a context of {context} tokens needs {gpus} GPU{}", if *gpus == 1 { "" } else { "s" }));
        self.layouts.iter().for_each(|it| line("", format!("{}: {} tokens", it.sizes, it.longest_context)));
    }
}

pub struct Planner<'a> {
    config: ModelConfig,
    weights: &'a dyn WeightSource,
    /// The bytes of the vision tower, which is on the first rank.
    tower: usize,
    gpu: usize,
    gpus: Option<usize>,
    host: HostMemory,
    /// An instance has the `--max-sequences` that `distkv plan` gives its tensor size, instead of the default.
    pub scales_batch: bool,
    /// Other models are resident on the same GPU.
    pub is_in_group: bool,
}

impl<'a> Planner<'a> {
    /// For a host with this many `gpus`, each of which has `gpu` bytes.
    pub fn new(
        model: &ModelFiles,
        weights: &'a dyn WeightSource,
        (gpu, gpus): (usize, Option<usize>),
        host: HostMemory,
    ) -> Self {
        // A node serves the text of a model whose tower it cannot read.
        let tower = vision::read_size(model).ok().flatten().map_or(0, |it| memory_plan::tower_bytes(&it));
        let mut config = model.config.clone();
        config.extras.keeps_all_kv = !config.windows.is_empty();
        Self { config, weights, tower, gpu, gpus, host, scales_batch: false, is_in_group: false }
    }

    pub fn partition(&self, layout: Layout) -> Result<Partition, LayoutError> {
        Partition::new(&self.config, self.weights, layout, &vec![self.gpu as u64; layout.pipeline])
    }

    /// The plan of the rank that holds the fewest tokens, and the longest context that fits.
    pub fn plan(&self, partition: Partition, token_ranks: usize) -> Result<(MemoryPlan, usize), LayoutError> {
        let partition = partition.divide(self.weights, Division { token_ranks, ..Division::GPU })?;
        let layout = partition.layout();
        let first = partition.share(0);
        let ranks = layout.ranks();
        let gpus = self.gpus.unwrap_or(layout.ranks());
        let sequences = max_sequences(if self.scales_batch { layout.tensor } else { 1 });
        let schedule = SchedulerConfig::GPU.sized(SchedulerConfig::GPU.chunk_rows, sequences);
        let alone = Peers { local: (gpus / ranks).saturating_sub(1), remote: 0 };
        let peers = if self.is_in_group { Peers::IN_GROUP } else { alone };
        let of_stage = |stage| {
            let share = partition.share(stage * layout.tensor);
            let needs = Needs {
                share: &share,
                source: self.weights,
                weights: memory_plan::weight_bytes(&share, self.weights, 0),
                additions: Additions { vision_tower: if stage == 0 { self.tower } else { 0 }, ..Additions::default() },
                shape: share.config.kv_shape(DEFAULT_BLOCK_TOKENS, KvDtype::Bf16),
                schedule: &schedule,
                kv_bytes: None,
                spare_bytes: 0,
                host_tier: if stage == 0 { self.host.default_tier((ranks, ranks.min(gpus)), gpus) } else { 0 },
                is_default_tier: true,
                ranks,
                peers,
            };
            MemoryPlan::new(self.gpu, &needs)
        };
        let plan = (0..layout.pipeline).map(of_stage).min_by_key(|plan| plan.pool_tokens).expect("there is a stage");
        let block_tokens = DEFAULT_BLOCK_TOKENS * first.token_part().count as usize;
        let groups = partition.local_groups(DEFAULT_BLOCK_TOKENS, KvDtype::Bf16);
        Ok((plan, groups.longest(plan.pool_tokens / block_tokens, block_tokens) * block_tokens))
    }

    /// The tensor sizes that stay within a host.
    pub fn tensor_sizes(&self) -> Vec<usize> {
        tensor_sizes(&self.config, self.weights)
            .into_iter()
            .filter(|size| *size <= self.gpus.unwrap_or(HOST_GPUS))
            .collect()
    }

    pub fn max_stages(&self) -> usize {
        max_stages(&self.config)
    }

    /// The sizes with which `layout` holds a context of `tokens`. They divide tokens only as far as they must.
    pub fn that_holds(&self, layout: Layout, tokens: usize) -> Option<Recommended> {
        let partition = self.partition(layout).ok()?;
        partition.token_sizes().into_iter().find_map(|token_ranks| {
            let planned = self.plan(partition.clone(), token_ranks).ok();
            let (plan, longest_context) = planned.filter(|(_, longest)| *longest >= tokens)?;
            let sizes = Sizes {
                tensor_parallel_size: layout.tensor,
                pipeline_parallel_size: layout.pipeline,
                decode_context_parallel_size: token_ranks,
            };
            Some(Recommended { sizes, gpus: layout.ranks(), pool_tokens: plan.pool_tokens, longest_context })
        })
    }

    /// The layouts with the fewest GPUs that hold a context of `tokens`.
    fn smallest(&self, tokens: usize) -> Vec<Recommended> {
        let tensor_sizes = self.tensor_sizes();
        let stages = self.max_stages();
        let with = |gpus: usize| {
            let sizes =
                tensor_sizes.iter().rev().filter(|tensor| gpus.is_multiple_of(**tensor) && gpus / **tensor <= stages);
            Vec::from_iter(
                sizes.filter_map(|&tensor| self.that_holds(Layout { tensor, pipeline: gpus / tensor }, tokens)),
            )
        };
        // No layout has less than the weights and one copy of the context's KV.
        let on_gpus = self.weights.total_bytes() - Share::whole(&self.config).host_bytes(self.weights);
        let least = (on_gpus as usize)
            .saturating_add(tokens.saturating_mul(self.config.kv_shape(1, KvDtype::Bf16).token_bytes()));
        let counts = least.div_ceil(self.gpu).max(1)..=stages * tensor_sizes.last().unwrap_or(&1);
        counts.map(with).find(|layouts| !layouts.is_empty()).unwrap_or_default()
    }
}

impl PlanOptions {
    /// `None` without `--gpu`.
    pub fn plan(&self, model: &ModelFiles) -> anyhow::Result<Option<Plan>> {
        let Some(gpu) = self.gpu else { return Ok(None) };
        anyhow::ensure!(model.encoder.is_none(), "--gpu plans KV memory, and an encoder has none; omit the option");
        let given = self.host_memory.map(|bytes| HostMemory { available: bytes.0, cgroup: None });
        let host = given.or_else(HostMemory::now).context("cannot determine the free memory; set --host-memory")?;
        let config = &model.config;
        let weights = model.expected_weights()?;
        let context =
            self.max_model_len.filter(|tokens| *tokens > 0).map_or(config.max_positions, |tokens| tokens as usize);
        let host_weights = Share::whole(config).host_bytes(&*weights) as usize;
        let host_memory = host.usable();
        let planner = Planner::new(model, &*weights, (gpu, self.gpus.map(usize::from)), host);
        let [tensor, pipeline, token_ranks] =
            [self.tensor_parallel_size, self.pipeline_parallel_size, self.decode_context_parallel_size]
                .map(|size| size.map_or(1, usize::from));
        let (memory_plan, longest_context) =
            planner.plan(planner.partition(Layout { tensor, pipeline })?, token_ranks)?;
        let layouts = planner.smallest(context);
        Ok(Some(Plan { memory_plan, longest_context, host_weights, host_memory, layouts_context: context, layouts }))
    }
}
