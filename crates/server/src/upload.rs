//! Reads the body of a request: within its limit, its key's limits, the [budget](distkv_node::budget) and a deadline.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use distkv_node::accounts::RequestRecord;
use distkv_node::budget::{RequestBudget, Reservation};
use futures_util::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::error::ApiError;
use super::state::ServerState;

/// An upload may pause for this long, and fall behind [`MIN_BYTES_PER_SECOND`] by this much.
const PATIENCE: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: f64 = 16384.0;

pub(super) struct BodyUpload {
    pub bytes: Vec<u8>,
    pub reservation: Arc<Reservation>,
    pub record: Arc<RequestRecord>,
    /// The budget to move to if the body asks for the background, unless its key has put it there.
    pub background: Option<Arc<RequestBudget>>,
}

impl FromRequest<Arc<ServerState>> for BodyUpload {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &Arc<ServerState>) -> Result<Self, ApiError> {
        let record = request.extensions().get().cloned().unwrap_or_else(RequestRecord::local);
        Self::read(request.into_body(), record, state).await
    }
}

impl BodyUpload {
    async fn read(body: Body, record: Arc<RequestRecord>, state: &ServerState) -> Result<Self, ApiError> {
        let limit = state.max_upload_bytes();
        let begun = record.begin();
        // It is 0 for a body that is compressed or sent in chunks.
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        let mut parts = Parts { stream: body.into_data_stream(), started: Instant::now(), received: 0 };
        let is_background = record.holder().is_background();
        let background = (!is_background).then(|| state.budget_for(true).clone());
        let mut upload =
            Self { bytes: Vec::new(), reservation: state.budget_for(is_background).open(), record, background };
        let mut room = match begun {
            Ok(()) => upload.make_room(announced, limit).await,
            Err(limited) => Err(limited.into()),
        };
        parts.started = Instant::now();
        while let Ok(()) = room {
            let Some(part) = parts.next().await? else { return Ok(upload) };
            room = upload.make_room(parts.received, limit).await;
            if room.is_ok() {
                upload.bytes.extend_from_slice(&part);
            }
        }
        drop(upload);
        // Closing a connection with unread data resets it, and a client that is still sending would not see the response.
        while parts.received <= limit && matches!(parts.next().await, Ok(Some(_))) {}
        Err(room.expect_err("only an error ends the loop"))
    }

    async fn make_room(&mut self, bytes: usize, limit: usize) -> Result<(), ApiError> {
        if bytes > limit {
            return Err(ApiError::too_large(limit));
        }
        if bytes > self.bytes.capacity() {
            let capacity = bytes.max(2 * self.bytes.capacity()).min(limit);
            self.reservation.grow(capacity).await?;
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        Ok(())
    }
}

struct Parts {
    stream: BodyDataStream,
    started: Instant,
    received: usize,
}

impl Parts {
    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let due = self.started + Duration::from_secs_f64(self.received as f64 / MIN_BYTES_PER_SECOND);
        let part = timeout_at(due.min(Instant::now()) + PATIENCE, self.stream.next()).await;
        let part = part.map_err(|_| ApiError::upload_timeout())?.transpose();
        let part = part.map_err(|error| ApiError::invalid(format!("cannot read the request body: {error}")))?;
        self.received += part.as_ref().map_or(0, Bytes::len);
        Ok(part)
    }
}
