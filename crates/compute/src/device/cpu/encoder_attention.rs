//! Bidirectional attention of one head within one input.
//!
//! Each SIMD lane holds a query. The scores are therefore `[keys, queries]`, softmax needs no horizontal operations, and
//! both matmuls broadcast keys and values from their rows, which need no transposition.
#![allow(unsafe_code)]

use std::f32::consts::LOG2_E;
use std::ops::Range;

use super::simd::{Kernel, PANEL, Simd};

/// Most rows of a register tile. The scratch arrays are padded by this many rows.
const MAX_TILE: usize = 12;
/// A score is raised to this far below the largest, in powers of two. Its weight is negligible either way, but a smaller
/// one would produce subnormal numbers, which are slow.
const LOWEST: f32 = -80.0;

/// The f32 elements of [`HeadAttention::scratch`] for an input of `rows` rows.
pub(super) fn scratch_len(rows: usize, head_dim: usize) -> usize {
    2 * (head_dim + MAX_TILE) * PANEL + (rows + MAX_TILE) * (PANEL + 2 * head_dim + 2) + PANEL
}

pub(super) struct HeadAttention<'a> {
    /// The rows of the input.
    pub qkv: &'a [f32],
    pub stride: usize,
    /// Where a row has this head's query, key and value.
    pub columns: [usize; 3],
    pub head_dim: usize,
    pub scale: f32,
    pub queries: Range<usize>,
    /// From 1 to the number of rows; see [`Visibility`](crate::device::Visibility).
    pub window: usize,
    /// `2 · rows − 1` entries.
    pub bias: Option<&'a [f32]>,
    /// The output of the input's first row and this head.
    pub out: *mut f32,
    pub out_stride: usize,
    pub scratch: &'a mut [f32],
}

impl Kernel for HeadAttention<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { qkv, stride, columns, head_dim: d, window, .. } = self;
        let rows = qkv.len() / stride;
        let width = 2 * S::LANES;
        let visible =
            |queries: &Range<usize>| (queries.start + 1).saturating_sub(window)..rows.min(queries.end + window - 1);
        let (transposed, rest) = self.scratch.split_at_mut((d + MAX_TILE) * PANEL);
        let (sums, rest) = rest.split_at_mut((d + MAX_TILE) * PANEL);
        let (scores, rest) = rest.split_at_mut((rows + MAX_TILE) * PANEL);
        let (keys, rest) = rest.split_at_mut((rows + MAX_TILE) * d);
        let (values, bias) = rest.split_at_mut((rows + MAX_TILE) * d);
        // In `qkv`, one head's rows are so far apart that they would share a few cache sets.
        for row in visible(&self.queries) {
            keys[row * d..][..d].copy_from_slice(&qkv[row * stride + columns[1]..][..d]);
            values[row * d..][..d].copy_from_slice(&qkv[row * stride + columns[2]..][..d]);
        }
        for (to, from) in bias.iter_mut().zip(self.bias.unwrap_or_default()) {
            *to = from * LOG2_E;
        }
        for first in self.queries.clone().step_by(width) {
            let queries = first..self.queries.end.min(first + width);
            let seen = visible(&queries);
            // SAFETY: the scratch arrays have the sizes above. Lanes and rows beyond the real ones hold stale numbers,
            // whose results are not used.
            unsafe {
                for (lane, row) in queries.clone().enumerate() {
                    for (i, x) in qkv[row * stride + columns[0]..][..d].iter().enumerate() {
                        *transposed.get_unchecked_mut(i * width + lane) = x * (self.scale * LOG2_E);
                    }
                }
                let scores = scores.as_mut_ptr();
                multiply::<S, V>(keys[seen.start * d..].as_ptr(), [d, 1], transposed.as_ptr(), d, seen.len(), scores);
                if self.bias.is_some() {
                    for (index, key) in seen.clone().enumerate() {
                        for at in [0, S::LANES] {
                            let score = scores.add(index * width + at);
                            let term = &bias[rows - 1 + first - key + at..];
                            S::store(score, S::add(S::load(score), S::load(term.as_ptr())));
                        }
                    }
                }
                if window < rows {
                    for (index, key) in seen.clone().enumerate() {
                        if key + window <= queries.end || first + window <= key {
                            for lane in (0..width).filter(|lane| key.abs_diff(first + lane) >= window) {
                                *scores.add(index * width + lane) = f32::MIN;
                            }
                        }
                    }
                }
                let mut factors = [0.0; PANEL];
                exponentiate::<S>(scores, seen.len(), factors.as_mut_ptr());
                multiply::<S, V>(values[seen.start * d..].as_ptr(), [1, d], scores, seen.len(), d, sums.as_mut_ptr());
                for (lane, row) in queries.enumerate() {
                    for i in 0..d {
                        *self.out.add(row * self.out_stride + i) = sums.get_unchecked(i * width + lane) * factors[lane];
                    }
                }
            }
        }
    }
}

/// Replaces the scores `[keys, 2 vectors]` with `2^(score − largest)`, and sets `factors` to the inverse sums.
#[inline(always)]
unsafe fn exponentiate<S: Simd>(scores: *mut f32, keys: usize, factors: *mut f32) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut largest = [S::splat(f32::MIN); 2];
        let mut sums = [S::splat(0.0); 2];
        for key in 0..keys {
            for v in 0..2 {
                largest[v] = S::max(largest[v], S::load(scores.add((2 * key + v) * S::LANES)));
            }
        }
        for key in 0..keys {
            for v in 0..2 {
                let at = scores.add((2 * key + v) * S::LANES);
                let weight = S::exp2(S::max(S::sub(S::load(at), largest[v]), S::splat(LOWEST)));
                S::store(at, weight);
                sums[v] = S::add(sums[v], weight);
            }
        }
        for v in 0..2 {
            S::store(factors.add(v * S::LANES), S::div(S::splat(1.0), sums[v]));
        }
    }
}

/// `out[rows, 2 vectors] = a[rows, depth] · b[depth, 2 vectors]`, where `a` has these `strides`. It reads and writes up
/// to [`MAX_TILE`] further rows.
#[inline(always)]
unsafe fn multiply<S: Simd, const V: usize>(
    a: *const f32,
    strides: [usize; 2],
    b: *const f32,
    depth: usize,
    rows: usize,
    out: *mut f32,
) {
    let mut row = 0;
    while row < rows {
        // SAFETY: guaranteed by the caller.
        row += unsafe {
            let a = a.add(row * strides[0]);
            let out = out.add(row * 2 * S::LANES);
            match rows - row {
                9.. if V == 2 => tile::<S, MAX_TILE>(a, strides, b, depth, out),
                ..=4 | 7 | 8 => tile::<S, 4>(a, strides, b, depth, out),
                _ => tile::<S, 6>(a, strides, b, depth, out),
            }
        };
    }
}

/// Computes `R` rows of [`multiply`], and returns `R`.
#[inline(always)]
unsafe fn tile<S: Simd, const R: usize>(
    a: *const f32,
    strides: [usize; 2],
    b: *const f32,
    depth: usize,
    out: *mut f32,
) -> usize {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut sums = [[S::splat(0.0); 2]; R];
        for k in 0..depth {
            let b = [S::load(b.add(2 * k * S::LANES)), S::load(b.add((2 * k + 1) * S::LANES))];
            for r in 0..R {
                let a = S::splat(*a.add(r * strides[0] + k * strides[1]));
                sums[r] = [S::fma(a, b[0], sums[r][0]), S::fma(a, b[1], sums[r][1])];
            }
        }
        for r in 0..R {
            for v in 0..2 {
                S::store(out.add((2 * r + v) * S::LANES), sums[r][v]);
            }
        }
    }
    R
}
