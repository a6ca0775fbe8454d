//! The fields that forbid, force or drop tokens, on a real engine whose model generates noise.

use serde_json::{Value, json};

use super::real_engine::RealServer;

/// A completion of the toy model, in which each byte is the token of that number.
fn complete(real: &RealServer, fields: Value) -> Value {
    let mut body = json!({"prompt": "ab", "max_tokens": 200, "ignore_eos": true, "return_token_ids": true, "seed": 1});
    fields.as_object().unwrap().iter().for_each(|(name, value)| body[name] = value.clone());
    real.post("/v1/completions", &body)["choices"][0].take()
}

#[test]
fn only_allowed_tokens_and_no_bad_words_are_generated() {
    let real = RealServer::start(1024);
    let text = |fields| complete(&real, fields)["text"].as_str().unwrap().to_owned();
    let free = text(json!({"allowed_token_ids": b"xyz", "temperature": 5}));
    assert!(free.len() == 200 && free.contains("xy") && free.bytes().all(|byte| b"xyz".contains(&byte)), "{free}");
    let limited = text(json!({"allowed_token_ids": b"xyz", "temperature": 5, "bad_words": ["xy", "z"]}));
    assert!(limited.ends_with('x') && !limited.contains("xy") && !limited.contains('z'), "{limited}");
    for (fields, expected) in [
        (json!({"prompt": "a", "allowed_token_ids": [97], "bad_words": ["aa"]}), "needs a token"),
        (json!({"prompt": "a", "allowed_token_ids": [97], "stop_token_ids": [97], "min_tokens": 2}), "needs a token"),
        (json!({"prompt": "a", "allowed_token_ids": [97], "bad_words": ["a"]}), "needs a token"),
        (json!({"prompt": "a", "allowed_token_ids": [320]}), "`allowed_token_ids`"),
        (json!({"prompt": "a", "allowed_token_ids": [97], "guided_regex": "a+"}), "both constrain"),
        (json!({"prompt": "a", "bad_words": [" "]}), "blank"),
        (json!({"prompt": "a", "bad_words": vec!["word"; 1000]}), "at most 4096 bytes"),
    ] {
        let reply = real.server.as_ref().unwrap().post("/v1/completions", &fields);
        assert!(reply.status == 400 && reply.body.contains(expected), "{}", reply.body);
    }
}

#[test]
fn a_prompt_is_truncated_on_request() {
    let real = RealServer::start(16384);
    let prompt = |fields| complete(&real, fields)["prompt_token_ids"].take();
    let long = "x".repeat(100_000) + "abc";
    assert_eq!(prompt(json!({"prompt": long, "truncate_prompt_tokens": 2})), json!(b"bc"));
    assert_eq!(
        prompt(json!({"prompt": b"abc", "truncate_prompt_tokens": 2, "truncation_side": "right"})),
        json!(b"ab")
    );
    assert_eq!(prompt(json!({"truncate_prompt_tokens": 1 << 30})), json!(b"ab"));
    assert_eq!(prompt(json!({"truncate_prompt_tokens": 0, "allowed_token_ids": []})), json!(b"ab"));
    let context = real.post("/tokenize", &json!({"prompt": ""}))["max_model_len"].take();
    let messages = json!([{"role": "user", "content": long}]);
    let body = json!({"messages": messages, "truncate_prompt_tokens": -1, "max_tokens": 3, "ignore_eos": true});
    assert_eq!(real.post("/v1/chat/completions", &body)["usage"]["total_tokens"], context);
    let body = json!({"prompt": long, "truncate_prompt_tokens": context.as_u64().unwrap() - 2, "max_tokens": 3});
    assert_eq!(real.server.as_ref().unwrap().post("/v1/completions", &body).status, 400);
}

#[test]
fn the_reasoning_ends_after_its_budget_in_every_api() {
    let real = RealServer::with_template("{{ messages[0].content }}{# </think> #}<think>");
    let messages = json!([{"role": "user", "content": "a"}]);
    let bias = json!({"120": 100});
    let body = json!({"messages": messages, "max_tokens": 13, "logit_bias": bias, "thinking_token_budget": 3});
    let message = real.post("/v1/chat/completions", &body)["choices"][0]["message"].take();
    assert_eq!((&message["reasoning"], &message["content"]), (&json!("xxx"), &json!("xx")));
    let thinking = json!({"type": "enabled", "budget_tokens": 3});
    let body = json!({"messages": messages, "max_tokens": 13, "logit_bias": bias, "thinking": thinking});
    let content = real.post("/v1/messages", &body)["content"].take();
    assert_eq!((&content[0]["thinking"], &content[1]["text"]), (&json!("xxx"), &json!("xx")));
    for (prompt, expected) in [("a<think>", "x</think>x"), ("a<think></think>", "xxxxxxxxxx")] {
        let fields = json!({"prompt": prompt, "max_tokens": 10, "logit_bias": bias, "thinking_token_budget": 1});
        assert_eq!(complete(&real, fields)["text"], expected);
    }
}
