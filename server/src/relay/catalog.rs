//! The names that other nodes serve, and the choice among them. The ledger has only hashes, so a node asks each
//! upstream when it first needs to know, and asks again only those whose adapters may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_cluster::control::residency_row::{ModelId, ResidencyRow};
use distkv_cluster::residency::price::{Market, Pressure, Site};
use distkv_kv::rblock::InstanceId;
use futures_util::{StreamExt, stream};
use serde_json::Value;

use super::{Quote, Relay, Upstream, exchange};
use crate::health::is_named;

/// How long an upstream that has failed is not asked for its names, and is the last choice for requests.
const BACKOFF: Duration = Duration::from_secs(5);
/// The most upstreams that are asked at once.
const CONCURRENCY: usize = 32;

/// A node's entries of `/v1/models`, model by model. The first entry of each has the model's name.
pub(crate) type Listing = Vec<Vec<Value>>;

pub(super) fn name_of(entries: &[Value]) -> &str {
    entries[0]["id"].as_str().unwrap_or_default()
}

#[derive(Default)]
pub(super) struct Catalog {
    upstreams: Mutex<BTreeMap<InstanceId, Known>>,
    /// When the latest refresh began. It is locked during a refresh, so that all who wait share the next one.
    refreshed: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Known {
    /// With the id of each model.
    entries: Option<(Arc<Listing>, Vec<ModelId>)>,
    failed: Option<Instant>,
    /// The requests that this node is relaying to it.
    requests: usize,
}

impl Known {
    /// The model that has this name, or an adapter of this name.
    fn find(&self, name: &str) -> Option<ModelId> {
        let (listing, ids) = self.entries.as_ref()?;
        Some(ids[listing.iter().position(|entries| entries.iter().any(|entry| is_named(entry, name)))?])
    }

    /// `None` until the upstream has listed its models.
    fn site(&self, upstream: &Upstream) -> Option<Site> {
        let first = self.entries.as_ref()?.1[0];
        let row = upstream.residency.clone().unwrap_or_else(|| ResidencyRow::fixed(first));
        Some(Site { id: upstream.instance, row, pressure: upstream.pressure })
    }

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
    /// It continues a response that this node has not stored.
    pub is_stored_elsewhere: bool,
}

/// Counts a request as its upstream's until it is dropped.
pub(super) struct Lease {
    relay: Arc<Relay>,
    pub upstream: Upstream,
    /// Set if the upstream can swap.
    pub quote: Option<Quote>,
    /// The request would make it load a model.
    starts_load: bool,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.relay
            .known()
            .entry(self.upstream.instance)
            .and_modify(|known| known.requests = known.requests.saturating_sub(1));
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
            Ok(mut listing) => {
                // This node knows better which adapters it shares with the upstream.
                if !upstream.may_change {
                    listing.iter_mut().for_each(|entries| entries.retain(|entry| entry["parent"].is_null()));
                }
                let ids = listing.iter().map(|entries| self.id(name_of(entries))).collect();
                self.known().entry(upstream.instance).or_default().entries = Some((Arc::new(listing), ids));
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
        let changes = match self.lease_known(wanted, tried) {
            Some(lease) if !lease.starts_load => {
                // A new upstream gets requests once it has answered.
                drop(self.refresh(false));
                return Some(lease);
            }
            lease => lease.is_none(),
        };
        self.refresh(changes).await;
        self.lease_known(wanted, tried)
    }

    fn lease_known(self: &Arc<Self>, wanted: &Wanted, tried: &BTreeSet<InstanceId>) -> Option<Lease> {
        let (own, name) = (self.instance(), wanted.name.as_deref());
        let here = self.residence.as_ref().zip(name).and_then(|(it, name)| Some(it.id(it.find(name)?))).zip(self.own());
        // With `--place local`, a node loads the models that it knows.
        let is_local = here.as_ref().is_some_and(|(_, own)| own.address.is_none());
        let (upstreams, mut known) = (if is_local { Vec::new() } else { self.upstreams() }, self.known());
        let mut offers = Vec::from_iter(upstreams.into_iter().filter_map(|upstream| {
            let known = known.get(&upstream.instance)?;
            Some((known.site(&upstream)?, name.and_then(|name| known.find(name)), upstream))
        }));
        offers.extend(here.and_then(|(model, own)| {
            Some((Site { id: own.instance, row: own.residency.clone()?, pressure: own.pressure }, Some(model), own))
        }));
        let market = Market::new(offers.iter().map(|(site, ..)| site));
        let rank = |(site, model, upstream): &(Site, Option<ModelId>, Upstream)| {
            // A node that would refuse the request says why. The instances of a model balance smaller differences.
            let seconds = model.map_or(Some(0.0), |model| market.price(site, model)).unwrap_or(f64::MAX) as i64;
            let known = known.get(&site.id);
            let requests = known.filter(|_| !wanted.is_sticky).map_or(0, |known| known.requests);
            // Fronts differ in their order, so that they do not all prefer one upstream.
            let order = blake3::hash(&[own.0.to_le_bytes(), site.id.0.to_le_bytes()].concat());
            let starts_load = model.is_some_and(|model| !site.row.expects(model));
            let has_failed = known.is_some_and(Known::has_failed);
            (has_failed, seconds, starts_load, upstream.instance != own, requests, *order.as_bytes())
        };
        let is_wanted = |(site, model, upstream): &(Site, Option<ModelId>, Upstream)| {
            !tried.contains(&site.id) && if name.is_some() { model.is_some() } else { !upstream.is_replica }
        };
        let (site, model, upstream) = offers.into_iter().filter(is_wanted).min_by_key(rank)?;
        known.entry(site.id).or_default().requests += 1;
        let quote =
            model.filter(|_| upstream.residency.is_some()).and_then(|it| site.row.wait(it, Pressure::default()));
        let starts_load = model.is_some_and(|model| !site.row.expects(model));
        Some(Lease { relay: self.clone(), upstream, quote: quote.map(Quote), starts_load })
    }

    /// The other nodes that have listed their models.
    pub(super) fn listings(&self) -> Vec<(Site, Arc<Listing>)> {
        let (upstreams, known) = (self.upstreams(), self.known());
        let listing = |upstream: &Upstream| {
            let known = known.get(&upstream.instance)?;
            Some((known.site(upstream)?, known.entries.as_ref()?.0.clone()))
        };
        upstreams.iter().filter_map(listing).collect()
    }

    /// `None` if this node has no model. `listing` is its own.
    pub(super) fn own_site(&self, listing: &Listing) -> Option<Site> {
        let fixed = || listing.first().map(|entries| ResidencyRow::fixed(self.id(name_of(entries))));
        let row = self.residence.as_ref().map(|residence| residence.row()).or_else(fixed)?;
        Some(Site { id: self.instance(), row, pressure: Pressure::default() })
    }
}
