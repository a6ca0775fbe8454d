//! Decodes GGUF and similar quantized blocks into a common affine form, for devices that keep weights quantized: an
//! integer *code* per weight, and scales and offsets shared by consecutive weights.

use super::quant::{IQ4, MXFP4, half_at, iq4_xs_scale, k_scale_min, mx_scale, nvfp4_scale, q3_k_scale};
use super::{codebooks, ternary};
use crate::device::tensor::DType;

/// Minimum number of consecutive weights that share a scale and an offset.
pub const RUN: usize = 16;

/// Dequantization parameters: `value = scale · code + offset`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Terms {
    pub scale: f32,
    pub offset: f32,
}

/// Describes the quantized weights (codes) that [`read`] produces for a dtype.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CodeFormat {
    /// Bits per quantized weight: 4 or 8.
    pub bits: u32,
    /// Consecutive weights that share a scale and an offset: 16 or 32.
    pub shared: usize,
    /// Lookup table for 4-bit quantized weights, in formats whose values are not evenly spaced.
    pub table: Option<[u8; 16]>,
    /// The format is FP4, in which one byte gives a scale and its offset.
    pub is_fp4: bool,
}

impl CodeFormat {
    /// Bytes of a device's scales and offsets for this many weights: two 16-bit floats per group, or one byte.
    pub fn scale_bytes(&self, weights: usize) -> usize {
        weights / self.shared * if self.is_fp4 { 1 } else { 4 }
    }
}

/// Zero points of the lookup tables, which [`Terms::offset`] cancels. Powers of two keep it as exact as the scale.
const IQ4_ZERO: f32 = 128.0;
const E2M1_ZERO: f32 = 16.0;
const GRID_ZERO: f32 = 64.0;
const IQ4_TABLE: [u8; 16] = numbers(IQ4, 1.0, IQ4_ZERO);
/// E2M1 values are multiples of 0.5 from −6 to 6, so the table doubles them.
const E2M1_TABLE: [u8; 16] = numbers(MXFP4, 2.0, E2M1_ZERO);

const fn numbers(values: [f32; 16], factor: f32, zero: f32) -> [u8; 16] {
    let mut table = [0; 16];
    let mut i = 0;
    while i < 16 {
        table[i] = (values[i] * factor + zero) as u8;
        i += 1;
    }
    table
}

/// The [`CodeFormat`] of `dtype`, or `None` if it cannot be decoded into integers with scales and offsets.
pub const fn code_format(dtype: DType) -> Option<CodeFormat> {
    let (bits, shared, table) = match dtype {
        DType::Q4_0 | DType::Q4_1 | DType::Q4K | DType::Q1_0 | DType::Tq1_0 | DType::Tq2_0 => (4, 32, None),
        DType::Q2K | DType::Q3K => (4, 16, None),
        DType::Q5_0 | DType::Q5_1 | DType::Q5K | DType::Q8_0 => (8, 32, None),
        DType::Q6K => (8, 16, None),
        DType::Iq4Nl | DType::Iq4Xs => (4, 32, Some(IQ4_TABLE)),
        DType::Mxfp4 => (4, 32, Some(E2M1_TABLE)),
        DType::Nvfp4 => (4, 16, Some(E2M1_TABLE)),
        _ => {
            let Some(values) = codebooks::table(dtype) else { return None };
            let shared = if matches!(dtype, DType::Iq1M | DType::Iq2Xs | DType::Iq2S) { 16 } else { 32 };
            (4, shared, Some(numbers(*values, 1.0, GRID_ZERO)))
        }
    };
    Some(CodeFormat { bits, shared, table, is_fp4: matches!(dtype, DType::Mxfp4 | DType::Nvfp4) })
}

/// Destination of a decoded block.
struct Output<'a> {
    codes: &'a mut [u8],
    terms: &'a mut [Terms],
}

impl Output<'_> {
    /// Fills quantized weights, scales and offsets from closures. Generic, to avoid an indirect call per weight.
    fn all(&mut self, code: impl Fn(usize) -> u8, terms_at: impl Fn(usize) -> Terms) {
        self.codes.iter_mut().enumerate().for_each(|(i, to)| *to = code(i));
        self.terms.iter_mut().enumerate().for_each(|(j, to)| *to = terms_at(j));
    }

    /// Like `all`, for formats that store the low and the high bits of every 32 weights in two bit planes of 32 bytes.
    /// `place` returns the byte offset and first bit of each plane; `bits` holds their widths.
    fn planes(
        &mut self,
        block: &[u8],
        bits: [u32; 2],
        place: impl Fn(usize) -> [(usize, usize); 2],
        terms_at: impl Fn(usize) -> Terms,
    ) {
        for (j, codes) in self.codes.as_chunks_mut::<32>().0.iter_mut().enumerate() {
            let place = place(j);
            for (i, codes) in codes.as_chunks_mut::<8>().0.iter_mut().enumerate() {
                let plane = |n: usize| {
                    let eight = u64::from_le_bytes(block[place[n].0..].as_chunks().0[i]);
                    eight >> place[n].1 & u64::from_le_bytes([(1 << bits[n]) - 1; 8])
                };
                *codes = (plane(0) | plane(1) << bits[0]).to_le_bytes();
            }
        }
        self.terms.iter_mut().enumerate().for_each(|(j, to)| *to = terms_at(j));
    }

    /// Adds the fifth (highest) bit to each of 32 quantized weights.
    fn fifths(&mut self, bits: &[u8]) {
        for (codes, &bits) in self.codes.as_chunks_mut::<8>().0.iter_mut().zip(bits) {
            // Each byte isolates one bit, and the addition carries that bit to the top of the byte.
            let own = (u64::from_le_bytes([bits; 8]) & 0x8040_2010_0804_0201) + u64::from_le_bytes([0x7f; 8]);
            *codes = (u64::from_le_bytes(*codes) | own >> 3 & u64::from_le_bytes([16; 8])).to_le_bytes();
        }
    }

    /// Like `all`, for formats that store every 32 quantized weights as nibbles, low nibbles first.
    fn nibbles(&mut self, bytes: &[u8], terms_at: impl Fn(usize) -> Terms) {
        for (codes, bytes) in self.codes.as_chunks_mut::<32>().0.iter_mut().zip(bytes.as_chunks::<16>().0) {
            codes[..16].copy_from_slice(&bytes.map(|byte| byte & 15));
            codes[16..].copy_from_slice(&bytes.map(|byte| byte >> 4));
        }
        self.terms.iter_mut().enumerate().for_each(|(j, to)| *to = terms_at(j));
    }
}

/// Decodes one block of a dtype that has a [`code_format`]: an integer per weight and a [`Terms`] per [`RUN`] weights.
pub fn read(dtype: DType, block: &[u8], codes: &mut [u8], terms: &mut [Terms]) {
    assert!(
        block.len() == dtype.block_bytes() && codes.len() == dtype.block_len() && terms.len() * RUN == codes.len(),
        "buffer sizes do not match one {dtype} block"
    );
    // Most formats begin with their scale.
    let d = half_at(block, 0);
    let mut to = Output { codes, terms };
    let from = |scale: f32, zero: f32| Terms { scale, offset: -zero * scale };
    match dtype {
        DType::Q8_0 => {
            to.codes.copy_from_slice(&block[2..].as_chunks::<32>().0[0].map(|code| code ^ 0x80));
            to.terms.fill(from(d, 128.0));
        }
        DType::Q4_0 => to.nibbles(&block[2..], |_| from(d, 8.0)),
        DType::Q1_0 | DType::Tq1_0 | DType::Tq2_0 => {
            to.all(|i| ternary::code(dtype, block, i), |_| from(ternary::scale(dtype, block), 1.0))
        }
        DType::Q4_1 => to.nibbles(&block[4..], |_| Terms { scale: d, offset: half_at(block, 2) }),
        DType::Q5_0 => {
            to.nibbles(&block[6..], |_| from(d, 16.0));
            to.fifths(&block[2..6]);
        }
        DType::Q5_1 => {
            let offset = half_at(block, 2);
            to.nibbles(&block[8..], |_| Terms { scale: d, offset });
            to.fifths(&block[4..8]);
        }
        DType::Q2K => {
            let d = half_at(block, 80);
            let min = half_at(block, 82);
            let terms_at =
                |j: usize| Terms { scale: d * f32::from(block[j] & 15), offset: -min * f32::from(block[j] >> 4) };
            to.planes(block, [2, 0], |j| [(16 + j / 4 * 32, j % 4 * 2), (0, 0)], terms_at);
        }
        DType::Q3K => {
            let d = half_at(block, 108);
            let terms_at = |j| from(d * f32::from(q3_k_scale(block, j)), 4.0);
            to.planes(block, [2, 1], |j| [(32 + j / 4 * 32, j % 4 * 2), (0, j)], terms_at);
        }
        DType::Q4K | DType::Q5K => {
            let min = half_at(block, 2);
            let fifth = u32::from(dtype == DType::Q5K);
            let terms: [_; 8] = std::array::from_fn(|j| {
                let (scale, times) = k_scale_min(&block[4..16], j);
                Terms { scale: d * f32::from(scale), offset: -min * f32::from(times) }
            });
            to.planes(block, [4, fifth], |j| [(block.len() - 128 + j / 2 * 32, j % 2 * 4), (16, j)], |j| terms[j / 2]);
        }
        DType::Q6K => {
            let d = half_at(block, 208);
            let place = |j| [(j / 4 * 64 + j % 2 * 32, j / 2 % 2 * 4), (128 + j / 4 * 32, j % 4 * 2)];
            to.planes(block, [4, 2], place, |j| from(d * f32::from(block[192 + j] as i8), 32.0));
        }
        DType::Iq4Nl => to.nibbles(&block[2..], |_| from(d, IQ4_ZERO)),
        DType::Iq4Xs => to.nibbles(&block[8..], |j| from(iq4_xs_scale(block, j / 2), IQ4_ZERO)),
        DType::Mxfp4 => to.nibbles(&block[1..], |_| from(mx_scale(block[0]) / 2.0, E2M1_ZERO)),
        DType::Nvfp4 => to.nibbles(&block[6..], |j| from(nvfp4_scale(block, j) / 2.0, E2M1_ZERO)),
        _ => {
            // Codebook entries cover eight or four elements, so decode eight at a time.
            for (i, to) in to.codes.as_chunks_mut::<8>().0.iter_mut().enumerate() {
                *to = codebooks::codes(dtype, block, i);
            }
            for (j, to) in to.terms.iter_mut().enumerate() {
                *to = from(codebooks::scale(dtype, block, j), GRID_ZERO);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use half::f16;

    use super::*;
    use crate::device::cpu::quant::dequantize_row;

    #[test]
    fn affine_form_matches_dequantize_row() {
        use DType::*;
        let mut state = 5u64;
        let mut random = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as u32
        };
        // Each dtype with the byte offsets of its f16 fields.
        let types: [(DType, &[usize]); 24] = [
            (Q8_0, &[0]),
            (Q4_0, &[0]),
            (Q4_1, &[0, 2]),
            (Q5_0, &[0]),
            (Q5_1, &[0, 2]),
            (Q2K, &[80, 82]),
            (Q3K, &[108]),
            (Q4K, &[0, 2]),
            (Q5K, &[0, 2]),
            (Q6K, &[208]),
            (Iq4Nl, &[0]),
            (Iq4Xs, &[0]),
            (Mxfp4, &[]),
            (Nvfp4, &[]),
            (Q1_0, &[0]),
            (Tq1_0, &[52]),
            (Tq2_0, &[64]),
            (Iq1S, &[0]),
            (Iq1M, &[]),
            (Iq2Xxs, &[0]),
            (Iq2Xs, &[0]),
            (Iq2S, &[0]),
            (Iq3Xxs, &[0]),
            (Iq3S, &[0]),
        ];
        for (dtype, halves) in types {
            let CodeFormat { bits, shared, table, .. } = code_format(dtype).unwrap();
            for _ in 0..50 {
                let mut block: Vec<u8> = (0..dtype.block_bytes()).map(|_| random() as u8).collect();
                for &at in halves {
                    let half = f16::from_f32(random() as f32 / (1u32 << 30) as f32 - 1.0);
                    block[at..at + 2].copy_from_slice(&half.to_le_bytes());
                }
                match dtype {
                    // The scale is stored as four bits in each of the last four u16 words.
                    Iq1M => block[55] = block[55] & 15 | 0x30,
                    Mxfp4 => block[0] = (110 + random() % 30) as u8,
                    Nvfp4 => {
                        block[..4].copy_from_slice(&(0.1 + random() as f32 / 1e9).to_le_bytes());
                        block[4..6].iter_mut().for_each(|scale| *scale %= 0x7f);
                    }
                    _ => {}
                }
                let len = dtype.block_len();
                let mut codes = vec![0; len];
                let mut terms = vec![Terms::default(); len / RUN];
                read(dtype, &block, &mut codes, &mut terms);
                let mut want = vec![0.0; len];
                dequantize_row(dtype, &block, &mut want);
                for (i, want) in want.into_iter().enumerate() {
                    let Terms { scale, offset } = terms[i / RUN];
                    let code = table.map_or(codes[i], |table| table[usize::from(codes[i])]);
                    let got = scale * f32::from(code) + offset;
                    let tolerance = 1e-6 * (scale.abs() * 255.0 + offset.abs());
                    assert!((got - want).abs() <= tolerance, "{dtype}, element {i}: {got}, not {want}");
                    assert!(u32::from(codes[i]) < 1 << bits);
                    assert_eq!(terms[i / RUN], terms[i / shared * shared / RUN]);
                }
            }
        }
    }
}
