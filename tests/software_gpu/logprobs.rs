//! Logprobs that a GPU computes without sending its logits to the host.

use std::collections::BTreeMap;
use std::io::Read;

use serde_json::{Value, json};

use super::{AMPERE, HOPPER, complete, distkv, libraries, model_with};
use crate::common::server::Server;

/// What the software GPU's trace says of a copy to the host.
const DOWNLOAD: &str = "a download of";

/// A node whose log begins after its start. A step has 8 rows of logits.
fn serve(folder: &tempfile::TempDir, options: &str) -> Server {
    let mut command = distkv();
    command.arg("serve").args(options.split(' ')).arg(model_with(folder.path(), 2, 64));
    command.args("--port 0 --kv-tokens 1024 --chunk-tokens 32 --max-sequences 8 --kv-dtype f16".split(' '));
    command.args("--logprobs-mode processed_logprobs --max-logprobs 21 --step-timeout-ms 0".split(' '));
    let (gpu, capability) = if options.contains("--batch-invariant") { (HOPPER, "90") } else { (AMPERE, "80") };
    command.env("FAKE_CUDA_CAPABILITY", capability);
    command.env("LD_LIBRARY_PATH", libraries(gpu)).envs([("CUDA_VISIBLE_DEVICES", "0"), ("FAKE_CUDA_TRACE", "1")]);
    let mut server = Server::start(command);
    server.said.clear();
    server
}

/// The GPU's trace of `requests`, and their result.
fn traced<T>(options: &str, requests: impl FnOnce(&Server) -> T) -> (T, String) {
    let folder = tempfile::tempdir().unwrap();
    let mut server = serve(&folder, options);
    let result = requests(&server);
    assert_eq!(server.terminate(), Some(0));
    (result, std::mem::take(&mut server.said))
}

fn choice(server: &Server, body: Value) -> Value {
    serde_json::from_reader::<_, Value>(complete(server, &body)).unwrap()["choices"][0].take()
}

/// How often each kernel was launched.
fn launches(trace: &str) -> BTreeMap<&str, usize> {
    let names = trace.lines().filter(|line| line.contains(" blocks of ")).filter_map(|line| line.split(':').next());
    names.fold(BTreeMap::new(), |mut counts, name| {
        *counts.entry(name).or_default() += 1;
        counts
    })
}

/// A prompt's logprobs and a sampled token's processed ones.
fn logprobs(server: &Server, alternatives: u32) -> [Value; 2] {
    let prompt = Vec::from_iter((0..20).map(|at| at * 13 % 256));
    let mut scored = choice(server, json!({"prompt": prompt, "max_tokens": 1, "prompt_logprobs": 0}));
    let mut drawn = choice(
        server,
        json!({
            "prompt": [1, 2], "max_tokens": 1, "logprobs": alternatives, "top_k": 3, "temperature": 0.7, "seed": 1,
            "logit_bias": {"65": 20, "66": 19, "67": 18, "68": 17}
        }),
    );
    [scored["prompt_logprobs"].take(), drawn["logprobs"]["top_logprobs"][0].take()]
}

#[test]
fn logprobs_download_no_logits_unless_the_alternatives_are_too_many() {
    let ([want_scores, want_top], _) = traced("--device cpu", |server| logprobs(server, 5));
    let entries = |of: &Value| Vec::from_iter(of.as_object().unwrap().clone());
    let number = |value: &Value| value.as_f64().unwrap();
    // With stages, another process than the leader samples.
    let [stages, tensor] = [" -pp 2 --experimental-gpu-kernels", " -tp 2 --experimental-gpu-kernels"];
    for (layout, alternatives) in [("", 5), (stages, 5), (tensor, 5), ("", 21), (tensor, 21)] {
        let ([scores, top], trace) = traced(&format!("--device cuda{layout}"), |server| logprobs(server, alternatives));
        // A rank that reads nothing waits for its step with an empty download.
        let has_download = trace.split(DOWNLOAD).skip(1).any(|rest| !rest.starts_with(" 0 bytes"));
        assert_eq!(has_download, alternatives > 20, "{layout}: {trace}");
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

#[test]
fn a_scored_prompt_takes_the_steps_of_any_other_and_an_embedding_no_logits() {
    let prompt = Vec::from_iter((0..30).map(|at| at * 13 % 256));
    let trace = |route: &str, body: Value| {
        let post = |server: &Server| {
            let request = ureq::post(format!("{}/v1/{route}", server.url)).header("content-type", "application/json");
            request.send(&body.to_string()).unwrap().into_body().read_to_string().unwrap()
        };
        traced(if route == "embeddings" { "--device cuda --convert embed" } else { "--device cuda" }, post).1
    };
    let plain = trace("completions", json!({"prompt": prompt, "max_tokens": 1, "temperature": 0}));
    let scored =
        trace("completions", json!({"prompt": prompt, "max_tokens": 1, "temperature": 0, "prompt_logprobs": 5}));
    let plain = launches(&plain);
    let scored = launches(&scored);
    let of_steps = |(name, _): &(&&str, &usize)| name.starts_with("attention") || name.starts_with("embed");
    assert!(plain.iter().filter(of_steps).eq(scored.iter().filter(of_steps)), "{plain:?} {scored:?}");
    assert_eq!((plain.iter().filter(of_steps).count() >= 2, scored["logprobs"]), (true, 4), "{scored:?}");

    let embedded = trace("embeddings", json!({"input": prompt}));
    let downloads = Vec::from_iter(embedded.lines().filter(|line| line.starts_with(DOWNLOAD)));
    assert_eq!(downloads, ["a download of 128 bytes"]);
    assert!(plain.contains_key("argmax") && !launches(&embedded).contains_key("argmax"), "{embedded}");
}

#[test]
fn requests_for_logprobs_leave_the_others_of_their_batch_on_the_gpu() {
    let long = json!({
        "prompt": [5, 6, 7], "max_tokens": 300, "ignore_eos": true, "seed": 3, "stream": true, "return_token_ids": true
    });
    let tokens = |events: String| {
        let chunks = events.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
        Vec::from_iter(
            chunks.flat_map(|chunk| chunk["choices"][0]["token_ids"].as_array().cloned().unwrap_or_default()),
        )
    };
    let ([alone, beside], trace) = traced("--device cuda --batch-invariant", |server| {
        [false, true].map(|has_company| {
            let mut stream = complete(server, &long);
            let mut events = String::new();
            if has_company {
                logprobs(server, 21);
            }
            stream.read_to_string(&mut events).unwrap();
            tokens(events)
        })
    });
    assert!(alone.len() == 300 && alone == beside, "{alone:?} {beside:?}");
    // Only the row that has 21 logprobs is read, and the step's other row is sampled right afterwards.
    let downloads = Vec::from_iter(trace.split(DOWNLOAD).skip(1).map(|rest| rest.lines().take(2).collect::<String>()));
    assert!(
        matches!(&downloads[..], [only] if only.starts_with(" 1280 bytessample") && only.contains(" x 2 x ")),
        "{downloads:?}"
    );
}
