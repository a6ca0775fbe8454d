//! Large request bodies, and texts that are far longer than the context.

use std::sync::{Arc, mpsc};

use distkv_engine::engine::{EngineOutput, FinishReason};
use distkv_model::synth::write_tokenizer;
use distkv_node::ModelText;
use distkv_text::chat::ChatTemplate;
use distkv_text::structured_output::GrammarCompiler;
use distkv_text::tokenizer::Tokenizer;
use serde_json::{Value, json};

use super::cache::routes;
use super::http::{HttpResponse, Server, TIMEOUT};
use super::toy::{self, Model};

/// One token per byte, and a context of 128 tokens.
fn server() -> Server {
    let dir = tempfile::tempdir().unwrap();
    write_tokenizer(dir.path(), 320).unwrap();
    let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
    let chat = ChatTemplate::with_tokenizer("test", "{{ messages[0].content }}", &tokenizer).unwrap();
    let compiler = Arc::new(GrammarCompiler::new(tokenizer.clone(), 320, vec![257]));
    let text = Arc::new(ModelText::new(tokenizer, Some(chat), compiler));
    Server::start(Model { text, vocab: 320, embedding: Some(Default::default()), ..toy::fixed_model("ok") })
}

fn user(text: &str) -> Value {
    json!([{"role": "user", "content": text}])
}

#[test]
fn every_route_refuses_a_long_prompt_after_its_beginning() {
    let server = server();
    // The digits of the toy vocabulary's words cannot be cut apart.
    for text in ["some words ".repeat(100_000), "1".repeat(1_100_000)] {
        for (path, body) in [
            ("/v1/completions", json!({"prompt": ["short", text]})),
            ("/v1/chat/completions", json!({"messages": user(&text)})),
            ("/v1/responses", json!({"input": text})),
            ("/v1/messages", json!({"messages": user(&text), "max_tokens": 4})),
            ("/v1/embeddings", json!({"input": text})),
        ] {
            let reply = server.post(path, &body);
            assert_eq!(reply.status, 400, "{path}");
            let message = reply.json()["error"]["message"].as_str().unwrap().to_owned();
            let most = if path == "/v1/embeddings" { 128 } else { 127 };
            let expected = format!("prompt is too long: 1100000 tokens > {most} maximum");
            assert!(message.starts_with(&expected), "{path}: {message}");
            assert!(message.contains("estimated"), "{path}: {message}");
        }
    }
}

#[test]
fn a_text_longer_than_the_context_is_counted_unless_it_cannot_be_cut() {
    let server = server();
    let text = "some words ".repeat(2000);
    let tokenized = server.post("/tokenize", &json!({"prompt": text, "return_token_strs": true})).json();
    assert_eq!((&tokenized["count"], &tokenized["tokens"]), (&json!(text.len()), &json!(text.as_bytes())));
    assert_eq!(tokenized["token_strs"][text.len() - 2], "s");
    let counted = server.post("/v1/messages/count_tokens", &json!({"messages": user(&text)})).json();
    assert_eq!(counted["input_tokens"], text.len());

    let unbroken = "1".repeat(1_100_000);
    for (path, body) in [
        ("/tokenize", json!({"prompt": unbroken})),
        ("/v1/messages/count_tokens", json!({"messages": user(&unbroken)})),
    ] {
        let reply = server.post(path, &body);
        assert!(reply.status == 400 && reply.body.contains("1100000 bytes in a row without a word boundary"), "{path}");
    }
}

#[test]
fn a_running_request_does_not_hold_up_other_large_bodies() {
    let (sender, submitted) = mpsc::channel();
    let model = toy::model(move |request| {
        sender.send(request).unwrap();
        Ok(())
    });
    let server = Server::start(Model { embedding: Some(Default::default()), ..model });
    // More than half of what may be preprocessed at once.
    let padding = " ".repeat(17 << 20);
    // The second completion shows that the embedding request does not hold its share either.
    let running: Vec<_> = (routes().into_iter().cycle().take(6))
        .map(|(path, mut body)| {
            body["n"] = Value::Null;
            let socket = server.open("POST", path, &[], (body.to_string() + &padding).as_bytes());
            (socket, submitted.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("{path} is held up")))
        })
        .collect();
    for (socket, request) in running {
        request.started(0);
        if request.request.max_tokens == 0 {
            request.send(EngineOutput::Embedding(vec![1.0; 4]));
        }
        request.finish(FinishReason::Stop);
        assert_eq!(HttpResponse::read(socket).status, 200);
    }
}
