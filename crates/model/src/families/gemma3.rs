//! Gemma 3: norms before and after each block, GeGLU, and sliding windows with their own RoPE.

use super::*;
use crate::config::Bidirectional;

pub(super) const GEMMA3: Description = Description {
    family: Family::Gemma3,
    names: &[("gemma3_text", "Gemma3ForCausalLM")],
    fields: &[&["sliding_window_pattern", "_sliding_window_pattern", "rope_local_base_freq", "query_pre_attn_scalar"]],
    rope_by_layer_type: true,
    defaults: &[
        ("vocab_size", 262_208.0),
        ("max_position_embeddings", 131_072.0),
        ("num_attention_heads", 8.0),
        ("num_key_value_heads", 4.0),
        ("head_dim", 256.0),
        ("rope_theta", 1e6),
        ("tie_word_embeddings", 1.0),
        ("sliding_window", 4096.0),
    ],
    bos: Some(2),
    eos: &[1],
    activation: ("hidden_activation", &["gelu_pytorch_tanh"]),
    naming: Naming {
        renamed: &[
            (P::AttentionPostNorm, "post_attention_layernorm.weight"),
            (P::MlpNorm, "pre_feedforward_layernorm.weight"),
            (P::MlpPostNorm, "post_feedforward_layernorm.weight"),
            // Gemma 4 only.
            (P::Router, "router.proj.weight"),
        ],
        ..Naming::LLAMA
    },
    gguf_names: &["gemma3"],
    gguf_keys: &[WINDOW_KEY],
    gguf_fields: |reader| {
        let heads = reader.heads()?;
        let hidden = reader.count("hidden_size", MAX_DIM)?;
        // Gemma 3 27B scales differently, and can be identified only by its layer count.
        Ok(json!({"query_pre_attn_scalar": if reader.layers()? == 62 { hidden / heads.heads } else { heads.head_dim }}))
    },
    describe: |reader| {
        let mut config = reader.llama()?;
        let is_public = reader.fields.has("sliding_window_pattern");
        let period = reader
            .nullable(if is_public { "sliding_window_pattern" } else { "_sliding_window_pattern" }, MAX_LAYERS)?;
        config.model.windows = reader.periodic_windows(period.unwrap_or(6))?;
        config.model.attention.scale = reader.positive("query_pre_attn_scalar", 256.0)?.powf(-0.5) as f32;
        config.model.extras.norm_offset = 1.0;
        config.model.extras.bidirectional = Bidirectional::AllLayers;
        gemma(reader, config)
    },
    ..BASE
};

/// What Gemma 3 and 4 have in common. `config` must have its windows.
pub fn gemma(reader: &Reader<'_>, mut config: ParsedConfig) -> Result<ParsedConfig> {
    let model = &mut config.model;
    let theta = reader.positive("rope_local_base_freq", 10_000.0)?;
    if !model.windows.is_empty() {
        model.extras.local_rope = Some(reader.sliding_rope(model.attention.head_dim, theta)?);
    }
    model.extras.embedding_scale = (model.hidden as f64).sqrt() as f32;
    model.extras.gelu = true;
    config.params.qk_norm = true;
    config.params.post_norms = true;
    Ok(config)
}
