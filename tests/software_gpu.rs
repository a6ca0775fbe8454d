//! Whole models and nodes on a GPU in software (`scripts/software-gpu`): the checks that
//! `scripts/gpu-check` runs on a real one, those that are soon done.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::server::Server;
use distkv::device::cuda::images::IMAGES;
use serde_json::{Value, json};

/// Builds the GPU, of any kind that its script knows; the first of the tests does, and the others wait for it.
fn libraries(kind: &[&str]) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/software-gpu");
    let built = Command::new(script).args(kind).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    String::from_utf8(built.stdout).unwrap().trim().into()
}

/// Runs checks of `tests/gpu/check.rs`.
fn hold(arguments: &[&str]) -> String {
    hold_on(&[], &[], arguments)
}

/// The same with variables that tell the GPU in software what it is like.
fn hold_where(is: &[(&str, &str)], arguments: &[&str]) -> String {
    hold_on(&[], is, arguments)
}

fn hold_on(kind: &[&str], is: &[(&str, &str)], arguments: &[&str]) -> String {
    assert!(!IMAGES.is_empty(), "this program has no CUDA kernels: scripts/setup --cuda brings a compiler");
    // Beside this test's own program.
    let here = std::env::current_exe().unwrap();
    let check = here.parent().unwrap().with_file_name("examples").join("gpu_check");
    assert!(check.exists(), "{} is built with the tests", check.display());
    let mut check = Command::new(check);
    check.args(arguments).env("LD_LIBRARY_PATH", libraries(kind)).envs(is.iter().copied());
    let ran = check.output().unwrap();
    let said = String::from_utf8_lossy(&ran.stdout);
    print!("{said}");
    assert!(ran.status.success(), "{said}{}", String::from_utf8_lossy(&ran.stderr));
    assert!(said.contains(" 0 skipped"), "{said}");
    said.into_owned() + &String::from_utf8_lossy(&ran.stderr)
}

#[test]
fn models_compute_what_they_do_on_cpus() {
    hold(&["goldens", "--models", "gemma3,gemma4,gemma4-e,glm4,granite,llama-biases,ministral3,phi4-mini"]);
}

#[test]
fn mixtures_of_experts_do_too() {
    hold(&["goldens", "--models", "gemma4-moe,gpt-oss,qwen3-moe"]);
}

#[test]
fn experts_get_the_rows_that_choose_them() {
    hold(&["experts", "exchange"]);
}

#[test]
fn tokens_are_chosen_as_on_the_host() {
    hold(&["choices"]);
}

#[test]
fn a_gpu_that_waits_for_a_choice_is_idle() {
    hold(&["idle"]);
}

#[test]
fn quantised_weights_stay_so() {
    hold(&["packed"]);
}

/// Rows become FP8 too: the matrix library in software takes what NVIDIA's manual says.
#[test]
fn fp8_weights_are_multiplied_in_fp8() {
    assert!(hold(&["fp8", "--models", "qwen3"]).contains(r#"fast ways {"Blocks", "Codes"}"#));
}

const HOPPER: &[&str] = &["--hopper"];

/// Chained products, clusters, and what the copy engine brings.
#[test]
fn hoppers_own_kernels_compute_the_same() {
    let said = hold_on(HOPPER, &[("FAKE_CUDA_TRACE", "1")], &["experts", "goldens", "--models", "gemma4,qwen3-moe"]);
    let experts = ["both", "gate", "many"].map(|kind| ["bf16", "packed"].map(|of| format!("experts_{kind}_{of}")));
    for kernel in experts.iter().flatten().map(String::as_str).chain(["linear_m8_", "attention_prefill_sm90_"]) {
        assert!(said.contains(kernel), "{kernel} was not used");
    }
}

#[test]
fn hopper_multiplies_many_rows_and_may_do_so_with_any() {
    let said = hold_on(HOPPER, &[("FAKE_CUDA_TRACE", "1")], &["dense", "invariant", "--models", "qwen3-moe"]);
    for kernel in ["linear_many_", "sum_splits_"] {
        assert!(said.contains(kernel), "{kernel} was not used");
    }
}

#[test]
fn older_gpus_refuse_to_be_batch_invariant() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.args(["generate", "--device", "cuda:0", "--batch-invariant", "--prompt", "hi", "--model"]);
    let ran = command.arg(model(folder.path())).env("LD_LIBRARY_PATH", libraries(&[])).output().unwrap();
    let said = String::from_utf8_lossy(&ran.stderr);
    assert!(!ran.status.success() && said.contains("--batch-invariant needs compute capability 9.0"), "{said}");
}

#[test]
fn hopper_chains_products_of_quantised_weights() {
    let said = hold_on(HOPPER, &[("FAKE_CUDA_TRACE", "1")], &["packed", "goldens", "--models", "gpt-oss"]);
    for kernel in ["_codes4_", "_codes8_", "_places4_"] {
        assert!(said.contains(kernel), "{kernel} was not used");
    }
}

#[test]
fn hopper_chains_products_of_fp8_weights() {
    let said = hold_on(HOPPER, &[], &["fp8", "--models", "qwen3"]);
    assert!(said.contains(r#"fast ways {"Blocks", "Chain", "Codes"}"#), "{said}");
}

#[test]
fn keys_may_lie_with_lenders() {
    hold(&["borrowed", "lent", "--models", "gemma4-e,qwen3"]);
}

#[test]
fn keys_may_lie_in_the_hosts_memory() {
    hold(&["tier", "--models", "qwen3"]);
}

#[test]
fn steps_go_ahead_of_their_tokens() {
    hold(&["together", "bereft", "preempted", "--models", "llama2-mha"]);
}

#[test]
fn engines_may_lend_to_each_other() {
    hold(&["circle", "home", "--models", "llama2-mha"]);
}

#[test]
fn engines_without_work_help_with_prompts() {
    hold(&["shared"]);
    hold_on(HOPPER, &[], &["shared"]);
}

#[test]
fn also_where_gpus_do_not_reach_each_other() {
    hold_where(&[("FAKE_CUDA_APART", "1")], &["circle", "home", "--models", "llama2-mha"]);
}

/// Queries, results and KV cross the network from GPU to GPU, past the hosts' memory; where
/// adapters do not reach it, and where their writes are to be flushed, too.
#[test]
fn adapters_reach_the_gpus_memory() {
    let adapter = crate::common::hca_path::path();
    for is in [None, Some(("SOFTWARE_HCA_DMABUFS", "0")), Some(("FAKE_CUDA_FLUSHED", "1"))] {
        let is: Vec<_> = is.into_iter().chain([("DISTKV_LIBIBVERBS", &*adapter)]).collect();
        hold_where(&is, &["rdma", "--models", "llama2-mha"]);
    }
}

#[test]
fn nccl_reaches_the_gpus_memory() {
    hold(&["nccl", "--models", "llama2-mha"]);
}

#[test]
fn its_latency_is_measured_beside_bare_nccl() {
    let measure = |transport: &str| {
        let mut bench = Command::new(env!("CARGO_BIN_EXE_distkv"));
        bench.args(["bench", "fabric", "--device", "cuda:0", "--verb", "write", "--size", "4096", "--seconds", "0.01"]);
        let ran = bench.args(["--transport", transport]).env("LD_LIBRARY_PATH", libraries(&[])).output().unwrap();
        [ran.stdout, ran.stderr].map(|said| String::from_utf8_lossy(&said).into_owned())
    };
    let [table, said] = measure("nccl");
    for line in ["bare NCCL beside nccl write 4 KiB", "nccl write 4 KiB / bare NCCL, p50"] {
        assert!(table.contains(line), "{table}{said}");
    }
    let [table, said] = measure("tcp");
    assert!(table.is_empty() && said.contains("supports only host memory"), "{table}{said}");
}

/// A model of one small layer.
fn model(folder: &Path) -> PathBuf {
    let (config, model) = (folder.join("config.json"), folder.join("model"));
    let fields = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_act": "silu", "rms_norm_eps": 1e-5,
        "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2,
        "num_key_value_heads": 1, "head_dim": 32, "vocab_size": 320, "max_position_embeddings": 512,
        "rope_theta": 10000.0, "tie_word_embeddings": false, "attention_bias": false, "mlp_bias": false
    });
    std::fs::write(&config, fields.to_string()).unwrap();
    let mut synth = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let made = synth.args(["model", "synth", "--config"]).arg(&config).arg("--out").arg(&model).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    model
}

/// A node that runs it, with room for so many tokens.
fn serve(model: &Path, tokens: usize, more: &[&str]) -> Server {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.args(["serve", "--device", "cuda:0", "--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0"]);
    command.args(["--chunk-tokens", "64", "--max-sequences", "4", "--kv-tokens", &tokens.to_string(), "--model"]);
    command.arg(model).args(more).env("LD_LIBRARY_PATH", libraries(&[]));
    Server::start(command)
}

/// A small model with experts in `folder`, where `sizes` say nothing else.
fn mixture(folder: &Path, sizes: Value) -> PathBuf {
    let (config, model) = (folder.join("config.json"), folder.join("model"));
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
    let made = synth.args(["model", "synth", "--config"]).arg(&config).arg("--out").arg(&model).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    model
}

#[test]
fn experts_may_lie_in_the_hosts_memory() {
    let folder = tempfile::tempdir().unwrap();
    // 24 MiB of experts, and little else.
    let sizes = json!({"hidden_size": 128, "moe_intermediate_size": 512, "num_hidden_layers": 2, "num_experts": 32});
    let model = mixture(folder.path(), sizes);
    let generate = |mib: &str, more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["generate", "--device", "cuda:0", "--prompt", "a b c", "--max-tokens", "4", "--ignore-eos"]);
        command.args(["--chunk-tokens", "32", "--max-sequences", "2", "--kv-tokens-per-node", "64", "--model"]);
        command.arg(&model).args(more).env("LD_LIBRARY_PATH", libraries(&[])).env("FAKE_CUDA_MIB", mib);
        let ran = command.output().unwrap();
        let [text, said] = [ran.stdout, ran.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if ran.status.success() { Ok(text) } else { Err(said) }
    };
    let enough = generate("1024", &[]).unwrap();
    assert!(!enough.trim().is_empty());
    // What loading needs, and a little.
    let room = "168";
    let refused = generate(room, &[]).unwrap_err();
    assert!(refused.contains("out of memory"), "{refused}");
    assert_eq!(generate(room, &["--host-experts", "all"]).as_ref(), Ok(&enough));
    assert_eq!(generate("1024", &["--host-experts", "1"]), Ok(enough));
}

/// Hopper's copy engine brings the weights of experts that lie in the GPU's own memory; others are read by threads.
#[test]
fn hoppers_copy_engine_is_not_sent_to_the_host_for_experts() {
    let folder = tempfile::tempdir().unwrap();
    let model = mixture(folder.path(), json!({"num_hidden_layers": 2}));
    let generate = |more: &[&str]| {
        let (mut command, prompt) = (Command::new(env!("CARGO_BIN_EXE_distkv")), "a b ".repeat(45));
        command.args(["generate", "--device", "cuda:0", "--max-tokens", "4", "--ignore-eos", "--chunk-tokens", "256"]);
        command.args(["--max-sequences", "2", "--kv-tokens-per-node", "512", "--prompt", &prompt, "--model"]);
        command.arg(&model).args(more).env("LD_LIBRARY_PATH", libraries(HOPPER)).env("FAKE_CUDA_TRACE", "1");
        let ran = command.output().unwrap();
        let said = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert!(ran.status.success(), "{said}");
        (ran.stdout, said.contains("experts_many_"))
    };
    let (text, by_engine) = generate(&[]);
    assert!(by_engine);
    assert_eq!(generate(&["--host-experts", "all"]), (text, false));
}

fn complete(server: &Server, body: &Value) -> impl Read {
    let request = ureq::post(format!("{}/v1/completions", server.url)).header("content-type", "application/json");
    request.send(&body.to_string()).unwrap().into_body().into_reader()
}

#[test]
fn answers_keep_to_their_grammar() {
    let folder = tempfile::tempdir().unwrap();
    let server = serve(&model(folder.path()), 512, &[]);
    for temperature in [0.0, 1.5] {
        let grammar = json!({"choice": ["strawberries", "cherries"]});
        let body = json!({"prompt": "a", "max_tokens": 20, "temperature": temperature, "structured_outputs": grammar});
        let answer: Value = serde_json::from_reader(complete(&server, &body)).unwrap();
        let choice = &answer["choices"][0];
        assert!(["strawberries", "cherries"].contains(&choice["text"].as_str().unwrap()), "{answer}");
        assert_eq!(choice["finish_reason"], "stop");
    }
}

/// Queries and results go from one process's GPU to the other's memory, and an answer goes on
/// when that process is killed.
#[test]
fn gpus_of_several_processes_lend_to_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path());
    let first = serve(&model, 240, &[]);
    let fabric = first.said.split("fabric tcp://").nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
    let join = |tokens| serve(&model, tokens, &["--join", &fabric]);
    // None has room for the request alone, also when one is gone; nor has the node that gets it.
    let mut lenders = vec![join(240), join(240), first];
    let node = join(96);
    let cluster = |server: &Server| -> Value {
        let answer = ureq::get(format!("{}/cluster", server.url)).call().unwrap();
        serde_json::from_reader(answer.into_body().into_reader()).unwrap()
    };
    let begun = Instant::now();
    let is_known = |instance: &&Value| instance["blocks_total"].as_u64().is_some_and(|blocks| blocks > 0);
    while {
        let cluster = cluster(&node);
        let measured: BTreeSet<_> =
            cluster["paths"].as_array().unwrap().iter().map(|path| path["to"].to_string()).collect();
        measured.len() < 3 || cluster["instances"].as_array().unwrap().iter().filter(is_known).count() < 4
    } {
        assert!(begun.elapsed() < Duration::from_secs(60), "the lenders were never heard of");
    }
    let prompt: Vec<u32> = (0..250).map(|i| 20 + i * 7 % 290).collect();
    let body = json!({"prompt": prompt, "max_tokens": 40, "temperature": 0, "ignore_eos": true, "stream": true,
                      "stream_options": {"include_usage": true}});
    let (mut events, mut killed) = (Vec::new(), false);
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
