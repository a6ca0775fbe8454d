//! Builds the HTTP server's state around a started node, and its view of each instance.

use std::sync::{Arc, atomic::AtomicBool};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use distkv_engine::node::{CacheMetrics, ControlMetrics, Node, NodeConfig, RankMetrics, cluster_json, host};
use distkv_server::peer::Member;
use distkv_server::{Activity, ImageReader, Instance, Monitor, OwnModel, Packed, ServerState};

use super::description::Described;
use super::{Args, Placement, updates};

/// Fraction of `--drain-seconds` for in-flight requests to finish; the rest is for migrating lent rBlocks.
const REQUEST_DRAIN_FRACTION: f64 = 0.8;
/// The bodies and images of requests may take the free memory divided by this. So may the descriptions of models.
const REQUEST_MEMORY_DIVISOR: usize = 16;
/// The same for the one image that is being decoded.
const DECODING_MEMORY_DIVISOR: usize = 4;
/// Nodes that lend memory are still being discovered for this long after an instance has started.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(3);

/// The state of a node that knows these `models`. If it can swap or sleep, `node` is its parent.
pub fn state(
    args: &Args,
    (node, monitor): (&Node, Monitor),
    models: Vec<(OwnModel, Packed)>,
    config: &NodeConfig,
    ready: Arc<AtomicBool>,
) -> Result<ServerState> {
    let member = Member {
        directory: node.directory().clone(),
        key: config.authority_key(),
        trusts_peers: config.trusts_peers(),
        takes_links: config.peers.is_some(),
        places_locally: args.place == Placement::Local,
        publish: Box::new(node.listing_publisher()),
    };
    let (media, memory) = (args.media.clone(), host::allocatable_memory());
    let fetch =
        Arc::new(move |url: &str, deadline| media.fetch(url, deadline).map_err(|error| format!("{error:#}").into()));
    let state = ServerState::new(member, models, monitor, ready)
        .with_api_key(args.api_key.as_deref())
        .with_response_store(args.clients.response_store.0)
        .with_request_memory(memory.unwrap_or(0) / REQUEST_MEMORY_DIVISOR)
        .with_description_memory(memory.unwrap_or(0) / REQUEST_MEMORY_DIVISOR)
        .with_image_reader(ImageReader::new(fetch, memory.map_or(usize::MAX, |it| it / DECODING_MEMORY_DIVISOR)))
        .with_seed(args.vllm.seed)
        .with_drain_limit(Duration::from_secs(args.drain_seconds.into()).mul_f64(REQUEST_DRAIN_FRACTION))
        .with_cache_clearer(node.cache_clearer());
    args.clients.apply_access_control(state)
}

/// `model` is the served name of the node's model.
pub fn monitor(node: &Node, model: Option<&str>) -> Monitor {
    let (snapshot, cache) = (cluster_json(node, model.map(String::from)), CacheMetrics::of(node));
    let tiers = cache.clone();
    let cluster = move || {
        let mut cluster = snapshot();
        cluster["cache"] = tiers.json();
        cluster
    };
    let monitor = Monitor::new(node.stats_source(), cluster, model.unwrap_or_default());
    monitor.metrics.register(|registry| {
        registry.register_collector(Box::new(ControlMetrics(node.view().clone())));
        registry.register_collector(Box::new(cache));
        if !node.ranks().is_empty() {
            registry.register_collector(Box::new(RankMetrics(node.ranks().to_vec())));
        }
    });
    monitor
}

/// For a `node` that has loaded the model with this index and served name.
pub fn instance(
    args: &Args,
    node: &Node,
    (model, name): (usize, &str),
    described: Described,
    ready: Arc<AtomicBool>,
) -> Result<Instance> {
    let (engine, identity) = node.handle().cloned().zip(node.identity()).context("the node runs no model")?;
    let Described { parts, packed } = described.for_instance(node)?;
    Ok(Instance {
        id: node.instance(),
        model,
        engine,
        identity,
        description: parts.build(),
        packed,
        vision: node.vision().cloned(),
        updates: node.updates().map(|updates| updates::api(args, updates)),
        monitor: monitor(node, Some(name)),
        ready,
        discovers_until: Instant::now() + DISCOVERY_PERIOD,
        activity: Activity::default(),
    })
}
