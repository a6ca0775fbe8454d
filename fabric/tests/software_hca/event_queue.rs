//! An event queue with a file descriptor that is readable while events are pending.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::ffi::c_int;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use crate::state::{Hca, lock, set_errno};

/// Pending events, and an eventfd whose counter is nonzero exactly while there are any. All access is under the global
/// lock, so reading the counter never blocks.
pub struct EventQueue<T> {
    fd: OwnedFd,
    queue: VecDeque<T>,
}

impl<T> EventQueue<T> {
    /// Returns `None`, with errno set, if the eventfd cannot be created.
    pub fn new() -> Option<Self> {
        // SAFETY: the call takes no pointers.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        // SAFETY: the descriptor was just created and has no other owner.
        (fd >= 0).then(|| Self { fd: unsafe { OwnedFd::from_raw_fd(fd) }, queue: VecDeque::with_capacity(64) })
    }

    pub fn fd(&self) -> c_int {
        self.fd.as_raw_fd()
    }

    /// Writes to the eventfd for every event, so that edge-triggered pollers wake up for each one.
    pub fn push(&mut self, event: T) {
        self.queue.push_back(event);
        let one = 1u64.to_ne_bytes();
        // SAFETY: `one` is eight readable bytes.
        let written = unsafe { libc::write(self.fd(), one.as_ptr().cast(), one.len()) };
        assert_eq!(written, 8, "software HCA: eventfd write failed");
    }

    pub fn pop(&mut self) -> Option<T> {
        let event = self.queue.pop_front()?;
        self.reset_if_empty();
        Some(event)
    }

    /// Discards the pending events for which `keep` returns false.
    pub fn retain(&mut self, keep: impl FnMut(&T) -> bool) {
        if !self.queue.is_empty() {
            self.queue.retain(keep);
            self.reset_if_empty();
        }
    }

    fn reset_if_empty(&mut self) {
        if self.queue.is_empty() {
            let mut count = [0u8; 8];
            // SAFETY: `count` is eight writable bytes. The read does not block: an event was queued, so the counter is
            // nonzero.
            let read = unsafe { libc::read(self.fd(), count.as_mut_ptr().cast(), count.len()) };
            assert_eq!(read, 8, "software HCA: eventfd read failed");
        }
    }
}

/// Returns the next event with the semantics of `read(fd)`: blocks until `take` yields one, or fails with `EAGAIN` if
/// `fd` is non-blocking.
pub fn next<T>(fd: c_int, mut take: impl FnMut(&mut Hca) -> Option<T>) -> Option<T> {
    loop {
        if let Some(event) = take(&mut lock()) {
            return Some(event);
        }
        // SAFETY: the call takes no pointers.
        let flags = unsafe { libc::fcntl(fd, libc::F_GETFL) };
        if flags < 0 {
            return None;
        }
        if flags & libc::O_NONBLOCK != 0 {
            set_errno(libc::EAGAIN);
            return None;
        }
        let mut file = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        // SAFETY: `file` is one writable `pollfd`. A signal interrupts the call, as it would a blocking read.
        if unsafe { libc::poll(&mut file, 1, -1) } < 0 {
            return None;
        }
    }
}
