//! `distkv bench serve` against a DistKV server.

use clap::Parser;
use distkv_tools::bench::serve;
use serde_json::{Value, json};

use super::http::Server;
use super::toy::fixed_model;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: serve::Args,
}

fn bench(server: &Server, args: &[&str]) -> anyhow::Result<Value> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let json = file.path().to_str().unwrap();
    let url = server.url();
    let all = [&["bench", url.as_str(), "--json", json], args].concat();
    serve::run(Cli::try_parse_from(all).unwrap().args)?;
    Ok(serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap())
}

fn figure(report: &Value, name: &str) -> f64 {
    let figures = report["figures"].as_array().unwrap();
    let one = figures.iter().find(|figure| figure["name"] == name).unwrap_or_else(|| panic!("no {name}: {report:#}"));
    one["value"].as_f64().unwrap()
}

#[test]
fn bench_measures_every_load_mode() {
    let server = Server::start(fixed_model("abc"));
    let trace = tempfile::NamedTempFile::new().unwrap();
    let line = |ms: usize| format!("{{\"timestamp\": {ms}, \"input_length\": 80, \"output_length\": 3}}\n");
    std::fs::write(trace.path(), (0..20).map(line).collect::<String>()).unwrap();
    let lengths = ["--requests", "20", "--prompt", "80", "--answer", "3"];
    for load in [
        [&["--clients", "2"], &lengths[..]].concat(),
        [&["--clients", "2", "--route", "completions"], &lengths[..]].concat(),
        [&["--rate", "1000"], &lengths[..]].concat(),
        vec!["--trace", trace.path().to_str().unwrap()],
    ] {
        let report = bench(&server, &load).unwrap();
        assert_eq!((figure(&report, "requests answered"), figure(&report, "answer, mean")), (20.0, 3.0));
        // Words of four letters and a space between them.
        assert!((figure(&report, "prompt, mean") - 80.0).abs() <= 3.0, "{report:#}");
        assert_eq!(report["latencies"][0]["count"], 20, "one TTFT sample per request");
        assert_eq!(report["latencies"][1]["count"], 40, "two inter-token samples per request");
    }
}

#[test]
fn bench_reports_server_errors() {
    let server = Server::start(fixed_model("abc"));
    let error = |args: &[&str]| format!("{:#}", bench(&server, args).unwrap_err());
    assert!(error(&["--prompt", "1K"]).contains("400"), "{}", error(&["--prompt", "1K"]));
    let unknown = error(&["--model", "none"]);
    assert!(unknown.contains("404") && unknown.contains("none"), "{unknown}");
}

/// A conversation of two turns, with a sub-agent between them.
fn recordings() -> tempfile::TempDir {
    let request = |tokens: u32| json!({"t": 0, "in": tokens, "out": 3, "hash_ids": [1], "think_time": 0.01});
    let requests =
        [request(70), json!({"t": 0, "type": "subagent", "requests": [request(30)]}), request(80), request(9000)];
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("one.json"), json!({"block_size": 64, "requests": requests}).to_string()).unwrap();
    std::fs::write(dir.path().join("._one.json"), b"\0\x05\x16\x07").unwrap();
    dir
}

#[test]
fn bench_and_the_simulator_plot_sessions() {
    let server = Server::start(fixed_model("abc"));
    let dir = recordings();
    let plot = dir.path().join("plot.svg");
    let sessions = dir.path().to_str().unwrap();
    let plot_path = plot.to_str().unwrap();
    let load =
        ["--sessions", sessions, "--users", "1,3", "--seconds", "2", "--max-model-len", "100", "--plot", plot_path];
    let assert_curve = |report: Value| {
        let points = report["points"].as_array().unwrap();
        assert_eq!(Vec::from_iter(points.iter().map(|point| point["users"].as_u64().unwrap())), [1, 3]);
        assert!(points.iter().all(|point| point["gpu_tokens_s"].as_f64().unwrap() > 0.0), "{report:#}");
        assert!(points.iter().all(|point| point["requests"].is_u64()), "{report:#}");
        assert!(std::fs::read_to_string(&plot).unwrap().contains("output tokens/s per GPU"));
        std::fs::remove_file(&plot).unwrap();
    };
    let report = bench(&server, &load).unwrap();
    assert!(!report.to_string().contains("failed"), "the long turn is left out: {report:#}");
    assert_curve(report);
    let simulate = |options: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_distkv"));
        let output =
            command.args(["sim", "--cost", "h200", "--instances", "2", "--json"]).args(options).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    assert_curve(simulate(&load));
    // A decode step takes 4 ms.
    let report =
        simulate(&["--sessions", sessions, "--users", "2", "--seconds", "2", "--capacity", "--limit-tpot-ms", "3"]);
    assert_eq!(report["capacity"][0]["speed"], 0.0, "{report:#}");
}
