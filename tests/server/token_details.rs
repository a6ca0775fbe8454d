//! vLLM's `prompt_logprobs` and `return_token_ids`.

use distkv_engine::engine::{EngineOutput, FinishReason};
use serde_json::{Value, json};

use super::http::Server;
use super::toy::{self, BOS};

fn server() -> Server {
    Server::start(toy::model(|submitted| {
        let request = &submitted.request;
        submitted.started(0);
        if request.prompt_logprobs {
            let scored = request.prompt[1..].iter().map(|id| toy::logprobs(*id, request.sampling.logprobs.unwrap()));
            submitted.send(EngineOutput::PromptLogprobs(scored.collect()));
        }
        submitted.emit("xy.z");
        submitted.finish(FinishReason::Length);
        Ok(())
    }))
}

fn streamed_ids(events: &[Value]) -> Value {
    events.iter().flat_map(|event| event["choices"][0]["token_ids"].as_array().unwrap().clone()).collect()
}

#[test]
fn token_ids_include_those_of_a_stop_string() {
    let server = server();
    let generated = json!(b"xy.");
    let body = json!({"prompt": ["a", "b"], "n": 2, "stop": ".", "return_token_ids": true});
    let choice = server.post("/v1/completions", &body).json()["choices"][2].take();
    assert_eq!((&choice["prompt_token_ids"], &choice["token_ids"]), (&json!([BOS, 98]), &generated));
    let body = json!({"prompt": "a", "stop": ".", "return_token_ids": true, "stream": true});
    let (events, _) = server.post("/v1/completions", &body).events();
    assert_eq!(events[0]["choices"][0]["prompt_token_ids"], json!([BOS, 97]));
    assert_eq!(streamed_ids(&events), generated);

    let mut body = json!({"messages": [{"role": "user", "content": "Hi"}], "stop": ".", "return_token_ids": true});
    let response = server.post("/v1/chat/completions", &body).json();
    assert_eq!(response["prompt_token_ids"].as_array().unwrap().len(), response["usage"]["prompt_tokens"]);
    assert_eq!(response["choices"][0]["token_ids"], generated);
    body["stream"] = true.into();
    let (events, _) = server.post("/v1/chat/completions", &body).events();
    assert_eq!((&events[0]["prompt_token_ids"], streamed_ids(&events)), (&response["prompt_token_ids"], generated));
}

#[test]
fn a_chat_has_prompt_logprobs() {
    let body = json!({"messages": [{"role": "user", "content": "Hi"}], "prompt_logprobs": 0, "return_token_ids": true});
    let response = server().post("/v1/chat/completions", &body).json();
    let id = response["prompt_token_ids"][1].as_u64().unwrap();
    let entry = json!({"logprob": -0.25, "rank": 1, "decoded_token": id as u8 as char});
    assert_eq!(response["prompt_logprobs"][1], json!({id.to_string(): entry}));
    assert!(response["prompt_logprobs"][0].is_null() && response["choices"][0]["logprobs"].is_null());
}

#[test]
fn details_that_cannot_be_returned_are_rejected() {
    let server = server();
    for (route, body, field) in [
        ("completions", json!({"prompt": "a", "prompt_logprobs": 0, "stream": true}), "prompt_logprobs"),
        ("completions", json!({"prompt": "a", "prompt_logprobs": 21}), "prompt_logprobs"),
        ("completions", json!({"prompt": "a", "prompt_logprobs": -1}), "prompt_logprobs"),
        ("responses", json!({"input": "a", "prompt_logprobs": 0}), "prompt_logprobs"),
        ("responses", json!({"input": "a", "return_token_ids": true}), "return_token_ids"),
    ] {
        let reply = server.post(&format!("/v1/{route}"), &body);
        assert_eq!((reply.status, &reply.json()["error"]["param"]), (400, &json!(field)), "{body}");
    }
}
