//! Prepares clients' JSON schemas for the grammar compiler.

use serde_json::{Map, Value, json};

/// Keywords whose value maps names to subschemas.
const SCHEMA_MAPS: [&str; 5] = ["properties", "patternProperties", "dependentSchemas", "$defs", "definitions"];
/// Keywords whose value is data, not a subschema.
const LITERALS: [&str; 5] = ["const", "enum", "default", "examples", "x-guidance"];
/// Most subschemas that [`alternatives`] visits, because references can form cycles.
const MAX_VISITS: usize = 256;

/// Calls `visit` with each direct subschema and the keyword that holds it.
fn for_each_subschema(schema: &mut Map<String, Value>, mut visit: impl FnMut(&str, &mut Value)) {
    for (keyword, value) in schema.iter_mut().filter(|(keyword, _)| !LITERALS.contains(&keyword.as_str())) {
        match value {
            Value::Object(map) if SCHEMA_MAPS.contains(&keyword.as_str()) => {
                map.values_mut().for_each(|inner| visit(keyword, inner));
            }
            Value::Array(list) => list.iter_mut().for_each(|inner| visit(keyword, inner)),
            inner => visit(keyword, inner),
        }
    }
}

/// Limits unbounded integers to the range that every JSON parser represents exactly and, with `close`, forbids
/// properties that an object does not list: a small model could generate either forever. Also removes keywords that
/// constrain nothing: annotations, unknown formats, and `propertyNames` that allow any string.
pub(super) fn tighten(schema: &mut Value, close: bool) {
    const MAX_SAFE_INTEGER: i64 = (1 << 53) - 1;
    const BOUNDS: [&str; 6] = ["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf", "enum"];
    const FORMATS: [&str; 10] =
        ["date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri"];
    const ANNOTATIONS: [&str; 5] = ["title", "description", "default", "examples", "$comment"];
    // Keywords that can add properties beyond the object's own `properties`.
    const OPEN_KEYWORDS: [&str; 7] =
        ["allOf", "anyOf", "oneOf", "$ref", "if", "patternProperties", "additionalProperties"];
    let Value::Object(map) = schema else { return };
    let is = |kind: &str| map.get("type").is_some_and(|given| given == kind);
    let has = |names: &[&str]| names.iter().any(|name| map.contains_key(*name));
    if is("integer") && !has(&BOUNDS) {
        map.insert("minimum".into(), (-MAX_SAFE_INTEGER).into());
        map.insert("maximum".into(), MAX_SAFE_INTEGER.into());
    } else if close && is("object") && has(&["properties"]) && !has(&OPEN_KEYWORDS) {
        map.insert("additionalProperties".into(), false.into());
    }
    map.retain(|keyword, value| match keyword.as_str() {
        "format" => value.as_str().is_none_or(|format| FORMATS.contains(&format)),
        "propertyNames" => *value != json!({}) && *value != json!({"type": "string"}),
        keyword => !ANNOTATIONS.contains(&keyword),
    });
    let has_properties = map.contains_key("properties");
    for_each_subschema(map, |keyword, inner| match keyword {
        // These subschemas apply to the same object, so forbidding unlisted properties in one would reject those that
        // the others list.
        "allOf" | "if" | "then" | "else" | "not" | "dependentSchemas" => tighten(inner, false),
        "anyOf" | "oneOf" => tighten(inner, close && !has_properties),
        _ => tighten(inner, close),
    });
}

/// Makes the references in `schema`, which is `root` or a part of it, relative to `pointer`. True if there are any.
fn rebase(schema: &mut Value, root: &Value, pointer: &str) -> bool {
    let Value::Object(map) = schema else { return false };
    // The root's own base URI would make the references in it relative to itself again.
    map.retain(|keyword, value| keyword != "$schema" && (keyword != "$id" || *value != root["$id"]));
    let mut found = false;
    if let Some(Value::String(reference)) = map.get_mut("$ref") {
        found = true;
        if let Some(path) = local_path(root, reference) {
            *reference = format!("#{pointer}{path}");
        }
    }
    for_each_subschema(map, |_, inner| found |= rebase(inner, root, pointer));
    found
}

/// The JSON pointer of a reference into `root`.
fn local_path<'a>(root: &Value, reference: &'a str) -> Option<&'a str> {
    let id = root["$id"].as_str().unwrap_or_default().trim_end_matches('#');
    let path = if reference == id { "" } else { reference.strip_prefix(id).unwrap_or(reference).strip_prefix('#')? };
    (path.is_empty() || path.starts_with('/')).then_some(path)
}

/// The part of `root` that `schema` refers to, if any.
pub(crate) fn target<'a>(root: &'a Value, schema: &Value) -> Option<&'a Value> {
    root.pointer(local_path(root, schema["$ref"].as_str()?)?)
}

/// A copy of `root` to be placed at `pointer` in another schema.
pub(crate) fn nested(root: &Value, pointer: &str) -> Value {
    let mut copy = root.clone();
    rebase(&mut copy, root, pointer);
    copy
}

/// A schema of its own for `part`, whose references are relative to `root`.
pub(crate) fn detached(root: &Value, part: &Value) -> Value {
    const ROOT: &str = "/$defs/root";
    let mut part = if part.is_object() { part.clone() } else { json!({}) };
    match rebase(&mut part, root, ROOT) {
        true => json!({"anyOf": [part], "$defs": {"root": nested(root, ROOT)}}),
        false => part,
    }
}

/// The schemas of which `part` is a union, after following references into `root`.
pub(crate) fn alternatives<'a>(root: &'a Value, part: &'a Value) -> Vec<&'a Value> {
    let (mut pending, mut found) = (vec![part], Vec::new());
    for _ in 0..MAX_VISITS {
        let Some(schema) = pending.pop() else { return found };
        let single = schema["allOf"].as_array().filter(|all| all.len() == 1);
        let branches = schema["anyOf"].as_array().or(schema["oneOf"].as_array()).or(single);
        match (target(root, schema), branches.filter(|_| schema.get("type").is_none())) {
            (Some(target), _) => pending.push(target),
            (None, Some(branches)) => pending.extend(branches.iter().rev()),
            (None, None) => found.push(schema),
        }
    }
    vec![part]
}

/// The only values that a schema allows, if it lists them.
pub(crate) fn choices(schema: &Value) -> Option<&[Value]> {
    schema["enum"].as_array().map(Vec::as_slice).or(schema.get("const").map(std::slice::from_ref))
}

/// Whether a schema without alternatives allows values of a JSON type.
pub(crate) fn allows_type(schema: &Value, kind: &str) -> bool {
    match &schema["type"] {
        Value::String(only) => only == kind,
        Value::Array(kinds) => kinds.iter().any(|allowed| allowed == kind),
        _ => true,
    }
}

/// Whether `value` has a type that a schema without alternatives allows, and is among its choices if it lists any.
pub(crate) fn allows(schema: &Value, value: &Value) -> bool {
    let kinds: &[&str] = match value {
        Value::Null => &["null"],
        Value::Bool(_) => &["boolean"],
        Value::Number(number) if number.is_f64() => &["number"],
        Value::Number(_) => &["number", "integer"],
        Value::String(_) => &["string"],
        Value::Array(_) => &["array"],
        Value::Object(_) => &["object"],
    };
    kinds.iter().any(|kind| allows_type(schema, kind)) && choices(schema).is_none_or(|choices| choices.contains(value))
}
