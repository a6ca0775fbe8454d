//! SmolLM3: Llama with some layers that have no position encoding.

use super::*;

pub const SMOLLM3: Description = Description {
    family: Family::SmolLm3,
    names: &[("smollm3", "SmolLM3ForCausalLM")],
    fields: &[&["no_rope_layers", "no_rope_layer_interval"]],
    defaults: &[
        ("num_key_value_heads", 4.0),
        ("rope_theta", 2e6),
        ("tie_word_embeddings", 1.0),
        ("mlp_bias", 0.0),
        ("no_rope_layer_interval", 4.0),
    ],
    bos: Some(128_000),
    eos: &[128_001],
    describe: |reader| {
        reader.reject_windows()?;
        let (mut config, interval) = (reader.llama()?, reader.count("no_rope_layer_interval", MAX_LAYERS)?);
        // Despite the field's name, 1 marks a layer with RoPE.
        let has_rope = reader.per_layer("no_rope_layers", |entry| entry.as_u64().map(|entry| entry != 0))?;
        for (layer, mixer) in config.model.mixers.iter_mut().enumerate() {
            let rope = has_rope.as_ref().map_or((layer + 1) % interval != 0, |has_rope| has_rope[layer]);
            *mixer = Mixer::Attention(AttentionKind { rope, ..AttentionKind::PLAIN });
        }
        Ok(config)
    },
    ..LLAMA
};
