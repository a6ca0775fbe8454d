//! Ports whose LID, GID or P_Key index changes, and ports that come up after the transport has started.

use std::ffi::c_int;

use distkv_fabric::verbs::device::Pkey;
use distkv_fabric::verbs::{Config, VerbsTransport};
use distkv_fabric::{Access, Error, Transport};

use super::fixture::{
    Verbs, assert_lost, check_reconnect, check_traffic, config, devices, node, pair, secret, two_rails, wait_closed,
};
use crate::common::node::{bytes, drive, join, pattern, write};
use crate::common::rig::{knob, lib, live_objects};

fn port(device: c_int, up: bool) {
    knob("software_hca_port", (device, c_int::from(up)));
}

/// Stores `key` at `index` in the P_Key table of the device's port.
fn pkey(device: c_int, index: c_int, key: u16) {
    knob("software_hca_pkey", (device, index << 16 | c_int::from(key)));
}

fn in_partition(key: u16) -> Config {
    let mut config = config();
    config.ports.pkey = Some(Pkey(key));
    config
}

#[test]
fn new_connections_use_a_changed_lid() {
    let _devices = devices();
    knob("software_hca_lid", (0, 5));
    let (mut a, mut b, to_b, to_a) = pair(&config());
    check_traffic(&mut a, &mut b, to_b, to_a);
    knob("software_hca_lid", (0, 9));
    // Neither node has polled since the change, but the offer must already carry the new LID.
    let (newer, newer_at_b) = join(&mut a, &mut b, b"after");
    check_traffic(&mut a, &mut b, newer, newer_at_b);
    // The old LID is no longer routable, so the old connection fails.
    a.transport.send(to_b, b"to the old one").unwrap();
    let (reason, _) = wait_closed(&mut a, &mut b, to_b, to_a);
    assert_lost(&reason, "retries exceeded");
    check_traffic(&mut a, &mut b, newer, newer_at_b);
}

#[test]
fn gid_change_applies_to_new_connections_and_keeps_open_ones() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    for index in [3, 1, 0] {
        knob("software_hca_gid", (0, index));
        check_reconnect(&mut a, &mut b);
        check_traffic(&mut a, &mut b, to_b, to_a);
    }
}

#[test]
fn an_address_that_changed_while_the_port_was_down_is_found() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    port(0, false);
    knob("software_hca_gid", (0, 2));
    wait_closed(&mut a, &mut b, to_b, to_a);
    port(0, true);
    check_reconnect(&mut a, &mut b);
}

#[test]
fn address_change_during_the_handshake_aborts_it() {
    let _devices = devices();
    let (mut a, mut b, ..) = pair(&config());
    let offered = a.transport.connect(&b.transport.address(), b"offered").unwrap();
    let objects = live_objects();
    // The GID changes after the offer's queue pair has been created, and before the peer replies to it.
    while live_objects() == objects {
        b.poll();
        a.poll();
    }
    knob("software_hca_gid", (0, 4));
    drive([&mut a, &mut b], |[a, _]| !a.closed().is_empty());
    let (peer, reason) = a.closed().remove(0);
    assert_eq!(peer, offered);
    assert!(
        matches!(&reason, Error::Unreachable(_, why) if why.contains("changed during the handshake")),
        "{reason:?}"
    );
    check_reconnect(&mut a, &mut b);
}

#[test]
fn port_is_skipped_while_its_gid_is_missing() {
    let _devices = devices();
    knob("software_hca_lid", (0, 5));
    let mut config = config();
    config.ports.gid_index = Some(0);
    let (mut a, mut b, to_b, to_a) = pair(&config);
    knob("software_hca_gid", (0, 1));
    let refused = a.transport.connect(&b.transport.address(), b"").unwrap_err();
    assert!(refused.to_string().contains("soft0:1: GID index 0 is empty"), "{refused}");
    check_traffic(&mut a, &mut b, to_b, to_a);
    knob("software_hca_gid", (0, 0));
    check_reconnect(&mut a, &mut b);
}

#[test]
fn pkey_is_found_at_any_table_index() {
    let _devices = devices();
    pkey(0, 2, 0x8001);
    // Full (0x8001) and limited (0x0001) membership select the same partition.
    let mut a = node(in_partition(0x8001));
    let mut b = node(in_partition(0x0001));
    check_reconnect(&mut a, &mut b);
    pkey(0, 3, 0x8001);
    check_reconnect(&mut a, &mut b);
    // The same P_Key may have different indices on different ports.
    pkey(1, 1, 0x8001);
    let mut other = in_partition(0x8001);
    other.ports.devices = vec!["soft1".into()];
    check_reconnect(&mut a, &mut node(other));
}

#[test]
fn partitions_are_isolated_and_nonmember_ports_are_skipped() {
    let _devices = devices();
    pkey(0, 2, 0x8001);
    let mut a = node(in_partition(0x8001));
    let mut b = node(config());
    a.transport.connect(&b.transport.address(), b"by tcp they meet, but not by RDMA").unwrap();
    drive([&mut a, &mut b], |[a, _]| !a.closed().is_empty());
    let (_, reason) = a.closed().remove(0);
    assert!(matches!(&reason, Error::Unreachable(_, why) if why.contains("retries exceeded")), "{reason:?}");
    assert_eq!(b.accepted(), []);
    let outside = VerbsTransport::with_library(lib(), ([127, 0, 0, 1], 0).into(), secret(), in_partition(0x8002));
    let why = outside.err().unwrap().to_string();
    assert!(why.contains("soft0:1: the port is not in partition 0x8002; its P_Keys: 0xffff, 0x8001"), "{why}");
}

fn rails(node: &Verbs) -> Vec<&str> {
    node.transport.rails().collect()
}

#[test]
fn late_port_becomes_a_rail_with_existing_regions_registered() {
    const LEN: usize = 100_000;
    let _devices = devices();
    port(1, false);
    let (mut a, mut b, to_b, to_a) = pair(&two_rails());
    let (dest, _, key) = b.target(LEN);
    let (source, local) = a.region(LEN, Access::LocalOnly);
    let (_, gone) = a.region(LEN, Access::LocalOnly);
    source.write(0, &pattern(LEN, 5)).unwrap();
    assert_eq!((rails(&a), rails(&b)), (vec!["soft0:1"], vec!["soft0:1"]));
    port(1, true);
    // Keep registering new regions while the existing ones are being registered with the new rail.
    let mut new_regions = Vec::new();
    drive([&mut a, &mut b], |[a, b]| {
        new_regions.push(a.region(1, Access::LocalOnly).1);
        rails(a).len() == 2 && rails(b).len() == 2
    });
    assert_eq!(rails(&a), ["soft0:1", "soft1:1"]);
    a.transport.deregister(gone).unwrap();
    check_traffic(&mut a, &mut b, to_b, to_a);
    port(0, false);
    wait_closed(&mut a, &mut b, to_b, to_a);
    let (to_b, to_a) = check_reconnect(&mut a, &mut b);
    a.transport.write(to_b, write(local, LEN as u64, &key, Some(9))).unwrap();
    drive([&mut a, &mut b], |[_, b]| b.notified().last() == Some(&9));
    assert!(bytes(&dest, 0, LEN) == pattern(LEN, 5));
    assert_eq!(a.transport.write(to_b, write(gone, 1, &key, None)), Err(Error::UnknownRegion(gone)));
    for (i, region) in new_regions.into_iter().enumerate() {
        a.transport.write(to_b, write(region, 1, &key, Some(i as u32))).unwrap();
        drive([&mut a, &mut b], |[_, b]| b.notified().last() == Some(&(i as u32)));
    }
    check_traffic(&mut a, &mut b, to_b, to_a);
}

#[test]
fn registration_failure_on_a_late_port_spares_other_rails() {
    let _devices = devices();
    port(1, false);
    let mut a = node(two_rails());
    let mut b = node(config());
    let (to_b, to_a) = join(&mut a, &mut b, b"a");
    a.region(4096, Access::LocalOnly);
    knob("software_hca_full", (1, 1));
    port(1, true);
    drive([&mut a], |[a]| rails(a).len() == 2);
    check_reconnect(&mut a, &mut b);
    check_traffic(&mut a, &mut b, to_b, to_a);
    port(0, false);
    let refused = a.transport.connect(&b.transport.address(), b"").unwrap_err().to_string();
    assert!(refused.contains("soft0:1: the port is down; soft1:1: registering memory failed: "), "{refused}");
}

#[test]
fn no_more_ports_are_used_than_allowed() {
    let _devices = devices();
    port(1, false);
    let mut one = two_rails();
    one.ports.max_rails = 1;
    let (mut a, mut b, to_b, to_a) = pair(&one);
    port(1, true);
    check_traffic(&mut a, &mut b, to_b, to_a);
    check_reconnect(&mut a, &mut b);
    assert_eq!(rails(&a), ["soft0:1"]);
}

#[test]
fn transport_waits_for_a_port_if_configured() {
    let _devices = devices();
    port(0, false);
    port(1, false);
    let refused = VerbsTransport::with_library(lib(), ([127, 0, 0, 1], 0).into(), secret(), config());
    assert!(refused.err().unwrap().to_string().contains("soft0:1: the port is down"));
    let waiting = |device: &str| {
        let mut waiting = config();
        waiting.ports.devices = vec![device.into()];
        waiting.ports.allow_standby = true;
        node(waiting)
    };
    let mut a = waiting("soft0");
    let mut b = waiting("soft1");
    a.region(4096, Access::LocalOnly);
    let why = a.transport.connect(&b.transport.address(), b"").unwrap_err().to_string();
    assert!(why.contains("no RDMA port has come up yet"), "{why}");
    port(0, true);
    drive([&mut a], |[a]| rails(a).len() == 1);
    assert_eq!((a.transport.is_up(), b.transport.is_up()), (true, false));
    let early = a.transport.connect(&b.transport.address(), b"early").unwrap();
    assert_eq!((rails(&a), rails(&b)), (vec!["soft0:1"], vec![]));
    drive([&mut a, &mut b], |[a, _]| a.closed().iter().any(|(peer, _)| *peer == early));
    port(1, true);
    drive([&mut b], |[b]| rails(b).len() == 1);
    let (to_b, to_a) = check_reconnect(&mut a, &mut b);
    check_traffic(&mut a, &mut b, to_b, to_a);
}
