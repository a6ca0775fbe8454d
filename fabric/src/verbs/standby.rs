//! A standby port: one that is not usable yet, for example because it was down when the transport was created.
//!
//! Its device stays open to receive async events, so the port is never polled on a timer.

use std::path::Path;
use std::sync::Arc;

use super::device::{self, Context, VerbsConfig};
use super::objects;
use super::sys::Lib;
use crate::Result;

pub struct StandbyPort {
    pub context: Arc<Context>,
    port: device::StandbyPort,
}

impl StandbyPort {
    pub fn open(lib: &'static Lib, port: device::StandbyPort) -> Result<Self> {
        Ok(Self { context: Context::open(lib, &port.device)?, port })
    }

    /// Drains the device's async events and queries the port. Returns its addressing parameters if it is now usable.
    pub fn check(&self, config: &VerbsConfig) -> Option<device::Rail> {
        objects::drain_async_events(&self.context, |_| {});
        let port = self.context.port(self.port.port, Path::new(device::SYSFS)).ok()?;
        device::Rail::from_port(&self.port.device, &port, self.port.distance, config).ok()
    }
}
