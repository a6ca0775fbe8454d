//! The configuration that engine and lender nodes share.

use std::net::SocketAddr;
use std::time::Duration;

use distkv_cluster::control::authority::Authority;
use distkv_cluster::control::seal::KEY_BYTES;
use distkv_fabric::ofi;
use distkv_fabric::secure::Security;
use distkv_fabric::select::Options;
use distkv_fabric::verbs::device::VerbsConfig;

use super::device::DeviceName;
use super::identity::derive;
use super::transports::{FabricChoice, Ports, Transports, security};
use super::{NodeControl, Retained};
use crate::transfer::disk::DiskConfig;
use crate::updates::KeptAdapters;

/// Timing parameters that rarely need changing.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// A loan of KV memory expires if it is not renewed within this time.
    pub lease: Duration,
    /// Time between heartbeats.
    pub heartbeat: Duration,
    /// A connection to a creditor that is silent for this long is closed.
    pub lost_after: Duration,
    /// Time that a member suspected of failure has to prove that it is alive.
    pub suspicion: Duration,
    /// A node holding borrowed KV blocks counts as lost if it does not reply to an attention query within this time.
    pub deadline: Duration,
    /// How long a thread spins for a reply before it sleeps.
    pub spin: Duration,
    /// How long a creditor's GPU waits at a gate for a query from another host. It must be well below the second for
    /// which the loading of a kernel waits for all gates.
    pub gate_timeout: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(10),
            heartbeat: Duration::from_millis(200),
            lost_after: Duration::from_secs(2),
            suspicion: Duration::from_secs(1),
            deadline: Duration::from_secs(5),
            spin: Duration::from_micros(50),
            gate_timeout: Duration::from_millis(100),
        }
    }
}

/// A launched job whose ranks locate rank 0 by scanning a port range on its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaunchedJob {
    /// Only join requests with this job ID are accepted.
    pub id: u64,
    /// Size of the port range starting at [`NodeConfig::fabric_listen`]; rank 0 binds the first free port.
    pub ports: u16,
}

/// How the host tier serves loans, if the node has one ([`host_kv_bytes`](super::MemorySettings::host_kv_bytes)).
#[derive(Clone, Copy, Debug)]
pub struct HostTierConfig {
    /// Fraction that may be lent, to this node's engine and to others, from 0 to 1. With 0 it is only a cache.
    pub lend: f64,
    /// Number of threads that compute attention over the lent part.
    pub threads: usize,
    /// The user has not asked for the tier. It is then only a cache, and the node goes without if it cannot have one.
    pub is_optional: bool,
}

impl Default for HostTierConfig {
    fn default() -> Self {
        Self { lend: 1.0, threads: 1, is_optional: false }
    }
}

/// Which nodes are accepted as members.
#[derive(Clone, Debug)]
pub struct Trust {
    /// Cluster name; nodes with a different name are ignored.
    pub cluster: String,
    /// Cluster key; nodes with a different key are ignored.
    pub key: [u8; KEY_BYTES],
    /// Tells the user of a node that finds no peer how other nodes get the key.
    pub key_advice: String,
    /// Disables encryption and authentication of fabric connections. Must be the same on all nodes.
    pub insecure_fabric: bool,
}

impl Trust {
    /// A new cluster, which only the nodes with a copy of this value can join.
    pub fn private(cluster: String) -> Self {
        Self { cluster, key: rand::random(), key_advice: String::new(), insecure_fabric: false }
    }
}

/// Who may call a node's HTTP server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Its own account, and the holders of the key that is derived from the cluster key.
    #[default]
    Account,
    /// Anyone.
    Open,
    /// A file of clients' keys. Its contents may differ between nodes, so they prove nothing to a peer.
    OnlyFile,
    /// A hash of the key that may use all routes.
    Operator([u8; 32]),
}

impl Access {
    pub fn operator(key: &str) -> Self {
        Self::Operator(derive("distkv operator key v1", key))
    }
}

/// Configuration common to engine and lender nodes.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub trust: Trust,
    pub access: Access,
    /// RDMA ports to use.
    pub rdma: VerbsConfig,
    /// libfabric provider and domain selection.
    pub ofi: ofi::Selection,
    /// Fail at startup if RDMA is unavailable.
    pub require_rdma: bool,
    /// Only shown in the status of the cluster.
    pub device: DeviceName,
    /// Rank under a launcher.
    pub rank: u32,
    /// Control addresses (`tcp://ip:port`) to join at.
    pub join: Vec<String>,
    /// Set if this node is a rank of a launched job, whose port range other jobs may share.
    pub job: Option<LaunchedJob>,
    /// Listen address of the control plane and of TCP connections for remote attention.
    pub fabric_listen: SocketAddr,
    /// Port range for listeners without an explicit port; `None` allows any port.
    pub ports: Option<Ports>,
    /// `host:port` of the HTTP server, for display in the cluster status.
    pub http: String,
    /// Address at which this node accepts requests forwarded by other nodes, if it does.
    pub peers: Option<SocketAddr>,
    /// Transports that carry remote attention and KV transfers.
    pub fabric: FabricChoice,
    /// Fraction of the KV cache pool that may be lent to other nodes, from 0 to 1.
    pub lend: f64,
    /// The node neither lends to the engines of other models nor borrows from them.
    pub is_isolated: bool,
    /// Number of threads that compute attention over lent memory.
    pub creditor_threads: usize,
    /// They are the threads that the node's resident models share.
    pub shares_threads: bool,
    pub host_tier: HostTierConfig,
    /// Whether cached blocks are copied to and from other nodes.
    pub shares_cache: bool,
    /// The cluster exists only briefly, so the loss of a member is not logged.
    pub is_transient: bool,
    pub disk: Option<DiskConfig>,
    /// Pin threads to cores.
    pub pin: bool,
    pub tuning: Tuning,
    /// The node at which an instance starts. Without one, the instance gets a node of its own.
    pub node: Option<NodeControl>,
    /// What the node has kept of the model's previous instance.
    pub retained: Option<Retained>,
    /// The instance looks here for an adapter before it asks other instances.
    pub kept_adapters: Option<KeptAdapters>,
}

impl NodeConfig {
    /// The first node of a [private](Trust::private) cluster with this name. It may lend all its memory.
    pub fn new(cluster: String, fabric_listen: SocketAddr) -> Self {
        Self {
            trust: Trust::private(cluster),
            access: Access::Account,
            rdma: VerbsConfig::default(),
            ofi: ofi::Selection::default(),
            require_rdma: false,
            device: DeviceName::Cpu,
            rank: 0,
            join: Vec::new(),
            job: None,
            fabric_listen,
            ports: None,
            http: String::new(),
            peers: None,
            fabric: FabricChoice::default(),
            lend: 1.0,
            is_isolated: false,
            creditor_threads: 1,
            shares_threads: false,
            host_tier: HostTierConfig::default(),
            shares_cache: true,
            is_transient: false,
            disk: None,
            pin: false,
            tuning: Tuning::default(),
            node: None,
            retained: None,
            kept_adapters: None,
        }
    }

    /// The cluster's ID and key.
    pub(super) fn credentials(&self) -> ([u8; 16], [u8; KEY_BYTES]) {
        (derive("distkv cluster id v1", &self.trust.cluster), self.trust.key)
    }

    /// Only nodes with the same one run each other's requests and take each other's changes. It covers who may call the
    /// node, because its peers take its word for a caller.
    pub fn authority_key(&self) -> [u8; KEY_BYTES] {
        let (cluster, key) = self.credentials();
        let mut hasher = blake3::Hasher::new_derive_key("distkv authority key v1");
        hasher.update(&cluster).update(&key);
        match &self.access {
            Access::Open => hasher.update(&[0]),
            Access::OnlyFile => hasher.update(&[1]),
            Access::Operator(hash) => hasher.update(&[2]).update(hash),
            Access::Account => hasher.update(&[3]),
        };
        hasher.finalize().into()
    }

    pub(super) fn authority(&self) -> Authority {
        let key = blake3::derive_key("distkv clear key v1", &self.authority_key());
        match self.access {
            Access::Open => Authority::Open,
            Access::Account => Authority::Account(key),
            Access::OnlyFile | Access::Operator(_) => Authority::Secret(key),
        }
    }

    pub fn security(&self) -> Security {
        let (cluster, key) = self.credentials();
        security(&key, &cluster, self.trust.insecure_fabric)
    }

    pub fn fabric_options(&self, security: Security) -> Options {
        Options { security, rdma: self.rdma.clone(), ofi: self.ofi.clone() }
    }

    /// Opens a set of `fabric`'s transports with this node's options; see [`FabricChoice::open_at`].
    pub(super) fn open_transports(
        &self,
        fabric: FabricChoice,
        ports: Option<Ports>,
    ) -> distkv_fabric::Result<Transports> {
        let options = self.fabric_options(self.security());
        Ok(fabric.open_at(self.fabric_listen.ip(), ports, &options, self.require_rdma)?.0)
    }
}
