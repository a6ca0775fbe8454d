//! Benchmarks the planner against its target of 10 ms for 1,024 instances and 100K requests, including the case where
//! all 100K requests are on the planning instance.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::Instant;

use distkv_cluster::control::cost::{Prices, Sizes};
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::message::{Role, Service};
use distkv_cluster::control::offers::market;
use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::plan::{Held, plan};
use distkv_cluster::control::row::{Debt, Profile, Row, Stamp, Tier, TierRow};
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_schedule::market::Demand;
use hdrhistogram::Histogram;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const INSTANCES: u64 = 1024;
const BLOCKS: u32 = 7680;

fn main() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let shape = KvShape { layers: 32, kv_heads: 32, head_dim: 128, block_tokens: 16, dtype: KvDtype::F16 };
    let perf = PerfModel { fixed_ns: 1e7, row_ns: 5e4, key_ns: 300.0 };
    let mut ledger = Ledger::default();
    for i in 1..=INSTANCES {
        let free = rng.random_range(0..BLOCKS);
        let mut debts: Vec<_> = (0..32)
            .map(|_| Debt { debtor: InstanceId(rng.random_range(1..=INSTANCES)), blocks: rng.random_range(1..60) })
            .collect();
        debts.sort_by_key(|d| std::cmp::Reverse(d.blocks));
        let profile = Profile {
            cache: Vec::new(),
            role: Role::Engine,
            model: None,
            host: i / 8,
            location: Default::default(),
            rank: 0,
            layout: Default::default(),
            control: Vec::new(),
            creditor: Vec::new(),
            http: String::new(),
            peers: None,
            updates: None,
        };
        ledger.merge(Row {
            is_unloading: false,
            index_span: None,
            residency: None,
            seat: None,
            seat_of: None,
            listing: None,
            host_tier: None,
            backlog: Default::default(),
            cleared_at: 0,
            clear_proof: None,
            updates: None,
            instance: InstanceId(i),
            stamp: Stamp { incarnation: 0, version: 1 },
            profile,
            service: Service::Serving,
            shape: Some(shape),
            others: Default::default(),
            tiers: vec![TierRow { cached: 0, tier: Tier::Device, total: BLOCKS, free, lent: 1000, lend_cap: BLOCKS }],
            debts,
            borrowed: if rng.random_bool(0.3) { 100 } else { 0 },
            // Half the instances are idle; a busy creditor's own decode slows down when it attends for a debtor.
            running: if i % 2 == 0 { 0 } else { 8 },
            waiting: if rng.random_bool(0.3) { 5 } else { 0 },
            claim: None,
            tokens_s: 1000,
            perf: Some(perf),
            links: Vec::new(),
        });
    }
    let sizes = Sizes { block_tokens: 16, layers: 32, token_bytes: 512 << 10, query_bytes: 256 << 10, top_k: None };
    let plan_for = |demand: &Demand| {
        let prices = Prices::new(sizes, InstanceId(1), black_box(&ledger));
        let pools = ledger.pools_for(prices.own).map(|pool| (pool, pool.lendable(&shape) as usize));
        plan(&market(&prices, &Vec::from_iter(pools)), demand)
    };
    println!("{INSTANCES} instances, 32 debts each; milliseconds per plan");
    println!("{:>16} {:>6} {:>8} {:>8} {:>8}", "local requests", "moves", "p50", "p99", "max");
    for requests in [100u64, 100_000] {
        for own_debts in [false, true] {
            let held = (0..requests).map(|request| {
                let local = rng.random_range(1..400);
                let mut remote = BTreeMap::new();
                if own_debts && rng.random_bool(0.1) {
                    remote.insert(InstanceId(rng.random_range(2..=INSTANCES)), rng.random_range(1..50));
                }
                let away: u32 = remote.values().sum();
                Held { request, tokens: (local + away) * 16 + 3, local, remote }
            });
            let demand = Demand {
                running: held.collect(),
                queue: (0..1000).map(|_| rng.random_range(10..200)).collect(),
                waiting: 1000,
                free: if own_debts { 2000 } else { 20 },
                growth: 400,
                steps: 384.0,
                prefill_ratio: 1.0,
                move_blocks: 16,
                stages: 1,
            };
            let mut times = Histogram::<u64>::new_with_bounds(1, 100_000_000_000, 3).expect("valid bounds");
            let moves = plan_for(&demand).len();
            for _ in 0..100 {
                let start = Instant::now();
                black_box(plan_for(black_box(&demand)));
                times.saturating_record(start.elapsed().as_nanos() as u64);
            }
            let ms = |ns: u64| ns as f64 / 1e6;
            let p50 = times.value_at_quantile(0.5);
            let p99 = times.value_at_quantile(0.99);
            println!("{requests:>16} {moves:>6} {:>8.3} {:>8.3} {:>8.3}", ms(p50), ms(p99), ms(times.max()));
        }
    }
}
