//! Client disconnects, slow clients, readiness and shutdown.

use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use distkv_engine::engine::{EngineStats, FinishReason};
use distkv_node::peer::Membership;
use distkv_schedule::waits::{Wait, Waiter};
use distkv_server::ServerState;
use distkv_tools::status;
use serde_json::json;

use super::http::{HttpResponse, Server, TIMEOUT, read_chunk, read_head};
use super::toy::{self, Submitted, fixed_model};

/// A raw request with `Connection: close`.
const RAW_REQUEST: &str = "POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
                    Content-Length: 14\r\n\r\n{\"prompt\":\"a\"}";

/// A server whose engine output is driven by the test.
fn manual() -> (Server, Receiver<Submitted>) {
    let (model, submitted) = manual_model();
    (Server::start(model), submitted)
}

fn manual_model() -> (toy::Model, Receiver<Submitted>) {
    let (sender, submitted) = channel();
    let sender = Mutex::new(sender);
    let model = toy::model(move |request| {
        sender.lock().unwrap().send(request).unwrap();
        Ok(())
    });
    (model, submitted)
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_client_disconnect_cancels_its_request() {
    let (server, submitted) = manual();
    for stream in [true, false] {
        let body = json!({"prompt": "a", "stream": stream, "n": 2}).to_string();
        let socket = server.open("POST", "/v1/completions", &[], body.as_bytes());
        let requests: Vec<Submitted> = (0..2).map(|_| submitted.recv_timeout(TIMEOUT).unwrap()).collect();
        requests[0].started(0);
        requests[0].emit("hi");
        if stream {
            let mut reader = BufReader::new(socket);
            assert_eq!(read_head(&mut reader).0, 200);
            read_chunk(&mut reader).unwrap();
        } else {
            drop(socket);
        }
        for request in &requests {
            wait_until("the cancellation", || request.is_cancelled());
        }
    }
    let aborts = "request_success_total{finished_reason=\"abort\"} 4";
    wait_until("four aborts", || server.get("/metrics").body.contains(aborts));
    assert_eq!(server.get("/health").status, 200);
}

#[test]
fn tokens_are_streamed_without_buffering() {
    let (server, submitted) = manual();
    let body = json!({"prompt": "a", "stream": true}).to_string();
    let mut reader = BufReader::new(server.open("POST", "/v1/completions", &[], body.as_bytes()));
    let request = submitted.recv_timeout(TIMEOUT).unwrap();
    request.started(0);
    assert_eq!(read_head(&mut reader).0, 200);
    for text in ["a", "b", "c"] {
        // The next token is not generated before this one has arrived.
        request.emit(text);
        let event = String::from_utf8(read_chunk(&mut reader).unwrap()).unwrap();
        assert!(event.contains(&format!("\"text\":\"{text}\"")), "{event}");
    }
    request.finish(FinishReason::Stop);
    while read_chunk(&mut reader).is_some() {}
}

#[test]
fn a_slow_client_does_not_block_others() {
    let (model, submitted) = manual_model();
    let server = Server::start(toy::Model { max_len: 200_000, ..model });
    let body = json!({"prompt": "slow", "stream": true, "max_tokens": 100_000}).to_string();
    let slow = server.open("POST", "/v1/completions", &[], body.as_bytes());
    let request = submitted.recv_timeout(TIMEOUT).unwrap();
    request.started(0);
    // Far more than the socket buffers hold: each token is an event of about 200 bytes.
    let text = "x".repeat(100_000);
    request.emit(&text);
    wait_until("the slow client's request to give up its place", || request.is_cancelled());
    for _ in 0..3 {
        let body = json!({"prompt": "fast"}).to_string();
        let fast = server.open("POST", "/v1/completions", &[], body.as_bytes());
        let request = submitted.recv_timeout(TIMEOUT).unwrap();
        request.started(0);
        request.emit("ok");
        request.finish(FinishReason::Stop);
        assert_eq!(HttpResponse::read(fast).json()["choices"][0]["text"], "ok");
    }
    // The slow client still receives everything, because its request resumes whenever it has caught up.
    let reader = std::thread::spawn(move || HttpResponse::read(slow).events());
    wait_until("the end of the stream", || {
        for resumed in submitted.try_iter() {
            resumed.started(0);
            resumed.emit(&text[resumed.request.resume.len()..]);
            resumed.finish(FinishReason::Length);
        }
        reader.is_finished()
    });
    let (events, done) = reader.join().unwrap();
    assert!(done);
    let got: usize = events.iter().filter_map(|e| e["choices"][0]["text"].as_str()).map(str::len).sum();
    assert_eq!(got, text.len());
}

#[test]
fn draining_finishes_running_requests_and_rejects_new_ones() {
    let (mut server, submitted) = manual();
    let body = json!({"prompt": "a", "stream": true}).to_string();
    let running = server.open("POST", "/v1/completions", &[], body.as_bytes());
    let request = submitted.recv_timeout(TIMEOUT).unwrap();
    request.started(0);
    assert_eq!(server.get("/ready").status, 200);
    server.shut_down();
    wait_until("draining", || server.state.is_draining());
    let refused = server.post("/v1/completions", &json!({"prompt": "b"}));
    assert_eq!((refused.status, refused.header("retry-after")), (503, Some("5")));
    assert!(refused.json()["error"]["message"].as_str().unwrap().contains("draining"));
    assert_eq!(server.get("/ready").status, 503);
    assert_eq!(server.get("/health").status, 200);
    request.emit("last words");
    request.finish(FinishReason::Stop);
    let (events, done) = HttpResponse::read(running).events();
    assert!(done);
    let text: String = events.iter().filter_map(|e| e["choices"][0]["text"].as_str()).collect();
    assert_eq!(text, "last words");
    server.join();
}

/// Shuts down a server on a single-threaded runtime, so that it runs only while the clients await. The clients connect
/// before shutdown and send their request either before it or after the listener has closed. Returns their responses.
fn responses_at_shutdown(sent_before: bool, clients: usize) -> Vec<HttpResponse> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let clients = runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (shutdown, stop) = tokio::sync::oneshot::channel::<()>();
        let state = Arc::new(toy::state(Some(fixed_model("x"))).into());
        let server = tokio::spawn(distkv_server::serve(listener, state, async { drop(stop.await) }));
        tokio::task::yield_now().await;
        let mut clients: Vec<_> = (0..clients).map(|_| TcpStream::connect(address).unwrap()).collect();
        let send_requests =
            |clients: &mut [TcpStream]| clients.iter_mut().for_each(|c| c.write_all(RAW_REQUEST.as_bytes()).unwrap());
        if sent_before {
            send_requests(&mut clients);
        }
        shutdown.send(()).unwrap();
        if !sent_before {
            while tokio::net::TcpStream::connect(address).await.is_ok() {}
            send_requests(&mut clients);
        }
        server.await.unwrap().unwrap();
        clients
    });
    clients.into_iter().map(HttpResponse::read).collect()
}

#[test]
fn clients_connected_before_shutdown_get_503() {
    for sent_before in [true, false] {
        for refused in responses_at_shutdown(sent_before, 32) {
            assert_eq!(refused.status, 503, "sent before shutdown: {sent_before}: {}", refused.body);
        }
    }
}

#[test]
fn a_stalled_client_cannot_block_shutdown() {
    let (sender, submitted) = channel();
    let state = toy::state(Some(toy::model(move |request| {
        sender.send(request).unwrap();
        Ok(())
    })));
    let mut server = Server::with(ServerState::new(state).with_drain_limit(Duration::from_millis(20)));
    let body = json!({"prompt": "a", "stream": true}).to_string();
    let stuck = server.open("POST", "/v1/completions", &[], body.as_bytes());
    let request = submitted.recv_timeout(TIMEOUT).unwrap();
    server.shut_down();
    server.join();
    assert!(request.is_cancelled());
    drop(stuck);
}

#[test]
fn requests_that_a_drain_cuts_off_are_told_to_retry() {
    let (sender, submitted) = channel();
    let state = toy::state(Some(toy::model(move |request| {
        sender.send(request).unwrap();
        Ok(())
    })));
    let mut server = Server::with(ServerState::new(state).with_drain_limit(Duration::from_millis(20)));
    let messages = json!([{"role": "user", "content": "a"}]);
    let routes = [
        ("/v1/completions", json!({"prompt": "a"})),
        ("/v1/chat/completions", json!({"messages": messages})),
        ("/v1/responses", json!({"input": "a"})),
        ("/v1/messages", json!({"messages": messages, "max_tokens": 8})),
    ];
    let mut clients = Vec::new();
    for (path, mut body) in routes {
        for stream in [true, false] {
            body["stream"] = stream.into();
            let socket = server.open("POST", path, &[], body.to_string().as_bytes());
            let request = submitted.recv_timeout(TIMEOUT).unwrap();
            request.started(0);
            clients.push((path, stream, socket, request));
        }
    }
    server.shut_down();
    server.join();
    for (path, stream, socket, request) in clients {
        let response = HttpResponse::read(socket);
        assert_eq!(response.status, if stream { 200 } else { 503 }, "{path}");
        assert!(response.body.contains("this node ends") && !response.body.contains("[DONE]"), "{}", response.body);
        assert!(request.is_cancelled());
    }
}

#[test]
fn requests_get_503_until_the_node_is_ready() {
    let ready = Arc::new(AtomicBool::new(false));
    let model = fixed_model("x");
    let state = toy::state_in(Membership::default(), Some(model), None, ready.clone());
    let server = Server::with(state);
    assert_eq!(server.get("/ready").status, 503);
    assert_eq!(server.get("/health").status, 200);
    assert_eq!(server.post("/v1/completions", &json!({"prompt": "a"})).status, 503);
    ready.store(true, Ordering::Release);
    assert_eq!(server.get("/ready").status, 200);
    assert_eq!(server.post("/v1/completions", &json!({"prompt": "a"})).status, 200);
}

#[test]
fn health_fails_while_a_request_is_stuck_unless_the_node_drains() {
    let is_stuck = Arc::new(AtomicBool::new(false));
    let ready = Arc::new(AtomicBool::new(true));
    let flag = is_stuck.clone();
    let stats = move || {
        let waited = Duration::from_secs(600);
        let is_stuck = flag.load(Ordering::Acquire);
        EngineStats {
            waiters: [Waiter { seq: 7, tokens: 1, wait: Wait::Loan, borrowing: None, waited, is_stuck }].into(),
            ..Default::default()
        }
    };
    let (requests, submitted) = channel();
    let model = toy::model(move |request| {
        requests.send(request).unwrap();
        Ok(())
    });
    let mut server = Server::with(toy::state_in(Membership::default(), Some(model), Some(Arc::new(stats)), ready));
    assert_eq!(server.get("/health").status, 200);
    is_stuck.store(true, Ordering::Release);
    let failed = server.get("/health");
    assert_eq!((failed.status, &failed.json()["error"]["code"]), (503, &json!("stuck")));
    assert!(failed.body.contains("request 7 has waited 600 s for creditors to reply"), "{}", failed.body);

    let _running = server.open("POST", "/v1/completions", &[], br#"{"prompt": "a"}"#);
    let request: Submitted = submitted.recv_timeout(TIMEOUT).unwrap();
    server.shut_down();
    while server.get("/ready").status == 200 {}
    assert_eq!(server.get("/health").status, 200);
    request.started(0);
    request.finish(FinishReason::Stop);
    server.join();
}

#[test]
fn status_command_uses_the_api_key() {
    let server = Server::with(toy::state(Some(fixed_model("x"))).with_api_key(Some("secret")));
    let api_key = Some("secret".into());
    let mut args = status::Args { url: server.url(), json: false, watch: false, api_key, trust: Default::default() };
    status::run(args.clone()).unwrap();
    args.api_key = None;
    let error = format!("{:#}", status::run(args).unwrap_err());
    assert!(error.contains("401") && error.contains("invalid API key"), "{error}");
}

#[test]
fn metrics_count_served_requests() {
    let server = Server::start(fixed_model("abc"));
    for _ in 0..2 {
        assert_eq!(server.post("/v1/completions", &json!({"prompt": "a"})).status, 200);
    }
    let reply = server.send("GET", "/metrics", &[("Accept", "application/openmetrics-text")], b"");
    assert!(reply.header("content-type").unwrap().starts_with("application/openmetrics-text"));
    for line in [
        "time_to_first_token_seconds_count 2",
        "inter_token_latency_seconds_count 4",
        "time_per_output_token_seconds_count 2",
        "e2e_request_latency_seconds_count 2",
        "request_queue_time_seconds_count 2",
        "request_success_total{finished_reason=\"stop\"} 2",
        "num_requests_running 2",
        "rblocks{state=\"free\"} 4",
    ] {
        assert!(reply.body.contains(line), "{line} not found in\n{}", reply.body);
    }
    let cluster = server.get("/cluster").json();
    assert_eq!(cluster["latency"]["time_to_first_token"]["count"], 2);
    assert_eq!(cluster["instances"], json!([]));
    let models = server.get("/v1/models").json();
    assert_eq!(models["data"][0]["id"], "toy");
    assert_eq!(models["data"][0]["max_model_len"], 128);
    assert_eq!(models["data"][1]["id"], "org/toy");
    assert_eq!(server.get("/version").json()["version"], env!("CARGO_PKG_VERSION"));
}
