//! Qwen3-Next, Qwen3.5 and Qwen3.6: gated delta nets between gated attention layers.

use super::*;
use crate::device::DeltaShape;

pub const QWEN3_5: Description = Description {
    family: Family::Qwen35,
    names: &[("qwen3_5_text", "Qwen3_5ForCausalLM")],
    // The state is f32 whatever `mamba_ssm_dtype` says.
    fields: &[&["mamba_ssm_dtype"]],
    // Multimodal RoPE is plain RoPE for text.
    rope_fields: &["mrope_section", "mrope_interleaved"],
    defaults: &[
        ("head_dim", 256.0),
        ("partial_rotary_factor", 0.25),
        ("full_attention_interval", 4.0),
        ("intermediate_size", 12288.0),
        ("norm_topk_prob", 1.0),
    ],
    bos: None,
    eos: &[],
    naming: Naming { shared_expert: "mlp.shared_expert", ..Naming::LLAMA },
    describe: hybrid,
    ..LLAMA
};

pub const QWEN3_5_MOE: Description = Description {
    family: Family::Qwen35Moe,
    names: &[("qwen3_5_moe_text", "Qwen3_5MoeForCausalLM")],
    fields: &[moe::QWEN_FIELDS, &["mamba_ssm_dtype", "shared_expert_intermediate_size"]],
    describe: |reader| {
        reader.require("norm_topk_prob", true)?;
        with_experts(reader)
    },
    ..QWEN3_5
};

pub const QWEN3_NEXT: Description = Description {
    family: Family::Qwen3Next,
    names: &[("qwen3_next", "Qwen3NextForCausalLM")],
    describe: |reader| {
        let mut config = with_experts(reader)?;
        config.params.grouped_delta_inputs = true;
        Ok(config)
    },
    ..QWEN3_5_MOE
};

fn hybrid(reader: &Reader<'_>) -> Result<HfConfig> {
    reader.require("attention_bias", false)?;
    reader.require("attn_output_gate", true)?;
    reader.require("use_sliding_window", false)?;
    if reader.fields.string("output_gate_type")? != Some("silu") {
        reader.require("output_gate_type", "swish")?;
    }
    let mut config = reader.llama()?;
    let interval = reader.count("full_attention_interval", MAX_LAYERS)?;
    let periodic = || (1..=config.model.layers).map(|layer| layer % interval != 0).collect();
    let is_recurrent: Vec<bool> = reader.layer_types("linear_attention")?.unwrap_or_else(periodic);
    if !is_recurrent.contains(&false) {
        return Err(reader.fields.error("layer_types", "a model without attention layers is not supported"));
    }
    let (attention, delta) = (Mixer::Attention(AttentionKind { gated: true, ..AttentionKind::PLAIN }), delta(reader)?);
    config.model.mixers =
        is_recurrent.into_iter().map(|is_recurrent| if is_recurrent { delta } else { attention }).collect();
    (config.model.extras.norm_offset, config.params.qk_norm) = (1.0, true);
    Ok(config)
}

fn delta(reader: &Reader<'_>) -> Result<Mixer> {
    let shape = DeltaShape {
        key_heads: reader.count("linear_num_key_heads", MAX_HEAD_DIM)?,
        value_heads: reader.count("linear_num_value_heads", MAX_HEAD_DIM)?,
        key_dim: reader.count("linear_key_head_dim", DeltaShape::MAX_DIM)?,
        value_dim: reader.count("linear_value_head_dim", DeltaShape::MAX_DIM)?,
        taps: reader.count("linear_conv_kernel_dim", DeltaShape::MAX_TAPS)?,
        tiled_heads: false,
    };
    if !shape.value_heads.is_multiple_of(shape.key_heads) {
        let problem = format!("{} does not divide linear_num_value_heads ({})", shape.key_heads, shape.value_heads);
        return Err(reader.fields.error("linear_num_key_heads", problem));
    }
    Ok(Mixer::GatedDelta(shape))
}

fn with_experts(reader: &Reader<'_>) -> Result<HfConfig> {
    let (mut config, mut mixture) = (hybrid(reader)?, reader.qwen_experts()?);
    mixture.shared = reader.count("shared_expert_intermediate_size", MAX_DIM)?;
    (config.model.mixture, config.params.shared_gate) = (Some(mixture), true);
    Ok(config)
}
