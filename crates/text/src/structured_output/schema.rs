//! Measures JSON schemas.
//!
//! llguidance compiles a lone `$ref` once, as a rule. Where several schemas apply to one value, it merges them instead: it
//! copies the targets of their references, and copies the other keywords into each branch of an `anyOf`. The result can
//! be exponentially larger than the text. This module walks that result without building it, up to a bound.

use std::collections::{BTreeMap, HashSet};

use llguidance::derivre::{Regex, RegexBuilder};
use llguidance::regex_to_lark;
use referencing::{Draft, Registry, Resolver};
use serde_json::Value;

use super::bounds::{Bound, MAX_OPTIONAL_PROPERTIES, MAX_SCHEMA_NESTING, MAX_SUBSCHEMAS};
use super::extent::RegexMeter;

/// The keywords that constrain a value themselves, and not by way of other schemas for the same value.
#[rustfmt::skip]
const ASSERTIONS: [&str; 23] = [
    "type", "const", "enum", "items", "additionalItems", "prefixItems", "minItems", "maxItems", "properties",
    "additionalProperties", "patternProperties", "required", "minProperties", "maxProperties", "minLength", "maxLength",
    "pattern", "format", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf",
];
/// A text counts as one more part for this many bytes.
const BYTES_PER_PART: usize = 64;
/// Checking that two patterns are disjoint costs as much as this many parts.
const PARTS_PER_COMPARISON: usize = 10;
/// llguidance's fuel for a pattern of `patternProperties`.
const PATTERN_FUEL: u64 = 10_000;

/// The totals of a grammar's schemas.
#[derive(Default)]
pub(super) struct SchemaMeter {
    /// The sum of the depths of the schemas and of their references' targets. The compiler enters each of them once.
    pub depth: usize,
    parts: usize,
}

/// A subschema, and what its references are relative to.
#[derive(Clone)]
struct Located<'r> {
    schema: &'r Value,
    resolver: Resolver<'r>,
    draft: Draft,
    depth: usize,
}

impl<'r> Located<'r> {
    /// `None` for a schema without keywords, or with an invalid `$id`.
    fn enter(&self, schema: &'r Value) -> Option<Self> {
        schema.as_object()?;
        let draft = self.draft.detect(schema);
        let resolver = self.resolver.in_subresource(draft.create_resource_ref(schema)).ok()?;
        Some(Self { schema, resolver, draft, depth: self.depth + 1 })
    }

    /// The URI and the target of its `$ref`.
    fn target(&self) -> Option<(String, Self)> {
        let base = self.resolver.base_uri();
        let uri = self.resolver.resolve_uri(&base.borrow(), self.schema["$ref"].as_str()?).ok()?.as_str().to_owned();
        let target = self.enter(self.resolver.lookup(&uri).ok()?.contents())?;
        Some((uri, target))
    }

    /// True if the value may be an object with names of the model's choice.
    fn allows_any_names(&self) -> bool {
        let schema = self.schema;
        let kind = &self.schema["type"];
        let may_be_object = kind.is_null() || kind == "object" || self.list("type").iter().any(|it| it == "object");
        let is_open = schema["additionalProperties"] != false || self.map("patternProperties").next().is_some();
        may_be_object && is_open && schema.get("enum").or(schema.get("const")).is_none()
    }

    fn list(&self, keyword: &str) -> &'r [Value] {
        self.schema[keyword].as_array().map_or(&[], Vec::as_slice)
    }

    fn map(&self, keyword: &str) -> impl Iterator<Item = (&'r String, &'r Value)> + use<'r> {
        self.schema[keyword].as_object().into_iter().flatten()
    }
}

/// The schemas that apply to one value.
#[derive(Clone, Default)]
struct Merge<'r> {
    /// Not sorted into the other fields yet.
    unread: Vec<Located<'r>>,
    assertions: Vec<Located<'r>>,
    /// Each with the branches of its `anyOf` or `oneOf`.
    unions: Vec<(Located<'r>, &'r [Value])>,
}

struct Walk<'r, 'a> {
    meter: &'a mut SchemaMeter,
    regexes: &'a mut RegexMeter,
    seen: HashSet<String>,
    unvisited: Vec<Located<'r>>,
    /// Within the current target.
    deepest: usize,
}

impl SchemaMeter {
    /// What cannot be resolved is skipped, so that the compiler reports it.
    pub fn measure(&mut self, schema: Value, regexes: &mut RegexMeter) -> Result<(), Bound> {
        // The patterns for whitespace and separators.
        for option in schema["x-guidance"].as_object().into_iter().flatten().filter_map(|(_, value)| value.as_str()) {
            regexes.measure(option)?;
        }
        let draft = Draft::Draft202012.detect(&schema);
        let base = draft.create_resource_ref(&schema).id().unwrap_or("json-schema:///").to_owned();
        let resource = draft.create_resource(schema);
        let registry = Registry::new().draft(draft).add(&base, resource).and_then(|builder| builder.prepare());
        let (Ok(registry), Ok(uri)) = (registry, referencing::uri::from_str(&base)) else { return Ok(()) };
        let resolver = registry.resolver(uri);
        let Ok(schema) = resolver.lookup(&base).map(|resolved| resolved.contents()) else { return Ok(()) };
        let unvisited = Vec::from_iter(Located { schema, resolver, draft, depth: 0 }.enter(schema));
        let mut walk = Walk { meter: self, regexes, seen: HashSet::new(), unvisited, deepest: 0 };
        while let Some(target) = walk.unvisited.pop() {
            walk.value([Located { depth: 1, ..target }], 1, 0)?;
            walk.meter.depth += std::mem::take(&mut walk.deepest);
        }
        Ok(())
    }
}

impl<'r> Walk<'r, '_> {
    fn count(&mut self, parts: usize, copies: usize) -> Result<(), Bound> {
        self.meter.parts = self.meter.parts.saturating_add(parts.saturating_mul(copies));
        if self.meter.parts > MAX_SUBSCHEMAS { Err(Bound::Subschemas) } else { Ok(()) }
    }

    fn value(
        &mut self,
        schemas: impl IntoIterator<Item = Located<'r>>,
        copies: usize,
        level: usize,
    ) -> Result<(), Bound> {
        let unread = Vec::from_iter(schemas);
        if unread.is_empty() { Ok(()) } else { self.merge(Merge { unread, ..Merge::default() }, copies, level + 1) }
    }

    /// Counts `copies` copies of the result of `merge`. `level` is the depth of this recursion.
    fn merge(&mut self, mut merge: Merge<'r>, copies: usize, level: usize) -> Result<(), Bound> {
        let mut targets = Vec::new();
        while let Some(part) = merge.unread.pop() {
            self.deepest = self.deepest.max(part.depth);
            if part.depth.max(level) > MAX_SCHEMA_NESTING {
                return Err(Bound::SchemaNesting);
            }
            self.count(1 + part.list("allOf").len(), 1)?;
            merge.unread.extend(part.list("allOf").iter().filter_map(|inner| part.enter(inner)));
            let unions = ["anyOf", "oneOf"].map(|keyword| part.list(keyword));
            merge
                .unions
                .extend(unions.into_iter().filter(|it| !it.is_empty()).map(|branches| (part.clone(), branches)));
            if let Some((uri, target)) = part.target() {
                self.count(uri.len() / BYTES_PER_PART, copies)?;
                self.unvisited.extend(self.seen.insert(uri).then(|| target.clone()));
                targets.push(target);
            }
            if ASSERTIONS.iter().any(|keyword| part.schema.get(keyword).is_some()) {
                merge.assertions.push(part);
            }
            if merge.unread.is_empty() && targets.len() + merge.assertions.len() + merge.unions.len() > 1 {
                merge.unread.append(&mut targets);
            }
        }
        let Some((union, branches)) = merge.unions.pop() else {
            return self.assertions(&merge.assertions, copies, level);
        };
        for branch in branches {
            self.count(1 + merge.unions.len() + merge.assertions.len(), 1)?;
            self.merge(Merge { unread: Vec::from_iter(union.enter(branch)), ..merge.clone() }, copies, level + 1)?;
        }
        Ok(())
    }

    fn assertions(&mut self, parts: &[Located<'r>], mut copies: usize, level: usize) -> Result<(), Bound> {
        for part in parts {
            self.count(size(&part.schema["enum"]) + size(&part.schema["const"]), copies)?;
        }
        // The other keywords are copied for each value of an `enum`, and for each repetition of a type.
        let repetitions = |types: &[Value]| 1 + types.len() - types.iter().collect::<HashSet<_>>().len();
        let copies_of =
            |part: &Located<'r>| part.list("enum").len().max(1).saturating_mul(repetitions(part.list("type")));
        copies = copies.saturating_mul(parts.iter().map(copies_of).max().unwrap_or(1));
        for part in parts {
            self.count(1 + size(&part.schema["required"]) + size(&part.schema["pattern"]), copies)?;
            if let Some(pattern) = part.schema["pattern"].as_str() {
                self.regexes.measure(&regex_to_lark(pattern, "dw"))?;
            }
        }
        self.properties(parts, copies, level)?;
        self.items(parts, copies, level)
    }

    fn properties(&mut self, parts: &[Located<'r>], copies: usize, level: usize) -> Result<(), Bound> {
        let names: HashSet<&str> = parts.iter().flat_map(|it| it.map("properties")).map(|(name, _)| &**name).collect();
        let required: HashSet<&str> =
            parts.iter().flat_map(|it| it.list("required")).filter_map(Value::as_str).collect();
        let optional = names.difference(&required).count();
        if optional > MAX_OPTIONAL_PROPERTIES {
            return Err(Bound::OptionalProperties);
        }
        if parts.iter().any(|it| it.schema.get("minProperties").or(it.schema.get("maxProperties")).is_some()) {
            // The object is compiled once for each optional property.
            self.count(optional * names.len(), 1)?;
        }
        let least = parts.iter().filter_map(|it| it.schema["minProperties"].as_u64()).max().unwrap_or(0);
        if least > required.len() as u64 + 1 && parts.iter().all(Located::allows_any_names) {
            return Err(Bound::UnnamedProperties);
        }
        let mut patterns = BTreeMap::new();
        for (pattern, _) in parts.iter().flat_map(|part| part.map("patternProperties")) {
            // Each pattern is compared with all others, and with all names.
            self.count((PARTS_PER_COMPARISON + pattern.len() / BYTES_PER_PART) * patterns.len() + names.len(), copies)?;
            patterns.insert(pattern.as_str(), self.search_regex(pattern)?);
        }
        for name in names {
            self.count(parts.len() + name.len() / BYTES_PER_PART, copies)?;
            let mut schemas = Vec::new();
            for part in parts {
                let mut matches = |pattern: &str| {
                    patterns.get_mut(pattern).and_then(Option::as_mut).is_some_and(|it| it.is_match(name))
                };
                let matching = part.map("patternProperties").filter(|(pattern, _)| matches(pattern)).map(|(_, it)| it);
                let mut own = Vec::from_iter(part.schema["properties"].get(name).into_iter().chain(matching));
                own.extend(part.schema.get("additionalProperties").filter(|_| own.is_empty()));
                schemas.extend(own.into_iter().filter_map(|schema| part.enter(schema)));
            }
            self.value(schemas, copies, level)?;
        }
        for pattern in patterns.keys().map(Some).chain([None]) {
            let schema_of = |part: &Located<'r>| {
                let own = pattern.and_then(|pattern| part.schema["patternProperties"].get(pattern));
                part.enter(own.or(part.schema.get("additionalProperties"))?)
            };
            self.value(parts.iter().filter_map(schema_of), copies, level)?;
        }
        Ok(())
    }

    /// `None` if the pattern is invalid.
    fn search_regex(&mut self, pattern: &str) -> Result<Option<Regex>, Bound> {
        let pattern = regex_to_lark(pattern, "dw");
        let mut builder = RegexBuilder::new();
        self.regexes.measure(&pattern)?;
        Ok(builder.mk_regex_for_serach(&pattern).and_then(|it| builder.into_regex_limited(it, PATTERN_FUEL)).ok())
    }

    fn items(&mut self, parts: &[Located<'r>], copies: usize, level: usize) -> Result<(), Bound> {
        // Before draft 2020-12, `items` could be the list and `additionalItems` the rest.
        let keywords = |part: &Located<'r>| match part.schema["items"].is_array() {
            true => (part.list("items"), &part.schema["additionalItems"]),
            false if part.draft <= Draft::Draft201909 || part.schema.get("additionalItems").is_some() => {
                (&[][..], &part.schema["items"])
            }
            false => (part.list("prefixItems"), &part.schema["items"]),
        };
        let listed = parts.iter().map(|part| keywords(part).0.len()).max().unwrap_or_default();
        self.count(listed * parts.len(), copies)?;
        for index in 0..=listed {
            let schema_of = |part: &Located<'r>| {
                let (list, rest) = keywords(part);
                part.enter(list.get(index).unwrap_or(rest))
            };
            self.value(parts.iter().filter_map(schema_of), copies, level)?;
        }
        Ok(())
    }
}

/// The parts of a literal value.
fn size(value: &Value) -> usize {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len() / BYTES_PER_PART,
        Value::Array(items) => items.iter().map(|item| 1 + size(item)).sum(),
        Value::Object(map) => map.iter().map(|(name, item)| 1 + name.len() / BYTES_PER_PART + size(item)).sum(),
    }
}
