//! Parses the `config.json` of a Gemma 4 assistant.

use serde_json::Value;

use crate::config::{Assistant, Family, ModelConfig};
use crate::families::{MAX_DIM, ParsedConfig};
use crate::fields::ConfigFields;
use distkv_error::model::{ModelError, Result};

const TYPES: [&str; 2] = ["gemma4_assistant", "gemma4_unified_assistant"];

pub(crate) fn is_assistant(config: &Value) -> bool {
    config["model_type"].as_str().is_some_and(|kind| TYPES.contains(&kind))
}

/// An assistant's layers make sense only after those of a model. The result therefore begins with layers that stand for
/// that model: they have its hidden size and its KV, and no weights.
pub(crate) fn parse_assistant(config: &Value) -> Result<ParsedConfig> {
    let refuse = |problem: String| ModelError::file("config.json", problem);
    if !is_assistant(config) {
        return Err(refuse(format!("this is no assistant: its model_type is not {}", TYPES.join(" or "))));
    }
    let root = ConfigFields::new("config.json", config)?;
    let hidden = root.required("backbone_hidden_size", root.count("backbone_hidden_size", MAX_DIM)?)?;
    root.required("text_config", root.object("text_config")?)?;
    let mut text = config["text_config"].clone();
    // All layers share KV whatever the first field says, and the second is 0 for a table that does not exist.
    text["num_kv_shared_layers"] = Value::Null;
    text["vocab_size_per_layer_input"] = Value::Null;
    text["quantization_config"] = config["quantization_config"].clone();
    let parsed = super::parse(&text, None)?;
    let own = &parsed.model;
    if own.family != Family::Gemma4 || own.mixture.is_some() || own.extras.token_inputs.is_some() || own.extras.wide_ffn
    {
        return Err(refuse("an assistant must have Gemma 4's dense layers, without per-layer inputs".into()));
    }
    let tied_embeddings = root.bool("tie_word_embeddings")?.unwrap_or(true);
    let assistant = Assistant { layers: own.layers, hidden: own.hidden, ffn: own.ffn, tied_embeddings };
    let model = ModelConfig { hidden, ..own.clone() }.with_assistant(assistant, |layer| own.window(layer).is_some());
    Ok(ParsedConfig { model: model.expect("each layer has a source of its own kind"), ..parsed })
}
