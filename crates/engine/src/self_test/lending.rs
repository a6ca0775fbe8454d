//! Two engines on one GPU compute a request together, and one of them then computes it alone.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use distkv_cuda::{Feature, Features};
use distkv_schedule::interface::{SharePrompts, SplitSteps};

use super::engines::{self, MAX_OUTPUT_TOKENS, MAX_TOKENS, PROMPT_TOKENS, agree, generate};
use super::miniature::Size;
use super::run::STEPS_TO_REPLAY;
use super::step::sequences;
use super::{Inconclusive, Rig};
use crate::node::transports::FabricChoice;
use crate::node::{Instance, NodeConfig};
use crate::qualify::Verdict;

/// Of an engine that must borrow.
const SMALL_POOL_TOKENS: usize = 80;
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The check of a `feature` that takes two engines.
pub fn check(rig: &Rig, feature: Feature, features: Features) -> Result<Verdict> {
    let mut config = engines::node_config();
    if feature == Feature::LaunchAhead {
        // Over shared memory, the GPUs would exchange directly.
        config.fabric = FabricChoice::Tcp;
    }
    let second = start(rig, &config, features, 2 * MAX_TOKENS)?;
    config.join = vec![second.control_address().into()];
    let first =
        start(rig, &config, features, if feature == Feature::SharedPrompts { MAX_TOKENS } else { SMALL_POOL_TOKENS })?;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let config = &rig.miniature(Size::Small).config;
    // Index keys cannot be lent, so the small pool limits the context of a sparse model.
    let reach = if config.index_shape().is_some() { PROMPT_TOKENS + 1 } else { 2 * MAX_TOKENS };
    while [&first, &second].iter().any(|node| node.view().members() == 0) || first.stats().reach_tokens < reach {
        ensure!(Instant::now() < deadline, Inconclusive("two engines did not find each other on loopback".into()));
        std::thread::sleep(Duration::from_millis(2));
    }

    let prompt = sequences(config, 1, PROMPT_TOKENS).remove(0);
    let is_in_use = || match feature {
        Feature::DirectExchanges => first.exchange().paths.lanes().iter().any(|lane| lane.direct),
        Feature::LaunchAhead => second.creditor_stats().launched_ahead.load(Relaxed) > 0,
        _ => true,
    };
    let mut last = None;
    // The request ends once its lane has had a few steps with the feature.
    let found = generate(&first, &prompt, MAX_OUTPUT_TOKENS, |tokens| {
        if last.is_none() && is_in_use() {
            last = Some(tokens.max(first.stats().generated_tokens as usize) + 1 + STEPS_TO_REPLAY);
        }
        last == Some(tokens)
    })?;
    let stats = first.stats();
    let helped = second.stats().counters.helped_tokens;
    ensure!(
        stats.counters.recoveries == 0 && stats.partials_rejected == 0,
        "an engine lost its creditor or rejected its partials"
    );
    let was_used = match feature {
        Feature::SharedPrompts => helped > 0,
        Feature::SplitSteps => stats.counters.split_steps > 0,
        _ => last == Some(found.len()),
    };
    ensure!(was_used, Inconclusive("the engines did not use it".into()));
    first.stop();
    let expected = generate(&second, &prompt, found.len(), |_| false)?;
    second.stop();
    agree(rig, &found, &expected, "a single engine's logprobs")
}

fn start(rig: &Rig, config: &NodeConfig, features: Features, pool_tokens: usize) -> Result<Instance> {
    let mut parts = engines::parts(rig, features);
    // Borrowed rBlocks also move as the request grows.
    parts.schedule.move_blocks = 4;
    if features.has(Feature::SplitSteps) {
        parts.schedule.split_steps = SplitSteps::Always;
    }
    if features.has(Feature::SharedPrompts) {
        parts.schedule.share_prompts = SharePrompts::From(PROMPT_TOKENS / 2);
    }
    engines::start(config, parts, pool_tokens)
}
