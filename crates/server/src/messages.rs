//! `/v1/messages`, Anthropic's Messages API.

mod request;
mod response;
mod tools;

use std::sync::Arc;

use axum::extract::{Extension, Request, State};
use axum::http::{HeaderName, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use distkv_node::keys::Caller;
use response::MessagesFormatter;
use serde_json::{Value, json};

use super::access_log::REQUEST_ID;
use super::arrival::RequestArrival;
use super::chat;
use super::error::ApiError;
use super::fields::Fields;
use super::state::ServerState;
use super::upload::BodyUpload;
use crate::offload::for_client;

/// Anthropic's name for [`REQUEST_ID`].
pub(super) const ANTHROPIC_REQUEST_ID: HeaderName = HeaderName::from_static("request-id");

pub(super) async fn messages(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let arrival = RequestArrival::now();
    let fields = Fields::from_body(body).await?;
    if fields.get("max_tokens").is_none() {
        return Err(ApiError::field("max_tokens", "`max_tokens` is required"));
    }
    let model = crate::model::generating(&state, &fields).await?;
    let max_tokens = fields.count("max_tokens").ok().flatten().map(|tokens| tokens.min(model.output_cap));
    let request = fields.aside(|| request::read(&fields, caller, &model))?;
    drop(fields);
    chat::run(state, caller, model, request, arrival, |model, _, parser_config| {
        Box::new(MessagesFormatter::new(model, parser_config, max_tokens))
    })
    .await
}

/// `/v1/messages/count_tokens`: returns the prompt length in tokens.
pub(super) async fn count_tokens(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &crate::model::of(&state, &fields).await?;
    model.check_key(&state, caller).await?;
    let salt = super::cache::salts(&fields, caller)?.of(model.separation);
    let mut conversation = fields.aside(|| request::conversation(&fields, model))?;
    drop(fields);
    conversation.load_images(&state, caller, model, salt).await?;
    let model = model.clone();
    let prompt =
        for_client(move |checkpoint| conversation.prompt(&*model.text, model.counting(salt, checkpoint))).await?;
    Ok(axum::Json(json!({"input_tokens": prompt.tokens.len()})).into_response())
}

/// Middleware that gives the responses of this API Anthropic's headers and error format, whichever layer made them.
pub(super) async fn envelope(request: Request, next: Next) -> Response {
    let id = request.headers().get(REQUEST_ID).filter(|_| request.uri().path().starts_with("/v1/messages")).cloned();
    let mut response = next.run(request).await;
    let Some(id) = id else { return response };
    if let Some(error) = response.extensions().get::<ApiError>().cloned() {
        let mut body = error_body(&error);
        body["request_id"] = id.to_str().ok().into();
        response.headers_mut().remove(header::CONTENT_LENGTH);
        *response.body_mut() = body.to_string().into();
    }
    response.headers_mut().insert(ANTHROPIC_REQUEST_ID, id);
    response
}

pub(super) fn error_body(error: &ApiError) -> Value {
    let kind = match error.status.as_u16() {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        400..500 => "invalid_request_error",
        _ => "api_error",
    };
    json!({"type": "error", "error": {"type": kind, "message": error.message}})
}
