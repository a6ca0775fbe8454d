//! Nodes that keep several models resident.

use std::time::Duration;

use distkv_cluster::control::residency_row::{Kind, Room};
use distkv_workload::Job;

use crate::config::{Config, Ingress, Paths, Setup};
use crate::cost::CostModel;
use crate::groups::{Groups, Resident};
use crate::report::Report;
use crate::world::World;

/// Each model has weights as large as 64 rBlocks, and a floor of 16. A device has room for 400.
fn cluster(nodes: usize, max_resident: u8, kinds: &[Kind]) -> Config {
    let plain = Setup { features: Default::default(), host_blocks: 0, disk_blocks: 0, ..Config::small(1).setup };
    let cost = CostModel { weight_bytes: 64 * plain.cost.block_bytes(), blocks: 16, ..plain.cost };
    let room = Room { max_resident, bytes: 400 * cost.block_bytes() };
    let load = Duration::from_secs(1);
    let setup = Setup { cost, ..plain };
    let models = kinds.iter().map(|&kind| Resident { setup: setup.clone(), kind, load }).collect();
    let groups = Some(Groups { room, models, first_listed: 0 });
    let paths = Paths { ingress: Ingress::Any, names: kinds.len(), swapping: nodes, load, groups, ..Paths::default() };
    // Only requests that could not fit in any group count as too long.
    let setup = Setup { cost: CostModel { blocks: 336, ..setup.cost }, ..setup };
    Config { paths, every_event: false, ..Config::new(1, nodes, setup, Vec::new()) }
}

fn jobs(count: u32, apart_ms: u32, prompt: u32, output: u32) -> Vec<Job> {
    (0..count)
        .map(|it| Job { at: Duration::from_millis((it * apart_ms).into()), prompt, output, ..Job::default() })
        .collect()
}

fn run(config: Config) -> (Report, usize) {
    let requests = config.jobs.len();
    let outcome = World::new(Config { keep_log: true, ..config }).run();
    assert_eq!((outcome.report.finished, &outcome.report.violation), (requests, &None));
    (outcome.report, outcome.log.matches("has loaded Some").count())
}

#[test]
fn a_retrieval_loop_needs_no_swap() {
    let mut config = cluster(1, 1, &[Kind::Elastic, Kind::Encoder, Kind::Encoder]);
    [8, 0, 0].into_iter().enumerate().for_each(|(name, output)| config.add_named_jobs(name, jobs(20, 500, 20, output)));
    assert_eq!(run(config).1, 3);
}

#[test]
fn a_busy_model_uses_the_memory_of_its_neighbors_and_gives_it_back() {
    let mut config = cluster(1, 3, &[Kind::Elastic; 3]);
    // Each pool has 69 rBlocks, and each of these requests needs 130.
    let tokens = 120 * config.setup.cost.block_tokens;
    for name in 0..3 {
        let job =
            Job { at: Duration::from_secs(20 * name as u64), prompt: tokens, output: tokens / 12, ..Job::default() };
        config.add_named_jobs(name, vec![job]);
    }
    let (report, loads) = run(config);
    assert!(loads == 3 && report.loans >= 6 && report.retries == 0, "{loads} {report:?}");
}

#[test]
fn the_seeds_draw_groups_with_and_without_encoders() {
    let groups = Vec::from_iter((0..100).filter_map(|seed| Config::small(seed).paths.groups));
    let with_encoder = groups.iter().filter(|it| it.models.iter().any(|model| model.kind == Kind::Encoder)).count();
    assert!(0 < with_encoder && with_encoder < groups.len(), "{with_encoder} of {}", groups.len());
}

/// In this seed, the network loses the first join request of a seat.
#[test]
fn a_seat_repeats_its_join_request() {
    assert_eq!(World::new(Config::small(1098)).run().report.violation, None);
}
