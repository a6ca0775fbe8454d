//! Speculative decoding on a GPU, which samples the rows of a proposal itself.

use std::path::Path;

use serde_json::{Value, json};

use super::shares::node;
use super::{complete, model_with};
use crate::ingress::cluster::name;
use crate::speculation::{counts, requests};

/// The texts of requests of every kind, and the proposed and accepted tokens.
fn run(model: &Path, arguments: &str) -> (Vec<Value>, (u64, u64)) {
    let server = node(model, &name(), None, &format!("--kv-tokens 512 {arguments}"));
    let grammar = json!({"prompt": "a", "max_tokens": 60, "seed": 3, "structured_outputs": {"regex": "(q7z3[xy]){5}"}});
    let text = |request: &Value| {
        serde_json::from_reader::<_, Value>(complete(&server, request)).unwrap()["choices"][0]["text"].take()
    };
    let texts = requests(24).iter().chain([&grammar]).map(text).collect();
    let metrics = ureq::get(format!("{}/metrics", server.url)).call().unwrap().body_mut().read_to_string().unwrap();
    (texts, counts(&metrics))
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
