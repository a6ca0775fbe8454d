//! Starts the node from the arguments of `distkv serve`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use distkv_command::join::Bootstrap;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::host::{self, HostMemory, Launcher};
use distkv_engine::node::memory_plan::Peers;
use distkv_engine::node::weights::Loaders;
use distkv_engine::node::{HostTierConfig, MemorySettings, ModelParts, Node, NodeConfig, numa, rank::Rank};
use distkv_engine::parallel::Group;
use distkv_engine::transfer::disk::DiskConfig;
use distkv_model::load::ModelFiles;
use distkv_schedule::interface::DEFAULT_LEND;
use distkv_server::LoadProgress;
use distkv_support::Bytes;
use distkv_support::log::status_line;

use super::instance::rank_parts;
use super::{Args, Placement, updates};

/// Loads the model and starts the node's threads, without waiting for the cluster. The node's host memory is divided
/// among `host_tiers` models.
pub fn engine(
    args: &Args,
    (rank, group, loaders): (Option<&Rank>, Option<Group>, Option<Loaders>),
    mut config: NodeConfig,
    (files, host_tiers): (&ModelFiles, usize),
    loading: Arc<LoadProgress>,
) -> Result<Node> {
    let mut parts = model_parts(args, rank, (files, host_tiers), loaders)?;
    parts.updates.as_mut().map_or(Ok(()), |config| updates::read_modules(args, files, config))?;
    loading.set_total(files.weights.total_bytes());
    let mut show = parts.progress;
    let progress = Box::new(move |bytes| {
        loading.set_loaded(bytes);
        show(bytes);
    });
    config.host_tier = host_tier_config(args, parts.threads);
    let parts = ModelParts { progress, ..parts };
    Ok(match group {
        Some(group) => Node::leader(&config, parts, rank_parts(args, group))?,
        None => Node::engine(&config, parts)?,
    })
}

pub fn lender(args: &Args, rank: Option<&Rank>, config: &NodeConfig) -> Result<Node> {
    Ok(Node::lender(config, kv_bytes(args, None, rank)?.unwrap_or(0))?)
}

pub fn model_parts(
    args: &Args,
    rank: Option<&Rank>,
    (files, host_tiers): (&ModelFiles, usize),
    loaders: Option<Loaders>,
) -> Result<ModelParts> {
    let (kv_bytes, local) = (kv_bytes(args, Some(files), rank)?, rank.map_or(1, |rank| rank.local_size as usize));
    let threads =
        args.engine.threads.unwrap_or_else(|| host::cores(rank.and_then(|_| Launcher::find()).as_ref(), local));
    args.vllm.check(files, &args.engine)?;
    let gpus = if args.engine.device == DeviceName::Cpu { 0 } else { host::gpus() };
    let default_tier = || HostMemory::now().filter(|_| gpus > 0).map_or(0, |host| host.default_tier(local, gpus));
    let host_kv_bytes = args.host_kv_memory.map_or_else(default_tier, |bytes| bytes.0) / host_tiers.max(1);
    let spare_bytes = args.vllm.spare(args.engine.device)?;
    if let Some(rank) = rank.filter(|_| args.engine.device == DeviceName::Cpu && !args.engine.no_pin) {
        numa::bind(rank, threads);
    }
    let chunk_source = loaders.map_or(Ok(None), |loaders| loaders.share(files)).context("cannot read the weights")?;
    let updates = updates::config(args, files)?;
    let parts = args.engine.model_parts(files, kv_bytes, threads)?;
    let peers = Peers::expected(rank, args.parallel.layout().ranks(), gpus);
    let memory = MemorySettings { spare_bytes, peers, host_kv_bytes, ..parts.memory };
    Ok(ModelParts { memory, chunk_source, updates, ..parts })
}

pub fn host_tier_config(args: &Args, cores: usize) -> HostTierConfig {
    if args.host_kv_memory.is_none() {
        // A request that decodes from host memory slows its whole batch, so a tier that nobody asked for is only a cache.
        return HostTierConfig { lend: 0.0, threads: 1, is_optional: true };
    }
    // The GPU engine leaves the CPU cores idle and waits for these attention threads in every layer.
    let threads = args.creditor_threads.map_or(cores.div_ceil(2), usize::from);
    HostTierConfig { lend: 1.0, threads, is_optional: false }
}

/// `http` is the server's bound address, and `url` its printed form.
pub fn node_config(
    args: &Args,
    rank: Option<&Rank>,
    bootstrap: &Bootstrap,
    (http, url): (Option<SocketAddr>, &str),
) -> Result<NodeConfig> {
    let lend = args.lend.unwrap_or(if args.no_model { 1.0 } else { DEFAULT_LEND });
    let pin = !args.engine.no_pin && rank.is_none();
    let mut config = args.fabric.node(bootstrap.listen, lend, args.creditor_threads.map_or(1, usize::from), pin)?;
    let limit_bytes = args.kv_disk_size.map(|size| size.0 as u64);
    config.disk = args.kv_disk.clone().map(|dir| DiskConfig { dir, limit_bytes });
    config.rank = rank.map_or(0, |r| r.rank);
    config.peers = http.and_then(|http| peer_address(args, http, bootstrap.listen.ip()));
    (config.job, config.api_keys) = (bootstrap.job, args.api_keys());
    config.is_isolated = args.isolate_model;
    config.http = url.trim_start_matches("https://").trim_start_matches("http://").to_string();
    Ok(config)
}

/// Address at which other nodes can forward requests to this one, if any.
fn peer_address(args: &Args, http: SocketAddr, fabric: IpAddr) -> Option<SocketAddr> {
    if args.no_model || args.place == Placement::Local {
        return None;
    }
    if http.ip().is_unspecified() {
        return Some(SocketAddr::new(fabric, http.port()));
    }
    if http.ip().is_loopback() && !fabric.is_loopback() {
        status_line(format_args!(
            "--listen {http} is unreachable from other nodes, so they cannot forward requests here; set --listen \
             to a network address, or use --place local"
        ));
        return None;
    }
    Some(http)
}

fn kv_bytes(args: &Args, files: Option<&ModelFiles>, rank: Option<&Rank>) -> Result<Option<usize>> {
    if let Some(tokens) = args.kv_tokens {
        let Some(files) = files else { bail!("--kv-tokens requires a model; with --no-model, use --kv-memory") };
        return Ok(Some(args.engine.kv_bytes(&files.config, tokens)));
    }
    if let Some(bytes) = args.kv_memory {
        if (args.no_model || args.engine.device == DeviceName::Cpu)
            && let Some(free) = host::free_memory().map(Bytes).filter(|free| bytes.0 > free.0)
        {
            status_line(format_args!(
                "--kv-memory {bytes}: only {free} is free; the process may be killed when it uses more"
            ));
        }
        return Ok(Some(bytes.0));
    }
    if files.is_some() && args.engine.device != DeviceName::Cpu {
        return Ok(None);
    }
    let host = HostMemory::now().context("cannot determine the amount of free memory; set --kv-memory")?;
    Ok(Some(host.share(rank.map_or(1, |rank| rank.local_size as usize))))
}
