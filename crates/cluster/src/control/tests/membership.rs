//! Failure detection under network partitions and process restarts.

use distkv_kv::rblock::{InstanceId, NodeId};
use rand::RngExt;

use super::network::{NodeSpec, World, ms};
use crate::control::controller::{Input, Note};

fn cluster(seed: u64, nodes: usize) -> World {
    let mut world = World::new(seed);
    for i in 0..nodes {
        world.start(NodeSpec::new(&format!("node-{i}"), &["node-0"], 8));
    }
    world.run_for(ms(3000));
    world.check_quiet();
    world
}

/// The nodes that `node` has reported as down.
fn reported_down(world: &World, node: usize) -> Vec<usize> {
    let index_of = |id: &NodeId| world.nodes.iter().position(|n| n.instance.node() == *id).unwrap();
    world.nodes[node]
        .notes
        .iter()
        .filter_map(|note| if let Note::Down(id, _) = note { Some(index_of(id)) } else { None })
        .collect()
}

fn was_declared_dead(world: &World, node: usize) -> bool {
    world.nodes[node].notes.iter().any(|note| matches!(note, Note::Rejoined(_)))
}

/// The live nodes whose ledger lacks the row of another live node.
fn with_missing_rows(world: &World) -> Vec<usize> {
    let alive = || (0..world.nodes.len()).filter(|node| world.nodes[*node].alive);
    let has_row = |node: usize, of: usize| world.nodes[node].control.ledger().get(world.nodes[of].instance).is_some();
    alive().filter(|node| !alive().all(|of| has_row(*node, of))).collect()
}

#[test]
fn isolated_node_does_not_evict_healthy_members() {
    for (seed, away) in
        [200, 300, 500, 700, 900, 1000, 1100, 1200, 1300, 1500, 2000, 3000, 5000, 20_000].iter().enumerate()
    {
        for cut in [0, 3] {
            let mut world = cluster(seed as u64 * 5 + cut as u64, 5);
            world.cut.push(cut);
            world.run_for(ms(*away));
            world.cut.clear();
            world.run_for(ms(10_000));
            for node in (0..5).filter(|node| *node != cut) {
                let others: Vec<_> = reported_down(&world, node).into_iter().filter(|dead| *dead != cut).collect();
                assert!(others.is_empty(), "node {node} lost {others:?} after {cut} was partitioned for {away} ms");
            }
            world.check_quiet();
        }
    }
}

#[test]
fn restarted_node_joins_regardless_of_id_and_previous_incarnations() {
    for instance in [1, u64::MAX] {
        let mut world = cluster(1, 3);
        // Raise the incarnation number of the process that will be replaced, by partitioning it several times.
        for _ in 0..3 {
            world.cut.push(2);
            world.run_for(ms(3000));
            world.cut.clear();
            world.run_for(ms(5000));
        }
        let plan = world.nodes[2].plan.clone();
        world.kill(2);
        let again = world.start_as(plan, InstanceId::from_bits(instance));
        let before = world.log.matches(&format!(" {again} > Datagram")).count();
        world.run_for(ms(3000));
        assert!(world.up(0, again) && world.up(1, again) && !world.up(0, 2), "{instance}");
        let sent = world.log.matches(&format!(" {again} > Datagram")).count() - before;
        assert!(sent < 300, "{sent} datagrams in 3 s");
        assert!(!was_declared_dead(&world, again), "the new process has never been a member before");
        assert!(was_declared_dead(&world, 2));
        world.check_quiet();
    }
}

#[test]
fn a_restart_does_not_report_the_predecessor_again() {
    for (leaves, pause, expected) in [(false, 0, 1), (false, 4000, 1), (true, 4000, 0)] {
        let mut world = cluster(2, 3);
        world.max_delay = 0;
        if leaves {
            world.input(2, Input::Leave);
        }
        world.kill(2);
        world.run_for(ms(pause));
        world.start(world.nodes[2].plan.clone());
        world.run_for(ms(3000));
        assert_eq!(reported_down(&world, 0), vec![2; expected], "after {pause} ms");
        world.check_quiet();
    }
}

#[test]
fn memory_is_away_until_every_node_that_has_left_has_a_successor_of_any_size() {
    let mut world = cluster(2, 3);
    let memory = |world: &mut World| {
        world.run_for(ms(3000));
        let slack = world.nodes[0].control.slack();
        (slack.cap, slack.away)
    };
    assert_eq!(memory(&mut world), (8, 0));
    for (node, expected) in [(1, (4, 4)), (2, (0, 8))] {
        world.input(node, Input::Leave);
        world.kill(node);
        assert_eq!(memory(&mut world), expected);
    }
    for (address, expected) in [("node-3", (3, 5)), ("node-4", (6, 0))] {
        world.start(NodeSpec::new(address, &["node-0"], 6));
        assert_eq!(memory(&mut world), expected);
    }
}

#[test]
fn ranks_probing_many_ports_join_only_their_own_job() {
    let mut world = World::new(3);
    let ports = ["node-a", "node-b", "node-c"];
    for (address, job) in [("node-a", 1), ("node-b", 2)] {
        world.start(NodeSpec { job: Some(job), ..NodeSpec::new(address, &[], 8) });
    }
    // A node that no launcher started belongs to no job.
    world.start(NodeSpec::new("node-c", &[], 8));
    for (rank, job) in [(1, 1), (1, 2), (2, 1)] {
        world.start(NodeSpec { job: Some(job), ..NodeSpec::new(&format!("rank-{rank}-of-{job}"), &ports, 8) });
    }
    world.run_for(ms(3000));
    let members: Vec<_> = world.nodes.iter().map(|node| node.control.members()).collect();
    assert_eq!(members, [2, 1, 0, 2, 1, 2]);
    // A node that belongs to no launcher job joins whichever address it is given.
    world.start(NodeSpec::new("by-hand", &["node-a"], 8));
    world.run_for(ms(3000));
    assert_eq!((world.nodes[0].control.members(), world.nodes[1].control.members()), (3, 1));
}

#[test]
fn ranks_that_outlive_their_job_join_only_a_restart_of_it() {
    for (seed, leftovers, delay_ms) in [(0, 1, 0), (1, 1, 6000), (2, 2, 0), (3, 2, 6000)] {
        for (successor, expected) in [(Some(2), 0), (None, 0), (Some(1), leftovers)] {
            let mut world = World::new(seed);
            world.start(NodeSpec { job: Some(1), ..NodeSpec::new("port", &[], 8) });
            for rank in 0..leftovers {
                world.start(NodeSpec { job: Some(1), ..NodeSpec::new(&format!("rank-{rank}"), &["port"], 8) });
            }
            world.run_for(ms(2000));
            world.kill(0);
            world.run_for(ms(delay_ms));
            let next = world.start(NodeSpec { job: successor, ..NodeSpec::new("port", &[], 8) });
            world.run_for(ms(8000));
            assert_eq!(world.nodes[next].control.members(), expected, "seed {seed}, job {successor:?}");
        }
    }
}

mod long {
    use super::*;

    /// Overloaded hosts lose and delay datagrams, so their nodes declare each other dead. Some are restarted.
    #[test]
    fn every_ledger_is_complete_again_after_an_overload() {
        for seed in 0..200 {
            let mut world = World::new(seed);
            for i in 0..2 + seed % 3 {
                world.start(NodeSpec::new(&format!("node-{i}"), &["node-0"], 8));
            }
            for _ in 0..world.rng.random_range(1..6) {
                world.loss = [2, 60, 100][world.rng.random_range(0..3)];
                world.max_delay = [30, 500, 3000][world.rng.random_range(0..3)];
                let node = world.rng.random_range(0..world.nodes.len());
                world.cut = Vec::from_iter(world.rng.random_bool(0.3).then_some(node));
                // Node 0 is the only address that the others are given, and is not restarted.
                if node > 0 && world.nodes[node].alive && world.rng.random_bool(0.2) {
                    world.kill(node);
                    world.start(world.nodes[node].plan.clone());
                }
                let duration = ms(world.rng.random_range(200..4000));
                world.run_for(duration);
            }
            world.loss = 0;
            world.max_delay = 30;
            world.cut = Vec::new();
            world.run_for(ms(15_000));
            assert_eq!(with_missing_rows(&world), [0; 0], "seed {seed}");
        }
    }
}
