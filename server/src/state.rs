//! State shared by the HTTP handlers.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use distkv_engine::engine::{EngineHandle, EngineStats};
use distkv_engine::node::{ClearReport, Snapshot, Updates};
use distkv_kv::name::Salt;
use distkv_kv::rblock::InstanceId;
use distkv_model::adapter::Adapter;
use distkv_model::chat::{Chat, Prompt};
use distkv_model::load::EmbeddingConfig;
use distkv_model::sampler::SamplingParams;
use distkv_model::structured_output::{Constraint, GrammarError};
use distkv_model::tokenizer::Purpose;
use distkv_model::vision::{ImageFile, PromptImage};
use futures_util::future::OptionFuture;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use tokio::sync::watch;

use super::budget::{self, Budget, Reservation};
use super::conversation::images::{Attachments, ImageInput, MAX_BODY_BYTES_WITH_IMAGES};
use super::error::ApiError;
use super::keys::ApiKeys;
use super::metrics::Metrics;
use super::parser::Parsers;
use super::policy::Policy;
use super::relay::Relay;
use super::request::derive_seed;
use super::residence::Residence;
use super::responses::ResponseStore;
use super::updates::UpdateApi;
use crate::ingress::Runner;

/// Tokenizer, chat template and grammar compiler: everything the server needs from a model besides the engine.
pub trait TextModel: Send + Sync {
    /// Tokenizes `text`; `add_special` adds the model's BOS and EOS tokens, if it uses them.
    fn encode(&self, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>>;
    /// Like [`encode`](Self::encode), for a client's text: within the limits of `purpose`.
    fn encode_for(&self, purpose: Purpose, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>>;
    fn decode(&self, tokens: &[u32], skip_special: bool) -> anyhow::Result<String>;
    /// Creates an incremental detokenizer.
    fn stream(&self, skip_special: bool) -> Box<dyn TextStream + '_>;
    /// The display text of one token.
    fn token_text(&self, id: u32) -> String;
    /// The raw bytes of one token, which may not be valid UTF-8.
    fn token_bytes(&self, id: u32) -> Vec<u8>;
    /// Whether `id` is a control token. These are omitted from the output text by default.
    fn is_control(&self, id: u32) -> bool;
    /// Renders and tokenizes a chat; `template` overrides the model's chat template. Errors (an invalid chat, or no
    /// template) are returned to the client.
    fn prompt(
        &self,
        chat: &Chat,
        template: Option<&str>,
        add_special: bool,
        purpose: Purpose,
    ) -> anyhow::Result<Prompt>;
    /// Set if the model takes images.
    fn images(&self) -> Option<&ImageInput> {
        None
    }
    /// Like [`prompt`](Self::prompt), for a chat with marks for `files`. Only for a model that takes images.
    fn prompt_with_images(
        &self,
        chat: &Chat,
        files: &[Option<ImageFile>],
        template: Option<&str>,
        add_special: bool,
        purpose: Purpose,
    ) -> anyhow::Result<(Prompt, Vec<PromptImage>)> {
        let _ = (chat, files, template, add_special, purpose);
        anyhow::bail!("this model takes no images")
    }
    /// The text of [`prompt`](Self::prompt), without the cost of tokenizing it.
    fn render(&self, chat: &Chat, template: Option<&str>) -> anyhow::Result<String>;
    /// Compiles a structured output grammar. The error names the invalid or unsupported construct.
    fn compile(&self, grammar: &str) -> Result<Constraint, GrammarError>;
    /// The text of the BOS and EOS tokens.
    fn bos_eos(&self) -> [Option<String>; 2];
    /// Whether requests may supply their own chat template. A malicious template can exhaust memory.
    fn trusts_templates(&self) -> bool;
    /// The source of the chat template, if the model has one.
    fn template(&self) -> Option<&str>;
    /// Output formats that override what the chat template implies.
    fn parsers(&self) -> Parsers {
        Parsers::default()
    }
}

/// An incremental detokenizer.
pub trait TextStream: Send {
    /// The text that `id` completes, if any.
    fn push(&mut self, id: u32) -> anyhow::Result<Option<String>>;
    /// Flushes the buffered text after the last token.
    fn finish(&mut self) -> String;
}

/// The model a node serves.
#[derive(Clone)]
pub struct Model {
    pub engine: EngineHandle,
    /// Tokenizer and chat template.
    pub text: Arc<dyn TextModel>,
    /// The name listed by `/v1/models`.
    pub name: String,
    /// The path the model was loaded from, which requests may use as its name.
    pub root: String,
    /// Other names that requests may use.
    pub aliases: Vec<String>,
    /// Maximum context length in tokens, prompt plus completion.
    pub max_len: usize,
    /// Vocabulary size.
    pub vocab: usize,
    /// Tokens that end a generation.
    pub eos: Vec<u32>,
    /// Default sampling parameters (from generation_config.json).
    pub defaults: SamplingParams,
    /// Set for an embedding model.
    pub embedding: Option<EmbeddingConfig>,
    /// Set if a request has named an adapter, whose name is then `name`.
    pub adapter: Option<Arc<Adapter>>,
}

impl Model {
    pub(super) fn is_named(&self, name: &str) -> bool {
        let is_root = !name.is_empty() && Path::new(name) == Path::new(&self.root);
        name == self.name || self.aliases.iter().any(|alias| alias == name) || is_root
    }

    /// The purpose of tokenizing on routes that only count or list tokens.
    pub(super) fn counting(&self) -> Purpose {
        Purpose::Count { context: self.max_len }
    }
}

/// A client that reads nothing for less time never counts as stalled.
const MIN_STALL: Duration = Duration::from_secs(5);

/// Returns the current engine statistics.
pub type Stats = Arc<dyn Fn() -> EngineStats + Send + Sync>;
/// Returns the JSON body of `/cluster`.
pub type Cluster = Arc<dyn Fn() -> Value + Send + Sync>;

/// Returns this instance if others in its cluster run a model too.
type AmongEngines = Box<dyn Fn() -> Option<InstanceId> + Send + Sync>;

/// Clears the cluster's cache, waiting for at most the given time.
type ClearCache = Arc<dyn Fn(Duration) -> ClearReport + Send + Sync>;

/// State shared by the handlers. Built once, then passed to [`serve`](super::serve) in an `Arc`.
pub struct ServerState {
    pub(super) model: Option<Model>,
    pub(super) stats: Stats,
    pub(super) cluster: Cluster,
    ready: Arc<AtomicBool>,
    pub(super) api_keys: ApiKeys,
    /// CORS origins allowed in addition to localhost.
    pub(super) origins: Vec<String>,
    pub(super) max_body_bytes: usize,
    pub(super) budget: Arc<Budget>,
    pub(super) drain_limit: Duration,
    pub(super) keep_alive: Duration,
    pub(super) metrics: Arc<Metrics>,
    pub(super) responses: Arc<ResponseStore>,
    pub(super) runner: Option<Arc<Runner>>,
    pub(super) relay: Option<Arc<Relay>>,
    pub(super) residence: Option<Arc<Residence>>,
    /// With a residence: whether its first load has ended.
    has_started: AtomicBool,
    pub(super) clear_cache: Option<ClearCache>,
    pub(super) updates: Option<UpdateApi>,
    /// Unix time at startup, reported as `created` by `/v1/models`.
    pub(super) started: u64,
    /// The source of seeds for requests that have none.
    seeds: Option<(Arc<Mutex<ChaCha8Rng>>, AmongEngines)>,
    pub(super) policy: Policy,
    reuses_prefixes: bool,
    draining: AtomicBool,
    /// The node itself ends, so it hands back the requests of other nodes.
    is_leaving: AtomicBool,
    /// The error of the requests that have been cut off.
    cut_off: watch::Sender<Option<ApiError>>,
    inflight: watch::Sender<usize>,
}

impl ServerState {
    /// Creates the state of a node that serves `model`, or only lends memory if `model` is `None`. The caller sets
    /// `ready` once the node can accept requests.
    pub fn new(model: Option<Model>, stats: Stats, cluster: Cluster, ready: Arc<AtomicBool>) -> Self {
        let name = model.as_ref().map(|model| model.name.as_str()).unwrap_or_default();
        let metrics = Arc::new(Metrics::with_model_name(stats.clone(), name));
        let takes_images = model.as_ref().is_some_and(|model| model.text.images().is_some());
        Self {
            model,
            stats,
            cluster,
            ready,
            api_keys: ApiKeys::default(),
            origins: Vec::new(),
            max_body_bytes: if takes_images { MAX_BODY_BYTES_WITH_IMAGES } else { 32 << 20 },
            budget: Budget::new(budget::MIN_BYTES),
            drain_limit: Duration::from_secs(300),
            keep_alive: Duration::from_secs(15),
            metrics,
            responses: Arc::new(ResponseStore::new(256 << 20)),
            runner: None,
            relay: None,
            residence: None,
            has_started: AtomicBool::new(false),
            clear_cache: None,
            updates: None,
            started: unix_time(),
            seeds: None,
            policy: Policy::default(),
            reuses_prefixes: true,
            draining: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            cut_off: watch::Sender::new(None),
            inflight: watch::Sender::new(0),
        }
    }

    /// Makes requests without a seed repeatable, if they arrive in the same order at a node that serves alone. `among_engines`
    /// returns the instance while it is not alone; its seeds then differ from those of the others.
    pub fn with_seed(
        mut self,
        seed: Option<u64>,
        among_engines: impl Fn() -> Option<InstanceId> + Send + Sync + 'static,
    ) -> Self {
        self.seeds =
            seed.map(|seed| (Arc::new(Mutex::new(ChaCha8Rng::seed_from_u64(seed))), Box::new(among_engines) as _));
        self
    }

    pub(super) fn next_seed(&self) -> Option<u64> {
        let (seeds, among_engines) = self.seeds.as_ref()?;
        let seed: u64 = seeds.lock().unwrap_or_else(PoisonError::into_inner).random();
        Some(among_engines().map_or(seed, |instance| derive_seed(seed, instance.0)))
    }

    pub fn with_policy(mut self, policy: Policy) -> Self {
        self.policy = policy;
        self
    }

    /// Sets whether a request may use the KV that others have cached.
    pub fn with_prefix_reuse(mut self, reuses: bool) -> Self {
        self.reuses_prefixes = reuses;
        self
    }

    /// The salt for the engine. Without prefix reuse, no two requests have the same.
    pub(super) fn salt(&self, requested: Salt) -> Salt {
        if self.reuses_prefixes { requested } else { requested.with(&rand::random::<[u8; 16]>()) }
    }

    /// Clients must send `key` as a bearer token.
    pub fn with_api_key(mut self, key: Option<&str>) -> Self {
        self.api_keys.set(key);
        self
    }

    /// Also accepts the keys in this file, one per line. The file is reloaded when it changes.
    pub fn with_api_key_file(mut self, path: PathBuf) -> std::io::Result<Self> {
        self.api_keys.set_file(path)?;
        Ok(self)
    }

    /// Gives each API key its own prefix cache. Returns `None` if no keys have been set.
    pub fn with_cache_per_api_key(mut self) -> Option<Self> {
        self.api_keys.separate_caches().then_some(self)
    }

    /// Allows these CORS origins; `*` allows all. Localhost is always allowed.
    pub fn with_origins(mut self, origins: Vec<String>) -> Self {
        self.origins = origins;
        self
    }

    /// Accepts requests forwarded by other nodes. Without a runner the peer route does not exist.
    pub fn with_runner(mut self, runner: Option<Arc<Runner>>) -> Self {
        self.runner = runner;
        self
    }

    /// Answers for the models of other nodes. With a [runner](Self::with_runner), they answer for this node's too.
    pub fn with_relay(mut self, relay: Option<Arc<Relay>>) -> Self {
        self.relay = relay;
        self
    }

    /// Makes this state, which has no model, receive the requests for the models of `residence`.
    pub fn with_residence(mut self, residence: Arc<Residence>) -> Self {
        (self.residence, self.max_body_bytes) = (Some(residence), MAX_BODY_BYTES_WITH_IMAGES);
        self
    }

    /// For a resident model: shares the memory for requests, the stored responses and the seeds with its `front`.
    pub fn behind(mut self, front: &Self) -> Self {
        (self.budget, self.responses) = (front.budget.clone(), front.responses.clone());
        self.seeds.iter_mut().zip(&front.seeds).for_each(|((own, _), (shared, _))| *own = shared.clone());
        self
    }

    /// Resolves once a new instance of the residence's `model` has applied all that the cluster knows of its `updates`.
    pub async fn catch_up(&self, model: usize, updates: &Updates) {
        updates.catch_up().await;
        if let Some((relay, residence)) = self.relay.as_ref().zip(self.residence.as_ref()) {
            relay.inherit(residence.id(model), updates).await;
        }
    }

    /// Makes a node with a residence pass its readiness probe.
    pub fn set_started(&self) {
        self.has_started.store(true, Ordering::Release);
    }

    pub(super) fn check_started(&self) -> Result<(), ApiError> {
        let loading = || ApiError { code: "loading", ..ApiError::not_ready("the first model is loading") };
        self.has_started.load(Ordering::Acquire).then_some(()).ok_or_else(loading)
    }

    fn resident(&self) -> Option<Arc<Self>> {
        self.residence.as_ref()?.resident()
    }

    /// The state of the resident model, or else this one.
    pub(super) fn current(self: &Arc<Self>) -> Arc<Self> {
        self.resident().unwrap_or_else(|| self.clone())
    }

    /// Enables `/cache/clear`. `clear` may block for the time that it is given.
    pub fn with_cache_clearer(mut self, clear: impl Fn(Duration) -> ClearReport + Send + Sync + 'static) -> Self {
        self.clear_cache = Some(Arc::new(clear));
        self
    }

    /// Serves the node's adapters, and enables the routes that change them and the weights.
    pub fn with_updates(mut self, updates: Option<UpdateApi>) -> Self {
        self.updates = updates;
        self
    }

    /// Sets the maximum request body size in bytes (default 32 MiB, or more with images).
    pub fn with_max_body_bytes(mut self, limit: usize) -> Self {
        self.max_body_bytes = limit;
        self
    }

    /// Raises the memory for the bodies and images of requests above its default of 512 MiB.
    pub fn with_request_memory(mut self, bytes: usize) -> Self {
        self.budget = Budget::new(bytes.max(budget::MIN_BYTES));
        self
    }

    /// Sets the memory for stored responses in bytes (default 256 MiB); 0 stores none.
    pub fn with_response_store(mut self, bytes: usize) -> Self {
        self.responses = Arc::new(ResponseStore::new(bytes));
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

    /// The server's metrics; callers may register more.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// The names by which requests can select the model or an adapter; the first is the one in responses.
    pub fn model_names(&self) -> Vec<String> {
        let Some(model) = &self.model else { return Vec::new() };
        let adapters = self.updates.iter().flat_map(UpdateApi::adapter_names);
        std::iter::once(&model.name).chain(&model.aliases).chain([&model.root]).cloned().chain(adapters).collect()
    }

    /// Whether `name` is one of the [names](Self::model_names).
    pub(super) fn serves(&self, name: &str) -> bool {
        let is_adapter = |snapshot: &Snapshot| snapshot.state.adapters().any(|(it, _)| it == name).then_some(());
        let is_listed = self.residence.as_ref().is_some_and(|residence| residence.find(name).is_some());
        is_listed
            || self.model.as_ref().is_some_and(|model| model.is_named(name))
            || self.read_updates(is_adapter).is_some()
    }

    pub fn stats(&self) -> EngineStats {
        self.resident().map_or_else(|| (self.stats)(), |resident| resident.stats())
    }

    pub(super) fn is_paused(&self) -> bool {
        self.read_updates(|snapshot| snapshot.state.pause()).is_some()
    }

    /// Starts draining: new requests get 503, running ones finish.
    pub fn drain(&self) {
        self.close();
        self.is_leaving.store(true, Ordering::SeqCst);
        self.residence.iter().for_each(|residence| residence.drain());
    }

    /// Like [`drain`](Self::drain), before a model is unloaded: the requests of other nodes finish here too.
    pub fn close(&self) {
        self.draining.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    /// Whether [`drain`](Self::drain) was called.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    /// Fails the requests that are still running.
    pub(super) fn cut_off(&self, error: ApiError) {
        self.resident().into_iter().for_each(|resident| resident.cut_off(error.clone()));
        self.cut_off.send_replace(Some(error));
    }

    /// Runs a part of a request, or cancels it when requests are [cut off](Self::cut_off).
    pub(super) async fn unless_cut_off<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        let mut cut_off = self.cut_off.subscribe();
        let error = async { cut_off.wait_for(Option::is_some).await.ok().and_then(|error| error.clone()) };
        tokio::select! {
            biased;
            done = work => Ok(done),
            Some(error) = error => Err(error),
        }
    }

    /// Runs `send`, which waits for a client to read. Gives up if that takes longer than the drain limit during a
    /// drain, because a swap waits for its requests without a limit of its own.
    pub(super) async fn unless_stalled<T>(&self, send: impl Future<Output = T>) -> Option<T> {
        let mut send = std::pin::pin!(send);
        loop {
            match tokio::time::timeout(self.drain_limit.max(MIN_STALL), &mut send).await {
                Err(_) if !self.is_draining() => {}
                sent => return sent.ok(),
            }
        }
    }

    /// Waits until no request is in flight.
    pub async fn idle(&self) {
        let idle = async |state: &Self| {
            // The sender lives as long as `state`, so this cannot fail.
            let _ = state.inflight.subscribe().wait_for(|count| *count == 0).await;
        };
        idle(self).await;
        if let Some(resident) = self.resident() {
            idle(&resident).await;
        }
    }

    /// Number of requests in flight.
    pub fn running(&self) -> usize {
        *self.inflight.borrow()
    }

    /// Admits a request, which counts as in flight until the guard is dropped.
    pub(super) fn admit(self: &Arc<Self>) -> Result<InflightGuard, ApiError> {
        let admitted = self.count_in();
        self.check_ready().map(|()| admitted)
    }

    /// Like [`admit`](Self::admit), but a node that cannot catch up takes updates too, because one may repair that.
    pub(super) fn admit_update(self: &Arc<Self>) -> Result<InflightGuard, ApiError> {
        let (admitted, has_failed) = (self.count_in(), self.read_updates(Snapshot::failure).is_some());
        if has_failed && !self.is_draining() { Ok(admitted) } else { self.check_ready().map(|()| admitted) }
    }

    /// Must precede the check of readiness, so that `drain` followed by `idle` cannot miss a request.
    fn count_in(self: &Arc<Self>) -> InflightGuard {
        self.inflight.send_modify(|count| *count += 1);
        InflightGuard { state: self.clone(), reservation: None }
    }

    /// Fails unless the node accepts requests.
    pub(super) fn check_ready(&self) -> Result<(), ApiError> {
        if self.is_draining() {
            return Err(ApiError::draining());
        }
        if !self.ready.load(Ordering::Acquire) {
            return Err(self
                .read_updates(Snapshot::failure)
                .map_or_else(not_joined, |cause| ApiError::not_ready(&cause)));
        }
        self.read_updates(|snapshot| snapshot.refusal().map(ApiError::not_ready)).map_or(Ok(()), Err)
    }

    fn read_updates<T>(&self, read: impl FnOnce(&Snapshot) -> Option<T>) -> Option<T> {
        read(&self.updates.as_ref()?.updates.snapshot())
    }

    /// An empty list for the images of a request.
    pub(super) fn attachments(&self) -> Attachments {
        Attachments::new(self.model.as_ref().is_some_and(|model| model.text.images().is_some()))
    }

    /// Returns the model if `requested` is its name, an alias or its path, or the model with the adapter of that name.
    pub(super) async fn model(&self, requested: Option<&str>) -> Result<Cow<'_, Model>, ApiError> {
        let model = self.model.as_ref().ok_or_else(no_model)?;
        let Some(name) = requested.filter(|name| !model.is_named(name)) else { return Ok(Cow::Borrowed(model)) };
        let adapter = OptionFuture::from(self.updates.as_ref().map(|api| api.updates.adapter(name))).await;
        match adapter.flatten() {
            Some(Ok(adapter)) => Ok(Cow::Owned(Model { name: name.into(), adapter: Some(adapter), ..model.clone() })),
            Some(Err(problem)) => Err(ApiError::internal(format!("this node cannot serve `{name}`: {problem}"))),
            // A node that is not ready may not have the cluster's adapters yet.
            None if self.updates.is_some() && !self.ready.load(Ordering::Acquire) => Err(not_joined()),
            None => Err(ApiError::unknown_model(name, &model.name)),
        }
    }
}

fn not_joined() -> ApiError {
    ApiError::not_ready("the node has not joined its cluster yet")
}

/// Guard that counts a request as in flight.
pub(super) struct InflightGuard {
    state: Arc<ServerState>,
    /// The memory that the request keeps until it ends.
    pub reservation: Option<Arc<Reservation>>,
}

impl Drop for InflightGuard {
    fn drop(&mut self) {
        self.state.inflight.send_modify(|count| *count -= 1);
    }
}

pub(super) fn no_model() -> ApiError {
    ApiError::not_found(
        "this node lends memory and serves no model, and it reaches no node that does; start one with --model",
    )
}

pub(super) fn unix_time() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_secs())
}
