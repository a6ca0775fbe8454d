//! Typed access to the fields of a JSON request body. Every error names its field.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use serde_json::{Map, Value};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::error::ApiError;
use super::job::blocking;
use super::state::ServerState;

/// Bodies above this size in bytes take longer to parse than a handoff to the blocking pool costs.
const MAX_INLINE_PARSE_BYTES: usize = 64 << 10;
/// Parsing, translating and rendering make several copies of a body. Bodies above this size therefore take turns, up to
/// `LARGE_BODIES_BYTES` at once.
const LARGE_BODY_BYTES: usize = 1 << 20;
const LARGE_BODIES_BYTES: usize = 32 << 20;
static LARGE_BODIES: Semaphore = Semaphore::const_new(LARGE_BODIES_BYTES);

/// A large body's share of `LARGE_BODIES`, which returns when the last clone is dropped.
pub(super) type Reservation = Option<Arc<SemaphorePermit<'static>>>;

/// Extracts the body of a request, and fails with an error in the API's format.
pub(super) struct RawBody(pub Bytes);

impl FromRequest<Arc<ServerState>> for RawBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &Arc<ServerState>) -> Result<Self, ApiError> {
        Bytes::from_request(request, state).await.map(Self).map_err(|rejection| match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => ApiError::too_large(state.max_body_bytes),
            _ => ApiError::invalid(format!("cannot read the request body: {rejection}")),
        })
    }
}

/// A request's JSON object. As in OpenAI's API, an explicit null counts as absent.
///
/// Drop it before waiting for the engine, because other large bodies wait for its reservation.
pub(super) struct Fields {
    map: Map<String, Value>,
    /// The size of the body.
    bytes: usize,
    reservation: Reservation,
}

async fn reserve(bytes: usize) -> Reservation {
    if bytes <= LARGE_BODY_BYTES {
        return None;
    }
    let permit = LARGE_BODIES.acquire_many(bytes.min(LARGE_BODIES_BYTES) as u32).await;
    Some(Arc::new(permit.expect("the semaphore is never closed")))
}

impl Fields {
    /// Parses a body. Large bodies are parsed on the blocking pool.
    pub(super) async fn from_body(body: Bytes) -> Result<Self, ApiError> {
        if body.len() <= MAX_INLINE_PARSE_BYTES {
            return Self::parse(&body);
        }
        let reservation = reserve(body.len()).await;
        blocking(move || Ok(Self { reservation, ..Self::parse(&body)? })).await
    }

    /// Counts stored data that the request refers to as part of its body.
    pub(super) async fn include(&mut self, bytes: usize) {
        if bytes > 0 {
            // Requests that each waited for more while holding some would wait forever.
            self.reservation = None;
            self.bytes += bytes;
            self.reservation = reserve(self.bytes).await;
        }
    }

    /// The translation of this request to another API.
    pub(super) fn translated(&self, map: Map<String, Value>) -> Self {
        Self { map, bytes: self.bytes, reservation: self.reservation() }
    }

    /// For work on a copy of the fields, which continues even if the client disconnects.
    pub(super) fn reservation(&self) -> Reservation {
        self.reservation.clone()
    }

    fn parse(body: &[u8]) -> Result<Self, ApiError> {
        // Some Windows programs prepend a UTF-8 byte order mark.
        match serde_json::from_slice(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body)) {
            Ok(Value::Object(map)) => Ok(Self { map, bytes: body.len(), reservation: None }),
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
        Self { map, bytes: 0, reservation: None }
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_large_body_waits_until_all_copies_of_an_earlier_one_are_dropped() {
        let body = |bytes: usize| Bytes::from("{}".to_owned() + &" ".repeat(bytes - 2));
        let first = Fields::from_body(body(LARGE_BODIES_BYTES + 1)).await.unwrap();
        let translated = first.translated(Map::new());
        drop(first);
        let mut second = Box::pin(Fields::from_body(body(LARGE_BODY_BYTES + 1)));
        assert!((&mut second).now_or_never().is_none());
        Fields::from_body(body(LARGE_BODY_BYTES)).await.unwrap();
        assert_eq!(LARGE_BODIES.available_permits(), 0);
        drop(translated);
        let mut second = second.await.unwrap();
        assert_eq!(LARGE_BODIES.available_permits(), LARGE_BODIES_BYTES - LARGE_BODY_BYTES - 1);
        second.include(LARGE_BODIES_BYTES).await;
        assert_eq!(LARGE_BODIES.available_permits(), 0);
    }
}
