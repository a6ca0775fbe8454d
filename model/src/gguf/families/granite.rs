//! Granite 3, and Granite 4 without Mamba layers and experts, to which the converter gives the same architecture.

use super::*;

pub const GRANITE: Architecture = Architecture {
    family: Family::Granite,
    keys: &[
        &["embedding_scale", "residual_scale", "attention.scale", "logit_scale", "expert_shared_feed_forward_length"],
        // No effect without Mamba layers.
        &["ssm.conv_kernel", "ssm.state_size", "ssm.group_count", "ssm.inner_size", "ssm.time_step_rank"],
    ],
    interleaved_rope: true,
    describe: |metadata| {
        let (mut config, factor) = (metadata.llama()?, |name| metadata.positive(name).map(|x| x.unwrap_or(1.0)));
        let (model, embedding, residual) = (&mut config.model, factor("embedding_scale")?, factor("residual_scale")?);
        let (extras, eps) = Extras::granite(embedding, residual, factor("logit_scale")?, metadata.norm_eps()?);
        (model.extras, model.norm_eps) = (Extras { short_rope: model.extras.short_rope.take(), ..extras }, eps);
        if let Some(scale) = metadata.positive("attention.scale")? {
            model.attention.scale = scale as f32;
        }
        // Granite 4's MLP is the shared expert.
        if let ffn @ 1.. = metadata.count_or_zero("expert_shared_feed_forward_length", MAX_DIM)? {
            (model.family, model.ffn) = (Family::Granite4, ffn);
        }
        Ok(config)
    },
    ..LLAMA
};
