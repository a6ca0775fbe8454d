//! The files that tensors are stored in.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use distkv_error::Problem;
use rustix::fs::Advice;

/// The location of data in a file.
#[derive(Clone, Copy, Debug)]
pub struct Stored<'a> {
    pub file: &'a Arc<StoredFile>,
    /// Byte offset in the file.
    pub offset: u64,
}

/// A file that is read in large requests, and only where it is asked for.
#[derive(Debug)]
pub struct StoredFile {
    name: String,
    file: File,
}

impl StoredFile {
    /// `name` appears in error messages.
    pub fn new(file: &File, name: String) -> io::Result<Self> {
        // Readahead would fetch bytes that other hosts read. It is a setting of the open file, so this one is reopened
        // where /proc allows it, and a mapping of `file` keeps its readahead.
        let file = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).or_else(|_| file.try_clone())?;
        // A file system that ignores the advice only reads more.
        let _ = rustix::fs::fadvise(&file, 0, None, Advice::Random);
        Ok(Self { name, file })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Fills `to` from `offset`. Errors include the file name and byte range.
    pub fn read(&self, to: &mut [u8], offset: u64) -> Result<(), Problem> {
        let end = offset + to.len() as u64;
        self.file.read_exact_at(to, offset).map_err(|error| {
            Problem(match error.kind() {
                io::ErrorKind::UnexpectedEof => format!("{}: the file ends before byte {end}", self.name),
                _ => format!("{}: cannot read bytes {offset} to {end}: {error}", self.name),
            })
        })
    }
}
