//! What a request may take, and the refusals beyond that.

use distkv_engine::engine::FinishReason;
use serde_json::{Value, json};

use super::http::Server;
use super::toy::{self, Model, fixed_model};

const COMPLETIONS: &str = "/v1/completions";

#[track_caller]
fn assert_refused(server: &Server, route: &str, body: &Value, limit: &str) {
    let reply = server.post(route, body);
    assert!(reply.status == 400 && reply.body.contains(limit) && reply.body.len() < 4096, "{}", reply.body);
}

#[test]
fn a_refusal_names_its_limit_and_quotes_little() {
    let server = Server::start(Model { max_len: 1 << 20, ..fixed_model("x") });
    let with = |field: &str, value: Value| json!({"prompt": "a", field: value});
    assert_eq!(server.post(COMPLETIONS, &with("stop", "y".repeat(4096).into())).status, 200);
    assert_refused(&server, COMPLETIONS, &with("stop", "y".repeat(4097).into()), "at most 4096 bytes");
    assert_refused(&server, COMPLETIONS, &with("stop_token_ids", vec![1; 4097].into()), "at most 4096 ids");
    assert_refused(&server, COMPLETIONS, &with("logit_bias", json!({"é".repeat(50_000): 1})), "vocabulary size 258");
    let scored = json!({"prompt": "a".repeat(8000), "n": 256, "prompt_logprobs": 20});
    assert_refused(&server, COMPLETIONS, &scored, "limit is 256 MiB");
}

#[test]
fn json_values_are_limited_also_within_arguments_but_token_ids_are_not() {
    let server = Server::start(Model { max_len: 1 << 20, ..fixed_model("x") });
    let many = format!("[{}1]", "1,".repeat(500_000));
    let send = |body: String| server.send("POST", COMPLETIONS, &[], body.as_bytes());
    assert_eq!(send(format!(r#"{{"prompt": {many}}}"#)).json()["usage"]["prompt_tokens"], 500_001);
    let refused = send(format!(r#"{{"prompt": "a", "ignored": {many}}}"#));
    assert!(refused.status == 400 && refused.body.contains("the limit is 500000"), "{}", refused.body);
    let call = json!({"role": "assistant", "tool_calls": [{"function": {"name": "f", "arguments": many}}]});
    assert_refused(&server, "/v1/chat/completions", &json!({"messages": [call]}), "the limit is 500000");
}

#[test]
fn a_large_reply_is_sent_in_chunks_and_has_what_a_stream_has() {
    let model = toy::model(|submitted| {
        submitted.started(0);
        submitted.emit(&"ab".repeat(100));
        submitted.finish(FinishReason::Stop);
        Ok(())
    });
    let server = Server::start(Model { max_len: 1024, ..model });
    let mut body = json!({"messages": [{"role": "user", "content": "a"}], "logprobs": true, "top_logprobs": 20});
    let whole = server.post("/v1/chat/completions", &body);
    assert_eq!(whole.header("transfer-encoding"), Some("chunked"));
    body["stream"] = true.into();
    let (events, _) = server.post("/v1/chat/completions", &body).events();
    let streamed = events.iter().filter_map(|event| event["choices"][0]["logprobs"]["content"].as_array()).flatten();
    let streamed = Vec::from_iter(streamed.cloned());
    assert_eq!(streamed.len(), 200);
    assert!(whole.json()["choices"][0]["logprobs"]["content"] == Value::from(streamed));
}
