//! INT8 weights from llm-compressor (`int-quantized`, also called W8A8): `weight [out, in]` in I8, and `weight_scale`
//! per tensor, channel or group of input features. INT8 layers are recognized by their dtype.
//!
//! They are repacked to Q8_0 blocks, which rounds the scales to f16.

use half::f16;
use safetensors::Dtype;

use super::made::{Made, Piece, Recipe, Tensors};
use super::names::Place;
use crate::device::tensor::DType;
use crate::model::error::{ModelError, Result};
use crate::model::mapping::Mapping;
use crate::model::weights::by_rows;

/// Elements per Q8_0 block.
const BLOCK: usize = 32;
const BYTES: usize = DType::Q8_0.block_bytes();
const FLOATS: [Dtype; 3] = [Dtype::BF16, Dtype::F16, Dtype::F32];

/// The source tensors of an INT8 parameter.
#[derive(Clone, Debug)]
pub(super) struct Bytes {
    /// The parameter's first output feature in the tensor.
    first: usize,
    rows: usize,
    ins: usize,
    codes: Piece,
    scales: Piece,
    /// Scales per output feature; 0 means one scale for the whole tensor.
    groups: usize,
}

pub(super) fn find(tensors: &Tensors<'_>, place: &Place, (rows, ins): (usize, usize)) -> Result<Option<Recipe>> {
    let (codes, outs) = (place.tensor.clone(), place.rows);
    let Some(tensor) = tensors.found.get(&codes).filter(|tensor| tensor.dtype == Dtype::I8) else { return Ok(None) };
    let refuse = |name: &str, problem: String| Err(ModelError::tensor(tensors.files[tensor.file].0, name, problem));
    if !ins.is_multiple_of(BLOCK) {
        return refuse(&codes, format!("shape [{outs}, {ins}]: INT8 needs a multiple of {BLOCK} input features"));
    }
    let zeros = format!("{codes}_zero_point");
    if tensors.found.contains_key(&zeros) {
        return refuse(&zeros, "zero points are not supported for INT8 weights".into());
    }
    let code_piece = tensors.required(&codes, &[Dtype::I8], &[outs, ins])?;
    let scales = format!("{codes}_scale");
    let shape = tensors.found.get(&scales).map(|scale| scale.shape.clone()).unwrap_or_default();
    let groups = match *shape.as_slice() {
        [] | [1] => 0,
        [n] if n == outs => 1,
        [_, groups] if (1..=ins / BLOCK).contains(&groups) && ins.is_multiple_of(groups * BLOCK) => groups,
        _ => return refuse(&scales, format!("shape {shape:?} is not valid for a [{outs}, {ins}] weight")),
    };
    let wanted: &[usize] = if shape.len() == 2 { &[outs, groups] } else { &shape };
    let scale_piece = tensors.required(&scales, &FLOATS, wanted)?;
    let (file, extent) = code_piece.extent(DType::Q8_0, (rows, ins), place.first * ins..(place.first + rows) * ins);
    let made = Bytes { first: place.first, rows, ins, codes: code_piece, scales: scale_piece, groups };
    Ok(Some(Recipe { made: Made::Int8(made), file, extent, used: vec![codes, scales] }))
}

impl Bytes {
    pub fn make(&self, files: &[Mapping]) -> (DType, Vec<u8>) {
        let (codes, scales) = (self.codes.of(files), self.scales.of(files));
        let run = self.ins / self.groups.max(1);
        let rows = by_rows(self.rows, self.ins / BLOCK * BYTES, &|row, bytes| {
            let out = self.first + row;
            for (block, bytes) in bytes.chunks_exact_mut(BYTES).enumerate() {
                let at = if self.groups == 0 { 0 } else { out * self.groups + block * BLOCK / run };
                bytes[..2].copy_from_slice(&f16::from_f32(scales.float(at)).to_le_bytes());
                bytes[2..].copy_from_slice(&codes.bytes[out * self.ins + block * BLOCK..][..BLOCK]);
            }
        });
        (DType::Q8_0, rows)
    }
}
