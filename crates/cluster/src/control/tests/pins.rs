//! Pins of cached blocks, and the host tier as a creditor.

use distkv_kv::name::BlockName;
use distkv_kv::rblock::{InstanceId, LoanId};

use super::cases::{MockPeer, PEER_ID};
use super::network::{LEASE, NodeSpec, World, ms};
use super::{cache, context, shape, wanted};
use crate::control::controller::{Input, Loan};
use crate::control::message::{MAX_PINS, Message, Refusal};
use crate::control::plan::{Held, Place, Reason};
use crate::control::rmanager::Pinned;

/// A converged cluster in which node `i` has `blocks[i]` blocks in its main pool and in its host tier.
fn cluster(blocks: &[(u32, u32)]) -> (World, Vec<InstanceId>) {
    let mut world = World::new(1);
    for (i, &(main, host_blocks)) in blocks.iter().enumerate() {
        world.start(NodeSpec { host_blocks, ..NodeSpec::new(&format!("node-{i}"), &["node-0"], main) });
    }
    world.run_for(ms(3000));
    world.check_quiet();
    let ids = world.nodes.iter().map(|node| node.instance).collect();
    (world, ids)
}

fn fill(world: &World, node: usize, names: &[BlockName]) {
    cache(world.nodes[node].pool.as_ref().unwrap(), names);
}

fn pin(world: &mut World, node: usize, request: u64, names: &[BlockName], creditors: &[InstanceId]) {
    world.input(node, Input::Pin { request, wanted: wanted(names), creditors: creditors.to_vec() });
}

fn borrow(world: &mut World, node: usize, request: u64, blocks: u32, host_tiers: bool) {
    world.input(node, Input::Borrow { request, blocks, avoid: &[], only: None, host_tiers });
    world.run_for(ms(300));
}

fn repay(world: &mut World, node: usize, request: u64) {
    world.repay(node, request);
    world.run_for(ms(300));
}

/// The creditor and the sequence indices of each loan of a finished pin.
fn pinned(world: &World, node: usize, request: u64) -> Vec<(InstanceId, Vec<u32>)> {
    assert!(world.nodes[node].pinning.is_empty(), "the pin has not ended");
    let loans = world.nodes[node].loans.get(&request).into_iter().flatten();
    loans.map(|loan: &Loan| (loan.creditor, loan.pinned_at.clone())).collect()
}

#[test]
fn each_creditor_is_asked_only_for_what_is_still_missing() {
    let (mut world, ids) = cluster(&[(8, 0), (40, 0), (40, 0), (40, 0)]);
    let names = context(1, 10);
    fill(&world, 1, &names[2..5]);
    fill(&world, 2, &names[..8]);
    pin(&mut world, 0, 7, &names, &[InstanceId(5), ids[0], ids[3], ids[1], ids[1], ids[2]]);
    world.run_for(ms(600));
    assert_eq!(pinned(&world, 0, 7), [(ids[1], vec![2, 3, 4]), (ids[2], vec![0, 1, 5, 6, 7])]);
    let loan = &world.nodes[0].loans[&7][1];
    let pool = world.nodes[2].pool.clone().unwrap();
    for (index, block) in loan.pinned_at.iter().zip(&loan.blocks) {
        assert_eq!(pool.cache().get(&names[*index as usize].hash).unwrap().index, *block);
    }
    world.run_for(LEASE * 2);
    world.check_quiet();
    assert_eq!(world.nodes[2].control.rmanager().lent(), 5, "heartbeats renew a pin");
    let creditor = ids[2];
    let loan = world.nodes[0].loans[&7][1].loan;
    world.input(0, Input::ShrinkLoan { creditor, loan, keep: 2 });
    world.run_for(ms(300));
    assert_eq!(world.nodes[0].control.debts().get(creditor, loan).unwrap().pinned_at, [0, 1]);
    assert_eq!(world.nodes[2].control.rmanager().lent(), 2);
    repay(&mut world, 0, 7);
    assert_eq!((world.nodes[2].control.rmanager().lent(), pool.cache().len()), (0, 8), "the blocks stay as cache");
}

#[test]
fn draining_unreachable_and_dead_creditors_are_misses() {
    let (mut world, ids) = cluster(&[(8, 0), (40, 0), (40, 0), (40, 0), (40, 0)]);
    let names = context(1, 3);
    (1..5).for_each(|node| fill(&world, node, &names));
    world.input(1, Input::Drain);
    world.input(0, super::out_of_reach(ids[2]));
    world.run_for(ms(1000));
    pin(&mut world, 0, 1, &names, &ids[1..3]);
    assert_eq!(pinned(&world, 0, 1), [], "no message is needed");
    world.kill(3);
    pin(&mut world, 0, 2, &names, &ids);
    world.run_for(ms(1500));
    assert_eq!(pinned(&world, 0, 2), [(ids[4], vec![0, 1, 2])]);
    world.kill(4);
    world.run_for(ms(3000));
    assert_eq!(world.nodes[0].lost.iter().map(|loan| loan.pinned_at.len()).collect::<Vec<_>>(), [3]);
}

#[test]
fn a_long_context_is_pinned_in_several_messages() {
    let blocks = 2 * MAX_PINS + 5;
    let (mut world, ids) = cluster(&[(8, 0), (40, 0)]);
    let names = context(1, blocks);
    // Nothing of the second message is cached.
    fill(&world, 1, &[names[0], names[MAX_PINS - 1], names[blocks - 1]]);
    pin(&mut world, 0, 1, &names, &ids);
    world.run_for(ms(600));
    assert_eq!(pinned(&world, 0, 1), [(ids[1], vec![0, MAX_PINS as u32 - 1]), (ids[1], vec![blocks as u32 - 1])]);
}

fn reply(peer: &mut MockPeer, ticket: u64, loan: u32, blocks: &[(u32, u32)]) {
    let grant = Some(Pinned { loan: LoanId(loan), epoch: 1, blocks: blocks.to_vec() });
    peer.send(Message::Pinned { ticket, lease_ms: 3000, grant });
}

fn was_repaid(peer: &MockPeer, loan: u32) -> bool {
    peer.received(&Message::Repay { loan: LoanId(loan), epoch: 1 })
}

#[test]
fn invalid_late_and_canceled_pins_are_repaid() {
    let mut peer = MockPeer::new();
    let names = context(1, 3);
    let invalid: [&[(u32, u32)]; 5] = [&[], &[(3, 0)], &[(1, 0), (1, 1)], &[(1, 0), (0, 1)], &[(0, 4), (1, 4)]];
    for (blocks, ticket) in invalid.into_iter().zip(1..) {
        pin(&mut peer.world, 0, 1, &names, &[PEER_ID]);
        assert!(peer.received(&Message::Pin { ticket, request: 1, shape: shape(2), wanted: wanted(&names) }));
        reply(&mut peer, ticket, ticket as u32, blocks);
        assert!(pinned(&peer.world, 0, 1).is_empty() && was_repaid(&peer, ticket as u32), "{blocks:?}");
    }
    pin(&mut peer.world, 0, 1, &names, &[PEER_ID]);
    peer.world.repay(0, 1);
    reply(&mut peer, 6, 6, &[(0, 0)]);
    assert!(pinned(&peer.world, 0, 1).is_empty() && was_repaid(&peer, 6));
    pin(&mut peer.world, 0, 1, &names, &[PEER_ID]);
    peer.world.run_for(ms(1050));
    assert!(pinned(&peer.world, 0, 1).is_empty());
    reply(&mut peer, 7, 7, &[(0, 0)]);
    assert!(was_repaid(&peer, 7) && peer.node().control.debts().is_empty());
}

#[test]
fn a_draining_creditor_grants_neither_loans_nor_pins() {
    let mut peer = MockPeer::new();
    let names = context(1, 3);
    fill(&peer.world, 0, &names);
    peer.world.input(0, Input::Drain);
    peer.send(Message::Pin { ticket: 1, request: 1, shape: shape(2), wanted: wanted(&names) });
    assert!(peer.received(&Message::Pinned { ticket: 1, lease_ms: LEASE.as_millis() as u32, grant: None }));
    peer.send(Message::TryMoveKvCache { ticket: 2, request: 1, blocks: 1, shape: shape(2) });
    assert!(peer.received(&Message::Refused { ticket: 2, reason: Refusal::Draining, free: 0 }));
}

#[test]
fn a_loan_that_lapses_during_a_pin_is_not_reported() {
    let mut peer = MockPeer::new();
    pin(&mut peer.world, 0, 1, &context(1, MAX_PINS + 2), &[PEER_ID]);
    reply(&mut peer, 1, 1, &[(0, 0)]);
    peer.send(Message::Lapsed { loan: LoanId(1), epoch: 1 });
    reply(&mut peer, 2, 2, &[(MAX_PINS as u32, 0)]);
    assert_eq!(pinned(&peer.world, 0, 1), [(PEER_ID, vec![MAX_PINS as u32])]);
    assert!(peer.node().lost.is_empty());
}

#[test]
fn an_engine_borrows_from_and_pins_at_its_own_host_tier_without_a_network() {
    let (mut world, ids) = cluster(&[(8, 30)]);
    let host = ids[0].host_tier();
    assert_eq!(world.nodes[0].creditors[&host], ["host-of-node-0"]);
    let slack = world.nodes[0].control.slack();
    assert_eq!((slack.free, slack.market.idle_blocks(), slack.host_free, slack.cap), (0, 0, 30, 30));
    borrow(&mut world, 0, 1, 10, false);
    assert_eq!(world.nodes[0].refused, [1]);
    world.input(0, Input::Borrow { request: 2, blocks: 10, avoid: &[], only: None, host_tiers: true });
    assert_eq!((world.nodes[0].loans[&2][0].creditor, world.nodes[0].control.slack().host_free), (host, 20));
    let names = context(1, 4);
    cache(&world.nodes[0].control.host_rmanager().unwrap().pool().unwrap(), &names[1..]);
    pin(&mut world, 0, 3, &names, &[host]);
    assert_eq!(pinned(&world, 0, 3), [(host, vec![1, 2, 3])]);
    world.run_for(LEASE * 2);
    world.check_quiet();
    assert!(world.nodes[0].leases[&host] > world.now && !world.log.contains("> Connect"));
    let view = world.nodes[0].control.view(world.now);
    assert_eq!(view.loans.iter().map(|loan| loan.blocks).collect::<Vec<_>>(), [10, 3]);
    assert_eq!((&view.debts[0].creditor, view.debts[0].blocks), (&host.to_string(), 13));
    assert_eq!(view.instances[0].row.as_ref().unwrap().host_tier.unwrap().lent, 13);
}

#[test]
fn host_tiers_are_not_a_fallback_unless_they_are_allowed() {
    let (mut world, ids) = cluster(&[(8, 0), (20, 50)]);
    let pool = world.nodes[1].pool.clone().unwrap();
    world.nodes[1].local = (0..20).map(|_| pool.table().alloc().unwrap()).collect();
    borrow(&mut world, 0, 1, 5, false);
    assert_eq!((&world.nodes[0].refused[..], world.nodes[1].control.stats().refused), (&[1][..], 1));
    borrow(&mut world, 0, 2, 5, true);
    assert_eq!(world.nodes[0].loans[&2][0].creditor, ids[1].host_tier());
}

#[test]
fn loans_from_both_pools_of_a_peer_are_kept_apart_and_lost_together() {
    let (mut world, ids) = cluster(&[(8, 0), (20, 30)]);
    borrow(&mut world, 0, 1, 40, true);
    let loans = world.nodes[0].loans[&1].clone();
    assert!(loans.len() == 2 && loans[0].loan == loans[1].loan, "each pool numbers its own loans");
    world.nodes[0].loans.get_mut(&1).unwrap().retain(|loan| loan.creditor != ids[1]);
    world.input(0, Input::RepayLoan { creditor: ids[1], loan: loans[0].loan });
    world.run_for(LEASE * 2);
    let lent: Vec<_> = world.nodes[1].control.rmanagers().map(|(_, rmanager)| rmanager.lent()).collect();
    assert_eq!(lent, [0, 30]);
    borrow(&mut world, 0, 2, 5, false);
    world.cut.push(1);
    world.run_for(ms(2500) + LEASE);
    assert!(world.nodes[0].lost.len() == 2 && world.nodes[0].creditors.is_empty());
    assert_eq!(world.nodes[1].control.stats().lapsed, 2);
}

#[test]
fn a_retiring_host_tier_serves_only_its_own_engine() {
    let (mut world, ids) = cluster(&[(40, 0), (8, 30)]);
    let host = ids[1].host_tier();
    let borrow_there = |request| Input::Borrow { request, blocks: 6, avoid: &[], only: Some(host), host_tiers: true };
    world.input(0, borrow_there(1));
    world.run_for(ms(300));
    world.input(1, Input::Retire);
    world.input(0, borrow_there(2));
    world.input(1, borrow_there(3));
    world.run_for(ms(500));
    assert!(world.nodes[0].refused == [2] && world.nodes[1].loans.contains_key(&3));
    let plan = |request| {
        let held = Held { request, tokens: 30, local: 1, remote: [(host, 6)].into() };
        super::report(held, 7)
    };
    world.input(0, plan(1));
    world.input(1, plan(3));
    let moves: Vec<_> = world.nodes[0].moves.iter().map(|m| (m.blocks, m.from, m.to, m.why.clone())).collect();
    assert_eq!(moves, [(6, Place::At(host), Place::Home, Reason::CreditorLeaves)]);
    assert_eq!((world.nodes[0].leaving, world.nodes[1].leaving), (Some(host), None));
    assert!(world.nodes[1].moves.iter().all(|planned| planned.why != Reason::CreditorLeaves));
    repay(&mut world, 1, 3);
    assert!(!world.nodes[1].control.is_drained());
    repay(&mut world, 0, 1);
    assert!(world.nodes[1].control.is_drained());
}
