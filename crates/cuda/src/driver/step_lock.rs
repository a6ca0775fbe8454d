//! Serializes the steps of engines in one process that share a GPU, in the order in which they ask.
//!
//! The thread blocks of a GEMV chain launch (`gemm/chain.rs`) wait for each other, so all must be resident at once. Two
//! concurrent launches would each occupy some SMs and deadlock. Launches of other processes never run concurrently. Any
//! kernel that runs alongside a step must finish on its own: a creditor's kernels never wait, and waiting for a peer is
//! done by a stream or a single thread (`cuda/exchange/gates.cu`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use distkv_compute::device::Result;
use distkv_compute::device::turns::{TurnGuard, Turns};

use crate::driver::{Context, Event, Stream};

/// State shared by the engines of one GPU.
#[derive(Default)]
struct Shared {
    turns: Arc<Turns>,
    /// The end event of the last enqueued step, if any.
    last: Mutex<Option<Arc<Event>>>,
}

static GPUS: Mutex<BTreeMap<usize, Weak<Shared>>> = Mutex::new(BTreeMap::new());

/// One engine's handle on its GPU's step lock.
pub struct StepLock {
    shared: Arc<Shared>,
    ended: Arc<Event>,
    turn: Option<TurnGuard>,
    /// The ticket of its latest turn.
    latest: Option<u64>,
}

impl StepLock {
    pub fn new(context: &Context, ordinal: usize) -> Result<Self> {
        let mut gpus = GPUS.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = gpus.get(&ordinal).and_then(Weak::upgrade).unwrap_or_else(|| {
            let shared = Arc::<Shared>::default();
            gpus.insert(ordinal, Arc::downgrade(&shared));
            shared
        });
        Ok(Self { shared, ended: Arc::new(Event::new(context, false)?), turn: None, latest: None })
    }

    /// Call before enqueuing a step. Takes the lock and makes `stream` wait for another engine's last step.
    pub fn acquire(&mut self, stream: &Stream) -> Result<()> {
        if self.turn.is_some() {
            return Ok(());
        }
        self.latest = Some(self.turn.insert(self.shared.turns.take()).ticket());
        let previous = self.shared.last.lock().unwrap_or_else(PoisonError::into_inner).take();
        match previous {
            Some(previous) if !Arc::ptr_eq(&previous, &self.ended) => stream.wait_for(&previous),
            _ => Ok(()),
        }
    }

    /// Call once the step is fully enqueued, or abandoned.
    pub fn release(&mut self, stream: &Stream) -> Result<()> {
        let Some(_turn) = self.turn.take() else { return Ok(()) };
        let recorded = self.ended.record(stream);
        *self.shared.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.ended.clone());
        recorded
    }

    /// See [`Steps::has_busy_neighbor`](distkv_compute::device::Steps::has_busy_neighbor).
    pub fn has_busy_neighbor(&self) -> bool {
        self.latest.is_some_and(|ticket| self.shared.turns.has_been_wanted_since(ticket))
    }
}
