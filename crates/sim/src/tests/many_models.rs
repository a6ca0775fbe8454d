//! More models than nodes, with the real scheduler and lifecycle.

use std::time::Duration;

use super::{is_long, run, seeds};
use crate::capacity::Objectives;
use crate::cost::CostModel;
use crate::many_models::{Policy, Scenario};

fn scenario((models, nodes): (usize, usize), policy: Policy, seed: u64) -> Scenario {
    let cost = CostModel::preset("h200").unwrap();
    let load = Duration::from_secs(13);
    // The popularity of the models first shifts after 600 s.
    Scenario { models, nodes, skew: 2.0, load, cost, seed, policy, seconds: 900.0 }
}

/// Prices meet the objectives with every seed at 1.2 times `rate`, at which the baseline misses them with most seeds.
fn assert_prices_beat(baseline: Policy, size: (usize, usize), rate: f64) {
    let meets = |policy, seed, rate| Objectives::INTERACTIVE.are_met(&run(scenario(size, policy, seed).at_rate(rate)));
    let results = Vec::from_iter(seeds(4, 4).map(|seed| {
        assert!(meets(Policy::Priced, seed + 1, 1.2 * rate), "seed {}", seed + 1);
        meets(baseline, seed + 1, rate)
    }));
    assert!(2 * results.iter().filter(|met| **met).count() < results.len(), "{results:?}");
}

#[test]
fn many_equally_popular_models_neither_starve_nor_keep_the_nodes_swapping() {
    // A swap also takes a second to unload. All times scale with it.
    let swap = if is_long() { 14.0 } else { 2.0 };
    let load = Duration::from_secs_f64(swap - 1.0);
    let seconds = 260.0 * swap;
    for seed in seeds(2, 4) {
        let report = run(Scenario { skew: 0.0, load, seconds, ..scenario((12, 2), Policy::Priced, seed) }.at_rate(2.0));
        // A request may wait for the turns of all other models.
        assert!(report.first_token_ms.max / 1e3 < 12.0 * 5.0 * swap + 60.0, "{report:?}");
        // The run may end before the stay that pays for each node's last swap.
        assert!(report.swaps > 50 && swap * (report.swaps - 2) as f64 <= 0.2 * 2.0 * report.seconds, "{report:?}");
    }
}

mod long {
    use super::*;

    #[test]
    fn a_fixed_assignment_never_swaps() {
        assert_eq!(run(scenario((6, 6), Policy::Fixed, 1).at_rate(15.0)).swaps, 0);
    }

    /// A fixed assignment loses only once the popularity has shifted.
    #[test]
    fn prices_sustain_a_rate_that_a_fixed_assignment_misses() {
        assert_prices_beat(Policy::Fixed, (6, 6), 15.0);
    }

    #[test]
    fn prices_sustain_a_rate_that_a_gateway_misses() {
        assert_prices_beat(Policy::Gateway, (5, 4), 4.0);
    }
}
