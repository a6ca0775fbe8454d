//! What trainers call, in clusters of real processes: pauses, new weights, and logprobs after temperature.

mod faults;
mod replies;
pub mod routing;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_model::synth::{synth_to, write_tokenizer};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::adapters::{LLAMA, assert_error, load, path};
use crate::common::golden::GoldenModel;
use crate::ingress::cluster::{Node, name, until};
use crate::parallel::{TWO_BY_TWO, assert_close};

const GENERATE: &str = "/inference/v1/generate";
/// More tokens than any test waits for.
const ENDLESS: usize = 60_000;
const WEIGHTS: &str = "model.safetensors";

/// Checkpoints of one model, and the name of a cluster.
struct Case(TempDir, String);

impl Case {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap(), name())
    }

    fn write(&self, name: &str, seed: u64, changes: Value) -> PathBuf {
        let dir = self.0.path().join(name);
        if !dir.exists() {
            let mut config = GoldenModel::named(LLAMA).config;
            config["max_position_embeddings"] = 65536.into();
            config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
            synth_to(&dir, &config, seed, DType::F32).unwrap();
            write_tokenizer(&dir, 320).unwrap();
        }
        dir
    }

    fn checkpoint(&self, seed: u64) -> PathBuf {
        self.write(&seed.to_string(), seed, json!({}))
    }

    /// Starts with checkpoint 0.
    fn node(&self, join: Option<&Node>, args: &[&str]) -> Node {
        let args = [&["--enable-training-api", "--enable-lora", "--place", "local"], args].concat();
        Node::start(&self.checkpoint(0), &self.1, 65536, join, &args)
    }

    /// A node that has started with this checkpoint, in a cluster of its own.
    fn reference(&self, seed: u64) -> Node {
        Node::start(&self.checkpoint(seed), &name(), 65536, None, &["--enable-lora"])
    }
}

fn prompt() -> Vec<u32> {
    (0..70).map(|index| index * 37 % 311).collect()
}

fn request(max_tokens: usize) -> Value {
    let sampling = json!({"max_tokens": max_tokens, "temperature": 1, "seed": 1, "ignore_eos": true, "logprobs": 0});
    json!({"token_ids": prompt(), "sampling_params": sampling})
}

#[track_caller]
fn call(node: &Node, route: &str, body: Value) -> Value {
    let (status, response) = node.post_to(route, &body);
    assert_eq!(status, 200, "{response}");
    response
}

fn get(node: &Node, route: &str) -> Value {
    serde_json::from_str(&node.get(route)).unwrap()
}

fn update(node: &Node, dir: &Path) -> (u16, Value) {
    node.post_to("/update_weights", &json!({"weight_dir": dir}))
}

pub fn logprobs(choice: &Value) -> Vec<f64> {
    choice["logprobs"]["content"].as_array().into_iter().flatten().map(|it| it["logprob"].as_f64().unwrap()).collect()
}

/// Asserts that `node` computes what `reference` does. Returns the number of cached tokens.
#[track_caller]
fn assert_same(node: &Node, reference: &Node, version: &str) -> u64 {
    let [found, expected] = [node, reference].map(|node| call(node, GENERATE, request(8)));
    assert_close(&logprobs(&found["choices"][0]), &logprobs(&expected["choices"][0]), version);
    assert_eq!(found["weight_version"], version);
    found["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0)
}

/// The events of an endless request.
fn stream(node: &Node, model: Option<&str>) -> impl Iterator<Item = Value> + use<> {
    let mut body = request(ENDLESS);
    body["stream"] = true.into();
    body["model"] = model.into();
    let response = ureq::post(format!("http://{}{GENERATE}", node.http)).send_json(body).unwrap();
    let lines = BufReader::new(response.into_body().into_reader()).lines().map(Result::unwrap);
    lines.filter_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok())
}

fn steps(node: &Node) -> u64 {
    node.cluster()["steps"].as_u64().unwrap()
}

#[test]
fn a_pause_holds_the_requests_of_every_instance() {
    let case = Case::new();
    let first = case.node(None, &[]);
    let second = case.node(Some(&first), &[]);
    let running = second.stream(json!({"prompt": prompt(), "max_tokens": 600, "ignore_eos": true}));
    until("the request to start", || running.seen().events > 0);
    call(&first, "/pause?mode=wait", json!({}));
    running.finish();
    call(&first, "/resume", json!({}));

    let mut kept = stream(&second, None);
    kept.next().unwrap();
    assert_eq!(call(&first, "/pause?mode=keep&clear_cache=false", json!({})), json!({"status": "paused"}));
    let late = case.node(Some(&first), &[]);
    let before = steps(&second);
    let nodes = [&first, &second, &late];
    let held = nodes.map(|node| node.stream(json!({"prompt": prompt(), "max_tokens": 4, "ignore_eos": true})));
    until("the requests to wait", || nodes.map(Node::busy) == [1, 2, 1]);
    assert!(nodes.iter().all(|node| get(node, "/is_paused")["is_paused"] == true));
    assert!(steps(&second) == before && held.iter().all(|client| client.is_running()));
    until("the reason", || second.cluster()["waits"][1]["for"] == "pause");
    let status =
        Command::new(env!("CARGO_BIN_EXE_distkv")).args(["status", "--url", &format!("http://{}", late.http)]).output();
    assert!(String::from_utf8(status.unwrap().stdout).unwrap().contains("PAUSED; weights: default; adapters: none"));
    call(&late, "/resume", json!({}));
    held.iter().for_each(|client| _ = client.finish());
    assert_eq!(get(&first, "/is_paused")["is_paused"], false);

    call(&first, "/pause?mode=abort", json!({}));
    assert_eq!(kept.last().unwrap()["choices"][0]["finish_reason"], "abort");
    assert_error(first.post_to("/pause?mode=later", &json!({})), 400, "mode");
}

#[test]
fn a_kept_request_recomputes_its_kv_with_the_new_weights() {
    let case = Case::new();
    let first = case.node(None, &[]);
    let second = case.node(Some(&first), TWO_BY_TWO);
    load(&first, "a", &path(LLAMA, "a"));
    let mut stream = stream(&second, Some("a"));
    let mut events: Vec<_> = stream.by_ref().take(5).collect();
    call(&first, "/pause?mode=keep", json!({}));
    assert_eq!(update(&first, &case.checkpoint(1)), (200, json!({"status": "ok", "weight_version": "1"})));
    call(&first, "/resume", json!({}));
    while events[events.len() - 5]["weight_version"] != "1" {
        events.push(stream.next().unwrap());
    }
    call(&first, "/pause?mode=abort", json!({}));
    events.extend(stream);

    let choices = || events.iter().map(|event| &event["choices"][0]);
    let generated = choices().flat_map(|choice| choice["token_ids"].as_array().unwrap().clone());
    let tokens: Vec<_> = prompt().into_iter().map(Value::from).chain(generated).collect();
    let found: Vec<_> = choices().flat_map(logprobs).collect();
    let versions = &choices().next_back().unwrap()["weight_versions"];
    let switch = versions[0]["end"].as_u64().unwrap() as usize;
    let expected = [("default", 0..switch), ("1", switch..found.len())];
    assert_eq!(
        *versions,
        json!(expected.clone().map(|(version, it)| json!({"version": version, "start": it.start, "end": it.end})))
    );
    for (seed, (version, range)) in (0..).zip(expected) {
        let reference = case.reference(seed);
        load(&reference, "a", &path(LLAMA, "a"));
        let body = json!({"model": "a", "prompt": tokens, "max_tokens": 0, "echo": true, "logprobs": 0});
        let scores = call(&reference, "/v1/completions", body)["choices"][0]["logprobs"]["token_logprobs"].take();
        let scores: Vec<_> = scores.as_array().unwrap()[prompt().len()..].iter().filter_map(Value::as_f64).collect();
        assert_close(&found[range.clone()], &scores[range], version);
    }
}

#[test]
fn new_weights_reach_every_instance_and_never_hit_old_kv() {
    let case = Case::new();
    let disk = tempfile::tempdir().unwrap();
    let [old, new] = [0, 1].map(|seed| case.reference(seed));
    let on_disk = ["--kv-disk", disk.path().to_str().unwrap()];
    let first = case.node(None, &on_disk);
    let second = case.node(Some(&first), &[]);
    assert_same(&first, &old, "default");
    assert_same(&second, &old, "default");
    let kwargs = json!({"weights_path": case.checkpoint(1), "weight_version": "step-7"});
    call(&second, "/collective_rpc", json!({"method": "reload_weights", "kwargs": kwargs}));
    assert_eq!(assert_same(&first, &new, "step-7"), 0);
    assert_same(&second, &new, "step-7");
    let late = case.node(Some(&second), &["-tp", "2"]);
    assert_same(&late, &new, "step-7");
    assert_eq!(get(&late, "/get_world_size")["world_size"], 4);

    // The blocks of earlier weights are valid again when those return.
    assert_eq!(update(&late, &case.checkpoint(0)).0, 200);
    assert!(assert_same(&first, &old, "2") > 0);
    call(&first, "/update_weight_version", json!({"new_version": "best"}));
    assert_eq!(get(&second, "/weight_info")["weight_version"], "best");
}

#[test]
fn a_checkpoint_that_fails_its_checks_changes_nothing() {
    let case = Case::new();
    let node = case.node(None, &["-pp", "2"]);
    let truncated = case.checkpoint(1);
    std::fs::File::options().write(true).open(truncated.join(WEIGHTS)).unwrap().set_len(100_000).unwrap();
    assert_error(update(&node, &truncated), 400, WEIGHTS);
    assert_error(update(&node, &case.write("wide", 1, json!({"intermediate_size": 128}))), 400, "differs");
    assert_error(update(&node, &case.0.path().join("missing")), 404, "missing");
    assert_error(node.post_to("/update_weights", &json!({"update_info": {}})), 400, "NCCL");
    assert_same(&node, &case.reference(0), "default");
}

#[test]
fn new_weights_take_the_memory_of_the_old_ones() {
    let case = Case::new();
    let dir = case.write("0", 0, json!({"hidden_size": 512, "intermediate_size": 2048, "num_hidden_layers": 12}));
    let node = Node::start(&dir, &name(), 64, None, &["--enable-training-api"]);
    let weights = dir.join(WEIGHTS);
    let peak = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid().as_raw_pid())).unwrap();
        1024 * status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse::<u64>().unwrap()
    };
    let before = peak();
    let size = weights.metadata().unwrap().len();
    assert_eq!(update(&node, &dir).0, 200);
    assert!(peak() - before < size / 2, "{} more bytes for weights of {size}", peak() - before);
}

#[test]
fn processed_logprobs_include_the_temperature() {
    let case = Case::new();
    let raw = case.reference(0);
    let processed = case.node(None, &["--logprobs-mode", "processed_logprobs"]);
    let config = get(&processed, "/server_info?config_format=json")["vllm_config"].take();
    assert_eq!(config["model_config"]["logprobs_mode"], "processed_logprobs");
    assert_eq!(config["lora_config"], json!({"max_lora_rank": 16, "max_loras": 8}));
    let top = |node, top_k: usize| {
        let sampling = json!({"max_tokens": 1, "temperature": 0.5, "logprobs": 3, "top_k": top_k, "seed": 1});
        let response = call(node, GENERATE, json!({"token_ids": prompt(), "sampling_params": sampling}));
        let mut top = logprobs(
            &json!({"logprobs": {"content": response["choices"][0]["logprobs"]["content"][0]["top_logprobs"]}}),
        );
        top.sort_by(|a, b| b.total_cmp(a));
        top
    };
    let raw = top(&raw, 0);
    let whole = top(&processed, 0);
    let truncated = top(&processed, 3);
    assert_close(&[whole[0] - whole[2], truncated[0] - truncated[2]], &[2.0 * (raw[0] - raw[2]); 2], "temperature");
    assert_close(&[truncated.iter().map(|logprob| logprob.exp()).sum()], &[1.0], "top-k");
}

#[test]
fn a_trainer_gets_the_stop_token() {
    let node = Case::new().node(None, &[]);
    let body = json!({"prompt": prompt(), "stop_token_ids": [70], "logit_bias": {"70": 100}, "logprobs": true, "return_token_ids": true});
    let choice = call(&node, "/v1/completions", body)["choices"][0].take();
    assert_eq!(
        (&choice["token_ids"], &choice["text"], &choice["finish_reason"]),
        (&json!([70]), &json!(""), &json!("stop"))
    );
    assert_eq!(choice["logprobs"]["token_logprobs"].as_array().unwrap().len(), 1);
}

#[test]
fn a_node_wakes_with_the_weights_and_adapters_that_it_had() {
    let case = Case::new();
    let node = case.node(None, &["--enable-sleep-mode"]);
    assert_eq!(update(&node, &case.checkpoint(1)).0, 200);
    load(&node, "tuned", &path(LLAMA, "a"));
    let tuned = || call(&node, "/v1/completions", json!({"model": "tuned", "prompt": prompt(), "temperature": 0}));
    let before = tuned();
    let version = call(&node, GENERATE, request(1))["weight_version"].take();
    let mut held = stream(&node, None);
    held.next().unwrap();
    call(&node, "/pause?mode=keep", json!({}));
    call(&node, "/sleep", json!({}));
    assert_eq!(held.last().unwrap()["error"]["code"], "sleeping");
    assert_error(update(&node, &case.checkpoint(2)), 503, "the node is asleep");
    call(&node, "/wake_up", json!({}));
    assert_eq!(get(&node, "/is_paused")["is_paused"], false);
    assert_same(&node, &case.reference(1), version.as_str().unwrap());
    assert_eq!(tuned()["choices"], before["choices"]);
}
