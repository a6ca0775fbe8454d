//! `distkv sim --model`: the step times that follow from a `config.json`.

use std::process::{Command, Output};

use distkv_model::synth;
use distkv_sim::cost::CostModel;
use serde_json::Value;

use crate::common::kinds_of_models;

fn simulate(config: &Value, options: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    let mut sim = Command::new(env!("CARGO_BIN_EXE_distkv"));
    sim.args("sim --json --instances 1 --requests 2 --prompt 20-40 --answer 2-3 --block-tokens 4096".split(' '));
    sim.args(options.split(' ')).arg("--model").arg(dir.path().join("config.json")).output().unwrap()
}

fn derive(shape: &str, options: &str) -> CostModel {
    let output = simulate(&synth::shape(shape).unwrap(), options);
    assert!(output.status.success(), "{shape}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_value(serde_json::from_slice::<Value>(&output.stdout).unwrap()["cost"].take()).unwrap()
}

/// The figures of "Decode and prefill" in docs/results.md: rows, depth and ms of steps, and the tokens/s of prefills.
#[test]
fn step_times_are_near_those_measured_on_an_h200() {
    let dense = [(1, 0, 3.65), (8, 0, 3.72), (32, 0, 4.02), (64, 0, 4.26), (128, 0, 5.08), (256, 0, 7.93)];
    let deep = [(1, 1024, 3.72), (32, 1024, 5.01), (128, 1024, 8.92), (256, 1024, 15.4), (32, 8192, 11.7)];
    for (shape, steps, prefills) in [
        ("llama-3-8b", [&dense[..], &deep].concat(), [44_500.0, 39_300.0]),
        ("qwen3-30b-a3b", vec![(1, 0, 2.69), (8, 0, 7.10), (32, 0, 13.8)], [67_300.0, 58_500.0]),
    ] {
        let cost = derive(shape, "--gpu h200");
        let step = |(rows, depth, ms): (usize, u64, f64)| {
            (cost.rows_ns(rows) + cost.logits_ns(rows) + rows as f64 * cost.attention_ns(1, depth)) / (1e6 * ms)
        };
        let prefill = |(rows, tokens_s): (usize, f64)| {
            (cost.rows_ns(rows) + cost.attention_ns(rows, rows as u64 / 2)) * tokens_s / (1e9 * rows as f64)
        };
        let ratios =
            Vec::from_iter(steps.into_iter().map(step).chain([2048, 8192].into_iter().zip(prefills).map(prefill)));
        println!("{shape}: {ratios:.2?}");
        assert!(ratios.iter().all(|ratio| (0.8..1.2).contains(ratio)), "{shape}: {ratios:.2?}");
    }
}

#[test]
fn recurrent_layers_take_memory_and_time_and_ranks_divide_the_work() {
    let [one, two] = ["--gpu h200", "--gpu h200 --tensor-parallel-size 2"].map(|it| derive("qwen3.5-9b", it));
    // A step reads and writes the state, at less than 4.8 bytes per picosecond.
    assert!(one.state_bytes > 0 && one.logit_ns > one.state_bytes as f64 / 4.8e3, "{one:?}");
    assert!(two.rows_ns(1) < one.rows_ns(1) && two.rows_ns(1) > one.rows_ns(1) / 2.0 && two.blocks > 2 * one.blocks);
}

#[test]
fn a_model_that_does_not_fit_is_refused() {
    let output = simulate(&synth::shape("llama-3-70b").unwrap(), "--gpu l40s");
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("does not fit"));
}

#[test]
fn each_kind_of_layer_can_be_simulated() {
    for model in kinds_of_models() {
        let output = simulate(&model.config, "--gpu a100-40gb");
        assert!(output.status.success(), "{}: {}", model.name, String::from_utf8_lossy(&output.stderr));
    }
}
