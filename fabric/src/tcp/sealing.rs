//! The outgoing record of an encrypted connection. Frames are copied into one buffer and encrypted in place. The next
//! record starts only after the socket has accepted the whole previous one, so the buffer is reused.
//!
//! The buffer is laid out so that a write's payload is cache-line aligned, like its source region. Copying 64 KiB takes
//! 1.4 µs aligned, 2.3 µs unaligned, and 23 µs if the two page offsets differ by 16 bytes (a slow case of `rep movsb`
//! on Zen 3). Record lengths preserve this alignment for the later parts of a long write.
//!
//! A record holds up to 64 KiB. Smaller ones would let the receiver start decrypting sooner, but the additional system
//! calls cost more than that gains.

use std::io;
use std::os::fd::BorrowedFd;

use super::io::send_contiguous;
use super::outbox::bytes_sent;
use crate::Memory;
use crate::frame::WRITE_HEADER;
use crate::queue::SendBuffer;
use crate::secure::record::HEADER;
use crate::secure::{Kind, MAX_PLAIN, OVERHEAD, Sealer};

/// Initial buffer size, enough for small messages.
const SMALL: usize = 2048;

/// The cache line size, and the alignment of copies to and from registered memory.
pub(super) const ALIGN: usize = 64;

/// The rest of a write that exceeds this size but would fit in one record is split in two, so that the receiver
/// decrypts the first half while the sender encrypts the second. Measured: a 64 KiB round trip takes 61 µs instead of
/// 68, although each extra system call costs 3.4 µs. Smaller records, or halving every record of a long write, cost
/// more than they save.
const SPLIT_THRESHOLD: usize = 40 << 10;

/// Returns the offset in `memory`, below [`ALIGN`], at which `headers` bytes are followed by an aligned payload.
pub(super) fn align_offset(memory: &[u8], headers: usize) -> usize {
    let payload = memory.as_ptr().addr() + headers;
    payload.next_multiple_of(ALIGN) - payload
}

pub(super) struct RecordWriter {
    sealer: Sealer,
    buffer: Vec<u8>,
    /// The offset of the encrypted record in `buffer`, chosen so that a write's payload is cache-line aligned.
    record_offset: usize,
    /// The plaintext length of the record being built, and its limit.
    filled: usize,
    limit: usize,
    /// The range of the encrypted record that is not sent yet.
    start: usize,
    end: usize,
}

impl RecordWriter {
    pub fn new(sealer: Sealer) -> Self {
        Self { sealer, buffer: Vec::new(), record_offset: 0, filled: 0, limit: 0, start: 0, end: 0 }
    }

    /// Returns true if the whole record has been sent.
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Bytes not sent yet.
    pub fn len(&self) -> usize {
        self.end - self.start
    }

    /// Starts an encrypted record for `content` bytes of plaintext, capped at the maximum record size.
    pub fn begin(&mut self, content: usize) {
        self.limit = content.min(MAX_PLAIN);
        let wanted = self.limit + OVERHEAD;
        if self.buffer.len() < self.record_offset + wanted {
            let size = wanted.next_power_of_two().clamp(SMALL, MAX_PLAIN + OVERHEAD);
            self.buffer = vec![0; size + ALIGN];
            self.record_offset = align_offset(&self.buffer, HEADER + WRITE_HEADER);
            self.buffer.truncate(self.record_offset + size);
        }
        self.filled = 0;
    }

    /// Like [`begin`](Self::begin), for a write, which may be split in two (see [`SPLIT_THRESHOLD`]).
    pub fn begin_write(&mut self, content: usize) {
        let cut = content > SPLIT_THRESHOLD && content <= MAX_PLAIN;
        // Round up so that the second half of the write is cache-line aligned like the first.
        self.begin(if cut { (content / 2).next_multiple_of(ALIGN) } else { content });
    }

    /// Encrypts the record in place.
    pub fn seal(&mut self) -> io::Result<()> {
        let sealed = self.sealer.seal_in_place(Kind::Data, self.filled, &mut self.buffer[self.record_offset..]);
        self.end = self.record_offset + sealed.map_err(io::Error::other)?;
        self.start = self.record_offset;
        Ok(())
    }

    /// Sends as much as the socket accepts. Returns true if the whole record has been sent.
    pub fn send(&mut self, socket: BorrowedFd<'_>) -> io::Result<bool> {
        if !self.is_empty() {
            self.start += bytes_sent(send_contiguous(socket, &self.buffer[self.start..self.end]))?;
        }
        Ok(self.is_empty())
    }
}

impl SendBuffer for RecordWriter {
    fn remaining(&self) -> usize {
        self.limit - self.filled
    }

    fn append(&mut self, bytes: &[u8]) -> usize {
        let n = bytes.len().min(self.remaining());
        let at = self.record_offset + HEADER + self.filled;
        self.buffer[at..at + n].copy_from_slice(&bytes[..n]);
        self.filled += n;
        n
    }

    fn append_region(&mut self, memory: &Memory, offset: usize, len: usize) -> io::Result<usize> {
        let n = len.min(self.remaining());
        let at = self.record_offset + HEADER + self.filled;
        memory.read(offset, &mut self.buffer[at..at + n]).map_err(io::Error::other)?;
        self.filled += n;
        Ok(n)
    }
}
