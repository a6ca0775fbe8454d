//! Scheduler tests with sliding-window groups.

use distkv_kv::groups::Windows;

use super::fake_model::{CHUNK, World, answer};
use super::sequence::SeqId;

/// A window reaches 4 blocks back. Regular checkpoints are 80 blocks (1,280 tokens) apart.
const WINDOWS: Windows = Windows { groups: 5, tokens: 64 };

fn world(blocks: u32, lenders: &[usize]) -> World {
    World::with_groups(1, blocks, lenders, 1, WINDOWS)
}

/// Runs a request to its end, and returns its cached tokens.
pub fn run(world: &mut World, id: SeqId, prompt: &[u32], generate: usize) -> u64 {
    let before = world.scheduler.stats().counters.cached_tokens;
    world.add(id, prompt.to_vec(), generate);
    world.run_until(|scheduler| scheduler.stats().running + scheduler.stats().waiting == 0);
    assert!(world.done.contains(&id), "{:?}", world.failed);
    world.scheduler.stats().counters.cached_tokens - before
}

/// The first `length` tokens of `prompt`, continued differently for each `id`.
pub fn branch(prompt: &[u32], length: usize, id: SeqId) -> Vec<u32> {
    [&prompt[..length], &World::prompt(id, 100)].concat()
}

#[test]
fn blocks_that_leave_the_window_are_released() {
    // Keeping everything would take 6 × 204 blocks.
    let mut world = world(260, &[]);
    world.add(1, World::prompt(1, 3200), 64);
    while world.done.is_empty() {
        world.step(0.0);
        let held = world.scheduler.get(1).map_or(0, |s| s.blocks.local.held());
        assert!(held <= WINDOWS.groups * WINDOWS.decode_blocks(16) && world.failed.is_empty());
    }
    assert_eq!(world.steps, 3200 / CHUNK + 63, "every chunk was whole");
    world.finish(1, 0.0);
}

#[test]
fn the_next_turn_reuses_the_answer_or_the_prompt() {
    // The pool is too small to cache more than the checkpoints.
    let mut world = world(300, &[]);
    let prompt = World::prompt(1, 1600);
    run(&mut world, 1, &prompt, 330);
    let mut history = prompt.clone();
    (0..330).for_each(|_| history.push(answer(&history)));
    assert_eq!(run(&mut world, 2, &branch(&history, 1930, 2), 2), 1920);
    // A template drops the reasoning, and changes the last tokens of the prompt.
    assert_eq!(run(&mut world, 3, &branch(&prompt, 1590, 3), 2), 1584);
    world.finish(3, 0.0);
}

#[test]
fn any_prefix_is_a_hit_while_memory_is_free() {
    let mut world = world(1500, &[]);
    let prompt = World::prompt(1, 2000);
    run(&mut world, 1, &prompt, 2);
    for (id, length) in (2..).zip([16, 50, 700, 1999]) {
        assert_eq!(run(&mut world, id, &branch(&prompt, length, id), 2), length as u64 / 16 * 16);
    }
}

#[test]
fn an_evicted_window_is_recomputed_from_a_checkpoint_and_then_kept() {
    let mut world = world(420, &[]);
    let prompt = World::prompt(1, 3000);
    run(&mut world, 1, &prompt, 2);
    assert_eq!(run(&mut world, 2, &branch(&prompt, 2000, 2), 2), 1280);
    run(&mut world, 3, &World::prompt(3, 300), 2);
    assert_eq!(run(&mut world, 4, &branch(&prompt, 2000, 4), 2), 2000);
    world.finish(4, 0.0);
}

#[test]
fn simultaneous_requests_compute_a_common_prefix_once() {
    let mut world = world(300, &[]);
    let prompt = World::prompt(1, 1200);
    world.add(1, prompt.clone(), 8);
    (2..=3).for_each(|id| world.add(id, branch(&prompt, 800, id), 8));
    world.finish(3, 0.0);
    assert_eq!(world.scheduler.stats().counters.cached_tokens, 2 * 800);
}

#[test]
fn only_full_attention_blocks_are_borrowed() {
    let mut world = world(70, &[100]);
    world.add(1, World::prompt(1, 1600), 8);
    world.run_until(|scheduler| scheduler.get(1).is_some_and(|s| s.tokens.len() > 1600));
    assert!((66..=100).contains(&world.scheduler.stats().borrowed));
    let creditor = world.creditor_of(1, 50);
    world.lose(creditor, Some(world.scheduler.get(1).unwrap().blocks.full.loans()[0].loan));
    world.finish(1, 0.0);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
    assert_eq!(world.scheduler.stats().counters.recoveries, 1);
}

#[test]
fn a_pool_smaller_than_the_window_is_an_error() {
    let mut world = world(30, &[500]);
    world.add(1, World::prompt(1, 400), 8);
    world.finish(1, 0.0);
    assert!(world.failed[&1].contains("windows need 35 rBlocks, which cannot be borrowed"), "{:?}", world.failed);
}
