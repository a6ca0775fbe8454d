//! How much of a GPU's memory is for KV, and the pool in it.

use std::sync::Arc;

use super::dequantize_kv::{self, Widened};
use crate::device::cuda::CudaDevice;
use crate::device::cuda::driver::{errors, memory};
use crate::device::cuda::element::Element;
use crate::device::{DeviceError, Result};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{KvDtype, KvShape};

/// Share of the memory that is left, beside the KV pool, for what the driver and
/// the matrix library allocate as they go, and its least.
const RESERVE_SHARE: usize = 200;
const RESERVE_LEAST: usize = 256 << 20;

impl CudaDevice {
    /// Bytes that a KV pool of this element may take: what is free, but for a reserve
    /// of half a percent, and what attention to it will allocate.
    pub fn room(&self, kv: KvDtype) -> Result<usize> {
        let free = self.context.free_memory()?;
        let widened = if Widened::is_needed(self.properties(), kv) { dequantize_kv::ROOM } else { 0 };
        Ok(free.saturating_sub(self.reserve() + widened))
    }

    /// Bytes that a KV pool which takes all that is left leaves: for what the driver
    /// and the matrix library allocate as they go.
    pub fn reserve(&self) -> usize {
        (self.properties().memory / RESERVE_SHARE).max(RESERVE_LEAST)
    }

    /// The refusal of a pool whose `least` bytes are more than the `left` ones.
    pub fn no_pool(&self, left: usize, least: usize) -> DeviceError {
        errors::no_pool(left, self.reserve(), least)
    }

    /// A pool of `blocks` rBlocks in its memory.
    pub fn pool(&self, shape: KvShape, blocks: usize) -> Result<KvPool> {
        Element::of_kv(shape.dtype)?;
        let memory = memory::KvMemory::new(&self.stream, &self.kernels, shape.block_bytes() * blocks)?;
        Ok(KvPool::on_device(shape, Arc::new(memory)))
    }
}
