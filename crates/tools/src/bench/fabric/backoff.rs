//! Backoff for polling loops. The transport under test and its baseline (a bare socket or bare NCCL) share it;
//! otherwise, on a busy machine, the comparison would measure which of them yields the CPU sooner.

use std::time::{Duration, Instant};

use anyhow::Result;

/// Start yielding the core after this long. Exceeds a round trip even on emulated RDMA, so yields are not measured.
const YIELD_AFTER: Duration = Duration::from_micros(50);
/// Start sleeping after this long. Exceeds a 64 KiB transfer on emulated RDMA (1.1 ms), because waking a sleeper costs
/// the sender 50 µs on emulated RDMA.
const SLEEP_AFTER: Duration = Duration::from_millis(2);

/// Backoff state of one wait.
pub(super) struct Backoff {
    start: Instant,
    polls: u32,
}

impl Backoff {
    pub fn new() -> Self {
        Self { start: Instant::now(), polls: 0 }
    }

    /// Call after each empty poll: with few cores, the peer or the kernel's transport work may need this core. `sleep`
    /// blocks until an event may be ready, at most for the given timeout.
    pub fn after_poll(&mut self, sleep: impl FnOnce(Duration) -> Result<()>) -> Result<()> {
        self.polls = self.polls.wrapping_add(1);
        if self.polls.is_multiple_of(16) {
            match self.start.elapsed() {
                idle if idle > SLEEP_AFTER => sleep(Duration::from_millis(50))?,
                idle if idle > YIELD_AFTER => std::thread::yield_now(),
                _ => {}
            }
        }
        Ok(())
    }
}
