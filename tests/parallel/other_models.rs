//! Instances of different models lend to each other, in real processes.

use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::pool::{OWN_TOKENS, lent, recoveries};
use super::{TWO_BY_TWO, assert_close, complete, golden};
use crate::ingress::cluster::{Node, name, until};
use crate::software_gpu::libraries;

/// A golden model with its options.
struct Model {
    name: &'static str,
    dir: TempDir,
    prompt: Vec<u32>,
    options: Vec<&'static str>,
    is_on_gpu: bool,
    /// The tokens of a pool that is too small for the prompt, but can borrow the rest.
    small_pool: usize,
}

impl Model {
    fn new(name: &'static str, kv_dtype: &'static str) -> Self {
        let (model, dir) = golden(name);
        let prompt = model.prompt.iter().cycle().step_by(3).take(210).copied().collect();
        // A sparse model keeps the index keys of the whole prompt in its own pool.
        let small_pool = if name == "deepseek-v3.2" { 2 * OWN_TOKENS } else { OWN_TOKENS };
        Self { name, dir, prompt, options: vec!["--kv-dtype", kv_dtype], is_on_gpu: false, small_pool }
    }

    fn with(mut self, options: &[&'static str]) -> Self {
        self.options.extend(options);
        self
    }

    fn on_gpu(self) -> Self {
        Self { is_on_gpu: true, ..self.with(&["--device", "cuda", "--gpu-self-test", "off", "--max-sequences", "4"]) }
    }

    fn node(&self, cluster: &str, tokens: usize, join: Option<&Node>) -> Node {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        if self.is_on_gpu {
            command.env("LD_LIBRARY_PATH", libraries(&[]));
        }
        let path = self.dir.path().to_str().unwrap();
        let tokens = tokens.to_string();
        let common = ["--model", path, "--served-model-name", self.name, "--kv-tokens", &tokens, "--math", "exact"];
        // Nodes that differ only in their KV type are replicas, and would run each other's requests.
        let placed = ["--chunk-tokens", "48", "--place", "local"];
        Node::serve_with(command, cluster, join, &[&common[..], &placed, &self.options].concat())
    }

    /// The logprobs of the prompt itself, which no tie between two tokens can change.
    fn scores(&self, node: &Node) -> Vec<f64> {
        let request = json!({"prompt": self.prompt, "max_tokens": 3, "echo": true, "logprobs": 0, "temperature": 0});
        let (status, response) = node.post(&request);
        assert_eq!(status, 200, "{response}\n{}", node.log());
        let scores = response["choices"][0]["logprobs"]["token_logprobs"].as_array().unwrap();
        scores[1..self.prompt.len()].iter().map(|score| score.as_f64().unwrap()).collect()
    }
}

fn own_row(node: &Node) -> Value {
    let cluster = node.cluster();
    cluster["instances"].as_array().unwrap().iter().find(|it| it["id"] == cluster["self"]).unwrap().clone()
}

/// Each debtor is too small for its prompt. All borrow at once from `creditor`, and give the logprobs of a lone node.
fn assert_all_borrow(cluster: &str, creditor: &Node, debtors: &[Model], mean_error: f64) {
    let nodes = Vec::from_iter(debtors.iter().map(|model| model.node(cluster, model.small_pool, Some(creditor))));
    std::thread::scope(|scope| {
        for (model, node) in debtors.iter().zip(&nodes) {
            scope.spawn(move || {
                let found = model.scores(node);
                let expected = model.scores(&model.node(&name(), 512, None));
                let errors = found.iter().zip(&expected).map(|(found, expected)| (found - expected).abs());
                let error = errors.sum::<f64>() / found.len() as f64;
                assert!(error <= mean_error, "{}: a mean error of {error}", model.name);
                assert!(recoveries(node) == 0 && !node.log().contains("lost a creditor"), "{}", node.log());
            });
        }
    });
    assert!(creditor.cluster()["control"]["granted"].as_u64() >= Some(debtors.len() as u64));
    until("the loans to be repaid", || lent(creditor) == 0);
}

/// They lend nothing, so that all borrow from the one creditor.
fn debtors(models: &[(&'static str, &'static str)]) -> Vec<Model> {
    models.iter().map(|(name, kv_dtype)| Model::new(name, kv_dtype).with(&["--lend", "0"])).collect()
}

#[test]
fn an_engine_holds_dense_latent_sparse_and_hybrid_models_at_once() {
    for fabric in ["shm", "tcp"] {
        let owner = Model::new("qwen3", "f32").with(&["--fabric", fabric]);
        let cluster = name();
        let creditor = owner.node(&cluster, 32_768, None);
        let before = complete(&creditor, &owner.prompt, 8);
        let mut guests = debtors(&["gemma3", "deepseek-v3", "deepseek-v3.2", "qwen3.5"].map(|name| (name, "f32")));
        guests.push(Model::new("llama3-scaled-tied", "f32").with(TWO_BY_TWO).with(&["--lend", "0"]));
        assert_all_borrow(&cluster, &creditor, &guests, 1e-4);
        // The owner's cached KV is intact.
        let after = complete(&creditor, &owner.prompt, 8);
        assert!(after.0 == before.0 && after.2 > 0, "{before:?} {after:?}");
        assert_close(&after.1, &before.1, "the owner");
    }
}

#[test]
fn a_memory_only_node_holds_all_kv_types_and_block_sizes_at_once() {
    let cluster = name();
    let lender = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "32MiB"]);
    let mut guests = debtors(&[("qwen3", "fp8"), ("qwen3", "f16"), ("deepseek-v3", "bf16")]);
    let large_blocks = Model::new("qwen3", "f32").with(&["--lend", "0", "--block-tokens", "32"]);
    guests.push(Model { small_pool: 2 * OWN_TOKENS, ..large_blocks });
    assert_all_borrow(&cluster, &lender, &guests, 0.02);
}

#[test]
fn a_gpu_checks_each_other_shape_before_it_attends_to_it() {
    let owner = Model::new("qwen3", "bf16").on_gpu();
    let cluster = name();
    let creditor = owner.node(&cluster, 8192, None);
    let guests = debtors(&[("gemma3", "f16"), ("llama3-scaled-tied", "fp8"), ("deepseek-v3", "bf16")]);
    assert_all_borrow(&cluster, &creditor, &guests, 0.05);
    assert!(creditor.log().matches("passed its check for another KV shape").count() >= 3, "{}", creditor.log());

    // No GPU has kernels for KV in f32.
    let wide = Model::new("gemma3", "f32");
    let (status, response) = wide.node(&cluster, OWN_TOKENS, Some(&creditor)).post(&json!({"prompt": wide.prompt}));
    assert_eq!((status, &response["error"]["code"]), (400, &json!("context_length_exceeded")));
}

#[test]
fn a_memory_only_node_caches_the_conversations_of_several_models() {
    let cluster = name();
    let models = debtors(&[("qwen3", "f32"), ("deepseek-v3", "f32")]);
    let lender = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "32MiB"]);
    let mut nodes = Vec::from_iter(models.iter().map(|model| model.node(&cluster, 1024, Some(&lender))));
    let first = Vec::from_iter(models.iter().zip(&nodes).map(|(model, node)| complete(node, &model.prompt, 4)));
    for node in &mut nodes {
        node.signal(Signal::TERM);
        node.wait_for_exit();
    }
    for (model, first) in models.iter().zip(first) {
        let again = complete(&model.node(&cluster, 1024, Some(&lender)), &model.prompt, 4);
        assert!(again.0 == first.0 && again.2 >= 192, "{}: {again:?}", model.name);
    }
}

#[test]
fn status_counts_for_each_model_the_memory_that_it_can_use() {
    // The sparse model's index keys limit it to less than the other node could lend.
    let cases =
        [("deepseek-v3", 160, &[][..]), ("deepseek-v3", 160, &["--isolate-model"]), ("deepseek-v3.2", 4096, &[])];
    for (model, tokens, isolation) in cases {
        let small = Model::new(model, "f32");
        let cluster = name();
        let large = Model::new("qwen3", "f32").with(isolation).node(&cluster, tokens, None);
        let node = small.node(&cluster, OWN_TOKENS, Some(&large));
        let row = own_row(&node);
        let [own, others] = ["model_tokens", "borrowable_tokens"].map(|place| row[place]["total"].as_u64().unwrap());
        assert_eq!(others == 0, !isolation.is_empty());
        let post = |tokens: u64| node.post(&json!({"prompt": vec![5; tokens as usize], "max_tokens": 1})).0;
        assert_eq!([post(own + others - 20), post(own + others + 1)], [200, 400]);

        let status = Command::new(env!("CARGO_BIN_EXE_distkv")).args(["status", "--url", &node.http]).output().unwrap();
        let text = String::from_utf8(status.stdout).unwrap();
        let (summary, table) = text.split_once("TOKENS OF").expect(&text);
        let cells = Vec::from_iter(table.lines().find(|line| line.starts_with(model)).expect(&text).split_whitespace());
        assert_eq!([cells[1], cells[3]], [own.to_string(), others.to_string()]);
        assert!(!summary.lines().next().unwrap().contains("tokens"), "{text}");
    }
}
