//! The user's changes to `config.json`.

use std::str::FromStr;

use serde_json::{Map, Value};

use super::conversion::Conversion;
use distkv_error::model::ModelError;

/// The fields that `--hf-overrides` sets, and what the model is served as.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overrides {
    fields: Map<String, Value>,
    pub conversion: Conversion,
    /// Open the model with its [prediction head](crate::config::ModelConfig::with_head), if it has one.
    pub wants_head: bool,
    /// An assistant was given for a model that cannot have one.
    pub has_unused_assistant: bool,
    /// The checkpoint must be an assistant, for [`ModelFiles::with_assistant`](crate::load::ModelFiles::with_assistant).
    pub is_assistant: bool,
}

// A conversion has no NaN.
impl Eq for Overrides {}

impl FromStr for Overrides {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(text).map(|fields| Self { fields, ..Self::default() })
    }
}

impl Overrides {
    /// True if no field is set.
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// As in vLLM, a value replaces the field, except in the configuration of a part of the model, such as `text_config`.
    pub fn apply(&self, config: &mut Value) {
        merge(&self.fields, config);
    }
}

fn merge(overrides: &Map<String, Value>, config: &mut Value) {
    let Some(config) = config.as_object_mut() else { return };
    for (name, value) in overrides {
        let is_part = name.ends_with("_config") && name != "quantization_config";
        match (value, config.get_mut(name)) {
            (Value::Object(fields), Some(part @ Value::Object(_))) if is_part => merge(fields, part),
            _ => _ = config.insert(name.clone(), value.clone()),
        }
    }
}

/// Adds the remedy to the refusal of a field of `config.json`.
pub(crate) fn suggest_overrides(mut error: ModelError) -> ModelError {
    if let ModelError::Field { file, problem, .. } = &mut error
        && file == "config.json"
    {
        problem.push_str("; if you know the right value, set it with --hf-overrides (null removes a field)");
    }
    error
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parts_are_merged_and_other_fields_replaced() {
        let mut config = json!({"a": 1, "rope_parameters": {"b": 2}, "text_config": {"c": 3, "d": 4}});
        let overrides = r#"{"a": null, "rope_parameters": {"e": 5}, "text_config": {"c": 6}}"#;
        overrides.parse::<Overrides>().unwrap().apply(&mut config);
        assert_eq!(config, json!({"a": null, "rope_parameters": {"e": 5}, "text_config": {"c": 6, "d": 4}}));
        assert!("[1]".parse::<Overrides>().is_err());
    }
}
