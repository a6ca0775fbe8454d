//! Qwen2, Qwen2.5 and Qwen3.

use super::*;

pub const QWEN2: Architecture = Architecture {
    family: Family::Qwen2,
    describe: |metadata| {
        let mut config = metadata.llama()?;
        config.params.qkv_bias = true;
        Ok(config)
    },
    ..LLAMA
};

pub const QWEN3: Architecture = Architecture { family: Family::Qwen3, describe: qwen3, ..LLAMA };

pub const QWEN3_MOE: Architecture = Architecture {
    family: Family::Qwen3Moe,
    describe: |metadata| {
        let mut config = qwen3(metadata)?;
        config.model.mixture = Some(metadata.experts(config.model.ffn)?);
        Ok(config)
    },
    ..LLAMA
};

fn qwen3(metadata: &Metadata<'_, '_>) -> Result<GgufConfig> {
    let mut config = metadata.llama()?;
    config.params.qk_norm = true;
    Ok(config)
}
