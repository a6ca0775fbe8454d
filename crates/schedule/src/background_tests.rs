//! Background requests beside interactive ones.

use crate::fairness::{BACKGROUND, Flow, has_share};
use crate::interface::{Event, SchedulerConfig};
use crate::lendable::{Rival, Seniority};
use crate::prompt_cost::PromptWork;
use crate::sequence::{NewSequence, SeqId};
use crate::tests::{LENDER, World};

fn add_background(world: &mut World, id: SeqId, tokens: usize, generate: usize) {
    let prompt = Vec::from_iter((0..tokens as u32).map(|at| at * 31 + id as u32 * 7)).into();
    let flow = Flow { tenant: BACKGROUND, request: id, ..Flow::default() };
    world.scheduler.add(NewSequence { id, prompt, limit: tokens + generate, flow, ..NewSequence::default() });
}

fn rows(world: &World, id: SeqId) -> usize {
    world.batch.items.iter().filter(|item| item.seq == id).map(|item| item.rows.len()).sum()
}

fn finish(world: &mut World, count: usize) -> Vec<SeqId> {
    let done = Vec::from_iter((0..5000).flat_map(|_| world.step()).take(count));
    assert_eq!(done.len(), count);
    done
}

#[test]
fn an_interactive_request_takes_the_places_and_the_memory_of_background_ones_at_once() {
    // The first background sequences fill the batch, and the second ones the pool.
    for (tokens, prompt) in [(20, 20), (200, 500)] {
        let mut world = World::new(64, 100);
        (1..=10).for_each(|id| add_background(&mut world, id, tokens, 40));
        (0..20).for_each(|_| _ = world.step());
        let generated = world.scheduler.get(1).unwrap().tokens.len();
        world.add(11, prompt, 4);
        world.step();
        assert!(rows(&world, 11) > 0 && world.batch.items.len() == 1, "{:?}", world.batch.items);
        assert!(world.scheduler.stats().counters.preemptions > 0 && generated > tokens);
        assert_eq!(finish(&mut world, 11)[0], 11);
        assert!(world.loans.is_empty() && world.failed.is_empty());
    }
}

#[test]
fn background_rows_add_a_small_share_to_interactive_decodes() {
    let config = SchedulerConfig { free_rows: 32, ..World::config() };
    let mut world = World::with(config, 512, 0);
    let step_ns = 1e7;
    let row_ns = 1e5;
    (1..=6).for_each(|id| add_background(&mut world, id, 100, 300));
    world.add(7, 10, 400);
    let mut background = 0;
    for _ in 0..400 {
        world.step();
        assert!(rows(&world, 7) > 0);
        background += world.batch.tokens.len() - rows(&world, 7);
        let prompts = world.batch.prompt_work();
        let took_ns = step_ns + row_ns * prompts.rows;
        world.scheduler.handle(Event::StepTimed {
            prompts: PromptWork { pairs: 0.0, ..prompts },
            took_ns,
            decode_ns: step_ns,
        });
    }
    let share = background as f64 * row_ns / (400.0 * step_ns);
    assert!((0.02..0.12).contains(&share), "{share}");
}

#[test]
fn a_long_background_prompt_borrows_only_from_a_quiet_lender() {
    let mut world = World::new(16, 100);
    let set_quiet = |world: &mut World, is_quiet| world.report(|it| it.market.offers[0].is_quiet = is_quiet);
    set_quiet(&mut world, false);
    add_background(&mut world, 1, 400, 50);
    (0..5).for_each(|_| _ = world.step());
    assert!(world.loans.is_empty() && world.batch.is_empty());
    set_quiet(&mut world, true);
    (0..20).for_each(|_| _ = world.step());
    assert!(!world.loans.is_empty() && rows(&world, 1) == 1);
    set_quiet(&mut world, false);
    (0..2).for_each(|_| _ = world.step());
    assert!(world.loans.values().all(|blocks| *blocks == 0) && world.batch.is_empty());
    set_quiet(&mut world, true);
    assert_eq!(finish(&mut world, 1), [1]);
}

#[test]
fn a_short_background_request_passes_a_long_one_that_waits_for_a_lender() {
    let mut world = World::new(16, 100);
    world.report(|it| it.market.offers[0].is_quiet = false);
    add_background(&mut world, 1, 400, 5);
    add_background(&mut world, 2, 20, 5);
    assert_eq!(finish(&mut world, 1), [2]);
    world.report(|it| it.market.offers[0].is_quiet = true);
    assert_eq!(finish(&mut world, 1), [1]);
}

#[test]
fn a_background_debtor_repays_when_an_interactive_request_waits_for_loans() {
    let mut world = World::new(16, 100);
    world.report(|it| it.market.offers[0].is_quiet = true);
    add_background(&mut world, 1, 400, 50);
    (0..20).for_each(|_| _ = world.step());
    assert!(world.loans.values().sum::<usize>() > 0);
    world.report(|it| it.rival = Some(Rival { instance: LENDER, seniority: Seniority::default(), wins_ties: true }));
    (0..3).for_each(|_| _ = world.step());
    assert_eq!(world.loans.values().sum::<usize>(), 0);
    world.report(|it| it.rival = None);
    assert_eq!(finish(&mut world, 1), [1]);
}

#[test]
fn a_job_that_is_larger_than_the_pool_leaves_a_conversation_in_the_cache() {
    let mut world = World::new(64, 0);
    world.add(100, 320, 2);
    finish(&mut world, 1);
    (1..=40).for_each(|id| add_background(&mut world, id, 90, 4));
    finish(&mut world, 40);
    world.add(100, 330, 2);
    world.step();
    assert_eq!(rows(&world, 100), 10);
}

#[test]
fn each_kind_of_request_has_a_queue_limit_of_its_own() {
    let waiting = [(BACKGROUND | 1, 8), (1, 7)];
    assert!(has_share(8, waiting.into_iter(), 1) && !has_share(8, waiting.into_iter(), BACKGROUND | 1));
    assert!(!has_share(7, waiting.into_iter(), 1));
}
