//! Scheduler tests with lost creditors. `DISTKV_SEED` reruns one failing seed.

use distkv_kv::groups::Windows;
use distkv_kv::migration::Migration;

use super::fake_model::{CHUNK, World, one_seed};
use crate::interface::Event;

/// A lost creditor's blocks are recomputed in whole chunks, not one rBlock at a time.
#[test]
fn lost_blocks_are_recomputed_in_few_steps() {
    let mut world = World::new(1, 60, &[100, 100, 100], 1);
    world.add(1, World::prompt(1, 4000), 40);
    world.run_until(|s| s.get(1).is_some_and(|s| s.tokens.len() > 4005));
    let creditor = world.creditor_of(1, 3);
    world.lose(creditor, None);
    let lost = world.lost;
    let before = world.steps;
    assert!(lost > 900, "{lost} tokens were lost");
    world.run_until(|s| s.get(1).is_some_and(|s| s.progress.gaps.is_empty()));
    let steps = world.steps - before;
    assert!(steps <= 2 * lost / CHUNK, "{steps} steps for {lost} tokens");
    world.finish(1, 0.0);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
}

#[test]
fn a_loss_during_decode_recomputes_only_the_lost_ranges() {
    let mut world = World::new(1, 40, &[30, 30, 30], 1);
    world.add(1, World::prompt(1, 1000), 40);
    world.run_until(|s| s.get(1).is_some_and(|s| s.tokens.len() > 1005));
    let creditor = world.creditor_of(1, 3);
    let before = world.computed;
    world.lose(creditor, None);
    let lost = world.lost;
    assert!((16..600).contains(&lost), "{lost} tokens were lost");
    world.finish(1, 0.0);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
    assert_eq!(world.scheduler.stats().counters.recomputed_tokens, lost as u64);
    assert_eq!(world.scheduler.stats().counters.recoveries, 1);
    assert!(world.computed - before <= lost + 40);
}

#[test]
fn a_loss_during_prefill_recomputes_only_the_lost_ranges() {
    for at in 2..16 {
        let mut world = World::new(at, 40, &[30, 30, 30], 1);
        world.add(1, World::prompt(1, 1000), 8);
        world.run_until(|s| s.get(1).is_some_and(|s| s.progress.scheduled() >= 64 * at as usize));
        let creditor = world.creditor_of(1, 0);
        world.lose(creditor, None);
        let lost = world.lost;
        assert!(lost > 0);
        world.finish(1, 0.0);
        assert!(world.failed.is_empty(), "{:?}", world.failed);
        assert_eq!(world.scheduler.stats().counters.recomputed_tokens, lost as u64);
    }
}

#[test]
fn lost_blocks_are_recomputed_locally_if_they_fit() {
    let mut world = World::new(1, 40, &[20], 1);
    // The second sequence borrows because the first fills the pool.
    world.add(2, World::prompt(2, 300), 8);
    world.add(1, World::prompt(1, 500), 30);
    world.run_until(|s| s.get(1).is_some_and(|s| s.tokens.len() > 500) && s.get(2).is_none());
    assert!(world.scheduler.get(1).unwrap().blocks.full.remote() > 0);
    let creditor = world.creditor_of(1, 0);
    world.lose(creditor, None);
    world.tell();
    world.step(0.0);
    assert!(world.scheduler.get(1).is_some_and(|s| s.pending().is_none()));
    world.finish(2, 0.0);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
}

#[test]
fn a_request_fails_with_the_sizes_if_its_lost_blocks_fit_nowhere() {
    let mut world = World::new(1, 20, &[30], 1);
    world.add(1, World::prompt(1, 700), 8);
    world.run_until(|s| s.get(1).is_some_and(|s| s.tokens.len() > 702));
    let creditor = world.creditor_of(1, 0);
    world.lose(creditor, None);
    world.tell();
    world.finish(1, 0.0);
    assert!(world.failed[&1].contains("needs 44 rBlocks"), "{:?}", world.failed);
}

#[test]
fn a_sequence_that_lost_kv_gets_released_memory_first() {
    let mut world = World::new(1, 40, &[20], 1);
    world.add(2, World::prompt(2, 305), 15);
    world.add(1, World::prompt(1, 500), 60);
    world.run_until(|s| s.get(1).is_some_and(|s| s.progress.scheduled() >= 360));
    assert!(!world.done.contains(&2));
    let creditor = world.creditor_of(1, 0);
    world.lose(creditor, None);
    world.tell();
    // No creditor is left, and 20 + 32 blocks exceed the pool.
    world.add(3, World::prompt(3, 100), 8);
    while !world.done.contains(&2) {
        world.step(0.0);
        assert!(world.scheduler.get(3).is_none(), "a younger one came before it");
    }
    world.finish(3, 0.0);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
    assert_eq!(world.scheduler.stats().counters.recomputed_tokens, world.lost as u64);
    assert_eq!(world.scheduler.stats().counters.preemptions, 0);
}

#[test]
fn with_two_replicas_a_lost_creditor_costs_nothing() {
    for step in 0..30 {
        let mut world = World::new(step, 40, &[40, 40, 60], 2);
        world.add(1, World::prompt(1, 1000), 40);
        world.run_until(|s| s.get(1).is_some_and(|s| s.blocks.full.remote() > 5));
        for _ in 0..step {
            world.step(0.0);
        }
        assert_eq!(world.scheduler.stats().unreplicated, 0);
        let creditor = world.creditor_of(1, 0);
        world.lose(creditor, None);
        assert!(world.scheduler.stats().unreplicated > 0);
        world.finish(1, 0.0);
        assert!(world.failed.is_empty(), "{:?}", world.failed);
        assert_eq!(world.scheduler.stats().counters.recomputed_tokens, 0);
    }
}

#[test]
fn migrating_blocks_keep_their_replicas() {
    for seed in 0..30 {
        let mut world = World::new(seed, 40, &[200, 200, 200], 2);
        world.add(1, World::prompt(1, 1000), 200);
        world.run_until(|s| s.get(1).is_some_and(|s| s.tokens.len() > 1000));
        world.planned = 0.2;
        for step in 0..150 {
            world.step(0.0);
            assert_eq!(world.scheduler.stats().unreplicated, 0, "seed {seed}, step {step}");
        }
        let (sent, fetched) = world.scheduler.stats().planned_moves;
        assert!(sent > 0 && fetched > 0, "seed {seed}");
    }
}

#[test]
fn without_a_second_creditor_blocks_stay_unreplicated() {
    let mut world = World::new(1, 40, &[60], 2);
    world.add(1, World::prompt(1, 1000), 10);
    world.run_until(|s| s.get(1).is_some_and(|s| s.tokens.len() > 1000));
    let seq = world.scheduler.get(1).unwrap();
    assert_eq!(world.scheduler.stats().unreplicated, seq.blocks.full.remote());
    world.finish(1, 0.0);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
}

#[test]
fn every_row_finds_its_kv_under_random_losses() {
    random_losses(|_| Windows::default());
}

#[test]
fn every_row_finds_its_sliding_window_under_random_losses() {
    random_losses(|seed| Windows { groups: 1 + seed as usize % 7 / 2, tokens: 1 + seed as usize * 37 % 101 });
}

fn random_losses(windows: fn(u64) -> Windows) {
    let seeds = std::env::var("DISTKV_TEST_SEEDS").ok().and_then(|s| s.parse().ok()).unwrap_or(500);
    let mut recoveries = 0;
    let mut recomputed = 0;
    let mut sent = 0;
    let mut home = 0;
    let first = std::env::var("DISTKV_SEED").ok().and_then(|s| s.parse().ok());
    for seed in first.map_or(0..seeds, |seed: u64| seed..seed + 1) {
        let outcome = std::panic::catch_unwind(|| one_seed(seed, windows(seed)));
        let (a, b, (c, d)) = outcome.unwrap_or_else(|_| panic!("seed {seed} failed"));
        recoveries += a;
        recomputed += b;
        sent += c;
        home += d;
    }
    println!("{seeds} seeds: {recoveries} recoveries, {recomputed} tokens computed again");
    println!("planned moves: {sent} rBlocks to creditors, {home} home");
    assert!(first.is_some() || (sent > seeds && home > seeds));
    assert!(first.is_some() || recoveries > seeds / 4);
}

#[test]
fn runs_are_deterministic() {
    assert_eq!(one_seed(5, Windows::default()), one_seed(5, Windows::default()));
}

/// Otherwise a draining creditor would keep its last blocks until the drain times out.
#[test]
fn blocks_move_between_creditors_through_a_full_pool() {
    for blocks in 1..=6 {
        let mut world = World::new(1, 16, &[100, 100], 1);
        world.add(1, World::prompt(1, 220), 400);
        world.run_until(|s| s.demand().running.iter().any(|held| held.remote.len() == 2));
        let remote = world.scheduler.demand().running.remove(0).remote;
        let mut creditors: Vec<_> = remote.keys().copied().collect();
        creditors.sort_by_key(|creditor| remote[creditor]);
        let migration = Migration { request: 1, blocks, from: Some(creditors[1]), to: Some(creditors[0]) };
        world.scheduler.handle(Event::Plan(vec![migration]));
        (0..32).for_each(|_| world.step(0.0));
        assert_eq!(world.scheduler.stats().planned_moves, (blocks.into(), blocks.into()));
        world.finish(1, 0.0);
        assert!(world.failed.is_empty(), "{:?}", world.failed);
    }
}
