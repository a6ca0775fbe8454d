//! Test harness: servers with mock engines and a common ledger, and runners that follow a script.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::message::{Role, Service};
use distkv_cluster::control::row::{Backlog, ListingRow, Profile, Row, Tier, TierRow};
use distkv_cluster::dispatch::message::{self, IngressMessage, OfferReply, RequestOffer, RunnerFrame, WeightsSource};
use distkv_engine::engine::{
    BlockStats, EngineHandle, EngineOutput, EngineRequest, EngineStats, FinishReason, Rejected, Submission, Submit,
};
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_model::sampler::TokenLogprobs;
use distkv_node::dispatch::work::{Detail, TokenizedRequest, decode_message};
use distkv_node::peer::Membership;
use distkv_node::peer::channel::{ChannelKeys, ChannelReceiver, ChannelSender, HANDSHAKE_HEADER};
use distkv_server::ServerState;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::cluster::until;
use crate::server::http::{Server, TIMEOUT};
use crate::server::toy::{self, Model, WEIGHTS};

pub const KEY: [u8; 32] = [5; 32];
pub const PROMPT: [u32; 4] = [65, 66, 67, 68];
pub const MAX_TOKENS: usize = 40;
pub const SOURCE: WeightsSource = WeightsSource { weights: WEIGHTS, adapter: None, updates: None };

/// The `k`-th output token of every mock engine.
pub fn token(k: usize) -> u32 {
    97 + 7 * k as u32 % 26
}

/// The mock logprobs of the `k`-th token.
pub fn logprobs(k: usize) -> TokenLogprobs {
    TokenLogprobs { sampled: -(k as f32), rank: 1, top: vec![(48 + k as u32 % 64, -0.5)] }
}

pub fn body() -> Value {
    json!({"prompt": PROMPT, "max_tokens": MAX_TOKENS, "echo": true, "logprobs": 1, "cache_salt": "s", "priority": -2})
}

/// The choices of a response that has succeeded.
#[track_caller]
pub fn complete(server: &Server, body: &Value) -> Value {
    let response = server.post("/v1/completions", body);
    assert_eq!(response.status, 200, "{}", response.body);
    response.json()["choices"].take()
}

/// What a server without peers answers.
pub fn undisturbed(body: &Value) -> Value {
    complete(&Server::start(Arc::new(Engine::default()).model()), body)
}

/// One of a server's request counters.
pub fn count(server: &Server, name: &str) -> u64 {
    server.send("GET", "/cluster", &[("x-api-key", "operator")], b"").json()["requests"][name].as_u64().unwrap()
}

/// A mock engine that completes or rejects requests at once, unless it `is_manual`.
#[derive(Default)]
pub struct Engine {
    pub running: usize,
    pub is_manual: bool,
    pub refuses: Mutex<Option<Rejected>>,
    pub seen: Mutex<Vec<Submission>>,
}

impl Engine {
    /// It reports a full batch, so its node prefers the others.
    pub fn busy() -> Arc<Self> {
        Arc::new(Self { running: 1, ..Self::default() })
    }

    pub fn model(self: &Arc<Self>) -> Model {
        Model { engine: EngineHandle::new(self.clone()), max_len: 1 << 20, ..toy::fixed_model("") }
    }

    pub fn requests(&self) -> Vec<EngineRequest> {
        self.seen.lock().unwrap().iter().map(|submission| submission.request.clone()).collect()
    }

    /// Waits for the submission with this index.
    pub fn submission(&self, index: usize) -> Submission {
        until("a submission", || self.seen.lock().unwrap().len() > index);
        self.seen.lock().unwrap()[index].clone()
    }
}

impl Submit for Engine {
    fn submit(&self, submission: Submission) -> Result<(), Rejected> {
        self.seen.lock().unwrap().push(submission.clone());
        self.refuses.lock().unwrap().clone().map_or(Ok(()), Err)?;
        // The client may have disconnected.
        outputs(&submission.request)
            .into_iter()
            .filter(|_| !self.is_manual)
            .for_each(|it| _ = submission.outputs.send(it));
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        let blocks = BlockStats { total: POOL as usize, free: POOL as usize, ..Default::default() };
        let backlog = Backlog { max_running: Some(1), ..Backlog::default() };
        EngineStats { running: self.running, blocks, backlog, ..EngineStats::default() }
    }
}

/// The outputs that an engine produces for a request, starting after its resumed tokens.
pub fn outputs(EngineRequest { prompt, resume, prompt_logprobs, max_tokens, .. }: &EngineRequest) -> Vec<EngineOutput> {
    assert!(resume.iter().enumerate().all(|(k, &id)| id == token(k)), "resumed tokens must match the sent ones");
    let mut outputs = vec![EngineOutput::Started { cached_tokens: resume.len() }];
    outputs.extend(prompt_logprobs.then(|| EngineOutput::PromptLogprobs((1..prompt.len()).map(logprobs).collect())));
    outputs
        .extend((resume.len()..*max_tokens).map(|k| EngineOutput::Token { id: token(k), logprobs: Some(logprobs(k)) }));
    outputs.push(EngineOutput::Finished { reason: FinishReason::Length });
    outputs
}

const POOL: u32 = 100_000;

fn row(instance: u64, address: SocketAddr, listing: ListingRow) -> Row {
    let role = Role::Engine;
    let model = Some(WEIGHTS);
    let peers = Some(address.to_string());
    Row {
        instance: InstanceId(instance),
        stamp: Default::default(),
        profile: Profile {
            role,
            model,
            host: Default::default(),
            location: Default::default(),
            rank: Default::default(),
            layout: Default::default(),
            control: Default::default(),
            creditor: Default::default(),
            cache: Default::default(),
            http: Default::default(),
            peers,
            updates: Default::default(),
        },
        service: Service::Serving,
        shape: Some(KvShape { layers: 32, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 }),
        is_unloading: false,
        index_span: None,
        others: Default::default(),
        tiers: vec![TierRow { tier: Tier::Device, total: POOL, free: POOL, cached: 0, lent: 0, lend_cap: 0 }],
        debts: Vec::new(),
        borrowed: 0,
        running: 0,
        waiting: 0,
        claim: None,
        tokens_s: 0,
        perf: None,
        links: Vec::new(),
        host_tier: None,
        backlog: Default::default(),
        cleared_at: 0,
        clear_proof: None,
        updates: None,
        residency: None,
        seat: None,
        seat_of: None,
        listing: Some(listing),
    }
}

/// Nodes that all see the same ledger at once. The first server is number 1.
#[derive(Clone, Default)]
pub struct Mesh(Arc<Mutex<Members>>);

#[derive(Default)]
struct Members {
    directories: Vec<Directory>,
    addresses: BTreeMap<u64, SocketAddr>,
    listings: BTreeMap<u64, ListingRow>,
}

impl Mesh {
    fn change<T>(&self, change: impl FnOnce(&mut Members) -> T) -> T {
        let mut members = self.0.lock().unwrap();
        let mut ledger = Ledger::default();
        let result = change(&mut members);
        for (id, address) in &members.addresses {
            members.listings.get(id).into_iter().for_each(|listing| _ = ledger.merge(row(*id, *address, *listing)));
        }
        members.directories.iter().for_each(|directory| directory.set_ledger(ledger.clone()));
        result
    }

    pub fn server<S: Into<ServerState>>(
        &self,
        id: u64,
        model: Model,
        configure: impl FnOnce(distkv_node::Node) -> S,
    ) -> Server {
        let directory = Directory::new(InstanceId(id));
        let mesh = self.clone();
        self.change(|members| members.directories.push(directory.clone()));
        let publish = Box::new(move |listing| mesh.change(|members| _ = members.listings.insert(id, listing)));
        let member = Membership {
            directory,
            key: KEY,
            takes_links: true,
            places_locally: false,
            is_batch_invariant: false,
            publish,
        };
        let server = Server::with(configure(toy::state_in(member, Some(model), None, AtomicBool::new(true).into())));
        until("the listing", || self.0.lock().unwrap().listings.contains_key(&id));
        self.change(|members| members.addresses.insert(id, server.address));
        server
    }

    /// Starts a node with the first server's listing, which handles each connection with `script`.
    pub fn listener(&self, id: u64, script: impl Fn(TcpStream) + Send + 'static) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        self.change(|members| {
            members.addresses.insert(id, listener.local_addr().unwrap());
            members.listings.insert(id, members.listings[&1]);
        });
        std::thread::spawn(move || listener.incoming().flatten().for_each(script));
    }

    /// Like [`listener`](Self::listener), for a node that accepts links.
    pub fn runner(&self, id: u64, script: impl Fn(Incoming) + Send + 'static) {
        self.listener(id, move |socket| script(Incoming::accept(socket)));
    }

    pub fn declare_dead(&self, id: u64) {
        self.change(|members| members.addresses.remove(&id));
    }

    /// Returns when `server` has the listings of all nodes.
    pub fn introduce(&self, server: &Server) {
        let known =
            || server.send("GET", "/cluster", &[("x-api-key", "operator")], b"").json()["models"][0]["nodes"].take();
        until("the listings", || known() == self.0.lock().unwrap().addresses.len());
    }
}

pub fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// A link as a scripted runner has it, with its first offer.
pub struct Incoming {
    pub offer: RequestOffer<TokenizedRequest>,
    /// For bytes that bypass the channel.
    pub socket: TcpStream,
    channel: (ChannelSender, ChannelReceiver),
    runtime: Runtime,
}

impl Incoming {
    fn accept(mut socket: TcpStream) -> Self {
        let lines = BufReader::new(&socket).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        let header =
            lines.filter_map(|line| Some(line.strip_prefix(HANDSHAKE_HEADER)?[2..].to_owned())).last().unwrap();
        let (keys, header) = ChannelKeys::answer(header.as_bytes(), &KEY).unwrap();
        let runtime = runtime();
        write!(socket, "HTTP/1.1 101 OK\r\n{HANDSHAKE_HEADER}: {header}\r\n\r\n").unwrap();
        socket.set_nonblocking(true).unwrap();
        let (channel, first) = runtime.block_on(async {
            let socket = tokio::net::TcpStream::from_std(socket.try_clone().unwrap()).unwrap();
            let (_, sender, mut receiver) = keys.accept(socket, |_| Ok(())).await.unwrap();
            let first = receiver.receive(1 << 20, TIMEOUT).await.unwrap();
            ((sender, receiver), first)
        });
        let Ok(IngressMessage::Offer(offer)) = decode_message(&first) else {
            panic!("the link has begun without an offer")
        };
        Self { offer: *offer, socket, channel, runtime }
    }

    /// Returns false if the ingress has closed the link.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> bool {
        self.runtime.block_on(self.channel.0.send(bytes, TIMEOUT)).is_ok()
    }

    pub fn send(&mut self, replies: impl IntoIterator<Item = OfferReply<Detail>>) -> bool {
        let replies = replies.into_iter().map(|reply| (self.offer.id, reply)).collect();
        self.send_bytes(&distkv_codec::to_vec(&RunnerFrame { received: 1, status: None, replies }))
    }

    /// The correct replies, without the last.
    pub fn replies(&self) -> Vec<OfferReply<Detail>> {
        let first = self.offer.resume.len();
        let length = self.offer.request.prompt.len();
        let of_prompt = Detail::PromptLogprobs { offset: 0, logprobs: (1..length).map(logprobs).collect() };
        let opening = [message::RunnerOutput::Started { cached_tokens: 0 }, message::RunnerOutput::Detail(of_prompt)];
        let opening = opening.map(|output| OfferReply::Output { position: first as u32, output });
        [OfferReply::Accepted(SOURCE.into())]
            .into_iter()
            .chain(opening)
            .chain((first..MAX_TOKENS).map(token_reply))
            .collect()
    }

    /// Replies correctly up to and including `count` tokens.
    pub fn begin(&mut self, count: usize) {
        self.send(self.replies().into_iter().take(3 + count));
    }

    /// The ingress's next message; `None` once it has closed the link.
    pub fn receive(&mut self) -> Option<IngressMessage<TokenizedRequest>> {
        Some(decode_message(&self.runtime.block_on(self.channel.1.receive(1 << 20, TIMEOUT)).ok()?).unwrap())
    }
}

pub fn token_reply(k: usize) -> OfferReply<Detail> {
    let output = message::RunnerOutput::Token { id: token(k), detail: Some(Detail::Logprobs(logprobs(k))) };
    OfferReply::Output { position: k as u32, output }
}
