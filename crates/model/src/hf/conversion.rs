//! The options that turn a model into one that embeds or classifies.

use std::str::FromStr;

use serde::Deserialize;
use serde_json::Value;

/// The default leaves all to the model's files.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Conversion {
    /// True for `--runner pooling`, and false for `--runner generate`.
    pub pools: Option<bool>,
    pub convert: Convert,
    pub pooler: PoolerConfig,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Convert {
    #[default]
    Auto,
    None,
    To(Task),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Task {
    Embed,
    #[serde(alias = "score")]
    Classify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum PoolingType {
    Cls,
    Last,
    Mean,
}

/// The fields of `--pooler-config`. The aliases are the field names in earlier releases of vLLM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolerConfig {
    pub(crate) task: Option<Task>,
    #[serde(alias = "seq_pooling_type")]
    pub(crate) pooling_type: Option<PoolingType>,
    #[serde(alias = "normalize", alias = "activation", alias = "softmax")]
    pub(crate) use_activation: Option<bool>,
    pub(crate) dimensions: Option<usize>,
    pub(crate) max_embed_len: Option<usize>,
    #[serde(alias = "logit_bias")]
    pub(crate) logit_mean: Option<f32>,
    pub(crate) logit_sigma: Option<f32>,
    pub(crate) truncate_prompt_tokens: Option<i64>,
    pub(crate) enable_chunked_processing: Option<bool>,
}

impl FromStr for PoolerConfig {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(text).map_err(|error| error.to_string())?;
        // The named one only tunes models with a vector for each token.
        fields.retain(|name, value| !value.is_null() && name != "enable_flash_late_interaction");
        let config = Self::deserialize(Value::Object(fields)).map_err(|error| error.to_string())?;
        let is_finite = [config.logit_mean, config.logit_sigma].into_iter().flatten().all(f32::is_finite);
        if config.enable_chunked_processing == Some(true) {
            Err("enable_chunked_processing is not supported; split long inputs, or set truncate_prompt_tokens".into())
        } else if config.logit_sigma == Some(0.0) || !is_finite {
            Err("logit_mean and logit_sigma must be finite, and logit_sigma must not be 0".into())
        } else if config.truncate_prompt_tokens.is_some_and(|tokens| tokens < 1 && tokens != -1) {
            Err("truncate_prompt_tokens must be -1 or at least 1".into())
        } else if config.dimensions == Some(0) || config.max_embed_len == Some(0) {
            Err("dimensions and max_embed_len must be at least 1".into())
        } else {
            Ok(config)
        }
    }
}
