//! Tests of what a debtor concludes from slow replies and failures.

use distkv_kv::rblock::InstanceId;

use super::cases::cluster;
use super::network::{World, ms};
use crate::control::controller::{Input, Note, Report};
use crate::control::offers::Exchanges;

fn report(world: &mut World, creditor: InstanceId, exchanges: Exchanges) {
    world.input(0, Input::Report(Report { exchanges: vec![(creditor, exchanges)], ..Report::default() }));
}

fn fail(world: &mut World, creditor: InstanceId) {
    world.input(0, Input::CreditorFailed { creditor, reason: "timed out".into(), is_final: false });
    world.run_for(ms(600));
}

/// The creditor that a small loan comes from.
fn chosen(world: &mut World) -> InstanceId {
    world.input(0, Input::Borrow { request: 1, blocks: 5, avoid: &[], only: None, host_tiers: false });
    world.run_for(ms(300));
    let creditor = world.nodes[0].loans[&1][0].creditor;
    world.repay(0, 1);
    world.run_for(ms(300));
    creditor
}

#[test]
fn a_creditor_that_was_slow_or_has_failed_is_asked_last() {
    let slow = |world: &mut World, creditor| {
        let exchanges = Exchanges { steps: 1, rows: 1, keys: 4, reply_ns: 700_000_000, has_progressed: true };
        (0..2).for_each(|_| report(world, creditor, exchanges));
    };
    for hurt in [slow, fail] {
        let mut world = cluster(1, &[8, 40, 20]);
        let [larger, smaller] = [1, 2].map(|node| world.nodes[node].instance);
        assert_eq!(chosen(&mut world), larger);
        hurt(&mut world, larger);
        assert_eq!((chosen(&mut world), world.nodes[0].control.slack().cap), (smaller, 30));
        let surcharge_ns = world.nodes[0].control.directory().read().ledger.surcharge_ns(larger);
        assert!(surcharge_ns > 10e6, "pins are priced with it too");
    }
}

#[test]
fn only_progress_keeps_a_failing_creditor_from_being_avoided() {
    let mut world = cluster(1, &[8, 40]);
    let creditor = world.nodes[1].instance;
    for has_progressed in [true, true, true, true, false, false] {
        assert_eq!(world.nodes[0].control.slack().cap, 20);
        report(&mut world, creditor, Exchanges { has_progressed, ..Exchanges::default() });
        fail(&mut world, creditor);
    }
    let slack = world.nodes[0].control.slack();
    let view = world.nodes[0].control.view(world.now);
    assert_eq!((slack.cap, slack.avoided[0].blocks, slack.market.offers[0].blocks), (0, 20, 0));
    assert_eq!((view.creditors[0].failures, view.creditors[0].avoided_ms), (3, Some(9400)));
    assert!(world.nodes[0].notes.iter().any(|note| matches!(note, Note::CreditorAvoided { .. })));
}
