//! Finds stored responses at whichever nodes have them, and chooses the node that stores a new one.
//!
//! Only nodes that have models store responses. The IDs of a response and of its items end with a part of that node's
//! ID. If that node does not have it, all others are asked.

use std::sync::Arc;

use distkv_cluster::dispatch::Loss;
use distkv_kv::rblock::NodeId;
use distkv_node::catalog::{self, Ask};
use distkv_node::keys::Caller;
use distkv_node::model::Model;
use distkv_node::peer;
use futures_util::{StreamExt, stream};

use super::store::{StoreCall, StoreReply, StoredJson, StoredResponse};
use crate::error::ApiError;
use crate::peer::ApiCall;
use crate::state::ServerState;

/// The most nodes that are asked at once.
const CONCURRENCY: usize = 32;
/// A response is not stored once this many nodes have not answered.
const MAX_LOSSES: usize = 4;
const NOT_STORED: &str = "Responses are kept in the memory of a node that has their model, until it restarts or needs \
                          the room (--response-store); send the whole conversation as `input`";

/// The part of an ID that names `node`.
pub(super) fn hint(node: NodeId) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|at| blake3::hash(&node.0.to_le_bytes()).as_bytes()[at]))
}

/// The stored responses of one API key.
#[derive(Clone)]
pub(super) struct ResponseStores {
    pub state: Arc<ServerState>,
    pub caller: Caller,
}

impl ResponseStores {
    async fn ask(&self, node: NodeId, call: StoreCall) -> Result<StoreReply, Loss> {
        if node == self.state.member.id() {
            return Ok(self.state.responses.answer(call, self.caller.tenant));
        }
        let reply = peer::ask(&self.state, node, &ApiCall::Store(self.caller.key, call)).await;
        let reply = reply.inspect_err(|loss| tracing::info!(%node, %loss, "a node has not answered for its responses"));
        Ok(reply?.unwrap_or(StoreReply::Missing))
    }

    /// The reply of the node that has what `call` refers to by this `id`. Fails if the node that the ID names is silent.
    pub async fn find(&self, id: &str, call: StoreCall) -> Result<Option<(NodeId, StoreReply)>, ApiError> {
        let ask = async |node| (node, self.ask(node, call.clone()).await);
        if let (node, Ok(reply)) = ask(self.state.member.id()).await
            && !matches!(reply, StoreReply::Missing)
        {
            return Ok(Some((node, reply)));
        }
        let hinted = id.len().checked_sub(8).and_then(|start| u32::from_str_radix(id.get(start..)?, 16).ok());
        let (Some(hinted), mut missing) = (hinted, Ok(None)) else { return Ok(None) };
        let mut table = catalog::refresh(&self.state, Ask::Announced).await;
        let is_known = table.groups.iter().flat_map(|group| &group.nodes).any(|node| hint(*node) == hinted);
        if !is_known && catalog::wait_for_rows(&self.state).await {
            table = catalog::refresh(&self.state, Ask::Announced).await;
        }
        let groups = table.groups.iter().filter(|group| !group.is_own && group.listing.stores_responses);
        let nodes: (Vec<_>, Vec<_>) = groups.flat_map(|it| it.nodes.clone()).partition(|node| hint(*node) == hinted);
        for nodes in <[_; 2]>::from(nodes) {
            let mut replies = stream::iter(nodes).map(&ask).buffer_unordered(CONCURRENCY);
            while let Some((node, reply)) = replies.next().await {
                match reply {
                    Err(loss) if hint(node) == hinted => missing = Err(ApiError::model_lost(&loss)),
                    Ok(StoreReply::Missing) | Err(_) => {}
                    Ok(reply) => return Ok(Some((node, reply))),
                }
            }
        }
        missing
    }

    /// The input and output items of a response and of all before it, oldest first, and the node that has the response.
    /// It stops once they have more than `max_bytes`.
    pub async fn history(&self, id: &str, max_bytes: usize) -> Result<(Vec<StoredJson>, Option<NodeId>), ApiError> {
        let mut all = Vec::new();
        let mut holder = None;
        let mut next = Some(id.to_owned());
        let mut room = Some(max_bytes);
        while let (Some(current), Some(max_bytes)) = (next.take(), room) {
            let call = StoreCall::History { id: current.clone(), max_bytes };
            let Some((node, StoreReply::History { items, previous })) = self.find(&current, call).await? else {
                let error = not_found("Previous response", id, "previous_response_id");
                return Err(ApiError { code: "previous_response_not_found", ..error });
            };
            // Every step takes room, so a chain that leads in a circle ends too.
            room = max_bytes.checked_sub(items.iter().map(|item| item.len()).sum::<usize>().max(1024));
            next = previous;
            holder = holder.or(Some(node));
            all.extend(items);
        }
        if room.is_none() {
            return Err(too_long(max_bytes));
        }
        all.reverse();
        Ok((all, holder))
    }

    /// An output item, for the input item with this `index`.
    pub async fn item(&self, id: &str, index: usize) -> Result<StoredJson, ApiError> {
        match self.find(id, StoreCall::Item(id.into())).await? {
            Some((_, StoreReply::Found(item))) => Ok(item),
            _ => Err(not_found("Item", id, &format!("input[{index}]"))),
        }
    }

    /// The nodes that may store a response of `model`, the best first. A conversation stays with its `holder`.
    pub fn choose(&self, model: &Model, holder: Option<NodeId>) -> Vec<NodeId> {
        let others = match model.own {
            Some(_) if !self.state.responses.is_enabled() => return Vec::new(),
            Some(_) => vec![self.state.member.id()],
            None => model.peers(&self.state, |site| site.group.listing.stores_responses),
        };
        holder.into_iter().chain(others.into_iter().filter(|node| Some(*node) != holder)).collect()
    }
}

/// The input of a running response, which is stored when it has its output.
pub(super) struct PendingEntry {
    pub stores: ResponseStores,
    pub nodes: Vec<NodeId>,
    pub previous: Option<String>,
    pub input: Vec<StoredJson>,
}

impl PendingEntry {
    /// `output` has the items of the `response`, each with its ID.
    pub fn complete(
        self,
        id: String,
        output: Vec<(String, StoredJson)>,
        response: StoredJson,
    ) -> impl Future<Output = ()> + use<> {
        let Self { stores, nodes, previous, input } = self;
        let call = StoreCall::Insert(id, StoredResponse { previous, input, output, response });
        async move {
            let mut losses = 0;
            for node in nodes {
                match stores.ask(node, call.clone()).await {
                    Ok(StoreReply::Done) => return,
                    reply => losses += usize::from(reply.is_err()),
                }
                if losses == MAX_LOSSES {
                    break;
                }
            }
            tracing::warn!("no node has stored a response");
        }
    }
}

pub(super) fn too_long(max_bytes: usize) -> ApiError {
    ApiError::too_long(format!("prompt is too long: its stored items have more than {max_bytes} bytes"), "input")
}

fn not_found(what: &str, id: &str, field: &str) -> ApiError {
    ApiError::field(field, format!("{what} with id '{id}' not found. {NOT_STORED}"))
}
