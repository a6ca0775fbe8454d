//! The weights that a checkpoint will have, as far as its configuration tells: their shapes and types, for a memory plan
//! before the download. Loading does not use this, because it recognizes a layer's format by its tensors.

use std::collections::HashMap;

use distkv_compute::device::tensor::{DType, RawTensor, Scales};
use fancy_regex::Regex;
use memmap2::{MmapMut, MmapOptions};
use serde_json::Value;

use crate::config::ModelConfig;
use crate::params::OptionalParams;
use crate::safetensors::locate;
use crate::weights::{Param, WeightSource};
use distkv_error::model::{ModelError, Result};

/// The fields in which quantization tools list the modules that they have left alone.
const IGNORE_LISTS: [&str; 4] = ["ignore", "ignored_layers", "modules_to_not_convert", "exclude_modules"];
/// What a checkpoint may call the root of its language model.
const ROOTS: [&str; 3] = ["model.", "model.language_model.", "language_model.model."];

/// A type, and for FP8 the rows and columns that share a scale.
type Format = (DType, Option<(usize, usize)>);
/// A format, rows and columns, and bytes.
type Tensor = (Format, (usize, usize), usize);

const BF16: Format = (DType::Bf16, None);
const FP8: Format = (DType::F8E4m3, Some((usize::MAX, usize::MAX)));

/// A pattern for the names of modules.
enum Pattern {
    Any,
    /// A module, or one that contains it, with or without the names before it.
    Name(String),
    Regex(Regex),
}

impl Pattern {
    fn new(text: &str) -> Result<Self> {
        let regex = match text.strip_prefix("re:") {
            Some(regex) => regex.to_owned(),
            None if text == "Linear" => return Ok(Self::Any),
            None if text.contains('*') => fancy_regex::escape(text).replace(r"\*", ".*") + r"(\.|$)",
            None => return Ok(Self::Name(format!(".{text}."))),
        };
        let invalid = |error| ModelError::field("config.json", "quantization_config", format!("\"{text}\": {error}"));
        Regex::new(&format!("^(?:{regex})")).map(Self::Regex).map_err(invalid)
    }

    /// `dotted` is a module's name between two dots.
    fn matches(&self, dotted: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Name(name) => dotted.contains(name),
            Self::Regex(regex) => regex.is_match(dotted.trim_matches('.')).unwrap_or(false),
        }
    }
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn entries(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value))
}

fn fp8(block: &Value) -> Format {
    if block.is_array() { (DType::F8E4m3, Some((128, 128))) } else { FP8 }
}

/// For the `weights` of a group of compressed-tensors.
fn of_group(weights: &Value) -> Format {
    match (weights["num_bits"].as_u64(), weights["type"].as_str(), weights["group_size"].as_u64()) {
        (Some(4), Some("float"), Some(32)) => (DType::Mxfp4, None),
        (Some(4), Some("float"), _) => (DType::Nvfp4, None),
        (Some(4), ..) => (DType::Int4, None),
        (Some(8), Some("int"), _) => (DType::Q8_0, None),
        (Some(8), _, Some(32)) => (DType::F8E4m3, Some((1, 32))),
        (Some(8), ..) => fp8(&weights["block_structure"]),
        _ => BF16,
    }
}

/// For a `quant_algo` of Model Optimizer.
fn of_algorithm(config: &Value) -> Format {
    match config["quant_algo"].as_str().unwrap_or_default().to_ascii_uppercase().as_str() {
        "NVFP4" | "W4A16_NVFP4" => (DType::Nvfp4, None),
        "FP8_PB_WO" => (DType::F8E4m3, Some((128, 128))),
        "FP8" | "FP8_PER_CHANNEL_PER_TOKEN" => FP8,
        _ => BF16,
    }
}

/// The formats of linear layers, by the first pattern that matches. `config` has been [checked](super::quantization).
fn rules(config: &Value) -> Result<Vec<(Pattern, Format)>> {
    let ignored = IGNORE_LISTS.iter().flat_map(|list| strings(&config[list]));
    let mut rules: Vec<_> = ignored.map(|name| (name.to_owned(), BF16)).collect();
    // GPTQModel's exceptions.
    rules.extend(
        entries(&config["dynamic"]).filter_map(|(key, _)| Some((format!("re:{}", key.strip_prefix("-:")?), BF16))),
    );
    let method = config["quant_method"].as_str().or(config.get("quant_algo").map(|_| "modelopt"));
    if method != Some("compressed-tensors") && config["lm_head"] != true {
        rules.push(("lm_head".into(), BF16));
    }
    if config["expert_dtype"] == "fp4" && method == Some("fp8") {
        rules.push(("experts".into(), (DType::Mxfp4, None)));
    }
    let all = |format| vec![("Linear".to_owned(), format)];
    rules.extend(match method {
        Some("fp8" | "fbgemm_fp8") => all(fp8(&config["weight_block_size"])),
        // Weights whose inputs are reordered are dequantized.
        Some("gptq") if config["desc_act"] == true && config["static_groups"] != true && config["group_size"] != -1 => {
            all(BF16)
        }
        Some("gptq" | "awq" | "auto-round") => all((DType::Int4, None)),
        Some("mxfp4") => vec![("experts".into(), (DType::Mxfp4, None))],
        Some(method) if method.starts_with("modelopt") => {
            let layers = entries(&config["quantized_layers"]).map(|(name, layer)| (name.into(), of_algorithm(layer)));
            layers.chain(all(of_algorithm(config))).collect()
        }
        _ => {
            let groups = entries(&config["config_groups"]).map(|(_, group)| group);
            let targets = |group: &Value| {
                Vec::from_iter(strings(&group["targets"]).map(|it| (it.to_owned(), of_group(&group["weights"]))))
            };
            let mut targets: Vec<_> = groups.flat_map(targets).collect();
            // A name takes precedence over a class.
            targets.sort_by_key(|(target, _)| target == "Linear");
            targets
        }
    });
    rules.into_iter().map(|(text, format)| Ok((Pattern::new(&text)?, format))).collect()
}

/// Weights whose bytes are all zero, and take no memory unless they are read.
pub struct ExpectedWeights {
    tensors: HashMap<Param, Tensor>,
    zeros: MmapMut,
}

impl ExpectedWeights {
    /// `quantization` is the model's `quantization_config`, or null.
    pub fn new(model: &ModelConfig, params: &OptionalParams, quantization: &Value) -> Result<Self> {
        let rules = rules(quantization)?;
        let mut tensors = HashMap::<_, Tensor>::new();
        for (param, (rows, cols)) in params.all(model) {
            // The experts of a layer have one format.
            let first = match param {
                Param::Layer(layer, param) => Param::Layer(layer, param.of_first_expert()),
                other => other,
            };
            let by_name = || {
                let name = locate(params, model, param, rows).tensor;
                let names =
                    ROOTS.map(|root| format!(".{}.", name.trim_end_matches(".weight").replacen("model.", root, 1)));
                let rule = rules.iter().find(|(pattern, _)| names.iter().any(|name| pattern.matches(name)));
                rule.map(|(_, format)| *format).filter(|(dtype, _)| dtype.bytes(cols).is_some())
            };
            let known = tensors.get(&first).map(|(format, ..)| *format);
            let format = known
                .or_else(|| (model.is_linear(param) || param.is_in_host_memory()).then(by_name).flatten())
                .unwrap_or(BF16);
            tensors.insert(param, (format, (rows, cols), format.0.bytes(cols).unwrap_or(0) * rows));
        }
        let largest = tensors.values().map(|(.., bytes)| *bytes).max().unwrap_or(0);
        let zeros = MmapOptions::new().len(largest).no_reserve_swap().map_anon().map_err(|error| {
            ModelError::file(
                "config.json",
                format!("cannot reserve addresses for a tensor of {largest} bytes: {error}"),
            )
        })?;
        Ok(Self { tensors, zeros })
    }
}

impl WeightSource for ExpectedWeights {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let &((dtype, block), (rows, cols), bytes) = self.tensors.get(&param)?;
        let scales = block.map(|(high, wide)| Scales { block: (high.min(rows), wide.min(cols)), values: &[] });
        Some(RawTensor { dtype, rows, cols, bytes: &self.zeros[..bytes], stored: None, scales })
    }

    fn total_bytes(&self) -> u64 {
        self.tensors.values().map(|(.., bytes)| *bytes as u64).sum()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::weights::LayerParam as P;
    use crate::{hf, synth};

    /// The types of a query projection of layers 0 and 1, of an expert, of the router and of the LM head.
    fn types(quantization: Value) -> String {
        let parsed = hf::parse(&synth::shape("qwen3-30b-a3b").unwrap(), None).unwrap();
        let weights = ExpectedWeights::new(&parsed.model, &parsed.params, &quantization).unwrap();
        let layers = [(0, P::Q), (1, P::Q), (1, P::ExpertDown(77)), (1, P::Router)];
        let params = layers.map(|(layer, param)| Param::Layer(layer, param)).into_iter().chain([Param::LmHead]);
        params.map(|param| weights.get(param).unwrap().dtype.to_string()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_tool_names_the_layers_that_it_has_quantized_in_its_own_way() {
        let group = |targets: Value, bits: u32, kind: &str| json!({"targets": targets, "weights": {"num_bits": bits, "type": kind}});
        for (quantization, expected) in [
            (Value::Null, "bf16 bf16 bf16 bf16 bf16"),
            (json!({"quant_method": "fp8", "weight_block_size": [128, 128]}), "f8_e4m3 f8_e4m3 f8_e4m3 bf16 bf16"),
            (
                json!({"quant_method": "fp8", "modules_to_not_convert": ["model.language_model.layers.1.self_attn", "gate"]}),
                "f8_e4m3 bf16 f8_e4m3 bf16 bf16",
            ),
            (json!({"quant_method": "awq", "modules_to_not_convert": ["self_attn"]}), "bf16 bf16 int4 bf16 bf16"),
            (
                json!({"quant_method": "gptq", "dynamic": {"-:.*\\.0\\..*attn.*": {}}, "lm_head": true}),
                "bf16 int4 int4 bf16 int4",
            ),
            (json!({"quant_method": "gptq", "desc_act": true, "group_size": 128}), "bf16 bf16 bf16 bf16 bf16"),
            (json!({"quant_method": "mxfp4"}), "bf16 bf16 mxfp4 bf16 bf16"),
            (
                json!({"quant_algo": "NVFP4", "exclude_modules": ["model.layers.1.self_attn*"]}),
                "nvfp4 bf16 nvfp4 bf16 bf16",
            ),
            (
                json!({"quant_method": "compressed-tensors", "ignore": ["lm_head", "re:.*layers\\.0\\."], "config_groups": {
                    "a": group(json!(["Linear"]), 8, "int"), "b": group(json!(["re:.*experts.*"]), 4, "int")}}),
                "bf16 q8_0 int4 bf16 bf16",
            ),
        ] {
            assert_eq!(types(quantization.clone()), expected, "{quantization}");
        }
    }
}
