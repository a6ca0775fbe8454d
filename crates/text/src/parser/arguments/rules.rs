//! Lark rules for the arguments of the tool call formats that are not JSON.

use std::collections::HashSet;

use crate::structured_output::MAX_GRAMMAR;
use serde_json::{Value, json};

use crate::lark::{json_rule, literal, schema, strings};
use crate::parser::Tool;

/// The properties of an object schema in order, each with its schema and whether it is required.
pub(super) fn properties(object: &Value) -> Vec<(&str, &Value, bool)> {
    let required: Vec<&str> = object["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let listed = object["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let unlisted = required.iter().copied().filter(|name| object["properties"].get(name).is_none());
    let is_required: HashSet<&str> = required.iter().copied().collect();
    let further = Some(&object["additionalProperties"]).filter(|it| it.is_object()).unwrap_or(&Value::Null);
    let property = |name| (name, object["properties"].get(name).unwrap_or(further), is_required.contains(name));
    listed.chain(unlisted).map(property).filter(|(_, schema, _)| **schema != false).collect()
}

/// A grammar fragment for the `items` in order, with `separator` between them, and the rules that it refers to, whose
/// names begin with `name`. Each item is a fragment and whether it is required.
pub(super) fn list(name: &str, items: &[(String, bool)], separator: &str) -> (String, String) {
    let later = |(item, required): &(String, bool)| format!("({separator} {item}){}", if *required { "" } else { "?" });
    let first_required = items.iter().position(|(_, required)| *required);
    // Any item up to this one can come first, without a separator.
    let Some(last_start) = first_required.or(items.len().checked_sub(1)) else { return (literal(""), String::new()) };
    let mut rules = String::new();
    let mut starts = Vec::new();
    for (index, item) in items.iter().enumerate().take(last_start + 1) {
        let rest = match index == last_start {
            true => items[index + 1..].iter().map(later).collect::<Vec<_>>().join(" "),
            false => format!("{name}-from-{}", index + 1),
        };
        if index > 0 {
            rules += &format!("{name}-from-{index}: {} {rest}\n", later(item));
        }
        starts.push(format!("{} {rest}", item.0));
    }
    (format!("({}){}", starts.join(" | "), if first_required.is_none() { "?" } else { "" }), rules)
}

/// The schema that lists a tool's arguments, which the tool's own may only refer to.
pub(super) fn arguments_of(root: &Value) -> &Value {
    match schema::alternatives(root, root)[..] {
        [only] => only,
        _ => root,
    }
}

/// The grammar of the tags around an argument.
pub(in super::super) struct Tags<'a> {
    /// The fragment before the value of the named argument.
    pub start: &'a dyn Fn(&str) -> String,
    /// The fragment after a value.
    pub end: String,
    /// The tag in [`end`](Self::end).
    pub closing: &'a str,
    /// A rule with the given name that matches any text and then [`end`](Self::end).
    pub any_value: &'a dyn Fn(&str) -> String,
}

/// Rules in which `name` matches each argument between its tags. Strings are unquoted.
pub(in super::super) fn tagged(name: &str, tool: &Tool, tags: &Tags<'_>) -> String {
    let root = &tool.parameters;
    let mut rules = String::new();
    let mut items = Vec::new();
    for (index, (key, value, required)) in properties(arguments_of(root)).into_iter().enumerate() {
        if rules.len() > MAX_GRAMMAR {
            // The compiler refuses it. Each further argument could add a copy of the whole schema.
            break;
        }
        let rule = format!("{name}-{index}");
        rules += &match &tool.input {
            Some(input) => format!("{rule}: {}\n", input.followed_by(&tags.end)),
            None => tagged_value(&rule, root, value, tags),
        };
        items.push((format!("{} {rule}", (tags.start)(key)), required));
    }
    let (all, more) = list(name, &items, "");
    format!("{name}: {all}\n{more}{rules}")
}

/// The values of an argument, sorted by how a model writes them between tags.
#[derive(Default)]
struct TaggedValues<'a> {
    /// The schemas of strings that are not listed.
    texts: Vec<&'a Value>,
    /// The strings that are listed.
    words: Vec<&'a str>,
    /// The schemas of the values that are JSON.
    others: Vec<Value>,
    /// A listed string has further conditions, such as a pattern.
    has_narrowed_words: bool,
}

impl<'a> TaggedValues<'a> {
    fn of(alternatives: Vec<&'a Value>) -> Self {
        let mut values = Self::default();
        let mut seen = HashSet::new();
        for alternative in alternatives.into_iter().filter(|it| seen.insert(std::ptr::from_ref(*it))) {
            values.add(alternative);
        }
        values
    }

    fn add(&mut self, schema: &'a Value) {
        if let Some(choices) = schema::choices(schema) {
            let fitting = choices.iter().filter(|choice| schema::fits(schema, choice));
            let (words, others): (Vec<_>, Vec<_>) = fitting.partition(|choice| choice.is_string());
            self.has_narrowed_words |= !words.is_empty() && !schema::is_plain_choice(schema);
            self.words.extend(words.into_iter().filter_map(Value::as_str));
            if !others.is_empty() {
                let mut other = schema.clone();
                other["enum"] = json!(others);
                self.others.push(other);
            }
            return;
        }
        let is_text = match &schema["type"] {
            // The parser reads JSON of any type here, and unquotes strings.
            Value::Null => schema::assertions(schema).all(|keyword| strings::KEYWORDS.contains(&keyword)),
            _ => schema::allows_type(schema, "string"),
        };
        if !is_text {
            return self.others.push(schema.clone());
        }
        self.texts.push(schema);
        let kinds = Vec::from_iter(schema["type"].as_array().into_iter().flatten().filter(|kind| *kind != "string"));
        if !kinds.is_empty() {
            let mut other = schema.clone();
            other["type"] = json!(kinds);
            self.others.push(other);
        }
    }

    fn has_strings(&self) -> bool {
        !self.texts.is_empty() || !self.words.is_empty()
    }

    fn has_other(&self, kind: &str) -> bool {
        self.others.iter().any(|other| schema::choices(other).is_none() && schema::allows_type(other, kind))
    }

    /// The right-hand side of a terminal for the strings; `None` if any text is a value.
    fn terminal(&self, closing: &str) -> Option<String> {
        let has_brackets = self.has_other("array") || self.has_other("object");
        let conditions = Vec::from_iter(self.texts.iter().map(|text| strings::terminal(text)));
        if conditions.contains(&None) && !has_brackets {
            return None;
        }
        let mut all =
            Vec::from_iter(conditions.iter().map(|it| format!("({})", it.as_deref().unwrap_or(strings::ANY))));
        all.extend(self.words.iter().copied().map(literal));
        // The lexer would take it for the start of a longer string.
        all.extend(self.has_other("null").then(|| literal("null")));
        // The parser would read such a text as JSON.
        let no_brackets = if has_brackets { r" & /\s*([^\s\[{](?s:.*))?/" } else { "" };
        Some(format!("({}) & {}{no_brackets}", all.join(" | "), strings::without_tag(closing)))
    }
}

/// Rules in which `rule` matches a value of the schema `value`, and its closing tag.
fn tagged_value(rule: &str, root: &Value, value: &Value, tags: &Tags<'_>) -> String {
    let values = TaggedValues::of(schema::alternatives(root, value));
    let end = &tags.end;
    if !values.has_strings() {
        return format!("{rule}: {} {end}\n", json_rule(&schema::detached(root, value)));
    }
    let union = if value.get("oneOf").is_some() { "oneOf" } else { "anyOf" };
    let json = (!values.others.is_empty()).then(|| json_rule(&schema::detached(root, &json!({union: values.others}))));
    if values.texts.is_empty() {
        let all = Vec::from_iter(values.words.iter().copied().map(literal).chain(json));
        return format!("{rule}: ({}) {end}\n", all.join(" | "));
    }
    let Some(terminal) = values.terminal(tags.closing) else { return (tags.any_value)(rule) };
    // The tag's text is part of the terminal, because the lexer could not tell it from more of the string.
    let (end_text, end_tokens) = end.split_at(end.find("<[").unwrap_or(end.len()));
    let name = rule.to_uppercase();
    let text = match end_tokens {
        "" => format!("{rule}-text[lazy]: {name}"),
        _ => format!("{rule}-text: {name} {end_tokens}"),
    };
    let json = json.map_or_else(String::new, |json| format!(" | {json} {end}"));
    format!("{rule}: {rule}-text{json}\n{text}\n{name}: ({terminal}) {end_text}\n")
}

/// False if the parser of Python's and Gemma's arguments would read another name, were this one written without quotes.
pub(super) fn is_bare_key(name: &str) -> bool {
    !name.is_empty() && name.trim() == name && !name.contains([':', '=', ',', '{', '}', '(', ')', '<', '"', '\'', '\n'])
}

/// The path of an argument whose name cannot be written between tags or, without `has_tags`, in Python.
pub(in super::super) fn unwritable_name(root: &Value, has_tags: bool) -> Option<String> {
    let fits_tag = |name: &str| !name.is_empty() && name.trim() == name && !name.contains(['<', '>', '"', '\n']);
    let mut names = properties(arguments_of(root)).into_iter().map(|(name, ..)| name);
    let name = names.find(|name| if has_tags { !fits_tag(name) } else { !is_bare_key(name) })?;
    Some(format!(".properties.{name}"))
}

/// The path of a keyword that relates a tool's arguments to each other. A list of arguments cannot enforce that.
pub(in super::super) fn unenforced_in_list(root: &Value) -> Option<String> {
    const RELATIONS: [&str; 7] =
        ["const", "enum", "minProperties", "maxProperties", "dependencies", "dependentRequired", "dependentSchemas"];
    let arguments = arguments_of(root);
    let is_unenforced = |keyword: &&str| match *keyword {
        "propertyNames" => schema::assertions(&arguments[keyword]).any(|inner| inner != "type"),
        "patternProperties" => true,
        keyword => schema::APPLICATORS.contains(&keyword) || RELATIONS.contains(&keyword),
    };
    let passed_over = |keyword: &&str| !std::ptr::eq(root, arguments) && ["properties", "required"].contains(keyword);
    let keyword = schema::assertions(arguments).find(is_unenforced).or(schema::assertions(root).find(passed_over));
    keyword.map(|keyword| format!(".{keyword}"))
}

/// The path of an argument whose strings [`tagged`] cannot hold to their schema.
pub(in super::super) fn unenforced_between_tags(root: &Value) -> Option<String> {
    // References can make every argument as large as the whole schema.
    let mut parts = 0;
    let mut is_unenforced = |value: &Value| {
        let mut has_siblings = false;
        let mut is_exclusive = false;
        let alternatives = schema::alternatives_via(root, value, |on_way| {
            has_siblings |= schema::assertions(on_way).filter(|keyword| *keyword != "type").count() > 1;
            is_exclusive |= on_way.get("oneOf").is_some();
            parts += 1;
        });
        for alternative in &alternatives {
            parts += size(alternative);
            if parts > MAX_GRAMMAR {
                return true;
            }
        }
        let values = TaggedValues::of(alternatives);
        let may_overlap = !values.texts.is_empty() && values.texts.len() + values.words.len() > 1;
        let is_complex =
            values.has_narrowed_words || values.texts.iter().any(|text| strings::unenforced(text).is_some());
        values.has_strings() && (has_siblings || is_complex || is_exclusive && may_overlap)
    };
    let (name, ..) = properties(arguments_of(root)).into_iter().find(|(_, value, _)| is_unenforced(value))?;
    Some(format!(".properties.{name}"))
}

/// The values in `value`. A long string counts as several.
fn size(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len() / 64,
        Value::Array(items) => items.iter().map(size).sum(),
        Value::Object(members) => members.iter().map(|(name, member)| name.len() / 64 + size(member)).sum(),
        _ => 0,
    }
}

/// Rules in which `name` matches `a=1, b=2`.
pub(in super::super) fn python(name: &str, tool: &Tool) -> String {
    let root = &tool.parameters;
    let mut rules = String::new();
    let mut items = Vec::new();
    for (index, (key, value, required)) in properties(arguments_of(root)).into_iter().enumerate() {
        if rules.len() > MAX_GRAMMAR {
            break;
        }
        let input = tool.input.as_ref().map(|input| input.quoted());
        rules += &format!("{name}-{index}: {}\n", input.unwrap_or_else(|| json_rule(&schema::detached(root, value))));
        items.push((format!("{} {name}-{index}", literal(&format!("{key}="))), required));
    }
    let (all, more) = list(name, &items, "\", \"");
    format!("{name}: {all}\n{more}{rules}")
}

/// A rule in which `name` matches any Python arguments: text whose quotes and brackets are balanced.
pub(in super::super) fn any_python(name: &str) -> String {
    const ATOMS: &str = r#"/"([^"\\]|\\(?s:.))*"/ | /'([^'\\]|\\(?s:.))*'/ | /[^'"()\[\]{}]+/"#;
    format!("{name}: ({ATOMS} | \"(\" {name} \")\" | \"[\" {name} \"]\" | \"{{\" {name} \"}}\")*\n")
}
