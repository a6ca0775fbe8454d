//! A lane that takes a slower path causes one warning, however many creditors it concerns, and `/cluster` names the
//! cause.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{AMPERE, libraries, model};
use crate::common::server::Server;

/// The command of a node that is started through `wrapper`, such as `env` with some variables.
fn node(wrapper: &[&str], model: &Path, kv_tokens: &str) -> Command {
    let mut command = Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(env!("CARGO_BIN_EXE_distkv"));
    command.args(["serve", "--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0", "--chunk-tokens", "64"]);
    command.args(["--max-sequences", "4", "--kv-tokens", kv_tokens, "--model"]).arg(model);
    command.args(["--gpu-self-test", "off"]);
    // A node that a busy machine stalls must not count as lost.
    command.args(["--suspicion-ms", "60000", "--lost-after-ms", "60000", "--exchange-deadline-ms", "60000"]);
    command
}

fn paths(server: &Server) -> Vec<Value> {
    let response = ureq::get(format!("{}/cluster", server.url)).call().unwrap();
    let mut cluster: Value = serde_json::from_reader(response.into_body().into_reader()).unwrap();
    serde_json::from_value(cluster["paths"].take()).unwrap()
}

/// Runs a request that needs the memory of two creditors, and checks that both lanes use `transport` and have exactly
/// the fallback `cause`. `command` builds a node from a model and its KV capacity, and `prepare` runs before the debtor
/// starts. Returns the debtor's warnings about fallbacks.
fn borrow(
    command: impl Fn(&Path, &str) -> Command,
    prepare: impl FnOnce(),
    transport: &str,
    cause: &[&str],
) -> Vec<String> {
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path());
    let first = Server::start(command(&model, "192"));
    let fabric = first.said.split("fabric tcp://").nth(1).unwrap().split_whitespace().next().unwrap();
    let join = |kv_tokens| {
        let mut command = command(&model, kv_tokens);
        command.args(["--join", fabric, "--place", "local"]);
        Server::start(command)
    };
    let _second = join("192");
    prepare();
    let debtor = join("96");
    let prompt: Vec<u32> = (0..250).map(|i| 20 + i * 7 % 290).collect();
    let body = json!({"prompt": prompt, "max_tokens": 4, "temperature": 0, "ignore_eos": true});
    let started = Instant::now();
    let response: Value = loop {
        if paths(&debtor).iter().filter(|path| path["transport"] == "tcp").count() == 2 {
            match ureq::post(format!("{}/v1/completions", debtor.url)).send_json(&body) {
                // The prompt is too long until the engine has heard of both creditors.
                Err(ureq::Error::StatusCode(400)) => {}
                response => break response.unwrap().into_body().read_json().unwrap(),
            }
        }
        assert!(started.elapsed() < Duration::from_secs(60), "timed out waiting for the creditors to join");
        std::thread::sleep(Duration::from_millis(20));
    };
    assert_eq!(response["usage"]["completion_tokens"], 4, "{response}");
    let lanes: Vec<_> = paths(&debtor).into_iter().filter(|path| path["lane"] == true).collect();
    assert_eq!(lanes.len(), 2, "{lanes:?}");
    for lane in lanes {
        let causes: Vec<_> = lane["fallbacks"].as_array().unwrap().iter().map(|f| f["cause"].clone()).collect();
        assert!(lane["transport"] == transport && causes == cause, "{lane}");
    }
    debtor.kill().lines().filter(|line| line.contains("WARN") && line.contains(" cause=")).map(String::from).collect()
}

fn borrow_on_gpus(variables: &[&str], cause: &[&str]) -> Vec<String> {
    let libraries = libraries(AMPERE);
    let command = |model: &Path, kv_tokens: &str| {
        let mut command = node(&[&["env"], variables].concat(), model, kv_tokens);
        command.args(["--device", "cuda:0"]).env("LD_LIBRARY_PATH", &libraries);
        command
    };
    borrow(command, || {}, "shm", cause)
}

fn assert_one_with(remedy: &str, warnings: &[String]) {
    assert!(matches!(warnings, [warning] if warning.contains(remedy)), "{warnings:?}");
}

#[test]
fn the_fastest_path_has_no_warning() {
    assert_eq!(borrow_on_gpus(&[], &[]), [""; 0]);
    assert_eq!(borrow(|model, kv_tokens| node(&["env"], model, kv_tokens), || {}, "shm", &[]), [""; 0]);
}

#[test]
fn gpus_hidden_by_a_cgroup() {
    assert_one_with("--gpus-per-node", &borrow_on_gpus(&["FAKE_CUDA_HIDDEN=1"], &["gpu_not_visible"]));
}

#[test]
fn the_cluster_check_shows_whether_gpus_reach_each_other() {
    let check = |variables: &[(&str, &str)]| {
        crate::doctor_cluster::job(2, 2, |_, command| {
            command.args(["--device", "cuda:0", "--fabric", "shm", "--timeout", "300"]);
            command.env("LD_LIBRARY_PATH", libraries(AMPERE)).envs(variables.iter().copied());
        })
    };
    let (code, report) = check(&[]);
    assert_eq!((code, &report["paths"][0]["attention"]["device_memory"]), (0, &json!(true)), "{}", report["findings"]);
    let (code, report) = check(&[("FAKE_CUDA_HIDDEN", "1")]);
    assert!(
        code == 3 && report["findings"][0]["cause"].to_string().contains("--gpus-per-node"),
        "{}",
        report["findings"]
    );
}

#[test]
fn gpus_without_peer_access() {
    assert_one_with("nvidia-smi topo", &borrow_on_gpus(&["FAKE_CUDA_APART=1"], &["no_peer_access"]));
}

#[test]
fn writes_between_gpus_that_an_iommu_drops() {
    assert_one_with("IOMMU", &borrow_on_gpus(&["FAKE_CUDA_IOMMU=1"], &["lost_peer_writes"]));
}

#[test]
fn one_container_per_node() {
    let root = rustix::process::geteuid().is_root();
    let container: &[&str] = if root { &["unshare", "--mount"] } else { &["unshare", "--map-root-user", "--mount"] };
    let warnings = borrow(|model, kv_tokens| node(container, model, kv_tokens), || {}, "tcp", &["no_shared_memory"]);
    assert_one_with("in one container", &warnings);
}

#[test]
fn a_common_transport_that_does_not_connect() {
    let sockets = tempfile::tempdir().unwrap();
    let variable = format!("XDG_RUNTIME_DIR={}", sockets.path().display());
    let remove_sockets = || {
        sockets.path().read_dir().unwrap().for_each(|folder| std::fs::remove_dir_all(folder.unwrap().path()).unwrap());
    };
    let command = |model: &Path, kv_tokens: &str| node(&["env", &variable], model, kv_tokens);
    assert_one_with("XDG_RUNTIME_DIR", &borrow(command, remove_sockets, "tcp", &["transport_not_connected"]));
}
