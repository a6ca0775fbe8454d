//! Sizing and allocation of the KV pool in GPU memory.

use std::sync::Arc;

use distkv_compute::device::{DeviceError, Result};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};

use super::dequantize_kv::{self, DequantizedKv};
use crate::CudaDevice;
use crate::driver::{errors, memory};
use crate::element::Element;

/// The [reserve](memory_reserve) is total memory divided by this, but at least [`MIN_RESERVE`].
const RESERVE_DIVISOR: usize = 200;
const MIN_RESERVE: usize = 256 << 20;

/// The bytes that a GPU with this much memory keeps free for later allocations by the driver and cuBLASLt.
pub fn memory_reserve(total: usize) -> usize {
    (total / RESERVE_DIVISOR).max(MIN_RESERVE)
}

impl CudaDevice {
    /// Bytes available for a KV pool of this dtype: free memory minus the driver's reserve and attention scratch space.
    pub fn available_kv_bytes(&self, kv: KvDtype) -> Result<usize> {
        let free = self.context.free_memory()?;
        let scratch = if DequantizedKv::is_needed(self.kernel_code(), kv) { dequantize_kv::SCRATCH_BYTES } else { 0 };
        Ok(free.saturating_sub(self.memory_reserve() + scratch))
    }

    pub fn memory_reserve(&self) -> usize {
        memory_reserve(self.properties().memory)
    }

    /// The error when only `left` bytes are available and the smallest pool needs `minimum`.
    pub fn pool_too_small(&self, left: usize, minimum: usize) -> DeviceError {
        errors::pool_too_small(left, self.memory_reserve(), minimum)
    }

    /// Allocates a KV pool of `blocks` rBlocks on the GPU.
    pub fn pool(&self, shape: KvShape, blocks: usize) -> Result<KvPool> {
        Element::for_kv(shape.dtype)?;
        let len = shape.block_bytes() * blocks;
        let memory = memory::KvMemory::new(&self.stream, &self.kernels, len, self.overlaps.clone())?;
        Ok(KvPool::on_device(shape, Arc::new(memory)))
    }
}
