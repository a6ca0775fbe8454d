//! The HTTP server: the OpenAI and Anthropic APIs on top of a [`Node`](distkv_node::Node), plus
//! the health, metrics and cluster endpoints.
//!
//! Life of a request: the body is parsed by hand so that every error names its field (`fields`, `request`). Its name is
//! resolved (`model`), and the prompt is tokenized with the model's description (`completions`, `chat`).
//! Each choice is then submitted (`job`) to the node's dispatcher, which has it computed here or by a
//! peer. Output tokens are detokenized and checked for stop strings (`generation`, `stop`), and the endpoint's
//! `formatter` writes the JSON (`reply`, `streaming`). A client disconnect drops the choices, which cancels them.

mod absent;
mod accept;
mod access;
mod access_log;
mod account;
mod arrival;
mod blocks;
mod body;
mod cache;
mod chat;
mod choices;
mod completions;
mod connections;
mod constraint;
mod conversation;
mod cors;
mod drain;
mod embeddings;
mod envelope;
mod error;
mod fields;
mod formatter;
mod generate;
mod generation;
mod health;
mod intent;
mod job;
mod length;
mod listen;
mod loading;
mod local;
mod logprobs;
mod media;
mod messages;
mod model;
mod offload;
mod page;
mod peer;
mod phases;
mod pooling;
mod prometheus;
mod reply;
mod request;
mod responses;
mod routed_experts;
mod scores;
mod serving;
mod sleep;
mod state;
mod stop;
mod streaming;
mod tls;
mod token_details;
mod token_names;
mod token_rules;
mod tools;
mod truncation;
mod unsupported;
mod updates;
mod upload;

use std::sync::Arc;

pub use absent::ABSENT_ROUTES;
pub use accept::HttpListener;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{any, get, post};
pub use constraint::compile_structured_output;
pub use conversation::images::{FetchImage, ImageReader};
use distkv_node::keys::Caller;
pub use error::ApiError;
pub use local::{LocalApi, LocalReply};
pub use peer::ApiCall;
pub use phases::{HttpServer, serve};
pub use responses::StoreReply;
pub use serving::{ServingNode, check, run};
pub use state::ServerState;
pub use tls::TlsFiles;
use tower_http::decompression::RequestDecompressionLayer;

/// The routes that need the API key.
fn guarded_routes(state: &ServerState) -> Router<Arc<ServerState>> {
    Router::new()
        .route("/cluster", get(health::cluster))
        .route("/cache/clear", post(cache::clear))
        // vLLM's name for it.
        .route("/reset_prefix_cache", post(cache::reset))
        .route("/reset_encoder_cache", post(cache::reset_encoder))
        .route("/reset_mm_cache", post(cache::reset_encoder))
        .route("/v1/models", get(health::models))
        .route("/v1/models/{*id}", get(health::model))
        .route("/v1/completions", post(completions::completions))
        .route("/v1/chat/completions", post(chat::chat_completions))
        .route("/v1/responses", post(responses::responses))
        .route("/v1/responses/{id}", get(responses::get).delete(responses::delete))
        .route("/v1/messages", post(messages::messages))
        .route("/v1/messages/count_tokens", post(messages::count_tokens))
        .route("/v1/embeddings", post(embeddings::embeddings))
        .route("/v1/score", post(scores::score))
        .route("/score", post(scores::score))
        .route("/v1/rerank", post(scores::rerank))
        .route("/v2/rerank", post(scores::rerank))
        .route("/rerank", post(scores::rerank))
        .route("/classify", post(scores::classify))
        .route("/inference/v1/generate", post(generate::generate))
        .route("/tokenizer_info", get(health::tokenizer_info))
        .route("/tokenize", post(health::tokenize))
        .route("/detokenize", post(health::detokenize))
        .merge(updates::routes(state))
        .merge(sleep::routes(&state.residence))
}

fn router(state: Arc<ServerState>) -> Router {
    guarded_routes(&state)
        .layer(middleware::from_fn_with_state(state.clone(), unless_cut_off))
        .layer(middleware::from_fn_with_state(state.clone(), access::authorize))
        // No API key: probes and scrapers send none, and these routes expose nothing private.
        .route("/", get(page::page))
        .route("/health", get(health::health))
        .route("/ready", get(health::ready))
        .route("/version", get(health::version))
        .route("/metrics", get(health::metrics))
        // It checks its caller itself.
        .route("/drain", post(drain::drain))
        .merge(peer_routes(&state))
        .fallback(unknown_path)
        .method_not_allowed_fallback(wrong_method)
        .layer(RequestDecompressionLayer::new())
        .layer(middleware::from_fn(messages::envelope))
        .layer(cors::layer(state.origins.clone()))
        .layer(middleware::from_fn_with_state(Some(state.accounts.clone()), access_log::log))
        .with_state(state)
}

/// The API for callers inside this process, which need no API key.
pub fn local_router(state: Arc<ServerState>) -> Router {
    let as_operator = async |mut request: Request| {
        request.extensions_mut().insert(Caller::EXEMPT);
        request
    };
    guarded_routes(&state)
        .layer(middleware::map_request(as_operator))
        .layer(middleware::from_fn(messages::envelope))
        .layer(middleware::from_fn_with_state(Some(state.accounts.clone()), access_log::log))
        .with_state(state)
}

/// The route for other nodes.
fn peer_routes(state: &ServerState) -> Router<Arc<ServerState>> {
    if state.member.takes_links {
        Router::new().route(distkv_node::peer::channel::PATH, any(peer::upgrade))
    } else {
        Router::new()
    }
}

/// Only the peer routes, which encrypt their own payloads. Other requests get a 400 with the message `refusal`.
fn peer_router(state: Arc<ServerState>, refusal: &'static str) -> Router {
    peer_routes(&state)
        .fallback(async move || ApiError::invalid(refusal))
        .layer(middleware::from_fn_with_state(Some(state.accounts.clone()), access_log::log))
        .with_state(state)
}

type HandlerResult = Result<Response, ApiError>;

/// Covers a request until its response begins. A stream reports the cut-off itself, as an event.
async fn unless_cut_off(State(state): State<Arc<ServerState>>, request: Request, next: Next) -> HandlerResult {
    Ok(state.unless_cut_off(next.run(request)).await?)
}

async fn unknown_path(request: Request) -> ApiError {
    absent::error(&request).unwrap_or_else(|| missing_route(request.uri().path()))
}

fn missing_route(path: &str) -> ApiError {
    let for_sleep = sleep::SLEEP_PATHS.contains(&path).then_some("--enable-sleep-mode");
    let hint = updates::requirement(path)
        .or(for_sleep)
        .map(|option| format!("; on a node that has a model, it exists with {option}"));
    ApiError::not_found(format!("unknown path {path}{}", hint.unwrap_or_default()))
}

async fn wrong_method(request: Request) -> ApiError {
    if let Some(error) = absent::error(&request) {
        return error;
    }
    let message = format!("{} does not support method {}", request.uri().path(), request.method());
    ApiError { status: StatusCode::METHOD_NOT_ALLOWED, code: "method_not_allowed", ..ApiError::not_found(message) }
}
