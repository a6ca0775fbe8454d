//! How far the load of a model has come.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of weights, updated by the thread that loads them.
#[derive(Default)]
pub struct LoadProgress {
    loaded: AtomicU64,
    /// 0 until the model's files are open.
    total: AtomicU64,
}

impl LoadProgress {
    pub(crate) fn set_total(&self, bytes: u64) {
        self.total.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_loaded(&self, bytes: u64) {
        self.loaded.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn reset(&self) {
        self.set_total(0);
        self.set_loaded(0);
    }

    /// The loaded and the total bytes.
    pub fn bytes(&self) -> (u64, u64) {
        let total = self.total.load(Ordering::Relaxed);
        // Tied weights may be loaded twice.
        (self.loaded.load(Ordering::Relaxed).min(total), total)
    }

    pub fn percent(&self) -> Option<u8> {
        let (loaded, total) = self.bytes();
        (loaded * 100).checked_div(total).map(|percent| percent as u8)
    }
}
