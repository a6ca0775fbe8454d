//! The memory that requests may take for their bodies and their images. They reserve it before they read them.
//!
//! A reservation may grow as long as the *other* reservations are within the limit. The one that has grown last can
//! therefore always go on, so requests never wait for each other in a cycle, and the limit is exceeded by one request at
//! most. Small and large reservations each have half of the budget, so that large ones do not lock the small ones out.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::error::ApiError;

/// The least budget, and the default.
pub const MIN_BYTES: usize = 512 << 20;
/// A request gets a 429 if it has to wait for memory for this long.
const WAIT: Duration = Duration::from_secs(10);
/// A reservation up to this size is not counted: it is no larger than the buffers of its connection.
const FREE_BYTES: usize = 512 << 10;
/// The largest of the small reservations.
const SMALL_BYTES: usize = 8 << 20;

pub(super) struct Budget {
    /// For each of the two sizes.
    limit: usize,
    /// The bytes of the small and of the large reservations.
    used: Mutex<[usize; 2]>,
    freed: Notify,
}

impl Budget {
    pub fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self { limit: bytes / 2, used: Mutex::default(), freed: Notify::new() })
    }

    /// An empty reservation.
    pub fn open(self: &Arc<Self>) -> Arc<Reservation> {
        Arc::new(Reservation { budget: self.clone(), bytes: AtomicUsize::new(0) })
    }
}

/// One request's part of the budget, which returns when this is dropped.
pub(super) struct Reservation {
    budget: Arc<Budget>,
    bytes: AtomicUsize,
}

impl Reservation {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Waits until the reservation has at least `bytes`.
    pub async fn grow(&self, bytes: usize) -> Result<(), ApiError> {
        let deadline = tokio::time::Instant::now() + WAIT;
        loop {
            let freed = self.budget.freed.notified();
            if bytes <= self.bytes() || self.resize(bytes) {
                return Ok(());
            }
            if tokio::time::timeout_at(deadline, freed).await.is_err() {
                return Err(ApiError::overloaded(
                    "overloaded: other requests' bodies and images take all memory for them",
                ));
            }
        }
    }

    pub fn shrink(&self, bytes: usize) {
        if bytes < self.bytes() {
            self.resize(bytes);
            self.budget.freed.notify_waiters();
        }
    }

    /// Returns false if there is no room to grow.
    fn resize(&self, bytes: usize) -> bool {
        let counted = |bytes: usize| (usize::from(bytes > SMALL_BYTES), if bytes > FREE_BYTES { bytes } else { 0 });
        let mut used = self.budget.used.lock().unwrap_or_else(PoisonError::into_inner);
        let ((old_size, old), (size, new), mut others) = (counted(self.bytes()), counted(bytes), *used);
        others[old_size] -= old;
        let fits = new <= old || others[size] <= self.budget.limit;
        if fits {
            others[size] += new;
            *used = others;
            self.bytes.store(bytes, Ordering::Relaxed);
        }
        fits
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn one_request_may_exceed_the_limit_and_small_ones_pass() {
        let (budget, large) = (Budget::new(MIN_BYTES), MIN_BYTES / 4);
        let [first, second, third, small] = [(); 4].map(|()| budget.open());
        first.grow(large).await.unwrap();
        second.grow(large).await.unwrap();
        // Had this to wait for the first, and the first for it, neither would ever finish.
        second.grow(4 * large).await.unwrap();
        let mut waiting = Box::pin(third.grow(large));
        assert!((&mut waiting).now_or_never().is_none() && first.grow(2 * large).now_or_never().is_none());
        small.grow(SMALL_BYTES).await.unwrap();
        drop(second);
        waiting.await.unwrap();
        drop((first, third, small));
        assert_eq!(*budget.used.lock().unwrap(), [0, 0]);
    }
}
