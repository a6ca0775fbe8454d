//! Tests that a feature which something else turns off is reported, and only then.

use distkv_kv::groups::LocalGroups;

use super::exclusions::{self, Exclusion};
use super::interface::{Mode, SchedulerConfig, SharePrompts};
use super::sequence::NewSequence;
use super::tests::World;

/// An instance that would have helpers for prompts of 500 tokens and more.
fn world(blocks: u32, replicas: usize) -> World {
    World::with(SchedulerConfig { share_prompts: SharePrompts::From(500), replicas, ..World::config() }, blocks, 400)
}

fn noted(world: &World) -> Vec<Exclusion> {
    world.scheduler.memory.exclusions.0.iter().copied().collect()
}

#[test]
fn an_instance_that_cannot_have_helpers_says_why_at_its_first_long_prompt() {
    let plain = Mode::default();
    for (mode, expected) in [
        (plain, None),
        (Mode { local_groups: LocalGroups::State(2), ..plain }, None),
        (Mode { batch_invariant: true, ..plain }, Some(exclusions::HELPERS_BATCH_INVARIANT)),
        (Mode { local_only: true, ..plain }, Some(exclusions::HELPERS_STAGES)),
    ] {
        let mut world = world(200, 1);
        world.scheduler = world.scheduler.with_mode(mode);
        world.add(1, 100, 2);
        world.finish(1);
        assert_eq!(noted(&world), [], "a short prompt has no helpers anyway");
        world.add(2, 1000, 2);
        world.finish(1);
        assert_eq!(noted(&world), Vec::from_iter(expected));
    }
}

#[test]
fn prompt_logprobs_rule_out_the_prefix_cache_and_with_few_rows_of_logits_also_helpers() {
    let config = SchedulerConfig { share_prompts: SharePrompts::From(500), ..World::config() }.sized(64, 2);
    let mut world = World::with(config, 200, 400);
    let prompt = (0..1000).collect();
    world.scheduler.add(NewSequence { id: 1, prompt, limit: 1002, prompt_logprobs: Some(0), ..NewSequence::default() });
    world.step();
    assert_eq!(noted(&world), [exclusions::HELPERS_PROMPT_LOGITS, exclusions::CACHE_PROMPT_LOGITS]);
}

#[test]
fn borrowed_kv_rules_out_helpers() {
    let mut world = world(16, 2);
    world.add_tokens(1, (0..1000).collect(), 2);
    world.finish(1);
    assert_eq!(noted(&world), [exclusions::HELPERS_BORROWED]);
    world.add_tokens(2, (0..1010).collect(), 2);
    world.finish(1);
    assert_eq!(noted(&world), [exclusions::HELPERS_BORROWED], "pinned blocks get replicas");
}
