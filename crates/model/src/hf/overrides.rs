//! The user's changes to `config.json`.

use std::str::FromStr;

use serde_json::{Map, Value};

use super::conversion::Conversion;
use super::family::UNSUPPORTED;
use super::known::is_read;
use crate::families::{MULTIMODAL_ROPE_FIELDS, OF_EVERY_TYPE, QUERY_SCALING_FIELDS, scaling_fields};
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

    /// Changes `config`. The error names a field that nothing would read.
    pub fn apply(&self, config: &mut Value) -> Result<(), ModelError> {
        merge(&self.fields, config, "").map_err(|field| {
            ModelError::field(
                "--hf-overrides",
                field,
                "neither DistKV nor transformers reads this field for this model",
            )
        })
    }
}

const ROPE_SPELLINGS: [&str; 2] = ["rope_scaling", "rope_parameters"];
/// These may have RoPE parameters of their own.
const LAYER_KINDS: [&str; 4] = ["full_attention", "sliding_attention", "main", "compress"];
/// A file may have these beside its RoPE parameters or among them.
const OF_ANY_ROPE: [&str; 3] = ["rope_theta", "partial_rotary_factor", "original_max_position_embeddings"];

/// A value replaces its field, except in the configuration of a part of the model and in the RoPE parameters. A field of
/// the language model reaches `text_config`. Null removes any field.
fn merge(overrides: &Map<String, Value>, config: &mut Value, path: &str) -> Result<(), String> {
    if !config.is_object() {
        return Ok(());
    }
    let before = linear_factor(config);
    let mut of_text = Map::new();
    // These decide which other fields are read.
    for name in ["model_type", "architectures"] {
        overrides.get(name).into_iter().for_each(|value| config[name] = value.clone());
    }
    for (name, value) in overrides.iter().filter(|(name, _)| !["model_type", "architectures"].contains(&name.as_str()))
    {
        let is_part = name.ends_with("_config") && name != "quantization_config" && config[name].is_object();
        let text = &config["text_config"];
        let is_own = is_read(config, name).unwrap_or(true);
        if !is_part && is_read(text, name) == Some(true) && (!is_own || text.get(name).is_some()) {
            of_text.insert(name.clone(), value.clone());
        } else if !is_own && !is_part && !value.is_null() {
            return Err(format!("{path}{name}"));
        }
        match value {
            Value::Object(fields) if is_part => merge(fields, &mut config[name], &format!("{path}{name}."))?,
            _ if !is_own && !value.is_null() => {}
            _ if is_own && ROPE_SPELLINGS.contains(&name.as_str()) => {
                merge_rope(name, value, config).map_err(|field| format!("{path}{name}.{field}"))?
            }
            _ => config[name] = value.clone(),
        }
    }
    // Among the RoPE parameters, the file's value would take precedence.
    for (name, value) in OF_ANY_ROPE.into_iter().filter_map(|name| Some((name, overrides.get(name)?))) {
        let is_given = ROPE_SPELLINGS.iter().any(|it| overrides.get(*it).is_some_and(|rope| rope.get(name).is_some()));
        if let Some(field) = main_rope(config).filter(|_| !is_given).and_then(|rope| rope.get_mut(name)) {
            *field = value.clone();
        }
    }
    // As in vLLM, linear scaling stretches the context, except Gemma 3's, which already is. YaRN says its own length.
    let factor = linear_factor(config);
    let length = "max_position_embeddings";
    let is_stretched = config["model_type"].as_str().is_some_and(|kind| kind.contains("gemma3"));
    let stretches = factor != before && !is_stretched && !overrides.contains_key(length);
    if let Some(tokens) = config[length].as_f64().filter(|_| stretches) {
        config[length] = ((tokens * factor) as u64).into();
    }
    if of_text.is_empty() { Ok(()) } else { merge(&of_text, &mut config["text_config"], path) }
}

fn rope_type(rope: &Value) -> Option<&str> {
    rope["rope_type"].as_str().or(rope["type"].as_str())
}

/// The RoPE parameters of the layers that see the whole context.
fn main_rope(config: &mut Value) -> Option<&mut Value> {
    let spelling = ROPE_SPELLINGS.into_iter().find(|name| config[name].is_object())?;
    let rope = &mut config[spelling];
    Some(match ["full_attention", "compress"].into_iter().find(|kind| rope[kind].is_object()) {
        Some(kind) => &mut rope[kind],
        None => rope,
    })
}

fn linear_factor(config: &mut Value) -> f64 {
    main_rope(config)
        .filter(|rope| rope_type(rope) == Some("linear"))
        .and_then(|rope| rope["factor"].as_f64())
        .unwrap_or(1.0)
}

/// `given` has RoPE parameters, or those of each type of layer. Null switches the scaling off.
fn merge_rope(spelling: &str, given: &Value, config: &mut Value) -> Result<(), String> {
    let unscaled = Map::from_iter([("rope_type".into(), "default".into())]);
    let fields = match given {
        Value::Null if main_rope(config).is_none() => return Ok(()),
        Value::Null => &unscaled,
        Value::Object(fields) => fields,
        // The parser reports it.
        other => {
            config[spelling] = other.clone();
            return Ok(());
        }
    };
    let (by_layer, flat): (Map<_, _>, Map<_, _>) = fields.clone().into_iter().partition(|(_, value)| value.is_object());
    for (kind, fields) in by_layer.iter().filter_map(|(kind, fields)| Some((kind, fields.as_object()?))) {
        if !LAYER_KINDS.contains(&kind.as_str()) && config["rope_parameters"][kind].is_null() {
            return Err(kind.clone());
        }
        match config["rope_scaling"].as_object().is_some_and(|rope| rope.values().all(|it| !it.is_object())) {
            true if kind == "full_attention" => merge_parameters(fields, &mut config["rope_scaling"])?,
            _ if config["rope_parameters"].is_object() || config["rope_parameters"].is_null() => {
                merge_parameters(fields, &mut config["rope_parameters"][kind])?
            }
            _ => {}
        }
    }
    match main_rope(config) {
        _ if flat.is_empty() => Ok(()),
        Some(rope) => merge_parameters(&flat, rope),
        None => merge_parameters(&flat, &mut config["rope_scaling"]),
    }
}

/// Another type of scaling drops the parameters of the file's.
fn merge_parameters(given: &Map<String, Value>, rope: &mut Value) -> Result<(), String> {
    let mut merged = rope.as_object().cloned().unwrap_or_default();
    let new_type = given.get("rope_type").or(given.get("type"));
    if let Some(kind) = new_type {
        let is_other = kind.as_str() != rope_type(rope);
        let scales_queries = merged.contains_key("llama_4_scaling_beta");
        let is_of_scaling = |name: &str| {
            scaling_fields(rope_type(rope).unwrap_or_default()).is_some_and(|fields| fields.contains(&name))
                && !(scales_queries && name == "original_max_position_embeddings")
        };
        merged.retain(|name, _| !["rope_type", "type"].contains(&name.as_str()) && !(is_other && is_of_scaling(name)));
    }
    merged.extend(given.clone());
    *rope = merged.into();
    // The parser reports an unknown type.
    let Some(of_type) = scaling_fields(rope_type(rope).unwrap_or("default")) else { return Ok(()) };
    let is_read = |name: &str| {
        [of_type, OF_EVERY_TYPE, MULTIMODAL_ROPE_FIELDS, QUERY_SCALING_FIELDS].iter().any(|it| it.contains(&name))
    };
    given.iter().find(|(name, value)| !value.is_null() && !is_read(name)).map_or(Ok(()), |(name, _)| Err(name.clone()))
}

/// Adds the remedy to the refusal of a field of `config.json`, unless the model is of another family.
pub(crate) fn suggest_overrides(mut error: ModelError) -> ModelError {
    if let ModelError::Field { file, problem, .. } = &mut error
        && file == "config.json"
        && !problem.ends_with(UNSUPPORTED)
    {
        problem.push_str("; if you know the right value, set it with --hf-overrides (null removes a field)");
    }
    error
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn applied(mut config: Value, overrides: Value) -> Result<Value, String> {
        let overrides = overrides.to_string().parse::<Overrides>().unwrap();
        overrides.apply(&mut config).map(|()| config).map_err(|error| error.to_string())
    }

    fn llama(mut fields: Value) -> Value {
        fields["model_type"] = "llama".into();
        fields
    }

    #[test]
    fn rope_parameters_merge_in_either_spelling() {
        let llama3 = json!({"rope_type": "llama3", "factor": 8, "low_freq_factor": 1, "rope_theta": 5e5});
        for (of_file, given) in ROPE_SPELLINGS.into_iter().flat_map(|a| ROPE_SPELLINGS.map(|b| (a, b))) {
            let rope = |value| applied(llama(json!({of_file: llama3})), json!({given: value})).unwrap()[of_file].take();
            assert_eq!(
                rope(json!({"type": "yarn", "factor": 4})),
                json!({"type": "yarn", "factor": 4, "rope_theta": 5e5})
            );
            assert_eq!(rope(json!({"factor": 16}))["low_freq_factor"], 1);
            assert_eq!(rope(Value::Null), json!({"rope_type": "default", "rope_theta": 5e5}));
        }
        let changed = applied(llama(json!({"rope_parameters": llama3})), json!({"rope_theta": 1e6})).unwrap();
        assert_eq!(changed["rope_parameters"]["rope_theta"], 1e6);
    }

    #[test]
    fn scaling_applies_to_the_layers_with_full_attention_and_a_linear_one_stretches_the_context() {
        let by_layer = |factor: u32| json!({"full_attention": {"rope_type": "linear", "factor": factor}, "sliding_attention": {"rope_theta": 1e4}});
        let gemma = |factor, tokens: u32| json!({"model_type": "gemma3_text", "max_position_embeddings": tokens, "rope_parameters": by_layer(factor)});
        for given in [json!({"factor": 16}), json!({"full_attention": {"factor": 16}})] {
            assert_eq!(applied(gemma(8, 1000), json!({"rope_scaling": given})).unwrap(), gemma(16, 1000));
        }
        let both = json!({"rope_scaling": {"factor": 16}, "max_position_embeddings": 1500});
        assert_eq!(applied(gemma(8, 1000), both).unwrap(), gemma(16, 1500));
        let file = llama(json!({"max_position_embeddings": 1000, "rope_scaling": {"type": "linear", "factor": 4}}));
        for (given, tokens) in [(json!({"factor": 8}), 8000), (Value::Null, 1000)] {
            let changed = applied(file.clone(), json!({"rope_scaling": given})).unwrap();
            assert_eq!(changed["max_position_embeddings"], tokens);
        }
    }

    #[test]
    fn fields_of_the_language_model_reach_its_configuration() {
        let model = |text: Value, is_tied| json!({"model_type": "idefics3", "tie_word_embeddings": is_tied, "text_config": llama(text)});
        let file = model(json!({"hidden_size": 3, "tie_word_embeddings": false}), false);
        let overrides =
            json!({"max_position_embeddings": 9, "tie_word_embeddings": true, "text_config": {"vocab_size": 6}});
        let text =
            json!({"hidden_size": 3, "tie_word_embeddings": true, "max_position_embeddings": 9, "vocab_size": 6});
        assert_eq!(applied(file, overrides).unwrap(), model(text, true));
    }

    #[test]
    fn a_field_that_nothing_reads_can_only_be_removed() {
        let file = json!({"model_type": "idefics3", "text_config": llama(json!({"new_field": 1}))});
        for (overrides, field) in [
            (json!({"rope_teta": 1}), "`rope_teta`"),
            (json!({"text_config": {"new_field": 2}}), "`text_config.new_field`"),
            (json!({"rope_scaling": {"rope_type": "yarn", "faktor": 2}}), "`rope_scaling.faktor`"),
            (json!({"rope_parameters": {"full_atention": {"factor": 2}}}), "`rope_parameters.full_atention`"),
        ] {
            let error = applied(file.clone(), overrides).unwrap_err();
            assert!(error.starts_with("--hf-overrides") && error.contains(field), "{error}");
        }
        assert!(
            applied(file, json!({"text_config": {"new_field": null}})).unwrap()["text_config"]["new_field"].is_null()
        );
        assert!("[1]".parse::<Overrides>().is_err());
    }
}
