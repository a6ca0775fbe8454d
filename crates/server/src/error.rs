//! API errors in OpenAI's format.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use distkv_cluster::dispatch::Loss;
use distkv_cluster::dispatch::message::OfferRefusal;
use distkv_engine::engine::{Rejected, RequestError};
use distkv_error::model::ModelError;
use distkv_node::NodeError;
use distkv_node::accounts::allowance::Exceeded;
use distkv_node::peer::CallError;
use serde_json::{Value, json};

use super::length::prompt_too_long;

/// A longer message, which must have quoted a long value, keeps only its start and its end.
const MAX_MESSAGE_BYTES: usize = 2048;

fn shortened(mut text: String) -> String {
    if text.len() > MAX_MESSAGE_BYTES {
        let boundary = |at: usize| (0..=at).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
        let cut = boundary(MAX_MESSAGE_BYTES / 2)..boundary(text.len() - MAX_MESSAGE_BYTES / 4);
        text.replace_range(cut, " … ");
        text.shrink_to_fit();
    }
    text
}

/// An HTTP status and the fields of an OpenAI error body.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiError {
    pub status: StatusCode,
    /// What is wrong and what to do about it.
    pub message: String,
    /// OpenAI's error type.
    pub kind: &'static str,
    /// The request field that caused the error.
    pub param: Option<String>,
    /// Machine-readable reason. It is the type if there is no more specific one.
    pub code: &'static str,
    /// Value of the `Retry-After` header, in seconds.
    pub retry_after: Option<u32>,
}

impl ApiError {
    fn new(status: StatusCode, kind: &'static str, message: impl Into<String>) -> Self {
        Self { status, message: shortened(message.into()), kind, param: None, code: kind, retry_after: None }
    }

    /// 400: malformed request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_request_error", message)
    }

    /// 400: `field` has an invalid value.
    pub fn field(field: &str, message: impl Into<String>) -> Self {
        Self { param: Some(shortened(field.to_owned())), ..Self::invalid(message) }
    }

    /// 400: `field` requests an unsupported feature. `reason` must read well after "because".
    pub fn unsupported(field: &str, reason: &str) -> Self {
        Self { code: "unsupported", ..Self::field(field, format!("unsupported: {field} because {reason}")) }
    }

    /// 400: context length exceeded.
    pub fn too_long(message: impl Into<String>, field: &str) -> Self {
        Self { code: "context_length_exceeded", ..Self::field(field, message) }
    }

    /// 401: missing or invalid API key.
    pub fn unauthorized() -> Self {
        Self {
            code: "invalid_api_key",
            ..Self::new(
                StatusCode::UNAUTHORIZED,
                "invalid_request_error",
                "missing or invalid API key; send it as `Authorization: Bearer KEY`",
            )
        }
    }

    /// 403: the API key is valid, but not for this route.
    pub fn forbidden(message: &str) -> Self {
        Self { code: "forbidden", ..Self::new(StatusCode::FORBIDDEN, "invalid_request_error", message) }
    }

    /// 403, for a client's key.
    pub(crate) fn not_operator() -> Self {
        Self::forbidden(
            "this route affects all clients, so it needs the key set with --api-key; on a node that has none and \
             listens only on its own host, call it from the node's account, without a key",
        )
    }

    /// 404.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self { status: StatusCode::NOT_FOUND, code: "not_found", ..Self::invalid(message) }
    }

    /// 404: no node serves the requested model.
    pub fn unknown_model(message: String) -> Self {
        Self { code: "model_not_found", param: Some("model".to_owned()), ..Self::not_found(message) }
    }

    /// 409.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self { status: StatusCode::CONFLICT, code: "conflict", ..Self::invalid(message) }
    }

    /// 413: the body exceeds `limit` bytes.
    pub fn too_large(limit: usize) -> Self {
        let message = format!("the request body is larger than the limit of {limit} bytes");
        Self { status: StatusCode::PAYLOAD_TOO_LARGE, code: "body_too_large", ..Self::invalid(message) }
    }

    /// 408: the body has stopped arriving.
    pub fn upload_timeout() -> Self {
        let message = "the request body arrives too slowly; send the request again";
        Self { status: StatusCode::REQUEST_TIMEOUT, code: "upload_timeout", ..Self::invalid(message) }
    }

    /// 429. Requests end one at a time, and one second is the shortest useful `Retry-After`.
    pub fn overloaded(message: impl Into<String>) -> Self {
        Self {
            code: "overloaded",
            retry_after: Some(1),
            ..Self::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_error", message)
        }
    }

    /// 500.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "server_error", message)
    }

    /// 503: the request needs KV memory that is avoided, away or lost.
    fn unavailable(message: String) -> Self {
        Self {
            code: "memory_unavailable",
            retry_after: Some(10),
            ..Self::new(StatusCode::SERVICE_UNAVAILABLE, "server_error", message)
        }
    }

    /// 500: an instance has the adapter's `name`, but not the adapter.
    pub(crate) fn broken_adapter(name: &str, problem: &str) -> Self {
        Self::internal(format!("this node cannot serve `{name}`: {problem}"))
    }

    /// 503: no node that has the model is left.
    pub(crate) fn model_unavailable(message: &str) -> Self {
        Self { code: "model_unavailable", retry_after: Some(10), ..Self::not_ready(message) }
    }

    pub(crate) fn model_lost(loss: &Loss) -> Self {
        Self::model_unavailable(&format!(
            "a node that has the model was lost, and no other could take its place: {loss}"
        ))
    }

    /// 503: shutting down.
    pub fn draining() -> Self {
        Self {
            code: "draining",
            retry_after: Some(5),
            ..Self::new(StatusCode::SERVICE_UNAVAILABLE, "server_error", Rejected::Draining.to_string())
        }
    }

    /// 503: the request was still running at the end of the drain limit.
    pub fn cut_off() -> Self {
        Self {
            message: RequestError::node_ends("the request did not finish within the drain limit").to_string(),
            ..Self::draining()
        }
    }

    /// 503: not ready yet.
    pub fn not_ready(message: &str) -> Self {
        Self {
            code: "not_ready",
            retry_after: Some(1),
            ..Self::new(StatusCode::SERVICE_UNAVAILABLE, "server_error", message)
        }
    }

    /// 503: the device was lost and the node is shutting down.
    pub fn device_lost(reason: &str) -> Self {
        let message = format!("{reason}; this node is shutting down");
        Self { code: "device_lost", ..Self::new(StatusCode::SERVICE_UNAVAILABLE, "server_error", message) }
    }

    /// 503: the engine hangs, or a request waits for something that will not happen.
    pub fn stuck(reason: &str) -> Self {
        let message = format!("{reason}; restart this node");
        Self { code: "stuck", ..Self::new(StatusCode::SERVICE_UNAVAILABLE, "server_error", message) }
    }

    /// The body: `{"error": {...}}`.
    pub fn body(&self) -> Value {
        json!({"error": {"message": self.message, "type": self.kind, "param": self.param, "code": self.code}})
    }
}

impl From<NodeError> for ApiError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Unauthorized => Self::unauthorized(),
            NodeError::KeyEnded(fate) => Self { message: format!("the API key {fate}"), ..Self::unauthorized() },
            NodeError::ModelNotAllowed(name) => {
                let error = Self::forbidden(&format!("this API key may not use the model `{name}`; see /v1/models"));
                Self { code: "model_not_allowed", param: Some("model".into()), ..error }
            }
            NodeError::RateLimited(Exceeded { limit, unit, wait }) => {
                let seconds = (wait.as_secs_f64().ceil() as u32).max(1);
                let message = format!("this API key has reached its limit of {limit} {unit}; try again in {seconds} s");
                Self { code: "rate_limit_exceeded", retry_after: Some(seconds), ..Self::overloaded(message) }
            }
            NodeError::Overloaded(message) => Self::overloaded(message),
            NodeError::NotReady(cause) => Self::not_ready(&cause),
            NodeError::CutOff => Self::cut_off(),
            NodeError::Abandoned => Self::invalid("the client has gone"),
            NodeError::NoModels(message) => Self::not_found(message),
            NodeError::UnknownModel(message) => Self::unknown_model(message),
            NodeError::AmbiguousModel(message) => Self { code: "model_ambiguous", ..Self::field("model", message) },
            NodeError::ModelUnavailable(message) => Self::model_unavailable(message),
            NodeError::ModelLost(loss) => Self::model_lost(&loss),
            NodeError::BrokenAdapter { name, problem } => Self::broken_adapter(&name, &problem),
            NodeError::Refused(refusal) => refusal.into(),
            NodeError::Failed(error) => error.into(),
            NodeError::Call(error) => error.into(),
            NodeError::Internal(message) => Self::internal(message),
        }
    }
}

impl From<ApiError> for CallError {
    fn from(ApiError { status, message, param, code, .. }: ApiError) -> Self {
        match status.as_u16() {
            401 => Self::Unauthorized,
            429 => Self::Overloaded(message),
            400..500 => Self::Invalid { field: param, message, is_too_long: code == ApiError::too_long("", "").code },
            503 => Self::NotReady(message),
            _ => Self::Internal(message),
        }
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Unauthorized => Self::unauthorized(),
            CallError::Invalid { field, message, is_too_long } => {
                Self { param: field, ..if is_too_long { Self::too_long(message, "") } else { Self::invalid(message) } }
            }
            CallError::Overloaded(message) => Self::overloaded(message),
            CallError::NotReady(message) => Self::not_ready(&message),
            CallError::Internal(message) => Self::internal(message),
        }
    }
}

impl From<Rejected> for ApiError {
    fn from(rejected: Rejected) -> Self {
        let message = rejected.to_string();
        match rejected {
            Rejected::TooLong { tokens, limit } => {
                let error = prompt_too_long("", tokens.saturating_sub(1), limit);
                let advice = ", or add KV memory to the cluster (for a sparse model, to this node)";
                Self { param: None, message: error.message + advice, ..error }
            }
            Rejected::Overloaded { .. } => Self::overloaded(message),
            Rejected::Draining => Self::draining(),
            Rejected::Unavailable(_) | Rejected::MemoryAway(_) => Self::unavailable(message),
        }
    }
}

impl From<OfferRefusal> for ApiError {
    fn from(refusal: OfferRefusal) -> Self {
        let no_room = |cause: &str| {
            Self::model_unavailable(&format!("the model is not loaded, and no node can make room for it: {cause}"))
        };
        match refusal {
            OfferRefusal::LoadQueueFull => {
                Self::overloaded("overloaded: too many requests are waiting for their models to load")
            }
            OfferRefusal::Engine(rejected) => rejected.into(),
            OfferRefusal::LoadFailed(cause) => Self { code: "model_load_failed", ..Self::internal(cause) },
            OfferRefusal::BrokenAdapter(problem) => Self::internal(problem),
            OfferRefusal::Pinned(model) => no_room(&format!("`{model}` is always resident")),
            OfferRefusal::Needed => no_room("running requests have borrowed its memory, and fit nowhere else"),
            OfferRefusal::NotReady(cause) => Self::not_ready(&cause),
            OfferRefusal::Asleep => {
                Self { code: "sleeping", retry_after: Some(10), ..Self::not_ready("the node is asleep; POST /wake_up") }
            }
            OfferRefusal::NoAdapter => {
                Self::model_unavailable("no node has the adapter that has begun the response any more")
            }
            OfferRefusal::NoVisionTower => {
                Self::invalid("no instance of the model has a vision tower for these images")
            }
            OfferRefusal::Unauthorized => Self::unauthorized(),
            OfferRefusal::OtherWeights | OfferRefusal::OtherModel => {
                Self::model_unavailable("no node is left that has the model, with the weights that the request needs")
            }
        }
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::TooLong(message) => Self { param: None, ..Self::too_long(message, "") },
            RequestError::MemoryUnavailable(message)
            | RequestError::MemoryAway(message)
            | RequestError::MemoryLost(message) => Self::unavailable(message),
            RequestError::Image(message) => Self { code: "invalid_image", ..Self::invalid(message) },
            RequestError::Grammar(message) => Self { code: "grammar_failed", ..Self::invalid(message) },
            RequestError::Behind(message) => Self::not_ready(&message),
            RequestError::NodeEnds(message) => Self { code: "node_ends", ..Self::internal(message) },
            RequestError::Internal(message) => Self::internal(message),
        }
    }
}

/// The response to a failure to tokenize `field`.
pub(crate) fn tokenize_error(field: &str, error: &anyhow::Error) -> ApiError {
    match error.downcast_ref() {
        Some(&ModelError::TooManyTokens { estimate, context }) => {
            let mut error = prompt_too_long(field, estimate, context);
            error.message += " (its length is estimated from its beginning)";
            error
        }
        _ => ApiError::field(field, format!("cannot tokenize `{field}`: {error:#}")),
    }
}

/// The response to a failure of [`TextModel::prompt`](distkv_node::TextModel::prompt).
pub(crate) fn prompt_error(field: &str, error: &anyhow::Error) -> ApiError {
    match error.downcast_ref() {
        Some(ModelError::TooManyTokens { .. } | ModelError::UnbrokenText { .. }) => tokenize_error(field, error),
        Some(error @ ModelError::Image(_)) => ApiError::field(field, error.to_string()),
        _ => ApiError::field(field, format!("the chat template rejected `{field}`: {error:#}")),
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, axum::Json(self.body())).into_response();
        if let Some(seconds) = self.retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        // For routes with an error format of their own.
        response.extensions_mut().insert(self);
        response
    }
}
