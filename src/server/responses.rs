//! `/v1/responses`, OpenAI's Responses API. The request is translated to a chat request, and the parsed output to
//! output items.

mod request;
mod response;
mod store;
mod tools;

use std::sync::Arc;
use std::time::Instant;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Extension, Path, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::chat::{self, require_single_choice};
use super::error::ApiError;
use super::fields::{Fields, type_error};
use super::job::blocking;
use super::keys::Caller;
use super::state::ServerState;
use response::ResponsesFormatter;
use store::PendingEntry;
pub(super) use store::ResponseStore;

/// Fields that need stored objects or background execution, with the reason for rejecting each.
const UNSUPPORTED_FIELDS: [(&str, &str); 3] = [
    ("conversation", "conversations are not stored; use `previous_response_id`, or send all of it as `input`"),
    ("background", "responses do not run in the background; use `stream`"),
    ("prompt", "prompts are not stored; send `instructions` and `input`"),
];

pub(super) async fn responses(state: Arc<ServerState>, caller: Caller, body: Bytes) -> Result<Response, ApiError> {
    let arrived = Instant::now();
    let fields = Fields::from_body(body).await?;
    require_single_choice(&fields)?;
    for (field, reason) in UNSUPPORTED_FIELDS {
        if fields.get(field).is_some_and(|value| *value != Value::Bool(false)) {
            return Err(ApiError::unsupported(field, reason));
        }
    }
    let (store, max_history_bytes) = (state.responses.clone(), state.max_body_bytes);
    let (request, toolbox, echoed, entry) = blocking(move || {
        let previous = fields.string("previous_response_id")?;
        let history = previous.map(|id| store.history(id, caller, max_history_bytes)).transpose()?;
        let input = input(&fields, &store, caller, max_history_bytes)?;
        let (request, toolbox) = request::translate(&fields, &history.unwrap_or_default(), &input)?;
        let is_stored = fields.bool("store")?.unwrap_or(true) && store.is_enabled();
        let entry = is_stored.then(|| PendingEntry::new(store, caller, previous, &input));
        Ok((request, toolbox, response::echoed_fields(&fields, is_stored), entry))
    })
    .await?;
    chat::run(state, caller, request, arrived, |model, _, parser_config| {
        Box::new(ResponsesFormatter::new(model, parser_config, toolbox, echoed, entry))
    })
    .await
}

/// The request's own input items, with references to stored ones resolved.
fn input(fields: &Fields, store: &ResponseStore, caller: Caller, max_bytes: usize) -> Result<Vec<Value>, ApiError> {
    let items = match fields.get("input") {
        Some(Value::String(text)) => return Ok(vec![json!({"role": "user", "content": text})]),
        Some(Value::Array(items)) => items,
        None if fields.get("previous_response_id").is_some() => return Ok(Vec::new()),
        other => return Err(type_error("input", "a string or an array", other.unwrap_or(&Value::Null))),
    };
    let mut bytes = 0;
    let resolve = |(index, item): (usize, &Value)| {
        let is_reference = item["type"] == "item_reference" || item["type"].is_null() && item["role"].is_null();
        let Some(id) = item["id"].as_str().filter(|_| is_reference) else { return Ok(item.clone()) };
        let item = store.item(id, caller).ok_or_else(|| store::not_found("Item", id, &format!("input[{index}]")))?;
        bytes += item.len();
        if bytes > max_bytes { Err(ApiError::too_large(max_bytes)) } else { store::parse(&item) }
    };
    items.iter().enumerate().map(resolve).collect()
}

/// `GET /v1/responses/{id}`.
pub(super) async fn get(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let body = state.responses.response(&id, caller).ok_or_else(|| unknown_response(&id))?;
    Ok(([(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response())
}

/// `DELETE /v1/responses/{id}`.
pub(super) async fn delete(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    if !state.responses.delete(&id, caller) {
        return Err(unknown_response(&id));
    }
    Ok(Json(json!({"id": id, "object": "response.deleted", "deleted": true})))
}

fn unknown_response(id: &str) -> ApiError {
    ApiError::not_found(format!("Response with id '{id}' not found."))
}
