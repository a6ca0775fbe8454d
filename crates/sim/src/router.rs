//! The routers of the baselines, after the published rules of vllm-router, Dynamo and llm-d.
//!
//! Each sees what the original sees, but exactly and without delay: the cached prefix in every tier, the requests that
//! it has sent, and the engines' queues and memory. Each has the one parameter that trades cache hits against balance.

use std::fmt;
use std::str::FromStr;

/// vllm-router leaves a matching worker only if the loads also differ by this factor.
const VLLM_IMBALANCE: f64 = 1.5;
/// vllm-router ignores a match of at most this fraction of the prompt.
const VLLM_MATCH: f64 = 0.3;
/// What a token in host memory or a store is worth, relative to one in GPU memory.
const DYNAMO_HOST_CREDIT: f64 = 0.75;
const LLM_D_HOST_CREDIT: f64 = 0.8;
/// llm-d's weights of the queue and of free KV memory.
const LLM_D_LOAD_WEIGHT: f64 = 2.0;
/// llm-d's affinity filter keeps the workers that have at least this fraction of the prompt.
const LLM_D_MATCH: f64 = 0.8;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Policy {
    /// The longest match, unless the workers' requests in flight differ by more than this number.
    VllmRouter(f64),
    /// The least sum of active KV and pending prefill, where a token of prefill has this weight.
    Dynamo(f64),
    /// The highest sum of scores for the queue, free memory and the match, which has this weight.
    LlmD(f64),
    /// A worker with most of the prompt, unless its pending prefill takes this many seconds longer than another's.
    LlmDAffinity(f64),
}

/// A router's view of one instance, for one request. All sizes are in tokens.
#[derive(Clone, Copy, Debug, Default)]
pub struct Worker {
    /// The prefix of the request that requests in flight have too.
    pub active_match: u32,
    /// The prefix that is active or cached in the main pool.
    pub main_match: u32,
    /// The prefix in any tier.
    pub total_match: u32,
    /// Requests that were sent here and have not ended.
    pub requests: usize,
    /// Their prompts, with common prefixes counted once.
    pub active: u64,
    /// The uncached part of those that have no first token yet.
    pub prefill: u64,
    /// Requests in the engine's queue.
    pub waiting: usize,
    /// The fraction of the main pool that no request uses.
    pub free: f64,
}

impl Worker {
    fn credit(&self, host_credit: f64) -> f64 {
        f64::from(self.main_match) + host_credit * f64::from(self.total_match - self.main_match)
    }
}

impl Policy {
    /// Each policy with its published default and with other parameters, for a search of the best.
    pub fn grid() -> Vec<Self> {
        let dynamo = [4.0, 1.0, 2.0, 8.0, 16.0, 64.0].map(Self::Dynamo);
        let affinity = [18.0, 0.5, 3.0].map(Self::LlmDAffinity);
        [&dynamo[..], &[3.0, 6.0, 12.0, 48.0].map(Self::LlmD), &affinity, &[64.0, 3.0, 12.0].map(Self::VllmRouter)]
            .concat()
    }

    /// The index of the worker for a prompt of `prompt` tokens. A worker computes `prefill_s` tokens per second. Ties go
    /// to the worker with the fewest requests, and then to the first.
    pub fn choose(self, prompt: u32, prefill_s: f64, workers: &[Worker]) -> Option<usize> {
        let prompt = f64::from(prompt);
        let all = || workers.iter();
        let range = |of: fn(&Worker) -> usize| Some((all().map(of).min()? as f64, all().map(of).max()? as f64));
        let least = |cost: &dyn Fn(&Worker) -> f64| {
            let order = |a: &Worker, b: &Worker| cost(a).total_cmp(&cost(b)).then(a.requests.cmp(&b.requests));
            (0..workers.len()).min_by(|&a, &b| order(&workers[a], &workers[b]))
        };
        match self {
            Self::VllmRouter(threshold) => {
                let (min, max) = range(|worker| worker.requests)?;
                let is_balanced = max - min <= threshold || max <= VLLM_IMBALANCE * min;
                let counts = |tokens: &f64| is_balanced && *tokens > VLLM_MATCH * prompt;
                least(&|worker| -Some(f64::from(worker.total_match)).filter(counts).unwrap_or(0.0))
            }
            Self::Dynamo(weight) => least(&|worker| {
                let prefill = worker.prefill as f64 + prompt - worker.credit(DYNAMO_HOST_CREDIT);
                weight * prefill + worker.active as f64 + prompt - f64::from(worker.active_match)
            }),
            Self::LlmD(weight) => {
                let (min, max) = range(|worker| worker.waiting)?;
                least(&|worker| {
                    let queue = if max > min { (max - worker.waiting as f64) / (max - min) } else { 1.0 };
                    -(weight * worker.credit(LLM_D_HOST_CREDIT) / prompt + LLM_D_LOAD_WEIGHT * (queue + worker.free))
                })
            }
            Self::LlmDAffinity(seconds) => {
                let matches = |worker: &Worker| f64::from(worker.total_match) >= LLM_D_MATCH * prompt;
                let backlog = |kind: bool| all().filter(move |it| matches(it) == kind).map(|it| it.prefill as f64);
                let [kept, others] = [true, false].map(|kind| backlog(kind).fold(f64::INFINITY, f64::min));
                let is_sticky = kept.is_finite() && kept - others <= seconds * prefill_s;
                least(&|worker| match is_sticky && !matches(worker) {
                    true => f64::INFINITY,
                    false => worker.prefill as f64 + prompt - f64::from(worker.total_match),
                })
            }
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::VllmRouter(parameter) => write!(f, "vllm-router:{parameter}"),
            Self::Dynamo(parameter) => write!(f, "dynamo:{parameter}"),
            Self::LlmD(parameter) => write!(f, "llm-d:{parameter}"),
            Self::LlmDAffinity(parameter) => write!(f, "llm-d-affinity:{parameter}"),
        }
    }
}

/// `NAME` for the published default, or `NAME:PARAMETER`.
impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, parameter) = text.split_once(':').map_or((text, None), |(name, number)| (name, Some(number)));
        let (policy, default): (fn(f64) -> Self, f64) = match name {
            "vllm-router" => (Self::VllmRouter, 64.0),
            "dynamo" => (Self::Dynamo, 1.0),
            "llm-d" => (Self::LlmD, 3.0),
            "llm-d-affinity" => (Self::LlmDAffinity, 18.0),
            _ => return Err(format!("`{name}` is not dynamo, llm-d, llm-d-affinity or vllm-router")),
        };
        let number = |text: &str| text.parse().ok().filter(|number| (0.0..1e9).contains(number));
        let parameter = parameter.map_or(Some(default), number);
        parameter.map(policy).ok_or(format!("the parameter of `{text}` must be a number of at least 0"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a prompt of 1,000 tokens stays with the worker that has `matched` of them, or goes to an idle one.
    fn stays(policy: &str, matched: u32, holder: Worker) -> bool {
        let holder = Worker { main_match: matched, total_match: matched, ..holder };
        policy.parse::<Policy>().unwrap().choose(1000, 100.0, &[Worker { free: 1.0, ..Worker::default() }, holder])
            == Some(1)
    }

    #[test]
    fn vllm_router_follows_a_good_match_until_the_loads_differ_too_much() {
        let busy = |requests| Worker { requests, ..Worker::default() };
        assert!(stays("vllm-router", 400, busy(64)) && stays("vllm-router:3", 400, busy(3)));
        assert!(!stays("vllm-router", 400, busy(65)) && !stays("vllm-router", 300, busy(1)));
    }

    #[test]
    fn dynamo_weighs_prefill_against_active_kv() {
        let busy = |active, prefill| Worker { requests: 1, active, prefill, ..Worker::default() };
        assert!(stays("dynamo", 900, busy(899, 0)) && !stays("dynamo", 900, busy(901, 0)));
        assert!(stays("dynamo:4", 900, busy(3000, 100)) && !stays("dynamo:4", 900, busy(3000, 200)));
    }

    #[test]
    fn llm_d_weighs_the_match_against_the_queue_and_the_memory() {
        let busy = |waiting, free| Worker { requests: 1, waiting, free, ..Worker::default() };
        assert!(stays("llm-d", 900, busy(0, 0.0)) && stays("llm-d", 900, busy(1, 0.7)));
        assert!(!stays("llm-d", 900, busy(1, 0.6)) && stays("llm-d:6", 900, busy(1, 0.0)));
    }

    #[test]
    fn llm_d_affinity_ends_at_a_backlog() {
        let busy = |prefill| Worker { requests: 1, prefill, ..Worker::default() };
        assert!(stays("llm-d-affinity", 800, busy(1800)) && !stays("llm-d-affinity", 800, busy(1801)));
        assert!(!stays("llm-d-affinity", 700, busy(1000)));
    }

    #[test]
    fn policies_parse_as_they_print() {
        assert!(Policy::grid().into_iter().all(|policy| policy.to_string().parse() == Ok(policy)));
        assert!(
            ["", "dynamo:", "dynamo:-1", "dynamo:nan", "sglang"].iter().all(|text| text.parse::<Policy>().is_err())
        );
    }
}
