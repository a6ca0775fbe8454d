//! Reconciles the node's [copies](distkv_cluster::updates::keeper) of its models' desired states with those of its peers,
//! and passes them to its instances. Instances that are running also exchange their states by themselves.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::dispatch::Loss;
use distkv_cluster::updates::round::{Pull, Round};
use distkv_cluster::updates::state::{Register, State};
use distkv_engine::node::Updates;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::NodeId;
use distkv_model::adapter::Adapter;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use rand::seq::SliceRandom;

use crate::catalog::{self, Ask, ModelListing};
use crate::node::Node;
use crate::offload::blocking;
use crate::peer::{self, PeerCall};

const MAX_STATE_BYTES: usize = 16 << 20;
/// A node that has not loaded a model does not know how large its adapters can be.
const MAX_ADAPTER_BYTES: usize = 8 << 30;
/// How often a model that has left the list is looked for.
const UNLISTED_INTERVAL: Duration = Duration::from_secs(1);
/// The most nodes that one which is about to leave asks to take its copies.
const MAX_HEIRS: usize = 3;

/// An adapter in a copy. Only an instance can decode and check one.
#[derive(Clone)]
pub enum Content {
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

/// Another node that knows a model.
struct Peer {
    node: NodeId,
    /// Its copies, each with its group and its digest.
    kept: Vec<(u64, u64)>,
    is_fixed: bool,
    is_loaded: bool,
}

/// One of the node's models.
#[derive(Clone, Copy)]
pub struct Keeping<'a> {
    pub state: &'a Arc<Node>,
    pub model: usize,
}

/// Keeps a model's copies up to date for as long as the server runs.
pub async fn follow(state: Arc<Node>, model: usize) {
    let keeping = Keeping { state: &state, model };
    let mut restored = None;
    loop {
        let pause = if state.host.index_of(keeping.id()).is_some() { keeping.round().await } else { UNLISTED_INTERVAL };
        let instance = state.host.resident(model);
        let updates = instance.and_then(|it| Some((it.id, it.updates.as_ref()?.updates.clone())));
        // Until the instance has its group's state, `catch_up` decides what it gets.
        if let Some((id, updates)) = updates.filter(|(_, updates)| updates.snapshot().has_joined) {
            let now = Some((id, state.host.received(model)));
            if std::mem::replace(&mut restored, now) != now {
                keeping.restore(&updates, |_| true).await;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

impl Keeping<'_> {
    fn id(self) -> ModelId {
        self.state.host.id(self.model)
    }

    /// An adapter of the node's copy, in encoded form.
    pub fn adapter(self, group: u64, id: AdapterId) -> Option<Vec<u8>> {
        let content = self.state.host.with_keeper(self.model, |keeper| keeper.get(group)?.adapters.get(&id).cloned());
        Some(content?.encode().into_owned())
    }

    /// The other nodes that know the model, in random order.
    fn peers(self) -> Vec<Peer> {
        let id = self.id();
        let listings = self.state.catalog.peers();
        let contents = self.state.member.directory.read();
        let peer = |(node, listing): (NodeId, Arc<ModelListing>)| {
            let kept = listing.models.iter().find(|model| model.id == id)?.kept.clone();
            let serves =
                contents.ledger.node(node).and_then(|row| row.residency.as_ref()).is_some_and(|it| it.serves(id));
            Some(Peer { node, kept, is_fixed: listing.is_fixed, is_loaded: listing.is_fixed || serves })
        };
        let mut peers = Vec::from_iter(listings.into_iter().filter_map(peer));
        peers.shuffle(&mut rand::rng());
        peers
    }

    /// Gets what the peers advertise. Returns the time until the next round.
    pub(crate) async fn round(self) -> Duration {
        let host = &self.state.host;
        host.observe_adapters(self.model);
        let running = host.resident(self.model).and_then(|it| it.facts().group);
        let mut advertised = Vec::new();
        for Peer { node, kept, is_loaded, .. } in self.peers() {
            let is_member = |group| Some(group) == running && is_loaded;
            advertised.extend(kept.iter().filter(|(group, _)| !is_member(*group)).map(|copy| (node, *copy)));
        }
        self.pull(Round::new(advertised)).await
    }

    async fn pull(self, mut round: Round) -> Duration {
        while let Some(pull) = self.state.host.with_keeper(self.model, |keeper| round.next(keeper)) {
            let has_answered = match pull {
                Pull::State(node, group) => self.pull_state(node, group).await,
                Pull::Adapter(node, group, id) => self.pull_adapter(node, group, id).await,
            };
            round.end(pull, has_answered);
        }
        round.pause()
    }

    /// Resolves once a new instance has applied all that its group and the nodes which keep its state know.
    pub(crate) async fn catch_up(self, updates: &Updates) {
        let group = updates.group();
        let nodes = self.ask_all(updates.group(), false).await;
        self.pull(Round::for_adapters(group, nodes)).await;
        // An instance adds its `--lora-modules` when it joins, unless it knows their names by then.
        self.restore(updates, |register| register.target().order.counter == 0).await;
        updates.catch_up().await;
        self.state.host.take_from(self.model, updates);
        self.restore(updates, |_| true).await;
        updates.applied().await;
        let updates = updates.clone();
        // A panic has been logged.
        if let Ok(Err(error)) = blocking(move || Ok(updates.replace_stale_adapters())).await {
            tracing::error!(%error, "cannot replace an adapter of --lora-modules whose files have changed");
        }
    }

    /// Merges the copies of all nodes that can unload the model, and perhaps of the others too, whatever their listings
    /// say, which lag behind. Returns the nodes that have answered.
    pub async fn ask_all(self, group: u64, asks_fixed: bool) -> Vec<NodeId> {
        catalog::refresh(self.state, Ask::Announced).await;
        let keepers = self.peers().into_iter().filter(|peer| asks_fixed || !peer.is_fixed);
        let ask = async |Peer { node, .. }| self.pull_state(node, group).await.then_some(node);
        join_all(keepers.map(ask)).await.into_iter().flatten().collect()
    }

    /// Resolves once another node has the copy of the node's latest instance, or none can be made to take it.
    pub(crate) async fn hand_over(self) {
        let state = self.state;
        let host = &self.state.host;
        host.observe_adapters(self.model);
        let Some(group) = host.group(self.model).filter(|_| !host.desired(self.model).0.is_empty()) else { return };
        let call = PeerCall::Collect(self.id(), group, state.member.directory.read().own.node());
        let mut peers = self.peers();
        // A node with a fixed model is either a member of the group, which has every update, or has no use for the copy.
        peers.retain(|peer| !peer.is_fixed);
        let calls = peers.iter().take(MAX_HEIRS).map(|peer| peer::call(state, peer.node, &call, 1));
        let mut calls = FuturesUnordered::from_iter(calls);
        while calls.next().await.is_some_and(|reply| reply.unwrap_or_default().is_empty()) {}
    }

    /// Returns false if the node has not answered.
    async fn pull_state(self, node: NodeId, group: u64) -> bool {
        let bytes = peer::call(self.state, node, &PeerCall::State(self.id(), group), MAX_STATE_BYTES).await;
        let decode = |bytes: Vec<u8>| distkv_codec::decode::<State>(&bytes).or(Err(Loss::Garbage("it is not valid")));
        let state = bytes.and_then(decode);
        let state = state.inspect_err(|loss| tracing::debug!(%node, %loss, "cannot get the updates that a node keeps"));
        state.map(|state| self.state.host.receive(self.model, |keeper| keeper.merge(group, &state))).is_ok()
    }

    /// Returns false if the node has not answered.
    async fn pull_adapter(self, node: NodeId, group: u64, id: AdapterId) -> bool {
        let call = PeerCall::Adapter(self.id(), group, id);
        let Ok(bytes) = peer::call(self.state, node, &call, MAX_ADAPTER_BYTES).await else { return false };
        if !bytes.is_empty() {
            self.state.host.receive(self.model, |keeper| {
                keeper.hold(group, [(id, Content::Encoded(bytes.into()))]);
                true
            });
        }
        true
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

/// The reply to [`PeerCall::State`].
pub(crate) fn kept_state(state: &Node, model: ModelId, group: u64) -> Vec<u8> {
    let model = state.host.index_of(model);
    let kept = model.and_then(|model| state.host.with_keeper(model, |keeper| Some(keeper.get(group)?.state.clone())));
    distkv_codec::to_vec(&*kept.unwrap_or_default())
}

/// The reply to [`PeerCall::Collect`].
pub async fn collect(state: &Arc<Node>, model: ModelId, group: u64, from: NodeId) -> Vec<u8> {
    let Some(model) = state.host.index_of(model) else { return Vec::new() };
    let keeping = Keeping { state, model };
    if !state.host.own(model).routes.takes_updates() || !keeping.pull_state(from, group).await {
        return Vec::new();
    }
    keeping.pull(Round::for_adapters(group, [from])).await;
    Vec::from_iter(state.host.with_keeper(model, |keeper| keeper.missing(group).is_empty()).then_some(1))
}

/// The reply to [`PeerCall::Adapter`].
pub(crate) fn kept_adapter(state: &Arc<Node>, model: ModelId, group: u64, id: AdapterId) -> Vec<u8> {
    let Some(model) = state.host.index_of(model) else { return Vec::new() };
    state.host.observe_adapters(model);
    Keeping { state, model }.adapter(group, id).unwrap_or_default()
}
