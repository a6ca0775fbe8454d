//! Runs a node with its HTTP server: startup, readiness and graceful shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use distkv_command::join::{Bootstrap, Endpoint};
use distkv_command::signals::Signals;
use distkv_compute::device::cuda::Features;
use distkv_engine::node::host::Launcher;
use distkv_engine::node::parallel::RankInfo;
use distkv_engine::node::weights::Loaders;
use distkv_engine::node::{ApiKeys, Node, device::DeviceName, host};
use distkv_engine::parallel::{Ending, Group, Watch};
use distkv_engine::watchdog;
use distkv_server::{LoadProgress, Server, ServerState};
use distkv_support::Bytes;
use distkv_support::log::status_line;
use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::Runtime;
use tokio::signal::unix::SignalKind;

use super::instance::Instance;
use super::{Args, Role, assemble, description, loaders, state};
use crate::cli::http::{self, HttpAddress};

/// How long a leader that is loading has to notice by itself that its instance has ended.
const LOAD_ABORT_DELAY: Duration = Duration::from_secs(1);
/// How long a leader has to exit after its instance has failed. Its engine never ends if its own device hangs.
pub(super) const EXIT_DELAY: Duration = Duration::from_secs(5);
/// How long after the drain limit a node that was told to stop may still take. It then exits, whatever it is stuck in.
const STOP_DELAY: Duration = Duration::from_secs(5);
/// A node that joins nobody may be the restarted first node of a cluster. It waits this long for its former peers, which
/// contact it every 2 s, before it serves the weights and adapters on its command line.
const FORMER_PEERS_DELAY: Duration = Duration::from_secs(3);
/// The longest wait for members to answer whether they hold this node's KV shape.
const CREDITORS_DELAY: Duration = Duration::from_secs(1);

/// What a node is started for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Server,
    /// A rank of `distkv batch`. Unless it is given an HTTP address, it takes any port and serves only other nodes.
    Batch,
}

/// Why [`Serving::run`] did not finish its work.
pub enum Interrupt {
    Signal(SignalKind),
    /// [`Serving::stop`] returns the cause.
    DeviceLost,
}

/// What a node opens before it loads a model.
pub(super) struct Entrance {
    pub bootstrap: Bootstrap,
    pub group: Option<Group>,
    pub loaders: Option<Loaders>,
    /// It answers with `progress` until it is opened.
    pub server: Server,
    pub address: Option<SocketAddr>,
    pub url: String,
    progress: Arc<LoadProgress>,
    is_for_peers: bool,
}

impl Entrance {
    pub fn open(args: &Args, runtime: &Runtime, role: &mut Role, purpose: Purpose) -> anyhow::Result<Self> {
        let on_host = args.no_model || args.engine.device == DeviceName::Cpu;
        if on_host && args.host_kv_memory.is_some_and(|bytes| bytes.0 > 0) {
            bail!("--host-kv-memory requires a model on a GPU (--device cuda:0); otherwise use --kv-memory");
        }
        // Fails before a model is downloaded.
        args.vllm.spare(args.engine.device)?;
        host::raise_file_limit();
        let rank = role.rank.as_ref();
        let (mut bootstrap, group, mut loaders) = match role.instance.take() {
            Some(Instance { bootstrap, group, loaders, .. }) => (bootstrap, Some(group), loaders),
            None => (args.join.bootstrap(rank, &args.fabric.cluster)?, None, None),
        };
        // All ranks have the same options, so one speaks for them.
        if rank.is_none_or(|rank| rank.rank == 0) {
            report_exposure(args, bootstrap.listen);
        }
        let peers_only = (purpose == Purpose::Batch && args.http.address.is_none())
            .then(|| HttpAddress::Tcp(Endpoint { host: Some(bootstrap.listen.ip().to_string()), port: 0 }));
        // Bind before loading the model: a port in use fails at once, and probes see the progress.
        let (listener, url) =
            runtime.block_on(http::listen(peers_only.as_ref().or(args.http.address.as_ref()), rank))?;
        let (listener, url) = args.clients.apply_tls(listener, url)?;
        let (address, progress) = (listener.address(), Arc::new(LoadProgress::default()));
        let server =
            runtime.block_on(async { Server::loading(listener, progress.clone(), args.clients.allow_origin.clone()) });
        tracing::info!(address = address.map(tracing::field::display), "accepting connections");

        if let (Some(rank), None) = (rank, &group) {
            loaders = loaders::meet(args, rank, &mut bootstrap);
        }
        Ok(Self { bootstrap, group, loaders, server, address, url, progress, is_for_peers: peers_only.is_some() })
    }
}

/// Says what the lack of a cluster key means for a node that `listens` for peers at this address.
fn report_exposure(args: &Args, listens: SocketAddr) {
    if args.fabric.cluster_key_file.is_some() {
        return;
    }
    let keys = args.api_keys();
    if !listens.ip().is_loopback() {
        let more = if keys == ApiKeys::None {
            ", run requests, clear the cache and make any update that is enabled"
        } else {
            ""
        };
        status_line(format_args!(
            "the cluster has no key, so anyone who reaches {} and guesses the cluster's name can join it, read and \
             supply KV{more}; create a key with `distkv keygen FILE`, and pass --cluster-key-file FILE to all nodes",
            listens.ip()
        ));
    }
    if keys == ApiKeys::OnlyFile {
        status_line(format_args!(
            "this node takes no updates and no requests to clear its cache from other nodes, because --api-key-file \
             gives them no secret to prove; to allow that, give all nodes the same --api-key"
        ));
    }
}

/// A node whose model is loaded and whose HTTP server is open. Call [`run`](Self::run), then [`stop`](Self::stop).
pub struct Serving {
    pub node: Node,
    pub state: Arc<ServerState>,
    /// Whether the node accepts requests. `run` sets it once the node has joined its cluster.
    pub ready: Arc<AtomicBool>,
    server: Server,
    signals: Signals,
    /// The instance's other ranks, if it has any.
    ranks: Option<Watch>,
    bootstrap: Option<Bootstrap>,
    min_members: usize,
    drain_limit: Duration,
}

impl Serving {
    /// `role` must not be a follower's.
    pub fn start(args: &Args, runtime: &Runtime, role: &mut Role, purpose: Purpose) -> anyhow::Result<Self> {
        let Entrance { bootstrap, group, loaders, server, address, url, progress, is_for_peers } =
            Entrance::open(args, runtime, role, purpose)?;
        let (rank, ranks) = (role.rank.as_ref(), group.as_ref().map(|group| group.watch().clone()));
        let guard = ranks.clone().map(|ranks| runtime.spawn(exit_if_failed(ranks, LOAD_ABORT_DELAY)));
        let (config, launcher) =
            (assemble::node_config(args, rank, &bootstrap, (address, &url))?, rank.and_then(|_| Launcher::find()));
        let files = args.model.path().map(|_| args.tower.open(&args.model)).transpose().map_err(|it| args.blame(it))?;
        let loaded = match &files {
            Some(files) => {
                let load = || assemble::engine(args, (rank, group, loaders), config.clone(), (files, 1), progress);
                let own = description::own_model(args, files)?;
                description::while_loading(args, files, load).map(|(node, described)| (node, Some((own, described))))
            }
            None => assemble::lender(args, rank, &config).map(|node| (node, None)),
        };
        guard.inspect(|guard| guard.abort());
        let (node, model) = loaded.map_err(|error| args.blame(error))?;
        if let Some(ranks) = &ranks {
            runtime.spawn(exit_if_failed(ranks.clone(), EXIT_DELAY));
        }
        let min_members = min_members(args, &bootstrap, &node, role.nodes);
        // Scripts may send a signal or a request as soon as they have read the node's description.
        let signals = runtime.block_on(async { Signals::watch(launcher) })?;
        let ready = Arc::new(AtomicBool::new(false));
        let state = Arc::new(match model {
            Some((own, described)) => {
                let instance = state::instance(args, &node, (0, &own.names[0]), described, ready.clone())?;
                let (monitor, models) = (instance.monitor.clone(), vec![(own, instance.packed.clone())]);
                state::state(args, (&node, monitor), models, &config, ready.clone())?.with_instance(instance)
            }
            None => state::state(args, (&node, state::monitor(&node, None)), Vec::new(), &config, ready.clone())?,
        });
        match is_for_peers {
            true => server.open_to_peers(&state),
            false => server.open(&state),
        }
        describe(&node, &url, node.control_address());
        let drain_limit = Duration::from_secs(args.drain_seconds.into());
        Ok(Self { node, state, ready, server, signals, ranks, bootstrap: Some(bootstrap), min_members, drain_limit })
    }

    /// Joins the cluster and serves while `work` runs. Fails if the cluster cannot be joined.
    pub async fn run<T>(&mut self, work: impl Future<Output = T>) -> anyhow::Result<Result<T, Interrupt>> {
        let Self { node, state, ready, signals, ranks, bootstrap, min_members, drain_limit, .. } = self;
        let announce = async {
            if let Some(mut bootstrap) = bootstrap.take() {
                join(&mut bootstrap, node, *min_members, node.updates().is_some()).await?;
            }
            node.wait_for_lendable_memory().await;
            if let Some(updates) = node.updates() {
                state.catch_up(0, updates).await;
            }
            ready.store(true, Ordering::Release);
            status_line(format_args!("ready"));
            std::future::pending().await
        };
        let signal_at_follower = async {
            match ranks {
                Some(ranks) => ranks.drain_requested().await,
                None => std::future::pending().await,
            }
        };
        let lost = node.lost();
        let outcome = tokio::select! {
            biased;
            failed = announce => failed,
            signal = signals.first() => Ok(Err(Interrupt::Signal(signal))),
            () = signal_at_follower => Ok(Err(Interrupt::Signal(SignalKind::terminate()))),
            // The engine has already logged the cause and failed its requests.
            _ = lost.wait() => Ok(Err(Interrupt::DeviceLost)),
            done = work => Ok(Ok(done)),
        };
        if let Ok(Err(_)) = outcome {
            limit_shutdown(*drain_limit);
        }
        outcome
    }

    /// Drains the node: debtors migrate their blocks away while its requests finish. It stays in the cluster until
    /// `linger` has resolved too. Fails if the device was lost, so that a supervisor restarts the node.
    pub fn stop(self, runtime: &Runtime, linger: impl Future<Output = ()>) -> anyhow::Result<()> {
        let Self { node, state, server, drain_limit, .. } = self;
        let (deadline, lost) = (Instant::now() + drain_limit, node.lost());
        node.drain();
        let (drained, ()) = runtime.block_on(async { tokio::join!(server.drain(&state), linger) });
        drained.context("the HTTP server failed")?;
        node.shut_down(deadline);
        lost.reason().map_or(Ok(()), |reason| bail!("exiting because {reason}"))
    }
}

/// The number of other nodes to wait for, in a job of this many `nodes`.
pub(super) fn min_members(args: &Args, bootstrap: &Bootstrap, node: &Node, nodes: usize) -> usize {
    let joins = bootstrap.join.iter().any(|address| node.control_address() != format!("tcp://{address}"));
    args.min_members.unwrap_or(joins.into()).max(nodes - 1)
}

pub(super) async fn join(
    bootstrap: &mut Bootstrap,
    node: &Node,
    min_members: usize,
    takes_updates: bool,
) -> anyhow::Result<()> {
    // Nobody knows a port that the system has just chosen.
    let (may_be_known, started) = (takes_updates && bootstrap.listen.port() != 0, Instant::now());
    bootstrap.wait_for_members(node.view(), node.control_address(), min_members, node.joiner()).await?;
    while may_be_known && node.view().members() == 0 && started.elapsed() < FORMER_PEERS_DELAY {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // A long prompt would be rejected until the members of other KV shapes have said what they lend.
    let joined = Instant::now();
    while node.view().awaits_creditors() && joined.elapsed() < CREDITORS_DELAY {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Ends the process if it outlives a failure of its instance by `delay`. Neither loading nor a step can be interrupted.
pub(super) async fn exit_if_failed(ranks: Watch, delay: Duration) {
    if let Ending::Failed(reason) = ranks.ended().await {
        tokio::time::sleep(delay).await;
        status_line(format_args!("exiting because {reason}"));
        std::process::exit(1);
    }
}

/// Ends the process with an error if it outlives the drain, from a thread that waits for nothing else.
pub(super) fn limit_shutdown(drain_limit: Duration) {
    let delay = drain_limit + STOP_DELAY;
    let start = |name: &str, delay, end: fn()| {
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || (std::thread::sleep(delay), end()));
        thread.err().into_iter().for_each(|error| tracing::warn!(%error, "cannot limit the time of the shutdown"));
    };
    start("exit", delay, || {
        let cause = watchdog::stalled().unwrap_or_else(|| "the shutdown has not ended within --drain-seconds".into());
        status_line(format_args!("exiting because {cause}"));
        std::process::exit(1)
    });
    // The log, or a driver's exit handler, may hang too.
    start("kill", delay + Duration::from_secs(2), || _ = kill_process(getpid(), Signal::KILL));
}

/// `fabric` is the address that other nodes can join.
pub(super) fn describe(node: &Node, url: &str, fabric: &str) {
    let id = node.instance();
    status_line(format_args!("instance {id} on {}; {url} fabric {fabric}", node.describe()));
    for RankInfo { rank, host, stage, first_layer: first, last_layer: last, weight_bytes, .. } in node.ranks() {
        let weights = Bytes(*weight_bytes as usize);
        status_line(format_args!(
            "rank {rank} on {host}: stage {stage}, layers {first} to {last}, {weights} of weights"
        ));
    }
    let features = |on| node.gpu_features().iter().filter(|it| it.on == on).map(|it| it.name).collect::<Features>();
    match (features(true), features(false)) {
        (Features::NONE, _) => {}
        (on, Features::NONE) => status_line(format_args!("GPU features on: {on}")),
        (on, off) => status_line(format_args!("GPU features on: {on}; off: {off}")),
    }
    if let Some(pages) = node.pages() {
        status_line(format_args!("KV memory of {id} on {pages}"));
    }
    if let Some(memory) = node.host_pool().and_then(|pool| pool.on_host()) {
        let (id, size) = (id.host_tier(), Bytes(memory.len()));
        status_line(format_args!("KV memory of {id} (host tier, {size}) on {}", memory.pages()));
    }
}
