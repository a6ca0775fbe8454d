//! Packed weight layout: panels of 32 output features, each a sequence of groups along the input dimension. This file
//! has the float formats; the quantized ones are in `layout`.
//!
//! A group holds the file's values bit for bit, only reordered so that 32 output features are adjacent. One weight
//! vector is then multiplied by one broadcast activation, and no horizontal sum is needed.
#![allow(unsafe_code)]
#![allow(clippy::missing_safety_doc)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use super::simd::{PANEL, Simd};
use crate::device::tensor::DType;

/// Number of consecutive activations in each precomputed activation sum.
pub(super) const SUM: usize = 16;

/// Software prefetch distance in bytes. Hardware prefetchers stop at page boundaries.
const PREFETCH_DISTANCE: usize = 4096;

/// Prefetches `bytes` bytes at [`PREFETCH_DISTANCE`] past `part`. A core stalls with more than about ten outstanding
/// cache misses, so calls must be interleaved with the arithmetic rather than issued up front.
#[inline(always)]
pub(super) unsafe fn prefetch<S: Simd>(part: *const u8, bytes: usize) {
    for at in (0..bytes).step_by(64) {
        // SAFETY: the caller guarantees that the instruction set is available.
        unsafe { S::prefetch(part.wrapping_add(PREFETCH_DISTANCE + at)) };
    }
}

/// Prefetches the next weights in equal portions while the current weights are multiplied, keeping memory busy.
pub(super) struct Prefetcher {
    at: *const u8,
    step: usize,
}

impl Prefetcher {
    /// Prepares to prefetch `bytes` bytes from `at` in `parts` calls. The address need not be valid.
    pub fn new(at: *const u8, bytes: usize, parts: usize) -> Self {
        Self { at, step: bytes.div_ceil(parts) }
    }

    /// Prefetches the next portion of weights, up to `limit` bytes. `limit` should be a compile-time constant.
    #[inline(always)]
    pub unsafe fn prefetch<S: Simd>(&mut self, limit: usize) {
        for line in 0..limit.div_ceil(64) {
            if line > 0 && 64 * line >= self.step {
                break;
            }
            // SAFETY: the caller guarantees that the instruction set is available.
            unsafe { S::prefetch(self.at.wrapping_add(64 * line)) };
        }
        self.at = self.at.wrapping_add(self.step);
    }
}

/// A packed weight format. Its unit is the *group*: the weights of `K` input features for a panel's 32 output features.
/// `acc` and `x` cover `R` rows.
///
/// # Safety
/// All unsafe methods: `group` must point to [`BYTES`](Self::BYTES) bytes, each `x` to [`K`](Self::K) activations, and
/// each `sums` to their `K / SUM` sums.
pub(super) trait Format {
    /// Input features per weight group.
    const K: usize;
    /// Bytes per weight group (`K` input features × 32 output features).
    const BYTES: usize;
    /// Whether [`gemv`](Self::gemv) issues its own weight prefetches, interleaved with the arithmetic.
    const PREFETCHES: bool = false;

    /// Packs one output feature's weights, in their file encoding, into column `lane` of a zeroed weight panel.
    fn pack(_dtype: DType, row: &[u8], lane: usize, panel: &mut [u8]) {
        let size = Self::BYTES / PANEL;
        for (raw, group) in row.chunks_exact(size).zip(panel.chunks_exact_mut(size * PANEL)) {
            group[lane * size..][..size].copy_from_slice(raw);
        }
        // Tail of a format that packs pairs, when the number of input features is odd.
        let rest = row.chunks_exact(size).remainder();
        let last = panel.len() - Self::BYTES;
        panel[last + lane * size..][..rest.len()].copy_from_slice(rest);
    }

    /// Dequantizes the weights of output feature `lane` in a weight group.
    fn unpack_lane(group: &[u8], lane: usize, out: &mut [f32]);

    /// `acc[r] += group · x[r]`.
    unsafe fn gemv<S: Simd, const V: usize, const R: usize>(
        group: *const u8,
        x: &[*const f32; R],
        sums: &[*const f32; R],
        acc: &mut [[S::F; V]; R],
    );

    /// Dequantizes the weight group to f32, as `[K][32]`.
    unsafe fn unpack<S: Simd, const V: usize>(group: *const u8, out: *mut f32);
}

/// f32 weights, packed as `[input feature][32 output features]`.
pub(super) struct F32;

impl Format for F32 {
    const K: usize = 1;
    const BYTES: usize = 4 * PANEL;

    fn unpack_lane(group: &[u8], lane: usize, out: &mut [f32]) {
        let b = &group[lane * 4..][..4];
        out[0] = f32::from_le_bytes([b[0], b[1], b[2], b[3]]);
    }

    #[inline(always)]
    unsafe fn gemv<S: Simd, const V: usize, const R: usize>(
        group: *const u8,
        x: &[*const f32; R],
        _: &[*const f32; R],
        acc: &mut [[S::F; V]; R],
    ) {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for v in 0..V {
                let w = S::load(group.cast::<f32>().add(v * S::LANES));
                for r in 0..R {
                    acc[r][v] = S::fma(w, S::splat(*x[r]), acc[r][v]);
                }
            }
        }
    }

    #[inline(always)]
    unsafe fn unpack<S: Simd, const V: usize>(group: *const u8, out: *mut f32) {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for v in 0..V {
                S::store(out.add(v * S::LANES), S::load(group.cast::<f32>().add(v * S::LANES)));
            }
        }
    }
}

/// f16 weights, packed as `[input feature][32 output features]`.
pub(super) struct F16;

impl Format for F16 {
    const K: usize = 1;
    const BYTES: usize = 2 * PANEL;

    fn unpack_lane(group: &[u8], lane: usize, out: &mut [f32]) {
        out[0] = half::f16::from_le_bytes([group[lane * 2], group[lane * 2 + 1]]).to_f32();
    }

    #[inline(always)]
    unsafe fn gemv<S: Simd, const V: usize, const R: usize>(
        group: *const u8,
        x: &[*const f32; R],
        _: &[*const f32; R],
        acc: &mut [[S::F; V]; R],
    ) {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for v in 0..V {
                let w = S::load_f16(group.cast::<u16>().add(v * S::LANES));
                for r in 0..R {
                    acc[r][v] = S::fma(w, S::splat(*x[r]), acc[r][v]);
                }
            }
        }
    }

    #[inline(always)]
    unsafe fn unpack<S: Simd, const V: usize>(group: *const u8, out: *mut f32) {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for v in 0..V {
                S::store(out.add(v * S::LANES), S::load_f16(group.cast::<u16>().add(v * S::LANES)));
            }
        }
    }
}

/// bf16 weights, packed as `[input features / 2][32][2]`. A 32-bit SIMD lane holds two consecutive input features,
/// which upcast with one shift and one mask. This is also the layout that AMX needs.
pub(super) struct Bf16;

impl Format for Bf16 {
    const K: usize = 2;
    const BYTES: usize = 4 * PANEL;

    fn unpack_lane(group: &[u8], lane: usize, out: &mut [f32]) {
        for (i, out) in out.iter_mut().enumerate().take(2) {
            let at = lane * 4 + 2 * i;
            *out = half::bf16::from_le_bytes([group[at], group[at + 1]]).to_f32();
        }
    }

    #[inline(always)]
    unsafe fn gemv<S: Simd, const V: usize, const R: usize>(
        group: *const u8,
        x: &[*const f32; R],
        _: &[*const f32; R],
        acc: &mut [[S::F; V]; R],
    ) {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for v in 0..V {
                let pair = S::load_i(group.cast::<u32>().add(v * S::LANES));
                let (even, odd) = halves::<S>(pair);
                for r in 0..R {
                    acc[r][v] = S::fma(even, S::splat(*x[r]), acc[r][v]);
                    acc[r][v] = S::fma(odd, S::splat(*x[r].add(1)), acc[r][v]);
                }
            }
        }
    }

    #[inline(always)]
    unsafe fn unpack<S: Simd, const V: usize>(group: *const u8, out: *mut f32) {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for v in 0..V {
                let pair = S::load_i(group.cast::<u32>().add(v * S::LANES));
                let (even, odd) = halves::<S>(pair);
                S::store(out.add(v * S::LANES), even);
                S::store(out.add(PANEL + v * S::LANES), odd);
            }
        }
    }
}

/// Upcasts the two bf16 values in each SIMD lane to f32.
#[inline(always)]
unsafe fn halves<S: Simd>(pair: S::I) -> (S::F, S::F) {
    // SAFETY: the caller guarantees that the instruction set is available.
    unsafe { (S::as_f(S::shl(pair, 16)), S::as_f(S::and(pair, S::splat_i(0xffff_0000)))) }
}
