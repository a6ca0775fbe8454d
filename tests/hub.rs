//! Models by name, with real processes and a mock Hub.

mod mock;
mod shared;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use distkv_compute::device::tensor::DType;
use distkv_model::adapter::{PEFT_FILES, PEFT_PICKLE};
use distkv_model::synth;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::adapters;
use crate::common::server::Server;
use mock::{COMMIT, Files, MockHub};

use crate::heads;
use crate::ingress::cluster::Node;
use crate::ingress::swaps::Case;

const NAME: &str = "org/tiny";
const WEIGHTS: &str = "model.safetensors";

/// A small model, and files that serving it does not need.
fn model() -> Files {
    let folder = tempfile::tempdir().unwrap();
    let config = json!({
        "model_type": "qwen2", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "head_dim": 8,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 260, "max_position_embeddings": 64
    });
    synth::synth_to(folder.path(), &config, 1, DType::F32).unwrap();
    synth::write_tokenizer(folder.path(), 260).unwrap();
    let entries = std::fs::read_dir(folder.path()).unwrap().map(Result::unwrap);
    let files = entries.map(|entry| (entry.file_name().into_string().unwrap(), std::fs::read(entry.path()).unwrap()));
    let unneeded = ["README.md", "pytorch_model.bin", "consolidated.safetensors", "original/config.json"];
    files.chain(unneeded.map(|name| (name.to_owned(), name.into()))).collect()
}

/// A model whose index names the single shard `shard`.
fn sharded_model(shard: &str) -> Files {
    let mut files = model();
    let weights = files.remove(WEIGHTS).unwrap();
    let index = json!({"weight_map": {"model.norm.weight": shard}}).to_string();
    files.extend([(shard.into(), weights), ("model.safetensors.index.json".into(), index.into())]);
    files
}

/// An empty `HF_HOME` and a Hub.
struct Setup {
    home: TempDir,
    hub: MockHub,
}

impl Setup {
    fn new(files: Files) -> Self {
        Self { home: tempfile::tempdir().unwrap(), hub: MockHub::start(files) }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(args).env_clear().env("HF_HOME", self.home.path()).env("HF_ENDPOINT", &self.hub.url);
        command.current_dir(self.home.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn download(&self) -> Command {
        self.command(&["model", "download", NAME])
    }

    fn serve(&self, name: &str) -> Command {
        self.command(&["serve", name, "--port", "0", "--fabric-listen", "127.0.0.1:0", "--kv-tokens", "128"])
    }

    fn repository(&self) -> PathBuf {
        self.home.path().join("hub/models--org--tiny")
    }

    fn cached(&self, path: &str) -> PathBuf {
        self.repository().join("snapshots").join(COMMIT).join(path)
    }

    fn weights_blob(&self) -> PathBuf {
        self.repository().join("blobs").join(mock::id(WEIGHTS, &self.hub.state().files[WEIGHTS]))
    }

    /// The lengths of the partial files of the weights.
    fn partial_weights(&self) -> Vec<u64> {
        let prefix = format!("{}.", self.weights_blob().display());
        let blobs = std::fs::read_dir(self.repository().join("blobs")).into_iter().flatten().flatten();
        let partial = blobs.filter(|blob| blob.path().to_string_lossy().starts_with(&prefix));
        partial.filter_map(|blob| Some(blob.metadata().ok()?.len())).collect()
    }

    fn assert_weights_are_cached(&self) {
        assert!(std::fs::read(self.cached(WEIGHTS)).unwrap() == self.hub.state().files[WEIGHTS]);
    }

    /// Starts a download, and returns once it has written the first `bytes` of the weights. The Hub holds back the rest.
    fn stalled_download(&self, mut command: Command, bytes: usize) -> Child {
        self.hub.state().stall_at = Some(bytes);
        let mut child = command.spawn().unwrap();
        while self.partial_weights() != [bytes as u64] {
            assert!(child.try_wait().unwrap().is_none(), "the download ended early");
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        child
    }
}

fn stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn assert_fails(command: &mut Command, expected: &str) {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && stderr.contains(expected), "{stderr}");
}

#[test]
fn the_index_in_mistrals_format_is_used_only_if_there_is_no_other() {
    const INDEX: &str = "consolidated.safetensors.index.json";
    let mut files = sharded_model("consolidated-1.safetensors");
    files.insert(INDEX.into(), [&files["model.safetensors.index.json"][..], b"\n"].concat());
    let both = Setup::new(files.clone());
    files.remove("model.safetensors.index.json");
    let mut config: serde_json::Value = serde_json::from_slice(&files["config.json"]).unwrap();
    config["transformers_weights"] = INDEX.into();
    files.insert("config.json".into(), config.to_string().into());
    for (setup, is_used) in [(both, false), (Setup::new(files), true)] {
        stdout(&mut setup.download());
        assert!(setup.cached("consolidated-1.safetensors").exists() && setup.cached(INDEX).exists() == is_used);
    }
}

#[test]
fn a_model_is_downloaded_once_and_then_served_without_the_hub() {
    let setup = Setup::new(model());
    let server = Server::start(setup.serve(NAME));
    let mut response = ureq::post(format!("{}/v1/completions", server.url))
        .send_json(json!({"model": NAME, "prompt": "a", "max_tokens": 2, "ignore_eos": true}))
        .unwrap();
    assert_eq!(response.body_mut().read_json::<Value>().unwrap()["usage"]["completion_tokens"], 2);
    let needed = ["config.json", "generation_config.json", WEIGHTS, "tokenizer.json", "tokenizer_config.json"];
    assert_eq!(setup.hub.downloaded(), needed);

    assert_eq!(std::fs::read_to_string(setup.repository().join("refs/main")).unwrap(), COMMIT);
    for name in needed {
        let blob = format!("../../blobs/{}", mock::id(name, &setup.hub.state().files[name]));
        assert_eq!(std::fs::read_link(setup.cached(name)).unwrap(), Path::new(&blob));
    }
    setup.hub.state().requests = 0;
    drop(Server::start(setup.serve(NAME)));
    assert_eq!(setup.hub.state().requests, 0);
}

#[test]
fn the_modules_of_an_embedding_model_are_downloaded_with_it() {
    let mut files = Files::new();
    let dense = "2_Dense/model.safetensors";
    let golden =
        std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/encoders/seeded.json")).unwrap();
    let case = serde_json::from_slice::<Value>(&golden).unwrap()["xlm-roberta"].take();
    files.extend(case["files"].as_object().unwrap().iter().map(|(name, json)| (name.clone(), json.to_string().into())));
    let others = [WEIGHTS, dense, "2_Dense/pytorch_model.bin", "onnx/config.json", "onnx/model.safetensors"];
    files.extend(others.map(|name| (name.to_owned(), name.into())));
    let setup = Setup::new(files);
    let in_folders = || Vec::from_iter(setup.hub.downloaded().into_iter().filter(|name| name.contains('/')));
    assert!(stdout(&mut setup.command(&["model", "inspect", NAME])).contains("24 dimensions"));
    assert_eq!(in_folders(), ["1_Pooling/config.json", "2_Dense/config.json"]);
    stdout(&mut setup.download());
    assert_eq!(in_folders(), ["1_Pooling/config.json", "2_Dense/config.json", dense]);
}

#[test]
fn a_prediction_head_in_a_file_of_its_own_is_downloaded_if_it_is_wanted() {
    const HEAD: &str = "mtp.safetensors";
    let setup = Setup::new(model().into_iter().chain([(HEAD.to_owned(), HEAD.into())]).collect());
    for options in [&[][..], &["--prediction-head"]] {
        stdout(setup.download().args(options));
        assert_eq!(setup.cached(HEAD).exists(), !options.is_empty());
    }
}

#[test]
fn an_assistant_is_inspected_before_its_download_and_served_offline_after_it() {
    let model = heads::narrow(heads::with_head("gemma4-e").config, 1);
    let assistant = tempfile::tempdir().unwrap();
    synth::synth_int4_to(assistant.path(), &heads::assistant_config("gemma4-e"), 1).unwrap();
    let files = ["config.json", WEIGHTS].map(|name| (name.into(), std::fs::read(assistant.path().join(name)).unwrap()));
    let setup = Setup::new(files.into());
    let arguments = [model.path().to_str().unwrap(), "--assistant-model", NAME];
    let report = stdout(setup.command(&["model", "inspect", "--json"]).args(arguments));
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert!(report["prediction_head"] == true && report["weight_bytes"] != 0 && !setup.cached(WEIGHTS).exists());
    stdout(&mut setup.download());
    let mut generate = setup.command(&["generate", "--prompt", "a", "--max-tokens", "4", "--always-speculate"]);
    stdout(generate.args(arguments).env("HF_HUB_OFFLINE", "1"));
}

#[test]
fn a_killed_download_resumes() {
    for supports_ranges in [true, false] {
        let setup = Setup::new(model());
        let mut child = setup.stalled_download(setup.download(), 5000);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_fails(setup.serve(NAME).env("HF_HUB_OFFLINE", "1"), "distkv model download org/tiny");
        setup.hub.state().stall_at = None;
        setup.hub.state().ignores_ranges = !supports_ranges;
        stdout(&mut setup.download());
        assert_eq!(setup.hub.offsets(WEIGHTS), [0, 5000]);
        setup.assert_weights_are_cached();
    }
}

#[test]
fn a_large_file_is_requested_in_ranges_unless_the_server_ignores_them() {
    const RANGE: usize = 256 << 20;
    const SHARD: &str = "model-00001-of-00001.safetensors";
    for (ignores_ranges, offsets) in [(false, &[0, RANGE][..]), (true, &[0])] {
        let mut files = sharded_model(SHARD);
        let large = [files[SHARD].clone(), vec![7; RANGE]].concat();
        let len = large.len() as u64;
        files.insert(SHARD.into(), large);
        let setup = Setup::new(files);
        setup.hub.state().ignores_ranges = ignores_ranges;
        stdout(&mut setup.download());
        assert_eq!(setup.hub.offsets(SHARD), offsets);
        assert_eq!(setup.cached(SHARD).metadata().unwrap().len(), len);
    }
}

#[test]
fn a_repository_with_sha256_commits_is_downloaded_and_found_offline() {
    let setup = Setup::new(model());
    setup.hub.state().uses_sha256 = true;
    let snapshot = stdout(&mut setup.download());
    assert!(snapshot.contains(mock::LONG_COMMIT), "{snapshot}");
    let sent = setup.hub.state().sent;
    // This checks the cached files against their hashes.
    stdout(&mut setup.download());
    assert_eq!(setup.hub.state().sent, sent);
    stdout(setup.command(&["model", "inspect", NAME, "--revision", mock::LONG_COMMIT]).env("HF_HUB_OFFLINE", "1"));
}

#[test]
fn an_expired_token_is_named_with_the_way_to_renew_it() {
    let setup = Setup::new(model());
    setup.hub.state().token_problem = Some("User Access Token \"ci\" is expired");
    assert_fails(setup.download().env("HF_TOKEN", "old"), "your token in HF_TOKEN has expired; create one at");
    std::fs::write(setup.home.path().join("token"), "old").unwrap();
    setup.hub.state().token_problem = Some("Invalid credentials in Authorization header");
    assert_fails(&mut setup.download(), "token has expired or has been revoked; renew it with `hf auth login");
}

#[test]
fn a_broken_connection_and_a_busy_hub_are_retried() {
    let setup = Setup::new(model());
    setup.hub.state().disconnect_at = Some(3000);
    setup.hub.state().busy_responses = 1;
    stdout(&mut setup.download());
    assert_eq!(setup.hub.offsets(WEIGHTS), [0, 3000]);
    setup.assert_weights_are_cached();
}

#[test]
fn rate_limits_are_waited_out_unless_they_last_too_long() {
    let setup = Setup::new(model());
    setup.hub.state().busy_responses = 8;
    setup.hub.state().busy_headers = "ratelimit: \"api\";r=0;t=7200\r\n";
    assert_fails(&mut setup.download(), "the rate limit lasts over 15 minutes; try again in 7201 s");
    // More responses than the attempts that other failures get.
    setup.hub.state().busy_headers = "retry-after: 0\r\n";
    stdout(&mut setup.download());
    setup.assert_weights_are_cached();
}

#[test]
fn the_proxy_is_chosen_for_each_host_of_a_redirect() {
    let setup = Setup::new(model());
    // The mock refuses CONNECT.
    let proxy = MockHub::start(Files::new());
    let download = |no_proxy: &str| {
        let mut command = setup.download();
        command.env("http_proxy", &proxy.url).env("no_proxy", no_proxy);
        command
    };
    assert_fails(&mut download("127.0.0.0/8"), "cannot download model.safetensors");
    assert!(setup.cached("config.json").exists() && std::mem::take(&mut proxy.state().requests) > 0);
    stdout(download("").env_remove("http_proxy").env("HTTPS_PROXY", &proxy.url));
    assert_eq!(proxy.state().requests, 0);
}

#[test]
fn corrupt_content_is_never_cached() {
    let setup = Setup::new(model());
    setup.hub.state().corrupts_weights = true;
    assert_fails(&mut setup.download(), "cannot download model.safetensors: the content does not match its hash");
    assert!(!setup.cached(WEIGHTS).exists() && setup.partial_weights().is_empty());

    setup.hub.state().corrupts_weights = false;
    std::fs::write(setup.weights_blob().with_extension("incomplete"), [0xff; 100]).unwrap();
    stdout(&mut setup.download());
    assert_eq!(setup.hub.offsets(WEIGHTS), [0, 100, 0]);
    setup.assert_weights_are_cached();
}

#[test]
fn ranks_that_share_a_cache_download_once() {
    let setup = Setup::new(model());
    let mut first = setup.stalled_download(setup.download(), 5000);
    let mut second = setup.download().spawn().unwrap();
    let mut lines = BufReader::new(second.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("waiting for another process that is downloading model.safetensors")));
    setup.hub.state().stall_at = None;
    assert!(first.wait().unwrap().success() && second.wait().unwrap().success());
    assert_eq!((setup.hub.offsets(WEIGHTS), setup.hub.offsets("tokenizer.json")), (vec![0], vec![0]));
    setup.assert_weights_are_cached();
}

#[test]
fn a_gated_model_needs_a_token_that_the_cdn_never_sees() {
    let setup = Setup::new(model());
    setup.hub.state().token = Some("hf_secret");
    assert_fails(
        &mut setup.download(),
        &format!("gated: request access at {}/{NAME}, and set HF_TOKEN", setup.hub.url),
    );
    std::fs::write(setup.home.path().join("token"), "hf_secret\n").unwrap();
    assert_fails(setup.download().env("HF_TOKEN", "hf_other"), "check that your token");
    stdout(&mut setup.download());
    setup.assert_weights_are_cached();
    assert!(!setup.hub.state().cdn_saw_token);
}

#[test]
fn without_a_network_the_error_says_what_to_run() {
    let setup = Setup::new(model());
    let advice = "login node, run: distkv model download org/tiny:Q8_0 --revision v1\n";
    let serve = || {
        let mut command = setup.serve("org/tiny:Q8_0");
        command.args(["--revision", "v1"]);
        command
    };
    assert_fails(serve().env("HF_HUB_OFFLINE", "1"), advice);
    assert_eq!(setup.hub.state().requests, 0);
    // This socket accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", silent.local_addr().unwrap());
    assert_fails(serve().env("HF_ENDPOINT", endpoint).env("HF_HUB_ETAG_TIMEOUT", "1"), advice);
    assert_fails(&mut setup.serve("org/other"), "org/other does not exist, or it is private");
}

#[test]
fn a_revision_is_a_branch_or_a_commit() {
    let setup = Setup::new(sharded_model("model-00001-of-00001.safetensors"));
    assert_fails(setup.download().args(["--revision", "v2"]), "no such revision");
    for revision in [COMMIT, "refs/pr/1"] {
        let path = stdout(setup.download().args(["--revision", revision]));
        assert_eq!(Path::new(path.trim()), setup.cached(""));
        assert_eq!(stdout(setup.download().args(["--revision", revision]).env("HF_HUB_OFFLINE", "1")), path);
    }
    assert_eq!(setup.hub.offsets("model-00001-of-00001.safetensors"), [0]);
    assert_fails(setup.download().env("HF_HUB_OFFLINE", "1"), "not in the cache");
}

#[test]
fn weights_are_not_downloaded_for_inspection_or_for_an_unsupported_model() {
    let setup = Setup::new(model());
    let inspect = || setup.command(&["model", "inspect", NAME, "--json"]);
    let report = stdout(&mut inspect());
    assert_eq!(stdout(inspect().env("HF_HUB_OFFLINE", "1")), report);
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!((&report["name"], &report["layers"], &report["tokenizer"]), (&json!(NAME), &json!(1), &json!(260)));
    assert!(setup.hub.offsets(WEIGHTS).is_empty());

    let mut files = model();
    files.insert("config.json".into(), json!({"model_type": "gpt9"}).to_string().into());
    let setup = Setup::new(files);
    assert_fails(&mut setup.serve(NAME), "\"gpt9\" is not supported");
    assert!(setup.hub.offsets(WEIGHTS).is_empty());
}

#[test]
fn names_from_the_hub_cannot_leave_the_cache() {
    let setup = Setup::new(sharded_model("../../../../escaped.safetensors"));
    assert_fails(&mut setup.download(), "its shard is not a plain file name");
    let absolute = setup.home.path().join("escaped-Q8_0.gguf").display().to_string();
    for path in ["../../../../escaped-Q8_0.gguf", &absolute, "\x1b[2J-Q8_0.gguf"] {
        setup.hub.state().files = Files::from([(path.to_owned(), gguf("llama").concat())]);
        assert_fails(&mut setup.command(&["model", "download", "org/tiny:Q8_0"]), "has no .gguf file");
    }
    setup.hub.state().files = model();
    setup.hub.state().forged_id = Some("../../../escaped");
    assert_fails(&mut setup.download(), "invalid hash");
    setup.hub.state().forged_commit = Some("../../../escaped");
    assert_fails(&mut setup.download(), "invalid commit hash");
    let written: Vec<_> =
        std::fs::read_dir(setup.home.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(written, ["hub"]);
}

/// The two files of a split GGUF model. The first has a header of 2 MiB, then 16 MiB of weights, then RoPE factors.
fn gguf(architecture: &str) -> [Vec<u8>; 2] {
    let string = |text: &str| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
    let field = |name: &str, kind: u32, value: &[u8]| [&string(name)[..], &kind.to_le_bytes(), value].concat();
    let number = |name: &str, value: u32| field(name, 4, &value.to_le_bytes());
    let file = |fields: &[Vec<u8>], tensors: &[(&str, &[u64])]| {
        let counts = [tensors.len() as u64, fields.len() as u64].map(u64::to_le_bytes).concat();
        let mut header = [b"GGUF\x03\0\0\0", &counts[..], &fields.concat()].concat();
        let mut data = Vec::new();
        for (name, dims) in tensors {
            header.extend([string(name), (dims.len() as u32).to_le_bytes().into()].concat());
            header.extend(dims.iter().flat_map(|dim| dim.to_le_bytes()));
            header.extend([&0u32.to_le_bytes()[..], &(data.len() as u64).to_le_bytes()].concat());
            data.extend(1f32.to_le_bytes().repeat(dims.iter().product::<u64>().next_multiple_of(8) as usize));
        }
        header.resize(header.len().next_multiple_of(32), 0);
        [header, data].concat()
    };
    let strings = |texts: &[&str]| {
        let items = texts.iter().flat_map(|text| string(text));
        Vec::from_iter(8u32.to_le_bytes().into_iter().chain((texts.len() as u64).to_le_bytes()).chain(items))
    };
    let fields = [
        field("tokenizer.ggml.model", 8, &string("gpt2")),
        field("tokenizer.ggml.pre", 8, &string("llama-bpe")),
        field("tokenizer.ggml.tokens", 9, &strings(&["a", "b"])),
        field("tokenizer.ggml.merges", 9, &strings(&[])),
        field("general.description", 8, &string(&"x".repeat(2 << 20))),
        field("general.architecture", 8, &string(architecture)),
        field("llama.attention.layer_norm_rms_epsilon", 6, &1e-5f32.to_le_bytes()),
        number("llama.block_count", 1),
        number("llama.context_length", 16),
        number("llama.embedding_length", 8),
        number("llama.feed_forward_length", 8),
        number("llama.attention.head_count", 2),
        number("split.count", 2),
    ];
    let names = ["attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"];
    let names = names.map(|name| format!("blk.0.{name}.weight"));
    let mut rest: Vec<(&str, &[u64])> = names.iter().map(|name| (name.as_str(), &[8, 8][..])).collect();
    rest.extend(["output_norm.weight", "blk.0.attn_norm.weight", "blk.0.ffn_norm.weight"].map(|name| (name, &[8][..])));
    [file(&fields, &[("token_embd.weight", &[8, 1 << 19]), ("rope_freqs.weight", &[2])]), file(&[], &rest)]
}

#[test]
fn a_gguf_model_is_downloaded_with_its_16_bit_tower() {
    let [first, second] = gguf("llama");
    let towers = ["mmproj-F32.gguf", "mmproj-f16.gguf"];
    let files = [("m-Q8_0-00001-of-00002.gguf", first), ("m-Q8_0-00002-of-00002.gguf", second)];
    let files = files.into_iter().chain(towers.map(|name| (name, name.into())));
    let setup = Setup::new(files.map(|(name, bytes)| (name.to_owned(), bytes)).collect());
    stdout(&mut setup.download());
    assert_eq!(towers.map(|name| setup.cached(name).exists()), [false, true]);
}

#[test]
fn a_model_that_is_not_loaded_tokenizes_without_its_weights_or_those_of_its_tower() {
    let [first, second] = gguf("llama");
    let case = Case::new();
    let weights_bytes = first.len();
    let tower = ("mmproj-f16.gguf", first.clone());
    let files = [("m-Q8_0-00001-of-00002.gguf", first), ("m-Q8_0-00002-of-00002.gguf", second), tower];
    let setup = Setup::new(files.map(|(name, bytes)| (name.to_owned(), bytes)).into());
    let args = [&case.path("a"), "org/tiny:Q8_0", "--kv-tokens", "128"];
    let node = Node::serve_with(setup.command(&[]), &case.1, None, &args);
    let (status, response) = node.post_to("/tokenize", &json!({"model": "org/tiny:Q8_0", "prompt": "ba"}));
    assert_eq!((status, &response["tokens"]), (200, &json!([1, 0])), "{response}");
    assert!(setup.hub.offsets("mmproj-f16.gguf").contains(&0));
    assert!(setup.hub.state().sent < weights_bytes);
}

#[test]
fn an_adapter_is_downloaded_by_name() {
    let file = |name: &str| (name.to_owned(), std::fs::read(adapters::path(adapters::LLAMA, "a").join(name)).unwrap());
    let setup = Setup::new(PEFT_FILES.map(file).into_iter().chain([("README.md".into(), Vec::new())]).collect());
    let (_, model) = crate::parallel::golden(adapters::LLAMA);
    let mut command = setup.serve(model.path().to_str().unwrap());
    command.args(["--enable-lora", "--lora-modules", "first=org/tiny"]);
    let server = Server::start(command);
    assert_eq!(setup.hub.downloaded(), PEFT_FILES);
    let post = |route: &str, body: Value| ureq::post(format!("{}{route}", server.url)).send_json(body).map(drop);
    let load = |path| post("/v1/load_lora_adapter", json!({"lora_name": "second", "lora_path": path}));
    assert!(matches!(load("org/missing"), Err(ureq::Error::StatusCode(404))));
    load(NAME).unwrap();
    post("/v1/completions", json!({"model": "second", "prompt": [1], "max_tokens": 1})).unwrap();
    assert_eq!(setup.hub.downloaded(), PEFT_FILES);
}

#[test]
fn an_adapter_without_safetensors_is_downloaded_as_a_pickle() {
    let folder = adapters::path(adapters::LLAMA, "a");
    let files = [(PEFT_FILES[0], folder.join(PEFT_FILES[0])), (PEFT_PICKLE, folder.with_extension("bin"))];
    let setup =
        Setup::new(files.map(|(name, path)| (name.to_owned(), std::fs::read(path).unwrap())).into_iter().collect());
    let (_, model) = crate::parallel::golden(adapters::LLAMA);
    let mut command = setup.serve(model.path().to_str().unwrap());
    command.args(["--enable-lora", "--lora-modules", "first=org/tiny"]);
    let server = Server::start(command);
    assert_eq!(setup.hub.downloaded(), [PEFT_FILES[0], PEFT_PICKLE]);
    let body = json!({"model": "first", "prompt": [1], "max_tokens": 1});
    ureq::post(format!("{}/v1/completions", server.url)).send_json(body).unwrap();
}

#[test]
fn a_gguf_model_is_selected_by_its_type_and_checked_by_its_header() {
    let [first, second] = gguf("llama");
    let [unsupported, _] = gguf("gpt9");
    let parts = ["F32/a model-F32-00001-of-00002.gguf", "F32/a model-F32-00002-of-00002.gguf"];
    let weights_bytes = first.len();
    let files = [(parts[0], first), (parts[1], second.clone())];
    let others = [("t-Q8_0-00001-of-00002.gguf", unsupported), ("t-Q8_0-00002-of-00002.gguf", second)];
    let setup = Setup::new(files.into_iter().chain(others).map(|(name, bytes)| (name.to_owned(), bytes)).collect());
    let assert_only_headers_were_sent = || assert!(std::mem::take(&mut setup.hub.state().sent) < weights_bytes / 2);
    assert_fails(&mut setup.download(), "select a model with org/tiny:TYPE");
    assert_fails(&mut setup.serve("org/tiny:Q8_0"), "\"gpt9\" is not supported");
    assert_only_headers_were_sent();

    let inspect = || -> Value {
        serde_json::from_str(&stdout(&mut setup.command(&["model", "inspect", "org/tiny:f32", "--json"]))).unwrap()
    };
    let before = inspect();
    assert_eq!((&before["rope"], &before["weight_bytes"]), (&json!("factors"), &json!(0)));
    assert_only_headers_were_sent();

    let path = stdout(&mut setup.command(&["model", "download", "org/tiny:F32"]));
    assert_eq!(Path::new(path.trim()), setup.cached(parts[0]));
    setup.hub.state().requests = 0;
    let after = inspect();
    assert!(after["weight_bytes"].as_u64().unwrap() > 0 && after["parameters"] == before["parameters"]);
    assert_eq!(setup.hub.state().requests, 0);
}
