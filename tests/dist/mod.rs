//! DistAttention end to end: a cluster produces the same completions as one large node.

mod families;
mod halves;
mod helpers;
mod host_tier;
mod images;
mod moves;
mod paths;
mod recovery;
mod shared_prefixes;
mod startup;
mod windows;

use distkv_engine::attention::stats::Stage;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::ModelFiles;
use hdrhistogram::Histogram;
use serde_json::json;

use crate::common::cluster::{Cluster, Logits, Setup, model, outcome, prompt, tokens, until};

/// Largest difference between the logits of two runs, relative to the range (max - min) of the row in `a`.
fn difference(a: &Logits, b: &Logits) -> f32 {
    let a = a.lock().unwrap();
    let b = b.lock().unwrap();
    let mut b: Vec<_> = b.iter().collect();
    let mut a: Vec<_> = a.iter().collect();
    a.sort_by_key(|(p, _)| *p);
    b.sort_by_key(|(p, _)| *p);
    assert_eq!(a.iter().map(|r| r.0).collect::<Vec<_>>(), b.iter().map(|r| r.0).collect::<Vec<_>>());
    let mut worst = 0.0f32;
    for ((_, a), (_, b)) in a.iter().zip(&b) {
        let range = a.iter().copied().fold(f32::MIN, f32::max) - a.iter().copied().fold(f32::MAX, f32::min);
        let error = a.iter().zip(b).map(|(x, y)| (x - y).abs()).fold(0.0, f32::max);
        worst = worst.max(error / range);
    }
    worst
}

/// Runs prefill and decode for one prompt. Returns the greedy tokens and the cluster, which has recorded all logits.
fn run(files: &ModelFiles, setup: &Setup, prompt_len: usize) -> (Vec<u32>, Cluster) {
    let cluster = setup.start(files);
    let tokens = tokens(cluster.submit(prompt(1, prompt_len), 64, true));
    cluster.assert_all_returned();
    (tokens, cluster)
}

fn same_as_one_node(fabric: FabricChoice, dtype: KvDtype, nodes: &[usize], prompt_len: usize, tolerance: f32) {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let (expected, one) = run(&files, &Setup::new(fabric, dtype, &[prompt_len + 128]), prompt_len);
    let (found, many) = run(&files, &Setup::new(fabric, dtype, nodes), prompt_len);
    assert_eq!(expected.len(), 64);
    assert_eq!(found, expected);
    let error = difference(&one.logits, &many.logits);
    println!("{fabric:?} {dtype:?} {nodes:?}: logits within {error:.1e} of their range");
    assert!(error <= tolerance, "logits differ by {error} of their range");
    // `Stage::Device` is timed only on GPUs, so its histogram stays empty here.
    let timed = |(stage, h): &(Stage, Histogram<u64>)| (h.len() > 64) == (*stage != Stage::Device);
    assert!(many.node.exchange().histograms().iter().all(timed), "exchange timings are missing");
    assert_eq!(many.node.stats().partials_rejected, 0);
    one.stop();
    many.stop();
}

const FOUR_NODES: [usize; 4] = [2048; 4];

/// Makes this process use the software HCA for RDMA. No other test in the process may have loaded libibverbs before;
/// nextest runs each test in its own process.
#[allow(unsafe_code)]
fn with_software_hca() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    // SAFETY: called once, before this test starts a thread.
    ONCE.call_once(|| unsafe { std::env::set_var("DISTKV_LIBIBVERBS", crate::common::hca_path::path()) });
}

#[test]
fn a_prompt_over_four_nodes_over_verbs_bf16() {
    with_software_hca();
    same_as_one_node(FabricChoice::Verbs, KvDtype::Bf16, &FOUR_NODES, 6_100, 2e-2);
}

#[test]
fn a_prompt_over_four_nodes_over_verbs_f32() {
    with_software_hca();
    same_as_one_node(FabricChoice::Verbs, KvDtype::F32, &FOUR_NODES, 6_100, 1e-4);
}

#[test]
fn a_prompt_over_four_nodes_over_shm_bf16() {
    same_as_one_node(FabricChoice::Shm, KvDtype::Bf16, &FOUR_NODES, 6_100, 2e-2);
}

#[test]
fn a_prompt_over_four_nodes_over_shm_f32() {
    same_as_one_node(FabricChoice::Shm, KvDtype::F32, &FOUR_NODES, 6_100, 1e-4);
}

#[test]
fn a_prompt_over_four_nodes_over_shm_fp8() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let (_, one) = run(&files, &Setup::new(FabricChoice::Shm, KvDtype::Fp8, &[6_228]), 6_100);
    let (_, many) = run(&files, &Setup::new(FabricChoice::Shm, KvDtype::Fp8, &FOUR_NODES), 6_100);
    // A different summation order rounds some FP8 values the other way, a change of up to 1/8. That can change the
    // greedy token and everything after it, so only the prompt's logits are compared.
    one.logits.lock().unwrap().retain(|(position, _)| *position < 6_100);
    many.logits.lock().unwrap().retain(|(position, _)| *position < 6_100);
    let error = difference(&one.logits, &many.logits);
    println!("fp8: logits within {error:.1e} of their range");
    assert!(error <= 5e-2, "logits differ by {error} of their range");
    one.stop();
    many.stop();
}

#[test]
fn a_prompt_over_four_nodes_over_tcp_bf16() {
    same_as_one_node(FabricChoice::Tcp, KvDtype::Bf16, &FOUR_NODES, 6_100, 2e-2);
}

#[test]
fn a_prompt_over_four_nodes_over_tcp_f32() {
    same_as_one_node(FabricChoice::Tcp, KvDtype::F32, &FOUR_NODES, 6_100, 1e-4);
}

#[test]
fn a_prompt_over_four_nodes_over_ofi_bf16() {
    same_as_one_node(FabricChoice::Ofi, KvDtype::Bf16, &FOUR_NODES, 6_100, 2e-2);
}

#[test]
fn uneven_splits_make_no_difference() {
    for nodes in [vec![64, 4096], vec![512, 48, 1000, 336], vec![1024, 16, 16, 1024]] {
        same_as_one_node(FabricChoice::Shm, KvDtype::F32, &nodes, 1_500, 1e-4);
    }
}

#[test]
fn a_sliding_window_covers_remote_kv_like_local_kv() {
    let dir = tempfile::tempdir().unwrap();
    let mistral = json!({"architectures": ["MistralForCausalLM"], "model_type": "mistral", "sliding_window": 300});
    let files = model(dir.path(), mistral);
    let (expected, one) = run(&files, &Setup::new(FabricChoice::Shm, KvDtype::F32, &[2048]), 1_200);
    let (found, many) = run(&files, &Setup::new(FabricChoice::Shm, KvDtype::F32, &[512, 512, 512]), 1_200);
    assert_eq!(found, expected);
    let error = difference(&one.logits, &many.logits);
    assert!(error <= 1e-4, "logits differ by {error} of their range");
    one.stop();
    many.stop();
}

#[test]
fn a_sequence_that_outgrows_its_node_during_decode_borrows() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let one = Setup::new(FabricChoice::Shm, KvDtype::F32, &[2048]).start(&files);
    let expected = tokens(one.submit(prompt(2, 100), 700, false));
    let many = Setup::new(FabricChoice::Shm, KvDtype::F32, &[256, 512, 512]).start(&files);
    let found = tokens(many.submit(prompt(2, 100), 700, false));
    assert_eq!(found, expected);
    many.assert_all_returned();
    one.stop();
    many.stop();
}

#[test]
fn concurrent_requests_match_their_runs_alone() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let lengths = [900, 17, 300, 1500, 64, 640, 5, 1100, 33, 450, 128, 720];
    let big = Setup::new(FabricChoice::Shm, KvDtype::F32, &[8192]).start(&files);
    let alone: Vec<_> = (0..).zip(lengths).map(|(i, len)| tokens(big.submit(prompt(i, len), 24, false))).collect();
    let many = Setup::new(FabricChoice::Shm, KvDtype::F32, &[1024, 1024, 1024, 1024]).start(&files);
    for round in 0..2 {
        let streams: Vec<_> = (0..).zip(lengths).map(|(i, len)| many.submit(prompt(i, len), 24, false)).collect();
        let found: Vec<_> = streams.into_iter().map(tokens).collect();
        assert_eq!(found, alone, "round {round}");
        many.assert_all_returned();
    }
    big.stop();
    many.stop();
}

#[test]
fn a_client_disconnect_frees_all_memory() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let cluster = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[256, 1024]).start(&files);
    let mut stream = cluster.submit(prompt(1, 800), 400, false);
    assert!(stream.blocking_next().is_some());
    until("a loan", || cluster.node.stats().blocks.borrowed > 0);
    drop(stream);
    cluster.assert_all_returned();
    cluster.stop();
}

#[test]
fn a_completion_that_outgrows_the_cluster_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let cluster = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[256, 512]).start(&files);
    // A second long request must wait for the first, not fail.
    let first = cluster.submit(prompt(1, 600), 8, false);
    let second = cluster.submit(prompt(2, 600), 8, false);
    assert_eq!((tokens(first).len(), tokens(second).len()), (8, 8));
    // The completion is truncated, and the tokens generated so far are kept.
    let cut = outcome(cluster.submit(prompt(3, 700), 4000, false)).unwrap();
    assert!((1..100).contains(&cut.len()), "{} output tokens after a prompt of 700, with capacity for 768", cut.len());
    cluster.assert_all_returned();
    cluster.stop();
}
