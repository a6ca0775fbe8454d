//! The routes that change the cluster: adapters, pauses and new weights. Their names and bodies follow vLLM and the
//! trainers that extend it.

mod subject;
mod unloaded;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::extract::{Extension, Query, Request};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use distkv_cluster::updates::state::{self, Key};
use distkv_engine::node::Updates;
use distkv_engine::updates::{PauseMode, UpdateError};
use distkv_node::catalog::{self, Ask};
use distkv_node::keys::Caller;
use distkv_node::updates::{UpdateApi, UpdateRoutes};
use serde_json::{Value, json};
use subject::UpdatedModel;

use super::cache;
use super::error::ApiError;
use super::fields::Fields;
use super::state::ServerState;
use super::upload::BodyUpload;

type Parameters = Query<HashMap<String, String>>;
type Reply = Result<Json<Value>, ApiError>;

const ADAPTER_PATHS: [&str; 4] =
    ["/v1/load_lora_adapter", "/v1/unload_lora_adapter", "/load_lora_adapter", "/skyrl/v1/load_lora_adapter"];
const TRAINING_PATHS: [&str; 10] = [
    "/pause",
    "/resume",
    "/is_paused",
    "/server_info",
    "/get_world_size",
    "/weight_info",
    "/update_weight_version",
    "/update_weights",
    "/collective_rpc",
    "/init_weight_transfer_engine",
];
const NO_TRANSFER: &str = "weights are not received over NCCL; save a checkpoint and send its path as `weight_dir`";

fn has_route(routes: &UpdateRoutes, path: &str) -> bool {
    if ADAPTER_PATHS.contains(&path) { routes.locate_adapter.is_some() } else { routes.is_for_training }
}

/// The routes that any of the node's models has.
pub(super) fn routes(state: &ServerState) -> Router<Arc<ServerState>> {
    let for_adapters = [post(load_adapter), post(unload_adapter), post(replace_adapter), post(replace_adapter)];
    let for_training = [
        post(pause),
        post(resume),
        get(is_paused),
        get(server_info),
        get(world_size),
        get(weight_info),
        post(rename_version),
        post(update_weights),
        post(collective_rpc),
        post(async || ApiError::unsupported("init_info", NO_TRANSFER)),
    ];
    let routes = ADAPTER_PATHS.into_iter().zip(for_adapters).chain(TRAINING_PATHS.into_iter().zip(for_training));
    let guarded = |router: Router<_>, (path, handler): (_, axum::routing::MethodRouter<_>)| {
        router.route(path, handler.route_layer(middleware::from_fn(require_operator)))
    };
    // A model that takes adapters may join the list of a node that can swap.
    let may_join = |path: &str| !state.residence.is_fixed && ADAPTER_PATHS.contains(&path);
    let exists =
        |path: &str| may_join(path) || state.host.list().iter().any(|it| has_route(&state.host.own(*it).routes, path));
    routes.filter(|(path, _)| exists(path)).fold(Router::new(), guarded)
}

/// What a node needs to have the route `path`, if it is one of these.
pub(super) fn requirement(path: &str) -> Option<&'static str> {
    let for_adapters = "--enable-lora, unless VLLM_ALLOW_RUNTIME_LORA_UPDATING is 0";
    let for_training = || TRAINING_PATHS.contains(&path).then_some("--enable-training-api");
    ADAPTER_PATHS.contains(&path).then_some(for_adapters).or_else(for_training)
}

pub(super) async fn require_operator(
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if !caller.is_operator {
        return Err(ApiError::not_operator());
    }
    Ok(next.run(request).await)
}

impl From<UpdateError> for ApiError {
    fn from(error: UpdateError) -> Self {
        match error {
            UpdateError::Invalid(message) => Self::invalid(message),
            UpdateError::NotFound(message) => Self::not_found(message),
            UpdateError::Forbidden(message) => Self::forbidden(&message),
            UpdateError::Conflict(message) => Self::conflict(message),
            UpdateError::Failed(message) => Self::internal(message),
            UpdateError::Unavailable(message) => Self::not_ready(&message),
        }
    }
}

fn required(fields: &Fields, name: &str) -> Result<String, ApiError> {
    let value = fields.string(name)?.filter(|value| !value.is_empty());
    value.map(String::from).ok_or_else(|| ApiError::field(name, format!("`{name}` is required")))
}

async fn load(subject: &UpdatedModel, fields: &Fields, replaces: bool) -> Result<String, ApiError> {
    let name = required(fields, "lora_name")?;
    let given = PathBuf::from(required(fields, "lora_path")?);
    Updates::check_adapter_name(&name)?;
    if subject.check_adapter_name(&name).await? && !replaces && !subject.is_loaded() {
        return Err(UpdateError::already_loaded(&name).into());
    }
    let locate = subject.routes().locate_adapter.clone().filter(|_| subject.routes().root.is_none());
    let locate = move || {
        let downloaded = locate.as_ref().map_or(Ok(None), |locate| locate(&given));
        Ok(downloaded.map_err(|error| UpdateError::NotFound(format!("{error:#}")))?.unwrap_or_else(|| given.clone()))
    };
    subject.check_path(locate.clone()).await?;
    let load = move |api: &UpdateApi| {
        api.updates.load_adapter(&name, replaces, locate)?;
        tracing::info!(name, "loaded an adapter");
        Ok(name)
    };
    subject.operate(load).await
}

async fn load_adapter(subject: UpdatedModel, body: BodyUpload) -> Result<String, ApiError> {
    let fields = Fields::from_body(body).await?;
    let name = load(&subject, &fields, fields.bool("load_inplace")?.unwrap_or(false)).await?;
    Ok(format!("Success: LoRA adapter '{name}' added successfully."))
}

/// prime-rl's and SkyRL's form.
async fn replace_adapter(subject: UpdatedModel, body: BodyUpload) -> Reply {
    let name = load(&subject, &Fields::from_body(body).await?, true).await?;
    Ok(Json(json!({"status": "ok", "lora_name": name})))
}

async fn unload_adapter(subject: UpdatedModel, body: BodyUpload) -> Result<String, ApiError> {
    let name = required(&Fields::from_body(body).await?, "lora_name")?;
    if !subject.is_loaded() && !subject.has_adapter(&*catalog::refresh(&subject.state, Ask::Adapters).await, &name) {
        return Err(UpdateError::no_adapter(&name).into());
    }
    let unload = move |api: &UpdateApi| {
        api.updates.unload_adapter(&name)?;
        tracing::info!(name, "unloaded an adapter");
        Ok(format!("Success: LoRA adapter '{name}' removed successfully."))
    };
    subject.operate(unload).await
}

fn flag(parameters: &HashMap<String, String>, name: &str) -> Result<Option<bool>, ApiError> {
    match parameters.get(name).map(|value| value.to_ascii_lowercase()).as_deref() {
        None => Ok(None),
        Some("true" | "1") => Ok(Some(true)),
        Some("false" | "0") => Ok(Some(false)),
        Some(_) => Err(ApiError::field(name, format!("`{name}` must be true or false"))),
    }
}

async fn set_pause(subject: &UpdatedModel, mode: Option<PauseMode>) -> Result<(), ApiError> {
    match subject.is_asleep() {
        true => subject.set_while_asleep(Key::Pause, |_| mode.map_or(state::Value::None, state::Value::Pause)).await,
        false => subject.operate(move |api| api.updates.pause(mode)).await,
    }
}

/// Resumes the cluster if `model` is paused.
pub(super) async fn end_pause(state: &Arc<ServerState>, model: usize) -> Result<(), ApiError> {
    if state.host.desired(model).pause().is_some() {
        set_pause(&UpdatedModel::of(state, model), None).await?;
        tracing::info!("resumed the cluster");
    }
    Ok(())
}

async fn pause(subject: UpdatedModel, Query(parameters): Parameters) -> Reply {
    let mode = match parameters.get("mode").map(String::as_str) {
        // vLLM's earlier form.
        None if flag(&parameters, "wait_for_inflight_requests")? == Some(true) => PauseMode::Wait,
        None | Some("abort") => PauseMode::Abort,
        Some("wait") => PauseMode::Wait,
        Some("keep") => PauseMode::Keep,
        Some(_) => return Err(ApiError::field("mode", "`mode` must be abort, wait or keep")),
    };
    // Unlike in vLLM this is off by default: cached KV is never stale, and clearing it would empty the disks too.
    let clears_cache = flag(&parameters, "clear_cache")?.unwrap_or(false);
    set_pause(&subject, Some(mode)).await?;
    tracing::info!(?mode, "paused the cluster");
    if clears_cache {
        cache::clear_all(&subject.state).await?;
    }
    Ok(Json(json!({"status": "paused"})))
}

async fn resume(subject: UpdatedModel) -> Reply {
    set_pause(&subject, None).await?;
    tracing::info!("resumed the cluster");
    Ok(Json(json!({"status": "resumed"})))
}

/// As in vLLM, a node that sleeps counts as paused.
async fn is_paused(subject: UpdatedModel) -> Reply {
    Ok(Json(json!({"is_paused": subject.is_asleep() || subject.enter().await?.instance.is_paused()})))
}

async fn weight_info(subject: UpdatedModel) -> Reply {
    let version = match subject.is_asleep().then(|| subject.state.host.desired(subject.index)) {
        Some(desired) => desired.version_of(&desired.get(&Key::Weights).confirmed),
        None => subject.enter().await?.api().updates.snapshot().version.clone(),
    };
    Ok(Json(json!({"weight_version": version})))
}

async fn world_size(subject: UpdatedModel, Query(parameters): Parameters) -> Reply {
    let with_others = flag(&parameters, "include_dp")?.unwrap_or(true);
    let own = subject.setup().await?.ranks;
    let others = subject.other_instances(|row| row.profile.layout.tensor.saturating_mul(row.profile.layout.pipeline));
    Ok(Json(json!({"world_size": others.into_iter().filter(|_| with_others).fold(own, u32::saturating_add)})))
}

/// The part of vLLM's configuration that trainers read.
async fn server_info(subject: UpdatedModel, Query(parameters): Parameters) -> Reply {
    let is_text = match parameters.get("config_format").map(String::as_str) {
        None | Some("text") => true,
        Some("json") => false,
        Some(_) => return Err(ApiError::field("config_format", "`config_format` must be text or json")),
    };
    let setup = subject.setup().await?;
    let own = subject.model();
    let config = json!({
        "model_config": {
            "model": own.root,
            "served_model_name": own.names[0],
            "max_model_len": setup.max_len,
            "dtype": setup.dtype,
            "logprobs_mode": if setup.processes_logprobs { "processed_logprobs" } else { "raw_logprobs" },
            "return_sampling_mask": false,
        },
        "lora_config": setup.adapters.map(|(rank, slots)| json!({"max_lora_rank": rank, "max_loras": slots})),
        // Trainers take a larger size to mean that an adapter reaches only one replica.
        "parallel_config": {"data_parallel_size": 1, "world_size": setup.ranks},
        "weight_transfer_config": null,
    });
    let config = if is_text { config.to_string().into() } else { config };
    Ok(Json(json!({"vllm_config": config, "vllm_env": {}, "system_env": {}})))
}

async fn rename_version(subject: UpdatedModel, body: BodyUpload) -> Reply {
    let version = required(&Fields::from_body(body).await?, "new_version")?;
    let name = version.clone();
    if subject.is_asleep() {
        Updates::check_version(&name)?;
        let weights = |desired: &state::State| desired.get(&Key::Weights).confirmed.order.counter;
        subject.set_while_asleep(Key::Version, |it| state::Value::Version { name, weights: weights(it) }).await?;
    } else {
        subject.operate(move |api| api.updates.rename_version(&name)).await?;
    }
    Ok(Json(json!({"success": true, "new_version": version})))
}

async fn reload(subject: &UpdatedModel, fields: &Fields, path: Option<String>) -> Result<(String, u32), ApiError> {
    let version = fields.string("weight_version")?.map(String::from);
    if let Some(path) = path.as_ref().map(PathBuf::from) {
        subject.check_path(move || Ok(path)).await?;
    }
    subject
        .operate(move |api| {
            let version = api.updates.update_weights(path.as_deref().map(Path::new), version.as_deref())?;
            tracing::info!(version, path, "updated the weights");
            Ok((version, api.ranks))
        })
        .await
}

/// prime-rl's form.
async fn update_weights(subject: UpdatedModel, body: BodyUpload) -> Reply {
    let fields = Fields::from_body(body).await?;
    if fields.get("update_info").is_some() {
        return Err(ApiError::unsupported("update_info", NO_TRANSFER));
    }
    let (version, _) = reload(&subject, &fields, Some(required(&fields, "weight_dir")?)).await?;
    Ok(Json(json!({"status": "ok", "weight_version": version})))
}

async fn collective_rpc(subject: UpdatedModel, body: BodyUpload) -> Reply {
    let fields = Fields::from_body(body).await?;
    if required(&fields, "method")? != "reload_weights" {
        return Err(ApiError::unsupported("method", "`reload_weights` is the only one"));
    }
    if fields.array("args")?.is_some_and(|args| !args.is_empty()) {
        return Err(ApiError::unsupported("args", "the path must be `kwargs.weights_path`"));
    }
    let kwargs = fields.translated(fields.object("kwargs")?.cloned().unwrap_or_default());
    let (version, ranks) = reload(&subject, &kwargs, kwargs.string("weights_path")?.map(String::from)).await?;
    Ok(Json(json!({"results": vec![Value::Null; ranks as usize], "weight_version": version})))
}
