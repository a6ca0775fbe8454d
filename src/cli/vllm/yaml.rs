//! Reads YAML as people write it: a key may not repeat, `<<` merges mappings, and a number keeps its spelling.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

const MERGE_KEY: &str = "<<";

/// In the order of the file.
pub(super) type Mapping = Vec<(String, YamlNode)>;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum YamlNode {
    /// A string, a boolean or null.
    Scalar(Value),
    /// With its spelling, because a name such as `3.10` is not the number 3.1.
    Number(Value, String),
    List(Vec<YamlNode>),
    Map(Mapping),
}

/// The parser yields either the value of a scalar or its spelling, so the text is read twice.
pub(super) fn parse(text: &str) -> Result<YamlNode, String> {
    let read = |earlier| Reader(earlier).deserialize(serde_norway::Deserializer::from_str(text));
    let values = read(None).map_err(|error| error.to_string())?;
    read(Some(&values)).map_err(|error| error.to_string())?.merged()
}

impl YamlNode {
    pub(super) fn into_json(self) -> Value {
        match self {
            Self::Scalar(value) | Self::Number(value, _) => value,
            Self::List(items) => items.into_iter().map(Self::into_json).collect(),
            Self::Map(entries) => entries.into_iter().map(|(key, node)| (key, node.into_json())).collect(),
        }
    }

    /// Resolves merge keys. A mapping's own keys come before merged ones, and earlier sources before later ones.
    fn merged(self) -> Result<Self, String> {
        let entries = match self {
            Self::List(items) => return items.into_iter().map(Self::merged).collect::<Result<_, _>>().map(Self::List),
            Self::Map(entries) => entries,
            scalar => return Ok(scalar),
        };
        let mut own = Mapping::new();
        let mut sources = Vec::new();
        for (key, node) in entries {
            match (key.as_str(), node.merged()?) {
                (MERGE_KEY, Self::List(items)) => sources = items,
                (MERGE_KEY, source) => sources = vec![source],
                (_, node) => own.push((key, node)),
            }
        }
        for source in sources {
            let Self::Map(mut entries) = source else { return Err("`<<` takes a mapping, or a list of them".into()) };
            entries.retain(|(key, _)| own.iter().all(|(other, _)| other.replace('_', "-") != key.replace('_', "-")));
            // Of two options that have the same effect, the later one counts.
            own.splice(..0, entries);
        }
        Ok(Self::Map(own))
    }
}

/// Reads a node. In the second pass, it has the node from the first.
#[derive(Clone, Copy)]
struct Reader<'a>(Option<&'a YamlNode>);

impl Reader<'_> {
    fn child(self, index: usize) -> Self {
        Self(match self.0 {
            Some(YamlNode::List(items)) => items.get(index),
            Some(YamlNode::Map(entries)) => entries.get(index).map(|(_, node)| node),
            _ => None,
        })
    }
}

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = YamlNode;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<YamlNode, D::Error> {
        match self.0 {
            Some(YamlNode::Number(..)) => deserializer.deserialize_str(self),
            _ => deserializer.deserialize_any(self),
        }
    }
}

fn number<E>(value: impl Into<Value>) -> Result<YamlNode, E> {
    Ok(YamlNode::Number(value.into(), String::new()))
}

impl<'de> Visitor<'de> for Reader<'_> {
    type Value = YamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without a tag")
    }

    fn visit_unit<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::Null))
    }

    fn visit_none<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<YamlNode, E> {
        number(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<YamlNode, E> {
        number(value)
    }

    fn visit_i128<E>(self, value: i128) -> Result<YamlNode, E> {
        number(value as f64)
    }

    fn visit_u128<E>(self, value: u128) -> Result<YamlNode, E> {
        number(value as f64)
    }

    fn visit_f64<E>(self, value: f64) -> Result<YamlNode, E> {
        number(value)
    }

    fn visit_str<E>(self, text: &str) -> Result<YamlNode, E> {
        Ok(match self.0 {
            Some(YamlNode::Number(value, _)) => YamlNode::Number(value.clone(), text.into()),
            _ => YamlNode::Scalar(text.into()),
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<YamlNode, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(self.child(items.len()))? {
            items.push(item);
        }
        Ok(YamlNode::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<YamlNode, A::Error> {
        let mut entries = Mapping::new();
        while let Some(key) = map.next_key_seed(NewKey(&entries))? {
            entries.push((key, map.next_value_seed(self.child(entries.len()))?));
        }
        Ok(YamlNode::Map(entries))
    }
}

/// Reads a key that the mapping does not have yet. The parser adds the key's line to an error.
struct NewKey<'a>(&'a Mapping);

impl<'de> DeserializeSeed<'de> for NewKey<'_> {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for NewKey<'_> {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<String, E> {
        match self.0.iter().any(|(other, _)| other == key) {
            true => Err(E::custom(format_args!("the key `{key}` appears a second time"))),
            false => Ok(key.into()),
        }
    }
}
