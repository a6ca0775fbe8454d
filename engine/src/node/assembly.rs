//! The parts that engine and lender nodes have in common, and the start of their threads.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_cluster::control::controller::{Config, Controller, LocalStats};
use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::rmanager::{LentPool, PoolSource, RManager};
use distkv_cluster::control::row::Profile;
use distkv_compute::device::HolderKernel;
use distkv_fabric::{Transport, Waker};
use distkv_kv::groups::LocalGroups;
use distkv_kv::leases::Leases;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvShape};
use tokio::sync::watch;

use super::cache::Cache;
use super::clear::{ClearDisk, start_disk_clearer};
use super::config::NodeConfig;
use super::control_loop::{ClusterView, ControlLoop, NodeCommand, NodeLink};
use super::datagrams::Datagrams;
use super::identity::{host_id, machine_tag};
use super::listen::parse;
use super::measure::PathProber;
use super::running::ModelInfo;
use super::sockets::Sockets;
use super::start::NodeError;
use super::transports::Transports;
use super::{Node, Snapshot};
use crate::attention::creditor::{Creditor, CreditorStats};
use crate::attention::stats::ExchangeStats;
use crate::engine::{EngineHandle, Running};

/// A node during startup.
pub(super) struct Assembly {
    control: Box<dyn Transport>,
    gossip: UdpSocket,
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

/// A node's threads other than the engine's.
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
        spin: Duration,
    ) -> std::io::Result<Arc<CreditorStats>> {
        let stats = Arc::new(CreditorStats::default());
        for (transport, kernel) in listeners.into_iter().zip(holders) {
            self.wakers.push(transport.waker());
            let name = format!("{prefix}-{}", transport.name());
            let creditor = Creditor::new(transport, loans.clone(), kernel, stats.clone());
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
        (instance, role): (InstanceId, Role),
    ) -> Result<Self, NodeError> {
        let Sockets { control, gossip, creditors, .. } = sockets;
        let (cluster, key) = config.credentials();
        let (commands, inbox) = mpsc::channel();
        let profile = Profile {
            role,
            model: None,
            host: host_id(),
            rank: config.rank,
            layout: Default::default(),
            control: vec![control.address().0],
            creditor: addresses(&creditors),
            cache: Vec::new(),
            http: config.http.clone(),
            peers: config.peers.map(|address| address.to_string()),
            updates: None,
            parent: config.parent,
        };
        let join = config.join.iter().map(|address| parse(address)).collect::<Result<_, _>>()?;
        let control_config = Config {
            job: config.job.map(|job| job.id),
            key,
            authority: config.authority(),
            join,
            is_isolated: config.is_isolated && role == Role::Engine,
            heartbeat: config.tuning.heartbeat,
            lost_after: config.tuning.lost_after,
            suspicion: config.tuning.suspicion,
            // A peer that may be silent for this long may also be that slow to reply.
            ask_timeout: config.tuning.suspicion,
            hello_timeout: 2 * config.tuning.suspicion,
            ..Config::new(instance, cluster, profile, gossip.local_addr()?)
        };
        Ok(Self {
            creditor_spin: config.tuning.spin,
            link: NodeLink { commands, waker: control.waker(), leases: Leases::default() },
            control: Box::new(control),
            gossip,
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
        (self.config.shape, self.config.top_k, self.config.query_bytes) = (Some(shape), sizes.top_k, sizes.query_bytes);
        if let LocalGroups::Index { span } = groups {
            self.config.index_span = u16::try_from(span).unwrap_or(u16::MAX).try_into().ok();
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
    ) -> Result<Node, NodeError> {
        let mut threads = self.threads;
        let rmanager_pool = self.rmanager.lent_pool().clone();
        let creditor_stats =
            threads.start_creditors("creditor", &rmanager_pool, self.creditors, holders, self.creditor_spin)?;
        let (instance, Profile { model, updates, .. }) = (self.config.instance, &self.config.profile);
        let model = updates.as_ref().map(|group| group.runs).or(*model);
        let control_address = self.config.profile.control[0].clone();
        let (host, directory) = (self.config.profile.host, self.config.directory.clone());
        let mut controller = Controller::new(self.config, self.rmanager, rand::random())?;
        let mut host_creditor_stats = Arc::default();
        if let Some(HostTierParts { rmanager, listeners, holders, spin, .. }) = self.host_tier {
            let addresses = addresses(&listeners);
            host_creditor_stats = threads.start_creditors("host", rmanager.lent_pool(), listeners, holders, spin)?;
            controller = controller.with_host_tier(rmanager, addresses)?;
        }
        let (datagrams, thread) = Datagrams::start(self.gossip, self.control.waker(), threads.stop.clone())?;
        threads.handles.push(thread);
        let view = ClusterView::new(instance);
        let handle = engine.as_ref().map(|engine| engine.handle.clone());
        let control = ControlLoop {
            transport: self.control,
            datagrams,
            controller,
            inbox: self.inbox,
            leases: self.link.leases.clone(),
            engine: engine.as_ref().map(|engine| engine.commands.clone()),
            clear_disk: self.clear_disk.map(|clear| start_disk_clearer(clear, self.link.clone())).transpose()?,
            local_stats: Box::new(local_stats(
                handle,
                self.updates,
                creditor_stats.clone(),
                host_creditor_stats.clone(),
            )),
            host,
            view: view.clone(),
            // A parent logs the same, and better knows which members have left.
            is_transient: config.is_transient || config.parent.is_some(),
        };
        threads.handles.push(control.start()?);
        if engine.is_some() {
            let (fabric, at, options) =
                (config.fabric, config.fabric_listen.ip(), config.fabric_options(config.security()));
            // These transport kinds were already opened once; if reopening fails, link speeds just go unmeasured.
            let open =
                move || fabric.open(at, &options, false).map_or_else(|_| Vec::new(), |(transports, _)| transports);
            let (table, link, stop) = (exchange.paths.clone(), self.link.clone(), threads.stop.clone());
            let thread = PathProber { table, view: view.clone(), host, link, open, stop }.start()?;
            let paths = thread.thread().clone();
            threads.wakers.push(Waker::new(move || paths.unpark()));
            threads.handles.push(thread);
        }
        Ok(Node {
            instance,
            control_address,
            engine,
            pool: None,
            host_pool: None,
            cache,
            rmanager_pool,
            exchange,
            creditor_stats,
            host_creditor_stats,
            directory,
            view,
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
