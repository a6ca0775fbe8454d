//! A node's own models: their names, which never change, and what outlasts each load of one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::updates::state::{Hash, State};
use distkv_engine::node::Saved;

use crate::catalog::{Facts, ListedAdapter, ListedModel, Listing};
use crate::description::{Outline, Packed};
use crate::instance::Instance;
use crate::state::{ServerState, unix_time};
use crate::updates::UpdateRoutes;

/// A model of the node's command line.
pub struct OwnModel {
    /// The served name, which responses use, and then the aliases.
    pub names: Vec<String>,
    /// The path that the model is loaded from.
    pub root: String,
    /// The names and paths of the adapters that are loaded with it.
    pub adapters: Vec<(String, String)>,
    pub routes: UpdateRoutes,
    /// A request may use the KV that others have cached.
    pub reuses_prefixes: bool,
}

pub(crate) struct Host {
    pub models: Vec<(ModelId, OwnModel)>,
    started: u64,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// One for each model.
    latest: Vec<Latest>,
    resident: Option<Arc<Instance>>,
    /// `None` if it is outdated.
    listing: Option<Arc<Listing>>,
}

/// What is known of a model from its latest instance, or else from its files.
struct Latest {
    packed: Packed,
    facts: Option<Facts>,
    state: Option<Arc<State>>,
    saved: Option<Saved>,
}

impl Host {
    /// The models get their IDs from the [member's](crate::peer::Member) `key`.
    pub fn new(models: Vec<(OwnModel, Packed)>, key: &[u8; 32]) -> Self {
        let (mut named, mut inner) = (Vec::new(), Inner::default());
        for (model, packed) in models {
            named.push((ModelId::of(key, &model.names[0]), model));
            inner.latest.push(Latest { packed: inner.shared(packed), facts: None, state: None, saved: None });
        }
        Self { models: named, started: unix_time(), inner: Mutex::new(inner) }
    }

    pub fn index_of(&self, id: ModelId) -> Option<usize> {
        self.models.iter().position(|(other, _)| *other == id)
    }

    pub fn resident(&self) -> Option<Arc<Instance>> {
        self.lock().resident.clone()
    }

    pub fn install(&self, instance: Arc<Instance>) {
        let mut inner = self.lock();
        inner.latest[instance.model].packed = inner.shared(instance.packed.clone());
        (inner.resident, inner.listing) = (Some(instance), None);
    }

    /// Lets go of the resident instance, and keeps its desired state for the next one.
    pub fn vacate(&self) {
        let mut inner = self.lock();
        inner.observe();
        if let Some(instance) = inner.resident.take() {
            inner.latest[instance.model].saved = instance.updates.as_ref().map(|api| api.updates.save());
        }
    }

    pub fn saved(&self, model: ModelId, group: u64) -> Option<Saved> {
        self.lock().latest[self.index_of(model)?].saved.clone().filter(|saved| saved.group == group)
    }

    pub fn outline(&self, model: usize) -> Outline {
        self.lock().latest[model].packed.outline
    }

    pub fn packed(&self, hash: Hash) -> Option<Arc<[u8]>> {
        self.lock().latest.iter().find(|it| it.packed.outline.hash == hash).map(|it| it.packed.bytes.clone())
    }

    /// Returns the same `Arc` for as long as nothing has changed.
    pub fn listing(&self, state: &ServerState) -> Arc<Listing> {
        let mut inner = self.lock();
        inner.observe();
        let Inner { latest, listing, .. } = &mut *inner;
        let listed = |((id, model), latest): (&(ModelId, OwnModel), &Latest)| ListedModel {
            id: *id,
            names: model.names.clone(),
            root: model.root.clone(),
            outline: latest.packed.outline,
            reuses_prefixes: model.reuses_prefixes,
            takes_adapters: model.routes.takes_adapters,
            adapters: match &latest.state {
                Some(state) => ListedAdapter::all_of(state),
                None => model.adapters.iter().map(ListedAdapter::initial).collect(),
            },
            facts: latest.facts,
        };
        let build = || Listing {
            models: self.models.iter().zip(&*latest).map(listed).collect(),
            is_fixed: state.residence.is_none(),
            stores_responses: state.responses.is_enabled(),
            isolates_keys: state.api_keys.separates_caches(),
            created: self.started,
        };
        listing.get_or_insert_with(|| build().into()).clone()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Fine-tunes of one model usually have the same description.
    fn shared(&self, packed: Packed) -> Packed {
        self.latest.iter().map(|it| &it.packed).find(|it| it.outline == packed.outline).cloned().unwrap_or(packed)
    }

    /// Takes note of the resident instance's updates.
    fn observe(&mut self) {
        let Some(instance) = &self.resident else { return };
        let (latest, facts) = (&mut self.latest[instance.model], Some(instance.facts()));
        let state = instance.read_updates(|snapshot| Some(snapshot.state.clone()));
        if latest.facts != facts || latest.state.as_ref().map(Arc::as_ptr) != state.as_ref().map(Arc::as_ptr) {
            (latest.facts, latest.state, self.listing) = (facts, state, None);
        }
    }
}
