//! The memory plan that `distkv model inspect --gpu` prints, for a GPU that need not be present.

use anyhow::Context;
use distkv_engine::node::host::HostMemory;
use distkv_engine::node::memory_plan::{self, MemoryPlan, Needs, Peers};
use distkv_kv::rblock::{DEFAULT_BLOCK_TOKENS, KvDtype};
use distkv_model::load::ModelFiles;
use distkv_model::share::{Layout, Partition};
use distkv_schedule::interface::SchedulerConfig;
use distkv_support::Bytes;

/// The memory that CUDA reports for each GPU, in MiB. It differs a little between drivers.
const GPUS: [(&str, usize); 5] =
    [("h200", 143_000), ("h100", 81_000), ("a100", 81_000), ("a100-40gb", 40_400), ("l40s", 45_500)];

#[derive(Debug, clap::Args)]
pub struct PlanOptions {
    /// Also show how `distkv serve` would divide this GPU's memory: h200, h100, a100, a100-40gb, l40s, or a size.
    #[arg(long, value_parser = gpu_memory)]
    gpu: Option<usize>,
    /// The host has this many such GPUs, and runs a rank on each.
    #[arg(long, requires = "gpu", value_parser = clap::value_parser!(u8).range(1..), value_name = "N")]
    gpus: Option<u8>,
    /// The ranks of each instance.
    #[arg(long, requires = "gpu", value_parser = clap::value_parser!(u8).range(1..), value_name = "N")]
    tensor_parallel_size: Option<u8>,
    /// The free memory of that host, e.g. 2TiB [default: that of this host].
    #[arg(long, requires = "gpu", value_name = "SIZE")]
    host_memory: Option<Bytes>,
}

fn gpu_memory(text: &str) -> Result<usize, String> {
    let named = GPUS.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)).map(|(_, mib)| mib << 20);
    let names = GPUS.map(|(name, _)| name).join(", ");
    let size = || text.parse::<Bytes>().ok().map(|size| size.0).filter(|size| *size >= 1 << 30);
    named.or_else(size).ok_or_else(|| format!("name one of {names}, or give the GPU's memory, such as 96GiB"))
}

impl PlanOptions {
    /// The plan of an instance's first rank with the default options. `None` without `--gpu`.
    pub fn plan(&self, model: &ModelFiles) -> anyhow::Result<Option<MemoryPlan>> {
        let Some(gpu) = self.gpu else { return Ok(None) };
        let ranks = self.tensor_parallel_size.map_or(1, usize::from);
        let gpus = self.gpus.map_or(ranks, usize::from);
        let given = self.host_memory.map(|bytes| HostMemory { available: bytes.0, cgroup: None });
        let host = given.or_else(HostMemory::now).context("cannot determine the free memory; set --host-memory")?;
        let mut config = model.config.clone();
        config.extras.keeps_all_kv = !config.windows.is_empty();
        let share = Partition::new(&config, &*model.weights, Layout { tensor: ranks, pipeline: 1 }, &[1])?.share(0);
        let weights = match model.weights.total_bytes() {
            // Without weight files, they are taken to have 16 bits.
            0 => model.params.all(&config).map(|(_, (rows, cols))| 2 * rows * cols).sum::<usize>() / ranks,
            _ => memory_plan::weight_bytes(&share, &*model.weights, 0),
        };
        let needs = Needs {
            share: &share,
            weights,
            shape: share.config.kv_shape(DEFAULT_BLOCK_TOKENS, KvDtype::Bf16),
            schedule: &SchedulerConfig::GPU,
            kv_bytes: None,
            spare_bytes: 0,
            host_tier: host.default_tier(ranks, gpus),
            is_default_tier: true,
            ranks,
            peers: Peers { local: (gpus / ranks).saturating_sub(1), remote: 0 },
        };
        Ok(Some(MemoryPlan::new(gpu, &needs)))
    }
}
