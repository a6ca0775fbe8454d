//! Tensor and pipeline parallelism, with one process per rank and the fake NCCL.

use super::{AMPERE, HOPPER, check, check_hopper_kernels, distkv, libraries, model};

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
