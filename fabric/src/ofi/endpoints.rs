//! A transport's endpoints: normally one, and more after a failure on EFA.
//!
//! The efa provider numbers the messages between two endpoints and delivers them in order, even if no order was
//! requested. After a failed send, the receiver waits for the missing number forever, so the pair of endpoints is
//! [stalled](Slots::is_stalled). Removing the peer from both address vectors would reset the numbers, but the provider
//! aborts the process if a late packet then lies outside its reorder window. So the next connection to that peer gets a
//! new endpoint, and an older endpoint stays open until its last connection has ended.

use super::discovery::Interface;
use super::endpoint::Endpoint;
use super::slots::Slots;
use super::sys::Lib;
use crate::Result;

/// Identifies an endpoint within its transport. Later endpoints have higher ids.
pub type EndpointId = u32;

pub struct Endpoints {
    lib: &'static Lib,
    interface: Interface,
    /// Oldest first, and never empty.
    pub open: Vec<Slots>,
}

impl Endpoints {
    pub fn new(lib: &'static Lib, interface: Interface) -> Result<Self> {
        let first = Slots::new(0, Endpoint::open(lib, &interface)?);
        Ok(Self { lib, interface, open: vec![first] })
    }

    /// The endpoint that new connections use.
    pub fn newest(&mut self) -> &mut Slots {
        self.open.last_mut().expect("the newest endpoint is never closed")
    }

    /// The endpoint of a connection that has been [added](Slots::add_connection) to it.
    pub fn get(&mut self, id: EndpointId) -> &mut Slots {
        self.open.iter_mut().rfind(|slots| slots.id == id).expect("an endpoint outlives its connections")
    }

    /// The endpoint for a new connection to the peer with this endpoint address. Opens one if the newest cannot reach
    /// the peer any more.
    pub fn for_peer(&mut self, address: &[u8]) -> Result<&mut Slots> {
        if self.newest().is_stalled(address) {
            let slots = Slots::new(self.newest().id + 1, Endpoint::open(self.lib, &self.interface)?);
            tracing::info!(interface = %self.interface, "opened a new libfabric endpoint after a lost message");
            self.open.push(slots);
        }
        Ok(self.newest())
    }

    /// Closes the older endpoints that have no connection left.
    pub fn close_unused(&mut self) {
        let newest = self.newest().id;
        self.open.retain(|slots| slots.id == newest || slots.has_connections());
    }
}
