//! Keeps a stream alive while its request waits for a model to be loaded, and reports errors within a stream.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::{StreamExt, future, stream};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::error::ApiError;
use crate::job::{SseEvent, event_stream};
use crate::messages;

const MAX_ERROR_BYTES: usize = 1 << 20;

/// If the `response` to a request for a stream at `path` has not begun after `interval`, the stream begins without it.
pub(super) async fn until(
    response: impl Future<Output = Response> + Send + 'static,
    path: String,
    interval: Duration,
) -> Response {
    let mut response = Box::pin(response);
    if let Ok(response) = timeout(interval, &mut response).await {
        return response;
    }
    let comment = || Body::from(": waiting\n\n");
    let rest = stream::unfold(Some((response, path)), move |pending| async move {
        let (mut response, path) = pending?;
        Some(match timeout(interval, &mut response).await {
            Ok(response) => (events(response, &path).await, None),
            Err(_) => (comment(), Some((response, path))),
        })
    });
    let parts = stream::once(future::ready(comment())).chain(rest).flat_map(Body::into_data_stream);
    event_stream(Body::from_stream(parts.filter_map(|part| future::ready(part.ok().map(Ok::<Bytes, Infallible>)))))
}

async fn events(response: Response, path: &str) -> Body {
    let (head, body) = response.into_parts();
    if head.status == StatusCode::OK {
        return body;
    }
    if let Some(error) = head.extensions.get() {
        return error_event(path, error).into();
    }
    // An upstream has written the error in the format of its API.
    let body = axum::body::to_bytes(body, MAX_ERROR_BYTES).await.unwrap_or_default();
    let unreadable = |_| error_event(path, &ApiError::internal(format!("an upstream has replied {}", head.status)));
    serde_json::from_slice(&body).map_or_else(unreadable, |body| event_of(path, &body)).into()
}

/// Ends a stream of the API at `path` that no upstream has ended.
pub(super) fn error_event(path: &str, error: &ApiError) -> Vec<u8> {
    event_of(path, &if path == "/v1/messages" { messages::error_body(error) } else { error.body() })
}

/// Turns the `body` of an error response into a stream event of the API at `path`.
fn event_of(path: &str, body: &Value) -> Vec<u8> {
    let error = &body["error"];
    let event = match path {
        "/v1/messages" => SseEvent::named(&json!({"type": "error", "error": error})),
        "/v1/responses" => SseEvent::named(
            &json!({"type": "error", "code": error["code"], "message": error["message"], "param": error["param"]}),
        ),
        _ => SseEvent::data(body),
    };
    event.into_bytes()
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;

    use super::*;

    #[tokio::test]
    async fn a_late_response_continues_the_stream_and_a_late_error_ends_it() {
        let late = async |path: &str, response: Response| {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let begun = until(async { receiver.await.unwrap() }, path.into(), Duration::from_millis(1)).await;
            let mut parts = begun.into_body().into_data_stream().map(|part| part.unwrap());
            assert_eq!([parts.next().await.unwrap(), parts.next().await.unwrap()], [": waiting\n\n"; 2]);
            sender.send(response).unwrap();
            String::from_utf8(parts.collect::<Vec<_>>().await.concat()).unwrap()
        };
        assert_eq!(late("/v1/completions", event_stream("data: {}\n\n".into())).await, "data: {}\n\n");
        let error = ApiError::invalid("too long");
        let relayed = (error.status, messages::error_body(&error).to_string()).into_response();
        for response in [error.clone().into_response(), relayed] {
            assert_eq!(late("/v1/messages", response).await.into_bytes(), error_event("/v1/messages", &error));
        }
        let early = until(async { error.into_response() }, String::new(), Duration::from_secs(60)).await;
        assert_eq!(early.status(), StatusCode::BAD_REQUEST);
    }
}
