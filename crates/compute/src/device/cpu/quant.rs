//! Scalar code to dequantize one row of any weight format to f32. The packed layouts are tested against it.

use half::{bf16, f16};

use super::{codebooks, ternary};
use crate::device::tensor::DType;
use crate::e4m3;

/// Dequantizes `out.len()` elements; `bytes` must hold exactly that many. FP8 scales are not applied.
pub fn dequantize_row(dtype: DType, bytes: &[u8], out: &mut [f32]) {
    assert_eq!(Some(bytes.len()), dtype.bytes(out.len()), "wrong size for {} {dtype} elements", out.len());
    match dtype {
        DType::F32 => each::<4>(bytes, out, f32::from_le_bytes),
        DType::F16 => each::<2>(bytes, out, |b| f16::from_le_bytes(b).to_f32()),
        DType::Bf16 => each::<2>(bytes, out, |b| bf16::from_le_bytes(b).to_f32()),
        DType::F8E4m3 => each::<1>(bytes, out, |[code]| e4m3::to_f32(code)),
        DType::Q8_0 => blocks::<34, 32>(bytes, out, q8_0),
        DType::Q4_0 => blocks::<18, 32>(bytes, out, q4_0),
        DType::Q4_1 => blocks::<20, 32>(bytes, out, q4_1),
        DType::Q5_0 => blocks::<22, 32>(bytes, out, q5_0),
        DType::Q5_1 => blocks::<24, 32>(bytes, out, q5_1),
        DType::Q2K => blocks::<84, 256>(bytes, out, q2_k),
        DType::Q3K => blocks::<110, 256>(bytes, out, q3_k),
        DType::Q4K => blocks::<144, 256>(bytes, out, q4_k),
        DType::Q5K => blocks::<176, 256>(bytes, out, q5_k),
        DType::Q6K => blocks::<210, 256>(bytes, out, q6_k),
        DType::Iq4Nl => blocks::<18, 32>(bytes, out, |block, out| table(half_at(block, 0), &block[2..], &IQ4, out)),
        DType::Iq4Xs => blocks::<136, 256>(bytes, out, iq4_xs),
        DType::Q1_0 => blocks::<18, 128>(bytes, out, |block, out| ternary::dequantize(dtype, block, out)),
        DType::Tq1_0 => blocks::<54, 256>(bytes, out, |block, out| ternary::dequantize(dtype, block, out)),
        DType::Tq2_0 => blocks::<66, 256>(bytes, out, |block, out| ternary::dequantize(dtype, block, out)),
        DType::Iq1S => blocks::<50, 256>(bytes, out, |block, out| codebooks::dequantize(dtype, block, out)),
        DType::Iq1M => blocks::<56, 256>(bytes, out, |block, out| codebooks::dequantize(dtype, block, out)),
        DType::Iq2Xxs => blocks::<66, 256>(bytes, out, |block, out| codebooks::dequantize(dtype, block, out)),
        DType::Iq2Xs => blocks::<74, 256>(bytes, out, |block, out| codebooks::dequantize(dtype, block, out)),
        DType::Iq2S => blocks::<82, 256>(bytes, out, |block, out| codebooks::dequantize(dtype, block, out)),
        DType::Iq3Xxs => blocks::<98, 256>(bytes, out, |block, out| codebooks::dequantize(dtype, block, out)),
        DType::Iq3S => blocks::<110, 256>(bytes, out, |block, out| codebooks::dequantize(dtype, block, out)),
        DType::Int4 => unreachable!("Int4 rows cannot be dequantized without their separate scales"),
        DType::Mxfp4 => blocks::<17, 32>(bytes, out, |block, out| table(mx_scale(block[0]), &block[1..], &MXFP4, out)),
        DType::Nvfp4 => blocks::<22, 32>(bytes, out, nvfp4),
    }
}

fn each<const N: usize>(bytes: &[u8], out: &mut [f32], read: impl Fn([u8; N]) -> f32) {
    for (x, b) in out.iter_mut().zip(bytes.as_chunks::<N>().0) {
        *x = read(*b);
    }
}

fn blocks<const B: usize, const L: usize>(bytes: &[u8], out: &mut [f32], read: impl Fn(&[u8; B], &mut [f32; L])) {
    for (x, b) in out.as_chunks_mut::<L>().0.iter_mut().zip(bytes.as_chunks::<B>().0) {
        read(b, x);
    }
}

/// The f16 at byte `at`.
pub(super) fn half_at(block: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([block[at], block[at + 1]]).to_f32()
}

fn q8_0(block: &[u8; 34], out: &mut [f32; 32]) {
    let d = half_at(block, 0);
    for (x, &q) in out.iter_mut().zip(&block[2..]) {
        *x = d * f32::from(q as i8);
    }
}

/// Element `i` of 32 in 16 bytes: the low nibbles are elements 0..16, the high nibbles the rest.
fn nibble(bytes: &[u8], i: usize) -> f32 {
    f32::from(if i < 16 { bytes[i] & 15 } else { bytes[i - 16] >> 4 })
}

fn q4_0(block: &[u8; 18], out: &mut [f32; 32]) {
    let d = half_at(block, 0);
    for (i, x) in out.iter_mut().enumerate() {
        *x = d * (nibble(&block[2..], i) - 8.0);
    }
}

fn q4_1(block: &[u8; 20], out: &mut [f32; 32]) {
    let d = half_at(block, 0);
    let m = half_at(block, 2);
    for (i, x) in out.iter_mut().enumerate() {
        *x = d * nibble(&block[4..], i) + m;
    }
}

/// 6-bit scale and minimum of sub-block `j` (of 8), from the 12 scale bytes of a Q4_K or Q5_K block.
pub(super) fn k_scale_min(s: &[u8], j: usize) -> (u8, u8) {
    if j < 4 {
        (s[j] & 63, s[j + 4] & 63)
    } else {
        (s[j + 4] & 15 | (s[j - 4] >> 6) << 4, s[j + 4] >> 4 | (s[j] >> 6) << 4)
    }
}

/// 5-bit quantized weight `i` of 32. `bytes` holds 4 bytes of fifth bits, followed by the low nibbles.
fn q5_code(bytes: &[u8], i: usize) -> f32 {
    nibble(&bytes[4..], i) + f32::from(bytes[i / 8] >> (i % 8) & 1) * 16.0
}

fn q5_0(block: &[u8; 22], out: &mut [f32; 32]) {
    let d = half_at(block, 0);
    for (i, x) in out.iter_mut().enumerate() {
        *x = d * (q5_code(&block[2..], i) - 16.0);
    }
}

fn q5_1(block: &[u8; 24], out: &mut [f32; 32]) {
    let d = half_at(block, 0);
    let m = half_at(block, 2);
    for (i, x) in out.iter_mut().enumerate() {
        *x = d * q5_code(&block[4..], i) + m;
    }
}

/// Unscaled weight for each 4-bit value of IQ4_NL and IQ4_XS.
pub(super) const IQ4: [f32; 16] =
    [-127., -104., -83., -65., -49., -35., -22., -10., 1., 13., 25., 38., 53., 69., 89., 113.];
/// The 16 values of the E2M1 4-bit float format.
pub(super) const MXFP4: [f32; 16] = [0., 0.5, 1., 1.5, 2., 3., 4., 6., -0., -0.5, -1., -1.5, -2., -3., -4., -6.];

fn table(scale: f32, codes: &[u8], values: &[f32; 16], out: &mut [f32]) {
    for (i, x) in out.iter_mut().enumerate() {
        *x = scale * values[nibble(codes, i) as usize];
    }
}

fn nvfp4(block: &[u8; 22], out: &mut [f32; 32]) {
    let scales = [0, 1].map(|half| nvfp4_scale(block, half));
    for (i, x) in out.iter_mut().enumerate() {
        *x = scales[i / 16] * MXFP4[nibble(&block[6..], i) as usize];
    }
}

/// The scale of one half of an NVFP4 block, times the tensor's multiplier.
pub(super) fn nvfp4_scale(block: &[u8], half: usize) -> f32 {
    crate::e4m3::to_f32(block[4 + half]) * f32::from_le_bytes(block.as_chunks().0[0])
}

/// Decodes an E8M0 scale (a power of two); 255 is NaN.
pub(super) fn mx_scale(exponent: u8) -> f32 {
    match exponent {
        0 => f32::from_bits(1 << 22),
        255 => f32::NAN,
        _ => f32::from_bits(u32::from(exponent) << 23),
    }
}

/// The scale of sub-block `j` of 8 of an IQ4_XS block.
pub(super) fn iq4_xs_scale(block: &[u8], j: usize) -> f32 {
    let low = block[4 + j / 2] >> (4 * (j % 2)) & 15;
    let high = u16::from_le_bytes([block[2], block[3]]) >> (2 * j) & 3;
    half_at(block, 0) * (f32::from(low) + f32::from(high) * 16.0 - 32.0)
}

fn iq4_xs(block: &[u8; 136], out: &mut [f32; 256]) {
    for (j, out) in out.as_chunks_mut::<32>().0.iter_mut().enumerate() {
        table(iq4_xs_scale(block, j), &block[8 + 16 * j..][..16], &IQ4, out);
    }
}

/// Quantized weight `i` of a Q2_K block.
fn q2_k_code(block: &[u8], i: usize) -> u8 {
    block[16 + i / 128 * 32 + i % 32] >> (2 * (i / 32 % 4)) & 3
}

fn q2_k(block: &[u8; 84], out: &mut [f32; 256]) {
    let d = half_at(block, 80);
    let dmin = half_at(block, 82);
    for (i, x) in out.iter_mut().enumerate() {
        let scale = block[i / 16] & 15;
        let min = block[i / 16] >> 4;
        *x = d * f32::from(scale) * f32::from(q2_k_code(block, i)) - dmin * f32::from(min);
    }
}

/// The 6-bit scale of 16-element sub-block `j` of a Q3_K block, minus 32.
pub(super) fn q3_k_scale(block: &[u8], j: usize) -> i8 {
    let s = &block[96..108];
    let low = s[j % 8] >> (j / 8 * 4) & 15;
    let high = s[8 + j % 4] >> (j / 4 * 2) & 3;
    (low | high << 4) as i8 - 32
}

/// Quantized weight `i` of a Q3_K block, in −4 ..= 3.
fn q3_k_code(block: &[u8], i: usize) -> i8 {
    let half = i / 128;
    let run = i / 32 % 4;
    let l = i % 32;
    let low = block[32 + half * 32 + l] >> (2 * run) & 3;
    let high = block[l] >> (half * 4 + run) & 1;
    (low | high << 2) as i8 - 4
}

fn q3_k(block: &[u8; 110], out: &mut [f32; 256]) {
    let d = half_at(block, 108);
    for (i, x) in out.iter_mut().enumerate() {
        *x = d * f32::from(q3_k_scale(block, i / 16)) * f32::from(q3_k_code(block, i));
    }
}

/// Gathers the fifth bits of sub-block `j` from the 32 high-bit bytes of a Q5_K block.
fn q5_k_fifth_bits(bytes: &[u8], j: usize) -> u32 {
    bytes.iter().enumerate().fold(0, |bits, (k, byte)| bits | u32::from(byte >> j & 1) << k)
}

fn q5_k(block: &[u8; 176], out: &mut [f32; 256]) {
    let d = half_at(block, 0);
    let dmin = half_at(block, 2);
    for (j, out) in out.as_chunks_mut::<32>().0.iter_mut().enumerate() {
        let (scale, min) = k_scale_min(&block[4..16], j);
        let scale = d * f32::from(scale);
        let min = dmin * f32::from(min);
        let fifth = q5_k_fifth_bits(&block[16..48], j);
        for (k, (x, b)) in out.iter_mut().zip(&block[48 + j / 2 * 32..][..32]).enumerate() {
            let q = b >> (4 * (j % 2)) & 15 | ((fifth >> k & 1) as u8) << 4;
            *x = scale * f32::from(q) - min;
        }
    }
}

fn q4_k(block: &[u8; 144], out: &mut [f32; 256]) {
    let d = half_at(block, 0);
    let dmin = half_at(block, 2);
    for j in 0..8 {
        let (scale, min) = k_scale_min(&block[4..16], j);
        let scale = d * f32::from(scale);
        let min = dmin * f32::from(min);
        let bytes = &block[16 + j / 2 * 32..][..32];
        for (x, &b) in out[j * 32..][..32].iter_mut().zip(bytes) {
            let q = if j % 2 == 0 { b & 15 } else { b >> 4 };
            *x = scale * f32::from(q) - min;
        }
    }
}

/// 6-bit quantized weight `i` of a Q6_K block.
fn q6_k_code(block: &[u8], i: usize) -> u8 {
    // In each half of 128 weights, four sets of 32 share 64 low-bit bytes and 32 high-bit bytes.
    let half = i / 128;
    let run = i / 32 % 4;
    let l = i % 32;
    let low = block[half * 64 + run % 2 * 32 + l];
    let low = if run < 2 { low & 15 } else { low >> 4 };
    low | (block[128 + half * 32 + l] >> (2 * run) & 3) << 4
}

fn q6_k(block: &[u8; 210], out: &mut [f32; 256]) {
    let d = half_at(block, 208);
    for (i, x) in out.iter_mut().enumerate() {
        let scale = d * f32::from(block[192 + i / 16] as i8);
        *x = scale * (f32::from(q6_k_code(block, i)) - 32.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(dtype: DType, bytes: &[u8]) -> Vec<f32> {
        let mut out = vec![f32::NAN; bytes.len() / dtype.block_bytes() * dtype.block_len()];
        dequantize_row(dtype, bytes, &mut out);
        out
    }

    fn half(x: f32) -> [u8; 2] {
        f16::from_f32(x).to_le_bytes()
    }

    #[test]
    fn plain_floats() {
        assert_eq!(read(DType::F32, &1.5f32.to_le_bytes()), [1.5]);
        assert_eq!(read(DType::F16, &half(-0.25)), [-0.25]);
        assert_eq!(read(DType::Bf16, &bf16::from_f32(3.0).to_le_bytes()), [3.0]);
    }

    #[test]
    fn blocks_of_32() {
        let codes: Vec<u8> = (0..32).map(|i: i32| (i - 16) as u8).collect();
        let expected: Vec<f32> = (0..32).map(|i| (i as f32 - 16.0) * 0.5).collect();
        assert_eq!(read(DType::Q8_0, &[&half(0.5)[..], &codes].concat()), expected);
        // Byte i holds i in its low and 15 − i in its high nibble.
        let nibbles: Vec<u8> = (0..16).map(|i| i | (15 - i) << 4).collect();
        let code = |i: usize| if i < 16 { i as f32 } else { 31.0 - i as f32 };
        let expected: Vec<f32> = (0..32).map(|i| (code(i) - 8.0) * 2.0).collect();
        assert_eq!(read(DType::Q4_0, &[&half(2.0)[..], &nibbles].concat()), expected);
        let expected: Vec<f32> = (0..32).map(|i| code(i) * 2.0 - 3.0).collect();
        assert_eq!(read(DType::Q4_1, &[&half(2.0)[..], &half(-3.0), &nibbles].concat()), expected);
    }

    #[test]
    fn q4_k_sub_blocks() {
        // Sub-block j: scale 5j + 1 and minimum 7j + 2 (six bits), packed as GGUF does.
        let scale = |j: u8| 5 * j + 1;
        let min = |j: u8| 7 * j + 2;
        let mut s = [0u8; 12];
        for j in 0..4 {
            s[j as usize] = scale(j) | (scale(j + 4) >> 4) << 6;
            s[j as usize + 4] = min(j) | (min(j + 4) >> 4) << 6;
            s[j as usize + 8] = scale(j + 4) & 15 | (min(j + 4) & 15) << 4;
        }
        let codes: Vec<u8> = (0..256).map(|i: u32| (i * 7 % 16) as u8).collect();
        let mut bytes = [&half(0.5)[..], &half(0.25), &s].concat();
        for pair in codes.chunks(64) {
            bytes.extend((0..32).map(|i| pair[i] | pair[i + 32] << 4));
        }
        let out = read(DType::Q4K, &bytes);
        for (i, &x) in out.iter().enumerate() {
            let j = (i / 32) as u8;
            assert_eq!(x, 0.5 * f32::from(scale(j)) * f32::from(codes[i]) - 0.25 * f32::from(min(j)), "element {i}");
        }
    }

    #[test]
    fn q6_k_sub_blocks() {
        let codes: Vec<u8> = (0..256).map(|i: u32| (i * 11 % 64) as u8).collect();
        let mut block = [0u8; 210];
        for (i, &code) in codes.iter().enumerate() {
            let half = i / 128;
            let run = i / 32 % 4;
            let l = i % 32;
            block[half * 64 + run % 2 * 32 + l] |= (code & 15) << (run / 2 * 4);
            block[128 + half * 32 + l] |= (code >> 4) << (2 * run);
        }
        for j in 0..16 {
            block[192 + j] = (j as i8 * 3 - 20) as u8;
        }
        block[208..].copy_from_slice(&half(0.125));
        for (i, &x) in read(DType::Q6K, &block).iter().enumerate() {
            let scale = 0.125 * (i as f32 / 16.0).floor().mul_add(3.0, -20.0);
            assert_eq!(x, scale * (f32::from(codes[i]) - 32.0), "element {i}");
        }
    }
}
