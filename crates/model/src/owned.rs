//! Tensors that are derived from a checkpoint's while it is loaded.

use std::borrow::Cow;
use std::ops::Range;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::{DType, RawTensor, Scales};
use half::{bf16, f16};

/// The rows and columns that share a scale, and the scales.
pub(super) type CowScales<'a> = ((usize, usize), Cow<'a, [f32]>);

/// A [`RawTensor`] that may own its data.
pub(super) struct CowTensor<'a> {
    pub dtype: DType,
    pub rows: usize,
    pub cols: usize,
    pub bytes: Cow<'a, [u8]>,
    pub scales: Option<CowScales<'a>>,
}

pub(super) type OwnedTensor = CowTensor<'static>;

impl CowTensor<'_> {
    pub fn view(&self) -> RawTensor<'_> {
        let Self { dtype, rows, cols, .. } = *self;
        let scales = self.scales.as_ref().map(|(block, values)| Scales { block: *block, values });
        RawTensor { dtype, rows, cols, bytes: &self.bytes, stored: None, scales }
    }
}

impl OwnedTensor {
    /// Stores `values` as `like` if that is f32 or f16, and otherwise as bf16.
    pub fn dense(like: DType, cols: usize, values: &[f32]) -> Self {
        let (dtype, bytes): (DType, Vec<u8>) = match like {
            DType::F32 => (like, bytemuck::cast_slice(values).to_vec()),
            DType::F16 => (like, values.iter().flat_map(|&value| f16::from_f32(value).to_le_bytes()).collect()),
            _ => (DType::Bf16, values.iter().flat_map(|&value| bf16::from_f32(value).to_le_bytes()).collect()),
        };
        Self { dtype, rows: values.len() / cols, cols, bytes: bytes.into(), scales: None }
    }

    pub fn vector(values: &[f32]) -> Self {
        Self::dense(DType::F32, values.len(), values)
    }

    /// The given rows of `tensor`, one range after another. They stay quantized, unless a range cuts an FP8 scale block.
    pub fn gather(tensor: &RawTensor<'_>, ranges: &[Range<usize>]) -> Self {
        let RawTensor { dtype, cols, .. } = *tensor;
        let rows = ranges.iter().map(Range::len).sum();
        let row_bytes = tensor.bytes.len() / tensor.rows;
        let scales: Option<CowScales<'static>> = match tensor.scales {
            None => None,
            Some(Scales { block: (high, wide), values }) if high >= tensor.rows => {
                Some(((rows, wide), values.to_vec().into()))
            }
            Some(scales) if ranges.iter().all(|r| r.start % scales.block.0 == 0 && r.len() % scales.block.0 == 0) => {
                let firsts = ranges.iter().flat_map(|range| range.clone().step_by(scales.block.0));
                Some((scales.block, firsts.flat_map(|row| scales.row(row, cols)).copied().collect()))
            }
            Some(_) => return Self::gather(&Self::dense(dtype, cols, &dequantize(tensor)).view(), ranges),
        };
        let bytes = ranges.iter().map(|range| &tensor.bytes[range.start * row_bytes..range.end * row_bytes]);
        Self { dtype, rows, cols, bytes: bytes.collect::<Vec<_>>().concat().into(), scales }
    }

    /// True if [`scaled`](Self::scaled) keeps weights of this type as small and as precise as they are.
    pub fn scales_exactly(dtype: DType) -> bool {
        matches!(dtype, DType::F32 | DType::F16 | DType::Bf16 | DType::F8E4m3 | DType::Nvfp4)
    }

    /// `tensor` times a power of two.
    pub fn scaled(tensor: &RawTensor<'_>, factor: f32) -> Self {
        let RawTensor { dtype, rows, cols, .. } = *tensor;
        let times = |values: &[f32]| values.iter().map(|value| value * factor).collect::<Vec<_>>();
        match (dtype, tensor.scales) {
            (_, Some(Scales { block, values })) => {
                let scales = Some((block, times(values).into()));
                Self { dtype, rows, cols, bytes: tensor.bytes.to_vec().into(), scales }
            }
            (DType::Nvfp4, _) => {
                let mut bytes = tensor.bytes.to_vec();
                for block in bytes.chunks_exact_mut(dtype.block_bytes()) {
                    let multiplier = &mut block.as_chunks_mut().0[0];
                    *multiplier = (f32::from_le_bytes(*multiplier) * factor).to_le_bytes();
                }
                Self { dtype, rows, cols, bytes: bytes.into(), scales: None }
            }
            // The product may leave the range of f16.
            _ => Self::dense(if dtype == DType::F16 { DType::F32 } else { dtype }, cols, &times(&dequantize(tensor))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 8 × 32 weights in each way that a scale can be stored.
    fn tensors() -> Vec<OwnedTensor> {
        let codes: Vec<u8> = (0..256).map(|i| (i * 7 % 100) as u8).collect();
        let fp8 = |block: (usize, usize)| {
            let values = (0..8 / block.0 * (32 / block.1)).map(|i| 2f32.powi(i as i32 - 3)).collect();
            OwnedTensor {
                dtype: DType::F8E4m3,
                rows: 8,
                cols: 32,
                bytes: codes.clone().into(),
                scales: Some((block, values)),
            }
        };
        let nvfp4 = codes.chunks(32).flat_map(|row| [&0.75f32.to_le_bytes(), &row[..18]].concat());
        let nvfp4 = OwnedTensor { dtype: DType::Nvfp4, rows: 8, cols: 32, bytes: nvfp4.collect(), scales: None };
        let dense = |dtype| {
            OwnedTensor::dense(dtype, 32, &codes.iter().map(|code| f32::from(*code) / 4096.0).collect::<Vec<_>>())
        };
        vec![fp8((8, 32)), fp8((1, 32)), fp8((2, 16)), fp8((4, 16)), nvfp4, dense(DType::Bf16), dense(DType::F16)]
    }

    #[test]
    fn gathered_rows_keep_their_values() {
        for (index, tensor) in tensors().iter().enumerate() {
            let all = dequantize(&tensor.view());
            let gathered = OwnedTensor::gather(&tensor.view(), &[6..8, 0..2]);
            assert_eq!(dequantize(&gathered.view()), [&all[192..], &all[..64]].concat(), "{index}");
            assert_eq!(gathered.dtype == tensor.dtype, index != 3, "only blocks of 4 rows are cut");
        }
    }

    #[test]
    fn scaling_by_a_power_of_two_is_exact() {
        for tensor in tensors() {
            assert!(OwnedTensor::scales_exactly(tensor.dtype));
            let want: Vec<_> = dequantize(&tensor.view()).iter().map(|value| value / 65536.0).collect();
            assert_eq!(
                dequantize(&OwnedTensor::scaled(&tensor.view(), 1.0 / 65536.0).view()),
                want,
                "{}",
                tensor.dtype
            );
        }
    }
}
