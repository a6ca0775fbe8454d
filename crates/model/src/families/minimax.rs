//! MiniMax M2: a QK-norm over all heads, partial RoPE, and experts with a sigmoid router.

use super::*;

pub(super) const M2: Description = Description {
    family: Family::MinimaxM2,
    names: &[("minimax_m2", "MiniMaxM2ForCausalLM")],
    fields: &[
        &["attn_type_list", "scoring_func", "shared_intermediate_size"],
        &["num_local_experts", "num_experts_per_tok", "use_routing_bias"],
        &["rotary_dim", "use_qk_norm", "qk_norm_type"],
    ],
    defaults: &[
        ("num_key_value_heads", 8.0),
        ("head_dim", 128.0),
        ("rope_theta", 5e6),
        ("partial_rotary_factor", 1.0),
        ("num_local_experts", 256.0),
        ("num_experts_per_tok", 8.0),
    ],
    bos: Some(200_034),
    eos: &[200_020],
    naming: Naming {
        renamed: &[
            (P::Router, "block_sparse_moe.gate.weight"),
            (P::RouterCorrection, "block_sparse_moe.e_score_correction_bias"),
        ],
        has_mtp_layers: true,
        ..mistral::MIXTRAL.naming
    },
    gguf_names: &["minimax-m2"],
    gguf_keys: &[&[("", "expert_gating_func")]],
    describe: |reader| {
        reject_variants(reader)?;
        let heads = reader.heads()?;
        let mut config = reader.decoder(heads, reader.rotary(rotary_dims(reader, heads.head_dim)?)?)?;
        config.model.mixers.fill(Mixer::Attention(AttentionKind { norm_spans_heads: true, ..AttentionKind::PLAIN }));
        let mut mixture = reader.experts("num_local_experts", "num_experts_per_tok", "intermediate_size")?;
        mixture.routing.scoring = Scoring::sigmoid_if(!reader.is_gguf() || reader.has_sigmoid_router(true)?);
        config.model.mixture = Some(mixture);
        config.params.router_correction = true;
        config.params.qk_norm = true;
        Ok(config)
    },
    ..BASE
};

/// The published configurations have switches that transformers ignores.
fn reject_variants(reader: &Reader<'_>) -> Result<()> {
    const FULL_ATTENTION: u64 = 1;
    reader.reject_windows()?;
    reader.require("attention_bias", false)?;
    reader.require("attn_type_list", vec![FULL_ATTENTION; reader.layers()?])?;
    reader.require("use_qk_norm", true)?;
    reader.require("qk_norm_type", "per_layer")?;
    reader.require("scoring_func", "sigmoid")?;
    reader.require("use_routing_bias", true)?;
    reader.require("shared_intermediate_size", 0)
}

/// The published configurations give `rotary_dim`; those that transformers has saved add `partial_rotary_factor`.
fn rotary_dims(reader: &Reader<'_>, head_dim: usize) -> Result<usize> {
    let by_factor = reader.rotary_dims(head_dim)?;
    let error = |problem: String| Err(reader.fields.error("rotary_dim", problem));
    match reader.fields.count("rotary_dim", head_dim)? {
        None => Ok(by_factor),
        Some(dims) if dims % 2 != 0 => error(format!("{dims} is not an even number")),
        Some(dims) if by_factor == dims || by_factor == head_dim => Ok(dims),
        Some(dims) => error(format!("the value is {dims}, but partial_rotary_factor gives {by_factor}")),
    }
}
