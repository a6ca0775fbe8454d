//! Waiting on an epoll instance for less than a millisecond.

use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::{Error, Result};

/// Longer waits lose little by being rounded, and save a system call.
const MAX_PRECISE: Duration = Duration::from_millis(4);

/// Returns the timeout to pass to `epoll_wait`, which rounds it up to milliseconds. A short one is waited out here
/// instead, with `ppoll` on the epoll instance: `epoll_pwait2` would need Linux 5.11, and many clusters run 4.18.
pub fn epoll_timeout(epoll: &OwnedFd, timeout: Duration) -> Result<Timespec> {
    let spec = Timespec::try_from(timeout).map_err(|e| Error::os("converting the epoll timeout", e))?;
    if timeout.is_zero() || timeout > MAX_PRECISE {
        return Ok(spec);
    }
    match poll(&mut [PollFd::new(epoll, PollFlags::IN)], Some(&spec)) {
        Ok(_) | Err(Errno::INTR) => Ok(Timespec::default()),
        Err(error) => Err(Error::os("waiting for sockets", error)),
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
