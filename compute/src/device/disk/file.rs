//! A file with separate handles for buffered and `O_DIRECT` reads.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags};

/// Minimum alignment of `O_DIRECT` reads, in the file and in memory. A filesystem may require more.
pub const ALIGN: usize = 4096;
/// Number of times that `mincore` must confirm a `cachestat` count of zero before it is trusted for a file.
const TRUST_THRESHOLD: u32 = 4;
/// A filesystem that requires a larger alignment is read through the page cache.
const MAX_ALIGN: usize = 1 << 20;

/// The location of data in a file.
#[derive(Clone, Copy, Debug)]
pub struct Stored<'a> {
    pub file: &'a Arc<StoredFile>,
    /// Byte offset in the file.
    pub offset: u64,
}

#[derive(Debug)]
pub struct StoredFile {
    name: String,
    file: File,
    buffered: OnceLock<File>,
    direct: OnceLock<Result<Direct, String>>,
    /// Why `O_DIRECT` was abandoned after the file had been opened with it.
    refused: OnceLock<String>,
    /// Number of page cache probes that confirmed the `cachestat` count for this file.
    confirmations: AtomicU32,
}

/// The file opened with `O_DIRECT`.
#[derive(Debug)]
pub struct Direct {
    pub file: File,
    /// Required alignment of read offsets, lengths and buffers.
    pub align: usize,
}

impl StoredFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self::new(File::open(path)?, path.display().to_string()))
    }

    /// Wraps an open file; `name` appears in error messages.
    pub fn new(file: File, name: String) -> Self {
        Self {
            name,
            file,
            buffered: OnceLock::new(),
            direct: OnceLock::new(),
            refused: OnceLock::new(),
            confirmations: AtomicU32::new(0),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The file handle that was passed to [`new`](Self::new).
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Fills `to` from `offset`. Errors include the file name and byte range.
    pub fn read(&self, to: &mut [u8], offset: u64) -> Result<(), String> {
        let end = offset + to.len() as u64;
        self.buffered().read_exact_at(to, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => format!("{}: the file ends before byte {end}", self.name),
            _ => format!("{}: cannot read bytes {offset} to {end}: {error}", self.name),
        })
    }

    /// A handle for buffered reads with readahead disabled.
    pub(super) fn buffered(&self) -> &File {
        if let Some(file) = self.buffered.get() {
            return file;
        }
        let opened = self.reopen(OFlags::empty()).and_then(|file| {
            rustix::fs::fadvise(&file, 0, None, Advice::Random)?;
            Ok(file)
        });
        match opened {
            Ok(file) => self.buffered.get_or_init(|| file),
            // Reopening needs /proc. Fall back to the original handle, which may read ahead.
            Err(_) => &self.file,
        }
    }

    /// The `O_DIRECT` handle, or the reason why there is none.
    pub(super) fn direct(&self) -> Result<&Direct, &str> {
        if let Some(reason) = self.refused.get() {
            return Err(reason);
        }
        self.direct.get_or_init(|| self.open_direct()).as_ref().map_err(String::as_str)
    }

    /// Disables `O_DIRECT` for this file after a read was refused.
    pub(super) fn disable_direct(&self, reason: String) {
        let _ = self.refused.set(reason);
    }

    /// Whether a `cachestat` count of zero can be trusted. On overlayfs the count is zero even for cached files.
    pub(super) fn trusts_cachestat(&self) -> bool {
        self.confirmations.load(Ordering::Relaxed) >= TRUST_THRESHOLD
    }

    /// Records a `cachestat` page count known to be correct. A nonzero count makes `cachestat` trusted at once.
    pub(super) fn confirm_count(&self, pages: u64) {
        let weight = if pages > 0 { TRUST_THRESHOLD } else { 1 };
        self.confirmations.fetch_add(weight, Ordering::Relaxed);
    }

    /// Reopens the file through /proc with other flags.
    fn reopen(&self, flags: OFlags) -> io::Result<File> {
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        OpenOptions::new().read(true).custom_flags(flags.bits() as i32).open(path)
    }

    fn open_direct(&self) -> Result<Direct, String> {
        let refused = |error: io::Error| format!("cannot open with O_DIRECT: {error}");
        let file = self.reopen(OFlags::DIRECT).map_err(refused)?;
        let stat = rustix::fs::statx(&file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
        let align = match stat {
            Ok(found) if found.stx_mask & StatxFlags::DIOALIGN.bits() != 0 => {
                (found.stx_dio_mem_align as usize).max(found.stx_dio_offset_align as usize)
            }
            // The kernel or the filesystem does not report the alignment; 4 KiB suits nearly all.
            _ => ALIGN,
        };
        match align {
            0 => Err("the filesystem does not support O_DIRECT for this file".into()),
            align if align.is_power_of_two() && align <= MAX_ALIGN => Ok(Direct { file, align: align.max(ALIGN) }),
            align => Err(format!("the filesystem requires an unsupported O_DIRECT alignment of {align} bytes")),
        }
    }
}
