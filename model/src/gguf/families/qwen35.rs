//! Qwen3-Next, Qwen3.5 and Qwen3.6. The converter has already added the offset of 1 to the RMSNorm weights.

use super::*;
use crate::config::Mixture;
use crate::device::DeltaShape;

const KEYS: &[&str] = &[
    "ssm.conv_kernel",
    "ssm.state_size",
    "ssm.group_count",
    "ssm.inner_size",
    "ssm.time_step_rank",
    "full_attention_interval",
    "attention.recurrent_layers",
    "nextn_predict_layers",
    // Multimodal RoPE is plain RoPE for text.
    "rope.dimension_sections",
];

pub const QWEN35: Architecture = Architecture {
    family: Family::Qwen35,
    keys: &[KEYS],
    partial_rope: true,
    naming: Naming::POST_ATTENTION_NORM,
    describe: |metadata| hybrid(metadata, metadata.required_count("feed_forward_length", MAX_DIM)?),
    ..LLAMA
};

pub const QWEN35_MOE: Architecture = Architecture {
    family: Family::Qwen35Moe,
    keys: &[KEYS, &["expert_shared_feed_forward_length"]],
    describe: with_experts,
    ..QWEN35
};

pub const QWEN3_NEXT: Architecture = Architecture {
    family: Family::Qwen3Next,
    describe: |metadata| {
        let mut config = with_experts(metadata)?;
        config.params.grouped_delta_gates = true;
        // Early converters left this projection as it is.
        config.params.grouped_delta_inputs =
            (0..config.model.layers).any(|layer| metadata.has_tensor(layer, "ssm_in.weight"));
        Ok(config)
    },
    ..QWEN35_MOE
};

fn hybrid(metadata: &Metadata<'_, '_>, ffn: usize) -> Result<GgufConfig> {
    let mut config = metadata.llama_with_ffn(ffn)?;
    let interval = metadata.count("full_attention_interval", MAX_LAYERS)?.unwrap_or(4);
    let (key, is_recurrent) = match metadata.layer_flags("attention.recurrent_layers")? {
        Some(flags) => ("attention.recurrent_layers", flags),
        None => ("full_attention_interval", metadata.all_but_every(interval)?),
    };
    if !is_recurrent.contains(&false) {
        return Err(metadata.error(key, "a model without attention layers is not supported"));
    }
    let (attention, delta) =
        (Mixer::Attention(AttentionKind { gated: true, ..AttentionKind::PLAIN }), delta(metadata)?);
    config.model.mixers =
        is_recurrent.into_iter().map(|is_recurrent| if is_recurrent { delta } else { attention }).collect();
    (config.params.qk_norm, config.params.delta_rates) = (true, true);
    Ok(config)
}

/// GGUF describes a delta net with Mamba's keys.
fn delta(metadata: &Metadata<'_, '_>) -> Result<Mixer> {
    let key_heads = metadata.required_count("ssm.group_count", MAX_HEAD_DIM)?;
    let value_heads = metadata.required_count("ssm.time_step_rank", MAX_HEAD_DIM)?;
    let value_width = metadata.required_count("ssm.inner_size", value_heads * DeltaShape::MAX_DIM)?;
    if !value_heads.is_multiple_of(key_heads) {
        let problem = format!("{key_heads} does not divide ssm.time_step_rank ({value_heads})");
        return Err(metadata.error("ssm.group_count", problem));
    }
    if !value_width.is_multiple_of(value_heads) {
        let problem = format!("{value_width} is not a multiple of ssm.time_step_rank ({value_heads})");
        return Err(metadata.error("ssm.inner_size", problem));
    }
    Ok(Mixer::GatedDelta(DeltaShape {
        key_heads,
        value_heads,
        key_dim: metadata.required_count("ssm.state_size", DeltaShape::MAX_DIM)?,
        value_dim: value_width / value_heads,
        taps: metadata.required_count("ssm.conv_kernel", DeltaShape::MAX_TAPS)?,
        // The converter reorders Qwen3.5's value heads, but not Qwen3-Next's.
        tiled_heads: metadata.architecture.family != Family::Qwen3Next,
    }))
}

fn with_experts(metadata: &Metadata<'_, '_>) -> Result<GgufConfig> {
    let ffn = metadata.required_count("expert_feed_forward_length", MAX_DIM)?;
    let shared = metadata.required_count("expert_shared_feed_forward_length", MAX_DIM)?;
    // No layer has a dense MLP, so its size may be absent or 0.
    let mut config = hybrid(metadata, metadata.count_or_zero("feed_forward_length", MAX_DIM)?.max(ffn))?;
    (config.model.mixture, config.params.shared_gate) = (Some(Mixture { shared, ..metadata.experts(ffn)? }), true);
    Ok(config)
}
