//! What coding agents rely on in the Messages and Responses APIs.

use std::io::BufReader;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distkv_engine::engine::{EngineOutput, EngineRequest, FinishReason, Rejected};
use distkv_server::ServerState;
use serde_json::{Value, json};

use super::http::{Server, read_chunk, read_head};
use super::toy::{self, Model, ToyText};

pub const MESSAGES: &str = "/v1/messages";
pub const RESPONSES: &str = "/v1/responses";
const CONTEXT: usize = 4096;
const CACHED: usize = 3;

/// A server whose model always writes the same output, as far as `max_tokens` allows, and remembers its last request.
pub struct Scripted {
    pub server: Server,
    last: Arc<Mutex<Option<EngineRequest>>>,
}

impl Scripted {
    pub fn new(output: &'static str) -> Self {
        Self::with(output, |state| state)
    }

    fn with<S: Into<ServerState>>(output: &'static str, configure: impl FnOnce(distkv_node::Node) -> S) -> Self {
        let last = Arc::new(Mutex::new(None));
        let seen = last.clone();
        let model = toy::model(move |submitted| {
            *seen.lock().unwrap() = Some(submitted.request.clone());
            let length = output.len().min(submitted.request.max_tokens);
            submitted.started(CACHED);
            submitted.emit(&output[..length]);
            submitted.finish(if length < output.len() { FinishReason::Length } else { FinishReason::Stop });
            Ok(())
        });
        let text = Arc::new(ToyText { template: Some("<think></think><tool_call>") });
        Self { server: Server::with(configure(toy::state(Some(Model { text, max_len: CONTEXT, ..model })))), last }
    }

    pub fn post(&self, path: &str, body: Value) -> Value {
        let reply = self.server.post(path, &body);
        assert_eq!(reply.status, 200, "{}", reply.body);
        reply.json()
    }

    pub fn prompt(&self) -> String {
        let bytes = self.last.lock().unwrap().as_ref().unwrap().prompt.iter().map(|id| *id as u8).collect();
        String::from_utf8(bytes).unwrap()
    }

    pub fn grammar(&self) -> Option<String> {
        Some(self.last.lock().unwrap().as_ref()?.sampling.constraint.as_ref()?.grammar().to_owned())
    }
}

pub fn user(content: impl Into<Value>) -> Value {
    json!({"role": "user", "content": content.into()})
}

#[test]
fn stop_strings_skip_the_reasoning_and_its_tokens_are_counted() {
    let model = Scripted::new("\n<think>one\n\ntwo</think>\n\nthree\n\nfour");
    let chat = |stop: &str| model.post("/v1/chat/completions", json!({"messages": [user("a")], "stop": stop}));
    let response = chat("\n");
    let message = &response["choices"][0]["message"];
    assert_eq!((&message["reasoning_content"], &message["content"]), (&json!("one\n\ntwo"), &json!("three")));
    assert_eq!(response["usage"]["completion_tokens_details"]["reasoning_tokens"], 26);
    assert_eq!(chat("</think>")["choices"][0]["message"]["content"], "");
    assert_eq!(model.post(RESPONSES, json!({"input": "a"}))["usage"]["output_tokens_details"]["reasoning_tokens"], 26);

    let model = Scripted::new("<thin ice");
    let response = model.post("/v1/chat/completions", json!({"messages": [user("a")], "stop": "hi"}));
    assert_eq!(response["choices"][0]["message"]["content"], "<t");
}

#[test]
fn max_tokens_beyond_the_context_is_lowered() {
    let model = Scripted::new("0123456789");
    let ask = |prompt: usize, max_tokens| json!({"max_tokens": max_tokens, "messages": [user("a".repeat(prompt))]});
    assert_eq!(model.post(MESSAGES, ask(1, 32_000))["stop_reason"], "end_turn");
    assert_eq!(model.post(MESSAGES, ask(1, 5))["stop_reason"], "max_tokens");
    assert_eq!(model.post(MESSAGES, ask(CONTEXT - 20, 32_000))["stop_reason"], "model_context_window_exceeded");
    assert_eq!(model.post(RESPONSES, json!({"input": "a", "max_output_tokens": 32_000}))["status"], "completed");
}

#[test]
fn a_prompt_beyond_the_kv_memory_makes_agents_compact() {
    let refusing = toy::model(|_| Err(Rejected::TooLong { tokens: 101, limit: 64 }));
    let failing = toy::model(|submitted| {
        let message = "prompt is too long: it needs 7 rBlocks".into();
        submitted.send(EngineOutput::Failed(distkv_engine::engine::RequestError::TooLong(message)));
        Ok(())
    });
    for (model, start) in [(refusing, "prompt is too long: 100 tokens > 63 maximum"), (failing, "prompt is too long")] {
        let server = Server::start(model);
        let reply = server.post(MESSAGES, &json!({"max_tokens": 1, "messages": [user("a")]}));
        assert!(reply.status == 400 && reply.json()["error"]["message"].as_str().unwrap().starts_with(start));
        let reply = server.post(RESPONSES, &json!({"input": "a", "stream": true}));
        let mut failed =
            if reply.status == 200 { reply.named_events().pop().unwrap()["response"].take() } else { reply.json() };
        assert_eq!(failed["error"]["code"].take(), "context_length_exceeded");
    }
}

#[test]
fn every_error_of_the_messages_api_has_anthropics_format_and_headers() {
    let model = toy::model(|_| Err(Rejected::Overloaded { waiting: 9 }));
    let server =
        Server::with(ServerState::new(toy::state(Some(model)).with_api_key(Some("key"))).with_max_body_bytes(200));
    let body = |prompt: &str| json!({"max_tokens": 1, "messages": [user(prompt)]}).to_string();
    for (path, key, body, status, kind) in [
        (MESSAGES, "wrong", body("a"), 401, "authentication_error"),
        (MESSAGES, "key", body(&"a".repeat(200)), 413, "request_too_large"),
        (MESSAGES, "key", body("a"), 429, "rate_limit_error"),
        ("/v1/messages/batches", "key", body("a"), 404, "not_found_error"),
    ] {
        let reply = server.send("POST", path, &[("x-api-key", key)], body.as_bytes());
        let error = reply.json();
        assert_eq!((reply.status, &error["type"], &error["error"]["type"]), (status, &json!("error"), &json!(kind)));
        assert_eq!(reply.header("request-id"), Some(error["request_id"].as_str().unwrap()));
        assert_eq!(reply.header("retry-after").is_some(), status == 429);
    }
}

#[test]
fn a_message_stream_starts_with_the_usage_of_the_prompt() {
    let model = Scripted::new("b");
    let reply = model.server.post(MESSAGES, &json!({"max_tokens": 9, "stream": true, "messages": [user("a")]}));
    let usage = reply.named_events()[0]["message"]["usage"].take();
    assert_eq!(usage["cache_read_input_tokens"], CACHED);
    assert_eq!(usage["input_tokens"], model.prompt().len() - CACHED);
    assert!(reply.header("request-id").is_some());
}

#[test]
fn a_waiting_stream_has_events_that_agents_notice() {
    let waiting = Mutex::new(Vec::new());
    let model = toy::model(move |submitted| {
        waiting.lock().unwrap().push(submitted);
        Ok(())
    });
    let server = Server::with(ServerState::new(toy::state(Some(model))).with_keep_alive(Duration::from_millis(10)));
    for (path, body, event) in [
        (MESSAGES, json!({"max_tokens": 1, "stream": true, "messages": [user("a")]}), "event: ping"),
        (RESPONSES, json!({"input": "a", "stream": true}), "event: response.in_progress"),
    ] {
        let mut reader = BufReader::new(server.open("POST", path, &[], body.to_string().as_bytes()));
        assert_eq!(read_head(&mut reader).0, 200);
        let mut received = String::new();
        while received.matches("event: ").count() < 4 {
            received += &String::from_utf8(read_chunk(&mut reader).unwrap()).unwrap();
        }
        assert!(received.matches(event).count() >= 3, "{received}");
    }
}

#[test]
fn a_final_assistant_message_is_continued_unless_it_is_empty() {
    let model = Scripted::new("c");
    for (content, expected) in [
        (json!("b"), "<user>a<assistant>b"),
        (json!([{"type": "text", "text": "b"}]), "<user>a<assistant>b"),
        (json!(""), "<user>a<assistant>"),
    ] {
        model.post(
            MESSAGES,
            json!({"max_tokens": 9, "messages": [user("a"), {"role": "assistant", "content": content}]}),
        );
        assert_eq!(model.prompt(), expected);
    }
}

#[test]
fn only_a_strict_tool_of_the_messages_api_needs_a_grammar() {
    let model = Scripted::new("b");
    for strict in [false, true] {
        let tool = json!({"name": "f", "strict": strict, "input_schema": {"type": "object", "required": ["city"]}});
        model.post(MESSAGES, json!({"max_tokens": 9, "tools": [tool], "messages": [user("a")]}));
        assert_eq!(model.grammar().is_some_and(|grammar| grammar.contains("city")), strict);
    }
}

const CALL: &str = r#"<tool_call>{"name": "mcp__tides__height", "arguments": {"input": "Dover"}}</tool_call>"#;

#[test]
fn a_deferred_tool_is_defined_where_the_search_finds_it() {
    let model = Scripted::new(CALL);
    let deferred = json!({"name": "mcp__tides__height", "defer_loading": true, "input_schema": {"type": "object"}});
    let reference = json!({"type": "tool_reference", "tool_name": "mcp__tides__height"});
    let found = json!([reference, reference, {"type": "image"}]);
    let result = json!({"type": "tool_result", "tool_use_id": "1", "content": found});
    let tools = json!([{"name": "search", "input_schema": {}}, deferred]);
    model.post(
        MESSAGES,
        json!({"max_tokens": 200, "tools": tools, "messages": [user(json!([result, {"type": "image"}]))]}),
    );
    let prompt = model.prompt();
    assert!(prompt.starts_with(r#"[1 tools]<tool><function>{"name":"mcp__tides__height""#), "{prompt}");
    assert_eq!(["<function>", "[image omitted"].map(|text| prompt.matches(text).count()), [1, 2]);

    let height = json!({"type": "function", "name": "height", "defer_loading": true});
    let input = json!([
        user("a"),
        {"type": "tool_search_call", "call_id": "1", "execution": "client", "arguments": {"query": "tide"}},
        {"type": "tool_search_output", "call_id": "1", "tools": [{"type": "namespace", "name": "mcp__tides", "tools": [height]}]},
    ]);
    let request = json!({"tools": [{"type": "tool_search", "execution": "client"}], "input": input});
    assert_eq!(model.post(RESPONSES, request.clone())["output"][0]["namespace"], "mcp__tides");
    let prompt = model.prompt();
    assert!(prompt.starts_with("[1 tools]") && prompt.contains(r#"<tool><function>{"name":"mcp__tides__height"}"#));
    let searching = Scripted::new(r#"<tool_call>{"name": "tool_search", "arguments": {"query": "q"}}</tool_call>"#);
    let call = searching.post(RESPONSES, request)["output"][0].take();
    assert_eq!((&call["type"], &call["arguments"]), (&json!("tool_search_call"), &json!({"query": "q"})));
}

#[test]
fn a_tool_in_a_namespace_is_called_and_shown_again_under_one_name() {
    let model = Scripted::new(CALL);
    let format = json!({"type": "grammar", "syntax": "regex", "definition": "[A-Z][a-z]+"});
    let space = |tool| json!({"type": "namespace", "name": "mcp__tides__", "description": "Tides", "tools": [tool]});
    for (tool, kind) in [
        (json!({"type": "function", "name": "height"}), "function_call"),
        (json!({"type": "custom", "name": "height", "format": format}), "custom_tool_call"),
    ] {
        let tools = json!([{"type": "function", "name": "height"}, space(tool)]);
        let call = model.post(RESPONSES, json!({"tools": tools, "input": "a"}))["output"][0].take();
        assert_eq!([&call["type"], &call["name"], &call["namespace"]], [kind, "height", "mcp__tides__"]);
        assert_eq!(model.grammar().is_some_and(|grammar| grammar.contains("[A-Z]")), kind == "custom_tool_call");
        model.post(RESPONSES, json!({"tools": tools, "input": [user("a"), call]}));
        assert!(model.prompt().contains(r#"{"name":"mcp__tides__height","arguments":{"input":"Dover"}}"#));
    }
    let clash = json!([{"type": "function", "name": "mcp__tides__f"}, space(json!({"type": "function", "name": "f"}))]);
    let reply = model.server.post(RESPONSES, &json!({"tools": clash, "input": "a"}));
    assert_eq!(reply.json()["error"]["param"], "tools[1].tools[0]");
}

#[test]
fn items_of_other_providers_do_not_end_a_conversation() {
    let model = Scripted::new("b");
    let search = json!({"type": "web_search_call", "action": {"query": "tides"}});
    let input = json!([
        search,
        {"type": "local_shell_call", "call_id": "1", "action": {"command": ["ls"]}},
        {"type": "local_shell_call_output", "id": "1", "output": "README"},
    ]);
    model.post(RESPONSES, json!({"input": input}));
    assert!(["tides", "\"ls\"", "<tool>README"].iter().all(|text| model.prompt().contains(text)), "{}", model.prompt());
    assert_eq!(model.server.post(RESPONSES, &json!({"input": [search]})).json()["error"]["code"], "unsupported");
}

#[test]
fn a_previous_response_stands_for_its_conversation() {
    let model = Scripted::new("<think>hm</think>b");
    let first = model.post(RESPONSES, json!({"instructions": "old", "input": "a"}));
    let request = json!({"previous_response_id": first["id"], "input": "c", "stream": true});
    let second = model.server.post(RESPONSES, &request).named_events().pop().unwrap()["response"].take();
    assert_eq!((&second["previous_response_id"], &second["store"]), (&first["id"], &json!(true)));
    model.post(RESPONSES, json!({"instructions": "new", "previous_response_id": second["id"], "input": "d"}));
    assert_eq!(model.prompt(), "<system>new<user>a<assistant>b<user>c<assistant>b<user>d<assistant>");
    let reference = json!({"type": "item_reference", "id": first["output"][1]["id"]});
    model.post(RESPONSES, json!({"input": [user("a"), reference, user("e")]}));
    assert_eq!(model.prompt(), "<user>a<assistant>b<user>e<assistant>");

    let path = format!("{RESPONSES}/{}", first["id"].as_str().unwrap());
    assert_eq!(model.server.get(&path).json(), first);
    assert_eq!(model.server.send("DELETE", &path, &[], b"").json()["deleted"], true);
    assert_eq!(model.server.get(&path).status, 404);
    let unstored = model.post(RESPONSES, json!({"input": "a", "store": false}));
    for gone in [second, unstored] {
        let reply = model.server.post(RESPONSES, &json!({"previous_response_id": gone["id"], "input": "a"}));
        assert_eq!((reply.status, &reply.json()["error"]["code"]), (400, &json!("previous_response_not_found")));
    }
}

#[test]
fn the_response_store_evicts_the_conversations_that_are_not_in_use() {
    let model = Scripted::with("b", |state| ServerState::new(state).with_response_store(32 << 10));
    let start = || model.post(RESPONSES, json!({"input": "a".repeat(2000)}))["id"].take();
    let next = |id: &Value| model.server.post(RESPONSES, &json!({"previous_response_id": id, "input": "a"}));
    let idle = start();
    let mut active = start();
    for _ in 0..8 {
        start();
        active = next(&active).json()["id"].take();
    }
    assert_eq!((next(&active).status, next(&idle).status), (200, 400));
    let off = Scripted::with("b", |state| ServerState::new(state).with_response_store(0));
    assert_eq!(off.post(RESPONSES, json!({"input": "a"}))["store"], false);
}

#[test]
fn stored_responses_belong_to_their_api_key() {
    const FIRST: &str = "first-0123456789abcdef";
    const SECOND: &str = "second-0123456789abcdef";
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, [FIRST, SECOND].join("\n")).unwrap();
    let model = Scripted::with("b", |state| state.with_api_key_file(keys.path().into()).unwrap());
    let post =
        |key, body: Value| model.server.send("POST", RESPONSES, &[("x-api-key", key)], body.to_string().as_bytes());
    let response = post(FIRST, json!({"input": "a"})).json();
    let reference = json!({"input": [{"id": response["output"][0]["id"]}, user("a")]});
    for body in [json!({"previous_response_id": response["id"], "input": "a"}), reference] {
        assert_eq!((post(FIRST, body.clone()).status, post(SECOND, body).status), (200, 400));
    }
}
