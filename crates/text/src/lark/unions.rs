//! Discriminated unions: a `oneOf` of objects that a constant property, their tag, tells apart.
//!
//! A tag with a default is not required, so an object without it could match several branches. Once it is required, the
//! branches exclude each other, and the union is an `anyOf`.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::ptr;

use serde_json::{Value, json};

use super::schema::{alternatives_via, choices, subschemas};

/// These bound the work that references can cause. Further and larger unions are left as they are.
const MAX_VISITS: usize = 1 << 16;
const MAX_MEMBERS: usize = 256;
const MAX_TAG_VALUES: usize = 256;
/// A tag is among the first constant properties of a member.
const MAX_CANDIDATES: usize = 4;

/// The changes that a schema needs, by the addresses of its subschemas.
#[derive(Default)]
pub(super) struct UnionEdits {
    unions: HashSet<*const Value>,
    tags: HashMap<*const Value, Vec<String>>,
    visits: Cell<usize>,
}

impl UnionEdits {
    pub fn of(root: &Value) -> Self {
        let mut edits = Self::default();
        let mut pending = vec![root];
        while let Some(schema) = pending.pop() {
            pending.extend(subschemas(schema).map(|inner| inner.schema));
            if let Some(branches) = schema["oneOf"].as_array().filter(|_| schema.get("anyOf").is_none()) {
                edits.add(root, schema, branches);
            }
        }
        edits
    }

    /// After [`MAX_VISITS`], no reference is followed.
    fn alternatives<'a>(&self, root: &'a Value, part: &'a Value) -> Vec<&'a Value> {
        let visit = |_| self.visits.update(|visits| visits + 1);
        if self.visits.get() > MAX_VISITS { vec![&Value::Null] } else { alternatives_via(root, part, visit) }
    }

    fn add(&mut self, root: &Value, union: &Value, branches: &[Value]) {
        let members = branches.iter().enumerate().flat_map(|(branch, schema)| {
            self.alternatives(root, schema).into_iter().map(move |schema| Member { branch, schema })
        });
        let members = Vec::from_iter(members.take(MAX_MEMBERS + 1));
        let Some(first) = members.first().filter(|_| members.len() <= MAX_MEMBERS) else { return };
        let properties = first.schema["properties"].as_object().into_iter().flatten().take(MAX_MEMBERS);
        let constants = properties.filter(|(_, schema)| choices(schema).is_some()).map(|(name, _)| name.as_str());
        let named = union["discriminator"]["propertyName"].as_str();
        let mut candidates = named.into_iter().chain(constants.take(MAX_CANDIDATES));
        let Some(tag) = candidates.find(|name| self.tells_apart(root, name, &members)) else { return };
        self.unions.insert(ptr::from_ref(union));
        for member in members {
            self.tags.entry(ptr::from_ref(member.schema)).or_default().push(tag.to_owned());
        }
    }

    fn tells_apart(&self, root: &Value, tag: &str, members: &[Member<'_>]) -> bool {
        let mut branch_by_value = HashMap::new();
        let mut count = 0;
        for member in members {
            let values = match self.alternatives(root, &member.schema["properties"][tag])[..] {
                [only] if member.schema["type"] == "object" => choices(only),
                _ => None,
            };
            let Some(values) = values else { return false };
            count += values.len();
            let mut is_own = |value| *branch_by_value.entry(value).or_insert(member.branch) == member.branch;
            if count > MAX_TAG_VALUES || !values.iter().all(&mut is_own) {
                return false;
            }
        }
        true
    }

    /// Changes one subschema. That may move the schemas within it, so they must have had their turn.
    pub fn apply(&self, schema: &mut Value) {
        let address = ptr::from_ref(schema);
        let Value::Object(map) = schema else { return };
        if self.unions.contains(&address)
            && let Some(branches) = map.remove("oneOf")
        {
            map.remove("discriminator");
            map.insert("anyOf".into(), branches);
        }
        for tag in self.tags.get(&address).into_iter().flatten() {
            if let Value::Array(required) = map.entry("required").or_insert_with(|| json!([]))
                && !required.iter().any(|name| name == tag)
            {
                required.push(tag.as_str().into());
            }
        }
    }
}

/// An object of a union. A branch that is a union itself has several.
struct Member<'a> {
    branch: usize,
    schema: &'a Value,
}
