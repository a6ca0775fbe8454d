//! Finds a model's vision tower, and reads its configuration and its processor's.

use std::path::Path;

use distkv_compute::device::{AttentionShape, Rope};
use serde_json::{Map, Value, json};

use super::LanguageModel;
use super::config::{PositionTable, Shape, Stage, TowerConfig};
use super::families::{ALL, Description};
use super::memory::TowerSize;
use super::options::{FIXED, override_settings};
use super::processor::{Filter, Processor, Sizing, WHITE};
use super::tensors::{Tensors, stored_tensors};
use super::{ImageLayout, MAX_PIXELS, Vision, mmproj};
use crate::config::ModelConfig;
use crate::fields::ConfigFields;
use crate::fingerprint::Feed;
use distkv_error::model::{ModelError, Result};
use distkv_support::json::read_json;
use distkv_support::json::show;

/// The files of a Hugging Face directory that configure its image processor. The second takes precedence.
pub const PROCESSOR_FILES: [&str; 2] = ["preprocessor_config.json", "processor_config.json"];

/// Sanity limit on every size and count in a tower's configuration.
const MAX_SIZE: usize = 1 << 15;
/// The fields of `config.json` that may configure a tower. The second is Apertus's.
const TOWER_FIELDS: [&str; 2] = ["vision_config", "vision_tokenizer_config"];
/// Sanity limit on the layers.
const MAX_LAYERS: usize = 256;

/// Opens the vision tower of `model`: the file `mmproj` if that is given, and otherwise the one in its safetensors
/// files. `overrides` replace fields of the processor's configuration. Returns `None` if the model has no tower.
pub fn open<'a>(
    model: impl Into<LanguageModel<'a>>,
    mmproj: Option<&Path>,
    overrides: Map<String, Value>,
) -> Result<Option<Vision>> {
    let model = model.into();
    let described = match mmproj {
        Some(file) => Some(mmproj::open(file, model.config, overrides)?),
        None => open_hf(model, overrides)?,
    };
    described.map(|described| Vision::new(described, model)).transpose()
}

/// Like [`open`], but reads no weights. Those in safetensors files need not exist, and `mmproj` needs only its header.
pub fn read_layout<'a>(
    model: impl Into<LanguageModel<'a>>,
    mmproj: Option<&Path>,
    overrides: Map<String, Value>,
) -> Result<Option<ImageLayout>> {
    let model = model.into();
    let described = match mmproj {
        Some(file) => Some(mmproj::open(file, model.config, overrides).map(|(family, _, it, _)| (family, it))?),
        None => read_directory(model, overrides)?.map(|(family, _, processor)| (family, processor)),
    };
    let layout = described.map(|(family, processor)| ImageLayout::new(family, processor, model)).transpose();
    layout.map_err(|missing| ModelError::path(model.path, missing.to_string()))
}

/// True for the name of a GGUF file with a vision tower.
pub fn is_mmproj(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.contains("mmproj") && name.ends_with(".gguf")
}

/// The `mmproj` file among `files`; of several, one with 16-bit weights.
pub fn preferred_mmproj<P: AsRef<Path>>(files: impl IntoIterator<Item = P>) -> Option<P> {
    let name = |file: &P| file.as_ref().file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    files
        .into_iter()
        .filter(|file| is_mmproj(file.as_ref()))
        .min_by_key(|file| (!name(file).contains("f16"), name(file)))
}

/// A tower, before it is matched with a language model's tokenizer.
pub(super) type Described = (&'static Description, TowerConfig, Processor, Tensors);

fn open_hf(model: LanguageModel<'_>, overrides: Map<String, Value>) -> Result<Option<Described>> {
    let Some((family, tower, processor)) = read_directory(model, overrides)? else { return Ok(None) };
    let tensors = Tensors::of_safetensors(model.path, family, &tower)?;
    Ok(Some((family, tower, processor, tensors)))
}

/// The tower in a model's safetensors files, which need not be downloaded.
pub fn read_size<'a>(model: impl Into<LanguageModel<'a>>) -> Result<Option<TowerSize>> {
    let model = model.into();
    Ok(read_directory(model, Map::new())?
        .map(|(_, config, processor)| TowerSize { config, max_tokens: processor.max_frame_tokens() }))
}

/// The tower of Qwen3-VL 8B, for any language model.
pub fn built_in(text: &ModelConfig) -> Option<TowerConfig> {
    read_hf(&json!({"model_type": "qwen3_vl", "vision_config": {}}), &json!({}), text).ok()?.map(|(_, tower, _)| tower)
}

fn read_directory(model: LanguageModel<'_>, overrides: Map<String, Value>) -> Result<Option<Configured>> {
    let Some(config) = model.multimodal_config else { return Ok(None) };
    let [separate, combined] = PROCESSOR_FILES.map(|name| read_json(&model.path.join(name)));
    let settings = combined?.and_then(|mut all| all.get_mut("image_processor").map(Value::take)).or(separate?);
    let mut settings = settings.and_then(|settings| settings.as_object().cloned()).unwrap_or_default();
    override_settings(&mut settings, overrides);
    read_hf(config, &settings.into(), model.config)
}

type Configured = (&'static Description, TowerConfig, Processor);

/// True if `config.json` configures a tower, supported or not. DeepSeek V4's has no object of its own.
pub(crate) fn has_tower(config: &Value) -> bool {
    TOWER_FIELDS.iter().any(|field| !config[field].is_null()) || config["vision_n_layers"].as_u64() > Some(0)
}

fn read_hf(config: &Value, settings: &Value, text: &ModelConfig) -> Result<Option<Configured>> {
    let root = ConfigFields::new("config.json", config)?;
    if !has_tower(config) {
        return Ok(None);
    }
    let kind = root.string("model_type")?.unwrap_or_default();
    let family = ALL.iter().find(|family| family.model_types.contains(&kind));
    let family = family.ok_or_else(|| root.error("model_type", format!("the tower of \"{kind}\" is not supported")))?;
    let field = TOWER_FIELDS.into_iter().find(|field| !config[field].is_null()).unwrap_or(TOWER_FIELDS[0]);
    let vision = root.required(field, root.object(field)?)?;
    let processor = ConfigFields::new(PROCESSOR_FILES[0], settings)?;
    let (tower, processor) = (family.describe)(&Reader { root, vision, processor, family, text, is_gguf: false })?;
    Ok(Some((family, tower, processor)))
}

/// The family of a `config.json` that has a tower, and the name and shape of each tensor in its safetensors files.
#[expect(clippy::type_complexity)]
pub(crate) fn describe(
    config: &Value,
    text: &ModelConfig,
) -> Result<Option<(&'static Description, Vec<(String, Shape)>)>> {
    // The tensors do not depend on the processor.
    let configured = read_hf(config, &json!({"max_soft_tokens": 1}), text)?;
    Ok(configured.map(|(family, tower, _)| (family, stored_tensors(family, &tower))))
}

impl Vision {
    fn new((family, config, processor, tensors): Described, model: LanguageModel<'_>) -> Result<Self> {
        let layout = ImageLayout::new(family, processor, model);
        let text = model.config;
        let layout = layout.map_err(|it| ModelError::file(tensors.file_name(), it.to_string()))?;
        let mut hasher = blake3::Hasher::new_derive_key("distkv vision tower v1");
        family.projector_type.feed(&mut hasher);
        config.feed(&mut hasher);
        processor.feed(&mut hasher);
        tensors.feed(&mut hasher);
        text.extras.rope_axes.feed(&mut hasher);
        (0..text.layers).for_each(|layer| text.is_bidirectional(layer).feed(&mut hasher));
        Ok(Self { config, layout: layout.with_fingerprint(*hasher.finalize().as_bytes()), tensors })
    }
}

/// Covers what the family and the tensors do not determine.
impl Feed for TowerConfig {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        (self.heads, (self.merge, self.eps)).feed(hasher);
        self.gating.feed(hasher);
        self.rope.ropes.feed(hasher);
        for projector in &self.projectors {
            projector.layer.feed(hasher);
            let eps = |stage: &Stage| if let Stage::Norm { eps, .. } = stage { Some(*eps) } else { None };
            projector.stages.iter().for_each(|stage| eps(stage).feed(hasher));
        }
    }
}

/// Reads fields by their names in Hugging Face's files. An `mmproj` file has one set of keys for all three objects.
pub(super) struct Reader<'a> {
    /// `config.json`.
    pub root: ConfigFields<'a>,
    /// Its `vision_config`.
    pub vision: ConfigFields<'a>,
    /// `preprocessor_config.json`.
    pub processor: ConfigFields<'a>,
    pub family: &'static Description,
    pub text: &'a ModelConfig,
    pub is_gguf: bool,
}

impl Reader<'_> {
    /// A positive integer, which is required unless the family has a default.
    pub fn count(&self, fields: &ConfigFields<'_>, name: &str) -> Result<usize> {
        let default = self.family.defaults.iter().find(|(field, _)| *field == name).map(|(_, value)| *value);
        fields.required(name, fields.count(name, MAX_SIZE)?.or(default))
    }

    /// The activation function, which must be among `known`; by default the first.
    pub fn activation(&self, fields: &ConfigFields<'_>, name: &str, known: &[&'static str]) -> Result<&'static str> {
        let Some(given) = fields.string(name)? else { return Ok(known[0]) };
        let problem = || fields.error(name, format!("\"{given}\" is not supported; expected one of {known:?}"));
        known.iter().copied().find(|function| *function == given).ok_or_else(problem)
    }

    pub fn theta(&self, default: f64) -> Result<f64> {
        let fields = self.vision.object("rope_parameters")?;
        Ok(fields.as_ref().unwrap_or(&self.vision).positive("rope_theta")?.unwrap_or(default))
    }

    /// An entry of the processor's `size`, or the value of a GGUF key.
    pub fn size(&self, entry: &str, gguf_key: &str) -> Result<Option<usize>> {
        match self.processor.object("size")? {
            None if self.is_gguf => self.processor.count(gguf_key, MAX_PIXELS),
            size => size.map_or(Ok(None), |size| size.count(entry, MAX_PIXELS)),
        }
    }

    /// Rejects a processor whose output does not have the size of the tower's input.
    pub fn require_size(&self, object: &str, entry: &str, size: usize) -> Result<()> {
        match self.processor.raw(object).filter(|given| given[entry] != size) {
            Some(given) => Err(self.processor.error(object, format!("{} differs from image_size {size}", show(given)))),
            None => Ok(()),
        }
    }

    /// The layers whose output is added to the language model's first layers.
    pub fn deepstack_layers(&self, layers: usize) -> Result<Vec<usize>> {
        let name = "deepstack_visual_indexes";
        let kind = self.root.string("model_type")?.unwrap_or_default();
        let listed = match self.vision.raw(name) {
            _ if kind.starts_with("qwen3_5") || kind.starts_with("qwen4") => Some(Vec::new()),
            None => Some(vec![8, 16, 24]),
            Some(list) => serde_json::from_value(list.clone()).ok(),
        };
        let is_valid = |list: &Vec<usize>| list.is_sorted_by(|a, b| a < b) && list.iter().all(|layer| *layer < layers);
        listed
            .filter(is_valid)
            .ok_or_else(|| self.vision.error(name, "expected ascending indices of the tower's layers"))
    }

    /// A vision transformer with LayerNorms and GELU, without position encoding and projectors. The arguments name the
    /// fields with the numbers of layers and heads.
    pub fn transformer(&self, [layers, heads]: [&str; 2], merge: usize) -> Result<TowerConfig> {
        let vision = &self.vision;
        let count = |name| self.count(&self.vision, name);
        let hidden = count("hidden_size")?;
        let head_count = count(heads)?;
        let head_dim = vision.count("head_dim", MAX_SIZE)?.unwrap_or(hidden / head_count);
        if head_dim == 0 || !head_dim.is_multiple_of(4) {
            return Err(vision.error(heads, format!("the head size, {head_dim}, is not a multiple of 4")));
        }
        if vision.count("num_key_value_heads", MAX_SIZE)?.is_some_and(|kv_heads| kv_heads != head_count) {
            return Err(vision.error("num_key_value_heads", "grouped-query attention is not supported in a tower"));
        }
        let scale = (head_dim as f32).powf(-0.5);
        Ok(TowerConfig {
            layers: vision.count(layers, MAX_LAYERS)?.map_or_else(|| count(layers), Ok)?,
            hidden,
            heads: AttentionShape { heads: head_count, kv_heads: head_count, head_dim, scale, latent: None },
            ffn: count("intermediate_size")?,
            patch: count("patch_size")?,
            merge,
            out: self.text.hidden,
            eps: vision.positive("layer_norm_eps")?.unwrap_or(1e-6) as f32,
            has_biases: true,
            has_two_frames: false,
            table: PositionTable::None,
            rope: Rope { inv_freq: Vec::new(), magnitude: 1.0, interleaved: false }.into(),
            rotates_halves: false,
            gating: None,
            has_pre_norm: false,
            is_qkv_fused: false,
            has_extra_norms: false,
            is_clipped: false,
            projectors: Vec::new(),
        })
    }

    /// Adds the tower's processor, which has this `filter` by default.
    pub fn finish(&self, tower: TowerConfig, sizing: Sizing, filter: Filter) -> Result<(TowerConfig, Processor)> {
        let fields = &self.processor;
        for (name, only) in FIXED {
            if fields.bool(name)? == Some(!only) {
                return Err(fields.error(name, format!("only {only} is supported")));
            }
        }
        if fields.positive("rescale_factor")?.is_some_and(|factor| (255.0 * factor - 1.0).abs() > 1e-4) {
            return Err(fields.error("rescale_factor", "only 1/255 is supported"));
        }
        let filter = match fields.count_or_zero("resample", MAX_SIZE)? {
            None => filter,
            Some(code) => Filter::of_pillow(code).ok_or_else(|| fields.error("resample", "expected 1, 2 or 3"))?,
        };
        let channels = |name: &str, identity: f32| match fields.raw(name) {
            _ if fields.bool("do_normalize")? == Some(false) => Ok([identity; 3]),
            None => Ok([0.5; 3]),
            Some(list) => {
                serde_json::from_value(list.clone()).map_err(|_| fields.error(name, "expected three numbers"))
            }
        };
        let mean = channels("image_mean", 0.0)?;
        let deviation = channels("image_std", 1.0)?;
        let processor =
            Processor { sizing, filter, mean, deviation, cell: tower.patch * tower.merge, background: WHITE };
        if tower.table == PositionTable::Square(0) || processor.max_frame_tokens() == 0 {
            return Err(self.vision.error("patch_size", "a token is larger than the largest image"));
        }
        Ok((tower, processor))
    }
}
