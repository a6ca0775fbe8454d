//! Randomized clusters under random load and faults. To reproduce a failure, call `run` with its seed.

use distkv_kv::table::Released;
use distkv_kv::tiers::CacheTier;
use rand::RngExt;

use super::network::{LEASE, NodeSpec, World, ms};
use super::{cache, context, wanted};
use crate::control::controller::{ControlStats, Input, LocalStats};
use crate::control::directory::Hint;

/// The kinds of fault that a run injects.
#[derive(Clone, Copy, PartialEq)]
enum Faults {
    None,
    Links,
    All,
}

fn act(world: &mut World, faults: Faults) {
    let node = world.rng.random_range(0..world.nodes.len());
    if !world.nodes[node].alive {
        // Restart at the same address as a new instance.
        if world.rng.random_bool(0.3) {
            let plan = world.nodes[node].plan.clone();
            if !world.nodes.iter().any(|n| n.alive && n.plan.address == plan.address) {
                world.start(plan);
            }
        }
        return;
    }
    let what = world.rng.random_range(0..100);
    match what {
        0..30 => {
            let request = world.rng.random_range(0..1000);
            let blocks = world.rng.random_range(0..30);
            let host_tiers = world.rng.random_bool(0.3);
            if !world.nodes[node].is_waiting(request) && !world.nodes[node].plan.lender {
                world.input(node, Input::Borrow { request, blocks, avoid: &[], only: None, host_tiers });
            }
        }
        30..60 => {
            let n = &world.nodes[node];
            let requests: Vec<u64> = n.loans.keys().chain(n.borrowing.keys()).chain(&n.pinning).copied().collect();
            if !requests.is_empty() {
                let request = requests[world.rng.random_range(0..requests.len())];
                world.repay(node, request);
            }
        }
        60..80 => {
            let n = world.rng.random_range(0..6);
            let node = &mut world.nodes[node];
            let Some(pool) = &node.pool else { return };
            if what < 70 {
                node.local.extend((0..n).map_while(|_| pool.cache().allocate()));
            } else {
                for block in node.local.drain(..(n as usize).min(node.local.len())) {
                    assert_eq!(pool.table().release(block), Ok(Released::Freed));
                }
            }
        }
        80..85 => {
            world.input(node, Input::LocalRow(LocalStats { running: what as u32, waiting: 1, ..LocalStats::default() }))
        }
        85..90 if faults != Faults::None => world.break_connection(),
        90..93 if faults != Faults::None => world.stall_connection(),
        93..95 if faults == Faults::All => {
            let bytes = (0..world.rng.random_range(0..40)).map(|_| world.rng.random()).collect();
            world.garble(bytes);
        }
        95..97 if faults == Faults::All => world.kill(node),
        97 if faults == Faults::All && world.cut.is_empty() => world.cut.push(node),
        98 if faults == Faults::All => world.cut.clear(),
        _ => {}
    }
}

const CONTEXTS: u32 = 3;
const CONTEXT_BLOCKS: usize = 8;

/// Caches a part of a context in a random pool, or pins a context wherever there are hints for it.
fn use_cache(world: &mut World) {
    let node = world.rng.random_range(0..world.nodes.len());
    let names = context(world.rng.random_range(0..CONTEXTS), CONTEXT_BLOCKS);
    let request = world.rng.random_range(0..1000);
    let it = &world.nodes[node];
    if !it.alive {
        return;
    }
    if world.rng.random_bool(0.5) {
        let part = &names[world.rng.random_range(0..4)..world.rng.random_range(4..=CONTEXT_BLOCKS)];
        it.control.pools().filter(|_| world.rng.random_bool(0.7)).for_each(|pool| cache(&pool, part));
    } else if !it.is_waiting(request) {
        let hints = it.control.directory().read().holders(names[0].segment);
        let creditors = hints.iter().flat_map(|hint| [hint.instance, hint.instance.host_tier()]).collect();
        world.input(node, Input::Pin { request, wanted: wanted(&names), creditors });
    }
}

/// Checks that every node's directory has the hints that follow from the pools' contents.
fn check_hints(world: &World) {
    let alive = || world.nodes.iter().filter(|node| node.alive);
    for names in (0..CONTEXTS).map(|seed| context(seed, CONTEXT_BLOCKS)) {
        for segment in names.chunk_by(|a, b| a.segment == b.segment) {
            let mut expected = Vec::new();
            for node in alive() {
                for (pool, tier) in node.control.pools().zip([CacheTier::Main, CacheTier::Host]) {
                    let blocks = segment.iter().filter(|name| pool.cache().get(&name.hash).is_some()).count() as u32;
                    expected.extend((blocks > 0).then_some(Hint { instance: node.instance, tier, blocks }));
                }
            }
            for node in alive() {
                let known = node.control.directory().read().holders(segment[0].segment);
                assert!(known.len() == expected.len() && expected.iter().all(|it| known.contains(it)), "{known:?}");
            }
        }
    }
}

fn run(seed: u64) -> World {
    let mut world = World::new(seed);
    let faults = [Faults::None, Faults::Links, Faults::All][seed as usize % 3];
    let nodes = world.rng.random_range(2..=6);
    world.max_delay = world.rng.random_range(1..=60);
    for i in 0..nodes {
        // Each node joins through node 0 and a random earlier node.
        let address = format!("node-{i}");
        let seed_node = format!("node-{}", if i == 0 { 0 } else { world.rng.random_range(0..i) });
        let mut plan = NodeSpec::new(&address, &["node-0", &seed_node], world.rng.random_range(10..60));
        plan.lender = i > 0 && world.rng.random_bool(0.3);
        plan.host_blocks = if !plan.lender && world.rng.random_bool(0.4) { 20 } else { 0 };
        plan.lend = world.rng.random_range(0.0..1.0);
        world.start(plan);
        world.run_for(ms(world.rng.clone().random_range(0..200)));
    }
    for _ in 0..150 {
        act(&mut world, faults);
        if world.rng.random_bool(0.3) {
            use_cache(&mut world);
        }
        let pause = world.rng.random_range(0..120);
        world.run_for(ms(pause));
    }
    // Stop the faults and the load, and let the cluster settle.
    world.cut.clear();
    world.run_for(ms(20_000));
    world.check_quiet();
    check_hints(&world);
    if faults == Faults::None {
        assert!(world.nodes.iter().all(|n| n.lost.is_empty()), "a loan was lost without a fault");
    }
    // After all loans are repaid, every block must be free again.
    for node in 0..world.nodes.len() {
        while world.nodes[node].alive
            && let Some((&request, _)) = world.nodes[node].loans.first_key_value()
        {
            world.repay(node, request);
        }
    }
    // If a repayment is lost, the lease expires instead.
    world.run_for(LEASE + ms(1_000));
    world.check_quiet();
    assert!(world.nodes.iter().filter(|n| n.alive).flat_map(|n| n.control.rmanagers()).all(|(_, it)| it.lent() == 0));
    world
}

#[test]
fn invariants_hold_after_every_step_of_every_seed() {
    let usual = if std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "long") { 150 } else { 24 };
    let seeds = std::env::var("DISTKV_TEST_SEEDS").map_or(usual, |n| n.parse().expect("a count"));
    let mut seen = ControlStats::default();
    let mut split = 0;
    let mut pins = 0;
    let mut host_loans = 0;
    for seed in 0..seeds {
        let Ok(world) = std::panic::catch_unwind(|| run(seed)) else {
            panic!("seed {seed} failed: see the panic above");
        };
        for stats in world.nodes.iter().map(|node| node.control.stats()) {
            seen.garbage += stats.garbage;
            seen.granted += stats.granted;
            seen.refused += stats.refused;
            seen.lapsed += stats.lapsed;
            seen.lost += stats.lost;
        }
        split += world.split;
        pins += world.pins;
        host_loans += world.host_loans;
    }
    // The random runs must have exercised every code path that this test is meant to cover.
    let counts = [seen.garbage, seen.granted, seen.refused, seen.lapsed, seen.lost, split, pins, host_loans];
    assert!(counts.iter().all(|count| *count > seeds / 5), "{counts:?}");
}

#[test]
fn the_same_seed_gives_the_same_log() {
    for seed in [1, 2, 3] {
        let first = run(seed).log;
        let second = run(seed).log;
        assert!(first.len() > 10_000, "the log is too short to be a meaningful comparison");
        assert!(first == second, "seed {seed} is not deterministic");
    }
    assert!(run(4).log != run(5).log);
}
