//! The parts that engine and lender instances have in common, and the start of their threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_cluster::control::controller::{Config, LocalStats};
use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::rmanager::{LentPool, PoolSource, RManager};
use distkv_cluster::control::row::Profile;
use distkv_compute::device::HolderKernel;
use distkv_fabric::Waker;
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use tokio::sync::watch;

use super::cache::Cache;
use super::clear::{ClearDisk, start_disk_clearer};
use super::config::{NodeConfig, Tuning};
use super::control_loop::{Hooks, NodeCommand, NodeLink, Occupant};
use super::identity::machine_tag;
use super::measure::PathProber;
use super::running::ModelInfo;
use super::sockets::Sockets;
use super::start::StartError;
use super::transports::Transports;
use super::{Instance, NodeControl, Snapshot};
use crate::attention::creditor::{Creditor, CreditorStats};
use crate::attention::stats::ExchangeStats;
use crate::engine::{EngineHandle, Running};

/// An instance during startup.
pub(super) struct Assembly {
    node: NodeControl,
    /// The main pool's lane listeners.
    pub(super) creditors: Transports,
    /// How long their threads spin before they sleep.
    pub(super) creditor_spin: Duration,
    pub(super) rmanager: RManager,
    pub(super) host_tier: Option<HostTierParts>,
    pub(super) clear_disk: Option<ClearDisk>,
    pub(super) updates: Option<watch::Receiver<Snapshot>>,
    pub(super) config: Config,
    pub(super) link: NodeLink,
    inbox: mpsc::Receiver<NodeCommand>,
    pub(super) threads: Threads,
}

/// The host tier during startup.
pub(super) struct HostTierParts {
    pub(super) pool: Arc<KvPool>,
    pub(super) rmanager: RManager,
    pub(super) listeners: Transports,
    /// One attention kernel per listener.
    pub(super) holders: Vec<Box<dyn HolderKernel>>,
    /// How long its creditor threads spin before they sleep.
    pub(super) spin: Duration,
}

/// A node's threads, or an instance's threads except for the engine thread.
#[derive(Default)]
pub(super) struct Threads {
    pub(super) stop: Arc<AtomicBool>,
    pub(super) wakers: Vec<Waker>,
    pub(super) handles: Vec<JoinHandle<()>>,
}

impl Threads {
    pub(super) fn stop(self) {
        self.stop.store(true, Ordering::Release);
        self.wakers.iter().for_each(Waker::wake);
        for thread in self.handles {
            if thread.join().is_err() {
                tracing::error!("a fabric thread panicked");
            }
        }
    }

    /// Starts one thread per listener, which serves attention queries over `loans`.
    pub(super) fn start_creditors(
        &mut self,
        prefix: &str,
        loans: &Arc<LentPool>,
        listeners: Transports,
        holders: Vec<Box<dyn HolderKernel>>,
        Tuning { spin, gate_timeout, .. }: Tuning,
    ) -> std::io::Result<Arc<CreditorStats>> {
        let stats = Arc::new(CreditorStats::default());
        for (transport, kernel) in listeners.into_iter().zip(holders) {
            self.wakers.push(transport.waker());
            let name = format!("{prefix}-{}", transport.name());
            let creditor = Creditor::new(transport, loans.clone(), kernel, stats.clone(), gate_timeout);
            let stop = self.stop.clone();
            self.handles.push(std::thread::Builder::new().name(name).spawn(move || creditor.run(&stop, spin))?);
        }
        Ok(stats)
    }
}

/// The addresses to advertise for these listeners.
fn addresses(listeners: &Transports) -> Vec<String> {
    let machine = machine_tag().filter(|_| listeners.iter().any(|listener| listener.name() == "shm"));
    listeners.iter().map(|listener| listener.address().0).chain(machine).collect()
}

impl Assembly {
    pub(super) fn new(
        config: &NodeConfig,
        sockets: Sockets,
        source: PoolSource,
        role: Role,
    ) -> Result<Self, StartError> {
        let Sockets { node, instance, creditors, .. } = sockets;
        let mut control_config = node.control_config(instance, role)?;
        let (link, inbox) = node.new_link();
        control_config.profile.creditor = addresses(&creditors);
        control_config.is_isolated = config.is_isolated && role == Role::Engine;
        Ok(Self {
            creditor_spin: config.tuning.spin,
            link,
            node,
            creditors,
            rmanager: RManager::new(source, config.lend, config.tuning.lease),
            host_tier: None,
            clear_disk: None,
            updates: None,
            config: control_config,
            inbox,
            threads: Threads::default(),
        })
    }

    /// Tells the control plane what the model's blocks and queries are like.
    pub(super) fn describe_blocks(&mut self, shape: KvShape, sizes: Sizes, groups: LocalGroups) {
        self.config.shape = Some(shape);
        self.config.top_k = sizes.top_k;
        self.config.query_bytes = sizes.query_bytes;
        self.config.layers = Some(sizes.layers);
        if let Some(index) = groups.index() {
            self.config.index_span = u16::try_from(index.span).unwrap_or(u16::MAX).try_into().ok();
        }
    }

    pub(super) fn finish(
        self,
        config: &NodeConfig,
        engine: Option<Running>,
        cache: Cache,
        holders: Vec<Box<dyn HolderKernel>>,
        exchange: Arc<ExchangeStats>,
        describe: String,
    ) -> Result<Instance, StartError> {
        let mut threads = self.threads;
        let rmanager_pool = self.rmanager.lent_pool().clone();
        let tuning = |spin| Tuning { spin, ..config.tuning };
        let creditor_stats =
            threads.start_creditors("creditor", &rmanager_pool, self.creditors, holders, tuning(self.creditor_spin))?;
        let instance = self.config.instance;
        let Profile { model, updates, .. } = &self.config.profile;
        let model = updates.as_ref().map(|group| group.runs).or(*model);
        let host = self.config.profile.host;
        let mut host_tier = None;
        let mut host_creditor_stats = Arc::default();
        if let Some(HostTierParts { rmanager, listeners, holders, spin, .. }) = self.host_tier {
            let addresses = addresses(&listeners);
            host_creditor_stats =
                threads.start_creditors("host", rmanager.lent_pool(), listeners, holders, tuning(spin))?;
            host_tier = Some((rmanager, addresses));
        }
        let handle = engine.as_ref().map(|engine| engine.handle.clone());
        let stats = local_stats(handle, self.updates, creditor_stats.clone(), host_creditor_stats.clone());
        let hooks = Hooks {
            inbox: self.inbox,
            leases: self.link.leases.clone(),
            engine: engine.as_ref().map(|engine| engine.commands.clone()),
            clear_disk: self.clear_disk.map(|clear| start_disk_clearer(clear, self.link.clone())).transpose()?,
            local_stats: Box::new(stats),
        };
        self.node.attach(Occupant { config: self.config, rmanager: self.rmanager, host_tier, hooks })?;
        if engine.is_some() {
            let fabric = config.fabric;
            let at = config.fabric_listen.ip();
            let options = config.fabric_options(config.security());
            // These transport kinds were already opened once; if reopening fails, link speeds just go unmeasured.
            let open =
                move || fabric.open(at, &options, false).map_or_else(|_| Vec::new(), |(transports, _)| transports);
            let table = exchange.paths.clone();
            let link = self.link.clone();
            let stop = threads.stop.clone();
            let of_node = self.node.paths().clone();
            let view = self.node.view().clone();
            let thread = PathProber { table, of_node, view, host, link, open, stop }.start()?;
            let paths = thread.thread().clone();
            threads.wakers.push(Waker::new(move || paths.unpark()));
            threads.handles.push(thread);
        }
        Ok(Instance {
            id: instance,
            node: self.node,
            engine,
            pool: None,
            host_pool: None,
            cache,
            rmanager_pool,
            exchange,
            creditor_stats,
            host_creditor_stats,
            link: self.link,
            threads,
            describe,
            pages: None,
            updates: None,
            model: ModelInfo { fingerprint: model, ..ModelInfo::default() },
        })
    }
}

/// Returns a function that collects the load and speed for this node's ledger row.
fn local_stats(
    engine: Option<EngineHandle>,
    updates: Option<watch::Receiver<Snapshot>>,
    creditor: Arc<CreditorStats>,
    host_creditor: Arc<CreditorStats>,
) -> impl FnMut() -> LocalStats + Send {
    let mut rate = Rate::default();
    let memory = |stats: &CreditorStats| stats.key_ns().map(|key_ns| PerfModel::of_memory(key_ns).rounded());
    move || {
        let stats = engine.as_ref().map(EngineHandle::stats).unwrap_or_default();
        LocalStats {
            running: stats.running as u32,
            waiting: (stats.waiting - stats.deferred) as u32,
            tokens_s: rate.update(Instant::now(), stats.generated_tokens),
            // A lender has no engine, but peers still need its attention speed for planning.
            perf: if engine.is_some() { stats.perf.map(PerfModel::rounded) } else { memory(&creditor) },
            backlog: stats.backlog,
            host_key_ns: memory(&host_creditor).map(|perf| perf.key_ns),
            updates: updates.as_ref().map(|snapshots| snapshots.borrow().row),
        }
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
