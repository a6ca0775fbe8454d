//! Tests with misbehaving peers: invalid data in shared memory or on the socket must close only that peer's connection.

use std::os::fd::AsFd;
use std::sync::atomic::Ordering::Release;

use proptest::prelude::*;
use rustix::net::SendFlags;

use super::*;

/// A transport and the events that it has emitted.
struct Host {
    transport: ShmTransport,
    accepted: usize,
    messages: usize,
    closed: Vec<Error>,
}

impl Host {
    fn new(config: ShmConfig) -> Self {
        Self { transport: ShmTransport::bind(config).unwrap(), accepted: 0, messages: 0, closed: Vec::new() }
    }

    fn connect_raw(&self) -> OwnedFd {
        socket::connect(&self.transport.path).unwrap()
    }

    fn poll(&mut self) {
        let Self { transport, accepted, messages, closed } = self;
        transport
            .poll(&mut |event| match event {
                Event::Accepted { .. } => *accepted += 1,
                Event::Message { .. } => *messages += 1,
                Event::Closed { reason, .. } => closed.push(reason),
                _ => {}
            })
            .unwrap();
    }

    fn poll_until(&mut self, done: impl Fn(&Self, Stats) -> bool) {
        while !done(self, self.transport.stats()) {
            self.transport.wait(Duration::from_millis(10)).unwrap();
            self.poll();
        }
    }

    /// Checks that the transport still serves a well-behaved peer.
    fn assert_healthy(&mut self) {
        let messages = self.messages;
        let closed = self.closed.len();
        let mut peer = ShmTransport::bind(ShmConfig::default()).unwrap();
        let host = peer.connect(&self.transport.address(), b"me").unwrap();
        peer.send(host, b"hi").unwrap();
        self.poll_until(|host, _| host.messages == messages + 1);
        drop(peer);
        self.poll_until(|host, _| host.closed.len() == closed + 1);
    }
}

/// Connects with hand-made shared memory, which the test can then corrupt.
fn link(host: &Host) -> (OwnedFd, LinkMemory) {
    let socket = host.connect_raw();
    let memory = Memory::new(LINK).unwrap();
    socket::send(&socket, &Packet::Link { size: LINK as u64 }, Some(memory.file())).unwrap();
    (socket, LinkMemory::new(memory).unwrap())
}

/// Publishes a ring entry with arbitrary content.
fn publish(link: &LinkMemory, index: u32, control: u32, words: &[u64]) {
    for (i, word) in words.iter().enumerate() {
        link.entry(0, index, i + 1).store(*word, Release);
    }
    link.entry(0, index, 0).store(u64::from(control) << 32 | u64::from(index + 1), Release);
}

#[test]
fn invalid_first_packets_are_rejected() {
    let mut host = Host::new(ShmConfig::default());
    let small = Memory::new(4096).unwrap();
    let pipe = rustix::pipe::pipe().unwrap().0;
    let good = socket::encode(&Packet::Link { size: LINK as u64 });
    let mut foreign = good;
    foreign[0] ^= 1;
    // Garbage, an oversized packet, a wrong magic number, a `Link` packet without a file, a `Doorbell` packet first.
    for (i, words) in
        [&b"hello"[..], &[7; 60], &foreign, &good, &socket::encode(&Packet::Doorbell)].into_iter().enumerate()
    {
        let socket = host.connect_raw();
        rustix::net::send(&socket, words, SendFlags::empty()).unwrap();
        host.poll_until(|_, stats| stats.protocol_errors == i as u64 + 1);
    }
    // A file shorter than its declared size, a file too short for the rings, and a file that is not memory.
    for (i, (size, file)) in [(LINK, small.file()), (4096, small.file()), (LINK, pipe.as_fd())].into_iter().enumerate()
    {
        let socket = host.connect_raw();
        socket::send(&socket, &Packet::Link { size: size as u64 }, Some(file)).unwrap();
        host.poll_until(|_, stats| stats.half_open_dropped >= i as u64 + 6);
    }
    for _ in 0..5 {
        drop(host.connect_raw());
    }
    host.poll_until(|_, stats| stats.half_open_dropped >= 13);
    assert_eq!((host.accepted, host.closed.len()), (0, 0), "failed handshakes must emit no events");
    host.assert_healthy();
}

#[test]
fn unsealed_memfd_is_rejected() {
    let mut host = Host::new(ShmConfig::default());
    let file = rustix::fs::memfd_create("loose", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    rustix::fs::ftruncate(&file, LINK as u64).unwrap();
    let socket = host.connect_raw();
    socket::send(&socket, &Packet::Link { size: LINK as u64 }, Some(file.as_fd())).unwrap();
    host.poll_until(|_, stats| stats.protocol_errors == 1);
    host.assert_healthy();
}

#[test]
fn handshakes_time_out() {
    let mut host = Host::new(ShmConfig { handshake_timeout: Duration::from_millis(20), ..ShmConfig::default() });
    let _silent = host.connect_raw();
    // A peer that has sent its shared memory but no `Hello` entry also counts as a pending handshake.
    let _link = link(&host);
    host.poll_until(|_, stats| stats.half_open_dropped >= 2);
    assert_eq!((host.accepted, host.closed.len()), (0, 0));
}

#[test]
fn handshakes_are_bounded_in_number() {
    let mut host = Host::new(ShmConfig { max_half_open: 2, ..ShmConfig::default() });
    let _idle: Vec<_> = (0..6).map(|_| host.connect_raw()).collect();
    // A new peer is still served.
    host.assert_healthy();
    assert!(host.transport.stats().half_open_dropped >= 5, "excess handshakes must be evicted");
}

/// Publishes an empty `Hello`, which must be a peer's first ring entry.
fn hello(link: &LinkMemory) {
    let part = entry::Part { last: true, len: 0, at: None };
    publish(link, 0, entry::encode(&entry::Entry::Hello(part), &[]).0, &[]);
}

#[test]
fn head_beyond_the_tail_closes_the_connection() {
    let mut host = Host::new(ShmConfig::default());
    let (_socket, link) = link(&host);
    hello(&link);
    host.poll_until(|host, _| host.accepted == 1);
    link.head(1).store(u64::from(ring::ENTRIES) * 3, Release);
    let peer = host.transport.peers.at(0).unwrap().0;
    // The sender reads the receiver's ring head only when the ring appears full.
    for _ in 0..=ring::ENTRIES {
        host.transport.send(peer, b"x").unwrap();
    }
    host.poll_until(|host, _| host.closed.len() == 1);
    assert!(matches!(host.closed[0], Error::Protocol(_)));
    host.assert_healthy();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn corrupt_entries_affect_only_their_connection(
        entries in prop::collection::vec((0u8..9, 0u8..5, 0u8..60, prop::array::uniform7(any::<u64>()), 0u32..300_000), 1..40),
    ) {
        let mut host = Host::new(ShmConfig::default());
        let (socket, link) = link(&host);
        hello(&link);
        for (i, (kind, flags, len, mut words, small)) in entries.into_iter().enumerate() {
            if flags & 2 != 0 {
                // A nearly valid offset and length in the byte ring.
                words[0] = u64::from(small) | u64::from(small % 70_000) << 32;
            }
            publish(&link, i as u32 + 1, u32::from_le_bytes([kind, flags, len, 0]), &words);
        }
        drop(socket);
        host.poll_until(|host, _| host.closed.len() == 1);
        prop_assert_eq!(host.accepted, 1);
        host.assert_healthy();
    }
}

/// The region's file descriptor cannot be sent any more, which must not hide the end of the connection.
#[test]
fn a_peer_that_dies_while_it_waits_for_a_region_is_closed() {
    let mut host = Host::new(ShmConfig::default());
    let mut peer = Host::new(ShmConfig::default());
    let region = host.transport.register(&Memory::new(4096).unwrap(), Access::RemoteWrite).unwrap();
    let key = host.transport.remote_key(region).unwrap();
    let connection = peer.transport.connect(&host.transport.address(), b"me").unwrap();
    host.poll_until(|host, _| host.accepted == 1);
    peer.poll();
    let local = peer.transport.register(&Memory::new(4096).unwrap(), Access::LocalOnly).unwrap();
    let write = Write { local, local_offset: 0, len: 8, remote: &key, remote_offset: 0, notify: None };
    peer.transport.write(connection, write).unwrap();
    drop(peer);
    for _ in 0..100 {
        host.poll();
        host.transport.wait(Duration::ZERO).unwrap();
    }
    assert_eq!(host.closed, [Error::PeerGone]);
}
