//! FP4 (E2M1) weights, with two adjacent elements per byte.
//!
//! | | codes `[out, in / 2]` | `weight_scale` | per-tensor scale |
//! |---|---|---|---|
//! | NVFP4, llm-compressor | `weight_packed` | E4M3 per 16 input features | `weight_global_scale`, a divisor |
//! | NVFP4, Model Optimizer | `weight` | E4M3 per 16 input features | `weight_scale_2`, a multiplier |
//! | MXFP4, llm-compressor | `weight_packed` | a power of two per 32 input features | none |
//!
//! FP4 layers are recognized by their dtype: no other weights are U8.

use safetensors::Dtype;

use super::made::{Made, Piece, Recipe, Tensors, take_apart};
use super::names::Place;
use crate::device::tensor::DType;
use crate::e4m3;
use crate::model::error::{ModelError, Result};
use crate::model::mapping::Mapping;
use crate::model::weights::by_rows;

/// Elements per block in the device layout.
const BLOCK: usize = 32;

#[derive(Clone, Copy, Debug)]
enum Meaning {
    /// One FP8 scale per 16 elements, multiplied by this per-tensor scale.
    Times(f32),
    /// One FP8 scale per 16 elements, divided by this per-tensor scale.
    By(f32),
    /// One exponent per 32 elements.
    Exponents,
}

/// The source tensors of an FP4 parameter.
#[derive(Clone, Debug)]
pub(super) struct Floats {
    /// The parameter's first output feature in the tensor.
    first: usize,
    rows: usize,
    ins: usize,
    codes: Piece,
    scales: Piece,
    meaning: Meaning,
}

pub(super) fn find(tensors: &Tensors<'_>, place: &Place, (rows, ins): (usize, usize)) -> Result<Option<Recipe>> {
    let name = |end: &str| format!("{}{end}", place.tensor);
    let is = |name: &str, dtypes: &[Dtype]| tensors.found.get(name).is_some_and(|t| dtypes.contains(&t.dtype));
    let (packed, plain, scales) = (name("_packed"), name(""), name("_scale"));
    let by_compressor = is(&packed, &[Dtype::U8]);
    if !by_compressor && !is(&plain, &[Dtype::U8]) {
        return Ok(None);
    }
    let (codes, outs) = (if by_compressor { packed } else { plain }, place.rows);
    let code_piece = tensors.required(&codes, &[Dtype::U8], &[outs, ins / 2])?;
    if !ins.is_multiple_of(BLOCK) {
        let file = tensors.found.get(&codes).map_or("", |tensor| tensors.files[tensor.file].0);
        let problem = format!("shape [{outs}, {ins}]: FP4 needs a multiple of {BLOCK} input features");
        return Err(ModelError::tensor(file, codes, problem));
    }
    const EXPONENTS: [Dtype; 2] = [Dtype::U8, Dtype::F8_E8M0];
    let (meaning, scale_piece, used) = if by_compressor && is(&scales, &EXPONENTS) {
        (Meaning::Exponents, tensors.required(&scales, &EXPONENTS, &[outs, ins / 32])?, vec![codes, scales])
    } else {
        let piece = tensors.required(&scales, &[Dtype::F8_E4M3], &[outs, ins / 16])?;
        let all = name(if by_compressor { "_global_scale" } else { "_scale_2" });
        let meaning = if by_compressor { Meaning::By } else { Meaning::Times }(tensors.scalar(&all)?);
        (meaning, piece, vec![codes, scales, all])
    };
    let floats = Floats { first: place.first, rows, ins, codes: code_piece, scales: scale_piece, meaning };
    let part = place.first * ins / 2..(place.first + rows) * ins / 2;
    let (file, extent) = code_piece.extent(floats.dtype(), (rows, ins), part);
    Ok(Some(Recipe { made: Made::Fp4(floats), file, extent, used }))
}

impl Floats {
    fn dtype(&self) -> DType {
        if matches!(self.meaning, Meaning::Exponents) { DType::Mxfp4 } else { DType::Nvfp4 }
    }

    pub fn make(&self, files: &[Mapping]) -> (DType, Vec<u8>) {
        let (codes, scales) = (self.codes.of(files), self.scales.of(files));
        let (blocks, size) = (self.ins / BLOCK, self.dtype().block_bytes());
        // Writes the f32 scales of a block's two 16-element halves.
        let halves = |block: usize, own: &mut [u8], value: &dyn Fn(f32) -> f32| {
            for (i, scale) in own.chunks_exact_mut(4).enumerate() {
                let stored = e4m3::to_f32(scales.bytes[2 * block + i]);
                scale.copy_from_slice(&value(stored).to_le_bytes());
            }
        };
        let rows = by_rows(self.rows, blocks * size, &|row, bytes| {
            for (block, bytes) in bytes.chunks_exact_mut(size).enumerate() {
                let at = (self.first + row) * blocks + block;
                let (own, nibbles) = bytes.split_at_mut(size - BLOCK / 2);
                take_apart(&codes.at(at), nibbles);
                match self.meaning {
                    Meaning::Times(all) => halves(at, own, &|scale| scale * all),
                    Meaning::By(all) => halves(at, own, &|scale| scale / all),
                    Meaning::Exponents => own[0] = scales.bytes[at],
                }
            }
        });
        (self.dtype(), rows)
    }
}
