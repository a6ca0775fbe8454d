//! Nodes with further seats.

use distkv_kv::rblock::InstanceId;

use super::network::{NodeSpec, World, gossip, ms};
use crate::control::controller::{Input, Note};
use crate::control::message::Packet;
use crate::control::residency_row::{ModelId, ResidencyRow};
use crate::control::seal::Seal;

const SEEDS: u64 = 10;

/// The nodes 0 and 1, and then the further seats of node 1.
fn cluster(seed: u64, seats: usize) -> World {
    let mut world = World::new(seed);
    world.loss = 0;
    world.start(NodeSpec::new("a", &[], 64));
    world.start(NodeSpec::new("b", &["a"], 64));
    for seat in 0..seats {
        world.start(NodeSpec { seat_of: Some(1), ..NodeSpec::new(&format!("seat-{seat}"), &[], 64) });
        world.run_for(ms(100));
    }
    world.run_for(ms(2000));
    world
}

fn rows(world: &World) -> Vec<usize> {
    world.nodes.iter().filter(|node| node.alive).map(|node| node.control.ledger().len()).collect()
}

#[test]
fn idle_seats_send_nothing() {
    for seed in 0..SEEDS {
        let mut world = cluster(seed, 5);
        assert_eq!(rows(&world), [7; 7], "seed {seed}");
        let sent = |world: &World| Vec::from_iter(world.nodes[2..].iter().map(|seat| seat.control.stats().datagrams));
        let before = sent(&world);
        world.run_for(ms(10_000));
        assert_eq!(sent(&world), before, "seed {seed}");
        assert!(world.nodes.iter().all(|node| node.control.knows_all_members()), "seed {seed}");
        assert!(world.nodes.iter().all(|node| node.control.can_rest() == node.plan.seat_of.is_some()), "seed {seed}");
    }
}

#[test]
fn a_seat_borrows_from_another_node_and_learns_of_its_death() {
    for seed in 0..SEEDS {
        let mut world = cluster(seed, 2);
        let only = Some(world.nodes[0].instance);
        world.input(2, Input::Borrow { request: 1, blocks: 4, avoid: &[], only, host_tiers: false });
        world.run_for(ms(500));
        assert!(world.nodes[2].loans.contains_key(&1) && !world.nodes[2].control.can_rest(), "seed {seed}");
        world.kill(0);
        world.run_for(ms(2000));
        assert_eq!((rows(&world), world.nodes[2].lost.len()), (vec![3; 3], 1), "seed {seed}");
    }
}

#[test]
fn seats_go_down_with_their_node_and_return_with_it() {
    for seed in 0..SEEDS {
        let mut world = cluster(seed, 5);
        world.cut = (1..7).collect();
        world.run_for(ms(2000));
        assert_eq!(rows(&world), [1, 6, 6, 6, 6, 6, 6], "seed {seed}");
        let downs = world.nodes[0].notes.iter().filter(|note| matches!(note, Note::Down(..)));
        assert_eq!(downs.count(), 1, "seed {seed}");
        world.cut.clear();
        world.run_for(ms(6000));
        assert_eq!(rows(&world), [7; 7], "seed {seed}");
        world.check_quiet();
    }
}

#[test]
fn nobody_else_can_give_a_member_a_seat() {
    let mut world = cluster(0, 1);
    for member in [1, 2] {
        let mut row = world.nodes[2].control.ledger().get(world.nodes[2].instance).unwrap().clone();
        row.seat_of.as_mut().unwrap().node = world.nodes[member].instance.node();
        row.instance = InstanceId(0xabcdef);
        let mut plain = Vec::new();
        Packet::Rows(vec![row]).encode(&mut plain);
        let bytes = Seal::new(&[0; 32], [1; 16]).seal([3; 24], &plain);
        world.input(member, Input::Datagram { from: gossip("a"), bytes: &bytes });
    }
    world.run_for(ms(1000));
    assert_eq!(rows(&world), [3; 3]);
    assert!(world.nodes.iter().all(|node| node.control.stats().unsealed + node.control.stats().garbage == 0));
}

#[test]
fn a_change_in_the_demand_for_a_model_does_not_wake_seats() {
    let mut world = cluster(0, 1);
    let node = world.nodes[1].instance;
    let mut row = ResidencyRow::fixed(ModelId([1; 6]));
    let mut seen_after = |row: &ResidencyRow| {
        world.input(1, Input::Residency(row.clone().into()));
        world.run_for(ms(1000));
        [0, 2].map(|at| world.nodes[at].control.ledger().get(node).unwrap().residency.as_ref().unwrap().residents[0])
    };
    let first = row.residents[0];
    assert_eq!(seen_after(&row), [first; 2]);
    row.residents[0].hourly_requests = 7;
    assert_eq!(seen_after(&row), [row.residents[0], first]);
    row.residents[0].is_needed = true;
    assert_eq!(seen_after(&row), [row.residents[0]; 2]);
}
