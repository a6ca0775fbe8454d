//! Embedding models as sentence-transformers saves them: a decoder, last-token pooling and optional normalization.
//! A setting that would change the vectors is either applied or rejected.

use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::read_json;
use crate::chat::{Chat, Ending};
use crate::error::{ModelError, Result};
use crate::fields::{Fields, show};

const MODULES: &str = "modules.json";
const POOLING: &str = "1_Pooling/config.json";
const TRANSFORMER: &str = "sentence_bert_config.json";
const MODEL: &str = "config_sentence_transformers.json";

/// How an embedding model prepares its input and its output.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EmbeddingConfig {
    /// The default prompt: a prefix of every text or, with a chat template, the system message.
    pub prompt: String,
    /// Set if every text is rendered by the chat template.
    pub chat: Option<ChatInput>,
    /// Most tokens of an input (`max_seq_length`).
    pub max_tokens: Option<usize>,
    /// Default length of a vector (`truncate_dim`).
    pub dimensions: Option<usize>,
    /// Vectors are not normalized, because the model's similarity function depends on their length.
    pub keeps_length: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChatInput {
    /// A message's content is a list of parts instead of a string.
    structured: bool,
    ending: Ending,
}

impl EmbeddingConfig {
    /// The conversation that stands for `text`; `None` if the chat template is not applied.
    pub fn conversation(&self, text: &str) -> Option<Chat> {
        let ChatInput { structured, ending } = self.chat?;
        let message = |role: &str, text: &str| json!({"role": role, "content": if structured { json!([{"type": "text", "text": text}]) } else { json!(text) }});
        let system = (!self.prompt.is_empty()).then(|| message("system", &self.prompt));
        Some(Chat { messages: system.into_iter().chain([message("user", text)]).collect(), ending, ..Chat::default() })
    }
}

/// Returns `None` if `dir` is not an embedding model. `config` is its `config.json`.
pub(super) fn read(dir: &Path, config: &Value, has_template: bool) -> Result<Option<EmbeddingConfig>> {
    let modules = read_json(&dir.join(MODULES))?;
    let list = modules.as_ref().and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let pooling = read_json(&dir.join(POOLING))?;
    if pooling.is_none() && !list.iter().any(|module| class(module) == Some("Pooling")) {
        return match config["architectures"][0].as_str().filter(|class| class.ends_with("Model")) {
            Some(class) => {
                let problem = format!("{class} has no LM head, and without {POOLING} it is not an embedding model");
                Err(ModelError::field("config.json", "architectures", problem))
            }
            None => Ok(None),
        };
    }
    check_modules(list)?;
    check_pooling(&pooling.ok_or_else(|| ModelError::file(POOLING, "the file is missing"))?)?;
    if config["is_causal"] == false {
        return Err(ModelError::field("config.json", "is_causal", "bidirectional attention is not supported"));
    }
    let optional = |name: &str| read_json(&dir.join(name)).map(|json| json.unwrap_or_else(|| json!({})));
    let (transformer, model) = (optional(TRANSFORMER)?, optional(MODEL)?);
    let (transformer, model) = (Fields::new(TRANSFORMER, &transformer)?, Fields::new(MODEL, &model)?);
    check_transformer(&transformer)?;
    require(&model, "model_type", "SentenceTransformer")?;
    // A tokenizer without a limit has 1e30, which is not read as an integer.
    let tokenizer_limit = optional("tokenizer_config.json")?["model_max_length"].as_u64().map(|limit| limit as usize);
    let normalizes = list.iter().any(|module| class(module) == Some("Normalize"));
    let hidden = config["hidden_size"].as_u64().map_or(usize::MAX, |hidden| hidden as usize);
    Ok(Some(EmbeddingConfig {
        prompt: default_prompt(&model)?.to_owned(),
        chat: chat_input(&transformer, has_template)?,
        max_tokens: transformer.count("max_seq_length", usize::MAX)?.or(tokenizer_limit),
        dimensions: model.count("truncate_dim", hidden)?,
        keeps_length: !normalizes && model.string("similarity_fn_name")?.is_some_and(|name| name != "cosine"),
    }))
}

/// The class name of a module, if it is part of sentence-transformers. Its package differs between versions.
fn class(module: &Value) -> Option<&str> {
    module["type"].as_str()?.strip_prefix("sentence_transformers.")?.rsplit('.').next()
}

fn check_modules(modules: &[Value]) -> Result<()> {
    for (index, module) in modules.iter().enumerate() {
        match (index, class(module), module["path"].as_str()) {
            (0, Some("Transformer"), Some(""))
            | (1, Some("Pooling"), Some("1_Pooling"))
            | (2, Some("Normalize"), _) => {}
            _ => {
                let problem = format!(
                    "the module {} in {} is not supported; expected Transformer in the model's directory, Pooling in \
                     1_Pooling, and optionally Normalize",
                    show(&module["type"]),
                    show(&module["path"])
                );
                return Err(ModelError::file(MODULES, problem));
            }
        }
    }
    Ok(())
}

fn check_pooling(pooling: &Value) -> Result<()> {
    let fields = Fields::new(POOLING, pooling)?;
    // Older versions have one flag per mode.
    let flags = fields.iter().filter(|(_, on)| **on == true).filter_map(|(name, _)| name.strip_prefix("pooling_mode_"));
    let modes = match fields.raw("pooling_mode") {
        None => flags.collect(),
        Some(Value::String(mode)) => json!([mode]),
        Some(modes) => modes.clone(),
    };
    match modes == json!(["lasttoken"]) {
        true => Ok(()),
        false => Err(fields.error("pooling_mode", format!("{} is not supported; expected lasttoken", show(&modes)))),
    }
}

fn check_transformer(transformer: &Fields<'_>) -> Result<()> {
    require(transformer, "transformer_task", "feature-extraction")?;
    require(transformer, "module_output_name", "token_embeddings")?;
    let read = ["transformer_task", "module_output_name", "modality_config", "processing_kwargs", "max_seq_length"];
    // The lengths apply only to `encode_query` and `encode_document`.
    let without_effect = ["unpad_inputs", "query_length", "document_length"];
    reject_others(transformer, &[&read[..], &without_effect].concat())
}

fn chat_input(transformer: &Fields<'_>, has_template: bool) -> Result<Option<ChatInput>> {
    let mut ending = Ending::Message;
    if let Some(processing) = transformer.object("processing_kwargs")? {
        reject_others(&processing, &["chat_template", "image", "audio", "video"])?;
        if let Some(arguments) = processing.object("chat_template")? {
            reject_others(&arguments, &["add_generation_prompt"])?;
            if arguments.bool("add_generation_prompt")? == Some(true) {
                ending = Ending::GenerationPrompt;
            }
        }
    }
    let Some(modalities) = transformer.object("modality_config")? else { return Ok(None) };
    // If there is a `message` modality, texts are converted to it.
    let is_chat = modalities.has("message");
    let name = if is_chat { "message" } else { "text" };
    let modality = modalities.required(name, modalities.object(name)?)?;
    require(&modality, "method", "forward")?;
    require(&modality, "method_output_name", "last_hidden_state")?;
    match modality.string("format")? {
        _ if !is_chat => Ok(None),
        _ if !has_template => Err(modalities.error(name, "the model has no chat template")),
        Some(format @ ("flat" | "structured")) => Ok(Some(ChatInput { structured: format == "structured", ending })),
        _ => Err(modality.error("format", "expected \"flat\" or \"structured\"")),
    }
}

fn default_prompt<'a>(model: &Fields<'a>) -> Result<&'a str> {
    let Some(name) = model.string("default_prompt_name")? else { return Ok("") };
    let prompts = model.required("prompts", model.object("prompts")?)?;
    prompts.required(name, prompts.string(name)?)
}

/// The field must be absent or `expected`.
fn require(fields: &Fields<'_>, name: &str, expected: &str) -> Result<()> {
    match fields.string(name)?.filter(|found| *found != expected) {
        Some(found) => Err(fields.error(name, format!("{found:?} is not supported; expected {expected:?}"))),
        None => Ok(()),
    }
}

/// Rejects every field other than `known`, unless it is null, false or empty.
fn reject_others(fields: &Fields<'_>, known: &[&str]) -> Result<()> {
    let is_off = |value: &Value| [Value::Null, json!(false), json!({})].contains(value);
    match fields.iter().find(|(name, value)| !known.contains(name) && !is_off(value)) {
        Some((name, value)) => Err(fields.error(name, format!("{} is not supported", show(value)))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a last-token model in which `file` is replaced by `content`.
    fn read_with(file: &str, content: Value) -> Result<Option<EmbeddingConfig>> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("1_Pooling")).unwrap();
        let defaults = [(POOLING, json!({"pooling_mode": "lasttoken"})), ("config.json", json!({"hidden_size": 8}))];
        for (file, content) in defaults.into_iter().chain([(file, content)]) {
            std::fs::write(dir.path().join(file), content.to_string()).unwrap();
        }
        read(dir.path(), &read_json(&dir.path().join("config.json"))?.unwrap(), false)
    }

    #[test]
    fn unsupported_settings_are_rejected_by_name() {
        let module =
            |class: &str, path: &str| json!({"type": format!("sentence_transformers.models.{class}"), "path": path});
        let dense = json!([module("Transformer", ""), module("Pooling", "1_Pooling"), module("Dense", "2_Dense")]);
        for (file, content, expected) in [
            (MODULES, dense, "models.Dense\" in \"2_Dense\""),
            (MODULES, json!([{"type": "custom_st.Transformer", "path": ""}]), "custom_st.Transformer"),
            (POOLING, json!({"pooling_mode": "mean"}), "[\"mean\"]"),
            (POOLING, json!({"pooling_mode": ["lasttoken", "max"]}), "\"max\""),
            (POOLING, json!({"pooling_mode_lasttoken": true, "pooling_mode_cls_token": true}), "cls_token"),
            ("config.json", json!({"is_causal": false}), "`is_causal`"),
            (TRANSFORMER, json!({"do_lower_case": true}), "`do_lower_case`"),
            (TRANSFORMER, json!({"transformer_task": "fill-mask"}), "`transformer_task`"),
            (TRANSFORMER, json!({"processing_kwargs": {"text": {"add_special_tokens": false}}}), "kwargs.text`"),
            (TRANSFORMER, json!({"modality_config": {"message": {"format": "flat"}}}), "no chat template"),
            (TRANSFORMER, json!({"modality_config": {"text": {"method": "encode"}}}), "text.method`"),
            (MODEL, json!({"model_type": "SparseEncoder"}), "SparseEncoder"),
            (MODEL, json!({"default_prompt_name": "query", "prompts": {}}), "`prompts.query`"),
            (MODEL, json!({"truncate_dim": 9}), "`truncate_dim`"),
        ] {
            let error = read_with(file, content).unwrap_err().to_string();
            assert!(error.starts_with(file) && error.contains(expected), "{error}");
        }
    }

    #[test]
    fn older_versions_are_read() {
        let config = read_with(TRANSFORMER, json!({"max_seq_length": 512, "do_lower_case": false})).unwrap();
        assert_eq!(config, Some(EmbeddingConfig { max_tokens: Some(512), ..EmbeddingConfig::default() }));
    }

    #[test]
    fn a_decoder_without_a_head_needs_pooling() {
        let dir = tempfile::tempdir().unwrap();
        let read = |class: &str| read(dir.path(), &json!({"architectures": [class]}), false);
        assert_eq!(read("LlamaForCausalLM").unwrap(), None);
        assert!(read("LlamaModel").unwrap_err().to_string().contains("LlamaModel has no LM head"));
    }
}
