//! The routes of OpenAI, Anthropic and vLLM that DistKV lacks, and what to use instead. docs/api.md lists them.

use axum::extract::Request;
use axum::http::{StatusCode, header};

use super::error::ApiError;

/// Routes, each with those below it, and the advice for them.
pub const ABSENT_ROUTES: [(&[&str], &str); 14] = [
    (&["/v1/batches", "/v1/files", "/v1/uploads", "/v1/messages/batches"], "run `distkv batch` on a file of requests"),
    (&["/v1/chat/completions/batch"], "send the chats as concurrent requests"),
    (&["/pooling", "/v2/embed", "/generative_scoring"], "use `/v1/embeddings`, `/classify` or `/v1/score`"),
    (&["/v1/realtime"], "use `/v1/responses` with `stream`"),
    (&["/v1/responses/compact"], "have the model summarize the conversation in an ordinary request"),
    (
        &["/v1/responses/input_tokens", "/v1/chat/completions/render", "/v1/completions/render"],
        "use `/tokenize` or `/v1/messages/count_tokens`",
    ),
    (&["/v1/responses/{id}/cancel"], "close the request's connection"),
    (
        &["/v1/responses/{id}/input_items", "/v1/conversations", "/v1/assistants", "/v1/threads"],
        "keep the items in the client, or use `previous_response_id`",
    ),
    (&["/v1/audio", "/v1/images", "/v1/videos"], "use a server for such models"),
    (&["/v1/vector_stores", "/v1/containers"], "run such tools in the client"),
    (&["/v1/fine_tuning", "/v1/evals"], "point a trainer or an evaluation harness at this server"),
    (&["/v1/moderations"], "use `/classify` with a classifier"),
    (&["/generate", "/invocations", "/v1/complete"], "use `/v1/completions` or `/v1/chat/completions`"),
    (&["/ping", "/load"], "use `/health`, `/metrics` or `/cluster`"),
];

/// `None` unless the request is for one of these routes, or for a WebSocket.
pub(super) fn error(request: &Request) -> Option<ApiError> {
    let path = request.uri().path();
    let upgrade = request.headers().get(header::UPGRADE);
    if upgrade.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        let error = refusal("WebSocket", "use `POST /v1/responses` with `stream`");
        // After this status, Codex uses HTTP at once.
        return Some(ApiError { status: StatusCode::UPGRADE_REQUIRED, ..error });
    }
    let (_, advice) = ABSENT_ROUTES.iter().find(|(routes, _)| routes.iter().any(|route| is_within(path, route)))?;
    Some(refusal(path, advice))
}

fn refusal(what: &str, advice: &str) -> ApiError {
    ApiError { code: "unsupported", ..ApiError::not_found(format!("{what} is not implemented; {advice}")) }
}

fn is_within(path: &str, route: &str) -> bool {
    let mut segments = path.split('/');
    route.split('/').all(|expected| segments.next().is_some_and(|segment| segment == expected || expected == "{id}"))
}
