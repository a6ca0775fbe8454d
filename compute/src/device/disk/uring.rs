//! `O_DIRECT` reads through io_uring: many in flight, submitted in batches.

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd;

use io_uring::{IoUring, Probe, opcode, types};

use super::block::{Block, ReadStatus};
use super::threads::Outcome;

/// An io_uring instance and the reads submitted to it.
pub struct Uring {
    ring: IoUring,
    /// Reads in flight, indexed by their submission queue entry's `user_data`.
    in_flight: Vec<Option<Block>>,
    free: Vec<usize>,
    /// Reads waiting for a free index in `in_flight`.
    backlog: VecDeque<Block>,
}

impl Uring {
    /// Creates a ring for `depth` concurrent reads. Fails if the kernel does not provide io_uring.
    pub fn new(depth: usize) -> io::Result<Self> {
        let depth = depth.clamp(1, 4096);
        let ring = IoUring::builder().setup_coop_taskrun().build(depth as u32)?;
        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        if !probe.is_supported(opcode::Read::CODE) {
            return Err(io::Error::other("this kernel's io_uring does not support IORING_OP_READ"));
        }
        let in_flight = std::iter::repeat_with(|| None).take(depth).collect();
        Ok(Self { ring, in_flight, free: (0..depth).collect(), backlog: VecDeque::new() })
    }

    /// Queues a read; a later [`poll`](Self::poll) submits it.
    pub fn push(&mut self, block: Block) {
        self.backlog.push_back(block);
    }

    /// Whether no read is in flight or queued.
    pub fn is_idle(&self) -> bool {
        self.backlog.is_empty() && self.none_in_flight()
    }

    fn none_in_flight(&self) -> bool {
        self.free.len() == self.in_flight.len()
    }

    /// Submits queued reads and collects finished ones into `outcomes`. With `wait`, blocks until there is an outcome,
    /// unless nothing is in flight. An error means that the ring itself failed.
    pub fn poll(&mut self, wait: bool, outcomes: &mut Vec<Outcome>) -> io::Result<()> {
        loop {
            self.fill(outcomes)?;
            let want = usize::from(wait && outcomes.is_empty() && !self.none_in_flight());
            let entered = self.ring.submit_and_wait(want);
            self.collect(outcomes);
            match entered {
                Err(e) if !matches!(e.raw_os_error(), Some(libc::EINTR | libc::EAGAIN | libc::EBUSY)) => return Err(e),
                _ => {}
            }
            // Loop again to resubmit short reads, or if the wait was interrupted.
            let again = wait && outcomes.is_empty() && !self.is_idle();
            if !again && (self.backlog.is_empty() || self.free.is_empty()) {
                return Ok(());
            }
        }
    }

    fn fill(&mut self, outcomes: &mut Vec<Outcome>) -> io::Result<()> {
        while !self.free.is_empty() {
            let Some(block) = self.backlog.pop_front() else { return Ok(()) };
            let file = match block.file.direct() {
                Ok(direct) => direct.file.as_raw_fd(),
                Err(reason) => {
                    let refused = ReadStatus::Refused(reason.to_owned());
                    outcomes.push((block, refused));
                    continue;
                }
            };
            let (offset, to, len) = block.rest();
            let Some(slot) = self.free.pop() else { return Ok(()) };
            // The kernel reads at most 2 GiB per call; the remainder is resubmitted as a short read.
            let len = len.min(1 << 30) as u32;
            let entry = opcode::Read::new(types::Fd(file), to, len).offset(offset).build().user_data(slot as u64);
            self.in_flight[slot] = Some(block);
            // SAFETY: the block owns the memory and keeps the file open, and it stays in `in_flight` until its
            // completion arrives.
            let pushed = unsafe { self.ring.submission().push(&entry) };
            if pushed.is_err() {
                // Not expected: the submission queue is as large as `in_flight`. Requeue the read so it is not lost.
                self.backlog.extend(self.in_flight[slot].take());
                self.free.push(slot);
                return Err(io::Error::other("io_uring submission queue is full"));
            }
        }
        Ok(())
    }

    fn collect(&mut self, outcomes: &mut Vec<Outcome>) {
        for completion in self.ring.completion() {
            let slot = completion.user_data() as usize;
            let Some(mut block) = self.in_flight.get_mut(slot).and_then(Option::take) else { continue };
            self.free.push(slot);
            let result = completion.result();
            match block.advance(usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))) {
                ReadStatus::Retry => self.backlog.push_front(block),
                next => outcomes.push((block, next)),
            }
        }
    }

    /// Discards queued reads and waits for those in flight. After an error, the kernel may still write to their memory.
    pub fn drain(&mut self) -> io::Result<()> {
        let mut outcomes = Vec::new();
        while !self.none_in_flight() {
            self.backlog.clear();
            self.poll(true, &mut outcomes)?;
            outcomes.clear();
        }
        self.backlog.clear();
        Ok(())
    }
}
