//! INT8 weights from llm-compressor, with `weight_scale` per tensor, channel or group of input features:
//!
//! - `int-quantized` (W8A8): `weight [out, in]` in I8.
//! - `pack-quantized` (W8A16): `weight_packed [out, in / 4]` in I32, whose bytes are the weights plus 128. Its shape
//!   tells it from INT4, so a checkpoint may mix the two.
//!
//! They are repacked to Q8_0 blocks, which rounds the scales to f16.

use std::ops::Range;

use distkv_compute::device::tensor::DType;
use half::f16;
use safetensors::Dtype;

use super::repack::{FLOATS, Inputs, Repack, RepackPlan, TensorRef, Tensors};
use crate::params::Location;
use crate::weights::par_fill_rows;
use distkv_error::model::{ModelError, Result};

/// Elements per Q8_0 block.
const BLOCK: usize = 32;
const BYTES: usize = DType::Q8_0.block_bytes();

/// The source tensors of an INT8 parameter.
#[derive(Clone, Debug)]
pub(super) struct Int8Weight {
    /// The parameter's first output feature in the tensor.
    first: usize,
    ins: usize,
    codes: TensorRef,
    scales: TensorRef,
    /// Scales per output feature; 0 means one scale for the whole tensor.
    groups: usize,
}

pub(super) fn find(
    tensors: &Tensors<'_>,
    location: &Location,
    (rows, ins): (usize, usize),
) -> Result<Option<RepackPlan>> {
    let name = |suffix: &str| format!("{}{suffix}", location.tensor);
    let outs = location.rows;
    let layouts = [(name(""), Dtype::I8, [outs, ins]), (name("_packed"), Dtype::I32, [outs, ins / 4])];
    let found = layouts.into_iter().find_map(|(codes, dtype, shape)| {
        let tensor = tensors.found.get(&codes).filter(|tensor| tensor.dtype == dtype)?;
        (dtype == Dtype::I8 || tensor.shape == shape).then_some((tensor, codes, shape))
    });
    let Some((tensor, codes, code_shape)) = found else { return Ok(None) };
    let reject = |name: &str, problem: String| Err(ModelError::tensor(tensors.files[tensor.file].0, name, problem));
    if !ins.is_multiple_of(BLOCK) {
        return reject(&codes, format!("shape [{outs}, {ins}]: INT8 needs a multiple of {BLOCK} input features"));
    }
    for (unsupported, what) in [(name("_zero_point"), "zero points are"), (name("_g_idx"), "activation order is")] {
        if tensors.found.contains_key(&unsupported) {
            return reject(&unsupported, format!("{what} not supported for INT8 weights"));
        }
    }
    let code_ref = tensors.required(&codes, &[tensor.dtype], &code_shape)?;
    let scales = name("_scale");
    let shape = tensors.found.get(&scales).map(|scale| scale.shape.clone()).unwrap_or_default();
    let groups = match *shape.as_slice() {
        [] | [1] => 0,
        [n] if n == outs => 1,
        [_, groups] if (1..=ins / BLOCK).contains(&groups) && ins.is_multiple_of(groups * BLOCK) => groups,
        _ => return reject(&scales, format!("shape {shape:?} is not valid for a [{outs}, {ins}] weight")),
    };
    let expected: &[usize] = if shape.len() == 2 { &[outs, groups] } else { &shape };
    let scale_ref = tensors.required(&scales, &FLOATS, expected)?;
    let (file, extent) = code_ref.extent(DType::Q8_0, (rows, ins), location.first * ins..(location.first + rows) * ins);
    let weight = Int8Weight { first: location.first, ins, codes: code_ref, scales: scale_ref, groups };
    Ok(Some(RepackPlan { repack: Repack::Int8(weight), file, extent, used: vec![codes, scales, name("_shape")] }))
}

impl Int8Weight {
    pub fn repack(&self, inputs: &Inputs<'_>, rows: Range<usize>) -> (DType, Vec<u8>) {
        let codes = self.codes.data(inputs);
        let scales = self.scales.data(inputs);
        let group_size = self.ins / self.groups.max(1);
        let offset = if self.codes.dtype == Dtype::I32 { 128 } else { 0 };
        let bytes = par_fill_rows(rows.len(), self.ins / BLOCK * BYTES, &|row, bytes| {
            let out = self.first + rows.start + row;
            for (block, bytes) in bytes.as_chunks_mut::<BYTES>().0.iter_mut().enumerate() {
                let at = if self.groups == 0 { 0 } else { out * self.groups + block * BLOCK / group_size };
                bytes[..2].copy_from_slice(&f16::from_f32(scales.float(at)).to_le_bytes());
                bytes[2..].copy_from_slice(&codes.bytes[out * self.ins + block * BLOCK..][..BLOCK]);
                bytes[2..].iter_mut().for_each(|code| *code = code.wrapping_sub(offset));
            }
        });
        (DType::Q8_0, bytes)
    }
}
