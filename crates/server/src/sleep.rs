//! The routes of a node that can sleep.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::middleware::from_fn;
use axum::routing::{get, post};
use axum::{Json, Router};
use distkv_node::Residence;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::state::ServerState;
use crate::updates::{end_pause, require_operator};

pub(crate) const SLEEP_PATHS: [&str; 3] = ["/sleep", "/wake_up", "/is_sleeping"];

const WOKEN: &str = "the node was woken before it had fallen asleep";

type Shared = State<Arc<ServerState>>;
type Parameters = Query<HashMap<String, String>>;

pub(crate) fn routes(residence: &Residence) -> Router<Arc<ServerState>> {
    let handlers = [post(sleep), post(wake_up), get(is_sleeping)].map(|it| it.route_layer(from_fn(require_operator)));
    let routes = SLEEP_PATHS.into_iter().zip(handlers).filter(|_| residence.can_sleep);
    routes.fold(Router::new(), |router, (path, handler)| router.route(path, handler))
}

/// Returns once the device is free. Every `level` unloads all models.
async fn sleep(State(state): Shared, Query(query): Parameters) -> Result<Json<Value>, ApiError> {
    let _admitted = state.admit()?;
    let level = query.get("level").map_or(Some(1), |level| level.parse::<u8>().ok().filter(|level| *level <= 2));
    let level = level.ok_or_else(|| ApiError::field("level", "`level` must be 0, 1 or 2"))?;
    let aborts = match query.get("mode").map(String::as_str) {
        None | Some("wait") => false,
        Some("abort") => true,
        Some("keep") => return Err(ApiError::unsupported("mode", "a sleeping node keeps no requests; use `wait`")),
        Some(_) => return Err(ApiError::field("mode", "`mode` must be `wait` or `abort`")),
    };
    match state.sleep(aborts).await? {
        true => Ok(Json(json!({"status": "sleeping", "level": level}))),
        false => Err(ApiError::conflict(WOKEN)),
    }
}

/// Returns once the latest models are resident again, and ends a pause as vLLM does. The tag `weights` without `kv_cache`
/// only allows updates.
async fn wake_up(State(state): Shared, Query(query): Query<Vec<(String, String)>>) -> Result<Json<Value>, ApiError> {
    let residence = &state.residence;
    let _admitted = state.admit()?;
    let tags: Vec<_> = query.into_iter().filter(|(name, _)| name == "tags").map(|(_, tag)| tag).collect();
    let reply = Json(json!({"status": "awake", "tags": (!tags.is_empty()).then_some(&tags)}));
    if tags.iter().any(|tag| tag == "weights") && tags.iter().all(|tag| tag != "kv_cache") {
        residence.wake_weights();
        return Ok(reply);
    }
    for model in residence.wake_latest() {
        let _place = residence.load_for_update(model).await?;
        let unready = state.host.resident(model).and_then(|it| it.unready());
        unready.map_or(Ok(()), |cause| Err(ApiError::not_ready(&cause)))?;
        end_pause(&state, model).await?;
    }
    Ok(reply)
}

async fn is_sleeping(State(state): Shared) -> Json<Value> {
    Json(json!({"is_sleeping": state.residence.is_asleep()}))
}
