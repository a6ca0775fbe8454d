//! Where rBlocks that go to creditors are written from: the pool itself, where
//! transports reach it; else a ring of host memory that each layer of a block is
//! copied to first.

use std::sync::Arc;

use distkv_fabric::{Error, Memory};

use crate::device::LayerCopier;
use crate::kv::pool::KvPool;
use crate::kv::rblock::BlockIndex;

/// Bytes of a ring, about.
const RING: usize = 64 << 20;
/// Layers of blocks that it holds at least.
const LEAST: usize = 16;

/// What is written from. Whoever writes registers [`memory`](Self::memory).
pub(super) struct Source {
    pool: Arc<KvPool>,
    ring: Option<Ring>,
}

struct Ring {
    memory: Arc<Memory>,
    slots: usize,
    /// Slots filled since the last release.
    used: usize,
    /// Offsets in the pool, and here.
    parts: Vec<(usize, usize)>,
}

impl Source {
    /// For rBlocks of `pool`.
    pub fn new(pool: &Arc<KvPool>) -> distkv_fabric::Result<Self> {
        let layer_bytes = pool.shape().layer_bytes();
        let ring = match pool.on_host() {
            Some(_) => None,
            None => {
                let slots = (RING / layer_bytes).max(LEAST);
                let memory = Memory::new(slots * layer_bytes)?;
                pool.reach(&memory)?;
                Some(Ring { memory, slots, used: 0, parts: Vec::new() })
            }
        };
        Ok(Self { pool: pool.clone(), ring })
    }

    /// The memory that is written from.
    pub fn memory(&self) -> &Arc<Memory> {
        match &self.ring {
            Some(ring) => &ring.memory,
            None => self.pool.memory(),
        }
    }

    /// Makes one layer of blocks ready to be written, as many of them as there is room
    /// for, and appends where from. Where that is fewer, what was written has to leave
    /// first, and [`release`](Self::release) to be called. Without a `copier`, this waits for the device.
    pub fn stage(
        &mut self,
        layer: usize,
        blocks: impl Iterator<Item = BlockIndex>,
        places: &mut Vec<u64>,
        copier: Option<&mut (dyn LayerCopier + 'static)>,
    ) -> distkv_fabric::Result<()> {
        let Some(ring) = &mut self.ring else {
            places.extend(blocks.map(|block| self.pool.offset(layer, block) as u64));
            return Ok(());
        };
        let layer_bytes = self.pool.shape().layer_bytes();
        ring.parts.clear();
        for (slot, block) in (ring.used..ring.slots).zip(blocks) {
            ring.parts.push((self.pool.offset(layer, block), slot * layer_bytes));
        }
        match copier {
            Some(copier) => {
                let start = ring.memory.as_ptr() as u64;
                copy_out(&self.pool, copier, ring.parts.iter().map(|&(from, at)| (from, start + at as u64)))?;
            }
            None => self.pool.read_parts(&ring.parts, layer_bytes, &ring.memory)?,
        }
        ring.used += ring.parts.len();
        places.extend(ring.parts.iter().map(|(_, at)| *at as u64));
        Ok(())
    }

    /// Everything that was written has left: its room is free.
    pub fn release(&mut self) {
        if let Some(ring) = &mut self.ring {
            ring.used = 0;
        }
    }
}

/// Like [`KvPool::copy_out`] for layers of rBlocks, but does not wait for the device's kernels.
pub(super) fn copy_out(
    pool: &KvPool,
    copier: &mut dyn LayerCopier,
    parts: impl Iterator<Item = (usize, u64)>,
) -> distkv_fabric::Result<()> {
    let start = pool.device_address().ok_or_else(|| Error::Device("the KV pool is not on a device".into()))?;
    let mut parts = parts.map(|(offset, to)| (to, start + offset as u64));
    copier.copy(&mut parts, pool.shape().layer_bytes()).map_err(|error| Error::Device(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::kv::pool::DeviceMemory;
    use crate::kv::rblock::{KvDtype, KvShape};

    struct Elsewhere(Mutex<Vec<u8>>);

    impl DeviceMemory for Elsewhere {
        fn address(&self) -> u64 {
            64
        }

        fn len(&self) -> usize {
            self.0.lock().unwrap().len()
        }

        fn read(&self, offset: usize, to: &mut [u8]) -> Result<(), String> {
            to.copy_from_slice(&self.0.lock().unwrap()[offset..offset + to.len()]);
            Ok(())
        }

        fn write(&self, offset: usize, from: &[u8]) -> Result<(), String> {
            self.0.lock().unwrap()[offset..offset + from.len()].copy_from_slice(from);
            Ok(())
        }
    }

    #[test]
    fn a_ring_holds_what_was_staged_until_it_is_released() {
        let shape = KvShape { layers: 2, kv_heads: 1, head_dim: 1 << 16, block_tokens: 16, dtype: KvDtype::F32 };
        let bytes = (0..3 * shape.block_bytes()).map(|i| (i / shape.layer_bytes()) as u8 + 1).collect();
        let pool = Arc::new(KvPool::on_device(shape, Arc::new(Elsewhere(Mutex::new(bytes)))));
        assert_eq!(pool.blocks(), 3);
        let mut source = Source::new(&pool).unwrap();
        let mut staged = Vec::new();
        for layer in 0..2 {
            source.stage(layer, (0..LEAST as u32 / 2).map(|i| i % 3), &mut staged, None).unwrap();
        }
        assert_eq!(staged.len(), LEAST);
        source.stage(0, [0].into_iter(), &mut staged, None).unwrap();
        assert_eq!(staged.len(), LEAST, "full");
        for (i, at) in staged.drain(..).enumerate() {
            let (layer, block) = (i / (LEAST / 2), i % (LEAST / 2) % 3);
            let mut byte = [0];
            source.memory().read(at as usize, &mut byte).unwrap();
            assert_eq!(byte[0] as usize, layer * 3 + block + 1, "layer {layer} of block {block}");
        }
        source.release();
        source.stage(1, [2].into_iter(), &mut staged, None).unwrap();
        assert_eq!(staged, [0]);
    }
}
