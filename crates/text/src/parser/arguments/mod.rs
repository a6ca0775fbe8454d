//! Parsers for the name and arguments of a tool call, in each syntax that models use.

pub(super) mod dsml;
pub(super) mod gemma;
pub(super) mod python;
pub(super) mod rules;

use serde_json::{Map, Value};

use super::{Tool, scan};
use crate::lark::schema;

/// Maximum nesting depth, as in serde_json. Model output can nest without bound.
const MAX_DEPTH: usize = 128;

/// The result of parsing the start of a tool call.
#[derive(Debug, PartialEq)]
pub(super) enum Head {
    /// The name is known, and the arguments can be streamed from byte offset `at`.
    Streamable { name: String, at: usize },
    /// The call is complete and `len` bytes long.
    Complete { call: (String, Value), len: usize },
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
            return parse_complete(text);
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
                _ => parse_complete(text),
            };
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

/// Parses a leading JSON string; also returns the remaining input.
fn string(text: &str) -> Option<(String, &str)> {
    let (len, ended) = scan::JsonScanner::default().feed(text);
    let is_complete_string = ended && text.starts_with('"');
    is_complete_string.then(|| Some((serde_json::from_str(&text[..len]).ok()?, &text[len..]))).flatten()
}

/// Parses a call that cannot be streamed, e.g. because the arguments precede the name.
fn parse_complete(text: &str) -> Head {
    let (len, ended) = scan::JsonScanner::default().feed(text);
    if !ended {
        return Head::Incomplete;
    }
    let Ok(call) = serde_json::from_str::<Value>(&text[..len]) else { return Head::Invalid };
    let call = call.get("function").filter(|function| function.is_object()).unwrap_or(&call);
    let Some(name) = call["name"].as_str().or_else(|| call["function"].as_str()) else { return Head::Invalid };
    let arguments = match ARGUMENTS.iter().find_map(|key| call.get(key)) {
        None | Some(Value::Null) => Value::Object(Map::new()),
        // Some models encode the arguments as a JSON string.
        Some(Value::String(text)) => serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.clone())),
        Some(arguments) => arguments.clone(),
    };
    Head::Complete { call: (name.to_owned(), arguments), len }
}

/// Parses `<function=f><parameter=a>1</parameter></function>` and returns the call with its length in bytes; `None` if
/// it is incomplete.
pub(super) fn parse_tagged(text: &str, tools: &[Tool]) -> Option<((String, Value), usize)> {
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
        arguments.insert(key.to_owned(), argument(tool, key, value));
        rest = after;
    }
}

/// Parses `f<arg_key>a</arg_key><arg_value>1</arg_value>` up to `</tool_call>`, which is not counted in the length.
pub(super) fn parse_key_values(text: &str, tools: &[Tool]) -> Head {
    let Some((name, mut rest)) = text.find('<').map(|at| (text[..at].trim(), &text[at..])) else {
        return Head::Incomplete;
    };
    let tool = tools.iter().find(|tool| tool.name == name);
    let mut arguments = Map::new();
    let mut pairs = || -> Result<usize, Head> {
        while !rest.trim_start().starts_with("</tool_call>") {
            if "</tool_call>".starts_with(rest.trim_start()) {
                return Err(Head::Incomplete);
            }
            let (key, after) = element(rest, "<arg_key>", "</arg_key>")?;
            let (value, after) = element(after, "<arg_value>", "</arg_value>")?;
            arguments.insert(key.trim().to_owned(), argument(tool, key.trim(), value));
            rest = after;
        }
        Ok(text.len() - rest.len())
    };
    match pairs() {
        Ok(_) if name.is_empty() => Head::Invalid,
        Ok(len) => Head::Complete { call: (name.to_owned(), arguments.into()), len },
        Err(head) => head,
    }
}

/// Parses `<invoke name="f"><parameter name="a">1</parameter></invoke>`.
pub(super) fn parse_invocation(text: &str, tools: &[Tool]) -> Head {
    const END: &str = "</invoke>";
    let unquoted = |name: &str| name.trim().trim_matches(['"', '\'']).to_owned();
    let parse = || -> Result<Head, Head> {
        let (name, mut rest) = element(text, "<invoke name=", ">").map(|(name, rest)| (unquoted(name), rest))?;
        let (tool, mut arguments) = (tools.iter().find(|tool| tool.name == name), Map::new());
        loop {
            rest = rest.trim_start();
            match rest.strip_prefix(END) {
                Some(_) if name.is_empty() => return Err(Head::Invalid),
                Some(after) => {
                    return Ok(Head::Complete { call: (name, arguments.into()), len: text.len() - after.len() });
                }
                None if END.starts_with(rest) => return Err(Head::Incomplete),
                None => {}
            }
            let (parameter, after) = element(rest, "<parameter name=", "</parameter>")?;
            let (key, value) = parameter.split_once('>').ok_or(Head::Invalid)?;
            arguments.insert(unquoted(key), argument(tool, &unquoted(key), value));
            rest = after;
        }
    };
    parse().unwrap_or_else(|head| head)
}

/// The content of the element that `text` starts with, and the text after it.
fn element<'a>(text: &'a str, start: &str, end: &str) -> Result<(&'a str, &'a str), Head> {
    after(text, start)?.split_once(end).ok_or(Head::Incomplete)
}

/// What follows `start`, with which `text` must begin after any whitespace.
fn after<'a>(text: &'a str, start: &str) -> Result<&'a str, Head> {
    let text = text.trim_start();
    text.strip_prefix(start).ok_or(if start.starts_with(text) { Head::Incomplete } else { Head::Invalid })
}

/// Converts the unquoted value of an argument to JSON, as the tool's schema suggests.
fn argument(tool: Option<&Tool>, key: &str, value: &str) -> Value {
    let root = tool.map_or(&Value::Null, |tool| &tool.parameters);
    typed(value, &schema::alternatives(root, &rules::arguments_of(root)["properties"][key]))
}

/// Converts an unquoted value to JSON. It stays a string if it does not parse, or if `schemas` allow it only as one.
fn typed(value: &str, schemas: &[&Value]) -> Value {
    let parsed = match value.trim() {
        "True" => Some(Value::Bool(true)),
        "False" => Some(Value::Bool(false)),
        "None" => Some(Value::Null),
        value => serde_json::from_str(value).ok(),
    };
    let allowed = |value: &Value| schemas.iter().any(|schema| schema::allows(schema, value));
    let text = Value::from(value);
    // Quotes are part of a string, unless the schema says nothing about the type.
    let is_typed = schemas.iter().all(|schema| schema.get("type").is_some() || schema::choices(schema).is_some());
    match parsed {
        Some(parsed) if !allowed(&text) || allowed(&parsed) && !(parsed.is_string() && is_typed) => parsed,
        _ => text,
    }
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
        let call = |arguments: Value, len| Head::Complete { call: ("f".into(), arguments), len };
        assert_eq!(parse_head(r#"{"parameters": {"a": 1}, "name": "f"} x"#), call(json!({"a": 1}), 37));
        assert_eq!(parse_head(r#"{"name": "f"}"#), call(json!({}), 13));
        assert_eq!(parse_head(r#"{"name": "f", "arguments": "{\"a\": 1}"}"#), call(json!({"a": 1}), 40));
        assert_eq!(
            parse_head(r#"{"type": "function", "function": {"name": "f", "arguments": {}}}"#),
            call(json!({}), 64)
        );
        for text in ["x", r#"{"city": "#, "{1", r#"{"name" 1"#, r#"{"arguments": {}}"#] {
            assert_eq!(parse_head(text), Head::Invalid, "{text}");
        }
    }

    #[test]
    fn tagged_values_are_typed_by_their_schema() {
        let tools = [Tool {
            name: "f".into(),
            parameters: json!({"properties": {"a": {"type": "string"}}}),
            ..Tool::default()
        }];
        let text = "\n<function=f>\n<parameter=a>\n12\n</parameter>\n<parameter=b>\n[1]\n</parameter>\n<parameter=c>x\ny</parameter>\n</function>\n";
        let arguments = json!({"a": "12", "b": [1], "c": "x\ny"});
        assert_eq!(parse_tagged(text, &tools), Some((("f".into(), arguments), text.len() - 1)));
        assert_eq!(parse_tagged(&text[..text.len() - 2], &tools), None);
    }

    #[test]
    fn tagged_values_are_typed_through_unions_and_references() {
        let nullable = json!({"anyOf": [{"type": "string"}, {"type": "null"}]});
        for (schema, text, expected) in [
            (nullable.clone(), "12", json!("12")),
            (nullable.clone(), "null", json!(null)),
            (nullable, "\"a\"", json!("\"a\"")),
            (json!({"type": ["string", "integer"]}), "12", json!(12)),
            (json!({"type": ["string", "integer"]}), "1.10", json!("1.10")),
            (json!({"enum": ["1", 2]}), "1", json!("1")),
            (json!({"enum": ["1", 2]}), "2", json!(2)),
            (json!({"enum": ["km"]}), "\"km\"", json!("km")),
            (json!({"$ref": "#/$defs/text"}), "true", json!("true")),
            (json!({"$ref": "#/properties/a"}), "true", json!(true)),
            (json!({"type": "integer"}), "many", json!("many")),
        ] {
            let parameters = json!({"properties": {"a": schema}, "$defs": {"text": {"type": "string"}}});
            let tools = [Tool { name: "f".into(), parameters, ..Tool::default() }];
            let call = parse_tagged(&format!("<function=f><parameter=a>\n{text}\n</parameter></function>"), &tools);
            assert_eq!(call.unwrap().0.1["a"], expected, "{text} as {schema}");
        }
    }
}
