//! The control channel's handshake: invalid clients, tampering, timeouts and simultaneous connects.

use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use distkv_fabric::secure::{Refused, Secret};
use distkv_fabric::verbs::Config;
use distkv_fabric::{Error, Stats, Transport};

use super::fixture::{Verbs, check_reconnect, check_traffic, config, devices, node, node_with_secret};
use crate::common::node::{Seen, drive};
use crate::common::proxy::Proxy;
use crate::common::rig::live_objects;

fn connect_raw(host: &Verbs) -> TcpStream {
    TcpStream::connect(host.transport.address().0.strip_prefix("verbs://").unwrap()).unwrap()
}

/// Polls, sleeping in between, until the transport's counters satisfy `done`.
#[track_caller]
fn poll_until(host: &mut Verbs, done: impl Fn(Stats) -> bool) {
    let start = Instant::now();
    while !done(host.transport.stats()) {
        assert!(start.elapsed() < Duration::from_secs(20), "{:?}", host.transport.stats());
        host.poll();
        host.transport.wait(Duration::from_millis(10)).unwrap();
    }
}

/// Checks that failed handshakes produced no events and that the host still serves a valid peer.
fn assert_healthy(host: &mut Verbs) {
    assert_eq!(host.seen, []);
    check_reconnect(&mut node(config()), host);
}

#[test]
fn foreign_protocol_is_rejected_without_a_reply() {
    let _devices = devices();
    let mut host = node(config());
    let objects_before = live_objects();
    let data: [&[u8]; 4] =
        [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"\x16\x03\x01\x02\0\x01", &[0; 4096], b"\xd1kvfab\n\n"];
    for (i, data) in data.into_iter().enumerate() {
        let mut stream = connect_raw(&host);
        stream.write_all(data).unwrap();
        poll_until(&mut host, |stats| stats.foreign == i as u64 + 1);
        let mut reply = Vec::new();
        let _ = stream.read_to_end(&mut reply);
        assert_eq!(reply, b"");
    }
    for _ in 0..20 {
        drop(connect_raw(&host));
    }
    poll_until(&mut host, |stats| stats.half_open_dropped == 24);
    assert_eq!(host.transport.stats().protocol_errors, 4, "closing without sending is not a protocol error");
    assert_eq!(live_objects(), objects_before, "unauthenticated clients use no verbs objects");
    assert_healthy(&mut host);
}

#[test]
fn wrong_cluster_key_is_rejected_without_a_reply() {
    let _devices = devices();
    let mut host = node(config());
    let mut outsider = node_with_secret(Secret::new([8; 32]), config());
    let mut proxy = Proxy::to(&host.transport.address());
    let peer = outsider.transport.connect(&proxy.address(), b"let me in").unwrap();
    drive([&mut host, &mut outsider], |[_, outsider]| {
        proxy.forward();
        !outsider.closed().is_empty()
    });
    assert_eq!(proxy.captured[1], b"", "a client with the wrong key gets no reply");
    let closed = outsider.closed();
    assert!(
        matches!(&closed[..], [(p, Error::Unreachable(_, why))] if *p == peer && why.contains("its log has the reason")),
        "{closed:?}"
    );
    let expected = Stats { accepted: 1, protocol_errors: 1, wrong_key: 1, half_open_dropped: 1, ..Stats::default() };
    assert_eq!(host.transport.stats(), expected);
    assert_healthy(&mut host);
}

#[test]
fn replayed_traffic_is_rejected() {
    let _devices = devices();
    let mut host = node(config());
    let mut proxy = Proxy::to(&host.transport.address());
    let mut member = node(config());
    let peer = member.transport.connect(&proxy.address(), b"hello").unwrap();
    drive([&mut host, &mut member], |[_, member]| {
        proxy.forward();
        member.seen.contains(&Seen::Connected(peer))
    });
    let before = live_objects();
    for i in 0..3 {
        let mut replay = connect_raw(&host);
        replay.write_all(&proxy.captured[0]).unwrap();
        poll_until(&mut host, |stats| stats.tampered == i + 1);
    }
    assert_eq!((live_objects(), host.accepted().len()), (before, 1), "a replay creates no queue pair");
    let first = host.accepted()[0];
    member.transport.send(peer, b"and goes on").unwrap();
    host.transport.send(first, b"and answers").unwrap();
    drive([&mut host, &mut member], |[host, member]| host.messages_len() == 1 && member.messages_len() == 1);
}

#[test]
fn tampering_during_the_handshake_aborts_it() {
    let _devices = devices();
    // The first handshake message is 60 bytes, and the offer's record follows it. The offsets avoid the record's length
    // field, because corrupting that makes the host wait for more bytes until the timeout.
    for at in [20, 59, 70, 100] {
        let mut host = node(config());
        let mut proxy = Proxy::to(&host.transport.address());
        proxy.flip = Some((0, at));
        let mut member = node(config());
        let peer = member.transport.connect(&proxy.address(), b"hello").unwrap();
        drive([&mut host, &mut member], |[_, member]| {
            proxy.forward();
            !member.closed().is_empty()
        });
        assert!(matches!(&member.closed()[..], [(p, Error::Unreachable(..))] if *p == peer), "{:?}", member.closed());
        let stats = host.transport.stats();
        assert_eq!((stats.wrong_key + stats.tampered, stats.protocol_errors), (1, 1), "byte {at}");
        assert_healthy(&mut host);
    }
    // Corrupt the other direction, from the host to the connecting node.
    for at in [20, 70, 100] {
        let mut host = node(config());
        let mut proxy = Proxy::to(&host.transport.address());
        proxy.flip = Some((1, at));
        let mut member = node(config());
        member.transport.connect(&proxy.address(), b"hello").unwrap();
        drive([&mut host, &mut member], |[_, member]| {
            proxy.forward();
            !member.closed().is_empty()
        });
        let (_, reason) = &member.closed()[0];
        assert!(matches!(reason, Error::Refused(Refused::Key | Refused::Tampered)), "{reason:?}");
        drive([&mut host], |[host]| {
            proxy.forward();
            host.transport.stats().half_open_dropped == 1
        });
        assert_healthy(&mut host);
    }
}

#[test]
fn tampering_after_the_handshake_closes_the_connection() {
    let _devices = devices();
    let mut host = node(config());
    let mut proxy = Proxy::to(&host.transport.address());
    let mut member = node(config());
    let peer = member.transport.connect(&proxy.address(), b"hello").unwrap();
    drive([&mut host, &mut member], |[_, member]| {
        proxy.forward();
        member.seen.contains(&Seen::Connected(peer))
    });
    proxy.flip = Some((0, proxy.captured[0].len() + 3));
    // The first write sends an open request, which is the next record on the control channel.
    let (_dest, _, key) = host.target(100);
    let (_source, local) = member.region(100, distkv_fabric::Access::LocalOnly);
    member.transport.write(peer, crate::common::node::write(local, 100, &key, Some(1))).unwrap();
    drive([&mut host, &mut member], |[host, member]| {
        proxy.forward();
        !host.closed().is_empty() && !member.closed().is_empty()
    });
    assert_eq!(host.closed()[0].1, Error::Refused(Refused::Tampered));
    assert_eq!((host.transport.stats().tampered, host.notified()), (1, vec![]));
    assert_eq!(member.closed(), [(peer, Error::PeerGone)]);
    check_reconnect(&mut node(config()), &mut host);
}

#[test]
fn handshakes_are_bounded_in_number_and_time() {
    let _devices = devices();
    let mut host = node(Config { max_half_open: 4, handshake_timeout: Duration::from_millis(300), ..config() });
    let before = live_objects();
    let clients: Vec<_> = (0..20).map(|_| connect_raw(&host)).collect();
    poll_until(&mut host, |stats| stats.half_open_dropped >= 16);
    assert_eq!(live_objects(), before, "pending handshakes use no verbs objects");
    assert_healthy(&mut host);
    // The remaining pending handshakes time out.
    poll_until(&mut host, |stats| stats.half_open_dropped == 20);
    let stats = host.transport.stats();
    assert!(stats.timeouts >= 3 && stats.accepted == 21, "{stats:?}");
    for mut stream in clients {
        assert!(matches!(stream.read(&mut [0]), Ok(0) | Err(_)), "the host closed the connection");
    }
}

#[test]
fn silent_listener_is_reported_as_unreachable() {
    let _devices = devices();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut node = node(Config { handshake_timeout: Duration::from_millis(50), ..config() });
    let before = live_objects();
    let address = distkv_fabric::Address(format!("verbs://{}", silent.local_addr().unwrap()));
    let peer = node.transport.connect(&address, b"").unwrap();
    drive([&mut node], |[node]| !node.closed().is_empty());
    assert_eq!(node.closed(), [(peer, Error::Unreachable(address, "handshake timed out".into()))]);
    // The rail keeps its receive buffers for the next connection.
    assert!(live_objects() <= before + 1);
}

#[test]
fn simultaneous_connects_create_two_connections() {
    let _devices = devices();
    for _ in 0..20 {
        let mut a = node(config());
        let mut b = node(config());
        let to_b = a.transport.connect(&b.transport.address(), b"a").unwrap();
        let to_a = b.transport.connect(&a.transport.address(), b"b").unwrap();
        drive([&mut a, &mut b], |[a, b]| {
            let joined = |node: &Verbs, peer| node.accepted().len() == 1 && node.seen.contains(&Seen::Connected(peer));
            joined(a, to_b) && joined(b, to_a)
        });
        let from_b = a.accepted()[0];
        let from_a = b.accepted()[0];
        check_traffic(&mut a, &mut b, to_b, from_a);
        check_traffic(&mut a, &mut b, from_b, to_a);
        a.transport.disconnect(to_b);
        drive([&mut a, &mut b], |[_, b]| !b.closed().is_empty());
        assert_eq!(b.closed(), [(from_a, Error::PeerGone)]);
        check_traffic(&mut a, &mut b, from_b, to_a);
    }
}
