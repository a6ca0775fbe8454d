//! Tool calls and reasoning in the chat, Messages and Responses APIs, with and without streaming.

use distkv_engine::engine::FinishReason;
use distkv_node::TextModel;
use serde_json::{Value, json};

use super::http::Server;
use super::toy::{self, Model, ToyText};

/// A server that always generates `output`, parsed in the format detected from `template`.
fn server_with_template(template: &'static str, output: &'static str) -> Server {
    let model = toy::model(move |submitted| {
        submitted.started(0);
        submitted.emit(output);
        submitted.finish(FinishReason::Stop);
        Ok(())
    });
    let text: std::sync::Arc<dyn TextModel> = std::sync::Arc::new(ToyText { template: Some(template) });
    Server::start(Model { text, max_len: 4096, ..model })
}

const HERMES: &str = "<think></think><tool_call>";
const OUTPUT: &str = "<think>\nWhich city?\n</think>\n\nI look.\n<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"city\": \"Łódź\"}}\n</tool_call>\n<tool_call>{\"name\": \"now\", \"arguments\": {}}</tool_call>";

fn body() -> Value {
    let tool = |name: &str| json!({"type": "function", "function": {"name": name, "parameters": {"type": "object"}}});
    json!({"messages": [{"role": "user", "content": "Hi"}], "tools": [tool("weather"), tool("now")]})
}

#[test]
fn tool_calls_and_reasoning_are_returned_as_fields() {
    let server = server_with_template(HERMES, OUTPUT);
    let choice = server.post("/v1/chat/completions", &body()).json()["choices"][0].take();
    assert_eq!(choice["finish_reason"], "tool_calls");
    let message = &choice["message"];
    assert_eq!((&message["content"], &message["reasoning_content"]), (&json!("I look."), &json!("Which city?")));
    let calls = message["tool_calls"].as_array().unwrap();
    let functions: Vec<&Value> = calls.iter().map(|call| &call["function"]).collect();
    assert_eq!(
        functions,
        [&json!({"name": "weather", "arguments": "{\"city\": \"Łódź\"}"}), &json!({"name": "now", "arguments": "{}"})]
    );
    assert!(calls[0]["id"] != calls[1]["id"] && calls[0]["type"] == "function");

    let plain = json!({"messages": [{"role": "user", "content": "Hi"}], "include_reasoning": false});
    let message = server.post("/v1/chat/completions", &plain).json()["choices"][0]["message"].take();
    assert!(message.get("reasoning_content").is_none() && message.get("tool_calls").is_none());
    assert!(message["content"].as_str().unwrap().contains("<tool_call>"), "no tools, so no call is parsed");
}

#[test]
fn raw_output_is_not_parsed() {
    let server = server_with_template(HERMES, OUTPUT);
    let mut body = body();
    body["raw_output"] = true.into();
    let message = server.post("/v1/chat/completions", &body).json()["choices"][0]["message"].take();
    assert_eq!(message["content"], OUTPUT);
    assert!(message["reasoning"].is_null() && message["tool_calls"].is_null());
    body["tool_choice"] = "required".into();
    assert_eq!(server.post("/v1/chat/completions", &body).json()["error"]["param"], "raw_output");
}

#[test]
fn streamed_tool_calls_concatenate_to_the_full_calls() {
    let server = server_with_template(HERMES, OUTPUT);
    let mut body = body();
    body["stream"] = json!(true);
    let (events, done) = server.post("/v1/chat/completions", &body).events();
    assert!(done);
    let mut text = String::new();
    let mut reasoning = String::new();
    let mut calls = Vec::<(String, String)>::new();
    for delta in events.iter().map(|event| &event["choices"][0]["delta"]) {
        text += delta["content"].as_str().unwrap_or_default();
        reasoning += delta["reasoning_content"].as_str().unwrap_or_default();
        for call in delta["tool_calls"].as_array().into_iter().flatten() {
            let index = call["index"].as_u64().unwrap() as usize;
            if let Some(name) = call["function"]["name"].as_str() {
                assert_eq!(index, calls.len());
                assert!(call["id"].is_string() && call["type"] == "function");
                calls.push((name.to_owned(), String::new()));
            }
            calls[index].1 += call["function"]["arguments"].as_str().unwrap();
        }
    }
    assert_eq!((text.as_str(), reasoning.as_str()), ("I look.", "Which city?"));
    assert_eq!(calls, [("weather".into(), "{\"city\": \"Łódź\"}".into()), ("now".into(), "{}".to_owned())]);
    assert_eq!(events.last().unwrap()["choices"][0]["finish_reason"], "tool_calls");
}

#[test]
fn invalid_tools_name_their_field() {
    let server = server_with_template(HERMES, "x");
    let with = |field: &str, value: Value| {
        let mut body = body();
        body[field] = value;
        body
    };
    for (body, param) in [
        (with("tool_choice", json!({"type": "function", "function": {"name": "missing"}})), "tool_choice"),
        (with("tool_choice", json!("sometimes")), "tool_choice"),
        (with("tool_choice", json!({"type": "allowed_tools"})), "tool_choice.tools"),
        (with("tools", json!([{"type": "web_search"}])), "tools[0]"),
        (with("tools", json!([{"type": "function", "function": {}}])), "tools[0].function.name"),
        (json!({"messages": [{"role": "user", "content": "a"}], "tool_choice": "required"}), "tool_choice"),
    ] {
        let reply = server.post("/v1/chat/completions", &body);
        assert_eq!((reply.status, reply.json()["error"]["param"].as_str()), (400, Some(param)), "{body}");
    }
}

#[test]
fn messages_api_follows_anthropics_format() {
    let server = server_with_template(HERMES, OUTPUT);
    let tool = json!({"name": "weather", "input_schema": {"type": "object"}});
    let search = json!({"type": "web_search_20250305", "name": "web_search"});
    let mut body = json!({"model": "toy", "max_tokens": 500, "system": "Be brief.", "tools": [tool, search],
        "messages": [{"role": "user", "content": [{"type": "text", "text": "Hi"}]},
            {"role": "assistant", "content": [{"type": "tool_use", "id": "t1", "name": "weather", "input": {"city": "x"}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "t1", "content": "grey"}]}]});
    let response = server.post("/v1/messages", &body).json();
    assert_eq!((&response["type"], &response["stop_reason"]), (&json!("message"), &json!("tool_use")));
    let kinds: Vec<&Value> = response["content"].as_array().unwrap().iter().map(|block| &block["type"]).collect();
    assert_eq!(kinds, ["thinking", "text", "tool_use", "tool_use"]);
    assert_eq!(response["content"][2]["input"], json!({"city": "Łódź"}));
    assert!(response["usage"]["output_tokens"].as_u64().unwrap() > 20);

    let counted = server.post("/v1/messages/count_tokens", &body).json();
    assert_eq!(counted["input_tokens"], response["usage"]["input_tokens"]);

    body["stream"] = json!(true);
    let events = server.post("/v1/messages", &body).named_events();
    let kinds: Vec<&str> = events.iter().map(|event| event["type"].as_str().unwrap()).collect();
    assert_eq!((kinds[0], kinds[1]), ("message_start", "content_block_start"));
    assert_eq!(kinds[kinds.len() - 2..], ["message_delta", "message_stop"]);
    let json: String = events
        .iter()
        .filter(|event| event["index"] == 2)
        .filter_map(|event| event["delta"]["partial_json"].as_str())
        .collect();
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), json!({"city": "Łódź"}));

    let stopped = json!({"max_tokens": 50, "stop_sequences": ["look"], "messages": [{"role": "user", "content": "a"}]});
    let response = server.post("/v1/messages", &stopped).json();
    assert_eq!((&response["stop_reason"], &response["stop_sequence"]), (&json!("stop_sequence"), &json!("look")));

    let reply = server.post("/v1/messages", &json!({"messages": []}));
    assert_eq!((reply.status, &reply.json()["error"]["type"]), (400, &json!("invalid_request_error")));
}

#[test]
fn responses_api_follows_openais_format() {
    let server = server_with_template(HERMES, OUTPUT);
    let tool = json!({"type": "function", "name": "weather", "parameters": {"type": "object"}});
    let mut body = json!({"model": "toy", "instructions": "Be brief.", "tools": [tool, {"type": "web_search"}], "input": [
        {"role": "developer", "content": "Be kind."},
        {"role": "user", "content": [{"type": "input_text", "text": "Hi"}]},
        {"type": "function_call", "call_id": "c1", "name": "weather", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "c1", "output": "grey"}]});
    let response = server.post("/v1/responses", &body).json();
    assert_eq!((&response["object"], &response["status"]), (&json!("response"), &json!("completed")));
    let kinds: Vec<&Value> = response["output"].as_array().unwrap().iter().map(|item| &item["type"]).collect();
    assert_eq!(kinds, ["reasoning", "message", "function_call", "function_call"]);
    assert_eq!(response["output"][1]["content"][0]["text"], "I look.");
    assert_eq!(response["output"][2]["arguments"], "{\"city\": \"Łódź\"}");

    body["stream"] = json!(true);
    let events = server.post("/v1/responses", &body).named_events();
    assert!(events.iter().enumerate().all(|(i, event)| event["sequence_number"] == i));
    let text: String = events
        .iter()
        .filter(|event| event["type"] == "response.output_text.delta")
        .map(|event| event["delta"].as_str().unwrap())
        .collect();
    assert_eq!(text, "I look.");
    let last = events.last().unwrap();
    assert_eq!(last["type"], "response.completed");
    assert_eq!(last["response"]["output"].as_array().unwrap().len(), 4);

    // A custom tool receives free-form text.
    let tool = json!({"type": "custom", "name": "weather", "description": "of a city"});
    body["tools"] = json!([tool]);
    body["stream"] = json!(false);
    body["input"] = json!([{"role": "user", "content": "Hi"},
        {"type": "custom_tool_call", "call_id": "c1", "name": "weather", "input": "Paris"},
        {"type": "custom_tool_call_output", "call_id": "c1", "output": "grey"}]);
    let called = server.post("/v1/responses", &body).json()["output"][2].take();
    assert_eq!((&called["type"], &called["name"]), (&json!("custom_tool_call"), &json!("weather")));
    assert_eq!(called["input"], "{\"city\": \"Łódź\"}", "falls back to the raw arguments");
    body["stream"] = json!(true);
    let events = server.post("/v1/responses", &body).named_events();
    let inputs = events.iter().filter(|event| event["type"] == "response.custom_tool_call_input.done");
    assert_eq!(inputs.map(|event| &event["input"]).collect::<Vec<_>>(), [&called["input"]]);
    body["tools"][0]["format"] = json!({"type": "grammar", "syntax": "lark", "definition": "start: \"a"});
    assert_eq!(server.post("/v1/responses", &body).json()["error"]["param"], "tools[0].format");

    for (field, param) in [("previous_response_id", "previous_response_id"), ("max_output_tokens", "max_output_tokens")]
    {
        let reply = server.post("/v1/responses", &json!({"input": "a", field: "x"}));
        assert_eq!((reply.status, reply.json()["error"]["param"].as_str()), (400, Some(param)));
    }
}
