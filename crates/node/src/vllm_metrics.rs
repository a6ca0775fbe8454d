//! The same metrics under vLLM's names and labels, so that vLLM dashboards and alerts work unchanged.

use std::fmt;

use distkv_engine::engine::EngineStats;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use crate::instance::StatsSource;
use crate::metrics::{EngineCollector, Metrics, encode_common_counters, encode_speculation, kv_usage};

/// Registers the `vllm:` metrics, labeled with `model`.
pub(crate) fn register(registry: &mut Registry, metrics: &Metrics, stats: StatsSource, model: &str) {
    let registry = registry.sub_registry_with_label(("model_name".into(), model.to_owned().into()));
    for (name, help, latency) in [
        (
            "time_to_first_token",
            "The time from a request's arrival to its first output token (TTFT)",
            &metrics.time_to_first_token,
        ),
        ("inter_token_latency", "The time between two consecutive output tokens", &metrics.inter_token),
        (
            "time_per_output_token",
            "The time between two consecutive output tokens, and not a mean for each request",
            &metrics.inter_token,
        ),
        (
            "request_time_per_output_token",
            "Each request's mean time per output token, not counting the first token",
            &metrics.time_per_output_token,
        ),
        ("e2e_request_latency", "The time from a request's arrival to its last token", &metrics.e2e),
        ("request_queue_time", "The time that a request waits in the queue before its prefill starts", &metrics.queue),
        ("request_prefill_time", "The time from the start of a request's prefill to its first token", &metrics.prefill),
        ("request_decode_time", "The time from a request's first token to its last", &metrics.decode),
        (
            "request_inference_time",
            "The time from the start of a request's prefill to its last token",
            &metrics.inference,
        ),
    ] {
        registry.register_with_unit(format!("vllm:{name}"), help, Unit::Seconds, latency.buckets.clone());
    }
    for (name, help, tokens) in [
        ("request_prompt_tokens", "The length of each request's prompt, in tokens", &metrics.prompt_length),
        ("request_generation_tokens", "The length of each completion, in tokens", &metrics.completion_length),
        (
            "request_max_num_generation_tokens",
            "The length of each completion, as in `vllm:request_generation_tokens`",
            &metrics.completion_length,
        ),
    ] {
        registry.register(format!("vllm:{name}"), help, tokens.clone());
    }
    registry.register(
        "vllm:request_success",
        "Finished requests, by their reason: `stop`, `length`, or `abort` if the client has left, for example",
        metrics.success.clone(),
    );
    registry.register_collector(Box::new(EngineCollector(stats, encode_engine)));
}

fn encode_engine(mut encoder: DescriptorEncoder<'_>, stats: &EngineStats) -> fmt::Result {
    let usage = kv_usage(stats);
    for (name, help, value) in [
        ("num_requests_running", "The requests in the running batch.", stats.running as f64),
        ("num_requests_waiting", "The requests that wait in the queue.", stats.waiting as f64),
        ("kv_cache_usage_perc", "The fraction of the KV cache that is in use or lent, from 0 to 1.", usage),
        ("gpu_cache_usage_perc", "The name that older releases of vLLM give `vllm:kv_cache_usage_perc`.", usage),
    ] {
        let metric = ConstGauge::new(value);
        metric.encode(encoder.encode_descriptor(&format!("vllm:{name}"), help, None, metric.metric_type())?)?;
    }
    encode_common_counters(&mut encoder, "vllm:", stats)?;
    encode_speculation(&mut encoder, "vllm:", stats.speculation)
}
