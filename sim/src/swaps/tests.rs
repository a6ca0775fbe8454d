use super::*;

fn setup(models: usize, policy: Policy) -> Setup {
    let cost = CostModel::preset("h200").unwrap();
    Setup { models, nodes: 8, skew: 2.0, load: Duration::from_secs(13), cost, seed: 7, policy }
}

#[test]
fn prices_sustain_a_rate_that_a_gateway_and_a_fixed_assignment_miss() {
    for (models, baseline) in [(12, Policy::Gateway), (8, Policy::Fixed)] {
        let rate = 1.2 * capacity(&setup(models, baseline)).0;
        let outcome = run(&setup(models, Policy::Priced), rate);
        assert!(rate > 0.0 && outcome.meets(Objectives::INTERACTIVE), "{rate}: {outcome:?}");
    }
}

#[test]
fn many_equally_popular_models_neither_starve_nor_keep_the_nodes_swapping() {
    let outcome = run(&Setup { nodes: 2, skew: 0.0, ..setup(12, Policy::Priced) }, 2.0);
    // A request may wait for the turns of all other models.
    assert!(outcome.first_token[2] < 12.0 * 5.0 * 14.0 + 60.0, "{outcome:?}");
    // The run may end before the stay that pays for the last swap.
    assert!(outcome.swaps > 50 && outcome.swapping <= 0.2 + 14.0 / HOUR, "{outcome:?}");
}
