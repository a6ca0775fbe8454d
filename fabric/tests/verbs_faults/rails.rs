//! Rails that do not reach each other. The software HCA's ports have no routes, so every pair must be tried.

use std::sync::Arc;

use distkv_fabric::verbs::Config;
use distkv_fabric::{Access, Error, Transport, WriteGuard};

use super::fixture::{Verbs, check_reconnect, check_traffic, config, devices, node, pair, wait_closed};
use crate::common::node::{Seen, bytes, drive, pattern, write};
use crate::common::rig::{knob, live_objects, registered_bytes};

/// A node that may use both devices, and prefers `device`.
fn preferring(device: u32) -> Verbs {
    let mut config = config();
    config.ports.devices = Vec::new();
    config.ports.local_rank = device;
    node(config)
}

fn only(device: &str) -> Config {
    let mut config = config();
    config.ports.devices = vec![device.into()];
    config
}

fn rails(node: &Verbs) -> Vec<&str> {
    node.transport.rails().collect()
}

#[test]
fn on_one_network_each_node_keeps_its_own_port() {
    let _devices = devices();
    let mut a = preferring(0);
    let mut b = preferring(1);
    check_reconnect(&mut a, &mut b);
    assert_eq!((rails(&a), rails(&b)), (vec!["soft0:1"], vec!["soft1:1"]));
}

#[test]
fn nodes_that_prefer_different_rails_connect_on_a_common_one() {
    const LEN: usize = 100_000;
    let _devices = devices();
    // As RoCE, and as two InfiniBand fabrics with the same subnet prefix.
    for lids in [[0, 0], [5, 6]] {
        (0..2).for_each(|device| knob("software_hca_lid", (device, lids[device as usize])));
        knob("software_hca_rail", (1, 1));
        let objects = live_objects();
        let mut a = preferring(0);
        let mut b = preferring(1);
        let (dest, _, key) = b.target(LEN);
        let (source, local) = a.region(LEN, Access::LocalOnly);
        source.write(0, &pattern(LEN, 5)).unwrap();
        // These posts precede the choice of the ports.
        let to_b = a.transport.connect(&b.transport.address(), b"a").unwrap();
        a.transport.send(to_b, b"first").unwrap();
        a.transport.write(to_b, write(local, LEN as u64, &key, Some(1))).unwrap();
        assert_eq!(a.transport.pending(to_b), 1);
        drive([&mut a, &mut b], |[a, b]| b.notified() == [1] || !a.closed().is_empty());
        assert_eq!((a.closed(), b.messages()), (vec![], vec![b"first".to_vec()]));
        assert!(bytes(&dest, 0, LEN) == pattern(LEN, 5));
        assert_eq!((rails(&a), rails(&b)), (vec!["soft0:1"], vec!["soft1:1", "soft0:1"]));
        check_reconnect(&mut b, &mut a);
        drop((a, b));
        assert_eq!(live_objects(), objects);
    }
}

#[test]
fn another_rail_takes_over_without_an_option() {
    let _devices = devices();
    knob("software_hca_rail", (1, 1));
    let mut a = preferring(0);
    let mut b = preferring(0);
    let (to_b, to_a) = check_reconnect(&mut a, &mut b);
    knob("software_hca_port", (0, 0));
    wait_closed(&mut a, &mut b, to_b, to_a);
    check_reconnect(&mut a, &mut b);
}

#[test]
fn peers_that_cannot_be_reached_do_not_delay_the_others() {
    let _devices = devices();
    knob("software_hca_rail", (1, 1));
    let (mut debtor, mut lender, to_lender, to_debtor) = pair(&config());
    let mut stranger = node(only("soft1"));
    let objects = live_objects();
    for _ in 0..8 {
        stranger.transport.connect(&lender.transport.address(), b"probe").unwrap();
    }
    // Each attempt creates two completion queues, two queue pairs and four memory regions, of which the lender has one
    // already. All wait for ARP together, and the debtor is served meanwhile. A lender that blocked would refuse the first
    // before it took the second.
    drive([&mut stranger, &mut lender], |[stranger, _]| {
        live_objects() >= objects + 8 * 8 - 1 || !stranger.closed().is_empty()
    });
    assert_eq!(stranger.closed(), []);
    check_traffic(&mut debtor, &mut lender, to_lender, to_debtor);
    drive([&mut stranger, &mut lender], |[stranger, _]| stranger.closed().len() == 8);
    let (_, reason) = stranger.closed().remove(0);
    let names_the_ports = |why: &str| why.starts_with("soft1:1 to soft0:1: at the peer, soft0:1 cannot reach");
    assert!(matches!(&reason, Error::Unreachable(_, why) if names_the_ports(why)), "{reason:?}");
    assert!(!stranger.seen.iter().any(|seen| matches!(seen, Seen::Connected(_))) && lender.accepted().len() == 1);
}

#[test]
fn an_attempt_that_is_given_up_during_arp_leaks_nothing() {
    let _devices = devices();
    knob("software_hca_rail", (1, 1));
    let before = live_objects();
    let mut a = node(only("soft1"));
    let mut b = node(config());
    let to_b = a.transport.connect(&b.transport.address(), b"").unwrap();
    let objects = live_objects();
    drive([&mut a, &mut b], |_| live_objects() >= objects + 8);
    a.transport.disconnect(to_b);
    drive([&mut b], |[b]| b.transport.stats().half_open_dropped == 1);
    check_reconnect(&mut node(config()), &mut b);
    drop((a, b));
    assert_eq!(live_objects(), before);
}

#[test]
fn a_guarded_region_is_not_registered_with_the_device() {
    struct Anyone;
    impl WriteGuard for Anyone {
        fn may_write(&self, _: &[u8], _: u64, _: u64) -> bool {
            true
        }
    }
    let _devices = devices();
    let registered = [1 << 20, 256 << 20].map(|len| {
        let (mut a, mut b, to_b, _) = pair(&config());
        let (pool, region) = b.region(len, Access::Guarded(Arc::new(Anyone)));
        let (source, local) = a.region(100, Access::LocalOnly);
        source.write(0, &pattern(100, 1)).unwrap();
        let key = b.transport.remote_key(region).unwrap();
        a.transport.write(to_b, write(local, 100, &key, Some(1))).unwrap();
        drive([&mut a, &mut b], |[_, b]| b.notified() == [1]);
        assert!(bytes(&pool, 0, 100) == pattern(100, 1));
        registered_bytes()
    });
    assert_eq!(registered[0], registered[1]);
}
