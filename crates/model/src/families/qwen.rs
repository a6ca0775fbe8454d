//! Qwen2, Qwen2.5, Qwen3 and Qwen3-VL.

use super::*;

pub(super) const QWEN2: Description = Description {
    family: Family::Qwen2,
    names: &[("qwen2", "Qwen2ForCausalLM")],
    defaults: &[("num_key_value_heads", 32.0), ("sliding_window", 4096.0), ("max_window_layers", 28.0)],
    bos: None,
    eos: &[],
    gguf_names: &["qwen2"],
    describe: |reader| {
        reader.require("attention_bias", true)?;
        let mut config = with_windows(reader)?;
        config.params.qkv_bias = true;
        config.params.o_bias = false;
        Ok(config)
    },
    ..BASE
};

pub(super) const QWEN3: Description = Description {
    family: Family::Qwen3,
    names: &[("qwen3", "Qwen3ForCausalLM")],
    defaults: &[
        ("num_key_value_heads", 32.0),
        ("head_dim", 128.0),
        ("sliding_window", 4096.0),
        ("max_window_layers", 28.0),
    ],
    gguf_names: &["qwen3"],
    describe: |reader| {
        let mut config = with_windows(reader)?;
        config.params.qk_norm = true;
        Ok(config)
    },
    ..QWEN2
};

pub(super) const QWEN3_MOE: Description = Description {
    family: Family::Qwen3Moe,
    names: &[("qwen3_moe", "Qwen3MoeForCausalLM")],
    fields: &[moe::QWEN_FIELDS],
    defaults: &[
        ("num_key_value_heads", 4.0),
        ("sliding_window", 4096.0),
        ("num_experts", 128.0),
        ("num_experts_per_tok", 8.0),
        ("moe_intermediate_size", 768.0),
    ],
    gguf_names: &["qwen3moe"],
    describe: |reader| {
        let mut config = reader.llama()?;
        // The window applies to all layers, regardless of `layer_types` and `max_window_layers`.
        config.model.windows = window(reader)?.map_or(Vec::new(), |window| vec![Some(window); config.model.layers]);
        config.model.mixture = Some(reader.qwen_experts()?);
        config.params.qk_norm = true;
        Ok(config)
    },
    ..QWEN2
};

pub(super) const QWEN3_VL: Description = Description {
    names: &[("qwen3_vl_text", "Qwen3VLForCausalLM")],
    defaults: &[("num_key_value_heads", 32.0), ("head_dim", 128.0), ("rope_theta", 5e5)],
    gguf_names: &["qwen3vl"],
    gguf_keys: &[VL_KEYS],
    describe: |reader| with_rope_axes(reader, (QWEN3.describe)(reader)?),
    ..QWEN3
};

pub(super) const QWEN3_VL_MOE: Description = Description {
    names: &[("qwen3_vl_moe_text", "Qwen3VLMoeForCausalLM")],
    defaults: &[("num_key_value_heads", 16.0), ("rope_theta", 5e5), ("norm_topk_prob", 1.0)],
    gguf_names: &["qwen3vlmoe"],
    gguf_keys: &[VL_KEYS],
    describe: |reader| {
        reader.require("norm_topk_prob", true)?;
        with_rope_axes(reader, (QWEN3_MOE.describe)(reader)?)
    },
    ..QWEN3_MOE
};

const VL_KEYS: &[GgufKey] = &[("", "rope.dimension_sections"), ("", "n_deepstack_layers")];

fn with_rope_axes(reader: &Reader<'_>, mut config: ParsedConfig) -> Result<ParsedConfig> {
    config.model.extras.rope_axes = reader.rope_axes(&config.model.rope, [20, 20])?;
    Ok(config)
}

fn window(reader: &Reader<'_>) -> Result<Option<u32>> {
    let is_used = reader.flag("use_sliding_window")?;
    Ok(reader.window()?.filter(|_| is_used))
}

/// Without `layer_types`, the layers from `max_window_layers` on have the sliding window.
fn with_windows(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let mut config = reader.llama()?;
    let types = reader.layer_types("sliding_attention")?;
    config.model.windows = match (window(reader)?, types) {
        (None, Some(types)) if types.contains(&true) => {
            let problem = "the list has sliding_attention, but use_sliding_window is not true";
            return Err(reader.fields.error("layer_types", problem));
        }
        (None, _) => Vec::new(),
        (Some(window), Some(types)) => types.into_iter().map(|is_sliding| is_sliding.then_some(window)).collect(),
        (Some(window), None) => {
            let full = reader.count_or_zero("max_window_layers", MAX_DIM)?;
            (0..config.model.layers).map(|layer| (layer >= full).then_some(window)).collect()
        }
    };
    Ok(config)
}
