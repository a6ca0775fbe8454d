//! Streams byte ranges of files, without mmap, into a staging buffer that a device can read.
//!
//! A [`Reader`] uses its buffer as a ring and allocates one *piece* of it per requested range. Many reads are in flight
//! at once; pieces are handed out and released in request order.
//!
//! Data in the page cache is copied by worker threads. The rest is read with `O_DIRECT` through io_uring and leaves
//! nothing in the cache. Without io_uring, the threads do the `O_DIRECT` reads; if the filesystem does not support
//! `O_DIRECT`, all reads are buffered. Each fallback is logged once. In every mode, a truncated file or an I/O error is
//! reported with the file name and byte range.

mod block;
mod file;
mod page_cache;
mod reader;
mod threads;
mod uring;

pub use file::{Stored, StoredFile};
pub use reader::{ReadBuffer, ReadOptions, ReadStats, Reader};

#[cfg(test)]
mod tests;
