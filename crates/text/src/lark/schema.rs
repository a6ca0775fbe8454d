//! Prepares clients' JSON schemas for the grammar compiler.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::unions::UnionEdits;
use super::{patterns, strings};

/// The keywords that apply further schemas to a value of any type.
pub const APPLICATORS: [&str; 6] = ["$ref", "allOf", "anyOf", "oneOf", "not", "if"];
/// The other keywords that constrain a value.
#[rustfmt::skip]
const CONDITIONS: [&str; 31] = [
    "type", "const", "enum", "pattern", "format", "minLength", "maxLength",
    "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf",
    "items", "prefixItems", "additionalItems", "unevaluatedItems", "minItems", "maxItems", "uniqueItems", "contains",
    "properties", "required", "additionalProperties", "patternProperties", "unevaluatedProperties", "propertyNames",
    "minProperties", "maxProperties", "dependencies", "dependentRequired", "dependentSchemas",
];
/// Keywords whose value maps names to subschemas.
const SCHEMA_MAPS: [&str; 5] = ["properties", "patternProperties", "dependentSchemas", "$defs", "definitions"];
/// Keywords whose value is data, not a subschema.
const LITERALS: [&str; 5] = ["const", "enum", "default", "examples", "x-guidance"];
/// Keywords whose subschemas apply to the same value as their parent.
const BRANCHES: [&str; 3] = ["allOf", "anyOf", "oneOf"];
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

/// The keywords of `schema` that constrain a value.
pub fn assertions(schema: &Value) -> impl Iterator<Item = &str> {
    let keywords = schema.as_object().into_iter().flat_map(Map::keys).map(String::as_str);
    keywords.filter(|keyword| APPLICATORS.contains(keyword) || CONDITIONS.contains(keyword))
}

/// A schema directly within another.
pub struct Subschema<'a> {
    keyword: &'a str,
    name: Option<&'a str>,
    index: Option<usize>,
    pub schema: &'a Value,
}

impl Subschema<'_> {
    /// Its place in the outer schema, such as `.properties.name` or `.anyOf[1]`.
    pub fn path(&self) -> String {
        match (self.name, self.index) {
            (Some(name), _) => format!(".{}.{name}", self.keyword),
            (_, Some(index)) => format!(".{}[{index}]", self.keyword),
            _ => format!(".{}", self.keyword),
        }
    }
}

pub fn subschemas(schema: &Value) -> impl Iterator<Item = Subschema<'_>> {
    let keywords = schema.as_object().into_iter().flatten();
    keywords.filter(|(keyword, _)| !LITERALS.contains(&keyword.as_str())).flat_map(|(keyword, value)| {
        let at = |name, index, schema| Subschema { keyword, name, index, schema };
        match value {
            Value::Object(map) if SCHEMA_MAPS.contains(&keyword.as_str()) => {
                map.iter().map(|(name, inner)| at(Some(name.as_str()), None, inner)).collect()
            }
            Value::Array(list) => list.iter().enumerate().map(|(index, inner)| at(None, Some(index), inner)).collect(),
            Value::Object(_) => vec![at(None, None, value)],
            _ => Vec::new(),
        }
    })
}

/// A copy of `root` without the lookaheads and the discriminated unions that pydantic and zod write. Every value that it
/// allows is valid for `root`.
pub fn rewritten(root: &Value) -> Value {
    fn rewrite(schema: &mut Value, unions: &UnionEdits) {
        if let Value::Object(map) = schema {
            for_each_subschema(map, |_, inner| rewrite(inner, unions));
            patterns::remove_lookaheads(map);
        }
        unions.apply(schema);
    }
    let mut copy = root.clone();
    let unions = UnionEdits::of(&copy);
    rewrite(&mut copy, &unions);
    copy
}

/// Gives `root` the form that the grammar is compiled from.
pub(super) fn prepare(root: &mut Value) {
    let mut bases = Vec::new();
    let mut seen = HashSet::new();
    find_bases(root, false, &mut bases);
    while let Some(reference) = bases.pop() {
        let path = local_path(root, &reference).filter(|path| seen.insert((*path).to_owned()));
        if let Some(base) = path.and_then(|path| root.pointer_mut(path)) {
            keep_open(base, &mut bases);
        }
    }
    tighten(root, true);
}

/// Collects the references to schemas that are merged with others, which may list further properties.
fn find_bases(schema: &mut Value, is_merged: bool, bases: &mut Vec<String>) {
    let Value::Object(map) = schema else { return };
    let own = ["properties", "patternProperties", "required"].iter().any(|keyword| map.contains_key(*keyword));
    let others = ["$ref", "anyOf", "oneOf"].iter().filter(|keyword| map.contains_key(**keyword)).count();
    let all = map.get("allOf").and_then(Value::as_array).map_or(0, Vec::len);
    let is_merged = is_merged || usize::from(own) + others + all > 1;
    bases.extend(map.get("$ref").and_then(Value::as_str).filter(|_| is_merged).map(String::from));
    for_each_subschema(map, |keyword, inner| find_bases(inner, is_merged && BRANCHES.contains(&keyword), bases));
}

/// States that `base` allows further properties, unless it says otherwise, and adds the schemas that it refers to.
fn keep_open(base: &mut Value, bases: &mut Vec<String>) {
    let Value::Object(map) = base else { return };
    if map.contains_key("properties") {
        map.entry("additionalProperties").or_insert(true.into());
    }
    bases.extend(map.get("$ref").and_then(Value::as_str).map(String::from));
    for_each_subschema(map, |keyword, inner| {
        if BRANCHES.contains(&keyword) {
            keep_open(inner, bases);
        }
    });
}

/// Limits unbounded integers to the range that every JSON parser represents exactly and, with `close`, forbids
/// properties that an object does not list: a small model could generate either forever. Also removes keywords that
/// constrain nothing: annotations, unknown formats, `uniqueItems: false`, and `propertyNames` that allow any string.
fn tighten(schema: &mut Value, close: bool) {
    const MAX_SAFE_INTEGER: i64 = (1 << 53) - 1;
    /// The largest `f64` below 2⁶³. The compiler takes no wider range of numbers.
    const MAX_BOUND: i64 = i64::MAX - 1023;
    const BOUNDS: [&str; 6] = ["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf", "enum"];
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
        if let (Some(Value::Array(required)), Value::Object(listed)) =
            (map.get("required").cloned(), &mut map["properties"])
        {
            required.iter().filter_map(Value::as_str).for_each(|name| _ = listed.entry(name).or_insert(json!({})));
        }
    }
    for (keyword, sign) in BOUNDS.into_iter().zip([-1, 1, -1, 1]) {
        let is_wider = |bound: &&mut Value| bound.as_f64().is_some_and(|it| it * sign as f64 > MAX_BOUND as f64);
        map.get_mut(keyword).filter(is_wider).into_iter().for_each(|bound| *bound = (sign * MAX_BOUND).into());
    }
    map.retain(|keyword, value| match keyword.as_str() {
        "format" => value.as_str().is_none_or(|format| strings::format_regex(format).is_some()),
        "uniqueItems" => *value != false,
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
pub fn target<'a>(root: &'a Value, schema: &Value) -> Option<&'a Value> {
    root.pointer(local_path(root, schema["$ref"].as_str()?)?)
}

/// A copy of `root` to be placed at `pointer` in another schema.
pub fn nested(root: &Value, pointer: &str) -> Value {
    let mut copy = root.clone();
    rebase(&mut copy, root, pointer);
    copy
}

/// A schema of its own for `part`, whose references are relative to `root`.
pub fn detached(root: &Value, part: &Value) -> Value {
    const ROOT: &str = "/$defs/root";
    let mut part = if part.is_object() { part.clone() } else { json!({}) };
    match rebase(&mut part, root, ROOT) {
        true => json!({"anyOf": [part], "$defs": {"root": nested(root, ROOT)}}),
        false => part,
    }
}

/// The schemas of which `part` is a union, after following references into `root`.
pub fn alternatives<'a>(root: &'a Value, part: &'a Value) -> Vec<&'a Value> {
    alternatives_via(root, part, |_| {})
}

/// Like [`alternatives`], and calls `on_way` with each reference and union that leads to them.
pub fn alternatives_via<'a>(root: &'a Value, part: &'a Value, mut on_way: impl FnMut(&'a Value)) -> Vec<&'a Value> {
    let mut pending = vec![part];
    let mut found = Vec::new();
    for _ in 0..MAX_VISITS {
        let Some(schema) = pending.pop() else { return found };
        let single = schema["allOf"].as_array().filter(|all| all.len() == 1);
        let branches = schema["anyOf"].as_array().or(schema["oneOf"].as_array()).or(single);
        match (target(root, schema), branches.filter(|_| schema.get("type").is_none())) {
            (Some(target), _) => pending.push(target),
            (None, Some(branches)) if pending.len() + branches.len() > MAX_VISITS => break,
            (None, Some(branches)) => pending.extend(branches.iter().rev()),
            (None, None) => {
                found.push(schema);
                continue;
            }
        }
        on_way(schema);
    }
    vec![part]
}

/// The only values that a schema allows, if it lists them.
pub fn choices(schema: &Value) -> Option<&[Value]> {
    schema["enum"].as_array().map(Vec::as_slice).or(schema.get("const").map(std::slice::from_ref))
}

/// Whether a schema without alternatives allows values of a JSON type.
pub fn allows_type(schema: &Value, kind: &str) -> bool {
    match &schema["type"] {
        Value::String(only) => only == kind,
        Value::Array(kinds) => kinds.iter().any(|allowed| allowed == kind),
        _ => true,
    }
}

/// Whether a schema without alternatives allows `value`, as far as its type, choices, bounds and lengths say.
pub fn allows(schema: &Value, value: &Value) -> bool {
    fits(schema, value) && choices(schema).is_none_or(|choices| choices.contains(value))
}

/// The keywords that [`fits`] reads.
pub const SIMPLE: [&str; 7] =
    ["type", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "minLength", "maxLength"];

/// Like [`allows`], whatever the schema's choices are.
pub fn fits(schema: &Value, value: &Value) -> bool {
    let kinds: &[&str] = match value {
        Value::Null => &["null"],
        Value::Bool(_) => &["boolean"],
        Value::Number(number) if number.is_f64() => &["number"],
        Value::Number(_) => &["number", "integer"],
        Value::String(_) => &["string"],
        Value::Array(_) => &["array"],
        Value::Object(_) => &["object"],
    };
    let holds = |keyword: &str, actual: Option<f64>, relation: fn(&f64, &f64) -> bool| {
        actual.zip(schema[keyword].as_f64()).is_none_or(|(actual, bound)| relation(&actual, &bound))
    };
    let number = value.as_f64();
    let length = value.as_str().map(|text| text.chars().count() as f64);
    kinds.iter().any(|kind| allows_type(schema, kind))
        && holds("minimum", number, f64::ge)
        && holds("maximum", number, f64::le)
        && holds("exclusiveMinimum", number, f64::gt)
        && holds("exclusiveMaximum", number, f64::lt)
        && holds("minLength", length, f64::ge)
        && holds("maxLength", length, f64::le)
}

/// True if a schema lists its values, and has no other keywords than [`fits`] checks.
pub fn is_plain_choice(schema: &Value) -> bool {
    assertions(schema).filter(|keyword| !SIMPLE.contains(keyword)).count() == 1 && choices(schema).is_some()
}
