//! Failures of queue pairs, links, ports and devices.

use std::ffi::c_int;
use std::time::{Duration, Instant};

use distkv_fabric::{Access, Error, Transport};

use super::fixture::{
    assert_lost, check_reconnect, check_traffic, config, devices, node, pair, two_rails, wait_closed,
};
use crate::common::node::{bytes, drive, join, pattern, write};
use crate::common::rig::knob;

fn cut(on: bool) {
    knob("software_hca_cut", (0, c_int::from(on)));
}

fn port(device: c_int, up: bool) {
    knob("software_hca_port", (device, c_int::from(up)));
}

#[test]
fn queue_pair_error_closes_only_its_connection() {
    let _devices = devices();
    let (mut a, mut b, first, first_at_b) = pair(&config());
    let (second, second_at_b) = join(&mut a, &mut b, b"second");
    check_traffic(&mut a, &mut b, first, first_at_b);
    a.transport.break_queue_pair(first).unwrap();
    let _ = a.transport.send(first, b"into the void");
    let (at_a, at_b) = wait_closed(&mut a, &mut b, first, first_at_b);
    assert_lost(&at_a, "soft0:1");
    assert_eq!(at_b, Error::PeerGone);
    check_traffic(&mut a, &mut b, second, second_at_b);
    check_reconnect(&mut a, &mut b);
}

#[test]
fn error_on_an_idle_queue_pair_is_detected() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    check_traffic(&mut a, &mut b, to_b, to_a);
    a.transport.break_queue_pair(to_b).unwrap();
    // Sleep between polls, so that the asynchronous event itself must end the wait.
    let start = Instant::now();
    while a.closed().is_empty() {
        assert!(start.elapsed() < Duration::from_secs(10), "the queue pair error was not detected");
        a.transport.wait(Duration::from_secs(1)).unwrap();
        a.poll();
    }
    let (at_a, at_b) = wait_closed(&mut a, &mut b, to_b, to_a);
    assert_lost(&at_a, "the device reported a fatal queue pair error");
    assert_eq!(at_b, Error::PeerGone);
    check_reconnect(&mut a, &mut b);
}

#[test]
fn fatal_queue_pair_error_during_writes_closes_the_connection() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    let (_dest, _, key) = b.target(1 << 20);
    let (_source, local) = a.region(1 << 20, Access::LocalOnly);
    for i in 0..200 {
        a.transport.write(to_b, write(local, 1 << 20, &key, Some(i))).unwrap();
    }
    drive([&mut a, &mut b], |[_, b]| b.notified().len() > 20);
    let number = a.transport.queue_pair(to_b).unwrap();
    knob("software_hca_break_qp", (number as c_int, 0));
    let (at_a, at_b) = wait_closed(&mut a, &mut b, to_b, to_a);
    assert_lost(&at_a, "soft0:1");
    assert_eq!(at_b, Error::PeerGone);
    assert!(b.notified().into_iter().eq(0..b.notified().len() as u32), "earlier writes arrived in order");
    assert_eq!(a.transport.pending(to_b), 0);
    check_reconnect(&mut a, &mut b);
}

#[test]
fn cut_link_closes_the_connection_on_both_sides() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    check_traffic(&mut a, &mut b, to_b, to_a);
    for _ in 0..3 {
        let (to_b, to_a) = join(&mut a, &mut b, b"through what is left");
        cut(true);
        a.transport.send(to_b, b"into the cut").unwrap();
        let (at_a, at_b) = wait_closed(&mut a, &mut b, to_b, to_a);
        assert_lost(&at_a, "retries exceeded");
        assert_eq!(at_b, Error::PeerGone);
        cut(false);
        check_reconnect(&mut a, &mut b);
    }
    check_traffic(&mut a, &mut b, to_b, to_a);
}

#[test]
fn connection_survives_a_brief_link_outage() {
    let _devices = devices();
    let mut config = config();
    // This ACK timeout allows about 30 seconds of retries.
    config.ports.timeout = 20;
    let (mut a, mut b, to_b, to_a) = pair(&config);
    cut(true);
    for i in 0..100u8 {
        a.transport.send(to_b, &[i]).unwrap();
    }
    let until = Instant::now() + Duration::from_millis(50);
    drive([&mut a, &mut b], |_| Instant::now() > until);
    assert_eq!((b.messages_len(), a.closed(), b.closed()), (0, vec![], vec![]));
    cut(false);
    drive([&mut a, &mut b], |[_, b]| b.messages_len() == 100);
    assert!(b.messages().into_iter().eq((0..100u8).map(|i| vec![i])));
    check_traffic(&mut a, &mut b, to_b, to_a);
}

#[test]
fn port_down_closes_connections_and_fails_connect() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    let (second, second_at_b) = join(&mut a, &mut b, b"second");
    port(0, false);
    let (at_a, at_b) = wait_closed(&mut a, &mut b, to_b, to_a);
    assert_lost(&at_a, "soft0:1: the port is down");
    // The reason depends on whether the peer sees the port event or the disconnect first.
    assert!(matches!(at_b, Error::Lost(_) | Error::PeerGone));
    wait_closed(&mut a, &mut b, second, second_at_b);
    let refused = a.transport.connect(&b.transport.address(), b"");
    assert!(
        matches!(&refused, Err(Error::Os { errno, .. }) if errno.contains("soft0:1: the port is down")),
        "{refused:?}"
    );
    port(0, true);
    drive([&mut a, &mut b], |[a, b]| a.transport.connect(&b.transport.address(), b"").is_ok());
    drive([&mut a, &mut b], |[_, b]| b.accepted().len() == 3);
    check_reconnect(&mut a, &mut b);
}

#[test]
fn port_flap_closes_connections() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    port(0, false);
    port(0, true);
    let (at_a, _) = wait_closed(&mut a, &mut b, to_b, to_a);
    assert_lost(&at_a, "the port is down");
    check_reconnect(&mut a, &mut b);
}

#[test]
fn the_other_rail_is_taken_when_a_port_is_down() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&two_rails());
    assert!(a.transport.rails().eq(["soft0:1", "soft1:1"]));
    port(0, false);
    wait_closed(&mut a, &mut b, to_b, to_a);
    let (to_b, to_a) = check_reconnect(&mut a, &mut b);
    port(0, true);
    port(1, false);
    wait_closed(&mut a, &mut b, to_b, to_a);
    let (to_b, to_a) = check_reconnect(&mut a, &mut b);
    // The recovery of one port must not affect connections on the other.
    port(1, true);
    check_traffic(&mut a, &mut b, to_b, to_a);
}

#[test]
fn the_next_attempt_takes_the_other_rail() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&two_rails());
    // A cut link raises no port event, so only a failed post reveals it.
    cut(true);
    a.transport.send(to_b, b"into the cut").unwrap();
    let (at_a, _) = wait_closed(&mut a, &mut b, to_b, to_a);
    assert_lost(&at_a, "soft0:1");
    check_reconnect(&mut a, &mut b);
}

#[test]
fn a_device_that_fails_is_not_used_again() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    knob("software_hca_break", (0, 0));
    let (at_a, _) = wait_closed(&mut a, &mut b, to_b, to_a);
    assert_lost(&at_a, "soft0:1");
    // A port-up event does not make a failed device usable again.
    port(0, false);
    port(0, true);
    let until = Instant::now() + Duration::from_millis(20);
    drive([&mut a, &mut b], |_| Instant::now() > until);
    let refused = a.transport.connect(&b.transport.address(), b"");
    assert!(matches!(&refused, Err(Error::Os { errno, .. }) if errno.contains("device has failed")), "{refused:?}");
    // New transports reopen the device and can use it.
    drop(a);
    check_reconnect(&mut node(config()), &mut node(config()));
}

#[test]
fn another_device_takes_over_from_one_that_fails() {
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&two_rails());
    knob("software_hca_break", (0, 0));
    wait_closed(&mut a, &mut b, to_b, to_a);
    cut(true);
    check_reconnect(&mut a, &mut b);
}

#[test]
fn stale_rkey_is_counted_with_or_without_an_async_event() {
    const LEN: usize = 4096;
    let _devices = devices();
    for silent in [0, 1] {
        knob("software_hca_silent", (0, silent));
        let (mut a, mut b, to_b, to_a) = pair(&config());
        let (dest, remote, key) = b.target(LEN);
        let (source, local) = a.region(LEN, Access::LocalOnly);
        source.write(0, &pattern(LEN, 1)).unwrap();
        a.transport.write(to_b, write(local, LEN as u64, &key, Some(1))).unwrap();
        drive([&mut a, &mut b], |[a, b]| b.notified() == [1] && a.transport.pending(to_b) == 0);
        // The writer still has the cached address and rkey after the deregistration.
        b.transport.deregister(remote).unwrap();
        dest.write(0, &[0; LEN]).unwrap();
        a.transport.write(to_b, write(local, LEN as u64, &key, Some(2))).unwrap();
        let (at_a, at_b) = wait_closed(&mut a, &mut b, to_b, to_a);
        assert_lost(&at_a, "soft0:1");
        assert!(matches!(&at_b, Error::Protocol(what) if what.contains("its key does not allow")), "{silent}: {at_b}");
        let counted = [&a, &b].map(|node| node.transport.stats().protocol_errors);
        assert_eq!((counted, bytes(&dest, 0, LEN)), ([0, 1], vec![0; LEN]), "silent: {silent}");
        check_reconnect(&mut a, &mut b);
    }
}

#[test]
fn disconnect_or_peer_death_is_not_a_protocol_error() {
    let _devices = devices();
    for close in [
        |a: &mut super::fixture::Verbs, peer| a.transport.disconnect(peer),
        |a: &mut super::fixture::Verbs, _| {
            *a = node(config());
        },
    ] {
        let (mut a, mut b, to_b, to_a) = pair(&config());
        check_traffic(&mut a, &mut b, to_b, to_a);
        close(&mut a, to_b);
        drive([&mut a, &mut b], |[_, b]| !b.closed().is_empty());
        assert_eq!(b.closed()[0].1, Error::PeerGone);
        assert_eq!(b.transport.stats().protocol_errors, 0);
    }
}
