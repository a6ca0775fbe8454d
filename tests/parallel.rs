//! Instances with tensor and pipeline parallelism, as real processes that `distkv serve` starts itself.
//! `tests/scenarios/parallel` runs them under mpirun.

pub mod cache;
mod divided;
pub mod hosts;
mod other_models;
mod pool;
mod signals;

use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_model::synth::write_tokenizer;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::golden::GoldenModel;
use crate::ingress::cluster::{Node, model, name, until};

const LAYOUTS: [[&str; 4]; 3] = [["-tp", "2", "-pp", "1"], ["-tp", "1", "-pp", "2"], ["-tp", "2", "-pp", "2"]];
pub const TWO_BY_TWO: &[&str] = &LAYOUTS[2];
/// For a model with 2 KV heads.
pub const DIVIDED: &[&str] = &["-tp", "4", "-dcp", "2"];
/// The largest difference of a logprob if only the order of summation differs.
const ROUNDING: f64 = 2e-3;

pub fn golden(name: &str) -> (GoldenModel, TempDir) {
    let model = GoldenModel::named(name);
    let dir = tempfile::tempdir().unwrap();
    write_tokenizer(dir.path(), model.open(dir.path(), DType::F32).config.vocab).unwrap();
    (model, dir)
}

fn llama() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    model(dir.path());
    dir
}

/// The text, logprobs and number of cached tokens of a greedy completion.
fn complete(node: &Node, prompt: &[u32], tokens: usize) -> (Value, Vec<f64>, u64) {
    let body = json!({"prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": true, "logprobs": 0});
    let (status, response) = node.post(&body);
    assert_eq!(status, 200, "{response}");
    let choice = &response["choices"][0];
    let cached = &response["usage"]["prompt_tokens_details"]["cached_tokens"];
    let logprobs: Vec<f64> = serde_json::from_value(choice["logprobs"]["token_logprobs"].clone()).unwrap();
    assert_eq!(logprobs.len(), tokens);
    (choice["text"].clone(), logprobs, cached.as_u64().unwrap_or(0))
}

pub fn assert_close(found: &[f64], expected: &[f64], what: &str) {
    let worst = found.iter().zip(expected).map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
    assert!(found.len() == expected.len() && worst <= ROUNDING, "{what}: a difference of {worst}");
}

pub fn pids(node: &Node) -> Vec<Pid> {
    let pid = |rank: &Value| Pid::from_raw(rank["pid"].as_i64().unwrap() as i32).unwrap();
    node.cluster()["ranks"].as_array().unwrap().iter().map(pid).collect()
}

fn wait_for_exit(pids: &[Pid]) {
    let stat = |pid: &Pid| std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid()));
    until("all ranks to exit", || pids.iter().all(|pid| stat(pid).map_or(true, |stat| stat.contains(") Z "))));
}

fn matches_one_device(model_name: &str) {
    matches_one_device_in(model_name, &LAYOUTS.each_ref().map(|layout| &layout[..]));
}

/// Several requests at once, in small chunks and then again from the prefix cache, give the logprobs of one device.
fn matches_one_device_in(model_name: &str, layouts: &[&[&str]]) {
    let (model, dir) = golden(model_name);
    let history = [&model.prompt[..], &model.greedy].concat();
    let prompts = [&model.prompt[..], &history[7..], &history[3..20], &history[11..history.len() - 9]];
    let run = |layout: &[&str]| {
        let node = &Node::start(dir.path(), &name(), 8192, None, &[layout, &["--chunk-tokens", "32"]].concat());
        let first = std::thread::scope(|scope| {
            prompts.map(|prompt| scope.spawn(move || complete(node, prompt, 16))).map(|client| client.join().unwrap())
        });
        let again = complete(node, prompts[0], 16);
        assert!(again.2 > 0, "{model_name} {layout:?}: no prefix hit");
        first.into_iter().chain([again]).collect::<Vec<_>>()
    };
    let expected = run(&[]);
    for layout in layouts {
        for (found, expected) in run(layout).iter().zip(&expected) {
            assert_eq!(found.0, expected.0, "{model_name} {layout:?}");
            assert_close(&found.1, &expected.1, &format!("{model_name} {layout:?}"));
        }
    }
}

#[test]
fn dense_models_match_one_device() {
    matches_one_device("qwen3");
    matches_one_device("gemma3");
}

#[test]
fn a_model_with_experts_matches_one_device() {
    matches_one_device("mixtral");
}

#[test]
fn a_hybrid_model_matches_one_device() {
    matches_one_device("qwen3-next");
}

#[test]
fn a_model_with_latent_attention_matches_one_device() {
    matches_one_device("deepseek-v3");
}

#[test]
fn tensor_ranks_multiply_the_room_for_latents() {
    let (_, dir) = golden("deepseek-v3");
    let tokens = |ranks: &str| {
        let model = ["--model", dir.path().to_str().unwrap(), "--kv-memory", "1MiB", "-tp", ranks];
        let own = Node::serve(&name(), None, &model).cluster()["instances"][0].take();
        own["blocks_total"].as_u64().unwrap() * own["block_tokens"].as_u64().unwrap()
    };
    assert_eq!(tokens("4"), 4 * tokens("1"));
}

#[test]
fn prompt_logprobs_match_one_device() {
    let dir = llama();
    let prompt = (0..150).map(|i| i * 37 % 2048).collect::<Vec<u32>>();
    let run = |layout: &[&str]| {
        let node = Node::start(dir.path(), &name(), 1024, None, &[layout, &["--chunk-tokens", "32"]].concat());
        let (_, echoed) = node.post(&json!({"prompt": prompt, "max_tokens": 0, "echo": true, "logprobs": 0}));
        let logprobs = echoed["choices"][0]["logprobs"]["token_logprobs"].as_array().unwrap();
        logprobs.iter().filter_map(Value::as_f64).collect::<Vec<_>>()
    };
    let expected = run(&[]);
    assert_eq!(expected.len(), 149);
    assert_close(&run(TWO_BY_TWO), &expected, "2 × 2");
}

#[test]
fn embeddings_match_sentence_transformers() {
    for layout in &LAYOUTS[..2] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["serve", "--math", "exact", "--kv-dtype", "f32", "--threads", "1"]).args(layout);
        crate::embeddings::compare(command, "llama", 1e-4);
    }
}

fn long_request(number: usize, tokens: usize) -> Value {
    let prompt: Vec<_> = (0..220).map(|i| (i * 31 + number * 97) % 2048).collect();
    json!({"prompt": prompt, "max_tokens": tokens, "ignore_eos": true, "temperature": 0})
}

#[test]
fn preempted_requests_continue_and_an_oversized_one_is_refused() {
    let dir = llama();
    let run = |tokens, layout| {
        let node = Node::start(dir.path(), &name(), tokens, None, layout);
        let streams: Vec<_> = (0..4).map(|number| node.stream(long_request(number, 200))).collect();
        (streams.iter().map(|stream| stream.finish().text).collect::<Vec<_>>(), node)
    };
    let (expected, _) = run(4096, &[]);
    let (found, node) = run(1024, TWO_BY_TWO);
    assert_eq!(found, expected);
    assert_eq!(node.post(&json!({"prompt": vec![1; 2000], "max_tokens": 1})).0, 400);
}

/// Sends `signal` to a rank of an instance that runs requests for another node. Returns the leader's exit code and log.
fn disturbed(rank: usize, signal: Signal) -> (Option<i32>, String) {
    let dir = llama();
    let cluster = name();
    // The ingress has too little memory to run the requests itself.
    let ingress = Node::start(dir.path(), &cluster, 192, None, &[]);
    let mut runners = [(); 2].map(|()| Node::start(dir.path(), &cluster, 4096, Some(&ingress), TWO_BY_TWO));
    ingress.wait_for_peers(3);
    let stream = ingress.stream(long_request(0, 500));
    stream.wait_for_events(5);
    until("the request to run", || runners.iter().any(|runner| runner.busy() == 1));
    runners.sort_by_cached_key(Node::busy);
    let [spare, mut instance] = runners;
    let ranks = pids(&instance);
    kill_process(ranks[rank], signal).unwrap();

    assert_eq!(stream.finish().text, spare.stream(long_request(0, 500)).finish().text);
    assert_eq!((ingress.requests("continued"), ingress.requests("lost")), (1, 0));
    if (rank, signal) == (0, Signal::STOP) {
        wait_for_exit(&ranks[1..]);
        instance.signal(Signal::CONT);
    }
    let code = instance.wait_for_exit().code();
    wait_for_exit(&ranks);
    (code, instance.log())
}

#[test]
fn a_killed_follower_ends_its_instance_and_requests_continue_elsewhere() {
    let (code, log) = disturbed(3, Signal::KILL);
    assert!(code == Some(1) && log.contains("distkv: exiting because rank 3 on "), "{code:?}: {log}");
}

#[test]
fn followers_exit_when_their_leader_is_killed_or_hangs() {
    assert_eq!(disturbed(0, Signal::KILL).0, None);
    assert_eq!(disturbed(0, Signal::STOP).0, Some(1));
}

#[test]
fn a_signal_to_any_rank_drains_the_instance() {
    let dir = llama();
    for rank in [0, 2] {
        let mut node = Node::start(dir.path(), &name(), 1024, None, TWO_BY_TWO);
        let ranks = pids(&node);
        let stream = node.stream(long_request(0, 100));
        stream.wait_for_events(1);
        kill_process(ranks[rank], Signal::TERM).unwrap();
        stream.finish();
        assert!(node.wait_for_exit().success());
        wait_for_exit(&ranks);
    }
}

#[test]
fn status_and_metrics_show_the_ranks() {
    let dir = llama();
    let cluster = name();
    let other = Node::start(dir.path(), &cluster, 256, None, &[]);
    let node = Node::start(dir.path(), &cluster, 256, Some(&other), &["-tp", "2", "-pp", "3"]);
    other.wait_for_peers(2);
    let status = |node: &Node| {
        let output = Command::new(env!("CARGO_BIN_EXE_distkv")).args(["status", "--url", &node.http]).output().unwrap();
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        String::from_utf8(output.stdout).unwrap().lines().map(words).collect::<Vec<_>>()
    };
    let own = status(&node);
    let seen = status(&other);
    assert!(seen.contains(&format!("{} 2 3", node.instance)), "{seen:#?}");
    let located = format!("{} {} cpu ", node.instance, distkv_engine::node::host::name());
    assert!(seen.iter().any(|line| line.starts_with(&located)), "{seen:#?}");
    let last = format!(" {} 2 1 ", pids(&node)[5].as_raw_pid());
    assert!(own.iter().any(|line| line.starts_with("5 ") && line.contains(&last) && line.contains("-5 ")), "{own:#?}");
    let metrics = node.get("/metrics");
    let series: Vec<_> = metrics.lines().filter(|line| line.starts_with("rank_weight_bytes{")).collect();
    assert!(series.len() == 6 && series[5].contains(r#"stage="2",tensor_rank="1""#), "{series:#?}");
}

#[test]
fn a_batch_job_starts_its_ranks() {
    let dir = llama();
    let line = |id: usize| json!({"custom_id": id.to_string(), "method": "POST", "url": "/v1/completions", "body": long_request(id, 8)});
    let input = dir.path().join("in.jsonl");
    std::fs::write(&input, format!("{}\n{}\n", line(0), line(1))).unwrap();
    let texts = |layout: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        let output = dir.path().join(layout.join("_") + ".out");
        command.arg("batch").arg(dir.path()).arg("-i").arg(&input).arg("-o").arg(&output).args(layout);
        command.args(["--math", "exact", "--kv-dtype", "f32", "--kv-tokens", "1024", "--fabric-listen", "127.0.0.1:0"]);
        // The second run has nothing to do.
        for _ in 0..2 {
            let ended = command.output().unwrap();
            assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
        }
        let text = |line: &str| {
            let record: Value = serde_json::from_str(line).unwrap();
            (
                record["custom_id"].to_string(),
                record["response"]["body"]["choices"][0]["text"].as_str().unwrap().to_owned(),
            )
        };
        std::fs::read_to_string(output).unwrap().lines().map(text).collect::<std::collections::BTreeMap<_, _>>()
    };
    let expected = texts(&[]);
    assert_eq!((expected.len(), texts(TWO_BY_TWO)), (2, expected));
}

/// The last line that `distkv serve` prints before it fails.
fn refusal(model: &Path, args: &[&str], variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.arg("serve").arg(model).args(["--port", "0", "--kv-tokens", "256"]).args(args);
    let output = command.envs(variables.iter().copied()).output().unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && log.lines().count() == 1, "{args:?}: {log}");
    log
}

#[test]
fn a_size_that_cannot_work_is_one_error_that_lists_those_that_do() {
    let dir = llama();
    let job = [("DISTKV_RANK", "0"), ("DISTKV_SIZE", "6")];
    for (args, variables, expected) in [
        (&["-tp", "3"][..], &[][..], "8 attention heads; sizes that work: 1, 2, 4, 8"),
        (&["-pp", "7"], &[], "sizes that work: 1 to 6"),
        (
            TWO_BY_TWO,
            &job,
            "6 ranks; the product of --tensor-parallel-size and --pipeline-parallel-size may be 1, 2, 3, 6",
        ),
        (&["-pp", "2", "--share-prompts", "auto"], &[], "unsupported: --share-prompts with pipeline parallelism"),
    ] {
        let message = refusal(dir.path(), args, variables);
        assert!(message.contains(expected), "{message}");
    }
    assert!(refusal(&dir.path().join("missing"), TWO_BY_TWO, &[]).contains("No such file"));
}

mod long {
    use super::*;

    #[test]
    fn a_follower_that_hangs_ends_its_instance_and_requests_continue_elsewhere() {
        let (code, log) = disturbed(1, Signal::STOP);
        assert!(code == Some(1) && log.contains("because rank 1 on ") && log.contains("silent"), "{code:?}: {log}");
    }
}
