//! Whole clusters in the simulator. Every run also verifies its tokens.

mod background;
mod cooperative;
mod faults;
mod groups;
mod lending;
mod many_models;
mod paths;
#[cfg(debug_assertions)]
mod planted;
mod pooling;
mod scores;
mod sessions;
mod sparse;
mod stages;
mod updates;

use std::ops::Range;

use distkv_schedule::interface::{DEFAULT_LEND, SchedulerConfig};
use distkv_workload::Job;

use crate::config::Setup;
use crate::cost::CostModel;
use crate::report::Report;
use crate::world::{Config, World};

/// True under nextest's profile `long`.
fn is_long() -> bool {
    std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "long")
}

/// The first `usual` or `long` seeds. `DISTKV_TEST_SEEDS` gives another count.
fn seeds(usual: u64, long: u64) -> Range<u64> {
    let default = if is_long() { long } else { usual };
    0..std::env::var("DISTKV_TEST_SEEDS").map_or(default, |count| count.parse().expect("a count"))
}

/// Runs a simulation in which every request must finish.
fn run(config: Config) -> Report {
    let requests = config.jobs.len();
    let report = World::new(config).run().report;
    assert_eq!((report.finished, &report.violation), (requests, &None), "seed {}", report.seed);
    report
}

/// A small instance without images or the other drawn features.
fn plain_setup() -> Setup {
    Setup { features: Default::default(), ..Config::small(1).setup }
}

/// Instances with the defaults of a GPU node.
fn gpus(instances: usize, cost: &str, block_tokens: u32, jobs: Vec<Job>) -> Config {
    let cost = CostModel::preset(cost).unwrap().with_block_tokens(block_tokens);
    let schedule = SchedulerConfig { move_blocks: 1, ..SchedulerConfig::GPU };
    let setup = Setup { cost, schedule, lend: DEFAULT_LEND, host_blocks: 0, disk_blocks: 0, ..plain_setup() };
    Config::new(1, instances, setup, jobs)
}
