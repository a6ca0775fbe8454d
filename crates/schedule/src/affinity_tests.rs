//! Conversations that compete for a pool which cannot hold them all.

use std::ops::Range;
use std::time::Duration;

use distkv_kv::tiers::Tiers;

use super::fairness::Flow;
use super::locate::{Locations, Locator, Query};
use super::scheduler::Scheduler;
use super::sequence::{NewSequence, SeqId};
use super::tests::World;

const STEP: Duration = Duration::from_millis(10);

/// Predicts 1 ms per token, so a new prompt of 300 tokens has a patience of 2.4 s.
struct Timed;

impl Locator for Timed {
    fn locate(&mut self, _: &Query<'_>) -> Locations {
        Locations::default()
    }

    fn prefill_time(&self, tokens: Range<usize>) -> Duration {
        Duration::from_millis(tokens.len() as u64)
    }
}

/// The pool holds two contexts of 300 tokens, and not three.
fn world() -> World {
    let mut world = World::new(52, 0);
    world.scheduler = Scheduler::new(World::config(), Tiers::single(world.pool.clone()), b"test", Box::new(Timed));
    world
}

/// Request `id` is a turn of conversation `id % 10`.
fn add(world: &mut World, id: SeqId, output: usize, flow: Flow) {
    let prompt = (0..300).map(|at| at * 10 + id as u32 % 10).collect();
    let flow = Flow { request: id, arrived_us: world.now.as_micros() as u64, ..flow };
    world.scheduler.add(NewSequence { id, prompt, limit: 300 + output, flow, ..NewSequence::default() });
}

fn step(world: &mut World) -> Vec<SeqId> {
    world.now += STEP;
    world.step()
}

/// Conversations 1 and 2 send turn after turn, each one step after the previous one has ended. Returns how long a
/// request of conversation 3 waits for admission.
fn wait_of_a_third(flow: Flow) -> Duration {
    let mut world = world();
    add(&mut world, 1, 21, Flow::default());
    add(&mut world, 2, 21, Flow::default());
    step(&mut world);
    add(&mut world, 3, 21, flow);
    let mut ended = Vec::new();
    while world.scheduler.get(3).is_none() {
        let previous = std::mem::replace(&mut ended, step(&mut world));
        previous.into_iter().for_each(|id| add(&mut world, id + 10, 21, Flow::default()));
        assert!(world.now < Duration::from_secs(60), "the request starves");
    }
    world.now
}

#[test]
fn resident_conversations_keep_their_memory_until_a_waiting_request_has_run_out_of_patience() {
    let waited = wait_of_a_third(Flow::default());
    assert!((2400..3000).contains(&waited.as_millis()), "{waited:?}");
}

#[test]
fn another_tenant_or_a_more_urgent_request_is_not_held_back() {
    for flow in [Flow { tenant: 1, ..Flow::default() }, Flow { priority: -1, ..Flow::default() }] {
        assert!(wait_of_a_third(flow) < 30 * STEP, "{flow:?}");
    }
}

/// The steps from the end of request `id` to the admission of the next conversation, which waits for its memory.
fn steps_retained(world: &mut World, id: SeqId) -> usize {
    let prompt = (0..300).map(|at| at * 1000 + 5000 + id as u32).collect();
    let flow = Flow { arrived_us: world.now.as_micros() as u64, ..Flow::default() };
    world.scheduler.add(NewSequence { id: id + 1, prompt, limit: 302, flow, ..NewSequence::default() });
    while !step(world).contains(&id) {}
    (1..).find(|_| step(world).is_empty() && world.scheduler.get(id + 1).is_some()).unwrap() - 1
}

#[test]
fn a_context_is_retained_no_longer_than_recomputing_it_takes_and_never_on_an_idle_instance() {
    let mut busy = world();
    add(&mut busy, 1, 100, Flow::default());
    add(&mut busy, 2, 2, Flow::default());
    assert!((29..=31).contains(&steps_retained(&mut busy, 2)));
    let mut idle = World::new(30, 0);
    idle.scheduler = Scheduler::new(World::config(), Tiers::single(idle.pool.clone()), b"test", Box::new(Timed));
    add(&mut idle, 2, 2, Flow::default());
    assert_eq!(steps_retained(&mut idle, 2), 0);
}

#[test]
fn retention_stops_if_no_turns_follow() {
    let mut world = world();
    for id in 1..=8 {
        add(&mut world, id, 2, Flow::default());
        (0..50).for_each(|_| drop(step(&mut world)));
    }
    add(&mut world, 9, 100, Flow::default());
    add(&mut world, 10, 2, Flow::default());
    assert_eq!(steps_retained(&mut world, 10), 0);
}
