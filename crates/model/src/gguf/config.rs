//! Reads the model configuration from GGUF metadata.

use std::collections::BTreeSet;

use super::metadata::{Metadata, show};
use crate::config::ModelConfig;
use crate::families::{ALL, ParsedConfig, Reader};
use crate::fields::ConfigFields;
use crate::gguf_file::Gguf;
use crate::hf::GenerationDefaults;
use crate::params::OptionalParams;
use crate::rope::RopeScaling;
use distkv_error::model::{ModelError, Result};

/// The configuration derived from the metadata and from which tensors are present.
#[derive(Clone, Debug, PartialEq)]
pub struct GgufConfig {
    pub model: ModelConfig,
    /// Optional parameters that the file contains.
    pub params: OptionalParams,
    /// RoPE scaling method, for display only; `model.rope` already includes it.
    pub scaling: RopeScaling,
    /// The model's output is the hidden state of the last token.
    pub is_embedding: bool,
}

/// End-of-turn tokens of the supported chat formats. All are treated as EOS, because a GGUF lists only one.
const END_OF_TURN_TOKENS: &[&str] = &[
    "<|im_end|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|endoftext|>",
    "<|end_of_text|>",
    "</s>",
    "<end_of_turn>",
    "<turn|>",
    "<|tool_response>",
    "<|return|>",
    "<|call|>",
    "<|observation|>",
    "<|assistant_end|>",
    "<|tools_suffix|>",
];

/// The values of `tokenizer.ggml.token_type`.
pub(crate) mod token_type {
    pub const UNKNOWN: u64 = 2;
    /// A special token.
    pub const CONTROL: u64 = 3;
    /// Some converters use this for special tokens.
    pub const USER_DEFINED: u64 = 4;
}

pub fn read_config(gguf: &Gguf<'_>) -> Result<GgufConfig> {
    let text = |name: &str| gguf.get(name).and_then(|v| v.as_str());
    let name = text("general.architecture")
        .ok_or_else(|| ModelError::field(gguf.file, "general.architecture", "the key is missing or not a string"))?;
    if let Some(kind) = text("general.type").filter(|kind| *kind != "model") {
        return Err(ModelError::field(gguf.file, "general.type", format!("\"{kind}\" is not a model")));
    }
    let mut metadata = detect(gguf, name)?;
    let is_embedding = metadata.read(|reader| is_embedding(reader.fields))?;
    metadata.reject_unknown()?;
    metadata.derive(|reader| (reader.family.gguf_fields)(reader))?;
    let ParsedConfig { mut model, params, scaling } = metadata.read(describe)?;
    model.eos = eos(gguf, model.vocab)?;
    model.bos = id(gguf, "bos", model.vocab)?;
    Ok(GgufConfig { model, params, scaling, is_embedding })
}

/// The supported values of `general.architecture`.
pub fn supported() -> BTreeSet<&'static str> {
    ALL.iter().flat_map(|family| family.gguf_names).copied().collect()
}

fn detect<'a>(gguf: &'a Gguf<'a>, name: &str) -> Result<Metadata<'a>> {
    for family in ALL.iter().rev().filter(|family| family.gguf_names.contains(&name)) {
        let metadata = Metadata::new(gguf, name, family)?;
        if metadata.read(family.gguf_matches) {
            return Ok(metadata);
        }
    }
    let problem = format!("\"{name}\" is not supported; supported: {}", Vec::from_iter(supported()).join(", "));
    Err(ModelError::field(gguf.file, "general.architecture", problem))
}

/// The family's description, adjusted for what llama.cpp's converter does to the weights.
fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let fields = reader.fields;
    let mut config = (reader.family.describe)(reader)?;
    if fields.raw("attention.causal").is_some_and(|value| *value != true) {
        return Err(fields.error("attention.causal", "only causal models are supported"));
    }
    let ParsedConfig { model, params, .. } = &mut config;
    let no_windows = "sliding windows are not supported with this architecture";
    for (name, is_used, why) in [
        ("expert_count", model.mixture.is_some(), "this architecture has no experts"),
        ("attention.sliding_window", !model.windows.is_empty(), no_windows),
    ] {
        if let Some(value) = fields.raw(name).filter(|_| reader.is_set(name) && !is_used) {
            return Err(fields.error(name, format!("the value is {}, but {why}", distkv_support::json::show(value))));
        }
    }
    model.rope.interleaved |= reader.family.gguf_interleaves_rope;
    // The converter adds the offset to the RMSNorm weights.
    model.extras.norm_offset = 0.0;
    params.qkv_bias |= reader.has_tensor(0, "attn_q.bias");
    params.o_bias = reader.has_tensor(0, "attn_output.bias");
    params.mlp_bias = reader.has_tensor(0, "ffn_gate.bias");
    params.scaled_layers = reader.has_tensor(0, "layer_output_scale.weight");
    params.naming = Default::default();
    Ok(config)
}

/// Reads llama.cpp's `pooling_type`.
fn is_embedding(fields: &ConfigFields<'_>) -> Result<bool> {
    let Some(value) = fields.raw("pooling_type") else { return Ok(false) };
    let kind = match value.as_u64() {
        Some(0) => return Ok(false),
        Some(3) => return Ok(true),
        Some(1) => "mean pooling".into(),
        Some(2) => "CLS pooling".into(),
        Some(4) => "reranking".into(),
        _ => distkv_support::json::show(value),
    };
    Err(fields.error("pooling_type", format!("{kind} is not supported; an embedding model must pool the last token")))
}

/// Reads `tokenizer.ggml.<name>_token_id`.
pub(crate) fn id(gguf: &Gguf<'_>, name: &str, vocab: usize) -> Result<Option<u32>> {
    let key = format!("tokenizer.ggml.{name}_token_id");
    let Some(value) = gguf.get(&key) else { return Ok(None) };
    match value.as_u64().filter(|id| *id < vocab as u64) {
        Some(id) => Ok(Some(id as u32)),
        None => {
            let problem = format!("{} is out of range for vocabulary size {vocab}", show(value));
            Err(ModelError::field(gguf.file, key, problem))
        }
    }
}

/// Reads the recommended sampling defaults from `general.sampling.*`.
pub fn read_sampling(gguf: &Gguf<'_>) -> Result<GenerationDefaults> {
    let number = |name: &str| {
        let key = format!("general.sampling.{name}");
        let Some(value) = gguf.get(&key) else { return Ok(None) };
        match value.as_f64().filter(|x| x.is_finite()) {
            Some(x) => Ok(Some(x as f32)),
            None => Err(ModelError::field(gguf.file, key, format!("expected a number, found {}", show(value)))),
        }
    };
    Ok(GenerationDefaults {
        do_sample: None,
        temperature: number("temp")?.map(|temperature| temperature.max(0.0)),
        top_p: number("top_p")?,
        // Negative values saturate to 0, which disables top-k.
        top_k: number("top_k")?.map(|k| k as u32),
        min_p: number("min_p")?,
        repetition_penalty: number("penalty_repeat")?,
        suppress_tokens: Vec::new(),
    })
}

fn eos(gguf: &Gguf<'_>, vocab: usize) -> Result<Vec<u32>> {
    let mut eos_tokens = Vec::new();
    for name in ["eos", "eot", "eom"] {
        eos_tokens.extend(id(gguf, name, vocab)?);
    }
    let array = |name: &str| gguf.get(name).and_then(|v| v.as_array());
    if let (Some(tokens), Some(kinds)) = (array("tokenizer.ggml.tokens"), array("tokenizer.ggml.token_type"))
        && let Some(tokens) = tokens.strings()
    {
        for (id, (text, kind)) in tokens.zip(kinds.iter()).enumerate().take(vocab) {
            let is_control = matches!(kind.as_u64(), Some(token_type::CONTROL | token_type::USER_DEFINED));
            if is_control && END_OF_TURN_TOKENS.contains(&text) {
                eos_tokens.push(id as u32);
            }
        }
    }
    eos_tokens.sort_unstable();
    eos_tokens.dedup();
    Ok(eos_tokens)
}
