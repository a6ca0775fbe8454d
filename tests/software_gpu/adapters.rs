//! Adapters and new weights on a GPU.

use serde_json::{Value, json};

use super::shares::node;
use super::{AMPERE, check, complete, model_with};
use crate::adapters::{BASE, expected, path};
use crate::common::server::Server;
use crate::ingress::cluster::name;
use crate::parallel::golden;

fn post(server: &Server, route: &str, body: Value) {
    ureq::post(format!("{}{route}", server.url)).send_json(body).unwrap();
}

fn logprobs(server: &Server, request: &Value) -> Vec<f32> {
    let mut response: Value = serde_json::from_reader(complete(server, request)).unwrap();
    serde_json::from_value(response["choices"][0]["logprobs"]["token_logprobs"].take()).unwrap()
}

fn assert_close(found: &[f32], expected: &[f32], tolerance: f32) {
    let is_close = found.iter().zip(expected).all(|(a, b)| (a - b).abs() < tolerance);
    assert!(is_close && found.len() == expected.len(), "{found:?} instead of {expected:?}");
}

fn assert_matches_peft(model_name: &str, adapters: &[&str], layout: &str) {
    let (model, dir) = golden(model_name);
    let options = format!("{layout} --kv-tokens 512 --enable-lora --max-loras 2 --max-expert-lora-rank 2");
    let server = node(dir.path(), &name(), None, &options);
    let expected = expected(model_name);
    std::thread::scope(|scope| {
        for &adapter in adapters {
            if adapter != BASE {
                post(
                    &server,
                    "/v1/load_lora_adapter",
                    json!({"lora_name": adapter, "lora_path": path(model_name, adapter)}),
                );
            }
            let name = (adapter != BASE).then_some(adapter);
            let request =
                json!({"model": name, "prompt": model.prompt, "max_tokens": 3, "temperature": 0, "logprobs": 0});
            let server = &server;
            let expected = &expected[adapter].logprobs[..3];
            scope.spawn(move || assert_close(&logprobs(server, &request), expected, 0.03));
        }
    });
}

#[test]
fn adapters_qualify() {
    check(AMPERE, "adapters --models fused");
}

#[test]
fn adapters_of_experts_match_peft() {
    assert_matches_peft("qwen3-moe", &["b", "experts"], "-tp 1");
}

#[test]
fn new_weights_replace_those_in_captured_graphs() {
    let folder = tempfile::tempdir().unwrap();
    let old = model_with(folder.path(), 2, 64);
    let new = folder.path().join("new");
    let config = serde_json::from_slice(&std::fs::read(old.join("config.json")).unwrap()).unwrap();
    distkv_model::synth::synth_to(&new, &config, 99, distkv_compute::device::tensor::DType::Bf16).unwrap();
    distkv_model::synth::write_tokenizer(&new, 320).unwrap();
    let request = json!({"prompt": vec![7; 20], "max_tokens": 4, "temperature": 0.5, "seed": 1, "logprobs": 0, "ignore_eos": true});
    let options = "--kv-tokens 128 --enable-training-api --logprobs-mode processed_logprobs";
    let [server, reference] = [&old, &new].map(|model| node(model, &name(), None, options));
    let before = logprobs(&server, &request);
    let expected = logprobs(&reference, &request);
    post(&server, "/update_weights", json!({"weight_dir": new}));
    assert!(logprobs(&server, &request) == expected && expected != before);

    // Truncation moves the logprobs to the host, and here it drops no token.
    let mut on_host = request;
    on_host["min_p"] = 1e-30.into();
    assert_close(&logprobs(&server, &on_host), &expected, 1e-3);
}

#[test]
fn an_fp8_checkpoint_with_a_nan_is_undone() {
    let folder = tempfile::tempdir().unwrap();
    let sizes = json!({"hidden_size": 128, "intermediate_size": 128});
    let [good, diverged] = ["good", "diverged"].map(|name| {
        std::fs::create_dir(folder.path().join(name)).unwrap();
        super::self_test::synth(&folder.path().join(name), "fp8", sizes.clone())
    });
    let file = diverged.join("model.safetensors");
    let up = "model.layers.0.mlp.up_proj.weight";
    let mut bytes = std::fs::read(&file).unwrap();
    let data = 8 + u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
    let header: Value = serde_json::from_slice(&bytes[8..data]).unwrap();
    bytes[data + header[up]["data_offsets"][0].as_u64().unwrap() as usize] = 0x7f;
    std::fs::write(&file, bytes).unwrap();

    let server = node(&good, &name(), None, "--kv-tokens 128 --enable-training-api");
    let request = json!({"prompt": vec![7; 20], "max_tokens": 2, "temperature": 0, "logprobs": 0, "ignore_eos": true});
    let before = logprobs(&server, &request);
    let update = ureq::post(format!("{}/update_weights", server.url)).send_json(json!({"weight_dir": diverged}));
    assert!(matches!(update, Err(ureq::Error::StatusCode(_))), "{update:?}");
    assert_close(&logprobs(&server, &request), &before, 1e-2);
}

mod long {
    use super::*;

    #[test]
    fn adapters_of_every_kind_of_layer_qualify() {
        check(AMPERE, "adapters --models gemma4-e,gpt-oss,qwen3.5,deepseek-v3");
        check(super::super::HOPPER, "adapters --models fused");
    }

    #[test]
    fn adapters_match_peft_with_tensor_and_pipeline_parallelism() {
        assert_matches_peft("qwen3.5-moe", &["a", "b", "experts", BASE], "-tp 2 -pp 2");
    }
}
