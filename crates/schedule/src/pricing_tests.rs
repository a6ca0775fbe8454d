//! Sequences borrow, wait or start over, depending on what their creditor costs.

use std::time::Duration;

use distkv_kv::migration::Migration;

use super::interface::Event;
use super::pricing::Borrowing;
use super::tests::{LENDER, World};
use super::waits::Watchdog;
use crate::lendable::Avoided;
use crate::market::Offer;
use crate::market::fixtures::{late, market, offer};

const FAST_MS: f64 = 0.1;
const SLOW_MS: f64 = 700.0;

fn set_reply_time(world: &mut World, reply_ms: f64) {
    world.report(|report| report.market = market([late(offer(LENDER, 200, 1.0), reply_ms)]));
}

/// A pool of 32 rBlocks with one creditor.
fn with_creditor(reply_ms: f64) -> World {
    let mut world = World::new(32, 200);
    set_reply_time(&mut world, reply_ms);
    world
}

fn steps(world: &mut World, count: usize) {
    (0..count).for_each(|_| drop(world.step()));
}

/// Runs `count` sequences to their end. Returns whether any borrowed.
fn borrows(mut world: World, count: usize) -> bool {
    world.finish(count);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
    !world.loans.is_empty()
}

#[test]
fn requests_that_fit_wait_for_each_other_rather_than_for_a_slow_creditor() {
    // The second prompt does not fit; both fit at first, and then outgrow the pool.
    for (prompt, output) in [(320, 100), (200, 200)] {
        for reply_ms in [FAST_MS, SLOW_MS] {
            let mut world = with_creditor(reply_ms);
            (1..=2).for_each(|id| world.add(id, prompt, output));
            assert_eq!(borrows(world, 2), reply_ms == FAST_MS, "{prompt} + {output} tokens");
        }
    }
}

#[test]
fn a_slow_creditor_is_used_if_waiting_would_not_help() {
    for (prompt, output) in [(800, 100), (20, 800)] {
        let mut world = with_creditor(SLOW_MS);
        world.add(1, 20, 200);
        world.add(2, prompt, output);
        assert!(borrows(world, 2));
    }
}

/// One sequence decodes in 30 of the 32 rBlocks, and another waits.
fn with_queue(reply_ms: f64) -> World {
    let mut world = with_creditor(reply_ms);
    world.add(1, 460, 50);
    steps(&mut world, 9);
    world.add(2, 200, 50);
    steps(&mut world, 1);
    assert_eq!(world.scheduler.stats().waiting, 1);
    world
}

fn offload(world: &mut World) {
    world.scheduler.handle(Event::Plan(vec![Migration { request: 1, blocks: 16, from: None, to: Some(LENDER) }]));
    steps(world, 20);
}

#[test]
fn offloading_admits_a_waiting_request() {
    let mut world = with_queue(FAST_MS);
    offload(&mut world);
    let stats = world.scheduler.stats();
    assert_eq!((stats.running, stats.waiting, stats.planned_moves.0), (2, 0, 16));
}

#[test]
fn a_sequence_starts_over_if_its_creditor_turns_slow_and_there_is_no_room_at_home() {
    let mut world = with_queue(FAST_MS);
    offload(&mut world);
    for reply_ms in [FAST_MS, SLOW_MS] {
        set_reply_time(&mut world, reply_ms);
        steps(&mut world, 1);
        let stats = world.scheduler.stats();
        assert_eq!((stats.borrowed == 0, stats.counters.preemptions > 0), (reply_ms == SLOW_MS, reply_ms == SLOW_MS));
    }
    world.finish(2);
}

#[test]
fn a_sequence_starts_over_if_an_owner_waits_for_blocks_that_have_nowhere_to_go() {
    let mut world = with_queue(FAST_MS);
    offload(&mut world);
    for is_short in [false, true] {
        let recalled =
            Offer { is_recalled: true, is_leaving: true, is_short, ..late(offer(LENDER, 200, 1.0), FAST_MS) };
        world.report(|report| report.market = market([recalled]));
        let before = world.scheduler.stats().borrowed;
        steps(&mut world, 1);
        let stats = world.scheduler.stats();
        assert_eq!((stats.borrowed < before, stats.counters.preemptions), (is_short, u64::from(is_short)));
    }
    world.finish(2);
}

#[test]
fn blocks_that_were_borrowed_ahead_are_returned_if_the_creditor_turns_slow() {
    let mut world = with_creditor(FAST_MS);
    world.add(1, 300, 50);
    world.add(2, 50, 50);
    steps(&mut world, 9);
    world.scheduler.handle(Event::Plan(vec![Migration { request: 1, blocks: 16, from: None, to: Some(LENDER) }]));
    steps(&mut world, 1);
    world.scheduler.handle(Event::Plan(Vec::new()));
    assert_eq!(world.scheduler.stats().borrowed, 16);
    set_reply_time(&mut world, SLOW_MS);
    steps(&mut world, 1);
    let stats = world.scheduler.stats();
    assert_eq!((stats.borrowed, stats.counters.preemptions), (0, 0));
}

#[test]
fn admission_leaves_room_for_blocks_that_are_planned_to_come_home() {
    let mut world = with_queue(FAST_MS);
    offload(&mut world);
    world.scheduler.handle(Event::Plan(vec![Migration { request: 1, blocks: 16, from: Some(LENDER), to: None }]));
    world.scheduler.remove(2);
    world.add(3, 100, 50);
    steps(&mut world, 1);
    assert_eq!(world.scheduler.stats().waiting, 1);
    world.scheduler.handle(Event::Plan(Vec::new()));
    steps(&mut world, 1);
    assert_eq!(world.scheduler.stats().waiting, 0);
}

#[test]
fn the_head_of_the_queue_says_why_it_has_not_borrowed() {
    let reason =
        |world: &World| Watchdog::default().poll(Duration::from_secs(1), &world.scheduler).unwrap()[0].borrowing;
    assert_eq!(reason(&with_queue(FAST_MS)), Some(Borrowing::MakingRoom(LENDER)));
    let mut world = with_queue(SLOW_MS);
    let slow = reason(&world);
    assert!(
        matches!(slow, Some(Borrowing::TooSlow { creditor: LENDER, step_us: (..30_000, 700_000..), .. })),
        "{slow:?}"
    );
    world.report(|report| report.market = market([]));
    assert_eq!(reason(&world), Some(Borrowing::NoLender(10)));
}

#[test]
fn a_request_that_needs_an_avoided_creditor_fails_at_once_and_blocks_no_other() {
    let mut world = World::new(32, 0);
    world.report(|report| report.avoided = vec![Avoided { creditor: LENDER, blocks: 100, reason: "no reply".into() }]);
    world.add(1, 20, 100);
    world.add(2, 800, 10);
    world.add(3, 20, 800);
    steps(&mut world, 2);
    assert_eq!((world.scheduler.stats().running, world.failed.len()), (2, 1));
    world.finish(3);
    for seq in [2, 3] {
        let message = &world.failed[&seq];
        assert!(
            message.starts_with("KV memory is unavailable")
                && message.contains(&format!("{LENDER} does not work (no reply)"))
        );
    }
}
