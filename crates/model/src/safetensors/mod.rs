//! Weights in Hugging Face safetensors format, in one file or sharded.

mod arrangement;
mod consolidated;
mod deepseek_v4;
mod fp4;
mod fused_experts;
mod head;
mod int4;
mod int8;
mod names;
mod ngrams;
mod repack;
mod scales;
mod transposed;
mod unused;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};

use distkv_compute::device::disk::Stored;
use distkv_compute::device::tensor::{DType, RawTensor};
use safetensors::{Dtype, SafeTensors};

use crate::config::{Family, KvScales, ModelConfig};
use crate::mapping::Mapping;
use crate::naming::Packing;
use crate::params::{Extent, Extents, Location, OptionalParams};
use crate::weights::{Param, RepackInput, WeightSource};
use distkv_error::model::{ModelError, Result};
use repack::{Inputs, Repack, RepackPlan, Tensors};
use scales::OwnedScales;
use transposed::TransposedWeight;

pub(crate) use deepseek_v4::published_module as deepseek_v4_module;
pub use fused_experts::fused_tensor;
pub use head::HEAD_FILES;
pub(crate) use head::check_head_files;
pub(crate) use names::language_model_name;
pub use names::{locate, tensor_name};

/// A model's weights in memory-mapped safetensors files.
pub struct SafetensorsWeights {
    files: Vec<Mapping>,
    assigned: Assigned,
}

/// A file's name and bytes.
type File<'a> = (&'a str, &'a [u8]);

/// The result of matching parameters to tensors. `total` is the bytes of all parameters, excluding scales.
#[derive(Default)]
struct Assigned {
    tensors: Extents,
    /// Scales of the FP8 parameters.
    scales: HashMap<Param, OwnedScales>,
    /// Parameters that must be repacked when they are loaded.
    repacks: HashMap<Param, (Repack, Vec<RepackSource>)>,
    /// By layer.
    kv_scales: Vec<Option<KvScales>>,
    total: u64,
    /// See [`WeightSource::unused_head_bytes`].
    unused_head: u64,
}

/// A tensor's entry in a file header: dtype, shape and byte range.
#[derive(Clone)]
pub(crate) struct TensorInfo {
    pub file: usize,
    dtype: Dtype,
    shape: Vec<usize>,
    start: usize,
    len: usize,
    /// The file has the axes of `shape` in the opposite order.
    is_transposed: bool,
}

/// The owned form of a [`RepackInput`].
struct RepackSource {
    file: usize,
    start: usize,
    len: usize,
    encoding: String,
}

impl RepackSource {
    fn new(name: &str, tensor: &TensorInfo, packing: Packing) -> Self {
        let packing = match packing {
            Packing::None => "none",
            Packing::Gptq => "gptq",
            Packing::GptqV2 => "gptq_v2",
            Packing::Awq => "awq",
            Packing::Compressed => "compressed-tensors",
        };
        let encoding = serde_json::json!([name, tensor.dtype, tensor.shape, packing]).to_string();
        Self { file: tensor.file, start: tensor.start, len: tensor.len, encoding }
    }
}

impl SafetensorsWeights {
    /// Opens `model.safetensors` in `dir`, or the shards listed in `model.safetensors.index.json`, and checks every
    /// tensor against the configuration.
    pub fn open(dir: &Path, config: &ModelConfig, params: OptionalParams) -> Result<Self> {
        let mut files = Vec::new();
        let mut found = HashMap::new();
        let listed = weight_files(dir)?;
        for path in &listed {
            let mapping = Mapping::open(path)?;
            read_header((mapping.name(), mapping.bytes()), files.len(), &mut found)?;
            files.push(mapping);
        }
        for path in head::unlisted_files(dir, &listed) {
            let mut more = HashMap::new();
            let read = |it: Mapping| read_header((it.name(), it.bytes()), files.len(), &mut more).map(|()| it);
            match Mapping::open(&path).and_then(read) {
                Ok(mapping) => files.push(mapping),
                Err(error) => {
                    tracing::warn!(%error, "ignoring the file of a prediction head");
                    continue;
                }
            }
            more.retain(|name, _| names::is_mtp_tensor(params.naming, config, name) && !found.contains_key(name));
            found.extend(more);
        }
        let all: Vec<File<'_>> = files.iter().map(|f| (f.name(), f.bytes())).collect();
        let assigned = assign(&all, found, config, params)?;
        Ok(Self { files, assigned })
    }
}

impl WeightSource for SafetensorsWeights {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let (file, extent) = self.assigned.tensors.get(&param)?;
        let tensor = extent.view(self.files.get(*file)?)?;
        Some(RawTensor { scales: self.assigned.scales.get(&param).map(OwnedScales::view), ..tensor })
    }

    fn repack(&self, param: Param, inputs: &[&[u8]], rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        let (repack, sources) = self.assigned.repacks.get(&param)?;
        Some(repack.repack_rows(&Inputs { sources, bytes: inputs }, self.assigned.tensors.get(&param)?.1.rows, rows))
    }

    fn repack_inputs(&self, param: Param) -> Vec<RepackInput<'_>> {
        let input = |source: &RepackSource| {
            let mapping = &self.files[source.file];
            let stored = Stored { file: mapping.file(), offset: source.start as u64 };
            RepackInput {
                stored,
                bytes: &mapping.bytes()[source.start..][..source.len],
                encoding: source.encoding.clone(),
            }
        };
        self.assigned.repacks.get(&param).into_iter().flat_map(|(_, sources)| sources).map(input).collect()
    }

    fn kv_scales(&self, layer: usize) -> Option<KvScales> {
        *self.assigned.kv_scales.get(layer)?
    }

    fn unused_head_bytes(&self) -> u64 {
        self.assigned.unused_head
    }

    fn total_bytes(&self) -> u64 {
        self.assigned.total
    }
}

/// Returns true if the checkpoint contains an `lm_head` tensor.
pub fn has_lm_head(dir: &Path) -> Result<bool> {
    let mut found = HashMap::new();
    for path in weight_files(dir)? {
        let mapping = Mapping::open(&path)?;
        read_header((mapping.name(), mapping.bytes()), 0, &mut found)?;
    }
    Ok(found.keys().any(|name| name.contains("lm_head.") || name == consolidated::LM_HEAD))
}

/// The file with all weights, or else the indexes of shards, in order of preference. The last is Mistral's.
pub const WEIGHT_FILES: [&str; 3] = ["model.safetensors", "model.safetensors.index.json", consolidated::INDEX];

/// Lists the checkpoint's files, without duplicates.
pub fn weight_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let is_usable =
        |name: &&str| dir.join(name).exists() && (*name != consolidated::INDEX || consolidated::is_used(dir));
    let first = WEIGHT_FILES.into_iter().find(is_usable).unwrap_or(WEIGHT_FILES[1]);
    if first == WEIGHT_FILES[0] {
        return Ok(vec![dir.join(first)]);
    }
    let index = dir.join(first);
    let name = index.display().to_string();
    let text = match distkv_support::text_file::read(&index) {
        Ok(text) => text,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            let problem = "the directory has neither model.safetensors nor model.safetensors.index.json";
            return Err(ModelError::path(dir, problem));
        }
        Err(e) => return Err(ModelError::io(&index, e)),
    };
    let json: serde_json::Value =
        serde_json::from_str(&text).map_err(|e| ModelError::file(&name, format!("the file is not valid JSON: {e}")))?;
    let map = json.get("weight_map").and_then(|m| m.as_object());
    let map = map.ok_or_else(|| ModelError::field(&name, "weight_map", "the field is missing or not an object"))?;
    let mut shards = BTreeSet::new();
    for (tensor, shard) in map {
        let shard = shard.as_str().filter(|s| !s.is_empty() && !s.contains('/') && !s.contains('\\') && *s != "..");
        let Some(shard) = shard else {
            return Err(ModelError::tensor(&name, tensor, "its shard is not a plain file name"));
        };
        shards.insert(shard);
    }
    if shards.is_empty() {
        return Err(ModelError::field(&name, "weight_map", "the map is empty"));
    }
    Ok(shards.into_iter().map(|shard| dir.join(shard)).collect())
}

/// Adds the tensors in the header of the file with this `index` to `found`.
pub(crate) fn read_header(
    (file, bytes): File<'_>,
    index: usize,
    found: &mut HashMap<String, TensorInfo>,
) -> Result<()> {
    let parsed = SafeTensors::deserialize(bytes)
        .map_err(|e| ModelError::file(file, format!("this is truncated or not a safetensors file: {e}")))?;
    for (name, view) in parsed.iter() {
        let start = view.data().as_ptr() as usize - bytes.as_ptr() as usize;
        let len = view.data().len();
        let tensor = TensorInfo {
            file: index,
            dtype: view.dtype(),
            shape: view.shape().to_vec(),
            start,
            len,
            is_transposed: false,
        };
        if found.insert(name.to_owned(), tensor).is_some() {
            return Err(ModelError::tensor(file, name, "the tensor is in more than one shard"));
        }
    }
    Ok(())
}

/// Validates one file's bytes against a configuration, as opening it does, and returns the total bytes of all
/// parameters. Never panics, whatever the input.
pub fn check_file(file: &str, bytes: &[u8], config: &ModelConfig, params: OptionalParams) -> Result<u64> {
    let mut found = HashMap::new();
    read_header((file, bytes), 0, &mut found)?;
    Ok(assign(&[(file, bytes)], found, config, params)?.total)
}

/// Matches each parameter to a tensor in `found`, and reads the scales of FP8 parameters.
fn assign(
    files: &[File<'_>],
    mut found: HashMap<String, TensorInfo>,
    config: &ModelConfig,
    params: OptionalParams,
) -> Result<Assigned> {
    let mut assigned = Assigned::default();
    if found.contains_key(consolidated::EMBEDDING) {
        found = found.into_iter().filter_map(|(name, it)| Some((consolidated::usual_name(&name)?, it))).collect();
    }
    if config.family == Family::DeepseekV4 {
        let usual = |(name, tensor): (String, _)| Some((deepseek_v4::usual_name(config, &name)?, tensor));
        found = found.into_iter().filter_map(usual).collect();
    }
    if found.keys().any(|name| language_model_name(name).is_some_and(|usual| usual != *name)) {
        found = found.into_iter().filter_map(|(name, tensor)| Some((language_model_name(&name)?, tensor))).collect();
    }
    if found.contains_key("embed_tokens.weight") {
        // Embedding models are saved without the causal LM wrapper and its `model.` prefix.
        found = found.into_iter().map(|(name, tensor)| (format!("model.{name}"), tensor)).collect();
    }
    if let Some(root) = params.naming.root {
        let usual = |name: String| name.strip_prefix(root).map(|rest| format!("model.{rest}")).unwrap_or(name);
        found = found.into_iter().map(|(name, tensor)| (usual(name), tensor)).collect();
    }
    arrangement::restore_module(params.naming, &mut found);
    let of_layers =
        Vec::from_iter((0..config.layers).map(|layer| arrangement::detect(params, &mut found, config, layer)));
    let kv_scales = |layer| scales::of_kv(files, &found, layer);
    assigned.kv_scales = (0..config.model_layers()).map(kv_scales).collect();
    // Several parameters may share one tensor, so tensors are removed from `found` only at the end.
    let mut used = BTreeSet::new();
    for (param, shape) in params.stored(config) {
        let params = if let Param::Layer(layer, _) = param { of_layers[layer] } else { params };
        let location = locate(&params, config, param, shape.0);
        let tensors = Tensors { files, found: &found };
        if let Some(RepackPlan { repack, file, extent, used: sources }) =
            repack::find(&tensors, &params, config, param, &location, shape)?
        {
            let source = |name: &String| Some(RepackSource::new(name, found.get(name)?, params.packing));
            assigned.repacks.insert(param, (repack, sources.iter().filter_map(source).collect()));
            used.extend(sources);
            assigned.total += extent.len as u64;
            assigned.tensors.insert(param, (file, extent));
            continue;
        }
        let Location { tensor: name, first, rows } = location;
        let Some(tensor) = found.get(&name) else {
            let at = files.first().map_or("model.safetensors", |(name, _)| name);
            return Err(ModelError::tensor(at, name, "the tensor is missing"));
        };
        let file = tensor.file;
        let full_shape = (rows, shape.1);
        let extent =
            check(files[file].0, &name, tensor, full_shape, config.is_linear(param) || param.is_in_host_memory())?
                .slice_rows(first, shape.0);
        if extent.dtype == DType::F8E4m3 {
            let (scale, scales) = scales::load(files, &found, &ngrams::scaled_name(param, &name), file, full_shape)?;
            let Some(scales) = scales.slice_rows(first, shape.0) else {
                let problem = format!("row {first}, where a fused parameter starts, is inside a scale block");
                return Err(ModelError::tensor(files[file].0, scale, problem));
            };
            used.insert(scale);
            assigned.scales.insert(param, scales);
        }
        if tensor.is_transposed {
            let weight = TransposedWeight { values: tensor.into(), dtype: extent.dtype, first, total: rows };
            let source = RepackSource::new(&name, tensor, params.packing);
            assigned.repacks.insert(param, (Repack::Transposed(weight), vec![source]));
        }
        used.insert(name);
        assigned.total += extent.len as u64;
        assigned.tensors.insert(param, (file, extent));
    }
    ngrams::check_hashes(files, &found, config)?;
    found.retain(|name, _| !used.contains(name));
    assigned.unused_head = head::unused_bytes(&found, config);
    found.retain(|name, _| !names::is_mtp_tensor(params.naming, config, name) && !names::is_bypassed(config, name));
    unused::check(files, &found, config)?;
    Ok(assigned)
}

pub(crate) fn check(
    file: &str,
    name: &str,
    tensor: &TensorInfo,
    (rows, cols): (usize, usize),
    linear: bool,
) -> Result<Extent> {
    let dtype = match tensor.dtype {
        Dtype::F32 => DType::F32,
        Dtype::F16 => DType::F16,
        Dtype::BF16 => DType::Bf16,
        Dtype::F8_E4M3 if linear => DType::F8E4m3,
        other => {
            let fp8 = if linear { ", or F8_E4M3 with scales" } else { "" };
            let problem = format!("dtype {other:?} is not supported for this tensor; expected F32, F16 or BF16{fp8}");
            return Err(ModelError::tensor(file, name, problem));
        }
    };
    let fits = match *tensor.shape.as_slice() {
        [] => (rows, cols) == (1, 1),
        [n] => rows == 1 && n == cols,
        [r, c] => r == rows && c == cols,
        [n, r, c] => n.checked_mul(r) == Some(rows) && c == cols,
        _ => false,
    };
    if !fits {
        let expected = if rows == 1 { format!("[{cols}]") } else { format!("[{rows}, {cols}]") };
        let problem = format!("found shape {:?}, but the configuration requires {expected}", tensor.shape);
        return Err(ModelError::tensor(file, name, problem));
    }
    if rows.checked_mul(cols).and_then(|n| dtype.bytes(n)) != Some(tensor.len) {
        return Err(ModelError::tensor(file, name, format!("{} bytes do not match its shape", tensor.len)));
    }
    Ok(Extent { dtype, rows, cols, start: tensor.start, len: tensor.len })
}

#[cfg(test)]
mod repack_tests;
#[cfg(test)]
mod tests;
