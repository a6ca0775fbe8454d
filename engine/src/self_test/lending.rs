//! Two engines on one GPU compute a request together, and one of them then computes it alone.
//!
//! Both are ordinary nodes, so they use the same loans, lanes, streams and threads as a server.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use distkv_cluster::schedule::interface::{SharePrompts, SplitSteps};
use distkv_compute::device::cuda::{Feature, Features};
use distkv_kv::name::Salt;
use distkv_model::sampler::{SamplingParams, TokenLogprobs};

use super::miniature::Size;
use super::run::STEPS_TO_REPLAY;
use super::step::sequences;
use super::{Inconclusive, Rig};
use crate::engine::{Output, Request};
use crate::node::device::DeviceName;
use crate::node::transports::FabricChoice;
use crate::node::{ModelParts, Node, NodeConfig, NodeError, Tuning};
use crate::qualify::{self, Verdict};

const PROMPT_TOKENS: usize = 128;
const CHUNK_TOKENS: usize = 32;
/// Of an engine that must borrow.
const SMALL_POOL_TOKENS: usize = 80;
/// A request ends earlier, once its lane has had a few direct steps.
const MAX_OUTPUT_TOKENS: usize = 4000;
const MAX_TOKENS: usize = PROMPT_TOKENS + MAX_OUTPUT_TOKENS;
const TOP_LOGPROBS: usize = 20;
/// Nothing is declared dead before the time limit of the check ends the process.
const PATIENCE: Duration = Duration::from_secs(600);
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The check of a `feature` that takes two engines.
pub fn check(rig: &Rig, feature: Feature, features: Features) -> Result<Verdict> {
    let cluster = format!("gpu-check-{:032x}", rand::random::<u128>());
    let mut config = NodeConfig::new(cluster, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    config.fabric = FabricChoice::Shm;
    config.tuning =
        Tuning { deadline: PATIENCE, lost_after: PATIENCE, suspicion: PATIENCE, lease: PATIENCE, ..config.tuning };
    let second = start(rig, &config, features, 2 * MAX_TOKENS)?;
    config.join = vec![second.control_address().into()];
    let first =
        start(rig, &config, features, if feature == Feature::SharedPrompts { MAX_TOKENS } else { SMALL_POOL_TOKENS })?;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while [&first, &second].iter().any(|node| node.view().members() == 0) || first.stats().reach_tokens < 2 * MAX_TOKENS
    {
        ensure!(Instant::now() < deadline, Inconclusive("two engines did not find each other on loopback".into()));
        std::thread::sleep(Duration::from_millis(2));
    }

    let prompt = sequences(&rig.miniature(Size::Small).config, 1, PROMPT_TOKENS).remove(0);
    let is_direct = || first.exchange().paths.lanes().iter().any(|lane| lane.direct);
    let mut last = None;
    let found = generate(&first, &prompt, |tokens| {
        if last.is_none() && (feature != Feature::DirectExchanges || is_direct()) {
            last = Some(tokens.max(first.stats().generated_tokens as usize) + 1 + STEPS_TO_REPLAY);
        }
        last == Some(tokens)
    })?;
    let (stats, helped) = (first.stats(), second.stats().helped_tokens);
    ensure!(
        stats.recoveries == 0 && stats.partials_rejected == 0,
        "an engine lost its creditor or rejected its partials"
    );
    let was_used = match feature {
        Feature::SharedPrompts => helped > 0,
        Feature::SplitSteps => stats.split_steps > 0,
        _ => last == Some(found.len()),
    };
    ensure!(was_used, Inconclusive("the engines did not use it".into()));
    first.stop();
    let expected = generate(&second, &prompt, |tokens| tokens == found.len())?;
    second.stop();
    let (worst, limit) =
        (found.iter().zip(&expected).map(|(a, b)| difference(a, b)).fold(0.0, f64::max), rig.logits_limit());
    ensure!(worst <= limit, "logprobs differ by {worst:.3} from a single engine's logprobs; the limit is {limit}");
    Ok(Verdict::Passed(format!("logprobs differ by {worst:.4} (limit {limit})")))
}

fn start(rig: &Rig, config: &NodeConfig, features: Features, pool_tokens: usize) -> Result<Node> {
    let (miniature, device) = (rig.miniature(Size::Small), DeviceName::Cuda(rig.gpu.options().ordinal));
    let mut parts =
        ModelParts::small(miniature.config.clone(), miniature.clone(), device, rig.subject.kv_dtype, CHUNK_TOKENS);
    parts.kv_bytes = Some(parts.config.kv_bytes(pool_tokens, parts.block_tokens, parts.kv_dtype));
    (parts.max_model_len, parts.host_experts) = (MAX_TOKENS, miniature.host_experts);
    (parts.gpu_request, parts.batch_invariant) = (qualify::Request::unchecked(features), rig.subject.batch_invariant);
    // Borrowed rBlocks also move as the request grows.
    parts.schedule.move_blocks = 4;
    if features.has(Feature::SplitSteps) {
        parts.schedule.split_steps = SplitSteps::Always;
    }
    if features.has(Feature::SharedPrompts) {
        parts.schedule.share_prompts = SharePrompts::From(PROMPT_TOKENS / 2);
    }
    Node::engine(config, parts).map_err(|error| match error {
        NodeError::Device(error) => error.into(),
        NodeError::Model(error) => super::load_failed(error).into(),
        other => Inconclusive(other.to_string()).into(),
    })
}

/// The logprobs of each output token, until `is_enough` for their number. A bias fixes the tokens, so that a near-tie
/// cannot make two runs diverge.
fn generate(node: &Node, prompt: &[u32], mut is_enough: impl FnMut(usize) -> bool) -> Result<Vec<TokenLogprobs>> {
    let (logit_bias, logprobs) = (vec![(prompt[0], 100.0)], Some(TOP_LOGPROBS as _));
    let request = Request {
        adapter: None,
        images: Vec::new(),
        prompt: prompt.to_vec(),
        sampling: SamplingParams { temperature: 0.0, logit_bias, logprobs, ..SamplingParams::default() },
        max_tokens: MAX_OUTPUT_TOKENS,
        stop_tokens: Vec::new(),
        prompt_logprobs: false,
        resume: Vec::new(),
        // No run may find the KV of another.
        salt: Salt(rand::random()),
        flow: Default::default(),
    };
    let (mut stream, mut all) = (node.handle().context("the node runs no model")?.submit(request)?, Vec::new());
    loop {
        match stream.blocking_next() {
            Some(Output::Token { logprobs, .. }) => {
                all.push(logprobs.context("a token has no logprobs")?);
                if is_enough(all.len()) {
                    return Ok(all);
                }
            }
            Some(Output::Finished { .. }) => return Ok(all),
            Some(Output::Failed(error)) => bail!("a request failed: {error}"),
            Some(_) => {}
            None => bail!("an engine stopped"),
        }
    }
}

/// The RMS difference between the logprobs of the likeliest tokens. A token that only one side lists is taken to have
/// the other's lowest logprob, which is the most that it can have.
fn difference(found: &TokenLogprobs, expected: &TokenLogprobs) -> f64 {
    let lowest = found.top.last().map_or(f32::NAN, |(_, logprob)| *logprob);
    let square = |&(token, logprob): &(u32, f32)| {
        f64::from(found.top.iter().find(|(other, _)| *other == token).map_or(lowest, |it| it.1) - logprob).powi(2)
    };
    let error = (expected.top.iter().map(square).sum::<f64>() / expected.top.len() as f64).sqrt();
    if error.is_finite() { error } else { f64::INFINITY }
}
