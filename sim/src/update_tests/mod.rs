//! Runs the [update protocol](distkv_cluster::updates) under faults, in virtual time.
//!
//! `DISTKV_SEEDS` sets the number of seeds, and `DISTKV_SEED` selects one.

mod rules;
mod world;

use self::world::World;

fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    number("DISTKV_SEED").map_or(0..number("DISTKV_SEEDS").unwrap_or(default), |seed| seed..seed + 1)
}

#[test]
fn updates_converge_under_faults() {
    let (mut succeeded, mut failed, count) = (0, 0, seeds(1000).count());
    for seed in seeds(1000) {
        let calls = World::new(seed).run().unwrap_or_else(|broken| panic!("seed {seed}: {broken}"));
        (succeeded, failed) = (succeeded + calls.0, failed + calls.1);
    }
    println!("{count} seeds: {succeeded} calls succeeded, {failed} failed");
    assert!(count == 1 || succeeded > 4 * count && failed > count / 4);
}

#[cfg(debug_assertions)]
#[test]
fn planted_faults_of_updates_are_found() {
    use distkv_schedule::planted::{Bug, with_bug};
    let bugs = [(Bug::NoComparison, "disagree"), (Bug::LateProposal, "returned to"), (Bug::NoPatience, "no reply")];
    for (bug, rule) in bugs {
        let breaks = |seed: &u64| {
            with_bug(bug, || World::new(*seed).run()).is_err_and(|broken| broken.to_string().contains(rule))
        };
        assert!((0..1000).any(|seed| breaks(&seed)), "{bug:?}");
    }
}
