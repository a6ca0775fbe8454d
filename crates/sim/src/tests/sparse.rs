//! A model with sparse attention decodes from host memory and from memory-only nodes.

use std::time::Duration;

use distkv_cluster::control::row::Tier;
use distkv_schedule::interface::{SchedulerConfig, SplitSteps};
use distkv_workload::Job;

use crate::config::{MemoryNode, Setup};
use crate::cost::CostModel;
use crate::report::LargestBatch;
use crate::world::{Config, World};

const PROMPT: u32 = 100_000;
const REQUESTS: usize = 5;
const BLOCK_TOKENS: u32 = 2048;

/// GLM-5 on GPUs whose pool holds two of the requests. Sizes are in requests.
fn largest_batch(host_tier: u32, memory_nodes: &[u32]) -> LargestBatch {
    let cost: CostModel = serde_json::from_str(include_str!("../../../../benches/cost/h200-glm5.json")).unwrap();
    let blocks = |requests: u32| requests * PROMPT / BLOCK_TOKENS;
    let setup = Setup {
        local_groups: cost.local_groups(),
        features: Default::default(),
        cost: CostModel { blocks: blocks(3), block_tokens: BLOCK_TOKENS, ..cost },
        lend: 0.5,
        lease: Duration::from_secs(10),
        // An instance with several ranks does not split its steps.
        schedule: SchedulerConfig { move_blocks: 1, split_steps: SplitSteps::Never, ..SchedulerConfig::GPU },
        host_blocks: blocks(host_tier),
        disk_blocks: 0,
    };
    let jobs = vec![Job { prompt: PROMPT, output: 2000, ..Job::default() }; REQUESTS];
    let config = Config::new(1, 1 + memory_nodes.len(), setup, jobs);
    let memory_nodes = memory_nodes.iter().map(|size| MemoryNode { blocks: blocks(*size), tier: Tier::Host }).collect();
    let report = World::new(Config { memory_nodes, ..config }).run().report;
    assert_eq!((&report.violation, report.finished, report.preemptions), (&None, REQUESTS, 0));
    report.largest_batch
}

#[test]
fn latents_move_out_so_that_more_requests_decode_at_once() {
    let alone = largest_batch(0, &[]);
    assert_eq!(alone.requests, 2);
    let rate = |batch: LargestBatch| batch.requests as f64 / batch.step_ms;
    for pooled in [largest_batch(8, &[]), largest_batch(0, &[4, 4])] {
        assert!(pooled.requests == REQUESTS && rate(pooled) > rate(alone), "{pooled:?} against {alone:?}");
    }
}
