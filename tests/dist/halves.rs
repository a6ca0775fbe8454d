//! Steps that are split in two give the completions of whole ones.

use std::sync::atomic::Ordering;

use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_schedule::interface::SplitSteps;
use serde_json::json;

use super::with_software_hca;
use crate::common::cluster::{Setup, model, prompt, tokens, until};

fn splitting(fabric: FabricChoice, pools: &[usize]) -> Setup {
    Setup { split_steps: SplitSteps::Always, ..Setup::new(fabric, KvDtype::F32, pools) }
}

/// Prefill chunks, mixed steps and decode batches are split, with remote KV in one half or in both.
#[test]
fn concurrent_requests_match_their_runs_alone() {
    with_software_hca();
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let requests = || (0..).zip([700, 17, 600, 64, 5, 33]).map(|(seed, length)| prompt(seed, length));
    let one = Setup::new(FabricChoice::Shm, KvDtype::F32, &[1024]).start(&files);
    let alone: Vec<_> = requests().map(|prompt| tokens(one.submit(prompt, 40, false))).collect();
    one.stop();
    for fabric in [FabricChoice::Shm, FabricChoice::Tcp, FabricChoice::Verbs] {
        let cluster = splitting(fabric, &[512, 640, 640]).start(&files);
        let streams: Vec<_> = requests().map(|prompt| cluster.submit(prompt, 40, false)).collect();
        assert_eq!(streams.into_iter().map(tokens).collect::<Vec<_>>(), alone, "{fabric:?}");
        cluster.assert_all_returned();
        let stats = cluster.node.stats();
        assert!(
            stats.counters.split_steps > 0 && (stats.counters.recoveries, stats.partials_rejected) == (0, 0),
            "{stats:?}"
        );
        cluster.stop();
    }
}

#[test]
fn a_request_survives_the_loss_of_a_creditor() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let one = Setup::new(FabricChoice::Shm, KvDtype::F32, &[4096]).start(&files);
    let expected = tokens(one.submit(prompt(1, 3000), 200, false));
    one.stop();
    // The request may finish before the creditor is stopped.
    let is_interrupted = || {
        let mut cluster = splitting(FabricChoice::Tcp, &[512, 4096, 4096]).start(&files);
        let stream = cluster.submit(prompt(1, 3000), 200, false);
        let attends = |lender: &Instance| lender.creditor_stats().rows.load(Ordering::Relaxed) > 0;
        until("a creditor to attend", || cluster.lenders.iter().any(attends));
        let creditor = cluster.lenders.iter().position(attends).unwrap();
        cluster.lenders.remove(creditor).vanish();
        assert_eq!(tokens(stream), expected);
        cluster.assert_all_returned();
        let stats = cluster.node.stats();
        cluster.stop();
        stats.counters.split_steps > 0 && stats.counters.recoveries > 0
    };
    assert!((0..20).any(|_| is_interrupted()), "no request lost its creditor");
}
