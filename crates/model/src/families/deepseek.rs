//! DeepSeek-V2, V3 and R1, and the models with their architecture: multi-head latent attention and shared experts.

use distkv_compute::device::LatentShape;

use super::*;
use crate::config::{LatentKind, Mixture};
use crate::rope::yarn_mscale;

pub(super) const V2: Description = Description {
    family: Family::DeepseekV2,
    names: &[("deepseek_v2", "DeepseekV2ForCausalLM")],
    fields: &[
        moe::DEEPSEEK_FIELDS,
        &["q_lora_rank", "qk_nope_head_dim", "v_head_dim", "kv_lora_rank", "qk_rope_head_dim", "rope_interleave"],
    ],
    defaults: &[("q_lora_rank", 1536.0), ("n_shared_experts", 2.0), ("rope_interleave", 1.0)],
    gguf_names: &["deepseek2"],
    gguf_keys: &[KEYS, moe::DEEPSEEK_KEYS],
    gguf_fields,
    gguf_interleaves_rope: true,
    describe: |reader| {
        reader.require("scoring_func", "softmax")?;
        // transformers and DeepSeek's own code disagree on what true means.
        reader.require("norm_topk_prob", false)?;
        reader.require("rope_interleave", true)?;
        if reader.fields.string("topk_method")? == Some("group_limited_greedy") {
            return latent(reader, reader.with_groups(reader.deepseek_experts()?, false)?);
        }
        reader.require("topk_method", "greedy")?;
        latent(reader, reader.deepseek_experts()?)
    },
    ..BASE
};

pub(super) const V3: Description = Description {
    family: Family::DeepseekV3,
    names: &[("deepseek_v3", "DeepseekV3ForCausalLM"), ("kimi_k2", "DeepseekV3ForCausalLM")],
    defaults: &[
        ("q_lora_rank", 1536.0),
        ("n_shared_experts", 1.0),
        ("rope_interleave", 1.0),
        ("first_k_dense_replace", 3.0),
        ("n_group", 8.0),
        ("topk_group", 4.0),
        ("norm_topk_prob", 1.0),
        ("routed_scaling_factor", 2.5),
    ],
    bos: Some(0),
    eos: &[1],
    naming: Naming { has_mtp_layers: true, ..Naming::LLAMA },
    head: Some(HeadNaming::DEEPSEEK),
    gguf_matches: |reader| reader.has_sigmoid_router(has_correction(reader)).unwrap_or(true),
    describe: |reader| {
        reader.require("scoring_func", "sigmoid")?;
        reader.require("topk_method", "noaux_tc")?;
        let mut mixture = reader.with_groups(reader.deepseek_experts()?, true)?;
        mixture.routing.scoring = Scoring::Sigmoid;
        let mut config = latent(reader, mixture)?;
        config.params.router_correction |= !reader.is_gguf();
        Ok(config)
    },
    ..V2
};

/// GLM-4.7-Flash has DeepSeek-V3's architecture, which is also what its GGUF files name.
pub(super) const GLM4_MOE_LITE: Description = Description {
    names: &[("glm4_moe_lite", "Glm4MoeLiteForCausalLM")],
    defaults: &[
        ("rms_norm_eps", 1e-5),
        ("q_lora_rank", 768.0),
        ("n_shared_experts", 1.0),
        ("rope_interleave", 1.0),
        ("first_k_dense_replace", 1.0),
        ("topk_group", 1.0),
        ("norm_topk_prob", 1.0),
        ("routed_scaling_factor", 1.8),
    ],
    gguf_names: &[],
    describe: |reader| {
        reader.require("partial_rotary_factor", 1)?;
        with_listed_mlps(reader)
    },
    ..V3
};

pub(super) const MISTRAL4: Description = Description {
    family: Family::Mistral4,
    names: &[("mistral4", "Mistral4ForCausalLM")],
    defaults: &[("q_lora_rank", 1024.0), ("n_shared_experts", 1.0), ("rope_interleave", 1.0), ("norm_topk_prob", 1.0)],
    gguf_names: &["mistral4", "deepseek2"],
    // A file that was converted from Mistral's own checkpoint format has DeepSeek's architecture.
    gguf_matches: |reader| {
        reader.fields.raw("model_type").is_some_and(|name| name == "mistral4")
            || reader.positive_or_zero("attention.temperature_scale").ok() != Some(0.0)
    },
    describe: |reader| {
        let mut config = latent(reader, reader.with_groups(reader.deepseek_experts()?, true)?)?;
        // The GGUF converter drops `llama_4_scaling_beta`, whose default in transformers is 0.1.
        config.model.extras.query_scaling = reader.query_scaling(0.1)?;
        Ok(config)
    },
    ..V2
};

pub(super) const KEYS: &[GgufKey] = &[
    ("q_lora_rank", "attention.q_lora_rank"),
    ("kv_lora_rank", "attention.kv_lora_rank"),
    ("qk_rope_head_dim", "rope.dimension_count"),
    ("", "attention.key_length_mla"),
    ("", "attention.value_length_mla"),
    ("", "attention.temperature_scale"),
    ("", "attention.temperature_length"),
    ("", "rope.scaling.yarn_log_multiplier"),
];

/// DeepSeek-V3's architecture, in which `mlp_layer_types` may say which layers are dense.
pub(super) fn with_listed_mlps(reader: &Reader<'_>) -> Result<ParsedConfig> {
    list_mlps(reader, (V3.describe)(reader)?)
}

pub(super) fn list_mlps(reader: &Reader<'_>, mut config: ParsedConfig) -> Result<ParsedConfig> {
    let is_dense = |kind: &Value| ["sparse", "dense"].iter().position(|name| kind == name).map(|index| index == 1);
    if let Some((types, mixture)) = reader.layer_flags("mlp_layer_types", is_dense)?.zip(config.model.mixture.as_mut())
    {
        mixture.dense_layers = types.iter().take_while(|is_dense| **is_dense).count();
        if types[mixture.dense_layers..].contains(&true) {
            return Err(reader.fields.error("mlp_layer_types", "a dense layer after a sparse one is not supported"));
        }
    }
    Ok(config)
}

fn gguf_fields(reader: &Reader<'_>) -> Result<Value> {
    // In a file with split up-projections, `key_length` and `value_length` describe the absorbed form.
    let suffix = if reader.is_set("attention.key_length_mla") { "_mla" } else { "" };
    let [key, value] = ["key", "value"].map(|name| format!("attention.{name}_length{suffix}"));
    let qk_dim = reader.count(&key, MAX_HEAD_DIM)?;
    let rope_dim = reader.count("qk_rope_head_dim", MAX_HEAD_DIM)?;
    if qk_dim <= rope_dim {
        return Err(reader.fields.error(&key, format!("{qk_dim} is not above rope.dimension_count ({rope_dim})")));
    }
    // The key holds a tenth of `mscale_all_dim`. There is none for `mscale`, which is equal in the published models.
    let all_dims = 10.0 * reader.positive_or_zero("rope.scaling.yarn_log_multiplier")?;
    // Only Mistral Small 4 uses query scaling, but its keys must be valid in any file.
    reader.query_scaling(0.0)?;
    Ok(json!({
        "qk_nope_head_dim": qk_dim - rope_dim,
        "v_head_dim": reader.count(&value, MAX_HEAD_DIM)?,
        "mscale_all_dim": all_dims,
        "attention_factor": if all_dims > 0.0 { Some(reader.positive("rope.scaling.attn_factor", 1.0)?) } else { None },
        "topk_method": "group_limited_greedy",
    }))
}

/// Returns true if the routers of a GGUF file have a bias for the selection of experts.
fn has_correction(reader: &Reader<'_>) -> bool {
    reader.layers().is_ok_and(|layers| reader.has_tensor(layers - 1, "exp_probs_b.bias"))
}

pub(super) fn latent(reader: &Reader<'_>, mut mixture: Mixture) -> Result<ParsedConfig> {
    reader.require("attention_bias", false)?;
    reader.reject_windows()?;
    // A stored token is one attention head, whose size the lanes limit to 1,024.
    let [rank, rope_dim] = [("kv_lora_rank", 896), ("qk_rope_head_dim", 128)].map(|(name, limit)| {
        // Only a family without RoPE has the default 0.
        if reader.default(name) == Some(0.0) {
            return reader.require(name, 0).map(|()| 0);
        }
        let size = reader.count(name, limit)?;
        if size % 2 == 0 { Ok(size) } else { Err(reader.fields.error(name, format!("{size} is not an even number"))) }
    });
    let rank = rank?;
    let rope_dim = rope_dim?;
    let nope_dim = reader.count("qk_nope_head_dim", MAX_HEAD_DIM)?;
    let rotary = reader.rotary(rope_dim)?;
    let mut scale = ((nope_dim + rope_dim) as f64).powf(-0.5);
    if let (RopeScaling::Yarn { factor, .. }, Some(fields)) = (&rotary.scaling, reader.rope_fields()?) {
        // This part of YaRN's attention factor applies to the unrotated elements too.
        scale *= yarn_mscale(*factor, fields.number("mscale_all_dim")?.unwrap_or(0.0).max(0.0)).powi(2);
    }
    let heads = reader.count("num_attention_heads", MAX_HEAD_DIM)?;
    let value_dim = reader.count("v_head_dim", MAX_HEAD_DIM)?;
    let shape = LatentShape { heads, rank, nope_dim, rope_dim, padding: 0, value_dim, scale: scale as f32 };
    let mut config = reader.decoder(shape.absorbed(), rotary)?;
    config.model.mixers.fill(Mixer::Latent(LatentKind {
        shape,
        query_rank: reader.nullable("q_lora_rank", MAX_DIM)?,
        sparse: None,
    }));
    if reader.is_gguf() {
        config.params.router_correction = has_correction(reader);
        config.params.split_kv_up = reader.is_set("attention.key_length_mla");
        mixture.routing.scoring = Scoring::sigmoid_if(reader.has_sigmoid_router(config.params.router_correction)?);
    }
    config.model.rope.interleaved = reader.flag("rope_interleave")?;
    config.model.mixture = Some(mixture);
    Ok(config)
}
