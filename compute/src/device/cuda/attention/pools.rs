//! Sizing and allocation of the KV pool in GPU memory.

use std::sync::Arc;

use super::dequantize_kv::{self, Widened};
use crate::device::cuda::CudaDevice;
use crate::device::cuda::driver::{errors, memory};
use crate::device::cuda::element::Element;
use crate::device::{DeviceError, Result};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{KvDtype, KvShape};

/// The [reserve](CudaDevice::memory_reserve) is total memory divided by this, but at least [`MIN_RESERVE`].
const RESERVE_SHARE: usize = 200;
const RESERVE_LEAST: usize = 256 << 20;

impl CudaDevice {
    /// Bytes available for a KV pool of this dtype: free memory minus the reserve and attention's scratch space.
    pub fn room(&self, kv: KvDtype) -> Result<usize> {
        let free = self.context.free_memory()?;
        let widened = if Widened::is_needed(self.properties(), kv) { dequantize_kv::ROOM } else { 0 };
        Ok(free.saturating_sub(self.reserve() + widened))
    }

    /// Bytes kept free for later allocations by the driver and cuBLASLt.
    pub fn reserve(&self) -> usize {
        (self.properties().memory / RESERVE_SHARE).max(RESERVE_LEAST)
    }

    /// The error when only `left` bytes are available and the smallest pool needs `minimum`.
    pub fn no_pool(&self, left: usize, least: usize) -> DeviceError {
        errors::no_pool(left, self.reserve(), least)
    }

    /// Allocates a KV pool of `blocks` rBlocks on the GPU.
    pub fn pool(&self, shape: KvShape, blocks: usize) -> Result<KvPool> {
        Element::of_kv(shape.dtype)?;
        let memory = memory::KvMemory::new(&self.stream, &self.kernels, shape.block_bytes() * blocks)?;
        Ok(KvPool::on_device(shape, Arc::new(memory)))
    }
}
