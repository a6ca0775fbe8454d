//! Decides whether a model generates, embeds or classifies: by its files, and by vLLM's options `--runner`, `--convert`
//! and `--pooler-config`.

use std::sync::Arc;

use serde_json::{Value, json};

use super::encoder::CLASSIFIER_CLASS;
use super::score_head::HeadSource;
use super::{Activation, EmbeddingConfig, ModelFiles, PairFormat, Pooling, PoolingMode, read_json};
use crate::hf;
use crate::hf::conversion::{Conversion, Convert, PoolerConfig, PoolingType, Task};
use distkv_error::model::{ModelError, Result};
use distkv_text::chat::Ending;

/// The fields of a decoder's `config.json` that only concern it as a classifier.
const HEAD_FIELDS: [&str; 9] = [
    "classifier_from_token",
    "is_original_qwen3_reranker",
    "method",
    "num_labels",
    "problem_type",
    "sbert_ce_default_activation_function",
    "sentence_transformers",
    "use_pad_token",
    "use_sep_token",
];

impl Conversion {
    fn task(&self) -> Option<Task> {
        if let Convert::To(task) = self.convert { Some(task) } else { self.pooler.task }
    }

    /// Turns a decoder's `config.json` into that of a language model, which can be opened. Also returns the source of its
    /// head if it is to classify. It `has_pooling` if sentence-transformers has saved it as an embedding model.
    pub(super) fn prepare(&self, mut config: Value, has_pooling: bool) -> Result<(Value, Option<HeadSource>)> {
        let class = config["architectures"][0].as_str().unwrap_or_default().to_owned();
        let source = HeadSource::of(&config)?;
        let is_wanted = self.pools == Some(true) || self.task().is_some();
        let bare = class.strip_suffix("Model").filter(|_| is_wanted && !has_pooling);
        let stem = class.strip_suffix(CLASSIFIER_CLASS).or(bare).map(|stem| stem.trim_end_matches("Text"));
        let is_generator = |name: &&str| {
            matches!(stem.and_then(|it| name.strip_prefix(it)), Some("ForCausalLM" | "ForConditionalGeneration"))
        };
        if let Some(generator) = hf::supported().map(|(_, name)| *name).find(is_generator) {
            config["architectures"] = json!([generator]);
            if source == HeadSource::Stored {
                config["tie_word_embeddings"] = true.into();
            }
        }
        for part in ["", "/text_config"] {
            let fields = config.pointer_mut(part).and_then(Value::as_object_mut);
            fields.into_iter().for_each(|fields| fields.retain(|name, _| !HEAD_FIELDS.contains(&name.as_str())));
        }
        let has_head = class.ends_with(CLASSIFIER_CLASS) || source != HeadSource::Stored && self.pools != Some(false);
        Ok((config, self.task().map_or(has_head, |task| task == Task::Classify).then_some(source)))
    }

    /// `config` is the model's `config.json`, or null, and `head` is the result of [`prepare`](Self::prepare).
    pub(super) fn apply(&self, files: &mut ModelFiles, config: &Value, head: Option<HeadSource>) -> Result<()> {
        let path = files.path.clone();
        let refuse = |problem: &str| Err(ModelError::path(&path, problem));
        if self.pooler.task.is_some_and(|task| Some(task) != self.task()) {
            return refuse("--convert and the task of --pooler-config differ");
        }
        if let Some(head) = &head {
            let classifier = head.classifier(config)?;
            files.score_head = head.read(files, classifier.labels.len())?.map(Arc::new);
            files.embedding = Some(EmbeddingConfig { classifier: Some(classifier), ..EmbeddingConfig::default() });
        }
        let classifies = |files: &ModelFiles| files.embedding.as_ref().is_some_and(|it| it.classifier.is_some());
        match self.task() {
            Some(Task::Embed) if classifies(files) => files.drop_classifier(),
            Some(Task::Classify) if !classifies(files) => {
                return refuse("--convert classify: the model has no classifier");
            }
            _ => {}
        }
        let is_encoder = files.encoder.is_some();
        let only_pools = is_encoder || head.is_some() || self.pools == Some(true) || self.task().is_some();
        if only_pools && self.pools == Some(false) {
            return refuse("--runner generate: an encoder, a classifier or a converted model does not generate text");
        }
        if only_pools && files.embedding.is_none() && self.convert == Convert::None {
            return refuse("--runner pooling: the model generates text, so it needs --convert embed or classify");
        }
        if files.embedding.is_none() && !only_pools {
            return Ok(());
        }
        let classifier = files.embedding.get_or_insert_default().classifier.as_ref();
        let PoolerConfig { use_activation, logit_mean, logit_sigma, truncate_prompt_tokens, .. } = self.pooler;
        let activation = classifier.map(Activation::of).transpose()?.unwrap_or_default();
        let pairs = pair_format(files, config, head.is_some_and(|head| head != HeadSource::Stored))?;
        files.pooler = super::Pooler {
            is_encoder,
            only_pools,
            use_activation,
            activation,
            logit_mean,
            logit_sigma,
            pairs,
            truncate_prompt_tokens,
        };
        self.pooler.apply(files)
    }
}

impl PoolerConfig {
    /// For `files` that have an `embedding`.
    fn apply(&self, files: &mut ModelFiles) -> Result<()> {
        let mode = self.pooling_type.map(|given| match given {
            PoolingType::Cls => PoolingMode::Cls,
            PoolingType::Last => PoolingMode::LastToken,
            PoolingType::Mean => PoolingMode::Mean,
        });
        let own = files.embedding.get_or_insert_default().pooling.clone();
        if let Some(mode) = mode.filter(|mode| own.modes != [*mode]) {
            files.set_pooling(Pooling { modes: vec![mode], ..own })?;
        }
        let width = files.output_len();
        let embedding = files.embedding.get_or_insert_default();
        if embedding.classifier.is_some() {
            return Ok(());
        }
        if let Some(dimensions) = self.dimensions.filter(|dimensions| *dimensions > width) {
            let problem = format!("--pooler-config: dimensions is {dimensions}, but the model's vectors have {width}");
            return Err(ModelError::path(&files.path, problem));
        }
        embedding.dimensions = self.dimensions.or(embedding.dimensions);
        embedding.max_tokens = [self.max_embed_len, embedding.max_tokens].into_iter().flatten().min();
        Ok(())
    }
}

/// A model's chat template is used only if sentence-transformers would use it, because many rerankers have kept the
/// template of their base model.
fn pair_format(files: &ModelFiles, config: &Value, has_token_head: bool) -> Result<PairFormat> {
    let is_saved = files.chat.is_some() && files.path.is_dir();
    let saved = if is_saved { read_json(&files.path.join("sentence_bert_config.json"))? } else { None };
    if let Some(saved) = saved.filter(|saved| saved["modality_config"]["message"].is_object()) {
        let prompts = saved["processing_kwargs"]["chat_template"]["add_generation_prompt"] == true;
        return Ok(PairFormat::Template(if prompts { Ending::GenerationPrompt } else { Ending::Message }));
    }
    let separates = ["use_pad_token", "use_sep_token"].into_iter().find_map(|name| config[name].as_bool());
    Ok(if separates.unwrap_or(!has_token_head) { PairFormat::Segments } else { PairFormat::Concatenated })
}

impl ModelFiles {
    pub fn check_generates(&self) -> Result<()> {
        let problem = "the model computes embeddings or scores, and generates no text; use it with `distkv serve`";
        if self.pooler.only_pools { Err(ModelError::file(&self.name, problem)) } else { Ok(()) }
    }

    /// The length of an embedding, or the number of a classifier's labels.
    pub fn output_len(&self) -> usize {
        let labels = self.embedding.as_ref().and_then(|it| it.classifier.as_ref()).map(|it| it.labels.len());
        self.encoder.as_ref().map(|encoder| encoder.output_len()).or(labels).unwrap_or(self.config.hidden)
    }
}
