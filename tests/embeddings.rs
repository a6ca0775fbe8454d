//! `/v1/embeddings` against sentence-transformers, with the files that it saves.

use std::fs;
use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_model::synth;
use safetensors::SafeTensors;
use serde_json::{Value, json};

use crate::common::server::Server;
use crate::ingress::cluster::{Node, name};

pub fn golden() -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/embeddings.json");
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

pub fn write_model(folder: &Path, case: &Value) {
    let config = &case["files"]["config.json"];
    synth::synth_to(folder, config, case["seed"].as_u64().unwrap(), DType::F32).unwrap();
    synth::write_tokenizer(folder, config["vocab_size"].as_u64().unwrap() as usize).unwrap();
    // A saved decoder has no LM head and no `model.` prefix.
    let path = folder.join("model.safetensors");
    let bytes = fs::read(folder.join("model.safetensors")).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap();
    let decoder = tensors.iter().filter_map(|(name, view)| Some((name.strip_prefix("model.")?, view)));
    fs::write(path, safetensors::serialize(decoder, None).unwrap()).unwrap();
    fs::create_dir(folder.join("1_Pooling")).unwrap();
    for (name, content) in case["files"].as_object().unwrap() {
        fs::write(folder.join(name), content.as_str().map_or_else(|| content.to_string(), str::to_owned)).unwrap();
    }
}

/// Serves the model of `case` with `command`. The relative error of each vector must be below `tolerance`.
pub fn compare(mut command: Command, case: &str, tolerance: f32) {
    let golden = golden();
    let folder = tempfile::tempdir().unwrap();
    write_model(folder.path(), &golden["cases"][case]);
    command.args(["--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0", "--kv-tokens", "1024"]);
    command.args(["--chunk-tokens", "64", "--max-sequences", "4", "--model"]).arg(folder.path());
    let server = Server::start(command);
    let embed = |input: &Value| -> Result<Vec<Vec<f32>>, ureq::Error> {
        let mut response = ureq::post(format!("{}/v1/embeddings", server.url)).send_json(json!({"input": input}))?;
        let response: Value = response.body_mut().read_json()?;
        let vector = |entry: &Value| serde_json::from_value(entry["embedding"].clone()).unwrap();
        Ok(response["data"].as_array().unwrap().iter().map(vector).collect())
    };
    let texts = golden["texts"].as_array().unwrap();
    let expected: Vec<Vec<f32>> = serde_json::from_value(golden["cases"][case]["vectors"].clone()).unwrap();
    // Alone, the texts are cached up to their last block, so their steps are as short as decode steps.
    let together = embed(&golden["texts"]).unwrap();
    let alone = texts.iter().flat_map(|text| embed(text).unwrap()).collect();
    for vectors in [together, alone] {
        assert_eq!(vectors.len(), expected.len());
        for ((actual, expected), text) in vectors.iter().zip(&expected).zip(texts) {
            assert_eq!(actual.len(), expected.len());
            let difference: f32 = actual.iter().zip(expected).map(|(a, b)| (a - b).powi(2)).sum();
            let error = (difference / expected.iter().map(|x| x * x).sum::<f32>()).sqrt();
            assert!(error < tolerance, "{case}, {text}: relative error {error}");
        }
    }
    // `max_seq_length` is 200, and the context is 256.
    assert!(matches!(embed(&json!("a".repeat(201))), Err(ureq::Error::StatusCode(400))));
}

#[test]
fn a_node_without_a_model_returns_the_vectors_of_the_node_that_has_it() {
    let golden = golden();
    let folder = tempfile::tempdir().unwrap();
    let cluster = name();
    write_model(folder.path(), &golden["cases"]["llama"]);
    let runner = Node::start(folder.path(), &cluster, 1024, None, &["--batch-invariant"]);
    let front = Node::serve(&cluster, Some(&runner), &["--no-model", "--kv-memory", "1MiB"]);
    front.wait_for_peers(1);
    for (input, status) in [(golden["texts"].clone(), 200), (json!("a".repeat(201)), 400)] {
        let [direct, forwarded] = [&runner, &front].map(|node| {
            let (status, mut body) = node.post_to("/v1/embeddings", &json!({"input": input}));
            (status, ["data", "usage", "error"].map(|field| body[field].take()))
        });
        assert_eq!((direct.0, &forwarded), (status, &direct));
    }
}

#[test]
fn vectors_match_sentence_transformers() {
    for case in golden()["cases"].as_object().unwrap().keys() {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["serve", "--math", "exact", "--kv-dtype", "f32", "--threads", "1"]);
        compare(command, case, 1e-4);
    }
}
