//! Gives each request its ID and its [record](RequestRecord), and writes a line of the log when its response ends.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::{ConnectInfo, MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use distkv_node::accounts::allowance::Remaining;
use distkv_node::accounts::{Accounts, CLIENT_LEFT, RequestOrigin, RequestRecord};
use distkv_node::dispatch::work::MAX_REQUEST_ID_BYTES;
use futures_util::Stream;

use super::error::ApiError;
use super::formatter::item_id;

/// Request ID, supplied by the client or generated here. Client SDKs include it in their errors.
pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// OpenAI's headers for a key's requests and for its tokens: the limit, what remains, and the time until all does.
pub(super) const RATE_LIMITS: [[&str; 3]; 2] = [
    ["x-ratelimit-limit-requests", "x-ratelimit-remaining-requests", "x-ratelimit-reset-requests"],
    ["x-ratelimit-limit-tokens", "x-ratelimit-remaining-tokens", "x-ratelimit-reset-tokens"],
];

/// An access log entry. It is written on drop, so a client that disconnects mid-stream is logged too.
struct LogEntry {
    record: Arc<RequestRecord>,
    start: Instant,
    client: Option<SocketAddr>,
    method: Method,
    path: String,
    bytes: u64,
    /// False if the client disconnected before the response was complete.
    whole: bool,
}

impl Drop for LogEntry {
    fn drop(&mut self) {
        let Self { record, method, path, bytes, whole, .. } = self;
        record.end(CLIENT_LEFT, None);
        // A stream may have failed after its 200.
        let status = record.status();
        let client = self.client.map(|client| client.to_string()).unwrap_or_default();
        let request_id = &*record.id;
        let ms = self.start.elapsed().as_millis() as u64;
        tracing::info!(client, %method, path, status, ms, bytes, whole, request_id, "request");
    }
}

fn new_record(request: &Request, client: Option<SocketAddr>, accounts: Option<Arc<Accounts>>) -> Arc<RequestRecord> {
    let text_of = |name| str::from_utf8(request.headers().get(name)?.as_bytes()).ok();
    let given = text_of(REQUEST_ID).filter(|id| (1..=MAX_REQUEST_ID_BYTES).contains(&id.len()));
    let origin = RequestOrigin {
        client: client.map(|client| client.ip().to_canonical().to_string()),
        forwarded_for: text_of(HeaderName::from_static("x-forwarded-for")).map(Into::into),
        route: request.extensions().get::<MatchedPath>().map_or("other", MatchedPath::as_str).into(),
    };
    RequestRecord::new(given.map_or_else(|| item_id("req").into(), Into::into), origin, accounts)
}

/// The middleware. A server without a node yet has no `accounts`.
pub(super) async fn log(State(accounts): State<Option<Arc<Accounts>>>, mut request: Request, next: Next) -> Response {
    let client = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|info| info.0);
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let record = new_record(&request, client, accounts);
    let id = HeaderValue::from_bytes(record.id.as_bytes()).ok().map(|id| (REQUEST_ID, id));
    request.headers_mut().extend(id.clone());
    request.extensions_mut().insert(record.clone());
    let mut entry = LogEntry { record, start: Instant::now(), client, method, path, bytes: 0, whole: false };
    let (mut parts, body) = next.run(request).await.into_parts();
    // A stream of events ends its record itself.
    if parts.headers.get(header::CONTENT_TYPE).is_none_or(|kind| kind != "text/event-stream") {
        entry.record.end(parts.status.as_u16(), parts.extensions.get::<ApiError>().map(|error| error.code));
    }
    parts.headers.extend(id);
    add_rate_limits(&entry.record, &mut parts.headers);
    if let Some(bytes) = body.size_hint().exact() {
        entry.bytes = bytes;
        entry.whole = true;
        return Response::from_parts(parts, body);
    }
    let body = Body::from_stream(LoggedBody { body: body.into_data_stream(), entry });
    Response::from_parts(parts, body)
}

fn add_rate_limits(record: &RequestRecord, headers: &mut HeaderMap) {
    if let Some(limit) = record.holder().limits.concurrent {
        headers.insert(distkv_support::web::CONCURRENCY_HEADER, limit.into());
    }
    for (names, state) in RATE_LIMITS.into_iter().zip(record.remaining()) {
        let Some(Remaining { limit, remaining, reset }) = state else { continue };
        let reset = HeaderValue::try_from(format!("{:.3}s", reset.as_secs_f64())).expect("a number is ASCII");
        headers.extend(names.map(HeaderName::from_static).into_iter().zip([limit.into(), remaining.into(), reset]));
    }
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
