//! What an operator does with real nodes: checks a configuration, adds keys, follows a request and restarts a node.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Output};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::cluster::{Node, model, name, until};

fn distkv(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_distkv")).args(args).output().unwrap()
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap()
}

#[test]
fn a_check_finds_the_bad_line_of_a_key_file_without_showing_it() {
    let dir = tempfile::tempdir().unwrap();
    model(dir.path());
    let path = dir.path().to_str().unwrap();
    let keys = dir.path().join("keys").to_str().unwrap().to_owned();
    let key = text(distkv(&["keygen", &keys, "--name", "A. O'Neil", "--rpm", "60"]).stdout);
    assert!(fs::read_to_string(&keys).unwrap().starts_with(&format!("{} name=", key.trim())));
    let check = |more: &[&str]| distkv(&[&["serve", path, "--check", "--api-key-file", &keys], more].concat());
    assert!(check(&[]).status.success());
    assert!(text(check(&["--tls-cert", &keys, "--tls-key", &keys]).stderr).contains("no certificate"));
    assert!(text(check(&["--usage-log", &format!("{keys}/log")]).stderr).contains("--usage-log"));
    fs::write(&keys, format!("# keys\n{key}bob SECRET\n")).unwrap();
    for Output { status, stderr, .. } in [check(&[]), distkv(&["keygen", &keys, "--name", "c"])] {
        let error = text(stderr);
        assert!(!status.success() && error.contains("line 3") && !error.contains("SECRET"), "{error}");
    }
}

#[test]
fn a_stop_that_loses_usage_records_fails() {
    let dir = tempfile::tempdir().unwrap();
    model(dir.path());
    let log = dir.path().join("usage");
    let mut node = Node::start(dir.path(), &name(), 256, None, &["--usage-log", log.to_str().unwrap()]);
    fs::remove_dir_all(&log).unwrap();
    fs::write(&log, "").unwrap();
    assert_eq!(node.post_to("/tokenize", &json!({"prompt": "a"})).0, 200);
    node.signal(Signal::TERM);
    assert_eq!(node.wait_for_exit().code(), Some(1));
    until("the message", || node.log().contains("1 records have not reached the usage log"));
}

#[test]
fn a_request_keeps_its_id_at_its_runner_and_a_restart_is_quiet() {
    let dir = tempfile::tempdir().unwrap();
    model(dir.path());
    let cluster = name();
    let log = dir.path().join("usage");
    let ingress =
        Node::serve(&cluster, None, &["--no-model", "--kv-memory", "1MiB", "--usage-log", log.to_str().unwrap()]);
    let start = || Node::start(dir.path(), &cluster, 256, Some(&ingress), &["--log", "info,distkv_node=debug"]);
    let mut runner = start();
    ingress.wait_for_peers(1);
    let body = json!({"prompt": [1, 2], "max_tokens": 3}).to_string();
    let mut socket = TcpStream::connect(&ingress.http).unwrap();
    write!(
        socket,
        "POST /v1/completions HTTP/1.0\r\nX-Request-Id: mine-7\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    socket.read_to_end(&mut Vec::new()).unwrap();
    until("both logs", || [&ingress, &runner].iter().all(|node| node.log().contains("request_id=\"mine-7\"")));
    let record = || serde_json::from_slice::<Value>(&fs::read(log.read_dir().ok()?.next()?.ok()?.path()).ok()?).ok();
    until("the record", || record().is_some());
    let of_runner = |it: &&Value| it["id"] == runner.instance.as_str();
    let row = ingress.cluster()["instances"].as_array().unwrap().iter().find(of_runner).unwrap().clone();
    let [host, node] = ["host_name", "node"].map(|name| row[name].as_str().unwrap());
    assert_eq!(record().unwrap()["runner"], format!("{host} ({node})"));
    runner.signal(Signal::TERM);
    assert!(runner.wait_for_exit().success());
    until("the departure", || ingress.log().lines().any(|line| line.contains("has left") && line.contains(host)));
    let again = start();
    ingress.wait_for_peers(1);
    assert_eq!(ingress.post(&json!({"prompt": [1, 2], "max_tokens": 3})).0, 200);
    for log in [&ingress, &runner, &again].map(Node::log) {
        assert!(!log.contains(" WARN ") && !log.contains(" ERROR "), "{log}");
    }
}

#[test]
fn a_node_states_the_context_that_it_can_hold_and_caps_the_output() {
    let dir = tempfile::tempdir().unwrap();
    model(dir.path());
    let cluster = name();
    let options = [
        "--max-waiting",
        "2",
        "--chat-template",
        "{{ messages[0].content }}",
        "--override-generation-config",
        r#"{"max_new_tokens": 3}"#,
    ];
    let node = Node::start(dir.path(), &cluster, 256, None, &options);
    let context = |node: &Node| {
        serde_json::from_str::<Value>(&node.get("/v1/models")).unwrap()["data"][0]["max_model_len"].take()
    };
    assert_eq!(context(&node), 256);
    let (status, reply) = node.post(&json!({"prompt": [1, 2], "max_tokens": 100_000, "ignore_eos": true, "n": 40}));
    assert_eq!((status, &reply["usage"]["completion_tokens"]), (200, &json!(120)), "{reply}");
    assert_eq!(reply["choices"][39]["finish_reason"], "length");
    let message = json!({"messages": [{"role": "user", "content": "a"}], "max_tokens": 50, "ignore_eos": true});
    assert_eq!(node.post_to("/v1/messages", &message).1["stop_reason"], "max_tokens");
    let lender =
        Node::serve(&cluster, Some(&node), &["--no-model", "--kv-memory", "256MiB", "--max-output-tokens", "2"]);
    until("the lender's memory", || context(&node) == 4096 && context(&lender) == 4096);
    assert_eq!(lender.post(&json!({"prompt": [1, 2], "ignore_eos": true})).1["usage"]["completion_tokens"], 2);
}

#[test]
fn sighup_reloads_the_certificate_unless_it_is_broken() {
    let dir = tempfile::tempdir().unwrap();
    let source = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/server/tls");
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    let install = |from: &str, to: &str| fs::copy(source.join(from), to).unwrap();
    install("cert.pem", &certificate);
    install("key.pem", &key);
    let options = ["--no-model", "--kv-memory", "1MiB", "--tls-cert", &certificate, "--tls-key", &key];
    let node = Node::serve(&name(), None, &options);
    let url = format!("https://localhost:{}", node.http.rsplit(':').next().unwrap());
    let trusts =
        |name| distkv(&["status", "--url", &url, "--tls-ca", source.join(name).to_str().unwrap()]).status.success();
    for (file, path, line, trusted) in [
        ("renewed-cert.pem", &certificate, "the TLS certificate is unchanged", [true, false]),
        ("renewed-key.pem", &key, "read the TLS certificate again", [false, true]),
    ] {
        install(file, path);
        node.signal(Signal::HUP);
        until(line, || node.log().contains(line));
        assert_eq!(["cert.pem", "renewed-cert.pem"].map(trusts), trusted);
    }
    let bench = |name| text(distkv(&["bench", "serve", &url, "--tls-ca", source.join(name).to_str().unwrap()]).stderr);
    assert!(bench("cert.pem").contains("certificate"), "{}", bench("cert.pem"));
    assert!(bench("renewed-cert.pem").contains("model"), "{}", bench("renewed-cert.pem"));
}

#[test]
fn the_short_help_of_serve_fits_two_screens() {
    let help = text(distkv(&["serve", "-h"]).stdout);
    assert!(help.lines().count() <= 70 && help.contains("--device") && help.contains("--help"), "{help}");
    assert!(text(distkv(&["serve", "--help"]).stdout).contains("--usage-log"));
}
