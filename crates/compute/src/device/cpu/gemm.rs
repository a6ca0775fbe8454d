//! f32 GEMM for large batches, compute-bound. Activations are packed into tiles of 12 rows. Each weight panel is
//! dequantized to f32 once for all rows, 256 input features at a time, so the inner loop reads both operands from L1.
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use std::marker::PhantomData;
use std::ops::Range;

use super::format::{Format, Prefetcher};
use super::matrix::{Segment, with_format};
use super::simd::{Isa, Kernel, PANEL, Simd, dispatch, lanes};

/// Rows per activation tile.
pub(super) const TILE: usize = 12;
/// Input features per pass (the K tile); a multiple of every weight format's `Format::K`.
pub(super) const DEPTH: usize = 256;
/// Bytes of per-thread scratch: one K tile of one weight panel in f32.
pub(super) const SCRATCH: usize = DEPTH * PANEL * 4;

/// Number of f32 elements in `rows` × `cols` packed activations.
pub(super) fn packed_len(rows: usize, cols: usize) -> usize {
    rows.next_multiple_of(TILE) * cols.next_multiple_of(DEPTH)
}

/// Packs one activation tile as `[DEPTH][TILE]`, zero-padding missing rows and columns.
pub(super) struct PackTile {
    /// Pointer to the first activation of the tile.
    pub x: *const f32,
    pub x_stride: usize,
    /// Activation rows to pack, 1 ..= TILE.
    pub rows: usize,
    /// Input features to pack, 1 ..= DEPTH.
    pub cols: usize,
    pub out: *mut f32,
}

impl Kernel for PackTile {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // SAFETY: `x` is valid for `rows` × `cols` elements, and `out` for a whole tile.
        unsafe {
            let mut k = 0;
            if self.rows == TILE {
                // Transpose 4x4 blocks, which the compiler turns into shuffles.
                while k + 4 <= self.cols {
                    for i in (0..TILE).step_by(4) {
                        let row =
                            |r: usize| self.x.add((i + r) * self.x_stride + k).cast::<[f32; 4]>().read_unaligned();
                        let square = [row(0), row(1), row(2), row(3)];
                        for c in 0..4 {
                            let column = [square[0][c], square[1][c], square[2][c], square[3][c]];
                            self.out.add((k + c) * TILE + i).cast::<[f32; 4]>().write_unaligned(column);
                        }
                    }
                    k += 4;
                }
            }
            while k < DEPTH {
                for i in 0..TILE {
                    let inside = k < self.cols && i < self.rows;
                    *self.out.add(k * TILE + i) = if inside { *self.x.add(i * self.x_stride + k) } else { 0.0 };
                }
                k += 1;
            }
        }
    }
}

/// Dequantizes the input features `cols` of a weight panel to f32, as `[input feature][PANEL]`.
///
/// # Safety
/// `isa` must be available, `cols` must start at a multiple of `Format::K`, and `out` must hold `cols` rounded up to
/// one.
#[inline(never)]
pub(super) unsafe fn dequantize(isa: Isa, segment: &Segment, panel: usize, cols: Range<usize>, out: *mut f32) {
    let panel = segment.panel(panel);
    // SAFETY: guaranteed by the caller.
    with_format!(segment.dtype, F => unsafe { dispatch(isa, Dequantize { panel, cols, out, format: PhantomData::<F> }) })
}

struct Dequantize<'a, F> {
    panel: &'a [u8],
    cols: Range<usize>,
    out: *mut f32,
    format: PhantomData<F>,
}

impl<F: Format> Kernel for Dequantize<'_, F> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let groups = &self.panel[self.cols.start / F::K * F::BYTES..self.cols.end.div_ceil(F::K) * F::BYTES];
        for g in 0..groups.len() / F::BYTES {
            // SAFETY: guaranteed by the caller of `dequantize`.
            unsafe { F::unpack::<S, V>(groups.as_ptr().add(g * F::BYTES), self.out.add(g * F::K * PANEL)) };
        }
    }
}

/// f32 GEMM, `out = x · Wᵀ`, for a range of weight panels (32 output features each).
pub(super) struct Gemm<'a> {
    pub segment: &'a Segment,
    pub panels: Range<usize>,
    /// Packed activations, `[depths][tiles][DEPTH][TILE]`.
    pub x: *const f32,
    pub rows: usize,
    pub cols: usize,
    /// `[rows, output features]` with row stride `out_stride`.
    pub out: *mut f32,
    pub out_stride: usize,
    /// One value per output feature of the whole matrix.
    pub bias: Option<&'a [f32]>,
    /// Accumulate into `out` instead of overwriting it.
    pub add: bool,
    /// Per-thread scratch of [`SCRATCH`] bytes.
    pub scratch: *mut f32,
}

impl Kernel for Gemm<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let tiles = self.rows.div_ceil(TILE);
        let size = with_format!(self.segment.dtype, F => DEPTH / F::K * F::BYTES);
        let passes = if V == 2 { tiles } else { self.rows.div_ceil(TILE / 2) * V / 2 };
        for (depth, k) in (0..self.cols).step_by(DEPTH).enumerate() {
            let cols = DEPTH.min(self.cols - k);
            for panel in self.panels.clone() {
                let next =
                    if panel + 1 < self.panels.end { (panel + 1, depth) } else { (self.panels.start, depth + 1) };
                let next = self.segment.panel(next.0).as_ptr().wrapping_add(next.1 * size);
                let mut ahead = Prefetcher::new(next, size, passes * cols);
                // SAFETY: the pointer fields have their documented shapes. The dequantized weights cover `cols` rounded
                // up to whole weight groups, which is at most DEPTH.
                unsafe {
                    dequantize(S::ISA, self.segment, panel, k..k + cols, self.scratch);
                    for tile in 0..tiles {
                        let x = self.x.add((depth * tiles + tile) * DEPTH * TILE);
                        let rows = TILE.min(self.rows - tile * TILE);
                        self.tile::<S, V>(panel, k == 0, x, tile * TILE, rows, cols, &mut ahead);
                    }
                }
            }
        }
    }
}

impl Gemm<'_> {
    #[inline(always)]
    unsafe fn tile<S: Simd, const V: usize>(
        &self,
        panel: usize,
        first: bool,
        x: *const f32,
        row: usize,
        rows: usize,
        cols: usize,
        ahead: &mut Prefetcher,
    ) {
        let out = self.segment.first + panel * PANEL;
        let outs = self.segment.panel_outs(panel);
        // SAFETY: `run` passes only rows and features that are in bounds.
        unsafe {
            let mut partial = [0.0f32; TILE * PANEL];
            let at = self.out.add(row * self.out_stride + out);
            let load = self.add || !first;
            let (c, stride) = if outs == PANEL { (at, self.out_stride) } else { (partial.as_mut_ptr(), PANEL) };
            if outs < PANEL && load {
                for r in 0..rows {
                    std::ptr::copy_nonoverlapping(at.add(r * self.out_stride), c.add(r * PANEL), outs);
                }
            }
            micro_tile::<S, V>(x, self.scratch, cols, rows, c, stride, load, ahead);
            if let Some(bias) = self.bias.filter(|_| first) {
                for r in 0..rows {
                    for (i, b) in bias[out..out + outs].iter().enumerate() {
                        *c.add(r * stride + i) += b;
                    }
                }
            }
            if outs < PANEL {
                for r in 0..rows {
                    std::ptr::copy_nonoverlapping(c.add(r * PANEL), at.add(r * self.out_stride), outs);
                }
            }
        }
    }
}

/// `c[rows, 32] (+)= xᵀ[k, rows] · w[k, 32]`, with `x` stored in columns of [`TILE`] elements.
///
/// # Safety
/// `x` must hold `cols` × TILE elements, `w` `cols` × PANEL, and `c` `rows` rows of PANEL.
#[inline(always)]
unsafe fn micro_tile<S: Simd, const V: usize>(
    x: *const f32,
    w: *const f32,
    cols: usize,
    rows: usize,
    c: *mut f32,
    stride: usize,
    load: bool,
    ahead: &mut Prefetcher,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if V == 2 {
            match rows {
                9.. => micro::<S, 12, 2>(x, 1, TILE, w, cols, rows, c, stride, load, Some(ahead)),
                5..=8 => micro::<S, 8, 2>(x, 1, TILE, w, cols, rows, c, stride, load, Some(ahead)),
                _ => micro::<S, 4, 2>(x, 1, TILE, w, cols, rows, c, stride, load, Some(ahead)),
            }
        } else {
            for row in (0..rows).step_by(6) {
                for half in 0..V / 2 {
                    let at = half * 2 * S::LANES;
                    let c = c.add(row * stride + at);
                    micro::<S, 6, 2>(
                        x.add(row),
                        1,
                        TILE,
                        w.add(at),
                        cols,
                        (rows - row).min(6),
                        c,
                        stride,
                        load,
                        Some(ahead),
                    );
                }
            }
        }
    }
}

/// GEMM microkernel: `c[rows][W vectors] (+)= x · w[k][PANEL]`, accumulated in registers. Element (row, k) of `x` is at
/// `row · xr + k · xk`.
///
/// # Safety
/// `x` must hold `R` rows, `w` `depth` rows of PANEL, and `c` `rows` rows with row stride `stride`.
#[inline(always)]
#[allow(clippy::too_many_arguments)]
pub(super) unsafe fn micro<S: Simd, const R: usize, const W: usize>(
    x: *const f32,
    xr: usize,
    xk: usize,
    w: *const f32,
    depth: usize,
    rows: usize,
    c: *mut f32,
    stride: usize,
    load: bool,
    mut ahead: Option<&mut Prefetcher>,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut acc = [[S::splat(0.0); W]; R];
        let mut x = x;
        let mut w = w;
        for _ in 0..depth {
            if let Some(ahead) = &mut ahead {
                ahead.prefetch::<S>(64);
            }
            let weights: [S::F; W] = lanes!(S, W, v => S::load(w.wrapping_add(v * S::LANES)));
            for r in 0..R {
                let a = S::splat(*x.wrapping_add(r.wrapping_mul(xr)));
                for v in 0..W {
                    acc[r][v] = S::fma(a, weights[v], acc[r][v]);
                }
            }
            x = x.wrapping_add(xk);
            w = w.wrapping_add(PANEL);
        }
        for r in 0..R {
            if r < rows {
                for v in 0..W {
                    let c = c.add(r * stride + v * S::LANES);
                    S::store(c, if load { S::add(S::load(c), acc[r][v]) } else { acc[r][v] });
                }
            }
        }
    }
}
