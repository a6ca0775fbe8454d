//! Request routing and failover. Any node accepts any request and asks its [`Router`] where it should run. If the
//! runner dies, the ingress resumes the request from the tokens already sent to the client.
//!
//! [`Ingress`] wraps the local engine and has the same interface. Local requests go straight to the engine. Others are
//! sent as a [`ForwardedRequest`] over a [`connection`] (`wire` defines the messages, `seal` encrypts them), and
//! `failover` relays the output until the request ends. [`Runner`] is the receiving side; it never forwards again.

mod connection;
mod failover;
mod runner;
mod seal;
mod stats;
pub mod wire;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_cluster::policy::resumption::Resumption;
use distkv_cluster::policy::routing::{self, Candidate, Demand, Load, Router, Ticket};
use distkv_cluster::updates::state::Mark;
use distkv_engine::engine::{EngineStats, Rejected, Request, Submission, Submit};
use distkv_engine::node::{ClusterView, Updates};
use distkv_kv::name::{BlockHash, Chain};
use distkv_kv::rblock::InstanceId;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use failover::Failover;
use wire::ForwardedRequest;

pub(crate) use connection::{Connection, Loss};
pub use connection::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, PATH, PROOF_HEADER};
pub(crate) use runner::{MAX_MISSED, Seen};
pub use runner::{OpenError, Runner};
pub use seal::{Keys, Payload, ReplyCodec};
pub use stats::IngressStats;

/// The most images that a request may have, whether it comes from a client or from a peer.
pub const MAX_IMAGES: usize = 1000;
/// The most bytes that all image files of a request may have together.
pub const MAX_IMAGE_BYTES: usize = 64 << 20;

/// Attempts to find an instance for a request before it is rejected or runs locally.
const MAX_ATTEMPTS: usize = 4;
/// Nodes that lend memory are still being discovered for this long after startup, so a prompt that is too long without
/// them is retried instead of rejected.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(3);
/// Retry interval during `DISCOVERY_PERIOD`.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long an instance is skipped after it declined or lost a request.
const BACKOFF: Duration = Duration::from_secs(5);
/// The same if it was overloaded, which its next status update shows, or lacked an update that has just been made.
const BRIEF_BACKOFF: Duration = Duration::from_millis(500);

/// This instance's id and model parameters, used to address and validate forwarded requests.
#[derive(Clone, Debug)]
pub struct Identity {
    pub instance: InstanceId,
    /// Model fingerprint.
    pub model: [u8; 32],
    /// The fingerprint in this instance's block names.
    pub blocks: [u8; 32],
    /// Vocabulary size.
    pub vocab: usize,
    /// Tokens per rBlock.
    pub block_tokens: usize,
    /// Maximum context length in tokens.
    pub max_model_len: usize,
}

/// The part of the cluster state (the ledger) that request routing needs.
pub trait Directory: Send + Sync {
    /// The instances that requests can be forwarded to.
    fn candidates(&self) -> Vec<Candidate>;
    /// Whether the instance is believed to be alive.
    fn is_up(&self, instance: InstanceId) -> bool;
    /// The updates that this instance knows of.
    fn state(&self) -> Mark;
}

/// The [`Directory`] of a real node.
pub struct NodeDirectory(pub ClusterView, pub Option<Updates>);

impl Directory for NodeDirectory {
    fn candidates(&self) -> Vec<Candidate> {
        self.0.read(routing::candidates)
    }

    fn is_up(&self, instance: InstanceId) -> bool {
        self.0.read(|_, ledger| ledger.get(instance).is_some())
    }

    fn state(&self) -> Mark {
        self.1.as_ref().map(|updates| updates.snapshot().state.mark()).unwrap_or_default()
    }
}

/// Routes requests to the local engine or another instance; see the module documentation.
pub struct Ingress(Arc<Shared>);

struct Shared {
    identity: Identity,
    local: Arc<dyn Submit>,
    keys: Keys,
    directory: Arc<dyn Directory>,
    stats: IngressStats,
    peers: Mutex<Peers>,
    started: Instant,
}

/// Local knowledge about other instances that the replicated cluster state (the ledger) does not have.
struct Peers {
    router: Router,
    /// Instances to skip until the given time.
    backoff_until: BTreeMap<InstanceId, Instant>,
}

/// A request running on another instance.
struct Remote {
    at: InstanceId,
    connection: Connection,
    _guard: PlacedGuard,
}

/// Counts a forwarded request as load on its runner until dropped; routing needs that before gossip reports it.
struct PlacedGuard(Arc<Shared>, Ticket);

impl Drop for PlacedGuard {
    fn drop(&mut self) {
        self.0.peers().router.finished(self.1);
    }
}

/// Where the router has placed a request.
enum Placed {
    /// There is no ticket if no other instance could have run the request.
    Here(Option<Ticket>),
    At(Candidate, Ticket),
}

impl Ingress {
    /// Wraps `local`, this node's engine.
    pub fn new(
        identity: Identity,
        local: Arc<dyn Submit>,
        keys: Keys,
        directory: Arc<dyn Directory>,
        router: Router,
        stats: IngressStats,
    ) -> Self {
        let (peers, started) = (Mutex::new(Peers { router, backoff_until: BTreeMap::new() }), Instant::now());
        Self(Arc::new(Shared { identity, local, keys, directory, stats, peers, started }))
    }
}

impl Submit for Ingress {
    /// Always runs locally, because forwarding must be awaited and this method is synchronous.
    fn submit(&self, submission: Submission) -> Result<(), Rejected> {
        self.0.local.submit(submission)
    }

    fn place(&self, submission: Submission) -> BoxFuture<'_, Result<(), Rejected>> {
        Box::pin(self.0.clone().place(submission))
    }

    fn stats(&self) -> EngineStats {
        self.0.local.stats()
    }
}

impl Shared {
    async fn place(self: Arc<Self>, submission: Submission) -> Result<(), Rejected> {
        while self.started.elapsed() < DISCOVERY_PERIOD {
            match self.clone().place_now(submission.clone()).await {
                Err(Rejected::TooLong { limit, .. }) if limit >= self.local.stats().reach_tokens => {
                    sleep(RETRY_INTERVAL).await
                }
                placed => return placed,
            }
        }
        self.place_now(submission).await
    }

    async fn place_now(self: Arc<Self>, mut submission: Submission) -> Result<(), Rejected> {
        // Fix the sampling seed now, so that a request resumed on another instance samples the same tokens.
        submission.request.sampling.seed.get_or_insert_with(rand::random);
        let request = &submission.request;
        let mut refused = None;
        for _ in 0..MAX_ATTEMPTS {
            let placed =
                if refused.is_some() { self.route_elsewhere(request, None) } else { self.route(request, None) };
            match (placed, refused.take()) {
                (Placed::At(target, ticket), before) => {
                    refused = before;
                    if let Ok(remote) = self.forward(&target, ticket, request).await {
                        let failover = Failover::new(self, submission);
                        tokio::spawn(failover.run(remote));
                        return Ok(());
                    }
                }
                (Placed::Here(_), Some(rejected)) => return Err(rejected),
                (Placed::Here(ticket), None) => {
                    let submitted = self.local.submit(submission.clone());
                    match submitted.inspect_err(|_| self.rejected_here(ticket)) {
                        Ok(()) => return Ok(()),
                        Err(rejected) => refused = Some(rejected),
                    }
                }
            }
        }
        match refused {
            Some(rejected) => Err(rejected),
            None => self.local.submit(submission),
        }
    }

    fn route(&self, request: &Request, resumption: Option<&Resumption>) -> Placed {
        self.consult(request, resumption, |router, now, demand, others| {
            let route = router.route(now, demand, &self.local_load(), others);
            route.target.map_or(Placed::Here(Some(route.ticket)), |target| Placed::At(target.clone(), route.ticket))
        })
    }

    /// Routes a request that the local engine has rejected, but only to an instance that can start it at once.
    fn route_elsewhere(&self, request: &Request, resumption: Option<&Resumption>) -> Placed {
        self.consult(request, resumption, |router, now, demand, others| {
            let route = router.route_elsewhere(now, demand, others);
            route.map_or(Placed::Here(None), |(target, ticket)| Placed::At(target.clone(), ticket))
        })
    }

    /// Calls `decide` unless the request can only run here, in which case its prompt is not even hashed.
    fn consult(
        &self,
        request: &Request,
        resumption: Option<&Resumption>,
        decide: impl FnOnce(&mut Router, Duration, &Demand<'_>, &[Candidate]) -> Placed,
    ) -> Placed {
        let mut others = self.candidates(request);
        others.retain(|other| resumption.is_none_or(|it| it.may_forward_to(other.instance)));
        if others.is_empty() {
            return Placed::Here(None);
        }
        let Request { prompt, images, resume, max_tokens, salt, .. } = request;
        let tokens = if resume.is_empty() { Cow::from(prompt) } else { Cow::from([&prompt[..], resume].concat()) };
        let salt = salt.for_variant(request.variant(self.local.stats().weights));
        let chain = Chain::new(BlockHash::root(&self.identity.blocks, salt), self.identity.block_tokens);
        let mut chain = chain.with_images(images.iter().map(|image| image.span.clone()).collect());
        // Logits are needed for the last token, and with `prompt_logprobs` for all, so those are never reused.
        if !request.prompt_logprobs {
            chain.extend(&tokens[..tokens.len().saturating_sub(1)]);
        }
        let max_output_tokens = max_tokens.saturating_sub(resume.len());
        let demand = Demand { names: chain.names(), prompt_tokens: tokens.len(), max_output_tokens };
        decide(&mut self.peers().router, self.started.elapsed(), &demand, &others)
    }

    fn rejected_here(&self, ticket: Option<Ticket>) {
        ticket.into_iter().for_each(|ticket| self.peers().router.refused(ticket));
    }

    /// Forwards a request to an instance. An instance that does not accept is skipped for a backoff period.
    async fn forward(self: &Arc<Self>, target: &Candidate, ticket: Ticket, request: &Request) -> Result<Remote, Loss> {
        let at = target.instance;
        let forwarded = ForwardedRequest {
            id: rand::random(),
            from: self.identity.instance,
            to: at,
            model: self.identity.model,
            request: request.clone(),
            images: request.images.iter().map(|image| image.file.clone()).collect(),
            adapter: request.variant(None).adapter,
            state: self.directory.state(),
        };
        let guard = PlacedGuard(self.clone(), ticket);
        match Connection::open(&target.address, &forwarded, &self.keys).await {
            Ok(connection) => {
                tracing::debug!(%at, resumed = request.resume.len(), "forwarded a request");
                self.stats.placed.inc();
                Ok(Remote { at, connection, _guard: guard })
            }
            Err(loss) => {
                tracing::info!(%at, ?loss, "instance did not accept a forwarded request");
                self.stats.declined.inc();
                self.peers().router.refused(ticket);
                self.back_off(at, &loss);
                Err(loss)
            }
        }
    }

    /// The instances that a request can be forwarded to.
    fn candidates(&self, request: &Request) -> Vec<Candidate> {
        if !wire::is_sendable(request) {
            return Vec::new();
        }
        let mut candidates = self.directory.candidates();
        let now = Instant::now();
        let mut peers = self.peers();
        peers.backoff_until.retain(|_, until| *until > now);
        candidates.retain(|other| !peers.backoff_until.contains_key(&other.instance));
        candidates
    }

    fn local_load(&self) -> Load {
        let stats = self.local.stats();
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let free = (stats.blocks.free + stats.blocks.cached).saturating_sub(stats.blocks.promised);
        Load {
            total: count(stats.blocks.total),
            free: count(free),
            cached: count(stats.blocks.cached.min(free)),
            lent: count(stats.blocks.lent),
            running: count(stats.running),
            waiting: count(stats.waiting - stats.deferred),
            queued: count(stats.queued),
            backlog: stats.backlog,
        }
    }

    fn back_off(&self, at: InstanceId, loss: &Loss) {
        let is_brief =
            matches!(loss, Loss::Rejected(Rejected::Overloaded { .. } | Rejected::NoAdapter | Rejected::Behind));
        let wait = if is_brief { BRIEF_BACKOFF } else { BACKOFF };
        self.peers().backoff_until.insert(at, Instant::now() + wait);
    }

    fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
