//! OLMo 2, and OLMo 3, which adds sliding windows.

use super::*;

pub const OLMO2: Architecture = Architecture {
    family: Family::Olmo2,
    keys: &[&["rope.scaling.yarn_attn_factor"]],
    describe: |metadata| {
        let (attention, ffn) = (metadata.attention()?, metadata.required_count("feed_forward_length", MAX_DIM)?);
        let (mut rotary, given) =
            (metadata.rotary(attention.head_dim)?, metadata.positive("rope.scaling.yarn_attn_factor")?);
        if let (RopeScaling::Yarn { attention_factor, .. }, Some(given)) = (&mut rotary.scaling, given) {
            *attention_factor = given;
        }
        let local_rope = metadata.sliding_rope(attention.head_dim, rotary.theta)?;
        let mut config = metadata.decoder(attention, rotary, ffn)?;
        let model = &mut config.model;
        model.mixers.fill(Mixer::Attention(AttentionKind { norm_spans_heads: true, ..AttentionKind::PLAIN }));
        model.windows = metadata.periodic_windows(4)?;
        if !model.windows.is_empty() {
            (model.family, model.extras.local_rope) = (Family::Olmo3, Some(local_rope));
        }
        (config.params.no_pre_norms, config.params.post_norms, config.params.qk_norm) = (true, true, true);
        Ok(config)
    },
    ..LLAMA
};
