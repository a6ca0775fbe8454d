//! int8 GEMV: quantized weights times int8 activations, for any batch size. A row's result is bitwise independent of
//! the other rows.
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use std::marker::PhantomData;
use std::ops::Range;

use super::activations::Block;
use super::dot::{Dot, DotIsa, DotKernel, dispatch_dot};
use super::format::Format;
use super::format_blocks::Packed;
use super::format_int8::dot_block;
use super::gemm_int8::GEMM_ROWS;
use super::gemv::store;
use super::layout::{BLOCK, Quantized};
use super::matrix::{Segment, with_layout};
use super::simd::{PANEL, Simd};

/// Activation rows computed per pass over a weight panel in a batch.
pub(super) const ROWS: usize = 4;

/// int8 GEMV, `out = x · Wᵀ`, for a range of quantized weight panels (32 output features each).
pub(super) struct Int8Gemv<'a> {
    pub segment: &'a Segment,
    pub panels: Range<usize>,
    /// int8 activations with a row stride of `x_stride` blocks.
    pub x: *const Block,
    pub x_stride: usize,
    pub rows: usize,
    /// `[rows, output features]` with row stride `out_stride`.
    pub out: *mut f32,
    pub out_stride: usize,
    /// One value per output feature of the whole matrix.
    pub bias: Option<&'a [f32]>,
    /// Accumulate into `out` instead of overwriting it.
    pub add: bool,
    /// Per-thread scratch of [`SCRATCH`](super::gemm::SCRATCH) bytes.
    pub scratch: *mut f32,
}

impl<Q: Quantized> DotKernel for (Int8Gemv<'_>, PhantomData<Q>) {
    #[inline(always)]
    unsafe fn run<D: Dot, const V: usize>(self) {
        // SAFETY: the caller guarantees that the pointer fields have their documented shapes.
        unsafe { self.0.panels::<Q, D, V>() }
    }
}

impl Int8Gemv<'_> {
    /// # Safety
    /// `isa` must be available, and the pointer fields must have their documented shapes.
    pub unsafe fn run(self, isa: DotIsa) {
        // SAFETY: guaranteed by the caller.
        with_layout!(self.segment.dtype, Q => unsafe { dispatch_dot(isa, (self, PhantomData::<Q>)) })
    }

    #[inline(always)]
    unsafe fn panels<Q: Quantized, D: Dot, const V: usize>(self) {
        for panel in self.panels.clone() {
            let mut row = 0;
            while row < self.rows {
                let left = self.rows - row;
                // The registers fit 4 rows of 2 SIMD vectors; later passes find the weight panel in cache.
                // SAFETY: `row` is below `self.rows`.
                unsafe {
                    if left == 1 {
                        self.block::<Q, D, V, 1>(panel, row, 0);
                        row += 1;
                    } else if const { !D::UNPACK_ONCE } {
                        for vector in (0..V).step_by(2) {
                            self.block::<Q, D, 2, ROWS>(panel, row, vector);
                        }
                        row += ROWS;
                    } else if left == 2 {
                        self.block::<Q, D, V, 2>(panel, row, 0);
                        row += 2;
                    } else {
                        // One or two leftover rows are faster on their own than padded to a tile.
                        let rows = if left % ROWS <= 2 { left - left % ROWS } else { left }.min(GEMM_ROWS);
                        self.gemm::<Q, D, V>(panel, row, rows);
                        row += rows;
                    }
                }
            }
        }
    }

    /// Computes up to `R` rows starting at `row`, for `W` SIMD vectors of output features starting at `vector`.
    #[inline(always)]
    unsafe fn block<Q: Quantized, D: Dot, const W: usize, const R: usize>(
        &self,
        panel: usize,
        row: usize,
        vector: usize,
    ) {
        let rows = R.min(self.rows - row);
        let weights = self.segment.panel(panel);
        // SAFETY: `weights` holds `groups` weight groups, and `x` holds the matching activations.
        unsafe {
            // Pad a partial tile by repeating the last row.
            let mut x = [self.x; R];
            for r in 0..R {
                x[r] = self.x.add((row + r.min(rows - 1)) * self.x_stride);
            }
            let mut acc = [[D::S::splat(0.0); W]; R];
            let mut group = weights.as_ptr();
            for _ in 0..self.segment.groups {
                for index in 0..Q::K / BLOCK {
                    let block = Packed::<Q>::new(group, index);
                    dot_block::<Q, D, W, R>(&block, vector, &x, &mut acc);
                    for r in 0..R {
                        x[r] = x[r].add(1);
                    }
                }
                group = group.add(Q::BYTES);
            }
            let first = self.segment.first + panel * PANEL + vector * D::S::LANES;
            let width = W * D::S::LANES;
            let outs = self.segment.panel_outs(panel).saturating_sub(vector * D::S::LANES).min(width);
            for r in 0..rows {
                let out = self.out.add((row + r) * self.out_stride);
                store::<D::S, W>(out, first, outs, &acc[r], self.bias, self.add);
            }
        }
    }
}
