//! A node's own models: their names, and what outlasts each load of one. A model keeps its index for as long as the node
//! runs, even if it leaves the list.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::updates::keeper::Keeper;
use distkv_cluster::updates::state::{Hash, State};
use distkv_engine::node::Updates;

use crate::catalog::{Facts, ListedAdapter, ListedModel, ModelListing};
use crate::description::{Outline, PackedDescription};
use crate::instance::LoadedModel;
use crate::node::{Node, unix_time};
use crate::updates::keeping::Content;
use crate::updates::{TrainerSetup, UpdateRoutes};

/// A model of the node's command line.
#[derive(Clone)]
pub struct OwnModel {
    /// The served name, which responses use, and then the aliases.
    pub names: Vec<String>,
    /// The one of `names` that comes from the model's files, unless the operator has chosen it too.
    pub default_name: Option<String>,
    /// The path that the model is loaded from.
    pub root: String,
    /// The names and paths of the adapters that are loaded with it.
    pub adapters: Vec<(String, String)>,
    pub routes: UpdateRoutes,
    /// A request may use the KV that others have cached.
    pub reuses_prefixes: bool,
    pub is_batch_invariant: bool,
}

pub struct ModelHost {
    /// The models get their IDs from the [member's](crate::peer::Membership) key.
    key: [u8; 32],
    started: u64,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// One for each model.
    latest: Vec<Latest>,
    /// The indices of the models that are listed, in the order of the list.
    list: Vec<usize>,
    residents: Vec<Arc<LoadedModel>>,
    /// `None` if it is outdated.
    listing: Option<Arc<ModelListing>>,
}

/// What is known of a model from its latest instance, or else from its files.
struct Latest {
    id: ModelId,
    own: Arc<OwnModel>,
    /// A task keeps its updates.
    is_followed: bool,
    packed: PackedDescription,
    facts: Option<Facts>,
    /// Its resident instance's state when it was last merged into the keeper.
    observed: Option<Arc<State>>,
    setup: Option<TrainerSetup>,
    keeper: Keeper<Content>,
    /// How often the keeper has got something new from another node.
    received: u64,
}

impl ModelHost {
    pub fn new(models: Vec<(OwnModel, PackedDescription)>, key: &[u8; 32]) -> Self {
        let host = Self { key: *key, started: unix_time(), inner: Mutex::default() };
        host.relist(models.into_iter().map(|(own, packed)| (own, packed, true)));
        host
    }

    /// Replaces the list. Each model is marked if it is new or has changed. A new one gets the next index.
    pub(crate) fn relist(&self, models: impl Iterator<Item = (OwnModel, PackedDescription, bool)>) {
        let mut inner = self.lock();
        inner.list = Vec::new();
        inner.listing = None;
        for (own, packed, has_changed) in models {
            let id = ModelId::of(&self.key, &own.names[0]);
            let own = Arc::new(own);
            let packed = inner.shared(packed);
            let index = inner.latest.iter().position(|it| it.id == id).unwrap_or(inner.latest.len());
            match inner.latest.get_mut(index) {
                Some(known) if has_changed => {
                    (known.own, known.packed, known.facts, known.setup) = (own, packed, None, None)
                }
                Some(_) => {}
                None => {
                    inner.latest.push(Latest {
                        id,
                        own,
                        is_followed: Default::default(),
                        packed,
                        facts: Default::default(),
                        observed: Default::default(),
                        setup: Default::default(),
                        keeper: Default::default(),
                        received: Default::default(),
                    });
                }
            }
            inner.list.push(index);
        }
    }

    /// The indices of the listed models, in the order of the list.
    pub fn list(&self) -> Vec<usize> {
        self.lock().list.clone()
    }

    pub fn own(&self, model: usize) -> Arc<OwnModel> {
        self.lock().latest[model].own.clone()
    }

    pub fn id(&self, model: usize) -> ModelId {
        self.lock().latest[model].id
    }

    /// Returns true only the first time.
    pub(crate) fn begin_following(&self, model: usize) -> bool {
        !std::mem::replace(&mut self.lock().latest[model].is_followed, true)
    }

    /// `None` unless the model is listed.
    pub fn index_of(&self, id: ModelId) -> Option<usize> {
        let inner = self.lock();
        inner.list.iter().copied().find(|index| inner.latest[*index].id == id)
    }

    pub fn resident(&self, model: usize) -> Option<Arc<LoadedModel>> {
        self.lock().residents.iter().find(|instance| instance.model == model).cloned()
    }

    pub fn residents(&self) -> Vec<Arc<LoadedModel>> {
        self.lock().residents.clone()
    }

    pub fn install(&self, instance: Arc<LoadedModel>) {
        let mut inner = self.lock();
        inner.latest[instance.model].packed = inner.shared(instance.packed.clone());
        inner.latest[instance.model].setup = TrainerSetup::of(&instance);
        inner.residents.push(instance);
        inner.listing = None;
    }

    /// Lets go of a model's instance, and keeps its desired state for the next one.
    pub(crate) fn vacate(&self, model: usize) {
        self.observe_adapters(model);
        let mut inner = self.lock();
        inner.observe();
        inner.residents.retain(|instance| instance.model != model);
    }

    /// Keeps the adapters of a model's instance, which may have got them after its state.
    pub(crate) fn observe_adapters(&self, model: usize) {
        let Some(instance) = self.resident(model) else { return };
        if let Some(api) = &instance.updates {
            self.take_from(instance.model, &api.updates);
        }
    }

    /// Keeps the state and the adapters of an instance of `model`.
    pub(crate) fn take_from(&self, model: usize, updates: &Updates) {
        let (state, adapters) = {
            let snapshot = updates.snapshot();
            (snapshot.state.clone(), snapshot.adapters.clone())
        };
        let mut inner = self.lock();
        inner.observe();
        let Inner { latest, listing, .. } = &mut *inner;
        let Latest { keeper, observed, .. } = &mut latest[model];
        if !observed.as_ref().is_some_and(|it| Arc::ptr_eq(it, &state)) && keeper.merge(updates.group(), &state) {
            *listing = None;
        }
        keeper.hold(updates.group(), adapters.into_iter().map(|(id, adapter)| (id, Content::Decoded(adapter))));
    }

    /// `access` must not change a state.
    pub fn with_keeper<T>(&self, model: usize, access: impl FnOnce(&mut Keeper<Content>) -> T) -> T {
        let mut inner = self.lock();
        inner.observe();
        access(&mut inner.latest[model].keeper)
    }

    /// Passes on what another node has sent. `add` returns true if that is new.
    pub fn receive(&self, model: usize, add: impl FnOnce(&mut Keeper<Content>) -> bool) {
        let mut inner = self.lock();
        if add(&mut inner.latest[model].keeper) {
            inner.latest[model].received += 1;
            inner.listing = None;
        }
    }

    /// Rises with everything new that is [received](Self::receive).
    pub fn received(&self, model: usize) -> u64 {
        self.lock().latest[model].received
    }

    /// The update group of the model's latest instance.
    pub fn group(&self, model: usize) -> Option<u64> {
        let mut inner = self.lock();
        inner.observe();
        inner.latest[model].facts?.group
    }

    /// The model's desired state, as far as this node knows it.
    pub fn desired(&self, model: usize) -> Arc<State> {
        let mut inner = self.lock();
        inner.observe();
        inner.latest[model].state()
    }

    /// `None` unless an instance of the model has taken updates.
    pub fn setup(&self, model: usize) -> Option<TrainerSetup> {
        self.lock().latest[model].setup
    }

    pub fn outline(&self, model: usize) -> Outline {
        self.lock().latest[model].packed.outline
    }

    pub fn packed(&self, hash: Hash) -> Option<Arc<[u8]>> {
        self.lock().latest.iter().find(|it| it.packed.outline.hash == hash).map(|it| it.packed.bytes.clone())
    }

    /// Returns the same `Arc` for as long as nothing has changed.
    pub fn listing(&self, state: &Node) -> Arc<ModelListing> {
        let mut inner = self.lock();
        inner.observe();
        let Inner { latest, list, listing, .. } = &mut *inner;
        let listed = |latest @ Latest { id, own: model, .. }: &Latest| ListedModel {
            id: *id,
            names: model.names.clone(),
            default_name: model.default_name.clone(),
            root: model.root.clone(),
            outline: latest.packed.outline,
            reuses_prefixes: model.reuses_prefixes,
            is_batch_invariant: model.is_batch_invariant,
            takes_adapters: model.routes.takes_adapters,
            adapters: ListedAdapter::all_of(&latest.state(), &model.adapters),
            kept: latest.keeper.digests(),
            facts: latest.facts,
        };
        let build = || ModelListing {
            models: list.iter().map(|index| listed(&latest[*index])).collect(),
            is_fixed: state.residence.is_fixed,
            is_local: state.member.places_locally,
            stores_responses: state.stores_responses,
            separation: state.api_keys.separation,
            created: self.started,
        };
        listing.get_or_insert_with(|| build().into()).clone()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Latest {
    /// Until the node has loaded the model, it does not know its update group.
    fn state(&self) -> Arc<State> {
        let kept = self.facts.map_or(self.keeper.latest(), |facts| self.keeper.get(facts.group?));
        kept.map(|kept| kept.state.clone()).unwrap_or_default()
    }
}

impl Inner {
    /// Fine-tunes of one model usually have the same description.
    fn shared(&self, packed: PackedDescription) -> PackedDescription {
        self.latest.iter().map(|it| &it.packed).find(|it| it.outline == packed.outline).cloned().unwrap_or(packed)
    }

    /// Takes note of the resident instances' updates.
    fn observe(&mut self) {
        for instance in &self.residents {
            let latest = &mut self.latest[instance.model];
            let facts = Some(instance.facts());
            let state = instance.read_updates(|snapshot| Some(snapshot.state.clone()));
            if latest.facts != facts || latest.observed.as_ref().map(Arc::as_ptr) != state.as_ref().map(Arc::as_ptr) {
                instance
                    .facts()
                    .group
                    .zip(state.as_ref())
                    .into_iter()
                    .for_each(|(at, it)| _ = latest.keeper.merge(at, it));
                latest.facts = facts;
                latest.observed = state;
                self.listing = None;
            }
        }
    }
}
