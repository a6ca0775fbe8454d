//! Help with long prompts: who is asked, what they attend to, and when it ends.

use super::block_table::Role;
use super::scheduler::SchedulerConfig;
use super::tests::{LENDER, World};
use crate::kv::migration::Helpers;

const LONG: usize = 1024;

fn world(instances: usize) -> World {
    let config = SchedulerConfig { share_prompts: LONG, ..World::config() };
    let mut world = World::with(config, 400, 1000);
    world.report(|report| report.helpers = Helpers { instances, blocks: 1000, busy: Vec::new() });
    world
}

/// Steps until a sequence is done. What it had stays cached.
fn end(world: &mut World) {
    while world.step().is_empty() {}
}

/// Keys of the prompt's step that are attended to here.
fn here(world: &World) -> u32 {
    world.batch.runs.iter().map(|run| run.tokens).sum()
}

#[test]
fn a_long_prompt_is_attended_to_by_all_in_equal_parts_from_early_on() {
    let mut world = world(3);
    world.add(1, 4096, 3);
    while world.scheduler.get(1).is_none_or(|s| s.computed < 4096) {
        world.step();
        let end = world.batch.items.iter().map(|item| item.position + item.rows.len() as u32).max().unwrap_or(0);
        // What was computed before this step is shared by four; the step's own keys are here.
        let share = end.saturating_sub(64) / 4 + 64;
        // But for stretches of 512 tokens, which are one's or another's.
        assert!(end < 1024 || here(&world).abs_diff(share) <= 512, "{} of {end} keys are here", here(&world));
    }
    // So it goes on while the answer is generated.
    world.step();
    assert!(here(&world) < 4096 / 4 + 128);
    end(&mut world);
    world.answer();
    assert_eq!((world.scheduler.borrowed(), world.scheduler.is_local(), world.lendable), (0, true, 1000));
    // Its beginning is found again as if nobody had helped.
    world.report(|report| report.helpers = Helpers::default());
    world.add(1, 4096, 2);
    world.step();
    assert!(world.scheduler.get(1).is_some_and(|s| s.cached_tokens >= 4080));
}

#[test]
fn short_prompts_and_those_mostly_known_get_no_help() {
    let mut world = world(3);
    world.add(1, LONG - 1, 2);
    world.step();
    assert_eq!(world.scheduler.borrowed(), 0);
    end(&mut world);
    // Of this one all but a little is cached.
    world.add(1, LONG + 200, 2);
    world.step();
    assert_eq!(world.scheduler.borrowed(), 0);
    world.finish(1);
}

#[test]
fn whoever_gets_work_helps_no_longer() {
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

/// What moves for want of memory is attended to where it then lies, and nowhere else.
#[test]
fn help_ends_where_memory_is_short() {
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
fn whoever_helps_may_leave() {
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
fn where_nobody_helps_after_all_the_prompt_goes_on() {
    let mut world = world(2);
    world.lendable = 0;
    world.add(1, 4096, 2);
    world.finish(1);
    assert!(world.failed.is_empty() && world.scheduler.borrowed() == 0);
}

#[test]
fn whoever_comes_late_gets_a_share_of_what_was_there_before() {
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
