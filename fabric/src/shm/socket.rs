//! The Unix socket of an shm connection. It passes shared memory file descriptors, wakes a sleeping peer, and signals
//! the peer's exit by closing.
//!
//! A packet is 24 bytes, little-endian, with at most one file descriptor attached:
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | `dkvshm` and the version, u16 |
//! | 8..12 | kind: 1 link (with its file), 2 region (with its file), 3 doorbell |
//! | 12..16 | region, or 0 |
//! | 16..24 | size of the file in bytes, or 0 |

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketAddrUnix, SocketFlags, SocketType, sockopt,
};

use crate::{Error, Result, Violation};

const MAGIC: [u8; 8] = [b'd', b'k', b'v', b's', b'h', b'm', 1, 0];
const LEN: usize = 24;
const BACKLOG: i32 = 1024;

/// A decoded packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    /// Passes the shared memory (rings) of a new connection, as an attached file descriptor.
    Link { size: u64 },
    /// Passes the memory of a requested region, as an attached file descriptor.
    Region { region: u32, size: u64 },
    /// Wakes the peer.
    Doorbell,
}

pub fn encode(packet: &Packet) -> [u8; LEN] {
    let (kind, region, size) = match *packet {
        Packet::Link { size } => (1u32, 0, size),
        Packet::Region { region, size } => (2, region, size),
        Packet::Doorbell => (3, 0, 0),
    };
    let mut bytes = [0; LEN];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&kind.to_le_bytes());
    bytes[12..16].copy_from_slice(&region.to_le_bytes());
    bytes[16..].copy_from_slice(&size.to_le_bytes());
    bytes
}

/// Parses a Unix socket packet. The error describes how the packet is malformed.
pub fn decode(bytes: &[u8]) -> std::result::Result<Packet, Violation> {
    let bytes: &[u8; LEN] = bytes.try_into().map_err(|_| Violation("shm packet has the wrong length"))?;
    if bytes[..8] != MAGIC {
        return Err(Violation("shm packet has the wrong magic number or protocol version"));
    }
    let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let size = u64::from(word(16)) | u64::from(word(20)) << 32;
    match (word(8), word(12), size) {
        (1, 0, size) => Ok(Packet::Link { size }),
        (2, region, size) => Ok(Packet::Region { region, size }),
        (3, 0, 0) => Ok(Packet::Doorbell),
        _ => Err(Violation("unknown kind of shm packet")),
    }
}

/// Listens at `path`. The socket file gets that name only after `listen`, so no other process removes it as stale.
pub(super) fn listen(path: &Path) -> Result<OwnedFd> {
    let os = |e| Error::os("listening for peers on this host", e);
    let hidden = path.with_extension("new");
    let socket = unconnected().map_err(os)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(&hidden).map_err(os)?).map_err(os)?;
    rustix::net::listen(&socket, BACKLOG).map_err(os)?;
    std::fs::rename(&hidden, path).map_err(|e| Error::os("listening for peers on this host", e))?;
    Ok(socket)
}

/// Connects to `path`. Fails with `EPERM` if the listener belongs to another user.
pub(super) fn connect(path: &Path) -> std::result::Result<OwnedFd, Errno> {
    let socket = unconnected()?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    if is_same_user(&socket) { Ok(socket) } else { Err(Errno::PERM) }
}

/// Creates an unconnected socket.
pub(super) fn unconnected() -> std::result::Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
}

/// Accepts a connection. Returns `None` if the peer belongs to another user.
pub(super) fn accept(listener: &OwnedFd) -> std::result::Result<Option<OwnedFd>, Errno> {
    let socket = rustix::net::accept_with(listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
    Ok(is_same_user(&socket).then_some(socket))
}

fn is_same_user(socket: &OwnedFd) -> bool {
    sockopt::socket_peercred(socket).is_ok_and(|peer| peer.uid == rustix::process::geteuid())
}

/// Sends a packet without blocking.
pub(super) fn send(socket: &OwnedFd, packet: &Packet, file: Option<BorrowedFd<'_>>) -> std::result::Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let files = file.map(|file| [file]);
    if let Some(files) = &files {
        control.push(SendAncillaryMessage::ScmRights(files));
    }
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    rustix::net::sendmsg(socket, &[IoSlice::new(&encode(packet))], &mut control, flags).map(drop)
}

/// The result of a non-blocking receive.
pub(super) enum Received {
    Nothing,
    End,
    Packet(Packet, Option<OwnedFd>),
}

/// Receives a packet without blocking.
pub(super) fn receive(socket: &OwnedFd) -> Result<Received> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = [0; LEN + 1];
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let received = rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, flags);
    let len = match received {
        Ok(message) => message.bytes,
        Err(Errno::AGAIN | Errno::INTR) => return Ok(Received::Nothing),
        Err(_) => return Ok(Received::End),
    };
    let mut file = None;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(files) = message {
            file = files.last();
        }
    }
    if len == 0 {
        return Ok(Received::End);
    }
    let packet = decode(&bytes[..len.min(bytes.len())])?;
    Ok(Received::Packet(packet, file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn decoded_packets_round_trip(kind in 0u8..5, tail: [u8; 15], raw in prop::collection::vec(any::<u8>(), 0..40)) {
            let mut bytes = MAGIC.to_vec();
            bytes.push(kind);
            bytes.extend([0; 3]);
            bytes.extend(&tail[..12]);
            for bytes in [bytes, raw] {
                if let Ok(packet) = decode(&bytes) {
                    prop_assert_eq!(&encode(&packet)[..], &bytes[..]);
                }
            }
        }
    }

    #[test]
    fn every_packet_kind_round_trips() {
        for packet in [Packet::Link { size: 1 << 33 }, Packet::Region { region: 3, size: u64::MAX }, Packet::Doorbell] {
            assert_eq!(decode(&encode(&packet)), Ok(packet));
        }
    }
}
