//! Engines on one GPU that lend to each other in a cycle.

use std::ops::RangeFrom;
use std::sync::Arc;

use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_kv::table::BlockRef;

use crate::Settings;
use crate::cluster::{Setup, prompt, until};
use crate::models::{Format, Model};
use crate::reference::{Pending, Reference, greedy};

/// KV capacity of one engine.
pub const POOL_TOKENS: usize = 192;
pub const PROMPT_TOKENS: usize = 80;
/// Output tokens without `--models`, and with it. The requests must overlap in time, which takes more on a real GPU.
const OUTPUT_TOKENS: [usize; 2] = [70, 20];

/// Whether queries and partials should go from GPU to GPU. The software GPU and the software RDMA adapter can be
/// configured not to support that.
fn expects_gpu_direct(fabric: FabricChoice) -> bool {
    match fabric {
        FabricChoice::Verbs => std::env::var_os("SOFTWARE_HCA_DMABUFS").is_none(),
        FabricChoice::Nccl => true,
        _ => std::env::var_os("FAKE_CUDA_APART").is_none(),
    }
}

/// Checks that an engine has open lanes and that they use the expected kind of memory.
pub fn check_lanes(engine: &Instance, fabric: FabricChoice) -> Result<(), String> {
    let lanes = engine.exchange().paths.lanes();
    let mut used = lanes
        .iter()
        .filter(|lane| lane.direct || matches!(fabric, FabricChoice::Verbs | FabricChoice::Nccl))
        .peekable();
    if used.peek().is_none() || used.any(|lane| lane.device_memory != expects_gpu_direct(fabric)) {
        return Err(format!("queries and partials took an unexpected path: {lanes:?}"));
    }
    Ok(())
}

/// rBlocks that [`FullPool`] leaves free, because a sequence's newest rBlocks are always local.
const FREE_BLOCKS: usize = 3;

/// Holds almost all rBlocks of an engine until it is dropped, so that a new request has to borrow.
pub struct FullPool(Arc<KvPool>, Vec<BlockRef>);

impl FullPool {
    pub fn new(engine: &Instance) -> Result<Self, String> {
        let pool = engine.pool().ok_or("the node runs no model")?.clone();
        let mut taken: Vec<_> = std::iter::from_fn(|| pool.cache().allocate()).collect();
        for block in taken.drain(..FREE_BLOCKS.min(taken.len())) {
            pool.cache().release(block);
        }
        Ok(Self(pool, taken))
    }
}

impl Drop for FullPool {
    fn drop(&mut self) {
        for block in self.1.drain(..) {
            self.0.cache().release(block);
        }
    }
}

/// Gives each engine a request that has to borrow. If all engines were debtors at the same moment, returns how many
/// rBlocks each had borrowed then. Each prompt takes a new seed, because a cached one might not need its loan.
fn round(
    engines: &[&Instance],
    seeds: &mut RangeFrom<u64>,
    output_tokens: usize,
    reference: &mut Reference,
) -> Result<Option<Vec<usize>>, String> {
    let mut running = Vec::new();
    for (engine, seed) in engines.iter().zip(seeds) {
        let _full = FullPool::new(engine)?;
        let mut pending = Pending::submit(engine, greedy(prompt(seed, PROMPT_TOKENS), output_tokens))?;
        pending.wait_until_started()?;
        running.push(pending);
    }
    let mut cycle = None;
    until("a cycle of loans or the end of a request", || {
        let borrowed: Vec<usize> = engines.iter().map(|engine| engine.stats().blocks.borrowed).collect();
        cycle = (!borrowed.contains(&0)).then_some(borrowed);
        cycle.is_some() || engines.iter().any(|engine| engine.stats().running == 0)
    });
    running.into_iter().try_for_each(|pending| reference.compare(&pending.finish()?))?;
    Ok(cycle)
}

/// Each of three engines borrows from another, so two or three of them wait for each other's partials while computing
/// their own. All requests finish and match the reference.
pub fn circle(settings: &Settings) -> Result<String, String> {
    circle_over(settings, FabricChoice::Shm)
}

pub fn circle_over(settings: &Settings, fabric: FabricChoice) -> Result<String, String> {
    let checkpoint = Model::first_or_fused(settings).write_conditioned(Format::BF16)?;
    let mut reference = Reference::new(&checkpoint.files, KvDtype::Bf16)?;
    let mut setup = Setup::new(fabric, KvDtype::Bf16, &[POOL_TOKENS; 3]);
    setup.device = settings.device;
    setup.device_lends = true;
    setup.taps = false;
    // Without migration, borrowed rBlocks stay borrowed.
    setup.chunk = 48;
    setup.sequences = 8;
    setup.move_blocks = 0;
    let cluster = setup.start(&checkpoint.files);
    let engines: Vec<&Instance> = std::iter::once(&cluster.node).chain(&cluster.lenders).collect();
    // The first request may finish before the last one borrows; the round is then repeated.
    let mut borrowed = None;
    let mut seeds = 1..;
    let output_tokens = OUTPUT_TOKENS[usize::from(settings.is_short())];
    until("a cycle of loans", || {
        borrowed = round(&engines, &mut seeds, output_tokens, &mut reference).transpose();
        borrowed.is_some()
    });
    let borrowed = borrowed.expect("`until` waited for it")?;
    until("all loans to be repaid", || {
        engines.iter().map(|engine| engine.stats()).all(|stats| (stats.blocks.lent, stats.blocks.borrowed) == (0, 0))
    });
    engines.iter().try_for_each(|engine| check_lanes(engine, fabric))?;
    cluster.stop();
    let memory = if expects_gpu_direct(fabric) { "GPU" } else { "host" };
    Ok(format!(
        "three engines borrowed {borrowed:?} rBlocks at once, through {memory} memory; {}",
        reference.verdict()?
    ))
}
