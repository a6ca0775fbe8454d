//! The simulator's checker detects each planted bug.

use std::time::Duration;

use distkv_schedule::planted::{Bug, with_bug};
use distkv_workload::Job;

use super::faults::USUAL_SEEDS;
use super::is_long;
use crate::config::Paths;
use crate::fault::{Fault, Timed};
use crate::world::{Config, World};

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
            let setup = Config::training(0).setup;
            let jobs = vec![job(1), job(5), job(6)];
            config = Config { paths, faults, ..Config::new(seed, 1, setup, jobs) };
            config.name_jobs(|index| index);
        }
        _ => return None,
    }
    Some(config)
}

/// False if `config` lacks the feature that `bug` is in, so that running it would only cost time.
fn can_meet(config: &Config, bug: Bug) -> bool {
    match bug {
        // Only a cluster without faults must never be idle while requests wait.
        Bug::OwnCheckpoint | Bug::LastingRefusal | Bug::TimedYield | Bug::RetryExhausted => config.faults.is_empty(),
        Bug::OwnReplicas => config.truncates && config.setup.schedule.replicas > 1,
        Bug::ForeignLayout => !config.stages.is_empty(),
        Bug::NoPin => config.paths.odd_node.is_some(),
        Bug::ShortResume => config.paths.has_slow_clients,
        Bug::AwayIsLacking => config.paths.swapping > 0,
        _ => true,
    }
}

/// Asserts that the checker detects `bug` within the usual seeds, and that the same simulation passes without it.
fn assert_detected(bug: Bug) {
    // Wrong tokens show these bugs, so the invariants need not be checked after each event.
    let every_event = is_long() || !matches!(bug, Bug::Lease | Bug::UnvalidatedSource | Bug::IgnoreSalt);
    let config = |seed| {
        let config = exposing(seed, bug).unwrap_or_else(|| Config::small(seed));
        Config { every_event: config.every_event && every_event, ..config }
    };
    let violation = |config| World::new(config).run().report.violation;
    let mut configs = (0..USUAL_SEEDS).map(config).filter(|config| can_meet(config, bug));
    let first = configs.find_map(|config| Some((config.seed, with_bug(bug, || violation(config))?)));
    let (seed, found) = first.unwrap_or_else(|| panic!("{bug:?} was not found in {USUAL_SEEDS} seeds"));
    println!("{bug:?}: seed {seed}, event {}: {}: {}", found.event, found.what, found.broken);
    // `faults.rs` runs the earlier seeds with the faults that they draw.
    let earliest = if is_long() && exposing(seed, bug).is_some() { 0 } else { seed };
    for seed in earliest..=seed {
        assert_eq!(violation(config(seed)), None, "seed {seed}, without the planted bug");
    }
}

#[test]
fn detects_a_grant_without_a_reservation() {
    assert_detected(Bug::Reservation);
}

#[test]
fn detects_a_loan_used_after_it_ended() {
    assert_detected(Bug::Lease);
}

#[test]
fn detects_a_restarted_creditor_serving_old_loans() {
    assert_detected(Bug::Epoch);
}

#[test]
fn detects_an_older_row_replacing_a_newer_one() {
    assert_detected(Bug::Merge);
}

#[test]
fn detects_a_merged_late_partial() {
    assert_detected(Bug::LatePartial);
}

#[test]
fn detects_the_eviction_of_a_pinned_block() {
    assert_detected(Bug::EvictPinned);
}

#[test]
fn detects_trust_in_a_stale_hint() {
    assert_detected(Bug::StaleHint);
}

#[test]
fn detects_a_receive_slot_that_is_reused_before_its_copy() {
    assert_detected(Bug::EarlySlotReuse);
}

#[test]
fn detects_a_served_block_that_was_evicted_while_it_was_read() {
    assert_detected(Bug::UnvalidatedSource);
}

#[test]
fn detects_a_cache_hit_across_salts() {
    assert_detected(Bug::IgnoreSalt);
}

#[test]
fn detects_a_wait_for_the_own_checkpoint() {
    assert_detected(Bug::OwnCheckpoint);
}

#[test]
fn detects_a_refusal_that_is_believed_for_ever() {
    assert_detected(Bug::LastingRefusal);
}

#[test]
fn detects_a_conflict_that_a_timer_resolves() {
    assert_detected(Bug::TimedYield);
}

#[test]
fn detects_a_forwarded_request_that_waits_although_memory_is_exhausted() {
    assert_detected(Bug::RetryExhausted);
}

#[test]
fn detects_a_wait_for_the_own_replicas() {
    assert_detected(Bug::OwnReplicas);
}

#[test]
fn detects_a_loan_from_a_peer_with_other_stages() {
    assert_detected(Bug::ForeignLayout);
}

#[test]
fn detects_other_weights_that_continue_a_request() {
    assert_detected(Bug::NoPin);
}

#[test]
fn detects_a_request_that_resumes_without_its_last_token() {
    assert_detected(Bug::ShortResume);
}

#[test]
fn detects_a_request_that_ends_early_while_its_lender_is_away() {
    assert_detected(Bug::AwayIsLacking);
}

#[test]
fn detects_a_file_that_holds_up_other_models() {
    assert_detected(Bug::SerialOpening);
}
