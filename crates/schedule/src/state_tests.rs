//! Scheduler tests with a recurrent state.

use distkv_kv::groups::LocalGroups;

use super::fake_model::{CHUNK, World, answer, competing_flows, one_seed};
use super::window_tests::{branch, run};

/// The grid has a point every 64 tokens, and regular checkpoints are 2,048 tokens apart.
const SIZE: usize = 32;

fn world(blocks: u32, lenders: &[usize], replicas: usize) -> World {
    World::with_groups(1, blocks, lenders, replicas, LocalGroups::State(SIZE))
}

#[test]
fn a_sequence_holds_one_state_except_at_checkpoints() {
    let mut world = world(300, &[], 1);
    world.add(1, World::prompt(1, 3200), 200);
    let mut held = Vec::new();
    while world.done.is_empty() {
        world.step(0.0);
        held.extend(world.scheduler.get(1).map(|s| s.blocks.local.held()));
        assert!(world.failed.is_empty());
    }
    assert_eq!(world.steps, 3200 / CHUNK + 199, "every chunk was whole");
    // One regular checkpoint, one in the prompt's end, and four from there on.
    assert_eq!(held.iter().filter(|&&blocks| blocks != SIZE).collect::<Vec<_>>(), [&(2 * SIZE); 6]);
    world.finish(1, 0.0);
}

#[test]
fn the_next_turn_reuses_the_answer_or_the_prompt() {
    // The pool is too small to cache the superseded checkpoints.
    let mut world = world(290, &[], 1);
    let prompt = World::prompt(1, 1600);
    run(&mut world, 1, &prompt, 330);
    let mut history = prompt.clone();
    (0..330).for_each(|_| history.push(answer(&history)));
    assert_eq!(run(&mut world, 2, &branch(&history, 1930, 2), 2), 1920);
    // A template drops the reasoning, and changes the last tokens of the prompt.
    assert_eq!(run(&mut world, 3, &branch(&prompt, 1590, 3), 2), 1536);
    world.finish(3, 0.0);
}

#[test]
fn a_divergence_is_recomputed_from_a_checkpoint_and_then_kept() {
    let mut world = world(600, &[], 1);
    let prompt = World::prompt(1, 3500);
    run(&mut world, 1, &prompt, 2);
    assert_eq!(run(&mut world, 2, &branch(&prompt, 3000, 2), 2), 2048);
    assert_eq!(run(&mut world, 3, &branch(&prompt, 3000, 3), 2), 2944);
    world.finish(3, 0.0);
}

#[test]
fn simultaneous_requests_compute_a_common_prefix_once() {
    let mut world = world(400, &[], 1);
    let prompt = World::prompt(1, 1200);
    world.add(1, prompt.clone(), 8);
    (2..=3).for_each(|id| world.add(id, branch(&prompt, 800, id), 8));
    world.finish(3, 0.0);
    assert_eq!(world.scheduler.stats().counters.cached_tokens, 2 * 768);
}

#[test]
fn a_sequence_without_room_for_checkpoints_runs_without_them() {
    let mut world = world(2 * SIZE as u32 + 2, &[200], 1);
    run(&mut world, 1, &World::prompt(1, 1600), 400);
    world.finish(1, 0.0);
}

#[test]
fn a_pool_smaller_than_the_state_is_an_error() {
    let mut world = world(40, &[500], 1);
    world.add(1, World::prompt(1, 400), 8);
    world.finish(1, 0.0);
    assert!(world.failed[&1].contains("state needs 64 rBlocks, which cannot be borrowed"), "{:?}", world.failed);
}

#[test]
fn every_step_starts_from_the_right_state_despite_losses_and_preemption() {
    let state = |seed: u64| LocalGroups::State([1, 3, 16][seed as usize / 3 % 3]);
    let recoveries: u64 = (0..300).map(|seed| one_seed(seed, state(seed)).0).sum();
    let preemptions: u64 = (0..30).map(|seed| competing_flows(seed, state(seed))).sum();
    assert!(recoveries > 100 && preemptions > 10, "{recoveries} recoveries, {preemptions} preemptions");
}
