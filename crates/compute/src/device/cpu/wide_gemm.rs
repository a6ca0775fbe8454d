//! An f32 GEMM for AVX-512, whose register tile has few rows and many output features.
//!
//! Such a tile needs 10 loads for 24 FMAs, so both operands can come from L2. A block can then be deep, and the output is
//! seldom read and written.
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use std::arch::x86_64::*;

use super::row_groups::{Microkernel, Output};

const LANES: usize = 16;
const TILE: usize = 6;
/// Vectors in a row of a register tile.
const VECTORS: usize = 4;
const STRIP: usize = VECTORS * LANES;
const DEPTH: usize = 384;
/// Input features per iteration of the inner loop, which fetches the next iteration's weights into L1.
const STEP: usize = 4;

/// The padding spreads the rows over the sets of the cache.
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub struct Tile([[[f32; LANES]; DEPTH / LANES + 1]; TILE]);

pub(super) struct Wide;

impl Microkernel for Wide {
    const TILE: usize = TILE;
    const STRIP: usize = STRIP;
    const DEPTH: usize = DEPTH;
    type Tile = Tile;

    fn is_supported() -> bool {
        is_x86_feature_detected!("avx512f")
    }

    /// A strip is `[cols, STRIP]`.
    fn strip_len(cols: usize) -> usize {
        cols * STRIP
    }

    fn pack_weights(weights: &[f32], lane: usize, strip: &mut [f32]) {
        strip[lane..].iter_mut().step_by(STRIP).zip(weights).for_each(|(to, weight)| *to = *weight);
    }

    #[target_feature(enable = "avx512f")]
    unsafe fn pack(tile: &mut Tile, row: usize, x: &[f32], next: *const f32) {
        for at in (0..x.len()).step_by(LANES) {
            _mm_prefetch::<_MM_HINT_T0>(next.wrapping_add(at).cast());
        }
        tile.0[row].as_flattened_mut()[..x.len()].copy_from_slice(x);
    }

    #[target_feature(enable = "avx512f")]
    unsafe fn multiply(tiles: &[Tile], strip: &[f32], out: Output<'_>) {
        let steps = strip.len() / (STEP * STRIP);
        let has_bias = out.bias.is_none_or(|bias| bias.len() == STRIP);
        assert!(
            (1..=DEPTH / STEP).contains(&steps) && out.rows.div_ceil(TILE) == tiles.len() && has_bias,
            "GEMM: shape mismatch"
        );
        let mut ahead = strip.as_ptr_range().end;
        let stride = size_of_val(strip).div_ceil(tiles.len() * steps);
        let mut to = out.at;
        let mut left = out.rows;
        let mut bias = [_mm512_setzero_ps(); VECTORS];
        // SAFETY: `strip` has `steps` steps, a tile's rows have at least as many, and the caller vouches for the rows of
        // `out`. Prefetches may go anywhere.
        unsafe {
            if let Some(values) = out.bias {
                for v in 0..VECTORS {
                    bias[v] = _mm512_loadu_ps(values.as_ptr().add(v * LANES));
                }
            }
            for tile in tiles {
                for at in 0..TILE * VECTORS {
                    _mm_prefetch::<_MM_HINT_T1>(
                        to.wrapping_add(at / VECTORS * out.stride + at % VECTORS * LANES).cast(),
                    );
                }
                let mut sums = [[_mm512_setzero_ps(); VECTORS]; TILE];
                for step in 0..steps {
                    _mm_prefetch::<_MM_HINT_T1>(ahead.cast());
                    ahead = ahead.wrapping_byte_add(stride);
                    for offset in 0..STEP {
                        let k = step * STEP + offset;
                        let mut weights = [_mm512_setzero_ps(); VECTORS];
                        for v in 0..VECTORS {
                            let at = strip.as_ptr().add(k * STRIP + v * LANES);
                            weights[v] = _mm512_loadu_ps(at);
                            _mm_prefetch::<_MM_HINT_T0>(at.wrapping_add(STEP * STRIP).cast());
                        }
                        for row in 0..TILE {
                            let x = _mm512_set1_ps(*tile.0[row].as_ptr().cast::<f32>().add(k));
                            for v in 0..VECTORS {
                                sums[row][v] = _mm512_fmadd_ps(x, weights[v], sums[row][v]);
                            }
                        }
                    }
                }
                for row in 0..TILE {
                    if row < left {
                        for v in 0..VECTORS {
                            let at = to.add(v * LANES);
                            let base = if out.add { _mm512_add_ps(_mm512_loadu_ps(at), bias[v]) } else { bias[v] };
                            _mm512_storeu_ps(at, _mm512_add_ps(base, sums[row][v]));
                        }
                    }
                    to = to.wrapping_add(out.stride);
                }
                left = left.saturating_sub(TILE);
            }
        }
    }
}
