//! Access log: one line per request, written when its response ends.

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::Stream;

use super::formatter::item_id;

/// Request ID, supplied by the client or generated here. Client SDKs include it in their errors.
pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// An access log entry. It is written on drop, so a client that disconnects mid-stream is logged too.
struct LogEntry {
    start: Instant,
    client: Option<SocketAddr>,
    method: Method,
    path: String,
    status: StatusCode,
    bytes: u64,
    /// False if the client disconnected before the response was complete.
    whole: bool,
}

impl Drop for LogEntry {
    fn drop(&mut self) {
        let Self { method, path, bytes, whole, .. } = self;
        let client = self.client.map(|client| client.to_string()).unwrap_or_default();
        let (status, ms) = (self.status.as_u16(), self.start.elapsed().as_millis() as u64);
        tracing::info!(client, %method, path, status, ms, bytes, whole, "request");
    }
}

/// Middleware that logs the request and sets the request ID in it and in its response.
pub(super) async fn log(mut request: Request, next: Next) -> Response {
    let client = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|info| info.0);
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let id = request.headers().get(&REQUEST_ID).filter(|id| id.len() <= 128).cloned();
    let id = id.or_else(|| HeaderValue::from_str(&item_id("req")).ok());
    request.headers_mut().extend(id.clone().map(|id| (REQUEST_ID, id)));
    let status = StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST);
    let mut entry = LogEntry { start: Instant::now(), client, method, path, status, bytes: 0, whole: false };
    let mut response = next.run(request).await;
    if let Some(id) = id {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    entry.status = response.status();
    let (parts, body) = response.into_parts();
    if let Some(bytes) = body.size_hint().exact() {
        (entry.bytes, entry.whole) = (bytes, true);
        return Response::from_parts(parts, body);
    }
    let body = Body::from_stream(LoggedBody { body: body.into_data_stream(), entry });
    Response::from_parts(parts, body)
}

/// Counts the bytes of a streaming body for its log entry.
struct LoggedBody {
    body: BodyDataStream,
    entry: LogEntry,
}

impl Stream for LoggedBody {
    type Item = Result<Bytes, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = Pin::new(&mut self.body).poll_next(context);
        match &next {
            Poll::Ready(Some(Ok(bytes))) => self.entry.bytes += bytes.len() as u64,
            Poll::Ready(None) => self.entry.whole = true,
            _ => {}
        }
        next
    }
}
