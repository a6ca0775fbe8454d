//! Llama and its closest relatives: Mistral, Mixtral, Ministral 3 and SmolLM3.

use super::*;

pub const LLAMA_OR_MIXTRAL: Architecture = Architecture {
    interleaved_rope: true,
    describe: |metadata| {
        let mut config = metadata.llama()?;
        if metadata.is_set("expert_count") {
            (config.model.family, config.model.mixture) = (Family::Mixtral, Some(metadata.experts(config.model.ffn)?));
        }
        Ok(config)
    },
    ..LLAMA
};

pub const MISTRAL3: Architecture = Architecture {
    family: Family::Ministral3,
    keys: &[&["attention.temperature_scale", "rope.scaling.yarn_log_multiplier"]],
    describe: |metadata| {
        let mut config = metadata.llama()?;
        // Mistral Small 3 has the same architecture name, but no query scaling.
        config.model.extras.query_scaling = metadata.query_scaling(0.0)?;
        Ok(config)
    },
    ..LLAMA_OR_MIXTRAL
};

pub const SMOLLM3: Architecture = Architecture {
    family: Family::SmolLm3,
    keys: &[&["attention.rope_pattern"]],
    describe: |metadata| {
        let mut config = metadata.llama()?;
        let has_rope = metadata.layer_flags("attention.rope_pattern")?.map_or_else(|| metadata.all_but_every(4), Ok)?;
        let mixer = |rope| Mixer::Attention(AttentionKind { rope, ..AttentionKind::PLAIN });
        config.model.mixers = has_rope.into_iter().map(mixer).collect();
        Ok(config)
    },
    ..LLAMA_OR_MIXTRAL
};
