//! Loading and replacing adapters in clusters of real processes.

use std::path::Path;
use std::process::Command;

use distkv_model::adapter::PEFT_FILES;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{BASE, Completion, LLAMA, assert_error, expected, load, path};
use crate::common::golden::GoldenModel;
use crate::ingress::cluster::{Node, name, until};
use crate::parallel::cache::hits;
use crate::parallel::{TWO_BY_TWO, golden};
use crate::speculation::counts;

const LOAD: &str = "/v1/load_lora_adapter";

/// A model, and the name of its cluster.
struct Case(GoldenModel, TempDir, String);

impl Case {
    fn new(model: &str) -> Self {
        let (model, dir) = golden(model);
        Self(model, dir, name())
    }

    fn node(&self, join: Option<&Node>, args: &[&str]) -> Node {
        Node::start(self.1.path(), &self.2, 2048, join, &[&["--enable-lora", "--place", "local"], args].concat())
    }

    fn post(&self, node: &Node, name: &str) -> (u16, Value) {
        node.post(&json!({
            "model": (name != BASE).then_some(name), "prompt": self.0.prompt, "max_tokens": 16, "temperature": 0,
            "ignore_eos": true, "logprobs": true, "return_token_ids": true
        }))
    }

    /// Asserts that `name` gives the results of `adapter`. Returns the number of cached tokens.
    #[track_caller]
    fn check(&self, node: &Node, name: &str, adapter: &str) -> u64 {
        let (status, response) = self.post(node, name);
        assert!(status == 200 && (name == BASE || response["model"] == name), "{response}");
        let choice = &response["choices"][0];
        let found = json!({"greedy": choice["token_ids"], "logprobs": choice["logprobs"]["token_logprobs"]});
        let found: Completion = serde_json::from_value(found).unwrap();
        found.assert_matches(&expected(&self.0.name)[adapter], &format!("{}/{adapter}", self.0.name));
        response["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0)
    }

    /// Loads all adapters, and requests them and the base model at once.
    fn check_all(&self, node: &Node) {
        let names: Vec<_> = expected(&self.0.name).into_keys().collect();
        names.iter().filter(|name| *name != BASE).for_each(|name| load(node, name, &path(&self.0.name, name)));
        std::thread::scope(|scope| names.iter().for_each(|name| _ = scope.spawn(|| self.check(node, name, name))));
    }
}

fn copy(adapter: &str, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    PEFT_FILES.iter().for_each(|file| _ = std::fs::copy(path(LLAMA, adapter).join(file), to.join(file)).unwrap());
}

fn adapters(node: &Node) -> Vec<Value> {
    let models: Value = serde_json::from_str(&node.get("/v1/models")).unwrap();
    let adapters = models["data"].as_array().unwrap().iter().filter(|it| it["parent"] == models["data"][0]["id"]);
    adapters.map(|adapter| adapter["id"].clone()).collect()
}

#[test]
fn tensor_and_pipeline_parallelism_match_peft() {
    let models = crate::common::variants(&["phi4", "qwen3-next", "deepseek-v3"], &[LLAMA, "qwen3.5-moe"]);
    for case in models.into_iter().map(Case::new) {
        case.check_all(&case.node(None, &[TWO_BY_TWO, &["--chunk-tokens", "32", "--max-loras", "3"]].concat()));
    }
}

#[test]
fn ranks_that_divide_tokens_match_peft() {
    for case in ["phi4", "qwen3-next"].map(Case::new) {
        case.check_all(&case.node(None, &[crate::parallel::DIVIDED, &["--max-loras", "3"]].concat()));
    }
}

#[test]
fn speculation_matches_peft() {
    let case = Case::new(LLAMA);
    let node = case.node(None, &["--always-speculate", "--draft-model", case.1.path().to_str().unwrap()]);
    case.check_all(&node);
    // Together, these requests may be too many for the draft model. It always drafts for one that runs alone.
    expected(LLAMA).into_keys().for_each(|name| _ = case.check(&node, &name, &name));
    let (proposed, accepted) = counts(&node.get("/metrics"));
    assert!(accepted > 0 && proposed > accepted, "{accepted} of {proposed}");
}

#[test]
fn a_load_reaches_every_instance_and_those_that_join_later() {
    let case = Case::new(LLAMA);
    let dir = tempfile::tempdir().unwrap();
    let first = case.node(None, &["--lora-modules", &format!("fixed={}", path(LLAMA, "a.gguf").display())]);
    // Like another kind of device, this option gives an instance another fingerprint.
    let second = case.node(Some(&first), &["-tp", "2", "--batch-invariant"]);
    for (adapter, coordinator) in [("b", &first), ("c", &second)] {
        copy(adapter, dir.path());
        load(coordinator, "policy", dir.path());
        assert_eq!(case.check(&second, "policy", adapter), 0);
        case.check(&first, "policy", adapter);
    }
    drop((dir, second));
    let late = case.node(Some(&first), &[]);
    assert_eq!(adapters(&late), ["fixed", "policy"]);
    case.check(&late, "policy", "c");
    case.check(&late, "fixed", "a");

    let unload = || late.post_to("/v1/unload_lora_adapter", &json!({"lora_name": "policy"}));
    assert_eq!(unload().0, 200);
    assert_error(unload(), 404, "cannot be found");
    assert_error(case.post(&first, "policy"), 404, "policy");
    assert_eq!(adapters(&first), ["fixed"]);
}

#[test]
fn a_load_or_an_unload_may_be_sent_to_every_node() {
    let case = Case::new(LLAMA);
    let first = case.node(None, &[]);
    let nodes = [&case.node(Some(&first), &[]), &case.node(Some(&first), &[]), &first];
    for (round, route) in (0..10).flat_map(|round| [(round, LOAD), (round, "/v1/unload_lora_adapter")]) {
        let post = |node: &Node| node.post_to(route, &json!({"lora_name": "policy", "lora_path": path(LLAMA, "a")}));
        // The calls overlap, or the first has returned before the others arrive.
        let replies = match round % 2 {
            0 => std::thread::scope(|scope| nodes.map(|node| scope.spawn(|| post(node))).map(|it| it.join().unwrap())),
            _ => nodes.map(post),
        };
        assert!(replies.iter().all(|(status, _)| *status == 200), "{replies:?}");
        assert!(nodes.iter().all(|node| adapters(node).len() == usize::from(route == LOAD)));
        assert_ne!(post(&first).0, 200, "a second call to one node is a new one");
    }
}

#[test]
fn a_node_that_joins_with_an_older_adapter_does_not_bring_it_back() {
    let case = Case::new(LLAMA);
    let dir = tempfile::tempdir().unwrap();
    let first = case.node(None, &["--lora-modules", &format!("policy={}", path(LLAMA, "a").display())]);
    load(&first, "policy", &path(LLAMA, "b"));
    copy("a", dir.path());
    let second = case.node(Some(&first), &["--lora-modules", &format!("policy={}", dir.path().display())]);
    case.check(&second, "policy", "b");
    case.check(&first, "policy", "b");
}

#[test]
fn a_node_that_joins_replaces_an_adapter_whose_files_have_changed() {
    let case = Case::new(LLAMA);
    let dir = tempfile::tempdir().unwrap();
    let module = ["--lora-modules", &format!("policy={}", dir.path().display())];
    copy("a", dir.path());
    let first = case.node(None, &module);
    copy("b", dir.path());
    let second = case.node(Some(&first), &module);
    case.check(&second, "policy", "b");
    case.check(&first, "policy", "b");
}

#[test]
fn a_node_that_wakes_takes_its_own_copy_of_an_adapter_that_no_peer_can_send() {
    let case = Case::new(LLAMA);
    let first = case.node(None, &["--enable-sleep-mode"]);
    load(&first, "policy", &path(LLAMA, "c"));
    // This instance knows of the adapter, whose rank is too high for it.
    let args = ["--model", case.1.path().to_str().unwrap(), "--enable-lora", "--max-lora-rank", "4"];
    let args = [&args[..], &["--kv-tokens", "2048", "--math", "exact", "--kv-dtype", "f32"]].concat();
    let command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let has_failed = |line: &str| line.contains("not ready until");
    let _second = Node::serve_until(command, &case.2, Some(&first), &args, has_failed);
    for route in ["/sleep", "/wake_up"].repeat(3) {
        let (status, body) = first.post_to(route, &json!({}));
        assert_eq!(status, 200, "{route}: {body}");
    }
    case.check(&first, "policy", "c");
    assert!(!first.log().contains("cannot fetch"), "{}", first.log());
}

#[test]
fn the_disk_cache_follows_the_content_and_not_the_name() {
    let case = Case::new(LLAMA);
    let dir = tempfile::tempdir().unwrap();
    let adapter_dir = dir.path().join("adapter");
    let disk = dir.path().join("kv");
    for (name, adapter, is_hit) in
        [("policy", "a", false), ("policy", "b", false), ("other", "a", true), ("policy", "b", true)]
    {
        let mut node = case.node(None, &["--kv-disk", disk.to_str().unwrap()]);
        copy(adapter, &adapter_dir);
        load(&node, name, &adapter_dir);
        let cached = case.check(&node, name, adapter);
        assert_eq!((cached > 0, cached), (is_hit, hits(&node, "disk")), "{name}={adapter}");
        node.signal(Signal::TERM);
        assert!(node.wait_for_exit().success());
    }
}

#[test]
fn a_request_keeps_the_adapter_that_it_began_with() {
    let case = Case::new(LLAMA);
    let node = case.node(None, &["--enable-training-api", "--max-loras", "1"]);
    load(&node, "policy", &path(LLAMA, "a"));
    assert_eq!(node.post_to("/pause?mode=keep", &json!({})).0, 200);
    std::thread::scope(|scope| {
        for (waiting, adapter, next) in [(1, "a", "b"), (2, "b", "c")] {
            scope.spawn(|| case.check(&node, "policy", adapter));
            until("the request to wait", || node.busy() == waiting);
            load(&node, "policy", &path(LLAMA, next));
        }
        assert_eq!(node.post_to("/resume", &json!({})).0, 200);
    });
    case.check(&node, "policy", "c");
}

#[test]
fn a_failed_load_has_a_clear_error_and_changes_nothing() {
    let case = Case::new(LLAMA);
    let truncated = tempfile::tempdir().unwrap();
    let first = case.node(None, &["--served-model-name", "llama"]);
    let second = case.node(Some(&first), &["--max-lora-rank", "4"]);
    load(&first, "policy", &path(LLAMA, "a"));
    copy("a", truncated.path());
    std::fs::File::options().write(true).open(truncated.path().join(PEFT_FILES[1])).unwrap().set_len(9000).unwrap();
    for (node, name, path, status, message) in [
        (&first, "policy", truncated.path().into(), 400, "truncated"),
        (&first, "policy", path("qwen3-moe", "a"), 400, "made for another model"),
        (&second, "policy", path(LLAMA, "c"), 400, "rank 8 is greater than --max-lora-rank 4"),
        (&first, "policy", path(LLAMA, "c"), 400, &*format!("instance {}", second.instance)),
        (&first, "new", path(LLAMA, "missing"), 404, "missing"),
        (&first, "llama", path(LLAMA, "a"), 400, "base model"),
        (&first, "", path(LLAMA, "a"), 400, "lora_name"),
    ] {
        assert_error(
            node.post_to(LOAD, &json!({"lora_name": name, "lora_path": path, "load_inplace": true})),
            status,
            message,
        );
    }
    for (node, adapter) in [(&first, "a"), (&first, "b")] {
        assert_error(
            node.post_to(LOAD, &json!({"lora_name": "policy", "lora_path": path(LLAMA, adapter)})),
            400,
            "load_inplace",
        );
    }
    for node in [&first, &second] {
        assert_eq!(adapters(node), ["policy"]);
        case.check(node, "policy", "a");
    }
}

#[test]
fn the_routes_need_their_option_and_the_api_key() {
    let case = Case::new(LLAMA);
    let body = json!({"lora_name": "a", "lora_path": path(LLAMA, "a")});
    let plain = Node::start(case.1.path(), &name(), 256, None, &[]);
    assert_error(plain.post_to(LOAD, &body), 404, "--enable-lora");
    assert_error(case.node(None, &[]).post_to("/pause", &body), 404, "--enable-training-api");

    let guarded = case.node(None, &["--enable-training-api", "--api-key", "secret"]);
    for route in
        [LOAD, "/load_lora_adapter", "/skyrl/v1/load_lora_adapter", "/v1/unload_lora_adapter", "/pause", "/resume"]
    {
        assert_eq!(guarded.post_to(route, &body).0, 401, "{route}");
        let request = ureq::post(format!("http://{}{route}", guarded.http)).header("authorization", "Bearer secret");
        request.send_json(&body).unwrap();
    }
    assert_eq!(guarded.post_to("/update_weights", &json!({"weight_dir": case.1.path()})).0, 401);
    // A node without the key is in another group.
    load(&case.node(Some(&guarded), &["--enable-training-api"]), "foreign", &path(LLAMA, "a"));
    let mut models = ureq::get(format!("http://{}/v1/models", guarded.http))
        .header("authorization", "Bearer secret")
        .call()
        .unwrap();
    assert!(!models.body_mut().read_to_string().unwrap().contains("foreign"));
}

#[test]
fn paths_can_be_confined_to_a_directory() {
    let case = Case::new(LLAMA);
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    let outside = dir.path().join("outside");
    [&outside, &root.join("inside"), &root.join("linked-file")].iter().for_each(|to| copy("a", to));
    let weights = root.join("linked-file").join(PEFT_FILES[1]);
    std::fs::remove_file(&weights).unwrap();
    std::os::unix::fs::symlink(outside.join(PEFT_FILES[1]), weights).unwrap();
    std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
    let node = case.node(None, &["--enable-training-api", "--allowed-update-path", root.to_str().unwrap()]);
    for path in ["../outside", "../missing", "link", "link/missing", "linked-file"].map(|path| root.join(path)) {
        assert_error(node.post_to(LOAD, &json!({"lora_name": "a", "lora_path": path})), 403, "--allowed-update-path");
    }
    assert_error(node.post_to("/update_weights", &json!({"weight_dir": case.1.path()})), 403, "--allowed-update-path");
    load(&node, "a", &root.join("inside"));
}
