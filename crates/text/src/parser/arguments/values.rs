//! The types of arguments that a model writes without quotes, as the tool's schema suggests.

use serde_json::Value;

use super::{End, literal, rules, window};
use crate::lark::schema;
use crate::parser::Tool;

const WORDS: [&str; 6] = ["true", "false", "null", "True", "False", "None"];

impl Tool {
    /// False if the tool lists its arguments, and `name` is not one of them.
    pub(super) fn may_take(&self, name: &str) -> bool {
        rules::arguments_of(&self.parameters)["properties"].as_object().is_none_or(|listed| listed.contains_key(name))
    }
}

pub(super) struct Parameter {
    /// The alternatives of its schema, with only their types, choices and bounds.
    schemas: Vec<Value>,
    /// The model has said that it is a string, and the schema allows any string.
    is_string: bool,
}

impl Parameter {
    pub fn of(tool: Option<&Tool>, key: &str, is_string: bool) -> Self {
        let root = tool.map_or(&Value::Null, |tool| &tool.parameters);
        let reduced = |schema: &Value| {
            let kept = ["type", "enum", "const", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"]
                .into_iter()
                .filter_map(|key| Some((key, schema.get(key)?.clone())));
            Value::from_iter(kept)
        };
        let alternatives = schema::alternatives(root, &rules::arguments_of(root)["properties"][key]);
        let takes_any_text = |schema: &&Value| {
            schema::allows_type(schema, "string") && schema::assertions(schema).all(|keyword| keyword == "type")
        };
        let is_string = is_string && alternatives.iter().any(takes_any_text);
        Self { is_string, schemas: alternatives.into_iter().map(reduced).collect() }
    }

    fn allows(&self, value: &Value) -> bool {
        self.schemas.iter().any(|schema| schema::allows(schema, value))
    }

    fn is_typed(&self) -> bool {
        self.schemas.iter().all(|schema| schema.get("type").is_some() || schema::choices(schema).is_some())
    }

    /// True if [`typed`](Self::typed) keeps every text that begins with `start`.
    pub fn is_surely_string(&self, start: &str) -> bool {
        let takes = |kind| self.schemas.iter().any(|schema| schema::allows_type(schema, kind));
        let takes_any_text =
            self.schemas.iter().any(|it| schema::allows_type(it, "string") && schema::choices(it).is_none());
        let start = window(start, End::Open).0.trim();
        self.is_string
            || takes_any_text
                && match start.chars().next() {
                    None => false,
                    Some('{') => !takes("object"),
                    Some('[') => !takes("array"),
                    Some('"') => self.is_typed(),
                    Some('-' | '0'..='9') if !takes("number") && !takes("integer") => true,
                    Some('-' | '0'..='9') => start.contains(|c: char| !c.is_ascii_digit() && !"+-.eE".contains(c)),
                    Some(_) => !WORDS.iter().any(|word| word.starts_with(start)),
                }
    }

    /// Converts an unquoted value to JSON. It stays a string if it does not parse, or if the schema allows it only as one.
    pub fn typed(&self, value: &str) -> Value {
        let text = Value::from(value);
        let parsed = match value.trim() {
            _ if self.is_string => None,
            "True" => Some(Value::Bool(true)),
            "False" => Some(Value::Bool(false)),
            "None" => Some(Value::Null),
            value => serde_json::from_str(value)
                .ok()
                .or_else(|| literal::parse(value).filter(|it| !self.allows(&text) && self.allows(it))),
        };
        // Quotes are part of a string, unless the schema says nothing about the type.
        match parsed {
            Some(parsed) if !self.allows(&text) || self.allows(&parsed) && !(parsed.is_string() && self.is_typed()) => {
                parsed
            }
            _ => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_that_is_marked_as_a_string_stays_one_only_if_that_is_valid() {
        for (schema, expected) in
            [(json!({"type": ["string", "integer"]}), json!("1")), (json!({"enum": ["a", 1]}), json!(1))]
        {
            let tool = Tool { parameters: json!({"properties": {"a": schema}}), ..Tool::default() };
            assert_eq!(Parameter::of(Some(&tool), "a", true).typed("1"), expected);
        }
    }

    #[test]
    fn values_are_typed_through_unions_and_references() {
        let nullable = json!({"anyOf": [{"type": "string"}, {"type": "null"}]});
        for (schema, text, expected) in [
            (json!({"type": "string"}), "12", json!("12")),
            (json!({}), "[1]", json!([1])),
            (json!({}), "x\ny", json!("x\ny")),
            (nullable.clone(), "12", json!("12")),
            (nullable.clone(), "null", json!(null)),
            (nullable, "\"a\"", json!("\"a\"")),
            (json!({"type": ["string", "integer"]}), "12", json!(12)),
            (json!({"type": ["string", "integer"]}), "1.10", json!("1.10")),
            (json!({"anyOf": [{"type": "number", "minimum": 5}, {"type": "string"}]}), "1", json!("1")),
            (json!({"type": "number", "minimum": 5}), "1", json!(1)),
            (json!({"enum": ["1", 2]}), "1", json!("1")),
            (json!({"enum": ["1", 2]}), "2", json!(2)),
            (json!({"enum": ["km"]}), "\"km\"", json!("km")),
            (json!({"$ref": "#/$defs/text"}), "true", json!("true")),
            (json!({"$ref": "#/properties/a"}), "true", json!(true)),
            (json!({"type": "integer"}), "many", json!("many")),
            (json!({"type": "array"}), "['a', None]", json!(["a", null])),
        ] {
            let parameters = json!({"properties": {"a": schema}, "$defs": {"text": {"type": "string"}}});
            let parameter = Parameter::of(Some(&Tool { parameters, ..Tool::default() }), "a", false);
            assert_eq!(parameter.typed(text), expected, "{text} as {schema}");
            assert!(
                expected == text || (0..=text.len()).all(|end| !parameter.is_surely_string(&text[..end])),
                "{text}"
            );
        }
    }
}
