//! Authenticated encryption of datagrams with the cluster key. Without the key, they cannot be read or forged.
//!
//! The cipher is XChaCha20-Poly1305. The random 24-byte nonce precedes the ciphertext and is long enough for collisions
//! to be negligible. There is no replay protection, so payloads must tolerate replays: SWIM numbers its probes and
//! incarnations, and ledger rows have stamps.

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};

pub const KEY_BYTES: usize = 32;
pub const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;
/// Bytes that encryption adds to a datagram: version, nonce and authentication tag.
pub const OVERHEAD: usize = 1 + NONCE_BYTES + TAG_BYTES;
/// Version of the encrypted datagram format.
const VERSION: u8 = 1;

/// Encrypts and decrypts the datagrams of one cluster.
pub struct Seal {
    /// `None` only in the simulator.
    cipher: Option<XChaCha20Poly1305>,
    cluster: [u8; 16],
}

impl Seal {
    /// The cluster id is authenticated as associated data.
    pub fn new(key: &[u8; KEY_BYTES], cluster: [u8; 16]) -> Self {
        Self { cipher: Some(XChaCha20Poly1305::new(key.into())), cluster }
    }

    /// Frames datagrams at their real size but protects nothing. The cipher would take a fifth of a simulation's time.
    pub(super) fn simulated() -> Self {
        Self { cipher: None, cluster: [0; 16] }
    }

    /// Returns `[version, nonce, ciphertext, tag]`. A nonce must never be reused.
    pub fn seal(&self, nonce: [u8; NONCE_BYTES], plain: &[u8]) -> Vec<u8> {
        let Some(cipher) = &self.cipher else { return [&[VERSION], &nonce[..], plain, &[0; TAG_BYTES]].concat() };
        let payload = Payload { msg: plain, aad: &self.cluster };
        let sealed = cipher.encrypt(&XNonce::from(nonce), payload);
        // Encryption fails only for messages of many gigabytes.
        let sealed = sealed.unwrap_or_default();
        let mut out = Vec::with_capacity(plain.len() + OVERHEAD);
        out.push(VERSION);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(&sealed);
        out
    }

    /// Returns the plaintext, or `None` unless `bytes` was sealed with this key for this cluster.
    pub fn open(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (&version, rest) = bytes.split_first()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>()?;
        if version != VERSION {
            return None;
        }
        let Some(cipher) = &self.cipher else { return Some(sealed.split_last_chunk::<TAG_BYTES>()?.0.to_vec()) };
        let payload = Payload { msg: sealed, aad: &self.cluster };
        cipher.decrypt(&XNonce::from(*nonce), payload).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_key_wrong_cluster_and_tampering_are_rejected() {
        let seal = Seal::new(&[7; 32], [1; 16]);
        let sealed = seal.seal([9; 24], b"rows");
        assert_eq!(sealed.len(), 4 + OVERHEAD);
        assert_eq!(seal.open(&sealed).as_deref(), Some(&b"rows"[..]));
        assert_eq!(Seal::new(&[8; 32], [1; 16]).open(&sealed), None, "wrong key");
        assert_eq!(Seal::new(&[7; 32], [2; 16]).open(&sealed), None, "wrong cluster");
        for byte in 0..sealed.len() {
            for bit in 0..8 {
                let mut tampered = sealed.clone();
                tampered[byte] ^= 1 << bit;
                assert_eq!(seal.open(&tampered), None, "byte {byte}, bit {bit}");
            }
            assert_eq!(seal.open(&sealed[..byte]), None);
        }
    }
}
