//! Typed access to the fields of a JSON request body. Every error names its field.

use std::sync::Arc;

use distkv_node::accounts::RequestRecord;
use distkv_node::budget::Reservation;
use serde_json::{Map, Value};

use super::body::{Counted, MAX_VALUES, TokenField};
use super::error::ApiError;
use super::upload::BodyUpload;
use crate::offload::{MAX_INLINE_BYTES, aside, for_client};

/// Parsing, translating and rendering take this many times the size of a body.
const COPIES: usize = 8;
/// The most that is reserved for that. A larger body is mostly images, which take less.
const MAX_RESERVED_BYTES: usize = 256 << 20;
/// What they take in addition for each JSON value.
const VALUE_BYTES: usize = 512;

/// A request's JSON object. As in OpenAI's API, an explicit null counts as absent.
///
/// Drop it before waiting for the engine, because other requests wait for its reservation.
pub(super) struct Fields {
    map: Map<String, Value>,
    /// A field of token IDs, which `map` then lacks.
    tokens: Option<(&'static str, Vec<Vec<u32>>)>,
    /// The size of the body.
    body_bytes: usize,
    /// That and the size of the stored data.
    bytes: usize,
    values: usize,
    reservation: Arc<Reservation>,
    pub record: Arc<RequestRecord>,
}

impl Fields {
    pub(super) async fn from_body(upload: BodyUpload) -> Result<Self, ApiError> {
        Self::parse(upload, None).await
    }

    /// For a route that takes token IDs in `field`.
    pub(super) async fn with_tokens(upload: BodyUpload, field: TokenField) -> Result<Self, ApiError> {
        Self::parse(upload, Some(field)).await
    }

    /// Large bodies are parsed on the blocking pool.
    async fn parse(
        BodyUpload { bytes: body, reservation, record, background }: BodyUpload,
        field: Option<TokenField>,
    ) -> Result<Self, ApiError> {
        let mut fields = Self::new(Map::new(), reservation, record);
        fields.body_bytes = body.len();
        fields.include(body.len(), 0).await?;
        let is_small = body.len() <= MAX_INLINE_BYTES;
        let count = move || Ok((Counted::new(body, field), fields));
        let (body, mut fields) = if is_small { count() } else { for_client(|_| count()).await }?;
        fields.include(0, body.values).await?;
        let parse = move || {
            fields.map = body.parse()?;
            fields.user().into_iter().for_each(|user| fields.record.set_user(user));
            if let Some(budget) = background.filter(|_| fields.get("service_tier").is_some_and(|tier| tier == "flex")) {
                fields.reservation = budget.take(fields.reservation.bytes())?;
            }
            fields.tokens = field.map(TokenField::name).zip(body.tokens);
            Ok(fields)
        };
        if is_small { parse() } else { for_client(|_| parse()).await }
    }

    fn new(map: Map<String, Value>, reservation: Arc<Reservation>, record: Arc<RequestRecord>) -> Self {
        Self { map, tokens: None, body_bytes: 0, bytes: 0, values: 0, reservation, record }
    }

    /// The end user, under OpenAI's two names or Anthropic's.
    fn user(&self) -> Option<&str> {
        let of_anthropic = || self.get("metadata")?.get("user_id");
        self.get("user").or_else(|| self.get("safety_identifier")).or_else(of_anthropic)?.as_str()
    }

    /// Counts `bytes` and JSON `values` that the request refers to as part of its body.
    pub(super) async fn include(&mut self, bytes: usize, values: usize) -> Result<(), ApiError> {
        self.values = self.check_values(values)?;
        self.bytes += bytes;
        Ok(self.reservation.grow((COPIES * self.bytes).min(MAX_RESERVED_BYTES) + VALUE_BYTES * self.values).await?)
    }

    /// Counts the `values` of JSON texts within the body's strings.
    pub(super) fn include_nested(&self, values: usize) -> Result<(), ApiError> {
        self.check_values(values).map(|_| self.reservation.overdraw(VALUE_BYTES * values))
    }

    fn check_values(&self, more: usize) -> Result<usize, ApiError> {
        match self.values + more {
            values @ ..=MAX_VALUES => Ok(values),
            values => Err(ApiError::invalid(format!(
                "the request has {values} JSON values besides its token ids, and the limit is {MAX_VALUES}"
            ))),
        }
    }

    /// Reads `map`, such as a nested object, under this request's reservation and record.
    pub(super) fn translated(&self, map: Map<String, Value>) -> Self {
        Self { map, tokens: None, reservation: self.reservation(), record: self.record.clone(), ..*self }
    }

    pub(super) fn body_bytes(&self) -> usize {
        self.body_bytes
    }

    /// For work on a copy of the fields, which continues even if the client disconnects.
    pub(super) fn reservation(&self) -> Arc<Reservation> {
        self.reservation.clone()
    }

    /// Runs work whose time grows with the size of the request.
    pub(super) fn aside<T>(&self, work: impl FnOnce() -> T) -> T {
        aside(self.bytes, work)
    }

    pub(super) fn has(&self, field: &str) -> bool {
        self.get(field).is_some() || self.tokens.as_ref().is_some_and(|(name, _)| *name == field)
    }

    /// The lists of token IDs below `vocab` in `field`, if they have been read as such. Otherwise the field is a value.
    pub(super) fn token_lists(&self, field: &str, vocab: usize) -> Result<Option<&[Vec<u32>]>, ApiError> {
        let Some((_, lists)) = self.tokens.as_ref().filter(|(name, _)| *name == field) else { return Ok(None) };
        match lists.iter().flatten().find(|id| **id as usize >= vocab) {
            Some(id) => Err(unknown_token(field, *id as usize, vocab)),
            None => Ok(Some(lists)),
        }
    }

    /// A required array of token IDs below `vocab`.
    pub(super) fn token_ids(&self, field: &str, vocab: usize) -> Result<Vec<u32>, ApiError> {
        match (self.token_lists(field, vocab)?, self.array(field)?) {
            (Some(lists), _) => Ok(lists.concat()),
            (None, Some(values)) => token_ids(field, values, vocab),
            (None, None) => Err(ApiError::field(field, format!("`{field}` is required"))),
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

    /// The member `name` of the object in `field`.
    pub(super) fn nested(&self, field: &str, name: &str) -> Result<Option<&Value>, ApiError> {
        Ok(self.object(field)?.and_then(|object| object.get(name)).filter(|value| !value.is_null()))
    }

    pub(super) fn nested_string(&self, field: &str, name: &str) -> Result<Option<&str>, ApiError> {
        let Some(value) = self.nested(field, name)? else { return Ok(None) };
        value.as_str().map(Some).ok_or_else(|| type_error(&format!("{field}.{name}"), "a string", value))
    }
}

impl Drop for Fields {
    fn drop(&mut self) {
        aside(self.values * size_of::<Value>() / 8, || self.map.clear());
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
pub(super) fn describe(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => format!("the boolean {value}"),
        Value::Number(_) => format!("the number {value}"),
        Value::String(text) if text.chars().nth(32).is_none() => format!("the string {value}"),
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
            Some(id) => Err(unknown_token(field, id, vocab)),
            None => Err(type_error(field, "an array of token ids", value)),
        })
        .collect()
}

fn unknown_token(field: &str, id: usize, vocab: usize) -> ApiError {
    ApiError::field(field, format!("`{field}`: token {id} is outside the vocabulary of {vocab}"))
}

impl From<Map<String, Value>> for Fields {
    fn from(map: Map<String, Value>) -> Self {
        Self::new(
            map,
            distkv_node::budget::RequestBudget::new(distkv_node::budget::MIN_BYTES).open(),
            RequestRecord::local(),
        )
    }
}
