//! One instance's side of conflicts over memory, and the waits that it reports.

use std::time::Duration;

use distkv_kv::groups::LocalGroups;
use distkv_kv::rblock::InstanceId;

use super::fairness::Flow;
use super::interface::{Event, Mode, SchedulerConfig};
use super::sequence::{NewSequence, SeqId};
use super::tests::World;
use super::waits::{STUCK_AFTER, Wait, Waiter, Watchdog};
use crate::lendable::{Rival, Seniority};

const PEER: InstanceId = InstanceId(5);

/// The request arrives at the time `id`.
fn add(world: &mut World, id: SeqId, prompt: usize, generate: usize) {
    let tokens = (0..prompt as u32).map(|i| i * 31 + id as u32 * 7).collect();
    let flow = Flow { request: id, arrived_us: id, ..Flow::default() };
    world.scheduler.add(NewSequence { id, prompt: tokens, limit: prompt + generate, flow, ..NewSequence::default() });
}

fn rival(arrived_us: u64) -> Option<Rival> {
    Some(Rival { instance: PEER, seniority: Seniority { arrived_us, request: 0 }, wins_ties: true })
}

fn run(world: &mut World, steps: usize) -> Vec<SeqId> {
    (0..steps).flat_map(|_| world.step()).collect()
}

fn admitted(world: &World) -> Vec<SeqId> {
    world.scheduler.admitted().iter().map(|s| s.id).collect()
}

/// Request 10 has filled its pool of 8 blocks. Others could lend 8 more, but have none free.
fn starved() -> World {
    let mut world = World::new(8, 0);
    world.report(|report| report.cap = 8);
    add(&mut world, 10, 100, 60);
    run(&mut world, 50);
    assert!(world.batch.is_empty() && admitted(&world) == [10]);
    world
}

fn lend(world: &mut World, blocks: usize) {
    world.lendable = blocks;
    world.report(|report| report.free = blocks);
}

/// Surveys the world for `duration`, with an iteration before each survey.
fn watch(world: &mut World, watchdog: &mut Watchdog, duration: Duration) -> Vec<Waiter> {
    let end = world.now + duration;
    let mut waiters = Vec::new();
    while world.now < end {
        world.now += Duration::from_millis(250);
        world.step();
        waiters = watchdog.poll(world.now, &world.scheduler).unwrap();
    }
    waiters
}

#[test]
fn a_starved_sequence_claims_memory_and_keeps_its_own_against_a_later_claim() {
    let mut world = starved();
    let claim = world.scheduler.claim.unwrap();
    assert_eq!((claim.seniority.arrived_us, claim.blocks, claim.of, claim.is_urgent), (10, 1, 8, true));
    world.report(|report| (report.rival, report.hold) = (rival(11), 4));
    run(&mut world, 1000);
    assert_eq!((admitted(&world), world.scheduler.stats().counters.preemptions), (vec![10], 0));
    lend(&mut world, 8);
    run(&mut world, 3);
    assert_eq!(world.scheduler.claim, None);
    world.finish(1);
}

#[test]
fn no_memory_is_kept_free_for_a_claim_that_loans_keep_waiting_anyway() {
    let mut world = starved();
    world.report(|report| report.lent_to_others = 8);
    world.step();
    assert!(world.scheduler.claim.is_some_and(|claim| claim.is_urgent && claim.blocks == 0));
}

#[test]
fn a_long_prompt_that_waits_for_loans_to_end_lets_others_pass_and_keeps_its_claim() {
    let mut world = World::new(8, 0);
    world.report(|report| (report.cap, report.lent_to_others) = (8, 8));
    add(&mut world, 1, 200, 2);
    add(&mut world, 2, 50, 2);
    assert_eq!(run(&mut world, 10), [2]);
    assert!(world.scheduler.claim.is_some_and(|claim| claim.is_urgent && claim.seniority.request == 1));
    world.report(|report| report.lent_to_others = 0);
    lend(&mut world, 8);
    world.finish(1);
}

#[test]
fn a_starved_sequence_yields_at_once_to_an_earlier_claim_and_resumes_from_the_cache() {
    let mut world = starved();
    world.report(|report| (report.rival, report.hold) = (rival(9), 1));
    world.step();
    assert_eq!((admitted(&world), world.pool.table().counts().cached), (vec![], 8));
    lend(&mut world, 8);
    run(&mut world, 10);
    assert_eq!(
        (admitted(&world), world.scheduler.stats().borrowed),
        (vec![], 0),
        "the memory is for the earlier claim"
    );
    world.report(|report| (report.rival, report.hold) = (None, 0));
    world.finish(1);
    assert!(world.failed.is_empty() && world.scheduler.stats().counters.recomputed_tokens <= 32);
}

#[test]
fn later_requests_use_only_what_an_earlier_claim_leaves() {
    let mut world = World::new(16, 0);
    world.report(|report| (report.rival, report.hold) = (rival(5), 8));
    add(&mut world, 6, 100, 100);
    run(&mut world, 20);
    assert_eq!(admitted(&world), [6]);
    run(&mut world, 100);
    assert_eq!((admitted(&world), world.pool.obtainable()), (vec![], 16), "it has grown into the claimed half");
    world.scheduler.remove(6);
    add(&mut world, 4, 200, 10);
    assert_eq!(run(&mut world, 20), [4], "an earlier request is not bound by the claim");
}

#[test]
fn a_sequence_that_ran_before_a_claim_continues() {
    let mut world = World::new(16, 0);
    add(&mut world, 6, 200, 30);
    world.step();
    world.report(|report| (report.rival, report.hold) = (rival(5), 8));
    assert_eq!((run(&mut world, 40), world.scheduler.stats().counters.preemptions), (vec![6], 0));
}

#[test]
fn a_completion_that_fills_the_pool_ends_although_it_holds_a_checkpoint() {
    let mut world = World::new(24, 0);
    world.scheduler = world.scheduler.with_mode(Mode { local_groups: LocalGroups::State(2), ..Mode::default() });
    add(&mut world, 1, 300, 100);
    run(&mut world, 200);
    assert!(world.failed[&1].starts_with("out of KV memory"), "{:?}", world.failed);
    add(&mut world, 2, 5, 1);
    assert_eq!(run(&mut world, 3), [2]);
}

#[test]
fn a_sequence_gives_up_its_replicas_rather_than_wait_for_their_memory() {
    let mut world = World::with(SchedulerConfig { replicas: 2, ..World::config() }, 8, 16);
    add(&mut world, 1, 100, 24 * 16 - 100);
    world.finish(1);
    assert!(world.failed.is_empty() && world.scheduler.stats().counters.preemptions == 0);
}

#[test]
fn every_waiting_request_names_what_it_waits_for() {
    let mut world = World::with(SchedulerConfig { max_sequences: 2, ..World::config() }, 64, 0);
    let waits = |world: &mut World| -> Vec<_> {
        let mut waiters = watch(world, &mut Watchdog::default(), Duration::from_secs(2));
        waiters.sort_by_key(|waiter| waiter.seq);
        waiters.iter().map(|waiter| (waiter.seq, waiter.wait)).collect()
    };
    [(1, 16), (2, 16), (3, 1000), (4, 16)].into_iter().for_each(|(id, prompt)| add(&mut world, id, prompt, 400));
    assert_eq!(waits(&mut world), [(3, Wait::Batch), (4, Wait::Queue)]);
    world.scheduler.remove(2);
    assert_eq!(waits(&mut world), [(3, Wait::LocalMemory), (4, Wait::Queue)]);

    let mut world = starved();
    add(&mut world, 11, 16, 1);
    assert_eq!(waits(&mut world), [(10, Wait::ClusterMemory), (11, Wait::LocalMemory)]);
    world.report(|report| report.rival = rival(9));
    assert_eq!(waits(&mut world), [(10, Wait::Deferral)], "the short request has passed it");
    world.report(|report| report.hold = 8);
    add(&mut world, 12, 16, 1);
    assert_eq!(waits(&mut world), [(10, Wait::Deferral), (12, Wait::EarlierClaim(PEER))]);
}

#[test]
fn a_wait_is_stuck_only_after_a_minute_without_a_live_owner() {
    let mut world = starved();
    let mut watchdog = Watchdog::default();
    add(&mut world, 11, 16, 1);
    let mut stuck = |world: &mut World, duration| -> Vec<_> {
        watch(world, &mut watchdog, duration).iter().map(|waiter| waiter.is_stuck).collect()
    };
    world.report(|report| report.will_be_released = true);
    assert_eq!(stuck(&mut world, 3 * STUCK_AFTER), [false; 2]);
    world.report(|report| report.will_be_released = false);
    assert_eq!(stuck(&mut world, STUCK_AFTER - Duration::from_secs(1)), [false; 2]);
    assert_eq!(stuck(&mut world, Duration::from_secs(1)), [true; 2]);
    lend(&mut world, 8);
    assert!(!stuck(&mut world, Duration::from_secs(2)).contains(&true));
}

#[test]
fn a_forgotten_loan_request_is_stuck_while_others_run_but_a_long_step_is_not() {
    let mut world = World::new(64, 100);
    let mut watchdog = Watchdog::default();
    add(&mut world, 1, 16, 400);
    world.step();
    add(&mut world, 2, 1600, 2);
    world.scheduler.poll_batch(world.now, &mut world.batch);
    world.scheduler.poll_actions().for_each(drop);
    world.scheduler.handle(Event::TurnFailed(1));
    add(&mut world, 3, 1600, 2);
    let mut stuck_after = |world: &mut World, duration| -> Vec<_> {
        let waiters = watch(world, &mut watchdog, duration);
        waiters.iter().filter(|waiter| waiter.is_stuck).map(|waiter| (waiter.seq, waiter.wait)).collect()
    };
    assert_eq!(stuck_after(&mut world, Duration::from_secs(1)), []);
    world.now += 10 * STUCK_AFTER;
    assert_eq!(stuck_after(&mut world, Duration::from_secs(1)), []);
    assert_eq!(stuck_after(&mut world, STUCK_AFTER), [(2, Wait::Loan)]);
}
