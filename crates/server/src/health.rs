//! Endpoints that do not run the model: health, metrics, cluster state, model list and tokenization.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use distkv_cluster::dispatch::message::OfferRefusal;
use distkv_engine::engine::EngineStats;
use distkv_engine::watchdog;
use distkv_node::accounts::RequestRecord;
use distkv_node::catalog;
use distkv_node::dispatch::RequestStats;
use distkv_node::instance::{LoadedModel, Monitor};
use distkv_node::keys::Caller;
use distkv_node::model::{Model, unknown_model};
use prometheus_client::encoding;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::account::LocalClient;
use super::body::TokenField;
use super::conversation::Conversation;
use super::error::ApiError;
use super::fields::Fields;
use super::reply::{self, LazyArray};
use super::state::ServerState;
use super::upload::BodyUpload;
use super::{access, cache, prometheus, unsupported};
use crate::error::tokenize_error;
use crate::offload::{ClientWatch, aside, for_client};

type Shared = State<Arc<ServerState>>;
type Recorded = Extension<Arc<RequestRecord>>;

/// Liveness probe: fails only if a restart would help. A draining node ends by itself, and must not be cut short.
///
/// It also fails until the node first takes requests, because scripts for vLLM wait for it and then send theirs.
pub(super) async fn health(State(state): Shared) -> Result<Json<Value>, ApiError> {
    if state.is_starting.load(Ordering::Acquire) && !state.is_draining() {
        state.check_ready()?;
    }
    check_key_file(&state)?;
    let all = state.all_stats();
    let stuck =
        watchdog::stalled().or_else(|| all.iter().find_map(|it| it.stuck())).or_else(|| state.residence.stuck());
    match (all.iter().find_map(|stats| stats.lost.as_ref()), stuck.filter(|_| !state.is_draining())) {
        (Some(reason), _) => Err(ApiError::device_lost(reason)),
        (None, Some(reason)) => Err(ApiError::stuck(&reason)),
        (None, None) => Ok(Json(json!({"status": "ok"}))),
    }
}

/// Readiness probe: succeeds while the node accepts requests, and can have some of them answered.
pub(super) async fn ready(State(state): Shared) -> Result<Json<Value>, ApiError> {
    if let Some(reason) = state.all_stats().into_iter().find_map(|stats| stats.lost) {
        return Err(ApiError::device_lost(&reason));
    }
    state.check_ready()?;
    state.accounts.check_open()?;
    check_key_file(&state)?;
    if state.residence.refuses_requests() {
        return Err(OfferRefusal::Asleep.into());
    }
    if state.residence.is_starting() {
        return Err(ApiError { code: "loading", ..ApiError::not_ready("the first model is loading") });
    }
    if let Some(cause) = state.only_models_refusal() {
        return Err(ApiError::not_ready(&cause));
    }
    let table = state.catalog.table();
    let can_forward = || table.sites().any(|it| it.group.nodes.iter().any(|at| catalog::is_loaded(&state, &it, *at)));
    if let Some(failure) = state.residence.failure().filter(|_| state.member.places_locally || !can_forward()) {
        return Err(ApiError::not_ready(&format!("no model can be served: {}", ApiError::from(failure).message)));
    }
    Ok(Json(json!({"status": "ready"})))
}

fn check_key_file(state: &ServerState) -> Result<(), ApiError> {
    if let Some(cause) = state.api_keys.file.as_ref().and_then(|file| file.problems().failure) {
        let message = format!("the API key file cannot be used, so its keys are revoked: {cause}");
        return Err(ApiError { code: "key_file", ..ApiError::not_ready(&message) });
    }
    Ok(())
}

pub(super) async fn version() -> Json<Value> {
    Json(json!({"version": env!("CARGO_PKG_VERSION")}))
}

/// Serves OpenMetrics if the `Accept` header names it, else the Prometheus text format.
pub(super) async fn metrics(
    State(state): Shared,
    client: Option<Extension<LocalClient>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let holder = access::holder(&state, &headers, client.map(|it| it.0));
    let hides_models = state.api_keys.file.as_ref().is_some_and(|file| file.restricts_models());
    // A scrape waits for the key file only if a key in it would change the result.
    let has_operators_key = access::presented(&headers).into_iter().any(|key| state.api_keys.is_operators(key));
    let holder = match state.api_keys.file.is_none() || has_operators_key || hides_models {
        true => holder.await.ok(),
        false => None,
    };
    let is_operator = holder.as_ref().is_some_and(|holder| holder.caller.is_operator);
    let mut text = encode_metrics(&state, is_operator).map_err(|_| ApiError::internal("cannot encode the metrics"))?;
    if hides_models && holder.is_none_or(|holder| holder.models().is_some()) {
        text = text.split_inclusive('\n').filter(|line| !line.contains("model_name=\"")).collect();
    }
    let accepts =
        |value: &HeaderValue| value.to_str().is_ok_and(|value| value.contains("application/openmetrics-text"));
    if headers.get_all(header::ACCEPT).iter().any(accepts) {
        let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
        return Ok(([(header::CONTENT_TYPE, kind)], text).into_response());
    }
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, kind)], prometheus::from_openmetrics(&text)).into_response())
}

/// On a node that can hold several models at once, the series of each instance have its model's name.
fn encode_metrics(state: &ServerState, is_operator: bool) -> Result<String, std::fmt::Error> {
    let residents = if state.residence.can_hold_several() { state.host.residents() } else { Vec::new() };
    let of_resident = |it: &Arc<LoadedModel>| Ok((Some(state.residence.name(it.model)), it.monitor.metrics.encode()?));
    let mut parts = residents.iter().map(of_resident).collect::<Result<Vec<_>, std::fmt::Error>>()?;
    if parts.is_empty() {
        parts.push((None, state.monitor().metrics.encode()?));
    }
    let mut of_node = String::new();
    let private = is_operator.then(|| state.accounts.private_metrics());
    state.metrics.get().into_iter().chain(&private).try_for_each(|it| encoding::text::encode(&mut of_node, it))?;
    parts.push((None, of_node));
    Ok(prometheus::join(&parts))
}

/// The `resident` models of `/cluster`.
fn resident_json(state: &ServerState, instance: &LoadedModel) -> Value {
    let EngineStats { blocks, running, waiting, .. } = (instance.monitor.stats)();
    let bytes = |blocks| instance.bytes_of(blocks);
    json!({
        "name": state.residence.name(instance.model),
        "instance": instance.id.to_string(),
        "weight_bytes": state.residence.weight_bytes(instance.model),
        "kv_bytes": bytes(blocks.total),
        "kv_used_bytes": bytes(blocks.total.saturating_sub(blocks.free + blocks.cached + blocks.lent)),
        "kv_lent_bytes": bytes(blocks.lent),
        "kv_borrowed_bytes": bytes(blocks.borrowed),
        "running": running,
        "waiting": waiting,
        "latency": instance.monitor.metrics.latencies(),
    })
}

/// This node's view of the cluster, plus its own latency percentiles.
pub(super) async fn cluster(State(state): Shared, Extension(record): Recorded) -> Result<Json<Value>, ApiError> {
    if record.holder().models().is_some() {
        return Err(ApiError::forbidden("this route shows all models, and this API key is restricted to some"));
    }
    let caller = record.holder().caller;
    let Monitor { cluster, metrics, .. } = state.monitor();
    let mut cluster = cluster();
    if let Value::Object(map) = &mut cluster {
        map.insert("requests".into(), RequestStats::json(&state));
        map.insert("in_flight".into(), state.accounts.in_flight(caller).into());
        map.insert("problems".into(), state.problems().into());
        map.insert("latency".into(), metrics.latencies());
        let residents = state.host.residents();
        map.extend(residents.iter().find_map(|it| Some(("updates".into(), it.updates.as_ref()?.status()))));
        if state.residence.can_hold_several() {
            map.insert("resident".into(), residents.iter().map(|it| resident_json(&state, it)).collect());
        }
        let is_further = |it: &&Arc<LoadedModel>| !Arc::ptr_eq(&it.monitor.metrics, &metrics);
        for further in residents.iter().filter(is_further).map(|it| (it.monitor.cluster)()) {
            ["waits", "loans", "paths"].into_iter().for_each(|list| append(map, list, &further));
        }
        drop(residents);
        if let Some(Value::Array(waits)) = map.get_mut("waits") {
            waits.extend(state.residence.waits());
        }
        catalog::describe(&state, &mut cluster).await;
    }
    Ok(Json(cluster))
}

/// Adds the entries of a `list` that only the view of a `further` instance has.
fn append(cluster: &mut Map<String, Value>, list: &str, further: &Value) {
    let Some(Value::Array(entries)) = cluster.get_mut(list) else { return };
    let new = further[list].as_array().into_iter().flatten().filter(|entry| !entries.contains(entry));
    entries.extend(Vec::from_iter(new.cloned()));
}

pub(super) async fn models(State(state): Shared, Extension(record): Recorded) -> Json<Value> {
    Json(json!({"object": "list", "data": catalog::entries(&state, record.holder()).await}))
}

pub(super) async fn model(
    State(state): Shared,
    Extension(record): Recorded,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let found = catalog::entries(&state, record.holder()).await.into_iter().find(|entry| entry["id"] == id.as_str());
    found.map(Json).ok_or_else(|| unknown_model(&state.catalog.table(), &id, record.holder()).into())
}

/// `/tokenize`: maps `{prompt}` or `{messages}` to `{tokens, count, max_model_len}`.
pub(super) async fn tokenize(
    State(state): Shared,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &crate::model::of(&state, &fields).await?;
    model.check_key(&state, caller).await?;
    let salt = cache::salts(&fields, caller)?.of(model.separation);
    let served = model.clone();
    let max_model_len = model.max_len;
    unsupported::reject(&fields, unsupported::TOKENIZE)?;
    let special = fields.bool("add_special_tokens")?.or(fields.bool("add_special")?).unwrap_or(true);
    let with_strings = fields.bool("return_token_strs")?.unwrap_or(false);
    let reservation = fields.reservation();
    let mut tokens = if fields.has("messages") {
        let mut conversation = fields.aside(|| Conversation::read(&fields, &*model.text, model.policy))?;
        drop(fields);
        conversation.load_images(&state, caller, model, salt).await?;
        for_client(move |checkpoint| conversation.prompt(&*served.text, served.counting(salt, checkpoint)))
            .await?
            .tokens
    } else {
        for_client(move |checkpoint| {
            let missing = || ApiError::field("prompt", "`prompt` or `messages` is required");
            let prompt = fields.string("prompt")?.ok_or_else(missing)?;
            let tokens = served.text.encode_for(served.counting(salt, checkpoint), prompt, special);
            tokens.map_err(|error| tokenize_error("prompt", &error))
        })
        .await?
    };
    let text = model.text.clone();
    aside(size_of_val(&*tokens), || tokens.shrink_to_fit());
    reservation.shrink(size_of::<u32>() * tokens.capacity());
    reply::respond(tokens.len() * if with_strings { 16 } else { 6 }, reservation, move |sink| {
        let token_strs = with_strings.then_some(LazyArray(|| tokens.iter().map(|id| text.token_text(*id))));
        sink.object(&Tokenized { count: tokens.len(), max_model_len, tokens: &tokens, token_strs }, None)
    })
}

#[derive(Serialize)]
struct Tokenized<'a, S> {
    count: usize,
    max_model_len: usize,
    tokens: &'a [u32],
    token_strs: Option<S>,
}

/// Tokenizer metadata for clients that tokenize locally. `?vocab=true` adds the string of each token.
pub(super) async fn tokenizer_info(
    State(state): Shared,
    Extension(caller): Extension<Caller>,
    Extension(record): Recorded,
    Query(query): Query<HashMap<String, String>>,
) -> Result<Response, ApiError> {
    const BYTES_PER_TOKEN: usize = 96;
    let model = Model::named(&state, query.get("model").map(String::as_str), &record).await?;
    model.check_key(&state, caller).await?;
    let [bos, eos] = model.text.bos_eos();
    let mut info = json!({
        "tokenizer_class": "PreTrainedTokenizerFast", "vocab_size": model.input_vocab, "model_max_length": model.max_len,
        "embedding_size": model.hidden, "bos_token": bos, "eos_token": eos, "chat_template": model.text.template(),
        "pad_token": model.text.special_token("pad_token"), "unk_token": model.text.special_token("unk_token"),
    });
    let Some(tokenizer) = model.text.tokenizer().filter(|_| query.get("vocab").is_some_and(|it| it == "true")) else {
        return Ok(Json(info).into_response());
    };
    let tokenizer = tokenizer.clone();
    let reservation = state.budget.open();
    reservation.grow(BYTES_PER_TOKEN * tokenizer.vocab_size()).await?;
    reply::respond(16 * tokenizer.vocab_size(), reservation, move |sink| {
        info["special_ids"] = (0..tokenizer.vocab_size() as u32).filter(|id| tokenizer.is_special(*id)).collect();
        info["vocab"] = tokenizer.token_strings().into();
        sink.object(&info, None)
    })
}

/// `/detokenize`: maps `{tokens}` to `{prompt}`, and with `separately` also to the text and the bytes of each token.
pub(super) async fn detokenize(
    State(state): Shared,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let fields = Fields::with_tokens(body, TokenField::Tokens).await?;
    let model = &crate::model::of(&state, &fields).await?;
    model.check_key(&state, caller).await?;
    let text = model.text.clone();
    let model = model.clone();
    let reservation = fields.reservation();
    let skips = fields.bool("skip_special_tokens")?.unwrap_or(false);
    let separately = fields.bool("separately")?.unwrap_or(false);
    let decode = move |_: &ClientWatch| {
        let tokens = fields.token_ids("tokens", model.input_vocab)?;
        // A few bytes of a body can name a token of hundreds.
        let bytes: usize = tokens.iter().map(|id| model.text.token_bytes(*id).len()).sum();
        if bytes > state.max_body_bytes {
            let message = format!("`tokens` has {bytes} bytes of text, and the limit is {}", state.max_body_bytes);
            return Err(ApiError::field("tokens", message));
        }
        let invalid = |error| ApiError::field("tokens", format!("cannot detokenize `tokens`: {error:#}"));
        Ok((model.text.decode(&tokens, skips).map_err(invalid)?, separately.then_some(tokens)))
    };
    let (prompt, tokens) = for_client(decode).await?;
    let bytes = prompt.len() + tokens.as_ref().map_or(0, |tokens| 5 * prompt.len() + 6 * tokens.len());
    reply::respond(bytes, reservation, move |sink| {
        let texts = tokens.as_ref().map(|tokens| LazyArray(|| tokens.iter().map(|id| text.decode(&[*id], skips).ok())));
        let bytes = tokens.as_ref().map(|tokens| LazyArray(|| tokens.iter().map(|id| text.token_bytes(*id))));
        sink.object(&Detokenized { prompt: &prompt, texts, bytes }, None)
    })
}

#[derive(Serialize)]
struct Detokenized<'a, T, B> {
    prompt: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    texts: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<B>,
}
