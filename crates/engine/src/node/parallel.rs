//! Starts the leader or a follower of an instance with tensor or pipeline parallelism.

mod collectives;
mod fit;
mod load;

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::rmanager::RankPools;
use distkv_cluster::lane::hello::BlockPart;
use distkv_compute::device::cpu::CpuDevice;
use distkv_cuda::CudaDevice;
use distkv_fabric::select::Kind;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_model::share::{Layout, Partition, Share};
use distkv_schedule::interface::{SharePrompts, SplitSteps};
use serde::Serialize;

use self::collectives::RankDevice;
use self::load::{LoadedShare, agree_on_settings, load};
use super::ModelParts;
use super::assembly::Threads;
use super::config::NodeConfig;
use super::device::DeviceName;
use super::identity::{block_fingerprint, host_id};
use super::sockets::Sockets;
use super::start::{Loaded, StartError, debtor_config};
use super::transports::{self, FabricChoice, Transports};
use super::{Instance, host, rank};
use crate::attention::debtor::{Debtor, DebtorConfig};
use crate::parallel::formation::{Listeners, Member};
use crate::parallel::{Ending, Follower, Group, Leader, Limits, Rank};

pub(super) use self::fit::with_advice;

/// A rank of the instance, for its status.
#[derive(Clone, Debug, Serialize)]
pub struct RankInfo {
    /// In the job.
    pub rank: u32,
    pub host: String,
    pub pid: u32,
    pub stage: usize,
    pub tensor_rank: usize,
    pub first_layer: usize,
    pub last_layer: usize,
    pub weight_bytes: u64,
}

/// What a rank needs besides its [`ModelParts`], which describe the whole model.
pub struct RankParts {
    pub group: Group,
    /// Replaces [`kv_bytes`](super::MemorySettings::kv_bytes), because the size of a token differs among the ranks.
    pub kv_tokens: Option<usize>,
    /// A step that takes longer ends the instance.
    pub step_timeout: Option<Duration>,
}

/// Opens the transports to the instance's other ranks, and describes this one to the coordinator.
pub fn listen(
    config: &NodeConfig,
    rank: &rank::Rank,
    layout: Layout,
    device: DeviceName,
) -> Result<(Listeners, Member), StartError> {
    let ip = config.fabric_listen.ip();
    let options = config.fabric_options(config.security());
    let all_reduce = (layout.tensor > 1).then(|| transports::bind(Kind::Shm, ip, None, &options)).transpose()?;
    let mut links = open_links(config)?;
    let position = |links: &Transports, kind: Kind| links.iter().position(|transport| transport.name() == kind.name());
    let management = match position(&links, Kind::Tcp) {
        Some(tcp) => config.require_rdma.then(|| links.remove(tcp)),
        None if position(&links, Kind::Shm).is_some() => None,
        None => Some(transports::bind(Kind::Tcp, ip, config.ports, &options)?),
    };
    let listeners = Listeners { links, management, all_reduce };
    let member = Member {
        memory: fit::memory_of(device, rank.local_size)?,
        links: listeners.link_addresses(),
        management: listeners.management.as_ref().map(|tcp| tcp.address().0),
        all_reduce: listeners.all_reduce.as_ref().map(|shm| shm.address().0),
        ..member(rank, layout)
    };
    Ok((listeners, member))
}

/// Opens transports that carry host memory between processes.
pub(super) fn open_links(config: &NodeConfig) -> distkv_fabric::Result<Transports> {
    let fabric = match config.fabric {
        FabricChoice::Nccl | FabricChoice::Loopback => FabricChoice::Tcp,
        other => other,
    };
    config.open_transports(fabric, config.ports)
}

/// Describes this process, without its memory and addresses.
pub fn member(rank: &rank::Rank, layout: Layout) -> Member {
    Member {
        rank: rank.rank,
        tensor_size: layout.tensor,
        pipeline_size: layout.pipeline,
        host_id: host_id(),
        host: host::name(),
        pid: std::process::id(),
        ..Member::default()
    }
}

impl Instance {
    /// Like [`engine`](Self::engine), for the leader of an instance.
    pub fn leader(config: &NodeConfig, model: ModelParts, rank: RankParts) -> Result<Self, StartError> {
        let mut config = config.clone();
        model.device.locate(&mut config.rdma);
        match model.device {
            DeviceName::Cpu => lead::<CpuDevice>(config, model, rank),
            DeviceName::Cuda(_) => lead::<CudaDevice>(config, model, rank),
        }
    }
}

fn lead<D: RankDevice>(mut config: NodeConfig, mut model: ModelParts, rank: RankParts) -> Result<Instance, StartError> {
    let RankParts { mut group, kv_tokens, step_timeout } = rank;
    let has_stages = group.layout.pipeline > 1;
    let schedule = &mut model.schedule;
    let mut unused = Vec::new();
    if has_stages && std::mem::replace(&mut schedule.share_prompts, SharePrompts::Off) != SharePrompts::Off {
        unused.push(("cooperative prefill", "the instance has pipeline stages"));
    }
    if std::mem::replace(&mut schedule.split_steps, SplitSteps::Never) != SplitSteps::Never {
        unused.push(("splitting steps", "the instance has several ranks"));
    }
    let mut prepare = || {
        agree_on_settings(&mut config, &mut model, &group)?;
        let sockets = Sockets::open(&config, model.lends_host_tier(&config))?;
        let loaded = load::<D>(&config, &mut model, &mut group, kv_tokens, step_timeout)?;
        let (_, others) = exchange_addresses(&group, Vec::new(), Some(sockets.instance))?;
        Ok((sockets, loaded, others))
    };
    let (mut sockets, loaded, addresses) = prepare().map_err(|error: StartError| group.watch().fail(error))?;
    let LoadedShare {
        device,
        transformer,
        pool,
        fingerprint,
        weights_hash,
        drafter,
        images,
        partition,
        share,
        local_groups,
        collectives,
        layers,
    } = loaded;
    let mut whole = pool.clone();
    let pools = layers.map(|layers| {
        let (own, part) = own_pool(&pool, &share, &layers, group.index);
        whole = Arc::new(group.instance_pool(&pool, own.whole, &layers));
        let others = layers.into_iter().zip(addresses).skip(1).collect();
        (RankPools { others, propagate: Some(group.loan_propagation()), ..own }, part)
    });
    if pools.is_none() {
        config.lend = 0.0;
        model.memory.host_kv_bytes = 0;
        sockets.creditors.clear();
        sockets.cache.clear();
    }
    let info = describe(&group, &partition, &model);
    let mut leader = Leader::new(Rank { group, collectives }, &partition, local_groups, pools.is_some());
    leader.step_timeout = step_timeout;
    let block_fingerprint = block_fingerprint(fingerprint, &partition.block_format());
    let leader = Some(leader);
    let loaded = Loaded {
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
    };
    // On a GPU, these are features that its qualification excludes.
    for (feature, reason) in unused.into_iter().filter(|_| model.device == DeviceName::Cpu) {
        crate::unused::report(feature, reason);
    }
    let mut node = Instance::start_engine(&config, model, sockets, loaded)?;
    node.model.ranks = info;
    Ok(node)
}

/// `layers` has each rank's layer range, and `index` is this rank's position in it.
fn own_pool(pool: &KvPool, share: &Share, layers: &[Range<u32>], index: usize) -> (RankPools, BlockPart) {
    let total_layers = layers.iter().map(|layers| layers.end).max().unwrap_or(0);
    let own = layers[index].clone();
    let part = BlockPart { first_layer: own.start, total_layers, tokens: share.token_part() };
    let whole = pool.shape().joined(total_layers, part.tokens.count);
    (RankPools { whole, own, others: Vec::new(), propagate: None }, part)
}

/// Tells the leader where this rank accepts lanes, once it is ready for steps. Returns the instance's `id`, which the
/// leader gives. On the leader, also returns the addresses of all ranks as a debtor that has reached it may use them.
fn exchange_addresses(
    group: &Group,
    own: Vec<String>,
    id: Option<InstanceId>,
) -> Result<(InstanceId, Vec<Vec<String>>), Ending> {
    let mut addresses = Vec::new();
    let instance = group.agree(own, |all| {
        addresses = all;
        Ok(id.expect("only the leader decides").0)
    })?;
    for (addresses, member) in addresses.iter_mut().zip(&group.members) {
        addresses.retain(|address| !address.starts_with("shm://") || member.host_id == group.members[0].host_id);
    }
    Ok((InstanceId(instance), addresses))
}

/// Runs a rank other than the leader until its instance ends.
pub fn follower(config: &NodeConfig, mut model: ModelParts, rank: RankParts) -> Result<Infallible, Ending> {
    let mut config = config.clone();
    model.device.locate(&mut config.rdma);
    agree_on_settings(&mut config, &mut model, &rank.group).map_err(|error| rank.group.watch().fail(error))?;
    match model.device {
        DeviceName::Cpu => follow::<CpuDevice>(&config, model, rank),
        DeviceName::Cuda(_) => follow::<CudaDevice>(&config, model, rank),
    }
}

fn follow<D: RankDevice>(config: &NodeConfig, mut model: ModelParts, rank: RankParts) -> Result<Infallible, Ending> {
    let RankParts { mut group, kv_tokens, step_timeout } = rank;
    let mut threads = Threads::default();
    let mut prepare = || {
        let loaded = load::<D>(config, &mut model, &mut group, kv_tokens, step_timeout)?;
        let LoadedShare { device, transformer, pool, share, layers, .. } = &loaded;
        let mut addresses = Vec::new();
        let mut transports = Vec::new();
        let mut part = None;
        if let Some((pools, own)) = layers.as_ref().map(|layers| own_pool(pool, share, layers, group.index)) {
            let listeners = config.open_transports(config.fabric, config.ports)?;
            addresses = listeners.iter().map(|listener| listener.address().0).collect();
            transports = config.open_transports(config.fabric, None)?;
            part = Some(own);
            let loans = group.mirror_loans(pool.clone(), pools)?;
            let holders = listeners.iter().map(|_| device.holder(config)).collect::<Result<_, _>>()?;
            threads.start_creditors("creditor", &loans, listeners, holders, config.tuning)?;
            group.serve_blocks(pool.clone())?;
        }
        let leases = group.follow_leases()?;
        let (instance, _) = exchange_addresses(&group, addresses, None)?;
        let debtor = debtor_config(config, device, transformer, &model, instance, leases.leases.clone())?;
        let debtor = Debtor::new(DebtorConfig { part, ..debtor }, pool.clone(), transports, Arc::default())?;
        Ok((loaded, debtor, leases))
    };
    let prepared = prepare().map_err(|error: StartError| group.watch().fail(error));
    let ending = prepared.and_then(|(loaded, debtor, leases)| {
        let LoadedShare { device, transformer, pool, share, local_groups, collectives, weights_hash, .. } = loaded;
        let rank = Rank { group, collectives };
        let limits = Limits {
            rows: model.schedule.max_rows,
            logits: model.schedule.max_logits,
            vocab: model.config.input_vocab(),
            hidden: model.config.hidden,
            placeholders: D::SAMPLES_ON_DEVICE && rank.group.layout.pipeline == 1,
            draft_placeholders: D::SAMPLES_ON_DEVICE,
            saved_rows: model.saved_rows(),
            positions: model.max_model_len,
            blocks: pool.blocks(),
            block_tokens: pool.shape().block_tokens * share.token_part().count,
            local_groups,
        };
        let targets = model.adapter_targets().cloned();
        let reloader = super::updates::reloader(&model, config, weights_hash);
        Follower { rank, device, model: transformer, share, pool: &pool, debtor, leases, limits, targets, reloader }
            .run()
    });
    threads.stop();
    ending
}

fn describe(group: &Group, partition: &Partition, model: &ModelParts) -> Vec<RankInfo> {
    let info = |(index, Member { rank, host, pid, .. }): (usize, &Member)| {
        let share = partition.share(index);
        let layout = group.layout;
        RankInfo {
            rank: *rank,
            host: host.clone(),
            pid: *pid,
            stage: layout.stage(index),
            tensor_rank: layout.tensor_rank(index),
            weight_bytes: share.weight_bytes(&*model.weights),
            first_layer: share.layers.start,
            last_layer: share.layers.end - 1,
        }
    };
    group.members.iter().enumerate().map(info).collect()
}
