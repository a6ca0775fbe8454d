//! Lark rules for the arguments of the tool call formats that are not JSON.

use std::collections::HashSet;

use crate::structured_output::MAX_GRAMMAR;
use serde_json::{Value, json};

use crate::lark::{json_rule, literal, schema};
use crate::parser::Tool;

/// The properties of an object schema in order, each with its schema and whether it is required.
pub(super) fn properties(object: &Value) -> Vec<(&str, &Value, bool)> {
    let required: Vec<&str> = object["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let listed = object["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let unlisted = required.iter().copied().filter(|name| object["properties"].get(name).is_none());
    let is_required: HashSet<&str> = required.iter().copied().collect();
    let property = |name| (name, &object["properties"][name], is_required.contains(name));
    listed.chain(unlisted).map(property).filter(|(_, schema, _)| **schema != false).collect()
}

/// A grammar fragment for the `items` in order, with `separator` between them, and the rules that it refers to, whose
/// names begin with `name`. Each item is a fragment and whether it is required.
pub(super) fn list(name: &str, items: &[(String, bool)], separator: &str) -> (String, String) {
    let later = |(item, required): &(String, bool)| format!("({separator} {item}){}", if *required { "" } else { "?" });
    let first_required = items.iter().position(|(_, required)| *required);
    // Any item up to this one can come first, without a separator.
    let Some(last_start) = first_required.or(items.len().checked_sub(1)) else { return (literal(""), String::new()) };
    let (mut rules, mut starts) = (String::new(), Vec::new());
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
    /// A rule with the given name that matches any text and then [`end`](Self::end).
    pub any_value: &'a dyn Fn(&str) -> String,
}

/// Rules in which `name` matches each argument between its tags. Strings are unquoted.
pub(in super::super) fn tagged(name: &str, tool: &Tool, tags: &Tags<'_>) -> String {
    let (root, mut rules, mut items) = (&tool.parameters, String::new(), Vec::new());
    for (index, (key, value, required)) in properties(arguments_of(root)).into_iter().enumerate() {
        if rules.len() > MAX_GRAMMAR {
            // The compiler refuses it. Each further argument could add a copy of the whole schema.
            break;
        }
        let rule = format!("{name}-{index}");
        rules += &match (&tool.input, tagged_values(root, value)) {
            (Some(input), _) => format!("{rule}: {}\n", input.followed_by(&tags.end)),
            (None, Some(values)) => format!("{rule}: ({}) {}\n", values.join(" | "), tags.end),
            (None, None) => (tags.any_value)(&rule),
        };
        items.push((format!("{} {rule}", (tags.start)(key)), required));
    }
    let (all, more) = list(name, &items, "");
    format!("{name}: {all}\n{more}{rules}")
}

/// A grammar fragment for each kind of value between tags; `None` if any text is a value.
fn tagged_values(root: &Value, value: &Value) -> Option<Vec<String>> {
    let (mut values, mut as_json) = (Vec::new(), Vec::new());
    let mut seen = HashSet::new();
    for alternative in schema::alternatives(root, value).into_iter().filter(|it| seen.insert(std::ptr::from_ref(*it))) {
        match schema::choices(alternative) {
            Some(choices) => {
                let (strings, others): (Vec<_>, Vec<_>) = choices.iter().partition(|choice| choice.is_string());
                values.extend(strings.into_iter().filter_map(Value::as_str).map(literal));
                as_json.extend(others.into_iter().map(|choice| json!({"const": choice})));
            }
            None if schema::allows_type(alternative, "string") => return None,
            None => as_json.push(alternative.clone()),
        }
    }
    if !as_json.is_empty() || values.is_empty() {
        values.push(json_rule(&schema::detached(root, &json!({"anyOf": as_json}))));
    }
    Some(values)
}

/// Rules in which `name` matches `a=1, b=2`.
pub(in super::super) fn python(name: &str, tool: &Tool) -> String {
    let (root, mut rules, mut items) = (&tool.parameters, String::new(), Vec::new());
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
