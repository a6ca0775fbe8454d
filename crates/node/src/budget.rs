//! The memory that requests may take on the host. They reserve it before they use it.
//!
//! A reservation may grow as long as the *other* reservations are within the limit. The one that has grown last can
//! therefore always go on, so requests never wait for each other in a cycle, and the limit is exceeded by one request at
//! most. Each of three sizes has a limit of its own, so that large requests do not lock smaller ones out. So has the
//! output, so that new requests do not take the memory that running ones need.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::error::NodeError;
use crate::offload::blocking;

/// The least budget, and the default.
pub const MIN_BYTES: usize = 512 << 20;
/// A request gets a 429 if it has to wait for memory for this long.
const WAIT: Duration = Duration::from_secs(10);
/// The largest reservations of the first two sizes.
const SIZES: [usize; 2] = [256 << 10, 8 << 20];
/// The allocator keeps freed pages for some seconds, and often cannot reuse them for large buffers. They are returned to
/// the system before a reservation grows by this much, so that what earlier requests have freed does not add to it.
const PURGE_BYTES: usize = 32 << 20;
/// The three sizes, and the output.
const PARTS: usize = 4;
const FULL: &str = "overloaded: other requests take all of this node's memory for them";

pub struct RequestBudget {
    /// For each part.
    limit: usize,
    used: Mutex<[usize; PARTS]>,
    freed: [Notify; PARTS],
}

impl RequestBudget {
    pub fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self { limit: bytes / PARTS, used: Mutex::default(), freed: Default::default() })
    }

    /// The most that the choices of one request may take, and likewise its output.
    pub fn per_request(&self) -> usize {
        2 * self.limit
    }

    /// An empty reservation.
    pub fn open(self: &Arc<Self>) -> Arc<Reservation> {
        Arc::new(Reservation { budget: self.clone(), bytes: AtomicUsize::new(0), is_output: false })
    }

    /// A reservation of `bytes`, for what is in memory already and so must not wait.
    pub fn take(self: &Arc<Self>, bytes: usize) -> Result<Arc<Reservation>, NodeError> {
        Some(self.open()).filter(|it| it.try_grow(bytes)).ok_or_else(|| NodeError::Overloaded(FULL.into()))
    }

    /// An empty reservation for output that its client has not read.
    pub fn open_for_output(self: &Arc<Self>) -> Reservation {
        Reservation { budget: self.clone(), bytes: AtomicUsize::new(0), is_output: true }
    }
}

/// One request's part of the budget, which returns when this is dropped.
pub struct Reservation {
    budget: Arc<RequestBudget>,
    bytes: AtomicUsize,
    is_output: bool,
}

impl Reservation {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Waits until the reservation has at least `bytes`.
    pub async fn grow(&self, bytes: usize) -> Result<(), NodeError> {
        let deadline = tokio::time::Instant::now() + WAIT;
        let is_large = bytes >= self.bytes() + PURGE_BYTES;
        loop {
            let freed = self.budget.freed[self.part(bytes)].notified();
            if self.try_grow(bytes) {
                break;
            }
            if tokio::time::timeout_at(deadline, freed).await.is_err() {
                return Err(NodeError::Overloaded(FULL.into()));
            }
        }
        if is_large {
            blocking(|| {
                mimalloc::collect(true);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Returns false if there is no room.
    pub(crate) fn try_grow(&self, bytes: usize) -> bool {
        bytes <= self.bytes() || self.resize(bytes, false)
    }

    pub fn shrink(&self, bytes: usize) {
        if bytes < self.bytes() {
            self.resize(bytes, true);
        }
    }

    /// Counts `more` bytes even beyond the limit, for what must not fail because its request's work is done.
    pub fn overdraw(&self, more: usize) {
        self.resize(self.bytes() + more, true);
    }

    fn part(&self, bytes: usize) -> usize {
        if self.is_output { PARTS - 1 } else { SIZES.iter().filter(|size| bytes > **size).count() }
    }

    fn resize(&self, bytes: usize, is_forced: bool) -> bool {
        let mut used = self.budget.used.lock().unwrap_or_else(PoisonError::into_inner);
        let old = self.bytes();
        let mut others = *used;
        let from = self.part(old);
        let to = self.part(bytes);
        others[from] -= old;
        let fits = is_forced || others[to] <= self.budget.limit;
        if fits {
            others[to] += bytes;
            if others[from] < std::mem::replace(&mut *used, others)[from] {
                self.budget.freed[from].notify_waiters();
            }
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
    async fn one_request_may_exceed_the_limit_and_smaller_ones_and_output_pass() {
        let budget = RequestBudget::new(MIN_BYTES);
        let large = MIN_BYTES / PARTS / 2;
        let [first, second, third, small] = [(); 4].map(|()| budget.open());
        first.grow(large).await.unwrap();
        second.grow(large).await.unwrap();
        // Had this to wait for the first, and the first for it, neither would ever finish.
        second.grow(4 * large).await.unwrap();
        let mut waiting = Box::pin(third.grow(large));
        assert!((&mut waiting).now_or_never().is_none() && !first.try_grow(2 * large));
        assert!(small.try_grow(SIZES[1]) && budget.open_for_output().try_grow(large));
        drop(second);
        waiting.await.unwrap();
        drop((first, third, small));
        assert_eq!(*budget.used.lock().unwrap(), [0; PARTS]);
    }

    #[test]
    fn small_reservations_count() {
        let budget = RequestBudget::new(MIN_BYTES);
        let open = || Some(budget.open()).filter(|reservation| reservation.try_grow(SIZES[0]));
        let all = Vec::from_iter(std::iter::from_fn(open).take(1 << 20));
        assert_eq!(all.len(), MIN_BYTES / PARTS / SIZES[0] + 1);
    }
}
