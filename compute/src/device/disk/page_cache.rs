//! Finds out how much of a file range is in the page cache.

#![allow(unsafe_code)]

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::IoSliceMut;
use std::ops::Range;
use std::os::fd::AsRawFd;

use rustix::io::ReadWriteFlags;
use rustix::mm::{MapFlags, ProtFlags};

use super::file::StoredFile;

/// The syscall number is the same on every architecture.
const SYS_CACHESTAT: libc::c_long = 451;
/// Pages sampled per range when `cachestat` is unavailable.
const SAMPLES: u64 = 16;

/// How much of a range is cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Residency {
    None,
    Some,
    All,
}

#[repr(C)]
struct CacheRange {
    offset: u64,
    len: u64,
}

#[repr(C)]
#[derive(Default)]
struct CacheCounts {
    cached: u64,
    dirty: u64,
    writeback: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// Probes the page cache with `cachestat`, falling back to sampling.
pub struct CacheProbe {
    /// Whether `cachestat` (Linux 6.5) exists and is permitted for this user.
    has_cachestat: bool,
    page: u64,
}

impl CacheProbe {
    pub fn new() -> Self {
        Self { has_cachestat: true, page: rustix::param::page_size() as u64 }
    }

    /// Behaves as on a kernel without `cachestat`.
    #[cfg(test)]
    pub fn sampling() -> Self {
        Self { has_cachestat: false, ..Self::new() }
    }

    /// Reports how much of the non-empty `range` is cached.
    pub fn probe(&mut self, file: &StoredFile, range: Range<u64>) -> Residency {
        let pages = range.end.div_ceil(self.page) - range.start / self.page;
        if self.has_cachestat {
            match cachestat(file.file(), &range) {
                Some(0) if file.trusts_cachestat() => return Residency::None,
                // On overlayfs the pages belong to the underlying file: `cachestat` misses them, `mincore` does not.
                Some(0) => match self.resident(file.file(), &range) {
                    0 => {
                        file.confirm_count(0);
                        return Residency::None;
                    }
                    cached => return residency(cached, pages),
                },
                Some(cached) => {
                    file.confirm_count(cached);
                    return residency(cached, pages);
                }
                None => self.has_cachestat = false,
            }
        }
        self.sample(file, range)
    }

    /// Counts the cached pages of a range with `mincore`; 0 if it cannot be mapped. Valid only for users who may call
    /// `cachestat`: for others the kernel reports every page as resident.
    pub(super) fn resident(&self, file: &File, range: &Range<u64>) -> u64 {
        let offset = range.start / self.page * self.page;
        let len = (range.end - offset) as usize;
        let mut found = vec![0u8; len.div_ceil(self.page as usize)];
        // SAFETY: a new mapping aliases nothing, is never read, and is unmapped before returning. `mincore` writes one
        // byte per page, which `found` holds.
        unsafe {
            let flags = (ProtFlags::READ, MapFlags::SHARED);
            let Ok(at) = rustix::mm::mmap(std::ptr::null_mut(), len, flags.0, flags.1, file, offset) else { return 0 };
            let status = libc::mincore(at, len, found.as_mut_ptr());
            let unmapped = rustix::mm::munmap(at, len);
            invariant!(unmapped.is_ok(), "munmap of a fresh mapping succeeds");
            if status != 0 {
                return 0;
            }
        }
        found.iter().map(|page| u64::from(page & 1)).sum()
    }

    /// Samples the range with one-byte `RWF_NOWAIT` reads, one per equal subrange. A miss may pull that page (but no
    /// neighbor) into the page cache, so the offsets are random.
    fn sample(&self, file: &StoredFile, range: Range<u64>) -> Residency {
        let (len, random) = (range.end - range.start, RandomState::new());
        let (mut hits, mut all) = (0, 0);
        for part in 0..SAMPLES.min(len) {
            let (from, to) = (len * part / SAMPLES.min(len), len * (part + 1) / SAMPLES.min(len));
            let offset = range.start + from + random.hash_one(part) % (to - from);
            let mut byte = [0];
            let read =
                rustix::io::preadv2(file.buffered(), &mut [IoSliceMut::new(&mut byte)], offset, ReadWriteFlags::NOWAIT);
            hits += u64::from(read == Ok(1));
            all += 1;
        }
        residency(hits, all)
    }
}

fn residency(cached: u64, pages: u64) -> Residency {
    match cached {
        0 => Residency::None,
        cached if cached >= pages => Residency::All,
        _ => Residency::Some,
    }
}

/// Counts the cached pages of a range with `cachestat`; `None` if the call is unavailable.
pub fn cachestat(file: &File, range: &Range<u64>) -> Option<u64> {
    let query = CacheRange { offset: range.start, len: range.end - range.start };
    let mut counts = CacheCounts::default();
    // SAFETY: both structs have the kernel's layout and outlive the call, which reads one and writes the other.
    let result = unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), &raw const query, &raw mut counts, 0) };
    (result == 0).then_some(counts.cached)
}
