//! Test cases for the `Transport` contract. Each is named after the guarantee that it checks.

use std::io::{Read, Write as _};
use std::net::{Shutdown, TcpListener};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distkv_fabric::secure::{Purpose, Secret, Session};
use distkv_fabric::{Access, Address, Error, Event, MAX_SEND, Notify, QUEUE_LIMIT, RemoteKey, Write, WriteGuard};

use crate::common::node::{Make, Node, Seen, bytes, drive, join, pair, pattern, rounds, write};

pub fn hello_is_delivered(make: Make) {
    let mut a = Node::new(make);
    let mut b = Node::new(make);
    let hello = pattern(MAX_SEND, 1);
    let to_b = a.transport.connect(&b.transport.address(), &hello).unwrap();
    drive([&mut a, &mut b], |[a, b]| !a.seen.is_empty() && !b.seen.is_empty());
    assert_eq!(a.seen, [Seen::Connected(to_b)]);
    assert!(matches!(&b.seen[..], [Seen::Accepted(_, received)] if *received == hello));
    let too_long = a.transport.connect(&b.transport.address(), &vec![0; MAX_SEND + 1]);
    assert_eq!(too_long, Err(Error::TooLong(MAX_SEND + 1)));
    assert!(matches!(a.transport.connect(&Address("smoke://signal".into()), b""), Err(Error::BadAddress(..))));
}

pub fn unreachable_address_is_reported_as_closed(make: Make) {
    let mut a = Node::new(make);
    let gone = make().address();
    let peer = a.transport.connect(&gone, b"").unwrap();
    a.transport.send(peer, b"queued").unwrap();
    drive([&mut a], |[a]| !a.closed().is_empty());
    assert!(matches!(&a.seen[..], [Seen::Closed(p, Error::Unreachable(to, _))] if *p == peer && *to == gone));
    assert_eq!(a.transport.send(peer, b""), Err(Error::UnknownPeer(peer)));
}

/// A peer with the right key stops before or after its reply to the first handshake message.
pub fn early_close_is_not_blamed_on_the_key(make: Make) {
    for (replies, expected) in [(false, "without replying to the handshake"), (true, "during the handshake")] {
        let mut a = Node::new(make);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let name = a.transport.name();
        let address = listener.local_addr().unwrap();
        let purpose = match name {
            "verbs" => Purpose::Verbs,
            "ofi" => Purpose::Ofi,
            _ => Purpose::Tcp,
        };
        let peer = std::thread::spawn(move || {
            let mut socket = listener.accept().unwrap().0;
            let mut first = [0; 60];
            socket.read_exact(&mut first).unwrap();
            let mut session = Session::accept(&Secret::new([1; 32]), purpose);
            session.feed(&first).unwrap();
            socket.write_all(if replies { session.output() } else { &[] }).unwrap();
            socket.shutdown(Shutdown::Write).unwrap();
            // Closing the socket with unread input would reset the connection.
            socket
        });
        a.transport.connect(&Address(format!("{name}://{address}")), b"").unwrap();
        drive([&mut a], |[a]| !a.closed().is_empty());
        let [Seen::Closed(_, Error::Unreachable(_, reason))] = &a.seen[..] else { panic!("{:?}", a.seen) };
        assert!(reason.contains(expected) && !reason.contains("key"), "{reason}");
        peer.join().unwrap();
    }
}

pub fn posts_before_connected_are_queued(make: Make) {
    let mut a = Node::new(make);
    let mut b = Node::new(make);
    let (dest, _, key) = b.target(4096);
    let (source, local) = a.region(4096, Access::LocalOnly);
    source.write(0, b"early").unwrap();
    let to_b = a.transport.connect(&b.transport.address(), b"x").unwrap();
    a.transport.send(to_b, b"first").unwrap();
    a.transport.write(to_b, write(local, 5, &key, Some(2))).unwrap();
    a.transport.send(to_b, b"third").unwrap();
    drive([&mut a, &mut b], |[a, b]| b.seen.len() == 4 && !a.seen.is_empty());
    let to_a = b.accepted()[0];
    assert_eq!(
        b.seen[1..],
        [Seen::Message(to_a, b"first".to_vec()), Seen::Notified(to_a, 2), Seen::Message(to_a, b"third".to_vec())]
    );
    assert_eq!(bytes(&dest, 0, 5), b"early");
}

pub fn posts_arrive_once_and_in_order(make: Make) {
    const ROUNDS: u32 = 400;
    let (mut a, mut b, to_b, to_a) = pair(make);
    let (dest, _, key) = b.target(ROUNDS as usize * 64);
    let (source, local) = a.region(ROUNDS as usize * 64, Access::LocalOnly);
    source.write(0, &pattern(ROUNDS as usize * 64, 3)).unwrap();
    b.seen.clear();
    let mut expected = Vec::new();
    for i in 0..ROUNDS {
        let payload = pattern((i as usize * 37) % 5000, i as usize);
        a.transport.send(to_b, &payload).unwrap();
        expected.push(Seen::Message(to_a, payload));
        let at = u64::from(i) * 64;
        // All 32 bits of the notification value must be preserved.
        let notify = (i % 3 != 0).then_some(Notify(if i % 2 == 0 { i } else { u32::MAX - i }));
        let write = Write { local, local_offset: at, len: 64, remote: &key, remote_offset: at, notify };
        a.transport.write(to_b, write).unwrap();
        expected.extend(notify.map(|n| Seen::Notified(to_a, n.0)));
        if i % 50 == 0 {
            b.poll();
        }
    }
    drive([&mut a, &mut b], |[a, b]| b.seen.len() >= expected.len() && a.transport.pending(to_b) == 0);
    assert_eq!(b.seen, expected);
    assert_eq!(bytes(&dest, 0, ROUNDS as usize * 64), pattern(ROUNDS as usize * 64, 3));
}

pub fn messages_of_every_length_arrive(make: Make) {
    let (mut a, mut b, to_b, _) = pair(make);
    let lengths = [0, 1, 15, 16, 4095, 16_368, 16_369, 65_536, 65_537, 300_000, MAX_SEND - 1, MAX_SEND];
    for (i, len) in lengths.into_iter().enumerate() {
        a.transport.send(to_b, &pattern(len, i)).unwrap();
    }
    drive([&mut a, &mut b], |[_, b]| b.messages().len() == lengths.len());
    for (i, (got, len)) in b.messages().iter().zip(lengths).enumerate() {
        assert!(*got == pattern(len, i), "message of {len} bytes");
    }
    assert_eq!(a.transport.send(to_b, &vec![0; MAX_SEND + 1]), Err(Error::TooLong(MAX_SEND + 1)));
}

pub fn notification_arrives_after_the_data(make: Make) {
    let (mut a, mut b, to_b, _) = pair(make);
    let len = 300 << 10;
    let (dest, _, key) = b.target(len);
    let (source, local) = a.region(len, Access::LocalOnly);
    for round in 0..50u32 {
        source.write(0, &vec![round as u8 + 1; len]).unwrap();
        a.transport.write(to_b, write(local, len as u64, &key, Some(round))).unwrap();
        drive([&mut a, &mut b], |[_, b]| {
            let notified = b.notified().len() == round as usize + 1;
            assert!(!notified || bytes(&dest, 0, len).iter().all(|byte| *byte == round as u8 + 1));
            notified
        });
        drive([&mut a, &mut b], |[a, _]| a.transport.pending(to_b) == 0);
    }
    // A notification also guarantees the delivery of earlier writes that had none.
    source.write(0, &vec![99; len]).unwrap();
    a.transport.write(to_b, write(local, len as u64, &key, None)).unwrap();
    a.transport.write(to_b, write(local, 0, &key, Some(99))).unwrap();
    drive([&mut a, &mut b], |[_, b]| b.notified().last() == Some(&99));
    assert!(bytes(&dest, 0, len).iter().all(|byte| *byte == 99));
}

pub fn small_messages_do_not_overtake_large_writes(make: Make) {
    let (mut a, mut b, to_b, to_a) = pair(make);
    let len = rounds(64) << 20;
    let (dest, _, key) = b.target(len);
    let (source, local) = a.region(len, Access::LocalOnly);
    source.write(0, &pattern(len, 5)).unwrap();
    b.seen.clear();
    a.transport.write(to_b, write(local, len as u64, &key, Some(1))).unwrap();
    a.transport.send(to_b, b"behind").unwrap();
    a.transport.write(to_b, write(local, len as u64, &key, Some(2))).unwrap();
    a.transport.send(to_b, b"last").unwrap();
    drive([&mut a, &mut b], |[_, b]| b.seen.len() == 4);
    assert_eq!(
        b.seen,
        [
            Seen::Notified(to_a, 1),
            Seen::Message(to_a, b"behind".to_vec()),
            Seen::Notified(to_a, 2),
            Seen::Message(to_a, b"last".to_vec())
        ]
    );
    assert!(bytes(&dest, 0, len) == pattern(len, 5));
    drive([&mut a, &mut b], |[a, _]| a.transport.pending(to_b) == 0);
}

pub fn events_are_attributed_to_the_right_peer(make: Make) {
    let mut hub = Node::new(make);
    let (dest, _, key) = hub.target(4096);
    let mut spokes: Vec<_> = (0..48u8)
        .map(|i| {
            let mut node = Node::new(make);
            let (to_hub, from_hub) = join(&mut node, &mut hub, &[i]);
            let (source, local) = node.region(4096, Access::LocalOnly);
            source.write(0, &[i + 1]).unwrap();
            (node, to_hub, from_hub, local)
        })
        .collect();
    for (i, (node, to_hub, from_hub, local)) in spokes.iter_mut().enumerate() {
        node.transport.send(*to_hub, &[i as u8]).unwrap();
        let at = i as u64 * 8;
        let notify = Some(Notify(i as u32));
        let write = Write { local: *local, local_offset: 0, len: 1, remote: &key, remote_offset: at, notify };
        node.transport.write(*to_hub, write).unwrap();
        hub.transport.send(*from_hub, &[i as u8 + 100]).unwrap();
    }
    for (i, (node, to_hub, from_hub, _)) in spokes.iter_mut().enumerate() {
        drive([node, &mut hub], |[node, hub]| {
            node.messages().len() == 1 && hub.seen.contains(&Seen::Notified(*from_hub, i as u32))
        });
        assert!(hub.seen.contains(&Seen::Message(*from_hub, vec![i as u8])));
        assert_eq!(node.seen.last(), Some(&Seen::Message(*to_hub, vec![i as u8 + 100])));
        assert_eq!(bytes(&dest, i * 8, 1), [i as u8 + 1]);
    }
}

pub fn invalid_post_is_rejected_immediately(make: Make) {
    let (mut a, mut b, to_b, _) = pair(make);
    // Regions are rounded up to whole pages, which have up to 64 KiB.
    let (_dest, region, key) = b.target(0x1_0000);
    let (_source, local) = a.region(0x2_0000, Access::LocalOnly);
    let mut post = |write: Write<'_>| a.transport.write(to_b, write).unwrap_err();
    let good = write(local, 0x1_0000, &key, None);
    assert!(matches!(post(Write { remote_offset: 1, ..good }), Error::OutOfRange { size: 0x1_0000, .. }));
    assert!(matches!(post(Write { remote_offset: u64::MAX, ..good }), Error::OutOfRange { .. }));
    assert!(matches!(post(Write { local_offset: 0x1_0001, ..good }), Error::OutOfRange { size: 0x2_0000, .. }));
    let unknown = distkv_fabric::RegionId(77);
    assert_eq!(post(Write { local: unknown, ..good }), Error::UnknownRegion(unknown));
    assert_eq!(post(Write { remote: &RemoteKey(b"no key".to_vec()), ..good }), Error::BadKey);
    assert_eq!(a.transport.remote_key(local), Err(Error::NotExported(local)));
    assert_eq!(a.transport.remote_key(unknown), Err(Error::UnknownRegion(unknown)));
    assert!(a.transport.remote_key(local).is_err() && b.transport.remote_key(region).is_ok());
    // None of the rejected posts reached the peer.
    a.transport.send(to_b, b"still here").unwrap();
    drive([&mut a, &mut b], |[_, b]| b.messages().len() == 1);
    assert!(a.closed().is_empty() && b.closed().is_empty());
}

/// Posts a write with an invalid `key` and checks that the receiver closes the connection, that each side reports the
/// close once, and that both transports can connect again.
fn assert_write_rejected(make: Make, mut b: Node, key: &RemoteKey, offset: u64) -> Node {
    let mut a = Node::new(make);
    let (to_b, to_a) = join(&mut a, &mut b, b"a");
    let (_source, local) = a.region(4096, Access::LocalOnly);
    let bad = Write { remote_offset: offset, ..write(local, 64, key, Some(1)) };
    a.transport.write(to_b, bad).unwrap();
    drive([&mut a, &mut b], |[a, b]| !a.closed().is_empty() && !b.closed().is_empty());
    assert!(matches!(&b.closed()[..], [(peer, Error::Protocol(_))] if *peer == to_a), "{:?}", b.closed());
    assert_eq!(a.closed().len(), 1);
    assert_eq!(a.transport.pending(to_b), 0);
    assert!(b.notified().is_empty());
    let (to_b, _) = join(&mut a, &mut b, b"again");
    a.transport.send(to_b, b"the transport goes on").unwrap();
    drive([&mut a, &mut b], |[_, b]| b.messages().len() == 1);
    b
}

pub fn a_forged_key_closes_the_connection(make: Make) {
    let mut b = Node::new(make);
    let (dest, _, key) = b.target(4096);
    let mut forged = key.clone();
    *forged.0.last_mut().unwrap() ^= 1;
    let b = assert_write_rejected(make, b, &forged, 0);
    drop(b);
    assert_eq!(bytes(&dest, 0, 64), [0; 64]);
}

pub fn the_key_of_another_transport_closes_the_connection(make: Make) {
    let mut b = Node::new(make);
    let mut other = Node::new(make);
    let (dest, _, _) = b.target(4096);
    let (_, _, key) = other.target(4096);
    assert_write_rejected(make, b, &key, 0);
    assert_eq!(bytes(&dest, 0, 64), [0; 64]);
}

pub fn deregistered_region_rejects_writes(make: Make) {
    let mut b = Node::new(make);
    let (_dest, region, key) = b.target(4096);
    b.transport.deregister(region).unwrap();
    assert_eq!(b.transport.deregister(region), Err(Error::UnknownRegion(region)));
    assert_eq!(b.transport.remote_key(region), Err(Error::UnknownRegion(region)));
    assert_write_rejected(make, b, &key, 0);
}

pub fn region_deregistered_after_use_rejects_writes(make: Make) {
    let (mut a, mut b, to_b, to_a) = pair(make);
    let (dest, region, key) = b.target(4096);
    let (source, local) = a.region(4096, Access::LocalOnly);
    source.write(0, b"before").unwrap();
    a.transport.write(to_b, write(local, 6, &key, Some(1))).unwrap();
    drive([&mut a, &mut b], |[_, b]| b.notified() == [1]);
    b.transport.deregister(region).unwrap();
    b.transport.send(to_a, b"it is gone").unwrap();
    drive([&mut a, &mut b], |[a, _]| a.messages().len() == 1);
    source.write(0, b"behind").unwrap();
    a.transport.write(to_b, write(local, 6, &key, Some(2))).unwrap();
    drive([&mut a, &mut b], |[a, b]| !a.closed().is_empty() && !b.closed().is_empty());
    assert_eq!(bytes(&dest, 0, 6), b"before");
    assert_eq!(b.notified(), [1]);
}

struct CountingGuard {
    calls: AtomicUsize,
}

impl WriteGuard for CountingGuard {
    fn may_write(&self, hello: &[u8], offset: u64, len: u64) -> bool {
        self.calls.fetch_add(1, Ordering::Relaxed);
        hello == b"friend" && offset + len <= 2048
    }
}

pub fn write_guard_is_enforced(make: Make) {
    let mut a = Node::new(make);
    let mut b = Node::new(make);
    let (to_b, _) = join(&mut a, &mut b, b"friend");
    let guard = Arc::new(CountingGuard { calls: AtomicUsize::new(0) });
    let (dest, region) = b.region(4096, Access::Guarded(guard.clone()));
    let key = b.transport.remote_key(region).unwrap();
    let (source, local) = a.region(4096, Access::LocalOnly);
    source.write(0, &[7; 64]).unwrap();
    let to = |remote_offset| Write { remote_offset, ..write(local, 64, &key, Some(1)) };
    a.transport.write(to_b, to(1984)).unwrap();
    drive([&mut a, &mut b], |[_, b]| b.notified() == [1]);
    assert_eq!(bytes(&dest, 1984, 64), [7; 64]);
    a.transport.write(to_b, to(1985)).unwrap();
    drive([&mut a, &mut b], |[a, b]| !a.closed().is_empty() && !b.closed().is_empty());
    assert_eq!(bytes(&dest, 2048, 64), [0; 64]);
    assert!(matches!(b.closed()[0].1, Error::Protocol(_)));
    assert_eq!(guard.calls.load(Ordering::Relaxed), 2);
    // `assert_write_rejected` connects with the hello "a", which the guard rejects.
    let mut b = b;
    b.seen.clear();
    assert_write_rejected(make, b, &key, 0);
}

/// If the transport shares memory, a peer with a region's key can map the region and receive offered file descriptors.
/// Other transports reject both operations.
pub fn key_grants_access_to_shared_memory_and_files(make: Make) {
    let (mut a, mut b, to_b, _) = pair(make);
    let (dest, _, key) = b.target(4096);
    let (mut local_end, offered_end) = UnixStream::pair().unwrap();
    if !a.transport.shares_memory() {
        let assert_unavailable = |error| assert!(matches!(error, Some(Error::Unavailable { .. })), "{error:?}");
        assert_unavailable(a.transport.map(to_b, &key).err());
        assert_unavailable(a.transport.take(to_b, &key).err());
        return assert_unavailable(b.transport.offer(offered_end.into()).err());
    }
    let offered = b.transport.offer(offered_end.into()).unwrap();
    let file_key = b.transport.remote_key(offered).unwrap();
    let mut memory = None;
    let mut file = None;
    drive([&mut a, &mut b], |[a, _]| {
        memory = memory.take().or_else(|| a.transport.map(to_b, &key).unwrap());
        file = file.take().or_else(|| a.transport.take(to_b, &file_key).unwrap());
        memory.is_some() && file.is_some()
    });
    memory.unwrap().write(7, b"shared").unwrap();
    assert_eq!(bytes(&dest, 7, 6), b"shared");
    UnixStream::from(file.unwrap()).write_all(b"handed over").unwrap();
    let mut received = [0; 11];
    local_end.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"handed over");

    // An offered descriptor cannot be the target of a write, and cannot be taken after it has been deregistered.
    let (_source, local) = a.region(4096, Access::LocalOnly);
    let written = a.transport.write(to_b, write(local, 1, &file_key, None));
    assert!(matches!(written, Err(Error::OutOfRange { size: 0, .. })), "{written:?}");
    b.transport.deregister(offered).unwrap();
    assert_eq!(a.transport.take(to_b, &file_key).unwrap().map(drop), None);
    drive([&mut a, &mut b], |[a, b]| !a.closed().is_empty() && !b.closed().is_empty());
}

pub fn disconnect_is_reported_once_and_only_to_the_peer(make: Make) {
    let (mut a, mut b, to_b, to_a) = pair(make);
    a.transport.send(to_b, b"last words").unwrap();
    drive([&mut a, &mut b], |[_, b]| b.messages().len() == 1);
    b.transport.send(to_a, b"lost").unwrap();
    a.seen.clear();
    a.transport.disconnect(to_b);
    drive([&mut a, &mut b], |[_, b]| !b.closed().is_empty());
    for _ in 0..200 {
        a.poll();
        b.poll();
    }
    assert_eq!(b.closed().len(), 1);
    assert_eq!(b.closed()[0].0, to_a);
    assert_eq!(a.seen, []);
    assert_eq!(a.transport.send(to_b, b""), Err(Error::UnknownPeer(to_b)));
    assert_eq!(b.transport.send(to_a, b""), Err(Error::UnknownPeer(to_a)));
    a.transport.disconnect(to_b);
    let (again, _) = join(&mut a, &mut b, b"again");
    assert_ne!(again, to_b, "ids are not reused");
}

pub fn a_dropped_transport_closes_its_connections(make: Make) {
    let (a, mut b, _, to_a) = pair(make);
    drop(a);
    drive([&mut b], |[b]| !b.closed().is_empty());
    assert_eq!(b.closed(), [(to_a, Error::PeerGone)]);
}

pub fn waker_interrupts_a_wait(make: Make) {
    let mut a = Node::new(make);
    let waker = a.transport.waker();
    // A wake before the wait makes the wait return immediately. If the wake were lost, this would sleep for an hour.
    for _ in 0..3 {
        waker.wake();
        a.transport.wait(Duration::from_secs(3600)).unwrap();
    }
    let stop = Arc::new(AtomicUsize::new(0));
    let waiting = std::thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            while stop.load(Ordering::Acquire) == 0 {
                a.transport.wait(Duration::from_secs(3600)).unwrap();
            }
        }
    });
    stop.store(1, Ordering::Release);
    waker.wake();
    waiting.join().unwrap();
}

pub fn wait_times_out(make: Make) {
    let (mut a, mut b, _, _) = pair(make);
    drive([&mut a, &mut b], |[a, b]| {
        a.transport.wait(Duration::from_millis(1)).unwrap();
        b.transport.wait(Duration::ZERO).unwrap();
        true
    });
}

/// Two threads play ping-pong and sleep whenever they have no event, so a single lost wakeup hangs the test.
pub fn a_wait_misses_no_wakeup(make: Make) {
    let total = rounds(30_000) as u32;
    let (mut a, mut b, to_b, to_a) = pair(make);
    let (_dest_a, _, key_a) = a.target(4096);
    let (_dest_b, _, key_b) = b.target(4096);
    let (_source_a, local_a) = a.region(4096, Access::LocalOnly);
    let (_source_b, local_b) = b.region(4096, Access::LocalOnly);
    let play = move |mut node: Node, peer, local, key: RemoteKey, serve: bool| {
        if serve {
            node.transport.write(peer, write(local, 8, &key, Some(0))).unwrap();
        }
        let mut next = u32::from(!serve);
        let mut last = false;
        while !last {
            let mut got = None;
            node.transport
                .poll(&mut |event| match event {
                    Event::Notified { notify, .. } => assert!(got.replace(notify.0).is_none()),
                    other => panic!("unexpected {other:?}"),
                })
                .unwrap();
            match got {
                Some(n) => {
                    next = n + 1;
                    last = next >= total;
                    if next <= total {
                        node.transport.write(peer, write(local, 8, &key, Some(next))).unwrap();
                    }
                }
                None => node.transport.wait(Duration::from_secs(3600)).unwrap(),
            }
        }
        (node, next)
    };
    let other = std::thread::spawn(move || play(b, to_a, local_b, key_a, false));
    let (_a, last) = play(a, to_b, local_a, key_b, true);
    let (_b, second) = other.join().unwrap();
    assert!(last.max(second) >= total);
}

pub fn send_to_a_stalled_peer_returns_full_without_blocking(make: Make) {
    let (mut a, mut b, to_b, _) = pair(make);
    let payload = pattern(60_000, 1);
    let mut posted = 0usize;
    let full = loop {
        match a.transport.send(to_b, &payload) {
            Ok(()) => posted += 1,
            Err(e) => break e,
        }
        assert!(posted * payload.len() < 64 * QUEUE_LIMIT, "the send queue is unbounded");
    };
    assert!(matches!(full, Error::Full { peer, queued } if peer == to_b && queued <= QUEUE_LIMIT), "{full:?}");
    // No accepted message is lost, and sending succeeds again once the queue has drained.
    drive([&mut a, &mut b], |[a, _]| a.transport.send(to_b, b"at last").is_ok());
    drive([&mut a, &mut b], |[_, b]| b.messages().len() == posted + 1);
    assert!(b.messages()[..posted].iter().all(|m| *m == payload));
    assert_eq!(b.messages()[posted], b"at last");
    assert!(a.closed().is_empty() && b.closed().is_empty());
}

pub fn writes_to_a_stalled_peer_are_queued(make: Make) {
    let (mut a, mut b, to_b, _) = pair(make);
    let len = 1 << 20;
    let (dest, _, key) = b.target(len);
    let (source, local) = a.region(len, Access::LocalOnly);
    source.write(0, &pattern(len, 9)).unwrap();
    for i in 0..2000 {
        let len = if i % 100 == 0 { len as u64 } else { 8 };
        a.transport.write(to_b, write(local, len, &key, Some(i))).unwrap();
    }
    drive([&mut a, &mut b], |[a, b]| b.notified().len() == 2000 && a.transport.pending(to_b) == 0);
    assert!(b.notified().into_iter().eq(0..2000));
    assert!(bytes(&dest, 0, len) == pattern(len, 9));
}

pub fn both_sides_may_flood_at_once(make: Make) {
    let (mut a, mut b, to_b, to_a) = pair(make);
    let payload = pattern(50_000, 2);
    let mut from_a = 0;
    let mut from_b = 0;
    let total = rounds(1000);
    drive([&mut a, &mut b], |[a, b]| {
        while from_a < total && a.transport.send(to_b, &payload).is_ok() {
            from_a += 1;
        }
        while from_b < total && b.transport.send(to_a, &payload).is_ok() {
            from_b += 1;
        }
        a.messages_len() == total && b.messages_len() == total
    });
}

/// A hub echoes messages on many connections while both sides sleep between polls. Each connection then sends a final
/// message and disconnects immediately.
pub fn many_connections_wake_a_sleeping_hub(make: Make) {
    const PEERS: usize = 12;
    let total = rounds(2000);
    let mut hub = Node::new(make);
    let mut spokes = Node::new(make);
    let to_hub: Vec<_> = (0..PEERS).map(|_| join(&mut spokes, &mut hub, b"rim").0).collect();
    hub.seen.clear();
    let serving = std::thread::spawn(move || {
        let mut finished = Vec::new();
        let mut closed = 0;
        while closed < PEERS {
            hub.transport.wait(Duration::from_secs(3600)).unwrap();
            hub.poll();
            for seen in std::mem::take(&mut hub.seen) {
                match seen {
                    Seen::Message(peer, payload) if payload == b"bye" => finished.push(peer),
                    Seen::Message(peer, payload) => hub.transport.send(peer, &payload).unwrap(),
                    Seen::Closed(peer, reason) => {
                        assert_eq!(reason, Error::PeerGone);
                        assert!(finished.contains(&peer), "the final message arrives before the close");
                        closed += 1;
                    }
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(finished.len(), PEERS);
    });
    spokes.seen.clear();
    for round in 0..total {
        // Alternate between sending on all connections and on just one.
        let senders = if round % 3 == 0 { &to_hub[..] } else { &to_hub[round % PEERS..][..1] };
        let payload = pattern(1 + (round * 97) % 3000, round);
        for peer in senders {
            spokes.transport.send(*peer, &payload).unwrap();
        }
        while spokes.seen.len() < senders.len() {
            spokes.transport.wait(Duration::from_secs(3600)).unwrap();
            spokes.poll();
        }
        assert!(spokes.seen.drain(..).all(|seen| matches!(seen, Seen::Message(_, got) if got == payload)));
    }
    for peer in to_hub {
        spokes.transport.send(peer, b"bye").unwrap();
        spokes.transport.disconnect(peer);
    }
    serving.join().unwrap();
}
