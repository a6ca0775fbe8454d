//! Parsers for the name and arguments of a tool call, in each syntax that models use.

pub(super) mod dsml;
pub(super) mod gemma;
pub(super) mod literal;
pub(super) mod rules;
pub(super) mod tags;
mod values;

use serde_json::{Map, Value};

use super::{End, scan};

/// Maximum nesting depth, as in serde_json. Model output can nest without bound.
const MAX_DEPTH: usize = 128;

/// A parser looks at most this many bytes ahead to decide what a marker means, which keeps its time linear.
const LOOKAHEAD: usize = 1024;

/// The start of `text` that a parser may look at, and how that ends.
pub(super) fn window(text: &str, end: End) -> (&str, End) {
    if text.len() > LOOKAHEAD { (&text[..text.floor_char_boundary(LOOKAHEAD)], End::Cut) } else { (text, end) }
}

/// Appends `text` to a JSON string.
pub(super) fn push_escaped(out: &mut String, text: &str) {
    let quoted = Value::from(text).to_string();
    out.push_str(&quoted[1..quoted.len() - 1]);
}

/// The state of a call's arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Open,
    Ended,
    /// They go on in a way that the model cannot have meant, so their JSON is left incomplete.
    Broken,
}

/// The result of parsing the start of a tool call.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Head {
    /// The name is known, and the arguments can be streamed from byte offset `at`.
    Streamable { name: String, at: usize },
    /// The text begins a JSON object that can only be [parsed](parse_whole) once it is complete.
    Whole,
    /// More text is needed.
    Incomplete,
    /// The text is not a tool call.
    Invalid,
}

const ARGUMENTS: [&str; 2] = ["arguments", "parameters"];

/// Parses `{"name": "f", "arguments": {` or an equivalent prefix.
pub(super) fn parse_head(text: &str) -> Head {
    let Some(mut rest) = text.strip_prefix('{') else {
        return if text.is_empty() { Head::Incomplete } else { Head::Invalid };
    };
    let mut name = None;
    loop {
        rest = rest.trim_start_matches(|c: char| c.is_whitespace() || c == ',');
        if rest.is_empty() {
            return Head::Incomplete;
        }
        if rest.starts_with('}') {
            return Head::Whole;
        }
        let Some((key, after)) = string(rest) else {
            return if rest.starts_with('"') { Head::Incomplete } else { Head::Invalid };
        };
        if !ARGUMENTS.contains(&key.as_str()) && !["name", "type", "id", "function"].contains(&key.as_str()) {
            return Head::Invalid;
        }
        let after = after.trim_start();
        let Some(value) = after.strip_prefix(':').map(str::trim_start) else {
            return if after.is_empty() { Head::Incomplete } else { Head::Invalid };
        };
        if value.is_empty() {
            return Head::Incomplete;
        }
        if ARGUMENTS.contains(&key.as_str()) {
            return match name {
                Some(name) if value.starts_with('{') => Head::Streamable { name, at: text.len() - value.len() },
                _ => Head::Whole,
            };
        }
        if key == "function" && value.starts_with('{') {
            return Head::Whole;
        }
        let (len, ended) = scan::JsonScanner::default().feed(value);
        if !ended {
            return Head::Incomplete;
        }
        if key == "name" {
            name = string(value).map(|(name, _)| name);
        }
        rest = &value[len..];
    }
}

/// Parses `{"f": {`, in which the key is the name.
pub(super) fn parse_keyed_head(text: &str) -> Head {
    let parse = || {
        let key = after(text, "{")?.trim_start();
        after(key, "\"")?;
        let (name, rest) = string(key).ok_or(Head::Incomplete)?;
        let arguments = after(after(rest, ":")?, "{")?;
        Ok(Head::Streamable { name, at: text.len() - arguments.len() - 1 })
    };
    parse().unwrap_or_else(|head| head)
}

/// Parses `f[ARGS]{`. An ID may come between, and the marker may be missing.
pub(super) fn parse_named_head(text: &str) -> Head {
    let Some(at) = text.find('{') else { return Head::Incomplete };
    match text[..at].split('[').next().unwrap_or_default().split_whitespace().collect::<Vec<_>>()[..] {
        [name] => Head::Streamable { name: name.to_owned(), at },
        _ => Head::Invalid,
    }
}

/// Parses a leading JSON string; also returns the remaining input.
fn string(text: &str) -> Option<(String, &str)> {
    let (len, ended) = scan::JsonScanner::default().feed(text);
    let is_complete_string = ended && text.starts_with('"');
    is_complete_string.then(|| Some((serde_json::from_str(&text[..len]).ok()?, &text[len..]))).flatten()
}

/// The name and the arguments of a call that cannot be streamed, for example because the arguments precede the name.
pub(super) fn parse_whole(text: &str) -> Option<(String, Value)> {
    let call = serde_json::from_str::<Value>(text).ok()?;
    let call = call.get("function").filter(|function| function.is_object()).unwrap_or(&call);
    let name = call["name"].as_str().or_else(|| call["function"].as_str())?;
    let arguments = match ARGUMENTS.iter().find_map(|key| call.get(key)) {
        None | Some(Value::Null) => Value::Object(Map::new()),
        // Some models encode the arguments as a JSON string.
        Some(Value::String(text)) => serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.clone())),
        Some(arguments) => arguments.clone(),
    };
    Some((name.to_owned(), arguments))
}

/// What follows `start`, with which `text` must begin after any whitespace.
fn after<'a>(text: &'a str, start: &str) -> Result<&'a str, Head> {
    let text = text.trim_start();
    text.strip_prefix(start).ok_or(if start.starts_with(text) { Head::Incomplete } else { Head::Invalid })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_stream_once_the_name_is_known() {
        let text = r#"{"name": "f\"", "arguments": {"a": 1}}"#;
        for end in 1..text.len() {
            let found = parse_head(&text[..end]);
            let at = text.find("{\"a\"").unwrap();
            let expected = if end > at { Head::Streamable { name: "f\"".into(), at } } else { Head::Incomplete };
            assert_eq!(found, expected, "{}", &text[..end]);
        }
        for (text, arguments) in [
            (r#"{"parameters": {"a": 1}, "name": "f"}"#, Some(json!({"a": 1}))),
            (r#"{"name": "f"}"#, Some(json!({}))),
            (r#"{"name": "f", "arguments": "{\"a\": 1}"}"#, Some(json!({"a": 1}))),
            (r#"{"type": "function", "function": {"name": "f", "arguments": {}}}"#, Some(json!({}))),
            (r#"{"arguments": {}}"#, None),
        ] {
            assert_eq!((parse_head(text), parse_whole(text)), (Head::Whole, arguments.map(|it| ("f".into(), it))));
        }
        for text in ["x", r#"{"city": "#, "{1", r#"{"name" 1"#] {
            assert_eq!(parse_head(text), Head::Invalid, "{text}");
        }
    }
}
