//! Selects and initializes the device that runs a node's model.

use std::str::FromStr;

use anyhow::{anyhow, bail};
use distkv_compute::device::cpu::{CpuDevice, CpuHolder, CpuOptions};
use distkv_compute::device::{Device, DeviceError, HolderKernel, LayerCopier};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Feature, TierHolder, driver, images, matrix_library};
use distkv_fabric::verbs::device::{Near, SYSFS, VerbsConfig};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_model::transformer::Transformer;
use distkv_model::vision::Tower;

use super::ModelParts;
use super::config::NodeConfig;
use super::rank::{self, Rank};
use super::start::StartError;

/// A device: `cpu`, `cuda:N`, `cuda` for this rank's GPU, or `auto` for that GPU if one is usable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeviceName {
    #[default]
    Cpu,
    /// An NVIDIA GPU, by ordinal.
    Cuda(usize),
}

impl FromStr for DeviceName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unknown = || format!("`{text}` is not a device; use `auto`, `cpu`, `cuda` or `cuda:N`");
        match text.split_once(':') {
            None if text == "cpu" => Ok(Self::Cpu),
            None if text == "auto" && check_gpu().is_err() => Ok(Self::Cpu),
            None if text == "cuda" || text == "auto" => {
                own_gpu(None).map(Self::Cuda).map_err(|error| error.to_string())
            }
            Some(("cuda", ordinal)) => own_gpu(Some(ordinal.parse().map_err(|_| unknown())?))
                .map(Self::Cuda)
                .map_err(|error| error.to_string()),
            _ => Err(unknown()),
        }
    }
}

/// Says why no GPU is usable. Creates no CUDA context, so it takes no GPU memory.
pub fn check_gpu() -> anyhow::Result<()> {
    if driver::count()? == 0 {
        bail!("CUDA: the driver reports no GPUs");
    }
    if images::IMAGES.is_empty() {
        bail!(images::WITHOUT_KERNELS);
    }
    matrix_library().map(drop).map_err(|error| anyhow!("{error}"))
}

/// GPU ordinal for this process, taking the launcher's local rank into account.
fn own_gpu(requested: Option<usize>) -> anyhow::Result<usize> {
    let env = |name: &str| std::env::var(name).ok();
    let rank = rank::discover(env).map_err(|error| anyhow!("the launcher's rank variables are invalid: {error}"))?;
    gpu_of(rank.as_ref(), env("CUDA_VISIBLE_DEVICES").as_deref(), requested)
}

/// Picks this rank's MIG device if `CUDA_VISIBLE_DEVICES` lists several. CUDA exposes only the first MIG device to a
/// process, so each rank must narrow the list.
pub fn own_mig(env: impl Fn(&str) -> Option<String>) -> Option<String> {
    let list = env("CUDA_VISIBLE_DEVICES")?;
    let visible: Vec<&str> = list.split(',').filter(|name| !name.is_empty()).collect();
    let rank = rank::discover(env).ok()??;
    let shared = rank.local_size > 1 && visible.len() > 1 && visible.iter().all(|name| name.starts_with("MIG"));
    visible.get(rank.local_rank as usize).filter(|_| shared).map(|own| own.to_string())
}

/// Gives each rank of a host its own GPU: the only visible one, or the one at its local rank.
fn gpu_of(rank: Option<&Rank>, visible: Option<&str>, requested: Option<usize>) -> anyhow::Result<usize> {
    let Some(Rank { local_rank, local_size: 2.., .. }) = rank else { return Ok(requested.unwrap_or(0)) };
    let visible: Option<Vec<&str>> = visible.map(|list| list.split(',').filter(|name| !name.is_empty()).collect());
    let local_rank = *local_rank as usize;
    match (requested, visible) {
        (_, Some(visible)) if visible.len() == 1 => Ok(requested.unwrap_or(0)),
        (Some(requested), _) => {
            bail!("all ranks on this host would share cuda:{requested}; use `--device cuda` to give each its own GPU")
        }
        (None, Some(visible)) if local_rank >= visible.len() => bail!(
            "no GPU for local rank {local_rank}: CUDA_VISIBLE_DEVICES lists only {}; start one rank per GPU",
            visible.len()
        ),
        (None, Some(visible)) if visible.iter().any(|name| name.starts_with("MIG")) => bail!(
            "CUDA exposes only the first of {} MIG devices; give each rank its own in CUDA_VISIBLE_DEVICES",
            visible.len()
        ),
        (None, _) => Ok(local_rank),
    }
}

impl DeviceName {
    /// Records the GPU's PCI location in `rdma`, if the driver and sysfs know it. The closest ports are then preferred,
    /// unless `rdma` already has a preference.
    pub fn locate(self, rdma: &mut VerbsConfig) {
        let Self::Cuda(ordinal) = self else { return };
        let gpu = driver::address(ordinal).map(Near::Pci).unwrap_or_default();
        let Ok(location) = gpu.locate(SYSFS.as_ref()) else { return };
        rdma.gpu = location;
        if rdma.near == Near::Anywhere {
            rdma.near = gpu;
        }
    }
}

impl std::fmt::Display for DeviceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Cpu => f.write_str("cpu"),
            Self::Cuda(ordinal) => write!(f, "cuda:{ordinal}"),
        }
    }
}

/// A device that an engine can be built on.
pub trait EngineDevice: Device + Sized + 'static
where
    Self::Matrix: 'static,
    Self::Vector: 'static,
    Self::Buffer: 'static,
{
    /// Creates the device; `pin` pins its threads to cores.
    fn create(pin: bool, model: &ModelParts) -> Result<Self, StartError>;

    /// Whether the device itself may signal creditors' devices and write to their memory.
    fn exchanges_directly(&self) -> bool {
        false
    }

    /// Creates the kernel that computes attention over lent rBlocks; called once per transport.
    fn holder(&self, config: &NodeConfig) -> Result<Box<dyn HolderKernel>, StartError> {
        cpu_holder(config)
    }

    /// Like [`holder`](Self::holder), for the host tier of the engine with the given id.
    fn host_holder(config: &NodeConfig, _: &ModelParts, _: InstanceId) -> Result<Box<dyn HolderKernel>, StartError> {
        cpu_holder(config)
    }

    /// See [`DebtorConfig::layer_copier`](crate::attention::debtor::DebtorConfig::layer_copier).
    fn layer_copier(&self) -> Result<Option<Box<dyn LayerCopier>>, DeviceError> {
        Ok(None)
    }

    /// Makes the allocations and choices of kernels for which a tower's first images would otherwise wait.
    fn warm_tower(_: &mut Tower<Self>) -> Result<(), DeviceError> {
        Ok(())
    }

    /// The memory that a KV pool could take now; `None` for host memory.
    fn free_bytes(&mut self) -> Result<Option<usize>, DeviceError> {
        Ok(None)
    }

    /// Allocates a KV pool of `blocks` rBlocks after the weights are loaded.
    fn pool(&mut self, shape: KvShape, blocks: usize) -> Result<KvPool, StartError>;

    /// Allocates the KV pool for `transformer`, and prepares the device for steps on it. The pool has `bytes`, or else
    /// all memory that steps leave free. The ranks of an instance call this
    /// [in lockstep](Transformer::run_in_lockstep), and get the same number of rBlocks.
    fn warm_pool(
        &mut self,
        transformer: &mut Transformer<Self>,
        _: &ModelParts,
        shape: KvShape,
        bytes: Option<usize>,
    ) -> Result<KvPool, StartError> {
        self.pool(shape, transformer.min_over_ranks(blocks(&shape, bytes.unwrap_or(0))? as usize)?)
    }
}

/// Creates the CPU kernel for attention over lent rBlocks in host memory.
pub fn cpu_holder(config: &NodeConfig) -> Result<Box<dyn HolderKernel>, StartError> {
    let options = CpuOptions { threads: config.creditor_threads, pin: config.pin, ..CpuOptions::default() };
    Ok(Box::new(match config.shares_threads {
        true => CpuHolder::shared(options)?,
        false => CpuHolder::with_spin(options, config.tuning.spin)?,
    }))
}

/// Minimum KV pool size, in blocks.
pub(super) const MIN_BLOCKS: usize = 4;

pub(super) fn blocks(shape: &KvShape, bytes: usize) -> Result<u32, StartError> {
    let block = shape.block_bytes();
    let minimum = MIN_BLOCKS * shape.block_bytes();
    match u32::try_from(bytes / block) {
        Ok(u32::MAX) | Err(_) => Err(StartError::TooManyBlocks(bytes)),
        Ok(blocks) if blocks as usize >= MIN_BLOCKS => Ok(blocks),
        Ok(blocks) => Err(StartError::Memory { given: bytes, blocks: blocks as usize, block, minimum }),
    }
}

impl EngineDevice for CpuDevice {
    fn create(pin: bool, model: &ModelParts) -> Result<Self, StartError> {
        let options = CpuOptions {
            threads: model.threads,
            pin,
            math: model.math,
            batch_invariant: model.batch_invariant,
            max_rows: model.schedule.max_rows,
            isa: None,
        };
        Ok(if model.shares_device { Self::shared(options)? } else { Self::new(options)? })
    }

    fn pool(&mut self, shape: KvShape, blocks: usize) -> Result<KvPool, StartError> {
        Ok(KvPool::new(shape, blocks as u32)?)
    }
}

impl EngineDevice for CudaDevice {
    fn create(_: bool, model: &ModelParts) -> Result<Self, StartError> {
        let DeviceName::Cuda(ordinal) = model.device else { unreachable!("a CUDA device needs a cuda:N name") };
        let options = CudaOptions {
            host_experts: model.memory.host_experts,
            math: model.math,
            batch_invariant: model.batch_invariant,
            lending: model.gpu.lending,
            features: model.gpu.qualified.on,
            ..CudaOptions::new(
                ordinal,
                Element::for_kv(model.kv_dtype)?,
                model.schedule.max_rows,
                model.schedule.max_logits.max(model.schedule.max_sequences),
            )
        };
        Ok(Self::new(options)?)
    }

    fn exchanges_directly(&self) -> bool {
        self.options().features.has(Feature::DirectExchanges)
    }

    fn holder(&self, _: &NodeConfig) -> Result<Box<dyn HolderKernel>, StartError> {
        Ok(Box::new(CudaDevice::holder(self)?))
    }

    fn layer_copier(&self) -> Result<Option<Box<dyn LayerCopier>>, DeviceError> {
        CudaDevice::layer_copier(self)
    }

    /// The GPU itself computes attention over the host tier when many query rows share the same keys.
    fn host_holder(
        config: &NodeConfig,
        model: &ModelParts,
        engine: InstanceId,
    ) -> Result<Box<dyn HolderKernel>, StartError> {
        let DeviceName::Cuda(ordinal) = model.device else { unreachable!("a CUDA device needs a cuda:N name") };
        let element = Element::for_kv(model.kv_dtype)?;
        Ok(Box::new(TierHolder::new(ordinal, engine, element, model.gpu.qualified.on, cpu_holder(config)?)?))
    }

    fn warm_tower(tower: &mut Tower<Self>) -> Result<(), DeviceError> {
        tower.warm_up(super::warm_up::SLOW)?.map_or(Ok(()), Self::autotune)?;
        tracing::info!("the vision tower is warm");
        Ok(())
    }

    fn free_bytes(&mut self) -> Result<Option<usize>, DeviceError> {
        self.finish_loading()?;
        self.stream().context().free_memory().map(Some)
    }

    fn pool(&mut self, shape: KvShape, blocks: usize) -> Result<KvPool, StartError> {
        self.finish_loading()?;
        Ok(CudaDevice::pool(self, shape, blocks)?)
    }

    fn warm_pool(
        &mut self,
        transformer: &mut Transformer<Self>,
        model: &ModelParts,
        shape: KvShape,
        bytes: Option<usize>,
    ) -> Result<KvPool, StartError> {
        self.finish_loading()?;
        super::warm_up::WarmUp { device: self, transformer, model, shape }.pool(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_with_more_blocks_than_a_table_can_have_is_an_error() {
        let dtype = distkv_kv::rblock::KvDtype::Bf16;
        let shape = KvShape { layers: 2, kv_heads: 1, head_dim: 16, block_tokens: 16, dtype };
        let of = |count: usize| blocks(&shape, count * shape.block_bytes());
        assert_eq!(of(u32::MAX as usize - 1).unwrap(), u32::MAX - 1);
        for count in [u32::MAX as usize, 1 << 40] {
            assert!(matches!(of(count), Err(StartError::TooManyBlocks(_))), "{count}");
        }
    }

    #[test]
    fn ranks_of_a_host_take_a_gpu_each() {
        let rank = |local_rank, local_size| Rank {
            rank: local_rank,
            size: 8,
            local_rank,
            local_size,
            master: None,
            job: None,
        };
        assert_eq!(gpu_of(None, None, None).unwrap(), 0);
        assert_eq!(gpu_of(None, None, Some(3)).unwrap(), 3);
        let own = |local, visible| gpu_of(Some(&rank(local, 8)), visible, None);
        assert_eq!((0..8).map(|local| own(local, None).unwrap()).collect::<Vec<_>>(), (0..8).collect::<Vec<_>>());
        assert_eq!(own(1, Some("4,5,6,7,0,1,2,3")).unwrap(), 1);
        // Slurm and other launchers may make only one GPU visible to each rank.
        assert_eq!((own(5, Some("5")).unwrap(), own(5, Some("MIG-1a")).unwrap()), (0, 0));
        assert_eq!(gpu_of(Some(&rank(5, 8)), Some("5"), Some(0)).unwrap(), 0);
        assert!(own(4, Some("0,1")).is_err_and(|e| e.to_string().contains("local rank 4")));
        assert!(own(1, Some("MIG-1a,MIG-1b")).is_err_and(|e| e.to_string().contains("MIG")));
        let of = |local: &str, visible: &str| {
            let set = [("RANK", local), ("WORLD_SIZE", "2"), ("CUDA_VISIBLE_DEVICES", visible)];
            own_mig(|name| set.iter().find(|(n, _)| *n == name).map(|(_, value)| value.to_string()))
        };
        assert_eq!(of("1", "MIG-1a,MIG-1b").as_deref(), Some("MIG-1b"));
        assert_eq!((of("1", "MIG-1a"), of("1", "0,1")), (None, None));
        assert!(gpu_of(Some(&rank(1, 8)), None, Some(0)).is_err_and(|e| e.to_string().contains("--device cuda`")));
        assert_eq!(gpu_of(Some(&rank(0, 1)), None, Some(3)).unwrap(), 3, "a single rank may use any GPU");
    }
}
