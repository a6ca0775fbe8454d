//! Lets any node answer for every model of its cluster.
//!
//! The node that receives a request, its *front*, has no tokenizer for another node's model. It therefore passes the
//! HTTP request on to an *upstream* of that model, which treats it like a request of its own clients: it checks the API
//! key, tokenizes, and [routes](super::ingress) the tokens among the model's instances.
//!
//! `catalog` knows the upstreams of each name, `front` decides whether to relay a request, `exchange` relays it, and
//! `upstream` is the other end. If an upstream is lost during a stream, another continues it from the `transcript`.

mod catalog;
mod exchange;
mod front;
pub(crate) mod transcript;
mod upstream;
mod wire;

use std::sync::{Arc, Mutex};

use distkv_cluster::control::message::{Role, Service};
use distkv_cluster::control::row::Row;
use distkv_engine::node::ClusterView;
use distkv_kv::rblock::InstanceId;

use super::ingress::{IngressStats, Keys, Seen};
use catalog::Catalog;

pub(super) use front::{MODEL_ROUTES, dispatch};
pub(super) use upstream::answer;
pub(super) use wire::PATH;

pub struct Relay {
    view: ClusterView,
    keys: Keys,
    stats: IngressStats,
    catalog: Catalog,
    seen: Mutex<Seen>,
}

/// Another instance that has a model and takes requests from other nodes.
#[derive(Clone, Debug)]
struct Upstream {
    instance: InstanceId,
    address: String,
    /// It has this node's model, and the same adapters.
    is_replica: bool,
    /// It may load and unload adapters that this node does not hear of.
    may_change: bool,
}

impl Relay {
    /// Only nodes with the same `keys` see each other's models.
    pub fn new(view: ClusterView, keys: Keys, stats: IngressStats) -> Arc<Self> {
        Arc::new(Self { view, keys, stats, catalog: Catalog::default(), seen: Mutex::default() })
    }

    fn instance(&self) -> InstanceId {
        self.view.read(|own, _| own)
    }

    fn is_up(&self, instance: InstanceId) -> bool {
        self.view.read(|_, ledger| ledger.get(instance).is_some())
    }

    fn upstreams(&self) -> Vec<Upstream> {
        self.view.read(|own, ledger| {
            let group = |row: &Row| row.profile.updates.as_ref().map(|group| group.id);
            let upstream = |row: &Row| {
                let own = ledger.get(own)?;
                Some(Upstream {
                    instance: row.instance,
                    address: row.profile.peers.clone()?,
                    is_replica: row.computes_like(own),
                    may_change: group(row).is_some() && group(row) != group(own),
                })
            };
            let serves =
                |row: &&Row| row.instance != own && row.profile.role == Role::Engine && row.service == Service::Serving;
            ledger.rows().filter(serves).filter_map(upstream).collect()
        })
    }
}
