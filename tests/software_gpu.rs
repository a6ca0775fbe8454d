//! Whole models and nodes on the software GPU (`scripts/software-gpu`), which runs the CUDA kernels on a CPU. Most
//! tests run the checks that `scripts/gpu-check` runs on a real GPU. The exhaustive variants are in [`long`].

mod adapters;
mod delta;
mod experts;
mod fallbacks;
mod heads;
mod images;
mod lending;
mod logprobs;
mod long_contexts;
mod mixers;
mod qualification;
mod shares;
mod speculation;
mod strictness;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use distkv_cuda::images::{IMAGES, WITHOUT_KERNELS};
use serde_json::{Value, json};

use crate::common::golden::GoldenModel;
use crate::common::server::Server;

mod self_test;

/// Arguments of `scripts/software-gpu` for compute capability 8.0 and 9.0.
const AMPERE: &[&str] = &[];
const HOPPER: &[&str] = &["--hopper"];

/// Builds the software GPU and returns the folder of its libraries. Concurrent tests wait for the first one's build.
pub fn libraries(gpu: &[&str]) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/software-gpu");
    let built = Command::new(script).args(gpu).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    String::from_utf8(built.stdout).unwrap().trim().into()
}

/// The program without the checks at startup, which take long here and have their own tests.
fn distkv() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.env("DISTKV_GPU_SELF_TEST", "off");
    command
}

/// Runs checks of `tests/gpu/check.rs`, which must all pass, and returns their output.
fn check(gpu: &[&str], arguments: &str) -> String {
    check_with(gpu, &[], arguments)
}

/// As [`check`], with environment variables that configure the software GPU.
fn check_with(gpu: &[&str], env: &[(&str, &str)], arguments: &str) -> String {
    check_in(&libraries(gpu), env, arguments)
}

/// As [`check`], on a GPU of this compute capability (times 10) that runs the compute_80 kernels.
fn check_capability(capability: &str, arguments: &str) {
    let force_ptx = if capability == "90" { "1" } else { "0" };
    check_with(AMPERE, &[("FAKE_CUDA_CAPABILITY", capability), ("CUDA_FORCE_PTX_JIT", force_ptx)], arguments);
}

/// The value of `FAKE_CUDA_STATIC`: each kernel's static shared memory, from the ptxas reports.
pub fn static_shared_memory() -> String {
    let entries = IMAGES.iter().flat_map(|image| image.report.split("Compiling entry function '").skip(1));
    let sizes = entries.filter_map(|entry| {
        let bytes = entry.split_once(" bytes smem")?.0.rsplit(' ').next()?;
        Some(format!(",{}={bytes}", entry.split_once('\'')?.0))
    });
    sizes.collect()
}

fn check_in(libraries: &Path, env: &[(&str, &str)], arguments: &str) -> String {
    assert!(!IMAGES.is_empty(), "this test needs a build with CUDA kernels: {WITHOUT_KERNELS}");
    let program = crate::common::hca_path::example("gpu_check");
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).env("LD_LIBRARY_PATH", libraries).envs(env.iter().copied());
    command.env("FAKE_CUDA_STATIC", static_shared_memory());
    let output = command.output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    print!("{stdout}");
    assert!(output.status.success(), "{stdout}{stderr}");
    assert!(stdout.contains(" 0 skipped"), "{stdout}");
    stdout.into_owned() + &stderr
}

/// Runs checks on the software Hopper, and asserts that they launch a kernel with each of these in its name.
fn check_hopper_kernels(arguments: &str, kernels: &[&str]) -> String {
    let trace = check_with(HOPPER, &[("FAKE_CUDA_TRACE", "1")], arguments);
    for kernel in kernels {
        assert!(trace.contains(kernel), "no kernel named *{kernel}* was launched");
    }
    trace
}

/// `circle` and `home` through the software RDMA adapter.
fn check_rdma(env: &[(&str, &str)]) -> String {
    let adapter = crate::common::hca_path::path();
    check_with(AMPERE, &[env, &[("DISTKV_LIBIBVERBS", &adapter)]].concat(), "rdma --models llama2-mha")
}

#[test]
fn every_planted_fault_exceeds_a_limit() {
    check_hopper_kernels(
        "faults",
        &["linear_m8_", "linear_m16_fp8", "attention_prefill_sm90_", "decode_short_", "merge_"],
    );
}

#[test]
fn models_match_the_reference() {
    check(AMPERE, "goldens --models gemma4-e");
}

#[test]
fn a_check_reports_the_failures_of_all_its_models() {
    let mut command = Command::new(crate::common::hca_path::example("gpu_check"));
    command.args(["borrowed", "--models", "llama2-mha,qwen2"]).env("LD_LIBRARY_PATH", libraries(AMPERE));
    let output = command.env("FAKE_CUDA_WRONG", "attention").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && stdout.contains("0 passed, 1 failed"), "{stdout}");
    assert!(stdout.contains(" llama2-mha: ") && stdout.contains(" qwen2: "), "{stdout}");
}

#[test]
fn moe_models_match_the_reference() {
    check(AMPERE, "goldens --models gpt-oss");
}

#[test]
fn models_match_the_reference_on_hopper() {
    check(HOPPER, "goldens --models fused");
}

/// An RTX 5090: it has clusters and PDL, which its PTX cannot use, and the least shared memory.
#[test]
fn models_match_the_reference_as_ptx() {
    check_capability("120", "goldens --models fused");
}

#[test]
fn attention_with_wide_heads_fits_99_kib_of_shared_memory() {
    check_capability("89", "attention --models fused");
}

/// Its batch call has another name and signature than in CUDA 13.
#[test]
fn a_driver_for_cuda_12_8_batches_copies() {
    let output = check_in(&libraries(AMPERE).join("cuda12.8"), &[], "copy_rates --models llama2-mha");
    assert!(!output.contains("block by block"), "{output}");
}

/// Copies of 16 KiB, one layer of one block each, reach a fraction of the bus's rate.
#[test]
fn a_load_of_32k_tokens_from_the_host_tier_has_a_mean_copy_of_at_least_1_mib() {
    let trace = check_with(AMPERE, &[("FAKE_CUDA_TRACE", "1")], "host_loads --models llama2-mha");
    let batches = trace
        .lines()
        .filter_map(|line| line.strip_suffix(" bytes to the GPU")?.split_once(" copies by thread kv-copy, "));
    let number = |text: &str| text.parse::<usize>().unwrap();
    let (copies, bytes) = batches.fold((0, 0), |sum, (copies, bytes)| (sum.0 + number(copies), sum.1 + number(bytes)));
    println!("{copies} copies of {} KiB on average", (bytes / copies) >> 10);
    assert!(bytes >= 300 << 20 && bytes / copies >= 1 << 20, "{bytes} bytes in {copies} copies");
}

#[test]
fn moe_kernels_match_the_cpu() {
    check(AMPERE, "experts --models fused");
}

#[test]
fn sampling_matches_the_host() {
    check(AMPERE, "choices --models fused");
}

#[test]
fn a_gpu_that_waits_for_sampling_parameters_is_idle() {
    check(AMPERE, "idle");
}

#[test]
fn quantized_gemms_match_the_cpu() {
    check(AMPERE, "packed --models fused");
}

#[test]
fn quantized_weights_are_repacked_on_the_gpu() {
    let trace = check_with(AMPERE, &[("FAKE_CUDA_TRACE", "1")], "repack --models fused");
    assert!(trace.contains("repack_quantized_") && trace.contains("repack_scales"));
}

#[test]
fn hopper_dequantizes_inside_its_gemms() {
    let kernels = ["linear_many_packed_", "experts_tiled_packed_"];
    let trace = check_hopper_kernels("quantized_gemm quantized_experts --models fused", &kernels);
    assert!(!trace.contains("widen_packed"));
}

/// Activations are quantized too. The software cuBLASLt accepts only what NVIDIA's documentation allows.
#[test]
fn fp8_weights_are_multiplied_in_fp8() {
    assert!(check(AMPERE, "fp8 --models qwen3").contains(r#"FP8 paths {"Blocks", "Codes"}"#));
}

#[test]
fn hopper_has_large_batch_gemms_and_is_batch_invariant() {
    check_hopper_kernels("dense invariant --models qwen3-moe", &["linear_many_", "sum_splits_"]);
}

#[test]
fn kv_can_reside_with_creditors() {
    check(AMPERE, "borrowed lent --models qwen3");
}

#[test]
fn kv_can_reside_in_host_memory() {
    check(AMPERE, "tier --models qwen3");
}

/// The copies arrive only while no kernel runs, so a step that does not wait for a layer reads stale KV.
#[test]
fn steps_overlap_with_copies_from_host_memory() {
    check_with(AMPERE, &[("FAKE_CUDA_SEED", "1")], "copies --models llama2-mha");
}

#[test]
fn steps_are_launched_ahead_of_their_tokens() {
    check(AMPERE, "together bereft preempted --models llama2-mha");
}

#[test]
fn engines_can_lend_to_each_other() {
    check(AMPERE, "circle home --models llama2-mha");
}

#[test]
fn the_halves_of_a_step_take_turns() {
    check_with(AMPERE, &[("FAKE_CUDA_SEED", "1")], "halves --models llama2-mha");
}

#[test]
fn idle_engines_help_with_prefill() {
    check(AMPERE, "shared");
}

/// Queries, partials and KV cross the network from GPU to GPU, bypassing host memory.
#[test]
fn rdma_adapters_reach_gpu_memory() {
    check_rdma(&[]);
}

#[test]
fn nccl_reaches_gpu_memory() {
    check(AMPERE, "nccl --models llama2-mha");
}

#[test]
fn older_gpus_refuse_to_be_batch_invariant() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = distkv();
    command.args(["generate", "--device", "cuda:0", "--batch-invariant", "--prompt", "hi", "--model"]);
    let output = command.arg(model(folder.path())).env("LD_LIBRARY_PATH", libraries(AMPERE)).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("--batch-invariant needs compute capability 9.0"), "{stderr}");
}

#[test]
fn the_fabric_benchmark_compares_with_bare_nccl() {
    let measure = |transport: &str| {
        let mut bench = Command::new(env!("CARGO_BIN_EXE_distkv"));
        bench.args(["bench", "fabric", "--device", "cuda:0", "--verb", "write", "--size", "4096", "--seconds", "0.01"]);
        let output = bench.args(["--transport", transport]).env("LD_LIBRARY_PATH", libraries(AMPERE)).output().unwrap();
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    };
    let [table, stderr] = measure("nccl");
    for line in ["bare NCCL beside nccl write 4 KiB", "nccl write 4 KiB / bare NCCL, p50"] {
        assert!(table.contains(line), "{table}{stderr}");
    }
    let [table, stderr] = measure("tcp");
    assert!(table.is_empty() && stderr.contains("supports only host memory"), "{table}{stderr}");
}

/// Writes a model with one small layer.
fn model(folder: &Path) -> PathBuf {
    model_with(folder, 1, 64)
}

fn model_with(folder: &Path, layers: usize, ffn: usize) -> PathBuf {
    let config = folder.join("config.json");
    let model = folder.join("model");
    let fields = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_act": "silu", "rms_norm_eps": 1e-5,
        "hidden_size": 64, "intermediate_size": ffn, "num_hidden_layers": layers, "num_attention_heads": 2,
        "num_key_value_heads": 1, "head_dim": 32, "vocab_size": 320, "max_position_embeddings": 512,
        "rope_theta": 10000.0, "tie_word_embeddings": false, "attention_bias": false, "mlp_bias": false
    });
    std::fs::write(&config, fields.to_string()).unwrap();
    let mut synth = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output = synth.args(["model", "synth", "--config"]).arg(&config).arg("--out").arg(&model).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    model
}

/// Starts a node with a KV capacity of `tokens`.
fn serve(model: &Path, tokens: usize, flags: &[&str]) -> Server {
    let mut command = distkv();
    command.args(["serve", "--device", "cuda:0", "--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0"]);
    command.args(["--chunk-tokens", "64", "--max-sequences", "4", "--kv-tokens", &tokens.to_string(), "--model"]);
    command.arg(model).args(flags).env("LD_LIBRARY_PATH", libraries(AMPERE));
    Server::start(command)
}

/// Writes a small MoE model. `sizes` overrides fields of its configuration.
fn moe_model(folder: &Path, sizes: Value) -> PathBuf {
    let config = folder.join("config.json");
    let model = folder.join("model");
    let mut fields = json!({
        "architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "hidden_act": "silu", "rms_norm_eps": 1e-6,
        "hidden_size": 64, "intermediate_size": 128, "moe_intermediate_size": 64, "num_hidden_layers": 1,
        "num_experts": 4, "num_experts_per_tok": 2, "norm_topk_prob": true, "decoder_sparse_step": 1,
        "mlp_only_layers": [], "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 64, "vocab_size": 320,
        "max_position_embeddings": 512, "rope_theta": 10000.0, "tie_word_embeddings": false, "attention_bias": false
    });
    fields.as_object_mut().unwrap().extend(sizes.as_object().unwrap().clone());
    std::fs::write(&config, fields.to_string()).unwrap();
    let mut synth = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output = synth.args(["model", "synth", "--config"]).arg(&config).arg("--out").arg(&model).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    model
}

#[test]
fn experts_can_reside_in_host_memory() {
    let folder = tempfile::tempdir().unwrap();
    // 24 MiB of experts, and little else.
    let sizes = json!({"hidden_size": 128, "moe_intermediate_size": 512, "num_hidden_layers": 2, "num_experts": 32});
    let model = moe_model(folder.path(), sizes);
    let generate = |mib: &str, flags: &[&str]| {
        let mut command = distkv();
        command.args(["generate", "--device", "cuda:0", "--prompt", "a b c", "--max-tokens", "4", "--ignore-eos"]);
        command.args(["--chunk-tokens", "32", "--max-sequences", "2", "--kv-tokens-per-node", "64", "--model"]);
        command.arg(&model).args(flags).env("LD_LIBRARY_PATH", libraries(AMPERE)).env("FAKE_CUDA_MIB", mib);
        let output = command.output().unwrap();
        let [text, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if output.status.success() { Ok(text) } else { Err(stderr) }
    };
    let enough = generate("1024", &[]).unwrap();
    assert!(!enough.trim().is_empty());
    // Slightly more MiB than loading needs.
    let tight = "168";
    let refused = generate(tight, &[]).unwrap_err();
    assert!(refused.contains("out of memory"), "{refused}");
    assert_eq!(generate(tight, &["--host-experts", "all"]).as_ref(), Ok(&enough));
    assert_eq!(generate("1024", &["--host-experts", "1"]), Ok(enough));
}

#[test]
fn releasing_sliding_windows_is_opt_in_and_fits_a_longer_context() {
    let folder = tempfile::tempdir().unwrap();
    let models = GoldenModel::all();
    let config = folder.path().join("config.json");
    let model = folder.path().join("model");
    std::fs::write(&config, models.iter().find(|m| m.name == "gemma4-moe").unwrap().config.to_string()).unwrap();
    let mut synth = Command::new(env!("CARGO_BIN_EXE_distkv"));
    assert!(
        synth.args(["model", "synth", "--config"]).arg(&config).arg("--out").arg(&model).status().unwrap().success()
    );
    let generate = |tokens: &str, flags: &[&str]| {
        let mut command = distkv();
        let prompt = "a b ".repeat(35);
        command.args(["generate", "--device", "cuda:0", "--max-tokens", "4", "--ignore-eos", "--chunk-tokens", "32"]);
        command.args(["--max-sequences", "2", "--kv-tokens-per-node", tokens, "--prompt", &prompt, "--model"]);
        let output = command.arg(&model).args(flags).env("LD_LIBRARY_PATH", libraries(AMPERE)).output().unwrap();
        let [text, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if output.status.success() { Ok(text) } else { Err(stderr) }
    };
    let kept = generate("256", &[]).unwrap();
    assert!(generate("128", &[]).is_err_and(|stderr| stderr.contains("128")));
    assert_eq!(generate("128", &["--sliding-window-kv", "release"]), Ok(kept));
}

fn complete(server: &Server, body: &Value) -> impl Read {
    let request = ureq::post(format!("{}/v1/completions", server.url)).header("content-type", "application/json");
    request.send(&body.to_string()).unwrap().into_body().into_reader()
}

#[test]
fn require_gpudirect_registers_gpu_memory_at_startup() {
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path());
    let generate = |bar_bytes: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["generate", "--device", "cuda:0", "--prompt", "a", "--max-tokens", "1", "--require-gpudirect"]);
        command.args(["--chunk-tokens", "16", "--max-sequences", "1", "--model"]).arg(&model);
        command.env("LD_LIBRARY_PATH", libraries(AMPERE)).env("DISTKV_LIBIBVERBS", crate::common::hca_path::path());
        let output = command.env("SOFTWARE_HCA_BAR_BYTES", bar_bytes).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (started, stderr) = generate("1000000000");
    assert!(started, "{stderr}");
    let (started, stderr) = generate("4096");
    assert!(!started && stderr.contains("--require-gpudirect: ") && stderr.contains("rejected the dmabuf"), "{stderr}");
}

#[test]
fn embeddings_match_sentence_transformers() {
    for (gpu, case) in [(AMPERE, "llama"), (HOPPER, "qwen3-chat")] {
        let mut command = distkv();
        command.args(["serve", "--device", "cuda:0"]).env("LD_LIBRARY_PATH", libraries(gpu));
        crate::embeddings::compare(command, case, 0.03);
    }
}

#[test]
fn structured_output_follows_its_grammar() {
    let folder = tempfile::tempdir().unwrap();
    let server = serve(&model(folder.path()), 512, &[]);
    for temperature in [0.0, 1.5] {
        let grammar = json!({"choice": ["strawberries", "cherries"]});
        let body = json!({"prompt": "a", "max_tokens": 20, "temperature": temperature, "structured_outputs": grammar});
        let response: Value = serde_json::from_reader(complete(&server, &body)).unwrap();
        let choice = &response["choices"][0];
        assert!(["strawberries", "cherries"].contains(&choice["text"].as_str().unwrap()), "{response}");
        assert_eq!(choice["finish_reason"], "stop");
    }
}

/// Queries and partials go directly between the GPUs of two processes, and a request continues after its creditor's
/// process is killed.
#[test]
fn gpus_of_several_processes_lend_to_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path());
    let first = serve(&model, 240, &[]);
    let fabric = first.said.split("fabric tcp://").nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
    let join = |tokens| serve(&model, tokens, &["--join", &fabric]);
    // The request fits in no single node, so it has to borrow again after one creditor is killed.
    let mut lenders = vec![join(240), join(240), first];
    let node = serve(&model, 96, &["--join", &fabric, "--place", "local"]);
    let cluster = |server: &Server| -> Value {
        let response = ureq::get(format!("{}/cluster", server.url)).call().unwrap();
        serde_json::from_reader(response.into_body().into_reader()).unwrap()
    };
    let started = Instant::now();
    let is_known = |instance: &&Value| instance["blocks_total"].as_u64().is_some_and(|blocks| blocks > 0);
    while {
        let cluster = cluster(&node);
        let measured: BTreeSet<_> =
            cluster["paths"].as_array().unwrap().iter().map(|path| path["to"].to_string()).collect();
        measured.len() < 3 || cluster["instances"].as_array().unwrap().iter().filter(is_known).count() < 4
    } {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out waiting for the lenders to join");
    }
    let prompt: Vec<u32> = (0..250).map(|i| 20 + i * 7 % 290).collect();
    let body = json!({"prompt": prompt, "max_tokens": 40, "temperature": 0, "ignore_eos": true, "stream": true,
                      "stream_options": {"include_usage": true}});
    let mut events = Vec::new();
    let mut killed = false;
    for line in BufReader::new(complete(&node, &body)).lines() {
        let line = line.unwrap();
        let Some(event) = line.strip_prefix("data: ").filter(|event| *event != "[DONE]") else { continue };
        events.push(serde_json::from_str::<Value>(event).unwrap());
        if !killed {
            let paths = cluster(&node)["paths"].clone();
            let used = paths.as_array().unwrap().iter().find(|path| path["direct"] == true);
            let used = used.unwrap_or_else(|| panic!("no lane from GPU to GPU: {paths}"));
            assert_eq!(used["device_memory"], true, "{used}");
            lenders.retain(|lender| cluster(lender)["self"] != used["to"]);
            killed = true;
        }
    }
    assert_eq!(lenders.len(), 2);
    let last = events.last().unwrap();
    assert_eq!(last["usage"]["completion_tokens"], 40, "{last}");
    assert!(events.iter().any(|event| event["choices"][0]["finish_reason"] == "length"), "{events:?}");
}

/// Exhaustive variants of the tests above, for `scripts/test --long`.
mod long {
    use super::*;

    #[test]
    fn verification_steps_replay_cuda_graphs() {
        check_hopper_kernels("graphs verification --models fused", &["decode_"]);
    }

    #[test]
    fn the_checks_of_features_raise_no_false_alarm() {
        check(AMPERE, "graphs verification copies two_engines ahead_check");
    }

    #[test]
    fn shared_prefixes_are_read_once() {
        check_hopper_kernels("shared_prefixes --models fused", &["attention_prefill_sm90_", "attention_merge_"]);
    }

    #[test]
    fn every_planted_fault_exceeds_a_limit_on_ampere() {
        check(AMPERE, "faults");
    }

    #[test]
    fn all_models_match_the_reference() {
        check(AMPERE, "goldens");
    }

    #[test]
    fn all_models_match_the_reference_on_ada() {
        check_capability("89", "goldens");
    }

    #[test]
    fn all_models_match_the_reference_on_rtx_blackwell() {
        check_capability("120", "goldens");
    }

    /// With 227 KiB of shared memory: a B200, and an H200 with `CUDA_FORCE_PTX_JIT=1`.
    #[test]
    fn more_models_match_the_reference_as_ptx() {
        for capability in ["100", "90"] {
            check_capability(capability, "attention choices goldens --models fused,gemma4,gpt-oss,qwen3-moe");
        }
    }

    #[test]
    fn kernels_match_the_cpu_with_99_kib_of_shared_memory() {
        check_capability("120", "experts choices packed fp8 --models fused");
    }

    #[test]
    fn all_kernel_cases_match_the_cpu() {
        check(AMPERE, "experts exchange choices packed");
    }

    #[test]
    fn f16_and_fp8_kv_match_the_reference() {
        check(AMPERE, "f16 fp8_kv --models llama2-mha,fused");
    }

    #[test]
    fn hopper_runs_all_moe_kernels() {
        let moe = ["both", "gate", "many"].map(|kind| ["bf16", "packed"].map(|of| format!("experts_{kind}_{of}")));
        check_hopper_kernels("experts", &moe.iter().flatten().map(String::as_str).collect::<Vec<_>>());
    }

    #[test]
    fn more_models_match_the_reference_on_hopper() {
        check_hopper_kernels("goldens --models gemma4,gpt-oss,qwen3-moe", &["linear_m8_", "attention_prefill_sm90_"]);
    }

    #[test]
    fn hopper_chains_gemms_with_quantized_weights() {
        check_hopper_kernels("packed", &["_codes4_", "_codes8_", "_places4_", "_fp4_by32_", "_fp4_by16_"]);
    }

    #[test]
    fn hopper_dequantizes_all_formats_inside_its_gemms() {
        check_hopper_kernels("quantized_gemm quantized_experts repack", &["linear_many_packed_r192_"]);
    }

    #[test]
    fn hopper_chains_gemms_with_fp8_weights() {
        let output = check(HOPPER, "fp8 --models fused");
        assert!(output.contains(r#"FP8 paths {"Blocks", "Chain", "Codes"}"#), "{output}");
    }

    #[test]
    fn shared_kv_layers_can_reside_with_creditors() {
        check(AMPERE, "borrowed lent --models gemma4-e");
    }

    /// Two of this model's full-attention layers share a pool layer.
    #[test]
    fn packed_layers_can_reside_with_creditors() {
        check(AMPERE, "borrowed lent tier --models gemma4-moe");
    }

    #[test]
    fn sliding_windows_are_batch_invariant() {
        check(HOPPER, "invariant --models qwen3-layers-yarn");
    }

    /// With dequantized FP8 KV, the short-context kernel, and layers that share KV.
    #[test]
    fn steps_overlap_with_copies_on_hopper() {
        check_with(HOPPER, &[("FAKE_CUDA_SEED", "1")], "copies --models fused,gemma4-e");
    }

    #[test]
    fn the_halves_of_a_step_take_turns_on_hopper() {
        check(HOPPER, "halves --models fused,gemma4-e,qwen3-moe");
    }

    #[test]
    fn idle_engines_help_with_prefill_on_hopper() {
        check(HOPPER, "shared");
    }

    #[test]
    fn engines_can_lend_to_each_other_without_peer_access() {
        check_with(AMPERE, &[("FAKE_CUDA_APART", "1")], "circle home --models llama2-mha");
    }

    #[test]
    fn rdma_works_without_gpu_direct() {
        let output = check_rdma(&[("SOFTWARE_HCA_DMABUFS", "0")]);
        assert_eq!(output.matches("verbs cannot use GPU memory").count(), 1, "{output}");
    }

    #[test]
    fn rdma_works_where_writes_need_a_flush() {
        check_rdma(&[("FAKE_CUDA_FLUSHED", "1")]);
    }

    /// The driver has no batched copies and no `cuFuncLoad`, and cuBLASLt is `libcublasLt.so.12`.
    #[test]
    fn the_functions_of_cuda_12_suffice() {
        let output = check_in(&libraries(AMPERE).join("cuda12"), &[], "copies copy_rates --models llama2-mha");
        assert_eq!(output.matches("or newer batches the copies").count(), 1, "{output}");
    }

    /// Hopper loads expert weights with TMA from GPU memory, and with ordinary loads from host memory.
    #[test]
    fn tma_is_not_used_for_experts_in_host_memory() {
        let folder = tempfile::tempdir().unwrap();
        let model = moe_model(folder.path(), json!({"num_hidden_layers": 2}));
        let generate = |flags: &[&str]| {
            let mut command = distkv();
            let prompt = "a b ".repeat(45);
            command.args([
                "generate",
                "--device",
                "cuda:0",
                "--max-tokens",
                "4",
                "--ignore-eos",
                "--chunk-tokens",
                "256",
            ]);
            command.args(["--max-sequences", "2", "--kv-tokens-per-node", "512", "--prompt", &prompt, "--model"]);
            command.arg(&model).args(flags).env("LD_LIBRARY_PATH", libraries(HOPPER)).env("FAKE_CUDA_TRACE", "1");
            let output = command.output().unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(output.status.success(), "{stderr}");
            (output.stdout, stderr.contains("experts_many_"))
        };
        let (text, used_tma) = generate(&[]);
        assert!(used_tma);
        assert_eq!(generate(&["--host-experts", "all"]), (text, false));
    }
}
