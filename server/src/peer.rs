//! Runs requests forwarded by other nodes. The request and the reply are sealed with the cluster key, so no API key is
//! required.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::error::ApiError;
use super::fields::RawBody;
use super::state::ServerState;
use crate::ingress::OpenError;

pub(super) async fn run(State(state): State<Arc<ServerState>>, RawBody(body): RawBody) -> Result<Response, ApiError> {
    let Some(runner) = &state.runner else { return Err(ApiError::not_found("request forwarding is disabled")) };
    let forwarded = runner.open(&body).map_err(|error| match error {
        OpenError::Unauthenticated => ApiError {
            status: StatusCode::FORBIDDEN,
            ..ApiError::invalid("this route requires the cluster key; clients should use /v1")
        },
        OpenError::Misdirected => ApiError {
            status: StatusCode::MISDIRECTED_REQUEST,
            ..ApiError::invalid("the request is addressed to another instance or model")
        },
    })?;
    let admitted = state.admit()?;
    let draining = state.clone();
    let frames = runner.run(forwarded, move || draining.is_draining(), admitted);
    let frames = ReceiverStream::new(frames).map(Ok::<_, Infallible>);
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(frames)).into_response())
}
