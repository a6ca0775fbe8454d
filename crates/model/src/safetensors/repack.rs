//! Parameters whose checkpoint layout no device supports. Each is repacked when it is loaded.

use std::collections::HashMap;
use std::ops::Range;

use distkv_compute::device::tensor::DType;
use half::{bf16, f16};
use safetensors::Dtype;

use super::{File, RepackSource, TensorInfo};
use super::{deepseek_v4, fp4, fused_experts, int4, int8};
use crate::config::ModelConfig;
use crate::naming::ExpertTensors;
use crate::params::{Extent, Location, OptionalParams};
use crate::weights::{LayerParam, Param};
use distkv_error::model::{ModelError, Result};

/// The dtypes that [`TensorData::float`] reads.
pub(super) const FLOATS: [Dtype; 3] = [Dtype::BF16, Dtype::F16, Dtype::F32];

/// A tensor's file, byte range and dtype.
#[derive(Clone, Copy, Debug)]
pub(super) struct TensorRef {
    file: usize,
    start: usize,
    pub len: usize,
    pub dtype: Dtype,
    pub is_transposed: bool,
}

/// A tensor's bytes, with typed element access.
#[derive(Clone, Copy)]
pub(super) struct TensorData<'a> {
    pub bytes: &'a [u8],
    dtype: Dtype,
}

/// The tensors that a parameter is repacked from, and the bytes of each.
pub(super) struct Inputs<'a> {
    pub sources: &'a [RepackSource],
    pub bytes: &'a [&'a [u8]],
}

impl From<&TensorInfo> for TensorRef {
    fn from(&TensorInfo { file, start, len, dtype, is_transposed, .. }: &TensorInfo) -> Self {
        Self { file, start, len, dtype, is_transposed }
    }
}

impl TensorRef {
    /// Returns the file index and [`Extent`] of a parameter that is repacked from the byte range `part` of this tensor.
    pub fn extent(&self, dtype: DType, (rows, cols): (usize, usize), part: Range<usize>) -> (usize, Extent) {
        (self.file, Extent { dtype, rows, cols, start: self.start + part.start, len: part.len() })
    }

    pub fn data<'a>(&self, inputs: &Inputs<'a>) -> TensorData<'a> {
        let is_own =
            |source: &RepackSource| (source.file, source.start, source.len) == (self.file, self.start, self.len);
        let index = inputs.sources.iter().position(is_own).expect("a repack plan lists the tensors that it uses");
        TensorData { bytes: inputs.bytes[index], dtype: self.dtype }
    }
}

impl TensorData<'_> {
    /// Reads element `index` of an F32, F16 or BF16 tensor.
    pub fn float(&self, index: usize) -> f32 {
        match self.dtype {
            Dtype::F32 => f32::from_le_bytes(self.at(index)),
            Dtype::F16 => f16::from_le_bytes(self.at(index)).to_f32(),
            _ => bf16::from_le_bytes(self.at(index)).to_f32(),
        }
    }

    /// Reads element `index` of a 32-bit integer tensor.
    pub fn word(&self, index: usize) -> u32 {
        u32::from_le_bytes(self.at(index))
    }

    /// Reads element `index` as `N` bytes.
    pub fn at<const N: usize>(&self, index: usize) -> [u8; N] {
        self.bytes.as_chunks().0[index]
    }
}

/// The source format and tensors of a parameter that needs repacking.
#[derive(Clone, Debug)]
pub(super) enum Repack {
    Int4(int4::Int4Weight),
    Int8(int8::Int8Weight),
    Fp4(fp4::Fp4Weight),
    /// A slice of a tensor that holds all experts.
    FusedExpert(fused_experts::ExpertSlice),
    ExpertTable(deepseek_v4::ExpertTable),
    Transposed(super::transposed::TransposedWeight),
}

impl Repack {
    /// Repacks `rows` of the parameter's `total` rows.
    pub fn repack_rows(&self, inputs: &Inputs<'_>, total: usize, rows: Range<usize>) -> (DType, Vec<u8>) {
        match self {
            Self::Int4(weight) => weight.repack(inputs, rows),
            Self::Int8(weight) => weight.repack(inputs, rows),
            Self::Fp4(weight) => weight.repack(inputs, rows),
            Self::FusedExpert(part) => part.repack(inputs, total, rows),
            Self::Transposed(weight) => weight.repack(inputs, rows),
            Self::ExpertTable(table) => table.repack(inputs, rows),
        }
    }
}

/// How to repack a parameter, the file and byte range attributed to it, and the names of its source tensors.
pub(super) struct RepackPlan {
    pub repack: Repack,
    pub file: usize,
    pub extent: Extent,
    pub used: Vec<String>,
}

/// The tensors of a checkpoint.
pub(super) struct Tensors<'a> {
    pub files: &'a [File<'a>],
    pub found: &'a HashMap<String, TensorInfo>,
}

impl Tensors<'_> {
    /// Returns the tensor `name` if it exists. Fails unless it has one of `dtypes` and this `shape`.
    pub fn optional(&self, name: &str, dtypes: &[Dtype], shape: &[usize]) -> Result<Option<TensorRef>> {
        let Some(tensor) = self.found.get(name) else { return Ok(None) };
        let error = |problem| Err(ModelError::tensor(self.files[tensor.file].0, name, problem));
        if !dtypes.contains(&tensor.dtype) {
            return error(format!("found dtype {:?}; expected one of {dtypes:?}", tensor.dtype));
        }
        if tensor.shape != shape {
            return error(format!("found shape {:?}, but the configuration requires {shape:?}", tensor.shape));
        }
        Ok(Some(tensor.into()))
    }

    /// Like [`optional`](Self::optional), but fails if the tensor is missing.
    pub fn required(&self, name: &str, dtypes: &[Dtype], shape: &[usize]) -> Result<TensorRef> {
        let missing =
            || ModelError::tensor(self.files.first().map_or("", |(name, _)| name), name, "the tensor is missing");
        self.optional(name, dtypes, shape)?.ok_or_else(missing)
    }

    /// Reads a per-tensor scale, which is a positive f32. A tensor of gate and up projections may have one for each `half`.
    pub fn scalar(&self, name: &str, half: usize) -> Result<f32> {
        let stored = self.found.get(name).map(|tensor| tensor.shape.as_slice());
        let shape = stored.filter(|shape| matches!(shape, [] | [1 | 2] | [1, 1])).unwrap_or(&[1]);
        let tensor = self.required(name, &[Dtype::F32], shape)?;
        let (file, bytes) = self.files[tensor.file];
        let value = bytes
            .get(tensor.start + half * (tensor.len - 4)..)
            .and_then(|bytes| bytes.first_chunk())
            .map(|b| f32::from_le_bytes(*b));
        let value = value.filter(|value| value.is_finite() && *value > 0.0);
        value.ok_or_else(|| ModelError::tensor(file, name, "the scale is not a finite number above 0"))
    }
}

/// Returns the plan for repacking `param`, or `None` if it can be loaded as stored.
pub(super) fn find(
    tensors: &Tensors<'_>,
    params: &OptionalParams,
    config: &ModelConfig,
    param: Param,
    location: &Location,
    shape: (usize, usize),
) -> Result<Option<RepackPlan>> {
    if let layout @ (ExpertTensors::Transposed(_) | ExpertTensors::Interleaved) = params.naming.experts
        && let Some(plan) = fused_experts::find(tensors, layout, config, (param, location), shape)?
    {
        return Ok(Some(plan));
    }
    if matches!(param, Param::Layer(_, LayerParam::ExpertTable)) {
        return deepseek_v4::find_table(tensors, location, shape).map(Some);
    }
    if !config.is_linear(param) {
        return Ok(None);
    }
    if let Some(plan) = fp4::find(tensors, location, shape)? {
        return Ok(Some(plan));
    }
    if let Some(plan) = int8::find(tensors, location, shape)? {
        return Ok(Some(plan));
    }
    if tensors.found.contains_key(&location.tensor) {
        return Ok(None);
    }
    int4::find(tensors, params.packing, location, shape)
}
