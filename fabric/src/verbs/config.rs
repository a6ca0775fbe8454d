//! The configuration of the verbs transport.

use std::path::PathBuf;
use std::time::Duration;

use super::device;
use super::rail::Rail;
use crate::{Error, Result};

#[derive(Clone, Debug)]
pub struct Config {
    /// Port selection and path attributes.
    pub ports: device::VerbsConfig,
    pub handshake_timeout: Duration,
    /// Maximum number of pending incoming handshakes. Further connections wait in the backlog, and evict the oldest
    /// handshake once it has used 2% of its timeout.
    pub max_half_open: usize,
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
            advertise: None,
            sysfs: device::SYSFS.into(),
        }
    }
}

impl Config {
    /// Fails if `rail` is too far from the GPU for GPUDirect RDMA.
    pub(super) fn check_gpu_distance(&self, rail: Option<&Rail>) -> Result<()> {
        let Some(rail) = rail else { return Ok(()) };
        let distance = device::Location::of_nic(&self.sysfs, rail.context.name()).distance(&self.ports.gpu);
        self.ports.gpu_direct_level.check(&rail.name, distance).map_err(|error| unavailable(error.0))
    }
}

pub fn unavailable(reason: String) -> Error {
    Error::Unavailable { transport: "verbs", reason }
}
