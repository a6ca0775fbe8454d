//! Opens a Gemma 4 assistant, which is a prediction head in a checkpoint of its own, and joins it to its model.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use distkv_compute::device::AttentionShape;
use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::{DType, RawTensor};
use serde_json::Value;

use super::head::Combined;
use super::{Expected, ModelFiles, NoWeights};
use crate::config::{Family, ModelConfig};
use crate::hf;
use crate::order::possible_params;
use crate::weights::{LayerParam, Param, RepackInput, WeightSource};
use distkv_error::model::{ModelError, Result};

/// True if `dir` has the `config.json` of an assistant.
pub fn is_assistant(dir: &Path) -> bool {
    super::read_json(&dir.join("config.json")).is_ok_and(|config| config.as_ref().is_some_and(hf::is_assistant))
}

/// The result is good only for [`ModelFiles::with_assistant`].
pub(super) fn open(dir: &Path, config: &Value, has_weights: bool) -> Result<ModelFiles> {
    let parsed = hf::parse_assistant(config)?;
    let weights =
        if has_weights { super::open_safetensors(dir, &parsed.model, parsed.params)? } else { Arc::new(NoWeights) };
    let files = ModelFiles::new(super::name(dir), parsed, weights);
    Ok(ModelFiles { path: dir.into(), expected: Expected::of_config(config), ..files })
}

impl ModelFiles {
    /// Adds an `assistant` that was opened [as one](crate::hf::Overrides::is_assistant). If that was without its
    /// weights, the result has its [expected ones](Self::expected_weights), and is only for inspection.
    pub fn with_assistant(self, assistant: &Self) -> Result<Self> {
        let config = join(&self.config, &assistant.config).map_err(|problem| {
            ModelError::path(&assistant.path, format!("this is not an assistant for `{}`: {problem}", self.name))
        })?;
        let has_weights = self.weights.total_bytes() > 0;
        let head = Placed::new(assistant, &config)?;
        let model = self.expected_weights()?;
        let total_bytes = model.total_bytes() + head.total_bytes();
        let both = Arc::new(Combined { model, head: Arc::new(head), head_layer: self.config.layers, total_bytes });
        let weights: Arc<dyn WeightSource> = if has_weights { both.clone() } else { Arc::new(NoWeights) };
        Ok(Self { config, weights, expected: Expected::Headers(both), ..self })
    }
}

/// `model` with the assistant that `other` has. The error says why they do not fit.
pub(super) fn join(model: &ModelConfig, other: &ModelConfig) -> std::result::Result<ModelConfig, String> {
    let assistant = other.assistant().filter(|_| model.family == Family::Gemma4).ok_or("only Gemma 4 has one")?;
    let same = |what: &str, needed: usize, found: usize| match needed == found {
        true => Ok(()),
        false => Err(format!("it needs {what} of {needed}, and the model has {found}")),
    };
    same("a hidden size", other.hidden, model.hidden)?;
    same("a vocabulary", other.vocab, model.vocab)?;
    let first = other.model_layers();
    let joined = model.with_assistant(assistant, |layer| other.window(first + layer).is_some());
    let joined = joined.ok_or("the model lacks a kind of layer whose KV it reads")?;
    for layer in 0..assistant.layers {
        let [own, all] = [other.layer_attention(first + layer), joined.layer_attention(model.layers + layer)];
        same("a number of KV heads", own.heads.kv_heads, all.heads.kv_heads)?;
        same("a head dimension", own.heads.head_dim, all.heads.head_dim)?;
        if own.heads.heads > all.heads.heads {
            return Err(format!("it has {} attention heads, and the model only {}", own.heads.heads, all.heads.heads));
        }
    }
    Ok(joined)
}

/// An assistant's weights under the numbers that its layers have in the model.
///
/// A lane has one number of query heads for all layers, and small assistants have fewer than their models. They get further
/// heads whose weights are zero, which read no further KV.
struct Placed {
    stored: Arc<dyn WeightSource>,
    /// The assistant's first layer in `stored`, and in the model.
    first: [usize; 2],
    /// The number of columns and the values.
    padded: HashMap<Param, (usize, Vec<f32>)>,
    total_bytes: u64,
}

impl Placed {
    fn new(assistant: &ModelFiles, model: &ModelConfig) -> Result<Self> {
        let stored = assistant.expected_weights()?;
        let own = &assistant.config;
        let has_values = assistant.weights.total_bytes() > 0;
        let first = [own.model_layers(), model.model_layers()];
        let mut placed = Self { stored, first, padded: HashMap::new(), total_bytes: 0 };
        for (from, to) in (first[0]..own.layers).zip(first[1]..) {
            let [few, all] = [own.layer_attention(from).heads, model.layer_attention(to).heads];
            if few.heads < all.heads {
                let hidden = model.layer_hidden(to);
                let width = all.q_width();
                let [q, o] = [LayerParam::Q, LayerParam::O].map(|param| Param::Layer(to, param));
                let padded = |param, stride| match has_values {
                    true => pad(&placed.values(param), &few, &all, stride),
                    false => vec![0.0; hidden * width],
                };
                let both = [(q, (hidden, padded(q, hidden))), (o, (width, padded(o, 1)))];
                placed.padded.extend(both);
            }
        }
        let tensors = possible_params(model).filter_map(|param| placed.get(param));
        Ok(Self { total_bytes: tensors.map(|tensor| tensor.bytes.len() as u64).sum(), ..placed })
    }

    /// The name in `stored` of a parameter that is taken from there.
    fn locate(&self, param: Param) -> Option<Param> {
        let Param::Layer(layer, own) = param else { return None };
        let layer = layer.checked_sub(self.first[1]).filter(|_| !self.padded.contains_key(&param))?;
        Some(Param::Layer(self.first[0] + layer, own))
    }

    fn values(&self, param: Param) -> Vec<f32> {
        let tensor = self.get(param).expect("every layer has it");
        let repacked = self.repacked(param);
        dequantize(&repacked.as_ref().map_or(tensor, |(dtype, bytes)| RawTensor { dtype: *dtype, bytes, ..tensor }))
    }
}

/// Appends zeros to the query heads of each KV head. In `values`, each element of a head takes `stride` values.
fn pad(values: &[f32], few: &AttentionShape, all: &AttentionShape, stride: usize) -> Vec<f32> {
    let [from, to] = [few, all].map(|heads| heads.q_width() / heads.kv_heads * stride);
    values
        .chunks_exact(from)
        .flat_map(|group| group.iter().copied().chain(std::iter::repeat_n(0.0, to - from)))
        .collect()
}

impl WeightSource for Placed {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let Some((cols, values)) = self.padded.get(&param) else { return self.stored.get(self.locate(param)?) };
        let rows = values.len() / cols;
        let bytes = bytemuck::cast_slice(values);
        Some(RawTensor { dtype: DType::F32, rows, cols: *cols, bytes, stored: None, scales: None })
    }

    fn repack_inputs(&self, param: Param) -> Vec<RepackInput<'_>> {
        self.locate(param).map_or_else(Vec::new, |param| self.stored.repack_inputs(param))
    }

    fn repack(&self, param: Param, inputs: &[&[u8]], rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        self.stored.repack(self.locate(param)?, inputs, rows)
    }

    fn total_bytes(&self) -> u64 {
        self.total_bytes
    }
}
