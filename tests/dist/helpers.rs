//! Idle nodes help with the attention over a long prompt. The completion is unchanged, and the runner keeps all KV, so
//! losing a helper loses nothing.

use distkv::kv::rblock::KvDtype;
use distkv::node::transports::FabricChoice;
use serde_json::json;

use super::recovery::{held, next};
use super::{difference, run};
use crate::common::cluster::{Setup, model, prompt, tokens, until};

const PROMPT: usize = 3_000;

fn setup(fabric: FabricChoice, dtype: KvDtype) -> Setup {
    Setup { share_prompts: 1_000, ..Setup::new(fabric, dtype, &[4096, 2048, 2048]) }
}

fn same_as_one_node(fabric: FabricChoice, dtype: KvDtype, tolerance: f32) {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let (expected, one) = run(&files, &Setup::new(fabric, dtype, &[4096]), PROMPT);
    let (found, helped) = run(&files, &setup(fabric, dtype), PROMPT);
    assert_eq!(found, expected);
    let error = difference(&one.logits, &helped.logits);
    assert!(error <= tolerance, "logits differ by {error} of their range");
    let exchanges: Vec<_> = helped.node.exchange().histograms().iter().map(|(_, h)| h.len()).collect();
    // One exchange per layer (3), in some prefill steps and all 63 decode steps.
    let most = exchanges.iter().copied().max().unwrap_or(0);
    assert!(most > 3 * 63 + 30, "{exchanges:?} exchanges");
    assert_eq!(helped.node.stats().partials_rejected, 0);
    one.stop();
    helped.stop();
}

#[test]
fn idle_nodes_help_with_a_prompt_over_shm() {
    same_as_one_node(FabricChoice::Shm, KvDtype::F32, 1e-4);
}

#[test]
fn idle_nodes_help_with_a_prompt_over_tcp_bf16() {
    same_as_one_node(FabricChoice::Tcp, KvDtype::Bf16, 2e-2);
}

#[test]
fn losing_a_helper_needs_no_recompute() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let one = Setup::new(FabricChoice::Shm, KvDtype::F32, &[4096]).start(&files);
    let expected = tokens(one.submit(prompt(1, PROMPT), 64, false));
    one.stop();
    let mut cluster = setup(FabricChoice::Shm, KvDtype::F32).start(&files);
    let mut stream = cluster.submit(prompt(1, PROMPT), 64, false);
    until("a helper to hold KV", || cluster.lenders.iter().any(|lender| held(lender) > 200));
    let victim = cluster.lenders.iter().position(|lender| held(lender) > 0).unwrap_or(0);
    cluster.lenders.remove(victim).vanish();
    let found: Vec<u32> = std::iter::from_fn(|| next(&mut stream)).collect();
    assert_eq!(found, expected);
    let stats = cluster.node.stats();
    assert_eq!((stats.recomputed_tokens, stats.preemptions), (0, 0), "{stats:?}");
    cluster.assert_all_returned();
    cluster.stop();
}
