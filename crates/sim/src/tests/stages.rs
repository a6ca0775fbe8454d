//! Simulations of pipeline-parallel instances.

use std::time::Duration;

use distkv_schedule::interface::SchedulerConfig;
use distkv_workload::Job;

use super::{run, seeds};
use crate::config::Setup;
use crate::cost::CostModel;
use crate::fault::{Fault, STAGE_TIMEOUT, Timed};
use crate::world::{Config, World};

/// Requests that arrive at once at instances of the 70B model.
fn llama_70b(instances: usize, stages: u32, requests: usize, prompt: u32, output: u32) -> Config {
    let small = Config::small(1).setup;
    let max_sequences = 1024;
    let max_logits = 1024;
    let chunk_rows = 2048;
    let schedule =
        SchedulerConfig { max_rows: 3072, chunk_rows, max_logits, max_sequences, replicas: 1, ..small.schedule };
    let cost = CostModel::preset("a100-70b").unwrap().with_block_tokens(64);
    // The pool stays the same, so that only the stages differ.
    let setup = Setup { cost: CostModel { stages, ..cost }, schedule, host_blocks: 0, disk_blocks: 0, ..small };
    Config::new(1, instances, setup, vec![Job { prompt, output, ..Job::default() }; requests])
}

#[test]
fn throughput_with_many_clients_scales_with_the_stages() {
    let [one, two, four] = [1, 2, 4].map(|stages| run(llama_70b(1, stages, 768, 100, 100)).tokens_s);
    println!("{one:.0}, {two:.0} and {four:.0} tokens/s");
    assert!((1.8..=2.0).contains(&(two / one)) && (3.5..=4.0).contains(&(four / one)));
}

#[test]
fn stages_shorten_a_long_prefill_but_not_a_lone_decode() {
    let [one, four] = [1, 4].map(|stages| run(llama_70b(1, stages, 1, 64_000, 20)));
    let ttft = [&one, &four].map(|r| r.first_token_ms.max);
    let tpot = [&one, &four].map(|r| r.between_ms.max);
    println!("TTFT {ttft:?} ms, TPOT {tpot:?} ms");
    assert!((3.3..4.0).contains(&(ttft[0] / ttft[1])));
    assert!((1.0..1.02).contains(&(tpot[1] / tpot[0])));
}

#[test]
fn a_stage_that_dies_or_hangs_ends_its_instance_and_the_requests_continue_elsewhere() {
    let config = || llama_70b(2, 4, 16, 100, 40);
    let healthy = run(config());
    // The fault comes shortly before the requests would have finished.
    let at_ms = (healthy.seconds * 900.0) as u64;
    let after = |fault| run(Config { faults: vec![Timed { at_ms, fault }], ..config() });
    for stage in [0, 2] {
        let killed = after(Fault::KillStage { node: 1, stage, back_ms: 60_000 });
        let hung = after(Fault::HangStage { node: 1, stage, back_ms: 60_000 });
        // Until a hang is noticed, the node still passes on the output of the requests that it has forwarded.
        assert!(
            killed.retries > 0 && hung.retries + hung.forwarded >= killed.retries && hung.retries > 0,
            "{killed:?}\n{hung:?}"
        );
        assert!(killed.seconds < 2.0 * healthy.seconds + 1.0, "{killed:?}");
        let delay = Duration::from_secs_f64(hung.seconds - killed.seconds);
        assert!(delay.abs_diff(STAGE_TIMEOUT) < Duration::from_secs(1), "{delay:?}");
    }
}

#[test]
fn staged_instances_give_the_correct_tokens_under_faults() {
    let configs = (0..).map(Config::small).filter(|config| config.setup.cost.stages > 1).take(seeds(8, 24).count());
    let mut seen = [0; 4];
    for (requests, report) in configs.map(|config| (config.jobs.len(), World::new(config).run().report)) {
        assert_eq!((report.finished + report.too_long, &report.violation), (requests, &None), "seed {}", report.seed);
        let counts = [report.stage_faults, report.discarded, report.exchanges, report.cached_tokens];
        seen.iter_mut().zip(counts).for_each(|(seen, count)| *seen += count);
    }
    assert!(seen.iter().all(|count| *count > 3), "too few to tell: {seen:?}");
}
