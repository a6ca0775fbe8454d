//! The unpacked descriptions of the models that are not loaded at this node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use distkv_cluster::updates::state::Hash;
use tokio::sync::{OnceCell, Semaphore};

use super::{DescriptionParts, ModelDescription};
use crate::error::NodeError;
use crate::offload::blocking;

/// The least budget, and the default.
const MIN_BYTES: usize = 1 << 30;
/// An unpacked description takes about this many times the size of its encoding, once it has compiled a grammar and
/// escaped a special token.
const EXPANSION: usize = 24;
/// Unpacking takes a core for about a second, and as much memory again as its result.
const CONCURRENT_LOADS: usize = 2;

/// Drops the least recently used descriptions to stay within its budget. One that a request uses stays: dropping it would
/// free nothing, and the next request would unpack a second copy.
pub struct Library {
    budget: usize,
    slots: Mutex<HashMap<Hash, Slot>>,
    loads: Arc<Semaphore>,
}

struct Slot {
    /// Requests that arrive during a load wait for that one.
    cell: Arc<OnceCell<Loaded>>,
    used: Instant,
}

struct Loaded {
    description: ModelDescription,
    encoded_bytes: usize,
}

impl Slot {
    fn is_in_use(&self) -> bool {
        self.cell.get().is_some_and(|loaded| Arc::strong_count(&loaded.description.text) > 1)
    }

    fn bytes(&self) -> usize {
        self.cell.get().map_or(0, |loaded| EXPANSION * loaded.encoded_bytes + loaded.description.text.cache_bytes())
    }
}

impl Library {
    pub fn new(budget: usize) -> Self {
        Self { budget: budget.max(MIN_BYTES), slots: Mutex::default(), loads: Semaphore::new(CONCURRENT_LOADS).into() }
    }

    /// `packed` is awaited only if the description has to be loaded.
    pub async fn get(
        &self,
        hash: Hash,
        packed: impl Future<Output = Result<Arc<[u8]>, NodeError>>,
    ) -> Result<ModelDescription, NodeError> {
        let cell = {
            let mut slots = self.slots();
            let used = Instant::now();
            let slot = slots.entry(hash).or_insert_with(|| Slot { cell: Arc::default(), used });
            slot.used = used;
            slot.cell.clone()
        };
        if let Some(loaded) = cell.get() {
            return Ok(loaded.description.clone());
        }
        let load = async || {
            let bytes = packed.await?;
            let turn = self.loads.clone().acquire_owned().await;
            blocking(move || {
                let _turn = turn;
                let unpacked = DescriptionParts::unpack(&bytes, hash);
                let invalid = |error| NodeError::Internal(format!("cannot read the model's description: {error}"));
                let (parts, encoded_bytes) = unpacked.map_err(invalid)?;
                Ok(Loaded { description: parts.build(), encoded_bytes })
            })
            .await
        };
        let description = cell.get_or_try_init(load).await?.description.clone();
        self.slots().entry(hash).and_modify(|slot| slot.used = Instant::now());
        self.trim();
        Ok(description)
    }

    /// Call it from time to time, because caches grow with use. The latest description always stays.
    pub fn trim(&self) {
        let mut slots = self.slots();
        slots.retain(|_, slot| slot.cell.initialized() || Arc::strong_count(&slot.cell) > 1);
        let loaded = slots.iter().filter(|(_, slot)| slot.cell.initialized());
        let mut loaded = Vec::from_iter(loaded.map(|(hash, slot)| (slot.is_in_use(), slot.used, slot.bytes(), *hash)));
        loaded.sort_unstable();
        let mut bytes = loaded.pop().map_or(0, |(.., bytes, _)| bytes);
        let mut dropped = Vec::new();
        for (is_in_use, _, more, hash) in loaded.into_iter().rev() {
            bytes += more;
            dropped.extend((bytes > self.budget && !is_in_use).then(|| slots.remove(&hash)));
        }
        if !dropped.is_empty() {
            tracing::debug!(count = dropped.len(), "dropping descriptions to stay within their memory");
            // Freeing a vocabulary takes tens of milliseconds.
            tokio::task::spawn_blocking(move || drop(dropped));
        }
    }

    /// The number of descriptions, and an estimate of their memory.
    pub fn usage(&self) -> (usize, usize) {
        let slots = self.slots();
        (slots.values().filter(|slot| slot.cell.initialized()).count(), slots.values().map(Slot::bytes).sum())
    }

    fn slots(&self) -> MutexGuard<'_, HashMap<Hash, Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
