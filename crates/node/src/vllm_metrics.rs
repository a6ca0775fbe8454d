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
        ("time_to_first_token", "Time from request arrival to first token", &metrics.time_to_first_token),
        ("inter_token_latency", "Time between consecutive output tokens", &metrics.inter_token),
        ("time_per_output_token", "Time between consecutive output tokens", &metrics.inter_token),
        (
            "request_time_per_output_token",
            "Per-request mean time per output token, excluding the first",
            &metrics.time_per_output_token,
        ),
        ("e2e_request_latency", "Time from request arrival to last token", &metrics.e2e),
        ("request_queue_time", "Time spent queued before prefill", &metrics.queue),
        ("request_prefill_time", "Time from start of prefill to first token", &metrics.prefill),
        ("request_decode_time", "Time from first token to last token", &metrics.decode),
        ("request_inference_time", "Time from start of prefill to last token", &metrics.inference),
    ] {
        registry.register_with_unit(format!("vllm:{name}"), help, Unit::Seconds, latency.buckets.clone());
    }
    for (name, help, tokens) in [
        ("request_prompt_tokens", "Prompt length in tokens", &metrics.prompt_length),
        ("request_generation_tokens", "Completion length in tokens", &metrics.completion_length),
        ("request_max_num_generation_tokens", "Same as request_generation_tokens", &metrics.completion_length),
    ] {
        registry.register(format!("vllm:{name}"), help, tokens.clone());
    }
    registry.register("vllm:request_success", "Finished requests, by finish reason", metrics.success.clone());
    registry.register_collector(Box::new(EngineCollector(stats, encode_engine)));
}

fn encode_engine(mut encoder: DescriptorEncoder<'_>, stats: &EngineStats) -> fmt::Result {
    let usage = kv_usage(stats);
    for (name, help, value) in [
        ("num_requests_running", "Requests in the running batch", stats.running as f64),
        ("num_requests_waiting", "Requests waiting in the queue", stats.waiting as f64),
        ("kv_cache_usage_perc", "Fraction of the KV cache in use, from 0 to 1", usage),
        ("gpu_cache_usage_perc", "Former name of kv_cache_usage_perc", usage),
    ] {
        let metric = ConstGauge::new(value);
        metric.encode(encoder.encode_descriptor(&format!("vllm:{name}"), help, None, metric.metric_type())?)?;
    }
    encode_common_counters(&mut encoder, "vllm:", stats)?;
    encode_speculation(&mut encoder, "vllm:", stats.speculation)
}
