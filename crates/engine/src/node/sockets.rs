//! Opens an instance's listeners. This happens before loading weights, so a port in use or a broken transport fails early.

use distkv_fabric::ofi::Adapters;
use distkv_kv::rblock::InstanceId;

use super::NodeControl;
use super::config::NodeConfig;
use super::start::StartError;
use super::transports::{FabricChoice, Transports, add_bulk_adapters};
use crate::attention::fallback::Fallback;

/// An instance's listeners.
pub(super) struct Sockets {
    /// It has the sockets of the control plane.
    pub node: NodeControl,
    pub instance: InstanceId,
    /// Transports on which nodes that borrow this node's memory (debtors) connect.
    pub creditors: Transports,
    /// The same for the host tier, if the node has one.
    pub host_creditors: Option<Transports>,
    /// The transports of transfers; empty if the node transfers no blocks to or from peers.
    pub cache: Transports,
}

impl Sockets {
    pub fn open(config: &NodeConfig, host_tier: bool) -> Result<Self, StartError> {
        let node = config.node.clone().map_or_else(|| NodeControl::bind(config), Ok)?;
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
        Ok(Self { instance: node.next_instance(), node, creditors, host_creditors, cache })
    }
}
