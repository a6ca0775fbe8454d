//! Runs a node with its HTTP server: startup, readiness and graceful shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tokio::runtime::Runtime;
use tokio::signal::unix::SignalKind;

use super::Args;
use super::assemble::{self, Assembled};
use super::state::state;
use crate::args::options::Bytes;
use crate::cli::http::{self, HttpAddress};
use crate::cli::join::{Bootstrap, Endpoint};
use crate::cli::signals::Signals;
use crate::log::status_line;
use crate::node::{Node, device::DeviceName, host, rank::Rank};
use crate::server::{LoadProgress, Server, ServerState};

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

/// A node whose model is loaded and whose HTTP server is open. Call [`run`](Self::run), then [`stop`](Self::stop).
pub struct Serving {
    pub node: Node,
    pub state: Arc<ServerState>,
    /// Whether the node accepts requests. `run` sets it once the node has joined its cluster.
    pub ready: Arc<AtomicBool>,
    server: Server,
    signals: Signals,
    bootstrap: Option<Bootstrap>,
    min_members: usize,
    drain_limit: Duration,
}

impl Serving {
    pub fn start(args: &Args, runtime: &Runtime, rank: Option<&Rank>, purpose: Purpose) -> anyhow::Result<Self> {
        let on_host = args.no_model || args.engine.device == DeviceName::Cpu;
        if on_host && args.host_kv_memory.is_some_and(|bytes| bytes.0 > 0) {
            bail!("--host-kv-memory requires a model on a GPU (--device cuda:0); otherwise use --kv-memory");
        }
        let spare_bytes = args.vllm.spare(args.engine.device)?;
        host::raise_file_limit();
        let bootstrap = args.join.bootstrap(rank, &args.fabric.cluster)?;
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

        let Assembled { node, files, launcher, min_members } =
            assemble::start(args, rank, &bootstrap, (address, &url), spare_bytes, progress)?;
        // Scripts may send a signal or a request as soon as they have read the node's description.
        let signals = runtime.block_on(async { Signals::watch(launcher) })?;
        let ready = Arc::new(AtomicBool::new(false));
        let state = state(args, files, &node, ready.clone())?;
        match peers_only {
            Some(_) => server.open_to_peers(&state),
            None => server.open(&state),
        }
        describe(&node, &url);
        let drain_limit = Duration::from_secs(args.drain_seconds.into());
        Ok(Self { node, state, ready, server, signals, bootstrap: Some(bootstrap), min_members, drain_limit })
    }

    /// Joins the cluster and serves while `work` runs. Fails if the cluster cannot be joined.
    pub async fn run<T>(&mut self, work: impl Future<Output = T>) -> anyhow::Result<Result<T, Interrupt>> {
        let Self { node, ready, signals, bootstrap, min_members, .. } = self;
        let announce = async {
            if let Some(bootstrap) = bootstrap.take() {
                bootstrap.wait_for_members(node.view(), node.control_address(), *min_members, node.joiner()).await?;
            }
            node.wait_for_lendable_memory().await;
            ready.store(true, Ordering::Release);
            status_line(format_args!("ready"));
            std::future::pending().await
        };
        let lost = node.lost();
        tokio::select! {
            biased;
            failed = announce => failed,
            signal = signals.first() => Ok(Err(Interrupt::Signal(signal))),
            // The engine has already logged the cause and failed its requests.
            _ = lost.wait() => Ok(Err(Interrupt::DeviceLost)),
            done = work => Ok(Ok(done)),
        }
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

fn describe(node: &Node, url: &str) {
    let (id, fabric) = (node.instance(), node.control_address());
    status_line(format_args!("instance {id} on {}; {url} fabric {fabric}", node.describe()));
    if let Some(pages) = node.pages() {
        status_line(format_args!("KV memory of {id} on {pages}"));
    }
    if let Some(memory) = node.host_pool().and_then(|pool| pool.on_host()) {
        let (id, size) = (id.host_tier(), Bytes(memory.len()));
        status_line(format_args!("KV memory of {id} (host tier, {size}) on {}", memory.pages()));
    }
}
