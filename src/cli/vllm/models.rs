//! Several models for one node: as positional arguments, or as the list `models` of a `--config` file.

use std::ffi::OsString;

use clap::Command;
use serde_json::Value;

use super::config;
use super::words::Given;

/// The options that may differ between the models of a node. All others belong to the node.
pub(super) const PER_MODEL: [&str; 42] = [
    "--always-speculate",
    "--batch-invariant",
    "--block-tokens",
    "--chat-template",
    "--chat-template-kwargs",
    "--chunk-tokens",
    "--cpu-moe",
    "--draft-model",
    "--dtype",
    "--enable-lora",
    "--generation-config",
    "--hf-overrides",
    "--host-experts",
    "--kv-dtype",
    "--kv-memory",
    "--kv-tokens",
    "--language-model-only",
    "--logprobs-mode",
    "--lora-modules",
    "--math",
    "--max-expert-lora-rank",
    "--max-inter-token-ms",
    "--max-logprobs",
    "--max-lora-rank",
    "--max-loras",
    "--max-model-len",
    "--max-sequences",
    "--media-io-kwargs",
    "--mm-processor-kwargs",
    "--mmproj",
    "--no-enable-prefix-caching",
    "--no-kv-scales",
    "--override-generation-config",
    "--quantization",
    "--reasoning-parser",
    "--revision",
    "--served-model-name",
    "--share-prompts",
    "--sliding-window-kv",
    "--speculative-tokens",
    "--split-steps",
    "--tool-call-parser",
];

/// A model and its own options.
pub(super) struct Entry {
    pub model: OsString,
    pub options: Vec<Given>,
}

/// Each item of `list` is a path or name, or a mapping with `model` and further options.
pub(super) fn entries(list: Value, own: &Command) -> Result<Vec<Entry>, String> {
    let entry = |item: Value| match item {
        Value::String(model) => Ok(Entry { model: model.into(), options: Vec::new() }),
        Value::Object(mut options) => match options.shift_remove("model") {
            Some(Value::String(model)) => Ok(Entry { model: model.into(), options: config::options(options, own)? }),
            _ => Err("each entry of `models` needs a `model`".to_owned()),
        },
        other => Err(format!("`{other}` in `models` is neither a model nor a mapping of options")),
    };
    match list {
        Value::Array(items) if !items.is_empty() => items.into_iter().map(entry).collect(),
        _ => Err("`models` must be a list of at least one model".into()),
    }
}
