//! Results of a simulation. All times are virtual.

use distkv_kv::tiers::CacheStats;
use hdrhistogram::Histogram;
use serde::Serialize;

/// A latency distribution in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Times {
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub max: f64,
}

impl Times {
    /// Summarizes a histogram of microseconds.
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let ms = |us: u64| us as f64 / 1e3;
        let at = |q| ms(histogram.value_at_quantile(q));
        Self { mean: histogram.mean() / 1e3, p50: at(0.5), p90: at(0.9), p99: at(0.99), max: ms(histogram.max()) }
    }
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The seed that reproduces the violation.
    pub seed: u64,
    /// Number of events processed up to the violation.
    pub event: u64,
    /// Virtual time in nanoseconds.
    pub at_ns: u64,
    /// The event, or the end-of-run check, that exposed the violation.
    pub what: String,
    /// Description of the violation.
    pub broken: String,
}

/// Throughput between the end of the warm-up and the last arrival, in requests per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct SteadyState {
    /// A request counts by the least device time for its progress in that span, so neither the requests that
    /// are still running nor a preference for short ones distort the figure.
    pub requests_s: f64,
    /// The [ceiling](super::ceiling) of that rate.
    pub ceiling_s: f64,
}

/// Statistics of one simulation run.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Report {
    pub seed: u64,
    pub instances: usize,
    /// `pooled`, or the name of a baseline.
    pub mode: String,
    /// The baseline's router, with its parameter.
    pub router: Option<String>,
    /// Requests that completed with exactly the expected tokens.
    pub finished: usize,
    /// Those of them whose latencies count.
    pub measured: u64,
    /// The `finished` requests whose output ended where the cluster could hold no more.
    pub truncated: usize,
    /// Requests too long for the available memory.
    pub too_long: usize,
    /// Requests left when a violation or a missed objective ended the run.
    pub unfinished: usize,
    /// Time from the first arrival to the last completion.
    pub seconds: f64,
    /// Prompt and output tokens of completed requests, per second.
    pub tokens_s: f64,
    /// Output tokens per second.
    pub generated_s: f64,
    pub steady: SteadyState,
    /// The prompt and output tokens of background requests per second, over the same span.
    pub background_tokens_s: f64,
    /// The part of the instances' time in which they computed steps.
    pub busy: f64,
    /// Longest completed context, in tokens.
    pub longest: usize,
    /// Time to first token (TTFT).
    pub first_token_ms: Times,
    /// End-to-end request latency.
    pub whole_ms: Times,
    /// End-to-end latency divided by the output length (normalized latency).
    pub per_token_ms: Times,
    /// Mean inter-token latency per request.
    pub between_ms: Times,
    /// The latencies above are those of the first model alone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_models: Vec<Latencies>,
    /// Engine steps over all instances.
    pub steps: u64,
    pub largest_batch: LargestBatch,
    /// Loans granted.
    pub loans: u64,
    /// Loan requests refused.
    pub refused: u64,
    /// Loans that ended without being repaid.
    pub lapsed: u64,
    /// Loans that debtors lost.
    pub lost: u64,
    /// rBlocks moved to creditors.
    pub moves: u64,
    /// Attention queries served by creditors.
    pub exchanges: u64,
    /// Step plans and KV writes refused by creditors, plus partial attention results rejected by debtors.
    pub failed_closed: u64,
    /// Sequences preempted for lack of memory.
    pub preemptions: u64,
    /// Sequences recomputed after losing remote KV.
    pub recoveries: u64,
    /// Tokens recomputed by those recoveries.
    pub recomputed: u64,
    /// Prompt tokens that helpers computed, including turns that a broken ring wasted.
    pub helped: u64,
    /// Prompt logprobs that were checked, also for retried requests.
    pub scored: u64,
    /// Prompt logprobs that an instance computed again, after a preemption or a loss.
    pub rescored: u64,
    /// Pipeline stages that were killed or hung.
    pub stage_faults: u64,
    /// Batch items that a lost loan invalidated on their way through the stages.
    pub discarded: u64,
    /// Requests retried after an error or a crash.
    pub retries: u64,
    /// Times that an instance began to avoid a creditor that did not work.
    pub avoidances: u64,
    /// The `retries` of requests that were refused because they needed such a creditor.
    pub unavailable: u64,
    /// Prompt tokens of the completed requests.
    pub prompt_tokens: u64,
    /// The part of `prompt_tokens` that came from a prefix cache.
    pub cached_tokens: u64,
    /// Hits per tier, including those of retried and preempted requests.
    pub hits: CacheStats,
    /// KV bytes that transfers sent between instances.
    pub cache_bytes: u64,
    /// rBlocks that instances stored at a peer's offer.
    pub offloaded: u64,
    /// Offers that the engine of another node than the ingress has accepted.
    pub forwarded: u64,
    /// Requests that were withdrawn before they had started, because they would finish sooner elsewhere.
    pub moved: u64,
    /// Requests that were withdrawn until their clients had caught up.
    pub held: u64,
    /// Requests that lost their runner.
    pub resumed: u64,
    /// Those of them that a node has handed back because it was leaving.
    pub handed_back: u64,
    /// Loads that have replaced a model, or have ended a sleep.
    pub swaps: u64,
    /// A trainer's calls that have succeeded, and those that have failed.
    pub updates: u64,
    pub failed_updates: u64,
    /// Bytes sent between debtors and creditors: KV, step plans, attention queries and partial results.
    pub lane_bytes: u64,
    /// Control-plane messages, including datagrams.
    pub control_messages: u64,
    /// Total size of the control-plane messages.
    pub control_bytes: u64,
    /// Faults injected.
    pub faults: usize,
    /// Events processed.
    pub events: u64,
    /// Hash of the event log; equal hashes indicate identical runs.
    pub log_hash: String,
    pub violation: Option<Violation>,
}

impl Report {
    pub(super) fn add_hits(&mut self, more: &CacheStats) {
        let CacheStats { local, host, disk, peer, pinned } = &mut self.hits;
        let more = [more.local, more.host, more.disk, more.peer, more.pinned];
        for (sum, more) in [local, host, disk, peer, pinned].into_iter().zip(more) {
            sum.tokens += more.tokens;
            sum.bytes += more.bytes;
            sum.operations += more.operations;
            sum.nanoseconds += more.nanoseconds;
        }
    }
}

/// The most requests that any step without prefill has decoded, and the time of the last such step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LargestBatch {
    pub requests: usize,
    pub step_ms: f64,
}

impl LargestBatch {
    pub fn observe(&mut self, other: Self) {
        if other.requests >= self.requests {
            *self = other;
        }
    }
}

/// The latencies of one model's requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Latencies {
    pub first_token_ms: Times,
    pub between_ms: Times,
}
