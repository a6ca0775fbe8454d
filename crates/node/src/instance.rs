//! A loaded model, as the server sees it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use distkv_cluster::dispatch::message::WeightsSource;
use distkv_cluster::updates::state::Mark;
use distkv_engine::engine::{EngineHandle, EngineStats};
use distkv_engine::node::{ModelIdentity, Snapshot};
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use distkv_model::vision::Vision;
use serde_json::Value;
use tokio::sync::watch;

use crate::catalog::Facts;
use crate::description::{ModelDescription, PackedDescription};
use crate::metrics::Metrics;
use crate::updates::UpdateApi;

/// Returns the current engine statistics.
pub type StatsSource = Arc<dyn Fn() -> EngineStats + Send + Sync>;

/// What `/health`, `/metrics` and `/cluster` report of a member of the cluster.
#[derive(Clone)]
pub struct Monitor {
    pub stats: StatsSource,
    pub cluster: Arc<dyn Fn() -> Value + Send + Sync>,
    /// Callers may register more.
    pub metrics: Arc<Metrics>,
}

impl Monitor {
    /// `cluster` returns the body of `/cluster`, and `model` is the name in the metrics' labels.
    pub fn new(stats: StatsSource, cluster: impl Fn() -> Value + Send + Sync + 'static, model: &str) -> Self {
        Self { metrics: Metrics::with_model_name(stats.clone(), model).into(), stats, cluster: Arc::new(cluster) }
    }
}

/// Whoever keeps one keeps the device's memory, so only what is [counted](Self::activity) may.
pub struct LoadedModel {
    pub id: InstanceId,
    /// The index among the node's models.
    pub model: usize,
    pub engine: EngineHandle,
    pub identity: ModelIdentity,
    /// From the files that it was loaded from, which may have changed since the node has started.
    pub description: ModelDescription,
    pub packed: PackedDescription,
    pub vision: Option<Arc<Vision>>,
    pub updates: Option<UpdateApi>,
    pub monitor: Monitor,
    /// Set once it has joined the cluster and caught up with the updates.
    pub ready: Arc<AtomicBool>,
    /// Until then, it may not have discovered all lenders, so a prompt that is too long waits.
    pub discovers_until: Instant,
    pub activity: Activity,
}

impl LoadedModel {
    pub(crate) fn read_updates<T>(&self, read: impl FnOnce(&Snapshot) -> Option<T>) -> Option<T> {
        read(&self.updates.as_ref()?.updates.snapshot())
    }

    /// Why it takes no requests, if it does not.
    pub fn unready(&self) -> Option<String> {
        match self.ready.load(Ordering::Acquire) {
            true => self.read_updates(|snapshot| snapshot.refusal().map(String::from)),
            false => Some(self.read_updates(Snapshot::failure).unwrap_or_else(|| NOT_JOINED.into())),
        }
    }

    /// The size of this many of its rBlocks.
    pub fn bytes_of(&self, blocks: usize) -> u64 {
        blocks as u64 * u64::from(self.identity.sizes.block_tokens) * self.identity.sizes.token_bytes
    }

    pub fn is_paused(&self) -> bool {
        self.read_updates(|snapshot| snapshot.state.pause()).is_some()
    }

    /// Its update group, and the updates that it knows of.
    pub fn mark(&self) -> Option<(u64, Mark)> {
        self.updates.as_ref().map(|api| (api.updates.group(), api.updates.snapshot().state.mark()))
    }

    pub fn source(&self, adapter: Option<AdapterId>) -> WeightsSource {
        WeightsSource { weights: self.identity.source, adapter, updates: self.mark() }
    }

    pub(crate) fn facts(&self) -> Facts {
        let group = self.updates.as_ref().map(|api| api.updates.group());
        let variant = group.and_then(|_| self.engine.stats().weights);
        let tower = self.vision.as_ref();
        Facts { identity: self.identity, variant, tower: tower.map(|tower| tower.fingerprint()), group }
    }
}

pub(crate) const NOT_JOINED: &str = "the node has not joined its cluster yet";

/// Counts the requests in flight at a server or an instance.
#[derive(Default)]
pub struct Activity {
    count: watch::Sender<usize>,
    is_stopped: watch::Sender<bool>,
}

/// Counts a request until it is dropped.
pub struct Active(watch::Sender<usize>);

impl Drop for Active {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Activity {
    pub fn enter(&self) -> Active {
        self.count.send_modify(|count| *count += 1);
        Active(self.count.clone())
    }

    pub fn count(&self) -> usize {
        *self.count.borrow()
    }

    /// Waits until no request is in flight.
    pub async fn idle(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        _ = self.count.subscribe().wait_for(|count| *count == 0).await;
    }

    /// Ends the requests that are in flight, and all later ones.
    pub fn stop(&self) {
        self.is_stopped.send_replace(true);
    }

    /// Runs a part of a request, or cancels it when requests are [stopped](Self::stop).
    pub(crate) async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut is_stopped = self.is_stopped.subscribe();
        tokio::select! {
            biased;
            done = work => Some(done),
            () = async { drop(is_stopped.wait_for(|is_stopped| *is_stopped).await) } => None,
        }
    }
}
