//! GGUF's ternary (−1, 0, 1) and binary (−1, 1) formats, with one scale per block.

use super::quant::half_at;
use crate::device::tensor::DType;

/// Unscaled weight `i` of a block, plus 1 to make it unsigned.
pub(super) fn code(dtype: DType, block: &[u8], i: usize) -> u8 {
    match dtype {
        DType::Q1_0 => (block[2 + i / 8] >> (i % 8) & 1) * 2,
        // Same layout as Q2_K, without the 16 scale bytes before the weights.
        DType::Tq2_0 => block[i / 128 * 32 + i % 32] >> (2 * (i / 32 % 4)) & 3,
        DType::Tq1_0 => {
            // Five base-3 digits per byte (four in the last four bytes). Consecutive elements are in consecutive bytes.
            let (first, width, i) = match i {
                0..160 => (0, 32, i),
                160..240 => (32, 16, i - 160),
                _ => (48, 4, i - 240),
            };
            // A byte is a fixed-point fraction of 256; multiplying by 3 moves its next base-3 digit into the integer
            // part.
            let rest = block[first + i % width].wrapping_mul([1, 3, 9, 27, 81][i / width]);
            ((u16::from(rest) * 3) >> 8) as u8
        }
        other => unreachable!("{other} is not a ternary or binary format"),
    }
}

pub(super) fn scale(dtype: DType, block: &[u8]) -> f32 {
    half_at(block, if dtype == DType::Q1_0 { 0 } else { block.len() - 2 })
}

/// Dequantizes one block.
pub(super) fn dequantize(dtype: DType, block: &[u8], out: &mut [f32]) {
    let scale = scale(dtype, block);
    for (i, x) in out.iter_mut().enumerate() {
        *x = scale * (f32::from(code(dtype, block, i)) - 1.0);
    }
}

#[cfg(test)]
mod tests {
    use half::f16;

    use super::*;
    use crate::device::cpu::quant::dequantize_row;

    #[test]
    fn q1_0_bits_are_signs() {
        let block = [&f16::from_f32(0.5).to_le_bytes()[..], &[0b0000_0110; 16]].concat();
        let mut values = [0.0; 128];
        dequantize_row(DType::Q1_0, &block, &mut values);
        assert_eq!(values[..9], [-0.5, 0.5, 0.5, -0.5, -0.5, -0.5, -0.5, -0.5, -0.5]);
    }
}
