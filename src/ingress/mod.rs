//! Request routing and failover. Any node accepts any request and uses the ledger to decide where it runs. If the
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

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::control::placement::{self, Candidate, Demand, Load};
use crate::engine::{EngineStats, Output, Rejected, Request, Submit};
use crate::kv::rblock::InstanceId;
use crate::node::ClusterView;

pub use connection::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, PATH};
pub use runner::{OpenError, Runner};
pub use seal::{Keys, ReplyCodec};
pub use stats::IngressStats;

use connection::{Connection, Loss};
use failover::Failover;
use wire::ForwardedRequest;

/// Maximum future output tokens that routing adds to a request's length to estimate the KV cache that it needs.
const HEADROOM_TOKENS: usize = 128;
/// Prompt tokens hashed to route equal prefixes to one instance's prefix cache. A shorter prefix is not worth it.
const PREFIX_TOKENS: usize = 64;
/// Attempts to find an instance for a request before it is rejected or runs locally.
const MAX_ATTEMPTS: usize = 4;
/// Nodes that lend memory are still being discovered for this long after startup, so a prompt that is too long without
/// them is retried instead of rejected.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(3);
/// Retry interval during `DISCOVERY_PERIOD`.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long an instance is skipped after it declined or lost a request.
const BACKOFF: Duration = Duration::from_secs(5);
/// How long an instance is skipped after it declined a request as overloaded; its next status update shows the load.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(500);

/// This instance's id and model parameters, used to address and validate forwarded requests.
#[derive(Clone, Debug)]
pub struct Identity {
    pub instance: InstanceId,
    /// Model fingerprint.
    pub model: [u8; 32],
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
}

impl Directory for ClusterView {
    fn candidates(&self) -> Vec<Candidate> {
        self.read(placement::candidates)
    }

    fn is_up(&self, instance: InstanceId) -> bool {
        self.read(|_, ledger| ledger.get(instance).is_some())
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
#[derive(Default)]
struct Peers {
    /// Number of requests from this node that are running on each instance.
    placed: BTreeMap<InstanceId, u32>,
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
struct PlacedGuard(Arc<Shared>, InstanceId);

impl Drop for PlacedGuard {
    fn drop(&mut self) {
        if let Some(placed) = self.0.peers().placed.get_mut(&self.1) {
            *placed -= 1;
        }
    }
}

impl Ingress {
    /// Wraps `local`, this node's engine.
    pub fn new(
        identity: Identity,
        local: Arc<dyn Submit>,
        keys: Keys,
        directory: Arc<dyn Directory>,
        stats: IngressStats,
    ) -> Self {
        let (peers, started) = (Mutex::default(), Instant::now());
        Self(Arc::new(Shared { identity, local, keys, directory, stats, peers, started }))
    }
}

impl Submit for Ingress {
    /// Always runs locally, because forwarding must be awaited and this method is synchronous.
    fn submit(
        &self,
        request: Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) -> Result<(), Rejected> {
        self.0.local.submit(request, outputs, cancelled)
    }

    fn place(
        &self,
        request: Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) -> BoxFuture<'_, Result<(), Rejected>> {
        Box::pin(self.0.clone().place(request, outputs, cancelled))
    }

    fn stats(&self) -> EngineStats {
        self.0.local.stats()
    }
}

impl Shared {
    async fn place(
        self: Arc<Self>,
        request: Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) -> Result<(), Rejected> {
        while self.started.elapsed() < DISCOVERY_PERIOD {
            match self.clone().place_now(request.clone(), outputs.clone(), cancelled.clone()).await {
                Err(Rejected::TooLong { limit, .. }) if limit >= self.local.stats().reach_tokens => {
                    sleep(RETRY_INTERVAL).await
                }
                placed => return placed,
            }
        }
        self.place_now(request, outputs, cancelled).await
    }

    async fn place_now(
        self: Arc<Self>,
        mut request: Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) -> Result<(), Rejected> {
        // Fix the sampling seed now, so that a request resumed on another instance samples the same tokens.
        request.sampling.seed.get_or_insert_with(rand::random);
        let demand = demand(&request);
        let mut refused = None;
        for _ in 0..MAX_ATTEMPTS {
            let candidates = self.candidates(&request);
            let target = match refused {
                None => placement::place(demand, &self.local_load(), &candidates),
                // After a local rejection, forward only to an instance that can start the request at once.
                Some(_) => placement::with_capacity(demand, &candidates),
            };
            match (target, refused.take()) {
                (Some(target), before) => {
                    refused = before;
                    if let Ok(remote) = self.forward(target, &request).await {
                        let failover = Failover::new(self, request, outputs, cancelled);
                        tokio::spawn(failover.run(remote));
                        return Ok(());
                    }
                }
                (None, Some(rejected)) => return Err(rejected),
                (None, None) => match self.local.submit(request.clone(), outputs.clone(), cancelled.clone()) {
                    Ok(()) => return Ok(()),
                    Err(rejected) => refused = Some(rejected),
                },
            }
        }
        match refused {
            Some(rejected) => Err(rejected),
            None => self.local.submit(request, outputs, cancelled),
        }
    }

    /// Forwards a request to an instance. An instance that does not accept is skipped for a backoff period.
    async fn forward(self: &Arc<Self>, target: &Candidate, request: &Request) -> Result<Remote, Loss> {
        let at = target.instance;
        let forwarded = ForwardedRequest {
            id: rand::random(),
            from: self.identity.instance,
            to: at,
            model: self.identity.model,
            request: request.clone(),
        };
        let guard = self.count(at);
        match Connection::open(&target.address, &forwarded, &self.keys).await {
            Ok(connection) => {
                tracing::debug!(%at, resumed = request.resume.len(), "forwarded a request");
                self.stats.placed.inc();
                Ok(Remote { at, connection, _guard: guard })
            }
            Err(loss) => {
                tracing::info!(%at, ?loss, "instance did not accept a forwarded request");
                self.stats.declined.inc();
                self.back_off(at, &loss);
                Err(loss)
            }
        }
    }

    /// The instances that a request can be forwarded to. Their load includes requests from this node that their
    /// published status does not show yet.
    fn candidates(&self, request: &Request) -> Vec<Candidate> {
        if !wire::is_sendable(request) {
            return Vec::new();
        }
        let mut candidates = self.directory.candidates();
        let now = Instant::now();
        let mut peers = self.peers();
        peers.backoff_until.retain(|_, until| *until > now);
        candidates.retain(|other| !peers.backoff_until.contains_key(&other.instance));
        for other in &mut candidates {
            let shown = other.load.running.saturating_add(other.load.waiting);
            let placed = peers.placed.get(&other.instance).copied().unwrap_or(0);
            other.load.queued = placed.saturating_sub(shown);
        }
        candidates
    }

    fn local_load(&self) -> Load {
        let stats = self.local.stats();
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        Load {
            block_tokens: count(self.identity.block_tokens),
            total: count(stats.blocks_total),
            free: count(stats.blocks_free + stats.blocks_cached),
            running: count(stats.running),
            waiting: count(stats.waiting),
            queued: count(stats.queued),
        }
    }

    fn count(self: &Arc<Self>, at: InstanceId) -> PlacedGuard {
        *self.peers().placed.entry(at).or_default() += 1;
        PlacedGuard(self.clone(), at)
    }

    fn back_off(&self, at: InstanceId, loss: &Loss) {
        let wait = if matches!(loss, Loss::Rejected(Rejected::Overloaded { .. })) { OVERLOAD_BACKOFF } else { BACKOFF };
        self.peers().backoff_until.insert(at, Instant::now() + wait);
    }

    fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn demand(request: &Request) -> Demand {
    let Request { prompt, resume, max_tokens, .. } = request;
    let tokens = prompt.len() + resume.len() + max_tokens.saturating_sub(resume.len()).min(HEADROOM_TOKENS);
    let hash = |hash: u64, &token: &u32| (hash ^ u64::from(token)).wrapping_mul(0x0100_0000_01b3);
    let prefix_hash = prompt.iter().take(PREFIX_TOKENS).fold(0xcbf2_9ce4_8422_2325, hash);
    Demand { tokens, prefix_hash }
}
