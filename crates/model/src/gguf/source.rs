//! A [`WeightSource`] backed by GGUF tensors.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};

use crate::config::{Mixer, ModelConfig};
use crate::families;
use crate::gguf::names::{Locator, metadata_key};
use crate::gguf::nvfp4;
use crate::gguf_file::{Gguf, NVFP4, Tensor};
use crate::mapping::Mapping;
use crate::params::{Extent, Extents, Location, OptionalParams};
use crate::weights::{LayerParam as P, Param, RepackInput, WeightSource};
use distkv_error::model::{ModelError, Result};

/// A model's weights in one or more memory-mapped GGUF files.
pub struct GgufWeights {
    files: Vec<Arc<Mapping>>,
    located: Located,
}

/// The validated locations of all parameters.
pub(crate) struct Located {
    tensors: Extents,
    /// The NVFP4 parameters, which are repacked when they are loaded.
    nvfp4: HashMap<Param, nvfp4::Matrix>,
    /// The parameters that the metadata holds, as little-endian f32.
    scalars: HashMap<Param, [u8; 4]>,
    total: u64,
    /// See [`WeightSource::unused_head_bytes`].
    unused_head: u64,
}

impl GgufWeights {
    /// Checks every tensor of `gguf`, which was parsed from `files`, against the configuration.
    pub fn new(
        files: Vec<Arc<Mapping>>,
        gguf: &Gguf<'_>,
        config: &ModelConfig,
        params: OptionalParams,
    ) -> Result<Self> {
        Ok(Self { files, located: check_all(gguf, config, params)? })
    }
}

impl WeightSource for GgufWeights {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        if let Some(bytes) = self.located.scalars.get(&param) {
            return Some(RawTensor { dtype: DType::F32, rows: 1, cols: 1, bytes, stored: None, scales: None });
        }
        let (file, extent) = self.located.tensors.get(&param)?;
        extent.view(self.files.get(*file)?)
    }

    fn repack(&self, param: Param, inputs: &[&[u8]], rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        let matrix = nvfp4::Matrix { rows: rows.len(), ..*self.located.nvfp4.get(&param)? };
        Some(nvfp4::repack(matrix, RawTensor { bytes: inputs[0], ..self.get(param)? }.row_range(rows).bytes))
    }

    fn repack_inputs(&self, param: Param) -> Vec<RepackInput<'_>> {
        let input = |matrix: &nvfp4::Matrix| {
            let tensor = self.get(param)?;
            let encoding = format!("gguf nvfp4 {:08x}", matrix.global_scale.to_bits());
            Some(RepackInput { stored: tensor.stored?, bytes: tensor.bytes, encoding })
        };
        self.located.nvfp4.get(&param).and_then(input).into_iter().collect()
    }

    fn unused_head_bytes(&self) -> u64 {
        self.located.unused_head
    }

    fn total_bytes(&self) -> u64 {
        self.located.total
    }
}

/// Locates and validates every parameter. Rejects unused tensors if ignoring them would change the model's output.
pub(crate) fn check_all(gguf: &Gguf<'_>, config: &ModelConfig, params: OptionalParams) -> Result<Located> {
    let mut tensors = HashMap::new();
    let mut nvfp4 = HashMap::new();
    let mut scalars = HashMap::new();
    let mut packed = Vec::new();
    let mut companions = HashSet::new();
    let mut total = 0u64;
    let mut used: HashSet<&str> =
        HashSet::from(["rope_freqs.weight", "rope_factors_long.weight", "rope_factors_short.weight"]);
    let naming = families::of(config.family).gguf_naming;
    let locator = Locator { naming, config, params: &params, has_tensor: &|name| gguf.tensor(name).is_some() };
    for (param, shape) in params.all(config) {
        if let Param::Layer(layer, of) = param
            && let Some(key) = metadata_key(of)
        {
            scalars.insert(param, scalar(gguf, key, layer)?.to_le_bytes());
            total += size_of::<f32>() as u64;
            continue;
        }
        let Location { tensor: name, first, rows } = locator.locate(param, shape.0);
        let Some(tensor) = gguf.tensor(&name) else {
            return Err(ModelError::tensor(gguf.file, name, "the tensor is missing"));
        };
        let extent =
            check(gguf.file, tensor, (rows, shape.1), param, config.is_linear(param))?.slice_rows(first, shape.0);
        total += extent.len as u64;
        used.insert(tensor.name);
        if tensor.kind == NVFP4 {
            packed.push((param, tensor, first, shape));
        }
        tensors.insert(param, (tensor.file, extent));
    }
    for (param, tensor, first, (rows, cols)) in packed {
        let factor = nvfp4::global_scale(gguf, tensor, first, |name| used.contains(name))?;
        nvfp4.insert(param, nvfp4::Matrix { rows, cols, global_scale: factor });
        companions.extend(nvfp4::companion_names(tensor.name));
    }
    // The trailing blocks for multi-token prediction (MTP) are skipped, unless one is the model's head.
    let arch = gguf.get("general.architecture").and_then(|name| name.as_str()).unwrap_or_default();
    let blocks = gguf.get(&format!("{arch}.block_count")).and_then(|count| count.as_u64()).unwrap_or(0) as usize;
    for tensor in &gguf.tensors {
        if used.contains(tensor.name) || companions.contains(tensor.name) {
            continue;
        }
        let layer = tensor.name.strip_prefix("blk.").and_then(|rest| rest.split('.').next()?.parse::<usize>().ok());
        if layer.is_some_and(|layer| (config.stored_block(config.model_layers())..blocks).contains(&layer)) {
            continue;
        }
        // Some converters give an indexer to the layers that share a selection, too.
        let shares_selection = layer.and_then(|layer| config.mixers.get(layer)).is_some_and(Mixer::shares_selection);
        if shares_selection && tensor.name.contains(".indexer.") {
            continue;
        }
        if layer.is_some() || tensor.name.ends_with(".bias") || tensor.name.contains("norm") {
            let problem = "the tensor is unexpected: the model described by the metadata has no such tensor";
            return Err(ModelError::tensor(gguf.file, tensor.name, problem));
        }
        tracing::debug!(file = gguf.file, tensor = tensor.name, "ignoring unused tensor");
    }
    Ok(Located { tensors, nvfp4, scalars, total, unused_head: unused_head_bytes(gguf, config) })
}

fn unused_head_bytes(gguf: &Gguf<'_>, config: &ModelConfig) -> u64 {
    let block = format!("blk.{}.", config.stored_block(config.layers));
    if config.with_head().is_none() || gguf.tensor(&format!("{block}nextn.hnorm.weight")).is_none() {
        return 0;
    }
    // The head uses the model's embedding and LM head, of which some files have copies.
    let is_own =
        |name: &str| name.starts_with(&block) && !name.contains("embed_tokens") && !name.contains("_head_head");
    gguf.tensors.iter().filter(|tensor| is_own(tensor.name)).map(|tensor| tensor.len.unwrap_or(0) as u64).sum()
}

/// Reads the value of `layer` from a key with one number for each layer, or one for all.
fn scalar(gguf: &Gguf<'_>, key: &str, layer: usize) -> Result<f32> {
    let value = gguf.get(key).and_then(|value| value.as_array().map_or(Some(value), |array| array.iter().nth(layer)));
    let number = value.and_then(|value| value.as_f64()).map(|x| x as f32).filter(|x| x.is_finite());
    number.ok_or_else(|| ModelError::field(gguf.file, key, format!("expected a finite number for layer {layer}")))
}

fn check(
    file: &str,
    tensor: &Tensor<'_>,
    (rows, cols): (usize, usize),
    param: Param,
    is_linear: bool,
) -> Result<Extent> {
    let repacked = (is_linear && tensor.kind == NVFP4).then_some(DType::Nvfp4);
    let (Some(dtype), Some(len)) = (repacked.or(tensor.dtype()), tensor.len) else {
        let problem = format!(
            "type {} is not supported; supported: F32, F16, BF16, MXFP4, Q1_0, Q4_0 to Q8_0, Q2_K to Q6_K, \
             TQ1_0, TQ2_0, IQ1_S to IQ4_XS and, for linear layers only, NVFP4",
            tensor.kind_name()
        );
        return Err(ModelError::tensor(file, tensor.name, problem));
    };
    let fits = match *tensor.dims.as_slice() {
        [c] => rows == 1 && c == cols,
        // Mamba-2 has these vectors by head or by group.
        [c, r] if matches!(param, Param::Layer(_, P::DeltaRate | P::MambaSkip | P::DeltaNorm)) => {
            c.checked_mul(r) == Some(cols)
        }
        [c, r] => r == rows && c == cols,
        [c, r, experts] => r.checked_mul(experts) == Some(rows) && c == cols,
        _ => false,
    };
    if !fits {
        let expected = if rows == 1 { format!("[{cols}]") } else { format!("[{cols}, {rows}]") };
        let problem = format!("found shape {:?}, but the metadata requires {expected} (innermost first)", tensor.dims);
        return Err(ModelError::tensor(file, tensor.name, problem));
    }
    Ok(Extent { dtype, rows, cols, start: tensor.start, len })
}
