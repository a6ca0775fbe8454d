//! Defers freeing memory until no stream is blocked on a peer.
//!
//! The driver waits for all enqueued GPU work before it frees memory. That deadlocks if a stream is waiting for a peer
//! and the peer is waiting for the freeing thread. Work that may block a stream is therefore enqueued under the same
//! lock as frees, and a free that is not safe yet is retried by a later call.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cudarc::driver::sys;

#[derive(PartialEq)]
struct Handle(sys::CUstream);

// SAFETY: any thread with the context may query a stream handle.
unsafe impl Send for Handle {}

type Free = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    /// Streams with work that may block, and that have not been seen idle since.
    waiting: Vec<Handle>,
    pending: Vec<Free>,
    /// While set, no GPU work that may wait for a peer can be enqueued.
    paused: bool,
}

impl State {
    fn none_waiting(&mut self) -> bool {
        // SAFETY: streams are forgotten before they are destroyed or captured. An error means that the GPU has failed,
        // in which case no stream is waiting.
        self.waiting.retain(|stream| unsafe { sys::cuStreamQuery(stream.0) } == sys::CUresult::CUDA_ERROR_NOT_READY);
        self.waiting.is_empty()
    }

    /// Runs the pending frees, unless a stream may be waiting.
    fn free(&mut self) {
        if self.none_waiting() {
            self.pending.drain(..).for_each(|free| free());
        }
    }
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    has_external_kernels: AtomicBool,
}

/// The queue of deferred GPU memory frees. All users of one GPU in this process share it, like the primary context.
#[derive(Clone)]
pub struct DeferredFree(Arc<Shared>);

/// How long [`DeferredFree::exclusive`] waits for all streams to be unblocked; other engines' steps may follow each
/// other without a gap. If proceeding then stalls a peer, the peer's own timeout breaks the deadlock.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Several times as long as a debtor's step may keep a stream waiting.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

impl DeferredFree {
    pub fn for_device(device: c_int) -> Self {
        static GPUS: Mutex<BTreeMap<c_int, DeferredFree>> = Mutex::new(BTreeMap::new());
        let mut gpus = GPUS.lock().unwrap_or_else(PoisonError::into_inner);
        gpus.entry(device).or_insert_with(|| Self(Arc::default())).clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a library (NCCL) now runs copy kernels on this GPU that occupy SMs while they wait for a peer.
    pub fn expect_external_kernels(&self) {
        self.0.has_external_kernels.store(true, Ordering::Relaxed);
    }

    pub fn has_external_kernels(&self) -> bool {
        self.0.has_external_kernels.load(Ordering::Relaxed)
    }

    /// Runs `enqueue`, which adds work to `stream` that may block on a peer.
    pub fn enqueue_blocking<T>(&self, stream: sys::CUstream, enqueue: impl FnOnce() -> T) -> T {
        let mut state = self.state();
        while state.paused {
            state = self.0.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if !state.waiting.contains(&Handle(stream)) {
            state.waiting.push(Handle(stream));
        }
        enqueue()
    }

    /// Runs `act`, which may make the driver load code and wait for all streams, while no stream is blocked. After
    /// [`IDLE_TIMEOUT`] it runs `act` regardless.
    pub fn exclusive<T>(&self, act: impl FnOnce() -> T) -> T {
        let until = Instant::now() + IDLE_TIMEOUT;
        let paused = loop {
            let mut state = self.state();
            if !state.paused && state.none_waiting() {
                state.paused = true;
                break true;
            }
            let Some(left) = until.checked_duration_since(Instant::now()) else { break false };
            if state.paused {
                // The other thread may take long, as when it pins memory.
                drop(self.0.changed.wait_timeout(state, left));
            } else {
                drop(state);
                std::thread::yield_now();
            }
        };
        let done = act();
        if paused {
            self.state().paused = false;
            self.0.changed.notify_all();
        }
        done
    }

    /// Removes `stream` from the streams that are polled before memory is freed.
    pub fn forget(&self, stream: sys::CUstream) {
        self.state().waiting.retain(|known| known.0 != stream);
    }

    /// Runs `free` now if no stream is waiting, otherwise in a later call. The context must be current on this thread.
    pub fn free(&self, free: impl FnOnce() + Send + 'static) {
        let mut state = self.state();
        state.pending.push(Box::new(free));
        state.free();
    }

    pub fn has_pending(&self) -> bool {
        !self.state().pending.is_empty()
    }

    /// Waits for a moment at which no step waits for a peer, and runs the deferred frees. The context must be current.
    pub fn finish(&self) {
        let started = Instant::now();
        while self.has_pending() && started.elapsed() < FINISH_TIMEOUT {
            self.exclusive(|| self.free_pending());
        }
    }

    /// Runs the deferred frees, unless a stream may still be waiting.
    pub fn free_pending(&self) {
        let mut state = self.state();
        if !state.pending.is_empty() {
            state.free();
        }
    }
}
