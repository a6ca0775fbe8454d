//! Architecture-specific GGUF metadata and tensor names.

use super::config::Metadata;
use super::gemma4;
use super::parse::{Gguf, Value};
use crate::device::experts::{Gating, Routing};
use crate::device::{AttentionShape, QueryScaling};
use crate::model::config::{Extras, Family, Mixture, ModelConfig};
use crate::model::error::{ModelError, Result};
use crate::model::hf::{MAX_DIM, MAX_EXPERTS, MAX_LAYERS};
use crate::model::weights::{LayerParam as P, Param};

const ARCHITECTURES: [(&str, Family); 12] = [
    ("llama", Family::Llama),
    ("mistral3", Family::Ministral3),
    ("qwen2", Family::Qwen2),
    ("qwen3", Family::Qwen3),
    ("qwen3moe", Family::Qwen3Moe),
    ("phi3", Family::Phi3),
    ("gemma3", Family::Gemma3),
    ("gemma4", Family::Gemma4),
    ("granite", Family::Granite),
    ("gpt-oss", Family::GptOss),
    ("glm4", Family::Glm4),
    ("glm4moe", Family::Glm4Moe),
];

/// Returns the model family for the architecture `arch`.
pub fn detect(gguf: &Gguf<'_>, arch: &str) -> Result<Family> {
    let Some((_, family)) = ARCHITECTURES.iter().find(|(name, _)| *name == arch) else {
        let all = ARCHITECTURES.map(|(name, _)| name).join(", ");
        let problem = format!("\"{arch}\" is not supported; supported: {all}");
        return Err(ModelError::field(gguf.file, "general.architecture", problem));
    };
    // Mixtral is exported as a llama with experts.
    let experts = gguf.get(&format!("{arch}.expert_count")).and_then(|count| count.as_u64()).unwrap_or(0);
    Ok(if *family == Family::Llama && experts > 0 { Family::Mixtral } else { *family })
}

/// Family-specific metadata keys.
pub fn specific_fields(family: Family) -> &'static [&'static str] {
    match family {
        Family::Granite => &["embedding_scale", "residual_scale", "attention.scale", "logit_scale"],
        Family::Ministral3 => &["attention.temperature_scale", "rope.scaling.yarn_log_multiplier"],
        Family::Glm4Moe => &[
            "expert_shared_count",
            "leading_dense_block_count",
            "expert_gating_func",
            "expert_weights_scale",
            "expert_weights_norm",
            "expert_group_count",
            "expert_group_used_count",
            "nextn_predict_layers",
        ],
        Family::Gemma4 => gemma4::FIELDS,
        _ => &[],
    }
}

/// Returns the MoE configuration, or `None` for a dense model.
pub fn moe_config(metadata: &Metadata<'_, '_>, family: Family, dense_ffn: usize) -> Result<Option<Mixture>> {
    let has_experts = metadata.raw("expert_count").is_some_and(|count| count.as_u64() != Some(0));
    let always = matches!(family, Family::Mixtral | Family::Qwen3Moe | Family::GptOss | Family::Glm4Moe);
    let sometimes = family == Family::Gemma4;
    if !(always || sometimes && has_experts) {
        return Ok(None);
    }
    let required = |name: &str| metadata.required(name, metadata.count(name, MAX_EXPERTS)?);
    let (experts, top_k) = (required("expert_count")?, required("expert_used_count")?);
    if top_k > experts {
        return Err(
            metadata.error("expert_used_count", format!("the value is {top_k}, but there are {experts} experts"))
        );
    }
    let ffn = metadata.count("expert_feed_forward_length", MAX_DIM)?.unwrap_or(dense_ffn);
    // All families except GLM-4.5 renormalize the top-k weights, regardless of the metadata.
    let routing = Routing { chosen: top_k, logistic: false, normalised: true, scale: 1.0, groups: None };
    let (gating, dense_width) = match family {
        Family::GptOss => (Gating::Clamped, None),
        Family::Gemma4 => (Gating::Gelu, Some(dense_ffn)),
        _ => (Gating::Silu, None),
    };
    let (shared, parallel) = (dense_width.unwrap_or(0), dense_width.is_some());
    let base = Mixture { experts, ffn, routing, gating, dense_layers: 0, shared, parallel };
    if family != Family::Glm4Moe {
        return Ok(Some(base));
    }
    const SIGMOID: usize = 2;
    for (name, only) in [("expert_gating_func", SIGMOID), ("expert_group_count", 1), ("expert_group_used_count", 1)] {
        if let Some(other) = metadata.count(name, MAX_EXPERTS)?.filter(|n| *n != only) {
            return Err(metadata.error(name, format!("{other} is not supported; expected {only}")));
        }
    }
    let normalised = match metadata.raw("expert_weights_norm") {
        None => false,
        Some(value) => {
            value.as_bool().ok_or_else(|| metadata.error("expert_weights_norm", "the value is not true or false"))?
        }
    };
    let scale = metadata.positive("expert_weights_scale")?.unwrap_or(1.0) as f32;
    Ok(Some(Mixture {
        routing: Routing { logistic: true, normalised, scale, ..routing },
        dense_layers: metadata.count_or_zero("leading_dense_block_count", MAX_LAYERS)?,
        shared: metadata.count_or_zero("expert_shared_count", MAX_EXPERTS)? * ffn,
        ..base
    }))
}

/// Returns the softmax scale of the attention scores.
pub fn softmax_scale(
    metadata: &Metadata<'_, '_>,
    family: Family,
    hidden: usize,
    layers: usize,
    shape: &AttentionShape,
) -> Result<f32> {
    let by = |width: usize| (width as f64).powf(-0.5) as f32;
    Ok(match family {
        Family::Granite => metadata.positive("attention.scale")?.map_or(by(shape.head_dim), |scale| scale as f32),
        // Gemma 3 27B, which can be identified only by its layer count.
        Family::Gemma3 if layers == 62 => by(hidden / shape.heads),
        _ => by(shape.head_dim),
    })
}

/// Returns the family's [`Extras`] (`local_rope` and `short_rope` unset) and the RMSNorm epsilon derived from `eps`.
pub fn extras(metadata: &Metadata<'_, '_>, family: Family, hidden: usize, eps: f64) -> Result<(Extras, f32)> {
    let factor = |name: &str| metadata.positive(name).map(|value| value.unwrap_or(1.0));
    match family {
        Family::Granite => {
            Ok(Extras::granite(factor("embedding_scale")?, factor("residual_scale")?, factor("logit_scale")?, eps))
        }
        // llama.cpp's converter has already added Gemma's offset of 1 to the RMSNorm weights.
        Family::Gemma3 => {
            let embedding_scale = (hidden as f64).sqrt() as f32;
            Ok((Extras { embedding_scale, gelu: true, ..Extras::default() }, eps as f32))
        }
        // Mistral Small has the same architecture name, but no query scaling.
        Family::Ministral3 => {
            let by = metadata.positive_or_zero("attention.temperature_scale")? as f32;
            let original = metadata.count("rope.scaling.original_context_length", MAX_DIM)?;
            let every = original.or(metadata.count("context_length", MAX_DIM)?).unwrap_or(MAX_DIM) as u32;
            Ok((
                Extras {
                    query_scaling: (by > 0.0).then_some(QueryScaling { beta: by, interval: every }),
                    ..Extras::default()
                },
                eps as f32,
            ))
        }
        _ => Ok((Extras::default(), eps as f32)),
    }
}

/// Returns the sliding window of each layer; empty if there is none.
pub fn windows(metadata: &Metadata<'_, '_>, family: Family, layers: usize) -> Result<Vec<Option<u32>>> {
    let window = metadata.raw("attention.sliding_window").and_then(|window| window.as_u64());
    let Some(window) = window.and_then(|window| u32::try_from(window).ok()).filter(|window| *window > 0) else {
        return Ok(Vec::new());
    };
    // One layer in `every` uses full attention; the others use the sliding window.
    let every = match family {
        Family::Gemma3 | Family::Gemma4 => 6,
        Family::GptOss => 2,
        _ => return Ok(vec![Some(window); layers]),
    };
    if let Some(Value::Array(array)) = metadata.raw("attention.sliding_window_pattern") {
        let sliding: Vec<bool> = array.iter().map(|sliding| sliding.as_bool().unwrap_or(false)).collect();
        if sliding.len() != layers {
            let problem = format!("the array has {} entries for {layers} layers", sliding.len());
            return Err(metadata.error("attention.sliding_window_pattern", problem));
        }
        return Ok(sliding.into_iter().map(|sliding| sliding.then_some(window)).collect());
    }
    let every = metadata.count("attention.sliding_window_pattern", MAX_LAYERS)?.unwrap_or(every);
    Ok((1..=layers).map(|layer| (layer % every != 0).then_some(window)).collect())
}

/// Locates a parameter: returns the tensor name, the parameter's first row, and the tensor's total rows.
pub fn locate(config: &ModelConfig, param: Param, rows: usize) -> (String, usize, usize) {
    let Param::Layer(layer, layer_param) = param else {
        let name = match param {
            Param::Embedding => "token_embd.weight",
            Param::FinalNorm => "output_norm.weight",
            Param::TokenInputs => "per_layer_token_embd.weight",
            Param::ContextInputs => "per_layer_model_proj.weight",
            Param::InputsNorm => "per_layer_proj_norm.weight",
            _ => "output.weight",
        };
        return (name.into(), 0, rows);
    };
    if let (Family::Gemma4, Some(mixture)) = (config.family, config.experts(layer)) {
        // Gemma 4 also fuses the experts' gate and up projections.
        let (part, expert) = match layer_param {
            P::ExpertGate(e) => (0, e as usize),
            P::ExpertUp(e) => (1, e as usize),
            _ => return locate_in_layer(config, layer, layer_param, rows),
        };
        let name = format!("blk.{layer}.ffn_gate_up_exps.weight");
        return (name, (2 * expert + part) * rows, 2 * mixture.experts * rows);
    }
    locate_in_layer(config, layer, layer_param, rows)
}

/// Like [`locate`], for files that store the experts' gate and up projections in separate tensors.
pub fn locate_unfused(config: &ModelConfig, param: Param, rows: usize) -> Option<(String, usize, usize)> {
    match param {
        Param::Layer(layer, layer_param @ (P::ExpertGate(_) | P::ExpertUp(_))) => {
            Some(locate_in_layer(config, layer, layer_param, rows))
        }
        _ => None,
    }
}

fn locate_in_layer(config: &ModelConfig, layer: usize, layer_param: P, rows: usize) -> (String, usize, usize) {
    let (q, kv, ffn) = (config.attention.q_width(), config.attention.kv_width(), config.ffn);
    let layer_param = match layer_param {
        P::V if config.values_are_keys(layer) => P::K,
        other => other,
    };
    // All experts of a layer are fused into one tensor per projection.
    let expert_rows = |expert: u32| {
        let experts = config.experts(layer).map_or(1, |mixture| mixture.experts);
        (expert as usize * rows, experts * rows)
    };
    let fused_qkv = config.family == Family::Phi3;
    let gate_up = fused_qkv || config.family == Family::Glm4;
    let (first, all) = match layer_param {
        P::Q if fused_qkv => (0, q + 2 * kv),
        P::K if fused_qkv => (q, q + 2 * kv),
        P::V if fused_qkv => (q + kv, q + 2 * kv),
        P::Gate if gate_up => (0, 2 * ffn),
        P::Up if gate_up => (ffn, 2 * ffn),
        P::ExpertGate(e) | P::ExpertUp(e) | P::ExpertDown(e) => expert_rows(e),
        P::ExpertGateBias(e) | P::ExpertUpBias(e) | P::ExpertDownBias(e) => expert_rows(e),
        _ => (0, rows),
    };
    let shared = config.experts(layer).is_some_and(|mixture| !mixture.parallel);
    let name = match layer_param {
        P::Gate if shared => "ffn_gate_shexp.weight",
        P::Up if shared => "ffn_up_shexp.weight",
        P::Down if shared => "ffn_down_shexp.weight",
        P::Q | P::K | P::V if fused_qkv => "attn_qkv.weight",
        P::Gate | P::Up if gate_up => "ffn_up.weight",
        P::MlpNorm if matches!(config.family, Family::GptOss | Family::Glm4Moe) => "post_attention_norm.weight",
        P::AttentionNorm => "attn_norm.weight",
        P::Q => "attn_q.weight",
        P::K => "attn_k.weight",
        P::V => "attn_v.weight",
        P::QBias => "attn_q.bias",
        P::KBias => "attn_k.bias",
        P::VBias => "attn_v.bias",
        P::QNorm => "attn_q_norm.weight",
        P::KNorm => "attn_k_norm.weight",
        P::O => "attn_output.weight",
        P::OBias => "attn_output.bias",
        P::AttentionPostNorm => "post_attention_norm.weight",
        P::MlpNorm => "ffn_norm.weight",
        P::Gate => "ffn_gate.weight",
        P::Up => "ffn_up.weight",
        P::Down => "ffn_down.weight",
        P::GateBias => "ffn_gate.bias",
        P::UpBias => "ffn_up.bias",
        P::DownBias => "ffn_down.bias",
        P::MlpPostNorm => "post_ffw_norm.weight",
        P::Router => "ffn_gate_inp.weight",
        P::RouterCorrection => "exp_probs_b.bias",
        P::RouterBias => "ffn_gate_inp.bias",
        P::ExpertGate(_) => "ffn_gate_exps.weight",
        P::ExpertUp(_) => "ffn_up_exps.weight",
        P::ExpertDown(_) => "ffn_down_exps.weight",
        P::ExpertGateBias(_) => "ffn_gate_exps.bias",
        P::ExpertUpBias(_) => "ffn_up_exps.bias",
        P::ExpertDownBias(_) => "ffn_down_exps.bias",
        P::Sinks => "attn_sinks.weight",
        P::Scale => "layer_output_scale.weight",
        P::PlainPostNorm => "post_ffw_norm_1.weight",
        P::ExpertsNorm => "pre_ffw_norm_2.weight",
        P::ExpertsPostNorm => "post_ffw_norm_2.weight",
        P::RouterNorm => "ffn_gate_inp.scale",
        P::ExpertScales => "ffn_down_exps.scale",
        P::InputGate => "inp_gate.weight",
        P::InputProjection => "proj.weight",
        P::InputPostNorm => "post_norm.weight",
        _ => unreachable!("no supported architecture has {layer_param:?}"),
    };
    (format!("blk.{layer}.{name}"), first, all)
}
