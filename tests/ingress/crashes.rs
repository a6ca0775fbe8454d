//! A runner is killed, stopped or drained while another node is the ingress. Every client must receive the same text as
//! in an undisturbed run.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::cluster::{Client, Node, model, name, until};

const TOKENS: usize = 400;

/// An ingress whose KV cache is too small for any of the requests, and two runners with enough capacity.
struct Cluster {
    ingress: Node,
    runners: Vec<Node>,
    _dir: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        model(dir.path());
        let cluster = name();
        let ingress = Node::start(dir.path(), &cluster, 192, None, &[]);
        let runner = || Node::start(dir.path(), &cluster, 4096, Some(&ingress), &[]);
        let runners = vec![runner(), runner()];
        ingress.wait_for_peers(3);
        Self { ingress, runners, _dir: dir }
    }

    /// Greedy and sampled requests, including penalties that depend on earlier tokens. Sampling uses a small top-k:
    /// recomputed logits match only up to rounding, which can flip a draw at any boundary between two tokens, and
    /// random weights give thousands of such boundaries.
    fn bodies() -> Vec<Value> {
        let body = |i: usize, sampling: Value| {
            let mut body = sampling;
            body["prompt"] = json!((0..220).map(|k| (k * 31 + i * 97) % 2048).collect::<Vec<_>>());
            body["max_tokens"] = TOKENS.into();
            body["ignore_eos"] = true.into();
            body["logprobs"] = 0.into();
            body
        };
        vec![
            body(0, json!({"temperature": 0})),
            body(1, json!({"temperature": 0.9, "seed": 5, "top_k": 4})),
            body(2, json!({"temperature": 1.1, "seed": 6, "top_k": 4, "top_p": 0.9, "frequency_penalty": 0.4})),
            body(3, json!({"temperature": 0, "repetition_penalty": 1.2, "presence_penalty": 0.5})),
        ]
    }

    fn streams(&self) -> Vec<Client> {
        Self::bodies().into_iter().map(|body| self.ingress.stream(body)).collect()
    }

    /// Waits until `requests` requests are running, and returns the index of the runner with the most.
    fn busiest(&self, requests: u64) -> usize {
        // A node's reported load lags slightly.
        until("all requests to run", || self.runners.iter().map(Node::busy).sum::<u64>() == requests);
        (0..self.runners.len()).max_by_key(|&i| self.runners[i].busy()).unwrap()
    }
}

fn disturbed(what: &str, disturb: impl FnOnce(&mut Node)) -> Cluster {
    let mut cluster = Cluster::start();
    let expected: Vec<_> = cluster.streams().iter().map(Client::finish).collect();
    assert_eq!(cluster.ingress.requests("placed_elsewhere"), 4);
    let streams = cluster.streams();
    streams.iter().for_each(|stream| stream.wait_for_events(30));
    let victim = cluster.busiest(4);
    let ran = cluster.runners[victim].busy();
    assert!(ran >= 1);
    disturb(&mut cluster.runners[victim]);
    let mut longest = Duration::ZERO;
    for (stream, expected) in streams.iter().zip(&expected) {
        let seen = stream.finish();
        assert_eq!(seen.text, expected.text, "{what}");
        assert_eq!(seen.logprobs, expected.logprobs, "{what}");
        longest = longest.max(seen.longest_wait);
    }
    let continued = cluster.ingress.requests("continued");
    let lost = cluster.ingress.requests("lost");
    println!("{what}: {ran} of 4 requests ran there, {continued} continued, longest pause {longest:?}");
    assert_eq!((continued, lost), (ran, 0));
    let metrics = cluster.ingress.get("/metrics");
    assert!(metrics.lines().any(|line| line.starts_with("requests_continued_total{reason=")), "{metrics}");
    cluster
}

#[test]
fn requests_survive_sigkill_of_the_runner() {
    disturbed("SIGKILL", |victim| {
        victim.signal(Signal::KILL);
        victim.wait_for_exit();
    });
}

#[test]
fn a_draining_runner_hands_over_its_requests_and_exits() {
    let cluster = disturbed("SIGTERM", |victim| {
        victim.signal(Signal::TERM);
        assert!(victim.wait_for_exit().success(), "{}", victim.log());
    });
    for log in cluster.runners.iter().chain([&cluster.ingress]).map(Node::log) {
        assert!(!log.contains(" WARN "), "{log}");
    }
}

#[test]
fn a_resumed_runner_drops_requests_that_failed_over() {
    let cluster = Cluster::start();
    let stream = cluster.ingress.stream(Cluster::bodies().remove(0));
    stream.wait_for_events(10);
    let victim = &cluster.runners[cluster.busiest(1)];
    victim.signal(Signal::STOP);
    stream.finish();
    victim.signal(Signal::CONT);
    until("the stopped node to drop the request", || victim.busy() == 0);
    cluster.ingress.wait_for_peers(3);
}

#[test]
fn a_client_disconnect_cancels_the_request_on_the_runner() {
    let cluster = Cluster::start();
    let stream = cluster.ingress.stream(Cluster::bodies().remove(0));
    stream.wait_for_events(10);
    let runner = &cluster.runners[cluster.busiest(1)];
    stream.disconnect();
    until("the runner to cancel", || runner.busy() == 0);
    assert_eq!(cluster.ingress.requests("continued"), 0);
    // The runner canceled before generating all tokens.
    let metrics = runner.get("/metrics");
    let generated = metrics.lines().find_map(|line| line.strip_prefix("generation_tokens_total ")).unwrap();
    assert!(generated.parse::<f64>().unwrap() < TOKENS as f64, "{generated}");
}

#[test]
fn a_completion_that_needs_the_memory_of_a_lost_lender_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = name();
    model(dir.path());
    let node = Node::start(dir.path(), &cluster, 64, None, &[]);
    let body = |prompt: usize| json!({"prompt": vec![5; prompt], "max_tokens": 20, "ignore_eos": true});
    let (_, alone) = node.post(&body(60));
    assert!(alone["choices"][0]["finish_reason"] == "length" && alone["usage"]["completion_tokens"] != 20, "{alone}");
    let lender = Node::serve(&cluster, Some(&node), &["--no-model", "--kv-memory", "16MiB"]);
    until("the lender's memory", || node.post(&body(70)).0 == 200);
    lender.signal(Signal::KILL);
    until("the loss of the lender", || node.post(&body(70)).0 == 400);
    let (status, reply) = node.post(&body(60));
    assert_eq!((status, &reply["error"]["code"]), (503, &json!("memory_unavailable")), "{reply}");
    assert_eq!(node.post(&body(10)).1["usage"]["completion_tokens"], 20);
}

mod long {
    use super::*;

    #[test]
    fn requests_survive_sigstop_of_the_runner() {
        disturbed("SIGSTOP", |victim| victim.signal(Signal::STOP));
    }
}
