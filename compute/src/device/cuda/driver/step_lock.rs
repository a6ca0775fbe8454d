//! Serializes the steps of engines in one process that share a GPU.
//!
//! The thread blocks of a GEMV chain launch (`gemm/chain.rs`) wait for each other, so all must be resident at once. Two
//! concurrent launches would each occupy some SMs and deadlock. Launches of other processes never run concurrently. Any
//! kernel that runs alongside a step must finish on its own: a creditor's kernels never wait, and waiting for a peer is
//! done by a stream or a single thread (`cuda/exchange/gates.cu`).

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};

use crate::device::Result;
use crate::device::cuda::driver::{Context, Event, Stream};

/// State shared by the engines of one GPU.
#[derive(Default)]
struct Shared {
    /// `None` while an engine holds the lock; otherwise the end event of the last enqueued step, if any.
    last: Mutex<Option<Option<Arc<Event>>>>,
    free: Condvar,
}

static GPUS: Mutex<BTreeMap<usize, Weak<Shared>>> = Mutex::new(BTreeMap::new());

/// One engine's handle on its GPU's step lock.
pub struct StepLock {
    shared: Arc<Shared>,
    ended: Arc<Event>,
    held: bool,
}

impl StepLock {
    pub fn new(context: &Context, ordinal: usize) -> Result<Self> {
        let mut gpus = GPUS.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = gpus.get(&ordinal).and_then(Weak::upgrade).unwrap_or_else(|| {
            let shared = Arc::new(Shared { last: Mutex::new(Some(None)), free: Condvar::new() });
            gpus.insert(ordinal, Arc::downgrade(&shared));
            shared
        });
        Ok(Self { shared, ended: Arc::new(Event::new(context, false)?), held: false })
    }

    /// Call before enqueuing a step. Takes the lock and makes `stream` wait for another engine's last step.
    pub fn acquire(&mut self, stream: &Stream) -> Result<()> {
        if self.held {
            return Ok(());
        }
        let mut last = self.shared.last.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = loop {
            match last.take() {
                Some(previous) => break previous,
                None => last = self.shared.free.wait(last).unwrap_or_else(PoisonError::into_inner),
            }
        };
        self.held = true;
        match previous {
            Some(previous) if !Arc::ptr_eq(&previous, &self.ended) => stream.wait_for(&previous),
            _ => Ok(()),
        }
    }

    /// Call once the step is fully enqueued, or abandoned.
    pub fn release(&mut self, stream: &Stream) -> Result<()> {
        if !std::mem::take(&mut self.held) {
            return Ok(());
        }
        let recorded = self.ended.record(stream);
        *self.shared.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(Some(self.ended.clone()));
        self.shared.free.notify_one();
        recorded
    }
}

impl Drop for StepLock {
    fn drop(&mut self) {
        if self.held {
            *self.shared.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(None);
            self.shared.free.notify_one();
        }
    }
}
