//! The encoding of remote keys, which is the same for all transports.
//!
//! | bytes | field |
//! |---|---|
//! | 0 | version, 1 |
//! | 1 | transport: 1 loopback, 2 tcp, 3 shm, 4 verbs, 5 ofi, 6 nccl |
//! | 2..6 | region, u32 little-endian |
//! | 6..14 | region size, u64 little-endian |
//! | 14..30 | random token |

use crate::{Error, RemoteKey, Result};

const VERSION: u8 = 1;

/// Size of an encoded key in bytes.
pub(crate) const LEN: usize = 30;

/// The transport that issued a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Issuer {
    Loopback = 1,
    Tcp = 2,
    Shm = 3,
    Verbs = 4,
    Ofi = 5,
    Nccl = 6,
}

/// An unguessable 128-bit secret that grants access to a region or a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Token(pub [u8; 16]);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(..)")
    }
}

impl Token {
    /// Draws a token from the kernel's random number generator.
    pub fn random() -> Result<Self> {
        let mut bytes = [0u8; 16];
        let mut filled = 0;
        while filled < bytes.len() {
            let flags = rustix::rand::GetRandomFlags::empty();
            match rustix::rand::getrandom(&mut bytes[filled..], flags) {
                Ok(n) => filled += n,
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(Error::os("generating a random token", e)),
            }
        }
        Ok(Self(bytes))
    }

    /// The low 64 bits.
    pub fn low(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }

    /// Compares in constant time.
    pub fn matches(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).fold(0, |acc, (a, b)| acc | (a ^ b)) == 0
    }
}

/// A decoded [`RemoteKey`].
#[derive(Clone, Copy)]
pub(crate) struct Key {
    pub region: u32,
    pub size: u64,
    pub token: Token,
}

impl Key {
    pub fn encode(&self, issuer: Issuer) -> RemoteKey {
        RemoteKey(self.bytes(issuer).into())
    }

    /// The wire encoding.
    pub fn bytes(&self, issuer: Issuer) -> [u8; LEN] {
        let mut bytes = [0; LEN];
        bytes[..2].copy_from_slice(&[VERSION, issuer as u8]);
        bytes[2..6].copy_from_slice(&self.region.to_le_bytes());
        bytes[6..14].copy_from_slice(&self.size.to_le_bytes());
        bytes[14..].copy_from_slice(&self.token.0);
        bytes
    }

    pub fn decode(bytes: &[u8], issuer: Issuer) -> Result<Self> {
        let bytes: &[u8; LEN] = bytes.try_into().map_err(|_| Error::BadKey)?;
        if bytes[0] != VERSION || bytes[1] != issuer as u8 {
            return Err(Error::BadKey);
        }
        let [_, _, a, b, c, d, ..] = *bytes;
        let mut size = [0; 8];
        size.copy_from_slice(&bytes[6..14]);
        let mut token = [0; 16];
        token.copy_from_slice(&bytes[14..]);
        Ok(Self { region: u32::from_le_bytes([a, b, c, d]), size: u64::from_le_bytes(size), token: Token(token) })
    }

    /// Checks `[offset, offset + len)` against the region size in the key.
    pub fn check(&self, offset: u64, len: u64) -> Result<()> {
        if offset.checked_add(len).is_none_or(|end| end > self.size) {
            return Err(Error::OutOfRange { offset, len, size: self.size });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn key_round_trips_and_fits_in_64_bytes() {
        let token = Token::random().unwrap();
        let remote = Key { region: 7, size: 1 << 40, token }.encode(Issuer::Tcp);
        assert!(remote.0.len() <= 64);
        let key = Key::decode(&remote.0, Issuer::Tcp).unwrap();
        assert_eq!((key.region, key.size), (7, 1 << 40));
        assert!(key.token.matches(&token));
        assert!(Key::decode(&remote.0, Issuer::Shm).is_err(), "another transport's key must be rejected");
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(key) = Key::decode(&bytes, Issuer::Tcp) {
                prop_assert_eq!(key.encode(Issuer::Tcp).0, bytes);
            }
        }
    }
}
