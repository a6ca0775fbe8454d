//! int8 GEMM for quantized weights. A slice of a weight panel is unpacked once into plain bytes and f32 scales, then
//! reused for many rows. Results are bitwise identical to [`gemv_int8`](super::gemv_int8).
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use super::dot::{Dot, F, I};
use super::format::{Format, Prefetcher};
use super::format_blocks::{Packed, each_quad};
use super::format_int8::{Weights, dot_block};
use super::gemv::store;
use super::gemv_int8::{Int8Gemv, ROWS};
use super::layout::{BLOCK, QUADS, Quantized};
use super::simd::{PANEL, Simd};

/// Weight blocks unpacked at a time; a multiple of every format's `Layout::blocks`.
const BLOCKS: usize = 8;

/// Maximum activation rows that share one unpacking of the weights.
pub(super) const GEMM_ROWS: usize = 64;

/// Per-thread scratch.
#[repr(C, align(64))]
struct Scratch {
    blocks: [Unpacked; BLOCKS],
    /// Accumulators: 32 output features per row.
    sums: [[f32; PANEL]; GEMM_ROWS],
}
const _: () = assert!(size_of::<Scratch>() <= super::gemm::SCRATCH);

/// A block of 32 × 32 quantized weights, unpacked to one byte each.
#[repr(C)]
struct Unpacked {
    quads: [[u32; PANEL]; QUADS],
    /// Scales and offsets of each sub-block.
    terms: [[[f32; PANEL]; 2]; 2],
}

impl Unpacked {
    #[inline(always)]
    unsafe fn fill<Q: Quantized, D: Dot, const V: usize>(&mut self, block: &Packed<Q>) {
        // SAFETY: the caller guarantees the instruction set and a valid block; `V` vectors span one weight panel.
        unsafe {
            for v in 0..V {
                let at = v * D::S::LANES;
                each_quad!(QUAD => D::S::store_i(self.quads[QUAD].as_mut_ptr().add(at), block.bytes::<D, QUAD>(v)));
                for run in 0..const { BLOCK / Q::LAYOUT.run } {
                    let [scale, offset] = block.terms::<D>(run, v);
                    D::S::store(self.terms[run][0].as_mut_ptr().add(at), scale);
                    if const { Q::LAYOUT.has_offsets() } {
                        D::S::store(self.terms[run][1].as_mut_ptr().add(at), offset);
                    }
                }
            }
        }
    }
}

impl Weights for Unpacked {
    #[inline(always)]
    unsafe fn bytes<D: Dot, const QUAD: usize>(&self, vector: usize) -> I<D> {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe { D::S::load_i(self.quads[QUAD].as_ptr().add(vector * D::S::LANES)) }
    }

    #[inline(always)]
    unsafe fn terms<D: Dot>(&self, run: usize, vector: usize) -> [F<D>; 2] {
        let [scales, offsets] = &self.terms[run];
        let at = vector * D::S::LANES;
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe { [D::S::load(scales.as_ptr().add(at)), D::S::load(offsets.as_ptr().add(at))] }
    }
}

impl Int8Gemv<'_> {
    /// Computes `rows` rows starting at `row`, unpacking the panel's weights only once.
    #[inline(always)]
    pub(super) unsafe fn gemm<Q: Quantized, D: Dot, const V: usize>(&self, panel: usize, row: usize, rows: usize) {
        let weights = self.segment.panel(panel).as_ptr();
        let each = Q::K / BLOCK;
        let all = self.segment.groups * Q::K / BLOCK;
        // SAFETY: `weights` holds `all` blocks, `x` holds the matching activations, and scratch is large enough.
        unsafe {
            let Scratch { blocks, sums } = &mut *self.scratch.cast::<Scratch>();
            sums[..rows.next_multiple_of(ROWS)].fill([0.0; PANEL]);
            for first in (0..all).step_by(BLOCKS) {
                let blocks = &mut blocks[..BLOCKS.min(all - first)];
                for i in 0..blocks.len() {
                    blocks[i].fill::<Q, D, V>(&Packed::new(weights.add((first + i) / each * Q::BYTES), i % each));
                }
                let next = weights.wrapping_add((first + blocks.len()) / each * Q::BYTES);
                let size = Q::BYTES / each;
                let mut ahead = Prefetcher::new(next, size, rows.div_ceil(ROWS) * V / 2);
                for tile in (0..rows).step_by(ROWS) {
                    for vector in (0..V).step_by(2) {
                        let sums = sums.as_mut_ptr().add(tile).cast::<f32>().add(vector * D::S::LANES);
                        let mut x = [self.x; ROWS];
                        let mut acc = [[D::S::splat(0.0); 2]; ROWS];
                        for r in 0..ROWS {
                            // Pad a partial tile by repeating the last row.
                            x[r] = self.x.add((row + (tile + r).min(rows - 1)) * self.x_stride + first);
                            for v in 0..2 {
                                acc[r][v] = D::S::load(sums.add(r * PANEL + v * D::S::LANES));
                            }
                        }
                        let next_tile = ROWS * self.x_stride;
                        for block in &*blocks {
                            ahead.prefetch::<D::S>(size / (V / 2));
                            dot_block::<Q, D, 2, ROWS>(block, vector, &x, &mut acc);
                            for r in 0..ROWS {
                                D::S::prefetch(x[r].wrapping_add(next_tile).cast());
                                x[r] = x[r].add(1);
                            }
                        }
                        for r in 0..ROWS {
                            for v in 0..2 {
                                D::S::store(sums.add(r * PANEL + v * D::S::LANES), acc[r][v]);
                            }
                        }
                    }
                }
            }
            let first = self.segment.first + panel * PANEL;
            let outs = self.segment.panel_outs(panel);
            for r in 0..rows {
                let mut acc = [D::S::splat(0.0); V];
                for v in 0..V {
                    acc[v] = D::S::load(sums[r].as_ptr().add(v * D::S::LANES));
                }
                store::<D::S, V>(self.out.add((row + r) * self.out_stride), first, outs, &acc, self.bias, self.add);
            }
        }
    }
}
