//! Memory-mapped weight files. Headers and scales are read through the mapping; tensors are [streamed](super::stream).
//!
//! The tensors are not read through it because `mmap` is slow on parallel file systems.

#![allow(unsafe_code)]

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use distkv_compute::device::disk::StoredFile;
use memmap2::{Mmap, MmapOptions, UncheckedAdvice};

use distkv_error::model::{ModelError, Result};

/// A read-only mapping of a whole file. Pages are resident only between their first read and
/// [`release`](Self::release).
pub struct Mapping {
    map: Mmap,
    file: Arc<StoredFile>,
}

impl Mapping {
    /// Maps `path`. If another process truncates the file, reading the mapping raises SIGBUS; weight files must not be
    /// edited in place.
    pub fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).map_err(|e| ModelError::io(path, e))?;
        let meta = file.metadata().map_err(|e| ModelError::io(path, e))?;
        if !meta.is_file() {
            return Err(ModelError::path(path, "the path is not a regular file"));
        }
        if meta.len() == 0 {
            return Err(ModelError::path(path, "the file is empty"));
        }
        // The mapping is private, because FUSE file systems without a page cache refuse shared ones.
        // SAFETY: the mapping is read-only. Its bytes change only if the file is edited in place, which would give
        // wrong weights but no invalid value: the mapping is read as plain bytes, in ranges checked against its length.
        let map = unsafe { MmapOptions::new().map_copy_read_only(&file) }.map_err(|e| ModelError::io(path, e))?;
        let file = StoredFile::new(&file, path.display().to_string()).map_err(|e| ModelError::io(path, e))?;
        Ok(Self { map, file: Arc::new(file) })
    }

    /// The file name, for error messages.
    pub fn name(&self) -> &str {
        self.file.name()
    }

    /// The underlying file, for reads that bypass the mapping.
    pub fn file(&self) -> &Arc<StoredFile> {
        &self.file
    }

    pub fn bytes(&self) -> &[u8] {
        &self.map
    }

    /// Drops the whole pages inside `start .. start + len` from this process's resident set. A later access faults them
    /// in from the file again.
    pub fn release(&self, start: usize, len: usize) {
        let page = rustix::param::page_size();
        let end = start.saturating_add(len).min(self.map.len()) / page * page;
        let start = start.div_ceil(page) * page;
        if start >= end {
            return;
        }
        // SAFETY: MADV_DONTNEED discards changes, and this mapping is read-only
        // and file-backed, so a later read sees the file's bytes as before.
        let released = unsafe { self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, start, end - start) };
        if let Err(error) = released {
            // A failed `madvise` is harmless, except that the pages stay resident.
            tracing::debug!(file = self.name(), %error, "failed to release mapped pages");
        }
    }
}
