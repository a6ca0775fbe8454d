//! The routes that change the cluster: adapters, pauses and new weights. Their names and bodies follow vLLM and the
//! trainers that extend it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::extract::{Extension, Query, Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use distkv_engine::node::Updates;
use distkv_engine::updates::{PauseMode, UpdateError};
use serde_json::{Value, json};

use super::cache;
use super::error::ApiError;
use super::fields::Fields;
use super::job::blocking;
use super::keys::Caller;
use super::state::ServerState;
use super::upload::Upload;

/// Why an adapter's name on the Hub does not lead to its files.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LocateError(pub String);

/// Finds the files of an adapter that is given by a name on a model hub. Returns `None` for a path.
pub type LocateAdapter = Arc<dyn Fn(&Path) -> Result<Option<PathBuf>, LocateError> + Send + Sync>;

/// What the routes of a node that takes updates need.
#[derive(Clone)]
pub struct UpdateApi {
    pub updates: Updates,
    /// Without it, there are no routes that load or unload adapters.
    pub locate_adapter: Option<LocateAdapter>,
    /// The number of this instance's processes.
    pub ranks: u32,
    /// PyTorch's name for the type that the model computes in.
    pub dtype: &'static str,
}

impl UpdateApi {
    pub(super) fn is_for_training(&self) -> bool {
        self.updates.config.checkpoint.is_some()
    }

    pub(super) fn adapter_names(&self) -> Vec<String> {
        self.updates.snapshot().state.adapters().map(|(name, _)| name.clone()).collect()
    }

    /// For `/cluster`.
    pub(super) fn status(&self) -> Value {
        let (adapters, snapshot) = (self.adapter_names(), self.updates.snapshot());
        json!({
            "adapters": adapters,
            "is_paused": snapshot.state.pause().is_some(),
            "weight_version": snapshot.version,
            "is_catching_up": !snapshot.pending.is_empty(),
            "failure": snapshot.failure(),
        })
    }
}

type Shared = State<Arc<ServerState>>;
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

pub(super) fn routes(api: &UpdateApi) -> Router<Arc<ServerState>> {
    let mut routes = Vec::new();
    if api.locate_adapter.is_some() {
        let handlers = [post(load_adapter), post(unload_adapter), post(replace_adapter), post(replace_adapter)];
        routes.extend(ADAPTER_PATHS.into_iter().zip(handlers));
    }
    if api.is_for_training() {
        let handlers = [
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
        routes.extend(TRAINING_PATHS.into_iter().zip(handlers));
    }
    let guarded = |router: Router<_>, (path, handler): (_, axum::routing::MethodRouter<_>)| {
        router.route(path, handler.route_layer(middleware::from_fn(require_operator)))
    };
    routes.into_iter().fold(Router::new(), guarded)
}

pub(super) fn paths() -> impl Iterator<Item = &'static str> {
    ADAPTER_PATHS.into_iter().chain(TRAINING_PATHS)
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
        return Err(ApiError::forbidden("this route affects all clients, so it needs the key set with --api-key"));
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

fn api(state: &ServerState) -> &UpdateApi {
    state.updates.as_ref().expect("the routes exist only with updates")
}

/// Runs an operation on the cluster. It continues even if the client disconnects.
async fn operate<T: Send + 'static>(
    state: &Arc<ServerState>,
    operation: impl FnOnce(&UpdateApi) -> Result<T, UpdateError> + Send + 'static,
) -> Result<T, ApiError> {
    let (admitted, api) = (state.admit_update()?, api(state).clone());
    blocking(move || {
        let _admitted = admitted;
        Ok(operation(&api)?)
    })
    .await
}

fn required(fields: &Fields, name: &str) -> Result<String, ApiError> {
    let value = fields.string(name)?.filter(|value| !value.is_empty());
    value.map(String::from).ok_or_else(|| ApiError::field(name, format!("`{name}` is required")))
}

async fn load(state: &Arc<ServerState>, fields: &Fields, replaces: bool) -> Result<String, ApiError> {
    let (name, path) = (required(fields, "lora_name")?, PathBuf::from(required(fields, "lora_path")?));
    if state.model.as_ref().is_some_and(|model| model.is_named(&name)) {
        return Err(ApiError::field("lora_name", format!("The lora adapter '{name}' conflicts with the base model.")));
    }
    operate(state, move |api| {
        let locate = api.locate_adapter.as_ref().filter(|_| api.updates.config.root.is_none());
        let downloaded =
            || locate.map_or(Ok(None), |locate| locate(&path)).map_err(|error| UpdateError::NotFound(error.0));
        api.updates.load_adapter(&name, replaces, || Ok(downloaded()?.unwrap_or_else(|| path.clone())))?;
        tracing::info!(name, path = %path.display(), "loaded an adapter");
        Ok(name)
    })
    .await
}

async fn load_adapter(State(state): Shared, body: Upload) -> Result<String, ApiError> {
    let fields = Fields::from_body(body).await?;
    let name = load(&state, &fields, fields.bool("load_inplace")?.unwrap_or(false)).await?;
    Ok(format!("Success: LoRA adapter '{name}' added successfully."))
}

/// prime-rl's and SkyRL's form.
async fn replace_adapter(State(state): Shared, body: Upload) -> Reply {
    let name = load(&state, &Fields::from_body(body).await?, true).await?;
    Ok(Json(json!({"status": "ok", "lora_name": name})))
}

async fn unload_adapter(State(state): Shared, body: Upload) -> Result<String, ApiError> {
    let name = required(&Fields::from_body(body).await?, "lora_name")?;
    operate(&state, move |api| {
        api.updates.unload_adapter(&name)?;
        tracing::info!(name, "unloaded an adapter");
        Ok(format!("Success: LoRA adapter '{name}' removed successfully."))
    })
    .await
}

fn flag(parameters: &HashMap<String, String>, name: &str) -> Result<Option<bool>, ApiError> {
    match parameters.get(name).map(|value| value.to_ascii_lowercase()).as_deref() {
        None => Ok(None),
        Some("true" | "1") => Ok(Some(true)),
        Some("false" | "0") => Ok(Some(false)),
        Some(_) => Err(ApiError::field(name, format!("`{name}` must be true or false"))),
    }
}

async fn pause(State(state): Shared, Query(parameters): Parameters) -> Reply {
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
    operate(&state, move |api| api.updates.pause(Some(mode))).await?;
    tracing::info!(?mode, "paused the cluster");
    if clears_cache {
        cache::clear_all(&state).await?;
    }
    Ok(Json(json!({"status": "paused"})))
}

async fn resume(State(state): Shared) -> Reply {
    operate(&state, |api| api.updates.pause(None)).await?;
    tracing::info!("resumed the cluster");
    Ok(Json(json!({"status": "resumed"})))
}

async fn is_paused(State(state): Shared) -> Json<Value> {
    Json(json!({"is_paused": api(&state).updates.snapshot().state.pause().is_some()}))
}

async fn weight_info(State(state): Shared) -> Json<Value> {
    Json(json!({"weight_version": api(&state).updates.snapshot().version}))
}

async fn world_size(State(state): Shared, Query(parameters): Parameters) -> Reply {
    let (api, with_others) = (api(&state), flag(&parameters, "include_dp")?.unwrap_or(true));
    Ok(Json(json!({"world_size": api.ranks.saturating_add(if with_others { api.updates.other_ranks() } else { 0 })})))
}

/// The part of vLLM's configuration that trainers read.
async fn server_info(State(state): Shared, Query(parameters): Parameters) -> Reply {
    let (api, model) = (api(&state), state.model(None).await?);
    let limits = api.updates.config.adapters.as_ref().map(|reader| reader.targets().limits());
    let config = json!({
        "model_config": {
            "model": model.root,
            "served_model_name": model.name,
            "max_model_len": model.max_len,
            "dtype": api.dtype,
            "logprobs_mode": if model.defaults.processed_logprobs { "processed_logprobs" } else { "raw_logprobs" },
            "return_sampling_mask": false,
        },
        "lora_config": limits.map(|limits| json!({"max_lora_rank": limits.rank, "max_loras": limits.slots})),
        // Trainers take a larger size to mean that an adapter reaches only one replica.
        "parallel_config": {"data_parallel_size": 1, "world_size": api.ranks},
        "weight_transfer_config": null,
    });
    let config = match parameters.get("config_format").map(String::as_str) {
        None | Some("text") => config.to_string().into(),
        Some("json") => config,
        Some(_) => return Err(ApiError::field("config_format", "`config_format` must be text or json")),
    };
    Ok(Json(json!({"vllm_config": config, "vllm_env": {}, "system_env": {}})))
}

async fn rename_version(State(state): Shared, body: Upload) -> Reply {
    let version = required(&Fields::from_body(body).await?, "new_version")?;
    operate(&state, move |api| {
        api.updates.rename_version(&version).map(|()| Json(json!({"success": true, "new_version": version})))
    })
    .await
}

async fn reload(state: &Arc<ServerState>, fields: &Fields, path: Option<String>) -> Result<String, ApiError> {
    let version = fields.string("weight_version")?.map(String::from);
    operate(state, move |api| {
        let version = api.updates.update_weights(path.as_deref().map(Path::new), version.as_deref())?;
        tracing::info!(version, path, "updated the weights");
        Ok(version)
    })
    .await
}

/// prime-rl's form.
async fn update_weights(State(state): Shared, body: Upload) -> Reply {
    let fields = Fields::from_body(body).await?;
    if fields.get("update_info").is_some() {
        return Err(ApiError::unsupported("update_info", NO_TRANSFER));
    }
    let version = reload(&state, &fields, Some(required(&fields, "weight_dir")?)).await?;
    Ok(Json(json!({"status": "ok", "weight_version": version})))
}

async fn collective_rpc(State(state): Shared, body: Upload) -> Reply {
    let fields = Fields::from_body(body).await?;
    if required(&fields, "method")? != "reload_weights" {
        return Err(ApiError::unsupported("method", "`reload_weights` is the only one"));
    }
    if fields.array("args")?.is_some_and(|args| !args.is_empty()) {
        return Err(ApiError::unsupported("args", "the path must be `kwargs.weights_path`"));
    }
    let kwargs = fields.translated(fields.object("kwargs")?.cloned().unwrap_or_default());
    let version = reload(&state, &kwargs, kwargs.string("weights_path")?.map(String::from)).await?;
    Ok(Json(json!({"results": vec![Value::Null; api(&state).ranks as usize], "weight_version": version})))
}
