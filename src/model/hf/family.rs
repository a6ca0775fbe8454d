//! Detects the model family of a `config.json`, and holds each family's defaults and specific fields.

use serde_json::Value;

use super::{MAX_DIM, gemma4, granite4, rope_fields};
use crate::device::QueryScaling;
use crate::model::config::{Extras, Family};
use crate::model::error::Result;
use crate::model::fields::{Fields, show};
use crate::model::params::OptionalParams;
use crate::model::safetensors::{Naming, Packing};

/// `model_type`, causal LM class (`architectures`) and family.
const FAMILIES: [(&str, &str, Family); 16] = [
    ("llama", "LlamaForCausalLM", Family::Llama),
    ("mistral", "MistralForCausalLM", Family::Mistral),
    ("ministral3", "Ministral3ForCausalLM", Family::Ministral3),
    ("qwen2", "Qwen2ForCausalLM", Family::Qwen2),
    ("qwen3", "Qwen3ForCausalLM", Family::Qwen3),
    ("phi3", "Phi3ForCausalLM", Family::Phi3),
    ("granite", "GraniteForCausalLM", Family::Granite),
    ("granitemoehybrid", "GraniteMoeHybridForCausalLM", Family::Granite4),
    ("gemma3_text", "Gemma3ForCausalLM", Family::Gemma3),
    ("gemma4_text", "Gemma4ForCausalLM", Family::Gemma4),
    ("gemma4_unified_text", "Gemma4UnifiedForCausalLM", Family::Gemma4),
    ("glm4", "Glm4ForCausalLM", Family::Glm4),
    ("mixtral", "MixtralForCausalLM", Family::Mixtral),
    ("qwen3_moe", "Qwen3MoeForCausalLM", Family::Qwen3Moe),
    ("glm4_moe", "Glm4MoeForCausalLM", Family::Glm4Moe),
    ("gpt_oss", "GptOssForCausalLM", Family::GptOss),
];

/// `model_type` and class of multimodal models, whose language model is configured in `text_config`.
const MULTIMODAL: [(&str, &str); 4] = [
    ("mistral3", "Mistral3ForConditionalGeneration"),
    ("gemma3", "Gemma3ForConditionalGeneration"),
    ("gemma4", "Gemma4ForConditionalGeneration"),
    ("gemma4_unified", "Gemma4UnifiedForConditionalGeneration"),
];

/// Returns the family and, for a multimodal model, its `text_config`.
pub fn read<'a>(root: &Fields<'a>) -> Result<(Family, Option<Fields<'a>>)> {
    let class = architecture(root)?;
    let kind = root.string("model_type")?;
    let Some((kind, _)) =
        MULTIMODAL.iter().find(|(name, of)| kind == Some(*name) || kind.is_none() && class == Some(*of))
    else {
        return Ok((family(root, class)?, None));
    };
    let text = root.required("text_config", root.object("text_config")?)?;
    tracing::info!("{kind} is multimodal; serving only its language model");
    Ok((family(&text, None)?, Some(text)))
}

fn architecture<'a>(fields: &Fields<'a>) -> Result<Option<&'a str>> {
    match fields.raw("architectures") {
        None => Ok(None),
        Some(Value::Array(list)) if list.len() == 1 && list[0].is_string() => Ok(list[0].as_str()),
        Some(other) => {
            let problem = format!("expected a list of one architecture, found {}", show(other));
            Err(fields.error("architectures", problem))
        }
    }
}

fn family(fields: &Fields<'_>, class: Option<&str>) -> Result<Family> {
    let names = |each: fn(&(&'static str, &'static str, Family)) -> &'static str, more: [&str; 4]| {
        FAMILIES.iter().map(each).chain(more).collect::<Vec<_>>().join(", ")
    };
    let by_class = class.map(|name| {
        // An embedding model is saved without its LM head, as `LlamaModel` or `Gemma3TextModel`.
        let headless = name.strip_suffix("Model").map(|stem| format!("{}ForCausalLM", stem.trim_end_matches("Text")));
        FAMILIES.iter().find(|f| f.1 == headless.as_deref().unwrap_or(name)).ok_or_else(|| {
            let supported = names(|f| f.1, MULTIMODAL.map(|f| f.1));
            fields.error("architectures", format!("\"{name}\" is not supported; supported: {supported}"))
        })
    });
    let by_class = by_class.transpose()?;
    let Some(kind) = fields.string("model_type")? else {
        return by_class.map(|f| f.2).ok_or_else(|| fields.error("model_type", "the field is missing"));
    };
    let found = FAMILIES.iter().find(|f| f.0 == kind).ok_or_else(|| {
        let supported = names(|f| f.0, MULTIMODAL.map(|f| f.0));
        fields.error("model_type", format!("\"{kind}\" is not supported; supported: {supported}"))
    })?;
    match by_class {
        Some(other) if other.2 != found.2 => {
            Err(fields.error("architectures", format!("[\"{}\"] does not match model_type \"{kind}\"", other.1)))
        }
        _ => Ok(found.2),
    }
}

impl Family {
    /// Family-specific fields that are parsed.
    pub(super) fn specific_fields(self) -> &'static [&'static str] {
        match self {
            Self::Granite => &["embedding_multiplier", "residual_multiplier", "attention_multiplier", "logits_scaling"],
            Self::Granite4 => granite4::FIELDS,
            Self::Gemma3 => &[
                "hidden_activation",
                "query_pre_attn_scalar",
                "sliding_window_pattern",
                "_sliding_window_pattern",
                "rope_local_base_freq",
            ],
            Self::Gemma4 => gemma4::FIELDS,
            Self::Mixtral => &["num_local_experts", "num_experts_per_tok"],
            Self::GptOss => &[
                "num_local_experts",
                "num_experts_per_tok",
                "experts_per_token",
                "swiglu_limit",
                "initial_context_length",
            ],
            Self::Qwen3Moe => &[
                "num_experts",
                "num_local_experts",
                "num_experts_per_tok",
                "moe_intermediate_size",
                "norm_topk_prob",
                "decoder_sparse_step",
                "mlp_only_layers",
            ],
            Self::Glm4Moe => &[
                "n_routed_experts",
                "n_shared_experts",
                "num_experts_per_tok",
                "moe_intermediate_size",
                "norm_topk_prob",
                "routed_scaling_factor",
                "first_k_dense_replace",
                "n_group",
                "topk_group",
                "use_qk_norm",
            ],
            _ => &[],
        }
    }

    /// Family-specific fields of the RoPE parameters.
    pub(super) fn specific_rope_fields(self) -> &'static [&'static str] {
        match self {
            Self::Ministral3 => &["llama_4_scaling_beta", "max_position_embeddings"],
            _ => &[],
        }
    }

    /// The transformers default of an absent integer field, for the fields that published checkpoints omit.
    pub(super) fn default_count(self, name: &str) -> Option<usize> {
        match (self, name) {
            (Self::Gemma3, "vocab_size") => Some(262_208),
            (Self::Gemma4, "vocab_size") => Some(262_144),
            (Self::Gemma4, "num_key_value_heads") => Some(4),
            (Self::Gemma4, "head_dim") => Some(256),
            (Self::Gemma3 | Self::Gemma4, "max_position_embeddings") => Some(131_072),
            (Self::Gemma3, "num_attention_heads") => Some(8),
            (Self::Gemma3, "num_key_value_heads") => Some(4),
            (Self::Gemma3, "head_dim") => Some(256),
            (Self::Mistral | Self::Ministral3 | Self::Mixtral, "num_key_value_heads") => Some(8),
            (Self::Glm4Moe | Self::GptOss, "num_key_value_heads") => Some(8),
            (Self::GptOss, "head_dim") => Some(64),
            (Self::Qwen2 | Self::Qwen3, "num_key_value_heads") => Some(32),
            (Self::Qwen3Moe, "num_key_value_heads") => Some(4),
            (Self::Glm4, "num_key_value_heads") => Some(2),
            (Self::Qwen3 | Self::Glm4 | Self::Ministral3, "head_dim") => Some(128),
            _ => None,
        }
    }

    pub(super) fn default_eps(self) -> f64 {
        match self {
            Self::Ministral3 | Self::Phi3 | Self::Mixtral | Self::Glm4Moe | Self::GptOss => 1e-5,
            Self::Glm4 => 1.5625e-7,
            _ => 1e-6,
        }
    }

    /// Default BOS and EOS tokens.
    pub(super) fn default_bos_eos(self) -> (Option<u32>, &'static [u32]) {
        match self {
            Self::Llama | Self::Mistral | Self::Ministral3 | Self::Mixtral | Self::Granite | Self::Granite4 => {
                (Some(1), &[2])
            }
            Self::Phi3 => (Some(1), &[32_000]),
            Self::Gemma3 | Self::Gemma4 => (Some(2), &[1]),
            Self::Glm4 => (None, &[151_329, 151_336, 151_338]),
            Self::Qwen2 | Self::Qwen3 | Self::Qwen3Moe | Self::Glm4Moe | Self::GptOss => (None, &[]),
        }
    }
}

/// Returns the softmax scale of the attention scores.
pub fn softmax_scale(fields: &Fields<'_>, family: Family, head_dim: usize) -> Result<f32> {
    let scale = match family {
        Family::Granite | Family::Granite4 => fields.positive("attention_multiplier")?.unwrap_or(1.0),
        Family::Gemma3 => fields.positive("query_pre_attn_scalar")?.unwrap_or(256.0).powf(-0.5),
        Family::Gemma4 => 1.0,
        _ => (head_dim as f64).powf(-0.5),
    };
    Ok(scale as f32)
}

/// Returns the optional parameters that the checkpoint must contain.
pub fn params(fields: &Fields<'_>, family: Family) -> Result<OptionalParams> {
    let attention_bias = fields.bool("attention_bias")?;
    let mlp_bias = fields.bool("mlp_bias")?;
    let unsupported = |name: &str, value: bool| {
        Err(fields.error(name, format!("{value} is not supported for this model_type, whose biases are fixed")))
    };
    let may_have_mlp_bias = matches!(family, Family::Llama | Family::Granite);
    match (family, attention_bias, mlp_bias) {
        (Family::Mistral | Family::Ministral3 | Family::Mixtral | Family::Phi3, Some(true), _) => {
            return unsupported("attention_bias", true);
        }
        (Family::Qwen2, Some(false), _) => return unsupported("attention_bias", false),
        (_, _, Some(true)) if !may_have_mlp_bias => return unsupported("mlp_bias", true),
        _ => {}
    }
    let bias = attention_bias.unwrap_or(matches!(family, Family::Qwen2 | Family::Glm4 | Family::GptOss));
    Ok(OptionalParams {
        qkv_bias: bias,
        o_bias: bias && !matches!(family, Family::Qwen2 | Family::Glm4 | Family::Glm4Moe),
        mlp_bias: mlp_bias.unwrap_or(false),
        qk_norm: match family {
            Family::Glm4Moe => fields.bool("use_qk_norm")?.unwrap_or(false),
            _ => matches!(family, Family::Qwen3 | Family::Qwen3Moe | Family::Gemma3 | Family::Gemma4),
        },
        router_correction: family == Family::Glm4Moe,
        expert_bias: family == Family::GptOss,
        sinks: family == Family::GptOss,
        packing: Packing::None,
        post_norms: matches!(family, Family::Gemma3 | Family::Gemma4 | Family::Glm4),
        scaled_layers: family == Family::Gemma4,
        naming: match family {
            Family::Phi3 => Naming::Phi3,
            Family::Granite4 => Naming::Granite4,
            Family::Glm4 => Naming::Glm4,
            Family::Gemma3 => Naming::Gemma3,
            Family::Gemma4 => Naming::Gemma4,
            Family::Mixtral => Naming::Mixtral,
            Family::GptOss => Naming::GptOss,
            _ => Naming::Llama,
        },
    })
}

/// Returns the family's [`Extras`] (`local_rope` and `short_rope` unset) and the RMSNorm epsilon derived from `eps`.
pub fn extras(fields: &Fields<'_>, family: Family, hidden: usize, eps: f64) -> Result<(Extras, f32)> {
    let factor = |name: &str| fields.positive(name).map(|value| value.unwrap_or(1.0));
    match family {
        Family::Granite | Family::Granite4 => {
            let (embedding, residual) = (factor("embedding_multiplier")?, factor("residual_multiplier")?);
            Ok(Extras::granite(embedding, residual, factor("logits_scaling")?, eps))
        }
        Family::Gemma3 => {
            let embedding_scale = (hidden as f64).sqrt() as f32;
            Ok((Extras { embedding_scale, gelu: true, norm_offset: 1.0, ..Extras::default() }, eps as f32))
        }
        Family::Ministral3 => {
            let rope = fields.required("rope_parameters", rope_fields(fields, family, "full_attention")?)?;
            let by = rope.required("llama_4_scaling_beta", rope.positive("llama_4_scaling_beta")?)? as f32;
            let every = rope.count("original_max_position_embeddings", MAX_DIM)?;
            let every = rope.required("original_max_position_embeddings", every)? as u32;
            Ok((Extras { growth: Some(QueryScaling { beta: by, interval: every }), ..Extras::default() }, eps as f32))
        }
        _ => Ok((Extras::default(), eps as f32)),
    }
}

/// Rejects an activation function other than the family's own.
pub fn check_activation(fields: &Fields<'_>, family: Family) -> Result<()> {
    let (name, known): (&str, &[&str]) = match family {
        Family::Gemma3 | Family::Gemma4 => ("hidden_activation", &["gelu_pytorch_tanh"]),
        _ => ("hidden_act", &["silu", "swish"]),
    };
    match fields.string(name)? {
        Some(act) if !known.contains(&act) => {
            Err(fields.error(name, format!("\"{act}\" is not supported; expected \"{}\"", known[0])))
        }
        _ => Ok(()),
    }
}
