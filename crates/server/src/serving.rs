//! A node together with its server.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use distkv_command::cluster_key::Origin;
use distkv_command::join::Endpoint;
use distkv_command::serve::{HttpAddress, ServeOptions};
use distkv_engine::node::host;
use distkv_node::Node;
use distkv_node::accounts::UsageLog;
use distkv_node::lifecycle::{self, Duty, Entrance, JobPurpose, ProcessRole, RunningNode};
use distkv_support::log::status_line;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use crate::drain::DrainRoute;
use crate::{HttpServer, ImageReader, ServerState, TlsFiles, listen, media};

/// The most requests that are tokenized or have their images fetched at once. Each thread has a stack.
const BLOCKING_THREADS: usize = 128;
/// The most threads that carry tokens. They share one dispatcher, so more would only wait for it.
const MAX_WORKERS: usize = 16;
/// Decoding one image may take the free memory divided by this.
const DECODING_MEMORY_DIVISOR: usize = 4;

/// Serves until SIGTERM or SIGINT. Fails if the device or a rank of the instance is lost. `models` has the options for
/// each model, or one entry for a node without any.
pub fn run(models: Vec<ServeOptions>) -> Result<ExitCode> {
    let models = Arc::<[_]>::from(ServeOptions::of_one_node(models));
    let mut role = ProcessRole::form(&models, JobPurpose::Serve)?;
    if role.is_follower() {
        return role.follow(models);
    }
    let runtime =
        lifecycle::runtime(host::cores(None, 1).clamp(2, MAX_WORKERS)).max_blocking_threads(BLOCKING_THREADS).build();
    let runtime = runtime.context("cannot start the server's threads")?;
    let served = ServingNode::start(&models, &runtime, &mut role, Duty::Server).and_then(|mut serving| {
        let Err(_) = runtime.block_on(serving.running.run(std::future::pending::<Infallible>()))?;
        status_line(format_args!("draining"));
        serving.stop(&runtime, async {})
    });
    // A request that was cut off may have left a thread in a file system that hangs.
    runtime.shutdown_background();
    served.map(|()| ExitCode::SUCCESS)
}

/// A node whose HTTP server is open. [Run](RunningNode::run) it, and then [`stop`](Self::stop) it.
pub struct ServingNode {
    pub running: RunningNode,
    pub state: Arc<ServerState>,
    server: HttpServer,
}

impl ServingNode {
    /// `models` is as for [`run`]. `role` must not be a follower's.
    pub fn start(models: &[ServeOptions], runtime: &Runtime, role: &mut ProcessRole, duty: Duty) -> Result<Self> {
        let options = &models[0];
        let _entered = runtime.enter();
        let entrance = Entrance::open(options, role, duty)?;
        let rank = role.rank.as_ref();
        let is_for_peers = duty != Duty::Server && options.http.address.is_none();
        let any = HttpAddress::Tcp(Endpoint { host: Some(entrance.bootstrap.listen.ip().to_string()), port: 0 });
        // Bind before loading the model: a port in use fails at once, and probes see the progress.
        let given = if is_for_peers { Some(&any) } else { options.http.address.as_ref() };
        let (mut listener, mut url) =
            runtime.block_on(listen::listen(given, rank, role.agreement.shares_http_address))?;
        if let Some(files) = tls_files(options)? {
            tokio::spawn(files.clone().follow(signal(SignalKind::hangup()).context("cannot handle SIGHUP")?));
            listener = listener.with_tls(files.acceptor()?);
            url = url.replacen("http://", "https://", 1);
        }
        // All ranks have the same options, so one speaks for them.
        let address = listener.address();
        let speaks = !is_for_peers && rank.is_none_or(|rank| rank.rank == 0);
        let notes = if speaks { access_notes(options, address)? } else { Vec::new() };
        let usage_log = usage_log(options, address)?;
        let server = HttpServer::loading(listener, entrance.progress.clone(), options.access.allow_origin.clone());
        tracing::info!(address = address.map(tracing::field::display), "accepting connections");

        let running = RunningNode::start(models, runtime, role, entrance, (address, url))?;
        usage_log.into_iter().for_each(|log| _ = running.node.accounts.log.set(log));
        let mut state = configure(options, running.node.clone());
        if duty == Duty::Server {
            let key = state.api_keys.operator.is_none().then(|| options.fabric.key()).transpose()?;
            state.drain_route = Some(DrainRoute::new(running.job.clone(), key.as_ref()));
        }
        let state = Arc::new(state);
        if is_for_peers {
            server.open_to_peers(&state)
        } else {
            server.open(&state)
        }
        notes.iter().for_each(|note| status_line(format_args!("{note}")));
        Ok(Self { running, state, server })
    }

    /// See [`RunningNode::stop`]. The node stays in the cluster until `linger` has resolved too.
    pub fn stop(self, runtime: &Runtime, linger: impl Future<Output = ()>) -> Result<()> {
        let Self { running, state, server } = self;
        let drained = async { tokio::join!(server.drain(&state), linger).0.context("the HTTP server failed") };
        let stopped = running.stop(runtime, drained);
        match (stopped, state.accounts.flush()) {
            (Err(failure), Err(loss)) => Err(failure.context(loss)),
            (stopped, flushed) => stopped.and(flushed),
        }
    }
}

/// Fails if a node with these options would not start, as far as that shows without weights, devices, ports and peers.
/// Returns the names of its models.
pub fn check(models: Vec<ServeOptions>) -> Result<Vec<String>> {
    let models = ServeOptions::of_one_node(models);
    tls_files(&models[0])?;
    if let Some(dir) = &models[0].access.usage_log {
        UsageLog::check(dir).with_context(|| format!("--usage-log {}", dir.display()))?;
    }
    lifecycle::check(&models)
}

fn tls_files(options: &ServeOptions) -> Result<Option<Arc<TlsFiles>>> {
    let paths = options.clients.tls_cert.as_ref().zip(options.clients.tls_key.as_ref());
    paths.map(|(certificate, key)| TlsFiles::open(certificate, key)).transpose().context("--tls-cert, --tls-key")
}

/// A node keeps its file when it restarts.
fn usage_log(options: &ServeOptions, http: Option<SocketAddr>) -> Result<Option<UsageLog>> {
    let Some(dir) = &options.access.usage_log else { return Ok(None) };
    let node = format!("{}-{}", host::name(), http.map_or("unix".into(), |http| http.port().to_string()));
    UsageLog::open(dir, &node).map(Some).with_context(|| format!("--usage-log {}", dir.display()))
}

/// What to tell the user that the clients of a server at `http`, or else on a Unix socket, need. Fails if it can have none.
fn access_notes(options: &ServeOptions, http: Option<SocketAddr>) -> Result<Vec<String>> {
    let key = options.fabric.key()?;
    let is_cut_off = options.join.fabric_listen.is_some() && matches!(key.origin, Origin::NoHome(_));
    let on_peers = is_cut_off.then(|| format!("no node can join this one: {}", key.advice()));
    Ok(on_peers.into_iter().chain(options.access.note(&key, http)?).collect())
}

fn configure(options: &ServeOptions, node: Arc<Node>) -> ServerState {
    let allowed = options.media.clone();
    let memory = host::allocatable_memory();
    let fetch = Arc::new(move |url: &str, deadline| media::fetch(&allowed, url, deadline));
    ServerState::new(node)
        .with_origins(options.access.allow_origin.clone())
        .with_response_store(options.clients.response_store.0)
        .with_image_reader(ImageReader::new(fetch, memory.map_or(usize::MAX, |it| it / DECODING_MEMORY_DIVISOR)))
        .with_drain_limit(lifecycle::request_drain_limit(options))
}
