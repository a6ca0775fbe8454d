//! Tests of helpers for long prompts: which are asked, which keys they attend to, and when they stop.

use super::block_table::Role;
use super::interface::SchedulerConfig;
use super::tests::{LENDER, World};
use crate::kv::migration::Helpers;

const LONG: usize = 1024;

fn world(instances: usize) -> World {
    let config = SchedulerConfig { share_prompts: LONG, ..World::config() };
    let mut world = World::with(config, 400, 1000);
    world.report(|report| report.helpers = Helpers { instances, blocks: 1000, busy: Vec::new() });
    world
}

/// Steps until a sequence finishes. Its blocks stay cached.
fn end(world: &mut World) {
    while world.step().is_empty() {}
}

/// Keys of the prompt's step that are attended to locally.
fn here(world: &World) -> u32 {
    world.batch.runs.iter().map(|run| run.tokens).sum()
}

#[test]
fn helpers_attend_to_equal_shares_of_a_long_prompt() {
    let mut world = world(3);
    world.add(1, 4096, 3);
    while world.scheduler.get(1).is_none_or(|s| s.computed < 4096) {
        world.step();
        let end = world.batch.items.iter().map(|item| item.position + item.rows.len() as u32).max().unwrap_or(0);
        // Earlier keys are divided among four instances; the step's own keys are local.
        let share = end.saturating_sub(64) / 4 + 64;
        // Shares are equal up to one stripe of 512 tokens.
        assert!(end < 1024 || here(&world).abs_diff(share) <= 512, "{} of {end} keys are here", here(&world));
    }
    // The same holds during decode.
    world.step();
    assert!(here(&world) < 4096 / 4 + 128);
    end(&mut world);
    world.answer();
    assert_eq!((world.scheduler.borrowed(), world.scheduler.is_local(), world.lendable), (0, true, 1000));
    // The whole prefix is cached locally afterwards.
    world.report(|report| report.helpers = Helpers::default());
    world.add(1, 4096, 2);
    world.step();
    assert!(world.scheduler.get(1).is_some_and(|s| s.cached_tokens >= 4080));
}

#[test]
fn short_and_mostly_cached_prompts_get_no_helpers() {
    let mut world = world(3);
    world.add(1, LONG - 1, 2);
    world.step();
    assert_eq!(world.scheduler.borrowed(), 0);
    end(&mut world);
    // This prompt is almost entirely cached.
    world.add(1, LONG + 200, 2);
    world.step();
    assert_eq!(world.scheduler.borrowed(), 0);
    world.finish(1);
}

#[test]
fn a_helper_stops_when_it_gets_a_request() {
    let mut world = world(1);
    world.add(1, 4096, 2);
    (0..9).for_each(|_| drop(world.step()));
    assert!(world.scheduler.borrowed() > 0 && here(&world) < 400);
    world.report(|report| report.helpers = Helpers { busy: vec![LENDER], ..Helpers::default() });
    world.step();
    assert_eq!((world.scheduler.borrowed(), world.lendable, here(&world)), (0, 1000, 640));
    world.finish(1);
    assert!(world.failed.is_empty());
}

/// A spilled block is attended to only at its creditor.
#[test]
fn helpers_are_dropped_when_memory_is_short() {
    let config = SchedulerConfig { share_prompts: LONG, ..World::config() };
    let mut world = World::with(config, 260, 1000);
    world.report(|report| report.helpers = Helpers { instances: 3, blocks: 1000, busy: Vec::new() });
    world.add(1, 4096, 300);
    while world.scheduler.get(1).is_none_or(|s| s.table.with_role(Role::Helper).all(|loan| loan.placed == 0)) {
        world.step();
    }
    while world.scheduler.get(1).is_some_and(|s| !s.table.has(Role::Primary)) {
        world.step();
    }
    assert!(world.scheduler.get(1).is_some_and(|s| !s.table.has(Role::Helper)));
    world.finish(1);
    assert!(world.failed.is_empty());
}

#[test]
fn a_helper_may_leave() {
    let mut world = world(1);
    world.add(1, 4096, 2);
    (0..9).for_each(|_| drop(world.step()));
    assert!(world.scheduler.borrowed() > 0);
    world.scheduler.creditor_leaves(LENDER);
    world.answer();
    assert_eq!((world.scheduler.borrowed(), world.lendable), (0, 1000));
    world.finish(1);
}

#[test]
fn a_prompt_continues_if_no_helper_grants_a_loan() {
    let mut world = world(2);
    world.lendable = 0;
    world.add(1, 4096, 2);
    world.finish(1);
    assert!(world.failed.is_empty() && world.scheduler.borrowed() == 0);
}

#[test]
fn a_late_helper_gets_a_share_of_the_earlier_blocks() {
    let mut world = world(0);
    world.add(1, 4096, 2);
    (0..32).for_each(|_| drop(world.step()));
    assert_eq!((world.scheduler.borrowed(), here(&world)), (0, 2048));
    world.report(|report| report.helpers = Helpers { instances: 3, blocks: 1000, busy: Vec::new() });
    while world.scheduler.get(1).is_some_and(|s| s.computed < 4032) {
        world.step();
    }
    assert!(here(&world) < 4096 / 4 + 256, "{} keys are here", here(&world));
    world.finish(1);
}
