//! Runs requests forwarded by other nodes. The request and the reply are sealed with the cluster key, so no API key is
//! required.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::error::ApiError;
use super::state::ServerState;
use super::upload::Upload;
use crate::ingress::{OpenError, PROOF_HEADER};

/// A request is in memory sealed, opened and decoded.
const COPIES: usize = 3;

pub(super) async fn run(State(state): State<Arc<ServerState>>, request: Request) -> Result<Response, ApiError> {
    let Some(runner) = &state.runner else { return Err(ApiError::not_found("request forwarding is disabled")) };
    let proof = request.headers().get(PROOF_HEADER).map_or(&[][..], |value| value.as_bytes());
    runner.authenticate(proof, request.body().size_hint().exact())?;
    let Upload { bytes, reservation } = Upload::read(request.into_body(), runner.max_request_bytes(), &state).await?;
    reservation.grow(COPIES * bytes.len()).await?;
    let forwarded = runner.open(&bytes)?;
    reservation.shrink(bytes.len());
    let mut admitted = state.admit()?;
    admitted.reservation = Some(reservation);
    let draining = state.clone();
    let frames = runner.run(forwarded, move || draining.is_leaving(), admitted);
    let frames = ReceiverStream::new(frames).map(Ok::<_, Infallible>);
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(frames)).into_response())
}

impl From<OpenError> for ApiError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Unauthenticated => {
                Self::forbidden("this route requires the cluster key; clients should use /v1")
            }
            OpenError::Misdirected => Self {
                status: StatusCode::MISDIRECTED_REQUEST,
                ..Self::invalid("the request is addressed to another instance or model")
            },
        }
    }
}
