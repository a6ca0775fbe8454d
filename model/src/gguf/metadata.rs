//! Reads and validates single metadata values.

use super::family::Architecture;
use super::parse::{Gguf, Value};
use crate::error::{ModelError, Result};
use crate::hf::MAX_LAYERS;

/// Typed access to the metadata keys under `<arch>.`.
pub struct Metadata<'g, 'a> {
    pub gguf: &'g Gguf<'a>,
    pub name: &'a str,
    pub architecture: &'static Architecture,
}

impl<'a> Metadata<'_, 'a> {
    pub fn key(&self, name: &str) -> String {
        format!("{}.{name}", self.name)
    }

    pub fn raw(&self, name: &str) -> Option<Value<'a>> {
        self.gguf.get(&self.key(name))
    }

    pub fn error(&self, name: &str, problem: impl Into<String>) -> ModelError {
        ModelError::field(self.gguf.file, self.key(name), problem)
    }

    pub fn count(&self, name: &str, limit: usize) -> Result<Option<usize>> {
        let Some(value) = self.raw(name) else { return Ok(None) };
        // GGUF stores per-layer values as an array. This key must have the same value in every layer.
        let one = match value {
            Value::Array(array) => {
                let mut values = array.iter();
                let first = values.next();
                if values.any(|v| Some(v) != first) {
                    return Err(self.error(name, "the value differs between layers, which is not supported"));
                }
                first.and_then(|v| v.as_u64())
            }
            value => value.as_u64(),
        };
        match one.and_then(|n| usize::try_from(n).ok()).filter(|n| (1..=limit).contains(n)) {
            Some(n) => Ok(Some(n)),
            None => Err(self.error(name, format!("expected an integer from 1 to {limit}, found {}", show(value)))),
        }
    }

    pub fn required_count(&self, name: &str, limit: usize) -> Result<usize> {
        self.required(name, self.count(name, limit)?)
    }

    /// Reads an integer in `0..=limit`; 0 if the key is absent.
    pub fn count_or_zero(&self, name: &str, limit: usize) -> Result<usize> {
        match self.raw(name).and_then(|value| value.as_u64()) {
            Some(0) => Ok(0),
            _ => self.count(name, limit).map(|n| n.unwrap_or(0)),
        }
    }

    pub fn positive(&self, name: &str) -> Result<Option<f64>> {
        let Some(value) = self.raw(name) else { return Ok(None) };
        match value.as_f64().filter(|x| x.is_finite() && *x > 0.0) {
            Some(x) => Ok(Some(x)),
            None => Err(self.error(name, format!("expected a number above 0, found {}", show(value)))),
        }
    }

    /// Reads a non-negative number; 0 if the key is absent.
    pub fn positive_or_zero(&self, name: &str) -> Result<f64> {
        match self.raw(name).and_then(|value| value.as_f64()) {
            Some(0.0) => Ok(0.0),
            _ => self.positive(name).map(|x| x.unwrap_or(0.0)),
        }
    }

    /// Reads an array with a boolean for each block, and returns the entries of the model's layers.
    pub fn layer_flags(&self, name: &str) -> Result<Option<Vec<bool>>> {
        let Some(value) = self.raw(name) else { return Ok(None) };
        let blocks = self.required_count("block_count", MAX_LAYERS)?;
        let array = value.as_array().filter(|array| array.len() == blocks);
        let flags = array.and_then(|array| array.iter().map(|flag| flag.as_bool()).collect::<Option<Vec<bool>>>());
        let error = || self.error(name, format!("expected {blocks} booleans, found {}", show(value)));
        Ok(Some(flags.ok_or_else(error)?[..self.layers()?].to_vec()))
    }

    /// The number of layers, without the trailing blocks for multi-token prediction (MTP).
    pub fn layers(&self) -> Result<usize> {
        let blocks = self.required_count("block_count", MAX_LAYERS)?;
        let mtp_layers = self.count_or_zero("nextn_predict_layers", MAX_LAYERS)?;
        let layers = blocks.checked_sub(mtp_layers).filter(|layers| *layers > 0);
        layers.ok_or_else(|| self.error("nextn_predict_layers", format!("{mtp_layers} >= block_count ({blocks})")))
    }

    /// Returns true if the key is present and not 0.
    pub fn is_set(&self, name: &str) -> bool {
        self.raw(name).is_some_and(|value| value.as_u64() != Some(0))
    }

    pub fn has_tensor(&self, layer: usize, name: &str) -> bool {
        self.gguf.tensor(&format!("blk.{layer}.{name}")).is_some()
    }

    pub fn required<T>(&self, name: &str, value: Option<T>) -> Result<T> {
        value.ok_or_else(|| self.error(name, "the key is missing"))
    }
}

pub fn show(value: Value<'_>) -> String {
    match value {
        Value::Array(array) => format!("an array of {}", array.len()),
        Value::Str(text) => format!("{:?}", text.chars().take(80).collect::<String>()),
        Value::U64(n) => n.to_string(),
        Value::I64(n) => n.to_string(),
        Value::F64(x) => x.to_string(),
        Value::Bool(b) => b.to_string(),
    }
}
