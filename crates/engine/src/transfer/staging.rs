//! The memory of the staging ring for transfers between nodes. All network adapters share it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use distkv_cluster::transfer::Slot;
use distkv_fabric::Memory;
use distkv_kv::copy::{BlockCopier, HostBlocks};
use distkv_kv::error::MemoryError;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;

use super::lock;
use super::wire::CHUNK_BYTES;

/// Each slot is an allocation of its own, so that a peer's key opens only the slot that it is to write.
#[derive(Default)]
pub(super) struct Staging {
    slots: Mutex<BTreeMap<Slot, Arc<Memory>>>,
    /// Keeps the slots that were allocated at startup pinned.
    pinner: Mutex<Option<Box<dyn BlockCopier>>>,
}

impl Staging {
    /// If `main` is on a GPU, allocates and pins all `slots` now: pinning stalls the launches of all threads, and may
    /// wait for a stream that in turn waits for a peer. Other nodes allocate a slot when it is first used.
    pub fn new(main: Option<&KvPool>, slots: impl Iterator<Item = Slot>) -> Self {
        let mut slots = slots.peekable();
        let Some(pool) = main.filter(|pool| pool.on_host().is_none() && slots.peek().is_some()) else {
            return Self::default();
        };
        let pin = || -> Result<Self, MemoryError> {
            let staging = Self::default();
            let mut pinner = pool.copier()?;
            for slot in slots {
                pinner.register(&staging.memory(slot, pool.shape())?)?;
            }
            Ok(Self { pinner: Mutex::new(Some(pinner)), ..staging })
        };
        pin().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot pin staging buffers; copies of cached blocks to and from peers will be slow");
            Self::default()
        })
    }

    /// The memory of a slot, large enough for a chunk of blocks of `shape`.
    pub fn memory(&self, slot: Slot, shape: &KvShape) -> distkv_fabric::Result<Arc<Memory>> {
        let mut slots = lock(&self.slots);
        let bytes = CHUNK_BYTES.max(shape.block_bytes());
        if slots.get(&slot).is_none_or(|memory| memory.len() < bytes) {
            slots.insert(slot, Memory::new(bytes)?);
        }
        Ok(slots[&slot].clone())
    }

    /// A slot as one side of a copy of whole blocks, or of one `layer` of each.
    pub fn blocks(&self, slot: Slot, shape: &KvShape, layer: Option<u32>) -> distkv_fabric::Result<HostBlocks> {
        let memory = self.memory(slot, shape)?;
        Ok(match layer {
            Some(layer) => HostBlocks::of_layer(memory, shape, layer as usize),
            None => HostBlocks::contiguous(memory, shape, shape.block_bytes()),
        })
    }

    pub fn is_pinned(&self) -> bool {
        lock(&self.pinner).is_some()
    }

    /// True unless `memory` has been discarded or replaced.
    pub fn holds(&self, slot: Slot, memory: &Arc<Memory>) -> bool {
        lock(&self.slots).get(&slot).is_some_and(|current| Arc::ptr_eq(current, memory))
    }

    /// Abandons the memory of a slot. Its replacement is not pinned.
    pub fn discard(&self, slot: Slot) {
        lock(&self.slots).remove(&slot);
    }
}
