//! Speculation with multi-token prediction heads. A wrong head gives correct output too, so these tests look at the
//! drafts: at their logits, or at how many of them are accepted.

mod logits;
mod serving;

use std::ops::Range;
use std::path::Path;

use distkv_compute::device::tensor::DType;
use distkv_model::hf::Overrides;
use distkv_model::load::{self, ModelFiles};
use distkv_model::synth::{synth_to, write_tokenizer};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::golden::GoldenModel;
use crate::common::tensors;

const MODELS: [&str; 9] = [
    "deepseek-v3",
    "deepseek-v3.2",
    "glm4-moe",
    "glm4-moe-lite",
    "glm5",
    "nemotron3",
    "qwen3-next",
    "qwen3.5",
    "qwen3.5-moe",
];
/// The only tokens that a [narrow] model and its head are likely to choose.
const LIKELY: Range<u32> = 100..106;

/// A golden model whose configuration announces a head.
pub fn with_head(name: &str) -> GoldenModel {
    let mut model = GoldenModel::all().into_iter().find(|model| model.name == name).unwrap();
    model.config["num_nextn_predict_layers"] = 1.into();
    model
}

fn open(dir: &Path) -> ModelFiles {
    let mut overrides = Overrides::default();
    overrides.wants_head = true;
    let files = load::open_with(dir, &overrides).unwrap();
    assert!(files.config.extras.has_head);
    files
}

/// Writes a model whose random head is often right, because the LM head has rows only for the [`LIKELY`] tokens.
pub fn narrow(mut config: Value, seed: u64) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    config["tie_word_embeddings"] = false.into();
    let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
    (text["tie_word_embeddings"], text["max_position_embeddings"]) = (false.into(), 2048.into());
    let vocab = text["vocab_size"].as_u64().unwrap() as usize;
    synth_to(dir.path(), &config, seed, DType::F32).unwrap();
    write_tokenizer(dir.path(), vocab).unwrap();
    tensors::edit(dir.path(), |tensors| {
        let (shape, values) = tensors.get_mut("lm_head.weight").unwrap();
        let unlikely = values.chunks_mut(shape[1]).zip(0..).filter(|(_, token)| !LIKELY.contains(token));
        unlikely.for_each(|(row, _)| row.fill(0.0));
    });
    dir
}

/// A request that samples among the [`LIKELY`] tokens, so that its context predicts little.
pub fn request(seed: u32, prompt_tokens: u32, max_tokens: usize) -> Value {
    let prompt: Vec<_> = (0..prompt_tokens).map(|i| 20 + (i * i * 7 + i + seed * 31) % 190).collect();
    let bias: Value = LIKELY.map(|token| (token.to_string(), 30)).collect();
    json!({"prompt": prompt, "max_tokens": max_tokens, "ignore_eos": true, "temperature": 1, "seed": seed,
        "logit_bias": bias, "logprobs": 1, "return_tokens_as_token_ids": true})
}
