//! Reconciles the node's [copies](distkv_cluster::updates::keeper) of its models' desired states with those of its peers,
//! and passes them to its instances. Instances that are running also exchange their states by themselves.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::dispatch::Loss;
use distkv_cluster::updates::state::{Register, State};
use distkv_engine::node::Updates;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use distkv_model::adapter::Adapter;
use futures_util::future::join_all;
use rand::seq::SliceRandom;

use crate::catalog::{self, Ask, Site};
use crate::job::blocking;
use crate::peer::{self, Call};
use crate::state::ServerState;

const MAX_STATE_BYTES: usize = 16 << 20;
/// A node that has not loaded a model does not know how large its adapters can be.
const MAX_ADAPTER_BYTES: usize = 8 << 30;
const TICK: Duration = Duration::from_millis(100);
/// The pause after a round that has not got everything.
const BACKOFF: Duration = Duration::from_secs(1);
/// The most nodes that a round asks for one state or one adapter.
const MAX_SOURCES: usize = 3;

/// An adapter in a copy. Only an instance can decode and check one.
#[derive(Clone)]
pub(crate) enum Content {
    Decoded(Arc<Adapter>),
    Encoded(Arc<Vec<u8>>),
}

impl Content {
    fn encode(&self) -> Cow<'_, [u8]> {
        match self {
            Self::Decoded(adapter) => adapter.encode().into(),
            Self::Encoded(bytes) => bytes[..].into(),
        }
    }
}

/// One of the node's models.
#[derive(Clone, Copy)]
pub(crate) struct Keeping<'a> {
    pub state: &'a Arc<ServerState>,
    pub model: usize,
}

/// Keeps a model's copies up to date for as long as the server runs.
pub(crate) async fn follow(state: Arc<ServerState>, model: usize) {
    let keeping = Keeping { state: &state, model };
    let mut restored = None;
    loop {
        let is_complete = state.host.index_of(keeping.id()).is_some() && keeping.round().await;
        let instance = state.host.resident().filter(|instance| instance.model == model);
        if let Some((id, updates)) = instance.and_then(|it| Some((it.id, it.updates.as_ref()?.updates.clone()))) {
            let now = Some((id, state.host.received(model)));
            if std::mem::replace(&mut restored, now) != now {
                keeping.restore(&updates, |_| true).await;
            }
        }
        tokio::time::sleep(if is_complete { TICK } else { BACKOFF }).await;
    }
}

impl Keeping<'_> {
    fn id(self) -> ModelId {
        self.state.host.id(self.model)
    }

    /// The other nodes that know the model, in random order.
    fn peers(self) -> Vec<(InstanceId, Site)> {
        let (table, mut peers) = (self.state.catalog.table(), Vec::new());
        for site in table.sites().filter(|it| !it.group.is_own && it.id == self.id() && self.state.member.trusts_peers)
        {
            peers.extend(site.group.nodes.iter().map(|node| (*node, site.clone())));
        }
        peers.shuffle(&mut rand::rng());
        peers
    }

    /// Gets what the peers advertise. Returns false if some of that is still missing.
    pub async fn round(self) -> bool {
        let host = &self.state.host;
        host.observe_adapters();
        let running = host.resident().filter(|it| it.model == self.model).and_then(|it| it.facts().group);
        let mut sources = BTreeMap::<_, Vec<_>>::new();
        for (node, site) in self.peers() {
            let is_member = |group| Some(group) == running && catalog::is_loaded(self.state, &site, node);
            for (group, digest) in site.kept.iter().filter(|(group, _)| !is_member(*group)) {
                sources.entry((*group, *digest)).or_default().push(node);
            }
        }
        let mut is_complete = true;
        for (&(group, digest), nodes) in &sources {
            let mut nodes = nodes.iter().take(MAX_SOURCES);
            while host.with_keeper(self.model, |keeper| keeper.lacks(group, digest)) {
                match nodes.next() {
                    Some(node) if self.pull_state(*node, group).await => break,
                    Some(_) => {}
                    None => {
                        is_complete = false;
                        break;
                    }
                }
            }
        }
        for (group, _) in host.with_keeper(self.model, |keeper| keeper.digests()) {
            // Nodes with an earlier state still hold the adapters that have not changed since.
            let nodes = sources.range((group, 0)..=(group, u64::MAX)).flat_map(|(_, it)| it.iter().take(MAX_SOURCES));
            is_complete &= self.pull_adapters(group, &Vec::from_iter(nodes.copied())).await;
        }
        is_complete
    }

    /// Resolves once a new instance has applied all that its group and the nodes which keep its state know.
    pub async fn catch_up(self, updates: &Updates) {
        let (group, nodes) = (updates.group(), self.ask_all(updates.group(), false).await);
        self.pull_adapters(group, &nodes).await;
        // An instance adds its `--lora-modules` when it joins, unless it knows their names by then.
        self.restore(updates, |register| register.target().order.counter == 0).await;
        updates.catch_up().await;
        self.state.host.take_from(self.model, updates);
        self.restore(updates, |_| true).await;
        updates.applied().await;
    }

    /// Merges the copies of all nodes that can unload the model, and perhaps of the others too, whatever their listings
    /// say, which lag behind. Returns the nodes that have answered.
    pub async fn ask_all(self, group: u64, asks_fixed: bool) -> Vec<InstanceId> {
        catalog::refresh(self.state, Ask::Announced).await;
        let keepers = self.peers().into_iter().filter(|(_, site)| asks_fixed || !site.group.listing.is_fixed);
        let ask = async |(node, _)| self.pull_state(node, group).await.then_some(node);
        join_all(keepers.map(ask)).await.into_iter().flatten().collect()
    }

    /// Returns false if the node has not answered.
    async fn pull_state(self, node: InstanceId, group: u64) -> bool {
        let bytes = peer::call(self.state, node, &Call::State(self.id(), group), MAX_STATE_BYTES).await;
        let decode = |bytes: Vec<u8>| distkv_codec::decode::<State>(&bytes).or(Err(Loss::Garbage("it is not valid")));
        let state = bytes.and_then(decode);
        let state = state.inspect_err(|loss| tracing::debug!(%node, %loss, "cannot get the updates that a node keeps"));
        state.map(|state| self.state.host.receive(self.model, |keeper| keeper.merge(group, &state))).is_ok()
    }

    /// Returns false if `nodes` were asked in vain.
    async fn pull_adapters(self, group: u64, nodes: &[InstanceId]) -> bool {
        let missing = || self.state.host.with_keeper(self.model, |keeper| keeper.missing(group));
        for node in nodes {
            for id in missing() {
                match peer::call(self.state, *node, &Call::Adapter(self.id(), group, id), MAX_ADAPTER_BYTES).await {
                    Ok(bytes) if bytes.is_empty() => {}
                    Ok(bytes) => self.state.host.receive(self.model, |keeper| {
                        keeper.hold(group, [(id, Content::Encoded(bytes.into()))]);
                        true
                    }),
                    Err(_) => break,
                }
            }
        }
        nodes.is_empty() || missing().is_empty()
    }

    /// Merges the entries of the node's copy that are `wanted` into an instance's state.
    async fn restore(self, updates: &Updates, wanted: fn(&Register) -> bool) {
        let kept = self.state.host.with_keeper(self.model, |keeper| keeper.get(updates.group()).cloned());
        let (Some(kept), instance) = (kept, updates.clone()) else { return };
        let mut state = State::clone(&kept.state);
        state.0.retain(|_, register| wanted(register));
        let named = BTreeSet::from_iter(state.adapter_ids());
        // The instance may have other limits than the one that has loaded an adapter. It reports those that it lacks.
        let check = move |(id, content): (AdapterId, Content)| {
            instance.store.get(id).or_else(|| instance.decode_adapter(&content.encode(), id))
        };
        let adapters = kept.adapters.into_iter().filter(move |(id, _)| named.contains(id));
        if let Ok(adapters) = blocking(move || Ok(adapters.filter_map(check).collect())).await {
            updates.restore(state, adapters).await;
        }
    }
}

/// The reply to [`Call::State`].
pub(crate) fn kept_state(state: &ServerState, model: ModelId, group: u64) -> Vec<u8> {
    let model = state.host.index_of(model).filter(|_| state.member.trusts_peers);
    let kept = model.and_then(|model| state.host.with_keeper(model, |keeper| Some(keeper.get(group)?.state.clone())));
    distkv_codec::to_vec(&*kept.unwrap_or_default())
}

/// The reply to [`Call::Adapter`].
pub(crate) fn kept_adapter(state: &ServerState, model: ModelId, group: u64, id: AdapterId) -> Vec<u8> {
    state.host.observe_adapters();
    let model = state.host.index_of(model).filter(|_| state.member.trusts_peers);
    let find = |model| state.host.with_keeper(model, |keeper| keeper.get(group)?.adapters.get(&id).cloned());
    model.and_then(find).map(|content| content.encode().into_owned()).unwrap_or_default()
}
