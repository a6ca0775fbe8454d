//! Tests of the migration planner and of the offers that it plans with: the behavior that the paper describes, and
//! invariants of every plan.

use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use proptest::prelude::*;

use crate::control::cost::{Prices, Sizes};
use crate::control::ledger::Ledger;
use crate::control::message::{Role, Service};
use crate::control::offers;
use crate::control::perf::PerfModel;
use crate::control::plan::{Move, Place, Reason, plan};
use crate::control::row::{Backlog, Debt, HostTier, LinkRow, Profile, Row, Tier, TierRow};
use crate::control::tests::markets::{demand, held, late, market, offer};
use distkv_schedule::market::{Demand, Market, Offer};

const ME: InstanceId = InstanceId(1);
const SHAPE: KvShape = KvShape { layers: 32, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
const PERF: PerfModel = PerfModel { fixed_ns: 1e7, row_ns: 1e4, key_ns: 50.0 };

/// An idle engine on a GPU.
pub(super) fn row(instance: u64, total: u32, free: u32) -> Row {
    let profile = Profile {
        cache: Vec::new(),
        role: Role::Engine,
        model: Some([1; 32]),
        host: 1,
        location: Default::default(),
        rank: 0,
        layout: Default::default(),
        control: Vec::new(),
        creditor: Vec::new(),
        http: String::new(),
        peers: None,
        updates: None,
    };
    Row {
        shape: Some(SHAPE),
        tiers: vec![TierRow { cached: 0, tier: Tier::Device, total, free, lent: 0, lend_cap: total / 2 }],
        perf: Some(PERF),
        ..Row::new(InstanceId(instance), profile)
    }
}

/// A memory-only node on CPUs whose speed has not been measured.
fn lender(instance: u64, total: u32) -> Row {
    let mut row = Row { perf: None, ..row(instance, total, total) };
    row.tiers[0].tier = Tier::Host;
    row.profile.role = Role::Lender;
    row
}

/// Adds a host tier of 1,000 blocks whose CPUs attend 100 times as long as the GPU.
fn with_host_tier(row: Row) -> Row {
    let usage = TierRow { tier: Tier::Host, total: 1000, free: 900, cached: 0, lent: 0, lend_cap: 1000 };
    Row {
        host_tier: Some(HostTier { usage, creditor: Vec::new(), debts: Vec::new(), key_ns: Some(5e3), spare: 0 }),
        ..row
    }
}

/// The market of the first of `rows`, as its controller derives it.
fn market_of(rows: impl IntoIterator<Item = Row>) -> Market {
    let mut ledger = Ledger::default();
    rows.into_iter().for_each(|row| assert!(ledger.merge(row)));
    let sizes = Sizes { block_tokens: 16, layers: 32, token_bytes: 128 << 10, query_bytes: 256 << 10, top_k: None };
    let prices = Prices::new(sizes, ME, &ledger);
    let mut pools = Vec::from_iter(ledger.pools_for(ME).map(|pool| (pool, pool.lendable(&SHAPE) as usize)));
    pools.sort_by_key(|(pool, _)| pool.id);
    offers::market(&prices, &pools)
}

fn at(instance: u64) -> Place {
    Place::At(InstanceId(instance))
}

fn moved(market: &Market, demand: &Demand) -> Vec<(Place, Place, u32)> {
    plan(market, demand).iter().map(|planned| (planned.from, planned.to, planned.blocks)).collect()
}

/// Where an instance with one long request offloads to, for `waiting` short ones.
fn creditor_among(others: impl IntoIterator<Item = Row>, waiting: usize) -> Option<Place> {
    let market = market_of([row(1, 1000, 0)].into_iter().chain(others));
    plan(&market, &demand(vec![held(1, 900, &[])], &vec![50; waiting], 0)).first().map(|planned| planned.to)
}

/// Applies a plan, and admits the requests that then fit.
fn apply(market: &mut Market, demand: &mut Demand, moves: &[Move]) {
    for &Move { request, blocks, from, to, .. } in moves {
        assert!(blocks > 0 && from != to);
        let held = demand.running.iter_mut().find(|held| held.request == request).expect("the request runs");
        for (place, change) in [(from, -(blocks as i32)), (to, blocks as i32)] {
            let add = |count: &mut u32| *count = count.checked_add_signed(change).expect("the moved blocks exist");
            let Place::At(pool) = place else {
                add(&mut held.local);
                // Blocks that come home may have to wait for others to finish.
                demand.free = demand.free.saturating_add_signed(-change as isize);
                continue;
            };
            add(held.remote.entry(pool).or_default());
            let offer = market.offers.iter_mut().find(|offer| offer.pool == pool).expect("the creditor is known");
            assert!(change < 0 || !offer.is_leaving, "{moves:?}");
            offer.blocks = offer.blocks.checked_add_signed(-change as isize).expect("the creditor has room");
        }
        held.remote.retain(|_, blocks| *blocks > 0);
    }
    while let Some(&blocks) = demand.queue.first().filter(|blocks| **blocks as usize <= demand.free) {
        demand.running.push(held(demand.running.len() as u64, blocks, &[]));
        demand.free -= blocks as usize;
        demand.waiting -= 1;
        demand.queue.remove(0);
    }
}

/// Applies plans until one is empty. A plan refines the previous one, and may take many to balance two creditors.
fn converge(mut market: Market, mut demand: Demand) -> Demand {
    let mut placements = Vec::new();
    while let moves @ [_, ..] = &plan(&market, &demand)[..] {
        assert!(!placements.contains(&demand), "blocks move in circles: {moves:?}");
        assert_eq!(moves, &plan(&market, &demand), "planning must be deterministic");
        placements.push(demand.clone());
        apply(&mut market, &mut demand, moves);
    }
    demand
}

#[test]
fn paper_v2_take_the_debtors_longest_request_and_pair_it_with_the_freest_creditor() {
    let market = market_of([row(1, 1000, 10), row(2, 1000, 300), row(3, 1000, 900), row(4, 1000, 500)]);
    let moves = plan(&market, &demand(vec![held(1, 100, &[]), held(2, 800, &[]), held(3, 90, &[])], &[50; 3], 10));
    let [Move { request: 2, blocks: 140, from: Place::Home, to, why: Reason::Saves(delay) }] = moves[..] else {
        panic!("{moves:?} does not free the blocks that the queue lacks");
    };
    assert!(to == at(3) && delay > 0.0);
}

#[test]
fn paper_v2_placement_is_proactive_before_the_owner_is_full() {
    let market = market_of([row(1, 1000, 20), row(2, 1000, 900)]);
    let running = (0..10).map(|id| held(id, 98, &[]));
    let demand = demand(running.collect(), &[], 20);
    assert_eq!(moved(&market, &Demand { growth: 20, ..demand.clone() }), []);
    assert_eq!(moved(&market, &Demand { growth: 110, ..demand }), [(Place::Home, at(2), 90)]);
}

#[test]
fn paper_v1_instances_that_owe_each_other_bring_their_blocks_home() {
    let debts = |debtor| vec![Debt { debtor: InstanceId(debtor), blocks: 40 }];
    let busy = |instance, debtor| Row { running: 4, borrowed: 40, debts: debts(debtor), ..row(instance, 1000, 500) };
    let moves = plan(
        &market_of([busy(1, 2), busy(2, 1)]),
        &demand(vec![held(1, 100, &[(2, 35)]), held(2, 10, &[(2, 5)])], &[], 500),
    );
    let moves: Vec<_> = moves.iter().map(|planned| (planned.request, planned.blocks, planned.to)).collect();
    assert_eq!(moves, [(2, 5, Place::Home), (1, 35, Place::Home)]);
}

#[test]
fn a_host_tier_is_a_destination_only_for_blocks_that_have_no_other() {
    let me = with_host_tier(row(1, 1000, 0));
    let host = Place::At(ME.host_tier());
    let short = demand(vec![held(1, 1000, &[])], &[1000; 8], 0);
    assert_ne!(moved(&market_of([me.clone(), row(2, 1000, 900)]), &short), []);
    assert_eq!(moved(&market_of([me.clone(), with_host_tier(row(2, 1000, 0))]), &short), []);
    let draining = market_of([me, Row { service: Service::Draining, ..row(2, 1000, 900) }]);
    let recalled = |free| moved(&draining, &demand(vec![held(1, 100, &[(2, 20)])], &[], free));
    assert_eq!([recalled(0), recalled(100)], [[(at(2), host, 20)], [(at(2), Place::Home, 20)]]);
}

#[test]
fn blocks_return_from_the_own_host_tier_when_they_fit() {
    let market = market_of([with_host_tier(row(1, 400, 300))]);
    let host = ME.host_tier();
    let moves = moved(&market, &demand(vec![held(1, 100, &[(host.0, 100)])], &[], 300));
    assert_eq!(moves, [(Place::At(host), Place::Home, 100)]);
}

#[test]
fn blocks_leave_a_late_creditor_for_a_good_one_and_else_take_the_place_of_the_queue() {
    let slow = late(offer(InstanceId(2), 0, 1.0), 700.0);
    let good = offer(InstanceId(3), 1000, 1.0);
    let large = demand(vec![held(1, 400, &[(2, 500)]), held(2, 600, &[])], &[50], 0);
    assert_eq!(moved(&market([slow, good]), &large)[0], (at(2), at(3), 500));
    let demand = demand(vec![held(1, 900, &[(2, 60)]), held(2, 100, &[])], &[50], 0);
    assert_eq!(moved(&market([slow]), &demand), [(at(2), Place::Home, 60)]);
    let oversized = Demand { running: demand.running[..1].to_vec(), ..demand };
    assert_eq!(moved(&market([Offer { blocks: 0, ..slow }]), &oversized), [], "nothing will make room");
}

/// Creditors attend in parallel, so the step takes as long as the slowest one; attending locally would be slower.
#[test]
fn blocks_spread_over_creditors_stay_if_home_would_be_slower() {
    for count in [1, 4] {
        let market = market_of((1..2 + count).map(|instance| row(instance, 40_000, 20_000)));
        let remote: Vec<_> = (2..2 + count).map(|instance| (instance, 10_000)).collect();
        // A few come home, to make up for the round trips.
        let moves = moved(&market, &demand(vec![held(1, 10_000, &remote)], &[], 30_000));
        assert!(moves.iter().all(|(_, _, blocks)| *blocks < 200), "{moves:?}");
    }
}

#[test]
fn blocks_leave_a_creditor_that_is_short_of_memory() {
    let short = Row { running: 8, waiting: 20, debts: vec![Debt { debtor: ME, blocks: 60 }], ..row(2, 1000, 10) };
    let planned = |free, other: Row| {
        plan(&market_of([row(1, 1000, 0), short.clone(), other]), &demand(vec![held(1, 100, &[(2, 60)])], &[], free))
    };
    let busy = Row { running: 4, ..row(3, 1000, 900) };
    for (moves, expected) in [(planned(0, row(3, 1000, 900)), at(3)), (planned(500, busy), Place::Home)] {
        assert!(
            matches!(moves[..], [Move { blocks: 60, to, why: Reason::CreditorShort(_), .. }] if to == expected),
            "{moves:?}"
        );
    }
}

#[test]
fn low_latency_creditor_is_preferred_to_a_slightly_freer_one() {
    let linked = |instance, free, rtt_us| Row {
        links: vec![LinkRow { peer: ME, rtt_us, mb_s: 20_000 }],
        ..row(instance, 2000, free)
    };
    assert_eq!(creditor_among([linked(2, 800, 5), linked(3, 900, 200)], 1), Some(at(2)));
}

#[test]
fn a_creditor_with_long_launches_is_avoided() {
    let prefill = Some(PerfModel { fixed_ns: 1e7, row_ns: 3e4, key_ns: 1.0 });
    let backlog = Backlog { prefill_rows: 4096, prefill_pairs: 4096 * 100_000, prefill, ..Backlog::default() };
    let decoding = Row { running: 4, ..row(2, 1000, 600) };
    let prefilling = Row { running: 4, backlog, ..row(3, 1000, 900) };
    assert_eq!(creditor_among([decoding, prefilling.clone()], 8), Some(at(2)));
    assert_eq!(creditor_among([prefilling], 1), None, "the wait costs more than a second request in the batch gains");
}

#[test]
fn an_idle_replica_among_busy_ones_is_priced_by_the_load_that_it_will_get() {
    let prefill = Some(PerfModel { fixed_ns: 1e7, row_ns: 3e4, key_ns: 1.0 });
    let backlog = Backlog { prefill_rows: 4096, prefill_pairs: 4096 * 100_000, prefill, ..Backlog::default() };
    let busy = (3..9).map(|instance| Row { running: 4, backlog, ..row(instance, 1000, 900) });
    assert_eq!(creditor_among([row(2, 1000, 900)], 1), Some(at(2)));
    assert_eq!(creditor_among(busy.clone().chain([row(2, 1000, 900)]), 1), None);
    // No requests are routed to a node that only lends.
    let mut only_lends = row(2, 1000, 900);
    only_lends.profile.role = Role::Lender;
    assert_eq!(creditor_among(busy.chain([only_lends]), 1), Some(at(2)));
}

#[test]
fn gpu_creditor_is_preferred_to_a_much_larger_cpu_creditor_unless_that_is_measured_to_be_faster() {
    assert_eq!(creditor_among([lender(2, 10_000), row(3, 1000, 500)], 1), Some(at(3)));
    let measured = Row { perf: Some(PerfModel::of_memory(40.0)), ..lender(2, 10_000) };
    assert_eq!(creditor_among([measured, row(3, 1000, 500)], 1), Some(at(2)));
}

#[test]
fn a_creditor_that_serves_other_debtors_is_slower() {
    let debts = vec![Debt { debtor: InstanceId(4), blocks: 20_000 }];
    let shared = Row { debts, ..row(2, 50_000, 30_000) };
    assert_eq!(creditor_among([shared, row(3, 1000, 500), Row { running: 9, ..row(4, 1000, 0) }], 1), Some(at(3)));
}

/// Idle creditors that are as slow as CPUs, each with its free blocks and its reply time in ms.
fn slow_creditors(creditors: &[(usize, f64)]) -> Market {
    market(creditors.iter().zip(2..).map(|(&(blocks, ms), id)| late(offer(InstanceId(id), blocks, 140.0), ms)))
}

#[test]
fn a_shared_loan_that_cannot_be_completed_is_not_begun() {
    let running = vec![held(0, 0, &[(2, 10), (4, 21)]), held(1, 2, &[(3, 13)])];
    let end = converge(slow_creditors(&[(44, 0.2), (41, 2.0), (31, 2.0)]), demand(running, &[110], 94));
    assert_eq!(end.waiting, 1);
}

#[test]
fn a_shared_loan_is_begun_although_its_first_part_does_not_pay() {
    let short = demand(vec![held(0, 400, &[])], &[100], 0);
    assert_eq!(moved(&slow_creditors(&[(400, 0.2)]), &short), []);
    assert_eq!(converge(slow_creditors(&[(400, 0.2); 4]), short).waiting, 0);
}

#[test]
fn plan_over_1024_instances_is_deterministic() {
    let market = market_of((1..=1024).map(|instance| row(instance, 8192, (instance * 37 % 5000) as u32)));
    let demand = demand((0..100).map(|id| held(id, 60 + (id * 13 % 50) as u32, &[])).collect(), &[100; 40], 100);
    let first = plan(&market, &demand);
    assert!(!first.is_empty());
    assert_eq!(first, plan(&market, &demand));
}

/// An offer, and the blocks that are borrowed there.
fn peer() -> impl Strategy<Value = (Offer, u32)> {
    let speed = (prop::sample::select(&[1.0, 5.0, 140.0][..]), prop::sample::select(&[0.2, 2.0, 20.0, 700.0][..]));
    (0usize..800, speed, 0u8..9, 0u32..60).prop_map(|(blocks, (slowdown, reply_ms), kind, owed)| {
        let rent = if kind > 5 { 1e3 } else { 0.0 };
        (Offer { rent, is_leaving: kind == 0, ..late(offer(ME, blocks, slowdown), reply_ms) }, owed)
    })
}

proptest! {
    #[test]
    fn plans_are_valid_and_converge(
        peers in prop::collection::vec(peer(), 1..8),
        locals in prop::collection::vec(0u32..150, 1..8),
        queue in prop::collection::vec(1u32..120, 0..6),
        free in 0usize..300,
    ) {
        let market = market(peers.iter().zip(2..).map(|((offer, _), id)| Offer { pool: InstanceId(id), ..*offer }));
        let running = locals.iter().zip(0..).map(|(local, request)| {
            let loans = peers.iter().zip(2..).map(|((_, owed), id)| (id, *owed));
            let own: Vec<_> = loans.filter(|(id, owed)| *owed > 0 && id % locals.len() as u64 == request).collect();
            held(request, *local, &own)
        });
        converge(market, demand(running.collect(), &queue, free));
    }
}
