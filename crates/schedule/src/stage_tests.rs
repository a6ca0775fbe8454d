//! Scheduler tests with several pipeline stages, and with the local pool alone.

use distkv_kv::groups::{LocalGroups, Windows};

use super::fake_model::stages::{Stages, one_seed};
use super::fake_model::{CHUNK, World};
use crate::interface::Mode;

fn stages(count: usize) -> Stages {
    Stages::new(World::new(1, 200, &[], 1), count)
}

/// The sorted sizes of the steps in flight, once they have settled.
fn settled(stages: &mut Stages, count: usize) -> Vec<usize> {
    (0..40).for_each(|_| stages.turn(0.0));
    let mut rows = stages.rows[stages.rows.len() - count..].to_vec();
    rows.sort_unstable();
    rows
}

#[test]
fn the_chunks_of_a_prompt_follow_each_other() {
    let mut stages = stages(4);
    stages.world.add(1, World::prompt(1, 3 * CHUNK), 3);
    (0..3).for_each(|_| stages.turn(0.0));
    assert_eq!(stages.in_flight(), 3);
    stages.finish(1, 0.0);
    assert_eq!(stages.rows, [CHUNK, CHUNK, CHUNK, 1, 1]);
}

#[test]
fn decodes_are_spread_over_the_stages() {
    for (sequences, expected) in [(8, &[4, 4][..]), (4, &[1, 1, 2]), (8, &[2, 2, 2, 2])] {
        let mut stages = stages(expected.len());
        (1..=sequences).for_each(|id| stages.world.add(id, World::prompt(id, 4), 200));
        assert_eq!(settled(&mut stages, expected.len()), expected);
    }
}

#[test]
fn decodes_are_rebalanced_when_sequences_end() {
    let mut stages = stages(2);
    (1..=8).for_each(|id| stages.world.add(id, World::prompt(id, 4), 200));
    assert_eq!(settled(&mut stages, 2), [4, 4]);
    // These four share a step.
    (1..=4).for_each(|id| stages.detach(id));
    assert_eq!(settled(&mut stages, 2), [2, 2]);
    (9..=12).for_each(|id| stages.world.add(id, World::prompt(id, 4), 200));
    assert_eq!(settled(&mut stages, 2), [4, 4]);
}

#[test]
fn a_borrowing_prompt_keeps_the_stages_busy() {
    let mut stages = Stages::new(World::new(1, 40, &[200], 1), 3);
    stages.world.add(1, World::prompt(1, 40 * CHUNK), 1);
    while stages.rows.len() < 40 {
        stages.turn(0.0);
        assert!(stages.rows.len() < 3 || stages.in_flight() >= 2, "after {} steps", stages.rows.len());
    }
    stages.finish(1, 0.0);
    assert_eq!(stages.rows, [CHUNK; 40]);
}

fn groups(seed: u64) -> LocalGroups {
    match seed % 4 {
        0 => Windows { groups: 2, tokens: 40 }.into(),
        1 => LocalGroups::State([1, 3, 16][seed as usize / 4 % 3]),
        2 if seed % 8 == 2 => LocalGroups::Index { span: [1, 4, 14][seed as usize / 8 % 3] },
        2 if seed % 16 == 6 => LocalGroups::StateAndIndex { blocks: 3, span: [1, 3][seed as usize / 16 % 2] },
        _ => LocalGroups::default(),
    }
}

#[test]
fn late_stages_find_the_right_kv_despite_losses_and_preemption() {
    let mut totals = [0; 5];
    for (counters, discarded, fetched) in (0..300).map(|seed| one_seed(seed, groups(seed), false)) {
        let seen = [counters.preemptions, counters.recoveries, counters.cached_tokens, discarded as u64, fetched];
        totals.iter_mut().zip(seen).for_each(|(total, seen)| *total += seen);
    }
    assert!(totals.iter().all(|total| *total > 20), "too few to tell: {totals:?}");
}

#[test]
fn a_local_scheduler_queues_and_preempts_although_others_lend() {
    let preemptions: u64 = (0..100).map(|seed| one_seed(seed, groups(seed), true).0.preemptions).sum();
    assert!(preemptions > 20, "{preemptions} preemptions");
}

#[test]
fn a_local_scheduler_fails_what_exceeds_its_pool() {
    let mut world = World::new(1, 20, &[500], 1);
    let mode = Mode { local_only: true, ..world.scheduler.memory.mode };
    world.scheduler = world.scheduler.with_mode(mode);
    world.tell();
    world.add(1, World::prompt(1, 100), 400);
    world.add(2, World::prompt(2, 400), 8);
    world.step(0.0);
    assert!(world.failed[&2].ends_with("26 rBlocks of KV memory; this instance has 20 rBlocks and cannot borrow"));
    world.finish(2, 0.0);
    let expected = "out of KV memory at 321 tokens: it needs 21 rBlocks of KV memory; this instance has 20 rBlocks and";
    assert_eq!(world.failed[&1], format!("{expected} cannot borrow"));
}
