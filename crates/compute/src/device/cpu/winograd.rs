//! An f32 GEMM for AVX2 that computes faster than the FMA units alone can.
//!
//! Since Zen 3, AMD's cores have two vector adders alongside their two FMA units, and a plain GEMM leaves the adders
//! idle. Winograd's inner product (1968) trades one multiplication for two additions:
//!
//! ```text
//! x₀·w₀ + x₁·w₁ = (x₀ + w₁)·(x₁ + w₀) − x₀·x₁ − w₀·w₁
//! ```
//!
//! The last two terms depend only on the row or only on the output feature, so they are summed once, while packing. Half
//! of the output features are computed in this way, and the other half as usual, which keeps all four units busy.
//!
//! The sums `x + w` would lose the smaller operand's bits, so the activations and weights of a [block](DEPTH) are first
//! scaled to a root mean square of 1. The rounding error is then proportional to `|x|·|w|`, as a plain GEMM's is.
#![allow(unsafe_code)]

use std::arch::asm;
use std::arch::x86_64::*;

use super::row_groups::{Microkernel, Output};

/// Rows of a register tile.
const TILE: usize = 5;
/// Output features of a register tile: one vector by Winograd's method, and one by the usual.
const STRIP: usize = 2 * LANES;
/// Input features of a block. A strip of weights stays in L1 while the tiles pass through.
const DEPTH: usize = 192;
const LANES: usize = 8;
/// The elements after a strip's weights: the sums of `w₀·w₁`, padded to a strip, and the scales.
const TERMS: usize = 2 * STRIP;

/// True if this CPU can run the kernel, and has separate vector adders.
pub fn is_faster() -> bool {
    const ZEN_3: u32 = 0x19;
    // SAFETY: every x86-64 CPU has these leaves. Newer compilers know that.
    #[allow(unused_unsafe)]
    let (vendor, version) = unsafe { (__cpuid(0), __cpuid(1).eax) };
    Winograd::is_supported()
        && vendor.ebx.to_le_bytes() == *b"Auth"
        && (version >> 8 & 0xf) + (version >> 20 & 0xff) >= ZEN_3
}

pub(super) struct Winograd;

impl Microkernel for Winograd {
    const TILE: usize = TILE;
    const STRIP: usize = STRIP;
    const DEPTH: usize = DEPTH;
    type Tile = Tile;

    fn is_supported() -> bool {
        is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma")
    }

    /// A strip is `[cols, STRIP]`, followed by its terms.
    fn strip_len(cols: usize) -> usize {
        cols * STRIP + TERMS
    }

    fn pack_weights(weights: &[f32], lane: usize, strip: &mut [f32]) {
        let [scale, inverse] = scales(weights.iter().map(|w| w * w).sum(), weights.len());
        let (packed, terms) = strip.split_at_mut(weights.len() * STRIP);
        packed[lane..].iter_mut().step_by(STRIP).zip(weights).for_each(|(to, weight)| *to = weight * inverse);
        let pair = |two: &[f32]| f64::from(two[lane]) * f64::from(two[STRIP + lane]);
        terms[lane] = packed.chunks(2 * STRIP).map(pair).sum::<f64>() as f32;
        terms[STRIP + lane] = scale;
    }

    unsafe fn pack(tile: &mut Tile, row: usize, x: &[f32], next: *const f32) {
        // SAFETY: guaranteed by the caller.
        unsafe { tile.pack(row, x, next) }
    }

    unsafe fn multiply(tiles: &[Tile], strip: &[f32], out: Output<'_>) {
        // SAFETY: guaranteed by the caller.
        unsafe { multiply(tiles, strip, out) }
    }
}

/// The root mean square and its inverse, or zeros.
fn scales(squares: f32, len: usize) -> [f32; 2] {
    let scale = (squares / len as f32).sqrt();
    [scale, if scale > 0.0 { 1.0 / scale } else { 0.0 }]
}

/// One block of the activations of [`TILE`] rows.
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub struct Tile {
    rows: [[__m256; DEPTH / LANES]; TILE],
    /// Each row's sum of `x₀·x₁`, negated.
    pairs: [f32; LANES],
    scales: [f32; LANES],
}

impl Tile {
    #[target_feature(enable = "avx2,fma")]
    fn pack(&mut self, row: usize, x: &[f32], next: *const f32) {
        let vectors = x.as_chunks::<LANES>().0;
        let load = |vector: &[f32; LANES]| bytemuck::cast::<_, __m256>(*vector);
        // Each product of a pair appears in both of its lanes.
        let mut squares = [_mm256_setzero_ps(); 2];
        let mut pairs = [_mm256_setzero_ps(); 2];
        for (i, vector) in vectors.iter().enumerate() {
            _mm_prefetch::<_MM_HINT_T0>(next.wrapping_add(i * LANES).cast());
            let x = load(vector);
            squares = [squares[1], _mm256_fmadd_ps(x, x, squares[0])];
            pairs = [pairs[1], _mm256_fmadd_ps(x, _mm256_permute_ps::<0b10_11_00_01>(x), pairs[0])];
        }
        let [scale, inverse] = scales(sum(squares), x.len());
        for (to, vector) in self.rows[row].iter_mut().zip(vectors) {
            *to = _mm256_mul_ps(load(vector), _mm256_set1_ps(inverse));
        }
        self.pairs[row] = -0.5 * sum(pairs) * inverse * inverse;
        self.scales[row] = scale;
    }
}

#[target_feature(enable = "avx2")]
fn sum([a, b]: [__m256; 2]) -> f32 {
    let eight = _mm256_add_ps(a, b);
    let four = _mm_add_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps::<1>(eight));
    let two = _mm_add_ps(four, _mm_movehl_ps(four, four));
    _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)))
}

/// # Safety
/// As for [`Microkernel::multiply`].
#[target_feature(enable = "avx2,fma")]
unsafe fn multiply(tiles: &[Tile], strip: &[f32], out: Output<'_>) {
    let (weights, terms) = strip.split_at(strip.len() - TERMS);
    let steps = weights.len() / (STEP * STRIP);
    assert!((1..=DEPTH / STEP).contains(&steps) && out.rows.div_ceil(TILE) == tiles.len(), "GEMM: shape mismatch");
    let mut ahead = strip.as_ptr_range().end;
    let stride = size_of_val(strip).div_ceil(tiles.len() * steps);
    let [pairs, _, low, high]: [__m256; 4] = bytemuck::pod_read_unaligned(bytemuck::cast_slice(terms));
    let bias: Option<[__m256; 2]> = out.bias.map(|bias| bytemuck::pod_read_unaligned(bytemuck::cast_slice(bias)));
    let mut to = out.at;
    let mut left = out.rows;
    for tile in tiles {
        let mut sums = [[_mm256_setzero_ps(); 2]; TILE];
        for row in 0..TILE {
            _mm_prefetch::<_MM_HINT_T0>(to.wrapping_add(row.wrapping_mul(out.stride)).cast());
            sums[row][0] = _mm256_sub_ps(_mm256_set1_ps(tile.pairs[row]), pairs);
        }
        // SAFETY: `weights` has `steps` steps, and the caller vouches for the rows of `out`.
        unsafe {
            ahead = accumulate(&mut sums, tile, weights.as_ptr(), steps, ahead, stride);
            for row in 0..TILE {
                if row < left {
                    for (half, scale) in [low, high].into_iter().enumerate() {
                        let scale = _mm256_mul_ps(_mm256_set1_ps(tile.scales[row]), scale);
                        let mut base =
                            if out.add { _mm256_loadu_ps(to.add(half * LANES)) } else { _mm256_setzero_ps() };
                        if let Some(bias) = bias {
                            base = _mm256_add_ps(base, bias[half]);
                        }
                        _mm256_storeu_ps(to.add(half * LANES), _mm256_fmadd_ps(sums[row][half], scale, base));
                    }
                }
                to = to.wrapping_add(out.stride);
            }
        }
        left = left.saturating_sub(TILE);
    }
}

/// Input features per iteration of the inner loop.
const STEP: usize = 4;

/// The instructions for one pair of input features, at these byte offsets in the weights and in a row of the tile.
macro_rules! pair {
    ($w:literal, $x:literal) => {
        concat!(
            "vmovups ymm12, [{w} + ",
            $w,
            "]\n",
            "vmovups ymm13, [{w} + ",
            $w,
            " + 32]\n",
            "vmovups ymm14, [{w} + ",
            $w,
            " + 64]\n",
            "vmovups ymm15, [{w} + ",
            $w,
            " + 96]\n",
            pair!(0, $x, "ymm0", "ymm1"),
            pair!(1, $x, "ymm2", "ymm3"),
            pair!(2, $x, "ymm4", "ymm5"),
            pair!(3, $x, "ymm6", "ymm7"),
            pair!(4, $x, "ymm8", "ymm9"),
        )
    };
    ($row:literal, $x:literal, $winograd:literal, $plain:literal) => {
        concat!(
            "vbroadcastss ymm10, dword ptr [{x} + {row_bytes} * ",
            $row,
            " + ",
            $x,
            "]\n",
            "vbroadcastss ymm11, dword ptr [{x} + {row_bytes} * ",
            $row,
            " + ",
            $x,
            " + 4]\n",
            "vfmadd231ps ",
            $plain,
            ", ymm10, ymm13\n",
            "vfmadd231ps ",
            $plain,
            ", ymm11, ymm15\n",
            "vaddps ymm10, ymm10, ymm14\n",
            "vaddps ymm11, ymm11, ymm12\n",
            "vfmadd231ps ",
            $winograd,
            ", ymm10, ymm11\n",
        )
    };
}

/// The inner loop. It needs all 16 registers, and the compiler's own schedule spills some. Each step also prefetches at
/// `ahead`, which it advances by `stride` bytes. Returns the last value of `ahead`.
///
/// # Safety
/// `weights` must have `steps` times [`STEP`] input features, which must be from 1 to [`DEPTH`].
#[inline]
#[target_feature(enable = "avx2,fma")]
unsafe fn accumulate(
    sums: &mut [[__m256; 2]; TILE],
    tile: &Tile,
    weights: *const f32,
    steps: usize,
    mut ahead: *const f32,
    stride: usize,
) -> *const f32 {
    // SAFETY: the loop reads only the tile's rows and the weights. Prefetches may go anywhere.
    unsafe {
        asm!(
            ".p2align 5",
            "2:",
            pair!(0, 0),
            "prefetcht1 [{ahead}]",
            "add {ahead}, {stride}",
            pair!(128, 8),
            "add {x}, 16",
            "add {w}, 256",
            "dec {steps}",
            "jnz 2b",
            row_bytes = const DEPTH * size_of::<f32>(),
            x = inout(reg) tile.rows.as_ptr() => _,
            w = inout(reg) weights => _,
            ahead = inout(reg) ahead,
            stride = in(reg) stride,
            steps = inout(reg) steps => _,
            inout("ymm0") sums[0][0], inout("ymm1") sums[0][1], inout("ymm2") sums[1][0], inout("ymm3") sums[1][1],
            inout("ymm4") sums[2][0], inout("ymm5") sums[2][1], inout("ymm6") sums[3][0], inout("ymm7") sums[3][1],
            inout("ymm8") sums[4][0], inout("ymm9") sums[4][1],
            out("ymm10") _, out("ymm11") _, out("ymm12") _, out("ymm13") _, out("ymm14") _, out("ymm15") _,
            options(nostack, readonly),
        );
    }
    ahead
}
