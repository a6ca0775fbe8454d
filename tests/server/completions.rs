//! `/v1/completions`.

use std::sync::{Arc, Mutex};

use distkv_engine::engine::{EngineOutput, EngineRequest, FinishReason};
use serde_json::{Value, json};

use super::http::Server;
use super::toy::{self, BOS, EOS, fixed_model};

/// A server that generates `text` and records the engine requests.
fn recording(text: &'static str) -> (Server, Arc<Mutex<Vec<EngineRequest>>>) {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = requests.clone();
    let server = Server::start(toy::model(move |submitted| {
        recorded.lock().unwrap().push(submitted.request.clone());
        submitted.started(submitted.index);
        submitted.emit(text);
        submitted.finish(FinishReason::Length);
        Ok(())
    }));
    (server, requests)
}

#[test]
fn response_matches_openais_completion_object() {
    let (server, requests) = recording("hello");
    let mut response = server.post("/v1/completions", &json!({"model": "toy", "prompt": "ab"})).json();
    assert!(response["id"].as_str().unwrap().starts_with("cmpl-"));
    assert!(response["created"].as_u64().unwrap() > 1_700_000_000);
    response["id"].take();
    response["created"].take();
    assert_eq!(
        response,
        json!({
            "id": null, "object": "text_completion", "created": null, "model": "toy", "service_tier": "default",
            "choices": [{
                "index": 0, "text": "hello", "logprobs": null, "finish_reason": "length", "stop_reason": null,
                "token_ids": null, "prompt_token_ids": null, "prompt_logprobs": null, "weight_versions": null,
                "routed_experts": null,
            }],
            "system_fingerprint": concat!("distkv-", env!("CARGO_PKG_VERSION")),
            "kv_transfer_params": null, "ec_transfer_params": null, "metrics": null,
            "usage": {"prompt_tokens": 3, "completion_tokens": 5, "total_tokens": 8,
                      "prompt_tokens_details": {"cached_tokens": 0}},
        })
    );
    let request = requests.lock().unwrap().remove(0);
    assert_eq!(request.prompt, [BOS, 97, 98]);
    assert_eq!(request.max_tokens, 16);
    assert_eq!(request.stop_tokens, [EOS]);
    assert!(!request.prompt_logprobs);
}

#[test]
fn every_sampling_field_reaches_the_engine() {
    let (server, requests) = recording("x");
    let body = json!({
        "prompt": [104, 105], "max_tokens": 7, "temperature": 0.5, "top_p": 0.25, "top_k": 4, "min_p": 0.125,
        "seed": -2, "repetition_penalty": 1.5, "presence_penalty": 0.75, "frequency_penalty": -0.5,
        "logit_bias": {"65": 2, "66": -1.5}, "ignore_eos": true, "stop_token_ids": [10], "nonsense": {"is": "ignored"},
        "user": null,
    });
    assert_eq!(server.post("/v1/completions", &body).status, 200);
    let request = requests.lock().unwrap().remove(0);
    assert_eq!(request.prompt, [104, 105]);
    assert_eq!(request.max_tokens, 7);
    assert_eq!(request.stop_tokens, [10]);
    let s = request.sampling;
    assert_eq!((s.temperature, s.top_p, s.top_k, s.min_p), (0.5, 0.25, 4, 0.125));
    assert_eq!((s.repetition_penalty, s.presence_penalty, s.frequency_penalty), (1.5, 0.75, -0.5));
    assert_eq!(s.seed, Some(u64::MAX - 1));
    assert_eq!(s.logit_bias, [(65, 2.0), (66, -1.5)]);
    assert_eq!(s.logprobs, None);
}

#[test]
fn several_prompts_times_n_are_numbered_and_prompts_count_once() {
    let (server, requests) = recording("ok");
    let body = json!({"prompt": ["a", "bcd"], "n": 2, "best_of": 2, "seed": 9, "add_special_tokens": false});
    let response = server.post("/v1/completions", &body).json();
    let indices: Vec<&Value> = response["choices"].as_array().unwrap().iter().map(|choice| &choice["index"]).collect();
    assert_eq!(indices, [0, 1, 2, 3]);
    assert_eq!(response["usage"]["prompt_tokens"], 4);
    assert_eq!(response["usage"]["completion_tokens"], 8);
    // The script reports the request index as cached tokens: 0 and 2 for the first choice of each prompt.
    assert_eq!(response["usage"]["prompt_tokens_details"]["cached_tokens"], 2);
    let requests = requests.lock().unwrap();
    let seeds: Vec<u64> = requests.iter().map(|request| request.sampling.seed.unwrap()).collect();
    assert_eq!(seeds[0], 9);
    assert_ne!(seeds[1], 9);
    assert_eq!(seeds[..2], seeds[2..]);
    assert_eq!(requests[2].prompt, [98, 99, 100]);
}

#[test]
fn arrays_of_token_arrays_are_prompts() {
    let (server, requests) = recording("ok");
    assert_eq!(server.post("/v1/completions", &json!({"prompt": [[1, 2], [3]]})).status, 200);
    let prompts: Vec<Vec<u32>> = requests.lock().unwrap().iter().map(|request| request.prompt.to_vec()).collect();
    assert_eq!(prompts, [vec![1, 2], vec![3]]);
}

#[test]
fn a_stream_carries_the_same_text_and_its_usage() {
    let server = Server::start(fixed_model("héllo"));
    let body = json!({"prompt": "ab", "stream": true, "stream_options": {"include_usage": true}});
    let (events, done) = server.post("/v1/completions", &body).events();
    assert!(done);
    let (usage, chunks) = events.split_last().unwrap();
    let text: String = chunks.iter().map(|chunk| chunk["choices"][0]["text"].as_str().unwrap()).collect();
    assert_eq!(text, "héllo");
    for chunk in chunks {
        assert_eq!(chunk["object"], "text_completion");
        assert_eq!(chunk["id"], usage["id"]);
        assert_eq!(chunk.get("usage"), Some(&Value::Null));
    }
    let finishes: Vec<&Value> = chunks.iter().map(|chunk| &chunk["choices"][0]["finish_reason"]).collect();
    let (last, before) = finishes.split_last().unwrap();
    assert_eq!(**last, "stop");
    assert!(before.iter().all(|finish| finish.is_null()));
    assert_eq!(usage["choices"], json!([]));
    assert_eq!(usage["usage"]["completion_tokens"], 6);

    let (events, done) = server.post("/v1/completions", &json!({"prompt": "ab", "stream": true})).events();
    assert!(done);
    assert!(events.iter().all(|event| event.get("usage").is_none()));
}

#[test]
fn continuous_usage_counts_the_tokens_of_each_choice() {
    let server = Server::start(fixed_model("abc"));
    let options = json!({"include_usage": true, "continuous_usage_stats": true});
    let body = json!({"prompt": ["a", "abc"], "stream": true, "stream_options": options});
    let (events, _) = server.post("/v1/completions", &body).events();
    let (last, chunks) = events.split_last().unwrap();
    let counts = |chunk: &Value| ["prompt_tokens", "completion_tokens"].map(|it| chunk["usage"][it].as_u64().unwrap());
    for (index, prompt) in [(0, 2), (1, 4)] {
        let own = chunks.iter().filter(|chunk| chunk["choices"][0]["index"] == index);
        assert_eq!(Vec::from_iter(own.map(counts)), [1, 2, 3, 3].map(|generated| [prompt, generated]));
    }
    assert_eq!(counts(last), [6, 6]);
}

#[test]
fn stop_reason_names_a_stop_token_that_only_raw_output_includes() {
    let server = Server::start(toy::model(|submitted| {
        submitted.started(0);
        submitted.emit(if submitted.request.sampling.keeps_stop_token { "ab!" } else { "ab" });
        submitted.finish(FinishReason::Stop);
        Ok(())
    }));
    for (fields, stop_reason, token_ids) in [
        (json!({}), json!(null), json!([97, 98])),
        (json!({"stop": "b"}), json!("b"), json!([97, 98])),
        (json!({"stop_token_ids": [33]}), json!(33), json!([97, 98])),
        (json!({"stop_token_ids": [33], "raw_output": true}), json!(33), json!([97, 98, 33])),
    ] {
        let mut body = json!({"prompt": "x", "return_token_ids": true});
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let reply = server.post("/v1/completions", &body).json();
        let choice = &reply["choices"][0];
        assert_eq!((&choice["stop_reason"], &choice["token_ids"]), (&stop_reason, &token_ids), "{fields}");
        assert_eq!(reply["usage"]["completion_tokens"], token_ids.as_array().unwrap().len(), "{fields}");
        assert!(!choice["text"].as_str().unwrap().contains('!'), "{fields}");
    }
}

#[test]
fn a_stop_string_across_tokens_ends_the_text_before_it_and_cancels() {
    for stream in [false, true] {
        let cancelled = Arc::new(Mutex::new(None));
        let recorded = cancelled.clone();
        // The engine never finishes by itself.
        let server = Server::start(toy::model(move |submitted| {
            submitted.started(0);
            submitted.emit("one ENough. END and more");
            *recorded.lock().unwrap() = Some(submitted);
            Ok(())
        }));
        let body = json!({"prompt": "ab", "stop": ["END", "never"], "logprobs": 0, "stream": stream});
        let reply = server.post("/v1/completions", &body);
        let mut text = String::new();
        let mut tokens = String::new();
        let mut finish = Value::Null;
        let chunks = if stream { reply.events().0 } else { vec![reply.json()] };
        for chunk in &chunks {
            let choice = &chunk["choices"][0];
            text += choice["text"].as_str().unwrap();
            if let Some(list) = choice["logprobs"]["tokens"].as_array() {
                tokens.extend(list.iter().map(|token| token.as_str().unwrap()));
            }
            finish = choice["finish_reason"].clone();
        }
        assert_eq!(text, "one ENough. ");
        assert_eq!(tokens, text, "logprob tokens must match the returned text");
        assert_eq!(finish, "stop");
        assert!(cancelled.lock().unwrap().take().unwrap().is_cancelled());
    }
}

#[test]
fn a_partial_stop_string_is_flushed_at_the_end() {
    let server = Server::start(fixed_model("an EN"));
    for stream in [false, true] {
        let reply = server.post("/v1/completions", &json!({"prompt": "a", "stop": "END", "stream": stream}));
        let chunks = if stream { reply.events().0 } else { vec![reply.json()] };
        let text: String = chunks.iter().map(|chunk| chunk["choices"][0]["text"].as_str().unwrap()).collect();
        assert_eq!(text, "an EN");
    }
}

#[test]
fn logprobs_are_four_parallel_arrays() {
    let server = Server::start(fixed_model("aé"));
    let response = server.post("/v1/completions", &json!({"prompt": "x", "logprobs": 2})).json();
    let logprobs = &response["choices"][0]["logprobs"];
    assert_eq!(logprobs["tokens"].as_array().unwrap().len(), 3);
    assert_eq!(logprobs["tokens"][0], "a");
    assert_eq!(logprobs["token_logprobs"], json!([-0.25, -0.25, -0.25]));
    assert_eq!(logprobs["top_logprobs"][0], json!({"a": -0.25, "b": -1.25}));
    assert_eq!(logprobs["text_offset"], json!([0, 1, 1]));
    // Partial UTF-8 characters are shown as bytes.
    assert_eq!(logprobs["tokens"], json!(["a", "bytes:\\xc3", "bytes:\\xa9"]));
    assert_eq!(logprobs["top_logprobs"][1], json!({"bytes:\\xc3": -0.25, "bytes:\\xc4": -1.25}));

    let body = json!({"prompt": "x", "logprobs": 2, "return_tokens_as_token_ids": true});
    let named = server.post("/v1/completions", &body).json()["choices"][0]["logprobs"].take();
    assert_eq!(named["tokens"], json!(["token_id:97", "token_id:195", "token_id:169"]));
    assert_eq!(named["top_logprobs"][0], json!({"token_id:97": -0.25, "token_id:98": -1.25}));
}

#[test]
fn echo_repeats_the_prompt_with_its_logprobs() {
    let server = Server::start(toy::model(|submitted| {
        submitted.started(0);
        if submitted.request.prompt_logprobs {
            let rest = &submitted.request.prompt[1..];
            submitted.send(EngineOutput::PromptLogprobs(rest.iter().map(|&id| toy::logprobs(id, 1)).collect()));
        }
        submitted.emit("!");
        submitted.finish(FinishReason::Length);
        Ok(())
    }));
    let response = server.post("/v1/completions", &json!({"prompt": [97, 98], "echo": true})).json();
    assert_eq!(response["choices"][0]["text"], "ab!");

    let body = json!({"prompt": [97, 98], "echo": true, "logprobs": 1, "stream": false});
    let full = server.post("/v1/completions", &body).json();
    let logprobs = &full["choices"][0]["logprobs"];
    assert_eq!(logprobs["tokens"], json!(["a", "b", "!"]));
    assert_eq!(logprobs["token_logprobs"], json!([null, -0.25, -0.25]));
    assert_eq!(logprobs["text_offset"], json!([0, 1, 2]));

    // BOS is not part of the text, and é is one character.
    let body = json!({"prompt": "éb", "echo": true, "logprobs": 1});
    let full = server.post("/v1/completions", &body).json();
    assert_eq!(full["choices"][0]["text"], "éb!");
    assert_eq!(full["choices"][0]["logprobs"]["text_offset"], json!([0, 0, 0, 1, 2]));

    // lm-eval sends this to score the prompt only.
    let body = json!({"prompt": [97, 98], "echo": true, "logprobs": 1, "max_tokens": 0});
    let scored = server.post("/v1/completions", &body).json();
    assert_eq!(scored["choices"][0]["text"], "ab");
    assert_eq!(scored["choices"][0]["logprobs"]["tokens"], json!(["a", "b"]));
    assert_eq!(scored["usage"]["completion_tokens"], 0);

    let body = json!({"prompt": [97, 98], "echo": true, "logprobs": 1, "stream": true});
    let (events, _) = server.post("/v1/completions", &body).events();
    assert_eq!(events[0]["choices"][0]["text"], "ab");
    assert_eq!(events[0]["choices"][0]["logprobs"]["tokens"], json!(["a", "b"]));
    assert_eq!(events[1]["choices"][0]["text"], "!");
    assert_eq!(events[1]["choices"][0]["logprobs"]["text_offset"], json!([2]));
}

#[test]
fn tokenize_and_detokenize_round_trip() {
    let server = Server::start(fixed_model(""));
    let response = server.post("/tokenize", &json!({"prompt": "hé", "return_token_strs": true})).json();
    assert_eq!(response["tokens"], json!([BOS, 104, 195, 169]));
    assert_eq!((response["count"].as_u64(), response["max_model_len"].as_u64()), (Some(4), Some(128)));
    assert_eq!(response["token_strs"][1], "h");
    let chat = server.post("/tokenize", &json!({"messages": [{"role": "user", "content": "x"}]})).json();
    let text = server.post("/detokenize", &json!({"tokens": chat["tokens"]})).json();
    assert_eq!(text["prompt"], "<user>x<assistant>");
}
