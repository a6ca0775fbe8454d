//! Calls: one message to another node, and one reply. Until that is ready, the node sends empty messages as heartbeats.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::dispatch::Loss;
use distkv_cluster::dispatch::message::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT};
use distkv_cluster::updates::state::Hash;
use distkv_codec::to_vec;
use distkv_kv::name::{AdapterId, Salt};
use distkv_kv::rblock::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::MAX_MESSAGE_BYTES;
use super::channel::{Purpose, Receiver, Sender};
use crate::catalog;
use crate::conversation::images::Attachments;
use crate::error::ApiError;
use crate::keys::Presented;
use crate::offload::blocking;
use crate::responses::StoreCall;
use crate::state::ServerState;
use crate::updates::keeping;

/// For a node that sends heartbeats, but no reply.
const TIME_LIMIT: Duration = Duration::from_secs(300);
/// A call gives up once this many nodes have not answered it.
const MAX_LOSSES: usize = 4;
/// A larger message is decoded off the server's threads.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// The reply to a call with a client's key is a `Result` with a [`CallError`].
#[derive(Serialize, Deserialize)]
pub enum Call {
    Listing,
    /// The reply is the packed description. It is empty if the node lacks it.
    Description(Hash),
    /// Whether the node accepts a key.
    Key(Presented),
    /// Fetches and checks a request's images, under the node's own allow-lists.
    Images {
        key: Presented,
        model: ModelId,
        salt: Salt,
        images: Attachments,
    },
    Store(Presented, StoreCall),
    /// The desired state that the node keeps for a model and an update group.
    State(ModelId, u64),
    /// An adapter of that state. The reply is empty if the node lacks it.
    Adapter(ModelId, u64, AdapterId),
    /// Makes the node fetch such a state and its adapters from the caller. The reply is not empty if it then has them.
    Collect(ModelId, u64, NodeId),
}

/// An [`ApiError`] between nodes.
#[derive(Debug, Serialize, Deserialize)]
pub enum CallError {
    Unauthorized,
    Invalid { field: Option<String>, message: String, is_too_long: bool },
    Overloaded(String),
    NotReady(String),
    Internal(String),
}

impl From<ApiError> for CallError {
    fn from(ApiError { status, message, param, code, .. }: ApiError) -> Self {
        match status.as_u16() {
            401 => Self::Unauthorized,
            429 => Self::Overloaded(message),
            400..500 => Self::Invalid { field: param, message, is_too_long: code == ApiError::too_long("", "").code },
            503 => Self::NotReady(message),
            _ => Self::Internal(message),
        }
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Unauthorized => Self::unauthorized(),
            CallError::Invalid { field, message, is_too_long } => {
                Self { param: field, ..if is_too_long { Self::too_long(message, "") } else { Self::invalid(message) } }
            }
            CallError::Overloaded(message) => Self::overloaded(message),
            CallError::NotReady(message) => Self::not_ready(&message),
            CallError::Internal(message) => Self::internal(message),
        }
    }
}

/// Returns the bytes of the reply, of which there may be `limit`.
pub(crate) async fn call(state: &ServerState, node: NodeId, call: &Call, limit: usize) -> Result<Vec<u8>, Loss> {
    let exchange = async {
        let connected = timeout(HEARTBEAT_TIMEOUT, state.member.connect(node, Purpose::Call)).await;
        let (mut sender, mut receiver) = connected.or(Err(Loss::Silent))??;
        sender.send(&to_vec(call), HEARTBEAT_TIMEOUT).await?;
        loop {
            let mut reply = receiver.receive(limit.saturating_add(1), HEARTBEAT_TIMEOUT).await?;
            if reply.pop().is_some() {
                return Ok(reply);
            }
        }
    };
    timeout(TIME_LIMIT, exchange).await.or(Err(Loss::Silent))?
}

/// Makes a call with a client's key.
pub(crate) async fn ask<T: Serialize + DeserializeOwned + Send + 'static>(
    state: &ServerState,
    node: NodeId,
    question: &Call,
) -> Result<Result<T, CallError>, Loss> {
    let bytes = call(state, node, question, MAX_MESSAGE_BYTES).await?;
    decode(bytes, |bytes| distkv_codec::decode(bytes)).await
}

/// Asks `nodes` in turn, until one gives an answer that another would not change.
pub(crate) async fn ask_any<T: Serialize + DeserializeOwned + Send + 'static>(
    state: &ServerState,
    nodes: Vec<NodeId>,
    question: &Call,
) -> Result<T, ApiError> {
    let (mut refusal, mut losses) = (None, Vec::new());
    for node in nodes {
        match ask(state, node, question).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error @ CallError::Invalid { .. })) => return Err(error.into()),
            Ok(Err(CallError::Unauthorized)) => refusal = refusal.or(Some(CallError::Unauthorized)),
            Ok(Err(error)) => refusal = Some(error),
            Err(loss) => losses.push(loss),
        }
        if losses.len() == MAX_LOSSES {
            break;
        }
    }
    // A node that was lost may have accepted the key.
    match (refusal, losses.pop()) {
        (Some(CallError::Unauthorized) | None, Some(loss)) => Err(ApiError::model_lost(&loss)),
        (Some(refusal), _) => Err(refusal.into()),
        (None, None) => Err(ApiError::model_unavailable("no node has the model any more")),
    }
}

/// Runs a `decoder`, off the server's threads if there is much to do.
pub(crate) async fn decode<T: Send + 'static>(
    bytes: Vec<u8>,
    decoder: fn(&[u8]) -> distkv_codec::Result<T>,
) -> Result<T, Loss> {
    let decoded = match bytes.len() <= MAX_INLINE_BYTES {
        true => decoder(&bytes).ok(),
        false => blocking(move || Ok(decoder(&bytes).ok())).await.ok().flatten(),
    };
    decoded.ok_or(Loss::Garbage("a message is malformed"))
}

pub(super) async fn serve(state: &Arc<ServerState>, mut sender: Sender, mut receiver: Receiver) -> Result<(), Loss> {
    let mut reply = pin!(async {
        let bytes = receiver.receive(MAX_MESSAGE_BYTES, HEARTBEAT_TIMEOUT).await?;
        let size = bytes.len();
        Ok::<_, Loss>(answer(state, decode(bytes, |bytes| distkv_codec::decode(bytes)).await?, size).await)
    });
    loop {
        match timeout(HEARTBEAT_INTERVAL, &mut reply).await {
            // The last byte tells a reply from a heartbeat.
            Ok(reply) => return sender.send(&[&reply?[..], &[1]].concat(), HEARTBEAT_TIMEOUT).await,
            Err(_) => sender.send(&[], HEARTBEAT_TIMEOUT).await?,
        }
    }
}

/// The call has had `size` bytes.
async fn answer(state: &Arc<ServerState>, call: Call, size: usize) -> Vec<u8> {
    fn reply<T: Serialize>(result: Result<T, ApiError>) -> Vec<u8> {
        to_vec(&result.map_err(CallError::from))
    }
    match call {
        Call::Listing => to_vec(&*catalog::current(state).groups[0].listing),
        Call::Description(hash) => state.host.packed(hash).map(|bytes| bytes.to_vec()).unwrap_or_default(),
        Call::Key(key) => reply(state.authorize(key).await.map(drop)),
        Call::Images { key, model, salt, images } => {
            let load = async {
                let (_caller, reservation) = (state.authorize(key).await?, state.budget.open());
                reservation.grow(2 * size).await?;
                images.load_here(state, model, &reservation, salt).await
            };
            reply(load.await)
        }
        Call::Store(key, call) => reply(state.authorize(key).await.map(|it| state.responses.answer(call, it.tenant))),
        Call::State(model, group) => keeping::kept_state(state, model, group),
        Call::Collect(model, group, from) => keeping::collect(state, model, group, from).await,
        Call::Adapter(model, group, id) => {
            let state = state.clone();
            blocking(move || Ok(keeping::kept_adapter(&state, model, group, id))).await.unwrap_or_default()
        }
    }
}
