//! Opens a model's multi-token prediction (MTP) head.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};
use serde_json::Value;

use super::ModelFiles;
use crate::config::{Family, KvScales, ModelConfig};
use crate::params::OptionalParams;
use crate::safetensors::check_head_files;
use crate::weights::{Param, RepackInput, WeightSource};
use distkv_error::model::Result;

/// The fields of `config.json` that count the layers of a head.
const FIELDS: [&str; 2] = ["num_nextn_predict_layers", "mtp_num_hidden_layers"];

/// True if `config.json` says that the checkpoint has a head. Conversions often drop the head and keep the field.
pub(crate) fn is_announced(config: &Value) -> bool {
    let has_field = |part: &Value| FIELDS.iter().any(|name| part[name].as_u64().is_some_and(|layers| layers > 0));
    has_field(config) || has_field(&config["text_config"])
}

/// Adds the head to `config` if the checkpoint has one, and then replaces the `weights` with those that `open` returns.
pub(super) fn add(
    config: &mut ModelConfig,
    weights: &mut Arc<dyn WeightSource>,
    open: impl FnOnce(&ModelConfig) -> Result<Arc<dyn WeightSource>>,
) -> Result<()> {
    if let Some(with_head) = config.with_head().filter(|_| weights.unused_head_bytes() > 0) {
        *weights = open(&with_head)?;
        *config = with_head;
    }
    Ok(())
}

/// Like [`add`], for the safetensors files in `dir`.
pub(super) fn add_from(
    dir: &Path,
    config: &mut ModelConfig,
    params: OptionalParams,
    weights: &mut Arc<dyn WeightSource>,
) -> Result<()> {
    check_head_files(dir)?;
    add(config, weights, |config| super::open_safetensors(dir, config, params))
}

/// Like [`add`], for a model whose weights are not at hand.
pub(super) fn expect(config: &mut ModelConfig, json: &Value) {
    // Qwen3-Next has a head, but no field for it.
    if let Some(with_head) = config.with_head().filter(|_| is_announced(json) || config.family == Family::Qwen3Next) {
        *config = with_head;
    }
}

impl ModelFiles {
    /// If the model has no head, adds the head of another checkpoint of the same model, which has this `config`.
    pub fn with_head_of(self, config: &ModelConfig, head: Arc<dyn WeightSource>) -> Self {
        let joined = self.config.with_head().or_else(|| super::assistant::join(&self.config, config).ok());
        let Some(config) = joined else { return self };
        // Both checkpoints have the same shapes.
        let head_layer = self.config.layers;
        let total_bytes = head.total_bytes();
        Self { config, weights: Arc::new(Combined { model: self.weights, head, head_layer, total_bytes }), ..self }
    }
}

/// A model and its head, from different checkpoints.
pub(super) struct Combined {
    pub model: Arc<dyn WeightSource>,
    pub head: Arc<dyn WeightSource>,
    pub head_layer: usize,
    pub total_bytes: u64,
}

impl Combined {
    fn source(&self, param: Param) -> &dyn WeightSource {
        if matches!(param, Param::Layer(layer, _) if layer >= self.head_layer) { &*self.head } else { &*self.model }
    }
}

impl WeightSource for Combined {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        self.source(param).get(param)
    }

    fn repack_inputs(&self, param: Param) -> Vec<RepackInput<'_>> {
        self.source(param).repack_inputs(param)
    }

    fn repack(&self, param: Param, inputs: &[&[u8]], rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        self.source(param).repack(param, inputs, rows)
    }

    fn kv_scales(&self, layer: usize) -> Option<KvScales> {
        self.model.kv_scales(layer)
    }

    fn total_bytes(&self) -> u64 {
        self.total_bytes
    }
}
