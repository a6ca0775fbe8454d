//! Tests the runner: which links and requests it accepts, and how it handles an ingress that disappears.

use std::io::{BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use distkv_cluster::dispatch::Loss;
use distkv_cluster::dispatch::message::{HEARTBEAT_TIMEOUT, IngressMessage};
use distkv_engine::engine::{EngineOutput, Rejected};
use distkv_kv::rblock::NodeId;
use distkv_node::CacheSeparation;
use distkv_node::dispatch::work::decode_frame;
use distkv_node::peer::channel::{self, ChannelHello, ChannelPurpose, PATH};
use distkv_server::ServerState;
use serde_json::{Value, json};

use super::cluster::until;
use super::scripted::{Engine, KEY, Mesh, body, complete, count, outputs, runtime, token, undisturbed};
use crate::server::http::{HttpResponse, Server, TIMEOUT, read_head};
use crate::server::toy::Model;

/// An ingress with a busy engine, and a runner.
struct Pair {
    mesh: Mesh,
    servers: [Server; 2],
    engines: [Arc<Engine>; 2],
}

impl Pair {
    fn new(is_manual: bool) -> Self {
        Self::with(is_manual, |_, state| state)
    }

    fn with(is_manual: bool, configure: impl Fn(usize, distkv_node::Node) -> distkv_node::Node) -> Self {
        let mesh = Mesh::default();
        let engines = [Engine::busy(), Engine { is_manual, ..Engine::default() }.into()];
        let servers = [0, 1].map(|at| mesh.server(1 + at as u64, engines[at].model(), |state| configure(at, state)));
        mesh.introduce(&servers[0]);
        Self { mesh, servers, engines }
    }

    fn open(&self, body: &Value) -> std::net::TcpStream {
        self.servers[0].open("POST", "/v1/completions", &[], body.to_string().as_bytes())
    }

    fn submissions(&self) -> [usize; 2] {
        self.engines.each_ref().map(|engine| engine.requests().len())
    }
}

#[test]
fn a_link_needs_the_key_the_right_node_and_valid_messages() {
    let pair = Pair::new(false);
    let runner = &pair.servers[1];
    let runtime = runtime();
    let connect = |key, to| {
        let hello = ChannelHello { from: NodeId(1), to: NodeId(to), purpose: ChannelPurpose::Link };
        runtime.block_on(channel::connect(&runner.address.to_string(), &key, hello))
    };
    let is_refused =
        |key, to, status: &str| matches!(connect(key, to), Err(Loss::Unreachable(it)) if it.contains(status));
    assert!(is_refused([9; 32], 2, "403") && is_refused(KEY, 3, "meant for another node"));
    assert_eq!((runner.post(PATH, &body()).status, count(runner, "refused")), (403, 2));
    let (mut sender, mut receiver) = connect(KEY, 2).unwrap();
    runtime.block_on(async {
        sender.send(&distkv_codec::to_vec(&IngressMessage::<()>::Probe), TIMEOUT).await.unwrap();
        assert!(decode_frame(&receiver.receive(1 << 20, TIMEOUT).await.unwrap()).unwrap().status.is_some());
        sender.send(b"{}", TIMEOUT).await.unwrap();
        while receiver.receive(1 << 20, TIMEOUT).await.is_ok() {}
    });
    until("the count", || count(runner, "refused") == 3);
    assert_eq!(pair.submissions(), [0, 0]);
}

#[test]
fn a_request_runs_at_a_peer_as_it_would_at_home_unless_the_peer_cannot_take_it() {
    let pair = Pair::new(false);
    let [ingress, runner] = &pair.servers;
    let mut long = body();
    long["prompt"] = Value::from_iter((0..50_000).map(token));
    assert_eq!(complete(ingress, &long), undisturbed(&long));
    assert_eq!((pair.submissions(), count(ingress, "placed_elsewhere"), count(runner, "taken_in")), ([0, 1], 1, 1));
    *pair.engines[1].refuses.lock().unwrap() = Some(Rejected::Overloaded { waiting: 3 });
    assert_eq!(complete(ingress, &body()), undisturbed(&body()));
    assert_eq!((pair.submissions(), count(ingress, "declined")), ([1, 2], 1));
    let [here, there] = pair.engines.each_ref().map(|engine| engine.requests().pop().unwrap());
    assert_eq!((here.salt, here.flow, here.flow.priority), (there.salt, there.flow, -2));

    let mesh = Mesh::default();
    let engines = [Engine::busy(), Arc::default()];
    let ingress = mesh.server(1, engines[0].model(), |state| state);
    let _shorter = mesh.server(2, Model { max_len: 40, ..engines[1].model() }, |state| state);
    mesh.introduce(&ingress);
    assert_eq!((complete(&ingress, &body()), engines[1].requests()), (undisturbed(&body()), Vec::new()));
}

#[test]
fn a_runner_applies_its_own_keys_and_its_own_isolation() {
    const BOTH: &str = "both-0123456789abcdef";
    const OTHER: &str = "other-0123456789abcdef";
    const INGRESS: &str = "ingress-0123456789abcdef";
    let files = [[BOTH, OTHER, INGRESS].join("\n"), [BOTH, OTHER].join("\n")].map(|keys| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, keys).unwrap();
        file
    });
    let pair = Pair::with(false, |at, state| {
        let state = state.with_api_key(Some("operator")).with_api_key_file(files[at].path().into()).unwrap();
        if at == 0 { state.with_cache_separation(CacheSeparation::None) } else { state }
    });
    let post = |at: usize, key| {
        pair.servers[at].send("POST", "/v1/completions", &[("x-api-key", key)], body().to_string().as_bytes())
    };
    assert_eq!([post(0, BOTH), post(0, OTHER), post(1, BOTH)].map(|response| response.status), [200; 3]);
    let salts = Vec::from_iter(pair.engines[1].requests().iter().map(|request| request.salt));
    assert!(salts[0] != salts[1] && salts[0] == salts[2], "{salts:?}");
    assert_eq!((post(0, INGRESS).status, pair.submissions()), (200, [1, 3]));
}

#[test]
fn the_runner_sends_heartbeats_while_a_request_is_computed() {
    let pair = Pair::new(true);
    let socket = pair.open(&body());
    let submission = pair.engines[1].submission(0);
    let mut outputs = outputs(&submission.request).into_iter();
    submission.outputs.send(outputs.next().unwrap()).unwrap();
    std::thread::sleep(HEARTBEAT_TIMEOUT + Duration::from_millis(500));
    outputs.for_each(|output| submission.outputs.send(output).unwrap());
    assert_eq!(HttpResponse::read(socket).json()["choices"], undisturbed(&body()));
    assert_eq!((count(&pair.servers[0], "continued"), pair.submissions()), (0, [0, 1]));
}

#[test]
fn a_request_leaves_a_runner_that_is_alive_but_never_starts_it() {
    let pair = Pair::new(true);
    assert_eq!(complete(&pair.servers[0], &body()), undisturbed(&body()));
    until("the cancellation", || pair.engines[1].submission(0).cancelled.load(Ordering::Acquire));
    assert!(pair.servers[0].get("/metrics").body.contains("requests_moved_total{reason=\"queue\"} 1"));
    assert_eq!(["moved", "continued"].map(|name| count(&pair.servers[0], name)), [1, 0]);
}

#[test]
fn the_runner_cancels_when_the_client_disconnects_or_the_ingress_is_partitioned() {
    for is_partitioned in [false, true] {
        let pair = Pair::new(true);
        let socket = pair.open(&body());
        let submission = pair.engines[1].submission(0);
        submission.outputs.send(EngineOutput::Started { cached_tokens: 0 }).unwrap();
        assert!(!submission.cancelled.load(Ordering::Acquire));
        // The connection stays open, as it would in a network partition.
        if is_partitioned {
            pair.mesh.declare_dead(1)
        } else {
            drop(socket)
        }
        until("the cancellation", || submission.cancelled.load(Ordering::Acquire));
        pair.mesh.declare_dead(2);
    }
}

#[test]
fn a_draining_runner_hands_its_requests_back() {
    let mut pair = Pair::new(true);
    let socket = pair.open(&body());
    let submission = pair.engines[1].submission(0);
    outputs(&submission.request).into_iter().take(7).for_each(|output| submission.outputs.send(output).unwrap());
    pair.servers[1].shut_down();
    assert_eq!(HttpResponse::read(socket).json()["choices"], undisturbed(&body()));
    assert!(submission.cancelled.load(Ordering::Acquire));
    assert!(pair.servers[0].get("/metrics").body.contains("requests_continued_total{reason=\"leaving\"} 1"));
    assert_eq!(pair.engines[0].requests()[0].resume.len(), 5);
}

#[test]
fn a_stream_that_is_not_read_leaves_its_engine_and_is_resumed_without_a_gap() {
    const TOKENS: usize = 100_000;
    let engine = Arc::new(Engine { is_manual: true, ..Engine::default() });
    let server = Server::start(engine.model());
    let body = json!({"prompt": "a", "max_tokens": TOKENS, "logprobs": 1, "stream": true});
    let socket = server.open("POST", "/v1/completions", &[], body.to_string().as_bytes());
    let first = engine.submission(0);
    let mut all = outputs(&first.request);
    all.truncate(TOKENS - 10);
    all.into_iter().for_each(|output| _ = first.outputs.send(output));
    until("the withdrawal", || first.cancelled.load(Ordering::Acquire) && count(&server, "held") == 1);
    let text = std::thread::scope(|scope| {
        let reader = scope.spawn(|| HttpResponse::read(socket).events().0);
        let mut served = 1;
        until("the stream to end", || {
            for submission in Vec::from_iter(engine.seen.lock().unwrap()[served..].iter().cloned()) {
                outputs(&submission.request).into_iter().for_each(|output| _ = submission.outputs.send(output));
                served += 1;
            }
            reader.is_finished()
        });
        String::from_iter(reader.join().unwrap().iter().map(|event| event["choices"][0]["text"].as_str().unwrap()))
    });
    assert!(text.chars().map(u32::from).eq((0..TOKENS).map(token)));
    assert!(server.get("/metrics").body.contains("requests_moved_total{reason=\"slow_client\"}"));
    assert_eq!(count(&server, "held"), 0);
}

#[test]
fn a_stream_that_no_engine_has_accepted_yet_gets_comments_and_then_its_error_as_an_event() {
    let mesh = Mesh::default();
    let engine = Engine::busy();
    let ingress =
        mesh.server(1, engine.model(), |state| ServerState::new(state).with_keep_alive(Duration::from_millis(10)));
    mesh.runner(2, |mut runner| while runner.receive().is_some() {});
    mesh.introduce(&ingress);
    *engine.refuses.lock().unwrap() = Some(Rejected::Overloaded { waiting: 3 });
    let body = json!({"max_tokens": 9, "stream": true, "messages": [{"role": "user", "content": "a"}]});
    let mut reader = BufReader::new(ingress.open("POST", "/v1/messages", &[], body.to_string().as_bytes()));
    let mut text = String::new();
    assert_eq!(read_head(&mut reader).0, 200);
    reader.read_to_string(&mut text).unwrap();
    let (waiting, error) = text.split_once("event: error").unwrap_or_else(|| panic!("{text}"));
    assert!(waiting.matches(": waiting\n\n").count() > 1 && error.contains("rate_limit_error"), "{text}");
}
