//! Starts and stops a node.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_fabric::secure::Security;
use distkv_fabric::select::Options;
use distkv_fabric::verbs::device::VerbsConfig;
use distkv_fabric::{Memory, Pages, Transport, Waker, ofi};

use super::control_loop::{ClusterView, ControlLoop, NodeCommand, NodeLink};
use super::datagrams::Datagrams;
use super::device::{DeviceName, EngineDevice, cpu_holder};
use super::identity::{fingerprint, host_id};
use super::listen::parse;
use super::measure::PathProber;
use super::sockets::Sockets;
use super::transports::{FabricChoice, Ports, Transports};
use crate::attention::creditor::{Creditor, CreditorStats};
use crate::attention::debtor::{Debtor, DebtorConfig};
use crate::attention::exchange::ExchangeStats;
use crate::control::controller::{Config, ConfigError, Controller, LocalStats};
use crate::control::message::Role;
use crate::control::perf::PerfModel;
use crate::control::rmanager::{PoolSource, RManager};
use crate::control::row::{Profile, Tier};
use crate::control::seal::KEY_BYTES;
use crate::device::cpu::{CpuDevice, Math};
use crate::device::cuda::{CudaDevice, Element, TierHolder};
use crate::device::{DeviceError, HolderKernel, nvtx};
use crate::engine::by_hand::first_steps;
use crate::engine::{Command, Engine, EngineConfig, EngineHandle, EngineStats, LogitTap, Lost, Parts, Running};
use crate::kv::leases::Leases;
use crate::kv::pool::KvPool;
use crate::kv::rblock::{InstanceId, KvDtype, KvShape};
use crate::model::config::ModelConfig;
use crate::model::transformer::{LoadError, Transformer};
use crate::model::weights::WeightSource;
use crate::schedule::scheduler::SchedulerConfig;

/// Spin time of threads that a GPU waits on. It covers one model layer, since waking a thread would take as long.
const GPU_SPIN: Duration = Duration::from_millis(1);

/// Timing parameters that rarely need changing.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// A loan of KV memory expires if it is not renewed within this time.
    pub lease: Duration,
    /// Time between heartbeats.
    pub heartbeat: Duration,
    /// A connection to a creditor that is silent for this long is closed.
    pub lost_after: Duration,
    /// A node holding borrowed KV blocks counts as lost if it does not reply to an attention query within this time.
    pub deadline: Duration,
    /// How long a thread spins for a reply before it sleeps.
    pub spin: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(10),
            heartbeat: Duration::from_millis(200),
            lost_after: Duration::from_secs(2),
            deadline: Duration::from_secs(5),
            spin: Duration::from_micros(50),
        }
    }
}

/// A launched job whose ranks locate rank 0 by scanning a port range on its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    /// Only join requests with this job ID are accepted.
    pub id: u64,
    /// Size of the port range starting at [`NodeConfig::fabric_listen`]; rank 0 binds the first free port.
    pub ports: u16,
}

/// Configuration common to engine and lender nodes.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Cluster name; nodes with a different name are ignored.
    pub cluster: String,
    /// Cluster key; nodes with a different key are ignored. `None` derives it from the name, which is not secret.
    pub key: Option<[u8; KEY_BYTES]>,
    /// Disables encryption and authentication of fabric connections. Must be the same on all nodes.
    pub insecure_fabric: bool,
    /// RDMA ports to use.
    pub rdma: VerbsConfig,
    /// libfabric provider and domain selection.
    pub ofi: ofi::Selection,
    /// Fail at startup if RDMA is unavailable.
    pub require_rdma: bool,
    /// Rank under a launcher.
    pub rank: u32,
    /// Control addresses (`tcp://ip:port`) to join at.
    pub join: Vec<String>,
    /// Set if this node is a rank of a launched job, whose port range other jobs may share.
    pub job: Option<Job>,
    /// Listen address of the control plane and of TCP connections for remote attention.
    pub fabric_listen: SocketAddr,
    /// Port range for listeners without an explicit port; `None` allows any port.
    pub ports: Option<Ports>,
    /// `host:port` of the HTTP server, for display in the cluster status.
    pub http: String,
    /// Address at which this node accepts requests forwarded by other nodes, if it does.
    pub peers: Option<SocketAddr>,
    /// Transports that carry remote attention and KV transfers.
    pub fabric: FabricChoice,
    /// Fraction of the KV cache pool that may be lent to other nodes, from 0 to 1.
    pub lend: f64,
    /// Number of threads that compute attention over lent memory.
    pub creditor_threads: usize,
    /// Pin threads to cores.
    pub pin: bool,
    pub tuning: Tuning,
}

impl NodeConfig {
    pub(super) fn fabric_options(&self, security: Security) -> Options {
        Options { security, rdma: self.rdma.clone(), ofi: self.ofi.clone() }
    }
}

/// The model and engine settings of a node that runs a model.
pub struct ModelParts {
    pub config: ModelConfig,
    pub weights: Arc<dyn WeightSource>,
    pub kv_dtype: KvDtype,
    /// Tokens per rBlock.
    pub block_tokens: usize,
    pub device: DeviceName,
    /// Bytes of local KV cache memory; `None` takes all remaining GPU memory.
    pub kv_bytes: Option<usize>,
    /// Number of leading layers whose expert weights stay in host memory.
    pub host_experts: usize,
    /// Bytes of GPU memory to leave free when `kv_bytes` is `None`.
    pub spare_bytes: usize,
    /// Number of CPU compute threads.
    pub threads: usize,
    /// Precision of activations in matrix multiplications.
    pub math: Math,
    /// Makes logits independent of the rest of the batch.
    pub batch_invariant: bool,
    pub schedule: SchedulerConfig,
    /// Maximum context length, in tokens.
    pub max_model_len: usize,
    /// Maximum number of queued requests.
    pub max_waiting: usize,
    /// Optional callback that observes all logits.
    pub tap: Option<LogitTap>,
    /// Called with the bytes of weights loaded so far.
    pub progress: Box<dyn FnMut(u64) + Send>,
}

/// Why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Fabric(#[from] distkv_fabric::Error),
    #[error("cannot initialize the device: {0}")]
    Device(#[from] DeviceError),
    #[error("cannot load the model: {0}")]
    Model(#[from] LoadError),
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
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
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

/// A running node.
pub struct Node {
    instance: InstanceId,
    control_address: String,
    engine: Option<Running>,
    pool: Option<Arc<KvPool>>,
    rmanager_pool: Arc<crate::control::rmanager::LentPool>,
    exchange: Arc<ExchangeStats>,
    creditor_stats: Arc<CreditorStats>,
    view: ClusterView,
    link: NodeLink,
    stop: Arc<AtomicBool>,
    wakers: Vec<Waker>,
    threads: Vec<JoinHandle<()>>,
    describe: String,
    pages: Option<Pages>,
    model: Option<[u8; 32]>,
    peer_key: [u8; KEY_BYTES],
}

impl ModelParts {
    pub fn kv_shape(&self) -> KvShape {
        self.config.kv_shape(self.block_tokens, self.kv_dtype)
    }
}

impl Node {
    /// Starts a node that runs a model: loads the weights, allocates the KV pool and starts all threads.
    pub fn engine(config: &NodeConfig, model: ModelParts) -> Result<Self, NodeError> {
        match model.device {
            DeviceName::Cpu => Self::engine_on::<CpuDevice>(config, model),
            DeviceName::Cuda(_) => Self::engine_on::<CudaDevice>(config, model),
        }
    }

    /// Like [`engine`](Self::engine), but on device type `D` regardless of `model.device`.
    pub fn engine_on<D: EngineDevice>(config: &NodeConfig, mut model: ModelParts) -> Result<Self, NodeError> {
        let shape = model.kv_shape();
        let sockets = Sockets::open(config)?;
        nvtx::open();
        let mut device = D::create(config.pin, &model)?;
        let fingerprint = fingerprint(&model)?;
        let mut transformer = Transformer::load(
            &mut device,
            &model.config,
            model.weights.as_ref(),
            model.schedule.max_rows,
            model.schedule.max_logits,
            &mut model.progress,
        )?;
        let pool = Arc::new(device.pool(shape, model.kv_bytes, model.spare_bytes)?);
        if D::NEEDS_WARMUP {
            first_steps(&mut device, &mut transformer, &pool, model.schedule.chunk_rows.min(model.max_model_len))?;
            device.autotune()?;
        }
        let pages = pool.on_host().map(|memory| memory.pages().clone());
        let source = PoolSource::Pool(pool.clone());
        let mut assembly = Assembly::new(config, sockets, source, Role::Engine)?;
        assembly.config.profile.model = Some(fingerprint);
        assembly.config.shape = Some(shape);
        if pool.on_host().is_none() {
            assembly.config.tier = Tier::Device;
        }

        let exchange = Arc::new(ExchangeStats::default());
        let debtor = Debtor::new(
            DebtorConfig {
                instance: assembly.config.instance,
                layers: (0..model.config.layers).map(|layer| model.config.layer_attention(layer)).collect(),
                max_rows: model.schedule.max_rows,
                queries: device.query_dtype(),
                ahead: D::IS_ASYNC,
                inboxes: device.inbox_allocator(),
                deadline: config.tuning.deadline,
                spin: if D::IS_ASYNC { GPU_SPIN } else { config.tuning.spin },
                leases: assembly.link.leases.clone(),
                strict: config.require_rdma || config.fabric != FabricChoice::Auto,
            },
            pool.clone(),
            assembly.transports(config)?,
            exchange.clone(),
        )?;
        let inbox = Engine::<D>::inbox();
        let engine_config = EngineConfig {
            schedule: model.schedule,
            max_model_len: model.max_model_len,
            max_waiting: model.max_waiting,
            batch_invariant: model.batch_invariant,
        };
        let describe = device.describe();
        let holders = assembly.creditors.iter().map(|_| device.holder(config)).collect::<Result<_, _>>()?;
        let parts = Parts {
            device,
            model: transformer,
            pool: pool.clone(),
            debtor,
            exchange: exchange.clone(),
            treasury: Box::new(assembly.link.clone()),
            tap: model.tap,
        };
        let running = Engine::start(engine_config, parts, inbox)?;
        Ok(Self { pages, ..assembly.finish(config, Some(running), Some(pool), holders, exchange, describe)? })
    }

    /// Starts a node that only lends `bytes` of memory.
    pub fn lender(config: &NodeConfig, bytes: usize) -> Result<Self, NodeError> {
        Self::lender_with(config, bytes, cpu_holder)
    }

    fn lender_with(
        config: &NodeConfig,
        bytes: usize,
        holder: impl Fn(&NodeConfig) -> Result<Box<dyn HolderKernel>, NodeError>,
    ) -> Result<Self, NodeError> {
        let sockets = Sockets::open(config)?;
        // Allocate now rather than at the first loan: missing huge pages show at startup, and the control thread never
        // blocks on allocation.
        let memory = Memory::new(bytes)?;
        let pages = memory.pages().clone();
        let assembly = Assembly::new(config, sockets, PoolSource::Memory(memory, bytes), Role::Lender)?;
        let describe = format!("memory lender, {} threads", config.creditor_threads);
        let holders = assembly.creditors.iter().map(|_| holder(config)).collect::<Result<_, _>>()?;
        Ok(Self { pages: Some(pages), ..assembly.finish(config, None, None, holders, Arc::default(), describe)? })
    }

    /// Starts a lender of `bytes` of host memory for `engine`, which runs on `gpu` with a KV cache of `dtype`. The GPU
    /// itself computes attention over that memory when many query rows share the same keys.
    pub fn host_tier(
        config: &NodeConfig,
        bytes: usize,
        gpu: usize,
        engine: InstanceId,
        dtype: KvDtype,
    ) -> Result<Self, NodeError> {
        let element = Element::for_kv(dtype)?;
        let config = &NodeConfig { tuning: Tuning { spin: GPU_SPIN, ..config.tuning }, ..config.clone() };
        Self::lender_with(config, bytes, |config| {
            Ok(Box::new(TierHolder::new(gpu, engine, element, cpu_holder(config)?)?))
        })
    }

    pub fn instance(&self) -> InstanceId {
        self.instance
    }

    /// Address that other nodes join.
    pub fn control_address(&self) -> &str {
        &self.control_address
    }

    /// Handle for submitting requests; `None` on a lender.
    pub fn handle(&self) -> Option<&EngineHandle> {
        self.engine.as_ref().map(|e| &e.handle)
    }

    /// Engine statistics; on a lender, only the block counts are set.
    pub fn stats(&self) -> EngineStats {
        self.stats_source()()
    }

    /// Returns a function that computes [`stats`](Self::stats) without borrowing the node.
    pub fn stats_source(&self) -> Arc<dyn Fn() -> EngineStats + Send + Sync> {
        if let Some(handle) = self.handle().cloned() {
            return Arc::new(move || handle.stats());
        }
        let lent = self.rmanager_pool.clone();
        Arc::new(move || {
            let counts = lent.current().map(|p| p.table().counts()).unwrap_or_default();
            EngineStats {
                blocks_total: counts.total as usize,
                blocks_free: counts.free as usize,
                blocks_cached: counts.cached as usize,
                blocks_lent: lent.current().map_or(0, |pool| pool.lent() as usize),
                ..EngineStats::default()
            }
        })
    }

    pub fn view(&self) -> &ClusterView {
        &self.view
    }

    /// The local KV pool; `None` on a lender.
    pub fn pool(&self) -> Option<&Arc<KvPool>> {
        self.pool.as_ref()
    }

    /// The KV pool from which this node lends blocks to other nodes.
    pub fn lent_pool(&self) -> Option<Arc<KvPool>> {
        self.rmanager_pool.current()
    }

    /// Latency statistics of this node's remote attention exchanges as a debtor.
    pub fn exchange(&self) -> &Arc<ExchangeStats> {
        &self.exchange
    }

    pub fn creditor_stats(&self) -> &Arc<CreditorStats> {
        &self.creditor_stats
    }

    /// Fingerprint of the model; `None` on a lender.
    pub fn model(&self) -> Option<[u8; 32]> {
        self.model
    }

    /// Key that protects requests forwarded between the nodes of this cluster.
    pub fn peer_key(&self) -> [u8; KEY_BYTES] {
        self.peer_key
    }

    /// The page type backing the KV cache, if it is in host memory.
    pub fn pages(&self) -> Option<&Pages> {
        self.pages.as_ref()
    }

    /// Human-readable description of the device.
    pub fn describe(&self) -> &str {
        &self.describe
    }

    /// Returns a function, callable from any thread, that joins a further seed address.
    pub fn joiner(&self) -> impl Fn(SocketAddr) + Send + 'static + use<> {
        let link = self.link.clone();
        move |address| link.send(NodeCommand::Join(address))
    }

    /// Stops accepting requests and granting loans. Running requests continue, and debtors migrate their blocks away.
    pub fn drain(&self) {
        self.drainer()();
    }

    /// Returns a function that calls [`drain`](Self::drain) from any thread.
    pub fn drainer(&self) -> impl Fn() + Send + 'static + use<> {
        let engine = self.engine.as_ref().map(|engine| engine.draining.clone());
        let link = self.link.clone();
        move || {
            if let Some(draining) = &engine {
                draining.store(true, Ordering::Release);
            }
            link.send(NodeCommand::Drain);
        }
    }

    /// Signals loss of the engine's device, after which the node must exit. Never fires on a lender.
    pub fn lost(&self) -> Lost {
        self.engine.as_ref().map(|engine| engine.lost.clone()).unwrap_or_default()
    }

    /// Stops the engine, failing any running requests, and then leaves the cluster.
    pub fn stop(self) {
        self.end(NodeCommand::Leave);
    }

    /// Stops the node without notifying its peers, simulating a crash. Lent blocks are lost.
    pub fn vanish(self) {
        self.end(NodeCommand::Vanish);
    }

    fn end(mut self, last: NodeCommand) {
        if let Some(engine) = self.engine.take() {
            // Sending fails if the engine has already stopped.
            let _ = engine.commands.send(Command::Stop);
            if engine.thread.join().is_err() {
                tracing::error!("the engine's thread panicked");
            }
        }
        self.link.send(last);
        self.stop.store(true, Ordering::Release);
        self.wakers.iter().for_each(Waker::wake);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a fabric thread panicked");
            }
        }
    }
}

/// The parts common to engine and lender nodes during startup.
struct Assembly {
    control: Box<dyn Transport>,
    /// Shared by all of this node's transports.
    security: Security,
    gossip: UdpSocket,
    creditors: Vec<Box<dyn Transport>>,
    rmanager: RManager,
    config: Config,
    link: NodeLink,
    inbox: mpsc::Receiver<NodeCommand>,
}

impl Assembly {
    fn new(config: &NodeConfig, sockets: Sockets, source: PoolSource, role: Role) -> Result<Self, NodeError> {
        let Sockets { cluster, key, security, control, gossip, creditors } = sockets;
        let (commands, inbox) = mpsc::channel();
        let profile = Profile {
            cache: Vec::new(),
            role,
            model: None,
            host: host_id(),
            rank: config.rank,
            control: vec![control.address().0],
            creditor: creditors.iter().map(|t| t.address().0).collect(),
            http: config.http.clone(),
            peers: config.peers.map(|address| address.to_string()),
        };
        let join = config.join.iter().map(|address| parse(address)).collect::<Result<_, _>>()?;
        let address = gossip.local_addr()?;
        let control_config = Config {
            job: config.job.map(|job| job.id),
            key,
            join,
            heartbeat: config.tuning.heartbeat,
            lost_after: config.tuning.lost_after,
            ..Config::new(InstanceId::from_bits(rand::random()), cluster, profile, address)
        };
        let link = NodeLink { commands, waker: control.waker(), leases: Leases::default() };
        let rmanager = RManager::new(source, config.lend, config.tuning.lease);
        let (control, config) = (Box::new(control), control_config);
        Ok(Self { control, security, gossip, creditors, rmanager, config, link, inbox })
    }

    /// Opens the transports over which this node reaches borrowed memory, with the same options as its listeners.
    fn transports(&self, config: &NodeConfig) -> Result<Transports, NodeError> {
        let options = config.fabric_options(self.security.clone());
        Ok(config.fabric.open(config.fabric_listen.ip(), &options, config.require_rdma)?.0)
    }

    fn finish(
        self,
        config: &NodeConfig,
        engine: Option<Running>,
        pool: Option<Arc<KvPool>>,
        holders: Vec<Box<dyn HolderKernel>>,
        exchange: Arc<ExchangeStats>,
        describe: String,
    ) -> Result<Node, NodeError> {
        let lent = self.rmanager.lent_pool().clone();
        let stop = Arc::new(AtomicBool::new(false));
        let creditor_stats = Arc::new(CreditorStats::default());
        let (mut threads, mut wakers) = (Vec::new(), Vec::new());
        for (transport, kernel) in self.creditors.into_iter().zip(holders) {
            wakers.push(transport.waker());
            let name = format!("creditor-{}", transport.name());
            let creditor = Creditor::new(transport, lent.clone(), kernel, creditor_stats.clone());
            let (stop, spin) = (stop.clone(), config.tuning.spin);
            threads.push(std::thread::Builder::new().name(name).spawn(move || creditor.run(&stop, spin))?);
        }
        let (instance, model) = (self.config.instance, self.config.profile.model);
        let mut peer_key = blake3::Hasher::new_derive_key("distkv key between ingress and runner v1");
        peer_key.update(&self.config.key).update(&self.config.cluster);
        let peer_key = *peer_key.finalize().as_bytes();
        let control_address = self.config.profile.control[0].clone();
        let (shape, host) = (self.config.shape, self.config.profile.host);
        let controller = Controller::new(self.config, self.rmanager, rand::random())?;
        let (datagrams, thread) = Datagrams::start(self.gossip, self.control.waker(), stop.clone())?;
        threads.push(thread);
        let view = ClusterView::new(instance);
        let commands: Option<SyncSender<Command>> = engine.as_ref().map(|e| e.commands.clone());
        let handle = engine.as_ref().map(|e| e.handle.clone());
        let (mut rate, creditor) = (Rate::default(), creditor_stats.clone());
        let local_stats = Box::new(move || {
            let stats = handle.as_ref().map(EngineHandle::stats).unwrap_or_default();
            // A lender has no engine, but peers still need its attention speed for planning.
            let memory = || creditor.key_ns().filter(|_| handle.is_none()).map(PerfModel::of_memory);
            LocalStats {
                running: stats.running as u32,
                waiting: stats.waiting as u32,
                wanted: stats.wanted as u32,
                tokens_s: rate.update(Instant::now(), stats.generated_tokens),
                perf: stats.perf.or_else(memory).map(PerfModel::rounded),
                backlog: stats.backlog,
            }
        });
        let control = ControlLoop {
            transport: self.control,
            datagrams,
            controller,
            inbox: self.inbox,
            leases: self.link.leases.clone(),
            engine: commands,
            local_stats,
            shape,
            host,
            view: view.clone(),
        };
        threads.push(std::thread::Builder::new().name("fabric".into()).spawn(move || control.run())?);
        if engine.is_some() {
            let (fabric, at, options) =
                (config.fabric, config.fabric_listen.ip(), config.fabric_options(self.security));
            // These transport kinds were already opened once; if reopening fails, link speeds just go unmeasured.
            let open =
                move || fabric.open(at, &options, false).map_or_else(|_| Vec::new(), |(transports, _)| transports);
            let (table, link, stop) = (exchange.paths.clone(), self.link.clone(), stop.clone());
            let thread = PathProber { table, view: view.clone(), host, link, open, stop }.start()?;
            let paths = thread.thread().clone();
            wakers.push(Waker::new(move || paths.unpark()));
            threads.push(thread);
        }
        Ok(Node {
            instance,
            control_address,
            engine,
            pool,
            rmanager_pool: lent,
            exchange,
            creditor_stats,
            view,
            link: self.link,
            stop,
            wakers,
            threads,
            describe,
            pages: None,
            model,
            peer_key,
        })
    }
}

/// Tokens per second from a running count: an exponential moving average (weight 1/2) over intervals of at least
/// [`Rate::SPAN`].
#[derive(Default)]
struct Rate {
    last: Option<(Instant, u64)>,
    smooth: f64,
}

impl Rate {
    const SPAN: Duration = Duration::from_millis(500);

    fn update(&mut self, now: Instant, count: u64) -> u32 {
        let (at, before) = *self.last.get_or_insert((now, count));
        let span = now - at;
        if span >= Self::SPAN {
            self.smooth = (self.smooth + (count - before) as f64 / span.as_secs_f64()) / 2.0;
            self.last = Some((now, count));
        }
        self.smooth.round() as u32
    }
}
