//! OLMo 2 and 3: norms after each block instead of before it, and a QK-norm over all heads.

use super::*;

pub(super) const OLMO2: Description = Description {
    family: Family::Olmo2,
    names: &[("olmo2", "Olmo2ForCausalLM")],
    defaults: &[("rms_norm_eps", 1e-5)],
    bos: None,
    eos: &[50_279],
    naming: Naming {
        renamed: &[
            (P::AttentionPostNorm, "post_attention_layernorm.weight"),
            (P::MlpPostNorm, "post_feedforward_layernorm.weight"),
        ],
        ..Naming::LLAMA
    },
    gguf_names: &["olmo2"],
    gguf_keys: &[WINDOW_KEY, &[("attention_factor", "rope.scaling.yarn_attn_factor")]],
    describe: |reader| {
        reader.reject_windows()?;
        olmo(reader)
    },
    ..BASE
};

pub(super) const OLMO3: Description = Description {
    family: Family::Olmo3,
    names: &[("olmo3", "Olmo3ForCausalLM")],
    rope_by_layer_type: true,
    defaults: &[("rms_norm_eps", 1e-5), ("rope_theta", 500_000.0), ("sliding_window", 4096.0)],
    gguf_matches: |reader| reader.is_set("sliding_window"),
    describe: |reader| {
        let mut config = olmo(reader)?;
        let model = &mut config.model;
        let theta = reader.positive("rope_theta", 10_000.0)?;
        model.windows = reader.periodic_windows(4)?;
        model.extras.local_rope = Some(reader.sliding_rope(model.attention.head_dim, theta)?);
        Ok(config)
    },
    ..OLMO2
};

fn olmo(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let mut config = reader.llama()?;
    config.model.mixers.fill(Mixer::Attention(AttentionKind { norm_spans_heads: true, ..AttentionKind::PLAIN }));
    config.params.no_pre_norms = true;
    config.params.post_norms = true;
    config.params.qk_norm = true;
    Ok(config)
}
