//! Protocol violations by authenticated peers. The host must close the offender's connection and count the error, and
//! the offender must not modify memory that it has no right to write.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_fabric::verbs::wire::{Control, MAX_PIGGYBACK, SendImmediate, StagedWrite, Target, WriteImmediate};
use distkv_fabric::{Access, Error, MAX_SEND, Memory, PeerId, RemoteKey, Transport, WriteGuard};

use super::fixture::{Verbs, check_traffic, config, devices, node};
use super::raw_peer::{RawPeer, region};
use crate::common::node::{bytes, drive, join, pattern};

const LEN: usize = 8192;
/// The guard allows writes to this many bytes at the start of the region.
const ALLOWED: u64 = 1024;
/// Size in bytes of one slot of the receive buffer that stages writes to guarded regions.
const SLOT: u32 = 256 << 10;

struct PrefixGuard;

impl WriteGuard for PrefixGuard {
    fn may_write(&self, _hello: &[u8], offset: u64, len: u64) -> bool {
        offset + len <= ALLOWED
    }
}

/// A host with an unguarded and a guarded region, a well-behaved peer (`friend`), and a scripted peer (`raw`).
struct Fixture {
    host: Verbs,
    friend: Verbs,
    to_host: PeerId,
    to_friend: PeerId,
    open: (Arc<Memory>, RemoteKey),
    guarded: (Arc<Memory>, RemoteKey),
    raw: RawPeer,
}

/// Returns the initial contents of both regions.
fn initial_data() -> Vec<u8> {
    pattern(LEN, 5)
}

impl Fixture {
    fn new() -> Self {
        let mut host = node(config());
        let mut friend = node(config());
        let (to_host, to_friend) = join(&mut friend, &mut host, b"friend");
        let mut make = |access: Access| {
            let (memory, region) = host.region(LEN, access);
            memory.write(0, &initial_data()).unwrap();
            (memory, host.transport.remote_key(region).unwrap())
        };
        let open = make(Access::RemoteWrite);
        let guarded = make(Access::Guarded(Arc::new(PrefixGuard)));
        let raw = RawPeer::join(&mut host, b"hand");
        Self { host, friend, to_host, to_friend, open, guarded, raw }
    }

    /// Opens the guarded region and returns the address and rkey of its receive buffer.
    fn open_guarded(&mut self) -> (u64, u32) {
        let target = self.raw.open_region(&mut self.host, &self.guarded.1);
        let Target::Staging { address, rkey, slot: SLOT, slots: 8 } = target else { panic!("{target:?}") };
        (address, rkey)
    }

    /// Opens the unguarded region and returns the address and rkey of its memory window.
    fn open_unguarded(&mut self) -> (u64, u32) {
        let target = self.raw.open_region(&mut self.host, &self.open.1);
        let Target::Region { address, rkey, size } = target else { panic!("{target:?}") };
        assert_eq!(size, LEN as u64);
        (address, rkey)
    }

    fn landed(&self, offset: u64, len: u32) -> StagedWrite {
        StagedWrite { region: region(&self.guarded.1), offset, len, notify: Some(1) }
    }

    /// Checks that only the scripted peer is disconnected, with the protocol error `cause`, and that it is counted.
    fn assert_disconnected(mut self, cause: &str) {
        let peer = self.raw.peer;
        let errors = self.host.transport.stats().protocol_errors;
        drive([&mut self.host, &mut self.friend], |[host, _]| !host.closed().is_empty());
        for _ in 0..200 {
            self.host.poll();
            self.friend.poll();
        }
        assert_eq!(self.host.closed(), [(peer, Error::Protocol(cause.into()))]);
        assert_eq!(self.host.transport.stats().protocol_errors, errors + 1);
        assert_eq!(
            (self.host.messages_len(), self.host.notified(), self.friend.closed()),
            (0, vec![], vec![]),
            "{cause}"
        );
        for (memory, _) in [&self.open, &self.guarded] {
            assert!(bytes(memory, 0, LEN) == initial_data(), "{cause}: a region was modified");
        }
        let Self { mut host, mut friend, to_host, to_friend, raw, .. } = self;
        check_traffic(&mut friend, &mut host, to_host, to_friend);
        drop(raw);
        let next = RawPeer::join(&mut host, b"next").peer;
        drive([&mut host], |[host]| host.closed().iter().any(|(p, why)| *p == next && *why == Error::PeerGone));
    }
}

const LANDED: SendImmediate = SendImmediate::Landed { receives: 0 };

/// Returns the header of a message fragment that `rest` more bytes follow and that returns no credits.
fn fragment(rest: u32) -> SendImmediate {
    SendImmediate::Fragment { rest, receives: 0 }
}

/// An action of the scripted peer.
type Action = fn(&mut Fixture);

/// Runs each action in a new fixture and checks that it causes the given protocol error.
fn check_violations(cases: &[(&str, Action)]) {
    let _devices = devices();
    for (cause, action) in cases {
        let mut fixture = Fixture::new();
        action(&mut fixture);
        fixture.assert_disconnected(cause);
    }
}

#[test]
fn well_behaved_raw_peer_is_served() {
    let _devices = devices();
    let mut fixture = Fixture::new();
    let buffer = fixture.open_guarded();
    let window = fixture.open_unguarded();
    fixture.raw.send(fragment(0), b"whole");
    fixture.raw.send(fragment(3), b"in ");
    fixture.raw.send(fragment(0), b"two");
    fixture.raw.write((window.0 + 100, window.1), b"straight");
    fixture.raw.notify(7);
    fixture.raw.write(buffer, b"landed");
    let landed = StagedWrite { notify: Some(8), ..fixture.landed(10, 6) };
    fixture.raw.announce(landed);
    fixture.raw.send(SendImmediate::Notified { receives: 0 }, &u32::MAX.to_le_bytes());
    drive([&mut fixture.host], |[host]| host.notified().len() == 3);
    assert_eq!(fixture.host.messages(), [b"whole".to_vec(), b"in two".to_vec()]);
    assert_eq!(fixture.host.notified(), [7, 8, u32::MAX]);
    let [mut open, mut guarded] = [initial_data(), initial_data()];
    open[100..108].copy_from_slice(b"straight");
    guarded[10..16].copy_from_slice(b"landed");
    assert!(bytes(&fixture.open.0, 0, LEN) == open && bytes(&fixture.guarded.0, 0, LEN) == guarded);
    assert_eq!((fixture.host.closed(), fixture.host.transport.stats().protocol_errors), (vec![], 0));
}

#[test]
fn exceeding_credits_closes_the_connection() {
    check_violations(&[("peer exceeded its receive credits", |fixture| {
        // Send fragments of one unfinished message, so that the host delivers no event.
        for rest in (100..133).rev() {
            fixture.raw.send(fragment(rest), b"x");
        }
    })]);
}

#[test]
fn invalid_credit_return_closes_the_connection() {
    const NOT_FILLED: &str = "more receive credits were returned than were spent";
    check_violations(&[
        (NOT_FILLED, |s| {
            s.raw.send(SendImmediate::Credits { receives: 1, slots: 0 }, b"");
        }),
        // Credits can also be piggybacked on other posts.
        (NOT_FILLED, |s| s.raw.send(SendImmediate::Fragment { rest: 0, receives: 1 }, b"x")),
        (NOT_FILLED, |s| s.raw.send(SendImmediate::Notified { receives: 1 }, &[7; 4])),
        (NOT_FILLED, |s| s.raw.notify(WriteImmediate { notify: 7, receives: MAX_PIGGYBACK }.encode())),
        (NOT_FILLED, |s| {
            let buffer = s.open_guarded();
            s.raw.write(buffer, b"0123");
            let landed = s.landed(0, 1).encode();
            s.raw.send(SendImmediate::Landed { receives: 1 }, &landed);
        }),
        ("staging slots were returned, but there is no staging buffer", |s| {
            s.raw.send(SendImmediate::Credits { receives: 0, slots: 1 }, b"");
        }),
        ("credit message returns no credits", |s| s.raw.send(SendImmediate::Credits { receives: 0, slots: 0 }, b"")),
        ("credit message has a payload", |s| s.raw.send(SendImmediate::Credits { receives: 1, slots: 0 }, b"x")),
    ]);
}

#[test]
fn corrupt_immediate_closes_the_connection() {
    const UNKNOWN: &str = "SEND has invalid immediate data";
    check_violations(&[
        (UNKNOWN, |s| s.raw.send_imm(3 << 30 | 1, &[0; 4])),
        (UNKNOWN, |s| s.raw.send_imm(u32::MAX, b"x")),
        (UNKNOWN, |s| s.raw.send_imm(MAX_SEND as u32 + 1, b"x")),
        (UNKNOWN, |s| s.raw.send_imm(1 << 30 | 1 << 24 | 1, b"")),
        (UNKNOWN, |s| s.raw.send_imm(2 << 30 | 1, &[0; 24])),
        ("notification payload is not 4 bytes", |s| s.raw.send(SendImmediate::Notified { receives: 0 }, &[0; 3])),
        ("notification payload is not 4 bytes", |s| s.raw.send(SendImmediate::Notified { receives: 0 }, &[0; 5])),
        ("received a SEND without immediate data", |s| s.raw.send_without_imm(b"x")),
    ]);
}

#[test]
fn inconsistent_fragments_close_the_connection() {
    const INCONSISTENT: &str = "message fragment lengths are inconsistent";
    check_violations(&[
        (INCONSISTENT, |s| s.raw.send(fragment(10), b"")),
        (INCONSISTENT, |s| {
            s.raw.send(fragment(10), b"12345");
            s.raw.send(fragment(6), b"12345");
        }),
        (INCONSISTENT, |s| {
            s.raw.send(fragment(10), b"12345");
            s.raw.send(fragment(0), b"12345");
        }),
        (INCONSISTENT, |s| {
            s.raw.send(fragment(10), b"12345");
            s.raw.send(fragment(10), b"");
        }),
        ("message exceeds the size limit", |s| s.raw.send(fragment(MAX_SEND as u32), b"1")),
        ("notification arrived between the fragments of a message", |s| {
            s.raw.send(fragment(10), b"12345");
            s.raw.notify(1);
        }),
        ("notification arrived between the fragments of a message", |s| {
            s.raw.send(fragment(10), b"12345");
            s.raw.send(SendImmediate::Notified { receives: 0 }, &[1; 4]);
        }),
        ("write arrived between the fragments of a message", |s| {
            s.open_guarded();
            s.raw.send(fragment(10), b"12345");
            s.raw.announce(s.landed(0, 1));
        }),
    ]);
}

#[test]
fn invalid_write_announcement_closes_the_connection() {
    const CLOSED: &str = "staged write targets a region that is not open to the peer";
    const MALFORMED: &str = "staged write descriptor is malformed";
    const OUTSIDE: &str = "write to a range outside the region";
    check_violations(&[
        ("staged write arrived before a staging buffer was granted", |s| s.raw.announce(s.landed(0, 1))),
        ("staged write is longer than a staging buffer slot", |s| {
            let buffer = s.open_guarded();
            s.raw.write(buffer, b"0123");
            s.raw.announce(s.landed(0, SLOT + 1));
        }),
        ("staged write is longer than a staging buffer slot", |s| {
            s.open_guarded();
            s.raw.announce(s.landed(0, u32::MAX));
        }),
        (CLOSED, |s| {
            s.open_guarded();
            s.raw.announce(StagedWrite { region: 12345, ..s.landed(0, 1) });
        }),
        // The region exists, but this peer has not opened it.
        (CLOSED, |s| {
            s.open_guarded();
            s.raw.announce(StagedWrite { region: region(&s.open.1), ..s.landed(0, 1) });
        }),
        // The peer has opened the region, but for direct writes.
        (CLOSED, |s| {
            s.open_guarded();
            s.open_unguarded();
            s.raw.announce(StagedWrite { region: region(&s.open.1), ..s.landed(0, 1) });
        }),
        (OUTSIDE, |s| {
            s.open_guarded();
            s.raw.announce(s.landed(LEN as u64, 1));
        }),
        (OUTSIDE, |s| {
            s.open_guarded();
            s.raw.announce(s.landed(u64::MAX, 64));
        }),
        (OUTSIDE, |s| {
            s.open_guarded();
            s.raw.announce(s.landed(LEN as u64 - 1, 2));
        }),
        ("write to a range that the write guard rejects", |s| {
            let buffer = s.open_guarded();
            s.raw.write(buffer, b"0123");
            s.raw.announce(s.landed(ALLOWED - 1, 2));
        }),
        (MALFORMED, |s| {
            s.open_guarded();
            s.raw.send(LANDED, &[0; 25]);
        }),
        ("truncated control message", |s| {
            s.open_guarded();
            s.raw.send(LANDED, &[0; 23]);
        }),
    ]);
}

#[test]
fn forged_key_or_out_of_range_write_closes_the_connection() {
    const NOT_ALLOWED: &str = "peer attempted a write that its key does not allow";
    check_violations(&[
        // Writes past the end of the granted range.
        (NOT_ALLOWED, |s| {
            let (address, rkey) = s.open_unguarded();
            s.raw.write((address + LEN as u64 - 1, rkey), b"01");
        }),
        (NOT_ALLOWED, |s| {
            let (address, rkey) = s.open_guarded();
            s.raw.write((address + 8 * u64::from(SLOT), rkey), b"0");
        }),
        (NOT_ALLOWED, |s| {
            let (address, rkey) = s.open_unguarded();
            s.raw.write((address, rkey ^ 1), b"0");
        }),
        ("write with a forged key", |s| {
            s.raw.send_control(&Control::Open { region: region(&s.open.1), token: [9; 16] })
        }),
    ]);
}

#[test]
fn rkey_of_another_connection_is_rejected() {
    let _devices = devices();
    for guarded in [false, true] {
        let mut fixture = Fixture::new();
        let (address, rkey) = if guarded { fixture.open_guarded() } else { fixture.open_unguarded() };
        // A second peer tries the rkey that was granted to the first.
        let other = RawPeer::join(&mut fixture.host, b"other");
        let first = std::mem::replace(&mut fixture.raw, other);
        fixture.raw.write((address, rkey), b"stolen");
        let mut owner = first;
        // The first peer can still use its window.
        owner.write((address, rkey), &initial_data()[..6]);
        owner.notify(5);
        drive([&mut fixture.host], |[host]| host.notified() == [5]);
        fixture.host.seen.retain(|seen| !matches!(seen, crate::common::node::Seen::Notified(..)));
        fixture.assert_disconnected("peer attempted a write that its key does not allow");
        drop(owner);
    }
}

#[test]
fn unexpected_control_message_closes_the_connection() {
    const UNEXPECTED: &str = "control message is invalid in this connection state";
    check_violations(&[
        (UNEXPECTED, |s| s.raw.send_control(&s.raw.offer())),
        (UNEXPECTED, |s| s.raw.send_control(&Control::Hello(b"again".to_vec()))),
        (UNEXPECTED, |s| s.raw.send_control(&Control::Ports(Vec::new()))),
        (UNEXPECTED, |s| s.raw.send_control(&Control::Decline("no".into()))),
        (UNEXPECTED, |s| s.raw.send_control(&Control::Reply(s.raw.endpoint()))),
        (UNEXPECTED, |s| s.raw.send_control(&Control::Ready)),
        (UNEXPECTED, |s| s.raw.send_control(&Control::ReadyAck)),
        (UNEXPECTED, |s| {
            s.raw.send_control(&Control::Bye { posts: 1000 });
            s.raw.send_control(&Control::Bye { posts: 1000 });
        }),
        ("region access was granted without a request", |s| {
            let target = Target::Region { address: 0, rkey: 0, size: 1 };
            s.raw.send_control(&Control::Opened { region: 1, target });
        }),
        ("access to a region was requested twice", |s| {
            s.open_unguarded();
            let token = s.open.1.0[14..].try_into().unwrap();
            s.raw.send_control(&Control::Open { region: region(&s.open.1), token });
        }),
    ]);
}

#[test]
fn bye_in_the_middle_of_a_message_closes_the_connection() {
    let _devices = devices();
    for posts in [0, 1, 2, u64::MAX] {
        let mut fixture = Fixture::new();
        fixture.raw.send(fragment(10), b"12345");
        fixture.raw.send_control(&Control::Bye { posts });
        // The host must not wait forever for posts that the bye announced but that never arrive.
        let start = Instant::now();
        drive([&mut fixture.host], |[host]| !host.closed().is_empty());
        assert!(start.elapsed() < Duration::from_secs(8));
        assert_eq!(fixture.host.closed(), [(fixture.raw.peer, Error::PeerGone)]);
        assert_eq!(fixture.host.messages_len(), 0);
        let Fixture { mut host, mut friend, to_host, to_friend, .. } = fixture;
        check_traffic(&mut friend, &mut host, to_host, to_friend);
    }
}

#[test]
fn bye_during_the_handshake_aborts_it() {
    let _devices = devices();
    let mut host = node(config());
    for offered in [false, true] {
        let mut raw = RawPeer::connect(&host);
        if offered {
            raw.send_control(&Control::Hello(b"hand".to_vec()));
            raw.send_control(&raw.offer());
        }
        raw.send_control(&Control::Bye { posts: 0 });
        let errors = host.transport.stats().protocol_errors;
        let start = Instant::now();
        while host.transport.stats().protocol_errors == errors {
            assert!(start.elapsed() < Duration::from_secs(10));
            host.poll();
            let _ = raw.link.receive(&mut Vec::new()).and_then(|_| raw.link.flush());
        }
    }
    assert_eq!((host.accepted(), host.closed()), (vec![], vec![]), "failed handshakes produce no events");
    RawPeer::join(&mut host, b"next");
}
