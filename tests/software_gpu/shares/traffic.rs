//! What ranks send each other, as the fake NCCL and the leader's log count it.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::serve;
use crate::common::server::Server;
use crate::software_gpu::{complete, model_with};

/// A server with a hidden size of 64, a vocabulary of 320, and blocks of 16 tokens.
struct Ranks {
    server: Server,
    folder: tempfile::TempDir,
}

impl Ranks {
    fn start(arguments: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut command = serve(arguments);
        command.args("--port 0 --chunk-tokens 128 --max-sequences 2 --block-tokens 16 --kv-tokens 1024".split(' '));
        command.args(["--log", "distkv_engine::parallel=trace"]).arg(model_with(folder.path(), 2, 64));
        command.env("FAKE_NCCL_LOG", folder.path().join("nccl.log"));
        Self { server: Server::start(command), folder }
    }

    /// The NCCL operations since the last call, each with its bytes per rank.
    fn operations(&self) -> Vec<String> {
        let path = self.folder.path().join("nccl.log");
        let log = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, "").unwrap();
        log.lines().map(str::to_owned).collect()
    }

    fn complete(&self, request: &Value) -> Value {
        serde_json::from_reader(complete(&self.server, request)).unwrap()
    }
}

#[test]
fn ranks_capture_a_distributed_step_before_they_are_ready() {
    let operations: BTreeSet<_> = Ranks::start("-tp 2 -pp 2").operations().into_iter().collect();
    assert!(operations.contains("all-reduce 256 captured"), "{operations:?}");
}

#[test]
fn blocks_are_reduced_in_bf16_and_logits_are_gathered() {
    // The embedding, which is f32, and two blocks per layer. Each rank has half of one row of logits.
    let step = |element: usize| {
        let sums = [4, element, element, element, element].map(|element| format!("all-reduce {}", 40 * 64 * element));
        [&sums[..4], &[format!("all-reduce {}", 64 * element), format!("all-gather {}", 160 * 4)]].concat()
    };
    for (arguments, element) in [("-tp 2", 2), ("-tp 2 --kv-dtype f16", 4)] {
        let ranks = Ranks::start(arguments);
        ranks.operations();
        ranks.complete(&json!({"prompt": vec![7; 40], "max_tokens": 1}));
        assert_eq!(ranks.operations(), step(element), "{arguments}");
    }
}

#[test]
fn ranks_that_divide_tokens_gather_their_log_sum_exps_and_scatter_their_values() {
    let ranks = Ranks::start("-tp 2 -dcp 2");
    ranks.operations();
    ranks.complete(&json!({"prompt": vec![7; 40], "max_tokens": 1}));
    // A rank attends with both heads, and keeps one of 32 elements.
    let layer = [("all-gather", 2 * 4), ("reduce-scatter", 32 * 2), ("all-reduce", 64 * 2), ("all-reduce", 64 * 2)];
    assert_eq!(ranks.operations()[1..5], layer.map(|(kind, bytes)| format!("{kind} {}", 40 * bytes)));
}

#[test]
fn the_message_of_a_decode_step_does_not_grow_with_the_context() {
    let ranks = Ranks::start("-tp 2 --speculative-tokens 0");
    ranks.complete(&json!({"prompt": vec![7; 400], "max_tokens": 6, "ignore_eos": true}));
    let log = ranks.server.kill();
    let bytes = log.lines().filter_map(|line| line.split_once("sending a step rows=1 bytes="));
    let bytes: Vec<usize> = bytes.map(|(_, bytes)| bytes.parse().unwrap()).collect();
    // The context's 26 runs alone have over 78 bytes.
    assert_eq!(bytes, [42; 5], "{log}");
}

#[test]
fn ranks_run_ahead_and_give_the_logprobs_of_one_gpu() {
    let [one, two] = [1, 2].map(|size| Ranks::start(&format!("-tp {size} --speculative-tokens 0 --kv-dtype f16")));
    let logprobs = |ranks: &Ranks, seed: u32| {
        // Both ranks embed some of the favored tokens.
        let request = json!({"prompt": [seed, 2, 3], "max_tokens": 12, "seed": seed, "top_k": 4, "logprobs": 0,
            "logit_bias": {"70": 20, "80": 20, "300": 20, "310": 20}});
        let logprobs = ranks.complete(&request)["choices"][0]["logprobs"]["token_logprobs"].take();
        serde_json::from_value::<[f64; 12]>(logprobs).unwrap()
    };
    let broadcasts = || two.operations().iter().filter(|operation| operation.starts_with("broadcast")).count();
    broadcasts();
    let alone = logprobs(&two, 1);
    assert_eq!(broadcasts(), 11, "each decode step embeds a token that the host has not seen");
    let together = std::thread::scope(|scope| {
        let second = scope.spawn(|| logprobs(&two, 2));
        [logprobs(&two, 1), second.join().unwrap()]
    });
    for (found, seed) in [(alone, 1), (together[0], 1), (together[1], 2)] {
        let expected = logprobs(&one, seed);
        assert!(found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 0.01), "{found:?} {expected:?}");
    }
}
