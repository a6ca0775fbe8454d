//! Products of quantised weights with activations of 8 bits, for any number of
//! rows. A row's result is the same whatever rows are beside it.
#![allow(unsafe_code)]
// Closures are compiled without the kernel's instruction set: plain loops.
#![allow(clippy::needless_range_loop)]

use std::marker::PhantomData;
use std::ops::Range;

use super::activations::Block;
use super::dot::{Dot, DotIsa, DotKernel, dispatch_dot};
use super::format::Format;
use super::format_blocks::Packed;
use super::format_dots::meet;
use super::gemv::store;
use super::layout::{BLOCK, Quantised};
use super::matrix::{Segment, with_layout};
use super::simd::{PANEL, Simd};
use super::spread::SPREAD_ROWS;

/// Rows that share a pass over a panel where there are several.
pub(super) const ROWS: usize = 4;

/// `out = x · Wᵀ` over some panels of a quantised segment.
pub(super) struct DotGemv<'a> {
    pub segment: &'a Segment,
    pub panels: Range<usize>,
    /// Rows `x_stride` blocks apart.
    pub x: *const Block,
    pub x_stride: usize,
    pub rows: usize,
    /// `[rows, outs of the matrix]`, rows `out_stride` apart.
    pub out: *mut f32,
    pub out_stride: usize,
    /// Of all outs of the matrix.
    pub bias: Option<&'a [f32]>,
    /// Add to `out` what is there.
    pub add: bool,
    /// [`SCRATCH`](super::gemm::SCRATCH) bytes of this thread.
    pub scratch: *mut f32,
}

impl<Q: Quantised> DotKernel for (DotGemv<'_>, PhantomData<Q>) {
    #[inline(always)]
    unsafe fn run<D: Dot, const V: usize>(self) {
        // SAFETY: the fields are as they say.
        unsafe { self.0.panels::<Q, D, V>() }
    }
}

impl DotGemv<'_> {
    /// # Safety
    /// `isa` is available, and the fields are as they say.
    pub unsafe fn run(self, isa: DotIsa) {
        // SAFETY: as promised.
        with_layout!(self.segment.dtype, Q => unsafe { dispatch_dot(isa, (self, PhantomData::<Q>)) })
    }

    #[inline(always)]
    unsafe fn panels<Q: Quantised, D: Dot, const V: usize>(self) {
        for panel in self.panels.clone() {
            let mut row = 0;
            while row < self.rows {
                let left = self.rows - row;
                // Registers hold four rows of two vectors; the vectors behind find the panel
                // in cache.
                // SAFETY: the rows exist.
                unsafe {
                    if left == 1 {
                        self.block::<Q, D, V, 1>(panel, row, 0);
                        row += 1;
                    } else if const { !D::SPREADS } {
                        for vector in (0..V).step_by(2) {
                            self.block::<Q, D, 2, ROWS>(panel, row, vector);
                        }
                        row += ROWS;
                    } else if left == 2 {
                        self.block::<Q, D, V, 2>(panel, row, 0);
                        row += 2;
                    } else {
                        // One row or two that are left take less time by themselves than a tile.
                        let rows = if left % ROWS <= 2 { left - left % ROWS } else { left }.min(SPREAD_ROWS);
                        self.spread::<Q, D, V>(panel, row, rows);
                        row += rows;
                    }
                }
            }
        }
    }

    /// Up to `R` rows from `row` on, `W` vectors of the panel from `vector` on.
    #[inline(always)]
    unsafe fn block<Q: Quantised, D: Dot, const W: usize, const R: usize>(
        &self,
        panel: usize,
        row: usize,
        vector: usize,
    ) {
        let rows = R.min(self.rows - row);
        let weights = self.segment.panel(panel);
        // SAFETY: `weights` holds `groups` groups, x their activations.
        unsafe {
            // Where there are fewer rows the last one is computed again.
            let mut x = [self.x; R];
            for r in 0..R {
                x[r] = self.x.add((row + r.min(rows - 1)) * self.x_stride);
            }
            let mut acc = [[D::S::splat(0.0); W]; R];
            let mut group = weights.as_ptr();
            for _ in 0..self.segment.groups {
                for index in 0..Q::K / BLOCK {
                    let block = Packed::<Q>::new(group, index);
                    meet::<Q, D, W, R>(&block, vector, &x, &mut acc);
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
