//! All RDMA ports that a transport may use.
//!
//! The best `max_rails` ports are opened at the start. The other usable ones are *spares*: they are offered to peers
//! like the rest, but are opened, and get the transport's memory registered, only when a connection needs them.
//!
//! A lender whose further port is too far from its GPU for GPUDirect RDMA copies that connection's data through host
//! memory. A borrower that leaves its preferred port keeps its buffers in GPU memory, whatever the distance.

use std::sync::Once;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;

use super::Config;
use super::config::unavailable;
use super::device::routes::Routes;
use super::device::{self, GidKind, LinkLayer, PortState};
use super::objects;
use super::pairing::OfferedPort;
use super::rail::Rail;
use super::standby::StandbyPort;
use super::sys::Lib;
use super::wire::MAX_PORTS;
use crate::poller::Poller;
use crate::regions::Regions;
use crate::{Error, Result, Unusable};

/// The epoll tokens for a rail's completion channel, its device's async events, and the async events of ports that are
/// not up yet. The low bits hold the index in `rails` or `standby`.
pub const COMPLETIONS: u64 = 4 << 61;
pub const ASYNC_EVENTS: u64 = 6 << 61;
pub const STANDBY_PORTS: u64 = 7 << 61;
pub const RAIL_BITS: u64 = (1 << 16) - 1;

/// The kernel's routes are read at most once in this time.
const ROUTES_LIFETIME: Duration = Duration::from_secs(1);

pub struct Ports {
    lib: &'static Lib,
    pub config: Config,
    /// The ports that are open. Connections refer to them by index, so none is removed.
    pub rails: Vec<Rail>,
    spares: Vec<device::Rail>,
    /// The names of the rails and spares, best first.
    order: Vec<String>,
    /// The ports that are not up yet.
    standby: Vec<Option<StandbyPort>>,
    routes: Option<(Routes, Instant)>,
}

impl Ports {
    /// Opens the best ports. Fails if no port is usable, unless standby ports are allowed and exist.
    pub fn open(lib: &'static Lib, config: Config) -> Result<Self> {
        config.ports.check()?;
        let near = config.ports.near.locate(&config.sysfs).map_err(|error| unavailable(error.0))?;
        let survey = device::discover(lib, &config.sysfs)?;
        let selection = device::rails(&survey.devices, &near, &config.ports);
        let order = selection.selected.iter().chain(&selection.spare).map(device::Rail::name).collect();
        let rails = selection.selected.into_iter().map(|port| Rail::open(lib, port, &config));
        let rails = rails.collect::<Result<Vec<_>>>()?;
        // A standby device that fails to open is skipped, so that the others remain usable.
        let waiting = selection.standby;
        let standby = waiting.iter().cloned().filter_map(|port| StandbyPort::open(lib, port).ok());
        let standby: Vec<_> = standby.map(Some).collect();
        if rails.is_empty() {
            let skipped = selection.skipped.iter().chain(&survey.failed);
            let because = Vec::from_iter(skipped.map(|(name, because)| format!("{name}: {because}"))).join("; ");
            if because.is_empty() {
                return Err(unavailable("no RDMA device found".into()));
            }
            if standby.is_empty() || !config.ports.allow_standby {
                return Err(unavailable(because));
            }
            let mut ports = survey.devices.iter().flat_map(|it| it.ports.iter().map(move |port| (&it.name, port)));
            let is_waiting = |name: &String, number| waiting.iter().any(|it| it.device == *name && it.port == number);
            if ports.any(|(name, port)| port.state == PortState::Active && is_waiting(name, port.number)) {
                // A process has several transports.
                static WARNED: Once = Once::new();
                let by_site = config.ports.gid_index.is_none() && config.ports.site_gid_index.is_some();
                let hint = if by_site { "; NCCL_IB_GID_INDEX is set, and --verbs-gid-index overrides it" } else { "" };
                WARNED.call_once(|| {
                    tracing::warn!("RDMA ports are up but unusable, so TCP takes their place ({because}){hint}")
                });
            } else {
                tracing::info!("no RDMA port is up yet; ports will be used as they come up ({because})");
            }
        }
        Ok(Self { lib, config, rails, spares: selection.spare, order, standby, routes: None })
    }

    /// Registers the ports that [`open`](Self::open) has found with epoll.
    pub fn watch(&self, poller: &Poller) -> Result<()> {
        self.rails.iter().enumerate().try_for_each(|(at, rail)| watch_rail(poller, rail, at))?;
        self.standby.iter().flatten().zip(0..).try_for_each(|(port, at)| {
            poller.watch(objects::nonblocking_async_fd(&port.context)?, STANDBY_PORTS | at, EventFlags::IN)
        })
    }

    pub fn check_standby_ports(&mut self, poller: &Poller, regions: &Regions) {
        (0..self.standby.len()).for_each(|at| self.check_standby_port(at, poller, regions));
    }

    /// Starts using the standby port at index `at` if it has come up.
    pub fn check_standby_port(&mut self, at: usize, poller: &Poller, regions: &Regions) {
        let Some(standby) = self.standby.get_mut(at) else { return };
        let Some(port) = standby.as_ref().and_then(|standby| standby.check(&self.config.ports)) else { return };
        *standby = None;
        let name = port.name();
        self.order.push(name.clone());
        self.spares.push(port);
        if self.rails.len() < self.config.ports.max_rails {
            match self.rail(&name, poller, regions) {
                Ok(_) => tracing::info!(rail = name, "an RDMA port came up and is now in use"),
                Err(error) => tracing::warn!(rail = name, %error, "an RDMA port came up but cannot be used"),
            }
        }
    }

    /// The index in `rails` of the port `name`. A spare is opened, and is usable once it has registered `regions`.
    pub fn rail(&mut self, name: &str, poller: &Poller, regions: &Regions) -> Result<usize> {
        if let Some(at) = self.rails.iter().position(|rail| rail.name == name) {
            return Ok(at);
        }
        let spare = self.spares.iter().find(|spare| spare.name() == name);
        let spare = spare.ok_or_else(|| Error::Protocol("the peer chose a port that was not offered".into()))?;
        let mut rail = Rail::open(self.lib, spare.clone(), &self.config)?;
        // GPU memory is registered with all ports or none, so this one would take GPUDirect from every connection.
        let has_gpu_direct = |rail: &Rail| device::supports_gpu_direct(&rail.pd);
        let has_gpu = self.config.ports.gpu != device::Location::default();
        if has_gpu && self.rails.first().is_some_and(has_gpu_direct) && !has_gpu_direct(&rail) {
            self.spares.retain(|spare| spare.name() != name);
            return Err(unavailable(format!(
                "{name} is not used, because it lacks GPUDirect RDMA, which other ports have"
            )));
        }
        watch_rail(poller, &rail, self.rails.len())?;
        rail.catch_up(regions, poller.waker())?;
        self.spares.retain(|spare| spare.name() != name);
        self.rails.push(rail);
        Ok(self.rails.len() - 1)
    }

    /// Fails with the reasons if no port can take a new connection.
    pub fn check_any(&mut self) -> std::result::Result<(), Unusable> {
        if self.rails.iter_mut().any(Rail::is_offered) || !self.spares.is_empty() {
            return Ok(());
        }
        let faults = Vec::from_iter(self.rails.iter().map(|rail| format!("{}: {}", rail.name, rail.fault())));
        Err(match faults.is_empty() {
            true => "no RDMA port has come up yet".into(),
            false => Unusable(format!("no RDMA port can be used ({})", faults.join("; "))),
        })
    }

    /// The ports that can take a new connection, best first.
    pub fn offered(&mut self) -> Vec<OfferedPort> {
        self.routes.take_if(|(_, read)| read.elapsed() > ROUTES_LIFETIME);
        let (routes, _) = self.routes.get_or_insert_with(|| {
            // Without routes no pair is ruled out, and the handshake finds one by trying.
            let routes = Routes::read().inspect_err(|error| tracing::debug!(%error, "cannot read the kernel's routes"));
            (routes.unwrap_or_default(), Instant::now())
        });
        let rails = self.rails.iter_mut().filter_map(|rail| rail.is_offered().then_some(&rail.port));
        let mut ports: Vec<_> = rails.chain(&self.spares).map(|port| describe(port, routes)).collect();
        ports.sort_by_key(|port| self.order.iter().position(|name| *name == port.name));
        ports.truncate(MAX_PORTS);
        ports
    }
}

fn describe(port: &device::Rail, routes: &Routes) -> OfferedPort {
    let gid = port.gid.raw.raw;
    let is_routed = port.gid.kind == GidKind::RoceV2 && !port.gid.is_link_local();
    let subnets = if is_routed { routes.subnets(port.gid.interface, gid) } else { Vec::new() };
    OfferedPort { name: port.name(), ethernet: port.link == LinkLayer::Ethernet, gid, subnets }
}

/// Registers a rail's completion channel and async event descriptor with epoll.
fn watch_rail(poller: &Poller, rail: &Rail, at: usize) -> Result<()> {
    poller.watch(rail.channel.fd(), COMPLETIONS | at as u64, EventFlags::IN)?;
    poller.watch(objects::nonblocking_async_fd(&rail.context)?, ASYNC_EVENTS | at as u64, EventFlags::IN)
}
