//! The pool: one tier of an instance's KV memory, divided into physical rBlocks.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distkv_fabric::GpuRange;
use distkv_fabric::Memory;

use super::cache::PrefixCache;
use super::copy::{BlockCopier, MemoryCopier};
use super::error::MemoryError;
use super::rblock::{BlockIndex, KvShape};
use super::table::RBlockTable;

/// KV memory of an accelerator, which the host can only access by copying. These copies are ordered after all work
/// enqueued on the device so far, and have finished when the call returns.
pub trait DeviceMemory: Send + Sync {
    /// Base address on the device.
    fn address(&self) -> u64;
    /// Size in bytes.
    fn len(&self) -> usize;
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// The memory as a range that a NIC can register for GPUDirect RDMA, if that is possible.
    fn for_nic(&self) -> Option<Arc<dyn GpuRange>> {
        None
    }
    /// Waits until all enqueued writes are visible to NICs.
    fn settle(&self) -> Result<(), MemoryError> {
        Ok(())
    }
    /// Copies from `offset` to the host.
    fn read(&self, offset: usize, to: &mut [u8]) -> Result<(), MemoryError>;
    /// Copies parts of `len` bytes each, given by their offsets here and in `to`.
    fn read_parts(&self, parts: &[(usize, usize)], len: usize, to: &Memory) -> Result<(), MemoryError> {
        let mut bytes = vec![0; len];
        parts.iter().try_for_each(|(from, at)| {
            self.read(*from, &mut bytes)?;
            Ok(to.write(*at, &bytes)?)
        })
    }
    /// Copies parts of `len` bytes each from their offsets here to peer-mapped device addresses.
    fn copy_out(&self, parts: &[(usize, u64)], len: usize) -> Result<(), MemoryError> {
        let _ = (parts, len);
        Err(MemoryError::Unsupported("this device has no peer access"))
    }
    /// Pins host memory that is often copied to or from, until this memory is dropped. That stalls the device's steps
    /// for a moment. Large memory is pinned in the background, and copies are slower until then.
    fn pin(&self, memory: &Arc<Memory>) -> Result<(), MemoryError> {
        let _ = memory;
        Ok(())
    }
    /// See [`KvPool::copier`]. `pool` is in this memory.
    fn copier(self: Arc<Self>, pool: &KvPool) -> Result<Box<dyn BlockCopier>, MemoryError> {
        let _ = pool;
        Err(MemoryError::Unsupported("this device cannot copy rBlocks in the background"))
    }
    /// Copies to `offset` from the host.
    fn write(&self, offset: usize, from: &[u8]) -> Result<(), MemoryError>;
}

#[derive(Clone)]
enum Store {
    Host(Arc<Memory>),
    Device(Arc<dyn DeviceMemory>),
}

/// A pool's bytes, their shape, the state of each block, and the prefix cache over them.
pub struct KvPool {
    shape: KvShape,
    blocks: u32,
    store: Store,
    /// The byte offset of each layer of a [guest pool](super::slabs). The layers of any other pool follow each other.
    starts: Option<Arc<[usize]>>,
    table: Arc<RBlockTable>,
    cache: Arc<Mutex<PrefixCache>>,
    lent: Arc<AtomicU32>,
}

impl KvPool {
    /// Allocates `blocks` rBlocks of `shape`, all free.
    pub fn new(shape: KvShape, blocks: u32) -> distkv_fabric::Result<Self> {
        Ok(Self::within(shape, blocks, Memory::new(shape.block_bytes() * blocks as usize)?))
    }

    /// `blocks` rBlocks of `shape` in existing memory, all free.
    ///
    /// # Panics
    ///
    /// If the memory is too small.
    pub fn within(shape: KvShape, blocks: u32, memory: Arc<Memory>) -> Self {
        assert!(shape.block_bytes() * blocks as usize <= memory.len(), "a pool larger than its memory");
        Self::with_store(shape, blocks, Store::Host(memory))
    }

    /// As many rBlocks of `shape` as `memory` holds, all free.
    pub fn on_device(shape: KvShape, memory: Arc<dyn DeviceMemory>) -> Self {
        let blocks = u32::try_from(memory.len() / shape.block_bytes()).unwrap_or(u32::MAX);
        Self::with_store(shape, blocks, Store::Device(memory))
    }

    fn with_store(shape: KvShape, blocks: u32, store: Store) -> Self {
        let table = Arc::new(RBlockTable::new(blocks));
        let cache = Arc::new(Mutex::new(PrefixCache::new(table.clone())));
        Self { shape, blocks, store, starts: None, table, cache, lent: Arc::default() }
    }

    /// Another pool in the same memory, whose layers begin at the byte offsets `starts`.
    pub(super) fn guest(&self, shape: KvShape, blocks: u32, starts: Arc<[usize]>) -> Self {
        Self { starts: Some(starts), ..Self::with_store(shape, blocks, self.store.clone()) }
    }

    /// True for a [guest pool](super::slabs), whose memory also holds the KV of other shapes.
    pub fn is_guest(&self) -> bool {
        self.starts.is_some()
    }

    /// A view of the same blocks, with the same table and prefix cache, whose contents have `shape` and are in `memory`.
    /// It stands for the pools of all ranks of an instance.
    pub fn instance_view(&self, shape: KvShape, memory: Arc<dyn DeviceMemory>) -> Self {
        self.view(shape, Store::Device(memory))
    }

    /// A view of the same bytes, for kernels that read them as `shape`.
    ///
    /// # Panics
    ///
    /// If `shape` differs in the number or size of its layers.
    pub fn reshaped(&self, shape: KvShape) -> Self {
        assert!(shape.layers == self.shape.layers && shape.layer_bytes() == self.shape.layer_bytes());
        self.view(shape, self.store.clone())
    }

    /// A view of a sparse model's pool in which every token is a block of its own; such a model stores a token's heads
    /// together. Only kernels may use it, because the table is the same. `None` if there are too many tokens to number.
    pub fn by_token(&self) -> Option<Self> {
        let blocks = self.blocks.checked_mul(self.shape.block_tokens)?;
        Some(Self { blocks, ..self.view(KvShape { block_tokens: 1, ..self.shape }, self.store.clone()) })
    }

    /// True for a view [by tokens](Self::by_token), whose steps have selected keys and not prefixes.
    pub fn is_by_token(&self) -> bool {
        self.shape.block_tokens == 1
    }

    /// Copies one layer of `blocks` of a pool in host memory, one after another, to offset `at` of `to`.
    pub fn gather(
        &self,
        layer: usize,
        blocks: impl Iterator<Item = BlockIndex>,
        to: &Memory,
        at: usize,
    ) -> distkv_fabric::Result<()> {
        let mut bytes = vec![0; self.shape.layer_bytes()];
        blocks.enumerate().try_for_each(|(index, block)| {
            self.memory().read(self.offset(layer, block), &mut bytes)?;
            to.write(at + index * bytes.len(), &bytes)
        })
    }

    fn view(&self, shape: KvShape, store: Store) -> Self {
        let table = self.table.clone();
        let cache = self.cache.clone();
        let lent = self.lent.clone();
        Self { shape, blocks: self.blocks, store, starts: self.starts.clone(), table, cache, lent }
    }

    /// Locks the pool's prefix cache, through which blocks are allocated and released. Never hold the locks of two
    /// pools at once.
    pub fn cache(&self) -> MutexGuard<'_, PrefixCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks that are free or can be evicted.
    pub fn obtainable(&self) -> usize {
        let counts = self.table.counts();
        (counts.free + counts.cached) as usize
    }

    /// Blocks that are reserved for or pinned by debtors, as last reported by the rManager.
    pub fn lent(&self) -> u32 {
        self.lent.load(Ordering::Relaxed)
    }

    pub fn set_lent(&self, blocks: u32) {
        self.lent.store(blocks, Ordering::Relaxed);
    }

    /// Creates a copier between this pool and host memory, for use by one thread.
    pub fn copier(&self) -> Result<Box<dyn BlockCopier>, MemoryError> {
        match &self.store {
            Store::Host(_) => Ok(Box::new(MemoryCopier::new(self.view(self.shape, self.store.clone())))),
            Store::Device(memory) => memory.clone().copier(self),
        }
    }

    pub fn shape(&self) -> &KvShape {
        &self.shape
    }

    pub fn blocks(&self) -> u32 {
        self.blocks
    }

    pub fn table(&self) -> &RBlockTable {
        &self.table
    }

    /// The memory of a pool in host memory, to register with a transport and to
    /// compute on: `[layers, blocks, 2, kv_heads, block_tokens, head_dim]`.
    ///
    /// # Panics
    ///
    /// If the pool is on a device; see [`on_host`](Self::on_host).
    pub fn memory(&self) -> &Arc<Memory> {
        self.on_host().expect("the pool is in host memory")
    }

    /// The memory, if the pool is in host memory.
    pub fn on_host(&self) -> Option<&Arc<Memory>> {
        match &self.store {
            Store::Host(memory) => Some(memory),
            Store::Device(_) => None,
        }
    }

    /// The pool's base address, if it is on a device. The layout is the same as on the host.
    pub fn device_address(&self) -> Option<u64> {
        self.on_accelerator().map(|memory| memory.address())
    }

    /// The memory, if the pool is on a device.
    pub fn on_accelerator(&self) -> Option<&Arc<dyn DeviceMemory>> {
        match &self.store {
            Store::Host(_) => None,
            Store::Device(memory) => Some(memory),
        }
    }

    /// See [`DeviceMemory::settle`].
    pub fn settle(&self) -> distkv_fabric::Result<()> {
        match &self.store {
            Store::Host(_) => Ok(()),
            Store::Device(memory) => memory.settle().map_err(Into::into),
        }
    }

    /// Writes `bytes` at `offset` of the pool, on the host or a device.
    pub fn write(&self, offset: usize, bytes: &[u8]) -> distkv_fabric::Result<()> {
        match &self.store {
            Store::Host(memory) => memory.write(offset, bytes),
            Store::Device(memory) => memory.write(offset, bytes).map_err(Into::into),
        }
    }

    /// Copies parts of `len` bytes of a pool on a device, given by their offsets here and
    /// in `to`.
    pub fn read_parts(&self, parts: &[(usize, usize)], len: usize, to: &Memory) -> distkv_fabric::Result<()> {
        match &self.store {
            Store::Host(memory) => parts.iter().try_for_each(|(from, at)| memory.copy_to(*from, to, *at, len)),
            Store::Device(memory) => memory.read_parts(parts, len, to).map_err(Into::into),
        }
    }

    /// See [`DeviceMemory::copy_out`].
    pub fn copy_out(&self, parts: &[(usize, u64)], len: usize) -> distkv_fabric::Result<()> {
        match &self.store {
            _ if parts.is_empty() => Ok(()),
            Store::Host(_) => {
                Err(distkv_fabric::Error::Device("a pool in host memory cannot copy to a device address".into()))
            }
            Store::Device(memory) => memory.copy_out(parts, len).map_err(Into::into),
        }
    }

    /// See [`DeviceMemory::pin`].
    pub fn pin(&self, memory: &Arc<Memory>) -> distkv_fabric::Result<()> {
        match &self.store {
            Store::Host(_) => Ok(()),
            Store::Device(device) => device.pin(memory).map_err(Into::into),
        }
    }

    /// Copies one layer of a block to `at` of `to`.
    pub fn copy_layer_to(&self, layer: usize, block: BlockIndex, to: &Memory, at: usize) -> distkv_fabric::Result<()> {
        let offset = self.offset(layer, block);
        let len = self.shape.layer_bytes();
        match &self.store {
            Store::Host(memory) => memory.copy_to(offset, to, at, len),
            Store::Device(memory) => {
                let mut bytes = vec![0; len];
                memory.read(offset, &mut bytes)?;
                to.write(at, &bytes)
            }
        }
    }

    /// Copies one layer of a block from `at` of `from`.
    pub fn copy_layer_from(
        &self,
        layer: usize,
        block: BlockIndex,
        from: &Memory,
        at: usize,
    ) -> distkv_fabric::Result<()> {
        let offset = self.offset(layer, block);
        let len = self.shape.layer_bytes();
        match &self.store {
            Store::Host(memory) => from.copy_to(at, memory, offset, len),
            Store::Device(memory) => {
                let mut bytes = vec![0; len];
                from.read(at, &mut bytes)?;
                memory.write(offset, &bytes).map_err(Into::into)
            }
        }
    }

    /// Overwrites blocks of a pool in host memory with zeros.
    pub fn erase(&self, blocks: std::ops::Range<BlockIndex>) {
        let zeros = vec![0; self.shape.layer_bytes()];
        for (layer, block) in
            (0..self.shape.layers as usize).flat_map(|layer| blocks.clone().map(move |it| (layer, it)))
        {
            self.memory().write(self.offset(layer, block), &zeros).expect("the block is in the pool");
        }
    }

    /// The byte offset of each layer's first block.
    pub fn layer_starts(&self) -> Vec<usize> {
        (0..self.shape.layers as usize).map(|layer| self.layer_start(layer)).collect()
    }

    pub fn layer_start(&self, layer: usize) -> usize {
        self.starts.as_ref().map_or_else(|| layer * self.layer_stride(), |starts| starts[layer])
    }

    /// Bytes of one layer of all blocks. Except in a guest pool, that is the distance between layers.
    pub fn layer_stride(&self) -> usize {
        self.shape.layer_bytes() * self.blocks as usize
    }

    /// Byte offset of one layer of a block; its K heads come first, then its V
    /// heads.
    pub fn offset(&self, layer: usize, block: BlockIndex) -> usize {
        debug_assert!(block < self.blocks && layer < self.shape.layers as usize);
        self.layer_start(layer) + block as usize * self.shape.layer_bytes()
    }
}
