//! Long prompts that all idle instances compute, on simulated H200s.

use std::time::Duration;

use distkv_schedule::interface::SharePrompts;
use distkv_workload::{Job, Synthetic};

use super::{is_long, seeds};
use crate::config::Setup;
use crate::cost::CostModel;
use crate::fault::{Fault, Timed};
use crate::report::Report;
use crate::world::{Config, World};

const LONG: u32 = 800_000;

fn config(instances: usize, prompt: u32) -> Config {
    let mut schedule = Config::small(0).setup.schedule;
    schedule.chunk_rows = 4096;
    schedule.max_rows = 4096 + 16;
    schedule.replicas = 1;
    schedule.share_prompts = SharePrompts::Auto;
    let setup = Setup {
        cost: CostModel::preset("h200").unwrap().with_block_tokens(128),
        lend: 0.9,
        lease: Duration::from_secs(10),
        schedule,
        host_blocks: 0,
        disk_blocks: 0,
        local_groups: Default::default(),
        features: Default::default(),
    };
    Config::new(1, instances, setup, vec![Job { prompt, output: 200, ..Job::default() }])
}

fn run(config: Config) -> Report {
    let report = World::new(config).run().report;
    assert_eq!((&report.violation, report.too_long, report.retries), (&None, 0, 0));
    println!("TTFT {:?}\nITL {:?}\n{} tokens by helpers", report.first_token_ms, report.between_ms, report.helped);
    report
}

#[test]
fn n_instances_are_at_least_four_fifths_of_n_times_as_fast() {
    let alone = run(config(1, LONG));
    let layouts: &[_] = if is_long() { &[(2, 8), (4, 8), (8, 8), (8, 1)] } else { &[(2, 8), (8, 1)] };
    for &(instances, per_host) in layouts {
        let mut config = config(instances, LONG);
        config.setup.cost.host_instances = per_host;
        let report = run(config);
        let speedup = alone.first_token_ms.max / report.first_token_ms.max;
        assert!((0.8..=1.01).contains(&(speedup / instances as f64)), "{speedup} times as fast on {instances}");
        assert!(report.between_ms.max < 0.7 * alone.between_ms.max, "the helpers must attend during decode");
    }
}

#[test]
fn four_instances_of_two_tensor_ranks_take_about_a_third_of_the_time_of_one() {
    let [alone, four] = [1, 4].map(|instances| {
        let mut config = config(instances, LONG);
        config.setup.cost = config.setup.cost.tensor_parallel(2);
        run(config).first_token_ms.max
    });
    assert!(four <= 0.35 * alone, "{four} ms against {alone} ms");
}

#[test]
fn a_prompt_whose_logprobs_are_wanted_is_shared_too() {
    let [alone, four] = [1, 4].map(|instances| {
        let mut config = config(instances, LONG / 4);
        config.setup.features.scores_prompts = true;
        config.setup.schedule.max_logits = 256;
        run(config).first_token_ms.max
    });
    assert!(four <= 0.35 * alone, "{four} ms against {alone} ms");
}

#[test]
fn prompts_that_gain_too_little_are_computed_alone() {
    assert_eq!(run(config(4, 20_000)).helped, 0);
    let mut config = config(4, 200_000);
    config.setup.schedule.share_prompts = SharePrompts::Off;
    assert_eq!(run(config).helped, 0);
}

#[test]
fn a_prompt_of_the_configured_length_is_shared_even_if_it_takes_one_step() {
    let mut config = config(3, 4000);
    config.setup.schedule.share_prompts = SharePrompts::From(4000);
    assert!(run(config).helped >= 2400);
}

#[test]
fn a_lost_helper_costs_a_timeout_and_its_share_of_the_rest() {
    let sound = run(config(4, LONG / 2)).first_token_ms.max;
    let faults = [Fault::Crash { node: 2, back_ms: 60_000 }, Fault::Pause { node: 1, ms: 60_000 }];
    for fault in faults {
        let report = run(Config { faults: vec![Timed { at_ms: 10_000, fault }], ..config(4, LONG / 2) });
        let expected = 10e3 + 5e3 + (sound - 10e3) * 4.0 / 3.0;
        assert!(report.first_token_ms.max < 1.1 * expected, "{fault:?}");
    }
}

#[test]
fn an_instance_that_becomes_idle_joins() {
    let mut config = config(2, LONG / 2);
    let alone = run(Config { instances: 1, ..config.clone() }).first_token_ms.max;
    config.jobs[0].at = Duration::from_secs(1);
    config.jobs.insert(0, Job { prompt: 100, output: 2500, ..Job::default() });
    let expected = 10e3 + (alone - 10e3) / 2.0;
    assert!(run(config).first_token_ms.max < 1.1 * expected);
}

#[test]
fn short_requests_on_a_helper_keep_their_inter_token_latency() {
    let job = |second| Job { at: Duration::from_secs(second), prompt: 500, output: 50, ..Job::default() };
    let short: Vec<_> = (1..=200).map(job).collect();
    let without = run(Config { jobs: short.clone(), ..config(2, LONG) });
    let mut config = config(2, LONG);
    config.jobs.extend(short);
    let report = run(config);
    assert!(report.helped > 0 && report.between_ms.p99 <= 1.3 * without.between_ms.p99);
}

/// The seeded stress scenario, with room for every prompt, idle instances, and prefills that last until a fault.
#[test]
fn rings_compute_the_right_tokens_under_faults() {
    let seeds = seeds(30, 60);
    let mut helped = [0; 5];
    for seed in seeds.clone() {
        let mut config = Config::small(seed);
        config.setup.cost.blocks *= 2 + seed as u32 % 2;
        config.setup.cost.row_ns = 2e7;
        config.jobs = config.jobs.into_iter().step_by(3).collect();
        config.jobs.iter_mut().for_each(|job| job.at = job.at.mul_f64(1.5));
        let requests = config.jobs.len();
        let report = World::new(config).run().report;
        assert_eq!((report.violation, report.finished + report.too_long), (None, requests), "seed {seed}");
        // The seed also chooses among index keys, a recurrent state and windows.
        helped[seed as usize % 5] += report.helped;
    }
    println!("{helped:?} tokens by helpers");
    assert!(helped.iter().sum::<u64>() > 20 * seeds.count() as u64 && !helped.contains(&0));
}

mod long {
    use super::*;

    /// The short requests share the few instances that do not help, so they wait for each other's prefills. The seeds differ
    /// in the schedule of the network.
    #[test]
    fn most_instances_keep_helping_while_short_requests_arrive() {
        let prompt = (200, 2000);
        let output = (50, 200);
        let short = Synthetic { requests: 200, rate: 4.0, prompt, output, long_share: 0.0, long: prompt }.jobs(1);
        let without = run(Config { jobs: short.clone(), ..config(8, LONG) });
        let alone = run(config(1, LONG)).first_token_ms.max;
        let mut times = Vec::new();
        for seed in seeds(9, 9) {
            // As warm-up, the long request is left out of the latencies.
            let mut config = Config { seed, warm_up: 1, ..config(8, LONG) };
            config.jobs.extend(short.clone());
            let report = run(config);
            assert!(report.between_ms.p90 <= 1.3 * without.between_ms.p90, "seed {seed}");
            // Depending on the seed, this ratio is 1.26 to 1.53.
            assert!(report.between_ms.p99 <= 1.6 * without.between_ms.p99, "seed {seed}");
            assert!(report.first_token_ms.p99 <= without.first_token_ms.p99 + 300.0, "seed {seed}");
            times.push(report.seconds * 1e3);
        }
        // Single runs are 3.9 to 5.7 times as fast.
        times.sort_by(f64::total_cmp);
        assert!(times[times.len() / 2] < alone / 5.0, "{times:?}");
    }
}
