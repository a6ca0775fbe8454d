//! DeepSeek-V2, V3 and R1, and the models with their architecture: multi-head latent attention and shared experts.

use super::*;
use crate::config::Mixture;
use crate::device::LatentShape;
use crate::hf::rope::QUERY_SCALING_FIELDS;
use crate::rope::{RopeScaling, yarn_mscale};

pub const V2: Description = Description {
    family: Family::DeepseekV2,
    names: &[("deepseek_v2", "DeepseekV2ForCausalLM")],
    fields: &[moe::DEEPSEEK_FIELDS, &["kv_lora_rank", "qk_rope_head_dim", "rope_interleave"]],
    defaults: &[("q_lora_rank", 1536.0), ("n_shared_experts", 2.0), ("rope_interleave", 1.0)],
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
    ..LLAMA
};

pub const V3: Description = Description {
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
    describe: |reader| {
        reader.require("scoring_func", "sigmoid")?;
        reader.require("topk_method", "noaux_tc")?;
        let mut mixture = reader.with_groups(reader.deepseek_experts()?, true)?;
        mixture.routing.logistic = true;
        let mut config = latent(reader, mixture)?;
        config.params.router_correction = true;
        Ok(config)
    },
    ..V2
};

pub const MISTRAL4: Description = Description {
    family: Family::Mistral4,
    names: &[("mistral4", "Mistral4ForCausalLM")],
    rope_fields: QUERY_SCALING_FIELDS,
    defaults: &[("q_lora_rank", 1024.0), ("n_shared_experts", 1.0), ("rope_interleave", 1.0), ("norm_topk_prob", 1.0)],
    describe: |reader| {
        let mut config = latent(reader, reader.with_groups(reader.deepseek_experts()?, true)?)?;
        config.model.extras.query_scaling = Some(reader.query_scaling()?);
        Ok(config)
    },
    ..V2
};

fn latent(reader: &Reader<'_>, mixture: Mixture) -> Result<HfConfig> {
    reader.require("attention_bias", false)?;
    reader.reject_windows()?;
    // A stored token is one attention head, whose size the lanes limit to 1,024.
    let [rank, rope_dim] = [("kv_lora_rank", 896), ("qk_rope_head_dim", 128)].map(|(name, limit)| {
        let size = reader.count(name, limit)?;
        if size % 2 == 0 { Ok(size) } else { Err(reader.fields.error(name, format!("{size} is not an even number"))) }
    });
    let (rank, rope_dim, nope_dim) = (rank?, rope_dim?, reader.count("qk_nope_head_dim", MAX_HEAD_DIM)?);
    let (rotary, mut scale) = (reader.rotary(rope_dim)?, ((nope_dim + rope_dim) as f64).powf(-0.5));
    if let (RopeScaling::Yarn { factor, .. }, Some(fields)) = (&rotary.scaling, reader.rope_fields()?) {
        // This part of YaRN's attention factor applies to the unrotated elements too.
        scale *= yarn_mscale(*factor, fields.number("mscale_all_dim")?.unwrap_or(0.0).max(0.0)).powi(2);
    }
    let (heads, value_dim) =
        (reader.count("num_attention_heads", MAX_HEAD_DIM)?, reader.count("v_head_dim", MAX_HEAD_DIM)?);
    let shape = LatentShape { heads, rank, nope_dim, rope_dim, value_dim, scale: scale as f32 };
    let mut config = reader.decoder(shape.absorbed(), rotary)?;
    config.model.mixers.fill(Mixer::Latent { shape, query_rank: reader.nullable("q_lora_rank", MAX_DIM)? });
    (config.model.rope.interleaved, config.model.mixture) = (reader.flag("rope_interleave")?, Some(mixture));
    Ok(config)
}
