//! Loans are taken where they pay, and a creditor that is alive but does not work blocks nobody.

use std::time::Duration;

use distkv_cluster::control::row::Tier;
use distkv_workload::{Job, Synthetic};

use super::{gpus, is_long, run};
use crate::baseline::Baseline;
use crate::config::{MemoryNode, Setup};
use crate::cost::CostModel;
use crate::drawn::NEVER_WORSE;
use crate::fault::{Fault, Timed};
use crate::world::Config;

/// The throughput with lending, as a multiple of that without.
fn gain(config: Config) -> f64 {
    run(config.clone()).tokens_s / run(config.baseline(Baseline::NoLending)).tokens_s
}

/// Adds memory-only nodes of 300K tokens.
fn with_lenders(config: Config, tiers: &[Tier]) -> Config {
    let node = |&tier| MemoryNode { blocks: 300_000 / config.setup.cost.block_tokens, tier };
    Config { instances: config.instances + tiers.len(), memory_nodes: tiers.iter().map(node).collect(), ..config }
}

/// A burst of this size outlasts the time that loans take to pay.
fn requests() -> usize {
    if is_long() { 400 } else { 160 }
}

/// A burst of requests for a GPU that its weights nearly fill.
fn burst(requests: usize, tiers: &[Tier]) -> Config {
    let lengths = (500, 3000);
    let synthetic =
        Synthetic { requests, rate: 50.0, prompt: lengths, output: lengths, long_share: 0.0, long: lengths };
    let mut config = with_lenders(gpus(1, "h100-32b", 128, synthetic.jobs(1)), tiers);
    config.setup.schedule.move_blocks = 2;
    config
}

/// A request that is a quarter longer than the pool of a GPU.
fn oversized(output: u32) -> Job {
    Job { prompt: 50_000, output, ..Job::default() }
}

fn from_the_start(fault: Fault) -> Vec<Timed> {
    vec![Timed { at_ms: 0, fault }]
}

/// Few clusters gain, so only the long run is sure to have one. The usual run takes the two smallest loads that borrow.
fn assert_never_slower(seeds: impl Iterator<Item = u64>) {
    let mut configs = Vec::from_iter(seeds.map(Config::drawn));
    configs.sort_by_key(|config| config.jobs.iter().map(|job| job.output).sum::<u32>());
    let gain = |config: Config| {
        let report = run(config.clone());
        (is_long() || report.loans > 0).then(|| report.tokens_s / run(config.baseline(Baseline::NoLending)).tokens_s)
    };
    let gains = Vec::from_iter(configs.into_iter().filter_map(gain).take(if is_long() { usize::MAX } else { 2 }));
    assert!(gains.len() >= 2 && gains.iter().all(|gain| *gain >= NEVER_WORSE), "{gains:?}");
    assert!(!is_long() || gains.iter().any(|gain| *gain > 1.02), "{gains:?}");
}

#[test]
fn lending_never_makes_a_drawn_cluster_slower() {
    assert_never_slower(1..=12);
}

/// Adds a GPU with an 8B model and its `jobs`.
fn beside_another_model(mut config: Config, jobs: Vec<Job>) -> Config {
    let cost = CostModel::preset("h100-8b").unwrap().with_block_tokens(128);
    config.add_neighbor(1, Setup { cost, ..config.setup.clone() });
    config.add_jobs(1, jobs);
    config
}

#[test]
fn the_gpu_of_an_idle_model_multiplies_the_throughput_of_a_busy_one() {
    let gain = gain(beside_another_model(burst(requests(), &[]), Vec::new()));
    assert!(gain >= 2.0, "{gain}");
}

#[test]
fn an_owner_whose_load_rises_gets_its_memory_back_and_the_debtors_streams_go_on() {
    // After a minute, the owner's requests need more than half of its pool for several minutes.
    let job = |number: u64| Job {
        at: Duration::from_millis(60_000 + 900 * number),
        prompt: 16_000,
        output: 800,
        ..Job::default()
    };
    let config = beside_another_model(burst(requests(), &[]), (0..200).map(job).collect());
    let with = run(config.clone());
    let without = run(config.baseline(Baseline::NoLending));
    let [owner, alone] = [&with, &without].map(|report| report.other_models[0]);
    assert!(with.loans > 0 && with.retries == 0 && with.tokens_s > without.tokens_s, "{with:?}");
    assert!(owner.first_token_ms.p50 <= 1.25 * alone.first_token_ms.p50, "{owner:?} {alone:?}");
    assert!(owner.between_ms.p50 <= 1.25 * alone.between_ms.p50, "{owner:?} {alone:?}");
}

#[test]
fn a_context_that_exceeds_its_model_starts_at_an_owner_that_is_never_idle() {
    let job =
        |number: u64| Job { at: Duration::from_millis(250 * number), prompt: 3000, output: 600, ..Job::default() };
    let long = Job { at: Duration::from_secs(100), prompt: 130_000, output: 20, ..Job::default() };
    let report = run(beside_another_model(gpus(1, "h100-32b", 128, vec![long]), (0..1200).map(job).collect()));
    assert!(report.first_token_ms.max < 150e3 && report.other_models[0].first_token_ms.p90 < 10e3, "{report:?}");
}

#[test]
fn an_idle_gpu_multiplies_the_throughput_of_one_that_its_weights_nearly_fill() {
    let gain = gain(burst(requests(), &[Tier::Device]));
    assert!(gain >= 2.5, "{gain}");
}

#[test]
fn a_queue_does_not_wait_for_slow_cpus_or_late_replies() {
    let late = from_the_start(Fault::Slow { node: 1, ms: 1_500_000, reply_ms: 700 });
    let further = is_long().then(|| Config { faults: late, ..burst(400, &[Tier::Device]) });
    for config in [burst(120, &[Tier::Host])].into_iter().chain(further) {
        let gain = gain(config);
        assert!(gain >= NEVER_WORSE, "{gain}");
    }
}

#[test]
fn routing_avoids_an_instance_that_a_context_in_slow_memory_has_slowed() {
    let short = |second| Job { at: Duration::from_secs(second), prompt: 500, output: 100, ..Job::default() };
    // The context takes all that the other instance lends, and more.
    let jobs = std::iter::once(Job { prompt: 70_000, ..oversized(2500) }).chain((200..240).map(short)).collect();
    let faults = from_the_start(Fault::Slow { node: 2, ms: 1_000_000, reply_ms: 300 });
    let mut config = Config { faults, ..with_lenders(gpus(2, "h100-32b", 128, jobs), &[Tier::Device]) };
    config.setup.lend = 0.1;
    let inter_token = run(config).between_ms;
    assert!(inter_token.max > 200.0 && inter_token.p90 < 50.0, "{inter_token:?}");
}

#[test]
fn a_context_moves_from_a_creditor_that_has_turned_slow_to_a_good_one() {
    // Only the first lender is there when the request borrows.
    let mut faults = from_the_start(Fault::Crash { node: 2, back_ms: 20_000 });
    faults.push(Timed { at_ms: 20_000, fault: Fault::Slow { node: 1, ms: 100_000, reply_ms: 700 } });
    let job = Job { at: Duration::from_secs(5), ..oversized(1000) };
    let report = run(Config { faults, ..with_lenders(gpus(1, "h100-32b", 128, vec![job]), &[Tier::Device; 2]) });
    assert!(report.between_ms.max < 40.0 && report.recomputed == 0, "{report:?}");
}

#[test]
fn a_silent_or_lossy_creditor_is_avoided_and_short_requests_go_on() {
    for fault in [Fault::Silent { node: 1, ms: 200_000 }, Fault::Lossy { node: 1, ms: 200_000 }] {
        let short = |second| Job { at: Duration::from_secs(second), prompt: 500, output: 20, ..Job::default() };
        let jobs = std::iter::once(oversized(20)).chain((1..200).map(short)).collect();
        let config = with_lenders(gpus(1, "h100-32b", 128, jobs), &[Tier::Device]);
        let report = run(Config { faults: from_the_start(fault), ..config });
        // The long request is refused until the fault has ended, and is tried ever more rarely.
        assert!((3..=6).contains(&report.avoidances) && report.unavailable > 100, "{fault:?}: {report:?}");
        assert!(report.whole_ms.p50 < 2000.0, "{fault:?}: {report:?}");
    }
}

mod long {
    use super::*;

    #[test]
    fn lending_between_models_never_makes_a_drawn_cluster_slower() {
        assert_never_slower((201..=215).step_by(2));
    }
}
