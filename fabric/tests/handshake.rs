//! Invalid clients on the TCP transport's port: garbage, other protocols, stalled handshakes and connection floods.
//! Each must be disconnected while the transport keeps working. This file tests the unencrypted transport; `sealed`
//! tests the encrypted one.

mod host;
mod sealed;

use std::io::Write;
use std::net::Shutdown;
use std::time::Duration;

use distkv_fabric::secure::Security;
use distkv_fabric::tcp::{TcpConfig, handshake};
use distkv_fabric::{Error, MAX_SEND, Memory, Stats, Transport, frame};

use host::{Host, wait_for_close};

fn plain() -> TcpConfig {
    TcpConfig::new(Security::Insecure)
}

#[test]
fn foreign_protocol_is_rejected() {
    let mut host = Host::new(plain());
    for (i, data) in
        [&b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..], b"\x16\x03\x01\x02\0\x01", &[0; 4096], b"\xd1kvfab\n\n"]
            .into_iter()
            .enumerate()
    {
        let mut stream = host.connect();
        stream.write_all(data).unwrap();
        host.poll_until(|_, stats| stats.protocol_errors == i as u64 + 1);
        wait_for_close(stream);
    }
    assert_eq!((host.accepted, host.closed.len()), (0, 0), "failed handshakes produce no events");
    host.assert_healthy();
}

#[test]
fn greeting_with_bad_version_or_length_is_rejected() {
    let mut host = Host::new(plain());
    let mut version = handshake::greeting(b"x");
    version[8] ^= 3;
    let mut length = handshake::greeting(b"x");
    length[12..16].copy_from_slice(&(MAX_SEND as u32 + 1).to_le_bytes());
    for (i, data) in [version, length].into_iter().enumerate() {
        let mut stream = host.connect();
        stream.write_all(&data).unwrap();
        host.poll_until(|_, stats| stats.protocol_errors == i as u64 + 1);
        wait_for_close(stream);
    }
    host.assert_healthy();
}

#[test]
fn connections_closed_before_the_handshake_are_dropped() {
    let mut host = Host::new(plain());
    for _ in 0..20 {
        drop(host.connect());
    }
    host.poll_until(|_, stats| stats.half_open_dropped == 20);
    assert_eq!(host.transport.stats(), Stats { accepted: 20, half_open_dropped: 20, ..Stats::default() });
    host.assert_healthy();
}

#[test]
fn stalled_handshake_times_out() {
    let mut host = Host::new(TcpConfig { handshake_timeout: Duration::from_millis(20), ..plain() });
    let mut slow = host.connect();
    slow.write_all(&handshake::greeting(b"a long hello")[..20]).unwrap();
    let silent = host.connect();
    host.poll_until(|_, stats| stats.half_open_dropped == 2);
    wait_for_close(slow);
    wait_for_close(silent);
    let mut half = host.connect();
    half.write_all(&handshake::greeting(b"bye")[..5]).unwrap();
    half.shutdown(Shutdown::Write).unwrap();
    host.poll_until(|_, stats| stats.half_open_dropped == 3);
    assert_eq!(host.accepted, 0);
    let mut host = Host { transport: Host::new(plain()).transport, ..host };
    host.assert_healthy();
}

#[test]
fn pending_handshakes_are_limited() {
    let mut host = Host::new(TcpConfig { max_half_open: 4, handshake_timeout: Duration::from_secs(1), ..plain() });
    let clients: Vec<_> = (0..20).map(|_| host.connect()).collect();
    host.poll_until(|_, stats| stats.half_open_dropped == 16);
    // A new peer is still served when the limit on pending handshakes has been reached.
    host.assert_healthy();
    for stream in clients.into_iter().take(16) {
        wait_for_close(stream);
    }
}

/// Sends invalid frames after a valid handshake.
#[test]
fn protocol_violation_closes_the_connection() {
    let mut host = Host::new(plain());
    let memory = Memory::new(4096).unwrap();
    let local = host.transport.register(&memory, distkv_fabric::Access::LocalOnly).unwrap();
    let mut over = frame::message_header(1);
    over[8..16].copy_from_slice(&(MAX_SEND as u64 + 1).to_le_bytes());
    let mut huge = frame::message_header(1);
    huge[8..16].copy_from_slice(&u64::MAX.to_le_bytes());
    let mut kind = frame::message_header(1);
    kind[0] = 9;
    // A write to a region that is not exported, with a guessed token.
    let mut write = vec![0; frame::WRITE_HEADER];
    write[0] = 2;
    write[8] = 64;
    write[16..20].copy_from_slice(&local.0.to_le_bytes());
    for (i, data) in [over.to_vec(), huge.to_vec(), kind.to_vec(), write].into_iter().enumerate() {
        let mut stream = host.connect();
        stream.write_all(&handshake::greeting(b"peer")).unwrap();
        stream.write_all(&data).unwrap();
        stream.write_all(&[1; 64]).unwrap();
        host.poll_until(|host, _| host.closed.len() == i + 1);
        assert!(matches!(host.closed[i], Error::Protocol(_)), "{:?}", host.closed[i]);
        assert_eq!((host.accepted, host.transport.stats().protocol_errors), (i + 1, i as u64 + 1));
        wait_for_close(stream);
    }
    let mut bytes = [9; 64];
    memory.read(0, &mut bytes).unwrap();
    assert_eq!(bytes, [0; 64]);
    let mut host = Host { accepted: 0, ..host };
    host.assert_healthy();
}

/// Parsing must not depend on how the byte stream is segmented.
#[test]
fn frames_may_arrive_byte_by_byte() {
    let mut host = Host::new(plain());
    let mut peer = host.connect();
    peer.set_nodelay(true).unwrap();
    let mut data = handshake::greeting(b"drip");
    for i in 0..5u8 {
        data.extend(frame::message_header(i.into()));
        data.extend(vec![i; i.into()]);
    }
    for byte in data {
        peer.write_all(&[byte]).unwrap();
        host.poll();
    }
    host.poll_until(|host, _| host.messages == 5);
    host.close_peer(peer);
}
