//! Prefix hints, the directory, and clearing the cluster's cache.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distkv_kv::name::{BlockName, Segment};
use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_kv::tiers::{CacheTier, DiskIndex};
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::network::{NodeSpec, World, gossip, ms};
use super::{cache, context, shape};
use crate::control::controller::Input;
use crate::control::directory::{Directory, Hint};
use crate::control::gossip::ROUND;
use crate::control::hints::{Advertiser, BUDGET_BYTES_S, BURST_BYTES, SLOTS};
use crate::control::message::Packet;
use crate::control::seal::Seal;
use crate::control::swim::Member;

/// A disk tier that reports the changes that the test queues.
#[derive(Default)]
struct Disk(Mutex<Vec<(Segment, u32)>>);

impl DiskIndex for Disk {
    fn contains(&self, names: &[BlockName]) -> Vec<bool> {
        vec![false; names.len()]
    }

    fn take_changed_segments(&self) -> Vec<(Segment, u32)> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    fn read_bytes_s(&self) -> f64 {
        1e9
    }
}

/// A converged cluster whose node 0 has all three tiers.
fn cluster(nodes: usize, loss: u32) -> (World, Arc<Disk>) {
    let mut world = World::new(1);
    let disk = Arc::new(Disk::default());
    world.max_delay = 2;
    world.loss = loss;
    world.start(NodeSpec { host_blocks: 64, disk: Some(disk.clone()), ..NodeSpec::new("node-0", &[], 64) });
    for i in 1..nodes {
        world.start(NodeSpec::new(&format!("node-{i}"), &["node-0"], 64));
    }
    world.run_for(ms(3000));
    world.check_quiet();
    (world, disk)
}

fn holders(world: &World, node: usize, segment: Segment) -> Vec<Hint> {
    let mut holders = world.nodes[node].control.directory().read().holders(segment);
    holders.sort_by_key(|hint| (hint.instance, hint.tier));
    holders
}

/// A segment of `4 << size` blocks.
fn segment(rng: &mut impl Rng, size: u64) -> Segment {
    Segment(rng.random::<u64>() << 8 | (4 * (size + 1)))
}

#[test]
fn hints_of_every_tier_reach_eight_nodes_within_a_gossip_round() {
    let (mut world, disk) = cluster(8, 0);
    let names = context(1, 6);
    let instance = world.nodes[0].instance;
    let pools: Vec<_> = world.nodes[0].control.pools().collect();
    cache(&pools[0], &names);
    cache(&pools[1], &names[..3]);
    disk.0.lock().unwrap().push((names[0].segment, 1));
    world.run_for(ROUND + ms(5));
    let hint = |tier, blocks| Hint { instance, tier, blocks };
    for node in 0..8 {
        let all = [hint(CacheTier::Main, 4), hint(CacheTier::Host, 3), hint(CacheTier::Disk, 1)];
        assert_eq!(holders(&world, node, names[0].segment), all);
        assert_eq!(holders(&world, node, names[5].segment), [hint(CacheTier::Main, 2)]);
        assert_eq!(holders(&world, node, context(2, 1)[0].segment), []);
    }
    // `Advertise` does not wait for the next round.
    pools[0].cache().clear();
    world.input(0, Input::Advertise);
    world.run_for(ms(3));
    assert!((0..8).all(|node| holders(&world, node, names[5].segment).is_empty()));
    world.kill(0);
    world.run_for(ms(3000));
    assert!((1..8).all(|node| holders(&world, node, names[0].segment).is_empty()));
    assert_eq!(world.nodes[1].control.directory().read().ledger.len(), 7);
}

#[test]
fn replicas_converge_after_loss_reordering_a_partition_and_a_late_join() {
    let (mut world, disk) = cluster(4, 0);
    world.max_delay = 30;
    world.loss = 10;
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let segments: Vec<_> = (0..1500).map(|_| segment(&mut rng, 0)).collect();
    let mut truth = BTreeMap::new();
    for round in 0..80 {
        let changes: Vec<_> = (0..40).map(|_| (segments[rng.random_range(0..1500)], rng.random_range(0..5))).collect();
        let changes = BTreeMap::from_iter(changes);
        truth.extend(changes.clone());
        *disk.0.lock().unwrap() = changes.into_iter().collect();
        world.cut = if (10..50).contains(&round) { vec![2] } else { Vec::new() };
        world.run_for(ROUND);
    }
    world.start(NodeSpec::new("node-4", &["node-0"], 8));
    world.run_for(ms(15_000));
    for (segment, blocks) in truth {
        for node in 0..5 {
            let known: Vec<_> = holders(&world, node, segment).iter().map(|hint| hint.blocks).collect();
            assert_eq!(known, Vec::from_iter((blocks > 0).then_some(blocks)), "node {node}");
        }
    }
}

/// A node reports that it is ready once it has a peer's row, and its first request should find that peer's cache.
#[test]
fn a_new_member_has_the_hints_of_its_seed_when_it_has_its_row() {
    for phase in (0..100).step_by(7) {
        let (mut world, disk) = cluster(1, 0);
        world.max_delay = 0;
        disk.0.lock().unwrap().push((Segment(1), 1));
        world.run_for(ROUND + ms(phase));
        let joiner = world.start(NodeSpec::new("joiner", &[], 8));
        // The joiner's next round, which fetches the row, may now come before the seed's.
        world.run_for(ROUND - ms(10));
        world.input(joiner, Input::Join(gossip("node-0")));
        while world.nodes[joiner].control.ledger().get(world.nodes[0].instance).is_none() {
            world.run_for(ms(1));
        }
        assert_eq!(holders(&world, joiner, Segment(1)).len(), 1, "phase {phase}");
    }
}

#[test]
fn hints_that_arrive_before_their_sender_is_known_are_sent_again() {
    let (mut world, _) = cluster(24, 0);
    let disk = Arc::new(Disk(Mutex::new(vec![(Segment(1), 1)])));
    let joiner = world.start(NodeSpec { disk: Some(disk), ..NodeSpec::new("joiner", &["node-0"], 8) });
    while world.nodes.iter().any(|node| node.control.members() < joiner) {
        world.run_for(ms(1));
    }
    world.run_for(ROUND + ms(5));
    let uninformed: Vec<_> = (0..joiner).filter(|node| holders(&world, *node, Segment(1)).is_empty()).collect();
    assert!(uninformed.is_empty(), "nodes without the hint: {uninformed:?}");
}

#[test]
fn a_full_table_keeps_the_large_segments_and_the_newest() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let instance = InstanceId(1);
    let large: Vec<_> = (0..200).map(|_| segment(&mut rng, 8)).collect();
    let small: Vec<_> = (0..4 * SLOTS).map(|_| segment(&mut rng, 0)).collect();
    let directory = Directory::new(instance);
    let hints = large.iter().map(|it| (CacheTier::Disk, *it, 1000));
    let mut advertiser = Advertiser::default();
    for (tier, segment, blocks) in hints.chain(small.iter().map(|it| (CacheTier::Main, *it, 4))) {
        directory.write().set_slots(instance, advertiser.record(tier, segment, blocks).as_slice());
    }
    let contents = directory.read();
    assert!(large.iter().all(|it| contents.holders(*it) == [Hint { instance, tier: CacheTier::Disk, blocks: 1024 }]));
    assert_eq!(contents.holders(small[4 * SLOTS - 1]).len(), 1);
    assert_eq!(small.iter().filter(|it| !contents.holders(**it).is_empty()).count(), SLOTS - large.len());
}

fn members(count: u16) -> BTreeMap<NodeId, Member> {
    let member = |i| Member { address: SocketAddr::from(([10, 0, 0, 1], i)), node: NodeId(i.into()), incarnation: 0 };
    (1..=count).map(member).map(|member| (member.node, member)).collect()
}

#[test]
fn traffic_is_bounded_at_1024_nodes_and_every_peer_is_served() {
    const IP_AND_UDP_BYTES: usize = 48;
    let own = InstanceId(0);
    let up = members(1023);
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let overhead = Seal::new(&[0; 32], [1; 16]).seal([0; 24], &[]).len() + IP_AND_UDP_BYTES;
    let mut advertiser = Advertiser::default();
    let mut now = Duration::ZERO;
    let mut round = |advertiser: &mut Advertiser| {
        now += ROUND;
        advertiser.poll(now, own, &up)
    };
    // One context of 100K tokens.
    for _ in 0..40 {
        advertiser.record(CacheTier::Main, segment(&mut rng, 0), 4);
    }
    let mut informed = BTreeMap::new();
    for _ in 0..60 {
        informed.extend(round(&mut advertiser).into_iter().filter(|(_, delta)| delta.slots.len() == 40));
    }
    assert_eq!(informed.len(), 1023, "after 6 s");
    // Far more changes than the budget can carry.
    let seconds = 90;
    let mut bytes = 0;
    informed.clear();
    for _ in 0..seconds * 10 {
        for _ in 0..100 {
            advertiser.record(CacheTier::Main, segment(&mut rng, 0), 4);
        }
        for (to, delta) in round(&mut advertiser) {
            let mut encoded = Vec::new();
            Packet::Hints(delta.clone()).encode(&mut encoded);
            assert!(encoded.len() + overhead <= 1400);
            bytes += (encoded.len() + overhead) as u64;
            informed.insert(to, delta);
        }
    }
    assert!(
        (BUDGET_BYTES_S * seconds * 9 / 10..BUDGET_BYTES_S * seconds + 2 * BURST_BYTES).contains(&bytes),
        "{bytes}"
    );
    assert_eq!(informed.len(), 1023);
}

#[test]
fn a_seat_probes_each_peer_after_a_change_and_then_rarely() {
    let own = InstanceId(0);
    let up = members(3);
    let mut advertiser = Advertiser::new(true);
    for (start, segment) in [(0, Segment(1)), (300, Segment(1 << 40))] {
        advertiser.record(CacheTier::Main, segment, 1);
        let sent: usize = (start..start + 300).map(|round| advertiser.poll(ROUND * round, own, &up).len()).sum();
        assert_eq!(sent, 3 + 3 + 2, "the deltas, a probe of each peer, and one every 10 s");
    }
}

#[test]
fn an_instance_without_cached_blocks_is_silent() {
    let own = InstanceId(0);
    let up = members(3);
    let mut advertiser = Advertiser::default();
    let sent = |advertiser: &mut Advertiser, rounds: std::ops::Range<u32>| -> usize {
        rounds.map(|round| advertiser.poll(ROUND * round, own, &up).len()).sum()
    };
    advertiser.reset(NodeId(1));
    assert_eq!(sent(&mut advertiser, 0..100), 0);
    advertiser.record(CacheTier::Main, Segment(1), 1);
    assert_eq!(sent(&mut advertiser, 100..200), 3 + 50, "one delta per peer, and five probes per second");
    advertiser.record(CacheTier::Main, Segment(1), 0);
    assert!(sent(&mut advertiser, 200..300) > 3);
    assert_eq!(sent(&mut advertiser, 300..400), 0);
}

#[test]
fn a_node_without_a_model_adopts_a_shape_and_keeps_its_cache_while_it_lends_to_another() {
    let (mut world, _) = cluster(1, 0);
    world.start(NodeSpec { lender: true, lend: 1.0, ..NodeSpec::new("lender", &["node-0"], 64) });
    world.run_for(ms(1000));
    let names = context(1, 4);
    let lender = world.nodes[1].instance;
    assert_eq!(world.nodes[0].control.directory().read().ledger.get(lender).unwrap().shape, Some(shape(2)));
    cache(&world.nodes[1].control.rmanager().pool().unwrap(), &names);
    world.run_for(ms(200));
    assert_eq!(holders(&world, 0, names[0].segment).len(), 1);
    world.start(NodeSpec { layers: 4, ..NodeSpec::new("other", &["node-0"], 64) });
    world.run_for(ms(1000));
    world.input(2, Input::Borrow { request: 1, blocks: 1, avoid: &[], only: Some(lender), host_tiers: false });
    world.run_for(ms(200));
    assert_eq!(world.nodes[1].control.rmanager().loans().count(), 1);
    assert_eq!(holders(&world, 0, names[0].segment).len(), 1);
}

#[test]
fn the_directory_has_local_corrections_at_once() {
    let (mut world, _) = cluster(2, 0);
    let creditor = world.nodes[1].instance;
    world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    while world.nodes[0].loans.is_empty() {
        world.run_for(Duration::from_micros(100));
    }
    assert_eq!(world.nodes[0].control.directory().read().ledger.get(creditor).unwrap().lent(), 10);
}

#[test]
fn a_clear_spreads_and_shows_in_a_row_only_when_it_is_done() {
    let (mut world, _) = cluster(3, 0);
    let shown = |world: &World| -> Vec<u64> {
        let contents = world.nodes[0].control.directory().read();
        world.nodes.iter().map(|node| contents.ledger.get(node.instance).unwrap().cleared_at).collect()
    };
    world.input(0, Input::ClearCache { at_ms: 50 });
    world.input(0, Input::ClearCache { at_ms: 50 });
    world.run_for(ms(1000));
    assert_eq!((shown(&world), world.nodes[0].control.latest_clear()), (vec![0, 0, 0], 50));
    world.input(0, Input::CacheCleared { at_ms: 50 });
    world.run_for(ms(1000));
    world.input(1, Input::CacheCleared { at_ms: 50 });
    world.run_for(ms(1000));
    assert_eq!(shown(&world), [50, 50, 0]);
    assert!(world.nodes.iter().all(|node| node.clears == [50]));
    // Of two nodes that restart, only the one whose disk has missed the request clears it.
    for (address, cleared_at) in [("missed", 49), ("current", 50)] {
        world.start(NodeSpec { cleared_at, ..NodeSpec::new(address, &["node-0"], 8) });
    }
    world.run_for(ms(2000));
    assert_eq!((&world.nodes[3].clears[..], &world.nodes[4].clears[..]), (&[50][..], &[][..]));
    assert_eq!(shown(&world)[3..], [49, 50]);
}

#[test]
fn a_node_with_api_keys_clears_its_cache_only_for_a_proof_of_them() {
    use crate::control::authority::Authority::{Account, Open, Secret};
    let (mut world, _) = cluster(1, 0);
    let start = |world: &mut World, authority| {
        let address = format!("peer-{}", world.nodes.len());
        world.start(NodeSpec { authority, ..NodeSpec::new(&address, &["node-0"], 8) });
        world.run_for(ms(2000));
    };
    [Secret([1; 32]), Secret([1; 32]), Secret([2; 32]), Account([3; 32]), Open]
        .into_iter()
        .for_each(|it| start(&mut world, it));
    for (node, at_ms) in [(0, 50), (1, 60)] {
        [Input::ClearCache { at_ms }, Input::CacheCleared { at_ms }].into_iter().for_each(|it| world.input(node, it));
        world.run_for(ms(2000));
    }
    let clears = Vec::from_iter(world.nodes.iter().map(|node| &node.clears[..]));
    assert_eq!(clears, [&[50, 60][..], &[60], &[60], &[], &[60], &[50, 60]]);
    // A node without keys passes the proof on.
    world.input(0, Input::CacheCleared { at_ms: 60 });
    [1, 2].into_iter().for_each(|node| world.input(node, Input::Leave));
    start(&mut world, Secret([1; 32]));
    assert_eq!(world.nodes[6].clears, [60]);
}
