//! LoRA adapters, against what PEFT computes (`scripts/goldens_adapters.py`).

mod engine;
mod routes;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::ingress::cluster::Node;

const MODELS: [&str; 10] = [
    "llama-head-dim",
    "phi4",
    "gemma3",
    "qwen3-moe",
    "qwen3.5-moe",
    "qwen3-next",
    "deepseek-v3",
    "granite4-h",
    "glm5-next",
    "deepseek-v4",
];
pub const LLAMA: &str = MODELS[0];
/// Stands for no adapter.
pub const BASE: &str = "base";
/// The largest difference of a logprob. Adapters are held in f16.
const TOLERANCE: f32 = 3e-3;

/// The greedy continuation of a golden model's prompt.
#[derive(Debug, Default, Deserialize)]
pub struct Completion {
    pub greedy: Vec<u32>,
    pub logprobs: Vec<f32>,
}

impl Completion {
    #[track_caller]
    fn assert_matches(&self, expected: &Self, what: &str) {
        assert_eq!(self.greedy, expected.greedy, "{what}");
        let is_close = self.logprobs.iter().zip(&expected.logprobs).all(|(a, b)| (a - b).abs() <= TOLERANCE);
        assert!(is_close && self.logprobs.len() == self.greedy.len(), "{what}: {self:?} instead of {expected:?}");
    }
}

pub fn path(model: &str, adapter: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/adapters").join(model).join(adapter)
}

/// By adapter.
pub fn expected(model: &str) -> BTreeMap<String, Completion> {
    serde_json::from_slice(&std::fs::read(path(model, "expected.json")).unwrap()).unwrap()
}

/// Loads or replaces an adapter.
#[track_caller]
pub fn load(node: &Node, name: &str, path: &Path) {
    let body = json!({"lora_name": name, "lora_path": path, "load_inplace": true});
    let success = format!("Success: LoRA adapter '{name}' added successfully.");
    assert_eq!(node.post_to("/v1/load_lora_adapter", &body), (200, success.into()));
}

#[track_caller]
pub fn assert_error((status, body): (u16, Value), expected: u16, message: &str) {
    let is_named = body["error"]["message"].as_str().is_some_and(|text| text.contains(message));
    assert!(status == expected && is_named, "{status} {body}");
}
