//! A tokenizer as the JSON from which the `tokenizers` crate builds it: version 2.0 of `tokenizer.json`.

use serde_json::{Value, json};
use tokenizers::Tokenizer as Inner;

use super::patterns::LLAMA3;

/// Sanity limit on token ids, which index tables.
const MAX_ID: u64 = 1 << 24;

pub(super) struct Definition {
    pub json: String,
    /// The parsed `json`, without the merges.
    pub fields: Value,
}

impl Definition {
    /// Reads `text`, which may be in an earlier version of the format, and applies `edit` to it.
    pub fn parse(text: &[u8], edit: impl FnOnce(&mut Value)) -> tokenizers::Result<Self> {
        let mut fields = serde_json::from_slice(text)?;
        tokenizers::canonicalize_value(&mut fields)?;
        edit(&mut fields);
        Self::new(fields)
    }

    /// `fields` is an object with a `model`.
    pub fn new(mut fields: Value) -> tokenizers::Result<Self> {
        if vocabulary(&fields).any(|(_, id)| id >= MAX_ID) {
            return Err(format!("a token id is not a number below {MAX_ID}").into());
        }
        // The engine enforces length limits.
        fields["padding"] = Value::Null;
        fields["truncation"] = Value::Null;
        keep_digit_rule(&mut fields["pre_tokenizer"]);
        let json = fields.to_string();
        fields["model"]["merges"].take();
        Ok(Self { json, fields })
    }

    pub fn build(&self) -> tokenizers::Result<Inner> {
        // The crate panics on some malformed definitions.
        std::panic::catch_unwind(|| tokenizers::from_json(&self.json)).unwrap_or_else(|_| Err("it is malformed".into()))
    }
}

/// The tokens of the model with their ids. Added tokens may be missing.
pub(super) fn vocabulary(fields: &Value) -> impl Iterator<Item = (&str, u64)> + Clone {
    let vocab = &fields["model"]["vocab"];
    let named = vocab.as_object().map(|named| named.iter()).into_iter().flatten();
    let scored = vocab.as_array().into_iter().flatten().map(|entry| entry[0].as_str().unwrap_or_default());
    named.map(|(token, id)| (token.as_str(), id.as_u64().unwrap_or(u64::MAX))).chain(scored.zip(0..))
}

/// An entry of `added_tokens` that is matched before normalization. The crate assigns its id.
pub fn added_token(content: &str, special: bool) -> Value {
    json!({
        "id": 0, "content": content, "special": special, "control": false,
        "normalized": false, "single_word": false, "lstrip": false, "rstrip": false
    })
}

/// `tokenizers` 1.0.1 splits by Llama 3's rule of three digits also if that pattern has another limit on digits. In a
/// group, such a pattern goes to the regex engine.
fn keep_digit_rule(pre_tokenizer: &mut Value) {
    if let Some(Value::Array(steps)) = pre_tokenizer.get_mut("pretokenizers") {
        steps.iter_mut().for_each(keep_digit_rule);
    }
    if let Some(Value::String(pattern)) = pre_tokenizer.pointer_mut("/pattern/Regex/pattern")
        && ["{1,2}", "+"].iter().any(|count| LLAMA3.replace("{1,3}", count) == *pattern)
    {
        *pattern = format!("(?:{pattern})");
    }
}
