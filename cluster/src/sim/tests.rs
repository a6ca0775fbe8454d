//! Planted bugs are found, seeds repeat themselves.

use super::fault::{Fault, Timed};
use super::world::{Config, Outcome, World};
use crate::planted::{Bug, with_bug};

/// A world in which `bug` shows, should it be planted.
fn world(seed: u64, bug: Bug, planted: bool) -> Outcome {
    let mut config = Config::small(seed);
    let nodes = config.instances;
    let mut often = |every_ms: u64, fault: fn(usize) -> Fault| {
        let timed = |n: usize| Timed { at_ms: 2000 + every_ms * n as u64, fault: fault(n % nodes) };
        config.faults = (0..10).map(timed).collect();
    };
    match bug {
        // A debtor that is stopped for longer than a lease comes back to blocks
        // that are another's.
        Bug::Lease => often(1500, |node| Fault::Pause { node, ms: 5000 }),
        // A creditor that is back before anybody takes it for dead.
        Bug::Epoch => often(1500, |node| Fault::Crash { node, back_ms: 40 }),
        // A creditor that answers when the wait for it has just ended.
        Bug::LatePartial => often(1700, |node| Fault::Pause { node, ms: 1100 }),
        Bug::Reservation | Bug::Merge => {}
    }
    let run = || World::new(config).run();
    if planted { with_bug(bug, run) } else { run() }
}

/// The planted bug is found within so many seeds, and nothing is without it. Found
/// first: reservation by seed 0, lease by 58, epoch, merge and late partial by 1.
fn found(bug: Bug, seeds: u64) {
    let first = (0..seeds).find_map(|seed| Some((seed, world(seed, bug, true).report.violation?)));
    let (seed, violation) = first.unwrap_or_else(|| panic!("{bug:?} was not found in {seeds} seeds"));
    println!("{bug:?}: seed {seed}, event {}: {}: {}", violation.event, violation.what, violation.broken);
    for seed in 0..=seed {
        assert_eq!(world(seed, bug, false).report.violation, None, "seed {seed}, with nothing planted");
    }
}

#[test]
fn a_grant_that_reserves_nothing_is_found() {
    found(Bug::Reservation, 3);
}

#[test]
fn a_loan_used_after_its_end_is_found() {
    // Few borrow for long enough.
    found(Bug::Lease, 150);
}

#[test]
fn a_creditor_that_answers_for_its_former_life_is_found() {
    found(Bug::Epoch, 20);
}

#[test]
fn an_older_row_that_replaces_a_newer_one_is_found() {
    found(Bug::Merge, 3);
}

#[test]
fn a_late_partial_that_is_merged_is_found() {
    found(Bug::LatePartial, 120);
}

#[test]
fn the_same_seed_gives_the_same_log() {
    let small = |seed| World::new(Config { keep_log: true, ..Config::small(seed) }).run();
    let (first, second) = (small(3), small(3));
    assert!(first.log.len() > 10_000 && first.log == second.log);
    assert_eq!(first.report, second.report);
    assert_ne!(first.log, small(4).log);
}
