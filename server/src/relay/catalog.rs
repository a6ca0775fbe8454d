//! The names that other instances serve. The ledger has only fingerprints, so a node asks each upstream when it first
//! needs to know, and asks again only those whose adapters may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_kv::rblock::InstanceId;
use futures_util::{StreamExt, stream};
use serde_json::Value;

use super::{Relay, Upstream, exchange};

/// How long an upstream that has failed is not asked for its names, and is the last choice for requests.
const BACKOFF: Duration = Duration::from_secs(5);
/// The most upstreams that are asked at once.
const CONCURRENCY: usize = 32;
/// How long `/cluster` waits for names. It must not hang with an upstream.
const STATUS_PATIENCE: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Catalog {
    upstreams: Mutex<BTreeMap<InstanceId, Known>>,
    /// When the latest refresh began. It is locked during a refresh, so that all who wait share the next one.
    refreshed: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Known {
    /// Its entries of `/v1/models`. The first is its model's.
    entries: Option<Arc<[Value]>>,
    failed: Option<Instant>,
    /// The requests that this node is relaying to it.
    requests: usize,
}

impl Known {
    fn has_failed(&self) -> bool {
        self.failed.is_some_and(|at| at.elapsed() < BACKOFF)
    }
}

/// The upstreams that may answer a request.
#[derive(Clone)]
pub(super) struct Wanted {
    /// A model or an adapter. `None` is any model but this node's.
    pub name: Option<String>,
    /// The request may refer to what an upstream has stored, so all such requests try the upstreams in the same order.
    pub is_sticky: bool,
}

/// Counts a request as its upstream's until it is dropped.
pub(super) struct Lease(Arc<Relay>, pub Upstream);

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.known().entry(self.1.instance).and_modify(|known| known.requests = known.requests.saturating_sub(1));
    }
}

impl Relay {
    fn known(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Known>> {
        self.catalog.upstreams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The upstreams that have yet to be asked; with `changes`, also those whose answer may have changed.
    fn due(&self, changes: bool) -> Vec<Upstream> {
        let (mut upstreams, known) = (self.upstreams(), self.known());
        upstreams.retain(|upstream| {
            let is_due =
                |known: &Known| !known.has_failed() && (known.entries.is_none() || changes && upstream.may_change);
            known.get(&upstream.instance).is_none_or(is_due)
        });
        upstreams
    }

    /// Asks the upstreams that are [due](Self::due). That goes on if the future is dropped.
    pub(super) fn refresh(self: &Arc<Self>, changes: bool) -> impl Future<Output = ()> + use<> {
        let (relay, wanted) = (self.clone(), Instant::now());
        let task = (!self.due(changes).is_empty()).then(|| {
            tokio::spawn(async move {
                let mut refreshed = relay.catalog.refreshed.lock().await;
                let changes = changes && refreshed.is_none_or(|at| at < wanted);
                *refreshed = changes.then(Instant::now).or(*refreshed);
                stream::iter(relay.due(changes)).for_each_concurrent(CONCURRENCY, |upstream| relay.ask(upstream)).await;
                let upstreams: BTreeSet<_> = relay.upstreams().iter().map(|upstream| upstream.instance).collect();
                relay.known().retain(|instance, known| upstreams.contains(instance) || known.requests > 0);
            })
        });
        async move { drop(futures_util::future::OptionFuture::from(task).await) }
    }

    async fn ask(&self, upstream: Upstream) {
        match exchange::entries(self, &upstream).await {
            Ok(entries) => {
                // This node knows better which adapters it shares with the upstream.
                let is_kept =
                    |(index, entry): &(usize, Value)| upstream.may_change || *index == 0 || entry["parent"].is_null();
                let entries = entries.into_iter().enumerate().filter(is_kept).map(|(_, entry)| entry).collect();
                self.known().entry(upstream.instance).or_default().entries = Some(entries);
            }
            Err(loss) => {
                tracing::debug!(upstream = %upstream.instance, ?loss, "an instance has not listed its models");
                self.back_off(upstream.instance);
            }
        }
    }

    pub(super) fn back_off(&self, upstream: InstanceId) {
        self.known().entry(upstream).or_default().failed = Some(Instant::now());
    }

    /// The best upstream that has not been `tried`. The upstreams are asked for their names if none is known.
    pub(super) async fn lease(self: &Arc<Self>, wanted: &Wanted, tried: &BTreeSet<InstanceId>) -> Option<Lease> {
        if let Some(lease) = self.lease_known(wanted, tried) {
            // A new upstream gets requests once it has answered.
            drop(self.refresh(false));
            return Some(lease);
        }
        self.refresh(true).await;
        self.lease_known(wanted, tried)
    }

    fn lease_known(self: &Arc<Self>, wanted: &Wanted, tried: &BTreeSet<InstanceId>) -> Option<Lease> {
        let (own, upstreams, mut known) = (self.instance(), self.upstreams(), self.known());
        let rank = |upstream: Upstream| {
            let known = known.get(&upstream.instance).filter(|_| !tried.contains(&upstream.instance))?;
            let serves = |name: &str| known.entries.iter().flat_map(|it| it.iter()).any(|entry| is_named(entry, name));
            let is_wanted = wanted.name.as_deref().map_or(known.entries.is_some() && !upstream.is_replica, serves);
            // Fronts differ in their order, so that they do not all prefer one upstream.
            let order = blake3::hash(&[own.0.to_le_bytes(), upstream.instance.0.to_le_bytes()].concat());
            let requests = if wanted.is_sticky { 0 } else { known.requests };
            is_wanted.then(|| ((known.has_failed(), requests, *order.as_bytes()), upstream))
        };
        let (_, upstream) = upstreams.into_iter().filter_map(rank).min_by_key(|(rank, _)| *rank)?;
        known.entry(upstream.instance).or_default().requests += 1;
        Some(Lease(self.clone(), upstream))
    }

    fn listings(&self) -> Vec<(InstanceId, Arc<[Value]>)> {
        let (upstreams, known) = (self.upstreams(), self.known());
        upstreams
            .iter()
            .filter_map(|upstream| Some((upstream.instance, known.get(&upstream.instance)?.entries.clone()?)))
            .collect()
    }

    /// Appends the upstreams' entries of `/v1/models` whose names are new, ordered by the name of their model.
    pub(crate) async fn add_entries(self: &Arc<Self>, entries: &mut Vec<Value>) {
        self.refresh(true).await;
        let mut listings = self.listings();
        listings.sort_by_cached_key(|(_, entries)| entries[0]["id"].to_string());
        let mut names: BTreeSet<_> = entries.iter().map(|entry| entry["id"].to_string()).collect();
        let others = listings.iter().flat_map(|(_, entries)| entries.iter());
        entries.extend(others.filter(|entry| names.insert(entry["id"].to_string())).cloned());
    }

    /// Replaces the fingerprints of the upstreams' models in the `instances` of `/cluster` by their names.
    pub(crate) async fn name_models(self: &Arc<Self>, instances: &mut [Value]) {
        _ = tokio::time::timeout(STATUS_PATIENCE, self.refresh(false)).await;
        let listings: BTreeMap<_, _> =
            self.listings().into_iter().map(|(upstream, it)| (upstream.to_string(), it)).collect();
        for instance in instances {
            if let Some(entries) = instance["id"].as_str().and_then(|id| listings.get(id)) {
                instance["model"] = entries[0]["id"].clone();
            }
        }
    }
}

/// A model can also be named by its path.
fn is_named(entry: &Value, name: &str) -> bool {
    entry["id"] == name || entry["root"] == name && entry["parent"].is_null()
}
