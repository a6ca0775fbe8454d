//! The RDMA adapters that carry bulk transfers. One connection uses one adapter, so a caller that needs the bandwidth
//! of several opens a transport on each.

use std::net::IpAddr;
use std::path::Path;

use crate::ofi;
use crate::select::{Kind, Options};
use crate::verbs::device::{self, Distance, SYSFS, VerbsConfig};
use crate::verbs::sys::Lib;

/// A verbs port or a libfabric domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adapter {
    /// For example `mlx5_0:1` or `cxi0`.
    pub name: String,
    /// The distance from [`VerbsConfig::near`].
    pub distance: Distance,
    /// The link speed in Gbit/s, if known.
    pub gigabits: Option<u32>,
}

/// The usable adapters of a transport for bulk transfers, best first: all that share the closest PCI switch with
/// [`VerbsConfig::near`], and at least [`VerbsConfig::max_rails`].
pub fn for_bulk(kind: Kind, options: &Options, host: IpAddr) -> Vec<Adapter> {
    let mut adapters = all(kind, options, host);
    adapters.truncate(on_closest_switch(&adapters).max(options.rdma.max_rails));
    adapters
}

/// The usable adapters of a transport, best first. Empty for other transports than verbs and ofi.
pub fn all(kind: Kind, options: &Options, host: IpAddr) -> Vec<Adapter> {
    match kind {
        Kind::Verbs => verbs_ports(&options.rdma).unwrap_or_default(),
        Kind::Ofi => ofi::interfaces(&options.ofi_config(), host).iter().flatten().map(Adapter::from).collect(),
        _ => Vec::new(),
    }
}

/// The verbs ports that `config` allows but that cannot be used now, each with the reason.
pub fn standby_ports(config: &VerbsConfig) -> Vec<(String, String)> {
    let device::Rails { mut skipped, standby, .. } = all_rails(config).unwrap_or_default();
    skipped.retain(|(name, _)| standby.iter().any(|it| *name == format!("{}:{}", it.device, it.port)));
    skipped
}

fn all_rails(config: &VerbsConfig) -> Option<device::Rails> {
    let sysfs = Path::new(SYSFS);
    let found = device::discover(Lib::get().ok()?, sysfs).ok()?;
    let near = config.near.locate(sysfs).ok()?;
    Some(device::rails(&found.devices, &near, &VerbsConfig { max_rails: usize::MAX, ..config.clone() }))
}

fn verbs_ports(config: &VerbsConfig) -> Option<Vec<Adapter>> {
    let adapter = |rail: device::Rail| Adapter { name: rail.name(), distance: rail.distance, gigabits: rail.gigabits };
    Some(all_rails(config)?.selected.into_iter().map(adapter).collect())
}

fn on_closest_switch(sorted: &[Adapter]) -> usize {
    let is_closest = |adapter: &&Adapter| adapter.distance == sorted[0].distance;
    sorted.iter().filter(|adapter| matches!(adapter.distance, Distance::Bridge(_))).filter(is_closest).count()
}

impl Adapter {
    /// `options` with this adapter of the transport `kind` as the best. A verbs connection takes another one if its peer
    /// is on another rail.
    pub fn preferred(&self, kind: Kind, options: &Options) -> Options {
        let mut options = options.clone();
        match kind {
            Kind::Ofi => options.ofi.domains = vec![self.name.clone()],
            _ => (options.rdma.first, options.rdma.max_rails) = (Some(self.name.clone()), 1),
        }
        options
    }

    /// `options`, restricted to this adapter of the transport `kind`.
    pub fn only(&self, kind: Kind, options: &Options) -> Options {
        let mut options = options.clone();
        match kind {
            Kind::Ofi => options.ofi.domains = vec![self.name.clone()],
            _ => (options.rdma.devices, options.rdma.max_rails) = (vec![self.name.clone()], 1),
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adapters_on_the_closest_switch_belong_to_a_gpu() {
        let count = |distances: &[Distance]| {
            let adapter = |&distance| Adapter { name: String::new(), distance, gigabits: None };
            on_closest_switch(&distances.iter().map(adapter).collect::<Vec<_>>())
        };
        let own = Distance::Bridge(4);
        let neighbor = Distance::Bridge(8);
        assert_eq!(count(&[own, own, own, own, neighbor, Distance::Node, Distance::System]), 4);
        assert_eq!(count(&[own, Distance::Node, Distance::Node]), 1);
        // Other GPUs or ranks are as close to these.
        assert_eq!(count(&[Distance::Node, Distance::Node]), 0);
        assert_eq!(count(&[Distance::Unknown, Distance::Unknown]), 0);
        assert_eq!(count(&[]), 0);
    }
}
