//! Inner loop of the int8 kernels: multiplies a block of quantized weights by int8 activations. Each sub-block (`run`)
//! is summed in integers, then multiplied once by the weight scale and the activation scale.
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use super::activations::Block;
use super::dot::{Dot, F, I};
use super::format_blocks::{Packed, each_quad};
use super::layout::{BLOCK, Layout, Numbers, QUADS, Quantized};
use super::simd::Simd;

impl Layout {
    /// Bias added to the weights, because the instructions need them unsigned; the initial accumulator cancels it. It
    /// is 0 or a power of two. The corrected dot product of a sub-block fits 16 bits unless the bias is 128.
    const fn center(&self) -> u8 {
        match self.numbers {
            Numbers::ZeroPoint(zero) => zero,
            Numbers::Offset if self.bits <= 4 => 0,
            Numbers::Offset => 1 << (self.bits - 1),
            Numbers::Table(table) => {
                let mut i = 0;
                while i < 16 && table[i].unsigned_abs() <= 16 {
                    i += 1;
                }
                if i == 16 { 16 } else { 128 }
            }
        }
    }

    /// The lookup table of weight values, made unsigned by adding [`center`](Self::center).
    const fn unsigned(&self) -> [u8; 16] {
        let mut all = [0; 16];
        let mut i = 0;
        while let (Numbers::Table(table), true) = (self.numbers, i < 16) {
            all[i] = self.center().wrapping_add_signed(table[i]);
            i += 1;
        }
        all
    }
}

/// A block of quantized weights as the int8 kernels read it: `weight = scale · (byte − center) + offset`.
///
/// # Safety
/// All methods: as for [`Dot`], and `vector` must be inside the weight panel.
pub(super) trait Weights {
    unsafe fn bytes<D: Dot, const QUAD: usize>(&self, vector: usize) -> I<D>;
    /// Prefetches an eighth of an upcoming weight block; `QUAD` selects which.
    #[inline(always)]
    unsafe fn prefetch<D: Dot, const QUAD: usize>(&self) {}
    /// Returns `[scale, offset]`.
    unsafe fn terms<D: Dot>(&self, run: usize, vector: usize) -> [F<D>; 2];
}

impl<Q: Quantized> Weights for Packed<Q> {
    #[inline(always)]
    unsafe fn prefetch<D: Dot, const QUAD: usize>(&self) {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe { self.prefetch_part::<D::S>(QUAD, QUADS) }
    }

    #[inline(always)]
    unsafe fn bytes<D: Dot, const QUAD: usize>(&self, vector: usize) -> I<D> {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            let codes = self.codes::<D::S, QUAD>(vector);
            match const { matches!(Q::LAYOUT.numbers, Numbers::Table(_)) } {
                true => D::look_up(const { &Q::LAYOUT.unsigned() }, codes),
                false => codes,
            }
        }
    }

    #[inline(always)]
    unsafe fn terms<D: Dot>(&self, run: usize, vector: usize) -> [F<D>; 2] {
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            let scale = self.term::<D::S, 0>(run, vector);
            let mut offset = D::S::splat(0.0);
            if const { Q::LAYOUT.has_offsets() } {
                offset = self.term::<D::S, 1>(run, vector);
                if const { Q::LAYOUT.center() != 0 } {
                    offset = D::S::fma(scale, D::S::splat(const { Q::LAYOUT.center() as f32 }), offset);
                }
            }
            [scale, offset]
        }
    }
}

/// `acc[r] += weights · x[r]` for `W` SIMD vectors of output features, starting at `vector`.
///
/// # Safety
/// As for [`Weights`], and each `x` must point to a valid block.
#[inline(always)]
pub(super) unsafe fn dot_block<Q: Quantized, D: Dot, const W: usize, const R: usize>(
    weights: &impl Weights,
    vector: usize,
    x: &[*const Block; R],
    acc: &mut [[F<D>; W]; R],
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut sums = [[D::S::splat_i(0); W]; R];
        each_quad!(QUAD => dot_quad::<Q, D, W, R, QUAD>(weights, vector, x, &mut sums, acc));
    }
}

/// Four input features of [`dot_block`]. A sub-block's first call initializes `sums`; its last adds them to `acc`.
#[inline(always)]
unsafe fn dot_quad<Q: Quantized, D: Dot, const W: usize, const R: usize, const QUAD: usize>(
    weights: &impl Weights,
    vector: usize,
    x: &[*const Block; R],
    sums: &mut [[I<D>; W]; R],
    acc: &mut [[F<D>; W]; R],
) {
    const { assert!(Q::LAYOUT.center() == 128 || Q::LAYOUT.center() as usize * Q::LAYOUT.run <= 512) };
    let run = const { 4 * QUAD / Q::LAYOUT.run };
    let part = if const { Q::LAYOUT.run == BLOCK } { 2 } else { run };
    // SAFETY: guaranteed by the caller of `dot_block`; `codes` is the first field of an activation `Block`.
    unsafe {
        if const { (4 * QUAD).is_multiple_of(Q::LAYOUT.run) } {
            for r in 0..R {
                sums[r] = [D::init((*x[r]).neg_sums[part], const { Q::LAYOUT.center() }); W];
            }
        }
        weights.prefetch::<D, QUAD>();
        let mut bytes = [D::S::splat_i(0); W];
        for v in 0..W {
            bytes[v] = weights.bytes::<D, QUAD>(vector + v);
        }
        for r in 0..R {
            let four = D::S::splat_i(x[r].cast::<u32>().add(QUAD).read());
            for v in 0..W {
                sums[r][v] = D::materialize(match const { Q::LAYOUT.center() == 128 } {
                    true => D::dot_full(sums[r][v], bytes[v], four),
                    false => D::dot_small(sums[r][v], bytes[v], four),
                });
            }
        }
        if const { (4 * QUAD + 4).is_multiple_of(Q::LAYOUT.run) } {
            for v in 0..W {
                let [scale, offset] = weights.terms::<D>(run, vector + v);
                for r in 0..R {
                    let sum = if const { Q::LAYOUT.center() == 128 } { sums[r][v] } else { D::finish(sums[r][v]) };
                    // Multiply weight scale by activation scale first, so a representable result cannot overflow.
                    acc[r][v] = D::S::fma(D::S::to_f(sum), D::S::mul(scale, D::S::splat((*x[r]).scale)), acc[r][v]);
                    if const { Q::LAYOUT.has_offsets() } {
                        acc[r][v] = D::S::fma(offset, D::S::splat((*x[r]).totals[part]), acc[r][v]);
                    }
                }
            }
        }
    }
}
