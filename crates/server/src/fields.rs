//! Typed access to the fields of a JSON request body. Every error names its field.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::budget::Reservation;
use super::error::ApiError;
use super::job::blocking;
use super::upload::Upload;

/// Bodies above this size in bytes take longer to parse than a handoff to the blocking pool costs.
const MAX_INLINE_PARSE_BYTES: usize = 64 << 10;
/// Parsing, translating and rendering take this many times the size of a body.
const COPIES: usize = 8;
/// The most that is reserved for that. A larger body is mostly images, which take less.
const MAX_RESERVED_BYTES: usize = 256 << 20;

/// Some Windows programs prepend a UTF-8 byte order mark.
fn without_mark(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body)
}

/// A request's JSON object. As in OpenAI's API, an explicit null counts as absent.
///
/// Drop it before waiting for the engine, because other requests wait for its reservation.
pub(super) struct Fields {
    map: Map<String, Value>,
    /// The size of the body.
    body_bytes: usize,
    /// That and the size of the stored data.
    bytes: usize,
    reservation: Option<Arc<Reservation>>,
}

impl Fields {
    /// Parses a body. Large bodies are parsed on the blocking pool.
    pub(super) async fn from_body(Upload { bytes: body, reservation }: Upload) -> Result<Self, ApiError> {
        let mut fields = Self { map: Map::new(), body_bytes: body.len(), bytes: 0, reservation: Some(reservation) };
        fields.include(body.len()).await?;
        let is_small = body.len() <= MAX_INLINE_PARSE_BYTES;
        let parse = move || Self::parse(&body).map(|map| fields.translated(map));
        if is_small { parse() } else { blocking(parse).await }
    }

    /// Counts stored data that the request refers to as part of its body.
    pub(super) async fn include(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.bytes += bytes;
        let Some(reservation) = &self.reservation else { return Ok(()) };
        reservation.grow((COPIES * self.bytes).min(MAX_RESERVED_BYTES)).await
    }

    /// The translation of this request to another API.
    pub(super) fn translated(&self, map: Map<String, Value>) -> Self {
        Self { map, reservation: self.reservation(), ..*self }
    }

    pub(super) fn body_bytes(&self) -> usize {
        self.body_bytes
    }

    /// For work on a copy of the fields, which continues even if the client disconnects.
    pub(super) fn reservation(&self) -> Option<Arc<Reservation>> {
        self.reservation.clone()
    }

    fn parse(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
        match serde_json::from_slice(without_mark(body)) {
            Ok(Value::Object(map)) => Ok(map),
            Ok(other) => Err(ApiError::invalid(format!("the body must be a JSON object, not {}", describe(&other)))),
            // serde_json's message ends with the line and the column.
            Err(error) => Err(ApiError::invalid(format!("the body is not valid JSON: {error}"))),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.map.iter()
    }

    pub(super) fn get(&self, field: &str) -> Option<&Value> {
        self.map.get(field).filter(|value| !value.is_null())
    }

    fn read<'a, T>(
        &'a self,
        field: &str,
        expected: &str,
        read: impl Fn(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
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
        self.read(field, "a string", Value::as_str)
    }

    pub(super) fn array(&self, field: &str) -> Result<Option<&Vec<Value>>, ApiError> {
        self.read(field, "an array", Value::as_array)
    }

    pub(super) fn object(&self, field: &str) -> Result<Option<&Map<String, Value>>, ApiError> {
        self.read(field, "an object", Value::as_object)
    }
}

impl From<Map<String, Value>> for Fields {
    fn from(map: Map<String, Value>) -> Self {
        Self { map, body_bytes: 0, bytes: 0, reservation: None }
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
