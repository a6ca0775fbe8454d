//! FP4 (E2M1) weights, with two adjacent elements per byte.
//!
//! | | FP4 values `[out, in / 2]` | `weight_scale` | per-tensor scale |
//! |---|---|---|---|
//! | NVFP4, llm-compressor | `weight_packed` | E4M3 per 16 input features | `weight_global_scale`, a divisor |
//! | NVFP4, Model Optimizer | `weight` | E4M3 per 16 input features | `weight_scale_2`, a multiplier |
//! | MXFP4, llm-compressor | `weight_packed` | a power of two per 32 input features | none |
//! | MXFP4, DeepSeek V4 | `weight`, as I8 | the same | none |
//!
//! FP4 layers are recognized by their dtypes: no other weights are U8, or I8 with E8M0 scales.

use std::ops::Range;

use distkv_compute::device::tensor::DType;
use distkv_compute::e2m1;
use safetensors::Dtype;

use super::repack::{Inputs, Repack, RepackPlan, TensorRef, Tensors};
use crate::params::Location;
use crate::weights::par_fill_rows;
use distkv_error::model::{ModelError, Result};

/// Elements per block in the device layout.
const BLOCK: usize = 32;

#[derive(Clone, Copy, Debug)]
enum ScaleKind {
    /// One FP8 scale per 16 elements, multiplied by this per-tensor scale.
    Multiplied(f32),
    /// One power-of-two scale per 32 elements, stored as its exponent (MXFP4).
    Exponents,
}

/// The source tensors of an FP4 parameter.
#[derive(Clone, Debug)]
pub(super) struct Fp4Weight {
    /// The parameter's first output feature in the tensor.
    first: usize,
    out_features: usize,
    in_features: usize,
    codes: TensorRef,
    scales: TensorRef,
    scale_kind: ScaleKind,
}

pub(super) fn find(
    tensors: &Tensors<'_>,
    location: &Location,
    (rows, in_features): (usize, usize),
) -> Result<Option<RepackPlan>> {
    let name = |end: &str| format!("{}{end}", location.tensor);
    let is = |name: &str, dtypes: &[Dtype]| tensors.found.get(name).is_some_and(|t| dtypes.contains(&t.dtype));
    let packed = name("_packed");
    let plain = name("");
    let scales = name("_scale");
    let by_compressor = is(&packed, &[Dtype::U8]);
    let by_deepseek = is(&plain, &[Dtype::I8, Dtype::U8]) && is(&scales, &[Dtype::F8_E8M0]);
    if !by_compressor && !by_deepseek && !is(&plain, &[Dtype::U8]) {
        return Ok(None);
    }
    let codes = if by_compressor { packed } else { plain };
    let out_features = location.rows;
    let code_ref = tensors.required(&codes, &[Dtype::U8, Dtype::I8], &[out_features, in_features / 2])?;
    if !in_features.is_multiple_of(BLOCK) {
        let file = tensors.found.get(&codes).map_or("", |tensor| tensors.files[tensor.file].0);
        let problem = format!("shape [{out_features}, {in_features}]: FP4 needs a multiple of {BLOCK} input features");
        return Err(ModelError::tensor(file, codes, problem));
    }
    const EXPONENTS: [Dtype; 2] = [Dtype::U8, Dtype::F8_E8M0];
    let (scale_kind, scale_ref, used) = if by_deepseek || by_compressor && is(&scales, &EXPONENTS) {
        (
            ScaleKind::Exponents,
            tensors.required(&scales, &EXPONENTS, &[out_features, in_features / 32])?,
            vec![codes, scales],
        )
    } else {
        let piece = tensors.required(&scales, &[Dtype::F8_E4M3], &[out_features, in_features / 16])?;
        let global = name(if by_compressor { "_global_scale" } else { "_scale_2" });
        let stored = tensors.scalar(&global, 2 * location.first / out_features)?;
        let scale_kind = ScaleKind::Multiplied(if by_compressor { stored.recip() } else { stored });
        (scale_kind, piece, vec![codes, scales, global])
    };
    let weight =
        Fp4Weight { first: location.first, out_features, in_features, codes: code_ref, scales: scale_ref, scale_kind };
    let part = location.first * in_features / 2..(location.first + rows) * in_features / 2;
    let (file, extent) = code_ref.extent(weight.dtype(), (rows, in_features), part);
    Ok(Some(RepackPlan { repack: Repack::Fp4(weight), file, extent, used }))
}

impl Fp4Weight {
    fn dtype(&self) -> DType {
        if matches!(self.scale_kind, ScaleKind::Exponents) { DType::Mxfp4 } else { DType::Nvfp4 }
    }

    pub fn repack(&self, inputs: &Inputs<'_>, rows: Range<usize>) -> (DType, Vec<u8>) {
        let stored = self.first + rows.start..self.first + rows.end;
        let [codes, scales] = [self.codes, self.scales].map(|it| it.rows(inputs, self.out_features, stored.clone()));
        let blocks = self.in_features / BLOCK;
        let size = self.dtype().block_bytes();
        let fill_nvfp4 = |first: usize, out: &mut [u8], multiplier: f32| {
            for (block, out) in (first..).zip(out.chunks_exact_mut(size)) {
                out[..4].copy_from_slice(&multiplier.to_le_bytes());
                out[4..6].copy_from_slice(&scales[2 * block..][..2]);
                out[6..].copy_from_slice(&e2m1::deinterleave(&codes.as_chunks().0[block]));
            }
        };
        let bytes = par_fill_rows(rows.len(), blocks * size, &|row, out| {
            let first = row * blocks;
            match self.scale_kind {
                ScaleKind::Multiplied(multiplier) => fill_nvfp4(first, out, multiplier),
                ScaleKind::Exponents => {
                    e2m1::fill_mxfp4(&codes[first * e2m1::BLOCK_BYTES..], &scales[first..], out);
                }
            }
        });
        (self.dtype(), bytes)
    }
}
