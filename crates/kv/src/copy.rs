//! Copies of rBlocks between a pool and host memory, which may overlap with the device's steps.

use std::ops::Range;
use std::sync::Arc;

use distkv_fabric::Memory;

use super::error::MemoryError;
use super::pool::KvPool;
use super::rblock::{BlockIndex, KvShape};

/// The host side of a copy: layer `l` of block `b` starts at `l · layer_stride + b · block_stride`.
#[derive(Clone)]
pub struct HostBlocks {
    pub memory: Arc<Memory>,
    pub layer_stride: usize,
    pub block_stride: usize,
    /// The layers to copy.
    pub layers: Range<usize>,
}

impl HostBlocks {
    /// The blocks of a pool in host memory.
    pub fn of_pool(pool: &KvPool) -> Self {
        assert!(!pool.is_guest(), "the layers of a guest pool are not equally far apart");
        Self {
            memory: pool.memory().clone(),
            layer_stride: pool.layer_stride(),
            block_stride: pool.shape().layer_bytes(),
            layers: 0..pool.shape().layers as usize,
        }
    }

    /// A staging buffer in which each block is contiguous and starts at a multiple of `block_stride`.
    pub fn contiguous(memory: Arc<Memory>, shape: &KvShape, block_stride: usize) -> Self {
        assert!(block_stride >= shape.block_bytes());
        Self { memory, layer_stride: shape.layer_bytes(), block_stride, layers: 0..shape.layers as usize }
    }

    /// A staging buffer that holds only one layer of each block.
    pub fn of_layer(memory: Arc<Memory>, shape: &KvShape, layer: usize) -> Self {
        assert!(layer < shape.layers as usize);
        Self { memory, layer_stride: 0, block_stride: shape.layer_bytes(), layers: layer..layer + 1 }
    }

    pub fn offset(&self, layer: usize, block: BlockIndex) -> usize {
        layer * self.layer_stride + block as usize * self.block_stride
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    IntoPool,
    OutOfPool,
}

/// Copies between one pool and host memory. Copies are numbered from 1 and finish in order. They are not ordered after
/// the device's steps: the source must be complete, and no running kernel may use the destination. Dropping the
/// copier waits for its copies.
pub trait BlockCopier: Send {
    /// Prepares host memory for fast copies (a GPU pins it) until the copier is dropped. That may take seconds and
    /// stall the device's steps. Other copiers of the device benefit too.
    fn register(&mut self, memory: &Arc<Memory>) -> Result<(), MemoryError> {
        let _ = memory;
        Ok(())
    }

    /// Starts copying `(pool block, host block)` pairs, and returns the copy's number.
    fn start(
        &mut self,
        direction: Direction,
        host: &HostBlocks,
        pairs: &[(BlockIndex, BlockIndex)],
    ) -> Result<u64, MemoryError>;

    fn is_finished(&mut self, copy: u64) -> Result<bool, MemoryError>;

    fn wait(&mut self, copy: u64) -> Result<(), MemoryError>;

    /// Makes each layer of the device's next step wait for that layer of `copy`, so that the step may use the blocks
    /// before the copy has finished. Returns false if the device cannot. Only the engine thread may call this.
    fn overlap_with_next_step(&mut self, copy: u64) -> Result<bool, MemoryError> {
        let _ = copy;
        Ok(false)
    }
}

/// The copier of a pool in host memory. Each copy has finished when `start` returns.
pub(super) struct MemoryCopier {
    pool: KvPool,
    started: u64,
}

impl MemoryCopier {
    pub(super) fn new(pool: KvPool) -> Self {
        Self { pool, started: 0 }
    }
}

impl BlockCopier for MemoryCopier {
    fn start(
        &mut self,
        direction: Direction,
        host: &HostBlocks,
        pairs: &[(BlockIndex, BlockIndex)],
    ) -> Result<u64, MemoryError> {
        let pool = &self.pool;
        let len = self.pool.shape().layer_bytes();
        for &(block, other) in pairs {
            assert!(block < pool.blocks(), "block {block} is outside the pool");
            for layer in host.layers.clone() {
                let in_pool = pool.offset(layer, block);
                let in_host = host.offset(layer, other);
                let copied = match direction {
                    Direction::IntoPool => host.memory.copy_to(in_host, pool.memory(), in_pool, len),
                    Direction::OutOfPool => pool.memory().copy_to(in_pool, &host.memory, in_host, len),
                };
                copied?;
            }
        }
        self.started += 1;
        Ok(self.started)
    }

    fn is_finished(&mut self, _: u64) -> Result<bool, MemoryError> {
        Ok(true)
    }

    fn wait(&mut self, _: u64) -> Result<(), MemoryError> {
        Ok(())
    }
}
