//! Opens a model: a Hugging Face directory, a GGUF file, or a directory that contains one GGUF model.

mod sentence_transformers;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use distkv_compute::device::tensor::RawTensor;
use serde_json::Value;

use crate::chat::ChatTemplate;
use crate::config::ModelConfig;
use crate::error::{ModelError, Result};
use crate::families::ParsedConfig;
use crate::gguf::{self, GgufWeights};
use crate::hf::{self, GenerationDefaults, Overrides};
use crate::mapping::Mapping;
use crate::params::OptionalParams;
use crate::rope::RopeScaling;
use crate::safetensors::{SafetensorsWeights, has_lm_head};
use crate::tokenizer::Tokenizer;
use crate::vision::{PROCESSOR_FILES, Vision, is_mmproj};
use crate::weights::{Param, WeightSource};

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
/// The first of these that exists is the tokenizer.
pub const TOKENIZER_FILES: [&str; 2] = ["tokenizer.json", "tiktoken.model"];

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
    /// Set for an embedding model.
    pub embedding: Option<EmbeddingConfig>,
    /// `config.json`, if it describes a vision tower.
    pub multimodal_config: Option<Value>,
    /// The tower, if the caller has [opened](crate::vision::open) it.
    pub vision: Option<Arc<Vision>>,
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
            multimodal_config: None,
            vision: None,
            path: PathBuf::new(),
            overrides: Overrides::default(),
        }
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
    let (mut files, mut safetensors) = (Vec::new(), false);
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
    if is_config && path.file_name().is_some_and(|name| name != "config.json") {
        // Ignore the other files in the directory: they may belong to another model.
        let mut config = read_json(path)?.ok_or_else(|| ModelError::path(path, "the file was not found"))?;
        overrides.apply(&mut config);
        let parsed = hf::parse(&config, None).map_err(hf::suggest_overrides)?;
        return Ok(Some(ModelFiles::new(name(path), parsed, Arc::new(NoWeights))));
    }
    let dir = if is_config { path.parent().unwrap_or(path) } else { path };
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

/// Opens a directory that has only safetensors files, as the weights of a model that is already known.
pub fn open_weights(dir: &Path, model: &ModelConfig, params: OptionalParams) -> Result<ModelFiles> {
    let weights = Arc::new(SafetensorsWeights::open(dir, model, params)?);
    let parsed = ParsedConfig { model: model.clone(), params, scaling: RopeScaling::Default };
    Ok(ModelFiles { path: dir.into(), ..ModelFiles::new(name(dir), parsed, weights) })
}

fn open_hf(dir: &Path, overrides: &Overrides, weights: bool) -> Result<ModelFiles> {
    let mut config = read_json(&dir.join("config.json"))?
        .ok_or_else(|| ModelError::path(dir, "the directory has no config.json"))?;
    overrides.apply(&mut config);
    let generation = read_json(&dir.join("generation_config.json"))?;
    let mut parsed = hf::parse(&config, generation.as_ref()).map_err(hf::suggest_overrides)?;
    if let Some(file) = read_json(&dir.join("hf_quant_config.json"))? {
        hf::check_modelopt(&file)?;
    }
    let tokenizer = Tokenizer::open(dir)?;
    // Also stop at the tokenizer's EOS token, if it is within the model's vocabulary.
    let eos = tokenizer.as_ref().and_then(Tokenizer::eos).filter(|id| (*id as usize) < parsed.model.vocab);
    if let Some(eos) = eos.filter(|eos| !parsed.model.eos.contains(eos)) {
        parsed.model.eos.push(eos);
    }
    let chat = ChatTemplate::open(dir)?;
    let embedding = sentence_transformers::read(dir, &config, chat.is_some())?;
    // An embedding model's checkpoint has no LM head, regardless of its configuration.
    parsed.model.tied_embeddings |= embedding.is_some();
    // In a multimodal model, the top-level and text configurations may disagree on tied embeddings, so look for an
    // `lm_head` tensor.
    if weights && !parsed.model.tied_embeddings && config["tie_word_embeddings"] == true {
        parsed.model.tied_embeddings = !has_lm_head(dir)?;
    }
    let weights: Arc<dyn WeightSource> = match weights {
        true => Arc::new(SafetensorsWeights::open(dir, &parsed.model, parsed.params)?),
        false => Arc::new(NoWeights),
    };
    let generation = generation.as_ref().map(hf::parse_generation).transpose()?.unwrap_or_default();
    Ok(ModelFiles {
        tokenizer,
        chat,
        generation,
        embedding,
        path: dir.into(),
        overrides: overrides.clone(),
        multimodal_config: Some(config).filter(|config| !config["vision_config"].is_null()),
        ..ModelFiles::new(name(dir), parsed, weights)
    })
}

/// All files of the GGUF model that `path` is a part of, in order.
pub fn gguf_parts(path: &Path) -> Vec<PathBuf> {
    let Some(SplitPart { name, count, .. }) = split_part(path) else { return vec![path.to_owned()] };
    (1..=count).map(|i| path.with_file_name(format!("{name}-{i:05}-of-{count:05}.gguf"))).collect()
}

fn open_gguf(path: &Path, overrides: &Overrides, weights: bool) -> Result<ModelFiles> {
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
    let config = gguf::read_config(&parsed)?;
    let weights: Arc<dyn WeightSource> = match weights {
        true => Arc::new(GgufWeights::new(files.clone(), &parsed, &config.model, config.params)?),
        false => Arc::new(NoWeights),
    };
    let tokenizer = Tokenizer::from_gguf(&parsed)?;
    let template = parsed.get("tokenizer.chat_template").and_then(|v| v.as_str());
    let chat = match (template, &tokenizer) {
        (Some(template), Some(tokenizer)) => Some(ChatTemplate::with_tokenizer(mapping.name(), template, tokenizer)?),
        _ => None,
    };
    // Release the header's pages; the vocabulary strings are not read again.
    let header = parsed.tensors.iter().filter(|t| t.file == 0).map(|t| t.start).min().unwrap_or(mapping.bytes().len());
    mapping.release(0, header);
    Ok(ModelFiles {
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
        multimodal_config: None,
        vision: None,
    })
}

/// Reads a JSON file. Returns `None` if it does not exist.
pub(crate) fn read_json(path: &Path) -> Result<Option<Value>> {
    match std::fs::read(path) {
        // Some editors write a byte order mark.
        Ok(text) => serde_json::from_slice(&quote_infinity(text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&text)))
            .map(Some)
            .map_err(|e| ModelError::path(path, format!("the file is not valid JSON: {e}"))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(ModelError::io(path, e)),
    }
}

/// Quotes the `Infinity` and `NaN` that Python writes but JSON forbids, so that they cause an error only in fields that
/// are actually read.
fn quote_infinity(json: &[u8]) -> Cow<'_, [u8]> {
    const WORDS: [&[u8]; 3] = [b"-Infinity", b"Infinity", b"NaN"];
    if !WORDS.iter().any(|word| json.windows(word.len()).any(|at| at == *word)) {
        return Cow::Borrowed(json);
    }
    let (mut out, mut rest, mut in_string) = (Vec::with_capacity(json.len() + 16), json, false);
    while let Some(&byte) = rest.first() {
        let word = WORDS.into_iter().find(|word| !in_string && rest.starts_with(word));
        let taken = match (word, byte) {
            (Some(word), _) => {
                out.extend([b"\"", word, b"\""].concat());
                word.len()
            }
            (None, b'\\') if in_string && rest.len() > 1 => {
                out.extend(&rest[..2]);
                2
            }
            (None, _) => {
                in_string ^= byte == b'"';
                out.push(byte);
                1
            }
        };
        rest = &rest[taken..];
    }
    Cow::Owned(out)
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
    let (index, count) = (number(index)?, number(count)?);
    (1..=count).contains(&index).then(|| SplitPart { name: name.to_owned(), index, count })
}

fn name(path: &Path) -> String {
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
