//! A request that has not started moves to where it finishes sooner.

use std::process::Command;

use serde_json::{Value, json};

use super::cluster::{Client, Node, until};
use super::swaps::{Case, EXACT, complete, counted, listed, request, status};

#[test]
fn a_node_that_joins_takes_queued_requests_and_gives_the_same_answers() {
    let case = Case::new();
    let first = case.node("a", None, &["--max-sequences", "1"]);
    let blocker = first.stream(request("a", 60_000));
    blocker.wait_for_events(1);
    let queued = [(); 6].map(|()| first.stream(request("a", 20)));
    until("the queue", || first.busy() == 7);
    let second = case.node("a", Some(&first), &["--max-sequences", "1"]);
    let texts = queued.each_ref().map(|stream| stream.finish().text);
    assert!(blocker.is_running() && second.requests("taken_in") >= 6);
    blocker.disconnect();
    assert_eq!(texts, [(); 6].map(|()| second.stream(request("a", 20)).finish().text));
    assert!(counted(&first, "requests_moved_total{reason=\"queue\"}") >= 6 && status(&first).contains(" moved "));
}

/// A node whose load of `b` never ends, because the configuration of its draft model is a pipe. Streams wait for it.
fn hung(case: &Case, more: &[&str], streams: usize) -> (Node, Vec<Client>) {
    let config = case.config("models: [DIRa, {model: DIRb, draft-model: DIRc, speculative-tokens: 2}]");
    let node = Node::serve(&case.1, None, &[&EXACT[..4], &["--kv-tokens", "4096", "--config", &config], more].concat());
    std::fs::remove_file(case.path("c/config.json")).unwrap();
    assert!(Command::new("mkfifo").arg(case.path("c/config.json")).status().unwrap().success());
    let waiting = Vec::from_iter((0..streams).map(|_| node.stream(request("b", 4))));
    until("the waits", || counted(&node, "model_requests_waiting") == streams && listed(&node) == "a b");
    (node, waiting)
}

#[test]
fn requests_leave_a_load_that_hangs_and_later_ones_avoid_it() {
    let case = Case::new();
    let (hung, waiting) = hung(&case, &[], 3);
    let healthy = case.node("b", Some(&hung), &[]);
    waiting.iter().for_each(|stream| drop(stream.finish()));
    assert!(counted(&hung, "requests_moved_total{reason=\"load\"}") >= 3);
    [&case.front(&hung, "a b*"), &hung].into_iter().for_each(|node| drop(complete(node, "b")));
    assert_eq!(healthy.requests("taken_in"), 5);
}

#[test]
fn a_request_whose_files_cannot_be_opened_tries_another_node() {
    let case = Case::new();
    let config = case.config("models: [DIRa, {model: DIRc, served-model-name: b}]");
    let broken = Node::serve(&case.1, None, &["--kv-tokens", "4096", "--config", &config]);
    let healthy = case.node("ab", Some(&broken), &[]);
    until("the second node", || broken.cluster()["models"][1]["nodes"] == 2);
    std::fs::remove_dir_all(case.path("c")).unwrap();
    complete(&broken, "b");
    assert_eq!(healthy.requests("taken_in"), 1);
}

#[test]
fn a_request_without_a_limit_begins_at_a_shorter_context_and_ends_at_the_longest() {
    let case = Case::new();
    let long = case.node("a", None, &["--max-model-len", "300", "--max-sequences", "1"]);
    let short = case.node("a", Some(&long), &["--max-model-len", "200", "--max-sequences", "1"]);
    let front = case.front(&long, "a*");
    until("both nodes", || front.cluster()["models"][0]["nodes"] == 2);
    let body = json!({"model": "a", "token_ids": [70, 71], "sampling_params": {"n": 8, "ignore_eos": true}});
    let (status, reply) = front.post_to("/inference/v1/generate", &body);
    assert_eq!(status, 200, "{reply}");
    assert!((0..8).all(|at| reply["choices"][at]["token_ids"].as_array().unwrap().len() == 298), "{reply}");
    assert!(short.requests("taken_in") > 0);
}

#[test]
fn a_full_queue_for_loads_is_an_error_only_if_no_other_node_has_room() {
    let case = Case::new();
    let (hung, _waiting) = hung(&case, &["--max-waiting", "2"], 2);
    let front = case.front(&hung, "a b");
    assert_eq!(front.post(&request("b", 1)).1["error"]["code"], "overloaded");
    let _idle = case.node("ab", Some(&hung), &["--max-waiting", "2"]);
    until("the second node", || front.cluster()["models"][1]["nodes"] == 2);
    complete(&front, "b");
}

#[test]
fn the_choices_of_a_request_spread_over_the_instances_and_their_latencies_count_once() {
    let case = Case::new();
    let first = case.node("a", None, &["--max-sequences", "1"]);
    let second = case.node("a", Some(&first), &["--max-sequences", "1"]);
    let front = case.front(&first, "a*");
    let mut body = request("a", 300);
    until("both nodes", || front.cluster()["models"][0]["nodes"] == 2);
    body["n"] = 12.into();
    body["stop"] = json!(["never"]);
    let choices = front.post(&body).1["choices"].take();
    assert_eq!(
        Value::from(vec![choices[0]["text"].clone(); 12]),
        Value::from_iter((0..12).map(|at| choices[at]["text"].clone()))
    );
    for metric in ["request_success_total", "time_to_first_token_seconds_count"] {
        let counts = [&first, &second, &front].map(|node| counted(node, metric));
        assert!(
            counts[0] > 0 && counts[1] > 0 && counts[0] + counts[1] == 12 && counts[2] == 0,
            "{metric}: {counts:?}"
        );
    }
}
