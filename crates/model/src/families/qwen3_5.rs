//! Qwen3-Next, Qwen3.5 and Qwen3.6: gated delta nets between gated attention layers.

use distkv_compute::device::{DeltaShape, UpdateRule};

use super::*;

pub(super) const FIELDS: &[&str] = &[
    "attn_output_gate",
    "full_attention_interval",
    "linear_conv_kernel_dim",
    "linear_key_head_dim",
    "linear_num_key_heads",
    "linear_num_value_heads",
    "linear_value_head_dim",
    "output_gate_type",
    "mamba_ssm_dtype",
];

pub(super) const QWEN3_5: Description = Description {
    family: Family::Qwen35,
    names: &[("qwen3_5_text", "Qwen3_5ForCausalLM")],
    // The state is f32 whatever `mamba_ssm_dtype` says.
    fields: &[FIELDS],
    defaults: &[
        ("head_dim", 256.0),
        ("partial_rotary_factor", 0.25),
        ("intermediate_size", 12288.0),
        ("norm_topk_prob", 1.0),
    ],
    bos: None,
    eos: &[],
    naming: Naming { shared_expert: "mlp.shared_expert", ..Naming::LLAMA },
    head: Some(HeadNaming {
        blocks: Some("mtp.layers"),
        params: &["mtp.pre_fc_norm_embedding", "mtp.pre_fc_norm_hidden", "mtp.fc", "mtp.norm"],
    }),
    gguf_names: &["qwen35"],
    gguf_keys: &[KEYS],
    gguf_fields,
    gguf_naming: GgufNaming::POST_ATTENTION_NORM,
    describe: with_silu_gate,
    ..BASE
};

pub(super) const QWEN3_5_MOE: Description = Description {
    family: Family::Qwen35Moe,
    names: &[("qwen3_5_moe_text", "Qwen3_5MoeForCausalLM")],
    fields: &[FIELDS, moe::QWEN_FIELDS, &["shared_expert_intermediate_size"]],
    gguf_names: &["qwen35moe"],
    gguf_keys: &[KEYS, &[("shared_expert_intermediate_size", "expert_shared_feed_forward_length")]],
    gguf_fields: |reader| {
        // No layer has a dense MLP, so its size may be absent or 0.
        let dense = reader.count_or_zero("intermediate_size", MAX_DIM)?;
        let mut fields = gguf_fields(reader)?;
        fields["intermediate_size"] = dense.max(reader.count("moe_intermediate_size", MAX_DIM)?).into();
        Ok(fields)
    },
    describe: |reader| {
        reader.require("norm_topk_prob", true)?;
        with_experts(reader, with_silu_gate(reader)?)
    },
    ..QWEN3_5
};

pub(super) const QWEN3_NEXT: Description = Description {
    family: Family::Qwen3Next,
    names: &[("qwen3_next", "Qwen3NextForCausalLM")],
    gguf_names: &["qwen3next"],
    describe: |reader| {
        let mut config = with_experts(reader, with_silu_gate(reader)?)?;
        // Only early GGUF converters left the input projection as it is.
        let is_unsplit = (0..config.model.layers).any(|layer| reader.has_tensor(layer, "ssm_in.weight"));
        config.params.grouped_delta_inputs = !reader.is_gguf() || is_unsplit;
        config.params.grouped_delta_gates = reader.is_gguf();
        Ok(config)
    },
    ..QWEN3_5_MOE
};

/// GGUF describes a delta net with Mamba's keys.
const KEYS: &[GgufKey] = &[
    ("linear_conv_kernel_dim", "ssm.conv_kernel"),
    ("linear_key_head_dim", "ssm.state_size"),
    ("linear_num_key_heads", "ssm.group_count"),
    ("linear_num_value_heads", "ssm.time_step_rank"),
    ("layer_types", "attention.recurrent_layers"),
    ("", "ssm.inner_size"),
    ("", "full_attention_interval"),
    ("", "nextn_predict_layers"),
    ("", "rope.dimension_sections"),
];

fn gguf_fields(reader: &Reader<'_>) -> Result<Value> {
    let heads = reader.count("linear_num_value_heads", MAX_HEAD_DIM)?;
    Ok(json!({"linear_value_head_dim": reader.gguf_value_dim(heads)?}))
}

fn with_silu_gate(reader: &Reader<'_>) -> Result<ParsedConfig> {
    if reader.fields.string("output_gate_type")? != Some("silu") {
        reader.require("output_gate_type", "swish")?;
    }
    hybrid(reader)
}

pub(super) fn hybrid(reader: &Reader<'_>) -> Result<ParsedConfig> {
    reader.require("attention_bias", false)?;
    reader.require("attn_output_gate", true)?;
    reader.require("use_sliding_window", false)?;
    let mut config = reader.llama()?;
    let interval = reader.fields.count("full_attention_interval", MAX_LAYERS)?.unwrap_or(4);
    let (field, is_recurrent) = match reader.layer_types("linear_attention")? {
        Some(listed) => ("layer_types", listed),
        None => ("full_attention_interval", reader.all_but_every(interval)?),
    };
    if !is_recurrent.contains(&false) {
        return Err(reader.fields.error(field, "a model without attention layers is not supported"));
    }
    let attention = Mixer::Attention(AttentionKind { gated: true, ..AttentionKind::PLAIN });
    let delta = delta(reader)?;
    config.model.mixers =
        is_recurrent.into_iter().map(|is_recurrent| if is_recurrent { delta } else { attention }).collect();
    config.model.extras.norm_offset = 1.0;
    config.params.qk_norm = true;
    config.model.extras.rope_axes = reader.rope_axes(&config.model.rope, [11, 10])?;
    config.params.delta_rates = reader.is_gguf();
    Ok(config)
}

fn delta(reader: &Reader<'_>) -> Result<Mixer> {
    let shape = DeltaShape {
        rule: UpdateRule::Delta,
        key_heads: reader.count("linear_num_key_heads", MAX_HEAD_DIM)?,
        value_heads: reader.count("linear_num_value_heads", MAX_HEAD_DIM)?,
        key_dim: reader.count("linear_key_head_dim", DeltaShape::MAX_DIM)?,
        value_dim: reader.count("linear_value_head_dim", DeltaShape::MAX_DIM)?,
        taps: reader.count("linear_conv_kernel_dim", DeltaShape::MAX_TAPS)?,
        // The GGUF converter reorders Qwen3.5's value heads, but not Qwen3-Next's.
        tiled_heads: reader.is_gguf() && tiles_value_heads(reader.family),
    };
    if !shape.value_heads.is_multiple_of(shape.key_heads) {
        let name = reader.fields.name("linear_num_value_heads");
        let problem = format!("{} does not divide {name} ({})", shape.key_heads, shape.value_heads);
        return Err(reader.fields.error("linear_num_key_heads", problem));
    }
    Ok(Mixer::Recurrent(shape))
}

pub(super) fn with_experts(reader: &Reader<'_>, mut config: ParsedConfig) -> Result<ParsedConfig> {
    let mut mixture = reader.qwen_experts()?;
    mixture.shared = reader.count("shared_expert_intermediate_size", MAX_DIM)?;
    config.model.mixture = Some(mixture);
    config.params.shared_gate = true;
    Ok(config)
}

/// True if llama.cpp's converter [reorders](distkv_compute::device::DeltaShape::tiled_heads) the value heads of a
/// family's delta nets.
pub(crate) fn tiles_value_heads(family: &Description) -> bool {
    family.family != Family::Qwen3Next
}
