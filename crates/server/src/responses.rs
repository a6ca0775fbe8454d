//! `/v1/responses`, OpenAI's Responses API.

mod built_in;
mod echo;
mod input;
mod items;
mod locate;
mod request;
mod response;
mod store;
mod text_tokens;
mod tools;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use distkv_node::keys::Caller;
use echo::RequestEcho;
use futures_util::{StreamExt, stream};
use locate::{PendingEntry, ResponseStores, hint, too_long};
use request::ResponsesRequest;
use response::ResponsesFormatter;
use serde_json::{Value, json};
pub(super) use store::ResponseStore;
use store::StoredJson as Stored;
pub use store::{StoreCall, StoreReply};

use super::arrival::RequestArrival;
use super::body::count_values;
use super::chat;
use super::error::ApiError;
use super::fields::{Fields, type_error};
use super::state::ServerState;
use super::upload::BodyUpload;
use crate::offload::{aside, for_client};

pub(super) async fn responses(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let arrival = RequestArrival::now();
    let mut fields = Fields::from_body(body).await?;
    let model = crate::model::generating(&state, &fields).await?;
    let stores = ResponseStores { state: state.clone(), caller };
    let previous = fields.string("previous_response_id")?.map(str::to_owned);
    let (history, holder) = match &previous {
        Some(id) => stores.history(id, state.max_upload_bytes()).await?,
        None => Default::default(),
    };
    let referenced = referenced_items(&fields, &stores).await?;
    let stored_bytes = history.iter().chain(referenced.values()).map(|item| item.len()).sum();
    let max_bytes = if model.text.images().is_some() { state.max_upload_bytes() } else { state.max_body_bytes };
    if stored_bytes > max_bytes {
        return Err(too_long(max_bytes));
    }
    let count = || history.iter().chain(referenced.values()).map(|item| count_values(item.as_bytes())).sum();
    fields.include(stored_bytes, aside(stored_bytes, count)).await?;
    let nodes = if fields.bool("store")?.unwrap_or(true) { stores.choose(&model, holder) } else { Vec::new() };
    let origin = nodes.first().map_or(arrival.origin, |node| arrival.origin.with_hint(hint(*node)));
    let served = model.clone();
    let (request, toolbox, echo, entry) = for_client(move |_| {
        let history = history.iter().map(|item| parse_stored(item)).collect::<Result<Vec<_>, _>>()?;
        let input = input(&fields, &referenced)?;
        let (request, toolbox) = ResponsesRequest::read(&fields)?.into_chat(&history, &input, caller, &served)?;
        let is_stored = !nodes.is_empty();
        let entry =
            is_stored.then(|| PendingEntry { stores, nodes, previous, input: input.iter().map(Stored::of).collect() });
        let echo = RequestEcho::new(&fields, &request.options.sampling, is_stored);
        Ok((request, toolbox, echo, entry))
    })
    .await?;
    chat::run(state, caller, model, request, arrival, |model, options, parser_config| {
        Box::new(ResponsesFormatter::new(origin, model, options, parser_config, toolbox, echo, entry))
    })
    .await
}

/// The stored items that `input` refers to, by their index in it.
type Referenced = BTreeMap<usize, Stored>;

async fn referenced_items(fields: &Fields, stores: &ResponseStores) -> Result<Referenced, ApiError> {
    /// The most items that are looked up at once.
    const CONCURRENCY: usize = 8;
    let is_reference =
        |item: &Value| item["type"] == "item_reference" || item["type"].is_null() && item["role"].is_null();
    let items = fields.get("input").and_then(Value::as_array).into_iter().flatten().enumerate();
    let ids = items.filter(|(_, item)| is_reference(item)).filter_map(|(index, it)| Some((index, it["id"].as_str()?)));
    let ids = Vec::from_iter(ids);
    let mut seen = BTreeSet::new();
    let mut found = BTreeMap::new();
    let mut bytes = 0;
    let distinct = ids.iter().filter(|(_, id)| seen.insert(*id));
    let lookups = Vec::from_iter(distinct.map(|(index, id)| async move { (*id, stores.item(id, *index).await) }));
    let mut items = stream::iter(lookups).buffered(CONCURRENCY);
    let max_bytes = stores.state.max_upload_bytes();
    while let Some((id, item)) = items.next().await {
        bytes += found.entry(id).or_insert(item?).len();
        if bytes > max_bytes {
            return Err(too_long(max_bytes));
        }
    }
    Ok(ids.iter().map(|(index, id)| (*index, found[id].clone())).collect())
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
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, ApiError> {
    if query.get("stream").is_some_and(|stream| stream == "true") {
        return Err(ApiError::unsupported("stream", "the events of a response are not stored"));
    }
    let Some((_, StoreReply::Found(body))) =
        (ResponseStores { state, caller }).find(&id, StoreCall::Get(id.clone())).await?
    else {
        return Err(unknown_response(&id));
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response())
}

/// `DELETE /v1/responses/{id}`.
pub(super) async fn delete(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    ResponseStores { state, caller }
        .find(&id, StoreCall::Delete(id.clone()))
        .await?
        .ok_or_else(|| unknown_response(&id))?;
    Ok(Json(json!({"id": id, "object": "response.deleted", "deleted": true})))
}

fn unknown_response(id: &str) -> ApiError {
    ApiError::not_found(format!("Response with id '{id}' not found."))
}
