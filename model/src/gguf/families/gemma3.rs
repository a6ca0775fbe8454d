//! Gemma 3. The converter has already added the offset of 1 to the RMSNorm weights.

use super::*;

pub const GEMMA3: Architecture = Architecture {
    family: Family::Gemma3,
    describe: |metadata| {
        let mut config = metadata.llama()?;
        let model = &mut config.model;
        // Gemma 3 27B, which can be identified only by its layer count.
        if model.layers == 62 {
            model.attention.scale = ((model.hidden / model.attention.heads) as f64).powf(-0.5) as f32;
        }
        (model.extras.embedding_scale, model.extras.gelu) = ((model.hidden as f64).sqrt() as f32, true);
        model.windows = metadata.periodic_windows(6)?;
        if !model.windows.is_empty() {
            model.extras.local_rope = Some(metadata.sliding_rope(model.attention.head_dim, 10_000.0)?);
        }
        (config.params.qk_norm, config.params.post_norms) = (true, true);
        Ok(config)
    },
    ..LLAMA
};
