//! The route at which other nodes open [channels](channel), and their calls for what the server has.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::dispatch::Loss;
use distkv_kv::name::Salt;
use distkv_node::peer::channel::{self, ChannelKeys, ChannelPurpose, HANDSHAKE_HEADER};
use distkv_node::peer::{self, CallError, Question};
use distkv_node::{Presented, dispatch};
use hyper::upgrade::Upgraded;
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
    const PURPOSE: ChannelPurpose = ChannelPurpose::ApiCall;
}

/// The route at which other nodes open channels. It needs no API key, because the channel's key covers that.
pub(crate) async fn upgrade(State(state): State<Arc<ServerState>>, mut request: Request) -> Result<Response, ApiError> {
    let header = request.headers().get(HANDSHAKE_HEADER).map_or(&[][..], |value| value.as_bytes());
    let Some((keys, handshake)) = ChannelKeys::answer(header, &state.member.key) else {
        state.requests.refused.inc();
        return Err(ApiError::forbidden("this route requires the cluster key; clients should use /v1"));
    };
    let upgraded = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let Ok(socket) = upgraded.await else { return };
        if let Err(Loss::Garbage(problem)) = serve(&state, keys, TokioIo::new(socket)).await {
            state.requests.refused.inc();
            tracing::debug!(problem, "closed the connection of another node");
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, channel::UPGRADE)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers, [(HANDSHAKE_HEADER, handshake)]).into_response())
}

async fn serve(state: &Arc<ServerState>, keys: ChannelKeys, socket: TokioIo<Upgraded>) -> Result<(), Loss> {
    let (hello, sender, receiver) = keys.accept(socket, |hello| state.member.admits(hello)).await?;
    match hello.purpose {
        ChannelPurpose::Link => dispatch::serve_link(state, hello.from, sender, receiver).await,
        ChannelPurpose::Call => peer::serve_call(state, sender, receiver).await,
        ChannelPurpose::ApiCall => peer::serve(sender, receiver, |call, size| answer(state, call, size)).await,
    }
}

/// The call has had `size` bytes.
async fn answer(state: &Arc<ServerState>, call: ApiCall, size: usize) -> Vec<u8> {
    fn reply<T: Serialize>(result: Result<T, impl Into<ApiError>>) -> Vec<u8> {
        distkv_codec::to_vec(&result.map_err(|error| CallError::from(error.into())))
    }
    match call {
        ApiCall::Images { key, model, salt, images } => {
            let load = async {
                let _caller = state.authorize(key).await?;
                let reservation = state.budget.open();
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
