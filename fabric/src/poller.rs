//! What all socket-based transports sleep on: an epoll instance with a waker, and the timer of their periodic checks.

use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;

use crate::{Error, Result, Waker};

/// Reserved epoll tokens; connections must not use them.
const WAKER: u64 = u64::MAX;
pub const LISTENER: u64 = u64::MAX - 1;

/// A busy-polling thread reads the clock every `POLLS_PER_CLOCK_READ` polls, and checks the sockets and the deadlines if
/// `CHECK_INTERVAL` has passed.
const POLLS_PER_CLOCK_READ: u32 = 16;
pub const CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Longer waits lose little by being rounded, and save a system call.
const MAX_PRECISE: Duration = Duration::from_millis(4);

pub struct Poller {
    epoll: OwnedFd,
    wake: Arc<OwnedFd>,
    polls: u32,
    last_check: Instant,
    /// Makes the next poll check the deadlines. Set before sleeping while there is a deadline.
    pub must_check: bool,
}

impl Poller {
    /// Creates a poller that reports the listening socket as [`LISTENER`].
    pub fn new(listener: impl AsFd) -> Result<Self> {
        let epoll =
            epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|e| Error::os("creating an epoll instance", e))?;
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let wake = Arc::new(eventfd(0, flags).map_err(|e| Error::os("creating an eventfd", e))?);
        let poller = Self { epoll, wake, polls: 0, last_check: Instant::now(), must_check: false };
        poller.watch(&poller.wake, WAKER, EventFlags::IN)?;
        poller.watch(listener, LISTENER, EventFlags::IN)?;
        Ok(poller)
    }

    /// Registers a file descriptor with epoll under `token`.
    pub fn watch(&self, file: impl AsFd, token: u64, flags: EventFlags) -> Result<()> {
        epoll::add(&self.epoll, file, EventData::new_u64(token), flags)
            .map_err(|e| Error::os("adding a file descriptor to epoll", e))
    }

    /// Changes the epoll flags of a registered file descriptor.
    pub fn modify_watch(&self, file: impl AsFd, token: u64, flags: EventFlags) -> Result<()> {
        epoll::modify(&self.epoll, file, EventData::new_u64(token), flags)
            .map_err(|e| Error::os("changing the epoll flags of a file descriptor", e))
    }

    /// Waits up to `timeout`, and passes the token and the flags of each ready file descriptor to `ready`.
    pub fn wait(&self, timeout: Duration, mut ready: impl FnMut(u64, EventFlags)) -> Result<()> {
        let mut spec = Timespec::try_from(timeout).map_err(|e| Error::os("converting the epoll timeout", e))?;
        // `epoll_wait` rounds its timeout up to milliseconds, so a short one is waited out with `ppoll` on the epoll
        // instance. `epoll_pwait2` would need Linux 5.11, and many clusters run 4.18.
        if !timeout.is_zero() && timeout <= MAX_PRECISE {
            match poll(&mut [PollFd::new(&self.epoll, PollFlags::IN)], Some(&spec)) {
                Ok(_) | Err(Errno::INTR) => spec = Timespec::default(),
                Err(e) => return Err(Error::os("waiting for sockets", e)),
            }
        }
        let mut events = [MaybeUninit::<epoll::Event>::uninit(); 128];
        let events = match epoll::wait(&self.epoll, &mut events, Some(&spec)) {
            Ok((events, _)) => events,
            Err(Errno::INTR) => return Ok(()),
            Err(e) => return Err(Error::os("waiting for sockets", e)),
        };
        for event in &*events {
            match event.data.u64() {
                WAKER => drop(rustix::io::read(&*self.wake, &mut [0; 8])),
                token => ready(token, event.flags),
            }
        }
        Ok(())
    }

    /// Counts one poll of the transport. Returns true if the periodic check is due.
    #[inline]
    pub fn tick(&mut self) -> bool {
        self.polls = self.polls.wrapping_add(1);
        self.polls.is_multiple_of(POLLS_PER_CLOCK_READ) && self.last_check.elapsed() >= CHECK_INTERVAL
    }

    /// Records that the deadlines are being checked, and returns the current time.
    pub fn begin_check(&mut self) -> Instant {
        self.last_check = Instant::now();
        self.must_check = false;
        self.last_check
    }

    /// Returns a waker that interrupts `epoll_wait` from any thread.
    pub fn waker(&self) -> Waker {
        let wake = Arc::clone(&self.wake);
        // The write fails only if the counter is full, and then a wake-up is already pending.
        Waker::new(move || {
            let _ = rustix::io::write(&*wake, &1u64.to_ne_bytes());
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use crate::secure::Security;
    use crate::select::Kind;

    /// Load only lengthens a wait, so one short wait among many shows that none is rounded up.
    #[test]
    fn a_short_wait_is_not_rounded_up_to_a_millisecond() {
        for kind in [Kind::Tcp, Kind::Shm] {
            let mut transport = kind.bind(([127, 0, 0, 1], 0).into(), &Security::Insecure.into()).unwrap();
            let mut wait = || {
                transport.poll(&mut |_| {}).unwrap();
                let started = Instant::now();
                transport.wait(Duration::from_micros(50)).unwrap();
                started.elapsed()
            };
            let short = Duration::from_micros(50)..Duration::from_millis(1);
            assert!((0..20_000).any(|_| short.contains(&wait())), "{kind}");
        }
    }
}
