//! The response to all requests while the model loads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router, middleware};
use futures_util::StreamExt;
use serde_json::json;

use super::error::ApiError;
use super::{access_log, cors, messages};

/// Most bytes of a request body that are read before responding.
const MAX_DISCARDED_BYTES: usize = 32 << 20;

/// Bytes of weights, updated by the thread that loads them.
#[derive(Default)]
pub struct LoadProgress {
    loaded: AtomicU64,
    /// 0 until the model's files are open.
    total: AtomicU64,
}

impl LoadProgress {
    pub fn set_total(&self, bytes: u64) {
        self.total.store(bytes, Ordering::Relaxed);
    }

    pub fn set_loaded(&self, bytes: u64) {
        self.loaded.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn reset(&self) {
        self.set_total(0);
        self.set_loaded(0);
    }

    /// The loaded and the total bytes.
    fn bytes(&self) -> (u64, u64) {
        let total = self.total.load(Ordering::Relaxed);
        // Tied weights may be loaded twice.
        (self.loaded.load(Ordering::Relaxed).min(total), total)
    }

    pub(super) fn percent(&self) -> Option<u8> {
        let (loaded, total) = self.bytes();
        (loaded * 100).checked_div(total).map(|percent| percent as u8)
    }
}

pub(super) fn router(progress: Arc<LoadProgress>, origins: Vec<String>) -> Router {
    Router::new()
        .fallback(unavailable)
        .layer(middleware::from_fn(messages::envelope))
        .layer(cors::layer(origins))
        .layer(middleware::from_fn(access_log::log))
        .with_state(progress)
}

async fn unavailable(State(progress): State<Arc<LoadProgress>>, body: Body) -> Response {
    // Closing a connection with unread data resets it, and a client that is still sending would not see the response.
    let (mut parts, mut discarded) = (body.into_data_stream(), 0);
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
