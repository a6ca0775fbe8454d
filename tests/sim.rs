//! Cluster simulations over many seeds with fault injection, verifying every output token. To reproduce a failing seed,
//! run `distkv sim --small --seed N --world-log FILE`.

use std::time::Duration;

use distkv_sim::config::Setup;
use distkv_sim::cost::CostModel;
use distkv_sim::fault::{Fault, Timed};
use distkv_sim::report::Report;
use distkv_sim::world::{Config, World};
use distkv_workload::{Job, Synthetic};

/// Runs the seeds on two threads and returns their reports.
fn seeds(range: std::ops::Range<u64>) -> Vec<Report> {
    let half = range.start + (range.end - range.start) / 2;
    let run = |seeds: std::ops::Range<u64>| {
        seeds.map(|seed| World::new(Config::small(seed)).run().report).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let first = scope.spawn(|| run(range.start..half));
        let mut rest = run(half..range.end);
        let mut all = first.join().expect("no simulation panics");
        all.append(&mut rest);
        all
    })
}

#[test]
fn every_request_gets_the_correct_tokens_under_faults() {
    let count = std::env::var("DISTKV_TEST_SEEDS").map_or(400, |n| n.parse().expect("DISTKV_TEST_SEEDS is a number"));
    // Fewer seeds may miss the rarest event, a lost loan, of which a hundred seeds have between 1 and 36.
    let reports = seeds(0..u64::max(count, 400));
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
        ("lost", sum(|r| r.lost)),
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
fn simulation_is_deterministic() {
    let run = |seed| World::new(Config { keep_log: true, ..Config::small(seed) }).run();
    for seed in [1, 2] {
        let (first, second) = (run(seed), run(seed));
        assert!(first.log == second.log, "seed {seed} is not deterministic");
        let json = |report| serde_json::to_string(report).expect("a report serializes to JSON");
        assert_eq!(json(&first.report), json(&second.report));
    }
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

#[test]
fn the_command_ends_without_a_panic_if_its_output_cannot_be_written() {
    let run = |stdout: std::process::Stdio| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_distkv"));
        let output = command.args(["sim", "--small", "--json"]).stdout(stdout).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_eq!(run(writer.into()), (Some(141), String::new()));
    let (code, error) = run(std::fs::File::create("/dev/full").unwrap().into());
    assert!(code == Some(1) && error.contains("cannot write to stdout: No space left"), "{code:?}: {error}");
}
