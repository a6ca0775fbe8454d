//! Random tensors in every format that a GPU loads.

use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::tensor::{DType, RawTensor, Scales};
use distkv_compute::e4m3;
use half::{bf16, f16};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::qualify::subject::Format;

/// Number of weights from which the magnitude of a quantized type's random blocks is estimated.
const SAMPLE: usize = 1 << 14;
/// A matrix repeats this many random rows, which makes large ones cheap. A prime, so that no two tiles are equal.
const DISTINCT_ROWS: usize = 509;
/// The largest FP8 value that is generated.
const FP8_RANGE: f32 = 256.0;

/// The quantized types, each with the byte offsets of the f16 scales in a block.
pub const TYPES: [(DType, &[usize]); 24] = [
    (DType::Q8_0, &[0]),
    (DType::Q4_0, &[0]),
    (DType::Q4_1, &[0, 2]),
    (DType::Q5_0, &[0]),
    (DType::Q5_1, &[0, 2]),
    (DType::Q2K, &[80, 82]),
    (DType::Q3K, &[108]),
    (DType::Q4K, &[0, 2]),
    (DType::Q5K, &[0, 2]),
    (DType::Q6K, &[208]),
    (DType::Iq4Nl, &[0]),
    (DType::Iq4Xs, &[0]),
    (DType::Mxfp4, &[]),
    (DType::Nvfp4, &[]),
    (DType::Q1_0, &[0]),
    (DType::Tq1_0, &[52]),
    (DType::Tq2_0, &[64]),
    (DType::Iq1S, &[0]),
    (DType::Iq1M, &[]),
    (DType::Iq2Xxs, &[0]),
    (DType::Iq2Xs, &[0]),
    (DType::Iq2S, &[0]),
    (DType::Iq3Xxs, &[0]),
    (DType::Iq3S, &[0]),
];

/// Random blocks of `len` weights, with plausible scales times `gain`. The scales of `Iq1M` ignore it.
pub fn random_blocks(random: &mut ChaCha8Rng, (dtype, halves): (DType, &[usize]), len: usize, gain: f32) -> Vec<u8> {
    let mut bytes: Vec<u8> = (0..len / dtype.block_len() * dtype.block_bytes()).map(|_| random.random()).collect();
    // A super-block's scale multiplies its sub-block scales.
    let max_scale = gain * if dtype.block_len() == 32 { 0.02 } else { 0.0004 };
    let multiplier = (dtype == DType::Nvfp4).then(|| gain * random.random_range(0.5..1.0) / 30_000.0);
    for block in bytes.chunks_exact_mut(dtype.block_bytes()) {
        for &at in halves {
            let half = f16::from_f32(random.random_range(-max_scale..max_scale));
            block[at..at + 2].copy_from_slice(&half.to_le_bytes());
        }
        match dtype {
            // The scale is a power of two, about 2⁻⁸.
            DType::Mxfp4 => block[0] = random.random_range(116..122u8).saturating_add_signed(gain.log2().round() as i8),
            // Each of the last four 16-bit words holds four bits of the scale.
            DType::Iq1M => block[55] = block[55] & 0x8f | 0x10,
            _ => {}
        }
        if let Some(multiplier) = multiplier {
            block[..4].copy_from_slice(&multiplier.to_le_bytes());
            block[4..6].fill_with(|| e4m3::from_f32(random.random_range(0.0..e4m3::MAX)));
        }
    }
    bytes
}

/// Uniform values between `-size` and `size` that bf16 represents exactly.
pub fn noise(random: &mut ChaCha8Rng, len: usize, size: f32) -> Vec<f32> {
    (0..len).map(|_| bf16::from_f32(random.random_range(-size..size)).to_f32()).collect()
}

/// An owned [`RawTensor`].
pub(super) struct Tensor {
    format: Format,
    shape: (usize, usize),
    bytes: Vec<u8>,
    scales: Vec<f32>,
}

impl Tensor {
    /// Stores `values` as `dtype` if that is a 16-bit type, and otherwise as f32.
    pub fn plain(dtype: DType, shape: (usize, usize), values: &[f32]) -> Self {
        let (dtype, bytes) = match dtype {
            DType::Bf16 => (dtype, values.iter().flat_map(|&value| bf16::from_f32(value).to_le_bytes()).collect()),
            DType::F16 => (dtype, values.iter().flat_map(|&value| f16::from_f32(value).to_le_bytes()).collect()),
            _ => (DType::F32, bytemuck::cast_slice(values).to_vec()),
        };
        Self { format: Format { dtype, scale_block: None }, shape, bytes, scales: Vec::new() }
    }

    /// A random matrix whose outputs are about `gain` times as large as its inputs.
    pub fn matrix(random: &mut ChaCha8Rng, format: Format, shape @ (rows, _): (usize, usize), gain: f32) -> Self {
        let mut tensor = Self::first_rows(random, format, shape, gain);
        let len = tensor.bytes.len() / rows.min(DISTINCT_ROWS) * rows;
        tensor.bytes = tensor.bytes.repeat(rows.div_ceil(DISTINCT_ROWS));
        tensor.bytes.truncate(len);
        tensor
    }

    /// As [`matrix`](Self::matrix), with the bytes of only the distinct rows.
    fn first_rows(random: &mut ChaCha8Rng, format: Format, shape @ (rows, cols): (usize, usize), gain: f32) -> Self {
        let len = rows.min(DISTINCT_ROWS) * cols;
        let rms = gain / (cols as f32).sqrt();
        // Of the uniform distribution with this RMS.
        let range = 3f32.sqrt() * rms;
        if let Some((block_rows, block_cols)) = format.scale_block {
            let bytes = (0..len).map(|_| e4m3::from_f32(random.random_range(-FP8_RANGE..FP8_RANGE))).collect();
            let count = rows.div_ceil(block_rows) * cols.div_ceil(block_cols);
            let scales = (0..count).map(|_| random.random_range(0.5..1.5) * range / FP8_RANGE).collect();
            let format = Format { scale_block: Some((block_rows.min(rows), block_cols.min(cols))), ..format };
            return Self { format, shape, bytes, scales };
        }
        let is_format = |(dtype, _): &(DType, _)| *dtype == format.dtype && dtype.bytes(cols).is_some();
        let Some(layout) = TYPES.into_iter().find(is_format) else {
            return Self::plain(format.dtype, shape, &noise(random, len, range));
        };
        let mut sample = vec![0.0; SAMPLE];
        dequantize_row(format.dtype, &random_blocks(random, layout, SAMPLE, 1.0), &mut sample);
        let gain = rms / (sample.iter().map(|weight| weight * weight).sum::<f32>() / SAMPLE as f32).sqrt();
        Self { format, shape, bytes: random_blocks(random, layout, len, gain), scales: Vec::new() }
    }

    pub fn view(&self) -> RawTensor<'_> {
        let Self { format: Format { dtype, scale_block }, shape: (rows, cols), .. } = *self;
        let scales = scale_block.map(|block| Scales { block, values: &self.scales });
        RawTensor { dtype, rows, cols, bytes: &self.bytes, stored: None, scales }
    }
}

#[cfg(test)]
mod tests {
    use distkv_compute::device::cpu::reference::dequantize;
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn matrices_of_every_format_keep_the_size_of_their_input() {
        let plain = TYPES.into_iter().map(|(dtype, _)| dtype).chain([DType::F32, DType::F16, DType::Bf16]);
        let fp8 = [(1, 4096), (128, 128), (4096, 4096)].map(|block| (DType::F8E4m3, Some(block)));
        for (dtype, scale_block) in plain.map(|dtype| (dtype, None)).chain(fp8) {
            let tensor =
                Tensor::matrix(&mut ChaCha8Rng::seed_from_u64(1), Format { dtype, scale_block }, (16, 1024), 1.0);
            assert_eq!(tensor.view().dtype, dtype);
            distkv_compute::device::fp8::check(&tensor.view()).unwrap();
            let gain = (dequantize(&tensor.view()).iter().map(|weight| weight * weight).sum::<f32>() / 16.0).sqrt();
            assert!((0.3..2.0).contains(&gain), "{dtype}: {gain}");
        }
    }
}
