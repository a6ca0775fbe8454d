//! rBlocks migrate back from a creditor's GPU while their request keeps decoding.

use std::time::{Duration, Instant};

use distkv_compute::device::tensor::DType;
use distkv_cuda::driver::{Context, queues};
use distkv_engine::node::transports::FabricChoice;
use distkv_fabric::nccl::library;
use distkv_fabric::verbs::device::names;
use distkv_fabric::verbs::sys::Lib;
use distkv_kv::rblock::KvDtype;
use serde_json::json;

use crate::circle::{FullPool, POOL_TOKENS, PROMPT_TOKENS, check_lanes, circle_over};
use crate::cluster::{Setup, model_of, prompt, until};
use crate::crossing::{closing, crossing};
use crate::models::condition;
use crate::queues::borrow_with;
use crate::reference::{Pending, Reference, greedy};
use crate::{SKIPPED, Settings, text};

/// The request must run long enough for the control plane to start a migration.
const MIN_OUTPUT_TOKENS: usize = 90;
const MIN_DURATION: Duration = Duration::from_millis(700);
/// Output tokens of the request that measures the decode speed.
const TIMED_TOKENS: usize = 32;

/// The creditor drains once the debtor has free memory again. Its rBlocks migrate back, and the output matches the
/// reference before, during and after the migration.
pub fn home(settings: &Settings) -> Result<String, String> {
    home_over(settings, FabricChoice::Shm)
}

/// The checks `circle` and `home` through an RDMA adapter.
pub fn rdma(settings: &Settings) -> Result<String, String> {
    match Lib::get().map_err(text).and_then(|lib| names(lib).map_err(text)) {
        Ok(adapters) if adapters.is_empty() => return Ok(format!("{SKIPPED}there is no RDMA adapter")),
        Ok(_) => {}
        Err(reason) => return Ok(format!("{SKIPPED}{reason}")),
    }
    let circle = circle_over(settings, FabricChoice::Verbs)?;
    Ok(format!("{circle}; {}", home_over(settings, FabricChoice::Verbs)?))
}

/// The checks `circle` and `home` over NCCL. Only the software NCCL accepts two ranks of one process on one GPU.
pub fn nccl(settings: &Settings) -> Result<String, String> {
    if let Err(reason) = library::Lib::get() {
        return Ok(format!("{SKIPPED}{reason}"));
    }
    let gpu = Context::open(0).map_err(text)?;
    if !gpu.properties().name.starts_with("Fake") {
        return Ok(format!(
            "{SKIPPED}NCCL refuses two ranks of one process on one GPU; use tests/scenarios/nccl-check"
        ));
    }
    let crossed = format!("{}; {}", crossing(&gpu)?, closing(&gpu)?);
    // With no queues the debtor offers no GPU memory, and with those for one end of a connection the creditor declines it.
    // That takes the creditor's own two streams, which it creates for its first lane.
    for left in [0, 6] {
        let lanes = borrow_with(settings, &gpu, FabricChoice::Nccl, left)?.lanes;
        if lanes.iter().any(|lane| lane.device_memory) {
            return Err(format!("NCCL was used with {left} hardware queues: {lanes:?}"));
        }
    }
    queues::simulate_processes(3);
    let circle = circle_over(settings, FabricChoice::Nccl);
    queues::simulate_processes(1);
    let circle = circle?;
    Ok(format!("{crossed}; {circle}; {}", home_over(settings, FabricChoice::Nccl)?))
}

fn home_over(settings: &Settings, fabric: FabricChoice) -> Result<String, String> {
    let folder = tempfile::tempdir().map_err(text)?;
    let heads = json!({"hidden_size": 128, "head_dim": 64, "num_attention_heads": 2, "num_key_value_heads": 2});
    let mut files = model_of(folder.path(), heads, DType::Bf16);
    condition(&mut files);
    let request = |max_tokens| greedy(prompt(1, PROMPT_TOKENS), max_tokens);
    let mut setup = Setup::new(fabric, KvDtype::Bf16, &[POOL_TOKENS]);
    setup.device = settings.device;
    setup.device_lends = true;
    setup.taps = false;
    setup.chunk = 48;
    setup.sequences = 8;
    let single = setup.start(&files);
    // Timing starts after the first tokens, whose steps capture CUDA graphs.
    let mut started = Instant::now();
    Pending::submit(&single.node, request(5 + TIMED_TOKENS))?.finish_with(|count| {
        if count == 5 {
            started = Instant::now();
        }
    })?;
    let tokens = MIN_DURATION.as_secs_f64() / started.elapsed().as_secs_f64() * TIMED_TOKENS as f64;
    single.stop();
    let output_tokens = (tokens as usize).clamp(MIN_OUTPUT_TOKENS, 12_000);
    setup.tokens = vec![POOL_TOKENS + output_tokens, 2 * POOL_TOKENS + output_tokens];

    let cluster = setup.start(&files);
    let full = FullPool::new(&cluster.node)?;
    let mut pending = Pending::submit(&cluster.node, request(output_tokens))?;
    pending.wait_until_started()?;
    until("the request to borrow", || cluster.node.stats().blocks.borrowed > 0);
    drop(full);
    cluster.lenders[0].drain();
    let completion = pending.finish()?;
    let stats = cluster.node.stats();
    let lanes = check_lanes(&cluster.node, fabric);
    cluster.stop();
    lanes?;
    let fetched = stats.blocks.fetched;
    let recomputed = stats.counters.recomputed_tokens;
    if fetched == 0 || recomputed > 0 {
        return Err(format!("{fetched} rBlocks migrated back, and {recomputed} tokens were recomputed"));
    }
    let mut reference = Reference::new(&files, KvDtype::Bf16)?;
    reference.compare(&completion)?;
    Ok(format!("{fetched} rBlocks migrated back during decode; {}", reference.verdict()?))
}
