//! What `distkv serve` responds while its model loads. A named pipe in place of the config holds the loader at the start,
//! and a kernel that hangs holds it at the end.

use std::fs;
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};

use distkv_compute::device::tensor::DType;
use distkv_model::synth;
use distkv_support::web::Trust;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::{Value, json};

use crate::ingress::cluster::{until, write_private};
use crate::software_gpu::libraries;

/// A node that is killed on drop.
struct Loading {
    child: Child,
    log: Lines<BufReader<ChildStderr>>,
    /// `None` for a Unix socket.
    address: Option<String>,
}

fn config() -> Value {
    json!({
        "model_type": "qwen2", "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 1, "head_dim": 32,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 260, "max_position_embeddings": 512
    })
}

impl Loading {
    fn start(folder: &Path, options: &[&str]) -> Self {
        Self::start_with(Command::new(env!("CARGO_BIN_EXE_distkv")), folder, options)
    }

    fn start_with(mut command: Command, folder: &Path, options: &[&str]) -> Self {
        synth::synth_to(folder, &config(), 1, DType::F32).unwrap();
        synth::write_tokenizer(folder, 260).unwrap();
        fs::remove_file(folder.join("config.json")).unwrap();
        mknodat(CWD, folder.join("config.json"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        write_private(folder.join("keys"), "secret-0123456789abcdef\n");
        command.args(["serve", ".", "--kv-tokens", "256", "--threads", "1"]);
        command.args(["--log", "distkv_server::serving=info", "--log-format", "json"]).args(options);
        let mut child = command.current_dir(folder).env_remove("DISTKV_LISTEN").stderr(Stdio::piped()).spawn().unwrap();
        let log = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut node = Self { child, log, address: None };
        node.address = node.wait_for("accepting connections")["address"].as_str().map(str::to_owned);
        node
    }

    fn wait_for(&mut self, message: &str) -> Value {
        let mut events = self.log.by_ref().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        events.find(|event| event["message"] == message).expect("the node exited")
    }
}

impl Drop for Loading {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a request on a connection that stays open. Returns the status, `Retry-After` and the body.
fn exchange(mut stream: impl Read + Write, target: &str, body: &str) -> (u16, Option<String>, Value) {
    write!(stream, "{target} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
    let mut body = vec![0; header("content-length: ").unwrap().parse().unwrap()];
    reader.read_exact(&mut body).unwrap();
    (head[0][9..12].parse().unwrap(), header("retry-after: "), serde_json::from_slice(&body).unwrap())
}

#[test]
fn every_route_reports_the_progress_until_the_model_is_loaded() {
    let folder = tempfile::tempdir().unwrap();
    let mut node = Loading::start(folder.path(), &["--port", "0", "--api-key-file", "keys"]);
    let address = node.address.clone().unwrap();
    let stream = TcpStream::connect(&address).unwrap();
    let larger_than_socket_buffers = " ".repeat(8 << 20);
    for (target, body) in
        [("GET /health", ""), ("GET /ready", ""), ("POST /v1/completions", &larger_than_socket_buffers)]
    {
        let (status, retry_after, body) = exchange(&stream, target, body);
        assert_eq!((status, retry_after.as_deref(), &body["error"]["code"]), (503, Some("1"), &json!("loading")));
        assert_eq!(body["progress"], json!({"loaded_bytes": 0, "total_bytes": null}));
    }
    let (status, retry_after, body) = exchange(&stream, "POST /v1/messages", "{}");
    assert_eq!((status, retry_after.as_deref(), &body["error"]["type"]), (503, Some("1"), &json!("overloaded_error")));
    let status = Command::new(env!("CARGO_BIN_EXE_distkv")).args(["status", "--url", &address]).output().unwrap();
    let error = String::from_utf8_lossy(&status.stderr);
    assert!(!status.status.success() && error.contains("the model is loading"), "{error}");

    fs::write(folder.path().join("config.json"), config().to_string()).unwrap();
    node.wait_for("ready");
    assert_eq!(exchange(&stream, "GET /ready", "").0, 200, "a connection from before must reach the API");
}

#[test]
fn the_progress_reaches_the_size_of_the_weights() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.env("LD_LIBRARY_PATH", libraries(&[])).env("CUDA_VISIBLE_DEVICES", "0");
    command.env("DISTKV_GPU_SELF_TEST", "off").env("FAKE_CUDA_HANG", "rope");
    let node = Loading::start_with(command, folder.path(), &["--port", "0", "--device", "cuda"]);
    let stream = TcpStream::connect(node.address.as_ref().unwrap()).unwrap();
    fs::write(folder.path().join("config.json"), config().to_string()).unwrap();
    until("all weights to be read", || {
        let (status, _, body) = exchange(&stream, "GET /health", "");
        let is_read = body["progress"]["loaded_bytes"] == body["progress"]["total_bytes"];
        assert!(status == 503 && (!is_read || body["error"]["message"].as_str().unwrap().contains("100%")), "{body}");
        is_read
    });
}

#[test]
fn the_progress_is_reported_over_tls() {
    let folder = tempfile::tempdir().unwrap();
    let [certificate, key] =
        ["cert", "key"].map(|name| format!("{}/tests/server/tls/{name}.pem", env!("CARGO_MANIFEST_DIR")));
    let node = Loading::start(folder.path(), &["--port", "0", "--tls-cert", &certificate, "--tls-key", &key]);
    let url = format!("https://{}", node.address.as_ref().unwrap());
    let agent = Trust { tls_ca: None, insecure: true }.agent(&url, None).unwrap();
    let mut response = agent.get(format!("{url}/health")).call().unwrap();
    assert_eq!(response.status(), 503);
    assert_eq!(response.body_mut().read_json::<Value>().unwrap()["status"], "loading");
}

#[test]
fn the_progress_is_reported_on_a_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let _node = Loading::start(folder.path(), &["--listen", "unix:socket"]);
    let (status, _, body) = exchange(UnixStream::connect(folder.path().join("socket")).unwrap(), "GET /ready", "");
    assert_eq!((status, &body["status"]), (503, &json!("loading")));
}
