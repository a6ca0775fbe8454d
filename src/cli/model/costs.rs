//! The simulator's step times for any model, from the work of its blocks and the published rates of a GPU.
//!
//! The fractions of those rates were chosen for an H200's measurements of a dense and a MoE model in bf16, and the
//! derived times are within 20% of those (`tests/derived_costs.rs`). KV is taken to have 16 bits, and rows to select
//! their experts at random.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use distkv_command::args::model::{self as model_arg, Edition};
use distkv_engine::node::host::HostMemory;
use distkv_engine::node::memory_plan::launches_per_layer;
use distkv_kv::rblock::{DEFAULT_BLOCK_TOKENS, KvDtype};
use distkv_model::load::ModelFiles;
use distkv_model::share::{Division, Layout};
use distkv_model::weights::WeightSource;
use distkv_model::work::StepWork;
use distkv_sim::cost::{CostModel, ExpertCost, Indexer, LAUNCH_NS};
use distkv_sim::plan::{Overheads, Variant};
use distkv_support::text_file;
use serde_json::Value;

use super::gpus::{self, Gpu, HOST_GPUS};
use super::plan::{Planner, Recommended};

/// The parts of the published rates that DistKV reaches on an H200, and that a link is taken to reach.
const READING: f64 = 0.9;
const MATRICES: f64 = 0.65;
const ATTENTION: f64 = 0.56;
const LINK: f64 = 0.85;
/// `distkv plan` gives no instance a smaller pool.
const MIN_POOL_TOKENS: usize = 8192;

#[derive(Clone, Debug, clap::Args)]
pub struct ModelCosts {
    /// Derive the step times and the pool from this model instead of using --cost: a config.json, a model's files, or
    /// org/name on the Hub. No weights are downloaded.
    #[arg(long, value_name = "MODEL", requires = "gpu", conflicts_with_all = ["cost", "small"])]
    model: Option<PathBuf>,
    /// The GPU that runs --model, as for `distkv plan`.
    #[arg(long, requires = "model", value_parser = gpus::named)]
    gpu: Option<Gpu>,
    /// Each instance has this many GPUs of one host.
    #[arg(long, conflicts_with = "small", value_parser = clap::value_parser!(u8).range(1..=HOST_GPUS as i64), value_name = "N")]
    tensor_parallel_size: Option<u8>,
    /// Latency of an all-reduce between the ranks of a host, in microseconds [default: 15, as for NCCL].
    #[arg(long, value_name = "MICROSECONDS", conflicts_with = "small")]
    all_reduce_us: Option<u16>,
}

impl ModelCosts {
    /// The costs of an instance: those of `--model`, or else those of `given` on the instance's GPUs.
    pub fn of_instance(&self, given: impl FnOnce() -> anyhow::Result<CostModel>) -> anyhow::Result<CostModel> {
        if let Some(cost) = self.derive()? {
            return Ok(cost);
        }
        let cost = given()?;
        let is_fixed = self.all_reduce_us.is_some() && cost.ranks > 1;
        ensure!(!is_fixed, "--all-reduce-us: the all-reduces of {} are a part of its step times", cost.name);
        let cost = self.with_all_reduce(cost);
        let ranks = u32::from(self.tensor_parallel_size.unwrap_or(1));
        ensure!(
            ranks <= cost.host_instances,
            "--tensor-parallel-size: a host has only {} of {}",
            cost.host_instances,
            cost.name
        );
        Ok(cost.tensor_parallel(ranks).with_links_of(ranks))
    }

    pub fn is_given(&self) -> bool {
        self.model.is_some()
    }

    fn with_all_reduce(&self, cost: CostModel) -> CostModel {
        CostModel { all_reduce_ns: self.all_reduce_us.map_or(cost.all_reduce_ns, |us| 1e3 * f64::from(us)), ..cost }
    }

    /// `None` without `--model`.
    fn derive(&self) -> anyhow::Result<Option<CostModel>> {
        let Some((path, gpu)) = self.model.as_ref().zip(self.gpu) else { return Ok(None) };
        let model = model_arg::preview(path, &Edition::default())?;
        let ranks = self.tensor_parallel_size.unwrap_or(1);
        let all_reduce_ns = self.all_reduce_us.map(|us| 1e3 * f64::from(us));
        let derivation = Derivation { model: &model, gpu, all_reduce_ns, measured: None };
        let weights = derivation.weights()?;
        let layout = Layout { tensor: ranks.into(), pipeline: 1 };
        let planner = derivation.planner(&*weights, HOST_GPUS);
        let advice = match ranks as usize == HOST_GPUS {
            true => "step times are derived for one host, so choose a larger --gpu or a quantized checkpoint",
            false => "raise --tensor-parallel-size",
        };
        let (plan, _) = planner.plan(planner.partition(layout)?, 1)?;
        ensure!(plan.pool_tokens > 0, "{} does not fit on {ranks} of these GPUs; {advice}", model.name);
        derivation.of_instance((&planner, &*weights), layout, 1).map(Some)
    }
}

/// Two steps that `distkv bench model` has timed.
pub struct Measured {
    tensor: usize,
    /// The depth and the ns of a decode step of one sequence.
    decode: (u64, f64),
    /// The tokens and the ns of a prefill.
    prefill: (usize, f64),
}

impl Measured {
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let report: Value = serde_json::from_str(&text_file::read(path)?).context("it is not JSON")?;
        let figures = report["figures"].as_array().context("it is not from `distkv bench model --json`")?;
        // The number in each figure's name, and its tokens per second.
        let rates = |prefix: &'static str| {
            figures.iter().filter_map(move |figure| {
                let number: usize =
                    figure["name"].as_str()?.strip_prefix(prefix)?.strip_suffix(" median")?.parse().ok()?;
                Some((number, figure["value"].as_f64().filter(|rate| *rate > 0.0)?))
            })
        };
        let (depth, steps_s) =
            rates("decode batch 1 depth ").min_by_key(|it| it.0).context("it has no run with --batch 1")?;
        let (tokens, tokens_s) = rates("prefill ").max_by_key(|it| it.0).context("it has no run with --prefill")?;
        let ranks =
            report["title"].as_str().and_then(|title| title.split_once(", one of ")?.1.split(' ').next()?.parse().ok());
        Ok(Self {
            tensor: ranks.unwrap_or(1),
            decode: (depth as u64, 1e9 / steps_s),
            prefill: (tokens, 1e9 * tokens as f64 / tokens_s),
        })
    }

    /// Scales the reading of `cost` by the ratio of the measured decode step to that of `derived`, and its arithmetic by
    /// that of the prefill.
    fn scale(&self, cost: &mut CostModel, derived: &CostModel) {
        let (depth, decode_ns) = self.decode;
        let (rows, prefill_ns) = self.prefill;
        let reading = decode_ns / (derived.rows_ns(1) + derived.logits_ns(1) + derived.attention_ns(1, depth));
        let arithmetic = prefill_ns / (derived.rows_ns(rows) + derived.attention_ns(rows, rows as u64 / 2));
        let experts = cost.experts.as_mut().map(|experts| &mut experts.all_ns);
        [&mut cost.fixed_ns, &mut cost.key_ns].into_iter().chain(experts).for_each(|ns| *ns *= reading);
        [&mut cost.row_ns, &mut cost.logit_ns, &mut cost.pair_ns].into_iter().for_each(|ns| *ns *= arithmetic);
    }
}

/// A model on a kind of GPU.
pub struct Derivation<'a> {
    pub model: &'a ModelFiles,
    pub gpu: Gpu,
    pub all_reduce_ns: Option<f64>,
    pub measured: Option<Measured>,
}

type Planned<'a> = (&'a Planner<'a>, &'a dyn WeightSource);

impl Derivation<'_> {
    fn weights(&self) -> anyhow::Result<Arc<dyn WeightSource>> {
        ensure!(self.model.encoder.is_none(), "the model must generate text, and {} is an encoder", self.model.name);
        Ok(self.model.expected_weights()?)
    }

    fn planner<'a>(&self, weights: &'a dyn WeightSource, host_gpus: usize) -> Planner<'a> {
        Planner::new(self.model, weights, (self.gpu.memory, Some(host_gpus)), HostMemory { available: 0, cgroup: None })
    }

    /// The instances that hold a context of `tokens`, the smallest first, and what that one needs besides. Only the
    /// largest tensor size has stages, because a host's links are better used by tensor parallelism.
    pub fn variants(&self, host_gpus: usize, tokens: usize) -> anyhow::Result<(Vec<Variant>, Overheads)> {
        let weights = self.weights()?;
        let mut planner = self.planner(&*weights, host_gpus);
        planner.scales_batch = true;
        let mut sizes = planner.tensor_sizes();
        sizes.retain(|size| size.is_power_of_two() && host_gpus.is_multiple_of(*size));
        let holding = |tensor, pipeline| planner.that_holds(Layout { tensor, pipeline }, tokens.max(MIN_POOL_TOKENS));
        let pipelines = (2..=planner.max_stages()).filter_map(|stages| holding(*sizes.last()?, stages)).take(2);
        let mut variants = Vec::new();
        let mut smallest = None;
        for Recommended { sizes, .. } in sizes.iter().filter_map(|tensor| holding(*tensor, 1)).chain(pipelines) {
            let layout = Layout { tensor: sizes.tensor_parallel_size, pipeline: sizes.pipeline_parallel_size };
            let token_ranks = sizes.decode_context_parallel_size;
            smallest.get_or_insert((layout, token_ranks));
            variants.push(Variant { cost: self.of_instance((&planner, &*weights), layout, token_ranks)?, token_ranks });
        }
        let (layout, token_ranks) =
            smallest.with_context(|| format!("no instance of these GPUs holds it with {tokens} tokens"))?;
        let (alone, _) = planner.plan(planner.partition(layout)?, token_ranks)?;
        planner.is_in_group = true;
        let (in_group, _) = planner.plan(planner.partition(layout)?, token_ranks)?;
        let overheads = Overheads {
            context: alone.context as u64,
            working: (alone.working + alone.additions.total()) as u64,
            lanes_alone: alone.lanes as u64,
            lanes_in_group: in_group.lanes as u64,
        };
        Ok((variants, overheads))
    }

    fn of_instance(&self, planned: Planned<'_>, layout: Layout, token_ranks: usize) -> anyhow::Result<CostModel> {
        let config = &self.model.config;
        let ranks = layout.tensor as u32;
        let mut cost = self.without_communication(planned, layout, token_ranks)?;
        if let Some(measured) = &self.measured {
            let derived = self.without_communication(planned, Layout { tensor: measured.tensor, pipeline: 1 }, 1)?;
            measured.scale(&mut cost, &derived);
        }
        let (latency_ns, row_ns) = cost.all_reduces_ns(ranks, (2 * config.hidden * config.layers) as u64);
        // Ranks that divide tokens also gather and scatter once in each layer.
        cost.fixed_ns += latency_ns * token_ranks.min(2) as f64;
        cost.row_ns += row_ns;
        let cost = CostModel { bus_bytes_s: f64::from(ranks) * cost.bus_bytes_s, ..cost }.with_links_of(ranks);
        cost.check().with_context(|| format!("cannot simulate {}", cost.name))?;
        Ok(cost)
    }

    fn without_communication(
        &self,
        (planner, weights): Planned<'_>,
        layout: Layout,
        token_ranks: usize,
    ) -> anyhow::Result<CostModel> {
        let model = self.model;
        let gpu = self.gpu;
        let ranks = layout.tensor as u32;
        let (plan, _) = planner.plan(planner.partition(layout)?, token_ranks)?;
        // Times and bytes are summed over all stages.
        let partition = planner.partition(Layout { pipeline: 1, ..layout })?;
        let partition = partition.divide(weights, Division { token_ranks, ..Division::GPU })?;
        let share = partition.share(0);
        let groups = partition.local_groups(DEFAULT_BLOCK_TOKENS, KvDtype::Bf16);
        let StepWork { layers, experts, selected_share, lm_head, mixers } = StepWork::of(&share, weights);
        let read_ns = |bytes: f64| 1e9 * bytes / (READING * gpu.memory_bytes_s);
        let compute_ns = |flops: f64, part: f64| 1e9 * flops / (part * gpu.flops_s);
        let block_tokens = DEFAULT_BLOCK_TOKENS as u32 * share.token_part().count;
        let block_bytes =
            u64::from(ranks) * share.config.kv_shape(DEFAULT_BLOCK_TOKENS, KvDtype::Bf16).block_bytes() as u64;
        let launches = (share.config.layers * launches_per_layer(&share)) as f64;
        let queries: usize = model.config.attention_layers().map(|layer| 2 * layer.heads.q_width()).sum();
        let growing = share.config.attention_layers().filter(|layer| layer.window.is_none());
        let host = CostModel::preset(gpu.host).expect("a preset");
        Ok(CostModel {
            name: format!("{} on {ranks} {}", model.name, gpu.name),
            source: "Derived from the model's shape and the GPU's published rates, not measured.".into(),
            layers: share.config.layers as u32,
            ranks,
            stages: layout.pipeline as u32,
            all_reduce_ns: self.all_reduce_ns.unwrap_or(host.all_reduce_ns),
            block_tokens,
            blocks: (plan.pool_tokens / block_tokens as usize) as u32,
            weight_bytes: (layout.ranks() * plan.weights) as u64,
            token_bytes: block_bytes / u64::from(block_tokens),
            state_bytes: block_bytes * groups.state_blocks().unwrap_or(0) as u64,
            query_bytes: queries as u64,
            fixed_ns: read_ns(layers.bytes + lm_head.bytes + selected_share * experts.bytes) + launches * LAUNCH_NS,
            row_ns: compute_ns(layers.flops + selected_share * experts.flops + mixers.sequence.flops, MATRICES),
            is_gradual: true,
            experts: (selected_share > 0.0).then(|| ExpertCost { all_ns: read_ns(experts.bytes), selected_share }),
            logit_ns: compute_ns(lm_head.flops, MATRICES) + read_ns(mixers.sequence.bytes),
            key_ns: read_ns(mixers.key.bytes),
            pair_ns: compute_ns(mixers.key.flops, ATTENTION),
            attention_rows: growing.map(|layer| distkv_cuda::tile_rows(&layer.heads, gpu.is_hopper()) as u32).max(),
            sparse: model.config.index_shape().zip(groups.index()).map(|(index, group)| Indexer {
                top_k: index.top_k * index.pooling,
                span: group.span,
                key_ns: read_ns(mixers.index_key.bytes),
                pair_ns: compute_ns(mixers.index_key.flops, ATTENTION),
            }),
            host_link_bytes_s: LINK * gpu.link_bytes_s,
            ..host
        })
    }
}
