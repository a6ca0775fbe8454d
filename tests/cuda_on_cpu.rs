//! Runs single CUDA kernels on the CPU under the sanitizers, with threads scheduled in a seeded random order. Each test
//! is a program in `cuda_on_cpu/`, which `scripts/software-gpu` builds with the software GPU's emulator.

use std::path::Path;
use std::process::Command;

/// Arguments of `scripts/software-gpu` for compute capability 8.0 and 9.0.
const AMPERE: &[&str] = &[];
const HOPPER: &[&str] = &["--hopper"];

/// Runs `cases` seeds of the test program `name` under nextest's `long` profile, and otherwise a quarter as many.
/// `DISTKV_CASES` overrides the count.
fn run(gpu: &[&str], name: &str, cases: u32) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/software-gpu");
    let built = Command::new(script).args(gpu).args(["--program", name]).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    let program = String::from_utf8(built.stdout).unwrap();
    let cases = if crate::common::is_long() { cases } else { cases.div_ceil(4).max(2) };
    let cases = std::env::var("DISTKV_CASES").unwrap_or_else(|_| cases.to_string());
    let ran = Command::new(program.trim()).arg(cases).output().unwrap();
    let stdout = String::from_utf8_lossy(&ran.stdout);
    print!("{stdout}");
    assert!(ran.status.success(), "{stdout}{}", String::from_utf8_lossy(&ran.stderr));
}

#[test]
fn exchange_kernels_pack_queries_and_merge_partials() {
    run(HOPPER, "merge", 200);
}

mod long {
    use super::*;

    #[test]
    fn short_decode_attention_matches_reference() {
        run(HOPPER, "decode_short", 3);
    }

    #[test]
    fn gemm_chain_matches_reference_under_any_schedule() {
        run(HOPPER, "chain", 24);
    }

    #[test]
    fn hopper_gemm_is_invariant_to_tiling() {
        run(HOPPER, "gemm_sm90", 48);
    }

    #[test]
    fn moe_grouped_gemm_matches_reference() {
        run(HOPPER, "moe_gemm", 20);
    }

    #[test]
    fn moe_gemv_matches_reference() {
        run(HOPPER, "moe_gemv", 48);
    }

    /// Runs both the Hopper (TMA) and the sm_80 (cp.async) code paths.
    #[test]
    fn decode_attention_matches_reference() {
        run(HOPPER, "decode", 12);
        run(AMPERE, "decode", 12);
    }

    /// Runs both the Hopper and the sm_80 kernel.
    #[test]
    fn prefill_attention_matches_reference() {
        run(HOPPER, "prefill", 20);
        run(AMPERE, "prefill", 12);
    }
}
