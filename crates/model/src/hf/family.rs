//! Finds the model family that a `config.json` selects.

use serde_json::Value;

use crate::families::{ALL, Description};
use crate::fields::ConfigFields;
use distkv_error::model::Result;
use distkv_support::json::show;

/// `model_type` and class of multimodal models, whose language model is configured in `text_config`.
const MULTIMODAL: &[(&str, &str)] = &[
    ("mistral3", "Mistral3ForConditionalGeneration"),
    ("mistral_large4", "MistralLarge4ForConditionalGeneration"),
    ("gemma3", "Gemma3ForConditionalGeneration"),
    ("gemma4", "Gemma4ForConditionalGeneration"),
    ("gemma4_unified", "Gemma4UnifiedForConditionalGeneration"),
    ("qwen3_5", "Qwen3_5ForConditionalGeneration"),
    ("qwen3_5_moe", "Qwen3_5MoeForConditionalGeneration"),
    ("qwen4", "Qwen4ForConditionalGeneration"),
    ("qwen4_exp", "Qwen4ExpForConditionalGeneration"),
    ("qwen4_moe", "Qwen4MoeForConditionalGeneration"),
    ("qwen3_vl", "Qwen3VLForConditionalGeneration"),
    ("qwen3_vl_moe", "Qwen3VLMoeForConditionalGeneration"),
    ("idefics3", "Idefics3ForConditionalGeneration"),
    ("smolvlm", "SmolVLMForConditionalGeneration"),
    ("apertus1p5", "Apertus1p5ForConditionalGeneration"),
    ("llama4", "Llama4ForConditionalGeneration"),
    ("glm5_next", "Glm5NextForConditionalGeneration"),
    ("kimi_k25", "KimiK25ForConditionalGeneration"),
];

pub(super) const UNSUPPORTED: &str = "is not supported; docs/models.md lists the model families";

/// Every supported `model_type`, with its class.
pub fn supported() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
    ALL.iter().flat_map(|family| family.names).chain(MULTIMODAL)
}

/// Returns the family and, for a multimodal model, its `text_config`.
pub fn read<'a>(root: &ConfigFields<'a>) -> Result<(&'static Description, Option<ConfigFields<'a>>)> {
    let class = architecture(root)?;
    let kind = root.string("model_type")?;
    if !MULTIMODAL.iter().any(|(name, of)| kind == Some(*name) || kind.is_none() && class == Some(*of)) {
        return Ok((family(root, class)?, None));
    }
    let text = root.required("text_config", root.object("text_config")?)?;
    Ok((family(&text, None)?, Some(text)))
}

fn architecture<'a>(fields: &ConfigFields<'a>) -> Result<Option<&'a str>> {
    match fields.raw("architectures") {
        None => Ok(None),
        Some(Value::Array(list)) if list.len() == 1 && list[0].is_string() => Ok(list[0].as_str()),
        Some(other) => {
            let problem = format!("expected a list of one architecture, found {}", show(other));
            Err(fields.error("architectures", problem))
        }
    }
}

fn family(fields: &ConfigFields<'_>, class: Option<&str>) -> Result<&'static Description> {
    type Pick = fn(&(&'static str, &'static str)) -> &'static str;
    let find = |field: &str, given: &str, name: &str, pick: Pick| {
        ALL.iter()
            .find(|family| family.names.iter().any(|names| pick(names) == name))
            .ok_or_else(|| fields.error(field, format!("\"{given}\" {UNSUPPORTED}")))
    };
    // A language model that was taken out of a multimodal one may keep that model's class.
    let class = class.filter(|class| MULTIMODAL.iter().all(|(_, of)| of != class));
    let by_class = class.map(|name| {
        // An embedding model is saved without its LM head, as `LlamaModel` or `Gemma3TextModel`.
        let headless = name.strip_suffix("Model").map(|stem| format!("{}ForCausalLM", stem.trim_end_matches("Text")));
        find("architectures", name, headless.as_deref().unwrap_or(name), |names| names.1)
    });
    let by_class = by_class.transpose()?;
    let Some(kind) = fields.string("model_type")? else {
        return fields.required("model_type", by_class);
    };
    let found = find("model_type", kind, kind, |names| names.0)?;
    match class.filter(|_| by_class.is_some_and(|other| other.family != found.family)) {
        Some(class) => {
            Err(fields.error("architectures", format!("[\"{class}\"] does not match model_type \"{kind}\"")))
        }
        None => Ok(found),
    }
}
