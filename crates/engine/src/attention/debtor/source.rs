//! The host memory from which a transport reads the KV that goes to creditors: the pool itself or, for a pool on a GPU,
//! a pinned buffer into which each layer of a block is copied first.

use std::sync::Arc;

use distkv_compute::device::LayerCopier;
use distkv_fabric::{Error, Memory};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::BlockIndex;

/// The size of the buffer, unless that would be fewer than [`MIN_SLOTS`].
const BUFFER_BYTES: usize = 64 << 20;
/// Each slot holds one layer of one block.
const MIN_SLOTS: usize = 16;

pub(super) struct WriteSource {
    pool: Arc<KvPool>,
    /// `None` for a pool in host memory.
    buffer: Option<Arc<Memory>>,
    /// The slots that have been filled since the last release.
    used: usize,
}

impl WriteSource {
    pub fn new(pool: &Arc<KvPool>) -> distkv_fabric::Result<Self> {
        let bytes = BUFFER_BYTES.max(MIN_SLOTS * pool.shape().layer_bytes());
        let buffer = pool.on_accelerator().map(|_| Memory::new(bytes)).transpose()?;
        buffer.iter().try_for_each(|buffer| pool.pin(buffer))?;
        Ok(Self { pool: pool.clone(), buffer, used: 0 })
    }

    /// The memory to register with the transports.
    pub fn memory(&self) -> &Arc<Memory> {
        self.buffer.as_ref().unwrap_or_else(|| self.pool.memory())
    }

    /// Makes one layer of `blocks` readable, and returns their offsets in [`memory`](Self::memory). If the buffer fills
    /// up, the result has only the leading blocks; wait for their writes, and call [`release`](Self::release). Without
    /// a `copier`, the copies wait for the GPU's kernels.
    pub fn stage(
        &mut self,
        layer: usize,
        blocks: impl Iterator<Item = BlockIndex>,
        copier: Option<&mut (dyn LayerCopier + 'static)>,
    ) -> distkv_fabric::Result<Vec<u64>> {
        let in_pool = blocks.map(|block| self.pool.offset(layer, block));
        let len = self.pool.shape().layer_bytes();
        let Some(buffer) = &self.buffer else { return Ok(in_pool.map(|offset| offset as u64).collect()) };
        let parts: Vec<_> = in_pool.zip((self.used..buffer.len() / len).map(|slot| slot * len)).collect();
        match copier {
            Some(copier) => {
                let start = buffer.as_ptr() as u64;
                copy_out(&self.pool, copier, parts.iter().map(|&(from, to)| (from, start + to as u64)))?;
            }
            None => self.pool.read_parts(&parts, len, buffer)?,
        }
        self.used += parts.len();
        Ok(parts.iter().map(|&(_, to)| to as u64).collect())
    }

    /// Frees all slots. The transports must have finished reading them.
    pub fn release(&mut self) {
        self.used = 0;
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

    use distkv_kv::error::MemoryError;
    use distkv_kv::pool::DeviceMemory;
    use distkv_kv::rblock::{KvDtype, KvShape};

    use super::*;

    struct MockGpu(Mutex<Vec<u8>>);

    impl DeviceMemory for MockGpu {
        fn address(&self) -> u64 {
            64
        }

        fn len(&self) -> usize {
            self.0.lock().unwrap().len()
        }

        fn read(&self, offset: usize, to: &mut [u8]) -> Result<(), MemoryError> {
            to.copy_from_slice(&self.0.lock().unwrap()[offset..offset + to.len()]);
            Ok(())
        }

        fn write(&self, offset: usize, from: &[u8]) -> Result<(), MemoryError> {
            self.0.lock().unwrap()[offset..offset + from.len()].copy_from_slice(from);
            Ok(())
        }
    }

    #[test]
    fn the_buffer_holds_what_was_staged_until_it_is_released() {
        let shape = KvShape { layers: 2, kv_heads: 1, head_dim: 1 << 16, block_tokens: 16, dtype: KvDtype::F32 };
        let bytes = (0..3 * shape.block_bytes()).map(|i| (i / shape.layer_bytes()) as u8 + 1).collect();
        let pool = Arc::new(KvPool::on_device(shape, Arc::new(MockGpu(Mutex::new(bytes)))));
        assert_eq!(pool.blocks(), 3);
        let mut source = WriteSource::new(&pool).unwrap();
        let mut staged = Vec::new();
        for layer in 0..2 {
            staged.extend(source.stage(layer, (0..MIN_SLOTS as u32 / 2).map(|i| i % 3), None).unwrap());
        }
        assert_eq!(staged.len(), MIN_SLOTS);
        assert!(source.stage(0, [0].into_iter(), None).unwrap().is_empty(), "the buffer is full");
        for (i, at) in staged.drain(..).enumerate() {
            let layer = i / (MIN_SLOTS / 2);
            let block = i % (MIN_SLOTS / 2) % 3;
            let mut byte = [0];
            source.memory().read(at as usize, &mut byte).unwrap();
            assert_eq!(byte[0] as usize, layer * 3 + block + 1, "layer {layer} of block {block}");
        }
        source.release();
        assert_eq!(source.stage(1, [2].into_iter(), None).unwrap(), [0]);
    }
}
