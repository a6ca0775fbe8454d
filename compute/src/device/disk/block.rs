//! A single read of a file range, with handling of short reads and errors.

#![allow(unsafe_code)]

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::file::StoredFile;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// `O_DIRECT` read from the disk.
    Direct,
    /// Copy of data that is already in the page cache.
    Cached,
    /// Read through the page cache, because `O_DIRECT` is unavailable.
    Buffered,
}

/// A file range to read. In direct mode, `offset`, `to` and `capacity` are multiples of the file's alignment.
pub struct Block {
    /// Sequence number of the requested range (the reader's `Piece`) that this read belongs to.
    pub piece: u64,
    pub file: Arc<StoredFile>,
    pub mode: ReadMode,
    /// File offset of the first byte.
    pub offset: u64,
    /// Bytes at `to` that this read may write.
    pub capacity: usize,
    /// Bytes that must be read, including leading alignment padding.
    pub need: usize,
    /// Bytes that the caller requested, excluding padding.
    pub requested: usize,
    /// Bytes read so far.
    done: usize,
    to: *mut u8,
    /// Error message, if the read failed.
    pub failed: Option<String>,
}

// SAFETY: the block has exclusive access to the memory at `to` until it completes (see `Block::new`).
unsafe impl Send for Block {}

/// State of a [`Block`] after a read system call returns.
#[derive(Debug, PartialEq, Eq)]
pub enum ReadStatus {
    /// Finished, successfully or with [`Block::failed`] set.
    Done,
    /// Short or interrupted read: read [`Block::rest`] next.
    Retry,
    /// The `O_DIRECT` read was refused; fall back to a buffered read.
    Refused(String),
}

impl Block {
    /// # Safety
    ///
    /// `to` must be writable for `capacity` bytes, and nothing else may access them until the block completes.
    pub unsafe fn new(
        piece: u64,
        file: &Arc<StoredFile>,
        mode: ReadMode,
        offset: u64,
        capacity: usize,
        need: usize,
        requested: usize,
        to: *mut u8,
    ) -> Self {
        assert!(
            0 < requested && requested <= need && need <= capacity,
            "read sizes violate 0 < requested <= need <= capacity"
        );
        Self { piece, file: file.clone(), mode, offset, capacity, need, requested, done: 0, to, failed: None }
    }

    /// The remaining read: file offset, destination and length.
    pub fn rest(&self) -> (u64, *mut u8, usize) {
        let skip = self.skip();
        let len = if self.mode == ReadMode::Direct { self.capacity } else { self.need } - skip;
        (self.offset + skip as u64, self.to.wrapping_add(skip), len)
    }

    /// Bytes that need not be read again. A direct read must resume at an aligned offset.
    fn skip(&self) -> usize {
        match (self.mode, self.file.direct()) {
            (ReadMode::Direct, Ok(direct)) => self.done / direct.align * direct.align,
            _ => self.done,
        }
    }

    /// Records the result of reading [`rest`](Self::rest).
    pub fn advance(&mut self, result: io::Result<usize>) -> ReadStatus {
        let skip = self.skip();
        match result {
            Ok(read) if skip + read >= self.need => return ReadStatus::Done,
            // No progress means end of file.
            Ok(read) if skip + read <= self.done => {
                let end = self.offset + self.done as u64;
                self.fail(&format!("the file ends at byte {end}"));
            }
            Ok(read) => {
                self.done = skip + read;
                return ReadStatus::Retry;
            }
            Err(error) => match error.raw_os_error() {
                Some(libc::EINTR | libc::EAGAIN) => return ReadStatus::Retry,
                // Errors returned by filesystems and drivers that do not support this O_DIRECT read.
                Some(libc::EINVAL | libc::EOPNOTSUPP | libc::EFAULT | libc::ENOSYS)
                    if self.mode == ReadMode::Direct =>
                {
                    return ReadStatus::Refused(format!("O_DIRECT read failed: {error}"));
                }
                _ => self.fail(&error.to_string()),
            },
        }
        ReadStatus::Done
    }

    fn fail(&mut self, what: &str) {
        let end = self.offset + self.need as u64;
        self.failed = Some(format!("{}: cannot read bytes {} to {end}: {what}", self.file.name(), self.offset));
    }

    /// Restarts the read from its first byte in another [`ReadMode`].
    pub fn restart(&mut self, mode: ReadMode) {
        (self.mode, self.done) = (mode, 0);
    }

    /// Reads synchronously until the file range is complete, the read fails or `O_DIRECT` is refused.
    pub fn read(&mut self) -> ReadStatus {
        loop {
            let (offset, to, len) = self.rest();
            // SAFETY: the range is inside this block's exclusive memory (see `new`), and any bytes are valid.
            let to = unsafe { std::slice::from_raw_parts_mut(to, len) };
            let result = match (self.mode, self.file.direct()) {
                (ReadMode::Direct, Ok(direct)) => direct.file.read_at(to, offset),
                (ReadMode::Direct, Err(reason)) => return ReadStatus::Refused(reason.to_owned()),
                _ => self.file.buffered().read_at(to, offset),
            };
            match self.advance(result) {
                ReadStatus::Retry => {}
                status => return status,
            }
        }
    }
}
