//! State shared by the HTTP handlers. It belongs to the node, and outlives every load of a model.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use distkv_cluster::control::message::Role;
use distkv_engine::engine::EngineStats;
use distkv_engine::node::{ClearReport, Snapshot, Updates};
use distkv_engine::updates::KeptAdapters;
use futures_util::future::join_all;
use prometheus_client::registry::Registry;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::budget::{self, Budget};
use super::catalog::{self, Catalog};
use super::conversation::images::{ImageReader, MAX_BODY_BYTES_WITH_IMAGES};
use super::description::{Library, Packed};
use super::dispatch::held::HeldAdapters;
use super::dispatch::{self, Ingress, RequestStats};
use super::error::ApiError;
use super::host::{Host, OwnModel};
use super::instance::{Active, Activity, Instance, Monitor, NOT_JOINED};
use super::key_file::KeyFile;
use super::keys::{ApiKeys, CacheSeparation, Caller, Presented};
use super::offload::blocking;
use super::peer::Member;
use super::request::derive_seed;
use super::residence::{KnownModel, Residence};
use super::responses::ResponseStore;
use super::updates::keeping::{self, Keeping};

/// Clears the cluster's cache, waiting for at most the given time.
type ClearCache = Arc<dyn Fn(Duration) -> ClearReport + Send + Sync>;

/// Built once, then passed to a [`Server`](super::Server) in an `Arc`.
pub struct ServerState {
    pub(super) member: Member,
    pub(super) host: Host,
    pub(super) residence: Arc<Residence>,
    pub(super) catalog: Catalog,
    pub(super) library: Library,
    pub(super) ingress: Ingress,
    pub(super) held_adapters: HeldAdapters,
    pub(super) requests: RequestStats,
    /// For the time in which no model is loaded.
    monitor: Monitor,
    /// The metrics that outlive an instance.
    pub(super) metrics: OnceLock<Registry>,
    ready: Arc<AtomicBool>,
    pub(super) api_keys: ApiKeys,
    /// CORS origins allowed in addition to localhost.
    pub(super) origins: Vec<String>,
    /// For a model that takes no images.
    pub(super) max_body_bytes: usize,
    pub(super) budget: Arc<Budget>,
    pub(super) images: ImageReader,
    pub(super) drain_limit: Duration,
    pub(super) keep_alive: Duration,
    pub(super) responses: ResponseStore,
    pub(super) clear_cache: Option<ClearCache>,
    /// The source of seeds for requests that have none.
    seeds: Option<Mutex<ChaCha8Rng>>,
    draining: AtomicBool,
    pub(super) activity: Activity,
}

impl ServerState {
    /// Creates the state of a node that knows these `models`, or only lends memory if there are none. The caller sets
    /// `ready` once the node has joined its cluster.
    pub fn new(
        member: Member,
        residence: Arc<Residence>,
        models: Vec<(OwnModel, Packed)>,
        monitor: Monitor,
        ready: Arc<AtomicBool>,
    ) -> Self {
        Self {
            host: Host::new(models, &member.key),
            ingress: Ingress::new(&member),
            held_adapters: HeldAdapters::default(),
            member,
            residence,
            catalog: Catalog::default(),
            library: Library::new(0),
            requests: RequestStats::default(),
            monitor,
            metrics: OnceLock::new(),
            ready,
            api_keys: ApiKeys::default(),
            origins: Vec::new(),
            max_body_bytes: 32 << 20,
            budget: Budget::new(budget::MIN_BYTES),
            images: ImageReader::default(),
            drain_limit: Duration::from_secs(300),
            keep_alive: Duration::from_secs(15),
            responses: ResponseStore::new(256 << 20),
            clear_cache: None,
            seeds: None,
            draining: AtomicBool::new(false),
            activity: Activity::default(),
        }
    }

    /// Starts the node's tasks on the current runtime.
    pub(super) fn start(self: &Arc<Self>) {
        self.metrics.get_or_init(|| {
            let mut registry = Registry::default();
            dispatch::register(self, &mut registry);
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
    pub fn relist(self: &Arc<Self>, models: Vec<(OwnModel, Packed, KnownModel, bool)>) {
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
    pub fn with_instance(self, instance: Instance) -> Self {
        self.host.install(instance.into());
        self
    }

    /// Call it before the residence is told of a load.
    pub fn install(self: &Arc<Self>, instance: Arc<Instance>) {
        self.host.install(instance);
        catalog::current(self);
    }

    /// Lets go of a model's instance, which must be [idle](Activity::idle).
    pub fn vacate(&self, model: usize) {
        self.host.vacate(model);
    }

    /// Makes requests without a seed repeatable, if they arrive in the same order at a node that serves alone.
    pub fn with_seed(mut self, seed: Option<u64>) -> Self {
        self.seeds = seed.map(|seed| Mutex::new(ChaCha8Rng::seed_from_u64(seed)));
        self
    }

    /// A request that is resumed elsewhere needs its seed to sample the same tokens.
    pub(super) fn next_seed(&self) -> u64 {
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
    pub fn without_owner(mut self) -> Self {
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

    /// Allows these CORS origins; `*` allows all. Localhost is always allowed.
    pub fn with_origins(mut self, origins: Vec<String>) -> Self {
        self.origins = origins;
        self
    }

    /// The adapters that the node keeps for `model`.
    pub fn kept_adapters(self: &Arc<Self>, model: usize) -> KeptAdapters {
        let state = Arc::downgrade(self);
        KeptAdapters::new(move |group, id| Keeping { state: &state.upgrade()?, model }.adapter(group, id))
    }

    /// Resolves once a new instance of `model` has applied all that the cluster knows of its `updates`.
    pub async fn catch_up(self: &Arc<Self>, model: usize, updates: &Updates) {
        Keeping { state: self, model }.catch_up(updates).await;
    }

    /// Gets the updates of all the node's models from its peers. A rolling restart may stop those once this node is ready.
    pub async fn gather_updates(self: &Arc<Self>) {
        if self.updated_models().next().is_some() {
            catalog::refresh(self, catalog::Ask::Announced).await;
            join_all(self.updated_models().map(|model| Keeping { state: self, model }.round())).await;
        }
    }

    /// Other nodes fetch updates a moment after their calls have returned, and this node may be gone by then.
    pub(super) async fn hand_over_updates(self: &Arc<Self>) {
        join_all(self.updated_models().map(|model| Keeping { state: self, model }.hand_over())).await;
    }

    /// That of the instance in the node's first seat, or else the node's.
    pub(super) fn monitor(&self) -> Monitor {
        let (own, mut residents) = (self.member.id(), self.host.residents().into_iter());
        // After a reload of the list, a node's only model may be in another seat.
        let first = residents.find(|instance| instance.id.node() == own || !self.residence.can_hold_several());
        first.map_or_else(|| self.monitor.clone(), |instance| instance.monitor.clone())
    }

    /// Enables `/cache/clear`. `clear` may block for the time that it is given.
    pub fn with_cache_clearer(mut self, clear: impl Fn(Duration) -> ClearReport + Send + Sync + 'static) -> Self {
        self.clear_cache = Some(Arc::new(clear));
        self
    }

    /// Sets how the images for the node's own models are read. By default, no URL is fetched.
    pub fn with_image_reader(mut self, images: ImageReader) -> Self {
        self.images = images;
        self
    }

    /// Sets the maximum request body size in bytes (default 32 MiB) for models that take no images.
    pub fn with_max_body_bytes(mut self, limit: usize) -> Self {
        self.max_body_bytes = limit;
        self
    }

    /// The limit on a body whose model is not known yet.
    pub(super) fn max_upload_bytes(&self) -> usize {
        if self.catalog.table().takes_images { MAX_BODY_BYTES_WITH_IMAGES } else { self.max_body_bytes }
    }

    /// Raises the memory for requests above its default of 512 MiB.
    pub fn with_request_memory(mut self, bytes: usize) -> Self {
        self.budget = Budget::new(bytes.max(budget::MIN_BYTES));
        self
    }

    /// Raises the memory for the descriptions of models that are not loaded here above its default of 1 GiB.
    pub fn with_description_memory(mut self, bytes: usize) -> Self {
        self.library = Library::new(bytes);
        self
    }

    /// Sets the memory for stored responses in bytes (default 256 MiB); 0 stores none.
    pub fn with_response_store(mut self, bytes: usize) -> Self {
        self.responses = ResponseStore::new(bytes);
        self
    }

    /// Sets the longest silence of a stream (default 15 s). Proxies and agents would otherwise give up during a long
    /// prefill, or a tool call that cannot be streamed.
    pub fn with_keep_alive(mut self, interval: Duration) -> Self {
        self.keep_alive = interval;
        self
    }

    /// Sets how long shutdown waits for requests and connections to finish (default 5 minutes), so that a client that
    /// stopped reading cannot block it.
    pub fn with_drain_limit(mut self, limit: Duration) -> Self {
        self.drain_limit = limit;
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
    pub(super) fn all_stats(&self) -> Vec<EngineStats> {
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
    pub(super) async fn unless_cut_off<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        self.activity.unless_stopped(work).await.ok_or_else(ApiError::cut_off)
    }

    /// Number of requests in flight.
    pub fn running(&self) -> usize {
        self.activity.count()
    }

    /// Fails unless a request with this key is authorized.
    pub(super) async fn authorize(self: &Arc<Self>, key: Presented) -> Result<Caller, ApiError> {
        let state = self.clone();
        let caller = match self.api_keys.file.is_some() {
            // A file system that hangs must not take the threads that serve `/health` and signals.
            true => blocking(move || Ok(state.api_keys.caller(key))).await?,
            false => self.api_keys.caller(key),
        };
        caller.ok_or_else(ApiError::unauthorized)
    }

    /// Admits a request, which counts as in flight until the guard is dropped.
    pub(super) fn admit(&self) -> Result<InflightGuard, ApiError> {
        // Counting comes first, so that a drain cannot miss the request.
        let admitted = InflightGuard { _active: self.activity.enter() };
        self.check_ready().map(|()| admitted)
    }

    /// Like [`admit`](Self::admit), but a node that cannot catch up takes updates too, because one may repair that.
    pub(super) fn admit_update(&self) -> Result<InflightGuard, ApiError> {
        let admitted = InflightGuard { _active: self.activity.enter() };
        let has_failed = self.fixed().is_some_and(|instance| instance.read_updates(Snapshot::failure).is_some());
        if has_failed && !self.is_draining() { Ok(admitted) } else { self.check_ready().map(|()| admitted) }
    }

    fn fixed(&self) -> Option<Arc<Instance>> {
        self.residence.is_fixed.then(|| self.host.residents().pop())?
    }

    /// True if the node accepts requests.
    pub fn is_ready(&self) -> bool {
        self.check_ready().is_ok() && !self.residence.is_starting() && self.only_models_refusal().is_none()
    }

    /// Why the instance of the node's only model answers no request, if that is so.
    pub(super) fn only_models_refusal(&self) -> Option<String> {
        let instance = self.host.residents().pop().filter(|_| self.host.list().len() == 1)?;
        instance.unready().filter(|_| instance.read_updates(Snapshot::failure).is_some())
    }

    /// Fails unless the node accepts requests.
    pub(super) fn check_ready(&self) -> Result<(), ApiError> {
        if self.is_draining() {
            return Err(ApiError::draining());
        }
        match self.fixed().and_then(|instance| instance.unready()) {
            Some(cause) => Err(ApiError::not_ready(&cause)),
            None => self.check_joined(),
        }
    }

    pub(super) fn check_joined(&self) -> Result<(), ApiError> {
        self.ready.load(Ordering::Acquire).then_some(()).ok_or_else(|| ApiError::not_ready(NOT_JOINED))
    }
}

/// Guard that counts a request as in flight.
pub(super) struct InflightGuard {
    _active: Active,
}

pub(super) fn unix_time() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_secs())
}
