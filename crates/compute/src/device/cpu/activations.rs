//! Quantizes activations to int8 for matmuls with quantized weights: symmetric, round to nearest, with one absmax scale
//! per block of 32.
#![allow(unsafe_code)]

use super::dot::DotIsa;
use super::layout::BLOCK;

/// A block whose absmax is below this is treated as all zeros, because the inverse of its scale could overflow.
const SMALLEST: f32 = 1e-30;

/// A block of 32 activations quantized to int8: `x[i] ≈ scale · codes[i]`.
#[repr(C)]
#[derive(Clone, Copy, bytemuck::Zeroable, bytemuck::Pod)]
pub(super) struct Block {
    /// Quantized activations, in −127 ..= 127.
    pub codes: [i8; BLOCK],
    pub scale: f32,
    /// `scale` times the sum of the int8 values in the first half, the second half and the whole block.
    pub totals: [f32; 3],
    /// Negated sums of the int8 values (first half, second half, whole block), in the accumulator format of
    /// [`Dot::dot_small`](super::dot::Dot::dot_small).
    pub neg_sums: [u32; 3],
}

impl Block {
    /// `[a, b, c, d]` holds two sums per half block: of the first two int8 values of every four, and of the last two.
    /// With `pairs`, each SIMD lane of the accumulator keeps these two sums separate, in 16 bits each.
    #[inline(always)]
    fn new(codes: [i8; BLOCK], scale: f32, [a, b, c, d]: [i32; 4], pairs: bool) -> Self {
        let sums = [(a, b), (c, d), (a + c, b + d)];
        let neg_sums = sums.map(|(low, high)| if pairs { -low & 0xffff | -high << 16 } else { -low - high } as u32);
        Self { codes, scale, totals: sums.map(|(low, high)| scale * (low + high) as f32), neg_sums }
    }
}

/// The scale for a block's absmax, and its inverse. A non-finite value makes the whole block NaN.
#[inline(always)]
fn scale(largest: f32) -> (f32, f32) {
    if largest < SMALLEST {
        (0.0, 0.0)
    } else if largest < f32::INFINITY {
        (largest / 127.0, 127.0 / largest)
    } else {
        (f32::NAN, 0.0)
    }
}

/// Quantizes one row for the int8 kernels of `dots`.
pub(super) fn quantize(dots: DotIsa, x: &[f32], out: &mut [Block]) {
    let x = x.as_chunks().0;
    let pairs = dots.adds_pairs();
    #[cfg(target_arch = "x86_64")]
    if std::is_x86_feature_detected!("avx2") {
        // SAFETY: the instruction set was detected at run time.
        return unsafe { quantize_avx2(x, out, pairs) };
    }
    x.iter().zip(out).for_each(|(x, out)| *out = scalar(x, pairs));
}

/// Scalar quantization of one block.
pub(super) fn scalar(x: &[f32; BLOCK], pairs: bool) -> Block {
    // Magnitudes compare the same way as their bit patterns, with NaN as the largest.
    let (scale, inverse) = scale(f32::from_bits(x.iter().fold(0, |max, x| x.abs().to_bits().max(max))));
    let codes = x.map(|x| (x * inverse).round_ties_even() as i8);
    let mut sums = [0; 4];
    codes.iter().enumerate().for_each(|(i, &code)| sums[i / 16 * 2 + i / 2 % 2] += i32::from(code));
    Block::new(codes, scale, sums, pairs)
}

/// AVX2 version of [`scalar`], three times faster than the auto-vectorized loops.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn quantize_avx2(x: &[[f32; BLOCK]], out: &mut [Block], pairs: bool) {
    use std::arch::x86_64::*;

    use bytemuck::cast;

    // Find the absmax in a separate pass, or its latency would stall the quantization of each block.
    for (x, out) in x.iter().zip(&mut *out) {
        let x: [__m256i; 4] = cast(*x);
        let abs = |i: usize| _mm256_and_si256(x[i], _mm256_set1_epi32(i32::MAX));
        let max = _mm256_max_epi32(_mm256_max_epi32(abs(0), abs(1)), _mm256_max_epi32(abs(2), abs(3)));
        let max = _mm_max_epi32(_mm256_castsi256_si128(max), _mm256_extracti128_si256::<1>(max));
        let max = _mm_max_epi32(max, _mm_shuffle_epi32::<0b1110>(max));
        out.scale = cast(_mm_cvtsi128_si32(_mm_max_epi32(max, _mm_shuffle_epi32::<1>(max))));
    }
    for (x, out) in x.iter().zip(out) {
        let x: [__m256; 4] = cast(*x);
        let (scale, inverse) = scale(out.scale);
        let eight = |i: usize| _mm256_cvtps_epi32(_mm256_mul_ps(x[i], _mm256_set1_ps(inverse)));
        let codes = _mm256_packs_epi16(_mm256_packs_epi32(eight(0), eight(1)), _mm256_packs_epi32(eight(2), eight(3)));
        // Each 128-bit half holds eight int8 values from the block's first half, then eight from its second.
        let twos = _mm256_maddubs_epi16(_mm256_set1_epi8(1), codes);
        let twos = _mm_add_epi16(_mm256_castsi256_si128(twos), _mm256_extracti128_si256::<1>(twos));
        let sums = _mm_add_epi16(_mm_shuffle_epi32::<0b1000>(twos), _mm_shuffle_epi32::<0b1101>(twos));
        let codes = _mm256_permutevar8x32_epi32(codes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
        *out = Block::new(cast(codes), scale, cast(_mm_cvtepi16_epi32(sums)), pairs);
    }
}
