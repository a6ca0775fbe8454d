//! Options that several subcommands share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use clap::ValueEnum;
use distkv_compute::device::cpu::Math;
use distkv_compute::device::tensor::DType;
use distkv_cuda::Feature;
use distkv_engine::engine::speculation::{FixedCosts, SpeculationConfig};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::host;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::transports::{FabricChoice, Ports};
use distkv_engine::node::{EncoderParts, GpuSettings, MemorySettings, ModelParts, NodeConfig, Trust, Tuning};
use distkv_engine::qualify;
use distkv_fabric::ofi;
use distkv_fabric::verbs::device::{GpuDirectLevel, Near, Pkey, SiteDefaults, VerbsConfig};
use distkv_kv::rblock::{DEFAULT_BLOCK_TOKENS, KvDtype};
use distkv_model::config::ModelConfig;
use distkv_model::kv_scales;
use distkv_model::load::ModelFiles;
use distkv_model::weights::{LayerParam, Param};
use distkv_schedule::encoding::EncoderLimits;
use distkv_schedule::interface::{DEFAULT_MOVE_TOKENS, SchedulerConfig, SharePrompts, SplitSteps};
use distkv_support::log::status_line;
use distkv_support::progress_style;
use indicatif::ProgressBar;

use super::gpu::GpuOptions;
use super::speculation::SpeculationOptions;
use crate::cluster_key::ClusterKey;

pub const MAX_CHUNK_TOKENS: u32 = 32768;
pub const MAX_SEQUENCES: u32 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SlidingWindowKv {
    /// Release it, so that long contexts take less memory.
    Release,
    /// Keep it, so that any prefix can be reused and any block can be lent.
    Keep,
}

/// KV cache data type.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum KvDtypeArg {
    /// bfloat16.
    #[default]
    Bf16,
    /// IEEE half precision.
    F16,
    /// IEEE single precision.
    F32,
    /// 8-bit float (E4M3): half the memory of bf16, at lower precision.
    Fp8,
}

impl From<KvDtypeArg> for KvDtype {
    fn from(arg: KvDtypeArg) -> Self {
        match arg {
            KvDtypeArg::Bf16 => Self::Bf16,
            KvDtypeArg::F16 => Self::F16,
            KvDtypeArg::F32 => Self::F32,
            KvDtypeArg::Fp8 => Self::Fp8,
        }
    }
}

/// Precision of activations in matrix multiplications.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum MathArg {
    /// f32 throughout.
    Exact,
    /// bf16 or int8 where they are faster.
    #[default]
    Fast,
}

/// Engine options.
#[derive(Clone, Debug, clap::Args)]
pub struct EngineOptions {
    /// Device to run the model on: `cpu`, `cuda:N`, `cuda` for the GPU of the launcher's local rank, or `auto`
    /// for that GPU if one is usable.
    #[arg(long, env = "DISTKV_DEVICE", default_value_t, display_order = 6, help_heading = "Computing")]
    pub device: DeviceName,
    /// Number of CPU compute threads [default: this process's share of the cores].
    #[arg(long, env = "DISTKV_THREADS", help_heading = "Computing")]
    pub threads: Option<usize>,
    /// Do not pin threads to cores.
    ///
    /// Under a launcher, threads are never pinned to single cores, and this option only stops CPU ranks from binding
    /// themselves to NUMA nodes.
    #[arg(long, env = "DISTKV_NO_PIN", help_heading = "Computing")]
    pub no_pin: bool,
    /// Precision of activations in matrix multiplications.
    #[arg(long, env = "DISTKV_MATH", value_enum, default_value_t, help_heading = "Computing")]
    pub math: MathArg,
    /// Make a request's logits bitwise identical regardless of batching and prefix caching. The node then borrows no
    /// KV memory. Slower; supported on CPUs and Hopper GPUs.
    #[arg(long, env = "DISTKV_BATCH_INVARIANT", help_heading = "Computing")]
    pub batch_invariant: bool,
    #[command(flatten)]
    gpu: GpuOptions,
    /// Split a step that waits for creditors in two, and compute one half while the other waits; `auto`: wherever that is
    /// predicted to be faster [default: auto].
    #[arg(long, env = "DISTKV_SPLIT_STEPS", value_name = "never|auto|always", help_heading = "Computing")]
    pub split_steps: Option<SplitSteps>,
    /// KV cache data type. On a GPU, bf16 or f16 is also the compute and weight type; other weights are converted while
    /// loading.
    #[arg(long, env = "DISTKV_KV_DTYPE", value_enum, default_value_t, help_heading = "Memory")]
    pub kv_dtype: KvDtypeArg,
    /// With --kv-dtype fp8, ignore the KV cache scales that a checkpoint was calibrated with.
    #[arg(long, env = "DISTKV_NO_KV_SCALES", hide_short_help = true, help_heading = "Memory")]
    pub no_kv_scales: bool,
    /// What sliding-window layers do with KV that has left their window [default: release on CPUs, keep on GPUs].
    #[arg(long, env = "DISTKV_SLIDING_WINDOW_KV", value_enum, help_heading = "Memory")]
    pub sliding_window_kv: Option<SlidingWindowKv>,
    /// KV cache block (rBlock) size in tokens, a multiple of 16 up to 256.
    #[arg(long, env = "DISTKV_BLOCK_TOKENS", default_value_t = DEFAULT_BLOCK_TOKENS, value_parser = block_tokens)]
    #[arg(help_heading = "Memory")]
    pub block_tokens: usize,
    /// Maximum context length in tokens, prompt plus output; 0 or unset uses the model's own limit.
    ///
    /// A value above the model's limit is refused, or lowered to that limit for an encoder.
    #[arg(long, env = "DISTKV_MAX_MODEL_LEN", short = 'c', visible_alias = "ctx-size", display_order = 7)]
    pub max_model_len: Option<usize>,
    /// Maximum prompt tokens per step (chunked prefill); if given, steps are not limited by time [default: 256 on CPU,
    /// 4096 on GPU].
    ///
    /// The highest value is 32768. With --max-inter-token-ms, both limits apply. An encoder's default is 1024 on a CPU
    /// and 8192 on a GPU.
    #[arg(long, env = "DISTKV_CHUNK_TOKENS", value_parser = clap::value_parser!(u32).range(1..=MAX_CHUNK_TOKENS as i64))]
    #[arg(help_heading = "Computing")]
    pub chunk_tokens: Option<u32>,
    /// Target inter-token latency in milliseconds: while requests are decoding, prefill chunks shrink to meet it; 0
    /// sets none [default: 20, or as long as efficient steps need].
    ///
    /// A chunk keeps at least 4 tokens on a CPU, and 32 on a GPU (64 with experts). `distkv batch` and Python's `LLM`
    /// have no target by default.
    #[arg(long, env = "DISTKV_MAX_INTER_TOKEN_MS", value_parser = clap::value_parser!(u32).range(..=60000))]
    #[arg(help_heading = "Computing")]
    pub max_inter_token_ms: Option<u32>,
    /// Maximum number of sequences per step [default: 64 on CPU, 256 on GPU].
    ///
    /// Each choice of a request is one sequence, and the highest value is 4096. An encoder's default is 256 inputs on a
    /// CPU and 1024 on a GPU.
    #[arg(long, env = "DISTKV_MAX_SEQUENCES", value_parser = clap::value_parser!(u32).range(1..=MAX_SEQUENCES as i64))]
    #[arg(visible_alias = "max-num-seqs", display_order = 8)]
    pub max_sequences: Option<u32>,
    /// Number of nodes that store each borrowed KV block, 1 or 2. With 2, losing one needs no recomputation.
    #[arg(long, env = "DISTKV_KV_REPLICAS", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    #[arg(help_heading = "Memory")]
    pub kv_replicas: u8,
    /// Maximum KV cache tokens migrated between nodes per step for rebalancing; the node moves fewer unless that pays.
    /// 0 disables planned migration.
    #[arg(long, env = "DISTKV_MOVE_TOKENS", default_value_t = DEFAULT_MOVE_TOKENS)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=4096), help_heading = "Memory")]
    pub move_tokens: u32,
    /// Keep the MoE expert weights of the first LAYERS layers, or `all`, in host memory, for models larger than the
    /// GPU.
    #[arg(long, env = "DISTKV_HOST_EXPERTS", value_name = "LAYERS", value_parser = layers, default_value = "0")]
    #[arg(visible_alias = "n-cpu-moe", help_heading = "Memory")]
    pub host_experts: usize,
    /// Keep all MoE expert weights in host memory; same as `--host-experts all`.
    #[arg(long, conflicts_with = "host_experts", help_heading = "Memory")]
    pub cpu_moe: bool,
    /// Let idle nodes of the same model compute prompts of at least this many tokens together; `auto`: wherever that is
    /// predicted to be faster; 0: never [default: auto].
    #[arg(long, env = "DISTKV_SHARE_PROMPTS", value_name = "TOKENS|auto", help_heading = "Requests")]
    pub share_prompts: Option<SharePrompts>,
    /// Maximum number of queued requests; further requests get HTTP 429, unless their API key has less than an equal
    /// share of the queue.
    #[arg(long, env = "DISTKV_MAX_WAITING", default_value_t = 1024, help_heading = "Requests")]
    pub max_waiting: usize,
    #[command(flatten)]
    pub speculation: SpeculationOptions,
}

pub fn block_tokens(text: &str) -> Result<usize, String> {
    let tokens: usize = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    if (16..=256).contains(&tokens) && tokens.is_multiple_of(16) {
        Ok(tokens)
    } else {
        Err("must be a multiple of 16 from 16 to 256".into())
    }
}

fn layers(text: &str) -> Result<usize, String> {
    if text == "all" { Ok(usize::MAX) } else { text.parse().map_err(|_| "must be a number of layers, or `all`".into()) }
}

impl EngineOptions {
    /// Number of layers whose MoE expert weights stay in host memory.
    pub fn layers_on_host(&self) -> usize {
        if self.cpu_moe { usize::MAX } else { self.host_experts }
    }

    fn host_experts(&self, model: &ModelConfig) -> usize {
        let layers = self.layers_on_host();
        if layers > 0 && model.mixture.is_none() {
            tracing::warn!("this model has no MoE experts to keep in host memory");
        }
        layers
    }

    /// Number of compute threads, assuming that this process has the host to itself.
    pub fn threads(&self) -> usize {
        self.threads.unwrap_or_else(|| host::cores(None, 1))
    }

    /// Effective maximum context length, in tokens.
    pub fn max_model_len(&self, model: &ModelConfig) -> usize {
        self.max_model_len.filter(|len| *len > 0).unwrap_or(model.max_positions)
    }

    /// The same, but never more than an encoder takes, so that it can share the option with a model that generates.
    pub fn max_len(&self, files: &ModelFiles) -> usize {
        let tokens = self.max_model_len(&files.config);
        let trained = files.embedding.as_ref().and_then(|embedding| embedding.max_tokens).unwrap_or(usize::MAX);
        if files.encoder.is_some() { tokens.min(files.config.max_positions).min(trained) } else { tokens }
    }

    /// The limits of an encoder's steps.
    pub fn encoder_limits(&self) -> EncoderLimits {
        let defaults = if self.device == DeviceName::Cpu { EncoderLimits::CPU } else { EncoderLimits::GPU };
        EncoderLimits {
            rows: self.chunk_tokens.map_or(defaults.rows, |tokens| tokens as usize),
            inputs: self.max_sequences.map_or(defaults.inputs, |inputs| inputs as usize),
            longest_step: self.max_inter_token().or(defaults.longest_step).filter(|limit| !limit.is_zero()),
        }
    }

    fn max_inter_token(&self) -> Option<Duration> {
        self.max_inter_token_ms.map(|ms| Duration::from_millis(ms.into()))
    }

    /// Maximum number of sequences per step.
    pub fn max_sequences(&self) -> usize {
        self.max_sequences.map_or(self.default_schedule().max_sequences, |sequences| sequences as usize)
    }

    fn default_schedule(&self) -> SchedulerConfig {
        if self.device == DeviceName::Cpu { SchedulerConfig::CPU } else { SchedulerConfig::GPU }
    }

    /// Scheduler limits for this device. `weights` is the type of the dense layers; `experts` is true for MoE models.
    pub fn schedule(&self, weights: Option<DType>, experts: bool) -> SchedulerConfig {
        let defaults = self.default_schedule();
        let defaults = if experts { defaults.with_experts(self.device != DeviceName::Cpu) } else { defaults };
        let plain = matches!(weights, Some(DType::Bf16 | DType::F16 | DType::F32));
        let light_rows = defaults.light_rows.filter(|_| plain);
        let chunk_rows = self.chunk_tokens.map_or(defaults.chunk_rows, |tokens| tokens as usize);
        let max_sequences = self.max_sequences();
        let max_logits = max_sequences.max(1 + self.speculation.config().tokens);
        SchedulerConfig {
            max_rows: chunk_rows + max_logits,
            chunk_rows,
            free_rows: defaults.free_rows,
            light_rows,
            step_time: defaults.step_time.overridden(self.max_inter_token(), self.chunk_tokens.is_some()),
            max_logits,
            scores_on_device: defaults.scores_on_device,
            max_sequences,
            replicas: self.kv_replicas as usize,
            move_blocks: (self.move_tokens as usize).div_ceil(self.block_tokens),
            share_prompts: self.share_prompts.unwrap_or(defaults.share_prompts),
            split_steps: self.split_steps.unwrap_or(defaults.split_steps),
        }
    }

    fn gpu_request(&self) -> qualify::FeatureRequest {
        let shares_prompts = self.share_prompts.map(|mode| mode != SharePrompts::Off);
        self.gpu.request(&[
            (Feature::Speculation, self.speculation.choice()),
            (Feature::SplitSteps, self.split_steps.map(|mode| mode != SplitSteps::Never)),
            (Feature::SharedPrompts, shares_prompts),
            (Feature::Copies, shares_prompts.filter(|shares| *shares)),
        ])
    }

    /// Applies `--sliding-window-kv`. The default is part of the model fingerprint, so disk caches depend on it.
    pub fn with_kv_layout(&self, config: &ModelConfig) -> ModelConfig {
        let keeps = self.sliding_window_kv.map_or(self.device != DeviceName::Cpu, |kv| kv == SlidingWindowKv::Keep);
        let mut config = config.clone();
        config.extras.keeps_all_kv = keeps && !config.windows.is_empty();
        config
    }

    /// Size of a pool for `tokens` tokens of this model.
    pub fn kv_bytes(&self, config: &ModelConfig, tokens: usize) -> usize {
        self.with_kv_layout(config).kv_bytes(tokens, self.block_tokens, self.kv_dtype.into())
    }

    /// Fails if the options do not suit the model.
    pub fn check(&self, files: &ModelFiles) -> anyhow::Result<()> {
        let tokens = self.max_len(files);
        let limit = files.config.max_positions;
        if tokens > limit {
            bail!("--max-model-len {tokens} exceeds the model's maximum context length of {limit} tokens");
        }
        self.speculation.check_head(files)
    }

    /// Combines these options with a model's files into the parameters of an engine node.
    pub fn model_parts(
        &self,
        files: &ModelFiles,
        kv_bytes: Option<usize>,
        threads: usize,
    ) -> anyhow::Result<ModelParts> {
        let max_model_len = self.max_len(files);
        self.check(files)?;
        let weights = files.weights.get(Param::Layer(0, LayerParam::Down)).map(|tensor| tensor.dtype);
        let mut schedule = self.schedule(weights, files.config.mixture.is_some());
        if let proposed @ 1.. = self.speculation.config().tokens
            && files.config.has_state()
        {
            schedule = schedule.with_room_for_replay(proposed);
        }
        // With a head, even a full batch has a row for a draft of each sequence.
        let schedule = schedule.with_more_logits(if files.config.has_head() { schedule.max_sequences } else { 0 });
        let mut config = self.with_kv_layout(&files.config).with_max_len(max_model_len);
        if KvDtype::from(self.kv_dtype) == KvDtype::Fp8 && !self.no_kv_scales && files.encoder.is_none() {
            config.kv_scales = kv_scales::read(&config, &*files.weights).map_err(|reason| {
                anyhow::anyhow!(
                    "--kv-dtype fp8 cannot use the checkpoint's KV scales, because {reason}; choose another type, or \
                     accept clamped keys and values with --no-kv-scales"
                )
            })?;
        }
        let of_draft = Self {
            max_model_len: None,
            host_experts: 0,
            cpu_moe: false,
            gpu: self.gpu.of_draft(),
            speculation: SpeculationOptions::default(),
            ..self.clone()
        };
        let draft =
            self.speculation.open_draft(files)?.map(|draft| of_draft.model_parts(&draft, None, threads)).transpose()?;
        // Only a CPU gives verified rows the bits of a plain step.
        let fixed_costs =
            (self.device != DeviceName::Cpu).then(|| FixedCosts::new(&config, draft.as_ref().map(|it| &it.config)));
        let total = files.weights.total_bytes();
        let bar = ProgressBar::new(total);
        bar.set_style(progress_style("loading weights {bar:30} {bytes}/{total_bytes} {bytes_per_sec}"));
        Ok(ModelParts {
            config,
            weights: Arc::clone(&files.weights),
            chunk_source: None,
            kv_dtype: self.kv_dtype.into(),
            block_tokens: self.block_tokens,
            token_ranks: 1,
            device: self.device,
            memory: MemorySettings { kv_bytes, host_experts: self.host_experts(&files.config), ..Default::default() },
            threads,
            shares_device: false,
            math: match self.math {
                MathArg::Exact => Math::Exact,
                MathArg::Fast => Math::Fast,
            },
            batch_invariant: self.batch_invariant,
            gpu: GpuSettings {
                captures_graphs: true,
                lending: self.gpu.lending(),
                ..GpuSettings::new(self.gpu_request())
            },
            schedule,
            max_model_len,
            speculation: SpeculationConfig { fixed_costs, ..self.speculation.config() },
            draft: draft.map(Box::new),
            encoder: files.encoder.clone().map(|model| EncoderParts { model, limits: self.encoder_limits() }),
            score_head: files.score_head.clone(),
            vision: files.vision.clone(),
            updates: None,
            max_waiting: self.max_waiting,
            tap: None,
            draft_tap: None,
            progress: Box::new(move |done| {
                bar.set_position(done);
                if done >= total {
                    bar.finish_and_clear();
                }
            }),
        })
    }
}

/// Cluster and network options.
#[derive(Clone, Debug, clap::Args)]
pub struct FabricOptions {
    /// Cluster name; nodes with a different name are ignored.
    #[arg(long, env = "DISTKV_CLUSTER", default_value = "default", help_heading = "Cluster")]
    pub cluster: String,
    /// File containing the cluster key, any secret of at least 16 bytes (`distkv keygen` creates one); nodes with a
    /// different key are ignored. The default file is created if it is missing [default: ~/.config/distkv/cluster.key].
    ///
    /// Without a writable home directory, a node that is alone takes a random key, and one that needs peers does not
    /// start.
    #[arg(long, env = "DISTKV_CLUSTER_KEY_FILE", help_heading = "Cluster")]
    pub cluster_key_file: Option<PathBuf>,
    /// Disable encryption and authentication of connections between nodes; for trusted networks only. Must be the same
    /// on all nodes.
    #[arg(long, env = "DISTKV_INSECURE_FABRIC", help_heading = "Cluster")]
    pub insecure_fabric: bool,
    /// Transport between nodes.
    #[arg(long, env = "DISTKV_FABRIC", value_enum, default_value_t, help_heading = "Cluster")]
    pub fabric: FabricChoice,
    /// TCP and UDP port range for traffic between nodes, e.g. 7946-7999 to match a firewall; used wherever no port is
    /// set explicitly [default: any free port].
    #[arg(long, env = "DISTKV_FABRIC_PORTS", help_heading = "Cluster")]
    pub fabric_ports: Option<Ports>,
    /// Fail at startup if RDMA is unavailable.
    ///
    /// The ranks of an instance must also reach each other over RDMA. A lender that RDMA does not reach is still used
    /// over TCP, with a warning.
    #[arg(long, env = "DISTKV_REQUIRE_RDMA", help_heading = "RDMA")]
    pub require_rdma: bool,
    #[command(flatten)]
    pub rdma: RdmaOptions,
    /// Timeout in milliseconds for a remote attention reply, after which the lending node counts as lost.
    #[arg(long, env = "DISTKV_EXCHANGE_DEADLINE_MS", default_value_t = 5000, help_heading = "Cluster")]
    pub exchange_deadline_ms: u64,
    /// Idle timeout in milliseconds for the control connection to a lending node.
    #[arg(long, env = "DISTKV_LOST_AFTER_MS", default_value_t = 2000, help_heading = "Cluster")]
    pub lost_after_ms: u64,
    /// Time in milliseconds that an unresponsive node has to reply before it is declared dead.
    #[arg(long, env = "DISTKV_SUSPICION_MS", default_value_t = 1000, help_heading = "Cluster")]
    #[arg(value_parser = clap::value_parser!(u64).range(500..=600_000))]
    pub suspicion_ms: u64,
    /// The process and its children form a cluster that nobody can join.
    #[arg(skip)]
    pub is_private: bool,
}

impl Default for FabricOptions {
    fn default() -> Self {
        Self {
            cluster: "default".into(),
            cluster_key_file: None,
            insecure_fabric: false,
            fabric: FabricChoice::default(),
            fabric_ports: None,
            require_rdma: false,
            rdma: RdmaOptions::default(),
            exchange_deadline_ms: 5000,
            lost_after_ms: 2000,
            suspicion_ms: 1000,
            is_private: false,
        }
    }
}

impl FabricOptions {
    pub fn key(&self) -> anyhow::Result<ClusterKey> {
        ClusterKey::find(self.cluster_key_file.as_deref(), self.is_private)
    }

    /// Builds a node configuration; the caller fills in rank, join and HTTP addresses.
    pub fn node(
        &self,
        fabric_listen: SocketAddr,
        lend: f64,
        creditor_threads: usize,
        pin: bool,
    ) -> anyhow::Result<NodeConfig> {
        let key = self.key()?;
        let cluster = self.cluster.clone();
        Ok(NodeConfig {
            trust: Trust { cluster, key: key.secret, key_advice: key.advice(), insecure_fabric: self.insecure_fabric },
            rdma: self.rdma.config()?,
            ofi: self.rdma.ofi(),
            require_rdma: self.require_rdma || self.rdma.require_gpudirect,
            ports: self.fabric_ports,
            fabric: self.fabric,
            lend,
            creditor_threads,
            pin,
            tuning: Tuning {
                deadline: Duration::from_millis(self.exchange_deadline_ms),
                lost_after: Duration::from_millis(self.lost_after_ms),
                suspicion: Duration::from_millis(self.suspicion_ms),
                ..Tuning::default()
            },
            ..NodeConfig::new(self.cluster.clone(), fabric_listen)
        })
    }
}

/// RDMA device selection and settings.
#[derive(Clone, Debug, clap::Args)]
pub struct RdmaOptions {
    /// RDMA devices to use, e.g. `mlx5_0`, or `mlx5_0:1` for one port [default: NCCL_IB_HCA, or any].
    ///
    /// NCCL_IB_HCA may have NCCL's prefixes `^` and `=`.
    #[arg(long, env = "DISTKV_VERBS_DEVICES", value_delimiter = ',', help_heading = "RDMA")]
    pub verbs_devices: Vec<String>,
    /// Number of RDMA ports to open at the start. Cached KV is loaded over all, and over any others on the GPU's PCI
    /// switch. Further ports are opened when a peer is on another rail or a port fails.
    #[arg(long, env = "DISTKV_RAILS", default_value_t = 1, help_heading = "RDMA")]
    pub rails: usize,
    /// Prefer RDMA ports close to this PCI address or NUMA node (`node:N`); `serve` defaults to the model's GPU. Under
    /// a launcher, the ranks of a host spread over equally good ports.
    #[arg(long, env = "DISTKV_NEAR", value_parser = near, help_heading = "RDMA")]
    pub near: Option<Near>,
    /// GID index to use [default: NCCL_IB_GID_INDEX, or automatic, preferring RoCE v2 over IPv4].
    ///
    /// As in NCCL, NCCL_IB_GID_INDEX applies only to RoCE ports.
    #[arg(long, env = "DISTKV_VERBS_GID_INDEX", help_heading = "RDMA")]
    pub verbs_gid_index: Option<u8>,
    /// P_Key of the InfiniBand partition, e.g. `0x8001` [default: the first in each port's table].
    #[arg(long, env = "DISTKV_VERBS_PKEY", value_name = "P_KEY", help_heading = "RDMA")]
    pub verbs_pkey: Option<Pkey>,
    /// IP traffic class of RDMA packets; on RoCE its upper six bits are the DSCP [default: NCCL_IB_TC, or 0].
    #[arg(long, env = "DISTKV_VERBS_TRAFFIC_CLASS", help_heading = "RDMA")]
    pub verbs_traffic_class: Option<u8>,
    /// InfiniBand service level, 0 to 15 [default: NCCL_IB_SL, or 0].
    #[arg(long, env = "DISTKV_VERBS_SERVICE_LEVEL", help_heading = "RDMA")]
    pub verbs_service_level: Option<u8>,
    /// Retransmission timeout of a queue pair, 4.096 µs × 2^N; raise it on large or congested fabrics.
    ///
    /// 14 means 67 ms. NCCL uses 20.
    #[arg(long, env = "DISTKV_VERBS_TIMEOUT", value_name = "N", help_heading = "RDMA")]
    #[arg(default_value_t = VerbsConfig::default().timeout)]
    pub verbs_timeout: u8,
    /// libfabric provider, e.g. `cxi` or `efa` [default: automatic].
    #[arg(long, env = "DISTKV_OFI_PROVIDER", value_name = "NAME", help_heading = "RDMA")]
    pub ofi_provider: Option<String>,
    /// libfabric domains (network interfaces) to choose from, e.g. `cxi0,cxi1` [default: any].
    #[arg(long, env = "DISTKV_OFI_DOMAINS", value_name = "NAMES", value_delimiter = ',', help_heading = "RDMA")]
    pub ofi_domains: Vec<String>,
    /// Fail at startup unless GPUDirect RDMA works, i.e. the NIC reaches GPU memory without a host copy.
    #[arg(long, env = "DISTKV_REQUIRE_GPUDIRECT", help_heading = "RDMA")]
    pub require_gpudirect: bool,
    /// Greatest distance between NIC and GPU at which GPUDirect RDMA is used: `switch` (a common PCI switch), `numa` or
    /// `any` [default: switch; numa on aarch64; any with --require-gpudirect].
    #[arg(long, env = "DISTKV_GPUDIRECT_LEVEL", value_name = "LEVEL", help_heading = "RDMA")]
    pub gpudirect_level: Option<GpuDirectLevel>,
}

impl Default for RdmaOptions {
    fn default() -> Self {
        Self {
            verbs_devices: Vec::new(),
            rails: 1,
            near: None,
            verbs_gid_index: None,
            verbs_pkey: None,
            verbs_traffic_class: None,
            verbs_service_level: None,
            verbs_timeout: VerbsConfig::default().timeout,
            ofi_provider: None,
            ofi_domains: Vec::new(),
            require_gpudirect: false,
            gpudirect_level: None,
        }
    }
}

impl RdmaOptions {
    /// The verbs configuration for this process, taking its local rank from the launcher's environment.
    pub fn config(&self) -> anyhow::Result<VerbsConfig> {
        static ANNOUNCED: std::sync::Once = std::sync::Once::new();
        let rank = crate::rank()?;
        let site = self.site_defaults(|name| std::env::var(name).ok());
        // The ranks of a job have the same environment, so one speaks for them.
        if rank.as_ref().is_none_or(|rank| rank.rank == 0) {
            ANNOUNCED.call_once(|| announce(&site));
        }
        self.config_of(rank.as_ref(), site)
    }

    /// NCCL's variables, except those that an option overrides.
    fn site_defaults(&self, variable: impl Fn(&str) -> Option<String>) -> SiteDefaults {
        let site = SiteDefaults::read(variable);
        SiteDefaults {
            devices: site.devices.filter(|_| self.verbs_devices.is_empty()),
            gid_index: site.gid_index.filter(|_| self.verbs_gid_index.is_none()),
            traffic_class: site.traffic_class.filter(|_| self.verbs_traffic_class.is_none()),
            service_level: site.service_level.filter(|_| self.verbs_service_level.is_none()),
            ..site
        }
    }

    /// The libfabric provider and domain selection.
    pub fn ofi(&self) -> ofi::Selection {
        ofi::Selection { provider: self.ofi_provider.clone(), domains: self.ofi_domains.clone() }
    }

    fn config_of(&self, rank: Option<&Rank>, site: SiteDefaults) -> anyhow::Result<VerbsConfig> {
        let default_level = if self.require_gpudirect { GpuDirectLevel::Any } else { GpuDirectLevel::default() };
        let config = VerbsConfig {
            devices: self.verbs_devices.clone(),
            site_devices: site.devices,
            max_rails: self.rails,
            near: self.near.clone().unwrap_or_default(),
            local_rank: rank.map_or(0, |rank| rank.local_rank),
            gid_index: self.verbs_gid_index,
            site_gid_index: site.gid_index,
            pkey: self.verbs_pkey,
            traffic_class: self.verbs_traffic_class.or(site.traffic_class).unwrap_or(0),
            service_level: self.verbs_service_level.or(site.service_level).unwrap_or(0),
            timeout: self.verbs_timeout,
            require_gpu_direct: self.require_gpudirect,
            gpu_direct_level: self.gpudirect_level.unwrap_or(default_level),
            ..VerbsConfig::default().sized_for(rank.map_or(1, |rank| rank.size as usize))
        };
        config.check()?;
        Ok(config)
    }
}

fn announce(site: &SiteDefaults) {
    let taken = site.to_string();
    if !taken.is_empty() {
        status_line(format_args!("RDMA takes its defaults from {taken}; the --verbs options override them"));
    }
    site.ignored.iter().for_each(|setting| tracing::warn!("{setting} is not valid, and is ignored"));
}

fn near(text: &str) -> Result<Near, String> {
    match text.strip_prefix("node:") {
        Some(node) => node.parse().map(Near::Node).map_err(|_| format!("{node} is not a NUMA node number")),
        None if text.contains(':') => Ok(Near::Pci(text.to_string())),
        None => Err("the value is neither a PCI address (0000:17:00.0) nor node:N".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_dense_weights_on_a_gpu_take_light_steps() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            engine: EngineOptions,
        }
        let light = |device, weights, experts| {
            let line: Line = clap::Parser::parse_from(["distkv", "--device", device]);
            line.engine.schedule(Some(weights), experts).light_rows
        };
        assert_eq!(light("cuda:0", DType::Bf16, false), Some(128));
        assert_eq!(light("cuda:0", DType::Bf16, true), None);
        assert_eq!(light("cuda:0", DType::Q4_0, false), None);
        assert_eq!(light("cpu", DType::Bf16, false), None);
    }

    #[test]
    fn local_rank_reaches_the_rail_selection() {
        let rank = |local_rank| Rank { rank: 9, size: 16, local_rank, local_size: 8, master: None, job: None };
        let asked =
            |rank: Option<&Rank>| RdmaOptions::default().config_of(rank, SiteDefaults::default()).unwrap().local_rank;
        assert_eq!((asked(None), asked(Some(&rank(1))), asked(Some(&rank(7)))), (0, 1, 7));
    }

    #[test]
    fn the_limit_of_connections_grows_with_the_job() {
        let limit = |size| {
            let rank = Rank { rank: 0, size, local_rank: 0, local_size: 8, master: None, job: None };
            RdmaOptions::default().config_of(Some(&rank), SiteDefaults::default()).unwrap().max_connections
        };
        assert_eq!([8, 400].map(limit), [256, 800]);
    }

    #[test]
    fn options_override_the_variables_of_nccl() {
        use distkv_fabric::verbs::device::LinkLayer;
        let variable = |name: &str| Some(if name == "NCCL_IB_HCA" { "mlx5" } else { "3" }.to_string());
        let settings = |options: RdmaOptions| {
            let config = options.config_of(None, options.site_defaults(variable)).unwrap();
            let gid_indices = [LinkLayer::Ethernet, LinkLayer::InfiniBand].map(|link| config.gid_index_for(link));
            (config.site_devices.is_some(), gid_indices, config.traffic_class, config.service_level)
        };
        assert_eq!(settings(RdmaOptions::default()), (true, [Some(3), None], 3, 3));
        let options = RdmaOptions {
            verbs_devices: vec!["irdma0".into()],
            verbs_gid_index: Some(1),
            verbs_traffic_class: Some(0),
            verbs_service_level: Some(0),
            ..RdmaOptions::default()
        };
        assert_eq!(settings(options), (false, [Some(1); 2], 0, 0));
    }
}
