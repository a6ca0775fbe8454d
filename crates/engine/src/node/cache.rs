//! Starts and stops a node's transfer threads and disk tier.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_kv::pool::KvPool;
use distkv_kv::tiers::DiskIndex;

use super::assembly::Assembly;
use super::config::NodeConfig;
use super::start::StartError;
use super::transports::Transports;
use crate::transfer::disk::{DiskTier, Pools};
use crate::transfer::{ServiceParts, TransferService};

#[derive(Clone)]
pub struct Cache {
    pub service: TransferService,
    pub disk: Option<Arc<DiskTier>>,
}

impl Cache {
    /// Starts the threads, and records their addresses and hooks in `assembly`, whose pools must be complete. Without
    /// an `engine`'s pool, the main pool is the one that is lent.
    pub(super) fn start(
        config: &NodeConfig,
        assembly: &mut Assembly,
        engine: Option<Arc<KvPool>>,
        transports: Transports,
    ) -> Result<Self, StartError> {
        let lent = assembly.rmanager.lent_pool().clone();
        let host_loans = assembly.host_tier.as_ref().map(|host| host.rmanager.lent_pool().clone());
        let loans = std::iter::once(lent.clone()).chain(host_loans).collect();
        let guests = engine.is_none().then(|| lent.clone());
        let main = move || engine.clone().or_else(|| lent.current());
        let host = assembly.host_tier.as_ref().map(|host| host.pool.clone());
        let pools: Pools = Arc::new(move || main().into_iter().chain(host.clone()).collect());
        // A memory-only node stores the blocks of all shapes.
        let own = pools.clone();
        let stored: Pools =
            Arc::new(move || own().into_iter().chain(guests.iter().flat_map(|it| it.guests())).collect());
        let disk = config.disk.clone().map(|disk| DiskTier::start(disk, stored)).transpose()?;
        let service = TransferService::start(ServiceParts {
            instance: assembly.config.instance,
            transports,
            pools,
            loans,
            disk: disk.clone(),
            directory: assembly.config.directory.clone(),
            lend: config.lend,
            deadline: config.tuning.deadline,
        })?;
        assembly.config.profile.cache = service.addresses().iter().map(|address| address.0.clone()).collect();
        if let Some(disk) = disk.clone() {
            assembly.config.disk = Some(disk.clone() as _);
            assembly.config.cleared_at = disk.cleared_at();
            assembly.clear_disk = Some(Arc::new(move |at_ms| {
                disk.clear(at_ms);
                true
            }));
        }
        if let Some(retained) = config.retained.as_ref().filter(|_| disk.is_none()) {
            assembly.config.cleared_at = retained.cleared_at;
        }
        Ok(Self { service, disk })
    }

    pub(super) fn disk_index(&self) -> Option<Arc<dyn DiskIndex>> {
        self.disk.clone().map(|disk| disk as _)
    }

    /// Hands the cached blocks over to peers and writes them to the disk, as far as that is possible by `deadline`.
    pub(super) fn hand_over(&self, deadline: Instant) {
        self.service.drain();
        if let Some(disk) = &self.disk {
            disk.flush(deadline);
        }
        while !self.service.is_drained() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub(super) fn stop(&self) {
        self.service.stop();
        if let Some(disk) = &self.disk {
            disk.stop();
        }
    }
}
