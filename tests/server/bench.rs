//! `distkv bench serve` against a DistKV server.

use clap::Parser;
use distkv::bench::serve;
use serde_json::Value;

use super::http::Server;
use super::toy::says;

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

fn figure(told: &Value, name: &str) -> f64 {
    let figures = told["figures"].as_array().unwrap();
    let one = figures.iter().find(|figure| figure["name"] == name).unwrap_or_else(|| panic!("no {name}: {told:#}"));
    one["value"].as_f64().unwrap()
}

#[test]
fn our_server_is_measured() {
    let server = Server::start(says("abc"));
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
        let told = bench(&server, &load).unwrap();
        assert_eq!((figure(&told, "requests answered"), figure(&told, "answer, mean")), (20.0, 3.0));
        // Words of four letters and a space between them.
        assert!((figure(&told, "prompt, mean") - 80.0).abs() <= 3.0, "{told:#}");
        assert_eq!(told["latencies"][0]["count"], 20, "one TTFT sample per request");
        assert_eq!(told["latencies"][1]["count"], 40, "two inter-token samples per request");
    }
}

#[test]
fn what_cannot_be_measured_is_said() {
    let server = Server::start(says("abc"));
    let error = |args: &[&str]| format!("{:#}", bench(&server, args).unwrap_err());
    assert!(error(&["--prompt", "1K"]).contains("400"), "{}", error(&["--prompt", "1K"]));
    let unknown = error(&["--model", "none"]);
    assert!(unknown.contains("404") && unknown.contains("none"), "{unknown}");
}
