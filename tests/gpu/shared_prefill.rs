//! Idle engines compute part of another engine's long prompt, and attend to it during decode.

use std::sync::atomic::Ordering;

use distkv_compute::device::tensor::DType;
use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_schedule::interface::SharePrompts;
use serde_json::json;

use crate::circle::check_lanes;
use crate::cluster::{Setup, model_of, prompt};
use crate::models::condition;
use crate::reference::{Pending, Reference, greedy};
use crate::{Settings, text};

const PROMPT_TOKENS: usize = 600;
const OUTPUT_TOKENS: usize = 12;
/// Only a decode that the helpers never join fills this.
const CONTEXT_TOKENS: usize = 16_384;

/// Two idle engines help with a request, whose output matches the reference.
pub fn shared(settings: &Settings) -> Result<String, String> {
    let folder = tempfile::tempdir().map_err(text)?;
    let sizes = json!({
        "hidden_size": 128, "num_hidden_layers": 2, "head_dim": 64, "num_attention_heads": 4, "num_key_value_heads": 2
    });
    let mut files = model_of(folder.path(), sizes, DType::Bf16);
    condition(&mut files);
    let mut reference = Reference::new(&files, KvDtype::Bf16)?;
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[CONTEXT_TOKENS; 3]);
    setup.device = settings.device;
    setup.device_lends = true;
    setup.taps = false;
    setup.chunk = 48;
    setup.sequences = 8;
    setup.share_prompts = SharePrompts::From(PROMPT_TOKENS / 2);
    let cluster = setup.start(&files);
    cluster.await_all_ledgers();
    let rows = |lender: &Instance| lender.creditor_stats().rows.load(Ordering::Relaxed);
    let request = greedy(prompt(1, PROMPT_TOKENS), CONTEXT_TOKENS - PROMPT_TOKENS);
    // Decoding waits neither for the helpers' shares to be pinned nor for their lanes to get GPU memory.
    let mut wanted = None;
    let completion = Pending::submit(&cluster.node, request)?.finish_or_cancel(|tokens| {
        let all_attend = cluster.lenders.iter().all(|lender| rows(lender) > 0);
        if wanted.is_none() && all_attend && check_lanes(&cluster.node, FabricChoice::Shm).is_ok() {
            wanted = Some(tokens.max(cluster.node.stats().generated_tokens as usize) + OUTPUT_TOKENS);
        }
        wanted == Some(tokens)
    })?;
    cluster.assert_all_returned();
    let recoveries = cluster.node.stats().counters.recoveries;
    let lanes = check_lanes(&cluster.node, FabricChoice::Shm);
    let computed: Vec<_> = cluster.lenders.iter().map(|lender| lender.stats().counters.helped_tokens).collect();
    let attended: Vec<_> = cluster.lenders.iter().map(rows).collect();
    cluster.stop();
    lanes?;
    let helped = format!("helpers computed {computed:?} tokens and attended to {attended:?} rows");
    if computed.contains(&0) || attended.contains(&0) || recoveries > 0 {
        return Err(format!("{helped}, with {recoveries} recoveries"));
    }
    reference.compare(&completion)?;
    Ok(format!("{helped}; {}", reference.verdict()?))
}
