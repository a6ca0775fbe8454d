//! DeepSeek-V2, V3 and R1, and the models with their architecture: Kimi K2 and Mistral Small 4.

use super::*;
use crate::device::LatentShape;
use crate::rope::yarn_mscale;

const KEYS: &[&str] = &[
    "attention.q_lora_rank",
    "attention.kv_lora_rank",
    "attention.key_length_mla",
    "attention.value_length_mla",
    "attention.temperature_scale",
    "attention.temperature_length",
    "rope.scaling.yarn_log_multiplier",
];

pub const DEEPSEEK2: Architecture = Architecture {
    family: Family::DeepseekV3,
    keys: &[KEYS, moe::DEEPSEEK_KEYS],
    interleaved_rope: true,
    describe: |metadata| {
        let mut config = latent(metadata)?;
        let model = &mut config.model;
        model.extras.query_scaling = metadata.query_scaling(0.0)?;
        if model.extras.query_scaling.is_some() {
            // Converted from Mistral's own checkpoint format.
            model.family = Family::Mistral4;
        } else if let Some(mixture) = model.mixture.as_mut().filter(|mixture| !mixture.routing.logistic) {
            model.family = Family::DeepseekV2;
            mixture.routing.groups.iter_mut().for_each(|groups| groups.by_top_two = false);
        }
        Ok(config)
    },
    ..LLAMA
};

pub const MISTRAL4: Architecture = Architecture {
    family: Family::Mistral4,
    describe: |metadata| {
        let mut config = latent(metadata)?;
        // The converter drops `llama_4_scaling_beta`. This is its default in transformers.
        config.model.extras.query_scaling = metadata.query_scaling(0.1)?;
        Ok(config)
    },
    ..DEEPSEEK2
};

fn latent(metadata: &Metadata<'_, '_>) -> Result<GgufConfig> {
    // A stored token is one attention head, whose size the lanes limit to 1,024.
    let [rank, rope_dim] = [("attention.kv_lora_rank", 896), ("rope.dimension_count", 128)].map(|(name, limit)| {
        let size = metadata.required_count(name, limit)?;
        if size % 2 == 0 { Ok(size) } else { Err(metadata.error(name, format!("{size} is not an even number"))) }
    });
    // In a file with split up-projections, `key_length` and `value_length` describe the absorbed form.
    let is_split = metadata.is_set("attention.key_length_mla");
    let [key, value] =
        ["key", "value"].map(|name| format!("attention.{name}_length{}", if is_split { "_mla" } else { "" }));
    let (rank, rope_dim, qk_dim) = (rank?, rope_dim?, metadata.required_count(&key, MAX_HEAD_DIM)?);
    if qk_dim <= rope_dim {
        return Err(metadata.error(&key, format!("{qk_dim} is not above rope.dimension_count ({rope_dim})")));
    }
    let (mut rotary, mut scale) = (metadata.rotary(rope_dim)?, (qk_dim as f64).powf(-0.5));
    // The key holds a tenth of `mscale_all_dim`. There is none for `mscale`, which is equal in the published models.
    let all_dims = 10.0 * metadata.positive_or_zero("rope.scaling.yarn_log_multiplier")?;
    if let (RopeScaling::Yarn { factor, attention_factor, .. }, true) = (&mut rotary.scaling, all_dims > 0.0) {
        *attention_factor = metadata.positive("rope.scaling.attn_factor")?.unwrap_or(1.0);
        scale *= yarn_mscale(*factor, all_dims).powi(2);
    }
    let heads = metadata.required_count("attention.head_count", MAX_HEAD_DIM)?;
    let (nope_dim, value_dim) = (qk_dim - rope_dim, metadata.required_count(&value, MAX_HEAD_DIM)?);
    let shape = LatentShape { heads, rank, nope_dim, rope_dim, value_dim, scale: scale as f32 };
    let ffn = metadata.required_count("feed_forward_length", MAX_DIM)?;
    let mut config = metadata.decoder(shape.absorbed(), rotary, ffn)?;
    let query_rank = Some(metadata.count_or_zero("attention.q_lora_rank", MAX_DIM)?).filter(|rank| *rank > 0);
    config.model.mixers.fill(Mixer::Latent { shape, query_rank });
    let has_correction = metadata.has_tensor(config.model.layers - 1, "exp_probs_b.bias");
    config.model.mixture = Some(metadata.deepseek_experts(ffn, has_correction)?);
    (config.params.router_correction, config.params.split_kv_up) = (has_correction, is_split);
    Ok(config)
}
