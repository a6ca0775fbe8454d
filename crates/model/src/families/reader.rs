//! The building blocks of a family's description: fields with the family's defaults, and sliding windows.

use distkv_compute::device::MAX_BALANCED_STREAMS;
use serde_json::Value;

use super::{Description, MAX_LAYERS, ParsedConfig};
use crate::config::{Mixing, Streams};
use crate::fields::ConfigFields;
use crate::gguf_file::Gguf;
use distkv_error::model::Result;
use distkv_support::json::show;

/// Reads fields by their names in `config.json`, whichever format the model has.
pub(crate) struct Reader<'a> {
    pub fields: &'a ConfigFields<'a>,
    pub family: &'static Description,
    /// `None` for a Hugging Face checkpoint.
    pub gguf: Option<&'a Gguf<'a>>,
}

impl Reader<'_> {
    pub fn is_gguf(&self) -> bool {
        self.gguf.is_some()
    }

    pub(super) fn default(&self, name: &str) -> Option<f64> {
        self.family.default(name).filter(|_| !self.is_gguf())
    }

    pub fn layers(&self) -> Result<usize> {
        self.count("num_hidden_layers", MAX_LAYERS)
    }

    /// An integer in `1..=limit`, which is required unless the family has a default.
    pub fn count(&self, name: &str, limit: usize) -> Result<usize> {
        self.fields.required(name, self.fields.count(name, limit)?.or(self.default(name).map(|n| n as usize)))
    }

    /// An integer in `0..=limit`, by default 0.
    pub fn count_or_zero(&self, name: &str, limit: usize) -> Result<usize> {
        Ok(self.fields.count_or_zero(name, limit)?.unwrap_or(self.default(name).map_or(0, |n| n as usize)))
    }

    /// An integer in `1..=limit` for which null means none. The default applies only if the field is absent.
    pub fn nullable(&self, name: &str, limit: usize) -> Result<Option<usize>> {
        if self.fields.has(name) { self.fields.count(name, limit) } else { Ok(self.default(name).map(|n| n as usize)) }
    }

    /// A number above 0; `otherwise` if the family has no default either.
    pub fn positive(&self, name: &str, otherwise: f64) -> Result<f64> {
        Ok(self.fields.positive(name)?.or(self.default(name)).unwrap_or(otherwise))
    }

    pub fn flag(&self, name: &str) -> Result<bool> {
        Ok(self.fields.bool(name)?.unwrap_or(self.default(name) == Some(1.0)))
    }

    /// Rejects any value but `only` in `config.json`. The field may be absent.
    pub fn require(&self, name: &str, only: impl Into<Value>) -> Result<()> {
        let only = only.into();
        let differs = |value: &&Value| **value != only && (only.as_f64().is_none() || value.as_f64() != only.as_f64());
        match self.fields.raw(name).filter(differs).filter(|_| !self.is_gguf()) {
            Some(value) => Err(self
                .fields
                .error(name, format!("{} is not supported for this model_type; expected {only}", show(value)))),
            None => Ok(()),
        }
    }

    /// Parses `layer_types`: true for each layer of type `other`, false for full attention.
    pub fn layer_types(&self, other: &str) -> Result<Option<Vec<bool>>> {
        let is_other = |kind: &Value| match kind.as_str()? {
            kind if self.family.full_attention.contains(&kind) => Some(false),
            kind => (kind == other).then_some(true),
        };
        self.layer_flags("layer_types", is_other)
    }

    /// A list with a flag for each layer. `read` parses an entry of `config.json`; GGUF has booleans.
    pub fn layer_flags(&self, name: &str, read: impl Fn(&Value) -> Option<bool>) -> Result<Option<Vec<bool>>> {
        if self.is_gguf() {
            return self.block_flags(name);
        }
        let error = |problem| self.fields.error(name, problem);
        let layers = self.layers()?;
        let list = match self.fields.raw(name) {
            None => return Ok(None),
            Some(Value::Array(list)) if list.len() == layers => list,
            Some(Value::Array(list)) => {
                return Err(error(format!("the list has {} entries for {layers} layers", list.len())));
            }
            Some(other) => return Err(error(format!("expected a list, found {}", show(other)))),
        };
        let entry = |value| read(value).ok_or_else(|| error(format!("{} is not supported", show(value))));
        list.iter().map(entry).collect::<Result<_>>().map(Some)
    }

    pub fn window(&self) -> Result<Option<u32>> {
        Ok(self.nullable("sliding_window", u32::MAX as usize)?.map(|window| window as u32))
    }

    /// Each layer's sliding window. Unless the file says otherwise, one layer in `period` has full attention.
    pub fn periodic_windows(&self, period: usize) -> Result<Vec<Option<u32>>> {
        let window = self.window()?;
        let pattern = "attention.sliding_window_pattern";
        let (listed, period) = match self.fields.raw(pattern) {
            _ if !self.is_gguf() => (self.layer_types("sliding_attention")?, period),
            _ if window.is_none() => return Ok(Vec::new()),
            Some(Value::Array(_)) => (self.block_flags(pattern)?, period),
            _ => (None, self.fields.count(pattern, MAX_LAYERS)?.unwrap_or(period)),
        };
        let is_sliding = listed.unwrap_or(self.all_but_every(period)?);
        Ok(is_sliding.into_iter().map(|is_sliding| window.filter(|_| is_sliding)).collect())
    }

    /// A flag for each layer, which is false for the last of every `period` layers.
    pub fn all_but_every(&self, period: usize) -> Result<Vec<bool>> {
        Ok((1..=self.layers()?).map(|layer| layer % period != 0).collect())
    }

    /// [`llama`](Self::llama) without attention biases, and with the same sliding window in all layers, if any.
    pub fn with_one_window(&self) -> Result<ParsedConfig> {
        self.require("attention_bias", false)?;
        let mut config = self.llama()?;
        let window = self.window()?;
        if self.layer_types("sliding_attention")?.is_some_and(|types| types.contains(&window.is_none())) {
            return Err(self.fields.error("layer_types", "mixed layer types are not supported for this model_type"));
        }
        config.model.windows = window.map_or(Vec::new(), |window| vec![Some(window); config.model.layers]);
        Ok(config)
    }

    /// Manifold-constrained hyper-connections; see [`Mixing::Balanced`].
    pub fn balanced_streams(&self, weighs_last: bool) -> Result<Streams> {
        const MAX_ITERATIONS: usize = 100;
        let iterations = self.count("hc_sinkhorn_iters", MAX_ITERATIONS)?;
        let eps = self.positive("hc_eps", 1e-6)? as f32;
        let count = self.count("hc_mult", MAX_BALANCED_STREAMS)?;
        Ok(Streams { count, mixing: Mixing::Balanced { iterations, eps, weighs_last } })
    }

    /// For a family that has no sliding windows. One that is switched off or covers the context is no reason to refuse.
    pub fn reject_windows(&self) -> Result<()> {
        let window = self.fields.number("sliding_window")?.filter(|window| *window > 0.0);
        // YaRN may extend the context beyond this field.
        let is_scaled = self.rope_fields()?.is_some_and(|rope| rope.has("factor"));
        let covers_all = !is_scaled && window >= self.fields.number("max_position_embeddings")?.or(Some(f64::INFINITY));
        if window.is_some() && !covers_all && self.fields.bool("use_sliding_window")? != Some(false) {
            return Err(self.fields.error("sliding_window", "sliding windows are not supported for this model_type"));
        }
        if self.layer_types("sliding_attention")?.is_some_and(|types| types.contains(&true)) {
            return Err(self.fields.error("layer_types", "sliding attention is not supported for this model_type"));
        }
        Ok(())
    }
}
