//! DeepSeek V4: compressed attention and experts in every layer, on several balanced residual streams.

use distkv_compute::device::experts::Gating;
use distkv_compute::device::{AttentionShape, IndexShape, MAX_COMPRESSED_DIM, Pooler, Rope};

use super::rope::Rotary;
use super::*;
use crate::config::{Compressed, History, Mixture};
use crate::rope::resolve;
use distkv_support::json::show;

/// The entries of `layer_types`, and the values of `compress_ratios` that stand for them.
const KINDS: [(&str, u64); 3] =
    [("sliding_attention", 0), ("compressed_sparse_attention", 4), ("heavily_compressed_attention", 128)];
const MAX_WINDOW: usize = 4096;
const MAX_RATIO: usize = 4096;

pub(super) const DEEPSEEK_V4: Description = Description {
    family: Family::DeepseekV4,
    names: &[("deepseek_v4", "DeepseekV4ForCausalLM")],
    fields: &[
        moe::DEEPSEEK_FIELDS,
        &[
            "compress_rate_csa",
            "compress_rate_hca",
            "compress_rates",
            "compress_ratios",
            "hc_eps",
            "swiglu_limit",
            "compress_rope_theta",
            "qk_rope_head_dim",
            "expert_dtype",
            "vision_rope_theta",
        ],
    ],
    defaults: &[
        // No layer has a dense MLP.
        ("intermediate_size", 2048.0),
        ("num_key_value_heads", 1.0),
        ("head_dim", 512.0),
        ("q_lora_rank", 1024.0),
        ("o_groups", 8.0),
        ("o_lora_rank", 1024.0),
        ("sliding_window", 128.0),
        ("index_n_heads", 64.0),
        ("index_head_dim", 128.0),
        ("index_topk", 512.0),
        ("n_shared_experts", 1.0),
        ("num_hash_layers", 3.0),
        ("norm_topk_prob", 1.0),
        ("routed_scaling_factor", 1.5),
        ("hc_mult", 4.0),
        ("hc_sinkhorn_iters", 20.0),
    ],
    bos: Some(0),
    eos: &[1],
    naming: Naming {
        renamed: &[
            (P::AttentionNorm, "attn_norm.weight"),
            (P::MlpNorm, "ffn_norm.weight"),
            (P::QDown, "attn.wq_a.weight"),
            (P::QDownNorm, "attn.q_norm.weight"),
            (P::Q, "attn.wq_b.weight"),
            (P::KvDown, "attn.wkv.weight"),
            (P::KvDownNorm, "attn.kv_norm.weight"),
            (P::Sinks, "attn.attn_sink"),
            (P::O, "attn.wo_b.weight"),
            (P::IndexK, "attn.indexer.compressor.wkv.weight"),
            (P::IndexGateBias, "attn.indexer.compressor.ape"),
            (P::IndexNorm, "attn.indexer.compressor.norm.weight"),
            (P::RouterCorrection, "mlp.gate.bias"),
            (P::Gate, "mlp.w1.weight"),
            (P::Down, "mlp.w2.weight"),
            (P::Up, "mlp.w3.weight"),
        ],
        experts: ExpertTensors::Separate("mlp.experts", ["w1", "w3", "w2"]),
        modules: &[("self_attn", "attn"), ("mlp", "ffn")],
        ..Naming::LLAMA
    },
    head: Some(HeadNaming {
        blocks: Some("mtp"),
        params: &[
            "mtp.0.enorm",
            "mtp.0.hnorm",
            "mtp.0.e_proj",
            "mtp.0.norm",
            "mtp.0.h_proj",
            "mtp.0.hc_head_fn",
            "mtp.0.hc_head_base",
            "mtp.0.hc_head_scale",
        ],
    }),
    describe,
    ..BASE
};

fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    reader.require("attention_bias", false)?;
    reader.require("num_key_value_heads", 1)?;
    let heads = reader.heads()?;
    check_dim(reader, "head_dim", heads.head_dim, 16, MAX_COMPRESSED_DIM)?;
    let [of_windows, of_entries] = ropes(reader, heads.head_dim)?;
    let outputs = reader.count("o_groups", MAX_HEAD_DIM)?;
    if !heads.heads.is_multiple_of(outputs) {
        return Err(reader.fields.error("o_groups", format!("{outputs} does not divide the {} heads", heads.heads)));
    }
    let layer = Compressed {
        query_rank: reader.count("q_lora_rank", MAX_DIM)?,
        output_groups: outputs,
        output_rank: reader.count("o_lora_rank", MAX_HEAD_DIM)?,
        window: reader.count("sliding_window", MAX_WINDOW)?,
        history: History::Nothing,
    };
    let histories = histories(reader, of_entries.dims, heads.head_dim)?;
    let mut config = reader.decoder(AttentionShape { latent: Some(heads.head_dim), ..heads }, of_entries)?;
    let model = &mut config.model;
    model.mixers = histories.into_iter().map(|history| Mixer::Compressed(Compressed { history, ..layer })).collect();
    model.rope.interleaved = true;
    model.extras.local_rope = Some(resolve_interleaved(&of_windows));
    model.extras.streams = Some(reader.balanced_streams(true)?);
    model.max_positions = model.max_positions.min(IndexShape::MAX_POSITIONS);
    model.mixture = Some(experts(reader)?);
    config.params.router_correction = true;
    config.params.sinks = true;
    Ok(config)
}

fn check_dim(reader: &Reader<'_>, name: &str, dim: usize, least: usize, most: usize) -> Result<()> {
    match dim.is_multiple_of(16) && (least..=most).contains(&dim) {
        true => Ok(()),
        false => Err(reader.fields.error(name, format!("{dim} is not a multiple of 16 from {least} to {most}"))),
    }
}

fn resolve_interleaved(Rotary { theta, dims, scaling }: &Rotary) -> Rope {
    resolve(*theta, *dims, scaling, true)
}

/// The RoPE of the layers that have only a window, and the RoPE of the others.
fn ropes(reader: &Reader<'_>, head_dim: usize) -> Result<[Rotary; 2]> {
    let fields = reader.fields;
    let given = reader.rope_fields()?;
    let dims = match fields.number("partial_rotary_factor")? {
        Some(fraction) => (fraction * head_dim as f64) as usize,
        None => fields.count("qk_rope_head_dim", head_dim)?.unwrap_or(head_dim / 8),
    };
    if !(2..=head_dim).contains(&dims) || !dims.is_multiple_of(2) {
        return Err(fields.error("qk_rope_head_dim", format!("{dims} is not an even number from 2 to {head_dim}")));
    }
    let nested = |name| given.as_ref().map_or(Ok(None), |given| given.object(name));
    let rotary = |name, theta_field, default, flat: Option<&_>| {
        let own = nested(name)?;
        let theta = own.as_ref().map_or(Ok(None), |own| own.positive("rope_theta"))?;
        let theta = theta.map_or_else(|| reader.positive(theta_field, default), Ok)?;
        if theta <= 1.0 {
            return Err(fields.error(theta_field, format!("expected a number above 1, found {theta}")));
        }
        let mut scaling =
            own.as_ref().or(flat).map_or(Ok(RopeScaling::Default), |it| super::rope::hf::scaling(reader, it))?;
        match &mut scaling {
            RopeScaling::LongRope { .. } => return Err(fields.error("rope_scaling", "longrope is not supported here")),
            // The published form has no attention factor unless it gives one.
            RopeScaling::Yarn { attention_factor, .. } if own.is_none() => {
                *attention_factor = flat.map_or(Ok(None), |it| it.positive("attention_factor"))?.unwrap_or(1.0);
            }
            _ => {}
        }
        Ok(Rotary { theta, dims, scaling })
    };
    Ok([rotary("main", "rope_theta", 1e4, None)?, rotary("compress", "compress_rope_theta", 1.6e5, given.as_ref())?])
}

/// For each layer. `compress_ratios` may have further entries, for prediction heads.
fn histories(reader: &Reader<'_>, rotated: usize, head_dim: usize) -> Result<Vec<History>> {
    let fields = reader.fields;
    let layers = reader.layers()?;
    let rate = |kind: usize, flat: &str| {
        let nested =
            fields.object("compress_rates")?.map_or(Ok(None), |rates| rates.count(KINDS[kind].0, MAX_RATIO))?;
        Ok::<_, distkv_error::model::ModelError>(
            fields.count(flat, MAX_RATIO)?.or(nested).unwrap_or(KINDS[kind].1 as usize),
        )
    };
    let index = IndexShape {
        heads: reader.count("index_n_heads", IndexShape::MAX_HEADS)?,
        dim: reader.count("index_head_dim", IndexShape::MAX_DIM)?,
        top_k: reader.count("index_topk", IndexShape::MAX_TOP_K)?,
        pooling: rate(1, "compress_rate_csa")?,
        pooler: Pooler::Compressor,
        interleaved: true,
    };
    check_dim(reader, "index_head_dim", index.dim, rotated, head_dim)?;
    if index.pooling != 4 {
        return Err(fields.error("compress_rates", format!("{} must have the rate 4", KINDS[1].0)));
    }
    let choices = [History::Nothing, History::Selected(index), History::All { ratio: rate(2, "compress_rate_hca")? }];
    let name = if fields.raw("layer_types").is_some() { "layer_types" } else { "compress_ratios" };
    let histories: Vec<_> = match fields.raw(name) {
        None => (0..layers).map(|layer| choices[if layer > 2 && layer % 2 == 1 { 1 } else { 2 }]).collect(),
        Some(Value::Array(list)) if list.len() >= layers => {
            let kind = |entry: &Value| KINDS.iter().position(|(kind, ratio)| entry == kind || entry == ratio);
            let unknown = |entry| fields.error(name, format!("{} is not supported", show(entry)));
            let history = |entry| kind(entry).map(|kind| choices[kind]).ok_or_else(|| unknown(entry));
            list[..layers].iter().map(history).collect::<Result<_>>()?
        }
        Some(_) => return Err(fields.error(name, format!("expected a list with an entry for each of {layers} layers"))),
    };
    match histories.contains(&choices[1]) {
        true => Ok(histories),
        false => Err(fields.error(name, format!("a model without {} is not supported", KINDS[1].0))),
    }
}

fn experts(reader: &Reader<'_>) -> Result<Mixture> {
    reader.require("scoring_func", "sqrtsoftplus")?;
    reader.require("topk_method", "noaux_tc")?;
    reader.require("norm_topk_prob", true)?;
    reader.require("n_shared_experts", 1)?;
    reader.require("first_k_dense_replace", 0)?;
    let mut mixture = reader.deepseek_experts()?;
    mixture.routing.scoring = Scoring::SqrtSoftplus;
    mixture.gating = Gating::Limited(reader.positive("swiglu_limit", 10.0)? as f32);
    let is_hashed = |kind: &Value| ["moe", "hash_moe"].iter().position(|name| kind == name).map(|index| index == 1);
    mixture.hashed_layers = match reader.layer_flags("mlp_layer_types", is_hashed)? {
        None => reader.count_or_zero("num_hash_layers", MAX_LAYERS)?.min(reader.layers()?),
        Some(types) if types.is_sorted_by(|earlier, later| earlier >= later) => types.partition_point(|it| *it),
        Some(_) => return Err(reader.fields.error("mlp_layer_types", "hash_moe after moe is not supported")),
    };
    Ok(mixture)
}

#[cfg(test)]
mod tests {
    use distkv_kv::groups::LocalGroups;
    use distkv_kv::rblock::KvDtype;

    use super::*;

    fn parsed(changes: Value) -> Result<ModelConfig> {
        let mut config = crate::synth::shape("deepseek-v4-flash").unwrap();
        config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        Ok(crate::hf::parse(&config, None)?.model)
    }

    #[test]
    fn the_published_notation_means_the_same_as_what_transformers_saves() {
        let kinds = (0..43).map(|layer| KINDS[if layer < 2 { 0 } else { 1 + layer % 2 }].0);
        let rope = json!({"rope_type": "default", "rope_theta": 10000.0, "partial_rotary_factor": 0.125});
        let yarn = json!({"rope_type": "yarn", "rope_theta": 160000.0, "partial_rotary_factor": 0.125, "factor": 16,
            "original_max_position_embeddings": 65536, "attention_factor": 1.0});
        let saved = json!({
            "compress_ratios": null, "layer_types": Vec::from_iter(kinds), "rope_scaling": null,
            "rope_parameters": {"main": rope, "compress": yarn}, "qk_rope_head_dim": null, "partial_rotary_factor": 0.125,
            "compress_rates": {KINDS[1].0: 4, KINDS[2].0: 128}, "num_hash_layers": null,
            "mlp_layer_types": Vec::from_iter((0..43).map(|layer| if layer < 3 { "hash_moe" } else { "moe" })),
        });
        assert_eq!(parsed(saved).unwrap(), parsed(json!({})).unwrap());
    }

    #[test]
    fn a_token_takes_six_latents_and_a_prediction_head_a_seventh() {
        let model = parsed(json!({})).unwrap();
        let shape = model.kv_shape(16, KvDtype::Bf16);
        assert_eq!(shape.token_bytes(), 6 * 1024);
        assert_eq!(model.layer_groups().local(&shape), LocalGroups::StateAndIndex { blocks: 122, span: 3 });
        assert_eq!(model.with_head().unwrap().kv_shape(16, KvDtype::Bf16).token_bytes(), 7 * 1024);
    }

    #[test]
    fn a_block_holds_the_index_keys_and_local_entries_of_the_published_models() {
        for name in ["deepseek-v4-flash", "deepseek-v4-pro"] {
            let model = crate::hf::parse(&crate::synth::shape(name).unwrap(), None).unwrap().model;
            let keys = model.layer_groups().index_keys().unwrap();
            for block_tokens in [8, 16, 64, 256] {
                for shape in [KvDtype::Fp8, KvDtype::Bf16].map(|dtype| model.kv_shape(block_tokens, dtype)) {
                    assert!(keys.fit(&shape) && keys.layers <= keys.block_tiles(&shape), "{name}: {shape:?}");
                }
            }
        }
    }

    #[test]
    fn unsupported_variants_are_refused_by_field() {
        for (field, value) in [
            ("compress_ratios", json!(vec![128; 43])),
            ("compress_ratios", json!(vec![2; 43])),
            ("compress_ratios", json!([4])),
            ("compress_rates", json!({KINDS[1].0: 8})),
            ("mlp_layer_types", (0..43).map(|layer| if layer == 1 { "hash_moe" } else { "moe" }).collect()),
            ("num_key_value_heads", json!(2)),
            ("head_dim", json!(1024)),
            ("index_head_dim", json!(32)),
            ("qk_rope_head_dim", json!(63)),
            ("o_groups", json!(5)),
            ("scoring_func", json!("sigmoid")),
            ("compress_rope_theta", json!(1)),
        ] {
            let error = parsed(json!({field: value})).unwrap_err().to_string();
            assert!(error.contains(field), "{field}: {error}");
        }
    }
}
