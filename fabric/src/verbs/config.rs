//! The configuration of the verbs transport, and the opening of its rails (RDMA ports).

use std::path::PathBuf;
use std::time::Duration;

use super::device;
use super::rail::Rail;
use super::standby::StandbyPort;
use super::sys::Lib;
use crate::{Error, Result};

#[derive(Clone, Debug)]
pub struct Config {
    /// Port selection and path attributes.
    pub ports: device::VerbsConfig,
    pub handshake_timeout: Duration,
    /// Maximum number of pending incoming handshakes. Further connections wait in the backlog, and evict the oldest
    /// handshake once it has used 2% of its timeout.
    pub max_half_open: usize,
    /// Maximum concurrent connections per port. Each uses 320 KiB of receive buffers.
    pub peers: usize,
    /// The `host:port` to advertise if peers cannot reach the bound address.
    pub advertise: Option<String>,
    /// The root of sysfs, from which the PCI topology is read.
    pub sysfs: PathBuf,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            ports: device::VerbsConfig::default(),
            handshake_timeout: Duration::from_secs(5),
            max_half_open: 64,
            peers: 256,
            advertise: None,
            sysfs: device::SYSFS.into(),
        }
    }
}

impl Config {
    /// Fails if the best working rail is too far from the GPU for GPUDirect RDMA. The other rails serve only after a
    /// failure, so their distance does not count.
    pub(super) fn check_gpu_distance(&self, rails: &[Rail]) -> Result<()> {
        let Some(best) = rails.iter().find(|rail| rail.dead.is_none()) else { return Ok(()) };
        let distance = device::Location::of_nic(&self.sysfs, best.context.name()).distance(&self.ports.gpu);
        self.ports.gpu_direct_level.check(&best.name, distance).map_err(|error| unavailable(error.0))
    }
}

pub fn unavailable(reason: String) -> Error {
    Error::Unavailable { transport: "verbs", reason }
}

/// Opens the selected RDMA ports, best first. If there are fewer than `max_rails`, also returns the standby ports,
/// which may come up later. Fails if no port is usable, unless standby ports are allowed and exist.
pub fn open_rails(lib: &'static Lib, config: &Config, incarnation: u64) -> Result<(Vec<Rail>, Vec<StandbyPort>)> {
    config.ports.check()?;
    let sysfs = &config.sysfs;
    let near = config.ports.near.locate(sysfs).map_err(|error| unavailable(error.0))?;
    let survey = device::discover(lib, sysfs)?;
    let selection = device::rails(&survey.devices, &near, &config.ports);
    let mut rails = Vec::new();
    for port in selection.selected {
        rails.push(Rail::open(lib, port, config, incarnation)?);
    }
    let missing = rails.len() < config.ports.max_rails;
    // A standby device that fails to open is skipped, so that the others remain usable.
    let standby =
        selection.standby.into_iter().filter(|_| missing).filter_map(|port| StandbyPort::open(lib, port).ok());
    let standby: Vec<_> = standby.collect();
    if rails.is_empty() {
        let skipped = selection.skipped.iter().chain(&survey.failed);
        let because: Vec<_> = skipped.map(|(name, because)| format!("{name}: {because}")).collect();
        let because = because.join("; ");
        if because.is_empty() {
            return Err(unavailable("no RDMA device found".into()));
        }
        if standby.is_empty() || !config.ports.allow_standby {
            return Err(unavailable(because));
        }
        tracing::info!("no RDMA port is up yet; ports will be used as they come up ({because})");
    }
    Ok((rails, standby))
}
