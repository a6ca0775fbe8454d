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
use crate::ingress::cluster::{until, write_private};

struct Service {
    server: Server,
    dir: tempfile::TempDir,
}

/// The key that a test calls `name`. The operator's is `root`.
fn key_of(name: &str) -> String {
    format!("{name}-0123456789abcdef")
}

/// Each of the `lines` begins with the name of a key.
fn write_keys(dir: &tempfile::TempDir, lines: &str) {
    let line = |line: &str| {
        let (name, fields) = line.split_once(' ').unwrap_or((line, ""));
        format!("{} {fields}\n", key_of(name))
    };
    write_private(dir.path().join("keys"), String::from_iter(lines.lines().map(line)));
}

impl Service {
    fn new(model: Model, keys: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_keys(&dir, keys);
        let node = toy::state(Some(model))
            .with_api_key(Some(&key_of("root")))
            .with_api_key_file(dir.path().join("keys"))
            .unwrap();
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
        self.server.open("POST", route, &[("x-api-key", &key_of(key))], body.to_string().as_bytes())
    }

    fn complete(&self, key: &str, body: &Value) -> HttpResponse {
        HttpResponse::read(self.open(key, "/v1/completions", body))
    }

    fn get(&self, key: &str, path: &str) -> HttpResponse {
        self.server.send("GET", path, &[("x-api-key", &key_of(key))], b"")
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
    let revoked = [begin("b", false), begin("b", true)];
    let kept = begin("c", true);
    let visible = |key| service.get(key, "/cluster").json()["in_flight"].as_array().unwrap().len();
    assert_eq!(["a", "b", "c", "root"].map(visible), [0, 2, 1, 3]);
    write_keys(&service.dir, "c");
    for (socket, request) in revoked {
        assert!(HttpResponse::read(socket).body.contains("the API key has been revoked"));
        until("the engine's request to be canceled", || request.is_cancelled());
    }
    finish(kept);
}

#[test]
fn a_key_has_only_its_models_until_it_expires() {
    let service = Service::new(fixed_model("x"), "a models=x,toy expires=2999-01-01\nb models=x\nc expires=2020-01-01");
    // Without a name, a request is for the key's first model that exists.
    for (key, [unnamed, named], listed) in
        [("a", [200, 200], Some(2)), ("b", [404, 403], Some(0)), ("c", [401; 2], None)]
    {
        for (body, status) in [(json!({"prompt": "a"}), unnamed), (json!({"prompt": "a", "model": "toy"}), named)] {
            let statuses =
                ["/v1/completions", "/tokenize"].map(|it| HttpResponse::read(service.open(key, it, &body)).status);
            assert_eq!(statuses, [status; 2], "{key}");
        }
        assert_eq!(service.get(key, "/tokenizer_info").status, unnamed);
        assert_eq!(service.get(key, "/v1/models").json()["data"].as_array().map(Vec::len), listed);
    }
    assert!(service.get("root", "/metrics").body.contains("model_name=\"toy\""));
    let guess = service.complete("b", &json!({"prompt": "a", "model": "guess"}));
    assert_eq!(guess.status, 403);
    let others = ["/v1/models/x", "/v1/models/guess", "/cluster", "/tokenizer_info", "/metrics"]
        .map(|path| service.get("b", path));
    others.iter().chain([&guess]).for_each(|reply| assert!(!reply.body.contains("toy"), "{}", reply.body));
}

#[test]
fn a_valid_key_counts_beside_a_placeholder() {
    let service = Service::new(fixed_model("x"), "a");
    let key = key_of("a");
    for (bearer, header, status) in [("EMPTY", &*key, 200), (&key, "EMPTY", 200), ("EMPTY", "EMPTY", 401)] {
        let headers = [("authorization", &*format!("Bearer {bearer}")), ("x-api-key", header)];
        assert_eq!(service.server.send("GET", "/v1/models", &headers, b"").status, status);
    }
}

#[test]
fn output_counts_while_it_is_generated_and_counting_has_its_own_allowance() {
    let (service, submitted) = Service::scripted("a tpm=10 rpm=2");
    let _stream = service.open("a", "/v1/completions", &json!({"prompt": "abc", "stream": true, "max_tokens": 100}));
    let request = submitted.recv_timeout(TIMEOUT).unwrap();
    request.started(0);
    request.emit(&"x".repeat(50));
    until("the tokens", || service.get("a", "/cluster").json()["in_flight"][0]["output_tokens"] == 50);
    assert!(service.complete("a", &json!({"prompt": "abc"})).body.contains("tokens per minute"));
    let count = |()| HttpResponse::read(service.open("a", "/tokenize", &json!({"prompt": "abc"}))).status;
    assert_eq!([(); 3].map(count), [200, 200, 429]);
}

#[test]
fn an_unreadable_key_file_and_an_unwritable_log_show_where_the_operator_looks() {
    let service = Service::new(fixed_model("x"), "a");
    fs::remove_file(service.log()).unwrap();
    fs::create_dir(service.log()).unwrap();
    assert_eq!(service.complete("a", &json!({"prompt": "a"})).status, 200);
    fs::remove_file(service.dir.path().join("keys")).unwrap();
    until("a failing probe", || service.get("", "/health").status == 503);
    assert_eq!([service.get("a", "/v1/models").status, service.get("", "/ready").status], [401, 503]);
    let metrics = service.get("", "/metrics").body;
    assert!(metrics.contains("\nusage_records_unwritten 1\n") && metrics.contains("\napi_key_file_problems 1\n"));
    assert_eq!(service.get("root", "/cluster").json()["problems"].as_array().unwrap().len(), 2);

    fs::remove_dir(service.log()).unwrap();
    write_keys(&service.dir, "a");
    service.records(1);
    until("the repair to show", || service.get("a", "/cluster").json()["problems"] == json!([]));
    assert_eq!(service.get("", "/health").status, 200);
}

#[test]
fn the_sums_include_subdirectories_and_skip_damaged_lines() {
    let service = Service::new(fixed_model("x"), "a");
    let record = |time: &str, background: bool| {
        json!({
            "time": time, "request_id": "r", "key": "a", "route": "/", "status": 200, "background": background,
            "prompt_tokens": 7, "cached_tokens": 0, "output_tokens": 1, "total_ms": 1
        })
    };
    let late = record("2027-01-31T23:30:00Z", false);
    let early = record("2027-02-01T05:00:00+05:30", true);
    let old = service.dir.path().join("log/old/node2");
    fs::create_dir_all(&old).unwrap();
    let records = format!("\n\0\0{late}\n{early}\r\n");
    let damaged = [b"{\"time\": \"\xff\n[]\n".to_vec(), vec![b'x'; 1 << 20], records.into()];
    fs::write(old.join("n.jsonl.1"), damaged.concat()).unwrap();
    for (zone, month) in [("UTC", "2027-01"), ("+01:00", "2027-02"), ("-05:00", "2027-01")] {
        let sums: Value =
            serde_json::from_str(&service.usage(&["--by", "month", "--time-zone", zone, "--json"])).unwrap();
        let row = ["month", "requests", "prompt_tokens", "flex_prompt_tokens"].map(|name| &sums[0][name]);
        assert_eq!(json!(row), json!([month, 2, 14, 7]));
    }
}

#[test]
fn names_stay_text_and_only_the_operator_sees_them() {
    let service = Service::new(fixed_model("x"), r#"a name='=SUM("a\b")'"#);
    let user = "@x\n\u{1b}[2J;=1 é\u{1f600}";
    let id = r#"=ä "b""#;
    let body = json!({"prompt": "a", "user": user}).to_string();
    let reply = service.server.send(
        "POST",
        "/v1/completions",
        &[("x-api-key", &key_of("a")), ("x-request-id", id)],
        body.as_bytes(),
    );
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
