//! Tile shapes of the attention kernels. They must match the CUDA sources.

use distkv_kv::plan::TileShape;
use distkv_kv::rblock::{KvDtype, KvShape};

use crate::api;

/// Maximum KV rows per TMA copy, and pipeline stages per thread block. Raising either is slower on an H200.
const MAX_BOX_ROWS: u32 = 64;
const MAX_SLOTS: u32 = 5;

/// The decode kernel's unit of work: see `cuda/attention/decode.cuh`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodeUnit {
    /// KV rows per work unit.
    pub rows: u32,
    /// KV rows per copy (TMA box).
    pub box_rows: u32,
    /// KV heads that one TMA copy spans.
    pub heads_per_box: u32,
}

impl DecodeUnit {
    pub fn new(kv: &KvShape) -> Self {
        let rows = if kv.head_dim <= 128 { 128 } else { 64 };
        let tokens = kv.block_tokens;
        if MAX_BOX_ROWS.is_multiple_of(tokens) {
            let fits = |heads: &u32| kv.kv_heads.is_multiple_of(*heads) && *heads <= MAX_BOX_ROWS / tokens;
            let heads_per_box = [8, 4, 2, 1].into_iter().find(fits).unwrap_or(1);
            return Self { rows, box_rows: heads_per_box * tokens, heads_per_box };
        }
        let fits = |box_rows: &u32| tokens.is_multiple_of(*box_rows);
        Self { rows, box_rows: [MAX_BOX_ROWS, 32, 16].into_iter().find(fits).unwrap_or(16), heads_per_box: 1 }
    }

    /// Threads per thread block: the consumer warps and one producer warp.
    pub const fn threads(self) -> u32 {
        2 * self.rows + 32
    }

    /// Bytes of shared memory for `slots` pipeline stages.
    pub const fn shared(self, slots: u32, head_dim: u32, element: u32) -> u32 {
        let warps = self.rows / 16;
        slots * self.rows * head_dim * element + warps * 8 * (head_dim + 4) * 4 + warps * 64 + 256 + 16 * warps * 8
    }

    /// The most pipeline stages that fit in `available` bytes, for KV elements of `element` bytes.
    pub fn slots(self, head_dim: u32, element: u32, available: u32) -> Option<u32> {
        let max_slots = MAX_SLOTS * 2 / element;
        (2..=max_slots.min(api::DECODE_SLOTS)).rev().find(|&slots| self.shared(slots, head_dim, element) <= available)
    }
}

/// A tile of Hopper's prefill kernel; mirrors `Shape` in `cuda/attention/prefill_producer.cuh`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefillTile {
    /// Query rows, with the heads of a GQA group packed as rows.
    pub rows: u32,
    /// Query tiles in flight.
    pub queries: u32,
    /// Keys (and values) per KV tile.
    pub keys: u32,
    /// KV tiles in flight.
    pub stages: u32,
    /// Threads per thread block.
    pub threads: u32,
}

impl PrefillTile {
    pub const fn new(head_dim: usize) -> Self {
        match head_dim {
            64 => Self { rows: 192, queries: 2, keys: 96, stages: 4, threads: 512 },
            256 => Self { rows: 128, queries: 1, keys: 64, stages: 2, threads: 384 },
            _ => Self { rows: 128, queries: 1, keys: 128, stages: 2, threads: 384 },
        }
    }

    /// Bytes of shared memory, including padding to align the first tile to 1024.
    pub const fn shared(self, head_dim: u32) -> u32 {
        head_dim.div_ceil(64) * 128 * (self.queries * self.rows + 2 * self.stages * self.keys) + 1024
    }
}

pub const AMPERE_PREFILL_THREADS: u32 = 128;
pub const AMPERE_PREFILL_PAIRS: u32 = 64;

/// The tile of the prefill kernel of other GPUs, and its bytes of shared memory; mirrors `Shape` in
/// `cuda/attention/prefill.cu`.
pub fn ampere_prefill(kv: &KvShape) -> (TileShape, u32) {
    let keys = match (kv.head_dim, kv.dtype) {
        (..=128, _) => 64,
        (_, KvDtype::Fp8) => 32,
        _ => 16,
    };
    let tile = TileShape { pairs: AMPERE_PREFILL_PAIRS, keys };
    let pitch = ((kv.head_dim * kv.dtype.size() as u32 / 16) | 1) * 16;
    (tile, tile.pairs * (kv.head_dim + 8) * 2 + 4 * keys * pitch)
}
