//! The JSON files of models.

use std::borrow::Cow;
use std::path::Path;

use distkv_error::model::{ModelError, Result};
use serde_json::Value;

/// Formats a value for an error message, truncated to 80 characters.
pub fn show(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(80) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Reads a JSON file. Returns `None` if it does not exist.
pub fn read_json(path: &Path) -> Result<Option<Value>> {
    match crate::text_file::read(path) {
        Ok(text) => serde_json::from_slice(&quote_infinity(text.as_bytes()))
            .map(Some)
            .map_err(|e| ModelError::path(path, format!("the file is not valid JSON: {e}"))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(ModelError::io(path, e)),
    }
}

/// Quotes the `Infinity` and `NaN` that Python writes but JSON forbids, so that they cause an error only in fields that
/// are actually read.
fn quote_infinity(json: &[u8]) -> Cow<'_, [u8]> {
    const WORDS: [&[u8]; 3] = [b"-Infinity", b"Infinity", b"NaN"];
    if !WORDS.iter().any(|word| json.windows(word.len()).any(|at| at == *word)) {
        return Cow::Borrowed(json);
    }
    let mut out = Vec::with_capacity(json.len() + 16);
    let mut rest = json;
    let mut in_string = false;
    while let Some(&byte) = rest.first() {
        let word = WORDS.into_iter().find(|word| !in_string && rest.starts_with(word));
        let taken = match (word, byte) {
            (Some(word), _) => {
                out.extend([b"\"", word, b"\""].concat());
                word.len()
            }
            (None, b'\\') if in_string && rest.len() > 1 => {
                out.extend(&rest[..2]);
                2
            }
            (None, _) => {
                in_string ^= byte == b'"';
                out.push(byte);
                1
            }
        };
        rest = &rest[taken..];
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn infinity_and_nan_are_quoted() {
        let read = |json: &str| serde_json::from_slice::<Value>(&quote_infinity(json.as_bytes())).unwrap();
        let json = r#"{"a": [0.0, Infinity], "b": -Infinity, "c": "NaN \" Infinity", "d": NaN}"#;
        let expected = json!({"a": [0.0, "Infinity"], "b": "-Infinity", "c": "NaN \" Infinity", "d": "NaN"});
        assert_eq!(read(json), expected);
    }
}
