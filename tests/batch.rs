//! `distkv batch` records what has made each result, and mixes no others in. `tests/scenarios/batch` tests the rest.

use std::fs;
use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_model::synth::{synth_to, write_tokenizer};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::adapters::{self, LLAMA};
use crate::ingress::cluster::{Node, name, write_private};
use crate::parallel::golden;

const MIXED: &str = "must not be mixed";
const NOT_ON_BASE: &str = "do not run on the base model";

/// A directory with the files `in.jsonl` and `out.jsonl`.
struct Case(TempDir);

impl Case {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Writes a model to the subdirectory `name`, and returns its path.
    fn model(&self, name: &str, seed: u64) -> String {
        let config = json!({
            "model_type": "mistral", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "head_dim": 8,
            "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 260, "max_position_embeddings": 512,
            "sliding_window": 32
        });
        let dir = self.0.path().join(name);
        synth_to(&dir, &config, seed, DType::F32).unwrap();
        write_tokenizer(&dir, 260).unwrap();
        dir.display().to_string()
    }

    fn requests(&self, count: usize, model: Option<&str>) {
        let body = json!({"model": model, "prompt": [1, 2, 3], "max_tokens": 1});
        let line =
            |n: usize| format!("{}\n", json!({"custom_id": n.to_string(), "url": "/v1/completions", "body": body}));
        fs::write(self.0.path().join("in.jsonl"), String::from_iter((0..count).map(line))).unwrap();
    }

    fn records(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.0.path().join("out.jsonl")).unwrap_or_default();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn run(&self, args: &[&str]) -> (bool, String) {
        let mut batch = Command::new(env!("CARGO_BIN_EXE_distkv"));
        batch.args("batch -i in.jsonl -o out.jsonl --threads 1 --no-pin --kv-tokens 512".split(' ')).args(args);
        let output = batch.current_dir(&self.0).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    }

    /// Returns the provenance of the last record.
    #[track_caller]
    fn succeeds(&self, args: &[&str]) -> Value {
        let (has_succeeded, log) = self.run(args);
        assert!(has_succeeded && log.contains(" 0 failed"), "{log}");
        self.records().pop().unwrap()["provenance"].take()
    }

    #[track_caller]
    fn refuses(&self, args: &[&str], reason: &str) {
        let before = self.records();
        let (has_succeeded, log) = self.run(args);
        assert!(!has_succeeded && log.contains(reason), "{log}");
        assert_eq!(self.records(), before);
    }
}

#[test]
fn a_run_resumes_only_with_the_same_weights() {
    let case = Case::new();
    case.requests(1, Some("gpt-4o"));
    let first = case.succeeds(&[&case.model("a", 1)]);
    // The hash is stored in users' files, so it must not change between releases.
    assert_eq!((&first["model"], &first["weights"]), (&json!("gpt-4o"), &json!("bb07c0d2fff60d2c199b56b958d509ec")));
    let retrained = case.model("a", 2);
    case.refuses(&[&retrained], MIXED);
    case.requests(2, Some("gpt-4o"));
    case.refuses(&[&retrained], MIXED);
    let options = ["--kv-dtype", "f32", "--batch-invariant", "--max-model-len", "64", "--enable-training-api"];
    let moved = case.succeeds(&[&[case.model("moved", 1).as_str()], &options[..]].concat());
    assert_eq!((&moved["weights"], case.records().len()), (&first["weights"], 2));
}

#[test]
fn a_run_resumes_only_with_the_same_template_cap_and_sampling() {
    let case = Case::new();
    let model = case.model("a", 1);
    let line = |id: usize| json!({"custom_id": id, "messages": [{"role": "user", "content": "a"}], "max_tokens": 1});
    let write = |lines| fs::write(case.0.path().join("in.jsonl"), (0..lines).map(line).collect::<Value>().to_string());
    let earlier = [&model, "--chat-template", "{{ messages[0].content }}", "--max-output-tokens", "8"];
    write(1).unwrap();
    // The hashes are stored in users' files, so they must not change between releases.
    let expected = json!({"template": "6620d7a44336ba41", "sampling": "24fc46e35f7489db", "max_output_tokens": 8});
    assert_eq!(case.succeeds(&earlier)["settings"], expected);
    write(2).unwrap();
    for (change, reason) in [
        (&["--chat-template", "{{ messages[0].content }}!", "--retry-failed"][..], "another chat template"),
        (&["--chat-template-kwargs", r#"{"enable_thinking": false}"#], "another chat template"),
        (&["--override-generation-config", r#"{"top_k": 3}"#], "other default sampling"),
        (&["--max-output-tokens", "9"], "--max-output-tokens 8"),
        (&["--max-output-tokens", "7", "--retry-failed"], "--max-output-tokens 8"),
    ] {
        case.refuses(&[&earlier, change].concat(), reason);
    }
    case.succeeds(&earlier);
    assert_eq!(Vec::from_iter(case.records().iter().map(|record| record["custom_id"].clone())), [0, 1]);
}

#[test]
fn responses_that_were_cut_off_are_counted_and_can_run_again() {
    let case = Case::new();
    let model = case.model("a", 1);
    let write = |max_tokens: usize| {
        // The second line ends by itself.
        let lines = [
            json!({"prompt": [1], "max_tokens": max_tokens, "ignore_eos": true}),
            json!({"prompt": [2], "max_tokens": 2, "logit_bias": {"97": 100}, "stop_token_ids": [97]}),
        ];
        fs::write(case.0.path().join("in.jsonl"), json!(lines).to_string()).unwrap();
    };
    let last_line = |args: &[&str]| case.run(args).1.lines().last().unwrap().to_owned();
    write(3);
    for _ in 0..2 {
        assert!(last_line(&[&model, "--max-output-tokens", "2"]).contains("a token limit has cut off 1 "));
    }
    write(5);
    case.refuses(&[&model, "--max-output-tokens", "2"], "replace it with --retry-failed");
    let complete = case.records().into_iter().find(|record| record["custom_id"] == "line-2").unwrap();
    assert!(last_line(&[&model, "--retry-failed"]).contains("1 in this run"));
    let records = case.records();
    assert_eq!(records[0], complete);
    assert_eq!(records[1]["response"]["body"]["usage"]["completion_tokens"], 5);
    case.succeeds(&[&model]);
}

#[test]
fn results_that_were_cut_off_stay_if_their_model_is_not_served() {
    let case = Case::new();
    let first = case.model("a", 1);
    let second = case.model("b", 2);
    let line = |model: &str| json!({"model": model, "prompt": [1], "max_tokens": 1, "ignore_eos": true});
    fs::write(case.0.path().join("in.jsonl"), json!([line("a"), line("b")]).to_string()).unwrap();
    assert!(case.run(&[&first]).0);
    case.refuses(&[&second, "--retry-failed"], "would remove results of the model `a`");
    assert_eq!(case.records().len(), 2);
}

#[test]
fn a_run_keeps_within_the_limits_of_its_key() {
    let case = Case::new();
    let keys = case.0.path().join("keys");
    write_private(&keys, "alice-0123456789abcdef models=a concurrent=2\n");
    let models = [case.model("a", 1), case.model("b", 2)];
    let options = ["--api-key-file", keys.to_str().unwrap(), "--kv-tokens", "512"];
    let node = Node::serve(&name(), None, &[&[&*models[0], &*models[1]], &options[..]].concat());
    let line = |id: usize| json!({"model": if id == 7 { "b" } else { "a" }, "prompt": [1], "max_tokens": 4});
    fs::write(case.0.path().join("in.jsonl"), (0..40).map(line).collect::<Value>().to_string()).unwrap();
    let (has_succeeded, log) = case.run(&["--url", &node.http, "--api-key", "alice-0123456789abcdef"]);
    assert!(has_succeeded && log.contains("40/40 done, 1 failed"), "{log}");
    let failed = case.records().into_iter().find(|record| !record["error"].is_null()).unwrap();
    assert_eq!((&failed["custom_id"], &failed["error"]["code"]), (&json!("line-8"), &json!("model_not_allowed")));
    let metrics = node.get("/metrics");
    assert!(metrics.contains("status=\"403\"") && !metrics.contains("status=\"429\""), "{metrics}");
}

#[test]
fn plain_lines_run_and_a_file_of_errors_fails() {
    let case = Case::new();
    let model = case.model("a", 1);
    let input = case.0.path().join("in.jsonl");
    fs::write(&input, "{\"prompt\": [1], \"max_tokens\": 1, \"temperature\": -1}\n{\"text\": \"a\"}\n").unwrap();
    let (has_succeeded, log) = case.run(&[&model]);
    assert!(!has_succeeded && log.contains("every request has failed"), "{log}");
    assert_eq!(log.matches("the first error is in line").count(), 1, "{log}");

    fs::remove_file(case.0.path().join("out.jsonl")).unwrap();
    let lines = [
        json!({"prompt": "a", "max_tokens": 1}),
        json!({"custom_id": "own", "messages": [{"role": "user", "content": "a"}], "max_tokens": 1}),
    ];
    fs::write(&input, lines.map(|line| format!("{line}\n")).concat()).unwrap();
    case.succeeds(&[&model, "--chat-template", "{{ messages[0].content }}"]);
    let kind = |record: &Value| format!("{} {}", record["custom_id"], record["response"]["body"]["object"]);
    let mut kinds = Vec::from_iter(case.records().iter().map(kind));
    kinds.sort();
    assert_eq!(kinds, [r#""line-1" "text_completion""#, r#""own" "chat.completion""#]);
}

#[test]
fn a_run_at_a_url_follows_the_weights_that_a_trainer_loads() {
    let case = Case::new();
    let old = case.model("old", 1);
    let new = case.model("new", 2);
    case.requests(1, None);
    let first = case.succeeds(&[&new]);
    let node = Node::start(old.as_ref(), &name(), 512, None, &["--enable-training-api"]);
    case.requests(2, None);
    case.refuses(&["--url", &node.http], MIXED);
    assert_eq!(node.post_to("/update_weights", &json!({"weight_dir": new})).0, 200);
    assert_eq!(case.succeeds(&["--url", &node.http])["weights"], first["weights"]);
}

#[test]
fn requests_for_an_adapter_run_only_on_that_adapter() {
    let case = Case::new();
    let (_, dir) = golden(LLAMA);
    let base = dir.path().to_str().unwrap();
    let module = format!("sql={}", adapters::path(LLAMA, "a").display());
    let node = Node::start(dir.path(), &name(), 512, None, &["--enable-lora", "--served-model-name", "base"]);
    case.requests(1, Some("sql"));
    case.refuses(&[base, "--enable-lora"], NOT_ON_BASE);
    case.refuses(&["base", "--url", &node.http], NOT_ON_BASE);
    let first = case.succeeds(&[base, "--enable-lora", "--lora-modules", &module]);
    assert!(first["adapter"].is_string(), "{first}");

    case.requests(2, Some("sql"));
    case.refuses(&[base], MIXED);
    adapters::load(&node, "sql", &adapters::path(LLAMA, "b"));
    case.refuses(&["--url", &node.http], MIXED);
    adapters::load(&node, "sql", &adapters::path(LLAMA, "a"));
    assert_eq!(case.succeeds(&["--url", &node.http]), first);
}

#[test]
fn the_output_of_an_earlier_release_resumes() {
    let case = Case::new();
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/batch-0.3.0");
    ["in.jsonl", "out.jsonl"]
        .iter()
        .for_each(|file| _ = fs::copy(sample.join(file), case.0.path().join(file)).unwrap());
    let earlier = case.records();
    let (has_succeeded, log) = case.run(&[&case.model("tiny", 1)]);
    assert!(has_succeeded && log.contains("4/4 done, 1 failed; 1 in this run"), "{log}");
    assert_eq!(case.records()[..3], earlier);
}
