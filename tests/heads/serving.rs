//! Nodes with a prediction head, as real processes.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{narrow, request, with_head};
use crate::adapters;
use crate::common::{tensors, vision};
use crate::ingress::cluster::{Node, name, until};
use crate::parallel::{DIVIDED, TWO_BY_TWO, golden};
use crate::speculation::{assert_some_accepted_and_rejected, choices, counts, tokens};

pub(super) const PLAIN: &[&str] = &["--speculative-tokens", "0"];
const HEAD: &[&str] = &["--prediction-head", "--always-speculate", "--speculative-tokens", "3"];

pub(super) fn node(model: &Path, args: &[&[&str]]) -> Node {
    Node::start(model, &name(), 4096, None, &args.concat())
}

/// The tokens of a request that runs alone, and how many tokens were proposed and accepted for it.
pub(super) fn run(node: &Node, request: &Value) -> (Value, (u64, u64)) {
    let counted = || {
        until("the node to be idle", || node.busy() == 0);
        counts(&node.get("/metrics"))
    };
    let before = counted();
    let found = choices(node, std::slice::from_ref(request));
    let after = counted();
    (tokens(&found)[0].clone(), (after.0 - before.0, after.1 - before.1))
}

#[test]
fn greedy_and_sampled_output_is_bitwise_the_same() {
    let mut requests: Vec<_> = (0..8).map(|seed| request(seed, 20 + 9 * seed, 60)).collect();
    requests[0]["temperature"] = 0.into();
    requests[1]["frequency_penalty"] = 0.3.into();
    requests[2]["n"] = 3.into();
    requests[3]["structured_outputs"] = json!({"regex": "([a-z]{3}, ){9}"});
    for model in crate::common::variants(&["glm4-moe", "qwen3-next", "nemotron3"], &["deepseek-v3"]) {
        let dir = narrow(with_head(model).config, 1);
        let [plain, drafting] = [PLAIN, HEAD].map(|args| node(dir.path(), &[args, &["--batch-invariant"]]));
        assert!(choices(&drafting, &requests) == choices(&plain, &requests), "{model}");
        assert_some_accepted_and_rejected(&drafting, model);
    }
}

#[test]
fn ranks_draft_what_one_device_does() {
    let cases = [
        ("glm4-moe", &[TWO_BY_TWO, DIVIDED][..]),
        ("qwen3.5", &[&["-tp", "2"][..]]),
        ("nemotron3", &[&["-pp", "2"][..]]),
        ("deepseek-v3.2", &[TWO_BY_TWO]),
    ];
    for (model, layouts) in crate::common::variants(&cases[..2], &cases[2..]) {
        // The index keys of a sparse model's longer request would not fit into the debtor's pool.
        let dir = narrow(with_head(model).config, 1);
        let short = request(1, 150, 80);
        let request = request(1, 150, 200);
        let expected = run(&node(dir.path(), &[HEAD]), &request);
        assert!(expected.1.1 > 5, "{model}: {expected:?}");
        for layout in layouts {
            assert_eq!(run(&node(dir.path(), &[HEAD, layout]), &request), expected, "{model} {layout:?}");
            let cluster = name();
            let lender = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "64MiB"]);
            let debtor = Node::start(dir.path(), &cluster, 128, Some(&lender), &[HEAD, layout].concat());
            assert_eq!(
                run(&debtor, &short).0,
                json!(expected.0.as_array().unwrap()[..80]),
                "{model} {layout:?} with borrowed KV"
            );
        }
    }
}

#[test]
fn the_output_of_adapters_is_unchanged() {
    let model = with_head("deepseek-v3");
    let dir = tempfile::tempdir().unwrap();
    let vocab = model.open(dir.path(), distkv_compute::device::tensor::DType::F32).config.vocab;
    distkv_model::synth::write_tokenizer(dir.path(), vocab).unwrap();
    let node = node(dir.path(), &[HEAD, &["--enable-lora"]]);
    adapters::load(&node, "a", &adapters::path(&model.name, "a"));
    let expected = adapters::expected(&model.name).remove("a").unwrap().greedy;
    let (status, response) = node.post(&json!({"model": "a", "prompt": model.prompt, "max_tokens": expected.len(),
        "temperature": 0, "ignore_eos": true, "return_token_ids": true}));
    assert_eq!((status, &response["choices"][0]["token_ids"]), (200, &json!(expected)), "{response}");
    until("drafts to be counted", || counts(&node.get("/metrics")).0 > 0);
}

#[test]
fn the_output_for_images_is_unchanged() {
    let mut golden: Value = serde_json::from_slice(&std::fs::read(vision::path("qwen3.5.json")).unwrap()).unwrap();
    golden["config"]["text_config"]["mtp_num_hidden_layers"] = 1.into();
    let dir = narrow(golden["config"].take(), 1);
    std::fs::write(dir.path().join("preprocessor_config.json"), golden["processor"].to_string()).unwrap();
    let mut body = request(1, 0, 80);
    body.as_object_mut().unwrap().retain(|field, _| !["prompt", "logprobs"].contains(&&**field));
    body["messages"] = json!([{"role": "user", "content": [crate::images::image("circle")]}]);
    body["return_token_ids"] = true.into();
    let [plain, drafting] = [PLAIN, HEAD].map(|args| node(dir.path(), &[args]));
    let [expected, found] = [&plain, &drafting].map(|node| node.post_to("/v1/chat/completions", &body));
    assert_eq!((found.0, &found.1["choices"]), (200, &expected.1["choices"]), "{found:?}");
    until("drafts to be accepted", || counts(&drafting.get("/metrics")).1 > 0);
}

/// Trainers often save checkpoints without the head.
#[test]
fn an_update_replaces_the_head_or_keeps_the_first_one() {
    let [old, new, headless] = [1, 2, 1].map(|seed| narrow(with_head("qwen3.5").config, seed));
    let request = request(1, 9, 80);
    tensors::edit(headless.path(), |tensors| tensors.retain(|name, _| !name.starts_with("mtp.")));
    for (update, reference) in [(&new, &new), (&headless, &old)] {
        let updated = node(old.path(), &[HEAD, &["--enable-training-api"]]);
        let (status, response) = updated.post_to("/update_weights", &json!({"weight_dir": update.path()}));
        assert_eq!(status, 200, "{response}");
        std::fs::write(update.path().join("mtp.safetensors"), "cut short").unwrap();
        assert_eq!(updated.post_to("/update_weights", &json!({"weight_dir": update.path()})).0, 400);
        std::fs::remove_file(update.path().join("mtp.safetensors")).unwrap();
        assert_eq!(run(&updated, &request), run(&node(reference.path(), &[HEAD]), &request));
    }
}

#[test]
fn a_disk_cache_is_not_shared_between_nodes_with_and_without_the_head() {
    let dir = narrow(with_head("glm4-moe").config, 1);
    let disk = tempfile::tempdir().unwrap();
    let cached_tokens = |args: &[&str]| {
        let mut node = node(dir.path(), &[args, &["--kv-disk", disk.path().to_str().unwrap()]]);
        let (_, response) = node.post(&request(1, 100, 4));
        node.signal(rustix::process::Signal::TERM);
        assert!(node.wait_for_exit().success());
        response["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0)
    };
    assert_eq!([PLAIN, HEAD, PLAIN, HEAD].map(cached_tokens), [0, 0, 96, 96]);
}

#[test]
fn a_node_reports_an_unused_head_and_a_missing_one() {
    const VLLM: &[&str] = &["--speculative-config", r#"{"method": "mtp"}"#, "--always-speculate"];
    let with = narrow(with_head("qwen3.5").config, 1);
    let (_, without) = golden("qwen3.5");
    let (_, other) = golden("qwen3");
    for (dir, args, message, drafts) in [
        (&with, &[][..], "--prediction-head loads it, for ", false),
        (&with, VLLM, "", true),
        (&with, &[VLLM, PLAIN].concat(), "has no effect with --speculative-tokens 0", false),
        (&without, VLLM, "have no head", false),
        (&other, VLLM, "no head is supported", false),
    ] {
        let node = node(dir.path(), &[args]);
        // The context of so short a request suggests nothing.
        assert_eq!(run(&node, &request(1, 5, 3)).1.0 > 0, drafts, "{args:?}");
        assert!(node.log().contains(message) && node.log().contains("--prediction-head") != drafts, "{}", node.log());
    }
    // The context's proposals stay longer than the one token that the option allows a head.
    let repeating =
        json!({"prompt": vec![5; 40], "max_tokens": 17, "temperature": 0, "logit_bias": {"5": 100}, "logprobs": 0});
    assert_eq!(run(&node(without.path(), &[VLLM]), &repeating).1, (13, 13));
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.args(["generate", "--prompt", "a", "--prediction-head", "--model"]).arg(with.path());
    let stderr = String::from_utf8(command.arg("--draft-model").arg(other.path()).output().unwrap().stderr).unwrap();
    assert!(stderr.contains("exclude each other"), "{stderr}");
    for (command, dir, message) in [("bench model", &with, "unsupported"), ("model inspect", &without, "have no head")]
    {
        let mut program = Command::new(env!("CARGO_BIN_EXE_distkv"));
        let stderr = program.args(command.split(' ')).arg(dir.path()).arg("--prediction-head").output().unwrap().stderr;
        assert!(String::from_utf8(stderr).unwrap().contains(message), "{command}");
    }
}
