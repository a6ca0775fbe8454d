//! RDMA checks: libibverbs, devices, ports, the rails (ports) that a node would use, and GPUDirect support.

use std::fmt::Write as _;
use std::path::Path;

use distkv_engine::node::transports::PROBE_BYTES;
use distkv_fabric::verbs::device::{
    Context, Device, GpuDirect, Location, Mr, MrAccess, Pd, Port, Rails, Transport, VerbsConfig, discover, gid, pkey,
    rails,
};
use distkv_fabric::verbs::sys::Lib;
use distkv_fabric::{Memory, Unusable};
use serde::Serialize;

#[derive(Default, Serialize)]
pub struct Verbs {
    /// Why RDMA is unavailable; if set, the other fields are empty.
    error: Option<String>,
    devices: Vec<DeviceLine>,
    /// The RDMA ports that a node would use, in order of preference.
    rails: Vec<RailLine>,
    passed_over: Vec<PassedOver>,
    /// Why registering memory on the preferred RDMA port failed.
    refused: Option<String>,
    /// The devices that could be queried, for the GPUDirect tests.
    #[serde(skip)]
    pub found: Vec<Device>,
}

#[derive(Default, Serialize)]
struct DeviceLine {
    name: String,
    /// Why the device could not be queried; if set, the other fields are empty.
    error: Option<String>,
    pci: Option<String>,
    numa_node: Option<u32>,
    gpu_direct: &'static str,
    /// Why GPUDirect is unavailable.
    gpu_direct_because: Option<String>,
    ports: Vec<PortLine>,
}

#[derive(Serialize)]
struct PortLine {
    number: u8,
    state: String,
    link: String,
    mtu: u32,
    gigabits: Option<u32>,
    lid: u16,
    gids: usize,
    /// P_Keys of the port's partitions.
    pkeys: Vec<String>,
    /// The GID that would be used.
    gid: Option<GidLine>,
    /// Why no GID is usable.
    gid_error: Option<String>,
}

#[derive(Serialize)]
struct GidLine {
    index: u8,
    address: String,
    kind: String,
}

#[derive(Serialize)]
struct RailLine {
    device: String,
    port: u8,
    gid_index: u8,
    gid: String,
    mtu: u32,
    gigabits: Option<u32>,
    distance: String,
}

#[derive(Serialize)]
struct PassedOver {
    port: String,
    because: String,
}

/// Loads libibverbs and queries every device.
pub fn inspect(sysfs: &Path, near: &Location, config: &VerbsConfig) -> Verbs {
    let lib = match Lib::get() {
        Ok(lib) => lib,
        Err(error) => {
            let advice = "for RDMA install the packages libibverbs1 and ibverbs-providers";
            return Verbs::failed(format!("{error} ({advice})"));
        }
    };
    let found = match discover(lib, sysfs) {
        Ok(found) => found,
        Err(distkv_fabric::Error::Unavailable { reason: because, .. }) => return Verbs::failed(because),
        Err(error) => return Verbs::failed(error.to_string()),
    };
    if found.devices.is_empty() && found.failed.is_empty() {
        let folder = sysfs.join("class/infiniband");
        return Verbs::failed(format!("no RDMA device found in {}", folder.display()));
    }
    let mut devices: Vec<DeviceLine> = found.devices.iter().map(|device| DeviceLine::of(device, config)).collect();
    devices.extend(found.failed.into_iter().map(|(name, error)| DeviceLine::unknown(name, error)));
    let Rails { selected: chosen, spare, skipped, .. } = rails(&found.devices, near, config);
    let refused = chosen.first().and_then(|rail| try_register(lib, &rail.device).err());
    let refused = refused.map(|error| error.to_string());
    let rails = chosen.into_iter().map(|rail| RailLine {
        gid_index: rail.gid.index,
        gid: rail.gid.to_string(),
        distance: rail.distance.to_string(),
        device: rail.device,
        port: rail.port,
        mtu: rail.mtu,
        gigabits: rail.gigabits,
    });
    let spare =
        spare.iter().map(|rail| (rail.name(), "usable; opened for a peer on its rail, or if a port fails".into()));
    let passed_over = skipped.into_iter().chain(spare).map(|(port, because)| PassedOver { port, because });
    let rails = rails.collect();
    let passed_over = passed_over.collect();
    Verbs { error: None, devices, rails, passed_over, refused, found: found.devices }
}

/// Tests memory registration on a device, as a node does at startup.
fn try_register(lib: &'static Lib, device: &str) -> distkv_fabric::Result<()> {
    let pd = Pd::new(&Context::open(lib, device)?)?;
    Mr::register(&pd, &Memory::new(PROBE_BYTES)?, MrAccess::RemoteWrite).map(drop)
}

impl Verbs {
    /// A report that RDMA is unavailable.
    pub fn failed(because: String) -> Self {
        Self { error: Some(because), ..Self::default() }
    }

    /// Lists the ports that a node would use, or explains why there are none.
    pub fn ports(&self) -> Result<String, Unusable> {
        if let Some(error) = &self.error {
            return Err(Unusable(error.clone()));
        }
        if self.rails.is_empty() {
            let mut why: Vec<String> =
                self.passed_over.iter().map(|port| format!("{}: {}", port.port, port.because)).collect();
            let failed = self.devices.iter().filter_map(|device| Some((&device.name, device.error.as_ref()?)));
            why.extend(failed.map(|(name, error)| format!("{name}: {error}")));
            return Err(Unusable(format!("no port can be used: {}", why.join("; "))));
        }
        let names: Vec<String> = self.rails.iter().map(|rail| format!("{}:{}", rail.device, rail.port)).collect();
        match &self.refused {
            Some(refused) => Err(Unusable(format!("{} would be used, but {refused}", names.join(", ")))),
            None => Ok(names.join(", ")),
        }
    }

    /// True if there is an RDMA device, which pins the memory that it accesses.
    pub fn needs_locked_memory(&self) -> bool {
        !self.devices.is_empty()
    }

    pub fn render(&self, out: &mut String) {
        if let Some(error) = &self.error {
            let _ = writeln!(out, "  {error}");
        }
        for device in &self.devices {
            device.render(out);
        }
        for (place, rail) in (1..).zip(&self.rails) {
            let speed = rail.gigabits.map_or(String::new(), |speed| format!("{speed} Gbit/s, "));
            let _ = writeln!(
                out,
                "  rail {place}: {}:{}, GID {} ({}), MTU {}, {speed}{}",
                rail.device, rail.port, rail.gid_index, rail.gid, rail.mtu, rail.distance
            );
        }
        for port in &self.passed_over {
            let _ = writeln!(out, "  not used: {}: {}", port.port, port.because);
        }
    }
}

impl DeviceLine {
    fn of(device: &Device, config: &VerbsConfig) -> Self {
        let (gpu_direct, gpu_direct_because) = match device.gpu_direct() {
            GpuDirect::Dmabuf => ("dmabuf", None),
            GpuDirect::PeerMem => ("peermem", None),
            GpuDirect::Bounce { reason: because } => ("bounce", Some(because)),
        };
        let ports = device.ports.iter().map(|port| PortLine::of(device, port, config)).collect();
        Self {
            name: device.name.clone(),
            error: None,
            pci: device.location.address().map(str::to_string),
            numa_node: device.location.node,
            gpu_direct,
            gpu_direct_because,
            ports,
        }
    }

    fn unknown(name: String, error: String) -> Self {
        Self { name, error: Some(error), gpu_direct: "unknown", ..Self::default() }
    }

    fn render(&self, out: &mut String) {
        if let Some(error) = &self.error {
            let _ = writeln!(out, "  {}: {error}", self.name);
            return;
        }
        let place = self.pci.as_deref().unwrap_or("software device");
        let node = self.numa_node.map_or(String::new(), |node| format!(", NUMA node {node}"));
        let gpu = match &self.gpu_direct_because {
            Some(because) => format!("copies through host memory: {because}"),
            None => self.gpu_direct.to_string(),
        };
        let _ = writeln!(out, "  {} ({place}{node}); GPU memory via {gpu}", self.name);
        for port in &self.ports {
            let speed = port.gigabits.map_or(String::new(), |speed| format!(", {speed} Gbit/s"));
            let gid = match &port.gid {
                Some(gid) => format!("GID {} ({}, {}) of {}", gid.index, gid.address, gid.kind, port.gids),
                None => port.gid_error.clone().unwrap_or_default(),
            };
            // A single P_Key is the default partition's and not worth showing.
            let pkeys = if port.pkeys.len() > 1 { format!(", P_Keys {}", port.pkeys.join(" ")) } else { String::new() };
            let _ = writeln!(
                out,
                "    port {}: {}, {}, MTU {}{speed}, {gid}{pkeys}",
                port.number, port.link, port.state, port.mtu
            );
        }
    }
}

impl PortLine {
    fn of(device: &Device, port: &Port, config: &VerbsConfig) -> Self {
        let gid = match device.transport {
            Transport::InfiniBand => gid::select(port.link, &port.gids, config.gid_index_for(port.link)),
            Transport::Iwarp | Transport::Other(_) => {
                Err(Unusable("the port is neither InfiniBand nor RoCE".to_string()))
            }
        };
        let (gid, gid_error) = match gid {
            Ok(gid) => (Some(GidLine { index: gid.index, address: gid.to_string(), kind: gid.describe() }), None),
            Err(because) => (None, Some(because)),
        };
        Self {
            number: port.number,
            state: port.state.to_string(),
            link: port.link.to_string(),
            mtu: port.mtu,
            gigabits: port.gigabits,
            lid: port.lid,
            gids: port.gids.len(),
            pkeys: pkey::used(&port.pkeys).map(|pkey| pkey.to_string()).collect(),
            gid,
            gid_error: gid_error.map(|error| error.0),
        }
    }
}
