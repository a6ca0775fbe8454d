//! End-to-end tests of the command line: `distkv run`, `serve`, `generate`, `status` and `bench serve`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

use distkv_compute::device::tensor::DType;
use distkv_model::synth;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

fn distkv(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.args(args).env_remove("DISTKV_MODEL").env_remove("DISTKV_LISTEN").env_remove("DISTKV_LOG");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs `command` to completion with `input` on stdin.
fn run_with_input(command: &mut Command, input: &[u8]) -> Output {
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Writes a model with random weights, a tokenizer and a chat template.
fn write_model(folder: &Path) {
    let config = json!({
        "model_type": "qwen2", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "head_dim": 8,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 260, "max_position_embeddings": 512
    });
    synth::synth_to(folder, &config, 1, DType::F32).unwrap();
    synth::write_tokenizer(folder, 260).unwrap();
    let template = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}";
    std::fs::write(folder.join("chat_template.jinja"), template).unwrap();
}

fn exchange(mut stream: &TcpStream, response: &str) -> Value {
    let mut request = BufReader::new(stream);
    let mut line = String::new();
    let mut length = 0;
    while request.read_line(&mut line).unwrap() > 2 {
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        line.clear();
    }
    let mut body = vec![0; length];
    request.read_exact(&mut body).unwrap();
    write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{response}").unwrap();
    serde_json::from_slice(&body).unwrap_or_default()
}

/// Starts a mock OpenAI server whose first completion never ends. Returns its address and the request bodies.
fn server() -> (String, Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (bodies, seen) = channel();
    std::thread::spawn(move || {
        let accept = || listener.accept().unwrap().0;
        let delta = |text: &str| format!("data: {}\n\n", json!({"choices": [{"delta": {"content": text}}]}));
        exchange(&accept(), r#"{"data": [{"id": "toy"}]}"#);
        let endless = accept();
        bodies.send(exchange(&endless, &delta("one"))).unwrap();
        bodies.send(exchange(&accept(), &(delta("two") + "data: [DONE]\n\n"))).unwrap();
        drop(endless);
    });
    (address, seen)
}

fn read_until(out: &mut ChildStdout, end: &str) {
    let mut read = Vec::new();
    while !read.ends_with(end.as_bytes()) {
        let mut byte = [0];
        out.read_exact(&mut byte).unwrap();
        read.push(byte[0]);
    }
}

#[test]
fn ctrl_c_cancels_a_response_and_the_chat_continues() {
    let (address, requests) = server();
    let mut chat = Running(distkv(&["run", "--url", &address, "--system", "Be brief"]).spawn().unwrap());
    let mut input = chat.0.stdin.take().unwrap();
    let mut out = chat.0.stdout.take().unwrap();
    input.write_all(b"first\r\n").unwrap();
    read_until(&mut out, "one");
    kill_process(Pid::from_child(&chat.0), Signal::INT).unwrap();
    read_until(&mut out, "\n");
    input.write_all(b"second\n").unwrap();
    read_until(&mut out, "two\n");
    drop(input);
    assert!(chat.0.wait().unwrap().success());
    let message = |role: &str, content: &str| json!({"role": role, "content": content});
    let first = requests.recv().unwrap();
    let second = requests.recv().unwrap();
    assert_eq!((&first["model"], &first["stream"]), (&json!("toy"), &json!(true)));
    assert_eq!(first["messages"], json!([message("system", "Be brief"), message("user", "first")]));
    let history = [
        message("system", "Be brief"),
        message("user", "first"),
        message("assistant", "one"),
        message("user", "second"),
    ];
    assert_eq!(second["messages"], json!(history));
}

#[test]
fn ctrl_c_stops_a_benchmark_and_reports_partial_results() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (waits, waiting) = channel();
    std::thread::spawn(move || {
        let accept = || listener.accept().unwrap().0;
        exchange(&accept(), r#"{"data": [{"id": "toy"}]}"#);
        let response = format!("data: {}\n\ndata: [DONE]\n\n", json!({"choices": [{"text": "one"}]}));
        // The first request probes which fields the server accepts; the other three are measured.
        (0..4).for_each(|_| drop(exchange(&accept(), &response)));
        let endless = accept();
        exchange(&endless, "data: ");
        waits.send(endless).unwrap();
    });
    let prompts = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(prompts.path(), "What is a query?\n").unwrap();
    let file = prompts.path().to_str().unwrap();
    let bench = distkv(&["bench", "serve", &address, "--prompts", file, "--warm-up", "0", "--seconds", "9999"]).spawn();
    let mut bench = Running(bench.unwrap());
    let _endless = waiting.recv().unwrap();
    kill_process(Pid::from_child(&bench.0), Signal::INT).unwrap();
    let mut stdout = String::new();
    bench.0.stdout.take().unwrap().read_to_string(&mut stdout).unwrap();
    assert!(bench.0.wait().unwrap().success(), "{stdout}");
    let answered = stdout.lines().find_map(|line| line.strip_prefix("all ")?.split_whitespace().next());
    assert!(answered == Some("3") && stdout.contains("stopped by Ctrl-C"), "{stdout}");
}

#[test]
fn run_chats_with_a_local_model() {
    let folder = tempfile::tempdir().unwrap();
    write_model(folder.path());
    let model = folder.path().to_str().unwrap();
    let chat = run_with_input(&mut distkv(&["run", model, "--max-tokens", "3", "--seed", "1"]), b"hello\nagain\n");
    let stderr = String::from_utf8_lossy(&chat.stderr);
    assert!(chat.status.success(), "{stderr}");
    assert!(chat.stdout.iter().filter(|byte| **byte == b'\n').count() >= 2);
}

#[test]
fn a_prompt_is_utf8_or_utf16() {
    let folder = tempfile::tempdir().unwrap();
    write_model(folder.path());
    let model = folder.path().to_str().unwrap();
    let generate = |prompt| run_with_input(&mut distkv(&["generate", model, "--json", "--max-tokens", "1"]), prompt);
    let tokens = |prompt| serde_json::from_slice::<Value>(&generate(prompt).stdout).unwrap()["prompt_tokens"].clone();
    assert_eq!(tokens(b"\xff\xfeg\0r\0\xfc\0\r\0\n\0"), tokens("grü\n".as_bytes()));
    let refused = generate(b"gr\xfc\n");
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && stderr.contains("stdin: line 1 is not UTF-8 text"), "{stderr}");
}

#[test]
fn generate_applies_a_logit_bias_and_reports_its_proposals() {
    let folder = tempfile::tempdir().unwrap();
    write_model(folder.path());
    let generate = |bias: &str| {
        let mut command = distkv(&["generate", folder.path().to_str().unwrap(), "--json", "--max-tokens", "20"]);
        run_with_input(command.args(["--always-speculate", "--logit-bias", bias]), b"hello")
    };
    let answer: Value = serde_json::from_slice(&generate("42=100").stdout).unwrap();
    assert_eq!(answer["tokens"], Value::from(vec![42; 20]));
    let [proposed, accepted] = ["proposed_tokens", "accepted_tokens"].map(|name| answer["speculation"][name].as_u64());
    assert!(accepted > Some(8) && proposed >= accepted, "{answer}");
    for (bias, problem) in [("42", "such as 42=-1.5"), ("42=101", "from -100 to 100"), ("9999999=1", "vocabulary")] {
        let output = generate(bias);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(problem), "{bias}: {stderr}");
    }
}

#[test]
fn a_batch_invariant_node_borrows_no_memory() {
    let folder = tempfile::tempdir().unwrap();
    write_model(folder.path());
    let generate = |more: &[&str]| {
        let mut generate = distkv(&["generate", folder.path().to_str().unwrap(), "--ignore-eos", "--nodes", "4"]);
        generate.args(["--json", "--max-tokens", "200", "--kv-tokens-per-node", "96"]).args(more);
        let output = run_with_input(&mut generate, b"hello");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<Value>(&output.stdout).unwrap()["tokens"].as_array().unwrap().len()
    };
    assert_eq!(generate(&[]), 200);
    assert!(generate(&["--batch-invariant"]) <= 96);
}

#[test]
fn a_model_in_the_hugging_face_cache_is_served_by_name() {
    let cache = tempfile::tempdir().unwrap();
    let repo = cache.path().join("models--org--tiny");
    write_model(&repo.join("snapshots/0123abc"));
    std::fs::create_dir(repo.join("refs")).unwrap();
    std::fs::write(repo.join("refs/main"), "0123abc").unwrap();
    let any = ["--port", "0", "--fabric-listen", "127.0.0.1:0", "--kv-tokens", "256", "--max-num-seqs", "2"];
    let names = ["--served-model-name", "tiny", "small"];
    let mut serve = distkv(&[&["serve", "org/tiny"], &any[..], &names].concat());
    let mut node = Running(serve.env("HF_HUB_CACHE", cache.path()).env("HF_HUB_OFFLINE", "1").spawn().unwrap());
    let mut lines = BufReader::new(node.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let instance = lines.find(|line| line.contains("http://") || !line.starts_with("distkv: ")).unwrap();
    let address = instance.split("http://").nth(1).unwrap_or_else(|| panic!("{instance}")).split(' ').next().unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET /v1/models HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let models: Value = serde_json::from_str(response.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    let names: Vec<_> = models["data"].as_array().unwrap().iter().map(|model| model["id"].clone()).collect();
    assert_eq!(names, ["tiny", "small", "org/tiny"]);
}

#[test]
fn usage_errors_exit_with_code_2() {
    for (args, expected) in [
        (&["serve"][..], "<MODEL|--model <MODEL>|--no-model>"),
        (&["serve", "a", "--model", "b"], "two models were given, a and --model b"),
        (&["serve", "a", "--no-model"], "cannot be used with"),
        (&["serve", "a", "--port", "1", "--listen", "2"], "--listen cannot be combined with --host or --port"),
        (&["serve", "a", "-tp", "0"], "0 is not in 1..=256"),
    ] {
        let output = run_with_input(&mut distkv(args), b"");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && stderr.contains(expected), "{args:?}: {stderr}");
    }
}

/// The client commands work against a node with a self-signed certificate once they are told to trust it.
#[test]
fn status_and_run_work_over_tls() {
    let folder = tempfile::tempdir().unwrap();
    write_model(folder.path());
    let file = |name: &str| format!("{}/tests/server/tls/{name}", env!("CARGO_MANIFEST_DIR"));
    let certificate = file("cert.pem");
    let key = file("key.pem");
    let mut serve = distkv(&["serve", "--port", "0", "--kv-tokens", "256", "--fabric-listen", "127.0.0.1:0"]);
    serve.args(["--tls-cert", &certificate, "--tls-key", &key, "--model"]).arg(folder.path());
    let mut serve = Running(serve.spawn().unwrap());
    let mut lines = BufReader::new(serve.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let line = lines.find(|line| line.contains("https://127.0.0.1:")).unwrap();
    let port = line.split("https://127.0.0.1:").nth(1).unwrap().split_whitespace().next().unwrap();
    let url = format!("https://localhost:{port}");
    lines.find(|line| line.contains("distkv: ready")).unwrap();

    let ask = |args: &[&str], input: &[u8]| run_with_input(distkv(args).args(["--url", &url]), input);
    let refused = ask(&["status"], b"");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("--tls-ca"), "{error}");
    for trust in [&["--tls-ca", &certificate][..], &["--insecure"]] {
        let shown = ask(&[&["status"], trust].concat(), b"");
        let text = String::from_utf8_lossy(&shown.stdout);
        let error = String::from_utf8_lossy(&shown.stderr);
        assert!(shown.status.success() && text.contains("INSTANCE"), "{text}{error}");
    }
    let chat = ask(&["run", "--tls-ca", &certificate, "--max-tokens", "3"], b"hello\n");
    assert!(chat.status.success(), "{}", String::from_utf8_lossy(&chat.stderr));
}

#[test]
fn sim_ends_without_a_panic_if_its_output_cannot_be_written() {
    let run = |stdout: std::process::Stdio| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_distkv"));
        let output = command.args(["sim", "--small", "--json"]).stdout(stdout).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_eq!(run(writer.into()), (Some(141), String::new()));
    let (code, error) = run(std::fs::File::create("/dev/full").unwrap().into());
    assert!(code == Some(1) && error.contains("cannot write to stdout: No space left"), "{code:?}: {error}");
}

/// Sets the window's title, clears the screen with the one-character form of `ESC [`, and rings the bell.
const ESCAPES: &str = "\x1b]0;title\u{9b}2J\x07";

/// Starts a mock server that gives these `responses` in turn, and returns its address.
fn scripted_server(responses: Vec<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for (stream, response) in listener.incoming().zip(responses.iter().cycle()) {
            exchange(&stream.unwrap(), response);
        }
    });
    address
}

/// Runs a shell command `line` with a terminal as its stdout and stderr, and returns what the terminal gets.
fn on_terminal(folder: &Path, line: &str) -> String {
    let mut script = Command::new("script");
    script.args(["-qc", line, "/dev/null"]).env("SHELL", "/bin/sh").env("D", env!("CARGO_BIN_EXE_distkv"));
    // Without colors and progress bars, the program has no escape sequences of its own.
    let output = script.env("TERM", "dumb").env("NO_COLOR", "1").current_dir(folder).output().unwrap();
    String::from_utf8(output.stdout).unwrap().replace("\r\n", "\n")
}

#[test]
fn no_command_passes_control_characters_to_a_terminal() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, value: Value| std::fs::write(folder.path().join(name), value.to_string()).unwrap();
    write_model(&folder.path().join("tiny"));
    write("config.json", json!({"model_type": ESCAPES}));
    write("in.jsonl", json!({"custom_id": ESCAPES, "url": "/v1/completions", "body": {"model": ESCAPES}}));
    std::fs::write(folder.path().join("options.yaml"), r#"port: "\e]0;title\x9b2J\a""#).unwrap();
    let listing = json!({"data": [{"id": ESCAPES}], "instances": [{"id": ESCAPES}]}).to_string();
    let choice = json!({"text": ESCAPES, "delta": {"content": ESCAPES}});
    let stream = format!("data: {}\n\ndata: [DONE]\n\n", json!({"choices": [choice]}));
    let streaming = || scripted_server(vec![listing.clone(), stream.clone(), stream.clone()]);
    let chat = streaming();
    let bench = streaming();
    let listing = scripted_server(vec![listing.clone()]);
    write("prompts", json!({"prompt": "a"}));
    let generate = "generate tiny --prompt a --max-tokens 2 --logit-bias 27=100";
    for line in [
        format!("echo hello | $D run --url {chat}"),
        format!("$D bench serve {bench} --prompts prompts --warm-up 0 --requests 1"),
        format!("$D {generate}"),
        format!("$D launch -- {generate}"),
        format!("$D status --url {listing}"),
        format!("$D status --url {listing} --json"),
        format!("$D batch --url {listing} -i in.jsonl -o -"),
        format!("$D batch --url {listing} -i in.jsonl -o - missing"),
        "$D model inspect config.json".into(),
        "$D serve tiny --config options.yaml".into(),
    ] {
        let shown = on_terminal(folder.path(), &line);
        let is_escaped = shown.contains(r"\u00") || shown.contains(r"\u{") || line.contains("--config");
        assert!(is_escaped && !shown.contains(|c: char| c.is_control() && c != '\n'), "{line}: {shown:?}");
    }
    let piped = distkv(&Vec::from_iter(generate.split(' '))).current_dir(folder.path()).output().unwrap();
    assert_eq!(piped.stdout, b"\x1b\x1b\n", "a pipe gets the exact text");
}

#[test]
fn the_fields_of_the_log_have_no_control_characters() {
    let filter = distkv_support::log::filter("warn").unwrap();
    if let Ok(format) = std::env::var("LOG_FORMAT_OF_CHILD") {
        distkv_support::log::init(filter, clap::ValueEnum::from_str(&format, false).unwrap());
        return tracing::warn!(reason = %ESCAPES, "{ESCAPES}");
    }
    for format in ["text", "json"] {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["the_fields_of_the_log_have_no_control_characters", "--nocapture"]);
        let log = String::from_utf8(child.env("LOG_FORMAT_OF_CHILD", format).output().unwrap().stderr).unwrap();
        assert!(log.matches("title").count() == 2 && !log.trim_end().contains(char::is_control), "{log:?}");
    }
}
