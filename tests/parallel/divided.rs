//! Ranks that divide the tokens of a KV head: `--decode-context-parallel-size`.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::cache::Case;
use super::pool::{OWN_TOKENS, engine, lent, matches_one_device as matches_with_a_creditor, recoveries};
use super::{DIVIDED, golden, llama, matches_one_device_in, refusal};
use crate::ingress::cluster::{Node, name, until};

/// It has 8 query heads and 2 KV heads.
const MODEL: &str = "llama3-scaled-tied";
const EIGHT: &[&str] = &["-tp", "8", "-dcp", "4"];

#[test]
fn four_and_eight_ranks_match_one_device() {
    matches_one_device_in(MODEL, &[DIVIDED, &["-tp", "8", "-dcp", "2"], EIGHT]);
}

#[test]
fn windows_sinks_and_stages_match_one_device() {
    matches_one_device_in("gpt-oss", &[DIVIDED]);
    matches_one_device_in("gemma4-moe", &[&["-tp", "2", "-dcp", "2"]]);
    matches_one_device_in("gemma3", &[&[DIVIDED, &["--sliding-window-kv", "release"]].concat()]);
    matches_one_device_in("glm4", &[&["-tp", "2", "-dcp", "2", "-pp", "2"]]);
}

#[test]
fn divided_tokens_are_borrowed_from_a_lender_and_from_ranks() {
    matches_with_a_creditor(
        MODEL,
        &crate::common::variants(&[(DIVIDED, None), (DIVIDED, Some(DIVIDED))], &[(EIGHT, None)]),
    );
    matches_with_a_creditor("gpt-oss", &[(DIVIDED, None), (DIVIDED, Some(&[]))]);
}

#[test]
fn a_hybrid_model_borrows_and_continues_from_a_checkpoint_on_the_disk() {
    matches_with_a_creditor("qwen3-next", &[(DIVIDED, None)]);
    let case = Case::new("qwen3-next");
    let disk = tempfile::tempdir().unwrap();
    assert_eq!(case.disk_hits(disk.path(), DIVIDED), 0);
    assert!(case.disk_hits(disk.path(), DIVIDED) >= 128);
}

#[test]
fn the_disk_cache_keeps_each_layout_apart() {
    let case = Case::new(MODEL);
    let disk = tempfile::tempdir().unwrap();
    for layout in crate::common::variants(&[&["-tp", "4"], DIVIDED], &[EIGHT, &["-tp", "8", "-dcp", "2"]]) {
        assert_eq!(case.disk_hits(disk.path(), layout), 0, "{layout:?}");
        assert!(case.disk_hits(disk.path(), layout) >= 192, "{layout:?}");
    }
}

#[test]
fn an_instance_with_undivided_tokens_lends_nothing_of_another_shape() {
    let case = Case::new(MODEL);
    let cluster = name();
    let other = engine(case.dir.path(), &cluster, 4096, None, &["-tp", "4"]);
    let lender = Node::serve(&cluster, Some(&other), &["--no-model", "--kv-memory", "32MiB"]);
    let debtor = engine(case.dir.path(), &cluster, OWN_TOKENS, Some(&lender), DIVIDED);
    until("all nodes to meet", || debtor.cluster()["instances"].as_array().unwrap().len() == 3);
    assert_eq!((case.check(&other), case.check(&debtor), recoveries(&debtor)), (0, 0, 0));
    until("the loans to be repaid", || lent(&lender) + lent(&other) == 0);
}

fn with_memory(model: &TempDir, layout: &[&str]) -> (u64, String) {
    let model = ["--model", model.path().to_str().unwrap(), "--kv-memory", "1MiB"];
    let node = Node::serve(&name(), None, &[&model[..], layout].concat());
    let own: Value = node.cluster()["instances"][0].take();
    (own["blocks_total"].as_u64().unwrap() * own["block_tokens"].as_u64().unwrap(), node.log())
}

#[test]
fn the_same_memory_holds_as_many_more_tokens_as_the_node_has_said() {
    let (_, dir) = golden(MODEL);
    let (replicated, advice) = with_memory(&dir, &["-tp", "8"]);
    let (divided, log) = with_memory(&dir, EIGHT);
    assert_eq!(divided, 4 * replicated);
    let expected = format!(
        "--decode-context-parallel-size 4, the memory that holds {replicated} tokens would hold {} more",
        divided - replicated
    );
    assert!(advice.contains(&expected), "{advice}");
    for log in [log, with_memory(&dir, &["-tp", "2"]).1] {
        assert!(!log.contains("--decode-context-parallel-size"), "{log}");
    }
}

#[test]
fn a_size_that_gains_nothing_is_refused() {
    let dir = golden(MODEL).1;
    for (args, expected) in [
        (&["-dcp", "2"][..], "--decode-context-parallel-size 2 must divide --tensor-parallel-size 1"),
        (&["-tp", "2", "-dcp", "2"], "each of the model's 2 KV heads is on only one rank; sizes that work: 1"),
        (&["-tp", "8", "-dcp", "8"], "each of the model's 2 KV heads is on 4 ranks; sizes that work: 1, 2, 4"),
    ] {
        let message = refusal(dir.path(), args, &[]);
        assert!(message.contains(expected), "{message}");
    }
    assert!(refusal(llama().path(), &["--nnodes", "2", "-tp", "2"], &[]).contains("needs --master-addr"));
}

/// What `distkv bench model` reports for a decode step of two rows on one of 8 ranks, in bytes.
fn traffic(shape: &str, layers: usize) -> f64 {
    // The collectives depend on neither the feed-forward blocks nor the vocabulary.
    let mut config = distkv_model::synth::shape(shape).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let changes = json!({"num_hidden_layers": layers, "intermediate_size": 256, "vocab_size": 256});
    config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    distkv_model::synth::synth_hollow_to(dir.path(), &config, None).unwrap();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.args(["bench", "model"]).arg(dir.path());
    let output =
        command.args("--tensor-parallel-size 8 --prefill 0 --depth 0 --batch 2 --steps 1".split(' ')).output().unwrap();
    let report = String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap();
    let figure = report.split_once("sent in all collectives").and_then(|(_, rest)| rest.split_whitespace().next());
    1e3 * figure.unwrap_or_else(|| panic!("{report}")).parse::<f64>().unwrap()
}

mod long {
    use super::*;

    /// Besides the all-reduces of any tensor parallelism, a rank must send queries, values, log-sum-exps and, with
    /// sparse attention, its selections.
    #[test]
    fn deepseek_sends_little_more_than_its_layout_needs() {
        let residual = 7168.0;
        let queries = 128.0 * 192.0;
        let lse = 128.0;
        let values = 128.0 * 128.0;
        let selection = 2.0 * 2048.0;
        for (shape, selections) in [("deepseek-v3", 0.0), ("deepseek-v3.2", 7.0 * selection)] {
            // The embedding and two blocks are all-reduced. CPUs send f32.
            let least = 2.0 * 4.0 * (7.0 / 8.0 * (3.0 * 2.0 * residual + queries + lse + values) + selections);
            let ratio = traffic(shape, 1) / least;
            assert!((1.0..1.1).contains(&ratio), "{shape}: {ratio}");
        }
    }
}
