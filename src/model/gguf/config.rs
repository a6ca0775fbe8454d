//! Reads the model configuration from GGUF metadata.

use crate::device::AttentionShape;
use crate::model::config::{Family, Mixer, ModelConfig};
use crate::model::error::{ModelError, Result};
use crate::model::gguf::parse::{Gguf, Value};
use crate::model::gguf::{family, gemma4};
use crate::model::hf::{GenerationDefaults, MAX_DIM, MAX_HEAD_DIM, MAX_LAYERS};
use crate::model::params::OptionalParams;
use crate::model::rope::{self, RopeScaling};

/// The configuration derived from the metadata and from which tensors are present.
#[derive(Clone, Debug, PartialEq)]
pub struct GgufConfig {
    pub model: ModelConfig,
    /// Optional parameters that the file contains.
    pub params: OptionalParams,
    /// RoPE scaling method, for display only; `model.rope` already includes it.
    pub scaling: RopeScaling,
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
pub(crate) const TOKEN_CONTROL: u64 = 3;
/// GGUF token type of user-defined tokens. Some converters use it for special tokens.
const TOKEN_USER_DEFINED: u64 = 4;

/// Typed access to the metadata keys under `<arch>.`.
pub(super) struct Metadata<'g, 'a> {
    gguf: &'g Gguf<'a>,
    arch: &'a str,
}

impl<'a> Metadata<'_, 'a> {
    fn key(&self, name: &str) -> String {
        format!("{}.{name}", self.arch)
    }

    pub(super) fn raw(&self, name: &str) -> Option<Value<'a>> {
        self.gguf.get(&self.key(name))
    }

    pub(super) fn error(&self, name: &str, problem: impl Into<String>) -> ModelError {
        ModelError::field(self.gguf.file, self.key(name), problem)
    }

    pub(super) fn count(&self, name: &str, limit: usize) -> Result<Option<usize>> {
        let Some(value) = self.raw(name) else { return Ok(None) };
        // GGUF stores per-layer values as an array. This key must have the same value in every layer.
        let one = match value {
            Value::Array(array) => {
                let mut values = array.iter();
                let first = values.next();
                if values.any(|v| Some(v) != first) {
                    return Err(self.error(name, "the value differs between layers, which is not supported"));
                }
                first.and_then(|v| v.as_u64())
            }
            value => value.as_u64(),
        };
        match one.and_then(|n| usize::try_from(n).ok()).filter(|n| (1..=limit).contains(n)) {
            Some(n) => Ok(Some(n)),
            None => Err(self.error(name, format!("expected an integer from 1 to {limit}, found {}", show(value)))),
        }
    }

    /// Reads an integer in `0..=limit`; 0 if the key is absent.
    pub(super) fn count_or_zero(&self, name: &str, limit: usize) -> Result<usize> {
        match self.raw(name).and_then(|value| value.as_u64()) {
            Some(0) => Ok(0),
            _ => self.count(name, limit).map(|n| n.unwrap_or(0)),
        }
    }

    pub(super) fn positive(&self, name: &str) -> Result<Option<f64>> {
        let Some(value) = self.raw(name) else { return Ok(None) };
        match value.as_f64().filter(|x| x.is_finite() && *x > 0.0) {
            Some(x) => Ok(Some(x)),
            None => Err(self.error(name, format!("expected a number above 0, found {}", show(value)))),
        }
    }

    /// Reads a non-negative number; 0 if the key is absent.
    pub(super) fn positive_or_zero(&self, name: &str) -> Result<f64> {
        match self.raw(name).and_then(|value| value.as_f64()) {
            Some(0.0) => Ok(0.0),
            _ => self.positive(name).map(|x| x.unwrap_or(0.0)),
        }
    }

    pub(super) fn required<T>(&self, name: &str, value: Option<T>) -> Result<T> {
        value.ok_or_else(|| self.error(name, "the key is missing"))
    }
}

fn show(value: Value<'_>) -> String {
    match value {
        Value::Array(array) => format!("an array of {}", array.len()),
        Value::Str(text) => format!("{:?}", text.chars().take(80).collect::<String>()),
        Value::U64(n) => n.to_string(),
        Value::I64(n) => n.to_string(),
        Value::F64(x) => x.to_string(),
        Value::Bool(b) => b.to_string(),
    }
}

pub fn read_config(gguf: &Gguf<'_>) -> Result<GgufConfig> {
    let text = |name: &str| gguf.get(name).and_then(|v| v.as_str());
    let arch = text("general.architecture")
        .ok_or_else(|| ModelError::field(gguf.file, "general.architecture", "the key is missing or not a string"))?;
    let family = family::detect(gguf, arch)?;
    if let Some(kind) = text("general.type").filter(|kind| *kind != "model") {
        return Err(ModelError::field(gguf.file, "general.type", format!("\"{kind}\" is not a model")));
    }
    let metadata = Metadata { gguf, arch };
    reject_unknown(&metadata, family)?;
    let family = match metadata.raw("expert_count") {
        // Mixtral is exported as a llama with experts.
        Some(count) if family == Family::Llama && count.as_u64() != Some(0) => Family::Mixtral,
        _ => family,
    };

    let required = |name: &str, limit| metadata.required(name, metadata.count(name, limit)?);
    let blocks = required("block_count", MAX_LAYERS)?;
    // GLM's trailing multi-token prediction (MTP) layers are skipped.
    let mtp_layers = metadata.count_or_zero("nextn_predict_layers", MAX_LAYERS)?;
    let layers = blocks.checked_sub(mtp_layers).filter(|layers| *layers > 0);
    let problem = || metadata.error("nextn_predict_layers", format!("{mtp_layers} >= block_count ({blocks})"));
    let layers = layers.ok_or_else(problem)?;
    let hidden = required("embedding_length", MAX_DIM)?;
    let max_positions = required("context_length", MAX_DIM)?;
    let norm_eps = metadata.positive("attention.layer_norm_rms_epsilon")?;
    let norm_eps = metadata.required("attention.layer_norm_rms_epsilon", norm_eps)?;
    let windows = family::windows(&metadata, family, layers)?;
    let (ffn, attention, (mut extras, norm_eps)) = match family {
        Family::Gemma4 => {
            let gemma4::Layers { ffn, heads, extras } = gemma4::layers(&metadata, gguf, &windows, hidden)?;
            (ffn, heads, (extras, norm_eps as f32))
        }
        _ => {
            let mut attention = attention(&metadata, hidden)?;
            attention.scale = family::softmax_scale(&metadata, family, hidden, layers, &attention)?;
            let extras = family::extras(&metadata, family, hidden, norm_eps)?;
            (required("feed_forward_length", MAX_DIM)?, attention, extras)
        }
    };
    let head_dim = extras.full_heads.unwrap_or(attention).head_dim;
    let rotary_dim = metadata.count("rope.dimension_count", head_dim)?.unwrap_or(head_dim);
    let (theta, mut scaling) = rotary(&metadata, family, rotary_dim, max_positions)?;
    if family == Family::Gemma4 {
        scaling = gemma4::detect_proportional_rope(scaling);
    }
    // GLM-4 uses interleaved RoPE natively; for the others, llama.cpp's converter permutes Q and K to match it.
    let rope = rope::resolve(theta, rotary_dim, &scaling, matches!(arch, "llama" | "granite" | "glm4" | "mistral3"));
    extras.short_rope = rope::resolve_short(theta, rotary_dim, &scaling);
    if matches!(family, Family::Gemma3 | Family::Gemma4) && !windows.is_empty() {
        let theta = metadata.positive("rope.freq_base_swa")?.unwrap_or(10_000.0);
        extras.local_rope = Some(rope::resolve(theta, attention.head_dim, &RopeScaling::Default, false));
    }

    let embedding = gguf
        .tensor("token_embd.weight")
        .ok_or_else(|| ModelError::tensor(gguf.file, "token_embd.weight", "the tensor is missing"))?;
    let vocab = embedding.dims.get(1).copied().unwrap_or(1);
    if vocab > MAX_DIM {
        return Err(ModelError::tensor(gguf.file, "token_embd.weight", format!("{vocab} tokens are too many")));
    }
    if let Some(n) = metadata.count("vocab_size", MAX_DIM)?.filter(|n| *n != vocab) {
        return Err(metadata.error("vocab_size", format!("the value is {n}, but token_embd.weight has {vocab} rows")));
    }
    let (bos, eos) = (id(gguf, "bos", vocab)?, eos(gguf, vocab)?);
    let present = |name: &str| gguf.tensor(&format!("blk.0.{name}")).is_some();
    Ok(GgufConfig {
        params: OptionalParams {
            qkv_bias: family == Family::Qwen2 || present("attn_q.bias"),
            o_bias: present("attn_output.bias"),
            mlp_bias: present("ffn_gate.bias"),
            qk_norm: matches!(family, Family::Qwen3 | Family::Qwen3Moe | Family::Gemma3 | Family::Gemma4)
                || family == Family::Glm4Moe && present("attn_q_norm.weight"),
            router_correction: family == Family::Glm4Moe,
            post_norms: matches!(family, Family::Gemma3 | Family::Gemma4 | Family::Glm4),
            scaled_layers: present("layer_output_scale.weight"),
            expert_bias: family == Family::GptOss,
            sinks: family == Family::GptOss,
            ..OptionalParams::default()
        },
        model: ModelConfig {
            family,
            layers,
            mixers: vec![Mixer::ATTENTION; layers],
            hidden,
            attention,
            ffn,
            mixture: family::moe_config(&metadata, family, ffn)?,
            vocab,
            norm_eps,
            rope,
            max_positions,
            tied_embeddings: gguf.tensor("output.weight").is_none(),
            windows,
            eos,
            bos,
            extras,
            kv_scales: Vec::new(),
        },
        scaling,
    })
}

fn reject_unknown(metadata: &Metadata<'_, '_>, family: Family) -> Result<()> {
    let prefix = metadata.key("");
    for (name, value) in &metadata.gguf.fields {
        if let Some(name) = name.strip_prefix(&prefix)
            && !KNOWN.contains(&name)
            && !family::specific_fields(family).contains(&name)
            && *value != Value::Bool(false)
        {
            let problem = format!("{} is not supported: this unknown key may change the model's output", show(*value));
            return Err(metadata.error(name, problem));
        }
    }
    if let Some(value) = metadata.raw("expert_count").filter(|v| v.as_u64() != Some(0))
        && !matches!(family, Family::Mixtral | Family::Qwen3Moe | Family::GptOss | Family::Glm4Moe | Family::Gemma4)
    {
        return Err(metadata
            .error("expert_count", format!("the value is {}, but this architecture has no experts", show(value))));
    }
    if let Some(value) = metadata.raw("attention.sliding_window").filter(|v| v.as_u64() != Some(0))
        && !matches!(family, Family::Phi3 | Family::Gemma3 | Family::Gemma4 | Family::GptOss)
    {
        let problem =
            format!("the value is {}, but sliding windows are not supported with this architecture", show(value));
        return Err(metadata.error("attention.sliding_window", problem));
    }
    if metadata.raw("attention.causal").is_some_and(|v| v.as_bool() != Some(true)) {
        return Err(metadata.error("attention.causal", "only causal models are supported"));
    }
    Ok(())
}

fn attention(metadata: &Metadata<'_, '_>, hidden: usize) -> Result<AttentionShape> {
    let heads = metadata.required("attention.head_count", metadata.count("attention.head_count", MAX_DIM)?)?;
    let kv_heads = metadata.count("attention.head_count_kv", MAX_DIM)?.unwrap_or(heads);
    if heads % kv_heads != 0 {
        let problem = format!("{kv_heads} does not divide head_count ({heads})");
        return Err(metadata.error("attention.head_count_kv", problem));
    }
    let head_dim = match metadata.count("attention.key_length", MAX_HEAD_DIM)? {
        Some(dim) => dim,
        None if hidden.is_multiple_of(heads) => hidden / heads,
        None => {
            let problem = format!("{heads} does not divide embedding_length ({hidden}) and there is no key_length");
            return Err(metadata.error("attention.head_count", problem));
        }
    };
    if head_dim % 2 != 0 || head_dim == 0 || head_dim > MAX_HEAD_DIM {
        let problem = format!("{head_dim} is not an even number from 2 to {MAX_HEAD_DIM}");
        return Err(metadata.error("attention.key_length", problem));
    }
    let other = metadata.count("attention.value_length", MAX_DIM)?.filter(|n| *n != head_dim);
    let rotary_dim = metadata.count("rope.dimension_count", MAX_DIM)?.filter(|n| *n != head_dim);
    for (name, other) in [("attention.value_length", other), ("rope.dimension_count", rotary_dim)] {
        let may_be_partial = name == "rope.dimension_count" && matches!(metadata.arch, "phi3" | "glm4" | "glm4moe");
        if let Some(other) = other.filter(|n| !may_be_partial || *n > head_dim || *n % 2 != 0) {
            return Err(metadata.error(name, format!("{other} differs from head size {head_dim}: not supported")));
        }
    }
    if heads.checked_mul(head_dim).is_none_or(|width| width > MAX_DIM) {
        return Err(metadata.error("attention.head_count", format!("{heads} heads of size {head_dim} are too large")));
    }
    Ok(AttentionShape { heads, kv_heads, head_dim, scale: (head_dim as f64).powf(-0.5) as f32, latent: None })
}

fn rotary(
    metadata: &Metadata<'_, '_>,
    family: Family,
    head_dim: usize,
    max_positions: usize,
) -> Result<(f64, RopeScaling)> {
    let theta = metadata.positive("rope.freq_base")?.unwrap_or(10_000.0);
    if theta <= 1.0 {
        return Err(metadata.error("rope.freq_base", format!("expected a number above 1, found {theta}")));
    }
    let kind = match metadata.raw("rope.scaling.type") {
        None => None,
        Some(Value::Str(kind)) => Some(kind),
        Some(other) => {
            return Err(metadata.error("rope.scaling.type", format!("the value is not a string: {}", show(other))));
        }
    };
    let factor = metadata.positive("rope.scaling.factor")?.or(metadata.positive("rope.scale_linear")?).unwrap_or(1.0);
    let factors = |name| rope_factors(metadata.gguf, name, head_dim);
    if let (Some(long), Some(short)) = (factors("rope_factors_long.weight")?, factors("rope_factors_short.weight")?) {
        let original = metadata.count("rope.scaling.original_context_length", MAX_DIM)?.unwrap_or(max_positions);
        let default = rope::longrope_attention_factor(max_positions as f64 / original as f64, original as f64);
        let attention_factor = metadata.positive("rope.scaling.attn_factor")?.unwrap_or(default);
        return Ok((theta, RopeScaling::LongRope { long, short, attention_factor, original }));
    }
    let factors = factors("rope_freqs.weight")?;
    let scaling = match (kind, factors) {
        // A RoPE scaling factor without `rope.scaling.type` means linear scaling.
        (None | Some("none" | "linear"), Some(factors)) if kind == Some("none") || factor == 1.0 => {
            RopeScaling::Factors(factors)
        }
        (_, Some(_)) => {
            let problem = "rope_freqs.weight together with another scaling type is not supported";
            return Err(metadata.error("rope.scaling.type", problem));
        }
        (Some("none"), None) => RopeScaling::Default,
        (None | Some("linear"), None) if factor == 1.0 => RopeScaling::Default,
        (None | Some("linear"), None) => RopeScaling::Linear { factor },
        (Some("yarn"), None) => RopeScaling::Yarn {
            factor,
            attention_factor: metadata.positive("rope.scaling.attn_factor")?.unwrap_or(1.0)
                * rope::yarn_mscale(factor, 1.0)
                / rope::yarn_mscale(factor, metadata.positive_or_zero("rope.scaling.yarn_log_multiplier")?),
            beta_fast: metadata.positive("rope.scaling.yarn_beta_fast")?.unwrap_or(32.0),
            beta_slow: metadata.positive("rope.scaling.yarn_beta_slow")?.unwrap_or(1.0),
            original: metadata.count("rope.scaling.original_context_length", MAX_DIM)?.unwrap_or(max_positions) as f64,
            truncate: family != Family::GptOss,
        },
        (Some(other), None) => {
            let problem = format!("\"{other}\" is not supported; expected none, linear or yarn");
            return Err(metadata.error("rope.scaling.type", problem));
        }
    };
    Ok((theta, scaling))
}

/// Reads a tensor of RoPE frequency divisors. GGUF stores Llama 3.1's RoPE scaling this way, as `rope_freqs.weight`.
fn rope_factors(gguf: &Gguf<'_>, name: &str, head_dim: usize) -> Result<Option<Vec<f32>>> {
    let Some(tensor) = gguf.tensor(name) else { return Ok(None) };
    let error = |problem: String| ModelError::tensor(gguf.file, name, problem);
    if tensor.kind_name() != "F32" || tensor.dims != [head_dim / 2] {
        let problem =
            format!("the tensor is {} {:?}; expected F32 [{}]", tensor.kind_name(), tensor.dims, head_dim / 2);
        return Err(error(problem));
    }
    let bytes = gguf.bytes(tensor).ok_or_else(|| error("the data extends past the end of the file".into()))?;
    let factors: Vec<f32> = bytes.as_chunks::<4>().0.iter().map(|b| f32::from_le_bytes(*b)).collect();
    match factors.iter().find(|f| !f.is_finite() || **f <= 0.0) {
        Some(bad) => Err(error(format!("the tensor contains {bad}; expected finite numbers above 0"))),
        None => Ok(Some(factors)),
    }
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
