//! SmolLM3: Llama with some layers that have no position encoding.

use super::*;

pub(super) const SMOLLM3: Description = Description {
    family: Family::SmolLm3,
    names: &[("smollm3", "SmolLM3ForCausalLM")],
    fields: &[&["no_rope_layers", "no_rope_layer_interval"]],
    defaults: &[("num_key_value_heads", 4.0), ("rope_theta", 2e6), ("tie_word_embeddings", 1.0), ("mlp_bias", 0.0)],
    bos: Some(128_000),
    eos: &[128_001],
    gguf_names: &["smollm3"],
    gguf_keys: &[&[("no_rope_layers", "attention.rope_pattern")]],
    gguf_interleaves_rope: true,
    describe: |reader| {
        reader.reject_windows()?;
        let mut config = reader.llama()?;
        let interval = reader.fields.count("no_rope_layer_interval", MAX_LAYERS)?;
        // Despite the field's name, 1 marks a layer with RoPE.
        let has_rope = reader.layer_flags("no_rope_layers", |entry| entry.as_u64().map(|entry| entry != 0))?;
        let mixer = |rope| Mixer::Attention(AttentionKind { rope, ..AttentionKind::PLAIN });
        config.model.mixers =
            has_rope.unwrap_or(reader.all_but_every(interval.unwrap_or(4))?).into_iter().map(mixer).collect();
        Ok(config)
    },
    ..BASE
};
