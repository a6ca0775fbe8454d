//! The grammar of Gemma 4's tool calls: `call:f{a:1,b:<|"|>x<|"|>}`. Like JSON, but keys are unquoted and strings
//! have their own delimiter.

use std::collections::HashMap;

use crate::structured_output::MAX_GRAMMAR;
use serde_json::{Map, Value};

use super::MAX_DEPTH;
use super::rules;
use crate::lark::schema::{detached, target};
use crate::lark::{json_rule, literal};

/// The string delimiter.
pub(in super::super) const QUOTE: &str = "<|\"|>";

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
