//! Cluster simulations over many seeds with fault injection, verifying every output token. To reproduce a failing seed,
//! run `distkv sim --small --seed N --world-log FILE`.

use std::time::Duration;

use super::seeds;
use crate::config::Setup;
use crate::cost::CostModel;
use crate::fault::{Fault, Timed};
use crate::report::Report;
use crate::world::{Config, World};
use distkv_workload::{Job, Synthetic};

/// These seeds are enough to find every [planted bug](super::planted) that needs no special faults.
pub(super) const USUAL_SEEDS: u64 = 48;

#[test]
fn every_request_gets_the_correct_tokens_under_faults() {
    let reports = Vec::from_iter(seeds(USUAL_SEEDS, 400).map(|seed| World::new(Config::small(seed)).run().report));
    for report in &reports {
        assert_eq!(report.violation, None, "seed {}", report.seed);
        assert_eq!(report.finished + report.too_long, Config::small(report.seed).jobs.len(), "seed {}", report.seed);
    }
    // The seeds must have exercised every path that this test is meant to cover.
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let seen = [
        ("loans", sum(|r| r.loans)),
        ("moves", sum(|r| r.moves)),
        ("exchanges", sum(|r| r.exchanges)),
        ("lapsed", sum(|r| r.lapsed)),
        ("recoveries", sum(|r| r.recoveries)),
        ("preemptions", sum(|r| r.preemptions)),
        ("retries", sum(|r| r.retries)),
        ("avoidances", sum(|r| r.avoidances)),
        ("unavailable", sum(|r| r.unavailable)),
        ("failed closed", sum(|r| r.failed_closed)),
        ("cached", sum(|r| r.cached_tokens)),
        ("local hits", sum(|r| r.hits.local.tokens)),
        ("host hits", sum(|r| r.hits.host.tokens)),
        ("disk hits", sum(|r| r.hits.disk.tokens)),
        ("fetched", sum(|r| r.hits.peer.tokens)),
        ("pinned", sum(|r| r.hits.pinned.tokens)),
        ("offloaded", sum(|r| r.offloaded)),
        ("helped", sum(|r| r.helped)),
        ("forwarded", sum(|r| r.forwarded)),
        ("swaps", sum(|r| r.swaps)),
        ("updates", sum(|r| r.updates)),
        ("truncated", sum(|r| r.truncated as u64)),
    ];
    println!("{seen:?}");
    assert!(seen.iter().all(|(_, count)| *count > reports.len() as u64 / 40), "{seen:?}");
}

#[test]
fn the_same_seed_gives_the_same_log() {
    let run = |seed| World::new(Config { keep_log: true, ..Config::small(seed) }).run();
    let logs = [1, 2, 3].map(|seed| {
        let first = run(seed);
        let second = run(seed);
        assert!(first.log.len() > 10_000 && first.log == second.log, "seed {seed} is not deterministic");
        assert_eq!(first.report, second.report);
        first.log
    });
    assert!(logs[0] != logs[1]);
}

/// In these runs, a request ends with a stop token while the device runs ahead with a step that migrates its blocks.
#[test]
fn a_repayment_does_not_overtake_the_writes_of_a_discarded_step() {
    for seed in [501, 1844] {
        let config = Config::small(seed);
        assert!(config.setup.features.runs_ahead);
        assert_eq!(World::new(config).run().report.violation, None, "seed {seed}");
    }
}

/// In this run, a request loses four links, and then finds that its ingress has loaded other weights.
#[test]
fn a_request_that_its_ingress_cannot_continue_tries_other_nodes_again() {
    assert_eq!(World::new(Config::small(625)).run().report.violation, None);
}

/// In this run, a prompt fits without a sleeping lender's memory, but not together with the windows of its image.
#[test]
fn a_prompt_with_an_image_is_not_too_long_while_memory_is_away() {
    assert_eq!(World::new(Config::small(1404)).run().report.violation, None);
}

/// In this run, two requests need the memory of an empty seat, and their models take turns on its device.
#[test]
fn requests_that_wait_for_an_empty_seat_do_not_keep_its_memory_away() {
    assert_eq!(World::new(Config::small(248)).run().report.violation, None);
}

/// In this run, a background request loses its lender to a swap, and the only other node has a model in use.
#[test]
fn a_background_request_returns_to_the_node_that_has_refused_it() {
    assert_eq!(World::new(Config::small(929)).run().report.violation, None);
}

/// In this run, a node with several seats rejoins, and then only the demand for its models changes.
#[test]
fn further_seats_learn_that_their_node_has_rejoined() {
    assert_eq!(World::new(Config::small(1522)).run().report.violation, None);
}

/// A fault-free configuration with 64 rBlocks per instance.
fn fault_free(instances: usize, lend: f64, jobs: Vec<Job>) -> Config {
    let config = Config::small(1);
    let cost = CostModel::small(64);
    let mut setup = Setup { cost, lend, host_blocks: 0, disk_blocks: 0, ..config.setup.clone() };
    setup.schedule.replicas = 1;
    Config { instances, setup, jobs, faults: Vec::new(), ..config }
}

#[test]
fn paper_pooled_instances_hold_contexts_that_one_alone_cannot() {
    let job = |prompt| vec![Job { at: Duration::ZERO, prompt, output: 8, ..Job::default() }];
    let alone = World::new(fault_free(1, 0.0, job(300))).run().report;
    assert_eq!((alone.finished, alone.too_long), (0, 1), "64 rBlocks of 4 tokens hold 256");
    // Each of the 3 creditors lends 95% of its 64 blocks, which is 60.
    let pooled = World::new(fault_free(4, 0.95, job(920))).run().report;
    assert_eq!(pooled.violation, None);
    assert_eq!((pooled.finished, pooled.longest), (1, 928), "{pooled:?}");
    assert!(pooled.moves >= 160 && pooled.exchanges > 0, "{pooled:?}");
}

#[test]
fn a_stream_of_short_requests_does_not_starve_one_that_needs_all_memory() {
    // Each instance is busy nine tenths of the time, and they are never idle together.
    let short = |n: u32| Job { at: Duration::from_millis(750) * n, prompt: 100, output: 100, ..Job::default() };
    let mut jobs: Vec<_> = (0..200).map(short).collect();
    jobs[6] = Job { prompt: 700, output: 4, ..short(6) };
    let mut config = Config { forwards: false, every_event: false, ..fault_free(3, 0.9, jobs) };
    config.setup.cost.fixed_ns = 2e7;
    let report = World::new(config).run().report;
    assert_eq!((report.finished, report.longest, &report.violation), (200, 704, &None));
    assert!(report.whole_ms.max < 15_000.0, "the stream lasts 150 s: {report:?}");
}

/// A debtor usually gives up a silent creditor's loans before they end, so few seeds take this path.
#[test]
fn a_debtor_that_loses_a_loan_in_a_long_step_loses_no_tokens() {
    let jobs =
        Synthetic { requests: 6, rate: 10.0, prompt: (300, 400), output: (60, 60), long_share: 0.0, long: (1, 1) };
    for fault in [Fault::Pause { node: 0, ms: 40_000 }, Fault::Isolate { node: 2, ms: 40_000 }] {
        let mut config = fault_free(3, 0.9, jobs.jobs(5));
        config.setup.cost.fixed_ns = 1e9;
        config.faults = vec![Timed { at_ms: 40_000, fault }];
        let report = World::new(config).run().report;
        assert!(report.violation.is_none() && report.finished == 6 && report.lost > 0, "{report:?}");
    }
}

#[test]
fn creditor_crash_delays_requests_but_loses_no_tokens() {
    let jobs =
        Synthetic { requests: 6, rate: 10.0, prompt: (300, 400), output: (60, 60), long_share: 0.0, long: (1, 1) };
    let mut config = fault_free(3, 0.9, jobs.jobs(5));
    // Slow the steps down so that the crash happens while requests are running.
    config.setup.cost.fixed_ns = 1e8;
    config.faults = vec![Timed { at_ms: 4000, fault: Fault::Crash { node: 2, back_ms: 3000 } }];
    let report = World::new(config).run().report;
    assert_eq!(report.violation, None);
    assert_eq!(report.finished, 6);
    assert!(report.recoveries + report.retries > 0, "{report:?}");
}
