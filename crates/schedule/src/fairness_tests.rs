//! Fair sharing between tenants and requests, and priorities. The batch has 8 places and a chunk 64 rows.

use std::collections::BTreeMap;
use std::ops::Range;

use distkv_kv::groups::Windows;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::fairness::Flow;
use super::fake_model::competing_flows;
use super::interface::SchedulerConfig;
use super::sequence::{NewSequence, SeqId};
use super::tests::World;

const CHAT: SeqId = 1000;

fn flow(tenant: u64, request: u64) -> Flow {
    Flow { tenant, request, ..Flow::default() }
}

fn own(id: SeqId) -> Flow {
    flow(0, id)
}

fn add(world: &mut World, ids: Range<SeqId>, flow: impl Fn(SeqId) -> Flow, prompt: usize, generate: usize) {
    for id in ids {
        let limit = prompt + generate;
        let prompt = (0..prompt as u32).map(|i| i * 31 + id as u32 * 7).collect();
        world.scheduler.add(NewSequence { id, prompt, limit, flow: flow(id), ..NewSequence::default() });
    }
}

fn add_chat(world: &mut World, flow: Flow, prompt: usize) {
    add(world, CHAT..CHAT + 1, |_| flow, prompt, 1);
}

/// Steps until the chat ends. Returns the number of steps, and of the other sequences that ended.
fn run_chat(world: &mut World) -> (usize, usize) {
    let mut others = 0;
    for step in 1..10_000 {
        let done = world.step();
        others += done.iter().filter(|id| **id != CHAT).count();
        if done.contains(&CHAT) {
            return (step, others);
        }
    }
    panic!("the chat did not end");
}

fn completion_order(world: &mut World, count: usize) -> Vec<SeqId> {
    (0..10_000).flat_map(|_| world.step()).take(count).collect()
}

fn with_one_place() -> World {
    World::with(SchedulerConfig { max_sequences: 1, ..World::config() }, 64, 0)
}

#[test]
fn a_chat_does_not_wait_for_a_request_with_many_prompts() {
    for prompts in [8, 256] {
        let mut world = World::new(512, 0);
        add(&mut world, 0..prompts, |_| flow(0, 1), 4, 20);
        world.step();
        add_chat(&mut world, flow(0, 2), 10);
        assert_eq!(run_chat(&mut world), (1, 0));
        assert_eq!(world.scheduler.stats().counters.preemptions, 1);
        world.finish(prompts as usize);
        assert!(world.failed.is_empty());
    }
}

#[test]
fn a_displaced_sequence_resumes_from_the_prefix_cache() {
    let mut world = World::new(512, 0);
    add(&mut world, 0..8, |_| flow(0, 1), 4, 100);
    (0..40).for_each(|_| drop(world.step()));
    let tokens = world.scheduler.get(7).unwrap().tokens.len();
    add_chat(&mut world, flow(0, 2), 10);
    run_chat(&mut world);
    world.step();
    let resumed = world.batch.items.iter().find(|item| item.seq == 7).unwrap();
    assert_eq!((resumed.position, resumed.rows.len()), (32, tokens - 32));
}

#[test]
fn tenants_share_equally_whatever_their_requests_and_priorities() {
    let mut world = World::new(512, 0);
    add(&mut world, 0..100, |id| Flow { priority: -5, ..flow(1, id) }, 4, 30);
    world.step();
    add(&mut world, 100..200, |_| flow(2, 0), 4, 30);
    (0..4).for_each(|_| drop(world.step()));
    for _ in 0..100 {
        world.step();
        let first = world.batch.items.iter().filter(|item| item.seq < 100).count();
        assert_eq!((first, world.batch.items.len()), (4, 8));
    }
    assert_eq!(world.scheduler.stats().counters.preemptions, 4);
}

#[test]
fn tenants_and_requests_take_turns_at_a_single_place() {
    let mut world = with_one_place();
    add(&mut world, 10..13, |_| flow(1, 1), 4, 2);
    add(&mut world, 20..22, |_| flow(1, 2), 4, 2);
    add(&mut world, 30..33, |_| flow(2, 3), 4, 2);
    assert_eq!(completion_order(&mut world, 8), [10, 30, 20, 31, 11, 32, 21, 12]);
    assert_eq!(world.scheduler.stats().counters.preemptions, 0);
}

#[test]
fn lower_priority_values_run_first_and_displace_higher_ones() {
    let mut world = with_one_place();
    add(&mut world, 0..1, own, 4, 5);
    world.step();
    let priority = |id: SeqId| [0, 3, 0, -1, i64::MIN, -1][id as usize];
    add(&mut world, 1..6, |id| Flow { priority: priority(id), ..own(id) }, 4, 5);
    assert_eq!(completion_order(&mut world, 6), [4, 3, 5, 0, 2, 1]);
    assert_eq!(world.scheduler.stats().counters.preemptions, 1);
}

#[test]
fn a_chat_passes_a_large_request_that_waits_for_memory() {
    let mut world = World::new(16, 0);
    add(&mut world, 0..10, |_| flow(0, 1), 130, 10);
    (0..4).for_each(|_| drop(world.step()));
    assert_eq!(world.scheduler.stats().waiting, 9);
    add_chat(&mut world, flow(0, 2), 10);
    assert_eq!(run_chat(&mut world), (1, 0));
    world.finish(10);
}

#[test]
fn a_prompt_that_needs_all_memory_is_not_starved_by_another_tenant() {
    let mut world = World::new(16, 0);
    add(&mut world, 0..200, |id| flow(1, id), 20, 5);
    world.step();
    add_chat(&mut world, flow(2, 0), 250);
    let (_, others) = run_chat(&mut world);
    assert!(others <= 8, "{others} ended first");
}

#[test]
fn a_large_request_is_not_starved_by_a_stream_of_small_ones() {
    let mut world = World::new(512, 0);
    add(&mut world, 0..20, |_| flow(0, 0), 4, 3);
    let mut done = 0;
    for step in 0..400 {
        // Keeps the queue full.
        let first = 100 + 8 * step;
        let missing = 40usize.saturating_sub(world.scheduler.stats().waiting).min(8) as u64;
        add(&mut world, first..first + missing, own, 4, 3);
        done += world.step().iter().filter(|id| **id < 20).count();
    }
    assert_eq!(done, 20);
}

#[test]
fn prefill_prefers_the_request_with_least_work_to_the_shortest_prompt() {
    let mut world = World::new(512, 0);
    add(&mut world, 0..7, |_| flow(0, 1), 128, 50);
    add_chat(&mut world, flow(0, 2), 192);
    // The oldest prompt keeps a quarter of each chunk.
    assert_eq!(run_chat(&mut world), (4, 0));
}

#[test]
fn prefill_follows_priority_within_a_tenant_and_alternates_between_tenants() {
    for (chat, steps) in [(Flow { priority: -1, ..flow(1, CHAT) }, 10), (flow(2, CHAT), 20)] {
        let mut world = World::new(512, 0);
        add(&mut world, 0..7, |id| flow(1, id), 400, 50);
        add_chat(&mut world, chat, 480);
        let (took, _) = run_chat(&mut world);
        assert!(took <= steps, "{chat:?} took {took} steps");
    }
}

#[test]
fn lack_of_memory_preempts_the_largest_share_or_the_lowest_priority() {
    let flows: [fn(SeqId) -> Flow; 3] = [|_| flow(0, 1), |id| flow(1, id), |id| Flow { priority: 1, ..flow(0, id) }];
    for others in flows {
        let mut world = World::new(6, 0);
        add(&mut world, 0..2, others, 20, 30);
        add(&mut world, CHAT..CHAT + 1, own, 20, 30);
        while world.scheduler.stats().counters.preemptions == 0 {
            world.step();
        }
        assert!(world.scheduler.get(CHAT).is_some() && world.scheduler.get(1).is_none());
        world.finish(3);
    }
}

/// The simulator puts all sequences in one flow, which must not change its results.
#[test]
fn single_requests_are_scheduled_exactly_as_one_fifo_flow() {
    for seed in 0..20 {
        let run = |flow: fn(SeqId) -> Flow| {
            let mut world = World::new(40, 20);
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut steps = Vec::new();
            for id in 0..150 {
                if id < 40 {
                    // Some prompts share a prefix.
                    let start = if rng.random_bool(0.3) { 0 } else { id as u32 };
                    let prompt: Vec<u32> = (0..rng.random_range(1..200)).map(|i| i * 31 + start * 7).collect();
                    let limit = prompt.len() + rng.random_range(2..60);
                    world.scheduler.add(NewSequence {
                        id,
                        prompt: prompt.into(),
                        limit,
                        flow: flow(id),
                        ..NewSequence::default()
                    });
                }
                world.step();
                steps.push(world.batch.items.iter().map(|item| (item.seq, item.rows.clone())).collect::<Vec<_>>());
            }
            steps
        };
        assert_eq!(run(own), run(|_| Flow::default()), "seed {seed}");
    }
}

#[test]
fn waiting_sequences_are_counted_by_tenant_and_can_be_cancelled() {
    let mut world = with_one_place();
    add(&mut world, 0..3, |_| flow(1, 1), 4, 2);
    add(&mut world, 3..4, |_| flow(2, 2), 4, 2);
    let counts = |world: &World| world.scheduler.waiting_by_tenant().collect::<BTreeMap<_, _>>();
    assert_eq!(counts(&world), BTreeMap::from([(1, 3), (2, 1)]));
    assert!(world.scheduler.remove(3).is_some() && world.scheduler.remove(1).is_some());
    assert_eq!(counts(&world), BTreeMap::from([(1, 2)]));
    world.finish(2);
}

/// The fake model checks the KV of every row, with overlapping steps, loans and losses.
#[test]
fn displaced_sequences_end_with_the_right_tokens() {
    let windows = [Windows::default(), Windows::default(), Windows { groups: 2, tokens: 32 }];
    let preemptions: u64 = (0..60).map(|seed| competing_flows(seed, windows[seed as usize % 3])).sum();
    assert!(preemptions > 100, "only {preemptions} preemptions");
}
