//! Limits the time for which a GPU's stream waits at a gate that the creditor's thread has to open.
//!
//! A waiting stream holds up the streams that share its hardware queue, and every call of the driver that waits for the
//! whole GPU. The creditor's thread may itself be in such a call, so the timer has a thread that waits for nothing else.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_compute::device::mailbox::LaneWords;

/// Opens one gate of a lane at a time, when asked to or at a deadline. Each gate is opened exactly once, because the GPU
/// closes it again for the next step.
pub(super) struct GateTimer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    gates: Arc<LaneWords>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The layer whose gate is still to be opened, and its deadline.
    closed: Option<(usize, Instant)>,
    /// The thread sleeps without a deadline. Otherwise it is not woken, which saves a system call in each layer.
    is_parked: bool,
    is_stopped: bool,
}

impl GateTimer {
    pub fn new(gates: Arc<LaneWords>) -> std::io::Result<Self> {
        let shared = Arc::new(Shared { gates, state: Mutex::default(), changed: Condvar::new() });
        let watched = shared.clone();
        let thread = std::thread::Builder::new().name("gate-timer".into()).spawn(move || watched.watch())?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Call before a stream is made to wait at the gate of `layer`. A deadline must not precede the previous one.
    pub fn start(&self, layer: usize, deadline: Instant) {
        let mut state = self.shared.state();
        assert!(state.closed.replace((layer, deadline)).is_none(), "a lane waits at one gate at a time");
        if std::mem::take(&mut state.is_parked) {
            self.shared.changed.notify_one();
        }
    }

    /// Opens the gate. Returns false if the timer has already done so.
    pub fn open(&self) -> bool {
        self.shared.open(&mut self.shared.state())
    }
}

impl Drop for GateTimer {
    /// Opens the gate too.
    fn drop(&mut self) {
        self.open();
        self.shared.state().is_stopped = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self, state: &mut State) -> bool {
        state.closed.take().inspect(|&(layer, _)| self.gates.open(layer)).is_some()
    }

    fn watch(&self) {
        let mut state = self.state();
        while !state.is_stopped {
            match state.closed.map(|(_, deadline)| deadline.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) => drop(self.open(&mut state)),
                Some(left) => state = self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0,
                None => {
                    state.is_parked = true;
                    state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                }
            }
        }
    }
}
