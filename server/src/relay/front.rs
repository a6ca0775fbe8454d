//! Decides whether a request is for this node's model or for another's.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::Method;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::catalog::Wanted;
use super::exchange::Exchange;
use super::{Relay, keep_alive};
use crate::conversation::images::MAX_BODY_BYTES_WITH_IMAGES;
use crate::error::ApiError;
use crate::fields::{MAX_INLINE_PARSE_BYTES, without_mark};
use crate::health::own_listing;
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

/// The fields of a body that decide where its request goes.
#[derive(Clone, Default, Deserialize)]
pub(crate) struct Named {
    pub model: Option<String>,
    pub previous_response_id: Option<String>,
    stream: Option<bool>,
}

impl Named {
    /// A body that is not valid names no model, and the handler says what is wrong with it. `head` keeps the result.
    pub async fn read(head: &mut Parts, upload: Upload) -> Result<(Self, Upload), ApiError> {
        if let Some(named) = head.extensions.get::<Self>() {
            return Ok((named.clone(), upload));
        }
        let is_small = upload.bytes.len() <= MAX_INLINE_PARSE_BYTES;
        let read =
            move || Ok((serde_json::from_slice::<Self>(without_mark(&upload.bytes)).unwrap_or_default(), upload));
        let (mut named, upload) = if is_small { read() } else { blocking(read).await }?;
        named.previous_response_id.take_if(|_| head.uri.path() != RESPONSES);
        head.extensions.insert(named.clone());
        Ok((named, upload))
    }
}

/// Middleware for authorized requests.
pub(crate) async fn dispatch(
    State(state): State<Arc<ServerState>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let relay = state.relay.clone().filter(|_| target(request.method(), request.uri().path()).is_some());
    let Some((upstreams, relay)) = relay
        .map(|relay| (relay.upstreams(), relay))
        .filter(|(upstreams, _)| !upstreams.is_empty() || state.residence.is_some())
    else {
        return Ok(next.run(request).await);
    };
    // Another model may take images.
    let others = if upstreams.iter().all(|upstream| upstream.is_replica) { 0 } else { MAX_BODY_BYTES_WITH_IMAGES };
    let (mut head, body) = request.into_parts();
    let upload = Upload::read(body, state.max_body_bytes.max(others), &state).await?;
    let (named, upload) = Named::read(&mut head, upload).await?;
    let is_here = |id: &str| head.extensions.get().is_some_and(|caller: &Caller| state.responses.has(id, *caller));
    let continues_here = named.previous_response_id.as_deref().map(is_here);
    let wanted = match target(&head.method, head.uri.path()) {
        Some(Target::Stored(id)) => (!is_here(id)).then_some(None),
        _ if continues_here == Some(true) && named.model.as_ref().is_none_or(|name| state.serves(name)) => None,
        _ => routed_name(&state, &relay, named.model).await.map(Some),
    };
    let (path, interval) = (head.uri.path().to_owned(), state.keep_alive);
    let (is_sticky, is_stored_elsewhere) = (path.starts_with(RESPONSES), continues_here == Some(false));
    let may_wait = named.stream == Some(true) && (wanted.is_some() || state.residence.is_some());
    let respond = async move {
        let mut upload = upload;
        if let Some(name) = wanted {
            let wanted = Wanted { name: name.clone(), is_sticky, is_stored_elsewhere };
            let admission;
            (upload, admission) = match Exchange::new(&state, &relay, wanted, &head, upload).run().await? {
                Ok(response) => return Ok(response),
                Err(here) => here,
            };
            admission.into_iter().for_each(|admission| drop(head.extensions.insert(admission)));
            if let Some(name) = name.filter(|name| !state.serves(name)) {
                refuse_unknown(&state, &relay, &name).await?;
            }
        }
        Ok::<_, ApiError>(next.run(upload.into_request(head)).await)
    };
    match may_wait {
        true => Ok(keep_alive::until(async { respond.await.into_response() }, path, interval).await),
        false => respond.await,
    }
}

/// The name for which a node has to be chosen; `None` if this node's only model has it. A request without a name is for
/// the first model that this node lists.
async fn routed_name(state: &ServerState, relay: &Arc<Relay>, requested: Option<String>) -> Option<String> {
    match &state.residence {
        Some(residence) => requested.or_else(|| Some(residence.first_name().into())),
        None if requested.is_some() || state.model.is_some() => requested.filter(|name| !state.serves(name)),
        None => relay.entries(Vec::new()).await.first()?["id"].as_str().map(str::to_owned),
    }
}

/// Lists the cluster's models in an error, unless this node's own error would say as much.
async fn refuse_unknown(state: &ServerState, relay: &Arc<Relay>, name: &str) -> Result<(), ApiError> {
    let listing = own_listing(state);
    let (own, entries) = (listing.iter().flatten().count(), relay.entries(listing).await);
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
