//! Authentication and encryption for the network transports: two nodes prove that they hold the cluster key, then
//! exchange AEAD-encrypted records.
//!
//! This module does no I/O and reads no clock: bytes enter through `feed` and leave through `output`. [`Session`]
//! implements the handshake and the record layer. [`Bootstrap`] runs on top of it, exchanges each side's incarnation (a
//! random id of one run) and hello (the payload of `connect`), and completes when both sides are ready.
//!
//! **The handshake** is Noise `NNpsk0` with X25519, AES-256-GCM and SHA-256 (the `snow` crate). The cluster key is the
//! pre-shared key (PSK) and is mixed into the *first* message, so a peer without it is rejected after one hash chain
//! and one tag check, with no Diffie-Hellman and no reply. The second message mixes in both ephemeral keys, which gives
//! forward secrecy. There are no static keys: the cluster key proves membership and does not identify individual nodes.
//!
//! | bytes | first message (initiator) | second message (responder) |
//! |---|---|---|
//! | 0..8 | `d1 6b 76 66 61 62 0d 0a`, a magic number that no text protocol starts with | same |
//! | 8..10 | version, u16 little-endian | same |
//! | 10 | 1: encrypted (0 is the plaintext greeting of an insecure transport) | same |
//! | 11 | [`Purpose`] | same |
//! | 12..44 | ephemeral key | ephemeral key |
//! | 44..60 | tag, keyed by the PSK | tag, keyed by the PSK and both ephemeral keys |
//!
//! The first 12 bytes are also the Noise prologue, so modifying them in transit fails the handshake.
//!
//! **Records** follow the handshake. They use Noise's transport keys, its AES-GCM nonce format with one counter per
//! direction, and its rekey function every [2^20](record::REKEY) records:
//!
//! | bytes | field |
//! |---|---|
//! | 0..3 | `n`, u24 little-endian, 1 to [`MAX_PLAIN`]; 0 in a ready record |
//! | 3 | kind: 1 greeting, 2 ready, 3 data |
//! | 4..4+n | ciphertext |
//! | 4+n..20+n | tag; the first four bytes are the associated data |
//!
//! A modified, dropped, duplicated or reordered record fails authentication, after which the session rejects all
//! records.
//!
//! **The bootstrap** sends, in each direction, one greeting (in one or more greeting records) and then one ready
//! record. After the second handshake message, the responder sends nothing until it has authenticated the initiator's
//! greeting. A replayed handshake therefore gets only that message, and its records fail authentication.
//!
//! | bytes of a greeting | field |
//! |---|---|
//! | 0..8 | incarnation, u64 little-endian: identifies one run of the sending transport |
//! | 8..12 | length of the hello, u32, at most [`MAX_SEND`](crate::MAX_SEND) |
//! | 12.. | the hello |
//!
//! **Records are encrypted in place with `ring`** because that was the fastest option. `snow` runs the handshake and
//! exports the two transport keys (its "risky raw split"), which only [`record`] uses. Time to encrypt one record (AMD
//! EPYC with VAES, one core, best of 60 short runs):
//!
//! | implementation | 64 B | 64 KiB |
//! |---|---|---|
//! | ring, AES-256-GCM in place | 94 ns | 9.0 µs |
//! | aws-lc-rs | 145 ns | 16.4 µs |
//! | ring, ChaCha20-Poly1305 | 178 ns | 26.7 µs |
//! | snow's transport mode over ring (copies) | 109 ns | 15.8 µs |
//! | snow's own AES | 1.6 µs | 343 µs |
//!
//! On the same machine, rejecting a peer costs the responder 0.05 µs for another protocol, 5 µs for a wrong key, and
//! 113 µs for a replayed first message (the key agreement runs before the replay can be detected).

mod bootstrap;
#[doc(hidden)]
pub mod record;
mod session;
#[cfg(test)]
mod tests;

pub use bootstrap::{Bootstrap, BootstrapEvent, Greeting};
pub use record::{Kind, MAX_PLAIN, OVERHEAD, Opened, Opener, Sealer};
pub use session::Session;

use zeroize::Zeroize;

/// The first bytes of every connection, encrypted or not.
pub(crate) const MAGIC: [u8; 8] = [0xd1, b'k', b'v', b'f', b'a', b'b', b'\r', b'\n'];
/// The fabric protocol version, for both encrypted and plaintext connections.
pub(crate) const VERSION: u16 = 1;
/// The value of byte 10 of the first handshake message on an encrypted connection.
pub(crate) const SEALED: u8 = 1;

/// The cluster key, shared by all nodes. Zeroized on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

impl Secret {
    /// `bytes` must be unpredictable: they are used directly as the Noise PSK.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// How a transport's connections are protected. Both sides must use the same setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Security {
    /// Authenticated and encrypted with the cluster key.
    Sealed(Secret),
    /// No encryption or authentication: any host that reaches the port is accepted. For trusted networks only.
    Insecure,
}

impl Security {
    /// The key for channels that are always encrypted. For `Insecure` it is all zeros, and so not secret.
    pub fn secret(&self) -> Secret {
        match self {
            Self::Sealed(secret) => secret.clone(),
            Self::Insecure => Secret([0; 32]),
        }
    }
}

/// The transport that a session belongs to. A handshake for a different transport is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Purpose {
    /// A connection of the tcp transport.
    Tcp = 2,
    /// The control channel of the verbs transport.
    Verbs = 4,
    /// The control channel of the ofi transport.
    Ofi = 5,
    /// A channel between the HTTP servers of two nodes.
    Http = 6,
}

/// The reason that a peer was rejected. Transports count rejections by reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The peer uses another protocol, such as a port scanner or a browser.
    #[error("the peer does not use the DistKV fabric protocol")]
    Foreign,
    #[error("fabric protocol version mismatch")]
    Version,
    #[error("the peer's fabric is insecure but this node's is encrypted: use the same setting on both")]
    Insecure,
    #[error("the peer's fabric is encrypted but this node's is insecure: use the same setting on both")]
    Sealed,
    #[error("the handshake is for another transport")]
    Purpose,
    #[error("the peer has another cluster key, or the handshake was modified in transit")]
    Key,
    /// A record was modified, dropped, duplicated, reordered, or replayed from another connection.
    #[error("a record failed authentication: it was tampered with or replayed")]
    Tampered,
    /// The peer has the cluster key but violated the protocol.
    #[error("{0}")]
    Protocol(&'static str),
    /// A local failure that cannot occur in practice: all 2^64 AES-GCM nonces have been used.
    #[error("the session has exhausted its nonces")]
    Exhausted,
    /// A local failure to generate the handshake's ephemeral key.
    #[error("the system's random number generator failed")]
    Random,
    #[error("the session was closed by an earlier error")]
    Closed,
}
