//! Tensor and pipeline parallelism, with one process per rank and the fake NCCL.

use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{AMPERE, HOPPER, check, check_hopper_kernels, complete, distkv, libraries, model};
use crate::common::server::Server;

/// `distkv serve` with ranks that share the software GPU.
fn serve(layout: &str) -> Command {
    let mut command = distkv();
    command.args(["serve", "--device", "cuda", "--experimental-gpu-kernels"]).args(layout.split(' '));
    command.env("LD_LIBRARY_PATH", libraries(AMPERE)).env("CUDA_VISIBLE_DEVICES", "0");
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
    let cluster: Value = ureq::get(format!("{}/cluster", server.url)).call().unwrap().body_mut().read_json().unwrap();
    let request = json!({"prompt": "a", "max_tokens": 4, "ignore_eos": true});
    let response: Value = serde_json::from_reader(complete(&server, &request)).unwrap();
    assert_eq!(response["usage"]["completion_tokens"], 4);

    kill_process(Pid::from_raw(cluster["ranks"][1]["pid"].as_i64().unwrap() as i32).unwrap(), Signal::STOP).unwrap();
    assert!(ureq::post(format!("{}/v1/completions", server.url)).send_json(request).is_err());
    assert_eq!(server.end(), Some(1));
}

#[test]
fn instances_give_the_logits_of_one_device() {
    check_hopper_kernels("shares --models fused", &["embed_part_", "experts_down_part_", "linear_m8_"]);
}

#[test]
fn an_abort_releases_a_rank_whose_peer_hangs() {
    check(AMPERE, "share_failures");
}

#[test]
fn a_share_is_benchmarked_alone_and_needs_experimental_kernels() {
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path());
    let bench = |flags: &[&str]| {
        let mut command = distkv();
        command.args(["bench", "model", "--device", "cuda:0", "--prefill", "0", "--depth", "0", "--steps", "3"]);
        command.args(["--tensor-parallel-size", "2"]).arg(&model).args(flags);
        command.env("LD_LIBRARY_PATH", libraries(AMPERE)).output().unwrap()
    };
    let refusal = String::from_utf8(bench(&[]).stderr).unwrap();
    assert!(refusal.contains("tensor parallelism") && refusal.contains("--experimental-gpu-kernels"), "{refusal}");
    let output = bench(&["--experimental-gpu-kernels"]);
    let [table, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(table.contains("one of 2 ranks") && table.contains("of read bandwidth"), "{table}{stderr}");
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
}
