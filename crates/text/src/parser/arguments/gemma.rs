//! The grammar of Gemma 4's tool calls: `call:f{a:1,b:<|"|>x<|"|>}`. Like JSON, but keys are unquoted and strings
//! have their own delimiter. The parser takes JSON too, so a value whose schema has no rule here is written as JSON.

use std::collections::{HashMap, HashSet};

use crate::structured_output::MAX_GRAMMAR;
use serde_json::{Map, Value};

use super::MAX_DEPTH;
use super::rules;
use crate::lark::schema::{self, detached, target};
use crate::lark::{json_rule, literal, strings};

/// The string delimiter.
pub(in super::super) const QUOTE: &str = "<|\"|>";

/// The number of JSON Schema's types.
const TYPES: usize = 7;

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

    /// Follows the references that have no other keywords.
    fn resolve(&self, mut schema: &'a Value) -> &'a Value {
        for _ in 0..MAX_DEPTH {
            let Some(other) = target(self.root, schema).filter(|_| has_only(schema, &["$ref", "type"])) else { break };
            schema = other;
        }
        schema
    }

    fn text(&self, text: &str) -> String {
        format!("{0} {1} {0}", self.quote, literal(text))
    }

    fn json(&self, schema: &Value) -> String {
        json_rule(&detached(self.root, schema))
    }

    fn body(&mut self, schema: &'a Value) -> String {
        if let Some(choices) = schema::choices(schema) {
            let one = |choice: &Value| match choice {
                Value::String(text) => self.text(text),
                other => literal(&other.to_string()),
            };
            let fitting = Vec::from_iter(choices.iter().filter(|choice| schema::fits(schema, choice)).map(one));
            let is_complete = schema::is_plain_choice(schema) && !fitting.is_empty();
            return if is_complete { fitting.join(" | ") } else { self.json(schema) };
        }
        if let Some(all) = schema["anyOf"].as_array().filter(|_| has_only(schema, &["anyOf", "type"])) {
            return all.iter().map(|one| self.value(one)).collect::<Vec<_>>().join(" | ");
        }
        let kinds = match &schema["type"] {
            Value::Array(kinds) if !kinds.is_empty() => kinds.as_slice(),
            kind @ Value::String(_) => std::slice::from_ref(kind),
            _ => return self.json(schema),
        };
        let mut seen = HashSet::new();
        let distinct = kinds.iter().filter(|kind| seen.insert(*kind)).take(TYPES);
        distinct.map(|kind| self.of_type(schema, kind)).collect::<Vec<_>>().join(" | ")
    }

    /// A fragment for the values of `schema` that have the type `kind`.
    fn of_type(&mut self, schema: &'a Value, kind: &Value) -> String {
        const OF_ARRAY: [&str; 4] = ["type", "items", "minItems", "maxItems"];
        const OF_OBJECT: [&str; 4] = ["type", "properties", "required", "additionalProperties"];
        match kind.as_str() {
            Some("string") if strings::unenforced(schema).is_none() => self.string(schema),
            Some("array") if has_only(schema, &OF_ARRAY) && !schema["items"].is_array() => self.array(schema),
            Some("object") if has_only(schema, &OF_OBJECT) && has_bare_keys(schema) => self.object(schema),
            _ => {
                let mut typed = schema.clone();
                typed["type"] = kind.clone();
                self.json(&typed)
            }
        }
    }

    fn string(&mut self, schema: &Value) -> String {
        // A regex never matches a control token. A plain-text delimiter needs `<` excluded instead.
        let any = if self.quote.starts_with('<') { strings::ANY } else { "/(?s:[^<]*)/" };
        let Some(terminal) = strings::terminal(schema) else { return format!("{0} {any} {0}", self.quote) };
        let name = self.rule_names[&std::ptr::from_ref(schema)].to_uppercase();
        self.rules += &format!("{name}: {any} & {terminal}\n");
        format!("{0} {name} {0}", self.quote)
    }

    fn array(&mut self, schema: &'a Value) -> String {
        let count = |keyword: &str| schema[keyword].as_f64().map(|count| count as u32);
        let least = count("minItems").unwrap_or(0);
        let further = match count("maxItems") {
            // The compiler refuses it.
            Some(most) if most < least => return self.json(schema),
            Some(0) => return "\"[\" \"]\"".into(),
            Some(most) => format!("{{{},{}}}", least.saturating_sub(1), most - 1),
            None => format!("{{{},}}", least.saturating_sub(1)),
        };
        let item = self.value(&schema["items"]);
        let optional = if least == 0 { "?" } else { "" };
        format!("\"[\" ({item} (\",\" {item}){further}){optional} \"]\"")
    }

    fn object(&mut self, schema: &'a Value) -> String {
        let property =
            |(name, value, required)| (format!("{} {}", literal(&format!("{name}:")), self.value(value)), required);
        let items: Vec<_> = rules::properties(schema).into_iter().map(property).collect();
        let (list, more) = rules::list(&self.rule_names[&std::ptr::from_ref(schema)], &items, "\",\"");
        self.rules += &more;
        format!("\"{{\" {list} \"}}\"")
    }
}

fn has_bare_keys(object: &Value) -> bool {
    object.get("properties").is_some() && rules::properties(object).iter().all(|(name, ..)| rules::is_bare_key(name))
}

fn has_only(schema: &Value, keywords: &[&str]) -> bool {
    schema::assertions(schema).all(|keyword| keywords.contains(&keyword))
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
