//! Logprobs that a GPU computes without sending its logits to the host.

use serde_json::{Value, json};

use super::{AMPERE, complete, distkv, libraries, model_with};
use crate::common::server::Server;

/// What the software GPU's trace says of a copy to the host.
const DOWNLOAD: &str = "a download of";

/// A prompt's logprobs, a sampled token's processed ones, and the log from the first request on.
fn logprobs(options: &str, alternatives: u32) -> ([Value; 2], String) {
    let (folder, mut command) = (tempfile::tempdir().unwrap(), distkv());
    command.arg("serve").args(options.split(' ')).arg(model_with(folder.path(), 2, 64));
    command.args("--port 0 --kv-tokens 256 --chunk-tokens 16 --max-sequences 8 --kv-dtype f16".split(' '));
    command.args("--logprobs-mode processed_logprobs --max-logprobs 21 --step-timeout-ms 0".split(' '));
    command.env("LD_LIBRARY_PATH", libraries(AMPERE)).envs([("CUDA_VISIBLE_DEVICES", "0"), ("FAKE_CUDA_TRACE", "1")]);
    let mut server = Server::start(command);
    server.said.clear();
    let choice =
        |body: Value| serde_json::from_reader::<_, Value>(complete(&server, &body)).unwrap()["choices"][0].take();
    let prompt = Vec::from_iter((0..20).map(|at| at * 13 % 256));
    let mut scored = choice(json!({"prompt": prompt, "max_tokens": 1, "prompt_logprobs": 0}));
    let mut drawn = choice(json!({
        "prompt": [1, 2], "max_tokens": 1, "logprobs": alternatives, "top_k": 3, "temperature": 0.7, "seed": 1,
        "logit_bias": {"65": 20, "66": 19, "67": 18, "68": 17}
    }));
    assert_eq!(server.terminate(), Some(0));
    let top = drawn["logprobs"]["top_logprobs"][0].take();
    ([scored["prompt_logprobs"].take(), top], std::mem::take(&mut server.said))
}

#[test]
fn logprobs_download_no_logits_unless_the_alternatives_are_too_many() {
    let ([want_scores, want_top], _) = logprobs("--device cpu", 5);
    let entries = |of: &Value| Vec::from_iter(of.as_object().unwrap().clone());
    let number = |value: &Value| value.as_f64().unwrap();
    // With stages, another process than the leader samples.
    for (layout, alternatives) in [("", 5), (" -pp 2 --experimental-gpu-kernels", 5), ("", 21)] {
        let ([scores, top], trace) = logprobs(&format!("--device cuda{layout}"), alternatives);
        assert_eq!(trace.contains(DOWNLOAD), alternatives > 20, "{layout}: {trace}");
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
}
