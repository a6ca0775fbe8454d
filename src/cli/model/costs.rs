//! The simulator's step times for any model, from the work of its blocks and the published rates of a GPU.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use distkv_command::args::model::{self as model_arg, Edition};
use distkv_engine::node::host::HostMemory;
use distkv_engine::node::memory_plan::launches_per_layer;
use distkv_kv::rblock::{DEFAULT_BLOCK_TOKENS, KvDtype};
use distkv_model::share::{Division, Layout};
use distkv_model::work::StepWork;
use distkv_sim::cost::{CostModel, ExpertCost, Indexer, LAUNCH_NS};

use super::gpus::{self, Gpu, HOST_GPUS};
use super::plan::Planner;

/// The parts of the published rates that DistKV reaches on an H200, and that a link is taken to reach.
const READING: f64 = 0.9;
const MATRICES: f64 = 0.65;
const ATTENTION: f64 = 0.56;
const LINK: f64 = 0.85;

#[derive(Clone, Debug, clap::Args)]
pub struct ModelCosts {
    /// Derive the step times and the pool from this model instead of using --cost: a config.json, a model's files, or
    /// org/name on the Hub. No weights are downloaded.
    #[arg(long, value_name = "MODEL", requires = "gpu", conflicts_with_all = ["cost", "small"])]
    model: Option<PathBuf>,
    /// The GPU that runs --model: h200, h100, a100, a100-40gb or l40s.
    #[arg(long, requires = "model", value_parser = gpus::named)]
    gpu: Option<&'static Gpu>,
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
        let (cost, ranks) = (self.with_all_reduce(cost), u32::from(self.tensor_parallel_size.unwrap_or(1)));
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
        let (model, ranks) = (model_arg::preview(path, &Edition::default())?, self.tensor_parallel_size.unwrap_or(1));
        ensure!(model.encoder.is_none(), "--model must generate text, and {} is an encoder", model.name);
        let (weights, n) = (model.expected_weights()?, f64::from(ranks));
        let host = HostMemory { available: 0, cgroup: None };
        let planner = Planner::new(&model, &*weights, (gpu.memory, Some(HOST_GPUS)), host);
        let partition = planner.partition(Layout { tensor: ranks.into(), pipeline: 1 })?;
        let (plan, _) = planner.plan(partition.clone(), 1)?;
        let advice = match ranks as usize == HOST_GPUS {
            true => "step times are derived for one host, so choose a larger --gpu or a quantized checkpoint",
            false => "raise --tensor-parallel-size",
        };
        ensure!(plan.pool_tokens > 0, "{} does not fit on {ranks} of these GPUs; {advice}", model.name);
        let partition = partition.divide(&*weights, Division::GPU)?;
        let (share, groups) = (partition.share(0), partition.local_groups(DEFAULT_BLOCK_TOKENS, KvDtype::Bf16));
        let StepWork { layers, experts, selected_share, lm_head, mixers } = StepWork::of(&share, &*weights);
        let read_ns = |bytes: f64| 1e9 * bytes / (READING * gpu.memory_bytes_s);
        let compute_ns = |flops: f64, part: f64| 1e9 * flops / (part * gpu.flops_s);
        let block_tokens = DEFAULT_BLOCK_TOKENS as u32 * share.token_part().count;
        let block_bytes =
            u64::from(ranks) * share.config.kv_shape(DEFAULT_BLOCK_TOKENS, KvDtype::Bf16).block_bytes() as u64;
        let launches = (share.config.layers * launches_per_layer(&share)) as f64;
        let queries: usize = model.config.attention_layers().map(|layer| 2 * layer.heads.q_width()).sum();
        let host = self.with_all_reduce(CostModel::preset(gpu.host).expect("a preset"));
        let mut cost = CostModel {
            name: format!("{} on {ranks} {}", model.name, gpu.name),
            source: "Derived from the model's shape and the GPU's published rates, not measured.".into(),
            layers: share.config.layers as u32,
            ranks: ranks.into(),
            block_tokens,
            blocks: (plan.pool_tokens / block_tokens as usize) as u32,
            weight_bytes: u64::from(ranks) * plan.weights as u64,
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
            sparse: model.config.index_shape().zip(groups.index()).map(|(index, group)| Indexer {
                top_k: index.top_k * index.pooling,
                span: group.span,
                key_ns: read_ns(mixers.index_key.bytes),
                pair_ns: compute_ns(mixers.index_key.flops, ATTENTION),
            }),
            host_link_bytes_s: LINK * gpu.link_bytes_s,
            ..host
        };
        let (latency_ns, row_ns) =
            cost.all_reduces_ns(ranks.into(), (2 * model.config.hidden * model.config.layers) as u64);
        (cost.fixed_ns, cost.row_ns) = (cost.fixed_ns + latency_ns, cost.row_ns + row_ns);
        let cost = CostModel { bus_bytes_s: n * cost.bus_bytes_s, ..cost }.with_links_of(ranks.into());
        cost.check().with_context(|| format!("cannot simulate {}", cost.name))?;
        Ok(Some(cost))
    }
}
