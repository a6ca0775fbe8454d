//! Clusters with several models, in which any node answers for each.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use distkv_compute::device::tensor::DType;
use distkv_model::synth::{synth_to, write_tokenizer};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::cluster::{Node, TIMEOUT, model, name, until, write_private};
use super::swaps::counted;
use crate::adapters::{LLAMA, assert_error, load, path};
use crate::common::golden::GoldenModel;

/// Enough for a stream to outlast a fault at its beginning.
const TOKENS: usize = 1500;

/// The models `large` and `small`, and the name of a cluster.
struct Case(TempDir, String);

impl Case {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        model(&dir.path().join("large"));
        let small = GoldenModel::named(LLAMA);
        synth_to(&dir.path().join("small"), &small.config, 1, DType::F32).unwrap();
        write_tokenizer(&dir.path().join("small"), 320).unwrap();
        Self(dir, name())
    }

    fn runner(&self, model: &str, join: Option<&Node>, more: &[&str]) -> Node {
        let args = [&["--served-model-name", model, "--speculative-tokens", "0"], more].concat();
        Node::start(&self.0.path().join(model), &self.1, 4096, join, &args)
    }

    /// A node without a model, once it knows this many nodes with one.
    fn front(&self, join: &Node, runners: usize, more: &[&str]) -> Node {
        let front = Node::serve(&self.1, Some(join), &[&["--no-model", "--kv-memory", "1MiB"], more].concat());
        if more.is_empty() {
            front.wait_for_peers(runners);
        }
        front
    }
}

fn names(list: &str) -> Vec<String> {
    let list: Value = serde_json::from_str(list).unwrap();
    list["data"].as_array().unwrap().iter().map(|entry| entry["id"].as_str().unwrap().into()).collect()
}

/// A body that all routes but `/v1/responses` accept.
fn request(model: &str, tokens: usize) -> Value {
    json!({
        "model": model, "prompt": "Hello", "input": "Hello", "messages": [{"role": "user", "content": "Hello"}],
        "tokens": [70, 71], "max_tokens": tokens, "max_output_tokens": tokens, "temperature": 0,
    })
}

fn without_prompt(mut body: Value) -> Value {
    body["prompt"].take();
    body
}

/// Removes what differs between two responses to one request.
fn essence(value: Value) -> Value {
    let is_kept = |name: &str| !["id", "created", "created_at", "completed_at", "request_id", "usage"].contains(&name);
    match value {
        Value::Object(fields) => {
            fields.into_iter().filter(|(it, _)| is_kept(it)).map(|(a, b)| (a, essence(b))).collect()
        }
        Value::Array(items) => items.into_iter().map(essence).collect(),
        other => other,
    }
}

fn send(node: &Node, (method, route): (&str, &str), key: &str, body: &Value) -> BufReader<TcpStream> {
    let mut socket = TcpStream::connect(&node.http).unwrap();
    let body = body.to_string();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(socket, "{method} {route} HTTP/1.0\r\nx-api-key: {key}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    BufReader::new(socket)
}

fn call(node: &Node, route: (&str, &str), key: &str, body: &Value) -> (u16, String) {
    let mut text = String::new();
    send(node, route, key, body).read_to_string(&mut text).unwrap();
    (text[9..12].parse().unwrap(), text.split_once("\r\n\r\n").unwrap().1.into())
}

fn events(node: &Node, route: &str, mut body: Value) -> impl Iterator<Item = Value> + use<> {
    body["stream"] = true.into();
    let lines = send(node, ("POST", route), "", &body).lines();
    lines.filter_map(|line| serde_json::from_str(line.unwrap().strip_prefix("data: ")?).ok())
}

#[test]
fn every_node_gives_the_answers_of_the_node_that_has_the_model() {
    let case = Case::new();
    let small = case.runner("small", None, &[]);
    let large = case.runner("large", Some(&small), &[]);
    let front = case.front(&large, 2, &[]);
    [&small, &large].into_iter().for_each(|node| node.wait_for_peers(2));
    assert_eq!(names(&small.get("/v1/models")), ["small", "large"]);
    assert_eq!(names(&front.get("/v1/models")), ["large", "small"]);
    assert_eq!(front.get("/v1/models/small"), small.get("/v1/models/small"));
    let shown = |instance: &Value| instance["model"].to_string();
    let shown: BTreeSet<_> = small.cluster()["instances"].as_array().unwrap().iter().map(shown).collect();
    assert!(shown.contains("\"large\"") && shown.contains("\"small\""), "{shown:?}");
    let routes =
        ["/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages", "/v1/messages/count_tokens"];
    for (model, runner, other) in [("small", &small, &large), ("large", &large, &small)] {
        // These models have no embeddings, and no context of a million tokens.
        let routes = routes.into_iter().chain(["/tokenize", "/detokenize"]).map(|route| (route, 16, 200));
        for (route, tokens, expected) in routes.chain([("/v1/embeddings", 16, 400), ("/v1/completions", 1 << 20, 400)])
        {
            let body =
                if route == "/v1/responses" { without_prompt(request(model, tokens)) } else { request(model, tokens) };
            let answer = |node: &Node| {
                let (status, body) = node.post_to(route, &body);
                (status, essence(body))
            };
            assert_eq!(answer(runner).0, expected, "{route}: {:?}", answer(runner));
            assert_eq!([answer(other), answer(&front)], [answer(runner), answer(runner)], "{route}");
        }
    }
    let unnamed = json!({"prompt": "Hello", "max_tokens": 1});
    assert_eq!([&front, &small].map(|node| node.post(&unnamed).1["model"].take()), ["large", "small"]);
    assert_eq!(front.get("/tokenizer_info"), large.get("/tokenizer_info"));
    assert_error(front.post(&request("huge", 1)), 404, "the cluster serves `large`, `small`");
    let (status, error) = front.post_to("/v1/messages", &json!({"model": "small", "max_tokens": 1}));
    assert_eq!(
        (status, &error["type"], &error["error"]["type"]),
        (400, &json!("error"), &json!("invalid_request_error"))
    );
}

#[test]
fn a_stored_response_is_found_at_whichever_node_has_it() {
    let case = Case::new();
    let first = case.runner("small", None, &[]);
    let second = case.runner("small", Some(&first), &[]);
    let front = case.front(&first, 2, &[]);
    for node in [&front, &first, &second] {
        let id = node.post_to("/v1/responses", &without_prompt(request("small", 16))).1["id"].take();
        let route = format!("/v1/responses/{}", id.as_str().unwrap());
        let mut next = without_prompt(request("small", 16));
        next["previous_response_id"] = id;
        assert_eq!(front.post_to("/v1/responses", &next).0, 200);
        let statuses = ["GET", "DELETE", "GET"].map(|method| call(&front, (method, &route), "", &json!({})).0);
        assert_eq!(statuses, [200, 200, 404]);
    }
}

#[test]
fn another_models_adapters_are_served_as_soon_as_they_are_loaded() {
    let case = Case::new();
    let runner = case.runner("small", None, &["--enable-lora"]);
    let replica = case.runner("small", Some(&runner), &["--enable-lora"]);
    let front = case.front(&runner, 2, &[]);
    assert_eq!(names(&front.get("/v1/models")), ["small"]);
    load(&runner, "tuned", &path(LLAMA, "a"));
    assert_eq!(essence(front.post(&request("tuned", 8)).1), essence(runner.post(&request("tuned", 8)).1));
    assert_eq!([&front, &replica].map(|node| names(&node.get("/v1/models"))), [["small", "tuned"]; 2]);
    assert_eq!(runner.post_to("/v1/unload_lora_adapter", &json!({"lora_name": "tuned"})).0, 200);
    assert_error(front.post(&request("tuned", 8)), 404, "`tuned` does not exist");
    assert_eq!([&front, &replica].map(|node| names(&node.get("/v1/models"))), [["small"]; 2]);
}

#[test]
fn a_front_opens_no_model_to_a_client_that_its_runner_would_refuse() {
    const BOTH: &str = "both-0123456789abcdef";
    const RUNNER: &str = "runner-0123456789abcdef";
    const FRONT: &str = "front-0123456789abcdef";
    let case = Case::new();
    let file = |name: &str, keys: &str| {
        write_private(case.0.path().join(name), keys);
        case.0.path().join(name).display().to_string()
    };
    let of_runner = file("of-runner", &[BOTH, RUNNER].join("\n"));
    let of_front = file("of-front", &[BOTH, FRONT].join("\n"));
    let runner = case.runner("small", None, &["--api-key-file", &of_runner]);
    let status = |node: &Node, key: &str| call(node, ("POST", "/v1/completions"), key, &request("small", 1)).0;
    let front = case.front(&runner, 1, &["--api-key-file", &of_front]);
    until("the front to know the model", || status(&front, BOTH) == 200);
    assert_eq!([RUNNER, FRONT, ""].map(|key| status(&front, key)), [401; 3]);
    for more in [&[][..], &["--api-key", BOTH]] {
        let other = case.front(&runner, 1, more);
        until("the node to know the runner", || {
            call(&other, ("GET", "/cluster"), BOTH, &json!({})).1.contains(&runner.http)
        });
        assert!(names(&call(&other, ("GET", "/v1/models"), BOTH, &json!({})).1).is_empty());
        assert_eq!(status(&other, BOTH), 404);
    }
    let tokenize = |key| call(&front, ("POST", "/tokenize"), key, &request("small", 1)).0;
    assert_eq!([BOTH, FRONT].map(tokenize), [200, 401]);
    let (_, stored) = call(&front, ("POST", "/v1/responses"), BOTH, &without_prompt(request("small", 16)));
    let route = format!("/v1/responses/{}", serde_json::from_str::<Value>(&stored).unwrap()["id"].as_str().unwrap());
    let statuses = [(&front, FRONT), (&runner, RUNNER), (&front, BOTH)];
    assert_eq!(statuses.map(|(node, key)| call(node, ("DELETE", &route), key, &json!({})).0), [404, 404, 200]);
    assert_eq!(call(&runner, ("POST", "/peer/requests"), BOTH, &json!({})).0, 403);
}

/// Streams through a front, and sends `signal` to the runner after the first events.
fn interrupted(route: &str, body: &Value, signal: Signal) -> (Vec<Value>, Node, Case) {
    let case = Case::new();
    // Otherwise, the rounding after a failure would change some of the sampled tokens.
    let options = ["--batch-invariant", "--drain-seconds", "0"];
    let first = case.runner("large", None, &options);
    let second = case.runner("large", Some(&first), &options);
    let front = case.front(&first, 2, &[]);
    let mut stream = events(&front, route, body.clone());
    let mut seen: Vec<_> = stream.by_ref().take(20).collect();
    let mut runners = vec![first, second];
    runners.sort_by_cached_key(|runner| counted(runner, "generation_tokens_total"));
    runners[1].signal(signal);
    seen.extend(stream);
    assert!(front.requests("continued") >= 1, "the stream has ended before the fault");
    if signal == Signal::TERM {
        // At its drain limit, the runner hands the request back. The ingress does not have to notice a lost link.
        let handed_back = counted(&front, r#"requests_continued_total{reason="leaving"}"#);
        assert_eq!(handed_back as u64, front.requests("continued"));
    }
    (seen, runners.remove(0), case)
}

#[test]
fn the_last_node_of_a_model_finishes_its_streams_while_it_drains() {
    let case = Case::new();
    let runner = case.runner("large", None, &["--drain-seconds", "600"]);
    let front = case.front(&runner, 1, &[]);
    let mut body = request("large", 2 * TOKENS);
    body["ignore_eos"] = true.into();
    let mut stream = events(&front, "/v1/completions", body);
    stream.next();
    runner.signal(Signal::TERM);
    assert_eq!(stream.last().unwrap()["choices"][0]["finish_reason"], "length");
}

#[test]
fn a_stored_response_at_a_silent_node_is_unavailable_rather_than_missing() {
    let case = Case::new();
    let stays_a_member = ["--suspicion-ms", "60000"];
    let runner = case.runner("small", None, &stays_a_member);
    let front = case.front(&runner, 1, &stays_a_member);
    front.wait_for_peers(1);
    let (_, stored) = call(&front, ("POST", "/v1/responses"), "", &without_prompt(request("small", 16)));
    let route = format!("/v1/responses/{}", serde_json::from_str::<Value>(&stored).unwrap()["id"].as_str().unwrap());
    runner.signal(Signal::STOP);
    assert_eq!(call(&front, ("GET", &route), "", &json!({})).0, 503);
    runner.signal(Signal::CONT);
    assert_eq!(call(&front, ("GET", &route), "", &json!({})).0, 200);
}

#[test]
fn a_continued_response_keeps_its_ids_and_its_numbering() {
    let mut body = without_prompt(request("large", TOKENS));
    body["temperature"] = 1.into();
    body["seed"] = 7.into();
    body["ignore_eos"] = true.into();
    let (seen, survivor, _case) = interrupted("/v1/responses", &body, Signal::KILL);
    assert!(seen.iter().enumerate().all(|(index, event)| event["sequence_number"] == index));
    assert_eq!(seen.last().unwrap()["response"]["usage"]["output_tokens"], TOKENS);
    let response = &seen.last().unwrap()["response"];
    let deltas = seen.iter().filter(|event| event["delta"].is_string());
    assert!(deltas.clone().all(|event| event["item_id"] == response["output"][0]["id"]));
    let text: String = deltas.map(|event| event["delta"].as_str().unwrap()).collect();
    assert_eq!(
        (&response["id"], &response["output"][0]["content"][0]["text"]),
        (&seen[0]["response"]["id"], &json!(text))
    );
    assert!(survivor.get(&format!("/v1/responses/{}", response["id"].as_str().unwrap())).contains("output_text"));
}

#[test]
fn a_client_that_disconnects_cancels_its_request_and_one_that_loses_the_last_runner_is_told() {
    let case = Case::new();
    let runner = case.runner("large", None, &[]);
    let front = case.front(&runner, 1, &[]);
    let body = json!({"prompt": "Hello", "max_tokens": 4000, "ignore_eos": true, "seed": 1});
    let client = front.stream(body.clone());
    client.wait_for_events(5);
    client.disconnect();
    let is_aborted = |line: &str| line.contains("finished_reason=\"abort\"") && line.ends_with(" 1");
    until("the runner to cancel the request", || runner.get("/metrics").lines().any(is_aborted));
    let mut stream = events(&front, "/v1/completions", body);
    stream.next().unwrap();
    runner.signal(Signal::KILL);
    assert_eq!(stream.last().unwrap()["error"]["code"], "model_unavailable");
}

#[test]
fn a_batch_file_may_name_any_model_of_the_cluster() {
    let case = Case::new();
    let small = case.runner("small", None, &[]);
    let _large = case.runner("large", Some(&small), &[]);
    let front = case.front(&small, 2, &[]);
    let line =
        |model| json!({"custom_id": model, "method": "POST", "url": "/v1/completions", "body": request(model, 2)});
    let [input, output] = ["in.jsonl", "out.jsonl"].map(|name| case.0.path().join(name));
    std::fs::write(&input, format!("{}\n{}\n", line("small"), line("large"))).unwrap();
    let mut batch = std::process::Command::new(env!("CARGO_BIN_EXE_distkv"));
    batch.args(["batch", "--url", &format!("http://{}", front.http), "-i"]).arg(&input).arg("-o").arg(&output);
    assert!(batch.output().unwrap().status.success());
    let results = std::fs::read_to_string(&output).unwrap();
    let results: Vec<Value> = results.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(results.len() == 2 && results.iter().all(|it| it["custom_id"] == it["response"]["body"]["model"]));
}

mod long {
    use super::*;

    #[test]
    fn a_stream_with_two_choices_is_continued_when_its_runner_dies_freezes_or_drains() {
        let mut body = request("large", TOKENS);
        let sampling = json!({"n": 2, "temperature": 1, "seed": 7, "ignore_eos": true, "logprobs": 1, "echo": true});
        body.as_object_mut().unwrap().extend(sampling.as_object().unwrap().clone());
        body["stream_options"] = json!({"include_usage": true});
        let summary = |events: &[Value]| {
            let of = |index: usize| {
                let own = events.iter().map(|event| &event["choices"][0]).filter(|choice| choice["index"] == index);
                own.map(|it| [&it["text"], &it["logprobs"], &it["finish_reason"]].map(Value::clone)).collect()
            };
            let choices: [Vec<_>; 2] = [of(0), of(1)];
            (choices, events.last().unwrap()["usage"]["completion_tokens"].clone())
        };
        let mut expected = None;
        for signal in [Signal::KILL, Signal::TERM, Signal::STOP] {
            let (seen, survivor, _case) = interrupted("/v1/completions", &body, signal);
            assert!(seen.iter().all(|event| event["id"] == seen[0]["id"] && event["created"] == seen[0]["created"]));
            let expected = expected.get_or_insert_with(|| {
                summary(&events(&survivor, "/v1/completions", body.clone()).collect::<Vec<_>>())
            });
            let (choices, tokens) = summary(&seen);
            for (found, wanted) in choices.iter().zip(&expected.0) {
                let difference = found.iter().zip(wanted).enumerate().find(|(_, (a, b))| a != b);
                assert_eq!((difference, found.len()), (None, wanted.len()), "{signal:?}");
            }
            assert_eq!(tokens, 2 * TOKENS, "{signal:?}: {:?}", seen.last());
        }
    }
}
