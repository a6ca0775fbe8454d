//! Nodes that keep several models resident.

use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::cluster::{Node, name, until};
use super::swaps::{Case, EXACT, complete, counted, listed, loads, logprobs, request, status};
use crate::adapters::{LLAMA, assert_error, path};
use crate::parallel::assert_close;
use crate::software_gpu::{libraries, static_shared_memory};

const TWO: [&str; 2] = ["--max-resident", "2"];

fn resident(node: &Node, model: &str) -> Value {
    node.cluster()["resident"].as_array().unwrap().iter().find(|it| it["name"] == model).cloned().unwrap_or_default()
}

#[test]
fn resident_models_answer_as_they_do_alone_and_only_a_further_one_swaps() {
    let case = Case::new();
    let node = case.node("abc", None, &TWO);
    let front = case.front(&node, "a* b* c");
    for model in ["a", "b", "a"] {
        assert_eq!(logprobs(&front, model), case.expected(model), "{model}");
    }
    assert_eq!((loads(&node), counted(&front, "cluster_members")), (2, 1));
    // `b` has had fewer requests.
    let first = resident(&node, "a")["instance"].take();
    let running = node.stream(request("a", 60_000));
    running.wait_for_events(2);
    assert_eq!(logprobs(&front, "c"), case.expected("c"));
    assert_eq!((listed(&node), loads(&node)), ("a* b c*".into(), 3));
    assert!(running.is_running() && resident(&node, "a")["instance"] == first);
}

#[test]
fn each_resident_model_is_shown_with_its_memory() {
    let case = Case::new();
    let node = case.node("ac", None, &TWO);
    let single = Case::new().node("ac", None, &[]);
    complete(&node, "c");
    let bytes = ["a", "c"].map(|model| resident(&node, model)["kv_bytes"].as_u64().unwrap());
    assert!(bytes[0] > bytes[1] && bytes[1] > 0 && resident(&node, "a")["weight_bytes"].as_u64() > Some(0));
    assert!(status(&node).contains("RESIDENT HERE") && !status(&single).contains("RESIDENT HERE"));
    let generated = |model: &str| counted(&node, &format!("generation_tokens_total{{model_name=\"{model}\"}}"));
    until("the counter", || [generated("a"), generated("c")] == [0, 6]);
    let text = node.get("/metrics");
    let mut families = Vec::from_iter(text.lines().filter(|line| line.starts_with("# TYPE")));
    let count = families.len();
    families.sort_unstable();
    families.dedup();
    assert_eq!(families.len(), count);
    assert!(single.get("/metrics").contains("\ngeneration_tokens_total 0\n"));
}

#[test]
fn a_model_uses_the_pool_of_a_quiet_neighbor_and_gives_it_back() {
    let case = Case::new();
    let a = case.path("a");
    let b = case.path("b");
    let node = Node::serve(&case.1, None, &[&[&*a, &*b, "--kv-tokens", "96"], &EXACT[..], &TWO].concat());
    for model in ["a", "b", "a"] {
        assert_close(&logprobs(&node, model), &case.expected(model), model);
        until("the repayment", || ["a", "b"].map(|it| resident(&node, it)["kv_lent_bytes"] == 0) == [true; 2]);
    }
    assert!(node.cluster()["control"]["granted"].as_u64() > Some(0) && loads(&node) == 2);
}

#[test]
fn a_group_sleeps_wakes_and_drains_as_a_whole_and_keeps_its_adapters() {
    let case = Case::new();
    let mut node = case.node("ba", None, &[&TWO[..], &["--enable-sleep-mode", "--enable-lora"]].concat());
    let body = json!({"lora_name": "tuned", "lora_path": path(LLAMA, "a")});
    assert_eq!(node.post_to("/v1/load_lora_adapter?model=a", &body).0, 200);
    let tuned = logprobs(&node, "tuned");
    assert_eq!((node.post_to("/sleep", &json!({})).0, listed(&node)), (200, "b a tuned".into()));
    assert_error(node.post(&request("a", 1)), 503, "asleep");
    assert_eq!((node.post_to("/wake_up", &json!({})).0, listed(&node)), (200, "b* a* tuned*".into()));
    assert_eq!((logprobs(&node, "tuned"), loads(&node)), (tuned, 4));
    let front = Node::serve(&case.1, Some(&node), &["--no-model", "--kv-memory", "1MiB"]);
    until("the rows", || front.cluster()["instances"].as_array().unwrap().len() == 3);
    node.signal(Signal::TERM);
    assert!(node.wait_for_exit().success());
    until("the departure", || front.cluster()["instances"].as_array().unwrap().len() == 1);
}

#[test]
fn a_drain_lets_a_request_finish_that_has_borrowed_from_a_neighbor() {
    let case = Case::new();
    let config = case.config("models:\n- {model: DIRa, kv-tokens: 96}\n- {model: DIRb, kv-tokens: 32768}\n");
    let mut node = Node::serve(&case.1, None, &[&["--config", &config, "--drain-seconds", "100"][..], &TWO].concat());
    let running = node.stream(request("a", 1500));
    running.wait_for_events(2);
    until("the loan", || resident(&node, "b")["kv_lent_bytes"] != 0 && node.cluster()["loans"] != json!([]));
    node.signal(Signal::TERM);
    running.finish();
    assert!(node.wait_for_exit().success());
}

#[test]
fn several_ranks_refuse_a_group() {
    let case = Case::new();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output = command.args(["serve", &case.path("a"), &case.path("b"), "-tp", "2"]).args(TWO).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains("unsupported: --max-resident"), "{error}");
}

#[test]
fn the_bytes_of_a_gpu_decide_how_many_models_are_resident() {
    let case = Case::new();
    let small = json!({"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32});
    ["a", "b", "c"].into_iter().for_each(|model| case.write(model, small.clone()));
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.env("LD_LIBRARY_PATH", libraries(&[])).env("FAKE_CUDA_STATIC", static_shared_memory());
    command.env("DISTKV_GPU_SELF_TEST", "off").env("FAKE_CUDA_MIB", GPU_MIB.to_string());
    let options = "--device cuda:0 --max-resident 3 --host-kv-memory 0 --chunk-tokens 64 --max-sequences 2";
    let paths = ["a", "b", "c"].map(|model| case.path(model));
    let args = Vec::from_iter(paths.iter().map(String::as_str).chain(options.split(' ')));
    let node = Node::serve_with(command, &name(), None, &args);
    assert_eq!(listed(&node), "a* b* c");
    let pools = ["a", "b"].map(|model| resident(&node, model)["kv_bytes"].as_u64().unwrap());
    assert!(pools.iter().all(|pool| *pool > 32 << 20) && pools[0] + pools[1] < GPU_MIB << 20, "{pools:?}");
    let before = std::thread::scope(|scope| {
        let node = &node;
        ["a", "b"].map(|model| scope.spawn(move || logprobs(node, model))).map(|thread| thread.join().unwrap())
    });
    // A prefix hit splits its keys, so in bf16 it rounds otherwise than the whole prompt.
    let hit = logprobs(&node, "a");
    complete(&node, "c");
    assert_eq!((listed(&node), loads(&node)), ("a* b c*".into(), 3));
    assert_close(&logprobs(&node, "a"), &hit, "a prefix hit after its neighbor's swap");
    let mut uncached = request("a", 6);
    uncached["cache_salt"] = "other".into();
    let mut reply = node.post(&uncached).1;
    let after: Vec<f64> = serde_json::from_value(reply["choices"][0]["logprobs"]["token_logprobs"].take()).unwrap();
    assert_close(&after, &before[0], "the whole prompt after its neighbor's swap");
}

/// Two of the models above fit, with their contexts and scratch space, but three do not.
const GPU_MIB: u64 = 1400;
