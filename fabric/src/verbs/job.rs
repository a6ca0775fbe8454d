//! A call that may block for seconds, made on a thread of its own so that the transport goes on serving its peers.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use crate::{Error, Result, Waker};

/// Dropping a job does not wait for it; its thread then drops the outcome.
pub struct VerbsJob<T> {
    outcome: Arc<Mutex<Option<Result<T>>>>,
    thread: JoinHandle<()>,
}

impl<T: Send + 'static> VerbsJob<T> {
    /// `waker` fires once the outcome can be [taken](Self::take).
    pub fn start(name: &str, waker: Waker, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<Self> {
        let outcome = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&outcome);
        let run = move || {
            let panicked = |_| Err(Error::os("calling libibverbs", "its thread panicked"));
            let outcome = std::panic::catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked);
            *lock(&shared) = Some(outcome);
            waker.wake();
        };
        let thread = std::thread::Builder::new().name(name.into()).spawn(run);
        Ok(Self { outcome, thread: thread.map_err(|error| Error::os("starting a thread", error))? })
    }

    pub fn is_done(&self) -> bool {
        lock(&self.outcome).is_some()
    }

    pub fn take(&self) -> Option<Result<T>> {
        lock(&self.outcome).take()
    }

    /// Waits for the thread, and drops the outcome.
    pub fn join(self) {
        // The thread catches the panics of its work.
        let _ = self.thread.join();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
