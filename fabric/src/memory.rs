//! Registrable memory: a shared mapping of a memfd, so that another process on the host can map the same pages while
//! the other transports treat them as ordinary memory.
//!
//! Huge pages reduce TLB misses. Allocation prefers reserved huge pages (hugetlbfs), then transparent huge pages if the
//! kernel enables them for shared memory, then base pages. [`Pages`] reports which kind was used, and why.
//!
//! Reserved huge pages are touched when they are allocated. Otherwise a cgroup's limit could later refuse a page that
//! the kernel had promised, and the process would get a SIGBUS in the middle of a step.
#![allow(unsafe_code)]

use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::{Arc, OnceLock};

use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use rustix::io::Errno;
use rustix::mm::{Advice, MapFlags, ProtFlags};

use crate::pages::{self, HUGE_PAGE, Pages};
use crate::{Error, Result, Unusable};

/// The `statfs(2)` file system type of a file on reserved huge pages.
const HUGETLBFS_MAGIC: u64 = 0x9584_58f6;

/// Larger allocations are prefaulted by several threads, because the kernel zeroes every page.
const PARALLEL_PREFAULT_BYTES: usize = 256 << 20;

/// Page-aligned, zeroed, shareable memory.
///
/// A device, transport or peer may change the bytes at any time, so there is no safe way to borrow a slice.
/// [`read`](Self::read) and [`write`](Self::write) copy; kernels use [`as_ptr`](Self::as_ptr) under the access rules of
/// the rBlock table.
pub struct Memory {
    base: NonNull<u8>,
    len: usize,
    file: OwnedFd,
    pages: Pages,
}

// SAFETY: the mapping lives as long as the value and is accessed only through raw pointers; callers coordinate their
// accesses to its bytes.
unsafe impl Send for Memory {}
// SAFETY: shared references expose the mapping only through raw pointers and copies.
unsafe impl Sync for Memory {}

impl Memory {
    /// Allocates `len` zeroed bytes, rounded up to whole pages of the kind used. Reserved huge pages are faulted in
    /// now, other pages on first access.
    pub fn new(len: usize) -> Result<Arc<Self>> {
        let mm = Path::new(pages::SYSFS_MM);
        let not_reserved = match pages::reserved(mm, len).and_then(Self::on_reserved) {
            Ok(memory) => return Ok(Arc::new(memory)),
            Err(reason) => reason,
        };
        let pages = match if len < HUGE_PAGE { Err(None) } else { transparent().map_err(Some) } {
            Ok(()) => Pages::Transparent,
            Err(None) => Pages::Base { reason: not_reserved.to_string() },
            Err(Some(reason)) => Pages::Base { reason: format!("{not_reserved}; {reason}") },
        };
        Self::on_base_pages(len, pages).map(Arc::new)
    }

    /// Allocates on base pages, which the kernel may back with transparent huge pages.
    fn on_base_pages(len: usize, pages: Pages) -> Result<Self> {
        let len = len.max(1).next_multiple_of(rustix::param::page_size());
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = rustix::fs::memfd_create("distkv", flags).map_err(|e| Error::os("creating shared memory", e))?;
        resize_and_seal(&file, len)?;
        Self::map(file, len, pages)
    }

    /// Allocates on reserved huge pages; `len` must be a multiple of their size. The pages are prefaulted, so a
    /// shortage is an error here and not a fault on first access.
    fn on_reserved(len: usize) -> std::result::Result<Self, Unusable> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB;
        let failed = |what: &str| format!("cannot allocate {} huge pages of 2 MiB: {what}", len / HUGE_PAGE);
        let file = rustix::fs::memfd_create("distkv", flags).map_err(|e| failed(&e.to_string()))?;
        resize_and_seal(&file, len).map_err(|e| failed(&e.to_string()))?;
        let memory = Self::map(file, len, Pages::Reserved).map_err(|e| failed(&e.to_string()))?;
        memory.prefault().map_err(|e| match e {
            Errno::FAULT => failed("they were reserved, but faulting one in failed: check the cgroup and NUMA limits"),
            e => failed(&format!("prefaulting failed: {e}")),
        })?;
        Ok(memory)
    }

    /// Faults in every page.
    pub fn prefault(&self) -> std::result::Result<(), Errno> {
        self.prefault_range(0..self.len)
    }

    /// Faults in the pages of `range`, which must begin at a page.
    pub fn prefault_range(&self, range: Range<usize>) -> std::result::Result<(), Errno> {
        assert!(!range.is_empty() && range.end <= self.len, "the range is empty or exceeds the memory");
        let cores = std::thread::available_parallelism().map_or(1, |n| n.get());
        let threads = if range.len() > PARALLEL_PREFAULT_BYTES { cores.min(8) } else { 1 };
        let part = range.len().div_ceil(threads).next_multiple_of(HUGE_PAGE);
        let take = |at: usize| {
            let len = part.min(range.end - at);
            // SAFETY: the range is within the mapping, and populating it changes no byte.
            unsafe { rustix::mm::madvise(self.as_ptr().add(at).cast(), len, Advice::LinuxPopulateWrite) }
        };
        let taken = std::thread::scope(|scope| {
            let others: Vec<_> = range.clone().step_by(part).skip(1).map(|at| scope.spawn(move || take(at))).collect();
            let first = take(range.start);
            others.into_iter().fold(first, |taken, other| taken.and(other.join().unwrap_or(Err(Errno::NOMEM))))
        });
        match taken {
            // Linux before 5.14 lacks MADV_POPULATE_WRITE.
            Err(Errno::INVAL) => {
                rustix::fs::fallocate(&self.file, FallocateFlags::empty(), range.start as u64, range.len() as u64)
            }
            taken => taken,
        }
    }

    /// Maps memory that another process passed as `file`. Rejects a file that is shorter than `len` or can still
    /// shrink, and a `len` that ends inside a huge page.
    pub fn from_peer(file: OwnedFd, len: usize) -> Result<Arc<Self>> {
        let failed = |e| Error::os("inspecting a peer's memory", e);
        let stat = rustix::fs::fstat(&file).map_err(failed)?;
        let seals = rustix::fs::fcntl_get_seals(&file).map_err(failed)?;
        if len == 0 || (stat.st_size as u64) < len as u64 || !seals.contains(SealFlags::SHRINK) {
            return Err(Error::Protocol("shared memory is shorter than announced or can still shrink".into()));
        }
        let system = rustix::fs::fstatfs(&file).map_err(failed)?;
        let pages = match system.f_type as u64 {
            HUGETLBFS_MAGIC => Pages::Reserved,
            _ => Pages::Base { reason: "allocated by a peer".into() },
        };
        let page = if pages == Pages::Reserved { system.f_bsize as usize } else { 1 };
        if page == 0 || !len.is_multiple_of(page) {
            return Err(Error::Protocol("shared memory ends inside a huge page".into()));
        }
        Self::map(file, len, pages).map(Arc::new)
    }

    fn map(file: OwnedFd, len: usize, pages: Pages) -> Result<Self> {
        // Without NORESERVE, mmap reserves all huge pages up front or fails.
        let flags = match pages {
            Pages::Reserved => MapFlags::SHARED,
            Pages::Transparent | Pages::Base { .. } => MapFlags::SHARED | MapFlags::NORESERVE,
        };
        // SAFETY: a fresh mapping at an address the kernel chooses aliases
        // nothing that Rust knows of.
        let base =
            unsafe { rustix::mm::mmap(std::ptr::null_mut(), len, ProtFlags::READ | ProtFlags::WRITE, flags, &file, 0) }
                .map_err(|e| Error::os("mapping shared memory", e))?;
        if pages != Pages::Reserved {
            // The huge page advice is only a hint, so failure is ignored.
            // SAFETY: the range was mapped just now.
            let _ = unsafe { rustix::mm::madvise(base, len, Advice::LinuxHugepage) };
        }
        let base = NonNull::new(base.cast()).ok_or(Error::Protocol("mmap returned address 0".into()))?;
        Ok(Self { base, len, file, pages })
    }

    /// The kind of pages that back the memory.
    pub fn pages(&self) -> &Pages {
        &self.pages
    }

    /// Size in bytes, a multiple of the page size.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Always false: memory has at least one page.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The first byte. Valid for [`len`](Self::len) bytes while `self` lives.
    pub fn as_ptr(&self) -> *mut u8 {
        self.base.as_ptr()
    }

    /// The backing memfd, which a peer on this host can map.
    pub fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn check(&self, offset: usize, len: usize) -> Result<()> {
        if offset.checked_add(len).is_none_or(|end| end > self.len) {
            return Err(Error::OutOfRange { offset: offset as u64, len: len as u64, size: self.len as u64 });
        }
        Ok(())
    }

    pub fn read(&self, offset: usize, into: &mut [u8]) -> Result<()> {
        self.check(offset, into.len())?;
        // SAFETY: the range is checked and `into` is exclusively borrowed. A concurrent writer can only tear the data,
        // and every bit pattern is a valid u8.
        unsafe { std::ptr::copy_nonoverlapping(self.as_ptr().add(offset), into.as_mut_ptr(), into.len()) };
        Ok(())
    }

    /// Copies `len` bytes to `to`. If the two ranges overlap, the result is unspecified.
    pub fn copy_to(&self, offset: usize, to: &Memory, to_offset: usize, len: usize) -> Result<()> {
        self.check(offset, len)?;
        to.check(to_offset, len)?;
        // SAFETY: both ranges are in range; `copy` allows overlap; as in `read`
        // a concurrent writer can only tear bytes.
        unsafe { std::ptr::copy(self.as_ptr().add(offset), to.as_ptr().add(to_offset), len) };
        Ok(())
    }

    pub fn write(&self, offset: usize, from: &[u8]) -> Result<()> {
        self.check(offset, from.len())?;
        // SAFETY: the range is checked; as in `read`, concurrent access can only tear the data.
        unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), self.as_ptr().add(offset), from.len()) };
        Ok(())
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: mapped by `map` with this length; nothing borrows from it.
        let _ = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), self.len) };
    }
}

/// Sets the file's size and seals it, so that the file can never shrink under a peer's mapping.
fn resize_and_seal(file: &OwnedFd, len: usize) -> Result<()> {
    rustix::fs::ftruncate(file, len as u64).map_err(|e| Error::os("sizing shared memory", e))?;
    rustix::fs::fcntl_add_seals(file, SealFlags::SHRINK | SealFlags::GROW)
        .map_err(|e| Error::os("sealing shared memory", e))
}

/// Checks that the kernel backs shared memory with transparent huge pages, by touching one. The result is cached.
fn transparent() -> std::result::Result<(), Unusable> {
    static SUPPORTED: OnceLock<std::result::Result<(), Unusable>> = OnceLock::new();
    let tried = || {
        pages::transparent(Path::new(pages::SYSFS_MM))?;
        let memory = Memory::on_base_pages(2 * HUGE_PAGE, Pages::Transparent).map_err(|e| e.to_string())?;
        let whole = memory.as_ptr().addr().next_multiple_of(HUGE_PAGE);
        memory.write(whole - memory.as_ptr().addr(), &[1]).map_err(|e| e.to_string())?;
        let smaps = std::fs::read_to_string("/proc/self/smaps").map_err(|e| format!("cannot read smaps: {e}"))?;
        let is_huge = pages::has_huge_page(&smaps, whole);
        is_huge.then_some(()).ok_or_else(|| "a test allocation got no transparent huge page".into())
    };
    SUPPORTED.get_or_init(tried).clone()
}
