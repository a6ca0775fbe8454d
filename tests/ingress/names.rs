//! What a name selects, what a request that is not valid leaves alone, and where a stored response is found.

use std::io::Read;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::cluster::{Node, until};
use super::swaps::{Case, EXACT, complete, listed, loads, logprobs, request, status};
use crate::adapters::{LLAMA, assert_error, path};
use crate::parallel::assert_close;

fn adapter(name: &str) -> Value {
    json!({"lora_name": name, "lora_path": path(LLAMA, "a")})
}

#[test]
fn an_adapter_cannot_take_the_name_of_a_model_or_of_another_models_adapter() {
    let case = Case::new();
    case.write("b", json!({}));
    let node = case.node("ab", None, &["--enable-lora"]);
    let other = case.node("c", Some(&node), &[]);
    let load = |model: &str, name| node.post_to(&format!("/v1/load_lora_adapter?model={model}"), &adapter(name));
    assert_eq!(load("a", "tuned").0, 200);
    assert_error(load("a", "b"), 400, "conflicts with the model `b`");
    assert_error(load("b", "c"), 400, "conflicts with the model `c`");
    assert_error(load("b", "tuned"), 400, "conflicts with an adapter of the model `a`");
    assert_eq!((listed(&other), loads(&node)), ("c* a* tuned* b".into(), 1));
}

#[test]
fn a_choice_that_moves_before_its_start_outlives_its_adapter() {
    let case = Case::new();
    let options = ["--enable-lora", "--max-sequences", "1"];
    let first = case.node("a", None, &options);
    assert_eq!(first.post_to("/v1/load_lora_adapter", &adapter("tuned")).0, 200);
    let blocker = first.stream(request("a", 60_000));
    blocker.wait_for_events(1);
    // The first choice ends at this node, and the second is too long for it.
    let short = case.node("a", Some(&first), &["--enable-lora", "--max-model-len", "200"]);
    complete(&short, "tuned");
    let front = case.front(&first, "a* tuned*");
    until("both nodes", || front.cluster()["models"][0]["nodes"] == 2);
    let body = json!({"model": "tuned", "prompt": [vec![70; 3], vec![71; 300]], "max_tokens": 1});
    let mut socket = front.open("POST", "/v1/completions", &body.to_string());
    let mut text = String::new();
    until("the queue", || short.requests("taken_in") == 1 && short.busy() == 0 && first.busy() == 2);
    let other = json!({"lora_name": "tuned", "lora_path": path(LLAMA, "b"), "load_inplace": true});
    assert_eq!(first.post_to("/v1/load_lora_adapter", &other).0, 200);
    let _idle = case.node("a", Some(&first), &options);
    until("the idle node to decline", || front.requests("declined") > 0);
    blocker.disconnect();
    socket.read_to_string(&mut text).unwrap();
    assert_eq!(text.matches(r#""finish_reason":"#).count(), 2, "{text}");
}

#[test]
fn a_model_whose_nodes_are_dead_is_unavailable_until_one_returns() {
    let case = Case::new();
    let only = case.node("a", None, &[]);
    let front = case.front(&only, "a*");
    only.signal(Signal::KILL);
    until("the model to be missed", || listed(&front).is_empty());
    for body in [request("a", 1), json!({"prompt": "Hello"})] {
        assert_error(front.post(&body), 503, "the model's nodes have gone");
    }
    assert_error(front.post(&request("b", 1)), 404, "serves no model");
    let _next = case.node("a", Some(&front), &[]);
    until("the model to return", || front.post(&request("a", 1)).0 == 200);
}

#[test]
fn a_node_that_has_just_joined_denies_no_model_of_the_cluster() {
    let case = Case::new();
    let first = case.node("a", None, &[]);
    let _others = ["b", "c"].map(|model| case.node(model, Some(&first), &[]));
    for _ in 0..4 {
        let front = Node::serve(&case.1, Some(&first), &["--no-model", "--kv-memory", "1MiB"]);
        ["b", "c"].into_iter().for_each(|model| drop(complete(&front, model)));
    }
}

#[test]
fn a_served_name_wins_over_a_path_and_a_moved_symlink_renames_nothing() {
    let case = Case::new();
    std::os::unix::fs::symlink(case.path("c"), case.path("current")).unwrap();
    let config = case.config(
        "models: [{model: DIRa, served-model-name: previous}, {model: DIRb, served-model-name: DIRa}, DIRcurrent]",
    );
    let node = Node::serve(&case.1, None, &[&EXACT[..], &["--config", &config]].concat());
    let of_a = logprobs(&node, "previous");
    let of_b = logprobs(&node, &case.path("a"));
    assert_ne!(of_a, of_b);
    std::fs::remove_file(case.path("current")).unwrap();
    std::os::unix::fs::symlink(case.path("b"), case.path("current")).unwrap();
    assert_eq!(logprobs(&node, "c"), of_b);
    assert_eq!(listed(&node), format!("previous {} c*", case.path("a")));
}

#[test]
fn a_request_is_not_run_with_the_description_of_files_that_have_since_changed() {
    let case = Case::new();
    let node = Node::serve(&case.1, None, &["--config", &case.config("models: [DIRa, DIRb]")]);
    std::fs::write(format!("{}/generation_config.json", case.path("b")), r#"{"eos_token_id": 77}"#).unwrap();
    let (status, error) = node.post(&request("b", 1));
    assert!(status == 503 && error.to_string().contains("send it again"), "{status} {error}");
    assert_eq!(node.post(&request("b", 1)).0, 200);
}

#[test]
fn other_weights_under_the_same_name_are_reported_and_never_continue_a_stream() {
    let case = Case::new();
    let named = ["--served-model-name", "chat"];
    let old = case.node("a", None, &named);
    let front = case.front(&old, "chat* a*");
    let stream = front.stream(request("chat", 60_000));
    stream.wait_for_events(1);
    let new = case.node("b", Some(&old), &named);
    until("the report", || front.log().contains("different weights share a name"));
    let cluster = front.cluster();
    assert_eq!((&cluster["models"][0]["nodes"], &cluster["models"][1]), (&json!(2), &Value::Null));
    assert_eq!(cluster["name_conflicts"][0]["name"], "chat");
    assert!(
        status(&front).lines().any(|line| ["chat", &old.instance, &new.instance].iter().all(|it| line.contains(it)))
    );
    old.signal(Signal::KILL);
    until("the stream to end", || !stream.is_running());
    assert!(stream.seen().end.unwrap().is_err() && new.requests("taken_in") == 0);
    until("the conflict to end", || front.cluster()["name_conflicts"] == json!([]));
    complete(&front, "chat");
}

#[test]
fn checkpoints_whose_directories_have_the_same_name_are_selected_by_their_paths() {
    let case = Case::new();
    let paths = ["1/final", "2/final"].map(|name| {
        case.write(name, json!({}));
        case.path(name)
    });
    let first = Node::start(paths[0].as_ref(), &case.1, 1024, None, &[]);
    let second = Node::start(paths[1].as_ref(), &case.1, 1024, Some(&first), &[]);
    let front = case.front(&first, &format!("{}* {}*", paths[0], paths[1]));
    assert_error(front.post(&request("final", 1)), 400, "different checkpoints");
    assert_error(front.post(&json!({"prompt": "Hello"})), 400, "different checkpoints");
    for (node, path) in [&first, &second].into_iter().zip(&paths) {
        assert_close(&logprobs(&front, path), &logprobs(node, "final"), path);
    }
}

#[test]
fn a_batch_invariant_node_forwards_only_to_nodes_with_that_option() {
    let case = Case::new();
    let plain = case.node("ab", None, &[]);
    let swapping = case.node("ca", Some(&plain), &["--batch-invariant"]);
    let front = Node::serve(&case.1, Some(&plain), &["--no-model", "--kv-memory", "1MiB", "--batch-invariant"]);
    for node in [&swapping, &front] {
        until("the list", || listed(node).matches(' ').count() == 2);
        complete(node, "a");
        assert_error(node.post(&request("b", 1)), 503, "--batch-invariant");
    }
    assert_eq!(plain.requests("taken_in"), 0);
}

#[test]
fn a_request_that_is_refused_or_only_tokenizes_loads_nothing() {
    let case = Case::new();
    let config = case.config("models: [{model: DIRa, enable-lora: true}, DIRb]");
    let node = Node::serve(&case.1, None, &["--config", &config]);
    let front = case.front(&node, "a* b");
    assert_eq!(node.post_to("/v1/load_lora_adapter", &adapter("gone")).0, 200);
    complete(&front, "gone");
    assert_eq!(node.post_to("/v1/unload_lora_adapter", &adapter("gone")).0, 200);
    complete(&front, "b");
    let chat = json!({"model": "a", "messages": [{"role": "user", "content": "Hello"}]});
    let long = request("a", 1 << 20);
    for at in [&node, &front] {
        assert_error(at.post(&json!({"model": "a", "prompt": "x", "stream": "true"})), 400, "`stream`");
        assert_error(at.post(&json!(["model", "a"])), 400, "must be a JSON object");
        assert_error(at.post(&long), 400, "maximum context length");
        assert_error(at.post(&request("gone", 1)), 404, "the cluster serves `a`, `b`");
        assert_error(at.post_to("/v1/embeddings", &json!({"model": "a", "input": "x"})), 400, "not an embedding model");
        assert_eq!(["/tokenize", "/v1/messages/count_tokens"].map(|route| at.post_to(route, &chat).0), [200; 2]);
        assert_eq!(at.post_to("/detokenize", &json!({"model": "a", "tokens": [70]})).0, 200);
        assert!(at.get("/tokenizer_info?model=a").contains("vocab_size"));
    }
    assert_error(node.post_to("/pause", &json!({})), 404, "it exists with --enable-training-api");
    assert_error(node.post_to("/v1/load_lora_adapter", &json!({"lora_name": "x"})), 400, "`lora_path` is required");
    assert_error(node.post_to("/v1/load_lora_adapter", &json!({"lora_name": "x", "lora_path": "/none"})), 404, "/none");
    assert_error(node.post_to("/v1/unload_lora_adapter", &adapter("gone")), 404, "cannot be found");
    assert_eq!((listed(&node), loads(&node)), ("a b*".into(), 2));
}

#[test]
fn a_stored_response_is_used_through_any_node_with_any_model_and_outlives_its_front() {
    let case = Case::new();
    let a = case.node("a", None, &[]);
    let b = case.node("b", Some(&a), &[]);
    let respond = |node: &Node, model: &str, more: Value| {
        let mut body = json!({"model": model, "input": "Hello", "max_output_tokens": 16});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let (status, response) = node.post_to("/v1/responses", &body);
        assert_eq!(status, 200, "{response}");
        response
    };
    let first = respond(&case.front(&a, "a* b*"), "b", json!({}));
    let front = case.front(&a, "a* b*");
    let mut latest = first.clone();
    for (node, model) in [(&a, "a"), (&front, "a"), (&b, "b"), (&a, "b")] {
        let next = respond(node, model, json!({"previous_response_id": latest["id"]}));
        assert!(next["usage"]["input_tokens"].as_u64() > latest["usage"]["input_tokens"].as_u64());
        latest = next;
    }
    let reference = json!({"type": "item_reference", "id": first["output"][0]["id"]});
    respond(&a, "a", json!({"input": [reference, {"role": "user", "content": "Hello"}]}));
    let route = format!("/v1/responses/{}", latest["id"].as_str().unwrap());
    assert_eq!([&a, &b, &front].map(|node| node.get(&route)), [(); 3].map(|()| latest.to_string()));
}

mod long {
    use super::*;

    #[test]
    fn a_stream_that_is_held_for_its_client_outlives_its_adapter() {
        let case = Case::new();
        let node = case.node("a", None, &["--enable-lora"]);
        assert_eq!(node.post_to("/v1/load_lora_adapter", &adapter("tuned")).0, 200);
        let front = case.front(&node, "a* tuned*");
        let mut body = request("tuned", 900);
        body["n"] = 32.into();
        body["logprobs"] = 20.into();
        body["stream"] = true.into();
        let mut socket = front.open("POST", "/v1/completions", &body.to_string());
        let mut text = String::new();
        until("all choices to be held", || front.requests("held") == 32 && node.busy() == 0);
        assert_eq!(node.post_to("/v1/unload_lora_adapter", &adapter("tuned")).0, 200);
        socket.read_to_string(&mut text).unwrap();
        assert_eq!(text.matches(r#""finish_reason":"length""#).count(), 32, "{}", &text[text.len() - 500..]);
    }
}
