//! Aborts communicators in the background.
//!
//! `ncclCommAbort` frees memory, for which the driver waits for all streams. One of them may be running a model step
//! that waits at a gate, which the transport's own thread has to open. Each communicator gets a thread to itself, because
//! its abort also waits for the kernels of those that have not been aborted yet.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::POLL_INTERVAL;
use super::library::Communicator;
use crate::GpuRange;

/// How long dropping waits for aborts. A process that exits during one may crash in NCCL.
const LINGER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Aborts(Vec<JoinHandle<()>>);

impl Aborts {
    /// `memory` is kept alive until the communicator can no longer access it.
    pub fn start(&mut self, communicator: Communicator, memory: Vec<Arc<dyn GpuRange>>) {
        self.drop_in_background((communicator, memory));
    }

    /// Dropping `owner` must abort a communicator.
    pub fn drop_in_background(&mut self, owner: impl Send + 'static) {
        self.0.retain(|thread| !thread.is_finished());
        // Without a thread, the closure is dropped, which aborts on this one.
        match std::thread::Builder::new().name("nccl-abort".into()).spawn(move || drop(owner)) {
            Ok(thread) => self.0.push(thread),
            Err(error) => tracing::warn!(%error, "cannot start a thread to abort an NCCL communicator"),
        }
    }
}

impl Drop for Aborts {
    fn drop(&mut self) {
        wait_until(LINGER, || self.0.iter().all(JoinHandle::is_finished));
    }
}

/// Returns false if `is_done` still fails after `limit`.
pub fn wait_until(limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !is_done() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}
