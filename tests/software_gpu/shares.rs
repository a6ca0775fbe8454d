//! Tensor and pipeline parallelism, with one process per rank and the fake NCCL.

mod traffic;

use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{AMPERE, HOPPER, check, check_hopper_kernels, check_with, complete, distkv, libraries, model, model_with};
use crate::common::server::Server;
use crate::ingress::cluster::{name, until};

/// `distkv serve` with ranks that share the software GPU, unless `layout` names a device.
fn serve(layout: &str) -> Command {
    let mut command = distkv();
    command.arg("serve").args(layout.split(' '));
    if !layout.contains("--device") {
        command.args(["--device", "cuda", "--experimental-gpu-kernels"]);
    }
    // Steps are slow here.
    command
        .env("LD_LIBRARY_PATH", libraries(AMPERE))
        .env("CUDA_VISIBLE_DEVICES", "0")
        .env("DISTKV_STEP_TIMEOUT_MS", "0");
    command
}

#[test]
fn processes_over_nccl_give_the_embeddings_of_sentence_transformers() {
    crate::embeddings::compare(serve("-tp 2 -pp 2"), "llama", 0.03);
}

#[test]
fn a_rank_that_hangs_in_a_step_leaves_no_gpu_waiting() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = serve("-tp 2");
    command.args(["--listen", "127.0.0.1:0", "--chunk-tokens", "16", "--max-sequences", "2", "--kv-tokens", "512"]);
    command.arg(model(folder.path()));
    let mut server = Server::start(command);
    let cluster = cluster(&server);
    let request = json!({"prompt": "a", "max_tokens": 4, "ignore_eos": true});
    let response: Value = serde_json::from_reader(complete(&server, &request)).unwrap();
    assert_eq!(response["usage"]["completion_tokens"], 4);

    kill_process(Pid::from_raw(cluster["ranks"][1]["pid"].as_i64().unwrap() as i32).unwrap(), Signal::STOP).unwrap();
    assert!(ureq::post(format!("{}/v1/completions", server.url)).send_json(request).is_err());
    assert_eq!(server.end(), Some(1));
}

/// Starts `-tp 2` with a fault in NCCL, and returns the messages once all ranks have exited.
fn failed_start(fault: (&str, &str), step_timeout_ms: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let mut command = serve("-tp 2 --port 0 --chunk-tokens 16 --max-sequences 2 --kv-tokens 64");
    command.arg(model(folder.path())).envs([fault, ("DISTKV_STEP_TIMEOUT_MS", step_timeout_ms)]);
    let output = command.output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && !messages.contains("distkv: ready"), "{messages}");
    messages
}

#[test]
fn nccl_that_hangs_at_startup_ends_all_ranks() {
    let faults = [("FAKE_NCCL_HANG", "init"), ("FAKE_NCCL_HANG", "connect"), ("FAKE_CUDA_HANG", "nccl")];
    for start in faults.map(|fault| std::thread::spawn(move || failed_start(fault, "100"))) {
        let messages = start.join().unwrap();
        assert!(messages.contains("exiting because connecting NCCL has taken more than 800.0ms"), "{messages}");
    }
}

#[test]
fn two_ranks_on_one_gpu_are_told_so() {
    let messages = failed_start(("FAKE_NCCL_SAME_GPU", "1"), "0");
    assert!(messages.contains("invalid usage (last error: Duplicate GPU detected"), "{messages}");
}

#[test]
fn an_old_nccl_is_refused() {
    for (code, version) in [("2708", "2.7.8"), ("21605", "2.16.5")] {
        let messages = failed_start(("FAKE_NCCL_VERSION", code), "0");
        assert!(messages.contains(&format!("is NCCL {version}, but 2.17.0 or later is required")), "{messages}");
    }
}

#[test]
fn the_check_of_nccl_finds_a_wrong_result_and_a_crash() {
    let program = crate::common::hca_path::example("gpu_check");
    for (fault, message) in [("FAKE_CUDA_WRONG", "NCCL gave a wrong result"), ("FAKE_CUDA_CRASH", "FAILED")] {
        let mut command = Command::new(&program);
        let output = command.arg("collectives").env("LD_LIBRARY_PATH", libraries(AMPERE)).env(fault, "nccl").output();
        let report = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(report.contains(message), "{report}");
    }
}

/// A node of a test cluster with a small model, and blocks of 16 tokens.
pub fn node(model: &Path, cluster: &str, join: Option<&Server>, arguments: &str) -> Server {
    let mut command = serve(arguments);
    command.args([
        "--listen",
        "127.0.0.1:0",
        "--fabric-listen",
        "127.0.0.1:0",
        "--cluster",
        cluster,
        "--place",
        "local",
    ]);
    command.args([
        "--chunk-tokens",
        "32",
        "--max-sequences",
        "2",
        "--block-tokens",
        "16",
        "--exchange-deadline-ms",
        "60000",
    ]);
    command.args(["--kv-dtype", "f16"]);
    let address =
        |server: &Server| server.said.split_once("fabric tcp://").unwrap().1.lines().next().unwrap().to_owned();
    command.args(join.map(|server| format!("--join={}", address(server)))).arg(model);
    Server::start(command)
}

fn cluster(server: &Server) -> Value {
    ureq::get(format!("{}/cluster", server.url)).call().unwrap().body_mut().read_json().unwrap()
}

fn hits(server: &Server, tier: &str) -> u64 {
    let tiers = cluster(server)["cache"]["tiers"].take();
    tiers.as_array().unwrap().iter().find(|it| it["tier"] == tier).unwrap()["hit_tokens"].as_u64().unwrap()
}

/// The logprob of token 5 after `prompt`, and after each of a few more of it.
fn logprobs(server: &Server, prompt: &[u32]) -> Vec<f64> {
    let request = json!({"prompt": prompt, "max_tokens": 6, "temperature": 0, "logprobs": 0, "logit_bias": {"5": 100}});
    let response: Value = serde_json::from_reader(complete(server, &request)).unwrap();
    serde_json::from_value(response["choices"][0]["logprobs"]["token_logprobs"].clone()).unwrap()
}

/// Returns a check of a server's completion against one GPU's.
fn checker(model: &Path) -> impl Fn(&Server) + use<> {
    let prompt: Vec<_> = (0..150).map(|i| i * 37 % 251).collect();
    let expected = logprobs(&node(model, &name(), None, "--kv-tokens 512"), &prompt);
    assert!(expected.iter().all(|logprob| *logprob < -1.0), "the bias must not show: {expected:?}");
    move |server: &Server| {
        let found = logprobs(server, &prompt);
        assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 0.02), "{found:?} {expected:?}");
    }
}

#[test]
fn instances_of_gpus_lend_borrow_and_pin() {
    let folder = tempfile::tempdir().unwrap();
    let model = model_with(folder.path(), 2, 64);
    let check = checker(&model);
    for (layout, creditor_layout) in [("-tp 2", "-tp 2"), ("-pp 2", "-pp 1")] {
        let name = name();
        let creditor = node(&model, &name, None, &format!("{creditor_layout} --kv-tokens 512"));
        let debtor = node(&model, &name, Some(&creditor), &format!("{layout} --kv-tokens 64"));
        until("a hit at the creditor", || {
            check(&debtor);
            hits(&debtor, "pinned") > 0
        });
        check(&creditor);
        assert!(hits(&creditor, "local") > 0 && cluster(&debtor)["recovery"]["recoveries"] == 0, "{layout}");
    }
}

/// Ranks register no GPU memory for lanes, and reply to a debtor before its greeting has arrived.
#[test]
fn instances_lend_to_each_other_over_the_nccl_fabric() {
    let folder = tempfile::tempdir().unwrap();
    let name = name();
    let model = model_with(folder.path(), 2, 64);
    let creditor = node(&model, &name, None, "-tp 2 --kv-tokens 512 --fabric nccl");
    checker(&model)(&node(&model, &name, Some(&creditor), "-tp 2 --kv-tokens 64 --fabric nccl"));
}

#[test]
fn kv_moves_from_host_memory_to_a_gpu_over_the_nccl_fabric() {
    let folder = tempfile::tempdir().unwrap();
    let name = name();
    let model = model_with(folder.path(), 2, 64);
    let creditor = node(&model, &name, None, "--kv-tokens 512 --fabric nccl");
    let debtor = node(&model, &name, Some(&creditor), "--device cpu --kv-tokens 64 --fabric nccl");
    checker(&model)(&debtor);
    assert_eq!(cluster(&debtor)["recovery"]["recoveries"], 0);
}

#[test]
fn kv_moves_from_a_gpu_to_host_memory_over_the_nccl_fabric() {
    let folder = tempfile::tempdir().unwrap();
    let model = model_with(folder.path(), 2, 64);
    let server = node(&model, &name(), None, "--kv-tokens 64 --host-kv-memory 1MiB --fabric nccl");
    checker(&model)(&server);
    assert_eq!(cluster(&server)["recovery"]["recoveries"], 0);
}

#[test]
fn the_last_stage_samples_like_one_gpu() {
    let folder = tempfile::tempdir().unwrap();
    let model = model_with(folder.path(), 2, 64);
    // Both ranks of a stage have some of the favored tokens.
    let request = json!({"prompt": [1, 2, 3], "max_tokens": 12, "seed": 7, "top_k": 4, "presence_penalty": 2,
        "logit_bias": {"70": 20, "80": 20, "300": 20, "310": 20}, "logprobs": 2, "return_tokens_as_token_ids": true});
    let tokens = |layout: &str| {
        let server = node(&model, &name(), None, &format!("{layout} --kv-tokens 64"));
        serde_json::from_reader::<_, Value>(complete(&server, &request)).unwrap()["choices"][0]["logprobs"]["tokens"]
            .take()
    };
    let expected = tokens("-tp 1");
    assert!(["token_id:70", "token_id:310"].iter().all(|token| expected.to_string().contains(token)), "{expected}");
    assert_eq!([tokens("-tp 2"), tokens("-tp 2 -pp 2")], [expected.clone(), expected]);
}

#[test]
fn latents_are_divided_by_tokens_locally_and_at_a_creditor() {
    let (_, model) = crate::parallel::golden("deepseek-v3");
    let name = name();
    let check = checker(model.path());
    let creditor = node(model.path(), &name, None, "-tp 2 --kv-tokens 512");
    check(&node(model.path(), &name, Some(&creditor), "-tp 2 --kv-tokens 64"));
    assert_eq!(cluster(&creditor)["instances"][0]["block_tokens"], 32);
    check(&creditor);
}

#[test]
fn gpus_divide_the_tokens_of_windows_with_sinks() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = crate::parallel::golden("gpt-oss").0.config;
    // Every token has all experts, so that rounding selects none. Heads of this size have the tiled kernels.
    let changes = json!({"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"], "head_dim": 64,
        "num_attention_heads": 2, "num_key_value_heads": 1, "num_local_experts": 2, "num_experts_per_tok": 2});
    config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    distkv_model::synth::synth_to(folder.path(), &config, 1, distkv_compute::device::tensor::DType::Bf16).unwrap();
    distkv_model::synth::write_tokenizer(folder.path(), config["vocab_size"].as_u64().unwrap() as usize).unwrap();
    let check = checker(folder.path());
    for windows in ["keep", "release"] {
        check(&node(
            folder.path(),
            &name(),
            None,
            &format!("-tp 2 -dcp 2 --kv-tokens 512 --sliding-window-kv {windows}"),
        ));
    }
}

#[test]
fn an_instance_of_gpus_has_a_host_tier_and_a_disk() {
    let folder = tempfile::tempdir().unwrap();
    let model = model_with(folder.path(), 2, 64);
    let check = checker(&model);
    let start = |tier: &str| node(&model, &name(), None, &format!("-tp 2 -pp 2 {tier}"));
    let server = start("--kv-tokens 64 --host-kv-memory 1MiB");
    until("a hit in the host tier", || {
        check(&server);
        hits(&server, "host") + hits(&server, "pinned") > 0
    });
    let disk = format!("--kv-tokens 512 --kv-disk {}", folder.path().join("disk").display());
    for expected in [0, 144] {
        let mut server = start(&disk);
        check(&server);
        assert_eq!(hits(&server, "disk"), expected);
        kill_process(
            Pid::from_raw(cluster(&server)["ranks"][0]["pid"].as_i64().unwrap() as i32).unwrap(),
            Signal::TERM,
        )
        .unwrap();
        assert_eq!(server.end(), Some(0));
    }
}

#[test]
fn a_model_that_does_not_fit_says_which_sizes_would() {
    let folder = tempfile::tempdir().unwrap();
    let model = model_with(folder.path(), 8, 32768);
    for layout in ["-tp 1", "-tp 2"] {
        let mut command = serve(layout);
        command.args(["--port", "0", "--chunk-tokens", "16", "--max-sequences", "1"]).arg(&model);
        let output = command.env("FAKE_CUDA_MIB", "48").output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(1) && message.contains("it fits with `-tp "), "{message}");
    }
}

#[test]
fn instances_give_the_logits_of_one_device() {
    check_hopper_kernels("shares --models fused", &["embed_part_", "experts_down_part_", "linear_m8_"]);
}

#[test]
fn an_abort_releases_a_rank_whose_peer_hangs() {
    check(AMPERE, "share_failures");
}

/// Exhaustive variants of the tests above, for `scripts/test --long`.
mod long {
    use super::*;

    #[test]
    fn every_kind_of_model_gives_the_logits_of_one_device() {
        check(AMPERE, "shares");
    }

    #[test]
    fn every_format_gives_the_logits_of_one_device() {
        check(AMPERE, "share_formats");
        check(HOPPER, "share_formats");
    }

    #[test]
    fn four_gpus_divide_the_tokens_of_two_kv_heads_also_at_a_lender_and_on_a_disk() {
        let (_, model) = crate::parallel::golden("llama-biases");
        let name = name();
        let layout = "-tp 4 -dcp 2";
        let check = checker(model.path());
        let disk = tempfile::tempdir().unwrap();
        let lender = node(model.path(), &name, None, "--kv-tokens 2048");
        let debtor = node(model.path(), &name, Some(&lender), &format!("{layout} --kv-tokens 64"));
        check(&debtor);
        assert!(cluster(&debtor)["exchange_us"].as_object().is_some_and(|stages| !stages.is_empty()));
        assert_eq!(cluster(&debtor)["recovery"]["recoveries"], 0);
        drop((debtor, lender));
        for expected in [0, 128] {
            let mut server = node(
                model.path(),
                &name,
                None,
                &format!("{layout} --kv-tokens 512 --kv-disk {}", disk.path().display()),
            );
            check(&server);
            assert_eq!((hits(&server, "disk"), server.terminate()), (expected, Some(0)));
        }
    }

    #[test]
    fn a_share_is_benchmarked_alone() {
        let folder = tempfile::tempdir().unwrap();
        let mut command = distkv();
        command.args(["bench", "model", "--device", "cuda:0", "--prefill", "0", "--depth", "0", "--steps", "3"]);
        command.args(["--tensor-parallel-size", "2"]).arg(model(folder.path()));
        let output = command.env("LD_LIBRARY_PATH", libraries(AMPERE)).output().unwrap();
        let [table, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(table.contains("one of 2 ranks") && table.contains("of read bandwidth"), "{table}{stderr}");
    }

    #[test]
    fn the_check_of_nccl_passes_with_a_version_that_hangs_in_non_blocking_mode() {
        for variable in crate::common::variants(&[("FAKE_NCCL_VERSION", "22602")], &[("NCCL_COMM_BLOCKING", "0")]) {
            check_with(AMPERE, &[variable], "collectives");
        }
    }
}
