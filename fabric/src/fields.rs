//! A bounds-checked reader for the little-endian fields of untrusted control messages.

use crate::Violation;

/// The unread rest of a message.
pub(crate) struct WireFields<'a>(pub &'a [u8]);

impl<'a> WireFields<'a> {
    pub fn take<const N: usize>(&mut self) -> Result<[u8; N], Violation> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(Violation("truncated control message"))?;
        self.0 = rest;
        Ok(*head)
    }

    pub fn u8(&mut self) -> Result<u8, Violation> {
        self.take::<1>().map(|[byte]| byte)
    }

    pub fn u16(&mut self) -> Result<u16, Violation> {
        self.take().map(u16::from_le_bytes)
    }

    pub fn u32(&mut self) -> Result<u32, Violation> {
        self.take().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Violation> {
        self.take().map(u64::from_le_bytes)
    }

    /// Reads a byte string with a one-byte length prefix.
    pub fn text(&mut self) -> Result<&'a [u8], Violation> {
        let len = usize::from(self.u8()?);
        let (text, rest) = self.0.split_at_checked(len).ok_or(Violation("truncated control message"))?;
        self.0 = rest;
        Ok(text)
    }

    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }
}
