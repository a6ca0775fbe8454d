//! The HTTP server: the OpenAI and Anthropic APIs on top of an
//! [`EngineHandle`](distkv_engine::engine::EngineHandle), plus the health, metrics and cluster endpoints.
//!
//! Life of a request: the body is parsed by hand so that every error names its field (`fields`, `request`), the prompt
//! is tokenized (`completions`, `chat`), one engine request per choice is submitted (`job`), output tokens are
//! detokenized and checked for stop strings (`generation`, `stop`), and the endpoint's `ResponseFormatter` writes the
//! JSON. A client disconnect drops the engine streams, which cancels the requests.

mod accept;
mod access_log;
mod arrival;
mod blocks;
mod budget;
mod cache;
mod chat;
mod completions;
mod constraint;
mod conversation;
mod cors;
mod embeddings;
mod error;
mod fields;
mod generate;
mod generation;
mod health;
pub mod ingress;
mod job;
mod keys;
mod length;
mod lifecycle;
mod loading;
mod messages;
mod metrics;
mod page;
mod parsed;
mod parser;
mod peer;
mod policy;
mod prometheus;
mod relay;
mod request;
mod residence;
mod responses;
mod routed_experts;
mod state;
mod stop;
mod text;
mod tls;
mod token_details;
mod token_names;
mod tools;
mod updates;
mod upload;
mod vllm_metrics;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{any, get, post};
use tower_http::decompression::RequestDecompressionLayer;

use keys::{ApiKeys, Presented};

pub use accept::Listener;
pub use conversation::images::{FetchError, FetchImage, ImageInput};
pub use error::ApiError;
pub use lifecycle::{Server, serve};
pub use loading::LoadProgress;
pub use metrics::{Latency, Metrics};
pub use parser::{Parsers, ReasoningParser, ToolParser};
pub use policy::{DEFAULT_MAX_LOGPROBS, MIN_CHOICES, Policy};
pub use relay::Relay;
pub use residence::{KnownModel, Order, Residence, ResidenceConfig};
pub use state::{Cluster, Model, ServerState, Stats, TextModel, TextStream};
pub use text::ModelText;
pub use tls::acceptor as tls_acceptor;
pub use updates::{LocateAdapter, LocateError, UpdateApi};

/// The routes that need the API key.
fn guarded_routes(state: &ServerState) -> Router<Arc<ServerState>> {
    let guarded = Router::new()
        .route("/cluster", get(health::cluster))
        .route("/cache/clear", post(cache::clear))
        // vLLM's name for it.
        .route("/reset_prefix_cache", post(cache::reset))
        .route("/reset_encoder_cache", post(cache::reset_encoder))
        .route("/reset_mm_cache", post(cache::reset_encoder))
        .route("/v1/models", get(health::models))
        .route("/v1/models/{*id}", get(health::model));
    if let Some(residence) = &state.residence {
        guarded.merge(residence::routes(residence))
    } else if state.model.is_some() {
        guarded
            .route("/v1/completions", post(completions::completions))
            .route("/v1/chat/completions", post(chat::chat_completions))
            .route("/v1/responses", post(responses::responses))
            .route("/v1/responses/{id}", get(responses::get).delete(responses::delete))
            .route("/v1/messages", post(messages::messages))
            .route("/v1/messages/count_tokens", post(messages::count_tokens))
            .route("/v1/embeddings", post(embeddings::embeddings))
            .route("/inference/v1/generate", post(generate::generate))
            .merge(state.updates.as_ref().map(updates::routes).unwrap_or_default())
            .route("/tokenizer_info", get(health::tokenizer_info))
            .route("/tokenize", post(health::tokenize))
            .route("/detokenize", post(health::detokenize))
    } else {
        relay::MODEL_ROUTES
            .into_iter()
            .fold(guarded, |routes, path| routes.route(path, any(async || state::no_model())))
    }
}

fn router(state: Arc<ServerState>) -> Router {
    guarded_routes(&state)
        .layer(middleware::from_fn_with_state(state.clone(), relay::dispatch))
        .layer(middleware::from_fn_with_state(state.clone(), unless_cut_off))
        .layer(middleware::from_fn_with_state(state.clone(), authorize))
        // No API key: probes and scrapers send none, and these routes expose nothing private.
        .route("/", get(page::page))
        .route("/health", get(health::health))
        .route("/ready", get(health::ready))
        .route("/version", get(health::version))
        .route("/metrics", get(health::metrics))
        .merge(peer_routes(&state))
        .fallback(unknown_path)
        .method_not_allowed_fallback(wrong_method)
        .layer(RequestDecompressionLayer::new())
        .layer(middleware::from_fn(messages::envelope))
        .layer(cors::layer(state.origins.clone()))
        .layer(middleware::from_fn(access_log::log))
        .with_state(state)
}

/// The API for callers inside this process, which need no API key.
pub fn local_router(state: Arc<ServerState>) -> Router {
    let as_operator = async |mut request: Request| {
        if let Some(caller) = ApiKeys::default().caller(Presented(None)) {
            request.extensions_mut().insert(caller);
        }
        request
    };
    guarded_routes(&state)
        .layer(middleware::map_request(as_operator))
        .layer(middleware::from_fn(messages::envelope))
        .layer(middleware::from_fn(access_log::log))
        .with_state(state)
}

/// Node-to-node routes.
fn peer_routes(state: &Arc<ServerState>) -> Router<Arc<ServerState>> {
    if state.runner.is_none() && !state.relay.as_ref().is_some_and(|relay| relay.is_swapping_upstream()) {
        return Router::new();
    }
    // A relayed request is authorized like a client's, and is never relayed again.
    let api: Router = guarded_routes(state)
        .layer(middleware::from_fn_with_state(state.clone(), unless_cut_off))
        .layer(middleware::from_fn_with_state(state.clone(), authorize))
        .layer(middleware::from_fn(messages::envelope))
        .with_state(state.clone());
    let relayed = move |State(state), request| relay::answer(state, api.clone(), request);
    let forwarded = if state.residence.is_some() { post(residence::forwarded) } else { post(peer::run) };
    Router::new().route(ingress::PATH, forwarded).route(relay::PATH, post(relayed))
}

/// Only the peer routes, which encrypt their own payloads. Other requests get a 400 with the message `refusal`.
fn peer_router(state: Arc<ServerState>, refusal: &'static str) -> Router {
    peer_routes(&state)
        .fallback(async move || ApiError::invalid(refusal))
        .layer(middleware::from_fn(access_log::log))
        .with_state(state)
}

type HandlerResult = Result<Response, ApiError>;

async fn authorize(State(state): State<Arc<ServerState>>, mut request: Request, next: Next) -> HandlerResult {
    // A relayed request has its key in an extension.
    let key = request.extensions().get().copied().unwrap_or_else(|| Presented::of(request.headers()));
    let caller = match state.api_keys.has_file() {
        // A file system that hangs must not take the threads that serve `/health` and signals.
        true => job::blocking(move || Ok(state.api_keys.caller(key))).await?,
        false => state.api_keys.caller(key),
    };
    request.extensions_mut().insert(caller.ok_or_else(ApiError::unauthorized)?);
    Ok(next.run(request).await)
}

/// Covers a request until its response begins. A stream reports the cut-off itself, as an event.
async fn unless_cut_off(State(state): State<Arc<ServerState>>, request: Request, next: Next) -> HandlerResult {
    state.unless_cut_off(next.run(request)).await
}

async fn unknown_path(State(state): State<Arc<ServerState>>, uri: Uri) -> ApiError {
    if state.model.is_none()
        && state.residence.is_none()
        && (uri.path().starts_with("/v1/") || uri.path().ends_with("tokenize"))
    {
        return state::no_model();
    }
    let for_sleep = residence::SLEEP_PATHS.contains(&uri.path()).then_some("--enable-sleep-mode");
    let hint = updates::requirement(uri.path()).or(for_sleep).map(|option| format!("; it exists with {option}"));
    ApiError::not_found(format!("unknown path {}{}", uri.path(), hint.unwrap_or_default()))
}

async fn wrong_method(request: Request) -> ApiError {
    let message = format!("{} does not support method {}", request.uri().path(), request.method());
    ApiError { status: StatusCode::METHOD_NOT_ALLOWED, code: "method_not_allowed", ..ApiError::not_found(message) }
}
