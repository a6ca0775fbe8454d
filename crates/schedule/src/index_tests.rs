//! Scheduler tests with the index keys of sparse attention.

use distkv_kv::groups::LocalGroups;

use super::fake_model::{World, competing_flows, one_seed};
use super::window_tests::{branch, run};

/// An index block covers 64 tokens.
fn world(blocks: u32, lenders: &[usize]) -> World {
    World::with_groups(1, blocks, lenders, 1, LocalGroups::Index { span: 4 })
}

#[test]
fn a_prefix_is_reused_in_whole_spans() {
    let mut world = world(600, &[]);
    let prompt = World::prompt(1, 2000);
    run(&mut world, 1, &prompt, 2);
    for (id, length) in (2..).zip([50, 64, 700, 1999]) {
        assert_eq!(run(&mut world, id, &branch(&prompt, length, id), 2), length as u64 / 64 * 64);
    }
    world.finish(5, 0.0);
}

#[test]
fn only_the_lost_latents_are_recomputed() {
    let mut world = world(60, &[50, 50, 50]);
    world.add(1, World::prompt(1, 1600), 8);
    world.run_until(|scheduler| scheduler.get(1).is_some_and(|s| s.tokens.len() > 1600));
    let s = world.scheduler.get(1).unwrap();
    let loan = s.blocks.full.loans()[0].clone();
    let computed = world.computed;
    assert!(s.blocks.local.held() >= 25 && loan.placed > 0);
    assert_eq!(s.blocks.full.held_by(loan.creditor).into_iter().flatten().count(), 16 * loan.placed);
    world.lose(loan.creditor, None);
    world.finish(1, 0.0);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
    assert!((1..=16 * loan.placed + 8).contains(&(world.computed - computed)), "{}", world.computed - computed);
}

#[test]
fn the_local_pool_limits_the_index_keys() {
    let mut world = world(20, &[500]);
    run(&mut world, 1, &World::prompt(1, 18 * 64 - 8), 7);
    world.add(2, World::prompt(2, 20 * 64), 8);
    world.finish(2, 0.0);
    assert!(world.failed[&2].contains("index keys need 21 rBlocks, which cannot be borrowed"), "{:?}", world.failed);
}

#[test]
fn every_step_scores_the_right_keys_despite_losses_and_preemption() {
    let index = |seed: u64| LocalGroups::Index { span: [1, 4, 14][seed as usize / 3 % 3] };
    let recoveries: u64 = (0..300).map(|seed| one_seed(seed, index(seed)).0).sum();
    let preemptions: u64 = (0..30).map(|seed| competing_flows(seed, index(seed))).sum();
    assert!(recoveries > 100 && preemptions > 10, "{recoveries} recoveries, {preemptions} preemptions");
}

#[test]
fn with_a_state_too_a_prefix_is_reused_where_both_have_a_checkpoint() {
    let mut world = World::with_groups(1, 900, &[], 1, LocalGroups::StateAndIndex { blocks: 4, span: 3 });
    let prompt = World::prompt(1, 2000);
    run(&mut world, 1, &prompt, 2);
    // Regular checkpoints are 18 blocks apart, and another precedes the end of the prompt.
    for (id, (length, reused)) in (2..).zip([(200, 0), (700, 36 * 16), (1999, 120 * 16)]) {
        assert_eq!(run(&mut world, id, &branch(&prompt, length, id), 2), reused);
    }
    world.finish(4, 0.0);
}

#[test]
fn a_state_and_index_keys_stay_right_despite_losses_and_preemption() {
    let both = |seed: u64| LocalGroups::StateAndIndex {
        blocks: [1, 3, 16][seed as usize / 3 % 3],
        span: [1, 3, 6][seed as usize / 9 % 3],
    };
    let recoveries: u64 = (0..300).map(|seed| one_seed(seed, both(seed)).0).sum();
    let preemptions: u64 = (0..30).map(|seed| competing_flows(seed, both(seed))).sum();
    assert!(recoveries > 100 && preemptions > 10, "{recoveries} recoveries, {preemptions} preemptions");
}
