//! Checkpoints that store a golden model in another way: with KV cache scales, with stacked experts, or beside a tower.

use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use distkv_model::{kv_scales, synth, vision};
use serde_json::{Value, json};

use crate::common::cluster::{Setup, tokens};
use crate::common::golden::GoldenModel;
use crate::common::server::Server;
use crate::common::tensors::{self, Tensors};

fn golden(name: &str) -> GoldenModel {
    GoldenModel::all().into_iter().find(|model| model.name == name).unwrap()
}

/// Writes `model` to `dir` with its tensors changed by `edit`, and opens it.
fn edited(model: &GoldenModel, dir: &Path, edit: impl FnOnce(&mut Tensors)) -> ModelFiles {
    drop(model.open(dir, DType::F32));
    tensors::edit(dir, edit);
    load::open(dir).unwrap()
}

fn add_kv_scales(tensors: &mut Tensors, key: f32, value: f32) {
    let attention = tensors.keys().filter_map(|name| name.strip_suffix("o_proj.weight").map(String::from));
    for module in attention.collect::<Vec<_>>() {
        tensors.insert(format!("{module}k_scale"), (vec![], vec![key]));
        tensors.insert(format!("{module}v_scale"), (vec![1], vec![value]));
    }
}

fn with_kv_scales(mut files: ModelFiles) -> ModelFiles {
    files.config.kv_scales = kv_scales::read(&files.config, &*files.weights).unwrap();
    assert!(!files.config.kv_scales.is_empty());
    files
}

/// The logits after the golden prompt.
fn logits(model: &GoldenModel, files: &ModelFiles, kv_dtype: KvDtype) -> Vec<f32> {
    let cluster = Setup::new(FabricChoice::Shm, kv_dtype, &[256]).start(files);
    tokens(cluster.submit(model.prompt.clone(), 1, false));
    let (_, logits) = cluster.logits.lock().unwrap().remove(0);
    cluster.stop();
    logits
}

fn difference_to_golden(model: &GoldenModel, logits: &[f32]) -> f32 {
    model.difference(model.positions.iter().position(|&position| position + 1 == model.prompt.len()).unwrap(), logits)
}

/// With biases, QK-norm of each kind, fused projections, attention sinks and gated attention.
#[test]
fn kv_scales_do_not_change_what_a_model_computes() {
    for model in ["llama-biases", "qwen3", "gemma3", "olmo2", "phi4", "gpt-oss", "qwen3.5", "llama4-scout"].map(golden)
    {
        let dir = tempfile::tempdir().unwrap();
        let files = with_kv_scales(edited(&model, dir.path(), |tensors| add_kv_scales(tensors, 0.03, 5.0)));
        let difference = difference_to_golden(&model, &logits(&model, &files, KvDtype::F32));
        assert!(difference <= 1e-3, "{}: {difference}", model.name);
    }
}

#[test]
fn kv_scales_bring_large_keys_and_values_into_the_range_of_fp8() {
    let (model, dirs) = (golden("llama2-mha"), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let expected = logits(&model, &model.open(dirs[0].path(), DType::F32), KvDtype::Fp8);
    let large = edited(&model, dirs[1].path(), |tensors| {
        for (projection, exponent) in [("q_proj", -10), ("k_proj", 10), ("v_proj", 12), ("o_proj", -12)] {
            let weights = tensors.iter_mut().filter(|(name, _)| name.contains(projection));
            weights.flat_map(|(_, (_, values))| values).for_each(|value| *value *= 2f32.powi(exponent));
        }
        add_kv_scales(tensors, 1000.0, 4000.0);
    });
    let clamped = difference_to_golden(&model, &logits(&model, &large, KvDtype::Fp8));
    assert!(clamped > 2.0 * difference_to_golden(&model, &expected), "{clamped}");
    assert_eq!(logits(&model, &with_kv_scales(large), KvDtype::Fp8), expected);
}

#[test]
fn kv_scales_of_a_latent_cache_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let files = edited(&golden("deepseek-v2-lite"), dir.path(), |tensors| add_kv_scales(tensors, 0.03, 5.0));
    assert!(kv_scales::read(&files.config, &*files.weights).unwrap_err().to_string().contains("latent"));
}

#[test]
fn stacked_experts_match_transformers() {
    for model in ["qwen3.5-moe", "mistral4"].map(golden) {
        let dir = tempfile::tempdir().unwrap();
        let files = edited(&model, dir.path(), tensors::stack_experts);
        let difference = difference_to_golden(&model, &logits(&model, &files, KvDtype::F32));
        assert!(difference <= 1e-3, "{}: {difference}", model.name);
    }
}

/// Turns each of `[experts, out, in]` into `[experts, in, out]`.
fn transpose_experts(tensors: &mut Tensors) {
    for (shape, values) in tensors.values_mut().filter(|(shape, _)| shape.len() == 3) {
        let (outs, ins) = (shape[1], shape[2]);
        let transposed = |expert: &[f32]| Vec::from_iter((0..outs * ins).map(|at| expert[at % outs * ins + at / outs]));
        *values = values.chunks(outs * ins).flat_map(transposed).collect();
        shape.swap(1, 2);
    }
}

/// Stores `model` as the language model of a checkpoint with the top-level `config`, and with the tensor `of_tower`.
fn assert_matches_beside_a_tower(model: &GoldenModel, mut config: Value, of_tower: &str, edit: fn(&mut Tensors)) {
    let dir = tempfile::tempdir().unwrap();
    drop(model.open(dir.path(), DType::F32));
    tensors::edit(dir.path(), |tensors| {
        edit(tensors);
        tensors.insert(of_tower.into(), (vec![1], vec![1.0]));
    });
    config["text_config"] = model.config.clone();
    config["text_config"].as_object_mut().unwrap().remove("architectures");
    std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    let files = load::open(dir.path()).unwrap();
    let difference = difference_to_golden(model, &logits(model, &files, KvDtype::F32));
    assert!(difference <= 1e-3, "{}: {difference}", model.name);
    let error = vision::read_config(&files).unwrap_err().to_string();
    assert!(error.contains(&format!("the tower of {} is not supported", config["model_type"])), "{error}");
}

fn rename(tensors: &mut Tensors, new_name: impl Fn(&str) -> String) {
    *tensors = std::mem::take(tensors).into_iter().map(|(name, tensor)| (new_name(&name), tensor)).collect();
}

#[test]
fn llama_4_loads_as_it_is_published() {
    let config =
        json!({"model_type": "llama4", "architectures": ["Llama4ForConditionalGeneration"], "vision_config": {}});
    for model in ["llama4-scout", "llama4-maverick"].map(golden) {
        assert_matches_beside_a_tower(&model, config.clone(), "vision_model.class_embedding", |tensors| {
            tensors::stack_experts(tensors);
            transpose_experts(tensors);
            rename(tensors, |name| format!("language_model.{name}"));
        });
    }
}

#[test]
fn apertus_1_5_loads_as_it_is_published() {
    let config = json!({
        "model_type": "apertus1p5", "architectures": ["Apertus1p5ForConditionalGeneration"],
        "vision_tokenizer_config": {}
    });
    assert_matches_beside_a_tower(&golden("apertus1.5"), config, "model.vision_tokenizer.quant_conv.bias", |tensors| {
        rename(tensors, |name| name.replacen("model.", "model.language_model.", 1));
    });
}

#[test]
fn a_prompt_may_have_tokens_that_the_lm_head_lacks() {
    let (model, dir) = (golden("apertus1.5"), tempfile::tempdir().unwrap());
    let config = model.open(dir.path(), DType::F32).config;
    synth::write_tokenizer(dir.path(), config.input_vocab()).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.arg("serve").arg(dir.path()).args(["--device", "cpu", "--port", "0", "--kv-dtype", "f32"]);
    command.args(["--kv-tokens", "512", "--cluster", &crate::ingress::cluster::name()]);
    let server = Server::start(command);
    let complete = |body: Value| -> Value {
        let request = ureq::post(format!("{}/v1/completions", server.url)).config().http_status_as_error(false);
        request.build().send_json(body).unwrap().into_body().read_json().unwrap()
    };
    assert!(model.prompt[1..].iter().any(|token| *token as usize >= config.vocab));
    let greedy = json!({"prompt": model.prompt, "temperature": 0, "max_tokens": 8, "ignore_eos": true, "return_token_ids": true});
    assert_eq!(complete(greedy)["choices"][0]["token_ids"], json!(model.greedy[..8]));
    for (body, problem) in [
        (json!({"prompt": model.prompt, "echo": true, "logprobs": 1}), "the model cannot generate it"),
        (json!({"prompt": model.prompt, "prompt_logprobs": 1}), "the model cannot generate it"),
        (json!({"prompt": [5], "logit_bias": {"320": 1}}), "vocabulary size 320"),
        (json!({"prompt": [448]}), "outside the vocabulary of 448"),
    ] {
        let reply = complete(body);
        assert!(reply["error"]["message"].as_str().is_some_and(|it| it.contains(problem)), "{reply}");
    }
}
