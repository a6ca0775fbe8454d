//! `/v1/responses`, OpenAI's Responses API. The request is translated to a chat request, and the parsed output to
//! output items.

mod request;
mod response;
mod store;
mod tools;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Path, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::arrival::{Arrival, Relayed};
use super::chat::{self, require_single_choice};
use super::error::ApiError;
use super::fields::{Fields, type_error};
use super::job::blocking;
use super::keys::Caller;
use super::state::ServerState;
use super::upload::Upload;
use response::ResponsesFormatter;
use store::PendingEntry;
pub(super) use store::{ResponseStore, is_not_stored};

/// Fields that need stored objects or background execution, with the reason for rejecting each.
const UNSUPPORTED_FIELDS: [(&str, &str); 3] = [
    ("conversation", "conversations are not stored; use `previous_response_id`, or send all of it as `input`"),
    ("background", "responses do not run in the background; use `stream`"),
    ("prompt", "prompts are not stored; send `instructions` and `input`"),
];

pub(super) async fn responses(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    relayed: Relayed,
    body: Upload,
) -> Result<Response, ApiError> {
    let arrival = Arrival::now(relayed);
    let origin = arrival.origin;
    let mut fields = Fields::from_body(body).await?;
    require_single_choice(&fields)?;
    for (field, reason) in UNSUPPORTED_FIELDS {
        if fields.get(field).is_some_and(|value| *value != Value::Bool(false)) {
            return Err(ApiError::unsupported(field, reason));
        }
    }
    let store = state.responses.clone();
    let previous = fields.string("previous_response_id")?.map(str::to_owned);
    let history = previous.as_ref().map(|id| store.history(id, caller)).transpose()?.unwrap_or_default();
    let referenced = referenced_items(&fields, &store, caller)?;
    let stored_bytes = history.iter().chain(referenced.values()).map(|item| item.len()).sum();
    if stored_bytes > state.max_body_bytes {
        let message = format!("prompt is too long: its stored items have more than {} bytes", state.max_body_bytes);
        return Err(ApiError::too_long(message, "input"));
    }
    fields.include(stored_bytes).await?;
    let images = state.attachments();
    let (request, toolbox, echoed, entry) = blocking(move || {
        let history = history.iter().map(|item| parse_stored(item)).collect::<Result<Vec<_>, _>>()?;
        let input = input(&fields, &referenced)?;
        let (request, toolbox) = request::translate(&fields, &history, &input, images)?;
        let is_stored = fields.bool("store")?.unwrap_or(true) && store.is_enabled();
        let entry = is_stored.then(|| PendingEntry::new(store, caller, previous, &input));
        Ok((request, toolbox, response::echoed_fields(&fields, is_stored), entry))
    })
    .await?;
    chat::run(state, caller, request, arrival, |model, _, parser_config| {
        Box::new(ResponsesFormatter::new(origin, model, parser_config, toolbox, echoed, entry))
    })
    .await
}

/// The stored items that `input` refers to, by their index in it.
type Referenced = BTreeMap<usize, Arc<str>>;

fn referenced_items(fields: &Fields, store: &ResponseStore, caller: Caller) -> Result<Referenced, ApiError> {
    let is_reference =
        |item: &Value| item["type"] == "item_reference" || item["type"].is_null() && item["role"].is_null();
    let items = fields.get("input").and_then(Value::as_array).into_iter().flatten().enumerate();
    let ids =
        items.filter(|(_, item)| is_reference(item)).filter_map(|(index, item)| Some((index, item["id"].as_str()?)));
    store.items(ids, caller)
}

/// The request's own input items, with references resolved.
fn input(fields: &Fields, referenced: &Referenced) -> Result<Vec<Value>, ApiError> {
    let resolve = |(index, item): (usize, &Value)| {
        referenced.get(&index).map_or_else(|| Ok(item.clone()), |item| parse_stored(item))
    };
    match fields.get("input") {
        Some(Value::String(text)) => Ok(vec![json!({"role": "user", "content": text})]),
        Some(Value::Array(items)) => items.iter().enumerate().map(resolve).collect(),
        None if fields.get("previous_response_id").is_some() => Ok(Vec::new()),
        other => Err(type_error("input", "a string or an array", other.unwrap_or(&Value::Null))),
    }
}

fn parse_stored(item: &str) -> Result<Value, ApiError> {
    serde_json::from_str(item).map_err(|error| ApiError::internal(format!("cannot read a stored item: {error}")))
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
