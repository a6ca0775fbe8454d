//! Converts each family's Hugging Face checkpoint to GGUF by the rules of llama.cpp's converter, and checks that both
//! load as the same model.

use std::path::Path;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::DType;
use serde_json::Value;

use super::names::Locator;
use super::testing::{Field, write};
use crate::config::{Family, ModelConfig};
use crate::load::{self, ModelFiles};
use crate::naming::GgufNaming as Naming;
use crate::params::Location;
use crate::rope::RopeScaling;
use crate::synth::synth_to;
use crate::weights::{LayerParam as P, Param};

/// Permutes each head's rows from the half-split RoPE layout to the interleaved one, as the converter does.
pub(super) fn interleave_rows(values: &[f32], cols: usize, head_dim: usize) -> Vec<f32> {
    let row = |i: usize| {
        let head = i / head_dim;
        let i = i % head_dim;
        head * head_dim + i / 2 + i % 2 * head_dim / 2
    };
    (0..values.len() / cols).flat_map(|i| values[row(i) * cols..][..cols].to_vec()).collect()
}

fn values(files: &ModelFiles, param: Param) -> Vec<f32> {
    match files.weights.repacked(param) {
        Some((dtype, bytes)) => {
            let tensor = files.weights.get(param).unwrap();
            dequantize(&distkv_compute::device::tensor::RawTensor { dtype, bytes: &bytes, scales: None, ..tensor })
        }
        None => dequantize(&files.weights.get(param).unwrap()),
    }
}

/// Returns true if the converter permutes this family's Q and K.
fn permutes_qk(family: Family) -> bool {
    matches!(family, Family::Llama | Family::Ministral3 | Family::Mixtral | Family::Granite)
}

/// Returns the values that the converter writes for a parameter.
fn converted(files: &ModelFiles, param: Param, cols: usize) -> Vec<f32> {
    let config = &files.config;
    let mut values = values(files, param);
    if permutes_qk(config.family) && matches!(param, Param::Layer(_, P::Q | P::K)) {
        values = interleave_rows(&values, cols, config.attention.head_dim);
    }
    let is_norm = matches!(
        param,
        Param::FinalNorm
            | Param::Layer(
                _,
                P::AttentionNorm | P::MlpNorm | P::QNorm | P::KNorm | P::AttentionPostNorm | P::MlpPostNorm
            )
    );
    if is_norm {
        values.iter_mut().for_each(|value| *value += config.extras.norm_offset);
    }
    values
}

fn metadata(config: &ModelConfig, json: &Value) -> Vec<(String, Field<'static>)> {
    let arch = match config.family {
        Family::Llama | Family::Mixtral => "llama",
        Family::Ministral3 => "mistral3",
        Family::Qwen3Moe => "qwen3moe",
        Family::Phi3 => "phi3",
        Family::Gemma3 => "gemma3",
        Family::Gemma4 => "gemma4",
        Family::Granite => "granite",
        Family::GptOss => "gpt-oss",
        Family::Glm4 => "glm4",
        Family::Glm4Moe => "glm4moe",
        other => panic!("no GGUF conversion for {other:?}"),
    };
    let mut fields = vec![("general.architecture".to_owned(), Field::Str(arch))];
    let mut put = |name: &str, value| fields.push((format!("{arch}.{name}"), value));
    let count = |n: usize| Field::U32(n as u32);
    let number = |value: &Value| Field::F32(value.as_f64().unwrap() as f32);
    let mtp_layers = usize::from(config.family == Family::Glm4Moe);
    put("block_count", count(config.layers + mtp_layers));
    put("context_length", Field::U32(json["max_position_embeddings"].as_u64().unwrap() as u32));
    put("embedding_length", count(config.hidden));
    put("attention.head_count", count(config.attention.heads));
    match config.extras.full_heads {
        None => {
            put("feed_forward_length", count(config.ffn));
            put("attention.head_count_kv", count(config.attention.kv_heads));
            put("attention.key_length", count(config.attention.head_dim));
        }
        Some(_) => gemma4(config).into_iter().for_each(|(name, value)| put(name, value)),
    }
    put("rope.dimension_count", count(2 * config.rope.inv_freq.len()));
    put("attention.layer_norm_rms_epsilon", number(&json["rms_norm_eps"]));
    let rope = if json["rope_parameters"].is_object() { &json["rope_parameters"] } else { json };
    put("rope.freq_base", rope["rope_theta"].as_f64().map_or(Field::F32(1e6), |theta| Field::F32(theta as f32)));
    if let Some(window) = config.windows.iter().flatten().next() {
        put("attention.sliding_window", Field::U32(*window));
    }
    if let Some(mixture) = &config.mixture {
        put("expert_count", count(mixture.experts));
        put("expert_used_count", count(mixture.routing.chosen));
        put("expert_feed_forward_length", count(mixture.ffn));
    }
    match config.family {
        Family::Granite => {
            for (name, field) in [
                ("embedding_scale", "embedding_multiplier"),
                ("residual_scale", "residual_multiplier"),
                ("attention.scale", "attention_multiplier"),
                ("logit_scale", "logits_scaling"),
            ] {
                put(name, number(&json[field]));
            }
        }
        Family::Gemma3 => {
            put("rope.scaling.type", Field::Str("linear"));
            put("rope.scaling.factor", number(&json["rope_scaling"]["factor"]));
            put("rope.freq_base_swa", number(&json["rope_local_base_freq"]));
            put(
                "attention.sliding_window_pattern",
                Field::U32(json["sliding_window_pattern"].as_u64().unwrap() as u32),
            );
        }
        Family::GptOss | Family::Ministral3 => {
            put("rope.scaling.type", Field::Str("yarn"));
            put("rope.scaling.factor", number(&rope["factor"]));
            let original = rope["original_max_position_embeddings"].as_u64().unwrap() as u32;
            put("rope.scaling.original_context_length", Field::U32(original));
            if config.family == Family::Ministral3 {
                put("rope.scaling.yarn_log_multiplier", number(&rope["mscale_all_dim"]));
                put("attention.temperature_scale", number(&rope["llama_4_scaling_beta"]));
            }
        }
        Family::Glm4Moe => {
            put("nextn_predict_layers", count(mtp_layers));
            put("expert_gating_func", Field::U32(2));
            put("expert_weights_norm", Field::Bool(true));
            put("expert_group_count", count(1));
            put("expert_group_used_count", count(1));
            put("expert_weights_scale", number(&json["routed_scaling_factor"]));
            put("expert_shared_count", Field::U32(json["n_shared_experts"].as_u64().unwrap() as u32));
            put("leading_dense_block_count", Field::U32(json["first_k_dense_replace"].as_u64().unwrap() as u32));
        }
        Family::Phi3 if json["rope_scaling"].is_object() => {
            let original = json["original_max_position_embeddings"].as_u64().unwrap() as u32;
            put("rope.scaling.original_context_length", Field::U32(original));
        }
        _ => {}
    }
    fields
}

/// Gemma 4's per-layer and family-specific metadata.
fn gemma4(config: &ModelConfig) -> Vec<(&'static str, Field<'static>)> {
    let count = |n: usize| Field::U32(n as u32);
    let by_layer =
        |of: &dyn Fn(usize) -> usize| Field::I32s((0..config.layers).map(|layer| of(layer) as i32).collect());
    let slides = (0..config.layers).map(|layer| config.window(layer).is_some());
    let mut fields = vec![
        ("feed_forward_length", by_layer(&|layer| config.dense_ffn(layer))),
        ("attention.head_count_kv", by_layer(&|layer| config.layer_attention(layer).heads.kv_heads)),
        ("attention.key_length", count(config.extras.full_heads.unwrap().head_dim)),
        ("attention.key_length_swa", count(config.attention.head_dim)),
        ("attention.sliding_window_pattern", Field::Bools(slides.collect())),
        ("attention.shared_kv_layers", count(config.extras.shared_kv)),
        ("embedding_length_per_layer_input", count(config.extras.token_inputs.map_or(0, |inputs| inputs.width))),
    ];
    fields.extend(config.extras.logit_cap.map(|cap| ("final_logit_softcapping", Field::F32(cap))));
    fields
}

fn convert(files: &ModelFiles, json: &Value) -> Vec<u8> {
    let config = &files.config;
    let (naming, fused): (_, &[&str]) = match config.family {
        Family::Phi3 => (Naming::FUSED_GATE_UP, &["attn_qkv.weight", "ffn_up.weight"]),
        Family::Glm4 => (Naming::FUSED_GATE_UP, &["ffn_up.weight"]),
        Family::Gemma4 => (Naming::LLAMA, &["ffn_gate_up_exps.weight"]),
        Family::GptOss | Family::Glm4Moe => (Naming::POST_ATTENTION_NORM, &[]),
        _ => (Naming::LLAMA, &[]),
    };
    let has_tensor = &|name: &str| fused.iter().any(|fused| name.ends_with(fused));
    let locator = Locator { naming, config, params: &files.params, has_tensor };
    // Fused parameters are concatenated by rows.
    let mut tensors: Vec<(String, Vec<u64>, Vec<f32>)> = Vec::new();
    for (param, (rows, cols)) in files.params.all(config) {
        let Location { tensor: name, first, rows: all } = locator.locate(param, rows);
        let values = converted(files, param, cols);
        match tensors.iter_mut().find(|tensor| tensor.0 == name) {
            Some(tensor) => tensor.2[first * cols..][..values.len()].copy_from_slice(&values),
            None => {
                let dims = if all == 1 { vec![cols as u64] } else { vec![cols as u64, all as u64] };
                let mut whole = vec![0.0; all * cols];
                whole[first * cols..][..values.len()].copy_from_slice(&values);
                tensors.push((name, dims, whole));
            }
        }
    }
    if let RopeScaling::LongRope { long, short, .. } = &files.scaling {
        for (name, factors) in [("rope_factors_long.weight", long), ("rope_factors_short.weight", short)] {
            tensors.push((name.to_owned(), vec![factors.len() as u64], factors.clone()));
        }
    }
    if let RopeScaling::Proportional { fraction: part, .. } = &files.scaling {
        let pairs = config.rope.inv_freq.len();
        let factor = |i: usize| if (i as f64) < part * pairs as f64 { 1.0 } else { 1e30 };
        tensors.push(("rope_freqs.weight".to_owned(), vec![pairs as u64], (0..pairs).map(factor).collect()));
    }
    let fields = metadata(config, json);
    let fields: Vec<_> = fields.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    let bytes = |values: &[f32]| values.iter().flat_map(|x| x.to_le_bytes()).collect();
    let tensors: Vec<_> =
        tensors.iter().map(|(name, dims, values)| (name.as_str(), dims.clone(), 0, bytes(values))).collect();
    write(&fields, &tensors)
}

#[test]
fn converted_gguf_matches_its_hf_checkpoint() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/models");
    for name in [
        "mistral-no-window",
        "ministral3",
        "mixtral",
        "qwen3-moe",
        "phi4",
        "phi3-window-part",
        "phi4-mini",
        "gemma3",
        "gemma4",
        "gemma4-e",
        "gemma4-moe",
        "granite",
        "gpt-oss",
        "glm4",
        "glm4-moe",
    ] {
        let golden: Value =
            serde_json::from_slice(&std::fs::read(folder.join(format!("{name}.json"))).unwrap()).unwrap();
        let mut json = golden["config"].clone();
        if name == "mistral-no-window" {
            json["model_type"] = "llama".into();
            json["architectures"] = Value::Null;
        }
        if name == "gemma3" {
            // GGUF has no key for this value and assumes the head size.
            json["query_pre_attn_scalar"] = json["head_dim"].clone();
        }
        if ["gemma4", "gemma4-moe"].contains(&name) {
            // GGUF has no key for this either, and assumes it for all but the E models.
            json["use_bidirectional_attention"] = "vision".into();
        }
        let dir = tempfile::tempdir().unwrap();
        synth_to(dir.path(), &json, 1, DType::F32).unwrap();
        let files = load::open(dir.path()).unwrap();
        let path = dir.path().join("model.gguf");
        std::fs::write(&path, convert(&files, &json)).unwrap();
        let gguf = load::open(&path).unwrap();
        // The configurations are equal, except for what the converter folds into the weights.
        let mut want = files.config.clone();
        want.rope.interleaved |= permutes_qk(want.family);
        want.extras.norm_offset = 0.0;
        want.eos = gguf.config.eos.clone();
        want.bos = gguf.config.bos;
        // GGUF stores floats as f32.
        assert!((gguf.config.norm_eps / want.norm_eps - 1.0).abs() < 1e-6);
        want.norm_eps = gguf.config.norm_eps;
        assert_eq!(gguf.config, want, "{name}");
        for (param, (_, cols)) in files.params.all(&files.config) {
            assert_eq!(values(&gguf, param), converted(&files, param, cols), "{name}: {param:?}");
        }
    }
}
