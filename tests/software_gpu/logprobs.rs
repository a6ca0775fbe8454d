//! Logprobs that a GPU computes without sending its logits to the host.

use serde_json::{Value, json};

use super::{AMPERE, complete, distkv, libraries, model};
use crate::common::server::Server;

/// The fields of both kinds of logprobs, with their tokens and ranks, and the node's log from the first request on.
fn logprobs(device: &str) -> ([Value; 2], String) {
    let (folder, mut command) = (tempfile::tempdir().unwrap(), distkv());
    command.args(["serve", "--device", device]).arg(model(folder.path()));
    command.args("--port 0 --kv-tokens 256 --chunk-tokens 16 --max-sequences 8 --kv-dtype f16".split(' '));
    command.args(["--logprobs-mode", "processed_logprobs"]).env("LD_LIBRARY_PATH", libraries(AMPERE));
    command.env("FAKE_CUDA_TRACE", "1");
    let mut server = Server::start(command);
    server.said.clear();
    let choice =
        |body: Value| serde_json::from_reader::<_, Value>(complete(&server, &body)).unwrap()["choices"][0].take();
    let prompt = Vec::from_iter((0..20).map(|at| at * 13 % 256));
    let mut scored = choice(json!({"prompt": prompt, "max_tokens": 1, "prompt_logprobs": 0}));
    let mut drawn = choice(json!({
        "prompt": [1, 2], "max_tokens": 1, "logprobs": 5, "top_k": 3, "temperature": 0.7, "seed": 1,
        "logit_bias": {"65": 20, "66": 19, "67": 18, "68": 17}
    }));
    ([scored["prompt_logprobs"].take(), drawn["logprobs"]["top_logprobs"][0].take()], server.kill())
}

#[test]
fn prompt_logprobs_and_processed_logprobs_download_no_logits() {
    let (([want_scores, want_top], _), ([scores, top], trace)) = (logprobs("cpu"), logprobs("cuda:0"));
    assert!(trace.contains("logprobs") && !trace.contains("a download of"), "{trace}");
    let entries = |of: &Value| Vec::from_iter(of.as_object().unwrap().clone());
    let number = |value: &Value| value.as_f64().unwrap();
    assert_eq!((scores.as_array().unwrap().len(), entries(&top).len()), (20, 3));
    for at in 1..20 {
        let [(token, got), (want_token, want)] = [&scores, &want_scores].map(|it| entries(&it[at]).remove(0));
        let difference = |field: &str| (number(&got[field]) - number(&want[field])).abs();
        // Random weights make the tokens nearly equally likely, so rounding moves a rank.
        assert!(token == want_token && difference("logprob") < 0.03 && difference("rank") <= 10.0, "{got} {want}");
    }
    for (token, want) in entries(&want_top) {
        assert!((number(&top[&token]) - number(&want)).abs() < 0.03, "{top} {want_top}");
    }
}
