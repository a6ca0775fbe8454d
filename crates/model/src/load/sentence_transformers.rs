//! The settings of embedding models and cross-encoders, as sentence-transformers saves them. A setting that would change
//! the results is either applied or rejected.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::modules::{MODULES, Modules, POOLING};
use super::{Classifier, Pooling, PoolingMode, read_json};
use crate::fields::ConfigFields;
use distkv_error::model::{ModelError, Result};
use distkv_support::json::show;
use distkv_text::chat::{Chat, Ending};
use distkv_text::tokenizer::Tokenizer;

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
    /// The prompts that the model's author has named, such as `query`.
    pub prompts: BTreeMap<String, String>,
    pub pooling: Pooling,
    /// Set if the model returns logits instead of an embedding.
    pub classifier: Option<Classifier>,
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

/// Reads the settings of a decoder. Returns `None` if `dir` is not an embedding model. `config` is its `config.json`.
pub(super) fn read(dir: &Path, config: &Value, has_template: bool) -> Result<Option<EmbeddingConfig>> {
    let modules = if Modules::score_logits(dir)? { None } else { Modules::read(dir)? };
    let Some(Modules { pooling, stages, normalizes }) = modules else {
        return match config["architectures"][0].as_str().filter(|class| class.ends_with("Model")) {
            Some(class) => {
                let problem = format!("{class} has no LM head, and without {POOLING} it is not an embedding model");
                Err(ModelError::field("config.json", "architectures", problem))
            }
            None => Ok(None),
        };
    };
    if !stages.is_empty() {
        return Err(ModelError::file(MODULES, "only a final Normalize may follow the pooling of a decoder"));
    }
    if pooling.modes != [PoolingMode::LastToken] {
        let problem = format!("{:?} is not supported for a decoder; expected lasttoken", pooling.modes);
        return Err(ModelError::field(POOLING, "pooling_mode", problem));
    }
    let hidden = config["hidden_size"].as_u64().map_or(usize::MAX, |hidden| hidden as usize);
    read_settings(dir, EmbeddingConfig { pooling, ..EmbeddingConfig::default() }, (hidden, normalizes), has_template)
        .map(Some)
}

/// Completes `known`, which has the pooling and the classifier, for a model whose modules return `len` numbers.
pub(super) fn read_settings(
    dir: &Path,
    mut known: EmbeddingConfig,
    (len, normalizes): (usize, bool),
    has_template: bool,
) -> Result<EmbeddingConfig> {
    let transformer = optional(dir, TRANSFORMER)?;
    let model = optional(dir, MODEL)?;
    let transformer = ConfigFields::new(TRANSFORMER, &transformer)?;
    let model = ConfigFields::new(MODEL, &model)?;
    let task = if known.classifier.is_some() { &CLASSIFICATION } else { &EMBEDDING };
    check_transformer(&transformer, task)?;
    require(&model, "model_type", task.model_type)?;
    if let Some((classifier, activation)) = known.classifier.as_mut().zip(model.string("activation_fn")?) {
        classifier.activation = Some(activation.to_owned());
    }
    // A tokenizer without a limit has 1e30, which is not read as an integer.
    let tokenizer_limit =
        optional(dir, "tokenizer_config.json")?["model_max_length"].as_u64().map(|limit| limit as usize);
    let prompts = model.object("prompts")?.into_iter().flat_map(|prompts| prompts.iter());
    Ok(EmbeddingConfig {
        prompt: default_prompt(&model)?.to_owned(),
        prompts: prompts.filter_map(|(name, prompt)| Some((name.to_owned(), prompt.as_str()?.to_owned()))).collect(),
        chat: chat_input(&transformer, task, has_template)?,
        max_tokens: transformer.count("max_seq_length", usize::MAX)?.or(tokenizer_limit),
        dimensions: model.count("truncate_dim", len)?,
        keeps_length: !normalizes && model.string("similarity_fn_name")?.is_some_and(|name| name != "cosine"),
        ..known
    })
}

/// Applies the setting `do_lower_case` to the tokenizer of the model in `dir`.
pub(super) fn with_case(dir: &Path, tokenizer: Option<Tokenizer>) -> Result<Option<Tokenizer>> {
    match ConfigFields::new(TRANSFORMER, &optional(dir, TRANSFORMER)?)?.bool("do_lower_case")? {
        Some(true) => tokenizer.as_ref().map(Tokenizer::lowercasing).transpose(),
        _ => Ok(tokenizer),
    }
}

fn optional(dir: &Path, name: &str) -> Result<Value> {
    Ok(read_json(&dir.join(name))?.unwrap_or_else(|| json!({})))
}

/// The values that sentence-transformers saves for one kind of model.
struct Task {
    model_type: &'static str,
    name: &'static str,
    module_output: &'static str,
    method_output: &'static str,
}

const EMBEDDING: Task = Task {
    model_type: "SentenceTransformer",
    name: "feature-extraction",
    module_output: "token_embeddings",
    method_output: "last_hidden_state",
};
const CLASSIFICATION: Task = Task {
    model_type: "CrossEncoder",
    name: "sequence-classification",
    module_output: "scores",
    method_output: "logits",
};

fn check_transformer(transformer: &ConfigFields<'_>, task: &Task) -> Result<()> {
    require(transformer, "transformer_task", task.name)?;
    require(transformer, "module_output_name", task.module_output)?;
    let read = ["transformer_task", "module_output_name", "modality_config", "processing_kwargs"];
    // The lengths apply only to `encode_query` and `encode_document`.
    let without_effect = ["unpad_inputs", "query_length", "document_length"];
    reject_others(transformer, &[&read[..], &["max_seq_length", "do_lower_case"], &without_effect].concat())
}

fn chat_input(transformer: &ConfigFields<'_>, task: &Task, has_template: bool) -> Result<Option<ChatInput>> {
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
    require(&modality, "method_output_name", task.method_output)?;
    match modality.string("format")? {
        _ if !is_chat => Ok(None),
        _ if !has_template => Err(modalities.error(name, "the model has no chat template")),
        Some(format @ ("flat" | "structured")) => Ok(Some(ChatInput { structured: format == "structured", ending })),
        _ => Err(modality.error("format", "expected \"flat\" or \"structured\"")),
    }
}

fn default_prompt<'a>(model: &ConfigFields<'a>) -> Result<&'a str> {
    let Some(name) = model.string("default_prompt_name")? else { return Ok("") };
    let prompts = model.required("prompts", model.object("prompts")?)?;
    prompts.required(name, prompts.string(name)?)
}

/// The field must be absent or `expected`.
pub(super) fn require(fields: &ConfigFields<'_>, name: &str, expected: &str) -> Result<()> {
    match fields.string(name)?.filter(|found| *found != expected) {
        Some(found) => Err(fields.error(name, format!("{found:?} is not supported; expected {expected:?}"))),
        None => Ok(()),
    }
}

/// Rejects every field other than `known`, unless it is null, false or empty.
pub(super) fn reject_others(fields: &ConfigFields<'_>, known: &[&str]) -> Result<()> {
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
    fn a_reranker_that_scores_logits_is_opened_as_a_language_model() {
        let modules = json!([
            {"type": "sentence_transformers.base.modules.transformer.Transformer", "path": ""},
            {"type": "sentence_transformers.cross_encoder.modules.logit_score.LogitScore", "path": "1_LogitScore"},
        ]);
        assert!(read_with(MODULES, modules).unwrap().is_none());
    }

    #[test]
    fn unsupported_settings_are_rejected_by_name() {
        let module =
            |class: &str, path: &str| json!({"type": format!("sentence_transformers.models.{class}"), "path": path});
        let dense = json!([module("Transformer", ""), module("Pooling", "1_Pooling"), module("Dense", "../Dense")]);
        for (file, content, expected) in [
            (MODULES, dense, "models.Dense\" in \"../Dense\""),
            (MODULES, json!([{"type": "custom_st.Transformer", "path": ""}]), "custom_st.Transformer"),
            (POOLING, json!({"pooling_mode": "mean"}), "[Mean]"),
            (POOLING, json!({"pooling_mode": ["lasttoken", "max"]}), "Max"),
            (POOLING, json!({"pooling_mode": "median"}), "\"median\""),
            (POOLING, json!({"pooling_mode_lasttoken": true, "pooling_mode_cls_token": true}), "Cls"),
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
