//! Detection of GPUDirect RDMA support.

use std::fmt;
use std::path::Path;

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
    fn peermem_is_detected_under_each_module_name() {
        for name in ["module/nvidia_peermem", "module/nv_peer_mem"] {
            let folder = tempfile::tempdir().expect("create a temporary directory");
            assert!(!peermem_loaded(folder.path()));
            std::fs::create_dir_all(folder.path().join(name)).expect("create a directory");
            assert!(peermem_loaded(folder.path()), "{name}");
        }
    }
}
