//! What the controller tells its engine about the memory of others, and about their claims.

use super::cases::cluster;
use super::network::{World, ms};
use crate::control::controller::Input;
use distkv_schedule::lendable::{Claim, Seniority};

fn claim(arrived_us: u64, is_urgent: bool) -> Input<'static> {
    Input::Claim(Some(Claim { seniority: Seniority { arrived_us, request: 0 }, blocks: 10, of: 40, is_urgent }))
}

#[test]
fn a_refusal_is_forgotten_although_the_row_of_the_creditor_never_changes() {
    let mut world = cluster(1, &[8, 40]);
    let creditor = world.nodes[1].instance;
    let pool = world.nodes[1].pool.clone().unwrap();
    let version = |world: &World| world.nodes[1].control.ledger().get(creditor).unwrap().stamp;
    let before = version(&world);
    // The creditor is full only while the request arrives, between two publications of its row.
    world.max_delay = 0;
    world.run_for(ms(40));
    pool.cache().set_demand(40);
    world.input(0, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
    while world.nodes[0].refused.is_empty() {
        world.run_for(ms(1));
    }
    pool.cache().set_demand(0);
    assert_eq!(world.nodes[0].control.slack().free, 0);
    let ledger = world.nodes[0].control.ledger();
    assert_eq!(ledger.as_published(ledger.get(creditor).unwrap()).free(), 40, "gossip passes on no correction");
    world.run_for(ms(1000));
    assert_eq!((version(&world), world.nodes[0].control.slack().free), (before, 20));
}

#[test]
fn an_unchanged_summary_is_repeated_on_request() {
    let mut world = cluster(1, &[8, 40]);
    let now = world.now;
    let first = world.nodes[0].control.poll_slack(now);
    assert!(first.is_some() && world.nodes[0].control.poll_slack(now + ms(1000)).is_none());
    world.input(0, Input::RepeatSlack);
    assert_eq!(world.nodes[0].control.poll_slack(now + ms(1000)), first);
}

#[test]
fn memory_is_kept_for_the_earliest_urgent_claim() {
    let mut world = cluster(1, &[40, 40, 40, 40]);
    world.input(0, claim(1, false));
    world.input(1, claim(3, true));
    world.input(2, claim(2, true));
    world.run_for(ms(1000));
    let rival = |world: &World, node: usize| world.nodes[node].control.slack().rival.map(|rival| rival.instance);
    let [_, second, first, _] = [0, 1, 2, 3].map(|node| Some(world.nodes[node].instance));
    assert_eq!([0, 1, 2, 3].map(|node| rival(&world, node)), [first, first, second, first]);
    assert_eq!(world.nodes[3].control.slack().hold, 5, "a quarter of its limit of 20");
    world.input(1, Input::Claim(None));
    world.input(2, Input::Claim(None));
    world.run_for(ms(1000));
    assert_eq!(
        [0, 3].map(|node| (rival(&world, node), world.nodes[node].control.slack().hold)),
        [(None, 0), (None, 5)]
    );
}

#[test]
fn a_loan_does_not_close_the_connection_on_which_the_creditor_borrows() {
    let mut world = cluster(1, &[40, 40]);
    world.max_delay = 0;
    let borrow = |request| Input::Borrow { request, blocks: 1, avoid: &[], only: None, host_tiers: false };
    let connections = |world: &World| world.nodes[0].control.view(world.now).links.len();
    [0, 1].into_iter().for_each(|node| world.input(node, borrow(1)));
    world.run_for(ms(100));
    for node in [0, 1] {
        world.repay(node, 1);
    }
    world.run_for(ms(5000));
    assert_eq!(connections(&world), 2, "both have dialed");
    world.input(0, borrow(2));
    world.run_for(ms(5000));
    assert_eq!(connections(&world), 2);
}
