//! Compatibility with the request fields that clients of other servers send.

use std::sync::{Arc, Mutex};

use distkv_engine::engine::{EngineRequest, FinishReason};
use serde_json::{Value, json};

use super::http::Server;
use super::toy;

/// A server that records the engine requests.
fn recording() -> (Server, Arc<Mutex<Vec<EngineRequest>>>) {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = requests.clone();
    let server = Server::start(toy::model(move |submitted| {
        recorded.lock().unwrap().push(submitted.request.clone());
        submitted.started(0);
        submitted.emit("one two");
        submitted.finish(FinishReason::Stop);
        Ok(())
    }));
    (server, requests)
}

#[test]
fn integral_floats_and_field_aliases_are_accepted() {
    let (server, requests) = recording();
    let bodies = [
        json!({"prompt": "a", "max_tokens": 7.0, "top_k": 4.0, "seed": 5.0, "repetition_penalty": 1.5, "n": 1.0}),
        json!({"prompt": "a", "n_predict": 7, "top_k": 4, "seed": 5, "repeat_penalty": 1.5}),
    ];
    for body in &bodies {
        assert_eq!(server.post("/v1/completions", body).status, 200, "{body}");
    }
    let requests = requests.lock().unwrap();
    assert_eq!(
        requests[0],
        EngineRequest { flow: requests[0].flow, label: requests[0].label.clone(), ..requests[1].clone() }
    );
    assert_eq!((requests[0].max_tokens, requests[0].sampling.top_k, requests[0].sampling.seed), (7, 4, Some(5)));
    assert_eq!(requests[0].sampling.repetition_penalty, 1.5);
}

#[test]
fn max_tokens_minus_one_fills_the_context() {
    let (server, requests) = recording();
    for field in ["max_tokens", "n_predict", "max_completion_tokens"] {
        assert_eq!(server.post("/v1/completions", &json!({"prompt": "a", field: -1})).status, 200);
        // The context is 128 tokens, of which the prompt has two.
        assert_eq!(requests.lock().unwrap().pop().unwrap().max_tokens, 126);
    }
}

#[test]
fn a_body_may_have_a_bom_or_be_gzipped() {
    let (server, requests) = recording();
    let body = json!({"prompt": "a"}).to_string().into_bytes();
    let with_bom = [b"\xef\xbb\xbf".as_slice(), &body].concat();
    assert_eq!(server.send("POST", "/v1/completions", &[], &with_bom).status, 200);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    std::io::Write::write_all(&mut gzip, &body).unwrap();
    let compressed = gzip.finish().unwrap();
    assert_eq!(server.send("POST", "/v1/completions", &[("Content-Encoding", "gzip")], &compressed).status, 200);
    assert_eq!(requests.lock().unwrap().len(), 2);
    // The body limit applies to the decompressed size.
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    std::io::Write::write_all(&mut gzip, &vec![b' '; 33 << 20]).unwrap();
    let bomb = gzip.finish().unwrap();
    assert_eq!(server.send("POST", "/v1/completions", &[("Content-Encoding", "gzip")], &bomb).status, 413);
    let reply = server.send("POST", "/v1/completions", &[("Content-Encoding", "br")], &body);
    assert_eq!(reply.status, 415);
}

#[test]
fn echoed_chat_histories_are_accepted() {
    let (server, requests) = recording();
    let messages = json!([
        {"role": "user", "content": [{"type": "input_text", "text": "a"}]},
        {"role": "assistant", "content": [{"type": "refusal", "refusal": "no"}], "tool_calls": null, "audio": null},
        {"role": "assistant", "content": null, "tool_calls": []},
        {"role": "user", "content": "b"},
    ]);
    assert_eq!(server.post("/v1/chat/completions", &json!({"messages": messages})).status, 200);
    let prompt = requests.lock().unwrap()[0].prompt.iter().map(|&id| id as u8).collect();
    assert_eq!(String::from_utf8(prompt).unwrap(), "<user>a<assistant>no<assistant><user>b<assistant>");
}

#[test]
fn a_request_may_supply_its_template_and_variables() {
    let (server, requests) = recording();
    let mut body = json!({"messages": [{"role": "user", "content": "a"}], "chat_template": "T",
                          "chat_template_kwargs": {"enable_thinking": false}});
    assert_eq!(server.post("/v1/chat/completions", &body).status, 200);
    body["continue_final_message"] = json!(true);
    body["add_generation_prompt"] = json!(false);
    assert_eq!(server.post("/v1/chat/completions", &body).status, 200);
    let text =
        |request: &EngineRequest| String::from_utf8(request.prompt.iter().map(|&id| id as u8).collect()).unwrap();
    let prompts: Vec<String> = requests.lock().unwrap().iter().map(text).collect();
    assert_eq!(prompts, ["T[enable_thinking=false]<user>a<assistant>", "T[enable_thinking=false]<user>a"]);
}

#[test]
fn stop_strings_honor_include_in_output_and_min_tokens() {
    let (server, _) = recording();
    let text = |fields: Value| {
        let mut body = json!({"prompt": "a", "stop": [" "]});
        fields.as_object().unwrap().iter().for_each(|(name, value)| body[name] = value.clone());
        server.post("/v1/completions", &body).json()["choices"][0]["text"].take()
    };
    assert_eq!(text(json!({})), "one");
    assert_eq!(text(json!({"include_stop_str_in_output": true})), "one ");
    assert_eq!(text(json!({"min_tokens": 4})), "one two");
}

#[test]
fn a_field_that_another_server_would_act_on_is_refused_on_every_route_unless_it_is_off() {
    let (server, _) = recording();
    let messages = json!([{"role": "user", "content": "a"}]);
    let routes = [
        ("/v1/completions", json!({"prompt": "a"})),
        ("/v1/chat/completions", json!({"messages": messages})),
        ("/v1/messages", json!({"messages": messages, "max_tokens": 9})),
        ("/v1/responses", json!({"input": "a"})),
        ("/inference/v1/generate", json!({"token_ids": [1], "sampling_params": {}})),
    ];
    let check = |(route, body): &(&str, Value), field: &str, on: &Value, off: &Value| {
        let [refused, accepted] = [on, off].map(|value| {
            let mut body = body.clone();
            let fields = if body["token_ids"].is_null() { &mut body } else { &mut body["sampling_params"] };
            fields[field] = value.clone();
            fields["repeat_penalty"] = 1.1.into();
            server.post(route, &body)
        });
        assert!(refused.status == 400 && refused.body.contains(field), "{route} {field}: {}", refused.body);
        assert_eq!(accepted.status, 200, "{route} {field}: {}", accepted.body);
    };
    for (field, on, off) in [
        ("typical_p", json!(0), json!(1)),
        ("adaptive_target", json!(0), json!(-1.0)),
        ("repeat_last_n", json!(0), json!(-1)),
        ("n_cmpl", json!(2), json!(1)),
        ("n_probs", json!(3), json!(0)),
        ("samplers", json!(["temperature"]), json!([])),
        ("reasoning_format", json!("none"), json!("auto")),
        ("kv_transfer_params", json!({"do_remote_decode": true}), json!({})),
        ("structured_outputs", json!({"whitespace_pattern": " "}), json!({"whitespace_pattern": null})),
        ("stop_regex", json!("a"), json!([])),
    ] {
        routes.iter().for_each(|route| check(route, field, &on, &off));
    }
    check(&routes[3], "logprobs", &json!(true), &json!(false));
    check(&routes[3], "include_reasoning", &json!(false), &json!(true));
    check(&("/tokenize", json!({"prompt": "a"})), "parse_special", &json!(false), &json!(true));
}

#[test]
fn requests_share_neither_a_seed_of_minus_one_nor_a_cache_that_they_have_declined() {
    let (server, requests) = recording();
    for field in [("cache_prompt", false), ("skip_reading_prefix_cache", true)] {
        let body = json!({"prompt": "a", "seed": -1, field.0: field.1, "request_id": "7"});
        let [first, second] = [(); 2].map(|()| {
            assert_eq!(server.post("/v1/completions", &body).json()["id"], "cmpl-7");
            requests.lock().unwrap().pop().unwrap()
        });
        assert!(first.sampling.seed != second.sampling.seed && first.salt != second.salt);
    }
}

#[test]
fn an_unfinished_last_message_of_a_response_is_continued() {
    let (server, requests) = recording();
    let input =
        json!([{"role": "user", "content": "a"}, {"role": "assistant", "content": "b", "status": "incomplete"}]);
    assert_eq!(server.post("/v1/responses", &json!({"input": input})).status, 200);
    let prompt = requests.lock().unwrap()[0].prompt.iter().map(|&id| id as u8).collect();
    assert_eq!(String::from_utf8(prompt).unwrap(), "<user>a<assistant>b");
}
