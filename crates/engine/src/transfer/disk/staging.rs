//! A thread's staging buffer, with its transfers to and from files and pools.

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};

use distkv_fabric::Memory;
use distkv_kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv_kv::error::MemoryError;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvShape};
use io_uring::{IoUring, Probe, opcode, types};
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::format::{ALIGN, stride};

/// Maximum number of transfers in flight per ring.
pub const QUEUE_DEPTH: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// A transfer between a file and the staging buffer. Offsets and length are multiples of [`ALIGN`].
pub struct Transfer<'a> {
    file: &'a File,
    file_offset: u64,
    buffer_offset: usize,
    len: usize,
    done: usize,
}

impl<'a> Transfer<'a> {
    pub fn new(file: &'a File, file_offset: u64, buffer_offset: usize, len: usize) -> Self {
        debug_assert!([file_offset as usize, buffer_offset, len].iter().all(|n| n.is_multiple_of(ALIGN)));
        Self { file, file_offset, buffer_offset, len, done: 0 }
    }

    /// False if the file ended first, or if another host deleted it.
    pub fn is_complete(&self) -> bool {
        self.done == self.len
    }

    /// Records the result of a system call. Returns true if the rest must be submitted again.
    fn advance(&mut self, result: io::Result<usize>) -> io::Result<bool> {
        match result {
            Ok(bytes) => {
                self.done += bytes;
                Ok(bytes > 0 && !self.is_complete())
            }
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::INTR | Errno::AGAIN) => Ok(true),
                Some(Errno::STALE | Errno::NOENT) => Ok(false),
                // File systems differ in which direct transfers they accept. The page cache accepts all.
                Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::FAULT)
                    if rustix::fs::fcntl_getfl(self.file)?.contains(OFlags::DIRECT) =>
                {
                    Err(io::ErrorKind::Unsupported.into())
                }
                _ => Err(error),
            },
        }
    }
}

/// Creates a ring, or fails if the kernel or a seccomp filter does not allow reads and writes through io_uring.
pub fn ring() -> io::Result<IoUring> {
    let ring = IoUring::new(QUEUE_DEPTH as u32)?;
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe)?;
    let supported = probe.is_supported(opcode::Read::CODE) && probe.is_supported(opcode::Write::CODE);
    supported.then_some(ring).ok_or_else(|| io::Error::other("the kernel lacks IORING_OP_READ or IORING_OP_WRITE"))
}

/// Every transfer and copy has finished when its method returns, so between calls only the owner accesses the buffer.
pub struct Staging {
    /// `None` selects `pread` and `pwrite`.
    ring: Option<IoUring>,
    /// Kept for a pool on a device, because registering the buffer is slow.
    device_copier: Option<(Weak<KvPool>, Box<dyn BlockCopier>)>,
    memory: Arc<Memory>,
}

impl Staging {
    pub fn new(ring: Option<IoUring>) -> io::Result<Self> {
        Ok(Self { ring, device_copier: None, memory: Memory::new(ALIGN).map_err(io::Error::other)? })
    }

    /// Grows the buffer to at least `bytes`, which discards its contents.
    pub fn reserve(&mut self, bytes: usize) -> io::Result<()> {
        if self.memory.len() < bytes {
            self.device_copier = None;
            self.memory = Memory::new(bytes).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Grows the buffer to `bytes` and pins it for the device of `pool` now, rather than in the first copy.
    pub fn pin(&mut self, pool: &Arc<KvPool>, bytes: usize) -> io::Result<()> {
        self.reserve(bytes)?;
        self.device_copier = Some((Arc::downgrade(pool), self.new_copier(pool).map_err(io::Error::other)?));
        Ok(())
    }

    fn new_copier(&self, pool: &KvPool) -> Result<Box<dyn BlockCopier>, MemoryError> {
        let mut copier = pool.copier()?;
        copier.register(&self.memory).map(|()| copier)
    }

    pub fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the mapping lives as long as `self`, and neither the kernel nor a copier accesses it between calls.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr(), self.memory.len()) }
    }

    /// Copies `(pool block, slot)` pairs. Slots are [`stride`] bytes apart.
    pub fn copy(
        &mut self,
        direction: Direction,
        pool: &Arc<KvPool>,
        pairs: &[(BlockIndex, BlockIndex)],
    ) -> io::Result<()> {
        if pairs.is_empty() {
            return Ok(());
        }
        let failed = |error| io::Error::other(format!("cannot copy rBlocks: {error}"));
        let mut copier = match self.device_copier.take_if(|(known, _)| known.as_ptr() == Arc::as_ptr(pool)) {
            Some((_, copier)) => copier,
            None => {
                if pool.on_host().is_none() {
                    self.device_copier = None;
                }
                self.new_copier(pool).map_err(failed)?
            }
        };
        let host = HostBlocks::contiguous(self.memory.clone(), pool.shape(), stride(pool.shape()));
        // After an error, dropping the copier waits for whatever it has started.
        copier.start(direction, &host, pairs).and_then(|copy| copier.wait(copy)).map_err(failed)?;
        if pool.on_host().is_none() {
            self.device_copier = Some((Arc::downgrade(pool), copier));
        }
        Ok(())
    }

    /// Copies the block in `slot` to another buffer. Returns false if `block` is outside that buffer.
    pub fn copy_to_host(&self, shape: &KvShape, slot: BlockIndex, to: &HostBlocks, block: BlockIndex) -> bool {
        (0..shape.layers as usize).all(|layer| {
            let from = slot as usize * stride(shape) + layer * shape.layer_bytes();
            self.memory.copy_to(from, &to.memory, to.offset(layer, block), shape.layer_bytes()).is_ok()
        })
    }

    /// Runs all transfers, with `O_DIRECT` where the file system accepts it. After an error, the buffer's contents are
    /// unspecified.
    pub fn transfer(&mut self, access: Access, transfers: &mut [Transfer<'_>]) -> io::Result<()> {
        assert!(transfers.iter().all(|transfer| transfer.buffer_offset + transfer.len <= self.memory.len()));
        match self.transfer_with(OFlags::DIRECT, access, transfers) {
            Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput) => {
                self.transfer_with(OFlags::empty(), access, transfers)
            }
            result => result,
        }
    }

    fn transfer_with(&mut self, flags: OFlags, access: Access, transfers: &mut [Transfer<'_>]) -> io::Result<()> {
        for run in transfers.chunk_by(|a, b| std::ptr::eq(a.file, b.file)) {
            rustix::fs::fcntl_setfl(run[0].file, flags)?;
        }
        transfers.iter_mut().for_each(|transfer| transfer.done = 0);
        if let Some(ring) = self.ring.take() {
            return self.submit(ring, access, transfers);
        }
        for transfer in transfers {
            loop {
                let rest = &mut self.bytes()[transfer.buffer_offset..][transfer.done..transfer.len];
                let offset = transfer.file_offset + transfer.done as u64;
                let result = match access {
                    Access::Read => transfer.file.read_at(rest, offset),
                    Access::Write => transfer.file.write_at(rest, offset),
                };
                if !transfer.advance(result)? {
                    break;
                }
            }
        }
        Ok(())
    }

    fn submit(&mut self, mut ring: IoUring, access: Access, transfers: &mut [Transfer<'_>]) -> io::Result<()> {
        let mut waiting: VecDeque<usize> = (0..transfers.len()).collect();
        let mut in_flight = 0;
        let mut outcome = Ok(());
        loop {
            while outcome.is_ok() && in_flight < QUEUE_DEPTH {
                let Some(next) = waiting.pop_front() else { break };
                let Transfer { file, file_offset, buffer_offset, len, done } = transfers[next];
                let file = types::Fd(file.as_raw_fd());
                let offset = file_offset + done as u64;
                let buffer = self.memory.as_ptr().wrapping_add(buffer_offset + done);
                let len = (len - done) as u32;
                let entry = match access {
                    Access::Read => opcode::Read::new(file, buffer, len).offset(offset).build(),
                    Access::Write => opcode::Write::new(file, buffer, len).offset(offset).build(),
                };
                // SAFETY: `transfer` checked the range. This function returns only when the entry has completed or the
                // buffer has been leaked.
                let pushed = unsafe { ring.submission().push(&entry.user_data(next as u64)) };
                pushed.expect("the submission queue has QUEUE_DEPTH entries");
                in_flight += 1;
            }
            if in_flight == 0 {
                self.ring = Some(ring);
                return outcome;
            }
            if let Err(error) = ring.submit_and_wait(in_flight)
                && !matches!(Errno::from_io_error(&error), Some(Errno::INTR | Errno::AGAIN | Errno::BUSY))
            {
                // The kernel may still access the buffer, so it is neither reused nor unmapped.
                std::mem::forget(self.memory.clone());
                *self = Self::new(None).expect("one page can be allocated");
                return Err(io::Error::other(format!("io_uring_enter failed: {error}")));
            }
            for completion in ring.completion() {
                in_flight -= 1;
                let index = completion.user_data() as usize;
                let result = completion.result();
                let result = usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
                match transfers[index].advance(result) {
                    Ok(true) => waiting.push_back(index),
                    Ok(false) => {}
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
        }
    }
}
