//! CORS, TLS and metrics scraping.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;

use distkv_server::{ServerState, TlsFiles};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, Stream, crypto};

use super::http::{Server, TIMEOUT};
use super::toy::{self, fixed_model};

/// Sends a CORS preflight request from `origin` and returns the allowed origin, if any.
fn preflight(server: &Server, origin: &str) -> Option<String> {
    let headers = [
        ("Origin", origin),
        ("Access-Control-Request-Method", "POST"),
        ("Access-Control-Request-Headers", "authorization,content-type"),
    ];
    let reply = server.send("OPTIONS", "/v1/chat/completions", &headers, b"");
    assert_eq!(reply.status, 200);
    reply.header("access-control-allow-origin").map(str::to_owned)
}

#[test]
fn cors_allows_localhost_and_configured_origins() {
    let state = ServerState::new(toy::state(Some(fixed_model("x"))).with_api_key(Some("key")))
        .with_origins(vec!["https://chat.example".into()]);
    let server = Server::with(state);
    for origin in ["http://localhost:3000", "http://127.0.0.1:8080", "https://chat.example"] {
        assert_eq!(preflight(&server, origin).as_deref(), Some(origin));
    }
    for origin in ["https://elsewhere.example", "null"] {
        assert_eq!(preflight(&server, origin), None);
    }
    let reply = server.send("GET", "/v1/models", &[("Origin", "http://localhost:3000")], b"");
    assert_eq!(reply.status, 401);
    assert!(reply.header("access-control-allow-origin").is_some(), "errors must carry CORS headers");
    assert!(reply.header("access-control-expose-headers").unwrap().contains("distkv-provenance"));
}

#[test]
fn a_web_page_or_a_proxy_needs_a_key_although_it_connects_from_the_nodes_account() {
    let state = || toy::state(Some(fixed_model("x")));
    let serve = |node| Server::with(ServerState::new(node).with_origins(vec!["https://chat.example".into()]));
    let own = serve(state().with_default_api_key("key"));
    let open = serve(state().without_authentication());
    for (header, is_owner) in [
        (("Host", "LOCALHOST:8000"), true),
        (("Host", "[::1]:8000"), true),
        (("Origin", "http://localhost:3000"), true),
        (("Origin", "https://chat.example"), true),
        (("Host", "ads.example:8000"), false),
        (("Host", "localhost.ads.example"), false),
        (("Origin", "https://ads.example"), false),
        (("Origin", "null"), false),
        (("Forwarded", "for=10.0.0.1"), false),
        (("X-Forwarded-For", "127.0.0.1"), false),
    ] {
        let status = |server: &Server, path, key| server.send("GET", path, &[header, ("x-api-key", key)], b"").status;
        assert_eq!(status(&own, "/v1/models", "placeholder"), if is_owner { 200 } else { 401 }, "{header:?}");
        let others = [status(&own, "/v1/models", "key"), status(&own, "/health", ""), status(&open, "/v1/models", "")];
        assert_eq!(others, [200; 3], "{header:?}");
    }
}

#[test]
#[expect(deprecated, reason = "the alternative to ring is a C library that would have to be built")]
fn a_tls_server_rejects_plaintext_requests() {
    let file = |name: &str| std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/server/tls").join(name);
    assert!(TlsFiles::open(&file("key.pem"), &file("key.pem")).is_err());
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| {
        let text = std::fs::read_to_string(file(name)).unwrap();
        let saved = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&saved, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
        saved
    });
    let acceptor = TlsFiles::open(certificate.path(), key.path()).unwrap().acceptor().unwrap();
    let mut server = Server::with_tls(toy::state(Some(fixed_model("hello"))), acceptor);

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(file("cert.pem")).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from("localhost").unwrap();
    let mut connection = ClientConnection::new(Arc::new(config), name).unwrap();
    let mut socket = TcpStream::connect(server.address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut stream = Stream::new(&mut connection, &mut socket);
    stream.write_all(b"GET /v1/models HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    // The server may close the connection without a TLS close_notify.
    let _ = stream.read_to_string(&mut response);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("\"toy\""), "{response}");

    let reply = server.get("/v1/models");
    assert_eq!(reply.status, 400);
    assert!(reply.body.contains("https://"), "{}", reply.body);

    // A client that connects but sends nothing must not block shutdown.
    let _silent = TcpStream::connect(server.address).unwrap();
    assert_eq!(server.get("/health").status, 400, "ensures the silent connection was accepted");
    let start = Instant::now();
    server.shut_down();
    server.join();
    assert!(start.elapsed() < TIMEOUT);
}

#[test]
fn metrics_are_prometheus_text_unless_openmetrics_is_asked_for() {
    let server = Server::start(fixed_model("x"));
    server.post("/v1/completions", &serde_json::json!({"prompt": "a"}));
    let plain = server.get("/metrics");
    assert!(plain.header("content-type").unwrap().starts_with("text/plain"));
    assert!(plain.body.contains("# TYPE request_success_total counter\n") && !plain.body.contains("# EOF"));
    let open =
        server.send("GET", "/metrics", &[("Accept", "application/openmetrics-text;version=1.0.0,*/*;q=0.1")], b"");
    assert!(open.header("content-type").unwrap().starts_with("application/openmetrics-text"));
    assert!(open.body.ends_with("# EOF\n"));
    // Both formats have the same samples, including the `vllm:` ones.
    for line in [
        "vllm:num_requests_running{model_name=\"toy\"} 2",
        "vllm:request_prompt_tokens_count{model_name=\"toy\"} 1",
        "vllm:request_prefill_time_seconds_count{model_name=\"toy\"} 1",
        "vllm:request_success_total{finished_reason=\"stop\",model_name=\"toy\"} 1",
    ] {
        let sorted = |l: &str| {
            let (name, rest) = l.split_once('{')?;
            let (labels, value) = rest.split_once("} ")?;
            let mut labels: Vec<&str> = labels.split(',').collect();
            labels.sort_unstable();
            Some(format!("{name}{{{}}} {}", labels.join(","), value.trim_end_matches(".0")))
        };
        for text in [&plain.body, &open.body] {
            assert!(text.lines().any(|l| sorted(l).as_deref() == Some(line)), "{line} not found in\n{text}");
        }
    }
}

#[test]
fn grafana_dashboard_uses_only_exported_metrics() {
    let server = Server::start(fixed_model("x"));
    server.post("/v1/completions", &serde_json::json!({"prompt": "a"}));
    let metrics = server.get("/metrics").body;
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/grafana.json");
    let dashboard: serde_json::Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let queries = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let mut seen = 0;
    for query in queries.map(|target| target["expr"].as_str().unwrap()) {
        // The metric name precedes its label selector.
        for (at, _) in query.match_indices("{instance") {
            let name = query[..at].rsplit(|c: char| !(c.is_alphanumeric() || c == '_')).next().unwrap();
            assert!(metrics.lines().any(|line| line.starts_with(name)), "unknown metric {name} in {query}");
            seen += 1;
        }
    }
    assert!(seen > 20);
}
