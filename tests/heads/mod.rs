//! Speculation with multi-token prediction heads. A wrong head gives correct output too, so these tests look at the
//! drafts: at their logits, or at how many of them are accepted.

mod assistants;
mod logits;
mod serving;

use std::ops::Range;
use std::path::{Path, PathBuf};

use distkv_compute::device::tensor::DType;
use distkv_model::hf::Overrides;
use distkv_model::load::{self, ModelFiles};
use distkv_model::synth::{synth_to, write_tokenizer};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::golden::GoldenModel;
use crate::common::tensors;

pub const MODELS_WITH_HEADS: [&str; 12] = [
    "deepseek-v3",
    "deepseek-v3.2",
    "deepseek-v4",
    "glm4-moe",
    "glm4-moe-lite",
    "glm5",
    "glm5-next",
    "nemotron3",
    "qwen3-next",
    "qwen3.5",
    "qwen3.5-moe",
    "qwen4-exp",
];
/// The only tokens that a [narrow] model and its head are likely to choose.
const LIKELY: Range<u32> = 100..106;

const ASSISTED: [&str; 3] = ["gemma4", "gemma4-e", "gemma4-moe"];

/// A golden model whose configuration announces a head.
pub fn with_head(name: &str) -> GoldenModel {
    let mut model = GoldenModel::named(name);
    model.config["num_nextn_predict_layers"] = 1.into();
    model
}

/// Writes a golden model with its head to `dir`, and opens both.
pub fn open_with_head(name: &str, dir: &Path) -> ModelFiles {
    let model = with_head(name);
    synth_to(dir, &model.config, model.seed, DType::F32).unwrap();
    open(dir)
}

fn open(dir: &Path) -> ModelFiles {
    let mut overrides = Overrides::default();
    overrides.wants_head = true;
    let mut files = load::open_with(dir, &overrides).unwrap();
    if assistant_of(dir).exists() {
        overrides.is_assistant = true;
        files = files.with_assistant(&load::open_with(&assistant_of(dir), &overrides).unwrap()).unwrap();
    }
    assert!(files.config.has_head());
    files
}

/// Where these tests keep the assistant of the model in `dir`.
pub fn assistant_of(dir: &Path) -> PathBuf {
    dir.join("assistant")
}

fn golden_file(name: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/heads/{name}.json"))).unwrap()
}

/// The `config.json` of the assistant for a golden model.
pub fn assistant_config(name: &str) -> Value {
    serde_json::from_slice::<Value>(&golden_file(name)).unwrap()["config"].take()
}

/// Adds an assistant to a [narrow] model. It chooses among the same tokens.
pub fn add_assistant(dir: &Path, config: &Value, seed: u64) {
    synth_to(&assistant_of(dir), config, seed, DType::F32).unwrap();
    keep_likely_rows(&assistant_of(dir), "model.embed_tokens.weight");
}

/// A [narrow] golden model with its head.
fn narrow_golden(name: &str, seed: u64) -> TempDir {
    let dir = narrow(with_head(name).config, seed);
    if ASSISTED.contains(&name) {
        add_assistant(dir.path(), &assistant_config(name), seed + 1);
    }
    dir
}

/// Writes a model whose random head is often right, because the LM head has rows only for the [`LIKELY`] tokens.
pub fn narrow(mut config: Value, seed: u64) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    config["tie_word_embeddings"] = false.into();
    let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
    text["tie_word_embeddings"] = false.into();
    text["max_position_embeddings"] = 2048.into();
    let vocab = text["vocab_size"].as_u64().unwrap() as usize;
    synth_to(dir.path(), &config, seed, DType::F32).unwrap();
    write_tokenizer(dir.path(), vocab).unwrap();
    keep_likely_rows(dir.path(), "lm_head.weight");
    dir
}

fn keep_likely_rows(dir: &Path, lm_head: &str) {
    tensors::edit(dir, |tensors| {
        let (shape, values) = tensors.get_mut(lm_head).unwrap();
        let unlikely = values.chunks_mut(shape[1]).zip(0..).filter(|(_, token)| !LIKELY.contains(token));
        unlikely.for_each(|(row, _)| row.fill(0.0));
    });
}

/// A request that samples among the [`LIKELY`] tokens, so that its context predicts little.
pub fn request(seed: u32, prompt_tokens: u32, max_tokens: usize) -> Value {
    let prompt: Vec<_> = (0..prompt_tokens).map(|i| 20 + (i * i * 7 + i + seed * 31) % 190).collect();
    let bias: Value = LIKELY.map(|token| (token.to_string(), 30)).collect();
    json!({"prompt": prompt, "max_tokens": max_tokens, "ignore_eos": true, "temperature": 1, "seed": seed,
        "logit_bias": bias, "logprobs": 1, "return_tokens_as_token_ids": true})
}
