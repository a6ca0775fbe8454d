//! Usage, hits and latency of a node's cache tiers, for `/cluster` and `/metrics`.

use std::fmt;
use std::sync::Arc;

use distkv_cluster::control::row::{Row, TierRow};
use distkv_kv::tiers::{CacheStats, Hits};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use serde_json::{Value, json};

use super::Observed;
use crate::engine::EngineStats;

/// Bytes of cached KV in a tier, and the tier's size.
#[derive(Clone, Copy)]
struct Usage {
    used: u64,
    capacity: u64,
}

/// One kind of location. `usage` is `None` for those on other nodes, and for tiers that this node lacks.
struct Tier {
    name: &'static str,
    hits: Hits,
    usage: Option<Usage>,
}

struct Snapshot {
    /// Prompt tokens that were looked up.
    prompt_tokens: u64,
    tiers: [Tier; 5],
}

impl Snapshot {
    fn new(stats: &EngineStats, row: Option<&Row>, disk: Option<Usage>) -> Self {
        let block_bytes = row.and_then(|row| row.shape).map_or(0, |shape| shape.block_bytes() as u64);
        let in_bytes = |cached: u64, total: u64| Usage { used: cached * block_bytes, capacity: total * block_bytes };
        let main = in_bytes(stats.blocks.cached as u64, stats.blocks.total as u64);
        let of_row = |TierRow { cached, total, .. }| in_bytes(cached.into(), total.into());
        let host_usage = row.and_then(|row| row.host_tier.as_ref()).map(|host| of_row(host.usage));
        let CacheStats { local, host, disk: disk_hits, peer, pinned } = stats.counters.cache;
        let tiers = [
            ("local", local, Some(main)),
            ("host", host, host_usage),
            ("disk", disk_hits, disk),
            ("peer", peer, None),
            ("pinned", pinned, None),
        ];
        let tiers = tiers.map(|(name, hits, usage)| Tier { name, hits, usage });
        Self { prompt_tokens: stats.prompt_tokens + stats.counters.cached_tokens, tiers }
    }
}

/// Reads the current figures whenever they are asked for.
#[derive(Clone)]
pub struct CacheMetrics(Arc<dyn Fn() -> Snapshot + Send + Sync>);

impl CacheMetrics {
    pub fn of(Observed { view, stats, disk, .. }: Observed) -> Self {
        Self(Arc::new(move || {
            let disk = disk.as_ref().map(|disk| disk.stats()).filter(|disk| disk.enabled);
            let disk = disk.map(|disk| Usage { used: disk.used_bytes, capacity: disk.limit_bytes });
            let stats = stats();
            view.read(|own, ledger| Snapshot::new(&stats, ledger.get(own), disk))
        }))
    }

    /// The `cache` object of `/cluster`.
    pub fn json(&self) -> Value {
        let Snapshot { prompt_tokens, tiers } = (self.0)();
        let tiers = tiers.map(|Tier { name, hits, usage }| {
            json!({
                "tier": name,
                "used_bytes": usage.map(|usage| usage.used),
                "capacity_bytes": usage.map(|usage| usage.capacity),
                "hit_tokens": hits.tokens,
                "hit_bytes": hits.bytes,
                "operations": hits.operations,
                "mean_latency_ms": hits.nanoseconds.checked_div(hits.operations).map(|ns| ns as f64 / 1e6),
            })
        });
        json!({"prompt_tokens": prompt_tokens, "tiers": tiers})
    }
}

impl fmt::Debug for CacheMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CacheMetrics")
    }
}

impl Collector for CacheMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let tiers = (self.0)().tiers;
        let mut counter = |name: &str, help: &str, unit: Option<&Unit>, value: fn(Hits) -> f64| {
            let mut family = encoder.encode_descriptor(name, help, unit, MetricType::Counter)?;
            tiers.iter().try_for_each(|tier| {
                ConstCounter::new(value(tier.hits)).encode(family.encode_family(&[("tier", tier.name)])?)
            })
        };
        let bytes = Some(&Unit::Bytes);
        let seconds = Some(&Unit::Seconds);
        counter(
            "prefix_cache_tier_hits",
            "The prompt tokens that were found in each tier of the prefix cache: `local` (the node's pool), `host` \
             (its host tier), `disk`, `peer` (fetched from another node) and `pinned` (attended to at the node that \
             has them).",
            None,
            |hits| hits.tokens as f64,
        )?;
        counter(
            "prefix_cache_tier_hit",
            "The size of the KV that was found in each tier of the prefix cache.",
            bytes,
            |hits| hits.bytes as f64,
        )?;
        counter(
            "prefix_cache_tier_operations",
            "The attempts to get a prefix from each tier, including those that found nothing.",
            None,
            |hits| hits.operations as f64,
        )?;
        counter(
            "prefix_cache_tier_latency",
            "The total time of the attempts to get a prefix from each tier.",
            seconds,
            |hits| hits.nanoseconds as f64 / 1e9,
        )?;
        let mut gauge = |name: &str, help: &str, value: fn(Usage) -> u64| {
            let mut family = encoder.encode_descriptor(name, help, bytes, MetricType::Gauge)?;
            tiers.iter().filter_map(|tier| Some((tier.name, tier.usage?))).try_for_each(|(name, usage)| {
                ConstGauge::new(value(usage)).encode(family.encode_family(&[("tier", name)])?)
            })
        };
        gauge(
            "prefix_cache_tier_used",
            "The cached KV in each of this node's own tiers: `local`, `host` and `disk`. In memory, KV that a running \
             request uses does not count.",
            |usage| usage.used,
        )?;
        gauge(
            "prefix_cache_tier_capacity",
            "The size of each of this node's own tiers: `local`, `host` and `disk`.",
            |usage| usage.capacity,
        )
    }
}

#[cfg(test)]
mod tests {
    use distkv_schedule::interface::Counters;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn hits_bytes_latency_and_usage_are_reported_per_tier() {
        let disk = Hits { tokens: 48, bytes: 4800, operations: 2, nanoseconds: 500_000_000 };
        let cache = CacheStats { disk, ..CacheStats::default() };
        let stats = EngineStats {
            prompt_tokens: 52,
            counters: Counters { cached_tokens: 48, cache, ..Counters::default() },
            ..EngineStats::default()
        };
        let metrics = CacheMetrics(Arc::new(move || Snapshot::new(&stats, None, Some(Usage { used: 7, capacity: 9 }))));
        let expected = json!({"tier": "disk", "used_bytes": 7, "capacity_bytes": 9, "hit_tokens": 48, "hit_bytes": 4800,
                              "operations": 2, "mean_latency_ms": 250.0});
        assert_eq!((&metrics.json()["prompt_tokens"], &metrics.json()["tiers"][2]), (&json!(100), &expected));
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(metrics));
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let value = |name: &str, tier: &str| {
            let start = format!("prefix_cache_tier_{name}{{tier=\"{tier}\"}} ");
            text.lines().find_map(|line| line.strip_prefix(&start)?.parse::<f64>().ok())
        };
        let names = ["hits_total", "hit_bytes_total", "operations_total", "latency_seconds_total", "used_bytes"];
        assert_eq!(names.map(|name| value(name, "disk")), [48.0, 4800.0, 2.0, 0.5, 7.0].map(Some), "{text}");
        assert_eq!((value("hits_total", "peer"), value("capacity_bytes", "peer")), (Some(0.0), None));
    }
}
