//! The startup self-test, with correct kernels and with kernels whose results the software GPU corrupts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::{AMPERE, HOPPER, check, check_capability, libraries, model, moe_model};

pub(super) const CHECKING: &str = "checking the features of cuda:0";
/// Logged after the checks, before the node opens the GPU.
pub(super) const DECIDED: &str = "the GPU's features are decided";

/// The program on an RTX 5090, which runs PTX. It checks only its kernels, and logs what that check prints.
fn on_blackwell(subcommand: &str, model: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.args([subcommand, "--device", "cuda:0", "--max-sequences", "2", "--model"]).arg(model);
    let others = "graphs,split-kv,speculation,shared-prefixes,copies,direct-exchanges,overlapped-transfers,split-steps,reserved-sms";
    command.args([
        "--log",
        "info,distkv_engine::qualify=debug",
        "--gpu-check-seconds",
        "600",
        "--disable-gpu-features",
        others,
    ]);
    command.env("LD_LIBRARY_PATH", libraries(AMPERE)).env("FAKE_CUDA_CAPABILITY", "120");
    command.env("DISTKV_GPU_SELF_TEST", "on").env("XDG_CACHE_HOME", model.join("cache"));
    command
}

/// A model in `dtype`. `sizes` overrides fields of the configuration of [`model`].
pub(super) fn synth(folder: &Path, dtype: &str, sizes: Value) -> PathBuf {
    let base = model(folder).join("config.json");
    let config = folder.join("sized.json");
    let out = folder.join(dtype);
    let mut fields: Value = serde_json::from_slice(&std::fs::read(base).unwrap()).unwrap();
    fields.as_object_mut().unwrap().extend(sizes.as_object().unwrap().clone());
    std::fs::write(&config, fields.to_string()).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    succeeds(command.args(["model", "synth", "--dtype", dtype, "--config"]).arg(&config).arg("--out").arg(&out));
    out
}

pub(super) fn generate(model: &Path, prompt: &str) -> Command {
    let mut command = on_blackwell("generate", model);
    command.args(["--prompt", prompt, "--max-tokens", "2", "--ignore-eos", "--chunk-tokens", "160"]);
    command
}

/// The standard error of a command that must succeed.
pub(super) fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stderr}");
    stderr
}

/// Corrupts the results of `kernel`, which must stop the node, and returns the kernels that its message blames.
pub(super) fn blamed(command: &mut Command, kernel: &str) -> Vec<String> {
    let output = command.env("FAKE_CUDA_WRONG", kernel).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{kernel}: {stderr}");
    let message = stderr.split_once("the GPU self-test failed: ").unwrap_or_else(|| panic!("{kernel}: {stderr}")).1;
    println!("{}", message.trim());
    let names = message.split_once(':').unwrap().0;
    let names = names.strip_prefix("kernel ").or(names.strip_prefix("one of the kernels "));
    names.unwrap_or_else(|| panic!("{message}")).split(", ").map(str::to_owned).collect()
}

/// Each of `kernels` in turn is blamed for its own fault, along with at most the rest of a creditor's exchange.
pub(super) fn assert_each_is_blamed(model: &Path, flags: &[&str], kernels: &[&str]) {
    for kernel in kernels {
        let names = blamed(generate(model, "a").args(flags), kernel);
        assert!(names.iter().any(|name| name.starts_with(kernel)) && names.len() <= 8, "{kernel}: {names:?}");
    }
}

/// Asserts that the self-test passes, and launches every kernel that the node then does for a prompt and its output.
pub(super) fn assert_covers(model: &Path, flags: &[&str]) {
    let mut command = generate(model, &"a b ".repeat(35));
    let trace = succeeds(command.args(flags).args(["--temperature", "1"]).env("FAKE_CUDA_TRACE", "1"));
    let (tested, used) = trace.split_once(DECIDED).unwrap_or_else(|| panic!("{trace}"));
    let [tested, used] = [tested, used].map(|trace| {
        let launches = trace.lines().filter(|line| line.contains(" blocks of "));
        launches.filter_map(|line| line.rsplit_once(':')?.0.rsplit(' ').next()).collect::<BTreeSet<_>>()
    });
    assert!(used.len() > 8 && used.is_subset(&tested), "untested: {:?} of {used:?}", &used - &tested);
}

#[test]
fn correct_kernels_pass_and_all_that_the_model_uses_are_tested() {
    let folder = tempfile::tempdir().unwrap();
    assert_covers(&moe_model(folder.path(), json!({})), &[]);
}

#[test]
fn a_wrong_kernel_is_named() {
    let folder = tempfile::tempdir().unwrap();
    assert_each_is_blamed(&model(folder.path()), &[], &["rope_append", "merge_", "sample"]);
}

#[test]
fn a_wrong_kernel_stops_serve_and_batch_unless_the_test_is_off() {
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path());
    let input = folder.path().join("requests.jsonl");
    std::fs::write(&input, json!({"prompt": "a", "max_tokens": 1}).to_string()).unwrap();
    let mut serve = on_blackwell("serve", &model);
    serve.args(["--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0"]);
    assert_eq!(blamed(&mut serve, "embed"), ["embed_bf16"]);
    let mut batch = on_blackwell("batch", &model);
    batch.arg("--input").arg(&input).arg("--output").arg(folder.path().join("results.jsonl"));
    assert_eq!(blamed(&mut batch, "rms_norm"), ["rms_norm_bf16"]);
    let stderr = succeeds(generate(&model, "a").args(["--gpu-self-test", "off"]).env("FAKE_CUDA_WRONG", "embed"));
    assert!(!stderr.contains(CHECKING), "{stderr}");
}

#[test]
fn the_kernels_of_a_rank_match_the_cpu() {
    check(AMPERE, "rank_kernels --models qwen3-moe");
}

/// Only Hopper's steps reach the position at which the rank's one key head nearly cancels.
#[test]
fn a_rank_with_one_narrow_key_head_raises_no_false_alarm() {
    check(HOPPER, "rank_kernels --models qwen3-next");
}

/// Exhaustive variants of the tests above, for `scripts/test --long`.
mod long {
    use super::*;

    /// A dense model in `dtype` whose matrices the self-test makes smaller.
    fn synth(folder: &Path, dtype: &str) -> PathBuf {
        super::synth(
            folder,
            dtype,
            json!({"hidden_size": 128, "intermediate_size": 768, "head_dim": 128, "vocab_size": 576}),
        )
    }

    #[test]
    fn no_model_raises_a_false_alarm() {
        check_capability("120", "self_test rank_kernels");
    }

    #[test]
    fn hopper_raises_no_false_alarm() {
        check(HOPPER, "self_test --models fused");
    }

    #[test]
    fn attention_and_expert_kernels_are_named() {
        let folder = tempfile::tempdir().unwrap();
        let attention = ["attention_prefill", "attention_decode_d", "attention_decode_narrow", "decode_short"];
        let others = ["experts_linear", "combine", "experts_gate", "experts_down", "argmax", "logprobs"];
        assert_each_is_blamed(&moe_model(folder.path(), json!({})), &[], &[&attention[..], &others].concat());
    }

    #[test]
    fn the_kernels_of_fp8_weights_and_kv_are_tested() {
        let folder = tempfile::tempdir().unwrap();
        let model = synth(folder.path(), "fp8");
        let flags = ["--kv-dtype", "fp8"];
        assert_covers(&model, &flags);
        assert_each_is_blamed(&model, &flags, &["linear_fp8"]);
    }

    #[test]
    fn the_kernels_of_quantized_weights_are_tested() {
        let folder = tempfile::tempdir().unwrap();
        let model = synth(folder.path(), "int4");
        assert_covers(&model, &[]);
        assert_each_is_blamed(&model, &[], &["packed_few", "widen_packed"]);
    }

    /// Each rank has one head, and some rows select none of its keys.
    #[test]
    fn a_rank_of_a_sparse_model_raises_no_false_alarm() {
        check(AMPERE, "rank_kernels --models deepseek-v3.2,glm5-next,mistral-large4");
        check(HOPPER, "rank_kernels --models glm5-next");
    }
}
