//! Lets long work show that it advances, so that a watchdog can tell slow from hung.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    static OWN: Progress = Progress::default();
}

/// Counts the pieces of work that have been done by one thread, or for it. Clones share the count.
#[derive(Clone, Default)]
pub struct Progress(Arc<AtomicU64>);

impl Progress {
    pub fn of_this_thread() -> Self {
        OWN.with(Self::clone)
    }

    /// Concurrent calls may count as one, which saves the cost of an atomic addition.
    #[inline]
    pub fn note(&self) {
        self.0.store(self.count().wrapping_add(1), Ordering::Relaxed);
    }

    #[inline]
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The calling thread has done a piece of its work.
#[inline]
pub fn note() {
    OWN.with(Progress::note);
}
