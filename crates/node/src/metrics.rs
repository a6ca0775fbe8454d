//! Prometheus metrics, named as LLM serving dashboards expect.
//!
//! A metric's help text is its row in `docs/metrics.md`. `Registry::register` appends a period to the text, and
//! `encode_descriptor` does not.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distkv_engine::engine::EngineStats;
use distkv_engine::engine::speculation::SpeculationStats;
use hdrhistogram::Histogram as Hdr;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use serde_json::{Value, json};

use crate::instance::StatsSource;
use crate::vllm_metrics;

/// A latency, recorded both as Prometheus buckets and as an HDR histogram for percentiles.
pub struct Latency {
    pub buckets: Histogram,
    /// In microseconds, with 3 significant digits.
    exact: Mutex<Hdr<u64>>,
}

impl Latency {
    fn new(bounds: &[f64]) -> Self {
        // 1 µs to 1 hour at 3 significant digits is a valid range, so only the allocation could fail.
        let exact = Hdr::new_with_bounds(1, 3_600_000_000, 3)
            .unwrap_or_else(|_| Hdr::new(3).expect("3 digits is a valid precision"));
        Self { buckets: Histogram::new(bounds.iter().copied()), exact: Mutex::new(exact) }
    }

    pub(crate) fn observe(&self, latency: Duration) {
        self.buckets.observe(latency.as_secs_f64());
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1);
        lock(&self.exact).saturating_record(micros);
    }

    /// Count, mean and percentiles in milliseconds.
    pub fn percentiles(&self) -> Value {
        let exact = lock(&self.exact);
        let ms = |q: f64| exact.value_at_quantile(q) as f64 / 1e3;
        json!({
            "count": exact.len(),
            "mean_ms": exact.mean() / 1e3,
            "p50_ms": ms(0.5),
            "p90_ms": ms(0.9),
            "p99_ms": ms(0.99),
            "max_ms": exact.max() as f64 / 1e3,
        })
    }
}

/// Locks `mutex`, ignoring poisoning: after a panic elsewhere, at worst one latency sample is missing.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct FinishLabels {
    finished_reason: &'static str,
}

/// The metrics exported at `/metrics`.
pub struct Metrics {
    registry: Mutex<Registry>,
    /// Arrival to first token.
    pub time_to_first_token: Latency,
    /// Time between consecutive output tokens.
    pub inter_token: Latency,
    /// Per-request mean time per output token, excluding the first.
    pub time_per_output_token: Latency,
    /// Arrival to last token.
    pub e2e: Latency,
    /// Submission to the start of prefill.
    pub queue: Latency,
    /// Start of prefill to first token.
    pub prefill: Latency,
    /// First token to last token.
    pub decode: Latency,
    /// Prefill plus decode.
    pub inference: Latency,
    /// Prompt length in tokens.
    pub prompt_length: Histogram,
    /// Completion length in tokens.
    pub completion_length: Histogram,
    pub success: Family<FinishLabels, Counter>,
    failure: Counter,
}

/// Bucket bounds in seconds, for per-token and (below) per-request latencies.
const TOKEN_BOUNDS: [f64; 16] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 2.5, 5.0, 10.0];
const REQUEST_BOUNDS: [f64; 18] =
    [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 640.0, 2560.0];

/// Bucket bounds in tokens: a 1-2-5 series up to two million.
const LENGTH_BOUNDS: [f64; 20] =
    [1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1e3, 2e3, 5e3, 1e4, 2e4, 5e4, 1e5, 2e5, 5e5, 1e6, 2e6];

impl Metrics {
    /// Creates the server's metrics. `stats` is called on every scrape.
    pub fn new(stats: StatsSource) -> Self {
        Self::with_model_name(stats, "")
    }

    /// Like [`new`](Self::new), with `model` as the `model_name` label of the vLLM metrics.
    pub(crate) fn with_model_name(stats: StatsSource, model: &str) -> Self {
        let mut metrics = Self {
            registry: Mutex::default(),
            time_to_first_token: Latency::new(&REQUEST_BOUNDS),
            inter_token: Latency::new(&TOKEN_BOUNDS),
            time_per_output_token: Latency::new(&TOKEN_BOUNDS),
            e2e: Latency::new(&REQUEST_BOUNDS),
            queue: Latency::new(&REQUEST_BOUNDS),
            prefill: Latency::new(&REQUEST_BOUNDS),
            decode: Latency::new(&REQUEST_BOUNDS),
            inference: Latency::new(&REQUEST_BOUNDS),
            prompt_length: Histogram::new(LENGTH_BOUNDS),
            completion_length: Histogram::new(LENGTH_BOUNDS),
            success: Family::default(),
            failure: Counter::default(),
        };
        let mut registry = Registry::default();
        for (name, help, latency) in [
            (
                "time_to_first_token",
                "The time from a request's arrival to its first output token (TTFT)",
                &metrics.time_to_first_token,
            ),
            ("inter_token_latency", "The time between two consecutive output tokens", &metrics.inter_token),
            (
                "time_per_output_token",
                "Each request's mean time per output token, not counting the first token",
                &metrics.time_per_output_token,
            ),
            ("e2e_request_latency", "The time from a request's arrival to its last token", &metrics.e2e),
            (
                "request_queue_time",
                "The time that a request waits in the queue before its prefill starts",
                &metrics.queue,
            ),
        ] {
            registry.register_with_unit(name, help, Unit::Seconds, latency.buckets.clone());
        }
        registry.register(
            "request_success",
            "Finished requests, by their reason: `stop`, `length`, or `abort` if the client has left, for example",
            metrics.success.clone(),
        );
        registry.register("request_failure", "Requests that ended with an error", metrics.failure.clone());
        registry.register_collector(Box::new(EngineCollector(stats.clone(), encode_engine)));
        vllm_metrics::register(&mut registry, &metrics, stats, model);
        metrics.registry = Mutex::new(registry);
        metrics
    }

    /// Registers additional metrics, such as the stage timings of remote attention.
    pub(crate) fn register(&self, add: impl FnOnce(&mut Registry)) {
        add(&mut lock(&self.registry));
    }

    /// Encodes all metrics as OpenMetrics text.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &lock(&self.registry))?;
        Ok(text)
    }

    /// Percentiles of every latency, in milliseconds.
    pub fn latencies(&self) -> Value {
        json!({
            "time_to_first_token": self.time_to_first_token.percentiles(),
            "inter_token": self.inter_token.percentiles(),
            "time_per_output_token": self.time_per_output_token.percentiles(),
            "e2e": self.e2e.percentiles(),
            "queue": self.queue.percentiles(),
        })
    }

    pub fn succeeded(&self, finished_reason: &'static str) {
        self.success.get_or_create(&FinishLabels { finished_reason }).inc();
    }

    pub fn failed(&self) {
        self.failure.inc();
    }
}

/// Fraction of the local KV cache in use.
pub(crate) fn kv_usage(stats: &EngineStats) -> f64 {
    let used = stats.blocks.total.saturating_sub(stats.blocks.free + stats.blocks.cached);
    if stats.blocks.total == 0 { 0.0 } else { used as f64 / stats.blocks.total as f64 }
}

/// The counters of speculative decoding, with `prefix` before their names.
pub(crate) fn encode_speculation(
    encoder: &mut DescriptorEncoder,
    prefix: &str,
    stats: SpeculationStats,
) -> fmt::Result {
    let SpeculationStats { proposals, proposed_tokens, accepted } = stats;
    let kind = ConstCounter::new(0u64).metric_type();
    let full = |name| format!("{prefix}spec_decode_num_{name}");
    for (name, help, value) in [
        ("drafts", "The proposals of speculative decoding that the model has checked.", proposals),
        ("draft_tokens", "The tokens that speculative decoding has proposed.", proposed_tokens),
        ("accepted_tokens", "The proposed tokens that the model has accepted.", accepted.iter().sum()),
    ] {
        ConstCounter::new(value).encode(encoder.encode_descriptor(&full(name), help, None, kind)?)?;
    }
    let name = full("accepted_tokens_per_pos");
    let mut family = encoder.encode_descriptor(
        &name,
        "The accepted tokens, by their position within the proposal, from 0.",
        None,
        kind,
    )?;
    for (position, count) in accepted.into_iter().enumerate() {
        ConstCounter::new(count).encode(family.encode_family(&[("position", position)])?)?;
    }
    Ok(())
}

/// The counters that have the same names in vLLM, with `prefix` before them.
pub(crate) fn encode_common_counters(
    encoder: &mut DescriptorEncoder,
    prefix: &str,
    stats: &EngineStats,
) -> fmt::Result {
    let prompt = stats.prompt_tokens + stats.counters.cached_tokens;
    for (name, help, value) in [
        ("prompt_tokens", "Prompt tokens, whether they were computed or found in the prefix cache.", prompt),
        (
            "generation_tokens",
            "Generated tokens. This includes those that a speculative step generates beyond a stop string, although \
             the client never gets them.",
            stats.generated_tokens,
        ),
        ("prefix_cache_queries", "The prompt tokens that were looked up in the prefix cache.", prompt),
        (
            "prefix_cache_hits",
            "The prompt tokens that were found in the prefix cache. Their share of those that were looked up is the \
             hit rate.",
            stats.counters.cached_tokens,
        ),
        (
            "num_preemptions",
            "How often a running request was taken out of the batch to make way for others.",
            stats.counters.preemptions,
        ),
    ] {
        let metric = ConstCounter::new(value);
        metric.encode(encoder.encode_descriptor(&format!("{prefix}{name}"), help, None, metric.metric_type())?)?;
    }
    Ok(())
}

/// Reads the engine statistics at scrape time, and encodes them with its function.
pub struct EngineCollector(pub StatsSource, pub fn(DescriptorEncoder<'_>, &EngineStats) -> fmt::Result);

impl fmt::Debug for EngineCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EngineCollector")
    }
}

impl Collector for EngineCollector {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        (self.1)(encoder, &(self.0)())
    }
}

fn encode_engine(mut encoder: DescriptorEncoder<'_>, s: &EngineStats) -> fmt::Result {
    let used = s.blocks.total.saturating_sub(s.blocks.free + s.blocks.cached);
    let live = used.saturating_sub(s.blocks.lent);
    let usage = kv_usage(s);
    let mut gauge = |name: &str, help: &str, value: f64| {
        let metric = ConstGauge::new(value);
        metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
    };
    gauge("num_requests_running", "The requests in the running batch.", s.running as f64)?;
    gauge("num_requests_waiting", "The requests that wait in the queue.", s.waiting as f64)?;
    gauge(
        "background_requests_running",
        "The background requests in the running batch.",
        s.backlog.background.running.into(),
    )?;
    gauge(
        "background_requests_waiting",
        "The background requests that wait in the queue.",
        s.backlog.background.waiting.into(),
    )?;
    gauge(
        "kv_cache_usage_perc",
        "The fraction of the node's rBlocks that are in use or lent, from 0 to 1 despite the name. Blocks that hold \
         only cached prefixes do not count.",
        usage,
    )?;
    encode_common_counters(&mut encoder, "", s)?;
    let mut counter = |name: &str, help: &str, value: u64| {
        let metric = ConstCounter::new(value);
        metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
    };
    counter("kv_recoveries", "The requests that recovered after a creditor lost their KV.", s.counters.recoveries)?;
    counter(
        "kv_recomputed_tokens",
        "The tokens that were recomputed because their KV was lost.",
        s.counters.recomputed_tokens,
    )?;
    counter(
        "helped_tokens",
        "Prompt tokens that this node has computed for other nodes in cooperative prefill.",
        s.counters.helped_tokens,
    )?;
    counter("images_encoded", "Images that the vision tower has encoded.", s.images_encoded)?;
    counter(
        "split_steps",
        "Steps that were split in two, so that one half was computed while the other waited for creditors.",
        s.counters.split_steps,
    )?;
    counter("kv_moved_out_blocks", "The rBlocks of running requests that have migrated to creditors.", s.blocks.sent)?;
    counter(
        "kv_moved_home_blocks",
        "The rBlocks of running requests that have migrated back from creditors.",
        s.blocks.fetched,
    )?;
    counter(
        "partials_rejected",
        "Attention results from creditors that were dropped because they were late, unexpected or malformed.",
        s.partials_rejected,
    )?;
    encode_speculation(&mut encoder, "", s.speculation)?;
    let (computing, idle) = s.device_ns;
    if computing > 0 {
        let mut seconds = |name: &str, help: &str, ns: u64| {
            let metric = ConstCounter::new(ns as f64 / 1e9);
            metric.encode(encoder.encode_descriptor(name, help, Some(&Unit::Seconds), metric.metric_type())?)
        };
        seconds(
            "gpu_computing",
            "The time that the GPU has spent on steps, including the gaps between a step's kernels. The metric appears \
             once a GPU has computed a step.",
            computing,
        )?;
        seconds(
            "gpu_idle",
            "The time that the GPU has waited for the CPU although requests were running. The metric appears once a \
             GPU has computed a step.",
            idle,
        )?;
    }
    let kind = ConstGauge::new(0u64).metric_type();
    let mut family = encoder.encode_descriptor(
        "rblocks",
        "The number of rBlocks in each state: `live` (used by this node's requests), `free`, `cached` (holding a \
         prefix until the memory is needed), `lent` (to other nodes), `borrowed` (from other nodes) and `unreplicated` \
         (borrowed, and lacking the second copy that `--kv-replicas 2` asks for).",
        None,
        kind,
    )?;
    for (state, blocks) in [
        ("live", live),
        ("free", s.blocks.free),
        ("cached", s.blocks.cached),
        ("lent", s.blocks.lent),
        ("borrowed", s.blocks.borrowed),
        ("unreplicated", s.blocks.unreplicated),
    ] {
        ConstGauge::new(blocks as u64).encode(family.encode_family(&[("state", state)])?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use distkv_engine::engine::{BlockStats, Counters};

    use super::*;

    #[test]
    fn exports_the_metric_names_that_dashboards_use() {
        let stats = EngineStats {
            running: 3,
            blocks: BlockStats { total: 10, free: 4, cached: 1, lent: 2, sent: 7, fetched: 5, ..Default::default() },
            prompt_tokens: 90,
            counters: Counters { cached_tokens: 10, recoveries: 2, recomputed_tokens: 48, ..Default::default() },
            device_ns: (1_500_000_000, 250_000_000),
            ..Default::default()
        };
        let metrics = Metrics::new(Arc::new(move || stats.clone()));
        metrics.time_to_first_token.observe(Duration::from_millis(20));
        metrics.succeeded("stop");
        metrics.register(|registry| registry.register("extra", "More", Counter::<u64>::default()));
        let text = metrics.encode().unwrap();
        for line in [
            "time_to_first_token_seconds_count 1",
            "time_to_first_token_seconds_bucket{le=\"0.025\"} 1",
            "inter_token_latency_seconds_count 0",
            "time_per_output_token_seconds_count 0",
            "e2e_request_latency_seconds_count 0",
            "request_queue_time_seconds_count 0",
            "num_requests_running 3",
            "num_requests_waiting 0",
            "kv_cache_usage_perc 0.5",
            "prompt_tokens_total 100",
            "generation_tokens_total 0",
            "prefix_cache_hits_total 10",
            "prefix_cache_queries_total 100",
            "request_success_total{finished_reason=\"stop\"} 1",
            "request_failure_total 0",
            "num_preemptions_total 0",
            "partials_rejected_total 0",
            "kv_recoveries_total 2",
            "kv_recomputed_tokens_total 48",
            "kv_moved_out_blocks_total 7",
            "kv_moved_home_blocks_total 5",
            "rblocks{state=\"live\"} 3",
            "rblocks{state=\"lent\"} 2",
            "extra_total 0",
            "gpu_computing_seconds_total 1.5",
            "gpu_idle_seconds_total 0.25",
        ] {
            assert!(text.lines().any(|l| l == line || l.starts_with(&format!("{line}.0"))), "{line} is not in\n{text}");
        }
        assert_eq!(metrics.latencies()["time_to_first_token"]["count"], 1);
    }
}
