//! gpt-oss.

use super::*;
use crate::config::Mixture;

pub const GPT_OSS: Architecture = Architecture {
    family: Family::GptOss,
    naming: Naming::POST_ATTENTION_NORM,
    describe: |metadata| {
        let (attention, ffn) = (metadata.attention()?, metadata.required_count("feed_forward_length", MAX_DIM)?);
        let mut rotary = metadata.rotary(attention.head_dim)?;
        if let RopeScaling::Yarn { truncate, .. } = &mut rotary.scaling {
            *truncate = false;
        }
        let mut config = metadata.decoder(attention, rotary, ffn)?;
        config.model.windows = metadata.periodic_windows(2)?;
        config.model.mixture = Some(Mixture { gating: Gating::Clamped, ..metadata.experts(ffn)? });
        (config.params.expert_bias, config.params.sinks) = (true, true);
        Ok(config)
    },
    ..LLAMA
};
