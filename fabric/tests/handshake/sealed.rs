//! Attacks on the encrypted TCP transport: wrong cluster keys, replayed traffic and tampering in transit.

use std::io::{Read, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distkv_fabric::secure::{Kind, Purpose, Refused, Secret, Security, Session};
use distkv_fabric::tcp::{TcpConfig, TcpTransport};
use distkv_fabric::{Access, Error, Memory, PeerId, Stats, Transport, frame};

use super::host::{Host, Member, wait_for_close};
use crate::common::node::{Node, Seen};
use crate::common::proxy::Proxy;

fn secret() -> Secret {
    Secret::new([1; 32])
}

fn sealed() -> TcpConfig {
    TcpConfig::new(Security::Sealed(secret()))
}

/// Creates a client transport.
fn node(security: Security) -> Node {
    let transport = TcpTransport::bind(([127, 0, 0, 1], 0).into(), TcpConfig::new(security)).unwrap();
    Node { transport: Box::new(transport), seen: Vec::new() }
}

/// Polls both sides, sleeping in between, until `done` returns true.
fn poll_until(host: &mut Host, node: &mut Node, mut done: impl FnMut(&Host, &Node) -> bool) {
    while !done(host, node) {
        host.poll();
        node.poll();
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Returns the reason why the node's first closed connection was closed.
fn close_reason(node: &Node) -> Option<Error> {
    node.closed().first().map(|(_, reason)| reason.clone())
}

/// Connects a new node to the host through the proxy.
fn connect_via(host: &mut Host, proxy: &mut Proxy) -> (Node, PeerId) {
    let mut node = node(Security::Sealed(secret()));
    let peer = node.transport.connect(&proxy.address(), b"hello").unwrap();
    poll_until(host, &mut node, |host, node| {
        proxy.forward();
        host.accepted == 1 && node.seen.contains(&Seen::Connected(peer))
    });
    (node, peer)
}

#[test]
fn foreign_protocol_is_rejected_without_a_reply() {
    let mut host = Host::new(sealed());
    let data: [&[u8]; 4] =
        [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"\x16\x03\x01\x02\0\x01", &[0; 4096], b"\xd1kvfab\n\n"];
    for (i, data) in data.into_iter().enumerate() {
        let mut stream = host.connect();
        stream.write_all(data).unwrap();
        host.poll_until(|_, stats| stats.foreign == i as u64 + 1);
        let mut reply = Vec::new();
        let _ = stream.read_to_end(&mut reply);
        assert_eq!(reply, b"");
    }
    for _ in 0..20 {
        drop(host.connect());
    }
    host.poll_until(|_, stats| stats.half_open_dropped == 24);
    assert_eq!(host.transport.stats().protocol_errors, 4, "closing without sending is not a protocol error");
    assert_eq!((host.accepted, host.closed.len()), (0, 0), "failed handshakes produce no events");
    host.assert_healthy();
}

#[test]
fn wrong_cluster_key_is_rejected_without_a_reply() {
    let mut host = Host::new(sealed());
    let mut outsider = node(Security::Sealed(Secret::new([2; 32])));
    let mut proxy = Proxy::to(&host.transport.address());
    let peer = outsider.transport.connect(&proxy.address(), b"let me in").unwrap();
    poll_until(&mut host, &mut outsider, |_, node| {
        proxy.forward();
        close_reason(node).is_some()
    });
    assert_eq!(proxy.captured[1], b"", "a client with the wrong key gets no reply");
    let closed = outsider.closed();
    assert!(
        matches!(&closed[..], [(p, Error::Unreachable(_, why))] if *p == peer && why.contains("its log has the reason"))
    );
    let expected = Stats { accepted: 1, protocol_errors: 1, wrong_key: 1, half_open_dropped: 1, ..Stats::default() };
    assert_eq!((host.transport.stats(), host.accepted), (expected, 0));
    host.assert_healthy();
}

#[test]
fn encryption_mismatch_is_reported() {
    let mut host = Host::new(TcpConfig::new(Security::Insecure));
    let mut sealed_node = node(Security::Sealed(secret()));
    sealed_node.transport.connect(&host.transport.address(), b"").unwrap();
    poll_until(&mut host, &mut sealed_node, |_, node| close_reason(node).is_some());
    assert_eq!(close_reason(&sealed_node), Some(Error::Refused(Refused::Insecure)));
    host.poll_until(|_, stats| stats.mismatched == 1);

    let mut host = Host::new(sealed());
    let mut plain_node = node(Security::Insecure);
    plain_node.transport.connect(&host.transport.address(), b"").unwrap();
    poll_until(&mut host, &mut plain_node, |_, node| close_reason(node).is_some());
    let Some(Error::Unreachable(_, why)) = close_reason(&plain_node) else { panic!("{:?}", plain_node.seen) };
    assert!(why.contains("the peer may require encryption"), "{why}");
    assert_eq!((host.transport.stats().mismatched, host.accepted), (1, 0));
    host.assert_healthy();
}

#[test]
fn replayed_traffic_is_rejected() {
    let mut host = Host::new(sealed());
    let mut proxy = Proxy::to(&host.transport.address());
    let (mut node, peer) = connect_via(&mut host, &mut proxy);
    node.transport.send(peer, b"once").unwrap();
    poll_until(&mut host, &mut node, |host, _| {
        proxy.forward();
        host.messages == 1
    });
    let recorded = proxy.captured[0].clone();
    for i in 0..3 {
        let mut replay = host.connect();
        replay.write_all(&recorded).unwrap();
        host.poll_until(|_, stats| stats.tampered == i + 1);
        let mut reply = Vec::new();
        let _ = replay.read_to_end(&mut reply);
        assert!(reply.is_empty() || reply.len() == 60, "a replay gets at most one handshake message");
    }
    assert_eq!((host.accepted, host.messages, host.closed.len()), (1, 1, 0));
    assert_eq!(host.transport.stats().protocol_errors, 3);
    // The original connection is unaffected.
    node.transport.send(peer, b"twice").unwrap();
    poll_until(&mut host, &mut node, |host, _| {
        proxy.forward();
        host.messages == 2
    });
    host.assert_healthy();
}

/// A flipped bit anywhere in a record, in either direction, closes the connection before any of the record's content is
/// delivered.
#[test]
fn a_tampered_record_closes_the_connection() {
    const MESSAGE: usize = 4 + 16 + 5 + 16;
    for at in [0, 3, 4, 19, 20, 25, MESSAGE - 1] {
        for side in 0..2 {
            let mut host = Host::new(sealed());
            let mut proxy = Proxy::to(&host.transport.address());
            let (mut node, peer) = connect_via(&mut host, &mut proxy);
            proxy.flip = Some((side, proxy.captured[side].len() + at));
            // Send extra records, so that the read completes even if the flipped bit increases the length field.
            for _ in 0..3 {
                match side {
                    0 => node.transport.send(peer, b"bytes").unwrap(),
                    _ => host.send(b"bytes"),
                }
            }
            poll_until(&mut host, &mut node, |host, node| {
                proxy.forward();
                host.closed.len() == 1 && node.closed().len() == 1
            });
            for _ in 0..100 {
                host.poll();
                node.poll();
            }
            assert_eq!((host.messages, node.messages_len()), (0, 0), "byte {at} from side {side}");
            let mut reasons = [host.closed[0].clone(), node.closed()[0].1.clone()];
            reasons.rotate_left(side);
            assert_eq!(reasons, [Error::Refused(Refused::Tampered), Error::PeerGone]);
            assert_eq!(host.transport.stats().tampered, 1 - side as u64);
            assert_eq!((host.closed.len(), node.closed().len()), (1, 1));
        }
    }
}

#[test]
fn tampered_write_is_not_applied() {
    let mut host = Host::new(sealed());
    let dest = Memory::new(1 << 20).unwrap();
    let region = host.transport.register(&dest, Access::RemoteWrite).unwrap();
    let key = host.transport.remote_key(region).unwrap();
    let mut proxy = Proxy::to(&host.transport.address());
    let (mut node, peer) = connect_via(&mut host, &mut proxy);
    let source = Memory::new(1 << 20).unwrap();
    source.write(0, &[7; 1 << 20]).unwrap();
    let local = node.transport.register(&source, Access::LocalOnly).unwrap();
    // The write is split into records; corrupt the middle of the fourth.
    proxy.flip = Some((0, proxy.captured[0].len() + (224 << 10)));
    let write =
        distkv_fabric::Write { local, local_offset: 0, len: 1 << 20, remote: &key, remote_offset: 0, notify: None };
    node.transport.write(peer, write).unwrap();
    poll_until(&mut host, &mut node, |host, _| {
        proxy.forward();
        host.closed.len() == 1
    });
    assert_eq!(host.closed, [Error::Refused(Refused::Tampered)]);
    let mut contents = vec![0; 1 << 20];
    dest.read(0, &mut contents).unwrap();
    let applied = contents.iter().position(|byte| *byte == 0).unwrap();
    assert!((190 << 10..224 << 10).contains(&applied), "only the earlier records are applied: {applied} bytes");
    assert!(contents[applied..].iter().all(|byte| *byte == 0), "the corrupted record is not applied");
}

#[test]
fn encrypted_stream_may_arrive_byte_by_byte() {
    let mut host = Host::new(sealed());
    let mut proxy = Proxy::to(&host.transport.address());
    proxy.chunk = 1;
    let (mut node, peer) = connect_via(&mut host, &mut proxy);
    for i in 0..3 {
        node.transport.send(peer, &vec![i; 10 * usize::from(i)]).unwrap();
    }
    poll_until(&mut host, &mut node, |host, _| {
        (0..50).for_each(|_| proxy.forward());
        host.messages == 3
    });
}

#[test]
fn half_open_handshakes_are_bounded_in_number_and_time() {
    let config = TcpConfig { max_half_open: 4, handshake_timeout: Duration::from_secs(1), ..sealed() };
    let mut host = Host::new(config);
    // Each client replays a valid first handshake message, which earns a reply but cannot complete the handshake.
    let first = Session::connect(&secret(), Purpose::Tcp).unwrap();
    let clients: Vec<_> = (0..20)
        .map(|_| {
            let mut stream = host.connect();
            stream.write_all(first.output()).unwrap();
            stream
        })
        .collect();
    host.poll_until(|_, stats| stats.half_open_dropped >= 16);
    host.assert_healthy();
    assert_eq!(host.accepted, 1, "only the valid peer was accepted");
    host.poll_until(|_, stats| stats.half_open_dropped == 20);
    assert!(host.transport.stats().timeouts > 0);
    clients.into_iter().for_each(wait_for_close);
}

/// A peer that has the cluster key sends invalid records.
#[test]
fn protocol_violation_by_a_member_closes_the_connection() {
    let mut host = Host::new(sealed());
    let header = frame::message_header(2);
    let cases: [(Kind, &[u8], &str); 4] = [
        (Kind::Ready, b"", "handshake record after the handshake"),
        (Kind::Greeting, b"again", "handshake record after the handshake"),
        (Kind::Data, &header[..15], "frame header is split across records"),
        (Kind::Data, &[9; 40], "unknown frame kind"),
    ];
    for (i, (kind, content, why)) in cases.into_iter().enumerate() {
        let mut member = Member::join(&mut host);
        member.send_record(kind, content);
        host.poll_until(|host, _| host.closed.len() == i + 1);
        assert!(host.closed[i].to_string().contains(why), "{}", host.closed[i]);
        assert_eq!(host.transport.stats().protocol_errors, i as u64 + 1);
        wait_for_close(member.stream);
    }
    host.assert_healthy();
}

/// A subscriber that counts log events.
struct Counter(Arc<AtomicUsize>);

impl tracing::Subscriber for Counter {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, _: &tracing::Event<'_>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

#[test]
fn failed_handshakes_are_all_counted_but_logged_once() {
    let lines = Arc::new(AtomicUsize::new(0));
    tracing::subscriber::with_default(Counter(Arc::clone(&lines)), || {
        let mut host = Host::new(sealed());
        let other = Session::connect(&Secret::new([2; 32]), Purpose::Tcp).unwrap();
        for i in 0..10 {
            let mut stream = host.connect();
            stream.write_all(other.output()).unwrap();
            host.poll_until(|_, stats| stats.wrong_key == i + 1);
            wait_for_close(stream);
        }
        assert_eq!(lines.load(Ordering::Relaxed), 1);
    });
}
