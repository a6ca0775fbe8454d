//! Gemma 4 tool calls: `call:f{a:1,b:<|"|>x<|"|>}`. Like JSON, but keys are unquoted and strings have their own
//! delimiter.

use std::collections::HashMap;

use crate::structured_output::MAX_GRAMMAR;
use serde_json::{Map, Number, Value};

use super::MAX_DEPTH;
use super::rules;
use crate::lark::schema::{detached, target};
use crate::lark::{json_rule, literal};

/// The string delimiter.
pub(in super::super) const QUOTE: &str = "<|\"|>";
const BEGIN: &str = "call:";

/// Parses a call and returns it with its length in bytes; `None` if it is incomplete or invalid.
pub(in super::super) fn parse_call(text: &str) -> Option<((String, Value), usize)> {
    let at = text.trim_start().strip_prefix(BEGIN)?;
    let (name, _) = at.split_once('{')?;
    let mut rest = Cursor(&at[name.len()..]);
    let arguments = rest.value(MAX_DEPTH)?;
    Some(((name.trim().to_owned(), arguments), text.len() - rest.0.len()))
}

/// True if no continuation of `text` can be a call.
pub(in super::super) fn cannot_be_call(text: &str) -> bool {
    let text = text.trim_start();
    !text.starts_with(BEGIN) && !BEGIN.starts_with(text)
}

struct Cursor<'a>(&'a str);

impl Cursor<'_> {
    fn take(&mut self, token: &str) -> bool {
        let rest = self.0.trim_start().strip_prefix(token);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    /// Consumes a comma, or succeeds without one if `end` is next.
    fn separator(&mut self, end: &str) -> Option<()> {
        (self.take(",") || self.0.trim_start().starts_with(end)).then_some(())
    }

    fn text(&mut self) -> Option<String> {
        let (text, rest) = self.0.split_once(QUOTE)?;
        self.0 = rest;
        Some(text.to_owned())
    }

    /// Parses a value nested at most `depth` levels deep.
    fn value(&mut self, depth: usize) -> Option<Value> {
        let depth = depth.checked_sub(1)?;
        if self.take(QUOTE) {
            return self.text().map(Value::String);
        }
        if self.take("{") {
            let mut map = Map::new();
            while !self.take("}") {
                let key = if self.take(QUOTE) {
                    self.text()?
                } else {
                    let (key, _) = self.0.split_once(':')?;
                    self.0 = &self.0[key.len()..];
                    key.trim().trim_matches('"').to_owned()
                };
                if !self.take(":") {
                    return None;
                }
                map.insert(key, self.value(depth)?);
                self.separator("}")?;
            }
            return Some(map.into());
        }
        if self.take("[") {
            let mut items = Vec::new();
            while !self.take("]") {
                items.push(self.value(depth)?);
                self.separator("]")?;
            }
            return Some(items.into());
        }
        // A JSON string, or a bare word that ends at its container's delimiter.
        self.0 = self.0.trim_start();
        if self.0.starts_with('"') {
            let mut texts = serde_json::Deserializer::from_str(self.0).into_iter::<String>();
            let text = texts.next()?.ok()?;
            self.0 = &self.0[texts.byte_offset()..];
            return Some(text.into());
        }
        let end = self.0.find([',', '}', ']'])?;
        let (word, rest) = self.0.split_at(end);
        self.0 = rest;
        Some(match word.trim() {
            "true" => true.into(),
            "false" => false.into(),
            "null" => Value::Null,
            word => {
                let number = word.parse::<i64>().map(Number::from).ok();
                let number = number.or_else(|| word.parse::<f64>().ok().and_then(Number::from_f64));
                number.map_or_else(|| word.into(), Value::Number)
            }
        })
    }
}

/// Builds Lark rules for the values of a JSON schema in Gemma's syntax.
pub(in super::super) struct GrammarBuilder<'a> {
    root: &'a Value,
    quote: String,
    name: String,
    /// Rule names by schema address, because a schema can be recursive or referenced many times.
    rule_names: HashMap<*const Value, String>,
    depth: usize,
    pub rules: String,
}

impl<'a> GrammarBuilder<'a> {
    /// `quote` is the string delimiter in Lark syntax, and `name` is the prefix of the rule names.
    pub fn new(root: &'a Value, quote: String, name: String) -> Self {
        Self { root, quote, name, rule_names: HashMap::new(), depth: 0, rules: String::new() }
    }

    /// Returns the name of a rule for values of `schema`.
    pub fn value(&mut self, schema: &'a Value) -> String {
        let schema = self.resolve(schema);
        let count = self.rule_names.len() + 1;
        if let Some(name) = self.rule_names.get(&std::ptr::from_ref(schema)) {
            return name.clone();
        }
        let name = format!("{}-{count}", self.name);
        self.rule_names.insert(schema, name.clone());
        self.depth += 1;
        // The compiler refuses a grammar that is too long, and each further value could add a copy of the whole schema.
        let is_cut_off = self.depth > MAX_DEPTH || self.rules.len() > MAX_GRAMMAR;
        let body = if is_cut_off { json_rule(&Value::Object(Map::new())) } else { self.body(schema) };
        self.depth -= 1;
        self.rules += &format!("{name}: {body}\n");
        name
    }

    /// Follows `$ref` links.
    fn resolve(&self, mut schema: &'a Value) -> &'a Value {
        for _ in 0..MAX_DEPTH {
            let Some(other) = target(self.root, schema) else { break };
            schema = other;
        }
        schema
    }

    fn text(&self, text: &str) -> String {
        format!("{0} {1} {0}", self.quote, literal(text))
    }

    fn body(&mut self, schema: &'a Value) -> String {
        let constant = std::slice::from_ref(&schema["const"]);
        let choices = schema["enum"].as_array().map(Vec::as_slice).or((!schema["const"].is_null()).then_some(constant));
        if let Some(choices) = choices {
            let one = |choice: &Value| match choice {
                Value::String(text) => self.text(text),
                other => literal(&other.to_string()),
            };
            return choices.iter().map(one).collect::<Vec<_>>().join(" | ");
        }
        for of in ["anyOf", "oneOf"] {
            if let Some(all) = schema[of].as_array() {
                return all.iter().map(|one| self.value(one)).collect::<Vec<_>>().join(" | ");
            }
        }
        match schema["type"].as_str() {
            // A regex never matches a control token. A plain-text delimiter needs `<` excluded instead.
            Some("string") if self.quote.starts_with('<') => format!("{0} /(?s:.*)/ {0}", self.quote),
            Some("string") => format!("{} /(?s:[^<]*)/ {}", self.quote, self.quote),
            Some("array") => {
                let item = self.value(&schema["items"]);
                format!("\"[\" ({item} (\",\" {item})*)? \"]\"")
            }
            Some("object") => {
                let property = |(name, value, required)| {
                    (format!("{} {}", literal(&format!("{name}:")), self.value(value)), required)
                };
                let items: Vec<_> = rules::properties(schema).into_iter().map(property).collect();
                let (list, more) = rules::list(&self.rule_names[&std::ptr::from_ref(schema)], &items, "\",\"");
                self.rules += &more;
                format!("\"{{\" {list} \"}}\"")
            }
            _ if schema.is_object() => json_rule(&detached(self.root, schema)),
            _ => json_rule(&Value::Object(Map::new())),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_gemma_values() {
        let text =
            r#"call:a.f{x:1,y:<|"|>it's {"a"}, <b><|"|>,z:[1.5,true,null,<|"|><|"|>],w:{<|"|>k<|"|>:{}},v:-2} rest"#;
        let arguments = json!({"x": 1, "y": "it's {\"a\"}, <b>", "z": [1.5, true, null, ""], "w": {"k": {}}, "v": -2});
        let (found, len) = parse_call(text).unwrap();
        assert_eq!(found, ("a.f".to_owned(), arguments));
        assert_eq!(&text[len..], " rest");
        for end in 0..len {
            assert_eq!(parse_call(&text[..end]), None, "{}", &text[..end]);
            assert!(!cannot_be_call(&text[..end]), "{}", &text[..end]);
        }
        // The model sometimes emits JSON-quoted strings.
        assert_eq!(parse_call(r#"call:f{q:["a"]}"#).unwrap().0.1, json!({"q": ["a"]}));
        assert!(cannot_be_call("calling") && cannot_be_call("{"));
        assert_eq!(parse_call(&format!("call:f{{a:{}", "[".repeat(1_000_000))), None);
    }

    #[test]
    fn schema_references_produce_a_bounded_number_of_rules() {
        let rules = |schema: &Value| {
            let mut builder = GrammarBuilder::new(schema, "<3>".into(), "v".into());
            assert_eq!(builder.value(schema), "v-1");
            builder.rules.lines().count()
        };
        let names: Vec<String> = (0..20).map(|i| format!("p{i}")).collect();
        let all = |to: &str| names.iter().map(|name| (name.clone(), json!({"$ref": to}))).collect::<Map<_, _>>();
        assert_eq!(rules(&json!({"type": "object", "properties": all("#"), "required": names})), 1);
        // A long chain of nested references.
        let link = |i: usize| {
            let next = json!({"$ref": format!("#/$defs/{}", i + 1)});
            (i.to_string(), json!({"type": "object", "properties": {"a": next}, "required": ["a"]}))
        };
        let chain: Map<_, _> = (0..100_000).map(link).collect();
        assert_eq!(rules(&json!({"$ref": "#/$defs/0", "$defs": chain})), MAX_DEPTH + 1);
    }
}
