//! The adapters of requests that move, or that wait for their clients to read or for memory that is away.
//!
//! Such a request is at no runner, so nothing else keeps its adapter once that has been replaced or unloaded.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_kv::name::AdapterId;
use distkv_model::adapter::Adapter;

/// A runner does not learn whether a request will return, so these limit what it keeps.
const MAX_ADAPTERS: usize = 16;
const LIFETIME: Duration = Duration::from_secs(3600);

/// Each has the time at which a request last left it here, the earliest first.
#[derive(Default)]
pub struct HeldAdapters(Mutex<VecDeque<(Instant, Arc<Adapter>)>>);

impl HeldAdapters {
    pub fn keep(&self, adapter: Arc<Adapter>) {
        let mut all = self.lock();
        all.retain(|(_, other)| other.id() != adapter.id());
        if all.len() == MAX_ADAPTERS {
            all.pop_front();
        }
        all.push_back((Instant::now(), adapter));
    }

    pub fn get(&self, id: AdapterId) -> Option<Arc<Adapter>> {
        self.lock().iter().map(|(_, adapter)| adapter).find(|adapter| adapter.id() == id).cloned()
    }

    /// Call it from time to time.
    pub fn trim(&self) {
        self.lock().retain(|(since, _)| since.elapsed() < LIFETIME);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, Arc<Adapter>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
