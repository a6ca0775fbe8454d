//! Idle engines compute a long prompt together with its runner. The completion is unchanged, also if a helper is lost or
//! gets a request of its own.

use std::sync::atomic::Ordering;

use distkv::device::tensor::DType;
use distkv::kv::rblock::KvDtype;
use distkv::model::load::ModelFiles;
use distkv::node::Node;
use distkv::node::transports::FabricChoice;
use distkv::schedule::interface::SharePrompts;
use serde_json::json;

use super::{difference, with_software_hca};
use crate::common::cluster::{Cluster, Setup, model, prompt, tokens, until};
use crate::common::golden::GoldenModel;

const PROMPT: usize = 3_000;
const OUTPUT: usize = 32;
/// A runner may finish a prompt before a helper has replied, or before the test has seen it help.
const ATTEMPTS: u64 = 200;

/// One engine alone, and one with two helpers.
fn clusters(files: &ModelFiles, fabric: FabricChoice, dtype: KvDtype) -> (Cluster, Cluster) {
    let mut setup = Setup::new(fabric, dtype, &[4096; 3]);
    (setup.share_prompts, setup.device_lends) = (SharePrompts::From(1_000), true);
    (Setup::new(fabric, dtype, &[4096]).start(files), setup.start(files))
}

fn helped_tokens(node: &Node) -> u64 {
    node.stats().helped_tokens
}

fn llama_matches_one_node(fabric: FabricChoice) {
    let dir = tempfile::tempdir().unwrap();
    same_as_one_node(&model(dir.path(), json!({})), fabric, KvDtype::F32, 1e-4);
}

fn same_as_one_node(files: &ModelFiles, fabric: FabricChoice, dtype: KvDtype, tolerance: f32) {
    let (one, team) = clusters(files, fabric, dtype);
    let has_helped = |node: &Node| {
        helped_tokens(node) >= PROMPT as u64 / 6 && node.creditor_stats().rows.load(Ordering::Relaxed) > 0
    };
    let attempts = (1..=ATTEMPTS).find(|&seed| {
        let [expected, found] = [&one, &team].map(|cluster| {
            cluster.logits.lock().unwrap().clear();
            tokens(cluster.submit(prompt(seed, PROMPT), OUTPUT, false))
        });
        assert_eq!(found, expected);
        let error = difference(&one.logits, &team.logits);
        assert!(error <= tolerance, "logits differ by {error} of their range");
        team.assert_all_returned();
        team.lenders.iter().all(has_helped)
    });
    let attempts = attempts.expect("both helpers compute chunks and attend during decode");
    assert_eq!(team.node.stats().prompt_tokens, attempts * PROMPT as u64);
    // The runner caches the whole prompt, including the helpers' chunks.
    let cached = team.node.stats().cached_tokens;
    tokens(team.submit(prompt(attempts, PROMPT), 1, false));
    until("the prefix to be reused", || team.node.stats().cached_tokens >= cached + PROMPT as u64 - 16);
    one.stop();
    team.stop();
}

#[test]
fn idle_engines_compute_a_prompt_together_over_shm() {
    llama_matches_one_node(FabricChoice::Shm);
}

#[test]
fn idle_engines_compute_a_prompt_together_over_tcp() {
    llama_matches_one_node(FabricChoice::Tcp);
}

#[test]
fn idle_engines_compute_a_prompt_together_over_verbs() {
    with_software_hca();
    llama_matches_one_node(FabricChoice::Verbs);
}

#[test]
fn idle_engines_compute_a_prompt_together_with_shared_and_packed_kv_layers() {
    let models = GoldenModel::all();
    for name in ["gemma4-e", "gemma4-moe"] {
        let dir = tempfile::tempdir().unwrap();
        let mut files = models.iter().find(|model| model.name == name).unwrap().open(dir.path(), DType::F32);
        (files.config.max_positions, files.config.extras.keeps_all_kv) = (4096, true);
        same_as_one_node(&files, FabricChoice::Shm, KvDtype::F32, 1e-3);
    }
}

/// Calls `interrupt` once the first helper has computed part of a prompt that is not finished.
fn survives(interrupt: impl FnOnce(&mut Cluster)) {
    let dir = tempfile::tempdir().unwrap();
    let (one, mut team) = clusters(&model(dir.path(), json!({})), FabricChoice::Shm, KvDtype::F32);
    let mut interrupt = Some(interrupt);
    for seed in 1..=ATTEMPTS {
        let expected = tokens(one.submit(prompt(seed, PROMPT), OUTPUT, false));
        let before = helped_tokens(&team.lenders[0]);
        let stream = team.submit(prompt(seed, PROMPT), OUTPUT, false);
        let left = |team: &Cluster| seed * PROMPT as u64 - team.node.stats().prompt_tokens;
        until("a helper's turn", || helped_tokens(&team.lenders[0]) > before || left(&team) == 0);
        if left(&team) > PROMPT as u64 / 3 {
            interrupt.take().unwrap()(&mut team);
        }
        assert_eq!(tokens(stream), expected);
        team.assert_all_returned();
        if interrupt.is_none() {
            let stats = team.node.stats();
            assert_eq!((stats.recomputed_tokens, stats.preemptions), (0, 0), "{stats:?}");
            one.stop();
            return team.stop();
        }
    }
    panic!("no prompt was interrupted");
}

#[test]
fn a_prompt_survives_the_loss_of_a_helper() {
    survives(|team| team.lenders.remove(0).vanish());
}

#[test]
fn a_helper_serves_its_own_request() {
    survives(|team| {
        let [first, second] = [(); 2].map(|()| tokens(Cluster::submit_to(&team.lenders[0], prompt(0, 40), 8, false)));
        assert_eq!((first.len(), &first), (8, &second));
    });
}
