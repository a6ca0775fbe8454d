//! Named keys, their limits, and the records of their requests.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, mpsc};

use distkv_engine::engine::{EngineOutput, FinishReason, RequestError};
use distkv_node::accounts::UsageLog;
use serde_json::{Value, json};

use super::http::{HttpResponse, Server, TIMEOUT};
use super::toy::{self, Model, Submitted, fixed_model};
use crate::ingress::cluster::until;

struct Service {
    server: Server,
    dir: tempfile::TempDir,
}

impl Service {
    fn new(model: Model, keys: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("keys"), keys).unwrap();
        let node =
            toy::state(Some(model)).with_api_key(Some("root")).with_api_key_file(dir.path().join("keys")).unwrap();
        assert!(node.accounts.log.set(UsageLog::open(&dir.path().join("log"), "n").unwrap()).is_ok());
        Self { server: Server::with(node), dir }
    }

    /// Its engine hands each request to the test.
    fn scripted(keys: &str) -> (Self, mpsc::Receiver<Submitted>) {
        let (sender, submitted) = mpsc::channel();
        let sender = Mutex::new(sender);
        let model = toy::model(move |request| {
            sender.lock().unwrap().send(request).unwrap();
            Ok(())
        });
        (Self::new(model, keys), submitted)
    }

    fn open(&self, key: &str, route: &str, body: &Value) -> std::net::TcpStream {
        self.server.open("POST", route, &[("x-api-key", key)], body.to_string().as_bytes())
    }

    fn complete(&self, key: &str, body: &Value) -> HttpResponse {
        HttpResponse::read(self.open(key, "/v1/completions", body))
    }

    fn get(&self, key: &str, path: &str) -> HttpResponse {
        self.server.send("GET", path, &[("x-api-key", key)], b"")
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log/n.jsonl")
    }

    fn records(&self, count: usize) -> Vec<Value> {
        let read = || fs::read_to_string(self.log()).unwrap_or_default();
        until("the records", || read().matches('\n').count() >= count);
        let records = Vec::from_iter(read().lines().map(|line| serde_json::from_str(line).unwrap()));
        assert_eq!(records.len(), count, "{records:#?}");
        records
    }

    fn usage(&self, options: &[&str]) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        let output = command.arg("usage").arg(self.dir.path().join("log")).args(options).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn a_record_has_the_usage_that_its_client_received() {
    let service = Service::new(fixed_model("hello"), "secret name=alice # her laptop");
    let request = json!({"prompt": ["private", "words"], "n": 2, "user": "tab 1"});
    let whole = service.complete("secret", &request);
    let streamed = json!({"messages": [{"role": "user", "content": "private"}], "stream": true, "stream_options": {"include_usage": true}});
    let (events, _) = HttpResponse::read(service.open("secret", "/v1/chat/completions", &streamed)).events();
    assert_eq!(service.complete("secret", &json!({"prompt": "a", "model": "other"})).status, 404);
    assert_eq!(service.complete("unknown", &request).status, 401);
    let records = service.records(3);
    for (record, usage) in records.iter().zip([&whole.json()["usage"], &events.last().unwrap()["usage"]]) {
        let tokens = ["prompt_tokens", "cached_tokens", "output_tokens"].map(|name| &record[name]);
        let cached = &usage["prompt_tokens_details"]["cached_tokens"];
        assert_eq!(tokens, [&usage["prompt_tokens"], cached, &usage["completion_tokens"]]);
        assert_eq!(json!([record["key"], record["model"], record["status"]]), json!(["alice", "toy", 200]));
        assert!(record["runner"].is_string() && record["first_token_ms"].is_u64() && record["client"] == "127.0.0.1");
    }
    assert_eq!(
        (records[0]["request_id"].as_str(), &records[0]["user"]),
        (whole.header("x-request-id"), &json!("tab 1"))
    );
    assert_eq!(json!([records[2]["status"], records[2]["error"]]), json!([404, "model_not_found"]));
    let text = fs::read_to_string(service.log()).unwrap();
    assert!(!text.contains("private") && !text.contains("secret"), "{text}");
    assert_eq!(fs::metadata(service.log()).unwrap().permissions().mode() & 0o777, 0o600);

    fs::rename(service.log(), service.log().with_extension("jsonl.1")).unwrap();
    assert_eq!(service.complete("secret", &request).status, 200);
    service.records(1);
    fs::copy(service.log(), service.log().with_extension("jsonl.copy")).unwrap();
    let sums: Value = serde_json::from_str(&service.usage(&["--by", "key", "--json"])).unwrap();
    assert_eq!(json!([sums[0]["key"], sums[0]["requests"], sums[0]["refused"]]), json!(["alice", 4, 1]));
    let mut sim = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output =
        sim.args(["sim", "--json", "--instances", "1", "--trace"]).arg(service.dir.path().join("log")).output();
    assert_eq!(serde_json::from_slice::<Value>(&output.unwrap().stdout).unwrap()["runs"][0]["finished"], 3);
}

#[test]
fn a_failed_stream_and_a_client_that_leaves_have_records() {
    let (service, submitted) = Service::scripted("a");
    let begin = || {
        let socket = service.open("a", "/v1/completions", &json!({"prompt": "abc", "stream": true}));
        let request = submitted.recv_timeout(TIMEOUT).unwrap();
        request.started(0);
        request.emit("xy");
        until("the tokens", || service.get("a", "/cluster").json()["in_flight"][0]["output_tokens"] == 2);
        (socket, request)
    };
    let (socket, request) = begin();
    request.send(EngineOutput::Failed(RequestError::Internal("broken".into())));
    assert_eq!(HttpResponse::read(socket).status, 200);
    let (socket, _request) = begin();
    drop(socket);
    service.records(2);
    // This one leaves during the prefill, before it has seen any event.
    let socket = service.open("a", "/v1/completions", &json!({"prompt": "abc", "prompt_logprobs": 0}));
    let request = submitted.recv_timeout(TIMEOUT).unwrap();
    request.started(0);
    until("the prompt", || service.get("a", "/cluster").json()["in_flight"][0]["prompt_tokens"] == 4);
    drop(socket);
    let ends = service.records(3).into_iter().map(|it| json!([it["status"], it["prompt_tokens"], it["output_tokens"]]));
    assert_eq!(Value::from_iter(ends), json!([[500, 4, 2], [499, 4, 2], [499, 4, 0]]));
}

#[test]
fn a_key_over_its_limit_is_refused_and_others_are_not() {
    let service = Service::new(fixed_model("hello"), "a rpm=2\nb tpm=3\nc");
    let replies = ["a", "a", "a", "b", "b", "c", "root"].map(|key| service.complete(key, &json!({"prompt": "abc"})));
    assert_eq!(replies.each_ref().map(|reply| reply.status), [200, 200, 429, 200, 429, 200, 200]);
    for (refused, kind, limit) in [(&replies[2], "requests", "2"), (&replies[4], "tokens", "3")] {
        let header = |what: &str| refused.header(&format!("x-ratelimit-{what}-{kind}")).unwrap();
        assert_eq!([header("limit"), header("remaining")], [limit, "0"]);
        assert!(header("reset").ends_with('s') && refused.header("retry-after").unwrap().parse::<u32>().unwrap() > 1);
        assert_eq!(refused.json()["error"]["code"], "rate_limit_exceeded");
    }
    assert_eq!(replies[5].header("x-ratelimit-limit-requests"), None);
    // The client sends all of its body before it reads.
    assert_eq!(service.complete("a", &json!({"prompt": "a".repeat(8 << 20)})).status, 429);
    let metrics = service.get("", "/metrics").body;
    assert!(metrics.contains("http_responses_total{route=\"/v1/completions\",status=\"429\"} 3\n"), "{metrics}");
}

#[test]
fn a_request_holds_its_place_until_it_ends_or_its_key_is_revoked() {
    let (service, submitted) = Service::scripted("a concurrent=1\nb\nc");
    let begin = |key, stream: bool| {
        let socket = service.open(key, "/v1/completions", &json!({"prompt": "abc", "stream": stream}));
        (socket, submitted.recv_timeout(TIMEOUT).unwrap())
    };
    let finish = |(socket, request): (_, Submitted)| {
        request.started(0);
        request.finish(FinishReason::Stop);
        assert!(!HttpResponse::read(socket).body.contains("error"));
    };
    for stream in [true, false] {
        let running = begin("a", stream);
        assert_eq!(service.complete("a", &json!({"prompt": "abc"})).status, 429);
        finish(running);
    }
    let (revoked, kept) = ([begin("b", false), begin("b", true)], begin("c", true));
    let visible = |key| service.get(key, "/cluster").json()["in_flight"].as_array().unwrap().len();
    assert_eq!(["a", "b", "c", "root"].map(visible), [0, 2, 1, 3]);
    fs::write(service.dir.path().join("keys"), "c").unwrap();
    for (socket, request) in revoked {
        assert!(HttpResponse::read(socket).body.contains("the API key has been revoked"));
        until("the engine's request to be canceled", || request.is_cancelled());
    }
    finish(kept);
}

#[test]
fn a_key_has_only_its_models_until_it_expires() {
    let service = Service::new(fixed_model("x"), "a models=toy,x expires=2999-01-01\nb models=x\nc expires=2020-01-01");
    for (key, status, listed) in [("a", 200, Some(2)), ("b", 403, Some(0)), ("c", 401, None)] {
        for body in [json!({"prompt": "a"}), json!({"prompt": "a", "model": "toy"})] {
            let statuses =
                ["/v1/completions", "/tokenize"].map(|it| HttpResponse::read(service.open(key, it, &body)).status);
            assert_eq!(statuses, [status; 2], "{key}");
        }
        assert_eq!(service.get(key, "/tokenizer_info").status, status);
        assert_eq!(service.get(key, "/v1/models").json()["data"].as_array().map(Vec::len), listed);
    }
}

#[test]
fn names_stay_text_and_only_the_operator_sees_them() {
    let service = Service::new(fixed_model("x"), r#"a name='=SUM("a\b")'"#);
    let (user, id) = ("@x\n\u{1b}[2J;=1 é\u{1f600}", r#"=ä "b""#);
    let body = json!({"prompt": "a", "user": user}).to_string();
    let reply =
        service.server.send("POST", "/v1/completions", &[("x-api-key", "a"), ("x-request-id", id)], body.as_bytes());
    assert_eq!(reply.header("x-request-id"), Some(id));
    let record = &service.records(1)[0];
    assert_eq!(json!([record["key"], record["user"], record["request_id"]]), json!([r#"=SUM("a\b")"#, user, id]));
    assert!(fs::read(service.log()).unwrap().is_ascii());
    let csv = service.usage(&["--by", "key,user", "--csv"]);
    assert!(csv.lines().nth(1).unwrap().starts_with(r#""'=SUM(""a\b"")","'@x"#), "{csv}");
    let table = service.usage(&["--by", "user"]);
    assert!(table.lines().count() == 2 && !table.contains('\u{1b}'), "{table}");
    let series = r#"key_tokens_total{key="=SUM(\"a\\b\")",kind="output"} 1"#;
    assert_eq!(["root", "a", ""].map(|key| service.get(key, "/metrics").body.contains(series)), [true, false, false]);
}
