//! The response to all requests while the model loads.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router, middleware};
use distkv_node::LoadProgress;
use futures_util::StreamExt;
use serde_json::json;

use super::error::ApiError;
use super::{access_log, cors, messages};

/// Most bytes of a request body that are read before responding.
const MAX_DISCARDED_BYTES: usize = 32 << 20;

pub(super) fn router(progress: Arc<LoadProgress>, origins: Vec<String>) -> Router {
    Router::new()
        .fallback(unavailable)
        .layer(middleware::from_fn(messages::envelope))
        .layer(cors::layer(origins))
        .layer(middleware::from_fn_with_state(None, access_log::log))
        .with_state(progress)
}

async fn unavailable(State(progress): State<Arc<LoadProgress>>, body: Body) -> Response {
    // Closing a connection with unread data resets it, and a client that is still sending would not see the response.
    let mut parts = body.into_data_stream();
    let mut discarded = 0;
    while discarded < MAX_DISCARDED_BYTES
        && let Some(Ok(part)) = parts.next().await
    {
        discarded += part.len();
    }
    let (loaded, total) = progress.bytes();
    let mut message = match progress.percent() {
        Some(percent) => format!("the model is loading: {percent}% of its weights have been read"),
        None => "the model is loading".into(),
    };
    message.extend(distkv_engine::watchdog::stalled().map(|cause| format!("; {cause}")));
    let error = ApiError { code: "loading", ..ApiError::not_ready(&message) };
    let mut body = error.body();
    body["status"] = json!("loading");
    body["progress"] = json!({"loaded_bytes": loaded, "total_bytes": (total > 0).then_some(total)});
    (error.status, [(header::RETRY_AFTER, "1")], Extension(error), Json(body)).into_response()
}
