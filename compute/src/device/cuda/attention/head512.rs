//! Attention of heads of 512 elements: see `cuda/attention/head512.cu`.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::kernel_set::of_pool;
use crate::device::Result;
use crate::device::cuda::api;
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::GpuMemory;
use crate::device::cuda::driver::{Context, Stream};
use crate::kv::rblock::KvShape;

/// The width that it is for.
pub const HEAD_DIM: usize = 512;
/// Threads of a block.
const THREADS: u32 = 256;
/// Packed rows of a block that prefills.
const ROWS: usize = 64;
/// Bytes of a share's part.
const PART: usize = 4 * 16 * (HEAD_DIM + 2);
/// Shares of a sequence's keys, most: one thread adds them all up.
const MOST_SHARES: usize = 64;

/// The kernels, and room for parts.
pub struct Wide {
    decode: Kernel,
    prefill: Kernel,
    join: Kernel,
    /// Of all blocks that there may be at once.
    parts: GpuMemory,
    /// Blocks of a launch that has several shares, most.
    blocks: usize,
}

/// Dynamic shared memory of a block with so many packed rows: queries, 32 keys, as many
/// values, and their weights.
const fn shared(rows: usize) -> u32 {
    const PITCH: usize = 2 * HEAD_DIM + 16;
    ((rows + 2 * 32) * PITCH + rows * 80) as u32
}

impl Wide {
    /// For pools of this shape.
    pub fn new(context: &Arc<Context>, kernels: &Kernels, kv: &KvShape) -> Result<Self> {
        let blocks = 2 * context.properties().multiprocessors as usize;
        let kernel = |name: &str, rows| kernels.typed(&format!("attention_wide_{name}{}", of_pool(kv)), shared(rows));
        Ok(Self {
            decode: kernel("decode", 16)?,
            prefill: kernel("prefill", ROWS)?,
            join: kernels.typed("attention_wide_join", 0)?,
            parts: GpuMemory::new(context, blocks * PART, "attention")?,
            blocks,
        })
    }

    /// Those of up to `seqs` sequences that have few rows.
    pub fn decode(&self, stream: &Stream, seqs: usize, arguments: api::AttentionWide) -> Result<()> {
        let (kv_heads, seqs) = (arguments.kv_heads, seqs.max(1) as u32);
        let shares = (self.blocks / (kv_heads * seqs) as usize).clamp(1, MOST_SHARES) as u32;
        let arguments = api::AttentionWide { parts: self.parts.address(), shares, ..arguments };
        let grid = Grid { blocks: (shares, kv_heads, seqs), threads: THREADS, cluster: 1 };
        // SAFETY: the caller's buffers hold the step's rows; there is room for the parts of
        // as many blocks as there are where a sequence has several.
        unsafe {
            self.decode.launch(stream, grid, &arguments)?;
            if shares > 1 {
                let grid = Grid { blocks: (kv_heads, seqs, 1), threads: THREADS, cluster: 1 };
                self.join.launch(stream, grid, &arguments)?;
            }
        }
        Ok(())
    }

    /// The others.
    pub fn prefill(&self, stream: &Stream, rows: usize, seqs: usize, arguments: api::AttentionWide) -> Result<()> {
        let group = (arguments.heads / arguments.kv_heads) as usize;
        let tiles = (rows * group).div_ceil(ROWS) + seqs;
        let grid = Grid { blocks: (tiles as u32, arguments.kv_heads, 1), threads: THREADS, cluster: 1 };
        // SAFETY: as above.
        unsafe { self.prefill.launch(stream, grid, &arguments) }
    }
}
