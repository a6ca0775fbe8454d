//! How engine and lender instances start.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::controller::ConfigError;
use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::rmanager::{PoolSource, RankPools};
use distkv_cluster::control::row::{RankLayout, Tier};
use distkv_cluster::lane::hello::BlockPart;
use distkv_cluster::policy::locator::ClusterLocator;
use distkv_compute::device::cpu::CpuDevice;
use distkv_compute::device::{DeviceError, IndexShape, Pooler, nvtx};
use distkv_cuda::CudaDevice;
use distkv_fabric::Memory;
use distkv_kv::leases::Leases;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_kv::tiers::Tiers;
use distkv_model::config::ModelConfig;
use distkv_model::share::{Layout, LayoutError, Share};
use distkv_model::transformer::{LoadError, Transformer};
use distkv_schedule::interface::SplitSteps;

use super::assembly::Assembly;
use super::cache::Cache;
use super::config::NodeConfig;
use super::device::{DeviceName, EngineDevice, cpu_holder};
use super::identity::fingerprint;
use super::running::ModelInfo;
use super::sockets::Sockets;
use super::transports::FabricChoice;
use super::{Instance, ModelParts};
use crate::attention::debtor::{Debtor, DebtorConfig, SparseConfig};
use crate::attention::stats::ExchangeStats;
use crate::engine::backend::{OneDevice, Own, Ranks};
use crate::engine::speculation::Drafter;
use crate::engine::{Engine, EngineConfig, ImageParts, Parts};
use crate::parallel::{Ending, Leader};
use crate::qualify;
use crate::transfer::disk::DiskError;

/// Spin time of threads that a GPU waits on. It covers one model layer, since waking a thread would take as long.
const GPU_SPIN: Duration = Duration::from_millis(1);

/// Why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Fabric(#[from] distkv_fabric::Error),
    #[error("--require-gpudirect: {0}")]
    GpuDirect(distkv_fabric::Error),
    #[error("cannot initialize the device: {0}")]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Qualify(#[from] qualify::Error),
    #[error("cannot load the model: {0}")]
    Model(#[from] LoadError),
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error("{cause}; {advice}")]
    TooLarge { cause: String, advice: String },
    /// Another rank of the instance has failed.
    #[error(transparent)]
    Ranks(#[from] Ending),
    /// The control plane could not bind a port.
    #[error(
        "cannot listen on {address}{}: {cause}; the port must be free for both TCP and UDP (--fabric-listen)",
        match ports { 1 => String::new(), _ => format!(" or the {} ports after it", ports - 1) }
    )]
    Listen {
        address: SocketAddr,
        /// Number of ports tried.
        ports: u16,
        /// The error from the first port.
        cause: String,
    },
    /// A malformed join address.
    #[error("`{0}` is not an address of the form tcp://ip:port")]
    Address(String),
    /// The control plane rejected its configuration.
    #[error("cannot start the control plane: {0}")]
    Control(#[from] ConfigError),
    #[error(transparent)]
    NotReleased(#[from] super::unload::NotReleased),
    #[error("the node has left its cluster")]
    Left,
    #[error("--kv-disk: {0}")]
    Disk(#[from] DiskError),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    #[error("{0} bytes of KV memory would hold more rBlocks than a pool can have")]
    TooManyBlocks(usize),
    /// The KV cache memory is too small.
    #[error("{given} bytes of KV memory hold {blocks} rBlocks of {block} bytes; at least {minimum} bytes are required")]
    Memory {
        given: usize,
        blocks: usize,
        /// Bytes per block.
        block: usize,
        /// Minimum usable size, in bytes.
        minimum: usize,
    },
}

/// A model or the first share of one, ready for steps.
pub(super) struct Loaded<D: EngineDevice> {
    pub device: D,
    pub transformer: Transformer<D>,
    pub pool: Arc<KvPool>,
    pub fingerprint: [u8; 32],
    pub weights_hash: [u8; 32],
    /// See [`block_fingerprint`](super::identity::block_fingerprint).
    pub block_fingerprint: [u8; 32],
    /// The pool of whole rBlocks: `pool`, or the view of all ranks' pools.
    pub whole: Arc<KvPool>,
    pub drafter: Option<Box<dyn Drafter>>,
    pub images: Option<ImageParts>,
    pub leader: Option<Leader<D>>,
    /// If several ranks lend and borrow: the pools of all, and the leader's part of a block.
    pub pools: Option<(RankPools, BlockPart)>,
}

impl Instance {
    /// Starts an instance that runs a model: loads the weights, allocates the KV pool and starts all threads.
    pub fn engine(config: &NodeConfig, model: ModelParts) -> Result<Self, StartError> {
        match super::neighbors::Allowance::begin(&model)? {
            Some(allowance) => allowance.check(Self::engine_or_encoder(config, model)?),
            None => Self::engine_or_encoder(config, model),
        }
    }

    fn engine_or_encoder(config: &NodeConfig, mut model: ModelParts) -> Result<Self, StartError> {
        if let Some(encoder) = model.encoder.take() {
            return Self::encoder(config, model, encoder);
        }
        let mut config = config.clone();
        model.device.locate(&mut config.rdma);
        model.require_features(&config);
        model.qualify(Layout::SINGLE)?;
        model.apply_features(&mut config)?;
        match model.device {
            DeviceName::Cpu => Self::engine_on::<CpuDevice>(&config, model),
            DeviceName::Cuda(_) => Self::engine_on::<CudaDevice>(&config, model),
        }
    }

    /// Like [`engine`](Self::engine), but on device type `D` regardless of `model.device`.
    pub fn engine_on<D: EngineDevice>(config: &NodeConfig, mut model: ModelParts) -> Result<Self, StartError> {
        let shape = model.kv_shape();
        model.make_room_for_images();
        model.check_pool(&model.config, model.memory.kv_bytes)?;
        model.check_host_memory([Share::whole(&model.config)])?;
        let sockets = Sockets::open(config, model.lends_host_tier(config))?;
        nvtx::open();
        let whole_model = Share::whole(&model.config);
        model.plan_memory(config, &whole_model, 1)?;
        let mut device = D::create(config.pin, &model)?;
        let (mut transformer, mut stream) = model.load(&mut device, &whole_model, None, 1.0)?;
        let checksums = stream.finish().map_err(LoadError::Stream)?;
        let weights = stream.hash(&model.config, &*model.weights, vec![checksums]).map_err(LoadError::Stream)?;
        let fingerprint = fingerprint(&model, weights);
        drop(stream);
        if model.schedule.split_steps != SplitSteps::Never {
            transformer.reserve_halves(&mut device)?;
        }
        let drafter = super::draft::load::<D>(config.pin, &mut model)?;
        let images = super::tower::load(config.pin, &mut device, &model);
        let bytes = model.pool_bytes(&shape, transformer.groups().local(&shape), 1);
        let pool = Arc::new(device.warm_pool(&mut transformer, &model, shape, bytes)?);
        let block_fingerprint = fingerprint;
        let whole = pool.clone();
        let loaded = Loaded {
            device,
            transformer,
            pool,
            fingerprint,
            weights_hash: weights,
            block_fingerprint,
            whole,
            drafter,
            images,
            leader: None,
            pools: None,
        };
        Self::start_engine(config, model, sockets, loaded)
    }

    pub(super) fn start_engine<D: EngineDevice>(
        config: &NodeConfig,
        mut model: ModelParts,
        mut sockets: Sockets,
        Loaded {
            device,
            transformer,
            pool,
            fingerprint,
            weights_hash,
            block_fingerprint,
            whole,
            drafter,
            images,
            leader,
            pools,
        }: Loaded<D>,
    ) -> Result<Self, StartError> {
        let host_listeners = sockets.host_creditors.take();
        let cache_listeners = std::mem::take(&mut sockets.cache);
        if let Some(buffers) = device.inbox_allocator().filter(|_| config.rdma.require_gpu_direct) {
            super::gpudirect::verify(&mut sockets.creditors, &pool, &*buffers)?;
        }
        let pages = pool.on_host().map(|memory| memory.pages().clone());
        let source = PoolSource::Pool(pool.clone());
        let instance = sockets.instance;
        let mut assembly = Assembly::new(config, sockets, source, Role::Engine)?;
        let (pools, part) = pools.unzip();
        let cuts = pools.as_ref().map_or_else(Vec::new, RankPools::cuts);
        pools.into_iter().for_each(|pools| assembly.rmanager.lent_pool().set_ranks(pools));
        if let Some(leader) = &leader {
            leader.rank.group.serve_followers(assembly.link.leases.clone(), assembly.rmanager.lent_pool().clone())?;
        }
        let shape = *whole.shape();
        assembly.creditor_spin = spin::<D>(config);
        assembly.config.profile.model = Some(fingerprint);
        let is_trained = model.updates.as_ref().is_some_and(|updates| updates.checkpoint.is_some());
        let (updates, intake) = super::updates::prepare(&mut model, config, weights_hash)?.unzip();
        let trained = updates.as_ref().filter(|_| is_trained).map(|start| start.group.id);
        assembly.config.profile.updates = updates.as_ref().map(|start| start.group.clone());
        assembly.updates = updates.as_ref().map(|start| start.snapshots.subscribe());
        if let Some(Layout { tensor, pipeline }) = leader.as_ref().map(Leader::layout) {
            assembly.config.profile.layout = RankLayout { tensor: tensor as u32, pipeline: pipeline as u32, cuts };
        }
        let sizes = sizes(transformer.config(), &shape);
        assembly.describe_blocks(shape, sizes, transformer.local_groups(pool.shape()));
        if pool.on_host().is_none() {
            assembly.config.tier = Tier::Device;
        }
        let identity =
            Some(super::identity::of_model(&model, weights_hash, trained, [fingerprint, block_fingerprint], sizes));
        let exchange = Arc::new(ExchangeStats::default());
        let debtor = debtor_config(config, &device, &transformer, &model, instance, assembly.link.leases.clone())?;
        let transports = config.open_transports(config.fabric, None)?;
        let debtor = Debtor::new(DebtorConfig { part, ..debtor }, pool.clone(), transports, exchange.clone())?;
        // The cache pins its memory last, because it can do without.
        let engine = leader.is_none().then_some(instance);
        assembly.host_tier = super::host_tier::create::<D>(config, &model, &pool, shape, engine, host_listeners)?;
        let host_pool = assembly.host_tier.as_ref().map(|host| host.pool.clone());
        let cache = Cache::start(config, &mut assembly, Some(whole.clone()), cache_listeners)?;

        let engine_config = EngineConfig {
            schedule: model.schedule,
            max_model_len: model.max_model_len,
            max_waiting: model.max_waiting,
            batch_invariant: model.batch_invariant,
            shares_device: model.shares_device,
            speculation: model.speculation,
            fingerprint: block_fingerprint,
        };
        let describe = device.describe();
        let holders = assembly.creditors.iter().map(|_| device.holder(config)).collect::<Result<_, _>>()?;
        let vision = images.as_ref().map(|images| images.vision.clone());
        let directory = assembly.config.directory.clone();
        let parts = Parts {
            tiers: Tiers { main: whole.clone(), host: host_pool.clone(), disk: cache.disk_index() },
            locator: Box::new(ClusterLocator::new(assembly.config.instance, directory, sizes, cache.disk_index())),
            transfers: cache.service.clone(),
            exchange: exchange.clone(),
            control: Box::new(assembly.link.clone()),
            tap: model.tap,
            draft_tap: model.draft_tap,
            drafter,
            images,
            intake,
            score_head: model.score_head.clone(),
        };
        let own = Own { device, model: transformer, pool, debtor };
        let running = match leader {
            None => Engine::start(engine_config, OneDevice(own), parts)?,
            Some(leader) => Engine::start(engine_config, Ranks { own, leader }, parts)?,
        };
        let commands = running.commands.clone();
        let mut node = assembly.finish(config, Some(running), cache, holders, exchange, describe)?;
        node.updates = updates.map(|start| start.finish(&mut node, commands)).transpose()?;
        model.gpu.qualified.excluded.iter().for_each(|(feature, reason)| crate::unused::report(feature.name(), reason));
        let gpu_features = model.gpu.qualified.statuses();
        let model = ModelInfo { identity, gpu_features, vision, ..std::mem::take(&mut node.model) };
        Ok(Self { pool: Some(whole), pages, host_pool, model, ..node })
    }

    /// Starts an instance that only lends `bytes` of memory.
    pub fn lender(config: &NodeConfig, bytes: usize) -> Result<Self, StartError> {
        let mut sockets = Sockets::open(config, false)?;
        let cache_listeners = std::mem::take(&mut sockets.cache);
        // Allocate now rather than at the first loan: missing huge pages show at startup, and the control thread never
        // blocks on allocation.
        let memory = Memory::new(bytes)?;
        let pages = memory.pages().clone();
        let mut assembly = Assembly::new(config, sockets, PoolSource::Memory(memory, bytes), Role::Lender)?;
        let cache = Cache::start(config, &mut assembly, None, cache_listeners)?;
        let describe = format!("memory lender, {} threads", config.creditor_threads);
        let holders = assembly.creditors.iter().map(|_| cpu_holder(config)).collect::<Result<_, _>>()?;
        Ok(Self { pages: Some(pages), ..assembly.finish(config, None, cache, holders, Arc::default(), describe)? })
    }
}

pub(super) fn spin<D: EngineDevice>(config: &NodeConfig) -> Duration {
    if D::IS_ASYNC { GPU_SPIN } else { config.tuning.spin }
}

pub(super) fn debtor_config<D: EngineDevice>(
    config: &NodeConfig,
    device: &D,
    model: &Transformer<D>,
    parts: &ModelParts,
    instance: InstanceId,
    leases: Leases,
) -> Result<DebtorConfig, StartError> {
    // A CPU is no faster than the creditor's. The choice depends on timing, and with it the order of sums.
    let gathers = matches!(parts.device, DeviceName::Cuda(_)) && !parts.batch_invariant;
    let sparse = |index: IndexShape| {
        let gather_kernel = gathers.then(|| D::host_holder(config, parts, instance)).transpose();
        let top_k = index.selected_tokens();
        let has_entries = index.pooler == Pooler::Compressor;
        gather_kernel.map(|gather_kernel| SparseConfig { top_k, has_entries, gather_kernel })
    };
    Ok(DebtorConfig {
        instance,
        part: None,
        layers: model.groups().pooled().collect(),
        max_rows: model.max_rows(),
        queries: device.query_dtype(),
        exchanges_directly: device.exchanges_directly(),
        inboxes: device.inbox_allocator(),
        layer_copier: device.layer_copier()?,
        sparse: model.config().index_shape().map(sparse).transpose()?,
        deadline: config.tuning.deadline,
        spin: spin::<D>(config),
        leases,
        strict: config.require_rdma || config.fabric != FabricChoice::Auto,
    })
}

/// What the costs of a model with blocks of this `shape` depend on.
fn sizes(config: &ModelConfig, shape: &KvShape) -> Sizes {
    let dense = Sizes::of(shape, &config.layer_attention(0).heads);
    let layers = config.layer_groups().pooled().count() as u32;
    config.index_shape().map_or(dense, |index| dense.sparse(index.selected_tokens(), layers))
}
