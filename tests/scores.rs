//! Encoders and rerankers behind the HTTP API. `tests/scenarios/scores` compares them with transformers.

mod engine;
mod nodes;
mod routes;

use std::fs;
use std::path::Path;

use distkv_model::synth::write_tokenizer;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use serde_json::{Value, json};

use crate::ingress::cluster::{Node, name};

/// The longest input of [`write_bert`]'s models. A text has one token for each byte, and two special ones.
const POSITIONS: usize = 64;
const HIDDEN: usize = 64;

/// Writes a small BERT with random weights: an embedding model or, with `labels`, a classifier.
fn write_bert(dir: &Path, labels: &[&str]) {
    fs::create_dir_all(dir).unwrap();
    write_tokenizer(dir, 260).unwrap();
    let mut tokenizer: Value = serde_json::from_slice(&fs::read(dir.join("tokenizer.json")).unwrap()).unwrap();
    tokenizer["post_processor"] = json!({"type": "BertProcessing", "cls": ["<|bos|>", 256], "sep": ["<|eos|>", 257]});
    let mut config = json!({
        "architectures": ["BertModel"], "model_type": "bert", "hidden_size": HIDDEN, "intermediate_size": HIDDEN,
        "num_hidden_layers": 1, "num_attention_heads": 2, "vocab_size": 260, "max_position_embeddings": POSITIONS,
        "type_vocab_size": 2, "hidden_act": "gelu", "layer_norm_eps": 1e-12,
    });
    let tables = [("word", 260), ("position", POSITIONS), ("token_type", 2)];
    let mut shapes =
        Vec::from(tables.map(|(name, rows)| (format!("bert.embeddings.{name}_embeddings.weight"), vec![rows, HIDDEN])));
    let mut add = |name: &str, shape: &[usize]| {
        shapes.extend([(format!("{name}.weight"), shape.to_vec()), (format!("{name}.bias"), vec![shape[0]])]);
    };
    for name in [
        "attention.self.query",
        "attention.self.key",
        "attention.self.value",
        "attention.output.dense",
        "intermediate.dense",
        "output.dense",
    ] {
        add(&format!("bert.encoder.layer.0.{name}"), &[HIDDEN, HIDDEN]);
    }
    for name in ["embeddings", "encoder.layer.0.attention.output", "encoder.layer.0.output"] {
        add(&format!("bert.{name}.LayerNorm"), &[HIDDEN]);
    }
    if !labels.is_empty() {
        add("bert.pooler.dense", &[HIDDEN, HIDDEN]);
        add("classifier", &[labels.len(), HIDDEN]);
        config["architectures"] = json!(["BertForSequenceClassification"]);
        config["id2label"] = labels.iter().enumerate().map(|(id, label)| (id.to_string(), *label)).collect();
    }
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let random = |(name, shape): &(String, Vec<usize>)| {
        let mean = f32::from(name.ends_with("LayerNorm.weight"));
        Vec::from_iter((0..shape.iter().product()).map(|_: usize| mean + rng.random_range(-0.25..0.25f32)))
    };
    let values = Vec::from_iter(shapes.iter().map(random));
    let tensors = shapes.into_iter().zip(&values).map(|((name, shape), values)| {
        (name, TensorView::new(Dtype::F32, shape, bytemuck::cast_slice(values)).unwrap())
    });
    fs::write(dir.join("model.safetensors"), safetensors::serialize(tensors, None).unwrap()).unwrap();
    fs::write(dir.join("tokenizer.json"), tokenizer.to_string()).unwrap();
    fs::write(dir.join("config.json"), config.to_string()).unwrap();
}

/// A node with one of [`write_bert`]'s models.
fn serve_bert(labels: &[&str], options: &[&str]) -> (Node, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    write_bert(folder.path(), labels);
    let model = ["--model", folder.path().to_str().unwrap(), "--math", "exact"];
    (Node::serve(&name(), None, &[&model, options].concat()), folder)
}

#[track_caller]
fn post(node: &Node, route: &str, body: Value) -> Value {
    let (status, response) = node.post_to(route, &body);
    assert_eq!(status, 200, "{route} {body}: {response}");
    response
}

/// The numbers in this `field` of all entries of `list`, in order.
fn numbers(list: &Value, field: &str) -> Vec<f64> {
    let values = list.as_array().unwrap().iter().map(|entry| &entry[field]);
    let values = values.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    values.map(|value| value.as_f64().unwrap()).collect()
}

#[track_caller]
fn assert_close(found: &[f64], expected: &[f64]) {
    let is_close = found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-4);
    assert!(is_close, "{found:?} instead of {expected:?}");
}

#[track_caller]
fn assert_refused(node: &Node, route: &str, body: Value, expected: &str) {
    let (status, response) = node.post_to(route, &body);
    let message = response["error"]["message"].as_str().unwrap_or_default();
    assert!(status == 400 && message.contains(expected), "{route} {body}: {status} {response}");
}
