//! Ports whose LID, GID or P_Key index changes, and ports that come up after the transport has started.

use std::ffi::c_int;

use distkv_fabric::verbs::device::Pkey;
use distkv_fabric::verbs::{Config, VerbsTransport};
use distkv_fabric::{Access, Error, Transport};

use super::world::{Verbs, assert_lost, config, devices, ends, node, pair, secret, two_rails, works, works_anew};
use crate::common::node::{bytes, drive, join, pattern, write};
use crate::common::rig::{knob, lib};

fn port(device: c_int, up: bool) {
    knob("software_hca_port", (device, c_int::from(up)));
}

/// Stores `key` at `index` in the P_Key table of the device's port.
fn pkey(device: c_int, place: c_int, key: u16) {
    knob("software_hca_pkey", (device, place << 16 | c_int::from(key)));
}

fn in_partition(key: u16) -> Config {
    let mut config = config();
    config.ports.pkey = Some(Pkey(key));
    config
}

#[test]
fn a_new_lid_is_told_from_the_next_connection_on() {
    let _devices = devices();
    knob("software_hca_lid", (0, 5));
    let (mut a, mut b, to_b, to_a) = pair(&config());
    works(&mut a, &mut b, to_b, to_a);
    knob("software_hca_lid", (0, 9));
    // Neither node has polled since the change, but the offer must already carry the new LID.
    let (newer, newer_at_b) = join(&mut a, &mut b, b"after");
    works(&mut a, &mut b, newer, newer_at_b);
    // The old LID is no longer routable, so the old connection fails.
    a.transport.send(to_b, b"to the old one").unwrap();
    let (ours, _) = ends(&mut a, &mut b, to_b, to_a);
    assert_lost(&ours, "retries exceeded");
    works(&mut a, &mut b, newer, newer_at_b);
}

#[test]
fn a_new_gid_serves_new_connections_and_open_ones_stay() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    for place in [3, 1, 0] {
        knob("software_hca_gid", (0, place));
        works_anew(&mut a, &mut b);
        works(&mut a, &mut b, to_b, to_a);
    }
}

#[test]
fn an_address_that_changed_while_the_port_was_down_is_found() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    port(0, false);
    knob("software_hca_gid", (0, 2));
    ends(&mut a, &mut b, to_b, to_a);
    port(0, true);
    works_anew(&mut a, &mut b);
}

#[test]
fn an_offer_whose_port_has_changed_meanwhile_is_given_up() {
    let _devices = devices();
    let (mut a, mut b, ..) = pair(&config());
    let offered = a.transport.connect(&b.transport.address(), b"offered").unwrap();
    // The GID changes after the offer has been prepared, and before the peer replies to it.
    knob("software_hca_gid", (0, 4));
    drive([&mut a, &mut b], |[a, _]| !a.closed().is_empty());
    let (peer, reason) = a.closed().remove(0);
    assert_eq!(peer, offered);
    assert!(matches!(&reason, Error::Unreachable(_, why) if why.contains("has changed meanwhile")), "{reason:?}");
    works_anew(&mut a, &mut b);
}

#[test]
fn a_port_that_has_lost_its_address_is_passed_over_until_it_has_one() {
    let _devices = devices();
    knob("software_hca_lid", (0, 5));
    let mut config = config();
    config.ports.gid_index = Some(0);
    let (mut a, mut b, to_b, to_a) = pair(&config);
    knob("software_hca_gid", (0, 1));
    let refused = a.transport.connect(&b.transport.address(), b"").unwrap_err();
    assert!(refused.to_string().contains("soft0:1: GID index 0 is empty"), "{refused}");
    works(&mut a, &mut b, to_b, to_a);
    knob("software_hca_gid", (0, 0));
    works_anew(&mut a, &mut b);
}

#[test]
fn a_partition_is_found_in_the_table_wherever_it_is() {
    let _devices = devices();
    pkey(0, 2, 0x8001);
    // Full (0x8001) and limited (0x0001) membership select the same partition.
    let (mut a, mut b) = (node(in_partition(0x8001)), node(in_partition(0x0001)));
    works_anew(&mut a, &mut b);
    pkey(0, 3, 0x8001);
    works_anew(&mut a, &mut b);
    // The same P_Key may have different indices on different ports.
    pkey(1, 1, 0x8001);
    let mut there = in_partition(0x8001);
    there.ports.devices = vec!["soft1".into()];
    works_anew(&mut a, &mut node(there));
}

#[test]
fn partitions_do_not_hear_each_other_and_a_port_outside_is_passed_over() {
    let _devices = devices();
    pkey(0, 2, 0x8001);
    let (mut a, mut b) = (node(in_partition(0x8001)), node(config()));
    let (to_b, to_a) = join(&mut a, &mut b, b"by tcp they meet");
    a.transport.send(to_b, b"not by RDMA").unwrap();
    let (ours, _) = ends(&mut a, &mut b, to_b, to_a);
    assert_lost(&ours, "retries exceeded");
    let outside = VerbsTransport::over(lib(), ([127, 0, 0, 1], 0).into(), secret(), in_partition(0x8002));
    let why = outside.err().unwrap().to_string();
    assert!(why.contains("soft0:1: the port is not in partition 0x8002; its P_Keys: 0xffff, 0x8001"), "{why}");
}

fn rails(node: &Verbs) -> Vec<&str> {
    node.transport.rails().collect()
}

#[test]
fn a_port_that_comes_up_late_is_used_and_knows_the_memory_from_before() {
    const LEN: usize = 100_000;
    let _devices = devices();
    port(1, false);
    let (mut a, mut b, to_b, to_a) = pair(&two_rails());
    let (landing, _, key) = b.target(LEN);
    let (source, ours) = a.region(LEN, Access::LocalOnly);
    let (_, gone) = a.region(LEN, Access::LocalOnly);
    source.write(0, &pattern(LEN, 5)).unwrap();
    assert_eq!((rails(&a), rails(&b)), (vec!["soft0:1"], vec!["soft0:1"]));
    port(1, true);
    // Keep registering new regions while the existing ones are being registered with the new rail.
    let mut meanwhile = Vec::new();
    drive([&mut a, &mut b], |[a, b]| {
        meanwhile.push(a.region(1, Access::LocalOnly).1);
        rails(a).len() == 2 && rails(b).len() == 2
    });
    assert_eq!(rails(&a), ["soft0:1", "soft1:1"]);
    a.transport.deregister(gone).unwrap();
    works(&mut a, &mut b, to_b, to_a);
    port(0, false);
    ends(&mut a, &mut b, to_b, to_a);
    let (to_b, to_a) = works_anew(&mut a, &mut b);
    a.transport.write(to_b, write(ours, LEN as u64, &key, Some(9))).unwrap();
    drive([&mut a, &mut b], |[_, b]| b.notified().last() == Some(&9));
    assert!(bytes(&landing, 0, LEN) == pattern(LEN, 5));
    assert_eq!(a.transport.write(to_b, write(gone, 1, &key, None)), Err(Error::UnknownRegion(gone)));
    for (i, region) in meanwhile.into_iter().enumerate() {
        a.transport.write(to_b, write(region, 1, &key, Some(i as u32))).unwrap();
        drive([&mut a, &mut b], |[_, b]| b.notified().last() == Some(&(i as u32)));
    }
    works(&mut a, &mut b, to_b, to_a);
}

#[test]
fn a_late_port_whose_device_takes_no_memory_harms_nobody() {
    let _devices = devices();
    port(1, false);
    let (mut a, mut b) = (node(two_rails()), node(config()));
    let (to_b, to_a) = join(&mut a, &mut b, b"a");
    a.region(4096, Access::LocalOnly);
    knob("software_hca_full", (1, 1));
    port(1, true);
    drive([&mut a], |[a]| rails(a).len() == 2);
    works_anew(&mut a, &mut b);
    works(&mut a, &mut b, to_b, to_a);
    port(0, false);
    let refused = a.transport.connect(&b.transport.address(), b"").unwrap_err().to_string();
    assert!(refused.contains("soft0:1: the port is down; soft1:1: registering memory: "), "{refused}");
}

#[test]
fn no_more_ports_are_used_than_allowed() {
    let _devices = devices();
    port(1, false);
    let mut one = two_rails();
    one.ports.max_rails = 1;
    let (mut a, mut b, to_b, to_a) = pair(&one);
    port(1, true);
    works(&mut a, &mut b, to_b, to_a);
    works_anew(&mut a, &mut b);
    assert_eq!(rails(&a), ["soft0:1"]);
}

#[test]
fn a_transport_without_a_port_waits_for_one_where_it_may() {
    let _devices = devices();
    port(0, false);
    port(1, false);
    let refused = VerbsTransport::over(lib(), ([127, 0, 0, 1], 0).into(), secret(), config());
    assert!(refused.err().unwrap().to_string().contains("soft0:1: the port is down"));
    let patient = |device: &str| {
        let mut patient = config();
        patient.ports.devices = vec![device.into()];
        patient.ports.may_follow = true;
        node(patient)
    };
    let (mut a, mut b) = (patient("soft0"), patient("soft1"));
    a.region(4096, Access::LocalOnly);
    let why = a.transport.connect(&b.transport.address(), b"").unwrap_err().to_string();
    assert!(why.contains("no RDMA port has come up yet"), "{why}");
    port(0, true);
    drive([&mut a], |[a]| rails(a).len() == 1);
    let early = a.transport.connect(&b.transport.address(), b"early").unwrap();
    assert_eq!((rails(&a), rails(&b)), (vec!["soft0:1"], vec![]));
    drive([&mut a, &mut b], |[a, _]| a.closed().iter().any(|(peer, _)| *peer == early));
    port(1, true);
    drive([&mut b], |[b]| rails(b).len() == 1);
    let (to_b, to_a) = works_anew(&mut a, &mut b);
    works(&mut a, &mut b, to_b, to_a);
}
