//! The route at which other nodes open [channels](channel), and their calls for what the server has.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::dispatch::Loss;
use distkv_kv::name::Salt;
use distkv_node::peer::channel::{self, HELLO_HEADER, Hello, HelloError, NONCE_HEADER, Purpose};
use distkv_node::peer::{self, CallError, Question};
use distkv_node::{Presented, dispatch};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};

use crate::conversation::images::Attachments;
use crate::error::ApiError;
use crate::responses::StoreCall;
use crate::state::ServerState;

/// The reply is a `Result` with a [`CallError`].
#[derive(Serialize, Deserialize)]
pub enum ApiCall {
    /// Fetches and checks a request's images, under the node's own allow-lists.
    Images {
        key: Presented,
        model: ModelId,
        salt: Salt,
        images: Attachments,
    },
    Store(Presented, StoreCall),
}

impl Question for ApiCall {
    const PURPOSE: Purpose = Purpose::ApiCall;
}

/// The route at which other nodes open channels. It needs no API key, because the channel's key covers that.
pub(crate) async fn upgrade(State(state): State<Arc<ServerState>>, mut request: Request) -> Result<Response, ApiError> {
    let header = request.headers().get(HELLO_HEADER).map_or(&[][..], |value| value.as_bytes());
    let hello = Hello::from_header(header, &state.member.key).map_err(|error| {
        state.requests.refused.inc();
        if let HelloError::Malformed(error) = error {
            tracing::warn!(%error, "refused a connection from another node");
        }
        ApiError::forbidden(&error.to_string())
    })?;
    if hello.to != state.member.id() {
        let error = ApiError::invalid("the connection is meant for another node");
        return Err(ApiError { status: StatusCode::MISDIRECTED_REQUEST, ..error });
    }
    if hello.purpose == Purpose::Link && state.member.places_locally {
        return Err(ApiError::forbidden("this node runs only its own requests"));
    }
    let (upgraded, nonce) = (hyper::upgrade::on(&mut request), rand::random());
    tokio::spawn(async move {
        let Ok(socket) = upgraded.await else { return };
        let (sender, receiver) = channel::accept(TokioIo::new(socket), &state.member.key, &hello, nonce);
        let ended = match hello.purpose {
            Purpose::Link => dispatch::serve_link(&state, hello.from, sender, receiver).await,
            Purpose::Call => peer::serve_call(&state, sender, receiver).await,
            Purpose::ApiCall => peer::serve(sender, receiver, |call, size| answer(&state, call, size)).await,
        };
        if let Err(Loss::Garbage(problem)) = ended {
            state.requests.refused.inc();
            tracing::debug!(from = %hello.from, problem, "closed the connection of another node");
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, channel::UPGRADE)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers, [(NONCE_HEADER, channel::nonce_to_header(nonce))]).into_response())
}

/// The call has had `size` bytes.
async fn answer(state: &Arc<ServerState>, call: ApiCall, size: usize) -> Vec<u8> {
    fn reply<T: Serialize>(result: Result<T, impl Into<ApiError>>) -> Vec<u8> {
        distkv_codec::to_vec(&result.map_err(|error| CallError::from(error.into())))
    }
    match call {
        ApiCall::Images { key, model, salt, images } => {
            let load = async {
                let (_caller, reservation) = (state.authorize(key).await?, state.budget.open());
                reservation.grow(2 * size).await?;
                images.load_here(state, model, &reservation, salt).await
            };
            reply(load.await)
        }
        ApiCall::Store(key, call) => {
            reply(state.authorize(key).await.map(|it| state.responses.answer(call, it.tenant)))
        }
    }
}
