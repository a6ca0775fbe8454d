//! Gives a model that has just been loaded the [desired state](distkv_cluster::updates) that its earlier instances
//! have left at any node. Instances that are running share theirs by themselves.

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::control::row::Row;
use distkv_cluster::dispatch::Loss;
use distkv_cluster::updates::state::State;
use distkv_engine::node::Updates;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use futures_util::future::join_all;

use crate::peer::{self, Call};
use crate::state::ServerState;

const MAX_STATE_BYTES: usize = 16 << 20;

/// Call it once the instance has caught up with the running ones, which save their state before they leave.
pub(crate) async fn inherit(state: &ServerState, model: ModelId, updates: &Updates) {
    let own = state.host.saved(model, updates.group());
    let mut held = own.as_ref().map(|saved| saved.adapters.clone()).unwrap_or_default();
    let (id, authority) = (state.member.id(), state.member.authority());
    let knows = |row: &&Row| {
        let is_peer = row.instance != id && row.listing.is_some_and(|listing| listing.authority == authority);
        is_peer && row.residency.as_ref().is_some_and(|row| row.index_of(model).is_some())
    };
    let nodes = Vec::from_iter(state.member.directory.read().ledger.rows().filter(knows).map(|row| row.instance));
    let states = join_all(nodes.iter().map(|node| state_at(state, *node, model, updates.group()))).await;
    let holders = Vec::from_iter(nodes.into_iter().zip(states).filter_map(|(node, state)| Some((node, state?))));
    let mut merged = State::clone(&updates.snapshot().state);
    for state in own.iter().map(|saved| &*saved.state).chain(holders.iter().map(|(_, state)| state)) {
        merged.merge(state.clone());
    }
    for (node, saved) in &holders {
        for id in adapters(saved).filter(|id| adapters(&merged).any(|wanted| wanted == *id)) {
            if held.contains_key(&id) || updates.store.get(id).is_some() {
                continue;
            }
            let call = Call::Adapter(model, updates.group(), id);
            let bytes = peer::call(state, *node, &call, updates.max_adapter_bytes()).await;
            // If no holder delivers it, the instance reports the adapter that it lacks.
            held.extend(bytes.ok().and_then(|bytes| updates.decode_adapter(&bytes, id)).map(|it| (id, it)));
        }
    }
    updates.restore(merged, held).await;
}

async fn state_at(state: &ServerState, node: InstanceId, model: ModelId, group: u64) -> Option<State> {
    let bytes = peer::call(state, node, &Call::State(model, group), MAX_STATE_BYTES).await;
    let decode = |bytes: Vec<u8>| distkv_codec::decode(&bytes).map_err(|_| Loss::Garbage("the state is not valid"));
    bytes.and_then(decode).unwrap_or_else(|loss| {
        tracing::warn!(%node, %loss, "a node has not said which updates it knows of");
        None
    })
}

/// The reply to [`Call::State`].
pub(crate) fn saved_state(state: &ServerState, model: ModelId, group: u64) -> Vec<u8> {
    distkv_codec::to_vec(&state.host.saved(model, group).as_ref().map(|saved| &*saved.state))
}

/// The reply to [`Call::Adapter`].
pub(crate) fn saved_adapter(state: &ServerState, model: ModelId, group: u64, id: AdapterId) -> Vec<u8> {
    state.host.saved(model, group).and_then(|saved| Some(saved.adapters.get(&id)?.encode())).unwrap_or_default()
}

fn adapters(state: &State) -> impl Iterator<Item = AdapterId> {
    state.0.values().flat_map(|register| [register.target(), &register.confirmed]).filter_map(|it| it.value.adapter())
}
