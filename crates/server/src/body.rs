//! Parses a request's body within a known amount of memory.
//!
//! A JSON value of two bytes takes a hundred in a tree, so the values are counted before a tree is built. Token IDs, of
//! which a request may have millions, are read into plain arrays instead.
//!
//! Messages and tools stay in the tree and have no types of their own, because a chat template may read any of their
//! fields.

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::error::ApiError;
use super::fields::describe;

/// The most JSON values of a request, besides its token IDs.
pub(crate) const MAX_VALUES: usize = 500_000;

/// The field in which a route takes token IDs.
#[derive(Clone, Copy)]
pub(crate) enum TokenField {
    Prompt,
    Input,
    Tokens,
    TokenIds,
}

#[derive(Deserialize)]
struct RawTokens<'a> {
    #[serde(borrow)]
    prompt: Option<&'a RawValue>,
    input: Option<&'a RawValue>,
    tokens: Option<&'a RawValue>,
    token_ids: Option<&'a RawValue>,
}

impl TokenField {
    pub fn name(self) -> &'static str {
        match self {
            Self::Prompt => "prompt",
            Self::Input => "input",
            Self::Tokens => "tokens",
            Self::TokenIds => "token_ids",
        }
    }

    /// The field's text and its lists, unless it is anything but token IDs.
    fn read(self, json: &[u8]) -> Option<(&str, Vec<Vec<u32>>)> {
        let raw: RawTokens = serde_json::from_slice(json).ok()?;
        let (text, takes_several) = match self {
            Self::Prompt => (raw.prompt?.get(), true),
            Self::Input => (raw.input?.get(), true),
            Self::Tokens => (raw.tokens?.get(), false),
            Self::TokenIds => (raw.token_ids?.get(), false),
        };
        let lists = match serde_json::from_str::<Vec<u32>>(text) {
            Ok(list) => (!list.is_empty()).then(|| vec![list])?,
            Err(_) if takes_several && text.matches('[').count() <= MAX_VALUES => serde_json::from_str(text).ok()?,
            Err(_) => return None,
        };
        Some((text, lists))
    }
}

/// A body whose tree has not been built.
pub(crate) struct Counted {
    json: Vec<u8>,
    /// The nodes that the tree will have.
    pub values: usize,
    /// The content of the token field, which is then no part of the tree.
    pub tokens: Option<Vec<Vec<u32>>>,
}

impl Counted {
    pub fn new(mut json: Vec<u8>, token_field: Option<TokenField>) -> Self {
        /// So few values are not worth another pass.
        const FEW: usize = 64;
        // Some Windows programs prepend a byte order mark.
        if json.starts_with(b"\xef\xbb\xbf") {
            json.drain(..3);
        }
        let values = count_values(&json);
        let Some((text, lists)) = token_field.filter(|_| values > FEW).and_then(|field| field.read(&json)) else {
            return Self { json, values, tokens: None };
        };
        let start = text.as_ptr().addr() - json.as_ptr().addr();
        let len = text.len();
        json.splice(start..start + len, *b"null");
        Self { values: count_values(&json) + lists.len(), json, tokens: Some(lists) }
    }

    pub fn parse(&self) -> Result<Map<String, Value>, ApiError> {
        match serde_json::from_slice(&self.json) {
            Ok(Value::Object(map)) => Ok(map),
            Ok(other) => Err(ApiError::invalid(format!("the body must be a JSON object, not {}", describe(&other)))),
            // serde_json's message ends with the line and the column.
            Err(error) => Err(ApiError::invalid(format!("the body is not valid JSON: {error}"))),
        }
    }
}

/// The values in `json`, with one more for each empty array or object.
pub(crate) fn count_values(json: &[u8]) -> usize {
    let mut count = 1;
    let mut at = 0;
    while let Some(byte) = json.get(at) {
        at += 1;
        match byte {
            b',' | b'[' | b'{' => count += 1,
            b'"' => loop {
                let Some(found) = json.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) else {
                    return count;
                };
                at += found + 1;
                if json[at - 1] == b'"' {
                    break;
                }
                at += 1;
            },
            _ => {}
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn any_value() -> impl Strategy<Value = Value> {
        let text = r#"["\\,\[{a]{0,6}"#;
        prop_oneof![any::<u8>().prop_map(Value::from), text.prop_map(Value::from)].prop_recursive(3, 20, 4, move |it| {
            let object = prop::collection::vec((text, it.clone()), 1..4).prop_map(Value::from_iter);
            prop_oneof![prop::collection::vec(it, 1..4).prop_map(Value::from), object]
        })
    }

    fn nodes(value: &Value) -> usize {
        let members = value.as_object().into_iter().flat_map(Map::values);
        1 + members.chain(value.as_array().into_iter().flatten()).map(nodes).sum::<usize>()
    }

    proptest! {
        #[test]
        fn the_count_is_the_size_of_the_tree(value in any_value(), cut in 0usize..100) {
            let text = value.to_string();
            prop_assert_eq!(count_values(text.as_bytes()), nodes(&value));
            prop_assert!(count_values(&text.as_bytes()[..cut.min(text.len())]) <= nodes(&value));
        }
    }

    #[test]
    fn token_ids_are_no_part_of_the_tree() {
        let ids = vec![7; 100];
        let read = |body: Value, field| Counted::new(body.to_string().into(), Some(field));
        let flat = read(json!({"a": "prompt", "prompt": ids, "n": 2}), TokenField::Prompt);
        assert_eq!(Value::from(flat.parse().unwrap()), json!({"a": "prompt", "prompt": null, "n": 2}));
        assert_eq!((flat.values, flat.tokens), (5, Some(vec![ids.clone()])));
        assert_eq!(read(json!({"input": [ids, []]}), TokenField::Input).tokens, Some(vec![ids.clone(), vec![]]));
        assert_eq!(read(json!({"tokens": [ids]}), TokenField::Tokens).tokens, None);
        assert_eq!(read(json!({"prompt": [ids, "a"]}), TokenField::Prompt).tokens, None);
        assert_eq!(read(json!({"prompt": [], "input": ids}), TokenField::Prompt).tokens, None);
    }
}
