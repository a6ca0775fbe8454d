//! Reads the model configuration from GGUF metadata.

use super::family;
use super::metadata::{Metadata, show};
use super::parse::{Gguf, Value};
use crate::config::ModelConfig;
use crate::error::{ModelError, Result};
use crate::hf::GenerationDefaults;
use crate::params::OptionalParams;
use crate::rope::RopeScaling;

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

/// Keys under the architecture's prefix that are parsed or do not affect inference.
const KNOWN: &[&str] = &[
    "block_count",
    "context_length",
    "embedding_length",
    "feed_forward_length",
    "vocab_size",
    "attention.head_count",
    "attention.head_count_kv",
    "attention.layer_norm_rms_epsilon",
    "attention.key_length",
    "attention.value_length",
    "attention.sliding_window",
    "attention.causal",
    "rope.dimension_count",
    "rope.freq_base",
    "rope.scale_linear",
    "rope.scaling.type",
    "rope.scaling.factor",
    "rope.scaling.attn_factor",
    "rope.scaling.original_context_length",
    "rope.scaling.finetuned",
    "rope.scaling.yarn_beta_fast",
    "rope.scaling.yarn_beta_slow",
    "expert_count",
    "expert_used_count",
    "expert_feed_forward_length",
    "tensor_data_layout",
    "attention.sliding_window_pattern",
    "rope.freq_base_swa",
    "pooling_type",
];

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
];

/// GGUF token type of control (special) tokens.
const TOKEN_CONTROL: u64 = 3;
/// GGUF token type of user-defined tokens. Some converters use it for special tokens.
const TOKEN_USER_DEFINED: u64 = 4;

pub fn read_config(gguf: &Gguf<'_>) -> Result<GgufConfig> {
    let text = |name: &str| gguf.get(name).and_then(|v| v.as_str());
    let name = text("general.architecture")
        .ok_or_else(|| ModelError::field(gguf.file, "general.architecture", "the key is missing or not a string"))?;
    let metadata = Metadata { gguf, name, architecture: family::detect(gguf, name)? };
    if let Some(kind) = text("general.type").filter(|kind| *kind != "model") {
        return Err(ModelError::field(gguf.file, "general.type", format!("\"{kind}\" is not a model")));
    }
    let is_embedding = is_embedding(&metadata)?;
    reject_unknown(&metadata)?;
    let config = GgufConfig { is_embedding, ..(metadata.architecture.describe)(&metadata)? };
    for (name, is_used, why) in [
        ("expert_count", config.model.mixture.is_some(), "this architecture has no experts"),
        (
            "attention.sliding_window",
            !config.model.windows.is_empty(),
            "sliding windows are not supported with this architecture",
        ),
    ] {
        if let Some(value) = metadata.raw(name).filter(|_| metadata.is_set(name) && !is_used) {
            return Err(metadata.error(name, format!("the value is {}, but {why}", show(value))));
        }
    }
    Ok(config)
}

/// Reads llama.cpp's `pooling_type`.
fn is_embedding(metadata: &Metadata<'_, '_>) -> Result<bool> {
    let Some(value) = metadata.raw("pooling_type") else { return Ok(false) };
    let kind = match value.as_u64() {
        Some(0) => return Ok(false),
        Some(3) => return Ok(true),
        Some(1) => "mean pooling".into(),
        Some(2) => "CLS pooling".into(),
        Some(4) => "reranking".into(),
        _ => show(value),
    };
    Err(metadata.error("pooling_type", format!("{kind} is not supported; an embedding model must pool the last token")))
}

fn reject_unknown(metadata: &Metadata<'_, '_>) -> Result<()> {
    let prefix = metadata.key("");
    for (name, value) in &metadata.gguf.fields {
        if name.starts_with("prism.hadamard.") {
            let problem = "weights with a Hadamard transform folded in are not supported";
            return Err(ModelError::field(metadata.gguf.file, *name, problem));
        }
        if let Some(name) = name.strip_prefix(&prefix)
            && !KNOWN.contains(&name)
            && !metadata.architecture.keys.iter().any(|keys| keys.contains(&name))
            && *value != Value::Bool(false)
        {
            let problem = format!("{} is not supported: this unknown key may change the model's output", show(*value));
            return Err(metadata.error(name, problem));
        }
    }
    if metadata.raw("attention.causal").is_some_and(|v| v.as_bool() != Some(true)) {
        return Err(metadata.error("attention.causal", "only causal models are supported"));
    }
    Ok(())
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

pub(super) fn eos(gguf: &Gguf<'_>, vocab: usize) -> Result<Vec<u32>> {
    let mut eos_tokens = Vec::new();
    for name in ["eos", "eot", "eom"] {
        eos_tokens.extend(id(gguf, name, vocab)?);
    }
    let array = |name: &str| gguf.get(name).and_then(|v| v.as_array());
    if let (Some(tokens), Some(kinds)) = (array("tokenizer.ggml.tokens"), array("tokenizer.ggml.token_type"))
        && let Some(tokens) = tokens.strings()
    {
        for (id, (text, kind)) in tokens.zip(kinds.iter()).enumerate().take(vocab) {
            let is_control = matches!(kind.as_u64(), Some(TOKEN_CONTROL | TOKEN_USER_DEFINED));
            if is_control && END_OF_TURN_TOKENS.contains(&text) {
                eos_tokens.push(id as u32);
            }
        }
    }
    eos_tokens.sort_unstable();
    eos_tokens.dedup();
    Ok(eos_tokens)
}
