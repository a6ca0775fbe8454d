//! Options that several subcommands share.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::ValueEnum;
use distkv_fabric::ofi;
use distkv_fabric::verbs::device::{Near, Pkey, VerbsConfig};
use indicatif::{ProgressBar, ProgressStyle};

use crate::device::cpu::Math;
use crate::device::tensor::DType;
use crate::kv::rblock::{DEFAULT_BLOCK_TOKENS, KvDtype};
use crate::model::config::ModelConfig;
use crate::model::load::ModelFiles;
use crate::model::weights::{LayerParam, Param};
use crate::node::device::DeviceName;
use crate::node::host;
use crate::node::rank::{self, Rank};
use crate::node::transports::{FabricChoice, Ports};
use crate::node::{ModelParts, NodeConfig, Tuning};
use crate::schedule::scheduler::SchedulerConfig;

/// A number of bytes: `8GiB`, `512MiB`, `1.5G`, `4096`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bytes(pub usize);

impl std::str::FromStr for Bytes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unit_at = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = text.split_at(unit_at);
        let number: f64 = number.parse().map_err(|_| format!("`{text}` does not begin with a number"))?;
        let factor: f64 = match unit.trim() {
            "" | "B" => 1.0,
            "K" | "KB" => 1e3,
            "M" | "MB" => 1e6,
            "G" | "GB" => 1e9,
            "T" | "TB" => 1e12,
            "Ki" | "KiB" => 1024.0,
            "Mi" | "MiB" => 1024.0 * 1024.0,
            "Gi" | "GiB" => 1024.0 * 1024.0 * 1024.0,
            "Ti" | "TiB" => 1024.0 * 1024.0 * 1024.0 * 1024.0,
            unit => return Err(format!("`{unit}` is no unit of bytes; use KiB, MiB, GiB or TiB")),
        };
        Ok(Self((number * factor) as usize))
    }
}

impl std::fmt::Display for Bytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const UNITS: [&str; 4] = ["B", "KiB", "MiB", "GiB"];
        let (mut value, mut unit) = (self.0 as f64, 0);
        while value >= 1024.0 && unit + 1 < UNITS.len() {
            value /= 1024.0;
            unit += 1;
        }
        if unit == 0 { write!(f, "{} B", self.0) } else { write!(f, "{value:.1} {}", UNITS[unit]) }
    }
}

/// Element type of keys and values.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum KvDtypeArg {
    /// bfloat16.
    #[default]
    Bf16,
    /// IEEE half precision.
    F16,
    /// IEEE single precision.
    F32,
    /// 8-bit float (E4M3): half of bf16's memory, less precise.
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

/// Precision of activations inside matrix products.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum MathArg {
    /// f32 throughout.
    Exact,
    /// bf16 or int8 where they are faster.
    #[default]
    Fast,
}

/// How a model runs.
#[derive(Clone, Debug, clap::Args)]
pub struct EngineOptions {
    /// Device of the model: `cpu`, a GPU, `cuda:0`, or `cuda`: under a launcher that of the local rank.
    #[arg(long, env = "DISTKV_DEVICE", default_value_t, display_order = 6)]
    pub device: DeviceName,
    /// Device threads; by default this process's share of the cores.
    #[arg(long, env = "DISTKV_THREADS", help_heading = "Computing")]
    pub threads: Option<usize>,
    /// Let the system move threads between cores.
    #[arg(long, env = "DISTKV_NO_PIN", help_heading = "Computing")]
    pub no_pin: bool,
    /// Precision of activations inside matrix products.
    #[arg(long, env = "DISTKV_MATH", value_enum, default_value_t, help_heading = "Computing")]
    pub math: MathArg,
    /// Give a request the same logits, to the last bit, whatever else runs or is cached, as long as its keys
    /// stay with its device. Slower; on CPUs and Hopper GPUs.
    #[arg(long, env = "DISTKV_BATCH_INVARIANT", help_heading = "Computing")]
    pub batch_invariant: bool,
    /// Element type of keys and values. A GPU computes in it, and keeps its weights
    /// in it: bf16 or f16; files of another type are converted as they are loaded.
    #[arg(long, env = "DISTKV_KV_DTYPE", value_enum, default_value_t, help_heading = "Memory")]
    pub kv_dtype: KvDtypeArg,
    /// Tokens an rBlock, 16 to 256.
    #[arg(long, env = "DISTKV_BLOCK_TOKENS", default_value_t = DEFAULT_BLOCK_TOKENS, value_parser = block_tokens)]
    #[arg(help_heading = "Memory")]
    pub block_tokens: usize,
    /// Longest context in tokens, prompt and answer together; by default, and with 0, the model's own.
    #[arg(long, env = "DISTKV_MAX_MODEL_LEN", short = 'c', visible_alias = "ctx-size", display_order = 7)]
    pub max_model_len: Option<usize>,
    /// Most prompt tokens computed in one step: 256, on a GPU 4096, unless given.
    #[arg(long, env = "DISTKV_CHUNK_TOKENS", value_parser = clap::value_parser!(u32).range(1..=32768))]
    #[arg(help_heading = "Computing")]
    pub chunk_tokens: Option<u32>,
    /// While answers run, compute so little of prompts in a step that their next token comes within this time,
    /// milliseconds; at least 16 tokens. On CPUs 250 unless given.
    #[arg(long, env = "DISTKV_MAX_INTER_TOKEN_MS", value_parser = clap::value_parser!(u32).range(1..=60000))]
    #[arg(help_heading = "Computing")]
    pub max_inter_token_ms: Option<u32>,
    /// Most sequences in one step: 64, on a GPU 256, unless given.
    #[arg(long, env = "DISTKV_MAX_SEQUENCES", value_parser = clap::value_parser!(u32).range(1..=4096))]
    #[arg(visible_alias = "max-num-seqs", display_order = 8)]
    pub max_sequences: Option<u32>,
    /// Creditors that each lent rBlock is written to, 1 or 2. With 2 a creditor
    /// may be lost without anything being computed again.
    #[arg(long, env = "DISTKV_KV_REPLICAS", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    #[arg(help_heading = "Memory")]
    pub kv_replicas: u8,
    /// Most tokens of KV that planned moves take to creditors or home in one
    /// step; fewer where steps take longer for it. 0: nothing is moved by plan.
    #[arg(long, env = "DISTKV_MOVE_TOKENS", default_value_t = 64, value_parser = clap::value_parser!(u32).range(0..=4096))]
    #[arg(help_heading = "Memory")]
    pub move_tokens: u32,
    /// Layers, from the first on, whose experts a GPU reads from the host's memory, or `all`: for
    /// models that are larger than its own.
    #[arg(long, env = "DISTKV_HOST_EXPERTS", value_name = "LAYERS", value_parser = layers, default_value = "0")]
    #[arg(visible_alias = "n-cpu-moe", help_heading = "Memory")]
    pub host_experts: usize,
    /// The same of all layers, as llama.cpp has it.
    #[arg(long, conflicts_with = "host_experts", help_heading = "Memory")]
    pub cpu_moe: bool,
    /// Nodes on this host that have nothing to do help with prompts of at least this many tokens,
    /// and with their answers; 0: with none. On GPUs 65536 is a good choice.
    #[arg(long, env = "DISTKV_SHARE_PROMPTS", value_name = "TOKENS", default_value_t = 0, help_heading = "Requests")]
    pub share_prompts: usize,
    /// Most requests in the queue; more are answered 429.
    #[arg(long, env = "DISTKV_MAX_WAITING", default_value_t = 1024, help_heading = "Requests")]
    pub max_waiting: usize,
}

fn block_tokens(text: &str) -> Result<usize, String> {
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
    /// Layers of a model whose experts a GPU has in the host's memory.
    fn host_experts(&self, model: &ModelConfig) -> usize {
        let layers = if self.cpu_moe { usize::MAX } else { self.host_experts };
        if layers > 0 && model.mixture.is_none() {
            tracing::warn!("this model has no experts to keep in the host's memory");
        }
        layers
    }

    /// Device threads of a process that has this host to itself.
    pub fn threads(&self) -> usize {
        self.threads.unwrap_or_else(|| host::cores(None, 1))
    }

    /// Longest context of a model, in tokens.
    pub fn max_model_len(&self, model: &ModelConfig) -> usize {
        self.max_model_len.filter(|len| *len > 0).unwrap_or(model.max_positions)
    }

    /// Limits of a step, for a model with or without `experts` whose dense layers have such `weights`.
    fn schedule(&self, weights: Option<DType>, experts: bool) -> SchedulerConfig {
        let (chunk, sequences, free_rows, longest) = match self.device {
            // Of so many each row costs hardly more than of hundreds. A whole chunk takes most of a second on two
            // cores; shorter ones cost no throughput.
            DeviceName::Cpu => (256, 64, 32, Some(250)),
            // So many on an H200: 250 operations for each byte of the weights. Of a mixture more: each expert has
            // a few of them.
            DeviceName::Cuda(_) => (4096, 256, if experts { 512 } else { 256 }, None),
        };
        // On an H200 128 rows take 1.4 times as long as one. Not so with experts, or weights that are widened first.
        let plain = matches!(weights, Some(DType::Bf16 | DType::F16 | DType::F32)) && !experts;
        let light_rows = (plain && self.device != DeviceName::Cpu).then_some(128);
        let chunk_rows = self.chunk_tokens.unwrap_or(chunk) as usize;
        let max_sequences = self.max_sequences.unwrap_or(sequences) as usize;
        SchedulerConfig {
            max_rows: chunk_rows + max_sequences,
            chunk_rows,
            free_rows,
            light_rows,
            longest_step: self.max_inter_token_ms.or(longest).map(|ms| Duration::from_millis(ms.into())),
            max_logits: max_sequences,
            max_sequences,
            replicas: self.kv_replicas as usize,
            move_blocks: (self.move_tokens as usize).div_ceil(self.block_tokens),
            share_prompts: self.share_prompts,
        }
    }

    /// What a node is told of a model.
    pub fn model_parts(
        &self,
        files: &ModelFiles,
        kv_bytes: Option<usize>,
        threads: usize,
    ) -> anyhow::Result<ModelParts> {
        let max_model_len = self.max_model_len(&files.config);
        if max_model_len > files.config.max_positions {
            bail!(
                "--max-model-len {max_model_len} is over what the model was made for, {} tokens",
                files.config.max_positions
            );
        }
        let weights = files.weights.get(Param::Layer(0, LayerParam::Down)).map(|tensor| tensor.dtype);
        let schedule = self.schedule(weights, files.config.mixture.is_some());
        let bar = progress_bar(files.weights.total_bytes());
        let total = files.weights.total_bytes();
        Ok(ModelParts {
            config: files.config.within(max_model_len),
            weights: Arc::clone(&files.weights),
            kv_dtype: self.kv_dtype.into(),
            block_tokens: self.block_tokens,
            device: self.device,
            host_experts: self.host_experts(&files.config),
            kv_bytes,
            spare_bytes: 0,
            threads,
            math: match self.math {
                MathArg::Exact => Math::Exact,
                MathArg::Fast => Math::Fast,
            },
            batch_invariant: self.batch_invariant,
            schedule,
            max_model_len,
            max_waiting: self.max_waiting,
            tap: None,
            progress: Box::new(move |done| {
                bar.set_position(done);
                if done >= total {
                    bar.finish_and_clear();
                }
            }),
        })
    }
}

fn progress_bar(bytes: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("loading weights {bar:30} {bytes}/{total_bytes} {bytes_per_sec}");
    let bar = ProgressBar::new(bytes);
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// How a node takes part in a cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct FabricOptions {
    /// Name of the cluster; members of another are not heard.
    #[arg(long, env = "DISTKV_CLUSTER", default_value = "default", help_heading = "Cluster")]
    pub cluster: String,
    /// File with the cluster's key, any secret of 16 bytes or more: nodes with another are not heard.
    /// Without one, whoever knows the cluster's name can join.
    #[arg(long, env = "DISTKV_CLUSTER_KEY_FILE", help_heading = "Cluster")]
    pub cluster_key_file: Option<PathBuf>,
    /// Leave the connections between nodes in the clear and open to whoever reaches the fabric's port:
    /// trusted networks only. All nodes of a cluster have it or none.
    #[arg(long, env = "DISTKV_INSECURE_FABRIC", help_heading = "Cluster")]
    pub insecure_fabric: bool,
    /// Transport between nodes.
    #[arg(long, env = "DISTKV_FABRIC", value_enum, default_value_t, help_heading = "Cluster")]
    pub fabric: FabricChoice,
    /// Ports for everything between nodes that was given none, 7946-7999 say: those that a firewall
    /// lets through, for tcp and udp. By default any.
    #[arg(long, env = "DISTKV_FABRIC_PORTS", help_heading = "Cluster")]
    pub fabric_ports: Option<Ports>,
    /// Start only where RDMA can be used.
    #[arg(long, env = "DISTKV_REQUIRE_RDMA", help_heading = "RDMA")]
    pub require_rdma: bool,
    #[command(flatten)]
    /// RDMA ports.
    pub rdma: RdmaOptions,
    /// Longest wait for a creditor's answer before it counts as lost, milliseconds.
    #[arg(long, env = "DISTKV_EXCHANGE_DEADLINE_MS", default_value_t = 5000, help_heading = "Cluster")]
    pub exchange_deadline_ms: u64,
    /// A control connection to a creditor that is silent for this long is closed, milliseconds.
    #[arg(long, env = "DISTKV_LOST_AFTER_MS", default_value_t = 2000, help_heading = "Cluster")]
    pub lost_after_ms: u64,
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
        }
    }
}

impl FabricOptions {
    /// A node's configuration, before what is particular to it.
    pub fn node(
        &self,
        fabric_listen: SocketAddr,
        lend: f64,
        creditor_threads: usize,
        pin: bool,
    ) -> anyhow::Result<NodeConfig> {
        let key = self.cluster_key_file.as_deref().map(cluster_key).transpose()?;
        Ok(NodeConfig {
            cluster: self.cluster.clone(),
            key,
            insecure_fabric: self.insecure_fabric,
            rdma: self.rdma.config()?,
            ofi: self.rdma.ofi(),
            require_rdma: self.require_rdma || self.rdma.require_gpudirect,
            rank: 0,
            join: Vec::new(),
            job: None,
            fabric_listen,
            ports: self.fabric_ports,
            http: String::new(),
            peers: None,
            fabric: self.fabric,
            lend,
            creditor_threads,
            pin,
            tuning: Tuning {
                deadline: Duration::from_millis(self.exchange_deadline_ms),
                lost_after: Duration::from_millis(self.lost_after_ms),
                ..Tuning::default()
            },
        })
    }
}

/// Which RDMA ports are used, and how.
#[derive(Clone, Debug, clap::Args)]
pub struct RdmaOptions {
    /// RDMA devices to use, `mlx5_0` or `mlx5_0:1` for one port; any by default.
    #[arg(long, env = "DISTKV_VERBS_DEVICES", value_delimiter = ',', help_heading = "RDMA")]
    pub verbs_devices: Vec<String>,
    /// RDMA ports to use at most: a connection goes over one, and over the next when that has failed.
    #[arg(long, env = "DISTKV_RAILS", default_value_t = 1, help_heading = "RDMA")]
    pub rails: usize,
    /// Order RDMA ports by closeness to this: a PCI address (of a GPU, say) or `node:N`, a NUMA node; `serve` takes
    /// the GPU that its model runs on. Of ports as close and as fast, engines of one host that a launcher has
    /// started begin with different ones, by their rank on the host.
    #[arg(long, env = "DISTKV_NEAR", value_parser = near, help_heading = "RDMA")]
    pub near: Option<Near>,
    /// Index of the GID to use, where the automatic choice (RoCE v2 over IPv4 first) is not right.
    #[arg(long, env = "DISTKV_VERBS_GID_INDEX", help_heading = "RDMA")]
    pub verbs_gid_index: Option<u8>,
    /// P_Key of the partition to use, `0x8001`; by default the first of each port's table.
    #[arg(long, env = "DISTKV_VERBS_PKEY", value_name = "P_KEY", help_heading = "RDMA")]
    pub verbs_pkey: Option<Pkey>,
    /// IP traffic class of RDMA packets; on RoCE its upper six bits are the DSCP.
    #[arg(long, env = "DISTKV_VERBS_TRAFFIC_CLASS", default_value_t = 0, help_heading = "RDMA")]
    pub verbs_traffic_class: u8,
    /// InfiniBand service level, 0 to 15.
    #[arg(long, env = "DISTKV_VERBS_SERVICE_LEVEL", default_value_t = 0, help_heading = "RDMA")]
    pub verbs_service_level: u8,
    /// libfabric's provider to use, `cxi` or `efa`; by default one is chosen where there are no ports for verbs.
    #[arg(long, env = "DISTKV_OFI_PROVIDER", value_name = "NAME", help_heading = "RDMA")]
    pub ofi_provider: Option<String>,
    /// Its network interfaces to choose from, `cxi0,cxi1`; any by default.
    #[arg(long, env = "DISTKV_OFI_DOMAINS", value_name = "NAMES", value_delimiter = ',', help_heading = "RDMA")]
    pub ofi_domains: Vec<String>,
    /// Start only where RDMA can be used and reaches a GPU's memory without a copy through the host's.
    #[arg(long, env = "DISTKV_REQUIRE_GPUDIRECT", help_heading = "RDMA")]
    pub require_gpudirect: bool,
}

impl Default for RdmaOptions {
    fn default() -> Self {
        Self {
            verbs_devices: Vec::new(),
            rails: 1,
            near: None,
            verbs_gid_index: None,
            verbs_pkey: None,
            verbs_traffic_class: 0,
            verbs_service_level: 0,
            ofi_provider: None,
            ofi_domains: Vec::new(),
            require_gpudirect: false,
        }
    }
}

impl RdmaOptions {
    /// As the fabric takes them, in the process that a launcher may have started.
    pub fn config(&self) -> anyhow::Result<VerbsConfig> {
        let rank = rank::discover(|name| std::env::var(name).ok()).map_err(|e| anyhow!("rank environment: {e}"))?;
        self.config_of(rank.as_ref())
    }

    /// What of libfabric's is used.
    pub fn ofi(&self) -> ofi::Choice {
        ofi::Choice { provider: self.ofi_provider.clone(), domains: self.ofi_domains.clone() }
    }

    fn config_of(&self, rank: Option<&Rank>) -> anyhow::Result<VerbsConfig> {
        let config = VerbsConfig {
            devices: self.verbs_devices.clone(),
            max_rails: self.rails,
            near: self.near.clone().unwrap_or_default(),
            local_rank: rank.map_or(0, |rank| rank.local_rank),
            gid_index: self.verbs_gid_index,
            pkey: self.verbs_pkey,
            traffic_class: self.verbs_traffic_class,
            service_level: self.verbs_service_level,
            require_gpu_direct: self.require_gpudirect,
            ..VerbsConfig::default()
        };
        config.check()?;
        Ok(config)
    }
}

fn near(text: &str) -> Result<Near, String> {
    match text.strip_prefix("node:") {
        Some(node) => node.parse().map(Near::Node).map_err(|_| format!("{node} is no NUMA node's number")),
        None if text.contains(':') => Ok(Near::Pci(text.to_string())),
        None => Err("neither a PCI address (0000:17:00.0) nor node:N".into()),
    }
}

/// The key that a file's bytes give; a last line end does not count.
fn cluster_key(path: &Path) -> anyhow::Result<[u8; 32]> {
    let bytes = std::fs::read(path).with_context(|| format!("--cluster-key-file {}", path.display()))?;
    let secret = bytes.trim_ascii_end();
    if secret.len() < 16 {
        bail!(
            "--cluster-key-file {}: {} bytes are too short for a secret; write 16 or more, e.g. with: openssl rand -hex 32",
            path.display(),
            secret.len()
        );
    }
    Ok(blake3::derive_key("distkv cluster key v1", secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_read_with_every_unit() {
        let parse = |text: &str| text.parse::<Bytes>().map(|b| b.0);
        assert_eq!(parse("4096"), Ok(4096));
        assert_eq!(parse("8GiB"), Ok(8 << 30));
        assert_eq!(parse("1.5KiB"), Ok(1536));
        assert_eq!(parse("2M"), Ok(2_000_000));
        assert!(parse("8 parsecs").is_err_and(|e| e.contains("parsecs")));
        assert!(parse("GiB").is_err());
    }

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
    fn engines_of_one_host_ask_for_different_rails() {
        let rank = |local_rank| Rank { rank: 9, size: 16, local_rank, local_size: 8, master: None, job: None };
        let asked = |rank: Option<&Rank>| RdmaOptions::default().config_of(rank).unwrap().local_rank;
        assert_eq!((asked(None), asked(Some(&rank(1))), asked(Some(&rank(7)))), (0, 1, 7));
    }
}
