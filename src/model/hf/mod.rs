//! Parses `config.json` and `generation_config.json` as written by Hugging Face transformers v4 and v5.

mod family;
mod gemma4;
mod granite4;
mod moe;
mod quantization;

use serde_json::Value;

use crate::device::{AttentionShape, Rope};
use crate::model::config::{Family, ModelConfig};
use crate::model::error::Result;
use crate::model::fields::{Fields, show};
use crate::model::params::OptionalParams;
use crate::model::rope::{self, RopeScaling};
use crate::model::safetensors::Packing;

pub(crate) use moe::MAX_EXPERTS;
pub use quantization::check_modelopt;

/// Sanity limit on the number of layers.
pub(crate) const MAX_LAYERS: usize = 4096;
/// Sanity limit on any width, vocabulary size or context length, so that a matrix's size in bytes fits in a u64.
pub(crate) const MAX_DIM: usize = 1 << 28;
/// Sanity limit on the head dimension.
pub(crate) const MAX_HEAD_DIM: usize = 8192;

/// Sampling defaults recommended by the model's author.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GenerationDefaults {
    /// `false` means greedy decoding.
    pub do_sample: Option<bool>,
    pub temperature: Option<f32>,
    pub top_p: Option<f32>,
    /// 0 disables top-k.
    pub top_k: Option<u32>,
    pub min_p: Option<f32>,
    pub repetition_penalty: Option<f32>,
    /// Tokens that must never be sampled.
    pub suppress_tokens: Vec<u32>,
}

/// The parsed `config.json`.
#[derive(Clone, Debug, PartialEq)]
pub struct HfConfig {
    pub model: ModelConfig,
    /// Optional parameters that the checkpoint must contain.
    pub params: OptionalParams,
    /// RoPE scaling method, for display only; `model.rope` already includes it.
    pub scaling: RopeScaling,
}

/// Fields that are parsed below or do not affect inference.
const KNOWN: &[&str] = &[
    // Parsed.
    "architectures",
    "model_type",
    "hidden_act",
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "vocab_size",
    "rms_norm_eps",
    "max_position_embeddings",
    "tie_word_embeddings",
    "rope_theta",
    "rope_scaling",
    "rope_parameters",
    "original_max_position_embeddings",
    "partial_rotary_factor",
    "attention_bias",
    "mlp_bias",
    "sliding_window",
    "use_sliding_window",
    "max_window_layers",
    "layer_types",
    "bos_token_id",
    "eos_token_id",
    "quantization_config",
    // No effect on inference.
    "pad_token_id",
    "attention_dropout",
    "hidden_dropout",
    "initializer_range",
    "use_cache",
    "torch_dtype",
    "dtype",
    "transformers_version",
    "pretraining_tp",
    "output_attentions",
    "output_hidden_states",
    "return_dict",
    "_name_or_path",
    "_attn_implementation",
    "_attn_implementation_autoset",
    "is_llama_config",
    "output_router_logits",
    "router_aux_loss_coef",
    "router_jitter_noise",
    "num_nextn_predict_layers",
    "scale_embeddings_init",
];

/// Substrings of field names that suggest a change to the computation. An unknown field that contains one is rejected
/// instead of ignored, unless it is null, false or empty.
const SUSPECT: &[&str] = &[
    "expert",
    "moe",
    "softcap",
    "rope",
    "rotary",
    "alibi",
    "clip_qkv",
    "qk_norm",
    "qk_layernorm",
    "norm_type",
    "multiplier",
    "scaling",
    "scale_",
    "_scale",
    "sliding",
    "window",
    "bias",
    "quant",
    "parallel",
    "mamba",
    "linear_attn",
    "kv_lora",
    "cross_attention",
    "bidirectional",
    "altup",
    "num_kv_shared",
];

/// Parses `config.json`. The EOS tokens of `generation_config.json`, if given, are added to its own.
pub fn parse(config: &Value, generation: Option<&Value>) -> Result<HfConfig> {
    let root = Fields::new("config.json", config)?;
    let (family, text) = family::read(&root)?;
    let packing = match quantization::read(&root)? {
        Packing::None => text.as_ref().map_or(Ok(Packing::None), quantization::read)?,
        packing => packing,
    };
    let both = [text.as_ref(), Some(&root)];
    let fields = text.as_ref().unwrap_or(&root);
    reject_unknown(fields, family)?;
    family::check_activation(fields, family)?;

    let required = |name: &str, limit| {
        let given = fields.count(name, limit)?;
        fields.required(name, given.or(family.default_count(name).filter(|_| !fields.has(name))))
    };
    let layers = required("num_hidden_layers", MAX_LAYERS)?;
    let hidden = required("hidden_size", MAX_DIM)?;
    let ffn = match family {
        Family::Granite4 => granite4::dense_ffn(fields)?,
        _ => required("intermediate_size", MAX_DIM)?,
    };
    let vocab = required("vocab_size", MAX_DIM)?;
    let attention = attention(fields, family, hidden)?;
    let max_positions = required("max_position_embeddings", MAX_DIM)?;
    let norm_eps = fields.positive("rms_norm_eps")?.unwrap_or(family.default_eps());
    let windows = windows(fields, family, layers)?;
    let (mut extras, norm_eps) = match family {
        Family::Gemma4 => (gemma4::extras(fields, attention, &windows, (hidden, vocab))?, norm_eps as f32),
        _ => family::extras(fields, family, hidden, norm_eps)?,
    };
    let full_heads = extras.full_heads.unwrap_or(attention);
    let (theta, rotary_dim, scaling) = rotary(fields, family, full_heads.head_dim, max_positions)?;
    let rope = rope::resolve(theta, rotary_dim, &scaling, family == Family::Glm4);
    extras.short_rope = rope::resolve_short(theta, rotary_dim, &scaling);
    extras.local_rope = local_rope(fields, family, attention.head_dim, max_positions)?;
    let max_positions = match scaling {
        RopeScaling::Yarn { factor, original, .. } => {
            max_positions.max((factor * original).clamp(1.0, MAX_DIM as f64) as usize)
        }
        _ => max_positions,
    };

    Ok(HfConfig {
        params: OptionalParams { packing, ..family::params(fields, family)? },
        model: ModelConfig {
            family,
            layers,
            hidden,
            attention,
            ffn,
            mixture: moe::read(fields, family, layers, ffn)?,
            vocab,
            norm_eps,
            rope,
            max_positions,
            tied_embeddings: fields
                .bool("tie_word_embeddings")?
                .unwrap_or(matches!(family, Family::Gemma3 | Family::Gemma4)),
            windows,
            eos: eos(both, generation, family, vocab)?,
            bos: bos(fields, family, vocab)?,
            extras,
        },
        scaling,
    })
}

/// Parses `generation_config.json`.
pub fn parse_generation(generation: &Value) -> Result<GenerationDefaults> {
    let fields = Fields::new("generation_config.json", generation)?;
    let number = |name: &str| fields.number(name).map(|x| x.map(|x| x as f32));
    let top_k = match fields.raw("top_k").and_then(Value::as_i64) {
        Some(k) if k <= 0 => Some(0),
        _ => fields.count("top_k", u32::MAX as usize)?.map(|k| k as u32),
    };
    Ok(GenerationDefaults {
        do_sample: fields.bool("do_sample")?,
        temperature: number("temperature")?,
        top_p: number("top_p")?,
        top_k,
        min_p: number("min_p")?,
        repetition_penalty: number("repetition_penalty")?,
        suppress_tokens: fields.tokens("suppress_tokens")?.unwrap_or_default(),
    })
}

fn reject_unknown(fields: &Fields<'_>, family: Family) -> Result<()> {
    for (name, value) in fields.iter() {
        let off = match value {
            Value::Null | Value::Bool(false) => true,
            Value::Array(list) => list.is_empty(),
            Value::Object(map) => map.is_empty(),
            _ => false,
        };
        if off || KNOWN.contains(&name) || family.specific_fields().contains(&name) {
            continue;
        }
        if SUSPECT.iter().any(|part| name.contains(part)) {
            let problem = format!("{} is not supported: this unknown field may change the model's output", show(value));
            return Err(fields.error(name, problem));
        }
        tracing::debug!(field = name, value = %show(value), "config.json: unknown field ignored");
    }
    Ok(())
}

fn attention(fields: &Fields<'_>, family: Family, hidden: usize) -> Result<AttentionShape> {
    let default = |name: &str| family.default_count(name).filter(|_| !fields.has(name));
    let heads = fields.count("num_attention_heads", MAX_DIM)?.or(default("num_attention_heads"));
    let heads = fields.required("num_attention_heads", heads)?;
    let kv_heads = match fields.count("num_key_value_heads", MAX_DIM)? {
        Some(n) => n,
        None => default("num_key_value_heads").unwrap_or(heads),
    };
    if heads % kv_heads != 0 {
        let problem = format!("{kv_heads} does not divide num_attention_heads ({heads})");
        return Err(fields.error("num_key_value_heads", problem));
    }
    let head_dim = match fields.count("head_dim", MAX_HEAD_DIM)? {
        Some(dim) => dim,
        None if family.default_count("head_dim").is_some() => family.default_count("head_dim").unwrap_or_default(),
        None if hidden.is_multiple_of(heads) => hidden / heads,
        None => {
            let problem = format!("{heads} does not divide hidden_size ({hidden}) and there is no head_dim");
            return Err(fields.error("num_attention_heads", problem));
        }
    };
    if head_dim == 0 || head_dim > MAX_HEAD_DIM || head_dim % 2 != 0 {
        let problem =
            format!("{head_dim} is not an even number from 2 to {MAX_HEAD_DIM}: RoPE rotates pairs of dimensions");
        return Err(fields.error("head_dim", problem));
    }
    if heads.checked_mul(head_dim).is_none_or(|width| width > MAX_DIM) {
        return Err(fields.error("num_attention_heads", format!("{heads} heads of size {head_dim} are too large")));
    }
    Ok(AttentionShape { heads, kv_heads, head_dim, scale: family::softmax_scale(fields, family, head_dim)? })
}

fn windows(fields: &Fields<'_>, family: Family, layers: usize) -> Result<Vec<Option<u32>>> {
    let window = fields.count("sliding_window", u32::MAX as usize)?.map(|w| w as u32);
    let types = layer_types(fields, layers)?;
    match family {
        Family::Llama | Family::Granite | Family::Granite4 | Family::Glm4 | Family::Glm4Moe => {
            if window.is_some() {
                return Err(fields.error("sliding_window", "sliding windows are not supported for this model_type"));
            }
            if types.is_some_and(|t| t.contains(&true)) {
                return Err(fields.error("layer_types", "sliding attention is not supported for this model_type"));
            }
            Ok(Vec::new())
        }
        Family::GptOss => {
            let window = if fields.has("sliding_window") { window } else { Some(128) };
            // By default, sliding-window and full-attention layers alternate.
            let types = types.unwrap_or_else(|| (0..layers).map(|layer| layer % 2 == 0).collect());
            Ok(types.into_iter().map(|sliding| window.filter(|_| sliding)).collect())
        }
        Family::Gemma3 => {
            let window = if fields.has("sliding_window") { window } else { Some(4096) };
            let pattern = ["sliding_window_pattern", "_sliding_window_pattern"];
            let pattern = pattern.iter().find(|name| fields.has(name)).map(|name| fields.count(name, MAX_LAYERS));
            let every = pattern.transpose()?.flatten().unwrap_or(6).max(1);
            // By default, one layer in `every` uses full attention and the others use the sliding window.
            let types = types.unwrap_or_else(|| (1..=layers).map(|layer| layer % every != 0).collect());
            Ok(types.into_iter().map(|sliding| window.filter(|_| sliding)).collect())
        }
        Family::Gemma4 => {
            let unified = fields.string("model_type")? == Some("gemma4_unified_text");
            let window = Some(window.unwrap_or(if unified { 1024 } else { 512 }));
            let mut types = types.unwrap_or_else(|| (1..=layers).map(|layer| layer % 6 != 0).collect());
            // The last layer always uses full attention, regardless of `layer_types`.
            types.last_mut().into_iter().for_each(|last| *last = false);
            Ok(types.into_iter().map(|sliding| window.filter(|_| sliding)).collect())
        }
        Family::Mistral | Family::Ministral3 | Family::Mixtral | Family::Phi3 => {
            // An absent field differs from null: `MistralConfig` defaults to a window of 4096.
            let absent = !fields.has("sliding_window") && family == Family::Mistral;
            let window = if absent { Some(4096) } else { window };
            if types.is_some_and(|t| t.iter().any(|sliding| *sliding != window.is_some())) {
                return Err(fields.error("layer_types", "mixed layer types are not supported for this model_type"));
            }
            Ok(window.map_or(Vec::new(), |w| vec![Some(w); layers]))
        }
        Family::Qwen2 | Family::Qwen3 | Family::Qwen3Moe => {
            let on = fields.bool("use_sliding_window")?.unwrap_or(false);
            let window = if fields.has("sliding_window") { window } else { Some(4096) };
            if family == Family::Qwen3Moe {
                // The window applies to all layers, regardless of `layer_types` and `max_window_layers`.
                return Ok(window.filter(|_| on).map_or(Vec::new(), |window| vec![Some(window); layers]));
            }
            match window.filter(|_| on) {
                None if types.as_ref().is_some_and(|t| t.contains(&true)) => {
                    Err(fields
                        .error("layer_types", "the list has sliding_attention, but use_sliding_window is not true"))
                }
                None => Ok(Vec::new()),
                Some(window) => Ok(match types {
                    Some(types) => types.into_iter().map(|sliding| sliding.then_some(window)).collect(),
                    None => {
                        let full = match fields.raw("max_window_layers").and_then(Value::as_u64) {
                            Some(0) => 0,
                            _ => fields.count("max_window_layers", MAX_DIM)?.unwrap_or(28),
                        };
                        (0..layers).map(|layer| (layer >= full).then_some(window)).collect()
                    }
                }),
            }
        }
    }
}

/// Parses `layer_types`: true for each sliding-window layer. Returns `None` if the field is absent.
fn layer_types(fields: &Fields<'_>, layers: usize) -> Result<Option<Vec<bool>>> {
    let list = match fields.raw("layer_types") {
        None => return Ok(None),
        Some(Value::Array(list)) => list,
        Some(other) => return Err(fields.error("layer_types", format!("expected a list, found {}", show(other)))),
    };
    if list.len() != layers {
        return Err(fields.error("layer_types", format!("the list has {} entries for {layers} layers", list.len())));
    }
    let types = list.iter().map(|kind| match kind.as_str() {
        Some("full_attention" | "attention") => Ok(false),
        Some("sliding_attention") => Ok(true),
        _ => Err(fields.error("layer_types", format!("{} is not supported", show(kind)))),
    });
    types.collect::<Result<_>>().map(Some)
}

/// Returns the RoPE parameters; for Gemma's nested `rope_parameters`, the entry for the layer type `kind`.
fn rope_fields<'a>(fields: &Fields<'a>, family: Family, kind: &str) -> Result<Option<Fields<'a>>> {
    let name = if fields.raw("rope_scaling").is_some() { "rope_scaling" } else { "rope_parameters" };
    let inner = fields.object(name)?;
    match inner {
        Some(inner) if matches!(family, Family::Gemma3 | Family::Gemma4) && name == "rope_parameters" => {
            inner.object(kind)
        }
        inner => Ok(inner),
    }
}

/// Returns the RoPE of Gemma's sliding-window layers.
fn local_rope(fields: &Fields<'_>, family: Family, head_dim: usize, max_positions: usize) -> Result<Option<Rope>> {
    if !matches!(family, Family::Gemma3 | Family::Gemma4) {
        return Ok(None);
    }
    // `rope_scaling` applies only to the full-attention layers.
    let inner = fields.object("rope_parameters")?.map(|all| all.object("sliding_attention")).transpose()?.flatten();
    let given = inner.as_ref().map(|inner| inner.positive("rope_theta")).transpose()?.flatten();
    let theta = given.or(fields.positive("rope_local_base_freq")?).unwrap_or(10_000.0);
    let scaling = inner.map_or(Ok(RopeScaling::Default), |inner| scaling(fields, family, &inner, max_positions))?;
    Ok(Some(rope::resolve(theta, head_dim, &scaling, false)))
}

/// Returns the RoPE base (theta), the number of rotated dimensions per head, and the scaling method.
fn rotary(
    fields: &Fields<'_>,
    family: Family,
    head_dim: usize,
    max_positions: usize,
) -> Result<(f64, usize, RopeScaling)> {
    let inner = rope_fields(fields, family, "full_attention")?;
    let default = match family {
        Family::Gemma3 | Family::Gemma4 | Family::Mixtral => 1_000_000.0,
        Family::GptOss => 150_000.0,
        _ => 10_000.0,
    };
    let theta = match inner.as_ref().map(|f| f.positive("rope_theta")).transpose()?.flatten() {
        Some(theta) => theta,
        None => fields.positive("rope_theta")?.unwrap_or(default),
    };
    if theta <= 1.0 {
        return Err(fields.error("rope_theta", format!("expected a number above 1, found {theta}")));
    }
    let mut fraction = if matches!(family, Family::Glm4 | Family::Glm4Moe) { 0.5 } else { 1.0 };
    for rope in [Some(fields), inner.as_ref()].into_iter().flatten() {
        let Some(given) = rope.number("partial_rotary_factor")?.filter(|_| family != Family::Gemma4) else { continue };
        let dims = given * head_dim as f64;
        if given != 1.0 && !matches!(family, Family::Glm4 | Family::Glm4Moe | Family::Phi3) {
            let problem = format!("the value is {given}, but partial RoPE is not supported for this model_type");
            return Err(rope.error("partial_rotary_factor", problem));
        }
        if !(2.0..=head_dim as f64).contains(&dims) || !(dims as usize).is_multiple_of(2) {
            return Err(rope.error(
                "partial_rotary_factor",
                format!("{given} x head_dim is not an even number from 2 to {head_dim}"),
            ));
        }
        fraction = given;
    }
    let rotary_dim = (fraction * head_dim as f64) as usize;
    let scaling = match &inner {
        None if family == Family::Gemma4 => RopeScaling::Proportional { factor: 1.0, fraction: 0.25 },
        None => RopeScaling::Default,
        Some(inner) => scaling(fields, family, inner, max_positions)?,
    };
    if let RopeScaling::LongRope { long, short, .. } = &scaling
        && [long, short].iter().any(|factors| factors.len() != rotary_dim / 2)
    {
        let problem =
            format!("found {} long and {} short factors; expected {} each", long.len(), short.len(), rotary_dim / 2);
        return Err(fields.error("rope_scaling", problem));
    }
    Ok((theta, rotary_dim, scaling))
}

fn scaling(fields: &Fields<'_>, family: Family, inner: &Fields<'_>, max_positions: usize) -> Result<RopeScaling> {
    let kind = match inner.string("rope_type")? {
        Some(kind) => kind,
        None => inner.string("type")?.unwrap_or("default"),
    };
    let used: &[&str] = match kind {
        "default" => &[],
        "linear" => &["factor"],
        "proportional" if family == Family::Gemma4 => &["factor"],
        "llama3" => &["factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"],
        "yarn" => &[
            "factor",
            "original_max_position_embeddings",
            "attention_factor",
            "mscale",
            "mscale_all_dim",
            "beta_fast",
            "beta_slow",
            "truncate",
        ],
        "longrope" | "su" => {
            &["factor", "long_factor", "short_factor", "attention_factor", "original_max_position_embeddings"]
        }
        other => {
            let problem = format!("\"{other}\" is not supported; expected default, linear, llama3, yarn or longrope");
            return Err(inner.error(if inner.has("rope_type") { "rope_type" } else { "type" }, problem));
        }
    };
    const ALWAYS: &[&str] = &["rope_type", "type", "rope_theta", "partial_rotary_factor", "finetuned"];
    let known = [ALWAYS, used, family.specific_rope_fields()].concat();
    for (name, value) in inner.iter().filter(|(_, v)| !v.is_null()) {
        if name == "attn_factor" {
            // DeepSeek-R1-0528-Qwen3-8B has this field; transformers ignores it too.
            tracing::warn!("config.json: rope_scaling.attn_factor is ignored; did you mean attention_factor?");
        } else if !known.contains(&name) {
            return Err(inner.error(name, format!("{} is not valid for rope type \"{kind}\"", show(value))));
        }
    }
    let positive = |name: &str| inner.required(name, inner.positive(name)?);
    // The context length before scaling. The top-level field takes precedence over the nested one.
    let original = || -> Result<f64> {
        let outer = fields.count("original_max_position_embeddings", MAX_DIM)?;
        let inner = inner.count("original_max_position_embeddings", MAX_DIM)?;
        Ok(outer.or(inner).unwrap_or(max_positions) as f64)
    };
    Ok(match kind {
        "linear" => RopeScaling::Linear { factor: positive("factor")? },
        "proportional" => {
            let fraction = inner.number("partial_rotary_factor")?.unwrap_or(1.0);
            if !(0.0..=1.0).contains(&fraction) {
                return Err(inner.error("partial_rotary_factor", format!("{fraction} is not between 0 and 1")));
            }
            RopeScaling::Proportional { factor: inner.positive("factor")?.unwrap_or(1.0), fraction }
        }
        "llama3" => {
            let (low, high) = (positive("low_freq_factor")?, positive("high_freq_factor")?);
            if high <= low {
                return Err(inner.error("high_freq_factor", format!("{high} is not above low_freq_factor ({low})")));
            }
            RopeScaling::Llama3 { factor: positive("factor")?, low, high, original: original()? }
        }
        "yarn" => {
            let original = original()?;
            let factor = inner.positive("factor")?.unwrap_or(max_positions as f64 / original);
            let nonzero = |name: &str| inner.number(name).map(|x| x.filter(|x| *x != 0.0));
            let attention_factor = match inner.positive("attention_factor")? {
                Some(given) => given,
                None => match (nonzero("mscale")?, nonzero("mscale_all_dim")?) {
                    (Some(mscale), Some(all)) => rope::yarn_mscale(factor, mscale) / rope::yarn_mscale(factor, all),
                    _ => rope::yarn_mscale(factor, 1.0),
                },
            };
            RopeScaling::Yarn {
                factor,
                attention_factor,
                beta_fast: nonzero("beta_fast")?.unwrap_or(32.0),
                beta_slow: nonzero("beta_slow")?.unwrap_or(1.0),
                original,
                truncate: inner.bool("truncate")?.unwrap_or(true),
            }
        }
        "longrope" | "su" => {
            let original = original()?;
            let factor = inner.positive("factor")?.unwrap_or(max_positions as f64 / original);
            let attention_factor = inner.positive("attention_factor")?;
            RopeScaling::LongRope {
                long: factors(inner, "long_factor")?,
                short: factors(inner, "short_factor")?,
                attention_factor: attention_factor.unwrap_or_else(|| rope::longrope_attention_factor(factor, original)),
                original: original as usize,
            }
        }
        _ => RopeScaling::Default,
    })
}

/// Reads a list of RoPE frequency divisors.
fn factors(fields: &Fields<'_>, name: &str) -> Result<Vec<f32>> {
    let list = fields.required(name, fields.raw(name))?;
    let factor = |value: &Value| value.as_f64().map(|x| x as f32).filter(|x| x.is_finite() && *x > 0.0);
    let factors = list.as_array().and_then(|list| list.iter().map(factor).collect::<Option<Vec<f32>>>());
    factors.ok_or_else(|| fields.error(name, format!("expected numbers above 0, found {}", show(list))))
}

/// Collects the EOS tokens of `config.json` (top level and `text_config`) and `generation_config.json`. A chat model's
/// end-of-turn token is often listed in only one of them.
fn eos(
    configured: [Option<&Fields<'_>>; 2],
    generation: Option<&Value>,
    family: Family,
    vocab: usize,
) -> Result<Vec<u32>> {
    let generation = generation.map(|g| Fields::new("generation_config.json", g)).transpose()?;
    let mut eos_tokens = Vec::new();
    let configured = configured.into_iter().flatten();
    for source in generation.iter().chain(configured.clone()) {
        if let Some(ids) = source.tokens("eos_token_id")? {
            if let Some(id) = ids.iter().find(|id| **id as usize >= vocab) {
                return Err(source.error("eos_token_id", format!("{id} is out of range for vocab_size {vocab}")));
            }
            eos_tokens.extend(ids);
        }
    }
    if eos_tokens.is_empty() {
        let default = family.default_bos_eos().1.iter().filter(|id| (**id as usize) < vocab);
        let unspecified = !configured.clone().any(|fields| fields.has("eos_token_id"));
        eos_tokens.extend(default.filter(|_| unspecified));
    }
    eos_tokens.sort_unstable();
    eos_tokens.dedup();
    Ok(eos_tokens)
}

fn bos(fields: &Fields<'_>, family: Family, vocab: usize) -> Result<Option<u32>> {
    match fields.tokens("bos_token_id")?.as_deref() {
        None => Ok(family.default_bos_eos().0.filter(|id| !fields.has("bos_token_id") && (*id as usize) < vocab)),
        Some(&[id]) if (id as usize) < vocab => Ok(Some(id)),
        Some(ids) => {
            Err(fields.error("bos_token_id", format!("{ids:?} is not a single token id below vocab_size {vocab}")))
        }
    }
}

#[cfg(test)]
mod tests;
