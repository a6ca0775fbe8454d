mod rig;

use distkv_cluster::control::message::Service;
use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::transfer::Destination;
use distkv_codec::DecodeError;
use distkv_fabric::select::Kind;
use distkv_fabric::{Access, Memory};
use distkv_kv::error::MemoryError;
use distkv_kv::name::BlockName;
use distkv_kv::rblock::KvShape;
use distkv_kv::tiers::Source;
use distkv_schedule::cooperative::wire::Body;
use distkv_schedule::cooperative::{self, RingId};

use self::rig::*;
use super::disk::DiskConfig;
use super::wire::{Get, Hello, Lent, MAX_GETS, Message, Offer, Reason, Selection};
use super::*;
use crate::event::OwnedEvent;

/// The deadline of tests in which it must expire.
const SHORT: Duration = Duration::from_secs(2);

fn cached(shape: KvShape, names: Vec<BlockName>, key: Vec<u8>) -> Get {
    Get { id: 1, shape, selection: Selection::Cached { cleared_at: 0, names }, layer: None, key }
}

fn flags(runs: &[(bool, usize)]) -> Vec<bool> {
    runs.iter().flat_map(|&(flag, len)| vec![flag; len]).collect()
}

#[test]
fn a_fetch_longer_than_the_ring_has_hits_and_misses_over_every_transport() {
    for (shape, count) in [(LARGE, 80), (SMALL, 9000)] {
        let names = names(1, count);
        let source = pool(shape, count as u32);
        let expected: Vec<_> = (0..count).map(|at| at % 7 != 3 && !(16..24).contains(&at)).collect();
        store(&source, &(0..count).rev().filter(|&at| expected[at]).map(|at| names[at]).collect::<Vec<_>>());
        for kind in KINDS {
            let mut cluster = Cluster::new();
            let holder = cluster.node(&[kind], std::slice::from_ref(&source));
            let node = cluster.node(&[kind], &[pool(shape, count as u32)]);
            assert!(node.fetch(holder.id, &names) == expected, "{kind}");
            let bytes = (expected.iter().filter(|found| **found).count() * shape.block_bytes()) as u64;
            assert_eq!((node.service.stats().fetched_bytes, holder.service.stats().served_bytes), (bytes, bytes));
            assert_eq!(source.table().counts().used, 0);
        }
    }
}

#[test]
fn a_long_load_is_divided_among_the_adapters_of_a_transport() {
    let mut cluster = Cluster::new();
    let mut adapters = [Kind::Tcp; 3].map(Scripted::new);
    let node = cluster.node(&[Kind::Tcp; 3], &[pool(LARGE, 192)]);
    let holder = cluster.member(&adapters.each_ref().map(|peer| peer.transport.address()));
    let names = names(1, 192);
    let load = node.load(Source::Peer(holder), &names);
    // No adapter replies before all have a full window of requests.
    let requests = adapters.each_mut().map(|adapter| [(); 8].map(|()| adapter.next_get()));
    for (adapter, requests) in adapters.iter_mut().zip(requests) {
        for (connection, get) in requests {
            adapter.write_blocks(connection, &get);
            adapter.confirm(connection, &get);
        }
    }
    assert_eq!(load.finish_with(&mut adapters), [true; 192]);
}

#[test]
fn a_load_completes_if_an_adapter_is_unreachable_or_the_peer_has_fewer() {
    let mut cluster = Cluster::new();
    let names = names(1, 40);
    let holder = cluster.node(&[Kind::Loopback; 3], &[pool(LARGE, 40)]);
    store(&holder.pools[0], &names);
    cluster.change(holder.id, |row| row.profile.cache[1] = bind(Kind::Loopback).address().0);
    let node = cluster.node(&[Kind::Loopback; 4], &[pool(LARGE, 40)]);
    for _ in 0..2 {
        assert_eq!(node.fetch(holder.id, &names), [true; 40]);
        wait_for("the failure", || node.service.stats().failed_connections > 0);
        assert_eq!(node.service.stats().failed_connections, 1, "the second load avoids that adapter");
    }
}

#[test]
fn a_load_of_a_node_without_adapters_ends_and_finds_nothing() {
    let mut cluster = Cluster::new();
    let names = names(1, 4);
    let holder = cluster.node(&[Kind::Loopback], &[pool(LARGE, 4)]);
    store(&holder.pools[0], &names);
    assert_eq!(cluster.node(&[], &[pool(LARGE, 4)]).fetch(holder.id, &names), [false; 4]);
}

#[test]
fn more_loads_than_slots_complete_in_both_directions() {
    let mut cluster = Cluster::new();
    let nodes = [0, 1].map(|_| cluster.node(&[Kind::Tcp], &[pool(LARGE, 72)]));
    let contexts = [names(0, 10), names(1, 10)];
    nodes.iter().zip(&contexts).for_each(|(node, names)| store(&node.pools[0], names));
    let load = |at: usize| nodes[at % 2].load(Source::Peer(nodes[1 - at % 2].id), &contexts[1 - at % 2]);
    let loads: Vec<_> = (0..12).map(load).collect();
    loads.into_iter().for_each(|load| assert_eq!(load.finish(), [true; 10]));
    assert_eq!(nodes[0].fetch(nodes[1].id, &[]), [false; 0]);
}

#[test]
fn one_request_is_served_from_gpu_host_tier_and_disk() {
    let dir = tempfile::tempdir().unwrap();
    let names = names(1, 8);
    let written = pool(LARGE, 2);
    let pools = vec![written.clone()];
    let config = DiskConfig { dir: dir.path().join("kv"), limit_bytes: Some(1 << 30) };
    let disk = DiskTier::start(config, Arc::new(move || pools.clone())).unwrap();
    store(&written, &[names[0], names[5]]);
    disk.flush(Instant::now() + PATIENCE);

    let mut cluster = Cluster::new();
    cluster.disk = Some(disk);
    let holder = cluster.node(&[Kind::Shm], &[gpu_pool(LARGE, 16).0, pool(LARGE, 16)]);
    store(&holder.pools[0], &[names[1], names[4]]);
    store(&holder.pools[1], &[names[2], names[7]]);
    let node = cluster.node(&[Kind::Shm], &[gpu_pool(LARGE, 8).0]);
    assert_eq!(node.fetch(holder.id, &names), [true, true, true, false, true, true, false, true]);
    assert_eq!(node.load(Source::Disk, &names).finish(), [false; 8], "this node has no disk");
}

#[test]
fn another_shape_or_clear_time_is_a_miss() {
    let mut cluster = Cluster::new();
    let names = names(1, 3);
    let holder = cluster.node(&[Kind::Loopback], &[pool(SMALL, 4)]);
    store(&holder.pools[0], &names);
    let same_size = cluster.node(&[Kind::Loopback], &[pool(KvShape { kv_heads: 2, head_dim: 2, ..SMALL }, 4)]);
    assert_eq!(same_size.fetch(holder.id, &names), [false; 3]);
    let node = cluster.node(&[Kind::Loopback], &[pool(SMALL, 4)]);
    for (own, theirs) in [(5, 0), (5, 6), (6, 6)] {
        cluster.change(node.id, |row| row.cleared_at = own);
        cluster.change(holder.id, |row| row.cleared_at = theirs);
        assert_eq!(node.fetch(holder.id, &names), [own == theirs; 3]);
    }
}

#[test]
fn a_clear_during_a_fetch_makes_it_a_miss() {
    let mut cluster = Cluster::new();
    let mut peer = Scripted::new(Kind::Loopback);
    let node = cluster.node(&[Kind::Loopback], &[pool(SMALL, 4)]);
    let load = node.load(Source::Peer(cluster.member(&[peer.transport.address()])), &names(1, 2));
    let (connection, get) = peer.next_get();
    peer.write_blocks(connection, &get);
    cluster.change(node.id, |row| row.cleared_at = 1);
    peer.confirm(connection, &get);
    assert_eq!(load.finish(), [false; 2]);
}

#[test]
fn a_block_that_is_evicted_while_it_is_staged_is_a_miss() {
    let mut cluster = Cluster::new();
    let wanted = names(1, 4);
    let (source, gpu) = gpu_pool(SMALL, 4);
    store(&source, &wanted);
    let evicting = Arc::downgrade(&source);
    *lock(&gpu.on_copy) = Box::new(move || {
        store(&evicting.upgrade().unwrap(), &names(2, 1));
        Ok(())
    });
    let holder = cluster.node(&[Kind::Tcp], &[source]);
    assert_eq!(cluster.node(&[Kind::Tcp], &[pool(SMALL, 4)]).fetch(holder.id, &wanted), [false, true, true, true]);
}

#[test]
fn a_block_that_is_evicted_while_the_transport_reads_it_is_a_miss() {
    // On both transports, the first write waits until the requester polls.
    for kind in [Kind::Loopback, Kind::Shm] {
        let mut cluster = Cluster::new();
        let mut peer = Scripted::new(kind);
        let wanted = names(1, 3);
        let holder = cluster.node(&[kind], &[pool(LARGE, 3)]);
        store(&holder.pools[0], &wanted);
        let region = peer.transport.register(&Memory::new(wire::CHUNK_BYTES).unwrap(), Access::RemoteWrite).unwrap();
        let key = peer.transport.remote_key(region).unwrap().0;
        let hello = Hello { instance: InstanceId(9) }.encode();
        let connection = peer.transport.connect(&holder.service.addresses()[0], &hello).unwrap();
        peer.next(|event| matches!(event, OwnedEvent::Connected(_)).then_some(()));
        let get = Message::Get(cached(LARGE, wanted, key));
        peer.transport.send(connection, &get.encode()).unwrap();
        wait_for("the lookup", || holder.service.stats().requested_blocks == 3);
        store(&holder.pools[0], &names(2, 1));
        let reply = peer.next(|event| if let OwnedEvent::Message(_, bytes) = event { Some(bytes) } else { None });
        assert_eq!(Message::decode(&reply), Ok(Message::Found { id: 1, found: vec![false, true, true] }));
    }
}

#[test]
fn a_failing_copier_causes_misses_on_either_side() {
    let mut cluster = Cluster::new();
    let names = names(1, 2);
    let pools = [gpu_pool(SMALL, 2), gpu_pool(SMALL, 2)];
    store(&pools[0].0, &names);
    let [holder, node] = [0, 1].map(|at| cluster.node(&[Kind::Shm], std::slice::from_ref(&pools[at].0)));
    for (_, gpu) in &pools {
        *lock(&gpu.on_copy) = Box::new(|| Err(MemoryError::Failed("injected".into())));
        assert_eq!(node.fetch(holder.id, &names), [false; 2]);
        *lock(&gpu.on_copy) = Box::new(|| Ok(()));
        assert_eq!(node.fetch(holder.id, &names), [true; 2]);
    }
}

#[test]
fn a_load_keeps_what_arrived_before_the_peer_died_or_fell_silent() {
    for (kind, dies) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut cluster = Cluster::new();
        let mut peer = Scripted::new(kind);
        cluster.deadline = if dies { PATIENCE * 2 } else { SHORT };
        let node = cluster.node(&[kind], &[pool(LARGE, 72)]);
        let load = node.load(Source::Peer(cluster.member(&[peer.transport.address()])), &names(1, 72));
        let (connection, get) = peer.next_get();
        peer.write_blocks(connection, &get);
        peer.confirm(connection, &get);
        // The ninth request reuses the first slot, so the first chunk is in the pool by then.
        let later: Vec<_> = (0..8).map(|_| peer.next_get().1).collect();
        peer.write_blocks(connection, &later[0]);
        let _alive = (!dies).then_some(peer);
        assert_eq!(load.finish(), flags(&[(true, 8), (false, 64)]), "{kind}");
        assert_eq!(node.service.stats().failed_connections, 1);
    }
}

#[test]
fn a_load_from_a_silent_peer_ends_when_the_peer_is_declared_dead() {
    let mut cluster = Cluster::new();
    let mut peer = Scripted::new(Kind::Tcp);
    cluster.deadline = PATIENCE * 2;
    let node = cluster.node(&[Kind::Tcp], &[pool(LARGE, 8)]);
    let member = cluster.member(&[peer.transport.address()]);
    let load = node.load(Source::Peer(member), &names(1, 8));
    peer.next_get();
    cluster.declare_dead(member);
    assert_eq!(load.finish(), [false; 8]);
}

#[test]
fn the_slots_of_lost_connections_hold_no_memory() {
    for kind in KINDS {
        let mut cluster = Cluster::new();
        let node = cluster.node(&[kind], &[pool(LARGE, 8)]);
        let mut used = Vec::new();
        // A released slot is used last, so each load takes the next one.
        for slot in (0..4).map(distkv_cluster::transfer::Slot::Receive) {
            let mut peer = Scripted::new(kind);
            let load = node.load(Source::Peer(cluster.member(&[peer.transport.address()])), &names(1, 8));
            peer.next_get();
            used.push(Arc::downgrade(&node.service.0.shared.staging.memory(slot, &LARGE).unwrap()));
            let is_allocated = Vec::from_iter(used.iter().map(|memory| memory.strong_count() > 0));
            assert_eq!(is_allocated, flags(&[(false, used.len() - 1), (true, 1)]), "{kind}");
            drop(peer);
            assert_eq!(load.finish(), [false; 8]);
            wait_for("the slot's release", || {
                let memory = node.service.0.shared.staging.memory(slot, &LARGE).unwrap();
                !std::ptr::eq(Arc::as_ptr(&memory), used.last().unwrap().as_ptr())
            });
        }
    }
}

#[test]
fn a_late_write_does_not_reach_a_later_transfer() {
    let mut cluster = Cluster::new();
    let mut late = Scripted::new(Kind::Shm);
    let mut next = Scripted::new(Kind::Shm);
    cluster.deadline = SHORT;
    let node = cluster.node(&[Kind::Shm], &[pool(LARGE, 8)]);
    let load = node.load(Source::Peer(cluster.member(&[late.transport.address()])), &names(1, 8));
    let (late_connection, late_get) = late.next_get();
    // This maps the slot into the peer, which then stops polling and so does not see the disconnect.
    late.write_blocks(late_connection, &late_get);
    assert_eq!(load.finish(), [false; 8]);

    let load = node.load(Source::Peer(cluster.member(&[next.transport.address()])), &names(2, 8));
    let (connection, get) = next.next_get();
    next.write_blocks(connection, &get);
    late.write(late_connection, &late_get, &vec![0xff; wire::CHUNK_BYTES]);
    next.confirm(connection, &get);
    assert_eq!(load.finish_with(&mut [next]), [true; 8]);
}

#[test]
fn an_address_that_does_not_connect_is_skipped() {
    let mut cluster = Cluster::new();
    let names = names(1, 2);
    cluster.deadline = SHORT;
    let holder = cluster.node(&[Kind::Tcp], &[pool(SMALL, 2)]);
    store(&holder.pools[0], &names);
    let gone = bind(Kind::Loopback).address();
    let silent = bind(Kind::Shm);
    cluster.change(holder.id, |row| drop(row.profile.cache.splice(..0, [gone.0, silent.address().0])));
    let node = cluster.node(&KINDS, &[pool(SMALL, 2)]);
    for _ in 0..2 {
        assert_eq!(node.fetch(holder.id, &names), [true; 2]);
        assert_eq!(node.service.stats().failed_connections, 2);
    }
    assert_eq!(node.fetch(InstanceId(99), &names), [false; 2]);
}

#[test]
fn stopping_completes_current_and_later_loads() {
    let mut cluster = Cluster::new();
    let mut peer = Scripted::new(Kind::Tcp);
    cluster.deadline = PATIENCE * 2;
    let node = cluster.node(&[Kind::Tcp], &[pool(SMALL, 8)]);
    let id = cluster.member(&[peer.transport.address()]);
    let loads: Vec<_> = (0..4).map(|context| node.load(Source::Peer(id), &names(context, 2))).collect();
    peer.next_get();
    node.service.stop();
    loads.into_iter().for_each(|load| assert_eq!(load.finish(), [false; 2]));
    assert_eq!(node.fetch(id, &names(1, 2)), [false; 2]);
}

#[test]
fn a_malformed_reply_is_a_miss() {
    let replies: [fn(&Get) -> Vec<u8>; 3] = [
        |_| vec![0xff; 40],
        |get| Message::Found { id: get.id + 1, found: vec![true; 2] }.encode(),
        |get| Message::Found { id: get.id, found: vec![true; 3] }.encode(),
    ];
    let mut cluster = Cluster::new();
    let mut peer = Scripted::new(Kind::Tcp);
    cluster.deadline = PATIENCE * 2;
    let node = cluster.node(&[Kind::Tcp], &[pool(SMALL, 2)]);
    let id = cluster.member(&[peer.transport.address()]);
    for reply in replies {
        let load = node.load(Source::Peer(id), &names(1, 2));
        let (connection, get) = peer.next_get();
        peer.transport.send(connection, &reply(&get)).unwrap();
        assert_eq!(load.finish(), [false; 2]);
    }
}

#[test]
fn malformed_requests_close_only_their_connection() {
    let mut cluster = Cluster::new();
    let mut peer = Scripted::new(Kind::Shm);
    let names = names(1, 2);
    let holder = cluster.node(&[Kind::Shm], &[pool(LARGE, 2)]);
    store(&holder.pools[0], &names);
    let region = peer.transport.register(&Memory::new(wire::CHUNK_BYTES).unwrap(), Access::RemoteWrite).unwrap();
    let key = peer.transport.remote_key(region).unwrap().0;
    let get = cached(LARGE, names.clone(), key);
    let hello = Hello { instance: InstanceId(9) }.encode();
    let encode = |get| Message::Get(get).encode();
    for (hello, messages) in [
        (&b"GET / HTTP/1.1"[..], vec![]),
        (&hello[..], vec![vec![0; 3]]),
        (&hello[..], vec![encode(Get { key: vec![1, 2], ..get.clone() })]),
        (&hello[..], vec![encode(Get { layer: Some(0), ..get.clone() })]),
        (&hello[..], vec![encode(cached(LARGE, rig::names(1, 9), get.key.clone()))]),
        (&hello[..], vec![encode(get.clone()); 2 * MAX_GETS]),
        (&hello[..], vec![Message::Stored { id: 1, stored: Vec::new() }.encode()]),
    ] {
        let before = holder.service.stats().failed_connections;
        let connection = peer.transport.connect(&holder.service.addresses()[0], hello).unwrap();
        // The holder may have closed the connection already. Without a poll here, none of its writes can finish.
        messages.iter().for_each(|message| drop(peer.transport.send(connection, message)));
        wait_for("the refusal", || holder.service.stats().failed_connections > before);
        peer.wait_until_closed(connection);
    }
    assert_eq!(cluster.node(&[Kind::Shm], &[pool(LARGE, 2)]).fetch(holder.id, &names), [true; 2]);
}

#[test]
fn blocks_are_demoted_from_the_gpu_and_offered_on_to_a_lender() {
    for kind in KINDS {
        let mut cluster = Cluster::new();
        let names = names(1, 4);
        let lender = cluster.lender(kind, pool(SMALL, 256));
        let node = cluster.node(&[kind], &[gpu_pool(SMALL, 4).0, pool(SMALL, 32)]);
        store(&node.pools[0], &names);
        wait_for("write-back", || node.pools.iter().all(|pool| pool.cache().spare() == pool.blocks() as usize));
        // A block is clean once it has been sent, which is before the lender has stored it.
        let bytes = 4 * SMALL.block_bytes() as u64;
        wait_for("the lender", || {
            lender.service.stats().accepted_bytes >= bytes && lender.pools[0].table().counts().used == 0
        });
        assert!(holds(&node.pools[1], &names) && holds(&lender.pools[0], &names));
        assert_eq!((node.service.stats().demoted_bytes, lender.service.stats().accepted_bytes), (bytes, bytes));
    }
}

#[test]
fn a_receiver_frees_its_blocks_if_the_offering_peer_dies() {
    let mut cluster = Cluster::new();
    let mut peer = Scripted::new(Kind::Tcp);
    let lender = cluster.lender(Kind::Tcp, pool(SMALL, 8));
    let hello = Hello { instance: cluster.member(&[peer.transport.address()]) }.encode();
    let connection = peer.transport.connect(&lender.service.addresses()[0], &hello).unwrap();
    let offer = |id, cleared_at| {
        Message::Offer(Offer { id, shape: SMALL, cleared_at, names: names(1, 3), reason: Reason::WriteBack }).encode()
    };
    peer.transport.send(connection, &offer(1, 7)).unwrap();
    let reply = peer.next(|event| if let OwnedEvent::Message(_, bytes) = event { Some(bytes) } else { None });
    assert_eq!(Message::decode(&reply), Ok(Message::Stored { id: 1, stored: Vec::new() }));
    peer.transport.send(connection, &offer(2, 0)).unwrap();
    peer.next_get();
    assert_eq!(lender.pools[0].table().counts().used, 3);
    drop(peer);
    wait_for("free blocks", || lender.pools[0].table().counts().free == 8);
}

#[test]
fn a_drain_passes_over_a_dead_peer_and_hands_on_both_tiers() {
    let mut cluster = Cluster::new();
    let names = names(1, 12);
    let node = cluster.node(&[Kind::Shm], &[gpu_pool(LARGE, 32).0, pool(LARGE, 32)]);
    store(&node.pools[0], &names[..6]);
    store(&node.pools[1], &names[6..]);
    let [dead, lender] = [64, 16].map(|blocks| cluster.lender(Kind::Shm, pool(LARGE, blocks)));
    dead.service.stop();
    assert!(!node.service.is_drained());
    cluster.change(node.id, |row| row.service = Service::Draining);
    node.service.drain();
    wait_for("the drain", || node.service.is_drained());
    assert!(holds(&lender.pools[0], &names));

    let without_pool = cluster.node(&[], &[]);
    without_pool.service.drain();
    wait_for("the drain", || without_pool.service.is_drained());
}

/// A creditor that has placed `names` under a loan with one more block, and a debtor.
fn lend(cluster: &mut Cluster, names: &[BlockName]) -> (Node, RManager, Node, Lent) {
    let debtor = cluster.node(&[Kind::Tcp], &[gpu_pool(LARGE, 32).0]);
    let source = gpu_pool(LARGE, 32).0;
    let mut manager = RManager::new(PoolSource::Pool(source.clone()), 1.0, PATIENCE);
    cluster.loans = vec![manager.lent_pool().clone()];
    let creditor = cluster.node(&[Kind::Tcp], std::slice::from_ref(&source));
    let grant = manager.reserve(Duration::ZERO, debtor.id, 1, names.len() as u32 + 1, &LARGE).unwrap();
    let blocks = manager.lent_pool().loan(grant.loan).unwrap().indices();
    for (&block, &name) in blocks.iter().zip(names) {
        fill(&source, block, name);
        source.table().publish(block, grant.loan).unwrap();
    }
    let lent = Lent { creditor: creditor.id, debtor: debtor.id, loan: grant.loan, epoch: grant.epoch, blocks };
    (creditor, manager, debtor, lent)
}

#[test]
fn only_the_placed_blocks_of_the_debtors_own_loan_migrate_home() {
    let mut cluster = Cluster::new();
    let names = names(1, 21);
    let (creditor, mut manager, debtor, lent) = lend(&mut cluster, &names[..20]);
    // Lent blocks need no names, so a clear does not affect them.
    cluster.change(creditor.id, |row| row.cleared_at = 7);
    assert_eq!(debtor.migrate_home(&lent, &names), flags(&[(true, 20), (false, 1)]));
    for wrong in [Lent { epoch: lent.epoch + 1, ..lent.clone() }, Lent { debtor: InstanceId(9), ..lent.clone() }] {
        assert_eq!(debtor.migrate_home(&wrong, &names), [false; 21]);
    }
    assert!(manager.repay(debtor.id, lent.loan, lent.epoch));
    assert_eq!(debtor.migrate_home(&lent, &names), [false; 21]);
}

#[test]
fn blocks_migrate_between_two_creditors_without_passing_through_the_debtor() {
    let mut cluster = Cluster::new();
    let names = names(1, 21);
    let (_creditor, _manager, debtor, from) = lend(&mut cluster, &names[..20]);
    let other = cluster.lender(Kind::Tcp, pool(LARGE, 32));
    let (sender, done) = mpsc::channel();
    let to = Destination::Creditor(other.id, names.clone());
    debtor.service.migrate(Move { from, to }, Box::new(move |stored| sender.send(stored).unwrap()));
    assert_eq!(done.recv_timeout(PATIENCE).unwrap(), flags(&[(true, 20), (false, 1)]));
    assert!(holds(&other.pools[0], &names[..20]));
    assert_eq!((debtor.service.stats(), debtor.pools[0].table().counts().free), (TransferStats::default(), 32));
}

#[test]
fn messages_round_trip_and_reject_truncation_and_other_versions() {
    let names = names(1, 2);
    let ring = RingId { runner: InstanceId(9), serial: 1 };
    let layer = |layer| {
        let selection = Selection::Prompt { ring, end: 4, slice: 2, first: 3, count: 1 };
        Message::Get(Get { id: 5, shape: SMALL, selection, layer, key: vec![4; 9] })
    };
    for message in [
        Message::Get(cached(SMALL, names.clone(), vec![4; 9])),
        layer(Some(2)),
        layer(None),
        Message::Found { id: 2, found: vec![true, false] },
        Message::Offer(Offer { id: 3, shape: SMALL, cleared_at: 3, names, reason: Reason::Drain }),
        Message::Stored { id: 4, stored: vec![false, true] },
        Message::Ring(cooperative::wire::Message { ring, body: Body::End { completed: true } }),
    ] {
        let bytes = message.encode();
        assert_eq!(Message::decode(&bytes), Ok(message));
        assert!((0..bytes.len()).all(|len| Message::decode(&bytes[..len]).is_err()));
        assert_eq!(Message::decode(&[&bytes[..], &[0]].concat()), Err(DecodeError::Trailing(1)));
    }
    let cached_layer = Message::Get(Get { layer: Some(0), ..cached(SMALL, Vec::new(), Vec::new()) });
    assert!(
        [cached_layer, layer(Some(SMALL.layers))].iter().all(|invalid| Message::decode(&invalid.encode()).is_err())
    );
    let mut hello = Hello { instance: InstanceId(1) }.encode();
    hello[4] -= 1;
    assert!(matches!(Hello::decode(&hello), Err(DecodeError::Version { .. })));
}
