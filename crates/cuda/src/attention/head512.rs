//! Attention for head dimension 512: see `cuda/attention/head512.cu`.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::Result;
use distkv_kv::rblock::KvShape;

use super::kernel_set::kv_suffix;
use crate::api;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};

pub const HEAD_DIM: usize = 512;
/// Threads per thread block.
const THREADS: u32 = 256;
/// Upper bound on the kernels' static shared memory, in bytes.
const STATIC_SHARED: u32 = 2 << 10;
/// Size in bytes of one KV split's partial.
const PARTIAL_BYTES: usize = 4 * 16 * (HEAD_DIM + 2);
/// Maximum KV splits per sequence; a single thread sums over them.
const MAX_SPLITS: usize = 64;

/// The kernels and the split-KV scratch buffer.
pub struct Head512 {
    decode: Kernel,
    prefill: Kernel,
    /// Query rows per prefill thread block, counting each head of a GQA group as a row.
    prefill_rows: usize,
    merge: Kernel,
    /// Split-KV scratch: one partial attention result per thread block.
    parts: GpuMemory,
    /// Maximum thread blocks of a launch that splits the KV.
    blocks: usize,
}

/// Dynamic shared memory for `rows` packed rows: the queries, 32 keys, 32 values, and the attention weights.
const fn shared(rows: usize) -> u32 {
    const PITCH: usize = 2 * HEAD_DIM + 16;
    ((rows + 2 * 32) * PITCH + rows * 80) as u32
}

impl Head512 {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, kv: &KvShape) -> Result<Self> {
        let blocks = 2 * context.properties().multiprocessors as usize;
        let kernel = |name: &str, rows| kernels.typed(&format!("attention_wide_{name}{}", kv_suffix(kv)), shared(rows));
        let fits = shared(64) + STATIC_SHARED <= context.properties().shared_memory;
        let (prefill, prefill_rows) = if fits { ("prefill", 64) } else { ("prefill_m16", 16) };
        Ok(Self {
            decode: kernel("decode", 16)?,
            prefill: kernel(prefill, prefill_rows)?,
            prefill_rows,
            merge: kernels.typed("attention_wide_join", 0)?,
            parts: GpuMemory::new(context, blocks * PARTIAL_BYTES, "attention")?,
            blocks,
        })
    }

    /// Attention for the sequences with few rows, among up to `seqs` sequences.
    pub fn decode(&self, stream: &Stream, seqs: usize, arguments: api::AttentionHead512) -> Result<()> {
        let (kv_heads, seqs) = (arguments.kv_heads, seqs.max(1) as u32);
        let splits = (self.blocks / (kv_heads * seqs) as usize).clamp(1, MAX_SPLITS) as u32;
        let arguments = api::AttentionHead512 { parts: self.parts.address(), shares: splits, ..arguments };
        let grid = Grid { blocks: (splits, kv_heads, seqs), threads: THREADS, cluster: 1 };
        // SAFETY: the caller's buffers hold the step's rows. With several splits the grid has at most `self.blocks`
        // thread blocks, and `parts` holds a partial for each.
        unsafe {
            self.decode.launch(stream, grid, &arguments)?;
            if splits > 1 {
                let grid = Grid { blocks: (kv_heads, seqs, 1), threads: THREADS, cluster: 1 };
                self.merge.launch(stream, grid, &arguments)?;
            }
        }
        Ok(())
    }

    /// Attention for the sequences that [`decode`](Self::decode) skips.
    pub fn prefill(&self, stream: &Stream, rows: usize, seqs: usize, arguments: api::AttentionHead512) -> Result<()> {
        let group = (arguments.heads / arguments.kv_heads) as usize;
        let tiles = (rows * group).div_ceil(self.prefill_rows) + seqs;
        let grid = Grid { blocks: (tiles as u32, arguments.kv_heads, 1), threads: THREADS, cluster: 1 };
        // SAFETY: the caller's buffers hold the step's rows.
        unsafe { self.prefill.launch(stream, grid, &arguments) }
    }
}
