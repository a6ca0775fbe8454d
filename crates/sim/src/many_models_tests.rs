//! More models than nodes, with the real scheduler and lifecycle.

use std::time::Duration;

use crate::capacity::Objectives;
use crate::cost::CostModel;
use crate::many_models::{Policy, Scenario};
use crate::report::Report;
use crate::world::World;

fn scenario((models, nodes): (usize, usize), policy: Policy) -> Scenario {
    let (cost, load) = (CostModel::preset("h200").unwrap(), Duration::from_secs(13));
    Scenario { models, nodes, skew: 2.0, load, cost, seed: 7, policy, seconds: 900.0 }
}

fn run(scenario: &Scenario, rate: f64) -> Report {
    let report = World::new(scenario.at_rate(rate)).run().report;
    assert_eq!((report.unfinished, &report.violation), (0, &None));
    report
}

#[test]
fn prices_sustain_a_rate_that_a_gateway_and_a_fixed_assignment_miss() {
    for (size, baseline, rate) in [((5, 4), Policy::Gateway, 4.0), ((6, 6), Policy::Fixed, 15.0)] {
        let (priced, other) = (run(&scenario(size, Policy::Priced), 1.2 * rate), run(&scenario(size, baseline), rate));
        assert!(Objectives::INTERACTIVE.are_met(&priced), "{priced:?}");
        assert!(!Objectives::INTERACTIVE.are_met(&other), "{other:?}");
    }
}

#[test]
fn many_equally_popular_models_neither_starve_nor_keep_the_nodes_swapping() {
    let report = run(&Scenario { skew: 0.0, seconds: 3600.0, ..scenario((12, 2), Policy::Priced) }, 2.0);
    // A request may wait for the turns of all other models.
    assert!(report.first_token_ms.max / 1e3 < 12.0 * 5.0 * 14.0 + 60.0, "{report:?}");
    // The run may end before the stay that pays for each node's last swap.
    assert!(report.swaps > 50 && 14.0 * (report.swaps - 2) as f64 <= 0.2 * 2.0 * report.seconds, "{report:?}");
}
