//! Adapters as PEFT saves them.

use std::path::Path;

use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_error::Problem;
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};

use super::file::{AdapterReader, PEFT_FILES, PEFT_PICKLE, Pair, Pairs, Selection, peft_weights, unsupported_tensor};
use super::peft_config::Config;
use super::{Adapter, Target, pickle};
use crate::config::Family;
use crate::naming::ExpertTensors;
use crate::safetensors::deepseek_v4_module;
use crate::safetensors::{language_model_name, locate, tensor_name};
use crate::weights::{LayerParam as P, Param};
use distkv_error::model::{ModelError, Result};

/// How the names of the two halves of an update end. A state dict that PEFT has not saved itself has the adapter's name.
const HALVES: [[&str; 2]; 3] = [
    [".lora_A.weight", ".lora_B.weight"],
    [".lora_A.default.weight", ".lora_B.default.weight"],
    [".lora_embedding_A", ".lora_embedding_B"],
];
/// The modules that turn images into embeddings.
const VISION_MODULES: [&str; 6] =
    ["visual", "vision_tower", "vision_model", "multi_modal_projector", "embed_vision", "connector"];
const AUDIO_MODULES: [&str; 2] = ["audio_tower", "embed_audio"];
/// The state of methods that change only how an adapter is trained.
const TRAINING_STATE: [&str; 2] = ["lora_velora_embed", "lora_monteclora_sampler"];

pub(super) fn read(reader: &AdapterReader, dir: &Path) -> Result<Adapter> {
    let [config, weights] = [dir.join(PEFT_FILES[0]), peft_weights(dir)];
    let config = Config::read(&config.display().to_string(), &reader.read_bytes(&config)?)?;
    let bytes = if weights.ends_with(PEFT_PICKLE) {
        reader.check_file(&weights)?;
        pickle::to_safetensors(&weights, reader.max_file_bytes())?
    } else {
        reader.read_bytes(&weights)?
    };
    parse(reader, &config, &weights.display().to_string(), &bytes)
}

pub(super) fn parse(reader: &AdapterReader, config: &Config, file: &str, bytes: &[u8]) -> Result<Adapter> {
    let tensors = SafeTensors::deserialize(bytes)
        .map_err(|error| ModelError::file(file, format!("this is truncated or not a safetensors file: {error}")))?;
    let pairs = pairs(reader, config, file, &tensors)?;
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
    let mut pairs = Pairs::new();
    let mut names = tensors.names();
    names.sort_unstable();
    let get = |name: &str| tensors.tensor(name).map_err(|_| ModelError::tensor(file, name, "the tensor is missing"));
    let mut skipped = 0;
    for name in names {
        let invalid = |problem: Problem| ModelError::tensor(file, name, problem.0);
        let is_in = |modules: &[&str]| name.split('.').any(|module| modules.contains(&module));
        if is_in(&TRAINING_STATE) {
            continue;
        }
        if is_in(&AUDIO_MODULES) || is_in(&VISION_MODULES) && !reader.has_tower {
            skipped += 1;
            continue;
        }
        let split = |halves: &[&'static str; 2]| Some((halves.iter().find_map(|it| name.strip_suffix(it))?, *halves));
        let Some((stem, halves)) = HALVES.iter().find_map(split) else {
            let original = copied_param(reader, name).ok_or_else(|| unsupported_tensor(file, name))?;
            matrix(&get(name)?).and_then(|copy| reader.base_copies.compare(original, &copy)).map_err(invalid)?;
            continue;
        };
        let [a, b] = halves.map(|half| get(&format!("{stem}{half}")));
        let a = a?;
        let b = b?;
        if !name.ends_with(halves[0]) {
            continue;
        }
        let is_untrained = [&a, &b].into_iter().any(is_zero);
        let (tensor, pair) = match pair(reader, config, (name, without_wrapper(stem)), [&a, &b]) {
            Ok((tensor, pair)) => (tensor, Pair { is_untrained, ..pair }),
            Err(_) if is_untrained => continue,
            Err(_) if is_in(&VISION_MODULES) || halves == HALVES[2] => return Err(unsupported_tensor(file, name)),
            Err(problem) => return Err(invalid(problem)),
        };
        if pairs.insert(tensor, pair).is_some() {
            return Err(invalid("another tensor updates the same matrix".into()));
        }
    }
    if skipped > 0 {
        tracing::warn!("{file}: ignoring {skipped} tensors for a vision or audio encoder that this node does not run");
    }
    Ok(pairs)
}

/// The update of `module` that begins with the tensor `name`, and its key in [`Pairs`].
fn pair<'a>(
    reader: &AdapterReader,
    config: &Config,
    (name, module): (&str, &str),
    [a, b]: [&TensorView<'a>; 2],
) -> std::result::Result<(String, Pair<'a>), Problem> {
    let a = matrix(a)?;
    let b = matrix(b)?;
    let mut module = module.to_owned();
    let mut tensor = usual_name(reader, &module) + ".weight";
    let mut count = 1;
    if let Some((experts, layer)) = fused_experts(reader, &module) {
        let is_stacked =
            !matches!(reader.params.naming.experts, ExpertTensors::Transposed(_) | ExpertTensors::Interleaved);
        if !is_stacked || !config.has_fused_experts {
            return Err("unsupported: fused experts that are transposed, or were saved before PEFT 0.19".into());
        }
        // The name does not say which parameter is meant.
        let mixture = reader.config.experts(layer).expect("the layer has experts");
        let is_down = (a.cols, b.rows) == (mixture.ffn, mixture.latent.unwrap_or(reader.config.hidden));
        module = format!("{experts}.{}", if is_down { "down_proj" } else { "gate_up_proj" });
        tensor = fused_key(layer, is_down);
        count = mixture.experts;
    }
    let rank = config.rank.get(&module)?;
    let alpha = config.alpha.get(&module)?;
    if a.rows as f64 != rank * count as f64 {
        return Err(format!("it has {} rows, which contradicts the rank {rank} in {}", a.rows, PEFT_FILES[0]).into());
    }
    let scale = (alpha / if config.is_rank_stabilized { rank.sqrt() } else { rank }) as f32;
    Ok((tensor, Pair { name: name.into(), a, b, scale, is_untrained: false }))
}

/// Training starts with one half of each update at zero, where it stays if no gradient reaches it.
fn is_zero(tensor: &TensorView<'_>) -> bool {
    tensor.data().iter().all(|byte| *byte == 0)
}

fn without_wrapper(name: &str) -> &str {
    name.strip_prefix("base_model.model.").unwrap_or(name)
}

/// The parameter that a tensor is a copy of. PEFT saves the embedding or the head along with an update of it.
fn copied_param(reader: &AdapterReader, name: &str) -> Option<Param> {
    let module = without_wrapper(name).strip_suffix(".weight")?.trim_end_matches(".base_layer");
    let tensor = usual_name(reader, module) + ".weight";
    [Param::Embedding, Param::LmHead]
        .into_iter()
        .find(|param| tensor_name(reader.params.naming, &reader.config, *param) == tensor)
}

fn matrix<'a>(tensor: &TensorView<'a>) -> std::result::Result<RawTensor<'a>, Problem> {
    let dtype = match tensor.dtype() {
        Dtype::F32 => DType::F32,
        Dtype::F16 => DType::F16,
        Dtype::BF16 => DType::Bf16,
        other => return Err(Problem(format!("unsupported: dtype {other:?}"))),
    };
    match *tensor.shape() {
        [rows, cols] if rows > 0 && cols > 0 => {
            Ok(RawTensor { dtype, rows, cols, bytes: tensor.data(), stored: None, scales: None })
        }
        _ => Err(Problem(format!("the shape {:?} is not a matrix", tensor.shape()))),
    }
}

/// The name of `module` in a causal language model, whatever class wraps that.
fn usual_name(reader: &AdapterReader, module: &str) -> String {
    let name = language_model_name(module).unwrap_or_else(|| module.into());
    // Only transformers has a module around the projections to GLM-5.3-Flash's decays.
    let name = name.replace(".self_attn.forget_gate.", ".self_attn.");
    let name = if reader.config.family == Family::DeepseekV4 { deepseek_v4_module(&name) } else { name };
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
    let expert = param.expert()?;
    let mixture = reader.config.experts(layer)?;
    let is_down = matches!(param, P::ExpertDown(_));
    let experts = mixture.experts;
    let pair @ Pair { a, b, .. } = pairs.get(&fused_key(layer, is_down))?;
    let rank = a.rows / experts;
    let rows = target.outputs * if is_down { 1 } else { mixture.gating.inputs() };
    if (a.rows, a.cols, b.rows, b.cols) != (rank * experts, target.inputs, rows, a.rows) {
        return Some(Err((pair, rows)));
    }
    let first = if matches!(param, P::ExpertGate(_)) { 0 } else { rows - target.outputs };
    let ranks = expert * rank..(expert + 1) * rank;
    Some(Ok(Selection { pair, ranks, rows: first..first + target.outputs, columns: (expert, experts) }))
}
