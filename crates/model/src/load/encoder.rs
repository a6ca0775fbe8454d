//! Opens an encoder: an embedding model, or a classifier such as a cross-encoder.

use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::modules::Modules;
use super::{EmbeddingConfig, ModelFiles, name, sentence_transformers};
use crate::config::encoder::EncoderConfig;
use crate::encoder::{EncoderModel, Pooling, PoolingMode, Tensors};
use crate::families::encoders::{ENCODERS, EncoderFamily, Sizes};
use crate::families::{MAX_DIM, ParsedConfig, Reader};
use crate::fields::ConfigFields;
use crate::hf;
use distkv_error::model::{ModelError, Result};
use distkv_support::json::show;
use distkv_text::tokenizer::Tokenizer;

const CONFIG: &str = "config.json";
/// The classes whose checkpoints are used as embedding models. Their heads are ignored, as in sentence-transformers.
const EMBEDDING_CLASSES: [&str; 4] = ["Model", "ForMaskedLM", "ForPreTraining", "ForCausalLM"];
pub(super) const CLASSIFIER_CLASS: &str = "ForSequenceClassification";

/// What the logits of a sequence classifier mean.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Classifier {
    pub labels: Vec<String>,
    /// `regression`, `single_label_classification` or `multi_label_classification`.
    pub problem_type: Option<String>,
    /// The PyTorch class that sentence-transformers applies to the logits, such as `torch.nn.modules.linear.Identity`.
    pub activation: Option<String>,
}

/// The encoder family that a `config.json` selects, if any.
pub(super) fn family(config: &Value) -> Option<&'static EncoderFamily> {
    let is_causal = config["model_type"] == "gemma3_text" && config["use_bidirectional_attention"] != true;
    ENCODERS.iter().find(|family| config["model_type"] == family.common.names[0].0).filter(|_| !is_causal)
}

/// Without `dir`, only the configuration is known.
pub(super) fn open(
    family: &'static EncoderFamily,
    mut config: Value,
    dir: Option<&Path>,
    weights: bool,
) -> Result<ModelFiles> {
    (family.prepare)(&mut config);
    let fields = &ConfigFields::new(CONFIG, &config)?;
    let reader = &Reader { fields, family: &family.common, gguf: None };
    let ParsedConfig { mut model, params, scaling } = parse(reader)?;
    let architecture = (family.architecture)(reader)?;
    model.max_positions = model.max_positions.saturating_sub(architecture.positions.first());
    if model.max_positions == 0 {
        return Err(fields.error("max_position_embeddings", "no positions follow the padding token's"));
    }
    let modules = dir.map(Modules::read).transpose()?.flatten();
    let classifier = (is_classifier(reader)? && modules.is_none()).then(|| classifier(fields)).transpose()?;
    let (pooling, head, normalizes) = match (modules, &classifier) {
        (Some(Modules { pooling, stages, normalizes }), _) => (pooling, stages, normalizes),
        (None, Some(Classifier { labels, .. })) => {
            let (mode, head) = (family.classifier)(reader, Sizes { hidden: model.hidden, labels: labels.len() })?;
            (mode.into(), head, false)
        }
        (None, None) => (PoolingMode::Mean.into(), Vec::new(), false),
    };
    let config = EncoderConfig { model: model.clone(), architecture, pooling: pooling.clone(), head };
    config.check_head().map_err(|problem| ModelError::file("modules.json", problem))?;
    let mut embedding = EmbeddingConfig { pooling, classifier, ..EmbeddingConfig::default() };
    let mut tokenizer = None;
    let mut tensors = Arc::new(Tensors::default());
    if let Some(dir) = dir {
        embedding = sentence_transformers::read_settings(dir, embedding, (config.output_len(), normalizes), false)?;
        tokenizer = sentence_transformers::with_case(dir, Tokenizer::open(dir)?)?;
        if weights {
            tensors = Arc::new(Tensors::open(dir, &config)?);
        }
    }
    embedding.max_tokens = Some(embedding.max_tokens.unwrap_or(usize::MAX).min(model.max_positions));
    let files =
        ModelFiles::new(dir.map(name).unwrap_or_default(), ParsedConfig { model, params, scaling }, tensors.clone());
    Ok(ModelFiles {
        tokenizer,
        embedding: Some(embedding),
        encoder: Some(EncoderModel { config, tensors }),
        path: dir.map(Path::to_owned).unwrap_or_default(),
        ..files
    })
}

fn parse(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let fields = reader.fields;
    if fields.raw("quantization_config").is_some() {
        return Err(fields.error("quantization_config", "quantized encoders are not supported"));
    }
    reader.require("is_decoder", false)?;
    reader.require("is_causal", false)?;
    hf::known::check(fields, reader.family)?;
    let parsed = (reader.family.describe)(reader)?;
    match parsed.model.extras.short_rope {
        Some(_) => Err(fields.error("rope_parameters", "longrope is not supported for encoders")),
        None => Ok(parsed),
    }
}

fn is_classifier(reader: &Reader<'_>) -> Result<bool> {
    let Some(classes) = reader.fields.raw("architectures") else { return Ok(false) };
    let stem = reader.family.names[0].1;
    match classes[0].as_str().and_then(|class| class.strip_prefix(stem)).map(|rest| rest.trim_start_matches("Text")) {
        Some(CLASSIFIER_CLASS) => Ok(true),
        Some(class) if EMBEDDING_CLASSES.contains(&class) => Ok(false),
        _ => {
            let problem =
                format!("{} is not supported; expected {stem}Model or {stem}{CLASSIFIER_CLASS}", show(classes));
            Err(reader.fields.error("architectures", problem))
        }
    }
}

pub(super) fn classifier(fields: &ConfigFields<'_>) -> Result<Classifier> {
    let labels = match fields.object("id2label")?.filter(|names| names.iter().next().is_some()) {
        Some(names) => {
            let label = |id: String| names.required(&id, names.string(&id)?).map(str::to_owned);
            (0..names.iter().count()).map(|id| label(id.to_string())).collect::<Result<_>>()?
        }
        None => (0..fields.count("num_labels", MAX_DIM >> 8)?.unwrap_or(2)).map(|id| format!("LABEL_{id}")).collect(),
    };
    let activation = match fields.object("sentence_transformers")? {
        Some(settings) if settings.has("activation_fn") => settings.string("activation_fn")?,
        _ => fields.string("sbert_ce_default_activation_function")?,
    };
    let problem_type = fields.string("problem_type")?.map(str::to_owned);
    Ok(Classifier { labels, problem_type, activation: activation.map(str::to_owned) })
}

impl ModelFiles {
    /// Replaces the pooling of an embedding model.
    pub fn set_pooling(&mut self, pooling: Pooling) -> Result<()> {
        let refuse = |problem: &str| ModelError::file(&self.name, format!("cannot change the pooling: {problem}"));
        let embedding = self.embedding.as_mut().ok_or_else(|| refuse("this is not an embedding model"))?;
        match &mut self.encoder {
            _ if pooling == embedding.pooling => {}
            _ if pooling.modes.is_empty() => return Err(refuse("there must be a mode")),
            _ if embedding.classifier.is_some() => return Err(refuse("a classifier's head determines it")),
            None if pooling.modes != [PoolingMode::LastToken] => return Err(refuse("a decoder pools its last token")),
            None => {}
            Some(encoder) => {
                let config = EncoderConfig { pooling: pooling.clone(), ..encoder.config.clone() };
                config.check_head().map_err(|problem| refuse(&problem))?;
                embedding.dimensions = embedding.dimensions.filter(|dimensions| *dimensions <= config.output_len());
                encoder.config = config;
            }
        }
        embedding.pooling = pooling;
        Ok(())
    }

    /// Makes an encoder that is a classifier return its pooled vectors instead of logits.
    pub fn drop_classifier(&mut self) {
        if let Some((encoder, embedding)) = self.encoder.as_mut().zip(self.embedding.as_mut())
            && embedding.classifier.take().is_some()
        {
            encoder.config.head.clear();
        }
    }
}
