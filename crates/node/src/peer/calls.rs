//! Calls: one message to another node, and one reply. Until that is ready, the node sends empty messages as heartbeats.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::dispatch::Loss;
use distkv_cluster::dispatch::message::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT};
use distkv_cluster::updates::state::Hash;
use distkv_codec::to_vec;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::MAX_MESSAGE_BYTES;
use super::channel::{ChannelPurpose, ChannelReceiver, ChannelSender};
use crate::catalog;
use crate::error::NodeError;
use crate::keys::Presented;
use crate::node::Node;
use crate::offload::blocking;
use crate::updates::keeping;

/// For a node that sends heartbeats, but no reply.
const TIME_LIMIT: Duration = Duration::from_secs(300);
/// A call gives up once this many nodes have not answered it.
const MAX_LOSSES: usize = 4;
/// A larger message is decoded off the server's threads.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// The reply to a call with a client's key is a `Result` with a [`CallError`].
#[derive(Serialize, Deserialize)]
pub enum PeerCall {
    Listing,
    /// The reply is the packed description. It is empty if the node lacks it.
    Description(Hash),
    /// Whether the node accepts a key.
    Key(Presented),
    /// The desired state that the node keeps for a model and an update group.
    State(ModelId, u64),
    /// An adapter of that state. The reply is empty if the node lacks it.
    Adapter(ModelId, u64, AdapterId),
    /// Makes the node fetch such a state and its adapters from the caller. The reply is not empty if it then has them.
    Collect(ModelId, u64, NodeId),
}

/// A kind of call.
pub trait Question: Serialize + DeserializeOwned + Send + 'static {
    const PURPOSE: ChannelPurpose;
}

impl Question for PeerCall {
    const PURPOSE: ChannelPurpose = ChannelPurpose::Call;
}

/// Why a node has refused a call with a client's key.
#[derive(Debug, Serialize, Deserialize)]
pub enum CallError {
    Unauthorized,
    Invalid { field: Option<String>, message: String, is_too_long: bool },
    Overloaded(String),
    NotReady(String),
    Internal(String),
}

/// Returns the bytes of the reply, of which there may be `limit`.
pub async fn call<Q: Question>(state: &Node, node: NodeId, call: &Q, limit: usize) -> Result<Vec<u8>, Loss> {
    let exchange = async {
        let connected = timeout(HEARTBEAT_TIMEOUT, state.member.connect(node, Q::PURPOSE)).await;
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
pub async fn ask<T: Serialize + DeserializeOwned + Send + 'static>(
    state: &Node,
    node: NodeId,
    question: &impl Question,
) -> Result<Result<T, CallError>, Loss> {
    let bytes = call(state, node, question, MAX_MESSAGE_BYTES).await?;
    decode(bytes, |bytes| distkv_codec::decode(bytes)).await
}

/// Asks `nodes` in turn, until one gives an answer that another would not change.
pub async fn ask_any<T: Serialize + DeserializeOwned + Send + 'static>(
    state: &Node,
    nodes: Vec<NodeId>,
    question: &impl Question,
) -> Result<T, NodeError> {
    let mut refusal = None;
    let mut losses = Vec::new();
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
        (Some(CallError::Unauthorized) | None, Some(loss)) => Err(NodeError::ModelLost(loss)),
        (Some(refusal), _) => Err(refusal.into()),
        (None, None) => Err(NodeError::ModelUnavailable("no node has the model any more")),
    }
}

/// Runs a `decoder`, off the server's threads if there is much to do.
pub async fn decode<T: Send + 'static>(
    bytes: Vec<u8>,
    decoder: fn(&[u8]) -> distkv_codec::Result<T>,
) -> Result<T, Loss> {
    let decoded = match bytes.len() <= MAX_INLINE_BYTES {
        true => decoder(&bytes).ok(),
        false => blocking(move || Ok(decoder(&bytes).ok())).await.ok().flatten(),
    };
    decoded.ok_or(Loss::Garbage("a message is malformed"))
}

/// The other end of a [`PeerCall`].
pub async fn serve_call(state: &Arc<Node>, sender: ChannelSender, receiver: ChannelReceiver) -> Result<(), Loss> {
    serve(sender, receiver, |call, _| answer(state, call)).await
}

/// Replies to one call with the bytes of `answer`, which also gets the call's size.
pub async fn serve<Q: Question, F: Future<Output = Vec<u8>>>(
    mut sender: ChannelSender,
    mut receiver: ChannelReceiver,
    answer: impl FnOnce(Q, usize) -> F,
) -> Result<(), Loss> {
    let mut reply = pin!(async {
        let bytes = receiver.receive(MAX_MESSAGE_BYTES, HEARTBEAT_TIMEOUT).await?;
        let size = bytes.len();
        Ok::<_, Loss>(answer(decode(bytes, |bytes| distkv_codec::decode(bytes)).await?, size).await)
    });
    loop {
        match timeout(HEARTBEAT_INTERVAL, &mut reply).await {
            // The last byte tells a reply from a heartbeat.
            Ok(reply) => return sender.send(&[&reply?[..], &[1]].concat(), HEARTBEAT_TIMEOUT).await,
            Err(_) => sender.send(&[], HEARTBEAT_TIMEOUT).await?,
        }
    }
}

async fn answer(state: &Arc<Node>, call: PeerCall) -> Vec<u8> {
    match call {
        PeerCall::Listing => to_vec(&*catalog::current(state).groups[0].listing),
        PeerCall::Description(hash) => state.host.packed(hash).map(|bytes| bytes.to_vec()).unwrap_or_default(),
        PeerCall::Key(key) => to_vec(&state.authorize(key).await.map(drop).map_err(|error| match error {
            NodeError::Internal(cause) => CallError::Internal(cause),
            _ => CallError::Unauthorized,
        })),
        PeerCall::State(model, group) => keeping::kept_state(state, model, group),
        PeerCall::Collect(model, group, from) => keeping::collect(state, model, group, from).await,
        PeerCall::Adapter(model, group, id) => {
            let state = state.clone();
            blocking(move || Ok(keeping::kept_adapter(&state, model, group, id))).await.unwrap_or_default()
        }
    }
}
