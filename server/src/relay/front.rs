//! Decides whether a request is for this node's model or for another's.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use serde::Deserialize;

use super::Relay;
use super::catalog::Wanted;
use super::exchange::Exchange;
use crate::conversation::images::MAX_BODY_BYTES_WITH_IMAGES;
use crate::error::ApiError;
use crate::fields::{MAX_INLINE_PARSE_BYTES, without_mark};
use crate::health::own_entries;
use crate::job::blocking;
use crate::keys::Caller;
use crate::state::ServerState;
use crate::upload::Upload;

const RESPONSES: &str = "/v1/responses";
/// The routes whose requests are relayed. The first two have no body.
pub(crate) const MODEL_ROUTES: [&str; 11] = [
    "/v1/responses/{id}",
    "/tokenizer_info",
    RESPONSES,
    "/v1/completions",
    "/v1/chat/completions",
    "/v1/messages",
    "/v1/messages/count_tokens",
    "/v1/embeddings",
    "/inference/v1/generate",
    "/tokenize",
    "/detokenize",
];
/// The most models that an error names.
const LISTED: usize = 8;

/// Where a request says which model it is for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Target<'a> {
    /// In the field `model` of its body, if it has one.
    Field,
    /// It is for the node that has stored the response with this ID.
    Stored(&'a str),
}

/// `None` if such a request is never relayed.
pub(super) fn target<'a>(method: &Method, path: &'a str) -> Option<Target<'a>> {
    let stored = path.strip_prefix("/v1/responses/").map(Target::Stored);
    match *method {
        Method::POST if MODEL_ROUTES[2..].contains(&path) => Some(Target::Field),
        Method::GET if path == MODEL_ROUTES[1] => Some(Target::Field),
        Method::GET | Method::DELETE => stored,
        _ => None,
    }
}

/// Middleware for authorized requests.
pub(crate) async fn dispatch(
    State(state): State<Arc<ServerState>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let relay = state.relay.as_ref().filter(|_| target(request.method(), request.uri().path()).is_some());
    let Some((relay, upstreams)) =
        relay.map(|relay| (relay, relay.upstreams())).filter(|(_, upstreams)| !upstreams.is_empty())
    else {
        return Ok(next.run(request).await);
    };
    // Another model may take images.
    let others = if upstreams.iter().all(|upstream| upstream.is_replica) { 0 } else { MAX_BODY_BYTES_WITH_IMAGES };
    let (head, body) = request.into_parts();
    let mut upload = Upload::read(body, state.max_body_bytes.max(others), &state).await?;
    let wanted = match target(&head.method, head.uri.path()) {
        Some(Target::Stored(id)) => {
            let is_here = |caller: &Caller| state.responses.has(id, *caller);
            (!head.extensions.get().is_some_and(is_here)).then_some(None)
        }
        _ => {
            let name;
            (name, upload) = requested_name(upload).await?;
            foreign_name(&state, relay, name).await.map(Some)
        }
    };
    if let Some(name) = wanted {
        let wanted = Wanted { name: name.clone(), is_sticky: head.uri.path().starts_with(RESPONSES) };
        upload = match Exchange::new(&state, relay, wanted, &head, upload).run().await? {
            Ok(response) => return Ok(response),
            Err(upload) => upload,
        };
        if let Some(name) = name {
            refuse_unknown(&state, relay, &name).await?;
        }
    }
    Ok(next.run(upload.into_request(head)).await)
}

/// A body that is not valid names no model, and the handler says what is wrong with it.
async fn requested_name(upload: Upload) -> Result<(Option<String>, Upload), ApiError> {
    #[derive(Deserialize)]
    struct Named {
        model: Option<String>,
    }
    let is_small = upload.bytes.len() <= MAX_INLINE_PARSE_BYTES;
    let read =
        move || Ok((serde_json::from_slice(without_mark(&upload.bytes)).ok().and_then(|it: Named| it.model), upload));
    if is_small { read() } else { blocking(read).await }
}

/// The name to look for at other nodes. Without one, a request is for the first model that this node lists.
async fn foreign_name(state: &ServerState, relay: &Arc<Relay>, requested: Option<String>) -> Option<String> {
    if requested.is_some() || state.model.is_some() {
        return requested.filter(|name| !state.serves(name));
    }
    let mut entries = Vec::new();
    relay.add_entries(&mut entries).await;
    entries.first()?["id"].as_str().map(str::to_owned)
}

/// Lists the cluster's models in an error, unless this node's own error would say as much.
async fn refuse_unknown(state: &ServerState, relay: &Arc<Relay>, name: &str) -> Result<(), ApiError> {
    let mut entries = own_entries(state);
    let own = entries.len();
    relay.add_entries(&mut entries).await;
    if entries.len() == own || state.serves(name) {
        return Ok(());
    }
    state.check_ready()?;
    let names: Vec<_> = entries.iter().filter(|it| it["parent"].is_null()).filter_map(|it| it["id"].as_str()).collect();
    let more = if names.len() > LISTED { " and more; see /v1/models" } else { "" };
    let names = names[..names.len().min(LISTED)].join("`, `");
    let message = format!("the model `{name}` does not exist; the cluster serves `{names}`{more}");
    Err(ApiError { message, ..ApiError::unknown_model(name, "") })
}
