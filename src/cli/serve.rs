//! `distkv serve`: one node of a cluster.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use clap::ArgGroup;
use distkv_fabric::verbs::device::{Near, SYSFS};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::clients::ClientOptions;
use super::control_metrics::ControlMetrics;
use super::http::{self, HttpOptions};
use super::join::{JoinOptions, Way};
use super::vllm::VllmOptions;
use crate::args::model::{self as model_arg, ModelArg};
use crate::args::options::{Bytes, EngineOptions, FabricOptions};
use crate::attention::exchange::Stage;
use crate::attention::paths::{LaneEntry, PathEntry, PathTable};
use crate::control::message::Role;
use crate::control::view::LedgerView;
use crate::device::cuda::driver;
use crate::engine::{EngineHandle, EngineStats};
use crate::ingress::{Identity, Ingress, IngressStats, Keys, Runner};
use crate::kv::rblock::InstanceId;
use crate::log::say;
use crate::model::guide::Guides;
use crate::model::hf::GenerationDefaults;
use crate::model::load::ModelFiles;
use crate::model::sampler::SamplingParams;
use crate::node::device::DeviceName;
use crate::node::host::{self, Launcher};
use crate::node::rank::{self, Rank};
use crate::node::{ClusterView, Node, NodeConfig};
use crate::server::{Model, ModelText, ServerState};

/// Arguments of `distkv serve`.
#[derive(clap::Args)]
#[command(group = ArgGroup::new("what").args(["MODEL", "model", "no_model"]).required(true).multiple(true))]
#[command(after_help = "Examples:
  distkv serve smollm2.gguf --port 8000 --fabric-listen 127.0.0.1:7946
  distkv serve --no-model --kv-memory 64GiB --port 8001 --join 127.0.0.1:7946
  mpirun -np 3 distkv serve DIR      # rank 0 on the fabric port, the others join it

What nodes say to each other is sealed under the cluster's key. Without --cluster-key-file whoever
knows the cluster's name can join.")]
pub struct Args {
    #[command(flatten)]
    model: ModelArg,
    /// Names under which the model is served, the first for answers; by default its file's or org/name.
    #[arg(long, env = "DISTKV_SERVED_MODEL_NAME", num_args = 1.., value_name = "NAME", display_order = 4)]
    served_model_name: Vec<String>,
    #[command(flatten)]
    http: HttpOptions,
    /// Run no model: lend memory to the others.
    #[arg(long, env = "DISTKV_NO_MODEL", conflicts_with_all = ["MODEL", "model"], help_heading = "Cluster")]
    no_model: bool,
    #[command(flatten)]
    join: JoinOptions,
    /// KV memory, e.g. 8GiB; by default all that the model leaves of a GPU's
    /// memory, else a quarter of what the system has free, shared by the ranks of
    /// a host.
    #[arg(long, env = "DISTKV_KV_MEMORY", display_order = 9)]
    kv_memory: Option<Bytes>,
    /// Host memory beside a GPU's, e.g. 64GiB: what a request has no room for on
    /// the GPU lies there, and is attended to there by the host's cores
    /// (--creditor-threads). Other nodes may borrow it too.
    #[arg(long, env = "DISTKV_HOST_KV_MEMORY", help_heading = "Memory")]
    host_kv_memory: Option<Bytes>,
    /// KV memory in tokens of the model, instead of --kv-memory.
    #[arg(long, env = "DISTKV_KV_TOKENS", conflicts_with = "kv_memory", help_heading = "Memory")]
    kv_tokens: Option<usize>,
    /// Share of the KV memory that may be lent; a node without a model lends all.
    #[arg(long, env = "DISTKV_LEND", value_parser = share, help_heading = "Memory")]
    lend: Option<f64>,
    /// Threads that answer queries over lent memory [default: 1; for --host-kv-memory half of --threads].
    #[arg(long, env = "DISTKV_CREDITOR_THREADS", value_parser = clap::value_parser!(u16).range(1..=1024))]
    #[arg(help_heading = "Computing")]
    creditor_threads: Option<u16>,
    /// Key that clients must send as a bearer token.
    #[arg(long, env = "DISTKV_API_KEY", hide_env_values = true, display_order = 5)]
    api_key: Option<String>,
    #[command(flatten)]
    clients: ClientOptions,
    /// Where requests run: on the instance that the ledger says has room, or
    /// always here. With `local` none is taken in for other nodes either.
    #[arg(long, env = "DISTKV_PLACE", value_enum, default_value_t, help_heading = "Requests")]
    place: Placing,
    /// Other members to wait for before the node is ready; by default all ranks of
    /// a launched job, and one where the node is told to join.
    #[arg(long, env = "DISTKV_MIN_MEMBERS", help_heading = "Cluster")]
    min_members: Option<usize>,
    /// SIGTERM and SIGINT end the node after this time at the latest, whatever still
    /// runs; a second one ends it at once.
    #[arg(long, env = "DISTKV_DRAIN_SECONDS", default_value_t = 25, help_heading = "Requests")]
    drain_seconds: u32,
    #[command(flatten)]
    engine: EngineOptions,
    #[command(flatten)]
    fabric: FabricOptions,
    #[command(flatten)]
    vllm: VllmOptions,
}

/// Where requests run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
enum Placing {
    /// Where the ledger says that there is room, here if it is all the same.
    #[default]
    Ledger,
    /// On the node that they were sent to.
    Local,
}

fn share(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|v| (0.0..=1.0).contains(v)).ok_or_else(|| format!("`{text}` is not a number from 0 to 1"))
}

/// Of the time to drain, the share that requests may take; what is left is for what is
/// lent.
const FOR_REQUESTS: f64 = 0.8;
/// Signals that come so soon after the first are the same: a launcher and the
/// terminal may both send one.
const ONE_SIGNAL: Duration = Duration::from_millis(300);
/// A node that drains waits this long for what is lent to become less.
const DRAIN_PATIENCE: Duration = Duration::from_secs(10);

/// Runs the subcommand until SIGTERM or SIGINT, or until the device is lost, which
/// is an error.
pub fn run(args: Args) -> anyhow::Result<()> {
    if args.host_kv_memory.is_some() && (args.no_model || args.engine.device == DeviceName::Cpu) {
        bail!("--host-kv-memory is for a model on a GPU (--device cuda:0); here all memory is the host's: --kv-memory");
    }
    let spare_bytes = args.vllm.spare(args.engine.device)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("server")
        .enable_all()
        .build()
        .context("starting the server's threads")?;
    raise_file_limit();
    let rank = rank::discover(|name| std::env::var(name).ok()).map_err(|e| anyhow!("rank environment: {e}"))?;
    // Taken before the model is loaded: a port in use is found out at once, and
    // requests wait while weights load.
    let (listener, http) = runtime.block_on(http::listen(args.http.address.as_ref(), rank.as_ref()))?;
    let (listener, http) = args.clients.secure(listener, http)?;
    let way = args.join.way(rank.as_ref(), &args.fabric.cluster)?;
    let config = node_config(&args, rank.as_ref(), &way, listener.address())?;
    let config =
        NodeConfig { http: http.trim_start_matches("https://").trim_start_matches("http://").to_string(), ..config };
    let launcher = rank.as_ref().and_then(|_| Launcher::find());

    let files = args.model.path().map(model_arg::open).transpose()?;
    let kv_bytes = kv_bytes(&args, files.as_ref(), rank.as_ref())?;
    let local = rank.as_ref().map_or(1, |rank| rank.local_size as usize);
    let threads = args.engine.threads.unwrap_or_else(|| host::cores(launcher.as_ref(), local));
    let node = match &files {
        Some(files) => {
            args.vllm.check(files, &args.engine)?;
            let mut parts = args.engine.model_parts(files, kv_bytes, threads)?;
            parts.spare_bytes = spare_bytes;
            Node::engine(&config, parts)?
        }
        None => Node::lender(&config, kv_bytes.unwrap_or(0))?,
    };
    let host_tier = host_tier(&args, &config, &node, threads)?;
    let ready = Arc::new(AtomicBool::new(false));
    // Before anybody is told that the node is there.
    let signals = runtime.block_on(async { Signals::watch() }).context("watching signals")?;
    let state = state(&args, files, &node, ready.clone())?;
    say(format_args!("instance {} on {}; {http} fabric {}", node.instance(), node.describe(), node.control_address()));
    for node in [Some(&node), host_tier.as_ref()].into_iter().flatten() {
        if let Some(pages) = node.pages() {
            say(format_args!("KV memory of {} on {pages}", node.instance()));
        }
    }
    let (drain, lost) = (node.drainer(), node.lost());
    let joins = way.join.iter().any(|address| node.control_address() != format!("tcp://{address}"));
    let wanted = match &rank {
        Some(rank) if rank.size > 1 => args.min_members.unwrap_or(0).max(rank.size as usize - 1),
        _ => args.min_members.unwrap_or(joins.into()),
    };
    let wanted = wanted + usize::from(host_tier.is_some());
    let (own, join) = (node.control_address().to_string(), node.joiner());
    let (view, draining) = (node.view().clone(), Arc::new(OnceLock::new()));
    runtime.block_on(async {
        let announce = async {
            way.follow(&view, &own, wanted, join).await?;
            if let Some(engine) = node.handle() {
                in_reach(&view, engine).await;
            }
            ready.store(true, Ordering::Release);
            say(format_args!("ready"));
            std::future::pending::<anyhow::Result<()>>().await
        };
        // From the signal on, debtors move what lies here elsewhere, while this
        // node's own requests finish.
        let (ending, began) = (lost.clone(), draining.clone());
        let terminated = async move {
            // The engine has said why, and has failed its requests.
            tokio::select! {
                () = signals.first() => {}
                () = orphaned(launcher) => {}
                _ = ending.wait() => {}
            }
            say(format_args!("draining"));
            began.get_or_init(Instant::now);
            drain();
        };
        let serve = crate::server::serve(listener, state, terminated);
        tokio::select! {
            result = serve => result.context("serving HTTP"),
            failed = announce => failed,
        }
    })?;
    let began = draining.get().copied().unwrap_or_else(Instant::now);
    leave(node, host_tier, began + Duration::from_secs(args.drain_seconds.into()));
    // A launcher is to start another.
    match lost.reason() {
        Some(reason) => bail!("ended because {reason}"),
        None => Ok(()),
    }
}

/// Ends a node and the host memory beside it, once nothing lent lies there, `until` then
/// at the latest.
fn leave(node: Node, host_tier: Option<Node>, until: Instant) {
    rehomed(node.view(), until);
    if let Some(host) = &host_tier {
        host.drain();
        rehomed(host.view(), until);
    }
    node.stop();
    if let Some(host) = host_tier {
        host.stop();
    }
}

/// Host memory beside an engine on a GPU: a lender in this process. The engine
/// borrows from it as from any other, and its KV there is attended to by this
/// host's cores, where it lies.
fn host_tier(args: &Args, config: &NodeConfig, node: &Node, cores: usize) -> anyhow::Result<Option<Node>> {
    let Some(bytes) = args.host_kv_memory else { return Ok(None) };
    let config = NodeConfig {
        join: vec![node.control_address().to_owned()],
        fabric_listen: SocketAddr::new(config.fabric_listen.ip(), 0),
        peers: None,
        lend: 1.0,
        // The engine leaves the cores idle, and waits for these threads in every layer.
        creditor_threads: args.creditor_threads.map_or(cores.div_ceil(2), usize::from),
        ..config.clone()
    };
    let DeviceName::Cuda(gpu) = args.engine.device else { return Ok(None) };
    Ok(Some(Node::host_tier(&config, bytes.0, gpu, node.instance(), args.engine.kv_dtype.into())?))
}

/// Waits until nothing is lent or borrowed any more, as long as it becomes less, and
/// at the longest `until` then. What is lent still is lost to its debtors, who
/// compute it again.
fn rehomed(view: &ClusterView, until: Instant) {
    let (mut least, mut since) = (u32::MAX, Instant::now());
    while !view.drained() {
        let left = view.read(|own, ledger| ledger.get(own).map_or(0, |row| row.lent() + row.borrowed));
        if left < least {
            (least, since) = (left, Instant::now());
        }
        if since.elapsed() > DRAIN_PATIENCE || Instant::now() > until {
            tracing::warn!(blocks = left, "leaving although rBlocks are still lent or borrowed");
            return;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// SIGTERM and SIGINT, which end nothing by themselves from its making on.
struct Signals(Signal, Signal);

impl Signals {
    fn watch() -> std::io::Result<Self> {
        Ok(Self(signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?))
    }

    async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.0.recv() => SignalKind::terminate(),
            _ = self.1.recv() => SignalKind::interrupt(),
        }
    }

    /// Resolves with the first. The next one ends the process.
    async fn first(mut self) {
        self.next().await;
        let first = Instant::now();
        tokio::spawn(async move {
            loop {
                let signal = self.next().await;
                if first.elapsed() > ONE_SIGNAL {
                    say(format_args!("ended at once by a second signal"));
                    std::process::exit(128 + signal.as_raw_value());
                }
            }
        });
    }
}

/// Clients' connections are files: as many as the system lets this process have.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::debug!(%error, "the limit of open files stays");
    }
}

/// Waits, a second at most, until the engine has heard of what the others lend: a
/// long prompt that comes before would be refused.
async fn in_reach(view: &ClusterView, engine: &EngineHandle) {
    let deadline = Instant::now() + Duration::from_secs(1);
    while !view.is_in_reach(engine.stats().reach_tokens) && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Resolves once the launcher that started this rank has died: nobody else would
/// end it then.
async fn orphaned(launcher: Option<Launcher>) {
    let Some(launcher) = launcher else { return std::future::pending().await };
    while launcher.is_alive() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    tracing::warn!(launcher = launcher.name, pid = launcher.pid, "the launcher of this rank has died: it ends too");
}

fn node_config(args: &Args, rank: Option<&Rank>, way: &Way, http: Option<SocketAddr>) -> anyhow::Result<NodeConfig> {
    let fabric = way.listen;
    let lend = args.lend.unwrap_or(if args.no_model { 1.0 } else { 0.5 });
    let mut config = args.fabric.node(
        fabric,
        lend,
        args.creditor_threads.map_or(1, usize::from),
        !args.engine.no_pin && rank.is_none(),
    )?;
    config.rank = rank.map_or(0, |r| r.rank);
    if let DeviceName::Cuda(ordinal) = args.engine.device
        && !args.no_model
        && args.fabric.rdma.near.is_none()
    {
        config.rdma.near = near_gpu(ordinal);
    }
    config.peers = http.and_then(|http| peer_address(args, http, fabric.ip()));
    config.join = way.join.iter().map(ToString::to_string).collect();
    config.job = way.job;
    Ok(config)
}

/// Where a GPU is, for the choice of RDMA ports. A GPU that cannot be asked, or
/// that the system does not show, is found missing elsewhere or matters not.
fn near_gpu(ordinal: usize) -> Near {
    let near = driver::address(ordinal).map(Near::Pci).unwrap_or_default();
    if near.place(Path::new(SYSFS)).is_ok() { near } else { Near::Anywhere }
}

/// Where other nodes hand requests to this one, if they can.
fn peer_address(args: &Args, http: SocketAddr, fabric: IpAddr) -> Option<SocketAddr> {
    if args.no_model || args.place == Placing::Local {
        return None;
    }
    if http.ip().is_unspecified() {
        return Some(SocketAddr::new(fabric, http.port()));
    }
    if http.ip().is_loopback() && !fabric.is_loopback() {
        say(format_args!(
            "--listen {http} is out of other nodes' reach: this node takes no requests in for them; give --listen an \
             address of the network, or --place local"
        ));
        return None;
    }
    Some(http)
}

fn kv_bytes(args: &Args, files: Option<&ModelFiles>, rank: Option<&Rank>) -> anyhow::Result<Option<usize>> {
    if let Some(tokens) = args.kv_tokens {
        let Some(files) = files else { bail!("--kv-tokens needs a model to know a token's size; use --kv-memory") };
        let shape = files.config.kv_shape(args.engine.block_tokens, args.engine.kv_dtype.into());
        return Ok(Some(shape.blocks_for(tokens) * shape.block_bytes()));
    }
    if let Some(bytes) = args.kv_memory {
        if (args.no_model || args.engine.device == DeviceName::Cpu)
            && let Some(free) = host::free_memory().map(Bytes).filter(|free| bytes.0 > free.0)
        {
            say(format_args!(
                "--kv-memory {bytes}: only {free} are free here; the system ends the process once it uses more"
            ));
        }
        return Ok(Some(bytes.0));
    }
    if files.is_some() && args.engine.device != DeviceName::Cpu {
        return Ok(None);
    }
    let free = host::free_memory();
    let free = free.ok_or_else(|| anyhow!("the system does not say how much memory is free; give --kv-memory"))?;
    Ok(Some(free / 4 / rank.map_or(1, |rank| rank.local_size.max(1) as usize)))
}

fn state(
    args: &Args,
    files: Option<ModelFiles>,
    node: &Node,
    ready: Arc<AtomicBool>,
) -> anyhow::Result<Arc<ServerState>> {
    let ingress = IngressStats::default();
    let (model, runner) = match files {
        Some(files) => {
            let (model, runner) = served_model(args, files, node, &ingress)?;
            (Some(model), runner)
        }
        None => (None, None),
    };
    let (view, stats, me) = (node.view().clone(), node.stats_source(), node.instance().to_string());
    let name = model.as_ref().map(|m| m.name.clone());
    let exchange = node.exchange().clone();
    let cluster_stats = stats.clone();
    let requests = ingress.clone();
    let cluster = Arc::new(move || {
        let mut cluster = cluster_json(&view, &cluster_stats(), &me, name.as_deref());
        cluster["paths"] = paths_json(&exchange.paths, &me);
        let stages = exchange.histograms();
        let stages = stages.iter().filter(|(_, h)| !h.is_empty());
        let figures = |h: &hdrhistogram::Histogram<u64>| {
            let us = |q: f64| h.value_at_quantile(q) as f64 / 1e3;
            json!({"count": h.len(), "p50": us(0.5), "p99": us(0.99), "max": h.max() as f64 / 1e3})
        };
        let stages: serde_json::Map<String, Value> =
            stages.map(|(s, h)| (Stage::name(*s).into(), figures(h))).collect();
        cluster["exchange_us"] = Value::Object(stages);
        let stats = cluster_stats();
        let control = view.control();
        cluster["moves"] = json!({
            "sent_blocks": stats.blocks_sent,
            "fetched_blocks": stats.blocks_fetched,
            "planned_for_throughput": control.planned_throughput,
            "planned_for_debt_circles": control.planned_circles,
            "planned_for_short_creditors": control.planned_short,
            "planned_for_leaving_creditors": control.planned_leaves,
        });
        cluster["recovery"] = json!({
            "recoveries": stats.recoveries,
            "recomputed_tokens": stats.recomputed_tokens,
            "unreplicated_blocks": stats.unreplicated_blocks,
            "partials_rejected": stats.partials_rejected,
        });
        cluster["requests"] = requests.json();
        cluster
    });
    let state = ServerState::new(model, stats, cluster, ready).with_api_key(args.api_key.as_deref());
    let state = args.clients.admit(state)?;
    let limit = Duration::from_secs(args.drain_seconds.into()).mul_f64(FOR_REQUESTS);
    let state = state.with_runner(runner).with_drain_limit(limit);
    state.metrics().register(|registry| {
        ingress.register(registry);
        registry.register_collector(Box::new(ControlMetrics(node.view().clone())));
    });
    Ok(Arc::new(state))
}

/// The model as clients ask for it, and what runs it for other nodes.
fn served_model(
    args: &Args,
    files: ModelFiles,
    node: &Node,
    stats: &IngressStats,
) -> anyhow::Result<(Model, Option<Arc<Runner>>)> {
    let (chat, variables) = args.clients.template(&files)?;
    let root = args.model.path().map(|path| path.display().to_string()).unwrap_or_default();
    let tokenizer = files.tokenizer.ok_or_else(|| anyhow!("the model has no tokenizer: HTTP clients send text"))?;
    let mut engine = node.handle().cloned().ok_or_else(|| anyhow!("the node runs no model"))?;
    let defaults = defaults(&files.generation);
    defaults.validate().map_err(|e| anyhow!("generation_config: {e}"))?;
    let max_len = args.engine.max_model_len(&files.config);
    let guides = Arc::new(Guides::new(tokenizer.clone(), files.config.vocab, files.config.eos.clone()));
    let mut runner = None;
    if let (Placing::Ledger, Some(model)) = (args.place, node.model()) {
        let identity = Identity {
            instance: node.instance(),
            model,
            vocab: files.config.vocab,
            block_tokens: args.engine.block_tokens,
            max_model_len: max_len,
        };
        let keys = || Keys::new(peer_key(node, args.api_key.as_deref()));
        let directory = Arc::new(node.view().clone());
        let local = engine.clone();
        let taken_in = Runner::new(identity.clone(), local, keys(), directory.clone(), stats.clone());
        runner = Some(Arc::new(taken_in.with_guides(guides.clone())));
        let ingress = Ingress::new(identity, Arc::new(engine), keys(), directory, stats.clone());
        engine = EngineHandle::new(Arc::new(ingress));
    }
    let mut names = args.served_model_name.iter().cloned().chain([files.name]);
    let name = names.next().unwrap_or_default();
    let model = Model {
        engine,
        text: Arc::new(
            ModelText::new(tokenizer, chat, guides)
                .with_variables(variables)
                .trusting_templates(args.clients.trust_request_chat_template),
        ),
        root,
        aliases: names.filter(|other| *other != name).collect(),
        name,
        max_len,
        vocab: files.config.vocab,
        eos: files.config.eos,
        defaults,
        embeds: files.embeds && args.engine.device == DeviceName::Cpu,
    };
    Ok((model, runner))
}

/// The key between nodes. The API key is part of it, where there is one: a
/// cluster's key that only comes of its name must be no way round it.
fn peer_key(node: &Node, api_key: Option<&str>) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("distkv key between nodes of one api key v1");
    hasher.update(&node.peer_key()).update(api_key.unwrap_or_default().as_bytes());
    *hasher.finalize().as_bytes()
}

/// How tokens are chosen where a request does not say: as the model's author recommends.
pub fn defaults(generation: &GenerationDefaults) -> SamplingParams {
    let usual = SamplingParams::default();
    SamplingParams {
        temperature: if generation.do_sample == Some(false) {
            0.0
        } else {
            generation.temperature.unwrap_or(usual.temperature)
        },
        top_p: generation.top_p.unwrap_or(usual.top_p),
        top_k: generation.top_k.unwrap_or(usual.top_k),
        min_p: generation.min_p.unwrap_or(usual.min_p),
        repetition_penalty: generation.repetition_penalty.unwrap_or(usual.repetition_penalty),
        logit_bias: generation.suppress_tokens.iter().map(|token| (*token, -100.0)).collect(),
        ..usual
    }
}

/// The ways from this node to each creditor, and which of them the lane takes.
fn paths_json(table: &PathTable, me: &str) -> Value {
    let entry = |to: &InstanceId, path: &PathEntry, lane: Option<LaneEntry>| {
        let lane = lane.filter(|lane| lane.transport == path.transport);
        let cost = path.cost.as_ref();
        json!({
            "from": me,
            "to": to.to_string(),
            "transport": path.transport,
            "exchange_us": cost.ok().map(|cost| cost.exchange.as_nanos() as f64 / 1e3),
            "mb_s": cost.ok().map(|cost| (cost.bytes_per_s / 1e6).round()),
            "error": cost.err(),
            "lane": lane.is_some(),
            "direct": lane.is_some_and(|lane| lane.direct),
            "device_memory": lane.is_some_and(|lane| lane.device_memory),
        })
    };
    let all = table.all();
    all.iter().flat_map(|(to, paths, lane)| paths.iter().map(move |path| entry(to, path, *lane))).collect()
}

/// `/cluster`: the ledger as this node knows it.
fn cluster_json(view: &ClusterView, stats: &EngineStats, me: &str, model: Option<&str>) -> Value {
    let ledger: LedgerView = view.ledger();
    let instances: Vec<Value> = ledger
        .instances
        .iter()
        .map(|i| {
            let row = i.row.as_ref();
            let mut entry = json!({
                "id": i.id,
                "rank": row.map(|r| r.rank),
                "role": row.map(|r| r.role),
                "model": match row.map(|r| r.role) {
                    Some(Role::Engine) if i.me => json!(model),
                    Some(Role::Engine) => {
                        json!(row.and_then(|r| r.model.as_ref()).map(|m| format!("#{}", &m[..12.min(m.len())])))
                    }
                    Some(Role::Lender) | None => Value::Null,
                },
                "http": row.map(|r| &r.http),
                "peers": row.and_then(|r| r.peers.as_ref()),
                "life": i.life,
                "row_version": row.map(|r| r.version),
                "state": row.map(|r| r.service),
                "blocks_total": row.map(|r| r.total),
                "blocks_free": row.map(|r| r.free),
                "blocks_lent": row.map(|r| r.lent),
                "blocks_borrowed": row.map(|r| r.borrowed),
                "lend_cap": row.map(|r| r.lend_cap),
                "lendable_bytes": row.map(|r| r.shapeable_bytes),
                "block_tokens": row.and_then(|r| r.shape).map(|s| s.block_tokens),
                "running": row.map(|r| r.running),
                "waiting": row.map(|r| r.waiting),
                "tokens_s": row.map(|r| r.tokens_s),
                "tiers": row.map(|r| &r.tiers),
                "perf": row.and_then(|r| r.perf),
                "links": row.map(|r| &r.links),
                "row_age_ms": i.row_age_ms,
            });
            if i.me {
                entry["blocks_cached"] = json!(stats.blocks_cached);
            }
            entry
        })
        .collect();
    let loans: Vec<Value> = ledger
        .loans
        .iter()
        .map(|l| json!({"id": l.loan, "debtor": l.debtor, "creditor": l.creditor, "request": l.request, "blocks": l.blocks, "epoch": l.epoch}))
        .collect();
    let links: Vec<Value> = ledger
        .links
        .iter()
        .map(|l| json!({"from": l.from, "to": l.to, "transport": "control over tcp", "age_ms": l.age_ms, "rtt_us": l.rtt_us}))
        .collect();
    json!({
        "self": me,
        "instances": instances,
        "loans": loans,
        "debts": ledger.debts,
        "links": links,
        "decisions": ledger.decisions,
        "control": ledger.control,
    })
}
