//! A view of one layer of the KV cache for the attention kernels, and loads that upcast KV to f32.
#![allow(unsafe_code)]

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun};

use super::simd::Simd;
use crate::device::AttentionShape;
use crate::e4m3;

/// Address and layout of one layer's keys and values.
#[derive(Clone, Copy)]
pub(super) struct KvView {
    base: *const u8,
    /// Bytes per KV block in this layer.
    pub block_bytes: usize,
    /// Bytes of one head's K (or V) in a block.
    pub head_bytes: usize,
    pub kv_heads: usize,
    pub head_dim: usize,
    /// See [`AttentionShape::latent`].
    pub latent: Option<usize>,
    pub block_tokens: usize,
    pub dtype: KvDtype,
    blocks: u32,
}

// SAFETY: the view only reads. The KV pool keeps the memory alive, and the rBlock table excludes concurrent writes.
unsafe impl Send for KvView {}
// SAFETY: as above.
unsafe impl Sync for KvView {}

impl KvView {
    pub fn new(pool: &KvPool, layer: usize, heads: &AttentionShape) -> Self {
        let (shape, _) = pool
            .shape()
            .with_heads(heads.kv_heads, heads.stored_head_dim())
            .expect("the KV pool fits the attention heads of the layer");
        let (layer, part) = pool.shape().locate(heads, layer).expect("the KV pool has the layer");
        Self {
            base: pool.memory().as_ptr().wrapping_add(pool.layer_start(layer) + part),
            block_bytes: pool.shape().layer_bytes(),
            head_bytes: shape.head_bytes(),
            kv_heads: shape.kv_heads as usize,
            head_dim: heads.head_dim,
            latent: heads.latent,
            block_tokens: shape.block_tokens as usize,
            dtype: shape.dtype,
            blocks: pool.blocks(),
        }
    }

    /// Whether a KV run is within the bounds of the KV pool.
    pub fn contains(&self, run: &KvRun) -> bool {
        run.block < self.blocks && run.tokens as usize <= self.block_tokens
    }

    /// Start of a KV block, which stores its K heads, then its V heads.
    pub fn block(&self, run: &KvRun) -> *const u8 {
        self.base.wrapping_add(run.block as usize * self.block_bytes)
    }

    /// Bytes of one token's K (or V) for one head.
    pub fn row_bytes(&self) -> usize {
        self.head_dim * self.dtype.size()
    }
}

/// Loads and upcasts `LANES` elements of a row, starting at element `i`.
///
/// # Safety
/// As for [`Simd`]; the elements must be readable.
#[inline(always)]
pub(super) unsafe fn load<S: Simd>(row: *const u8, i: usize, dtype: KvDtype) -> S::F {
    // SAFETY: guaranteed by the caller.
    unsafe {
        match dtype {
            KvDtype::Bf16 => S::load_bf16(row.cast::<u16>().wrapping_add(i)),
            KvDtype::F16 => S::load_f16(row.cast::<u16>().wrapping_add(i)),
            KvDtype::F32 => S::load(row.cast::<f32>().wrapping_add(i)),
            KvDtype::Fp8 => S::load_e4m3(row.wrapping_add(i)),
        }
    }
}

/// Upcasts one row to f32, zero-padded to a multiple of `LANES`, and prefetches the row at `ahead`. Consecutive output
/// vectors are `step` elements apart.
///
/// # Safety
/// `row` must hold `d` elements, and `out` must hold `d` rounded up to LANES, at stride `step`.
#[inline(always)]
pub(super) unsafe fn upcast<S: Simd>(
    row: *const u8,
    d: usize,
    dtype: KvDtype,
    ahead: *const u8,
    out: *mut f32,
    step: usize,
) {
    // SAFETY: guaranteed by the caller; the prefetched address need not be valid.
    unsafe {
        let whole = d - d % S::LANES;
        for at in (0..d * dtype.size()).step_by(64) {
            S::prefetch(ahead.wrapping_add(at));
        }
        for i in (0..whole).step_by(S::LANES) {
            S::store(out.wrapping_add(i / S::LANES * step), load::<S>(row, i, dtype));
        }
        if whole < d {
            for i in whole..whole + S::LANES {
                *out.add(whole / S::LANES * step + i - whole) = if i >= d {
                    0.0
                } else {
                    match dtype {
                        KvDtype::Bf16 => half::bf16::from_bits(*row.cast::<u16>().add(i)).to_f32(),
                        KvDtype::F16 => half::f16::from_bits(*row.cast::<u16>().add(i)).to_f32(),
                        KvDtype::F32 => *row.cast::<f32>().add(i),
                        KvDtype::Fp8 => e4m3::to_f32(*row.add(i)),
                    }
                };
            }
        }
    }
}

/// Position of head element `i` after a pairwise bf16 upcast, which reorders each `2 · LANES` elements into the even
/// ones followed by the odd ones.
#[inline(always)]
pub(super) fn paired<S: Simd>(i: usize) -> usize {
    let chunk = i / (2 * S::LANES);
    let i = i % (2 * S::LANES);
    chunk * 2 * S::LANES + i % 2 * S::LANES + i / 2
}

/// Upcasts `2 · LANES` bf16 values from element `i` into (even, odd) vectors, with half the instructions of an in-order
/// upcast.
///
/// # Safety
/// As for [`Simd`]; the elements must be readable.
#[inline(always)]
pub(super) unsafe fn load_pair<S: Simd>(row: *const u8, i: usize) -> (S::F, S::F) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let pair = S::load_i(row.wrapping_add(2 * i).cast());
        (S::as_f(S::shl(pair, 16)), S::as_f(S::and(pair, S::splat_i(0xffff_0000))))
    }
}

/// Like [`upcast`], from bf16 into [`paired`] order. `d` must be a multiple of `2 · LANES`.
///
/// # Safety
/// As for [`upcast`].
#[inline(always)]
pub(super) unsafe fn upcast_pairs<S: Simd>(row: *const u8, d: usize, ahead: *const u8, out: *mut f32, step: usize) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        for i in (0..d).step_by(2 * S::LANES) {
            S::prefetch(ahead.wrapping_add(2 * i));
            let (even, odd) = load_pair::<S>(row, i);
            let out = out.wrapping_add(i / S::LANES * step);
            S::store(out, even);
            S::store(out.wrapping_add(step), odd);
        }
    }
}
