//! What a node has whichever models are loaded, and what it admits.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use distkv_cluster::control::message::Role;
use distkv_cluster::dispatch::message::OfferRefusal;
use distkv_engine::engine::{EngineStats, Rejected};
use distkv_engine::node::{ClearReport, Snapshot, Updates};
use distkv_engine::updates::KeptAdapters;
use futures_util::future::join_all;
use prometheus_client::registry::Registry;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::accounts::Accounts;
use crate::budget::{self, RequestBudget};
use crate::catalog::{self, ModelCatalog};
use crate::description::{Library, PackedDescription};
use crate::dispatch::held::HeldAdapters;
use crate::dispatch::{self, DispatchDriver, RequestStats};
use crate::error::NodeError;
use crate::host::{ModelHost, OwnModel};
use crate::instance::{Active, Activity, LoadedModel, Monitor, NOT_JOINED};
use crate::key_file::KeyFile;
use crate::keys::{ApiKeys, CacheSeparation, Caller, KeyHolder, Presented};
use crate::offload::blocking;
use crate::peer::Membership;
use crate::residence::{Residence, ResidenceModel};
use crate::updates::keeping::{self, Keeping};

/// Background requests have the budget of the others divided by this.
const BACKGROUND_DIVISOR: usize = 2;

/// Clears the cluster's cache, waiting for at most the given time.
type ClearCache = Arc<dyn Fn(Duration) -> ClearReport + Send + Sync>;

/// Built once, and then shared in an `Arc`.
pub struct Node {
    pub member: Membership,
    pub host: ModelHost,
    pub residence: Arc<Residence>,
    pub catalog: ModelCatalog,
    pub(crate) library: Library,
    pub(crate) ingress: DispatchDriver,
    pub(crate) held_adapters: HeldAdapters,
    pub requests: RequestStats,
    /// For the time in which no model is loaded.
    monitor: Monitor,
    /// The metrics that outlive an instance.
    pub metrics: OnceLock<Registry>,
    ready: Arc<AtomicBool>,
    pub api_keys: ApiKeys,
    pub accounts: Arc<Accounts>,
    /// The cap of a node without models, for all requests that it receives.
    pub max_output_tokens: Option<usize>,
    pub budget: Arc<RequestBudget>,
    /// Background requests may wait for long, and must not hold the other budget meanwhile.
    background_budget: Arc<RequestBudget>,
    /// Its server stores responses, also for other nodes.
    pub(crate) stores_responses: bool,
    pub clear_cache: Option<ClearCache>,
    /// The source of seeds for requests that have none.
    seeds: Option<Mutex<ChaCha8Rng>>,
    /// The node has not been ready yet, and waits for nothing but its own job.
    pub is_starting: AtomicBool,
    draining: AtomicBool,
    pub activity: Activity,
}

impl Node {
    /// Creates a node that knows these `models`, or only lends memory if there are none. The caller sets
    /// `ready` once the node has joined its cluster.
    pub fn new(
        member: Membership,
        residence: Arc<Residence>,
        models: Vec<(OwnModel, PackedDescription)>,
        monitor: Monitor,
        ready: Arc<AtomicBool>,
    ) -> Self {
        Self {
            host: ModelHost::new(models, &member.key),
            ingress: DispatchDriver::new(&member),
            held_adapters: HeldAdapters::default(),
            member,
            residence,
            catalog: ModelCatalog::default(),
            library: Library::new(0),
            requests: RequestStats::default(),
            monitor,
            metrics: OnceLock::new(),
            ready,
            api_keys: ApiKeys::default(),
            max_output_tokens: None,
            accounts: Arc::default(),
            budget: RequestBudget::new(budget::MIN_BYTES),
            background_budget: RequestBudget::new(budget::MIN_BYTES / BACKGROUND_DIVISOR),
            stores_responses: true,
            clear_cache: None,
            seeds: None,
            is_starting: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            activity: Activity::default(),
        }
    }

    /// Starts the node's tasks on the current runtime.
    pub fn start(self: &Arc<Self>) {
        self.metrics.get_or_init(|| {
            let mut registry = Registry::default();
            dispatch::register(self, &mut registry);
            self.accounts.register(&mut registry);
            registry.register(
                "api_key_file_problems",
                "The invalid lines of the API key file, or 1 if the file cannot be used",
                self.api_keys.file.as_ref().map(|file| file.problem_count.clone()).unwrap_or_default(),
            );
            self.residence.register(self, &mut registry);
            registry
        });
        self.residence.start_ticking();
        catalog::current(self);
        dispatch::start(self);
        tokio::spawn(catalog::follow(self.clone()));
        self.api_keys.file.iter().for_each(|file| drop(tokio::spawn(file.clone().watch())));
        self.follow_updates();
    }

    fn follow_updates(self: &Arc<Self>) {
        let new = self.updated_models().filter(|model| self.host.begin_following(*model));
        new.for_each(|model| drop(tokio::spawn(keeping::follow(self.clone(), model))));
    }

    /// Replaces the list of models. Each model is marked if it is new or has changed.
    pub(crate) fn relist(self: &Arc<Self>, models: Vec<(OwnModel, PackedDescription, ResidenceModel, bool)>) {
        let (own, known): (Vec<_>, Vec<_>) =
            models.into_iter().map(|(own, packed, known, is_new)| ((own, packed, is_new), (known, is_new))).unzip();
        // The residence comes first, because a request finds its model's index through the host.
        self.residence.relist(known);
        self.host.relist(own.into_iter());
        catalog::current(self);
        self.follow_updates();
    }

    fn updated_models(&self) -> impl Iterator<Item = usize> {
        self.host.list().into_iter().filter(|model| self.host.own(*model).routes.takes_updates())
    }

    /// Like [`install`](Self::install), for a model that was loaded before the server was built.
    pub fn with_instance(self, instance: LoadedModel) -> Self {
        self.host.install(instance.into());
        self
    }

    /// Call it before the residence is told of a load.
    pub fn install(self: &Arc<Self>, instance: Arc<LoadedModel>) {
        self.host.install(instance);
        catalog::current(self);
    }

    /// Lets go of a model's instance, which must be [idle](Activity::idle).
    pub(crate) fn vacate(&self, model: usize) {
        self.host.vacate(model);
    }

    /// Makes requests without a seed repeatable, if they arrive in the same order at a node that serves alone.
    pub(crate) fn with_seed(mut self, seed: Option<u64>) -> Self {
        self.seeds = seed.map(|seed| Mutex::new(ChaCha8Rng::seed_from_u64(seed)));
        self
    }

    /// A request that is resumed elsewhere needs its seed to sample the same tokens.
    pub fn next_seed(&self) -> u64 {
        let Some(seeds) = &self.seeds else { return rand::random() };
        let seed: u64 = seeds.lock().unwrap_or_else(PoisonError::into_inner).random();
        let contents = self.member.directory.read();
        let mut others = contents.ledger.rows().filter(|row| row.process() != contents.own.node());
        // Nodes with the same option must not give their clients the same samples.
        if others.any(|row| row.profile.role == Role::Engine) { derive_seed(seed, contents.own.node().0) } else { seed }
    }

    /// Clients must send `key` as a bearer token.
    pub fn with_api_key(mut self, key: Option<&str>) -> Self {
        self.api_keys.operator = key.map(|key| blake3::hash(key.as_bytes()));
        self
    }

    /// For a node without other keys: those who are not its own account may send `key`.
    pub fn with_default_api_key(mut self, key: &str) -> Self {
        self.api_keys.default = Some(blake3::hash(key.as_bytes()));
        self
    }

    /// The node's own account needs a key too.
    pub(crate) fn without_owner(mut self) -> Self {
        self.api_keys.binds_owner = true;
        self
    }

    /// Anyone may use all routes.
    pub fn without_authentication(mut self) -> Self {
        self.api_keys.is_open = true;
        self
    }

    /// Also accepts the keys in this file, one per line. The file is reloaded when it changes.
    pub fn with_api_key_file(mut self, path: PathBuf) -> std::io::Result<Self> {
        self.api_keys.file = Some(Arc::new(KeyFile::open(path)?));
        Ok(self)
    }

    pub fn with_cache_separation(mut self, separation: CacheSeparation) -> Self {
        self.api_keys.separation = separation;
        self
    }

    /// The adapters that the node keeps for `model`.
    pub(crate) fn kept_adapters(self: &Arc<Self>, model: usize) -> KeptAdapters {
        let state = Arc::downgrade(self);
        KeptAdapters::new(move |group, id| Keeping { state: &state.upgrade()?, model }.adapter(group, id))
    }

    /// Resolves once a new instance of `model` has applied all that the cluster knows of its `updates`.
    pub(crate) async fn catch_up(self: &Arc<Self>, model: usize, updates: &Updates) {
        Keeping { state: self, model }.catch_up(updates).await;
    }

    /// Gets the updates of all the node's models from its peers. A rolling restart may stop those once this node is ready.
    pub(crate) async fn gather_updates(self: &Arc<Self>) {
        if self.updated_models().next().is_some() {
            catalog::refresh(self, catalog::Ask::Announced).await;
            join_all(self.updated_models().map(|model| Keeping { state: self, model }.round())).await;
        }
    }

    /// Other nodes fetch updates a moment after their calls have returned, and this node may be gone by then.
    pub(crate) async fn hand_over_updates(self: &Arc<Self>) {
        join_all(self.updated_models().map(|model| Keeping { state: self, model }.hand_over())).await;
    }

    /// That of the instance in the node's first seat, or else the node's.
    pub fn monitor(&self) -> Monitor {
        let own = self.member.id();
        let mut residents = self.host.residents().into_iter();
        // After a reload of the list, a node's only model may be in another seat.
        let first = residents.find(|instance| instance.id.node() == own || !self.residence.can_hold_several());
        first.map_or_else(|| self.monitor.clone(), |instance| instance.monitor.clone())
    }

    /// Enables `/cache/clear`. `clear` may block for the time that it is given.
    pub fn with_cache_clearer(mut self, clear: impl Fn(Duration) -> ClearReport + Send + Sync + 'static) -> Self {
        self.clear_cache = Some(Arc::new(clear));
        self
    }

    /// Raises the memory for requests above its default of 512 MiB.
    pub(crate) fn with_request_memory(mut self, bytes: usize) -> Self {
        let bytes = bytes.max(budget::MIN_BYTES);
        self.budget = RequestBudget::new(bytes);
        self.background_budget = RequestBudget::new(bytes / BACKGROUND_DIVISOR);
        self
    }

    pub fn budget_for(&self, is_background: bool) -> &Arc<RequestBudget> {
        if is_background { &self.background_budget } else { &self.budget }
    }

    /// What the operator has to repair.
    pub fn problems(&self) -> Vec<String> {
        let of_keys = self.api_keys.file.as_ref().map(|file| file.problems()).unwrap_or_default();
        let of_keys = of_keys.failure.into_iter().chain(of_keys.lines).map(|it| format!("the API key file: {it}"));
        of_keys.chain(self.accounts.problems()).collect()
    }

    /// Raises the memory for the descriptions of models that are not loaded here above its default of 1 GiB.
    pub(crate) fn with_description_memory(mut self, bytes: usize) -> Self {
        self.library = Library::new(bytes);
        self
    }

    /// The served name of the node's first model, unless `name` selects one of the cluster's models or adapters.
    pub async fn instead_of(self: &Arc<Self>, name: &str) -> Option<String> {
        let table = catalog::refresh(self, catalog::Ask::Adapters).await;
        table
            .resolve(Some(name))
            .is_none()
            .then(|| self.host.list().first().map(|model| self.host.own(*model).names[0].clone()))?
    }

    pub fn stats(&self) -> EngineStats {
        (self.monitor().stats)()
    }

    /// Those of all resident instances.
    pub fn all_stats(&self) -> Vec<EngineStats> {
        let all = Vec::from_iter(self.host.residents().iter().map(|instance| (instance.monitor.stats)()));
        if all.is_empty() { vec![self.stats()] } else { all }
    }

    /// Starts draining: new requests get 503, those of other nodes are handed back, and running ones finish.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::SeqCst);
        self.residence.drain();
    }

    /// Whether [`drain`](Self::drain) was called.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    /// Runs a part of a request, or cancels it at the end of the drain limit.
    pub async fn unless_cut_off<T>(&self, work: impl Future<Output = T>) -> Result<T, NodeError> {
        self.activity.unless_stopped(work).await.ok_or(NodeError::CutOff)
    }

    /// Number of requests in flight.
    pub fn running(&self) -> usize {
        self.activity.count()
    }

    /// Fails unless a request with this key is authorized.
    pub async fn authorize(self: &Arc<Self>, key: Presented) -> Result<Caller, NodeError> {
        self.key_holder(key).await.map(|holder| holder.caller)
    }

    pub async fn key_holder(self: &Arc<Self>, key: Presented) -> Result<KeyHolder, NodeError> {
        let state = self.clone();
        match self.api_keys.file.is_some() && key != Presented::Nothing {
            // A file system that hangs must not take the threads that serve `/health` and signals.
            true => blocking(move || state.api_keys.holder(key)).await,
            false => self.api_keys.holder(key),
        }
    }

    /// Runs a part of a request, or cancels it if its key is revoked.
    pub async fn unless_revoked<T>(&self, key: Presented, work: impl Future<Output = T>) -> Result<T, NodeError> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            error = self.api_keys.revoked(key) => Err(error),
        }
    }

    /// Admits a request, which counts as in flight until the guard is dropped.
    pub fn admit(&self) -> Result<InflightGuard, NodeError> {
        // Counting comes first, so that a drain cannot miss the request.
        let admitted = InflightGuard { _active: self.activity.enter() };
        self.check_ready().map(|()| admitted)
    }

    /// Like [`admit`](Self::admit), but a node that cannot catch up takes updates too, because one may repair that.
    pub fn admit_update(&self) -> Result<InflightGuard, NodeError> {
        let admitted = InflightGuard { _active: self.activity.enter() };
        let has_failed = self.fixed().is_some_and(|instance| instance.read_updates(Snapshot::failure).is_some());
        if has_failed && !self.is_draining() { Ok(admitted) } else { self.check_ready().map(|()| admitted) }
    }

    fn fixed(&self) -> Option<Arc<LoadedModel>> {
        self.residence.is_fixed.then(|| self.host.residents().pop())?
    }

    /// True if the node accepts requests.
    pub fn is_ready(&self) -> bool {
        self.check_ready().is_ok() && !self.residence.is_starting() && self.only_models_refusal().is_none()
    }

    /// Why the instance of the node's only model answers no request, if that is so.
    pub fn only_models_refusal(&self) -> Option<String> {
        let instance = self.host.residents().pop().filter(|_| self.host.list().len() == 1)?;
        instance.unready().filter(|_| instance.read_updates(Snapshot::failure).is_some())
    }

    /// Fails unless the node accepts requests.
    pub fn check_ready(&self) -> Result<(), NodeError> {
        if self.is_draining() {
            return Err(NodeError::Refused(OfferRefusal::Engine(Rejected::Draining)));
        }
        match self.fixed().and_then(|instance| instance.unready()) {
            Some(cause) => Err(NodeError::NotReady(cause)),
            None => self.check_joined(),
        }
    }

    pub fn check_joined(&self) -> Result<(), NodeError> {
        self.ready.load(Ordering::Acquire).then_some(()).ok_or_else(|| NodeError::NotReady(NOT_JOINED.into()))
    }
}

/// Guard that counts a request as in flight.
pub struct InflightGuard {
    _active: Active,
}

pub fn unix_time() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_secs())
}

/// Derives the seed of choice `index`; choice 0 uses `seed` itself. The SplitMix64 finalizer keeps the choices' random
/// streams independent.
pub fn derive_seed(seed: u64, index: u64) -> u64 {
    if index == 0 {
        return seed;
    }
    let mut x = seed.wrapping_add(index.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
