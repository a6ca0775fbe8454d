//! Models with random weights, for tests and benchmarks. The same configuration, seed and dtype give the same bytes on
//! every machine.
//!
//! Each weight depends only on the seed, its tensor's name and its index. For the Hugging Face tensor name `t`, `key =
//! splitmix64(seed ^ fnv1a64(t))`, and element `i` (row-major) has `u = (splitmix64(key + i) >> 40) · 2⁻²³ − 1`,
//! uniform in [−1, 1). Its value, computed in f32 and then rounded to the dtype, is
//! - `1 + 0.5·u` for norm weights and scale factors,
//! - `0.25 + 0.125·u` for the slopes by which queries grow with the logarithm of their position,
//! - `−3 + 2·u` for the logarithms of decay rates, so that a recurrent state lasts from a few tokens to hundreds,
//! - `0.2·u` for biases (names that end with `bias`) and the parameters of activations,
//! - `0.5·u` for the token embedding, attention sinks, the biases of residual streams (`_base`), and the logarithms of
//!   factors on RoPE (`alpha`),
//! - `a·u` with `a = √(3·g / in)` for all other matrices, giving a standard deviation of `√(g / in)`. `g` is 4 for Q
//!   and K, to make attention selective, and 1 otherwise, including for fused QKV tensors.
//!
//! `scripts/goldens.py` implements the same generator in numpy.
//!
//! In FP8 models the layers' matrices are quantized and everything else is bf16. Scale `j` is `a/448` times 1, 1.25,
//! 1.5 or 1.75, selected by the top bits of `splitmix64(key ^ j)` and rounded up to bf16, so no value overflows and
//! adjacent scales can differ. Weights are rounded from `value / scale`. INT4 models have one scale per 32 elements
//! of a row, based on `a/7`.

mod fp4;
mod fp8;
mod int4;
mod memory;
mod shapes;
mod text;
pub(crate) mod tower;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use distkv_compute::device::tensor::DType;
use safetensors::Dtype;
use serde_json::{Map, Value, json};

use crate::generator::Generator;
use crate::params::Location;
use crate::safetensors::{fused_tensor, locate};
use crate::spec::TensorKind;
use crate::weights::{LayerParam, Param};
use crate::{hf, load, vision};
use distkv_error::model::{ModelError, Result};

pub use fp8::Scaling;
pub use memory::synth_in_memory;
pub use shapes::{SHAPES, shape};
pub use text::write_tokenizer;

/// Maximum tensor bytes per shard.
const SHARD_BYTES: u64 = 4_000_000_000;
/// Elements that a thread generates and writes at a time.
const CHUNK: usize = 1 << 19;
/// A hollow model has real values in smaller tensors, because FP8 scales must not be zero.
const MIN_HOLE_ELEMENTS: u64 = 1 << 15;

/// Fills a buffer with little-endian elements of a tensor, starting at the element with this index.
type Fill = dyn Fn(u64, &mut [u8]) + Sync;

/// A tensor to be written.
struct Planned {
    name: String,
    dtype: Dtype,
    shape: Vec<usize>,
    fill: Box<Fill>,
}

impl Planned {
    fn new(name: String, dtype: Dtype, shape: Vec<usize>, fill: impl Fn(u64, &mut [u8]) + Sync + 'static) -> Self {
        Self { name, dtype, shape, fill: Box::new(fill) }
    }

    fn unquantized(name: String, dtype: DType, shape: Vec<usize>, generator: Generator) -> Self {
        let stored = match dtype {
            DType::F16 => Dtype::F16,
            DType::Bf16 => Dtype::BF16,
            _ => Dtype::F32,
        };
        Self::new(name, stored, shape, move |first, out| generator.fill(dtype, first, out))
    }

    fn expert_table(name: String, (rows, cols): (usize, usize), experts: usize, generator: Generator) -> Self {
        Self::new(name, Dtype::I64, vec![rows, cols], move |first, out| {
            for (element, index) in out.as_chunks_mut().0.iter_mut().zip(first..) {
                *element = generator.expert(index, cols, experts).to_le_bytes();
            }
        })
    }

    fn element_bytes(&self) -> usize {
        self.dtype.bitsize() / 8
    }

    fn elements(&self) -> u64 {
        self.shape.iter().map(|n| *n as u64).product()
    }

    fn bytes(&self) -> u64 {
        self.elements() * self.element_bytes() as u64
    }
}

/// Summary of a written model, without its prediction head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Synthesized {
    pub parameters: u64,
    /// Bytes of weights, excluding scales.
    pub bytes: u64,
    /// Number of safetensors files.
    pub files: usize,
}

/// Writes a model with random weights to `dir`, creating it if needed: `config.json` without its `quantization_config`,
/// and the weights, sharded if large, with a prediction head if the configuration announces one. `dtype` must be f32, bf16 or f16.
pub fn synth_to(dir: &Path, config_json: &Value, seed: u64, dtype: DType) -> Result<Synthesized> {
    if !matches!(dtype, DType::F32 | DType::F16 | DType::Bf16) {
        return Err(ModelError::path(dir, format!("cannot write {dtype}; use f32, bf16 or f16")));
    }
    write_model(dir, config_json, Some(seed), dtype, None)
}

/// Like [`synth_to`], with FP8 linear layers and the matching `quantization_config`. The experts are FP4 if
/// `expert_dtype` says so.
pub fn synth_fp8_to(dir: &Path, config_json: &Value, seed: u64, scaling: Scaling) -> Result<Synthesized> {
    write_model(dir, config_json, Some(seed), DType::Bf16, Some(Quantization::Fp8(scaling)))
}

/// Like [`synth_to`], with INT4 linear layers and the matching `quantization_config`.
pub fn synth_int4_to(dir: &Path, config_json: &Value, seed: u64) -> Result<Synthesized> {
    write_model(dir, config_json, Some(seed), DType::Bf16, Some(Quantization::Int4))
}

/// Writes a model whose large tensors are holes in their files, so that it has its real size, but takes little space.
pub fn synth_hollow_to(dir: &Path, config_json: &Value, quantization: Option<Quantization>) -> Result<Synthesized> {
    write_model(dir, config_json, None, DType::Bf16, quantization)
}

/// Quantization format of the linear layers.
#[derive(Clone, Copy, Debug)]
pub enum Quantization {
    Fp8(Scaling),
    Int4,
}

impl Quantization {
    fn config(self) -> Value {
        match self {
            Self::Fp8(scaling) => scaling.config(),
            Self::Int4 => int4::config(),
        }
    }
}

/// Without a `seed`, the model is [hollow](synth_hollow_to).
fn write_model(
    dir: &Path,
    config_json: &Value,
    seed: Option<u64>,
    dtype: DType,
    quantization: Option<Quantization>,
) -> Result<Synthesized> {
    let mut config_json = config_json.clone();
    let is_hollow = seed.is_none();
    let seed = seed.unwrap_or(0);
    if let Some(fields) = config_json.as_object_mut() {
        fields.remove("quantization_config");
        fields.extend(quantization.map(|format| ("quantization_config".to_owned(), format.config())));
    }
    let mut config = match hf::is_assistant(&config_json) {
        true => hf::parse_assistant(&config_json)?,
        false => hf::parse(&config_json, None)?,
    };
    let layers = config.model.layers;
    if let Some(with_head) = config.model.with_head().filter(|_| load::head::is_announced(&config_json)) {
        config.model = with_head;
    }
    std::fs::create_dir_all(dir).map_err(|e| ModelError::io(dir, e))?;
    let mut planned = Vec::new();
    let mut written = Synthesized { parameters: 0, bytes: 0, files: 0 };
    let mut names = BTreeSet::new();
    let experts = config.model.mixture.as_ref().map_or(0, |mixture| mixture.experts);
    let is_fp4 = |param, cols: usize| {
        matches!(param, Param::Layer(_, param) if param.expert().is_some())
            && config_json["expert_dtype"] == "fp4"
            && cols.is_multiple_of(fp4::GROUP)
    };
    for (param, (rows, cols)) in config.params.stored(&config.model) {
        let kind = config.model.tensor(param).expect("the model has it").kind;
        let (name, shape) = match fused_tensor(config.params.naming, &config.model, param) {
            Some(Some(fused)) => fused,
            // A fused expert tensor is planned once, with the first parameter that it holds.
            Some(None) => continue,
            None => {
                let Location { tensor, first, rows } = locate(&config.params, &config.model, param, rows);
                // Skip parameters that share a tensor which is already planned.
                if first > 0 || !names.insert(tensor.clone()) {
                    continue;
                }
                (tensor, stored_shape(kind, rows, cols))
            }
        };
        let generator = Generator::new(seed, &name, shape.get(1).copied().unwrap_or(cols));
        let parameters = shape.iter().map(|n| *n as u64).product::<u64>();
        // Like most quantized checkpoints, leave the LM head and a prediction head's projection unquantized.
        let is_kept = matches!(
            param,
            Param::LmHead | Param::Layer(_, LayerParam::HeadProjection | LayerParam::HeadStreamProjection)
        );
        let tensors = match quantization.filter(|_| kind == TensorKind::Linear && !is_kept && shape.len() == 2) {
            None if matches!(param, Param::Layer(_, LayerParam::ExpertTable)) => {
                vec![Planned::expert_table(name, (rows, cols), experts, generator)]
            }
            None => vec![Planned::unquantized(name, dtype, shape, generator)],
            Some(Quantization::Fp8(_)) if is_fp4(param, cols) => fp4::tensors(&name, generator, shape[0], cols),
            Some(Quantization::Int4) if !int4::supports_shape(shape[0], cols) => {
                let problem =
                    format!("`{name}` {shape:?} cannot be INT4: needs multiples of 8 output and 32 input features");
                return Err(ModelError::path(dir, problem));
            }
            Some(Quantization::Int4) => int4::tensors(&name, generator, shape[0], cols),
            Some(Quantization::Fp8(scaling)) => fp8::tensors(&name, generator, scaling, shape[0], cols),
        };
        if !matches!(param, Param::Layer(layer, _) if layer == layers) {
            written.parameters += parameters;
            written.bytes += tensors[0].bytes();
        }
        planned.extend(tensors);
    }
    if let Some(root) = config.params.naming.root {
        planned.iter_mut().for_each(|tensor| tensor.name = tensor.name.replacen("model.", root, 1));
    }
    // A tower that is not supported is left out.
    if let Ok(Some((_, tower))) = vision::describe(&config_json, &config.model) {
        for tensor in &mut planned {
            tensor.name = tensor.name.replacen("model.", "model.language_model.", 1);
        }
        for tensor in tower.into_iter().map(|(name, shape)| tower::tensor(&name, shape, seed, dtype)) {
            written.parameters += tensor.elements();
            written.bytes += tensor.bytes();
            planned.push(tensor);
        }
    }
    write_json(&dir.join("config.json"), &config_json)?;
    Ok(Synthesized { files: write_tensors(dir, planned, is_hollow)?, ..written })
}

/// Writes `tensors` to safetensors files, and returns their number.
fn write_tensors(dir: &Path, tensors: Vec<Planned>, is_hollow: bool) -> Result<usize> {
    let mut shards = vec![Vec::new()];
    let mut filled = 0;
    let total = tensors.iter().map(Planned::bytes).sum::<u64>();
    for tensor in tensors {
        if filled > 0 && filled + tensor.bytes() > SHARD_BYTES {
            shards.push(Vec::new());
            filled = 0;
        }
        filled += tensor.bytes();
        shards.last_mut().expect("there is a shard").push(tensor);
    }
    let file = |i| match shards.len() {
        1 => "model.safetensors".to_owned(),
        n => format!("model-{:05}-of-{n:05}.safetensors", i + 1),
    };
    let mut weight_map = Map::new();
    for (i, shard) in shards.iter().enumerate() {
        weight_map.extend(shard.iter().map(|t| (t.name.clone(), Value::String(file(i)))));
    }
    let files: Vec<PathBuf> = (0..shards.len()).map(|i| dir.join(file(i))).collect();
    write_shards(&files, &shards, is_hollow)?;
    if shards.len() > 1 {
        let index = json!({"metadata": {"total_size": total}, "weight_map": weight_map});
        write_json(&dir.join("model.safetensors.index.json"), &index)?;
    }
    Ok(shards.len())
}

fn stored_shape(kind: TensorKind, rows: usize, cols: usize) -> Vec<usize> {
    match kind {
        TensorKind::Linear | TensorKind::Matrix => vec![rows, cols],
        TensorKind::Convolution => vec![rows, 1, cols],
        TensorKind::Vector => vec![cols],
        TensorKind::Scalar => Vec::new(),
    }
}

fn write_json(path: &Path, value: &Value) -> Result<()> {
    std::fs::write(path, format!("{value:#}\n")).map_err(|e| ModelError::io(path, e))
}

/// A range of one tensor's elements, and its position in a file.
struct Chunk<'a> {
    tensor: &'a Planned,
    first: u64,
    elements: usize,
    file: &'a File,
    at: u64,
}

/// Writes all shards in parallel. Tensors are contiguous within a shard.
fn write_shards(paths: &[PathBuf], shards: &[Vec<Planned>], is_hollow: bool) -> Result<()> {
    let mut files = Vec::new();
    for (path, tensors) in paths.iter().zip(shards) {
        files.push(begin_shard(path, tensors).map_err(|e| ModelError::io(path, e))?);
    }
    let mut chunks = Vec::new();
    for (shard, (tensors, (file, begin))) in shards.iter().zip(&files).enumerate() {
        let mut at = *begin;
        let mut position = 0usize;
        for tensor in tensors {
            let size = tensor.element_bytes() as u64;
            for first in (0..tensor.elements()).step_by(CHUNK) {
                let elements = (tensor.elements() - first).min(CHUNK as u64) as usize;
                if !is_hollow || tensor.elements() < MIN_HOLE_ELEMENTS {
                    chunks.push((position, shard, Chunk { tensor, first, elements, file, at }));
                }
                at += elements as u64 * size;
                position += 1;
            }
        }
        file.set_len(at).map_err(|e| ModelError::io(&paths[shard], e))?;
    }
    // File systems serialize writes to one file, so spread consecutive work items over the shards.
    chunks.sort_unstable_by_key(|(position, shard, _)| (*position, *shard));
    let next = AtomicUsize::new(0);
    let write = || {
        let mut bytes = Vec::new();
        while let Some((_, shard, chunk)) = chunks.get(next.fetch_add(1, Ordering::Relaxed)) {
            bytes.resize(chunk.elements * chunk.tensor.element_bytes(), 0u8);
            (chunk.tensor.fill)(chunk.first, &mut bytes);
            chunk.file.write_all_at(&bytes, chunk.at).map_err(|e| ModelError::io(&paths[*shard], e))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let others = std::thread::available_parallelism().map_or(1, usize::from) - 1;
        let others: Vec<_> = (0..others).map(|_| scope.spawn(write)).collect();
        let own = write();
        others
            .into_iter()
            .map(|thread| thread.join().expect("shard writer threads do not panic"))
            .fold(own, Result::and)
    })
}

/// Creates a shard and writes its header. Returns the file and the offset of the tensor data.
fn begin_shard(path: &Path, tensors: &[Planned]) -> std::io::Result<(File, u64)> {
    let mut header = Map::new();
    header.insert("__metadata__".into(), json!({"format": "pt"}));
    let mut offset = 0u64;
    for tensor in tensors {
        let end = offset + tensor.bytes();
        let entry = json!({"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": [offset, end]});
        header.insert(tensor.name.clone(), entry);
        offset = end;
    }
    // Pad the header so that the data is 8-byte aligned.
    let mut header = Value::Object(header).to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    let mut file = File::create(path)?;
    file.write_all(&(header.len() as u64).to_le_bytes())?;
    file.write_all(&header)?;
    Ok((file, 8 + header.len() as u64))
}

#[cfg(test)]
mod tests;
