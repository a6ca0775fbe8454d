//! Ordinary nodes that run a miniature, for the checks that need a scheduler. They use the same loans, lanes, streams and
//! threads as a server.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use distkv_cuda::Features;
use distkv_kv::name::Salt;
use distkv_model::sampler::{SamplingParams, TokenLogprobs};

use super::miniature::Size;
use super::{Inconclusive, Rig};
use crate::engine::{EngineOutput, EngineRequest};
use crate::node::device::DeviceName;
use crate::node::transports::FabricChoice;
use crate::node::{GpuSettings, Instance, MemorySettings, ModelParts, NodeConfig, StartError, Tuning};
use crate::qualify::{self, Verdict};

pub const PROMPT_TOKENS: usize = 128;
pub const MAX_OUTPUT_TOKENS: usize = 4000;
pub const MAX_TOKENS: usize = PROMPT_TOKENS + MAX_OUTPUT_TOKENS;
const CHUNK_TOKENS: usize = 32;
const TOP_LOGPROBS: usize = 20;
/// Nothing is declared dead before the time limit of the check ends the process.
const PATIENCE: Duration = Duration::from_secs(600);

/// A node of a new cluster on this host.
pub fn node_config() -> NodeConfig {
    let config = NodeConfig::new("gpu-check".into(), SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let tuning =
        Tuning { deadline: PATIENCE, lost_after: PATIENCE, suspicion: PATIENCE, lease: PATIENCE, ..config.tuning };
    NodeConfig { fabric: FabricChoice::Shm, tuning: Tuning { gate_timeout: PATIENCE, ..tuning }, ..config }
}

pub fn parts(rig: &Rig, features: Features) -> ModelParts {
    let miniature = rig.miniature(Size::Small);
    let device = DeviceName::Cuda(rig.gpu.options().ordinal);
    ModelParts {
        max_model_len: MAX_TOKENS,
        memory: MemorySettings { host_experts: miniature.host_experts, ..Default::default() },
        gpu: GpuSettings::new(qualify::FeatureRequest::unchecked(features)),
        batch_invariant: rig.subject.batch_invariant,
        ..ModelParts::small(miniature.config.clone(), miniature.clone(), device, rig.subject.kv_dtype, CHUNK_TOKENS)
    }
}

pub fn start(config: &NodeConfig, mut parts: ModelParts, pool_tokens: usize) -> Result<Instance> {
    parts.memory.kv_bytes = Some(parts.config.kv_bytes(pool_tokens, parts.block_tokens, parts.kv_dtype));
    Instance::engine(config, parts).map_err(|error| match error {
        StartError::Device(error) => error.into(),
        StartError::Model(error) => super::load_failed(error).into(),
        other => Inconclusive(other.to_string()).into(),
    })
}

/// Passes if `found` is close to `expected`, which `reference` describes.
pub fn agree(rig: &Rig, found: &[TokenLogprobs], expected: &[TokenLogprobs], reference: &str) -> Result<Verdict> {
    ensure!(found.len() == expected.len(), "{} tokens were generated instead of {}", found.len(), expected.len());
    let worst = found.iter().zip(expected).map(|(a, b)| difference(a, b)).fold(0.0, f64::max);
    let limit = rig.logits_limit();
    ensure!(worst <= limit, "logprobs differ by {worst:.3} from {reference}; the limit is {limit}");
    Ok(Verdict::Passed(format!("logprobs differ by {worst:.4} (limit {limit})")))
}

/// The logprobs of each output token, until `is_enough` for their number. A bias fixes the tokens, so that a near-tie
/// cannot make two runs diverge.
pub fn generate(
    node: &Instance,
    prompt: &[u32],
    max_tokens: usize,
    mut is_enough: impl FnMut(usize) -> bool,
) -> Result<Vec<TokenLogprobs>> {
    let logit_bias = vec![(prompt[0], 100.0)];
    let logprobs = Some(TOP_LOGPROBS as _);
    let request = EngineRequest {
        label: Default::default(),
        adapter: None,
        inputs: Vec::new(),
        images: Vec::new(),
        prompt: prompt.to_vec().into(),
        sampling: SamplingParams { temperature: 0.0, logit_bias, logprobs, ..SamplingParams::default() },
        max_tokens,
        stop_tokens: Vec::new(),
        prompt_logprobs: false,
        resume: Vec::new(),
        // No run may find the KV of another.
        salt: Salt(rand::random()),
        flow: Default::default(),
    };
    let mut stream = node.handle().context("the node runs no model")?.submit(request)?;
    let mut all = Vec::new();
    loop {
        match stream.blocking_next() {
            Some(EngineOutput::Token { logprobs, .. }) => {
                all.push(logprobs.context("a token has no logprobs")?);
                if is_enough(all.len()) {
                    return Ok(all);
                }
            }
            Some(EngineOutput::Finished { .. }) => return Ok(all),
            Some(EngineOutput::Failed(error)) => bail!("a request failed: {error}"),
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
