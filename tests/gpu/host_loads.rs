//! Two conversations of 32K tokens take turns in a pool that holds one, so each returns from the host tier. The
//! scheduler and write-back choose the blocks as in a node, but no model runs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_cluster::control::directory::Directory;
use distkv_cuda::Element;
use distkv_engine::self_test::copies::copy;
use distkv_engine::transfer::{ServiceParts, TransferService, pairs};
use distkv_kv::copy::{Direction, HostBlocks};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_kv::tiers::{CacheTier, Loaded, Source, Tiers};
use distkv_schedule::batch::Batch;
use distkv_schedule::interface::{Action, Event, SchedulerConfig, SharePrompts, SplitSteps, StepTime};
use distkv_schedule::locate::{Locations, Locator, Query, ranges};
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::NewSequence;

use crate::cluster::until;
use crate::kernels::gpu;
use crate::{Settings, text};

/// One layer of a block has 16 KiB, the least that common models have.
const SHAPE: KvShape = KvShape { layers: 2, kv_heads: 2, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
const BLOCKS: usize = 2048;
const TURNS: u64 = 8;

const CONFIG: SchedulerConfig = SchedulerConfig {
    max_rows: 2048,
    chunk_rows: 2048,
    step_time: StepTime::Unlimited,
    free_rows: 0,
    light_rows: None,
    max_logits: 1,
    scores_on_device: false,
    max_sequences: 1,
    replicas: 1,
    move_blocks: 0,
    share_prompts: SharePrompts::Off,
    split_steps: SplitSteps::Never,
};

/// Loads whatever the host tier has.
struct HostTier;

impl Locator for HostTier {
    fn locate(&mut self, query: &Query<'_>) -> Locations {
        let stored = ranges((0..query.tiers.len()).filter(|&index| query.tiers[index] == Some(CacheTier::Host)));
        Locations { pin: Vec::new(), load: Vec::from_iter((!stored.is_empty()).then_some((Source::Host, stored))) }
    }
}

pub fn host_loads(settings: &Settings) -> Result<String, String> {
    let device = gpu(settings, Element::Bf16)?;
    let main = Arc::new(device.pool(SHAPE, BLOCKS + BLOCKS / 8).map_err(text)?);
    let host = Arc::new(KvPool::new(SHAPE, 3 * BLOCKS as u32).map_err(text)?);
    let instance = InstanceId(1);
    let pools = vec![main.clone(), host.clone()];
    let mut copier = main.copier().map_err(text)?;
    copier.register(host.memory()).map_err(text)?;
    let parts = ServiceParts {
        instance,
        transports: Vec::new(),
        pools: Arc::new(move || pools.clone()),
        loans: Vec::new(),
        disk: None,
        directory: Directory::new(instance),
        lend: 0.0,
        deadline: Duration::from_secs(60),
    };
    let service = TransferService::start(parts).map_err(text)?;
    let tiers = Tiers { main: main.clone(), host: Some(host.clone()), disk: None };
    let mut scheduler = Scheduler::new(CONFIG, tiers, b"model", Box::new(HostTier));
    let mut batch = Batch::default();
    let mut loaded = 0;
    let mut time = Duration::ZERO;
    for id in 1..=TURNS {
        let prompt = vec![id as u32 % 2; BLOCKS * SHAPE.block_tokens as usize + 1];
        scheduler.add(NewSequence { id, limit: prompt.len() + 1, prompt: prompt.into(), ..NewSequence::default() });
        while scheduler.get(id).is_none_or(|s| s.remaining() > 0) {
            // Steps take no time here, and would otherwise evict blocks before they are written back.
            until("write-back to make room", || {
                let cache = main.cache();
                cache.spare() >= cache.demand() || cache.dirty().next().is_none()
            });
            scheduler.poll_batch(Duration::ZERO, &mut batch);
            scheduler.complete(&mut batch);
            scheduler.commit(&batch.items);
            for action in scheduler.poll_actions().collect::<Vec<_>>() {
                let Action::Load(load) = action else { continue };
                let ticket = load.ticket;
                let blocks = load.blocks.len();
                let started = Instant::now();
                let transfer = service.load(load, Box::new(drop)).filter(|transfer| transfer.blocks == blocks);
                let transfer = transfer.ok_or("the host tier has lost blocks")?;
                let pairs = pairs(&transfer.to, &transfer.from);
                copy(&mut *copier, Direction::IntoPool, &HostBlocks::of_pool(&host), &pairs).map_err(text)?;
                loaded += blocks;
                time += started.elapsed();
                service.finish_copy(&transfer);
                scheduler.handle(Event::Loaded(Duration::ZERO, Loaded { ticket, found: vec![true; blocks] }));
            }
        }
        scheduler.remove(id);
    }
    // All turns but the first two load their context, less the part that the pool has room for.
    if loaded < (TURNS as usize - 2) * (BLOCKS - BLOCKS / 8) {
        return Err(format!("only {loaded} blocks came from the host tier"));
    }
    let bytes = loaded * SHAPE.block_bytes();
    Ok(format!("{} MiB at {:.1} GB/s", bytes >> 20, bytes as f64 / time.as_secs_f64() / 1e9))
}
