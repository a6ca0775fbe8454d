//! The names that other instances serve. The ledger has only fingerprints, so a node asks each host when it first needs to
//! know, and asks again only those whose adapters may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_kv::rblock::InstanceId;
use futures_util::{StreamExt, stream};
use serde_json::Value;

use super::{Host, Relay, exchange};

/// How long a host that has failed is not asked for its names, and is the last choice for requests.
const BACKOFF: Duration = Duration::from_secs(5);
/// The most hosts that are asked at once.
const CONCURRENCY: usize = 32;
/// How long `/cluster` waits for names. It must not hang with a host.
const STATUS_PATIENCE: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Catalog {
    hosts: Mutex<BTreeMap<InstanceId, Known>>,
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

/// The hosts that may answer a request.
#[derive(Clone)]
pub(super) struct Wanted {
    /// A model or an adapter. `None` is any model but this node's.
    pub name: Option<String>,
    /// The request may refer to what a host has stored, so all such requests try the hosts in the same order.
    pub is_sticky: bool,
}

/// Counts a request as its host's until it is dropped.
pub(super) struct Lease(Arc<Relay>, pub Host);

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.known().entry(self.1.instance).and_modify(|known| known.requests = known.requests.saturating_sub(1));
    }
}

impl Relay {
    fn known(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Known>> {
        self.catalog.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The hosts that have yet to be asked; with `changes`, also those whose answer may have changed.
    fn due(&self, changes: bool) -> Vec<Host> {
        let (mut hosts, known) = (self.hosts(), self.known());
        hosts.retain(|host| {
            let is_due = |known: &Known| !known.has_failed() && (known.entries.is_none() || changes && host.may_change);
            known.get(&host.instance).is_none_or(is_due)
        });
        hosts
    }

    /// Asks the hosts that are [due](Self::due). That goes on if the future is dropped.
    pub(super) fn refresh(self: &Arc<Self>, changes: bool) -> impl Future<Output = ()> + use<> {
        let (relay, wanted) = (self.clone(), Instant::now());
        let task = (!self.due(changes).is_empty()).then(|| {
            tokio::spawn(async move {
                let mut refreshed = relay.catalog.refreshed.lock().await;
                let changes = changes && refreshed.is_none_or(|at| at < wanted);
                *refreshed = changes.then(Instant::now).or(*refreshed);
                stream::iter(relay.due(changes)).for_each_concurrent(CONCURRENCY, |host| relay.ask(host)).await;
                let hosts: BTreeSet<_> = relay.hosts().iter().map(|host| host.instance).collect();
                relay.known().retain(|instance, known| hosts.contains(instance) || known.requests > 0);
            })
        });
        async move { drop(futures_util::future::OptionFuture::from(task).await) }
    }

    async fn ask(&self, host: Host) {
        match exchange::entries(self, &host).await {
            Ok(entries) => {
                // This node knows better which adapters it shares with the host.
                let is_kept =
                    |(index, entry): &(usize, Value)| host.may_change || *index == 0 || entry["parent"].is_null();
                let entries = entries.into_iter().enumerate().filter(is_kept).map(|(_, entry)| entry).collect();
                self.known().entry(host.instance).or_default().entries = Some(entries);
            }
            Err(loss) => {
                tracing::debug!(host = %host.instance, ?loss, "an instance has not listed its models");
                self.back_off(host.instance);
            }
        }
    }

    pub(super) fn back_off(&self, host: InstanceId) {
        self.known().entry(host).or_default().failed = Some(Instant::now());
    }

    /// The best host that has not been `tried`. The hosts are asked for their names if none is known.
    pub(super) async fn lease(self: &Arc<Self>, wanted: &Wanted, tried: &BTreeSet<InstanceId>) -> Option<Lease> {
        if let Some(lease) = self.lease_known(wanted, tried) {
            // A new host gets requests once it has answered.
            drop(self.refresh(false));
            return Some(lease);
        }
        self.refresh(true).await;
        self.lease_known(wanted, tried)
    }

    fn lease_known(self: &Arc<Self>, wanted: &Wanted, tried: &BTreeSet<InstanceId>) -> Option<Lease> {
        let (own, hosts, mut known) = (self.instance(), self.hosts(), self.known());
        let rank = |host: Host| {
            let known = known.get(&host.instance).filter(|_| !tried.contains(&host.instance))?;
            let serves = |name: &str| known.entries.iter().flat_map(|it| it.iter()).any(|entry| is_named(entry, name));
            let is_wanted = wanted.name.as_deref().map_or(known.entries.is_some() && !host.is_replica, serves);
            // Fronts differ in their order, so that they do not all prefer one host.
            let order = blake3::hash(&[own.0.to_le_bytes(), host.instance.0.to_le_bytes()].concat());
            let requests = if wanted.is_sticky { 0 } else { known.requests };
            is_wanted.then(|| ((known.has_failed(), requests, *order.as_bytes()), host))
        };
        let (_, host) = hosts.into_iter().filter_map(rank).min_by_key(|(rank, _)| *rank)?;
        known.entry(host.instance).or_default().requests += 1;
        Some(Lease(self.clone(), host))
    }

    fn listings(&self) -> Vec<(InstanceId, Arc<[Value]>)> {
        let (hosts, known) = (self.hosts(), self.known());
        hosts.iter().filter_map(|host| Some((host.instance, known.get(&host.instance)?.entries.clone()?))).collect()
    }

    /// Appends the hosts' entries of `/v1/models` whose names are new, ordered by the name of their model.
    pub(crate) async fn add_entries(self: &Arc<Self>, entries: &mut Vec<Value>) {
        self.refresh(true).await;
        let mut listings = self.listings();
        listings.sort_by_cached_key(|(_, entries)| entries[0]["id"].to_string());
        let mut names: BTreeSet<_> = entries.iter().map(|entry| entry["id"].to_string()).collect();
        let others = listings.iter().flat_map(|(_, entries)| entries.iter());
        entries.extend(others.filter(|entry| names.insert(entry["id"].to_string())).cloned());
    }

    /// Replaces the fingerprints of the hosts' models in the `instances` of `/cluster` by their names.
    pub(crate) async fn name_models(self: &Arc<Self>, instances: &mut [Value]) {
        _ = tokio::time::timeout(STATUS_PATIENCE, self.refresh(false)).await;
        let listings: BTreeMap<_, _> = self.listings().into_iter().map(|(host, it)| (host.to_string(), it)).collect();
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
