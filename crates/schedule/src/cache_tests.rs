//! The scheduler's use of the prefix cache: holes, loads, pins, salts and sharing between requests in flight.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use distkv_kv::groups::{LocalGroups, Windows};
use distkv_kv::name::{BlockHash, BlockName, Chain, Salt};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::State;
use distkv_kv::tiers::{Load, Loaded, Source, Tiers};

use super::interface::{Action, Event, Mode};
use super::locate::{Locations, Locator, Query};
use super::scheduler::Scheduler;
use super::sequence::NewSequence;
use super::tests::{LENDER, OwnTiers, World};
use super::waits::{STUCK_AFTER, Wait, Watchdog};

const PEERS: [Source; 2] = [Source::Peer(InstanceId(1)), Source::Peer(InstanceId(2))];

/// Claims that both peers have everything.
struct Optimist;

impl Locator for Optimist {
    fn locate(&mut self, query: &Query<'_>) -> Locations {
        let all = || std::iter::once(0..query.names.len()).collect();
        Locations { pin: Vec::new(), load: PEERS.into_iter().map(|peer| (peer, all())).collect() }
    }
}

fn world_with_peers(blocks: u32) -> World {
    let mut world = World::new(blocks, 0);
    world.scheduler =
        Scheduler::new(World::config(), Tiers::single(Arc::clone(&world.pool)), b"test", Box::new(Optimist));
    world
}

fn prompt(len: u32) -> Vec<u32> {
    (0..len).collect()
}

fn names(tokens: &[u32]) -> Vec<BlockName> {
    let mut chain = Chain::new(BlockHash::root(b"test", Salt::NONE), 16);
    chain.extend(tokens);
    chain.names().to_vec()
}

/// Runs until the scheduler is idle, and returns the number of prefill rows.
fn prefill_rows(world: &mut World) -> usize {
    let mut rows = 0;
    while world.scheduler.stats().running + world.scheduler.stats().waiting > 0 {
        world.step();
        rows += world.batch.tokens.len() - world.batch.decoding as usize;
    }
    rows
}

fn reply(world: &mut World, found: impl Fn(usize) -> bool) -> Load {
    world.step();
    let load = world.loads.pop().expect("a load was requested");
    let found = (0..load.blocks.len()).map(found).collect();
    world.scheduler.handle(Event::Loaded(Duration::ZERO, Loaded { ticket: load.ticket, found }));
    load
}

#[test]
fn simultaneous_requests_compute_and_store_a_common_prefix_once() {
    // The pool could not hold two copies.
    let mut world = World::new(40, 0);
    (1..=4).for_each(|id| world.add_tokens(id, prompt(405), 8));
    world.step();
    assert_eq!((world.scheduler.stats().running, world.scheduler.stats().waiting), (4, 0));
    assert_eq!(64 + prefill_rows(&mut world), 405 + 3 * 5);
    assert_eq!(world.scheduler.stats().counters.cached_tokens, 3 * 400);
}

#[test]
fn choices_share_their_references_until_the_last_one_ends() {
    let mut world = World::new(40, 0);
    world.add_tokens(1, prompt(405), 1);
    prefill_rows(&mut world);
    let first = world.pool.cache().get(&names(&prompt(16))[0].hash).unwrap();
    let state = |world: &World| world.pool.table().entry(first.index).unwrap().state;
    (2..=4).for_each(|id| world.add_tokens(id, prompt(405), 8));
    world.step();
    for id in 2..=4 {
        assert_eq!(state(&world), State::Held { refs: 1, named: true });
        world.scheduler.remove(id).unwrap();
    }
    assert_eq!(state(&world), State::Cached);
}

#[test]
fn the_hits_of_a_running_request_are_no_hits_once_the_cache_is_cleared() {
    let mut world = World::new(64, 0);
    world.add_tokens(1, prompt(405), 1);
    prefill_rows(&mut world);
    world.add_tokens(2, prompt(405), 8);
    world.step();
    world.pool.cache().clear();
    world.add_tokens(3, prompt(405), 1);
    assert_eq!(prefill_rows(&mut world), 405);
}

#[test]
fn a_follower_takes_over_when_its_leader_is_cancelled() {
    let mut world = World::new(64, 0);
    (1..=3).for_each(|id| world.add_tokens(id, prompt(405), 2));
    world.step();
    world.scheduler.remove(1).unwrap();
    assert_eq!(prefill_rows(&mut world), 405 - 64 + 5);
}

#[test]
fn a_short_common_prefix_is_not_worth_waiting_for() {
    let mut world = World::new(128, 0);
    world.add_tokens(1, prompt(400), 2);
    world.add_tokens(2, prompt(32).into_iter().chain(1000..1300).collect(), 2);
    world.step();
    assert_eq!(world.scheduler.admitted().len(), 2);
}

#[test]
fn different_salts_share_nothing() {
    let mut world = World::new(128, 0);
    for (id, salt) in [(1, "north"), (2, "north"), (3, "south")] {
        let salt = Salt::NONE.with(salt.as_bytes());
        world.scheduler.add(NewSequence { id, prompt: prompt(101).into(), limit: 103, salt, ..NewSequence::default() });
    }
    assert_eq!(prefill_rows(&mut world), 101 + 5 + 101);
}

#[test]
fn generated_tokens_are_cached_too() {
    let mut world = World::new(64, 0);
    world.add_tokens(1, prompt(40), 60);
    (0..55).for_each(|_| drop(world.step()));
    let next_turn = world.scheduler.remove(1).unwrap().tokens;
    world.add_tokens(2, next_turn.to_vec(), 2);
    assert_eq!((next_turn.len(), prefill_rows(&mut world)), (95, 95 - 80));
}

#[test]
fn each_source_is_asked_for_what_is_still_missing_and_holes_are_recomputed() {
    let mut world = world_with_peers(64);
    world.add_tokens(1, prompt(165), 2);
    let first = reply(&mut world, |index| [0, 1, 5, 6].contains(&index));
    assert_eq!((first.source, first.blocks.len()), (PEERS[0], 10));
    let second = reply(&mut world, |index| index == 0);
    let all = names(&prompt(165));
    assert!(second.blocks.iter().map(|(name, _)| *name).eq([2, 3, 4, 7, 8, 9].map(|index| all[index])));
    assert_eq!(prefill_rows(&mut world), 165 - 5 * 16);
    let counters = world.scheduler.stats().counters;
    assert_eq!((counters.cached_tokens, counters.cache.peer.tokens, counters.recomputed_tokens), (80, 80, 0));
    assert!(all.iter().all(|name| world.pool.cache().get(&name.hash).is_some()));
    world.finish(0);
}

#[test]
fn a_load_keeps_its_blocks_after_its_sequence_is_cancelled() {
    let mut world = world_with_peers(16);
    world.add_tokens(1, prompt(165), 2);
    world.step();
    world.scheduler.remove(1).unwrap();
    assert_eq!(world.pool.table().counts().used, 10, "the transfer may still write to them");
    reply(&mut world, |index| index < 4);
    let counts = world.pool.table().counts();
    assert_eq!((counts.used, counts.cached), (0, 4));
}

#[test]
fn a_load_waits_for_write_back_before_it_evicts() {
    let mut world = world_with_peers(16);
    for name in names(&(1000..1256).collect::<Vec<_>>()) {
        let mut cache = world.pool.cache();
        let block = cache.allocate().unwrap();
        cache.insert(name, block);
        cache.release(block);
        cache.set_writes_back(true);
    }
    world.add_tokens(1, prompt(165), 2);
    world.step();
    assert!(world.loads.is_empty() && world.scheduler.needs_polling());
    assert_eq!(world.pool.cache().demand(), 11);
    assert_eq!(world.pool.cache().evicted(), 0);
    // Write-back is slow, but makes progress.
    let written: Vec<_> = world.pool.cache().dirty().take(10).collect();
    for (_, block) in written {
        assert!(world.loads.is_empty());
        world.now += Duration::from_millis(900);
        world.pool.cache().mark_clean(block);
        world.step();
    }
    assert_eq!(world.loads.len(), 1);
}

#[test]
fn the_host_tier_first_evicts_what_the_main_pool_has_loaded() {
    let mut world = World::new(16, 0);
    let host = Arc::new(KvPool::new(*world.pool.shape(), 16).unwrap());
    let other = names(&(1000..1096).collect::<Vec<_>>());
    let loaded = names(&prompt(160));
    for &name in other.iter().chain(&loaded) {
        let mut cache = host.cache();
        let block = cache.allocate().unwrap();
        cache.insert(name, block);
        cache.release(block);
    }
    let tiers = Tiers { host: Some(host.clone()), ..Tiers::single(world.pool.clone()) };
    world.scheduler = Scheduler::new(World::config(), tiers, b"test", Box::new(OwnTiers));
    world.add_tokens(1, prompt(165), 5);
    reply(&mut world, |_| true);
    assert_eq!(host.cache().spare(), 0, "an overlapped load still reads them");
    world.step();
    assert!(host.cache().dirty().map(|(name, _)| name).eq(other));
}

#[test]
fn a_checkpoint_is_loaded_first_so_that_a_step_can_overlap_with_the_rest() {
    let windows = Windows { groups: 1, tokens: 32 };
    for (groups, checkpoint) in [(LocalGroups::State(1), 7..8), (LocalGroups::Windows(windows), 6..8)] {
        let mut world = World::new(32, 0);
        let names = names(&prompt(160));
        let host = Arc::new(KvPool::new(*world.pool.shape(), 16).unwrap());
        let checkpoint: Vec<_> = names[checkpoint].iter().map(|name| name.in_group(1)).collect();
        for &name in names.iter().chain(&checkpoint) {
            let mut cache = host.cache();
            let block = cache.allocate().unwrap();
            cache.insert(name, block);
            cache.release(block);
        }
        let tiers = Tiers { host: Some(host), ..Tiers::single(world.pool.clone()) };
        let mode = Mode { local_groups: groups, ..Mode::default() };
        world.scheduler = Scheduler::new(World::config(), tiers, b"test", Box::new(OwnTiers)).with_mode(mode);
        world.add_tokens(1, prompt(200), 5);
        for (expected, may_overlap) in [(&checkpoint[..], false), (&names[..8], true)] {
            world.step();
            let Load { ticket, blocks, .. } = world.loads.pop().expect("a load has started");
            assert!(blocks.iter().map(|(name, _)| name).eq(expected), "{groups:?}");
            assert_eq!(world.scheduler.may_overlap(ticket), may_overlap);
            world.scheduler.handle(Event::Loaded(world.now, Loaded { ticket, found: vec![true; blocks.len()] }));
        }
        world.step();
        assert_eq!((world.batch.items[0].position, world.loads.len()), (128, 0));
        world.finish(1);
    }
}

#[test]
fn the_turns_of_a_conversation_longer_than_the_pool_compute_only_what_is_new() {
    let mut world = World::new(16, 400);
    for (id, len) in (1..).zip((1000..2000).step_by(70)) {
        world.add_tokens(id, prompt(len), 2);
        let rows = prefill_rows(&mut world);
        assert!(id == 1 || rows <= 70 + 3 * 16, "turn {id} computed {rows} tokens");
    }
    assert!(world.scheduler.stats().counters.cache.pinned.tokens > 10_000);
    world.finish(0);
}

#[test]
fn a_pinned_block_that_is_lost_before_the_first_step_is_no_hit() {
    let mut world = World::new(16, 400);
    world.add_tokens(1, prompt(1000), 2);
    prefill_rows(&mut world);
    world.add_tokens(2, prompt(1010), 2);
    world.step();
    assert!(world.scheduler.get(2).is_some_and(|s| s.blocks.full.remote() > 40));
    world.scheduler.handle(Event::Lost(LENDER, None));
    assert!(world.scheduler.memory.actions.iter().any(|action| matches!(action, Action::Repay { .. })));
    assert!(prefill_rows(&mut world) > 700);
    let counters = world.scheduler.stats().counters;
    assert_eq!((counters.cache.pinned.tokens, counters.recomputed_tokens), (0, 0));
}

#[test]
fn a_pending_pin_holds_no_blocks_that_are_promised_to_a_running_sequence() {
    struct Pinner;
    impl Locator for Pinner {
        fn locate(&mut self, query: &Query<'_>) -> Locations {
            let pin = Vec::from_iter(query.tiers.iter().any(Option::is_some).then_some(LENDER));
            Locations { pin, load: Vec::new() }
        }
    }
    let mut world = World::new(16, 0);
    world.scheduler = Scheduler::new(World::config(), Tiers::single(world.pool.clone()), b"test", Box::new(Pinner));
    world.add_tokens(1, prompt(130), 2);
    prefill_rows(&mut world);
    world.report(|report| (report.free, report.cap) = (400, 400));
    world.add(2, 250, 2);
    world.add_tokens(3, prompt(1000), 2);
    world.scheduler.poll_batch(world.now, &mut world.batch);
    let promised = world.scheduler.stats().promised;
    assert!(promised > 8 && world.pool.obtainable() >= promised, "{:?}", world.pool.table().counts());
}

/// Serves loads until a step is scheduled or creditors have `until_remote` blocks. Returns the number loaded.
fn serve_loads(world: &mut World, until_remote: usize) -> usize {
    let mut blocks = 0;
    for _ in 0..1000 {
        world.step();
        for load in std::mem::take(&mut world.loads) {
            blocks += load.blocks.len();
            let found = vec![true; load.blocks.len()];
            world.scheduler.handle(Event::Loaded(Duration::ZERO, Loaded { ticket: load.ticket, found }));
        }
        if !world.batch.is_empty() || world.scheduler.admitted().iter().any(|s| s.blocks.full.remote() >= until_remote)
        {
            break;
        }
    }
    blocks
}

fn borrowing_world_with_peers(blocks: u32) -> World {
    let mut world = world_with_peers(blocks);
    world.lendable = 400;
    world.report(|report| (report.free, report.cap) = (400, 400));
    world
}

#[test]
fn cached_blocks_that_do_not_fit_pass_through_the_pool_to_creditors() {
    // The smaller pool holds only a chunk.
    for blocks in [16, 4] {
        let mut world = borrowing_world_with_peers(blocks);
        world.add_tokens(1, prompt(1000), 2);
        assert_eq!(serve_loads(&mut world, usize::MAX), 62);
        assert_eq!((world.batch.tokens.len(), world.scheduler.stats().counters.cached_tokens), (8, 992));
        world.finish(1);
    }
}

#[test]
fn a_load_that_alternates_with_spills_for_minutes_is_not_stuck() {
    let mut world = borrowing_world_with_peers(4);
    let mut watchdog = Watchdog::default();
    world.add_tokens(1, prompt(6000), 2);
    let mut waited_for_write_back = Duration::ZERO;
    while world.scheduler.stats().steps == 0 {
        world.step();
        let Some(load) = world.loads.pop() else { continue };
        world
            .scheduler
            .handle(Event::Loaded(world.now, Loaded { ticket: load.ticket, found: vec![true; load.blocks.len()] }));
        world.now += Duration::from_secs(1);
        for waiter in watchdog.poll(world.now, &world.scheduler).unwrap() {
            assert!(!waiter.is_stuck, "{waiter:?}");
            waited_for_write_back += Duration::from_secs((waiter.wait == Wait::WriteBack).into());
        }
    }
    assert!(waited_for_write_back > STUCK_AFTER, "{waited_for_write_back:?}");
}

#[test]
fn a_loaded_block_that_is_lost_before_the_first_step_is_no_hit() {
    let mut world = borrowing_world_with_peers(16);
    world.add_tokens(1, prompt(1000), 2);
    let before = serve_loads(&mut world, 20);
    let lost = world.scheduler.get(1).unwrap().blocks.full.remote();
    world.scheduler.handle(Event::Lost(LENDER, None));
    let after = serve_loads(&mut world, usize::MAX);
    assert!(lost >= 20);
    assert_eq!(world.scheduler.stats().counters.cache.peer.tokens, 16 * (before + after - lost) as u64);
    world.finish(1);
}

#[test]
fn an_oversized_prompt_waits_for_running_sequences_before_it_borrows_from_a_host_tier() {
    let mut world = World::new(16, 100);
    world.report(|report| (report.free, report.host_free, report.host_cap) = (0, 100, 100));
    world.add(1, 100, 10);
    world.add(2, 1000, 2);
    while !world.step().contains(&1) {
        assert_eq!(world.scheduler.stats().borrowed, 0);
    }
    world.finish(1);
    assert!(world.failed.is_empty());
}

#[test]
fn a_prompt_that_main_pools_can_hold_waits_for_them_instead_of_using_a_host_tier() {
    let mut world = World::new(16, 200);
    world.report(|report| (report.free, report.host_free, report.host_cap) = (0, 100, 100));
    world.add(1, 1000, 2);
    (0..10).for_each(|_| assert!(world.step().is_empty() && world.scheduler.stats().borrowed == 0));
    world.report(|report| report.free = 100);
    world.finish(1);
    assert!(world.failed.is_empty());
}

#[test]
fn a_long_prefill_is_announced_until_it_is_nearly_done_or_cancelled() {
    /// Records the length of each announced prefill.
    struct Listener(Sender<Vec<usize>>);
    impl Locator for Listener {
        fn locate(&mut self, _: &Query<'_>) -> Locations {
            Locations::default()
        }
        fn announce(&mut self, prefills: &[&[BlockName]]) {
            self.0.send(prefills.iter().map(|names| names.len()).collect()).unwrap();
        }
    }
    let mut world = World::new(200, 0);
    let (sender, announced) = channel();
    let tiers = Tiers::single(Arc::clone(&world.pool));
    world.scheduler = Scheduler::new(World::config(), tiers, b"test", Box::new(Listener(sender)));
    [(1, 100), (2, 1000), (3, 800)].into_iter().for_each(|(id, tokens)| world.add(id, tokens, 2));
    world.step();
    world.scheduler.remove(3).unwrap();
    world.finish(2);
    assert_eq!(announced.try_iter().collect::<Vec<_>>(), [vec![62, 50], vec![62], vec![]]);
}
