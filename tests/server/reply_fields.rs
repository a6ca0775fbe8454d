//! The fields that clients of OpenAI, vLLM and Open Responses read, and the errors of routes that are absent.

use distkv_node::RequestPolicy;
use distkv_server::ABSENT_ROUTES;
use serde_json::{Value, json};

use super::agents::{RESPONSES, Scripted, user};
use super::http::Server;
use super::toy::{self, Model};

const CHAT: &str = "/v1/chat/completions";

fn assert_has(object: &Value, names: &str) {
    let missing = Vec::from_iter(names.split(' ').filter(|name| object.get(name).is_none()));
    assert!(missing.is_empty(), "{object} lacks {missing:?}");
}

#[test]
fn every_response_has_what_open_responses_requires() {
    const REQUIRED: &str = "id object created_at completed_at status incomplete_details model previous_response_id \
        instructions output error tools tool_choice truncation parallel_tool_calls text top_p presence_penalty \
        frequency_penalty top_logprobs temperature reasoning usage max_output_tokens max_tool_calls store background \
        service_tier metadata safety_identifier prompt_cache_key";
    let model = Scripted::new("b");
    let tools = json!([{"type": "function", "name": "f"}]);
    let body = json!({
        "input": "a", "stream": true, "temperature": 0.7, "tools": tools, "reasoning": {"effort": "low"},
        "tool_choice": {"type": "allowed_tools", "tools": tools}, "text": {"verbosity": "low"},
    });
    let events = model.server.post(RESPONSES, &body).named_events();
    let responses = Vec::from_iter(events.iter().filter_map(|event| event.get("response")));
    assert_eq!(Vec::from_iter(responses.iter().map(|it| it["completed_at"].is_u64())), [false, false, true]);
    for response in responses {
        assert_has(response, REQUIRED);
        assert_has(&response["tools"][0], "description parameters strict");
        assert_has(&response["reasoning"], "effort summary");
        assert_has(&response["text"], "format verbosity");
        assert_eq!(response["tool_choice"]["mode"], "auto");
        assert_eq!(response["temperature"], 0.7);
    }
}

#[test]
fn a_response_has_the_logprobs_of_its_text_alone() {
    let model = Scripted::new("<think>no</think>\n\nó <b<tool_call>{\"name\": \"f\", \"arguments\": {}}</tool_call>");
    let tools = json!([{"type": "function", "name": "f"}]);
    let mut body =
        json!({"input": "a", "tools": tools, "include": ["message.output_text.logprobs"], "top_logprobs": 2});
    let bytes = |logprobs: &Value| {
        let all = logprobs.as_array().unwrap().iter().map(|token| token["bytes"][0].as_u64().unwrap() as u8);
        String::from_utf8(all.collect()).unwrap()
    };
    let response = model.post(RESPONSES, body.clone());
    let part = &response["output"][1]["content"][0];
    assert_eq!(part["text"], "ó <b");
    assert_eq!(part["text"], bytes(&part["logprobs"]));
    assert_eq!(part["logprobs"][0]["top_logprobs"].as_array().unwrap().len(), 2);

    body["stream"] = true.into();
    let events = model.server.post(RESPONSES, &body).named_events();
    let deltas = events.iter().filter(|event| event["type"] == "response.output_text.delta");
    let streamed = deltas.flat_map(|delta| delta["logprobs"].as_array().unwrap().clone());
    assert_eq!(Value::from_iter(streamed), part["logprobs"]);
}

#[test]
fn replies_name_the_tier_that_has_served_them() {
    let model = Scripted::new("b");
    for (asked, served) in [("auto", "default"), ("priority", "default"), ("flex", "flex")] {
        for (path, mut body) in [
            (CHAT, json!({"messages": [user("a")]})),
            ("/v1/completions", json!({"prompt": "a"})),
            (RESPONSES, json!({"input": "a"})),
        ] {
            body["service_tier"] = asked.into();
            assert_eq!(model.post(path, body)["service_tier"], served, "{path}");
        }
    }
}

#[test]
fn the_chunk_of_the_last_allowed_token_has_the_finish_reason() {
    let model = Scripted::new("abcd");
    let (chunks, _) =
        model.server.post(CHAT, &json!({"messages": [user("a")], "max_tokens": 2, "stream": true})).events();
    let last = &chunks.last().unwrap()["choices"][0];
    assert_eq!([&last["delta"]["content"], &last["finish_reason"]], ["b", "length"]);
}

#[test]
fn the_operator_can_change_the_defaults_for_token_names_and_usage() {
    let policy = RequestPolicy { names_tokens_by_id: true, forces_usage: true, ..RequestPolicy::default() };
    let server = Server::start(Model { policy, ..toy::fixed_model("ab") });
    let first_token = |as_ids: Value| {
        let body = json!({"prompt": "a", "logprobs": 0, "return_tokens_as_token_ids": as_ids});
        server.post("/v1/completions", &body).json()["choices"][0]["logprobs"]["tokens"][0].take()
    };
    assert_eq!([Value::Null, false.into()].map(first_token), ["token_id:97", "a"]);
    let (chunks, _) = server.post(CHAT, &json!({"messages": [user("a")], "stream": true})).events();
    let counts = chunks.iter().map(|chunk| chunk["usage"]["completion_tokens"].as_u64().unwrap());
    assert_eq!(Vec::from_iter(counts), [0, 1, 2, 2, 2]);
}

#[test]
fn an_absent_route_names_what_to_use_and_the_manual_lists_it() {
    let server = Scripted::new("b").server;
    let manual = include_str!("../../docs/api.md");
    for (routes, advice) in ABSENT_ROUTES {
        let listed = Vec::from_iter(routes.iter().map(|route| format!("`{route}`"))).join(", ");
        assert!(manual.contains(&format!("| {listed} | {advice} |")), "{listed}");
        for route in routes {
            let reply = server.post(&route.replace("{id}", "resp_1"), &json!({}));
            let message = reply.json()["error"]["message"].as_str().unwrap().to_owned();
            assert!(reply.status == 404 && message.ends_with(advice), "{route}: {message}");
        }
    }
    assert_eq!(server.get("/v1/batches/batch_1").json()["error"]["code"], "unsupported");
    assert_eq!(server.get("/v1/batchesx").json()["error"]["code"], "not_found");
    assert_eq!(server.send("GET", RESPONSES, &[("upgrade", "websocket")], b"").status, 426);
}
