//! GLM-4 and GLM-4.5.

use super::*;

pub const GLM4: Architecture = Architecture {
    family: Family::Glm4,
    interleaved_rope: true,
    partial_rope: true,
    naming: Naming::FUSED_GATE_UP,
    describe: |metadata| {
        let mut config = metadata.llama()?;
        config.params.post_norms = true;
        Ok(config)
    },
    ..LLAMA
};

pub const GLM4_MOE: Architecture = Architecture {
    family: Family::Glm4Moe,
    keys: &[moe::DEEPSEEK_KEYS],
    partial_rope: true,
    naming: Naming::POST_ATTENTION_NORM,
    describe: |metadata| {
        let mut config = metadata.llama()?;
        config.model.mixture = Some(metadata.deepseek_experts(config.model.ffn, true)?);
        (config.params.router_correction, config.params.qk_norm) = (true, metadata.has_tensor(0, "attn_q_norm.weight"));
        Ok(config)
    },
    ..LLAMA
};
