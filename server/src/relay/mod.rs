//! Lets any node answer for every model of its cluster.
//!
//! The node that receives a request, its *front*, has no tokenizer for another node's model. It therefore passes the
//! HTTP request on to an *upstream* of that model, which treats it like a request of its own clients: it checks the API
//! key, tokenizes, and [routes](super::ingress) the tokens among the model's instances.
//!
//! `catalog` knows the upstreams of each name and chooses one, `front` decides whether to relay a request, `exchange`
//! relays it, and `upstream` is the other end. If an upstream is lost during a stream, another continues it from the
//! `transcript`. A node that can [load the model](super::residence) is an upstream too, also for its own clients.

mod catalog;
mod exchange;
mod front;
mod inherit;
mod keep_alive;
mod overview;
pub(crate) mod transcript;
mod upstream;
mod wire;

use std::sync::{Arc, Mutex};

use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::message::{Role, Service};
use distkv_cluster::control::residency_row::{ModelId, ResidencyRow};
use distkv_cluster::control::row::Row;
use distkv_cluster::residency::price::Pressure;
use distkv_engine::node::ClusterView;
use distkv_kv::rblock::InstanceId;

use super::ingress::{IngressStats, Keys, Seen};
use super::residence::{Residence, child_of};
use catalog::Catalog;

pub(super) use catalog::Listing;
pub(super) use front::{MODEL_ROUTES, Named, dispatch};
pub(super) use upstream::answer;
pub(super) use wire::{Chosen, PATH, Quote};

pub struct Relay {
    view: ClusterView,
    key: [u8; 32],
    keys: Keys,
    stats: IngressStats,
    residence: Option<Arc<Residence>>,
    catalog: Catalog,
    seen: Mutex<Seen>,
}

/// A node that has models and takes requests from other nodes.
#[derive(Clone, Debug)]
struct Upstream {
    instance: InstanceId,
    /// `None` only for this node, if it takes no requests from others.
    address: Option<String>,
    /// It has only this node's model, and the same adapters.
    is_replica: bool,
    /// It may load and unload adapters that this node does not hear of.
    may_change: bool,
    /// Set if it can swap or sleep.
    residency: Option<ResidencyRow>,
    pressure: Pressure,
}

impl Relay {
    /// Only nodes with the same `key` see each other's models. With a `residence`, `view` is the parent's view.
    pub fn new(view: ClusterView, key: [u8; 32], stats: IngressStats, residence: Option<Arc<Residence>>) -> Arc<Self> {
        let (catalog, seen) = Default::default();
        Arc::new(Self { view, key, keys: Keys::new(key), stats, residence, catalog, seen })
    }

    fn instance(&self) -> InstanceId {
        self.view.read(|own, _| own)
    }

    fn id(&self, model: &str) -> ModelId {
        ModelId::of(&self.key, model)
    }

    fn is_up(&self, instance: InstanceId) -> bool {
        self.view.read(|_, ledger| ledger.get(instance).is_some())
    }

    /// The other nodes.
    fn upstreams(&self) -> Vec<Upstream> {
        self.view.read(|own, ledger| {
            let has_models =
                |row: &Row| row.residency.is_some() || row.profile.role == Role::Engine && row.profile.parent.is_none();
            let serves = |row: &&Row| {
                row.instance != own && row.service == Service::Serving && row.profile.peers.is_some() && has_models(row)
            };
            let Some(own) = ledger.get(own) else { return Vec::new() };
            ledger.rows().filter(serves).map(|row| Upstream::of(row, own, ledger)).collect()
        })
    }

    /// True if this node can swap or sleep, and takes requests from other nodes.
    pub(super) fn is_swapping_upstream(&self) -> bool {
        self.own().is_some_and(|own| own.address.is_some())
    }

    /// This node, if it can swap or sleep.
    fn own(&self) -> Option<Upstream> {
        let residency = Some(self.residence.as_ref()?.row());
        let upstream = self.view.read(|own, ledger| ledger.get(own).map(|row| Upstream::of(row, row, ledger)))?;
        Some(Upstream { residency, ..upstream })
    }
}

impl Upstream {
    fn of(row: &Row, own: &Row, ledger: &Ledger) -> Self {
        let group = |row: &Row| row.profile.updates.as_ref().map(|group| group.id);
        let engine = if row.residency.is_some() { child_of(row.instance, ledger) } else { Some(row) };
        Self {
            instance: row.instance,
            address: row.profile.peers.clone(),
            is_replica: row.computes_like(own),
            may_change: row.residency.is_some() || group(row).is_some() && group(row) != group(own),
            residency: row.residency.as_deref().cloned(),
            pressure: engine.map(Pressure::of).unwrap_or_default(),
        }
    }
}
