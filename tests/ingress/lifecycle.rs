//! Where swaps, sleep and restarts meet loans, updates, keys and the list of models.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};

use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::cluster::{Node, until, write_private};
use super::swaps::{Case, EXACT, complete, counted, listed, loads, logprobs, request, status};
use crate::adapters::{LLAMA, assert_error, path};
use crate::parallel::assert_close;

fn distkv(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_distkv")).args(args).output().unwrap()
}

#[track_caller]
fn call(node: &Node, route: &str, body: Value) -> Value {
    let (status, reply) = node.post_to(route, &body);
    assert_eq!(status, 200, "{route}: {reply}");
    reply
}

fn get(node: &Node, route: &str) -> Value {
    serde_json::from_str(&node.get(route)).unwrap()
}

fn cached_tokens(reply: &Value) -> u64 {
    reply["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

/// Posts with the API key `key`.
fn post_as(key: &str, node: &Node, route: &str, body: &Value) -> Value {
    let request = ureq::post(format!("http://{}{route}", node.http)).config().proxy(None).build();
    let mut response = request.header("Authorization", format!("Bearer {key}")).send(body.to_string()).unwrap();
    serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap()
}

#[test]
fn a_model_that_cannot_load_is_left_out_at_the_start_and_errors_name_its_entry() {
    let case = Case::new();
    let config = case.config(
        "models:\n- DIRa\n- {model: DIRb, max-model-len: 1M}\n- {model: DIRc, draft-model: DIRtypo}\n\
         - {model: DIRa, served-model-name: d, enable-lora: true, lora-modules: x=DIRtypo}",
    );
    let node = Node::serve(&case.1, None, &["--config", &config]);
    assert_eq!(listed(&node), "a*");
    for (entry, model, cause) in [(2, "b", "--max-model-len"), (3, "c", "--draft-model"), (4, "a", "--lora-modules")] {
        let line = format!("--config {config}: entry {entry} (`{}`): {cause}", case.path(model));
        assert!(node.log().contains(&line), "{line}");
    }
    for (list, error) in [
        ("max-model-len: 1M\nmodels: [DIRa, DIRb]", "exceeds the model's maximum context length"),
        ("models: [DIRa, {model: DIRb, math: rough}]", "models.yaml: entry 2"),
        ("models: [DIRa, {model: DIRb, chat-template: DIRtypo}]", "models.yaml: entry 2"),
    ] {
        let output = distkv(&["serve", "--port", "0", "--config", &case.config(list)]);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && stderr.contains(error), "{stderr}");
    }
    let pinned = case.node("ab", None, &["--always-resident", "a"]);
    assert!(pinned.log().contains("--always-resident leaves no node for `b`"));
}

#[test]
fn an_entry_overrides_the_environment_too() {
    let case = Case::new();
    let config = case.config("models: [DIRa, {model: DIRb, kv-tokens: 256, max-model-len: ~}]");
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.env("DISTKV_KV_MEMORY", "8MiB").env("DISTKV_MAX_MODEL_LEN", "64");
    let node = Node::serve_with(command, &case.1, None, &["--config", &config]);
    assert_error(node.post(&request("a", 1)), 400, "maximum context length is 64");
    complete(&node, "b");
}

#[test]
fn sighup_adds_changes_and_removes_models_and_a_bad_list_changes_nothing() {
    let case = Case::new();
    for ranks in ["1", "2"] {
        let config = case.config("models: [DIRa, DIRb]");
        let node = Node::serve(&case.1, None, &[&EXACT[..], &["--config", &config, "-tp", ranks]].concat());
        let front = case.front(&node, "a* b");
        let expected = logprobs(&node, "b");
        let relist = |list: &str, message: &str| {
            case.config(list);
            node.signal(Signal::HUP);
            until(message, || node.log().contains(message));
        };
        let running = front.stream(request("b", 60_000));
        running.wait_for_events(1);
        relist("models: [DIRa, DIRtypo]", "unchanged: --config");
        relist("models: [DIRa, {model: DIRc, max-model-len: 1M}]", "exceeds the model's maximum");
        relist("models: [DIRa, {model: DIRc, math: rough}]", "invalid value 'rough'");
        relist("max-waiting: 3\nmodels: [DIRa]", "--max-waiting applies to the whole node");
        assert_eq!(listed(&node), "a b*");
        relist("models: [DIRc, DIRa, {model: DIRb, served-model-name: d}]", "added `c`, added `d`, removed `b`");
        until("the list", || listed(&front) == "a c d");
        assert_error(front.post(&request("b", 1)), 404, "`b` does not exist");
        running.wait_for_events(running.seen().events + 100);
        running.disconnect();
        assert_close(&logprobs(&front, "d"), &expected, "d");
        relist("models: [DIRa, {model: DIRa, served-model-name: d, max-model-len: 200}]", "changed `d`, removed `c`");
        assert_close(&logprobs(&node, "d"), &logprobs(&node, "a"), "the changed model");
    }
}

#[test]
fn files_that_do_not_respond_hold_up_no_other_model() {
    let case = Case::new();
    let node = case.node("abc", None, &[]);
    let config = case.path("b/config.json");
    let text = std::fs::read(&config).unwrap();
    std::fs::remove_file(&config).unwrap();
    mkfifoat(CWD, &config, Mode::RWXU).unwrap();
    let waiting = node.stream(request("b", 2));
    until("the wait", || status(&node).contains("the files of `b`"));
    ["c", "a"].into_iter().for_each(|model| drop(complete(&node, model)));
    assert!(waiting.is_running());
    let mut pipe = std::fs::File::options().write(true).open(&config).unwrap();
    std::fs::remove_file(&config).unwrap();
    std::fs::write(&config, &text).unwrap();
    std::io::Write::write_all(&mut pipe, &text).unwrap();
    drop(pipe);
    waiting.finish();
}

#[test]
fn a_node_that_can_load_none_of_its_models_is_not_ready_until_one_is_repaired() {
    let case = Case::new();
    let node = case.node("a", None, &["--enable-sleep-mode"]);
    call(&node, "/sleep", json!({}));
    std::fs::remove_dir_all(case.path("a")).unwrap();
    assert_error(node.post_to("/wake_up", &json!({})), 500, "cannot load `a`");
    assert!(node.get("/ready").contains("no model can be served: cannot load `a`"));
    case.write("a", json!({}));
    until("the node to recover without a request", || get(&node, "/ready")["status"] == "ready");
}

#[test]
fn memory_that_is_away_makes_a_prompt_retry_and_a_completion_wait() {
    let case = Case::new();
    let lender = case.node("b", None, &["--enable-sleep-mode"]);
    let debtor = Node::start(case.path("a").as_ref(), &case.1, 64, Some(&lender), &[]);
    let running = debtor.stream(request("a", 3000));
    running.wait_for_events(1);
    call(&lender, "/sleep?mode=abort", json!({}));
    until("the debtor to see that", || status(&debtor).contains("asleep"));
    assert_error(debtor.post(&request("a", 1)), 503, "swapping models, asleep or shutting down");
    assert!(running.is_running());
    call(&lender, "/wake_up", json!({}));
    assert_eq!(running.finish().logprobs.iter().map(|it| it.as_array().unwrap().len()).sum::<usize>(), 3000);
}

#[test]
fn a_completion_that_waits_for_memory_keeps_its_adapter() {
    let case = Case::new();
    let lender = case.node("b", None, &["--enable-sleep-mode"]);
    // An ingress whose model is fixed would hold the adapter itself.
    let debtor =
        Node::start(case.path("a").as_ref(), &case.1, 64, Some(&lender), &["--enable-lora", "--enable-sleep-mode"]);
    call(&debtor, "/v1/load_lora_adapter", json!({"lora_name": "x", "lora_path": path(LLAMA, "a")}));
    let running = debtor.stream(request("x", 3000));
    running.wait_for_events(1);
    call(&lender, "/sleep?mode=abort", json!({}));
    call(&debtor, "/v1/unload_lora_adapter", json!({"lora_name": "x"}));
    until("the request to leave the instance", || debtor.busy() == 0);
    call(&lender, "/wake_up", json!({}));
    assert_eq!(running.finish().logprobs.iter().map(|it| it.as_array().unwrap().len()).sum::<usize>(), 3000);
}

#[test]
fn a_completion_waits_for_the_memory_of_a_lender_that_restarts() {
    let case = Case::new();
    let lender = case.node("b", None, &["--drain-seconds", "1"]);
    let debtor = Node::start(case.path("a").as_ref(), &case.1, 64, Some(&lender), &[]);
    let running = debtor.stream(request("a", 3000));
    running.wait_for_events(1);
    lender.signal(Signal::TERM);
    until("the lender to leave", || debtor.cluster()["instances"].as_array().unwrap().len() == 1);
    assert_error(debtor.post(&request("a", 1)), 503, "swapping models, asleep or shutting down");
    assert!(running.is_running());
    let _successor = case.node("b", Some(&debtor), &[]);
    assert_eq!(running.finish().logprobs.iter().map(|it| it.as_array().unwrap().len()).sum::<usize>(), 3000);
}

#[test]
fn a_node_that_drains_right_after_an_update_hands_it_over() {
    let case = Case::new();
    let config = case.config("models: [DIRb, {model: DIRa, enable-lora: true}]");
    let options = [&EXACT[..], &["--config", &config, "--place", "local"]].concat();
    let first = Node::serve(&case.1, None, &options);
    let second = Node::serve(&case.1, Some(&first), &options);
    logprobs(&first, "a");
    call(&first, "/v1/load_lora_adapter?model=a", json!({"lora_name": "x", "lora_path": path(LLAMA, "b")}));
    first.signal(Signal::TERM);
    until("the node to leave", || second.cluster()["instances"].as_array().unwrap().len() == 1);
    let base = logprobs(&second, "a");
    assert_ne!(logprobs(&second, "x"), base);
}

#[test]
fn a_node_that_wakes_without_its_checkpoint_is_not_ready() {
    let case = Case::new();
    std::fs::create_dir(case.path("new")).unwrap();
    case.write("new/a", json!({}));
    let node = case.node("a", None, &["--enable-sleep-mode", "--enable-training-api"]);
    call(&node, "/update_weights", json!({"weight_dir": case.path("new/a")}));
    call(&node, "/sleep", json!({}));
    std::fs::remove_dir_all(case.path("new")).unwrap();
    assert_eq!(node.post_to("/wake_up", &json!({})).0, 503);
    assert_eq!(get(&node, "/ready")["error"]["code"], "not_ready");
}

#[test]
fn a_lender_that_is_due_to_swap_takes_no_new_debtors_and_lets_its_loans_end() {
    let case = Case::new();
    let lender = case.node("bc", None, &["--lend", "0.9"]);
    let debtor = Node::start(case.path("a").as_ref(), &case.1, 64, Some(&lender), &[]);
    let running = debtor.stream(request("a", 50_000));
    running.wait_for_events(200);
    let waiting = lender.stream(request("c", 1));
    until("the wait", || status(&lender).contains("once the loans of `b` have ended"));
    until("a refusal", || {
        let probe = debtor.stream(request("a", 1));
        std::thread::park_timeout(std::time::Duration::from_millis(100));
        let has_ended = !probe.is_running();
        probe.disconnect();
        has_ended
    });
    assert_error(debtor.post(&request("a", 1)), 503, "swapping models");
    running.wait_for_events(running.seen().events + 200);
    running.disconnect();
    waiting.finish();
    until("the memory to be back", || debtor.post(&request("a", 1)).0 == 200);
}

#[test]
fn adapters_survive_a_rolling_restart_of_nodes_that_do_not_have_their_model_loaded() {
    let case = Case::new();
    let modules = format!("enable-lora: true, lora-modules: x={}", path(LLAMA, "a").display());
    let config = case.config(&format!("models: [DIRb, {{model: DIRa, {modules}}}]"));
    let start = |join: Option<&Node>| Node::serve(&case.1, join, &[&EXACT[..], &["--config", &config]].concat());
    let mut node = start(None);
    let old = logprobs(&node, "x");
    for name in ["x", "y"] {
        let body = json!({"lora_name": name, "lora_path": path(LLAMA, "b"), "load_inplace": true});
        call(&node, "/v1/load_lora_adapter?model=a", body);
    }
    let new = logprobs(&node, "x");
    assert_ne!(old, new);
    for _ in 0..2 {
        let next = start(Some(&node));
        node.signal(Signal::KILL);
        node = next;
        until("the loss of the earlier node", || node.log().contains("a member is down"));
    }
    ["x", "y"].into_iter().for_each(|name| assert_close(&logprobs(&node, name), &new, name));
}

#[test]
fn nodes_that_place_locally_pass_on_the_adapters_of_a_model_that_they_have_unloaded() {
    let case = Case::new();
    let config = case.config("models: [DIRb, {model: DIRa, enable-lora: true}]");
    let options = [&EXACT[..], &["--config", &config, "--place", "local"]].concat();
    let first = Node::serve(&case.1, None, &options);
    call(&first, "/v1/load_lora_adapter?model=a", json!({"lora_name": "x", "lora_path": path(LLAMA, "b")}));
    let expected = logprobs(&first, "x");
    logprobs(&first, "b");
    let second = Node::serve(&case.1, Some(&first), &options);
    logprobs(&second, "a");
    assert_close(&logprobs(&second, "x"), &expected, "the adapter");
    assert_eq!(second.cluster()["requests"]["placed_elsewhere"], 0);
}

#[test]
fn a_node_stays_one_member_through_its_swaps() {
    let case = Case::new();
    let swapping = case.node("ab", None, &[]);
    let other = Node::serve(&case.1, Some(&swapping), &["--no-model", "--kv-memory", "1MiB"]);
    let mut ids = std::collections::BTreeSet::new();
    for model in ["a", "b", "a"] {
        logprobs(&swapping, model);
        let own = swapping.cluster()["self"].clone();
        until("the new row", || other.cluster()["instances"].as_array().unwrap().iter().any(|it| it["id"] == own));
        assert_eq!(other.cluster()["instances"].as_array().unwrap().len(), 2);
        assert!(ids.insert(own.to_string()));
    }
    let log = other.log();
    assert!(log.matches("a member joined").count() == 1 && !log.contains("a member has left"), "{log}");
}

#[test]
fn a_node_that_wakes_while_its_peer_is_silent_gets_the_new_weights_later() {
    let case = Case::new();
    std::fs::create_dir(case.path("new")).unwrap();
    case.write("new/a", json!({}));
    let options = ["--enable-sleep-mode", "--enable-training-api", "--suspicion-ms", "600000"];
    let first = case.node("a", None, &options);
    let second = case.node("a", Some(&first), &options);
    call(&first, "/sleep", json!({}));
    first.signal(Signal::STOP);
    call(&second, "/update_weights", json!({"weight_dir": case.path("new/a"), "weight_version": "new"}));
    call(&second, "/sleep", json!({}));
    second.signal(Signal::STOP);
    first.signal(Signal::CONT);
    call(&first, "/wake_up", json!({}));
    second.signal(Signal::CONT);
    until("the new weights", || get(&first, "/weight_info")["weight_version"] == "new");
}

#[test]
fn a_trainer_pauses_asks_and_updates_while_the_nodes_sleep() {
    let case = Case::new();
    std::fs::create_dir(case.path("new")).unwrap();
    case.write("new/a", json!({}));
    let options = ["--enable-sleep-mode", "--enable-training-api"];
    let node = case.node("a", None, &options);
    let awake = case.node("a", Some(&node), &options);
    let old = logprobs(&node, "a");
    let info = get(&node, "/server_info?config_format=json");
    call(&node, "/sleep", json!({}));
    assert_eq!(get(&node, "/server_info?config_format=json"), info);
    assert_eq!([&node, &awake].map(|it| get(it, "/is_paused")["is_paused"].take()), [true, false]);
    assert_eq!(get(&node, "/get_world_size")["world_size"], 2);
    for (route, is_paused) in [("/pause", true), ("/resume", false), ("/pause?mode=keep", true)] {
        call(&node, route, json!({}));
        assert_eq!(get(&awake, "/is_paused")["is_paused"], is_paused);
    }
    call(&node, "/update_weight_version", json!({"new_version": "renamed"}));
    assert_eq!([&node, &awake].map(|it| get(it, "/weight_info")["weight_version"].take()), ["renamed"; 2]);
    drop(awake);
    call(&node, "/wake_up?tags=weights", json!({}));
    assert_eq!((loads(&node), get(&node, "/is_sleeping")["is_sleeping"].take()), (1, true.into()));
    call(&node, "/update_weights", json!({"weight_dir": case.path("new/a"), "weight_version": "new"}));
    assert_eq!(counted(&node, "rblocks{"), 1024 / 16);
    call(&node, "/wake_up?tags=kv_cache", json!({}));
    assert_eq!(counted(&node, "rblocks{"), 65536 / 16);
    assert_eq!(
        (get(&node, "/is_paused"), get(&node, "/weight_info")),
        (json!({"is_paused": false}), json!({"weight_version": "new"}))
    );
    let new = logprobs(&node, "a");
    assert_ne!(new, old);
    // A request completes a partial wake.
    ["/sleep", "/wake_up?tags=weights"].into_iter().for_each(|route| drop(call(&node, route, json!({}))));
    assert_eq!((logprobs(&node, "a"), get(&node, "/is_sleeping")["is_sleeping"].take()), (new, false.into()));
}

#[test]
fn a_lender_with_only_its_weights_is_still_away_and_an_isolated_one_never_is() {
    let case = Case::new();
    let options = ["--enable-sleep-mode", "--enable-training-api"];
    // An instance with several ranks lends only in its own KV shape, and only to a debtor that is divided alike.
    let isolated = &["--isolate-model"][..];
    let ranks = &["-tp", "2"][..];
    let none = &[][..];
    for (model, more, debtor_options, status_code) in [
        ("b", none, none, 503),
        ("b", isolated, none, 400),
        ("b", ranks, ranks, 503),
        ("b", ranks, none, 400),
        ("c", ranks, ranks, 400),
    ] {
        let lender = case.node(model, None, &[&options[..], more].concat());
        let debtor = Node::start(case.path("a").as_ref(), &case.1, 64, Some(&lender), debtor_options);
        let awake = debtor.post(&request("a", 1)).0;
        assert_eq!(awake, if status_code == 503 { 200 } else { 400 }, "{model} {more:?} {debtor_options:?}");
        ["/sleep", "/wake_up?tags=weights"].into_iter().for_each(|route| drop(call(&lender, route, json!({}))));
        call(&lender, "/update_weights", json!({"weight_dir": case.path(model)}));
        until("the small pool", || {
            debtor.cluster()["instances"].as_array().unwrap().iter().any(|it| it["blocks_total"] == 64)
        });
        assert_eq!(debtor.post(&request("a", 1)).0, status_code, "{model} {more:?} {debtor_options:?}");
        complete(&lender, model);
    }
}

#[test]
fn clearing_the_cache_reaches_the_disk_of_a_sleeping_node() {
    let case = Case::new();
    let start = || case.node("a", None, &["--enable-sleep-mode", "--kv-disk", &case.path("disk")]);
    let restart = |mut node: Node| {
        node.signal(Signal::TERM);
        assert!(node.wait_for_exit().success());
        start()
    };
    let node = start();
    complete(&node, "a");
    call(&node, "/sleep", json!({}));
    assert_eq!(call(&node, "/cache/clear", json!({}))["pending"], json!([]));
    let node = restart(node);
    assert_eq!(cached_tokens(&complete(&node, "a")), 0);
    // A start does not repeat the request.
    assert_eq!(cached_tokens(&complete(&restart(node), "a")), 96);
}

#[test]
fn a_node_with_keys_takes_no_update_and_no_clearing_from_a_peer_without_them() {
    const KEY: &str = "secret-0123456789abcdef";
    let case = Case::new();
    std::fs::create_dir(case.path("new")).unwrap();
    case.write("new/a", json!({}));
    let keys = case.path("keys");
    write_private(&keys, KEY);
    for option in [["--api-key", KEY], ["--api-key-file", &keys]] {
        let keyed = case.node("a", None, &[&option[..], &["--enable-training-api"]].concat());
        let ask = || post_as(KEY, &keyed, "/v1/completions", &request("a", 6));
        let before = ask();
        let keyless = case.node("a", Some(&keyed), &["--enable-training-api"]);
        call(&keyless, "/update_weights", json!({"weight_dir": case.path("new/a")}));
        assert_eq!(call(&keyless, "/cache/clear", json!({}))["pending"], json!([keyed.instance]));
        until("the warning", || keyed.log().contains("this node keeps its cache"));
        let after = ask();
        assert_eq!((&after["choices"][0]["text"], cached_tokens(&after)), (&before["choices"][0]["text"], 96));
        if option[0] == "--api-key" {
            assert_eq!(post_as(KEY, &keyed, "/cache/clear", &json!({}))["cleared"], 2);
        }
    }
}

#[test]
fn a_node_that_is_open_to_all_opens_no_default_node() {
    let case = Case::new();
    let own = case.node("a", None, &[]);
    let open = case.node("a", Some(&own), &["--no-auth"]);
    complete(&own, "a");
    assert_eq!(call(&open, "/cache/clear", json!({}))["pending"], json!([own.instance]));
    assert_eq!(cached_tokens(&complete(&own, "a")), 96);
}

#[test]
fn an_empty_api_key_stops_the_start() {
    for key in ["", " \r"] {
        let output = distkv(&["serve", "--no-model", "--port", "0", "--api-key", key]);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("the API key is empty"));
    }
}

#[test]
fn keygen_creates_private_keys_that_a_node_accepts_and_replaces_none() {
    let case = Case::new();
    let files = ["cluster.key", "api.key"].map(|name| case.path(name));
    assert!(distkv(&["keygen", &files[0], &files[1]]).status.success());
    let keys = files.each_ref().map(|file| std::fs::read_to_string(file).unwrap());
    assert!(keys[0] != keys[1] && keys[0].trim().len() == 64);
    assert_eq!(std::fs::metadata(&files[0]).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!distkv(&["keygen", &files[0]]).status.success());
    assert!(!distkv(&["keygen", &files[0], "--name", "alice"]).status.success());
    assert_eq!(std::fs::read_to_string(&files[0]).unwrap(), keys[0]);
    complete(&case.node("a", None, &["--cluster-key-file", &files[0]]), "a");
}
