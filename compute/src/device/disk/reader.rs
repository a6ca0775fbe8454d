//! Reads file ranges into a ring buffer and returns them in order. A *piece* is the buffer space of one range.

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::sync::Arc;

use super::block::{Block, ReadMode, ReadStatus};
use super::file::{ALIGN, Stored, StoredFile};
use super::page_cache::{CacheProbe, Residency};
use super::threads::{Outcome, Threads};
use super::uring::Uring;

/// A staging buffer with a stable address. Nothing else may access it while a reader owns it, except to read the ranges
/// that [`Reader::next`] returned.
///
/// # Safety
///
/// `pointer` must be aligned to 4096 and writable for `size` bytes for the value's lifetime, even if it is moved.
pub unsafe trait ReadBuffer {
    fn pointer(&self) -> *mut u8;
    /// Size in bytes.
    fn size(&self) -> usize;
}

#[derive(Clone, Copy, Debug)]
pub struct ReadOptions {
    /// Maximum bytes per read.
    pub block: usize,
    /// Maximum `O_DIRECT` reads in flight.
    pub depth: usize,
    /// Number of threads that copy from the page cache.
    pub threads: usize,
    /// Use io_uring if the kernel allows it.
    pub io_uring: bool,
    /// Use `O_DIRECT` if the filesystem supports it.
    pub direct: bool,
}

impl Default for ReadOptions {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { block: 1 << 20, depth: 128, threads: cores.clamp(2, 16), io_uring: true, direct: true }
    }
}

/// Bytes read, by source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// Read from the disk with `O_DIRECT`.
    pub direct: u64,
    /// Already in the page cache.
    pub cached: u64,
    /// Read through the page cache, because `O_DIRECT` was unavailable.
    pub buffered: u64,
    /// Copied from process memory.
    pub copied: u64,
}

impl ReadStats {
    pub fn total(&self) -> u64 {
        self.direct + self.cached + self.buffered + self.copied
    }
}

struct Piece {
    /// The occupied range of the ring buffer, including alignment padding.
    taken: Range<usize>,
    /// The requested bytes, within `taken`.
    bytes: Range<usize>,
    /// Reads still pending in io_uring and in the reader threads, respectively.
    in_uring: usize,
    in_threads: usize,
    failed: Option<String>,
}

/// Reads byte ranges in order; see the module documentation.
pub struct Reader<M: ReadBuffer> {
    buffer: ManuallyDrop<M>,
    /// Unreleased ring buffer ranges, oldest first. `next` returned the first `handed`; the rest may still be loading.
    pieces: VecDeque<Piece>,
    handed: usize,
    /// Sequence number of the oldest entry of `pieces`.
    first: u64,
    options: ReadOptions,
    cache: CacheProbe,
    uring: Option<Uring>,
    threads: Option<Threads>,
    outcomes: Vec<Outcome>,
    stats: ReadStats,
    logged: bool,
}

impl<M: ReadBuffer> Reader<M> {
    pub fn new(buffer: M, options: ReadOptions) -> io::Result<Self> {
        assert!(buffer.pointer().addr().is_multiple_of(ALIGN), "the read buffer must be page-aligned");
        let options = ReadOptions { block: options.block.next_multiple_of(ALIGN).max(ALIGN), ..options };
        let uring = match (options.direct && options.io_uring).then(|| Uring::new(options.depth)) {
            None => None,
            Some(Ok(uring)) => Some(uring),
            Some(Err(error)) => {
                tracing::info!(%error, threads = options.threads, "io_uring is unavailable; using reader threads");
                None
            }
        };
        Ok(Self {
            buffer: ManuallyDrop::new(buffer),
            pieces: VecDeque::new(),
            handed: 0,
            first: 0,
            options,
            cache: CacheProbe::new(),
            uring,
            threads: Some(Threads::start(options.threads)?),
            outcomes: Vec::new(),
            stats: ReadStats::default(),
            logged: false,
        })
    }

    pub fn buffer(&self) -> &M {
        &self.buffer
    }

    /// Bytes read so far.
    pub fn stats(&self) -> ReadStats {
        self.stats
    }

    /// Maximum bytes per requested range, chosen so that two ranges fit the ring buffer regardless of their offsets.
    pub fn max_piece(&self) -> usize {
        (self.buffer.size() / 2 / ALIGN * ALIGN).saturating_sub(2 * ALIGN)
    }

    /// Starts reading `len` bytes at `from`. Returns false if the ring buffer is full: call `release` first.
    pub fn begin(&mut self, from: Stored<'_>, len: usize) -> Result<bool, String> {
        assert!(0 < len && len <= self.max_piece(), "read length {len} is outside 1..={}", self.max_piece());
        let Some(end) = from.offset.checked_add(len as u64) else {
            return Err(format!("{}: offset {} plus length {len} overflows", from.file.name(), from.offset));
        };
        let direct = if self.options.direct { from.file.direct().map(|d| d.align) } else { Err("") };
        let align = direct.unwrap_or(ALIGN) as u64;
        let outer = from.offset / align * align..end.next_multiple_of(align);
        let size = (outer.end - outer.start) as usize;
        let Some(at) = self.find_free(size, align as usize) else {
            if self.pieces.is_empty() {
                return Err(format!(
                    "{}: the read buffer is too small for an O_DIRECT alignment of {align} bytes",
                    from.file.name()
                ));
            }
            return Ok(false);
        };
        let head = (from.offset - outer.start) as usize;
        let number = self.first + self.pieces.len() as u64;
        self.pieces.push_back(Piece {
            taken: at..at + size,
            bytes: at + head..at + head + len,
            in_uring: 0,
            in_threads: 0,
            failed: None,
        });
        let reason = direct.err().map(str::to_owned);
        let residency = self.cache.probe(from.file, from.offset..end);
        let step = self.options.block as u64;
        let mut start = outer.start;
        while start < end {
            // Split the range into reads at file offsets that are multiples of the read size.
            let next = (start / step * step).saturating_add(step).max(start + align).min(outer.end) / align * align;
            let inner = start.max(from.offset)..next.min(end);
            let cached = match residency {
                Residency::Some => self.cache.probe(from.file, inner.clone()) == Residency::All,
                residency => residency == Residency::All,
            };
            let mode = match &reason {
                _ if cached => ReadMode::Cached,
                None => ReadMode::Direct,
                Some(reason) => {
                    self.log_fallback(from.file, reason);
                    ReadMode::Buffered
                }
            };
            let (offset, last) = if mode == ReadMode::Direct { (start, next) } else { (inner.start, inner.end) };
            let to = self.buffer.pointer().wrapping_add(at + (offset - outer.start) as usize);
            let (capacity, need) = ((last - offset) as usize, (inner.end - offset) as usize);
            let requested = (inner.end - inner.start) as usize;
            // SAFETY: the buffer range was free, its reads do not overlap, and `next` returns it only after all of them
            // complete. `drop` keeps the buffer alive until then.
            let block = unsafe { Block::new(number, from.file, mode, offset, capacity, need, requested, to) };
            self.submit(block);
            start = next;
        }
        self.poll(false).map(|()| true)
    }

    /// Like [`begin`](Self::begin), but copies bytes from process memory.
    pub fn copy(&mut self, from: &[u8]) -> bool {
        assert!(!from.is_empty() && from.len() <= self.max_piece(), "cannot stage a copy of {} bytes", from.len());
        let size = from.len().next_multiple_of(ALIGN);
        let Some(at) = self.find_free(size, ALIGN) else { return false };
        // SAFETY: the range is free and inside the buffer. The source cannot overlap it, because the reader owns the
        // buffer.
        unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), self.buffer.pointer().wrapping_add(at), from.len()) };
        self.stats.copied += from.len() as u64;
        let bytes = at..at + from.len();
        self.pieces.push_back(Piece { taken: at..at + size, bytes, in_uring: 0, in_threads: 0, failed: None });
        true
    }

    /// Returns the buffer range of the next requested file range once it is fully read. Returns `None` if nothing is
    /// pending or, without `wait`, if the data is not ready.
    pub fn next(&mut self, wait: bool) -> Result<Option<Range<usize>>, String> {
        loop {
            let Some(piece) = self.pieces.get_mut(self.handed) else { return Ok(None) };
            if piece.in_uring + piece.in_threads == 0 {
                if let Some(failed) = piece.failed.take() {
                    return Err(failed);
                }
                self.handed += 1;
                return Ok(Some(piece.bytes.clone()));
            }
            self.poll(wait)?;
            let piece = &self.pieces[self.handed];
            if !wait && piece.in_uring + piece.in_threads > 0 {
                return Ok(None);
            }
        }
    }

    /// The contents of a buffer range that [`next`](Self::next) returned and that is not yet released.
    pub fn bytes(&self, piece: &Range<usize>) -> &[u8] {
        assert!(self.pieces.iter().take(self.handed).any(|p| p.bytes == *piece), "buffer range is not handed out");
        // SAFETY: the range is inside the buffer and fully read. It is not written again until it is released, which
        // needs `&mut self`.
        unsafe { std::slice::from_raw_parts(self.buffer.pointer().wrapping_add(piece.start), piece.len()) }
    }

    /// Frees the oldest range of the ring buffer, which [`next`](Self::next) must have returned.
    pub fn release(&mut self) {
        assert!(self.handed > 0, "there is no buffer range to release");
        self.pieces.pop_front();
        self.handed -= 1;
        self.first += 1;
    }

    /// Number of buffer ranges that [`next`](Self::next) returned and that are not yet released.
    pub fn handed(&self) -> usize {
        self.handed
    }

    /// Number of requested ranges that [`next`](Self::next) has not yet returned.
    pub fn waiting(&self) -> usize {
        self.pieces.len() - self.handed
    }

    /// Finds `len` free bytes after the newest allocation in the ring buffer, or wraps around to its start.
    fn find_free(&self, len: usize, align: usize) -> Option<usize> {
        let base = self.buffer.pointer().addr();
        let aligned = |at: usize| (base + at).next_multiple_of(align) - base;
        let (Some(oldest), Some(newest)) = (self.pieces.front(), self.pieces.back()) else {
            return (aligned(0) + len <= self.buffer.size()).then_some(aligned(0));
        };
        let (tail, head) = (oldest.taken.start, newest.taken.end);
        // The ring buffer has wrapped, so only the gap between the newest and the oldest allocation is free.
        if newest.taken.start < tail {
            return (aligned(head) + len <= tail).then_some(aligned(head));
        }
        if aligned(head) + len <= self.buffer.size() {
            return Some(aligned(head));
        }
        (aligned(0) + len <= tail).then_some(aligned(0))
    }

    fn log_fallback(&mut self, file: &StoredFile, reason: &str) {
        if !std::mem::replace(&mut self.logged, true) && self.options.direct {
            tracing::info!(file = file.name(), reason, "O_DIRECT is unavailable; reading through the page cache");
        }
    }

    /// Submits a read to io_uring or to the reader threads.
    fn submit(&mut self, block: Block) {
        let index = (block.piece - self.first) as usize;
        let Some(piece) = self.pieces.get_mut(index) else { return };
        match (&mut self.uring, &self.threads) {
            (Some(uring), _) if block.mode == ReadMode::Direct => {
                piece.in_uring += 1;
                uring.push(block);
            }
            (_, Some(threads)) => {
                piece.in_threads += 1;
                threads.push(block);
            }
            (_, None) => piece.failed = Some("the reader has shut down".into()),
        }
    }

    /// Processes finished reads. With `wait`, waits for one if the next requested range is incomplete.
    fn poll(&mut self, wait: bool) -> Result<(), String> {
        let mut outcomes = std::mem::take(&mut self.outcomes);
        while let Some(outcome) = self.threads.as_ref().and_then(|threads| threads.take(false)) {
            self.complete(outcome, false);
        }
        let (in_uring, in_threads) = self.pieces.get(self.handed).map_or((0, 0), |p| (p.in_uring, p.in_threads));
        if let Some(uring) = self.uring.as_mut().filter(|uring| !uring.is_idle()) {
            let polled = uring.poll(wait && in_uring > 0, &mut outcomes);
            outcomes.drain(..).for_each(|outcome| self.complete(outcome, true));
            polled.map_err(|error| format!("cannot poll io_uring: {error}"))?;
        }
        self.outcomes = outcomes;
        if wait && in_uring == 0 && in_threads > 0 {
            match self.threads.as_ref().and_then(|threads| threads.take(true)) {
                Some(outcome) => self.complete(outcome, false),
                None => return Err("all reader threads have exited".into()),
            }
        }
        Ok(())
    }

    fn complete(&mut self, (mut block, next): Outcome, from_uring: bool) {
        let index = (block.piece - self.first) as usize;
        let Some(piece) = self.pieces.get_mut(index) else { return };
        *if from_uring { &mut piece.in_uring } else { &mut piece.in_threads } -= 1;
        match next {
            ReadStatus::Refused(reason) => {
                // Fall back to buffered reads for the rest of this file.
                let file: Arc<StoredFile> = block.file.clone();
                self.log_fallback(&file, &reason);
                file.disable_direct(reason);
                block.restart(ReadMode::Buffered);
                self.submit(block);
            }
            _ if block.failed.is_some() => piece.failed = piece.failed.take().or(block.failed),
            _ => {
                *match block.mode {
                    ReadMode::Direct => &mut self.stats.direct,
                    ReadMode::Cached => &mut self.stats.cached,
                    ReadMode::Buffered => &mut self.stats.buffered,
                } += block.requested as u64;
            }
        }
    }
}

impl<M: ReadBuffer> Drop for Reader<M> {
    fn drop(&mut self) {
        // Join the threads, so that none writes to the buffer anymore.
        self.threads = None;
        let drained = self.uring.as_mut().map_or(Ok(()), Uring::drain);
        match drained {
            // SAFETY: the buffer is dropped only here, and no read into it is in flight.
            Ok(()) => unsafe { ManuallyDrop::drop(&mut self.buffer) },
            // The kernel may still write to the buffer, so leak it.
            Err(error) => tracing::error!(%error, "io_uring failed with reads in flight; leaking the read buffer"),
        }
    }
}
