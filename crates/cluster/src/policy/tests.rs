//! Tests of the cost model and of routing, on H200s with an 8B model.

use std::ops::Range;
use std::time::Duration;

use distkv_kv::heads::AttentionShape;
use distkv_kv::name::{BlockHash, BlockName, Chain, Salt, Segment};
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_kv::tiers::{CacheTier, Source};
use proptest::collection::vec;
use proptest::prelude::*;

use super::locator::ClusterLocator;
use super::routing::{Candidate, Hints, Load, Prompt, Route, RouteRequest, Router, Stay};
use crate::control::cost::{Prices, Sizes};
use crate::control::directory::{Directory, Hint};
use crate::control::ledger::Ledger;
use crate::control::message::{Role, Service};
use crate::control::perf::PerfModel;
use crate::control::residency_row::ModelId;
use crate::control::row::{Backlog, LinkRow, Profile, Row, Stamp, Tier, TierRow};
use distkv_schedule::locate::{HalfWork, Locations, Locator, Query};

const HEADS: AttentionShape = AttentionShape { heads: 32, kv_heads: 8, head_dim: 128, scale: 1.0, latent: None };
const SHAPE: KvShape = KvShape { layers: 32, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
const POOL: u32 = 50_000;
/// 98,304 tokens, which end with a segment.
const LONG: usize = 6144;
const OWN: InstanceId = InstanceId(0);

/// The names of `blocks` blocks, of which the first `common` are the same for every `variant`.
fn prompt(blocks: usize, common: usize, variant: u32) -> Vec<BlockName> {
    let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 1);
    chain.extend(&(0..blocks).map(|i| if i < common { 0 } else { 1 + variant }).collect::<Vec<_>>());
    chain.names().to_vec()
}

pub(crate) fn row(instance: u64) -> Row {
    let address = || vec![format!("10.0.0.{instance}:1")];
    Row {
        is_unloading: false,
        index_span: None,
        residency: None,
        seat: None,
        seat_of: None,
        listing: None,
        instance: InstanceId(instance),
        stamp: Stamp::default(),
        profile: Profile {
            role: Role::Engine,
            model: Some([1; 32]),
            host: 0,
            location: Default::default(),
            rank: 0,
            layout: Default::default(),
            control: address(),
            creditor: address(),
            cache: address(),
            http: String::new(),
            peers: address().pop(),
            updates: None,
        },
        service: Service::Serving,
        shape: Some(SHAPE),
        others: Default::default(),
        tiers: vec![TierRow { tier: Tier::Device, total: POOL, free: POOL, cached: 0, lent: 0, lend_cap: POOL }],
        debts: Vec::new(),
        borrowed: 0,
        running: 0,
        waiting: 0,
        claim: None,
        tokens_s: 0,
        perf: None,
        links: Vec::new(),
        host_tier: None,
        backlog: Backlog::default(),
        cleared_at: 0,
        clear_proof: None,
        updates: None,
    }
}

/// A cluster as instance 0 sees it.
struct Cluster {
    ledger: Ledger,
    hints: Vec<(Segment, Hint)>,
    /// Prompts that instances are prefilling.
    prefills: Vec<(InstanceId, Vec<BlockName>)>,
    locator: ClusterLocator,
    router: Router,
    now: Duration,
}

impl Cluster {
    fn new(instances: u64) -> Self {
        let mut ledger = Ledger::default();
        (0..instances).for_each(|instance| assert!(ledger.merge(row(instance))));
        let sizes = Sizes::of(&SHAPE, &HEADS);
        let locator = ClusterLocator::new(OWN, Directory::new(OWN), sizes, None);
        Self {
            ledger,
            hints: Vec::new(),
            prefills: Vec::new(),
            locator,
            router: Router::new(OWN.node()),
            now: Duration::ZERO,
        }
    }

    fn row(&mut self, instance: u64) -> &mut Row {
        self.ledger.correct(InstanceId(instance), Duration::MAX).unwrap()
    }

    fn cache(&mut self, instance: u64, tier: CacheTier, names: &[BlockName]) {
        for run in names.chunk_by(|a, b| a.segment == b.segment) {
            self.hints.push((run[0].segment, Hint { instance: InstanceId(instance), tier, blocks: run.len() as u32 }));
        }
        if tier == CacheTier::Main {
            self.row(instance).tiers[0].cached += names.len() as u32;
        }
    }

    /// Gives an instance `running` requests of `blocks` blocks each, and `waiting` more.
    fn load(&mut self, instance: u64, running: u32, blocks: u32, waiting: u32) {
        let row = self.row(instance);
        row.running = running;
        row.waiting = waiting;
        row.backlog.keys = u64::from(running * blocks) * 16;
        row.tiers[0].free = POOL.saturating_sub(running * blocks);
    }

    fn locate(&mut self, names: &[BlockName], tiers: &[(Range<usize>, CacheTier)], fits: bool) -> Locations {
        let tier = |index| tiers.iter().find(|(range, _)| range.contains(&index)).map(|(_, tier)| *tier);
        let tiers: Vec<_> = (0..names.len()).map(tier).collect();
        let prompt_tokens = names.len() * 16 + 10;
        let query = Query { names, tiers: &tiers, prompt_tokens, max_output_tokens: 1000, fits, may_pin: true };
        self.locator.locate_in(&self.ledger, holders(&self.hints), &query)
    }

    /// The index of a candidate is the number of its instance.
    fn candidates(&self) -> Vec<Candidate> {
        let candidate = |row: &Row| Candidate {
            node: row.node(),
            model: ModelId([0; 6]),
            instance: Some((row.instance, Load::of(row))),
            is_current: row.instance == OWN,
            turn: None,
            shares_names: true,
            overdue: Duration::ZERO,
        };
        self.ledger.rows().map(candidate).collect()
    }

    /// True if a request that waits at the last instance moves.
    fn moves(&mut self, names: &[BlockName], overdue: Duration) -> bool {
        let mut candidates = self.candidates();
        let ticket = self.router.route_without_choice().ticket;
        candidates.last_mut().unwrap().overdue = overdue;
        let hints = Hints { holders: &holders(&self.hints), prefills: &|_, _| None };
        let stay = Stay { ticket, credit: 0.0, moves: 0 };
        self.router.better_than_staying_in(&self.ledger, hints, self.now, &demand(names), &candidates, stay).is_some()
    }

    fn route(&mut self, names: &[BlockName]) -> Route {
        let demand = demand(names);
        let candidates = self.candidates();
        let prefills = |instance, segment| {
            let (_, names) = self.prefills.iter().find(|(at, _)| *at == instance)?;
            Some(names.iter().filter(|name| name.segment == segment).count() as u32).filter(|blocks| *blocks > 0)
        };
        let hints = Hints { holders: &holders(&self.hints), prefills: &prefills };
        self.router.route_in(&self.ledger, hints, self.now, &demand, &candidates, None)
    }

    /// Routes a request, which stays in the router's memory.
    fn place(&mut self, names: &[BlockName]) -> u64 {
        self.route(names).candidate as u64
    }

    /// Where a request would run.
    fn ask(&mut self, names: &[BlockName]) -> u64 {
        let route = self.route(names);
        self.router.forget(route.ticket);
        route.candidate as u64
    }
}

fn demand(names: &[BlockName]) -> RouteRequest<'_> {
    let prompt = Prompt { names, tokens: names.len() * 16 + 10, sizes: Sizes::of(&SHAPE, &HEADS) };
    RouteRequest { prompt, generated: 0, max_tokens: 1000, left: &[], is_background: false }
}

fn holders(hints: &[(Segment, Hint)]) -> impl Fn(Segment) -> Vec<Hint> {
    move |wanted| hints.iter().filter(|(segment, _)| *segment == wanted).map(|(_, hint)| *hint).collect()
}

fn peer(instance: u64) -> Source {
    Source::Peer(InstanceId(instance))
}

fn from(source: Source, blocks: Range<usize>) -> (Source, Vec<Range<usize>>) {
    (source, vec![blocks])
}

#[test]
fn a_context_that_fits_is_copied_from_the_nearest_tier() {
    let mut cluster = Cluster::new(2);
    let names = prompt(LONG, 0, 0);
    cluster.cache(1, CacheTier::Main, &names[..5120]);
    let found = cluster.locate(&names, &[(0..100, CacheTier::Main), (100..1000, CacheTier::Host)], true);
    assert_eq!(
        found,
        Locations { pin: Vec::new(), load: vec![from(Source::Host, 100..1000), from(peer(1), 1000..5120)] }
    );
}

#[test]
fn a_context_that_does_not_fit_is_pinned_at_all_stripes_and_at_the_own_host_tier_last() {
    let mut cluster = Cluster::new(4);
    let names = prompt(LONG, 0, 0);
    (0..4).for_each(|instance| cluster.row(instance).tiers[0].lend_cap = 0);
    cluster.row(0).tiers[0].total = 1000;
    cluster.cache(1, CacheTier::Host, &names[..4200]);
    cluster.cache(2, CacheTier::Main, &names[4200..4300]);
    cluster.cache(3, CacheTier::Disk, &names);
    let own = [(4300..LONG, CacheTier::Host)];
    assert_eq!(cluster.locate(&names, &own, false).pin, [InstanceId(2), InstanceId(1).host_tier(), OWN.host_tier()]);
    // Attention on CPUs is slower than starting over if a GPU has capacity.
    cluster.row(3).tiers[0].lend_cap = POOL;
    assert_eq!(cluster.locate(&names, &own, false).pin, [InstanceId(2)]);
}

#[test]
fn a_gpu_waits_for_memory_rather_than_attending_on_cpus() {
    let mut cluster = Cluster::new(1);
    let names = prompt(LONG, 0, 0);
    let found = cluster.locate(&names, &[(0..LONG, CacheTier::Host)], false);
    assert_eq!(found, Locations { pin: Vec::new(), load: vec![from(Source::Host, 0..LONG)] });
}

#[test]
fn over_a_slow_link_queries_are_sent_unless_recomputing_is_faster() {
    let mut cluster = Cluster::new(2);
    let names = prompt(LONG, 0, 0);
    cluster.cache(1, CacheTier::Main, &names);
    let own = [(0..512, CacheTier::Main)];
    cluster.row(0).links = vec![LinkRow { peer: InstanceId(1), rtt_us: 100, mb_s: 100 }];
    assert_eq!(cluster.locate(&names, &own, true), Locations { pin: vec![InstanceId(1)], load: Vec::new() });
    cluster.row(0).links[0].rtt_us = 5000;
    assert_eq!(cluster.locate(&names, &own, true), Locations::default());
}

#[test]
fn a_pin_is_charged_to_every_request_in_the_batch() {
    let mut cluster = Cluster::new(2);
    let names = prompt(512, 0, 0);
    cluster.cache(1, CacheTier::Main, &names);
    // The holder is a busy GPU, and its 8K tokens cannot be fetched.
    cluster.load(1, 8, 100, 0);
    cluster.row(1).profile.cache.clear();
    cluster.load(0, 32, 100, 0);
    assert_eq!(cluster.locate(&names, &[], true), Locations::default(), "all 33 rows would wait for each exchange");
}

#[test]
fn a_node_without_transfers_loads_nothing_from_peers() {
    let mut cluster = Cluster::new(2);
    let names = prompt(512, 0, 0);
    cluster.cache(1, CacheTier::Main, &names);
    assert_eq!(cluster.locate(&names, &[], true).load.len(), 1);
    cluster.row(0).profile.cache.clear();
    assert_eq!(cluster.locate(&names, &[], true).load, []);
}

#[test]
fn a_source_that_proves_slow_is_skipped_and_later_tried_again() {
    let mut cluster = Cluster::new(1);
    let names = prompt(LONG, 0, 0);
    let loads = |cluster: &mut Cluster| {
        cluster.locate(&names, &[(0..4096, CacheTier::Main), (4096..LONG, CacheTier::Disk)], true).load.len()
    };
    (0..2).for_each(|_| cluster.locator.observe(Source::Disk, 2 << 20, Duration::from_millis(20)));
    assert_eq!(loads(&mut cluster), 1, "a small load measures latency, not bandwidth");
    (0..2).for_each(|_| cluster.locator.observe(Source::Disk, 1 << 30, Duration::from_secs(20)));
    assert_eq!(loads(&mut cluster), 0);
    assert!((0..50).any(|_| loads(&mut cluster) == 1));
}

#[test]
fn a_single_slow_load_does_not_turn_a_source_off() {
    let mut cluster = Cluster::new(1);
    let names = prompt(LONG, 0, 0);
    // The first load includes setup, and the third one a stall.
    for millis in [60_000, 300, 60_000, 300] {
        cluster.locator.observe(Source::Disk, 1 << 30, Duration::from_millis(millis));
        let tiers = [(0..4096, CacheTier::Main), (4096..LONG, CacheTier::Disk)];
        assert_eq!(cluster.locate(&names, &tiers, true).load.len(), 1, "after a load of {millis} ms");
    }
}

#[test]
fn holders_of_a_system_prompt_neither_crowd_out_nor_precede_the_holder_of_the_conversation() {
    let mut cluster = Cluster::new(40);
    (1..40).for_each(|instance| cluster.cache(instance, CacheTier::Main, &prompt(1024, 300, instance as u32)));
    let load = cluster.locate(&prompt(1024, 300, 17), &[], true).load;
    assert_eq!((load.len(), &load[0]), (2, &from(peer(17), 0..1024)));
    // A new conversation diverges in a segment that everybody advertises.
    let load = cluster.locate(&prompt(1024, 300, 99), &[(0..300, CacheTier::Main)], true).load;
    assert!(load.len() == 2 && load.iter().all(|(source, blocks)| from(*source, 300..320).1 == *blocks), "{load:?}");
}

#[test]
fn fetches_of_a_hot_prefix_spread_over_its_holders() {
    let mut cluster = Cluster::new(4);
    (1..4).for_each(|instance| cluster.cache(instance, CacheTier::Main, &prompt(64, 64, 0)));
    let first: Vec<_> = (0..90).map(|variant| cluster.locate(&prompt(70, 64, variant), &[], true).load[0].0).collect();
    assert!((1..4).all(|instance| first.iter().filter(|source| **source == peer(instance)).count() >= 15), "{first:?}");
}

#[test]
fn a_step_is_split_only_if_that_hides_more_than_it_costs() {
    // Each half has `rows` rows of one sequence.
    let pays = |tier, rows, local_keys, remote_keys| {
        let mut cluster = Cluster::new(2);
        (0..2).for_each(|instance| cluster.row(instance).tiers[0].tier = tier);
        let mut half = HalfWork { rows, ..HalfWork::default() };
        half.local.add(rows, local_keys);
        half.remote.entry(InstanceId(1)).or_default().add(rows, remote_keys);
        super::split::pays(&Prices::new(Sizes::of(&SHAPE, &HEADS), OWN, &cluster.ledger), &[half.clone(), half])
    };
    assert!(pays(Tier::Device, 2048, 4096, 100_000));
    assert!(!pays(Tier::Device, 2048, 400_000, 100_000), "local attention hides the exchange already");
    assert!(!pays(Tier::Device, 1, 4096, 16_000), "reading the weights twice costs more");
    assert!(!pays(Tier::Host, 2048, 4096, 100_000), "the creditor uses the same cores");
}

#[test]
fn a_request_that_fits_leaves_only_for_a_clear_gain() {
    let mut cluster = Cluster::new(2);
    let short = prompt(10, 0, 0);
    for (here, there, expected) in [(0, 0, 0), (4, 0, 0), (9, 0, 1), (20, 16, 0), (20, 7, 1)] {
        cluster.load(0, here, 10, 0);
        cluster.load(1, there, 10, 0);
        assert_eq!(cluster.ask(&short), expected, "{here} against {there}");
    }
    // A few requests are a heavy load if they are long, or have much left to prefill.
    cluster.load(0, 4, LONG as u32, 0);
    assert_eq!(cluster.ask(&short), 1);
    cluster.load(0, 1, 10, 0);
    cluster.row(0).backlog.prefill_rows = 100_000;
    assert_eq!(cluster.ask(&short), 1);
}

#[test]
fn an_idle_instance_keeps_a_request_although_another_seems_faster_but_not_if_it_lends() {
    let mut cluster = Cluster::new(2);
    let names = prompt(100, 0, 0);
    cluster.row(0).perf = Some(PerfModel { fixed_ns: 8e6, row_ns: 6e4, key_ns: 90.0 });
    cluster.row(1).perf = Some(PerfModel { fixed_ns: 4e6, row_ns: 3e4, key_ns: 45.0 });
    assert_eq!(cluster.ask(&names), 0);
    cluster.row(0).tiers[0].lent = 10;
    assert_eq!(cluster.ask(&names), 1);
}

#[test]
fn a_request_that_would_wait_or_borrow_is_forwarded() {
    let mut cluster = Cluster::new(3);
    let names = prompt(100, 0, 0);
    cluster.load(0, 1, POOL - 100, 0);
    cluster.load(1, 1, POOL - 100, 0);
    cluster.load(2, 30, 1000, 0);
    assert_eq!(cluster.ask(&names), 2);
    cluster.load(0, 1, 10, 1);
    assert_eq!(cluster.ask(&names), 2);
    // An idle instance whose pool is too small is passed over.
    cluster.load(0, 0, 0, 0);
    cluster.row(0).tiers[0].total = 50;
    assert_eq!(cluster.ask(&names), 2);
}

#[test]
fn a_request_waits_for_a_place_in_a_full_batch_although_there_is_memory() {
    let mut cluster = Cluster::new(1);
    let names = prompt(10, 0, 0);
    cluster.load(0, 4, 10, 0);
    let mut wait = |max_running| {
        cluster.row(0).backlog.max_running = Some(max_running);
        let route = cluster.route(&names);
        cluster.router.forget(route.ticket);
        route.wait
    };
    assert!(wait(5).is_zero() && wait(4) > Duration::from_millis(100));
}

#[test]
fn withdrawn_requests_are_no_load_although_the_engine_still_counts_them() {
    let backlog = Backlog { prefill_rows: 1000, ..Backlog::default() };
    let load = Load { running: 1, waiting: 9, backlog, ..Load::of(&row(0)) };
    assert_eq!(load.limited_to(10), load);
    assert_eq!((load.limited_to(4).waiting, load.limited_to(4).backlog.prefill_rows), (3, 400));
}

#[test]
fn a_cached_prefix_moves_to_a_free_place_or_from_a_stuck_instance_but_not_to_a_shorter_queue() {
    let mut cluster = Cluster::new(2);
    let names = prompt(100, 0, 0);
    [(0, 1), (1, 40)].into_iter().for_each(|(instance, waiting)| cluster.load(instance, 5, POOL / 5, waiting));
    assert!(cluster.moves(&names, Duration::ZERO));
    cluster.cache(1, CacheTier::Host, &names);
    assert!(!cluster.moves(&names, Duration::ZERO) && cluster.moves(&names, Duration::from_secs(600)));
    cluster.load(0, 1, 10, 0);
    assert!(cluster.moves(&names, Duration::ZERO));
}

#[test]
fn the_choices_of_a_prompt_stay_together_at_an_instance_that_is_a_little_late() {
    let mut cluster = Cluster::new(2);
    let names = prompt(10, 0, 0);
    cluster.load(0, 5, POOL / 5, 40);
    assert_eq!(cluster.place(&names), 1);
    cluster.load(0, 0, 0, 0);
    assert!(cluster.moves(&[], Duration::from_secs(1)));
    assert_eq!([1, 10].map(|seconds| cluster.moves(&names, Duration::from_secs(seconds))), [false, true]);
}

#[test]
fn a_full_cluster_forwards_only_to_a_shorter_queue() {
    let mut cluster = Cluster::new(3);
    let names = prompt(10, 0, 0);
    [1, 2, 1].into_iter().zip(0..).for_each(|(waiting, instance)| cluster.load(instance, 5, POOL / 5, waiting));
    assert_eq!(cluster.ask(&names), 0);
    cluster.row(0).waiting = 4;
    assert_eq!(cluster.ask(&names), 2);
}

#[test]
fn a_short_queue_is_better_than_a_long_prefill() {
    let mut cluster = Cluster::new(2);
    let names = prompt(10, 0, 0);
    cluster.load(1, 5, POOL / 5, 1);
    for (running, blocks) in [(1, POOL / 2), (5, POOL / 5)] {
        cluster.load(0, running, blocks, 0);
        cluster.row(0).backlog.prefill_rows = 0;
        assert_eq!(cluster.ask(&names), 0);
        cluster.row(0).backlog.prefill_rows = 2_000_000;
        assert_eq!(cluster.ask(&names), 1);
    }
}

#[test]
fn a_long_prompt_does_not_queue_behind_another_to_spare_short_requests() {
    let mut cluster = Cluster::new(3);
    let names = prompt(LONG, 0, 0);
    cluster.load(0, 1, LONG as u32, 0);
    let backlog = &mut cluster.row(0).backlog;
    backlog.prefill_rows = 16 * LONG as u64;
    backlog.prefill_pairs = (16 * LONG as u64).pow(2) / 2;
    cluster.load(1, 40, 10, 0);
    cluster.load(2, 12, 10, 0);
    assert_eq!(cluster.ask(&names), 2);
}

#[test]
fn a_conversation_returns_to_its_cache_unless_that_instance_is_overloaded() {
    let mut cluster = Cluster::new(4);
    let names = prompt(LONG + 60, 300, 2);
    for instance in 0..4 {
        cluster.cache(instance, CacheTier::Main, &prompt(LONG, 300, instance as u32));
        cluster.load(instance, 2, LONG as u32, 0);
    }
    cluster.load(2, 3, LONG as u32, 0);
    assert_eq!(cluster.ask(&names), 2);
    cluster.row(2).backlog.prefill_rows = 500_000;
    assert_ne!(cluster.ask(&names), 2);
}

#[test]
fn a_conversation_rarely_leaves_its_cache_to_wait_for_memory_elsewhere() {
    let mut cluster = Cluster::new(2);
    let names = prompt(LONG + 4, 0, 0);
    cluster.cache(1, CacheTier::Main, &names[..LONG]);
    cluster.load(0, 5, POOL / 5, 0);
    cluster.load(1, 5, POOL / 5, 16);
    assert_eq!(cluster.ask(&names), 1);
    cluster.row(1).waiting = 60;
    assert_eq!(cluster.ask(&names), 0);
}

#[test]
fn a_burst_of_unrelated_requests_spreads_out() {
    let mut cluster = Cluster::new(5);
    let mut counts = [0; 5];
    cluster.load(0, 1, POOL, 1);
    (0..40).for_each(|variant| counts[cluster.place(&prompt(200, 8, variant)) as usize] += 1);
    assert_eq!(counts, [0, 10, 10, 10, 10]);
}

#[test]
fn the_ingresses_of_a_large_cluster_do_not_all_choose_the_least_loaded_instance() {
    let mut cluster = Cluster::new(32);
    (0..32).for_each(|instance| cluster.load(instance, if instance == 9 { 1 } else { 8 }, 100, 0));
    cluster.load(0, 1, POOL, 1);
    // `ask` forgets each placement, so every request finds the same rows, as at separate ingresses.
    let chosen = (0..200).filter(|&variant| cluster.ask(&prompt(LONG, 8, variant)) == 9).count();
    assert!((10..50).contains(&chosen), "{chosen} of 200");

    for variant in 0..20 {
        let names = prompt(LONG, 8, variant);
        cluster.cache(u64::from(variant) + 10, CacheTier::Main, &names);
        assert_eq!(cluster.ask(&names), u64::from(variant) + 10, "a holder of the prefix is always considered");
    }
}

#[test]
fn simultaneous_requests_with_a_long_common_prefix_run_together() {
    let mut cluster = Cluster::new(5);
    cluster.load(0, 1, POOL, 1);
    let placed: Vec<_> = (0..16).map(|variant| cluster.place(&prompt(LONG + 4, LONG, variant))).collect();
    assert_eq!(placed, [placed[0]; 16]);
    let leaves = |variant| cluster.place(&prompt(LONG + 4, LONG, variant)) != placed[0];
    assert!((16..256).any(leaves), "a batch that is slower than computing the prefix again takes no more");
}

#[test]
fn a_later_turn_joins_the_long_prefill_of_an_earlier_one() {
    let names = prompt(4 * LONG, 0, 0);
    let place = |running: Vec<BlockName>| {
        let mut cluster = Cluster::new(3);
        cluster.cache(2, CacheTier::Main, &names[..LONG]);
        cluster.load(2, 1, running.len() as u32, 0);
        let start = 16 * LONG as u64;
        let end = 16 * running.len() as u64;
        let backlog = &mut cluster.row(2).backlog;
        backlog.prefill_rows = end - start;
        backlog.prefill_pairs = (end * end - start * start) / 2;
        cluster.prefills.push((InstanceId(2), running));
        cluster.ask(&names)
    };
    assert_eq!(place(names[..4 * LONG - 100].to_vec()), 2);
    assert_ne!(place(prompt(4 * LONG, LONG, 1)), 2, "that prefill has diverged from the prompt");
    assert_ne!(place(prompt(6 * LONG, 0, 1)), 2, "that prefill is another prompt's");
}

#[test]
fn a_request_too_long_for_every_pool_goes_to_its_prefix_and_avoids_a_long_prefill() {
    let mut cluster = Cluster::new(3);
    let names = prompt(POOL as usize + 100, 0, 0);
    (0..3).for_each(|instance| cluster.load(instance, 1, 10, 0));
    assert_eq!(cluster.ask(&names), 0);
    cluster.row(0).backlog.prefill_rows = 2_000_000;
    assert_ne!(cluster.ask(&names), 0);
    cluster.row(0).backlog.prefill_rows = 0;
    cluster.cache(2, CacheTier::Main, &names[..POOL as usize]);
    assert_eq!(cluster.ask(&names), 2);
}

#[test]
fn finished_requests_are_no_load() {
    let mut cluster = Cluster::new(3);
    let names = prompt(POOL as usize * 2 / 3, 0, 0);
    cluster.load(0, 1, POOL, 1);
    cluster.load(2, 10, 10, 0);
    let route = cluster.route(&names);
    assert_eq!(route.candidate, 1);
    let next = prompt(names.len(), 0, 1);
    assert_eq!(cluster.ask(&next), 2);
    cluster.router.finished(route.ticket);
    assert_eq!(cluster.ask(&next), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// An instance that receives a request would not send it back, given the same rows and hints.
    #[test]
    fn forwarding_does_not_bounce(
        blocks in 1usize..2000,
        states in vec((0u32..40, 0u32..2000, 0u32..3, 0usize..2000), 2),
    ) {
        let names = prompt(blocks, 0, 0);
        let forwards = |order: [usize; 2]| {
            let mut cluster = Cluster::new(2);
            for ((running, each, waiting, cached), instance) in order.map(|i| states[i]).into_iter().zip(0..) {
                cluster.load(instance, running, each, waiting);
                cluster.cache(instance, CacheTier::Main, &names[..cached.min(blocks)]);
            }
            cluster.ask(&names) == 1
        };
        prop_assert!(!(forwards([0, 1]) && forwards([1, 0])));
    }
}
