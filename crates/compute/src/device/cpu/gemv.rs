//! GEMV for small batches, bound by memory bandwidth: each weight is read from memory once for all rows and dequantized
//! in registers. With float weights the results are bitwise identical to [`gemm`](super::gemm).
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use std::marker::PhantomData;
use std::ops::Range;

use super::format::{Format, Prefetcher, SUM, prefetch};
use super::gemm::DEPTH;
use super::matrix::{Segment, with_format};
use super::simd::{Isa, Kernel, PANEL, Simd, dispatch, lanes};

/// f32 GEMV, `out = x · Wᵀ`, for a range of weight panels (32 output features each).
pub(super) struct Gemv<'a> {
    pub segment: &'a Segment,
    pub panels: Range<usize>,
    /// Activations, `[rows, input features]` padded to whole weight groups, with row stride `x_stride`.
    pub x: *const f32,
    pub x_stride: usize,
    /// Sums of every 16 elements of `x`, with row stride `sums_stride`. Only quantized formats read them.
    pub sums: *const f32,
    pub sums_stride: usize,
    pub rows: usize,
    /// `[rows, output features]` with row stride `out_stride`.
    pub out: *mut f32,
    pub out_stride: usize,
    /// One value per output feature of the whole matrix.
    pub bias: Option<&'a [f32]>,
    /// Accumulate into `out` instead of overwriting it.
    pub add: bool,
}

impl<F: Format> Kernel for (Gemv<'_>, PhantomData<F>) {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // Without SIMD, GEMV is no faster than GEMM, so `matmul` never selects it.
        if const { !S::PLAIN } {
            // SAFETY: the caller guarantees that the pointer fields have their documented shapes.
            unsafe { self.0.panels::<F, S, V>() };
        }
    }
}

impl Gemv<'_> {
    /// # Safety
    /// `isa` must be available, and the pointer fields must have their documented shapes.
    pub unsafe fn run(self, isa: Isa) {
        // SAFETY: guaranteed by the caller. Dispatching per format compiles much faster than one function for all.
        with_format!(self.segment.dtype, F => unsafe { dispatch(isa, (self, PhantomData::<F>)) })
    }

    #[inline(always)]
    unsafe fn panels<F: Format, S: Simd, const V: usize>(self) {
        // Sixteen SIMD registers fit 2 rows of 4 vectors or 4 rows of 2. More tile shapes would slow every build for
        // little gain, since later passes find the weight panel in cache. Two rows are a token with one proposal.
        let passes = self.rows.div_ceil(8 / V);
        for panel in self.panels.clone() {
            let mut ahead = Prefetcher::new(self.segment.panel(panel).as_ptr_range().end, F::BYTES, passes);
            let mut row = 0;
            while row < self.rows {
                // SAFETY: `row` is below `self.rows`.
                row += unsafe {
                    if self.rows - row == 1 {
                        self.block::<F, S, V, 1>(panel, row, &mut ahead)
                    } else if const { V == 2 } && self.rows > 2 {
                        self.block::<F, S, V, 4>(panel, row, &mut ahead)
                    } else {
                        self.block::<F, S, V, 2>(panel, row, &mut ahead)
                    }
                };
            }
        }
    }

    /// Computes up to `R` rows starting at `row`, and returns their number.
    #[inline(always)]
    unsafe fn block<F: Format, S: Simd, const V: usize, const R: usize>(
        &self,
        panel: usize,
        row: usize,
        ahead: &mut Prefetcher,
    ) -> usize {
        let rows = R.min(self.rows - row);
        let first = self.segment.first + panel * PANEL;
        let outs = self.segment.panel_outs(panel);
        let mut group = self.segment.panel(panel).as_ptr();
        // SAFETY: the weight panel holds `groups` weight groups, and `x` and `sums` hold `self.rows` rows.
        unsafe {
            // Pad a partial tile by repeating the last row.
            let mut x: [*const f32; R] =
                lanes!([std::ptr::null(); R], r => self.x.add((row + r.min(rows - 1)) * self.x_stride));
            let mut sums: [*const f32; R] =
                lanes!([std::ptr::null(); R], r => self.sums.wrapping_add((row + r.min(rows - 1)) * self.sums_stride));
            // The summation order is the same for any batch size, which keeps results batch-invariant.
            for done in (0..self.segment.groups).step_by(DEPTH / F::K) {
                let mut acc = [[S::splat(0.0); V]; R];
                for _ in 0..(DEPTH / F::K).min(self.segment.groups - done) {
                    if R * V > 4 && !F::PREFETCHES {
                        ahead.prefetch::<S>(F::BYTES);
                    }
                    step::<F, S, V, R>(group, &mut x, &mut sums, &mut acc);
                    group = group.add(F::BYTES);
                }
                let (bias, add) = if done == 0 { (self.bias, self.add) } else { (None, true) };
                for r in 0..R {
                    if r < rows {
                        store::<S, V>(self.out.add((row + r) * self.out_stride), first, outs, &acc[r], bias, add);
                    }
                }
            }
        }
        rows
    }
}

/// Stores `outs` accumulators of one row, starting at output feature `first`.
///
/// # Safety
/// As for [`Simd`]; the caller must have exclusive access to `out[first..first + outs]`.
#[inline(always)]
pub(super) unsafe fn store<S: Simd, const V: usize>(
    out: *mut f32,
    first: usize,
    outs: usize,
    acc: &[S::F; V],
    bias: Option<&[f32]>,
    add: bool,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let out = out.wrapping_add(first);
        if outs == V * S::LANES && bias.is_none() {
            for v in 0..V {
                let out = out.add(v * S::LANES);
                S::store(out, if add { S::add(S::load(out), acc[v]) } else { acc[v] });
            }
            return;
        }
        let mut lanes = [0.0f32; PANEL];
        for v in 0..V {
            S::store(lanes.as_mut_ptr().add(v * S::LANES), acc[v]);
        }
        store_slow(std::slice::from_raw_parts_mut(out, outs), &lanes, bias, first, add);
    }
}

/// Slow path of [`store`] for a bias or under 32 output features. Compiled once instead of into every kernel.
#[inline(never)]
fn store_slow(out: &mut [f32], sums: &[f32; PANEL], bias: Option<&[f32]>, first: usize, add: bool) {
    for (i, (out, sum)) in out.iter_mut().zip(sums).enumerate() {
        let sum = if add { *out + sum } else { *sum };
        *out = bias.map_or(sum, |bias| sum + bias[first + i]);
    }
}

/// Accumulates one weight group and advances `x` and `sums`.
#[inline(always)]
unsafe fn step<F: Format, S: Simd, const V: usize, const R: usize>(
    group: *const u8,
    x: &mut [*const f32; R],
    sums: &mut [*const f32; R],
    acc: &mut [[S::F; V]; R],
) {
    // SAFETY: the caller passes a valid weight group and its activations.
    unsafe {
        if R * V <= 4 && !F::PREFETCHES {
            prefetch::<S>(group, F::BYTES);
        }
        F::gemv::<S, V, R>(group, x, sums, acc);
        for r in 0..R {
            x[r] = x[r].add(F::K);
            sums[r] = sums[r].wrapping_add(F::K / SUM);
        }
    }
}
