//! Test harness: nodes as separate processes on loopback, and streaming clients.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use distkv_compute::device::tensor::DType;
use distkv_model::synth::{synth_to, write_tokenizer};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::{Value, json};

/// Long enough that only a hang reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Writes a small Llama model with random weights, and a tokenizer so that completions stream as text.
pub fn model(dir: &Path) {
    let config = json!({
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": 256,
        "intermediate_size": 512,
        "num_hidden_layers": 6,
        "num_attention_heads": 8,
        "num_key_value_heads": 2,
        "head_dim": 32,
        "vocab_size": 2048,
        "max_position_embeddings": 4096,
        "rms_norm_eps": 1e-5,
        "rope_theta": 100000.0,
        "hidden_act": "silu",
        "tie_word_embeddings": true,
        "torch_dtype": "float32"
    });
    synth_to(dir, &config, 11, DType::F32).unwrap();
    write_tokenizer(dir, 2048).unwrap();
}

/// A node process, killed on drop.
pub struct Node {
    child: Child,
    pub instance: String,
    pub http: String,
    pub fabric: String,
    log: Arc<Mutex<String>>,
}

impl Node {
    pub fn start(model: &Path, cluster: &str, tokens: usize, join: Option<&Node>, more: &[&str]) -> Self {
        let model = ["--model", model.to_str().unwrap(), "--kv-tokens", &tokens.to_string()];
        // KV that is recomputed after a failover must match the original.
        Self::serve(cluster, join, &[&model[..], &["--math", "exact", "--kv-dtype", "f32"], more].concat())
    }

    pub fn serve(cluster: &str, join: Option<&Node>, args: &[&str]) -> Self {
        Self::serve_with(Command::new(env!("CARGO_BIN_EXE_distkv")), cluster, join, args)
    }

    /// `command` runs the program.
    pub fn serve_with(command: Command, cluster: &str, join: Option<&Node>, args: &[&str]) -> Self {
        Self::serve_until(command, cluster, join, args, |line| line == "distkv: ready")
    }

    /// Returns when the node has printed a line that `is_awaited`.
    pub fn serve_until(
        mut command: Command,
        cluster: &str,
        join: Option<&Node>,
        args: &[&str],
        is_awaited: fn(&str) -> bool,
    ) -> Self {
        let any = "127.0.0.1:0";
        command
            .args(["serve", "--listen", any, "--cluster", cluster])
            .env("DISTKV_FABRIC_LISTEN", any)
            .arg("--no-pin")
            .env("DISTKV_LOG", "info")
            .env("DISTKV_THREADS", "1")
            .args(args)
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        if let Some(node) = join {
            command.args(["--join", &node.fabric]);
        }
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let (sender, receiver) = mpsc::channel();
        let log = Arc::new(Mutex::new(String::new()));
        let kept = log.clone();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                *kept.lock().unwrap() += &format!("{line}\n");
                // The receiver is dropped once the node is ready.
                let _ = sender.send(line);
            }
        });
        let mut node = Self { child, instance: String::new(), http: String::new(), fabric: String::new(), log };
        loop {
            let line = receiver.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("not ready: {}", node.log()));
            if is_awaited(&line) {
                return node;
            }
            let Some(rest) = line.strip_prefix("distkv: instance ") else { continue };
            let word = |after: &str| rest.split(after).nth(1).unwrap().split([';', ' ']).next().unwrap().to_owned();
            node.instance = rest.split(' ').next().unwrap().to_owned();
            node.http = word(if rest.contains("https://") { "https://" } else { "http://" });
            node.fabric = word("fabric tcp://");
        }
    }

    pub fn log(&self) -> String {
        self.log.lock().unwrap().clone()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
        // The other threads of a process go on until the one that has got this signal is scheduled.
        if signal == Signal::STOP {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(self.pid()), options).unwrap();
        }
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Waits for the process to exit.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let mut status = None;
        until("the process to end", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap()
    }

    pub fn open(&self, method: &str, path: &str, body: &str) -> TcpStream {
        let mut socket = TcpStream::connect(&self.http).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let length = body.len();
        write!(socket, "{method} {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
        socket
    }

    pub fn get(&self, path: &str) -> String {
        let mut text = String::new();
        self.open("GET", path, "").read_to_string(&mut text).unwrap();
        text.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    /// Posts a completion request and returns the status and body.
    pub fn post(&self, body: &Value) -> (u16, Value) {
        self.post_to("/v1/completions", body)
    }

    /// A response that is not JSON is returned as a string.
    pub fn post_to(&self, route: &str, body: &Value) -> (u16, Value) {
        let mut text = String::new();
        self.open("POST", route, &body.to_string()).read_to_string(&mut text).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap_or_else(|_| body.into()))
    }

    pub fn cluster(&self) -> Value {
        serde_json::from_str(&self.get("/cluster")).unwrap()
    }

    /// One of the node's request counters in `/cluster`.
    pub fn requests(&self, name: &str) -> u64 {
        self.cluster()["requests"][name].as_u64().unwrap()
    }

    /// Running plus waiting requests, as the node reports them.
    pub fn busy(&self) -> u64 {
        let cluster = self.cluster();
        let own = cluster["instances"].as_array().unwrap().iter().find(|i| i["id"] == cluster["self"]).unwrap();
        own["running"].as_u64().unwrap() + own["waiting"].as_u64().unwrap()
    }

    /// Waits until the node's ledger shows `count` serving instances with a peer address.
    pub fn wait_for_peers(&self, count: usize) {
        until("the nodes to discover each other", || {
            let known = |i: &&Value| i["state"] == "serving" && i["peers"] != Value::Null;
            self.cluster()["instances"].as_array().unwrap().iter().filter(known).count() == count
        });
    }

    pub fn stream(&self, body: Value) -> Client {
        Client::start(self, body)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("---- {} at {}\n{}", self.instance, self.http, self.log());
        }
    }
}

/// The part of a stream that a client has received.
#[derive(Clone, Default)]
pub struct Seen {
    pub text: String,
    /// The `tokens` of each logprobs chunk, in arrival order.
    pub logprobs: Vec<Value>,
    pub events: usize,
    pub longest_wait: Duration,
    /// The finish reason or the error, once the stream has ended.
    pub end: Option<Result<String, String>>,
}

/// A streaming client on its own thread.
pub struct Client {
    seen: Arc<Mutex<Seen>>,
    socket: TcpStream,
}

impl Client {
    fn start(node: &Node, mut body: Value) -> Self {
        body["stream"] = true.into();
        let socket = node.open("POST", "/v1/completions", &body.to_string());
        let seen = Arc::new(Mutex::new(Seen::default()));
        let shared = seen.clone();
        let reader = BufReader::new(socket.try_clone().unwrap());
        std::thread::spawn(move || {
            let end = read(reader, &shared);
            shared.lock().unwrap().end = Some(end);
        });
        Self { seen, socket }
    }

    pub fn seen(&self) -> Seen {
        self.seen.lock().unwrap().clone()
    }

    pub fn is_running(&self) -> bool {
        self.seen.lock().unwrap().end.is_none()
    }

    /// Waits for `events` events, and fails if the stream ends first.
    pub fn wait_for_events(&self, events: usize) {
        until("stream events", || {
            let seen = self.seen();
            assert!(seen.end.is_none(), "the stream ended early: {:?}", seen.end);
            seen.events >= events
        });
    }

    /// Waits for the stream to finish with reason `length`, and returns everything received.
    pub fn finish(&self) -> Seen {
        // The deadline is for each event, because a long stream on a busy machine is slow without hanging.
        let events = || self.seen.lock().unwrap().events;
        while self.is_running() {
            let before = events();
            until("the stream's next event", || events() > before || !self.is_running());
        }
        let seen = self.seen();
        assert_eq!(seen.end, Some(Ok("length".into())), "{}", seen.text);
        seen
    }

    pub fn disconnect(self) {
        self.socket.shutdown(std::net::Shutdown::Both).unwrap();
    }
}

fn read(reader: impl BufRead, seen: &Mutex<Seen>) -> Result<String, String> {
    let mut last = None;
    let mut reason = None;
    for line in reader.lines() {
        let line = line.map_err(|error| error.to_string())?;
        let Some(data) = line.strip_prefix("data: ") else { continue };
        if data == "[DONE]" {
            return reason.ok_or("no finish reason".into());
        }
        let event: Value = serde_json::from_str(data).map_err(|error| error.to_string())?;
        if !event["error"].is_null() {
            return Err(event["error"]["message"].to_string());
        }
        let choice = &event["choices"][0];
        reason = choice["finish_reason"].as_str().map(str::to_owned).or(reason);
        let now = Instant::now();
        let mut seen = seen.lock().unwrap();
        seen.longest_wait = seen.longest_wait.max(last.map_or(Duration::ZERO, |last| now - last));
        last = Some(now);
        seen.events += 1;
        seen.text += choice["text"].as_str().unwrap_or_default();
        if !choice["logprobs"].is_null() {
            seen.logprobs.push(choice["logprobs"]["tokens"].clone());
        }
    }
    Err("the stream ended without [DONE]".into())
}

/// Polls until `holds` returns true; panics after `TIMEOUT`.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "waited {TIMEOUT:?} for {what}");
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

/// A unique cluster name.
pub fn name() -> String {
    format!("ingress-{:016x}", rand::random::<u64>())
}

/// Writes a file of keys, whatever the umask.
pub fn write_private(path: impl AsRef<Path>, text: impl AsRef<[u8]>) {
    let mut file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path).unwrap();
    file.write_all(text.as_ref()).unwrap();
}
