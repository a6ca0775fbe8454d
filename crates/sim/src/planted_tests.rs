//! The simulator's checker detects each planted bug.

use std::time::Duration;

use distkv_schedule::planted::{Bug, with_bug};
use distkv_workload::Job;

use crate::config::Paths;
use crate::fault::{Fault, Timed};
use crate::world::{Config, Outcome, World};

/// A simulation with faults that expose `bug`, or `None` if those that the seed draws are enough.
fn exposing(seed: u64, bug: Bug) -> Option<Config> {
    let mut config = Config::small(seed);
    let nodes = config.instances;
    let mut often = |every_ms: u64, fault: fn(usize) -> Fault| {
        let timed = |n: usize| Timed { at_ms: 2000 + every_ms * n as u64, fault: fault(n % nodes) };
        config.faults = (0..10).map(timed).collect();
    };
    match bug {
        // A debtor paused for longer than a lease resumes with blocks that were lent to another debtor.
        Bug::Lease => often(1500, |node| Fault::Pause { node, ms: 5000 }),
        // A creditor restarts before it is declared dead.
        Bug::Epoch => often(1500, |node| Fault::Crash { node, back_ms: 40 }),
        // A creditor replies just after the debtor's timeout.
        Bug::LatePartial => often(1700, |node| Fault::Pause { node, ms: 1100 }),
        // A copy over the bus takes longer than a step, and than the round trip of the next chunk.
        Bug::EarlySlotReuse | Bug::UnvalidatedSource => config.setup.cost.bus_bytes_s /= 100.0,
        // A request for a model whose files hang is ahead of one for a third model, at the only node.
        Bug::SerialOpening => {
            let job = |seconds| Job { at: Duration::from_secs(seconds), prompt: 4, output: 4, ..Job::default() };
            let paths = Paths { names: 3, swapping: 1, load: Duration::from_millis(300), ..Paths::default() };
            let faults = vec![Timed { at_ms: 0, fault: Fault::HangFiles { node: 0, name: 1, ms: 30_000 } }];
            let (setup, jobs) = (Config::training(0).setup, vec![job(1), job(5), job(6)]);
            config = Config { paths, faults, ..Config::new(seed, 1, setup, jobs) };
            config.name_jobs(|index| index);
        }
        _ => return None,
    }
    Some(config)
}

/// The bug is enabled only if `planted` is true.
fn world(seed: u64, bug: Bug, planted: bool) -> Outcome {
    let run = || World::new(exposing(seed, bug).unwrap_or_else(|| Config::small(seed))).run();
    if planted { with_bug(bug, run) } else { run() }
}

/// Asserts that the checker detects `bug` within `seeds` seeds, and that the same simulations pass without it.
fn assert_detected(bug: Bug, seeds: u64) {
    let first = (0..seeds).find_map(|seed| Some((seed, world(seed, bug, true).report.violation?)));
    let (seed, violation) = first.unwrap_or_else(|| panic!("{bug:?} was not found in {seeds} seeds"));
    println!("{bug:?}: seed {seed}, event {}: {}: {}", violation.event, violation.what, violation.broken);
    // `tests/sim.rs` runs the earlier seeds with the faults that they draw.
    let earliest = if exposing(seed, bug).is_some() { 0 } else { seed };
    for seed in earliest..=seed {
        assert_eq!(world(seed, bug, false).report.violation, None, "seed {seed}, without the planted bug");
    }
}

#[test]
fn detects_a_grant_without_a_reservation() {
    assert_detected(Bug::Reservation, 3);
}

#[test]
fn detects_a_loan_used_after_it_ended() {
    // Few random seeds hold a loan long enough for its lease to expire, so try many seeds.
    assert_detected(Bug::Lease, 150);
}

#[test]
fn detects_a_restarted_creditor_serving_old_loans() {
    assert_detected(Bug::Epoch, 20);
}

#[test]
fn detects_an_older_row_replacing_a_newer_one() {
    assert_detected(Bug::Merge, 3);
}

#[test]
fn detects_a_merged_late_partial() {
    assert_detected(Bug::LatePartial, 120);
}

#[test]
fn detects_the_eviction_of_a_pinned_block() {
    assert_detected(Bug::EvictPinned, 30);
}

#[test]
fn detects_trust_in_a_stale_hint() {
    assert_detected(Bug::StaleHint, 30);
}

#[test]
fn detects_a_receive_slot_that_is_reused_before_its_copy() {
    assert_detected(Bug::EarlySlotReuse, 30);
}

#[test]
fn detects_a_served_block_that_was_evicted_while_it_was_read() {
    assert_detected(Bug::UnvalidatedSource, 150);
}

#[test]
fn detects_a_cache_hit_across_salts() {
    assert_detected(Bug::IgnoreSalt, 30);
}

#[test]
fn detects_a_wait_for_the_own_checkpoint() {
    assert_detected(Bug::OwnCheckpoint, 100);
}

#[test]
fn detects_a_refusal_that_is_believed_for_ever() {
    assert_detected(Bug::LastingRefusal, 100);
}

#[test]
fn detects_a_conflict_that_a_timer_resolves() {
    assert_detected(Bug::TimedYield, 100);
}

#[test]
fn detects_a_forwarded_request_that_waits_although_memory_is_exhausted() {
    assert_detected(Bug::RetryExhausted, 100);
}

#[test]
fn detects_a_wait_for_the_own_replicas() {
    assert_detected(Bug::OwnReplicas, 100);
}

#[test]
fn detects_a_loan_from_a_peer_with_other_stages() {
    assert_detected(Bug::ForeignLayout, 100);
}

#[test]
fn detects_other_weights_that_continue_a_request() {
    assert_detected(Bug::NoPin, 200);
}

#[test]
fn detects_a_request_that_resumes_without_its_last_token() {
    assert_detected(Bug::ShortResume, 50);
}

#[test]
fn detects_a_request_that_ends_early_while_its_lender_is_away() {
    assert_detected(Bug::AwayIsLacking, 50);
}

#[test]
fn detects_a_file_that_holds_up_other_models() {
    assert_detected(Bug::SerialOpening, 1);
}
