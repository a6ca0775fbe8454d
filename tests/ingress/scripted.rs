//! Test harness: an ingress with a mock engine, a mock ledger and scripted peers.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::directory;
use distkv_cluster::policy::routing::{Candidate, Load, Router};
use distkv_cluster::updates::state::Mark;
use distkv_engine::engine::{
    BlockStats, EngineHandle, EngineStats, FinishReason, Output, Rejected, Request, Stream, Submission, Submit,
};
use distkv_kv::name::Salt;
use distkv_kv::rblock::InstanceId;
use distkv_model::sampler::{SamplingParams, TokenLogprobs};
use distkv_server::ingress::wire::{Event, ForwardedRequest};
use distkv_server::ingress::{Directory, Identity, Ingress, IngressStats, Keys, ReplyCodec};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

pub const VOCAB: usize = 1000;
pub const MAX_TOKENS: usize = 40;
const SALT: Salt = Salt([9; 16]);
/// Long enough that only a hang reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The `k`-th output token that every mock engine generates for `prompt`.
pub fn token(prompt: &[u32], k: usize) -> u32 {
    (prompt.iter().sum::<u32>() + 7 * k as u32) % VOCAB as u32
}

/// The mock logprobs of the `k`-th token.
pub fn logprobs(k: usize) -> TokenLogprobs {
    TokenLogprobs { sampled: -(k as f32), rank: Some(1), top: vec![(k as u32, -0.5)] }
}

pub fn request(prompt: &[u32]) -> Request {
    Request {
        adapter: None,
        images: Vec::new(),
        prompt: prompt.to_vec(),
        sampling: SamplingParams { logprobs: Some(1), ..SamplingParams::default() },
        max_tokens: MAX_TOKENS,
        stop_tokens: Vec::new(),
        prompt_logprobs: true,
        resume: Vec::new(),
        salt: SALT,
        flow: distkv_engine::engine::Flow { tenant: 3, priority: -2, request: 7, arrived_us: 11 },
    }
}

pub fn identity(instance: u64) -> Identity {
    Identity {
        instance: InstanceId(instance),
        model: [3; 32],
        blocks: [3; 32],
        vocab: VOCAB,
        block_tokens: 16,
        max_model_len: 4096,
    }
}

pub fn keys() -> Keys {
    Keys::new([5; 32])
}

/// A mock engine that completes or rejects requests immediately.
#[derive(Default)]
pub struct Engine {
    pub waiting: usize,
    pub refuses: Mutex<Option<Rejected>>,
    pub seen: Mutex<Vec<Request>>,
}

impl Submit for Engine {
    fn submit(&self, Submission { request, outputs, .. }: Submission) -> Result<(), Rejected> {
        self.seen.lock().unwrap().push(request.clone());
        if let Some(rejected) = self.refuses.lock().unwrap().clone() {
            return Err(rejected);
        }
        for output in expected_outputs(&request) {
            // The client may have disconnected.
            let _ = outputs.send(output);
        }
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            waiting: self.waiting,
            blocks: BlockStats { total: 100, free: 100, ..Default::default() },
            ..EngineStats::default()
        }
    }
}

/// The outputs that an engine produces for a request, starting after its resumed tokens.
pub fn expected_outputs(request: &Request) -> Vec<Output> {
    let Request { prompt, resume, .. } = request;
    assert!(
        resume.iter().enumerate().all(|(k, &id)| id == token(prompt, k)),
        "resumed tokens must match the sent ones"
    );
    assert_eq!(request.salt, SALT, "forwarding and failover must keep the salt");
    let mut outputs = vec![Output::Started { cached_tokens: resume.len() }];
    if request.prompt_logprobs {
        outputs.push(Output::PromptLogprobs((1..prompt.len()).map(logprobs).collect()));
    }
    let id = |k| Output::Token { id: token(prompt, k), logprobs: Some(logprobs(k)) };
    outputs.extend((resume.len()..MAX_TOKENS).map(id));
    outputs.push(Output::Finished { reason: FinishReason::Length });
    outputs
}

/// The same outputs as reply events, preceded by `Accepted`.
pub fn frames(request: &Request) -> Vec<Event> {
    let mut index = request.resume.len() as u32;
    let mut events = vec![Event::Accepted];
    for output in expected_outputs(request) {
        let token = matches!(output, Output::Token { .. });
        events.extend(Event::from_output(output, index));
        index += u32::from(token);
    }
    events
}

/// A mock ledger that lists instances and their addresses.
#[derive(Default)]
pub struct Ledger {
    pub candidates: Mutex<Vec<Candidate>>,
    pub down: Mutex<Vec<InstanceId>>,
    pub state: Mutex<Mark>,
}

impl Ledger {
    pub fn add(&self, instance: u64, address: SocketAddr) {
        let load = Load { total: 100, free: 100, ..Load::default() };
        let candidate = Candidate { instance: InstanceId(instance), address: address.to_string(), load };
        self.candidates.lock().unwrap().push(candidate);
    }
}

impl Directory for Ledger {
    fn candidates(&self) -> Vec<Candidate> {
        self.candidates.lock().unwrap().clone()
    }

    fn is_up(&self, instance: InstanceId) -> bool {
        !self.down.lock().unwrap().contains(&instance)
    }

    fn state(&self) -> Mark {
        *self.state.lock().unwrap()
    }
}

/// An ingress with its mocks. The local engine reports a waiting request, so placement prefers peers.
pub struct Harness {
    pub handle: EngineHandle,
    pub engine: Arc<Engine>,
    pub ledger: Arc<Ledger>,
    pub stats: IngressStats,
}

impl Harness {
    pub fn new() -> Self {
        let engine = Arc::new(Engine { waiting: 1, ..Engine::default() });
        let (ledger, stats) = (Arc::new(Ledger::default()), IngressStats::default());
        let sizes = Sizes { block_tokens: 16, layers: 32, token_bytes: 128 << 10, query_bytes: 256 << 10, top_k: None };
        let router = Router::new(directory::Directory::new(InstanceId(1)), sizes);
        let ingress = Ingress::new(identity(1), engine.clone(), keys(), ledger.clone(), router, stats.clone());
        Self { handle: EngineHandle::new(Arc::new(ingress)), engine, ledger, stats }
    }

    /// Starts a peer that handles each forwarded request with `script`.
    pub async fn peer<F: Future<Output = ()> + Send + 'static>(
        &self,
        instance: u64,
        script: impl Fn(Incoming) -> F + Send + Sync + 'static,
    ) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.ledger.add(instance, listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                script(Incoming::read(socket).await).await;
            }
        });
    }

    pub fn count(&self, name: &str) -> u64 {
        self.stats.json()[name].as_u64().unwrap()
    }

    /// The `requests_continued_total` metric lines, one per failover reason.
    pub fn reasons(&self) -> String {
        let mut registry = prometheus_client::registry::Registry::default();
        self.stats.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text.lines().filter(|line| line.starts_with("requests_continued_total{")).collect()
    }
}

/// A forwarded request as a scripted peer received it, with the connection to reply on.
pub struct Incoming {
    pub forwarded: ForwardedRequest,
    pub codec: ReplyCodec,
    pub socket: TcpStream,
}

impl Incoming {
    async fn read(mut socket: TcpStream) -> Self {
        let mut bytes = Vec::new();
        let body = loop {
            socket.read_buf(&mut bytes).await.unwrap();
            let text = String::from_utf8_lossy(&bytes);
            let Some(head) = text.find("\r\n\r\n") else { continue };
            let length = text.split("Content-Length: ").nth(1).unwrap().split('\r').next().unwrap();
            if bytes.len() >= head + 4 + length.parse::<usize>().unwrap() {
                break bytes.split_off(text.find("\r\n\r\n").unwrap() + 4);
            }
        };
        let forwarded = keys().open_request(&body).unwrap().unwrap();
        let codec = keys().reply_codec(&forwarded.id);
        Self { forwarded, codec, socket }
    }

    pub async fn write(&mut self, bytes: &[u8]) {
        // The ingress may have closed already.
        let _ = self.socket.write_all(bytes).await;
    }

    pub async fn accept(&mut self) {
        self.write(b"HTTP/1.0 200 OK\r\n\r\n").await;
    }

    pub async fn send(&mut self, event: Event) {
        let frame = self.codec.encode(event);
        self.write(&frame).await;
    }

    /// Replies correctly up to and including `count` tokens, without a final frame.
    pub async fn begin(&mut self, count: usize) {
        self.accept().await;
        let mut tokens = 0;
        for frame in frames(&self.forwarded.request) {
            tokens += usize::from(matches!(frame, Event::Token { .. }));
            if tokens > count || frame.is_last() {
                return;
            }
            self.send(frame).await;
        }
    }

    /// Waits until the ingress closes the connection.
    pub async fn closed(&mut self) {
        let read = tokio::time::timeout(TIMEOUT, self.socket.read(&mut [0; 16])).await;
        assert!(matches!(read, Ok(Ok(0) | Err(_))), "the ingress should close the connection");
    }
}

/// Collects all outputs of a stream, and asserts that the last one is final.
pub async fn outputs(mut stream: Stream) -> Vec<Output> {
    let mut outputs = Vec::new();
    while let Some(output) = tokio::time::timeout(TIMEOUT, stream.next()).await.expect("the stream ends") {
        outputs.push(output);
    }
    assert!(matches!(outputs.last(), Some(Output::Finished { .. } | Output::Failed(_))), "{outputs:?}");
    outputs
}

/// A flag that one task sets and another awaits.
#[derive(Clone, Default)]
pub struct Flag(Arc<AtomicBool>);

impl Flag {
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub async fn wait(&self) {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while !self.0.load(Ordering::Acquire) {
            assert!(tokio::time::Instant::now() < deadline);
            tokio::task::yield_now().await;
        }
    }
}
