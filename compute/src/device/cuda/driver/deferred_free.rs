//! What is given back to the driver only while no stream waits for anybody.
//!
//! To free memory the driver waits for all that the GPU was given. A stream may be waiting for a
//! peer just then, and the peer for the thread that frees. So whatever may make a stream wait is
//! given to the GPU under one lock with what is freed, and what cannot be freed yet is freed with
//! something later.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cudarc::driver::sys;

/// A stream of the driver's.
#[derive(PartialEq)]
struct Handle(sys::CUstream);

// SAFETY: a handle that any thread with the context may ask after.
unsafe impl Send for Handle {}

type Free = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Held {
    /// Streams that were given something that may wait, and were not seen idle since.
    waiting: Vec<Handle>,
    due: Vec<Free>,
    /// Nothing that may wait is to begin.
    closed: bool,
}

impl Held {
    /// Whether no stream waits.
    fn is_quiet(&mut self) -> bool {
        // SAFETY: streams are forgotten before they are destroyed or record. An error says that
        // the GPU broke down: then nothing waits any more.
        self.waiting.retain(|stream| unsafe { sys::cuStreamQuery(stream.0) } == sys::CUresult::CUDA_ERROR_NOT_READY);
        self.waiting.is_empty()
    }

    /// Frees what is due, if no stream waits.
    fn free(&mut self) {
        if self.is_quiet() {
            self.due.drain(..).for_each(|free| free());
        }
    }
}

#[derive(Default)]
struct Shared {
    held: Mutex<Held>,
    changed: Condvar,
    has_guests: AtomicBool,
}

/// What the users of one GPU in this process share, as they share its context.
#[derive(Clone)]
pub struct Quiet(Arc<Shared>);

/// Longest wait for a moment in which no stream waits: others' steps may follow each other without
/// one. Whoever waits in vain for us then gives us up, and all goes on.
const PATIENCE: Duration = Duration::from_secs(1);

impl Quiet {
    /// Of the GPU that the driver knows by this number.
    pub fn of(device: c_int) -> Self {
        static GPUS: Mutex<BTreeMap<c_int, Quiet>> = Mutex::new(BTreeMap::new());
        let mut gpus = GPUS.lock().unwrap_or_else(PoisonError::into_inner);
        gpus.entry(device).or_insert_with(|| Self(Arc::default())).clone()
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A library copies on this GPU from now on, by kernels that wait for a peer's.
    pub fn take_guests(&self) {
        self.0.has_guests.store(true, Ordering::Relaxed);
    }

    /// Whether one does.
    pub fn has_guests(&self) -> bool {
        self.0.has_guests.load(Ordering::Relaxed)
    }

    /// Gives a stream something that may wait.
    pub fn wait<T>(&self, stream: sys::CUstream, give: impl FnOnce() -> T) -> T {
        let mut held = self.held();
        while held.closed {
            held = self.0.changed.wait(held).unwrap_or_else(PoisonError::into_inner);
        }
        if !held.waiting.contains(&Handle(stream)) {
            held.waiting.push(Handle(stream));
        }
        give()
    }

    /// Does what may have the driver load something, for which it waits for all streams: while none
    /// waits for anybody, if there is such a moment soon.
    pub fn alone<T>(&self, act: impl FnOnce() -> T) -> T {
        let until = Instant::now() + PATIENCE;
        let closed = loop {
            let mut held = self.held();
            if !held.closed && held.is_quiet() {
                held.closed = true;
                break true;
            }
            drop(held);
            if Instant::now() > until {
                break false;
            }
            std::thread::yield_now();
        };
        let done = act();
        if closed {
            self.held().closed = false;
            self.0.changed.notify_all();
        }
        done
    }

    /// A stream is not to be asked after any more.
    pub fn forget(&self, stream: sys::CUstream) {
        self.held().waiting.retain(|known| known.0 != stream);
    }

    /// Frees something as soon as no stream waits, now or with something later. The caller's
    /// thread has the context.
    pub fn free(&self, free: impl FnOnce() + Send + 'static) {
        let mut held = self.held();
        held.due.push(Box::new(free));
        held.free();
    }

    /// Whether something is still to be freed.
    pub fn is_due(&self) -> bool {
        !self.held().due.is_empty()
    }

    /// Frees what could not be freed before, if it can be now.
    pub fn free_due(&self) {
        let mut held = self.held();
        if !held.due.is_empty() {
            held.free();
        }
    }
}
