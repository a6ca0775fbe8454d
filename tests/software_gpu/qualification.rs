//! A node checks the features of its GPU and then uses them, or their fallbacks.

use std::path::{Path, PathBuf};
use std::process::Command;

use distkv_cuda::{Feature, Features};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::mixers::golden;
use super::self_test::{CHECKING, succeeds, synth};
use super::speculation::counts_of;
use super::{AMPERE, HOPPER, complete, libraries, model, moe_model};
use crate::common::golden::GoldenModel;
use crate::common::server::Server;
use crate::common::variants;
use crate::ingress::cluster::{name, until};
use crate::training::routing;

/// A model, a software GPU and a home without verdicts.
struct Machine {
    folder: TempDir,
    model: PathBuf,
    gpu: &'static [&'static str],
    cluster: String,
}

impl Machine {
    fn new(gpu: &'static [&'static str], model: impl FnOnce(&Path) -> PathBuf) -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self { model: model(folder.path()), folder, gpu, cluster: name() }
    }

    fn command(&self, subcommand: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args([subcommand, "--device", "cuda", "--model"]).arg(&self.model);
        command.env("LD_LIBRARY_PATH", libraries(self.gpu)).env("XDG_CACHE_HOME", self.folder.path().join("cache"));
        // This version has the grouped GEMM.
        command.env("FAKE_CUDA_CUBLASLT", "130800");
        // Ranks share the one GPU, and a busy machine must not make a check or a step look hung.
        command.envs([
            ("CUDA_VISIBLE_DEVICES", "0"),
            ("DISTKV_GPU_CHECK_SECONDS", "600"),
            ("DISTKV_STEP_TIMEOUT_MS", "0"),
        ]);
        command
    }

    fn serve(&self, options: &str) -> Command {
        let mut command = self.command("serve");
        command.args(["--port", "0", "--fabric-listen", "127.0.0.1:0", "--cluster", &self.cluster]);
        command.args(options.split_whitespace());
        command
    }

    /// A node that starts quickly, and wants only `features`.
    fn serve_with(&self, features: &[Feature]) -> Command {
        let mut wanted = Features::of(features);
        if wanted.has(Feature::SharedPrefixes) {
            wanted = wanted.with(Feature::SplitKv);
        }
        let others = (Features::ALL - wanted).iter().filter(|feature| feature.fallback().is_some());
        let mut command = self.serve("--kv-tokens 256 --max-sequences 2 --chunk-tokens 160");
        command.args(["--disable-gpu-features", &others.map(Feature::name).collect::<Vec<_>>().join(",")]);
        command
    }

    /// Deletes the cached verdicts on `feature`.
    fn forget(&self, feature: Feature) {
        let files = self.folder.path().join("cache/distkv/gpu-checks").read_dir().unwrap().map(Result::unwrap);
        let is_its = |name: &str| name.rsplit_once('-').is_some_and(|(name, _)| name == feature.name());
        files
            .filter(|file| is_its(file.file_name().to_str().unwrap()))
            .for_each(|file| std::fs::remove_file(file.path()).unwrap());
    }
}

fn cluster(server: &Server) -> Value {
    ureq::get(format!("{}/cluster", server.url)).call().unwrap().into_body().read_json().unwrap()
}

/// `Null` if the node has not considered `feature`.
fn status(server: &Server, feature: Feature) -> Value {
    let all = cluster(server)["gpu_features"].take();
    all.as_array().unwrap().iter().find(|it| it["name"] == feature.name()).cloned().unwrap_or_default()
}

fn assert_on(server: &Server, features: &[Feature]) {
    for &feature in features {
        let status = status(server, feature);
        assert!(status["on"] == true && status["verdict"] == "passed", "{feature}: {status}\n{}", server.said);
    }
    assert!(!server.said.contains("did not pass"), "{}", server.said);
}

/// The logprobs of a fixed completion of the prompt with this `seed`.
fn ask(server: &Server, seed: u32, tokens: u32) -> Vec<f64> {
    let prompt: Vec<u32> = (0..tokens).map(|i| 20 + (i * 7 + seed * 31) % 190).collect();
    let body = json!({"prompt": prompt, "max_tokens": 4, "temperature": 0, "logprobs": 0, "logit_bias": {"25": 100}});
    let response: Value = serde_json::from_reader(complete(server, &body)).unwrap();
    assert_eq!(response["usage"]["completion_tokens"], 4, "{response}");
    serde_json::from_value(response["choices"][0]["logprobs"]["token_logprobs"].clone()).unwrap()
}

fn assert_close(found: &[f64], expected: &[f64]) {
    assert!(found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 0.05), "{found:?} instead of {expected:?}");
}

fn hit_tokens(server: &Server, tier: &str) -> u64 {
    let tiers = cluster(server)["cache"]["tiers"].take();
    tiers.as_array().unwrap().iter().find(|it| it["tier"] == tier).unwrap()["hit_tokens"].as_u64().unwrap()
}

/// The options only make the pool small enough to evict, and keep each request where it is sent.
#[test]
fn by_default_a_conversation_comes_back_from_the_host_tier_and_from_a_peer() {
    let machine = Machine::new(AMPERE, model);
    let mut command = machine.serve("--kv-tokens 256 --place local");
    // Only one process at a time may have this GPU.
    command.env("FAKE_CUDA_EXCLUSIVE", machine.folder.path().join("gpu.lock"));
    let first = Server::start(command);
    let lending = [
        Feature::DirectExchanges,
        Feature::LaunchAhead,
        Feature::OverlappedTransfers,
        Feature::SplitSteps,
        Feature::SharedPrompts,
    ];
    assert_on(
        &first,
        &[&[Feature::Kernels, Feature::Graphs, Feature::Speculation, Feature::Copies][..], &lending].concat(),
    );
    assert!(
        first.said.contains(CHECKING) && first.said.contains("GPU features on: kernels, graphs, split-kv, speculation"),
        "{}",
        first.said
    );
    let mut show = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let shown = String::from_utf8(show.args(["status", "--url", &first.url]).output().unwrap().stdout).unwrap();
    assert!(shown.contains("GPU features of this node: kernels, graphs, split-kv, speculation"), "{shown}");

    let expected = ask(&first, 0, 200);
    until("a hit in the host tier", || {
        ask(&first, 1, 200);
        assert_close(&ask(&first, 0, 200), &expected);
        hit_tokens(&first, "host") > 100
    });
    let too_long = json!({"prompt": vec![5; 300], "max_tokens": 1});
    let refusal = ureq::post(format!("{}/v1/completions", first.url)).send_json(too_long);
    assert!(matches!(refusal, Err(ureq::Error::StatusCode(400))), "a default host tier is only a cache: {refusal:?}");

    let fabric = first.said.split("fabric tcp://").nth(1).unwrap().split_whitespace().next().unwrap();
    let second = Server::start(machine.serve(&format!("--kv-tokens 256 --place local --join {fabric}")));
    assert!(!second.said.contains(CHECKING), "{}", second.said);
    assert_on(&second, &lending);
    let mut seed = 1;
    // A hint reaches the peer some time after its blocks are cached.
    until("a hit at the peer", || {
        seed += 1;
        let expected = ask(&first, seed, 200);
        std::thread::sleep(std::time::Duration::from_millis(500));
        assert_close(&ask(&second, seed, 200), &expected);
        hit_tokens(&second, "peer") > 100
    });
}

fn answers_by_default(name: &str, features: &[Feature]) {
    let machine = Machine::new(AMPERE, |folder| golden(folder, name, json!({})));
    let server = Server::start(machine.serve(""));
    assert_on(
        &server,
        &[&[Feature::Kernels, Feature::Graphs, Feature::Speculation, Feature::Copies][..], features].concat(),
    );
    ask(&server, 0, 20);
}

/// Nemotron Nano's rows of 320 bytes do not divide a layer of an rBlock.
#[test]
fn mamba_heads_of_80_answer_by_default() {
    let sizes = json!({"mamba_head_dim": 80});
    let machine = Machine::new(AMPERE, |folder| golden(folder, "nemotron-h", sizes));
    let mut on_cpu = Command::new(env!("CARGO_BIN_EXE_distkv"));
    on_cpu.args(["serve", "--port", "0", "--kv-tokens", "256", "--cluster", &name()]).arg(&machine.model);
    let expected = ask(&Server::start(on_cpu), 0, 20);
    let found = ask(&Server::start(machine.serve_with(&[])), 0, 20);
    assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 0.2), "{found:?} instead of {expected:?}");
}

/// The variables that plant a fault, each with what its verdict says.
const FAULTS: [(&str, &str); 3] =
    [("FAKE_CUDA_WRONG", ""), ("FAKE_CUDA_HANG", "did not end in 2 s"), ("FAKE_CUDA_CRASH", "")];

/// Checks only `feature` again, with `fault` in `operations`.
fn planted(machine: &Machine, mut command: Command, feature: Feature, fault: &str, operations: &str) -> Command {
    machine.forget(feature);
    command.env(fault, operations);
    if fault == "FAKE_CUDA_HANG" {
        command.env("DISTKV_GPU_CHECK_SECONDS", "2");
    }
    command
}

/// Replaces the cached verdicts, such as those on faults that were planted earlier.
fn rechecked(mut command: Command) -> Command {
    command.args(["--gpu-self-test", "on"]);
    command
}

/// The last of `features` is off after each fault in `operations`, with one warning, and the node answers as without it.
fn assert_falls_back(machine: &Machine, features: &[Feature], operations: &str) {
    let (&feature, others) = features.split_last().unwrap();
    let healthy = Server::start(rechecked(machine.serve_with(features)));
    assert!(["passed", "slower"].map(Value::from).contains(&status(&healthy, feature)["verdict"]), "{}", healthy.said);
    drop(healthy);
    let expected = ask(&Server::start(machine.serve_with(others)), 0, 20);
    for (fault, problem) in FAULTS {
        let server = Server::start(planted(machine, machine.serve_with(features), feature, fault, operations));
        let warnings: Vec<_> = server.said.lines().filter(|line| line.contains("did not pass")).collect();
        let is_named = |warning: &str| warning.contains(&format!("`{feature}`")) && warning.contains(problem);
        assert!(matches!(warnings[..], [warning] if is_named(warning)), "{feature}, {fault}: {}", server.said);
        let status = status(&server, feature);
        assert!(status["on"] == false && status["verdict"] == "failed", "{feature}, {fault}: {status}");
        assert_eq!(ask(&server, 0, 20), expected, "{feature}, {fault}");
    }
}

/// Each fault in `operations` stops the node, with a message that names `feature`.
fn assert_refuses(machine: &Machine, serve: impl Fn() -> Command, feature: Feature, operations: &str) {
    drop(Server::start(serve()));
    for (fault, problem) in FAULTS {
        let output = planted(machine, serve(), feature, fault, operations).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let is_clear =
            stderr.contains(&format!("cannot run without the GPU feature `{feature}`")) && stderr.contains(problem);
        assert!(output.status.code() == Some(1) && is_clear && !stderr.contains("distkv: ready"), "{fault}: {stderr}");
    }
}

#[test]
fn faulty_graphs_are_not_used_and_the_verdict_is_kept() {
    let machine = Machine::new(AMPERE, model);
    assert_falls_back(&machine, &[Feature::Graphs], "graph");
    let again = Server::start(machine.serve_with(&[Feature::Graphs]));
    assert!(again.said.contains("`graphs` did not pass") && !again.said.contains(CHECKING), "{}", again.said);
    drop(again);
    let mut unchecked = machine.serve_with(&[Feature::Graphs]);
    unchecked.args(["--gpu-self-test", "off"]);
    assert_eq!(status(&Server::start(unchecked), Feature::Graphs)["on"], false);
    assert_on(&Server::start(rechecked(machine.serve_with(&[Feature::Graphs]))), &[Feature::Graphs]);
    assert_on(&Server::start(machine.serve_with(&[Feature::Graphs])), &[Feature::Graphs]);
}

#[test]
fn a_prediction_head_is_checked_and_a_faulty_one_is_not_loaded() {
    let features = [Feature::Graphs, Feature::Speculation, Feature::PredictionHead];
    for (name, has_fault) in variants(&[("qwen3.5", true)], &[("glm5", false), ("nemotron3", false)]) {
        let machine = Machine::new(AMPERE, |folder| golden(folder, name, json!({"num_nextn_predict_layers": 1})));
        let serve = || {
            let mut command = machine.serve_with(&features);
            command.args(["--prediction-head", "--always-speculate"]);
            command
        };
        // Nothing in the context repeats, so only the head proposes.
        let proposes = |server: &Server| {
            ask(server, 0, 20);
            counts_of(server).0 > 0
        };
        let healthy = Server::start(serve());
        assert_on(&healthy, &features);
        assert!(proposes(&healthy), "{name}");
        if has_fault {
            let mut unchecked = serve();
            unchecked.args(["--gpu-self-test", "off", "--enable-lora"]);
            assert!(proposes(&Server::start(unchecked)), "without checks");
            let faulty = Server::start(planted(&machine, serve(), Feature::PredictionHead, FAULTS[0].0, "scatter"));
            assert!(faulty.said.contains("`prediction-head` did not pass") && !proposes(&faulty), "{}", faulty.said);
        }
    }
}

#[test]
fn a_timeout_is_not_kept() {
    let machine = Machine::new(AMPERE, model);
    let features = [Feature::Graphs];
    drop(Server::start(machine.serve_with(&[])));
    let hung = Server::start(planted(&machine, machine.serve_with(&features), Feature::Graphs, FAULTS[1].0, "graph"));
    assert_eq!(status(&hung, Feature::Graphs)["on"], false);
    assert_on(&Server::start(machine.serve_with(&features)), &features);
}

#[test]
fn a_feature_that_an_option_rules_out_is_reported() {
    const REASON: &str = "it has no kernel for FP8 KV";
    let machine = Machine::new(AMPERE, model);
    let mut command = machine.serve_with(&[Feature::SharedPrefixes]);
    command.args(["--kv-dtype", "fp8"]);
    let server = Server::start(command);
    assert_eq!(server.said.matches(&format!("distkv: shared-prefixes is not used: {REASON}")).count(), 1);
    let mut show = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let shown = String::from_utf8(show.args(["status", "--url", &server.url]).output().unwrap().stdout).unwrap();
    assert!(shown.contains(REASON), "{shown}");
}

#[test]
fn a_faulty_kernel_that_the_model_needs_stops_the_node() {
    let machine = Machine::new(AMPERE, model);
    assert_refuses(&machine, || machine.serve_with(&[]), Feature::Kernels, "rope_append");
}

#[test]
fn reloading_is_checked_if_the_node_takes_new_weights() {
    let machine = Machine::new(AMPERE, model);
    let serve = || {
        let mut command = machine.serve_with(&[Feature::Graphs]);
        command.arg("--enable-training-api");
        command
    };
    assert_eq!(status(&Server::start(machine.serve_with(&[Feature::Graphs])), Feature::Reloading), Value::Null);
    assert_on(&Server::start(serve()), &[Feature::Reloading]);
    assert_refuses(&machine, serve, Feature::Reloading, "graph");
}

#[test]
fn released_windows_are_checked_if_an_option_asks_for_them() {
    let machine = Machine::new(AMPERE, |folder| golden(folder, "gemma3", json!({})));
    let serve = || {
        let mut command = machine.serve_with(&[Feature::Graphs]);
        command.args(["--sliding-window-kv", "release"]);
        command
    };
    assert_on(&Server::start(serve()), &[Feature::ReleasedWindows]);
    let mut faulty = planted(&machine, serve(), Feature::ReleasedWindows, "FAKE_CUDA_CRASH", "graph");
    let stderr = String::from_utf8(faulty.output().unwrap().stderr).unwrap();
    assert!(stderr.contains("cannot run without the GPU feature `released-windows`"), "{stderr}");
}

#[test]
fn an_option_that_needs_a_faulty_feature_stops_the_node() {
    let machine = Machine::new(AMPERE, model);
    let faulty = |features: &[Feature], options: &[&str]| {
        let mut command = machine.serve_with(features);
        command.args(options).env("FAKE_CUDA_WRONG", "copy");
        command
    };
    let plain = Server::start(faulty(&[Feature::Copies], &[]));
    assert!(status(&plain, Feature::Copies)["on"] == false && !plain.said.contains("(host tier"), "{}", plain.said);
    drop(plain);
    let disk = machine.folder.path().join("disk");
    for options in [["--host-kv-memory", "1MiB"], ["--kv-disk", disk.to_str().unwrap()], ["--share-prompts", "64"]] {
        // Disabling the feature does not hide its verdict.
        let output = faulty(&[], &options).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains("an option needs the GPU feature `copies`"), "{stderr}");
    }
}

#[test]
fn speed_chooses_a_kernel_unless_results_must_be_batch_invariant() {
    let machine =
        Machine::new(HOPPER, |folder| synth(folder, "int4", json!({"hidden_size": 128, "intermediate_size": 128})));
    let outcome = |slow: &str, options: &[&str]| {
        let mut command = machine.serve_with(&[Feature::QuantizedGemm]);
        // The feature's kernel is launched far less often than the fallback's, and its delay must outweigh a busy machine.
        let delay_ms = if slow == "linear_many_packed" { "800" } else { "200" };
        command.args(options).envs([("FAKE_CUDA_SLOW", slow), ("FAKE_CUDA_SLOW_MS", delay_ms)]);
        let server = Server::start(command);
        assert!(!server.said.contains("did not pass"), "{}", server.said);
        let status = status(&server, Feature::QuantizedGemm);
        (status["on"] == true, status["verdict"].clone())
    };
    assert_eq!(outcome("linear_many_packed", &[]), (false, json!("slower")));
    assert_eq!(outcome("", &["--experimental-gpu-kernels"]), (true, json!("slower")));
    machine.forget(Feature::QuantizedGemm);
    assert_eq!(outcome("widen_packed", &[]), (true, json!("passed")));
    assert_eq!(outcome("", &["--batch-invariant"]), (false, Value::Null));
}

/// Exhaustive variants of the tests above, for `scripts/test --long`.
mod long {
    use super::*;

    #[test]
    fn a_hybrid_model_answers_by_default() {
        answers_by_default("qwen3.5", &[Feature::DirectExchanges]);
    }

    #[test]
    fn an_mla_model_answers_by_default() {
        answers_by_default("mistral4", &[Feature::DirectExchanges]);
    }

    #[test]
    fn doctor_checks_everything_and_writes_a_report() {
        let machine = Machine::new(AMPERE, |folder| moe_model(folder, json!({})));
        let path = machine.folder.path().join("report.json");
        let mut doctor = machine.command("doctor");
        doctor.args(["--timeout", "600", "--report"]).arg(&path);
        let report =
            || serde_json::from_slice::<Value>(&std::fs::read(&path).unwrap()).unwrap()["gpu_features"][0].take();
        succeeds(&mut doctor);
        assert!(report()["features"].as_array().unwrap().len() >= 9, "{}", report());
        assert!(report()["benchmark"]["detail"].as_str().unwrap().contains("decode at batch 1"), "{}", report());
        let output = doctor.env("FAKE_CUDA_WRONG", "6xrms_norm").output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        let failed: Vec<_> = stdout.lines().filter(|line| line.contains("FAILED")).collect();
        assert!(
            output.status.code() == Some(1) && matches!(failed[..], [line] if line.contains("speculation")),
            "{stdout}"
        );
    }

    #[test]
    fn faulty_nccl_stops_the_instance() {
        let machine = Machine::new(AMPERE, model);
        let serve = || {
            let mut command = machine.serve_with(&[]);
            command.args(["-tp", "2"]);
            command
        };
        assert_refuses(&machine, serve, Feature::Nccl, "nccl");
    }

    #[test]
    fn the_features_of_a_single_engine_fall_back() {
        let machine = Machine::new(AMPERE, |folder| moe_model(folder, json!({})));
        // Only the verification of three sequences has six rows.
        assert_falls_back(&machine, &[Feature::Speculation], "6xrms_norm");
        assert_falls_back(&machine, &[Feature::SharedPrefixes], "attention_merge");
        assert_falls_back(&machine, &[Feature::Copies], "copy");
    }

    #[test]
    fn the_features_of_two_engines_fall_back() {
        let machine = Machine::new(AMPERE, model);
        assert_falls_back(&machine, &[Feature::DirectExchanges], "merge_");
        assert_falls_back(&machine, &[Feature::DirectExchanges, Feature::OverlappedTransfers], "copy");
        assert_falls_back(&machine, &[Feature::Graphs, Feature::DirectExchanges, Feature::LaunchAhead], "merge_");
        assert_falls_back(&machine, &[Feature::DirectExchanges, Feature::SplitSteps], "merge_");
        assert_falls_back(&machine, &[Feature::Copies, Feature::SharedPrompts], "copy");
    }

    /// The software GPU has four SMs, so only a step that reserves two launches a GEMV of two thread blocks.
    #[test]
    fn reserved_sms_fall_back() {
        let machine = Machine::new(HOPPER, |folder| {
            synth(folder, "bf16", json!({"hidden_size": 128, "intermediate_size": 128, "head_dim": 64}))
        });
        assert_falls_back(&machine, &[Feature::DirectExchanges, Feature::ReservedSms], "2xlinear_m16");
    }

    #[test]
    fn a_faulty_gemv_for_any_batch_size_stops_the_node() {
        // Unquantized weights do not use the GEMV for 32 rows.
        let machine =
            Machine::new(HOPPER, |folder| synth(folder, "int4", json!({"hidden_size": 128, "intermediate_size": 128})));
        for kernel in ["linear_m8_", "linear_m16_", "linear_m32_"] {
            assert_refuses(&machine, || rechecked(machine.serve_with(&[])), Feature::Kernels, kernel);
        }
    }

    #[test]
    fn the_kernels_of_quantized_weights_fall_back() {
        let machine =
            Machine::new(HOPPER, |folder| synth(folder, "int4", json!({"hidden_size": 128, "intermediate_size": 128})));
        assert_falls_back(&machine, &[Feature::GpuRepack], "repack_quantized");
        assert_falls_back(&machine, &[Feature::QuantizedGemm], "linear_many_packed");
    }

    #[test]
    fn the_kernels_of_fp8_experts_fall_back() {
        let experts = json!({
            "architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "hidden_size": 128, "num_experts": 4,
            "moe_intermediate_size": 128, "num_experts_per_tok": 2, "norm_topk_prob": true, "head_dim": 64
        });
        let machine = Machine::new(HOPPER, |folder| synth(folder, "fp8", experts));
        assert_falls_back(&machine, &[Feature::Fp8Experts], "experts_many_packed");
        assert_falls_back(&machine, &[Feature::Fp8Experts, Feature::TiledExperts], "experts_tiled_packed");
        assert_falls_back(&machine, &[Feature::Fp8Experts, Feature::Fp8ExpertGemm], "experts_fp8_gather");
    }

    #[test]
    fn the_chunked_delta_rule_falls_back() {
        let machine = Machine::new(AMPERE, |folder| golden(folder, "qwen3.5", json!({})));
        assert_falls_back(&machine, &[Feature::ChunkedDelta], "delta_chunk_scan");
    }

    #[test]
    fn two_ranks_start_by_default_and_check_nccl_once() {
        let machine = Machine::new(AMPERE, model);
        let server = Server::start(machine.serve("-tp 2"));
        assert_on(&server, &[Feature::Kernels, Feature::Graphs, Feature::Speculation, Feature::Nccl]);
        ask(&server, 0, 20);
        drop(server);
        let again = Server::start(machine.serve("-tp 2"));
        assert!(!again.said.contains(CHECKING), "{}", again.said);
        assert_on(&again, &[Feature::Nccl]);
    }

    #[test]
    fn an_assistant_is_checked() {
        let features = [Feature::Graphs, Feature::Speculation, Feature::PredictionHead];
        let machine = Machine::new(AMPERE, |folder| golden(folder, "gemma4-e", json!({})));
        let mut serve = machine.serve_with(&features);
        let dir = crate::heads::assistant_of(&machine.model);
        crate::heads::add_assistant(&machine.model, &crate::heads::assistant_config("gemma4-e"), 1);
        serve.args(["--always-speculate", "--assistant-model"]).arg(dir);
        let server = Server::start(serve);
        assert_on(&server, &features);
        ask(&server, 0, 20);
        assert!(counts_of(&server).0 > 0);
    }

    #[test]
    fn a_timing_on_one_core_does_not_count_for_processes_with_more() {
        let machine = Machine::new(AMPERE, model);
        let checks = || Server::start(machine.serve_with(&[Feature::SharedPrefixes])).said.contains(CHECKING);
        let all = rustix::thread::sched_getaffinity(None).unwrap();
        assert!(all.count() > 1, "this test needs two cores");
        let mut one = rustix::thread::CpuSet::new();
        one.set(rustix::thread::sched_getcpu());
        // A process inherits the cores of the thread that starts it.
        rustix::thread::sched_setaffinity(None, &one).unwrap();
        assert_eq!([checks(), checks()], [true, false]);
        rustix::thread::sched_setaffinity(None, &all).unwrap();
        assert_eq!([checks(), checks()], [true, false]);
    }

    #[test]
    fn a_sparse_model_passes_a_check_of_lending_although_its_index_keys_stay_in_a_small_pool() {
        let machine = Machine::new(AMPERE, |folder| golden(folder, "deepseek-v3.2", json!({})));
        assert_on(&Server::start(machine.serve_with(&[Feature::SplitSteps])), &[Feature::SplitSteps]);
    }

    #[test]
    fn a_default_host_tier_that_cannot_be_pinned_is_skipped() {
        let machine = Machine::new(AMPERE, model);
        let serve = || {
            machine.serve("--kv-memory 16MiB --max-sequences 2 --chunk-tokens 32 --disable-gpu-features direct-exchanges,overlapped-transfers,split-steps,shared-prompts")
        };
        assert!(Server::start(serve()).said.contains("(host tier, 256.0 MiB)"));
        let mut limited = serve();
        limited.env("FAKE_CUDA_PINNED_MIB", "250");
        let server = Server::start(limited);
        assert!(server.said.contains("has no host tier") && !server.said.contains("(host tier"), "{}", server.said);
        ask(&server, 0, 20);
    }

    #[test]
    fn a_lack_of_memory_is_not_kept() {
        let machine = Machine::new(AMPERE, model);
        let features = [Feature::Copies];
        drop(Server::start(machine.serve_with(&[])));
        // Other programs have pinned the host's memory, so the node cannot load its model either.
        let output = machine.serve_with(&features).env("FAKE_CUDA_PINNED_MIB", "20").output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("`copies` did not pass its check"), "{stderr}");
        assert_on(&Server::start(machine.serve_with(&features)), &features);
    }
}

#[test]
fn routed_experts_are_those_of_transformers_with_and_without_graphs() {
    let model = GoldenModel::named("granite-moe");
    let machine = Machine::new(AMPERE, |folder| {
        let path = folder.join("model");
        distkv_model::synth::synth_to(&path, &model.config, model.seed, distkv_compute::device::tensor::DType::F32)
            .unwrap();
        distkv_model::synth::write_tokenizer(&path, 320).unwrap();
        path
    });
    for features in [&[][..], &[Feature::Graphs]] {
        let mut command = machine.serve_with(features);
        command.args(routing::OPTIONS).args(["--kv-dtype", "f16"]);
        let body = json!({"prompt": model.prompt[..12], "max_tokens": 1});
        let server = Server::start(command);
        let rows = |body: &Value| {
            routing::rows(&serde_json::from_reader::<_, Value>(complete(&server, body)).unwrap()["choices"][0])
        };
        assert_eq!(rows(&body), routing::expected_rows(&model.name)[..12]);
        // The rows of decode steps equal those of the same tokens in a prompt.
        let decoded = rows(&json!({"prompt": model.prompt[..4], "max_tokens": 4, "logit_bias": {"25": 100}}));
        assert_eq!(decoded, rows(&json!({"prompt": ([&model.prompt[..4], &[25; 3]].concat()), "max_tokens": 1})));
    }
}
