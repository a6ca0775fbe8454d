//! Parsers for the name and arguments of a tool call, in each syntax that models use.

pub(super) mod gemma;
pub(super) mod python;

use serde_json::{Map, Value};

use super::{Tool, scan};

/// Maximum nesting depth, as in serde_json. Model output can nest without bound.
const DEEPEST: usize = 128;

/// The result of parsing the start of a JSON tool call.
#[derive(Debug, PartialEq)]
pub(super) enum Head {
    /// The name is known, and the arguments can be streamed from byte offset `at`.
    Known { name: String, at: usize },
    /// The call is complete and `len` bytes long.
    Whole { call: (String, Value), len: usize },
    /// More text is needed.
    Open,
    /// The text is not a tool call.
    Wrong,
}

const ARGUMENTS: [&str; 2] = ["arguments", "parameters"];

/// Parses `{"name": "f", "arguments": {` or an equivalent prefix.
pub(super) fn head(text: &str) -> Head {
    let Some(mut rest) = text.strip_prefix('{') else {
        return if text.is_empty() { Head::Open } else { Head::Wrong };
    };
    let mut name = None;
    loop {
        rest = rest.trim_start_matches(|c: char| c.is_whitespace() || c == ',');
        if rest.is_empty() {
            return Head::Open;
        }
        if rest.starts_with('}') {
            return whole(text);
        }
        let Some((key, after)) = string(rest) else {
            return if rest.starts_with('"') { Head::Open } else { Head::Wrong };
        };
        if !ARGUMENTS.contains(&key.as_str()) && !["name", "type", "id", "function"].contains(&key.as_str()) {
            return Head::Wrong;
        }
        let after = after.trim_start();
        let Some(value) = after.strip_prefix(':').map(str::trim_start) else {
            return if after.is_empty() { Head::Open } else { Head::Wrong };
        };
        if value.is_empty() {
            return Head::Open;
        }
        if ARGUMENTS.contains(&key.as_str()) {
            return match name {
                Some(name) if value.starts_with('{') => Head::Known { name, at: text.len() - value.len() },
                _ => whole(text),
            };
        }
        let (len, ended) = scan::Value::default().walk(value);
        if !ended {
            return Head::Open;
        }
        if key == "name" {
            name = string(value).map(|(name, _)| name);
        }
        rest = &value[len..];
    }
}

/// Parses a leading JSON string; also returns the remaining input.
fn string(text: &str) -> Option<(String, &str)> {
    let (len, ended) = scan::Value::default().walk(text);
    let text_ends = ended && text.starts_with('"');
    text_ends.then(|| Some((serde_json::from_str(&text[..len]).ok()?, &text[len..]))).flatten()
}

/// Parses a call that cannot be streamed, e.g. because the arguments precede the name.
fn whole(text: &str) -> Head {
    let (len, ended) = scan::Value::default().walk(text);
    if !ended {
        return Head::Open;
    }
    let Ok(call) = serde_json::from_str::<Value>(&text[..len]) else { return Head::Wrong };
    let call = call.get("function").filter(|function| function.is_object()).unwrap_or(&call);
    let Some(name) = call["name"].as_str().or_else(|| call["function"].as_str()) else { return Head::Wrong };
    let arguments = match ARGUMENTS.iter().find_map(|key| call.get(key)) {
        None | Some(Value::Null) => Value::Object(Map::new()),
        // Some models encode the arguments as a JSON string.
        Some(Value::String(text)) => serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.clone())),
        Some(arguments) => arguments.clone(),
    };
    Head::Whole { call: (name.to_owned(), arguments), len }
}

/// Parses `<function=f><parameter=a>1</parameter></function>` and returns the call with its length in bytes; `None` if
/// it is incomplete.
pub(super) fn tagged(text: &str, tools: &[Tool]) -> Option<((String, Value), usize)> {
    const FUNCTION: &str = "<function=";
    const PARAMETER: &str = "<parameter=";
    let from = text.find(FUNCTION)? + FUNCTION.len();
    let (name, mut rest) = text[from..].split_once('>')?;
    let tool = tools.iter().find(|tool| tool.name == name);
    let mut arguments = Map::new();
    loop {
        rest = rest.trim_start();
        if let Some(after) = rest.strip_prefix("</function>") {
            return Some(((name.to_owned(), arguments.into()), text.len() - after.len()));
        }
        let (key, value) = rest.strip_prefix(PARAMETER)?.split_once('>')?;
        let (value, after) = value.split_once("</parameter>")?;
        // One newline on each side belongs to the tags, not the value.
        let value = value.strip_prefix('\n').unwrap_or(value);
        let value = value.strip_suffix('\n').unwrap_or(value);
        let schema = tool.map(|tool| &tool.parameters["properties"][key]);
        arguments.insert(key.to_owned(), typed(value, schema));
        rest = after;
    }
}

/// Converts an unquoted value to JSON. It stays a string if the schema says so or if it does not parse.
fn typed(value: &str, schema: Option<&Value>) -> Value {
    let kind = schema.map(|schema| &schema["type"]);
    if kind.is_some_and(|kind| kind == "string") {
        return value.into();
    }
    let parsed = match value.trim() {
        "True" => Some(Value::Bool(true)),
        "False" => Some(Value::Bool(false)),
        "None" => Some(Value::Null),
        value => serde_json::from_str(value).ok(),
    };
    parsed.unwrap_or_else(|| value.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_call_is_known_by_its_name() {
        let text = r#"{"name": "f\"", "arguments": {"a": 1}}"#;
        for end in 1..text.len() {
            let found = head(&text[..end]);
            let at = text.find("{\"a\"").unwrap();
            let expected = if end > at { Head::Known { name: "f\"".into(), at } } else { Head::Open };
            assert_eq!(found, expected, "{}", &text[..end]);
        }
        let call = |arguments: Value, len| Head::Whole { call: ("f".into(), arguments), len };
        assert_eq!(head(r#"{"parameters": {"a": 1}, "name": "f"} x"#), call(json!({"a": 1}), 37));
        assert_eq!(head(r#"{"name": "f"}"#), call(json!({}), 13));
        assert_eq!(head(r#"{"name": "f", "arguments": "{\"a\": 1}"}"#), call(json!({"a": 1}), 40));
        assert_eq!(head(r#"{"type": "function", "function": {"name": "f", "arguments": {}}}"#), call(json!({}), 64));
        for text in ["x", r#"{"city": "#, "{1", r#"{"name" 1"#, r#"{"arguments": {}}"#] {
            assert_eq!(head(text), Head::Wrong, "{text}");
        }
    }

    #[test]
    fn tags_hold_values_by_their_schema() {
        let tools = [Tool { name: "f".into(), parameters: json!({"properties": {"a": {"type": "string"}}}) }];
        let text = "\n<function=f>\n<parameter=a>\n12\n</parameter>\n<parameter=b>\n[1]\n</parameter>\n<parameter=c>x\ny</parameter>\n</function>\n";
        let arguments = json!({"a": "12", "b": [1], "c": "x\ny"});
        assert_eq!(tagged(text, &tools), Some((("f".into(), arguments), text.len() - 1)));
        assert_eq!(tagged(&text[..text.len() - 2], &tools), None);
    }
}
