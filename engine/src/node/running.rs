//! A running node: what other threads can read from it, and how it stops.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use distkv_cluster::control::controller::Input;
use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::rmanager::LentPool;
use distkv_cluster::control::seal::KEY_BYTES;
use distkv_fabric::Pages;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_model::vision::Vision;

use super::Updates;
use super::assembly::Threads;
use super::cache::Cache;
use super::control_loop::{ClusterView, NodeCommand, NodeLink};
use super::parallel::RankInfo;
use crate::attention::creditor::CreditorStats;
use crate::attention::stats::ExchangeStats;
use crate::engine::{Command, EngineHandle, EngineStats, Lost, Running};
use crate::qualify::FeatureStatus;

/// A running node.
pub struct Node {
    pub(super) instance: InstanceId,
    pub(super) control_address: String,
    pub(super) engine: Option<Running>,
    pub(super) pool: Option<Arc<KvPool>>,
    pub(super) host_pool: Option<Arc<KvPool>>,
    pub(super) cache: Cache,
    pub(super) rmanager_pool: Arc<LentPool>,
    pub(super) exchange: Arc<ExchangeStats>,
    pub(super) creditor_stats: Arc<CreditorStats>,
    pub(super) host_creditor_stats: Arc<CreditorStats>,
    pub(super) directory: Directory,
    pub(super) view: ClusterView,
    pub(super) link: NodeLink,
    pub(super) threads: Threads,
    pub(super) describe: String,
    pub(super) pages: Option<Pages>,
    pub(super) model: Option<[u8; 32]>,
    pub(super) block_fingerprint: Option<[u8; 32]>,
    pub(super) peer_key: [u8; KEY_BYTES],
    pub(super) ranks: Vec<RankInfo>,
    pub(super) gpu_features: Vec<FeatureStatus>,
    pub(super) vision: Option<Arc<Vision>>,
    pub(super) updates: Option<Updates>,
}

impl Node {
    pub fn instance(&self) -> InstanceId {
        self.instance
    }

    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Address that other nodes join.
    pub fn control_address(&self) -> &str {
        &self.control_address
    }

    /// Handle for submitting requests; `None` on a lender.
    pub fn handle(&self) -> Option<&EngineHandle> {
        self.engine.as_ref().map(|e| &e.handle)
    }

    /// Set if the engine takes images.
    pub fn vision(&self) -> Option<&Arc<Vision>> {
        self.vision.as_ref()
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
            EngineStats {
                blocks_total: counts.total as usize,
                blocks_free: counts.free as usize,
                blocks_cached: counts.cached as usize,
                blocks_lent: lent.current().map_or(0, |pool| pool.lent() as usize),
                ..EngineStats::default()
            }
        })
    }

    pub fn view(&self) -> &ClusterView {
        &self.view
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
        &self.directory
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
        self.model
    }

    /// What the names of this node's blocks are derived from; `None` on a lender.
    pub fn block_fingerprint(&self) -> Option<[u8; 32]> {
        self.block_fingerprint
    }

    /// Key that protects requests forwarded between the nodes of this cluster.
    pub fn peer_key(&self) -> [u8; KEY_BYTES] {
        self.peer_key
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
        &self.ranks
    }

    /// Empty unless the model runs on a GPU.
    pub fn gpu_features(&self) -> &[FeatureStatus] {
        &self.gpu_features
    }

    /// Returns a function, callable from any thread, that joins a further seed address.
    pub fn joiner(&self) -> impl Fn(SocketAddr) + Send + 'static + use<> {
        let link = self.link.clone();
        move |address| link.send(NodeCommand::Input(Input::Join(address)))
    }

    /// Stops accepting requests and granting loans. Running requests continue, and debtors migrate their blocks away.
    pub fn drain(&self) {
        if let Some(engine) = &self.engine {
            engine.draining.store(true, Ordering::Release);
        }
        self.link.send(NodeCommand::Input(Input::Drain));
    }

    /// Signals loss of the engine's device, after which the node must exit. Never fires on a lender.
    pub fn lost(&self) -> Lost {
        self.engine.as_ref().map(|engine| engine.lost.clone()).unwrap_or_default()
    }

    /// Stops the engine, failing any running requests, and then leaves the cluster.
    pub fn stop(self) {
        self.end(NodeCommand::Leave);
    }

    /// Stops the node without notifying its peers, simulating a crash. Lent blocks are lost.
    pub fn vanish(self) {
        self.end(NodeCommand::Vanish);
    }

    fn end(mut self, last: NodeCommand) {
        if let Some(engine) = self.engine.take() {
            // Sending fails if the engine has already stopped.
            let _ = engine.commands.send(Command::Stop);
            if engine.thread.join().is_err() {
                tracing::error!("the engine's thread panicked");
            }
        }
        self.cache.stop();
        self.link.send(last);
        self.threads.stop();
    }
}
