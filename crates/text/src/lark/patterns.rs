//! The regular expressions of JSON schemas. The compiler has no lookaround, but it can intersect patterns.

use serde_json::{Map, Value, json};

/// The negative lookaheads that pydantic writes for a `Decimal` and zod for an email address, each with a pattern for the
/// strings that pass it.
const COMPLEMENTS: [(&str, &str); 3] =
    [(r"(?!^[-+.]*$)", r"[^-+.]"), (r"(?!\.)", r"^([^.][\s\S]*)?$"), (r"(?!.*\.\.)", r"^(\.?[^.])*\.?$")];

/// The characters outside of escapes and classes, with their offsets.
fn operators(pattern: &str) -> impl Iterator<Item = (usize, char)> {
    let mut is_escaped = false;
    let mut is_in_class = false;
    pattern.char_indices().filter(move |(_, c)| {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '[' => is_in_class = true,
            ']' => is_in_class = false,
            _ => return !is_in_class,
        }
        false
    })
}

pub(super) fn has_start_anchor(pattern: &str) -> bool {
    pattern.contains(r"\A") || operators(pattern).any(|(_, c)| c == '^')
}

pub(super) fn has_end_anchor(pattern: &str) -> bool {
    pattern.contains(r"\z") || operators(pattern).any(|(_, c)| c == '$')
}

fn has_lookaround(pattern: &str) -> bool {
    let begins_one = |at: usize| ["(?=", "(?!", "(?<=", "(?<!"].iter().any(|start| pattern[at..].starts_with(start));
    operators(pattern).any(|(at, _)| begins_one(at))
}

/// Splits `pattern` after the group with which it begins.
fn split_group(pattern: &str) -> Option<(&str, &str)> {
    let mut depth = 0;
    for (at, c) in operators(pattern) {
        match c {
            '(' => depth += 1,
            ')' if depth == 1 => return Some(pattern.split_at(at + 1)),
            ')' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Patterns without lookaround such that a string which matches them all matches `pattern`. `None` unless its lookaheads
/// stand at its anchored start, and the negative ones are known.
fn intersection(pattern: &str) -> Option<Vec<String>> {
    let mut rest = pattern.strip_prefix('^')?;
    let mut patterns = Vec::new();
    while rest.starts_with("(?=") || rest.starts_with("(?!") {
        let (lookahead, after) = split_group(rest)?;
        patterns.push(match lookahead.strip_prefix("(?=") {
            Some(body) => format!("^(?:{}", body.trim_start_matches('^')),
            None => COMPLEMENTS.iter().find(|(known, _)| *known == lookahead)?.1.to_owned(),
        });
        rest = after;
    }
    patterns.push(format!("^{rest}"));
    (!patterns.iter().any(|pattern| has_lookaround(pattern))).then_some(patterns)
}

/// Rewrites the lookaheads of one schema, whose subschemas have been rewritten. Some values may be lost, and none is added.
pub(super) fn remove_lookaheads(schema: &mut Map<String, Value>) {
    let pattern = schema.get("pattern").and_then(Value::as_str).filter(|pattern| has_lookaround(pattern));
    if let Some(patterns) = pattern.and_then(intersection)
        && let Value::Array(all) = schema.entry("allOf").or_insert_with(|| json!([]))
    {
        all.extend(patterns.into_iter().map(|pattern| json!({"pattern": pattern})));
        schema.remove("pattern");
    }
    // A `Decimal` with limits on its digits has further lookaheads, and the model can write it as a number.
    if let Some(Value::Array(alternatives)) = schema.get_mut("anyOf")
        && alternatives.iter().any(|it| it["type"] == "number")
    {
        alternatives.retain(|it| it["type"] != "string" || !it["pattern"].as_str().is_some_and(has_lookaround));
    }
}
