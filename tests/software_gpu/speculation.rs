//! Speculative decoding on a GPU, which samples the rows of a proposal itself.

use std::path::Path;

use serde_json::{Value, json};

use super::shares::node;
use super::{complete, model_with};
use crate::common::server::Server;
use crate::ingress::cluster::name;
use crate::speculation::{counts, requests};

pub(super) fn counts_of(server: &Server) -> (u64, u64) {
    counts(&ureq::get(format!("{}/metrics", server.url)).call().unwrap().body_mut().read_to_string().unwrap())
}

/// The texts of requests of every kind, and the proposed and accepted tokens.
fn run(model: &Path, arguments: &str) -> (Vec<Value>, (u64, u64)) {
    let server = node(model, &name(), None, &format!("--kv-tokens 512 {arguments}"));
    let grammar = json!({"prompt": "a", "max_tokens": 60, "seed": 3, "structured_outputs": {"regex": "(q7z3[xy]){5}"}});
    let text = |request: &Value| {
        serde_json::from_reader::<_, Value>(complete(&server, request)).unwrap()["choices"][0]["text"].take()
    };
    let texts = requests(24).iter().chain([&grammar]).map(text).collect();
    (texts, counts_of(&server))
}

#[test]
fn proposals_do_not_change_the_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let model = model_with(folder.path(), 2, 64);
    let (expected, _) = run(&model, "--speculative-tokens 0");
    for arguments in [String::new(), "-pp 2".into(), format!("--draft-model {}", model.display())] {
        let (found, (proposed, accepted)) =
            run(&model, format!("--always-speculate --speculative-tokens 3 {arguments}").trim());
        assert_eq!(found, expected, "{arguments}");
        assert!(accepted > 10 && proposed > accepted + 10, "{arguments}: {accepted} of {proposed}");
    }
}

#[test]
fn a_lone_request_gets_the_same_proposals_and_logprobs_every_time() {
    let folder = tempfile::tempdir().unwrap();
    let draft_folder = tempfile::tempdir().unwrap();
    let model = model_with(folder.path(), 2, 256);
    let draft = model_with(draft_folder.path(), 1, 32);
    let mut request = requests(24).swap_remove(1);
    // A prompt of less than a block leaves the cache without a hit for the next request.
    request["prompt"].as_array_mut().unwrap().truncate(15);
    for arguments in [String::new(), format!("--draft-model {}", draft.display())] {
        let server = node(&model, &name(), None, format!("--kv-tokens 512 {arguments}").trim());
        let run = || {
            let before = counts_of(&server);
            let choices = serde_json::from_reader::<_, Value>(complete(&server, &request)).unwrap()["choices"].take();
            let after = counts_of(&server);
            (after.0 - before.0, after.1 - before.1, choices)
        };
        // The engine has timed enough steps for a model of their cost by the last run, but not in the first.
        let expected = run();
        assert!(expected.1 > 0 && expected.0 > expected.1, "{arguments}: {expected:?}");
        (0..3).for_each(|_| assert_eq!(run(), expected, "{arguments}"));
    }
}

/// With 8 rows per sequence, the GPU itself attends to the host tier, as it does in prefill.
#[test]
fn long_proposals_are_verified_against_kv_in_host_memory() {
    let folder = tempfile::tempdir().unwrap();
    let options = "--kv-tokens 96 --host-kv-memory 1MiB --always-speculate --speculative-tokens 7";
    let server = node(&model_with(folder.path(), 2, 64), &name(), None, options);
    let request = json!({"prompt": vec![5; 150], "max_tokens": 48, "temperature": 0, "logit_bias": {"5": 100}});
    let response: Value = serde_json::from_reader(complete(&server, &request)).unwrap();
    assert_eq!(response["usage"]["completion_tokens"], 48, "{response}");
    assert!(counts_of(&server).1 >= 4 * 7, "too few steps verified 7 tokens");
}
