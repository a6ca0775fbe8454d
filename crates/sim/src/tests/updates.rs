//! Runs the [update protocol](distkv_cluster::updates) under faults, swaps and sleep.

use super::seeds;
use crate::world::{Config, World};

#[test]
fn updates_converge_under_faults() {
    let mut succeeded = 0;
    let mut failed = 0;
    let mut swaps = 0;
    let count = seeds(40, 300).count() as u64;
    for seed in seeds(40, 300) {
        let report = World::new(Config::training(seed)).run().report;
        assert_eq!(report.violation, None, "seed {seed}");
        succeeded += report.updates;
        failed += report.failed_updates;
        swaps += report.swaps;
    }
    println!("{count} seeds: {succeeded} calls succeeded, {failed} failed, and there were {swaps} swaps");
    assert!(succeeded > 4 * count && failed > count / 4 && swaps > count / 2);
}

#[cfg(debug_assertions)]
mod planted {
    use std::time::Duration;

    use distkv_schedule::planted::{Bug, with_bug};
    use distkv_workload::Job;

    use super::*;
    use crate::config::{Paths, Training};
    use crate::fault::{Fault, Timed, Update};

    fn broken(bug: Bug, config: Config) -> String {
        with_bug(bug, || World::new(config).run()).report.violation.map(|it| it.broken).unwrap_or_default()
    }

    #[test]
    fn faults_of_the_protocol_are_found() {
        let bugs = [
            (Bug::NoComparison, "never catches up"),
            (Bug::LateProposal, "returned to"),
            (Bug::NoPatience, "no reply"),
            (Bug::AskOnce, "disagree"),
        ];
        // The two tests below find the last one.
        for (bug, rule) in bugs.into_iter().take(if crate::tests::is_long() { 4 } else { 3 }) {
            let seed = (0..1000).find(|seed| broken(bug, Config::training(*seed)).contains(rule));
            println!("{bug:?}: seed {}", seed.unwrap_or_else(|| panic!("{bug:?} was not found")));
        }
    }

    /// Two nodes that both know two models. The faults pass unless a node asks for updates only when it loads.
    fn assert_keeping_is_needed(faults: &[(u64, Fault)]) {
        let training = Some(Training { is_orderly: true, deletes: false });
        let paths = Paths { names: 2, swapping: 2, load: Duration::from_millis(300), training, ..Paths::default() };
        let faults = faults.iter().map(|&(seconds, fault)| Timed { at_ms: 1000 * seconds, fault }).collect();
        let jobs = vec![Job { prompt: 4, output: 4, ..Job::default() }];
        let config = Config { paths, faults, ..Config::new(1, 2, Config::training(0).setup, jobs) };
        let report = World::new(config.clone()).run().report;
        let found = broken(Bug::AskOnce, config);
        assert_eq!((report.failed_updates, report.violation), (0, None));
        assert!(found.contains("0 instead of 1 after a load"), "{found}");
    }

    #[test]
    fn a_replaced_adapter_survives_the_restart_of_its_only_instance() {
        let update = Fault::Update { node: Some(0), change: Update::Adapter };
        assert_keeping_is_needed(&[(1, update), (20, Fault::Drain { node: 0, back_ms: 1000 })]);
    }

    /// The second node has the other model until it is called, and the first is asleep and silent by then.
    #[test]
    fn a_node_that_loads_a_model_while_its_peer_is_silent_has_the_new_weights() {
        let update = |node, change| Fault::Update { node: Some(node), change };
        let sleep = Fault::Sleep { node: 0, ms: 60_000 };
        let silence = Fault::Silent { node: 0, ms: 12_000 };
        assert_keeping_is_needed(&[
            (1, update(0, Update::Weights)),
            (20, sleep),
            (29, silence),
            (30, update(1, Update::Resume)),
        ]);
    }
}
