//! The memory of models that share a device: what each needs, what the device has, and what one does with its part.

use anyhow::{Context, Result, ensure};
use distkv_cluster::control::residency_row::MAX_SEATS;
use distkv_cluster::residency::{Footprint, Grant, Kind, Room};
use distkv_command::serve::ServeOptions;
use distkv_cuda::driver;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::host::{self, HostMemory};
use distkv_engine::node::memory_plan::{self, Additions, DraftSizes, MemoryPlan, Needs, Peers};
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{EncoderParts, ModelParts, NodeConfig};
use distkv_kv::rblock::KvDtype;
use distkv_model::encoder::Memory;
use distkv_model::load::ModelFiles;
use distkv_model::share::Share;
use distkv_model::vision::{self, ImageLayout, TowerSize};
use distkv_schedule::interface::{DEFAULT_LEND, SharePrompts};

use super::updates;

/// A model keeps the KV memory for this many tokens to itself, unless its context is shorter.
const FLOOR_TOKENS: usize = 8192;
/// On a CPU, the models may take this part of the free memory.
const HOST_FRACTION: f64 = 0.75;

/// What a model needs of a device, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct ModelSizes {
    pub footprint: Footprint,
    pub weights: u64,
    /// All but its KV pool.
    pub fixed: u64,
    /// The part of that which it may allocate long after its load.
    pub later: u64,
    /// The KV memory that it keeps to itself.
    pub floor: u64,
}

/// An instance's part of a device that it shares.
#[derive(Clone, Copy, Debug)]
pub struct Allotment {
    pub grant: Grant,
    pub room: Room,
    pub sizes: ModelSizes,
    /// The sum of [`ModelSizes::later`] over the models that are resident already.
    pub later: u64,
}

pub fn check(args: &ServeOptions) -> Result<()> {
    ensure!(
        args.residency.max_resident == 1 || !args.parallel.has_several_ranks(),
        "unsupported: --max-resident with tensor or pipeline parallelism, because the ranks of an instance step together \
         and cannot take turns on their devices; start other nodes for the small models"
    );
    Ok(())
}

/// What the device of a node with these `models` can hold.
pub fn room(models: &[ServeOptions], rank: Option<&Rank>) -> Result<Room> {
    let args = &models[0];
    if !args.can_unload() || args.parallel.has_several_ranks() {
        return Ok(Room::FOR_ONE);
    }
    let bytes = match args.engine.device {
        DeviceName::Cuda(ordinal) => {
            let spares = models.iter().filter_map(|model| model.vllm.spare(model.engine.device).ok());
            memory_plan::bytes_for_models(driver::describe(ordinal)?.memory, spares.max().unwrap_or(0))
        }
        DeviceName::Cpu => {
            let host = HostMemory::now().context("cannot determine the amount of free memory")?;
            (host.usable() as f64 * HOST_FRACTION) as usize / rank.map_or(1, |rank| rank.local_size as usize)
        }
    };
    Ok(Room { max_resident: args.residency.max_resident, bytes: bytes as u64 })
}

/// What a model needs of a device. `files` need no weights.
pub fn sizes(args: &ServeOptions, files: &ModelFiles, images: Option<&ImageLayout>) -> Result<ModelSizes> {
    if !args.can_unload() || args.parallel.has_several_ranks() {
        return Ok(ModelSizes { weights: files.weights.total_bytes(), ..ModelSizes::default() });
    }
    if let Some(model) = files.encoder.clone() {
        let encoder = EncoderParts { model, limits: args.engine.encoder_limits() };
        let batch = encoder.batch(args.engine.max_len(files));
        let Memory { weights, working } = encoder.model.memory(args.engine.device != DeviceName::Cpu, batch);
        let footprint = Footprint { bytes: weights + working, kind: Kind::Encoder };
        return Ok(ModelSizes { footprint, weights, fixed: footprint.bytes, ..ModelSizes::default() });
    }
    let engine = &args.engine;
    let config = args.engine.with_kv_layout(&files.config);
    let share = Share::whole(&config);
    let is_gpu = engine.device != DeviceName::Cpu;
    let source = files.expected_weights()?;
    let kv = (engine.block_tokens, KvDtype::from(engine.kv_dtype));
    let schedule = engine.schedule(None, config.mixture.is_some());
    let planned = memory_plan::weight_bytes(&share, &*source, if is_gpu { engine.layers_on_host() } else { 0 });
    // The check of the options reports a draft model that cannot be opened, and the load a tower that cannot.
    let draft_model = engine.speculation.preview_draft(files).ok().flatten().map_or(Ok(0), |draft| {
        let sizes = DraftSizes::new(&draft.config, kv, schedule.max_rows, engine.max_model_len(&config));
        draft.expected_weights().map(|weights| memory_plan::draft_bytes(&draft.config, &*weights, sizes))
    })?;
    let tower = images.and_then(|layout| {
        Some(TowerSize { max_tokens: layout.max_frame_tokens(), ..vision::read_size(files).ok()?? })
    });
    let additions = Additions {
        adapters: updates::adapter_limits(args)
            .map_or(0, |limits| memory_plan::slot_bytes(&share, &*source, limits, schedule.max_rows)),
        draft_model,
        vision_tower: tower.as_ref().map_or(0, memory_plan::tower_bytes),
    };
    let given = args.kv_tokens.map(|tokens| engine.kv_bytes(&config, tokens)).or(args.kv_memory.map(|bytes| bytes.0));
    let floor = engine.kv_bytes(&config, FLOOR_TOKENS.min(engine.max_model_len(&config)));
    let has_peers = is_gpu && (args.residency.max_resident > 1 || host::gpus() > 1);
    let needs = Needs {
        share: &share,
        source: &*source,
        weights: if is_gpu { planned } else { planned.max(source.total_bytes() as usize) },
        additions,
        shape: config.kv_shape(kv.0, kv.1),
        schedule: &schedule,
        kv_bytes: given,
        spare_bytes: 0,
        host_tier: 0,
        is_default_tier: true,
        ranks: 1,
        peers: if has_peers { Peers::IN_GROUP } else { Peers::default() },
    };
    let (working, later) = MemoryPlan::working_memory(&needs, given.unwrap_or(floor));
    let fixed = needs.weights + working;
    let kind = if given.is_some() { Kind::Sized } else { Kind::Elastic };
    Ok(ModelSizes {
        footprint: Footprint { bytes: (fixed + given.unwrap_or(floor)) as u64, kind },
        weights: needs.weights as u64,
        fixed: fixed as u64,
        later: later as u64,
        floor: floor as u64,
    })
}

/// A model may have a second device on its GPU, for a vision tower or a draft model.
const DEVICES_PER_MODEL: usize = 2;
/// The encoders for which a full group has seats.
const USUAL_ENCODERS: usize = 4;

/// Fits an instance into its part of a device that it shares.
pub fn apply(
    args: &ServeOptions,
    allotment: &Allotment,
    parts: &mut ModelParts,
    config: &mut NodeConfig,
) -> Result<()> {
    let Allotment { grant, room, sizes, later } = *allotment;
    parts.shares_device = true;
    driver::queues::expect_devices(MAX_SEATS.min(DEVICES_PER_MODEL * usize::from(room.max_resident) + USUAL_ENCODERS));
    parts.memory.allowed_bytes = Some((grant.bytes + grant.unclaimed) as usize);
    parts.memory.neighbor_bytes = later as usize;
    if sizes.footprint.kind == Kind::Encoder {
        return Ok(());
    }
    let mut pool = grant.bytes.saturating_sub(sizes.fixed).max(sizes.floor);
    match &mut parts.memory.kv_bytes {
        Some(given) if sizes.footprint.kind == Kind::Sized || grant.has_only_weights => pool = *given as u64,
        // The default of a node on a CPU is divided in proportion to the grants.
        Some(default) => {
            pool = pool.min((*default as f64 * grant.bytes as f64 / room.bytes as f64) as u64).max(sizes.floor);
            *default = pool as usize;
        }
        // The pool takes what is really left, so an error in the plan costs only this model.
        None => {
            parts.memory.neighbors_part = room.bytes.saturating_sub(grant.bytes) as usize;
            parts.memory.neighbor_bytes += grant.unclaimed as usize;
        }
    }
    parts.draft.iter_mut().for_each(|draft| draft.shares_device = true);
    if room.max_resident > 1 {
        parts.memory.peers = Peers::IN_GROUP;
        if let DeviceName::Cuda(ordinal) = parts.device {
            // Two rings through the same GPUs could each hold one and wait for the other.
            parts.schedule.share_prompts = SharePrompts::Off;
            // Another model may leave more of the GPU to other programs.
            let alone = memory_plan::bytes_for_models(driver::describe(ordinal)?.memory, parts.memory.spare_bytes);
            parts.memory.neighbor_bytes += alone.saturating_sub(room.bytes as usize);
        }
    }
    config.lend = args.lend.unwrap_or(grant.lend(DEFAULT_LEND, sizes.floor, pool));
    if grant.neighbors > 0 && parts.device == DeviceName::Cpu && args.creditor_threads.is_none() {
        config.creditor_threads = parts.threads;
        config.shares_threads = true;
    }
    Ok(())
}
