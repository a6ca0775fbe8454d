use distkv_kv::name::{Chain, Salt};
use distkv_kv::rblock::{KvDtype, KvShape};

use super::*;
use crate::control::ledger::Ledger;
use crate::control::message::{Role, Service};
use crate::control::perf::PerfModel;
use crate::control::row::{GuestRow, HostTier, LinkRow, Profile, Row, Tier, TierRow};

const SHAPE: KvShape = KvShape { layers: 1, kv_heads: 1, head_dim: 4, block_tokens: 1, dtype: KvDtype::F32 };
const START: Duration = Duration::ZERO;

fn pool(blocks: u32) -> Arc<KvPool> {
    Arc::new(KvPool::new(SHAPE, blocks).unwrap())
}

/// Caches `count` blocks of a new context. The first name is the least recently used.
fn fill(pool: &KvPool, context: u32, count: usize) -> Vec<BlockName> {
    let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 1);
    chain.extend(&vec![context; count]);
    let mut cache = pool.cache();
    for &name in chain.names() {
        let block = cache.allocate().unwrap();
        assert!(cache.insert(name, block));
        cache.release(block);
    }
    chain.names().to_vec()
}

fn held(pool: &KvPool, names: &[BlockName]) -> Vec<usize> {
    let cache = pool.cache();
    cache.check_invariants().unwrap();
    (0..names.len()).filter(|&at| cache.get(&names[at].hash).is_some()).collect()
}

fn range(range: std::ops::Range<usize>) -> Vec<usize> {
    range.collect()
}

/// Runs demotions until there is none.
fn demote_all(policy: &mut WriteBack, now: Duration) -> usize {
    let mut copied = 0;
    while let Some(job) = policy.next(now, &Directory::new(InstanceId(0))) {
        let WriteBackJob::Demote(blocks) = &job else { panic!("an offer without peers") };
        copied += blocks.len();
        policy.finished(now, job, Outcome::Copied);
    }
    copied
}

#[test]
fn a_flush_leaves_the_most_recently_used_blocks_in_the_host_tier() {
    let main = pool(40);
    let host = pool(8);
    let names = fill(&main, 1, 12);
    let mut policy = WriteBack::new(main, Some(host.clone()));
    assert_eq!((demote_all(&mut policy, START), policy.is_flushed()), (0, false));
    policy.flush();
    assert_eq!((demote_all(&mut policy, START), policy.is_flushed()), (12, true));
    assert_eq!(held(&host, &names), range(4..12));
}

#[test]
fn blocks_that_a_peer_has_fetched_are_evicted_first() {
    let pool = pool(6);
    let older = fill(&pool, 1, 3);
    let fetched = fill(&pool, 2, 3);
    pool.cache().mark_duplicates(fetched.iter().map(|name| name.hash));
    fill(&pool, 3, 2);
    assert_eq!((held(&pool, &older), held(&pool, &fetched)), (range(0..3), range(0..1)));
}

#[test]
fn a_host_tier_gives_up_the_blocks_that_have_long_been_unused() {
    let host = pool(10);
    let directory = Directory::new(InstanceId(0));
    let mut policy = WriteBack::new(pool(4), Some(host.clone()));
    let names = fill(&host, 1, 10);
    for epoch in 0..=STALE_EPOCHS {
        assert_eq!(host.cache().spare(), 0);
        names[..3].iter().for_each(|name| assert!(host.cache().touch(&name.hash)));
        assert_eq!(policy.next(EPOCH * epoch, &directory), None);
    }
    assert_eq!(host.cache().spare(), 7);
    assert_eq!(held(&host, &names), range(0..10));
}

struct Node {
    pool: Arc<KvPool>,
    row: Row,
    policy: WriteBack,
    intake: Intake,
}

/// Nodes with one pool each, whose instance ids are their indices.
struct Cluster {
    nodes: Vec<Node>,
    now: Duration,
}

impl Cluster {
    fn new(nodes: &[(Role, u32, f64)]) -> Self {
        let node = |(&(role, total, lend), id): (&(Role, u32, f64), u64)| {
            let control = Vec::new();
            let creditor = Vec::new();
            let cache = vec!["tcp://cache".into()];
            let lend_cap = (f64::from(total) * lend) as u32;
            let http = String::new();
            let peers = None;
            let profile = Profile {
                role,
                model: None,
                host: 0,
                location: Default::default(),
                rank: 0,
                layout: Default::default(),
                control,
                creditor,
                cache,
                http,
                peers,
                updates: None,
            };
            let tiers = vec![TierRow { tier: Tier::Host, total, free: total, cached: 0, lent: 0, lend_cap }];
            let row = Row { shape: Some(SHAPE), tiers, ..Row::new(InstanceId(id), profile) };
            let pool = pool(total);
            Node { policy: WriteBack::new(pool.clone(), None), pool, row, intake: Intake::new(lend) }
        };
        Self { nodes: nodes.iter().zip(0..).map(node).collect(), now: START }
    }

    fn next(&mut self, node: usize) -> Option<Offer> {
        let mut ledger = Ledger::default();
        for Node { pool, row, .. } in &mut self.nodes {
            row.tiers[0].free = pool.obtainable() as u32;
            row.tiers[0].cached = pool.table().counts().cached;
            ledger.merge(row.clone());
        }
        let directory = Directory::new(InstanceId(node as u64));
        directory.set_ledger(ledger);
        let WriteBackJob::Offer(offer) = self.nodes[node].policy.next(self.now, &directory)? else {
            panic!("no host tier")
        };
        Some(offer)
    }

    fn deliver(&mut self, from: usize, offer: Offer) {
        let Node { pool, row, intake, .. } = &mut self.nodes[offer.peer.0 as usize];
        let outcome = match intake.accept(row, std::slice::from_ref(pool), &offer.names, offer.draining) {
            Some(accepted) => Outcome::Stored(intake.finish(accepted, &vec![true; offer.names.len()])),
            None => Outcome::Failed,
        };
        self.nodes[from].policy.finished(self.now, WriteBackJob::Offer(offer), outcome);
    }

    /// Lets every node make offers for 100 s. Returns the number of offers.
    fn settle(&mut self) -> usize {
        let mut offers = 0;
        for node in (0..self.nodes.len()).cycle().take(100) {
            self.now += Duration::from_secs(1);
            if let Some(offer) = self.next(node) {
                self.deliver(node, offer);
                offers += 1;
            }
        }
        offers
    }
}

#[test]
fn the_coldest_blocks_are_demoted_until_reserve_and_demand_are_met() {
    let main = pool(40);
    let host = pool(40);
    let mut policy = WriteBack::new(main.clone(), Some(host.clone()));
    let names = fill(&main, 1, 30);
    assert_eq!(demote_all(&mut policy, START), 0, "the free blocks are the reserve");
    fill(&main, 2, 10);
    demote_all(&mut policy, START);
    assert_eq!((held(&host, &names), main.cache().spare()), (range(0..10), 10));
    main.cache().set_demand(15);
    demote_all(&mut policy, START);
    assert_eq!((held(&host, &names), host.table().counts().used), (range(0..25), 0));
    assert!(main.cache().writes_back());
    drop(policy);
    assert!(!main.cache().writes_back());
}

#[test]
fn a_much_larger_host_tier_gets_everything_once() {
    let main = pool(10);
    let host = pool(80);
    let mut policy = WriteBack::new(main.clone(), Some(host.clone()));
    let names = fill(&main, 1, 6);
    assert_eq!(demote_all(&mut policy, START), 6);
    names.iter().for_each(|name| assert!(main.cache().touch(&name.hash)));
    assert_eq!((demote_all(&mut policy, START), main.cache().spare()), (0, 10));
}

#[test]
fn a_small_host_tier_is_not_overwritten_and_the_scheduler_is_told() {
    let main = pool(40);
    let host = pool(8);
    let mut policy = WriteBack::new(main.clone(), Some(host.clone()));
    fill(&main, 1, 40);
    main.cache().set_demand(30);
    assert_eq!((demote_all(&mut policy, START), host.cache().evicted()), (8, 0));
    assert!(!main.cache().writes_back());
}

#[test]
fn a_source_that_is_evicted_or_cleared_during_the_copy_is_not_named() {
    for clear in [false, true] {
        let main = pool(4);
        let host = pool(64);
        let mut policy = WriteBack::new(main.clone(), Some(host.clone()));
        let names = fill(&main, 1, 4);
        let job = policy.next(START, &Directory::new(InstanceId(0))).unwrap();
        if clear {
            main.cache().pin(&names[1].hash).unwrap();
            main.cache().clear();
        } else {
            main.cache().allocate().unwrap();
        }
        policy.finished(START, job, Outcome::Copied);
        assert_eq!(held(&host, &names), if clear { vec![] } else { range(1..4) });
        assert_eq!(host.table().counts().used, 0);
    }
}

#[test]
fn a_failed_demotion_frees_its_blocks_and_is_retried_later() {
    let main = pool(4);
    let host = pool(64);
    let mut policy = WriteBack::new(main.clone(), Some(host.clone()));
    fill(&main, 1, 4);
    let job = policy.next(START, &Directory::new(InstanceId(0))).unwrap();
    policy.finished(START, job, Outcome::Failed);
    assert_eq!((demote_all(&mut policy, START), host.table().counts().free), (0, 64));
    assert!(!main.cache().writes_back());
    let retry = policy.retry_at().unwrap();
    assert_eq!(demote_all(&mut policy, retry), 4);
}

#[test]
fn a_lender_takes_the_whole_pool_and_evicts_its_oldest_blocks() {
    let mut cluster = Cluster::new(&[(Role::Engine, 8, 0.5), (Role::Lender, 64, 1.0)]);
    let old = fill(&cluster.nodes[1].pool, 1, 64);
    let names = fill(&cluster.nodes[0].pool, 2, 8);
    assert_eq!(cluster.settle(), 1);
    assert_eq!(held(&cluster.nodes[1].pool, &names), range(0..8));
    assert_eq!(held(&cluster.nodes[1].pool, &old), range(8..64));
    assert_eq!(cluster.nodes[0].pool.cache().spare(), 8);
}

#[test]
fn an_engine_stores_no_more_than_it_lends_and_never_evicts_or_returns_blocks() {
    let mut cluster = Cluster::new(&[(Role::Engine, 40, 1.0), (Role::Engine, 40, 0.25)]);
    let own = fill(&cluster.nodes[1].pool, 1, 20);
    let names = fill(&cluster.nodes[0].pool, 2, 40);
    cluster.nodes[0].pool.cache().set_demand(40);
    cluster.settle();
    let receiver = cluster.nodes[1].pool.clone();
    assert_eq!((held(&receiver, &names), held(&receiver, &own)), (range(0..10), range(0..20)));
    assert_eq!(receiver.cache().dirty().map(|(name, _)| name).collect::<Vec<_>>(), own);
    // The receiver's own requests displace the peer's blocks first, and a full pool gets no offers.
    fill(&receiver, 3, 20);
    assert_eq!((held(&receiver, &names), held(&receiver, &own)), (vec![], range(0..20)));
    assert_eq!(cluster.settle(), 0);
    assert!(!cluster.nodes[0].pool.cache().writes_back());
}

#[test]
fn unsuitable_peers_get_no_offers() {
    let changes: [fn(&mut [Node]); 8] = [
        |_| {},
        |nodes| nodes[1].row.shape = Some(KvShape { layers: 2, ..SHAPE }),
        |nodes| nodes[1].row.profile.cache.clear(),
        |nodes| nodes[1].row.tiers[0].lend_cap = 0,
        |nodes| nodes[1].row.service = Service::Draining,
        |nodes| nodes[1].row.cleared_at = 1,
        |nodes| nodes[1].row.tiers[0].tier = Tier::Device,
        |nodes| nodes[0].row.links[0].mb_s = 10,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut cluster = Cluster::new(&[(Role::Engine, 8, 0.5), (Role::Engine, 64, 1.0)]);
        // A token has 32 bytes and takes 1 µs to compute, so the link must have 32 MB/s.
        cluster.nodes[0].row.backlog.prefill = Some(PerfModel { fixed_ns: 0.0, row_ns: 1e3, key_ns: 0.0 });
        cluster.nodes[0].row.links.push(LinkRow { peer: InstanceId(1), rtt_us: 1, mb_s: 100 });
        change(&mut cluster.nodes);
        fill(&cluster.nodes[0].pool, 1, 8);
        assert_eq!(cluster.next(0).is_some(), case == 0, "case {case}");
    }
}

#[test]
fn offers_stay_with_one_peer_until_it_fails() {
    let mut cluster = Cluster::new(&[(Role::Engine, 4, 0.5), (Role::Engine, 64, 1.0), (Role::Engine, 63, 1.0)]);
    for context in 0..3 {
        fill(&cluster.nodes[0].pool, context, 4);
        cluster.settle();
    }
    assert_eq!((cluster.nodes[1].pool.cache().len(), cluster.nodes[2].pool.cache().len()), (12, 0));
    fill(&cluster.nodes[0].pool, 3, 4);
    for peer in [1, 2] {
        let offer = cluster.next(0).unwrap();
        assert_eq!(offer.peer, InstanceId(peer));
        cluster.nodes[0].policy.finished(cluster.now, WriteBackJob::Offer(offer), Outcome::Failed);
    }
    assert_eq!(cluster.next(0), None);
    cluster.now = cluster.nodes[0].policy.retry_at().unwrap();
    assert!(cluster.next(0).is_some());
}

#[test]
fn a_drain_hands_on_the_most_recently_used_blocks_that_fit() {
    let mut cluster = Cluster::new(&[(Role::Engine, 40, 0.5), (Role::Lender, 10, 1.0), (Role::Engine, 10, 0.5)]);
    let names = fill(&cluster.nodes[0].pool, 1, 20);
    assert!(!cluster.nodes[0].policy.is_drained());
    cluster.nodes[0].policy.drain();
    assert!(!cluster.nodes[0].policy.is_drained());
    cluster.nodes[0].row.service = Service::Draining;
    cluster.settle();
    assert_eq!(held(&cluster.nodes[1].pool, &names), range(10..20));
    assert_eq!(held(&cluster.nodes[2].pool, &names), range(5..10));
    assert!(cluster.nodes[0].policy.is_drained());
}

#[test]
fn a_drain_includes_clean_blocks_and_blocks_released_later() {
    let mut cluster = Cluster::new(&[(Role::Lender, 8, 1.0), (Role::Engine, 64, 1.0)]);
    let source = cluster.nodes[0].pool.clone();
    let early = fill(&source, 1, 4);
    let block = source.cache().get(&early[0].hash).unwrap();
    source.cache().mark_clean(block);
    cluster.nodes[0].policy.drain();
    cluster.nodes[0].row.service = Service::Draining;
    cluster.settle();
    assert!(cluster.nodes[0].policy.is_drained());
    let late = fill(&source, 2, 4);
    assert!(!cluster.nodes[0].policy.is_drained());
    cluster.settle();
    assert!(cluster.nodes[0].policy.is_drained());
    assert_eq!(held(&cluster.nodes[1].pool, &[early, late].concat()), range(0..8));
}

#[test]
fn a_drain_waits_briefly_for_a_new_lender_to_divide_its_memory() {
    for divides in [true, false] {
        let mut cluster = Cluster::new(&[(Role::Engine, 8, 0.5), (Role::Lender, 8, 1.0)]);
        let names = fill(&cluster.nodes[0].pool, 1, 4);
        cluster.nodes[1].row.shape = None;
        cluster.nodes[1].row.others.shapeable_bytes = 1 << 20;
        cluster.nodes[0].policy.drain();
        assert_eq!(cluster.next(0), None);
        assert!(!cluster.nodes[0].policy.is_drained());
        cluster.now = cluster.nodes[0].policy.retry_at().unwrap();
        cluster.nodes[1].row.shape = divides.then_some(SHAPE);
        cluster.settle();
        assert!(cluster.nodes[0].policy.is_drained());
        assert_eq!(held(&cluster.nodes[1].pool, &names), range(0..if divides { 4 } else { 0 }));
    }
}

#[test]
fn a_drain_does_not_wait_for_a_lender_that_has_given_its_shape_no_share() {
    let mut cluster = Cluster::new(&[(Role::Engine, 8, 0.5), (Role::Lender, 8, 1.0)]);
    fill(&cluster.nodes[0].pool, 1, 4);
    let usage = TierRow { tier: Tier::Host, total: 8, free: 8, cached: 0, lent: 0, lend_cap: 8 };
    cluster.nodes[1].row.shape = Some(KvShape { layers: 2, ..SHAPE });
    cluster.nodes[1].row.others.guests.push(GuestRow { shape: SHAPE, usage, spare: 0 });
    cluster.nodes[0].policy.drain();
    assert_eq!(cluster.next(0), None);
    assert!(cluster.nodes[0].policy.is_drained());
}

#[test]
fn a_full_host_tier_moves_its_coldest_blocks_into_the_clean_blocks_of_a_peer() {
    let mut cluster = Cluster::new(&[(Role::Engine, 8, 1.0), (Role::Engine, 8, 1.0)]);
    let hosts = [pool(64), pool(64)];
    let own = fill(&hosts[0], 1, 64);
    let kept = fill(&hosts[1], 2, 24);
    let fetched = fill(&hosts[1], 3, 40);
    hosts[1].cache().mark_duplicates(fetched.iter().map(|name| name.hash));
    let mut offer_of = |node: usize| {
        for (Node { pool, row, policy, .. }, host) in cluster.nodes.iter_mut().zip(&hosts) {
            let usage = TierRow { tier: Tier::Host, total: 64, free: 64, cached: 64, lent: 0, lend_cap: 64 };
            let spare = host.cache().spare() as u32;
            row.tiers[0].tier = Tier::Device;
            row.host_tier = Some(HostTier { usage, creditor: Vec::new(), debts: Vec::new(), key_ns: None, spare });
            *policy = WriteBack::new(pool.clone(), Some(host.clone()));
        }
        cluster.next(node)
    };
    assert_eq!(offer_of(1), None);
    let offer = offer_of(0).unwrap();
    assert_eq!((offer.peer, &offer.names[..]), (InstanceId(1), &own[..10]));
    let Node { pool, row, intake, .. } = &mut cluster.nodes[1];
    let accepted = intake.accept(row, &[pool.clone(), hosts[1].clone()], &offer.names, false).unwrap();
    assert_eq!(intake.finish(accepted, &[true; 10]), [true; 10]);
    assert_eq!((held(&hosts[1], &own), held(&hosts[1], &kept)), (range(0..10), range(0..24)));
}
