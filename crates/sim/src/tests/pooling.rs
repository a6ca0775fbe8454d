//! The pool as a cache and as a lender, compared with the baselines.

use std::time::Duration;

use distkv_cluster::control::row::Tier;
use distkv_schedule::interface::{SchedulerConfig, SharePrompts, SplitSteps};
use distkv_workload::{Job, Synthetic};

use super::{gpus, plain_setup};
use crate::baseline::Baseline;
use crate::ceiling::Ceiling;
use crate::config::Setup;
use crate::cost::CostModel;
use crate::fault::{Fault, Timed};
use crate::report::Report;
use crate::router::Policy;
use crate::world::{Config, World};

const DYNAMO: Policy = Policy::Dynamo(1.0);

/// Eight turns, two seconds apart, of conversations that start with `tokens` tokens. An instance holds 256.
fn turns(instances: usize, conversations: u64, tokens: u32, host_blocks: u32, disk_blocks: u32) -> Config {
    let job = |number: u64| Job {
        at: Duration::from_secs(2 * number),
        prompt: tokens + 4 * (number / conversations) as u32,
        output: 4,
        shared: vec![number % conversations],
        shared_tokens: 1024,
        ..Job::default()
    };
    let mut setup = Setup { cost: CostModel::small(64), lend: 0.9, host_blocks, disk_blocks, ..plain_setup() };
    setup.schedule.replicas = 1;
    Config { every_event: false, ..Config::new(1, instances, setup, (0..8 * conversations).map(job).collect()) }
}

/// The cached fraction of all prompt tokens; at most 7/8 for [`turns`].
fn cached_share(config: Config) -> f64 {
    let requests = config.jobs.len();
    let report = World::new(config).run().report;
    assert_eq!((report.finished, &report.violation), (requests, &None));
    report.cached_tokens as f64 / report.prompt_tokens as f64
}

#[test]
fn later_turns_are_cached_wherever_they_arrive() {
    assert!(cached_share(turns(3, 2, 160, 0, 0)) > 0.8);
    assert!(cached_share(turns(3, 1, 400, 0, 0)) > 0.8, "a conversation longer than one instance");
}

#[test]
fn slower_tiers_keep_conversations_that_overflow_the_gpu() {
    let with_host = turns(1, 3, 160, 256, 0);
    let with_disk = turns(1, 3, 160, 0, 256);
    assert!(cached_share(with_host.baseline(Baseline::Router(DYNAMO))) < 0.4);
    assert!(cached_share(with_host.baseline(Baseline::RouterHost(DYNAMO))) > 0.8);
    assert!(cached_share(with_disk) > 0.8);
}

#[test]
fn every_router_keeps_conversations_with_their_cache() {
    for policy in Policy::grid() {
        assert!(cached_share(turns(3, 2, 160, 0, 0).baseline(Baseline::Router(policy))) > 0.8, "{policy}");
    }
    assert!(cached_share(turns(3, 2, 160, 0, 0).baseline(Baseline::RoundRobin)) < 0.7);
}

#[test]
fn a_shared_store_serves_a_turn_on_any_instance() {
    // Without a weight, the router ignores the caches.
    let config = turns(3, 4, 160, 72, 0);
    let blind = Policy::Dynamo(0.0);
    assert!(cached_share(config.baseline(Baseline::RouterHost(blind))) < 0.5);
    assert!(cached_share(config.baseline(Baseline::SharedStore(blind))) > 0.8);
}

#[test]
fn each_ablation_lacks_its_mechanism() {
    let run = |baseline| {
        let mut config = Config { forwards: false, ..turns(3, 2, 160, 0, 0) };
        config.jobs.push(Job { at: Duration::from_secs(40), prompt: 400, output: 4, ..Job::default() });
        let report = World::new(config.baseline(baseline)).run().report;
        assert_eq!((report.violation, report.helped), (None, 0));
        (report.hits.peer.tokens > 0, report.loans > 0)
    };
    let found = [Baseline::RoutingOnly, Baseline::NoLending, Baseline::NoHelpers].map(run);
    assert_eq!(found, [(false, false), (true, false), (true, true)]);
}

#[test]
fn a_disk_survives_a_crash_but_not_clearing() {
    let after = |fault| {
        let mut config = turns(1, 1, 160, 0, 256);
        config.jobs.truncate(2);
        cached_share(Config { faults: vec![Timed { at_ms: 1000, fault }], ..config })
    };
    assert!(after(Fault::Crash { node: 0, back_ms: 100 }) > 0.4);
    assert_eq!(after(Fault::Clear { node: 0 }), 0.0);
}

/// One prompt of which about half is in the instance's host tier.
fn from_host_tier(cpu_slowdown: f64) -> Report {
    let mut config = turns(1, 1, 408, 256, 0);
    config.jobs.truncate(1);
    config.setup.cost.cpu_slowdown = cpu_slowdown;
    World::new(config).run().report
}

#[test]
fn a_gpu_attends_to_a_host_tier_in_prefill_and_cpus_in_decode() {
    let fast = from_host_tier(1.0);
    let slow = from_host_tier(1000.0);
    assert_eq!(fast.first_token_ms, slow.first_token_ms);
    assert!(slow.between_ms.p50 > 10.0 * fast.between_ms.p50, "{slow:?}");
}

#[test]
fn the_exchange_deadline_applies_to_a_layer_and_a_request_that_always_misses_it_stalls() {
    let slow = from_host_tier(50_000.0);
    assert!(slow.between_ms.p50 > 5000.0, "{slow:?}");
    assert_eq!((slow.finished, slow.recoveries, slow.violation), (1, 0, None));
    let stuck = from_host_tier(500_000.0);
    assert!(stuck.recoveries > 0, "{stuck:?}");
    assert!(stuck.violation.is_some_and(|it| it.what == "waiting" && it.at_ns < 700_000_000_000));
}

#[test]
fn a_step_that_outlasts_a_lease_keeps_its_loans() {
    let mut config = turns(2, 1, 408, 0, 0);
    config.jobs.truncate(1);
    config.setup.schedule.share_prompts = SharePrompts::Off;
    config.setup.cost.row_ns = config.setup.lease.as_nanos() as f64 / 2.0;
    let report = World::new(config).run().report;
    assert_eq!((report.finished, report.avoidances, report.retries, report.violation), (1, 0, 0, None));
}

#[test]
fn neither_a_long_prefill_nor_a_pause_between_requests_is_a_stall() {
    let mut config = turns(1, 1, 160, 0, 0);
    config.setup.cost.row_ns = 1e7;
    config.jobs.iter_mut().for_each(|job| job.at *= 5);
    assert!(cached_share(config.baseline(Baseline::Router(DYNAMO))) > 0.8);
    assert!(cached_share(config) > 0.8);
}

#[test]
fn a_turn_at_another_ingress_joins_the_prefill_of_the_previous_one() {
    let mut config = turns(3, 1, 200, 0, 0);
    config.setup.cost.row_ns = 1e8;
    config.setup.schedule.share_prompts = SharePrompts::Off;
    config.jobs.truncate(2);
    // The second turn is much longer, and arrives after a tenth of the first one's prefill.
    config.jobs[1].prompt = 248;
    assert_eq!(cached_share(config), 200.0 / 448.0);
}

/// A100s at `load` times the ceiling. A `long_share` of the prompts have 30K to 80K tokens.
fn a100s(instances: usize, requests: usize, prompt: (u32, u32), long_share: f64, load: f64) -> Config {
    let jobs = Synthetic { requests, rate: 1.0, prompt, output: (50, 500), long_share, long: (30_000, 80_000) }.jobs(1);
    let mut config = Config { warm_up: requests / 5, ..gpus(instances, "a100", 128, jobs) };
    let rate = load * Ceiling::of(&config).requests_s();
    config.jobs.iter_mut().for_each(|job| job.at = job.at.div_f64(rate));
    config
}

/// Asserts that the pooled cluster has at least 0.99 times the throughput of either isolated baseline, and at most
/// `latency` times its median latency.
fn assert_pooling_does_not_lose(config: Config, latency: f64) {
    let run = |config: Config| {
        let requests = config.jobs.len();
        let report = World::new(config).run().report;
        assert_eq!((report.finished, &report.violation), (requests, &None));
        report
    };
    let baselines = [Baseline::Isolated, Baseline::RoundRobin].map(|baseline| run(config.baseline(baseline)));
    let pooled = run(config);
    for baseline in baselines {
        let throughput = pooled.steady.requests_s / baseline.steady.requests_s;
        let median = pooled.whole_ms.p50 / baseline.whole_ms.p50;
        println!("pooled / {}: throughput {throughput:.3}, median latency {median:.3}", baseline.mode);
        assert!(throughput >= 0.99 && median <= latency, "{pooled:?}\n{baseline:?}");
    }
}

#[test]
fn pooling_does_not_lose_when_memory_is_short_everywhere() {
    assert_pooling_does_not_lose(a100s(8, 400, (1000, 60_000), 0.0, 1.2), 1.02);
}

#[test]
fn a_context_larger_than_one_instance_uses_all_idle_ones() {
    let config = gpus(8, "h200", 512, vec![Job { prompt: 2_000_000, output: 200, ..Job::default() }]);
    let tensor_parallel = World::new(config.baseline(Baseline::Static)).run().report;
    // On eight hosts, each layer's round trip takes longer.
    for (host_instances, limit) in [(8, 1.5), (1, 1.6)] {
        let mut config = config.clone();
        config.setup.cost.host_instances = host_instances;
        let pooled = World::new(config).run().report;
        let first = pooled.first_token_ms.max / tensor_parallel.first_token_ms.max;
        let further = pooled.between_ms.max / tensor_parallel.between_ms.max;
        println!("{host_instances} per host: first token {first:.2}, further tokens {further:.2}");
        assert!(pooled.finished == 1 && further <= limit && (first <= 1.3 || host_instances == 1));
    }
}

#[test]
fn a_creditor_computes_a_long_prompt_in_steps_that_do_not_stall_its_debtor() {
    let inter_token_ms = |prompt| {
        let job = |at, prompt, output| Job { at: Duration::from_secs(at), prompt, output, ..Job::default() };
        let jobs = vec![job(0, 900_000, 2000), job(222, prompt, 1)];
        World::new(Config { forwards: false, ..gpus(2, "h200", 512, jobs) }).run().report.between_ms.max
    };
    let idle = inter_token_ms(1);
    let prefilling = inter_token_ms(300_000);
    assert!(
        idle < prefilling && prefilling < 2.0 * idle,
        "{prefilling} ms per token, and {idle} if the creditor idles"
    );
}

/// Two one-core nodes, and eight conversations whose final contexts total `overflow` times both pools. Each sends its
/// next turn when the previous one ends.
fn conversations(overflow: f64, order: u32) -> Config {
    let first = |session: u32| 400 + 300 * ((session * order + order / 2) % 8);
    let turn = |(session, turn): (u32, u32)| Job {
        prompt: first(session) + 100 * turn,
        output: 32,
        shared: vec![session.into()],
        shared_tokens: 4096,
        session: Some(session.into()),
        pause: (turn > 0).then_some(Duration::from_millis(5)),
        ..Job::default()
    };
    let jobs = (0..8).flat_map(|session| (0..8).map(move |turn| (session, turn))).map(turn).collect();
    let blocks = (f64::from((0..8).map(|session| first(session) + 732).sum::<u32>()) / overflow / 32.0) as u32;
    let cost =
        CostModel { tier: Tier::Host, block_tokens: 16, row_ns: 1.2e6, pair_ns: 1300.0, ..CostModel::small(blocks) };
    let config = gpus(2, "h200", 16, jobs);
    let setup = Setup { cost: CostModel { key_ns: 3100.0, ..cost }, schedule: SchedulerConfig::CPU, ..config.setup };
    Config { seed: order.into(), setup, ..config }
}

#[test]
fn conversations_that_overflow_the_pools_do_not_evict_each_other() {
    // The mean over four orders of the conversations, for each size.
    let seconds = |baseline: Option<Baseline>| {
        let run = |config: Config| {
            let report = World::new(baseline.map_or(config.clone(), |it| config.baseline(it))).run().report;
            assert_eq!((report.finished, &report.violation), (64, &None));
            report.seconds / 4.0
        };
        [0.85, 1.1, 1.6]
            .map(|overflow| [1, 3, 5, 7].map(|order| run(conversations(overflow, order))).iter().sum::<f64>())
    };
    let pooled = seconds(None);
    let routed = seconds(Some(Baseline::Router(Policy::VllmRouter(2.0))));
    println!("pooled {pooled:.1?} s, routed {routed:.1?} s");
    assert!(pooled[0] / pooled[2] > 0.65 && pooled.iter().zip(routed).all(|(pooled, routed)| *pooled <= routed));
}

/// The debtor reaches its creditor over a network of 100 Gb/s.
#[test]
fn split_steps_shorten_a_prefill_that_waits_for_its_creditor() {
    let ttft_ms = |split_steps| {
        let mut config = a100s(2, 1, (1, 1), 0.0, 1.0);
        config.jobs = vec![Job { prompt: 200_000, output: 2, ..Job::default() }];
        config.setup.lend = 0.9;
        config.setup.cost.link_bytes_s = 12.5e9;
        config.setup.cost.host_instances = 1;
        config.setup.schedule.split_steps = split_steps;
        World::new(config).run().report.first_token_ms.max
    };
    let [whole, split] = [SplitSteps::Never, SplitSteps::Auto].map(ttft_ms);
    println!("TTFT {whole} ms in whole steps, {split} ms in halves");
    assert!(split < 0.95 * whole);
}

#[test]
fn the_steady_state_is_the_offered_load_until_the_ceiling() {
    let fraction = |load, baseline| {
        let steady = World::new(a100s(2, 400, (1000, 2000), 0.0, load).baseline(baseline)).run().report.steady;
        steady.requests_s / steady.ceiling_s
    };
    for (load, baseline, expected) in [
        (0.5, Baseline::RoundRobin, 0.45..0.55),
        (2.0, Baseline::RoundRobin, 0.8..1.0),
        (2.0, Baseline::Static, 0.9..1.0),
    ] {
        let fraction = fraction(load, baseline);
        assert!(expected.contains(&fraction), "{baseline:?} at {load}: {fraction}");
    }
}

mod long {
    use super::*;

    /// The prompts have a mean of 1,200 tokens and a standard deviation of 6,500.
    #[test]
    fn pooling_does_not_lose_on_a_heavy_tail_near_saturation() {
        assert_pooling_does_not_lose(a100s(4, 2000, (20, 2000), 0.015, 0.8), 1.02);
    }
}
