//! Tests the runner: which forwarded requests it accepts, and how it handles an ingress that disappears.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distkv_engine::engine::{EngineHandle, EngineStats, FinishReason, Output, Rejected, Request, Submission, Submit};
use distkv_kv::rblock::InstanceId;
use distkv_server::ingress::wire::{Event, ForwardedRequest};
use distkv_server::ingress::{IngressStats, Keys, PATH, PROOF_HEADER, Runner};
use distkv_server::{ServerState, serve};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::scripted::{Engine, Harness, Ledger, TIMEOUT, expected_outputs, identity, keys, outputs, request};

/// An HTTP server with a runner, as instance 2.
struct Node {
    address: SocketAddr,
    stats: IngressStats,
    ledger: Arc<Ledger>,
    drain: Option<oneshot::Sender<()>>,
}

impl Node {
    async fn start(engine: Arc<dyn Submit>) -> Self {
        let (stats, ledger) = (IngressStats::default(), Arc::new(Ledger::default()));
        let engine = EngineHandle::new(engine);
        let runner = Runner::new(identity(2), engine, keys(), ledger.clone(), stats.clone());
        let ready = Arc::new(AtomicBool::new(true));
        let state = ServerState::new(None, Arc::new(EngineStats::default), Arc::new(|| json!({})), ready)
            .with_api_key(Some("clients only"))
            .with_runner(Some(Arc::new(runner)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (drain, drained) = oneshot::channel();
        tokio::spawn(serve(listener, Arc::new(state), async { drop(drained.await) }));
        Self { address, stats, ledger, drain: Some(drain) }
    }

    async fn send(&self, body: &[u8]) -> (String, TcpStream) {
        let mut socket = TcpStream::connect(self.address).await.unwrap();
        let (bytes, proof) = (body.len(), keys().proof(body.len() as u64));
        let head = format!("POST {PATH} HTTP/1.0\r\n{PROOF_HEADER}: {proof}\r\nContent-Length: {bytes}\r\n\r\n");
        socket.write_all(head.as_bytes()).await.unwrap();
        socket.write_all(body).await.unwrap();
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            line.push(timeout(TIMEOUT, socket.read_u8()).await.unwrap().unwrap());
        }
        (String::from_utf8(line).unwrap(), socket)
    }

    async fn status(&self, body: &[u8]) -> u16 {
        self.send(body).await.0.split(' ').nth(1).unwrap().parse().unwrap()
    }

    fn count(&self, name: &str) -> u64 {
        self.stats.json()[name].as_u64().unwrap()
    }
}

fn forwarded(id: u8) -> ForwardedRequest {
    let mut request = request(&[1, 2, 3]);
    request.sampling.seed = Some(1);
    ForwardedRequest {
        state: Default::default(),
        adapter: None,
        images: Vec::new(),
        id: [id; 16],
        from: InstanceId(1),
        to: InstanceId(2),
        model: identity(2).model,
        request,
    }
}

/// A mock engine whose outputs the test sends by hand.
struct Manual(UnboundedSender<Submitted>);
type Submitted = (Request, UnboundedSender<Output>, Arc<AtomicBool>);

fn manual() -> (Arc<Manual>, UnboundedReceiver<Submitted>) {
    let (sender, submitted) = unbounded_channel();
    (Arc::new(Manual(sender)), submitted)
}

impl Submit for Manual {
    fn submit(&self, Submission { request, outputs, cancelled }: Submission) -> Result<(), Rejected> {
        self.0.send((request, outputs, cancelled)).map_err(|_| Rejected::Draining)
    }

    fn stats(&self) -> EngineStats {
        EngineStats::default()
    }
}

#[tokio::test]
async fn unauthenticated_and_replayed_requests_are_refused_and_counted() {
    let engine = Arc::new(Engine::default());
    let node = Node::start(engine.clone()).await;
    let sealed = keys().seal_request(&forwarded(1));
    let mut corrupted = sealed.clone();
    corrupted[40] ^= 1;
    let invalid = [
        vec![],
        b"{\"prompt\": \"a\"}".to_vec(),
        vec![1; 4000],
        Keys::new([9; 32]).seal_request(&forwarded(1)),
        corrupted,
        sealed[..sealed.len() - 1].to_vec(),
    ];
    // A body above the size limit is rejected without being read.
    assert_eq!(node.status(&vec![1; 1 << 20]).await, 413);
    for body in &invalid {
        assert_eq!(node.status(body).await, 403);
    }
    assert_eq!(node.count("refused"), invalid.len() as u64);
    assert!(engine.seen.lock().unwrap().is_empty());
    // A valid request is accepted once; a replay is refused.
    assert_eq!(node.status(&sealed).await, 200);
    assert_eq!(node.status(&sealed).await, 403);
    assert_eq!((node.count("refused"), node.count("taken_in")), (invalid.len() as u64 + 1, 1));
}

#[tokio::test]
async fn a_peer_without_the_key_is_refused_before_its_body_is_read() {
    let node = Node::start(Arc::new(Engine::default())).await;
    for proof in [String::new(), Keys::new([9; 32]).proof(5000).to_string(), keys().proof(4999).to_string()] {
        let (mut socket, mut status) = (TcpStream::connect(node.address).await.unwrap(), [0; 12]);
        let head = format!("POST {PATH} HTTP/1.0\r\n{PROOF_HEADER}: {proof}\r\nContent-Length: 5000\r\n\r\n");
        socket.write_all(head.as_bytes()).await.unwrap();
        timeout(TIMEOUT, socket.read_exact(&mut status)).await.unwrap().unwrap();
        assert_eq!(&status, b"HTTP/1.0 403");
    }
}

#[tokio::test]
async fn a_runner_that_is_behind_its_ingress_runs_nothing() {
    use distkv_cluster::updates::state::{Key, Register, State};
    let (engine, ingress, mut register) = (Arc::new(Engine::default()), Harness::new(), Register::default());
    let node = Node::start(engine.clone()).await;
    ingress.ledger.add(2, node.address);
    register.confirmed.order.counter = 1;
    *ingress.ledger.state.lock().unwrap() = State([(Key::Weights, register)].into()).mark();
    let request = request(&[1, 2, 3]);
    assert_eq!(outputs(ingress.handle.place(request.clone()).await.unwrap()).await, expected_outputs(&request));
    assert!(engine.seen.lock().unwrap().is_empty() && ingress.count("declined") == 1);
}

#[tokio::test]
async fn a_request_for_another_instance_or_model_is_not_run() {
    let engine = Arc::new(Engine::default());
    let node = Node::start(engine.clone()).await;
    assert_eq!(node.status(&keys().seal_request(&ForwardedRequest { to: InstanceId(3), ..forwarded(1) })).await, 421);
    assert_eq!(node.status(&keys().seal_request(&ForwardedRequest { model: [9; 32], ..forwarded(2) })).await, 421);
    assert!(engine.seen.lock().unwrap().is_empty());
}

#[tokio::test]
async fn ingress_and_runner_interoperate() {
    let engine = Arc::new(Engine::default());
    let node = Node::start(engine.clone()).await;
    let harness = Harness::new();
    harness.ledger.add(2, node.address);
    let mut original = request(&(0..5000).map(|i| i % 900).collect::<Vec<u32>>());
    original.max_tokens = 40;
    let expected = expected_outputs(&original);
    // The request exceeds the runner's context limit, so it runs locally.
    assert_eq!(outputs(harness.handle.place(original).await.unwrap()).await, expected);
    assert_eq!(harness.count("placed_elsewhere"), 0);

    let harness = Harness::new();
    harness.ledger.add(2, node.address);
    let original = request(&(0..1000).map(|i| i % 900).collect::<Vec<u32>>());
    let expected = expected_outputs(&original);
    assert_eq!(outputs(harness.handle.place(original).await.unwrap()).await, expected);
    assert_eq!((harness.count("placed_elsewhere"), harness.count("continued"), node.count("taken_in")), (1, 0, 1));
    assert!(harness.engine.seen.lock().unwrap().is_empty());

    *engine.refuses.lock().unwrap() = Some(Rejected::Overloaded { waiting: 3 });
    let harness = Harness::new();
    harness.ledger.add(2, node.address);
    assert_eq!(
        outputs(harness.handle.place(request(&[4, 5])).await.unwrap()).await,
        expected_outputs(&request(&[4, 5]))
    );
    assert_eq!((harness.count("placed_elsewhere"), harness.count("declined")), (0, 1));
}

#[tokio::test]
async fn the_runner_sends_heartbeats_while_a_request_waits() {
    let (engine, mut submitted) = manual();
    let node = Node::start(engine).await;
    let harness = Harness::new();
    harness.ledger.add(2, node.address);
    let stream = harness.handle.place(request(&[4, 5])).await.unwrap();
    let (request, to, _) = submitted.recv().await.unwrap();
    // Wait longer than the heartbeat timeout.
    tokio::time::sleep(distkv_server::ingress::HEARTBEAT_TIMEOUT + Duration::from_millis(500)).await;
    for output in expected_outputs(&request) {
        to.send(output).unwrap();
    }
    drop(to);
    outputs(stream).await;
    assert_eq!((harness.count("continued"), node.count("taken_in")), (0, 1));
}

#[tokio::test]
async fn the_runner_cancels_when_the_client_disconnects() {
    let (engine, mut submitted) = manual();
    let node = Node::start(engine).await;
    let harness = Harness::new();
    harness.ledger.add(2, node.address);
    let mut stream = harness.handle.place(request(&[4, 5])).await.unwrap();
    let (_, to, cancelled) = submitted.recv().await.unwrap();
    to.send(Output::Started { cached_tokens: 0 }).unwrap();
    stream.next().await.unwrap();
    assert!(!cancelled.load(Ordering::Acquire));
    drop(stream);
    timeout(TIMEOUT, to.closed()).await.unwrap();
    assert!(cancelled.load(Ordering::Acquire));
}

#[tokio::test]
async fn the_runner_cancels_when_the_ingress_is_partitioned() {
    let (engine, mut submitted) = manual();
    let node = Node::start(engine).await;
    node.ledger.down.lock().unwrap().push(InstanceId(1));
    // The connection stays open, as it would in a network partition.
    let (line, _socket) = node.send(&keys().seal_request(&forwarded(1))).await;
    assert!(line.contains("200"), "{line}");
    let (_, to, cancelled) = submitted.recv().await.unwrap();
    timeout(TIMEOUT, to.closed()).await.unwrap();
    assert!(cancelled.load(Ordering::Acquire));
}

#[tokio::test]
async fn a_draining_runner_hands_its_requests_back() {
    let (engine, mut submitted) = manual();
    let mut node = Node::start(engine).await;
    let harness = Harness::new();
    harness.ledger.add(2, node.address);
    let mut stream = harness.handle.place(request(&[4, 5])).await.unwrap();
    let (request, to, cancelled) = submitted.recv().await.unwrap();
    for output in expected_outputs(&request).into_iter().take(7) {
        to.send(output).unwrap();
    }
    let mut seen = Vec::new();
    while seen.len() < 7 {
        seen.push(stream.next().await.unwrap());
    }
    node.drain.take().unwrap().send(()).unwrap();
    seen.extend(outputs(stream).await);
    assert_eq!(seen, expected_outputs(&request));
    assert!(cancelled.load(Ordering::Acquire));
    assert!(harness.reasons().contains("reason=\"leaving\"} 1"), "{}", harness.reasons());
    assert_eq!(harness.engine.seen.lock().unwrap()[0].resume.len(), 5);
}

#[tokio::test]
async fn the_sender_of_a_request_can_decode_the_reply() {
    let node = Node::start(Arc::new(Engine::default())).await;
    let forwarded = forwarded(4);
    let (_, mut socket) = node.send(&keys().seal_request(&forwarded)).await;
    let mut bytes = Vec::new();
    timeout(TIMEOUT, socket.read_to_end(&mut bytes)).await.unwrap().unwrap();
    let body = bytes.windows(4).position(|w| w == b"\r\n\r\n").unwrap() + 4;
    let mut received = bytes.split_off(body);
    let (mut codec, mut events) = (keys().reply_codec(&forwarded.id), Vec::new());
    while let Some(frame) = codec.decode(&mut received).unwrap() {
        events.push(frame);
    }
    events.retain(|event| *event != Event::Heartbeat);
    assert_eq!(events, super::scripted::frames(&forwarded.request));
    assert!(matches!(events.last(), Some(Event::Finished(FinishReason::Length))) && received.is_empty());
}
