//! GLM-5.3-Flash: delta nets with a decay by channel between layers of sparse latent attention without RoPE, on several
//! balanced residual streams.

use distkv_compute::device::experts::Gating;
use distkv_compute::device::{DeltaShape, IndexShape, Pooler, UpdateRule};

use super::*;
use crate::config::{LatentKind, Sparse};

const RECURRENT: &str = "linear_attention";

pub(super) const GLM5_NEXT: Description = Description {
    family: Family::Glm5Next,
    names: &[("glm5_next_text", "Glm5NextForCausalLM")],
    fields: &[
        moe::DEEPSEEK_FIELDS,
        sparse::FIELDS,
        &[
            "index_kpool_compress",
            "mhc",
            "mla_use_nope",
            "hc_eps",
            "index_kpool_always_select_tail",
            "linear_lower_bound",
            "swiglu_limit",
            "linear_attn_config",
        ],
    ],
    full_attention: &[RECURRENT, "deepseek_sparse_attention", "indexed_attention", "full_attention"],
    defaults: &[
        ("rms_norm_eps", 1e-5),
        ("q_lora_rank", 1536.0),
        ("qk_rope_head_dim", 0.0),
        ("n_shared_experts", 1.0),
        ("first_k_dense_replace", 3.0),
        ("topk_group", 1.0),
        ("norm_topk_prob", 1.0),
        ("routed_scaling_factor", 2.5),
        ("index_n_heads", 32.0),
        ("index_head_dim", 128.0),
        ("index_topk", 2048.0),
        ("index_kpool", 16.0),
        ("index_skip_topk_offset", 2.0),
        ("linear_num_heads", 64.0),
        ("linear_head_dim", 128.0),
        ("linear_conv_kernel_dim", 4.0),
        ("hc_mult", 4.0),
        ("hc_sinkhorn_iters", 20.0),
    ],
    bos: None,
    eos: &[],
    naming: Naming {
        renamed: &[
            (P::DeltaA, "self_attn.f_b_proj.weight"),
            (P::DeltaZ, "self_attn.g_b_proj.weight"),
            (P::DeltaB, "self_attn.b_proj.weight"),
            (P::DeltaNorm, "self_attn.o_norm.weight"),
            (P::DeltaOut, "self_attn.o_proj.weight"),
        ],
        modules: &[("linear_attn", "self_attn")],
        ..deepseek::V3.naming
    },
    gguf_names: &[],
    describe,
    ..deepseek::V3
};

fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    for flag in ["mhc", "mla_use_nope", "index_kpool_compress", "index_kpool_always_select_tail"] {
        reader.require(flag, true)?;
    }
    reader.require("moe_router_dtype", "float32")?;
    reader.fields.required("q_lora_rank", reader.nullable("q_lora_rank", MAX_DIM)?)?;
    let mut config = deepseek::with_listed_mlps(reader)?;
    let model = &mut config.model;
    let index = index(reader, model)?;
    let (delta, least_log_decay) = delta(reader)?;
    let listed = reader.layer_flags("layer_types", |kind| Some(kind == RECURRENT))?;
    let is_recurrent = listed.unwrap_or(reader.all_but_every(4)?);
    if !is_recurrent.contains(&false) {
        return Err(reader.fields.error("layer_types", "a model without attention layers is not supported"));
    }
    for ((mixer, is_recurrent), has_indexer) in
        model.mixers.iter_mut().zip(is_recurrent).zip(sparse::indexing_layers(reader)?)
    {
        match mixer {
            Mixer::Latent(LatentKind { sparse, .. }) if !is_recurrent && has_indexer => {
                *sparse = Some(Sparse { index, is_shared: false })
            }
            _ if is_recurrent => *mixer = Mixer::Recurrent(delta),
            _ => {
                return Err(reader
                    .fields
                    .error("indexer_types", "shared selections are not supported for this model_type"));
            }
        }
    }
    let gating = Gating::Limited(reader.positive("swiglu_limit", 10.0)? as f32);
    model.mixture.iter_mut().for_each(|mixture| mixture.gating = gating);
    model.max_positions = model.max_positions.min(IndexShape::MAX_POSITIONS);
    let extras = &mut model.extras;
    extras.streams = Some(reader.balanced_streams(false)?);
    extras.sigmoid_recurrent_gate = true;
    extras.least_log_decay = least_log_decay;
    extras.bottleneck_eps = model.norm_eps;
    Ok(config)
}

fn index(reader: &Reader<'_>, model: &ModelConfig) -> Result<IndexShape> {
    let index = sparse::pooled_index(reader, ["index_n_heads", "index_head_dim", "index_topk", "index_kpool"])?;
    // A token's key and gates must fit into the space of its latent.
    let most = model.attention.head_dim / 2;
    if index.dim > most || !index.dim.is_multiple_of(16) {
        return Err(reader
            .fields
            .error("index_head_dim", format!("{} is not a multiple of 16 up to {most}", index.dim)));
    }
    Ok(IndexShape { pooler: Pooler::Gated, ..index })
}

/// Also returns the least logarithm of a decay. The fields of `linear_attn_config` override those beside it.
fn delta(reader: &Reader<'_>) -> Result<(DeltaShape, f32)> {
    let inner = reader.fields.object("linear_attn_config")?;
    let count = |name: &str, outer: &str, limit| match inner.as_ref().map_or(Ok(None), |it| it.count(name, limit))? {
        Some(count) => Ok(count),
        None => reader.count(outer, limit),
    };
    let heads = count("num_heads", "linear_num_heads", MAX_HEAD_DIM)?;
    let dim = count("head_dim", "linear_head_dim", DeltaShape::MAX_DIM)?;
    let shape = DeltaShape {
        rule: UpdateRule::DeltaByChannel,
        key_heads: heads,
        value_heads: heads,
        key_dim: dim,
        value_dim: dim,
        taps: count("short_conv_kernel_size", "linear_conv_kernel_dim", DeltaShape::MAX_TAPS)?,
        tiled_heads: false,
    };
    let (fields, name) = match inner.as_ref().filter(|inner| inner.has("gate_lower_bound")) {
        Some(inner) => (inner, "gate_lower_bound"),
        None => (reader.fields, "linear_lower_bound"),
    };
    match fields.number(name)? {
        Some(bound) if bound < 0.0 => Ok((shape, bound as f32)),
        None if !fields.has(name) => Ok((shape, -5.0)),
        _ => Err(fields.error(name, "expected a negative number; a decay without a lower bound is not supported")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hf::parse;

    fn parsed(changes: Value) -> Result<ModelConfig> {
        let mut config = crate::synth::shape("glm5.3-flash").unwrap();
        config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        Ok(parse(&config, None)?.model)
    }

    #[test]
    fn the_delta_nets_are_read_in_both_notations() {
        let nested = json!({"num_heads": 8, "head_dim": 32, "short_conv_kernel_size": 3, "gate_lower_bound": -2.0});
        let nested = parsed(json!({"linear_attn_config": nested, "linear_num_heads": 16})).unwrap();
        let flat = json!({"linear_attn_config": null, "linear_num_heads": 8, "linear_head_dim": 32,
            "linear_conv_kernel_dim": 3, "linear_lower_bound": -2.0});
        assert_eq!(parsed(flat).unwrap(), nested);
        let shape = nested.delta_shape().unwrap();
        assert_eq!((shape.value_heads, shape.key_dim, shape.taps, nested.extras.least_log_decay), (8, 32, 3, -2.0));
        assert_eq!(nested.attention_layers().map(|layer| layer.kv).take(2).collect::<Vec<_>>(), [3, 7]);
    }

    #[test]
    fn unsupported_variants_are_refused_by_field() {
        for (field, value) in [
            ("qk_rope_head_dim", json!(64)),
            ("index_kpool", json!(16)),
            ("index_kpool_always_select_tail", json!(false)),
            ("indexer_types", (0..45).map(|layer| if layer == 7 { "shared" } else { "full" }).collect()),
            ("layer_types", json!(vec![RECURRENT; 45])),
            ("layer_types", json!(vec!["sliding_attention"; 45])),
            ("linear_attn_config", json!({"gate_lower_bound": null, "safe_gate": false})),
            ("hc_mult", json!(9)),
            ("mhc", json!(false)),
        ] {
            let error = parsed(json!({field: value})).unwrap_err().to_string();
            assert!(error.contains(field), "{field}: {error}");
        }
    }
}
