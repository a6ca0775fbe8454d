//! A blocking semaphore that is first come, first served, so that a long text cannot keep a short one waiting.

use std::sync::{Condvar, Mutex, PoisonError};

pub(super) struct Gate {
    permits: u64,
    /// The number of permits requested so far, and the number released.
    counts: Mutex<(u64, u64)>,
    left: Condvar,
}

pub(super) struct Permit<'a>(&'a Gate);

impl Gate {
    pub fn new(permits: usize) -> Self {
        Self { permits: permits as u64, counts: Mutex::default(), left: Condvar::new() }
    }

    /// The number of threads that could enter without waiting.
    pub fn free(&self) -> usize {
        let (requested, released) = *self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        (released + self.permits).saturating_sub(requested) as usize
    }

    pub fn enter(&self) -> Permit<'_> {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let ticket = counts.0;
        counts.0 += 1;
        drop(self.left.wait_while(counts, |(_, left)| ticket >= *left + self.permits));
        Permit(self)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut counts = self.0.counts.lock().unwrap_or_else(PoisonError::into_inner);
        counts.1 += 1;
        // Notifying takes a system call even if nobody waits.
        if counts.0 >= counts.1 + self.0.permits {
            self.0.left.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_beyond_the_permits_wait_and_enter_in_order() {
        let gate = &Gate::new(2);
        let entered = &Mutex::new(Vec::new());
        let first = gate.enter();
        let _second = gate.enter();
        std::thread::scope(|scope| {
            for thread in 0..4 {
                scope.spawn(move || {
                    let _permit = gate.enter();
                    entered.lock().unwrap().push(thread);
                });
                while gate.counts.lock().unwrap().0 < 3 + thread {
                    std::thread::yield_now();
                }
            }
            assert!(entered.lock().unwrap().is_empty());
            drop(first);
        });
        assert_eq!(*entered.lock().unwrap(), [0, 1, 2, 3]);
    }
}
