//! Scales of FP8 tensors. `name.weight` comes with `name.weight_scale` or `name.weight_scale_inv`, in f32, bf16, f16 or
//! UE8M0 (powers of two). The scale tensor's shape gives the granularity:
//! - per tensor: `[]`, `[1]` or `[1, 1]`;
//! - per channel: `[rows]` or `[rows, 1]`;
//! - per 128 × 128 block: `[ceil(rows / 128), ceil(cols / 128)]`; Model Optimizer adds a 1 after each dimension;
//! - per 32 elements of a row (MXFP8, whose exponents may be stored as U8): `[rows, ceil(cols / 32)]`;
//! - for an expert's gate and up projections, one for each: `[2]`.

use std::collections::HashMap;

use distkv_compute::device::tensor::Scales;
use half::{bf16, f16};
use safetensors::Dtype;

use super::{File, TensorInfo};
use crate::config::KvScales;
use distkv_error::model::{ModelError, Result};

/// Rows and columns per scale block.
const BLOCK: usize = 128;

/// Elements per scale in MXFP8.
const MX_GROUP: usize = 32;

/// Suffixes that turn a weight's name into the name of its scales.
const SCALE_SUFFIXES: [&str; 2] = ["_scale", "_scale_inv"];

/// Suffixes of companion tensors that would change how a weight is dequantized; rejected for FP8.
const OTHER_SUFFIXES: [&str; 5] = ["_zero_point", "_scale_2", "_packed", "_g_idx", "_shape"];

/// The scales of a matrix, validated against its shape.
#[derive(Debug)]
pub(super) struct OwnedScales {
    block: (usize, usize),
    /// Scale blocks per row.
    width: usize,
    values: Vec<f32>,
}

impl OwnedScales {
    pub fn view(&self) -> Scales<'_> {
        Scales { block: self.block, values: &self.values }
    }

    /// Returns the scales of rows `first .. first + rows`, or `None` if `first` is not on a scale block boundary.
    pub fn slice_rows(mut self, first: usize, rows: usize) -> Option<Self> {
        let (high, wide) = self.block;
        if self.values.len() == 1 {
            return Some(Self { block: (rows, wide), ..self });
        }
        if self.width == 1 && high != 1 && high != BLOCK && first / high == (first + rows - 1) / high {
            return Some(Self { block: (rows, wide), values: vec![self.values[first / high]], ..self });
        }
        let width = self.width;
        self.values = self.values[first / high * width..(first + rows).div_ceil(high) * width].to_vec();
        first.is_multiple_of(high).then_some(self)
    }
}

/// Returns the name and the values of the scales of the FP8 weight `name`, which is in file `at`.
pub(super) fn load(
    files: &[File<'_>],
    found: &HashMap<String, TensorInfo>,
    name: &str,
    at: usize,
    shape: (usize, usize),
) -> Result<(String, OwnedScales)> {
    for other in OTHER_SUFFIXES {
        if let Some(tensor) = found.get(&format!("{name}{other}")) {
            let problem = "the tensor is not supported: an FP8 weight can have only one scale tensor and no zero point";
            return Err(ModelError::tensor(files[tensor.file].0, format!("{name}{other}"), problem));
        }
    }
    let mut scales = SCALE_SUFFIXES.map(|s| format!("{name}{s}")).into_iter().filter_map(|s| Some((found.get(&s)?, s)));
    match (scales.next(), scales.next()) {
        (Some((tensor, scale)), None) => {
            let scales = read(files[tensor.file], &scale, tensor, shape)?;
            Ok((scale, scales))
        }
        (Some(_), Some((tensor, scale))) => {
            Err(ModelError::tensor(files[tensor.file].0, scale, "the tensor is a second scale of the same weight"))
        }
        (None, _) => {
            let problem = format!("dtype is F8_E4M3, but neither {name}_scale nor {name}_scale_inv exists");
            Err(ModelError::tensor(files[at].0, name, problem))
        }
    }
}

/// Reads the scales of a layer's KV cache, under the names of llm-compressor, Model Optimizer or AutoFP8. Of scales per
/// head, returns the largest. `None` if a scale is missing or invalid.
pub(super) fn of_kv(files: &[File<'_>], found: &HashMap<String, TensorInfo>, layer: usize) -> Option<KvScales> {
    let largest = |of: &str| {
        let names = [
            format!("{of}_scale"),
            format!("{of}_proj.{of}_scale"),
            format!("{of}_proj.output_scale"),
            "kv_scale".into(),
        ];
        let tensor = names.iter().find_map(|name| found.get(&format!("model.layers.{layer}.self_attn.{name}")))?;
        let count = tensor.shape.iter().product::<usize>().max(1);
        let flat = TensorInfo { shape: vec![count], ..*tensor };
        read(files[tensor.file], of, &flat, (count, 1)).ok()?.values.into_iter().reduce(f32::max)
    };
    Some(KvScales { key: largest("k")?, value: largest("v")? })
}

/// Rejects an unused scale of a loaded weight, since ignoring it would give wrong values. `unused` holds the tensors
/// that no parameter uses.
pub(super) fn reject_unused(file: &str, name: &str, unused: &HashMap<String, TensorInfo>) -> Result<()> {
    // Model Optimizer multiplies activations by this tensor before the matmul.
    if name.ends_with(".pre_quant_scale") {
        return Err(ModelError::tensor(file, name, "pre-scaling of activations is not supported"));
    }
    let weight = SCALE_SUFFIXES
        .iter()
        .chain(&OTHER_SUFFIXES)
        .find_map(|end| name.strip_suffix(end))
        .filter(|w| w.ends_with(".weight"));
    match weight {
        // An unused scale is harmless if its weight tensor is unused too.
        Some(weight) if unused.contains_key(weight) => Ok(()),
        Some(_) => Err(ModelError::tensor(file, name, "the scale belongs to a weight that is not FP8 (F8_E4M3)")),
        None => Ok(()),
    }
}

fn read((file, bytes): File<'_>, name: &str, tensor: &TensorInfo, (rows, cols): (usize, usize)) -> Result<OwnedScales> {
    let error = |problem: String| ModelError::tensor(file, name, problem);
    let high = rows.div_ceil(BLOCK);
    let wide = cols.div_ceil(BLOCK);
    let block = match *tensor.shape.as_slice() {
        [] | [1] | [1, 1] => (rows, cols),
        [n] | [n, 1] if n == rows => (1, cols),
        [r, c] | [r, 1, c, 1] if (r, c) == (high, wide) => (BLOCK, BLOCK),
        [r, c] if (r, c) == (rows, cols.div_ceil(MX_GROUP)) => (1, MX_GROUP),
        [2] | [2, 1] if rows.is_multiple_of(2) => (rows / 2, cols),
        _ => {
            return Err(error(format!(
                "found shape {:?}; a [{rows}, {cols}] weight needs scale shape [1], [{rows}, 1] or [{high}, {wide}]",
                tensor.shape
            )));
        }
    };
    let bytes = bytes.get(tensor.start..tensor.start.saturating_add(tensor.len)).unwrap_or_default();
    let mut values: Vec<f32> = match tensor.dtype {
        Dtype::F32 => bytes.as_chunks::<4>().0.iter().map(|b| f32::from_le_bytes(*b)).collect(),
        Dtype::BF16 => bytes.as_chunks::<2>().0.iter().map(|b| bf16::from_le_bytes(*b).to_f32()).collect(),
        Dtype::F16 => bytes.as_chunks::<2>().0.iter().map(|b| f16::from_le_bytes(*b).to_f32()).collect(),
        // The E8M0 exponent 255 encodes NaN. It becomes infinity here and is rejected below.
        Dtype::F8_E8M0 | Dtype::U8 if tensor.dtype == Dtype::F8_E8M0 || block.1 == MX_GROUP => {
            bytes.iter().map(|exponent| 2f64.powi(i32::from(*exponent) - 127) as f32).collect()
        }
        other => {
            let problem = format!("scale dtype {other:?} is not supported; expected F32, BF16, F16 or F8_E8M0");
            return Err(error(problem));
        }
    };
    let width = cols.div_ceil(block.1);
    if values.len() != rows.div_ceil(block.0) * width {
        return Err(error(format!("{} values do not match its shape", values.len())));
    }
    if tensor.is_transposed {
        let height = values.len() / width;
        values = (0..values.len()).map(|at| values[at % width * height + at / width]).collect();
    }
    match values.iter().find(|s| !s.is_finite() || **s <= 0.0) {
        Some(scale) => Err(error(format!("scale {scale} is not a finite number above 0"))),
        None => Ok(OwnedScales { block, width, values }),
    }
}
