//! The routes of a node that can swap models or sleep.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{FromRequest, Query, Request, State};
use axum::middleware::{self, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use distkv_cluster::residency::Input;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};

use super::{Admission, LOAD_FAILED, Residence, asleep};
use crate::error::ApiError;
use crate::ingress::{self, OpenError};
use crate::keys::Caller;
use crate::relay::{Chosen, MODEL_ROUTES, Named, Quote};
use crate::state::ServerState;
use crate::updates::{self, require_operator};
use crate::upload::Upload;
use crate::{guarded_routes, peer, responses, unless_cut_off};

pub(crate) const SLEEP_PATHS: [&str; 3] = ["/sleep", "/wake_up", "/is_sleeping"];

type Shared = State<Arc<ServerState>>;
type Parameters = Query<HashMap<String, String>>;

/// An extension of a response, for the node that has relayed its request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The request would wait much longer than it was [quoted](Quote).
    Declined,
    /// See [`LOAD_FAILED`].
    Final,
}

/// The routes that need the API key.
pub(crate) fn routes(residence: &Residence) -> Router<Arc<ServerState>> {
    let mut router = Router::new().route(MODEL_ROUTES[0], get(responses::get).delete(responses::delete));
    router = router.route(MODEL_ROUTES[1], get(serve));
    router = MODEL_ROUTES[2..].iter().fold(router, |router, path| router.route(path, post(serve)));
    router =
        updates::paths().fold(router, |router, path| router.route(path, any(update).layer(from_fn(require_operator))));
    if residence.can_sleep {
        let handlers =
            [post(sleep), post(wake_up), get(is_sleeping)].map(|it| it.route_layer(from_fn(require_operator)));
        router = SLEEP_PATHS.into_iter().zip(handlers).fold(router, |router, (path, it)| router.route(path, it));
    }
    router
}

/// The routes of a resident model.
pub(super) fn of_model(state: &Arc<ServerState>) -> Router {
    guarded_routes(state)
        .layer(middleware::from_fn_with_state(state.clone(), unless_cut_off))
        .route(ingress::PATH, post(peer::run))
        .fallback(crate::unknown_path)
        .method_not_allowed_fallback(crate::wrong_method)
        .with_state(state.clone())
}

fn residence(state: &ServerState) -> &Arc<Residence> {
    state.residence.as_ref().expect("only a node with a residence has these routes")
}

async fn call(api: Router, request: Request) -> Response {
    TowerToHyperService::new(api).call(request).await.into_response()
}

async fn serve(State(state): Shared, request: Request) -> Result<Response, ApiError> {
    let (residence, _admitted) = (residence(&state), state.admit()?);
    let (mut head, body) = request.into_parts();
    // A stream that has begun is known to the model's own state, which an unload waits for.
    if let Some(admission) = head.extensions.remove::<Admission>() {
        return Ok(call(admission.resident.api.clone(), Request::from_parts(head, body)).await);
    }
    let upload = Upload::from_request(Request::from_parts(head.clone(), body), &state).await?;
    let (named, upload) = Named::read(&mut head, upload).await?;
    let chosen = head.extensions.get().map(|Chosen(name)| name);
    let model = residence.select(named.model.as_ref().or(chosen))?;
    // A request that would fail for this reason at every node but one must not start loads.
    if let Some((id, caller)) = named.previous_response_id.zip(head.extensions.get::<Caller>()) {
        state.responses.history(&id, *caller)?;
    }
    let is_outdated = |Quote(seconds): &Quote| residence.row().declines(residence.id(model), *seconds);
    if head.extensions.get().is_some_and(is_outdated) {
        let error = ApiError::not_ready("the node has been given other models to load meanwhile");
        return Ok((axum::Extension(Verdict::Declined), error).into_response());
    }
    match residence.admit(model).await {
        Ok(admission) => Ok(call(admission.resident.api.clone(), upload.into_request(head)).await),
        Err(error) if error.code == LOAD_FAILED => Ok((axum::Extension(Verdict::Final), error).into_response()),
        Err(error) => Err(error),
    }
}

/// A route for adapters or trainers. It is for the `model` of its query, or else for the first.
async fn update(State(state): Shared, Query(query): Parameters, request: Request) -> Result<Response, ApiError> {
    let (residence, _admitted) = (residence(&state), state.admit()?);
    let admission = residence.admit(residence.select(query.get("model"))?).await?;
    Ok(call(admission.resident.api.clone(), request).await)
}

/// A request that another instance of the resident model has forwarded.
pub(crate) async fn forwarded(State(state): Shared, request: Request) -> Result<Response, ApiError> {
    let api = residence(&state).lock().resident.as_ref().map(|resident| resident.api.clone());
    Ok(call(api.ok_or(OpenError::Misdirected)?, request).await)
}

/// Returns once the device is free. Every `level` unloads the model.
async fn sleep(State(state): Shared, Query(query): Parameters) -> Result<Json<Value>, ApiError> {
    let (residence, _admitted) = (residence(&state), state.admit()?);
    let level = query.get("level").map_or(Some(1), |level| level.parse::<u8>().ok().filter(|level| *level <= 2));
    let level = level.ok_or_else(|| ApiError::field("level", "`level` must be 0, 1 or 2"))?;
    let aborts = match query.get("mode").map(String::as_str) {
        None | Some("wait") => false,
        Some("abort") => true,
        Some("keep") => return Err(ApiError::unsupported("mode", "a sleeping node keeps no requests; use `wait`")),
        Some(_) => return Err(ApiError::field("mode", "`mode` must be `wait` or `abort`")),
    };
    let mut changed = residence.changed.subscribe();
    residence.feed(Input::Sleep);
    loop {
        {
            let inner = residence.lock();
            // A paused model would never finish its requests.
            let held = inner.resident.as_ref().filter(|resident| aborts || resident.state.is_paused());
            match (inner.is_draining, inner.residency.is_asleep()) {
                (true, _) => return Err(ApiError::draining()),
                (_, false) => return Err(ApiError::conflict("the node was woken before it had fallen asleep")),
                _ if inner.residency.is_empty() => return Ok(Json(json!({"status": "sleeping", "level": level}))),
                _ => held.into_iter().for_each(|resident| resident.state.cut_off(asleep())),
            }
        }
        // The sender lives as long as `residence`, so this cannot fail.
        _ = changed.changed().await;
    }
}

/// Returns once the latest model is resident again. Any `tags` load all of it.
async fn wake_up(State(state): Shared, Query(query): Query<Vec<(String, String)>>) -> Result<Json<Value>, ApiError> {
    let (residence, _admitted) = (residence(&state), state.admit()?);
    let tags: Vec<_> = query.into_iter().filter(|(name, _)| name == "tags").map(|(_, tag)| tag).collect();
    let latest = {
        let mut inner = residence.lock();
        let latest = inner.latest;
        if inner.residency.is_asleep() {
            [Input::Wake, Input::Preload(latest)].into_iter().for_each(|input| residence.apply(&mut inner, input));
        }
        latest
    };
    residence.admit(latest).await?.resident.state.check_ready()?;
    Ok(Json(json!({"status": "awake", "tags": (!tags.is_empty()).then_some(tags)})))
}

async fn is_sleeping(State(state): Shared) -> Json<Value> {
    Json(json!({"is_sleeping": residence(&state).check_awake().is_err()}))
}
