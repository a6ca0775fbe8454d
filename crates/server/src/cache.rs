//! The API of the prefix cache: the `cache_salt` field, and the route that clears the cache.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Extension, State};
use distkv_engine::node::ClearReport;
use distkv_node::keys::{Caller, Salts};
use serde_json::{Value, json};

use super::error::ApiError;
use super::fields::Fields;
use super::state::ServerState;
use crate::offload::blocking;

const MAX_SALT_BYTES: usize = 1024;
/// How long a request to clear the cache waits for all nodes to confirm.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(5);

/// The salts of a request. `cache_salt` is a secret, so errors do not quote it.
pub(super) fn salts(fields: &Fields, caller: Caller) -> Result<Salts, ApiError> {
    let salts = match fields.get("cache_salt") {
        None => caller.salts,
        Some(Value::String(text)) if (1..=MAX_SALT_BYTES).contains(&text.len()) => caller.salts.with(text.as_bytes()),
        Some(_) => {
            let message = format!("`cache_salt` must be a string of 1 to {MAX_SALT_BYTES} bytes");
            return Err(ApiError::field("cache_salt", message));
        }
    };
    let skips_cache =
        fields.bool("cache_prompt")? == Some(false) || fields.bool("skip_reading_prefix_cache")? == Some(true);
    Ok(if skips_cache { salts.with(&rand::random::<[u8; 16]>()) } else { salts })
}

/// Clears all tiers of all nodes.
pub(super) async fn clear(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>, ApiError> {
    if !caller.is_operator {
        return Err(ApiError::not_operator());
    }
    let report = clear_all(&state).await?;
    let pending: Vec<String> = report.pending.iter().map(ToString::to_string).collect();
    Ok(Json(json!({"cleared": report.cleared, "pending": pending})))
}

/// vLLM's form, whose `success` trainers check.
pub(super) async fn reset(state: State<Arc<ServerState>>, caller: Extension<Caller>) -> Result<Json<Value>, ApiError> {
    let mut reply = clear(state, caller).await?;
    reply["success"] = (reply["pending"] == json!([])).into();
    Ok(reply)
}

/// Trainers call this after new weights. There is nothing to do, because a vision tower is never updated.
pub(super) async fn reset_encoder() -> Json<Value> {
    Json(json!({"success": true}))
}

pub(super) async fn clear_all(state: &ServerState) -> Result<ClearReport, ApiError> {
    let clear = state.clear_cache.clone().ok_or_else(|| ApiError::not_found("this server has no cache to clear"))?;
    let report = blocking(move || Ok(clear(CLEAR_TIMEOUT))).await?;
    tracing::info!(cleared = report.cleared, pending = report.pending.len(), "cleared the prefix cache");
    Ok(report)
}
