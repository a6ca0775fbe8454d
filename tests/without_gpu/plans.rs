//! The memory plan of each family against a start. A small model takes far less than the plan's fixed allowances, so the
//! tests compare two starts: what an option takes from the pool must be what the plan expects.

use std::collections::BTreeMap;

use distkv_compute::device::tensor::DType;
use distkv_model::synth;
use serde_json::{Value, json};

use super::real_sizes::{Host, pool_tokens, printed_plan};
use crate::common::golden::GoldenModel;
use crate::common::server::Server;

const SMALL_STEPS: &str = "--chunk-tokens 512";
const LARGE_STEPS: &str = "--chunk-tokens 32768";

/// The tokens of the pool, as planned and as found.
fn pool(host: &Host, model: &str, options: &str) -> [f64; 2] {
    let mut serve =
        host.serve(model, &format!("--host-kv-memory 0 --block-tokens 256 --experimental-gpu-kernels {options}"));
    // The node measures a few graphs in pages of 2 MiB, which is too coarse for these.
    serve.envs([("FAKE_CUDA_MIB", "12000"), ("FAKE_CUDA_GRAPH_KIB", "0")]);
    let server = Server::start(serve);
    [printed_plan(&server).1, pool_tokens(&server.url)].map(|tokens| tokens as f64)
}

/// What the plan expects the second options to take beyond the first, as a multiple of what they take.
fn planned_share(host: &Host, model: &str, options: [&str; 2]) -> f64 {
    let [[planned, found], [planned_with, found_with]] = options.map(|options| pool(host, model, options));
    (planned - planned_with) / (found - found_with)
}

fn written(host: &Host, name: &str, config: &Value) -> String {
    let folder = host.folder.path().join(name);
    synth::synth_to(&folder, config, 1, DType::Bf16).unwrap();
    synth::write_tokenizer(
        &folder,
        config.get("text_config").unwrap_or(config)["vocab_size"].as_u64().unwrap() as usize,
    )
    .unwrap();
    folder.to_str().unwrap().into()
}

#[test]
fn the_plan_of_each_family_has_its_activations() {
    let host = Host::new("h100", 1, 64);
    let mut families = BTreeMap::new();
    for golden in GoldenModel::all() {
        let model = written(&host, &golden.name, &golden.config);
        let family = distkv_model::load::open(model.as_ref()).unwrap().config.family;
        families
            .entry(format!("{family:?}"))
            .or_insert_with(|| planned_share(&host, &model, [SMALL_STEPS, LARGE_STEPS]));
    }
    assert!(families.len() >= 35 && families.values().all(|share| (share - 1.0).abs() < 0.05), "{families:#.3?}");
}

#[test]
fn the_plan_has_adapter_slots_and_a_draft_model() {
    let host = Host::new("h100", 1, 64);
    let mut config = GoldenModel::named("qwen3-moe").config;
    config["max_position_embeddings"] = 32768.into();
    let model = written(&host, "model", &config);
    config["num_hidden_layers"] = 32.into();
    config["head_dim"] = 128.into();
    let draft = format!("--draft-model {}", written(&host, "draft", &config));
    for options in ["--enable-lora --max-loras 64 --max-lora-rank 512 --max-expert-lora-rank 256", &draft] {
        let share = planned_share(&host, &model, ["", options]);
        assert!((share - 1.0).abs() < 0.05, "{options}: {share}");
    }
}

#[test]
fn the_plan_has_a_vision_tower_of_full_size() {
    let host = Host::new("h100", 1, 64);
    let published = crate::common::vision::path("qwen3-vl.json");
    let mut config = serde_json::from_slice::<Value>(&std::fs::read(published).unwrap()).unwrap()["config"].take();
    config["vision_config"] = json!({"out_hidden_size": config["text_config"]["hidden_size"]});
    let model = host.folder.path().join("model");
    synth::synth_hollow_to(&model, &config, None).unwrap();
    synth::write_tokenizer(&model, 320).unwrap();
    let processor = json!({"size": {"shortest_edge": 65536, "longest_edge": 1 << 24}, "patch_size": 16});
    std::fs::write(model.join("preprocessor_config.json"), processor.to_string()).unwrap();
    let share = planned_share(&host, model.to_str().unwrap(), ["--language-model-only", ""]);
    assert!((share - 1.0).abs() < 0.05, "{share}");
}
