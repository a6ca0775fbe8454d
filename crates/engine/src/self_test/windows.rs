//! The check of [`Feature::ReleasedWindows`](distkv_cuda::Feature::ReleasedWindows): an engine that frees
//! the KV outside its sliding windows gives the logprobs of one that keeps it.

use anyhow::Result;
use distkv_cuda::Features;

use super::Rig;
use super::engines::{PROMPT_TOKENS, agree, generate, node_config, parts, start};
use super::miniature::Size;
use super::step::{BLOCK_TOKENS, sequences};
use crate::qualify::Verdict;

/// The window leaves an rBlock during the decode steps too, most of which are replays of a graph.
const OUTPUT_TOKENS: usize = BLOCK_TOKENS + 2;

pub(super) fn check(rig: &Rig, features: Features) -> Result<Verdict> {
    let prompt = sequences(&rig.miniature(Size::Small).config, 1, PROMPT_TOKENS).remove(0);
    let logprobs = |keeps_all_kv| {
        let mut parts = parts(rig, features);
        parts.config.extras.keeps_all_kv = keeps_all_kv;
        // The engine runs a step ahead of its output. With so small a pool, the freed rBlocks are used again.
        let node = start(&node_config(), parts, PROMPT_TOKENS + OUTPUT_TOKENS + 4 * BLOCK_TOKENS)?;
        let logprobs = generate(&node, &prompt, OUTPUT_TOKENS, |_| false);
        node.stop();
        logprobs
    };
    agree(rig, &logprobs(false)?, &logprobs(true)?, "those with all KV")
}
