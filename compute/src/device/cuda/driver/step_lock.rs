//! Engines of one process that share a GPU take turns, a step at a time.
//!
//! The blocks of a launch of linear layers wait for each other, so all of them must be
//! on the GPU at once (`gemm/chain.rs`). Two such launches would each get a part of the
//! multiprocessors and wait for ever. Other processes' launches never run at the same
//! time. What runs beside a step must end by itself: a creditor's kernels wait for
//! nobody, and it is the stream that waits for a peer, or one thread (`cuda/exchange/gates.cu`).

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};

use crate::device::Result;
use crate::device::cuda::driver::{Context, Event, Stream};

/// What the engines of one GPU share.
#[derive(Default)]
struct Shared {
    /// The end of the last step that was given to the GPU; `None` while one is being given.
    last: Mutex<Option<Option<Arc<Event>>>>,
    free: Condvar,
}

static GPUS: Mutex<BTreeMap<usize, Weak<Shared>>> = Mutex::new(BTreeMap::new());

/// One engine's part in that.
pub struct Turns {
    shared: Arc<Shared>,
    ended: Arc<Event>,
    mine: bool,
}

impl Turns {
    /// On the GPU of this number.
    pub fn new(context: &Context, ordinal: usize) -> Result<Self> {
        let mut gpus = GPUS.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = gpus.get(&ordinal).and_then(Weak::upgrade).unwrap_or_else(|| {
            let shared = Arc::new(Shared { last: Mutex::new(Some(None)), free: Condvar::new() });
            gpus.insert(ordinal, Arc::downgrade(&shared));
            shared
        });
        Ok(Self { shared, ended: Arc::new(Event::new(context, false)?), mine: false })
    }

    /// Before a step is given to the GPU: it begins when that of another engine is over.
    pub fn take(&mut self, stream: &Stream) -> Result<()> {
        if self.mine {
            return Ok(());
        }
        let mut last = self.shared.last.lock().unwrap_or_else(PoisonError::into_inner);
        let before = loop {
            match last.take() {
                Some(before) => break before,
                None => last = self.shared.free.wait(last).unwrap_or_else(PoisonError::into_inner),
            }
        };
        self.mine = true;
        match before {
            Some(before) if !Arc::ptr_eq(&before, &self.ended) => stream.wait_for(&before),
            _ => Ok(()),
        }
    }

    /// All of the step was given, or none of it will be.
    pub fn give(&mut self, stream: &Stream) -> Result<()> {
        if !std::mem::take(&mut self.mine) {
            return Ok(());
        }
        let recorded = self.ended.record(stream);
        *self.shared.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(Some(self.ended.clone()));
        self.shared.free.notify_one();
        recorded
    }
}

impl Drop for Turns {
    fn drop(&mut self) {
        if self.mine {
            *self.shared.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(None);
            self.shared.free.notify_one();
        }
    }
}
