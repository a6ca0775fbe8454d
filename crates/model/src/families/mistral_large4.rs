//! Mistral Large 4: sparse latent attention with learned factors on its RoPE frequencies and on its queries. Some layers have
//! no RoPE, and those may share their latents.

use distkv_compute::device::LatentShape;

use super::*;
use crate::config::LatentKind;

pub(super) const MISTRAL_LARGE4: Description = Description {
    family: Family::MistralLarge4,
    names: &[("mistral_large4_text", "MistralLarge4ForCausalLM")],
    fields: &[
        moe::DEEPSEEK_FIELDS,
        sparse::FIELDS,
        &["kv_source_layers", "no_rope_layers", "no_rope_layer_interval", "final_logit_softcapping"],
    ],
    defaults: &[
        ("rms_norm_eps", 1e-5),
        ("n_shared_experts", 1.0),
        ("rope_interleave", 1.0),
        ("first_k_dense_replace", 1.0),
        ("topk_group", 1.0),
        ("norm_topk_prob", 1.0),
        ("index_n_heads", 32.0),
        ("index_head_dim", 128.0),
        ("index_topk", 2048.0),
        ("index_skip_topk_offset", 2.0),
        ("no_rope_layer_interval", 4.0),
    ],
    full_attention: &["indexed_attention", "deepseek_sparse_attention"],
    describe,
    ..BASE
};

fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    for flag in ["rope_interleave", "indexer_rope_interleave", "norm_topk_prob"] {
        reader.require(flag, true)?;
    }
    reader.require("q_lora_rank", Value::Null)?;
    // Without them, transformers assumes the YaRN of the published model.
    reader.fields.required("rope_parameters", reader.rope_fields()?)?;
    let config = deepseek::latent(reader, reader.with_groups(reader.deepseek_experts()?, true)?)?;
    let mut config =
        sparse::with_indexers(reader, deepseek::list_mlps(reader, config)?, true, &sparse::indexing_layers(reader)?)?;
    let listed = reader.layer_flags("no_rope_layers", |flag| flag.as_u64().map(|flag| flag != 0))?;
    let has_rope = listed.unwrap_or(reader.all_but_every(reader.count("no_rope_layer_interval", MAX_LAYERS)?)?);
    let model = &mut config.model;
    for (mixer, has_rope) in model.mixers.iter_mut().zip(&has_rope) {
        if let (Mixer::Latent(LatentKind { shape, .. }), false) = (mixer, has_rope) {
            *shape = LatentShape { nope_dim: shape.qk_dim(), rope_dim: 0, padding: shape.rope_dim, ..*shape };
        }
    }
    model.extras.latent_sources = latent_sources(reader, &has_rope)?;
    model.extras.logit_cap = Some(reader.positive("final_logit_softcapping", 30.0)? as f32);
    model.extras.bottleneck_eps = model.norm_eps;
    config.params.learned_positions = true;
    Ok(config)
}

fn latent_sources(reader: &Reader<'_>, has_rope: &[bool]) -> Result<Vec<usize>> {
    const FIELD: &str = "kv_source_layers";
    let sources = reader.fields.layers(FIELD)?;
    if !sources.is_empty() && sources.len() != has_rope.len() {
        return Err(reader
            .fields
            .error(FIELD, format!("the list has {} entries for {} layers", sources.len(), has_rope.len())));
    }
    for (layer, &source) in sources.iter().enumerate().filter(|(layer, source)| layer != *source) {
        let problem = if source > layer || sources[source] != source {
            "which is not an earlier layer with its own"
        } else if has_rope[layer] || has_rope[source] {
            "but sharing is supported only between layers without RoPE"
        } else {
            continue;
        };
        return Err(reader.fields.error(FIELD, format!("layer {layer} uses the latents of layer {source}, {problem}")));
    }
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use distkv_kv::rblock::KvDtype;

    use super::*;
    use crate::hf::parse;
    use crate::share::max_stages;

    fn parsed(changes: Value) -> Result<ModelConfig> {
        let mut config = crate::synth::shape("mistral-large-4").unwrap();
        config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        Ok(parse(&config, None)?.model)
    }

    #[test]
    fn layers_that_share_latents_take_no_memory_and_stay_in_one_stage() {
        let model = parsed(json!({})).unwrap();
        assert_eq!(model.kv_shape(16, KvDtype::Bf16).token_bytes(), 63 * 576 * 2);
        let groups = model.layer_groups();
        assert_eq!([35, 39, 40, 70, 71].map(|layer| groups.kv(layer).index), [35, 35, 39, 62, 35]);
        // The indexers of layers 0 to 35.
        assert_eq!(max_stages(&model), 26);
    }

    #[test]
    fn unsupported_variants_are_refused_by_field() {
        let sources = |layer: usize, source: usize| (0..72).map(|it| if it == layer { source } else { it }).collect();
        for (field, value) in [
            ("kv_source_layers", sources(3, 7)),
            ("kv_source_layers", sources(2, 1)),
            ("kv_source_layers", sources(7, 1)),
            ("kv_source_layers", json!([0])),
            ("no_rope_layers", json!([1, 0])),
            ("q_lora_rank", json!(1024)),
            ("rope_parameters", Value::Null),
        ] {
            let error = parsed(json!({field: value})).unwrap_err().to_string();
            assert!(error.contains(field), "{field}: {error}");
        }
        let error = parsed(json!({"kv_source_layers": [-1]})).unwrap_err().to_string();
        assert!(error.contains("a list of layer numbers"), "{error}");
    }
}
