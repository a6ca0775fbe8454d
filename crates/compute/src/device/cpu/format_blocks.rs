//! SIMD code to dequantize weights of any [layout](super::layout), and the f32 GEMV inner loop over them.
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use std::marker::PhantomData;

use super::format::{Format, SUM, prefetch};
use super::layout::{BLOCK, LINE, Numbers, Piece, QUADS, Quantized, Scales};
use super::simd::{PANEL, Simd, lanes};
use crate::device::tensor::DType;

/// Unrolls `$body` for each quad (four input features) of a block. The index is a constant: it selects instructions.
macro_rules! each_quad {
    ($quad:ident => $body:expr) => {
        each_quad!($quad => $body; 0 1 2 3 4 5 6 7)
    };
    ($quad:ident => $body:expr; $($number:literal)*) => {{$({
        const $quad: usize = $number;
        $body;
    })*}};
}
pub(super) use each_quad;

/// One packed block of quantized weights: 32 input features × 32 output features.
///
/// # Safety
/// All unsafe methods: as for [`Simd`]; the weights must still be alive, and `vector` must be inside the weight panel.
pub(super) struct Packed<Q> {
    group: *const u8,
    block: *const u8,
    layout: PhantomData<Q>,
}

impl<Q: Quantized> Packed<Q> {
    /// Block number `block` of the weight group at `group`.
    #[inline(always)]
    pub fn new(group: *const u8, block: usize) -> Self {
        let at = const { Q::LAYOUT.head() } + block * const { Q::LAYOUT.block_bytes() };
        Self { group, block: group.wrapping_add(at), layout: PhantomData }
    }

    /// [Prefetches](prefetch) portion `part` of `parts` of an upcoming weight block.
    #[inline(always)]
    pub unsafe fn prefetch_part<S: Simd>(&self, part: usize, parts: usize) {
        let lines = const { (Q::BYTES / Q::LAYOUT.blocks()).div_ceil(64) };
        let first = lines * part / parts;
        let end = lines * (part + 1) / parts;
        // SAFETY: the caller guarantees that the instruction set is available.
        unsafe { prefetch::<S>(self.block.wrapping_add(64 * first), 64 * (end - first)) }
    }

    /// The quantized weights of input features `4 · QUAD..4 · QUAD + 4`, one in each byte.
    #[inline(always)]
    pub unsafe fn codes<S: Simd, const QUAD: usize>(&self, vector: usize) -> S::I {
        // SAFETY: the caller upholds the type's safety contract.
        unsafe {
            let lines = self.block.add(const { Q::LAYOUT.lines() }).cast::<u32>().add(vector * S::LANES);
            let mut codes = piece::<S>(lines, const { Q::LAYOUT.pieces()[QUAD][0] });
            if const { Q::LAYOUT.pieces()[QUAD][1].mask != 0 } {
                codes = S::or(codes, piece::<S>(lines, const { Q::LAYOUT.pieces()[QUAD][1] }));
            }
            if const { Q::LAYOUT.pieces()[QUAD][2].mask != 0 } {
                codes = S::or(codes, piece::<S>(lines, const { Q::LAYOUT.pieces()[QUAD][2] }));
            }
            codes
        }
    }

    /// The scales (`TERM` = 0) or offsets (`TERM` = 1) of sub-block `run`, for one SIMD vector of output features.
    #[inline(always)]
    pub unsafe fn term<S: Simd, const TERM: usize>(&self, run: usize, vector: usize) -> S::F {
        // SAFETY: the caller upholds the type's safety contract.
        unsafe {
            let all = self.block.add(const { TERM * Q::LAYOUT.scale_bytes() });
            let at = run * PANEL + vector * S::LANES;
            match const { Q::LAYOUT.scales } {
                Scales::F16 => S::load_f16(all.cast::<u16>().add(at)),
                Scales::Bf16 => S::load_bf16(all.cast::<u16>().add(at)),
                Scales::F32 => S::load(all.cast::<f32>().add(at)),
                Scales::Bytes(unit) => {
                    let common = S::load_f16(self.group.cast::<u16>().add(TERM * PANEL + vector * S::LANES));
                    S::mul(S::mul(common, S::splat(unit)), S::load_i8(all.cast::<i8>().add(at)))
                }
            }
        }
    }

    /// The zero point that remains to be subtracted from [`number`](Self::number).
    const ZERO: f32 = match Q::LAYOUT.numbers {
        Numbers::ZeroPoint(zero) if Q::LAYOUT.bits < 8 => zero as f32,
        _ => 0.0,
    };

    const TABLE: [f32; 16] = {
        let mut values = [0.0; 16];
        let mut i = 0;
        while let (Numbers::Table(table), true) = (Q::LAYOUT.numbers, i < 16) {
            values[i] = table[i] as f32;
            i += 1;
        }
        values
    };

    /// The unscaled weight in byte `i` of each SIMD lane of `codes`, plus [`ZERO`](Self::ZERO).
    #[inline(always)]
    unsafe fn number<S: Simd>(codes: S::I, i: u32) -> S::F {
        // SAFETY: the caller guarantees that the instruction set is available.
        unsafe {
            if const { matches!(Q::LAYOUT.numbers, Numbers::Table(_)) } {
                S::lookup(S::shr(codes, 8 * i), &Self::TABLE)
            } else if const { Q::LAYOUT.bits <= 4 } {
                S::nibble(S::shr(codes, 8 * i))
            } else if const { Q::LAYOUT.bits < 8 } {
                S::to_f(S::and(S::shr(codes, 8 * i), S::splat_i(0xff)))
            } else {
                S::to_f(S::sra(S::shl(S::xor(codes, S::splat_i(0x8080_8080)), 24 - 8 * i), 24))
            }
        }
    }

    /// Unpacks all of the block's weights to one per byte. Skipped for 4- and 8-bit layouts, which are read directly.
    #[inline(always)]
    unsafe fn quads<S: Simd, const V: usize>(&self) -> [[S::I; V]; QUADS] {
        // SAFETY: the caller upholds the type's safety contract.
        unsafe {
            let mut quads = [[S::splat_i(0); V]; QUADS];
            if const { !matches!(Q::LAYOUT.bits, 4 | 8) } {
                for v in 0..V {
                    each_quad!(QUAD => quads[QUAD][v] = self.codes::<S, QUAD>(v));
                }
            }
            quads
        }
    }

    /// The quantized weights of eight consecutive input features (two quads), as input for [`number`](Self::number).
    #[inline(always)]
    unsafe fn pair<S: Simd, const V: usize>(&self, quads: &[[S::I; V]; QUADS], pair: usize) -> [[S::I; V]; 2] {
        // SAFETY: the caller upholds the type's safety contract.
        unsafe {
            let lines = self.block.add(const { Q::LAYOUT.lines() }).cast::<u32>();
            lanes!([[S::splat_i(0); V]; 2], i => lanes!([S::splat_i(0); V], v => match const { Q::LAYOUT.bits } {
                4 => S::shr(S::load_i(lines.add(pair * PANEL).add(v * S::LANES)), 4 * i as u32),
                8 => S::load_i(lines.add(2 * pair * PANEL).add(i * PANEL + v * S::LANES)),
                _ => quads[2 * pair + i][v],
            }))
        }
    }
}

/// Extracts one bit field of each quantized weight and shifts it into position.
#[inline(always)]
unsafe fn piece<S: Simd>(lines: *const u32, piece: Piece) -> S::I {
    // SAFETY: `lines` points to a SIMD vector in the first `LINE` bytes of a block's quantized weights.
    unsafe {
        let line = S::load_i(lines.add(piece.line * LINE / 4));
        S::and(S::shr(line, piece.from - piece.to), S::splat_i(u32::from_le_bytes([piece.mask; 4])))
    }
}

impl<Q: Quantized> Format for Q {
    const K: usize = BLOCK * Q::LAYOUT.blocks();
    const BYTES: usize = Q::LAYOUT.head() + Q::LAYOUT.blocks() * Q::LAYOUT.block_bytes();
    const PREFETCHES: bool = Q::LAYOUT.blocks() > 1;

    fn pack(dtype: DType, row: &[u8], lane: usize, panel: &mut [u8]) {
        Q::LAYOUT.pack(const { &Q::LAYOUT.pieces() }, dtype, row, lane, panel);
    }

    fn unpack_lane(group: &[u8], lane: usize, out: &mut [f32]) {
        Q::LAYOUT.read(const { &Q::LAYOUT.pieces() }, group, lane, out);
    }

    #[inline(always)]
    unsafe fn gemv<S: Simd, const V: usize, const R: usize>(
        group: *const u8,
        x: &[*const f32; R],
        sums: &[*const f32; R],
        acc: &mut [[S::F; V]; R],
    ) {
        let len = const { Q::LAYOUT.run };
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for index in 0..Q::K / BLOCK {
                let block = Packed::<Q>::new(group, index);
                if Q::PREFETCHES {
                    block.prefetch_part::<S>(0, 1);
                }
                let quads = block.quads::<S, V>();
                for run in 0..BLOCK / len {
                    let first = index * BLOCK + run * len;
                    let mut part = [[S::splat(0.0); V]; R];
                    for pair in 0..len / 8 {
                        let codes = block.pair::<S, V>(&quads, run * len / 8 + pair);
                        for k in 0..8 {
                            for v in 0..V {
                                let number = Packed::<Q>::number::<S>(codes[k / 4][v], k as u32 % 4);
                                for r in 0..R {
                                    part[r][v] =
                                        S::fma(number, S::splat(*x[r].add(first).add(8 * pair + k)), part[r][v]);
                                }
                            }
                        }
                    }
                    for r in 0..R {
                        let sums = sums[r].add(first / SUM);
                        let sum = S::splat(if len == SUM { *sums } else { *sums + *sums.add(1) });
                        for v in 0..V {
                            if const { Packed::<Q>::ZERO != 0.0 } {
                                part[r][v] = S::fma(sum, S::splat(-Packed::<Q>::ZERO), part[r][v]);
                            }
                            acc[r][v] = S::fma(part[r][v], block.term::<S, 0>(run, v), acc[r][v]);
                            if const { Q::LAYOUT.has_offsets() } {
                                acc[r][v] = S::fma(sum, block.term::<S, 1>(run, v), acc[r][v]);
                            }
                        }
                    }
                }
            }
        }
    }

    #[inline(always)]
    unsafe fn unpack<S: Simd, const V: usize>(group: *const u8, out: *mut f32) {
        let len = const { Q::LAYOUT.run };
        // SAFETY: the caller upholds the trait's safety contract.
        unsafe {
            for index in 0..Q::K / BLOCK {
                let block = Packed::<Q>::new(group, index);
                let quads = block.quads::<S, V>();
                for run in 0..BLOCK / len {
                    let scales = lanes!(S, V, v => block.term::<S, 0>(run, v));
                    let offsets = lanes!(S, V, v => match const { Q::LAYOUT.has_offsets() } {
                        true => block.term::<S, 1>(run, v),
                        false => S::mul(scales[v], S::splat(-Packed::<Q>::ZERO)),
                    });
                    for pair in run * len / 8..(run + 1) * len / 8 {
                        let codes = block.pair::<S, V>(&quads, pair);
                        let out = out.add((index * BLOCK + 8 * pair) * PANEL);
                        for k in 0..8 {
                            for v in 0..V {
                                let number = Packed::<Q>::number::<S>(codes[k / 4][v], k as u32 % 4);
                                S::store(out.add(k * PANEL + v * S::LANES), S::fma(number, scales[v], offsets[v]));
                            }
                        }
                    }
                }
            }
        }
    }
}
