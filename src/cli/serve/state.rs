//! Builds the HTTP server's state around a started node.

use std::sync::{Arc, atomic::AtomicBool};
use std::time::Duration;

use anyhow::{Result, anyhow};
use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::message::Role;
use distkv_cluster::policy::routing::Router;
use distkv_engine::engine::EngineHandle;
use distkv_engine::node::{ControlMetrics, Node, RankMetrics, host};
use distkv_model::{load::ModelFiles, structured_output::GrammarCompiler};
use distkv_server::ingress::{Identity, Ingress, IngressStats, Keys, NodeDirectory, Runner};
use distkv_server::{ImageInput, Model, ModelText, Relay, Residence, ServerState};

use super::{Args, Placement, updates};

/// Fraction of `--drain-seconds` for in-flight requests to finish; the rest is for migrating lent rBlocks.
const REQUEST_DRAIN_FRACTION: f64 = 0.8;
/// The bodies and images of requests may take the free memory divided by this.
const REQUEST_MEMORY_DIVISOR: usize = 16;
/// The same for the one image that is being decoded.
const DECODING_MEMORY_DIVISOR: usize = 4;

/// The part of a server that outlives its models.
#[derive(Clone)]
pub struct Front {
    pub state: Arc<ServerState>,
    pub residence: Arc<Residence>,
    ingress: IngressStats,
}

/// For a node that can swap or sleep.
pub fn front(args: &Args, parent: &Node, residence: Arc<Residence>, ready: Arc<AtomicBool>) -> Result<Front> {
    let ingress = IngressStats::default();
    let relay = Relay::new(parent.view().clone(), relay_key(parent, args), ingress.clone(), Some(residence.clone()));
    let state = build(args, None, parent, ready, &ingress)?.with_relay(Some(relay)).with_residence(residence.clone());
    state.metrics().register(|registry| residence.register(registry));
    Ok(Front { state: Arc::new(state), residence, ingress })
}

/// With a `front`, for one of its models.
pub fn state(
    args: &Args,
    files: Option<ModelFiles>,
    node: &Node,
    ready: Arc<AtomicBool>,
    front: Option<&Front>,
) -> Result<Arc<ServerState>> {
    let ingress = front.map(|front| front.ingress.clone()).unwrap_or_default();
    let state = build(args, files, node, ready, &ingress)?;
    let Some(front) = front else {
        let relay = Relay::new(node.view().clone(), relay_key(node, args), ingress, None);
        return Ok(Arc::new(state.with_relay(Some(relay))));
    };
    state.metrics().register(|registry| front.residence.register(registry));
    Ok(Arc::new(state.behind(&front.state)))
}

fn build(
    args: &Args,
    files: Option<ModelFiles>,
    node: &Node,
    ready: Arc<AtomicBool>,
    ingress: &IngressStats,
) -> Result<ServerState> {
    let policy = files.as_ref().map(|files| updates::policy(args, &files.config)).unwrap_or_default();
    let (model, runner) = files.map(|files| model(args, files, node, ingress)).transpose()?.unzip();
    let (snapshot, requests) =
        (distkv_engine::node::cluster_json(node, model.as_ref().map(|m| m.name.clone())), ingress.clone());
    let cache = distkv_engine::node::CacheMetrics::of(node);
    let tiers = cache.clone();
    let cluster = Arc::new(move || {
        let mut cluster = snapshot();
        cluster["requests"] = requests.json();
        cluster["cache"] = tiers.json();
        cluster
    });
    let state = ServerState::new(model, node.stats_source(), cluster, ready).with_api_key(args.api_key.as_deref());
    let state = args.clients.apply_access_control(state)?.with_response_store(args.clients.response_store.0);
    let state = state.with_request_memory(host::allocatable_memory().unwrap_or(0) / REQUEST_MEMORY_DIVISOR);
    let view = node.view().clone();
    let among_engines = move || {
        view.read(|own, ledger| {
            ledger.rows().any(|it| it.instance != own && it.profile.role == Role::Engine).then_some(own)
        })
    };
    let state = state
        .with_seed(args.vllm.seed, among_engines)
        .with_policy(policy)
        .with_prefix_reuse(!args.vllm.no_enable_prefix_caching);
    let limit = Duration::from_secs(args.drain_seconds.into()).mul_f64(REQUEST_DRAIN_FRACTION);
    let state = state.with_runner(runner.flatten()).with_drain_limit(limit).with_cache_clearer(node.cache_clearer());
    let state = state.with_updates(node.updates().map(|updates| updates::api(args, updates)));
    state.metrics().register(|registry| {
        ingress.register(registry);
        registry.register_collector(Box::new(ControlMetrics(node.view().clone())));
        registry.register_collector(Box::new(cache));
        if !node.ranks().is_empty() {
            registry.register_collector(Box::new(RankMetrics(node.ranks().to_vec())));
        }
    });
    Ok(state)
}

/// Builds the served model and, unless `--place local` is set, the `Runner` that executes forwarded requests.
fn model(args: &Args, files: ModelFiles, node: &Node, stats: &IngressStats) -> Result<(Model, Option<Arc<Runner>>)> {
    let (chat, variables) = args.clients.template(&files)?;
    let parsers = args.vllm.parsers();
    chat.iter().try_for_each(|chat| parsers.check(chat.source())).map_err(|reason| anyhow!(reason))?;
    let root = args.model.path().map(|path| path.display().to_string()).unwrap_or_default();
    let tokenizer = files.tokenizer.ok_or_else(|| anyhow!("the model has no tokenizer, which the HTTP API needs"))?;
    let mut engine = node.handle().cloned().ok_or_else(|| anyhow!("the node runs no model"))?;
    let mut defaults = args.vllm.default_sampling(&files.generation);
    defaults.processed_logprobs = args.updates.processes_logprobs();
    defaults.keeps_stop_token = args.updates.is_for_training();
    defaults.validate().map_err(|e| anyhow!("generation_config: {e}"))?;
    let max_len = args.engine.max_model_len(&files.config);
    let guides = Arc::new(GrammarCompiler::new(tokenizer.clone(), files.config.vocab, files.config.eos.clone()));
    let mut runner = None;
    if let (Placement::Ledger, Some(model), Some(blocks)) = (args.place, node.model(), node.block_fingerprint()) {
        let pool = node.pool().ok_or_else(|| anyhow!("the node has no KV pool"))?;
        let identity = Identity {
            instance: node.instance(),
            model,
            blocks,
            vocab: files.config.vocab,
            block_tokens: pool.shape().block_tokens as usize,
            max_model_len: max_len,
        };
        let keys = || Keys::new(peer_key(node, args.api_key.as_deref()));
        let directory = Arc::new(NodeDirectory(node.view().clone(), node.updates().cloned()));
        let remote = Runner::new(identity.clone(), engine.clone(), keys(), directory.clone(), stats.clone());
        let remote = remote.with_adapters(node.updates().map(|updates| updates.store.clone()).unwrap_or_default());
        runner = Some(Arc::new(remote.with_guides(guides.clone()).with_vision(node.vision().cloned())));
        let router = Router::new(node.directory().clone(), Sizes::of(pool.shape(), &files.config.attention));
        let ingress = Ingress::new(identity, Arc::new(engine), keys(), directory, router, stats.clone());
        engine = EngineHandle::new(Arc::new(ingress));
    }
    let mut names = args.model_names(&files.name).into_iter();
    let name = names.next().unwrap_or_default();
    let media = args.media.clone();
    let fetch =
        Arc::new(move |url: &str, deadline| media.fetch(url, deadline).map_err(|error| format!("{error:#}").into()));
    let decoding_bytes = host::allocatable_memory().map_or(usize::MAX, |bytes| bytes / DECODING_MEMORY_DIVISOR);
    let images =
        node.vision().cloned().map(|vision| ImageInput { vision, fetch, decoding_bytes, verified: Arc::default() });
    let text =
        ModelText::new(tokenizer, chat, guides).with_variables(variables).with_parsers(parsers).with_images(images);
    let model = Model {
        engine,
        text: Arc::new(text.with_trusted_templates(args.clients.trust_request_chat_template)),
        root,
        aliases: names.filter(|other| *other != name).collect(),
        name,
        max_len,
        vocab: files.config.vocab,
        eos: files.config.eos,
        defaults,
        embedding: files.embedding,
        adapter: None,
    };
    Ok((model, runner))
}

/// Key for forwarding requests between nodes. It includes the API key, so that a cluster key derived from the cluster
/// name alone cannot be used to bypass authentication.
fn peer_key(node: &Node, api_key: Option<&str>) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("distkv key between nodes of one api key v1");
    hasher.update(&node.peer_key()).update(api_key.unwrap_or_default().as_bytes());
    *hasher.finalize().as_bytes()
}

/// Key for relaying requests for other models. A node that needs no API key must not list the models of one that does.
pub fn relay_key(node: &Node, args: &Args) -> [u8; 32] {
    let has_only_file = args.api_key.is_none() && args.clients.api_key_file.is_some();
    let material = [&peer_key(node, args.api_key.as_deref())[..], &[has_only_file.into()]].concat();
    blake3::derive_key("distkv key for relayed requests v1", &material)
}
