//! Products of a few rows, bounded by reading the weights: every weight is read
//! once for all rows and widened in registers. With weights in floats the sums are those of
//! [`gemm`](super::gemm), to the last bit.
#![allow(unsafe_code)]
// Closures are compiled without the kernel's instruction set: plain loops.
#![allow(clippy::needless_range_loop)]

use std::marker::PhantomData;
use std::ops::Range;

use super::format::{Ahead, Format, SUM, ask};
use super::gemm::DEPTH;
use super::matrix::{Segment, with_format};
use super::simd::{Isa, Kernel, PANEL, Simd, dispatch, lanes};

/// `out = x · Wᵀ` over some panels of a segment.
pub(super) struct Gemv<'a> {
    pub segment: &'a Segment,
    pub panels: Range<usize>,
    /// `[rows, groups · K]`, rows `x_stride` apart.
    pub x: *const f32,
    pub x_stride: usize,
    /// Sums of x over runs of 16, rows `sums_stride` apart; read only by the
    /// quantised formats.
    pub sums: *const f32,
    pub sums_stride: usize,
    pub rows: usize,
    /// `[rows, outs of the matrix]`, rows `out_stride` apart.
    pub out: *mut f32,
    pub out_stride: usize,
    /// Of all outs of the matrix.
    pub bias: Option<&'a [f32]>,
    /// Add to `out` what is there.
    pub add: bool,
}

impl<F: Format> Kernel for (Gemv<'_>, PhantomData<F>) {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // Without vectors nothing is gained over `gemm`, which `product` uses.
        if const { !S::PLAIN } {
            // SAFETY: the fields are as they say.
            unsafe { self.0.panels::<F, S, V>() };
        }
    }
}

impl Gemv<'_> {
    /// # Safety
    /// `isa` is available, and the fields are as they say.
    pub unsafe fn run(self, isa: Isa) {
        // SAFETY: as promised. A function for each format: one for all takes much longer to compile.
        with_format!(self.segment.dtype, F => unsafe { dispatch(isa, (self, PhantomData::<F>)) })
    }

    #[inline(always)]
    unsafe fn panels<F: Format, S: Simd, const V: usize>(self) {
        // Sixteen registers hold two rows of four vectors; of two vectors four rows do. (More kinds of block
        // would slow every build and gain little: the second one finds the panel in cache.)
        let passes = self.rows.div_ceil(8 / V);
        for panel in self.panels.clone() {
            let mut ahead = Ahead::new(self.segment.panel(panel).as_ptr_range().end, F::BYTES, passes);
            let mut row = 0;
            while row < self.rows {
                // SAFETY: the rows exist.
                row += unsafe {
                    if self.rows - row == 1 {
                        self.block::<F, S, V, 1>(panel, row, &mut ahead)
                    } else if const { V == 2 } {
                        self.block::<F, S, V, 4>(panel, row, &mut ahead)
                    } else {
                        self.block::<F, S, V, 2>(panel, row, &mut ahead)
                    }
                };
            }
        }
    }

    /// Up to `R` rows from `row` on; returns how many.
    #[inline(always)]
    unsafe fn block<F: Format, S: Simd, const V: usize, const R: usize>(
        &self,
        panel: usize,
        row: usize,
        ahead: &mut Ahead,
    ) -> usize {
        let rows = R.min(self.rows - row);
        let (first, outs) = (self.segment.first + panel * PANEL, self.segment.panel_outs(panel));
        let mut group = self.segment.panel(panel).as_ptr();
        // SAFETY: the panel holds `groups` groups, and x and sums their rows.
        unsafe {
            // Where there are fewer rows the last one is computed again.
            let mut x: [*const f32; R] =
                lanes!([std::ptr::null(); R], r => self.x.add((row + r.min(rows - 1)) * self.x_stride));
            let mut sums: [*const f32; R] =
                lanes!([std::ptr::null(); R], r => self.sums.wrapping_add((row + r.min(rows - 1)) * self.sums_stride));
            // In the same order for any number of rows, so that a row's result is its own.
            for done in (0..self.segment.groups).step_by(DEPTH / F::K) {
                let mut acc = [[S::splat(0.0); V]; R];
                for _ in 0..(DEPTH / F::K).min(self.segment.groups - done) {
                    if R > 1 && !F::ASKS {
                        ahead.ask::<S>(F::BYTES);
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

/// Writes `outs` sums of one row, the first of which is feature `first`.
///
/// # Safety
/// As [`Simd`]; `outs` elements at `out` from `first` on are the caller's.
#[inline(always)]
pub(super) unsafe fn store<S: Simd, const V: usize>(
    out: *mut f32,
    first: usize,
    outs: usize,
    acc: &[S::F; V],
    bias: Option<&[f32]>,
    add: bool,
) {
    // SAFETY: as promised.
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
        store_some(std::slice::from_raw_parts_mut(out, outs), &lanes, bias, first, add);
    }
}

/// The same with a bias, or where the features end: compiled once, not into every kernel.
#[inline(never)]
fn store_some(out: &mut [f32], sums: &[f32; PANEL], bias: Option<&[f32]>, first: usize, add: bool) {
    for (i, (out, sum)) in out.iter_mut().zip(sums).enumerate() {
        let sum = if add { *out + sum } else { *sum };
        *out = bias.map_or(sum, |bias| sum + bias[first + i]);
    }
}

/// One group; moves x and sums on.
#[inline(always)]
unsafe fn step<F: Format, S: Simd, const V: usize, const R: usize>(
    group: *const u8,
    x: &mut [*const f32; R],
    sums: &mut [*const f32; R],
    acc: &mut [[S::F; V]; R],
) {
    // SAFETY: a group, and its activations.
    unsafe {
        if R == 1 && !F::ASKS {
            ask::<S>(group, F::BYTES);
        }
        F::product::<S, V, R>(group, x, sums, acc);
        for r in 0..R {
            x[r] = x[r].add(F::K);
            sums[r] = sums[r].wrapping_add(F::K / SUM);
        }
    }
}
