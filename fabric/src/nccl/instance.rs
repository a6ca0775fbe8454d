//! The NCCL communicators of one rank of an instance that spans several GPUs.
//!
//! They are non-blocking, which NCCL requires of communicators that another thread may abort. The first failure aborts
//! all of them, because the rank's operations then no longer match those of its peers.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use super::POLL_INTERVAL;
use super::aborts::{Aborts, wait_until};
use super::library::{Communicator, Id, Lib};
pub use super::library::{DataType, Elements, Operation};

pub const ID_BYTES: usize = size_of::<Id>();
/// How long an abort waits for another thread to return from NCCL. A call that takes longer is blocked behind a kernel
/// that only the abort ends.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// NCCL usually enqueues an operation sooner than a sleeping thread would wake.
const SPIN: Duration = Duration::from_millis(1);

/// Creates the unique id of a communicator. The process must live until all ranks have joined, but need not be one of
/// them. A GPU's context must be current.
pub fn unique_id() -> Result<[u8; ID_BYTES], String> {
    Ok(Lib::get()?.id()?.0)
}

/// A communicator that several threads use.
pub struct Team {
    communicator: Communicator,
    /// Held during each call to NCCL, other than the abort.
    calling: Mutex<()>,
    is_closed: AtomicBool,
}

// SAFETY: `calling` serializes the calls, and none begins once `is_closed` is set.
unsafe impl Sync for Team {}

impl Team {
    fn call<T>(&self, call: impl FnOnce(&Communicator) -> Result<T, String>) -> Result<T, String> {
        let _calling = self.calling.lock().unwrap_or_else(PoisonError::into_inner);
        match self.is_closed.load(Ordering::SeqCst) {
            true => Err("NCCL: the communicator was aborted".into()),
            false => call(&self.communicator),
        }
    }
}

/// Aborts a team when dropped. NCCL ends its kernels at once, but returns only after the CUDA graphs that use the
/// communicator have been destroyed.
struct AbortOnDrop(Arc<Team>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::SeqCst);
        wait_until(CALL_TIMEOUT, || !matches!(self.0.calling.try_lock(), Err(TryLockError::WouldBlock)));
        // SAFETY: no call begins after `is_closed` is set. One that is still blocked is what an abort exists to end.
        unsafe { self.0.communicator.abort() };
    }
}

#[derive(Default)]
struct Teams {
    open: Vec<Arc<Team>>,
    aborts: Aborts,
}

/// A rank's teams, and the first failure of any.
#[derive(Default)]
pub struct Communicators {
    failure: OnceLock<String>,
    teams: Mutex<Teams>,
}

impl Communicators {
    fn teams(&self) -> MutexGuard<'_, Teams> {
        self.teams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Joins a communicator of `size` ranks, and waits for the others. The GPU's context must be current.
    pub fn open(
        &self,
        id: [u8; ID_BYTES],
        (rank, size): (usize, usize),
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Arc<Team>, String> {
        let communicator = Communicator::join(Lib::get()?, Id(id), rank, size).map_err(|error| self.abort(&error))?;
        let team = Arc::new(Team { communicator, calling: Mutex::new(()), is_closed: AtomicBool::new(false) });
        self.teams().open.push(team.clone());
        self.wait(is_cancelled, || team.call(Communicator::is_ready))?;
        Ok(team)
    }

    /// Returns when `operation` is on `stream`, or in the CUDA graph that it captures. That needs the peers only if
    /// NCCL has to connect to them first. The GPU's context must be current.
    ///
    /// # Safety
    ///
    /// `stream` is a stream of the team's GPU. The elements stay allocated on that GPU until the operation has ended,
    /// and only work on `stream` accesses them meanwhile.
    pub unsafe fn enqueue(
        &self,
        team: &Team,
        (operation, elements): (Operation, Elements),
        stream: *mut c_void,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        // SAFETY: guaranteed by the caller.
        let started = team.call(|communicator| unsafe { communicator.enqueue(operation, elements, stream) });
        started.map_err(|error| self.abort(&error))?;
        self.wait(is_cancelled, || team.call(Communicator::is_ready))
    }

    /// Polls `is_done`. Aborts if it fails, or if `is_cancelled`.
    pub fn wait(
        &self,
        is_cancelled: &dyn Fn() -> bool,
        mut is_done: impl FnMut() -> Result<bool, String>,
    ) -> Result<(), String> {
        let started = Instant::now();
        loop {
            let is_done = is_done().map_err(|error| self.abort(&error))?;
            match self.failure() {
                Some(failure) => return Err(self.abort(&failure)),
                None if is_done => return Ok(()),
                None if is_cancelled() => return Err(self.abort("NCCL: cancelled while waiting for the other ranks")),
                None if started.elapsed() < SPIN => std::thread::yield_now(),
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// The first failure, including those that NCCL has detected in the background.
    pub fn failure(&self) -> Option<String> {
        if let Some(failure) = self.failure.get() {
            return Some(failure.clone());
        }
        // A team that is in use is skipped, so that a watchdog cannot block behind the thread that it watches.
        let error = self.teams().open.iter().find_map(|team| {
            let _calling = team.calling.try_lock().ok()?;
            team.communicator.is_ready().err()
        });
        error.map(|error| self.abort(&error))
    }

    /// Ends all operations without blocking, and returns the first failure: `reason`, unless there was an earlier one.
    pub fn abort(&self, reason: &str) -> String {
        let failure = self.failure.get_or_init(|| reason.into()).clone();
        let Teams { open, aborts } = &mut *self.teams();
        for team in open.drain(..) {
            team.is_closed.store(true, Ordering::SeqCst);
            aborts.drop_in_background(AbortOnDrop(team));
        }
        failure
    }
}

impl Drop for Communicators {
    fn drop(&mut self) {
        self.abort("NCCL: the communicators were dropped");
    }
}
