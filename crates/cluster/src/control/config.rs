//! Controller configuration.

use core::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, KvShape, NodeId};
use distkv_kv::tiers::DiskIndex;

use super::authority::Authority;
use super::directory::Directory;
use super::row::{MAX_ADDRESS, MAX_ADDRESSES, Profile, Tier};
use super::seal::KEY_BYTES;

#[derive(Clone)]
pub struct Config {
    /// Id of this instance; a restarted process gets a new one.
    pub instance: InstanceId,
    /// Id of the cluster to join.
    pub cluster: [u8; 16],
    /// Key that encrypts and authenticates datagrams.
    pub key: [u8; KEY_BYTES],
    /// Decides whose requests to clear the cache this instance carries out.
    pub authority: Authority,
    /// The static part of this instance's ledger row.
    pub profile: Profile,
    /// KV shape of the model; `None` for an instance that only lends memory.
    pub shape: Option<KvShape>,
    /// [`Sizes::layers`](super::cost::Sizes::layers); `None` stands for the layers of `shape`.
    pub layers: Option<u32>,
    /// See [`Sizes::top_k`](super::cost::Sizes::top_k).
    pub top_k: Option<usize>,
    /// See [`Row::index_span`](super::row::Row::index_span).
    pub index_span: Option<NonZeroU16>,
    /// See [`Sizes::query_bytes`](super::cost::Sizes::query_bytes).
    pub query_bytes: u64,
    /// UDP address for membership and gossip that is advertised to other cluster members.
    pub gossip: SocketAddr,
    /// Set for a further [seat](super::members) of this node, which joins nothing by itself.
    pub seat_of: Option<NodeId>,
    /// Seed addresses to contact in order to join the cluster.
    pub join: Vec<SocketAddr>,
    /// Id of the launcher job (e.g. mpirun) that started this instance. If set, only seed nodes of the same job accept
    /// this instance's join request.
    pub job: Option<u64>,
    /// Location of this instance's KV pool: GPU or host memory.
    pub tier: Tier,
    /// See [`OtherModels::is_isolated`](super::row::OtherModels::is_isolated).
    pub is_isolated: bool,
    /// Interval between heartbeats to creditors.
    pub heartbeat: Duration,
    /// A connection that carries heartbeats is closed if nothing is received on it for this long.
    pub lost_after: Duration,
    /// Time that a member suspected of failure has to prove that it is alive.
    pub suspicion: Duration,
    /// Handshake timeout: a connection is closed if no `Hello` arrives within this time.
    pub hello_timeout: Duration,
    /// A loan request that gets no reply within this time counts as refused.
    pub ask_timeout: Duration,
    /// Intervals between announcements to the `join` addresses: a short one while this instance has no peers, and a
    /// long one afterwards, to heal network partitions.
    pub announce: (Duration, Duration),
    /// Where the controller publishes the ledger and the prefix hints.
    pub directory: Directory,
    /// The disk tier, whose contents are advertised too.
    pub disk: Option<Arc<dyn DiskIndex>>,
    /// Initial value of [`Row::cleared_at`](super::row::Row::cleared_at), which the disk tier remembers.
    pub cleared_at: u64,
}

impl Config {
    /// Creates a configuration with default timeouts and an all-zero cluster key.
    pub fn new(instance: InstanceId, cluster: [u8; 16], profile: Profile, gossip: SocketAddr) -> Self {
        let ms = Duration::from_millis;
        Self {
            instance,
            cluster,
            key: [0; KEY_BYTES],
            authority: Authority::Open,
            profile,
            shape: None,
            layers: None,
            top_k: None,
            index_span: None,
            query_bytes: 0,
            gossip,
            seat_of: None,
            join: Vec::new(),
            job: None,
            tier: Tier::Host,
            is_isolated: false,
            heartbeat: ms(200),
            lost_after: ms(2000),
            suspicion: ms(1000),
            hello_timeout: ms(2000),
            ask_timeout: ms(1000),
            announce: (ms(200), ms(2000)),
            directory: Directory::new(instance),
            disk: None,
            cleared_at: 0,
        }
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let profile = &self.profile;
        debug_assert!(!self.instance.is_host_tier(), "instance ids are made with `InstanceId::from_bits`");
        let single = [Some(&profile.http), profile.peers.as_ref()].into_iter().flatten().map(std::slice::from_ref);
        let lists = [&profile.control, &profile.creditor, &profile.cache].map(Vec::as_slice);
        lists.into_iter().chain(single).try_for_each(check_addresses)?;
        if self.heartbeat.is_zero() || self.lost_after <= self.heartbeat { Err(ConfigError::Times) } else { Ok(()) }
    }
}

/// Checks that the addresses of one endpoint fit in a ledger row.
pub(super) fn check_addresses(addresses: &[String]) -> Result<(), ConfigError> {
    match addresses.iter().find(|address| address.len() > MAX_ADDRESS) {
        _ if addresses.len() > MAX_ADDRESSES => Err(ConfigError::Addresses(addresses.len())),
        Some(address) => Err(ConfigError::Address(address.clone())),
        None => Ok(()),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("this node advertises {0} addresses for one endpoint; give at most {MAX_ADDRESSES}")]
    Addresses(usize),
    #[error("the address {0:?} is longer than {MAX_ADDRESS} bytes")]
    Address(String),
    #[error("the heartbeat interval must be nonzero and shorter than the connection timeout")]
    Times,
}
