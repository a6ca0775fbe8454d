//! bf16 GEMM on Intel AMX, used only with [`Math::Fast`]. Activations and weights are rounded to bf16 and accumulated
//! in f32. bf16 weights are used in place; other formats are dequantized and rounded one panel at a time.
//!
//! [`Math::Fast`]: super::Math::Fast
#![allow(unsafe_code)]

use std::ops::Range;

use super::gemm::dequantize;
use super::matrix::Segment;
use super::row_kernels::to_bf16;
use super::simd::{Kernel, PANEL, Simd};
use crate::device::tensor::DType;

/// Rows per AMX tile.
pub(super) const TILE: usize = 16;
/// Input features per AMX tile.
pub(super) const DEPTH: usize = 32;
/// Input features dequantized at a time; a multiple of every weight format's `Format::K`.
const DEQUANT_COLS: usize = 256;

/// Number of u16 elements in `rows` × `cols` packed activations.
pub(super) fn packed_len(rows: usize, cols: usize) -> usize {
    rows.next_multiple_of(TILE) * cols.next_multiple_of(DEPTH)
}

/// Bytes of per-thread scratch for `cols` input features.
pub(super) fn scratch(cols: usize) -> usize {
    DEQUANT_COLS * PANEL * 4 + cols.next_multiple_of(DEQUANT_COLS) * PANEL * 2 + 2 * TILE * PANEL * 4
}

/// Whether AMX is usable. The first call requests permission from Linux with `arch_prctl`.
#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
pub(super) fn available() -> bool {
    use std::sync::OnceLock;
    static GRANTED: OnceLock<bool> = OnceLock::new();
    const REQUEST_PERMISSION: libc::c_long = 0x1023;
    const TILE_DATA: libc::c_long = 18;
    const LEAF: u32 = 7;
    const BITS: u32 = 1 << 22 | 1 << 24;
    *GRANTED.get_or_init(|| {
        let highest = std::arch::x86_64::__cpuid(0).eax;
        highest >= LEAF
            && std::arch::x86_64::__cpuid_count(LEAF, 0).edx & BITS == BITS
            // SAFETY: the call only changes which CPU features this process may use.
            && unsafe { libc::syscall(libc::SYS_arch_prctl, REQUEST_PERMISSION, TILE_DATA) } == 0
    })
}

/// AMX is supported only on x86-64 Linux.
#[cfg(not(all(target_arch = "x86_64", target_os = "linux")))]
pub(super) fn available() -> bool {
    false
}

/// Converts one row of activation tiles to bf16, zero-padding missing rows and columns.
pub(super) struct PackTile {
    /// Pointer to the first activation of the tile row.
    pub x: *const f32,
    pub x_stride: usize,
    /// Activation rows to pack, 1 ..= TILE.
    pub rows: usize,
    /// Total number of input features.
    pub cols: usize,
    /// Packed bf16 activations, `[cols / DEPTH][TILE][DEPTH]`, rounded up to whole tiles.
    pub out: *mut u16,
}

impl Kernel for PackTile {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        for k in (0..self.cols).step_by(DEPTH) {
            let cols = DEPTH.min(self.cols - k);
            for row in 0..TILE {
                // SAFETY: `out` holds whole tiles, and only rows and columns in bounds are read.
                unsafe {
                    let out = self.out.add((k / DEPTH * TILE + row) * DEPTH);
                    if row < self.rows && cols == DEPTH {
                        let x = self.x.add(row * self.x_stride + k);
                        for i in 0..DEPTH {
                            *out.add(i) = to_bf16(*x.add(i));
                        }
                    } else {
                        for i in 0..DEPTH {
                            let inside = row < self.rows && i < cols;
                            *out.add(i) = if inside { to_bf16(*self.x.add(row * self.x_stride + k + i)) } else { 0 };
                        }
                    }
                }
            }
        }
    }
}

/// AMX GEMM, `out (+)= x · Wᵀ (+ bias)`, for a range of weight panels (32 output features each).
pub(super) struct AmxGemm<'a> {
    pub segment: &'a Segment,
    pub panels: Range<usize>,
    /// Packed bf16 activations, `[tiles][depths][TILE][DEPTH]`.
    pub x: *const u16,
    pub rows: usize,
    pub cols: usize,
    /// `[rows, output features]` with row stride `out_stride`.
    pub out: *mut f32,
    pub out_stride: usize,
    /// One value per output feature of the whole matrix.
    pub bias: Option<&'a [f32]>,
    /// Accumulate into `out` instead of overwriting it.
    pub add: bool,
    /// Per-thread scratch of [`scratch`] bytes, aligned to a cache line.
    pub scratch: *mut u8,
}

impl Kernel for AmxGemm<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let depths = self.cols.div_ceil(DEPTH);
        let floats = self.scratch.cast::<f32>();
        let rounded = self.scratch.wrapping_add(DEQUANT_COLS * PANEL * 4);
        let sums = rounded.wrapping_add(self.cols.next_multiple_of(DEQUANT_COLS) * PANEL * 2).cast::<f32>();
        // SAFETY: the pointer fields have their documented shapes, and Linux granted AMX permission.
        unsafe {
            tiles::configure();
            for panel in self.panels.clone() {
                let mut weights = self.segment.panel(panel).as_ptr();
                if self.segment.dtype != DType::Bf16 || !self.cols.is_multiple_of(DEPTH) {
                    self.round::<S>(panel, floats, rounded.cast());
                    weights = rounded;
                }
                for row in (0..self.rows).step_by(2 * TILE) {
                    let first = self.x.add(row * depths * DEPTH);
                    let two = row + TILE < self.rows;
                    let second = if two { first.add(TILE * depths * DEPTH) } else { first };
                    tiles::matmul(first, second, weights, depths, sums);
                    self.store(panel, row, sums);
                }
            }
            tiles::release();
        }
    }
}

impl AmxGemm<'_> {
    /// Converts a panel's weights to bf16 pairs along k, zero-padded to a multiple of `DEPTH`.
    #[inline(always)]
    unsafe fn round<S: Simd>(&self, panel: usize, floats: *mut f32, out: *mut u32) {
        for k in (0..self.cols).step_by(DEQUANT_COLS) {
            let cols = DEQUANT_COLS.min(self.cols - k);
            // SAFETY: scratch holds DEQUANT_COLS features in f32 and all features in bf16.
            unsafe {
                dequantize(S::ISA, self.segment, panel, k..k + cols, floats);
                for i in cols * PANEL..cols.next_multiple_of(DEPTH) * PANEL {
                    *floats.add(i) = 0.0;
                }
                for pair in 0..cols.next_multiple_of(DEPTH) / 2 {
                    let from = floats.add(2 * pair * PANEL);
                    let to = out.add((k / 2 + pair) * PANEL);
                    for i in 0..PANEL {
                        let even = to_bf16(*from.add(i));
                        let odd = to_bf16(*from.add(PANEL + i));
                        *to.add(i) = u32::from(even) | u32::from(odd) << 16;
                    }
                }
            }
        }
    }

    #[inline(always)]
    unsafe fn store(&self, panel: usize, row: usize, sums: *const f32) {
        let first = self.segment.first + panel * PANEL;
        let outs = self.segment.panel_outs(panel);
        for r in 0..(2 * TILE).min(self.rows - row) {
            // SAFETY: these rows and features are in bounds, and only this panel writes them.
            unsafe {
                let out = self.out.add((row + r) * self.out_stride + first);
                let sums = sums.add(r * PANEL);
                for i in 0..outs {
                    let mut sum = *sums.add(i);
                    if let Some(bias) = self.bias {
                        sum += *bias.get_unchecked(first + i);
                    }
                    *out.add(i) = if self.add { *out.add(i) + sum } else { sum };
                }
            }
        }
    }
}

#[cfg(target_arch = "x86_64")]
mod tiles {
    use std::arch::asm;

    /// Tile configuration: all eight tiles have 16 rows of 64 bytes.
    #[repr(align(64))]
    struct Config([u8; 64]);

    static CONFIG: Config = {
        let mut bytes = [0; 64];
        bytes[0] = 1;
        let mut tile = 0;
        while tile < 8 {
            bytes[16 + 2 * tile] = 64;
            bytes[48 + tile] = 16;
            tile += 1;
        }
        Config(bytes)
    };

    /// # Safety
    /// Linux must have granted AMX permission.
    #[inline(always)]
    pub unsafe fn configure() {
        // SAFETY: guaranteed by the caller; `CONFIG` is a valid 64-byte configuration.
        unsafe { asm!("ldtilecfg [{}]", in(reg) CONFIG.0.as_ptr(), options(nostack, readonly)) };
    }

    /// # Safety
    /// The tiles must be configured.
    #[inline(always)]
    pub unsafe fn release() {
        // SAFETY: guaranteed by the caller.
        unsafe { asm!("tilerelease", options(nostack, nomem)) };
    }

    /// `sums[32][32] = x · w` for two AMX tiles of activation rows and one weight panel.
    ///
    /// # Safety
    /// The tiles must be configured. `first` and `second` must each hold `depths` tiles of 1024 bytes, and `weights`
    /// `depths` × 2048 bytes.
    #[inline(always)]
    pub unsafe fn matmul(first: *const u16, second: *const u16, weights: *const u8, depths: usize, sums: *mut f32) {
        // SAFETY: guaranteed by the caller.
        unsafe {
            asm!(
                "tilezero tmm0",
                "tilezero tmm1",
                "tilezero tmm2",
                "tilezero tmm3",
                "2:",
                "tileloadd tmm4, [{a} + {s64}*1]",
                "tileloadd tmm6, [{w} + {s128}*1]",
                "tileloadd tmm7, [{w} + {s128}*1 + 64]",
                "tdpbf16ps tmm0, tmm4, tmm6",
                "tileloadd tmm5, [{b} + {s64}*1]",
                "tdpbf16ps tmm1, tmm4, tmm7",
                "tdpbf16ps tmm2, tmm5, tmm6",
                "tdpbf16ps tmm3, tmm5, tmm7",
                "add {a}, 1024",
                "add {b}, 1024",
                "add {w}, 2048",
                "dec {n}",
                "jnz 2b",
                "tilestored [{c} + {s128}*1], tmm0",
                "tilestored [{c} + {s128}*1 + 64], tmm1",
                "tilestored [{c} + {s128}*1 + 2048], tmm2",
                "tilestored [{c} + {s128}*1 + 2112], tmm3",
                a = inout(reg) first => _,
                b = inout(reg) second => _,
                w = inout(reg) weights => _,
                n = inout(reg) depths => _,
                c = in(reg) sums,
                s64 = in(reg) 64usize,
                s128 = in(reg) 128usize,
                out("tmm0") _, out("tmm1") _, out("tmm2") _, out("tmm3") _,
                out("tmm4") _, out("tmm5") _, out("tmm6") _, out("tmm7") _,
                options(nostack),
            );
        }
    }
}

#[cfg(not(target_arch = "x86_64"))]
mod tiles {
    // Never called: `available` is false.
    pub unsafe fn configure() {}
    pub unsafe fn release() {}
    pub unsafe fn matmul(_: *const u16, _: *const u16, _: *const u8, _: usize, _: *mut f32) {}
}
