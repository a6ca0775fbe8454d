//! Nodes that know several models and load them on demand, or that sleep.

use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_model::synth::{synth_to, write_tokenizer};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::cluster::{Node, name, until};
use crate::adapters::{LLAMA, assert_error, path};
use crate::common::golden::GoldenModel;
use crate::embeddings;
use crate::parallel::assert_close;
use crate::software_gpu::{libraries, static_shared_memory};

/// The models `a`, `b` and `c`, and the name of a cluster. They differ in their weights, and `c` also in its KV shape.
pub struct Case(TempDir, pub String);

pub const EXACT: [&str; 6] = ["--math", "exact", "--kv-dtype", "f32", "--speculative-tokens", "0"];

impl Case {
    pub fn new() -> Self {
        let case = Self(tempfile::tempdir().unwrap(), name());
        case.write("a", json!({}));
        case.write("b", json!({"num_hidden_layers": 3}));
        case.write("c", json!({"num_hidden_layers": 1}));
        case
    }

    pub fn write(&self, model: &str, changes: Value) {
        let mut config = GoldenModel::named(LLAMA).config;
        config["max_position_embeddings"] = 65536.into();
        config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        synth_to(self.path(model).as_ref(), &config, model.as_bytes()[0].into(), DType::F32).unwrap();
        write_tokenizer(self.path(model).as_ref(), 320).unwrap();
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Each letter of `models` is a model.
    pub fn node(&self, models: &str, join: Option<&Node>, more: &[&str]) -> Node {
        let paths: Vec<_> = models.chars().map(|model| self.path(&model.to_string())).collect();
        let paths = paths.iter().map(String::as_str);
        Node::serve(
            &self.1,
            join,
            &Vec::from_iter(paths.chain(EXACT).chain(["--kv-tokens", "65536"]).chain(more.iter().copied())),
        )
    }

    /// A node without a model, once it lists these `names`.
    pub fn front(&self, join: &Node, names: &str) -> Node {
        let front = Node::serve(&self.1, Some(join), &["--no-model", "--kv-memory", "1MiB"]);
        until("the list", || listed(&front) == names);
        front
    }

    /// The logprobs of a node that serves only `model`.
    pub fn expected(&self, model: &str) -> Vec<f64> {
        logprobs(&Node::start(self.path(model).as_ref(), &name(), 1024, None, &[]), model)
    }

    pub fn config(&self, text: &str) -> String {
        std::fs::write(self.path("models.yaml"), text.replace("DIR", &self.path(""))).unwrap();
        self.path("models.yaml")
    }
}

pub fn request(model: &str, tokens: usize) -> Value {
    let prompt = Vec::from_iter((0..100).map(|index| index * 37 % 311));
    json!({"model": model, "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": true, "logprobs": 0})
}

#[track_caller]
pub fn complete(node: &Node, model: &str) -> Value {
    let (status, reply) = node.post(&request(model, 6));
    assert_eq!((status, &reply["model"]), (200, &json!(model)), "{reply}");
    reply
}

#[track_caller]
pub fn logprobs(node: &Node, model: &str) -> Vec<f64> {
    serde_json::from_value(complete(node, model)["choices"][0]["logprobs"]["token_logprobs"].take()).unwrap()
}

fn cached_tokens(node: &Node, model: &str) -> u64 {
    complete(node, model)["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

/// The names in `/v1/models`, with a star for each that is loaded.
pub fn listed(node: &Node) -> String {
    let list: Value = serde_json::from_str(&node.get("/v1/models")).unwrap();
    let name = |it: &Value| format!("{}{}", it["id"].as_str().unwrap(), if it["loaded"] == true { "*" } else { "" });
    Vec::from_iter(list["data"].as_array().unwrap().iter().map(name)).join(" ")
}

/// The sum of the counters whose names and labels begin with `prefix`.
pub fn counted(node: &Node, prefix: &str) -> usize {
    let value = |line: &str| line.strip_prefix(prefix)?.rsplit(' ').next()?.parse::<usize>().ok();
    node.get("/metrics").lines().filter_map(value).sum()
}

pub fn loads(node: &Node) -> usize {
    counted(node, "model_loads_total")
}

pub fn status(node: &Node) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_distkv")).args(["status", "--url", &node.http]).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[test]
fn a_request_without_a_model_is_for_the_first_that_its_own_node_lists() {
    let case = Case::new();
    let runner = case.node("ba", None, &[]);
    let front = Node::serve(&case.1, Some(&runner), &["--no-model", "--kv-memory", "1MiB"]);
    until("the list", || listed(&front) == "a b*");
    let model = |node: &Node| node.post(&json!({"prompt": "Hello", "max_tokens": 1})).1["model"].clone();
    assert_eq!([&front, &runner].map(model), ["a", "b"]);
}

#[test]
fn every_node_answers_for_models_that_no_node_has_loaded() {
    let case = Case::new();
    let first = case.node("abc", None, &[]);
    let second = case.node("bca", Some(&first), &[]);
    let front = Node::serve(&case.1, Some(&second), &["--no-model", "--kv-memory", "1MiB"]);
    until("the lists", || [&first, &second, &front].map(listed) == ["a* b* c", "b* c a*", "a* b* c"]);
    // A model that is resident somewhere is not loaded again.
    [&first, &second, &front].into_iter().for_each(|node| drop(["a", "b"].map(|model| complete(node, model))));
    assert_eq!([&first, &second].map(loads), [1, 1]);
    assert_eq!(front.cluster()["instances"].as_array().unwrap().len(), 3);
    for (model, expected) in ["c", "a", "b"].map(|model| (model, case.expected(model))) {
        [&front, &first, &second].into_iter().for_each(|node| assert_close(&logprobs(node, model), &expected, model));
    }
    assert_eq!(second.post(&json!({"prompt": "Hello", "max_tokens": 1})).1["model"], "b");
    assert_error(first.post(&request("org/download", 1)), 404, "serves `a`, `b`, `c`");
    assert!(first.get("/metrics").contains("model_loaded{model_name=\"c\"}"));
    assert!(!first.log().contains("a member is down") && !front.log().contains("a member is down"));
}

#[test]
fn a_swap_waits_for_a_running_request_and_shows_who_waits() {
    let case = Case::new();
    let mut node = case.node("ab", None, &["--drain-seconds", "0"]);
    let running = node.stream(request("a", 60_000));
    running.wait_for_events(1);
    let waiting = node.stream(request("b", 4));
    let canceled = node.stream(request("b", 4));
    until("the waits", || status(&node).matches("the load of `b`, once `a` has finished").count() == 2);
    canceled.disconnect();
    until("the cancellation", || node.get("/metrics").contains("model_requests_waiting{model_name=\"b\"} 1"));
    assert!(status(&node).lines().any(|line| line.split_whitespace().take(5).eq(["b", "1", "0", "-", "1"])));
    let events = running.seen().events;
    running.wait_for_events(events + 100);
    assert!(waiting.is_running() && waiting.seen().events == 0);
    running.disconnect();
    waiting.finish();
    node.signal(Signal::TERM);
    assert!(node.wait_for_exit().success());
}

#[test]
fn a_client_that_does_not_read_its_stream_cannot_keep_a_model_resident() {
    let case = Case::new();
    let node = case.node("ab", None, &["--drain-seconds", "1"]);
    let mut body = request("a", 4000);
    body["stream"] = true.into();
    body["logprobs"] = 20.into();
    body["n"] = 8.into();
    let mut socket = TcpStream::connect(&node.http).unwrap();
    let body = body.to_string();
    write!(socket, "POST /v1/completions HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    until("the request to run", || node.busy() > 0);
    complete(&node, "b");
}

#[test]
fn a_load_that_fails_ends_only_its_own_requests() {
    let case = Case::new();
    let config = case.config("models: [DIRa, DIRb, {model: DIRc, kv-memory: 1}]");
    let node = Node::serve(&case.1, None, &["--config", &config]);
    let other = Node::serve(&case.1, Some(&node), &["--config", &config]);
    let front = Node::serve(&case.1, Some(&other), &["--no-model", "--kv-memory", "1MiB"]);
    until("the front to know both nodes", || front.cluster()["models"][0]["nodes"] == 2);
    std::fs::remove_dir_all(case.path("b")).unwrap();
    assert_error(node.post(&request("b", 1)), 500, "cannot load `b`: --model");
    assert_eq!(listed(&node), "a* b c");
    assert_eq!([&node, &other].map(|node| counted(node, "model_loaded")), [1, 1]);
    assert_error(front.post(&request("c", 1)), 500, "cannot load `c`: 1 bytes of KV memory");
    let failures = |node: &Node| counted(node, "model_load_failures_total{model_name=\"c\"}");
    assert_eq!(failures(&node) + failures(&other), 1);
    [&node, &other, &front].into_iter().for_each(|node| drop(complete(node, "a")));
    case.write("b", json!({}));
    until("the repaired model", || front.post(&request("b", 1)).0 == 200);
}

#[test]
fn each_model_has_its_own_options_and_a_wrong_list_is_refused_at_the_start() {
    let case = Case::new();
    let adapter = format!("enable-lora: true, lora-modules: tuned={}", path(LLAMA, "a").display());
    let config = case.config(&format!(
        "models: [{{model: DIRb, served-model-name: short, max-model-len: 64}}, {{model: DIRa, {adapter}}}]"
    ));
    let node = Node::serve(&case.1, None, &["--config", &config]);
    assert_eq!(listed(&node), "short* a tuned");
    assert_error(node.post(&request("short", 1)), 400, "maximum context length is 64");
    assert_ne!(logprobs(&node, "tuned"), logprobs(&node, "a"));
    assert_error(node.post_to("/v1/load_lora_adapter", &json!({})), 404, "it exists with --enable-lora");
    let a = case.path("a");
    let b = case.path("b");
    for (args, error) in [
        (&[&*a, &*a][..], "two models are named `a`"),
        (&[&a, &case.path("typo")], "typo"),
        (&[&a, &b, "--always-resident", "c"], "the models are named `a`, `b`"),
        (&[&a, &b, "--enable-training-api"], "unsupported: --enable-training-api with several models"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_distkv")).args(["serve", "--port", "0"]).args(args).output();
        let stderr = String::from_utf8(output.unwrap().stderr).unwrap();
        assert!(stderr.contains(error), "{stderr}");
    }
}

#[test]
fn an_always_resident_model_keeps_one_node_and_gets_another_when_that_is_lost() {
    let case = Case::new();
    let keeper = case.node("abc", None, &["--always-resident", "c"]);
    assert_eq!(listed(&keeper), "a b c*");
    assert_error(keeper.post(&request("a", 1)), 503, "`c` is always resident");
    let other = case.node("abc", Some(&keeper), &["--always-resident", "c"]);
    until("room for another model", || keeper.post(&request("a", 1)).0 == 200);
    complete(&other, "b");
    until("the list", || listed(&other) == "a b* c*");
    let has_it = keeper.get("/metrics").contains("model_loaded{model_name=\"c\"} 1");
    let (lost, survivor) = if has_it { (&keeper, &other) } else { (&other, &keeper) };
    lost.signal(Signal::KILL);
    until("the replacement", || survivor.get("/metrics").contains("model_loaded{model_name=\"c\"} 1"));
}

#[test]
fn a_conversation_survives_a_swap_on_a_disk_or_at_a_peer() {
    let case = Case::new();
    let with_disk = case.node("ab", None, &["--kv-disk", &case.path("disk")]);
    assert_eq!(["a", "b", "a", "b"].map(|model| cached_tokens(&with_disk, model)), [0, 0, 96, 96]);
    drop(with_disk);
    let node = case.node("ab", None, &["--place", "local"]);
    assert_eq!(["a", "b", "a"].map(|model| cached_tokens(&node, model)), [0, 0, 0]);
    let peer = case.node("a", Some(&node), &[]);
    until("the peer", || {
        node.cluster()["instances"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["id"] == *peer.instance && it["blocks_free"].is_u64())
    });
    complete(&node, "b");
    assert_eq!(cached_tokens(&peer, "a"), 96);
}

#[test]
fn a_stored_response_outlives_its_model() {
    let case = Case::new();
    let node = case.node("ab", None, &[]);
    let respond = |previous: &Value| {
        let body = json!({"model": "a", "input": "Hello", "max_output_tokens": 16, "previous_response_id": previous});
        node.post_to("/v1/responses", &body)
    };
    let id = respond(&Value::Null).1["id"].take();
    complete(&node, "b");
    assert!(node.get(&format!("/v1/responses/{}", id.as_str().unwrap())).contains("output"));
    assert_eq!((respond(&json!("resp_unknown")).0, loads(&node)), (400, 2));
    assert_eq!(respond(&id).0, 200);
}

#[test]
fn a_stream_continues_at_a_node_that_has_to_load_its_model() {
    let case = Case::new();
    let runner = case.node("a", None, &[]);
    let node = case.node("ba", Some(&runner), &[]);
    until("the list", || listed(&node) == "b* a*");
    let stream = node.stream(request("a", 6000));
    stream.wait_for_events(1);
    runner.signal(Signal::KILL);
    assert_eq!(stream.finish().logprobs.iter().map(|it| it.as_array().unwrap().len()).sum::<usize>(), 6000);
    assert_eq!(loads(&node), 2);
}

#[test]
fn several_ranks_swap_among_the_models_that_they_can_divide() {
    let case = Case::new();
    for layout in ["-tp", "-pp"] {
        let config = case.config("models: [DIRa, DIRb, DIRc, {model: DIRa, served-model-name: d, kv-tokens: 0}]");
        let mut node = Node::serve(&case.1, None, &[&EXACT[..], &["--config", &config, layout, "2"]].concat());
        assert_eq!(listed(&node), if layout == "-tp" { "a* b c d" } else { "a* b d" });
        let pids = |node: &Node| {
            Value::from_iter(node.cluster()["ranks"].as_array().unwrap().iter().map(|it| it["pid"].clone()))
        };
        let before = pids(&node);
        assert_close(&logprobs(&node, "b"), &case.expected("b"), layout);
        assert_error(node.post(&request("d", 1)), 500, "cannot load `d`");
        assert_close(&logprobs(&node, "a"), &case.expected("a"), layout);
        assert_eq!(pids(&node), before);
        node.signal(Signal::TERM);
        assert!(node.wait_for_exit().success());
        until("the follower to end", || !Path::new(&format!("/proc/{}/fd/0", before[1])).exists());
    }
}

#[test]
fn a_sleeping_node_loads_nothing_and_its_requests_go_to_another() {
    let case = Case::new();
    let node = case.node("ab", None, &["--enable-sleep-mode"]);
    let expected = logprobs(&node, "b");
    let running = node.stream(request("b", 60_000));
    running.wait_for_events(1);
    assert_error(node.post_to("/sleep?mode=keep", &json!({})), 400, "unsupported: mode");
    assert_eq!(node.post_to("/sleep?level=2&mode=abort", &json!({})), (200, json!({"status": "sleeping", "level": 2})));
    until("the stream to end", || !running.is_running());
    assert!(running.seen().end.unwrap().unwrap_err().contains("asleep"));
    assert_eq!((node.get("/is_sleeping"), listed(&node)), (r#"{"is_sleeping":true}"#.into(), "a b".into()));
    assert!(
        node.get("/ready").contains("sleeping")
            && node.get("/health").contains("ok")
            && status(&node).contains("asleep")
    );
    assert_error(node.post(&request("a", 1)), 503, "the node is asleep");
    let other = case.node("b", Some(&node), &[]);
    until("the other node", || listed(&node) == "a b*");
    assert_eq!(logprobs(&node, "b"), expected);
    assert_error(other.post(&request("a", 1)), 503, "the node is asleep");
    assert_error(other.post_to("/sleep", &json!({})), 404, "it exists with --enable-sleep-mode");
    assert_eq!(loads(&node), 2);
    let woken = node.post_to("/wake_up?tags=weights&tags=kv_cache", &json!({}));
    assert_eq!((woken, loads(&node)), ((200, json!({"status": "awake", "tags": ["weights", "kv_cache"]})), 3));
}

#[test]
fn a_gpu_is_freed_entirely_and_its_host_tier_keeps_the_cache() {
    let case = Case::new();
    let small = json!({"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32});
    ["a", "b"].into_iter().for_each(|model| case.write(model, small.clone()));
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.env("LD_LIBRARY_PATH", libraries(&[])).env("FAKE_CUDA_STATIC", static_shared_memory());
    command.env("DISTKV_GPU_SELF_TEST", "off").env("FAKE_CUDA_TRACE", "1");
    let options =
        "--device cuda:0 --kv-tokens 512 --host-kv-memory 8MiB --chunk-tokens 64 --max-sequences 2 --enable-sleep-mode";
    let a = case.path("a");
    let b = case.path("b");
    let node =
        Node::serve_with(command, &case.1, None, &Vec::from_iter([&*a, &*b].into_iter().chain(options.split(' '))));
    assert_eq!(["a", "b", "a"].map(|model| cached_tokens(&node, model)), [0, 0, 96]);
    let allocated = || {
        let log = node.log();
        log.rsplit_once("GPU memory: ").unwrap().1.split(' ').next().unwrap().parse::<u64>().unwrap()
    };
    until("the log", || node.log().matches("distkv: loaded").count() == 3);
    assert!(allocated() > 0);
    assert_eq!(node.post_to("/sleep", &json!({})).0, 200);
    until("the log", || node.log().matches("distkv: unloaded").count() == 3);
    assert_eq!(allocated(), 0);
    assert_eq!(node.post_to("/cache/clear", &json!({})).0, 200);
    assert_eq!(node.post_to("/wake_up", &json!({})).0, 200);
    assert_eq!(cached_tokens(&node, "a"), 0);
}

#[test]
fn a_model_is_loaded_with_the_adapters_that_it_had_last_at_any_node() {
    let case = Case::new();
    let first = case.node("ba", None, &["--enable-lora"]);
    let second = case.node("ca", Some(&first), &["--enable-lora", "--enable-sleep-mode"]);
    let load = |node: &Node, file: &str| {
        let body = json!({"lora_name": "tuned", "lora_path": path(LLAMA, file), "load_inplace": true});
        assert_eq!(node.post_to("/v1/load_lora_adapter?model=a", &body).0, 200);
        logprobs(node, "tuned")
    };
    let older = load(&first, "a");
    complete(&first, "b");
    let newer = load(&second, "b");
    assert_ne!(older, newer);
    // The first node has missed the newer adapter, and no instance has it now.
    assert_eq!(second.post_to("/sleep", &json!({})).0, 200);
    assert_close(&logprobs(&first, "tuned"), &newer, "inherited");
    assert_eq!(first.post_to("/v1/unload_lora_adapter?model=a", &json!({"lora_name": "tuned"})).0, 200);
    complete(&first, "b");
    assert_eq!(second.post_to("/wake_up", &json!({})).0, 200);
    assert_error(second.post(&request("tuned", 1)), 404, "`tuned` does not exist");
    assert_error(first.post_to("/v1/load_lora_adapter?model=c", &json!({})), 404, "this node serves `b`, `a`");
}

#[test]
fn a_batch_file_gets_text_and_embeddings_from_models_that_take_turns() {
    let case = Case::new();
    embeddings::write_model(case.path("e").as_ref(), &embeddings::golden()["cases"]["llama"]);
    let node = case.node("ae", None, &[]);
    let front = Node::serve(&case.1, Some(&node), &["--no-model", "--kv-memory", "1MiB"]);
    until("the list", || listed(&front) == "a* e");
    let line = |index: usize| {
        let embedding = ("/v1/embeddings", json!({"model": "e", "input": "Hello"}));
        let (url, body) = if index % 2 == 1 { embedding } else { ("/v1/completions", request("a", 2)) };
        format!("{}\n", json!({"custom_id": index.to_string(), "method": "POST", "url": url, "body": body}))
    };
    std::fs::write(case.path("in.jsonl"), String::from_iter((0..20).map(line))).unwrap();
    let mut batch = Command::new(env!("CARGO_BIN_EXE_distkv"));
    batch.args([
        "batch",
        "--url",
        &format!("http://{}", front.http),
        "-i",
        &case.path("in.jsonl"),
        "-o",
        &case.path("out"),
    ]);
    assert!(batch.status().unwrap().success());
    let output = std::fs::read_to_string(case.path("out")).unwrap();
    assert_eq!(["text_completion", "\"embedding\":["].map(|kind| output.matches(kind).count()), [10, 10], "{output}");
}

#[test]
fn seeds_do_not_begin_again_with_each_load() {
    let case = Case::new();
    let node = case.node("a", None, &["--enable-sleep-mode", "--seed", "1"]);
    let sample = || node.post(&json!({"prompt": "Hello", "max_tokens": 32, "temperature": 2})).1["choices"].take();
    let first = sample();
    assert_eq!(["/sleep", "/wake_up"].map(|route| node.post_to(route, &json!({})).0), [200, 200]);
    assert_ne!(sample(), first);
}

#[test]
fn a_swap_leaves_no_debtor_without_the_memory_that_it_needs() {
    let case = Case::new();
    let creditor = case.node("ab", None, &["--lend", "0.9"]);
    let debtor = Node::start(case.path("a").as_ref(), &case.1, 64, Some(&creditor), &["--place", "local"]);
    let running = debtor.stream(request("a", 50_000));
    let has_lent = |instance: &Value| instance["blocks_lent"].as_u64() > Some(16);
    until("the loans", || creditor.cluster()["instances"].as_array().unwrap().iter().any(has_lent));
    let waiting = creditor.stream(request("b", 1));
    until("the wait", || status(&creditor).contains("once the loans of `a` have ended"));
    running.wait_for_events(running.seen().events + 500);
    assert!(waiting.is_running() && loads(&creditor) == 1);
    let _lender = Node::serve(&case.1, Some(&creditor), &["--no-model", "--kv-memory", "256MiB"]);
    waiting.finish();
    running.wait_for_events(running.seen().events + 100);
    assert_eq!(debtor.cluster()["recovery"]["recoveries"], 0);
}
