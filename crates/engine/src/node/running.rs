//! A running instance: what other threads can read from it, and how it stops.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use distkv_cluster::control::controller::Input;
use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::rmanager::LentPool;
use distkv_cluster::residency::LoanWait;
use distkv_fabric::Pages;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_model::vision::Vision;
use serde::{Deserialize, Serialize};

use super::assembly::Threads;
use super::cache::Cache;
use super::control_loop::{NodeCommand, NodeLink};
use super::parallel::RankInfo;
use super::{ClusterView, NodeControl, Updates};
use crate::attention::creditor::CreditorStats;
use crate::attention::stats::ExchangeStats;
use crate::engine::{BlockStats, Command, EngineHandle, EngineStats, Lost, Running};
use crate::qualify::FeatureStatus;

/// What runs on a node's device: an engine with its pools, or only memory to lend.
pub struct Instance {
    pub(super) id: InstanceId,
    pub(super) node: NodeControl,
    pub(super) engine: Option<Running>,
    pub(super) pool: Option<Arc<KvPool>>,
    pub(super) host_pool: Option<Arc<KvPool>>,
    pub(super) cache: Cache,
    pub(super) rmanager_pool: Arc<LentPool>,
    pub(super) exchange: Arc<ExchangeStats>,
    pub(super) creditor_stats: Arc<CreditorStats>,
    pub(super) host_creditor_stats: Arc<CreditorStats>,
    pub(super) link: NodeLink,
    pub(super) threads: Threads,
    pub(super) describe: String,
    pub(super) pages: Option<Pages>,
    pub(super) updates: Option<Updates>,
    pub(super) model: ModelInfo,
}

/// What decides whether two instances may continue each other's requests, and use each other's blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelIdentity {
    pub checkpoint: CheckpointId,
    /// The hash of the configuration and the weights. It is the same on all devices and for all KV types. Weights that a
    /// trainer can replace are identified by their update group instead.
    pub weights: [u8; 32],
    /// Like `weights`, unless the instance promises bitwise equal output. It then covers the arithmetic too.
    pub source: [u8; 32],
    /// The hashes of its checkpoint's configuration, and of the tensors that it has started with.
    pub config: [u8; 32],
    pub tensors: [u8; 32],
    /// Covers all that affects its KV: the weights that it has started with, the device, the KV type and the arithmetic.
    pub fingerprint: [u8; 32],
    /// What the names of its blocks are derived from.
    pub blocks: [u8; 32],
    /// Its prediction head stores KV, so a block's name [covers the next token](distkv_kv::name::Chain::with_head).
    pub has_head: bool,
    pub sizes: Sizes,
}

/// Identifies the tensors that an instance has started with. Unlike the other hashes, it does not depend on the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointId {
    pub hash: [u8; 32],
    /// The hash covers a prediction head, so the same files have another hash without the head.
    pub covers_head: bool,
}

/// What an instance tells of its model; empty on a lender.
#[derive(Default)]
pub(super) struct ModelInfo {
    pub fingerprint: Option<[u8; 32]>,
    pub identity: Option<ModelIdentity>,
    pub ranks: Vec<RankInfo>,
    pub gpu_features: Vec<FeatureStatus>,
    pub vision: Option<Arc<Vision>>,
}

impl Instance {
    pub fn id(&self) -> InstanceId {
        self.id
    }

    pub fn node(&self) -> &NodeControl {
        &self.node
    }

    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Address that other nodes join.
    pub fn control_address(&self) -> &str {
        self.node.control_address()
    }

    /// Handle for submitting requests; `None` on a lender.
    pub fn handle(&self) -> Option<&EngineHandle> {
        self.engine.as_ref().map(|e| &e.handle)
    }

    /// Set if the engine takes images.
    pub fn vision(&self) -> Option<&Arc<Vision>> {
        self.model.vision.as_ref()
    }

    /// Set if the node takes adapters or new weights.
    pub fn updates(&self) -> Option<&Updates> {
        self.updates.as_ref()
    }

    /// Engine statistics; on a lender, only the block counts are set.
    pub fn stats(&self) -> EngineStats {
        self.stats_source()()
    }

    /// Returns a function that computes [`stats`](Self::stats) without borrowing the node.
    pub fn stats_source(&self) -> Arc<dyn Fn() -> EngineStats + Send + Sync> {
        if let Some(handle) = self.handle().cloned() {
            return Arc::new(move || handle.stats());
        }
        let lent = self.rmanager_pool.clone();
        Arc::new(move || {
            let counts = lent.current().map(|p| p.table().counts()).unwrap_or_default();
            let total = counts.total as usize;
            let free = counts.free as usize;
            let cached = counts.cached as usize;
            let lent = lent.current().map_or(0, |pool| pool.lent() as usize);
            EngineStats {
                blocks: BlockStats { total, free, cached, lent, ..BlockStats::default() },
                ..EngineStats::default()
            }
        })
    }

    pub fn view(&self) -> &ClusterView {
        self.node.view()
    }

    /// The local KV pool; `None` on a lender.
    pub fn pool(&self) -> Option<&Arc<KvPool>> {
        self.pool.as_ref()
    }

    /// The host tier's pool, if there is one.
    pub fn host_pool(&self) -> Option<&Arc<KvPool>> {
        self.host_pool.as_ref()
    }

    /// The ledger, and who has cached which prefix.
    pub fn directory(&self) -> &Directory {
        self.node.directory()
    }

    /// The KV pool from which this node lends blocks to other nodes.
    pub fn lent_pool(&self) -> Option<Arc<KvPool>> {
        self.rmanager_pool.current()
    }

    /// Latency statistics of this node's remote attention exchanges as a debtor.
    pub fn exchange(&self) -> &Arc<ExchangeStats> {
        &self.exchange
    }

    pub fn creditor_stats(&self) -> &Arc<CreditorStats> {
        &self.creditor_stats
    }

    /// Like [`creditor_stats`](Self::creditor_stats), for the host tier; all zero without one.
    pub fn host_creditor_stats(&self) -> &Arc<CreditorStats> {
        &self.host_creditor_stats
    }

    /// Fingerprint of the model, without the weights if the node takes updates; `None` on a lender.
    pub fn model(&self) -> Option<[u8; 32]> {
        self.model.fingerprint
    }

    /// `None` on a lender.
    pub fn identity(&self) -> Option<ModelIdentity> {
        self.model.identity
    }

    /// The page type backing the KV cache, if it is in host memory.
    pub fn pages(&self) -> Option<&Pages> {
        self.pages.as_ref()
    }

    /// Human-readable description of the device.
    pub fn describe(&self) -> &str {
        &self.describe
    }

    /// The instance's ranks, stage by stage; empty unless it has several.
    pub fn ranks(&self) -> &[RankInfo] {
        &self.model.ranks
    }

    /// Empty unless the model runs on a GPU.
    pub fn gpu_features(&self) -> &[FeatureStatus] {
        &self.model.gpu_features
    }

    /// Stops granting loans, and makes debtors migrate their blocks away. The node stays in the cluster.
    pub fn retire(&self) {
        self.link.send(NodeCommand::Input(Input::Retire));
    }

    /// Stops accepting requests. Running ones continue.
    pub fn close(&self) {
        if let Some(engine) = &self.engine {
            engine.draining.store(true, Ordering::Release);
        }
    }

    /// [Closes](Self::close) the instance, and [drains](NodeControl::drain) its node.
    pub fn drain(&self) {
        self.close();
        self.node.drain();
    }

    /// Signals loss of the engine's device, after which the node must exit. Never fires on a lender.
    pub fn lost(&self) -> Lost {
        self.engine.as_ref().map(|engine| engine.lost.clone()).unwrap_or_default()
    }

    /// Waits up to a second for the engine to learn what other nodes lend; until then it would reject long prompts.
    pub async fn wait_for_lendable_memory(&self) {
        let Some(engine) = self.handle() else { return };
        let deadline = Instant::now() + Duration::from_secs(1);
        while !self.view().covers_lendable_memory(&engine.stats()) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops a draining instance once no KV memory is on loan and its cache is handed over, or at `deadline`. Its node
    /// then leaves the cluster.
    pub fn shut_down(self, deadline: Instant) {
        self.hand_over(LoanWait::for_shutdown, deadline);
        self.stop();
    }

    /// Stops the engine, failing any running requests, and then leaves the cluster.
    pub fn stop(self) {
        self.end(NodeControl::leave);
    }

    /// Stops the instance and its node without notifying their peers, simulating a crash. Lent blocks are lost.
    pub fn vanish(self) {
        self.end(|node| node.end(NodeCommand::Vanish));
    }

    pub(super) fn hand_over(&self, wait: fn(Duration, Duration) -> LoanWait, deadline: Instant) {
        wait_until_drained(self.view(), wait(Duration::ZERO, deadline.saturating_duration_since(Instant::now())));
        if self.lost().reason().is_none() {
            self.cache.hand_over(deadline);
        }
    }

    /// Stops the instance's threads. `tell` is to tell the peers, before their lanes close.
    pub(super) fn end<T>(mut self, tell: impl FnOnce(&NodeControl) -> T) -> T {
        if let Some(engine) = self.engine.take() {
            // Sending fails if the engine has already stopped.
            let _ = engine.commands.send(Command::Stop);
            if engine.thread.join().is_err() {
                tracing::error!("the engine's thread panicked");
            }
        }
        self.cache.stop();
        let told = tell(&self.node);
        self.threads.stop();
        told
    }
}

/// Waits until no rBlocks are lent or borrowed. After a timeout, debtors lose the remaining rBlocks and recompute them.
fn wait_until_drained(view: &ClusterView, mut wait: LoanWait) {
    let start = Instant::now();
    while !view.drained() {
        let gives_up =
            |own, ledger: &Ledger| wait.gives_up(start.elapsed(), ledger.get(own).expect("a view has its row"));
        if let Some(left) = view.read(gives_up) {
            tracing::warn!(blocks = left, "drain timed out; leaving with rBlocks still lent or borrowed");
            return;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
