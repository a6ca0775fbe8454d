//! The record layer: AES-256-GCM with one key and nonce counter per direction.

use std::ops::Range;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroize;

use super::Refused;

/// Maximum plaintext per record in bytes: 64 KiB plus a frame header.
pub const MAX_PLAIN: usize = (64 << 10) + 64;
/// Size of the record header in bytes.
pub const HEADER: usize = 4;
/// Size of the authentication tag in bytes.
pub const TAG: usize = 16;
/// Bytes that a record adds to its plaintext.
pub const OVERHEAD: usize = HEADER + TAG;

/// Records per key before rekeying. This is about 2^32 AES blocks at most, far below the AES-GCM forgery bound.
pub const REKEY: u64 = 1 << 20;

/// The nonce that Noise reserves for rekeying.
const REKEY_NONCE: u64 = u64::MAX;

/// The content type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A fragment of the greeting that each side sends after the handshake.
    Greeting = 1,
    /// The sender is ready to receive data.
    Ready = 2,
    /// Transport data.
    Data = 3,
}

/// The key and nonce counter of one direction (Noise's `CipherState`).
struct CipherState {
    key: LessSafeKey,
    /// The nonce of the next record.
    nonce: u64,
    rekey: u64,
}

impl CipherState {
    fn new(mut bytes: [u8; 32], rekey: u64) -> Result<Self, Refused> {
        let key = key(&bytes);
        bytes.zeroize();
        Ok(Self { key: key?, nonce: 0, rekey })
    }

    /// Returns the nonce for the next record, rekeying first if that is due.
    fn next(&mut self) -> Result<Nonce, Refused> {
        let nonce = self.nonce;
        if nonce == REKEY_NONCE {
            return Err(Refused::Exhausted);
        }
        if nonce != 0 && nonce.is_multiple_of(self.rekey) {
            let mut bytes = [0; 32];
            let sealed = self.key.seal_in_place_separate_tag(encode_nonce(REKEY_NONCE), Aad::empty(), &mut bytes);
            sealed.map(drop).map_err(|_| Refused::Exhausted)?;
            let next = key(&bytes);
            bytes.zeroize();
            self.key = next?;
        }
        self.nonce += 1;
        Ok(encode_nonce(nonce))
    }
}

fn key(bytes: &[u8; 32]) -> Result<LessSafeKey, Refused> {
    // Cannot fail: 32 bytes is the key length of AES-256.
    UnboundKey::new(&AES_256_GCM, bytes).map(LessSafeKey::new).map_err(|_| Refused::Exhausted)
}

/// Encodes a nonce in Noise's format for AES-GCM.
fn encode_nonce(nonce: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&nonce.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn header(kind: Kind, len: usize) -> [u8; HEADER] {
    let [a, b, c, ..] = len.to_le_bytes();
    [a, b, c, kind as u8]
}

/// Returns the record's kind and plaintext length.
fn read_header(bytes: [u8; HEADER]) -> Result<(Kind, usize), Refused> {
    let len = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]) as usize;
    let kind = match bytes[3] {
        1 => Kind::Greeting,
        2 => Kind::Ready,
        3 => Kind::Data,
        _ => return Err(Refused::Tampered),
    };
    // `Sealer` never produces a header with an invalid length, so the header was modified in transit.
    if len > MAX_PLAIN || (len == 0) != (kind == Kind::Ready) {
        return Err(Refused::Tampered);
    }
    Ok((kind, len))
}

/// Encrypts outgoing records.
pub struct Sealer(CipherState);

impl Sealer {
    /// `key` must be unique to this session and direction.
    pub fn new(key: [u8; 32]) -> Result<Self, Refused> {
        Self::with_rekey(key, REKEY)
    }

    pub(super) fn with_rekey(key: [u8; 32], rekey: u64) -> Result<Self, Refused> {
        CipherState::new(key, rekey).map(Self)
    }

    /// Appends one record whose plaintext is the concatenation of `parts`: at most [`MAX_PLAIN`] bytes, and empty only
    /// for a ready record.
    pub fn seal(&mut self, kind: Kind, parts: &[&[u8]], out: &mut Vec<u8>) -> Result<(), Refused> {
        let at = out.len();
        let len: usize = parts.iter().map(|part| part.len()).sum();
        out.reserve(len + OVERHEAD);
        out.extend([0; HEADER]);
        parts.iter().for_each(|part| out.extend_from_slice(part));
        out.extend([0; TAG]);
        match self.seal_in_place(kind, len, &mut out[at..]) {
            Ok(_) => Ok(()),
            Err(refused) => {
                out.truncate(at);
                Err(refused)
            }
        }
    }

    /// Encrypts the `len` bytes at offset [`HEADER`] of `buffer` in place, and writes the header before and the [`TAG`]
    /// after them. Returns the record's length.
    pub fn seal_in_place(&mut self, kind: Kind, len: usize, buffer: &mut [u8]) -> Result<usize, Refused> {
        let head = header(kind, len);
        if read_header(head) != Ok((kind, len)) || buffer.len() < len + OVERHEAD {
            return Err(Refused::Protocol("cannot encrypt a record of this length"));
        }
        let nonce = self.0.next()?;
        buffer[..HEADER].copy_from_slice(&head);
        let content = &mut buffer[HEADER..HEADER + len];
        let tag = self.0.key.seal_in_place_separate_tag(nonce, Aad::from(head), content);
        let tag = tag.map_err(|_| Refused::Exhausted)?;
        buffer[HEADER + len..OVERHEAD + len].copy_from_slice(tag.as_ref());
        Ok(OVERHEAD + len)
    }

    #[cfg(test)]
    pub(super) fn skip_to(&mut self, nonce: u64) {
        self.0.nonce = nonce;
    }
}

/// An authenticated and decrypted record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opened {
    pub kind: Kind,
    /// The position of the plaintext in the input buffer.
    pub content: Range<usize>,
    /// The record's total length in bytes.
    pub consumed: usize,
}

/// Authenticates and decrypts incoming records.
pub struct Opener {
    cipher: CipherState,
    closed: bool,
}

impl Opener {
    /// `key` must be unique to this session and direction.
    pub fn new(key: [u8; 32]) -> Result<Self, Refused> {
        Self::with_rekey(key, REKEY)
    }

    pub(super) fn with_rekey(key: [u8; 32], rekey: u64) -> Result<Self, Refused> {
        Ok(Self { cipher: CipherState::new(key, rekey)?, closed: false })
    }

    /// Returns the length of the record at the start of `bytes`, or `None` if its header is incomplete. The length is
    /// not authenticated yet, but is at most [`MAX_PLAIN`] + [`OVERHEAD`].
    pub fn length(&mut self, bytes: &[u8]) -> Result<Option<usize>, Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        let Some(head) = bytes.first_chunk() else { return Ok(None) };
        match read_header(*head) {
            Ok((_, len)) => Ok(Some(len + OVERHEAD)),
            Err(refused) => {
                self.closed = true;
                Err(refused)
            }
        }
    }

    /// Decrypts the record at the start of `bytes` in place, or returns `None` if it is incomplete. Any error is
    /// permanent.
    pub fn open(&mut self, bytes: &mut [u8]) -> Result<Option<Opened>, Refused> {
        let Some(consumed) = self.length(bytes)? else { return Ok(None) };
        let Some(record) = bytes.get_mut(..consumed) else { return Ok(None) };
        let opened = self.open_whole(record);
        self.closed |= opened.is_err();
        opened.map(Some)
    }

    fn open_whole(&mut self, record: &mut [u8]) -> Result<Opened, Refused> {
        let consumed = record.len();
        let Some((head, sealed)) = record.split_first_chunk_mut::<HEADER>() else { return Err(Refused::Tampered) };
        let (kind, len) = read_header(*head)?;
        let nonce = self.cipher.next()?;
        let opened = self.cipher.key.open_in_place(nonce, Aad::from(*head), sealed);
        opened.map_err(|_| Refused::Tampered)?;
        Ok(Opened { kind, content: HEADER..HEADER + len, consumed })
    }
}
