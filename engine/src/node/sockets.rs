//! Opens a node's listeners. This happens before loading weights, so a port in use or a broken transport fails early.

use std::net::{SocketAddr, UdpSocket};

use distkv_fabric::ofi::Adapters;
use distkv_fabric::tcp::TcpTransport;

use super::config::NodeConfig;
use super::listen::listen;
use super::start::NodeError;
use super::transports::{FabricChoice, Ports, Transports, add_bulk_adapters};
use crate::attention::fallback::Fallback;

/// A node's listeners.
pub(super) struct Sockets {
    pub control: TcpTransport,
    pub gossip: UdpSocket,
    /// Transports on which nodes that borrow this node's memory (debtors) connect.
    pub creditors: Transports,
    /// The same for the host tier, if the node has one.
    pub host_creditors: Option<Transports>,
    /// The transports of transfers; empty if the node transfers no blocks to or from peers.
    pub cache: Transports,
}

impl Sockets {
    /// Binds only the sockets of the control plane.
    pub fn for_control(config: &NodeConfig) -> Result<Self, NodeError> {
        let security = config.security();
        let (control, gossip) = match config.ports {
            Some(Ports(first, last)) if config.fabric_listen.port() == 0 => {
                listen(SocketAddr::new(config.fabric_listen.ip(), first), last - first + 1, &security)?
            }
            _ => listen(config.fabric_listen, config.job.map_or(1, |job| job.ports), &security)?,
        };
        Ok(Self { control, gossip, creditors: Vec::new(), host_creditors: None, cache: Vec::new() })
    }

    pub fn open(config: &NodeConfig, host_tier: bool) -> Result<Self, NodeError> {
        let Self { control, gossip, .. } = Self::for_control(config)?;
        let options = config.fabric_options(config.security());
        let (creditors, skipped) =
            config.fabric.open_at(config.fabric_listen.ip(), config.ports, &options, config.require_rdma)?;
        let host_creditors = host_tier.then(|| config.open_transports(config.fabric, config.ports)).transpose()?;
        let has_rdma = creditors.iter().any(|transport| matches!(transport.name(), "verbs" | "ofi"));
        for (kind, error) in skipped {
            match Fallback::of_skipped(kind, &error, Adapters::of_host(), has_rdma) {
                Some(fallback) => fallback.log(),
                None => tracing::info!(%error, "skipping an unavailable transport; run distkv doctor for details"),
            }
        }
        // Transfers move blocks through host memory, which NCCL does not carry.
        let fabric = if config.fabric == FabricChoice::Nccl { FabricChoice::Tcp } else { config.fabric };
        let mut cache = match config.shares_cache.then(|| config.open_transports(fabric, config.ports)).transpose() {
            Ok(opened) => opened.unwrap_or_default(),
            // A port range that has room only for the lanes must keep working.
            Err(error) => {
                tracing::warn!(%error, "cannot listen for cache transfers; this node copies no cached KV to or from others, and lent KV cannot migrate back");
                Vec::new()
            }
        };
        add_bulk_adapters(&mut cache, config.fabric_listen.ip(), config.ports, &options);
        Ok(Self { control, gossip, creditors, host_creditors, cache })
    }
}
