//! The cache tiers of instances with several ranks.

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::pool::{OWN_TOKENS, engine, lent, recoveries};
use super::{LAYOUTS, TWO_BY_TWO, assert_close, complete, golden};
use crate::ingress::cluster::{Node, name, until};

const MODELS: [&str; 4] = ["qwen3", "gemma3", "qwen3-next", "deepseek-v3"];

/// A model, a prompt, and one device's completion of it.
pub struct Case {
    name: &'static str,
    pub dir: TempDir,
    prompt: Vec<u32>,
    expected: (Value, Vec<f64>, u64),
}

impl Case {
    pub fn new(model_name: &'static str) -> Self {
        let (model, dir) = golden(model_name);
        let prompt: Vec<_> = model.prompt.iter().cycle().step_by(3).take(210).copied().collect();
        let expected = complete(&engine(dir.path(), &name(), 8192, None, &[]), &prompt, 8);
        Self { name: model_name, dir, prompt, expected }
    }

    /// Returns the number of cached tokens.
    pub fn check(&self, node: &Node) -> u64 {
        let (text, logprobs, cached) = complete(node, &self.prompt, 8);
        assert_eq!(text, self.expected.0, "{}", self.name);
        assert_close(&logprobs, &self.expected.1, self.name);
        cached
    }

    /// Starts an instance on a disk cache, and stops it after one completion. Returns the tokens from the disk.
    pub fn disk_hits(&self, disk: &Path, layout: &[&str]) -> u64 {
        let args = [layout, &["--kv-disk", disk.to_str().unwrap()]].concat();
        let mut node = engine(self.dir.path(), &name(), 8192, None, &args);
        let cached = self.check(&node);
        let from_disk = hits(&node, "disk");
        node.signal(Signal::TERM);
        assert!(node.wait_for_exit().success() && !node.log().contains("WARN"), "{}", node.log());
        assert_eq!(cached, from_disk);
        cached
    }
}

pub fn hits(node: &Node, tier: &str) -> u64 {
    let cluster = node.cluster();
    let found = cluster["cache"]["tiers"].as_array().unwrap().iter().find(|it| it["tier"] == tier);
    found.unwrap()["hit_tokens"].as_u64().unwrap()
}

#[test]
fn a_restarted_instance_reads_its_blocks_from_the_disk() {
    for case in MODELS.map(Case::new) {
        let disk = tempfile::tempdir().unwrap();
        assert_eq!(case.disk_hits(disk.path(), TWO_BY_TWO), 0);
        assert!(case.disk_hits(disk.path(), TWO_BY_TWO) >= 128, "{}", case.name);
    }
}

#[test]
fn layouts_share_cached_blocks_only_if_these_are_laid_out_alike() {
    let [tensor, stages, _] = &LAYOUTS;
    // The stages of a hybrid model each pack their own recurrent state.
    for (model_name, is_shared) in [("qwen3", true), ("qwen3-next", false)] {
        let case = Case::new(model_name);
        let disk = tempfile::tempdir().unwrap();
        assert_eq!(case.disk_hits(disk.path(), stages), 0);
        assert_eq!(case.disk_hits(disk.path(), &[]) > 0, is_shared, "{model_name}");
        assert_eq!(case.disk_hits(disk.path(), tensor), 0, "{model_name}");
        assert!(case.disk_hits(disk.path(), tensor) > 0, "{model_name}");
    }
}

#[test]
fn a_draining_instance_hands_its_cache_on() {
    for case in ["qwen3", "qwen3-next", "deepseek-v3"].map(Case::new) {
        let cluster = name();
        let lender = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "32MiB"]);
        let mut first = engine(case.dir.path(), &cluster, 8192, Some(&lender), TWO_BY_TWO);
        assert_eq!(case.check(&first), 0);
        first.signal(Signal::TERM);
        assert!(first.wait_for_exit().success());
        let second = engine(case.dir.path(), &cluster, 8192, Some(&lender), TWO_BY_TWO);
        until("the lender's hints", || second.cluster()["instances"].as_array().unwrap().len() == 2);
        assert!(case.check(&second) >= 128, "{}", case.name);
        assert!(hits(&second, "peer") + hits(&second, "pinned") >= 128, "{}", case.name);
    }
}

#[test]
fn borrowed_blocks_stay_cached_at_their_creditor_and_are_pinned_again() {
    let cases = ["qwen3", "deepseek-v3"].map(Case::new);
    let layouts = [None, Some(&LAYOUTS[0][..]), Some(TWO_BY_TWO)];
    for (case, creditor_layout) in cases.iter().flat_map(|case| layouts.map(|layout| (case, layout))) {
        let cluster = name();
        let creditor = match creditor_layout {
            Some(layout) => engine(case.dir.path(), &cluster, 4096, None, layout),
            None => Node::serve(&cluster, None, &["--no-model", "--kv-memory", "32MiB"]),
        };
        let debtor = engine(case.dir.path(), &cluster, OWN_TOKENS, Some(&creditor), TWO_BY_TWO);
        assert_eq!(case.check(&debtor), 0);
        until("the loans to be repaid", || lent(&creditor) == 0);
        // Hints travel by gossip.
        until("a hit at the creditor", || case.check(&debtor) >= 128 && hits(&debtor, "pinned") > 0);
        assert_eq!(recoveries(&debtor), 0);
        if creditor_layout.is_some() {
            assert!(case.check(&creditor) >= 128, "the creditor uses the blocks itself");
        }
    }
}
