//! Detection of GPUDirect RDMA support.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use super::topology::Distance;
use crate::Unusable;

/// The method by which a NIC accesses GPU memory. This reflects only the NIC's support; whether the GPU driver can
/// export its memory is known only after trying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GpuDirect {
    /// The GPU exports its memory as a dmabuf, which the NIC registers.
    Dmabuf,
    /// NVIDIA's peer memory kernel module lets GPU addresses be registered like host addresses.
    PeerMem,
    /// No GPUDirect: data is copied through a pinned bounce buffer in host memory.
    Bounce {
        /// The reason that dmabuf and nvidia-peermem are unavailable.
        reason: String,
    },
}

impl fmt::Display for GpuDirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dmabuf => f.write_str("dmabuf"),
            Self::PeerMem => f.write_str("nvidia-peermem"),
            Self::Bounce { reason } => write!(f, "a copy through host memory ({reason})"),
        }
    }
}

/// The greatest distance between a NIC and a GPU at which GPUDirect RDMA is used. Many CPUs forward reads between PCI
/// devices more slowly than a copy through host memory takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GpuDirectLevel {
    /// Under a common PCI switch.
    Switch,
    /// On the same NUMA node.
    Numa,
    Any,
}

impl Default for GpuDirectLevel {
    /// On Grace systems the GPU is attached to the CPU, so no NIC shares a switch with it.
    fn default() -> Self {
        if cfg!(target_arch = "aarch64") { Self::Numa } else { Self::Switch }
    }
}

impl FromStr for GpuDirectLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "switch" => Ok(Self::Switch),
            "numa" => Ok(Self::Numa),
            "any" => Ok(Self::Any),
            _ => Err("must be switch, numa or any"),
        }
    }
}

impl GpuDirectLevel {
    /// Fails with the cause and the remedy if the NIC `name` is too far from the GPU. An unknown distance is accepted.
    pub fn check(self, name: &str, distance: Distance) -> Result<(), Unusable> {
        let needed = match (distance, self) {
            (Distance::HostBridge | Distance::Node, Self::Switch) => "numa",
            (Distance::System, Self::Switch | Self::Numa) => "any",
            _ => return Ok(()),
        };
        Err(Unusable(format!(
            "{name} shares no PCI switch with the GPU (it is {distance}), where GPUDirect RDMA is often slower than a \
             copy; choose a closer adapter, or pass --gpudirect-level {needed}"
        )))
    }
}

/// A device's support for registering dmabufs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DmabufSupport {
    Yes,
    No { reason: String },
}

impl DmabufSupport {
    /// Interprets the errno from registering file descriptor −1. A driver with dmabuf support looks the descriptor up
    /// and fails with `EBADF`.
    pub(super) fn from_errno(errno: i32) -> Self {
        let reason = match errno {
            libc::EBADF => return Self::Yes,
            libc::EOPNOTSUPP | libc::EPROTONOSUPPORT => {
                "the NIC driver or the kernel (before 5.12) does not support dmabuf".to_string()
            }
            other => format!("the dmabuf probe failed: {}", std::io::Error::from_raw_os_error(other)),
        };
        Self::No { reason }
    }
}

/// Returns true if a GPU peer memory kernel module is loaded.
pub fn peermem_loaded(sysfs: &Path) -> bool {
    ["module/nvidia_peermem", "module/nv_peer_mem", "kernel/mm/memory_peers/nv_mem/version"]
        .iter()
        .any(|path| sysfs.join(path).exists())
}

impl GpuDirect {
    /// Selects the best way for the NIC to access GPU memory: dmabuf, then nvidia-peermem, then a bounce buffer.
    pub fn select(dmabuf: &DmabufSupport, peermem: bool) -> Self {
        Self::select_with_reason(dmabuf, if peermem { Ok(()) } else { Err("the module nvidia_peermem is not loaded") })
    }

    /// Like [`select`](Self::select), with the reason that nvidia-peermem is unusable.
    pub(super) fn select_with_reason(dmabuf: &DmabufSupport, peermem: std::result::Result<(), &str>) -> Self {
        match (dmabuf, peermem) {
            (DmabufSupport::Yes, _) => Self::Dmabuf,
            (DmabufSupport::No { .. }, Ok(())) => Self::PeerMem,
            (DmabufSupport::No { reason }, Err(peermem_reason)) => {
                Self::Bounce { reason: format!("{reason}, and {peermem_reason}") }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_result_selects_the_method() {
        let yes = DmabufSupport::from_errno(libc::EBADF);
        let no = DmabufSupport::from_errno(libc::EOPNOTSUPP);
        assert_eq!(GpuDirect::select(&yes, true), GpuDirect::Dmabuf);
        assert_eq!(GpuDirect::select(&yes, false), GpuDirect::Dmabuf);
        assert_eq!(GpuDirect::select(&no, true), GpuDirect::PeerMem);
        let bounce = GpuDirect::select(&no, false).to_string();
        assert!(bounce.contains("does not support dmabuf, and the module nvidia_peermem is not loaded"), "{bounce}");
        let odd = GpuDirect::select(&DmabufSupport::from_errno(libc::ENODEV), false).to_string();
        assert!(odd.contains("No such device"), "{odd}");
    }

    #[test]
    fn each_level_accepts_the_closer_distances() {
        let distances =
            [Distance::Bridge(8), Distance::HostBridge, Distance::Node, Distance::System, Distance::Unknown];
        let accepted = |level: &str| distances.map(|at| level.parse::<GpuDirectLevel>().unwrap().check("", at).is_ok());
        assert_eq!(accepted("switch"), [true, false, false, false, true]);
        assert_eq!(accepted("numa"), [true, true, true, false, true]);
        assert_eq!(accepted("any"), [true; 5]);
    }

    #[test]
    fn peermem_is_detected_under_each_module_name() {
        for name in ["module/nvidia_peermem", "module/nv_peer_mem"] {
            let folder = tempfile::tempdir().expect("create a temporary directory");
            assert!(!peermem_loaded(folder.path()));
            std::fs::create_dir_all(folder.path().join(name)).expect("create a directory");
            assert!(peermem_loaded(folder.path()), "{name}");
        }
    }
}
