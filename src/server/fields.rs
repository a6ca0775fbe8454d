//! Typed access to the fields of a JSON request body. Every error names its field.

use axum::body::Bytes;
use serde_json::{Map, Value};

use super::error::ApiError;
use super::job::blocking;

/// Bodies above this size in bytes take longer to parse than a handoff to the blocking pool costs.
const MAX_INLINE_PARSE_BYTES: usize = 64 << 10;

/// A request's JSON object. As in OpenAI's API, an explicit null counts as absent.
pub(super) struct Fields(Map<String, Value>);

impl Fields {
    /// Parses a body. Large bodies are parsed on the blocking pool.
    pub(super) async fn from_body(body: Bytes) -> Result<Self, ApiError> {
        if body.len() <= MAX_INLINE_PARSE_BYTES {
            Self::parse(&body)
        } else {
            blocking(move || Self::parse(&body)).await
        }
    }

    fn parse(body: &[u8]) -> Result<Self, ApiError> {
        // Some Windows programs prepend a UTF-8 byte order mark.
        match serde_json::from_slice(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body)) {
            Ok(Value::Object(map)) => Ok(Self(map)),
            Ok(other) => Err(ApiError::invalid(format!("the body must be a JSON object, not {}", describe(&other)))),
            // serde_json's message ends with the line and the column.
            Err(error) => Err(ApiError::invalid(format!("the body is not valid JSON: {error}"))),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.0.iter()
    }

    pub(super) fn get(&self, field: &str) -> Option<&Value> {
        self.0.get(field).filter(|value| !value.is_null())
    }

    fn read<T>(&self, field: &str, expected: &str, read: impl Fn(&Value) -> Option<T>) -> Result<Option<T>, ApiError> {
        match self.get(field) {
            None => Ok(None),
            Some(value) => read(value).map(Some).ok_or_else(|| type_error(field, expected, value)),
        }
    }

    pub(super) fn bool(&self, field: &str) -> Result<Option<bool>, ApiError> {
        self.read(field, "true or false", Value::as_bool)
    }

    pub(super) fn f32(&self, field: &str) -> Result<Option<f32>, ApiError> {
        self.read(field, "a number", |value| value.as_f64().map(|v| v as f32))
    }

    pub(super) fn i64(&self, field: &str) -> Result<Option<i64>, ApiError> {
        self.read(field, "an integer", integer)
    }

    /// A non-negative integer.
    pub(super) fn count(&self, field: &str) -> Result<Option<usize>, ApiError> {
        self.read(field, "an integer of at least 0", count)
    }

    /// A 64-bit seed; negative values wrap around.
    pub(super) fn seed(&self, field: &str) -> Result<Option<u64>, ApiError> {
        self.read(field, "an integer", |value| value.as_u64().or_else(|| integer(value).map(|v| v as u64)))
    }

    pub(super) fn string(&self, field: &str) -> Result<Option<&str>, ApiError> {
        match self.get(field) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(value) => Err(type_error(field, "a string", value)),
        }
    }

    pub(super) fn array(&self, field: &str) -> Result<Option<&Vec<Value>>, ApiError> {
        match self.get(field) {
            None => Ok(None),
            Some(Value::Array(values)) => Ok(Some(values)),
            Some(value) => Err(type_error(field, "an array", value)),
        }
    }

    pub(super) fn object(&self, field: &str) -> Result<Option<&Map<String, Value>>, ApiError> {
        match self.get(field) {
            None => Ok(None),
            Some(Value::Object(map)) => Ok(Some(map)),
            Some(value) => Err(type_error(field, "an object", value)),
        }
    }
}

impl From<Map<String, Value>> for Fields {
    fn from(fields: Map<String, Value>) -> Self {
        Self(fields)
    }
}

/// Reads an integer, also accepting integral floats such as 20.0, which JavaScript and spreadsheets may send.
fn integer(value: &Value) -> Option<i64> {
    // An f64 represents every integer up to 2^53 exactly.
    const EXACT: f64 = (1u64 << 53) as f64;
    let float = || value.as_f64().filter(|x| x.fract() == 0.0 && x.abs() <= EXACT).map(|x| x as i64);
    value.as_i64().or_else(float)
}

/// A non-negative integer.
fn count(value: &Value) -> Option<usize> {
    let count = value.as_u64().or_else(|| integer(value).and_then(|v| u64::try_from(v).ok()));
    count.and_then(|count| usize::try_from(count).ok())
}

/// The error for a `field` of the wrong type.
pub(super) fn type_error(field: &str, expected: &str, value: &Value) -> ApiError {
    ApiError::field(field, format!("`{field}` must be {expected}, not {}", describe(value)))
}

/// Describes a value for an error message: its type, plus the value if it is short.
fn describe(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => format!("the boolean {value}"),
        Value::Number(_) => format!("the number {value}"),
        Value::String(text) if text.chars().count() <= 32 => format!("the string {value}"),
        Value::String(_) => "a string".into(),
        Value::Array(_) => "an array".into(),
        Value::Object(_) => "an object".into(),
    }
}

/// Reads token IDs and checks that they are below `vocab`.
pub(super) fn token_ids(field: &str, values: &[Value], vocab: usize) -> Result<Vec<u32>, ApiError> {
    values
        .iter()
        .map(|value| match count(value) {
            Some(id) if id < vocab && u32::try_from(id).is_ok() => Ok(id as u32),
            Some(id) => {
                Err(ApiError::field(field, format!("`{field}`: token {id} is outside the vocabulary of {vocab}")))
            }
            None => Err(type_error(field, "an array of token ids", value)),
        })
        .collect()
}
