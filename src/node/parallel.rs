//! Starts a rank of an instance with tensor or pipeline parallelism: the ranks compare their settings, divide the model,
//! load their shares, and agree on the size of their pools.

use std::convert::Infallible;
use std::sync::Arc;

use distkv_fabric::select::Kind;
use serde::Serialize;

use super::Node;
use super::device::{DeviceName, EngineDevice, blocks};
use super::identity::{fingerprint_with, host_id};
use super::sockets::Sockets;
use super::start::{Loaded, ModelParts, NodeConfig, NodeError};
use super::transports::{self, FabricChoice};
use super::{host, rank::Rank};
use crate::device::cpu::CpuDevice;
use crate::device::cuda::driver;
use crate::device::{DeviceError, nvtx};
use crate::kv::groups::LocalGroups;
use crate::kv::pool::KvPool;
use crate::model::fingerprint::{WeightHash, hash_config};
use crate::model::share::{Layout, Partition, Share, layouts_that_fit};
use crate::model::transformer::{LoadError, Transformer};
use crate::parallel::formation::{Listeners, Member};
use crate::parallel::{Ending, Group, Leader, Limits, follow};
use crate::schedule::interface::{SharePrompts, SplitSteps};

/// The most tensor-parallel ranks that an error suggests: the GPUs of a typical host.
const MAX_SUGGESTED_TENSOR_SIZE: usize = 8;
/// The fraction of a rank's memory that a suggested layout may fill with weights.
const SUGGESTED_WEIGHT_FRACTION: f64 = 0.8;
/// Free memory fluctuates, so stages count as equal if they are within this factor.
const EQUAL_MEMORY: f64 = 1.1;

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
    /// Replaces [`ModelParts::kv_bytes`], because the size of a token differs among the ranks.
    pub kv_tokens: Option<usize>,
}

/// Opens the transports to the instance's other ranks, and describes this one to the coordinator.
pub fn listen(
    config: &NodeConfig,
    rank: &Rank,
    layout: Layout,
    device: DeviceName,
) -> Result<(Listeners, Member), NodeError> {
    // The links carry host memory, between processes.
    let fabric = match config.fabric {
        FabricChoice::Nccl | FabricChoice::Loopback => FabricChoice::Tcp,
        other => other,
    };
    let (ip, options) = (config.fabric_listen.ip(), config.fabric_options(config.security()));
    let (links, _) = fabric.open_at(ip, config.ports, &options, config.require_rdma)?;
    let all_reduce = (layout.tensor > 1).then(|| transports::bind(Kind::Shm, ip, None, &options)).transpose()?;
    let listeners = Listeners { links, all_reduce };
    let member = Member {
        rank: rank.rank,
        tensor_size: layout.tensor,
        pipeline_size: layout.pipeline,
        host_id: host_id(),
        host: host::name(),
        pid: std::process::id(),
        memory: memory_of(device, rank.local_size)?,
        links: listeners.link_addresses(),
        all_reduce: listeners.all_reduce.as_ref().map(|shm| shm.address().0),
    };
    Ok((listeners, member))
}

/// The memory of one of a host's `ranks`.
fn memory_of(device: DeviceName, ranks: u32) -> Result<u64, DeviceError> {
    match device {
        DeviceName::Cpu => {
            let free = host::free_memory().ok_or(DeviceError::System("cannot determine the free memory".into()))?;
            Ok(free as u64 / u64::from(ranks.max(1)))
        }
        DeviceName::Cuda(ordinal) => Ok(driver::Context::open(ordinal)?.properties().memory as u64),
    }
}

/// If the weights did not fit, adds the layouts in which they would.
pub(super) fn with_advice(error: LoadError, model: &ModelParts) -> NodeError {
    let is_full = matches!(error, LoadError::Device { source: DeviceError::OutOfMemory(_), .. });
    match is_full.then(|| memory_of(model.device, 1)) {
        Some(Ok(memory)) => too_large(format!("cannot load the model: {error}"), model, memory),
        _ => error.into(),
    }
}

fn too_large(cause: String, model: &ModelParts, memory: u64) -> NodeError {
    let limit = (memory as f64 * SUGGESTED_WEIGHT_FRACTION) as u64;
    let layouts = layouts_that_fit(&model.config, &*model.weights, limit, MAX_SUGGESTED_TENSOR_SIZE);
    let flags = |layout: &Layout| format!("`-tp {} -pp {}`", layout.tensor, layout.pipeline);
    let sizes: Vec<_> = layouts.iter().map(flags).collect();
    let advice = match layouts.first() {
        // Other processes have taken the memory.
        Some(&Layout::SINGLE) => "it would fit if the device were otherwise empty".into(),
        Some(_) => format!("on ranks of {} each, it fits with {}", gib(memory), sizes.join(" or ")),
        None => format!("on ranks of {} each, it fits with no tensor- or pipeline-parallel size", gib(memory)),
    };
    NodeError::TooLarge { cause, advice }
}

fn gib(bytes: u64) -> String {
    format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))
}

impl Node {
    /// Like [`engine`](Self::engine), for the leader of an instance.
    pub fn leader(config: &NodeConfig, mut model: ModelParts, rank: RankParts) -> Result<Self, NodeError> {
        let RankParts { mut group, kv_tokens } = rank;
        // The other ranks' KV would have to travel with this one's.
        let config = &NodeConfig { lend: 0.0, shares_cache: false, disk: None, ..config.clone() };
        (model.host_kv_bytes, model.schedule.move_blocks) = (0, 0);
        (model.schedule.share_prompts, model.schedule.split_steps) = (SharePrompts::Off, SplitSteps::Never);
        let mut sockets = Sockets::open(config, false).map_err(|error| group.watch().fail(error))?;
        sockets.creditors.clear();
        let LoadedShare { device, transformer, pool, fingerprint, partition, local_groups, .. } =
            load::<CpuDevice>(config, &mut model, &mut group, kv_tokens).map_err(|error| group.watch().fail(error))?;
        let ranks = describe(&group, &partition, &model);
        let leader = Some(Leader::new(group, &partition, local_groups));
        let loaded = Loaded { device, transformer, pool: Arc::new(pool), fingerprint, leader };
        Ok(Self { ranks, ..Self::start_engine(config, model, sockets, loaded)? })
    }
}

/// Runs a rank other than the leader until its instance ends.
pub fn follower(config: &NodeConfig, mut model: ModelParts, rank: RankParts) -> Result<Infallible, Ending> {
    let RankParts { mut group, kv_tokens } = rank;
    let loaded = load::<CpuDevice>(config, &mut model, &mut group, kv_tokens);
    let LoadedShare { mut device, mut transformer, pool, share, local_groups, .. } =
        loaded.map_err(|error| group.watch().fail(error))?;
    let limits = Limits {
        rows: model.schedule.max_rows,
        logits: model.schedule.max_logits,
        vocab: model.config.vocab,
        positions: model.max_model_len,
        blocks: pool.blocks(),
        block_tokens: pool.shape().block_tokens,
        local_groups,
    };
    follow(&mut group, (&mut device, &mut transformer, &pool), &share, &limits)
}

struct LoadedShare<D: EngineDevice> {
    device: D,
    transformer: Transformer<D>,
    pool: KvPool,
    /// Of the whole model, so it does not depend on the layout.
    fingerprint: [u8; 32],
    partition: Partition,
    share: Share,
    local_groups: LocalGroups,
}

fn load<D: EngineDevice>(
    config: &NodeConfig,
    model: &mut ModelParts,
    group: &mut Group,
    kv_tokens: Option<usize>,
) -> Result<LoadedShare<D>, NodeError> {
    (model.schedule.max_rows, model.schedule.max_logits) = compare_settings(model, group)?;
    let partition = Partition::new(&model.config, &*model.weights, group.layout, &stage_memory(group))?;
    let (share, local_groups) =
        (partition.share(group.index), partition.local_groups(model.block_tokens, model.kv_dtype));
    let (weight_bytes, memory) = (share.weight_bytes(&*model.weights), group.members[group.index].memory);
    if weight_bytes > memory && model.host_experts == 0 {
        return Err(too_large(format!("its share of the weights has {}", gib(weight_bytes)), model, memory));
    }
    let shape = share.config.kv_shape(model.block_tokens, model.kv_dtype);
    if let Some(tokens) = kv_tokens {
        model.kv_bytes = Some(local_groups.pool_blocks(shape.blocks_for(tokens), 2) * shape.block_bytes());
    }
    model.check_pool(&share.config, model.kv_bytes)?;
    nvtx::open();
    let mut device = D::create(config.pin, model)?;
    let fingerprint = fingerprint_with(model, hash_weights(model, group)?);
    let ModelParts { weights, schedule, progress, .. } = model;
    // The leader's share stands for the whole model.
    let scale = weights.total_bytes() as f64 / weight_bytes as f64;
    let progress = |bytes| progress((bytes as f64 * scale).ceil() as u64);
    let (rows, logits) = (schedule.max_rows, schedule.max_logits);
    let transformer = Transformer::load_share(&mut device, &share, &**weights, local_groups, rows, logits, progress)
        .map_err(|error| with_advice(error, model))?;
    let own_blocks = match model.pool_bytes(&shape, local_groups) {
        Some(bytes) => blocks(&shape, bytes)?,
        None => device.pool(shape, None, model.spare_bytes)?.blocks(),
    };
    let fewest: u32 = group.agree(own_blocks, |all| Ok(all.into_iter().fold(own_blocks, u32::min)))?;
    let pool = device.pool(shape, Some(fewest.min(own_blocks) as usize * shape.block_bytes()), 0)?;
    group.set_hidden(model.config.hidden);
    group.agree((), |_| Ok(()))?;
    Ok(LoadedShare { device, transformer, pool, fingerprint, partition, share, local_groups })
}

/// Fails if a rank differs in a setting that steps depend on. Returns the leader's limits on rows and logit rows,
/// whose defaults depend on its CPU.
fn compare_settings(model: &ModelParts, group: &Group) -> Result<(usize, usize), Ending> {
    let settings = [
        ("--max-model-len", model.max_model_len.to_string()),
        ("--device", matches!(model.device, DeviceName::Cpu).to_string()),
        ("--kv-dtype", format!("{:?}", model.kv_dtype)),
        ("--block-tokens", model.block_tokens.to_string()),
        ("--math", format!("{:?}", model.math)),
        ("--batch-invariant", model.batch_invariant.to_string()),
        ("model", format!("{:?} {}", hash_config(&model.config), model.weights.total_bytes())),
    ];
    let (names, own): (Vec<_>, Vec<_>) = settings.into_iter().unzip();
    group.agree(own, |all| {
        for (theirs, member) in all.iter().zip(&group.members) {
            if let Some(index) = (0..names.len()).find(|&index| theirs.get(index) != all[0].get(index)) {
                return Err(format!("{} has another {} than {}", member.name(), names[index], group.members[0].name()));
            }
        }
        Ok((model.schedule.max_rows, model.schedule.max_logits))
    })
}

/// The memory of each stage's smallest rank.
fn stage_memory(group: &Group) -> Vec<u64> {
    let smallest = |stage: &[Member]| stage.iter().map(|member| member.memory).min().unwrap_or(0);
    let memory: Vec<_> = group.members.chunks(group.layout.tensor).map(smallest).collect();
    let is_equal = memory.iter().all(|a| memory.iter().all(|b| *a as f64 <= *b as f64 * EQUAL_MEMORY));
    if is_equal { vec![1; memory.len()] } else { memory }
}

fn hash_weights(model: &ModelParts, group: &Group) -> Result<[u8; 32], NodeError> {
    let hash = WeightHash::new(&model.config, &*model.weights);
    let own = hash.checksums(group.index, group.members.len()).map_err(DeviceError::System)?;
    Ok(group.agree(own, |all| hash.finish(&all.concat()))?)
}

fn describe(group: &Group, partition: &Partition, model: &ModelParts) -> Vec<RankInfo> {
    let info = |(index, Member { rank, host, pid, .. }): (usize, &Member)| {
        let (share, layout) = (partition.share(index), group.layout);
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
