//! The ranks compare their settings, divide the model, load their shares, and agree on the size of their pools.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distkv_compute::device::{DeviceError, nvtx};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_model::fingerprint::hash_config;
use distkv_model::share::{Collectives, Lockstep, Partition, Share};
use distkv_model::transformer::{LoadError, Transformer};

use super::collectives::RankDevice;
use super::fit::{gib, suggest_dividing_tokens, too_large};
use crate::engine::ImageParts;
use crate::engine::speculation::Drafter;
use crate::node::device::{DeviceName, MIN_BLOCKS};
use crate::node::identity::fingerprint;
use crate::node::tower;
use crate::node::{ModelParts, NodeConfig, StartError, draft};
use crate::parallel::formation::Member;
use crate::parallel::{Ending, Group};

/// Free memory fluctuates, so stages count as equal if they are within this factor.
const EQUAL_MEMORY: f64 = 1.1;
/// Connecting the devices, and each warm-up step, may take as long as this many steps.
const STARTUP_TIMEOUTS: u32 = 8;

pub(super) struct LoadedShare<D: RankDevice> {
    pub device: D,
    pub collectives: Option<Box<dyn Collectives<D> + Send>>,
    pub transformer: Transformer<D>,
    pub pool: Arc<KvPool>,
    /// Of the whole model, so it does not depend on the layout.
    pub fingerprint: [u8; 32],
    pub weights_hash: [u8; 32],
    /// Only on the leader.
    pub drafter: Option<Box<dyn Drafter>>,
    pub images: Option<ImageParts>,
    pub partition: Partition,
    pub share: Share,
    pub local_groups: LocalGroups,
    /// Each rank's layers of the instance's rBlocks, if it lends and borrows them.
    pub layers: Option<Vec<Range<u32>>>,
}

/// Comes first on every rank, before it opens its GPU.
pub(super) fn agree_on_settings(
    config: &mut NodeConfig,
    model: &mut ModelParts,
    group: &Group,
) -> Result<(), StartError> {
    model.make_room_for_images();
    (model.schedule.max_rows, model.schedule.max_logits) = compare_settings(model, group)?;
    model.qualify_ranks(config, group)
}

pub(super) fn load<D: RankDevice>(
    config: &NodeConfig,
    model: &mut ModelParts,
    group: &mut Group,
    kv_tokens: Option<usize>,
    step_timeout: Option<Duration>,
) -> Result<LoadedShare<D>, StartError> {
    let partition = Partition::new(&model.config, &*model.weights, group.layout, &stage_memory(group))?;
    let partition = partition.divide(&*model.weights, model.division())?;
    let share = partition.share(group.index);
    let local_groups = partition.local_groups(model.block_tokens, model.kv_dtype);
    let weight_bytes = share.weight_bytes(&*model.weights);
    let memory = group.members[group.index].memory;
    let on_device = share.device_bytes(&*model.weights, model.device != DeviceName::Cpu);
    if on_device > memory && model.memory.host_experts == 0 {
        return Err(too_large(format!("its share of the weights has {}", gib(on_device)), model, memory));
    }
    let is_neighbor = |rank: &usize| group.members[*rank].host_id == group.members[group.index].host_id;
    model.check_host_memory((0..group.members.len()).filter(is_neighbor).map(|rank| partition.share(rank)))?;
    let shape = share.config.kv_shape(model.block_tokens, model.kv_dtype);
    let token_parts = share.token_part().count as usize;
    let most = KvShape::MAX_BLOCK_TOKENS as usize;
    if model.block_tokens * token_parts > most {
        let problem = format!(
            "--block-tokens above {} with {token_parts} ranks that divide a block's tokens",
            most / token_parts
        );
        return Err(DeviceError::Unsupported(problem).into());
    }
    if let Some(tokens) = kv_tokens {
        // A size that suffices for one device stays valid with larger blocks.
        let blocks = shape.blocks_for(tokens.div_ceil(token_parts)).max(shape.blocks_for(tokens).min(MIN_BLOCKS));
        model.memory.kv_bytes = Some(local_groups.scheduled_blocks(blocks, 2) * shape.block_bytes());
    }
    let layers = pool_layers(&partition, model);
    if layers.is_none() && group.is_leader() {
        keep_kv_local(config, model)?;
    }
    model.check_pool(&share.config, model.memory.kv_bytes)?;
    model.plan_memory(config, &share, if group.is_leader() { group.layout.ranks() } else { 0 })?;
    nvtx::open();
    let mut device = D::create(config.pin, model)?;
    let limit = step_timeout.map(|timeout| timeout * STARTUP_TIMEOUTS);
    let collectives = device.collectives(group, &share, limit)?;
    // The leader's share stands for the whole model.
    let scale = model.weights.total_bytes() as f64 / weight_bytes as f64;
    let (mut transformer, mut stream) = model.load(&mut device, &share, Some(local_groups), scale)?;
    let checksums = stream.finish().map_err(LoadError::Stream)?;
    let weights = group.agree(checksums, |all| Ok(stream.hash(&model.config, &*model.weights, all)?))?;
    let fingerprint = fingerprint(model, weights);
    drop(stream);
    let drafter = if group.is_leader() { draft::load::<D>(config.pin, model)? } else { None };
    let images = if group.is_leader() { tower::load(config.pin, &mut device, model) } else { None };
    let bytes = model.pool_bytes(&shape, local_groups, token_parts);
    let (pool, Lockstep { collectives, .. }) = transformer
        .run_in_lockstep(Lockstep { peers: crate::parallel::peers(group), collectives }, |share| {
            group.watch().within(limit, "a warm-up step", || device.warm_pool(share, model, shape, bytes))
        });
    group.set_hidden(model.config.hidden);
    let pool = Arc::new(pool?);
    if group.is_leader() {
        suggest_dividing_tokens(&partition, model, &pool);
    }
    Ok(LoadedShare {
        device,
        collectives,
        transformer,
        pool,
        fingerprint,
        weights_hash: weights,
        drafter,
        images,
        partition,
        share,
        local_groups,
        layers,
    })
}

/// The stages of one tensor rank follow each other, so the number of stages does not change the shape of an rBlock.
/// `None` if the ranks' pools differ in more than their number of layers.
fn pool_layers(partition: &Partition, model: &ModelParts) -> Option<Vec<Range<u32>>> {
    let layout = partition.layout();
    let shape = |stage| partition.share(stage * layout.tensor).config.kv_shape(model.block_tokens, model.kv_dtype);
    let shapes: Vec<_> = (0..layout.pipeline).map(shape).collect();
    let before = |stage: usize| shapes[..stage].iter().map(|shape| shape.layers).sum::<u32>();
    let layers = |index| {
        let first = layout.tensor_rank(index) as u32 * before(layout.pipeline);
        let stage = layout.stage(index);
        first + before(stage)..first + before(stage + 1)
    };
    partition.has_whole_blocks().then(|| (0..layout.ranks()).map(layers).collect())
}

/// For an instance without whole rBlocks.
fn keep_kv_local(config: &NodeConfig, model: &ModelParts) -> Result<(), DeviceError> {
    let reason = "its stages have KV heads of different sizes";
    if config.disk.is_some() || model.lends_host_tier(config) || model.schedule.replicas > 1 {
        let options = "--kv-disk, --host-kv-memory and --kv-replicas";
        return Err(DeviceError::Unsupported(format!("{options} in this instance, because {reason}")));
    }
    tracing::warn!("this instance exchanges no KV with others, because {reason}");
    Ok(())
}

/// Fails if a rank differs in a setting that steps depend on. Returns the leader's limits on rows and logit rows,
/// whose defaults depend on its CPU.
fn compare_settings(model: &ModelParts, group: &Group) -> Result<(usize, usize), Ending> {
    let settings = [
        ("--max-model-len", model.max_model_len.to_string()),
        ("--device", matches!(model.device, DeviceName::Cpu).to_string()),
        ("--kv-dtype", format!("{:?}", model.kv_dtype)),
        ("--block-tokens", model.block_tokens.to_string()),
        ("--decode-context-parallel-size", model.token_ranks.to_string()),
        ("--math", format!("{:?}", model.math)),
        ("--batch-invariant", model.batch_invariant.to_string()),
        ("--enable-lora or limit on adapters", format!("{:?}", model.adapter_limits())),
        ("--enable-training-api", model.updates.as_ref().is_some_and(|it| it.checkpoint.is_some()).to_string()),
        ("--enable-return-routed-experts", model.records_routing().to_string()),
        ("--prediction-head, or --max-sequences with it,", model.saved_rows().to_string()),
        ("model", format!("{:?} {}", hash_config(&model.config), model.weights.total_bytes())),
    ];
    let (names, own): (Vec<_>, Vec<_>) = settings.into_iter().unzip();
    group.agree(own, |all| {
        for (theirs, member) in all.iter().zip(&group.members) {
            if let Some(index) = (0..names.len()).find(|&index| theirs.get(index) != all[0].get(index)) {
                return Err(
                    format!("{} has another {} than {}", member.name(), names[index], group.members[0].name()).into()
                );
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
    match memory.iter().min() {
        Some(least) if is_equal => vec![*least; memory.len()],
        _ => memory,
    }
}
