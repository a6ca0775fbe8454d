//! Parses `config.json` and `generation_config.json` as written by Hugging Face transformers v4 and v5.

mod assistant;
pub(crate) mod conversion;
mod expected;
mod family;
pub(crate) mod known;
mod overrides;
mod quantization;

pub use family::supported;
use serde_json::Value;

use crate::families::{Description, ParsedConfig, Reader};
use crate::fields::ConfigFields;
use crate::naming::Packing;
use distkv_error::model::{ModelError, Result};

pub(crate) use assistant::{is_assistant, parse_assistant};
pub(crate) use expected::ExpectedWeights;
pub use overrides::Overrides;
pub(crate) use overrides::suggest_overrides;
pub use quantization::check_modelopt;

/// Sampling defaults recommended by the model's author.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GenerationDefaults {
    /// `false` means greedy decoding.
    pub do_sample: Option<bool>,
    pub temperature: Option<f32>,
    pub top_p: Option<f32>,
    /// 0 disables top-k.
    pub top_k: Option<u32>,
    pub min_p: Option<f32>,
    pub repetition_penalty: Option<f32>,
    /// Tokens that must never be sampled.
    pub suppress_tokens: Vec<u32>,
}

/// Parses `config.json`. The EOS tokens of `generation_config.json`, if given, are added to its own.
pub fn parse(config: &Value, generation: Option<&Value>) -> Result<ParsedConfig> {
    let root = ConfigFields::new("config.json", config)?;
    if is_assistant(config) {
        let problem = "this is an assistant, which cannot run by itself; give it to its model with --assistant-model";
        return Err(ModelError::file("config.json", problem));
    }
    let (family, text) = family::read(&root)?;
    let packing = match quantization::read(&root)? {
        Packing::None => text.as_ref().map_or(Ok(Packing::None), quantization::read)?,
        packing => packing,
    };
    let fields = text.as_ref().unwrap_or(&root);
    known::check(fields, family)?;
    // transformers reads this field for every family.
    if let Some(fields) = [&root, fields].into_iter().find(|it| it.raw("is_causal").is_some_and(|is| *is != true)) {
        return Err(fields.error("is_causal", "bidirectional attention is not supported for a decoder"));
    }
    let mut parsed = (family.describe)(&Reader { fields, family, gguf: None })?;
    parsed.model.eos = eos([text.as_ref(), Some(&root)], generation, family, parsed.model.vocab)?;
    parsed.model.bos = bos(fields, family, parsed.model.vocab)?;
    parsed.params.packing = packing;
    Ok(parsed)
}

/// Parses `generation_config.json`.
pub fn parse_generation(generation: &Value) -> Result<GenerationDefaults> {
    let fields = ConfigFields::new("generation_config.json", generation)?;
    let number = |name: &str| fields.number(name).map(|x| x.map(|x| x as f32));
    let top_k = match fields.raw("top_k").and_then(Value::as_i64) {
        Some(k) if k <= 0 => Some(0),
        _ => fields.count("top_k", u32::MAX as usize)?.map(|k| k as u32),
    };
    Ok(GenerationDefaults {
        do_sample: fields.bool("do_sample")?,
        temperature: number("temperature")?,
        top_p: number("top_p")?,
        top_k,
        min_p: number("min_p")?,
        repetition_penalty: number("repetition_penalty")?,
        suppress_tokens: fields.tokens("suppress_tokens")?.unwrap_or_default(),
    })
}

/// Collects the EOS tokens of `config.json` (top level and `text_config`) and `generation_config.json`. A chat model's
/// end-of-turn token is often listed in only one of them.
fn eos(
    configured: [Option<&ConfigFields<'_>>; 2],
    generation: Option<&Value>,
    family: &Description,
    vocab: usize,
) -> Result<Vec<u32>> {
    let generation = generation.map(|g| ConfigFields::new("generation_config.json", g)).transpose()?;
    let mut eos_tokens = Vec::new();
    let configured = configured.into_iter().flatten();
    for source in generation.iter().chain(configured.clone()) {
        if let Some(ids) = source.tokens("eos_token_id")? {
            if let Some(id) = ids.iter().find(|id| **id as usize >= vocab) {
                return Err(source.error("eos_token_id", format!("{id} is out of range for vocab_size {vocab}")));
            }
            eos_tokens.extend(ids);
        }
    }
    if eos_tokens.is_empty() {
        let default = family.eos.iter().filter(|id| (**id as usize) < vocab);
        let unspecified = !configured.clone().any(|fields| fields.has("eos_token_id"));
        eos_tokens.extend(default.filter(|_| unspecified));
    }
    eos_tokens.sort_unstable();
    eos_tokens.dedup();
    Ok(eos_tokens)
}

fn bos(fields: &ConfigFields<'_>, family: &Description, vocab: usize) -> Result<Option<u32>> {
    match fields.tokens("bos_token_id")?.as_deref() {
        None => Ok(family.bos.filter(|id| !fields.has("bos_token_id") && (*id as usize) < vocab)),
        Some(&[id]) if (id as usize) < vocab => Ok(Some(id)),
        Some(ids) => {
            Err(fields.error("bos_token_id", format!("{ids:?} is not a single token id below vocab_size {vocab}")))
        }
    }
}

#[cfg(test)]
mod tests;
