//! Endpoints that do not run the model: health, metrics, cluster state, model list and tokenization.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use distkv_cluster::updates::state::Value as Entry;
use distkv_engine::watchdog;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::cache;
use super::conversation::Conversation;
use super::error::ApiError;
use super::fields::{Fields, token_ids};
use super::job::blocking;
use super::keys::Caller;
use super::prometheus;
use super::relay::Listing;
use super::state::{ServerState, TextModel, no_model};
use super::text::tokenize_error;
use super::upload::Upload;
use axum::Extension;

type Shared = State<Arc<ServerState>>;

/// Liveness probe: fails only if a restart would help. A draining node ends by itself, and must not be cut short.
pub(super) async fn health(State(state): Shared) -> Result<Json<Value>, ApiError> {
    let stats = state.stats();
    match (&stats.lost, watchdog::stalled().or_else(|| stats.stuck()).filter(|_| !state.is_draining())) {
        (Some(reason), _) => Err(ApiError::device_lost(reason)),
        (None, Some(reason)) => Err(ApiError::stuck(&reason)),
        (None, None) => Ok(Json(json!({"status": "ok"}))),
    }
}

/// Readiness probe: succeeds while the node accepts requests.
pub(super) async fn ready(State(state): Shared) -> Result<Json<Value>, ApiError> {
    if let Some(reason) = state.stats().lost {
        return Err(ApiError::device_lost(&reason));
    }
    state.check_ready()?;
    if let Some(residence) = &state.residence {
        residence.check_awake()?;
        state.check_started()?;
    }
    Ok(Json(json!({"status": "ready"})))
}

pub(super) async fn version() -> Json<Value> {
    Json(json!({"version": env!("CARGO_PKG_VERSION")}))
}

/// Serves OpenMetrics if the `Accept` header names it, else the Prometheus text format.
pub(super) async fn metrics(State(state): Shared, headers: HeaderMap) -> Result<Response, ApiError> {
    let text = state.current().metrics.encode().map_err(|_| ApiError::internal("cannot encode the metrics"))?;
    let accepts =
        |value: &HeaderValue| value.to_str().is_ok_and(|value| value.contains("application/openmetrics-text"));
    if headers.get_all(header::ACCEPT).iter().any(accepts) {
        let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
        return Ok(([(header::CONTENT_TYPE, kind)], text).into_response());
    }
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, kind)], prometheus::from_openmetrics(&text)).into_response())
}

/// This node's view of the cluster, plus its own latency percentiles.
pub(super) async fn cluster(State(state): Shared) -> Json<Value> {
    let current = state.current();
    let mut cluster = (current.cluster)();
    if let Value::Object(map) = &mut cluster {
        map.insert("latency".into(), current.metrics.latencies());
        map.extend(current.updates.as_ref().map(|api| ("updates".into(), api.status())));
        drop(current);
        if let (Some(residence), Some(Value::Array(waits))) = (&state.residence, map.get_mut("waits")) {
            waits.extend(residence.waits());
        }
        if let Some(relay) = &state.relay {
            relay.describe(own_listing(&state), &mut cluster).await;
        }
    }
    Json(cluster)
}

pub(super) fn model_entry(name: &str, created: u64, root: &str, max_len: usize) -> Value {
    json!({
        "id": name,
        "object": "model",
        "created": created,
        "owned_by": "distkv",
        "root": root,
        "max_model_len": max_len,
        "loaded": true,
    })
}

pub(super) fn adapter_entry(mut entry: Value, model: &str) -> Value {
    entry["parent"] = model.into();
    entry
}

/// A model can also be named by its path.
pub(super) fn is_named(entry: &Value, name: &str) -> bool {
    entry["id"] == name || entry["root"] == name && entry["parent"].is_null()
}

/// One entry for the model's name, and one for each alias and each adapter.
pub(super) fn own_entries(state: &ServerState) -> Vec<Value> {
    let Some(model) = &state.model else { return Vec::new() };
    let names = std::iter::once(&model.name).chain(&model.aliases);
    let names = names.map(|name| model_entry(name, state.started, &model.root, model.max_len));
    let desired = state.updates.as_ref().map(|api| api.updates.snapshot().state.clone()).unwrap_or_default();
    let adapters = desired.adapters().filter_map(|(name, adapter)| {
        let Entry::Adapter { path, loaded_at, .. } = &adapter.value else { return None };
        Some(adapter_entry(model_entry(name, *loaded_at, path, model.max_len), &model.name))
    });
    names.chain(adapters).collect()
}

pub(super) fn own_listing(state: &ServerState) -> Listing {
    match &state.residence {
        Some(residence) => residence.listing(),
        None => state.model.iter().map(|_| own_entries(state)).collect(),
    }
}

/// This node's own entries come first.
async fn model_entries(state: &ServerState) -> Vec<Value> {
    match &state.relay {
        Some(relay) => relay.entries(own_listing(state)).await,
        None => own_entries(state),
    }
}

pub(super) async fn models(State(state): Shared) -> Json<Value> {
    Json(json!({"object": "list", "data": model_entries(&state).await}))
}

pub(super) async fn model(State(state): Shared, Path(id): Path<String>) -> Result<Json<Value>, ApiError> {
    let entries = model_entries(&state).await;
    let first = entries.first().and_then(|entry| entry["id"].as_str()).ok_or_else(no_model)?;
    let found = entries.iter().find(|entry| entry["id"] == id.as_str());
    found.cloned().map(Json).ok_or_else(|| ApiError::unknown_model(&id, first))
}

/// `/tokenize`: maps `{prompt}` or `{messages}` to `{tokens, count, max_model_len}`.
pub(super) async fn tokenize(
    State(state): Shared,
    Extension(caller): Extension<Caller>,
    body: Upload,
) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &*state.model(fields.string("model")?).await?;
    let (text, purpose, max_model_len) = (model.text.clone(), model.counting(), model.max_len);
    let special = fields.bool("add_special_tokens")?.unwrap_or(true);
    let with_strings = fields.bool("return_token_strs")?.unwrap_or(false);
    let mut conversation =
        fields.get("messages").map(|_| Conversation::read(&fields, &*text, state.policy)).transpose()?;
    if let Some(conversation) = &mut conversation {
        conversation.load_images(&*text, cache::salt(&fields, caller)?).await?;
    }
    blocking(move || {
        let tokens = match (conversation, fields.string("prompt")) {
            (Some(conversation), _) => conversation.prompt(&*text, purpose)?.tokens,
            (None, prompt) => {
                let prompt = prompt?.ok_or_else(|| ApiError::field("prompt", "`prompt` or `messages` is required"))?;
                text.encode_for(purpose, prompt, special).map_err(|error| tokenize_error("prompt", &error))?
            }
        };
        let token_strs = with_strings.then_some(TokenStrings(&*text, &tokens));
        Ok(Json(Tokenized { count: tokens.len(), max_model_len, tokens: &tokens, token_strs }).into_response())
    })
    .await
}

/// Serialized directly, because a `Value` would take many times the memory of the response.
#[derive(Serialize)]
struct Tokenized<'a> {
    count: usize,
    max_model_len: usize,
    tokens: &'a [u32],
    #[serde(skip_serializing_if = "Option::is_none")]
    token_strs: Option<TokenStrings<'a>>,
}

struct TokenStrings<'a>(&'a dyn TextModel, &'a [u32]);

impl Serialize for TokenStrings<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.1.iter().map(|&id| self.0.token_text(id)))
    }
}

/// Tokenizer metadata for clients that tokenize locally.
pub(super) async fn tokenizer_info(State(state): Shared) -> Result<Json<Value>, ApiError> {
    let model = &*state.model(None).await?;
    let [bos, eos] = model.text.bos_eos();
    Ok(Json(json!({
        "tokenizer_class": "PreTrainedTokenizerFast", "vocab_size": model.vocab, "model_max_length": model.max_len,
        "bos_token": bos, "eos_token": eos, "chat_template": model.text.template(),
    })))
}

/// `/detokenize`: maps `{tokens}` to `{prompt}`.
pub(super) async fn detokenize(State(state): Shared, body: Upload) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &*state.model(fields.string("model")?).await?;
    let tokens = fields.array("tokens")?.ok_or_else(|| ApiError::field("tokens", "`tokens` is required"))?;
    let tokens = token_ids("tokens", tokens, model.vocab)?;
    let prompt = model
        .text
        .decode(&tokens, false)
        .map_err(|error| ApiError::field("tokens", format!("cannot detokenize `tokens`: {error:#}")))?;
    Ok(Json(json!({"prompt": prompt})).into_response())
}
