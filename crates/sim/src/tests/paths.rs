//! The queues of all instances act as one.

use std::time::Duration;

use distkv_workload::{Job, Synthetic};

use super::{gpus, is_long, run};
use crate::baseline::Baseline;
use crate::config::{Ingress, Paths};
use crate::drawn::{DrawnLoad, NEVER_WORSE};
use crate::fault::{DRAIN_LIMIT, Fault, Timed};
use crate::world::Config;

/// Requests of very different lengths, which arrive at once and of which a few fill an instance.
fn burst(instances: usize, seed: u64) -> Config {
    let prompt = (1000, 20_000);
    let output = (200, 2000);
    let synthetic = Synthetic { requests: 25 * instances, rate: 4000.0, prompt, output, long_share: 0.0, long: prompt };
    Config { every_event: false, ..gpus(instances, "a100-13b", 128, synthetic.jobs(seed)) }
}

#[test]
fn a_burst_is_served_about_as_fast_as_from_a_central_queue() {
    for ingress in [Ingress::First, Ingress::OfModel] {
        let ratio = |seed| {
            let config =
                Config { paths: Paths { ingress, ..Paths::default() }, ..burst(if is_long() { 4 } else { 2 }, seed) };
            run(config.clone()).tokens_s / run(config.baseline(Baseline::Central)).tokens_s
        };
        // Single seeds differ by 4%.
        let ratios = Vec::from_iter((1..=12).map(ratio));
        assert!(ratios.iter().sum::<f64>() / 12.0 >= 0.95, "{ingress:?}: {ratios:?}");
    }
}

#[test]
fn an_instance_that_joins_takes_its_part_of_the_queue() {
    let with_second_after = |back_ms| {
        let faults = vec![Timed { at_ms: 0, fault: Fault::Crash { node: 1, back_ms } }];
        run(Config { faults, paths: Paths { ingress: Ingress::First, ..Paths::default() }, ..burst(2, 1) })
    };
    let joined = with_second_after(10_000);
    let alone = run(Config { instances: 1, ..burst(2, 1) });
    assert!(joined.moved > 10 && joined.tokens_s > 1.6 * alone.tokens_s, "{joined:?}");
}

#[test]
fn no_request_waits_for_a_load_that_hangs_while_another_node_can_serve_it() {
    const HANG: Duration = Duration::from_secs(300);
    let job = |number: u64| Job { at: Duration::from_secs(10 + number), prompt: 1000, output: 20, ..Job::default() };
    for node in 0..3 {
        // No node begins with the fourth name.
        let paths = Paths { names: 4, swapping: 3, load: Duration::from_secs(2), ..Paths::default() };
        let faults = vec![Timed { at_ms: 5000, fault: Fault::HangLoads { node, ms: HANG.as_millis() as u64 } }];
        let mut config = Config { paths, faults, ..gpus(3, "a100", 128, (0..40).map(job).collect()) };
        config.name_jobs(|index| index % 4);
        let report = run(config);
        assert!(report.whole_ms.max < HANG.as_millis() as f64 / 5.0, "{node}: {report:?}");
    }
}

/// The ingress has another model loaded, so the runner keeps the request for as long as it can.
#[test]
fn a_request_that_outlasts_a_drain_is_handed_back() {
    for (output, expected) in [(100, 0), (200 * DRAIN_LIMIT.as_secs() as u32, 1)] {
        let ingress = Ingress::First;
        let first_names = vec![1, 0];
        let load = Duration::from_secs(2);
        let paths = Paths { ingress, names: 2, swapping: 2, first_names, load, ..Paths::default() };
        let job = Job { at: Duration::from_secs(10), prompt: 100, output, ..Job::default() };
        let faults = vec![Timed { at_ms: 10_300, fault: Fault::Drain { node: 1, back_ms: 1000 } }];
        let report = run(Config { paths, faults, ..gpus(2, "a100", 128, vec![job]) });
        assert!(report.forwarded > 0 && [report.resumed, report.handed_back] == [expected; 2], "{report:?}");
    }
}

/// The usual run takes the load that is quickest to simulate.
#[test]
fn a_burst_of_rollouts_is_served_about_as_fast_as_by_round_robin() {
    for seed in if is_long() { Vec::from_iter((5..=60).step_by(5)) } else { vec![30] } {
        let speeds = DrawnLoad::Rollouts.variants(seed).map(|pair| pair.map(|config| run(config).tokens_s));
        let [pooled, round_robin] = speeds.fold([0.0; 2], |sum, pair| [sum[0] + pair[0], sum[1] + pair[1]]);
        assert!(pooled >= NEVER_WORSE * round_robin, "seed {seed}: {pooled} against {round_robin}");
    }
}
