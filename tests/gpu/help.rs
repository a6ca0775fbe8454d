//! Engines without work attend to a part of another's long prompt.

use std::sync::atomic::Ordering;

use distkv::device::tensor::DType;
use distkv::kv::rblock::KvDtype;
use distkv::node::Node;
use distkv::node::transports::FabricChoice;
use serde_json::json;

use crate::Settings;
use crate::circle::{COMPARED, wrong_ways};
use crate::cluster::{Cluster, Setup, model_of, prompt, tokens};

/// Tokens of the prompt, and of a step.
const PROMPT: usize = 600;
const CHUNK: usize = 48;
/// Prompts that are tried.
const PROMPTS: u64 = 200;

/// Two help with a prompt and its answer, which is that of one engine.
pub fn shared(settings: &Settings) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    let heads = json!({"hidden_size": 256, "head_dim": 64, "num_attention_heads": 4, "num_key_value_heads": 2});
    let files = model_of(dir.path(), heads, DType::Bf16);
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[2 * PROMPT]);
    (setup.device, setup.device_lends, setup.taps) = (settings.device, true, false);
    (setup.chunk, setup.sequences) = (CHUNK, 8);
    let alone = setup.start(&files);
    (setup.tokens, setup.share_prompts) = (vec![2 * PROMPT; 3], PROMPT / 2);
    let cluster = setup.start(&files);
    let rows = |lender: &Node| lender.creditor_stats().rows.load(Ordering::Relaxed);
    let (mut attended, mut differ) = (0, None);
    // A GPU may be done with a prompt before anybody is there to help, or before their lane has memory of its own.
    for seed in 1..=PROMPTS {
        let ask = |cluster: &Cluster| tokens(cluster.submit(prompt(seed, PROMPT), COMPARED, false));
        let (want, got) = (ask(&alone), ask(&cluster));
        cluster.assert_all_returned();
        differ = (got != want).then(|| format!("{got:?} instead of {want:?}"));
        attended = cluster.lenders.iter().map(rows).sum::<u64>();
        if differ.is_some() || (attended > 0 && wrong_ways(&cluster.node, FabricChoice::Shm).is_none()) {
            break;
        }
    }
    let (recoveries, wrong) = (cluster.node.stats().recoveries, wrong_ways(&cluster.node, FabricChoice::Shm));
    alone.stop();
    cluster.stop();
    match differ.or(wrong) {
        Some(fault) => Err(fault),
        None if attended == 0 || recoveries > 0 => Err(format!("{attended} rows with help, {recoveries} recoveries")),
        None => Ok(format!("{attended} rows of a prompt were attended to elsewhere too")),
    }
}
