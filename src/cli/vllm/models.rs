//! Several models for one node: as positional arguments, or as the list `models` of a `--config` file.

use std::ffi::OsString;

use clap::{Arg, Command};
use serde_json::Value;

use super::config::{Options, Reader};
use super::words::{self, Given};
use super::yaml::YamlNode;

/// The options that may differ between the models of a node. All others belong to the node.
pub(super) const PER_MODEL: [&str; 54] = [
    "--always-speculate",
    "--assistant-model",
    "--batch-invariant",
    "--block-tokens",
    "--chat-template",
    "--chat-template-kwargs",
    "--chunk-tokens",
    "--convert",
    "--cpu-moe",
    "--decode-context-parallel-size",
    "--disable-any-whitespace",
    "--draft-model",
    "--draft-tokens",
    "--dtype",
    "--enable-force-include-usage",
    "--enable-lora",
    "--generation-config",
    "--gpu-memory-utilization",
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
    "--max-output-tokens",
    "--max-sequences",
    "--media-io-kwargs",
    "--mm-processor-kwargs",
    "--mmproj",
    "--no-enable-prefix-caching",
    "--no-kv-scales",
    "--override-generation-config",
    "--pooler-config",
    "--prediction-head",
    "--quantization",
    "--reasoning-parser",
    "--return-tokens-as-token-ids",
    "--revision",
    "--runner",
    "--served-model-name",
    "--share-prompts",
    "--sliding-window-kv",
    "--speculative-tokens",
    "--split-steps",
    "--tool-call-parser",
];

/// Our options that one of vLLM's stands for, if it has another name.
const EQUIVALENTS: [(&str, &[&str]); 9] = [
    ("--block-size", &["--block-tokens"]),
    ("--enable-prefix-caching", &["--no-enable-prefix-caching"]),
    ("--kv-cache-dtype", &["--kv-dtype"]),
    ("--kv-cache-memory-bytes", &["--kv-memory"]),
    ("--max-num-batched-tokens", &["--chunk-tokens"]),
    ("--max-num-seqs", &["--max-sequences"]),
    ("--override-pooler-config", &["--pooler-config"]),
    ("--task", &["--runner", "--convert"]),
    (
        "--speculative-config",
        &["--speculative-tokens", "--draft-model", "--draft-tokens", "--prediction-head", "--assistant-model"],
    ),
];

/// A model and its own options.
pub(super) struct Entry {
    pub model: OsString,
    pub options: Options,
    /// Where it is in its file, for errors.
    pub origin: Option<String>,
}

impl Entry {
    /// The node's options that do not apply to this model: those that it names, even as off or null, and those that cannot
    /// be combined with the ones that it has been `given`.
    pub(super) fn overrides(&self, given: &[Given], own: &Command) -> Vec<String> {
        let ours = |name: &str| match EQUIVALENTS.iter().find(|(theirs, _)| *theirs == name) {
            Some((_, ours)) => Vec::from_iter(ours.iter().map(ToString::to_string)),
            None => vec![name.into()],
        };
        let mut names = Vec::from_iter(self.options.named.iter().flat_map(|name| ours(name)));
        names.extend(excluded_by(given, own));
        names.retain(|name| PER_MODEL.contains(&name.as_str()));
        names
    }
}

/// The options that conflict with any of `given`.
pub(super) fn excluded_by(given: &[Given], own: &Command) -> Vec<String> {
    let excludes = |a: &Arg, b: &Arg| own.get_arg_conflicts_with(a).contains(&b);
    let given = Vec::from_iter(given.iter().filter_map(|option| words::find(own, &option.name)));
    let others =
        own.get_arguments().filter(|other| given.iter().any(|arg| excludes(arg, other) || excludes(other, arg)));
    others.filter_map(Arg::get_long).map(|long| format!("--{long}")).collect()
}

/// Each item of `list` is a path or name, or a mapping with `model` and further options.
pub(super) fn entries(list: YamlNode, reader: Reader<'_>) -> Result<Vec<Entry>, String> {
    let entry = |(item, number): (YamlNode, usize)| {
        let (model, options) = match item {
            YamlNode::Map(mut options) => {
                let model = options.extract_if(.., |(key, _)| key == "model").next();
                (model.map(|(_, model)| model), options)
            }
            model => (Some(model), Vec::new()),
        };
        let Some(model @ (YamlNode::Scalar(Value::String(_)) | YamlNode::Number(..))) = model else {
            return Err(format!("entry {number} of `models` needs a `model`"));
        };
        let model = reader.word("--model", model);
        let place = format!("entry {number} (`{}`)", model.display());
        let options = reader.options(options).map_err(|error| format!("{place}: {error}"))?;
        Ok(Entry { model, options, origin: Some(format!("--config {}: {place}", reader.path)) })
    };
    match list {
        YamlNode::List(items) if !items.is_empty() => items.into_iter().zip(1..).map(entry).collect(),
        _ => Err("`models` must be a list of at least one model".into()),
    }
}
