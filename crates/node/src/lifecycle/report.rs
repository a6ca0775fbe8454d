//! What a node tells its operator about itself and its instance.

use distkv_cuda::Features;
use distkv_engine::node::parallel::RankInfo;
use distkv_engine::node::{CacheMetrics, ControlMetrics, Instance, NodeControl, Observed, RankMetrics, cluster_json};
use distkv_support::Bytes;
use distkv_support::log::status_line;

use crate::Monitor;

/// `model` is the served name of the instance's model.
pub fn monitor(observed: Observed, model: Option<&str>) -> Monitor {
    let snapshot = cluster_json(observed.clone(), model.map(String::from));
    let cache = CacheMetrics::of(observed.clone());
    let tiers = cache.clone();
    let Observed { view, stats, ranks, .. } = observed;
    let cluster = move || {
        let mut cluster = snapshot();
        cluster["cache"] = tiers.json();
        cluster
    };
    let monitor = Monitor::new(stats, cluster, model.unwrap_or_default());
    monitor.metrics.register(|registry| {
        registry.register_collector(Box::new(ControlMetrics(view)));
        registry.register_collector(Box::new(cache));
        if !ranks.is_empty() {
            registry.register_collector(Box::new(RankMetrics(ranks)));
        }
    });
    monitor
}

/// Prints the addresses of a node whose server has this `url`, and describes its `instance`.
pub fn describe(node: &NodeControl, url: &str, instance: Option<&Instance>) {
    let id = node.view().read(|own, _| own);
    let device = instance.map_or("no device", Instance::describe);
    status_line(format_args!("instance {id} on {device}; {url} fabric {}", node.control_address()));
    let Some(instance) = instance else { return };
    for RankInfo { rank, host, stage, first_layer: first, last_layer: last, weight_bytes, .. } in instance.ranks() {
        let weights = Bytes(*weight_bytes as usize);
        status_line(format_args!(
            "rank {rank} on {host}: stage {stage}, layers {first} to {last}, {weights} of weights"
        ));
    }
    let features = |on| instance.gpu_features().iter().filter(|it| it.on == on).map(|it| it.name).collect::<Features>();
    match (features(true), features(false)) {
        (Features::NONE, _) => {}
        (on, Features::NONE) => status_line(format_args!("GPU features on: {on}")),
        (on, off) => status_line(format_args!("GPU features on: {on}; off: {off}")),
    }
    if let Some(pages) = instance.pages() {
        status_line(format_args!("KV memory of {id} on {pages}"));
    }
    if let Some(memory) = instance.host_pool().and_then(|pool| pool.on_host()) {
        let id = id.host_tier();
        let size = Bytes(memory.len());
        status_line(format_args!("KV memory of {id} (host tier, {size}) on {}", memory.pages()));
    }
}
