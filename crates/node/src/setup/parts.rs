//! Derives the configuration of a node and of its instances from its options.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, bail};
use distkv_command::join::Bootstrap;
use distkv_command::serve::ServeOptions;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::host::{self, HostMemory, Launcher};
use distkv_engine::node::memory_plan::Peers;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{HostTierConfig, MemorySettings, ModelParts, NodeConfig, numa};
use distkv_engine::transfer::disk::DiskConfig;
use distkv_model::load::ModelFiles;
use distkv_schedule::interface::{DEFAULT_LEND, SharePrompts, SplitSteps};
use distkv_support::Bytes;
use distkv_support::log::status_line;

use super::{pooling, updates};

/// What a rank loads, and its changes to the node's `config`. The node's host memory is divided among `host_tiers` models.
pub fn model_parts(
    args: &ServeOptions,
    rank: Option<&Rank>,
    (files, host_tiers): (&ModelFiles, usize),
    config: &mut NodeConfig,
) -> Result<ModelParts> {
    pooling::check(args, files)?;
    pooling::report(args, files);
    if rank.is_none_or(|rank| rank.rank == 0) {
        report_head(args, files);
    }
    let kv_bytes = kv_bytes(args, Some(files), rank)?;
    let local = processes_on_host(rank);
    let threads =
        args.engine.threads.unwrap_or_else(|| host::cores(rank.and_then(|_| Launcher::find()).as_ref(), local));
    if let Some(note) = args.vllm.check(files, &args.engine)? {
        status_line(format_args!("{note}"));
    }
    let gpus = if args.engine.device == DeviceName::Cpu { 0 } else { host::gpus() };
    let ranks = (args.parallel.layout().ranks(), local);
    let default_tier = || HostMemory::now().filter(|_| gpus > 0).map_or(0, |host| host.default_tier(ranks, gpus));
    let host_kv_bytes = args.host_kv_memory.map_or_else(default_tier, |bytes| bytes.0) / host_tiers.max(1);
    let spare_bytes = args.vllm.spare(args.engine.device)?;
    if let Some(rank) = rank.filter(|_| args.engine.device == DeviceName::Cpu && !args.engine.no_pin) {
        numa::bind(rank, threads);
    }
    let updates = updates::config(args, files)?;
    let parts = args.engine.model_parts(files, kv_bytes, threads)?;
    config.lend = args.lend.unwrap_or(config.lend);
    config.host_tier = host_tier_config(args, parts.threads);
    let peers = match rank.zip(args.source.place) {
        Some((rank, place)) => Peers::of_layout(rank, args.parallel.layout().ranks(), place.instances as usize),
        None => Peers::expected(rank, args.parallel.layout().ranks(), gpus),
    };
    let memory = MemorySettings { spare_bytes, peers, host_kv_bytes, ..parts.memory };
    Ok(ModelParts { memory, updates, token_ranks: args.parallel.decode_context_parallel_size.into(), ..parts })
}

/// They divide the host's cores and memory.
fn processes_on_host(rank: Option<&Rank>) -> usize {
    rank.map_or(1, |rank| rank.local_size as usize) * distkv_command::job::tasks_on_host()
}

fn host_tier_config(args: &ServeOptions, cores: usize) -> HostTierConfig {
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
    args: &ServeOptions,
    rank: Option<&Rank>,
    bootstrap: &Bootstrap,
    (http, url): (Option<SocketAddr>, &str),
) -> Result<NodeConfig> {
    let lend = args.lend.unwrap_or(if args.no_model { 1.0 } else { DEFAULT_LEND });
    let pin = !args.engine.no_pin && rank.is_none();
    let mut config = args.fabric.node(bootstrap.listen, lend, args.creditor_threads.map_or(1, usize::from), pin)?;
    config.ports = args.free_ports();
    let limit_bytes = args.kv_disk_size.map(|size| size.0 as u64);
    config.disk = args.kv_disk.clone().map(|dir| DiskConfig { dir, limit_bytes });
    config.device = if args.no_model { DeviceName::Cpu } else { args.engine.device };
    config.rank = rank.map_or(0, |r| r.rank);
    config.peers = http.and_then(|http| peer_address(args, http, bootstrap.listen.ip()));
    config.job = bootstrap.job;
    config.access = args.access.access();
    config.is_isolated = args.isolate_model;
    config.http = url.trim_start_matches("https://").trim_start_matches("http://").to_string();
    Ok(config)
}

/// Address at which other nodes can forward requests to this one, or ask for the updates that it keeps.
fn peer_address(args: &ServeOptions, http: SocketAddr, fabric: IpAddr) -> Option<SocketAddr> {
    let is_local = args.places_locally();
    if args.no_model || is_local && !args.can_unload() {
        return None;
    }
    if http.ip().is_unspecified() {
        return Some(SocketAddr::new(fabric, http.port()));
    }
    let is_unreachable = http.ip().is_loopback() && !fabric.is_loopback();
    if is_unreachable && !is_local {
        status_line(format_args!(
            "{http} is unreachable from other nodes, so they cannot forward requests here; add \
             --host 0.0.0.0, or use --place local"
        ));
    }
    (!is_unreachable).then_some(http)
}

pub fn kv_bytes(args: &ServeOptions, files: Option<&ModelFiles>, rank: Option<&Rank>) -> Result<Option<usize>> {
    if files.is_some_and(|files| files.encoder.is_some()) {
        return Ok(Some(0));
    }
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
    Ok(Some(host.share(processes_on_host(rank))))
}

/// vLLM's option for a head does not stop a node, whatever it is combined with.
fn report_head(args: &ServeOptions, files: &ModelFiles) {
    args.engine.speculation.report_head(files);
    if let Some((head, option)) = args.model.head_option().zip(args.head_excluded_by()) {
        tracing::warn!("{head} has no effect with {option}");
    }
    let shares_prompts = args.engine.share_prompts.is_some_and(|mode| mode != SharePrompts::Off);
    let splits_steps = args.engine.split_steps.is_some_and(|mode| mode != SplitSteps::Never);
    for (option, is_given) in [("--share-prompts", shares_prompts), ("--split-steps", splits_steps)] {
        if is_given && files.config.has_head() {
            tracing::warn!("{option} has no effect with {}", distkv_command::args::speculation::head_option(files));
        }
    }
}
