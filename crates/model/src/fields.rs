//! Typed access to the fields of a JSON object or of GGUF metadata, with errors that name the field as the file has it.

use distkv_support::json::show;
use serde_json::{Map, Value};

use distkv_error::model::{ModelError, Result};

/// A JSON object, with its file name and its path in that file for error messages.
#[derive(Clone)]
pub(crate) struct ConfigFields<'a> {
    file: &'a str,
    prefix: String,
    map: &'a Map<String, Value>,
    /// Set for GGUF metadata.
    keys: Option<&'a [GgufKey]>,
}

/// A field of `config.json`, and the GGUF key with the same meaning. The field is `""` if there is none.
pub(crate) type GgufKey = (&'static str, &'static str);

#[cfg(test)]
thread_local! {
    /// The fields that this thread has asked for.
    pub(crate) static ASKED: std::cell::RefCell<std::collections::BTreeSet<String>> = Default::default();
}

/// Reads a non-negative integer. Accepts `32.0` too, because some tools write every number as a float.
fn as_integer(value: &Value) -> Option<u64> {
    let float = || value.as_f64().filter(|x| x.fract() == 0.0 && (0.0..9e15).contains(x)).map(|x| x as u64);
    value.as_u64().or_else(float)
}

impl<'a> ConfigFields<'a> {
    pub fn new(file: &'a str, value: &'a Value) -> Result<Self> {
        let map = value.as_object().ok_or_else(|| ModelError::file(file, "the file is not a JSON object"))?;
        Ok(Self { file, prefix: String::new(), map, keys: None })
    }

    /// GGUF metadata, in which a field is found under its name in `config.json` or under its key. `map` has the file's
    /// values under their full keys, which begin with `prefix`, and derived values under their field names.
    pub fn gguf(file: &'a str, prefix: &str, map: &'a Map<String, Value>, keys: &'a [GgufKey]) -> Self {
        Self { file, prefix: prefix.into(), map, keys: Some(keys) }
    }

    /// The name that a field has in the file.
    pub fn name<'n>(&self, name: &'n str) -> &'n str {
        self.keys.into_iter().flatten().find(|(field, _)| *field == name).map_or(name, |(_, key)| key)
    }

    fn get(&self, name: &str) -> Option<&'a Value> {
        #[cfg(test)]
        ASKED.with_borrow_mut(|asked| asked.insert(format!("{}{name}", self.prefix)));
        self.map.get(name).or_else(|| self.keys.and_then(|_| self.map.get(&self.path(name))))
    }

    fn path(&self, name: &str) -> String {
        format!("{}{}", self.prefix, self.name(name))
    }

    /// Returns a nested object, or `None` if the field is absent or null.
    pub fn object(&self, name: &str) -> Result<Option<ConfigFields<'a>>> {
        match self.raw(name) {
            None => Ok(None),
            Some(Value::Object(map)) => Ok(Some(ConfigFields { prefix: self.path(name) + ".", map, ..*self })),
            Some(other) => Err(self.error(name, format!("expected an object, found {}", show(other)))),
        }
    }

    pub fn error(&self, name: &str, problem: impl Into<String>) -> ModelError {
        ModelError::field(self.file, self.path(name), problem)
    }

    /// Returns the untyped value, or `None` if the field is absent or null.
    pub fn raw(&self, name: &str) -> Option<&'a Value> {
        self.get(name).filter(|v| !v.is_null())
    }

    /// Returns true if the field is present, even if it is null.
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'a str, &'a Value)> + use<'a> {
        self.map.iter().map(|(name, value)| (name.as_str(), value))
    }

    pub fn string(&self, name: &str) -> Result<Option<&'a str>> {
        self.typed(name, "a string", Value::as_str)
    }

    pub fn bool(&self, name: &str) -> Result<Option<bool>> {
        self.typed(name, "true or false", Value::as_bool)
    }

    /// Reads a finite number.
    pub fn number(&self, name: &str) -> Result<Option<f64>> {
        self.typed(name, "a finite number", |v| v.as_f64().filter(|x| x.is_finite()))
    }

    /// Reads a finite number above 0.
    pub fn positive(&self, name: &str) -> Result<Option<f64>> {
        self.typed(name, "a number above 0", |v| v.as_f64().filter(|x| x.is_finite() && *x > 0.0))
    }

    /// Reads an integer in `1..=limit`.
    pub fn count(&self, name: &str, limit: usize) -> Result<Option<usize>> {
        let is_gguf = self.keys.is_some();
        // GGUF may store a value as an array with an entry for each layer.
        let by_layer = self.raw(name).and_then(Value::as_array).filter(|_| is_gguf);
        if by_layer.is_some_and(|values| values.iter().any(|value| *value != values[0])) {
            return Err(self.error(name, "the value differs between layers, which is not supported"));
        }
        self.typed(name, &format!("an integer from 1 to {limit}"), |value| {
            let count = if is_gguf { value.get(0).unwrap_or(value).as_u64() } else { as_integer(value) };
            usize::try_from(count?).ok().filter(|n| (1..=limit).contains(n))
        })
    }

    /// Reads an integer in `0..=limit`.
    pub fn count_or_zero(&self, name: &str, limit: usize) -> Result<Option<usize>> {
        let read = if self.keys.is_some() { Value::as_u64 } else { as_integer };
        if self.raw(name).and_then(read) == Some(0) { Ok(Some(0)) } else { self.count(name, limit) }
    }

    pub fn required<T>(&self, name: &str, value: Option<T>) -> Result<T> {
        let problem = if self.keys.is_some() { "the key is missing" } else { "the field is missing" };
        value.ok_or_else(|| self.error(name, problem))
    }

    /// Reads a list of layer numbers, which is empty if the field is absent.
    pub fn layers(&self, name: &str) -> Result<Vec<usize>> {
        let layer = |v: &Value| as_integer(v).and_then(|n| usize::try_from(n).ok());
        Ok(self
            .typed(name, "a list of layer numbers", |v| v.as_array()?.iter().map(layer).collect())?
            .unwrap_or_default())
    }

    /// Reads one token id or a list of token ids.
    pub fn tokens(&self, name: &str) -> Result<Option<Vec<u32>>> {
        let id = |v: &Value| as_integer(v).and_then(|n| u32::try_from(n).ok());
        self.typed(name, "a token id or a list of token ids", |v| match v {
            Value::Array(list) => list.iter().map(id).collect(),
            one => Some(vec![id(one)?]),
        })
    }

    fn typed<T>(&self, name: &str, expected: &str, read: impl FnOnce(&'a Value) -> Option<T>) -> Result<Option<T>> {
        match self.raw(name) {
            None => Ok(None),
            Some(value) => match read(value) {
                Some(read) => Ok(Some(read)),
                None => Err(self.error(name, format!("expected {expected}, found {}", show(value)))),
            },
        }
    }
}
