//! GLM-4 and GLM-4.5.

use super::*;

pub(super) const GLM4: Description = Description {
    family: Family::Glm4,
    names: &[("glm4", "Glm4ForCausalLM")],
    defaults: &[
        ("num_key_value_heads", 2.0),
        ("head_dim", 128.0),
        ("rms_norm_eps", 1.5625e-7),
        ("attention_bias", 1.0),
        ("partial_rotary_factor", 0.5),
    ],
    bos: None,
    eos: &[151_329, 151_336, 151_338],
    naming: Naming { fused: &[("mlp.gate_up_proj.weight", &[P::Gate, P::Up])], ..Naming::LLAMA },
    gguf_names: &["glm4"],
    gguf_naming: GgufNaming::FUSED_GATE_UP,
    describe: |reader| {
        let mut config = glm(reader)?;
        config.model.rope.interleaved = true;
        config.params.post_norms = true;
        Ok(config)
    },
    ..BASE
};

pub(super) const GLM4_MOE: Description = Description {
    family: Family::Glm4Moe,
    names: &[("glm4_moe", "Glm4MoeForCausalLM")],
    fields: &[moe::DEEPSEEK_FIELDS, &["use_qk_norm"]],
    defaults: &[
        ("num_key_value_heads", 8.0),
        ("rms_norm_eps", 1e-5),
        ("partial_rotary_factor", 0.5),
        ("n_routed_experts", 128.0),
        ("n_shared_experts", 1.0),
        ("num_experts_per_tok", 8.0),
        ("moe_intermediate_size", 1408.0),
        ("first_k_dense_replace", 1.0),
        ("norm_topk_prob", 1.0),
        ("topk_group", 1.0),
    ],
    bos: None,
    eos: &[],
    naming: Naming { has_mtp_layers: true, ..Naming::LLAMA },
    head: Some(HeadNaming::DEEPSEEK),
    gguf_names: &["glm4moe"],
    gguf_keys: &[moe::DEEPSEEK_KEYS],
    gguf_fields: |reader| Ok(json!({"use_qk_norm": reader.has_tensor(0, "attn_q_norm.weight")})),
    gguf_naming: GgufNaming::POST_ATTENTION_NORM,
    describe: |reader| {
        let mut config = glm(reader)?;
        let mut mixture = reader.with_groups(reader.deepseek_experts()?, true)?;
        mixture.routing.scoring = Scoring::sigmoid_if(!reader.is_gguf() || reader.has_sigmoid_router(true)?);
        config.model.mixture = Some(mixture);
        config.params.router_correction = true;
        config.params.qk_norm = reader.flag("use_qk_norm")?;
        Ok(config)
    },
    ..BASE
};

fn glm(reader: &Reader<'_>) -> Result<ParsedConfig> {
    reader.reject_windows()?;
    let mut config = reader.llama()?;
    config.params.o_bias = false;
    Ok(config)
}
