//! Scenario tests with a few controllers.

use distkv_kv::rblock::{InstanceId, LoanId, NodeId};
use proptest::prelude::*;

use super::network::{LEASE, NodeSpec, World, gossip, ms};
use super::shape;
use crate::control::controller::{BorrowError, Config, ConfigError, ControlAction, Controller, Input, Note};
use crate::control::message::{BlockRange, Digest, Message, Packet, Refusal, Renewal, Role, Service, VERSION};
use crate::control::rmanager::{PoolSource, RManager};
use crate::control::row::{MAX_ADDRESS, Profile, Row, Stamp, Tier, TierRow};
use crate::control::seal::Seal;
use crate::control::swim::{Change, Member, Swim};

/// A converged cluster in which node `i` has `blocks[i]` blocks.
pub(super) fn cluster(seed: u64, blocks: &[u32]) -> World {
    let mut world = World::new(seed);
    for (i, blocks) in blocks.iter().enumerate() {
        world.start(NodeSpec::new(&format!("node-{i}"), &["node-0"], *blocks));
    }
    world.run_for(ms(3000));
    world.check_quiet();
    world
}

fn dropped(world: &World, node: usize, why: &str) -> bool {
    let dropped = |note: &Note| matches!(note, Note::Dropped { reason, .. } if reason.contains(why));
    world.nodes[node].notes.iter().any(dropped)
}

fn hello(instance: u64) -> Message {
    Message::Hello { cluster: [1; 16], instance: InstanceId(instance) }
}

fn profile(address: &str) -> Profile {
    Profile {
        cache: Vec::new(),
        role: Role::Engine,
        model: None,
        host: 1,
        location: Default::default(),
        rank: 0,
        layout: Default::default(),
        control: vec![address.into()],
        creditor: vec!["somewhere".into()],
        http: String::new(),
        peers: None,
        updates: None,
    }
}

fn bytes(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

#[test]
fn joining_any_member_introduces_the_rest() {
    let mut world = World::new(1);
    for i in 0..6 {
        // A chain: each node knows only its predecessor.
        let before = format!("node-{}", i32::max(i - 1, 0));
        world.start(NodeSpec::new(&format!("node-{i}"), &[&before], 8));
    }
    world.run_for(ms(3000));
    world.check_quiet();
    let view = world.nodes[3].control.view(world.now);
    assert_eq!((view.instances.len(), view.links.len()), (6, 0), "connections are only opened on demand");
    assert!(view.instances[0].me && view.instances.iter().all(|i| i.row.is_some()));
    let json = serde_json::to_value(&view).unwrap();
    assert_eq!(json["instances"][0]["row"]["service"], "serving");
    assert_eq!(serde_json::from_value::<crate::control::view::LedgerView>(json).unwrap(), view);
}

#[test]
fn two_nodes_that_dial_each_other_at_once_both_get_through() {
    for seed in 0..50 {
        let mut world = World::new(seed);
        world.start(NodeSpec::new("a", &["b"], 8));
        world.start(NodeSpec::new("b", &["a"], 8));
        world.run_for(ms(3000));
        for node in 0..2 {
            world.input(node, Input::Borrow { request: 1, blocks: 2, avoid: &[], only: None, host_tiers: false });
        }
        world.run_for(ms(500));
        assert!(world.log.matches("PeerAccepted").count() == 2, "both nodes must accept a connection");
        assert!(world.nodes.iter().all(|n| n.loans.len() == 1), "seed {seed}");
    }
}

#[test]
fn node_that_joins_itself_stays_alone() {
    let mut world = World::new(1);
    world.start(NodeSpec::new("node-0", &["node-0"], 8));
    world.run_for(ms(10_000));
    assert_eq!(world.nodes[0].control.members(), 0);
    assert!(!world.log.contains("Datagram"));
}

#[test]
fn node_of_another_cluster_is_rejected() {
    let mut world = World::new(1);
    world.start(NodeSpec::new("node-0", &[], 8));
    world.start(NodeSpec { cluster: 2, ..NodeSpec::new("node-1", &["node-0"], 8) });
    world.run_for(ms(5000));
    assert_eq!((world.nodes[0].control.members(), world.nodes[1].control.members()), (0, 0));
    let stats = world.nodes[0].control.stats();
    assert!(stats.unsealed > 0 && stats.garbage == 0);
    assert_eq!(world.log.matches(" 0 > Datagram").count(), 1, "one reply, so the sender logs the mismatch too");
    assert!(world.nodes[1].control.stats().unsealed > 0);
    // A direct control connection from outside the cluster is rejected too.
    let conn = world.raw_connection(0);
    let foreign = bytes(&Message::Hello { cluster: [2; 16], instance: InstanceId(9) });
    world.input(0, Input::PeerMessage { conn, bytes: &foreign });
    assert!(!world.is_open(conn) && world.nodes[0].control.stats().foreign == 1);
}

#[test]
fn node_of_the_previous_release_is_refused_and_told_the_version() {
    let mut world = cluster(1, &[8]);
    // A join request in version 6 of the protocol: the version, the type, then the SWIM message.
    let old = Seal::new(&[0; 32], [1; 16]).seal([3; 24], &[6, 1, 0, 127, 0, 0, 1]);
    let control = &mut world.nodes[0].control;
    let from = gossip("node-9");
    let mut outputs = Vec::new();
    for _ in 0..2 {
        control.handle(world.now, Input::Datagram { from, bytes: &old });
        outputs.extend(std::iter::from_fn(|| control.poll_action()));
    }
    let [ControlAction::Note(Note::DatagramsRejected { reason, .. }), ControlAction::Datagram { to, bytes }] =
        &outputs[..]
    else {
        panic!("expected one log entry and one reply: {outputs:?}");
    };
    assert!(reason.contains("the peer speaks version 6 of the control protocol"), "{reason}");
    // Every release decrypts the reply in the same way, and reads the version from its first byte.
    let reply = Seal::new(&[0; 32], [1; 16]).open(bytes).unwrap();
    assert_eq!((*to, bytes[0], reply[0]), (from, 1, VERSION));
    assert_eq!(control.members(), 0);
}

#[test]
fn partitioned_creditor_is_down_within_two_seconds_and_rejoins() {
    let mut world = cluster(1, &[8, 40, 40, 40, 40]);
    world.input(0, Input::Borrow { request: 1, blocks: 20, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(500));
    let creditor = world.nodes.iter().position(|n| n.control.rmanager().lent() > 0).unwrap();
    world.cut.push(creditor);
    world.run_for(ms(2000));
    assert!(world.nodes[0].loans.is_empty() && world.nodes[0].lost.len() == 1, "the loan must be reported lost");
    assert!(!world.up(0, creditor));
    assert_eq!(world.nodes[creditor].control.rmanager().lent(), 20, "the lease has not expired yet");
    world.run_for(LEASE);
    assert_eq!(world.nodes[creditor].control.rmanager().lent(), 0, "the lease has expired");
    world.cut.clear();
    world.run_for(ms(6000));
    world.check_quiet();
    assert!(world.nodes[creditor].notes.iter().any(|note| matches!(note, Note::Rejoined(_))));
    world.input(0, Input::Borrow { request: 2, blocks: 60, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(500));
    assert!(world.nodes[0].loans[&2].iter().any(|l| l.creditor == world.nodes[creditor].instance), "must lend again");
}

#[test]
fn replica_is_not_borrowed_from_the_creditor_of_the_original() {
    let mut world = cluster(1, &[8, 40, 40]);
    world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(500));
    let first = world.nodes[0].loans[&1][0].creditor;
    world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[first], only: None, host_tiers: false });
    world.run_for(ms(500));
    assert_ne!(world.nodes[0].loans[&1][1].creditor, first);
    world.input(0, Input::Borrow { request: 2, blocks: 20, avoid: &[first], only: None, host_tiers: false });
    world.run_for(ms(500));
    assert_eq!(world.nodes[0].refused, [2], "must fail rather than use the avoided creditor");
}

#[test]
fn malformed_message_only_closes_its_connection() {
    let mut world = cluster(1, &[32, 32]);
    let before_hello = bytes(&Message::HeartbeatAck { sent_us: 1 });
    let truncated = bytes(&hello(9))[..19].to_vec();
    let host_tier = bytes(&hello(InstanceId(9).host_tier().0));
    let future = vec![99, 1, 2, 3];
    for message in [b"GET / HTTP/1.1\r\n\r\n".to_vec(), Vec::new(), before_hello, truncated, future, host_tier] {
        let conn = world.raw_connection(0);
        let garbage = world.nodes[0].control.stats().garbage;
        world.input(0, Input::PeerMessage { conn, bytes: &message });
        assert!(!world.is_open(conn));
        assert_eq!(world.nodes[0].control.stats().garbage, garbage + 1);
    }
    assert!(dropped(&world, 0, "version 99"), "the reason must name the peer's version");
    // A peer that never sends a Hello is disconnected too.
    let silent = world.raw_connection(0);
    world.run_for(ms(2500));
    assert!(!world.is_open(silent));
    world.check_quiet();
}

#[test]
fn restarted_node_replaces_its_predecessor() {
    let mut world = cluster(1, &[32, 32]);
    let first = world.nodes[1].instance;
    let known = world.nodes[1].plan.clone();
    world.input(1, Input::Borrow { request: 1, blocks: 4, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(500));
    assert_eq!(world.nodes[0].control.rmanager().lent(), 4);
    // The old process dies without closing its connections.
    world.nodes[1].alive = false;
    let second = world.start(known);
    world.run_for(ms(1500));
    assert!(world.nodes[0].notes.iter().any(|note| matches!(note, Note::Down(node, _) if *node == first.node())));
    assert!(world.up(0, second) && !world.up(0, 1));
    assert_eq!(world.nodes[0].control.rmanager().lent(), 0, "a replaced process's loans end immediately");
    world.check_quiet();
}

#[test]
fn message_for_a_dead_process_does_not_reach_its_successor() {
    let mut world = cluster(1, &[8, 40]);
    let known = world.nodes[1].plan.clone();
    world.nodes[1].alive = false;
    world.start(NodeSpec { join: Vec::new(), ..known });
    // Node 0 has not noticed the restart and requests a loan from the old process.
    world.input(0, Input::Borrow { request: 1, blocks: 4, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(150));
    assert!(dropped(&world, 0, "a different instance"), "{:?}", world.nodes[0].notes);
    assert_eq!(world.nodes[2].control.rmanager().lent(), 0);
    world.run_for(ms(2000));
    assert_eq!(world.nodes[0].refused, [1]);
}

#[test]
fn borrow_prefers_the_most_free_creditor_and_splits_when_needed() {
    let mut world = cluster(1, &[8, 20, 40, 60]);
    world.input(0, Input::Borrow { request: 1, blocks: 30, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(300));
    let creditors = |world: &World, request| {
        let loans = &world.nodes[0].loans[&request];
        loans
            .iter()
            .map(|l| (world.nodes.iter().position(|n| n.instance == l.creditor).unwrap(), l.blocks.len()))
            .collect::<std::collections::BTreeMap<_, _>>()
    };
    assert_eq!(creditors(&world, 1), [(3, 30)].into(), "half of 60 may be lent");
    world.input(0, Input::Borrow { request: 2, blocks: 25, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(300));
    assert_eq!(creditors(&world, 2), [(1, 5), (2, 20)].into());
    // Borrowing is all or nothing, and only 5 blocks are left in total.
    world.input(0, Input::Borrow { request: 3, blocks: 6, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(300));
    assert_eq!(world.nodes[0].refused, [3]);
    let view = world.nodes[0].control.view(world.now);
    assert_eq!(view.loans.iter().map(|l| l.blocks).sum::<u32>(), 55);
    assert!(world.log.contains("Short { wanted: 6, lendable: 5 }"));
    for request in [2, 1] {
        world.repay(0, request);
    }
    world.run_for(ms(300));
    world.check_quiet();
}

#[test]
fn unreachable_creditor_is_ignored_during_backoff() {
    let mut world = cluster(1, &[8, 40, 20]);
    let free = |world: &World| world.nodes[0].control.slack().free;
    assert_eq!(free(&world), 30, "each creditor lends half of its pool");
    let creditor = world.nodes[1].instance;
    world.input(0, super::out_of_reach(creditor));
    assert_eq!((free(&world), world.nodes[0].control.slack().cap), (10, 10));
    world.input(0, Input::Borrow { request: 1, blocks: 11, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(300));
    assert_eq!(world.nodes[0].refused, [1]);
    world.run_for(ms(10_000));
    assert_eq!(free(&world), 30);
    world.input(0, super::out_of_reach(creditor));
    assert_eq!(free(&world), 10);
    // A restart clears the backoff, because the new process may be reachable.
    let plan = world.nodes[1].plan.clone();
    world.nodes[1].alive = false;
    world.start(plan);
    world.run_for(ms(3000));
    assert_eq!(free(&world), 30);
}

#[test]
fn refusal_from_a_stale_ledger_falls_back_to_the_next_creditor() {
    let mut world = cluster(1, &[8, 40, 30]);
    // Node 1's KV pool fills up before node 1 publishes its next ledger row.
    let pool = world.nodes[1].pool.clone().unwrap();
    let local = (0..38).map(|_| pool.table().alloc().unwrap()).collect();
    world.nodes[1].local = local;
    world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(400));
    let refusal = Note::CreditorRefused(world.nodes[1].instance, Refusal::NoRoom);
    assert!(world.nodes[0].notes.contains(&refusal));
    assert_eq!(world.nodes[0].loans[&1][0].creditor, world.nodes[2].instance);
    world.check_quiet();
}

#[test]
fn creditor_death_during_a_loan_request_counts_as_a_refusal() {
    let mut world = cluster(1, &[8, 40, 30]);
    world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    world.kill(1);
    world.run_for(ms(3000));
    assert_eq!(world.nodes[0].loans[&1][0].creditor, world.nodes[2].instance);
    world.check_quiet();
}

#[test]
fn creditor_death_loses_only_its_own_loans() {
    let mut world = cluster(1, &[8, 40, 40]);
    world.input(0, Input::Borrow { request: 1, blocks: 30, avoid: &[], only: None, host_tiers: false });
    world.input(0, Input::Borrow { request: 2, blocks: 30, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(500));
    assert_eq!(world.nodes[0].refused, [2], "request 1 left too few blocks for request 2");
    world.kill(1);
    world.run_for(ms(2500));
    let gone = world.nodes[1].instance;
    assert!(world.nodes[0].lost.iter().all(|l| l.creditor == gone) && world.nodes[0].lost.len() == 1);
    assert!(!world.nodes[0].creditors.contains_key(&gone));
    assert!(world.nodes[0].loans[&1].iter().all(|l| l.creditor == world.nodes[2].instance));
    world.check_quiet();
}

#[test]
fn shrinking_a_loan_frees_blocks_for_other_debtors() {
    let mut world = cluster(1, &[8, 40, 8]);
    let creditor = world.nodes[1].instance;
    world.input(0, Input::Borrow { request: 1, blocks: 18, avoid: &[], only: Some(creditor), host_tiers: false });
    world.run_for(ms(300));
    let loan = world.nodes[0].loans[&1][0].clone();
    assert_eq!((loan.creditor, loan.blocks.len()), (creditor, 18), "only the named creditor may be used");
    world.input(0, Input::ShrinkLoan { creditor, loan: loan.loan, keep: 5 });
    world.nodes[0].loans.get_mut(&1).unwrap()[0].blocks.truncate(5);
    world.run_for(ms(300));
    assert_eq!(world.nodes[1].control.rmanager().lent(), 5);
    let record = world.nodes[1].control.rmanager().loans().next().unwrap().clone();
    assert_eq!(record.indices(), loan.blocks[..5]);
    world.input(2, Input::Borrow { request: 9, blocks: 15, avoid: &[], only: Some(creditor), host_tiers: false });
    world.run_for(ms(300));
    assert_eq!(world.nodes[2].loans[&9][0].blocks.len(), 15);
    world.check_quiet();
}

#[test]
fn loans_of_a_hung_debtor_expire() {
    let mut world = cluster(1, &[8, 40]);
    world.input(0, Input::Borrow { request: 1, blocks: 20, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(500));
    assert_eq!(world.nodes[1].control.rmanager().lent(), 20);
    // The process hangs: its connections stay open but carry no traffic.
    world.nodes[0].alive = false;
    world.run_for(LEASE + ms(500));
    assert_eq!(world.nodes[1].control.rmanager().lent(), 0);
    assert_eq!(world.nodes[1].control.stats().lapsed, 1);
}

/// One controller, with the test acting as its peer.
pub(super) struct MockPeer {
    pub(super) world: World,
    conn: u64,
    swim: Swim,
    seal: Seal,
}

const PEER: &str = "the-peer";
pub(super) const PEER_ID: InstanceId = InstanceId::from_bits(u64::MAX);

impl MockPeer {
    pub(super) fn new() -> Self {
        let mut world = World::new(1);
        world.start(NodeSpec::new("node-0", &[], 16));
        let me = Member { address: gossip(PEER), node: PEER_ID.node(), incarnation: 0 };
        let mut swim = Swim::new(me, ms(1000), 1);
        swim.announce(ms(0), gossip("node-0"));
        let conn = world.raw_connection(0);
        let mut peer = Self { world, conn, swim, seal: Seal::new(&[0; 32], [1; 16]) };
        peer.run_swim();
        peer.row(1, |_| {});
        peer.send(hello(PEER_ID.0));
        peer
    }

    /// Sends the mock peer's pending SWIM messages to the controller.
    fn run_swim(&mut self) {
        let mut changes: Vec<Change> = Vec::new();
        self.swim.tick(self.world.now, &mut changes);
        while let Some((_, bytes)) = self.swim.next_datagram() {
            self.post(&Packet::Swim(bytes));
        }
    }

    fn post(&mut self, packet: &Packet) {
        let mut plain = Vec::new();
        packet.encode(&mut plain);
        let sealed = self.seal.seal([3; 24], &plain);
        self.world.input(0, Input::Datagram { from: gossip(PEER), bytes: &sealed });
    }

    fn row(&mut self, version: u32, change: impl FnOnce(&mut Row)) {
        let mut row = Row {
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
            instance: PEER_ID,
            stamp: Stamp { incarnation: 0, version },
            profile: profile(PEER),
            service: Service::Serving,
            shape: Some(shape(2)),
            others: Default::default(),
            tiers: vec![TierRow { cached: 0, tier: Tier::Host, total: 100, free: 100, lent: 0, lend_cap: 100 }],
            debts: Vec::new(),
            borrowed: 0,
            running: 0,
            waiting: 0,
            claim: None,
            tokens_s: 0,
            perf: None,
            links: Vec::new(),
        };
        change(&mut row);
        self.post(&Packet::Rows(vec![row]));
    }

    pub(super) fn send(&mut self, message: Message) {
        let conn = self.conn;
        let bytes = bytes(&message);
        self.world.input(0, Input::PeerMessage { conn, bytes: &bytes });
    }

    fn heartbeat(&mut self, loans: Vec<Renewal>) {
        self.send(Message::Heartbeat { sent_us: 1, loans });
    }

    fn grant(&mut self, ticket: u64, loan: u32, count: u32) {
        let blocks = vec![BlockRange { start: 0, count }];
        self.send(Message::Granted { ticket, loan: LoanId(loan), epoch: 1, lease_ms: 1000, blocks });
    }

    pub(super) fn received(&self, message: &Message) -> bool {
        self.world.log.contains(&format!("Send {{ conn: {}, bytes: {:?} }}", self.conn, bytes(message)))
    }

    pub(super) fn node(&mut self) -> &mut super::network::Node {
        &mut self.world.nodes[0]
    }
}

#[test]
fn loan_request_times_out_and_a_late_grant_is_repaid() {
    let mut peer = MockPeer::new();
    peer.world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    let ask = Message::TryMoveKvCache { ticket: 1, request: 1, blocks: 10, shape: shape(2) };
    assert!(peer.received(&ask) && peer.node().borrowing.contains_key(&1));
    peer.world.run_for(ms(1100));
    assert_eq!(peer.node().refused, [1], "the loan request must time out");
    peer.grant(1, 5, 10);
    assert!(peer.received(&Message::Repay { loan: LoanId(5), epoch: 1 }));
    // A grant of the wrong size counts as a refusal and is repaid.
    peer.world.input(0, Input::Borrow { request: 2, blocks: 10, avoid: &[], only: None, host_tiers: false });
    peer.grant(2, 6, 9);
    assert_eq!(peer.node().refused, [1, 2]);
    assert!(peer.received(&Message::Repay { loan: LoanId(6), epoch: 1 }));
    // An unsolicited grant is repaid too.
    peer.grant(77, 7, 1);
    assert!(peer.received(&Message::Repay { loan: LoanId(7), epoch: 1 }));
    assert_eq!(peer.node().control.debts().borrowed(), 0);
}

#[test]
fn pending_borrow_rejects_duplicates_and_is_repaid_if_its_request_has_ended() {
    let mut peer = MockPeer::new();
    peer.world.input(0, Input::Borrow { request: 3, blocks: 10, avoid: &[], only: None, host_tiers: false });
    peer.world.input(0, Input::Borrow { request: 3, blocks: 10, avoid: &[], only: None, host_tiers: false });
    assert_eq!(peer.node().refused, [3], "a duplicate borrow must be refused");
    peer.node().borrowing.insert(3, 10);
    peer.world.repay(0, 3);
    peer.grant(1, 5, 10);
    assert!(peer.received(&Message::Repay { loan: LoanId(5), epoch: 1 }));
    assert!(peer.node().control.debts().is_empty());
}

#[test]
fn lapsed_loans_are_handled_as_debtor_and_as_creditor() {
    let mut peer = MockPeer::new();
    // As a debtor: a `Lapsed` (loan ended) message takes effect only if the KV pool's epoch matches.
    peer.world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    peer.grant(1, 5, 10);
    let loan = peer.node().loans[&1][0].clone();
    peer.send(Message::Lapsed { loan: LoanId(5), epoch: 2 });
    assert!(peer.node().lost.is_empty());
    peer.send(Message::Lapsed { loan: LoanId(5), epoch: 1 });
    assert_eq!(peer.node().lost, [loan]);
    // As a creditor: an unknown loan is reported as lapsed.
    let unknown = Renewal { loan: LoanId(9), epoch: 4, blocks: 3 };
    peer.heartbeat(vec![unknown]);
    assert!(peer.received(&Message::Lapsed { loan: LoanId(9), epoch: 4 }));
    peer.send(Message::Repay { loan: LoanId(8), epoch: 1 });
    assert!(peer.received(&Message::Lapsed { loan: LoanId(8), epoch: 1 }));
    // A loan that is not renewed expires even though its debtor keeps sending heartbeats.
    peer.send(Message::TryMoveKvCache { ticket: 1, request: 1, blocks: 8, shape: shape(2) });
    assert_eq!(peer.node().control.rmanager().lent(), 8);
    for _ in 0..7 {
        peer.world.run_for(ms(500));
        peer.heartbeat(Vec::new());
    }
    assert_eq!((peer.node().control.rmanager().lent(), peer.node().control.stats().lapsed), (0, 1));
}

#[test]
fn second_hello_closes_the_connection() {
    let mut peer = MockPeer::new();
    peer.send(hello(PEER_ID.0));
    assert!(!peer.world.is_open(peer.conn) && dropped(&peer.world, 0, "second Hello"));
}

#[test]
fn newer_row_wins_regardless_of_arrival_order() {
    let mut peer = MockPeer::new();
    let free = |peer: &mut MockPeer| peer.node().control.ledger().get(PEER_ID).unwrap().free();
    peer.row(7, |row| row.tiers[0].free = 70);
    assert_eq!(free(&mut peer), 70);
    peer.row(6, |row| row.tiers[0].free = 60);
    peer.row(7, |row| row.tiers[0].free = 71);
    assert_eq!(free(&mut peer), 70, "rows with older or equal stamps must be ignored");
    peer.row(1, |row| (row.stamp.incarnation, row.tiers[0].free) = (1, 10));
    assert_eq!(free(&mut peer), 10, "a new incarnation restarts the version");
    // A ledger row of an instance that is not a member is discarded.
    peer.row(9, |row| row.instance = InstanceId(5));
    assert!(peer.node().control.ledger().get(InstanceId(5)).is_none());
}

#[test]
fn digest_reply_sends_newer_rows_and_requests_missing_ones() {
    let mut peer = MockPeer::new();
    let asked = peer.world.log.matches("> Datagram").count();
    let me = (PEER_ID, Stamp { incarnation: 0, version: 99 });
    let digest = Digest { from: NodeId(0), until: None, stamps: vec![(me.0.node(), me.1)], is_reply: false };
    peer.post(&Packet::Digest(digest.clone()));
    // Expect two replies: the controller's ledger row, which the peer's digest lacks, and the controller's own digest,
    // because its copy of the peer's row is stale.
    assert_eq!(peer.world.log.matches("> Datagram").count() - asked, 2);
    let asked = peer.world.log.matches("> Datagram").count();
    peer.post(&Packet::Digest(Digest { is_reply: true, ..digest.clone() }));
    assert_eq!(peer.world.log.matches("> Datagram").count() - asked, 1, "a reply digest gets only rows");
    // A digest whose instance id range is reversed must be treated as an empty range.
    peer.post(&Packet::Digest(Digest { from: NodeId(9), until: Some(NodeId(3)), ..digest }));
}

#[test]
fn memory_only_lender_lends_but_never_borrows() {
    let mut world = World::new(1);
    world.start(NodeSpec::new("node-0", &[], 8));
    world.start(NodeSpec { lender: true, lend: 1.0, ..NodeSpec::new("lender", &["node-0"], 64) });
    world.run_for(ms(1000));
    world.input(0, Input::Borrow { request: 1, blocks: 64, avoid: &[], only: None, host_tiers: false });
    world.input(1, Input::Borrow { request: 1, blocks: 1, avoid: &[], only: None, host_tiers: false });
    assert!(world.log.contains(&format!("reason: {:?}", BorrowError::NoShape)));
    world.run_for(ms(500));
    assert_eq!(world.nodes[0].loans[&1][0].blocks, (0..64).collect::<Vec<_>>());
    let row = world.nodes[0].control.view(world.now).instances[1].row.clone().unwrap();
    assert_eq!((row.blocks.total, row.blocks.free, row.blocks.lent, row.shape), (64, 0, 64, Some(shape(2))));
    assert!(world.nodes[1].creditors.is_empty() && world.nodes[0].creditors.len() == 1);
    world.check_quiet();
}

#[test]
fn pause_does_not_expire_members_or_leases() {
    let mut world = cluster(1, &[8, 40]);
    world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(500));
    // The machine is suspended for longer than every timeout.
    world.now += LEASE * 4;
    world.run_for(ms(5000));
    assert!(
        world.nodes.iter().all(|n| !n.notes.iter().any(|note| matches!(note, Note::Down(..) | Note::Lapsed { .. })))
    );
    assert_eq!(world.nodes[0].loans.len(), 1);
    world.check_quiet();
}

#[test]
fn invalid_configuration_is_rejected() {
    let new = |change: fn(&mut Config)| {
        let mut config = Config::new(InstanceId(1), [1; 16], profile("node-0"), gossip("node-0"));
        change(&mut config);
        Controller::new(config, RManager::new(PoolSource::Nothing, 0.0, LEASE), 1).err()
    };
    assert_eq!(new(|_| {}), None);
    assert_eq!(new(|c| c.lost_after = c.heartbeat), Some(ConfigError::Times));
    assert_eq!(new(|c| c.profile.control = vec![String::new(); 9]), Some(ConfigError::Addresses(9)));
    let long = new(|c| c.profile.http = "x".repeat(MAX_ADDRESS + 1));
    assert!(matches!(long, Some(ConfigError::Address(_))));
}

proptest! {
    /// No sequence of peer messages causes a panic or leaks a block.
    #[test]
    fn no_message_breaks_a_controller(
        messages in prop::collection::vec((0usize..3, crate::control::message::tests::message(), 0u64..400), 1..60)
    ) {
        let mut world = World::new(7);
        let node = world.start(NodeSpec { host_blocks: 8, ..NodeSpec::new("node-0", &[], 16) });
        let names = super::context(1, 6);
        world.nodes[node].control.pools().for_each(|pool| super::cache(&pool, &names));
        let mut conns = [0; 3];
        for (i, conn) in conns.iter_mut().enumerate() {
            *conn = world.raw_connection(node);
            let bytes = bytes(&hello(50 + i as u64));
            world.input(node, Input::PeerMessage { conn: *conn, bytes: &bytes });
        }
        for (peer, message, pause) in messages {
            // Make some loan requests small enough to be granted.
            let (host_tier, message) = match message {
                Message::HostTier(message) => (true, *message),
                message => (false, message),
            };
            let message = match message {
                Message::Pin { ticket, request, wanted, .. } => {
                    let wanted = wanted.iter().map(|(i, _)| (i % 9, names[*i as usize % 6].hash)).collect();
                    Message::Pin { ticket, request, shape: shape(2), wanted }
                }
                Message::TryMoveKvCache { ticket, request, blocks, .. } => {
                    Message::TryMoveKvCache { ticket, request, blocks: blocks % 6, shape: shape(2) }
                }
                Message::Repay { loan, .. } => Message::Repay { loan: LoanId(loan.0 % 8), epoch: 1 },
                other => other,
            };
            if world.is_open(conns[peer]) {
                let bytes = bytes(&message.for_pool(host_tier));
                world.input(node, Input::PeerMessage { conn: conns[peer], bytes: &bytes });
            }
            world.run_for(ms(pause));
        }
        world.run_for(LEASE * 3);
        prop_assert!(world.nodes[node].control.rmanagers().all(|(_, rmanager)| rmanager.lent() == 0));
    }
}
