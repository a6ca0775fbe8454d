//! Nodes with a Gemma 4 assistant, as real processes.

use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_model::synth::{synth_int4_to, synth_to};
use serde_json::json;

use super::serving::{PLAIN, node, run};
use super::{ASSISTED, add_assistant, assistant_config, assistant_of, narrow_golden, request};
use crate::ingress::cluster::{Node, name};
use crate::parallel::{DIVIDED, TWO_BY_TWO, golden};
use crate::speculation::{assert_some_accepted_and_rejected, choices};

const ALWAYS: &[&str] = &["--always-speculate", "--speculative-tokens", "3"];

/// A node with the assistant that belongs to `model`.
fn assisted(model: &Path, args: &[&str]) -> Node {
    node(model, &[&["--assistant-model", assistant_of(model).to_str().unwrap()], ALWAYS, args])
}

#[test]
fn greedy_and_sampled_output_is_bitwise_the_same() {
    let mut requests: Vec<_> = (0..8).map(|seed| request(seed, 20 + 9 * seed, 60)).collect();
    requests[0]["temperature"] = 0.into();
    requests[1]["n"] = 3.into();
    requests[2]["structured_outputs"] = json!({"regex": "([a-z]{3}, ){9}"});
    for model in crate::common::variants(&ASSISTED[..2], &ASSISTED[2..]) {
        let dir = narrow_golden(model, 1);
        let plain = node(dir.path(), &[PLAIN, &["--batch-invariant"]]);
        let drafting = assisted(dir.path(), &["--batch-invariant"]);
        assert!(choices(&drafting, &requests) == choices(&plain, &requests), "{model}");
        assert_some_accepted_and_rejected(&drafting, model);
    }
}

#[test]
fn an_update_keeps_the_assistant() {
    let [old, new] = [1, 2].map(|seed| narrow_golden("gemma4-e", seed));
    let request = request(1, 9, 80);
    add_assistant(new.path(), &assistant_config("gemma4-e"), 2);
    let updated = assisted(old.path(), &["--enable-training-api"]);
    let (status, response) = updated.post_to("/update_weights", &json!({"weight_dir": new.path()}));
    assert_eq!(status, 200, "{response}");
    assert_eq!(run(&updated, &request), run(&assisted(new.path(), &[]), &request));
}

#[test]
fn a_quantized_assistant_with_fewer_heads_drafts_through_the_option_of_vllm() {
    let dir = narrow_golden("gemma4-e", 1);
    let request = request(1, 9, 30);
    let assistant = dir.path().join("unnamed");
    synth_int4_to(&assistant, &assistant_config("gemma4-e"), 2).unwrap();
    let config = json!({"method": "mtp", "model": assistant}).to_string();
    let (tokens, (proposed, _)) = run(&node(dir.path(), &[&["--speculative-config", &config], ALWAYS]), &request);
    assert!(tokens == run(&node(dir.path(), &[PLAIN]), &request).0 && proposed > 20, "{tokens}, {proposed}");
}

#[test]
fn an_assistant_that_does_not_fit_is_refused_with_the_reason() {
    let dir = narrow_golden("gemma4", 1);
    let wrong = tempfile::tempdir().unwrap();
    let model = dir.path();
    let own = assistant_of(dir.path());
    synth_to(wrong.path(), &assistant_config("gemma4-e"), 1, DType::F32).unwrap();
    for (model, option, value, message) in [
        (model, "--assistant-model", wrong.path(), "it needs a number of KV heads of 1, and the model has 4"),
        (model, "--assistant-model", model, "this is no assistant"),
        (model, "--draft-model", &own, "give it to its model with --assistant-model"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        let output = command.args(["generate", "--prompt", "a", "--model"]).arg(model).arg(option).arg(value).output();
        let (status, stderr) = output.map(|it| (it.status, String::from_utf8(it.stderr).unwrap())).unwrap();
        assert!(!status.success() && stderr.contains(message), "{stderr}");
    }
}

#[test]
fn a_model_of_another_family_is_served_without_the_assistant() {
    let (_, other) = golden("qwen3");
    let node = assisted(other.path(), &[]);
    assert_eq!(run(&node, &request(1, 5, 3)).1, (0, 0));
    assert!(node.log().contains("--assistant-model has no effect"), "{}", node.log());
}

#[test]
fn a_listed_model_whose_assistant_is_missing_is_left_out() {
    let dirs = [1, 2].map(|seed| narrow_golden("gemma4-e", seed));
    let list = tempfile::NamedTempFile::new().unwrap();
    let entry = |dir: &Path, assistant: &str| json!({"model": dir, "assistant-model": dir.join(assistant)});
    let models = [entry(dirs[0].path(), "assistant"), entry(dirs[1].path(), "typo")];
    std::fs::write(&list, json!({"kv-tokens": 512, "always-speculate": true, "models": models}).to_string()).unwrap();
    let node = Node::serve(&name(), None, &["--config", list.path().to_str().unwrap()]);
    assert!(run(&node, &request(1, 5, 3)).1.0 > 0);
    assert!(node.log().contains("entry 2") && node.log().contains("--assistant-model"), "{}", node.log());
}

mod long {
    use super::*;

    #[test]
    fn ranks_and_borrowed_windows_give_the_drafts_of_one_device() {
        const KEEP: &[&str] = &["--sliding-window-kv", "keep"];
        for (model, layouts) in [("gemma4-moe", [TWO_BY_TWO, KEEP]), ("gemma4-e", [DIVIDED, KEEP])] {
            let dir = narrow_golden(model, 1);
            let request = request(1, 400, 100);
            let expected = run(&assisted(dir.path(), &[]), &request);
            let assistant = assistant_of(dir.path());
            assert!(expected.1.1 > 5, "{model}: {expected:?}");
            for layout in layouts {
                assert_eq!(run(&assisted(dir.path(), layout), &request), expected, "{model} {layout:?}");
                let cluster = name();
                let args = [&["--assistant-model", assistant.to_str().unwrap()], ALWAYS, layout].concat();
                let lender = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "64MiB"]);
                let (tokens, (_, accepted)) =
                    run(&Node::start(dir.path(), &cluster, 128, Some(&lender), &args), &request);
                assert!(
                    tokens == expected.0 && accepted > 5,
                    "{model} {layout:?} with borrowed KV: {tokens}, {accepted}"
                );
            }
        }
    }
}
