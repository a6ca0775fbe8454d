//! PCI and NUMA topology from sysfs: a NIC's location and its distance from a GPU or NUMA node.

use std::fmt;
use std::fs;
use std::path::Path;

use crate::Unusable;

/// The PCI device or NUMA node that the selected RDMA ports should be close to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Near {
    /// A PCI device, such as a GPU, by its address: `0000:17:00.0`.
    Pci(String),
    /// A NUMA node.
    Node(u32),
    /// No preference.
    #[default]
    Anywhere,
}

/// A device's position in the PCI and NUMA topology. Empty for a software device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// The PCI path from the host bridge to the device: `pci0000:15`, `0000:15:01.0`, …, `0000:17:00.0`.
    pub pci: Vec<String>,
    /// The NUMA node, if the firmware reports one.
    pub node: Option<u32>,
}

/// The distance between two devices, ordered from closest to farthest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// Under a common PCI bridge, so traffic bypasses the CPU. Holds the number of hops between the devices.
    Bridge(usize),
    /// Under the same host bridge.
    HostBridge,
    /// On the same NUMA node.
    Node,
    /// On different NUMA nodes.
    System,
    /// At least one location is unknown, or no affinity was requested.
    Unknown,
}

impl fmt::Display for Distance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bridge(links) => write!(f, "under one PCI bridge, {links} links away"),
            Self::HostBridge => f.write_str("under one host bridge"),
            Self::Node => f.write_str("on the same NUMA node"),
            Self::System => f.write_str("on another NUMA node"),
            Self::Unknown => f.write_str("distance unknown"),
        }
    }
}

impl Location {
    /// Locates an RDMA device by its name under `class/infiniband`.
    pub fn of_nic(sysfs: &Path, name: &str) -> Self {
        Self::of_dir(&sysfs.join("class/infiniband").join(name).join("device"))
    }

    /// Locates a PCI device by its address. Accepts upper case and a missing domain.
    pub fn of_pci(sysfs: &Path, address: &str) -> Self {
        let address = address.to_ascii_lowercase();
        let full = if address.matches(':').count() == 1 { format!("0000:{address}") } else { address };
        // CUDA tools write PCI domains with eight digits, sysfs with four.
        let full = match full.split_once(':') {
            Some((domain, rest)) if domain.len() == 8 && domain.starts_with("0000") => {
                format!("{}:{rest}", &domain[4..])
            }
            _ => full,
        };
        Self::of_dir(&sysfs.join("bus/pci/devices").join(full))
    }

    /// Locates a device by its sysfs directory, or a symlink to it.
    fn of_dir(dir: &Path) -> Self {
        let Ok(real) = fs::canonicalize(dir) else { return Self::default() };
        let parts = real.components().map(|part| part.as_os_str().to_string_lossy().into_owned());
        let pci: Vec<String> = parts.skip_while(|part| !is_host_bridge(part)).collect();
        let node = fs::read_to_string(real.join("numa_node")).ok().and_then(|text| text.trim().parse().ok());
        Self { pci, node }
    }

    /// The device's own PCI address.
    pub fn address(&self) -> Option<&str> {
        self.pci.last().filter(|part| !is_host_bridge(part)).map(String::as_str)
    }

    pub fn distance(&self, other: &Self) -> Distance {
        let common = self.pci.iter().zip(&other.pci).take_while(|(a, b)| a == b).count();
        match (common, self.node, other.node) {
            (2.., ..) => Distance::Bridge(self.pci.len() + other.pci.len() - 2 * common),
            (1, ..) => Distance::HostBridge,
            (_, Some(a), Some(b)) if a == b => Distance::Node,
            (_, Some(_), Some(_)) => Distance::System,
            _ => Distance::Unknown,
        }
    }
}

impl Near {
    /// Resolves the target to a location. Fails if the PCI device does not exist.
    pub fn locate(&self, sysfs: &Path) -> Result<Location, Unusable> {
        match self {
            Self::Anywhere => Ok(Location::default()),
            Self::Node(node) => Ok(Location { pci: Vec::new(), node: Some(*node) }),
            Self::Pci(address) => match Location::of_pci(sysfs, address) {
                location if location.pci.is_empty() => {
                    Err(Unusable(format!("there is no PCI device {address}; lspci -D lists them")))
                }
                location => Ok(location),
            },
        }
    }
}

/// Matches a path component such as `pci0000:15`.
fn is_host_bridge(part: &str) -> bool {
    part.strip_prefix("pci").is_some_and(|rest| {
        rest.split_once(':').is_some_and(|(domain, bus)| {
            let hex = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            hex(domain) && hex(bus)
        })
    })
}

#[cfg(test)]
pub(super) mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A minimal fake sysfs tree.
    pub struct Tree(tempfile::TempDir);

    impl Tree {
        pub fn new() -> Self {
            let tree = Self(tempfile::tempdir().expect("create a temporary directory"));
            for dir in ["bus/pci/devices", "class/infiniband"] {
                fs::create_dir_all(tree.root().join(dir)).expect("create a directory");
            }
            tree
        }

        pub fn root(&self) -> &Path {
            self.0.path()
        }

        /// Adds a PCI device at `path`, such as `pci0000:15/0000:15:01.0/0000:16:00.0`.
        pub fn pci(&self, path: &str, node: i32) {
            let dir = self.root().join("devices").join(path);
            fs::create_dir_all(&dir).expect("create a directory");
            fs::write(dir.join("numa_node"), format!("{node}\n")).expect("write numa_node");
            let address = path.rsplit('/').next().expect("the path ends in an address");
            symlink(&dir, self.root().join("bus/pci/devices").join(address)).expect("create a symlink");
        }

        /// Adds an RDMA device: a PCI device, or a software device if `path` is `None`.
        pub fn nic(&self, name: &str, path: Option<(&str, i32)>) {
            let class = self.root().join("class/infiniband").join(name);
            fs::create_dir_all(class.join("ports/1/gid_attrs/types")).expect("create a directory");
            if let Some((path, node)) = path {
                self.pci(path, node);
                symlink(self.root().join("devices").join(path), class.join("device")).expect("create a symlink");
            }
        }
    }

    /// Two sockets; a GPU and a NIC under one switch, as on an HGX board.
    fn machine() -> Tree {
        let tree = Tree::new();
        tree.pci("pci0000:15/0000:15:01.0/0000:16:00.0/0000:17:00.0/0000:18:00.0", 0);
        tree.nic("mlx5_0", Some(("pci0000:15/0000:15:01.0/0000:16:00.0/0000:17:02.0/0000:19:00.0", 0)));
        tree.nic("mlx5_1", Some(("pci0000:15/0000:15:03.0/0000:1c:00.0", 0)));
        tree.nic("mlx5_2", Some(("pci0000:48/0000:48:01.0/0000:49:00.0", 0)));
        tree.nic("mlx5_3", Some(("pci0000:97/0000:97:01.0/0000:98:00.0", 1)));
        tree.nic("mlx5_4", Some(("pci0000:a7/0000:a7:01.0/0000:a8:00.0", -1)));
        tree.nic("rxe0", None);
        tree
    }

    #[test]
    fn distances_from_a_gpu() {
        let tree = machine();
        let gpu = Near::Pci("00000000:18:00.0".into()).locate(tree.root()).expect("the GPU exists");
        let distance = |name| Location::of_nic(tree.root(), name).distance(&gpu);
        assert_eq!(distance("mlx5_0"), Distance::Bridge(4));
        assert_eq!(distance("mlx5_1"), Distance::HostBridge);
        assert_eq!(distance("mlx5_2"), Distance::Node);
        assert_eq!(distance("mlx5_3"), Distance::System);
        assert_eq!(distance("mlx5_4"), Distance::Unknown);
        assert_eq!(distance("rxe0"), Distance::Unknown);
        let order = [Distance::Bridge(2), Distance::Bridge(4), Distance::HostBridge, Distance::Node, Distance::System];
        assert!(order.is_sorted() && Distance::System < Distance::Unknown);
    }

    #[test]
    fn distances_from_a_numa_node() {
        let tree = machine();
        let node = Near::Node(1).locate(tree.root()).expect("a NUMA node always resolves");
        assert_eq!(Location::of_nic(tree.root(), "mlx5_3").distance(&node), Distance::Node);
        assert_eq!(Location::of_nic(tree.root(), "mlx5_0").distance(&node), Distance::System);
    }

    #[test]
    fn pci_address_formats_are_normalized() {
        let tree = machine();
        for spelling in ["0000:A8:00.0", "a8:00.0", "00000000:a8:00.0"] {
            assert_eq!(Location::of_pci(tree.root(), spelling).address(), Some("0000:a8:00.0"), "{spelling}");
        }
        let missing = Near::Pci("0000:ff:00.0".into()).locate(tree.root());
        assert_eq!(missing, Err(Unusable("there is no PCI device 0000:ff:00.0; lspci -D lists them".to_string())));
        assert_eq!(Location::of_nic(tree.root(), "rxe0").address(), None);
    }
}
