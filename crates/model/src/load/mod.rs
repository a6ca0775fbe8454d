//! Opens a model: a Hugging Face directory, a GGUF file, or a directory that contains one GGUF model.

mod assistant;
mod conversion;
mod encoder;
pub(crate) mod head;
mod modules;
mod pooler;
mod score_head;
mod sentence_transformers;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use distkv_compute::device::tensor::RawTensor;
use distkv_support::json::read_json;
use serde_json::Value;

use crate::config::ModelConfig;
use crate::encoder::EncoderModel;
use crate::families::ParsedConfig;
use crate::gguf::{self, GgufWeights};
use crate::hf::{self, GenerationDefaults, Overrides};
use crate::mapping::Mapping;
use crate::params::OptionalParams;
use crate::rope::RopeScaling;
use crate::safetensors::{SafetensorsWeights, has_lm_head};
use crate::vision::{LanguageModel, PROCESSOR_FILES, Vision, has_tower, is_mmproj};
use crate::weights::{Param, WeightSource};
use distkv_error::model::{ModelError, Result};
use distkv_text::chat::ChatTemplate;
use distkv_text::tokenizer::Tokenizer;

pub use crate::encoder::{Pooling, PoolingMode};
pub use crate::hf::conversion::{Conversion, Convert, PoolerConfig, Task};
pub use assistant::is_assistant;
pub use encoder::Classifier;
pub use modules::is_dense_folder;
pub use pooler::{Activation, PairFormat, Pooler};
pub use score_head::ScoreHead;
pub use sentence_transformers::EmbeddingConfig;

/// The files of a Hugging Face directory that are read, other than the tokenizer and the weights.
pub const METADATA_FILES: [&str; 13] = [
    "config.json",
    "generation_config.json",
    "hf_quant_config.json",
    "model.safetensors.index.json",
    "tokenizer_config.json",
    "chat_template.jinja",
    "chat_template.json",
    "modules.json",
    "config_sentence_transformers.json",
    "sentence_bert_config.json",
    "1_Pooling/config.json",
    PROCESSOR_FILES[0],
    PROCESSOR_FILES[1],
];
pub const NO_GGUF_ASSISTANT: &str =
    "an assistant must be a directory or a repository with safetensors files, even if its model is a GGUF file";

/// An opened model.
pub struct ModelFiles {
    pub config: ModelConfig,
    pub params: OptionalParams,
    /// RoPE scaling method, for display only; `config.rope` already includes it.
    pub scaling: RopeScaling,
    /// Memory-mapped weights.
    pub weights: Arc<dyn WeightSource>,
    pub tokenizer: Option<Tokenizer>,
    pub chat: Option<ChatTemplate>,
    /// The directory or the GGUF file; empty for a model that has no files.
    pub path: PathBuf,
    /// What was changed in `config.json`.
    pub overrides: Overrides,
    /// The file or directory name without extension; `org/name` for a snapshot in the Hugging Face cache.
    pub name: String,
    /// Sampling defaults recommended by the model's author.
    pub generation: GenerationDefaults,
    /// Set for an embedding model, and for every encoder.
    pub embedding: Option<EmbeddingConfig>,
    /// Set for an encoder. Then `config` has only its sizes, and `weights` only their total.
    pub encoder: Option<EncoderModel>,
    pub pooler: Pooler,
    /// Set for a decoder that classifies, if it is opened with its weights.
    pub score_head: Option<Arc<ScoreHead>>,
    /// `config.json`, if it describes a vision tower.
    pub multimodal_config: Option<Value>,
    /// The tower, if the caller has [opened](crate::vision::open) it.
    pub vision: Option<Arc<Vision>>,
    pub expected: Expected,
}

impl<'a> From<&'a ModelFiles> for LanguageModel<'a> {
    fn from(files: &'a ModelFiles) -> Self {
        let ModelFiles { config, path, tokenizer, multimodal_config, .. } = files;
        Self { config, path, tokenizer: tokenizer.as_ref(), multimodal_config: multimodal_config.as_ref() }
    }
}

/// What is known of the weights without their files; see [`ModelFiles::expected_weights`].
pub enum Expected {
    /// A `quantization_config`, or null.
    Config(Value),
    /// Tensors of the right shapes and types, such as those of GGUF files of which only the headers have been downloaded.
    Headers(Arc<dyn WeightSource>),
}

impl Expected {
    fn of_config(config: &Value) -> Self {
        let found = [config, &config["text_config"]].into_iter().find_map(|it| it.get("quantization_config"));
        let mut quantization = found.cloned().unwrap_or_default();
        // DeepSeek V4 has this field at the top level.
        if let (Some(fields), Some(dtype)) = (quantization.as_object_mut(), config.get("expert_dtype")) {
            fields.insert("expert_dtype".into(), dtype.clone());
        }
        Self::Config(quantization)
    }
}

impl ModelFiles {
    /// A model without a tokenizer, a chat template or sampling defaults.
    pub(crate) fn new(name: String, parsed: ParsedConfig, weights: Arc<dyn WeightSource>) -> Self {
        let ParsedConfig { model, params, scaling } = parsed;
        let generation = GenerationDefaults::default();
        Self {
            config: model,
            params,
            scaling,
            weights,
            tokenizer: None,
            chat: None,
            name,
            generation,
            embedding: None,
            encoder: None,
            pooler: Pooler::default(),
            score_head: None,
            multimodal_config: None,
            vision: None,
            expected: Expected::Config(Value::Null),
            path: PathBuf::new(),
            overrides: Overrides::default(),
        }
    }

    /// The weights, or without their files, ones of the same shapes and types whose values mean nothing.
    pub fn expected_weights(&self) -> Result<Arc<dyn WeightSource>> {
        Ok(match &self.expected {
            _ if self.weights.total_bytes() > 0 => self.weights.clone(),
            Expected::Config(config) => Arc::new(hf::ExpectedWeights::new(&self.config, &self.params, config)?),
            Expected::Headers(weights) => weights.clone(),
        })
    }

    /// Returns the chat template, or an error if the model has none.
    pub fn chat(&self) -> Result<&ChatTemplate> {
        self.chat.as_ref().ok_or_else(|| {
            let problem = format!("{} has no chat template; use plain completions instead", self.name);
            ModelError::Chat(problem)
        })
    }
}

/// Opens the model at `path`. Reads the configuration, tensor headers and tokenizer; weights are read on demand.
pub fn open(path: &Path) -> Result<ModelFiles> {
    open_with(path, &Overrides::default())
}

/// Like [`open`], with changes to `config.json`.
pub fn open_with(path: &Path, overrides: &Overrides) -> Result<ModelFiles> {
    let meta = std::fs::metadata(path).map_err(|e| ModelError::io(path, e))?;
    if !meta.is_dir() {
        return open_gguf(path, overrides, true);
    }
    let mut files = Vec::new();
    let mut safetensors = false;
    for entry in std::fs::read_dir(path).map_err(|e| ModelError::io(path, e))? {
        let file = entry.map_err(|e| ModelError::io(path, e))?.path();
        let is = |extension: &str| file.extension().is_some_and(|e| e.eq_ignore_ascii_case(extension));
        safetensors |= is("safetensors");
        // Count a split model once, by its first file.
        if is("gguf") && !is_mmproj(&file) && split_part(&file).is_none_or(|part| part.index == 1) {
            files.push(file);
        }
    }
    // Some repositories ship a GGUF together with the original model's config.json.
    if path.join("config.json").exists() && (safetensors || files.is_empty()) {
        return open_hf(path, overrides, true);
    }
    match files.as_slice() {
        [file] => open_gguf(file, overrides, true),
        [] => Err(ModelError::path(path, "the directory has neither a config.json nor a .gguf file")),
        _ => {
            let problem = format!("the directory has {} .gguf files; give the path of one of them", files.len());
            Err(ModelError::path(path, problem))
        }
    }
}

/// Placeholder for a model opened without weights.
struct NoWeights;

impl WeightSource for NoWeights {
    fn get(&self, _: Param) -> Option<RawTensor<'_>> {
        None
    }

    fn total_bytes(&self) -> u64 {
        0
    }
}

/// Opens only a model's configuration, for inspection. `path` is a `config.json` under any name, or a directory that
/// has one and no weights. Returns `None` for any other path.
pub fn open_config(path: &Path, overrides: &Overrides) -> Result<Option<ModelFiles>> {
    let is_config = path.is_file() && path.extension().is_some_and(|extension| extension == "json");
    if is_config && !overrides.is_assistant && path.file_name().is_some_and(|name| name != "config.json") {
        // Ignore the other files in the directory: they may belong to another model.
        let mut config = read_json(path)?.ok_or_else(|| ModelError::path(path, "the file was not found"))?;
        overrides.apply(&mut config)?;
        if let Some(family) = encoder::family(&config) {
            return Ok(Some(ModelFiles { name: name(path), ..encoder::open(family, config, None, false)? }));
        }
        let (config, _) = overrides.conversion.prepare(config, false)?;
        let mut parsed = hf::parse(&config, None).map_err(hf::suggest_overrides)?;
        if overrides.wants_head {
            head::expect(&mut parsed.model, &config);
        }
        let files = ModelFiles::new(name(path), parsed, Arc::new(NoWeights));
        return Ok(Some(ModelFiles { expected: Expected::of_config(&config), ..files }));
    }
    // The parent of a bare file name is empty.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let dir = if is_config { parent } else { path };
    let Ok(entries) = std::fs::read_dir(dir) else { return Ok(None) };
    let is_weights = |name: &str| name.ends_with(".gguf") || name.contains(".safetensors");
    let mut names = entries.flatten().map(|file| file.file_name().to_string_lossy().to_lowercase());
    if !is_config && (names.any(|name| is_weights(&name)) || !dir.join("config.json").exists()) {
        return Ok(None);
    }
    open_hf(dir, overrides, false).map(Some)
}

/// Opens a Hugging Face directory or a GGUF file whose weights have not been downloaded.
pub fn open_without_weights(path: &Path, overrides: &Overrides) -> Result<ModelFiles> {
    if path.is_dir() { open_hf(path, overrides, false) } else { open_gguf(path, overrides, false) }
}

/// Opens a directory that has only safetensors files, as the weights of a model that is already known. The result has that
/// model's prediction head only if the files have it.
pub fn open_weights(dir: &Path, known: &ModelConfig, params: OptionalParams) -> Result<ModelFiles> {
    let mut model = known.without_head();
    let mut weights = open_safetensors(dir, &model, params)?;
    if known.has_head() {
        head::add_from(dir, &mut model, params, &mut weights)?;
    }
    let parsed = ParsedConfig { model, params, scaling: RopeScaling::Default };
    Ok(ModelFiles { path: dir.into(), ..ModelFiles::new(name(dir), parsed, weights) })
}

fn open_safetensors(dir: &Path, config: &ModelConfig, params: OptionalParams) -> Result<Arc<dyn WeightSource>> {
    Ok(Arc::new(SafetensorsWeights::open(dir, config, params)?))
}

fn open_hf(dir: &Path, overrides: &Overrides, weights: bool) -> Result<ModelFiles> {
    let mut config = read_json(&dir.join("config.json"))?
        .ok_or_else(|| ModelError::path(dir, "the directory has no config.json"))?;
    if overrides.is_assistant {
        return assistant::open(dir, &config, weights);
    }
    overrides.apply(&mut config)?;
    let (mut files, head) = match encoder::family(&config) {
        Some(family) => (encoder::open(family, config.clone(), Some(dir), weights)?, None),
        None => {
            let (decoder, head) = overrides.conversion.prepare(config.clone(), dir.join("1_Pooling").exists())?;
            (open_decoder(dir, decoder, weights, overrides.wants_head)?, head)
        }
    };
    overrides.conversion.apply(&mut files, &config, head)?;
    if let ignored @ [_, ..] = hf::known::ignored(&config).as_slice()
        && weights
    {
        tracing::info!(fields = ignored.join(", "), "ignoring fields of config.json that transformers does not read");
    }
    Ok(ModelFiles { overrides: overrides.clone(), ..files })
}

fn open_decoder(dir: &Path, config: Value, has_weights: bool, wants_head: bool) -> Result<ModelFiles> {
    let generation = read_json(&dir.join("generation_config.json"))?;
    let mut parsed = hf::parse(&config, generation.as_ref()).map_err(hf::suggest_overrides)?;
    let mut expected = Expected::of_config(&config);
    if let Some(mut file) = read_json(&dir.join("hf_quant_config.json"))? {
        hf::check_modelopt(&file)?;
        expected = Expected::Config(file["quantization"].take());
    }
    let tokenizer = sentence_transformers::with_case(dir, Tokenizer::open(dir)?)?;
    // Also stop at the tokenizer's EOS token, if it is within the model's vocabulary.
    let eos = tokenizer.as_ref().and_then(Tokenizer::eos).filter(|id| (*id as usize) < parsed.model.vocab);
    if let Some(eos) = eos.filter(|eos| !parsed.model.eos.contains(eos)) {
        parsed.model.eos.push(eos);
    }
    let chat = ChatTemplate::open(dir, config["model_type"].as_str().unwrap_or_default())?;
    let embedding = sentence_transformers::read(dir, &config, chat.is_some())?;
    // An embedding model's checkpoint has no LM head, regardless of its configuration.
    parsed.model.tied_embeddings |= embedding.is_some();
    // In a multimodal model, the top-level and text configurations may disagree on tied embeddings, so look for an
    // `lm_head` tensor.
    if has_weights && !parsed.model.tied_embeddings && config["tie_word_embeddings"] == true {
        parsed.model.tied_embeddings = !has_lm_head(dir)?;
    }
    let mut weights =
        if has_weights { open_safetensors(dir, &parsed.model, parsed.params)? } else { Arc::new(NoWeights) };
    match (wants_head && embedding.is_none(), has_weights) {
        (true, true) => head::add_from(dir, &mut parsed.model, parsed.params, &mut weights)?,
        (true, false) => head::expect(&mut parsed.model, &config),
        (false, _) => {}
    }
    let generation = generation.as_ref().map(hf::parse_generation).transpose()?.unwrap_or_default();
    Ok(ModelFiles {
        tokenizer,
        chat,
        generation,
        embedding,
        expected,
        path: dir.into(),
        multimodal_config: Some(config).filter(has_tower),
        ..ModelFiles::new(name(dir), parsed, weights)
    })
}

/// All files of the GGUF model that `path` is a part of, in order.
pub fn gguf_parts(path: &Path) -> Vec<PathBuf> {
    let Some(SplitPart { name, count, .. }) = split_part(path) else { return vec![path.to_owned()] };
    (1..=count).map(|i| path.with_file_name(format!("{name}-{i:05}-of-{count:05}.gguf"))).collect()
}

fn open_gguf(path: &Path, overrides: &Overrides, weights: bool) -> Result<ModelFiles> {
    if overrides.is_assistant {
        return Err(ModelError::path(path, NO_GGUF_ASSISTANT));
    }
    if !overrides.is_empty() {
        return Err(ModelError::path(path, "--hf-overrides changes config.json, which a GGUF model does not have"));
    }
    let paths = gguf_parts(path);
    let files = paths.iter().map(|path| Mapping::open(path).map(Arc::new)).collect::<Result<Vec<_>>>()?;
    let mapping = &files[0];
    let mut parsed = gguf::parse(mapping.name(), mapping.bytes())?;
    for file in &files[1..] {
        parsed.join(gguf::parse(file.name(), file.bytes())?)?;
    }
    let count = parsed.get("split.count").and_then(|count| count.as_u64()).unwrap_or(1).max(1);
    if count != files.len() as u64 {
        let problem = format!(
            "expected {count} files, but found {}; a split model's files must be named NAME-00001-of-{count:05}.gguf",
            files.len()
        );
        return Err(ModelError::field(mapping.name(), "split.count", problem));
    }
    let mut config = gguf::read_config(&parsed)?;
    let open = |model: &ModelConfig| -> Result<Arc<dyn WeightSource>> {
        Ok(Arc::new(GgufWeights::new(files.clone(), &parsed, model, config.params)?))
    };
    let mut tensors = open(&config.model)?;
    if overrides.wants_head {
        head::add(&mut config.model, &mut tensors, open)?;
    }
    let weights = if weights { tensors.clone() } else { Arc::new(NoWeights) };
    let tokenizer = crate::gguf::read_tokenizer(&parsed)?;
    let template = parsed.get("tokenizer.chat_template").and_then(|v| v.as_str()).filter(|it| !it.trim().is_empty());
    let chat = match (template, &tokenizer) {
        (Some(template), Some(tokenizer)) => {
            // Converters write -1 for a token that the model lacks.
            let id = |(name, key)| Some((name, gguf::token_id(&parsed, key, config.model.vocab).ok()??));
            let further = [("pad_token", "padding"), ("unk_token", "unknown")].into_iter().filter_map(id);
            Some(ChatTemplate::with_token_ids(mapping.name(), template, tokenizer, further)?)
        }
        _ => None,
    };
    // Release the header's pages; the vocabulary strings are not read again.
    let header = parsed.tensors.iter().filter(|t| t.file == 0).map(|t| t.start).min().unwrap_or(mapping.bytes().len());
    mapping.release(0, header);
    let mut files = ModelFiles {
        config: config.model,
        params: config.params,
        scaling: config.scaling,
        weights,
        tokenizer,
        chat,
        path: path.into(),
        overrides: Overrides::default(),
        name: name(path),
        generation: gguf::read_sampling(&parsed)?,
        embedding: config.is_embedding.then(EmbeddingConfig::default),
        encoder: None,
        pooler: Pooler::default(),
        score_head: None,
        multimodal_config: None,
        vision: None,
        expected: Expected::Headers(tensors),
    };
    overrides.conversion.apply(&mut files, &Value::Null, None)?;
    Ok(files)
}

/// One file of a split GGUF: `NAME-00002-of-00003.gguf`.
struct SplitPart {
    name: String,
    index: usize,
    count: usize,
}

fn split_part(path: &Path) -> Option<SplitPart> {
    let stem = path.file_stem()?.to_str()?;
    let (start, count) = stem.rsplit_once("-of-")?;
    let (name, index) = start.rsplit_once('-')?;
    let number = |text: &str| (text.len() == 5).then(|| text.parse().ok()).flatten();
    let index = number(index)?;
    let count = number(count)?;
    (1..=count).contains(&index).then(|| SplitPart { name: name.to_owned(), index, count })
}

/// The [name](ModelFiles::name) of the model at `path`.
pub fn name(path: &Path) -> String {
    // A path such as `.` has no file name until it is canonicalized.
    let canonical: PathBuf = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    // In the Hugging Face cache, the directory is named after the commit.
    let mut ancestors = path.ancestors().skip(1).filter_map(|folder| folder.file_name()?.to_str());
    if let (Some("snapshots"), Some(repo)) = (ancestors.next(), ancestors.next())
        && let Some((org, name)) = repo.strip_prefix("models--").and_then(|repo| repo.split_once("--"))
    {
        return format!("{org}/{name}");
    }
    if let Some(part) = split_part(&canonical) {
        return part.name;
    }
    let name = if canonical.is_dir() { canonical.file_name() } else { canonical.file_stem() };
    name.map_or_else(|| "model".to_owned(), |n| n.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests;
