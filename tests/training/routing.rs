//! `routed_experts`, against the routers of transformers (`scripts/goldens_routing.py`).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::*;

pub const OPTIONS: [&str; 2] = ["--enable-training-api", "--enable-return-routed-experts"];
const GENERATED: usize = 24;

/// For each token of a golden model's prompt and its greedy continuation: the experts of all layers.
pub fn expected_rows(model: &str) -> Vec<Vec<u8>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/routing.json");
    let all: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    all[model].as_array().unwrap().iter().map(|row| STANDARD.decode(row.as_str().unwrap()).unwrap()).collect()
}

/// The rows of a choice's NumPy file.
pub fn rows(choice: &Value) -> Vec<Vec<u8>> {
    let file = STANDARD.decode(choice["routed_experts"].as_str().unwrap()).unwrap();
    let (header, data) = file[10..].split_at(u16::from_le_bytes([file[8], file[9]]).into());
    let shape = std::str::from_utf8(header).unwrap().split(['(', ')']).nth(1).unwrap();
    let shape: Vec<usize> = shape.split(", ").map(|size| size.parse().unwrap()).collect();
    assert_eq!(data.len(), shape.iter().product::<usize>());
    data.chunks(shape[1] * shape[2]).map(Vec::from).collect()
}

struct Mixture(GoldenModel, TempDir);

impl Mixture {
    fn new(name: &str) -> Self {
        let golden = GoldenModel::named(name);
        let dir = tempfile::tempdir().unwrap();
        synth_to(dir.path(), &golden.config, golden.seed, DType::F32).unwrap();
        write_tokenizer(dir.path(), 320).unwrap();
        Self(golden, dir)
    }

    fn node(&self, (cluster, join): (&str, Option<&Node>), tokens: usize, args: &[&str]) -> Node {
        Node::start(self.1.path(), cluster, tokens, join, &[&OPTIONS, args].concat())
    }

    /// Continues the prompt and `given` greedy tokens. Returns the number of cached tokens.
    #[track_caller]
    fn assert_matches(&self, node: &Node, given: usize, start: usize) -> u64 {
        let GoldenModel { name, prompt, greedy, .. } = &self.0;
        let sampling = json!({"max_tokens": GENERATED, "temperature": 0, "ignore_eos": true, "routed_experts_prompt_start": start});
        let reply = call(
            node,
            GENERATE,
            json!({"token_ids": ([prompt, &greedy[..given]].concat()), "sampling_params": sampling}),
        );
        let end = prompt.len() + given + GENERATED - 1;
        assert_eq!(rows(&reply["choices"][0]), expected_rows(name)[start..end], "{name}");
        reply["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
    }
}

#[test]
fn routed_experts_match_transformers_also_after_cache_hits() {
    for model in ["granite-moe", "deepseek-v3", "gemma4-moe", "qwen3-next", "nemotron3"].map(Mixture::new) {
        let node = model.node((&name(), None), 2048, &["--chunk-tokens", "24"]);
        // A stream leaves KV in the cache, but not its experts.
        let body = json!({"prompt": model.0.prompt, "max_tokens": 1, "ignore_eos": true, "stream": true});
        node.stream(body).finish();
        let hits = [(0, 70), (0, 0), (0, 0), (GENERATED + 1, 0), (GENERATED + 1, 99)];
        let hits = hits.map(|(given, start)| model.assert_matches(&node, given, start));
        if model.0.name == "granite-moe" {
            assert_eq!(hits, [64, 0, 64, 96, 96]);
        }
    }
}

#[test]
fn routed_experts_combine_with_ranks_speculation_loans_and_forwarding() {
    let model = Mixture::new("granite-moe");
    let draft = model.1.path().to_str().unwrap();
    for args in [&["-tp", "2"][..], &["--draft-model", draft, "--always-speculate"]] {
        model.assert_matches(&model.node((&name(), None), 2048, args), 0, 0);
    }
    for (of_other, of_node) in
        [(&["--lend", "0"][..], &[][..]), (&[], &["--place", "local", "--split-steps", "always"])]
    {
        let cluster = name();
        let other = model.node((&cluster, None), 2048, of_other);
        let node = model.node((&cluster, Some(&other)), 64, of_node);
        node.wait_for_peers(if of_node.is_empty() { 2 } else { 1 });
        std::thread::scope(|scope| {
            _ = [0, 3].map(|start| {
                let model = &model;
                let node = &node;
                scope.spawn(move || model.assert_matches(node, 0, start))
            })
        });
    }
}

#[test]
fn routed_experts_are_refused_where_they_cannot_be_reported() {
    let model = Mixture::new("granite-moe");
    let dense = Case::new();
    for (dir, more, expected) in
        [(model.1.path(), &["-pp", "2"][..], "pipeline stages"), (&dense.checkpoint(0), &[], "not a mixture")]
    {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        let output = command.arg("serve").arg(dir).args(["--port", "0"]).args(OPTIONS).args(more).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
    let body = json!({"prompt": [1, 2], "routed_experts_prompt_start": 2});
    assert_error(model.node((&name(), None), 256, &[]).post(&body), 400, "routed_experts_prompt_start");
}
