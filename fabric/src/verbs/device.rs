//! RDMA device discovery, and the selection and ordering of ports as rails.

pub mod gid;
mod gpu_direct;
mod gpu_memory;
mod open;
pub mod pkey;
pub mod routes;
mod site;
pub mod topology;

use std::fmt;
use std::path::Path;

pub use gid::{Gid, GidKind};
pub use gpu_direct::{DmabufSupport, GpuDirect, GpuDirectLevel, peermem_loaded};
pub use gpu_memory::{GpuRegistration, Registrar, register_gpu_direct, register_gpu_or_bounce, supports_gpu_direct};
pub use open::{Context, Mr, MrAccess, Pd, check, names};
pub use pkey::Pkey;
pub use site::{HcaList, SiteDefaults};
pub use topology::{Distance, Location, Near};

use crate::verbs::sys::{self, Lib};
use crate::{Error, Result, Unusable};

/// The sysfs mount point.
pub const SYSFS: &str = "/sys";

/// The limit of connections per port in a small job, or without a launcher.
const MIN_CONNECTIONS: usize = 256;

/// Port selection and path attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerbsConfig {
    /// Restricts use to these devices (`mlx5_0`) or ports (`mlx5_0:1`). Empty allows all.
    pub devices: Vec<String>,
    /// Restricts use as NCCL's variable does, if `devices` is empty.
    pub site_devices: Option<HcaList>,
    /// The port (`mlx5_0:1`) to prefer to all others.
    pub first: Option<String>,
    /// The GID index for every port, overriding the default of [`gid::select`].
    pub gid_index: Option<u8>,
    /// NCCL's GID index, which `gid_index` overrides. As in NCCL, it applies only to RoCE ports.
    pub site_gid_index: Option<u8>,
    /// The P_Key of the partition to use; by default the first in each port's table. The membership bit is ignored.
    pub pkey: Option<Pkey>,
    /// The traffic class of all packets on RoCE and routed InfiniBand. On RoCE its upper six bits are the DSCP.
    pub traffic_class: u8,
    /// The InfiniBand service level, 0 to 15.
    pub service_level: u8,
    /// Maximum path MTU in bytes: 256, 512, 1024, 2048 or 4096.
    pub mtu_cap: u32,
    /// Retransmissions before the connection fails, 0 to 7.
    pub retry_count: u8,
    /// The ACK timeout exponent, 1 to 31: the timeout is 4.096 µs × 2^timeout.
    pub timeout: u8,
    /// The number of RDMA ports (rails) that are opened at the start, at least 1. Others are opened when needed.
    pub max_rails: usize,
    /// Maximum concurrent connections per port, as far as the device allows. Each uses 320 KiB of receive buffers.
    pub max_connections: usize,
    /// The PCI device or NUMA node that the selected RDMA ports should be close to.
    pub near: Near,
    /// The engine's rank on this host. Rotates the order of equally good RDMA ports, so that the engines of a host
    /// start on different ports.
    pub local_rank: u32,
    /// Use only devices with GPUDirect RDMA, through dmabuf or nvidia-peermem.
    pub require_gpu_direct: bool,
    /// The GPU whose memory may be registered; empty if there is none or its place is unknown.
    pub gpu: Location,
    /// GPU memory is registered only if the best port is within this distance of `gpu`.
    pub gpu_direct_level: GpuDirectLevel,
    /// Start even if no port is usable yet, provided that one may come up later.
    pub allow_standby: bool,
}

impl Default for VerbsConfig {
    /// Any device, its best GID, and one rail. An unacknowledged packet fails the connection after about 0.5 s (6
    /// retries of 67 ms) to 2 s, since the hardware may wait up to four times the timeout.
    fn default() -> Self {
        Self {
            devices: Vec::new(),
            site_devices: None,
            first: None,
            gid_index: None,
            site_gid_index: None,
            pkey: None,
            traffic_class: 0,
            service_level: 0,
            mtu_cap: 4096,
            retry_count: 6,
            timeout: 14,
            max_rails: 1,
            max_connections: MIN_CONNECTIONS,
            near: Near::Anywhere,
            local_rank: 0,
            require_gpu_direct: false,
            gpu: Location::default(),
            gpu_direct_level: GpuDirectLevel::default(),
            allow_standby: false,
        }
    }
}

impl VerbsConfig {
    /// The GID index that is set for a port with this link layer.
    pub fn gid_index_for(&self, link: LinkLayer) -> Option<u8> {
        self.gid_index.or(self.site_gid_index.filter(|_| link == LinkLayer::Ethernet))
    }

    /// Makes room for a job of `ranks` processes. Each may have a lane and a probe, or a connection and its successor.
    pub fn sized_for(self, ranks: usize) -> Self {
        Self { max_connections: MIN_CONNECTIONS.max(2 * ranks), ..self }
    }

    /// Rejects values outside the ranges that the hardware supports.
    pub fn check(&self) -> Result<()> {
        let fault = if self.service_level > 15 {
            format!("invalid service level {}: the maximum is 15", self.service_level)
        } else if mtu_number(self.mtu_cap).is_none() {
            format!("invalid MTU of {} bytes: it must be 256, 512, 1024, 2048 or 4096", self.mtu_cap)
        } else if self.retry_count > 7 {
            format!("invalid retry count {}: the maximum is 7", self.retry_count)
        } else if !(1..=31).contains(&self.timeout) {
            format!("invalid ACK timeout {}: it must be between 1 and 31", self.timeout)
        } else if let Some(pkey) = self.pkey.filter(|pkey| pkey.partition() == 0) {
            format!("invalid P_Key {pkey}: the partition number must not be 0")
        } else if self.max_rails == 0 {
            "the number of rails (RDMA ports) must be at least 1".to_string()
        } else {
            return Ok(());
        };
        Err(Error::Unavailable { transport: "verbs", reason: fault })
    }

    /// Returns true if the `devices` filter allows this port.
    fn allows(&self, device: &str, port: u8) -> bool {
        let names = |name: &String| match name.rsplit_once(':') {
            Some((name_part, number)) => name_part == device && number.parse() == Ok(port),
            None => name == device,
        };
        self.devices.is_empty() || self.devices.iter().any(names)
    }
}

/// A device's transport type (`ibv_transport_type`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// InfiniBand or RoCE, the only supported type.
    InfiniBand,
    /// RDMA over TCP, which needs a different connection setup.
    Iwarp,
    Other(i32),
}

impl Transport {
    fn from_raw(number: i32) -> Self {
        match number {
            sys::IBV_TRANSPORT_IB => Self::InfiniBand,
            sys::IBV_TRANSPORT_IWARP => Self::Iwarp,
            other => Self::Other(other),
        }
    }
}

/// A port's link layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkLayer {
    InfiniBand,
    /// RoCE.
    Ethernet,
    Unknown(u8),
}

impl LinkLayer {
    fn from_raw(number: u8) -> Self {
        match number {
            // Old kernels report no link layer, and support only InfiniBand.
            sys::IBV_LINK_LAYER_UNSPECIFIED | sys::IBV_LINK_LAYER_INFINIBAND => Self::InfiniBand,
            sys::IBV_LINK_LAYER_ETHERNET => Self::Ethernet,
            other => Self::Unknown(other),
        }
    }
}

impl fmt::Display for LinkLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InfiniBand => f.write_str("InfiniBand"),
            Self::Ethernet => f.write_str("Ethernet"),
            Self::Unknown(number) => write!(f, "link layer {number}"),
        }
    }
}

/// A port's logical state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    Active,
    Down,
    /// The link is up, but the subnet manager has not configured the port.
    Init,
    /// Configured, not yet active.
    Armed,
    Other(u32),
}

impl PortState {
    fn from_raw(number: u32) -> Self {
        match number {
            sys::IBV_PORT_ACTIVE => Self::Active,
            sys::IBV_PORT_DOWN => Self::Down,
            sys::IBV_PORT_INIT => Self::Init,
            sys::IBV_PORT_ARMED => Self::Armed,
            other => Self::Other(other),
        }
    }
}

impl fmt::Display for PortState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Active => f.write_str("active"),
            Self::Down => f.write_str("down"),
            Self::Init => f.write_str("initialising: is a subnet manager running?"),
            Self::Armed => f.write_str("armed"),
            Self::Other(number) => write!(f, "state {number}"),
        }
    }
}

/// A port of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// Port numbers start at 1.
    pub number: u8,
    pub state: PortState,
    pub link: LinkLayer,
    /// The active MTU in bytes; 0 if the device reports none.
    pub mtu: u32,
    /// The address within an InfiniBand subnet; 0 on Ethernet.
    pub lid: u16,
    /// Every packet needs a global routing header (GRH), even on InfiniBand.
    pub grh_required: bool,
    /// The link speed in Gbit/s, rounded down, if the kernel reports it.
    pub gigabits: Option<u32>,
    /// The non-empty entries of the GID table.
    pub gids: Vec<Gid>,
    /// The P_Key table, including empty entries.
    pub pkeys: Vec<Pkey>,
}

/// A device that could be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// For example `mlx5_0`.
    pub name: String,
    pub transport: Transport,
    pub location: Location,
    pub ports: Vec<Port>,
    pub dmabuf: DmabufSupport,
    /// A peer memory module is loaded, so GPU addresses can be registered.
    pub peermem: bool,
}

impl Device {
    /// The best method for this device to access GPU memory.
    pub fn gpu_direct(&self) -> GpuDirect {
        GpuDirect::select(&self.dmabuf, self.peermem)
    }
}

/// The result of device discovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovery {
    pub devices: Vec<Device>,
    /// The names of devices that could not be opened or queried, with the reason.
    pub failed: Vec<(String, String)>,
}

/// Queries every RDMA device. Fails if the devices cannot be listed; an empty list is not an error.
pub fn discover(lib: &'static Lib, sysfs: &Path) -> Result<Discovery> {
    let mut discovery = Discovery::default();
    for (name, transport) in names(lib)? {
        match query_device(lib, sysfs, &name, transport) {
            Ok(device) => discovery.devices.push(device),
            Err(error) => discovery.failed.push((name, error.to_string())),
        }
    }
    Ok(discovery)
}

fn query_device(lib: &'static Lib, sysfs: &Path, name: &str, transport: Transport) -> Result<Device> {
    let context = Context::open(lib, name)?;
    let count = context.attributes()?.phys_port_cnt;
    let ports = (1..=count).map(|number| context.port(number, sysfs)).collect::<Result<_>>()?;
    let dmabuf = Pd::new(&context)?.dmabuf();
    let location = Location::of_nic(sysfs, name);
    let peermem = peermem_loaded(sysfs);
    Ok(Device { name: name.to_string(), transport, location, ports, dmabuf, peermem })
}

/// A usable port, with its selected GID, P_Key and MTU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rail {
    pub device: String,
    pub port: u8,
    pub link: LinkLayer,
    pub gid: Gid,
    /// Index in the port's P_Key table.
    pub pkey_index: u16,
    /// The path MTU to offer, in bytes.
    pub mtu: u32,
    /// The address within an InfiniBand subnet.
    pub lid: u16,
    /// Packets carry a GRH. Always true on Ethernet.
    pub global: bool,
    /// The link speed in Gbit/s, if known.
    pub gigabits: Option<u32>,
    /// The PCI or NUMA distance from [`VerbsConfig::near`].
    pub distance: Distance,
}

impl Rail {
    /// Builds a rail from the port's current attributes. The error explains why the port is unusable, which may change
    /// later.
    pub fn from_port(
        device: &str,
        port: &Port,
        distance: Distance,
        config: &VerbsConfig,
    ) -> std::result::Result<Self, Unusable> {
        if port.state != PortState::Active {
            return Err(Unusable(format!("the port is {}", port.state)));
        }
        let gid = gid::select(port.link, &port.gids, config.gid_index_for(port.link))?;
        if port.link == LinkLayer::InfiniBand && port.lid == 0 && !port.grh_required {
            return Err("the port has no LID: is a subnet manager running?".into());
        }
        let mtu = port.mtu.min(config.mtu_cap);
        if mtu_number(mtu).is_none() {
            return Err(Unusable(format!("unsupported MTU of {mtu} bytes")));
        }
        Ok(Self {
            device: device.to_string(),
            port: port.number,
            link: port.link,
            gid,
            pkey_index: pkey::select(&port.pkeys, config.pkey)?,
            mtu,
            lid: port.lid,
            global: port.link != LinkLayer::InfiniBand || port.grh_required,
            gigabits: port.gigabits,
            distance,
        })
    }

    /// For example `mlx5_0:1`.
    pub fn name(&self) -> String {
        format!("{}:{}", self.device, self.port)
    }

    /// Ports with equal keys are interchangeable. The link layer is part of the key because it determines the reachable
    /// peers.
    fn class(&self) -> (Distance, std::cmp::Reverse<Option<u32>>, bool) {
        (self.distance, std::cmp::Reverse(self.gigabits), self.link != LinkLayer::InfiniBand)
    }
}

/// The result of selecting the RDMA ports (rails) to use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rails {
    /// At most `max_rails` ports, ordered by distance, speed, link layer (InfiniBand first), port number and name.
    /// Ports with equal distance, speed and link layer are rotated by the [local rank](VerbsConfig::local_rank).
    pub selected: Vec<Rail>,
    /// The other usable ports, in the same order.
    pub spare: Vec<Rail>,
    /// Unusable ports (`mlx5_0:1`) and unmatched filter entries, with the reason.
    pub skipped: Vec<(String, String)>,
    /// Skipped ports that may become usable later, closest first.
    pub standby: Vec<StandbyPort>,
}

/// A port that is not usable yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyPort {
    pub device: String,
    pub port: u8,
    /// The PCI or NUMA distance from [`VerbsConfig::near`].
    pub distance: Distance,
}

/// Selects the RDMA ports to use among `devices`. `near` is the resolved location of [`VerbsConfig::near`].
pub fn rails(devices: &[Device], near: &Location, config: &VerbsConfig) -> Rails {
    let mut rails = Rails::default();
    for device in devices {
        let distance = device.location.distance(near);
        for port in &device.ports {
            let name = format!("{}:{}", device.name, port.number);
            if let Err(reason) = check_eligible(device, port.number, config) {
                rails.skipped.push((name, reason.to_string()));
                continue;
            }
            match Rail::from_port(&device.name, port, distance, config) {
                Ok(rail) => rails.selected.push(rail),
                Err(reason) => {
                    rails.skipped.push((name, reason.to_string()));
                    rails.standby.push(StandbyPort { device: device.name.clone(), port: port.number, distance });
                }
            }
        }
    }
    rails.standby.sort_by_key(|standby| (standby.distance, standby.port, natural(&standby.device)));
    // Use port 1 of every adapter before any port 2, because an adapter's ports share its PCIe link.
    rails.selected.sort_by_key(|rail| (rail.class(), rail.port, natural(&rail.device), rail.device.clone()));
    for tied in rails.selected.chunk_by_mut(|a, b| a.class() == b.class()) {
        tied.rotate_left(config.local_rank as usize % tied.len());
    }
    rails.selected.sort_by_key(|rail| config.first.as_ref().is_some_and(|first| *first != rail.name()));
    rails.spare = rails.selected.split_off(rails.selected.len().min(config.max_rails));
    for name in &config.devices {
        let alone = VerbsConfig { devices: vec![name.clone()], ..VerbsConfig::default() };
        if !devices.iter().any(|device| device.ports.iter().any(|port| alone.allows(&device.name, port.number))) {
            rails.skipped.push((name.clone(), "no such device or port".into()));
        }
    }
    rails
}

/// Checks the conditions for using a port that cannot change at run time.
fn check_eligible(device: &Device, port: u8, config: &VerbsConfig) -> std::result::Result<(), Unusable> {
    if !config.allows(&device.name, port) {
        return Err("excluded by the device filter".into());
    }
    if config.devices.is_empty() && config.site_devices.as_ref().is_some_and(|list| !list.allows(&device.name, port)) {
        return Err("excluded by NCCL_IB_HCA; --verbs-devices overrides it".into());
    }
    match device.transport {
        Transport::InfiniBand => {}
        Transport::Iwarp => return Err("iWARP is not supported, only InfiniBand and RoCE".into()),
        Transport::Other(number) => return Err(Unusable(format!("transport {number} has no InfiniBand queue pairs"))),
    }
    if config.require_gpu_direct
        && let GpuDirect::Bounce { reason } = device.gpu_direct()
    {
        return Err(Unusable(format!("GPUDirect RDMA is not available ({reason})")));
    }
    Ok(())
}

/// A natural sort key (prefix, trailing number), so that `mlx5_10` sorts after `mlx5_9`.
fn natural(name: &str) -> (String, u64) {
    let text = name.trim_end_matches(|c: char| c.is_ascii_digit());
    (text.to_string(), name[text.len()..].parse().unwrap_or(0))
}

/// Converts an `ibv_mtu` value to bytes; 0 for an unknown value.
pub fn mtu_bytes(number: u32) -> u32 {
    match number {
        sys::IBV_MTU_256..=sys::IBV_MTU_4096 => 128 << number,
        _ => 0,
    }
}

/// Converts an MTU in bytes to its `ibv_mtu` value.
pub fn mtu_number(bytes: u32) -> Option<u32> {
    (sys::IBV_MTU_256..=sys::IBV_MTU_4096).find(|number| mtu_bytes(*number) == bytes)
}

/// Parses a sysfs rate such as `400 Gb/sec (4X NDR)` into Gbit/s, rounded down.
fn parse_rate(text: &str) -> Option<u32> {
    let (number, rest) = text.trim().split_once(' ')?;
    let whole = number.split('.').next()?;
    rest.starts_with("Gb/sec").then(|| whole.parse().ok()).flatten()
}

#[cfg(test)]
mod tests;
