//! Adapters as PEFT saves them.

use std::path::Path;

use distkv_compute::device::tensor::{DType, RawTensor};
use fancy_regex::Regex;
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};
use serde_json::Value;

use super::file::{AdapterReader, PEFT_FILES, Pair, Pairs, Selection, unsupported_tensor};
use super::{Adapter, InvalidAdapter, Target};
use crate::error::{ModelError, Result};
use crate::fields::{Fields, show};
use crate::safetensors::{ExpertTensors, language_model_name, locate};
use crate::weights::{LayerParam as P, Param};

/// Fields that are read, that show in the tensors' names, or that only training uses. Any other field that is set is
/// refused, because PEFT adds a field for each new variant of LoRA.
const KNOWN: &[&str] = &[
    "peft_type",
    "peft_version",
    "r",
    "lora_alpha",
    "use_rslora",
    "rank_pattern",
    "alpha_pattern",
    "init_lora_weights",
    "target_modules",
    "target_parameters",
    "exclude_modules",
    "layers_to_transform",
    "layers_pattern",
    "ensure_weight_tying",
    "fan_in_fan_out",
    "auto_mapping",
    "base_model_name_or_path",
    "revision",
    "task_type",
    "inference_mode",
    "runtime_config",
    "lora_dropout",
    "qalora_group_size",
    "megatron_config",
    "megatron_core",
    "eva_config",
];
/// The other methods of initialization change the base weights.
const PLAIN_INITIALIZATIONS: [&str; 3] = ["gaussian", "eva", "orthogonal"];
/// Before this release, PEFT swapped the inputs and outputs of fused experts.
const FUSED_EXPERTS_SINCE: (u32, u32) = (0, 19);

/// Patterns for module names with their values, and the default. The first pattern that matches applies.
struct ByModule(Vec<(Regex, f64)>, f64);

impl ByModule {
    fn read(fields: &Fields<'_>, name: &str, patterns: &str) -> Result<Self> {
        let mut all = Vec::new();
        for (key, value) in fields.object(patterns)?.iter().flat_map(Fields::iter) {
            let invalid = |problem| fields.error(patterns, format!("`{key}`: {problem}"));
            let regex = Regex::new(&format!(r"^(.*\.)?({key})$")).map_err(|error| invalid(error.to_string()))?;
            all.push((regex, value.as_f64().ok_or_else(|| invalid("the value is not a number".into()))?));
        }
        Ok(Self(all, fields.required(name, fields.number(name)?)?))
    }

    /// Fails if a pattern backtracks too much.
    fn get(&self, module: &str) -> std::result::Result<f64, InvalidAdapter> {
        for (regex, value) in &self.0 {
            if regex.is_match(module).map_err(|error| format!("cannot match the pattern `{regex}`: {error}"))? {
                return Ok(*value);
            }
        }
        Ok(self.1)
    }
}

struct Config {
    rank: ByModule,
    alpha: ByModule,
    is_rank_stabilized: bool,
    has_fused_experts: bool,
}

impl Config {
    fn read(file: &str, bytes: &[u8]) -> Result<Self> {
        let invalid = |error| ModelError::file(file, format!("the file is not valid JSON: {error}"));
        let json: Value = serde_json::from_slice(bytes).map_err(invalid)?;
        let fields = Fields::new(file, &json)?;
        for (name, value) in fields.iter() {
            let is_plain = match (name, value) {
                ("peft_type", kind) => kind == "LORA",
                ("init_lora_weights", Value::String(method)) => PLAIN_INITIALIZATIONS.contains(&method.as_str()),
                (_, Value::Null | Value::Bool(false)) => true,
                ("bias", mode) => mode == "none",
                _ if KNOWN.contains(&name) => true,
                (_, Value::Array(list)) => list.is_empty(),
                (_, Value::Object(map)) => map.is_empty(),
                _ => false,
            };
            if !is_plain {
                let problem = format!("unsupported: {}, because only plain LoRA is applied", show(value));
                return Err(fields.error(name, problem));
            }
        }
        let mut version = fields.string("peft_version")?.unwrap_or_default().split('.').map(str::parse);
        let mut number = || version.next().and_then(std::result::Result::ok).unwrap_or(0);
        Ok(Self {
            rank: ByModule::read(&fields, "r", "rank_pattern")?,
            alpha: ByModule::read(&fields, "lora_alpha", "alpha_pattern")?,
            is_rank_stabilized: fields.bool("use_rslora")?.unwrap_or(false),
            has_fused_experts: (number(), number()) >= FUSED_EXPERTS_SINCE,
        })
    }
}

pub(super) fn read(reader: &AdapterReader, dir: &Path) -> Result<Adapter> {
    let [config, weights] = PEFT_FILES.map(|name| dir.join(name));
    let config = Config::read(&config.display().to_string(), &reader.read_bytes(&config)?)?;
    let (file, bytes) = (&weights.display().to_string(), reader.read_bytes(&weights)?);
    let tensors = SafeTensors::deserialize(&bytes)
        .map_err(|error| ModelError::file(file, format!("this is truncated or not a safetensors file: {error}")))?;
    let pairs = pairs(reader, &config, file, &tensors)?;
    reader.assemble((file, false), &pairs, |target: Target| {
        if let Some(selected) = select_fused_expert(reader, &pairs, target) {
            return selected.map(Some).map_err(|(pair, outputs)| pair.mismatch(file, target.inputs, outputs));
        }
        let location = locate(&reader.params, &reader.config, target.param, target.outputs);
        let Some(pair) = pairs.get(&location.tensor) else { return Ok(None) };
        pair.select(target, &location, 1).map(Some).ok_or_else(|| pair.mismatch(file, target.inputs, location.rows))
    })
}

fn pairs<'a>(reader: &AdapterReader, config: &Config, file: &str, tensors: &SafeTensors<'a>) -> Result<Pairs<'a>> {
    let (mut pairs, mut names) = (Pairs::new(), tensors.names());
    names.sort_unstable();
    for name in names {
        let halves = [".lora_A.weight", ".lora_B.weight"];
        let stem = halves.iter().find_map(|half| name.strip_suffix(half));
        let stem = stem.ok_or_else(|| unsupported_tensor(file, name))?;
        let [a, b] = halves.map(|half| {
            let name = format!("{stem}{half}");
            let tensor = tensors.tensor(&name).map_err(|_| "the tensor is missing".into()).and_then(|it| matrix(&it));
            tensor.map_err(|problem| ModelError::tensor(file, name, problem.0))
        });
        let (a, b) = (a?, b?);
        if !name.ends_with(halves[0]) {
            continue;
        }
        let invalid = |problem: String| Err(ModelError::tensor(file, name, problem));
        let mut module = stem.strip_prefix("base_model.model.").unwrap_or(stem).to_owned();
        let (mut tensor, mut count) = (usual_name(reader, &module) + ".weight", 1);
        if let Some((experts, layer)) = fused_experts(reader, &module) {
            let is_stacked =
                !matches!(reader.params.naming.experts, ExpertTensors::Transposed | ExpertTensors::Interleaved);
            if !is_stacked || !config.has_fused_experts {
                return invalid(
                    "unsupported: fused experts that are transposed, or were saved before PEFT 0.19".into(),
                );
            }
            // The name does not say which parameter is meant.
            let mixture = reader.config.experts(layer).expect("the layer has experts");
            let is_down = (a.cols, b.rows) == (mixture.ffn, mixture.latent.unwrap_or(reader.config.hidden));
            module = format!("{experts}.{}", if is_down { "down_proj" } else { "gate_up_proj" });
            (tensor, count) = (fused_key(layer, is_down), mixture.experts);
        }
        let value = |of: &ByModule| of.get(&module).map_err(|problem| ModelError::tensor(file, name, problem.0));
        let (rank, alpha) = (value(&config.rank)?, value(&config.alpha)?);
        if a.rows as f64 != rank * count as f64 {
            let rows = a.rows;
            return invalid(format!("it has {rows} rows, which contradicts the rank {rank} in {}", PEFT_FILES[0]));
        }
        let scale = (alpha / if config.is_rank_stabilized { rank.sqrt() } else { rank }) as f32;
        if pairs.insert(tensor, Pair { name: name.into(), a, b, scale }).is_some() {
            return invalid("another tensor updates the same matrix".into());
        }
    }
    Ok(pairs)
}

fn matrix<'a>(tensor: &TensorView<'a>) -> std::result::Result<RawTensor<'a>, InvalidAdapter> {
    let dtype = match tensor.dtype() {
        Dtype::F32 => DType::F32,
        Dtype::F16 => DType::F16,
        Dtype::BF16 => DType::Bf16,
        other => return Err(InvalidAdapter(format!("unsupported: dtype {other:?}"))),
    };
    match *tensor.shape() {
        [rows, cols] if rows > 0 && cols > 0 => {
            Ok(RawTensor { dtype, rows, cols, bytes: tensor.data(), stored: None, scales: None })
        }
        _ => Err(InvalidAdapter(format!("the shape {:?} is not a matrix", tensor.shape()))),
    }
}

/// The name of `module` in a causal language model, whatever class wraps that.
fn usual_name(reader: &AdapterReader, module: &str) -> String {
    let name = language_model_name(module).unwrap_or_else(|| module.into());
    let below_root = reader.params.naming.root.and_then(|root| name.strip_prefix(root));
    below_root.or(name.starts_with("layers.").then_some(&name)).map_or(name.clone(), |rest| format!("model.{rest}"))
}

/// If `module` holds the fused parameters of a layer's experts: its name without PEFT's wrappers, and the layer.
fn fused_experts<'a>(reader: &AdapterReader, module: &'a str) -> Option<(&'a str, usize)> {
    let experts = Some(module.trim_end_matches(".base_layer")).filter(|name| name.ends_with(".experts"))?;
    let block: usize = usual_name(reader, experts).strip_prefix("model.layers.")?.split('.').next()?.parse().ok()?;
    let config = &reader.config;
    let is_there =
        |layer: &usize| config.experts(*layer).is_some() && config.stored_block_of(*layer, P::Router) == block;
    Some((experts, (0..config.layers).find(is_there)?))
}

fn fused_key(layer: usize, is_down: bool) -> String {
    format!("experts {layer} {is_down}")
}

/// In fused experts, the rows of A are grouped by expert, and the columns of B alternate among the experts. An error has
/// the number of rows that B should have.
fn select_fused_expert<'a>(
    reader: &AdapterReader,
    pairs: &'a Pairs<'a>,
    target: Target,
) -> Option<std::result::Result<Selection<'a>, (&'a Pair<'a>, usize)>> {
    let Param::Layer(layer, param) = target.param else { return None };
    let (expert, mixture) = (param.expert()?, reader.config.experts(layer)?);
    let (is_down, experts) = (matches!(param, P::ExpertDown(_)), mixture.experts);
    let pair @ Pair { a, b, .. } = pairs.get(&fused_key(layer, is_down))?;
    let (rank, rows) = (a.rows / experts, target.outputs * if is_down { 1 } else { mixture.gating.inputs() });
    if (a.rows, a.cols, b.rows, b.cols) != (rank * experts, target.inputs, rows, a.rows) {
        return Some(Err((pair, rows)));
    }
    let first = if matches!(param, P::ExpertGate(_)) { 0 } else { rows - target.outputs };
    let ranks = expert * rank..(expert + 1) * rank;
    Some(Ok(Selection { pair, ranks, rows: first..first + target.outputs, columns: (expert, experts) }))
}
