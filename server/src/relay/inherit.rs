//! Gives a model that has just been loaded the [desired state](distkv_cluster::updates) that its earlier instances
//! have left at any node. Instances that are running share theirs by themselves.

use std::collections::BTreeMap;

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::updates::state::State;
use distkv_engine::node::{Saved, Updates};
use distkv_kv::name::AdapterId;
use futures_util::future::join_all;

use super::wire::Ask;
use super::{Relay, Upstream, exchange};
use crate::ingress::Loss;

const MAX_STATE_BYTES: usize = 16 << 20;

impl Relay {
    /// Call it once the instance has caught up with the running ones, which save their state before they leave.
    pub(crate) async fn inherit(&self, model: ModelId, updates: &Updates) {
        let own = self.saved(model, updates.group());
        let mut held = own.as_ref().map(|saved| saved.adapters.clone()).unwrap_or_default();
        let knows = |upstream: &Upstream| upstream.residency.as_ref().is_some_and(|row| row.index_of(model).is_some());
        let upstreams = Vec::from_iter(self.upstreams().into_iter().filter(knows));
        let states = join_all(upstreams.iter().map(|upstream| self.state_at(upstream, model, updates.group()))).await;
        let holders = Vec::from_iter(upstreams.iter().zip(states).filter_map(|(it, state)| Some((it, state?))));
        let mut merged = State::clone(&updates.snapshot().state);
        for state in own.iter().map(|saved| &*saved.state).chain(holders.iter().map(|(_, state)| state)) {
            merged.merge(state.clone());
        }
        for (upstream, state) in &holders {
            for id in adapters(state).filter(|id| adapters(&merged).any(|wanted| wanted == *id)) {
                if held.contains_key(&id) || updates.store.get(id).is_some() {
                    continue;
                }
                let ask = Ask::Adapter(model, updates.group(), id);
                let bytes = exchange::fetch(self, upstream, ask, updates.max_adapter_bytes()).await;
                // If no holder delivers it, the instance reports the adapter that it lacks.
                held.extend(bytes.ok().and_then(|bytes| updates.decode_adapter(&bytes, id)).map(|it| (id, it)));
            }
        }
        updates.restore(merged, held).await;
    }

    async fn state_at(&self, upstream: &Upstream, model: ModelId, group: u64) -> Option<State> {
        let bytes = exchange::fetch(self, upstream, Ask::State(model, group), MAX_STATE_BYTES).await;
        let decode = |bytes: Vec<u8>| distkv_codec::decode(&bytes).map_err(|_| Loss::Garbage("the state is not valid"));
        bytes.and_then(decode).unwrap_or_else(|loss| {
            tracing::warn!(node = %upstream.instance, ?loss, "a node has not said which updates it knows of");
            None
        })
    }

    fn saved(&self, model: ModelId, group: u64) -> Option<Saved> {
        self.residence.as_ref()?.saved(model).filter(|saved| saved.group == group)
    }

    /// The reply to [`Ask::State`].
    pub(super) fn saved_state(&self, model: ModelId, group: u64) -> Vec<u8> {
        distkv_codec::to_vec(&self.saved(model, group).as_ref().map(|saved| &*saved.state))
    }

    /// The reply to [`Ask::Adapter`]; empty if this node lacks it.
    pub(super) fn saved_adapter(&self, model: ModelId, group: u64, id: AdapterId) -> Vec<u8> {
        let adapters = self.saved(model, group).map_or_else(BTreeMap::new, |saved| saved.adapters);
        adapters.get(&id).map(|adapter| adapter.encode()).unwrap_or_default()
    }
}

fn adapters(state: &State) -> impl Iterator<Item = AdapterId> {
    state.0.values().flat_map(|register| [register.target(), &register.confirmed]).filter_map(|it| it.value.adapter())
}
