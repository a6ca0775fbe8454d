//! The plaintext handshake of an insecure transport. The encrypted one is in [`secure`](crate::secure).
//!
//! The connecting side sends a greeting with its hello, and the accepting side replies with an empty one. Nothing else
//! is sent until both have been read, so no message or key reaches a socket that speaks another protocol.
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | `d1 6b 76 66 61 62 0d 0a`, a magic number that no text protocol starts with |
//! | 8..10 | version, u16 little-endian |
//! | 10 | 0: plaintext |
//! | 11 | 0 |
//! | 12..16 | length of the hello, u32 little-endian |
//! | 16.. | the hello |

use crate::MAX_SEND;
use crate::secure::{MAGIC, Refused, SEALED, VERSION};

/// Size in bytes of the header of the greeting, the plaintext handshake message.
pub const HEADER: usize = 16;

/// Encodes a plaintext handshake message that carries `hello`, the payload of `connect`.
pub fn greeting(hello: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER + hello.len());
    bytes.extend(MAGIC);
    bytes.extend(VERSION.to_le_bytes());
    bytes.extend([0, 0]);
    bytes.extend((hello.len() as u32).to_le_bytes());
    bytes.extend(hello);
    bytes
}

/// Parses the peer's plaintext handshake message (greeting) incrementally.
#[derive(Default)]
pub struct Reader {
    got: Vec<u8>,
}

impl Reader {
    /// Consumes greeting bytes from the front of `bytes`. Returns the number of bytes consumed and, once the greeting
    /// is complete, the hello. Fails as early as the bytes allow.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(usize, Option<Vec<u8>>), Refused> {
        let head = HEADER.saturating_sub(self.got.len()).min(bytes.len());
        self.got.extend(&bytes[..head]);
        let known = self.got.len().min(MAGIC.len());
        if self.got[..known] != MAGIC[..known] {
            return Err(Refused::Foreign);
        }
        // Detect an encrypted peer now: it sends only 60 bytes and then waits for a reply.
        if self.got.get(10) == Some(&SEALED) && self.got[8..10] == VERSION.to_le_bytes() {
            return Err(Refused::Sealed);
        }
        let Some(header) = self.got.get(..HEADER) else { return Ok((head, None)) };
        if header[8..10] != VERSION.to_le_bytes() {
            return Err(Refused::Version);
        }
        if header[10..12] != [0, 0] {
            return Err(Refused::Protocol("reserved bytes of the greeting are set"));
        }
        let hello = u32::from_le_bytes([header[12], header[13], header[14], header[15]]) as usize;
        if hello > MAX_SEND {
            return Err(Refused::Protocol("hello exceeds the size limit"));
        }
        let body = (HEADER + hello - self.got.len()).min(bytes.len() - head);
        self.got.extend(&bytes[head..head + body]);
        if self.got.len() < HEADER + hello {
            return Ok((head + body, None));
        }
        Ok((head + body, Some(self.got.split_off(HEADER))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn greeting_is_parsed_in_any_chunks(hello in prop::collection::vec(any::<u8>(), 0..200), cut in 1usize..40) {
            let mut bytes = greeting(&hello);
            bytes.extend(b"first frame");
            let (mut reader, mut at, mut got) = (Reader::default(), 0, None);
            while got.is_none() {
                let end = (at + cut).min(bytes.len());
                let (taken, complete) = reader.feed(&bytes[at..end]).unwrap();
                at += taken;
                got = complete;
            }
            prop_assert_eq!(got.unwrap(), hello);
            prop_assert_eq!(&bytes[at..], b"first frame");
        }

        #[test]
        fn corrupt_header_is_rejected_or_only_changes_the_hello_length(at in 0usize..HEADER, to: u8) {
            let mut bytes = greeting(b"hello");
            prop_assume!(bytes[at] != to);
            bytes[at] = to;
            let mut reader = Reader::default();
            match reader.feed(&bytes) {
                Err(_) => {}
                Ok((_, hello)) => prop_assert!(at >= 12 && hello.as_deref() != Some(b"hello")),
            }
        }
    }

    #[test]
    fn a_foreign_protocol_is_refused_at_its_first_byte() {
        assert_eq!(Reader::default().feed(b"G"), Err(Refused::Foreign));
    }

    #[test]
    fn encrypted_peer_is_distinguished_from_a_foreign_protocol() {
        let secret = crate::secure::Secret::new([1; 32]);
        let session = crate::secure::Session::connect(&secret, crate::secure::Purpose::Tcp).unwrap();
        assert_eq!(Reader::default().feed(session.output()), Err(Refused::Sealed));
    }
}
