//! The instances of a process that can swap models or sleep.
//!
//! Each load starts a new instance, which joins the cluster like any other. The process also runs a *parent*: a member
//! without memory that outlives them. It has the address that other nodes join, and its row lists the models.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_cluster::control::controller::Input;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::residency_row::ResidencyRow;
use distkv_cluster::control::rmanager::PoolSource;
use distkv_cluster::control::row::Row;
use distkv_compute::device::cuda::driver;
use distkv_fabric::Memory;
use distkv_kv::pool::KvPool;

use super::assembly::Assembly;
use super::cache::Cache;
use super::control_loop::NodeCommand;
use super::identity::new_instance;
use super::sockets::Sockets;
use super::{Node, NodeConfig, NodeError};

/// How long a handle to an unloaded instance may outlive it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The host tier that an instance leaves to the next instance of its model.
#[derive(Clone)]
pub struct Retained {
    pub(super) pool: Arc<KvPool>,
    /// The latest clearing of the cache that it has seen.
    pub(super) cleared_at: u64,
}

impl std::fmt::Debug for Retained {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a host tier of {} rBlocks", self.pool.blocks())
    }
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the GPU's memory is still in use {} s after its model was unloaded", RELEASE_TIMEOUT.as_secs())]
pub struct NotReleased;

impl Node {
    pub fn parent(config: &NodeConfig) -> Result<Self, NodeError> {
        let (disk, config) = (config.disk.clone(), &NodeConfig { lend: 0.0, disk: None, ..config.clone() });
        let (sockets, source) = (Sockets::for_control(config)?, PoolSource::Memory(Memory::new(1)?, 0));
        let mut assembly = Assembly::new(config, sockets, source, (new_instance(), Role::Lender))?;
        let cache = Cache::start(config, &mut assembly, None, Vec::new())?;
        // The disk has the KV of all the node's models, and no instance may be there to clear it.
        assembly.clear_disk = disk.map(|disk| {
            let failed = |error: &_| tracing::error!(%error, "cannot clear the disk cache");
            Arc::new(move |at_ms| disk.clear(at_ms).inspect_err(failed).is_ok()) as _
        });
        assembly.finish(config, None, cache, Vec::new(), Arc::default(), "no device".into())
    }

    /// The configuration of an instance of this parent, which has started with `config`.
    pub fn child_config(&self, config: &NodeConfig, retained: Option<Retained>) -> NodeConfig {
        NodeConfig {
            fabric_listen: (config.fabric_listen.ip(), 0).into(),
            join: vec![self.control_address.clone()],
            parent: Some(self.instance),
            retained: retained.filter(|retained| retained.cleared_at == self.cleared_at()),
            ..config.clone()
        }
    }

    /// Returns a function that puts a parent's models into its ledger row.
    pub fn residency_publisher(&self) -> impl Fn(ResidencyRow) + Send + Sync + use<> {
        let link = self.link.clone();
        move |row| link.send(NodeCommand::Input(Input::Residency(row.into())))
    }

    /// True once this instance has the rows of the members that its `parent` knows, with their answers about its KV
    /// shape, and has cleared its cache if the cluster's has been cleared.
    pub fn has_joined(&self, parent: &Self) -> bool {
        let others = parent.view.read(|own, ledger| {
            let is_other = |row: &&Row| row.instance != own && row.profile.parent != Some(own);
            Vec::from_iter(ledger.rows().filter(is_other).map(|row| row.instance))
        });
        let knows_all = self.view.read(|_, ledger| others.iter().all(|other| ledger.get(*other).is_some()));
        knows_all && !self.view.awaits_creditors() && self.cleared_at() >= parent.cleared_at()
    }

    /// Like [`drain`](Self::drain), but the engine still takes the requests of its own node.
    pub fn withdraw(&self) {
        self.link.send(NodeCommand::Input(Input::Drain));
    }

    /// Like [`shut_down`](Self::shut_down), but keeps the cache in the host tier.
    pub fn unload(self, deadline: Instant) -> Option<Retained> {
        let (host_pool, cleared_at) = (self.host_pool.clone(), self.cleared_at());
        if host_pool.is_some() && self.lost().reason().is_none() {
            self.cache.service.flush(deadline);
        }
        self.shut_down(deadline);
        // A loan that has outlasted the deadline would hold its blocks forever.
        host_pool.filter(|pool| pool.obtainable() == pool.blocks() as usize).map(|pool| Retained { pool, cleared_at })
    }

    fn cleared_at(&self) -> u64 {
        self.view.read(|own, ledger| ledger.get(own).map_or(0, |row| row.cleared_at))
    }
}

/// Checks that an unloaded instance has left nothing on its GPU, and forgets what was reported about its model.
pub fn await_release() -> Result<(), NotReleased> {
    let started = Instant::now();
    while driver::is_in_use() {
        if started.elapsed() > RELEASE_TIMEOUT {
            return Err(NotReleased);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    crate::unused::clear();
    Ok(())
}
